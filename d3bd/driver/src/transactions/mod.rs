//! The transaction host: a state machine for the interactive transactions that are open on this replica.
//!
//! A transaction runs on a private overlay of its database, and has no effect until it commits. It ends when it commits,
//! rolls back, exceeds its idle or total time limit, or its database loses its name.
//!
//! **Locking transactions** get the database's write lock from the leader before their first write. They then move to the
//! state on which the lock was granted, where their earlier reads must have the same results. **Concurrent transactions**
//! use reserved rowids, and take locks only under [contention]. Replay at commit validates both kinds.
//!
//! The host runs next to the [`Driver`](crate::Driver), so that a statement never waits for the driver's thread. An
//! *executor* owns the overlays, and serves the requests of each transaction one at a time:
//!
//! 1. [`Host::begin`] or [`Host::enter`] starts the request's [`Turn`].
//! 2. For a statement, the executor performs each [`Step`] from [`Host::prepare`] and [`Host::advance`] until
//!    [`Step::Ready`]. It then runs the statement between [`Host::admit`] and [`Host::executed`].
//! 3. For a commit, [`Host::finish`] seals the transaction, and [`Commit`] says what to propose.
//! 4. [`Host::leave`] ends the turn, also if the request has failed or was abandoned.
//!
//! After each call, the executor executes [`Host::take_effects`]. All times are in milliseconds.

mod commit;
mod contention;
mod id;
mod predicate;
mod prepare;
mod rowids;
mod statements;
mod wal;

use std::collections::{BTreeMap, VecDeque};

use d3b::api::{TransactionMode, WaitState};
use d3b::{Client, Code, DatabaseName, Rejection, Slot, Statement};
use d3b_paxos::types::Ticks;

use crate::message::{LockOwner, LockUpdate};
use crate::push_bounded;
use crate::requests::locks::LOCK_LEASE;
pub use commit::{Commit, Finished, Settlement};
use contention::{Contender, Contention, Priority};
pub use id::TransactionId;
pub use predicate::Predicate;
use prepare::Preparation;
pub use prepare::{Done, Intent, Snapshot, Step, Timeouts};
pub use rowids::RowidBlock;
pub use statements::Execution;
use statements::Statements;
pub use wal::Drain;
use wal::Wals;

/// A transaction that is idle for this long is rolled back.
pub const IDLE_MAX: Ticks = Ticks(60_000);
/// How often the executor calls [`Host::tick`], unless the host is empty.
pub const TICK_INTERVAL: Ticks = Ticks(100);
/// Maximum lifetime of a transaction. While it is open, its database must retain old page versions.
const OPEN_MAX: Ticks = Ticks(600_000);
/// How often a write lock's lease is renewed.
const RENEW_INTERVAL: Ticks = Ticks(LOCK_LEASE.0 / 4);
/// A replica that stops does not wait for a transaction that has been idle for this long. Its client may know no other
/// replica, and its lock blocks other writers.
const ABANDONED_AFTER: Ticks = Ticks(2_000);
/// How many failed transactions are remembered until their clients roll them back.
const FAILED_MAX: usize = 1_024;

#[derive(Debug, Clone, Copy)]
pub struct HostSettings {
    /// A transaction that is idle for this long loses its write lock.
    pub lock_idle_timeout: Ticks,
    /// Maximum memory size of one transaction's statements, in bytes.
    pub statement_bytes_max: u64,
    /// WAL size at which transactions are aborted, in bytes. They are drained at half of it.
    pub wal_bytes_max: u64,
    /// After this many successive conflicts, a concurrent transaction takes the write lock. A commit cancels two. At most 12.
    pub losses_for_priority: u8,
}

/// A request to start a transaction.
#[derive(Debug)]
pub struct Begin {
    pub id: TransactionId,
    pub db: DatabaseName,
    pub mode: TransactionMode,
    pub client: Client,
    /// Whether the client may write to the database. Other clients never get the write lock.
    pub may_write: bool,
    /// Whether a recent transaction found that a plain `BEGIN` takes the write lock in this database.
    pub recently_locked: bool,
    pub timeouts: Timeouts,
}

