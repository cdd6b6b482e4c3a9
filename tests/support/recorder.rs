//! Records what concurrent clients did and what they were told while faults happen. Then it checks that a single server
//! could have given the same answers: the history is linearizable, every acknowledged write was done once, and every
//! refused write never.
//!
//! The clients write, swap, delete and read registers at all replicas. If a write is not answered, they repeat it at
//! the next replica with the same idempotency key. Every change of a register also inserts a token into a second table,
//! in the same batch and without a unique index. At the end the tokens tell which unanswered writes were done.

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
use crate::wait::{PATIENCE, back_off, wait_until_within};
use crate::workers::{WorkerControl, Workers};

/// Few, so that clients use the same ones.
const REGISTERS: u64 = 6;
/// How many databases the registers are spread over.
const DATABASES: u64 = 2;
const CLIENTS: u64 = 6;
/// How long a client waits for one answer. Replicas answer sooner, unless they are paused.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// After this time a client records that the outcome is unknown.
const GIVE_UP: Duration = Duration::from_secs(25);
/// The size of the largest media file, in bytes.
const MEDIA_MAX: u64 = 100_000;

/// The idempotency keys of the clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keys {
    /// They contain the time, as recommended.
    Dated,
    /// They do not, for tests with wrong clocks.
    Undated,
}

/// A change or a read of a register.
#[derive(Debug, Clone)]
struct RegisterEvent {
    register: u64,
    /// The token that it inserts. A read inserts none.
    token: Option<u64>,
    operation: RegisterOperation,
}

/// What the clients remember.
#[derive(Debug, Default)]
struct Notes {
    events: Vec<RegisterEvent>,
    /// Stale reads: the register, the value, and the time of the answer.
    stale: Vec<(u64, u64, u64)>,
    /// The acknowledged media files.
    media: BTreeMap<String, Digest>,
}

/// What all clients share.
#[derive(Debug)]
struct Recording {
    /// The common clock begins here.
    began: Instant,
    endpoints: Vec<String>,
    keys: Keys,
    seed: u64,
}

impl Recording {
    fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }
}

/// Clients at work.
#[derive(Debug)]
pub struct HistoryRecorder {
    shared: Arc<Recording>,
    clients: Workers<Notes>,
}

/// The database of a register.
fn database(register: u64) -> String {
    format!("record-{}", register % DATABASES)
}

impl HistoryRecorder {
    /// Creates the tables, and starts clients that are spread over all replicas.
    #[track_caller]
    pub fn start(cluster: &Cluster, random: &mut Random, keys: Keys) -> HistoryRecorder {
        for db in (0..DATABASES).map(database) {
            cluster.create_with(&db, "registers(name INTEGER PRIMARY KEY, value INTEGER NOT NULL)");
            cluster.replica(cluster.live()[0]).run(&db, "CREATE TABLE tokens(token INTEGER NOT NULL)");
        }
        let began = Instant::now();
        let endpoints = cluster.endpoints();
        let seed = random.word();
        let shared = Arc::new(Recording { began, endpoints, keys, seed });
        let clients = Workers::start((0..CLIENTS).map(|number| {
            let client = RecordingClient::new(number, Arc::clone(&shared));
            move |control: &WorkerControl| client.work(control)
        }));
        HistoryRecorder { shared, clients }
    }

    /// Lets clients work while `test` runs, and verifies what they were told.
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

    /// Waits until `count` more operations were answered.
    #[track_caller]
    pub fn wait_for_more(&self, count: u64) {
        self.clients.wait_for_more(count);
    }

    /// The same for a cluster that may have no quorum: it waits no longer than `limit`.
    pub fn wait_for_more_if_possible(&self, count: u64, limit: Duration) {
        let goal = self.clients.count() + count;
        let deadline = Instant::now() + limit;
        wait_until_within(limit + PATIENCE, "operations are answered, or the time is over", || {
            self.clients.count() >= goal || Instant::now() >= deadline
        });
    }

