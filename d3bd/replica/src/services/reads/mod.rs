//! The read path. A read first waits until the replica satisfies its consistency level. It then runs on a blocking
//! thread, or inline if it is known to take only microseconds.

pub(crate) mod positions;
pub(crate) mod watchers;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use d3b::sql::Sql;
use d3b::{ApiError, Batch, Code, DatabaseName, Reason, Rejection, RowSink, Slot, Statement};
use d3b_engine::reader::{CancelToken, Demand, Inspection, Kind, Readers, timed_out};

use crate::metrics;
use crate::services::reads::positions::PositionApi;
use crate::services::request::statements::{Counted, StatementKind};
use crate::services::{
    Executed, Handle, Level, ReadOptions, WriteOptions, about, acquire_permit, client, stopping, unavailable,
};
use crate::tasks::blocking::blocking;
use d3b_driver::{CLIENT_ACTIVITY_WINDOW, Event, ReadRequest};

/// No log reaches this slot, and the positions of a restored database start above it.
const SLOT_MAX: u64 = 1 << 48;

/// How long a streaming read waits for a permit.
const STREAM_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a stale read waits for the engine to flush deferred writes.
const RECENT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a request waits for a cancelled read to stop.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(100);

/// Cancels a read when the awaiting task is dropped, which happens when the client disconnects.
struct CancelOnDrop(CancelToken);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

