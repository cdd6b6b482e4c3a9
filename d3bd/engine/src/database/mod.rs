//! A database that is open for writing: its connection, its transaction and its internal tables.
//!
//! Only the engine writes to a database, through a single connection. d3b's metadata is stored in the same file, in
//! tables hidden from users, and commits in the same transaction as the effects it describes. After a crash, the file
//! itself therefore records the last applied slot.

pub(crate) mod apply;
pub(crate) mod changes;
pub(crate) mod fingerprint;
pub(crate) mod keys;
pub(crate) mod media;
pub(crate) mod rows;
pub(crate) mod script;
pub(crate) mod settings;
pub(crate) mod size;
pub(crate) mod sql;
pub(crate) mod storage;

use std::cell::Cell;
use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use d3b::entry::{WriteBudget, WriteLimits};
use d3b::sql::pragma::{PRAGMAS, PragmaRule};
use d3b::{Counters, DatabaseId, Slot, mutant};
use d3b_sqlite::error::{OperationError, is_full, split_error, sqlite_failure};
use d3b_sqlite::guard::{Guard, Mode, Restriction};
use d3b_sqlite::heap::Retained;
use d3b_sqlite::limits::{self, Meter, READ_VALUE_BYTES_MAX, steps_max, value_bytes_max};
use d3b_sqlite::prepare::Admission;
use d3b_sqlite::text;
use d3b_sqlite::{commit_check, connection, counters, metered, modules, pages, quick, records, vfs, wal};
use rusqlite::config::DbConfig;
use rusqlite::limits::Limit;
use rusqlite::{CachedStatement, Connection, OptionalExtension, ffi, params};

use crate::database::changes::changed_rows;
use crate::database::fingerprint::{Fingerprint, Indexes, Recorder};
use crate::database::keys::space::KeySpace;
use crate::database::settings::Settings;
use crate::database::size::{Growth, Size};
use crate::database::sql::{rowids, shadow_tables, temporary};
use crate::database::storage::files;
use crate::error::DatabaseError;
use crate::mutants;
pub use rows::InternalSql;
use storage::summary::Summary;
use storage::watermarks::Watermarks;

/// Format version of the internal tables.
const FORMAT: u32 = 1;

/// d3b's internal tables, present in every database file including the catalogue. A SQLite patch hides them from user
/// statements.
///
/// * `sqlite_d3b_state` has one row. `slot` is the last slot applied to the database, `created_slot` the slot that created
///   it, `named_slot` the slot that gave it its name, and `fingerprint` its fingerprint after `slot`.
///   Then follow its [`Size`] and [`KeySpace`]. The row fits in a page, so where a replica commits does not change the page layout.
/// * `sqlite_d3b_settings` holds the [`Settings`], once they have been changed.
/// * `sqlite_d3b_reservations` holds the [reserved rowids](rowids), if there are any.
/// * `sqlite_d3b_requests` stores the outcome for each idempotency key, see [`crate::database::keys::requests`]. `code` is
///   `ok` or the rejection code, and `fingerprint` is the database's fingerprint after that slot. `imported` is the slot
///   at which the key was [inherited](inheritance), if it was. Between `foreign_from` and `foreign_until`, the key belonged to
///   another name.
/// * `sqlite_d3b_media` lists the media files with their blob digests.
/// * `sqlite_d3b_changes` is the change feed, if enabled, see [`crate::database::changes`].
const TABLES: &str = "
    CREATE TABLE sqlite_d3b_state(
        id INTEGER PRIMARY KEY CHECK(id = 1),
        format INTEGER NOT NULL,
        database TEXT NOT NULL,
        created_slot INTEGER NOT NULL,
        named_slot INTEGER NOT NULL,
        slot INTEGER NOT NULL,
        fingerprint BLOB NOT NULL,
        row_bytes INTEGER NOT NULL DEFAULT 0,
        schema_bytes INTEGER NOT NULL DEFAULT 0,
        media_bytes INTEGER NOT NULL DEFAULT 0,
        admitted_bytes INTEGER NOT NULL DEFAULT 0,
        keys INTEGER NOT NULL DEFAULT 0,
        result_bytes INTEGER NOT NULL DEFAULT 0,
        results_after INTEGER NOT NULL DEFAULT 0
    );
    CREATE TABLE sqlite_d3b_settings(id INTEGER PRIMARY KEY CHECK(id = 1), settings BLOB NOT NULL);
    CREATE TABLE sqlite_d3b_reservations(id INTEGER PRIMARY KEY CHECK(id = 1), reservations BLOB NOT NULL);
    CREATE TABLE sqlite_d3b_requests(
        slot INTEGER PRIMARY KEY,
        key TEXT NOT NULL UNIQUE,
        request BLOB NOT NULL,
        time_ms INTEGER NOT NULL,
        code TEXT NOT NULL,
        result BLOB NOT NULL,
        fingerprint BLOB NOT NULL,
        imported INTEGER,
        foreign_from INTEGER,
        foreign_until INTEGER
    );
    CREATE TABLE sqlite_d3b_media(
        file_id TEXT PRIMARY KEY,
        sha256 BLOB NOT NULL,
        size INTEGER NOT NULL,
        type TEXT NOT NULL,
        slot INTEGER NOT NULL
    ) WITHOUT ROWID;
    CREATE TABLE sqlite_d3b_changes(
        slot INTEGER PRIMARY KEY,
        time_ms INTEGER NOT NULL,
        account TEXT,
        total INTEGER NOT NULL,
        changes BLOB NOT NULL
    );
