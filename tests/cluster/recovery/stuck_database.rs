//! A database that cannot apply its entries does not stop compaction, restarts, joins or backups for the others.

use std::path::Path;

use d3b::Digest;
use d3b::api::{DatabaseInfo, LogPage};
use d3b_tests::http::Http;
use d3b_tests::sample::database_bytes;
use d3b_tests::workers::{WorkerControl, Workers};
use d3b_tests::{Cluster, ClusterOptions, TestReplica, wait_until};
use serde_json::{Value, json};

use super::poison::restart_until;
use crate::backup::continuous::{TestBucket, wait_for_backup};
use crate::limits::slow_queries::{LASTING, PAUSE, PAUSE_VARIABLE, without_automatic_cancellation};

fn start(options: ClusterOptions) -> Cluster {
    let cluster = Cluster::with(without_automatic_cancellation(options));
    for db in ["stuck", "other"] {
        cluster.create_with(db, "t(x)");
        cluster.replica(1).run(db, "INSERT INTO t VALUES('first')");
    }
    cluster
}

/// Sends a write that gets no outcome, and returns its slot.
fn log_write(replica: &TestReplica, sql: &str) -> u64 {
    let mut slot = None;
    assert_ne!(replica.post("/v1/db/stuck/query?timeout=2s", &json!({ "sql": sql })).status, 200);
    wait_until("the write is in the log", || {
        let page: LogPage = replica.get("/v1/log?limit=1000").expect(200).json();
        slot = page.entries.iter().find(|entry| json!(entry).to_string().contains(sql)).map(|entry| entry.slot);
        slot.is_some()
    });
    slot.expect("the wait has ended")
}

fn wait_for_void(replica: &TestReplica, slot: u64) {
    wait_until("the entry is voided", || {
        let page: Value = replica.get("/v1/log?limit=1000").expect(200).json();
        page.to_string().contains(&format!("voided slots {slot}"))
    });
}

fn rows(replica: &TestReplica, db: &str) -> Value {
    replica.value(db, "SELECT group_concat(x) FROM t")
}

/// Runs d3bctl, and returns its error output if it fails.
fn ctl(cluster: &Cluster, words: &[&str], file: Option<&Path>) -> Result<(), String> {
    let output = cluster.d3bctl_at(&[1]).args(words).args(file).output().expect("failed to run d3bctl");
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}

/// A change of leader proposes the write again. That copy follows the drop, and is rejected before the first one has ended.
#[test]
fn resent_write_is_not_refused_while_its_first_copy_runs() {
    let cluster = start(ClusterOptions::default().environment(PAUSE_VARIABLE, PAUSE));
    let replica = cluster.replica(cluster.leader());
    let is_logged = |text: &str| replica.get("/v1/log?limit=1000").expect(200).text().contains(text);
    let write = json!({ "sql": format!("INSERT INTO t {LASTING}") });
    std::thread::scope(|scope| {
        let response = scope.spawn(|| cluster.http.post_keyed(&replica.url("/v1/db/stuck/query"), "slow", &write));
        wait_until("the write is in the log", || is_logged("WITH RECURSIVE"));
        replica.delete("/v1/db/stuck?timeout=2s").expect_error(d3b::Code::OutcomeUnknown);
        wait_until("the write has a response", || {
            replica.post("/v1/cluster/transfer", &json!({}));
            response.is_finished()
        });
        response.join().unwrap().expect_error(d3b::Code::OutcomeUnknown);
    });
}

