//! Write locks. The leader grants one lock per database, as a lease that the holder renews.
//!
//! While a transaction holds the lock, the leader proposes no other write to its database, so its commit cannot conflict.
//! The lock is released as soon as the leader proposes that commit. The waiting writes are proposed next, and then the next
//! transaction gets the lock. That one starts when its replica has applied them all, so it never sees an uncommitted write.
//!
//! A leader that transfers leadership stops granting locks, and first *hands over* the held ones to all members. Any replica
//! that sees such a lock end notifies the others, because the release may have been addressed to either leader.
//!
//! Concurrent transactions may take *predicate locks*, any number per database. These hold back no writes, are neither renewed nor
//! handed over, and also end when the holder's commit is proposed. If that had to wait for the write lock, its host releases
//! them. A request that would deadlock is refused.
//!
//! Locks are not in the log, and safety does not depend on them. After a lease expires or the leader fails, the commit is
//! an ordinary write, and replay validation decides its outcome.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use bytes::Bytes;
use d3b::{Client, DatabaseName, IdempotencyKey, ReplicaId, Slot, Ticket, command, mutant};
use d3b_paxos::configuration::{MEMBERS_MAX, READERS_MAX};
use d3b_paxos::types::{Ballot, Ticks};

use crate::event::LockRequest;
use crate::message::{HeldLock, LockGrant, LockOwner, LockResult, LockUpdate, Requester};
use crate::push_bounded;
use crate::requests::deadlines::Deadlines;
use crate::requests::writes::HOLD_MAX;

/// A lock expires this long after its grant or last renewal.
pub const LOCK_LEASE: Ticks = Ticks(3_000);
/// A predicate lock expires this long after its grant.
const PREDICATE_LEASE: Ticks = Ticks(1_000);
/// How long the leader's reply to a lock request may take after the busy timeout.
const REPLY_TIMEOUT: Ticks = Ticks(2_000);
/// How long a request that is past its deadline waits without a leader. Its client may then find one through another replica.
const LEADERLESS_MAX: Ticks = Ticks(10_000);
/// How many recent lock holders each database remembers, for round-robin between clients.
const SERVED_MAX: usize = 64;
/// A deadlock between more transactions ends with a lease instead.
const CYCLE_LENGTH_MAX: usize = 8;
/// Maximum number of pending lock requests from one replica, which shares them between its clients. Further requests fail.
const WAITING_MAX: usize = 4_096;
/// The leader's limit. One client's shares of all replicas must not fill it.
const ALL_WAITING_MAX: usize = WAITING_MAX * (MEMBERS_MAX + READERS_MAX);
/// Maximum number of writes that wait for locks.
const HELD_MAX: usize = 65_536;
/// Their maximum total size, in bytes.
const HELD_BYTES_MAX: usize = 512 << 20;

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
    /// It is the commit of this holder. Propose it, then release its locks.
    Commit(PendingCommand, LockOwner),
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
    /// Writes whose time is up.
    pub busy_writes: Vec<Requester>,
    /// Lock requests that are not granted.
    pub requests: Vec<(Requester, LockResult)>,
}

/// The leader's lock table. On other replicas it has only holders, in case they become leader before the leases expire.
#[derive(Debug, Default)]
pub(crate) struct Locks {
    /// The locks that are held or requested.
    queues: BTreeMap<LockName, LockQueue>,
    /// Totals over all queues.
    waiting: usize,
    held: usize,
    held_bytes: usize,
    /// The locks that were handed over and have ended, until the other members are notified.
    pub(crate) ended: Vec<HeldLock>,
}

/// A database, and a [`LockOwner::predicate`].
type LockName = (DatabaseName, Option<u64>);

fn name(owner: &LockOwner) -> LockName {
    (owner.db.clone(), owner.predicate)
}

fn names_in(db: &DatabaseName) -> RangeInclusive<LockName> {
    (db.clone(), None)..=(db.clone(), Some(u64::MAX))
}

