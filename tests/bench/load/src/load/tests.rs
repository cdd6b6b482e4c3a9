//! Tests the event loop against servers that respond, stall, reject requests and close connections.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use super::*;
use crate::{HttpResponse, WorkKind};

enum ScriptedReply {
    Status(u16),
    HangUp,
    StallThenStatus(Duration, u16),
}

/// Starts a server that replies to request `n` with `decide(n)`. It runs until the process exits.
fn server(decide: impl Fn(u64) -> ScriptedReply + Send + Sync + 'static) -> LoadTarget {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let decide = Arc::new(decide);
    let count = Arc::new(AtomicU64::new(0));
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let decide = Arc::clone(&decide);
            let count = Arc::clone(&count);
            std::thread::spawn(move || serve(stream.unwrap(), &*decide, &count));
        }
    });
    LoadTarget { address, host: address.to_string(), prefix: String::new(), tls: None }
}

fn serve(mut stream: TcpStream, decide: &dyn Fn(u64) -> ScriptedReply, count: &AtomicU64) {
    let mut bytes = Vec::new();
    let mut buffer = [0; 4096];
    loop {
        match stream.read(&mut buffer) {
            Ok(0) | Err(_) => return,
            Ok(size) => bytes.extend_from_slice(&buffer[..size]),
        }
        if !bytes.ends_with(b"\r\n\r\n") {
            continue;
        }
        bytes.clear();
        let status = match decide(count.fetch_add(1, Ordering::SeqCst)) {
            ScriptedReply::Status(status) => status,
            ScriptedReply::HangUp => return,
            ScriptedReply::StallThenStatus(time, status) => {
                std::thread::sleep(time);
                status
            }
        };
        let response = format!("HTTP/1.1 {status} x\r\ncontent-length: 2\r\n\r\nok");
        if stream.write_all(response.as_bytes()).is_err() {
            return;
        }
    }
}

/// Sends simple requests, and counts their outcomes.
struct Plain {
    /// What to do when a response is lost.
    lost: Lost,
    started: u64,
    done: u64,
    unknown: u64,
}

impl Workload for Plain {
    fn kinds(&self) -> &[WorkKind] {
        &[WorkKind { name: "plain", writes: true }]
    }

    fn begin(&mut self, _: usize) -> usize {
        self.started += 1;
        0
    }

    fn request(&mut self, _: usize, host: &str, out: &mut Vec<u8>) {
        out.extend_from_slice(format!("GET / HTTP/1.1\r\nhost: {host}\r\n\r\n").as_bytes());
    }

    fn check_response(&mut self, _: usize, response: &HttpResponse<'_>) -> ResponseVerdict {
        assert_eq!(response.body, b"ok");
        match response.status {
            200 => {
                self.done += 1;
                ResponseVerdict::Done(1)
            }
            503 => ResponseVerdict::Refused,
            status => ResponseVerdict::Wrong(status.to_string()),
        }
    }

    fn lost(&mut self, _: usize, is_final: bool) -> Lost {
        if is_final || self.lost == Lost::Unknown {
            self.unknown += 1;
        }
        self.lost
    }
}

fn plan(clients: usize, milliseconds: u64) -> LoadPlan {
    LoadPlan {
        clients,
        threads: 1,
        rate: None,
        warm_up: Duration::ZERO,
        duration: Duration::from_millis(milliseconds),
        timeout: Duration::from_secs(30),
        spread: true,
    }
}

fn drive(plan: &LoadPlan, targets: &[LoadTarget], lost: Lost) -> (LoadOutcome, Vec<Plain>) {
    let workloads = (0..plan.threads).map(|_| Plain { lost, started: 0, done: 0, unknown: 0 }).collect();
    run(plan, targets, workloads, &AtomicBool::new(false), |_| ()).unwrap()
}

#[test]
fn clients_are_distributed_over_threads() {
    assert_eq!(clients_per_thread(10, 3), [4, 3, 3]);
    assert_eq!(clients_per_thread(2, 2), [1, 1]);
}

