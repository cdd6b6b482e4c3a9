//! The soak test's clients. Each checks what it reads, and panics if an acknowledged write is lost or repeated.
//!
//! Every tenant has accounts whose balances add up to zero, a counter for each writer, and a bounded table of events.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use d3b_tests::rng::Random;
use d3b_tests::wait::wait_for_within;
use d3b_tests::{Http, TestResponse};
use serde_json::{Value, json};

pub const TENANTS: u64 = 24;
/// The tenant that gets a third of the requests, and has the subscribers.
pub const BUSY: &str = "tenant-0";
const ACCOUNTS: u64 = 100;
const EVENTS_KEPT: u64 = 1_000;
/// One in this many single writes has an idempotency key.
const KEYED_ONE_IN: u64 = 20;
/// A client moves on to another replica after this time.
const TIMEOUT: Duration = Duration::from_secs(4);
/// A request must succeed on some replica within this time.
const OUTAGE_MAX: Duration = Duration::from_secs(120);

/// The number of writes that stored an idempotency key, which includes commits.
pub static KEYS: AtomicU64 = AtomicU64::new(0);

/// The number of transactions that committed.
pub static COMMITS: AtomicU64 = AtomicU64::new(0);

/// The number of reads over the libsql protocol that succeeded, and that failed.
pub static LIBSQL_READS: [AtomicU64; 2] = [const { AtomicU64::new(0) }; 2];

/// The last acknowledged value of a writer's counter in each tenant.
pub type Counters = BTreeMap<String, u64>;

pub fn tenant(number: u64) -> String {
    format!("tenant-{number}")
}

/// The script that sets up a tenant.
pub fn schema(writers: u64) -> String {
    let numbers = |count| format!("WITH n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i + 1 < {count})");
    format!(
        "CREATE TABLE accounts(id INTEGER PRIMARY KEY, balance INTEGER NOT NULL);
         CREATE TABLE counters(writer INTEGER PRIMARY KEY, n INTEGER NOT NULL);
         CREATE TABLE events(id INTEGER PRIMARY KEY, writer INTEGER, body TEXT);
         CREATE INDEX events_by_writer ON events(writer);
         CREATE TRIGGER record AFTER UPDATE ON counters BEGIN
             INSERT INTO events(writer, body) VALUES (new.writer, hex(randomblob(500)));
             DELETE FROM events WHERE id <= last_insert_rowid() - {EVENTS_KEPT};
         END;
         {} INSERT INTO accounts SELECT i, 0 FROM n;
         {} INSERT INTO counters SELECT i, 0 FROM n;",
        numbers(ACCOUNTS),
        numbers(writers)
    )
}

/// Sends requests to one replica, and moves on to another after a failure.
pub struct Client {
    http: Http,
    endpoints: Vec<String>,
    current: usize,
    random: Random,
}

impl Client {
    pub fn new(endpoints: Vec<String>, random: Random) -> Client {
        Client { http: Http::persistent(TIMEOUT), endpoints, current: 0, random }
    }

    /// Returns `None` if the replica is unavailable.
    fn attempt(&mut self, method: &str, path: &str, key: Option<&str>, body: &[u8]) -> Option<TestResponse> {
        let url = format!("{}/v1/db/{path}", self.endpoints[self.current]);
        let headers = Vec::from_iter(key.map(|key| ("idempotency-key", key)));
        let response = self.http.try_send(method, &url, &headers, body).ok();
        let response = response.filter(|it| !matches!(it.status, 429 | 502..=504));
        assert!(response.as_ref().is_none_or(|it| it.status != 500), "{url}: {:?}", response.map(|it| it.text()));
        if response.is_none() || self.random.per_mille(5) {
            self.current = (self.current + 1) % self.endpoints.len();
        }
        response
    }

    /// Repeats a request until a replica responds. It must be safe to repeat.
    fn send(&mut self, method: &str, path: &str, key: Option<&str>, body: &[u8]) -> TestResponse {
        wait_for_within(OUTAGE_MAX, &format!("{method} {path} gets a response"), || {
            self.attempt(method, path, key, body)
        })
    }

    fn new_key(&mut self) -> String {
        KEYS.fetch_add(1, Ordering::Relaxed);
        format!("{:x}", self.random.word())
    }

    /// Sends a write with a new idempotency key.
    fn change(&mut self, method: &str, path: &str, body: &[u8]) -> TestResponse {
        let key = self.new_key();
        self.send(method, path, Some(&key), body)
    }