";

/// The reason for which a database without a file is fenced.
pub(crate) const FILE_MISSING: &str = "its file is missing";

/// Capacity of each connection's prepared statement cache.
const STATEMENTS_MAX: usize = 256;

/// A commit counts at most this many media files. If there are more, the next listing counts them.
const MEDIA_COUNTED_MAX: u64 = 1_000;

/// Divides the step limit for SQL on the catalogue, because that blocks later catalogue changes.
const CATALOGUE_STEPS_DIVISOR: u64 = 50;

/// The row of `sqlite_d3b_state`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct State {
    /// The slot that created the database.
    pub created: Slot,
    /// The slot that created or last renamed it.
    pub named: Slot,
    /// The last slot applied to the database.
    pub slot: Slot,
    /// The fingerprint after `slot`.
    pub fingerprint: Fingerprint,
}

/// A database that is open for writing.
pub(crate) struct Database {
    pub id: DatabaseId,
    connection: Connection,
    pub guard: Guard,
    pub recorder: Recorder,
    /// The state that the open transaction will commit.
    pub state: State,
    /// The last committed state.
    committed: State,
    /// Raised on every commit; `None` for a private copy.
    watermarks: Option<Arc<Watermarks>>,
    /// Set together with `watermarks`.
    file: Option<wal::FileIdentity>,
    /// Number of media files, or `None` if the next commit must count them. [`u64::MAX`] means too many to count.
    media_count: Cell<Option<u64>>,
    /// Whether this struct has started a transaction that it has not committed or rolled back.
    in_transaction: bool,
    admission: Admission,
    /// Whether the current operation ran a statement that may have changed the schema.
    pub touched_schema: bool,
    /// The memory that operations have left on the connection.
    pub retained: Retained,
    /// Whether the temp schema may have been written since it was last [discarded](temporary::discard).
    pub has_temporary: bool,
    /// Whether the database has virtual tables; `None` if not cached.
    has_virtual: Option<bool>,
    /// Indexes whose collation is missing. Valid whenever `has_virtual` is cached.
    unordered_indexes: Vec<d3b_sqlite::missing::UnorderedIndex>,
    /// The current [`Size::schema`]. Valid whenever `has_virtual` is cached.
    schema_bytes: i64,
    /// Cache for [`Database::indexes`].
    indexes: Option<Indexes>,
    /// Cached columns of the tables with captured changes. Cleared on schema changes.
    changed_columns: HashMap<String, changed_rows::ChangedTable>,
    /// The lowercased names of shadow tables, as of the last [`Database::load_schema`].
    shadow_tables: HashSet<String>,
    /// Whether the change feed is enabled, see [`crate::database::changes`].
    pub keeps_changes: bool,
    pub settings: Settings,
    pub reservations: rowids::Reservations,
    /// The logical size that the open transaction will commit. Always zero for the catalogue.
    pub size: Size,
    /// Likewise for its idempotency keys.
    pub key_space: KeySpace,
    /// The page count at the start of the open transaction.
    pages_before: u32,
    pub growth: Growth,
    /// Whether the WAL may end in many dead frames, of a rejected operation or an earlier burst of writes. The next commit
    /// trims them.
    pub has_long_tail: bool,
    /// Whether the running entry may have been acknowledged before, so that it should not fail on a slower machine.
    pub is_reapplying: bool,
    /// No idempotency key expires before this log time, in milliseconds; `None` if unknown.
    pub keys_expire_at: Option<u64>,
}

impl quick::Guarded for Database {
    fn guarded(&self) -> (&Connection, &Guard) {
        (&self.connection, &self.guard)
    }
}

/// Work on the whole schema, for which SQLite counts no steps.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SchemaWork {
    /// d3b reads the text, as it does around every statement that may change it.
    Scan,
    /// SQLite loads it again.
    Parse,
}

/// Restrictions on user SQL in the catalogue.
pub(crate) fn catalogue_restriction() -> Restriction {
    Restriction {
        steps_max: steps_max() / CATALOGUE_STEPS_DIVISOR,
        one_table: "users",
        whole_rows: "tables",
        denial_message: "the catalogue only allows inserting or deleting rows of tables, together with a file",
    }
}

pub(crate) fn path(directory: &Path, id: DatabaseId) -> PathBuf {
    directory.join(format!("{id}.sqlite3"))
}

