//! The differential fuzzing client. It is the only writer of its database, so plain SQLite can predict every result,
//! the tables, the change feed and the shapes.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use d3b_tests::Http;
use d3b_tests::http::TestResponse;
use d3b_tests::rng::Random;
use d3b_tests::wait::back_off;
use serde_json::{Value, json};

use crate::oracle::{Oracle, Outcome};
use crate::workload::{Request, TABLES, Workload};
use crate::{FuzzFindings, TIMEOUT};

/// Number of requests per database.
const REQUESTS: u64 = 400;

/// A database is dropped early after this many consecutive `disk-full` rejections.
const DISK_FULL_MAX: u32 = 10;

/// The per-attempt timeout sent to the replica.
const ATTEMPT: Duration = Duration::from_secs(20);

/// Why testing of a database stopped early.
enum End {
    /// d3b behaved incorrectly.
    Failure(String),
    /// No bug was found, but the oracle can no longer track the state.
    Abandoned(&'static str),
}

/// A client's copy of a shape.
struct ShapeCopy {
    table: &'static str,
    /// The shape contains the rows whose `v` is below this value.
    below: u64,
    /// The `offset` and `handle` parameters.
    position: String,
    rows: BTreeMap<String, Value>,
}

/// The tables as reconstructed from the change feed.
struct FeedCopy {
    next: u64,
    rows: BTreeMap<&'static str, Vec<Value>>,
}

/// One database, from its creation until it is dropped.
struct Episode<'a> {
    name: String,
    endpoints: &'a [String],
    findings: &'a FuzzFindings,
    http: Http,
    random: Random,
    oracle: Oracle,
    /// Number of idempotency keys used so far.
    keys: u64,
    /// Consecutive `disk-full` rejections.
    disk_full: u32,
}

/// Creates a database, compares it with plain SQLite under the requests of a seed, and drops it.
pub fn run(seed: u64, endpoints: &[String], findings: &FuzzFindings) {
    let mut random = Random::new(seed);
    let workload = Workload::new(random.fork());
    let name = format!("seed-{seed}");
    let http = Http::persistent(2 * ATTEMPT);
    let mut episode = Episode { name, endpoints, findings, http, random, oracle: Oracle::new(), keys: 0, disk_full: 0 };
    let ended = match episode.play(workload) {
        Err(End::Abandoned(cause)) => Ok(cause),
        Err(End::Failure(error)) => Err(error),
        Ok(()) => Ok("completed"),
    };
    match ended.and_then(|cause| episode.drop_database().map(|()| cause)) {
        Ok(cause) => findings.count(&format!("databases: {cause}")),
        Err(error) => findings.fail(format!("{error}\nreproduce with --seed {seed} --clients 1")),
    }
}

