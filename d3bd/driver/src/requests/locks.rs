//! Write locks. The leader grants one lock per database, as a lease that the holder renews.
//!
//! While a transaction holds the lock, the leader proposes no other write to its database, so its commit cannot conflict.
//! The lock is released as soon as the leader proposes that commit (early lock release). The waiting writes are proposed
//! next, and then the next transaction gets the lock, together with the commits that its replica may not have applied yet.
//!
//! Locks are not replicated, and safety does not depend on them. After a lease expires or the leader changes, the commit is
//! an ordinary write, and replay validation decides its outcome.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use d3b::{Client, DatabaseName, IdempotencyKey, ReplicaId, Slot, Ticket, command, mutant};
use d3b_paxos::configuration::{MEMBERS_MAX, READERS_MAX};
use d3b_paxos::types::Ticks;

use crate::event::LockRequest;
use crate::message::{LockGrant, LockOwner, LockUpdate, Requester};
use crate::push_bounded;
use crate::requests::deadlines::Deadlines;
use crate::requests::writes::HOLD_MAX;

/// A lock expires this long after its grant or last renewal.
pub const LOCK_LEASE: Ticks = Ticks(3_000);
/// How many recent lock holders each database remembers, for round-robin between clients.
const SERVED_MAX: usize = 64;
/// Maximum number of pending lock requests from one replica, which shares them between its clients. Further requests fail.
const WAITING_MAX: usize = 4_096;
/// The leader's limit. One client's shares of all replicas must not fill it.
const ALL_WAITING_MAX: usize = WAITING_MAX * (MEMBERS_MAX + READERS_MAX);
/// Maximum number of writes that wait for locks.
const HELD_MAX: usize = 65_536;
/// Their maximum total size, in bytes.
const HELD_BYTES_MAX: usize = 512 << 20;
/// Maximum number of commits in a grant. It limits how far lock holders run ahead of consensus.
const PREDECESSORS_MAX: usize = 4;
/// Maximum size of such a commit, in bytes. The next holder waits until a larger one has been applied.
const PREDECESSOR_BYTES_MAX: usize = 16 << 10;

/// A write on its way to the log.
#[derive(Debug)]
pub(crate) struct PendingCommand {
    pub source: Requester,
    pub command: Bytes,
    pub need: crate::Need,
}

/// What to do with a write.
#[derive(Debug)]
pub(crate) enum Admission {
    Propose(PendingCommand),
    /// Propose it, then call [`Locks::committed`].
    Commit(PendingCommand, DatabaseName),
    /// It waits for the lock, and [`Locks::release`] returns it later.
    Held,
    /// Too many writes are waiting.
    Overloaded(Requester),
}

/// The requests that have stopped waiting for a lock.
#[derive(Debug, Default)]
pub(crate) struct Released {
    /// Writes that may be proposed now.
    pub writes: Vec<PendingCommand>,
    /// Writes and lock requests whose time is up.
    pub busy_writes: Vec<Requester>,
    pub busy_requests: Vec<Requester>,
}

/// The leader's lock table.
#[derive(Debug, Default)]
pub(crate) struct Locks {
    /// The databases whose lock is held or requested.
    queues: BTreeMap<DatabaseName, LockQueue>,
    /// Totals over all queues.
    waiting: usize,
    held: usize,
    held_bytes: usize,
}

#[derive(Debug, Default)]
struct LockQueue {
    holder: Option<Holder>,
    /// In arrival order.
    waiting: Vec<Waiter>,
    /// In arrival order, each with its deadline.
    held: Vec<(Ticks, PendingCommand)>,
    /// The clients of recent holders, most recent last.
    served: VecDeque<Client>,
    /// The commits of the most recent holders. They are the only writes to the database after `base`.
    predecessors: VecDeque<(Slot, Bytes)>,
    base: Slot,
}

#[derive(Debug)]
struct Holder {
    key: IdempotencyKey,
    replica: ReplicaId,
    until: Ticks,
}

#[derive(Debug)]
struct Waiter {
    owner: LockOwner,
    requester: Requester,
    until: Ticks,
}

