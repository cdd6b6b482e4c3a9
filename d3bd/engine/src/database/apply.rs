//! Applies one entry to its database: looks up the idempotency key, runs the operation in a savepoint, and stores the
//! outcome and fingerprint.
//!
//! Operations from many requests share a transaction and must not affect each other. Each operation therefore has its
//! own savepoint, which is released only after a dry run of COMMIT succeeds. Some errors roll back the whole
//! transaction despite the savepoint: `ON CONFLICT ROLLBACK`, `RAISE(ROLLBACK)`, the step limit and a full
//! `sqlite_sequence`. The caller then re-executes the earlier operations and stores the rejection after them (see
//! [`Execution::Ended`]).

use std::io::Read as _;
use std::sync::Arc;

use d3b::api::usage::quota_exceeded;
use d3b::script::ScriptText;
use d3b::{
    Batch, BlobReference, Code, DatabaseId, DatabaseOperation, Operation, OperationResult, Outcome, Reason, Rejection,
    Slot, StatementResult, Transaction, mutant,
};
use d3b_sqlite::context::{self, OperationContext};
use d3b_sqlite::error::{OperationError, has_code, is_full, split_error, sqlite_failure};
use d3b_sqlite::guard::Mode;
use d3b_sqlite::heap::SqliteBaseline;
use d3b_sqlite::limits::{self, FileGroup, result_bytes_max, schema_load_max};
use d3b_sqlite::rejection::{check_written, deferred_violation, greatest_rowid};
use d3b_sqlite::rowids::NewRowid;
use d3b_sqlite::txid::TxidSource;
use d3b_sqlite::{modules, records};
use rusqlite::ErrorCode;

use crate::database::Database;
use crate::database::changes::changed_rows::Collector;
use crate::database::fingerprint::Fingerprint;
use crate::database::keys::requests::{self, Verdict};
use crate::database::keys::space::KeySpace;
use crate::database::size::Size;
use crate::database::sql::{rowids, statement, transaction};
use crate::database::{InternalSql as _, changes, media, script, settings};
use crate::entry::Entry;
use crate::mutants;

/// The state of an entry after an attempt to apply it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Execution {
    /// The entry is applied, in the open transaction.
    Done(Conclusion),
    /// The operation was rejected and SQLite rolled back the open transaction. The caller must re-execute the
    /// transaction's earlier entries, then [`conclude`] this one with the rejection.
    Ended(Rejection),
}

/// The result of applying an entry.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Conclusion {
    pub outcome: Outcome,
    /// The slot at which the operation was executed. For a retried request, this is an earlier slot.
    pub executed_at: Slot,
    /// The database's fingerprint after this entry.
    pub fingerprint: Fingerprint,
}

/// Executes an entry on a user database, in the open transaction. `file` is the operation's blob, if it needs one.
pub(crate) fn execute(
    database: &mut Database,
    entry: Entry<'_>,
    file: Option<script::ScriptFile>,
) -> rusqlite::Result<Execution> {
    match conclude_by_key(database, entry)? {
        Some(conclusion) => Ok(Execution::Done(conclusion)),
        None => execute_fresh(database, entry, &entry.keyed.operation, file),
    }
}

/// Reads the SQL of an [`DatabaseOperation::Large`].
fn read_large(file: Option<script::ScriptFile>, blob: &BlobReference) -> Result<Operation, OperationError> {
    let Some(file) = file.filter(|_| blob.size <= Operation::LARGE_BYTES_MAX) else {
        let detail = format!("the operation is too large: {} bytes", blob.size);
        return Err(Rejection::new(Code::TooLarge, detail).into());
    };
    let mut bytes = Vec::with_capacity(blob.size as usize);
    let read = file.take(blob.size).read_to_end(&mut bytes);
    read.map_err(|error| sqlite_failure(rusqlite::ffi::SQLITE_IOERR_READ, Some(error.to_string())))?;
    let operation = postcard::from_bytes::<Operation>(&bytes).ok().filter(Operation::has_only_statements);
    operation.ok_or_else(|| Rejection::new(Code::BadRequest, "the operation's blob does not contain SQL").into())
}

