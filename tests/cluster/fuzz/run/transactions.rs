//! Interactive transactions. They are strictly serializable, so however long one was open, the model must reproduce all
//! of its results at the moment of its commit.

use std::time::{Duration, Instant};

use serde_json::json;

use super::Run;
use super::sql::{Reply, Verdict, statement};
use crate::failure::{Checked, Oracle, body};
use crate::model::{Database, Session};
use crate::script::{Expect, Request, Route};
use crate::system::client::Client;

/// The server may roll back a transaction that is idle for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The client's side of a transaction. Each request may go to another endpoint.
pub struct Transaction {
    db: String,
    id: String,
    /// Each statement so far, with its reply.
    pub history: Vec<(String, Reply)>,
}

impl Transaction {
    pub fn begin(client: &Client, endpoint: &str, request: &Request) -> Result<Transaction, Reply> {
        let Route::Transaction { foreign_keys, mode } = request.route else { panic!("not a transaction: {request:?}") };
        let options = json!({ "foreign_keys": foreign_keys, "mode": mode }).to_string();
        let url = format!("{endpoint}/v1/db/{}/transactions", request.db);
        let response = client.attempt("POST", &url, None, options.as_bytes()).map_err(Reply::Lost)?;
        match body(&response)["transaction"].as_str() {
            Some(id) => Ok(Transaction { db: request.db.clone(), id: id.to_owned(), history: Vec::new() }),
            None => Err(Reply::Error(body(&response))),
        }
    }

    fn execute(&mut self, client: &Client, endpoint: &str, sql: &str) -> Reply {
        let url = format!("{endpoint}/v1/db/{}/query?transaction={}", self.db, self.id);
        let reply = client.attempt("POST", &url, None, &statement(sql)).map_or_else(Reply::Lost, Reply::from);
        self.history.push((sql.to_owned(), reply.clone()));
        reply
    }

    /// Fails with the first reply after which the transaction cannot go on.
    pub fn execute_all(&mut self, client: &Client, endpoint: &str, statements: &[String]) -> Result<(), Reply> {
        statements.iter().try_for_each(|sql| {
            let reply = self.execute(client, endpoint, sql);
            let is_rolled_back = matches!(&reply, Reply::Error(problem) if problem["effect"] == "rolled-back");
            if reply.is_success() || (reply.is_sql_error() && !is_rolled_back) { Ok(()) } else { Err(reply) }
        })
    }

    fn send_heartbeat(&self, client: &Client, endpoint: &str) {
        // If the transaction has ended, its next statement is judged.
        let url = format!("{endpoint}/v1/db/{}/transactions/{}/heartbeat", self.db, self.id);
        let _ = client.attempt("POST", &url, None, b"");
    }

    pub fn commit_path(&self) -> String {
        format!("/v1/db/{}/transactions/{}/commit", self.db, self.id)
    }

    pub fn roll_back(&self, client: &Client, endpoint: &str) {
        // This fails if the transaction has already ended.
        let _ = client.attempt("DELETE", &format!("{endpoint}/v1/db/{}/transactions/{}", self.db, self.id), None, b"");
    }
}

/// A transaction that stays open during other steps.
pub struct OpenTransaction {
    request: Request,
    transaction: Transaction,
    started: Instant,
    /// The model's file at the start.
    snapshot: Vec<u8>,
    /// Whether its database has been dropped, renamed or replaced.
    is_orphaned: bool,
    /// Whether there was a fault or a change of leader.
    pub may_be_lost: bool,
}

fn begin_in_model(database: &Database, request: &Request) -> Session {
    let foreign_keys = matches!(request.route, Route::Transaction { foreign_keys: true, .. });
    let session = database.connect();
    let begin = format!("PRAGMA foreign_keys = {foreign_keys}; BEGIN");
    session.connection.execute_batch(&begin).expect("failed to begin transaction");
    session
}