impl Locks {
    /// Queues a lock request. Returns false if too many are waiting.
    pub(crate) fn request(&mut self, requester: Requester, owner: LockOwner, until: Ticks) -> bool {
        // A replica resends its request if it does not know whether the first one arrived.
        self.unlock(&owner);
        if self.waiting >= ALL_WAITING_MAX {
            return false;
        }
        self.waiting += 1;
        self.queues.entry(owner.db.clone()).or_default().waiting.push(Waiter { owner, requester, until });
        true
    }

    /// Renews or releases a lock. Does nothing if the transaction has lost it.
    pub(crate) fn update(&mut self, owner: &LockOwner, update: LockUpdate, now: Ticks) {
        if update == LockUpdate::Release {
            return self.unlock(owner);
        }
        let holder = self.queues.get_mut(&owner.db).and_then(|queue| queue.holder.as_mut());
        if let Some(holder) = holder.filter(|holder| holder.key == owner.key) {
            holder.until = Ticks(now.0 + LOCK_LEASE.0);
        }
    }

    /// Releases a transaction's lock, or withdraws its request.
    fn unlock(&mut self, owner: &LockOwner) {
        let Some(queue) = self.queues.get_mut(&owner.db) else { return };
        queue.holder.take_if(|holder| holder.key == owner.key);
        self.waiting -= queue.waiting.extract_if(.., |waiter| waiter.owner.key == owner.key).count();
    }

    /// Releases the locks and withdraws the requests of a replica that may have crashed.
    pub(crate) fn lose(&mut self, replica: ReplicaId) {
        for queue in self.queues.values_mut() {
            queue.holder.take_if(|holder| holder.replica == replica);
            self.waiting -= queue.waiting.extract_if(.., |waiter| waiter.requester.0 == replica).count();
        }
    }

    /// Decides whether a write may be proposed now. It waits at most `hold`, and ignores the lock if that is `None`.
    pub(crate) fn admit(&mut self, write: PendingCommand, hold: Option<Ticks>, now: Ticks) -> Admission {
        let Some(hold) = hold.filter(|_| !self.queues.is_empty()) else { return Admission::Propose(write) };
        let Some(command::Target { key, db, .. }) = command::target(&write.command) else {
            return Admission::Propose(write);
        };
        let Some(queue) = self.queues.get_mut(&db) else { return Admission::Propose(write) };
        let Some(holder) = &queue.holder else {
            queue.predecessors.clear();
            return Admission::Propose(write);
        };
        if key.is_some_and(|key| key == holder.key) {
            return Admission::Commit(write, db);
        }
        if self.held >= HELD_MAX || self.held_bytes + write.command.len() > HELD_BYTES_MAX {
            return Admission::Overloaded(write.source);
        }
        self.held += 1;
        self.held_bytes += write.command.len();
        queue.held.push((Ticks(now.0 + hold.min(HOLD_MAX).0), write));
        Admission::Held
    }

    /// Releases a lock, because its holder's commit was proposed in `slot`.
    pub(crate) fn committed(&mut self, db: &DatabaseName, slot: Slot, command: Bytes) {
        let Some(queue) = self.queues.get_mut(db) else { return };
        queue.holder = None;
        if command.len() > PREDECESSOR_BYTES_MAX {
            return queue.predecessors.clear();
        }
        if let Some((oldest, _)) = push_bounded(&mut queue.predecessors, (slot, command), PREDECESSORS_MAX) {
            queue.base = oldest;
        }
    }

    /// Expires leases, and removes the requests that no longer wait.
    pub(crate) fn release(&mut self, now: Ticks) -> Released {
        let mut released = Released::default();
        for queue in self.queues.values_mut() {
            queue.holder.take_if(|holder| holder.until <= now && !mutant!(WriteLockNeverExpires));
            let is_locked = queue.holder.is_some();
            for (_, write) in queue.held.extract_if(.., |(until, _)| !is_locked || *until <= now) {
                self.held -= 1;
                self.held_bytes -= write.command.len();
                if is_locked {
                    released.busy_writes.push(write.source);
                } else {
                    queue.predecessors.clear();
                    released.writes.push(write);
                }
            }
            if is_locked {
                let expired = queue.waiting.extract_if(.., |waiter| waiter.until <= now);
                released.busy_requests.extend(expired.map(|waiter| waiter.requester));
            }
        }
        self.waiting -= released.busy_requests.len();
        released
    }

