//! Fair-share limits: a greedy client cannot starve the others.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use d3b::Code;
use d3b::api::{DatabaseInfo, OpenedTransaction, RequestList};
use d3b_tests::faults::needs::are_met;
use d3b_tests::raw::{connect, exchange, read_to_end};
use d3b_tests::{Cluster, ClusterOptions, nginx, wait_until};
use serde_json::{Value, json};

use crate::limits::slow_queries::{LASTING, PAUSE, PAUSE_VARIABLE};
use crate::security::access::AuthCluster;
use crate::security::escalation::sign;
use crate::security::tenant_tokens::{claims, new_key, open};

/// Longer than any daemon timeout, even on a busy machine.
pub(super) const LIMIT: Duration = Duration::from_secs(60);

/// Starts a cluster with the read-only account `eve` and returns its token.
fn with_eve(options: ClusterOptions) -> (AuthCluster, String) {
    let auth = AuthCluster::with(options);
    let token = auth.account("eve", "reader", &["other"]);
    (auth, token)
}

/// A read that keeps a CPU busy until it is cancelled.
pub(super) const ENDLESS: &str = "SELECT count(*) FROM generate_series(1, 1000000000000)";

/// Returns a metric of replica 1.
pub(super) fn metric(auth: &AuthCluster, name: &str) -> f64 {
    let text = String::from_utf8(auth.get(&auth.root, "/metrics").expect(200).body).unwrap();
    text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect("missing metric")
}

fn reads_running(auth: &AuthCluster) -> u64 {
    metric(auth, "d3b_reads_running") as u64
}

/// Sends a statement without waiting for the response.
pub(super) fn start_query(auth: &AuthCluster, token: &str, db: &str, sql: &str, accept: &str) -> TcpStream {
    let body = json!({ "sql": sql }).to_string();
    let headers = format!("Accept: {accept}\r\nContent-Length: {}\r\n", body.len());
    let mut stream = open(auth, token, &format!("POST /v1/db/{db}/query?timeout=600s"), &headers);
    stream.write_all(body.as_bytes()).expect("failed to send request");
    stream
}

