//! Runs statements in order, each exactly once, while replicas fail.
//!
//! | Statement | After a failure |
//! |---|---|
//! | A read | It is repeated, unless the program has seen a row |
//! | An autocommit write | It is repeated with the same idempotency key |
//! | `COMMIT` | It is repeated; the transaction ID is its idempotency key |
//! | Anything else in a transaction | It is repeated with the same key, and its host repeats the response. If that was too large to keep, or without the host, the transaction is replayed. If a result differs from what the program has seen, it can only be rolled back |
//!
//! A deferred `BEGIN` and the settings before it travel with the next statement, and [`Inserts`] before the next one.
//!
//! Once an attempt of a write or `COMMIT` is in doubt, a refusal of the next one is never reported as such.

use std::cell::{Cell, RefCell};
use std::io::{BufRead, Cursor};
use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::backoff::Backoff;
use d3b::client::Response;
use d3b::functions::{CallValue, Functions};
use d3b::session::{Action, Flag, KEEP_ALIVE_HEADER, Nesting, Session, Setting, Settings, StreamState};
use d3b::sql::{Sql, StatementInfo, TransactionControl, TransactionMode};
use d3b::{ApiError, Code, Counters, Digest, Effect, IdempotencyKey, Reason, Retry};
use libsqlite3_sys as ffi;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::cluster::{Cluster, new_key};
use super::inserts::Inserts;
use super::rows::{Column, Failure, Poll, Rows, check_complete, read_line};
use crate::error::{Error, Result};
use crate::local::time_zone;

/// How long a statement is retried after its first failure, by [`Stream::retry_clock`].
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// How long after a lost response its transaction may still hold the write lock, with a margin.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(10);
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

/// A cursor request, except for its baton.
#[derive(Clone)]
struct Request {
    settings: Settings,
    /// Whether a deferred `BEGIN` precedes the statement.
    begins: bool,
    /// A [`Stmt`] in JSON.
    stmt: String,
    time_zone: Arc<str>,
}

impl Request {
    fn new(stmt: &Stmt<'_>, time_zone: Arc<str>) -> Request {
        let stmt = serde_json::to_string(stmt).expect("a statement serializes to JSON");
        Request { settings: Settings::default(), begins: false, stmt, time_zone }
    }

