//! Turns: interactive transactions that write to one database run one after another.
//!
//! Two transactions that insert into one table always conflict, because each has seen the next rowid. So a transaction
//! asks the leader for a turn before it looks at the database. While it has the turn, the leader holds back all other
//! writes to this database. The turn ends when the leader proposes the commit, when the transaction ends without one, or
//! when it has lasted too long. Then the writes that were held back are proposed, and the next transaction has its turn.
//!
//! Turns only make conflicts rare. If one is lost, because its time is over or because the leader has changed, the commit
//! is still judged by what its client has seen.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use d3b::{Client, DatabaseName, IdempotencyKey, ReplicaId, Ticket, command};
use d3b_paxos::types::Ticks;

use crate::event::TurnRequest;
use crate::message::Turn;
use crate::requests::writes::Source;

/// How long a turn lasts at most. It ends before other replicas send the writes again that are held back meanwhile.
const TURN_MAX: u64 = 900;
/// Each lost turn halves the next ones of its client, down to this.
const TURN_MIN: u64 = 100;
/// For how long a lost turn makes the next ones of its client shorter.
const LOSS_MAX: u64 = 60_000;
/// The largest number of clients whose lost turns the leader remembers.
const LOSSES_MAX: usize = 1_024;
/// The largest number of clients whose last turns the leader remembers, for each database.
const SERVED_MAX: usize = 64;
/// How many transactions may wait for their turns. Others go on without.
const WAITING_MAX: usize = 4_096;
/// How many writes are held back at once, and how many bytes. Others are proposed at once.
const HELD_MAX: (usize, usize) = (4_096, 16 << 20);

/// The replica that asks for a turn, and the number that it gave to the request.
type Asker = (ReplicaId, Ticket);

/// What the leader knows about turns.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    /// The databases with a transaction that has the turn, or waits for it.
    queues: BTreeMap<DatabaseName, TurnQueue>,
    waiting: usize,
    /// The number of all writes that are held back, and their bytes.
    held: (usize, usize),
    losses: BTreeMap<Client, Loss>,
}

#[derive(Debug, Default)]
struct TurnQueue {
    holder: Option<TurnHolder>,
    /// In the order of arrival.
    waiting: Vec<WaitingTurn>,
    held: Vec<(Source, Bytes)>,
    /// The clients that have had turns since the queue began, the one with the last turn at the end.
    served: Vec<Client>,
}

#[derive(Debug)]
struct TurnHolder {
    turn: Turn,
    replica: ReplicaId,
    since: Ticks,
    until: Ticks,
}

#[derive(Debug)]
struct WaitingTurn {
    turn: Turn,
    asker: Asker,
    until: Ticks,
}

/// The last turn that a client has lost because its time was over.
#[derive(Debug)]
struct Loss {
    key: IdempotencyKey,
    since: Ticks,
    /// How long the client's next turn lasts.
    next: u64,
}

impl Turns {
    /// Queues a transaction. Returns false if too many wait.
    pub(crate) fn ask(&mut self, asker: Asker, turn: Turn, until: Ticks) -> bool {
        // The same request comes again if its replica does not know whether the first one arrived.
        self.forget(&turn.db, &turn.key);
        if self.waiting >= WAITING_MAX {
            return false;
        }
        self.waiting += 1;
        let queue = self.queues.entry(turn.db.clone()).or_default();
        queue.waiting.push(WaitingTurn { turn, asker, until });
        true
    }

    /// Returns a command that may be proposed now, or holds it back until the turn in its database ends. The commit of the
    /// transaction that has the turn passes, and ends the turn.
    pub(crate) fn admit(&mut self, source: Source, command: Bytes) -> Option<(Source, Bytes)> {
        if self.queues.is_empty() {
            return Some((source, command));
        }
        let queue = command::target(&command).and_then(|(key, db)| Some((key, self.queues.get_mut(&db)?)));
        let Some((key, queue)) = queue else { return Some((source, command)) };
        let Some(holder) = &queue.holder else { return Some((source, command)) };
        if key.is_some_and(|key| key == holder.turn.key) {
            queue.holder = None;
            return Some((source, command));
        }
        let count = self.held.0 + 1;
        let bytes = self.held.1 + command.len();
        if count > HELD_MAX.0 || bytes > HELD_MAX.1 {
            return Some((source, command));
        }
        self.held = (count, bytes);
        queue.held.push((source, command));
        None
    }

