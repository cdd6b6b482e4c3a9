//! States that need an operator are logged once, with the fix, and so is their end.

use d3b_tests::{Cluster, ClusterOptions, TestReplica, wait_until};
use serde_json::json;

use crate::backup::continuous::TestBucket;

fn lines_with(replica: &TestReplica, text: &str) -> Vec<String> {
    replica.output().lines().filter(|line| line.contains(text)).map(str::to_owned).collect()
}

/// Waits for `resolved`, and checks that `message` was logged once, on a line that has all of `parts`.
#[track_caller]
fn check_logged_once(replica: &TestReplica, message: &str, parts: &[&str], resolved: &str) {
    replica.wait_for_log(resolved);
    let lines = lines_with(replica, message);
    assert!(matches!(&lines[..], [line] if parts.iter().all(|part| line.contains(part))), "{lines:#?}");
    assert!(matches!(&lines_with(replica, resolved)[..], [line] if line.contains("INFO")));
}

#[test]
fn missing_founder_and_lost_quorum() {
    let mut cluster = Cluster::prepare(ClusterOptions::replicas(2));
    cluster.replica_mut(1).start();
    cluster.replica(1).wait_for_log("has not formed");
    cluster.start_all();
    let parts = ["WARN", "cannot reach replica 2", "peer.replicas"];
    check_logged_once(cluster.replica(1), "has not formed", &parts, "no longer waiting for the cluster to form");

    cluster.replica_mut(2).kill();
    cluster.replica(1).wait_for_log("no leader:");
    cluster.start_all();
    let parts = ["ERROR", "cannot reach replica 2", "start a majority"];
    check_logged_once(cluster.replica(1), "no leader:", &parts, "no longer waiting for a leader");
}

#[test]
fn failing_stores_and_paused_sink() {
    let backups = TestBucket::new();
    let media = TestBucket::new();
    let options = ClusterOptions::replicas(1).flag("--backup-url", &backups.url()).flag("--media-url", &media.url());
    let cluster = Cluster::with(options.flag("--blob-grace", "3s").flag("--backup-keep", "8s"));
    let replica = cluster.replica(1);
    cluster.create_with("shop", "t(n)");
    let sink = json!({"url": "http://127.0.0.1:1/"});
    let sink = replica.post("/v1/db/shop/sinks", &sink).expect(201).json::<d3b::api::sinks::SinkChanged>().id;
    let set_paused = |paused: bool| {
        let body = json!({ "paused": paused }).to_string();
        cluster.http.send("PATCH", &replica.url(&format!("/v1/sinks/{sink}")), &[], body).expect(200);
    };
    set_paused(true);
    for path in [backups.path(), media.path()] {
        std::fs::rename(&path, path.with_extension("aside")).expect("failed to move the store");
        std::fs::write(path, "").expect("failed to replace the store");
    }
    replica.run("shop", "INSERT INTO t VALUES(1)");
    for message in ["backup is failing", "bucket is failing", "sinks are paused"] {
        replica.wait_for_log(message);
    }
    set_paused(false);
    for path in [backups.path(), media.path()] {
        std::fs::remove_file(&path).expect("failed to delete file");
        std::fs::rename(path.with_extension("aside"), path).expect("failed to restore the store");
    }
    check_logged_once(replica, "backup is failing", &["ERROR", "d3bctl backup check"], "backup has resumed");
    check_logged_once(replica, "bucket is failing", &["ERROR", "media.*"], "bucket has recovered");
    check_logged_once(replica, "sinks are paused", &["WARN", "d3bctl sink resume"], "no sink is paused");
}

#[test]
fn recurring_failure_is_logged_once() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    replica.process().limit_files(8);
    let _unaccepted = d3b_tests::raw::connect(replica.address());
    replica.wait_for_log("failed to accept connection");
    // The listener retries many times while another thread handles these signals.
    for count in 1..=20 {
        replica.process().signal(libc::SIGHUP);
        wait_until("the signal is handled", || lines_with(replica, "SIGHUP").len() == count);
    }
    assert!(matches!(&lines_with(replica, "failed to accept")[..], [line] if line.contains("open file limit")));
}
