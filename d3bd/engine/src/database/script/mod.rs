//! Runs a script, such as a dump or a migration, as one atomic operation.
//!
//! Within the operation, statements behave as they would on a dedicated connection, whose state is a [`Session`].
//! Transactions in the script become savepoints. Deferred foreign keys are checked wherever SQLite would commit, so no violations are pending when
//! `PRAGMA foreign_keys` takes effect.

mod export;
mod file;
mod literals;
mod reserved;

use std::io::BufRead;

use d3b::script::{ReservedWrite, ScriptError, ScriptReader, cascade_query, cascade_rejection};
use d3b::session::{Action, Flag, Session};
use d3b::sql::{Sql, StatementInfo, TransactionControl, Vacuum, quoted_name};
use d3b::{BlobReference, Code, Rejection, RowUsage, StatementResult};
use d3b_sqlite::error::{OperationError, sqlite_failure};
use d3b_sqlite::guard::{HIDDEN, Mode};
use d3b_sqlite::limits::{self, result_bytes_max};
use d3b_sqlite::rejection::{check_written, deferred_violation};
use d3b_sqlite::text::is_hidden;
use rusqlite::ffi;
use rusqlite::hooks::TransactionOperation;

pub(crate) use self::file::ScriptFile;
use crate::Blobs;
use crate::database::sql::statement;
use crate::database::{Database, SchemaWork};
use crate::error::InstallError;
use export::Export;
use reserved::VirtualTables;

/// Steps charged per statement in addition to its own: the base cost, and the cost of a possible schema reload.
pub(super) const STATEMENT_STEPS: (u64, u64) = (20, 10_000);

/// Maximum number of open savepoints. SQLite's cost for each statement grows with it.
const SAVEPOINTS_MAX: usize = 1_000;
/// Maximum length of a savepoint name, in bytes.
const SAVEPOINT_NAME_BYTES_MAX: usize = 1_000;

/// The savepoint that stands for the script's open transaction.
const TRANSACTION: &str = "sqlite_d3b_script";

/// Opens a script's blob. The file is verified against its digest, so corruption on one disk cannot change the outcome.
pub(crate) fn open(blob: BlobReference, blobs: &dyn Blobs) -> Result<ScriptFile, InstallError> {
    let path = blobs.path(&blob.digest).ok_or(InstallError::Missing(blob))?;
    let file = ScriptFile::open(&path, &blob.digest).map_err(|error| InstallError::Io(path, error))?;
    file.ok_or(InstallError::Corrupt(blob))
}

/// Runs a script of `size` bytes. Returns the results that have columns, followed by a summary of the other statements.
/// The caller must restore the foreign key settings.
pub(crate) fn run(
    database: &mut Database,
    text: &mut dyn BufRead,
    size: u64,
) -> Result<Vec<StatementResult>, OperationError> {
    limits::widen_for_script(size);
    let mut run = ScriptRun { budget: result_bytes_max(), ..ScriptRun::default() };
    // Position of the last statement that started outside a transaction.
    let mut outermost = (0, 1);
    // Position of the last statement, if it creates a temporary object.
    let mut vanishing = None;
    for (index, statement) in ScriptReader::new(text).enumerate() {
        let statement = statement.map_err(|error| match error {
            ScriptError::Io(error) => sqlite_failure(ffi::SQLITE_IOERR_READ, Some(error.to_string())).into(),
            ScriptError::Malformed { line, reason } => {
                with_location(Rejection::new(Code::SqlError, reason).into(), index, line)
            }
        })?;
        let line = statement.line;
        if !run.session.in_transaction() {
            outermost = (index, line);
        }
        vanishing = statement.sql.info().creates_temporary().then_some((index, line));
        run.take(database, index, statement)?;
    }
    run.end_export(database)?;
    if let Some((index, line)) = vanishing {
        return Err(with_location(Rejection::vanishing_temporary().into(), index, line));
    }
    if run.session.in_transaction() {
        let detail = "unexpected end of input inside this transaction; it was rolled back";
        let hint = "the file may be truncated or missing its COMMIT";
        let (index, line) = outermost;
        return Err(with_location(Rejection::new(Code::SqlError, detail).with_hint(hint).into(), index, line));
    }
    run.virtual_tables.create(database)?;
    run.match_sequences(database)?;
    let summary = StatementResult {
        rows_affected: run.rows_affected,
        usage: run.usage,
        counters: database.counters(),
        ..StatementResult::default()
    };
    run.results.push(summary);
    Ok(run.results)
}