impl Episode<'_> {
    fn play(&mut self, mut workload: Workload) -> Result<(), End> {
        self.set_up("/file")?;
        if !self.compare(&workload.schema())? {
            return Err(End::Abandoned("dropped on a full disk"));
        }
        let mut feed = None;
        let mut shape = None;
        if self.random.percent(80) {
            let next = self.set_up("/changes")?.slot() + 1;
            feed = Some(FeedCopy { next, rows: self.expected_tables() });
            let table = *self.random.pick(&TABLES);
            let below = self.random.between(5, 20);
            shape = Some(ShapeCopy { table, below, position: "offset=-1".to_owned(), rows: BTreeMap::new() });
        }
        for sent in 1..=REQUESTS {
            self.compare(&workload.request())?;
            let is_last = sent == REQUESTS || self.findings.stop.load(Ordering::Relaxed);
            // Reads force a commit. Between them, entries share a SQLite transaction.
            if is_last || self.disk_full >= DISK_FULL_MAX || self.random.percent(4) {
                let slot = self.check_replicas()?;
                feed.iter_mut().try_for_each(|feed| self.check_feed(feed, slot))?;
                shape.iter_mut().try_for_each(|shape| self.check_shape(shape))?;
            }
            if self.disk_full >= DISK_FULL_MAX {
                return Err(End::Abandoned("dropped on a full disk"));
            }
            if is_last {
                break;
            }
        }
        Ok(())
    }

    fn set_up(&mut self, path: &str) -> Result<TestResponse, End> {
        match self.write("PUT", path, "")? {
            response if response.status < 300 => Ok(response),
            response if code(&response) == "disk-full" => Err(End::Abandoned("dropped on a full disk")),
            response => Err(unexpected(&response)),
        }
    }

    /// Must succeed even on a full disk.
    fn drop_database(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + TIMEOUT;
        while !self.findings.has_failed() {
            let replica = self.replica();
            match self.attempt(replica, "DELETE", "", None, "") {
                Some(response) if response.status < 300 || code(&response) == "db-not-found" => break,
                response if Instant::now() >= deadline => {
                    return Err(format!("the database cannot be dropped: {:?}", response.map(|it| it.text())));
                }
                _ => back_off(),
            }
        }
        Ok(())
    }

    fn replica(&mut self) -> usize {
        self.random.below(self.endpoints.len() as u64) as usize
    }

    /// Sends a request once. `None` if the connection failed.
    fn attempt(&self, replica: usize, method: &str, path: &str, key: Option<&str>, body: &str) -> Option<TestResponse> {
        let mut url = format!("{}/v1/db/{}{path}", self.endpoints[replica], self.name);
        if !path.starts_with("/shape") && !path.starts_with("/changes") {
            url += &format!("{}timeout={}s", if path.contains('?') { '&' } else { '?' }, ATTEMPT.as_secs());
        }
        let content_type = if body.starts_with('{') { "application/json" } else { "application/octet-stream" };
        let mut headers = vec![("content-type", content_type)];
        headers.extend(key.map(|key| ("idempotency-key", key)));
        self.findings.sent.fetch_add(1, Ordering::Relaxed);
        match method {
            "GET" | "DELETE" => self.http.try_send(method, &url, &[], ()).ok(),
            _ => self.http.try_send(method, &url, &headers, body.as_bytes()).ok(),
        }
    }

    /// Retries a request until it gets a definite response.
    fn send(
        &self,
        replica: usize,
        method: &str,
        path: &str,
        key: Option<&str>,
        body: &str,
    ) -> Result<TestResponse, End> {
        let started = Instant::now();
        let mut is_retry = false;
        let is_read = key.is_none() && !path.ends_with("/commit");
        loop {
            let response = self.attempt(replica, method, path, key, body);
            let cause = response.as_ref().map_or_else(|| "no response".to_owned(), code);
            match response {
                // An earlier attempt of a write may still take effect. A read fails if the replica cannot catch up.
                Some(_) if (is_retry || is_read) && cause == "disk-full" => {
                    return Err(End::Abandoned("dropped on a full disk"));
                }
                Some(response) if !is_transient(&response) => return Ok(response),
                _ if self.findings.has_failed() => return Err(End::Abandoned("interrupted")),
                // A database that has filled the disk waits for free space, which only dropping it can release.
                _ if self.findings.was_disk_full_since(started) => {
                    return Err(End::Abandoned("dropped on a full disk"));
                }
                _ if started.elapsed() > TIMEOUT => {
                    return Err(End::Failure(format!("{method} {path} has failed for {TIMEOUT:?}: {cause}")));
                }
                _ => self.findings.count(&format!("retries: {cause}")),
            }
            is_retry = true;
            back_off();
        }
    }

    fn write(&mut self, method: &str, path: &str, body: &str) -> Result<TestResponse, End> {
        self.keys += 1;
        let replica = self.replica();
        self.send(replica, method, path, Some(&format!("{}-{}", self.name, self.keys)), body)
    }

    fn get(&mut self, path: &str) -> Result<TestResponse, End> {
        let replica = self.replica();
        self.send(replica, "GET", path, None, "")
    }

    /// Sends a request to d3b and to the oracle. Returns whether it succeeded.
    fn compare(&mut self, request: &Request) -> Result<bool, End> {
        self.findings.note_last(&self.name, format!("{request:?}"));
        let (kind, response) = match request {
            Request::Query(sql) => ("queries", self.write("POST", "/query", &json!({ "sql": sql }).to_string())?),
            Request::Batch { statements, deferred_foreign_keys } => {
                let statements: Vec<Value> = statements.iter().map(|sql| json!({ "sql": sql })).collect();
                let body = json!({ "statements": statements, "deferred_foreign_keys": deferred_foreign_keys });
                ("batches", self.write("POST", "/batch", &body.to_string())?)
            }
            Request::Script(script) => ("scripts", self.write("POST", "/script", script)?),
            Request::Transaction { statements, foreign_keys } => {
                self.oracle.set_foreign_keys(*foreign_keys);
                let committed = self.transaction(statements, *foreign_keys);
                self.oracle.roll_back();
                self.oracle.set_foreign_keys(true);
                return committed;
            }
        };
        if self.is_disk_full(kind, &response) {
            return Ok(false);
        }
        let expected = match request {
            Request::Query(sql) => self.oracle.run(sql).map(|rows| vec![rows]),
            Request::Batch { statements, deferred_foreign_keys } => {
                self.oracle.batch(statements, *deferred_foreign_keys)
            }
            Request::Script(script) => self.oracle.script(script),
            Request::Transaction { .. } => unreachable!("transactions are handled above"),
        };
        self.check_outcome(kind, &response, &expected)
    }

    fn is_disk_full(&mut self, kind: &str, response: &TestResponse) -> bool {
        let is_full = code(response) == "disk-full";
        self.disk_full = if is_full { self.disk_full + 1 } else { 0 };
        if is_full {
            self.findings.count(&format!("{kind}: disk full"));
        }
        is_full
    }

    /// Compares the error code, or the rows of each statement in `expected`.
    fn check_outcome(&self, kind: &str, response: &TestResponse, expected: &Outcome) -> Result<bool, End> {
        let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        let (is_same, label) = match expected {
            Ok(rows) => {
                let results = body["results"].as_array().map_or(std::slice::from_ref(&body), Vec::as_slice);
                let found = results.iter().map(|result| &result["rows"]).take(rows.len());
                (response.status == 200 && found.eq(rows), "ok")
            }
            Err(expected) => {
                let is_foreign_key = *expected == i64::from(rusqlite::ffi::SQLITE_CONSTRAINT_FOREIGNKEY);
                (body["sqlite_code"] == *expected, if is_foreign_key { "foreign key error" } else { "other error" })
            }
        };
        if !is_same {
            let found = response.text();
            return Err(End::Failure(format!("{kind}: plain SQLite returns {expected:?}, but d3b returns {found}")));
        }
        self.findings.count(&format!("{kind}: {label}"));
        Ok(expected.is_ok())
    }

    fn transaction(&mut self, statements: &[String], foreign_keys: bool) -> Result<bool, End> {
        let replica = self.replica();
        let body = json!({ "foreign_keys": foreign_keys }).to_string();
        let opened = self.send(replica, "POST", "/transactions", None, &body)?;
        let id =
            opened.json::<Value>()["transaction"].as_str().map(str::to_owned).ok_or_else(|| unexpected(&opened))?;
        self.oracle.run("BEGIN").expect("failed to begin transaction");
        let committed = self.run_and_commit(replica, &id, statements);
        if !matches!(committed, Ok(true)) {
            self.attempt(replica, "DELETE", &format!("/transactions/{id}"), None, "");
        }
        committed
    }

    fn run_and_commit(&mut self, replica: usize, id: &str, statements: &[String]) -> Result<bool, End> {
        // On a slow machine, a statement or the whole transaction may time out.
        let is_lost = |response: &TestResponse| is_transient(response) || code(response) == "transaction-not-found";
        for sql in statements {
            let path = format!("/query?transaction={id}");
            let body = json!({ "sql": sql }).to_string();
            let Some(response) = self.attempt(replica, "POST", &path, None, &body).filter(|it| !is_lost(it)) else {
                self.findings.count("transactions: timed out");
                return Ok(false);
            };
            if self.is_disk_full("statements in transactions", &response) {
                return Ok(false);
            }
            let expected = self.oracle.run(sql).map(|rows| vec![rows]);
            self.check_outcome("statements in transactions", &response, &expected)?;
            if !self.oracle.in_transaction() {
                self.findings.count("transactions: rolled back by a statement");
                return Ok(false);
            }
        }
        let response = self.send(replica, "POST", &format!("/transactions/{id}/commit"), None, "")?;
        if is_lost(&response) {
            return Err(End::Abandoned("dropped after a lost commit response"));
        }
        if self.is_disk_full("transactions", &response) {
            return Ok(false);
        }
        let expected = self.oracle.run("COMMIT").map(|_| Vec::new());
        self.check_outcome("transactions", &response, &expected)
    }

    fn expected_rows(&self, query: &str) -> Vec<Value> {
        let Ok(Value::Array(rows)) = self.oracle.run(query) else { panic!("the oracle failed to run {query}") };
        sorted(rows)
    }

    fn expected_tables(&self) -> BTreeMap<&'static str, Vec<Value>> {
        TABLES.iter().map(|table| (*table, self.expected_rows(&format!("SELECT * FROM {table}")))).collect()
    }

    /// Compares the tables of every replica with the oracle, and their fingerprints with each other. Returns the slot.
    fn check_replicas(&self) -> Result<u64, End> {
        let mut parts: Vec<String> = TABLES.iter().map(|table| format!("SELECT '{table}', * FROM {table}")).collect();
        parts.push("SELECT 'wide', count(*), sum(id), sum(v) FROM wide".to_owned());
        parts.push("SELECT 'ballast', count(*), sum(id), sum(length(bytes)) FROM ballast".to_owned());
        let query = parts.join(" UNION ALL ");
        let expected = self.expected_rows(&query);
        let mut fingerprints = BTreeMap::new();
        for replica in 0..self.endpoints.len() {
            let response = self.send(replica, "POST", "/query", None, &json!({ "sql": query }).to_string())?;
            let Value::Array(rows) = body(&response)?["rows"].take() else { return Err(unexpected(&response)) };
            check_rows(&format!("replica {}", replica + 1), rows, &expected)?;
            let mut info = body(&self.send(replica, "GET", "?level=linearizable", None, "")?)?;
            let slot = info["slot"].as_u64().expect("expected a slot");
            let fingerprint = info["fingerprint"].take();
            if *fingerprints.entry(slot).or_insert_with(|| fingerprint.clone()) != fingerprint {
                return Err(End::Failure(format!("the replicas have different fingerprints at slot {slot}")));
            }
        }
        self.findings.count("checks: tables on all replicas");
        if !self.expected_rows("PRAGMA foreign_key_check").is_empty() {
            self.findings.count("checks: tables with orphans");
        }
        Ok(*fingerprints.keys().next_back().expect("expected at least one replica"))
    }

    fn check_feed(&mut self, feed: &mut FeedCopy, slot: u64) -> Result<(), End> {
        if feed.next > slot {
            return Ok(());
        }
        let response = self.get(&format!("/changes?from={}&to={slot}", feed.next))?;
        let mut is_complete = code(&response) != "slot-compacted";
        if is_complete && response.status != 200 {
            return Err(unexpected(&response));
        }
        let mut has_ended = false;
        for line in String::from_utf8_lossy(&response.body).lines() {
            let line: Value = serde_json::from_str(line).unwrap_or_default();
            has_ended = line["end"] == true;
            is_complete &= line["op"] != "left-out";
            let Some(rows) = line["table"].as_str().and_then(|table| feed.rows.get_mut(table)) else { continue };
            if is_complete && !line["old"].is_null() {
                let at = rows.iter().position(|row| *row == as_array(&line["old"]));
                rows.remove(at.ok_or_else(|| End::Failure(format!("the change feed removes a missing row: {line}")))?);
            }
            rows.extend(line.get("new").map(as_array));
        }
        let expected = self.expected_tables();
        if is_complete && has_ended {
            for (table, rows) in &feed.rows {
                check_rows(&format!("the change feed of {table}"), rows.clone(), &expected[table])?;
            }
        }
        self.findings.count(if is_complete && has_ended { "checks: change feed" } else { "resyncs: change feed" });
        *feed = FeedCopy { next: slot + 1, rows: expected };
        Ok(())
    }

    /// Catches up with the shape, and reads the same rows as a subset.
    fn check_shape(&mut self, shape: &mut ShapeCopy) -> Result<(), End> {
        let ShapeCopy { table, below, .. } = *shape;
        let expected = self.expected_rows(&format!("SELECT * FROM {table} WHERE v < {below}"));
        for _ in 0..10 * REQUESTS {
            let response = self.get(&format!("/shape?table={table}&where=v%3C{below}&{}", shape.position))?;
            if response.status == 409 && response.text().contains("must-refetch") {
                self.findings.count("resyncs: shape");
                shape.position = "offset=-1".to_owned();
                shape.rows = BTreeMap::new();
                continue;
            }
            for message in body(&response)?.as_array().into_iter().flatten() {
                let Some(key) = message["key"].as_str() else { continue };
                let operation = &message["headers"]["operation"];
                if shape.rows.contains_key(key) == (operation == "insert") {
                    return Err(End::Failure(format!("shape message is inconsistent with the local copy: {message}")));
                }
                let row = shape.rows.entry(key.to_owned()).or_default();
                message["value"].as_object().into_iter().flatten().for_each(|(name, value)| row[name] = value.clone());
                if operation == "delete" {
                    shape.rows.remove(key);
                }
            }
            let [offset, handle] =
                ["electric-offset", "electric-handle"].map(|name| response.header(name).expect(name));
            shape.position = format!("offset={offset}&handle={handle}");
            if response.header("electric-up-to-date").is_none() {
                continue;
            }
            check_rows("the shape", shape.rows.values().map(as_array).collect(), &expected)?;
            let subset = body(&self.get(&format!("/shape?table={table}&offset=-1&subset__where=v%3C{below}"))?)?;
            let rows = subset["data"].as_array().into_iter().flatten().map(|message| as_array(&message["value"]));
            check_rows("the subset", rows.collect(), &expected)?;
            self.findings.count("checks: shape and subset");
            return Ok(());
        }
        Err(End::Failure("the shape never became up to date".to_owned()))
    }
}

