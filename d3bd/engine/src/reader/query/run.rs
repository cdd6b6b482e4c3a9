//! Runs user statements on a read-only connection.

use d3b::sql::pragma::{self, Pragma, PragmaRule};
use d3b::sql::{Sql, StatementInfo};
use d3b::{Code, Reason, Rejection, RowSink, RowUsage, SinkClosed, Slot, Statement, StatementResult, ValueRef};
use d3b_sqlite::error::{OperationError, has_code};
use d3b_sqlite::guard::{Guard, Mode};
use d3b_sqlite::quick::{QuickProgram, ResultColumns};
use d3b_sqlite::reservation::Reservation;
use d3b_sqlite::runs::RunTimer;
use d3b_sqlite::{arguments, context, counters, limits, missing};
use rusqlite::{ErrorCode, StatementStatus};

use super::cache::Kind;
use crate::database::sql::statement::{self, VALUE_OVERHEAD, value_overhead};
use crate::reader::pool::connection::ReadConnection;
use crate::reader::pool::timed_out;

/// Maximum size of a result row, in bytes.
const ROW_BYTES_MAX: u64 = limits::READ_VALUE_BYTES_MAX as u64;

/// Maximum attempts for a quick read. It is retried if a write commits before its slot is known.
const QUICK_TRIES: usize = 3;

/// Whether a statement reads or writes, according to the current schema.
pub(crate) fn classify(connection: &mut ReadConnection, sql: &Sql) -> Result<Kind, OperationError> {
    match classify_by_cached_schema(connection, sql) {
        Err(OperationError::Rejected(_)) => {
            // Another connection may have changed the schema. SQLite always detects that when it runs a statement, but
            // rarely when it only prepares one.
            connection.state()?;
            classify_by_cached_schema(connection, sql)
        }
        classified => classified,
    }
}

fn classify_by_cached_schema(connection: &mut ReadConnection, sql: &Sql) -> Result<Kind, OperationError> {
    match connection.prepare(sql, mode(sql)) {
        // A statement that is denied as a read may be allowed as a write. If not, this rejection is the more accurate one.
        Err(OperationError::Rejected(rejection)) if rejection.code == Code::StatementDenied => {
            connection.prepare(sql, Mode::Write).map(|_| Kind::Write)
        }
        prepared => Ok(if only_reads(sql, &prepared?) { Kind::Read } else { Kind::Write }),
    }
}

/// Whether a statement that was prepared from `sql` leaves the database unchanged.
pub(crate) fn only_reads(sql: &Sql, statement: &rusqlite::Statement<'_>) -> bool {
    // SQLite reports DROP TRIGGER IF EXISTS as read-only if the trigger does not exist.
    !sql.info().changes_schema() && (statement.readonly() || statement.is_explain() != 0)
}

/// Runs a read in a snapshot whose last applied slot is `slot`.
pub(crate) fn query(
    connection: &mut ReadConnection,
    statement: &Statement,
    slot: Slot,
    result_bytes_max: Option<u64>,
    sink: &mut dyn RowSink,
) -> Result<(), OperationError> {
    let pragma = statement.sql.info().pragma();
    pragma.map_or(Ok(()), check_lone_pragma)?;
    // SQLite's own value is per connection. The slot changes with every write and is comparable across replicas.
    let version = pragma.filter(|pragma| pragma.name == "data_version");
    let version =
        version.map(|_| Statement { sql: format!("SELECT {} AS data_version", slot.0).into(), ..statement.clone() });
    let statement = version.as_ref().unwrap_or(statement);
    context::in_time_zone(statement.time_zone.as_ref(), || run(connection, statement, result_bytes_max, sink))
}

/// Rejects a PRAGMA that only affects later statements, when there are none. SQLite itself resets `defer_foreign_keys`
/// after each transaction.
fn check_lone_pragma(Pragma { name, value }: &Pragma) -> Result<(), Rejection> {
    let is_switch = pragma::rule(name) == Some(PragmaRule::Switch) && !name.ends_with("foreign_keys");
    if is_switch && value.as_deref().is_some_and(pragma::is_true) {
        let detail = format!("PRAGMA {name}=ON would not apply to the next statement");
        let hint = "send it together with its statements, in a batch, script or transaction";
        return Err(Rejection::new(Code::StatementDenied, detail).with_hint(hint));
    }
    Ok(())
}

