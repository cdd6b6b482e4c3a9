//! Statements outside a transaction. A read runs on a blocking thread, or inline if it is known to take only microseconds.

use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::api::WaitState;
use d3b::api::limits::Access;
use d3b::api::statements::{StatementOrder, StatementStatistics};
use d3b::{ApiError, Batch, Code, DatabaseName, Rejection, RowSink, Slot, Statement, StatementResult};
use d3b_engine::reader::{Kind, Readers};

use super::driver::DriverClient;
use super::reads::Reads;
use super::request::client::{self, acquire_permit};
use super::request::errors::about;
use super::request::options::{Level, ReadOptions, WriteOptions};
use super::request::statements::{Counted, Listed};
use super::writes::{WriteResponse, Writes};
use crate::metrics;
use crate::tasks::fair_share::PermitPool;

/// How long a streaming read waits for a permit.
const STREAM_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of a statement that may read or write.
#[derive(Debug)]
pub enum Executed<S> {
    Read {
        /// The caller's sink, now holding the rows.
        sink: S,
        /// The read saw every entry up to this slot.
        slot: Slot,
    },
    Write(WriteResponse),
}

/// Runs statements outside a transaction.
pub struct Queries {
    pub(crate) driver: Arc<DriverClient>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) writes: Arc<Writes>,
    /// Reads that stream their results. These last as long as the client takes to receive them.
    pub(crate) streams: PermitPool,
}

/// Whether a statement that could not be classified might succeed once this replica has caught up. After a timeout, there is no time
/// for a read index, and its failure would be reported as a lost quorum.
fn may_be_due_to_lag(rejection: &Rejection) -> bool {
    !matches!(rejection.code, Code::StatementDenied | Code::Overloaded | Code::RequestTimeout)
}