/// Creates d3b's internal tables in a database file that does not have them yet.
pub(crate) fn create_tables(
    connection: &Connection,
    id: DatabaseId,
    created: Slot,
    fingerprint: Fingerprint,
) -> rusqlite::Result<()> {
    let version: i32 = connection.query_row("PRAGMA schema_version", [], |row| row.get(0))?;
    create_reserved(connection, &format!("{TABLES} PRAGMA schema_version={version}"))?;
    let sql = "INSERT INTO sqlite_d3b_state(id, format, database, created_slot, named_slot, slot, fingerprint) \
               VALUES(1, ?1, ?2, ?3, ?3, ?3, ?4)";
    connection.execute(sql, params![FORMAT, id.to_string(), created.0, fingerprint]).map(drop)
}

/// Creates tables with names that SQLite reserves for itself.
pub(crate) fn create_reserved(connection: &Connection, tables: &str) -> rusqlite::Result<()> {
    with_writable_schema(connection, || connection.execute_batch(tables))
}

/// Lets `write` edit `sqlite_schema` and set the schema version. It must not run user SQL.
fn with_writable_schema(connection: &Connection, write: impl FnOnce() -> rusqlite::Result<()>) -> rusqlite::Result<()> {
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, false)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_WRITABLE_SCHEMA, true)?;
    let written = write();
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_WRITABLE_SCHEMA, false)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true).and(written)
}

/// Whether a schema object exactly matches one of [`TABLES`], or is an automatic index on one.
pub(crate) fn is_own(table: &str, sql: &str) -> bool {
    let definitions = || TABLES.split(';').map(str::trim);
    let start = format!("CREATE TABLE {table}(");
    definitions().any(|made| made.starts_with(&start)) && (sql.is_empty() || definitions().any(|made| made == sql))
}

/// Reads `sqlite_d3b_state` and checks that the file belongs to database `id`.
pub(crate) fn read_state(connection: &Connection, id: DatabaseId) -> Result<State, DatabaseError> {
    let sql = "SELECT format, database, created_slot, named_slot, slot, fingerprint FROM sqlite_d3b_state";
    let read = |row: &rusqlite::Row<'_>| {
        let (format, database, created, named, slot, fingerprint): (u32, String, _, _, _, _) = row.try_into()?;
        Ok((format, database, State { created: Slot(created), named: Slot(named), slot: Slot(slot), fingerprint }))
    };
    let reason = match connection.query_row(sql, [], read).optional()? {
        None => "its sqlite_d3b_state row is missing".to_owned(),
        Some((FORMAT, database, state)) if database == id.to_string() => return Ok(state),
        Some((FORMAT, database, _)) => format!("its file belongs to database {database}"),
        Some((format, ..)) => format!("its file has format {format}, but this build supports format {FORMAT}"),
    };
    Err(DatabaseError::corrupt(reason))
}

impl InternalSql for Database {
    fn own(&self, sql: &str) -> rusqlite::Result<CachedStatement<'_>> {
        self.connection().own(sql)
    }
}

impl Database {
    /// Opens the file of an existing database.
    ///
    /// # Errors
    ///
    /// Returns [`DatabaseError::Corrupt`] if the file is missing. Also fails if it cannot be opened or its state cannot
    /// be read.
    pub fn open(path: &Path, id: DatabaseId) -> Result<Database, DatabaseError> {
        if !path.exists() {
            return Err(DatabaseError::corrupt(FILE_MISSING));
        }
        let (connection, guard) = connection::open_writer(path)?;
        Database::with(connection, guard, id)
    }

    /// Wraps a connection that is open for writing.
    ///
    /// # Errors
    ///
    /// Fails if the database state cannot be read or the connection cannot be configured.
    pub fn with(connection: Connection, guard: Guard, id: DatabaseId) -> Result<Database, DatabaseError> {
        connection.set_prepared_statement_cache_capacity(STATEMENTS_MAX);
        if id == DatabaseId::catalogue() {
            guard.restrict(catalogue_restriction());
        }
        let state = read_state(&connection, id)?;
        commit_check::register(&connection)?;
        let recorder = Recorder::attach(&connection);
        let mut database = Database {
            id,
            connection,
            guard,
            recorder,
            state,
            committed: state,
            watermarks: None,
            file: None,
            media_count: Cell::new(None),
            in_transaction: false,
            admission: Admission::default(),
            touched_schema: false,
            retained: Retained::default(),
            has_temporary: false,
            has_virtual: None,
            unordered_indexes: Vec::new(),
            schema_bytes: 0,
            indexes: None,
            changed_columns: HashMap::new(),
            shadow_tables: HashSet::new(),
            keeps_changes: false,
            settings: Settings::default(),
            reservations: Arc::default(),
            size: Size::default(),
            key_space: KeySpace::default(),
            pages_before: 0,
            growth: Growth::default(),
            has_long_tail: false,
            is_reapplying: false,
            keys_expire_at: None,
        };
        database.keeps_changes = database.read_change_feed_enabled()?;
        database.reload_state()?;
        Ok(database)
    }

    /// Closes the database without a WAL checkpoint, which would cost two syncs. The next connection reuses the WAL.
    pub fn close_quickly(self) {
        let setting = DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE;
        if let Err(error) = self.connection.set_db_config(setting, true) {
            tracing::debug!(database = %self.id, %error, "failed to disable checkpoint on close");
        }
    }

    /// Closes the database after a disk-full error.
    pub fn close_full(self) {
        self.trim_log();
        self.close_quickly();
    }