/// Executes an entry that is not a duplicate. `operation` is the entry's, or the contents of its blob.
fn execute_fresh(
    database: &mut Database,
    entry: Entry<'_>,
    operation: &Operation,
    file: Option<script::ScriptFile>,
) -> rusqlite::Result<Execution> {
    let Operation::Database(_, operation) = operation else {
        unreachable!("the router sends catalogue operations to the catalogue");
    };
    let (results, change) = match operation {
        DatabaseOperation::Sql(batch) => (execute_batch(database, entry, batch, Mode::Write), media::describe(batch)),
        DatabaseOperation::Large { blob, .. } => match read_large(file, blob) {
            Ok(operation) => return execute_fresh(database, entry, &operation, None),
            Err(error) => (Err(error), String::new()),
        },
        DatabaseOperation::Transaction(transaction) => {
            (execute_transaction(database, entry, transaction).map(|()| Vec::new()), String::new())
        }
        DatabaseOperation::Script(text) => {
            database.set_foreign_keys(true)?;
            let results = atomically(database, entry, false, |database| match text {
                ScriptText::Inline(bytes) => script::run(database, &mut &bytes[..], text.size()),
                ScriptText::Blob(_) => {
                    script::run(database, &mut file.expect("the job opened the script file"), text.size())
                }
            });
            database.defer_foreign_keys(false)?;
            (results, String::new())
        }
        DatabaseOperation::KeepChanges { keep } => {
            changes::set_enabled(database, entry.slot, *keep)?;
            (Ok(Vec::new()), if *keep { "keep changes" } else { "drop changes" }.to_owned())
        }
        DatabaseOperation::ReserveRowids { table, count, gap } => {
            // This can only be rejected before it writes, so it needs no savepoint.
            let reserved = rowids::reserve(database, table, *count, *gap).map(|result| vec![result]);
            (reserved, format!("reserve rowids of {table} below {:?}", database.reservations.get(table)))
        }
        DatabaseOperation::ChangeSettings(change) => {
            let (result, change) = settings::change(database, change)?;
            (Ok(vec![result]), change)
        }
        DatabaseOperation::Compare => unreachable!("the job handles comparisons"),
    };
    conclude_attempt(database, entry, results.map(OperationResult::Results), &change)
}

/// Executes a batch atomically, with the statements that `mode` allows.
pub(crate) fn execute_batch(
    database: &mut Database,
    entry: Entry<'_>,
    batch: &Batch,
    mode: Mode,
) -> Result<Vec<StatementResult>, OperationError> {
    database.set_foreign_keys(true)?;
    // The inner error rejects the operation without rolling it back.
    let run = |database: &mut Database| match context::observe(|| run(database, batch, mode, entry.slot)) {
        (Err(OperationError::Rejected(rejection)), report)
            if batch.autocommit && mode == Mode::Write && statement::keeps_changes(database, &rejection, &report) =>
        {
            Ok(Err(rejection.keeping_changes().into()))
        }
        (results, _) => results.map(Ok),
    };
    let results = atomically(database, entry, batch.deferred_foreign_keys, run).flatten();
    let with_counters = |rejection: Rejection| {
        let is_commit = batch.autocommit && rejection.statement.is_none();
        rejection.with_counters(if is_commit { database.counters().uncommitted() } else { database.counters() })
    };
    results.map_err(|error| error.map_rejection(with_counters))
}

/// Executes the commit of an interactive transaction.
fn execute_transaction(
    database: &mut Database,
    entry: Entry<'_>,
    transaction: &Transaction,
) -> Result<(), OperationError> {
    // The client saw a transaction ID that was derived from the first statement's seed.
    let seed = transaction.steps.first().map_or(entry.seed, |step| step.seed);
    let entry = Entry { counters: transaction.counters, seed, ..entry };
    database.set_foreign_keys(transaction.foreign_keys)?;
    database.guard.interactive.set(true);
    let replayed = atomically(database, entry, false, |database| {
        context::in_time_zone(transaction.time_zone(), || transaction::replay(database, entry, transaction))
    });
    database.guard.interactive.set(false);
    replayed
}

