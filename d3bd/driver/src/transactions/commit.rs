//! Commits and rollbacks.
//!
//! Any replica can coordinate a commit. It gets the statements from the host, proposes them under the transaction's
//! idempotency key, and reports the outcome to the host. The client may repeat a commit, so several may be in flight.

use d3b::{Code, Counters, DatabaseName, Rejection, Slot, Transaction, mutant};
use d3b_paxos::types::Ticks;
use serde::{Deserialize, Serialize};

use super::{Host, Stage, TransactionId, Turn};

/// The host's reply to a commit request.
#[derive(Debug, Serialize, Deserialize)]
pub enum Finished {
    /// The transaction was read-only, and has ended. It saw the database as of this slot.
    Reads(Slot),
    /// It must be proposed.
    Writes(Transaction),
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

/// The coordinator's state for one commit request.
#[derive(Debug, Clone, Copy)]
pub struct Commit {
    /// Whether the host is known to have counted this request.
    is_counted: bool,
}

impl Commit {
    /// Takes the host's statements or error, and returns the transaction to propose.
    ///
    /// If the host no longer has the transaction or is unreachable, an earlier request may have committed it. If not,
    /// committing an empty transaction under the same key ensures that none will.
    ///
    /// # Errors
    ///
    /// Returns any other error of the host.
    pub fn new(reply: Result<Transaction, Rejection>) -> Result<(Commit, Transaction), Rejection> {
        match reply {
            Ok(transaction) => Ok((Commit { is_counted: true }, transaction)),
            Err(rejection) if matches!(rejection.code, Code::TransactionNotFound | Code::NotReady) => {
                let empty = Transaction {
                    began: Slot::ZERO,
                    foreign_keys: true,
                    counters: Counters::default(),
                    steps: Vec::new(),
                };
                Ok((Commit { is_counted: false }, empty))
            }
            Err(rejection) => Err(rejection),
        }
    }

    /// Takes the error of the proposal, if it has failed, and returns what to report to the host.
    #[must_use]
    pub fn settlement(self, failure: Option<Rejection>) -> Option<Settlement> {
        let Some(failure) = failure else { return Some(Settlement::Committed) };
        match failure.code {
            // Otherwise the host would discount an earlier request, which may still take effect.
            Code::Busy | Code::Overloaded | Code::NoQuorum => self.is_counted.then_some(Settlement::NotProposed),
            Code::Conflict => Some(Settlement::Conflict(failure)),
            _ => Some(Settlement::InLog),
        }
    }
}

impl Host {
    /// Handles a commit request. If the transaction `needs_commit`, the executor has dropped its overlay and kept its
    /// statements, and it keeps its write lock until it ends. Otherwise it ends now.
    ///
    /// # Errors
    ///
    /// See [`Host::check`].
    pub fn finish(&mut self, turn: &Turn, needs_commit: bool) -> Result<(), Rejection> {
        let hosted = self.hosted(turn.id)?;
        if needs_commit {
            debug_assert!(hosted.statements.count() > 0, "an empty commit means that the transaction is lost");
            hosted.stage = Stage::Detached;
            hosted.commits += 1;
        } else {
            debug_assert_ne!(hosted.stage, Stage::Detached, "only the log decides about detached statements");
            self.end(turn.id);
        }
        Ok(())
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
        let hosted = self.hosted(id)?;
        match settlement {
            Settlement::Committed => {
                // The leader released the lock when it proposed the commit.
                hosted.renewed_at = None;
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