    /// Rolls back SQLite's transaction, unless it has already ended. The in-memory state is not reset.
    fn abort(&self) -> rusqlite::Result<()> {
        if self.connection.is_autocommit() { Ok(()) } else { self.run_own("/*d3b*/ROLLBACK") }
    }

    /// Rolls back the open transaction, and frees the WAL's space after the last commit. A failure only wastes that space.
    /// It takes no lock, so no other connection may commit in the meantime.
    fn trim_log(&self) {
        let trim = || -> Result<(), Box<dyn std::error::Error>> {
            self.abort()?;
            let frames: u64 = self.own("/*d3b*/PRAGMA wal_checkpoint(NOOP)")?.query_row([], |row| row.get(1))?;
            let page: u64 = self.value("/*d3b*/PRAGMA page_size", [])?;
            let Some(path) = self.connection.path() else { return Ok(()) };
            Ok(wal::trim(&wal::log_path(Path::new(path)), frames, page)?)
        };
        if let Err(error) = trim() {
            tracing::debug!(database = %self.id, %error, "failed to trim the WAL");
        }
    }

    /// Returns the underlying connection, with internal permissions.
    pub fn connection(&self) -> &Connection {
        self.guard.set(Mode::Internal);
        &self.connection
    }

    /// Reads whether the change feed is enabled.
    fn read_change_feed_enabled(&self) -> rusqlite::Result<bool> {
        self.own("/*d3b*/SELECT 1 FROM sqlite_d3b_changes")?.exists([])
    }

    /// Runs an internal statement that takes no parameters and returns no rows.
    ///
    /// # Errors
    ///
    /// Fails if SQLite cannot prepare or execute the statement.
    pub fn run_own(&self, sql: &str) -> rusqlite::Result<()> {
        self.own(sql)?.execute([]).map(|_| ())
    }

    /// Starts a transaction, unless one is open.
    ///
    /// # Errors
    ///
    /// Fails if SQLite cannot start the transaction.
    pub fn begin(&mut self) -> rusqlite::Result<()> {
        if !self.in_transaction {
            debug_assert_eq!(self.state, self.committed, "the state may only change inside a transaction");
            self.run_own("/*d3b*/BEGIN IMMEDIATE")?;
            self.in_transaction = true;
            self.pages_before = pages::count(&self.connection);
            self.run_own(commit_check::JOIN)?;
        }
        Ok(())
    }

    /// The number of pages by which the open transaction has grown the database.
    pub fn added_pages(&self) -> u32 {
        pages::count(&self.connection).saturating_sub(self.pages_before)
    }

    /// Writes `state` to `sqlite_d3b_state` and commits the open transaction, if there is one.
    ///
    /// # Errors
    ///
    /// Fails if the operation was preempted, or if the commit or an fsync fails.
    pub fn commit(&mut self) -> rusqlite::Result<()> {
        if !self.in_transaction {
            return Ok(());
        }
        if self.guard.has_preempted() {
            return Err(sqlite_failure(ffi::SQLITE_INTERRUPT, None));
        }
        assert!(!self.has_ended(), "the slot must not be stored after SQLite has rolled back its effects");
        assert!(self.committed.slot <= self.state.slot, "a commit must not lower the slot");
        if self.file.is_some() && self.media_count.get().is_none() {
            let sql = "/*d3b*/SELECT count(*) FROM (SELECT 1 FROM sqlite_d3b_media LIMIT ?)";
            let count: u64 = self.value(sql, [MEDIA_COUNTED_MAX])?;
            self.media_count.set(Some(if count < MEDIA_COUNTED_MAX { count } else { u64::MAX }));
        }
        let keys_late = mutant!(KeysOutsideTransaction);
        if keys_late {
            mutants::stash_keys(self.connection(), self.committed.slot)?;
        }
        let slot_late = mutant!(AppliedSlotOutsideTransaction);
        if slot_late {
            self.run_own("/*d3b*/COMMIT")?;
        }
        let Size { rows, schema, media, admitted } = self.size;
        let KeySpace { keys, result_bytes, results_after } = self.key_space;
        let State { slot, fingerprint, .. } = self.state;
        let sql = "/*d3b*/UPDATE sqlite_d3b_state SET slot = ?, fingerprint = ?, \
                   row_bytes = ?, schema_bytes = ?, media_bytes = ?, admitted_bytes = ?, \
                   keys = ?, result_bytes = ?, results_after = ?";
        let row = params![slot.0, fingerprint, rows, schema, media, admitted, keys, result_bytes, results_after];
        self.own(sql)?.execute(row)?;
        if !slot_late {
            self.run_own("/*d3b*/COMMIT")?;
        }
        self.check_syncs()?;
        if keys_late {
            mutants::restore_keys(&self.connection)?;
        }
        debug_assert!(self.connection.is_autocommit(), "the watermark must only cover committed state");
        self.in_transaction = false;
        self.committed = self.state;
        if let Some(watermarks) = &self.watermarks {
            let size = self.file.and_then(wal::checkpointed_bytes).filter(|size| *size > 0);
            let media = self.media_count.get().filter(|count| *count < u64::MAX);
            let bytes = self.size.rows.saturating_add(self.size.schema).max(0).unsigned_abs();
            let media_bytes = self.size.media.max(0).unsigned_abs();
            let summary = size.zip(media).map(|(size, media)| Summary { size, media, bytes, media_bytes });
            watermarks.raise(self.id, self.state, summary);
        }
        if std::mem::take(&mut self.has_long_tail) {
            self.trim_log();
        }
        Ok(())
    }

