//! The TPC-B workload: the default transaction of [pgbench](https://www.postgresql.org/docs/current/pgbench.html).
//!
//! Each statement is a separate request on a Hrana stream, as an ORM with a libsql driver would send it.

use std::io::Write as _;
use std::time::Duration;

use d3b::splitmix64;
use serde::Deserialize;

use super::ledger::{Ledger, Tally};
use super::response::HttpResponse;
use super::work::ResponseVerdict;

const TELLERS_PER_BRANCH: u64 = 10;
const ACCOUNTS_PER_BRANCH: u64 = 100_000;
/// The largest amount that a transaction deposits or withdraws.
const DELTA_MAX: i64 = 5_000;
/// The index of COMMIT among a transaction's statements.
const COMMIT: usize = 6;

/// Statements that create the tables.
pub const TABLES: [&str; 4] = [
    "CREATE TABLE branches(bid INTEGER PRIMARY KEY, bbalance INTEGER, filler TEXT)",
    "CREATE TABLE tellers(tid INTEGER PRIMARY KEY, bid INTEGER, tbalance INTEGER, filler TEXT)",
    "CREATE TABLE accounts(aid INTEGER PRIMARY KEY, bid INTEGER, abalance INTEGER, filler TEXT)",
    "CREATE TABLE history(tid INTEGER, bid INTEGER, aid INTEGER, delta INTEGER, mtime TEXT, filler TEXT)",
];

/// The statement that starts a transaction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum BeginMode {
    /// BEGIN
    #[default]
    Plain,
    /// BEGIN IMMEDIATE
    Immediate,
    /// BEGIN CONCURRENT
    Concurrent,
}