#[test]
fn slow_database_delays_only_itself() {
    let archive = tempfile::tempdir().unwrap();
    let archive = archive.path().join("backup");
    let mut cluster = start(ClusterOptions::default().environment(PAUSE_VARIABLE, PAUSE));
    log_write(cluster.replica(1), &format!("INSERT INTO t {LASTING}"));
    assert_eq!(cluster.replica(1).put("/v1/db/stuck/media/cat?timeout=2s", b"a cat").status, 504);
    let last = log_write(cluster.replica(1), "INSERT INTO t VALUES('last')");
    cluster.compact_logs("other");
    cluster.replica(1).post(&format!("/v1/admin/compact?erase=true&to_slot={last}"), &json!({})).expect(412);

    for _ in 0..2 {
        cluster.kill_all();
        cluster.start_all();
    }
    let new = cluster.prepare_spare();
    cluster.replica_mut(new).kill();
    cluster.replica_mut(new).set_environment(PAUSE_VARIABLE, PAUSE);
    cluster.replica_mut(new).start();
    wait_until("the new replica is listening", || cluster.replica(new).try_get("/livez").is_some());
    ctl(&cluster, &["cluster", "replace", "3", "4", &cluster.replica(new).url("")], None).unwrap();
    cluster.forget(3);
    cluster.replica(new).wait_for_log("installed a snapshot");
    cluster.replica(new).run("other", "UPDATE t SET x = x");
    ctl(&cluster, &["backup"], Some(&archive)).unwrap();

    for id in cluster.ids() {
        let replica = cluster.replica_mut(id);
        let stale = replica.post("/v1/db/stuck/query?level=stale", &json!({ "sql": "SELECT x FROM t" }));
        assert_eq!(stale.expect(200).rows(), json!([["first"]]), "the write should still be running");
        replica.stop();
        replica.set_environment(PAUSE_VARIABLE, "");
        replica.start_ready();
    }
    let check = |replica: &TestReplica| {
        wait_until("the writes are applied", || replica.try_sql("stuck", "SELECT 1 FROM t", json!([])).status == 200);
        assert_eq!(rows(replica, "stuck"), "first,3000000,last");
        assert_eq!(replica.get("/v1/db/stuck/media/cat").expect(200).body, b"a cat");
    };
    cluster.ids().into_iter().for_each(|id| check(cluster.replica(id)));
    cluster.assert_same_everywhere();
    drop(cluster);
    let restored = Cluster::with(ClusterOptions::replicas(1));
    ctl(&restored, &["restore"], Some(&archive)).unwrap();
    check(restored.replica(1));
}

/// Nothing else keeps the files of a parked upload and of a later one, because the source does not wait for a read replica.
#[test]
fn snapshot_keeps_the_files_that_its_receiver_needs() {
    let options = ClusterOptions::replicas(1).flag("--blob-grace", "1s").flag("--snapshot-bytes-per-second", "1MiB");
    let mut cluster = start(options.environment(PAUSE_VARIABLE, PAUSE));
    let [parked, later] =
        ["parked", "later"].map(|row| database_bytes(&format!("CREATE TABLE t AS SELECT '{row}' AS x")));
    let source = cluster.replica(1);
    source.run("other", "CREATE TABLE large AS SELECT zeroblob(1000000) FROM generate_series(1, 3)");
    log_write(source, &format!("INSERT INTO t {LASTING}"));
    source.put("/v1/db/stuck/file?timeout=2s", &parked).expect(504);
    cluster.compact_logs("other");
    let reader = cluster.start_reader();
    wait_until("the transfer has started", || cluster.replica(reader).data_dir.join("incoming").exists());
    cluster.replica(reader).pause();

    let source = cluster.replica_mut(1);
    source.stop();
    source.set_environment(PAUSE_VARIABLE, "");
    source.start_ready();
    wait_until("the upload is applied", || source.try_sql("stuck", "SELECT 1 FROM t", json!([])).status == 200);
    source.put("/v1/db/later/file", &later).expect(201);
    source.put("/v1/db/other/media/cat", b"a cat").expect(201);
    source.delete("/v1/db/other/media/cat").expect(200);
    wait_until("unused files are deleted", || !source.blob(&Digest::of(b"a cat")).exists());
    assert_eq!([&parked, &later].map(|file| source.blob(&Digest::of(file)).exists()), [true, true]);

    let replica = cluster.replica(reader);
    replica.resume();
    for (db, row) in [("stuck", "parked"), ("later", "later")] {
        let is_served = || replica.try_sql(db, "SELECT 1 FROM t", json!([])).status == 200;
        wait_until("the read replica has caught up", || replica.is_ready() && is_served());
        assert_eq!(rows(replica, db), row);
    }
    cluster.assert_same_everywhere();
}