impl Handle {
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
        self.check_quarantine()?;
        let write = match self.classify(&db, &statement, read.deadline).await {
            Ok(Kind::Read) => None,
            Ok(Kind::Write) => Some(write()),
            Err(rejection) => {
                let write = write();
                let kind = Box::pin(self.classify_again(&db, &statement, rejection, read, &write)).await?;
                (kind == Kind::Write).then_some(write)
            }
        };
        match write {
            None => {
                let (sink, slot) = self.query(db, statement, read, sink).await?;
                Ok(Executed::Read { sink, slot })
            }
            Some(write) => {
                let operation = Batch { statements: vec![statement], autocommit: true, ..Batch::default() }.on(db);
                Ok(Executed::Write(Box::pin(self.write(operation, write)).await?))
            }
        }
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
    ) -> Result<Kind, ApiError> {
        if matches!(rejection.code, Code::StatementDenied | Code::Overloaded) {
            return Err(about(db, rejection));
        }
        self.wait_until_fresh(read, Some(db)).await?;
        match self.classify(db, statement, read.deadline).await {
            Ok(kind) => Ok(kind),
            Err(rejection) if matches!(read.level, Level::Stale { .. }) => Err(about(db, rejection)),
            // An earlier request with this key may have succeeded or may still be in flight. Only the outcome in the
            // log is authoritative.
            Err(rejection) if write.key.is_some() && rejection.code == Code::SqlError => Ok(Kind::Write),
            Err(rejection) => Err(about(db, rejection)),
        }
    }

    async fn classify(&self, db: &DatabaseName, statement: &Statement, deadline: Instant) -> Result<Kind, Rejection> {
        let readers = &self.parts().readers;
        if let Some(kind) = readers.known_kind(db, &statement.sql) {
            return Ok(kind);
        }
        // Boxed, like the other slow paths here, to keep every request's future small.
        Box::pin(async {
            let permit = acquire_permit(&self.inner.limits.reads, Some(deadline)).await.map_err(Rejection::from)?;
            let readers = readers.clone();
            let db = db.clone();
            let sql = statement.sql.clone();
            run_cancellable(deadline, move |token| {
                let _permit = permit;
                readers.classify(&db, &sql, token)
            })
            .await
        })
        .await
    }

    /// Runs one read-only statement.
    ///
    /// # Errors
    ///
    /// Returns `method-not-allowed` if the statement writes. Otherwise the same as [`Handle::execute`].
    pub async fn read<S: RowSink + 'static>(
        &self,
        db: DatabaseName,
        statement: Statement,
        options: ReadOptions,
        sink: S,
    ) -> Result<(S, Slot), ApiError> {
        self.check_quarantine()?;
        match self.classify(&db, &statement, options.deadline).await {
            Ok(Kind::Write) => {
                Err(ApiError::new(Code::MethodNotAllowed, "cannot execute a write on a read-only route")
                    .with_hint(format!("send it with POST /v1/db/{}/query", db.in_path())))
            }
            Err(rejection) if rejection.code == Code::Overloaded => Err(about(&db, rejection)),
            // Let the query report the error, since this replica may just have been lagging.
            Ok(Kind::Read) | Err(_) => self.query(db, statement, options, sink).await,
        }
    }

    /// Describes a statement's parameters and columns without running it.
    ///
    /// # Errors
    ///
    /// Fails if the statement is invalid or not allowed, or if the cluster is unavailable.
    pub async fn inspect(&self, db: DatabaseName, sql: Sql, options: ReadOptions) -> Result<Inspection, ApiError> {
        self.on_database(db, options, move |readers, db, token| {
            readers.inspect(db, &sql, token).map_err(|rejection| about(db, rejection))
        })
        .await
    }

    /// Runs a read on the calling thread if it is known to take only microseconds. Call [`Handle::wait_until_fresh`] first.
    /// On `None`, the sink may hold part of the result.
    pub fn read_now(&self, db: &DatabaseName, statement: &Statement, sink: &mut impl RowSink) -> Option<Slot> {
        self.parts().readers.query_now(db, statement, sink).filter(|_| self.check_release().is_ok())
    }

    async fn query<S: RowSink + 'static>(
        &self,
        db: DatabaseName,
        statement: Statement,
        options: ReadOptions,
        mut sink: S,
    ) -> Result<(S, Slot), ApiError> {
        let _stopwatch = metrics::QUERIES.stopwatch();
        let options = match options.result_bytes_max {
            None => options,
            Some(_) => {
                let level = self.wait_until_fresh(options, Some(&db)).await?;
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
        Box::pin(query_on_thread(self, db, statement, options, sink)).await
    }

    /// Waits until `db` satisfies the consistency level, then runs `work` on a blocking thread.
    pub(crate) async fn on_database<T: Send + 'static>(
        &self,
        db: DatabaseName,
        options: ReadOptions,
        work: impl FnOnce(&Readers, &DatabaseName, &CancelToken) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        self.wait_until_fresh(options, Some(&db)).await?;
        self.check_release()?;
        let read = self.on_readers(options.deadline, move |readers, token| work(readers, &db, token)).await;
        // The active SQLite version may have changed while the read was waiting for a thread.
        self.check_release().and(read)
    }

    /// Acquires a read permit, then runs `work` on a blocking thread.
    pub(super) async fn on_readers<T: Send + 'static>(
        &self,
        deadline: Instant,
        work: impl FnOnce(&Readers, &CancelToken) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let permit = acquire_permit(&self.inner.limits.reads, Some(deadline)).await?;
        let readers = self.parts().readers.clone();
        run_cancellable(deadline, move |token| {
            // Held until the work finishes, even if the client disconnects first.
            let _permit = permit;
            work(&readers, token)
        })
        .await
    }

    /// Waits until `db` (or every database, if `None`) satisfies the consistency level. Returns an already satisfied
    /// level for the following read, so that it does not request another read index.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unavailable or the deadline passes.
    pub async fn wait_until_fresh(&self, options: ReadOptions, db: Option<&DatabaseName>) -> Result<Level, ApiError> {
        self.check_quarantine()?;
        if options.level != Level::Linearizable {
            self.note_local_read();
        }
        let slot = match options.level {
            Level::Linearizable => self.read_index(options.deadline).await?,
            Level::AtLeast(slot) => slot,
            Level::Position(at) => match db {
                Some(db) => Box::pin(PositionApi { handle: self, db }.reach(at, options.deadline)).await?,
                None if at.position.0 > SLOT_MAX => {
                    let detail = format!("{} is a position of a restored database, not a log slot", at.position);
                    return Err(ApiError::new(Code::BadRequest, detail)
                        .with_hint("use it only in requests for that database, or with d3bctl wait --db"));
                }
                None => Slot(at.position.0),
            },
            Level::Stale { max_staleness } => {
                max_staleness.map_or(Ok(()), |bound| check_staleness(self, bound))?;
                self.wait_for_recent(db).await;
                return Ok(options.level);
            }
        };
        if let Some(db) = db {
            self.check_served(db, options.deadline).await?;
        }
        self.wait(Demand::All(db), slot, options.deadline).await?;
        self.databases().recheck_tenant().await?;
        Ok(Level::AtLeast(slot))
    }

    /// Notifies the driver of a local read, so that it does not hold back entries for batching while a client waits.
    pub fn note_local_read(&self) {
        let now = self.parts().ticks(Instant::now()).0;
        let due = &self.inner.local_read_due;
        if now >= due.load(Relaxed) {
            due.store(now + CLIENT_ACTIVITY_WINDOW.0 / 2, Relaxed);
            // If the driver's queue is full, the next notification will get through.
            let _ = self.parts().send(Event::LocalRead);
        }
    }

    /// Flushes deferred writes before a stale read. If that takes too long, the read sees an older state.
    pub(super) async fn wait_for_recent(&self, db: Option<&DatabaseName>) {
        let progress = self.parts().readers.progress();
        let demand = Demand::Quick(db);
        let slot = progress.reported();
        if !progress.ask(demand, slot) && !self.has_full_disk() {
            let _ = self.wait(demand, slot, Instant::now() + RECENT_TIMEOUT).await;
        }
    }

    /// Waits for entries up to `slot` to be applied. All reads wait here.
    pub(crate) async fn wait(&self, demand: Demand<'_>, slot: Slot, deadline: Instant) -> Result<(), ApiError> {
        let progress = self.parts().readers.progress();
        if progress.ask(demand, slot) {
            return Ok(());
        }
        let is_met = || progress.ask(demand, slot);
        let now = Instant::now();
        if Box::pin(self.wait_for_engine(now + deadline.saturating_duration_since(now) / 2, is_met)).await.is_ok() {
            return self.check_quarantine();
        }
        let committed = || match demand {
            Demand::All(Some(db)) => progress.committed(db),
            Demand::All(None) | Demand::Quick(_) | Demand::Accounts => progress.committed_everywhere(),
        };
        let halfway = committed();
        let waited = Box::pin(self.wait_for_engine(deadline, is_met)).await;
        self.check_quarantine()?;
        let here = progress.reported();
        // Unless a single entry held the database for the second half of the wait, this replica is merely lagging and
        // another may respond in time. A database that is catching up is also slow, but it keeps committing.
        let is_held = |db| committed() == halfway && progress.ask(Demand::Quick(db), slot) && !is_met();
        let takes_long = || matches!(demand, Demand::All(db) if self.has_full_disk() || is_held(db));
        if waited.is_err() && (here < slot || !takes_long()) {
            let detail = format!("slot {slot} has not been applied yet; this replica is at slot {here}");
            return Err(ApiError::new(Code::NotReady, detail).with_hint("retry, or use another replica"));
        }
        waited
    }

    /// Waits until `holds` returns true, re-evaluating it whenever the engine makes progress.
    pub(super) async fn wait_for_engine(&self, deadline: Instant, holds: impl Fn() -> bool) -> Result<(), ApiError> {
        let mut progress = self.parts().progress.clone();
        let done = progress.wait_for(|_| holds());
        match tokio::time::timeout_at(deadline.into(), done).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(stopping()),
            Err(_) if self.has_full_disk() => {
                Err(ApiError::new(Code::DiskFull, "the database is waiting for free disk space on this replica")
                    .with_hint(
                        "use another replica or level=stale, and free up disk space on this one; see \
                         d3b-recovery(7)",
                    ))
            }
            Err(_) => {
                Err(ApiError::new(Code::RequestTimeout, "timed out waiting for a long-running write to the database")
                    .with_reason(Reason::DeadlineExceeded)
                    .with_hint("increase the timeout, or use level=stale to read the state before the write"))
            }
        }
    }

    pub(super) fn has_full_disk(&self) -> bool {
        self.status().members.iter().any(|member| member.id == self.replica() && member.is_disk_full)
    }

    /// Requests a read index from the leader and waits until the engine has received the entries up to it.
    ///
    /// # Errors
    ///
    /// Returns `no-quorum`, `not-ready` or `overloaded`. Returns `unauthorized` or `forbidden` if the client has lost
    /// its rights since the request arrived.
    pub async fn read_index(&self, deadline: Instant) -> Result<Slot, ApiError> {
        let ticket = self.ticket();
        let reply = self.parts().replies.reads.expect(ticket);
        self.parts().send(Event::Read(ReadRequest { ticket, deadline: self.parts().ticks(deadline) }))?;
        let slot = reply.await.map_or_else(|| Err(stopping()), |result| result.map_err(unavailable))?;
        self.wait(Demand::Accounts, slot, deadline).await?;
        // This replica may have been lagging when it authorized the request.
        client::check_rights(client::current().as_deref(), &*self.accounts().await?)?;
        Ok(slot)
    }
}

