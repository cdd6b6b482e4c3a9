//! The catalogue: which databases exist, and which database had which name at each slot.
//!
//! The catalogue is itself a database, named `schemas`, and exists in every cluster from the start. Users can read its
//! `users` and `tables` tables. Only this module writes `tables`. Clients of the original API store their accounts in
//! `users`, which d3b itself does not use.
//!
//! The catalogue also keeps a name history. After a crash it may be ahead of another database, and a reapplied entry
//! must resolve to the database that had the name at the entry's slot.

pub(crate) mod access;
pub(crate) mod change;
pub(crate) mod file_task;
pub(crate) mod lineage;
pub(crate) mod parked;
pub(crate) mod quotas;
pub(crate) mod released;
mod restore;
pub(crate) mod revoked;
pub(crate) mod serials;
pub(crate) mod sinks;
pub(crate) mod verdicts;

use std::collections::BTreeMap;

use d3b::lineage::RestoreOrigin;
use d3b::position::PositionOffset;
use d3b::sql::StatementInfo;
use d3b::{
    CatalogueChange, CatalogueOperation, Code, DatabaseId, DatabaseName, FileId, InsertMode, Operation, Rejection,
    Slot, Statement, StatementResult,
};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::guard::Mode;
use d3b_sqlite::limits::result_bytes_max;
use rusqlite::{Connection, params};

use crate::catalogue::revoked::Revoked;
use crate::catalogue::serials::Serials;
use crate::database::keys::{inheritance, requests};
use crate::database::rows::{InternalSql, copy_rows, decode, encode, parse};
use crate::database::sql::statement;
use crate::database::storage::watermarks::ADD_WITH_MEDIA;
use crate::database::{Database, create_reserved};
use crate::entry::Entry;
use crate::error::Corruption;

