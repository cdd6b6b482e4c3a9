//! Runs a script, such as a dump or a migration, as one atomic operation.
//!
//! Within the operation, statements behave as they would on a dedicated connection. Transactions in the script become
//! savepoints. Deferred foreign keys are checked wherever SQLite would commit, so no violations are pending when
//! `PRAGMA foreign_keys` takes effect.

mod file;
mod literals;
mod reserved;

use std::io::BufRead;

use d3b::script::{
    Nesting, NestingChange, ScriptControl, ScriptError, ScriptReader, ScriptSetting, cascade_query, cascade_rejection,
};
use d3b::sql::{Sql, StatementInfo, Vacuum};
use d3b::{BlobReference, Code, Rejection, StatementResult, sql};
use d3b_sqlite::error::{OperationError, sqlite_failure};
use d3b_sqlite::guard::Mode;
use d3b_sqlite::limits::{self, result_bytes_max};
use d3b_sqlite::rejection::{check_written, deferred_violation, rejection};
use rusqlite::ffi;
use rusqlite::hooks::TransactionOperation;

pub(crate) use self::file::ScriptFile;
use crate::Blobs;
use crate::database::{Database, statement};
use crate::error::InstallError;
use reserved::{ReservedWrite, VirtualTables};

/// Steps charged per statement in addition to its own: the base cost, and the cost of a possible schema reload.
pub(super) const STATEMENT_STEPS: (u64, u64) = (20, 10_000);

/// Opens a script's blob, or returns `None` if this replica must fetch it first. The file is verified against its
/// digest, so corruption on one disk cannot change the outcome.
pub(crate) fn open(blob: BlobReference, blobs: &dyn Blobs) -> Result<Option<ScriptFile>, InstallError> {
    let Some(path) = blobs.path(&blob.digest) else { return Ok(None) };
    let file = ScriptFile::open(&path, &blob.digest).map_err(|error| InstallError::Io(path, error))?;
    if file.is_none() {
        blobs.set_aside(&blob.digest);
    }
    Ok(file)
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
        if !run.nesting.is_open() {
            outermost = (index, line);
        }
        vanishing = statement.sql.info().creates_temporary().then_some((index, line));
        run.step(database, statement.sql).map_err(|error| with_location(error, index, line))?;
    }
    if let Some((index, line)) = vanishing {
        return Err(with_location(Rejection::vanishing_temporary().into(), index, line));
    }
    if run.nesting.is_open() {
        let rejection =
            Rejection::new(Code::SqlError, "unexpected end of input inside this transaction; it was rolled back");
        let (index, line) = outermost;
        return Err(with_location(
            rejection.with_hint("the file may be truncated or missing its COMMIT").into(),
            index,
            line,
        ));
    }
    run.virtual_tables.create(database)?;
    let summary = StatementResult {
        rows_affected: run.rows_affected,
        counters: database.counters(),
        ..StatementResult::default()
    };
    run.results.push(summary);
    Ok(run.results)
}

fn with_location(mut error: OperationError, index: usize, line: usize) -> OperationError {
    if let OperationError::Rejected(rejection) = &mut error {
        rejection.statement = u32::try_from(index).ok();
        rejection.line = u32::try_from(line).ok();
    }
    error
}

#[derive(Default)]
struct ScriptRun {
    nesting: Nesting,
    /// Whether `PRAGMA defer_foreign_keys` is on.
    defers: bool,
    /// Whether `PRAGMA query_only` is on.
    only_reads: bool,
    /// Whether the open transaction tried to disable foreign keys, which has no effect there.
    expects_no_keys: bool,
    /// Whether the script has explicitly enabled or disabled foreign keys.
    has_chosen_keys: bool,
    virtual_tables: VirtualTables,
    results: Vec<StatementResult>,
    /// Remaining result size budget, in bytes.
    budget: u64,
    /// Total for the statements that are not in `results`.
    rows_affected: u64,
}

impl ScriptRun {
    fn step(&mut self, database: &mut Database, sql: Sql) -> Result<(), OperationError> {
        charge(database, STATEMENT_STEPS.0)?;
        match ScriptControl::of(sql.info()) {
            Some(ScriptControl::Set(ScriptSetting::ForeignKeys, on)) if self.nesting.is_open() => {
                self.expects_no_keys = !on
            }
            Some(ScriptControl::Set(ScriptSetting::ForeignKeys, on)) => {
                database.schema_changed();
                database.set_foreign_keys(on)?;
                self.has_chosen_keys = true;
            }
            Some(ScriptControl::Set(ScriptSetting::DeferForeignKeys, on)) => {
                self.defers = on;
                database.defer_foreign_keys(on)?;
            }
            Some(ScriptControl::Set(ScriptSetting::QueryOnly, on)) => {
                database.schema_changed();
                self.only_reads = on;
            }
            Some(ScriptControl::Get(ScriptSetting::QueryOnly)) => {
                self.execute(database, format!("SELECT {} AS query_only", self.only_reads).into())?
            }
            // User SQL never writes to the schema table itself, see `reserved` and `alter_column`.
            Some(ScriptControl::Set(ScriptSetting::WritableSchema, on)) => {
                database.guard.set_writable_schema(on);
                if sql::plain_words(&sql).any(|word| word == "reset") {
                    self.virtual_tables.create(database)?;
                }
            }
            Some(control) => match self.nesting.follow(&control).map_err(|it| Rejection::new(Code::SqlError, it))? {
                Some(change) => {
                    self.change_nesting(database, change)?;
                    self.autocommit(database)?;
                }
                None => self.execute(database, sql)?,
            },
            // VACUUM cannot run inside an operation, and would not change any row.
            None if !self.nesting.is_open() && *sql.info() == StatementInfo::Vacuum(Vacuum::Compact) => {}
            None => {
                self.execute(database, sql)?;
                self.autocommit(database)?;
            }
        }
        Ok(check_written()?)
    }