    fn body(&self, baton: Option<&str>) -> String {
        let Request { settings, begins, stmt, time_zone } = self;
        let assignments = Some(settings.assignments().join(";")).filter(|it| !it.is_empty());
        let (baton, settings) = (json!(baton), json!(assignments));
        let state = format!(r#""baton":{baton},"settings":{settings},"begin":{begins},"time_zone":"{time_zone}""#);
        format!(r#"{{{state},"batch":{{"steps":[{{"stmt":{stmt}}}]}}}}"#)
    }
}

/// A Hrana `DescribeResult`.
#[derive(Default, Deserialize)]
pub(crate) struct Description {
    pub cols: Vec<Column>,
    pub is_explain: bool,
    pub is_readonly: bool,
}

struct Reply {
    state: StreamState,
    /// Identifies a result in a transaction.
    digest: Option<Digest>,
    outcome: Result<Rows, Failure>,
}

fn changed_setting(sql: &Sql) -> Option<Setting> {
    Setting::of(sql.info()).filter(|_| sql.info().pragma().is_some_and(|pragma| pragma.value.is_some()))
}

#[derive(Default)]
struct Transaction {
    /// The state before it started.
    origin: StreamState,
    /// The settings that have changed since, and that outlast it.
    settings: Settings,
    /// The process that started it.
    process: u32,
    /// Determines which statement commits it. The rest of the session is in the baton.
    nesting: Nesting,
    has_written: bool,
    /// Each request, with the digest of its result if the program has seen one. `None` if it must not be replayed.
    journal: Option<Vec<(Request, Option<Digest>)>>,
    journal_bytes: usize,
    /// Set if it was lost and could not be replayed. Every statement except `ROLLBACK` fails with this.
    failure: Option<Error>,
    /// Whether a `COMMIT` has failed with an unknown outcome.
    is_in_doubt: bool,
    /// The last statement, if its further runs cannot fail.
    inserts: Option<Inserts>,
}

impl Transaction {
    fn new(origin: StreamState, nesting: Nesting) -> Transaction {
        // The rounds of an autocommit statement precede its transaction.
        let origin = StreamState { transaction: None, ..origin };
        let process = std::process::id();
        Transaction { origin, process, nesting, journal: Some(Vec::new()), ..Transaction::default() }
    }

    fn record(&mut self, request: Request, digest: Option<Digest>) {
        self.journal_bytes += request.stmt.len() + size_of::<Request>();
        self.journal.take_if(|_| self.journal_bytes > JOURNAL_BYTES_MAX);
        if let Some(journal) = &mut self.journal {
            journal.push((request, digest));
        }
    }
}

/// A statement, over all of its attempts.
struct Call<'a> {
    request: &'a Request,
    kind: Kind,
    /// Set unless the statement is an autocommit read.
    key: Option<IdempotencyKey>,
    /// Whether a lost attempt leaves the database's state in doubt. No later `COMMIT` covers a statement whose response was lost.
    may_commit: bool,
    /// Whether an attempt may have changed the database.
    is_in_doubt: bool,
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

impl Call<'_> {
    fn recovery(&self, failure: &Failure) -> Recovery {
        let error = match failure {
            Failure::Server(error) => error,
            Failure::Transport(_) => return Recovery::Repeat,
            Failure::Calls(_) | Failure::Local(_) => return Recovery::None,
        };
        match error.code {
            _ if error.reason == Some(Reason::OutOfSequence) => Recovery::Replay,
            Code::TransactionNotFound if self.kind != Kind::Autocommit => Recovery::Replay,
            _ if self.is_in_doubt && error.is_transient() => Recovery::Repeat,
            // It would be just as slow or full elsewhere.
            Code::RequestTimeout | Code::DiskFull => Recovery::None,
            code if code.retry() == Retry::Never => Recovery::None,
            code if self.kind == Kind::InTransaction && code != Code::Overloaded => Recovery::Replay,
            _ => Recovery::Repeat,
        }
    }

    /// Records what a failed attempt says about all attempts so far.
    fn note(&mut self, failure: &Failure) {
        self.is_in_doubt = self.may_commit
            && match failure {
                // Even if the outcome is permanently lost, the program must be able to end its transaction.
                Failure::Server(error) if error.settled && self.kind == Kind::Rollback => false,
                Failure::Server(error) => error.effect == Effect::Unknown || self.is_in_doubt && error.is_refusal(),
                Failure::Transport(_) => true,
                Failure::Local(_) => self.is_in_doubt,
                Failure::Calls(_) => false,
            };
    }
}

/// The equivalent of an SQLite connection. Callbacks may use it while it waits, so no borrow is held across a request.
pub(crate) struct Stream {
    pub cluster: Cluster,
    /// Whether one of the program's functions is running, between two rounds of a statement.
    pub is_in_function: Cell<bool>,
    state: RefCell<StreamState>,
    transaction: RefCell<Option<Transaction>>,
    /// A transaction whose `COMMIT` has failed, with its last state. Another `COMMIT` or a `ROLLBACK` still refers to it.
    failed_commit: RefCell<Option<(StreamState, Transaction)>>,
    /// Settings that the server does not have yet. Opening and configuring a connection needs no network.
    settings: RefCell<Settings>,
    /// The total time spent reading responses that were kept alive.
    kept_alive: Cell<Duration>,
    /// When the response was lost to a statement that may have started a transaction, whose ID is therefore unknown.
    orphaned: Cell<Option<Instant>>,
}

impl Stream {
    pub fn new(cluster: Cluster) -> Stream {
        let state = StreamState { is_autocommit: true, ..StreamState::default() };
        Stream {
            cluster,
            is_in_function: Cell::new(false),
            state: RefCell::new(state),
            transaction: RefCell::new(None),
            failed_commit: RefCell::new(None),
            settings: RefCell::default(),
            kept_alive: Cell::default(),
            orphaned: Cell::default(),
        }
    }