/// Concludes an entry after [`atomically`]. `change` describes any effects other than SQL row changes.
pub(crate) fn conclude_attempt(
    database: &mut Database,
    entry: Entry<'_>,
    result: Result<OperationResult, OperationError>,
    change: &str,
) -> rusqlite::Result<Execution> {
    match split_error(result)? {
        Ok(result) => conclude(database, entry, Ok(result), change).map(Execution::Done),
        Err(rejection) if database.has_ended() => Ok(Execution::Ended(rejection)),
        Err(rejection) => conclude(database, entry, Err(rejection), "").map(Execution::Done),
    }
}

/// Rejects an operation, unless its idempotency key already has an outcome. A retry gets the same response.
pub(crate) fn reject(database: &mut Database, entry: Entry<'_>, rejection: Rejection) -> rusqlite::Result<Conclusion> {
    conclude_by_key(database, entry)?.map_or_else(|| conclude(database, entry, Err(rejection), ""), Ok)
}

/// Concludes an entry whose idempotency key is a duplicate or invalid. Returns `None` if the operation must be
/// executed.
pub(crate) fn conclude_by_key(database: &mut Database, entry: Entry<'_>) -> rusqlite::Result<Option<Conclusion>> {
    match requests::look_up(database, entry)? {
        Verdict::Fresh => Ok(None),
        Verdict::Repeat { slot, outcome } => {
            let fingerprint = advance(database, entry.slot, "repeat", "")?;
            Ok(Some(Conclusion { outcome, executed_at: slot, fingerprint }))
        }
        Verdict::Rejected(rejection) => reject_without_storing(database, entry, rejection).map(Some),
    }
}

/// Rejects an entry without storing the outcome under its key, so the client can retry, for example with another token.
pub(crate) fn reject_without_storing(
    database: &mut Database,
    entry: Entry<'_>,
    rejection: Rejection,
) -> rusqlite::Result<Conclusion> {
    let fingerprint = advance(database, entry.slot, rejection.code.name(), "")?;
    Ok(Conclusion { outcome: Err(rejection), executed_at: entry.slot, fingerprint })
}

/// Concludes an executed entry: adds its effects and result code to the fingerprint, and stores the outcome under its
/// key. `change` describes any effects other than SQL row changes.
pub(crate) fn conclude(
    database: &mut Database,
    entry: Entry<'_>,
    outcome: Outcome,
    change: &str,
) -> rusqlite::Result<Conclusion> {
    let changes = database.recorder.changes().take().and_then(Collector::finish);
    let fingerprint = advance(database, entry.slot, requests::code(&outcome), change)?;
    if let Some(changes) = changes {
        changes::store(database, entry, &changes)?;
    }
    requests::store(database, entry, &outcome, fingerprint)?;
    Ok(Conclusion { outcome, executed_at: entry.slot, fingerprint })
}

/// Concludes a rename in the open transaction, after the database has inherited from its new name.
pub(crate) fn take_name(database: &mut Database, slot: Slot) -> rusqlite::Result<()> {
    database.own("/*d3b*/UPDATE sqlite_d3b_state SET named_slot = ?")?.execute([slot.0])?;
    database.keys_expire_at = None;
    database.key_space = KeySpace::measure(database)?;
    database.keeps_changes = database.read_change_feed_enabled()?;
    database.state.named = slot;
    advance(database, slot, "ok", "rename").map(drop)
}

