//! Slow statements must not block other work, and must honor timeouts.

use std::io::Write as _;
use std::time::{Duration, Instant};

use d3b::Code;
use d3b::api::{DatabaseList, LogPage};
use d3b_tests::process::threads;
use d3b_tests::raw::connect;
use d3b_tests::replica::TestReplica;
use d3b_tests::wait::{LOW_PRIORITY_TIMEOUT, wait_for, wait_until_within};
use d3b_tests::{Cluster, ClusterOptions, Http, wait_until};
use serde_json::json;

use crate::cli::shell::ctl;

/// A read that outlasts any test on replicas with [`PAUSE`], and takes half a second otherwise.
pub(crate) const LASTING: &str =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 3000000) SELECT count(*) FROM n";

/// Setting this environment variable to [`PAUSE`] slows statements down. Only builds with debug assertions read it.
pub(crate) const PAUSE_VARIABLE: &str = "D3B_TEST_PAUSE";
pub(crate) const PAUSE: &str = "10";

/// Makes a drop or a replacement wait for its database's slow writes, as it does when a member cannot promise to cancel them.
pub(crate) fn without_automatic_cancellation(options: ClusterOptions) -> ClusterOptions {
    options.environment("D3B_TEST_CANCEL_AFTER", "3600000")
}

/// Number of reads running on a replica.
fn reads_running(replica: &TestReplica) -> u64 {
    let numbers = String::from_utf8(replica.get("/metrics").expect(200).body).expect("expected UTF-8 text");
    let running = numbers.lines().find_map(|line| line.strip_prefix("d3b_reads_running "));
    running.and_then(|running| running.parse().ok()).expect("missing metric")
}

#[test]
fn threads_of_a_burst_of_reads_exit_under_light_load() {
    const READS: usize = 40;
    let cluster = Cluster::with(ClusterOptions::replicas(1).environment(PAUSE_VARIABLE, PAUSE));
    cluster.create("shop");
    let replica = cluster.replica(1);
    let read = |timeout| replica.post(&format!("/v1/db/shop/query?timeout={timeout}"), &json!({ "sql": LASTING }));
    let threads_max = threads(replica.pid()) + READS / 2;
    std::thread::scope(|scope| {
        (0..READS).for_each(|_| drop(scope.spawn(|| read("5s"))));
        wait_until("the burst has started threads", || threads(replica.pid()) > threads_max);
    });
    wait_until("most of them have exited", || {
        read("50ms").expect_error(Code::RequestTimeout);
        threads(replica.pid()) < threads_max
    });
}

#[test]
fn slow_reads_time_out_without_disturbing_leader() {
    let cluster = Cluster::with(ClusterOptions::default().environment(PAUSE_VARIABLE, PAUSE));
    cluster.create("shop");
    let leader = cluster.replica(cluster.leader());
    let before = leader.cluster_info();
    std::thread::scope(|scope| {
        let read = || leader.post("/v1/db/shop/query?timeout=5s", &json!({ "sql": LASTING }));
        let reads: Vec<_> = (0..4).map(|_| scope.spawn(read)).collect();
        wait_until("all reads are running", || reads_running(leader) == 4);
        leader.get("/livez").expect(200);
        assert!(reads.iter().all(|read| !read.is_finished()), "the leader should respond while the reads are running");
        for read in reads {
            read.join().expect("a thread panicked").expect_error(Code::RequestTimeout);
        }
    });
    wait_until("all reads have stopped", || reads_running(leader) == 0);
    let after = leader.cluster_info();
    assert_eq!((after.leader, after.ballot), (before.leader, before.ballot), "leadership must not change");
}

