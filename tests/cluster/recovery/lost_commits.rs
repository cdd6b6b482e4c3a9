//! Database files that lost committed entries while their replica was down.

use std::fs;
use std::path::{Path, PathBuf};

use d3b::{Code, DatabaseId};
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use serde_json::json;

const ROWS: u64 = 20;

/// Starts a cluster whose `shop` database has [`ROWS`] rows, each in its own commit on replica 1. Also returns that
/// replica's database file.
fn filled(options: ClusterOptions) -> (Cluster, PathBuf) {
    let cluster = Cluster::with(options.flag("--scrub-bytes-per-second", "0"));
    cluster.create_with("shop", "t(id INTEGER PRIMARY KEY)");
    let replica = cluster.replica(1);
    for row in 1..=ROWS {
        replica.run("shop", "INSERT INTO t DEFAULT VALUES");
        assert_eq!(replica.value("shop", "SELECT count(*) FROM t"), row);
    }
    let file = replica.file_of("shop");
    (cluster, file)
}

fn wal(file: &Path) -> PathBuf {
    file.with_extension("sqlite3-wal")
}

fn checkpoint(cluster: &Cluster) {
    cluster.replica(1).post("/v1/admin/snapshot", &json!({})).expect(200);
}

/// Compacts the logs without writing to `shop`.
fn compact_logs(cluster: &Cluster) {
    cluster.create_with("other", "t(x)");
    cluster.compact_logs("other");
}

fn crash_and_truncate_wal(cluster: &mut Cluster, file: &Path) {
    checkpoint(cluster);
    cluster.replica_mut(1).kill();
    let mut bytes = fs::read(wal(file)).expect("missing WAL file");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(wal(file), bytes).expect("failed to write WAL");
    cluster.replica_mut(1).start_ready();
}

/// Waits until replica 1 logs `message` and serves `shop` again. No read may see missing rows in the meantime.
fn wait_healed(cluster: &Cluster, message: &str) {
    let replica = cluster.replica(1);
    wait_until("the database is repaired", || {
        let read = replica.get("/v1/db/shop/query?level=stale&sql=SELECT%20count(*)%20FROM%20t");
        assert!(read.status != 200 || read.rows() == json!([[ROWS]]), "{}", read.text());
        read.status == 200 && replica.output().contains(message) && replica.cluster_info().out_of_service.is_empty()
    });
    assert_eq!(replica.value("shop", "INSERT INTO t DEFAULT VALUES RETURNING id"), ROWS + 1);
    cluster.assert_same_everywhere();
}

#[test]
fn truncated_wal_is_replayed_from_log() {
    for replicas in [1, 3] {
        let (mut cluster, file) = filled(ClusterOptions::replicas(replicas));
        crash_and_truncate_wal(&mut cluster, &file);
        wait_healed(&cluster, "replayed from the log");
    }
}

#[test]
fn truncated_wal_is_repaired_from_peer_if_log_is_compacted() {
    let (mut cluster, file) = filled(ClusterOptions::replicas(3));
    compact_logs(&cluster);
    crash_and_truncate_wal(&mut cluster, &file);
    wait_healed(&cluster, "repaired a database from");
}

#[test]
fn single_replica_returns_errors_if_replay_is_impossible() {
    let (mut cluster, file) = filled(ClusterOptions::replicas(1));
    compact_logs(&cluster);
    crash_and_truncate_wal(&mut cluster, &file);
    let replica = cluster.replica(1);
    wait_until("the replay fails", || replica.output().contains("cannot be replayed"));
    assert_eq!(replica.cluster_info().out_of_service.len(), 1);
    for path in ["/v1/db/shop/query?level=stale&sql=SELECT%20*%20FROM%20t", "/v1/db/shop/file"] {
        replica.get(path).expect_error(Code::DatabaseFenced);
    }
    replica.try_sql("shop", "INSERT INTO t DEFAULT VALUES", json!([])).expect_error(Code::DatabaseFenced);
    replica.run("other", "INSERT INTO t VALUES(1)");
}

#[test]
fn catalogue_older_than_log_is_rebuilt() {
    let (mut cluster, _) = filled(ClusterOptions::replicas(3).flag("--repair-auto", "true"));
    let catalogue = cluster.replica(1).database_file(&DatabaseId::catalogue().to_string());
    cluster.replica_mut(1).stop();
    let old = fs::read(&catalogue).expect("failed to read catalogue");
    cluster.replica_mut(1).start_ready();
    compact_logs(&cluster);
    cluster.replica_mut(1).kill();
    fs::write(&catalogue, old).expect("failed to write catalogue");
    fs::remove_file(wal(&catalogue)).expect("missing WAL file");
    d3b_tests::replica::reseal(&catalogue);
    cluster.replica_mut(1).start_ready();
    wait_healed(&cluster, "its catalogue has lost committed entries");
}
