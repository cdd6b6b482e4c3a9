//! Records the history of concurrent clients under faults, then checks that it is linearizable, that every acknowledged
//! write was applied exactly once, and that no rejected write was applied.
//!
//! Clients write, compare-and-swap, delete and read registers on all replicas. A write that gets no response is retried
//! at the next replica with the same idempotency key. Each mutation also inserts a token into a second table, in the
//! same batch and without a unique index. The tokens reveal which writes with an unknown outcome took effect.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::{Code, Digest};
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::http::{Http, TestResponse};
use crate::linearizability::{Observed, RegisterAction, RegisterOperation, check};
use crate::replica::TestReplica;
use crate::rng::Random;
use crate::sample::Noise;
use crate::wait::{WAIT_TIMEOUT, back_off, wait_until_within};
use crate::workers::{WorkerControl, Workers};

/// Small, so that clients contend.
const REGISTERS: u64 = 6;
/// Number of databases the registers are spread across.
const DATABASES: u64 = 2;
const CLIENTS: u64 = 6;
/// Timeout per attempt. Replicas respond sooner unless they are paused.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// Total retry time after which the outcome is recorded as unknown.
const GIVE_UP: Duration = Duration::from_secs(25);
/// Maximum media file size, in bytes.
const MEDIA_MAX: u64 = 100_000;

/// The kind of idempotency key that clients use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keys {
    /// Keys with a timestamp, as recommended.
    Dated,
    /// Keys without a timestamp, for clock skew tests.
    Undated,
}

/// A mutation or read of a register.
#[derive(Debug, Clone)]
struct RegisterEvent {
    register: u64,
    /// The token inserted by a mutation; `None` for reads.
    token: Option<u64>,
    operation: RegisterOperation,
}

/// Observations collected by the clients.
#[derive(Debug, Default)]
struct Observations {
    events: Vec<RegisterEvent>,
    /// Stale reads as (register, value, return time).
    stale: Vec<(u64, u64, u64)>,
    /// Acknowledged media uploads.
    media: BTreeMap<String, Digest>,
}

/// State shared by all clients.
#[derive(Debug)]
struct Recording {
    /// Origin of the shared clock.
    started: Instant,
    endpoints: Vec<String>,
    keys: Keys,
    seed: u64,
}

impl Recording {
    fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }
}

/// A set of running clients.
#[derive(Debug)]
pub struct HistoryRecorder {
    shared: Arc<Recording>,
    clients: Workers<Observations>,
}

/// Name of the database that holds a register.
fn database(register: u64) -> String {
    format!("record-{}", register % DATABASES)
}

impl HistoryRecorder {
    /// Creates the tables and starts clients spread across all replicas.
    #[track_caller]
    pub fn start(cluster: &Cluster, random: &mut Random, keys: Keys) -> HistoryRecorder {
        for db in (0..DATABASES).map(database) {
            cluster.create_with(&db, "registers(name INTEGER PRIMARY KEY, value INTEGER NOT NULL)");
            cluster.replica(cluster.live()[0]).run(&db, "CREATE TABLE tokens(token INTEGER NOT NULL)");
        }
        let started = Instant::now();
        let endpoints = cluster.endpoints();
        let seed = random.word();
        let shared = Arc::new(Recording { started, endpoints, keys, seed });
        let clients = Workers::start((0..CLIENTS).map(|number| {
            let client = RecordingClient::new(number, Arc::clone(&shared));
            move |control: &WorkerControl| client.work(control)
        }));
        HistoryRecorder { shared, clients }
    }

    /// Runs `test` with clients active, then verifies their history.
    #[track_caller]
    pub fn during(
        cluster: &mut Cluster,
        random: &mut Random,
        keys: Keys,
        test: impl FnOnce(&mut Cluster, &mut Random, &HistoryRecorder),
    ) {
        let recorder = HistoryRecorder::start(cluster, random, keys);
        test(cluster, random, &recorder);
        recorder.wait_for_more(100);
        recorder.finish().verify(cluster);
    }

    /// Waits until `count` more operations have completed.
    #[track_caller]
    pub fn wait_for_more(&self, count: u64) {
        self.clients.wait_for_more(count);
    }

