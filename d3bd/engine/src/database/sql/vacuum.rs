//! VACUUM: returns a database's free pages to the file system.
//!
//! SQLite's own VACUUM commits on its own, so a crash could separate it from its entry, and it renumbers rows. d3b
//! instead writes a compact copy with `VACUUM INTO`, which preserves rowids, and concludes the entry in the copy. A
//! single transaction then replaces all pages of the database with those of the copy. Readers are not blocked.
//!
//! `VACUUM ERASE` also removes the copies of deleted values that d3b itself keeps in the file: the change feed, and the
//! results stored under idempotency keys.

use std::path::{Path, PathBuf};

use d3b::api::ByteSize;
use d3b::fs::if_exists;
use d3b::sql::message::names_vacuum_copy;
use d3b::{Batch, Code, DatabaseId, Operation, OperationResult, Rejection, StatementResult};
use d3b_sqlite::error::{OperationError, is_full, split_error, sqlite_failure};
use d3b_sqlite::runs::RunTimer;
use d3b_sqlite::{checksum, connection, limits};
use rusqlite::backup::{Backup, StepResult};
use rusqlite::config::DbConfig;
use rusqlite::limits::Limit;

use crate::database::apply::{self, Conclusion};
use crate::database::keys::requests;
use crate::database::{Database, InternalSql as _, changes, size};
use crate::entry::Entry;
use crate::error::DatabaseError;

/// Maximum size of rows and index entries, in bytes. A slow disk must be able to copy them twice within the apply
/// timeout.
const ROW_BYTES_MAX: u64 = 4 << 30;

/// Whether an operation is a lone VACUUM on a user database.
pub(crate) fn is_requested(id: DatabaseId, operation: &Operation) -> bool {
    let Some(Batch { statements, media: None, .. }) = operation.batch() else { return false };
    matches!(&statements[..], [only] if only.sql.info().is_vacuum()) && id != DatabaseId::catalogue()
}

/// Applies a VACUUM, which must be the first entry of the open transaction. If it succeeds, it is committed.
pub(crate) fn execute(database: &mut Database, entry: Entry<'_>, path: &Path) -> Result<Conclusion, DatabaseError> {
    debug_assert!(is_requested(database.id, &entry.keyed.operation), "only a lone VACUUM may replace the file");
    if let Some(conclusion) = apply::conclude_by_key(database, entry)? {
        return Ok(conclusion);
    }
    let named = entry.keyed.operation.batch().and_then(|batch| batch.named);
    if let Some(Err(rejection)) = named.map(|named| super::transaction::check_not_replaced(database, named)) {
        return Ok(apply::conclude(database, entry, Err(rejection), "")?);
    }
    assert_eq!(database.state, database.committed, "earlier entries must be committed before VACUUM");
    let timer = RunTimer::start();
    database.run_own("/*d3b*/ROLLBACK")?;
    database.in_transaction = false;
    let mut file = compact_file(path.with_extension("vacuum.tmp"))?;
    if let Err(rejected) = split_error(check_size(database, entry).and_then(|()| write_copy(database, &file)))? {
        database.begin()?;
        return Ok(apply::conclude(database, entry, Err(rejected), "")?);
    }
    // The copy has its objects in another order, which can take longer to load.
    limits::apart(|| connection::check_schema_loads(&file, database.is_reapplying))?;
    if entry.keyed.operation.is_erasure() {
        file = erase(&file, compact_file(path.with_extension("erase.tmp"))?, database.id, entry)?;
    }
    let (connection, guard) = connection::open_unfinished(&file)?;
    let mut copy = Database::with(connection, guard, database.id)?;
    copy.begin()?;
    // VACUUM reorders the schema objects, and drops `sqlite_sequence` if no table needs it.
    copy.touched_schema = true;
    copy.size = size::Size { admitted: copy.size.admitted, ..size::measure(copy.connection())? };
    let result = StatementResult { counters: entry.counters, ..StatementResult::default() };
    let conclusion = apply::conclude(&mut copy, entry, Ok(OperationResult::Results(vec![result])), "")?;
    copy.commit()?;
    checksum::check(&database.connection)?;
    if Backup::new(&copy.connection, &mut database.connection)?.step(-1)? != StepResult::Done {
        return Err(sqlite_failure(rusqlite::ffi::SQLITE_BUSY, None).into());
    }
    database.committed = copy.state;
    drop((copy, file));
    database.forget_transaction()?;
    for statement in entry.keyed.operation.statements() {
        timer.report(database.parts().2, &statement.sql, d3b::RowUsage::default());
    }
    // This shrinks the file. It blocks later writes, so it times out quickly if an older reader still needs the pages.
    database.truncate_wal(connection::BUSY_MAX / 10)?;
    if let Some(watermarks) = &database.watermarks {
        watermarks.raise(database.id, database.state, None);
    }
    Ok(conclusion)
}

