//! Sends statements by each route. These steps have one writer at a time, so the model can predict the results.
//!
//! d3b goes first, and the model skips what d3b refuses.

use d3b::sql::StatementInfo;
use d3b_tests::TestResponse;
use serde_json::{Value, json};

use super::Run;
use super::hrana::Stream;
use crate::failure::{Checked, Oracle, body, elements, problem_code};
use crate::model::{Database, Rows, SqlError};
use crate::script::{Expect, Request, Route};

/// Parts of the messages of documented differences from SQLite that have no code or reason of their own.
const DOCUMENTED_REFUSALS: &[&str] =
    &["the application's", "would choose the next rowid at random", "differs between replicas"];

/// The SQL of the full-text and R*Tree modules calls these. Plain SQLite lets a client's function replace them there, and d3b
/// does not.
const MODULE_FUNCTIONS: &[&str] =
    &["coalesce", "count", "hex", "length", "max", "substr", "sum", "total", "typeof", "zeroblob"];

#[derive(Debug, Clone)]
pub enum Reply {
    /// The rows of each statement.
    Results(Vec<Rows>),
    /// A problem document.
    Error(Value),
    /// Why there was no definite response.
    Lost(String),
}

impl Reply {
    /// The error code; empty if there is none.
    pub fn code(&self) -> &str {
        if let Reply::Error(problem) = self { problem_code(problem) } else { "" }
    }

    pub fn is_success(&self) -> bool {
        matches!(self, Reply::Results(_))
    }

    pub fn is_sql_error(&self) -> bool {
        matches!(self.code(), "sql-error" | "constraint")
    }
}

impl From<TestResponse> for Reply {
    fn from(response: TestResponse) -> Reply {
        let mut body = body(&response);
        if response.status >= 400 || !body.is_object() {
            return Reply::Error(body);
        }
        // A streamed result can fail after its first rows.
        if body["error"].is_object() {
            return Reply::Error(body["error"].take());
        }
        let results = body["results"].as_array().map_or(std::slice::from_ref(&body), Vec::as_slice);
        Reply::Results(results.iter().map(|result| elements(&result["rows"]).to_vec()).collect())
    }
}

/// Whether the model has executed the same statements as d3b.
#[derive(PartialEq, Eq)]
pub enum Verdict {
    Executed,
    /// The connection must end here, because the state of its transaction is unknown.
    Skipped,
}

pub fn statement(sql: &str) -> Vec<u8> {
    json!({ "sql": sql }).to_string().into_bytes()
}

pub fn batch(statements: &[String], deferred_foreign_keys: bool) -> Vec<u8> {
    let statements: Vec<Value> = statements.iter().map(|sql| json!({ "sql": sql })).collect();
    json!({ "statements": statements, "deferred_foreign_keys": deferred_foreign_keys }).to_string().into_bytes()
}

