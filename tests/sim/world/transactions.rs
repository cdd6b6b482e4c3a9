//! Clients that run interactive transactions, following the same protocol as `d3bd`.
//!
//! A locking transaction requests the write lock and runs on top of the grant's predecessors. Its client may be slow,
//! stop renewing the lease, or die. A concurrent transaction reserves rowids and runs on any replica's possibly stale data.

use std::collections::BTreeMap;
use std::ops::Range;

use d3b::{Code, IdempotencyKey, OperationResult, Outcome, ReplicaId, Slot, Ticket, Value};
use d3b_driver::{Event, LOCK_LEASE, LockFailure, LockGrant, LockOwner, LockRequest, LockUpdate, PeerMessage};
use d3b_paxos::types::{Ballot, Ticks};

use super::clients::{ClientStage, SimRequest};
use super::disk::Written;
use super::machine::Machine;
use super::oracle::{Violation, ensure};
use super::scenario::Fault;
use super::transfers::{BankOverlay, BankTransfer, Program};
use super::workload::{self, RESERVED_ROWIDS};
use super::world::{SimEvent, World};
use d3b_tests::linearizability::Observed;

const LEASE_US: u64 = LOCK_LEASE.0 * 1_000;
/// A lease lasts at least this long, even on the fastest clock.
const LEASE_MIN_US: u64 = LEASE_US * 2 / 3;
/// How long a lock holder waits for its replica to apply the granted state.
const CATCH_UP_US: u64 = 1_000_000;

/// The state of a transaction before its commit.
#[derive(Debug, Clone)]
pub enum SimTransaction {
    Locking(SimLock),
    /// A concurrent transaction that waits for its rowids. See [`d3b::Operation::ReserveRowids`].
    Reserving {
        gap: u32,
    },
    /// A concurrent transaction with its reserved rowids, which may be none.
    Concurrent(Range<i64>),
}

#[derive(Debug, Clone)]
pub struct SimLock {
    /// The replica that hosts the transaction, and its process.
    pub replica: ReplicaId,
    start: u64,
    pub owner: LockOwner,
    /// The last chosen slot when the transaction started. Waiting for it replaces the read barrier.
    floor: Slot,
    /// The grant, and when it arrived.
    grant: Option<(LockGrant, u64)>,
}

/// How often a run has exercised each mechanism.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TransactionCoverage {
    /// Commits that were checked while their lease held.
    pub leased: u32,
    /// Of those, the ones that needed a renewal.
    pub renewed: u32,
    /// Transactions that ran on top of predecessors.
    pub speculative: u32,
    pub reservations: u32,
    /// Writes that failed with `busy`.
    pub busy: u32,
}

/// Tracks the leases that certainly hold, and all reserved rowids.
#[derive(Debug, Default)]
pub struct TransactionOracle {
    leases: BTreeMap<IdempotencyKey, Lease>,
    reservations: Vec<Range<i64>>,
    pub coverage: TransactionCoverage,
}

#[derive(Debug)]
struct Lease {
    /// The ballot of the leader that was asked.
    ballot: Ballot,
    requested_at: u64,
    until: u64,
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
            _ => {}
        }
    }
}

pub(super) struct Transactions<'w, M: Machine> {
    pub world: &'w mut World<M>,
}

