//! Renames and rollbacks, and the [`Lineage`] that they preserve.
//!
//! A database keeps its ID, file and history for life, so a rename only changes rows. A rollback starts a new history: it ends the
//! current database and creates a successor, whose file a [`FileTask`](super::file_task::FileTask) builds.
//!
//! If a branch or a rename replaces a database, the name keeps its owner, quota, sinks and lineage. So a rollback can undo the
//! replacement, and the owner does not reach the past of the source.
//!
//! `sqlite_d3b_lineage` has a row for each existing database that is a branch or a successor, or has been renamed. `parent` is the
//! root of the lineage that a branch was copied from.

use d3b::lineage::{FormerName, Lineage, Parent, RestoreOrigin};
use d3b::{Code, DatabaseId, DatabaseName, FileId, Rejection, Slot};
use d3b_sqlite::error::OperationError;
use rusqlite::{Row, params};

use super::{
    Changed, access, check_reserved, live, new_id, not_found, quotas, record_created, record_ended, release_name, sinks,
};
use crate::database::Database;
use crate::database::rows::{InternalSql, decode, encode, parse};
use crate::entry::Entry;

/// Number of renames per database that are retained below the durable mark, for local repairs.
const RETAINED_RENAMES: u32 = 1024;

const SET_ID: &str = "/*d3b*/UPDATE tables SET id = ? WHERE name = ?";

/// An existing database with its lineage.
#[derive(Debug, Clone)]
pub struct LiveDatabase {
    pub id: DatabaseId,
    /// Empty if it has no owner.
    pub owner: String,
    pub lineage: Lineage,
}

/// Looks up the database that currently has a name.
pub(crate) fn find(catalogue: &impl InternalSql, name: &DatabaseName) -> rusqlite::Result<Option<LiveDatabase>> {
    // A raw client can store values of any type in `tables`.
    let text = |row: &Row<'_>, column| row.get::<_, String>(column).unwrap_or_default();
    let read = |row: &Row<'_>| {
        let id = parse(row, 0)?;
        let lineage = match row.get_ref(4)?.as_blob_or_null()? {
            Some(_) => decode(row, 4)?,
            None => Lineage::new(id, Slot(row.get(1)?), d3b::time::parse(&text(row, 3)).unwrap_or_default()),
        };
        Ok(LiveDatabase { id, owner: text(row, 2), lineage })
    };
    let sql = "/*d3b*/SELECT h.id, h.from_slot, t.owner, t.created, l.lineage FROM tables AS t \
               CROSS JOIN sqlite_d3b_history AS h ON h.name = t.name AND h.until_slot IS NULL \
               LEFT JOIN sqlite_d3b_lineage AS l ON l.id = h.id WHERE t.name = ?";
    catalogue.find(sql, [name.as_str()], read)
}

pub(super) fn of_branch(id: DatabaseId, parent: &Parent, entry: Entry<'_>) -> Lineage {
    Lineage { parent: Some(parent.clone()), ..Lineage::new(id, entry.slot, entry.time_ms) }
}

pub(super) fn store(catalogue: &Database, id: DatabaseId, lineage: &Lineage) -> rusqlite::Result<()> {
    let parent = lineage.parent.as_ref().map(|parent| parent.root.to_string());
    let sql = "/*d3b*/INSERT OR REPLACE INTO sqlite_d3b_lineage(id, parent, lineage) VALUES(?, ?, ?)";
    catalogue.own(sql)?.execute(params![id.to_string(), parent, encode(lineage)]).map(drop)
}

pub(super) fn remove(catalogue: &Database, id: DatabaseId) -> rusqlite::Result<()> {
    catalogue.own("/*d3b*/DELETE FROM sqlite_d3b_lineage WHERE id = ?")?.execute([id.to_string()]).map(drop)
}

/// Replaces the database `name` with a copy, if it is still the one with ID `expected`.
pub(super) fn replace(
    catalogue: &Database,
    entry: Entry<'_>,
    name: &DatabaseName,
    expected: DatabaseId,
) -> Result<Changed, OperationError> {
    let mut current = find_owned(catalogue, entry, name)?;
    if current.id != expected {
        let detail = format!("database {name} was replaced while the copy was being prepared");
        return Err(Rejection::new(Code::Conflict, detail).with_hint("nothing was changed; try again").into());
    }
    if let Some(RestoreOrigin::Reset(_, parent)) = entry.keyed.operation.restore_origin() {
        current.lineage.parent = Some(parent.clone());
    }
    let id = new_id(name, entry.keyed.key.as_str(), entry.slot).with_offset(expected.offset());
    catalogue.own(SET_ID)?.execute([&id.to_string(), name.as_str()])?;
    record_created(catalogue, name, id, Some(expected), entry.slot)?;
    store(catalogue, id, &current.lineage)?;
    Ok(Changed { id, name: name.clone(), replaced: Some(expected), result: None })
}

