//! Clients that run interactive transactions, and the checks of their leases and rowids.
//!
//! The production host ([`super::host`]) serves them. A client may be slow, abandon a request, roll back at any point, or
//! die. It commits through any replica.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::task::Poll;

use d3b::api::TransactionMode;
use d3b::entry::StepStamp;
use d3b::{ApiError, Code, Effect, IdempotencyKey, OperationResult, Outcome, ReplicaId, Transaction, Value};
use d3b_driver::transactions::{Begin, Commit, Finished, Intent, Timeouts, TransactionId};
use d3b_driver::{DriverStatus, Event, LOCK_LEASE, LockUpdate, PeerMessage, Phase, Unavailable, WriteFailure};
use d3b_paxos::message::{Envelope, Message};
use d3b_paxos::types::{Ballot, Ticks};

use super::clients::{ClientStage, SimRequest};
use super::disk::Written;
use super::host::{Executor, not_ready};
use super::machine::Machine;
use super::oracle::{Violation, ensure};
use super::scenario::Fault;
use super::transfers::{BankOverlay, BankTransfer, Program};
use super::workload::{self, DATABASE, TRANSFERRED};
use super::world::{SimEvent, World};
use d3b_tests::linearizability::Observed;

const LEASE_US: u64 = LOCK_LEASE.0 * 1_000;
/// A lease lasts at least this long, even on the fastest clock.
const LEASE_MIN_US: u64 = LEASE_US * 2 / 3;
/// The timeout of a statement, in milliseconds.
const TIMEOUT_MS: u64 = 1_000;

/// What a client knows about its transaction.
#[derive(Debug, Clone)]
pub struct SimTransaction {
    pub id: TransactionId,
    /// The process of the hosting replica.
    start: u64,
    pub phase: TransactionPhase,
    script: BankTransfer,
    /// Number of statements that have completed.
    statements: u64,
    /// The reserved rowid for its insert, which may be none, once that is known.
    rowids: Option<Range<i64>>,
}

#[derive(Debug, Clone, Copy)]
pub enum TransactionPhase {
    Beginning,
    Running,
    /// Its insert waits for rowids. See [`d3b::DatabaseOperation::ReserveRowids`].
    Reserving {
        count: u32,
        gap: u32,
    },
    /// Contains the coordinator's state for the latest request.
    Committing(Option<Commit>),
}

/// How often a run has exercised each mechanism.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TransactionCoverage {
    /// Commits that were checked while their lease held.
    pub leased: u32,
    /// Of those, the ones that needed a renewal.
    pub renewed: u32,
    /// Of those, the ones that outlasted a leadership transfer.
    pub handed_over: u32,
    pub reservations: u32,
    pub predicate_locks: u32,
    /// Concurrent transactions that requested the write lock.
    pub priorities: u32,
    /// Writes that failed with `busy`.
    pub busy: u32,
    /// Transactions that failed before their commit, because of a stale snapshot or a large WAL.
    pub failed: u32,
    /// Transactions that continued after a commit that was not proposed.
    pub reopened: u32,
}

/// Tracks the leases that certainly hold, and all reserved rowids.
#[derive(Debug, Default)]
pub struct TransactionOracle {
    leases: BTreeMap<IdempotencyKey, Lease>,
    /// The transactions that have requested the lock.
    requested: BTreeSet<IdempotencyKey>,
    reservations: Vec<Range<i64>>,
    pub coverage: TransactionCoverage,
}

#[derive(Debug)]
struct Lease {
    /// The ballot of the leader that was asked, or of the one that took over from it.
    ballot: Ballot,
    requested_at: u64,
    until: u64,
    /// The replicas that the lock was handed over to, and until when each keeps it.
    heirs: BTreeMap<ReplicaId, u64>,
    is_handed_over: bool,
    /// The ballot of the first leader that ended the handed-over lock while it accepted proposals.
    ended_in: Option<Ballot>,
}

