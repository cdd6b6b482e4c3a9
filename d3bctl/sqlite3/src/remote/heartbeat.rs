//! Notifies the cluster that the program is alive, so that its transaction keeps the write lock between statements.
//!
//! An open socket would not do: proxies pool their connections, and the replica at the other end may restart.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use d3b::client::{Body, HttpClient, Request};
use d3b::session::StreamTransaction;
use d3b::{DatabaseName, lock};

/// Limits the rate of heartbeats, whatever the server asks for.
const INTERVAL_MIN: Duration = Duration::from_millis(20);
/// How long each replica may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends a connection's heartbeats from a thread, which ends soon after the last transaction.
pub(super) struct Heartbeat {
    shared: Arc<Shared>,
    /// The process that has the thread.
    process: u32,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    closed: Condvar,
}

#[derive(Default)]
struct State {
    transaction: Option<StreamTransaction>,
    has_thread: bool,
}

impl Heartbeat {
    pub fn new() -> Heartbeat {
        Heartbeat { shared: Arc::default(), process: std::process::id() }
    }

    /// Sets the transaction that is open after a statement.
    pub fn follow(&mut self, transaction: Option<&StreamTransaction>, client: &HttpClient, database: &DatabaseName) {
        if self.process != std::process::id() {
            *self = Heartbeat::new();
        }
        let mut state = lock(&self.shared.state);
        state.transaction = transaction.cloned();
        if transaction.is_some() && !state.has_thread {
            let shared = Arc::clone(&self.shared);
            let client = client.renewed();
            let database = database.clone();
            // Without the thread, the idle timeout applies, as it does to other clients.
            state.has_thread = super::spawn("d3b-heartbeat", move || shared.run(client, &database)).is_ok();
        }
    }
}

impl Shared {
    fn run(&self, mut client: HttpClient, database: &DatabaseName) {
        let timeout = RESPONSE_TIMEOUT * client.endpoints().len() as u32;
        while let Some(id) = self.next_due() {
            let request = Request::post(&["v1", "db", database.as_str(), "transactions", &id, "heartbeat"]);
            let request = request.body("application/json", Body::bytes("{}")).waiting(timeout, false).once();
            match client.send(&request) {
                Ok(response) => client.prefer(response.endpoint()),
                // The next statement finds out why the transaction has ended.
                Err(d3b::client::ClientError::ApiError { error, .. }) if !error.is_transient() => {
                    lock(&self.state).transaction.take_if(|transaction| transaction.id == id);
                }
                Err(_) => {}
            }
        }
    }

    /// Waits until a transaction has been open for a whole interval, and returns its ID. Returns `None` if the thread must end.
    fn next_due(&self) -> Option<String> {
        let mut state = lock(&self.state);
        while let Some(transaction) = &state.transaction {
            let interval = Duration::from_millis(transaction.heartbeat_ms).max(INTERVAL_MIN);
            let id = transaction.id.clone();
            state = self.closed.wait_timeout(state, interval).unwrap_or_else(PoisonError::into_inner).0;
            // Statements do not replace heartbeats, because some never reach the transaction's host.
            if state.transaction.as_ref().is_some_and(|current| current.id == id) {
                return Some(id);
            }
        }
        state.has_thread = false;
        None
    }
}

impl Drop for Heartbeat {
    fn drop(&mut self) {
        // After a fork, the parent's thread may seem to hold the mutex.
        if self.process == std::process::id() {
            lock(&self.shared.state).transaction = None;
            self.shared.closed.notify_one();
        }
    }
}
