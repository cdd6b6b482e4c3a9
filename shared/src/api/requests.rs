//! Running statements and open transactions.

use std::cmp::Reverse;
use std::collections::HashMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The maximum length of a [`RequestList`].
pub const REQUESTS_MAX: usize = 1_000;

/// Response to `GET /v1/requests`: the statements and transactions in progress on the responding replica, except reads that take only
/// microseconds.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RequestList {
    /// Oldest first.
    pub requests: Vec<RunningRequest>,
    /// How many more there are. A list has at most 1,000, and omits those of the busiest clients first.
    #[serde(default)]
    pub omitted: u64,
    /// With `cluster=true`, the replicas that are not included because they were unavailable.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unavailable: Vec<u32>,
}

impl RequestList {
    /// Keeps up to [`REQUESTS_MAX`] requests. Each account and database takes turns, starting with its lock holders and running work.
    #[must_use]
    pub fn new(mut requests: Vec<RunningRequest>) -> RequestList {
        requests.sort_by_key(|it| (!it.holds_lock, it.state != WaitState::Running, Reverse(it.age_ms)));
        let mut turns = HashMap::<_, usize>::new();
        let with_turn = |request: RunningRequest| {
            let turn = turns.entry((request.account.clone(), request.db.clone())).or_default();
            *turn += 1;
            (*turn, request)
        };
        let mut ranked: Vec<_> = requests.into_iter().map(with_turn).collect();
        ranked.sort_by_key(|(turn, _)| *turn);
        let omitted = ranked.len().saturating_sub(REQUESTS_MAX) as u64;
        let mut requests: Vec<_> = ranked.into_iter().take(REQUESTS_MAX).map(|(_, request)| request).collect();
        requests.sort_by_key(|it| Reverse(it.age_ms));
        RequestList { requests, omitted, unavailable: Vec::new() }
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_client_hides_neither_others_nor_its_lock_holder() {
        let request = |db: &str, age_ms, holds_lock| RunningRequest {
            id: String::new(),
            account: None,
            db: db.to_owned(),
            since: String::new(),
            age_ms,
            cpu_us: None,
            kind: RequestKind::Transaction,
            state: WaitState::Idle,
            holds_lock,
            statement: String::new(),
        };
        let youngest = [request("noisy", 1, true), request("quiet", 0, false)];
        let flood = (2..2_000).map(|age_ms| request("noisy", age_ms, false));
        let list = RequestList::new(flood.chain(youngest.clone()).collect());
        assert_eq!((list.requests[0].age_ms, list.omitted), (1_999, 1_000));
        assert_eq!(list.requests[REQUESTS_MAX - 2..], youngest);
    }
}