    /// Sets a PRAGMA before the next statement.
    pub fn configure(&self, name: &str, value: i32) {
        self.settings.borrow_mut().follow(&StatementInfo::of(&format!("PRAGMA {name}={value}")));
    }

    /// Queues a PRAGMA that only assigns a setting, outside a transaction, and returns its result.
    fn queue_setting(&self, sql: &Sql) -> Option<Rows> {
        if !self.is_autocommit() || !self.settings.borrow_mut().follow(sql.info()) {
            return None;
        }
        Some(match Session::default().route(sql.info()) {
            Ok(Action::Reply(result)) => Rows::new(result.columns, result.rows),
            _ => Rows::default(),
        })
    }

    /// Runs the queued settings in the open transaction, unless they could keep it from ending or being settled. While the
    /// server has no transaction, they travel with the next statement.
    fn send_settings(&self, next: Kind, poll: Poll<'_>) -> Result<(), Failure> {
        let needs_no_replica = next == Kind::Rollback || next == Kind::Commit && !self.has_written();
        if self.state.borrow().is_autocommit || needs_no_replica || self.is_in_doubt() {
            return Ok(());
        }
        let settings = self.settings.borrow().clone();
        for pragma in settings.assignments() {
            self.run(&Stmt::new(&pragma.into()), poll)?;
        }
        self.note_sent(&settings);
        // They may include those that the transaction has started with, which are missing from its origin.
        if let Some(transaction) = &mut *self.transaction.borrow_mut() {
            transaction.settings.extend(settings);
        }
        Ok(())
    }

    /// Empties the queue of settings, unless a callback has changed it since `sent` was copied.
    fn note_sent(&self, sent: &Settings) {
        // Settling a commit returns to the baton of its transaction, which does not have them.
        if *self.settings.borrow() == *sent && !self.has_unsettled_commit() {
            self.settings.take();
        }
    }

    /// Replaces the state, and returns the previous one.
    fn set_state(&self, state: StreamState) -> StreamState {
        self.cluster.keep_alive(state.transaction.as_ref());
        self.state.replace(state)
    }

    pub fn is_autocommit(&self) -> bool {
        self.transaction.borrow().is_none()
    }

    /// Whether the cluster has started a transaction, which a deferred `BEGIN` alone does not make it do.
    pub fn has_snapshot(&self) -> bool {
        self.state.borrow().transaction.is_some()
    }

    /// Whether a transaction is open and may have changed the database.
    pub fn has_written(&self) -> bool {
        self.transaction.borrow().as_ref().is_some_and(|transaction| transaction.has_written)
    }

    /// Whether the open transaction runs without the write lock.
    pub fn is_concurrent(&self) -> bool {
        self.state.borrow().transaction.as_ref().is_some_and(|it| it.is_concurrent)
    }

    /// Returns `changes()` and `total_changes()`.
    pub fn changes(&self) -> (i64, i64) {
        let Counters { changes, total_changes, .. } = self.state.borrow().counters;
        match self.with_inserts(|inserts| inserts.count() as i64) {
            None | Some(0) => (changes, total_changes),
            Some(queued) => (1, total_changes + queued),
        }
    }

    /// Only the cluster knows it, so this sends the queued inserts.
    pub fn last_insert_rowid(&self) -> i64 {
        self.send_inserts(false);
        self.state.borrow().counters.last_insert_rowid
    }

    fn with_inserts<T>(&self, work: impl FnOnce(&mut Inserts) -> T) -> Option<T> {
        self.transaction.borrow_mut().as_mut()?.inserts.as_mut().map(work)
    }

    pub fn is_queuing(&self) -> bool {
        self.with_inserts(|_| ()).is_some()
    }

    /// Queues the next runs of an `INSERT`, until another statement runs or the transaction ends.
    pub fn start_queuing(&self, inserts: Inserts) {
        if let Some(transaction) = &mut *self.transaction.borrow_mut() {
            transaction.inserts = Some(inserts);
        }
    }