    /// Stops the clients when their current operations are answered.
    #[track_caller]
    pub fn finish(self) -> RecordedHistory {
        let mut history = RecordedHistory { shared: self.shared, notes: Notes::default() };
        for notes in self.clients.finish() {
            history.notes.events.extend(notes.events);
            history.notes.stale.extend(notes.stale);
            history.notes.media.extend(notes.media);
        }
        history
    }
}

/// The outcome of a request.
enum RequestEnd {
    Done(TestResponse),
    /// Its `expect` was not met.
    Refused,
    Unknown,
}

struct RecordingClient {
    number: u64,
    shared: Arc<Recording>,
    random: Random,
    http: Http,
    endpoint: usize,
    /// How many changes it has sent.
    changes: u64,
    /// The last value that it saw in each register.
    seen: BTreeMap<u64, u64>,
    notes: Notes,
}

impl RecordingClient {
    fn new(number: u64, shared: Arc<Recording>) -> RecordingClient {
        let random = Random::new(shared.seed.wrapping_add(number));
        let endpoint = usize::try_from(number).expect("few clients");
        let http = Http::persistent(ANSWER_TIMEOUT);
        RecordingClient {
            number,
            shared,
            random,
            http,
            endpoint,
            changes: 0,
            seen: BTreeMap::new(),
            notes: Notes::default(),
        }
    }

    fn work(mut self, control: &WorkerControl) -> Notes {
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
        self.notes
    }

    /// Sends a request to one replica after the other until one answers, or it takes too long.
    fn ask(&mut self, control: &WorkerControl, method: &str, path: &str, key: Option<&str>, body: &[u8]) -> RequestEnd {
        let began = Instant::now();
        let mut headers = vec![("content-type", "application/json")];
        headers.extend(key.map(|key| ("idempotency-key", key)));
        loop {
            let endpoint = &self.shared.endpoints[self.endpoint % self.shared.endpoints.len()];
            match self.http.try_send(method, &format!("{endpoint}{path}"), &headers, body) {
                Ok(answer) if matches!(answer.status, 200 | 201) => {
                    control.answered();
                    // Clients change their replica from time to time.
                    if self.random.percent(20) {
                        self.endpoint += 1;
                    }
                    return RequestEnd::Done(answer);
                }
                Ok(answer) if answer.status == 409 && answer.problem().code == Code::ExpectationFailed => {
                    control.answered();
                    return RequestEnd::Refused;
                }
                // It may have been carried out. The next request with the same key tells.
                Ok(answer) if matches!(answer.status, 429 | 503 | 504 | 507) => {}
                // On a busy machine, one entry or the read itself may take longer than the timeout. Reads have no key.
                Ok(answer) if answer.status == 408 && key.is_none() => {}
                Ok(answer) => panic!("{method} {endpoint}{path} {key:?}: {} {}", answer.status, answer.text()),
                Err(_) => {}
            }
            if began.elapsed() > GIVE_UP {
                return RequestEnd::Unknown;
            }
            self.endpoint += 1;
            back_off();
        }
    }

    fn note(&mut self, register: u64, token: Option<u64>, action: RegisterAction, observed: Observed, called: u64) {
        let operation = RegisterOperation { action, observed, called, returned: self.shared.now() };
        self.notes.events.push(RegisterEvent { register, token, operation });
    }

    fn read(&mut self, register: u64, control: &WorkerControl) {
        let called = self.shared.now();
        let body = json!({"sql": "SELECT value FROM registers WHERE name = ?", "args": [register]}).to_string();
        let path = format!("/v1/db/{}/query?timeout=1s", database(register));
        let RequestEnd::Done(answer) = self.ask(control, "POST", &path, None, body.as_bytes()) else { return };
        let value = value_in(&answer);
        self.seen.insert(register, value);
        self.note(register, None, RegisterAction::Read, Observed::Value(value), called);
    }

