//! Gives a transaction the snapshot, and the write lock, that its next statement needs.
//!
//! ```text
//! first read:   CatchUp → Open → Adopt
//! first write:  Lock → AwaitGrant → Open → Adopt
//! ```
//!
//! If the leader changes during `AwaitGrant`, the lock is requested again. A concurrent transaction takes the second path
//! for each lock that [contention](super::contention) advises. If a step fails then, it continues on its earlier snapshot.

use d3b::{Code, Rejection, Slot, mutant};
use d3b_paxos::types::Ticks;

use super::contention::Advice;
use super::{Host, HostEffect, Hosted, Isolation, Predicate, Stage, Turn, elapsed};
use crate::message::{LockGrant, LockOwner, LockUpdate};

/// See <https://sqlite.org/rescode.html#busy_snapshot>.
const SQLITE_BUSY_SNAPSHOT: i32 = 517;

#[derive(Debug, Clone, Copy)]
pub struct Timeouts {
    /// When the request times out. Waiting for the write lock postpones it.
    pub deadline: Ticks,
    /// Until when to wait for the write lock.
    pub busy_until: Ticks,
}

/// What the host needs to know about a statement.
#[derive(Debug, Clone, Copy)]
pub struct Intent {
    /// From [`Turn::predicate_of`].
    pub predicate: Option<Predicate>,
    /// Whether the statement needs the write lock, unless the transaction is concurrent.
    pub needs_lock: bool,
    /// Whether the client still has the right to write. If not, the transaction loses its write lock.
    pub may_write: bool,
    /// The number of statements that the client has seen complete. It prevents a statement from running twice.
    pub after: Option<u64>,
    pub timeouts: Timeouts,
}

/// What the executor does next. It reports [`Done::Step`] unless noted otherwise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Wait until this replica has applied every acknowledged write.
    CatchUp { deadline: Ticks },
    /// Drop the overlay, on which no statement has run.
    Close,
    /// Request a lock, and call [`Host::lock_granted`] as soon as it is granted. Report [`Done::Granted`].
    Lock {
        owner: LockOwner,
        busy_until: Ticks,
        /// See [`LockRequest::deadline`](crate::LockRequest::deadline).
        deadline: Ticks,
        /// If set, also perform [`Step::CatchUp`] with this deadline, at the same time.
        catch_up: Option<Ticks>,
    },
    /// Wait until this replica has applied the grant's base. If it sees a later ballot first, report [`Done::LeaderChanged`],
    /// because that slot may stay empty.
    /// If `is_optional`, a long write does not extend the deadline.
    AwaitGrant { grant: LockGrant, deadline: Ticks, is_optional: bool },
    /// Once [`Host::may_open`], open a new overlay. Report [`Done::Opened`].
    Open { deadline: Ticks },
    /// Replay the transaction's statements on the new overlay, and continue there. Fail with `conflict` if a result differs.
    Adopt { reserves_rowids: bool, deadline: Ticks },
    /// The transaction is ready. Drop a new overlay that was not adopted.
    Ready,
}

/// The result of a [`Step`].
#[derive(Debug)]
pub enum Done {
    Step,
    Granted(LockGrant),
    LeaderChanged,
    Opened(Snapshot),
}

/// The state that a new overlay shows.
#[derive(Debug, Clone, Copy)]
pub struct Snapshot {
    /// The last applied slot that affected the database.
    pub began: Slot,
    /// Whether a plain `BEGIN` means `BEGIN CONCURRENT`.
    pub is_concurrent_by_default: bool,
}

/// The progress of a request toward [`Step::Ready`].
#[derive(Debug)]
pub(super) struct Preparation {
    writes: bool,
    /// Until the transaction holds that lock, or does without it.
    advice: Option<Advice>,
    started_at: Ticks,
    timeouts: Timeouts,
    pending: Pending,
}

impl Preparation {
    pub(super) fn new(now: Ticks, writes: bool, timeouts: Timeouts) -> Preparation {
        Preparation { writes, advice: None, started_at: now, timeouts, pending: Pending::Wait }
    }

    /// Does not count the time since the last call, which was spent waiting for a lock, toward the deadline.
    fn postpone(&mut self, now: Ticks) {
        self.timeouts.deadline = self.timeouts.deadline.after(elapsed(self.started_at, now));
        self.started_at = now;
    }
}

/// The step that the executor is performing.
#[derive(Debug)]
enum Pending {
    /// A wait, after which an overlay is opened.
    Wait,
    Close,
    Lock,
    Open,
    /// Contains the slot of the new snapshot.
    Adopt(Slot),
}

