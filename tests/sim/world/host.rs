//! Executes the decisions of the production transaction host for a simulated process.

use std::collections::BTreeMap;
use std::task::Poll;

use d3b::{Code, Rejection, ReplicaId, Slot, Ticket, Transaction};
use d3b_driver::transactions::{
    Done, Drain, Finished, Host, HostEffect, HostSettings, RowidBlock, Step, TICK_INTERVAL, TransactionId, Turn,
};
use d3b_driver::{Event, LockFailure, LockGrant, LockRequest, LockUpdate, ReadRequest, Unavailable};
use d3b_engine::overlay::name_lost;
use d3b_paxos::types::Ticks;

use super::disk::Written;
use super::machine::Machine;
use super::node::SimProcess;
use super::oracle::{Violation, ensure};
use super::transfers::BankOverlay;
use super::workload::{self, DATABASE};
use super::world::{SimEvent, World};

/// WAL sizes are drawn at random, in this unit.
const WAL_BYTES_MAX: u64 = 1_000;

/// The transactions that a process hosts.
pub struct SimHost<O> {
    pub host: Host,
    pub workspaces: BTreeMap<TransactionId, Workspace<O>>,
    /// The unfinished requests. A transaction has one client, so it has at most one.
    requests: BTreeMap<TransactionId, HostRequest<O>>,
    pub rowids: RowidBlock,
    is_ticking: bool,
    is_resetting_wal: bool,
}

pub struct Workspace<O> {
    pub overlay: Option<O>,
    /// The statements, after the overlay was given up for a commit.
    detached: Option<Transaction>,
    pub reserves_rowids: bool,
}

/// A request whose transaction is being prepared.
struct HostRequest<O> {
    /// The index of its client.
    client: usize,
    turn: Turn,
    step: Step,
    read: Reply<()>,
    lock: Reply<LockGrant>,
    opened: Option<O>,
}

/// A request to the driver.
enum Reply<T> {
    Unasked,
    Awaited(Ticket),
    Received(Result<T, Rejection>),
}

impl<T> Reply<T> {
    fn awaits(&self, ticket: Ticket) -> bool {
        matches!(self, Reply::Awaited(awaited) if *awaited == ticket)
    }
}

impl<O> SimHost<O> {
    pub fn new(lock_idle_timeout: Ticks) -> SimHost<O> {
        let settings = HostSettings {
            lock_idle_timeout,
            statement_bytes_max: 1 << 20,
            wal_bytes_max: WAL_BYTES_MAX,
            losses_for_priority: 1,
        };
        SimHost {
            host: Host::new(settings),
            workspaces: BTreeMap::new(),
            requests: BTreeMap::new(),
            rowids: RowidBlock::default(),
            is_ticking: false,
            is_resetting_wal: false,
        }
    }
}

/// The executor of the running process of replica `at`.
pub(super) struct Executor<'w, M: Machine> {
    pub world: &'w mut World<M>,
    pub at: ReplicaId,
}