    /// Queues a statement and returns true, or else sends the queue.
    fn queue_insert(&self, stmt: &Stmt<'_>) -> bool {
        let Some(is_same) = self.with_inserts(|inserts| inserts.sql == *stmt.sql) else { return false };
        if is_same
            && self.transaction_failure().is_none()
            && self.with_inserts(|it| it.accepts(stmt.args)) == Some(true)
        {
            if self.with_inserts(|inserts| inserts.is_full()) == Some(true) {
                self.send_inserts(true);
            }
            return self.with_inserts(|inserts| inserts.push(stmt.args)).is_some();
        }
        self.send_inserts(false);
        if let Some(transaction) = self.transaction.borrow_mut().as_mut().filter(|_| !is_same) {
            transaction.inserts = None;
        }
        false
    }

    /// Sends the queued inserts. The program has seen them succeed, so after a failure the transaction can only be rolled back.
    fn send_inserts(&self, has_more: bool) {
        let Some((count, mut statements)) = self.with_inserts(|it| (it.count() as i64, it.take(has_more))) else {
            return;
        };
        let nesting = self.transaction.borrow().as_ref().map(|it| it.nesting.clone()).unwrap_or_default();
        let expected = self.state.borrow().counters.total_changes + count;
        let send = |(sql, args): (Sql, Vec<_>)| self.run(&Stmt { args: &args, ..Stmt::new(&sql) }, &|| false).map(drop);
        let Error { code, message, .. } = match statements.try_for_each(send) {
            Ok(()) if self.state.borrow().counters.total_changes == expected => return,
            Ok(()) => Error::new(ffi::SQLITE_ABORT, "it has not added exactly one row"),
            Err(failure) => failure.into(),
        };
        self.abandon();
        let cause = message.trim_start_matches("d3b: ");
        let failure = Some(Error::d3b(code, format_args!("an earlier INSERT has failed, so roll back: {cause}")));
        let transaction = Transaction::new(self.state.borrow().clone(), nesting);
        self.transaction.replace(Some(Transaction { failure, has_written: true, ..transaction }));
    }

    /// Runs a statement.
    pub fn execute(&self, stmt: &Stmt<'_>, poll: Poll<'_>) -> Result<Rows, Failure> {
        if self.queue_insert(stmt) {
            return Ok(Rows::default());
        }
        self.follow_failed_commit(stmt.sql).map_err(Failure::Local)?;
        if let Some(rows) = self.queue_setting(stmt.sql) {
            return Ok(rows);
        }
        let kind = self.kind_of(stmt.sql);
        if kind == Kind::Autocommit
            && stmt.sql.info().control() == Some(&TransactionControl::Begin(TransactionMode::Deferred))
        {
            self.transaction.replace(Some(Transaction::new(self.state.borrow().clone(), Nesting::Begun)));
            return Ok(Rows::default());
        }
        // An empty transaction needs no request. One could only deliver an error that is meant for the next statement.
        let is_empty = self.state.borrow().is_autocommit && self.transaction_failure().is_none();
        if is_empty && matches!(kind, Kind::Commit | Kind::Rollback) {
            self.abandon();
            self.configure(Flag::DeferForeignKeys.name(), 0);
            return Ok(Rows::default());
        }
        let is_concurrent = self.is_concurrent();
        let outcome = self.send_settings(kind, poll).and_then(|()| self.run_despite_orphan(stmt, poll));
        match outcome {
            _ if self.is_autocommit() => outcome,
            Err(failure) if matches!(kind, Kind::Commit | Kind::Rollback) => {
                Err(self.fail_commit(failure, is_concurrent))
            }
            // The server leaves it to us to commit a write that needed a transaction, because only that is safe to repeat.
            _ if kind == Kind::Autocommit && stmt.sql.info().control().is_none() => {
                self.run(&Stmt::new(&"COMMIT".into()), poll).inspect_err(|_| self.abandon()).and(outcome)
            }
            _ => outcome,
        }
    }

    /// Runs a statement, and repeats it while the transaction of a lost attempt may hold the write lock.
    fn run_despite_orphan(&self, stmt: &Stmt<'_>, poll: Poll<'_>) -> Result<Rows, Failure> {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let mut orphaned = None;
        loop {
            let outcome = self.run(stmt, poll);
            orphaned = orphaned.or(self.orphaned.take());
            let is_busy = matches!(&outcome, Err(Failure::Server(error)) if error.code == Code::Busy);
            if !is_busy || orphaned.is_none_or(|since| since.elapsed() > ORPHAN_TIMEOUT) {
                return outcome;
            }
            std::thread::sleep(backoff.next_delay());
        }
    }