impl Run<'_> {
    /// Runs a transaction without interruption.
    pub(super) fn transaction(&mut self, request: &Request) -> Checked {
        let session = begin_in_model(self.database(&request.db), request);
        let Some(transaction) = self.begin_and_execute(request, &session)? else { return Ok(()) };
        let reply = self.send_commit(&transaction, request.machine)?;
        transaction.roll_back(&self.system.client, &self.system.url(request.machine, ""));
        self.judge(request, "COMMIT", reply, |_| session.run("COMMIT").map(|_| Vec::new())).map(drop)
    }

    /// Returns the transaction if it is still open.
    fn begin_and_execute(&mut self, request: &Request, session: &Session) -> Checked<Option<Transaction>> {
        let endpoint = self.system.url(request.machine, "");
        let mut transaction = match Transaction::begin(&self.system.client, &endpoint, request) {
            Ok(transaction) => transaction,
            Err(reply) => return self.judge(request, "BEGIN", reply, |_| Ok(Vec::new())).map(|_| None),
        };
        for sql in &request.statements {
            let reply = transaction.execute(&self.system.client, &endpoint, sql);
            // The model of an inexact database may miss a rollback.
            let is_unknown = reply.is_sql_error() && !self.database(&request.db).is_exact;
            let verdict = self.judge(request, sql, reply, |_| Ok(vec![session.run(sql)?]))?;
            if verdict == Verdict::Skipped || is_unknown || !session.in_transaction() {
                transaction.roll_back(&self.system.client, &endpoint);
                return Ok(None);
            }
        }
        Ok(Some(transaction))
    }

    fn send_commit(&mut self, transaction: &Transaction, machine: u32) -> Checked<Reply> {
        let url = self.system.url(machine, &transaction.commit_path());
        self.system.repeat("a commit gets a response", "POST", &url, None, b"").map(Reply::from)
    }

    pub(super) fn begin(&mut self, request: &Request) -> Checked {
        let started = Instant::now();
        let database = self.database(&request.db);
        database.is_exact &= request.expect != Expect::Unpredictable;
        let snapshot = database.bytes();
        let session = begin_in_model(database, request);
        if let Some(transaction) = self.begin_and_execute(request, &session)? {
            self.open_transactions.push_back(OpenTransaction {
                request: request.clone(),
                transaction,
                started,
                snapshot,
                is_orphaned: false,
                may_be_lost: self.system.is_impaired(),
            });
        }
        Ok(())
    }

    /// Records that `db` no longer names the database that it did.
    pub(super) fn orphan_transactions(&mut self, db: &str) {
        self.open_transactions.iter_mut().for_each(|open| open.is_orphaned |= open.request.db == db);
    }

    pub(super) fn commit(&mut self, machine: u32, statements: &[String]) -> Checked {
        let Some(mut open) = self.open_transactions.pop_front() else { return Ok(()) };
        let endpoint = self.system.url(machine, "");
        open.transaction.send_heartbeat(&self.system.client, &endpoint);
        // A transaction that only reads would take its place in the serial order at its start.
        let mut statements = statements.to_vec();
        statements.push(self.next_turn().statement());
        let reply = match open.transaction.execute_all(&self.system.client, &endpoint, &statements) {
            Ok(()) => self.send_commit(&open.transaction, machine)?,
            Err(reply) => reply,
        };
        open.transaction.roll_back(&self.system.client, &endpoint);
        let db = &open.request.db;
        if open.is_orphaned {
            self.count("checks: transaction ends with its database");
            return match reply {
                Reply::Results(_) => Oracle::Model.fail("a transaction outlived its database", db),
                Reply::Error(problem) if problem["status"] == 500 => Oracle::Response.fail("internal error", problem),
                Reply::Error(_) | Reply::Lost(_) => Ok(()),
            };
        }
        if reply.is_success() {
            self.count("checks: late commit");
            return self.replay_transaction(&open.request, &open.transaction.history);
        }
        let database = &self.model[db];
        let is_explained = match reply.code() {
            "conflict" => !database.is_exact || database.bytes() != open.snapshot,
            "transaction-not-found" => open.may_be_lost || open.started.elapsed() >= IDLE_TIMEOUT,
            _ if matches!(reply, Reply::Lost(_)) => open.may_be_lost,
            // The model does not know which snapshot the last statements saw.
            _ => reply.is_sql_error(),
        };
        if is_explained {
            self.count("refusals: late commit");
            return Ok(());
        }
        self.judge(&open.request, "a late commit", reply, |_| Ok(Vec::new())).map(drop)
    }

    /// Executes a committed transaction on the model.
    pub(super) fn replay_transaction(&mut self, request: &Request, history: &[(String, Reply)]) -> Checked {
        let session = begin_in_model(self.database(&request.db), request);
        for (sql, reply) in history {
            self.judge(request, sql, reply.clone(), |_| Ok(vec![session.run(sql)?]))?;
        }
        self.judge(request, "COMMIT", Reply::Results(Vec::new()), |_| session.run("COMMIT").map(|_| Vec::new()))
            .map(drop)
    }
}
