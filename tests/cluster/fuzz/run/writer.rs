//! The client threads of a race.

use std::sync::{Mutex, Weak};
use std::time::{Duration, Instant};

use d3b_tests::TestResponse;
use d3b_tests::wait::back_off;

use super::sql::{Reply, batch};
use super::transactions::Transaction;
use crate::script::{Request, Route};
use crate::system::client::{Client, conclusive};

/// Timeouts start short to get past a paused replica, and grow to suit a slow machine.
const TIMEOUT_MIN: Duration = Duration::from_secs(2);
const TIMEOUT_MAX: Duration = Duration::from_secs(8);

/// A unique number that a request appends to the only row of the table `turns`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Turn(pub u64);

impl Turn {
    pub fn statement(self) -> String {
        format!("UPDATE turns SET taken = taken || ' {}'", self.0)
    }
}

/// What a writer saw of one request.
#[derive(Debug)]
pub struct Call {
    pub turn: Turn,
    pub request: Request,
    pub sent: Instant,
    pub returned: Instant,
    /// The statements of an interactive transaction, with their replies.
    pub history: Vec<(String, Reply)>,
    /// The last reply.
    pub reply: Reply,
    pub is_retry: bool,
}

#[derive(Clone)]
pub struct Writer {
    client: Client,
    endpoints: Vec<String>,
    /// The index of the endpoint in use, and of the last one that failed.
    current: usize,
    avoided: Option<usize>,
    retries: u64,
    /// Why the last request of any writer was repeated. The writer gives up once this is dropped.
    race: Weak<Mutex<String>>,
}

impl Writer {
    pub fn new(client: &Client, endpoints: Vec<String>, race: Weak<Mutex<String>>) -> Writer {
        Writer { client: client.clone(), endpoints, current: 0, avoided: None, retries: 0, race }
    }

    fn fail_over(&mut self) {
        self.avoided = Some(self.current);
        self.current = (self.current + 1) % self.endpoints.len();
    }

    /// Tries each replica in turn until one gives a definite response. Returns `None` if the race has failed.
    pub fn send(&mut self, method: &str, path: &str, key: Option<Turn>, body: &[u8]) -> Option<TestResponse> {
        let started = Instant::now();
        let key = key.map(|turn| format!("turn-{}", turn.0));
        while self.race.strong_count() > 0 {
            let client = self.client.with_timeout(started.elapsed().clamp(TIMEOUT_MIN, TIMEOUT_MAX));
            let url = format!("{}{path}", self.endpoints[self.current]);
            match client.attempt(method, &url, key.as_deref(), body).and_then(|it| conclusive(it, self.retries > 0)) {
                Ok(response) => return Some(response),
                Err(reason) => *self.race.upgrade()?.lock().expect("mutex poisoned") = reason,
            }
            self.fail_over();
            self.retries += 1;
            back_off();
        }
        None
    }

    pub fn call(&mut self, turn: Turn, mut request: Request) -> Option<Call> {
        request.statements.push(turn.statement());
        self.retries = 0;
        self.current = (request.machine as usize - 1) % self.endpoints.len();
        if self.avoided == Some(self.current) {
            self.fail_over();
        }
        let sent = Instant::now();
        let mut history = Vec::new();
        let reply = if let Route::Batch { deferred_foreign_keys } = request.route {
            let body = batch(&request.statements, deferred_foreign_keys);
            self.send("POST", &format!("/v1/db/{}/batch", request.db), Some(turn), &body)?.into()
        } else {
            self.transaction(&request, &mut history)?
        };
        if matches!(reply, Reply::Lost(_)) {
            self.fail_over();
        }
        Some(Call { turn, request, sent, returned: Instant::now(), history, reply, is_retry: self.retries > 0 })
    }

    fn transaction(&mut self, request: &Request, history: &mut Vec<(String, Reply)>) -> Option<Reply> {
        let client = self.client.with_timeout(TIMEOUT_MIN);
        let endpoint = &self.endpoints[self.current];
        let mut transaction = match Transaction::begin(&client, endpoint, request) {
            Ok(transaction) => transaction,
            Err(reply) => return Some(reply),
        };
        let reply = match transaction.execute_all(&client, endpoint, &request.statements) {
            Ok(()) => self.send("POST", &transaction.commit_path(), None, b"")?.into(),
            Err(reply) => reply,
        };
        if !reply.is_success() {
            transaction.roll_back(&client, &self.endpoints[self.current]);
        }
        *history = transaction.history;
        Some(reply)
    }
}