    /// Like `wait_for_more`, but gives up after `limit`, for clusters that may have no quorum.
    pub fn wait_for_more_if_possible(&self, count: u64, limit: Duration) {
        let goal = self.clients.count() + count;
        let deadline = Instant::now() + limit;
        wait_until_within(limit + WAIT_TIMEOUT, "operations complete or the limit elapses", || {
            self.clients.count() >= goal || Instant::now() >= deadline
        });
    }

    /// Stops the clients after their current operations.
    #[track_caller]
    pub fn finish(self) -> RecordedHistory {
        let mut history = RecordedHistory { shared: self.shared, observations: Observations::default() };
        for observations in self.clients.finish() {
            history.observations.events.extend(observations.events);
            history.observations.stale.extend(observations.stale);
            history.observations.media.extend(observations.media);
        }
        history
    }
}

/// The outcome of a request.
enum RequestOutcome {
    Done(TestResponse),
    /// The statement's `expect` condition failed.
    Rejected,
    Unknown,
}

struct RecordingClient {
    number: u64,
    shared: Arc<Recording>,
    random: Random,
    http: Http,
    endpoint: usize,
    /// Number of mutations sent.
    changes: u64,
    /// The last value observed in each register.
    seen: BTreeMap<u64, u64>,
    observations: Observations,
}

impl RecordingClient {
    fn new(number: u64, shared: Arc<Recording>) -> RecordingClient {
        let random = Random::new(shared.seed.wrapping_add(number));
        let endpoint = usize::try_from(number).expect("too many clients");
        let http = Http::persistent(ATTEMPT_TIMEOUT);
        RecordingClient {
            number,
            shared,
            random,
            http,
            endpoint,
            changes: 0,
            seen: BTreeMap::new(),
            observations: Observations::default(),
        }
    }

    fn work(mut self, control: &WorkerControl) -> Observations {
        while !control.is_stopped() {
            let register = self.random.below(REGISTERS);
            match self.random.below(100) {
                0..35 => self.read(register, control),
                35..60 => self.change(register, control, |_, to| RegisterAction::Write(to)),
                60..80 => self.change(register, control, |from, to| RegisterAction::Swap { from, to }),
                80..87 => self.change(register, control, |_, _| RegisterAction::Delete),
                87..94 => self.read_stale(register),
                _ => self.store_media(control),
            }
        }
        self.observations
    }

    /// Tries each replica in turn until one gives a definite response or [`GIVE_UP`] elapses.
    fn send(
        &mut self,
        control: &WorkerControl,
        method: &str,
        path: &str,
        key: Option<&str>,
        body: &[u8],
    ) -> RequestOutcome {
        let started = Instant::now();
        let mut headers = vec![("content-type", "application/json")];
        headers.extend(key.map(|key| ("idempotency-key", key)));
        loop {
            let endpoint = &self.shared.endpoints[self.endpoint % self.shared.endpoints.len()];
            match self.http.try_send(method, &format!("{endpoint}{path}"), &headers, body) {
                Ok(response) if matches!(response.status, 200 | 201) => {
                    control.record_response();
                    // Switch replicas occasionally.
                    if self.random.percent(20) {
                        self.endpoint += 1;
                    }
                    return RequestOutcome::Done(response);
                }
                Ok(response) if response.status == 409 && response.error().code == Code::ExpectationFailed => {
                    control.record_response();
                    return RequestOutcome::Rejected;
                }
                // The outcome is unknown. Retrying with the same key resolves it.
                Ok(response) if matches!(response.status, 429 | 503 | 504 | 507) => {}
                // On a busy machine, applying an entry or running the read may exceed the timeout. Only reads have no
                // key.
                Ok(response) if response.status == 408 && key.is_none() => {}
                Ok(response) => panic!("{method} {endpoint}{path} {key:?}: {} {}", response.status, response.text()),
                Err(_) => {}
            }
            if started.elapsed() > GIVE_UP {
                return RequestOutcome::Unknown;
            }
            self.endpoint += 1;
            back_off();
        }
    }