    /// Reopens the transaction of a failed `COMMIT` if `sql` would end it, or forgets it if the program has moved on.
    fn follow_failed_commit(&self, sql: &Sql) -> Result<()> {
        let Some((state, transaction)) = self.failed_commit.take() else { return Ok(()) };
        let info = sql.info();
        let is_setting = changed_setting(sql).is_some();
        match info.control().map(|control| (control, transaction.nesting.route(control))) {
            Some((_, Ok(Action::Commit | Action::Rollback))) => {
                let origin = self.state.replace(state);
                self.transaction.replace(Some(Transaction { origin, ..transaction }));
            }
            Some((TransactionControl::Begin(_), _)) => {}
            Some((TransactionControl::Savepoint(_), _)) if transaction.nesting != Nesting::Begun => {}
            None if !(info.may_write() || is_setting && transaction.is_in_doubt) => {
                self.failed_commit.replace(Some((state, transaction)));
            }
            // The program believes that it is in a transaction, so this must not take effect on its own.
            _ if transaction.is_in_doubt => {
                self.failed_commit.replace(Some((state, transaction)));
                return Err(Error::io("the outcome of COMMIT is unknown; repeat it, or roll back"));
            }
            _ => {}
        }
        Ok(())
    }

    /// Whether a `COMMIT` has failed with an unknown outcome. Drivers must see an open transaction, or they would report the
    /// success of a commit or rollback without sending it.
    pub fn has_unsettled_commit(&self) -> bool {
        self.failed_commit.borrow().as_ref().is_some_and(|(_, transaction)| transaction.is_in_doubt)
    }

    /// Ends the transaction after a failed `COMMIT`, unless it would stay open in SQLite. Programs expect that only of a deferred
    /// foreign key, and of `BEGIN CONCURRENT`. See <https://sqlite.org/lang_transaction.html#response_to_errors_within_a_transaction>.
    fn fail_commit(&self, failure: Failure, is_concurrent: bool) -> Failure {
        let is_in_doubt = self.is_in_doubt();
        let is_expected = is_concurrent || matches!(&failure, Failure::Server(error) if error.code == Code::Constraint);
        if is_expected && !is_in_doubt {
            return failure;
        }
        let mut error = Error::from(failure);
        // After `SQLITE_BUSY` a program may commit again, and drivers report success if no transaction is open.
        if error.code & 0xff == ffi::SQLITE_BUSY {
            let cause = error.message.trim_start_matches("d3b: ");
            error = Error::d3b(ffi::SQLITE_ABORT_ROLLBACK, format_args!("the transaction was rolled back: {cause}"));
        }
        let state = self.state.borrow().clone();
        if let Some(mut transaction) = self.take_transaction() {
            transaction.failure = (!is_in_doubt).then(|| error.clone());
            self.failed_commit.replace(Some((state, transaction)));
        }
        Failure::Local(error)
    }

    fn is_in_doubt(&self) -> bool {
        self.transaction.borrow().as_ref().is_some_and(|transaction| transaction.is_in_doubt)
    }

    /// Describes a statement without running it.
    pub fn describe(&self, sql: &str) -> Result<Description, Failure> {
        let body = json!({"baton": self.state.borrow().baton, "requests": [{"type": "describe", "sql": sql}]});
        let request = self.cluster.hrana("pipeline", body.to_string());
        let (response, _loan) = self.cluster.send(request)?;
        let response: serde_json::Value = response.json()?;
        let result = &response["results"][0];
        Description::deserialize(&result["response"]["result"]).map_err(|_| Failure::decode(result["error"].clone()))
    }

    /// Ends the transaction without waiting for an unavailable cluster.
    pub fn abandon(&self) {
        self.take_transaction();
    }