/// An action that any call to the host may request.
#[derive(Debug, PartialEq, Eq)]
pub enum HostEffect {
    /// Pass [`Event::LockUpdate`](crate::Event::LockUpdate) to the driver. If it is lost, the lease expires.
    UpdateLock(LockOwner, LockUpdate),
    /// The transaction has ended. Interrupt its statement, if one is running, and free its overlay.
    Discard(TransactionId),
}

/// One request's exclusive use of a transaction. It must be passed to [`Host::leave`].
#[derive(Debug)]
pub struct Turn {
    id: TransactionId,
    preparation: Option<Preparation>,
    /// Set from a lock request until the transaction has moved to the granted state.
    requested_lock: Option<LockOwner>,
    /// Whether the transaction may write, and is or may become concurrent.
    may_contend: bool,
    /// What its statement selects.
    predicate: Option<Predicate>,
    /// If its statement has taken a predicate lock, whether it had to wait.
    has_waited: Option<bool>,
}

impl Turn {
    fn new(id: TransactionId, hosted: &Hosted) -> Turn {
        Turn {
            id,
            preparation: None,
            requested_lock: None,
            may_contend: hosted.may_write && hosted.isolation != Isolation::Locking,
            predicate: None,
            has_waited: None,
        }
    }

    /// Returns what a statement selects, if the host needs to know. This scans the text, so it is separate from the calls to the
    /// host, which all transactions share.
    #[must_use]
    pub fn predicate_of(&self, statement: &Statement) -> Option<Predicate> {
        if self.may_contend { Predicate::of(statement) } else { None }
    }

    #[must_use]
    pub fn id(&self) -> TransactionId {
        self.id
    }
}

/// The open transactions of a replica.
#[derive(Debug)]
pub struct Host {
    settings: HostSettings,
    open: BTreeMap<TransactionId, Hosted>,
    /// Oldest first.
    failed: VecDeque<Failed>,
    wals: Wals,
    contention: Contention,
    effects: Vec<HostEffect>,
}

/// An open transaction.
#[derive(Debug)]
struct Hosted {
    owner: LockOwner,
    may_write: bool,
    isolation: Isolation,
    stage: Stage,
    /// Whether the client has yet to learn the transaction's ID, because its `BEGIN` has not succeeded.
    is_unannounced: bool,
    /// While it holds the write lock, when the lease was granted or last renewed.
    renewed_at: Option<Ticks>,
    /// Whether it has moved to the state on which the write lock was granted. It may have lost the lock since.
    has_locked: bool,
    contender: Contender,
    statements: Statements,
    /// Number of commit requests that may take effect.
    commits: u32,
    has_turn: bool,
    started_at: Ticks,
    used_at: Ticks,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Isolation {
    /// The database's default, which only a snapshot can show.
    Default {
        recently_locked: bool,
    },
    Locking,
    Concurrent,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Has not accessed the database yet.
    New,
    /// Has had an overlay of the snapshot at slot `began` since the given time.
    Attached { began: Slot, since: Ticks },
    /// Has given up its overlay for a commit. If that is never proposed, it can continue on a new one.
    Detached,
}

/// A transaction that can only be rolled back. It holds no resources.
#[derive(Debug)]
struct Failed {
    id: TransactionId,
    db: DatabaseName,
    at: Ticks,
    rejection: Rejection,
}

impl Host {
    #[must_use]
    pub fn new(settings: HostSettings) -> Host {
        Host {
            settings,
            open: BTreeMap::new(),
            failed: VecDeque::new(),
            wals: Wals::default(),
            contention: Contention::default(),
            effects: Vec::new(),
        }
    }

