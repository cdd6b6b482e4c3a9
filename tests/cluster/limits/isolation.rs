//! Failures and slow work in one database do not affect the process or other databases.

use std::io::Write as _;
use std::net::TcpStream;

use d3b::api::LogPage;
use d3b::{Code, Digest};
use d3b_tests::{Cluster, ClusterOptions, TestReplica, wait_for, wait_until};
use serde_json::{Value, json};

use crate::limits::slow_queries::{LASTING, PAUSE, PAUSE_VARIABLE, without_automatic_cancellation};

/// Panics in builds with debug assertions if `D3B_TEST_DEADLY` is `poison`.
const POISON: &str = "INSERT INTO t VALUES('poison that panics')";

/// Starts replicas with the databases `shop` and `other`. Those in `buggy` panic on [`POISON`].
fn start(replicas: u32, buggy: &[u32]) -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions::replicas(replicas));
    buggy.iter().for_each(|id| cluster.replica_mut(*id).set_environment("D3B_TEST_DEADLY", "poison"));
    cluster.start_all();
    cluster.create_with("shop", "t(x)");
    cluster.create_with("other", "t(x)");
    cluster
}

#[track_caller]
fn check_all_serve(cluster: &mut Cluster, poisoned_rows: u32) {
    for id in cluster.live() {
        assert_eq!(cluster.replica_mut(id).exit_status(), None, "{}", cluster.replica(id).output());
        let replica = cluster.replica(id);
        wait_until("the database is back in service", || {
            replica.cluster_info().out_of_service.is_empty()
                && replica.try_sql("shop", "SELECT 1", json!([])).status == 200
        });
        replica.run("shop", "INSERT INTO t VALUES(1)");
        assert_eq!(replica.value("shop", "SELECT count(*) FROM t WHERE x <> 1"), poisoned_rows);
    }
    cluster.assert_same_everywhere();
}

#[test]
fn entry_panicking_everywhere_is_voided_without_restart() {
    for replicas in [1, 3] {
        let ids: Vec<u32> = (1..=replicas).collect();
        let mut cluster = start(replicas, &ids);
        let response = cluster.replica(1).post("/v1/db/shop/query?timeout=90s", &json!({ "sql": POISON }));
        response.expect_error(Code::Voided);
        check_all_serve(&mut cluster, 0);
    }
}

#[test]
fn entry_panicking_on_one_replica_is_repaired_from_peer() {
    let mut cluster = start(3, &[2]);
    cluster.replica(1).run("shop", POISON);
    wait_until("replica 2 has a repaired copy", || cluster.replica(2).output().contains("repaired a database from"));
    check_all_serve(&mut cluster, 1);
}

#[test]
fn failed_entry_blocks_only_its_database_while_replica_is_down() {
    let mut cluster = start(3, &[1, 2, 3]);
    cluster.replica_mut(3).kill();
    let leader = cluster.leader_among(&[1, 2]);
    let replica = cluster.replica(leader);
    replica.post("/v1/db/shop/query?timeout=1s", &json!({ "sql": POISON })).expect_error(Code::OutcomeUnknown);
    let slot = wait_for("both replicas report the entry", || {
        let failed: Vec<u64> = replica.cluster_info().replicas.into_iter().flat_map(|it| it.failed).collect();
        (failed.len() == 2).then(|| failed[0])
    });
    let write = json!({ "sql": "INSERT INTO t VALUES(1)" });
    replica.post("/v1/db/shop/query?timeout=1s", &write).expect_error(Code::DatabaseFenced);
    replica.get("/readyz").expect(200);
    replica.run("other", "INSERT INTO t VALUES(1)");
    cluster.create_with("new", "t(x)");

    // The request is rejected for as long as replica 3 still counts as active.
    wait_until("the operator can void the entry", || {
        let output = cluster.d3bctl_at(&[1, 2]).args(["log", "void", &slot.to_string(), "--yes"]).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() || stderr.contains("replica 3 has not reached"), "{output:?}");
        output.status.success()
    });
    check_all_serve(&mut cluster, 0);
}

#[test]
fn unreadable_database_keeps_media_and_must_be_dropped() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1).flag("--blob-grace", "1s"));
    ["shop", "other"].iter().for_each(|db| cluster.create(db));
    let replica = cluster.replica(1);
    replica.put("/v1/db/shop/media/photo", b"precious").expect(201);
    let id = replica.databases().into_iter().find(|info| info.name == "shop").unwrap().id;
    let file = replica.database_file(&id);
    cluster.replica_mut(1).stop();
    let _ = std::fs::remove_file(format!("{}-wal", file.display()));
    std::fs::write(&file, [0xa5; 8192]).unwrap();
    cluster.replica_mut(1).start_ready();
    let replica = cluster.replica(1);
    // The first message comes from the scan for missing files; the third shows that a full sweep has completed.
    wait_until("two sweeps have run", || {
        replica.output().matches("failed to list the database's media files").count() > 2
    });
    assert!(replica.blob(&Digest::of(b"precious")).exists());

    wait_until("the database is out of service", || {
        replica.try_sql("shop", "CREATE TABLE t(x)", json!([]));
        !replica.cluster_info().out_of_service.is_empty()
    });
    let rejection = replica.put("/v1/db/shop/file", b"").expect_error(Code::DatabaseFenced);
    assert!(rejection.hint.unwrap().contains("drop the database"));
    replica.delete("/v1/db/shop").expect(200);
    cluster.create_with("shop", "t(x)");
}

