//! Runs statements in order, each exactly once, while replicas fail.
//!
//! | Statement | After a failure |
//! |---|---|
//! | A read | It is repeated, unless the program has seen a row |
//! | An autocommit write | It is repeated with the same idempotency key |
//! | `COMMIT` | It is repeated; the transaction ID is its idempotency key |
//! | Anything else in a transaction | The transaction is replayed on another replica. If a result differs from what the program has seen, the transaction can only be rolled back |

use std::cell::RefCell;
use std::io::{BufRead, Cursor};
use std::time::{Duration, Instant};

use d3b::backoff::Backoff;
use d3b::functions::{CallValue, Functions};
use d3b::session::{Action, Nesting};
use d3b::sql::Sql;
use d3b::{ApiError, Code, Counters, Digest, IdempotencyKey, Retry};
use libsqlite3_sys as ffi;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::cluster::{Cluster, Delivery, RESPONSE_TIMEOUT, new_key};
use super::rows::{Column, Failure, Poll, Rows, read_line};
use crate::error::{Error, Result};

/// How long a statement is retried after its first failure.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// A transaction whose requests exceed this many bytes cannot be replayed.
const JOURNAL_BYTES_MAX: usize = 16 << 20;

/// A Hrana `Stmt`.
#[derive(Serialize)]
pub(crate) struct Stmt<'a> {
    pub sql: &'a Sql,
    pub args: &'a [CallValue],
    #[serde(skip_serializing_if = "Option::is_none")]
    pub functions: Option<Functions>,
}

impl<'a> Stmt<'a> {
    pub fn new(sql: &'a Sql) -> Stmt<'a> {
        Stmt { sql, args: &[], functions: None }
    }
}

/// A Hrana `DescribeResult`.
#[derive(Default, Deserialize)]
pub(crate) struct Description {
    pub cols: Vec<Column>,
    pub is_explain: bool,
    pub is_readonly: bool,
}

/// The first line of a cursor's response.
#[derive(Clone, Deserialize)]
struct State {
    baton: Option<String>,
    is_autocommit: bool,
    counters: Counters,
}

struct Reply {
    state: State,
    /// Identifies a result in a transaction.
    digest: Option<Digest>,
    outcome: Result<Rows, Failure>,
}

struct Transaction {
    /// The state before it started.
    origin: State,
    /// The process that started it.
    process: u32,
    /// Tells which statement commits it. The rest of the session is in the baton.
    nesting: Nesting,
    has_written: bool,
    /// Each statement as JSON, with the digest of its result. `None` if it must not be replayed.
    journal: Option<Vec<(String, Option<Digest>)>>,
    journal_bytes: usize,
    /// Set if it was lost and could not be replayed. Every statement except `ROLLBACK` fails with this.
    failure: Option<Error>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Autocommit,
    InTransaction,
    Commit,
    Rollback,
}

/// What to do about a failure.
#[derive(Debug, PartialEq, Eq)]
enum Recovery {
    None,
    Repeat,
    Replay,
}

impl Recovery {
    fn after(failure: &Failure, kind: Kind) -> Recovery {
        let code = match failure {
            Failure::Server(error) => error.code,
            Failure::Transport(_) if kind == Kind::InTransaction => return Recovery::Replay,
            Failure::Transport(_) => return Recovery::Repeat,
            Failure::Calls(_) | Failure::Local(_) => return Recovery::None,
        };
        match code {
            Code::TransactionNotFound if kind != Kind::Autocommit => Recovery::Replay,
            // It would be just as slow or full elsewhere.
            Code::RequestTimeout | Code::DiskFull => Recovery::None,
            _ if code.retry() == Retry::Never => Recovery::None,
            _ if kind == Kind::InTransaction && code != Code::Overloaded => Recovery::Replay,
            _ => Recovery::Repeat,
        }
    }
}

/// The equivalent of an SQLite connection. Callbacks may use it while it waits, so no borrow is held across a request.
pub(crate) struct Stream {
    pub cluster: Cluster,
    state: RefCell<State>,
    transaction: RefCell<Option<Transaction>>,
}

impl Stream {
    pub fn new(cluster: Cluster) -> Stream {
        let state = State { baton: None, is_autocommit: true, counters: Counters::default() };
        Stream { cluster, state: RefCell::new(state), transaction: RefCell::new(None) }
    }