fn start_read(auth: &AuthCluster, token: &str, accept: &str) -> TcpStream {
    start_query(auth, token, "other", LASTING, accept)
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
fn hundred_greedy_tenants_leave_permits_for_a_newcomer_and_an_admin() {
    let auth = AuthCluster::with(ClusterOptions::replicas(1).environment(PAUSE_VARIABLE, "200"));
    let key = new_key(&auth);
    let mut reads = Vec::new();
    for (number, count) in [48, 24, 12, 6, 3, 2].into_iter().chain([1; 94]).enumerate() {
        let db = format!("greedy-{number}");
        auth.create(&auth.root, &db).expect(201);
        let token = sign(&key, &claims(&db, "reader"));
        // The last one has to wait.
        reads.extend((0..=count).map(|_| start_query(&auth, &token, &db, LASTING, "*/*")));
        wait_until("it has its share", || reads_running(&auth) as usize == reads.len() - number - 1);
    }
    let quiet = sign(&key, &claims("shop", "writer"));
    for sql in ["CREATE TABLE t(x)", "SELECT count(*) FROM t"] {
        auth.sql(&quiet, "shop", sql).expect(200);
    }
    auth.get(&auth.root, "/v1/db?sort=cpu").expect(200);
    auth.get("", "/readyz").expect(200);
}

#[test]
fn tenants_behind_a_proxy_leave_connections_for_each_other_and_for_probes() {
    let options = ClusterOptions::replicas(1).flag("--connections-max", "32").flag("--trusted-proxies", "127.0.0.1");
    let auth = AuthCluster::with(options.environment(PAUSE_VARIABLE, PAUSE));
    let replica = auth.cluster.replica(1);
    // Without nginx, the test itself is the trusted address.
    let proxy = are_met(&[nginx::NEEDS]).then(|| nginx::start(auth.cluster.directory(), &replica.url("")));
    let address = proxy.as_ref().map_or(replica.address(), |(_, address)| *address);
    let send = |token: &str, line: &str, body: &str| {
        let mut stream = connect(address);
        let headers = format!("Authorization: Bearer {token}\r\nContent-Length: {}\r\n", body.len());
        write!(stream, "{line} HTTP/1.0\r\nHost: localhost\r\n{headers}\r\n{body}").unwrap();
        stream
    };
    let key = new_key(&auth);
    let mut reads = Vec::new();
    // Together they hold more than an ordinary address may.
    for (db, share) in [("other", 12), ("shop", 6)] {
        let token = sign(&key, &claims(db, "reader"));
        let read =
            || send(&token, &format!("POST /v1/db/{db}/query?timeout=600s"), &json!({"sql": LASTING}).to_string());
        for _ in 0..share {
            reads.push(read());
            wait_until("the read runs", || reads_running(&auth) as usize == reads.len());
        }
        let refused = read_to_end(&mut read(), LIMIT);
        let text = String::from_utf8_lossy(&refused.bytes);
        let detail = format!("tenant root/{db} holds {share} of 24 request permits");
        assert!(refused.status() == Some(429) && text.contains(&detail), "{text}");
    }
    assert_eq!(read_to_end(&mut send(&auth.root, "GET /livez", ""), LIMIT).status(), Some(200));
}

#[test]
fn idle_websockets_behind_a_proxy_evict_only_each_other() {
    let options = ClusterOptions::replicas(1).flag("--connections-max", "32").flag("--trusted-proxies", "127.0.0.1");
    let auth = AuthCluster::with(options);
    let connect = |token: &str| crate::api::websocket::TestSocket::greeted(auth.cluster.replica(1), token);
    let mut quiet = connect(&auth.root);
    let greedy = sign(&new_key(&auth), &claims("shop", "reader"));
    let _idle: Vec<_> = (0..40).map(|_| connect(&greedy)).collect();
    assert_eq!(quiet.value("SELECT 1"), "1");
}

/// This compares two amounts of CPU time, so it does not depend on the speed of the machine.
#[test]
fn many_statements_get_no_more_cpu_time_than_few() {
    let auth = AuthCluster::with(ClusterOptions::replicas(1));
    let key = new_key(&auth);
    let few = std::thread::available_parallelism().unwrap().get().div_ceil(2).min(32);
    let start = |db| start_query(&auth, &sign(&key, &claims(db, "reader")), db, ENDLESS, "*/*");
    let _reads: Vec<_> =
        [vec!["shop"; few], vec!["other"; (12 * few).min(32)]].concat().into_iter().map(start).collect();
    let used = |db| auth.get(&auth.root, &format!("/v1/db/{db}")).expect(200).json::<DatabaseInfo>().usage.cpu_us;
    wait_until("the shares have settled", || {
        let [quiet, noisy] = ["shop", "other"].map(used);
        wait_until("time has passed", || used("other") > noisy + 300_000);
        3 * (used("shop") - quiet) > used("other") - noisy
    });
    assert!(few >= 16 || metric(&auth, "d3b_cpu_throttled_seconds_total") > 0.0);
}

#[test]
fn one_tenant_cannot_take_all_transaction_memory() {
    let auth = AuthCluster::with(ClusterOptions::replicas(1).flag("--transaction-memory", "16MiB"));
    let key = new_key(&auth);
    let fill = |db: &str| {
        let token = sign(&key, &claims(db, "reader"));
        let begun = auth.send(1, &token, "POST", &format!("/v1/db/{db}/transactions"), &json!({})).expect(201);
        let path = format!("/v1/db/{db}/query?transaction={}", begun.json::<OpenedTransaction>().transaction);
        auth.send(1, &token, "POST", &path, &json!({"sql": "CREATE TABLE big AS SELECT zeroblob(6500000)"})).status
    };
    assert_eq!(["other", "other", "other", "shop"].map(fill), [200, 413, 413, 200]);
}

#[test]
fn copies_of_a_large_schema_are_charged_to_the_client() {
    let options = ClusterOptions::replicas(1).environment(PAUSE_VARIABLE, "200").flag("--request-timeout", "60s");
    let auth = AuthCluster::with(options.environment("D3B_TEST_FOOTPRINTS_MAX", "100000000"));
    let tenant = &sign(&new_key(&auth), &claims("shop", "writer"));
    // Each copy takes about 10 MB from the pool.
    for n in 0..5 {
        auth.sql(tenant, "shop", &format!("CREATE VIEW v{n} AS SELECT '{}'", "x".repeat(3_500_000))).expect(200);
    }
    let started = || metric(&auth, r#"d3b_database_reads_total{db="shop"}"#) as u64;
    let before = started();
    let mut reads = Vec::new();
    // This request leaves an idle connection, so the next read does not load the schema itself.
    while auth.get(tenant, "/v1/db/shop/media/cat").status == 404 {
        assert!(reads.len() < 8, "the tenant holds more than its share");
        reads.push(start_query(&auth, tenant, "shop", ENDLESS, "*/*"));
        wait_until("the read runs", || started() == before + reads.len() as u64);
    }
    for (method, path, body) in [("POST", "query", json!({"sql": ENDLESS})), ("GET", "schema", Value::Null)] {
        let error = auth.send(1, tenant, method, &format!("/v1/db/shop/{path}"), &body).expect_error(Code::Overloaded);
        assert!(error.detail.contains("read memory"), "{path}: {error}");
    }
    let begun = auth.send(1, tenant, "POST", "/v1/db/shop/transactions", &json!({})).expect(201);
    let path = format!("/v1/db/shop/query?transaction={}", begun.json::<OpenedTransaction>().transaction);
    let select = json!({"sql": "SELECT count(*) FROM orders"});
    auth.send(1, tenant, "POST", &path, &select).expect_error(Code::Overloaded);
    auth.send(1, &auth.root, "POST", "/v1/db/shop/query", &select).expect(200);
    drop(reads);
    wait_until("the memory is released", || auth.get(tenant, "/v1/db/shop/schema").status == 200);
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