fn with_location(error: OperationError, index: usize, line: usize) -> OperationError {
    let statement = u32::try_from(index).ok();
    error.map_rejection(|rejection| Rejection { statement, line: u32::try_from(line).ok(), ..rejection })
}

#[derive(Default)]
struct ScriptRun {
    session: Session,
    virtual_tables: VirtualTables,
    export: Option<Export>,
    has_loaded_sequences: bool,
    results: Vec<StatementResult>,
    /// Remaining result size budget, in bytes.
    budget: u64,
    /// Totals for the statements that are not in `results`.
    rows_affected: u64,
    usage: RowUsage,
}

impl ScriptRun {
    fn step(&mut self, database: &mut Database, sql: Sql) -> Result<(), OperationError> {
        database.charge(STATEMENT_STEPS.0)?;
        let info = sql.info().clone();
        let did_defer = self.session.settings.is_on(Flag::DeferForeignKeys);
        let action = self.session.route(&info)?;
        self.perform(database, action, sql)?;
        self.session.follow(&info);
        // SQLite would commit here.
        if !self.session.in_transaction() && database.has_deferred_violations()? {
            return Err(deferred_violation().into());
        }
        if did_defer && !self.session.settings.is_on(Flag::DeferForeignKeys) {
            database.defer_foreign_keys(false)?;
        }
        Ok(check_written()?)
    }

    fn perform(&mut self, database: &mut Database, action: Action, sql: Sql) -> Result<(), OperationError> {
        use TransactionOperation::{Begin, Release, Rollback};
        match action {
            Action::Begin(_) => self.savepoint(database, Begin, TRANSACTION),
            Action::BeginWithSavepoint => {
                self.savepoint(database, Begin, TRANSACTION)?;
                self.perform(database, Action::Execute, sql)
            }
            Action::Commit => {
                self.match_sequences(database)?;
                self.savepoint(database, Release, TRANSACTION)
            }
            Action::Rollback => {
                self.savepoint(database, Rollback, TRANSACTION)?;
                self.savepoint(database, Release, TRANSACTION)
            }
            Action::Set(flag, on) => self.set(database, flag, on, sql),
            Action::Reply(result) if !result.columns.is_empty() => {
                self.budget =
                    self.budget.checked_sub(2 * statement::VALUE_OVERHEAD).ok_or_else(statement::too_large)?;
                self.results.push(StatementResult { counters: database.counters(), ..result });
                Ok(())
            }
            Action::Reply(_) | Action::Ignore => Ok(()),
            Action::Execute => match sql.info().control() {
                Some(TransactionControl::Savepoint(name)) => self.savepoint(database, Begin, user_name(name)?),
                Some(TransactionControl::Release(name)) => self.savepoint(database, Release, user_name(name)?),
                Some(TransactionControl::RollbackTo(name)) => self.savepoint(database, Rollback, user_name(name)?),
                // VACUUM cannot run inside an operation, and would not change any row.
                _ if !self.session.in_transaction() && *sql.info() == StatementInfo::Vacuum(Vacuum::Compact) => Ok(()),
                _ => self.execute(database, sql),
            },
        }
    }

    /// Runs at the end of a dump, before later statements insert rows.
    fn match_sequences(&mut self, database: &mut Database) -> Result<(), OperationError> {
        if std::mem::take(&mut self.has_loaded_sequences) {
            let counters = database.counters();
            reserved::match_sequences(database)?;
            database.set_counters(counters);
        }
        Ok(())
    }

    fn set(&mut self, database: &mut Database, flag: Flag, on: bool, sql: Sql) -> Result<(), OperationError> {
        match flag {
            Flag::ForeignKeys => set_foreign_keys(database, on)?,
            Flag::DeferForeignKeys => database.defer_foreign_keys(on)?,
            // User SQL never writes to the schema table itself, see `reserved` and `alter_column`.
            Flag::WritableSchema => {
                database.guard.writable_schema.set(on);
                let value = sql.info().pragma().and_then(|pragma| pragma.value.as_deref());
                if value.is_some_and(|value| value.eq_ignore_ascii_case("reset")) {
                    self.virtual_tables.create(database)?;
                }
            }
            Flag::QueryOnly => {}
            Flag::IgnoreCheckConstraints
            | Flag::LegacyAlterTable
            | Flag::RecursiveTriggers
            | Flag::CaseSensitiveLike => {
                self.execute(database, sql)?;
            }
        }
        Ok(())
    }