impl TransactionOracle {
    /// Observes an event that a driver is about to handle.
    pub fn observe(&mut self, at: ReplicaId, event: &Event<Written>, now: u64) {
        match event {
            Event::ConnectionReset(_) => self.leases.clear(),
            Event::LockUpdate(owner, LockUpdate::Renew)
            | Event::Peer { message: PeerMessage::LockUpdate(owner, LockUpdate::Renew), .. } => {
                let lease = self.leases.get_mut(&owner.key);
                if let Some(lease) = lease.filter(|lease| lease.ballot.replica == at && now < lease.until) {
                    lease.until = now + LEASE_MIN_US;
                }
            }
            Event::Peer { message: PeerMessage::LocksHandedOver(locks), .. } => {
                for lock in locks {
                    if let Some(lease) = self.leases.get_mut(&lock.owner.key) {
                        lease.heirs.insert(at, now + LEASE_MIN_US);
                    }
                }
            }
            Event::Peer {
                message: PeerMessage::Paxos(Envelope { message: Message::TimeoutNow { ballot }, .. }),
                ..
            } => {
                for lease in self.leases.values_mut().filter(|lease| lease.ballot == *ballot) {
                    if let Some(until) = std::mem::take(&mut lease.heirs).get(&at) {
                        lease.ballot = Ballot { round: ballot.round + 1, replica: at };
                        lease.until = lease.until.min(*until);
                        lease.is_handed_over = true;
                    }
                }
            }
            _ => {}
        }
    }

    /// Observes a lock request to the leader with this ballot, if there is one.
    pub fn request_lease(&mut self, key: &IdempotencyKey, ballot: Option<Ballot>, now: u64) {
        // The release of an earlier request may arrive late.
        if self.requested.insert(key.clone())
            && let Some(ballot) = ballot
        {
            let until = now + LEASE_MIN_US;
            let heirs = BTreeMap::new();
            let lease = Lease { ballot, requested_at: now, until, heirs, is_handed_over: false, ended_in: None };
            self.leases.insert(key.clone(), lease);
        }
    }

    /// Observes that a replica announces the end of a lock that was handed over. A leader whose transfer has timed out ends the
    /// lock when it proposes the commit. That proposal is lost if the successor still takes over.
    pub fn end_lease(&mut self, key: &IdempotencyKey, sender: &DriverStatus) {
        if let Some(lease) =
            self.leases.get_mut(key).filter(|_| sender.phase == Phase::Leader && !sender.is_transferring)
        {
            lease.ended_in.get_or_insert(sender.ballot);
        }
    }

    /// Stops expecting that a transaction's lock protects its commit.
    pub fn forget_lease(&mut self, key: &IdempotencyKey) {
        self.leases.remove(key);
    }
}

pub(super) struct Transactions<'w, M: Machine> {
    pub world: &'w mut World<M>,
}