    fn take_transaction(&self) -> Option<Transaction> {
        if self.transaction.borrow().as_ref().is_some_and(|transaction| transaction.process == std::process::id()) {
            self.rewind();
        }
        let mut transaction = self.transaction.take()?;
        self.set_state(transaction.origin.clone());
        let newer = self.settings.replace(std::mem::take(&mut transaction.settings));
        self.settings.borrow_mut().extend(newer);
        Some(transaction)
    }

    /// Returns to the state before the transaction. If the server does not hear of it, the transaction times out there.
    fn rewind(&self) {
        let Some(origin) = self.transaction.borrow().as_ref().map(|it| it.origin.clone()) else { return };
        let StreamState { baton, is_autocommit: false, .. } = self.set_state(origin) else { return };
        let body = json!({"baton": baton, "requests": [{"type": "close"}]}).to_string();
        let request = self.cluster.hrana("pipeline", body).once();
        let _ = self.cluster.send(request);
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
        let mut request = Request::new(stmt, time_zone::current().map_err(Failure::Local)?);
        if self.state.borrow().is_autocommit {
            request.settings = self.settings.borrow().clone();
            request.begins = kind != Kind::Autocommit;
        }
        let is_in_doubt = self.is_in_doubt();
        let is_later_round = stmt.functions.as_ref().is_some_and(|functions| functions.context.is_some());
        let may_commit = match kind {
            Kind::Autocommit => stmt.sql.info().may_write() && !is_later_round,
            Kind::InTransaction => false,
            Kind::Commit => self.has_written(),
            Kind::Rollback => is_in_doubt,
        };
        let needs_key = kind != Kind::Autocommit || stmt.sql.info().may_write() || stmt.sql.info().control().is_some();
        let mut call = Call { request: &request, kind, key: needs_key.then(new_key), may_commit, is_in_doubt };
        let mut deadline = None;
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let mut must_replay = false;
        loop {
            let replayed = if must_replay { self.replay() } else { Ok(()) };
            must_replay = replayed.is_err();
            let failure = match replayed.and_then(|()| self.attempt(&mut call, poll)) {
                Ok(reply) => return self.accept(stmt.sql, kind, request, reply),
                Err(failure) => failure,
            };
            let recovery = call.recovery(&failure);
            if kind == Kind::Autocommit && !self.is_in_function.get() {
                self.cluster.keep_alive(None);
            }
            if kind == Kind::Autocommit && is_later_round && recovery != Recovery::None {
                // The rounds share a hidden transaction, which has not committed. The caller starts over.
                self.cluster.rotate();
                let detail = Error::from(failure).message;
                return Err(Failure::Server(Box::new(ApiError::new(Code::TransactionNotFound, detail))));
            }
            must_replay |= recovery == Recovery::Replay;
            // Nothing can take effect, and the transaction has only seen committed data, so its host is not needed.
            if matches!(kind, Kind::Commit | Kind::Rollback) && !may_commit {
                self.abandon();
                return Ok(Rows::default());
            }
            let now = self.retry_clock();
            if recovery == Recovery::None || now >= *deadline.get_or_insert(now + RETRY_TIMEOUT) {
                return Err(self.give_up(failure, &call, must_replay));
            }
            self.cluster.rotate();
            std::thread::sleep(backoff.next_delay());
        }
    }

    /// A clock that stops during a response that is kept alive. It still advances with every attempt, because such a response
    /// starts late.
    fn retry_clock(&self) -> Instant {
        Instant::now() - self.kept_alive.get()
    }

    /// Returns the body of a response, unless its rows are streamed.
    fn read_whole(&self, response: &mut Response) -> Result<Option<Vec<u8>>, Failure> {
        if response.header(KEEP_ALIVE_HEADER).is_none() {
            return Ok(response.header("content-length").is_some().then(|| response.read_all()).transpose()?);
        }
        let started = Instant::now();
        let body = response.read_all();
        self.kept_alive.update(|total| total + started.elapsed());
        let body = body?;
        check_complete(&body)?;
        Ok(Some(body))
    }