    /// Reads what one replica has, however old. It must be a value that a client has written before.
    fn read_stale(&mut self, register: u64) {
        let endpoint = self.random.pick(&self.shared.endpoints);
        let url = format!("{endpoint}/v1/db/{}/query?level=stale", database(register));
        let body = json!({"sql": "SELECT value FROM registers WHERE name = ?", "args": [register]});
        let Ok(answer) = self.http.try_post(&url, None, &body) else { return };
        match answer.status {
            200 => self.notes.stale.push((register, value_in(&answer), self.shared.now())),
            // A replica that has just started may not have the database or its table yet.
            400 | 404 | 503 => {}
            _ => panic!("POST {url}: {} {}", answer.status, answer.text()),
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
            RegisterAction::Read => unreachable!("a read changes nothing"),
        };
        let body = json!({"statements": [statement, {"sql": "INSERT INTO tokens VALUES(?)", "args": [token]}]});
        let key = self.key(token);
        let path = format!("/v1/db/{}/batch?timeout=1s", database(register));
        let called = self.shared.now();
        let observed = match self.ask(control, "POST", &path, Some(&key), body.to_string().as_bytes()) {
            RequestEnd::Done(_) => Observed::Done(true),
            RequestEnd::Refused => Observed::Done(false),
            RequestEnd::Unknown => Observed::Unknown,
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

    /// Stores a file, and fetches it from the next replica.
    fn store_media(&mut self, control: &WorkerControl) {
        self.changes += 1;
        let token = (self.number + 1) * 1_000_000 + self.changes;
        let noise = Noise::new(self.random.word(), self.random.below(MEDIA_MAX));
        let digest = noise.clone().digest();
        let bytes = noise.bytes();
        let name = format!("file-{token}");
        let path = format!("/v1/db/{}/media/{name}?timeout=1s", database(0));
        let key = self.key(token);
        let RequestEnd::Done(_) = self.ask(control, "PUT", &path, Some(&key), &bytes) else { return };
        self.notes.media.insert(name.clone(), digest);
        self.endpoint += 1;
        let path = format!("/v1/db/{}/media/{name}?level=linearizable&timeout=1s", database(0));
        if let RequestEnd::Done(answer) = self.ask(control, "GET", &path, None, b"") {
            assert!(Digest::of(&answer.body) == digest, "{path} gives {} other bytes", answer.body.len());
        }
    }
}

/// The value that a query found, or 0.
fn value_in(answer: &TestResponse) -> u64 {
    match &answer.json::<Value>()["rows"][0][0] {
        Value::Null => 0,
        value => value.as_u64().expect("a number that a client sent"),
    }
}

/// What all clients remember.
#[derive(Debug)]
pub struct RecordedHistory {
    shared: Arc<Recording>,
    notes: Notes,
}

impl RecordedHistory {
    fn acknowledged(&self) -> usize {
        self.notes.events.iter().filter(|event| event.token.is_some() && is_done(&event.operation)).count()
    }

    /// Demands that the running replicas have what was acknowledged, that the history is linearizable, that files can
    /// be fetched, and that all replicas are equal.
    #[track_caller]
    pub fn verify(self, cluster: &Cluster) {
        assert!(self.acknowledged() > 0, "no change was acknowledged");
        if let Err(violation) = self.violation(cluster) {
            panic!("{violation}");
        }
        cluster.assert_same_everywhere();
    }

    /// Checks the history and the replicas.
    ///
    /// # Errors
    /// The first violation.
    pub fn violation(mut self, cluster: &Cluster) -> Result<(), String> {
        let live = cluster.live();
        let tokens = self.check_tokens(cluster.replica(live[0]))?;
        for id in &live {
            self.read_all(cluster.replica(*id));
        }
        self.settle(&tokens);
        for register in 0..REGISTERS {
            let events = self.notes.events.iter().filter(|event| event.register == register);
            let history: Vec<RegisterOperation> = events.map(|event| event.operation).collect();
            check(&history).map_err(|error| format!("register {register}: {error}"))?;
        }
        self.check_stale()?;
        for id in &live {
            self.check_media(cluster.replica(*id))?;
        }
        let unknown = self.notes.events.iter().filter(|event| event.operation.returned == u64::MAX).count();
        println!(
            "checked {} operations, {unknown} of them never answered, and {} files on replicas {live:?}",
            self.notes.events.len(),
            self.notes.media.len()
        );
        Ok(())
    }

    /// Checks that every acknowledged change was done once, every refused one never, and every other one at most once.
    fn check_tokens(&self, replica: &TestReplica) -> Result<BTreeSet<u64>, String> {
        let mut found: BTreeMap<u64, u64> = BTreeMap::new();
        for db in (0..DATABASES).map(database) {
            let answer = replica.try_sql(&db, "SELECT token, count(*) FROM tokens GROUP BY 1", json!([]));
            if answer.status != 200 {
                return Err(format!("{db} cannot be read: {} {}", answer.status, answer.text()));
            }
            let rows = answer.json::<Value>();
            let rows = rows["rows"].as_array().expect("rows");
            let number = |value: &Value| value.as_u64().expect("a number that a client sent");
            found.extend(rows.iter().map(|row| (number(&row[0]), number(&row[1]))));
        }
        let asked: BTreeMap<u64, &RegisterOperation> =
            self.notes.events.iter().filter_map(|event| Some((event.token?, &event.operation))).collect();
        for (token, operation) in &asked {
            let count = found.get(token).copied().unwrap_or(0);
            let right = match operation.observed {
                Observed::Done(true) => count == 1,
                Observed::Done(false) => count == 0,
                Observed::Value(_) | Observed::Unknown => count <= 1,
            };
            if !right {
                return Err(format!("replica {}: {operation:?} was done {count} times", replica.id));
            }
        }
        match found.keys().find(|token| !asked.contains_key(token)) {
            Some(token) => Err(format!("replica {}: no client has sent token {token}", replica.id)),
            None => Ok(found.into_keys().collect()),
        }
    }

    /// Reads every register once more.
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
            self.notes.events.push(RegisterEvent { register, token: None, operation });
        }
    }

