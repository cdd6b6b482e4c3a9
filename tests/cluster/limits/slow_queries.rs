//! Slow statements: they must not disturb other work, and must end in time.

use std::io::Write as _;

use d3b::Code;
use d3b::api::{DatabaseList, LogPage};
use d3b_tests::raw::connect;
use d3b_tests::replica::TestReplica;
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use serde_json::json;

use crate::cli::shell::ctl;

/// A read that lasts longer than a test on replicas with [`PAUSE`], and half a second on others.
pub(crate) const LASTING: &str =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 3000000) SELECT count(*) FROM n";

/// An environment variable that makes statements slow. Only builds with assertions read it.
pub(crate) const PAUSE: (&str, &str) = ("D3B_TEST_PAUSE", "10");

/// How many reads a replica runs.
fn reads_running(replica: &TestReplica) -> u64 {
    let numbers = String::from_utf8(replica.get("/metrics").expect(200).body).expect("text");
    let running = numbers.lines().find_map(|line| line.strip_prefix("d3b_reads_running "));
    running.and_then(|running| running.parse().ok()).expect("a number of running reads")
}

#[test]
fn slow_reads_end_at_their_timeout_and_do_not_stop_the_leader() {
    let cluster = Cluster::with(ClusterOptions::default().environment(PAUSE));
    cluster.create("shop");
    let leader = cluster.replica(cluster.leader());
    let before = leader.cluster_info();
    std::thread::scope(|scope| {
        let read = || leader.post("/v1/db/shop/query?timeout=5s", &json!({ "sql": LASTING }));
        let reads: Vec<_> = (0..4).map(|_| scope.spawn(read)).collect();
        wait_until("all reads run", || reads_running(leader) == 4);
        leader.get("/livez").expect(200);
        assert!(reads.iter().all(|read| !read.is_finished()), "they still run when the leader answers");
        for read in reads {
            read.join().expect("no panic").expect_error(Code::RequestTimeout);
        }
    });
    wait_until("no read runs any more", || reads_running(leader) == 0);
    let after = leader.cluster_info();
    assert_eq!((after.leader, after.ballot), (before.leader, before.ballot), "the leader has not changed");
}

#[test]
fn d3bctl_sends_a_slow_read_once_and_says_how_to_allow_more_time() {
    let cluster = Cluster::with(ClusterOptions::replicas(1).environment(PAUSE));
    cluster.create_with("shop", "t(x)");
    let replica = cluster.replica(1);
    let endpoints = vec![replica.url(""); 3].join(",");
    let applied = replica.cluster_info().applied;
    let (batch, input) = (format!("SELECT 1; {LASTING}"), format!("{LASTING};"));
    for command in [&["query", "shop", LASTING][..], &["query", "shop", &batch], &["shell", "shop"]] {
        let said =
            ctl(&cluster, 8, &[&["-v", "-e", &endpoints, "--timeout", "1s"][..], command].concat(), &input).errors;
        assert_eq!(said.matches("> POST ").count(), 1, "{said}");
        assert!(said.contains("with --timeout") && !said.contains("write"), "{said}");
    }
    let said = ctl(&cluster, 8, &["--timeout", "1s", "shell", "shop"], &format!("BEGIN; {LASTING}; COMMIT;")).errors;
    assert!(said.contains("rolled back; allow more time with --timeout"), "{said}");
    let rows = ctl(&cluster, 0, &["-o", "line", "query", "shop", "SELECT 7 AS a; SELECT count(*) AS b FROM t"], "").out;
    assert!(rows.contains('7') && rows.contains('0'), "{rows}");
    let write = json!({ "statements": [{ "sql": "SELECT 1" }, { "sql": "INSERT INTO t VALUES(1)" }] });
    let refused = replica.post("/v1/db/shop/batch?read_only=true", &write).expect_error(Code::StatementDenied);
    assert_eq!(refused.statement, Some(1));
    assert_eq!(replica.cluster_info().applied, applied, "no read went through the log");
}

#[test]
fn a_read_ends_when_its_client_goes_away() {
    let cluster = Cluster::with(ClusterOptions::replicas(1).environment(PAUSE));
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
        client.write_all(request.as_bytes()).expect("the replica reads");
        wait_until("the read runs", || reads_running(replica) == 1);
        drop(client);
        wait_until("the read ends with its client", || reads_running(replica) == 0);
    }
}

/// Takes some seconds: it uses most of the steps that a write may take.
const LONG: &str = "INSERT INTO t WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 15000000) \
    SELECT i FROM n WHERE i % 3000000 = 0";

/// With `request-timeout`, a client would not ask the other replicas, which could answer.
#[test]
fn a_replica_that_catches_up_does_not_blame_a_long_write() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t(x)");
    let leader = cluster.leader();
    let late = leader % 3 + 1;
    cluster.replica_mut(late).kill();
    let short = LONG.replace("15000000", "100000");
    (0..150).for_each(|_| _ = cluster.replica(leader).run("shop", &short));
    cluster.replica_mut(late).start();
    let replica = cluster.replica(late);
    wait_until("it knows the leader", || replica.try_cluster_info().is_some_and(|info| info.leader.is_some()));
    wait_until("it has caught up", || {
        let answer = replica.post("/v1/db/shop/query?timeout=2s", &json!({ "sql": "SELECT 1 FROM t" }));
        assert!(matches!(answer.status, 200 | 503), "{}", answer.text());
        answer.status == 200
    });
}

#[test]
fn a_slow_write_delays_only_its_own_database() {
    let cluster = Cluster::start();
    for db in ["busy", "shop"] {
        cluster.create_with(db, "t(x)");
    }
    let leader = cluster.replica(cluster.leader());
    std::thread::scope(|scope| {
        let long = scope.spawn(|| leader.post("/v1/db/busy/query?timeout=600s", &json!({ "sql": LONG })));
        wait_until("the long write is chosen", || {
            let newest: LogPage = leader.get("/v1/log?db=busy&limit=1").expect(200).json();
            newest.entries.iter().any(|entry| entry.sql == [LONG] && entry.state == "chosen")
        });
        // Later entries for another database are applied and answered first.
        for round in 1..=5 {
            for id in cluster.ids() {
                cluster.replica(id).sql("shop", "INSERT INTO t VALUES(?)", json!([id]));
                let count = cluster.replica(id).value("shop", "SELECT count(*) FROM t");
                assert_eq!(count, (round - 1) * 3 + id, "a read sees every write before it");
            }
        }
        let stale = leader.get("/v1/db/busy/query?level=stale&sql=SELECT%20count(*)%20FROM%20t").expect(200);
        assert_eq!(stale.rows(), json!([[0]]));
        let listed: DatabaseList = leader.get("/v1/db").expect(200).json();
        assert_eq!(listed.databases.len(), 2);
        assert!(!long.is_finished(), "it still runs when the others are answered");
        // A linearizable read of the busy database waits for it.
        let late =
            leader.post("/v1/db/busy/query?timeout=600s", &json!({ "sql": "SELECT count(*) FROM t" })).expect(200);
        assert_eq!(late.rows(), json!([[5]]));
        long.join().expect("no panic").expect(200);
    });
    cluster.assert_same_everywhere();
}