    pub fn is_autocommit(&self) -> bool {
        self.transaction.borrow().is_none()
    }

    /// Whether a transaction is open and may have changed the database.
    pub fn has_written(&self) -> bool {
        self.transaction.borrow().as_ref().is_some_and(|transaction| transaction.has_written)
    }

    pub fn counters(&self) -> Counters {
        self.state.borrow().counters
    }

    /// Runs a statement.
    pub fn execute(&self, stmt: &Stmt<'_>, poll: Poll<'_>) -> Result<Rows, Failure> {
        let is_autocommit = self.is_autocommit() && stmt.sql.info().control().is_none();
        let outcome = self.run(stmt, poll);
        // The server leaves it to us to commit a write that needed a transaction, because only that is safe to repeat.
        if is_autocommit
            && !self.is_autocommit()
            && let Err(failure) = self.run(&Stmt::new(&"COMMIT".into()), poll)
        {
            self.abandon();
            return Err(failure);
        }
        outcome
    }

    /// Describes a statement without running it.
    pub fn describe(&self, sql: &str) -> Result<Description, Failure> {
        let body = json!({"baton": self.state.borrow().baton, "requests": [{"type": "describe", "sql": sql}]});
        let request = self.cluster.hrana("pipeline", body.to_string(), None);
        let response = self.cluster.send(request, Delivery { may_repeat: true, is_slow: false })?;
        let response: serde_json::Value = response.json()?;
        let result = &response["results"][0];
        Description::deserialize(&result["response"]["result"]).map_err(|_| Failure::decode(result["error"].clone()))
    }

    /// Ends the transaction without waiting for an unavailable cluster.
    pub fn abandon(&self) {
        if self.transaction.borrow().as_ref().is_some_and(|transaction| transaction.process == std::process::id()) {
            self.rewind();
        }
        if let Some(transaction) = self.transaction.take() {
            self.state.replace(transaction.origin);
        }
    }

    /// Returns to the state before the transaction. If the server does not hear of it, the transaction times out there.
    fn rewind(&self) {
        let Some(origin) = self.transaction.borrow().as_ref().map(|it| it.origin.clone()) else { return };
        let State { baton, is_autocommit: false, .. } = self.state.replace(origin) else { return };
        let body = json!({"baton": baton, "requests": [{"type": "close"}]}).to_string();
        let request = self.cluster.hrana("pipeline", body, None).once();
        let _ = self.cluster.send(request, Delivery { may_repeat: true, is_slow: false });
    }

    fn kind_of(&self, sql: &Sql) -> Kind {
        let Some(transaction) = &*self.transaction.borrow() else { return Kind::Autocommit };
        match sql.info().control().map(|control| transaction.nesting.route(control)) {
            Some(Ok(Action::Commit)) => Kind::Commit,
            Some(Ok(Action::Rollback)) => Kind::Rollback,
            _ => Kind::InTransaction,
        }
    }

    /// Returns the error that keeps the open transaction from continuing.
    fn transaction_failure(&self) -> Option<Error> {
        let transaction = self.transaction.borrow();
        let transaction = transaction.as_ref()?;
        if transaction.process != std::process::id() {
            let message = "the transaction began before a fork, and belongs to the parent process; roll it back";
            return Some(Error::d3b(ffi::SQLITE_MISUSE, message));
        }
        transaction.failure.clone()
    }

