//! Bank transfers, implemented as interactive transactions.
//!
//! A client runs its statements on an overlay of one replica's data and computes the new balances from
//! what it reads. If the cluster committed a transaction whose accounts had changed in the meantime, the total would be
//! wrong. Each transfer also increments its accounts' versions, so that [`crate::serializability`] can check the order
//! of all transfers and reads.

use std::collections::VecDeque;
use std::ops::Range;

use d3b::{Rejection, ReplicaId, Statement, StatementResult, Transaction, Value};
use d3b_driver::transactions::Snapshot;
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
    /// Makes the transaction concurrent, with these reserved rowids.
    fn reserve_rowids(&mut self, rowids: Range<i64>);

    /// Describes the state that the overlay is based on.
    fn snapshot(&self) -> Snapshot;

    /// Replays the statements that the transaction has run on another overlay.
    ///
    /// # Errors
    ///
    /// Returns `conflict` if a result differs.
    fn take_over(&mut self, earlier: &Transaction) -> Result<(), Rejection>;

    /// Whether the commit must go through the log.
    fn needs_commit(&self) -> bool;

    /// Runs a statement with the given time and random seed.
    ///
    /// # Errors
    ///
    /// Fails if the statement is rejected.
    fn run(&mut self, statement: Statement, stamp: StepStamp) -> Result<StatementResult, Rejection>;

    /// Returns the transaction to propose on commit.
    fn transaction(&self) -> &Transaction;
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

/// A client's progress through a [`Program`].
#[derive(Debug, Clone)]
pub struct BankTransfer {
    pub program: Program,
    /// The accounts that were read, with their versions.
    pub read: Vec<RowVersion>,
    pub written: Vec<u64>,
    token: u64,
    /// The balances of the accounts that were read.
    amounts: Vec<u64>,
    todo: VecDeque<BankStatement>,
}

#[derive(Debug, Clone, Copy)]
enum BankStatement {
    Read(u64),
    Insert,
    /// Takes money from the account that was read first.
    Debit,
    /// Gives it to the second.
    Credit,
    /// Other transfers do not change the total, so reading it causes no conflict.
    Total,
}

impl BankTransfer {
    pub(super) fn new(program: Program, token: u64, random: &mut Random) -> BankTransfer {
        let from = random.below(ACCOUNTS);
        let to = (from + random.between(1, ACCOUNTS - 1)) % ACCOUNTS;
        let others = (0..ACCOUNTS).filter(|account| ![from, to].contains(account));
        let reads_all = program == Program::Read || random.percent(30);
        let reads = [from, to].into_iter().chain(others.filter(|_| reads_all)).map(BankStatement::Read);
        let mut todo: VecDeque<_> = match program {
            Program::Transfer => {
                reads.chain([BankStatement::Insert, BankStatement::Debit, BankStatement::Credit]).collect()
            }
            Program::Insert => [BankStatement::Insert].into(),
            Program::Read => reads.collect(),
        };
        todo.push_back(BankStatement::Total);
        let written = if program == Program::Transfer { vec![from, to] } else { Vec::new() };
        BankTransfer { program, read: Vec::new(), written, token, amounts: Vec::new(), todo }
    }

    /// Returns the statement to run next, or `None` if the transaction is ready to commit.
    pub(super) fn next(&self) -> Option<Statement> {
        let moved = || self.token % (self.amounts[0] + 1);
        let change = |(id, version): RowVersion, amount| statement(CHANGE, &[id, amount, version + 1], None);
        Some(match self.todo.front()? {
            BankStatement::Read(id) => statement(ACCOUNT, &[*id], None),
            BankStatement::Insert => statement(TRANSFERRED, &[self.token], None),
            BankStatement::Debit => change(self.read[0], self.amounts[0] - moved()),
            BankStatement::Credit => change(self.read[1], self.amounts[1] + moved()),
            BankStatement::Total => statement(TOTAL, &[], None),
        })
    }

    /// Takes the result of the next statement.
    pub(super) fn record(&mut self, result: &StatementResult) -> Result<(), Violation> {
        let values = result.rows.concat();
        match self.todo.pop_front() {
            Some(BankStatement::Read(id)) => {
                let [Value::Integer(amount), Value::Integer(version)] = values[..] else {
                    return Err(Violation(format!("account {id} is {values:?} on the overlay")));
                };
                self.amounts.push(amount.unsigned_abs());
                self.read.push((id, version.unsigned_abs()));
            }
            Some(BankStatement::Total) => {
                ensure!(
                    values == [Value::Integer(TOTAL_AMOUNT.cast_signed())],
                    "the total is {values:?} on the overlay"
                );
            }
            Some(BankStatement::Insert | BankStatement::Debit | BankStatement::Credit) | None => {}
        }
        Ok(())
    }

    pub(super) fn read_total_again(&mut self) {
        self.todo.push_back(BankStatement::Total);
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