    /// A transaction has ended, or needs no turn any more.
    pub(crate) fn end(&mut self, Turn { db, key, .. }: &Turn, committed: bool, now: Ticks) {
        self.forget(db, key);
        // A client that only thinks for longer than its last turn lasted gets a longer one. One that never commits does not.
        if committed {
            self.losses.retain(|_, loss| loss.key != *key || now.0 > loss.since.0 + TURN_MAX);
        }
    }

    fn forget(&mut self, db: &DatabaseName, key: &IdempotencyKey) {
        let Some(queue) = self.queues.get_mut(db) else { return };
        queue.holder.take_if(|holder| holder.turn.key == *key);
        let before = queue.waiting.len();
        queue.waiting.retain(|waiting| waiting.turn.key != *key);
        self.waiting -= before - queue.waiting.len();
    }

    /// The process of a replica may be dead, and its transactions with it.
    pub(crate) fn lose(&mut self, replica: ReplicaId) {
        for queue in self.queues.values_mut() {
            queue.holder.take_if(|holder| holder.replica == replica);
            let before = queue.waiting.len();
            queue.waiting.retain(|waiting| waiting.asker.0 != replica);
            self.waiting -= before - queue.waiting.len();
        }
    }

    /// Ends the turns whose time is over. Returns the writes that waited for turns that have ended.
    pub(crate) fn release(&mut self, now: Ticks) -> Vec<(Source, Bytes)> {
        let mut released = Vec::new();
        for queue in self.queues.values_mut() {
            if let Some(TurnHolder { turn, since, until, .. }) = queue.holder.take_if(|holder| holder.until <= now) {
                let next = ((until.0 - since.0) / 2).max(TURN_MIN);
                self.losses.insert(turn.client, Loss { key: turn.key, since, next });
            }
            if queue.holder.is_none() {
                released.append(&mut queue.held);
            }
        }
        if self.losses.len() > LOSSES_MAX {
            self.losses.retain(|_, loss| now.0 <= loss.since.0 + LOSS_MAX);
            while self.losses.len() > LOSSES_MAX {
                self.losses.pop_first();
            }
        }
        self.held.0 -= released.len();
        self.held.1 -= released.iter().map(|(_, command)| command.len()).sum::<usize>();
        released
    }

    /// Gives the next turns. [`Turns::release`] comes before, so that the transactions see the writes that were held back.
    pub(crate) fn grant(&mut self, now: Ticks) -> Vec<Asker> {
        let mut granted = Vec::new();
        let waiting = &mut self.waiting;
        let losses = &self.losses;
        self.queues.retain(|_, queue| {
            if queue.holder.is_none() {
                let before = queue.waiting.len();
                queue.waiting.retain(|waiting| waiting.until > now);
                let next = queue.take_next();
                *waiting -= before - queue.waiting.len();
                if let Some(WaitingTurn { turn, asker, .. }) = next {
                    let loss = losses.get(&turn.client).filter(|loss| now.0 <= loss.since.0 + LOSS_MAX);
                    let until = Ticks(now.0 + loss.map_or(TURN_MAX, |loss| loss.next));
                    queue.holder = Some(TurnHolder { turn, replica: asker.0, since: now, until });
                    granted.push(asker);
                }
            }
            queue.holder.is_some()
        });
        granted
    }

    /// Gives up all turns, because this replica does not lead. Returns the writes that were held back.
    pub(crate) fn take_all(&mut self) -> Vec<(Source, Bytes)> {
        std::mem::take(self).queues.into_values().flat_map(|queue| queue.held).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// How many writes are held back, and how many transactions have a turn or wait for it.
    pub(crate) fn len(&self) -> (usize, usize) {
        (self.held.0, self.queues.len() + self.waiting)
    }

    /// When the next turn is over.
    pub(crate) fn next_deadline(&self) -> Option<Ticks> {
        self.queues.values().filter_map(|queue| queue.holder.as_ref()).map(|holder| holder.until).min()
    }
}

impl TurnQueue {
    /// Takes the first transaction of the client whose last turn was the longest time ago.
    fn take_next(&mut self) -> Option<WaitingTurn> {
        let served = |client: &Client| self.served.iter().position(|served| served == client).map_or(0, |at| at + 1);
        let (next, _) =
            self.waiting.iter().enumerate().min_by_key(|(at, waiting)| (served(&waiting.turn.client), *at))?;
        let next = self.waiting.remove(next);
        self.served.retain(|client| *client != next.turn.client);
        self.served.push(next.turn.client.clone());
        if self.served.len() > SERVED_MAX {
            self.served.remove(0);
        }
        Some(next)
    }
}

/// The turns for which this replica's transactions have asked, and have no answer.
#[derive(Debug, Default)]
pub(crate) struct TurnRequests {
    pending: BTreeMap<Ticket, (Turn, Ticks)>,
    by_deadline: BTreeSet<(Ticks, Ticket)>,
    /// Those of which no leader has been told.
    unsent: BTreeSet<Ticket>,
}

impl TurnRequests {
    /// Takes a request. Returns false if too many wait.
    pub(crate) fn add(&mut self, request: TurnRequest) -> bool {
        let TurnRequest { ticket, turn, deadline } = request;
        if self.pending.len() >= WAITING_MAX {
            return false;
        }
        self.pending.insert(ticket, (turn, deadline));
        self.by_deadline.insert((deadline, ticket));
        self.unsent.insert(ticket);
        true
    }