impl Host {
    /// Returns the first step that a statement needs.
    ///
    /// # Errors
    ///
    /// Returns `bad-request` if the statement is out of sequence, or the transaction is being committed.
    pub fn prepare(&mut self, now: Ticks, turn: &mut Turn, intent: Intent) -> Result<Step, Rejection> {
        let hosted = self.hosted(turn.id)?;
        if hosted.commits > 0 {
            return Err(Rejection::new(Code::BadRequest, "the transaction is being committed")
                .with_hint("repeat the commit to learn its outcome"));
        }
        hosted.statements.check_sequence(intent.after)?;
        let released = if intent.may_write { None } else { hosted.unlock() };
        self.effects.extend(released);
        let hosted = self.open.get_mut(&turn.id).expect("the transaction is open");
        let may_write = intent.may_write && hosted.may_write;
        let mut preparation = Preparation::new(now, intent.needs_lock && may_write, intent.timeouts);
        if !may_write {
            hosted.contender.priority.forfeit();
        }
        turn.predicate = intent.predicate.filter(|_| may_write);
        if let Some(predicate) = turn.predicate {
            preparation.advice = self.contention.advise(now, hosted, predicate, self.settings.losses_for_priority);
        }
        Ok(hosted.first_step(turn, preparation))
    }

    /// Returns whether a write may still have to request the lock. If not, [`Intent::needs_lock`] makes no difference.
    #[must_use]
    pub fn lacks_lock(&self, turn: &Turn) -> bool {
        self.open.get(&turn.id).is_some_and(|hosted| hosted.needs_lock(hosted.may_write))
    }

    /// Records the lock that a [`Step::Lock`] has requested. From now on, the lease of a write lock is renewed.
    pub fn lock_granted(&mut self, now: Ticks, turn: &Turn) {
        let lock = turn.requested_lock.as_ref().expect("only a requested lock is granted");
        let Some(hosted) = self.open.get_mut(&turn.id) else { return };
        match lock.predicate {
            Some(key) => hosted.contender.keys.push(key),
            None => hosted.renewed_at = Some(now),
        }
    }

    /// Takes the result of a step, and returns the next one.
    ///
    /// # Errors
    ///
    /// Fails if the step has failed. The transaction stays open, but after `conflict` it can only be rolled back.
    pub fn advance(&mut self, now: Ticks, turn: &mut Turn, done: Result<Done, Rejection>) -> Result<Step, Rejection> {
        let mut preparation = turn.preparation.take().expect("a step is pending");
        let hosted = self.hosted(turn.id)?;
        let step = match done {
            Ok(done) => hosted.next_step(now, turn, preparation, done),
            Err(rejection) if hosted.isolation == Isolation::Concurrent && turn.requested_lock.is_some() => {
                hosted.unlock();
                hosted.contender.priority.forfeit();
                hosted.contender.has_given_up = true;
                hosted.contender.waited = hosted.contender.waited.after(elapsed(preparation.started_at, now));
                turn.requested_lock = None;
                if rejection.code == Code::Busy {
                    preparation.postpone(now);
                }
                let step = hosted.first_step(turn, Preparation::new(now, preparation.writes, preparation.timeouts));
                let owner = hosted.owner.clone();
                self.effects.push(HostEffect::UpdateLock(owner, LockUpdate::Release));
                return Ok(step);
            }
            Err(rejection) if rejection.code == Code::Conflict => {
                return Err(self.conflict(now, turn, stale_snapshot()));
            }
            Err(rejection) => return Err(rejection),
        };
        if step == Step::Ready {
            hosted.is_unannounced = false;
            // The snapshot may have shown that the lock was not needed.
            if hosted.is_optimistic() && hosted.renewed_at.is_some() {
                hosted.has_locked = false;
                let released = hosted.unlock();
                self.effects.extend(released);
            }
        }
        Ok(step)
    }
}

impl Hosted {
    fn needs_lock(&self, writes: bool) -> bool {
        !self.has_locked
            && if self.isolation == Isolation::Concurrent { self.contender.priority.is_granted() } else { writes }
    }

    fn advice(&self, preparation: &Preparation) -> Option<Advice> {
        preparation.advice.filter(|_| self.isolation == Isolation::Concurrent)
    }

    fn wants_lock(&self, preparation: &Preparation) -> bool {
        self.needs_lock(preparation.writes) || self.advice(preparation).is_some()
    }

    pub(super) fn first_step(&mut self, turn: &mut Turn, preparation: Preparation) -> Step {
        debug_assert!(turn.preparation.is_none(), "a turn prepares one statement at a time");
        let may_be_concurrent = self.isolation == Isolation::Default { recently_locked: false };
        if self.is_attached() || self.wants_lock(&preparation) && !may_be_concurrent {
            return self.lock_if_needed(turn, preparation);
        }
        if mutant!(SnapshotWithoutReadIndex) {
            return self.next_step(preparation.started_at, turn, preparation, Done::Step);
        }
        let deadline = preparation.timeouts.deadline;
        turn.preparation = Some(preparation);
        Step::CatchUp { deadline }
    }

