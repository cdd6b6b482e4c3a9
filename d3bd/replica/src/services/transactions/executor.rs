//! Executes the decisions of the transaction [`Host`]: it owns the overlays and permits, and does the waiting.
//!
//! Each request runs on its own task, and locks the host only for a decision. A short statement never leaves its thread.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use d3b::api::{TransactionMode, WaitState};
use d3b::entry::StepStamp;
use d3b::functions::{Call, MissingResults, Round};
use d3b::pools;
use d3b::sql::Sql;
use d3b::{ApiError, Code, DatabaseName, Operation, Reason, Rejection, Slot, Transaction, TransactionStep, lock};
use d3b_driver::transactions::{
    Begin, Done, Drain, Execution, Finished, Host, HostEffect, HostSettings, Intent, Snapshot, Step, TICK_INTERVAL,
    Timeouts, TransactionId, Turn, not_found,
};
use d3b_driver::{Event, LockFailure, LockGrant, LockOwner, LockRequest};
use d3b_engine::overlay::{Overlay, StepResult, name_lost};
use d3b_engine::reader::{CancelToken, Demand, Inspection, timed_out};
use d3b_paxos::types::Ticks;
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

use super::retry::{LastReply, StatementId};
use super::sequences::{Sequences, TransactionRowids};
use super::{BeginOptions, StatementReply, StatementRequest, TransactionAction, TransactionReply};
use crate::services::driver::DriverClient;
use crate::services::reads::Reads;
use crate::services::request::client;
use crate::services::request::errors::{busy, unavailable};
use crate::services::request::statements::{Listed, StatementKind};
use crate::services::writes::Writes;
use crate::settings::ReplicaSettings;
use crate::tasks::blocking::{blocking, blocking_if, drop_blocking};
use crate::tasks::fair_share::{Permit, PermitPool};
use crate::tasks::worker::{Next, Worker};

/// How long a transaction waits for a permit.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(2);
/// An async thread copies the statements of a transaction if they take at most this much memory.
const QUICK_COPY_BYTES_MAX: u64 = 64 << 10;
/// How often to re-interrupt a cancelled statement.
const CANCEL_INTERVAL: Duration = Duration::from_millis(50);
/// See [`HostSettings::wal_bytes_max`]. A WAL file keeps half of this size after a reset.
const WAL_BYTES_MAX: u64 = 128 << 20;
/// See [`HostSettings::losses_for_priority`]. Priority stops all other writers, so ordinary contention must rarely reach it.
const LOSSES_FOR_PRIORITY: u8 = 4;
/// How long new transactions wait for a complete checkpoint.
const RESET_TIMEOUT: Duration = Duration::from_millis(500);
/// Poll interval during a WAL reset.
const RESET_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The transactions that this replica hosts.
pub(crate) struct Executor {
    state: Mutex<State>,
    driver: Arc<DriverClient>,
    reads: Arc<Reads>,
    writes: Arc<Writes>,
    permits: PermitPool,
    overlay_permits: PermitPool,
    /// Memory for statements, in MiB. Each transaction's first MiB is not charged.
    statement_memory: PermitPool,
    sequences: Arc<Sequences>,
    wal_reset_ended: Notify,
    pub(super) lock_idle_timeout: Duration,
}

struct State {
    host: Host,
    resources: HashMap<TransactionId, Resources>,
    is_monitored: bool,
}

struct Resources {
    /// Locked during a turn, so that other requests queue.
    workspace: Arc<tokio::sync::Mutex<Workspace>>,
    _end: DropGuard,
}

struct Workspace {
    db: DatabaseName,
    options: BeginOptions,
    listed: Listed,
    contents: Contents,
    /// Cancelled when the transaction ends, which stops the request that is using it.
    ended: CancellationToken,
    _permit: Permit,
    /// Shared with the work on a new overlay, which may outlive its request.
    overlay_permit: Option<Arc<Permit>>,
    statement_memory: Option<Permit>,
    /// The memory size of the statements, in bytes.
    statement_bytes: u64,
    last_reply: Option<LastReply>,
}

enum Contents {
    Empty,
    Overlay(Box<Overlay>),
    /// The statements of a transaction that has given up its overlay for a commit.
    Detached(Transaction),
}