    fn execute(&mut self, database: &mut Database, sql: Sql) -> Result<(), OperationError> {
        if sql.starts_with('.') {
            let rejection = Rejection::new(Code::SqlError, "shell dot-commands are not valid SQL");
            return Err(rejection.with_hint("run files that contain dot-commands with d3bctl shell DB < FILE").into());
        }
        let statement = literals::statement(sql)?;
        let reserved = ReservedWrite::of(&statement.sql);
        if reserved.is_some() || !statement.sql.info().is_data() {
            database.charge(STATEMENT_STEPS.1)?;
        }
        if let Some(reserved) = reserved {
            database.charge_schema(SchemaWork::Scan)?;
            self.has_loaded_sequences |= matches!(reserved, ReservedWrite::ClearSequence);
            return reserved::run(reserved, database, &statement, &mut self.virtual_tables);
        }
        let before = database.counters().total_changes;
        let result = statement::run(database, &statement, Mode::Write, &mut self.budget)?;
        let has_cascaded = result.counters.total_changes.wrapping_sub(before) > result.counters.changes;
        if self.session.has_unexpected_keys() && has_cascaded && drops_parent(database, statement.sql.info())? {
            return Err(cascade_rejection().into());
        }
        if result.columns.is_empty() {
            self.rows_affected += result.rows_affected;
            self.usage += result.usage;
        } else {
            self.results.push(result);
        }
        Ok(())
    }

    fn savepoint(
        &mut self,
        database: &mut Database,
        operation: TransactionOperation,
        name: &str,
    ) -> Result<(), OperationError> {
        let undoes = operation == TransactionOperation::Rollback;
        if undoes {
            self.virtual_tables = VirtualTables::default();
        }
        self.virtual_tables.create(database)?;
        let verb = match operation {
            TransactionOperation::Begin if database.recorder.savepoint_count() > SAVEPOINTS_MAX => {
                let detail = format!("a script can have at most {SAVEPOINTS_MAX} open savepoints");
                return Err(Rejection::new(Code::TooLarge, detail).with_hint("release savepoints after use").into());
            }
            TransactionOperation::Begin => "SAVEPOINT",
            TransactionOperation::Rollback => "ROLLBACK TO",
            _ => "RELEASE",
        };
        let sql = format!("/*d3b*/{verb} {}", quoted_name(name));
        // Virtual tables flush their buffers here.
        database.run_own(&sql).map_err(|error| database.guard.failure(error))?;
        database.recorder.note_savepoint(operation, name);
        // Whether SQLite reloads the schema and statistics automatically depends on the other entries in the
        // transaction.
        if undoes && database.touched_schema {
            database.reload_schema()?;
            database.charge(STATEMENT_STEPS.1)?;
            database.charge_schema(SchemaWork::Parse)?;
        }
        Ok(())
    }
}

fn set_foreign_keys(database: &mut Database, on: bool) -> Result<(), OperationError> {
    database.charge_schema(SchemaWork::Scan)?;
    database.schema_changed();
    Ok(database.set_foreign_keys(on)?)
}

/// Checks a savepoint name from the script. It must not reach d3b's own savepoints.
fn user_name(name: &str) -> Result<&str, Rejection> {
    if is_hidden(name) {
        return Err(Rejection::new(Code::StatementDenied, HIDDEN).with_hint("choose another name"));
    }
    if name.len() > SAVEPOINT_NAME_BYTES_MAX || name.contains('\0') {
        let detail =
            format!("a savepoint name must have at most {SAVEPOINT_NAME_BYTES_MAX} bytes, and no NUL character");
        return Err(Rejection::new(Code::SqlError, detail));
    }
    Ok(name)
}

/// Whether a statement dropped a table that another table references with an ON DELETE action.
fn drops_parent(database: &Database, statement: &StatementInfo) -> Result<bool, OperationError> {
    let found = cascade_query(statement).map_or(Ok(false), |query| database.connection.prepare(&query)?.exists([]));
    found.map_err(|error| database.guard.failure(error))
}
