//! Diagnostics: the process log, the list of running requests, and debug bundles.

use std::collections::BTreeMap;
use std::io::Read as _;

use d3b::Code;
use d3b::api::RequestList;
use d3b_tests::{Cluster, ClusterOptions, wait_for};
use serde_json::{Value, json};

/// Waits for a log line about the given request.
#[track_caller]
fn line(cluster: &Cluster, message: &str, request: &str) -> Value {
    wait_for(&format!("the log contains {message}"), || {
        let printed = cluster.replica(1).output();
        let mut lines = printed.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        lines.find(|line| line["message"] == message && line["request_id"] == request)
    })
}

#[test]
fn logs_request_id_with_slot_and_slow_statements() {
    let options = ClusterOptions::replicas(1).flag("--log-format", "json").flag("--log-level", "info,write=debug");
    let cluster = Cluster::with(options.flag("--log-slow", "1ns"));
    cluster.create_with("shop", "t(x, y)");
    let insert = json!({"sql": "INSERT INTO t VALUES('a secret', ?), (2, 3)", "args": ["another"]});
    let response = cluster.replica(1).post("/v1/db/shop/query", &insert).expect(200);
    let id = response.header("d3b-request-id").expect("expected an ID");
    let written = line(&cluster, "write", id);
    assert_eq!((&written["slot"], &written["db"]), (&json!(response.slot()), &json!("shop")), "{written}");
    assert!(written["microseconds"].as_u64() > Some(0), "{written}");
    let slow = line(&cluster, "slow statement", id);
    assert_eq!(slow["statement"], "INSERT INTO t VALUES(?, ?), (?, ?)", "{slow}");
    assert_eq!((&slow["rows"], &slow["level"]), (&json!(2), &json!("WARN")), "{slow}");
    let printed = cluster.replica(1).output();
    assert!(!printed.contains("a secret") && !printed.contains("another"), "{printed}");

    // This is compiled first, to find out whether it writes.
    let create = json!({"sql": "CREATE TABLE copy AS SELECT * FROM t"});
    let response = cluster.replica(1).post("/v1/db/shop/query", &create).expect(200);
    let first = line(&cluster, "slow statement", response.header("d3b-request-id").expect("expected an ID"));
    assert_eq!(first["slot"], json!(response.slot()), "{first}");
}

#[test]
fn proposed_write_is_listed_but_not_cancellable() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t(x)");
    let leader = cluster.leader();
    for id in cluster.others(leader) {
        cluster.replica_mut(id).kill();
    }
    let replica = cluster.replica(leader);
    std::thread::scope(|scope| {
        let insert = json!({"sql": "INSERT INTO t VALUES(1)"});
        let write = scope.spawn(move || replica.post("/v1/db/shop/query?timeout=5s", &insert));
        let request = wait_for("the write is listed", || {
            replica.get("/v1/requests").expect(200).json::<RequestList>().requests.pop()
        });
        assert_eq!(
            (request.kind, request.statement.as_str()),
            (d3b::api::RequestKind::Write, "INSERT INTO t VALUES(1)")
        );
        replica.delete(&format!("/v1/requests/{}", request.id)).expect_error(Code::Precondition);
        assert_ne!(write.join().expect("a thread panicked").error().code, Code::Cancelled);
    });
}

#[test]
fn debug_bundle_covers_all_replicas_and_omits_values() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t(x)");
    cluster.replica(1).run("shop", "INSERT INTO t VALUES('a secret')");
    let stopped = cluster.follower();
    cluster.replica_mut(stopped).stop();
    let path = cluster.directory().join("d3b.tar.zst");
    let output = cluster.d3bctl().args(["debug", "bundle"]).arg(&path).output().expect("failed to run d3bctl");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let file = std::fs::File::open(&path).expect("file I/O failed");
    let mut archive = tar::Archive::new(zstd::Decoder::new(file).expect("zstd failed"));
    let mut files = BTreeMap::new();
    for entry in archive.entries().expect("invalid tar archive") {
        let mut entry = entry.expect("expected an entry");
        let mut text = String::new();
        entry.read_to_string(&mut text).expect("expected UTF-8 text");
        assert!(!text.contains("a secret"), "{text}");
        files.insert(entry.path().expect("expected a path").display().to_string(), text);
    }
    for (file, expected) in [
        ("cluster.json", "\"commit\""),
        ("version.json", "\"sqlite\""),
        ("metrics.txt", "\nd3b_has_leader 1\n"),
        ("settings.txt", "paxos.heartbeat"),
        ("log.txt", "is listening"),
        ("entries.json", "INSERT INTO t VALUES(?)"),
    ] {
        for id in cluster.live() {
            let text = &files[&format!("d3b-debug/replica-{id}/{file}")];
            assert!(text.contains(expected), "{file}: {text}");
        }
    }
    let missing = &files["d3b-debug/missing.txt"];
    assert!(missing.contains(&format!("replica-{stopped}/cluster.json")), "{missing}");
}