/// Advances the database state to `slot` and returns the new fingerprint.
fn advance(database: &mut Database, slot: Slot, code: &str, change: &str) -> rusqlite::Result<Fingerprint> {
    let mut schema = None;
    if std::mem::take(&mut database.touched_schema) {
        // The catalogue's schema never changes, but its text may depend on the version that created it.
        schema = if database.id == DatabaseId::catalogue() { None } else { Some(database.schema_text()?) };
        rowids::prune(database)?;
        database.reload_schema()?;
    }
    // Every outcome passes through here, so none can depend on a read error that SQLite ignored or masked.
    d3b_sqlite::checksum::check(&database.connection)?;
    let previous = database.state.fingerprint;
    let fingerprint = database.recorder.finish(previous, slot, code, change, schema.as_deref());
    assert!(database.state.slot < slot, "cannot apply slot {slot} to a database at slot {}", database.state.slot);
    debug_assert!(database.in_transaction(), "state and effects must commit in the same transaction");
    database.state.slot = slot;
    database.state.fingerprint = fingerprint;
    Ok(fingerprint)
}

/// Runs the statements and the media change of an operation.
fn run(database: &mut Database, batch: &Batch, mode: Mode, slot: Slot) -> Result<Vec<StatementResult>, OperationError> {
    let Batch { statements, media, named, .. } = batch;
    if let Some(named) = named {
        transaction::check_not_replaced(database, *named)?;
    }
    if statements.is_empty() && media.is_none() {
        return Err(Rejection::new(Code::BadRequest, "the operation contains no statements").into());
    }
    if statements.last().is_some_and(|last| last.sql.info().creates_temporary()) {
        let statement = u32::try_from(statements.len() - 1).ok();
        return Err(Rejection { statement, ..Rejection::vanishing_temporary() }.into());
    }
    let mut budget = result_bytes_max();
    let mut results = Vec::with_capacity(statements.len());
    for (index, statement) in statements.iter().enumerate() {
        #[cfg(debug_assertions)]
        crash_if_requested(&statement.sql);
        let run = || statement::run(database, statement, mode, &mut budget);
        let result = context::in_time_zone(statement.time_zone.as_ref(), run);
        let locate = |rejection| Rejection { statement: u32::try_from(index).ok(), ..rejection };
        results.push(result.map_err(|error| error.map_rejection(locate))?);
    }
    if let Some(change) = media {
        media::apply(database, change, slot)?;
    }
    Ok(results)
}

/// Test hook that simulates a statement which escapes every limit. A statement containing the value of
/// `D3B_TEST_DEADLY` aborts the process. If it also contains `endless` it hangs instead, and with `panics` it panics.
#[cfg(debug_assertions)]
fn crash_if_requested(sql: &str) {
    static CRASH_MARKER: std::sync::LazyLock<Option<String>> =
        std::sync::LazyLock::new(|| std::env::var("D3B_TEST_DEADLY").ok());
    if CRASH_MARKER.as_ref().is_some_and(|text| sql.contains(text)) {
        assert!(!sql.contains("panics"), "panic requested by a test");
        while sql.contains("endless") {
            std::thread::park();
        }
        std::process::abort();
    }
}

