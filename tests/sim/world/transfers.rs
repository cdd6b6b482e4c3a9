//! Transfers between accounts, which are interactive transactions.
//!
//! A client runs its statements on a branch of one replica's data, which may be behind, and computes new amounts from
//! what it reads there. If the cluster committed a transaction for which the accounts have changed since, the sum of all
//! amounts would be wrong. Each transfer also raises the versions of its accounts, so that the order of all transfers
//! and reads can be checked ([`crate::serializability`]).

use d3b::{Rejection, ReplicaId, Statement, StatementResult, Transaction, Value};
use d3b_engine::overlay::StepStamp;

use super::clients::SimRequest;
use super::machine::{Audit, Machine};
use super::oracle::{Violation, demand};
use super::workload::{ACCOUNT, ACCOUNTS, AMOUNT, CHANGE, TOTAL, TRANSFERRED, statement};
use super::world::World;
use crate::rng::Random;
use crate::serializability::{self, RowVersion};

/// An account, as a client reads it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BankAccount {
    pub amount: u64,
    /// How often it was changed.
    pub version: u64,
}

/// An account before the first transfer.
impl Default for BankAccount {
    fn default() -> BankAccount {
        BankAccount { amount: AMOUNT, version: 0 }
    }
}

/// A private copy of a replica's data, on which a client runs a transaction.
pub trait BankBranch {
    /// Runs a statement, which sees a time and random values from a seed.
    ///
    /// # Errors
    /// The statement is refused.
    fn run(&mut self, statement: Statement, moment: StepStamp) -> Result<StatementResult, Rejection>;

    /// What a commit must propose.
    fn into_transaction(self) -> Transaction;
}

/// A transfer that is ready to be committed.
#[derive(Debug, Clone)]
pub struct BankTransfer {
    pub transaction: Transaction,
    /// The accounts that the client has read, with their versions.
    pub read: Vec<RowVersion>,
    pub written: Vec<u64>,
}

impl BankTransfer {
    /// Runs the statements of a transfer between random accounts.
    fn run(
        mut branch: impl BankBranch,
        token: u64,
        clock_ms: u64,
        random: &mut Random,
    ) -> Result<BankTransfer, Violation> {
        let from = random.below(ACCOUNTS);
        let to = (from + random.between(1, ACCOUNTS - 1)) % ACCOUNTS;
        let others = (0..ACCOUNTS).filter(|account| ![from, to].contains(account));
        let looks_around = random.percent(30);
        let accounts: Vec<u64> = [from, to].into_iter().chain(others.filter(|_| looks_around)).collect();
        let mut run = |sql: &str, arguments: &[u64]| {
            let answer =
                branch.run(statement(sql, arguments, None), StepStamp { time_ms: clock_ms, seed: random.word() });
            answer.map_err(|rejection| Violation(format!("{sql} is refused on a branch: {rejection:?}")))
        };
        let mut found = Vec::new();
        for id in &accounts {
            let answer = run(ACCOUNT, &[*id])?;
            let [Value::Integer(amount), Value::Integer(version)] = answer.rows.concat()[..] else {
                return Err(Violation(format!("account {id} is {:?} on a branch", answer.rows)));
            };
            found.push(BankAccount { amount: amount.unsigned_abs(), version: version.unsigned_abs() });
        }
        let amount = token % (found[0].amount + 1);
        run(TRANSFERRED, &[token])?;
        run(CHANGE, &[from, found[0].amount - amount, found[0].version + 1])?;
        run(CHANGE, &[to, found[1].amount + amount, found[1].version + 1])?;
        // Other transfers do not change this answer, so it makes no conflict.
        let total = run(TOTAL, &[])?.rows.concat();
        demand!(total == [Value::Integer(TOTAL_AMOUNT.cast_signed())], "the total is {total:?} on a branch");
        let read = accounts.into_iter().zip(found.iter().map(|account| account.version)).collect();
        Ok(BankTransfer { transaction: branch.into_transaction(), read, written: vec![from, to] })
    }
}

/// The sum of all amounts.
const TOTAL_AMOUNT: u64 = ACCOUNTS * AMOUNT;

impl<M: Machine> World<M> {
    /// Runs the statements of a client's transfer on a branch of a replica's data. Returns false if there is no branch
    /// to be had, because the replica does not have the table yet or hangs.
    pub(super) fn begin_transfer(&mut self, id: ReplicaId, request: &mut SimRequest) -> Result<bool, Violation> {
        let time = self.time;
        let mut random = self.random.fork();
        let node = &self.nodes[&id];
        let Some(process) = node.process.as_ref().filter(|process| !process.paused) else { return Ok(false) };
        let execution = process.driver.status().execution;
        let (Ok(_), Ok(branch)) = (process.machine.accounts(), process.machine.branch(execution)) else {
            return Ok(false);
        };
        request.transfer = Some(BankTransfer::run(branch, request.token, node.now(time).clock_ms, &mut random)?);
        Ok(true)
    }

    /// Reads all accounts of a replica at once, and demands that nothing was lost between them.
    pub(super) fn read_accounts(&self, id: ReplicaId) -> Result<Vec<RowVersion>, Violation> {
        let Some(process) = &self.nodes[&id].process else { return Ok(Vec::new()) };
        // The table may not exist yet.
        let Ok(accounts) = process.machine.accounts() else { return Ok(Vec::new()) };
        let total: u64 = accounts.iter().map(|account| account.amount).sum();
        demand!(total == TOTAL_AMOUNT, "the accounts of {id} hold {total}, and not {TOTAL_AMOUNT}: {accounts:?}");
        Ok((0..).zip(accounts.iter().map(|account| account.version)).collect())
    }

    /// Demands that all transfers and reads of accounts fit into one order. `audit` tells which transfers took effect
    /// although no client knows.
    pub(super) fn check_transfers(&self, audit: &Audit) -> Result<(), Violation> {
        let took_effect = |token: &Option<u64>| token.is_none_or(|token| audit.tokens.contains_key(&token));
        let transfers = self.history.transfers.iter().filter(|(token, _)| took_effect(token));
        let transfers: Vec<_> = transfers.map(|(_, transaction)| transaction.clone()).collect();
        serializability::check(&transfers).map_err(|error| Violation(error.to_string()))
    }
}