    pub(crate) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Returns the requests to hand to the leader, each with how long it may wait.
    pub(crate) fn take_unsent(&mut self, now: Ticks) -> Vec<(Ticket, Turn, u64)> {
        let unsent = std::mem::take(&mut self.unsent).into_iter();
        unsent
            .filter_map(|ticket| {
                let (turn, deadline) = self.pending.get(&ticket)?;
                Some((ticket, turn.clone(), deadline.0.saturating_sub(now.0)))
            })
            .collect()
    }

    /// The leader may not know of the requests.
    pub(crate) fn send_again(&mut self) {
        self.unsent = self.pending.keys().copied().collect();
    }

    /// Removes a request. Returns false if it is not known, or no longer.
    pub(crate) fn remove(&mut self, ticket: Ticket) -> bool {
        let Some((_, deadline)) = self.pending.remove(&ticket) else { return false };
        self.by_deadline.remove(&(deadline, ticket));
        self.unsent.remove(&ticket);
        true
    }

    /// Removes and returns the request of a transaction that does not need its turn any more.
    pub(crate) fn forget(&mut self, key: &IdempotencyKey) -> Option<Ticket> {
        let ticket = self.pending.iter().find(|(_, (turn, _))| turn.key == *key).map(|(ticket, _)| *ticket);
        ticket.filter(|ticket| self.remove(*ticket))
    }

    /// Removes and returns the requests that have timed out.
    pub(crate) fn take_expired(&mut self, now: Ticks) -> Vec<Ticket> {
        let mut expired = Vec::new();
        while let Some(&(_, ticket)) = self.by_deadline.first().filter(|(deadline, _)| *deadline <= now) {
            self.remove(ticket);
            expired.push(ticket);
        }
        expired
    }

    pub(crate) fn take_all(&mut self) -> Vec<Ticket> {
        std::mem::take(self).pending.into_keys().collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.pending.len()
    }

    pub(crate) fn next_deadline(&self) -> Option<Ticks> {
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }
}

#[cfg(test)]
mod tests {
    use d3b::command::{Command, Origin};
    use d3b::{Counters, Digest, KeyedOperation, Operation};

    use super::*;

    const ME: ReplicaId = ReplicaId(1);

    fn name(db: &str) -> DatabaseName {
        DatabaseName::new(db).unwrap()
    }

    /// The transaction `key` of a client.
    fn turn(client: u8, key: &str) -> Turn {
        let db = name("shop");
        let key = IdempotencyKey::new(key).unwrap();
        Turn { db, key, client: Client::Address([10, 0, 0, client].into()) }
    }

    fn write(db: &str, key: &str) -> Bytes {
        let operation = Operation::KeepChanges { db: name(db), keep: true };
        let keyed = KeyedOperation { key: IdempotencyKey::new(key).unwrap(), request: Digest([0; 32]), operation };
        let origin = Origin { replica: ME, incarnation: 1, ticket: Ticket(1) };
        Bytes::from(command::encode(&Command {
            origin,
            author: None,
            serial: None,
            counters: Counters::default(),
            keyed,
        }))
    }

    impl Turns {
        /// Whether a write may be proposed now.
        fn admits(&mut self, db: &str, key: &str) -> bool {
            self.admit(Source::Peer(ME, Ticket(1)), write(db, key)).is_some()
        }

        /// Lets a moment pass. Returns how many writes go on, and the requests that have turns now.
        fn advance(&mut self, now: u64) -> (usize, Vec<u64>) {
            let released = self.release(Ticks(now)).len();
            (released, self.grant(Ticks(now)).into_iter().map(|(_, ticket)| ticket.0).collect())
        }
    }