    fn note(&mut self, register: u64, token: Option<u64>, action: RegisterAction, observed: Observed, called: u64) {
        let operation = RegisterOperation { action, observed, called, returned: self.shared.now() };
        self.observations.events.push(RegisterEvent { register, token, operation });
    }

    fn read(&mut self, register: u64, control: &WorkerControl) {
        let called = self.shared.now();
        let body = json!({"sql": "SELECT value FROM registers WHERE name = ?", "args": [register]}).to_string();
        let path = format!("/v1/db/{}/query?timeout=1s", database(register));
        let RequestOutcome::Done(response) = self.send(control, "POST", &path, None, body.as_bytes()) else { return };
        let value = value_in(&response);
        self.seen.insert(register, value);
        self.note(register, None, RegisterAction::Read, Observed::Value(value), called);
    }

    /// Performs a stale read. The result may be arbitrarily old, but some client must already have written it.
    fn read_stale(&mut self, register: u64) {
        let endpoint = self.random.pick(&self.shared.endpoints);
        let url = format!("{endpoint}/v1/db/{}/query?level=stale", database(register));
        let body = json!({"sql": "SELECT value FROM registers WHERE name = ?", "args": [register]});
        let Ok(response) = self.http.try_post(&url, None, &body) else { return };
        match response.status {
            200 => self.observations.stale.push((register, value_in(&response), self.shared.now())),
            // A replica that has just started may not have the database or table yet.
            400 | 404 | 503 => {}
            _ => panic!("POST {url}: {} {}", response.status, response.text()),
        }
    }

    fn change(&mut self, register: u64, control: &WorkerControl, action: impl FnOnce(u64, u64) -> RegisterAction) {
        self.changes += 1;
        let token = (self.number + 1) * 1_000_000 + self.changes;
        let from = self.seen.get(&register).copied().unwrap_or(0);
        // An empty register cannot be swapped.
        let action = match action(from, token) {
            RegisterAction::Swap { from: 0, to } => RegisterAction::Write(to),
            other => other,
        };
        let statement = match action {
            RegisterAction::Write(to) => json!({"sql": "INSERT INTO registers VALUES(?, ?) ON CONFLICT(name) \
                DO UPDATE SET value = excluded.value", "args": [register, to], "expect": {"rows_affected": 1}}),
            RegisterAction::Swap { from, to } => {
                json!({"sql": "UPDATE registers SET value = ? WHERE name = ? AND value = ?",
                "args": [to, register, from], "expect": {"rows_affected": 1}})
            }
            RegisterAction::Delete => json!({"sql": "DELETE FROM registers WHERE name = ?", "args": [register],
                "expect": {"rows_affected": 1}}),
            RegisterAction::Read => unreachable!("reads are not mutations"),
        };
        let body = json!({"statements": [statement, {"sql": "INSERT INTO tokens VALUES(?)", "args": [token]}]});
        let key = self.key(token);
        let path = format!("/v1/db/{}/batch?timeout=1s", database(register));
        let called = self.shared.now();
        let observed = match self.send(control, "POST", &path, Some(&key), body.to_string().as_bytes()) {
            RequestOutcome::Done(_) => Observed::Done(true),
            RequestOutcome::Rejected => Observed::Done(false),
            RequestOutcome::Unknown => Observed::Unknown,
        };
        match (action, observed) {
            (RegisterAction::Write(to) | RegisterAction::Swap { to, .. }, Observed::Done(true)) => {
                self.seen.insert(register, to)
            }
            (RegisterAction::Delete, Observed::Done(_)) => self.seen.insert(register, 0),
            _ => None,
        };
        self.note(register, Some(token), action, observed, called);
    }

    fn key(&self, token: u64) -> String {
        match self.shared.keys {
            Keys::Dated => uuid::Uuid::now_v7().to_string(),
            Keys::Undated => format!("recorder-{:x}-{token}", self.shared.seed),
        }
    }

