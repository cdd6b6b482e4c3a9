//! Runs one user statement within an operation: prepares it, binds its parameters and collects a size-limited result.

use d3b::sql::{StatementInfo, quoted_name};
use d3b::{Code, Expectation, Reason, Rejection, RowUsage, Statement, StatementResult, Value, mutant};
use d3b_sqlite::context::{self, Report};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::functions::vector_index;
use d3b_sqlite::guard::{Guard, Mode};
use d3b_sqlite::limits::{self, result_bytes_max};
use d3b_sqlite::prepare::{Prepared, prepare_single};
use d3b_sqlite::rejection::{greatest_rowid, rejection};
use d3b_sqlite::runs::RunTimer;
use d3b_sqlite::{arguments, client_functions, counters, text};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, StatementStatus};

use crate::database::sql::{alter_column, shadow_tables, temporary};
use crate::database::{Database, InternalSql as _, SchemaWork, changes, create_reserved};

/// Steps charged for preparing a short statement.
const PREPARE_STEPS: u64 = 100;

/// Overhead charged per result value: roughly the memory of a single-value row. This also bounds results made of many
/// empty strings.
pub(crate) const VALUE_OVERHEAD: u64 = 64;

/// Overhead charged per value in a column. Some response formats repeat the column name in every row.
pub(crate) fn value_overhead(column: &str) -> u64 {
    VALUE_OVERHEAD.max(column.len() as u64)
}

/// Runs a statement and checks its expectation. `budget` is the operation's remaining result size, in bytes.
pub(crate) fn run(
    database: &mut Database,
    statement: &Statement,
    mode: Mode,
    budget: &mut u64,
) -> Result<StatementResult, OperationError> {
    let may_edit = mode == Mode::Write && database.guard.writable_schema.get();
    let edit = may_edit.then(|| text::schema_edit_query(&statement.sql)).flatten();
    let info = statement.sql.info();
    let is_data = edit.is_none() && info.is_data();
    let mut before = None;
    let mut shadows = Vec::new();
    let mut report = Report::default();
    let mut usage = None;
    let timer = RunTimer::start();
    database.load_schema()?;
    if !is_data {
        let work = if matches!(info, StatementInfo::Alter(_)) { SchemaWork::Parse } else { SchemaWork::Scan };
        database.charge_schema(work)?;
        database.touched_schema = true;
        database.has_temporary |= info.creates_temporary();
        before = Some((database.schema_version()?, changes::Definitions::read(database)?));
        shadows = shadows_of_dropped(database, info)?;
    }
    let mut as_user = |database: &mut Database, statement: &Statement| {
        database.charge(PREPARE_STEPS * database.unordered_indexes.len() as u64)?;
        limits::apart(|| d3b_sqlite::missing::deactivate(database.connection(), &database.unordered_indexes))
            .map_err(|error| database.guard.limit_failure(error))?;
        database.guard.set(mode);
        let result = step(database, statement, is_data, budget, &mut report, &mut usage);
        database.guard.running.set(false);
        database.guard.set(Mode::Internal);
        note_cleared(database, &mut report);
        result
    };
    let may_alter = !is_data && mode == Mode::Write;
    let result = if let Some(query) = edit {
        let edited = alter_column::edit_schema(database, query, &statement.arguments, &mut as_user);
        edited.and_then(|result| check_vectors(database).map(|()| result))
    } else if let Some((table, change)) = info.column_change().filter(|_| may_alter) {
        let altered = alter_column::execute(database, table, change, &mut as_user);
        altered.and_then(|()| check_vectors(database)).map(|()| StatementResult::default())
    } else if may_alter {
        as_user(database, statement).and_then(|result| {
            drop_orphans(database, &shadows, &mut as_user)?;
            raise_schema_version(database, info).map(|()| result)
        })
    } else {
        as_user(database, statement)
    };
    if let Some(usage) = usage {
        timer.report(database.parts().2, &statement.sql, usage);
    }
    if !may_overdraw(info, &report) {
        database.growth.may_add.set(true);
    }
    // A command of FTS3 can add a shadow table.
    if is_data && !database.guard.take_created().is_empty() {
        database.touched_schema = true;
        database.schema_changed();
    }
    if !is_data {
        database.schema_changed();
        if result.is_ok() {
            temporary::check(database)?;
        }
    }
    changes::note_columns(database)?;
    // OR FAIL keeps the rows written before the failing one.
    if matches!(&result, Err(OperationError::Rejected(it)) if it.code == Code::Constraint) && report.has_indexed_vector
    {
        check_vectors(database)?;
    }
    let result = StatementResult { counters: database.counters(), usage: usage.unwrap_or_default(), ..result? };
    if database.recorder.saw_greatest_rowid() {
        return Err(greatest_rowid().into());
    }
    if let Some((version, definitions)) = before {
        let created = database.guard.take_created();
        // With IF NOT EXISTS it may have created nothing.
        if database.schema_version()? != version {
            definitions.note_change(database, matches!(info, StatementInfo::Create { has_query: true, .. }))?;
            // The preupdate hook does not report the rows of CREATE TABLE AS.
            created.iter().try_for_each(|table| database.record_rows(table))?;
            check_definitions(database)?;
        } else if *info == StatementInfo::Analyze || database.guard.has_analyzed.get() {
            publish_statistics(database)?;
        }
    }
    if report.has_indexed_vector || !is_data && vector_index::is_mentioned(&statement.sql) {
        check_vectors(database)?;
    }
    check_expectation(statement, &result)?;
    Ok(result)
}