/// The kind of async thread that a request runs on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Thread {
    Client,
    /// It also carries consensus messages, so it runs no SQL of a tenant.
    Peer,
}

/// A request during its turn, which ends when this is dropped.
struct Request {
    executor: Arc<Executor>,
    turn: Turn,
    workspace: OwnedMutexGuard<Workspace>,
}

impl Executor {
    pub fn new(settings: &ReplicaSettings, writes: &Arc<Writes>) -> Arc<Executor> {
        let host = Host::new(HostSettings {
            lock_idle_timeout: Ticks(u64::try_from(settings.lock_idle_timeout.as_millis()).unwrap_or(u64::MAX)),
            statement_bytes_max: settings.transaction_memory.min(Operation::LARGE_BYTES_MAX) / 2,
            wal_bytes_max: d3b::test_override("D3B_TEST_LOG_MAX").unwrap_or(WAL_BYTES_MAX),
            losses_for_priority: LOSSES_FOR_PRIORITY,
        });
        Arc::new(Executor {
            state: Mutex::new(State { host, resources: HashMap::new(), is_monitored: false }),
            driver: Arc::clone(&writes.driver),
            reads: Arc::clone(&writes.reads),
            writes: Arc::clone(writes),
            permits: PermitPool::new("transaction permits", pools::TRANSACTIONS),
            overlay_permits: PermitPool::new("active transaction permits", pools::OVERLAYS),
            statement_memory: PermitPool::new("MiB of transaction memory", settings.transaction_memory >> 20),
            sequences: Arc::default(),
            wal_reset_ended: Notify::new(),
            lock_idle_timeout: settings.lock_idle_timeout,
        })
    }

    /// Returns the number of open transactions.
    pub fn count(&self) -> usize {
        lock(&self.state).host.count()
    }

    /// See [`Host::is_in_use`].
    pub(super) fn is_in_use(&self) -> bool {
        self.decide(|host, now| host.is_in_use(now))
    }

    /// Calls the host with the current time, and executes its effects.
    pub fn decide<T>(&self, call: impl FnOnce(&mut Host, Ticks) -> T) -> T {
        let mut state = lock(&self.state);
        let result = call(&mut state.host, self.driver.clock.ticks(Instant::now()));
        let effects = state.host.take_effects();
        // Sending an event may run the driver on this thread.
        drop(state);
        for effect in effects {
            match effect {
                HostEffect::UpdateLock(owner, update) => {
                    let _ = self.driver.send(Event::LockUpdate(owner, update));
                }
                HostEffect::Discard(id) => {
                    let _resources = lock(&self.state).resources.remove(&id);
                }
            }
        }
        result
    }

    fn instant(&self, ticks: Ticks) -> Instant {
        self.driver.clock.started + Duration::from_millis(ticks.0)
    }

    fn timeouts(&self, deadline: Instant, busy_timeout: Option<Duration>) -> Timeouts {
        let busy_until = busy_timeout.map_or(deadline, |timeout| Instant::now() + timeout);
        Timeouts { deadline: self.driver.clock.ticks(deadline), busy_until: self.driver.clock.ticks(busy_until) }
    }

    /// Starts a transaction once a permit is available.
    pub(super) async fn begin(
        self: &Arc<Self>,
        db: DatabaseName,
        options: BeginOptions,
    ) -> Result<TransactionId, Rejection> {
        let BeginOptions { mode, busy_timeout, deadline, extension, .. } = options;
        let permit = self.permits.wait(&options.client, 1, deadline).await?;
        let id = TransactionId::new(self.driver.replica, d3b::time::now_ms(), u128::from_le_bytes(d3b::random_bytes()));
        let begin = Begin {
            id,
            db: db.clone(),
            mode,
            client: options.client.clone(),
            may_write: options.author.is_some(),
            recently_locked: mode == TransactionMode::Deferred
                && self.reads.readers.overlays.recently_locked_by_default(&db),
            timeouts: self.timeouts(deadline, busy_timeout),
        };
        let ended = CancellationToken::new();
        let shared = Arc::new(tokio::sync::Mutex::new(Workspace {
            listed: self.reads.statements.begin(&db, StatementKind::Transaction(id), "BEGIN".to_owned()),
            db,
            options,
            contents: Contents::Empty,
            ended: ended.clone(),
            _permit: permit,
            overlay_permit: None,
            statement_memory: None,
            statement_bytes: 0,
            last_reply: None,
        }));
        let workspace = Arc::clone(&shared).lock_owned().await;
        let (turn, step) = {
            let mut state = lock(&self.state);
            debug_assert!(!state.resources.contains_key(&id), "transaction IDs are unique");
            state.resources.insert(id, Resources { workspace: shared, _end: ended.drop_guard() });
            if !std::mem::replace(&mut state.is_monitored, true) {
                self.spawn_monitor();
            }
            state.host.begin(self.driver.clock.ticks(Instant::now()), begin)
        };
        let ended = workspace.ended.clone();
        let mut request = Request { executor: Arc::clone(self), turn, workspace };
        let prepared = ended.run_until_cancelled(request.prepare(step, extension)).await;
        // The host knows why it has ended.
        prepared.unwrap_or_else(|| self.decide(|host, _| host.check(id, &request.workspace.db))).map(|()| id)
    }

