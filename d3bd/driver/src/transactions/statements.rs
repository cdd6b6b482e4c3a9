//! Counts and limits a transaction's statements.
//!
//! A statement that calls the client's functions takes several *rounds*. Each incomplete round has no effect, and returns
//! the calls that the client must evaluate. All rounds see the same time and random seed.

use std::collections::VecDeque;

use d3b::entry::StepStamp;
use d3b::{Code, Reason, Rejection};

use super::{Host, Turn};
use crate::push_bounded;

/// Maximum number of rounds of a statement with client functions.
const ROUNDS_MAX: u32 = 1_000;
/// How many unfinished statements keep their time and seed. A function may itself run statements.
const UNFINISHED_MAX: usize = 8;

/// Permission to run one round of a statement.
#[derive(Debug, Clone, Copy)]
pub struct Execution {
    pub stamp: StepStamp,
    /// Zero-based.
    pub round: u32,
    /// The memory size of the transaction's statements including this one, in bytes.
    pub bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct Statements {
    /// Number of statements run so far.
    count: u64,
    /// Their memory size in bytes. They are retained until the commit.
    bytes: u64,
    /// The stamps of statements that are between rounds, oldest first.
    unfinished: VecDeque<StepStamp>,
}

impl Statements {
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// Fails unless the client has seen all statements complete, or does not count them.
    pub(super) fn check_sequence(&self, after: Option<u64>) -> Result<(), Rejection> {
        if after.is_none_or(|after| after == self.count) {
            return Ok(());
        }
        let detail = format!("statement out of sequence: the transaction has already run {} statements", self.count);
        Err(Rejection::new(Code::BadRequest, detail)
            .with_reason(Reason::OutOfSequence)
            .with_hint("a request was duplicated or its response was lost; roll back the transaction"))
    }

    /// Returns the stamp and round that a context stands for. An unknown seed gets `fresh`: clients cannot choose one.
    fn resume(&mut self, context: &str, fresh: StepStamp) -> Option<(StepStamp, u32)> {
        let (seed, round) = context.split_once('-')?;
        let at = self.unfinished.iter().position(|stamp| seed.parse() == Ok(stamp.seed));
        Some((at.and_then(|at| self.unfinished.remove(at)).unwrap_or(fresh), round.parse().ok()?))
    }
}

impl Host {
    /// Admits a prepared statement that occupies `size` bytes. It gets the stamp `fresh`, unless it continues the round for
    /// which [`Host::suspend`] returned `context`.
    ///
    /// # Errors
    ///
    /// Returns `too-large` if the statement needs too many rounds, or the transaction too much memory.
    pub fn admit(
        &mut self,
        turn: &Turn,
        size: u64,
        context: Option<&str>,
        fresh: StepStamp,
    ) -> Result<Execution, Rejection> {
        let bytes_max = self.settings.statement_bytes_max;
        let hosted = self.hosted(turn.id)?;
        debug_assert!(hosted.is_attached() && turn.preparation.is_none(), "the statement has been prepared");
        let statements = &mut hosted.statements;
        let (stamp, round) = context.and_then(|context| statements.resume(context, fresh)).unwrap_or((fresh, 0));
        if round >= ROUNDS_MAX {
            let detail = format!("the statement needs more than {ROUNDS_MAX} rounds of function calls");
            return Err(Rejection::new(Code::TooLarge, detail)
                .with_hint("each call that depends on an earlier result takes a round"));
        }
        let bytes = statements.bytes + size;
        if bytes > bytes_max {
            let mib = bytes_max >> 20;
            let detail = format!("transaction too large: its statements and arguments need more than {mib} MiB");
            return Err(Rejection::new(Code::TooLarge, detail)
                .with_hint("commit it and start a new transaction, or raise transactions.memory"));
        }
        Ok(Execution { stamp, round, bytes })
    }

    /// Records a statement that has succeeded or was rejected. `is_open` is false if it rolled back the transaction.
    ///
    /// # Errors
    ///
    /// See [`Host::check`].
    pub fn executed(&mut self, turn: &Turn, execution: Execution, is_open: bool) -> Result<(), Rejection> {
        let hosted = self.hosted(turn.id)?;
        debug_assert_eq!(hosted.commits, 0, "no statement runs during a commit");
        hosted.statements.count += 1;
        hosted.statements.bytes = execution.bytes;
        if !is_open {
            self.end(turn.id);
        }
        Ok(())
    }

    /// Records an incomplete round, and returns the context for the next one.
    ///
    /// # Errors
    ///
    /// See [`Host::check`].
    pub fn suspend(&mut self, turn: &Turn, execution: Execution) -> Result<String, Rejection> {
        push_bounded(&mut self.hosted(turn.id)?.statements.unfinished, execution.stamp, UNFINISHED_MAX);
        Ok(format!("{}-{}", execution.stamp.seed, execution.round + 1))
    }
}