#[test]
fn d3bctl_does_not_retry_slow_read_and_suggests_timeout() {
    let cluster = Cluster::with(ClusterOptions::replicas(1).environment(PAUSE_VARIABLE, PAUSE));
    cluster.create_with("shop", "t(x)");
    let replica = cluster.replica(1);
    let endpoints = vec![replica.url(""); 3].join(",");
    let applied = replica.cluster_info().applied;
    let batch = format!("SELECT 1; {LASTING}");
    let input = format!("{LASTING};");
    for command in [&["query", "shop", LASTING][..], &["query", "shop", &batch], &["shell", "shop"]] {
        let printed =
            ctl(&cluster, 8, &[&["-v", "-e", &endpoints, "--timeout", "1s"][..], command].concat(), &input).errors;
        assert_eq!(printed.matches("> POST ").count(), 1, "{printed}");
        assert!(printed.contains("with --timeout") && !printed.contains("write"), "{printed}");
    }
    let printed = ctl(&cluster, 8, &["--timeout", "1s", "shell", "shop"], &format!("BEGIN; {LASTING}; COMMIT;")).errors;
    assert!(printed.contains("rolled back; increase the timeout") && printed.contains("with --timeout"), "{printed}");
    let rows = ctl(&cluster, 0, &["-o", "line", "query", "shop", "SELECT 7 AS a; SELECT count(*) AS b FROM t"], "").out;
    assert!(rows.contains('7') && rows.contains('0'), "{rows}");
    let write = json!({ "statements": [{ "sql": "SELECT 1" }, { "sql": "INSERT INTO t VALUES(1)" }] });
    let rejected = replica.post("/v1/db/shop/batch?read_only=true", &write).expect_error(Code::StatementDenied);
    assert_eq!(rejected.statement, Some(1));
    assert_eq!(replica.cluster_info().applied, applied, "reads must not go through the log");
}

#[test]
fn client_disconnect_cancels_read() {
    let cluster = Cluster::with(ClusterOptions::replicas(1).environment(PAUSE_VARIABLE, PAUSE));
    cluster.create("shop");
    let replica = cluster.replica(1);
    for accept in ["application/json", "application/x-ndjson"] {
        let body = json!({ "sql": LASTING }).to_string();
        let mut client = connect(replica.address());
        let request = format!(
            "POST /v1/db/shop/query?timeout=600s HTTP/1.1\r\nHost: {}\r\nAccept: {accept}\r\nContent-Length: {}\r\n\r\n{body}",
            replica.address(),
            body.len()
        );
        client.write_all(request.as_bytes()).expect("failed to send request");
        wait_until("the read runs", || reads_running(replica) == 1);
        drop(client);
        wait_until("the read is cancelled", || reads_running(replica) == 0);
    }
}

/// A transaction repeats its reads when its first write needs a newer snapshot.
#[test]
fn rollback_cancels_the_replay_of_a_transaction() {
    let cluster = Cluster::with(ClusterOptions::replicas(1).flag("--steps-max", "100000000000"));
    cluster.create_with("shop", "t(x)");
    let replica = cluster.replica(1);
    replica.run("shop", "INSERT INTO t VALUES(1)");
    let opened: serde_json::Value = replica.post("/v1/db/shop/transactions", &json!({})).expect(201).json();
    let id = opened["transaction"].as_str().unwrap();
    let path = format!("/v1/db/shop/query?timeout=600s&transaction={id}");
    replica.post(&path, &json!({ "sql": "SELECT count(*) FROM t, generate_series(1, x)" })).expect(200);
    replica.run("shop", "UPDATE t SET x = 1 << 40");

    let cpu_time = || d3b_tests::measure::cpu_time(&[replica.pid()]);
    let before = cpu_time();
    let body = json!({ "sql": "DELETE FROM t" }).to_string();
    let mut client = connect(replica.address());
    let head = format!("POST {path} HTTP/1.1\r\nHost: {}\r\nContent-Length: {}", replica.address(), body.len());
    write!(client, "{head}\r\n\r\n{body}").expect("failed to send request");
    wait_until("the replay runs", || cpu_time() > before + Duration::from_millis(300));
    replica.delete(&format!("/v1/db/shop/transactions/{id}")).expect(204);
    let mut last_change = (cpu_time(), Instant::now());
    wait_until("the replica is idle", || {
        if cpu_time() > last_change.0 + Duration::from_millis(50) {
            last_change = (cpu_time(), Instant::now());
        }
        last_change.1.elapsed() > Duration::from_millis(500)
    });
}

/// A write that takes several seconds and uses most of the per-write step limit.
const LONG: &str = "INSERT INTO t WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 15000000) \
    SELECT i FROM n WHERE i % 3000000 = 0";

#[test]
fn timeout_during_compilation_is_not_reported_as_a_lost_quorum() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(x)");
    let replica = cluster.replica(1);
    let sql = format!("SELECT ({LASTING}) IN ({}0)", "(SELECT x FROM t), ".repeat(5_000));
    replica.post("/v1/db/shop/query?timeout=1ms", &json!({ "sql": sql })).expect_error(Code::RequestTimeout);
}