    /// Writes replica-local state, which belongs to no entry, in a separate transaction.
    ///
    /// # Errors
    ///
    /// Fails if `write` fails, or if the transaction cannot be started, committed or synced.
    pub fn write_locally(&self, write: impl FnOnce() -> rusqlite::Result<()>) -> rusqlite::Result<()> {
        debug_assert!(!self.in_transaction, "local state must not commit together with an entry");
        self.run_own("/*d3b*/BEGIN IMMEDIATE")?;
        if let Err(error) = write().and_then(|()| self.run_own("/*d3b*/COMMIT")) {
            self.abort()?;
            return Err(error);
        }
        self.check_syncs()
    }

    /// # Errors
    ///
    /// Fails if a sync has failed on this connection since the last check, which SQLite does not always report.
    pub fn check_syncs(&self) -> rusqlite::Result<()> {
        vfs::check_syncs(&self.connection)
    }

    /// A meter for one operation. `limits` replace the defaults.
    pub fn meter(&self, limits: Option<WriteLimits>, budget: Option<WriteBudget>) -> Meter {
        Meter::write(&self.connection, &self.guard, limits, budget)
    }

    pub fn in_transaction(&self) -> bool {
        self.in_transaction
    }

    /// Whether SQLite has automatically rolled back the open transaction.
    pub fn has_ended(&self) -> bool {
        self.in_transaction && self.connection.is_autocommit()
    }

    /// Resets in-memory state after SQLite has rolled back the transaction.
    ///
    /// # Errors
    ///
    /// Fails if the schema or the change feed setting cannot be reloaded.
    pub fn forget_transaction(&mut self) -> rusqlite::Result<()> {
        debug_assert!(self.connection.is_autocommit(), "SQLite has ended the transaction");
        self.in_transaction = false;
        self.state = self.committed;
        self.keys_expire_at = None;
        self.recorder.discard();
        modules::take_connected(&self.connection);
        temporary::discard(self)?;
        self.reload_schema()?;
        self.keeps_changes = self.read_change_feed_enabled()?;
        self.reload_state()
    }

    /// Rolls back the open transaction, which must not have changed the schema.
    ///
    /// # Errors
    ///
    /// Fails if SQLite cannot roll back.
    pub fn roll_back(&mut self) -> rusqlite::Result<()> {
        self.abort()?;
        self.in_transaction = false;
        self.recorder.discard();
        if modules::take_connected(&self.connection) {
            self.disconnect_modules();
        }
        self.end_operation()
    }

    /// Reloads the mutable columns of `sqlite_d3b_state`. The open transaction, if any, must not have applied an entry.
    ///
    /// # Errors
    ///
    /// Fails if the row cannot be read.
    pub fn reload_state(&mut self) -> rusqlite::Result<()> {
        debug_assert_eq!(self.state, self.committed, "reloading would forget an applied entry");
        let sql = "/*d3b*/SELECT slot, fingerprint, (SELECT settings FROM sqlite_d3b_settings), \
                   (SELECT reservations FROM sqlite_d3b_reservations), \
                   row_bytes, schema_bytes, media_bytes, admitted_bytes, named_slot, keys, result_bytes, results_after \
                   FROM sqlite_d3b_state";
        let (state, settings, reservations, size, key_space) = self.own(sql)?.query_row([], |row| {
            let reservations = row.get_ref(3)?.as_blob_or_null()?.map(postcard::from_bytes).transpose();
            let reservations = reservations.map_err(|_| sqlite_failure(ffi::SQLITE_CORRUPT, None))?;
            let state =
                State { slot: Slot(row.get(0)?), fingerprint: row.get(1)?, named: Slot(row.get(8)?), ..self.state };
            let size = Size { rows: row.get(4)?, schema: row.get(5)?, media: row.get(6)?, admitted: row.get(7)? };
            let key_space = KeySpace { keys: row.get(9)?, result_bytes: row.get(10)?, results_after: row.get(11)? };
            Ok((state, Settings::decode(row.get_ref(2)?)?, reservations, size, key_space))
        })?;
        self.state = state;
        self.committed = state;
        self.settings = settings;
        self.size = size;
        self.key_space = key_space;
        self.reservations = Arc::new(reservations.unwrap_or_default());
        Ok(())
    }

    /// Sets `last_insert_rowid()`, `changes()` and `total_changes()` to the client's values, so they do not leak
    /// between clients.
    pub fn set_counters(&mut self, counters: Counters) {
        if !mutant!(ConnectionStateKept) {
            counters::set(&self.connection, counters);
        }
    }