impl BeginMode {
    pub fn sql(self) -> &'static str {
        match self {
            BeginMode::Plain => "BEGIN",
            BeginMode::Immediate => "BEGIN IMMEDIATE",
            BeginMode::Concurrent => "BEGIN CONCURRENT",
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub struct TpcbOptions {
    /// The number of branches.
    pub scale: u64,
    pub begin: BeginMode,
    /// The client's pause between two statements.
    pub think: Duration,
}

/// Returns the statements that insert a branch with its tellers and accounts. Branch IDs start at 1.
pub fn fill(branch: u64) -> [String; 3] {
    let insert = |table: &str, count: u64, filler: &str| {
        let last = branch * count;
        let first = last - count + 1;
        format!(
            "WITH RECURSIVE ids(id) AS (SELECT {first} UNION ALL SELECT id + 1 FROM ids WHERE id < {last}) \
             INSERT INTO {table} SELECT id, {branch}, 0, {filler} FROM ids"
        )
    };
    [
        format!("INSERT INTO branches VALUES({branch}, 0, NULL)"),
        insert("tellers", TELLERS_PER_BRANCH, "NULL"),
        // pgbench pads accounts to 100 bytes.
        insert("accounts", ACCOUNTS_PER_BRANCH, &format!("'{:84}'", "")),
    ]
}

/// Returns a query for the [`Tally`] of account IDs in the history, followed by the numbers of branches, tellers and
/// accounts whose balance is not the sum of their history.
pub fn audit_query() -> String {
    let unbalanced = |table: &str, id: &str, balance: &str| {
        format!(
            "(SELECT count(*) FROM (SELECT 1 FROM (SELECT {id}, {balance} AS amount FROM {table} \
             WHERE {balance} <> 0 UNION ALL SELECT {id}, -delta FROM history) GROUP BY {id} HAVING sum(amount) <> 0))"
        )
    };
    format!(
        "SELECT count(*), coalesce(sum(aid), 0), coalesce(sum(aid * aid % 1000003), 0), {}, {}, {} FROM history",
        unbalanced("branches", "bid", "bbalance"),
        unbalanced("tellers", "tid", "tbalance"),
        unbalanced("accounts", "aid", "abalance"),
    )
}

/// Compares the result of [`audit_query`] with the acknowledged commits, and returns the mismatches.
pub fn audit(ledger: &Ledger, [count, sum, squares, unbalanced @ ..]: [u64; 6]) -> Vec<String> {
    let mut problems = Vec::new();
    let committed = ledger.committed.count;
    let unknown = ledger.committed_unknown;
    if !(committed..=committed + unknown).contains(&count) {
        problems.push(format!(
            "the history has {count} rows, but {committed} commits were acknowledged and {unknown} have an unknown \
             outcome"
        ));
    } else if count == committed && ledger.committed != (Tally { count, sum, squares }) {
        problems.push("the history has different accounts than the acknowledged commits".to_owned());
    }
    for (table, rows) in ["branches", "tellers", "accounts"].into_iter().zip(unbalanced) {
        if rows > 0 {
            problems.push(format!("the balance differs from the history in {rows} of the {table}"));
        }
    }
    problems
}

/// One client's transaction.
#[derive(Debug, Default)]
pub(super) struct Transaction {
    branch: i64,
    teller: i64,
    account: i64,
    delta: i64,
    /// The index of the statement to send.
    step: usize,
    /// Identifies the stream, which exists only on `host`.
    baton: Option<String>,
    host: String,
    /// The verdict to report once the stream of a failed transaction is closed.
    failure: Option<ResponseVerdict>,
}

#[derive(Deserialize)]
struct PipelineResponse {
    baton: Option<String>,
    results: Vec<StreamResult>,
}

#[derive(Deserialize)]
struct StreamResult {
    error: Option<StreamError>,
}

#[derive(Deserialize)]
struct StreamError {
    code: String,
}

impl Transaction {
    pub(super) fn new(scale: u64, random: &mut u64) -> Transaction {
        let mut pick = |count: u64| (splitmix64(random) % count.max(1)).cast_signed();
        Transaction {
            branch: 1 + pick(scale),
            teller: 1 + pick(scale * TELLERS_PER_BRANCH),
            account: 1 + pick(scale * ACCOUNTS_PER_BRANCH),
            delta: pick(2 * DELTA_MAX.unsigned_abs() + 1) - DELTA_MAX,
            ..Transaction::default()
        }
    }

    pub(super) fn account(&self) -> u64 {
        self.account.unsigned_abs()
    }

    /// Whether the request in flight may commit the transaction.
    pub(super) fn is_committing(&self) -> bool {
        self.step == COMMIT
    }

    /// Abandons the stream, so that the next request is BEGIN.
    pub(super) fn restart(&mut self) {
        self.step = 0;
        self.baton = None;
        self.failure = None;
    }

    /// Appends the body of the next request, which goes to `host`.
    pub(super) fn write_body(&mut self, begin: BeginMode, host: &str, body: &mut Vec<u8>) -> std::io::Result<()> {
        if self.host != host {
            self.restart();
            host.clone_into(&mut self.host);
        }
        let Transaction { branch, teller, account, delta, .. } = *self;
        body.extend_from_slice(br#"{"baton":"#);
        d3b::json::write(body, &self.baton);
        if self.failure.is_some() {
            // Closing the stream rolls back.
            return body.write_all(br#","requests":[{"type":"close"}]}"#);
        }
        let statements: [(&str, &[i64]); COMMIT + 1] = [
            (begin.sql(), &[]),
            ("UPDATE accounts SET abalance = abalance + ? WHERE aid = ?", &[delta, account]),
            ("SELECT abalance FROM accounts WHERE aid = ?", &[account]),
            ("UPDATE tellers SET tbalance = tbalance + ? WHERE tid = ?", &[delta, teller]),
            ("UPDATE branches SET bbalance = bbalance + ? WHERE bid = ?", &[delta, branch]),
            (
                "INSERT INTO history(tid, bid, aid, delta, mtime) VALUES(?, ?, ?, ?, CURRENT_TIMESTAMP)",
                &[teller, branch, account, delta],
            ),
            ("COMMIT", &[]),
        ];
        let (sql, args) = statements[self.step];
        write!(body, r#","requests":[{{"type":"execute","stmt":{{"sql":"{sql}","args":["#)?;
        for (index, value) in args.iter().enumerate() {
            write!(body, r#"{}{{"type":"integer","value":"{value}"}}"#, if index > 0 { "," } else { "" })?;
        }
        body.write_all(b"]}}")?;
        body.write_all(if self.is_committing() { br#",{"type":"close"}]}"# } else { b"]}" })
    }

    /// Advances the transaction. [`ResponseVerdict::Done`] means that it has committed.
    pub(super) fn check_response(&mut self, think: Duration, response: &HttpResponse<'_>) -> ResponseVerdict {
        self.baton = None;
        let verdict = self.failure.take().unwrap_or_else(|| self.read_response(think, response));
        match verdict {
            ResponseVerdict::Continue(_) => self.step += 1,
            _ if self.baton.is_some() && !self.is_committing() => {
                self.failure = Some(verdict);
                return ResponseVerdict::Continue(Duration::ZERO);
            }
            ResponseVerdict::Refused => self.restart(),
            _ => {}
        }
        verdict
    }

    fn read_response(&mut self, think: Duration, response: &HttpResponse<'_>) -> ResponseVerdict {
        let unavailable = if self.is_committing() { ResponseVerdict::Unknown } else { ResponseVerdict::Refused };
        let PipelineResponse { baton, results } = match (response.status, serde_json::from_slice(response.body)) {
            (200, Ok(pipeline)) => pipeline,
            (429 | 503 | 504, _) => return unavailable,
            _ => return ResponseVerdict::unexpected("tpcb", response),
        };
        self.baton = baton;
        let Some(StreamResult { error }) = results.first() else {
            return ResponseVerdict::unexpected("tpcb", response);
        };
        match error.as_ref().map(|error| error.code.as_str()) {
            None if self.is_committing() => ResponseVerdict::Done(1),
            None => ResponseVerdict::Continue(think),
            Some(code) if code.starts_with("SQLITE_BUSY") => ResponseVerdict::Conflict,
            Some("NO_QUORUM" | "NOT_READY" | "OUTCOME_UNKNOWN" | "TRANSACTION_TIMEOUT") => unavailable,
            Some(_) => ResponseVerdict::unexpected("tpcb", response),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_finds_lost_extra_and_swapped_commits() {
        let mut ledger = Ledger { committed_unknown: 1, ..Ledger::default() };
        ledger.committed.add(3);
        for (found, problems) in [
            ([1, 3, 9, 0, 0, 0], 0),
            ([2, 7, 25, 0, 0, 0], 0),
            ([0, 0, 0, 0, 0, 0], 1),
            ([3, 9, 27, 0, 0, 0], 1),
            ([1, 4, 16, 0, 0, 0], 1),
        ] {
            assert_eq!(audit(&ledger, found).len(), problems, "{found:?}");
        }
    }
}