fn lease_end(owner: &LockOwner, now: Ticks) -> Ticks {
    now.after(if owner.predicate.is_some() { PREDICATE_LEASE } else { LOCK_LEASE })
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
}

#[derive(Debug)]
struct Holder {
    lock: HeldLock,
    until: Ticks,
    is_handed_over: bool,
}

#[derive(Debug)]
struct Waiter {
    owner: LockOwner,
    requester: Requester,
    until: Ticks,
    has_waited: bool,
    /// Whether it has let a more urgent request go first.
    has_yielded: bool,
}

impl Locks {
    /// Queues a lock request, unless it has a result at once.
    pub(crate) fn request(
        &mut self,
        requester: Requester,
        owner: LockOwner,
        until: Ticks,
        now: Ticks,
    ) -> Option<LockResult> {
        // A replica resends its request if it does not know whether the first one arrived. It may get either reply.
        let name = name(&owner);
        let holder = self.queues.get_mut(&name).and_then(|queue| queue.holder.as_mut());
        if let Some(holder) = holder.filter(|it| (it.lock.host, it.lock.ticket) == requester && it.lock.owner == owner)
        {
            holder.until = lease_end(&owner, now);
            return Some(LockResult::Granted(holder.lock.grant));
        }
        self.leave(name.clone()..=name.clone(), &owner.key);
        if self.waiting >= ALL_WAITING_MAX || owner.predicate.is_some() && self.would_deadlock(&owner) {
            return Some(LockResult::Busy);
        }
        self.waiting += 1;
        let queue = self.queues.entry(name).or_default();
        let has_waited = queue.holder.is_some() || !queue.waiting.is_empty();
        queue.waiting.push(Waiter { owner, requester, until, has_waited, has_yielded: false });
        None
    }

    /// Whether the holder of a lock waits for the transaction that requests it, directly or through others.
    fn would_deadlock(&self, owner: &LockOwner) -> bool {
        let holder = |queue: &'_ LockQueue| queue.holder.as_ref().map(|holder| holder.lock.owner.key.clone());
        let blocker = |key: &IdempotencyKey| {
            let mut queues = self.queues.range(names_in(&owner.db)).map(|(_, queue)| queue);
            queues.find(|queue| queue.waiting.iter().any(|waiter| waiter.owner.key == *key)).and_then(holder)
        };
        let first = self.queues.get(&name(owner)).and_then(holder);
        std::iter::successors(first, blocker).take(CYCLE_LENGTH_MAX).any(|key| key == owner.key)
    }

    /// Renews or releases a lock. Does nothing if the transaction has lost it.
    pub(crate) fn update(&mut self, owner: &LockOwner, update: LockUpdate, now: Ticks) {
        if update == LockUpdate::Release {
            return self.unlock(owner);
        }
        let holder = self.queues.get_mut(&name(owner)).and_then(|queue| queue.holder.as_mut());
        if let Some(holder) = holder.filter(|holder| holder.lock.owner.key == owner.key) {
            holder.until = lease_end(owner, now);
        }
    }

    /// Releases a transaction's locks, and withdraws its request.
    pub(crate) fn unlock(&mut self, owner: &LockOwner) {
        self.leave(names_in(&owner.db), &owner.key);
    }

    fn leave(&mut self, names: RangeInclusive<LockName>, key: &IdempotencyKey) {
        for (_, queue) in self.queues.range_mut(names) {
            let holder = queue.holder.take_if(|holder| holder.lock.owner.key == *key);
            self.ended.extend(holder.filter(|holder| holder.is_handed_over).map(|holder| holder.lock));
            self.waiting -= queue.waiting.extract_if(.., |waiter| waiter.owner.key == *key).count();
        }
    }

