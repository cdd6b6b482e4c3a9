//! Statements and their results, alone and as the steps of an interactive transaction.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::sql::Sql;
use crate::values::functions::StepFunctions;
use crate::{RowUsage, Slot, TimeZone, Value};

/// The arguments of one statement.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Arguments {
    /// Bound to `?1`, `?2`, ... in order.
    Positional(Vec<Value>),
    /// Bound by name. The name includes its prefix (`:`, `@` or `$`).
    Named(Vec<(String, Value)>),
}

impl Default for Arguments {
    fn default() -> Self {
        Arguments::Positional(Vec::new())
    }
}

/// An assertion about a statement in a batch. If it fails, the whole batch is rolled back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expectation {
    /// The statement changes exactly this many rows.
    RowsAffected(u64),
    /// The statement returns exactly this many rows.
    RowsReturned(u64),
}

/// One SQL statement.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Statement {
    /// The text of exactly one statement.
    pub sql: Sql,
    /// Values for the statement's parameters.
    pub arguments: Arguments,
    /// An optional assertion about the result.
    pub expect: Option<Expectation>,
    /// The client's time zone. Without one, a statement has that of its transaction's first step, or else the database's.
    pub time_zone: Option<TimeZone>,
}

impl Statement {
    /// Creates a statement without arguments or an expectation.
    pub fn new(sql: impl Into<Sql>) -> Statement {
        Statement { sql: sql.into(), arguments: Arguments::default(), expect: None, time_zone: None }
    }

    /// Returns the combined size of the SQL text, arguments and time zone, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        let size = |value: &Value| value.as_ref().size();
        self.sql.len()
            + self.time_zone.as_ref().map_or(0, |zone| zone.as_bytes().len())
            + match &self.arguments {
                Arguments::Positional(values) => values.iter().map(size).sum::<usize>(),
                Arguments::Named(values) => values.iter().map(|(name, value)| name.len() + size(value)).sum(),
            }
    }

    /// Returns the approximate memory size of the statement in a batch or transaction, in bytes.
    #[must_use]
    pub fn memory_size(&self) -> usize {
        let overhead = match &self.arguments {
            Arguments::Positional(values) => size_of_val(&values[..]),
            Arguments::Named(values) => size_of_val(&values[..]),
        };
        self.size() + overhead + size_of::<TransactionStep>()
    }
}

/// Per-connection state behind the SQLite functions of the same names.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct Counters {
    /// The rowid of the last `INSERT`, or 0.
    pub last_insert_rowid: i64,
    /// Rows changed by the last `INSERT`, `UPDATE` or `DELETE`.
    pub changes: i64,
    /// Rows changed by all statements, including triggers.
    pub total_changes: i64,
}

impl Counters {
    /// Returns the counters after an autocommit statement whose commit has failed. SQLite does not count its own rows.
    #[must_use]
    pub fn uncommitted(self) -> Counters {
        Counters { changes: 0, total_changes: self.total_changes.wrapping_sub(self.changes), ..self }
    }
}

/// The result of one statement.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct StatementResult {
    /// Column names in order, possibly with duplicates. Empty if the statement returns no rows.
    pub columns: Vec<String>,
    /// The declared type of each column, or "".
    pub types: Vec<String>,
    /// The rows of a `RETURNING` clause, or of a read in a batch.
    pub rows: Vec<Vec<Value>>,
    /// Rows inserted, updated or deleted, excluding triggers, as counted by `sqlite3_changes64`.
    pub rows_affected: u64,
    /// The connection's counters after the statement.
    pub counters: Counters,
    /// What this run of the statement has cost. It is neither stored nor compared, so it is zero in the response to a retry.
    #[serde(skip)]
    pub usage: RowUsage,
}

impl PartialEq for StatementResult {
    fn eq(&self, other: &StatementResult) -> bool {
        let StatementResult { columns, types, rows, rows_affected, counters, usage: _ } = self;
        (columns, types, rows, rows_affected, counters)
            == (&other.columns, &other.types, &other.rows, &other.rows_affected, &other.counters)
    }
}

