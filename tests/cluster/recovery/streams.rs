//! Streams of databases that are interrupted, stall, or are overtaken by writes.

use std::io::{self, Read};
use std::path::PathBuf;

use d3b::Code;
use d3b::api::DatabaseInfo;
use d3b_tests::faults::mounts::{Mount, unshare_mounts};
use d3b_tests::faults::needs::{self, are_met};
use d3b_tests::faults::preload::{CallFault, FaultRule, Faults, SystemCall};
use d3b_tests::sample::Noise;
use d3b_tests::wait::WAIT_TIMEOUT;
use d3b_tests::{Cluster, ClusterOptions, Http, wait_until};
use serde_json::json;

use crate::api::transactions::TransactionClient;

/// More than the buffers between a replica and a client can hold, in MB.
const LARGE_MB: usize = 20;

/// Adds rows of 1 MB that cannot be compressed.
fn grow(cluster: &Cluster, db: &str, rows: usize) {
    (0..rows).for_each(|_| _ = cluster.replica(1).run(db, "INSERT INTO t VALUES(randomblob(1000000))"));
}

fn create_large(cluster: &Cluster, db: &str) {
    cluster.create_with(db, "t(x)");
    grow(cluster, db, LARGE_MB);
}

/// Adds 100 kB to the WAL, but not to the database.
fn overwrite(cluster: &Cluster, db: &str) {
    cluster.replica(1).run(db, "REPLACE INTO t(rowid, x) VALUES(0, randomblob(100000))");
    // Until a read needs it, the write does not reach the WAL.
    cluster.replica(1).value(db, "SELECT count(*) FROM t");
}

/// Lets the WAL grow by more than a stream may cause on a nearly full disk.
fn outgrow_wal(cluster: &Cluster, db: &str) {
    let wal = cluster.replica(1).file_of(db).with_extension("sqlite3-wal");
    let bytes = || wal.metadata().map_or(0, |wal| wal.len());
    let before = bytes();
    wait_until("the WAL has grown", || {
        overwrite(cluster, db);
        bytes() > before + 1_200_000
    });
}

/// Sends a request, and reads only the head of the response.
fn stall(cluster: &Cluster, path: &str) -> impl Read + use<> {
    Http::persistent(5 * WAIT_TIMEOUT).open(&cluster.replica(1).url(path))
}

fn read_rest(mut body: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    body.read_to_end(&mut bytes).map(|_| bytes)
}

#[track_caller]
fn check_aborted(body: impl Read) {
    let error = read_rest(body).map(|bytes| bytes.len()).expect_err("the stream is complete");
    assert_ne!(error.kind(), io::ErrorKind::TimedOut, "{error}");
}

#[test]
fn interrupted_transfer_resumes_although_the_database_has_changed() {
    // At this rate, the whole database would take longer than the test waits.
    let options = ClusterOptions::replicas(1).flag("--snapshot-bytes-per-second", "1MiB");
    let mut cluster = Cluster::with(options.flag("--log-retain-bytes", "1MiB"));
    cluster.create_with("big", "t(x)");
    (0..80).for_each(|_| _ = cluster.replica(1).run("big", "INSERT INTO t VALUES(zeroblob(1000000))"));
    let big: DatabaseInfo = cluster.replica(1).get("/v1/db/big").expect(200).json();
    cluster.replica(1).run("big", "INSERT INTO t VALUES(7)");
    cluster.compact_logs("big");
    let id = cluster.join();
    let incoming = [1, id].map(|id| cluster.replica(id).data_dir.join("incoming"));
    let file = incoming[1].join(format!("databases/{}.sqlite3", big.id));
    wait_until("the transfer has started", || file.metadata().is_ok_and(|file| file.len() > 0));
    cluster.replica_mut(id).kill();
    // As if it had got much further, and the disk had flipped a bit.
    cluster.replica_mut(1).stop();
    let mut fetched = std::fs::read(cluster.replica(1).database_file(&big.id)).unwrap();
    fetched.truncate(fetched.len() - 300_000);
    fetched[5_000_000] ^= 1;
    std::fs::write(&file, &fetched).unwrap();
    // This replica has no use for its leftover.
    std::fs::create_dir_all(incoming[0].join("databases")).unwrap();
    cluster.replica_mut(1).start_ready();
    cluster.replica(1).run("big", "UPDATE t SET x = 7 WHERE rowid = 1");

    cluster.replica_mut(id).start_ready();
    assert!(cluster.replica(id).output().contains("installed a snapshot"));
    assert_eq!(cluster.replica(id).value("big", "SELECT count(*) FROM t WHERE x = 7"), 2);
    cluster.assert_same_everywhere();
    wait_until("the leftovers are deleted", || !incoming.iter().any(|it| it.exists()));
}