/// A new leader re-proposes every entry that it does not know to be chosen, and no election survives hundreds of megabytes of them.
#[test]
fn restart_behind_a_slow_database_remembers_what_was_chosen() {
    let mut cluster = start(ClusterOptions::default().environment(PAUSE_VARIABLE, PAUSE));
    log_write(cluster.replica(1), &format!("INSERT INTO t {LASTING}"));
    let large = json!(["x".repeat(5 << 20)]);
    let write = || cluster.replica(1).try_sql("other", "DELETE FROM t WHERE x = ?", large.clone()).expect(200).slot();
    let slot = write();
    write();
    cluster.kill_all();
    // It has no leader to notify it.
    let replica = cluster.replica_mut(1);
    replica.start();
    wait_until("the replica knows the slot", || replica.try_cluster_info().is_some_and(|info| info.commit >= slot));
}

/// A member is down, so the entry cannot be voided automatically.
#[test]
fn poison_entry_stops_only_its_database() {
    let archive = tempfile::tempdir().unwrap();
    let archive = archive.path().join("backup");
    let deadly = |options: ClusterOptions| options.environment("D3B_TEST_DEADLY", "poison");
    let mut cluster = start(deadly(ClusterOptions::default()));
    cluster.replica_mut(3).kill();
    cluster.leader_among(&[1, 2]);
    let listed = || {
        let stuck = cluster.replica(1).databases().into_iter().find(|info| info.name == "stuck");
        stuck.map(|info| (info.slot, info.fingerprint)).expect("the database is not listed")
    };
    let before = listed();
    let slot = log_write(cluster.replica(1), "INSERT INTO t VALUES('poison that panics')");
    cluster.compact_logs("other");
    assert_eq!(listed(), before);
    let local: DatabaseInfo = cluster.replica(1).get("/v1/db/stuck?level=stale").expect(200).json();
    assert_eq!((local.slot, local.fingerprint), before);
    ctl(&cluster, &["backup"], Some(&archive)).unwrap();

    cluster.replica_mut(2).kill();
    cluster.replica_mut(2).start_ready();
    wait_until("the operator has voided the entry", || {
        ctl(&cluster, &["log", "void", &slot.to_string(), "--yes"], None).is_ok()
    });
    cluster.replica_mut(3).start_ready();
    for id in cluster.ids() {
        let replica = cluster.replica(id);
        wait_until("the database is served", || {
            replica.try_sql("stuck", "UPDATE t SET x = x", json!([])).status == 200
        });
        assert_eq!(rows(replica, "stuck"), "first");
    }
    cluster.assert_same_everywhere();
    drop(cluster);

    let restored = Cluster::with(deadly(ClusterOptions::replicas(1)));
    let error = ctl(&restored, &["restore"], Some(&archive)).unwrap_err();
    assert!(error.contains("database stuck was omitted"), "{error}");
    assert_eq!(rows(restored.replica(1), "other"), "first");
    let error = ctl(&restored, &["restore", "--db", "stuck", "--accept-mismatch"], Some(&archive)).unwrap_err();
    assert!(error.contains("database stuck was restored"), "{error}");
    assert_eq!(rows(restored.replica(1), "stuck"), "first");
}

#[test]
fn nonterminating_entry_is_voided_and_stops_only_its_database() {
    let archive = tempfile::tempdir().unwrap();
    let archive = archive.path().join("backup");
    let deadly = |options: ClusterOptions| options.environment("D3B_TEST_DEADLY", "poison");
    let mut cluster = start(deadly(ClusterOptions::default()).environment("D3B_TEST_APPLY_MAX", "5000"));
    let slot = log_write(cluster.replica(1), "INSERT INTO t VALUES('endless poison')");
    wait_for_void(cluster.replica(1), slot);
    cluster.compact_logs("other");
    ctl(&cluster, &["backup"], Some(&archive)).unwrap();
    for id in cluster.ids() {
        let replica = cluster.replica_mut(id);
        replica.run("other", "UPDATE t SET x = x");
        replica.request_stop();
        replica.wait_for_log("a write hangs");
        replica.wait_for_exit();
        replica.start_ready();
        wait_until("the database is served", || {
            replica.try_sql("stuck", "UPDATE t SET x = x", json!([])).status == 200
        });
    }
    cluster.assert_same_everywhere();
    drop(cluster);

    let restored = Cluster::with(deadly(ClusterOptions::replicas(1)));
    ctl(&restored, &["restore"], Some(&archive)).unwrap();
    assert_eq!(rows(restored.replica(1), "stuck"), "first");
}