/// Accounts for the tables and indexes that a statement has freed as a whole. The charge only interrupts later statements, so a
/// table of any size can be emptied or dropped.
fn note_cleared(database: &Database, report: &mut Report) {
    if report.clearing_work > 0 {
        limits::spend(std::mem::take(&mut report.clearing_work));
    }
    if report.cleared_bytes > 0 {
        database.recorder.record("cleared", &std::mem::take(&mut report.cleared_bytes).to_le_bytes());
    }
}

/// Whether a statement may grow a database beyond its quota, because it only reads or deletes, apart from its triggers. See
/// [`crate::database::size::Size::may_follow`].
fn may_overdraw(info: &StatementInfo, report: &Report) -> bool {
    use StatementInfo as S;
    match info {
        S::Delete => true,
        // Programs run this whenever they close a connection, also those that are trying to free space.
        S::Pragma(_) if info.optimizes() => true,
        // FTS5 deletes from a contentless or external content table with `INSERT INTO f(f, ...) VALUES('delete', ...)`.
        S::Insert => report.has_full_text_delete && !report.has_other_full_text_write,
        S::Query | S::Transaction(_) | S::Pragma(_) | S::Explain { .. } | S::Invalid => !info.may_write(),
        S::Update | S::Create { .. } | S::Alter(_) | S::Drop { .. } | S::Analyze | S::Reindex | S::Vacuum(_) => false,
    }
}

/// Whether a statement that [`run`] has rejected keeps the changes that it made before the error.
pub(crate) fn keeps_changes(database: &Database, rejection: &Rejection, report: &Report) -> bool {
    // d3b's own checks have no SQLite code, and always undo the statement. The report may be that of a module's statement.
    report.is_kept && rejection.code == Code::Constraint && rejection.sqlite_code.is_some() && !database.has_ended()
}

/// Makes other connections load the new statistics. They read them only together with the schema, and a client cannot
/// reopen a pooled connection.
pub(crate) fn publish_statistics(database: &mut Database) -> Result<(), OperationError> {
    set_schema_version(database, database.schema_version()?.wrapping_add(1))
}

/// Applies `PRAGMA schema_version = N`, which SQLite ignores on a defensive connection. The version never decreases: a
/// pooled connection that has seen the number before would keep its old schema.
fn raise_schema_version(database: &mut Database, info: &StatementInfo) -> Result<(), OperationError> {
    let value = info.pragma().filter(|pragma| pragma.name == "schema_version").and_then(|pragma| pragma.value.as_ref());
    let Some(version) = value.and_then(|value| value.parse::<i32>().ok()) else { return Ok(()) };
    let is_higher = (0..version).contains(&database.schema_version()?);
    if is_higher { set_schema_version(database, version) } else { Ok(()) }
}

fn set_schema_version(database: &mut Database, version: i32) -> Result<(), OperationError> {
    // A module may hold a blob handle, which keeps SQLite from reloading the schema.
    database.flush_virtual_tables().map_err(|error| database.guard.failure(error))?;
    create_reserved(database.connection(), &format!("PRAGMA schema_version={version}"))
        .map_err(|error| database.guard.failure(error))
}

/// If a statement drops a virtual table, returns the shadow tables that its module would drop with it.
fn shadows_of_dropped(database: &Database, info: &StatementInfo) -> rusqlite::Result<Vec<String>> {
    let Some(table) = info.dropped_table().filter(|_| !database.shadow_tables.is_empty()) else {
        return Ok(Vec::new());
    };
    let sql = "/*d3b*/SELECT sql FROM sqlite_schema WHERE type = 'table' AND rootpage = 0 AND name = ? COLLATE NOCASE";
    let create: Option<String> = database.find(sql, [table], |row| row.get(0))?;
    Ok(create.map_or_else(Vec::new, |create| shadow_tables::owned(table, &create)))
}