    /// Sends a statement. A reply is final: it may hold an SQL error, but nothing that [`Recovery`] handles.
    fn attempt(&self, call: &mut Call<'_>, poll: Poll<'_>) -> Result<Reply, Failure> {
        let reply = self.exchange(call, poll).inspect_err(|failure| {
            call.note(failure);
            self.note_orphan(call, matches!(failure, Failure::Transport(_)));
        })?;
        let Err(failure) = reply.outcome else { return Ok(reply) };
        call.note(&failure);
        // For the program, the transaction stays open.
        if let Some(transaction) = self.transaction.borrow_mut().as_mut().filter(|_| reply.state.has_failed_to_begin) {
            transaction.origin = reply.state.clone();
            self.set_state(reply.state);
            return Err(failure);
        }
        if call.is_in_doubt || call.recovery(&failure) != Recovery::None {
            return Err(failure);
        }
        Ok(Reply { outcome: Err(failure), ..reply })
    }

    fn note_orphan(&self, call: &Call<'_>, is_lost: bool) {
        if is_lost && call.request.begins {
            self.orphaned.set(Some(Instant::now()));
        }
    }

    fn exchange(&self, call: &mut Call<'_>, poll: Poll<'_>) -> Result<Reply, Failure> {
        let body = call.request.body(self.state.borrow().baton.as_deref());
        let request = self.cluster.cursor(body, call.key.as_ref(), call.may_commit);
        let (mut response, loan) = self.cluster.send(request)?;
        call.is_in_doubt |= response.follows_lost_attempt();
        self.note_orphan(call, response.follows_lost_attempt());
        let mut digest = None;
        let (state, body): (StreamState, Box<dyn BufRead>) = if let Some(body) = self.read_whole(&mut response)? {
            let mut body = Cursor::new(body);
            let state: StreamState = read_line(&mut body, poll)?;
            digest = (!state.is_autocommit).then(|| Digest::of(&body.get_ref()[body.position() as usize..]));
            (state, Box::new(body))
        } else {
            let mut body = loan.spool(response).map_err(|error| Failure::Local(Error::io(error)))?;
            (read_line(&mut body, &|| false)?, body)
        };
        Ok(Reply { state, digest, outcome: Rows::open(body, poll) })
    }

    /// Moves to the state after a statement.
    fn accept(&self, sql: &Sql, kind: Kind, mut request: Request, reply: Reply) -> Result<Rows, Failure> {
        self.note_sent(&request.settings);
        let Reply { mut state, digest, outcome } = reply;
        let is_autocommit = state.is_autocommit;
        // A statement that was abandoned between its rounds must time out.
        let has_next_round = self.is_in_function.get() || matches!(outcome, Err(Failure::Calls(_)));
        state.transaction.take_if(|_| is_autocommit && !has_next_round);
        let origin = self.set_state(state);
        let mut transaction = self.transaction.borrow_mut();
        if is_autocommit {
            *transaction = None;
            return outcome;
        }
        let nesting = if sql.info().is_savepoint() { Nesting::Autocommit } else { Nesting::Begun };
        let transaction = transaction.get_or_insert_with(|| Transaction::new(origin, nesting));
        transaction.settings.extend(request.settings.clone());
        // It ends with the transaction.
        transaction.settings.reset(Flag::DeferForeignKeys);
        if std::mem::take(&mut request.begins) {
            let begin = Request::new(&Stmt::new(&"BEGIN".into()), Arc::clone(&request.time_zone));
            transaction.record(Request { settings: std::mem::take(&mut request.settings), ..begin }, None);
        }
        transaction.is_in_doubt = false;
        if let Some(control) = sql.info().control().filter(|_| outcome.is_ok()) {
            transaction.nesting.follow(control);
        }
        let is_lasting = |setting| !matches!(setting, Setting::Flag(Flag::ForeignKeys | Flag::DeferForeignKeys));
        if outcome.is_ok() && changed_setting(sql).is_some_and(is_lasting) {
            transaction.settings.follow(sql.info());
        }
        let has_run = match &outcome {
            Err(Failure::Server(error)) => {
                !matches!(error.code, Code::Busy | Code::RequestTimeout)
                    && error.sqlite_code != Some(ffi::SQLITE_READONLY)
            }
            Err(Failure::Calls(_)) => false,
            Ok(_) | Err(_) => true,
        };
        transaction.has_written |= has_run && sql.info().may_write();
        // Replaying a failed COMMIT could make it succeed.
        let is_failed_commit = outcome.is_err() && kind == Kind::Commit;
        if has_run && !is_failed_commit {
            transaction.journal.take_if(|_| digest.is_none());
            transaction.record(request, digest);
        }
        outcome
    }