impl Queries {
    /// Runs one statement, using SQLite to classify it as a read or a write. `write` is called only if needed.
    ///
    /// # Errors
    ///
    /// Fails if SQLite or d3b rejects the statement, or if the cluster is unavailable.
    pub async fn execute<S: RowSink + 'static>(
        &self,
        db: DatabaseName,
        statement: Statement,
        read: ReadOptions,
        write: impl FnOnce() -> WriteOptions,
        sink: S,
    ) -> Result<Executed<S>, ApiError> {
        self.driver.check_quarantine()?;
        let mut listed = None;
        let kind = self.classify(&db, &statement, read.deadline, &mut listed).await;
        if !matches!(kind, Ok(Kind::Read)) {
            let write = write();
            let kind = match kind {
                Ok(kind) => kind,
                Err(rejection) => {
                    Box::pin(self.classify_again(&db, &statement, rejection, read, &write, &mut listed)).await?
                }
            };
            let is_optional = statement.sql.read_only_form().is_some();
            if kind == Kind::Write && (!is_optional || Box::pin(self.has_work(&db, &statement, &write)).await) {
                listed.into_iter().for_each(Listed::hand_over);
                let batch =
                    Batch { statements: vec![statement], autocommit: true, named: write.named, ..Batch::default() };
                return Ok(Executed::Write(Box::pin(self.writes.write(batch.on(db), write)).await?));
            }
        }
        let (sink, slot) = self.query(db, statement, read, sink, listed).await?;
        Ok(Executed::Read { sink, slot })
    }

    /// Whether an optional write would change anything. Programs run `PRAGMA optimize` whenever they close a connection.
    async fn has_work(&self, db: &DatabaseName, statement: &Statement, write: &WriteOptions) -> bool {
        let may_write = write.author.is_ok() && !db.is_catalogue();
        may_write && !self.writes.are_no_ops(db, vec![statement.sql.clone()], write.deadline).await
    }

    /// Retries classification after SQLite failed to prepare a statement, in case this replica was lagging and did not
    /// have a table yet.
    async fn classify_again(
        &self,
        db: &DatabaseName,
        statement: &Statement,
        rejection: Rejection,
        read: ReadOptions,
        write: &WriteOptions,
        listed: &mut Option<Listed>,
    ) -> Result<Kind, ApiError> {
        if !may_be_due_to_lag(&rejection) {
            return Err(about(db, rejection));
        }
        self.reads.wait_until_fresh(read, Some(db)).await?;
        match self.classify(db, statement, read.deadline, listed).await {
            Ok(kind) => Ok(kind),
            Err(rejection) if matches!(read.level, Level::Stale { .. }) => Err(about(db, rejection)),
            // An earlier request with this key may have succeeded or may still be in flight. Only the outcome in the
            // log is authoritative.
            Err(rejection)
                if write.key.is_some() && (rejection.code == Code::SqlError || statement.sql.info().may_write()) =>
            {
                Ok(Kind::Write)
            }
            Err(rejection) => Err(about(db, rejection)),
        }
    }

    /// A short statement can take long to compile, so it is `listed` from then on.
    async fn classify(
        &self,
        db: &DatabaseName,
        statement: &Statement,
        deadline: Instant,
        listed: &mut Option<Listed>,
    ) -> Result<Kind, Rejection> {
        let readers = &self.reads.readers;
        if let Some(kind) = readers.queries.known_kind(db, &statement.sql) {
            return Ok(kind);
        }
        // DML is a write without being compiled.
        let list = || Arc::clone(listed.get_or_insert_with(|| self.reads.list(db, &statement.sql)));
        let running = (!statement.sql.info().is_dml()).then(list);
        let db = db.clone();
        let sql = statement.sql.clone();
        let classify = move |readers: &Readers, token: &_| {
            running.iter().for_each(|it| it.set_state(WaitState::Running));
            let kind = readers.queries.classify(&db, &sql, token);
            running.iter().for_each(|it| it.set_state(WaitState::Queued));
            kind
        };
        // Boxed, like the other slow paths here, to keep every request's future small.
        Box::pin(self.reads.on_readers(deadline, classify)).await
    }

    /// Runs one read-only statement.
    ///
    /// # Errors
    ///
    /// Returns `method-not-allowed` if the statement writes. Otherwise the same as [`Self::execute`].
    pub async fn read<S: RowSink + 'static>(
        &self,
        db: DatabaseName,
        statement: Statement,
        options: ReadOptions,
        sink: S,
    ) -> Result<(S, Slot), ApiError> {
        self.driver.check_quarantine()?;
        let mut listed = None;
        match self.classify(&db, &statement, options.deadline, &mut listed).await {
            Ok(Kind::Write) if statement.sql.read_only_form().is_none() => {
                Err(ApiError::new(Code::MethodNotAllowed, "cannot execute a write on a read-only route")
                    .with_hint(format!("send it with POST /v1/db/{}/query", db.in_path())))
            }
            Err(rejection) if !may_be_due_to_lag(&rejection) => Err(about(&db, rejection)),
            // Let the query report the error, since this replica may just have been lagging.
            Ok(_) | Err(_) => self.query(db, statement, options, sink, listed).await,
        }
    }

    /// Runs a read on the calling thread if it is known to take only microseconds. Call [`Reads::wait_until_fresh`] first.
    /// On `None`, the sink may hold part of the result.
    pub fn read_now(&self, db: &DatabaseName, statement: &Statement, sink: &mut impl RowSink) -> Option<Slot> {
        self.reads.readers.queries.query_now(db, statement, sink).filter(|_| self.driver.check_release().is_ok())
    }

    async fn query<S: RowSink + 'static>(
        &self,
        db: DatabaseName,
        statement: Statement,
        options: ReadOptions,
        mut sink: S,
        listed: Option<Listed>,
    ) -> Result<(S, Slot), ApiError> {
        let _stopwatch = scopeguard::guard(Instant::now(), |started_at| metrics::QUERIES.add_since(started_at));
        let options = match options.result_bytes_max {
            None => options,
            Some(_) => {
                let level = self.reads.wait_until_fresh(options, Some(&db)).await?;
                // Most reads finish faster than another thread could be woken.
                if sink.restart()
                    && let Some(slot) = self.read_now(&db, &statement, &mut sink)
                {
                    return Ok((sink, slot));
                }
                // The attempt may have left rows in the sink.
                sink.restart();
                ReadOptions { level, ..options }
            }
        };
        Box::pin(self.query_on_thread(db, statement, options, sink, listed)).await
    }

    async fn query_on_thread<S: RowSink + 'static>(
        &self,
        db: DatabaseName,
        statement: Statement,
        options: ReadOptions,
        mut sink: S,
        listed: Option<Listed>,
    ) -> Result<(S, Slot), ApiError> {
        let stream = match options.result_bytes_max {
            Some(_) => None,
            None => {
                let deadline = options.deadline.min(Instant::now() + STREAM_TIMEOUT);
                Some(acquire_permit(&self.streams, Some(deadline)).await?)
            }
        };
        let listed = listed.unwrap_or_else(|| self.reads.list(&db, &statement.sql));
        self.reads
            .run_listed(listed, options, move |readers, db, token, listed| {
                let _stream = stream;
                let mut counted = Counted { sink: &mut sink, statement: listed };
                let slot = readers.queries.query(db, &statement, token, options.result_bytes_max, &mut counted)?;
                Ok((sink, slot))
            })
            .await
    }

    /// Returns the `limit` statements that rank highest on this replica, in the databases named `only`, or else in all. This waits
    /// neither for those databases nor for a read permit.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unavailable, or if the client has lost its rights.
    pub async fn statistics(
        &self,
        only: Option<Vec<DatabaseName>>,
        order: StatementOrder,
        limit: u32,
        deadline: Instant,
    ) -> Result<Vec<StatementStatistics>, ApiError> {
        // Otherwise a name could still refer to a dropped database.
        self.reads.wait_until_fresh(ReadOptions::linearizable(deadline), Some(&DatabaseName::catalogue())).await?;
        let is_exempt = client::current().is_none_or(|request| request.author.is_exempt);
        let list = move |readers: &Readers| {
            let mut list = readers.metadata.statements(only.as_deref(), order, limit)?;
            let is_open = |db: &str| {
                let limits = DatabaseName::new(db).ok().and_then(|db| readers.catalogue.limits(Some(&db)).ok());
                limits.is_some_and(|limits| limits.access != Access::Suspended)
            };
            list.retain(|it| is_exempt || is_open(&it.db));
            Ok(list)
        };
        let list = self.reads.look_up(list).await?;
        // A tenant's name may have passed to another database in between.
        self.reads.recheck(client::current().as_deref(), None).await?;
        Ok(list)
    }

    /// Runs several reads against the same database snapshot, without writing to the log.
    ///
    /// # Errors
    ///
    /// Fails if a statement is invalid or not read-only, or if the cluster is unavailable.
    pub async fn read_batch(
        &self,
        db: DatabaseName,
        statements: Vec<Statement>,
        options: ReadOptions,
    ) -> Result<(Vec<StatementResult>, Slot), ApiError> {
        let texts: Vec<&str> = statements.iter().map(|statement| statement.sql.as_str()).collect();
        let listed = self.reads.list(&db, &texts.join("; "));
        self.reads
            .run_listed(listed, options, move |readers, db, token, _| readers.queries.batch(db, &statements, token))
            .await
    }
}