#[test]
fn parked_entry_that_crashes_the_process_is_voided() {
    let mut cluster = start(ClusterOptions::replicas(1).environment(PAUSE_VARIABLE, PAUSE));
    log_write(cluster.replica(1), &format!("INSERT INTO t {LASTING}"));
    let slot = log_write(cluster.replica(1), "INSERT INTO t VALUES('poison')");
    log_write(cluster.replica(1), "INSERT INTO t VALUES('last')");
    cluster.compact_logs("other");
    let replica = cluster.replica_mut(1);
    replica.stop();
    replica.set_environment(PAUSE_VARIABLE, "");
    replica.set_environment("D3B_TEST_DEADLY", "poison");
    replica.start();
    restart_until(&mut cluster, "the replica no longer executes the entry", |cluster| {
        cluster.replica(1).output().contains("this replica is stalled")
    });
    // An earlier process has acknowledged later entries, so only the operator can be sure.
    wait_until("the entry is voided", || ctl(&cluster, &["log", "void", &slot.to_string(), "--yes"], None).is_ok());
    wait_until("the database is served", || cluster.replica(1).try_sql("stuck", "SELECT 1", json!([])).status == 200);
    assert_eq!(rows(cluster.replica(1), "stuck"), "first,3000000,last");
}

#[test]
fn one_database_is_restored_across_a_parked_replacement_and_rename() {
    let bucket = TestBucket::new();
    let options = ClusterOptions::default().flag("--backup-url", &bucket.url()).flag("--backup-keep", "2s");
    let mut cluster = start(options.environment(PAUSE_VARIABLE, PAUSE));
    // The leader takes the backup, and stays behind the follower that serves these requests.
    let fast = cluster.others(cluster.leader())[0];
    cluster.replica_mut(fast).stop();
    cluster.replica_mut(fast).set_environment(PAUSE_VARIABLE, "");
    cluster.replica_mut(fast).start_ready();
    let replica = cluster.replica(fast);
    replica.put("/v1/db/stuck/media/cat", b"a cat").expect(201);
    replica.run("stuck", &format!("INSERT INTO t {LASTING}"));
    replica.put("/v1/db/stuck/file", b"").expect(200);
    replica.post("/v1/db/stuck/rename", &json!({ "name": "renamed" })).expect(200);
    let write = || replica.try_sql("other", "UPDATE t SET x = x", json!([])).expect(200).slot();
    let slot = write();
    wait_for_backup(&cluster, |backup| backup.slot >= Some(slot));
    let segments = bucket.objects("/log/");
    wait_until("the backup's log no longer has the rename", || {
        write();
        !segments.iter().any(|path| path.exists())
    });
    let slot = write();
    wait_for_backup(&cluster, |backup| backup.slot >= Some(slot));
    drop(cluster);

    let restored = Cluster::with(ClusterOptions::replicas(1));
    ctl(&restored, &["restore", &bucket.url(), "--db", "renamed"], None).unwrap();
    assert_eq!(restored.replica(1).get("/v1/db/renamed/media/cat").expect(200).body, b"a cat");
}