    /// Starts a transaction, and returns its first turn and step. An immediate transaction takes the write lock now.
    /// Others take their snapshot at the first statement.
    pub fn begin(&mut self, now: Ticks, begin: Begin) -> (Turn, Step) {
        let Begin { id, db, mode, client, may_write, recently_locked, timeouts } = begin;
        debug_assert!(!self.open.contains_key(&id), "transaction IDs are unique");
        let locks_now = mode == TransactionMode::Immediate && may_write;
        let mut hosted = Hosted {
            owner: LockOwner { db, key: id.key(), client, predicate: None },
            may_write,
            isolation: match mode {
                TransactionMode::Deferred => Isolation::Default { recently_locked },
                TransactionMode::Immediate => Isolation::Locking,
                TransactionMode::Concurrent => Isolation::Concurrent,
            },
            stage: Stage::New,
            is_unannounced: locks_now,
            renewed_at: None,
            has_locked: false,
            contender: Contender::default(),
            statements: Statements::default(),
            commits: 0,
            has_turn: true,
            started_at: now,
            used_at: now,
        };
        let mut turn = Turn::new(id, &hosted);
        let step =
            if locks_now { hosted.first_step(&mut turn, Preparation::new(now, true, timeouts)) } else { Step::Ready };
        self.open.insert(id, hosted);
        (turn, step)
    }

    /// Checks that a transaction is open in `db`.
    ///
    /// # Errors
    ///
    /// Returns `transaction-not-found`, or the error with which the transaction has failed. So does every method that takes
    /// a [`Turn`], because a transaction can end during a request.
    pub fn check(&self, id: TransactionId, db: &DatabaseName) -> Result<(), Rejection> {
        if self.open.get(&id).is_some_and(|hosted| hosted.owner.db == *db) {
            return Ok(());
        }
        let failed = self.failed.iter().rfind(|failed| failed.id == id && failed.db == *db);
        Err(failed.map_or_else(not_found, |failed| failed.rejection.clone()))
    }

    /// Starts a request's turn. The previous turn must have ended.
    ///
    /// # Errors
    ///
    /// See [`Host::check`].
    pub fn enter(&mut self, id: TransactionId) -> Result<Turn, Rejection> {
        let hosted = self.hosted(id)?;
        assert!(!hosted.has_turn, "two requests would interleave their statements in transaction {id}");
        hosted.has_turn = true;
        Ok(Turn::new(id, hosted))
    }

    /// Ends a turn. If it was interrupted while it waited for a lock, this releases the transaction's locks.
    pub fn leave(&mut self, now: Ticks, turn: &mut Turn) {
        let unused_lock = turn.requested_lock.take();
        if let Some(hosted) = self.open.get_mut(&turn.id) {
            debug_assert!(hosted.has_turn, "a turn ends once");
            hosted.has_turn = false;
            hosted.used_at = now;
            if unused_lock.is_some() {
                hosted.unlock();
            }
            hosted.check_invariants();
        }
        self.effects.extend(unused_lock.map(|owner| HostEffect::UpdateLock(owner, LockUpdate::Release)));
        if self.open.get(&turn.id).is_some_and(|hosted| hosted.is_unannounced) {
            self.end(turn.id);
        }
    }

    /// Ends a transaction whose statement has met a conflict, and returns the error. Until it is rolled back, all its requests
    /// fail with that error, so the client cannot run its remaining statements in autocommit mode.
    pub fn conflict(&mut self, now: Ticks, turn: &Turn, rejection: Rejection) -> Rejection {
        self.fail(now, turn.id, rejection.clone());
        rejection
    }

    /// Ends a transaction whose overlay is unusable.
    pub fn abort(&mut self, turn: &Turn) {
        self.end(turn.id);
    }