    fn execute(&mut self, database: &mut Database, sql: Sql) -> Result<(), OperationError> {
        if sql.starts_with('.') {
            let rejection = Rejection::new(Code::SqlError, "shell dot-commands are not valid SQL");
            return Err(rejection.with_hint("run files that contain dot-commands with d3bctl shell DB < FILE").into());
        }
        let statement = literals::statement(sql)?;
        let reserved = ReservedWrite::of(&statement.sql).filter(|_| !self.only_reads);
        if reserved.is_some() || !statement.sql.info().is_data() {
            charge(database, STATEMENT_STEPS.1)?;
        }
        if let Some(reserved) = reserved {
            return reserved.run(database, &statement, &mut self.virtual_tables);
        }
        let before = database.counters().total_changes;
        let only_reads = self.only_reads && ScriptControl::of(statement.sql.info()).is_none();
        let mode = if only_reads { Mode::ReplicatedRead } else { Mode::Write };
        let result = statement::run(database, &statement, mode, &mut self.budget)?;
        let has_cascaded = result.counters.total_changes.wrapping_sub(before) > result.counters.changes;
        if (self.expects_no_keys || !self.has_chosen_keys)
            && has_cascaded
            && drops_parent(database, statement.sql.info())?
        {
            return Err(cascade_rejection().into());
        }
        if result.columns.is_empty() {
            self.rows_affected += result.rows_affected;
        } else {
            self.results.push(result);
        }
        Ok(())
    }

    /// Outside a transaction, emulates SQLite's implicit commit.
    fn autocommit(&mut self, database: &mut Database) -> Result<(), OperationError> {
        if self.nesting.is_open() {
            return Ok(());
        }
        if database.has_deferred_violations()? {
            return Err(deferred_violation().into());
        }
        if std::mem::take(&mut self.defers) {
            database.defer_foreign_keys(false)?;
        }
        self.expects_no_keys = false;
        Ok(())
    }

    fn change_nesting(&mut self, database: &mut Database, change: NestingChange) -> Result<(), OperationError> {
        let (verb, level) = match change {
            NestingChange::Open(level) => ("SAVEPOINT", level),
            NestingChange::Release(level) => ("RELEASE", level),
            NestingChange::Undo(level) => ("ROLLBACK TO", level),
            NestingChange::Abort => {
                self.change_nesting(database, NestingChange::Undo(0))?;
                ("RELEASE", 0)
            }
        };
        let undoes = matches!(change, NestingChange::Undo(_));
        if undoes {
            self.virtual_tables = VirtualTables::default();
        }
        self.virtual_tables.create(database)?;
        let name = format!("sqlite_d3b_script_{level}");
        // Virtual tables flush their buffers here.
        if let Err(error) = database.run_own(&format!("/*d3b*/{verb} {name}")) {
            return Err(rejection(error, &database.guard)?.into());
        }
        let operation = match change {
            NestingChange::Open(_) => TransactionOperation::Begin,
            NestingChange::Release(_) | NestingChange::Abort => TransactionOperation::Release,
            NestingChange::Undo(_) => TransactionOperation::Rollback,
        };
        database.recorder.meter().note_savepoint(operation, &name);
        if let Some(changes) = &mut *database.recorder.changes() {
            match change {
                NestingChange::Open(_) => changes.set_savepoint(&name),
                NestingChange::Release(_) | NestingChange::Abort => changes.release_savepoint(&name),
                NestingChange::Undo(_) => changes.roll_back_to_savepoint(&name),
            }
        }
        // Whether SQLite reloads the schema and statistics automatically depends on the other entries in the
        // transaction.
        if undoes && database.touched_schema {
            charge(database, STATEMENT_STEPS.1)?;
            database.reload_schema()?;
        }
        Ok(())
    }
}

/// Whether a statement dropped a table that another table references with an ON DELETE action.
fn drops_parent(database: &Database, statement: &StatementInfo) -> Result<bool, OperationError> {
    let found = cascade_query(statement).map_or(Ok(false), |query| database.connection.prepare(&query)?.exists([]));
    found.or_else(|error| Err(rejection(error, &database.guard)?.into()))
}

/// Charges steps, and aborts the script if it is over its limit or time slice. The progress handler does not fire for
/// short statements.
pub(super) fn charge(database: &Database, steps: u64) -> Result<(), OperationError> {
    if limits::spend_steps(steps) && !database.guard.slice().is_some_and(|slice| slice.is_over()) {
        return Ok(());
    }
    let interrupt = sqlite_failure(ffi::SQLITE_INTERRUPT, None);
    Err(rejection(interrupt, &database.guard)?.into())
}
