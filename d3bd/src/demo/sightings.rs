//! The table that the demo writes to while a person looks at it, and what these writes show of a failure.

use std::time::{Duration, Instant};

use d3b::api::ClusterInfo;
use d3b::client::{ClientError, HttpClient, Request};
use d3b::{IdempotencyKey, Retry, splitmix64};
use serde_json::{Value, json};

/// The time between two rows.
const INTERVAL: Duration = Duration::from_secs(1);
/// How many rows the table keeps.
const ROWS_MAX: u32 = 1_000;
/// How long one attempt to write may take. Ctrl-C waits for it.
const ATTEMPT_MAX: Duration = Duration::from_secs(2);

const PLACES: [&str; 5] = ["harbour", "old mill", "river bend", "orchard", "church tower"];

/// Writes the table `sightings` of the database `birds`, as an application would: to any replica that answers.
pub(super) struct Sightings {
    client: HttpClient,
    birds: Vec<&'static str>,
    /// Numbers the writes. A write keeps its number, and with it its idempotency key, until it has an outcome.
    number: u64,
    /// The id of the newest row that was acknowledged.
    last_id: u64,
    due: Instant,
    /// When a replica was found dead, until a write is acknowledged after that.
    failed_at: Option<Instant>,
    /// Whether the last write was refused, for example because the user has dropped the table.
    is_refused: bool,
}

impl Sightings {
    /// Creates the table with its first row.
    pub fn create(client: HttpClient, birds: Vec<&'static str>) -> Result<Sightings, ClientError> {
        const CREATE: &str = "CREATE TABLE sightings(id INTEGER PRIMARY KEY, bird TEXT, place TEXT, seen_at TEXT DEFAULT CURRENT_TIMESTAMP)";
        let due = Instant::now() + INTERVAL;
        let failed_at = None;
        let mut sightings = Sightings { client, birds, number: 0, last_id: 1, due, failed_at, is_refused: false };
        sightings.client.send(&sightings.batch(json!([{ "sql": CREATE }, sightings.insert()])))?;
        sightings.number += 1;
        Ok(sightings)
    }

    /// A replica has ended. The next write follows at once, and tells how the cluster has coped.
    pub fn report_next_write(&mut self) {
        self.due = Instant::now();
        self.failed_at.get_or_insert(self.due);
    }

    /// Writes a row if it is time. Returns news for the user, if there is any.
    pub fn write_if_due(&mut self) -> Option<String> {
        if Instant::now() < self.due {
            return None;
        }
        let statements = json!([
            self.insert(),
            { "sql": "SELECT count(*) FROM sightings WHERE id = ?", "args": [self.last_id] },
            { "sql": "DELETE FROM sightings WHERE id <= last_insert_rowid() - ?", "args": [ROWS_MAX] },
        ]);
        let sent = self.client.send(&self.batch(statements).waiting(ATTEMPT_MAX, true));
        let news = match sent.and_then(|response| Ok((self.client.only(response.endpoint()), response.json()?))) {
            Ok((replica, answer)) => self.acknowledged(&replica, &answer),
            Err(ClientError::ApiError { problem, .. }) if problem.code.retry() == Retry::Never => {
                let is_news = !std::mem::replace(&mut self.is_refused, true);
                is_news.then(|| format!("The demo cannot add rows to sightings now: {problem}"))
            }
            // The outcome may be unknown, so the same write is sent again.
            Err(_) => return None,
        };
        self.number = self.number + 1;
        self.due = Instant::now() + INTERVAL;
        news
    }

    fn acknowledged(&mut self, replica: &HttpClient, answer: &Value) -> Option<String> {
        let id = answer["results"][0]["last_insert_rowid"].as_u64().unwrap_or(0);
        let before = std::mem::replace(&mut self.last_id, id);
        self.is_refused = false;
        let took = self.failed_at.take()?.elapsed().as_millis();
        let cluster = replica.send(&Request::get(&["v1", "cluster"])).and_then(|it| it.json::<ClusterInfo>());
        let leader = cluster.ok().and_then(|cluster| cluster.leader);
        let leads =
            leader.map_or_else(|| "The others go on".to_owned(), |id| format!("Replica {id} is the leader now"));
        let kept = if answer["results"][1]["rows"][0][0] == 1 { "is still there" } else { "is not in the table" };
        Some(format!("{leads}. Sighting {id} was written {took} ms later, and sighting {before} from before {kept}."))
    }

    /// The same statement in each attempt of a write.
    fn insert(&self) -> Value {
        let mut seed = self.number;
        let mut choose =
            |texts: &[&'static str]| texts[usize::from(splitmix64(&mut seed).to_le_bytes()[0]) % texts.len()];
        let args = [choose(&self.birds), choose(&PLACES)];
        json!({ "sql": "INSERT INTO sightings(bird, place) VALUES(?, ?)", "args": args })
    }

    fn batch(&self, statements: Value) -> Request {
        let key = IdempotencyKey::new(format!("sighting-{}", self.number)).expect("it is printable ASCII");
        let body = Value::from_iter([("statements", statements)]);
        Request::post(&["v1", "db", "birds", "batch"]).json(&body).write(&key, "birds")
    }
}