    /// The connection's current `last_insert_rowid()`, `changes()` and `total_changes()`.
    pub fn counters(&self) -> Counters {
        counters::of(&self.connection)
    }

    /// # Errors
    ///
    /// Fails if SQLite rejects the length limit.
    pub fn begin_operation(&mut self) -> rusqlite::Result<()> {
        self.guard.begin_operation();
        self.growth = Growth::default();
        self.connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, value_bytes_max()).map(|_| ())
    }

    /// Ends an operation and resets its PRAGMAs. Also restores the length limit, because internal rows may be longer
    /// than user values.
    ///
    /// # Errors
    ///
    /// Fails if a PRAGMA or the length limit cannot be reset.
    pub fn end_operation(&mut self) -> rusqlite::Result<()> {
        self.guard.writable_schema.set(false);
        if self.guard.switched.take() {
            self.guard.set(Mode::Internal);
            for (name, _) in PRAGMAS.iter().filter(|it| it.1 == PragmaRule::Switch && it.0 != "foreign_keys") {
                self.connection.execute_batch(&format!("PRAGMA {name}=OFF"))?;
            }
        }
        self.connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, READ_VALUE_BYTES_MAX).map(|_| ())
    }

    /// Whether a deferred foreign key would make COMMIT fail now. The transaction stays open.
    ///
    /// # Errors
    ///
    /// Fails if COMMIT would fail for a reason local to this replica.
    pub fn has_deferred_violations(&self) -> rusqlite::Result<bool> {
        let violated = commit_check::violates_foreign_keys(|| self.run_own("/*d3b*/COMMIT"))?;
        Ok(violated && !mutant!(DeferredKeysUnchecked))
    }

    /// Splits the borrow into the parts needed to run a user statement.
    pub fn parts(&mut self) -> (&Connection, &Guard, &mut Admission) {
        (&self.connection, &self.guard, &mut self.admission)
    }

    /// Invalidates schema-dependent caches. Previously prepared statements would still work, but their errors and
    /// column names depend on when they were prepared, which differs between replicas.
    pub fn schema_changed(&mut self) {
        self.admission.clear();
        self.has_virtual = None;
        self.indexes = None;
        self.changed_columns.clear();
        self.connection.flush_prepared_statement_cache();
    }

    /// Reloads the schema, so that this connection's in-memory state matches that of a new process.
    ///
    /// SQLite's in-memory schema depends on history. ANALYZE and PRAGMA table_list visit tables in hash table order,
    /// which depends on dropped tables. Statistics stay in memory after a rollback or a later ANALYZE has removed them.
    /// Both affect row order, and therefore the rowids of new rows.
    ///
    /// # Errors
    ///
    /// Fails if SQLite cannot reset the schema.
    pub fn reload_schema(&mut self) -> rusqlite::Result<()> {
        self.schema_changed();
        if mutant!(SchemaKeptInMemory) {
            return Ok(());
        }
        self.connection().execute_batch("PRAGMA writable_schema=RESET")
    }

    /// Makes SQLite load the schema if a rollback or a reset has discarded it. Another replica may still have it, so this precedes an
    /// operation's limits.
    ///
    /// # Errors
    ///
    /// Fails if the schema cannot be loaded.
    pub fn parse_schema(&self) -> rusqlite::Result<()> {
        self.run_own("/*d3b*/SELECT 1 FROM sqlite_d3b_state WHERE 0")
    }

    /// Reloads the schema if operations have left much memory with it. Call it between operations.
    ///
    /// # Errors
    ///
    /// Same as [`Self::reload_schema`].
    pub fn shed_memory(&mut self) -> rusqlite::Result<()> {
        if self.retained.bytes() <= Retained::IDLE_BYTES_MAX {
            return Ok(());
        }
        self.retained = Retained::default();
        self.reload_schema()
    }

    /// Makes virtual tables flush their buffers, before a reload of the schema disconnects them. Unlike [`modules::sync`], this lets
    /// them continue to write in the transaction.
    ///
    /// # Errors
    ///
    /// Fails if the schema cannot be read or a virtual table fails to flush.
    pub fn flush_virtual_tables(&mut self) -> rusqlite::Result<()> {
        if self.has_virtual_tables()? {
            self.run_own("/*d3b*/SAVEPOINT sqlite_d3b_flush")?;
            self.run_own("/*d3b*/RELEASE sqlite_d3b_flush")?;
        }
        Ok(())
    }

    /// If the operation used a virtual table or created a temporary object, commits and discards that state. Returns
    /// whether it did.
    ///
    /// Module state affects rows that are written later. FTS5 caches its settings and the values last bound to its
    /// statements, and those statements count steps since they were prepared. Each operation must therefore start
    /// with fresh modules.
    ///
    /// # Errors
    ///
    /// Fails if the commit fails, or if the temp schema cannot be closed.
    pub fn discard_operation_state(&mut self) -> rusqlite::Result<bool> {
        let used_virtual = modules::take_connected(&self.connection) && !mutant!(ModulesKeptInMemory);
        if !used_virtual && !self.has_temporary {
            return Ok(false);
        }
        self.commit()?;
        temporary::discard(self)?;
        self.disconnect_modules();
        Ok(true)
    }

    /// Also forgets cached statements, because they keep their modules alive.
    fn disconnect_modules(&mut self) {
        self.admission.clear();
        modules::disconnect(&self.connection);
    }

    /// Whether the database has virtual tables.
    ///
    /// # Errors
    ///
    /// Fails if the schema cannot be read.
    pub fn has_virtual_tables(&mut self) -> rusqlite::Result<bool> {
        self.load_schema().map(|()| self.has_virtual == Some(true))
    }

    /// Whether a statement needs no other SQL around it, according to the caches. Does not block.
    pub fn is_plain(&self) -> bool {
        self.has_virtual == Some(false) && self.unordered_indexes.is_empty()
    }

    /// Fills the caches that describe the schema, unless they are valid.
    ///
    /// # Errors
    ///
    /// Fails if the schema cannot be read.
    pub fn load_schema(&mut self) -> rusqlite::Result<()> {
        // Another replica may have them cached, so the lookup must not count toward the operation's limits.
        if self.has_virtual.is_some() { Ok(()) } else { limits::apart(|| self.describe_schema()) }
    }

    fn describe_schema(&mut self) -> rusqlite::Result<()> {
        let sql = "/*d3b*/SELECT name, sql FROM sqlite_schema WHERE type = 'table' AND rootpage = 0";
        let tables = self.list(sql, [], |row| Ok((rows::text_at(row, 0)?, rows::text_at(row, 1)?)))?;
        let has_any = !tables.is_empty();
        self.shadow_tables = tables.iter().flat_map(|(name, create)| shadow_tables::names(name, create)).collect();
        self.unordered_indexes = d3b_sqlite::missing::unordered_indexes(&self.connection)?;
        self.schema_bytes = size::measure_schema(&self.connection)?;
        self.has_virtual = Some(has_any);
        Ok(())
    }

    /// Returns the index count of each table.
    ///
    /// # Errors
    ///
    /// Fails if the schema cannot be read.
    pub fn indexes(&mut self) -> rusqlite::Result<Indexes> {
        if let Some(known) = &self.indexes {
            return Ok(Arc::clone(known));
        }
        let sql = "/*d3b*/SELECT tbl_name, count(*) FROM sqlite_schema WHERE type = 'index' GROUP BY 1";
        let count = |row: &rusqlite::Row<'_>| Ok((row.get_ref(0)?.as_bytes()?.to_vec(), row.get(1)?));
        let counts = self.list(sql, [], count)?.into_iter().collect();
        Ok(Arc::clone(self.indexes.insert(Arc::new(counts))))
    }

    /// The schema text for the fingerprint: all user objects, plus `user_version` and `application_id`.
    ///
    /// # Errors
    ///
    /// Fails if the schema cannot be read.
    pub fn schema_text(&self) -> rusqlite::Result<String> {
        let user: i64 = self.value("/*d3b*/PRAGMA user_version", [])?;
        let application: i64 = self.value("/*d3b*/PRAGMA application_id", [])?;
        let mut text = format!("{user}\0{application}\0");
        let sql = "/*d3b*/SELECT type, name, tbl_name, coalesce(sql, '') FROM sqlite_schema ORDER BY rowid";
        let mut statement = self.own(sql)?;
        let mut rows = statement.query([])?;
        while let Some(row) = rows.next()? {
            if text::is_own_table(row.get_ref(2)?.as_bytes()?) {
                continue;
            }
            for column in 0..4 {
                text.push_str(&String::from_utf8_lossy(row.get_ref(column)?.as_bytes()?));
                text.push('\0');
            }
        }
        Ok(text)
    }

    /// Adds every row of a table to the effects of the current operation.
    ///
    /// # Errors
    ///
    /// Fails if the table cannot be read.
    pub fn record_rows(&self, table: &str) -> rusqlite::Result<()> {
        if mutant!(CreatedRowsOutsideChain) {
            return Ok(());
        }
        records::scan(self.connection(), table.as_bytes(), |chunk| {
            self.recorder.record("row", chunk.bytes);
            ControlFlow::Continue(())
        })
    }

    /// Charges steps to the operation, and ends it if it is over its limit or time slice. The progress handler does not fire
    /// for short statements.
    ///
    /// # Errors
    ///
    /// Returns `too-large`, or a local failure after a preemption.
    pub fn charge(&self, steps: u64) -> Result<(), OperationError> {
        if self.guard.charge(steps) {
            Ok(())
        } else {
            Err(self.guard.failure(sqlite_failure(ffi::SQLITE_INTERRUPT, None)))
        }
    }

    /// Charges for work that grows with the schema's text.
    ///
    /// # Errors
    ///
    /// Same as [`Database::charge`]. Also fails if the schema cannot be read.
    pub fn charge_schema(&mut self, work: SchemaWork) -> Result<(), OperationError> {
        self.load_schema()?;
        let bytes_per_step = match work {
            SchemaWork::Scan => 128,
            SchemaWork::Parse => 1,
        };
        self.charge(self.schema_bytes.unsigned_abs() / bytes_per_step)
    }

    /// # Errors
    ///
    /// Fails if the schema cannot be read.
    pub fn schema_version(&self) -> rusqlite::Result<i32> {
        self.value("/*d3b*/PRAGMA main.schema_version", [])
    }

    /// Rebuilds all indexes that the rows allow, unless that costs too much. The open transaction must be empty. It stays open, so
    /// that the indexes change together with the entry that needed it, or not at all.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read or written.
    pub fn reindex(&mut self) -> rusqlite::Result<()> {
        assert!(self.in_transaction && self.state == self.committed, "earlier entries must be committed");
        self.guard.set(Mode::Internal);
        let rebuilt = metered::run(&mut self.connection, || false, size::rebuild_all_indexes);
        self.guard.limit_steps(&mut self.connection)?;
        if split_error(rebuilt)?.is_ok() {
            return self.reload_state();
        }
        self.abort()?;
        self.forget_transaction()?;
        self.begin()
    }

    /// Checks all b-trees and records, without evaluating the schema.
    ///
    /// # Errors
    ///
    /// Fails if a page cannot be read.
    pub fn is_well_formed(&self) -> rusqlite::Result<bool> {
        Ok(storage::integrity::find_corruption(self.connection())?.is_none())
    }

    /// Runs a passive WAL checkpoint.
    ///
    /// # Errors
    ///
    /// Fails if SQLite reports an error during the checkpoint.
    pub fn checkpoint(&self) -> rusqlite::Result<()> {
        let checkpointed = self.own("/*d3b*/PRAGMA wal_checkpoint(PASSIVE)")?.query_row([], |_| Ok(()));
        // A failed sync belongs to this checkpoint, not to the next commit. Callers ignore some other errors.
        self.check_syncs().and(checkpointed)
    }

    /// Checkpoints and empties the WAL. Returns false if the disk is full, or a reader still needs the WAL after `wait`.
    ///
    /// # Errors
    ///
    /// Fails if the checkpoint or an fsync fails.
    pub fn truncate_wal(&self, wait: Duration) -> rusqlite::Result<bool> {
        self.connection.busy_timeout(wait)?;
        let is_busy = self.value::<bool>("/*d3b*/PRAGMA wal_checkpoint(TRUNCATE)", []);
        self.connection.busy_timeout(connection::BUSY_MAX)?;
        let is_busy = is_busy.or_else(|error| if is_full(&error) { Ok(true) } else { Err(error) })?;
        self.check_syncs().map(|()| !is_busy)
    }

    /// Recovers from a failed fsync: checkpoints the whole WAL, syncs the main file and truncates the WAL. Retrying the
    /// WAL fsync is not enough, because the kernel may have marked the unwritten pages as clean.
    ///
    /// # Errors
    ///
    /// Returns `SQLITE_BUSY` if a reader blocks the checkpoint. Also fails if the checkpoint or an fsync fails.
    pub fn flush(&self) -> rusqlite::Result<()> {
        debug_assert!(!self.in_transaction, "an open transaction would keep the WAL from being truncated");
        let is_busy: bool = self.value("/*d3b*/PRAGMA wal_checkpoint(TRUNCATE)", [])?;
        if is_busy {
            let message = "a long-running read is blocking recovery from a failed fsync";
            return Err(sqlite_failure(ffi::SQLITE_BUSY, Some(message.to_owned())));
        }
        self.check_syncs()?;
        let path = Path::new(self.connection.path().unwrap_or_default());
        files::sync_log(path).map_err(|error| sqlite_failure(ffi::SQLITE_IOERR_FSYNC, Some(error.to_string())))
    }

    /// Makes every commit run a WAL checkpoint.
    ///
    /// # Errors
    ///
    /// Fails if SQLite cannot change the setting.
    #[cfg(test)]
    pub fn checkpoint_on_every_commit(&self) -> rusqlite::Result<()> {
        self.own("/*d3b*/PRAGMA wal_autocheckpoint=1")?.query_row([], |_| Ok(()))
    }

    /// Enables or disables foreign key enforcement. No violations are pending between operations, so this is safe
    /// inside a transaction. A change expires all prepared statements, so each operation sets what it needs and leaves it.
    ///
    /// # Errors
    ///
    /// Fails if SQLite cannot change the setting.
    pub fn set_foreign_keys(&mut self, enforced: bool) -> rusqlite::Result<()> {
        let setting = DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY;
        if self.connection.db_config(setting)? != enforced {
            self.connection.set_db_config(setting, enforced)?;
        }
        Ok(())
    }

    /// Sets whether foreign keys are checked at the end of the operation instead of at each statement.
    ///
    /// # Errors
    ///
    /// Fails if SQLite cannot change the setting.
    pub fn defer_foreign_keys(&mut self, defer: bool) -> rusqlite::Result<()> {
        // Otherwise SQLite would re-prepare every cached statement on its first step.
        self.connection.flush_prepared_statement_cache();
        let sql = if defer { "PRAGMA defer_foreign_keys=ON" } else { "PRAGMA defer_foreign_keys=OFF" };
        self.connection().execute_batch(sql)
    }
}