impl<M: Machine> Transactions<'_, M> {
    /// Returns the executor of a transaction, unless its process has exited.
    fn executor(&mut self, transaction: &SimTransaction) -> Option<Executor<'_, M>> {
        let at = transaction.id.replica();
        self.world.is_process(at, transaction.start).then_some(Executor { world: self.world, at })
    }

    /// Like [`Self::executor`], if replica `from` gets a response from it.
    fn reach(&mut self, from: ReplicaId, transaction: &SimTransaction) -> Option<Executor<'_, M>> {
        let at = transaction.id.replica();
        let World { network, time, nodes, .. } = &*self.world;
        let is_linked = from == at || network.is_connected(from, at, *time);
        let responds = is_linked && nodes.get(&at).is_some_and(|node| node.is_awake());
        self.executor(transaction).filter(|_| responds)
    }

    /// Runs the next step of a transaction before its commit. A new one starts on replica `id`.
    pub fn step(&mut self, index: usize, id: ReplicaId, mut request: SimRequest) -> Result<(), Violation> {
        let Some(mut transaction) = request.transaction.take().or_else(|| self.begin(index, id, request.token)) else {
            self.pause(index, request, 20_000);
            return Ok(());
        };
        request.key = Some(transaction.id.key());
        let progress = self.advance(index, &mut transaction)?;
        let is_complete = transaction.script.next().is_none();
        if is_complete {
            request.transfer = Some(transaction.script.clone());
            transaction.phase = TransactionPhase::Committing(None);
        }
        request.transaction = Some(transaction);
        match progress {
            None => self.roll_back(index, request),
            Some(_) if is_complete => self.think(index, request),
            Some(delay_us) => self.pause(index, request, delay_us),
        }
        Ok(())
    }

    fn timeouts(&mut self, at: ReplicaId) -> Timeouts {
        let now = self.world.nodes[&at].now(self.world.time).ticks;
        let busy_ms = *self.world.random.pick(&[0, 100, 1_000, 4_000]);
        Timeouts { deadline: Ticks(now.0 + TIMEOUT_MS), busy_until: Ticks(now.0 + busy_ms) }
    }

    /// Starts a transaction. Returns `None` if the replica does not respond.
    fn begin(&mut self, index: usize, at: ReplicaId, token: u64) -> Option<SimTransaction> {
        use TransactionMode::{Concurrent, Deferred, Immediate};
        let world = &mut *self.world;
        let mode = *world.random.pick(&[Immediate, Immediate, Immediate, Deferred, Concurrent, Concurrent]);
        // Lock holders on the leader are granted the lock even if it is partitioned.
        let prefers_leader = mode != Concurrent && world.clients[index].script.is_none() && world.random.percent(60);
        let at = if prefers_leader { world.oracle.core.highest_promise().replica } else { at };
        let start = world.nodes.get(&at).filter(|node| node.is_awake())?.starts;
        let other = if mode == Immediate || world.random.percent(30) { Program::Read } else { Program::Insert };
        let program = *world.random.pick(&[Program::Transfer, Program::Transfer, other]);
        let script = BankTransfer::new(program, token, &mut world.random);
        let id = TransactionId::new(at, 0, token.into());
        let begin = Begin {
            id,
            db: workload::name(DATABASE),
            mode,
            client: d3b::Client::Address([10, 0, 0, (index % 3).to_le_bytes()[0]].into()),
            may_write: true,
            recently_locked: world.random.percent(50),
            timeouts: self.timeouts(at),
        };
        let mut executor = Executor { world: self.world, at };
        let (turn, step) = executor.decide(|host, now| host.begin(now, begin));
        executor.start(index, turn, step);
        Some(SimTransaction { id, start, phase: TransactionPhase::Beginning, script, statements: 0, rowids: None })
    }

    /// Continues the client's current request, or sends its next statement. Returns how long it usually takes until its
    /// next step in microseconds, or `None` if it gives up.
    fn advance(&mut self, index: usize, transaction: &mut SimTransaction) -> Result<Option<u64>, Violation> {
        let id = transaction.id;
        let poll_us = 1_000 + self.world.scenario.delay_min_us;
        if self.executor(transaction).is_none() || self.world.random.below(500) == 0 {
            return Ok(None);
        }
        let timeouts = self.timeouts(id.replica());
        let mut executor = Executor { world: self.world, at: id.replica() };
        if executor.process().paused {
            return Ok(executor.world.random.percent(95).then_some(20_000));
        }
        if executor.world.random.percent(10) {
            let may_write = executor.world.random.percent(98);
            // If the transaction has ended, the statement fails too.
            let _ = executor.decide(|host, now| host.heartbeat(now, id, &workload::name(DATABASE), may_write));
        }
        if !executor.has_request(id) {
            let statement = &transaction.script.next().expect("a statement is left");
            let needs_lock = statement.sql.info().may_write();
            let may_write = executor.world.random.below(200) != 0;
            let Ok(mut turn) = executor.decide(|host, _| host.enter(id)) else { return Ok(None) };
            let predicate = turn.predicate_of(statement);
            let intent = Intent { predicate, needs_lock, may_write, after: Some(transaction.statements), timeouts };
            let Ok(step) = executor.decide(|host, now| host.prepare(now, &mut turn, intent)) else {
                executor.decide(|host, now| host.leave(now, &mut turn));
                return Ok(None);
            };
            executor.start(index, turn, step);
        }
        let is_beginning = matches!(transaction.phase, TransactionPhase::Beginning);
        match executor.prepare(id) {
            Poll::Pending => return Ok(Some(if executor.awaits_driver(id) { 200_000 } else { poll_us })),
            Poll::Ready(Err(rejection)) => {
                executor.leave(id);
                executor.world.transactions.coverage.failed += u32::from(rejection.code == Code::Conflict);
                // A failed statement can be repeated.
                return Ok((!is_beginning && executor.world.random.percent(50)).then_some(100));
            }
            Poll::Ready(Ok(())) if is_beginning => transaction.phase = TransactionPhase::Running,
            Poll::Ready(Ok(())) if !has_rowids(&mut executor, transaction) => return Ok(Some(100)),
            Poll::Ready(Ok(())) => run_statement(&mut executor, transaction)?,
        }
        executor.leave(id);
        Ok(Some(if executor.world.random.percent(3) { 20_000 } else { 50 }))
    }

    fn pause(&mut self, index: usize, request: SimRequest, usual_us: u64) {
        self.world.clients[index].stage = ClientStage::Sending(request);
        let delay = self.world.random.around(usual_us);
        self.world.wake(index, delay);
    }

    /// Ends a transaction before its commit. A scripted client starts another, so it must get the lock eventually.
    fn roll_back(&mut self, index: usize, request: SimRequest) {
        if let Some((_, todo)) = &mut self.world.clients[index].script {
            todo.insert(0, (request.register, request.action));
        }
        self.world.over(index, request, None);
    }

    /// Abandons a client's request and rolls back. Returns true if the host confirms that no commit can take effect.
    pub fn close(&mut self, transaction: &SimTransaction) -> bool {
        let Some(mut executor) = self.executor(transaction) else { return false };
        executor.leave(transaction.id);
        executor.decide(|host, _| host.roll_back(transaction.id, &workload::name(DATABASE))) == Ok(false)
    }

    /// Decides when a client commits.
    fn think(&mut self, index: usize, request: SimRequest) {
        let world = &mut *self.world;
        let at = request.transaction.as_ref().expect("the request has a transaction").id.replica();
        let is_contended = world.nodes[&at].process.as_ref().is_some_and(|process| process.driver.load().locks > 1);
        match world.random.below(200) {
            // The client dies.
            0 if world.clients[index].script.is_none() => {
                world.history.end(&request, request.may_have_executed.then_some(Observed::Unknown), world.time);
                world.rest(index);
            }
            // It outlasts the lease. The host renews it, or evicts the transaction.
            1..=2 => {
                world.clients[index].stage = ClientStage::Sending(request);
                world.wake(index, LEASE_US * 9 / 8);
            }
            3..=60 => self.pause(index, request, 20_000),
            // The commit will be lost, after the next holder was granted the lock.
            61..=75 if is_contended && world.faults_enabled && world.scenario.faults.contains(&Fault::LoneLeader) => {
                world.network.cut(&[at].into(), &world.ids());
                world.after(800_000, SimEvent::Heal);
                self.pause(index, request, 100);
            }
            76..=85 if world.faults_enabled && world.scenario.faults.contains(&Fault::Transfer) => {
                let start = world.nodes[&at].starts;
                world.after(0, SimEvent::Late { at, start, event: Event::TransferLeadership });
                self.pause(index, request, 300_000);
            }
            _ => self.pause(index, request, 100),
        }
    }

    /// Starts a commit request through replica `from`. Returns the transaction to propose, or else what the client observes.
    pub fn commit(&mut self, from: ReplicaId, transaction: &mut SimTransaction) -> Result<Transaction, Observed> {
        let id = transaction.id;
        let (commit, proposed) = match self.reach(from, transaction).map_or(Err(not_ready()), |mut it| it.finish(id)) {
            Ok(Finished::Reads(_)) => return Err(Observed::Done(true)),
            Ok(Finished::Writes(commit, statements)) => (commit, statements),
            Err(rejection) => Commit::without_statements(rejection).map_err(|_| Observed::Done(false))?,
        };
        transaction.phase = TransactionPhase::Committing(Some(commit));
        Ok(proposed)
    }

    /// Tells the host the result of a commit request through replica `from`. The client believes what a refusal says
    /// about its earlier requests.
    pub fn settle(&mut self, from: ReplicaId, request: &mut SimRequest, result: Result<&Outcome, &WriteFailure>) {
        let Some(transaction) = &request.transaction else { return };
        let TransactionPhase::Committing(Some(commit)) = transaction.phase else { return };
        let failed = |code| Some(ApiError::new(code, "the commit has no outcome"));
        let failure = match result {
            Ok(outcome) => outcome.clone().err().map(|rejection| ApiError { settled: true, ..rejection.into() }),
            Err(WriteFailure::Busy) => failed(Code::Busy),
            Err(WriteFailure::Overloaded | WriteFailure::Unavailable(Unavailable::Overloaded)) => {
                failed(Code::Overloaded)
            }
            Err(WriteFailure::BlobNotHeld | WriteFailure::Unavailable(Unavailable::NoQuorum)) => failed(Code::NoQuorum),
            Err(WriteFailure::Unavailable(_)) => failed(Code::NotReady),
            Err(WriteFailure::OutcomeUnknown) => failed(Code::OutcomeUnknown),
        };
        if let Some(refusal) = failure.clone().filter(|_| result.is_err()) {
            request.may_have_executed = commit.error(refusal).effect == Effect::Unknown;
        }
        if let Some(settlement) = commit.settlement(failure.as_ref())
            && let Some(mut executor) = self.reach(from, transaction)
        {
            // The transaction may have ended.
            let _ =
                executor.decide(|host, now| host.settle(now, transaction.id, &workload::name(DATABASE), settlement));
        }
    }

    /// Ends a write that has failed with `busy`. If it was a commit, its transaction sometimes runs another statement.
    pub fn handle_busy(&mut self, index: usize, mut request: SimRequest) {
        self.world.transactions.coverage.busy += 1;
        match &mut request.transaction {
            Some(transaction) if self.world.random.percent(30) => {
                self.world.transactions.coverage.reopened += 1;
                transaction.script.read_total_again();
                transaction.phase = TransactionPhase::Running;
                self.pause(index, request, 100);
            }
            Some(_) | None => self.world.over(index, request, None),
        }
    }

    /// Handles the outcome of a reservation, if there is one, and checks that its rowids were not reserved before.
    pub fn reserved(
        &mut self,
        index: usize,
        mut request: SimRequest,
        count: u32,
        outcome: Option<Outcome>,
    ) -> Result<(), Violation> {
        let transaction = request.transaction.as_mut().expect("the request has a transaction");
        transaction.phase = TransactionPhase::Running;
        transaction.rowids = Some(0..0);
        if let Some(Ok(OperationResult::Results(results))) = outcome {
            let rows: Vec<&Value> = results.iter().flat_map(|result| &result.rows).flatten().collect();
            let [&Value::Integer(first)] = rows[..] else {
                return Err(Violation(format!("a reservation returned {rows:?}")));
            };
            let rowids = first..first + i64::from(count);
            let oracle = &mut self.world.transactions;
            let overlaps = |other: &Range<i64>| other.start < rowids.end && rowids.start < other.end;
            ensure!(!oracle.reservations.iter().any(overlaps), "a rowid in {rowids:?} was reserved twice");
            oracle.reservations.push(rowids);
            oracle.coverage.reservations += 1;
            if let Some(mut executor) = self.executor(transaction) {
                let now = executor.now();
                let block = &mut executor.process().transactions.rowids;
                block.refill(now, first, count);
                transaction.rowids = block.take(now).map(|rowid| rowid..rowid + 1);
            }
        }
        self.pause(index, SimRequest { attempts: 0, may_have_executed: false, ..request }, 100);
        Ok(())
    }

    /// Checks that a commit did not fail because of another writer while its lease held.
    pub fn check_lease(&mut self, request: &SimRequest, failure: Option<Code>) -> Result<(), Violation> {
        let world = &mut *self.world;
        let Some(lease) = request.key.as_ref().and_then(|key| world.transactions.leases.remove(key)) else {
            return Ok(());
        };
        let is_current = |ballot| ballot == world.oracle.core.highest_promise();
        let has_kept_leader = is_current(lease.ballot) && lease.ended_in.is_none_or(is_current);
        if request.attempts == 1 && world.time < lease.until && has_kept_leader {
            let coverage = &mut world.transactions.coverage;
            coverage.leased += 1;
            coverage.handed_over += u32::from(lease.is_handed_over);
            coverage.renewed += u32::from(world.time > lease.requested_at + LEASE_US);
            ensure!(
                !matches!(failure, Some(Code::Conflict | Code::Busy)),
                "transaction {} failed with {failure:?} while its lease held",
                request.token
            );
        }
        Ok(())
    }
}