/// The error code of a response; empty if it succeeded.
pub fn code(response: &TestResponse) -> String {
    let error = serde_json::from_slice::<Value>(&response.body).ok().filter(|_| response.status >= 400);
    let urn = error.as_ref().and_then(|error| error["type"].as_str());
    urn.and_then(|urn| urn.rsplit(':').next()).unwrap_or_default().to_owned()
}

/// Whether a response only indicates that the cluster is slow or unavailable. [`crate::health`] checks why.
fn is_transient(response: &TestResponse) -> bool {
    matches!(response.status, 408 | 429 | 503 | 504)
}

fn unexpected(response: &TestResponse) -> End {
    End::Failure(format!("unexpected response to {}: {} {}", response.what, response.status, response.text()))
}

/// Parses the body of a response that must be successful.
fn body(response: &TestResponse) -> Result<Value, End> {
    serde_json::from_slice(&response.body).ok().filter(|_| response.status == 200).ok_or_else(|| unexpected(response))
}

fn as_array(row: &Value) -> Value {
    json!([row["id"], row["r"], row["v"]])
}

fn sorted(mut rows: Vec<Value>) -> Vec<Value> {
    rows.sort_by_cached_key(Value::to_string);
    rows
}

fn check_rows(what: &str, rows: Vec<Value>, expected: &[Value]) -> Result<(), End> {
    let rows = sorted(rows);
    if rows == expected {
        return Ok(());
    }
    Err(End::Failure(format!("{what} has {}, but plain SQLite has {}", json!(rows), json!(expected))))
}