/// The catalogue's tables, in addition to the internal tables that every database has.
///
/// * `sqlite_d3b_history` has a row for each database. `from_slot` is the slot that created it, and `named_slot` the slot
///   that gave it its latest `name`. `until_slot` is the slot that dropped or replaced it, or NULL while it exists. A dropped
///   database's row is removed after its file. Indexes are declared as UNIQUE constraints, because SQLite rejects CREATE
///   INDEX on tables whose names start with `sqlite_`.
/// * `sqlite_d3b_former_names` has a row for each rename of those databases, at `until_slot`.
/// * `sqlite_d3b_lineage`: see [`crate::catalogue::lineage`].
/// * `sqlite_d3b_checkpoint`: the durable mark. Every database is durable up to `slot`.
/// * `sqlite_d3b_parked`, `sqlite_d3b_voided`, and the column `parked` of the mark: see [`crate::catalogue::parked`].
/// * `sqlite_d3b_serials`: one row with the state of [`crate::catalogue::serials`] when the durable mark was written.
/// * `sqlite_d3b_fenced`: databases that this replica does not serve because their files are corrupt. `slot` is the
///   durable mark at the time they were fenced.
/// * `sqlite_d3b_watermarks`: the durable state of each database on this replica, see [`crate::database::storage::watermarks`].
/// * `sqlite_d3b_with_media`: the databases that may have media files, according to those watermarks.
/// * `sqlite_d3b_dropped_requests`: the idempotency keys of released names, see [`crate::database::keys::inheritance`].
/// * `sqlite_d3b_poisoned`: entries that this replica has promised never to apply, see [`crate::schedule::failure`].
/// * `sqlite_d3b_accounts` and `sqlite_d3b_tokens`: see [`crate::catalogue::access`]. `is_admin` is set for an admin of all
///   databases. `sqlite_d3b_account_count` has the number of accounts, because `count(*)` reads the whole table.
/// * `sqlite_d3b_access_journal`: the account or token of each recent row change, from which readers update their cache.
/// * `sqlite_d3b_quotas`: see [`crate::catalogue::quotas`].
/// * `sqlite_d3b_released`: see [`crate::catalogue::released`].
/// * `sqlite_d3b_revoked`: one row, see [`crate::catalogue::revoked`].
const TABLES: &str = "
    CREATE TABLE users(
        username TEXT NOT NULL UNIQUE,
        email TEXT,
        password TEXT,
        created TEXT NOT NULL DEFAULT (strftime('%Y-%m-%dT%H:%M:%fZ', 'now'))
    );
    CREATE TABLE tables(
        id TEXT,
        owner TEXT,
        name TEXT NOT NULL UNIQUE,
        fileid TEXT NOT NULL,
        created TEXT NOT NULL DEFAULT (strftime('%Y-%m-%dT%H:%M:%fZ', 'now'))
    );
    CREATE INDEX tables_by_owner ON tables(owner);
    CREATE INDEX tables_by_fileid ON tables(fileid);
    CREATE TABLE sqlite_d3b_history(
        id TEXT PRIMARY KEY,
        name TEXT NOT NULL,
        from_slot INTEGER NOT NULL,
        named_slot INTEGER NOT NULL,
        until_slot INTEGER,
        UNIQUE(name, named_slot),
        UNIQUE(until_slot, id),
        UNIQUE(from_slot, id),
        UNIQUE(name, until_slot)
    ) WITHOUT ROWID;
    CREATE TABLE sqlite_d3b_former_names(
        until_slot INTEGER PRIMARY KEY,
        named_slot INTEGER NOT NULL,
        id TEXT NOT NULL,
        name TEXT NOT NULL,
        UNIQUE(name, until_slot),
        UNIQUE(id, until_slot)
    );
    CREATE TABLE sqlite_d3b_lineage(
        id TEXT PRIMARY KEY,
        parent TEXT,
        lineage BLOB NOT NULL,
        UNIQUE(parent, id)
    ) WITHOUT ROWID;
    CREATE TABLE sqlite_d3b_checkpoint(
        id INTEGER PRIMARY KEY CHECK(id = 1),
        slot INTEGER NOT NULL,
        parked INTEGER NOT NULL
    );
    INSERT INTO sqlite_d3b_checkpoint(id, slot, parked) VALUES(1, 0, 0);
    CREATE TABLE sqlite_d3b_parked(
        slot INTEGER PRIMARY KEY,
        blobs BLOB NOT NULL,
        record BLOB NOT NULL
    );
    CREATE TABLE sqlite_d3b_voided(slot INTEGER PRIMARY KEY);
    CREATE TABLE sqlite_d3b_serials(
        id INTEGER PRIMARY KEY CHECK(id = 1),
        executed BLOB NOT NULL
    );
    CREATE TABLE sqlite_d3b_fenced(
        id TEXT PRIMARY KEY,
        slot INTEGER NOT NULL,
        corruption BLOB NOT NULL
    ) WITHOUT ROWID;
    CREATE TABLE sqlite_d3b_watermarks(
        id TEXT PRIMARY KEY,
        slot INTEGER NOT NULL,
        fingerprint BLOB NOT NULL,
        summary BLOB
    ) WITHOUT ROWID;
    CREATE TABLE sqlite_d3b_with_media(
        id TEXT PRIMARY KEY
    ) WITHOUT ROWID;
    CREATE TABLE sqlite_d3b_dropped_requests(
        name TEXT NOT NULL,
        released INTEGER NOT NULL,
        slot INTEGER NOT NULL,
        key TEXT NOT NULL,
        request BLOB NOT NULL,
        time_ms INTEGER NOT NULL,
        code TEXT NOT NULL,
        fingerprint BLOB NOT NULL,
        PRIMARY KEY(name, slot),
        UNIQUE(time_ms, name, slot)
    ) WITHOUT ROWID;
    CREATE TABLE sqlite_d3b_poisoned(
        slot INTEGER PRIMARY KEY,
        id TEXT NOT NULL
    );
    CREATE TABLE sqlite_d3b_accounts(
        name TEXT PRIMARY KEY,
        password TEXT NOT NULL,
        rights BLOB NOT NULL,
        created_ms INTEGER NOT NULL,
        slot INTEGER NOT NULL,
        is_admin INTEGER NOT NULL,
        UNIQUE(is_admin, name)
    ) WITHOUT ROWID;
    CREATE TABLE sqlite_d3b_account_count(
        id INTEGER PRIMARY KEY CHECK(id = 1),
        count INTEGER NOT NULL
    );
    INSERT INTO sqlite_d3b_account_count(id, count) VALUES(1, 0);
    CREATE TABLE sqlite_d3b_access_journal(
        number INTEGER PRIMARY KEY,
        account TEXT,
        token TEXT
    );
    CREATE TABLE sqlite_d3b_tokens(
        id TEXT PRIMARY KEY,
        account TEXT NOT NULL,
        secret BLOB NOT NULL UNIQUE,
        note TEXT NOT NULL,
        created_ms INTEGER NOT NULL,
        expires_ms INTEGER,
        is_session INTEGER NOT NULL,
        slot INTEGER NOT NULL,
        parent TEXT,
        public_key BLOB,
        is_key INTEGER NOT NULL,
        UNIQUE(is_key, created_ms, id),
        UNIQUE(account, id),
        UNIQUE(parent, id),
        UNIQUE(expires_ms, id)
    ) WITHOUT ROWID;
    CREATE TABLE sqlite_d3b_quotas(
        kind INTEGER NOT NULL,
        name TEXT NOT NULL,
        slot INTEGER NOT NULL,
        time_ms INTEGER NOT NULL,
        value INTEGER,
        PRIMARY KEY(kind, name, slot)
    ) WITHOUT ROWID;
    CREATE TABLE sqlite_d3b_released(
        name TEXT NOT NULL,
        slot INTEGER NOT NULL,
        time_ms INTEGER NOT NULL,
        PRIMARY KEY(name, slot),
        UNIQUE(time_ms, name, slot)
    ) WITHOUT ROWID;
    CREATE TABLE sqlite_d3b_revoked(
        id INTEGER PRIMARY KEY CHECK(id = 1),
        changed INTEGER NOT NULL,
        denied BLOB NOT NULL
    );
";

/// Whether `sql` defines one of [`TABLES`] or [`sinks::TABLE`], or is empty (an automatic index).
pub(crate) fn is_own(sql: &str) -> bool {
    sql.is_empty() || sql == sinks::TABLE || TABLES.split(';').any(|made| made.trim() == sql)
}

