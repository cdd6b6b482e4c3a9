//! Database metadata: the catalogue, schemas, media files and stored request outcomes.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use d3b::api::statements::{StatementOrder, StatementStatistics};
use d3b::api::usage::Usage;
use d3b::api::{DatabaseInfo, DatabaseList, DatabaseSettings, MediaInfo, MediaList, Schema, SchemaObject};
use d3b::{AccountName, Code, DatabaseId, DatabaseName, Digest, FileId, IdempotencyKey, Rejection, Slot, lock};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::{checksum, connection, missing};
use rusqlite::{Row, params};

use super::pool::connection::ReadConnection;
use super::{CancelToken, CatalogueReader, END, LastOutcomes, Pool, timed_out};
use crate::catalogue::{not_found, quotas, released};
use crate::database::fingerprint::Fingerprint;
use crate::database::keys::requests::{self, StoredRequest};
use crate::database::keys::{inheritance, space};
use crate::database::storage::integrity::IntegrityWarnings;
use crate::database::storage::summary::Summary;
use crate::database::storage::watermarks::Watermark;
use crate::database::{Database, InternalSql as _};
use crate::entry::Entry;

/// Maximum page size for media listings.
const MEDIA_PAGE_MAX: u32 = 1_000;

/// Filter and pagination for a database listing. The default selects all databases.
#[derive(Debug, Clone, Default)]
pub struct DatabasePage {
    /// The listing starts after this name.
    pub after: String,
    /// A substring that names must contain. Matching is ASCII case-insensitive.
    pub find: String,
    /// Maximum number of databases.
    pub limit: Option<u32>,
    /// If not empty, only these databases are listed.
    pub only: Vec<DatabaseName>,
}

/// Reads database metadata: listings, usage, schemas, media files and idempotency keys.
pub struct Describer {
    pub(crate) pool: Arc<Pool>,
    pub(crate) catalogue: Arc<CatalogueReader>,
    pub(crate) warnings: Arc<IntegrityWarnings>,
    pub(crate) outcomes: Arc<LastOutcomes>,
    /// The databases that had [`space::keys_max`] after a write, and have not passed [`Describer::check_key_space`] since.
    pub(crate) with_many_keys: Mutex<HashSet<DatabaseName>>,
}

impl Describer {
    /// Lists the selected databases, ordered by name. Only databases without a [`Summary`] are opened.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read, or with `request-timeout` if cancelled.
    pub fn databases(&self, page: &DatabasePage, token: &CancelToken) -> Result<DatabaseList, Rejection> {
        // SQLite treats a negative limit as unlimited.
        let limit = page.limit.map_or(-1, |limit| i64::from(limit) + 1);
        let only: Vec<&str> = page.only.iter().map(DatabaseName::as_str).collect();
        let only = serde_json::json!(only).to_string();
        // With an OR of both cases, SQLite would scan every name.
        let scope = if page.only.is_empty() { "?4 = '[]'" } else { "t.name IN (SELECT value FROM json_each(?4))" };
        let sql = format!(
            "/*d3b*/SELECT t.name, h.id, t.owner, t.created, w.slot, w.fingerprint, w.summary FROM tables AS t \
             CROSS JOIN sqlite_d3b_history AS h ON h.name = t.name AND h.until_slot IS NULL \
             LEFT JOIN sqlite_d3b_watermarks AS w ON w.id = h.id \
             WHERE t.name > ?1 AND instr(lower(t.name), lower(?2)) > 0 AND {scope} ORDER BY t.name LIMIT ?3"
        );
        let read = |row: &Row<'_>| Ok((info_of(row)?, Watermark::from_row(row, 4)?));
        let mut rows = self.catalogue.read(|it| it.list(&sql, params![page.after, page.find, limit, only], read))?;
        let next = page.limit.and_then(|limit| end_page(&mut rows, limit)).map(|(last, _)| last.name.clone());
        let mut databases = Vec::with_capacity(rows.len());
        for (info, stored) in rows {
            let Ok(id) = info.id.parse() else { continue };
            if token.is_cancelled() {
                return Err(timed_out());
            }
            match self.summarized(id, stored, token) {
                Ok(watermark) => databases.push(complete(info, watermark)),
                // It was dropped after the catalogue was read, or its file is still being built.
                Err(rejection) if rejection.code == Code::DatabaseNotFound => {
                    let Ok(name) = DatabaseName::new(info.name.clone()) else { continue };
                    databases.extend(self.catalogue.resolve(&name)?.map(|_| info));
                }
                Err(rejection) if matches!(rejection.code, Code::Overloaded | Code::RequestTimeout) => {
                    return Err(rejection);
                }
                // An unreadable database is listed with its catalogue metadata only.
                Err(_) => databases.push(info),
            }
        }
        Ok(DatabaseList { databases, next })
    }

