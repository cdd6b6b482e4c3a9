//! The cluster's sinks (webhook subscriptions), stored in a catalogue table.
//!
//! The table is created with the first sink. Until then, the catalogue stays compatible with builds that have no sinks.

use d3b::sink::{SINKS_EXECUTION, SINKS_MAX, SinkChange, SinkProgress, SinkTarget};
use d3b::{Code, Counters, DatabaseName, Digest, Rejection, Slot, StatementResult};
use d3b_sqlite::error::OperationError;
use rusqlite::{Connection, params};

use super::access;
use crate::database::rows::{InternalSql as _, decode, encode, parse};
use crate::database::{Database, create_reserved};
use crate::entry::Entry;

/// `dropped` is the slot that dropped the database; while it is NULL, a database named `db` exists. `next` duplicates
/// the field of the same name in `progress`.
pub(crate) const TABLE: &str = "CREATE TABLE sqlite_d3b_sinks(
        id INTEGER PRIMARY KEY,
        db TEXT NOT NULL,
        dropped INTEGER,
        target BLOB NOT NULL,
        is_paused INTEGER NOT NULL,
        next INTEGER NOT NULL,
        progress BLOB NOT NULL
    )";

/// Returns a row if the catalogue has the sinks table.
pub(crate) const FIND_TABLE: &str = "/*d3b*/SELECT 1 FROM sqlite_schema WHERE name = 'sqlite_d3b_sinks'";

pub(crate) fn change(
    catalogue: &Database,
    entry: Entry<'_>,
    change: &SinkChange,
) -> Result<Vec<StatementResult>, OperationError> {
    access::check_admin(catalogue, entry.author)?;
    create_table(catalogue)?;
    let id = match change {
        SinkChange::Add { db, target } => {
            super::live(catalogue, db)?.ok_or_else(|| super::not_found(db))?;
            check_new(catalogue, db, target)?;
            let progress = SinkProgress { next: entry.slot.next(), ..SinkProgress::default() };
            insert(catalogue, entry.slot, db, target, false, &progress)?
        }
        SinkChange::Remove { id } => {
            let sql = "/*d3b*/DELETE FROM sqlite_d3b_sinks WHERE id = ?";
            found(*id, catalogue.own(sql)?.execute([id.cast_signed()])?)?
        }
        SinkChange::Pause { id, is_paused } => {
            let sql = "/*d3b*/UPDATE sqlite_d3b_sinks SET is_paused = ? WHERE id = ?";
            found(*id, catalogue.own(sql)?.execute(params![is_paused, id.cast_signed()])?)?
        }
        SinkChange::Report(reports) => {
            let sql = "/*d3b*/UPDATE sqlite_d3b_sinks SET next = ?2, progress = ?3 WHERE id = ?1 AND next <= ?2";
            for (id, progress) in reports {
                let values = params![id.cast_signed(), progress.next.0.cast_signed(), encode(progress)];
                catalogue.own(sql)?.execute(values)?;
            }
            catalogue.run_own("/*d3b*/DELETE FROM sqlite_d3b_sinks WHERE dropped < next")?;
            0
        }
    };
    let counters = Counters { last_insert_rowid: id.cast_signed(), ..Counters::default() };
    Ok(vec![StatementResult { counters, ..StatementResult::default() }])
}

/// Describes a change for the catalogue fingerprint.
pub(crate) fn describe(change: &SinkChange) -> String {
    format!("sink {}", Digest::of(&encode(change)))
}

/// Marks a database's sinks with the slot at which it was dropped.
pub(crate) fn note_dropped(catalogue: &Database, db: &DatabaseName, slot: Slot) -> rusqlite::Result<()> {
    if catalogue.own(FIND_TABLE)?.exists([])? {
        let sql = "/*d3b*/UPDATE sqlite_d3b_sinks SET dropped = ? WHERE db = ? AND dropped IS NULL";
        catalogue.own(sql)?.execute(params![slot.0, db.as_str()])?;
    }
    Ok(())
}

/// Moves a database's sinks to its new name.
pub(crate) fn note_renamed(catalogue: &Database, db: &DatabaseName, to: &DatabaseName) -> rusqlite::Result<()> {
    if catalogue.own(FIND_TABLE)?.exists([])? {
        let sql = "/*d3b*/UPDATE sqlite_d3b_sinks SET db = ? WHERE db = ? AND dropped IS NULL";
        catalogue.own(sql)?.execute([to.as_str(), db.as_str()])?;
    }
    Ok(())
}