/// Whether a copy of the catalogue has all of [`TABLES`].
pub(crate) fn has_all_tables(copy: &Connection) -> rusqlite::Result<bool> {
    let mut find = copy.prepare("SELECT 1 FROM sqlite_schema WHERE sql = ?")?;
    let mut definitions = TABLES.split(';').map(str::trim).filter(|sql| sql.starts_with("CREATE TABLE"));
    definitions.try_fold(true, |has_all, sql| Ok(has_all && find.exists([sql])?))
}

/// A database with one of its names.
pub(crate) type Named = (DatabaseId, DatabaseName);

/// The result of applying a change to the catalogue rows.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Changed {
    /// The database that was created, renamed or dropped.
    pub id: DatabaseId,
    pub name: DatabaseName,
    /// The database that previously had the name.
    pub replaced: Option<DatabaseId>,
    /// The result of a raw client's statement.
    pub result: Option<StatementResult>,
}

pub(crate) fn create_tables(connection: &Connection) -> rusqlite::Result<()> {
    create_reserved(connection, TABLES)
}

/// Resolves a name to the database that had it at slot `at`.
pub(crate) fn resolve(
    catalogue: &Database,
    name: &DatabaseName,
    at: Slot,
) -> rusqlite::Result<Option<(DatabaseId, Lifetime)>> {
    let sql = "/*d3b*/SELECT id, named_slot, until_slot FROM sqlite_d3b_history \
               WHERE name = ?1 AND +named_slot < ?2 AND until_slot IS NULL \
               UNION ALL SELECT id, named_slot, until_slot FROM sqlite_d3b_history \
               WHERE name = ?1 AND +named_slot < ?2 AND until_slot > ?2 \
               UNION ALL SELECT id, named_slot, until_slot FROM sqlite_d3b_former_names \
               WHERE name = ?1 AND named_slot < ?2 AND until_slot > ?2";
    catalogue.find(sql, params![name.as_str(), at.0], |row| {
        let lifetime = Lifetime { from: Slot(row.get(1)?), until: row.get::<_, Option<u64>>(2)?.map(Slot) };
        Ok((parse(row, 0)?, lifetime))
    })
}

/// The slot range in which a database has its name. Both bounds are exclusive, because they are the slots of the
/// catalogue changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Lifetime {
    /// The slot that created the database or gave it the name.
    from: Slot,
    /// The slot that dropped, replaced or renamed it.
    until: Option<Slot>,
}

impl Lifetime {
    pub fn covers(&self, at: Slot) -> bool {
        self.from < at && self.until.is_none_or(|until| at < until)
    }
}

/// Returns the database that the entry at `slot` renamed, with its old name.
pub(crate) fn renamed_at(catalogue: &impl InternalSql, slot: Slot) -> rusqlite::Result<Option<Named>> {
    let sql = "/*d3b*/SELECT id, name FROM sqlite_d3b_former_names WHERE until_slot = ?";
    catalogue.find(sql, [slot.0], id_and_name)
}

/// Returns the database that the operation at `slot` created, with its first name. Cluster restores are not considered.
pub(crate) fn created_by(catalogue: &Database, slot: Slot, operation: &Operation) -> rusqlite::Result<Option<Named>> {
    if matches!(operation, Operation::Catalogue(CatalogueOperation::Restore { .. })) {
        return Ok(None);
    }
    let sql = "/*d3b*/SELECT id, coalesce((SELECT name FROM sqlite_d3b_former_names WHERE id = h.id ORDER BY until_slot), name) \
               FROM sqlite_d3b_history AS h WHERE from_slot = ?";
    catalogue.find(sql, [slot.0], id_and_name)
}

fn id_and_name(row: &rusqlite::Row<'_>) -> rusqlite::Result<Named> {
    Ok((parse(row, 0)?, parse(row, 1)?))
}

/// Returns the database that currently has the name.
fn live(catalogue: &Database, name: &DatabaseName) -> rusqlite::Result<Option<DatabaseId>> {
    let sql = "/*d3b*/SELECT id FROM sqlite_d3b_history WHERE name = ? AND until_slot IS NULL";
    catalogue.find(sql, [name.as_str()], |row| parse(row, 0))
}