    /// Grants the free locks. `last` is the last slot in the log, which must include the writes from [`Locks::release`].
    pub(crate) fn grant(&mut self, last: Slot, now: Ticks) -> Vec<(Requester, LockGrant)> {
        let mut granted = Vec::new();
        self.queues.retain(|_, queue| {
            if (queue.holder.is_none() || mutant!(WriteLockGrantedTwice))
                && let Some(Waiter { owner, requester, .. }) = queue.take_next()
            {
                if queue.predecessors.is_empty() {
                    queue.base = last;
                }
                let until = Ticks(now.0 + LOCK_LEASE.0);
                queue.holder = Some(Holder { key: owner.key, replica: requester.0, until });
                let predecessors =
                    queue.predecessors.iter().filter(|_| !mutant!(GrantOmitsPredecessor)).cloned().collect();
                granted.push((requester, LockGrant { base: queue.base, predecessors }));
            }
            queue.holder.is_some()
        });
        self.waiting -= granted.len();
        let total = |len: fn(&LockQueue) -> usize| self.queues.values().map(len).sum::<usize>();
        debug_assert_eq!(
            self.waiting,
            total(|queue| queue.waiting.len()),
            "a lock request was dropped without a reply"
        );
        debug_assert_eq!(self.held, total(|queue| queue.held.len()), "a held write was dropped without a reply");
        granted
    }

