//! Commits and rollbacks.
//!
//! Any replica can coordinate a commit. It gets the statements from the host, proposes them under the transaction's
//! idempotency key, and reports the outcome to the host. The client may repeat a commit, so several may be in flight.

use d3b::{ApiError, Code, Counters, DatabaseName, Effect, Rejection, Slot, Transaction, mutant};
use d3b_paxos::types::Ticks;
use serde::{Deserialize, Serialize};

use super::{Host, Isolation, Stage, TransactionId, Turn};

/// The host's reply to a commit request.
#[derive(Debug, Serialize, Deserialize)]
pub enum Finished {
    /// The transaction was read-only, and has ended. It saw the database as of this slot.
    Reads(Slot),
    /// It must be proposed.
    Writes(Commit, Transaction),
}

/// What the coordinator reports to the host after a commit request.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum Settlement {
    Committed,
    /// The commit was never proposed, so the transaction can continue.
    NotProposed,
    /// Validation has failed.
    Conflict(Rejection),
    /// The log has the outcome, or will have it after a repeated commit.
    InLog,
}

/// What a coordinator proposes under a transaction's idempotency key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Commit {
    /// The statements. No earlier commit request can take effect.
    First,
    /// The statements, while an earlier commit request may take effect.
    Repeat,
    /// No statements. That either finds the outcome of an earlier request, or ensures that none will take effect.
    Abort,
}

impl Commit {
    /// Returns what to propose for a transaction that must not commit any more.
    #[must_use]
    pub fn abort() -> (Commit, Transaction) {
        let counters = Counters::default();
        (Commit::Abort, Transaction { began: Slot::ZERO, foreign_keys: true, counters, steps: Vec::new() })
    }

    /// Takes the error of a commit request to the host. If the host no longer has the transaction or is unreachable, returns
    /// [`Commit::abort`].
    ///
    /// # Errors
    ///
    /// Otherwise returns the error for the client.
    pub fn without_statements(rejection: Rejection) -> Result<(Commit, Transaction), ApiError> {
        let error = ApiError::from(rejection);
        match error.code {
            Code::TransactionNotFound | Code::NotReady => Ok(Commit::abort()),
            // A transaction fails only if no commit request can take effect.
            Code::Conflict => Err(ApiError { settled: true, ..error }),
            // The host has not considered the request.
            _ if error.is_transient() => Err(error.in_doubt()),
            _ => Err(error),
        }
    }

    /// Takes the error of the proposal, if it has failed, and returns what to report to the host.
    #[must_use]
    pub fn settlement(self, failure: Option<&ApiError>) -> Option<Settlement> {
        match failure {
            None => Some(Settlement::Committed),
            Some(error) if error.is_transient() && error.effect == Effect::None => {
                // The host has not counted an abort, and would discount an earlier request that may still take effect.
                (self != Commit::Abort).then_some(Settlement::NotProposed)
            }
            Some(error) if error.code == Code::Conflict => Some(Settlement::Conflict(error.clone().into())),
            Some(_) => Some(Settlement::InLog),
        }
    }

    /// Takes the error of the proposal, and returns the error for the client.
    #[must_use]
    pub fn error(self, failure: ApiError) -> ApiError {
        if self == Commit::First || mutant!(RefusedCommitIsFinal) { failure } else { failure.in_doubt() }
    }
}

impl Host {
    /// Checks that a commit request covers exactly the `after` statements that the client has seen complete.
    ///
    /// # Errors
    ///
    /// Returns `bad-request` if it does not. The transaction stays open.
    pub fn check_commit(&mut self, turn: &Turn, after: Option<u64>) -> Result<(), Rejection> {
        let hosted = self.hosted(turn.id)?;
        // A repeated request gets the outcome of the earlier one.
        hosted.statements.check_sequence(after.filter(|_| hosted.commits == 0))
    }

    /// Ends a transaction that commits without having written.
    ///
    /// # Errors
    ///
    /// See [`Host::check`].
    pub fn finish_reads(&mut self, turn: &Turn) -> Result<(), Rejection> {
        let stage = self.hosted(turn.id)?.stage;
        debug_assert_ne!(stage, Stage::Detached, "only the log decides about detached statements");
        self.end(turn.id);
        Ok(())
    }

    /// Counts a commit request. The executor has dropped the overlay and kept the statements. The transaction keeps its write
    /// lock until it ends.
    ///
    /// # Errors
    ///
    /// See [`Host::check`].
    pub fn finish(&mut self, turn: &Turn) -> Result<Commit, Rejection> {
        let hosted = self.hosted(turn.id)?;
        debug_assert!(hosted.statements.count() > 0, "an empty commit means that the transaction is lost");
        hosted.stage = Stage::Detached;
        hosted.commits += 1;
        Ok(if hosted.commits == 1 { Commit::First } else { Commit::Repeat })
    }

    /// Records the outcome of a commit request.
    ///
    /// # Errors
    ///
    /// See [`Host::check`].
    pub fn settle(
        &mut self,
        now: Ticks,
        id: TransactionId,
        db: &DatabaseName,
        settlement: Settlement,
    ) -> Result<(), Rejection> {
        self.check(id, db)?;
        let hosted = self.open.get_mut(&id).expect("the transaction is open");
        match settlement {
            Settlement::Committed => {
                // The leader released the write lock when it proposed the commit.
                hosted.renewed_at = None;
                if hosted.isolation == Isolation::Concurrent {
                    self.contention.won(now, hosted);
                }
                self.end(id);
            }
            Settlement::NotProposed => hosted.commits = hosted.commits.saturating_sub(1),
            Settlement::Conflict(rejection) => self.fail(now, id, rejection),
            Settlement::InLog => self.end(id),
        }
        Ok(())
    }

    /// Discards an open or failed transaction. Returns whether a commit request may still take effect.
    ///
    /// # Errors
    ///
    /// Returns `transaction-not-found`.
    pub fn roll_back(&mut self, id: TransactionId, db: &DatabaseName) -> Result<bool, Rejection> {
        if let Err(rejection) = self.check(id, db) {
            let at = self.failed.iter().rposition(|failed| failed.id == id && failed.db == *db);
            self.failed.remove(at.ok_or(rejection)?);
            return Ok(false);
        }
        let may_commit = self.hosted(id)?.commits > 0 && !mutant!(RollbackIgnoresCommit);
        self.end(id);
        Ok(may_commit)
    }
}
