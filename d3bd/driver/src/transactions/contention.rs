//! Learns from conflicts which locks spare concurrent transactions a retry. They are advisory: a transaction that does not get
//! one continues without it, and validation at commit still decides.
//!
//! * **Predicate locks.** If statements of one [shape](super::predicate) keep failing validation, each first takes a lock on its
//!   key, like `SELECT ... FOR UPDATE`. The transaction then moves to a snapshot with the previous holder's commit. This lasts
//!   while waiting changes their results, so updates that commute stay lock-free.
//! * **Priority.** Any writer can still invalidate a result, so a long transaction could lose forever. If a client's transactions
//!   keep losing with the same statement, the next ones take the database's write lock there. A retry looks like other
//!   transactions, so a loss counts against three *suspects*: the shape and the key of the statement that failed validation, which
//!   few others run, and the shape of the first statement, which precedes every cause.

use std::collections::{BTreeMap, BTreeSet};

use d3b::{Client, DatabaseName, StatementResult};
use d3b_paxos::types::Ticks;

use super::predicate::{Predicate, Shape, hash_result};
use super::{Host, Hosted, Isolation, Stage, Turn, elapsed};

/// What a shape earns for a conflict, or for a wait that has avoided one. Each transaction that uses it pays 1, and it is
/// locked while it has more than this. So the locks stay on if more than one transaction in this many needs them.
const CREDIT_PER_CONFLICT: u32 = 16;
const CREDIT_MAX: u32 = 16 * CREDIT_PER_CONFLICT;
/// How long unused credit lasts. Learning it again costs each replica two conflicts per shape, in every burst of a workload.
const CREDIT_MEMORY: Ticks = Ticks(600_000);
/// Maximum number of predicate locks per transaction. Each one replays its earlier statements.
const PREDICATE_LOCKS_MAX: usize = 16;
/// An older transaction neither requests nor waits for a predicate lock.
const PREDICATE_AGE_MAX: Ticks = Ticks(2_000);
/// No more losses are counted.
const LOSSES_MAX: u8 = 12;
/// A transaction with priority keeps the write lock for this long, plus four times the age of the longest loser.
const PRIORITY_TIME_MIN: Ticks = Ticks(2_000);
/// Enough for the maximum lifetime of a transaction.
const AGE_CLASSES: usize = 20;
/// How long a result or a loss is remembered. A loss lasts longer by the time that its retry needs.
const MEMORY: Ticks = Ticks(10_000);
/// Maximum size of each table.
const ENTRIES_MAX: usize = 1_024;

/// What this replica has learned from its transactions.
#[derive(Debug, Default)]
pub(super) struct Contention {
    credits: Recent<(DatabaseName, Shape), u32>,
    /// The hash of the last result under each predicate lock.
    results: Recent<(DatabaseName, u64), u64>,
    /// By suspect.
    losses: Recent<(DatabaseName, Client, u64), Losses>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Losses {
    /// For each [`age_class`], the losses of transactions of at least that age. So the wins of short transactions do not
    /// hide the losses of a long one.
    counts: [u8; AGE_CLASSES],
    /// When each count last grew. A transaction that started earlier is no retry of that loser, so its loss does not count.
    counted_at: [Ticks; AGE_CLASSES],
    /// How many more transactions get priority. The number grows with each loss, because others may come before the retry.
    priorities: u32,
    /// The greatest age of a loser.
    age: Ticks,
}

impl Losses {
    /// Returns how long a transaction may keep the write lock, if it gets priority. One that is much older than the losers is not
    /// their retry, and would hold the lock while it replays its statements.
    fn take_priority(&mut self, age: Ticks, losses_for_priority: u8) -> Option<Ticks> {
        let time_for = |loser_age: u64| PRIORITY_TIME_MIN.after(Ticks(4 * loser_age));
        // A single long loss does not make old transactions plausible.
        let class = self.counts.iter().rposition(|count| *count >= losses_for_priority)?;
        if 2 * age.0 > time_for(self.age.0.min(2 << class)).0 {
            return None;
        }
        self.priorities = self.priorities.checked_sub(1)?;
        Some(time_for(self.age.0))
    }
}

/// One transaction's part in the contention.
#[derive(Debug, Default)]
pub(super) struct Contender {
    pub priority: Priority,
    /// Whether it has done without a lock. It then requests no more predicate locks.
    pub has_given_up: bool,
    /// How long it has waited for locks.
    pub waited: Ticks,
    /// The keys of the predicate locks that it may hold.
    pub keys: Vec<u64>,
    first: Option<Shape>,
    /// The shapes and keys of its statements that had losses.
    suspects: BTreeSet<u64>,
    /// The shapes for which it has paid.
    paid: Vec<Shape>,
    /// The predicates of its steps, by index.
    steps: BTreeMap<usize, Predicate>,
}

/// Whether a concurrent transaction takes the write lock. It may be another transaction than the one that has lost.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Priority {
    #[default]
    Eligible,
    /// It may keep the lock for this long.
    Granted(Ticks),
    /// It could not use its priority, and gets none again.
    Forfeited,
}