/// Removes the change feed and the stored results from a copy. Deleting rows leaves their bytes in the file, so the rest is
/// copied again, to `to`.
fn erase(from: &CompactFile, to: CompactFile, id: DatabaseId, entry: Entry<'_>) -> Result<CompactFile, DatabaseError> {
    let (connection, guard) = connection::open_unfinished(from)?;
    let copy = Database::with(connection, guard, id)?;
    // A failure discards the copy, so it needs no journal.
    copy.connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, false)?;
    copy.connection.execute_batch("PRAGMA journal_mode=OFF")?;
    requests::erase_results(&copy)?;
    changes::restart(&copy.connection, entry.slot)?;
    copy.connection.set_limit(Limit::SQLITE_LIMIT_ATTACHED, 1)?;
    copy.own("/*d3b*/VACUUM INTO ?")?.execute([to.to_string_lossy()])?;
    checksum::check(&copy.connection)?;
    Ok(to)
}

/// Rejects a VACUUM that would take too long, or whose copies may not fit. Measures rows rather than pages, because page layout
/// may differ between replicas.
fn check_size(database: &Database, entry: Entry<'_>) -> Result<(), OperationError> {
    // SQLite scans the new schema table for each table and index that it creates.
    let objects: u64 = database.value("/*d3b*/SELECT count(*) FROM sqlite_schema WHERE rootpage > 0", [])?;
    let objects_max = entry.limits.unwrap_or_else(limits::default_limits).steps.isqrt();
    if objects > objects_max {
        let detail = format!("VACUUM is limited to {objects_max} tables and indexes, but the database has {objects}");
        return Err(Rejection::new(Code::TooLarge, detail).with_hint("drop some, or raise limits.steps_max").into());
    }
    let sql =
        "/*d3b*/SELECT payload + 16 * ncell FROM temp.dbstat('main') WHERE payload > 0 AND name <> 'sqlite_schema'";
    let mut pages = database.own(sql).map_err(|error| classify_error(error, database))?;
    let mut bytes = 0;
    for page in pages.query_map([], |row| row.get::<_, u64>(0))? {
        bytes += page?;
        if bytes > ROW_BYTES_MAX {
            let detail = format!("VACUUM is limited to {} of rows and indexes", ByteSize(ROW_BYTES_MAX));
            let hint = "new rows will reuse the free pages; or download the file, VACUUM it, and upload it again";
            return Err(Rejection::new(Code::TooLarge, detail).with_hint(hint).into());
        }
    }
    let Some(budget) = entry.budget else { return Ok(()) };
    // Pages may be half empty, and each is written to both the copy and the WAL.
    let needed = 2 * budget.database.min(2 * bytes);
    if needed > budget.bytes {
        let available = ByteSize(budget.bytes);
        let detail = format!("VACUUM needs {} of free space, but only {available} is available", ByteSize(needed));
        let hint = "delete more rows first, or free some disk space";
        return Err(Rejection::new(Code::DiskFull, detail).with_hint(hint).into());
    }
    Ok(())
}

fn write_copy(database: &Database, to: &Path) -> Result<(), OperationError> {
    let mut vacuum = database.own("/*d3b*/VACUUM INTO ?")?;
    database.connection.set_limit(Limit::SQLITE_LIMIT_ATTACHED, 1)?;
    // It compiles the schema, so its footprint must be limited.
    let written = limits::apart(|| vacuum.execute([to.to_string_lossy()]));
    database.connection.set_limit(Limit::SQLITE_LIMIT_ATTACHED, 0)?;
    written.map(drop).map_err(|error| classify_error(error, database))
}

/// SQL errors are determined by the schema, for example a missing collation. All other errors are local failures.
fn classify_error(error: rusqlite::Error, database: &Database) -> OperationError {
    if is_full(&error) {
        return error.into();
    }
    database.guard.failure(error).without_offset().map_rejection(|rejected| {
        let detail = "SQLite cannot copy the schema of this database";
        if names_vacuum_copy(&rejected.detail) { Rejection::new(Code::SqlError, detail) } else { rejected }
    })
}

/// Deletes the compact copy on drop. After a crash, it is deleted at the next startup.
type CompactFile = scopeguard::ScopeGuard<PathBuf, fn(PathBuf)>;

/// Removes any leftover from a failed attempt. SQLite would report it as an SQL error, which would become the outcome.
fn compact_file(path: PathBuf) -> std::io::Result<CompactFile> {
    if_exists(std::fs::remove_file(&path))?;
    Ok(CompactFile::with_strategy(path, |path| checksum::discard(&path)))
}
