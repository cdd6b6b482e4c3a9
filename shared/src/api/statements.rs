//! Statement statistics, like those of PostgreSQL's `pg_stat_statements`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Maximum number of statements in a [`StatementList`].
pub const STATEMENTS_MAX: u32 = 1_000;

/// Response to `GET /v1/statements`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct StatementList {
    /// In descending order of the sort key.
    pub statements: Vec<StatementStatistics>,
    /// With `cluster=true`, the replicas that are not included because they were unavailable.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unavailable: Vec<u32>,
}

/// The totals of one normalized statement in one database.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct StatementStatistics {
    /// The database name.
    pub db: String,
    /// The SQL text without its values and comments. Truncated if long.
    pub statement: String,
    /// What it has cost.
    #[serde(flatten)]
    pub totals: StatementTotals,
}

/// The sums over all runs of a statement, including those that failed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, derive_more::AddAssign)]
pub struct StatementTotals {
    /// How often it has run.
    pub calls: u64,
    /// Elapsed time in microseconds, without waits for locks and consensus.
    pub time_us: u64,
    /// Table rows and index entries that it has visited.
    pub rows_read: u64,
    /// Rows that it has inserted, updated or deleted, including those of triggers.
    pub rows_written: u64,
}

/// The total by which statements are ranked.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema, derive_more::Display)]
#[serde(rename_all = "kebab-case")]
#[display(rename_all = "kebab-case")]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum StatementOrder {
    /// Total time
    #[default]
    Time,
    /// Number of calls
    Calls,
    /// Total rows read
    RowsRead,
    /// Total rows written
    RowsWritten,
}

impl StatementOrder {
    /// Keeps the `limit` items with the highest totals, in descending order.
    pub fn rank<T>(self, items: &mut Vec<T>, limit: u32, totals: impl Fn(&T) -> StatementTotals) {
        items.sort_by_key(|item| {
            std::cmp::Reverse(match self {
                StatementOrder::Time => totals(item).time_us,
                StatementOrder::Calls => totals(item).calls,
                StatementOrder::RowsRead => totals(item).rows_read,
                StatementOrder::RowsWritten => totals(item).rows_written,
            })
        });
        items.truncate(limit as usize);
    }
}