pub(super) fn rename(
    catalogue: &Database,
    entry: Entry<'_>,
    name: &DatabaseName,
    to: &DatabaseName,
    file_id: &FileId,
    replaces: bool,
) -> Result<Changed, OperationError> {
    check_reserved(to)?;
    let mut current = find_owned(catalogue, entry, name)?;
    access::check_may_create(catalogue, entry.author, to)?;
    let replaced = (replaces && name != to).then(|| find_owned(catalogue, entry, to)).transpose()?;
    if let Some(replaced) = &replaced {
        record_ended(catalogue, replaced.id, entry.slot)?;
        store(catalogue, current.id, &replaced.lineage)?;
        catalogue.own("/*d3b*/DELETE FROM tables WHERE name = ?")?.execute([name.as_str()])?;
        catalogue.own(SET_ID)?.execute([&current.id.to_string(), to.as_str()])?;
        sinks::note_dropped(catalogue, name, entry.slot)?;
    } else if live(catalogue, to)?.is_some() {
        let rejection = Rejection::new(Code::Exists, format!("database {to} already exists"));
        return Err(rejection.with_hint("nothing was changed; choose another name").into());
    } else {
        current.lineage.add_former_name(FormerName { name: name.clone(), until: entry.slot, until_ms: entry.time_ms });
        store(catalogue, current.id, &current.lineage)?;
        let sql = "/*d3b*/UPDATE tables SET name = ?, fileid = ? WHERE name = ?";
        catalogue.own(sql)?.execute([to.as_str(), file_id.as_str(), name.as_str()])?;
        sinks::note_renamed(catalogue, name, to)?;
        quotas::inherit(catalogue, entry, name, entry.time_ms, to)?;
    }
    record_renamed(catalogue, current.id, to, entry.slot)?;
    release_name(catalogue, entry, name)?;
    Ok(Changed { id: current.id, name: to.clone(), replaced: replaced.map(|it| it.id), result: None })
}

fn record_renamed(catalogue: &Database, id: DatabaseId, to: &DatabaseName, slot: Slot) -> rusqlite::Result<()> {
    let id = id.to_string();
    let sql = "/*d3b*/INSERT INTO sqlite_d3b_former_names(until_slot, named_slot, id, name) \
               SELECT ?, named_slot, id, name FROM sqlite_d3b_history WHERE id = ? AND until_slot IS NULL";
    let renamed = catalogue.own(sql)?.execute(params![slot.0, id])?;
    debug_assert_eq!(renamed, 1, "only an existing database can be renamed");
    let sql = "/*d3b*/UPDATE sqlite_d3b_history SET name = ?, named_slot = ? WHERE id = ?";
    catalogue.own(sql)?.execute(params![to.as_str(), slot.0, id])?;
    let sql = "/*d3b*/DELETE FROM sqlite_d3b_former_names WHERE id = ?1 AND until_slot <= \
               (SELECT until_slot FROM sqlite_d3b_former_names WHERE id = ?1 \
               AND until_slot <= (SELECT slot FROM sqlite_d3b_checkpoint) ORDER BY until_slot DESC LIMIT 1 OFFSET ?2)";
    catalogue.own(sql)?.execute(params![id, RETAINED_RENAMES]).map(drop)
}

/// Whether every name that a database has had after `slot` is still known.
pub(crate) fn knows_names_after(catalogue: &Database, id: DatabaseId, slot: Slot) -> rusqlite::Result<bool> {
    let sql = "/*d3b*/SELECT count(*) < ? FROM sqlite_d3b_former_names WHERE id = ? AND until_slot > ?";
    catalogue.value(sql, params![RETAINED_RENAMES, id.to_string(), slot.0])
}

/// Looks up a database that the entry's author may replace.
pub(super) fn find_owned(
    catalogue: &Database,
    entry: Entry<'_>,
    name: &DatabaseName,
) -> Result<LiveDatabase, OperationError> {
    check_reserved(name)?;
    let current = find(catalogue, name)?.ok_or_else(|| not_found(name))?;
    access::check_may_replace(catalogue, entry.author, name, Some(&current.owner))?;
    Ok(current)
}