    /// Executes an action on a local transaction. `cancelled` interrupts a running statement.
    pub(super) async fn act(
        self: &Arc<Self>,
        id: TransactionId,
        db: &DatabaseName,
        time_max: Duration,
        cancelled: impl Future<Output = ()>,
        thread: Thread,
        action: TransactionAction,
    ) -> Result<TransactionReply, Rejection> {
        let deadline = Instant::now() + time_max;
        match action {
            TransactionAction::Run(statement) => {
                let mut cancelled = std::pin::pin!(cancelled);
                let request = tokio::select! {
                    biased;
                    // A retry waits for its first attempt, which may be a long statement.
                    request = self.enter(id, db, deadline + statement.extension) => request?,
                    () = &mut cancelled => return Err(timed_out()),
                };
                request.run(statement, time_max, cancelled, thread).await
            }
            TransactionAction::Inspect { sql } => {
                let mut request = self.enter(id, db, deadline).await?;
                request.pace().await?;
                request.inspect(sql, time_max).await?.1.map(TransactionReply::Inspected)
            }
            TransactionAction::Heartbeat { may_write } => {
                self.decide(|host, now| host.heartbeat(now, id, db, may_write)).map(|()| TransactionReply::Done)
            }
            TransactionAction::Finish { after } => {
                self.enter(id, db, deadline).await?.finish(after).await.map(TransactionReply::Finished)
            }
            TransactionAction::Settle(settlement) => {
                self.decide(|host, now| host.settle(now, id, db, settlement)).map(|()| TransactionReply::Done)
            }
            TransactionAction::RollBack => self
                .decide(|host, _| host.roll_back(id, db))
                .map(|may_commit| TransactionReply::RolledBack { may_commit }),
        }
    }

    /// Waits for the transaction's earlier requests, and starts a turn.
    async fn enter(
        self: &Arc<Self>,
        id: TransactionId,
        db: &DatabaseName,
        deadline: Instant,
    ) -> Result<Request, Rejection> {
        let workspace = {
            let state = lock(&self.state);
            state.host.check(id, db)?;
            Arc::clone(&state.resources[&id].workspace)
        };
        let workspace = tokio::time::timeout_at(deadline.into(), workspace.lock_owned()).await.map_err(|_| {
            let detail = "timed out waiting for another statement in this transaction to finish";
            Rejection::new(Code::RequestTimeout, detail).with_reason(Reason::OutOfSequence)
        })?;
        let turn = self.decide(|host, _| host.enter(id))?;
        Ok(Request { executor: Arc::clone(self), turn, workspace })
    }

    /// Waits until the replica has applied every previously acknowledged write to `db`.
    async fn catch_up(&self, db: &DatabaseName, deadline: Instant, extension: Duration) -> Result<(), ApiError> {
        self.driver.check_quarantine()?;
        let slot = self.reads.read_index(deadline).await?;
        self.wait_for_slot(db, slot, deadline, extension).await
    }

    /// Waits until `db` has applied `slot`. The slot must be chosen by the deadline, but long writes get `extension` to finish.
    async fn wait_for_slot(
        &self,
        db: &DatabaseName,
        slot: Slot,
        deadline: Instant,
        extension: Duration,
    ) -> Result<(), ApiError> {
        self.reads.check_served(db, deadline).await?;
        if !self.reads.readers.progress.ask(Demand::All(Some(db)), slot) {
            self.reads.wait(Demand::Accounts, slot, deadline).await?;
            let deadline = if self.driver.has_full_disk() { deadline } else { deadline + extension };
            self.reads.wait(Demand::All(Some(db)), slot, deadline).await?;
        }
        self.reads.recheck(client::current().as_deref(), Some(db)).await
    }