/// The parts of a result that the client received. Other parts may change before the commit without causing a conflict.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResultParts {
    /// The rows and their column names.
    pub rows: bool,
    /// The column names and types, the number of changed rows, and the last rowid.
    pub summary: bool,
}

impl ResultParts {
    /// The client receives the full result.
    pub const ALL: ResultParts = ResultParts { rows: true, summary: true };
    /// The client receives only success or the error.
    pub const NOTHING: ResultParts = ResultParts { rows: false, summary: false };
}

/// A digest of the result that a client saw for one statement in a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResultDigest(pub [u8; 16]);

/// How a statement in a transaction chose rowids for a table. Without a rule, the choice was SQLite's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RowidRule {
    /// SQLite chose them, but rowids below `first` were reserved.
    AtLeast {
        /// The table name, as declared.
        table: String,
        /// The first unreserved rowid.
        first: i64,
    },
    /// The table's next new rows got these rowids. If one of them is in use at commit, the transaction conflicts.
    Pinned {
        /// The table name, as declared.
        table: String,
        /// In insertion order.
        rowids: Range<i64>,
    },
}

impl RowidRule {
    /// Returns the approximate memory size, in bytes.
    #[must_use]
    pub fn memory_size(&self) -> usize {
        let (RowidRule::AtLeast { table, .. } | RowidRule::Pinned { table, .. }) = self;
        size_of::<RowidRule>() + table.len()
    }
}

/// One statement of a [`Transaction`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TransactionStep {
    /// The statement. It has no expectation.
    pub statement: Statement,
    /// The log time the statement observed, in milliseconds since the Unix epoch. If the commit's log time is earlier,
    /// that is used instead.
    pub time_ms: u64,
    /// The seed for the statement's random values.
    pub seed: u64,
    /// Whether the statement is read-only.
    pub reads: bool,
    /// Whether the client received an error.
    pub failed: bool,
    /// How the statement chose its rowids.
    pub rowids: Vec<RowidRule>,
    /// The parts of the result that the client received.
    pub shown: ResultParts,
    /// The digest of what the client received.
    pub result_digest: ResultDigest,
    /// The client's functions, with the results that the statement used.
    pub functions: Option<Box<StepFunctions>>,
}

impl TransactionStep {
    /// Returns its approximate memory size, in bytes.
    #[must_use]
    pub fn memory_size(&self) -> usize {
        Self::request_bytes(&self.statement, self.functions.as_deref()) + self.rowid_bytes()
    }

    /// Returns the part of [`TransactionStep::memory_size`] that is known before the statement runs.
    #[must_use]
    pub fn request_bytes(statement: &Statement, functions: Option<&StepFunctions>) -> usize {
        statement.memory_size() + functions.map_or(0, StepFunctions::memory_size)
    }

    /// Returns the approximate memory size of its rowid rules, in bytes.
    #[must_use]
    pub fn rowid_bytes(&self) -> usize {
        self.rowids.iter().map(RowidRule::memory_size).sum()
    }
}

/// An interactive transaction submitted for commit.
///
/// The client ran it on a private overlay of the database. Every replica re-executes the steps at this operation's
/// slot. If any result differs from what the client saw, the transaction fails with `conflict` and has no effect.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Transaction {
    /// The slot the overlay was based on.
    pub began: Slot,
    /// Whether SQLite enforces foreign keys.
    pub foreign_keys: bool,
    /// The connection's counters when the transaction started.
    pub counters: Counters,
    /// The statements the client ran. Empty for an abandoned transaction, which is rejected so that an earlier request
    /// with the same key cannot take effect later.
    pub steps: Vec<TransactionStep>,
}

impl Transaction {
    /// The time zone of the first statement. The others need not repeat it.
    #[must_use]
    pub fn time_zone(&self) -> Option<&TimeZone> {
        self.steps.first()?.statement.time_zone.as_ref()
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn overhead_is_as_documented_in_the_http_manual() {
        assert_eq!(size_of::<super::TransactionStep>().next_multiple_of(20), 180);
    }
}