/// Applies a change to the catalogue rows.
pub(crate) fn change(
    catalogue: &mut Database,
    entry: Entry<'_>,
    change: &CatalogueChange,
) -> Result<Changed, OperationError> {
    let Entry { slot, keyed, .. } = entry;
    let origin = keyed.operation.restore_origin();
    if let Some(RestoreOrigin::Rollback(id) | RestoreOrigin::Reset(id, _)) = origin {
        return lineage::replace(catalogue, entry, &keyed.operation.subject(), *id);
    }
    match change {
        CatalogueChange::Upload { name, owner, file_id, .. }
        | CatalogueChange::RestoreDatabase { name, owner, file_id, .. } => {
            check_reserved(name)?;
            let current = lineage::find(catalogue, name)?;
            let replaced = current.as_ref().map(|current| current.id);
            if !matches!(change, CatalogueChange::Upload { mode: InsertMode::Replace, .. }) && replaced.is_some() {
                let rejection = Rejection::new(Code::Exists, format!("database {name} already exists"));
                return Err(rejection.with_hint("replace it explicitly, or choose another name").into());
            }
            let offset = match origin {
                Some(RestoreOrigin::Backup) => PositionOffset::restored_at(entry.time_ms),
                _ => inherited_offset(replaced),
            };
            let id = new_id(name, keyed.key.as_str(), slot).with_offset(offset);
            let (before, lineage) = current.map(|current| (current.owner, current.lineage)).unzip();
            // A new owner must not see the history of the old one.
            let mut lineage = lineage.filter(|_| owner.is_empty() || before.as_ref() == Some(owner));
            if let Some(RestoreOrigin::Branch(parent)) = origin {
                // The name of a dropped database may be another tenant's by now. An owner must not reach an earlier, larger quota.
                let is_dropped =
                    lineage::find(catalogue, &parent.name)?.is_none_or(|it| it.lineage.root != parent.root);
                let is_rescue = is_dropped && access::is_admin(catalogue, entry.author)?;
                let time_ms = if is_rescue { parent.time_ms } else { entry.time_ms };
                quotas::inherit(catalogue, entry, &parent.name, time_ms, name)?;
                lineage = Some(lineage::of_branch(id, parent, entry));
            }
            let owner = access::owner_after(entry.author, owner, before.as_deref());
            if replaced.is_some() {
                access::check_may_replace(catalogue, entry.author, name, before.as_deref())?;
                catalogue.own("/*d3b*/DELETE FROM tables WHERE name = ?")?.execute([name.as_str()])?;
            }
            let sql = "/*d3b*/INSERT INTO tables(id, owner, name, fileid) VALUES(?, ?, ?, ?)";
            catalogue.own(sql)?.execute(params![id.to_string(), owner, name.as_str(), file_id.as_str()])?;
            record_created(catalogue, name, id, replaced, slot)?;
            lineage.map_or(Ok(()), |lineage| lineage::store(catalogue, id, &lineage))?;
            Ok(Changed { id, name: name.clone(), replaced, result: None })
        }
        CatalogueChange::Delete { name, .. } => {
            let id = lineage::find_owned(catalogue, entry, name)?.id;
            catalogue.own("/*d3b*/DELETE FROM tables WHERE name = ?")?.execute([name.as_str()])?;
            Ok(record_drop(catalogue, entry, id, name.clone())?)
        }
        CatalogueChange::Rename { name, to, file_id, replaces } => {
            lineage::rename(catalogue, entry, name, to, file_id, *replaces)
        }
        CatalogueChange::RawUpload { statement, file_id, .. } => raw_upload(catalogue, statement, file_id, entry),
        CatalogueChange::RawDelete { statement, file_id } => raw_delete(catalogue, statement, file_id, entry),
    }
}

pub(crate) fn not_found(name: &DatabaseName) -> Rejection {
    Rejection::new(Code::DatabaseNotFound, format!("database {name} does not exist"))
}

fn check_reserved(name: &DatabaseName) -> Result<(), Rejection> {
    if name.is_catalogue() {
        return Err(Rejection::new(Code::StatementDenied, format!("the name {name} is reserved for the catalogue")));
    }
    Ok(())
}

/// Derives the ID of a new database. The slot is included because a raw client may reuse a file ID after a deletion,
/// and any client may reuse an expired idempotency key.
fn new_id(name: &DatabaseName, unique: &str, slot: Slot) -> DatabaseId {
    DatabaseId::derive(name, &format!("{unique}\0{slot}"))
}

/// Positions keep increasing when a database is replaced.
fn inherited_offset(replaced: Option<DatabaseId>) -> PositionOffset {
    replaced.map(DatabaseId::offset).unwrap_or_default()
}

fn record_created(
    catalogue: &Database,
    name: &DatabaseName,
    id: DatabaseId,
    replaced: Option<DatabaseId>,
    slot: Slot,
) -> rusqlite::Result<()> {
    if let Some(replaced) = replaced {
        record_ended(catalogue, replaced, slot)?;
    }
    catalogue.own(ADD_WITH_MEDIA)?.execute([id.to_string()])?;
    let sql = "/*d3b*/INSERT INTO sqlite_d3b_history(id, name, from_slot, named_slot) VALUES(?1, ?2, ?3, ?3)";
    catalogue.own(sql)?.execute(params![id.to_string(), name.as_str(), slot.0]).map(|_| ())
}

fn record_ended(catalogue: &Database, id: DatabaseId, slot: Slot) -> rusqlite::Result<()> {
    lineage::remove(catalogue, id)?;
    let sql = "/*d3b*/UPDATE sqlite_d3b_history SET until_slot = ? WHERE id = ? AND until_slot IS NULL";
    let ended = catalogue.own(sql)?.execute(params![slot.0, id.to_string()])?;
    debug_assert_eq!(ended, 1, "only an existing database can be dropped or replaced");
    Ok(())
}

