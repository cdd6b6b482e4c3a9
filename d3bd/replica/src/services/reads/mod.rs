//! The read path. A read first waits until the replica satisfies its consistency level, then runs on a blocking thread.

mod positions;
mod rights;
pub(crate) mod watchers;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use d3b::api::{DatabaseInfo, WaitState};
use d3b::sql::Sql;
use d3b::{ApiError, Code, DatabaseName, Reason, Rejection, Slot};
use d3b_driver::{Event, ReadRequest};
use d3b_engine::reader::{CancelToken, Demand, Inspection, Readers, timed_out};
use tokio::sync::watch;

use super::driver::DriverClient;
use super::request::client::{self, acquire_permit};
use super::request::errors::{about, unavailable};
use super::request::options::{Level, ReadOptions};
use super::request::statements::{Listed, RunningStatement, StatementKind, StatementList, listed_text};
use crate::error::stopping;
use crate::tasks::blocking::blocking;
use crate::tasks::fair_share::PermitPool;
use watchers::EntryWatchers;

/// No log reaches this slot, and the positions of a restored database start above it.
const SLOT_MAX: u64 = 1 << 48;

/// How long a stale read waits for the engine to flush deferred writes.
const RECENT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a request waits for a cancelled read to stop.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(100);

/// How long after corruption is detected requests wait for the database to be repaired.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a waiting request checks whether the repair has finished.
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Reads this replica's databases at a consistency level.
pub struct Reads {
    pub(crate) driver: Arc<DriverClient>,
    pub(crate) readers: Readers,
    /// Notified whenever more entries have been applied.
    pub progress: watch::Receiver<Slot>,
    /// Reads executing in SQLite.
    pub(crate) permits: PermitPool,
    pub(crate) watchers: Arc<Mutex<EntryWatchers>>,
    /// The work in progress, including writes and transactions.
    pub(crate) statements: Arc<StatementList>,
}

impl Reads {
    /// Returns the last slot submitted to the engine. A later read at [`Level::AtLeast`] this slot sees at least what a
    /// read would see now.
    #[must_use]
    pub fn newest_slot(&self) -> Slot {
        self.readers.progress.queued()
    }

    /// Describes one database.
    ///
    /// # Errors
    ///
    /// Returns `db-not-found`, or fails if the cluster is unavailable.
    pub async fn info(&self, db: DatabaseName, options: ReadOptions) -> Result<DatabaseInfo, ApiError> {
        self.on_database(db, options, move |readers, db, token| readers.metadata.database(db, token)).await
    }

    /// Describes a statement's parameters and columns without running it.
    ///
    /// # Errors
    ///
    /// Fails if the statement is invalid or not allowed, or if the cluster is unavailable.
    pub async fn inspect(&self, db: DatabaseName, sql: Sql, options: ReadOptions) -> Result<Inspection, ApiError> {
        let listed = self.list(&db, &sql);
        self.run_listed(listed, options, move |readers, db, token, _| readers.queries.inspect(db, &sql, token)).await
    }

    /// Lists a read of the current request, so that it can be killed.
    pub(crate) fn list(&self, db: &DatabaseName, text: &str) -> Listed {
        self.statements.begin(db, StatementKind::Read, listed_text(text))
    }