async fn query_on_thread<S: RowSink + 'static>(
    handle: &Handle,
    db: DatabaseName,
    statement: Statement,
    options: ReadOptions,
    mut sink: S,
) -> Result<(S, Slot), ApiError> {
    let stream = match options.result_bytes_max {
        Some(_) => None,
        None => {
            let deadline = options.deadline.min(Instant::now() + STREAM_TIMEOUT);
            Some(acquire_permit(&handle.inner.limits.streams, Some(deadline)).await?)
        }
    };
    let running = handle.inner.running.begin(&db, StatementKind::read(&statement.sql));
    let listed = Arc::clone(&running.statement);
    handle
        .on_database(db, options, move |readers, db, token| {
            let _stream = stream;
            let mut counted = Counted { sink: &mut sink, statement: &listed };
            let slot = readers
                .query(db, &statement, token, options.result_bytes_max, &mut counted)
                .map_err(|rejection| about(db, rejection))?;
            Ok((sink, slot))
        })
        .await
}

/// Runs a read on a blocking thread, and interrupts it on deadline, client disconnect or cancellation. Stops waiting if
/// SQLite has not returned within [`CANCEL_TIMEOUT`] of the interrupt.
pub(super) async fn run_cancellable<T: Send + 'static, E: From<Rejection> + Send + 'static>(
    deadline: Instant,
    read: impl FnOnce(&CancelToken) -> Result<T, E> + Send + 'static,
) -> Result<T, E> {
    let request = client::current();
    client::check(request.as_deref())?;
    let cancel = CancelOnDrop(CancelToken::until(deadline).of_client(&client::current_client()));
    let token = cancel.0.clone();
    let mut running = blocking(move || read(&token));
    let finished = tokio::select! {
        finished = &mut running => Some(finished),
        () = tokio::time::sleep_until(deadline.into()) => None,
        () = client::gone(request.as_deref()) => None,
    };
    let finished = match finished {
        Some(finished) => finished,
        None => {
            cancel.0.cancel();
            let finished = tokio::time::timeout(CANCEL_TIMEOUT, running).await;
            client::check(request.as_deref())?;
            match finished {
                Ok(finished) => finished,
                Err(_) => return Err(timed_out().into()),
            }
        }
    };
    finished.map_err(Rejection::from)?
}

fn check_staleness(handle: &Handle, bound: Duration) -> Result<(), ApiError> {
    let status = handle.status();
    let now = handle.parts().ticks(Instant::now());
    let age = status.leader_heard_at.map(|heard| Duration::from_millis(now.0.saturating_sub(heard.0)));
    match age {
        Some(age) if age <= bound => Ok(()),
        Some(age) => {
            let detail = format!(
                "last contact with the leader was {} ms ago, which exceeds the staleness limit of {} ms",
                age.as_millis(),
                bound.as_millis()
            );
            Err(ApiError::new(Code::NotReady, detail))
        }
        None => Err(ApiError::new(Code::NotReady, "this replica has not heard from a leader yet")),
    }
}
