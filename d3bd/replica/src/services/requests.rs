//! Lists and ends the statements and transactions that are in progress on this replica.
//!
//! A write stays listed for as long as it waits for a slow job, even if its request has ended. Only the replica that has received it
//! lists it, and only the whole cluster can cancel it.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use d3b::api::{RunningRequest, WaitState};
use d3b::{ApiError, Author, Code, Command, DatabaseId, DatabaseName, Identity, Rejection, Role, Slot};
use d3b_driver::Event;
use d3b_engine::reader::UnappliedWrite;
use d3b_paxos::types::HELD_MAX;

use super::cluster::members::Members;
use super::driver::DriverClient;
use super::reads::Reads;
use super::request::client::ClientRequest;
use super::request::describe::excerpt;
use super::request::statements::{RunningStatement, StatementKind, TEXT_BYTES_MAX};
use super::transactions::executor::Executor;
use crate::tasks::worker::{Next, Worker};

/// How long it may take until the leader returns a write that has been waiting for a lock, or until a proposed one is known to be slow.
const WITHDRAW_TIMEOUT: Duration = Duration::from_millis(1_500);
const WITHDRAW_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often running work is authorized again.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Writes are only cancelled automatically once the first in their queue is this old, because that briefly pauses all writes.
/// Tests can override it.
const ABANDONED_AGE_MIN_MS: u64 = 1_000;
/// How long the cluster may take to decide about a cancellation.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);

/// The work in progress.
pub struct Requests {
    pub(crate) driver: Arc<DriverClient>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) members: Arc<Members>,
    pub(crate) executor: Arc<Executor>,
}

/// A log entry that this replica has received, and that waits for a slow job or is that job.
struct SlowWrite {
    database: DatabaseId,
    write: UnappliedWrite,
    /// The log time of the first entry in its queue, in milliseconds.
    head_ms: u64,
    /// Its CPU time on this replica, if it is running.
    cpu: Option<Duration>,
}

/// A statement or transaction, and its entries. A write that was resent may have several.
struct Work {
    statement: Arc<RunningStatement>,
    entries: Vec<SlowWrite>,
}

impl Requests {
    /// Lists the work whose author satisfies `is_visible`.
    #[must_use]
    pub fn list(&self, is_visible: impl Fn(&Identity) -> bool) -> Vec<RunningRequest> {
        let status = self.driver.status();
        let describe = |Work { statement, entries }| {
            let cpu = entries.iter().find_map(|entry: &SlowWrite| entry.cpu);
            let (holds_lock, state) = match statement.kind {
                StatementKind::Transaction(id) => self.executor.decide(|host, _| host.describe(id))?,
                _ if cpu.is_some() => (false, Some(WaitState::Running)),
                _ if !entries.is_empty() => (false, Some(WaitState::Queued)),
                StatementKind::Write(ticket) => (false, status.lock_waits.get(&ticket).map(|_| WaitState::LockWait)),
                StatementKind::Read | StatementKind::InTransaction | StatementKind::Logged => (false, None),
            };
            let it = statement.describe()?;
            let cpu_us = cpu.map(|cpu| cpu.as_micros() as u64).or(it.cpu_us);
            Some(RunningRequest { holds_lock, state: state.unwrap_or(it.state), cpu_us, ..it })
        };
        let found = self.find(|request| is_visible(&request.author.identity));
        found.into_iter().filter_map(describe).collect()
    }

    /// Returns the work whose request satisfies `is_wanted`. An entry whose request has ended gets an ID that names its slot.
    fn find(&self, is_wanted: impl Fn(&ClientRequest) -> bool) -> Vec<Work> {
        let mut entries: HashMap<_, Vec<SlowWrite>> = HashMap::new();
        for entry in self.slow_writes(|_| true) {
            entries.entry(entry.write.command.origin).or_default().push(entry);
        }
        let with_entries = |statement: Arc<RunningStatement>| {
            let entries = match statement.kind {
                StatementKind::Write(ticket) => entries.remove(&self.driver.origin(ticket)),
                _ => None,
            };
            Work { statement, entries: entries.unwrap_or_default() }
        };
        let mut found: Vec<Work> = self.reads.statements.all().into_iter().map(with_entries).collect();
        found.retain(|work| work.statement.request.as_deref().is_some_and(&is_wanted));
        for entries in entries.into_values() {
            let UnappliedWrite { slot, time_ms, ref command } = entries[0].write;
            let id = format!("{}-slot-{slot}", self.driver.replica);
            let request = command.author.clone().map(|author| ClientRequest::unconnected(id, author));
            if let Some(request) = request.filter(&is_wanted) {
                let operation = &command.keyed.operation;
                let text = excerpt(operation, TEXT_BYTES_MAX);
                let statement = RunningStatement::logged(request, operation.database(), text, time_ms);
                found.push(Work { statement: Arc::new(statement), entries });
            }
        }
        found
    }