    /// Ends a transaction against its client's will. Its later requests fail with `transaction-not-found`, which names `cause`.
    /// A `BEGIN` that is still waiting fails with the code of `cause` instead, because its client knows of no transaction.
    ///
    /// Returns false, and does nothing, if it has ended or if a commit request may take effect.
    pub fn cancel(&mut self, now: Ticks, id: TransactionId, cause: &Rejection) -> bool {
        let Some(hosted) = self.open.get(&id).filter(|hosted| hosted.commits == 0) else { return false };
        let rejection = if hosted.is_unannounced {
            Rejection { detail: format!("the transaction was not started: {}", cause.detail), ..cause.clone() }
        } else {
            Rejection::new(Code::TransactionNotFound, format!("the transaction was rolled back: {}", cause.detail))
        };
        push_bounded(&mut self.failed, Failed { id, db: hosted.owner.db.clone(), at: now, rejection }, FAILED_MAX);
        self.end(id);
        true
    }

    /// Returns whether an open transaction holds a lock, and its state unless a request has its turn.
    #[must_use]
    pub fn describe(&self, id: TransactionId) -> Option<(bool, Option<WaitState>)> {
        let hosted = self.open.get(&id)?;
        let state = if hosted.commits > 0 { WaitState::Committing } else { WaitState::Idle };
        Some((hosted.renewed_at.is_some() || !hosted.contender.keys.is_empty(), (!hosted.has_turn).then_some(state)))
    }

    /// Records that a transaction's client is alive, which restarts its idle timeouts. See [`Intent::may_write`].
    ///
    /// # Errors
    ///
    /// See [`Host::check`].
    pub fn heartbeat(
        &mut self,
        now: Ticks,
        id: TransactionId,
        db: &DatabaseName,
        may_write: bool,
    ) -> Result<(), Rejection> {
        self.check(id, db)?;
        let hosted = self.hosted(id)?;
        hosted.used_at = now;
        let released = if may_write || hosted.has_turn { None } else { hosted.unlock() };
        self.effects.extend(released);
        Ok(())
    }

    /// Whether any client is still using its transaction.
    #[must_use]
    pub fn is_in_use(&self, now: Ticks) -> bool {
        self.open.values().any(|hosted| hosted.has_turn || elapsed(hosted.used_at, now) < ABANDONED_AFTER)
    }

    /// Whether a transaction is known to be concurrent.
    #[must_use]
    pub fn is_concurrent(&self, turn: &Turn) -> bool {
        self.open.get(&turn.id).is_some_and(|hosted| hosted.isolation == Isolation::Concurrent)
    }

    /// Ends expired transactions, evicts idle lock holders and renews the other leases.
    pub fn tick(&mut self, now: Ticks) {
        self.failed.retain(|failed| elapsed(failed.at, now) < IDLE_MAX);
        let mut expired = Vec::new();
        for (id, hosted) in &mut self.open {
            let idle = (!hosted.has_turn).then(|| elapsed(hosted.used_at, now));
            if idle.is_some_and(|idle| idle >= IDLE_MAX || elapsed(hosted.started_at, now) >= OPEN_MAX) {
                expired.push(*id);
            }
            let is_overdue = hosted.has_used_up_priority(now);
            let Some(renewed_at) = &mut hosted.renewed_at else { continue };
            if (is_overdue || idle.is_some_and(|idle| idle >= self.settings.lock_idle_timeout)) && hosted.commits == 0 {
                tracing::info!(db = %hosted.owner.db, is_overdue, "released the write lock of an idle or overdue transaction");
                self.effects.extend(hosted.unlock());
            } else if elapsed(*renewed_at, now) >= RENEW_INTERVAL {
                *renewed_at = now;
                self.effects.push(HostEffect::UpdateLock(hosted.owner.clone(), LockUpdate::Renew));
            }
        }
        expired.into_iter().for_each(|id| self.end(id));
    }

    /// Ends the transactions whose database was renamed, replaced or dropped, so that their write lock does not block the next
    /// database with that name. `named` is the slot since which `db` has named its current database, if there is one, according
    /// to a lookup that started at `asked_at`. Their later requests fail with `error`.
    pub fn name_resolved(&mut self, asked_at: Ticks, db: &DatabaseName, named: Option<Slot>, error: fn() -> Rejection) {
        let is_lost = |hosted: &Hosted| match hosted.stage {
            Stage::Attached { began, since } => since < asked_at && named.is_none_or(|named| named > began),
            // The log decides about a commit.
            Stage::New | Stage::Detached => false,
        };
        let lost = self.open.iter().filter(|(_, hosted)| hosted.owner.db == *db && is_lost(hosted));
        for id in lost.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.fail(asked_at, id, error());
        }
    }

