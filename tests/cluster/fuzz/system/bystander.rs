//! A client of a database that no step touches. It writes and reads concurrently with the script.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use d3b_tests::Http;
use serde_json::json;

use crate::failure::{Checked, Oracle, body};

pub const BYSTANDER: &str = "bystander";

const INTERVAL: Duration = Duration::from_millis(200);

/// The client stops when this is dropped.
pub struct Bystander {
    progress: Arc<Mutex<Progress>>,
    wake: mpsc::SyncSender<()>,
}

struct Progress {
    /// The endpoint of a paused replica, where a request would only time out.
    avoided: Option<String>,
    /// Rows that were written and read back.
    rows: u64,
    last_success: Instant,
    /// The first wrong result or outage.
    problem: Option<&'static str>,
}

impl Bystander {
    /// Starts the client. `patience` is its timeout for one write and read, including retries.
    pub fn start(endpoints: Vec<String>, patience: Duration) -> Bystander {
        let progress =
            Arc::new(Mutex::new(Progress { avoided: None, rows: 0, last_success: Instant::now(), problem: None }));
        let shared = Arc::clone(&progress);
        let (wake, woken) = mpsc::sync_channel(0);
        thread::spawn(move || {
            let http = Http::persistent(Duration::from_secs(5));
            for endpoint in endpoints.iter().cycle() {
                if woken.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Disconnected) {
                    return;
                }
                if shared.lock().expect("mutex poisoned").avoided.as_ref() == Some(endpoint) {
                    continue;
                }
                let row = shared.lock().expect("mutex poisoned").rows + 1;
                let count = insert_and_count(&http, endpoint, row);
                let mut progress = shared.lock().expect("mutex poisoned");
                match count {
                    Some(count) if count == row => {
                        progress.rows = row;
                        progress.last_success = Instant::now();
                    }
                    Some(_) => progress.problem = Some("acknowledged rows are missing"),
                    None if progress.last_success.elapsed() > patience => progress.problem = Some("no response"),
                    None => {}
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

    pub fn avoid(&self, endpoint: Option<String>) {
        self.progress.lock().expect("mutex poisoned").avoided = endpoint;
    }

    pub fn check(&self) -> Checked {
        let progress = self.progress.lock().expect("mutex poisoned");
        progress.problem.map_or(Ok(()), |it| Oracle::Bystander.fail(it, format!("after {} rows", progress.rows)))
    }
}

fn insert_and_count(http: &Http, endpoint: &str, row: u64) -> Option<u64> {
    let url = format!("{endpoint}/v1/db/{BYSTANDER}/query");
    let run = |sql: &str| http.try_post(&url, None, &json!({ "sql": sql })).ok().filter(|it| it.status == 200);
    run(&format!("INSERT OR IGNORE INTO t VALUES({row})"))?;
    body(&run("SELECT count(*) FROM t")?)["rows"][0][0].as_u64()
}