/// Finds the rowid for a concurrent transaction's insert, if that is next. Returns false if it must be reserved first.
fn has_rowids<M: Machine>(executor: &mut Executor<'_, M>, transaction: &mut SimTransaction) -> bool {
    let now = executor.now();
    let has_failed = executor.world.random.percent(25);
    let gap = *executor.world.random.pick(&[0, 1]);
    let hosted = &mut executor.process().transactions;
    let inserts = transaction.script.next().is_some_and(|statement| statement.sql.as_str() == TRANSFERRED);
    if !inserts || transaction.rowids.is_some() || !hosted.workspaces[&transaction.id].reserves_rowids {
        return true;
    }
    transaction.rowids = if has_failed { Some(0..0) } else { hosted.rowids.take(now).map(|rowid| rowid..rowid + 1) };
    if transaction.rowids.is_none() {
        transaction.phase = TransactionPhase::Reserving { count: hosted.rowids.next_size(now), gap };
    }
    transaction.rowids.is_some()
}

/// Runs the next statement of a transaction that is ready.
fn run_statement<M: Machine>(
    executor: &mut Executor<'_, M>,
    transaction: &mut SimTransaction,
) -> Result<(), Violation> {
    let id = transaction.id;
    let statement = transaction.script.next().expect("a statement is left");
    let failed = |rejection| Violation(format!("{} failed on the overlay: {rejection:?}", statement.sql.as_str()));
    let time_ms = executor.world.nodes[&executor.at].now(executor.world.time).clock_ms;
    let fresh = StepStamp { time_ms, seed: executor.world.random.word() };
    let size = statement.memory_size() as u64;
    let execution = executor.with_turn(id, |host, turn| host.admit(turn, size, None, fresh)).map_err(failed)?;
    let workspace = executor.process().transactions.workspaces.get_mut(&id);
    let overlay = workspace.and_then(|it| it.overlay.as_mut()).expect("a transaction that is ready has an overlay");
    if let Some(rowids) = transaction.rowids.take() {
        overlay.reserve_rowids(rowids);
    }
    let result = overlay.run(statement.clone(), execution.stamp).map_err(failed)?;
    let now = executor.now();
    executor.with_turn(id, |host, turn| host.observe(now, turn, transaction.statements as usize, Some(&result)));
    executor.with_turn(id, |host, turn| host.executed(turn, execution, true)).map_err(failed)?;
    transaction.statements += 1;
    transaction.script.record(&result)
}
