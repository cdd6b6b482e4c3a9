//! A position from before a restore, replacement or recovery is never mistaken for a current one.

use d3b::Code;
use d3b_tests::cluster::d3bd;
use d3b_tests::{Cluster, ClusterOptions, TestReplica};
use serde_json::{Value, json};

/// What a client keeps from a write's response.
struct Written {
    position: u64,
    history: String,
}

fn shop() -> Cluster {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(n)");
    cluster.replica(1).put("/v1/db/shop/changes", b"").expect(200);
    cluster
}

fn insert(replica: &TestReplica, rows: u64) -> Written {
    let insert = |n| replica.try_sql("shop", "INSERT INTO t VALUES(?)", json!([n])).expect(200);
    let response = (0..rows).map(insert).reduce(|_, later| later).expect("at least one row");
    assert_eq!(response.json::<Value>()["slot"], response.slot());
    Written { position: response.slot(), history: response.header("d3b-history").expect("missing header").to_owned() }
}

/// Returns an `at-least` read and a change feed request for a position.
fn paths(position: u64, more: &str) -> [String; 2] {
    [
        format!("/v1/db/shop/query?sql=SELECT+1&level=at-least&slot={position}{more}"),
        format!("/v1/db/shop/changes?from={position}&to={position}{more}"),
    ]
}

#[track_caller]
fn check_rejected(replica: &TestReplica, position: u64, more: &str) {
    for path in paths(position, more) {
        replica.get(&path).expect_error(Code::SlotCompacted);
    }
}

/// Checks that only the new write's position is accepted, with or without a history ID.
#[track_caller]
fn check_new_history(replica: &TestReplica, old: &Written, new: &Written) {
    check_rejected(replica, old.position, "");
    check_rejected(replica, old.position, &format!("&history={}", old.history));
    check_rejected(replica, new.position, &format!("&history={}", old.history));
    for more in [String::new(), format!("&history={}", new.history)] {
        let [read, feed] = paths(new.position, &more).map(|path| replica.get(&path).expect(200));
        assert!(read.slot() >= new.position);
        let line: Value = serde_json::from_str(feed.text().lines().next().expect("empty feed")).expect("invalid JSON");
        assert_eq!((&line["op"], &line["slot"]), (&json!("insert"), &json!(new.position)));
    }
}

#[track_caller]
fn d3bctl(cluster: &Cluster, words: &[&str]) -> String {
    let output = cluster.d3bctl().args(words).output().expect("failed to run d3bctl");
    assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("expected UTF-8 text")
}

#[test]
fn restore_starts_new_history_at_higher_positions() {
    let directory = tempfile::tempdir().expect("failed to create temp directory");
    let archive = directory.path().join("all.d3b").display().to_string();
    let source = shop();
    d3bctl(&source, &["backup", &archive]);
    let mut old = insert(source.replica(1), 3);
    drop(source);

    // The second cluster has never seen the positions of the first.
    for options in [&[][..], &["--db", "shop"]] {
        let cluster = Cluster::with(ClusterOptions::replicas(1));
        let replica = cluster.replica(1);
        d3bctl(&cluster, &[&["restore", &archive], options].concat());
        let start = replica.get("/v1/db/shop/shape?table=t&offset=now").expect(200);
        let new = insert(replica, 8);
        assert!(old.position < new.position && new.position < 1 << 52);
        check_new_history(replica, &old, &new);

        let [offset, handle] = ["electric-offset", "electric-handle"].map(|name| start.header(name).expect(name));
        let shape = replica.get(&format!("/v1/db/shop/shape?table=t&offset={offset}&handle={handle}")).expect(200);
        let last = &shape.json::<Value>()[7]["headers"];
        assert_eq!((&last["txids"], &last["lsn"]), (&json!([new.position]), &json!(new.position.to_string())));
        assert_eq!(shape.header("electric-offset"), Some(&*format!("{}_0", new.position)));

        let info: Value = replica.get("/v1/db/shop").expect(200).json();
        assert_eq!(info["position"], new.position);
        assert!(d3bctl(&cluster, &["log", "show", &info["slot"].to_string()]).contains("insert t n=7"));
        let media = replica.put("/v1/db/shop/media/a", b"a").expect(201).slot();
        assert!(media > new.position && replica.get("/v1/db/shop/media/a").slot() == media);
        let batch = replica.post("/v1/db/shop/batch", &json!({ "statements": [{ "sql": "DELETE FROM t" }] }));
        assert!(batch.expect(200).json::<Value>()["slot"].as_u64() > Some(media));

        // Without an offset, the positions of the dropped database are far in the future.
        replica.delete("/v1/db/shop").expect(200);
        cluster.create_with("shop", "t(n)");
        replica.put("/v1/db/shop/changes", b"").expect(200);
        check_new_history(replica, &new, &insert(replica, 1));
        replica.get(&format!("/v1/db/shop/shape?table=t&offset={offset}&handle={handle}&live=true")).expect(409);
        old = new;
    }
}