    /// Returns the effects to execute, in order.
    pub fn take_effects(&mut self) -> Vec<HostEffect> {
        std::mem::take(&mut self.effects)
    }

    /// Returns the number of open transactions.
    #[must_use]
    pub fn count(&self) -> usize {
        self.open.len()
    }

    /// Whether there is neither an open nor a failed transaction.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.open.is_empty() && self.failed.is_empty()
    }

    fn hosted(&mut self, id: TransactionId) -> Result<&mut Hosted, Rejection> {
        self.open.get_mut(&id).ok_or_else(|| {
            let failed = self.failed.iter().rfind(|failed| failed.id == id);
            failed.map_or_else(not_found, |failed| failed.rejection.clone())
        })
    }

    /// Discards a transaction and releases its write lock.
    fn end(&mut self, id: TransactionId) {
        if let Some(mut ended) = self.open.remove(&id) {
            self.effects.extend(ended.unlock());
            self.effects.push(HostEffect::Discard(id));
        }
    }

    /// Discards a transaction. Until it is rolled back, all its requests fail with `rejection`.
    fn fail(&mut self, now: Ticks, id: TransactionId, rejection: Rejection) {
        let Some(hosted) = self.open.get(&id) else { return };
        if hosted.isolation == Isolation::Concurrent {
            self.contention.lost(now, hosted, rejection.statement, self.settings.losses_for_priority);
        }
        let rejection = Rejection { statement: None, ..rejection };
        push_bounded(&mut self.failed, Failed { id, db: hosted.owner.db.clone(), at: now, rejection }, FAILED_MAX);
        self.end(id);
    }
}

impl Hosted {
    /// Gives up the transaction's locks, if it holds any.
    fn unlock(&mut self) -> Option<HostEffect> {
        let holds_any = self.renewed_at.take().is_some() | !std::mem::take(&mut self.contender.keys).is_empty();
        holds_any.then(|| HostEffect::UpdateLock(self.owner.clone(), LockUpdate::Release))
    }

    fn has_used_up_priority(&self, now: Ticks) -> bool {
        let Stage::Attached { since, .. } = self.stage else { return false };
        self.isolation == Isolation::Concurrent
            && self.has_locked
            && matches!(self.contender.priority, Priority::Granted(time) if elapsed(since, now) >= time)
    }

    /// Whether it runs next to other writers, and so needs reserved rowids.
    fn is_optimistic(&self) -> bool {
        self.isolation == Isolation::Concurrent && !self.contender.priority.is_granted()
    }

    fn is_attached(&self) -> bool {
        matches!(self.stage, Stage::Attached { .. })
    }

    /// Checks what holds between requests.
    fn check_invariants(&self) {
        if self.renewed_at.is_some() {
            debug_assert!(self.has_locked, "a lock holder has moved to the granted state");
            debug_assert!(self.may_write && !self.is_optimistic(), "only locking writers hold the lock");
        }
        debug_assert!(self.commits == 0 || self.stage == Stage::Detached, "a commit seals the statements");
        debug_assert!(self.stage != Stage::New || self.statements.count() == 0, "statements need a snapshot");
    }
}

fn elapsed(since: Ticks, now: Ticks) -> Ticks {
    Ticks(now.0.saturating_sub(since.0))
}

/// Returns the error for a transaction that is not open.
#[must_use]
pub fn not_found() -> Rejection {
    Rejection::new(Code::TransactionNotFound, "transaction not found").with_hint(
        "it was committed, rolled back or idle for a minute, or its replica stopped; send a commit to learn the \
         outcome",
    )
}

#[cfg(test)]
mod tests;