impl Priority {
    pub fn is_granted(self) -> bool {
        matches!(self, Priority::Granted(_))
    }

    fn grant(&mut self, time: Ticks) {
        *self = match *self {
            Priority::Eligible => Priority::Granted(time),
            Priority::Granted(earlier) => Priority::Granted(earlier.max(time)),
            Priority::Forfeited => Priority::Forfeited,
        };
    }

    pub fn forfeit(&mut self) {
        if self.is_granted() {
            *self = Priority::Forfeited;
        }
    }
}

/// A predicate lock that a statement should take.
#[derive(Debug, Clone, Copy)]
pub(super) struct Advice {
    pub key: u64,
    /// When to stop waiting for it.
    pub until: Ticks,
}

impl Contention {
    /// Decides which lock a statement takes if its transaction is concurrent.
    pub(super) fn advise(
        &mut self,
        now: Ticks,
        hosted: &mut Hosted,
        predicate: Predicate,
        losses_for_priority: u8,
    ) -> Option<Advice> {
        let age = hosted.age(now);
        let Hosted { started_at, owner, contender, .. } = hosted;
        let Predicate { shape, key } = predicate;
        contender.first.get_or_insert(shape);
        for suspect in predicate.suspects() {
            if let Some(losses) = self.losses.get(now, &(owner.db.clone(), owner.client.clone(), suspect))
                && contender.suspects.len() < ENTRIES_MAX
                && contender.suspects.insert(suspect)
                && let Some(time) = losses.take_priority(age, losses_for_priority)
            {
                contender.priority.grant(time);
            }
        }
        let credit = self.credits.get(now, &(owner.db.clone(), shape))?;
        if !contender.paid.contains(&shape) {
            contender.paid.push(shape);
            *credit = credit.saturating_sub(1);
        }
        let key = key?;
        let until = started_at.after(PREDICATE_AGE_MAX);
        let may_lock = !contender.priority.is_granted()
            && !contender.has_given_up
            && contender.keys.len() < PREDICATE_LOCKS_MAX
            && !contender.keys.contains(&key);
        (*credit > CREDIT_PER_CONFLICT && may_lock && now < until).then_some(Advice { key, until })
    }

    /// Records that a transaction has failed, at the step with this index if that is known.
    pub(super) fn lost(&mut self, now: Ticks, hosted: &Hosted, step: Option<u32>, losses_for_priority: u8) {
        let Hosted { owner, contender, started_at, .. } = hosted;
        let age = hosted.age(now);
        let mut suspects = BTreeSet::from_iter(contender.first.map(|first| first.0));
        if let Some(predicate) = step.and_then(|step| contender.steps.get(&(step as usize))) {
            self.add_credit(now, &owner.db, predicate.shape);
            suspects.extend(predicate.suspects());
        }
        for suspect in suspects {
            let key = (owner.db.clone(), owner.client.clone(), suspect);
            let mut losses = self.losses.get(now, &key).copied().unwrap_or_default();
            let classes = losses.counts.iter_mut().zip(&mut losses.counted_at).take(age_class(age) + 1);
            for (count, counted_at) in classes.filter(|(_, counted_at)| **counted_at <= *started_at) {
                *count = LOSSES_MAX.min(*count + 1);
                *counted_at = now;
                let earned = count.checked_sub(losses_for_priority).map_or(0, |excess| 4_u32.pow(excess.into()));
                losses.priorities = losses.priorities.max(earned);
            }
            losses.age = losses.age.max(age);
            self.losses.set(key, losses, now.after(MEMORY).after(age).after(age));
        }
    }