    /// Returns this replica's entries whose command satisfies `is_wanted`, queue by queue.
    fn slow_writes(&self, is_wanted: impl Fn(&Command) -> bool) -> Vec<SlowWrite> {
        let mut found = Vec::new();
        for (database, queue) in self.reads.readers.progress.slow_queues() {
            let running = queue.slice.entry();
            let own = queue.writes.iter().filter(|write| write.command.origin.replica == self.driver.replica);
            found.extend(own.filter(|write| is_wanted(&write.command)).map(|write| SlowWrite {
                database,
                write: write.clone(),
                head_ms: queue.writes[0].time_ms,
                cpu: (running == write.slot).then(|| queue.cpu.used()),
            }));
        }
        found
    }

    /// Ends the work that request `id` has started, if its author satisfies `is_visible`. Voiding a logged write pauses the whole cluster
    /// and takes a place in its configuration, so that needs `may_void`.
    ///
    /// # Errors
    ///
    /// Returns `not-found` if there is none, `forbidden`, or `precondition` if it includes a write that a replica may have applied.
    pub async fn cancel(
        &self,
        id: &str,
        is_visible: impl Fn(&Identity) -> bool,
        may_void: bool,
    ) -> Result<(), ApiError> {
        let found = self.find(|request| request.id == id && is_visible(&request.author.identity));
        if found.is_empty() {
            let detail = format!("request {id} is not running");
            return Err(ApiError::new(Code::NotFound, detail).with_hint("d3bctl top lists the requests in progress"));
        }
        let cause = Rejection::new(Code::Cancelled, "it was killed");
        let mut proposed = Vec::new();
        for mut work in found {
            if !self.end(&work.statement, &cause) && !self.withdraw(&mut work).await {
                proposed.push(work);
            }
        }
        let attempts: Vec<_> = proposed.iter().map(|work| self.attempts(work)).collect();
        let slots: BTreeSet<Slot> = attempts.iter().flatten().copied().collect();
        if !slots.is_empty() {
            if !may_void {
                let detail =
                    "permission denied: the write is in the log, where only an admin of all databases can cancel it";
                return Err(ApiError::new(Code::Forbidden, detail).with_hint("wait until it ends, or ask an admin"));
            }
            let slots: Vec<_> = slots.into_iter().take(HELD_MAX).collect();
            self.members.cancel(&slots, Instant::now() + CANCEL_TIMEOUT).await?;
        }
        if attempts.iter().any(Vec::is_empty) {
            return Err(ApiError::new(Code::Precondition, "cannot cancel a write that is being committed")
                .with_hint("its outcome will appear in the log; see d3bctl log tail"));
        }
        Ok(())
    }

    /// Returns the slots of a write or a commit, and of its client's other attempts through any replica. Each could execute it.
    fn attempts(&self, work: &Work) -> Vec<Slot> {
        let own = work.entries.iter().map(|entry| &entry.write);
        let key = match work.statement.kind {
            StatementKind::Transaction(id) => Some(id.key()),
            _ => own.clone().next().map(|write| write.command.keyed.key.clone()),
        };
        let account = work.statement.request.as_ref().map(|request| request.author.identity.name());
        let is_attempt = |write: &&UnappliedWrite| {
            let Command { keyed, author, .. } = &*write.command;
            Some(&keyed.key) == key.as_ref()
                && keyed.operation.database() == work.statement.db
                && author.as_ref().map(|author| author.identity.name()) == account
        };
        let queues = self.reads.readers.progress.slow_queues();
        let others = queues.iter().flat_map(|(_, queue)| &queue.writes).filter(is_attempt);
        own.chain(others).map(|write| write.slot).collect()
    }

    /// Starts to end a statement or transaction. Returns false if it may still take effect.
    fn end(&self, statement: &RunningStatement, cause: &Rejection) -> bool {
        let cancel = || statement.request.iter().for_each(|request| request.cancel(&cause.detail));
        match statement.kind {
            StatementKind::Transaction(id) => self.executor.decide(|host, now| host.cancel(now, id, cause)),
            StatementKind::Write(ticket) => {
                cancel();
                // If the driver's queue is full, the write keeps waiting and is not reported as withdrawn.
                let _ = self.driver.send(Event::CancelLockWait(ticket));
                false
            }
            StatementKind::Logged => false,
            StatementKind::Read | StatementKind::InTransaction => {
                cancel();
                true
            }
        }
    }