/// Whether a statement may list the modules or collations of its connection. SQLite registers some of them on first use.
pub(crate) fn lists_registrations(sql: &str) -> bool {
    let names = ["module_list", "pragma_module_list", "collation_list", "pragma_collation_list"];
    sql.as_bytes().windows(5).any(|part| part.eq_ignore_ascii_case(b"_list"))
        && d3b::sql::tokens(sql).any(|token| names.iter().any(|name| token.names(name)))
}

/// Runs several reads, and collects their results.
pub(super) fn batch(
    connection: &mut ReadConnection,
    statements: &[Statement],
    memory: Reservation,
) -> Result<Vec<StatementResult>, OperationError> {
    let mut sink = BatchSink { results: Vec::new(), memory, error: None };
    for (index, statement) in (0..).zip(statements) {
        let locate = |rejection| Rejection { statement: Some(index), ..rejection };
        context::in_time_zone(statement.time_zone.as_ref(), || run(connection, statement, None, &mut sink))
            .map_err(|error| sink.error.take().unwrap_or(error).map_rejection(locate))?;
    }
    Ok(sink.results)
}

/// Collects one result for each statement.
struct BatchSink {
    results: Vec<StatementResult>,
    memory: Reservation,
    /// Why the sink was closed.
    error: Option<OperationError>,
}

impl BatchSink {
    fn add(&mut self, bytes: u64) -> Result<(), SinkClosed> {
        self.error = if self.memory.bytes() as u64 + bytes > limits::result_bytes_max() {
            Some(too_large(limits::result_bytes_max()))
        } else {
            self.memory.grow(bytes as usize).err().map(OperationError::from)
        };
        if self.error.is_some() { Err(SinkClosed) } else { Ok(()) }
    }
}

impl RowSink for BatchSink {
    fn columns(&mut self, names: &[String], types: &[String]) -> Result<(), SinkClosed> {
        self.add(names.iter().chain(types).map(|name| VALUE_OVERHEAD + name.len() as u64).sum())?;
        self.results.push(StatementResult {
            columns: names.to_vec(),
            types: types.to_vec(),
            ..StatementResult::default()
        });
        Ok(())
    }