/// Completes a drop, after the database's row in `tables` was deleted.
fn record_drop(
    catalogue: &Database,
    entry: Entry<'_>,
    id: DatabaseId,
    name: DatabaseName,
) -> rusqlite::Result<Changed> {
    record_ended(catalogue, id, entry.slot)?;
    sinks::note_dropped(catalogue, &name, entry.slot)?;
    release_name(catalogue, entry, &name)?;
    Ok(Changed { id, name, replaced: Some(id), result: None })
}

/// Records that a drop or a rename has left a name without a database.
fn release_name(catalogue: &Database, entry: Entry<'_>, name: &DatabaseName) -> rusqlite::Result<()> {
    released::record(catalogue, entry, name)?;
    if access::is_admin(catalogue, entry.author)? {
        quotas::release(catalogue, entry, name)?;
    }
    inheritance::begin_export(catalogue, name, entry)
}

/// Fails if the catalogue has any database or user. Dropped databases are ignored, because each replica removes their
/// rows at a different slot.
pub(crate) fn check_empty(catalogue: &Database) -> Result<(), OperationError> {
    let sql = "/*d3b*/SELECT (SELECT count(*) FROM tables), (SELECT count(*) FROM users)";
    let (tables, users): (i64, i64) = catalogue.own(sql)?.query_row([], |row| row.try_into())?;
    if tables == 0 && users == 0 {
        return Ok(());
    }
    let detail = format!("this cluster is not empty: it has {tables} databases and {users} users");
    Err(Rejection::new(Code::Exists, detail).with_hint("restore the backup into a new, empty cluster").into())
}

/// Copies the rows of a backup's catalogue. `files` lists the backup's databases by their old IDs. Returns a map from
/// old to new IDs.
pub(crate) fn restore(
    catalogue: &mut Database,
    from: &Connection,
    files: &BTreeMap<DatabaseId, DatabaseName>,
    entry: Entry<'_>,
) -> Result<BTreeMap<DatabaseId, DatabaseId>, OperationError> {
    let unique = entry.keyed.key.as_str();
    let slot = entry.slot;
    check_empty(catalogue)?;
    let invalid_backup = |detail: &str| Err(Rejection::new(Code::BadRequest, detail).into());
    let value = |row: &rusqlite::Row<'_>, column| row.get::<_, rusqlite::types::Value>(column);
    let users = from.prepare("SELECT username, email, password, created FROM users ORDER BY rowid")?;
    let sql = "/*d3b*/INSERT INTO users(username, email, password, created) VALUES(?, ?, ?, ?)";
    copy_rows(users, &mut *catalogue.own(sql)?)?;
    let mut tables = from.prepare("SELECT id, name, owner, fileid, created FROM tables ORDER BY rowid")?;
    let mut rows = tables.query([])?;
    let mut made = BTreeMap::new();
    while let Some(row) = rows.next()? {
        let (Ok(old), Ok(name)) = (parse(row, 0), parse(row, 1)) else {
            return invalid_backup("the backup's catalogue contains a malformed row");
        };
        check_reserved(&name)?;
        if files.get(&old) != Some(&name) {
            return invalid_backup(&format!("the backup is missing the file for database {name}"));
        }
        let id = new_id(&name, unique, slot).with_offset(PositionOffset::restored_at(entry.time_ms));
        let sql = "/*d3b*/INSERT INTO tables(id, owner, name, fileid, created) VALUES(?, ?, ?, ?, ?)";
        let owner = value(row, 2)?;
        let file_id = value(row, 3)?;
        let created = value(row, 4)?;
        catalogue.own(sql)?.execute(params![id.to_string(), owner, name.as_str(), file_id, created])?;
        record_created(catalogue, &name, id, None, slot)?;
        made.insert(old, id);
    }
    if made.len() != files.len() {
        return invalid_backup("the backup contains a database file that is not in its catalogue");
    }
    requests::restore(from, catalogue)?;
    access::restore(from, catalogue, entry)?;
    released::restore(from, catalogue, entry)?;
    sinks::restore(from, catalogue, entry)?;
    quotas::restore(from, catalogue, entry)?;
    Ok(made)
}

/// Builds the rejection for a raw client's statement that does not change exactly one row.
fn raw_rule(what: &str, file_id: &FileId, reason: &str) -> OperationError {
    let detail =
        format!("the statement must {what} exactly one row of tables, with fileid {:?}: {reason}", file_id.as_str());
    Rejection::new(Code::BadRequest, detail).with_hint("nothing was changed").into()
}

/// Maximum length of the SQL of one operation on the catalogue, in bytes, without its arguments.
const SQL_BYTES_MAX: usize = 16 << 10;

/// Rejects long SQL. The step limit does not cover all of compiling, and every database may have to wait for the catalogue.
fn check_length(statements: &[Statement]) -> Result<(), Rejection> {
    let length: usize = statements.iter().map(|statement| statement.sql.len()).sum();
    if length <= SQL_BYTES_MAX {
        return Ok(());
    }
    let detail = format!("the SQL has {length} bytes, but the limit for the catalogue is {SQL_BYTES_MAX}");
    Err(Rejection::new(Code::TooLarge, detail).with_hint("pass values as arguments, or send several requests"))
}

