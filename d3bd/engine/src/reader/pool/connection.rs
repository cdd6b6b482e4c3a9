//! A read-only connection, used by one read at a time.

use std::collections::HashMap;
use std::path::Path;

use d3b::sql::Sql;
use d3b::{DatabaseId, Rejection, Slot};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::guard::{Guard, Mode};
use d3b_sqlite::prepare::{Admission, describe};
use d3b_sqlite::{checksum, connection, context, limits, missing, quick};
use rusqlite::{CachedStatement, Connection, FileControl, Statement};

use super::cancel_token::CancelToken;
use super::{filter_functions, renamed, timed_out};
use crate::database::InternalSql;
use crate::database::fingerprint::Fingerprint;
use crate::database::settings::Settings;
use crate::database::storage::watermarks::Watermarks;
use crate::error::DatabaseError;

/// Capacity of each connection's prepared statement cache.
const STATEMENTS_MAX: usize = 64;

/// Number of VDBE steps between deadline checks.
pub const STEPS_PER_CALL: i32 = 4_000;

/// A pooled connection to one database.
pub struct ReadConnection {
    pub id: DatabaseId,
    /// Its progress handler is [`quick::limit_steps`], except during a cancellable read.
    connection: Connection,
    guard: Guard,
    admission: Admission,
    /// Empty scratch copies of tables whose shapes were read, keyed by their CREATE TABLE statement.
    pub scratch_tables: HashMap<String, (Connection, Guard)>,
    /// A [`ReadConnection::data_version`], and the database's [`ReadConnection::slots`] at that version.
    seen: Option<(u32, (Slot, Slot))>,
    /// Whether [`ReadConnection::load`] is known to be complete. If not, the connection must not be reused.
    pub(super) is_loaded: bool,
}

impl InternalSql for ReadConnection {
    fn own(&self, sql: &str) -> rusqlite::Result<CachedStatement<'_>> {
        self.connection().own(sql)
    }
}

impl quick::Guarded for ReadConnection {
    fn guarded(&self) -> (&Connection, &Guard) {
        (&self.connection, &self.guard)
    }
}

/// What a read needs to know about its snapshot.
pub(crate) struct Head {
    /// The last applied slot.
    slot: Slot,
    /// The slot that gave the database its name.
    named: Slot,
    pub settings: Settings,
}

impl ReadConnection {
    /// Opens a connection that has yet to be [loaded](ReadConnection::load).
    pub(super) fn open(path: &Path, id: DatabaseId) -> Result<ReadConnection, DatabaseError> {
        let (mut connection, guard) = connection::open_reader(path)?;
        quick::limit_steps(&mut connection)?;
        filter_functions::register(&connection)?;
        connection.set_prepared_statement_cache_capacity(STATEMENTS_MAX);
        let (admission, scratch_tables) = Default::default();
        Ok(ReadConnection { id, connection, guard, admission, scratch_tables, seen: None, is_loaded: false })
    }

    /// Loads the schema of a new connection, and checks that the database has not regressed. That can take seconds.
    pub(super) fn load(&mut self, watermarks: &Watermarks) -> Result<(), Rejection> {
        if !self.is_loaded {
            limits::as_footprint(|| -> Result<_, DatabaseError> {
                watermarks.check(self.id, self.connection())?;
                Ok(missing::add_collations(&self.connection)?)
            })?;
            self.is_loaded = true;
        }
        Ok(())
    }

    /// Returns the underlying connection, with internal permissions.
    pub fn connection(&self) -> &Connection {
        self.guard.set(Mode::Internal);
        &self.connection
    }

    pub fn guard(&self) -> &Guard {
        &self.guard
    }

    /// See [`checksum::check`].
    ///
    /// # Errors
    ///
    /// Fails if [`checksum::check`] does.
    pub(crate) fn check(&self) -> rusqlite::Result<()> {
        checksum::check(&self.connection)
    }

    /// Returns a user's read statement from the cache.
    ///
    /// # Errors
    ///
    /// Fails if SQLite cannot prepare the statement.
    pub fn cached(&self, sql: &str) -> rusqlite::Result<(CachedStatement<'_>, &Connection, &Guard)> {
        self.guard.set(Mode::Read);
        Ok((self.connection.prepare_cached(sql)?, &self.connection, &self.guard))
    }

    /// Splits the borrow into the parts needed to run a user statement.
    pub(crate) fn parts(&mut self) -> (&Connection, &Guard, &mut Admission) {
        (&self.connection, &self.guard, &mut self.admission)
    }