/// Returning `request-timeout` would keep the client from trying other replicas, which could serve the read.
#[test]
fn lagging_replica_reports_unavailable_instead_of_timeout() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t(x)");
    let leader = cluster.leader();
    let late = leader % 3 + 1;
    cluster.replica_mut(late).kill();
    let short = LONG.replace("15000000", "100000");
    (0..150).for_each(|_| _ = cluster.replica(leader).run("shop", &short));
    cluster.replica_mut(late).start();
    let replica = cluster.replica(late);
    wait_until("the replica has a leader", || replica.try_cluster_info().is_some_and(|info| info.leader.is_some()));
    wait_until_within(LOW_PRIORITY_TIMEOUT, "the replica has caught up", || {
        let response = replica.post("/v1/db/shop/query?timeout=2s", &json!({ "sql": "SELECT 1 FROM t" }));
        assert!(matches!(response.status, 200 | 503), "{}", response.text());
        response.status == 200
    });
}

/// Each database gets one write, so none is slow when its write is admitted.
#[test]
fn large_writes_to_many_slow_databases_leave_room_for_small_ones() {
    let cluster = Cluster::with(ClusterOptions::replicas(1).environment(PAUSE_VARIABLE, PAUSE));
    let replica = cluster.replica(1);
    let names: Vec<String> = (0..20).map(|number| format!("slow-{number}")).collect();
    names.iter().map(String::as_str).chain(["other"]).for_each(|db| cluster.create_with(db, "t(x)"));
    let write = json!({ "sql": format!("INSERT INTO t VALUES(({LASTING})), (?)"), "args": ["x".repeat(8_000_000)] });
    let is_refused = |db: &String| {
        wait_for("a large write is queued or refused", || {
            let response = replica.post(&format!("/v1/db/{db}/query?timeout=300ms"), &write);
            let is_refused = response.text().contains("earlier writes are waiting");
            let is_queued = replica.get(&format!("/v1/log?db={db}")).expect(200).text().contains("RECURSIVE");
            (is_refused || is_queued).then_some(is_refused)
        })
    };
    assert!(names.iter().any(is_refused), "no large write was refused");
    replica.run("other", "INSERT INTO t VALUES(1)");
    assert_eq!(replica.value("other", "SELECT count(*) FROM t"), 1);
}

#[test]
fn slow_write_delays_only_its_database() {
    let cluster = Cluster::start();
    for db in ["busy", "shop"] {
        cluster.create_with(db, "t(x)");
    }
    let leader_id = cluster.leader();
    let leader = cluster.replica(leader_id);
    let send_to_busy = |replica: &TestReplica, sql: &str| {
        let url = replica.url("/v1/db/busy/query?timeout=600s");
        Http::persistent(LOW_PRIORITY_TIMEOUT).post(&url, &json!({ "sql": sql })).expect(200)
    };
    std::thread::scope(|scope| {
        let long = scope.spawn(|| send_to_busy(leader, LONG));
        wait_until("the long write is chosen", || {
            let newest: LogPage = leader.get("/v1/log?db=busy&limit=1").expect(200).json();
            newest.entries.iter().any(|entry| entry.sql == [LONG] && entry.state == "chosen")
        });
        // Later entries for another database complete first.
        for round in 1..=5 {
            for id in cluster.ids() {
                cluster.replica(id).sql("shop", "INSERT INTO t VALUES(?)", json!([id]));
                let count = cluster.replica(id).value("shop", "SELECT count(*) FROM t");
                assert_eq!(count, (round - 1) * 3 + id, "a read must see all earlier writes");
            }
        }
        let stale = leader.get("/v1/db/busy/query?level=stale&sql=SELECT%20count(*)%20FROM%20t").expect(200);
        assert_eq!(stale.rows(), json!([[0]]));
        let listed: DatabaseList = leader.get("/v1/db").expect(200).json();
        assert_eq!(listed.databases.len(), 2);
        assert!(!long.is_finished(), "the long write should still be running");
        // A linearizable read of the busy database waits for it. Only the leader is known to be still writing.
        // The followers must finish too, because the final comparison has a shorter timeout.
        for id in [leader_id].into_iter().chain(cluster.ids_except(leader_id)) {
            assert_eq!(send_to_busy(cluster.replica(id), "SELECT count(*) FROM t").rows(), json!([[5]]));
        }
        long.join().expect("a thread panicked");
    });
    cluster.assert_same_everywhere();
}