    /// Decides the unanswered changes: those with a token were done at some time, the others never.
    fn settle(&mut self, tokens: &BTreeSet<u64>) {
        self.notes.events.retain_mut(|event| {
            if event.operation.observed != Observed::Unknown {
                return true;
            }
            event.operation.observed = Observed::Done(true);
            event.operation.returned = u64::MAX;
            event.token.is_some_and(|token| tokens.contains(&token))
        });
    }

    fn check_stale(&self) -> Result<(), String> {
        let mut asked: BTreeMap<(u64, u64), u64> = BTreeMap::new();
        for event in &self.notes.events {
            match event.operation.action {
                RegisterAction::Write(to) | RegisterAction::Swap { to, .. } => {
                    asked.insert((event.register, to), event.operation.called);
                }
                RegisterAction::Delete | RegisterAction::Read => {}
            }
        }
        for (register, value, told) in self.notes.stale.iter().filter(|(_, value, _)| *value != 0) {
            if asked.get(&(*register, *value)).is_none_or(|called| called > told) {
                return Err(format!("register {register}: a stale read found {value} before any client wrote it"));
            }
        }
        Ok(())
    }

    fn check_media(&self, replica: &TestReplica) -> Result<(), String> {
        // After a linearizable read the replica knows every file, so plain GETs find them.
        let _ = replica.databases();
        for (name, digest) in &self.notes.media {
            let answer = replica.get(&format!("/v1/db/{}/media/{name}", database(0)));
            if answer.status != 200 || Digest::of(&answer.body) != *digest {
                let status = answer.status;
                let length = answer.body.len();
                return Err(format!("replica {}: {name} is answered with {status}, {length} bytes", replica.id));
            }
        }
        Ok(())
    }
}

fn is_done(operation: &RegisterOperation) -> bool {
    operation.observed == Observed::Done(true)
}