    pub fn rows(&mut self, db: &str, sql: &str) -> Value {
        self.send("POST", &format!("{db}/query"), None, &statement(sql)).expect(200).rows()
    }

    fn pick_tenant(&mut self) -> String {
        tenant(if self.random.percent(30) { 0 } else { self.random.below(TENANTS) })
    }

    /// Increments the writer's counter in some tenant.
    pub fn write(&mut self, writer: u64, counters: &mut Counters) {
        let db = self.pick_tenant();
        let path = format!("{db}/query");
        let count = counters.entry(db.clone()).or_default();
        let increment = format!("UPDATE counters SET n = n + 1 WHERE writer = {writer}");
        let rows = if self.random.below(KEYED_ONE_IN) == 0 {
            self.change("POST", &path, &statement(&format!("{increment} RETURNING n"))).expect(200).rows()
        } else {
            // The condition makes it safe to repeat. If it no longer holds, an earlier attempt must be the reason.
            let rows = self.rows(&db, &format!("{increment} AND n = {count} RETURNING n"));
            let read = format!("SELECT n FROM counters WHERE writer = {writer}");
            if rows == json!([]) { self.rows(&db, &read) } else { rows }
        };
        *count += 1;
        assert_eq!(rows, json!([[*count]]), "the counter of writer {writer} in {db}");
    }

    /// Moves money and increments the writer's counter in an interactive transaction. A few are abandoned.
    pub fn transfer(&mut self, writer: u64, counters: &mut Counters) {
        let db = self.pick_tenant();
        let count = counters.entry(db.clone()).or_default();
        let options = json!({ "mode": self.random.pick(&["deferred", "immediate", "concurrent"]) }).to_string();
        let Some(started) = self.attempt("POST", &format!("{db}/transactions"), None, options.as_bytes()) else {
            return;
        };
        if started.status != 201 {
            assert_eq!(started.error().code, d3b::Code::Busy, "{}", started.text());
            return;
        }
        let id = started.json::<Value>()["transaction"].as_str().expect("missing transaction ID").to_owned();
        if self.random.per_mille(2) {
            return;
        }
        let [from, to] = [(); 2].map(|()| self.random.below(ACCOUNTS));
        let statements = [
            format!("UPDATE accounts SET balance = balance - 7 WHERE id = {from}"),
            format!("UPDATE accounts SET balance = balance + 7 WHERE id = {to}"),
            format!("UPDATE counters SET n = n + 1 WHERE writer = {writer} RETURNING n"),
        ];
        let mut rows = Value::Null;
        for sql in statements {
            match self.attempt("POST", &format!("{db}/query?transaction={id}"), None, &statement(&sql)) {
                Some(response) if response.status == 200 => rows = response.rows(),
                _ => return drop(self.attempt("DELETE", &format!("{db}/transactions/{id}"), None, b"")),
            }
        }
        KEYS.fetch_add(1, Ordering::Relaxed);
        let committed = self.send("POST", &format!("{db}/transactions/{id}/commit"), None, b"");
        if committed.status == 200 {
            COMMITS.fetch_add(1, Ordering::Relaxed);
            *count += 1;
            assert_eq!(rows, json!([[*count]]), "the counter of writer {writer} in {db}");
        } else {
            assert_ne!(committed.json::<Value>()["effect"], "unknown", "{}", committed.text());
        }
    }

    /// Checks a tenant's balances, over REST or in a libsql stream that is left open.
    pub fn read(&mut self) {
        let db = self.pick_tenant();
        let sql = "SELECT sum(balance) FROM accounts";
        if self.random.percent(80) {
            return assert_eq!(self.rows(&db, sql), json!([[0]]), "the balances of {db}");
        }
        let pipeline = json!({ "requests": [{ "type": "execute", "stmt": { "sql": sql } }] }).to_string();
        let Some(response) = self.attempt("POST", &format!("{db}/v2/pipeline"), None, pipeline.as_bytes()) else {
            return;
        };
        let result = &response.expect(200).json::<Value>()["results"][0];
        let has_failed = result["type"] == "error";
        LIBSQL_READS[usize::from(has_failed)].fetch_add(1, Ordering::Relaxed);
        assert!(has_failed || result["response"]["result"]["rows"][0][0]["value"] == "0", "{result}");
    }