/// Runs a raw client's statement, which must be of the given kind and change one row.
fn run_raw(
    catalogue: &mut Database,
    statement: &Statement,
    kind: &StatementInfo,
    broken: impl Fn(&str) -> OperationError,
) -> Result<StatementResult, OperationError> {
    check_length(std::slice::from_ref(statement))?;
    let result = statement::run(catalogue, statement, Mode::WholeRows, &mut result_bytes_max())?;
    if statement.sql.info() != kind {
        return Err(broken("it is another kind of statement"));
    }
    if result.rows_affected != 1 {
        return Err(broken(&format!("it changed {} rows", result.rows_affected)));
    }
    Ok(result)
}

fn raw_upload(
    catalogue: &mut Database,
    statement: &Statement,
    file_id: &FileId,
    entry: Entry<'_>,
) -> Result<Changed, OperationError> {
    let slot = entry.slot;
    let broken = |reason: &str| raw_rule("insert", file_id, reason);
    let last_rowid: i64 = catalogue.value("/*d3b*/SELECT coalesce(max(rowid), 0) FROM tables", [])?;
    let result = run_raw(catalogue, statement, &StatementInfo::Insert, broken)?;
    // REPLACE removes rows without counting them. With a new rowid, it can only remove the row with the same name.
    let rowid = result.counters.last_insert_rowid;
    if rowid != last_rowid + 1 {
        return Err(broken("it must not set the rowid"));
    }
    // The row must be one that any other upload could have produced.
    let sql = "/*d3b*/SELECT name, fileid, coalesce(owner, ''), created FROM tables WHERE rowid = ?";
    let labels = catalogue.own(sql)?.query_row([rowid], |row| {
        let label = |column| row.get_ref(column).ok()?.as_str().ok().filter(|text| CatalogueChange::is_label(text));
        Ok([0, 1, 2, 3].map(|column: usize| label(column).map(str::to_owned)))
    })?;
    let [Some(name), Some(found), Some(_), Some(_)] = labels else {
        let limit = CatalogueChange::LABEL_MAX;
        return Err(broken(&format!("its values must be UTF-8 text of at most {limit} characters, without NUL")));
    };
    if found != file_id.as_str() {
        return Err(broken(&format!("it inserted fileid {found:?}")));
    }
    let name = DatabaseName::new(name).map_err(|error| Rejection::new(Code::BadRequest, error.to_string()))?;
    check_reserved(&name)?;
    let replaced = live(catalogue, &name)?;
    if replaced.is_some() {
        // The statement has overwritten the previous owner.
        access::check_may_replace(catalogue, entry.author, &name, None)?;
    }
    let id = new_id(&name, file_id.as_str(), slot).with_offset(inherited_offset(replaced));
    catalogue.own("/*d3b*/UPDATE tables SET id = ? WHERE rowid = ?")?.execute(params![id.to_string(), rowid])?;
    record_created(catalogue, &name, id, replaced, slot)?;
    Ok(Changed { id, name, replaced, result: Some(result) })
}

fn raw_delete(
    catalogue: &mut Database,
    statement: &Statement,
    file_id: &FileId,
    entry: Entry<'_>,
) -> Result<Changed, OperationError> {
    let broken = |reason: &str| raw_rule("delete", file_id, reason);
    let sql = "/*d3b*/SELECT name, owner FROM tables WHERE fileid = ? ORDER BY name";
    let names = |catalogue: &Database| catalogue.list(sql, [file_id.as_str()], |row| row.try_into());
    let before: Vec<(String, Option<String>)> = names(catalogue)?;
    let result = run_raw(catalogue, statement, &StatementInfo::Delete, broken)?;
    let after = names(catalogue)?;
    let Some((name, owner)) = before.into_iter().find(|row| !after.contains(row)) else {
        return Err(broken("it deleted a different row"));
    };
    let name = DatabaseName::new(name).map_err(|error| Rejection::new(Code::Internal, error.to_string()))?;
    access::check_may_replace(catalogue, entry.author, &name, owner.as_deref())?;
    let id = live(catalogue, &name)?.ok_or_else(|| not_found(&name))?;
    Ok(Changed { result: Some(result), ..record_drop(catalogue, entry, id, name)? })
}

/// The durable mark: every database is durable up to this slot.
pub(crate) fn mark(catalogue: &Database) -> rusqlite::Result<Slot> {
    catalogue.value("/*d3b*/SELECT slot FROM sqlite_d3b_checkpoint", []).map(Slot)
}

/// The serials that were stored with the durable mark.
pub(crate) fn serials(catalogue: &Database) -> rusqlite::Result<Serials> {
    Ok(catalogue.find("/*d3b*/SELECT executed FROM sqlite_d3b_serials", [], |row| decode(row, 0))?.unwrap_or_default())
}

/// Loads the state stored by [`set_revoked`].
pub(crate) fn revoked(catalogue: &Database) -> rusqlite::Result<Revoked> {
    let read = |row: &rusqlite::Row<'_>| Ok(Revoked { changed: Slot(row.get(0)?), denied: decode(row, 1)? });
    Ok(catalogue.find("/*d3b*/SELECT changed, denied FROM sqlite_d3b_revoked", [], read)?.unwrap_or_default())
}