impl<M: Machine> Executor<'_, M> {
    pub fn process(&mut self) -> &mut SimProcess<M> {
        self.world.node(self.at).process.as_mut().expect("the host is running")
    }

    pub fn now(&self) -> Ticks {
        self.world.nodes[&self.at].now(self.world.time).ticks
    }

    /// Calls the host, and executes its effects.
    pub fn decide<T>(&mut self, call: impl FnOnce(&mut Host, Ticks) -> T) -> T {
        let now = self.now();
        let host = &mut self.process().transactions.host;
        let result = call(host, now);
        for effect in host.take_effects() {
            match effect {
                HostEffect::UpdateLock(owner, update) => {
                    if update == LockUpdate::Release {
                        self.world.transactions.forget_lease(&owner.key);
                    }
                    // An update is lost now and then, as when the event queue is full.
                    if self.world.random.percent(98) {
                        self.send(Event::LockUpdate(owner, update));
                    }
                }
                HostEffect::Discard(id) => drop(self.process().transactions.workspaces.remove(&id)),
            }
        }
        result
    }

    fn send(&mut self, event: Event<Written>) {
        let start = self.world.nodes[&self.at].starts;
        self.world.after(0, SimEvent::Late { at: self.at, start, event });
    }

    fn ticket(&mut self) -> Ticket {
        let process = self.process();
        process.next_ticket += 1;
        Ticket(process.next_ticket)
    }

    /// Takes over a request of `client` whose turn has started.
    pub fn start(&mut self, client: usize, turn: Turn, step: Step) {
        let id = turn.id();
        let transactions = &mut self.process().transactions;
        transactions.workspaces.entry(id).or_insert(Workspace {
            overlay: None,
            detached: None,
            reserves_rowids: false,
        });
        let request = HostRequest { client, turn, step, read: Reply::Unasked, lock: Reply::Unasked, opened: None };
        transactions.requests.insert(id, request);
        if !std::mem::replace(&mut transactions.is_ticking, true) {
            self.tick_later(TICK_INTERVAL.0 * 1_000);
        }
    }

    pub fn has_request(&mut self, id: TransactionId) -> bool {
        self.process().transactions.requests.contains_key(&id)
    }

    /// Ends the turn of a transaction's request, if it has one.
    pub fn leave(&mut self, id: TransactionId) {
        if let Some(mut request) = self.process().transactions.requests.remove(&id) {
            self.decide(|host, now| host.leave(now, &mut request.turn));
        }
    }

    /// Calls the host with the turn of a transaction's request.
    pub fn with_turn<T>(&mut self, id: TransactionId, call: impl FnOnce(&mut Host, &Turn) -> T) -> T {
        let request = self.process().transactions.requests.remove(&id).expect("the transaction has a request");
        let result = self.decide(|host, _| call(host, &request.turn));
        self.process().transactions.requests.insert(id, request);
        result
    }

    /// Performs a request's steps until the transaction is ready, or must wait.
    pub fn prepare(&mut self, id: TransactionId) -> Poll<Result<(), Rejection>> {
        let mut request = self.process().transactions.requests.remove(&id).expect("the transaction has a request");
        let prepared = loop {
            if request.step == Step::Ready {
                request.opened = None;
                break Poll::Ready(self.decide(|host, _| host.check(id, &workload::name(DATABASE))));
            }
            let Poll::Ready(done) = self.perform(&mut request) else { break Poll::Pending };
            match self.decide(|host, now| host.advance(now, &mut request.turn, done)) {
                Ok(step) => request = HostRequest { step, read: Reply::Unasked, lock: Reply::Unasked, ..request },
                Err(rejection) => break Poll::Ready(Err(rejection)),
            }
        };
        self.process().transactions.requests.insert(id, request);
        prepared
    }

    fn perform(&mut self, request: &mut HostRequest<M::Overlay>) -> Poll<Result<Done, Rejection>> {
        let id = request.turn.id();
        let now = self.now();
        let status = self.process().driver.status();
        match request.step.clone() {
            Step::CatchUp { deadline } => self.catch_up(request, deadline).map_ok(|()| Done::Step),
            Step::Close => {
                self.process().transactions.workspaces.entry(id).and_modify(|workspace| workspace.overlay = None);
                Poll::Ready(Ok(Done::Step))
            }
            Step::Lock { owner, busy_until, deadline, catch_up } => {
                if matches!(request.lock, Reply::Unasked) {
                    let asked = (status.leader == Some(status.ballot.replica)).then_some(status.ballot);
                    let is_concurrent = self.decide(|host, _| host.is_concurrent(&request.turn));
                    let oracle = &mut self.world.transactions;
                    if owner.predicate.is_some() {
                        oracle.coverage.predicate_locks += 1;
                    } else {
                        oracle.coverage.priorities += u32::from(is_concurrent);
                        oracle.request_lease(&owner.key, asked, self.world.time);
                    }
                    let ticket = self.ticket();
                    request.lock = Reply::Awaited(ticket);
                    self.send(Event::Lock(LockRequest { ticket, owner, busy_until, deadline }));
                }
                let caught_up = catch_up.map_or(Poll::Ready(Ok(())), |deadline| self.catch_up(request, deadline))?;
                match &request.lock {
                    Reply::Received(Err(rejection)) => Poll::Ready(Err(rejection.clone())),
                    Reply::Received(Ok(grant)) => caught_up.map(|()| Ok(Done::Granted(*grant))),
                    Reply::Unasked | Reply::Awaited(_) => Poll::Pending,
                }
            }
            Step::AwaitGrant { grant, .. } if self.process().machine.applied() >= grant.base => {
                Poll::Ready(Ok(Done::Step))
            }
            Step::AwaitGrant { grant, .. } if status.ballot > grant.ballot => {
                self.world.transactions.forget_lease(&id.key());
                Poll::Ready(Ok(Done::LeaderChanged))
            }
            Step::AwaitGrant { deadline, .. } if now >= deadline => Poll::Ready(Err(not_ready())),
            Step::AwaitGrant { .. } => Poll::Pending,
            Step::Open { deadline } if now < deadline && !self.decide(|host, _| host.may_open(&request.turn)) => {
                Poll::Pending
            }
            Step::Open { .. } => {
                let machine = &self.process().machine;
                // The tables may not exist yet.
                let overlay = machine.accounts().and_then(|_| machine.overlay(status.execution));
                let mut snapshot = request.opened.insert(overlay.map_err(|_| not_ready())?).snapshot();
                snapshot.is_concurrent_by_default = self.world.random.percent(10);
                Poll::Ready(Ok(Done::Opened(snapshot)))
            }
            Step::Adopt { reserves_rowids, .. } => {
                let mut overlay = request.opened.take().expect("an overlay is opened before it is adopted");
                if let Some(workspace) = self.process().transactions.workspaces.get_mut(&id) {
                    let earlier = workspace.overlay.as_ref().map(BankOverlay::transaction);
                    if let Some(earlier) = earlier.or(workspace.detached.as_ref()) {
                        overlay.take_over(earlier)?;
                    }
                    *workspace = Workspace { overlay: Some(overlay), detached: None, reserves_rowids };
                }
                Poll::Ready(Ok(Done::Step))
            }
            Step::Ready => unreachable!("the transaction is ready"),
        }
    }

    fn catch_up(&mut self, request: &mut HostRequest<M::Overlay>, deadline: Ticks) -> Poll<Result<(), Rejection>> {
        match &request.read {
            Reply::Unasked => {
                let ticket = self.ticket();
                request.read = Reply::Awaited(ticket);
                self.send(Event::Read(ReadRequest { ticket, deadline }));
                Poll::Pending
            }
            Reply::Awaited(_) if self.now() > deadline => Poll::Ready(Err(not_ready())),
            Reply::Awaited(_) => Poll::Pending,
            Reply::Received(result) => Poll::Ready(result.clone()),
        }
    }

    /// Whether a transaction's request waits for the driver, whose reply wakes the client.
    pub fn awaits_driver(&mut self, id: TransactionId) -> bool {
        matches!(self.process().transactions.requests[&id].step, Step::CatchUp { .. } | Step::Lock { .. })
    }

    /// Handles a read index that this replica has applied, if a transaction has asked for it.
    pub fn read_done(&mut self, ticket: Ticket, result: &Result<Slot, Unavailable>) {
        let is_served = result.is_ok() && !self.world.is_unverified(self.at);
        let Some(process) = &mut self.world.node(self.at).process else { return };
        let mut requests = process.transactions.requests.values_mut();
        let Some(request) = requests.find(|request| request.read.awaits(ticket)) else { return };
        request.read = Reply::Received(if is_served { Ok(()) } else { Err(not_ready()) });
        let client = request.client;
        self.world.wake(client, 100);
    }

    pub fn lock_done(&mut self, ticket: Ticket, result: Result<LockGrant, LockFailure>) {
        let now = self.now();
        let SimHost { host, requests, .. } = &mut self.process().transactions;
        let Some(request) = requests.values_mut().find(|request| request.lock.awaits(ticket)) else { return };
        if result.is_ok() {
            host.lock_granted(now, &request.turn);
        }
        request.lock = Reply::Received(result.map_err(|failure| match failure {
            LockFailure::Busy => Rejection::new(Code::Busy, "database is locked"),
            LockFailure::Unavailable(_) => not_ready(),
        }));
        let client = request.client;
        self.world.wake(client, 100);
    }

    /// Handles a commit request.
    pub fn finish(&mut self, id: TransactionId) -> Result<Finished, Rejection> {
        let mut turn = self.decide(|host, _| host.enter(id))?;
        let workspace = self.process().transactions.workspaces.get_mut(&id).expect("the transaction is open");
        let read_at = workspace.overlay.take_if(|it| !it.needs_commit()).map(|overlay| overlay.snapshot().began);
        if let Some(overlay) = workspace.overlay.take() {
            workspace.detached = Some(overlay.transaction().clone());
        }
        let statements = workspace.detached.clone();
        self.decide(|host, now| {
            let finished = match read_at {
                Some(slot) => host.finish_reads(&turn).map(|()| Finished::Reads(slot)),
                None => host.finish(&turn).map(|it| Finished::Writes(it, statements.expect("it has run statements"))),
            };
            host.leave(now, &mut turn);
            finished
        })
    }

    fn tick_later(&mut self, delay: u64) {
        let start = self.world.nodes[&self.at].starts;
        self.world.after(delay, SimEvent::HostTick { at: self.at, start });
    }

    /// Does what `d3bctl kill` would do to each transaction and each write that waits for a lock.
    fn kill_everything(&mut self) {
        for id in self.process().transactions.workspaces.keys().copied().collect::<Vec<_>>() {
            self.decide(|host, now| host.cancel(now, id, &Rejection::new(Code::Cancelled, "it was killed")));
        }
        for ticket in self.process().driver.status().lock_waits {
            self.send(Event::CancelLockWait(ticket));
        }
    }

    /// Runs the host's timers, and now and then pretends that the WAL has grown, the database has lost its name, or an operator
    /// intervenes.
    pub fn tick(&mut self) -> Result<(), Violation> {
        if !self.process().paused {
            self.decide(Host::tick);
            let db = workload::name(DATABASE);
            let bytes = if self.world.random.percent(3) { self.world.random.below(2 * WAL_BYTES_MAX) } else { 0 };
            let named = match bytes % 16 {
                1 => None,
                2 => Some(Slot(u64::MAX)),
                _ => Some(Slot::ZERO),
            };
            self.decide(|host, now| host.name_resolved(now, &db, named, name_lost));
            if bytes % 16 == 3 {
                self.kill_everything();
            }
            if self.decide(|host, now| host.wals_to_measure().contains(&db) && host.wal_measured(now, &db, bytes)) {
                self.process().transactions.is_resetting_wal = true;
            }
            if self.process().transactions.is_resetting_wal
                && self.decide(|host, now| host.drain(now, &db)) != Drain::Wait
            {
                self.decide(|host, _| host.end_wal_reset(&db));
                self.process().transactions.is_resetting_wal = false;
            }
        }
        let at = self.at;
        let SimHost { host, workspaces, is_ticking, is_resetting_wal, .. } = &mut self.process().transactions;
        ensure!(host.count() == workspaces.len(), "{at} keeps the overlay of a transaction that has ended");
        *is_ticking = !host.is_empty();
        let delay = if *is_resetting_wal { 5_000 } else { TICK_INTERVAL.0 * 1_000 };
        if *is_ticking {
            self.tick_later(delay);
        }
        Ok(())
    }
}

pub(super) fn not_ready() -> Rejection {
    Rejection::new(Code::NotReady, "the replica is unavailable")
}