#[test]
fn stalled_clients_are_disconnected() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    create_large(&cluster, "big");
    let streams = ["/v1/db/big/file", "/v1/backup"].map(|path| stall(&cluster, path));
    cluster.replica(1).get("/v1/backup").expect_error(Code::Overloaded);
    wait_until("another backup is possible", || {
        cluster.http.get_digest(&cluster.replica(1).url("/v1/backup")).0 == 200
    });
    streams.into_iter().for_each(check_aborted);
}

#[test]
fn slow_download_is_aborted_before_its_wal_fills_the_disk() {
    let Some(()) = are_met(&[needs::MOUNTS]).then(unshare_mounts) else { return };
    let mut cluster = Cluster::prepare(ClusterOptions::replicas(1));
    let disk = Mount::tmpfs(&cluster.replica(1).data_dir, 100);
    cluster.start_all();
    create_large(&cluster, "big");
    // The WAL is then empty.
    cluster.replica_mut(1).stop();
    cluster.replica_mut(1).start_ready();
    let [early, late] = [(); 2].map(|()| stall(&cluster, "/v1/db/big/file"));
    outgrow_wal(&cluster, "big");
    read_rest(early).expect("the WAL may grow while there is space");
    // Less than the reserve, and less than the following writes would add to the WAL.
    disk.fill_except(7_500 << 10);
    // The client has still read nothing.
    cluster.replica(1).wait_for_log("transfer aborted: the WAL of a database grew");
    (0..100).for_each(|_| overwrite(&cluster, "big"));
    check_aborted(late);
    assert_eq!(cluster.replica(1).value("big", "SELECT count(*) FROM t"), LARGE_MB + 1);
}

#[test]
fn slow_local_copy_is_aborted_before_its_wal_fills_the_disk() {
    let Some(()) = are_met(&[needs::MOUNTS, needs::PRELOAD]).then(unshare_mounts) else { return };
    let mut cluster = Cluster::prepare(ClusterOptions::replicas(1));
    let disk = Mount::tmpfs(&cluster.replica(1).data_dir, 100);
    let faults = Faults::of(cluster.replica_mut(1));
    cluster.start_all();
    cluster.create_with("shop", "t(x)");
    grow(&cluster, "shop", 2);
    let replica = cluster.replica(1);
    let branch = || replica.post("/v1/db/shop/branches", &json!({"name": "copy"}));
    faults.set(FaultRule { call: SystemCall::Open, path: "/snapshot-", skip: 0, count: 1, fault: CallFault::Stall });
    let refused = std::thread::scope(|scope| {
        let request = scope.spawn(branch);
        faults.wait_for_hit();
        outgrow_wal(&cluster, "shop");
        disk.fill_except(7_500 << 10);
        replica.wait_for_log("transfer aborted: the WAL of a database grew");
        disk.fill_except(50 << 20);
        faults.clear();
        request.join().unwrap().expect_error(Code::NotReady)
    });
    assert!(refused.detail.starts_with("the WAL of a database grew"), "{refused:?}");
    assert!(refused.hint.unwrap().contains("fewer writes"));
    branch().expect(201);
    assert_eq!(replica.value("copy", "SELECT count(*) FROM t"), 3);
    assert!(!replica.output().contains("I/O failed"));
}

/// Drops databases during a transfer. Replica 1 must keep their files until `finish` has ended it.
fn drop_during_transfer(cluster: &Cluster, names: &[&str], finish: impl FnOnce()) {
    let files: Vec<PathBuf> = names.iter().map(|db| cluster.replica(1).file_of(db)).collect();
    names.iter().for_each(|db| _ = cluster.replica(1).delete(&format!("/v1/db/{db}")).expect(200));
    // This checkpoint would delete them.
    cluster.replica(1).post("/v1/admin/snapshot", &json!({})).expect(200);
    assert!(files.iter().all(|file| file.exists()));
    finish();
    wait_until("the files are deleted", || !files.iter().any(|file| file.exists()));
}