/// Runs `work` atomically in a savepoint, with the entry's clock and random seed.
///
/// After a rejection the database is unchanged, unless SQLite rolled back the whole transaction
/// ([`Database::has_ended`]).
pub(crate) fn atomically<T>(
    database: &mut Database,
    entry: Entry<'_>,
    deferred_foreign_keys: bool,
    work: impl FnOnce(&mut Database) -> Result<T, OperationError>,
) -> Result<T, OperationError> {
    debug_assert!(database.in_transaction(), "releasing an outermost savepoint would commit without the slot");
    database.parse_schema()?;
    database.set_counters(entry.counters);
    database.touched_schema = false;
    database.run_own("/*d3b*/SAVEPOINT sqlite_d3b_operation")?;
    if deferred_foreign_keys {
        database.defer_foreign_keys(true)?;
    }
    let indexes = entry.budget.map(|_| database.indexes()).transpose()?;
    database.recorder.begin(database.keeps_changes, indexes);
    database.begin_operation()?;
    let meter = database.meter(entry.limits, entry.budget);
    let source = crate::entry::source(
        mutants::wall_clock_if(mutant!(WallClockInSql), entry.time_ms),
        mutants::wall_clock_if(mutant!(WallClockSeedsRng), entry.seed),
        entry.execution,
    );
    let reservations = Arc::clone(&database.reservations);
    let unreserved = |new: NewRowid<'_>| rowids::unreserved(&reservations, new);
    let time_zone = database.settings.time_zone().cloned();
    let context = OperationContext {
        entry: Some(&source),
        time_zone: time_zone.as_ref(),
        txid: Some(TxidSource { seed: entry.seed, offset: database.id.offset() }),
        rowids: if reservations.is_empty() { None } else { Some(&unreserved) },
        captures_rows: database.keeps_changes,
        ..meter.context()
    };
    let total_before = records::running_total(&database.connection);
    records::take_peak(&database.connection);
    let start = SqliteBaseline::now();
    let (result, report) = context.run(|| {
        let quota = entry.quota.filter(|_| database.id != DatabaseId::catalogue());
        if let Some(quota) = quota {
            let size = database.size;
            limits::apply_quota(quota, size.total().unsigned_abs(), FileGroup::default());
            let growth_max = size.peak_max(quota.cast_signed()) - size.total();
            records::limit_total(&database.connection, Some(total_before.saturating_add(growth_max)));
        }
        let result = work(database).and_then(|value| flush_and_validate(database).map(|()| value));
        quota.inspect(|_| records::limit_total(&database.connection, None));
        modules::release(&database.connection);
        let result = result.map_err(|error| match error {
            // The write limit includes the index entries of d3b's own tables.
            OperationError::Failed(error) if has_code(&error, ErrorCode::OperationInterrupted) => {
                database.guard.limit_failure(error)
            }
            error => error,
        });
        let result = check_peak(database, entry, total_before, result);
        let value = check_schema(database, result)?;
        Ok((value, check_quota(database, entry, total_before)?))
    });
    database.retained.update(start);
    if let Some(txid) = report.txid
        && let Some(changes) = &mut *database.recorder.changes()
    {
        changes.set_txid(txid);
    }
    database.has_long_tail |= result.is_err() && meter.has_written_much();
    database.end_operation()?;
    let rejected = match split_error(result)? {
        Ok((value, size)) => {
            if deferred_foreign_keys {
                database.defer_foreign_keys(false)?;
            }
            database.run_own("/*d3b*/RELEASE sqlite_d3b_operation")?;
            database.size = size;
            return Ok(value);
        }
        Err(rejection) => rejection,
    };
    database.recorder.discard();
    if !database.has_ended() {
        database.run_own("/*d3b*/ROLLBACK TO sqlite_d3b_operation")?;
        database.run_own("/*d3b*/RELEASE sqlite_d3b_operation")?;
    }
    if deferred_foreign_keys {
        database.defer_foreign_keys(false)?;
    }
    if std::mem::take(&mut database.touched_schema) {
        database.reload_schema()?;
    }
    Err(rejected.into())
}

/// Rejects an operation that leaves a schema which a new connection cannot load, and rolls back the transaction. SQLite would
/// report it as corruption. Renames can separate a temporary trigger from its table, and a definition may be valid only with
/// the client's functions.
fn check_schema<T>(database: &mut Database, result: Result<T, OperationError>) -> Result<T, OperationError> {
    if !database.touched_schema {
        return result;
    }
    let result = result.and_then(|value| {
        database.reload_schema()?;
        limits::within_schema_limits(schema_load_max(), database.is_reapplying, || database.load_schema())?;
        Ok(value)
    });
    match result {
        // The schema and its statistics must also load within the memory limit.
        Err(OperationError::Failed(error)) if has_code(&error, ErrorCode::OutOfMemory) => {
            Err(database.guard.failure(error))
        }
        Err(OperationError::Failed(error)) => Err(invalid_schema(database, error)?.into()),
        result => result,
    }
}