    #[test]
    fn writes_to_the_same_database_wait_for_the_commit() {
        let mut turns = Turns::default();
        assert!(turns.admits("shop", "early"));
        assert!(turns.ask((ME, Ticket(1)), turn(1, "one"), Ticks(5_000)));
        assert!(turns.ask((ME, Ticket(2)), turn(1, "two"), Ticks(5_000)));
        assert_eq!(turns.advance(0), (0, vec![1]));
        assert!(!turns.admits("shop", "late") && turns.admits("other", "late"));
        assert!(turns.admits("shop", "one"), "the commit of the transaction that has the turn");
        assert_eq!(turns.advance(1), (1, vec![2]), "the write comes before the next transaction");
        turns.end(&turn(1, "two"), false, Ticks(2));
        assert_eq!(turns.advance(2), (0, vec![]));
        assert!(turns.is_empty() && turns.len() == (0, 0) && turns.next_deadline().is_none());
    }

    #[test]
    fn clients_have_turns_one_after_another() {
        let mut turns = Turns::default();
        for id in 1..=4 {
            turns.ask((ME, Ticket(id)), turn(1, &id.to_string()), Ticks(5_000));
        }
        turns.advance(0);
        turns.ask((ME, Ticket(8)), turn(2, "8"), Ticks(5_000));
        turns.ask((ME, Ticket(9)), turn(2, "9"), Ticks(5_000));
        let mut order = Vec::new();
        for held in ["1", "8", "2", "9", "3", "4"] {
            assert!(turns.admits("shop", held), "{held}");
            order.extend(turns.advance(1).1);
        }
        assert_eq!(order, [8, 2, 9, 3, 4]);
    }

    #[test]
    fn a_client_that_dies_delays_others_less_each_time() {
        let mut turns = Turns::default();
        let mut lasted = Vec::new();
        let mut now = 0;
        for id in 0..5 {
            turns.ask((ME, Ticket(id)), turn(1, &id.to_string()), Ticks(now + 5_000));
            assert_eq!(turns.advance(now).1, [id]);
            assert!(!turns.admits("shop", "other"));
            let until = turns.next_deadline().unwrap().0;
            assert_eq!(turns.advance(until - 1), (0, vec![]));
            assert_eq!(turns.advance(until), (1, vec![]));
            lasted.push(until - now);
            now = until;
        }
        assert_eq!(lasted, [900, 450, 225, 112, 100]);
        // It only thinks for a little longer.
        turns.end(&turn(1, "4"), true, Ticks(now + 50));
        turns.ask((ME, Ticket(9)), turn(1, "9"), Ticks(now + 5_000));
        turns.advance(now);
        assert_eq!(turns.next_deadline(), Some(Ticks(now + 900)));
    }

    #[test]
    fn nothing_waits_for_a_dead_replica_or_for_those_who_gave_up() {
        let mut turns = Turns::default();
        turns.ask((ReplicaId(2), Ticket(1)), turn(1, "1"), Ticks(5_000));
        turns.ask((ReplicaId(2), Ticket(2)), turn(1, "2"), Ticks(5_000));
        turns.ask((ME, Ticket(3)), turn(1, "3"), Ticks(10));
        turns.ask((ME, Ticket(4)), turn(1, "4"), Ticks(5_000));
        turns.ask((ME, Ticket(5)), turn(1, "4"), Ticks(5_000));
        turns.advance(0);
        turns.lose(ReplicaId(2));
        assert_eq!(turns.advance(10), (0, vec![5]), "the third one has timed out, the fourth one has asked again");
    }

    #[test]
    fn what_is_held_back_is_bounded() {
        let mut turns = Turns::default();
        turns.ask((ME, Ticket(1)), turn(1, "1"), Ticks(5_000));
        turns.advance(0);
        let held = (0..=HELD_MAX.0).filter(|_| !turns.admits("shop", "other")).count();
        assert_eq!(held, HELD_MAX.0);
        assert_eq!(turns.take_all().len(), HELD_MAX.0);
        assert!(turns.is_empty());
        let waiting =
            (0..=WAITING_MAX as u64).filter(|id| turns.ask((ME, Ticket(*id)), turn(1, &id.to_string()), Ticks(9)));
        assert_eq!(waiting.count(), WAITING_MAX);
    }
}