#[test]
fn dropped_databases_are_kept_until_a_backup_ends() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let names = ["one", "two"];
    names.into_iter().for_each(|db| create_large(&cluster, db));
    // One database is being sent, and the other is not open yet.
    let stream = stall(&cluster, "/v1/backup?strict=true");
    drop_during_transfer(&cluster, &names, || assert!(read_rest(stream).unwrap().len() > 2 * LARGE_MB * 1_000_000));
}

#[test]
fn dropped_databases_are_kept_until_a_peer_has_its_snapshot() {
    let Some(mut cluster) = are_met(&[needs::PRELOAD]).then(|| Cluster::with(ClusterOptions::replicas(1))) else {
        return;
    };
    cluster.create_with("shop", "t(x)");
    cluster.compact_logs("shop");
    let id = cluster.prepare_join();
    let faults = Faults::of(cluster.replica_mut(id));
    // It has only fetched the catalogue.
    let path = "/incoming/databases/";
    faults.set(FaultRule { call: SystemCall::Open, path, skip: 0, count: 0, fault: CallFault::Stall });
    cluster.replica_mut(id).start();
    faults.wait_for_hit();
    drop_during_transfer(&cluster, &["shop"], || {
        faults.clear();
        cluster.replica(id).wait_for_log("installed a snapshot");
    });
    assert!(!cluster.replica(1).output().contains("failed to send a database"));
    cluster.wait_ready();
    cluster.assert_same_everywhere();
}

#[test]
fn transactions_are_not_aborted_for_the_wal_of_a_stream() {
    let cluster = Cluster::with(ClusterOptions::replicas(1).environment("D3B_TEST_LOG_MAX", "1000000"));
    create_large(&cluster, "shop");
    cluster.create_with("control", "t(x)");
    let _stream = stall(&cluster, "/v1/db/shop/file");
    let url = cluster.replica(1).url("");
    let begin = |db| TransactionClient::begin_in(&cluster.http, &url, db, "concurrent").unwrap();
    let count = |reader: &TransactionClient<'_>| reader.value(&url, "SELECT count(*) FROM t", json!([]));
    let reader = begin("shop");
    assert_eq!(count(&reader), Some(LARGE_MB as i64));
    outgrow_wal(&cluster, "shop");
    let control = begin("control");
    wait_until("the same writes abort a transaction on a database without a stream", || {
        ["shop", "control"].into_iter().for_each(|db| overwrite(&cluster, db));
        count(&control).is_none()
    });
    cluster.replica(1).wait_for_log("aborting a transaction");
    assert_eq!(count(&reader), Some(LARGE_MB as i64));
}

#[test]
fn backup_has_the_media_of_writes_that_overtake_it() {
    let cluster = Cluster::with(ClusterOptions::replicas(1).flag("--blob-grace", "1s"));
    let names = ["one", "two"];
    let file = |name: &str| Noise::new(name.as_bytes()[0].into(), 100_000).bytes();
    for db in names {
        create_large(&cluster, db);
        cluster.replica(1).put(&format!("/v1/db/{db}/media/old"), db.as_bytes()).expect(201);
    }
    // One database is being sent, and the other has only been checked.
    let stream = stall(&cluster, "/v1/backup");
    for db in names {
        cluster.replica(1).put(&format!("/v1/db/{db}/media/new"), &file(db)).expect(201);
        cluster.replica(1).delete(&format!("/v1/db/{db}/media/old")).expect(200);
    }
    let archive = read_rest(stream).unwrap();
    drop(cluster);

    let target = Cluster::with(ClusterOptions::replicas(1));
    std::fs::write(target.directory().join("all.d3b"), archive).unwrap();
    let restored = target.d3bctl().args(["restore", "all.d3b"]).output().unwrap();
    assert!(restored.status.success(), "{restored:?}");
    for db in names {
        assert_eq!(target.replica(1).get(&format!("/v1/db/{db}/media/new")).expect(200).body, file(db));
        target.replica(1).get(&format!("/v1/db/{db}/media/old")).expect(404);
    }
}