#[test]
fn drop_behind_long_write_blocks_no_other_work() {
    let options = ClusterOptions::replicas(1).environment(PAUSE_VARIABLE, PAUSE);
    let cluster = Cluster::with(without_automatic_cancellation(options));
    cluster.create_with("busy", "t(x)");
    cluster.create_with("other", "t(x)");
    let replica = cluster.replica(1);
    let entries = || replica.get("/v1/log?db=busy").expect(200).json::<LogPage>().entries.len();
    let before = entries();
    let long_write = json!({ "sql": format!("INSERT INTO t {LASTING}") });
    replica.post("/v1/db/busy/query?timeout=200ms", &long_write).expect_error(Code::OutcomeUnknown);
    replica.delete("/v1/db/busy?timeout=200ms").expect_error(Code::OutcomeUnknown);
    wait_until("both operations are in the log", || entries() == before + 2);

    cluster.create_with("new", "t(x)");
    let account = json!({ "account": "root", "password": "a long password", "role": "admin" });
    replica.post("/v1/accounts", &account).expect(201);
    let login = [("Authorization", "Basic cm9vdDphIGxvbmcgcGFzc3dvcmQ=")];
    let send = |method, path: &str, body: &str| cluster.http.send(method, &replica.url(path), &login, body.as_bytes());
    send("POST", "/v1/db/other/query", r#"{"sql": "INSERT INTO t VALUES(1)"}"#).expect(200);
    send("GET", "/v1/db/busy?timeout=200ms", "").expect_error(Code::RequestTimeout);
}

/// Sends a Hrana pipeline to `shop`, without waiting for the response.
fn start_pipeline(replica: &TestReplica, requests: &[Value]) -> TcpStream {
    continue_stream(replica, &Value::Null, requests)
}

fn continue_stream(replica: &TestReplica, baton: &Value, requests: &[Value]) -> TcpStream {
    let body = json!({ "baton": baton, "requests": requests }).to_string();
    let mut socket = TcpStream::connect(replica.address()).unwrap();
    let headers = format!("Host: localhost\r\nContent-Type: application/json\r\nContent-Length: {}", body.len());
    write!(socket, "POST /v1/db/shop/v3/pipeline HTTP/1.1\r\n{headers}\r\n\r\n{body}").unwrap();
    socket
}

/// The pause stands for a step that nothing can interrupt.
#[test]
fn statement_in_a_transaction_leaves_the_async_thread_free() {
    let options = ClusterOptions::replicas(1).environment("TOKIO_WORKER_THREADS", "1");
    let cluster = Cluster::with(options.environment(PAUSE_VARIABLE, "600000"));
    cluster.create_with("shop", "t(x)");
    let replica = cluster.replica(1);
    let execute = |sql| json!({ "type": "execute", "stmt": { "sql": sql } });
    let _socket = start_pipeline(replica, &["BEGIN", "SELECT x FROM t", LASTING].map(execute));
    wait_until("the statement is running", || replica.has_statement("RECURSIVE"));
    for _ in 0..3 {
        replica.run("shop", "INSERT INTO t VALUES(1)");
    }
}

/// The host knows the statement as quick, but with the last argument it reaches the pause.
#[test]
fn forwarded_statement_leaves_the_peer_thread_free() {
    let options = ClusterOptions::replicas(3).environment("TOKIO_WORKER_THREADS", "1");
    let cluster = Cluster::with(options.environment(PAUSE_VARIABLE, "600000"));
    cluster.create_with("shop", "t(x)");
    let [host, other] = [1, 2].map(|id| cluster.replica(id));
    host.run("shop", &format!("INSERT INTO t VALUES(1){}", ", (1)".repeat(19)));
    let sql = "SELECT count(*) FROM t a CROSS JOIN t b CROSS JOIN t c WHERE a.x = ?";
    let join = |x| json!({ "type": "execute", "stmt": { "sql": sql, "args": [{ "type": "integer", "value": x }] } });
    let begin = json!({ "type": "execute", "stmt": { "sql": "BEGIN" } });
    let practice = json!({ "requests": [begin, join("0"), join("0"), join("0")] });
    let response: Value = host.post("/v1/db/shop/v3/pipeline", &practice).expect(200).json();
    let _socket = continue_stream(other, &response["baton"], &[join("1")]);
    wait_until("the statement is running", || other.has_statement("CROSS JOIN"));
    for _ in 0..3 {
        host.run("shop", "INSERT INTO t VALUES(1)");
    }
}

#[test]
fn replication_has_its_own_threads() {
    const WRITES: u64 = 50;
    let cluster = start(3, &[]);
    let leader = cluster.leader();
    let pid = cluster.replica(cluster.others(leader)[0]).pid();
    let wake_ups = || -> u64 {
        let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
        let statuses = threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("status")).ok());
        let count = |status: String| -> Option<u64> {
            status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?.trim().parse().ok()
        };
        statuses.filter(|status| status.starts_with("Name:\td3bd-peer")).filter_map(count).sum()
    };
    let before = wake_ups();
    (0..WRITES).for_each(|_| _ = cluster.replica(leader).run("shop", "INSERT INTO t VALUES(1)"));
    wait_until("the follower's peer threads have handled the messages", || wake_ups() >= before + WRITES);
}