    /// Releases the locks and withdraws the requests of a replica that may have crashed.
    pub(crate) fn lose(&mut self, replica: ReplicaId) {
        for queue in self.queues.values_mut() {
            queue.holder.take_if(|holder| holder.lock.host == replica);
            self.waiting -= queue.waiting.extract_if(.., |waiter| waiter.requester.0 == replica).count();
        }
    }

    /// Returns the locks that the next leader must respect.
    pub(crate) fn hand_over(&mut self) -> Vec<HeldLock> {
        let hand_over = |holder: &mut Holder| {
            holder.is_handed_over = true;
            holder.lock.clone()
        };
        let holders = self.queues.values_mut().filter_map(|queue| queue.holder.as_mut());
        holders.filter(|holder| holder.lock.owner.predicate.is_none()).map(hand_over).collect()
    }

    /// Starts new leases for the locks that a leader has handed over, unless a later leader has granted them again.
    pub(crate) fn inherit(&mut self, locks: Vec<HeldLock>, now: Ticks) {
        for lock in locks.into_iter().take(ALL_WAITING_MAX.saturating_sub(self.queues.len())) {
            let holder = &mut self.queues.entry(name(&lock.owner)).or_default().holder;
            if holder.as_ref().is_none_or(|holder| holder.lock.grant.ballot <= lock.grant.ballot)
                && !mutant!(LocksNotHandedOver)
            {
                *holder = Some(Holder { until: lease_end(&lock.owner, now), lock, is_handed_over: true });
            }
        }
    }

    /// Ends a lock that was handed over. A later grant to the same transaction remains.
    pub(crate) fn forget(&mut self, lock: &HeldLock) {
        let holder = self.queues.get(&name(&lock.owner)).and_then(|queue| queue.holder.as_ref());
        if holder.is_some_and(|holder| holder.is_handed_over && holder.lock == *lock) {
            self.unlock(&lock.owner);
        }
    }

    /// Decides whether a write may be proposed now. It waits at most `hold`, and ignores the lock if that is `None`.
    pub(crate) fn admit(&mut self, write: PendingCommand, hold: Option<Ticks>, now: Ticks) -> Admission {
        let Some(hold) = hold.filter(|_| !self.queues.is_empty()) else { return Admission::Propose(write) };
        let Some(command::Target { key, db, .. }) = command::target(&write.command) else {
            return Admission::Propose(write);
        };
        let is_own = |holder: &Holder| key.as_ref() == Some(&holder.lock.owner.key);
        let write_lock = self.queues.get_mut(&(db.clone(), None));
        let Some(LockQueue { held, .. }) = write_lock.filter(|it| it.holder.as_ref().is_some_and(|it| !is_own(it)))
        else {
            let mut holders = self.queues.range(names_in(&db)).filter_map(|(_, queue)| queue.holder.as_ref());
            return match holders.find(|holder| is_own(holder)) {
                Some(holder) => Admission::Commit(write, holder.lock.owner.clone()),
                None => Admission::Propose(write),
            };
        };
        if self.held >= HELD_MAX || self.held_bytes + write.command.len() > HELD_BYTES_MAX {
            return Admission::Overloaded(write.source);
        }
        self.held += 1;
        self.held_bytes += write.command.len();
        held.push((now.after(hold.min(HOLD_MAX)), write));
        Admission::Held
    }

    /// Expires leases, and removes the requests that no longer wait.
    pub(crate) fn release(&mut self, now: Ticks) -> Released {
        let mut released = Released::default();
        for queue in self.queues.values_mut() {
            if let Some(expired) = queue.expire(now) {
                // If the host is frozen, each of its requests would block the database for another lease.
                let suspect = queue.waiting.extract_if(.., |waiter| waiter.requester.0 == expired.lock.host);
                released.requests.extend(suspect.map(|waiter| (waiter.requester, LockResult::Returned)));
            }
            let is_locked = queue.holder.is_some();
            for (_, write) in queue.held.extract_if(.., |(until, _)| !is_locked || *until <= now) {
                self.held -= 1;
                self.held_bytes -= write.command.len();
                if is_locked {
                    released.busy_writes.push(write.source);
                } else {
                    released.writes.push(write);
                }
            }
            if is_locked {
                let expired = queue.waiting.extract_if(.., |waiter| waiter.until <= now);
                released.requests.extend(expired.map(|waiter| (waiter.requester, LockResult::Busy)));
            }
        }
        self.waiting -= released.requests.len();
        released
    }