    fn run(&self, stmt: &Stmt<'_>, poll: Poll<'_>) -> Result<Rows, Failure> {
        let kind = self.kind_of(stmt.sql);
        match self.transaction_failure() {
            Some(_) if kind == Kind::Rollback => {
                self.abandon();
                return Ok(Rows::default());
            }
            Some(error) => return Err(Failure::Local(error)),
            None => {}
        }
        let json = serde_json::to_string(stmt).expect("a statement serializes to JSON");
        let key = (kind == Kind::Autocommit && stmt.sql.info().may_write()).then(new_key);
        let started = Instant::now();
        let mut deadline = None;
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let mut must_replay = false;
        loop {
            let can_replay = self.transaction.borrow().as_ref().is_none_or(|it| it.journal.is_some());
            let is_slow = !can_replay || started.elapsed() >= RESPONSE_TIMEOUT;
            let replayed = if must_replay { self.replay(is_slow) } else { Ok(()) };
            must_replay = replayed.is_err();
            let attempted = if must_replay { Kind::InTransaction } else { kind };
            let failure = match replayed.and_then(|()| self.attempt(&json, key.as_ref(), kind, is_slow, poll)) {
                Ok(reply) => return self.accept(stmt.sql, kind, json, reply),
                Err(failure) => failure,
            };
            let recovery = Recovery::after(&failure, attempted);
            let is_later_round = stmt.functions.as_ref().is_some_and(|functions| functions.context.is_some());
            if kind == Kind::Autocommit && is_later_round && recovery != Recovery::None {
                // The rounds share a hidden transaction, which has not committed. The caller starts over.
                self.cluster.rotate();
                let detail = Error::from(failure).message;
                return Err(Failure::Server(Box::new(ApiError::new(Code::TransactionNotFound, detail))));
            }
            must_replay |= recovery == Recovery::Replay;
            if must_replay && !self.has_written() && kind == Kind::Commit {
                self.abandon();
                return Ok(Rows::default());
            }
            let is_late = Instant::now() >= *deadline.get_or_insert_with(|| Instant::now() + RETRY_TIMEOUT);
            if recovery == Recovery::None || is_late {
                return Err(self.give_up(failure, kind, must_replay));
            }
            self.cluster.rotate();
            std::thread::sleep(backoff.next_delay());
        }
    }

