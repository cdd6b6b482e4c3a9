//! The sinks of the cluster, in a table of the catalogue.
//!
//! The first sink creates the table. Until then, the catalogue is one that builds without sinks can use.

use d3b::sink::{SINKS_EXECUTION, SINKS_MAX, SinkChange, SinkProgress, SinkTarget};
use d3b::{Code, Counters, DatabaseName, Digest, Rejection, Slot, StatementResult};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::guard::Mode;
use rusqlite::{Connection, Row, params};
use serde::de::DeserializeOwned;

use super::access::{self, encode};
use crate::database::{Database, create_reserved};
use crate::entry::Entry;

/// `dropped` is the slot that has dropped the database; while it is NULL, a database has the name `db`. `next` repeats that of
/// `progress`.
pub(crate) const TABLE: &str = "CREATE TABLE sqlite_d3b_sinks(
        id INTEGER PRIMARY KEY,
        db TEXT NOT NULL,
        dropped INTEGER,
        target BLOB NOT NULL,
        is_paused INTEGER NOT NULL,
        next INTEGER NOT NULL,
        progress BLOB NOT NULL
    )";

/// Returns a row if a catalogue has the table.
pub(crate) const FIND_TABLE: &str = "/*d3b*/SELECT 1 FROM sqlite_schema WHERE name = 'sqlite_d3b_sinks'";

/// Applies a change to the sinks.
pub(crate) fn change(
    catalogue: &mut Database,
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
            insert(catalogue, entry.slot, (db, target), false, &progress)?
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

/// Describes a change for the fingerprint of the catalogue.
pub(crate) fn describe(change: &SinkChange) -> String {
    format!("sink {}", Digest::of(&encode(change)))
}

/// Notes in the sinks of a database that it was dropped.
pub(crate) fn note_dropped(catalogue: &Database, db: &DatabaseName, slot: Slot) -> rusqlite::Result<()> {
    if catalogue.own(FIND_TABLE)?.exists([])? {
        let sql = "/*d3b*/UPDATE sqlite_d3b_sinks SET dropped = ? WHERE db = ? AND dropped IS NULL";
        catalogue.own(sql)?.execute(params![slot.0, db.as_str()])?;
    }
    Ok(())
}

/// Copies the sinks of the databases that an entry has restored. They are paused, because the cluster may be a copy for a trial.
/// They begin before the first change that a database keeps, so their receivers are told of a gap.
pub(crate) fn restore(from: &Connection, to: &mut Database, entry: Entry<'_>) -> Result<(), OperationError> {
    if !from.prepare(FIND_TABLE)?.exists([])? {
        return Ok(());
    }
    let refusal = |detail: &str| Rejection::new(Code::NotADatabase, detail);
    if entry.execution < SINKS_EXECUTION {
        // A build without sinks refuses this catalogue with the same code.
        return Err(refusal("the backup has sinks, which need a newer d3bd on every replica").into());
    }
    create_table(to)?;
    let progress =
        SinkProgress { problem: Some("it was restored from a backup".to_owned()), ..SinkProgress::default() };
    let mut select = from.prepare("SELECT db, target FROM sqlite_d3b_sinks WHERE dropped IS NULL ORDER BY id")?;
    let mut rows = select.query([])?;
    while let Some(row) = rows.next()? {
        let db = row.get::<_, String>(0).ok().and_then(|name| DatabaseName::new(name).ok());
        let (Some(db), Ok(target)) = (db, decode(row, 1)) else {
            return Err(refusal("d3b did not write a sink in the backup's catalogue").into());
        };
        // A backup leaves out a database that is damaged.
        if super::live(to, &db)?.is_some() {
            insert(to, entry.slot, (&db, &target), true, &progress)?;
        }
    }
    Ok(())
}

/// Reads the column `target` or `progress`.
pub(crate) fn decode<T: DeserializeOwned>(row: &Row<'_>, column: usize) -> rusqlite::Result<T> {
    postcard::from_bytes(row.get_ref(column)?.as_blob()?).map_err(|error| access::broken(column, error))
}

fn create_table(catalogue: &mut Database) -> rusqlite::Result<()> {
    if catalogue.own(FIND_TABLE)?.exists([])? {
        return Ok(());
    }
    let (connection, guard, _) = catalogue.parts();
    guard.set(Mode::Internal);
    create_reserved(connection, TABLE)
}

/// Refuses a sink that would send the same changes to the same receiver as another one.
fn check_new(catalogue: &Database, db: &DatabaseName, target: &SinkTarget) -> Result<(), OperationError> {
    let mut select =
        catalogue.own("/*d3b*/SELECT id, target FROM sqlite_d3b_sinks WHERE db = ? AND dropped IS NULL")?;
    let mut rows = select.query([db.as_str()])?;
    while let Some(row) = rows.next()? {
        let (id, other): (u64, SinkTarget) = (row.get(0)?, decode(row, 1)?);
        if other == *target {
            let detail = format!("the sink {id} sends these changes of {db} to that URL already");
            return Err(Rejection::new(Code::Exists, detail).with_hint("d3bctl sink list shows it").into());
        }
    }
    Ok(())
}

/// Adds a row, and returns its id. That is the slot if possible, so that a removed sink does not leave its id to another one.
fn insert(
    catalogue: &Database,
    slot: Slot,
    (db, target): (&DatabaseName, &SinkTarget),
    is_paused: bool,
    progress: &SinkProgress,
) -> Result<u64, OperationError> {
    let sql = "/*d3b*/SELECT count(*), coalesce(max(id), 0) FROM sqlite_d3b_sinks";
    let (count, last): (u64, u64) = catalogue.own(sql)?.query_row([], |row| Ok((row.get(0)?, row.get(1)?)))?;
    if count >= SINKS_MAX {
        let rejection = Rejection::new(Code::TooLarge, format!("a cluster has at most {SINKS_MAX} sinks"));
        return Err(rejection.with_hint("remove those that are not used any more").into());
    }
    let id = slot.0.max(last + 1);
    let sql = "/*d3b*/INSERT INTO sqlite_d3b_sinks(id, db, target, is_paused, next, progress) VALUES(?, ?, ?, ?, ?, ?)";
    catalogue.own(sql)?.execute(params![
        id,
        db.as_str(),
        encode(target),
        is_paused,
        progress.next.0,
        encode(progress)
    ])?;
    Ok(id)
}

/// Returns the id if a statement has changed the row of that sink.
fn found(id: u64, changed_rows: usize) -> Result<u64, Rejection> {
    if changed_rows == 0 {
        return Err(Rejection::new(Code::NotFound, format!("there is no sink {id}"))
            .with_hint("d3bctl sink list shows the ids"));
    }
    Ok(id)
}