    async fn acquire_lock(&self, owner: LockOwner, busy_until: Ticks, deadline: Ticks) -> Result<LockGrant, ApiError> {
        let request = |ticket| Event::Lock(LockRequest { ticket, owner, busy_until, deadline });
        let current = client::current();
        let reply = tokio::select! {
            biased;
            reply = self.driver.ask(|replies| &replies.locks, request) => reply?,
            // Otherwise each such transaction would get the lock in turn, and keep it until the idle timeout.
            () = client::gone(current.as_deref()) => return Err(client::stopped_waiting().into()),
        };
        match reply {
            Ok(grant) => Ok(grant),
            Err(LockFailure::Busy) => Err(busy()),
            Err(LockFailure::Unavailable(reason)) => Err(unavailable(reason)),
        }
    }

    /// Performs [`Step::AwaitGrant`].
    async fn wait_for_granted(
        &self,
        db: &DatabaseName,
        grant: LockGrant,
        deadline: Instant,
        extension: Duration,
    ) -> Result<Done, ApiError> {
        self.driver.check_quarantine()?;
        self.driver.note_local_read();
        let mut status = self.driver.status.clone();
        tokio::select! {
            biased;
            applied = self.wait_for_slot(db, grant.base, deadline, extension) => applied.map(|()| Done::Step),
            _ = status.wait_for(|status| status.ballot > grant.ballot) => Ok(Done::LeaderChanged),
        }
    }

    /// Starts the task that ticks the host, and measures WALs and resolves names for it, until the host is empty.
    fn spawn_monitor(self: &Arc<Self>) {
        let executor = Arc::downgrade(self);
        let interval = Duration::from_millis(TICK_INTERVAL.0);
        let step = async move || {
            let Some(this) = executor.upgrade() else { return Ok(Next::Done) };
            this.sequences.prune(this.driver.clock.ticks(Instant::now()));
            this.decide(Host::tick);
            for db in this.decide(|host, _| host.wals_to_measure()) {
                this.resolve_name(db.clone());
                let overlays = &this.reads.readers.overlays;
                let bytes = overlays.log_bytes(&db);
                if overlays.is_streamed(&db) {
                    this.decide(|host, _| host.wal_pinned(&db));
                } else if this.decide(|host, now| host.wal_measured(now, &db, bytes)) {
                    tokio::spawn(Arc::clone(&this).reset_wal(db, bytes));
                }
            }
            let mut state = lock(&this.state);
            debug_assert!(state.is_monitored, "only one monitor runs at a time");
            state.is_monitored = !state.host.is_empty();
            Ok(if state.is_monitored { Next::After(interval) } else { Next::Done })
        };
        // Without the first pause, each of a client's short transactions could start a new monitor.
        tokio::spawn(async move {
            tokio::time::sleep(interval).await;
            Worker::new("transactions").run(step).await;
        });
    }

    /// Tells the host which database has the name `db`. This may read the catalogue, which must not delay lease renewals.
    fn resolve_name(self: &Arc<Self>, db: DatabaseName) {
        let this = Arc::clone(self);
        let asked_at = self.driver.clock.ticks(Instant::now());
        let is_cached = self.reads.readers.catalogue.known_id(&db).is_some();
        let resolve = move || {
            // The next tick tries again.
            let Ok(origin) = this.reads.readers.catalogue.origin(&db) else { return };
            this.decide(|host, _| host.name_resolved(asked_at, &db, origin.map(|(_, named)| named), name_lost));
        };
        if is_cached { resolve() } else { drop(blocking(resolve)) }
    }