    /// Replaces a media file, and creates, checks and drops a branch.
    pub fn churn(&mut self) {
        // The busy tenant is a hundred times as large, with its change feed. Its copies would hide all other use of the disk.
        let db = tenant(1 + self.random.below(TENANTS - 1));
        let file: Vec<u8> = (0..8_192).flat_map(|_| self.random.word().to_le_bytes()).collect();
        let stored = self.change("PUT", &format!("{db}/media/photo"), &file);
        assert!(stored.status < 300, "{}", stored.text());
        self.change("POST", &format!("{db}/branches"), br#"{"name":"branch"}"#).expect(201);
        assert_eq!(self.rows("branch", "SELECT sum(balance) FROM accounts"), json!([[0]]), "a branch of {db}");
        assert!(
            self.send("GET", "branch/media/photo?level=linearizable", None, b"").expect(200).body == file,
            "a file of {db} differs"
        );
        self.change("DELETE", "branch", b"").expect(200);
    }

    /// Follows the change feed until it includes the present.
    pub fn follow_feed(&mut self, feed: &mut Feed) {
        let now = self.send("POST", &format!("{BUSY}/query"), None, &statement("SELECT 1")).expect(200).slot();
        if now < feed.next {
            return;
        }
        let path = format!("{BUSY}/changes?table=counters&from={}&to={now}", feed.next);
        let Some(response) = self.attempt("GET", &path, None, b"") else { return };
        response.expect(200).text().lines().for_each(|line| feed.apply(line));
    }

    /// Follows the change feed on one connection, until it breaks, falls silent or `is_done` holds.
    pub fn stream_feed(&mut self, feed: &mut Feed, is_done: impl Fn() -> bool) {
        self.current = (self.current + 1) % self.endpoints.len();
        let address = self.endpoints[self.current].trim_start_matches("http://");
        let mut follow = || -> std::io::Result<()> {
            let mut stream = TcpStream::connect(address)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            // HTTP/1.0 has no chunks to decode.
            let path = format!("/v1/db/{BUSY}/changes?table=counters&from={}", feed.next);
            stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes())?;
            for line in BufReader::new(stream).lines().take_while(|_| !is_done()) {
                feed.apply(&line?);
            }
            Ok(())
        };
        // Faults break connections.
        let _ = follow();
    }

    /// Waits for the next messages of a live query.
    pub fn follow_shape(&mut self, shape: &mut Shape) {
        let position = shape.position.as_deref().unwrap_or("offset=-1");
        let Some(response) = self.attempt("GET", &format!("{BUSY}/shape?table=counters&{position}"), None, b"") else {
            return;
        };
        if response.status == 409 {
            *shape = Shape { refetches: shape.refetches + 1, ..Shape::default() };
            return;
        }
        let response = response.expect(200);
        // The other messages are control messages.
        for message in response.json::<Vec<Value>>().iter().filter(|message| message["key"].is_string()) {
            let n = message["value"]["n"].as_u64().unwrap_or_else(|| panic!("a live query has {message}"));
            let before = shape.counts.insert(message["value"]["writer"].to_string(), n);
            assert!(before.is_none_or(|before| before + 1 == n), "a live query has {message} after {before:?}");
        }
        let [offset, handle] = ["electric-offset", "electric-handle"].map(|name| response.header(name).expect(name));
        let is_up_to_date = response.header("electric-up-to-date").is_some();
        shape.position = Some(format!("offset={offset}&handle={handle}&live={is_up_to_date}"));
    }
}

/// The counters of the busy tenant, according to its change feed.
pub struct Feed {
    /// The slot to continue from.
    pub next: u64,
    pub counts: BTreeMap<String, u64>,
}

impl Feed {
    /// Checks that no counter skips or repeats a value. Ignores headers, and a line that was cut off.
    fn apply(&mut self, line: &str) {
        let line: Value = serde_json::from_str(line).unwrap_or_default();
        // An error is either the body of the response, or the last line of a stream.
        let status = line["status"].as_u64().or(line["error"]["status"].as_u64());
        assert!(status.is_none_or(|status| matches!(status, 429 | 502..=504)), "the change feed failed: {line}");
        if let (Some(slot), true) = (line["slot"].as_u64(), line["op"].is_string()) {
            let count = self.counts.entry(line["new"]["writer"].to_string()).or_default();
            *count += 1;
            assert_eq!(line["new"]["n"], *count, "the change feed has {line}");
            self.next = slot + 1;
        }
        self.next = line["next"].as_u64().unwrap_or(self.next);
    }
}

/// The counters of the busy tenant, according to a live query.
#[derive(Default)]
pub struct Shape {
    pub refetches: u64,
    /// The `offset`, `handle` and `live` parameters.
    position: Option<String>,
    pub counts: BTreeMap<String, u64>,
}

fn statement(sql: &str) -> Vec<u8> {
    json!({ "sql": sql }).to_string().into_bytes()
}