/// Drops the shadow tables of a virtual table that was dropped without its module, because it could not be opened.
fn drop_orphans(
    database: &mut Database,
    shadows: &[String],
    as_user: &mut alter_column::AsUser<'_>,
) -> Result<(), OperationError> {
    let Some(first) = shadows.first() else { return Ok(()) };
    let sql = "/*d3b*/SELECT 1 FROM sqlite_schema WHERE type = 'table' AND name = ? COLLATE NOCASE";
    if !database.own(sql)?.exists([first])? {
        return Ok(());
    }
    database.charge_schema(SchemaWork::Parse)?;
    // SQLite still marks them as shadow tables.
    database.reload_schema()?;
    database.load_schema()?;
    // The statement may have dropped a temporary table of the same name.
    if database.shadow_tables.contains(first) {
        return Ok(());
    }
    for table in shadows {
        let sql = format!("DROP TABLE IF EXISTS main.{}", quoted_name(table));
        as_user(database, &Statement::new(sql)).map_err(alter_column::undoing)?;
    }
    Ok(())
}

/// Prepares and runs a statement. Once it runs, its rows are added to `usage`, even if it fails.
fn step(
    database: &mut Database,
    statement: &Statement,
    is_data: bool,
    budget: &mut u64,
    report: &mut Report,
    usage: &mut Option<RowUsage>,
) -> Result<StatementResult, OperationError> {
    let (connection, guard, admission) = database.parts();
    let declared = client_functions::declare(connection)?;
    let mut prepared = match declared {
        Some(_) => Prepared::Once(prepare_single(connection, guard, &statement.sql)?),
        None => admission.prepare(connection, guard, &statement.sql)?,
    };
    // SQLite ignores some denials while compiling. They must not explain a later error, because a cached statement has none.
    drop(guard.take_denial());
    debug_assert!(!connection.is_autocommit(), "a user's statement would commit on its own");
    check_deterministic_result(&prepared)?;
    // A statement that was routed as a read has no lock, and its changes might never be committed.
    let writes = !prepared.readonly() && prepared.is_explain() == 0;
    if writes && !statement.sql.info().may_write() {
        return Err(Rejection::new(Code::StatementDenied, "this form of write statement is not supported").into());
    }
    arguments::bind(&mut prepared, &statement.arguments, guard)?;
    // SQLite calls the progress handler at multiples of this counter, so it must start at 0 even for a cached
    // statement.
    if !mutant!(StepCounterNotReset) {
        prepared.reset_status(StatementStatus::VmStep);
    }
    let writes_rows = is_data && writes;
    let mut result = StatementResult::default();
    for column in prepared.columns() {
        let name = column.name();
        let kind = column.decl_type().unwrap_or_default();
        *budget = budget.checked_sub(VALUE_OVERHEAD + (name.len() + kind.len()) as u64).ok_or_else(too_large)?;
        result.columns.push(name.to_owned());
        result.types.push(kind.to_owned());
    }
    guard.running.set(true);
    // Planning may also compute an index entry, but only if the statement is not cached, so the report must exclude it.
    let collect = || context::observe(|| collect_rows(connection, guard, &mut prepared, &result.columns, budget));
    let ((rows, observed), used) = counters::count_rows(connection, collect);
    *usage.get_or_insert_default() += used;
    *report = observed;
    result.rows = rows?;
    drop(prepared);
    result.rows_affected = if writes_rows { connection.changes() } else { 0 };
    Ok(result)
}

fn collect_rows(
    connection: &Connection,
    guard: &Guard,
    prepared: &mut Prepared<'_>,
    columns: &[String],
    budget: &mut u64,
) -> Result<Vec<Vec<Value>>, OperationError> {
    assert!(!guard.is_internal(), "SQLite may prepare a user statement again while it runs");
    let mut collected = Vec::new();
    let mut rows = prepared.raw_query();
    loop {
        match rows.next() {
            Ok(None) => return Ok(collected),
            Ok(Some(row)) => {
                let mut values = Vec::with_capacity(columns.len());
                for (column, name) in columns.iter().enumerate() {
                    let value = row.get_ref(column)?;
                    *budget = budget.checked_sub(value_overhead(name) + size(value)).ok_or_else(too_large)?;
                    values.push(arguments::from_sqlite(value).to_owned());
                }
                collected.push(values);
            }
            Err(error) => {
                let rejection = client_functions::with_error_code(rejection(error, guard)?);
                let has_ended = rejection.code == Code::Constraint && connection.is_autocommit();
                return Err(if has_ended { rejection.rolling_back() } else { rejection }.into());
            }
        }
    }
}

