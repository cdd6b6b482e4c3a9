//! Interactive transactions: runs individual statements for the client, and replays all of them at commit.
//!
//! The client ran the statements on an [overlay](crate::overlay). Each replica replays them at the commit slot,
//! with the same timestamps and seeds. If every result that the client observed is unchanged, the transaction takes
//! effect as if it had run alone at that slot. Otherwise it has no effect, and the client must retry it.
//!
//! The client observed the rows, counts and rowids that were sent to it, and every error including its message, which
//! may name a constraint or contain row values. Results that were never sent are not compared ([`ResultParts`]).

use std::cell::RefCell;

use d3b::sql::{Sql, StatementInfo, TemporaryCommand, TransactionControl as Control};
use d3b::{
    Arguments, Code, Digest, Rejection, ResultDigest, ResultParts, Slot, Statement, StatementResult, Transaction,
    TransactionStep, Value, mutant,
};
use d3b_sqlite::client_functions::{self, Calls};
use d3b_sqlite::context::{self, OperationContext, Report};
use d3b_sqlite::error::{OperationError, split_error};
use d3b_sqlite::guard::Mode;
use d3b_sqlite::limits::result_bytes_max;
use d3b_sqlite::prepare::prepare_single;
use d3b_sqlite::rejection::{greatest_rowid, rejection};
use d3b_sqlite::rowids::NewRowid;
use rusqlite::config::DbConfig;
use rusqlite::hooks::TransactionOperation;

use crate::database::rows::encode;
use crate::database::script;
use crate::database::sql::rowids::RowidReplay;
use crate::database::sql::{statement, temporary};
use crate::database::{Database, SchemaWork};
use crate::entry::Entry;

/// The outcome of one statement in a transaction. A rejected statement leaves the transaction open, unless SQLite
/// rolled it back.
pub(crate) type StepOutcome = Result<StatementResult, Rejection>;

/// Replays the statements of a committing transaction.
///
/// # Errors
///
/// Returns `conflict` if a statement's result has changed.
pub(crate) fn replay(
    database: &mut Database,
    entry: Entry<'_>,
    transaction: &Transaction,
) -> Result<(), OperationError> {
    if transaction.steps.is_empty() {
        let detail = "the transaction was aborted before its commit arrived";
        return Err(Rejection::new(Code::TransactionNotFound, detail).with_hint("nothing was changed").into());
    }
    check_not_replaced(database, transaction.began)?;
    // Reads run again even if the database is unchanged: the client may have read them from a corrupt replica.
    for (index, step) in transaction.steps.iter().enumerate() {
        if step.reads && mutant!(ReadsNotReplayed) {
            continue;
        }
        // The entry's time is not earlier than the step's unless many clocks were wrong. A later time must never be
        // stored.
        let time_ms = step.time_ms.min(entry.time_ms);
        if let Err(rejection) = repeat(database, step, time_ms, entry.execution)? {
            return Err(Rejection { statement: u32::try_from(index).ok(), ..rejection }.into());
        }
    }
    Ok(())
}

/// Runs a statement again, and compares the outcome with what the client saw. After a rejection, the caller must roll back
/// the transaction.
///
/// # Errors
///
/// The outer error is a local failure. The inner error is usually `conflict`.
pub(crate) fn repeat(
    database: &mut Database,
    step: &TransactionStep,
    time_ms: u64,
    execution: u32,
) -> rusqlite::Result<Result<(), Rejection>> {
    let rowids = RefCell::new(RowidReplay::new(&step.rowids));
    let choose = |new: NewRowid<'_>| rowids.borrow_mut().next(new);
    let calls = step.functions.as_ref().map(|functions| RefCell::new(Calls::new((**functions).clone(), false)));
    let source = crate::entry::source(time_ms, step.seed, execution);
    let context = OperationContext {
        entry: Some(&source),
        time_zone: step.statement.time_zone.as_ref(),
        rowids: Some(&choose),
        calls: calls.as_ref(),
        // It has counted when the client ran it.
        is_counted: Some(&|| false),
        ..OperationContext::default()
    };
    // The result of a conditional statement does not show whether it had anything to do.
    let was_no_op = step.reads && step.statement.sql.is_conditional();
    let version = was_no_op.then(|| database.schema_version()).transpose()?;
    let outcome = context.run(|| run(database, step)).0?;
    if rowids.borrow().has_collided && !mutant!(PinnedRowidOverwrites) {
        let detail = "serialization failure: a concurrent write took a rowid that this statement generated";
        return Ok(Err(conflict(detail)));
    }
    let differs = digest(&outcome, step.shown) != step.result_digest && !mutant!(ResultsNotCompared);
    // An error with the same message may roll back the transaction here even though it did not for the client.
    if !differs && !database.has_ended() && (!was_no_op || version == Some(database.schema_version()?)) {
        return Ok(Ok(()));
    }
    Ok(Err(match outcome {
        // The transaction as a whole exceeds an operation limit, although no single statement does.
        Err(rejection) if matches!(rejection.code, Code::TooLarge | Code::DiskFull) => rejection,
        Ok(_) | Err(_) => conflict("serialization failure: a concurrent write changed this statement's result"),
    }))
}