    /// Returns the committed state of a database with its summary. `stored` is its watermark in the catalogue.
    fn summarized(
        &self,
        id: DatabaseId,
        stored: Option<Watermark>,
        token: &CancelToken,
    ) -> Result<Watermark, Rejection> {
        let watermarks = &self.pool.watermarks;
        let known = watermarks.get_or(id, stored).filter(|watermark| watermark.summary.is_some());
        let is_served = self.pool.fenced(id).is_none();
        let found = if is_served { known.or_else(|| watermarks.summarize(id).ok()) } else { None };
        // The pool classifies errors, and decides whether a fenced database may be read.
        found.map_or_else(|| self.pool.read(id, token, read_summary), Ok)
    }

    /// Describes one database.
    ///
    /// # Errors
    ///
    /// Fails with `db-not-found`, or if the database cannot be read.
    pub fn database(&self, db: &DatabaseName, token: &CancelToken) -> Result<DatabaseInfo, Rejection> {
        let (id, integrity_warning, watermark) = self.catalogue.read_database(db, token, |connection| {
            Ok((connection.id, self.warnings.of(connection.id), read_summary(connection)?))
        })?;
        let sql = "/*d3b*/SELECT name, id, owner, created FROM tables WHERE name = ?";
        let info = match self.catalogue.read(|catalogue| catalogue.find(sql, [db.as_str()], info_of))? {
            Some(info) => info,
            None if db.is_catalogue() => {
                DatabaseInfo { name: db.to_string(), id: id.to_string(), ..DatabaseInfo::default() }
            }
            None => return Err(not_found(db)),
        };
        Ok(DatabaseInfo { integrity_warning, ..complete(info, watermark) })
    }

    /// Lists the application-defined features that a database's schema depends on, see [`DatabaseInfo::missing`].
    ///
    /// # Errors
    ///
    /// Fails with `db-not-found`, with `request-timeout` if cancelled, at a memory limit, or if the database cannot be read.
    pub fn missing(&self, db: &DatabaseName, token: &CancelToken) -> Result<Vec<String>, Rejection> {
        self.catalogue.read_database(db, token, |pooled| {
            let (mut probe, guard) = connection::open_probe(&self.pool.watermarks.path(pooled.id))?;
            probe.progress_handler(super::STEPS_PER_CALL, Some(token.probe()))?;
            let found = missing::find(&probe, || !token.is_cancelled());
            let found = checksum::check(&probe).and(found).map_err(|error| guard.limit_failure(error))?;
            if token.is_cancelled() { Err(timed_out().into()) } else { Ok(found) }
        })
    }

    /// Returns a database's settings.
    ///
    /// # Errors
    ///
    /// Fails with `db-not-found`, or if the database cannot be read.
    pub fn settings(&self, db: &DatabaseName, token: &CancelToken) -> Result<DatabaseSettings, Rejection> {
        self.catalogue.read_database(db, token, |connection| Ok(connection.head()?.settings.describe()))
    }