    /// Drains a database whose WAL has grown to `bytes`, and checkpoints until the WAL can restart.
    async fn reset_wal(self: Arc<Self>, db: DatabaseName, bytes: u64) {
        let drained = loop {
            match self.decide(|host, now| host.drain(now, &db)) {
                Drain::Wait => tokio::time::sleep(RESET_POLL_INTERVAL).await,
                drained => break drained,
            }
        };
        let until = Instant::now() + RESET_TIMEOUT;
        while drained == Drain::Checkpoint
            && Instant::now() < until
            && self.reads.readers.overlays.log_bytes(&db) >= bytes
        {
            let readers = self.reads.readers.clone();
            let name = db.clone();
            if !matches!(blocking(move || readers.overlays.checkpoint_wal(&name)).await, Ok(Ok(false))) {
                break;
            }
            tokio::time::sleep(RESET_POLL_INTERVAL).await;
        }
        self.decide(|host, _| host.end_wal_reset(&db));
        self.wal_reset_ended.notify_waiters();
    }
}

impl Request {
    /// Waits until the database's rate limit allows a statement. That happens during its turn, so that parallel requests gain nothing.
    async fn pace(&mut self) -> Result<(), Rejection> {
        let Workspace { db, listed, .. } = &mut *self.workspace;
        let Some(request) = &listed.request else { return Ok(()) };
        let limits = self.executor.reads.limits(&request.author, db).await?;
        self.executor.writes.limiter.pace(db, limits).await;
        Ok(())
    }

    /// Performs the host's steps until the transaction is ready. Long writes get `extension` to finish.
    async fn prepare(&mut self, mut step: Step, extension: Duration) -> Result<(), Rejection> {
        let mut opened = scopeguard::guard(None, |opened| opened.into_iter().for_each(discard));
        while step != Step::Ready {
            self.workspace.listed.set_state(match step {
                Step::Lock { .. } => WaitState::LockWait,
                Step::Adopt { .. } => WaitState::Running,
                _ => WaitState::Queued,
            });
            let done = Box::pin(self.perform(step, extension, &mut opened)).await;
            step = self.executor.decide(|host, now| host.advance(now, &mut self.turn, done))?;
        }
        self.workspace.listed.set_state(WaitState::Running);
        Ok(())
    }

    /// Performs one step. `opened` holds a new overlay until it is adopted.
    async fn perform(
        &mut self,
        step: Step,
        extension: Duration,
        opened: &mut Option<Overlay>,
    ) -> Result<Done, Rejection> {
        let executor = Arc::clone(&self.executor);
        let instant = |ticks| executor.instant(ticks);
        match step {
            Step::CatchUp { deadline } => executor.catch_up(&self.workspace.db, instant(deadline), extension).await?,
            Step::Close => {
                self.workspace.replace(Contents::Empty);
                self.workspace.overlay_permit = None;
            }
            Step::Lock { owner, busy_until, deadline, catch_up } => {
                let turn = &self.turn;
                let db = &self.workspace.db;
                let acquire = async {
                    let grant = executor.acquire_lock(owner, busy_until, deadline).await?;
                    executor.decide(|host, now| host.lock_granted(now, turn));
                    Ok(grant)
                };
                let catch_up = async {
                    let Some(deadline) = catch_up else { return Ok(()) };
                    executor.catch_up(db, instant(deadline), extension).await
                };
                let (grant, ()) = tokio::try_join!(acquire, catch_up)?;
                return Ok(Done::Granted(grant));
            }
            Step::AwaitGrant { grant, deadline, is_optional } => {
                let extension = if is_optional { Duration::ZERO } else { extension };
                return Ok(executor.wait_for_granted(&self.workspace.db, grant, instant(deadline), extension).await?);
            }
            Step::Open { deadline } => {
                opened.take().into_iter().for_each(discard);
                let overlay = opened.insert(self.open(instant(deadline) + extension).await?);
                let is_concurrent_by_default = overlay.is_concurrent_by_default();
                return Ok(Done::Opened(Snapshot { began: overlay.began(), is_concurrent_by_default }));
            }
            Step::Adopt { reserves_rowids, deadline } => {
                let steps = self.workspace.copy_steps().await;
                let mut overlay = opened.take().expect("an overlay is opened before it is adopted");
                debug_assert!(self.workspace.overlay_permit.is_some(), "every overlay holds a permit");
                overlay.set_limits(executor.writes.limits);
                overlay.charge_to(self.workspace.listed.account())?;
                if let Some(began) = self.workspace.transaction().filter(|it| !it.steps.is_empty()).map(|it| it.began) {
                    let time_max = (instant(deadline) + extension).saturating_duration_since(Instant::now());
                    let abandoned = CancellationToken::new().drop_guard();
                    let interrupter = spawn_interrupter(abandoned.token().clone(), overlay.canceller());
                    let permit = self.workspace.overlay_permit.clone();
                    let replay = move || {
                        let _running = (permit, interrupter);
                        overlay.take_over(began, steps, time_max).map(|()| overlay)
                    };
                    overlay = blocking(replay).await??;
                }
                if let Some(author) = self.workspace.options.author.clone().filter(|_| reserves_rowids) {
                    let sequences = Arc::clone(&executor.sequences);
                    let rowids = TransactionRowids::new(sequences, &executor.writes, self.workspace.db.clone(), author);
                    overlay.reserve_rowids_from(Box::new(rowids));
                }
                self.workspace.replace(Contents::Overlay(Box::new(overlay)));
            }
            Step::Ready => {}
        }
        Ok(Done::Step)
    }