#[test]
fn replacement_and_recovery_start_new_histories() {
    let mut cluster = shop();
    let replica = cluster.replica(1);
    let file = replica.get("/v1/db/shop/file").expect(200).body;
    let old = insert(replica, 1);
    replica.put("/v1/db/shop/file", &file).expect(200);
    let new = insert(replica, 1);
    check_new_history(replica, &old, &new);
    replica.get(&format!("/v1/db/shop/changes?from={}", new.position + 1_000)).expect_error(Code::SlotCompacted);
    let stale = format!("{}@{}", new.position, old.history);
    let url = replica.url("/v1/db/shop/changes");
    cluster.http.send("GET", &url, &[("last-event-id", &stale)], ()).expect_error(Code::SlotCompacted);

    cluster.replica_mut(1).stop();
    let mut recover = d3bd(cluster.directory());
    let output = recover.args(["recover", "--yes", "--data-dir"]).arg(&cluster.replica(1).data_dir).output();
    assert!(output.as_ref().is_ok_and(|output| output.status.success()), "{output:?}");
    cluster.replica_mut(1).start_ready();
    check_rejected(cluster.replica(1), new.position, &format!("&history={}", new.history));
}

#[test]
fn retry_after_restore_returns_a_position_to_wait_for() {
    let directory = tempfile::tempdir().expect("failed to create temp directory");
    let archive = directory.path().join("all.d3b").display().to_string();
    let keyed = |cluster: &Cluster| {
        let url = cluster.replica(1).url("/v1/db/shop/query");
        cluster.http.post_keyed(&url, "once", &json!({ "sql": "INSERT INTO t VALUES(0)" })).expect(200).slot()
    };
    let source = shop();
    insert(source.replica(1), 20);
    keyed(&source);
    d3bctl(&source, &["backup", &archive]);
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    d3bctl(&cluster, &["restore", &archive]);

    let start = replica.get("/v1/db/shop").json::<Value>()["position"].clone();
    assert_eq!(start, keyed(&cluster));
    assert_eq!(start, replica.get("/v1/db/shop/requests/once").expect(200).json::<Value>()["slot"]);

    let [position, condition] = [start.to_string(), format!("slot={start}")];
    d3bctl(&cluster, &["wait", "--for", &condition, "--db", "shop"]);
    d3bctl(&cluster, &["wait", "--for", "slot=1"]);
    let future = format!("slot={}", keyed(&cluster) + 1_000);
    for (words, cause) in [
        (&["wait", "--for", &condition][..], "wait --db"),
        (&["--slot", &position, "list"], "wait --db"),
        (&["wait", "--for", "slot=1", "--db", "shop"], "not in the current history"),
        (&["wait", "--for", &future, "--db", "shop", "--timeout", "300ms"], "time"),
        (&["wait", "--for", "slot=1000", "--timeout", "300ms"], "time"),
    ] {
        let output = cluster.d3bctl().args(words).output().expect("failed to run d3bctl");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains(cause), "{words:?}: {error}");
    }
}
