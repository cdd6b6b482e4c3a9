//! Reads. A read first waits until this replica is as fresh as the read demands. Then it runs on a thread for blocking
//! work, or directly if it certainly takes only microseconds.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use d3b::{ApiError, Code, DatabaseName, Operation, Rejection, RowSink, Slot, Statement};
use d3b_engine::reader::{CancelToken, Demand, Inspection, Kind, Readers, timed_out};

use super::statements::{Counted, StatementKind};
use super::{Executed, Handle, Level, ReadOptions, WriteOptions, about, client, place, stopping, unavailable};
use crate::metrics;
use crate::tasks::blocking::blocking;
use d3b_driver::{CLIENTS_STAY, Event, ReadRequest};

/// How long a streamed read waits for its place.
const STREAM_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a stale read waits for work that the engine has put off.
const RECENT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a request waits for its cancelled read to end.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(100);

/// Cancels a read when the task that waits for it is dropped. That happens when the client has gone away.
struct CancelOnDrop(CancelToken);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

impl Handle {
    /// Runs one statement. SQLite tells whether it is a read or a write. `write` is called only for a write.
    ///
    /// # Errors
    /// SQLite or d3b rejects the statement, or the cluster cannot answer.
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
                let operation =
                    Operation::Sql { db, statements: vec![statement], deferred_foreign_keys: false, media: None };
                Ok(Executed::Write(Box::pin(self.write(operation, write)).await?))
            }
        }
    }

    /// Classifies a statement again after SQLite could not prepare it. Perhaps this replica was only behind, and lacked
    /// a table.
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
            // An earlier request with this key may have succeeded, or may still be under way. Only its outcome in the
            // log counts.
            Err(rejection) if write.key.is_some() && rejection.code == Code::SqlError => Ok(Kind::Write),
            Err(rejection) => Err(about(db, rejection)),
        }
    }

    async fn classify(&self, db: &DatabaseName, statement: &Statement, deadline: Instant) -> Result<Kind, Rejection> {
        let readers = &self.parts().readers;
        if let Some(kind) = readers.known_kind(db, &statement.sql) {
            return Ok(kind);
        }
        // Boxed, as the other rare paths here, so that the future of every request stays small.
        Box::pin(async {
            let place = place(&self.inner.limits.reads, Some(deadline)).await.map_err(Rejection::from)?;
            let readers = readers.clone();
            let db = db.clone();
            let sql = statement.sql.clone();
            run_cancellable(deadline, move |token| {
                let _place = place;
                readers.classify(&db, &sql, token)
            })
            .await
        })
        .await
    }

    /// Runs one read.
    ///
    /// # Errors
    /// `method-not-allowed` if the statement writes, otherwise those of [`Handle::execute`].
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
                Err(ApiError::new(Code::MethodNotAllowed, "the statement writes, and this route only reads")
                    .with_hint(format!("send it with POST /v1/db/{}/query", db.in_path())))
            }
            Err(rejection) if rejection.code == Code::Overloaded => Err(about(&db, rejection)),
            // The query says what is wrong. Perhaps this replica was only behind.
            Ok(Kind::Read) | Err(_) => self.query(db, statement, options, sink).await,
        }
    }

    /// Describes the parameters and columns of a statement, without running it.
    ///
    /// # Errors
    /// The statement is wrong or not allowed, or the cluster cannot answer.
    pub async fn inspect(&self, db: DatabaseName, sql: String, options: ReadOptions) -> Result<Inspection, ApiError> {
        self.on_database(db, options, move |readers, db, token| {
            readers.inspect(db, &sql, token).map_err(|rejection| about(db, rejection))
        })
        .await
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
                // Most reads take less time than it takes to wake another thread.
                if sink.restart()
                    && let Some(slot) = self.parts().readers.query_now(&db, &statement, &mut sink)
                {
                    return self.check_release().map(|()| (sink, slot));
                }
                // The attempt may have left rows in the sink.
                sink.restart();
                ReadOptions { level, ..options }
            }
        };
        Box::pin(self.query_on_thread(db, statement, options, sink)).await
    }

    async fn query_on_thread<S: RowSink + 'static>(
        &self,
        db: DatabaseName,
        statement: Statement,
        options: ReadOptions,
        mut sink: S,
    ) -> Result<(S, Slot), ApiError> {
        let stream = match options.result_bytes_max {
            Some(_) => None,
            None => {
                let deadline = options.deadline.min(Instant::now() + STREAM_TIMEOUT);
                Some(place(&self.inner.limits.streams, Some(deadline)).await?)
            }
        };
        let running = self.inner.running.begin(&db, StatementKind::read(&statement.sql));
        let noted = Arc::clone(&running.statement);
        self.on_database(db, options, move |readers, db, token| {
            let _stream = stream;
            let mut counted = Counted { sink: &mut sink, statement: &noted };
            let slot = readers
                .query(db, &statement, token, options.result_bytes_max, &mut counted)
                .map_err(|rejection| about(db, rejection))?;
            Ok((sink, slot))
        })
        .await
    }

    /// Waits until a database is as fresh as the options demand, then runs `work` on a thread for blocking work.
    pub(super) async fn on_database<T: Send + 'static>(
        &self,
        db: DatabaseName,
        options: ReadOptions,
        work: impl FnOnce(&Readers, &DatabaseName, &CancelToken) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        self.wait_until_fresh(options, Some(&db)).await?;
        self.check_release()?;
        let read = self.on_readers(options.deadline, move |readers, token| work(readers, &db, token)).await;
        // Another release may have taken over while the read waited for a thread.
        self.check_release().and(read)
    }

    /// Runs `work` on a thread for blocking work, when the client has a place for it.
    pub(super) async fn on_readers<T: Send + 'static>(
        &self,
        deadline: Instant,
        work: impl FnOnce(&Readers, &CancelToken) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let place = place(&self.inner.limits.reads, Some(deadline)).await?;
        let readers = self.parts().readers.clone();
        run_cancellable(deadline, move |token| {
            // Held until the work ends, even if the client goes away earlier.
            let _place = place;
            work(&readers, token)
        })
        .await
    }

    /// Waits until a database is as fresh as the options demand, or every database without `db`. Returns the level for
    /// the read that follows. That level is satisfied already, so the read does not get a read index of its own.
    ///
    /// # Errors
    /// The cluster cannot answer, or not before the deadline.
    pub async fn wait_until_fresh(&self, options: ReadOptions, db: Option<&DatabaseName>) -> Result<Level, ApiError> {
        self.check_quarantine()?;
        if options.level != Level::Linearizable {
            self.note_local_read();
        }
        let slot = match options.level {
            Level::Linearizable => self.read_index(options.deadline).await?,
            Level::AtLeast(slot) => slot,
            Level::Stale { max_staleness } => {
                max_staleness.map_or(Ok(()), |bound| self.check_staleness(bound))?;
                self.wait_for_recent(db).await;
                return Ok(options.level);
            }
        };
        if let Some(db) = db {
            self.check_served(db, options.deadline).await?;
        }
        self.wait(Demand::All(db), slot, options.deadline).await?;
        Ok(Level::AtLeast(slot))
    }

    /// Keeps the driver from gathering entries for which a client waits.
    pub fn note_local_read(&self) {
        let now = self.parts().ticks(Instant::now()).0;
        let due = &self.inner.local_read_due;
        if now >= due.load(Relaxed) {
            due.store(now + CLIENTS_STAY.0 / 2, Relaxed);
            // A driver with a full queue is told the next time.
            let _ = self.parts().send(Event::LocalRead);
        }
    }

    /// Has the engine do the work that it has put off, for a stale read. If that takes long, the read sees an older state.
    pub(super) async fn wait_for_recent(&self, db: Option<&DatabaseName>) {
        let progress = self.parts().readers.progress();
        let demand = Demand::Quick(db);
        let slot = progress.reported();
        if !progress.ask(demand, slot) && !self.has_full_disk() {
            let _ = self.wait(demand, slot, Instant::now() + RECENT_TIMEOUT).await;
        }
    }

    /// The one place in which a read waits for entries.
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
        // Unless one entry has held the database for the second half of the wait, this replica is only late, and another one
        // may answer in time. A database that catches up is slow, too, but it commits all the time.
        let is_held = |db| committed() == halfway && progress.ask(Demand::Quick(db), slot) && !is_met();
        let takes_long = || matches!(demand, Demand::All(db) if self.has_full_disk() || is_held(db));
        if waited.is_err() && (here < slot || !takes_long()) {
            let detail = format!("slot {slot} is not applied here yet; this replica has the entries up to slot {here}");
            return Err(ApiError::new(Code::NotReady, detail).with_hint("try again, or ask another replica"));
        }
        waited
    }

    /// Waits until a condition holds that depends on what the engine has done.
    pub(super) async fn wait_for_engine(&self, deadline: Instant, holds: impl Fn() -> bool) -> Result<(), ApiError> {
        let mut progress = self.parts().progress.clone();
        let done = progress.wait_for(|_| holds());
        match tokio::time::timeout_at(deadline.into(), done).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(stopping()),
            Err(_) if self.has_full_disk() => {
                Err(ApiError::new(Code::DiskFull, "the database waits for room on the disk of this replica")
                    .with_hint("ask another replica, or use level=stale; free space here, see d3b-recovery(7)"))
            }
            Err(_) => {
                Err(ApiError::new(Code::RequestTimeout, "the request waited too long for a long write to the database")
                    .with_hint("allow more time, or use level=stale to read the data from before the write"))
            }
        }
    }

    pub(super) fn has_full_disk(&self) -> bool {
        self.status().members.iter().any(|member| member.id == self.replica() && member.is_disk_full)
    }

    fn check_staleness(&self, bound: Duration) -> Result<(), ApiError> {
        let status = self.status();
        let now = self.parts().ticks(Instant::now());
        let age = status.leader_heard_at.map(|heard| Duration::from_millis(now.0.saturating_sub(heard.0)));
        match age {
            Some(age) if age <= bound => Ok(()),
            Some(age) => {
                let detail = format!(
                    "the leader was last heard {} ms ago, the bound is {} ms",
                    age.as_millis(),
                    bound.as_millis()
                );
                Err(ApiError::new(Code::NotReady, detail))
            }
            None => Err(ApiError::new(Code::NotReady, "no leader has been heard from yet")),
        }
    }

    /// Asks the leader for a read index and waits until the engine has the entries up to there.
    ///
    /// # Errors
    /// `no-quorum`, `not-ready` or `overloaded`; `unauthorized` or `forbidden` if the client has lost its rights meanwhile.
    pub async fn read_index(&self, deadline: Instant) -> Result<Slot, ApiError> {
        let ticket = self.ticket();
        let answer = self.parts().replies.reads.expect(ticket);
        self.parts().send(Event::Read(ReadRequest { ticket, deadline: self.parts().ticks(deadline) }))?;
        let slot = answer.await.map_or_else(|| Err(stopping()), |result| result.map_err(unavailable))?;
        self.wait(Demand::Accounts, slot, deadline).await?;
        // This replica may have been behind when it let the request in.
        client::check_rights(client::current().as_deref(), &*self.accounts().await?)?;
        Ok(slot)
    }
}