    /// Opens an overlay of the replica's current state.
    async fn open(&mut self, deadline: Instant) -> Result<Overlay, Rejection> {
        let executor = &self.executor;
        let Workspace { db, options, overlay_permit, listed, .. } = &mut *self.workspace;
        if overlay_permit.is_none() {
            let deadline = deadline.min(Instant::now() + PERMIT_TIMEOUT);
            *overlay_permit = Some(Arc::new(executor.overlay_permits.wait(&options.client, 1, deadline).await?));
        }
        loop {
            let reset_ended = executor.wal_reset_ended.notified();
            if executor.decide(|host, _| host.may_open(&self.turn))
                || tokio::time::timeout_at(deadline.into(), reset_ended).await.is_err()
            {
                break;
            }
        }
        executor.driver.check_release()?;
        let execution = executor.driver.status.borrow().execution;
        let BeginOptions { foreign_keys, counters, .. } = *options;
        if let Some(overlay) = executor.reads.readers.overlays.reuse(db, foreign_keys, counters, execution) {
            return Ok(overlay);
        }
        let readers = executor.reads.readers.clone();
        let db = db.clone();
        let permit = overlay_permit.clone();
        let token = CancelToken::until(deadline).charged_to(listed.account());
        let open = move || {
            let _permit = permit;
            readers.overlays.begin(&db, foreign_keys, counters, execution, &token)
        };
        blocking(open).await?
    }

    /// Gets the snapshot, and the write lock if `intent` needs it.
    async fn prepare_statement(
        &mut self,
        intent: Intent,
        extension: Duration,
        cancelled: impl Future<Output = ()>,
    ) -> Result<(), Rejection> {
        let step = self.executor.decide(|host, now| host.prepare(now, &mut self.turn, intent))?;
        let ended = self.workspace.ended.clone();
        tokio::select! {
            biased;
            prepared = self.prepare(step, extension) => prepared,
            () = cancelled => Err(timed_out()),
            // The host knows why, and reports that when it is next asked.
            () = ended.cancelled() => Ok(()),
        }
    }