    /// Records that a transaction has committed its writes. One that only reads always succeeds, which says nothing about others.
    pub(super) fn won(&mut self, now: Ticks, hosted: &Hosted) {
        let Hosted { owner, contender, .. } = hosted;
        for suspect in &contender.suspects {
            let losses = self.losses.get(now, &(owner.db.clone(), owner.client.clone(), *suspect));
            let counts = losses.into_iter().flat_map(|losses| &mut losses.counts);
            for count in counts.take(age_class(hosted.age(now)) + 1) {
                *count = count.saturating_sub(2);
            }
        }
    }

    fn add_credit(&mut self, now: Ticks, db: &DatabaseName, shape: Shape) {
        let key = (db.clone(), shape);
        let credit = self.credits.get(now, &key).map_or(0, |credit| *credit) + CREDIT_PER_CONFLICT;
        self.credits.set(key, credit.min(CREDIT_MAX), now.after(CREDIT_MEMORY));
    }
}

impl Hosted {
    /// How long it has been running. Waiting for locks does not count, or short transactions in a queue would pass for long ones.
    fn age(&self, now: Ticks) -> Ticks {
        let end = if self.stage == Stage::Detached { self.used_at } else { now };
        elapsed(self.started_at.after(self.contender.waited), end)
    }
}

/// Each class has twice the age of the one before.
fn age_class(age: Ticks) -> usize {
    age.0.checked_ilog2().unwrap_or(0) as usize
}

impl Host {
    /// Records the statement of this turn, which has become the transaction's `step`, counted from 0. `result` is `None` if
    /// it was rejected.
    pub fn observe(&mut self, now: Ticks, turn: &Turn, step: usize, result: Option<&StatementResult>) {
        let Some(predicate) = turn.predicate else { return };
        let Some(hosted) = self.open.get_mut(&turn.id).filter(|it| it.isolation == Isolation::Concurrent) else {
            return;
        };
        hosted.contender.steps.insert(step, predicate);
        let Some((has_waited, key)) = turn.has_waited.zip(predicate.key) else { return };
        let db = &hosted.owner.db;
        let key = (db.clone(), key);
        let result = result.map_or(0, hash_result);
        if has_waited && self.contention.results.get(now, &key).is_none_or(|earlier| *earlier != result) {
            self.contention.add_credit(now, db, predicate.shape);
        }
        self.contention.results.set(key, result, now.after(MEMORY));
    }
}

/// A bounded map whose entries expire.
#[derive(Debug)]
struct Recent<K, V>(BTreeMap<K, (Ticks, V)>);

impl<K, V> Default for Recent<K, V> {
    fn default() -> Recent<K, V> {
        Recent(BTreeMap::new())
    }
}

impl<K: Ord, V> Recent<K, V> {
    fn get(&mut self, now: Ticks, key: &K) -> Option<&mut V> {
        self.0.get_mut(key).filter(|(until, _)| now < *until).map(|(_, value)| value)
    }

    /// Never shortens the life of an entry. If the map is full, first forgets the half that expires soonest.
    fn set(&mut self, key: K, value: V, until: Ticks) {
        if self.0.len() >= ENTRIES_MAX {
            let mut ends: Vec<Ticks> = self.0.values().map(|(until, _)| *until).collect();
            let (_, median, _) = ends.select_nth_unstable(ENTRIES_MAX / 2);
            self.0.retain(|_, (until, _)| until > median);
        }
        let until = self.0.get(&key).map_or(until, |(earlier, _)| until.max(*earlier));
        self.0.insert(key, (until, value));
    }
}
