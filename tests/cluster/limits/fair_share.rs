//! Fair-share limits: a greedy client cannot starve the others.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

use d3b::Code;
use d3b_tests::raw::{connect, exchange};
use d3b_tests::{ClusterOptions, wait_until};
use serde_json::json;

use crate::limits::slow_queries::{LASTING, PAUSE, PAUSE_VARIABLE};
use crate::security::access::AuthCluster;
use crate::security::escalation::sign;
use crate::security::tenant_tokens::{claims, new_key};

/// Longer than any daemon timeout, even on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);

/// Starts a cluster with the read-only account `eve` and returns its token.
fn with_eve(options: ClusterOptions) -> (AuthCluster, String) {
    let auth = AuthCluster::with(options);
    let token = auth.account("eve", "reader", &["other"]);
    (auth, token)
}

/// Number of reads running on the replica.
fn reads_running(auth: &AuthCluster) -> u64 {
    let numbers = String::from_utf8(auth.get(&auth.root, "/metrics").expect(200).body).expect("expected UTF-8 text");
    let running = numbers.lines().find_map(|line| line.strip_prefix("d3b_reads_running "));
    running.and_then(|running| running.parse().ok()).expect("missing metric")
}

/// Starts a long read without waiting for the response.
fn start_read(auth: &AuthCluster, token: &str, accept: &str) -> TcpStream {
    let address = auth.cluster.replica(1).address();
    let body = json!({ "sql": LASTING }).to_string();
    let mut stream = connect(address);
    let request = format!(
        "POST /v1/db/other/query?timeout=600s HTTP/1.1\r\nHost: {address}\r\nAuthorization: Bearer {token}\r\n\
         Accept: {accept}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).expect("failed to send request");
    stream
}

#[test]
fn one_account_cannot_take_all_read_permits() {
    let (auth, eve) = with_eve(ClusterOptions::replicas(1).environment(PAUSE_VARIABLE, PAUSE));
    let replica = auth.cluster.replica(1);
    for (accept, share) in [("application/json", 48), ("application/x-ndjson", 32)] {
        let reads: Vec<TcpStream> = (0..2 * share).map(|_| start_read(&auth, &eve, accept)).collect();
        wait_until("eve reaches the fair-share limit", || reads_running(&auth) == share);
        let body = json!({ "sql": "SELECT count(*) FROM sqlite_schema" });
        let headers = |token: &str| [("authorization", format!("Bearer {token}")), ("accept", accept.to_owned())];
        let send_as = |token: &str, path: &str| {
            let headers = headers(token);
            let headers: Vec<(&str, &str)> = headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
            auth.cluster.http.send("POST", &replica.url(path), &headers, body.to_string().as_bytes())
        };
        send_as(&auth.root, "/v1/db/shop/query").expect(200);
        let rejected = send_as(&eve, "/v1/db/other/query?timeout=1s").expect_error(Code::Overloaded);
        assert!(rejected.detail.contains(&format!("account eve holds {share} of")), "{rejected}");
        drop(reads);
        wait_until("the reads have stopped", || reads_running(&auth) == 0);
    }
}

#[test]
fn each_tenant_is_one_client() {
    let auth = AuthCluster::with(ClusterOptions::replicas(1).environment(PAUSE_VARIABLE, PAUSE));
    let key = new_key(&auth);
    let token = |db: &str| sign(&key, &claims(db, "reader"));
    let _reads: Vec<TcpStream> = (0..64).map(|_| start_read(&auth, &token("other"), "application/json")).collect();
    wait_until("the tenant reaches the fair-share limit", || reads_running(&auth) == 48);
    let body = json!({ "sql": "SELECT count(*) FROM sqlite_schema" });
    auth.send(1, &token("shop"), "POST", "/v1/db/shop/query", &body).expect(200);
    let rejected = auth.send(1, &token("other"), "POST", "/v1/db/other/query?timeout=1s", &body);
    let rejected = rejected.expect_error(Code::Overloaded);
    assert!(rejected.detail.contains("tenant root/other holds 48 of"), "{rejected}");
}

#[test]
fn rejects_large_or_slow_login_body() {
    let (auth, _) = with_eve(ClusterOptions::replicas(1));
    let address = auth.cluster.replica(1).address();
    let head =
        |length: usize| format!("POST /v1/session HTTP/1.1\r\nHost: {address}\r\nContent-Length: {length}\r\n\r\n");
    let large = exchange(address, head(17 << 10).as_bytes(), false, LIMIT);
    assert_eq!((large.status(), large.closed), (Some(413), true));
    let slow = exchange(address, (head(16 << 10) + &" ".repeat(15 << 10)).as_bytes(), false, LIMIT);
    assert_eq!((slow.status(), slow.closed), (Some(408), true));
}