    /// Like [`Reads::on_database`], for work whose cost a client chooses. It ends at the database's maximum timeout.
    pub(crate) async fn run_listed<T: Send + 'static>(
        &self,
        listed: Listed,
        mut options: ReadOptions,
        work: impl FnOnce(&Readers, &DatabaseName, &CancelToken, &RunningStatement) -> Result<T, Rejection> + Send + 'static,
    ) -> Result<T, ApiError> {
        let db = listed.db.clone();
        if let Some(author) = listed.request.as_deref().and_then(|request| request.authorized())
            && let Some(timeout_ms) = self.limits(author, &db).await?.timeout_ms
        {
            options.deadline = options.deadline.min(Instant::now() + Duration::from_millis(timeout_ms));
        }
        let work = move |readers: &_, db: &_, token: &_| {
            listed.set_state(WaitState::Running);
            work(readers, db, token, &listed)
        };
        self.on_database(db, options, work).await
    }

    /// Processes a file that is meant for `db` on a blocking thread. Like a read, that is listed as `text` and charged to the client.
    /// `work` must poll the token's [probe](CancelToken::probe).
    ///
    /// # Errors
    ///
    /// Fails if `work` does, is cancelled, or does not end by the deadline.
    pub async fn process_file<T: Send + 'static>(
        &self,
        db: &DatabaseName,
        text: &str,
        deadline: Instant,
        work: impl FnOnce(&CancelToken) -> Result<T, Rejection> + Send + 'static,
    ) -> Result<T, Rejection> {
        let listed = self.list(db, text);
        listed.set_state(WaitState::Running);
        let activity = Arc::clone(&self.readers.activity);
        run_cancellable(deadline, move |token| activity.charge(&token.account, || work(token))).await
    }

    /// Waits until `db` satisfies the consistency level, then runs `work` on a blocking thread.
    pub(crate) async fn on_database<T: Send + 'static>(
        &self,
        db: DatabaseName,
        options: ReadOptions,
        work: impl FnOnce(&Readers, &DatabaseName, &CancelToken) -> Result<T, Rejection> + Send + 'static,
    ) -> Result<T, ApiError> {
        self.wait_until_fresh(options, Some(&db)).await?;
        self.driver.check_release()?;
        let work = move |readers: &_, token: &_| Ok(work(readers, &db, token).map_err(|error| about(&db, error)));
        let read = self.on_readers(options.deadline, work).await;
        // The active SQLite version may have changed while the read was waiting for a thread.
        self.driver.check_release()?;
        read?
    }

    /// Acquires a read permit, then runs `work` on a blocking thread.
    pub(crate) async fn on_readers<T: Send + 'static>(
        &self,
        deadline: Instant,
        work: impl FnOnce(&Readers, &CancelToken) -> Result<T, Rejection> + Send + 'static,
    ) -> Result<T, Rejection> {
        let permit = acquire_permit(&self.permits, Some(deadline)).await?;
        let readers = self.readers.clone();
        run_cancellable(deadline, move |token| {
            // Held until the work finishes, even if the client disconnects first.
            let _permit = permit;
            work(&readers, token)
        })
        .await
    }

    /// Runs a short read of the catalogue on a blocking thread, without a permit or a consistency level.
    pub(crate) async fn look_up<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Readers) -> Result<T, Rejection> + Send + 'static,
    ) -> Result<T, Rejection> {
        let readers = self.readers.clone();
        blocking(move || read(&readers)).await?
    }

    /// Returns `true` if no local database is corrupt.
    #[must_use]
    pub fn serves_all(&self) -> bool {
        self.readers.pool.corrupt().is_empty()
    }

    /// Returns whether this replica can serve `db` (or every database, if `None`). A database under repair is not
    /// served.
    pub async fn serves(&self, db: Option<&DatabaseName>) -> bool {
        let Some(db) = db else { return self.serves_all() };
        !self.check_served(db, Instant::now()).await.is_err_and(|error| error.code == Code::DatabaseFenced)
    }

    /// Rejects requests for a locally corrupt database, after briefly waiting for its repair.
    ///
    /// Replicas with an intact copy would execute a write whose outcome this replica cannot report, and a local read
    /// would miss their writes. This only affects requests that could not be relayed or that started before the
    /// corruption was detected.
    pub(crate) async fn check_served(&self, db: &DatabaseName, deadline: Instant) -> Result<(), ApiError> {
        while !self.serves_all() {
            let name = db.clone();
            let Err(rejection) = self.look_up(move |readers| readers.catalogue.check_served(&name)).await else {
                break;
            };
            let is_recent = self.readers.pool.fenced_at().is_some_and(|at| at.elapsed() < REPAIR_TIMEOUT);
            if rejection.code != Code::DatabaseFenced || !is_recent || Instant::now() >= deadline {
                return Err(about(db, rejection));
            }
            tokio::time::sleep(REPAIR_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until `db` (or every database, if `None`) satisfies the consistency level. Returns an already satisfied
    /// level for the following read, so that it does not request another read index.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unavailable or the deadline passes.
    pub async fn wait_until_fresh(&self, options: ReadOptions, db: Option<&DatabaseName>) -> Result<Level, ApiError> {
        self.driver.check_quarantine()?;
        if options.level != Level::Linearizable {
            self.driver.note_local_read();
        }
        let slot = match options.level {
            Level::Linearizable => self.read_index(options.deadline).await?,
            Level::AtLeast(slot) => slot,
            Level::Position(at) => match db {
                Some(db) => Box::pin(self.reach(db, at, options.deadline)).await?,
                None if at.position.0 > SLOT_MAX => {
                    let detail = format!("{} is a position of a restored database, not a log slot", at.position);
                    return Err(ApiError::new(Code::BadRequest, detail)
                        .with_hint("use it only in requests for that database, or with d3bctl wait --db"));
                }
                None => Slot(at.position.0),
            },
            Level::Stale { max_staleness } => {
                max_staleness.map_or(Ok(()), |bound| self.driver.check_staleness(bound))?;
                self.wait_for_recent(db).await;
                return Ok(options.level);
            }
        };
        if let Some(db) = db {
            self.check_served(db, options.deadline).await?;
        }
        self.wait(Demand::All(db), slot, options.deadline).await?;
        self.recheck(client::current().as_deref(), db).await?;
        Ok(Level::AtLeast(slot))
    }

    /// Flushes deferred writes before a stale read. If that takes too long, the read sees an older state.
    pub(crate) async fn wait_for_recent(&self, db: Option<&DatabaseName>) {
        let progress = &self.readers.progress;
        let demand = Demand::Quick(db);
        let slot = progress.reported();
        if !progress.ask(demand, slot) && !self.driver.has_full_disk() {
            let _ = self.wait(demand, slot, Instant::now() + RECENT_TIMEOUT).await;
        }
    }

    /// Waits for entries up to `slot` to be applied. All reads wait here.
    pub(crate) async fn wait(&self, demand: Demand<'_>, slot: Slot, deadline: Instant) -> Result<(), ApiError> {
        let progress = &self.readers.progress;
        if progress.ask(demand, slot) {
            return Ok(());
        }
        let is_met = || progress.ask(demand, slot);
        let now = Instant::now();
        if Box::pin(self.wait_for_engine(now + deadline.saturating_duration_since(now) / 2, is_met)).await.is_ok() {
            return self.driver.check_quarantine();
        }
        let committed = || match demand {
            Demand::All(Some(db)) => progress.committed(db),
            Demand::All(None) | Demand::Quick(_) | Demand::Accounts => progress.committed_everywhere(),
        };
        let halfway = committed();
        let waited = Box::pin(self.wait_for_engine(deadline, is_met)).await;
        self.driver.check_quarantine()?;
        let here = progress.reported();
        // Unless a single entry held the database for the second half of the wait, this replica is merely lagging and
        // another may respond in time. A database that is catching up is also slow, but it keeps committing.
        let is_held = |db| committed() == halfway && progress.ask(Demand::Quick(db), slot) && !is_met();
        let takes_long = || matches!(demand, Demand::All(db) if self.driver.has_full_disk() || is_held(db));
        if waited.is_err() && (here < slot || !takes_long()) {
            let detail = format!("slot {slot} has not been applied yet; this replica is at slot {here}");
            return Err(ApiError::new(Code::NotReady, detail).with_hint("retry, or use another replica"));
        }
        waited
    }

    /// Waits until `holds` returns true, re-evaluating it whenever the engine makes progress.
    pub(crate) async fn wait_for_engine(&self, deadline: Instant, holds: impl Fn() -> bool) -> Result<(), ApiError> {
        let mut progress = self.progress.clone();
        let done = progress.wait_for(|_| holds());
        match tokio::time::timeout_at(deadline.into(), done).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(stopping()),
            Err(_) if self.driver.has_full_disk() => {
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

    /// Requests a read index from the leader and waits until the engine has received the entries up to it.
    ///
    /// # Errors
    ///
    /// Returns `no-quorum`, `not-ready` or `overloaded`. Returns `unauthorized` or `forbidden` if the client has lost
    /// its rights since the request arrived.
    pub async fn read_index(&self, deadline: Instant) -> Result<Slot, ApiError> {
        let slot = self.catch_up(deadline).await?;
        // This replica may have been lagging when it authorized the request.
        client::check_rights(client::current().as_deref(), &*self.local_accounts().await?)?;
        Ok(slot)
    }

    async fn catch_up(&self, deadline: Instant) -> Result<Slot, ApiError> {
        let request = |ticket| Event::Read(ReadRequest { ticket, deadline: self.driver.clock.ticks(deadline) });
        let slot = self.driver.ask(|replies| &replies.reads, request).await?.map_err(unavailable)?;
        self.wait(Demand::Accounts, slot, deadline).await?;
        Ok(slot)
    }
}

/// Runs a read on a blocking thread, and interrupts it on deadline, client disconnect or cancellation. Stops waiting if
/// SQLite has not returned within [`CANCEL_TIMEOUT`] of the interrupt.
pub(crate) async fn run_cancellable<T: Send + 'static>(
    deadline: Instant,
    read: impl FnOnce(&CancelToken) -> Result<T, Rejection> + Send + 'static,
) -> Result<T, Rejection> {
    let request = client::current();
    let token = CancelToken::until(deadline).charged_to(request.as_ref().map(|it| it.cpu.clone()).unwrap_or_default());
    request.iter().for_each(|request| request.set_read(token.clone()));
    client::check(request.as_deref())?;
    // This future is dropped when the client disconnects.
    let cancel = scopeguard::guard(token.clone(), |token| token.cancel());
    let mut running = blocking(move || read(&token));
    let is_gone = tokio::select! {
        finished = &mut running => return client::check(request.as_deref()).and(finished?),
        () = tokio::time::sleep_until(deadline.into()) => false,
        () = client::gone(request.as_deref()) => true,
    };
    cancel.cancel();
    let finished = tokio::time::timeout(CANCEL_TIMEOUT, running).await;
    client::check(request.as_deref())?;
    if is_gone {
        return Err(client::stopped_waiting());
    }
    finished.map_err(|_| timed_out())??
}