    fn row(&mut self, values: &[ValueRef<'_>]) -> Result<(), SinkClosed> {
        let names = &self.results.last().ok_or(SinkClosed)?.columns;
        self.add(names.iter().zip(values).map(|(name, value)| value_overhead(name) + value.size() as u64).sum())?;
        self.results.last_mut().ok_or(SinkClosed)?.rows.push(values.iter().map(ValueRef::to_owned).collect());
        Ok(())
    }

    fn end(&mut self, usage: RowUsage) {
        self.results.last_mut().into_iter().for_each(|result| result.usage = usage);
    }
}

/// The authorizer mode for a statement on a read-only connection. EXPLAIN of a write is still a read.
pub(crate) fn mode(sql: &Sql) -> Mode {
    if matches!(sql.info(), StatementInfo::Explain { .. }) { Mode::Write } else { Mode::Read }
}

/// Runs a statement that is known to be quick, without re-preparing it. Returns the last slot applied to its snapshot, and
/// its usage.
pub(crate) fn query_quick(
    connection: &mut ReadConnection,
    statement: &Statement,
    program: &QuickProgram,
    named: Slot,
    sink: &mut dyn RowSink,
) -> Result<Option<(Slot, RowUsage)>, OperationError> {
    for _ in 0..QUICK_TRIES {
        if !program.opens_database {
            // This notices a schema change, with a statement that the first run has already prepared.
            connection.slot_if_named(named)?;
        }
        let (mut prepared, sqlite, guard) = connection.cached(&statement.sql)?;
        arguments::bind(&mut prepared, &statement.arguments, guard)?;
        send_columns(&program.columns, sink)?;
        let send = || send_rows(&mut prepared, guard, Some(limits::result_bytes_max()), sink, |_, _| Ok(()));
        let (sent, usage) = counters::count_rows(sqlite, send);
        sent?;
        sink.end(usage);
        drop(prepared);
        let slot = connection.slot_of_last_read(named)?;
        if slot.is_some() || !sink.restart() {
            return Ok(slot.map(|slot| (slot, usage)));
        }
    }
    Ok(None)
}

fn run(
    connection: &mut ReadConnection,
    statement: &Statement,
    result_bytes_max: Option<u64>,
    sink: &mut dyn RowSink,
) -> Result<(), OperationError> {
    let timer = RunTimer::start();
    let (connection, guard, admission) = connection.parts();
    guard.set(mode(&statement.sql));
    let mut prepared = admission.prepare(connection, guard, &statement.sql)?;
    arguments::bind(&mut prepared, &statement.arguments, guard)?;
    // SQLite may re-prepare the statement in its first step, so the columns are only known after that.
    let mut has_rows = false;
    let (sent, usage) = counters::count_rows(connection, || {
        send_rows(&mut prepared, guard, result_bytes_max, sink, |prepared, sink| {
            has_rows = true;
            send_columns(&ResultColumns::of(prepared), sink)
        })
    });
    timer.report(admission, &statement.sql, usage);
    sent?;
    if !has_rows {
        send_columns(&ResultColumns::of(&prepared), sink)?;
    }
    sink.end(usage);
    drop(prepared);
    admission.analyse(connection, guard, &statement.sql);
    Ok(())
}

/// Runs a statement to completion. Calls `begin` before the first row.
fn send_rows(
    prepared: &mut rusqlite::Statement<'_>,
    guard: &Guard,
    result_bytes_max: Option<u64>,
    sink: &mut dyn RowSink,
    begin: impl FnOnce(&rusqlite::Statement<'_>, &mut dyn RowSink) -> Result<(), OperationError>,
) -> Result<(), OperationError> {
    assert!(!guard.is_internal(), "SQLite may prepare a user statement again while it runs");
    prepared.reset_status(StatementStatus::VmStep);
    let mut rows = prepared.raw_query();
    let mut begin = Some(begin);
    let mut bytes = 0_u64;
    let send = || loop {
        let row = match (rows.next(), missing::check_comparisons()) {
            (Ok(Some(row)), Ok(())) => row,
            (Ok(None), Ok(())) => return Ok(()),
            (Err(error), _) if is_interrupt(&error) => return Err(failure(error, guard)),
            (_, Err(error)) | (Err(error), _) => return Err(failure(error, guard)),
        };
        begin.take().map_or(Ok(()), |begin| begin(row.as_ref(), sink))?;
        let width = row.as_ref().column_count();
        let mut values = Vec::with_capacity(width);
        let mut row_bytes = 0;
        for column in 0..width {
            // SQLite may share one value between columns, but a sink copies each.
            let value = row.get_ref(column)?;
            row_bytes += statement::size(value);
            if row_bytes > ROW_BYTES_MAX {
                let detail = format!("a result row is larger than {} MiB", ROW_BYTES_MAX >> 20);
                return Err(Rejection::new(Code::TooLarge, detail).with_hint("select fewer columns").into());
            }
            let value = values.push_mut(arguments::from_sqlite(value));
            bytes += value.size() as u64;
            if let Some(bound) = result_bytes_max.filter(|bound| bytes > *bound) {
                return Err(too_large(bound));
            }
        }
        d3b_sqlite::heap::uncounted(|| sink.row(&values))
            .map_err(|closed| Rejection::new(Code::TooLarge, closed.to_string()))?;
    };
    // Internal queries and the planner may also use a missing collation, but that does not affect the rows.
    context::observe(send).0
}

fn send_columns(ResultColumns { names, types }: &ResultColumns, sink: &mut dyn RowSink) -> Result<(), OperationError> {
    Ok(sink.columns(names, types).map_err(|closed| Rejection::new(Code::TooLarge, closed.to_string()))?)
}

/// Converts a SQLite error from a read.
pub fn failure(error: rusqlite::Error, guard: &Guard) -> OperationError {
    if !is_interrupt(&error) {
        return guard.failure(error);
    }
    if !limits::has_costly_step() {
        return timed_out().into();
    }
    Rejection::new(Code::TooLarge, "a single step of the read exceeds the step limit")
        .with_hint("shorten its full-text query, or the arguments of its functions")
        .into()
}

fn is_interrupt(error: &rusqlite::Error) -> bool {
    has_code(error, ErrorCode::OperationInterrupted)
}

fn too_large(bound: u64) -> OperationError {
    Rejection::new(Code::TooLarge, format!("the result is larger than {bound} bytes"))
        .with_reason(Reason::ResultTooLarge)
        .with_hint("select fewer rows, or use a streaming format")
        .into()
}