    /// Sends a statement. A reply is final: it may hold an SQL error, but nothing that [`Recovery`] handles.
    fn attempt(
        &self,
        json: &str,
        key: Option<&IdempotencyKey>,
        kind: Kind,
        is_slow: bool,
        poll: Poll<'_>,
    ) -> Result<Reply, Failure> {
        let baton = json!(self.state.borrow().baton);
        let body = format!(r#"{{"baton":{baton},"batch":{{"steps":[{{"stmt":{json}}}]}}}}"#);
        let delivery = Delivery { may_repeat: kind != Kind::InTransaction, is_slow };
        let sent = self.cluster.send(self.cluster.hrana("cursor", body, key), delivery);
        let mut response = sent.map_err(|error| match Failure::from(error) {
            // Only one replica was tried.
            Failure::Local(error) if !delivery.may_repeat => Failure::Transport(error),
            failure => failure,
        })?;
        let mut digest = None;
        let (state, body): (State, Box<dyn BufRead>) = if response.header("content-length").is_some() {
            let mut body = Cursor::new(response.read_all()?);
            let state: State = read_line(&mut body, poll)?;
            digest = (!state.is_autocommit).then(|| Digest::of(&body.get_ref()[body.position() as usize..]));
            (state, Box::new(body))
        } else {
            let mut body = self.cluster.spool(response).map_err(|error| Failure::Local(Error::io(error)))?;
            (read_line(&mut body, &|| false)?, body)
        };
        match Rows::open(body, poll) {
            Err(failure) if Recovery::after(&failure, kind) != Recovery::None => Err(failure),
            outcome => Ok(Reply { state, digest, outcome }),
        }
    }

    /// Moves to the state after a statement.
    fn accept(&self, sql: &Sql, kind: Kind, json: String, reply: Reply) -> Result<Rows, Failure> {
        let Reply { state, digest, outcome } = reply;
        let is_autocommit = state.is_autocommit;
        let origin = self.state.replace(state);
        let mut transaction = self.transaction.borrow_mut();
        if is_autocommit {
            *transaction = None;
            return outcome;
        }
        let transaction = transaction.get_or_insert_with(|| Transaction {
            origin,
            process: std::process::id(),
            nesting: if sql.info().is_savepoint() { Nesting::Autocommit } else { Nesting::Begun },
            has_written: false,
            journal: Some(Vec::new()),
            journal_bytes: 0,
            failure: None,
        });
        if let Some(control) = sql.info().control().filter(|_| outcome.is_ok()) {
            transaction.nesting.follow(control);
        }
        let has_run = match &outcome {
            Err(Failure::Server(error)) => !matches!(error.code, Code::Busy | Code::RequestTimeout),
            Err(Failure::Calls(_)) => false,
            Ok(_) | Err(_) => true,
        };
        if has_run {
            transaction.has_written |= sql.info().may_write();
            transaction.journal_bytes += json.len();
            transaction.journal.take_if(|_| transaction.journal_bytes > JOURNAL_BYTES_MAX);
        }
        // Replaying a failed COMMIT could make it succeed.
        let is_failed_commit = outcome.is_err() && kind == Kind::Commit;
        if let Some(journal) = transaction.journal.as_mut().filter(|_| has_run && !is_failed_commit) {
            journal.push((json, digest));
        }
        outcome
    }

    /// Repeats the transaction's statements in a new one.
    fn replay(&self, is_slow: bool) -> Result<(), Failure> {
        self.rewind();
        let lost = |cause| {
            let message =
                format!("the transaction was lost with its replica or timed out, and {cause}; roll back and retry");
            Failure::Local(Error::d3b(ffi::SQLITE_BUSY_SNAPSHOT, message))
        };
        let journal = self.transaction.borrow().as_ref().and_then(|transaction| transaction.journal.clone());
        for (index, (json, digest)) in journal.ok_or_else(|| lost("cannot be replayed"))?.iter().enumerate() {
            // The key keeps the server from committing an autocommit write.
            let (key, kind) =
                if index == 0 { (Some(new_key()), Kind::Autocommit) } else { (None, Kind::InTransaction) };
            let reply = self.attempt(json, key.as_ref(), kind, is_slow, &|| false)?;
            self.state.replace(reply.state);
            if reply.digest.is_none() || reply.digest != *digest {
                return Err(lost("its results have changed since"));
            }
        }
        Ok(())
    }

    /// Leaves the transaction in a state where nothing can take effect twice, or after being reported as failed.
    fn give_up(&self, failure: Failure, kind: Kind, is_lost: bool) -> Failure {
        if is_lost {
            self.rewind();
        }
        let mut transaction = self.transaction.borrow_mut();
        match transaction.as_mut() {
            Some(transaction) if is_lost => Failure::Local(transaction.failure.insert(failure.into()).clone()),
            Some(transaction) if kind == Kind::Commit => {
                transaction.journal = None;
                let Error { code, message } = failure.into();
                Failure::Local(Error::new(code, format!("{message}; the transaction may or may not have committed")))
            }
            _ => failure,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the table at the top of this file.
    #[test]
    fn recovery_never_runs_a_statement_twice_in_one_transaction() {
        let server = |code| Failure::Server(Box::new(ApiError::new(code, "")));
        let lost = || Failure::Transport(Error::io("connection reset"));
        for (failure, kind, expected) in [
            (lost(), Kind::Autocommit, Recovery::Repeat),
            (lost(), Kind::Commit, Recovery::Repeat),
            (lost(), Kind::InTransaction, Recovery::Replay),
            (server(Code::OutcomeUnknown), Kind::Commit, Recovery::Repeat),
            (server(Code::NotReady), Kind::InTransaction, Recovery::Replay),
            (server(Code::Overloaded), Kind::InTransaction, Recovery::Repeat),
            (server(Code::TransactionNotFound), Kind::Commit, Recovery::Replay),
            (server(Code::TransactionNotFound), Kind::Autocommit, Recovery::None),
            (server(Code::Constraint), Kind::InTransaction, Recovery::None),
            (server(Code::DiskFull), Kind::Autocommit, Recovery::None),
        ] {
            assert_eq!(Recovery::after(&failure, kind), expected, "{kind:?}: {:?}", Error::from(failure));
        }
    }
}