#[test]
fn closed_loop_counts_every_operation() {
    let target = server(|_| ScriptedReply::Status(200));
    for threads in [1, 2] {
        let plan = LoadPlan { threads, ..plan(5, 300) };
        let (outcome, workloads) = drive(&plan, std::slice::from_ref(&target), Lost::Unknown);
        let (started, done) = workloads.iter().fold((0, 0), |sum, work| (sum.0 + work.started, sum.1 + work.done));
        assert!(done > 0 && started == done, "{started} started, but {done} completed");
        // Each client's last operation finishes after the measurement window.
        assert!(outcome.done() <= done && outcome.done() + 5 >= done, "{} of {done}", outcome.done());
        assert_eq!((outcome.errors, outcome.unknown, outcome.reconnects, outcome.interrupted), (0, 0, 0, false));
        assert_eq!(outcome.timeline.iter().map(|point| point.completed).sum::<u64>(), outcome.done());
        assert!(outcome.cpu > Duration::ZERO);
    }
}

#[test]
fn open_loop_avoids_coordinated_omission() {
    let stall = Duration::from_millis(400);
    let decide = move |number| {
        if number == 20 { ScriptedReply::StallThenStatus(stall, 200) } else { ScriptedReply::Status(200) }
    };
    let plan = LoadPlan { rate: Some(200.0), ..plan(1, 1_000) };
    let (outcome, _) = drive(&plan, &[server(decide)], Lost::Unknown);
    let latency = outcome.latency();
    // Of 200 requests, 80 are due during the stall. A closed loop would report only one slow request.
    assert!(latency.max() >= 390_000, "{}", latency.max());
    assert!(latency.quantile(0.75) >= 100_000, "{}", latency.quantile(0.75));
    assert!(outcome.backlog_max >= 60, "{}", outcome.backlog_max);
    assert!(outcome.gap.unwrap() >= Duration::from_millis(390));
}

#[test]
fn unsent_requests_count_toward_latency() {
    let plan = LoadPlan { rate: Some(100.0), ..plan(1, 500) };
    let slow = server(|_| ScriptedReply::StallThenStatus(Duration::from_millis(100), 200));
    let (outcome, workloads) = drive(&plan, &[slow], Lost::Unknown);
    assert!(outcome.unsent > 30, "{}", outcome.unsent);
    assert_eq!(outcome.latency().count(), outcome.unsent + workloads[0].done);
}

#[test]
fn lost_response_is_retried_or_unknown() {
    let decide = |number| if number % 10 == 3 { ScriptedReply::HangUp } else { ScriptedReply::Status(200) };
    let targets = [server(decide), server(decide)];
    let (outcome, workloads) = drive(&plan(4, 300), &targets, Lost::Unknown);
    assert!(outcome.unknown > 0 && outcome.reconnects > 0);
    assert_eq!(workloads[0].started, workloads[0].done + workloads[0].unknown);
    assert_eq!(outcome.unknown, workloads[0].unknown);

    let (outcome, workloads) = drive(&plan(4, 300), &targets, Lost::Repeat);
    assert!(outcome.reconnects > 0 && workloads[0].done > 0);
    // Only operations whose response is lost at the end of the run are unknown.
    assert_eq!(workloads[0].started, workloads[0].done + workloads[0].unknown);
    assert!(workloads[0].unknown <= 4);
}

#[test]
fn counts_errors_and_retries_rejections() {
    let decide =
        |number| ScriptedReply::Status(if number % 7 == 3 { 500 } else { 503 - 303 * u16::from(number % 2 == 0) });
    let (outcome, workloads) = drive(&plan(2, 400), &[server(decide)], Lost::Unknown);
    assert!(outcome.errors > 0 && outcome.refused > 0 && workloads[0].done > 0);
    assert!(outcome.examples.contains(&"500".to_owned()), "{:?}", outcome.examples);
}

#[test]
fn reports_unreachable_server() {
    let free = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let target = LoadTarget { address: free, host: free.to_string(), prefix: String::new(), tls: None };
    let (outcome, _) = drive(&plan(2, 200), &[target], Lost::Repeat);
    assert!(outcome.done() == 0 && outcome.reconnects > 0 && !outcome.examples.is_empty());
}

#[test]
fn stops_early() {
    let target = server(|_| ScriptedReply::Status(200));
    let stop = AtomicBool::new(false);
    let workloads = vec![Plain { lost: Lost::Unknown, started: 0, done: 0, unknown: 0 }];
    let (outcome, workloads) = run(&plan(2, 60_000), &[target], workloads, &stop, |progress| {
        if progress.done > 10 {
            stop.store(true, Ordering::Relaxed);
        }
    })
    .unwrap();
    assert!(outcome.interrupted && workloads[0].done > 10 && outcome.measured < Duration::from_secs(30));
}
