//! Classifies and runs the statements of users.

pub(super) mod cache;
pub(crate) mod inspect;
pub(crate) mod run;

use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::sql::Sql;
use d3b::{DatabaseName, Rejection, RowSink, Slot, Statement, StatementResult};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::runs::StatementRun;

use super::{CancelToken, CatalogueReader, CommitProgress, Inspection, Pool, ReadConnection};
use crate::database::InternalSql as _;
use cache::{Kind, StatementCache};

/// Runs user SQL on snapshots.
pub struct Queries {
    pub(crate) pool: Arc<Pool>,
    pub(crate) catalogue: Arc<CatalogueReader>,
    pub(crate) progress: Arc<CommitProgress>,
    pub(crate) cache: StatementCache,
}

impl Queries {
    /// Classifies a statement as a read or a write without running it. Statements that start like a write are not
    /// validated: the engine does that, and opening a read connection for every written database would cost time and
    /// memory.
    ///
    /// # Errors
    ///
    /// Fails if the statement is invalid or not allowed, or the database does not exist.
    pub fn classify(&self, db: &DatabaseName, sql: &Sql, token: &CancelToken) -> Result<Kind, Rejection> {
        let id = self.catalogue.existing(db)?;
        if sql.info().is_dml() {
            return Ok(Kind::Write);
        }
        if let Some(kind) = self.cache.kind(id, sql) {
            return Ok(kind);
        }
        let kind = self.pool.read(id, token, |connection| run::classify(connection, sql))?;
        self.cache.set_kind(id, sql, kind);
        Ok(kind)
    }

    /// Like [`Self::classify`], if no connection is needed. Does not block.
    #[must_use]
    pub fn known_kind(&self, db: &DatabaseName, sql: &Sql) -> Option<Kind> {
        let id = self.catalogue.known_id(db)?;
        if sql.info().is_dml() { Some(Kind::Write) } else { self.cache.kind(id, sql) }
    }

    /// Runs a read and streams its rows to `sink`. Returns a slot up to which the read saw all of the database's
    /// writes.
    ///
    /// # Errors
    ///
    /// Fails if the statement cannot be run; with `request-timeout` if cancelled; or with `too-large` if the result
    /// exceeds `result_bytes_max` or the sink is closed.
    pub fn query(
        &self,
        db: &DatabaseName,
        statement: &Statement,
        token: &CancelToken,
        result_bytes_max: Option<u64>,
        sink: &mut dyn RowSink,
    ) -> Result<Slot, Rejection> {
        self.run(db, std::slice::from_ref(statement), token, |connection, slot| {
            run::query(connection, statement, slot, result_bytes_max, sink)
        })
        .map(|((), slot)| slot)
    }

    /// Runs several reads on the same snapshot. Returns their results, and a slot as for [`Self::query`].
    ///
    /// # Errors
    ///
    /// Same as [`Self::query`].
    pub fn batch(
        &self,
        db: &DatabaseName,
        statements: &[Statement],
        token: &CancelToken,
    ) -> Result<(Vec<StatementResult>, Slot), Rejection> {
        self.run(db, statements, token, |connection, _| run::batch(connection, statements, token.reservation()))
    }

    /// Calls `run` in a snapshot, with its last applied slot, and counts the work.
    fn run<T>(
        &self,
        db: &DatabaseName,
        statements: &[Statement],
        token: &CancelToken,
        run: impl FnOnce(&mut ReadConnection, Slot) -> Result<T, OperationError>,
    ) -> Result<(T, Slot), Rejection> {
        let applied = self.progress.committed(db);
        let (id, named) = self.catalogue.existing_origin(db)?;
        let (quota, _) = self.catalogue.quota(db)?;
        let read = |connection: &mut ReadConnection| {
            self.pool.activity.add(id, statements.len() as u64, 0, Duration::ZERO, &[]);
            connection.named_snapshot(named, |connection, slot| {
                self.apply_quota(connection, quota)?;
                run(connection, slot)
            })
        };
        let needs_new_connection = statements.iter().any(|statement| run::lists_registrations(&statement.sql));
        let (value, slot) = self.pool.read(id, token, |connection| {
            if needs_new_connection { self.pool.reopen(connection, token, read) } else { read(connection) }
        })?;
        Ok((value, slot.max(applied)))
    }

    /// Like [`Self::query`], but does not block. Only runs statements that are [guaranteed to take
    /// microseconds](d3b_sqlite::quick). Returns `None` if the read did not complete; the
    /// caller must then discard the rows in the sink and fall back to [`Self::query`].
    #[must_use]
    pub fn query_now(&self, db: &DatabaseName, statement: &Statement, sink: &mut dyn RowSink) -> Option<Slot> {
        let applied = self.progress.committed(db);
        let (id, named) = self.catalogue.known_origin(db)?;
        let mut lease = self.pool.take_idle(id)?;
        let connection = lease.connection();
        // Reading the CPU clock would cost two system calls.
        let started_at = Instant::now();
        let (sqlite, _, admission) = connection.parts();
        let result = if let Some(program) = admission.quick_program(sqlite, &statement.sql) {
            let result = connection.at_once(|it| run::query_quick(it, statement, &program, named, sink))?;
            if result.is_none() {
                connection.parts().2.pause(&statement.sql);
            }
            result.flatten()
        } else {
            None
        };
        let result = result.map(|result| (result, connection.parts().2.normalized(&statement.sql)));
        lease.release();
        let ((slot, rows), statement) = result?;
        let time = started_at.elapsed();
        self.pool.activity.add(id, 1, 0, time, &[StatementRun { statement, time, rows }]);
        Some(slot.max(applied))
    }

    /// Runs `read` on one snapshot of a database. Its SQL is interrupted when `token` is cancelled.
    ///
    /// # Errors
    ///
    /// Fails with `db-not-found`, if the database cannot be read, or if `read` fails.
    pub fn in_snapshot<T>(
        &self,
        db: &DatabaseName,
        token: &CancelToken,
        read: impl FnOnce(&mut ReadConnection) -> Result<T, OperationError>,
    ) -> Result<T, Rejection> {
        let (quota, _) = self.catalogue.quota(db)?;
        let read = |connection: &mut ReadConnection| {
            self.apply_quota(connection, quota)?;
            read(connection)
        };
        self.catalogue.read_database(db, token, |connection| connection.snapshot(read))
    }

    /// Limits the temporary files of the running read, if its database has a quota.
    fn apply_quota(&self, connection: &ReadConnection, quota: Option<u64>) -> rusqlite::Result<()> {
        let Some(quota) = quota else { return Ok(()) };
        let size =
            connection.value("/*d3b*/SELECT row_bytes + schema_bytes + media_bytes FROM sqlite_d3b_state", [])?;
        d3b_sqlite::limits::apply_quota(quota, size, self.pool.activity.files(connection.id));
        Ok(())
    }

    /// Returns a statement's parameters and result columns.
    ///
    /// # Errors
    ///
    /// Fails if the statement is invalid or not allowed, or the database does not exist.
    pub fn inspect(&self, db: &DatabaseName, sql: &Sql, token: &CancelToken) -> Result<Inspection, Rejection> {
        self.catalogue.read_database(db, token, |connection| inspect::inspect(connection, sql))
    }
}
