//! The demo's background writer. It inserts a row every second and reports how writes fare during a failover.

use std::time::{Duration, Instant};

use d3b::api::ClusterInfo;
use d3b::client::{ClientError, HttpClient, Request};
use d3b::{IdempotencyKey, Retry, splitmix64};
use serde_json::{Value, json};

const INTERVAL: Duration = Duration::from_secs(1);
/// Older rows are deleted.
const ROWS_MAX: u32 = 1_000;
/// Timeout for one write attempt. It also bounds how long Ctrl-C can be delayed.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

const PLACES: [&str; 5] = ["harbour", "old mill", "river bend", "orchard", "church tower"];

/// Writes to the `sightings` table in the `birds` database through any available replica, as an application would.
pub(super) struct Sightings {
    client: HttpClient,
    /// Sequence number of the current write. The idempotency key derives from it, so it advances only once the outcome
    /// is known.
    number: u64,
    /// ID of the last acknowledged row.
    last_id: u64,
    due: Instant,
    /// When a replica failure was detected. Cleared by the next acknowledged write.
    failed_at: Option<Instant>,
    /// Whether the last write was rejected, for example because the user dropped the table.
    is_rejected: bool,
}

impl Sightings {
    /// Creates the table with its first row.
    ///
    /// # Errors
    ///
    /// Fails if the request fails.
    pub fn create(client: HttpClient) -> Result<Sightings, ClientError> {
        const CREATE: &str = "CREATE TABLE sightings(id INTEGER PRIMARY KEY, bird TEXT, place TEXT, seen_at TEXT DEFAULT CURRENT_TIMESTAMP)";
        let due = Instant::now() + INTERVAL;
        let mut sightings = Sightings { client, number: 0, last_id: 1, due, failed_at: None, is_rejected: false };
        sightings.client.send(&sightings.batch(json!([{ "sql": CREATE }, sightings.insert()])))?;
        sightings.number += 1;
        Ok(sightings)
    }

    /// Call when a replica has exited. The next write is sent immediately and its result is reported.
    pub fn report_next_write(&mut self) {
        self.due = Instant::now();
        self.failed_at.get_or_insert(self.due);
    }

    /// Writes a row if one is due. Returns a message for the user, if any.
    pub fn write_if_due(&mut self) -> Option<String> {
        if Instant::now() < self.due {
            return None;
        }
        let statements = json!([
            self.insert(),
            { "sql": "SELECT count(*) FROM sightings WHERE id = ?", "args": [self.last_id] },
            { "sql": "DELETE FROM sightings WHERE id <= last_insert_rowid() - ?", "args": [ROWS_MAX] },
        ]);
        let sent = self.client.send(&self.batch(statements).waiting(ATTEMPT_TIMEOUT, true));
        let message = match sent.and_then(|response| Ok((self.client.only(response.endpoint()), response.json()?))) {
            Ok((replica, body)) => self.acknowledged(&replica, &body),
            Err(ClientError::ApiError { error, .. }) if error.code.retry() == Retry::Never => {
                let is_first = !std::mem::replace(&mut self.is_rejected, true);
                is_first.then(|| format!("The demo cannot insert into sightings: {error}"))
            }
            // The outcome may be unknown, so retry the same write.
            Err(_) => return None,
        };
        self.number += 1;
        self.due = Instant::now() + INTERVAL;
        message
    }

    fn acknowledged(&mut self, replica: &HttpClient, body: &Value) -> Option<String> {
        let id = body["results"][0]["last_insert_rowid"].as_u64().unwrap_or(0);
        let before = std::mem::replace(&mut self.last_id, id);
        self.is_rejected = false;
        let took = self.failed_at.take()?.elapsed().as_millis();
        let cluster = replica.send(&Request::get(&["v1", "cluster"])).and_then(|it| it.json::<ClusterInfo>());
        let leader = cluster.ok().and_then(|cluster| cluster.leader);
        let leader_status = leader.map_or_else(
            || "The remaining replicas continue".to_owned(),
            |id| format!("Replica {id} is the leader now"),
        );
        let status = if body["results"][1]["rows"][0][0] == 1 { "is still there" } else { "is not in the table" };
        Some(format!(
            "{leader_status}. Sighting {id} was written {took} ms later, and the earlier sighting {before} {status}."
        ))
    }

    /// Deterministic, so that every retry of a write sends the same statement.
    fn insert(&self) -> Value {
        let mut seed = self.number;
        let mut choose =
            |texts: &[&'static str]| texts[usize::from(splitmix64(&mut seed).to_le_bytes()[0]) % texts.len()];
        let args = [choose(&super::BIRDS.map(|(name, ..)| name)), choose(&PLACES)];
        json!({ "sql": "INSERT INTO sightings(bird, place) VALUES(?, ?)", "args": args })
    }

    fn batch(&self, statements: Value) -> Request {
        let key = IdempotencyKey::new(format!("sighting-{}", self.number)).expect("the key is printable ASCII");
        let body = Value::from_iter([("statements", statements)]);
        Request::post(&["v1", "db", "birds", "batch"]).json(&body).write(&key, "birds")
    }
}