    /// Returns a database's schema, excluding d3b's internal tables.
    ///
    /// # Errors
    ///
    /// Fails with `db-not-found`, or if the database cannot be read.
    pub fn schema(&self, db: &DatabaseName, token: &CancelToken) -> Result<Schema, Rejection> {
        self.catalogue.read_database(db, token, |connection| {
            let sql = "/*d3b*/SELECT type, name, tbl_name, sql FROM sqlite_schema \
                       WHERE substr(tbl_name, 1, 11) <> 'sqlite_d3b_' ORDER BY rowid";
            let object = |row: &Row<'_>| {
                Ok(SchemaObject { r#type: row.get(0)?, name: row.get(1)?, table: row.get(2)?, sql: row.get(3)? })
            };
            Ok(Schema { objects: connection.list(sql, [], object)? })
        })
    }

    /// Returns a media file's metadata and blob digest.
    ///
    /// # Errors
    ///
    /// Fails with `db-not-found`, or if the database cannot be read.
    pub fn media(
        &self,
        db: &DatabaseName,
        file_id: &FileId,
        token: &CancelToken,
    ) -> Result<Option<(MediaInfo, Digest)>, Rejection> {
        self.catalogue.read_database(db, token, |connection| {
            let sql = "/*d3b*/SELECT file_id, sha256, size, type, slot FROM sqlite_d3b_media WHERE file_id = ?";
            Ok(connection.find(sql, [file_id.as_str()], |row| media_of(row, connection.id))?)
        })
    }

    /// Lists a database's media files after the ID `after`, in ID order.
    ///
    /// # Errors
    ///
    /// Fails with `db-not-found`, or if the database cannot be read.
    pub fn media_list(
        &self,
        db: &DatabaseName,
        after: Option<&str>,
        limit: u32,
        token: &CancelToken,
    ) -> Result<MediaList, Rejection> {
        let limit = limit.clamp(1, MEDIA_PAGE_MAX);
        self.catalogue.read_database(db, token, |connection| {
            let sql = "/*d3b*/SELECT file_id, sha256, size, type, slot FROM sqlite_d3b_media WHERE file_id > ? \
                       ORDER BY file_id LIMIT ?";
            let read = |row: &Row<'_>| Ok(media_of(row, connection.id)?.0);
            let mut media = connection.list(sql, params![after.unwrap_or_default(), limit + 1], read)?;
            let next = end_page(&mut media, limit).map(|last| last.file_id.clone());
            Ok(MediaList { media, next })
        })
    }

    /// Looks up the stored request for an idempotency key. If the database did not exist when the key was used, the
    /// request is in the catalogue, like the catalogue changes of that name.
    ///
    /// # Errors
    ///
    /// Fails if a database cannot be read.
    pub fn request(
        &self,
        db: &DatabaseName,
        key: &IdempotencyKey,
        token: &CancelToken,
    ) -> Result<Option<StoredRequest>, Rejection> {
        self.scoped_request(db, db, None, key, token)
    }

    /// Like [`Self::request`], for an operation's [database](d3b::Operation::database) and [scope](d3b::Operation::key_scope).
    /// The catalogue's own scope includes the access changes of `account`.
    ///
    /// # Errors
    ///
    /// Fails if a database cannot be read.
    pub fn scoped_request(
        &self,
        db: &DatabaseName,
        scope: &DatabaseName,
        account: Option<&AccountName>,
        key: &IdempotencyKey,
        token: &CancelToken,
    ) -> Result<Option<StoredRequest>, Rejection> {
        self.find_request(db, token, |connection, id| {
            // A retry that has found no database must not hide an execution.
            if id == DatabaseId::catalogue()
                && let Some(dropped) = inheritance::find_dropped(connection, db, key)?
            {
                return Ok(Some(dropped));
            }
            let created = connection.value("/*d3b*/SELECT created_slot FROM sqlite_d3b_state", [])?;
            if let Some(account) = account.filter(|_| scope.is_catalogue())
                && let Some(own) =
                    requests::find(connection, Slot(created), &requests::account_key(account, key.as_str()))?
            {
                return Ok(Some(own));
            }
            Ok(requests::find(connection, Slot(created), &requests::scoped_key(id, scope, key.as_str()))?)
        })
    }

    /// Returns the idempotency key of the latest successful write whose key starts with `prefix`.
    ///
    /// # Errors
    ///
    /// Fails if a database cannot be read.
    pub fn latest_key(
        &self,
        db: &DatabaseName,
        prefix: &str,
        token: &CancelToken,
    ) -> Result<Option<String>, Rejection> {
        self.find_request(db, token, |connection, id| {
            // Keys are printable ASCII until they are released. The unary plus makes SQLite use their index.
            let sql = "/*d3b*/SELECT ?2 || substr(key, length(?1) + 1) FROM sqlite_d3b_requests \
                       WHERE key >= ?1 AND key < ?1 || char(127) AND code = 'ok' AND NOT instr(key, char(10)) \
                       ORDER BY +slot DESC LIMIT 1";
            Ok(connection.find(sql, [&requests::scoped_key(id, db, prefix), prefix], |row| row.get(0))?)
        })
    }

    /// Returns the outcome code at a slot and the database's fingerprint after it, or `None` if the slot is not recent
    /// and has no stored idempotency key.
    ///
    /// # Errors
    ///
    /// Fails if a database cannot be read.
    pub fn outcome_at(&self, db: &DatabaseName, slot: Slot) -> Result<Option<(String, Fingerprint)>, Rejection> {
        if let Some((code, state)) = self.outcomes.at(slot) {
            return Ok(Some((code.to_owned(), Fingerprint(state.fingerprint))));
        }
        self.find_request(db, &CancelToken::detached(), |connection, _| {
            let sql = "/*d3b*/SELECT code, fingerprint FROM sqlite_d3b_requests WHERE slot = ?";
            Ok(connection.find(sql, [slot.0], |row| Ok((row.get(0)?, row.get(1)?)))?)
        })
    }

    /// Fills in the token generation, quota and activity of each database.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn complete(&self, databases: &mut [DatabaseInfo]) -> Result<(), Rejection> {
        self.pool.read_catalogue(|catalogue| {
            catalogue.snapshot(|catalogue| {
                for info in databases.iter_mut().filter(|info| info.name != DatabaseName::CATALOGUE) {
                    info.token_generation = released::generation(catalogue, &info.name, END)?;
                    info.usage.quota = quotas::current(catalogue, d3b::api::limits::LimitKind::Size, &info.name)?.0;
                    info.usage = info.id.parse().map_or(info.usage, |id| self.with_activity(id, info.usage));
                }
                Ok(())
            })
        })
    }