    /// Waits until a write has ended without being proposed, and returns true, or until it has entries. The leader may still propose a
    /// write that it is holding, if the lock is released first.
    async fn withdraw(&self, work: &mut Work) -> bool {
        let StatementKind::Write(ticket) = work.statement.kind else { return false };
        let origin = self.driver.origin(ticket);
        let deadline = Instant::now() + WITHDRAW_TIMEOUT;
        while !work.statement.is_withdrawn.load(Relaxed) {
            if !work.entries.is_empty() || Instant::now() >= deadline {
                return false;
            }
            tokio::time::sleep(WITHDRAW_POLL_INTERVAL).await;
            work.entries = self.slow_writes(|command| command.origin == origin);
        }
        true
    }

    /// Keeps ending the work of clients that may no longer read its database.
    pub(crate) async fn end_revoked(self: Arc<Self>) {
        let step = async move || {
            for statement in self.reads.statements.all() {
                if let Some(author) = statement.request.as_deref().and_then(ClientRequest::authorized)
                    && let Some(cause) = self.revocation(author, &statement.db).await
                {
                    self.end(&statement, &cause);
                }
            }
            Ok(Next::After(RECHECK_INTERVAL))
        };
        Worker::new("revocations").run(step).await;
    }

    /// Keeps cancelling the slow writes of such clients, and those whose database has been dropped or replaced.
    pub(crate) async fn void_abandoned(self: Arc<Self>) {
        let step = async move || {
            let mut abandoned = Vec::new();
            for queue in self.slow_writes(|_| true).chunk_by(|one, other| one.database == other.database) {
                for (position, entry) in queue.iter().enumerate() {
                    if self.is_abandoned(entry).await? {
                        abandoned.push((position, entry.write.slot));
                    }
                }
            }
            // The queues take turns, so one that cannot be cancelled does not block the others.
            abandoned.sort_unstable();
            let slots: Vec<_> = abandoned.into_iter().map(|(_, slot)| slot).take(HELD_MAX).collect();
            if !slots.is_empty() {
                self.members.cancel(&slots, Instant::now() + CANCEL_TIMEOUT).await?;
            }
            Ok(Next::After(RECHECK_INTERVAL))
        };
        Worker::new("cancellations").backoff(RECHECK_INTERVAL, CANCEL_TIMEOUT).run(step).await;
    }

    async fn is_abandoned(&self, entry: &SlowWrite) -> Result<bool, ApiError> {
        let SlowWrite { database, head_ms, write: UnappliedWrite { ref command, .. }, .. } = *entry;
        let age_min_ms = d3b::test_override("D3B_TEST_CANCEL_AFTER").unwrap_or(ABANDONED_AGE_MIN_MS);
        let is_old = self.driver.log_time_ms().is_ok_and(|now| now >= head_ms.saturating_add(age_min_ms));
        let Some(author) = command.author.as_ref().filter(|_| is_old) else { return Ok(false) };
        let db = command.keyed.operation.database();
        if self.reads.readers.catalogue.known_id(&db) != Some(database) {
            let Some(name) = self.reads.look_up(move |readers| readers.catalogue.live_name(database)).await? else {
                return Ok(true);
            };
            // A rename ends the rights to the old name, but not the writes that were logged under it.
            if name != db {
                return Ok(self.reads.limits(author, &name).await?.access.check(Role::Reader, &name).is_err());
            }
        }
        Ok(self.revocation(author, &db).await.is_some())
    }

    /// Returns why an author may no longer read a database.
    async fn revocation(&self, author: &Author, db: &DatabaseName) -> Option<Rejection> {
        let error = self.check_access(author, db).await.err()?;
        matches!(error.code, Code::Unauthorized | Code::Forbidden).then(|| error.into())
    }

    async fn check_access(&self, author: &Author, db: &DatabaseName) -> Result<(), ApiError> {
        let accounts = self.reads.local_accounts().await?;
        // Expiry does not count, because a transaction may continue with a newer token.
        let may_read = || accounts.rights_of(author, 0).is_some_and(|it| it.include(Role::Reader, db));
        if author.checked_at < accounts.changed && !may_read() {
            return Err(ApiError::new(Code::Unauthorized, "its credentials or rights were revoked"));
        }
        self.reads.recheck_author(author, Some(db)).await
    }
}