    /// Discards all locks, because this replica is no longer the leader. Returns the writes that were waiting.
    pub(crate) fn take_all(&mut self) -> Released {
        let held = std::mem::take(self).queues.into_values().flat_map(|queue| queue.held);
        Released { writes: held.map(|(_, write)| write).collect(), ..Released::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// Returns the number of waiting writes, and of transactions that hold or wait for a lock.
    pub(crate) fn len(&self) -> (usize, usize) {
        (self.held, self.queues.len() + self.waiting)
    }

    /// Returns when the next lease or wait ends.
    pub(crate) fn next_deadline(&self) -> Option<Ticks> {
        let deadlines = self.queues.values().flat_map(|queue| {
            let lease = queue.holder.iter().map(|holder| holder.until).filter(|_| !mutant!(WriteLockNeverExpires));
            lease.chain(queue.waiting.iter().map(|waiter| waiter.until)).chain(queue.held.iter().map(|held| held.0))
        });
        deadlines.min()
    }
}

impl LockQueue {
    /// Takes the oldest request of the client that was served least recently.
    fn take_next(&mut self) -> Option<Waiter> {
        let served = |client: &Client| self.served.iter().position(|served| served == client);
        let (next, _) = self.waiting.iter().enumerate().min_by_key(|(_, waiter)| served(&waiter.owner.client))?;
        let next = self.waiting.remove(next);
        self.served.retain(|client| *client != next.owner.client);
        push_bounded(&mut self.served, next.owner.client.clone(), SERVED_MAX);
        Some(next)
    }
}

/// This replica's lock requests that have no reply yet.
#[derive(Debug, Default)]
pub(crate) struct LockRequests {
    pub(crate) pending: Deadlines<LockRequest>,
    /// The requests that the current leader may not have.
    unsent: BTreeSet<Ticket>,
}

impl LockRequests {
    /// Queues a request. Returns false if too many are waiting.
    pub(crate) fn add(&mut self, request: LockRequest) -> bool {
        if self.pending.len() >= WAITING_MAX {
            return false;
        }
        self.unsent.insert(request.ticket);
        self.pending.insert(request.ticket, request.deadline, request);
        true
    }

    /// Returns the requests to send to the leader.
    pub(crate) fn take_unsent(&mut self) -> Vec<LockRequest> {
        let unsent = std::mem::take(&mut self.unsent);
        unsent.iter().filter_map(|ticket| self.pending.get_mut(*ticket).cloned()).collect()
    }

    /// Marks all requests for resending.
    pub(crate) fn send_again(&mut self) {
        self.unsent = self.pending.iter_mut().map(|(ticket, _)| ticket).collect();
    }

    /// Removes a request. Returns false if it is not pending.
    pub(crate) fn remove(&mut self, ticket: Ticket) -> bool {
        self.unsent.remove(&ticket);
        self.pending.remove(ticket).is_some()
    }

    /// Removes a transaction's request, and returns its ticket.
    pub(crate) fn withdraw(&mut self, key: &IdempotencyKey) -> Option<Ticket> {
        let (ticket, _) = self.pending.iter_mut().find(|(_, request)| request.owner.key == *key)?;
        self.remove(ticket).then_some(ticket)
    }
}

#[cfg(test)]
mod tests {
    use d3b::command::{Command, Origin};
    use d3b::{Counters, Digest, KeyedOperation};

    use super::*;

    const ME: ReplicaId = ReplicaId(1);
    const LATE: Ticks = Ticks(60_000);

    /// Transaction number `id` of a client.
    fn owner(client: u8, id: u64) -> LockOwner {
        let db = DatabaseName::new("shop").unwrap();
        let key = IdempotencyKey::new(id.to_string()).unwrap();
        LockOwner { db, key, client: Client::Address([10, 0, 0, client].into()) }
    }

    /// A lock table and the log that it feeds.
    #[derive(Default)]
    struct Leader {
        locks: Locks,
        last: Slot,
        now: Ticks,
        busy_writes: usize,
        busy_requests: Vec<u64>,
    }

    impl Leader {
        fn request(&mut self, client: u8, id: u64) {
            assert!(self.locks.request((ME, Ticket(id)), owner(client, id), LATE));
        }

        /// Submits a write with the key of transaction `id`. Returns whether it was proposed at once.
        fn write(&mut self, db: &str, id: u64) -> bool {
            let operation = d3b::DatabaseOperation::KeepChanges { keep: true }.on(DatabaseName::new(db).unwrap());
            let keyed = KeyedOperation { key: owner(0, id).key, request: Digest([0; 32]), operation };
            let origin = Origin { replica: ME, incarnation: 1, ticket: Ticket(id) };
            let command =
                Command { origin, author: None, serial: None, counters: Counters::default(), limits: None, keyed };
            let write = PendingCommand {
                source: (ReplicaId(1), Ticket(id)),
                command: command::encode(&command).into(),
                need: crate::Need::Write,
            };
            match self.locks.admit(write, Some(LATE), self.now) {
                Admission::Propose(_) => {}
                Admission::Commit(write, db) => self.locks.committed(&db, self.last.next(), write.command),
                Admission::Held | Admission::Overloaded(_) => return false,
            }
            self.last = self.last.next();
            true
        }

        /// Advances the clock. Returns the transaction that gets the lock, with its base and its predecessors' slots.
        fn advance(&mut self, now: u64) -> Option<(u64, u64, Vec<u64>)> {
            self.now = Ticks(now);
            let released = self.locks.release(self.now);
            self.last = Slot(self.last.0 + released.writes.len() as u64);
            self.busy_writes += released.busy_writes.len();
            self.busy_requests.extend(released.busy_requests.iter().map(|(_, ticket)| ticket.0));
            let ((_, ticket), grant) = self.locks.grant(self.last, self.now).pop()?;
            Some((ticket.0, grant.base.0, grant.predecessors.iter().map(|(slot, _)| slot.0).collect()))
        }
    }

    #[test]
    fn writes_wait_for_the_commit_and_precede_the_next_holder() {
        let mut leader = Leader::default();
        assert!(leader.write("shop", 100));
        leader.request(1, 1);
        leader.request(1, 2);
        assert_eq!(leader.advance(0), Some((1, 1, vec![])));
        assert!(!leader.write("shop", 101));
        assert!(leader.write("other", 102));
        assert!(leader.write("shop", 1));
        assert_eq!(leader.advance(1), Some((2, 4, vec![])));
        leader.locks.unlock(&owner(1, 2));
        assert_eq!(leader.advance(2), None);
        assert!(leader.locks.is_empty() && leader.locks.len() == (0, 0) && leader.locks.next_deadline().is_none());
    }

    #[test]
    fn grant_carries_a_bounded_chain_of_commits() {
        let mut leader = Leader::default();
        (1..=7).for_each(|id| leader.request(1, id));
        let mut grants = Vec::new();
        for id in 1..=6 {
            grants.extend(leader.advance(0));
            assert!(leader.write("shop", id));
        }
        assert_eq!(grants[1], (2, 0, vec![1]));
        assert_eq!(grants[5], (6, 1, vec![2, 3, 4, 5]));
        assert!(leader.write("shop", 100), "the lock is free until the next grant");
        assert_eq!(leader.advance(0), Some((7, 7, vec![])));
    }

    #[test]
    fn grants_round_robin_between_clients() {
        let mut leader = Leader::default();
        (1..=4).for_each(|id| leader.request(1, id));
        leader.advance(0);
        (8..=9).for_each(|id| leader.request(2, id));
        let mut order = Vec::new();
        for holder in [1, 8, 2, 9, 3, 4] {
            assert!(leader.write("shop", holder), "{holder}");
            order.extend(leader.advance(1).map(|(id, ..)| id));
        }
        assert_eq!(order, [8, 2, 9, 3, 4]);
    }

    #[test]
    fn lease_lasts_while_it_is_renewed() {
        let mut leader = Leader::default();
        leader.request(1, 1);
        leader.request(1, 2);
        leader.advance(0);
        leader.locks.update(&owner(1, 1), LockUpdate::Renew, Ticks(2_000));
        leader.locks.update(&owner(1, 2), LockUpdate::Renew, Ticks(2_500));
        assert_eq!(leader.locks.next_deadline(), Some(Ticks(5_000)));
        assert_eq!(leader.advance(4_999), None);
        assert_eq!(leader.advance(5_000), Some((2, 0, vec![])));
        assert!(!leader.write("shop", 1), "the late commit is an ordinary write");
    }

    #[test]
    fn waits_end_at_their_deadline() {
        let mut leader = Leader::default();
        for id in [1, 2] {
            leader.locks.request((ME, Ticket(id)), owner(1, id), Ticks(0));
        }
        assert_eq!(leader.advance(0), Some((1, 0, vec![])), "a free lock needs no waiting");
        assert!(!leader.write("shop", 100));
        leader.advance(HOLD_MAX.0 - 1);
        assert_eq!((leader.busy_writes, &leader.busy_requests[..]), (0, &[2][..]));
        leader.advance(HOLD_MAX.0);
        assert_eq!((leader.busy_writes, leader.last, leader.locks.len()), (1, Slot::ZERO, (0, 1)));
    }

    #[test]
    fn lost_replica_releases_its_locks() {
        let mut leader = Leader::default();
        for id in [1, 2] {
            leader.locks.request((ReplicaId(2), Ticket(id)), owner(1, id), LATE);
        }
        leader.request(1, 3);
        leader.advance(0);
        leader.locks.lose(ReplicaId(2));
        assert_eq!(leader.advance(1), Some((3, 0, vec![])));
    }

    #[test]
    fn queues_are_bounded() {
        let mut leader = Leader::default();
        leader.request(1, 1);
        leader.advance(0);
        (0..=HELD_MAX).for_each(|_| assert!(!leader.write("shop", 100)));
        assert_eq!(leader.locks.take_all().writes.len(), HELD_MAX);
        let request = |id: &u64| {
            let db = DatabaseName::new(format!("db-{}", id / 16)).unwrap();
            leader.locks.request((ME, Ticket(*id)), LockOwner { db, ..owner(1, *id) }, LATE)
        };
        assert_eq!((0..=ALL_WAITING_MAX as u64).filter(request).count(), ALL_WAITING_MAX);
    }
}