    /// Returns the few databases that have recently used the most CPU time. Only their activity is filled in.
    #[must_use]
    pub fn busiest(&self) -> Vec<(DatabaseName, Usage)> {
        let describe = |id| Some((self.catalogue.name_of(id)?, self.with_activity(id, Usage::default())));
        self.pool.activity.busiest(Instant::now()).into_iter().filter_map(describe).collect()
    }

    /// Returns the `limit` statements that rank highest on this replica, in the databases named `only`, or else in all.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn statements(
        &self,
        only: Option<&[DatabaseName]>,
        order: StatementOrder,
        limit: u32,
    ) -> Result<Vec<StatementStatistics>, Rejection> {
        let mut names = HashMap::new();
        for name in only.unwrap_or_default() {
            names.extend(self.catalogue.resolve(name)?.map(|id| (id, Some(name.clone()))));
        }
        let ids: Vec<DatabaseId> = names.keys().copied().collect();
        let mut listed = self.pool.activity.statements(only.map(|_| &ids[..]));
        order.rank(&mut listed, limit, |it| it.totals);
        let described = listed.into_iter().filter_map(|it| {
            let db = names.entry(it.database).or_insert_with(|| self.catalogue.name_of(it.database)).as_ref()?;
            Some(StatementStatistics {
                db: db.as_str().to_owned(),
                statement: it.statement.to_string(),
                totals: it.totals,
            })
        });
        Ok(described.collect())
    }

    fn with_activity(&self, id: DatabaseId, usage: Usage) -> Usage {
        let counts = self.pool.activity.of(id);
        Usage { reads: counts.reads, writes: counts.writes, cpu_us: counts.cpu_ns / 1_000, ..usage }
    }

    /// Reads all idempotency keys and stored results of a database, which verifies their pages. Returns the disk space that
    /// rewriting the keys takes, in bytes.
    ///
    /// # Errors
    ///
    /// Fails with `database-fenced` if one is corrupt.
    pub fn check_requests(&self, db: &DatabaseName, token: &CancelToken) -> Result<u64, Rejection> {
        // Overflow pages are only freed. The others are written twice: to a WAL and to their file.
        let sql = "/*d3b*/SELECT 2 * coalesce(sum(? + 2 * octet_length(key) + min(octet_length(result || fingerprint), \
                   4096)), 0) FROM sqlite_d3b_requests";
        self.catalogue
            .read_database(db, token, |connection| Ok(connection.value(sql, [inheritance::KEY_OVERHEAD_BYTES])?))
    }

    /// Records whether an entry has left its database with the maximum number of idempotency keys.
    pub(crate) fn note_keys(&self, database: &Database, entry: Entry<'_>) {
        if database.key_space.keys >= space::keys_max(entry.quota) {
            lock(&self.with_many_keys).insert(entry.keyed.operation.database());
        }
    }

    /// Whether [`Self::check_key_space`] may fail. Does not block.
    #[must_use]
    pub fn has_many_keys(&self, db: &DatabaseName) -> bool {
        lock(&self.with_many_keys).contains(db)
    }

    /// Checks that a database can store another idempotency key at log time `time_ms`. Deletions and aborts get a margin,
    /// so that a full database can still be cleaned up.
    ///
    /// # Errors
    ///
    /// Fails with `overloaded` if it cannot, or if it cannot be read.
    pub fn check_key_space(
        &self,
        db: &DatabaseName,
        is_deletion: bool,
        time_ms: u64,
        token: &CancelToken,
    ) -> Result<(), Rejection> {
        let (quota, _) = self.catalogue.quota(db)?;
        let keys = if is_deletion { space::keys_max_for_deletions(quota) } else { space::keys_max(quota) };
        match self.catalogue.read_database(db, token, |connection| Ok(requests::is_full(connection, keys, time_ms)?)) {
            Ok(true) => {
                let detail = format!("database {db} has stored the {keys} idempotency keys that its quota allows");
                Err(Rejection::new(Code::Overloaded, detail).with_hint(
                    "keys are removed after 27 hours; wait, or ask an admin to raise the quota; commits, scripts, media \
                     changes and d3bctl's writes always store a key",
                ))
            }
            Err(rejection) if rejection.code != Code::DatabaseNotFound => Err(rejection),
            // Other writes may still have to be refused.
            Ok(false) if is_deletion => Ok(()),
            Ok(false) | Err(_) => {
                lock(&self.with_many_keys).remove(db);
                Ok(())
            }
        }
    }

    /// Looks for a request in a database, then in the catalogue. Fails with `db-not-found` after a concurrent rename.
    fn find_request<T>(
        &self,
        db: &DatabaseName,
        token: &CancelToken,
        find: impl Fn(&ReadConnection, DatabaseId) -> Result<Option<T>, OperationError>,
    ) -> Result<Option<T>, Rejection> {
        for (id, named) in self.catalogue.origin(db)?.into_iter().chain([(DatabaseId::catalogue(), Slot::ZERO)]) {
            let found = self.pool.read(id, token, |connection| {
                let found = find(connection, id)?;
                connection.slot_if_named(named).map(|_| found)
            })?;
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }
}

