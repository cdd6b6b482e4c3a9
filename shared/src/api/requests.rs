//! Running statements and open transactions.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Response to `GET /v1/requests`: the statements and transactions in progress on the responding replica, except reads that take only
/// microseconds.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RequestList {
    /// Oldest first.
    pub requests: Vec<RunningRequest>,
    /// With `cluster=true`, the replicas that are not included because they did not respond.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unavailable: Vec<u32>,
}

/// A statement, transaction or other operation in progress on a replica.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RunningRequest {
    /// The ID of the request that started it, as shown in the `D3b-Request-Id` response header and the server log. A write that
    /// has outlived its request has the ID `REPLICA-slot-SLOT`.
    pub id: String,
    /// The account that sent the request, or `(operator)` for the local system administrator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
    /// The database name.
    pub db: String,
    /// Start time, RFC 3339 with milliseconds.
    pub since: String,
    /// The time since then, in milliseconds.
    pub age_ms: u64,
    /// The CPU time of a read's request, a transaction or a running write so far, in microseconds. Null for anything else.
    pub cpu_us: Option<u64>,
    /// What it is.
    pub kind: RequestKind,
    /// What it is doing.
    pub state: WaitState,
    /// Whether it is a transaction that holds its database's write lock or a predicate lock.
    pub holds_lock: bool,
    /// The SQL text, or a description of a non-SQL operation. For a transaction, its latest statement. Truncated if long.
    pub statement: String,
}

/// The kind of a [`RunningRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum RequestKind {
    /// A read outside a transaction.
    Read,
    /// An operation for the log, including a commit.
    Write,
    /// An open transaction that this replica hosts.
    Transaction,
    /// A request to run a statement in a transaction, which is listed separately.
    Statement,
}

/// The state of a [`RunningRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum WaitState {
    /// Waiting for a permit, a read index or earlier writes.
    Queued,
    /// Waiting for a lock that another transaction holds.
    LockWait,
    /// Running, or paused because its client has had its share of CPU time.
    Running,
    /// A transaction that is waiting for its client.
    Idle,
    /// Waiting to be chosen and applied.
    Committing,
    /// A statement whose state is that of its transaction.
    InTransaction,
}

/// Response to `DELETE /v1/requests/{id}`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Cancelled {
    /// The ID of the cancelled request.
    pub cancelled: String,
}