/// Runs a read on a thread for blocking work. The read ends at its deadline, when its client closes the connection, or
/// when a user cancels the request. If SQLite does not end the read within [`CANCEL_TIMEOUT`] after that, this returns
/// without waiting longer.
pub(super) async fn run_cancellable<T: Send + 'static, E: From<Rejection> + Send + 'static>(
    deadline: Instant,
    read: impl FnOnce(&CancelToken) -> Result<T, E> + Send + 'static,
) -> Result<T, E> {
    let request = client::current();
    client::check(request.as_deref())?;
    let cancel = CancelOnDrop(CancelToken::until(deadline).of_client(&client::current_client()));
    let token = cancel.0.clone();
    let mut running = blocking(move || read(&token));
    let ended = tokio::select! {
        ended = &mut running => Some(ended),
        () = tokio::time::sleep_until(deadline.into()) => None,
        () = client::gone(request.as_deref()) => None,
    };
    let ended = match ended {
        Some(ended) => ended,
        None => {
            cancel.0.cancel();
            let ended = tokio::time::timeout(CANCEL_TIMEOUT, running).await;
            client::check(request.as_deref())?;
            match ended {
                Ok(ended) => ended,
                Err(_) => return Err(timed_out().into()),
            }
        }
    };
    ended.map_err(Rejection::from)?
}
