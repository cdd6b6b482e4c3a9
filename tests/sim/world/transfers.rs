//! Bank transfers, implemented as interactive transactions.
//!
//! A client runs its statements on an overlay of one replica's possibly stale data and computes the new balances from
//! what it reads. If the cluster committed a transaction whose accounts had changed in the meantime, the total would be
//! wrong. Each transfer also increments its accounts' versions, so that [`crate::serializability`] can check the order
//! of all transfers and reads.

use std::ops::Range;

use bytes::Bytes;
use d3b::{Rejection, ReplicaId, Slot, Statement, StatementResult, Transaction, Value};
use d3b_engine::overlay::StepStamp;

use super::machine::{Audit, Machine};
use super::oracle::{Violation, ensure};
use super::workload::{ACCOUNT, ACCOUNTS, AMOUNT, CHANGE, TOTAL, TRANSFERRED, statement};
use super::world::World;
use crate::serializability::{self, RowVersion};
use d3b_tests::rng::Random;

/// An account as read by a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BankAccount {
    pub amount: u64,
    /// Number of updates so far.
    pub version: u64,
}

/// The initial state of an account.
impl Default for BankAccount {
    fn default() -> BankAccount {
        BankAccount { amount: AMOUNT, version: 0 }
    }
}

/// A private overlay of a replica's data on which a client runs a transaction.
pub trait BankOverlay: Sized {
    /// See [`d3b_engine::overlay::Overlay::after`].
    fn after(self, predecessors: &[(Slot, Bytes)]) -> Option<Self>;

    /// Makes the transaction concurrent, with these reserved rowids.
    fn reserve_rowids(&mut self, rowids: Range<i64>);

    /// Whether the transaction has seen commits that may never be chosen.
    fn is_speculative(&self) -> bool;

    /// Whether the commit must go through the log.
    fn needs_commit(&self) -> bool;

    /// Runs a statement with the given time and random seed.
    ///
    /// # Errors
    ///
    /// Fails if the statement is rejected.
    fn run(&mut self, statement: Statement, stamp: StepStamp) -> Result<StatementResult, Rejection>;

    /// Returns the transaction to propose on commit.
    fn into_transaction(self) -> Transaction;
}

/// The statements of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    /// Transfers money between random accounts, and inserts a row with a generated rowid.
    Transfer,
    /// Only inserts the row.
    Insert,
    /// Reads all accounts.
    Read,
}

/// A transaction that is ready to commit.
#[derive(Debug, Clone)]
pub struct BankTransfer {
    pub transaction: Transaction,
    pub program: Program,
    pub needs_commit: bool,
    /// The accounts that were read, with their versions.
    pub read: Vec<RowVersion>,
    pub written: Vec<u64>,
}

impl BankTransfer {
    /// Runs a program's statements.
    pub(super) fn run(
        mut overlay: impl BankOverlay,
        program: Program,
        token: u64,
        clock_ms: u64,
        random: &mut Random,
    ) -> Result<BankTransfer, Violation> {
        let from = random.below(ACCOUNTS);
        let to = (from + random.between(1, ACCOUNTS - 1)) % ACCOUNTS;
        let others = (0..ACCOUNTS).filter(|account| ![from, to].contains(account));
        let reads_all = program == Program::Read || random.percent(30);
        let accounts: Vec<u64> =
            [from, to].into_iter().chain(others.filter(|_| reads_all)).filter(|_| program != Program::Insert).collect();
        let mut run = |sql: &str, arguments: &[u64]| {
            let result =
                overlay.run(statement(sql, arguments, None), StepStamp { time_ms: clock_ms, seed: random.word() });
            result.map_err(|rejection| Violation(format!("{sql} failed on the overlay: {rejection:?}")))
        };
        let mut found = Vec::new();
        for id in &accounts {
            let result = run(ACCOUNT, &[*id])?;
            let [Value::Integer(amount), Value::Integer(version)] = result.rows.concat()[..] else {
                return Err(Violation(format!("account {id} is {:?} on the overlay", result.rows)));
            };
            found.push(BankAccount { amount: amount.unsigned_abs(), version: version.unsigned_abs() });
        }
        if program != Program::Read {
            run(TRANSFERRED, &[token])?;
        }
        let mut written = Vec::new();
        if program == Program::Transfer {
            let amount = token % (found[0].amount + 1);
            run(CHANGE, &[from, found[0].amount - amount, found[0].version + 1])?;
            run(CHANGE, &[to, found[1].amount + amount, found[1].version + 1])?;
            written = vec![from, to];
        }
        // Other transfers do not change the total, so reading it causes no conflict.
        let total = run(TOTAL, &[])?.rows.concat();
        ensure!(total == [Value::Integer(TOTAL_AMOUNT.cast_signed())], "the total is {total:?} on the overlay");
        let read = accounts.into_iter().zip(found.iter().map(|account| account.version)).collect();
        let needs_commit = overlay.needs_commit();
        Ok(BankTransfer { transaction: overlay.into_transaction(), program, needs_commit, read, written })
    }
}

/// The sum of all balances.
const TOTAL_AMOUNT: u64 = ACCOUNTS * AMOUNT;

impl<M: Machine> World<M> {
    /// Reads all accounts on a replica atomically and checks the total.
    pub(super) fn read_accounts(&self, id: ReplicaId) -> Result<Vec<RowVersion>, Violation> {
        let Some(process) = &self.nodes[&id].process else { return Ok(Vec::new()) };
        // The table may not exist yet.
        let Ok(accounts) = process.machine.accounts() else { return Ok(Vec::new()) };
        let total: u64 = accounts.iter().map(|account| account.amount).sum();
        ensure!(total == TOTAL_AMOUNT, "the accounts on {id} total {total} instead of {TOTAL_AMOUNT}: {accounts:?}");
        Ok((0..).zip(accounts.iter().map(|account| account.version)).collect())
    }

    /// Checks that all transfers and account reads are strictly serializable. `audit` resolves transfers with an
    /// unknown outcome.
    pub(super) fn check_transfers(&self, audit: &Audit) -> Result<(), Violation> {
        let took_effect = |token: &Option<u64>| token.is_none_or(|token| audit.tokens.contains_key(&token));
        let transfers = self.history.transfers.iter().filter(|(token, _)| took_effect(token));
        let transfers: Vec<_> = transfers.map(|(_, transaction)| transaction.clone()).collect();
        serializability::check(&transfers).map_err(|error| Violation(error.to_string()))
    }
}