    /// Runs a statement until it finishes or is cancelled.
    async fn run(
        mut self,
        request: StatementRequest,
        time_max: Duration,
        cancelled: impl Future<Output = ()>,
        thread: Thread,
    ) -> Result<TransactionReply, Rejection> {
        let id = StatementId::of(&request);
        if let Some(reply) = id.as_ref().and_then(|id| self.workspace.last_reply.as_ref()?.to(id)) {
            return Ok(TransactionReply::Ran(reply));
        }
        self.pace().await?;
        let StatementRequest { mut statement, functions, context, shown, extension, .. } = request;
        self.workspace.listed.set_text(&statement.sql);
        if let Some(form) = statement.sql.read_only_form().filter(|_| !request.may_write) {
            statement.sql = form;
        }
        let mut intent = Intent {
            predicate: self.turn.predicate_of(&statement),
            needs_lock: statement.sql.info().may_write(),
            may_write: request.may_write,
            after: request.after,
            timeouts: self.executor.timeouts(Instant::now() + time_max, request.busy_timeout),
        };
        let mut cancelled = std::pin::pin!(cancelled);
        // This only decides about the lock. Taking it may change the snapshot, so the overlay decides what the statement did.
        if statement.sql.is_conditional() && self.executor.decide(|host, _| host.lacks_lock(&self.turn)) {
            self.prepare_statement(Intent { needs_lock: false, ..intent }, extension, &mut cancelled).await?;
            let inspection;
            (self, inspection) = Box::pin(self.inspect(statement.sql.clone(), time_max)).await?;
            intent.needs_lock = !matches!(inspection, Ok(Some(Inspection { is_no_op: true, .. })));
        }
        self.prepare_statement(intent, extension, &mut cancelled).await?;
        let fresh =
            StepStamp { time_ms: self.executor.driver.log_time_ms()?, seed: u64::from_le_bytes(d3b::random_bytes()) };
        statement.time_zone.take_if(|zone| self.workspace.transaction().and_then(|it| it.time_zone()) == Some(zone));
        // The previous statement's rules were not known when it was admitted.
        let previous = self.workspace.transaction().and_then(|it| it.steps.last()).map_or(0, |it| it.rowid_bytes());
        let size = (TransactionStep::request_bytes(&statement, functions.as_deref()) + previous) as u64;
        let execution = self.executor.decide(|host, _| host.admit(&self.turn, size, context.as_deref(), fresh))?;
        let Execution { stamp, round, bytes } = execution;
        self.workspace.charge(&self.executor.statement_memory, bytes)?;
        if thread == Thread::Client
            && functions.is_none()
            && let Some(result) = self.workspace.overlay()?.run_now(&statement, shown, stamp)
        {
            return self.reply(id, execution, Ok(StepResult { result: Ok(result), open: true }));
        }
        let stop = self.workspace.ended.child_token();
        let interrupter = spawn_interrupter(stop.clone(), self.workspace.overlay()?.canceller());
        // If the client disconnects, the statement still finishes and leaves the overlay consistent.
        let mut reply = blocking(move || {
            let overlay = self.workspace.overlay()?;
            let time_max = time_max + extension;
            let outcome = match functions {
                None => Ok(overlay.run(statement, shown, stamp, time_max)),
                Some(functions) => overlay.run_round(&statement, *functions, round, shown, stamp, time_max),
            };
            drop(interrupter);
            self.reply(id, execution, outcome)
        });
        tokio::select! {
            biased;
            reply = &mut reply => reply?,
            () = cancelled => {
                stop.cancel();
                reply.await?
            }
        }
    }

    /// Reports a statement's result, or its missing function results, to the host.
    fn reply(
        mut self,
        id: Option<StatementId>,
        execution: Execution,
        outcome: Result<StepResult, Vec<Call>>,
    ) -> Result<TransactionReply, Rejection> {
        let overlay = self.workspace.overlay()?;
        let named = overlay.named();
        let index = overlay.transaction().steps.len().saturating_sub(1);
        let reply = self.executor.decide(|host, now| {
            let is_concurrent = host.is_concurrent(&self.turn);
            let round = match outcome {
                Ok(StepResult { result: Err(rejection), open: false }) if rejection.code == Code::Conflict => {
                    Err(host.conflict(now, &self.turn, rejection))
                }
                Ok(step) => {
                    host.observe(now, &self.turn, index, step.result.as_ref().ok());
                    host.executed(&self.turn, execution, step.open).map(|()| Round::Complete(step))
                }
                Err(calls) => {
                    let context = host.suspend(&self.turn, execution)?;
                    Ok(Round::Incomplete(MissingResults { calls, context }))
                }
            };
            round.map(|round| StatementReply { round, named, is_concurrent })
        })?;
        self.workspace.last_reply = id.and_then(|id| LastReply::new(id, &reply));
        Ok(TransactionReply::Ran(reply))
    }

    /// Inspects a statement against the transaction's overlay, if it has one. After the outer error, the transaction can only be
    /// rolled back.
    async fn inspect(
        mut self,
        sql: Sql,
        time_max: Duration,
    ) -> Result<(Request, Result<Option<Inspection>, Rejection>), Rejection> {
        if !matches!(self.workspace.contents, Contents::Overlay(_))
            || sql.info().involves_pragma() && !sql.is_conditional()
        {
            return Ok((self, Ok(None)));
        }
        let inspect = move || match self.workspace.overlay()?.inspect(&sql, time_max) {
            Ok(inspection) => Ok((self, inspection.map(Some))),
            Err(rejection) if rejection.code == Code::Conflict => {
                Err(self.executor.decide(|host, now| host.conflict(now, &self.turn, rejection)))
            }
            Err(rejection) => {
                self.executor.decide(|host, _| host.abort(&self.turn));
                Err(rejection)
            }
        };
        blocking(inspect).await?
    }