    fn lock_if_needed(&mut self, turn: &mut Turn, preparation: Preparation) -> Step {
        if !self.wants_lock(&preparation) {
            debug_assert!(self.is_attached(), "a statement needs an overlay");
            return Step::Ready;
        }
        if self.is_attached() && self.statements.count() == 0 {
            // Wait without the overlay that was only opened to find the database's default.
            self.stage = Stage::New;
            turn.preparation = Some(Preparation { pending: Pending::Close, ..preparation });
            return Step::Close;
        }
        debug_assert!(self.renewed_at.is_none(), "a lock holder does not request the lock");
        let Timeouts { deadline, busy_until } = preparation.timeouts;
        let advice = self.advice(&preparation);
        let owner = LockOwner { predicate: advice.map(|advice| advice.key), ..self.owner.clone() };
        // No busy handler can repeat the request for an advisory lock, so a short busy timeout must not end it.
        let busy_until = if self.isolation == Isolation::Concurrent { busy_until.max(deadline) } else { busy_until };
        let busy_until = advice.map_or(busy_until, |advice| advice.until.min(busy_until));
        turn.preparation = Some(Preparation { pending: Pending::Lock, ..preparation });
        turn.requested_lock = Some(owner.clone());
        Step::Lock {
            owner,
            busy_until,
            deadline: if advice.is_some() { busy_until } else { deadline },
            // The grant covers all earlier writes, unless it comes from a deposed leader.
            catch_up: (self.stage == Stage::New).then_some(deadline.max(busy_until)),
        }
    }

    fn next_step(&mut self, now: Ticks, turn: &mut Turn, mut preparation: Preparation, done: Done) -> Step {
        let deadline = preparation.timeouts.deadline;
        let (pending, step) = match (&mut preparation.pending, done) {
            (Pending::Close, Done::Step) => return self.lock_if_needed(turn, preparation),
            (Pending::Lock, Done::Granted(grant)) => {
                let advice = self.advice(&preparation);
                self.contender.waited = self.contender.waited.after(elapsed(preparation.started_at, now));
                turn.has_waited = advice.map(|_| grant.has_waited);
                preparation.postpone(now);
                let deadline = preparation.timeouts.deadline;
                let deadline = advice.map_or(deadline, |advice| advice.until.min(deadline));
                (Pending::Wait, Step::AwaitGrant { grant, deadline, is_optional: advice.is_some() })
            }
            (Pending::Wait, Done::LeaderChanged) => {
                // The new request replaces the lock, if the new leader has it.
                self.renewed_at = None;
                return self.lock_if_needed(turn, preparation);
            }
            (Pending::Wait, Done::Step) => (Pending::Open, Step::Open { deadline }),
            (Pending::Open, Done::Opened(snapshot)) => {
                if let Stage::Attached { began, .. } = self.stage
                    && (began == snapshot.began && !self.contender.priority.is_granted()
                        || mutant!(LockHolderKeepsSnapshot))
                {
                    return self.attached(turn, preparation);
                }
                if let Isolation::Default { .. } = self.isolation {
                    let is_concurrent = snapshot.is_concurrent_by_default;
                    self.isolation = if is_concurrent { Isolation::Concurrent } else { Isolation::Locking };
                }
                (Pending::Adopt(snapshot.began), Step::Adopt { reserves_rowids: self.is_optimistic(), deadline })
            }
            (Pending::Adopt(began), Done::Step) => {
                self.stage = Stage::Attached { began: *began, since: now };
                return self.attached(turn, preparation);
            }
            (pending, done) => unreachable!("{done:?} is not a result of {pending:?}"),
        };
        turn.preparation = Some(Preparation { pending, ..preparation });
        step
    }

    /// Continues once the overlay shows the state that the request has waited for.
    fn attached(&mut self, turn: &mut Turn, mut preparation: Preparation) -> Step {
        if let Some(lock) = turn.requested_lock.take() {
            self.has_locked |= lock.predicate.is_none();
            preparation.advice = None;
        }
        self.lock_if_needed(turn, preparation)
    }
}

fn stale_snapshot() -> Rejection {
    let detail = "serialization failure: a concurrent write changed the result of an earlier statement";
    let hint = "roll back and retry the transaction; BEGIN IMMEDIATE prevents this error";
    Rejection { sqlite_code: Some(SQLITE_BUSY_SNAPSHOT), ..Rejection::new(Code::Conflict, detail).with_hint(hint) }
}
