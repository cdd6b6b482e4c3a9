//! Clients that take as much as they can. Whatever one of them does, there is room for the others.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

use d3b::Code;
use d3b_tests::raw::{connect, exchange};
use d3b_tests::{ClusterOptions, wait_until};
use serde_json::json;

use crate::limits::slow_queries::{LASTING, PAUSE};
use crate::security::access::Guarded;

/// Longer than every timeout of the daemon, also on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);

/// Has an account eve that may only read, and returns a token of it.
fn with_eve(options: ClusterOptions) -> (Guarded, String) {
    let guarded = Guarded::with(options);
    let token = guarded.account("eve", "reader", &["other"]);
    (guarded, token)
}

/// How many reads the replica runs.
fn reads_running(guarded: &Guarded) -> u64 {
    let numbers = String::from_utf8(guarded.get(&guarded.root, "/metrics").expect(200).body).expect("text");
    let running = numbers.lines().find_map(|line| line.strip_prefix("d3b_reads_running "));
    running.and_then(|running| running.parse().ok()).expect("a number of running reads")
}

/// Begins a read for eve, and does not wait for its answer.
fn begin_read(guarded: &Guarded, token: &str, accept: &str) -> TcpStream {
    let address = guarded.cluster.replica(1).address();
    let body = json!({ "sql": LASTING }).to_string();
    let mut stream = connect(address);
    let request = format!(
        "POST /v1/db/other/query?timeout=600s HTTP/1.1\r\nHost: {address}\r\nAuthorization: Bearer {token}\r\n\
         Accept: {accept}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).expect("the replica reads");
    stream
}

#[test]
fn reads_of_one_account_leave_places_for_others() {
    let (guarded, eve) = with_eve(ClusterOptions::replicas(1).environment(PAUSE));
    let replica = guarded.cluster.replica(1);
    for (accept, share) in [("application/json", 48), ("application/x-ndjson", 32)] {
        let reads: Vec<TcpStream> = (0..2 * share).map(|_| begin_read(&guarded, &eve, accept)).collect();
        wait_until("eve has her share", || reads_running(&guarded) == share);
        let body = json!({ "sql": "SELECT count(*) FROM sqlite_schema" });
        let headers = |token: &str| [("authorization", format!("Bearer {token}")), ("accept", accept.to_owned())];
        let ask = |token: &str, path: &str| {
            let headers = headers(token);
            let headers: Vec<(&str, &str)> = headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
            guarded.cluster.http.send("POST", &replica.url(path), &headers, body.to_string().as_bytes())
        };
        ask(&guarded.root, "/v1/db/shop/query").expect(200);
        let refused = ask(&eve, "/v1/db/other/query?timeout=1s").expect_error(Code::Overloaded);
        assert!(refused.detail.contains(&format!("the account eve holds {share} of")), "{refused}");
        drop(reads);
        wait_until("the reads have ended", || reads_running(&guarded) == 0);
    }
}

#[test]
fn a_stranger_cannot_send_a_large_or_slow_login() {
    let (guarded, _) = with_eve(ClusterOptions::replicas(1));
    let address = guarded.cluster.replica(1).address();
    let head =
        |length: usize| format!("POST /v1/session HTTP/1.1\r\nHost: {address}\r\nContent-Length: {length}\r\n\r\n");
    let large = exchange(address, head(17 << 10).as_bytes(), false, LIMIT);
    assert_eq!((large.status(), large.closed), (Some(413), true));
    let slow = exchange(address, (head(16 << 10) + &" ".repeat(15 << 10)).as_bytes(), false, LIMIT);
    assert_eq!((slow.status(), slow.closed), (Some(408), true));
}