/// Fails if a transaction or stream that saw slot `began` used an earlier database with the same name, or this one before a
/// rename.
pub(crate) fn check_not_replaced(database: &Database, began: Slot) -> Result<(), Rejection> {
    if database.state.named > began && !mutant!(BoundWriteFollowsName) { Err(name_lost()) } else { Ok(()) }
}

/// Ends a transaction whose database no longer has the name under which it started.
#[must_use]
pub fn name_lost() -> Rejection {
    conflict("the database was replaced, renamed or dropped")
}

fn conflict(detail: &str) -> Rejection {
    let rejection =
        Rejection::new(Code::Conflict, detail).with_hint("nothing was changed; roll back and retry the transaction");
    Rejection { sqlite_code: Some(rusqlite::ffi::SQLITE_BUSY), ..rejection }
}

/// Runs one statement of a transaction. The caller's context must have the step's time and seed. Unless `step.failed` is
/// set, a rejected statement may keep effects.
///
/// # Errors
///
/// Fails on a local error, which is not an outcome of the statement.
pub(crate) fn run(database: &mut Database, step: &TransactionStep) -> rusqlite::Result<StepOutcome> {
    if step.statement.sql.info().is_savepoint() {
        return run_savepoint(database, &step.statement.sql);
    }
    match step.statement.sql.temporary_command() {
        Some(TemporaryCommand::Save) => return save_temporary(database),
        Some(TemporaryCommand::Restore) => return restore_temporary(database, &step.statement.arguments),
        None => {}
    }
    // A savepoint copies every page that the statement changes. Virtual tables need it anyway, because they flush there.
    if (step.reads || !step.failed) && !database.has_virtual_tables()? {
        return Ok(run_unprotected(database, step)?.0);
    }
    if let Err(error) = database.run_own("/*d3b*/SAVEPOINT sqlite_d3b_statement") {
        return abort(database, error);
    }
    let collected_before = database.recorder.changes().as_ref().map_or(0, |changes| changes.extent().rows);
    let (mut outcome, report) = run_unprotected(database, step)?;
    if database.has_ended() {
        return Ok(outcome);
    }
    let is_undone = outcome.is_err() && report.is_undone;
    if !is_undone && database.recorder.saw_greatest_rowid() {
        outcome = Err(greatest_rowid());
    }
    // A statement that SQLite rejects may keep partial effects, as with INSERT OR FAIL. One that d3b rejects keeps
    // none.
    let is_rejected_by_d3b = outcome.as_ref().is_err_and(|rejection| rejection.sqlite_code.is_none());
    if is_rejected_by_d3b {
        database.run_own("/*d3b*/ROLLBACK TO sqlite_d3b_statement")?;
    }
    database.recorder.forget_greatest_rowid();
    if is_rejected_by_d3b || is_undone {
        database.recorder.changes().iter_mut().for_each(|changes| changes.return_to(collected_before));
    }
    match database.run_own("/*d3b*/RELEASE sqlite_d3b_statement") {
        Ok(()) => Ok(outcome),
        Err(error) => abort(database, error),
    }
}

fn run_unprotected(database: &mut Database, step: &TransactionStep) -> rusqlite::Result<(StepOutcome, Report)> {
    let (result, report) =
        context::observe(|| statement::run(database, &step.statement, Mode::Write, &mut result_bytes_max()));
    let outcome = split_error(result)?;
    let outcome = client_functions::check_complete(outcome.as_ref().err()).and(outcome);
    let outcome =
        outcome.map_err(|it| if statement::keeps_changes(database, &it, &report) { it.keeping_changes() } else { it });
    Ok((outcome, report))
}

fn save_temporary(database: &mut Database) -> rusqlite::Result<StepOutcome> {
    let saved = split_error(temporary::save(database))?;
    let rows = saved.map(|statements| statements.into_iter().map(|sql| vec![Value::Text(sql)]).collect());
    Ok(rows.map(|rows| StatementResult { rows, counters: database.counters(), ..StatementResult::default() }))
}