/// The others have acknowledged the entry, so it must not be voided.
#[test]
fn entry_that_hangs_on_one_replica_is_kept() {
    let mut cluster = start(ClusterOptions::default().environment("D3B_TEST_APPLY_MAX", "5000"));
    let replica = cluster.replica_mut(3);
    replica.stop();
    replica.set_environment("D3B_TEST_DEADLY", "poison");
    replica.start_ready();
    cluster.replica(1).run("stuck", "INSERT INTO t VALUES('endless poison')");
    let replica = cluster.replica_mut(3);
    replica.wait_for_log("only a restart can interrupt it");
    replica.run("other", "UPDATE t SET x = x");
    cluster.replica(1).run("stuck", "INSERT INTO t VALUES('last')");
    cluster.compact_logs("other");

    let replica = cluster.replica_mut(3);
    replica.kill();
    replica.start_ready();
    replica.wait_for_log("repaired");
    assert_eq!(rows(replica, "stuck"), "first,endless poison,last");
    cluster.assert_same_everywhere();
}

/// The replacement inherits a media file that is queued behind the failing entry.
#[test]
fn replacement_of_a_database_that_fails_on_one_replica_comes_from_a_peer() {
    let mut cluster = start(ClusterOptions::default());
    cluster.replica_mut(3).stop();
    let leader = cluster.replica(cluster.leader_among(&[1, 2]));
    leader.run("stuck", "INSERT INTO t VALUES('poison that panics')");
    leader.put("/v1/db/stuck/media/cat", b"a cat").expect(201);
    leader.put("/v1/db/stuck/file", b"").expect(200);
    leader.post("/v1/db/stuck/rename", &json!({ "name": "renamed" })).expect(200);
    leader.put("/v1/db/renamed/file", b"").expect(200);
    leader.run("renamed", "CREATE TABLE t AS SELECT 'new' AS x");

    let replica = cluster.replica_mut(3);
    replica.set_environment("D3B_TEST_DEADLY", "poison");
    replica.start();
    replica.wait_for_log("repaired");
    wait_until("all databases are in service", || replica.cluster_info().out_of_service.is_empty());
    assert_eq!(rows(replica, "renamed"), "new");
    assert_eq!(replica.get("/v1/db/renamed/media/cat").expect(200).body, b"a cat");
    cluster.assert_same_everywhere();
}

/// A restarted shipper would start its segment again, so frequent voids could starve it. It would also start a new run.
#[test]
fn void_does_not_restart_the_backup() {
    let bucket = TestBucket::new();
    let options = ClusterOptions::default().flag("--backup-url", &bucket.url());
    let cluster = start(options.environment("D3B_TEST_DEADLY", "poison"));
    let replica = cluster.replica(1);
    let current_run = || {
        let slot = replica.try_sql("other", "UPDATE t SET x = x", json!([])).expect(200).slot();
        wait_for_backup(&cluster, |backup| backup.slot >= Some(slot));
        bucket.objects("/log/").pop().unwrap().parent().unwrap().to_owned()
    };
    let before = current_run();
    wait_for_void(replica, log_write(replica, "INSERT INTO t VALUES('poison that panics')"));
    assert_eq!(current_run(), before);
}

#[test]
fn frequent_voids_do_not_keep_a_replica_from_joining() {
    let mut cluster = start(ClusterOptions::replicas(1).environment("D3B_TEST_DEADLY", "poison"));
    let running = std::sync::Arc::new(());
    for db in ["a", "b", "c", "d", "e", "f"] {
        cluster.create_with(db, "t(x)");
        let url = cluster.replica(1).url(&format!("/v1/db/{db}/query"));
        let running = std::sync::Arc::downgrade(&running);
        std::thread::spawn(move || {
            let http = d3b_tests::Http::persistent(std::time::Duration::from_secs(10));
            let poison = json!({ "sql": "INSERT INTO t VALUES('poison that panics')" }).to_string();
            while running.strong_count() > 0 {
                drop(http.try_send("POST", &url, &[("content-type", "application/json")], poison.as_bytes()));
            }
        });
    }
    wait_until("entries are voided", || cluster.replica(1).output().matches("change=Void").count() > 3);
    let id = cluster.join();
    cluster.wait_until_votes(id);
}