    /// Prepares a user statement for inspection.
    ///
    /// # Errors
    ///
    /// Fails if the SQL is rejected, or on a local failure.
    pub fn prepare(&self, sql: &Sql, mode: Mode) -> Result<Statement<'_>, OperationError> {
        self.guard.set(mode);
        describe(&self.connection, &self.guard, sql)
    }

    /// Loads the connection and runs a read. Both are interrupted when `token` is cancelled.
    ///
    /// # Errors
    ///
    /// Fails if `read` fails or is interrupted, or if the progress handler cannot be changed.
    pub(super) fn run_cancellable<T>(
        &mut self,
        watermarks: &Watermarks,
        token: &CancelToken,
        read: impl FnOnce(&mut ReadConnection) -> Result<T, OperationError>,
    ) -> Result<T, OperationError> {
        // The progress handler only runs between steps. The interrupt handle also aborts a long step, if SQLite checks
        // for interrupts during it.
        let running = token.running(self.connection.get_interrupt_handle());
        let is_cancelled = token.probe();
        let should_interrupt = move || {
            limits::pause_in_tests();
            is_cancelled()
        };
        self.connection.progress_handler(STEPS_PER_CALL, Some(should_interrupt))?;
        let is_new = !self.is_loaded;
        let loaded = self.load(watermarks).and_then(|()| limits::check_footprint());
        // If SQLite is interrupted while it loads the planner's statistics, it continues without them.
        self.is_loaded &= !(is_new && token.is_cancelled());
        let result = loaded.map_err(OperationError::from).and_then(|()| read(self));
        drop(running);
        quick::limit_steps(&mut self.connection)?;
        match result {
            // The compiler and modules report an interrupt as an exceeded limit or another error.
            Err(OperationError::Rejected(Rejection { statement, .. })) if token.is_cancelled() => {
                Err(Rejection { statement, ..timed_out() }.into())
            }
            result => result,
        }
    }

    /// Runs a read as a [`quick::attempt`]. An outer `None` means that the connection must be discarded.
    pub(crate) fn at_once<T>(
        &mut self,
        read: impl FnOnce(&mut ReadConnection) -> Result<T, OperationError>,
    ) -> Option<Option<T>> {
        let (result, _) = quick::attempt(self, limits::Meter::quick(None).context(), read).ok()?;
        self.connection.is_autocommit().then(|| result.ok())
    }

    /// Runs `read` in a single transaction, so it sees a consistent snapshot.
    ///
    /// # Errors
    ///
    /// Fails if `read` fails, or if the transaction cannot be started or ended.
    pub(crate) fn snapshot<T>(
        &mut self,
        read: impl FnOnce(&mut ReadConnection) -> Result<T, OperationError>,
    ) -> Result<T, OperationError> {
        self.own("/*d3b*/BEGIN")?.execute([])?;
        let result = read(self);
        // A cancelled read must still end its transaction.
        quick::limit_steps(&mut self.connection)?;
        // SQLite rolls back automatically when it runs out of memory.
        if !self.connection.is_autocommit() {
            self.own("/*d3b*/COMMIT")?.execute([])?;
        }
        result
    }

    /// Like [`ReadConnection::snapshot`], after [`ReadConnection::slot_if_named`], and in the database's time zone. Passes
    /// that slot to `read`, and returns it.
    pub(crate) fn named_snapshot<T>(
        &mut self,
        named: Slot,
        read: impl FnOnce(&mut ReadConnection, Slot) -> Result<T, OperationError>,
    ) -> Result<(T, Slot), OperationError> {
        self.snapshot(|connection| {
            let Head { slot, settings, .. } = connection.head_if_named(named)?;
            Ok((context::in_time_zone(settings.time_zone(), || read(connection, slot))?, slot))
        })
    }

    /// Returns the last applied slot that the previous statement saw, or `None` if the database has changed since or
    /// was renamed after slot `named`. This usually needs no query, and never an enclosing transaction.
    ///
    /// # Errors
    ///
    /// Fails if `sqlite_d3b_state` cannot be read.
    pub(crate) fn slot_of_last_read(&mut self, named: Slot) -> rusqlite::Result<Option<Slot>> {
        let version = self.data_version()?;
        if self.seen.is_none_or(|(seen, _)| seen != version) {
            let head = self.head()?;
            self.seen = Some((self.data_version()?, (head.slot, head.named)));
        }
        Ok(self.seen.filter(|(seen, slots)| *seen == version && slots.1 <= named).map(|(_, (slot, _))| slot))
    }

    /// Returns the last applied slot of a database that the caller found under the name that it got at slot `named`.
    ///
    /// # Errors
    ///
    /// Returns `db-not-found` if it was renamed since. It may then contain writes that the caller has no right to see.
    pub(crate) fn slot_if_named(&self, named: Slot) -> Result<Slot, OperationError> {
        Ok(self.head_if_named(named)?.slot)
    }

    fn head_if_named(&self, named: Slot) -> Result<Head, OperationError> {
        Some(self.head()?).filter(|head| head.named <= named).ok_or_else(|| renamed().into())
    }

    pub(crate) fn head(&self) -> rusqlite::Result<Head> {
        let sql = "/*d3b*/SELECT slot, named_slot, (SELECT settings FROM sqlite_d3b_settings) FROM sqlite_d3b_state";
        self.own(sql)?.query_row([], |row| {
            Ok(Head { slot: Slot(row.get(0)?), named: Slot(row.get(1)?), settings: Settings::decode(row.get_ref(2)?)? })
        })
    }

    /// A counter that changes when a statement starts reading and finds that the database has changed.
    fn data_version(&self) -> rusqlite::Result<u32> {
        let mut version = 0;
        self.connection.file_control(None::<&str>, FileControl::DataVersion(&mut version)).map(|()| version)
    }

    /// The database's last applied slot and its fingerprint at that slot.
    ///
    /// # Errors
    ///
    /// Fails if `sqlite_d3b_state` cannot be read.
    pub fn state(&self) -> rusqlite::Result<(Slot, Fingerprint)> {
        self.own("/*d3b*/SELECT slot, fingerprint FROM sqlite_d3b_state")?
            .query_row([], |row| Ok((Slot(row.get(0)?), row.get(1)?)))
    }
}