/// Runs the result of [`temporary::save`], and rolls back the transaction if that fails. The statements come from the client, so
/// they have its permissions.
fn restore_temporary(database: &mut Database, arguments: &Arguments) -> rusqlite::Result<StepOutcome> {
    let statements = if let Arguments::Positional(values) = arguments { &values[..] } else { &[] };
    let unexpected = || OperationError::from(Rejection::new(Code::BadRequest, "unexpected statement"));
    let counters = database.counters();
    let has_keys = database.connection.db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY)?;
    // A child table may precede its parent.
    database.set_foreign_keys(false)?;
    // The restore counts as a read, so it must not change the main schema or its tables.
    let version = database.schema_version()?;
    database.guard.temporary_only.set(true);
    let mut budget = result_bytes_max();
    let restored = statements.iter().try_for_each(|value| {
        let Value::Text(sql) = value else { return Err(unexpected()) };
        let statement = Statement::new(sql.as_str());
        if !matches!(statement.sql.info(), StatementInfo::Create { .. } | StatementInfo::Insert | StatementInfo::Delete)
        {
            return Err(unexpected());
        }
        database.charge(script::STATEMENT_STEPS.1)?;
        d3b_sqlite::runs::uncounted(|| statement::run(database, &statement, Mode::Write, &mut budget)).map(drop)
    });
    database.guard.temporary_only.set(false);
    database.set_foreign_keys(has_keys)?;
    let restored =
        restored.and_then(|()| if database.schema_version()? == version { Ok(()) } else { Err(unexpected()) });
    let Err(rejection) = split_error(restored)? else {
        database.set_counters(counters);
        return Ok(Ok(StatementResult { counters, ..StatementResult::default() }));
    };
    database.abort()?;
    let detail = format!("cannot restore the stream's temporary objects: {}", rejection.detail);
    Ok(Err(Rejection::new(rejection.code, detail).with_hint("open a new stream")))
}

/// Rolls back the transaction after a virtual table failed to flush its buffer at a savepoint. Such a failure can be
/// caused by the data, and loses the buffered writes of earlier statements.
fn abort(database: &Database, error: rusqlite::Error) -> rusqlite::Result<StepOutcome> {
    let rejection = rejection(error, &database.guard)?;
    database.abort()?;
    Ok(Err(rejection))
}

fn run_savepoint(database: &mut Database, sql: &Sql) -> rusqlite::Result<StepOutcome> {
    if database.touched_schema {
        let reloads = matches!(sql.info().control(), Some(Control::RollbackTo(_)));
        let charged = database.charge_schema(if reloads { SchemaWork::Parse } else { SchemaWork::Scan });
        if let Err(rejection) = split_error(charged)? {
            return Ok(Err(rejection));
        }
    }
    database.guard.set(Mode::Write);
    let (connection, guard, _) = database.parts();
    let execute = |mut prepared: rusqlite::Statement<'_>| prepared.raw_execute().map_err(|error| guard.failure(error));
    let outcome = split_error(prepare_single(connection, guard, sql).and_then(execute).map(drop))?;
    database.guard.set(Mode::Internal);
    match sql.info().control().filter(|_| outcome.is_ok()) {
        Some(Control::Savepoint(name)) => database.recorder.note_savepoint(TransactionOperation::Begin, name),
        Some(Control::Release(name)) => database.recorder.note_savepoint(TransactionOperation::Release, name),
        Some(Control::RollbackTo(name)) => database.recorder.note_savepoint(TransactionOperation::Rollback, name),
        Some(Control::Begin(_) | Control::Commit | Control::Rollback) | None => {}
    }
    // A rollback may have restored an older schema.
    if database.touched_schema {
        database.schema_changed();
    }
    Ok(outcome.map(|()| StatementResult { counters: database.counters(), ..StatementResult::default() }))
}

/// Hashes the part of an outcome that the client sees.
pub(crate) fn digest(outcome: &StepOutcome, shown: ResultParts) -> ResultDigest {
    let seen = outcome.as_ref().map(|result| {
        let StatementResult { columns, types, rows, rows_affected, counters, usage: _ } = result;
        let names = (shown.rows || shown.summary).then_some(columns);
        (names, shown.rows.then_some(rows), shown.summary.then_some((types, rows_affected, counters.last_insert_rowid)))
    });
    // Digests are in the log, so a new field of `Rejection` must not change them.
    let seen = seen.map_err(|Rejection { code, reason, name, effect, detail, sqlite_code, offset, .. }| {
        // A message spells a missing collation as the connection first saw it.
        let name = name.as_deref().map(str::to_ascii_lowercase);
        (code, reason, name, effect, detail.to_ascii_lowercase(), sqlite_code, offset)
    });
    ResultDigest(Digest::of(&encode(&seen)).truncated())
}