    /// Uploads a file and downloads it from the next replica.
    fn store_media(&mut self, control: &WorkerControl) {
        self.changes += 1;
        let token = (self.number + 1) * 1_000_000 + self.changes;
        let noise = Noise::new(self.random.word(), self.random.below(MEDIA_MAX));
        let digest = noise.clone().digest();
        let bytes = noise.bytes();
        let name = format!("file-{token}");
        let path = format!("/v1/db/{}/media/{name}?timeout=1s", database(0));
        let key = self.key(token);
        let RequestOutcome::Done(_) = self.send(control, "PUT", &path, Some(&key), &bytes) else { return };
        self.observations.media.insert(name.clone(), digest);
        self.endpoint += 1;
        let path = format!("/v1/db/{}/media/{name}?level=linearizable&timeout=1s", database(0));
        if let RequestOutcome::Done(response) = self.send(control, "GET", &path, None, b"") {
            assert!(
                Digest::of(&response.body) == digest,
                "{path} returned wrong content ({} bytes)",
                response.body.len()
            );
        }
    }
}

/// The value returned by a query, or 0 if there is no row.
fn value_in(response: &TestResponse) -> u64 {
    match &response.json::<Value>()["rows"][0][0] {
        Value::Null => 0,
        value => value.as_u64().expect("expected an integer"),
    }
}

/// The combined history of all clients.
#[derive(Debug)]
pub struct RecordedHistory {
    shared: Arc<Recording>,
    observations: Observations,
}

impl RecordedHistory {
    fn acknowledged(&self) -> usize {
        self.observations.events.iter().filter(|event| event.token.is_some() && is_done(&event.operation)).count()
    }

    /// Asserts that the history is linearizable, that the running replicas have all acknowledged writes and files, and
    /// that they are identical.
    #[track_caller]
    pub fn verify(self, cluster: &Cluster) {
        assert!(self.acknowledged() > 0, "no change was acknowledged");
        if let Err(violation) = self.violation(cluster) {
            panic!("{violation}");
        }
        cluster.assert_same_everywhere();
    }

    /// Checks the history against the replicas.
    ///
    /// # Errors
    ///
    /// Describes the first violation found.
    pub fn violation(mut self, cluster: &Cluster) -> Result<(), String> {
        let live = cluster.live();
        let tokens = self.check_tokens(cluster.replica(live[0]))?;
        for id in &live {
            self.read_all(cluster.replica(*id));
        }
        self.settle(&tokens);
        for register in 0..REGISTERS {
            let events = self.observations.events.iter().filter(|event| event.register == register);
            let history: Vec<RegisterOperation> = events.map(|event| event.operation).collect();
            export_for_porcupine(&history, &format!("{:x}-{register}", self.shared.seed));
            check(&history).map_err(|error| format!("register {register}: {error}"))?;
        }
        self.check_stale()?;
        for id in &live {
            self.check_media(cluster.replica(*id))?;
        }
        let unknown = self.observations.events.iter().filter(|event| event.operation.returned == u64::MAX).count();
        println!(
            "checked {} operations ({unknown} without a response) and {} files on replicas {live:?}",
            self.observations.events.len(),
            self.observations.media.len()
        );
        Ok(())
    }

    /// Checks that acknowledged mutations were applied exactly once, rejected ones never, and all others at most once.
    fn check_tokens(&self, replica: &TestReplica) -> Result<BTreeSet<u64>, String> {
        let mut found: BTreeMap<u64, u64> = BTreeMap::new();
        for db in (0..DATABASES).map(database) {
            let response = replica.try_sql(&db, "SELECT token, count(*) FROM tokens GROUP BY 1", json!([]));
            if response.status != 200 {
                return Err(format!("failed to read {db}: {} {}", response.status, response.text()));
            }
            let rows = response.json::<Value>();
            let rows = rows["rows"].as_array().expect("expected rows");
            let number = |value: &Value| value.as_u64().expect("expected an integer");
            found.extend(rows.iter().map(|row| (number(&row[0]), number(&row[1]))));
        }
        let sent: BTreeMap<u64, &RegisterOperation> =
            self.observations.events.iter().filter_map(|event| Some((event.token?, &event.operation))).collect();
        for (token, operation) in &sent {
            let count = found.get(token).copied().unwrap_or(0);
            let right = match operation.observed {
                Observed::Done(true) => count == 1,
                Observed::Done(false) => count == 0,
                Observed::Value(_) | Observed::Unknown => count <= 1,
            };
            if !right {
                return Err(format!("replica {}: {operation:?} was applied {count} times", replica.id));
            }
        }
        match found.keys().find(|token| !sent.contains_key(token)) {
            Some(token) => Err(format!("replica {}: no client sent token {token}", replica.id)),
            None => Ok(found.into_keys().collect()),
        }
    }