/// Stores the slot of the last account change and the rejected entries, in the open transaction.
pub(crate) fn set_revoked(catalogue: &Database, revoked: &Revoked) -> rusqlite::Result<()> {
    let sql = "/*d3b*/INSERT OR REPLACE INTO sqlite_d3b_revoked(id, changed, denied) VALUES(1, ?, ?)";
    catalogue.own(sql)?.execute(params![revoked.changed.0, encode(&revoked.denied)]).map(|_| ())
}

/// Advances the durable mark, in the open transaction.
pub(crate) fn set_mark(catalogue: &Database, slot: Slot, serials: &Serials, revoked: &Revoked) -> rusqlite::Result<()> {
    set_revoked(catalogue, revoked)?;
    catalogue.own("/*d3b*/UPDATE sqlite_d3b_checkpoint SET slot = ?")?.execute([slot.0])?;
    catalogue.own(SET_SERIALS)?.execute([encode(serials)]).map(|_| ())
}

pub(crate) const SET_SERIALS: &str = "/*d3b*/INSERT OR REPLACE INTO sqlite_d3b_serials(id, executed) VALUES(1, ?)";

/// Returns the databases that this replica has fenced, each with the reason.
pub(crate) fn fenced(catalogue: &Database) -> rusqlite::Result<Vec<(DatabaseId, Corruption)>> {
    let sql = "/*d3b*/SELECT id, corruption FROM sqlite_d3b_fenced";
    catalogue.list(sql, [], |row| Ok((parse(row, 0)?, decode(row, 1)?)))
}

/// Returns the durable mark at the time a database was fenced, if the fence is stored. Its later entries were not
/// applied.
pub(crate) fn fenced_at(catalogue: &Database, id: DatabaseId) -> rusqlite::Result<Option<Slot>> {
    let sql = "/*d3b*/SELECT slot FROM sqlite_d3b_fenced WHERE id = ?";
    catalogue.find(sql, [id.to_string()], |row| row.get(0).map(Slot))
}

/// Stores the set of fenced databases, in the open transaction. `slot` is the durable mark before the transaction.
pub(crate) fn set_fenced(
    catalogue: &Database,
    slot: Slot,
    all: &BTreeMap<DatabaseId, Corruption>,
) -> rusqlite::Result<()> {
    for (id, _) in fenced(catalogue)?.iter().filter(|(id, reason)| all.get(id) != Some(reason)) {
        catalogue.own("/*d3b*/DELETE FROM sqlite_d3b_fenced WHERE id = ?")?.execute([id.to_string()])?;
    }
    let mut insert =
        catalogue.own("/*d3b*/INSERT OR IGNORE INTO sqlite_d3b_fenced(id, slot, corruption) VALUES(?, ?, ?)")?;
    all.iter().try_for_each(|(id, it)| insert.execute(params![id.to_string(), slot.0, encode(it)]).map(|_| ()))
}

/// The entries that this replica has promised never to apply, with their databases.
pub(crate) fn poisoned(catalogue: &Database) -> rusqlite::Result<Vec<(Slot, DatabaseId)>> {
    catalogue.list("/*d3b*/SELECT slot, id FROM sqlite_d3b_poisoned", [], |row| Ok((Slot(row.get(0)?), parse(row, 1)?)))
}

/// Replaces the stored [`poisoned`] entries, in the open transaction.
pub(crate) fn set_poisoned(
    catalogue: &Database,
    mut all: impl Iterator<Item = (Slot, DatabaseId)>,
) -> rusqlite::Result<()> {
    catalogue.run_own("/*d3b*/DELETE FROM sqlite_d3b_poisoned")?;
    let mut insert = catalogue.own("/*d3b*/INSERT INTO sqlite_d3b_poisoned(slot, id) VALUES(?, ?)")?;
    all.try_for_each(|(slot, id)| insert.execute(params![slot.0, id.to_string()]).map(drop))
}

/// Returns the databases that were dropped or replaced in the slot range `(after, upto]`, each with that slot.
pub(crate) fn ended_between(catalogue: &Database, after: Slot, upto: Slot) -> rusqlite::Result<Vec<(Named, Slot)>> {
    let sql = "/*d3b*/SELECT id, name, until_slot FROM sqlite_d3b_history WHERE until_slot > ? AND until_slot <= ?";
    catalogue.list(sql, [after.0, upto.0], |row| Ok((id_and_name(row)?, Slot(row.get(2)?))))
}

/// The name of a database that was neither dropped nor replaced.
pub(crate) fn live_name(catalogue: &impl InternalSql, id: DatabaseId) -> rusqlite::Result<Option<DatabaseName>> {
    let sql = "/*d3b*/SELECT name FROM sqlite_d3b_history WHERE id = ? AND until_slot IS NULL";
    catalogue.find(sql, [id.to_string()], |row| parse(row, 0))
}