/// Each statement fails without waiting for anything, and all of them together take many minutes.
#[test]
fn costly_pipeline_shares_its_async_thread() {
    let cluster = Cluster::with(ClusterOptions::replicas(1).environment("TOKIO_WORKER_THREADS", "1"));
    cluster.create_with("shop", "t(x)");
    let replica = cluster.replica(1);
    let stmt = json!({ "sql": "SELECT ?250000", "named_args": [{ "name": "a", "value": { "type": "null" } }] });
    let create = json!({ "type": "sequence", "sql": "CREATE TABLE started(x)" });
    let batch = json!({ "type": "batch", "batch": { "steps": vec![json!({ "stmt": stmt }); 50_000] } });
    let last = json!({ "type": "sequence", "sql": "DROP TABLE started" });
    let _socket = start_pipeline(replica, &[create, batch, last]);
    wait_until("the pipeline has started", || {
        replica.try_sql("shop", "SELECT x FROM started", json!([])).status == 200
    });
    for _ in 0..3 {
        replica.run("shop", "INSERT INTO started VALUES(1)");
    }
}

#[test]
fn descriptions_count_toward_the_size_of_results() {
    let cluster = start(1, &[]);
    let replica = cluster.replica(1);
    replica.run("shop", &format!("CREATE TABLE wide({})", "x".repeat(1 << 20)));
    let requests = vec![json!({ "type": "describe", "sql": "SELECT * FROM wide" }); 100];
    let response = replica.post("/v1/db/shop/v3/pipeline", &json!({ "requests": requests })).expect(200);
    assert!(String::from_utf8_lossy(&response.body).contains("the results of this request exceed"));
}

#[test]
fn column_names_count_toward_the_size_of_results() {
    let cluster = start(1, &[]);
    let replica = cluster.replica(1);
    // Each character takes six bytes in JSON.
    replica.run("shop", &format!("CREATE TABLE wide(\"{}\")", "\u{1}".repeat(1 << 20)));
    let select = |count| json!({ "sql": format!("SELECT {} FROM wide", vec!["*"; count].join(", ")) });
    replica.post("/v1/db/shop/query", &select(1)).expect(200);
    replica.post("/v1/db/shop/query", &select(12)).expect_error(Code::TooLarge);
    replica.get("/v1/db/shop/shape?table=wide&offset=-1").expect_error(Code::TooLarge);
}

/// Such results are encoded on another thread.
#[test]
fn large_collected_results_arrive_whole() {
    let cluster = start(1, &[]);
    let replica = cluster.replica(1);
    let insert = json!({ "sql": "INSERT INTO t VALUES(printf('%.*c', 300000, 'a')) RETURNING x" });
    let execute = json!({ "type": "execute", "stmt": insert });
    for (path, body) in [
        ("query", insert.clone()),
        ("batch", json!({ "statements": [insert] })),
        ("batch?read_only=true", json!({ "statements": [{ "sql": "SELECT x FROM t LIMIT 1" }] })),
        ("v3/pipeline", json!({ "requests": [execute] })),
    ] {
        let response = replica.post(&format!("/v1/db/shop/{path}"), &body).expect(200);
        assert!(String::from_utf8_lossy(&response.body).contains(&"a".repeat(300_000)), "{path}");
    }
}

#[test]
fn errors_count_toward_the_size_of_results() {
    let cluster = start(1, &[]);
    let replica = cluster.replica(1);
    replica.run("shop", &format!("CREATE VIEW v AS SELECT * FROM {}", "x".repeat(16_000)));
    let stmt = json!({ "sql": "SELECT * FROM v" });
    let batch = json!({ "type": "batch", "batch": { "steps": [{ "stmt": stmt }] } });
    for request in
        [json!({ "type": "execute", "stmt": stmt }), json!({ "type": "describe", "sql": stmt["sql"] }), batch]
    {
        let response =
            replica.post("/v1/db/shop/v3/pipeline", &json!({ "requests": vec![request; 2_000] })).expect(200);
        let text = String::from_utf8_lossy(&response.body);
        assert!(text.contains("no such table") && text.contains("the results of this request exceed"));
    }
}