impl Run<'_> {
    pub(super) fn database(&mut self, db: &str) -> &mut Database {
        self.model.get_mut(db).expect("steps without a database are skipped")
    }

    pub(super) fn sql(&mut self, request: &Request) -> Checked {
        self.database(&request.db).is_exact &= request.expect != Expect::Unpredictable;
        let statements = &request.statements;
        match &request.route {
            Route::Query => statements.iter().try_for_each(|sql| {
                let reply = self.post(request, "query", &statement(sql))?;
                self.judge(request, sql, reply, |db| Ok(vec![db.connect().run(sql)?])).map(drop)
            }),
            Route::Batch { deferred_foreign_keys } => {
                let reply = self.post_batch(request, *deferred_foreign_keys)?;
                let predict = |db: &mut Database| db.connect().batch(statements, *deferred_foreign_keys);
                self.judge(request, "the batch", reply, predict).map(drop)
            }
            Route::Script => {
                let path = if statements.len().is_multiple_of(2) { "script?overdraft=true" } else { "script" };
                let reply = self.post(request, path, (statements.join(";\n") + ";").as_bytes())?;
                self.judge(request, "the script", reply, |db| db.script(statements).map(|()| Vec::new())).map(drop)
            }
            Route::Transaction { .. } => self.transaction(request),
            Route::Stream { functions } => self.stream(request, functions),
            Route::Linked { hours } => self.linked(request, *hours),
        }
    }

    fn url(&self, request: &Request, path: &str) -> String {
        self.system.url(request.machine, &format!("/v1/db/{}/{path}", request.db))
    }

    fn post(&mut self, request: &Request, path: &str, body: &[u8]) -> Checked<Reply> {
        // Without the parameter, a read could run for an hour.
        let separator = if path.contains('?') { '&' } else { '?' };
        self.system.write_to("POST", &self.url(request, &format!("{path}{separator}timeout=5s")), body).map(Reply::from)
    }

    pub(super) fn post_batch(&mut self, request: &Request, deferred_foreign_keys: bool) -> Checked<Reply> {
        self.post(request, "batch", &batch(&request.statements, deferred_foreign_keys))
    }

    /// Compares a reply with the error code, or the rows of each statement, that `predict` returns.
    pub(super) fn judge(
        &mut self,
        request: &Request,
        what: &str,
        reply: Reply,
        predict: impl FnOnce(&mut Database) -> Result<Vec<Rows>, SqlError>,
    ) -> Checked<Verdict> {
        let found = match reply {
            Reply::Results(results) => Ok(results),
            Reply::Error(problem) if self.is_refusal(request, &problem) => {
                self.count(format!("refusals: {}", problem_code(&problem)));
                return Ok(Verdict::Skipped);
            }
            Reply::Error(problem) if matches!(problem_code(&problem), "sql-error" | "constraint") => Err(problem),
            Reply::Error(problem) => {
                let symptom = format!("a statement failed with {}", problem_code(&problem));
                return Oracle::Response.fail(symptom, format!("{what}: {problem}"));
            }
            Reply::Lost(cause) if !self.may_be_unavailable() => {
                return Oracle::Liveness.fail("a healthy cluster dropped a statement", format!("{what}: {cause}"));
            }
            Reply::Lost(_) => {
                self.count("results: lost");
                return Ok(Verdict::Skipped);
            }
        };
        let database = self.database(&request.db);
        let expected = predict(database);
        if expected.as_ref().is_err_and(SqlError::is_limit) {
            database.is_exact &= StatementInfo::of(what).is_query();
            self.count("results: too large for the model");
            return Ok(Verdict::Skipped);
        }
        match (found, expected) {
            _ if !database.is_exact => self.count("results: not predicted"),
            (Ok(found), Ok(expected)) if found.len() >= expected.len() => {
                for (mut found, mut expected) in found.into_iter().zip(expected) {
                    // VACUUM reorders the schema table, and the model skips it.
                    if request.statements.iter().any(|sql| sql.contains("sqlite_schema")) {
                        found.sort_by_cached_key(Value::to_string);
                        expected.sort_by_cached_key(Value::to_string);
                    }
                    if request.statements.iter().any(|sql| sql.starts_with("EXPLAIN QUERY PLAN")) {
                        found.iter_mut().chain(&mut expected).for_each(remove_plan_ids);
                    }
                    let place = format!("{what} ({:?} on machine {})", request.route, request.machine);
                    Oracle::Model.compare("a result differs", &place, &found, &expected)?;
                }
                self.count("results: same rows");
            }
            (Err(problem), Err(error)) if is_same_error(request, &problem, &error) => self.count("results: same error"),
            (found, expected) => {
                let ours = found.as_ref().map_or_else(problem_code, |_| "success");
                let code = expected.as_ref().map_or_else(|error| error.code, |_| 0);
                let expected = expected.map_or_else(|error| error.message, |_| "success".to_owned());
                let detail = format!("{what}: found {:.800}, expected {expected}", json!(found).to_string());
                return Oracle::Model.fail(format!("{ours} instead of SQLite's code {code}"), detail);
            }
        }
        Ok(Verdict::Executed)
    }

    pub(super) fn is_refusal(&self, request: &Request, problem: &Value) -> bool {
        let may_deny = request.expect != Expect::Same || !self.model[&request.db].is_exact;
        match problem_code(problem) {
            "statement-denied" | "bad-request" | "too-large" | "overloaded" => may_deny,
            "sql-error" | "constraint" => {
                let detail = problem["detail"].as_str().unwrap_or_default();
                may_deny && DOCUMENTED_REFUSALS.iter().any(|words| detail.contains(words))
            }
            "transaction-not-found" | "request-timeout" | "busy" => self.may_be_unavailable(),
            code => self.lacks_space(&request.db, code),
        }
    }

    fn open_stream(&self, request: &Request) -> Stream {
        Stream::new(self.url(request, "v3/pipeline"))
    }

    fn stream(&mut self, request: &Request, functions: &[String]) -> Checked {
        let session = self.database(&request.db).connect();
        if functions.iter().any(|function| MODULE_FUNCTIONS.contains(&function.as_str())) {
            let tables =
                session.run("SELECT 1 FROM sqlite_schema WHERE type = 'table' AND rootpage = 0").unwrap_or_default();
            let creates_one = request.statements.iter().any(|sql| sql.contains("VIRTUAL TABLE"));
            self.database(&request.db).is_exact &= tables.is_empty() && !creates_one;
        }
        functions.iter().for_each(|function| session.define(function));
        let mut stream = self.open_stream(request);
        for sql in &request.statements {
            let reply = stream.execute(&self.system, sql, functions);
            // A pipeline has no idempotency key, so nothing can settle the outcome.
            self.database(&request.db).is_exact &= !matches!(reply, Reply::Lost(_));
            if self.judge(request, sql, reply, |_| Ok(vec![session.run(sql)?]))? == Verdict::Skipped {
                break;
            }
        }
        stream.close(&self.system);
        Ok(())
    }

    /// As in SQLite's WAL mode, a transaction that only reads does not need the write lock.
    pub(super) fn read_while_locked(&mut self, request: &Request) -> Checked {
        let mut holder = self.open_stream(request);
        let locked = holder.execute(&self.system, "BEGIN IMMEDIATE", &[]);
        self.judge(request, "BEGIN IMMEDIATE", locked, |_| Ok(Vec::new()))?;
        let mut reader = self.open_stream(request);
        for sql in ["PRAGMA busy_timeout = 0", "BEGIN"] {
            let reply = reader.execute(&self.system, sql, &[]);
            self.judge(request, sql, reply, |_| Ok(Vec::new()))?;
        }
        for sql in &request.statements {
            let reply = reader.execute(&self.system, sql, &[]);
            if let Reply::Error(problem) = &reply
                && problem["sqlite_code"] == rusqlite::ffi::SQLITE_BUSY
            {
                return Oracle::Model.fail("a read needs the write lock", format!("{sql}: {problem}"));
            }
            if self.judge(request, sql, reply, |db| Ok(vec![db.connect().run(sql)?]))? == Verdict::Skipped {
                break;
            }
        }
        reader.close(&self.system);
        holder.close(&self.system);
        Ok(())
    }
}

/// The IDs in a query plan are addresses of instructions, and d3b adds some to hide its own tables.
fn remove_plan_ids(row: &mut Value) {
    if let [Value::Number(_), Value::Number(_), Value::Number(_), detail @ Value::String(_)] = elements(row) {
        *row = detail.clone();
    }
}

/// d3b finds some errors in unusual statements itself. Those have no SQLite code.
pub fn is_same_error(request: &Request, problem: &Value, error: &SqlError) -> bool {
    problem["sqlite_code"] == error.code || (problem["sqlite_code"].is_null() && request.expect != Expect::Same)
}