    /// Grants the free locks, unless `leader` is `None`. It has the ballot and the last slot, which must include the writes from
    /// [`Locks::release`].
    pub(crate) fn grant(&mut self, leader: Option<(Ballot, Slot)>, now: Ticks) -> Vec<(Requester, LockGrant)> {
        let mut granted = Vec::new();
        self.queues.retain(|_, queue| {
            if (queue.holder.is_none() || mutant!(WriteLockGrantedTwice))
                && let Some((ballot, base)) = leader
                && let Some(Waiter { owner, requester, has_waited, .. }) = queue.take_next()
            {
                let grant = LockGrant { base, ballot, has_waited };
                let until = lease_end(&owner, now);
                let lock = HeldLock { owner, host: requester.0, ticket: requester.1, grant };
                queue.holder = Some(Holder { lock, until, is_handed_over: false });
                granted.push((requester, grant));
            }
            queue.holder.is_some() || !queue.waiting.is_empty()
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

    /// Like [`Locks::release`], on a replica that is not the leader. Lock requests are dropped, because their replicas resend
    /// them to the next leader.
    pub(crate) fn release_all(&mut self, now: Ticks) -> Released {
        let mut released = Released::default();
        for queue in self.queues.values_mut() {
            queue.expire(now);
            queue.waiting.clear();
            released.writes.extend(queue.held.drain(..).map(|(_, write)| write));
        }
        self.waiting = 0;
        self.held = 0;
        self.held_bytes = 0;
        released
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// Returns the number of waiting writes, and of transactions that hold or wait for a lock.
    pub(crate) fn len(&self) -> (usize, usize) {
        (self.held, self.queues.len() + self.waiting)
    }

    /// Returns when the next lease, or wait for a held lock, ends.
    pub(crate) fn next_deadline(&self) -> Option<Ticks> {
        let deadlines = self.queues.values().filter(|queue| queue.holder.is_some()).flat_map(|queue| {
            let lease = queue.holder.iter().map(|holder| holder.until).filter(|_| !mutant!(WriteLockNeverExpires));
            lease.chain(queue.waiting.iter().map(|waiter| waiter.until)).chain(queue.held.iter().map(|held| held.0))
        });
        deadlines.min()
    }
}

impl LockQueue {
    fn expire(&mut self, now: Ticks) -> Option<Holder> {
        self.holder.take_if(|holder| holder.until <= now && !mutant!(WriteLockNeverExpires))
    }

    /// Takes the oldest request of the client that was served least recently. That request yields once to the one of its client
    /// that expires first, which may not last until it is the oldest.
    fn take_next(&mut self) -> Option<Waiter> {
        let served = |client: &Client| self.served.iter().position(|served| served == client);
        let waiting = || self.waiting.iter().enumerate();
        let (oldest, Waiter { owner, .. }) = waiting().min_by_key(|(_, waiter)| served(&waiter.owner.client))?;
        let (urgent, _) = waiting().filter(|(_, it)| it.owner.client == owner.client).min_by_key(|(_, it)| it.until)?;
        let has_yielded = std::mem::replace(&mut self.waiting[oldest].has_yielded, true);
        let next = self.waiting.remove(if has_yielded { oldest } else { urgent });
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
    /// When this replica last knew a leader.
    leader_seen_at: Ticks,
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

    /// Postpones the deadlines of the requests that are waiting for a lock rather than for a leader.
    pub(crate) fn extend_waiting(&mut self, has_leader: bool, now: Ticks) {
        if has_leader {
            self.leader_seen_at = now;
        }
        for ticket in self.pending.due(now) {
            let request = self.pending.get_mut(ticket).expect("a request that is due is pending");
            let until = request.busy_until.after(REPLY_TIMEOUT).min(self.leader_seen_at.after(LEADERLESS_MAX));
            self.pending.postpone(ticket, until);
        }
    }

    /// Returns the requests to send to the leader.
    pub(crate) fn take_unsent(&mut self) -> Vec<LockRequest> {
        let unsent = std::mem::take(&mut self.unsent);
        unsent.iter().filter_map(|ticket| self.pending.get_mut(*ticket).cloned()).collect()
    }

    /// Marks a request for resending.
    pub(crate) fn returned(&mut self, ticket: Ticket) {
        self.unsent.extend(self.pending.deadline(ticket).map(|_| ticket));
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
    use crate::requests::deadlines::lock_wait;

    const ME: ReplicaId = ReplicaId(1);
    const LATE: Ticks = Ticks(60_000);

    /// Transaction number `id` of a client.
    fn owner(client: u8, id: u64) -> LockOwner {
        let db = DatabaseName::new("shop").unwrap();
        let key = IdempotencyKey::new(id.to_string()).unwrap();
        LockOwner { db, key, client: Client::Address([10, 0, 0, client].into()), predicate: None }
    }

    /// A lock table and the log that it feeds.
    #[derive(Default)]
    struct Leader {
        locks: Locks,
        last: Slot,
        now: Ticks,
        busy_writes: usize,
        refused: Vec<(u64, LockResult)>,
    }

    impl Leader {
        fn request(&mut self, client: u8, id: u64) {
            assert_eq!(self.locks.request((ME, Ticket(id)), owner(client, id), LATE, self.now), None);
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
                Admission::Commit(_, owner) => self.locks.unlock(&owner),
                Admission::Held | Admission::Overloaded(_) => return false,
            }
            self.last = self.last.next();
            true
        }

        /// Advances the clock. Returns the transaction that gets the lock, with its base.
        fn advance(&mut self, now: u64) -> Option<(u64, u64)> {
            self.now = Ticks(now);
            let released = self.locks.release(self.now);
            self.last = Slot(self.last.0 + released.writes.len() as u64);
            self.busy_writes += released.busy_writes.len();
            self.refused.extend(released.requests.iter().map(|((_, ticket), result)| (ticket.0, *result)));
            let ((_, ticket), _) = self.locks.grant(Some((Ballot::ZERO, self.last)), self.now).pop()?;
            Some((ticket.0, self.last.0))
        }

        fn request_predicate(&mut self, id: u64, key: u64) -> Option<LockResult> {
            let owner = LockOwner { predicate: Some(key), ..owner(1, id) };
            self.locks.request((ReplicaId(id as u32), Ticket(100 * id + key)), owner, LATE, self.now)
        }
    }

    #[test]
    fn predicate_locks_hold_back_no_write_and_pass_on_at_commit() {
        let mut leader = Leader::default();
        for (id, key) in [(1, 1), (1, 2), (2, 3)] {
            assert_eq!(leader.request_predicate(id, key), None);
            assert_eq!(leader.advance(0), Some((100 * id + key, 0)));
        }
        assert_eq!((leader.request_predicate(3, 2), leader.advance(0)), (None, None));
        assert!(leader.write("shop", 100) && leader.locks.hand_over().is_empty());
        assert_eq!(leader.advance(1), None);
        assert!(leader.write("shop", 1));
        assert_eq!(leader.advance(2), Some((302, 2)));
        leader.request_predicate(4, 3);
        assert_eq!([leader.advance(PREDICATE_LEASE.0 - 1), leader.advance(PREDICATE_LEASE.0)], [None, Some((403, 2))]);
    }

    #[test]
    fn request_that_closes_a_cycle_is_refused() {
        let mut leader = Leader::default();
        (1..=3).for_each(|id| _ = leader.request_predicate(id, id));
        leader.advance(0);
        let replies = [(1, 2), (2, 3), (4, 1), (3, 1)].map(|(id, key)| leader.request_predicate(id, key));
        assert_eq!(replies, [None, None, None, Some(LockResult::Busy)]);
    }

    #[test]
    fn writes_wait_for_the_commit_and_precede_the_next_holder() {
        let mut leader = Leader::default();
        assert!(leader.write("shop", 100));
        leader.request(1, 1);
        leader.request(1, 2);
        assert_eq!(leader.advance(0), Some((1, 1)));
        assert!(!leader.write("shop", 101));
        assert!(leader.write("other", 102));
        assert!(leader.write("shop", 1));
        assert_eq!(leader.advance(1), Some((2, 4)));
        leader.locks.unlock(&owner(1, 2));
        assert_eq!(leader.advance(2), None);
        assert!(leader.locks.is_empty() && leader.locks.len() == (0, 0) && leader.locks.next_deadline().is_none());
    }

    #[test]
    fn transfer_hands_over_the_holder_and_grants_nothing() {
        let [mut old, mut new] = [(); 2].map(|()| Leader::default());
        (1..=2).for_each(|id| old.request(1, id));
        old.advance(0);
        new.locks.inherit(old.locks.hand_over(), Ticks(0));
        new.locks.release_all(Ticks(1));
        new.request(1, 2);
        assert_eq!(new.advance(2), None);
        assert!(!new.write("shop", 100));
        old.locks.unlock(&owner(1, 1));
        assert_eq!((old.locks.grant(None, Ticks(3)), old.locks.next_deadline()), (vec![], None));
        new.locks.forget(&old.locks.ended[0]);
        assert_eq!(new.advance(4), Some((2, 1)));
    }

    #[test]
    fn end_of_a_handed_over_lock_spares_a_new_grant() {
        let mut leader = Leader::default();
        leader.request(1, 1);
        leader.advance(0);
        let handed_over = leader.locks.hand_over();
        leader.locks.request((ME, Ticket(2)), owner(1, 1), LATE, Ticks(0));
        assert_eq!(leader.advance(1), Some((2, 0)));
        leader.locks.forget(&handed_over[0]);
        assert!(!leader.write("shop", 100));
    }

    #[test]
    fn resent_request_keeps_its_lock() {
        let mut leader = Leader::default();
        (1..=2).for_each(|id| leader.request(1, id));
        leader.advance(0);
        let reply = leader.locks.request((ME, Ticket(1)), owner(1, 1), LATE, Ticks(1));
        assert!(matches!(reply, Some(LockResult::Granted(_))));
        assert_eq!(leader.advance(1), None);
    }

    #[test]
    fn frozen_replica_blocks_the_database_for_one_lease() {
        let mut leader = Leader::default();
        for id in 1..=3 {
            leader.locks.request((ReplicaId(2), Ticket(id)), owner(1, id), LATE, Ticks(0));
        }
        leader.request(1, 4);
        leader.advance(0);
        assert_eq!(leader.advance(LOCK_LEASE.0), Some((4, 0)));
        assert_eq!(leader.refused, [(2, LockResult::Returned), (3, LockResult::Returned)]);
    }

    #[test]
    fn request_outlasts_its_deadline_only_while_there_is_a_leader() {
        // In seconds: the deadline, the time without a leader, and when the request fails.
        for (deadline, leaderless, expected) in [(5, 0..0, 62), (5, 20..29, 62), (5, 21..99, 30), (40, 0..99, 40)] {
            let mut requests = LockRequests::default();
            let deadline = Ticks(1_000 * deadline);
            requests.add(LockRequest { ticket: Ticket(1), owner: owner(1, 1), busy_until: LATE, deadline });
            let failed_at = (0..99).find(|second| {
                requests.extend_waiting(!leaderless.contains(second), Ticks(1_000 * second));
                !requests.pending.due(Ticks(1_000 * second)).is_empty()
            });
            assert_eq!(failed_at, Some(expected), "{leaderless:?}");
        }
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
    fn short_and_long_waits_of_one_client_alternate() {
        let mut leader = Leader::default();
        (1..=3).for_each(|id| leader.request(1, id));
        leader.advance(0);
        let mut order = vec![1];
        for (poller, now) in (10..14).zip((100..).step_by(100)) {
            let until = Ticks(now).after(lock_wait(Ticks(0), Ticks(now)));
            leader.locks.request((ME, Ticket(poller)), owner(1, poller), until, Ticks(now));
            assert_eq!(leader.advance(now), None);
            leader.locks.unlock(&owner(1, order[order.len() - 1]));
            order.extend(leader.advance(now + 1).map(|(id, _)| id));
            leader.advance(until.0);
        }
        assert_eq!(order, [1, 10, 2, 12, 3]);
        assert_eq!(leader.refused, [(11, LockResult::Busy), (13, LockResult::Busy)]);
    }

    #[test]
    fn lease_lasts_while_it_is_renewed() {
        let mut leader = Leader::default();
        leader.request(1, 1);
        leader.locks.request((ReplicaId(2), Ticket(2)), owner(1, 2), LATE, Ticks(0));
        leader.advance(0);
        leader.locks.update(&owner(1, 1), LockUpdate::Renew, Ticks(2_000));
        leader.locks.update(&owner(1, 2), LockUpdate::Renew, Ticks(2_500));
        assert_eq!(leader.locks.next_deadline(), Some(Ticks(5_000)));
        assert_eq!(leader.advance(4_999), None);
        assert_eq!(leader.advance(5_000), Some((2, 0)));
        assert!(!leader.write("shop", 1), "the late commit is an ordinary write");
    }

    #[test]
    fn waits_end_at_their_deadline() {
        let mut leader = Leader::default();
        for id in [1, 2] {
            leader.locks.request((ME, Ticket(id)), owner(1, id), Ticks(0), Ticks(0));
        }
        assert_eq!(leader.advance(0), Some((1, 0)), "a free lock needs no waiting");
        assert!(!leader.write("shop", 100));
        leader.advance(HOLD_MAX.0 - 1);
        assert_eq!((leader.busy_writes, &leader.refused[..]), (0, &[(2, LockResult::Busy)][..]));
        leader.advance(HOLD_MAX.0);
        assert_eq!((leader.busy_writes, leader.last, leader.locks.len()), (1, Slot::ZERO, (0, 1)));
    }

    #[test]
    fn lost_replica_releases_its_locks() {
        let mut leader = Leader::default();
        for id in [1, 2] {
            leader.locks.request((ReplicaId(2), Ticket(id)), owner(1, id), LATE, Ticks(0));
        }
        leader.request(1, 3);
        leader.advance(0);
        leader.locks.lose(ReplicaId(2));
        assert_eq!(leader.advance(1), Some((3, 0)));
    }

    #[test]
    fn queues_are_bounded() {
        let mut leader = Leader::default();
        leader.request(1, 1);
        leader.advance(0);
        (0..=HELD_MAX).for_each(|_| assert!(!leader.write("shop", 100)));
        assert_eq!(leader.locks.release_all(Ticks(0)).writes.len(), HELD_MAX);
        let request = |id: &u64| {
            let db = DatabaseName::new(format!("db-{}", id / 16)).unwrap();
            leader.locks.request((ME, Ticket(*id)), LockOwner { db, ..owner(1, *id) }, LATE, Ticks(0)).is_none()
        };
        assert_eq!((0..=ALL_WAITING_MAX as u64).filter(request).count(), ALL_WAITING_MAX);
    }
}