    /// Closes the transaction for commit. If a deferred foreign key is violated, it stays open.
    async fn finish(mut self, after: Option<u64>) -> Result<Finished, Rejection> {
        self.executor.decide(|host, _| host.check_commit(&self.turn, after))?;
        let read_at = match &self.workspace.contents {
            Contents::Empty => Some(self.executor.reads.readers.progress.queued()),
            Contents::Overlay(overlay) if !overlay.needs_commit() => Some(overlay.began()),
            Contents::Overlay(overlay) => overlay.check_commit().map(|()| None)?,
            Contents::Detached(_) => None,
        };
        if let Some(slot) = read_at {
            return self.executor.decide(|host, _| host.finish_reads(&self.turn)).map(|()| Finished::Reads(slot));
        }
        let is_large = self.workspace.statement_bytes > QUICK_COPY_BYTES_MAX;
        let detach = move || {
            let transaction = self.workspace.transaction().ok_or_else(not_found)?.clone();
            self.workspace.replace(Contents::Detached(transaction.clone()));
            self.executor.decide(|host, _| host.finish(&self.turn)).map(|commit| Finished::Writes(commit, transaction))
        };
        blocking_if(is_large, detach).await?
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        self.workspace.listed.set_state(WaitState::Queued);
        self.executor.decide(|host, now| {
            // The overlay may hold half of a statement.
            if std::thread::panicking() {
                host.abort(&self.turn);
            }
            host.leave(now, &mut self.turn);
        });
    }
}

impl Workspace {
    fn overlay(&mut self) -> Result<&mut Overlay, Rejection> {
        if let Contents::Overlay(overlay) = &mut self.contents { Ok(overlay) } else { Err(not_found()) }
    }

    /// Returns the statements so far.
    fn transaction(&self) -> Option<&Transaction> {
        match &self.contents {
            Contents::Empty => None,
            Contents::Overlay(overlay) => Some(overlay.transaction()),
            Contents::Detached(transaction) => Some(transaction),
        }
    }

    /// Copies the statements so far. The thread may also carry consensus messages, so a long copy yields it.
    async fn copy_steps(&mut self) -> Vec<d3b::TransactionStep> {
        let mut steps = Vec::new();
        while let Some(step) = self.transaction().and_then(|it| it.steps.get(steps.len())).cloned() {
            steps.push(step);
            if self.statement_bytes > QUICK_COPY_BYTES_MAX {
                tokio::task::yield_now().await;
            }
        }
        steps
    }

    /// Takes the permits for statements of `bytes` in total.
    fn charge(&mut self, pool: &PermitPool, bytes: u64) -> Result<(), Rejection> {
        let more = (bytes >> 20).saturating_sub(self.statement_memory.as_ref().map_or(0, Permit::amount));
        match &mut self.statement_memory {
            _ if more == 0 => {}
            Some(permit) => permit.grow(more)?,
            None => self.statement_memory = Some(pool.take(&self.options.client, more)?),
        }
        debug_assert!(self.statement_memory.as_ref().map_or(0, Permit::amount) >= bytes >> 20, "memory is charged");
        self.statement_bytes = bytes;
        Ok(())
    }

    fn replace(&mut self, contents: Contents) {
        if let Contents::Overlay(overlay) = std::mem::replace(&mut self.contents, contents) {
            discard(*overlay);
        }
    }
}

/// A large overlay takes a while to roll back and free, so that happens off the async threads.
fn discard(overlay: Overlay) {
    if !overlay.is_short() {
        drop_blocking(overlay);
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        self.replace(Contents::Empty);
    }
}

/// Once `stop` is cancelled, interrupts a statement until the handle is dropped. A single interrupt would be lost if the
/// statement had not started yet.
fn spawn_interrupter(stop: CancellationToken, interrupt: impl Fn() + Send + 'static) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(async move {
        stop.cancelled().await;
        loop {
            interrupt();
            tokio::time::sleep(CANCEL_INTERVAL).await;
        }
    }))
}