/// Returns up to `limit` databases that were dropped or replaced at or before `upto` and whose files may still exist.
pub(crate) fn dropped(catalogue: &Database, upto: Slot, limit: usize) -> rusqlite::Result<Vec<DatabaseId>> {
    let sql = "/*d3b*/SELECT id FROM sqlite_d3b_history WHERE until_slot IS NOT NULL AND until_slot <= ? LIMIT ?";
    catalogue.list(sql, params![upto.0, limit], |row| parse(row, 0))
}

/// Returns the IDs and names of the databases in a snapshot at `slot`. A database created or dropped after that slot is
/// omitted if it has no file, because the log will either build or drop it.
pub(crate) fn in_snapshot(
    connection: &Connection,
    slot: Slot,
    has_file: impl Fn(DatabaseId) -> bool,
) -> rusqlite::Result<Vec<Named>> {
    let sql = "/*d3b*/SELECT id, name, from_slot <= ?1 AND until_slot IS NULL FROM sqlite_d3b_history \
               WHERE until_slot IS NULL OR until_slot > ?1 ORDER BY id";
    let listed = connection.list(sql, [slot.0], |row| Ok((id_and_name(row)?, row.get::<_, bool>(2)?)))?;
    Ok(listed.into_iter().filter(|((id, _), is_required)| *is_required || has_file(*id)).map(|(it, _)| it).collect())
}

/// Returns the database's former and latest name for each rename after `slot`.
pub(crate) fn renames_after(connection: &Connection, slot: Slot) -> rusqlite::Result<Vec<[String; 2]>> {
    let sql = "/*d3b*/SELECT f.name, h.name FROM sqlite_d3b_former_names AS f JOIN sqlite_d3b_history AS h ON h.id = f.id \
               WHERE f.until_slot > ?";
    connection.list(sql, [slot.0], |row| Ok([row.get(0)?, row.get(1)?]))
}

/// Removes a database from a copy of the catalogue.
pub(crate) fn leave_out(copy: &Connection, id: DatabaseId) -> rusqlite::Result<()> {
    copy.execute("DELETE FROM tables WHERE id = ?", [id.to_string()])?;
    copy.execute("DELETE FROM sqlite_d3b_former_names WHERE id = ?", [id.to_string()])?;
    copy.execute("DELETE FROM sqlite_d3b_history WHERE id = ?", [id.to_string()]).map(|_| ())
}

/// Removes the rows of a dropped database whose files have been deleted, in the open transaction.
pub(crate) fn forget(catalogue: &Database, id: DatabaseId) -> rusqlite::Result<()> {
    catalogue.own("/*d3b*/DELETE FROM sqlite_d3b_history WHERE id = ?")?.execute([id.to_string()])?;
    catalogue.own("/*d3b*/DELETE FROM sqlite_d3b_former_names WHERE id = ?")?.execute([id.to_string()])?;
    catalogue.own("/*d3b*/DELETE FROM sqlite_d3b_with_media WHERE id = ?")?.execute([id.to_string()])?;
    catalogue.own("/*d3b*/DELETE FROM sqlite_d3b_watermarks WHERE id = ?")?.execute([id.to_string()])?;
    catalogue.own("/*d3b*/DELETE FROM sqlite_d3b_fenced WHERE id = ?")?.execute([id.to_string()]).map(|_| ())
}

/// Returns the next `limit` existing databases after `after`, in ID order.
pub(crate) fn live_ids_after(
    catalogue: &impl InternalSql,
    after: Option<DatabaseId>,
    limit: u32,
) -> rusqlite::Result<Vec<DatabaseId>> {
    let sql = "/*d3b*/SELECT id FROM sqlite_d3b_history WHERE until_slot IS NULL AND id > ? ORDER BY id LIMIT ?";
    catalogue.list(sql, params![cursor(after), limit], |row| parse(row, 0))
}

/// The slot of the last change to the catalogue. [`Database::state`] misses the changes of other connections.
pub(crate) fn last_change(catalogue: &Database) -> rusqlite::Result<Slot> {
    catalogue.value("/*d3b*/SELECT slot FROM sqlite_d3b_state", []).map(Slot)
}

/// Whether a database existed after the entry at `slot`. A dropped one is only known until its files are deleted.
pub(crate) fn existed_at(catalogue: &Database, id: DatabaseId, slot: Slot) -> rusqlite::Result<bool> {
    let sql = "/*d3b*/SELECT 1 FROM sqlite_d3b_history \
               WHERE id = ?1 AND from_slot <= ?2 AND (until_slot IS NULL OR until_slot > ?2)";
    Ok(catalogue.find(sql, params![id.to_string(), slot.0], |_| Ok(()))?.is_some())
}

/// Like [`live_ids_after`], for the databases that may have had media files at the last checkpoint. Includes dropped ones.
pub(crate) fn with_media_after(
    catalogue: &Database,
    after: Option<DatabaseId>,
    limit: u32,
) -> rusqlite::Result<Vec<DatabaseId>> {
    let sql = "/*d3b*/SELECT id FROM sqlite_d3b_with_media WHERE id > ? ORDER BY id LIMIT ?";
    catalogue.list(sql, params![cursor(after), limit], |row| parse(row, 0))
}

fn cursor(after: Option<DatabaseId>) -> String {
    after.map(|id| id.to_string()).unwrap_or_default()
}