/// The job holds entries whose idempotency keys the drop must save.
#[test]
fn drop_of_a_hanging_database_finishes_after_a_restart() {
    let options = ClusterOptions::replicas(1).environment("D3B_TEST_DEADLY", "poison");
    let mut cluster = start(options.environment("D3B_TEST_APPLY_MAX", "5000"));
    let slot = log_write(cluster.replica(1), "INSERT INTO t VALUES('endless poison')");
    wait_for_void(cluster.replica(1), slot);
    // The void ends an epoch. A drop that is proposed in both would get its response from the duplicate.
    cluster.replica(1).run("other", "UPDATE t SET x = x");
    cluster.replica(1).delete("/v1/db/stuck?timeout=2s").expect(504);
    cluster.create_with("new", "t(x)");
    cluster.compact_logs("other");

    cluster.kill_all();
    cluster.start_all();
    wait_until("the database is dropped", || cluster.replica(1).get("/v1/db/stuck").status == 404);
    cluster.create_with("stuck", "t(x)");
}

#[test]
fn void_may_race_with_a_drop_replacement_or_rename() {
    let archive = tempfile::tempdir().unwrap();
    let archive = archive.path().join("backup");
    let deadly = |options: ClusterOptions| options.environment("D3B_TEST_DEADLY", "poison");
    let cluster = start(deadly(ClusterOptions::default()));
    let race = |id: u32, round: u32| {
        let replica = cluster.replica(id);
        let db = format!("tenant-{id}-{round}");
        cluster.create_with(&db, "t(x)");
        // The timeout sets the delay before the second request. Any of them may fail.
        let poison = json!({ "sql": "INSERT INTO t VALUES('poison that panics')" });
        replica.post(&format!("/v1/db/{db}/query?timeout={}ms", 2 << (round % 7)), &poison);
        match (id + round) % 3 {
            0 => replica.delete(&format!("/v1/db/{db}")),
            1 => replica.put(&format!("/v1/db/{db}/file"), b""),
            _ => replica.post(&format!("/v1/db/{db}/rename"), &json!({ "name": format!("{db}-renamed") })),
        };
    };
    std::thread::scope(|scope| {
        for id in cluster.ids() {
            scope.spawn(move || (0..d3b::effort::size(14, 140)).for_each(|round| race(id, round)));
        }
    });
    for replica in cluster.ids().into_iter().map(|id| cluster.replica(id)) {
        wait_until("all databases are in service", || {
            let is_served = |db: &str| replica.try_sql(db, "SELECT 1 FROM sqlite_schema", json!([])).status == 200;
            replica.databases().iter().all(|database| is_served(&database.name))
        });
    }
    cluster.assert_same_everywhere();
    let page: Value = cluster.replica(1).get("/v1/log?limit=1000").expect(200).json();
    assert!(page.to_string().contains("voided slots"));
    for id in cluster.ids() {
        let log = cluster.replica(id).output();
        assert_eq!(log.lines().find(|line| line.contains("quarantined") || line.contains("database is corrupt")), None);
    }
    ctl(&cluster, &["backup"], Some(&archive)).unwrap();
    drop(cluster);
    ctl(&Cluster::with(deadly(ClusterOptions::replicas(1))), &["restore"], Some(&archive)).unwrap();
}

#[test]
fn queue_of_slow_catalogue_writes_does_not_delay_compaction() {
    let cluster = start(ClusterOptions::replicas(1).environment(PAUSE_VARIABLE, PAUSE));
    let client = || {
        let url = cluster.replica(1).url("/v1/db/schemas/batch?timeout=60s");
        let statements = ["DELETE FROM users", "SELECT count(*) FROM generate_series(1, 2000)"];
        let slow = json!({ "statements": statements.map(|sql| json!({ "sql": sql })) });
        move |control: &WorkerControl| {
            while !control.is_stopped() {
                Http::new().post(&url, &slow).expect(200);
                control.record_response();
            }
        }
    };
    let clients = Workers::start(std::iter::repeat_with(client).take(4));
    clients.wait_for_more(4);
    cluster.compact_logs("other");
    clients.wait_for_more(4);
}