    /// Repeats the transaction's statements in a new one.
    fn replay(&self) -> Result<(), Failure> {
        self.rewind();
        let lost = |cause| {
            let message =
                format!("the transaction was lost with its replica or timed out, and {cause}; roll back and retry");
            Failure::Local(Error::d3b(ffi::SQLITE_BUSY_SNAPSHOT, message))
        };
        let journal = self.transaction.borrow().as_ref().and_then(|transaction| transaction.journal.clone());
        for (index, (request, digest)) in journal.ok_or_else(|| lost("cannot be replayed"))?.iter().enumerate() {
            // The key also keeps the server from committing an autocommit write.
            let key = Some(new_key());
            let kind = if index == 0 { Kind::Autocommit } else { Kind::InTransaction };
            let reply =
                self.attempt(&mut Call { request, kind, key, may_commit: false, is_in_doubt: false }, &|| false)?;
            self.set_state(reply.state);
            if reply.digest.is_none() || digest.is_some() && reply.digest != *digest {
                return Err(lost("its results have changed since"));
            }
        }
        Ok(())
    }

    /// Leaves the transaction in a state where nothing can take effect twice, or after being reported as failed.
    fn give_up(&self, failure: Failure, call: &Call<'_>, is_lost: bool) -> Failure {
        if is_lost {
            self.rewind();
        }
        let failure = match failure {
            failure if call.is_in_doubt => {
                let subject = if call.kind == Kind::Autocommit { "statement" } else { "transaction" };
                // Programs match on the message of a refusal, such as "database is locked".
                let cause = match failure {
                    Failure::Server(error) => Error::from(error.in_doubt()),
                    other => other.into(),
                };
                let message = format!("{}; the {subject} may or may not have committed", cause.message);
                Failure::Local(Error::new(ffi::SQLITE_IOERR, message))
            }
            // A replica that refuses a request has not read it, so it cannot know that the statement commits nothing.
            Failure::Server(error) if error.effect == Effect::Unknown => {
                Failure::Server(Box::new(ApiError { effect: Effect::None, ..*error }))
            }
            other => other,
        };
        let Some(transaction) = &mut *self.transaction.borrow_mut() else { return failure };
        transaction.is_in_doubt = call.is_in_doubt;
        // By the next attempt, the cluster may have forgotten that it committed.
        transaction.journal.take_if(|_| call.is_in_doubt);
        if is_lost { Failure::Local(transaction.failure.insert(failure.into()).clone()) } else { failure }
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
        let repeated = ApiError::new(Code::BadRequest, "").with_reason(Reason::OutOfSequence);
        for (failure, kind, expected) in [
            (lost(), Kind::Autocommit, Recovery::Repeat),
            (lost(), Kind::Commit, Recovery::Repeat),
            (lost(), Kind::InTransaction, Recovery::Repeat),
            (Failure::Server(Box::new(repeated)), Kind::InTransaction, Recovery::Replay),
            (server(Code::OutcomeUnknown), Kind::Commit, Recovery::Repeat),
            (server(Code::NotReady), Kind::InTransaction, Recovery::Replay),
            (server(Code::Overloaded), Kind::InTransaction, Recovery::Repeat),
            (server(Code::TransactionNotFound), Kind::Commit, Recovery::Replay),
            (server(Code::TransactionNotFound), Kind::Autocommit, Recovery::None),
            (server(Code::Constraint), Kind::InTransaction, Recovery::None),
            (server(Code::DiskFull), Kind::Autocommit, Recovery::None),
        ] {
            let request = Request::new(&Stmt::new(&"".into()), "".into());
            let call = Call { request: &request, kind, key: None, may_commit: false, is_in_doubt: false };
            assert_eq!(call.recovery(&failure), expected, "{kind:?}: {:?}", Error::from(failure));
        }
    }
}