/// Shortens a listing to `limit` items. Returns the last one if more follow.
fn end_page<T>(items: &mut Vec<T>, limit: u32) -> Option<&T> {
    let has_more = items.len() > limit as usize;
    items.truncate(limit as usize);
    items.last().filter(|_| has_more)
}

fn read_summary(connection: &mut ReadConnection) -> Result<Watermark, OperationError> {
    connection.snapshot(|connection| {
        let (slot, fingerprint) = connection.state()?;
        Ok(Watermark { slot, fingerprint, summary: Some(Summary::read(connection.connection())?) })
    })
}

/// Adds the details that come from the database itself.
fn complete(info: DatabaseInfo, watermark: Watermark) -> DatabaseInfo {
    let Watermark { slot, fingerprint, summary: Some(summary) } = watermark else { return info };
    let Summary { size, media, bytes, media_bytes } = summary;
    let usage = Usage { bytes, media_bytes, ..info.usage };
    let position = info.id.parse().map_or(slot.0, |id: DatabaseId| id.offset().position(slot).0);
    DatabaseInfo { size, slot: slot.0, position, fingerprint: fingerprint.to_string(), media, usage, ..info }
}

/// Reads a row with the columns name, id, owner and created.
fn info_of(row: &Row<'_>) -> rusqlite::Result<DatabaseInfo> {
    let text = |column| Ok::<_, rusqlite::Error>(row.get::<_, Option<String>>(column)?.unwrap_or_default());
    Ok(DatabaseInfo {
        name: row.get(0)?,
        id: text(1)?,
        owner: text(2)?,
        created: row.get(3)?,
        ..DatabaseInfo::default()
    })
}

fn media_of(row: &Row<'_>, database: DatabaseId) -> rusqlite::Result<(MediaInfo, Digest)> {
    let digest = Digest(row.get(1)?);
    let info = MediaInfo {
        file_id: row.get(0)?,
        size: row.get(2)?,
        sha256: digest.to_string(),
        r#type: row.get(3)?,
        slot: database.offset().position(Slot(row.get(4)?)).0,
    };
    Ok((info, digest))
}
