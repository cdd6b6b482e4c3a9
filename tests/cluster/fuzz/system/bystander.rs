//! A client of a database that no step touches. It writes and reads concurrently with the script.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;

use super::client::Client;
use crate::failure::{Checked, Oracle, Stop, body, code};

pub const BYSTANDER: &str = "bystander";

const INTERVAL: Duration = Duration::from_millis(200);

/// The client stops when this is dropped.
pub struct Bystander {
    progress: Arc<Mutex<Progress>>,
    wake: mpsc::SyncSender<()>,
}

struct Progress {
    /// The endpoint of an impaired replica, where a request would only time out.
    avoided: Option<String>,
    /// Rows that were written and read back.
    rows: u64,
    last_success: Instant,
    /// The first wrong result or outage.
    problem: Option<Stop>,
}

impl Bystander {
    /// Starts the client. `timeout` applies to one write and read, including retries. `rows` were written before.
    pub fn start(client: &Client, endpoints: Vec<String>, timeout: Duration, rows: u64) -> Bystander {
        let progress =
            Arc::new(Mutex::new(Progress { avoided: None, rows, last_success: Instant::now(), problem: None }));
        let shared = Arc::clone(&progress);
        let (wake, woken) = mpsc::sync_channel(0);
        let client = client.with_timeout(Duration::from_secs(5));
        thread::spawn(move || {
            for endpoint in endpoints.iter().cycle() {
                if woken.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Disconnected) {
                    return;
                }
                if shared.lock().expect("mutex poisoned").avoided.as_ref() == Some(endpoint) {
                    continue;
                }
                let row = shared.lock().expect("mutex poisoned").rows + 1;
                let count = insert_and_count(&client, endpoint, row);
                let mut progress = shared.lock().expect("mutex poisoned");
                if let Err(problem) = count.and_then(|count| progress.record(count, timeout)) {
                    progress.problem = Some(problem);
                    return;
                }
            }
        });
        Bystander { progress, wake }
    }

    /// Returns the number of rows so far, and asks for another.
    pub fn prompt(&self) -> u64 {
        // This fails if it is already busy.
        let _ = self.wake.try_send(());
        self.progress.lock().expect("mutex poisoned").rows
    }

    /// Stops the client. Returns the number of rows once its last request has ended.
    pub fn stop(self) -> u64 {
        let Bystander { progress, wake } = self;
        drop(wake);
        d3b_tests::wait_until("the bystander stops", || Arc::strong_count(&progress) == 1);
        progress.lock().expect("mutex poisoned").rows
    }

    pub fn avoid(&self, endpoint: Option<String>) {
        self.progress.lock().expect("mutex poisoned").avoided = endpoint;
    }

    pub fn check(&self) -> Checked {
        self.progress.lock().expect("mutex poisoned").problem.clone().map_or(Ok(()), Err)
    }
}

impl Progress {
    fn record(&mut self, count: Option<u64>, timeout: Duration) -> Checked {
        let detail = format!("after {} rows", self.rows);
        match count {
            Some(count) if count == self.rows + 1 => {
                self.rows = count;
                self.last_success = Instant::now();
                Ok(())
            }
            Some(_) => Oracle::Bystander.fail("acknowledged rows are missing", detail),
            None if self.last_success.elapsed() > timeout => Oracle::Bystander.fail("no response", detail),
            None => Ok(()),
        }
    }
}

/// Returns `None` if the replica is unavailable.
fn insert_and_count(client: &Client, endpoint: &str, row: u64) -> Checked<Option<u64>> {
    let url = format!("{endpoint}/v1/db/{BYSTANDER}/query");
    let run = |sql: &str| match client.send("POST", &url, None, json!({ "sql": sql }).to_string().as_bytes()) {
        Ok(response) if response.status == 200 => Ok(Some(body(&response))),
        Ok(response) if !matches!(response.status, 408 | 429 | 503 | 504 | 507) => {
            Oracle::Bystander.fail(format!("a request failed with {}", code(&response)), response.text())
        }
        _ => Ok(None),
    };
    if run(&format!("INSERT OR IGNORE INTO t VALUES({row})"))?.is_none() {
        return Ok(None);
    }
    Ok(run("SELECT count(*) FROM t")?.and_then(|result| result["rows"][0][0].as_u64()))
}