/// The size of a value in bytes, once any invalid UTF-8 is replaced.
pub fn size(value: ValueRef<'_>) -> u64 {
    match value {
        ValueRef::Null | ValueRef::Integer(_) | ValueRef::Real(_) => 0,
        ValueRef::Text(_) | ValueRef::Blob(_) => arguments::from_sqlite(value).size() as u64,
    }
}

/// Rejects vectors that do not match their index. The SQLite code is cleared so that an interactive transaction rolls
/// back the whole statement.
fn check_vectors(database: &Database) -> Result<(), OperationError> {
    // It may evaluate the condition of a partial index.
    database.guard.running.set(true);
    let checked = vector_index::check(&database.connection);
    database.guard.running.set(false);
    checked.map_err(|error| alter_column::undoing(database.guard.failure(error)))
}

/// Rejects a schema that is too long, that refers to d3b's tables, or that changes or depends on a full-text index table.
pub(crate) fn check_definitions(database: &mut Database) -> Result<(), OperationError> {
    database.load_schema()?;
    crate::database::size::check_schema(database.size.schema, database.schema_bytes)?;
    database.growth.schema_peak.update(|peak| peak.max(database.schema_bytes));
    check_reserved_names(database)?;
    if !database.has_virtual_tables()? {
        return Ok(());
    }
    temporary::check(database)?;
    let Some(reason) = d3b_sqlite::full_text::find_tampering(database.connection())? else { return Ok(()) };
    Err(Rejection::new(Code::StatementDenied, reason).with_hint("this table is managed by its full-text module").into())
}

/// Reads the stored definitions, as the check of a restored file does. They can differ from the statement, because SQLite
/// generates and edits them.
fn check_reserved_names(database: &Database) -> Result<(), OperationError> {
    let mut definitions = database.own("/*d3b*/SELECT name, tbl_name, sql FROM main.sqlite_schema")?;
    let mut rows = definitions.raw_query();
    while let Some(row) = rows.next()? {
        let [name, table, sql] = [0, 1, 2].map(|column| row.get_ref_unwrap(column).as_bytes().unwrap_or_default());
        let sql = String::from_utf8_lossy(sql);
        if text::is_own_table(table) || !text::may_mention_hidden(&sql) {
            continue;
        }
        // The statement has been charged for a scan of the schema, but not for parsing it.
        database.charge(sql.len() as u64)?;
        if text::mentions_hidden(&sql) {
            let hint = format!("the stored definition of {} would contain it", String::from_utf8_lossy(name));
            return Err(Rejection::new(Code::StatementDenied, d3b_sqlite::guard::HIDDEN).with_hint(hint).into());
        }
    }
    Ok(())
}

/// Rejects statements whose result would differ between replicas.
fn check_deterministic_result(prepared: &Prepared<'_>) -> Result<(), Rejection> {
    if prepared.is_explain() == 1 {
        let detail = "EXPLAIN is not allowed in a write: its output differs between replicas";
        let hint = "send EXPLAIN as a separate query, or use EXPLAIN QUERY PLAN";
        return Err(Rejection::new(Code::StatementDenied, detail).with_hint(hint));
    }
    Ok(())
}

pub(crate) fn too_large() -> OperationError {
    let bound = result_bytes_max() >> 20;
    Rejection::new(Code::TooLarge, format!("the result is larger than {bound} MiB, so the request was rolled back"))
        .with_reason(Reason::ResultTooLarge)
        .with_hint("return fewer rows from a write; large reads are streamed when they are not part of a batch")
        .into()
}

fn check_expectation(statement: &Statement, result: &StatementResult) -> Result<(), Rejection> {
    let (expected, found, what) = match statement.expect {
        None => return Ok(()),
        Some(Expectation::RowsAffected(expected)) => (expected, result.rows_affected, "affect"),
        Some(Expectation::RowsReturned(expected)) => (expected, result.rows.len() as u64, "return"),
    };
    if expected == found {
        return Ok(());
    }
    let detail = format!("expected the statement to {what} {expected} rows, but got {found}");
    Err(Rejection::new(Code::ExpectationFailed, detail))
}
