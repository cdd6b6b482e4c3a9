//! Fair-share limits: a greedy client cannot starve the others.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use d3b::Code;
use d3b::api::RequestList;
use d3b_tests::raw::{connect, exchange};
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use serde_json::{Value, json};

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

/// Starts a replica with an empty table `shop.t`. [`fill_result_memory`] needs its long timeouts.
fn with_long_timeouts() -> Cluster {
    let options = ClusterOptions::replicas(1).flag("--request-timeout", "60s").flag("--lock-idle-timeout", "50s");
    let cluster = Cluster::with(options);
    cluster.create_with("shop", "t(x)");
    cluster
}

/// Takes all but 16 KiB of this client's result memory, so that only uncharged requests succeed. Imports that wait for
/// the write lock are the cheapest way: each reserves 16 MiB plus five times its size, and allocates little of that.
fn fill_result_memory(cluster: &Cluster) -> Vec<TcpStream> {
    const SHARE_KIB: usize = 512 << 10;
    const IMPORTS: usize = 31;
    let replica = cluster.replica(1);
    replica.post("/v1/db/shop/transactions", &json!({"mode": "immediate"})).expect(201);
    let size = (SHARE_KIB / IMPORTS - (16 << 10)) * 1024 / 5;
    let file = "\nx\n1\n";
    let options = r#"{"table": "u", "options": {"create": true}}"#;
    let padding = " ".repeat(size - options.len() - file.len());
    let address = replica.address();
    let head = format!("POST /v1/db/shop/import HTTP/1.1\r\nHost: {address}\r\nContent-Length: {size}\r\n\r\n");
    let request = format!("{head}{options}{padding}{file}");
    let mut imports: Vec<TcpStream> = (0..IMPORTS).map(|_| connect(address)).collect();
    for import in &mut imports {
        import.write_all(request.as_bytes()).expect("failed to send request");
    }
    wait_until("all imports are waiting", || {
        replica.get("/v1/requests").expect(200).json::<RequestList>().requests.len() == 1 + IMPORTS
    });
    imports
}

#[test]
fn hrana_steps_are_charged_before_they_run() {
    let cluster = with_long_timeouts();
    let _imports = fill_result_memory(&cluster);
    let send = |requests: Value| cluster.replica(1).post("/v1/db/shop/v3/pipeline", &json!({"requests": requests}));
    let execute = json!({"type": "execute", "stmt": {"sql": "SELECT 1"}});
    send(json!([execute])).expect(200);
    let rejected = send(json!(vec![execute; 200])).expect(429).text();
    assert!(rejected.contains("KiB of result memory"), "{rejected}");

    let batch = |count: usize| {
        let steps = vec![json!({"stmt": {"sql": "SELECT 1"}}); count];
        send(json!([{"type": "batch", "batch": {"steps": steps}}])).expect(200).json::<Value>()["results"][0].take()
    };
    assert_eq!(batch(1)["type"], "ok");
    let rejected = batch(200);
    assert!(rejected["error"]["message"].to_string().contains("KiB of result memory"), "{rejected}");
}

#[test]
fn followed_log_entries_are_charged() {
    let cluster = with_long_timeouts();
    let replica = cluster.replica(1);
    replica.run("shop", &format!("INSERT INTO t VALUES('{}')", "x".repeat(50_000)));
    let _imports = fill_result_memory(&cluster);
    let first_line = |is_full: bool| {
        let response = ureq::get(replica.url(&format!("/v1/log/follow?from=1&db=shop&full={is_full}"))).call().unwrap();
        let line = BufReader::new(response.into_body().into_reader()).lines().next().unwrap().unwrap();
        serde_json::from_str::<Value>(&line).unwrap()
    };
    assert_eq!(first_line(false)["db"], "shop", "truncated entries are too small to be charged");
    let rejected = first_line(true);
    assert!(rejected["error"]["detail"].to_string().contains("KiB of result memory"), "{rejected}");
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