/// Converts the error that [`check_schema`] describes to a rejection, and rolls back the transaction. Returns other errors.
pub(crate) fn invalid_schema(database: &mut Database, error: rusqlite::Error) -> rusqlite::Result<Rejection> {
    if !database.touched_schema || d3b_sqlite::error::reason(&error) != Some(Reason::MalformedSchema) {
        return Err(error);
    }
    database.abort()?;
    // If the schema is still malformed, the file is corrupt.
    database.reload_schema()?;
    database.load_schema()?;
    Ok(Rejection::new(Code::SqlError, "the statements would leave a schema that SQLite cannot load").with_hint(
        "drop temporary triggers before you rename or shadow their tables, and give functions in the schema names that \
         are not built in",
    ))
}

/// Returns the database's size after the running operation, or rejects the operation if that exceeds the quota.
/// `total_before` is the [`records::running_total`] at its start.
fn check_quota(database: &Database, entry: Entry<'_>, total_before: i64) -> Result<Size, OperationError> {
    let before = database.size;
    if database.id == DatabaseId::catalogue() {
        return Ok(before);
    }
    let growth = &database.growth;
    debug_assert!(database.has_virtual.is_some(), "the operation's last check has measured the schema");
    let added = records::running_total(&database.connection) - total_before;
    let after = Size {
        rows: before.rows.saturating_add(added + growth.media_rows.get()),
        schema: database.schema_bytes,
        media: before.media.saturating_add(growth.media.get()),
        ..before
    };
    let quota = entry.quota.map_or(i64::MAX, u64::cast_signed);
    let may_overdraw = !growth.may_add.get() || entry.author.is_some_and(|author| author.may_overdraw);
    if after.total() > quota && !after.may_follow(before, may_overdraw) {
        return Err(exceeded(entry, after));
    }
    Ok(if after.total() > quota { after } else { Size { admitted: after.total(), ..after } })
}

/// Rejects an operation that has exceeded [`Size::peak_max`]. SQLite has then stopped it, which it may report as any error.
fn check_peak<T>(
    database: &Database,
    entry: Entry<'_>,
    total_before: i64,
    result: Result<T, OperationError>,
) -> Result<T, OperationError> {
    let Some(quota) = entry.quota.filter(|_| database.id != DatabaseId::catalogue()) else { return result };
    let before = database.size;
    let peak = Size {
        rows: before.rows.saturating_add(records::take_peak(&database.connection) - total_before),
        schema: before.schema.max(database.growth.schema_peak.get()),
        ..before
    };
    if peak.total() <= before.peak_max(quota.cast_signed()) {
        return result;
    }
    let error = result.err().map(|error| match error {
        OperationError::Failed(error) if is_full(&error) => database.guard.failure(error),
        error => error,
    });
    Err(error.filter(|error| matches!(error, OperationError::Failed(_))).unwrap_or_else(|| exceeded(entry, peak)))
}

fn exceeded(entry: Entry<'_>, size: Size) -> OperationError {
    let quota = entry.quota.unwrap_or(u64::MAX);
    quota_exceeded(&entry.keyed.operation.database(), size.total().unsigned_abs(), quota).into()
}

/// Flushes and validates an operation's effects while it can still be rejected.
fn flush_and_validate(database: &mut Database) -> Result<(), OperationError> {
    database.load_schema().map_err(|error| database.guard.failure(error))?;
    if !mutant!(VirtualTablesNotFlushed) {
        modules::sync(&database.connection).map_err(|error| database.guard.failure(error))?;
    }
    changes::note_columns(database)?;
    if database.recorder.saw_greatest_rowid() {
        return Err(greatest_rowid().into());
    }
    check_written()?;
    if database.recorder.has_failed() {
        return Err(database.guard.failure(sqlite_failure(rusqlite::ffi::SQLITE_NOMEM, None)));
    }
    if database.has_deferred_violations()? {
        return Err(deferred_violation().into());
    }
    Ok(())
}