    /// Appends a final read of every register to the history.
    fn read_all(&mut self, replica: &TestReplica) {
        for register in 0..REGISTERS {
            let called = self.shared.now();
            let select = "SELECT value FROM registers WHERE name = ?";
            let value = value_in(&replica.try_sql(&database(register), select, json!([register])).expect(200));
            let operation = RegisterOperation {
                action: RegisterAction::Read,
                observed: Observed::Value(value),
                called,
                returned: self.shared.now(),
            };
            self.observations.events.push(RegisterEvent { register, token: None, operation });
        }
    }

    /// Resolves unknown outcomes: a mutation took effect if and only if its token exists.
    fn settle(&mut self, tokens: &BTreeSet<u64>) {
        self.observations.events.retain_mut(|event| {
            if event.operation.observed != Observed::Unknown {
                return true;
            }
            event.operation.observed = Observed::Done(true);
            event.operation.returned = u64::MAX;
            event.token.is_some_and(|token| tokens.contains(&token))
        });
    }

    fn check_stale(&self) -> Result<(), String> {
        let mut sent: BTreeMap<(u64, u64), u64> = BTreeMap::new();
        for event in &self.observations.events {
            match event.operation.action {
                RegisterAction::Write(to) | RegisterAction::Swap { to, .. } => {
                    sent.insert((event.register, to), event.operation.called);
                }
                RegisterAction::Delete | RegisterAction::Read => {}
            }
        }
        for (register, value, returned) in self.observations.stale.iter().filter(|(_, value, _)| *value != 0) {
            if sent.get(&(*register, *value)).is_none_or(|called| called > returned) {
                return Err(format!("register {register}: a stale read returned {value} before any client wrote it"));
            }
        }
        Ok(())
    }

    fn check_media(&self, replica: &TestReplica) -> Result<(), String> {
        // After a linearizable read, the replica has applied every upload, so plain GETs find the files.
        let _ = replica.databases();
        for (name, digest) in &self.observations.media {
            let response = replica.get(&format!("/v1/db/{}/media/{name}", database(0)));
            if response.status != 200 || Digest::of(&response.body) != *digest {
                let status = response.status;
                let length = response.body.len();
                return Err(format!("replica {}: GET {name} returned status {status} and {length} bytes", replica.id));
            }
        }
        Ok(())
    }
}

/// Writes a history without unknown outcomes to `D3B_HISTORY_DIR`, if that is set, for `tests/consensus/porcupine`.
fn export_for_porcupine(history: &[RegisterOperation], name: &str) {
    let Some(directory) = std::env::var_os("D3B_HISTORY_DIR") else { return };
    let operations = history.iter().map(|operation| {
        let (action, from, value) = match (operation.action, operation.observed) {
            (RegisterAction::Read, Observed::Value(value)) => ("read", 0, value),
            (RegisterAction::Write(to), Observed::Done(_)) => ("write", 0, to),
            (RegisterAction::Swap { from, to }, Observed::Done(_)) => ("swap", from, to),
            (RegisterAction::Delete, Observed::Done(_)) => ("delete", 0, 0),
            _ => panic!("unresolved operation {operation:?}"),
        };
        let returned = i64::try_from(operation.returned).unwrap_or(i64::MAX);
        json!({"action": action, "from": from, "value": value, "done": is_done(operation),
            "called": operation.called, "returned": returned})
    });
    let test = std::thread::current().name().unwrap_or_default().replace("::", "-");
    let path = std::path::Path::new(&directory).join(format!("{test}-{name}.json"));
    std::fs::write(path, operations.collect::<Value>().to_string()).expect("D3B_HISTORY_DIR is writable");
}

fn is_done(operation: &RegisterOperation) -> bool {
    operation.observed == Observed::Done(true)
}