impl<M: Machine> Transactions<'_, M> {
    /// Runs the next step of a transaction that has not executed its statements yet.
    pub fn step(&mut self, index: usize, id: ReplicaId, mut request: SimRequest) -> Result<(), Violation> {
        let world = &mut *self.world;
        match request.transaction.clone() {
            None if world.random.percent(60) => return self.request_lock(index, id, request),
            // As after a failed reservation.
            None if world.random.percent(25) => request.transaction = Some(SimTransaction::Concurrent(0..0)),
            None => request.transaction = Some(SimTransaction::Reserving { gap: *world.random.pick(&[0, 1]) }),
            Some(SimTransaction::Locking(lock)) => return self.run_locked(index, &lock, request),
            Some(SimTransaction::Concurrent(rowids)) => {
                let program = *world.random.pick(&[Program::Transfer, Program::Insert]);
                if let Some(mut overlay) = self.overlay(id) {
                    overlay.reserve_rowids(rowids);
                    request.transfer = Some(self.run(id, overlay, program, request.token)?);
                }
            }
            Some(SimTransaction::Reserving { .. }) => unreachable!("a reservation is an ordinary write"),
        }
        let usual = *self.world.random.pick(&[100, 20_000]);
        self.pause(index, request, usual);
        Ok(())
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

    /// Returns `None` if the replica is unresponsive or does not have the tables yet.
    fn overlay(&self, id: ReplicaId) -> Option<M::Overlay> {
        let process = self.world.nodes[&id].process.as_ref().filter(|process| !process.paused)?;
        process.machine.accounts().ok()?;
        process.machine.overlay(process.driver.status().execution).ok()
    }

    fn run(
        &mut self,
        id: ReplicaId,
        overlay: M::Overlay,
        program: Program,
        token: u64,
    ) -> Result<BankTransfer, Violation> {
        let clock_ms = self.world.nodes[&id].now(self.world.time).clock_ms;
        BankTransfer::run(overlay, program, token, clock_ms, &mut self.world.random.fork())
    }

    fn request_lock(&mut self, index: usize, id: ReplicaId, mut request: SimRequest) -> Result<(), Violation> {
        let world = &mut *self.world;
        // Lock holders on the leader can run ahead of consensus even if it is partitioned.
        let prefers_leader = world.clients[index].script.is_none() && world.random.percent(60);
        let id = if prefers_leader { world.oracle.core.highest_promise().replica } else { id };
        let id = if world.nodes.contains_key(&id) { id } else { world.ids()[0] };
        let busy_ms = *world.random.pick(&[0, 100, 1_000, 4_000]);
        let node = world.nodes.get_mut(&id).expect("unknown replica");
        let busy_until = Ticks(node.now(world.time).ticks.0 + busy_ms);
        let start = node.starts;
        let Some(process) = &mut node.process else {
            self.pause(index, request, 20_000);
            return Ok(());
        };
        process.next_ticket += 1;
        let ticket = Ticket(process.next_ticket);
        let key = request.key.clone().expect("transactions have keys");
        let status = process.driver.status();
        if status.leader == Some(status.ballot.replica) {
            let lease = Lease { ballot: status.ballot, requested_at: world.time, until: world.time + LEASE_MIN_US };
            world.transactions.leases.insert(key.clone(), lease);
        }
        let client = d3b::Client::Address([10, 0, 0, (index % 3).to_le_bytes()[0]].into());
        let owner = LockOwner { db: workload::name(workload::DATABASE), key, client };
        let floor = world.oracle.core.chosen().last_key_value().map_or(Slot::ZERO, |(slot, _)| *slot);
        let lock = SimLock { replica: id, start, owner: owner.clone(), floor, grant: None };
        request.transaction = Some(SimTransaction::Locking(lock));
        world.await_response(index, request, id, ticket, busy_ms + 1_000);
        world.event(id, Event::Lock(LockRequest { ticket, owner, busy_until, deadline: Ticks(busy_until.0 + 1_000) }))
    }

    pub fn lock_done(&mut self, id: ReplicaId, ticket: Ticket, result: Result<LockGrant, LockFailure>) {
        let Some((index, mut request)) = self.world.addressee(id, ticket) else { return };
        if let Some(SimTransaction::Locking(lock)) = &mut request.transaction {
            lock.grant = result.ok().map(|grant| (grant, self.world.time));
        }
        self.pause(index, request, 100);
    }

    /// Runs a lock holder's statements on the granted state.
    fn run_locked(&mut self, index: usize, lock: &SimLock, mut request: SimRequest) -> Result<(), Violation> {
        let id = lock.replica;
        let is_alive = |at: u64| self.world.is_process(id, lock.start) && self.world.time < at + CATCH_UP_US;
        let Some((grant, _)) = lock.grant.as_ref().filter(|(_, at)| is_alive(*at)) else {
            self.roll_back(index, request);
            return Ok(());
        };
        let applied = self.world.nodes[&id].applied();
        let predecessors = if applied < grant.last() { &grant.predecessors[..] } else { &[] };
        let overlay = (applied >= grant.base.max(lock.floor)).then(|| self.overlay(id)).flatten();
        let Some(overlay) = overlay.and_then(|overlay| overlay.after(predecessors)) else {
            self.pause(index, request, 1_000 + self.world.scenario.delay_min_us);
            return Ok(());
        };
        if overlay.is_speculative() {
            self.world.transactions.coverage.speculative += 1;
            // These faults can make the engine reject a predecessor.
            let rejects = [Fault::FullDisk, Fault::LowDiskSpace, Fault::Poison, Fault::ClockJump];
            if rejects.iter().any(|fault| self.world.faults.contains_key(fault)) {
                self.world.transactions.leases.remove(&lock.owner.key);
            }
        }
        let program = *self.world.random.pick(&[Program::Transfer, Program::Transfer, Program::Read]);
        let transfer = self.run(id, overlay, program, request.token)?;
        let needs_commit = transfer.needs_commit;
        request.transfer = Some(transfer);
        if needs_commit {
            self.hold_lock(index, lock, request);
        } else {
            self.world.over(index, request, Some(Observed::Done(true)));
        }
        Ok(())
    }

    /// Decides when a lock holder commits.
    fn hold_lock(&mut self, index: usize, lock: &SimLock, request: SimRequest) {
        let world = &mut *self.world;
        let process = world.nodes[&lock.replica].process.as_ref();
        let is_contended = process.is_some_and(|process| process.driver.load().locks > 1);
        match world.random.below(200) {
            // The client dies.
            0 if world.clients[index].script.is_none() => {
                world.history.end(&request, None, world.time);
                world.rest(index);
            }
            // It outlasts the lease, with or without renewals.
            kind @ 1..=2 => {
                for quarter in (1..=4).filter(|_| kind == 1) {
                    let event = Event::LockUpdate(lock.owner.clone(), LockUpdate::Renew);
                    world.after(quarter * LEASE_US / 4, SimEvent::Late { at: lock.replica, start: lock.start, event });
                }
                world.clients[index].stage = ClientStage::Sending(request);
                world.wake(index, LEASE_US * 9 / 8);
            }
            3..=60 => self.pause(index, request, 20_000),
            // The commit will be lost, after the next holder has seen it.
            61..=75 if is_contended && world.faults_enabled && world.scenario.faults.contains(&Fault::LoneLeader) => {
                world.network.cut(&[lock.replica].into(), &world.ids());
                world.after(800_000, SimEvent::Heal);
                self.pause(index, request, 100);
            }
            _ => self.pause(index, request, 100),
        }
    }

    /// Handles the outcome of a reservation, if there is one, and checks that its rowids were not reserved before.
    pub fn reserved(&mut self, index: usize, request: SimRequest, outcome: Option<Outcome>) -> Result<(), Violation> {
        let mut rowids = 0..0;
        if let Some(Ok(OperationResult::Results(results))) = outcome {
            let rows: Vec<&Value> = results.iter().flat_map(|result| &result.rows).flatten().collect();
            let [Value::Integer(first)] = rows[..] else {
                return Err(Violation(format!("a reservation returned {rows:?}")));
            };
            rowids = *first..first + i64::from(RESERVED_ROWIDS);
            let oracle = &mut self.world.transactions;
            let overlaps = |other: &Range<i64>| other.start < rowids.end && rowids.start < other.end;
            ensure!(!oracle.reservations.iter().any(overlaps), "a rowid in {rowids:?} was reserved twice");
            oracle.reservations.push(rowids.clone());
            oracle.coverage.reservations += 1;
        }
        let transaction = Some(SimTransaction::Concurrent(rowids));
        self.pause(index, SimRequest { transaction, attempts: 0, may_have_executed: false, ..request }, 100);
        Ok(())
    }

    /// Checks that a commit did not fail because of another writer while its lease held.
    pub fn check_lease(&mut self, request: &SimRequest, failure: Option<Code>) -> Result<(), Violation> {
        let world = &mut *self.world;
        let Some(lease) = request.key.as_ref().and_then(|key| world.transactions.leases.remove(key)) else {
            return Ok(());
        };
        if request.attempts == 1 && world.time < lease.until && lease.ballot == world.oracle.core.highest_promise() {
            let coverage = &mut world.transactions.coverage;
            coverage.leased += 1;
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