/// Copies the sinks of the restored databases. They start paused, because the cluster may be a test copy. Their
/// position is before the first retained change, so receivers are notified of a gap.
pub(crate) fn restore(from: &Connection, to: &Database, entry: Entry<'_>) -> Result<(), OperationError> {
    if !from.prepare(FIND_TABLE)?.exists([])? {
        return Ok(());
    }
    let invalid_backup = |detail: &str| Rejection::new(Code::NotADatabase, detail);
    if entry.execution < SINKS_EXECUTION {
        // A build without sinks rejects this catalogue with the same code.
        return Err(invalid_backup("the backup has sinks, which need a newer d3bd on every replica").into());
    }
    create_table(to)?;
    let progress = SinkProgress { problem: Some("restored from a backup".to_owned()), ..SinkProgress::default() };
    let mut select = from.prepare("SELECT db, target FROM sqlite_d3b_sinks WHERE dropped IS NULL ORDER BY id")?;
    let mut rows = select.query([])?;
    while let Some(row) = rows.next()? {
        let (Ok(db), Ok(target)) = (parse(row, 0), decode(row, 1)) else {
            return Err(invalid_backup("the backup's catalogue contains a malformed sink").into());
        };
        // Backups omit corrupt databases.
        if super::live(to, &db)?.is_some() {
            insert(to, entry.slot, &db, &target, true, &progress)?;
        }
    }
    Ok(())
}

fn create_table(catalogue: &Database) -> rusqlite::Result<()> {
    if catalogue.own(FIND_TABLE)?.exists([])? {
        return Ok(());
    }
    create_reserved(catalogue.connection(), TABLE)
}

/// Rejects a sink that duplicates an existing one: same changes, same receiver.
fn check_new(catalogue: &Database, db: &DatabaseName, target: &SinkTarget) -> Result<(), OperationError> {
    let sql = "/*d3b*/SELECT id, target FROM sqlite_d3b_sinks WHERE db = ? AND dropped IS NULL";
    let sinks: Vec<(u64, SinkTarget)> = catalogue.list(sql, [db.as_str()], |row| Ok((row.get(0)?, decode(row, 1)?)))?;
    let Some((id, _)) = sinks.iter().find(|(_, other)| other == target) else { return Ok(()) };
    let detail = format!("sink {id} already sends these changes of {db} to that URL");
    Err(Rejection::new(Code::Exists, detail).with_hint("run d3bctl sink list to see it").into())
}

/// Inserts a sink and returns its ID. The ID is the slot where possible, so IDs of removed sinks are not reused.
fn insert(
    catalogue: &Database,
    slot: Slot,
    db: &DatabaseName,
    target: &SinkTarget,
    is_paused: bool,
    progress: &SinkProgress,
) -> Result<u64, OperationError> {
    let sql = "/*d3b*/SELECT count(*), coalesce(max(id), 0) FROM sqlite_d3b_sinks";
    let (count, last): (u64, u64) = catalogue.own(sql)?.query_row([], |row| Ok((row.get(0)?, row.get(1)?)))?;
    if count >= SINKS_MAX {
        let detail = format!("sink limit reached: a cluster can have at most {SINKS_MAX} sinks");
        return Err(Rejection::new(Code::TooLarge, detail).with_hint("remove unused sinks").into());
    }
    let id = slot.0.max(last + 1);
    let sql = "/*d3b*/INSERT INTO sqlite_d3b_sinks(id, db, target, is_paused, next, progress) VALUES(?, ?, ?, ?, ?, ?)";
    let values = params![id, db.as_str(), encode(target), is_paused, progress.next.0, encode(progress)];
    catalogue.own(sql)?.execute(values)?;
    Ok(id)
}

/// Returns `id`, or `not-found` if the statement changed no row.
fn found(id: u64, changed_rows: usize) -> Result<u64, Rejection> {
    if changed_rows == 0 {
        return Err(Rejection::new(Code::NotFound, format!("sink {id} does not exist"))
            .with_hint("run d3bctl sink list to see the sink IDs"));
    }
    Ok(id)
}
