//! Backup archives contain all acknowledged writes, and restoring one into an empty cluster is atomic.

use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use d3b::api::Restore;
use d3b::{Code, Digest};
use d3b_tests::sample::{Noise, SHOP, database_bytes};
use d3b_tests::{Cluster, ClusterOptions, TestResponse, wait_until};
use serde_json::{Value, json};

use crate::recovery::repair::with_fast_scrubber;

fn run(cluster: &Cluster, words: &[&str]) -> Output {
    run_at(cluster, &cluster.ids(), words)
}

fn run_at(cluster: &Cluster, ids: &[u32], words: &[&str]) -> Output {
    cluster.d3bctl_at(ids).args(words).output().expect("failed to run d3bctl")
}

#[track_caller]
fn check_exit(output: &Output, code: i32) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{stderr}{}", String::from_utf8_lossy(&output.stdout));
}

/// A directory for archives that outlives the cluster. Tests must drop one cluster before starting the next: the number
/// of concurrent clusters is limited, so holding two could deadlock.
fn archive_directory() -> tempfile::TempDir {
    tempfile::tempdir().expect("failed to create temp directory")
}

fn back_up(cluster: &Cluster, directory: &tempfile::TempDir, name: &str) -> PathBuf {
    let path = directory.path().join(name);
    check_exit(&run(cluster, &["backup", &path.display().to_string()]), 0);
    path
}

fn restore(cluster: &Cluster, words: &[&str]) -> Restore {
    let output = run(cluster, &[&["-o", "json", "restore"], words].concat());
    check_exit(&output, 0);
    serde_json::from_slice(&output.stdout).expect("invalid JSON output")
}

fn text(path: &Path) -> &str {
    path.to_str().expect("path is not UTF-8")
}

fn insert(cluster: &Cluster, id: u32, db: &str, key: &str, value: i64) -> TestResponse {
    let body = json!({"sql": "INSERT INTO t(x) VALUES(?) RETURNING x", "args": [value]});
    cluster.http.post_keyed(&cluster.replica(id).url(&format!("/v1/db/{db}/query")), key, &body)
}

fn count(cluster: &Cluster, db: &str) -> i64 {
    count_at(cluster, 1, db)
}

fn count_at(cluster: &Cluster, id: u32, db: &str) -> i64 {
    cluster.replica(id).value(db, "SELECT count(*) FROM t").as_i64().expect("expected a count")
}

/// Starts a cluster with a media file and the databases `shop` and `ledger`, which has a table `t`.
fn filled() -> (Cluster, Vec<u8>) {
    let cluster = Cluster::start();
    cluster.replica(1).put("/v1/db/shop/file", &database_bytes(SHOP)).expect(201);
    cluster.create_with("ledger", "t(x INTEGER PRIMARY KEY)");
    let film = Noise::new(11, 2_000_000).bytes();
    cluster.replica(2).put("/v1/db/shop/media/film.mp4", &film).expect(201);
    (cluster, film)
}

#[test]
fn backup_contains_all_previously_acknowledged_writes() {
    let directory = archive_directory();
    let (cluster, film) = filled();
    let stop = AtomicBool::new(false);
    let acknowledged: Mutex<Vec<i64>> = Mutex::default();
    let (before, path) = std::thread::scope(|scope| {
        for writer in 0..3_i64 {
            let cluster = &cluster;
            let stop = &stop;
            let acknowledged = &acknowledged;
            scope.spawn(move || {
                for number in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    let value = writer * 1_000_000 + number;
                    let id = u32::try_from(writer).expect("value out of range") + 1;
                    insert(cluster, id, "ledger", &format!("key-{value}"), value).expect(200);
                    acknowledged.lock().expect("a thread panicked").push(value);
                }
            });
        }
        wait_until("the writers have made progress", || acknowledged.lock().expect("a thread panicked").len() > 50);
        let before = acknowledged.lock().expect("a thread panicked").clone();
        let path = back_up(&cluster, &directory, "all.d3b");
        stop.store(true, Ordering::Relaxed);
        (before, path)
    });
    check_exit(&run(&cluster, &["backup", "--verify", text(&path)]), 0);
    let known = insert(&cluster, 2, "ledger", &format!("key-{}", before[7]), before[7]).expect(200).rows();
    drop(cluster);

    let fresh = Cluster::start();
    let restored = restore(&fresh, &[text(&path)]);
    assert_eq!((restored.databases, restored.media), (2, 1));
    let rows = fresh.replica(3).run("ledger", "SELECT x FROM t");
    let rows: Vec<i64> = rows.as_array().expect("expected rows").iter().filter_map(|row| row[0].as_i64()).collect();
    let missing: Vec<_> = before.iter().filter(|value| !rows.contains(value)).collect();
    assert!(missing.is_empty(), "{missing:?} of {} are missing", before.len());
    for id in fresh.ids() {
        let _ = fresh.replica(id).databases();
        assert!(fresh.replica(id).get("/v1/db/shop/media/film.mp4").expect(200).body == film);
        fresh.replica(id).wait_for_blob(&Digest::of(&film));
    }
    // A retried request returns its stored result and changes nothing.
    let found = fresh.replica(1).value("ledger", "SELECT count(*) FROM t");
    let again = insert(&fresh, 1, "ledger", &format!("key-{}", before[7]), before[7]).expect(200);
    assert_eq!(again.rows(), known);
    assert_eq!(fresh.replica(1).value("ledger", "SELECT count(*) FROM t"), found);
    insert(&fresh, 2, "ledger", "a new key", -1).expect(200);
    fresh.assert_same_everywhere();
}

#[test]
fn restore_never_overwrites_existing_data() {
    let directory = archive_directory();
    let (cluster, _) = filled();
    let path = back_up(&cluster, &directory, "all.d3b");
    let output = run(&cluster, &["restore", text(&path)]);
    check_exit(&output, 6);
    assert!(String::from_utf8_lossy(&output.stderr).contains("not empty"));
    let url = cluster.replica(2).url("/v1/restore");
    cluster.http.send("POST", &url, &[], &b"never read"[..]).expect_error(Code::Exists);
    assert_eq!(cluster.replica(1).databases().len(), 2);
    // A cluster without databases accepts a restore. Retrying it with the same key changes nothing.
    for db in ["shop", "ledger"] {
        cluster.replica(1).delete(&format!("/v1/db/{db}")).expect(200);
    }
    let first = restore(&cluster, &["--idempotency-key", "once", text(&path)]);
    assert_eq!(restore(&cluster, &["--idempotency-key", "once", text(&path)]), first);
    assert_eq!(count(&cluster, "ledger"), 0);
    cluster.assert_same_everywhere();
}

#[test]
fn rejects_corrupt_archives_and_cleans_up() {
    let directory = archive_directory();
    let (cluster, film) = filled();
    let path = back_up(&cluster, &directory, "all.d3b");
    drop(cluster);
    let whole = std::fs::read(&path).expect("failed to read archive");
    let fresh = Cluster::with(ClusterOptions::default().flag("--blob-grace", "1s"));
    let bad = fresh.directory().join("bad.d3b");
    let check = |bytes: &[u8], code: i32| {
        std::fs::write(&bad, bytes).expect("failed to write file");
        check_exit(&run(&fresh, &["backup", "--verify", text(&bad)]), code);
        check_exit(&run(&fresh, &["restore", text(&bad)]), code);
        assert!(fresh.replica(1).databases().is_empty());
    };
    for end in [whole.len() - 1, whole.len() / 2, 100] {
        check(&whole[..end], 9);
    }
    for at in [whole.len() / 3, whole.len() / 2, whole.len() - 20] {
        let mut bytes = whole.clone();
        bytes[at] ^= 1;
        check(&bytes, 9);
    }
    for id in fresh.ids() {
        let files = fresh.replica(id).files();
        let left: Vec<_> = files.iter().filter(|path| path.to_string_lossy().contains("restore-")).collect();
        assert!(left.is_empty(), "{left:?}");
        assert!(!fresh.replica(id).blob(&Digest::of(&film)).exists());
    }
    std::fs::write(&bad, [whole.as_slice(), b"more"].concat()).expect("failed to write file");
    check_exit(&run(&fresh, &["backup", "--verify", text(&bad)]), 9);
    check_exit(&run(&fresh, &["restore", text(&bad)]), 1);
    check_exit(&run(&fresh, &["restore", text(&fresh.replica(1).data_dir.join("log.sqlite3"))]), 1);
    restore(&fresh, &[text(&path)]);
    assert_eq!(fresh.replica(2).databases().len(), 2);
}

#[test]
fn restores_slot_between_backups_from_later_log() {
    let directory = archive_directory();
    let (cluster, film) = filled();
    let first = back_up(&cluster, &directory, "first.d3b");
    let mut slots = Vec::new();
    for value in 0..10_i64 {
        let response: Value = insert(&cluster, 1, "ledger", &format!("key-{value}"), value).expect(200).json();
        slots.push(response["slot"].as_u64().expect("expected a slot"));
    }
    cluster
        .replica(3)
        .put("/v1/db/late/file", &database_bytes("CREATE TABLE t(x); INSERT INTO t VALUES(1)"))
        .expect(201);
    let dropped = cluster.replica(2).delete("/v1/db/shop").expect(200).slot();
    let time = cluster.replica(1).get(&format!("/v1/log/{}", slots[4])).expect(200).json::<Value>();
    let time = time["time"].as_str().expect("expected a time").to_owned();
    let second = back_up(&cluster, &directory, "second.d3b");
    drop(cluster);

    let slot = slots[6].to_string();
    let fresh = Cluster::start();
    // The first backup alone does not reach that slot.
    let output = run(&fresh, &["restore", text(&first), "--to-slot", &slot]);
    check_exit(&output, 1);
    assert!(String::from_utf8_lossy(&output.stderr).contains("covers slots"));
    let output = run(&fresh, &["restore", text(&first), "--to-time", &time]);
    check_exit(&output, 1);
    assert!(String::from_utf8_lossy(&output.stderr).contains("the archive covers"));
    let restored = restore(&fresh, &[text(&first), "--to-slot", &slot, "--log", text(&second)]);
    assert_eq!(restored.restored_slot, slots[6]);
    assert_eq!(count(&fresh, "ledger"), 7);
    // The linearizable read catches the replica up, so that it finds the file.
    assert_eq!(fresh.replica(3).databases().len(), 2);
    assert!(fresh.replica(3).get("/v1/db/shop/media/film.mp4").expect(200).body == film);
    fresh.assert_same_everywhere();
    drop(fresh);

    let fresh = Cluster::start();
    let restored = restore(&fresh, &[text(&first), "--to-time", &time, "--log", text(&second)]);
    assert_eq!((restored.restored_slot, restored.restored_time), (slots[4], time));
    assert_eq!(count(&fresh, "ledger"), 5);
    drop(fresh);

    // Restore to the slot before `shop` was deleted, when `late` already existed.
    let fresh = Cluster::start();
    restore(&fresh, &[text(&first), "--to-slot", &(dropped - 1).to_string(), "--log", text(&second)]);
    let mut names: Vec<String> = fresh.replica(2).databases().into_iter().map(|info| info.name).collect();
    names.sort();
    assert_eq!(names, ["late", "ledger", "shop"]);
    assert_eq!(count(&fresh, "late"), 1);
}

#[test]
fn file_that_no_archive_has_fails_only_its_database() {
    let directory = archive_directory();
    let cluster = Cluster::with(ClusterOptions::replicas(1).flag("--blob-grace", "1s"));
    cluster.create_with("ledger", "t(x INTEGER PRIMARY KEY)");
    let first = back_up(&cluster, &directory, "first.d3b");
    let bytes = database_bytes("CREATE TABLE t(x)");
    for db in ["uploaded", "replaced"] {
        cluster.replica(1).put(&format!("/v1/db/{db}/file"), &bytes).expect(201);
    }
    cluster.replica(1).put("/v1/db/replaced/file", b"").expect(200);
    let slot = insert(&cluster, 1, "ledger", "key", 1).expect(200).slot().to_string();
    wait_until("the upload is collected", || !cluster.replica(1).blob(&d3b::Digest::of(&bytes)).exists());
    let second = back_up(&cluster, &directory, "second.d3b");
    drop(cluster);

    let fresh = Cluster::with(ClusterOptions::replicas(1));
    let output = run(&fresh, &["restore", text(&first), "--to-slot", &slot, "--log", text(&second)]);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && errors.contains("uploaded") && errors.contains("requires a file"),
        "{output:?}"
    );
    assert_eq!(count(&fresh, "ledger"), 1);
}

#[test]
fn media_file_that_no_archive_has_does_not_fail_the_restore_of_rows() {
    let directory = archive_directory();
    let cluster = Cluster::with(ClusterOptions::replicas(1).flag("--blob-grace", "1s"));
    cluster.create_with("ledger", "t(x INTEGER PRIMARY KEY)");
    let first = back_up(&cluster, &directory, "first.d3b");
    cluster.replica(1).put("/v1/db/ledger/media/receipt", b"paid").expect(201);
    let slot = insert(&cluster, 1, "ledger", "key", 1).expect(200).slot().to_string();
    cluster.replica(1).delete("/v1/db/ledger/media/receipt").expect(200);
    wait_until("the file is collected", || !cluster.replica(1).blob(&d3b::Digest::of(b"paid")).exists());
    let second = back_up(&cluster, &directory, "second.d3b");
    drop(cluster);

    let fresh = Cluster::with(ClusterOptions::replicas(1));
    let output = run(&fresh, &["restore", text(&first), "--to-slot", &slot, "--log", text(&second)]);
    assert!(String::from_utf8_lossy(&output.stderr).contains("missing 1 of its media files"), "{output:?}");
    assert_eq!(count(&fresh, "ledger"), 1);
}

/// The log time of a slot.
fn time_of(cluster: &Cluster, slot: u64) -> String {
    let entry = cluster.replica(1).get(&format!("/v1/log/{slot}")).expect(200).json::<Value>();
    entry["time"].as_str().expect("expected a time").to_owned()
}

/// Waits until the wall clock is past `time` and returns the current time.
fn later_than(time: &str) -> String {
    let clock = rusqlite::Connection::open_in_memory().expect("connection failed");
    let now = || clock.query_row("SELECT strftime('%Y-%m-%dT%H:%M:%fZ', 'now')", [], |row| row.get::<_, String>(0));
    wait_until("the clock advances", || now().expect("expected a time").as_str() > time);
    now().expect("expected a time")
}

/// Undoes an accidental delete that was the first write after a backup, when no log entry is near the target time.
#[test]
fn restores_point_in_time_between_writes() {
    let directory = archive_directory();
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("ledger", "t(x INTEGER PRIMARY KEY)");
    let written = insert(&cluster, 1, "ledger", "one", 1).expect(200).slot();
    let first = back_up(&cluster, &directory, "first.d3b");
    let oldest = time_of(&cluster, written);
    let between = later_than(&oldest);
    later_than(&between);
    let mistake = cluster.replica(1).try_sql("ledger", "DELETE FROM t", json!([])).expect(200).slot();
    let second = back_up(&cluster, &directory, "second.d3b");
    let rest = later_than(&time_of(&cluster, mistake));
    let third = back_up(&cluster, &directory, "third.d3b");
    drop(cluster);

    let fresh = Cluster::with(ClusterOptions::replicas(1));
    let archives = [text(&first), "--log", text(&second), "--log", text(&third)];
    for (point, slot, rows) in [
        (["--to-time", &*between], written, 1),
        (["--to-time", &*between.replace('T', " ").replace('Z', "")], written, 1),
        (["--to-time", &*oldest], written, 1),
        (["--to-time", &*rest], mistake, 0),
        (["--to-slot", &*written.to_string()], written, 1),
        (["--to-slot", &*mistake.to_string()], mistake, 0),
    ] {
        assert_eq!(restore(&fresh, &[&archives[..], &point].concat()).restored_slot, slot, "{point:?}");
        assert_eq!(count(&fresh, "ledger"), rows, "{point:?}");
        fresh.replica(1).delete("/v1/db/ledger").expect(200);
    }
    for point in [["--to-time", "1999-12-31"], ["--to-slot", "1"], ["--to-time", "2999-12-31"], ["--to-slot", "99999"]]
    {
        let output = run(&fresh, &[&["restore"], &archives[..], &point].concat());
        check_exit(&output, 1);
        assert!(String::from_utf8_lossy(&output.stderr).contains("the archive covers"), "{point:?}");
    }
}

/// SQLite's documentation allows a full-text index to lag behind its table, but its integrity check reports that as
/// malformed.
#[test]
fn database_failing_integrity_check_stays_usable() {
    let directory = archive_directory();
    let mut cluster = Cluster::with(with_fast_scrubber());
    cluster.create_with("wiki", "t(id INTEGER PRIMARY KEY, x)");
    cluster.replica(1).run("wiki", "CREATE VIRTUAL TABLE f USING fts4(content='t', x)");
    cluster.replica(1).run("wiki", "INSERT INTO t VALUES(1, 'one')");
    cluster.create_with("ledger", "t(x INTEGER PRIMARY KEY)");
    let has_integrity_error =
        |cluster: &Cluster, id| cluster.replica(id).cluster_info().integrity_warnings.contains_key("wiki");
    for id in cluster.ids() {
        wait_until("the scrubber reports the database", || has_integrity_error(&cluster, id));
    }
    let shown = run(&cluster, &["-o", "table", "info", "wiki"]);
    assert!(String::from_utf8_lossy(&shown.stdout).contains("VALUES('rebuild')"), "{shown:?}");
    let shown = run(&cluster, &["cluster", "status"]);
    assert!(String::from_utf8_lossy(&shown.stderr).contains("integrity check failed for database wiki"), "{shown:?}");
    let path = back_up(&cluster, &directory, "all.d3b");
    // A replica can be rebuilt from the others.
    let rebuilt = cluster.follower();
    cluster.replica(rebuilt).post("/v1/admin/rebuild?force=true", &json!({})).expect(202);
    wait_until("the replica has installed a snapshot", || {
        cluster.replica(rebuilt).output().contains("installed a snapshot")
    });
    cluster.replica_mut(rebuilt).wait_ready();
    for id in cluster.ids() {
        assert_eq!(count_at(&cluster, id, "wiki"), 1);
        assert!(cluster.replica(id).cluster_info().out_of_service.is_empty());
    }
    cluster.assert_same_everywhere();
    cluster.replica(2).run("wiki", "INSERT INTO f(f) VALUES('rebuild')");
    for id in cluster.ids() {
        wait_until("the integrity check passes", || !has_integrity_error(&cluster, id));
    }
    drop(cluster);

    let fresh = Cluster::start();
    let restored = restore(&fresh, &[text(&path)]);
    assert_eq!((restored.databases, restored.omitted), (2, vec![]));
    assert_eq!(count(&fresh, "wiki"), 1);
}

#[test]
fn database_that_is_ahead_of_the_log_is_omitted() {
    let directory = archive_directory();
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    for db in ["ahead", "ledger"] {
        cluster.create_with(db, "t(x)");
    }
    let id = cluster.replica(1).databases().remove(0).id;
    cluster.replica_mut(1).stop();
    cluster.replica(1).edit_database(&id, "UPDATE sqlite_d3b_state SET slot = 1000000");
    cluster.replica_mut(1).start_ready();
    let path = directory.path().join("most.d3b");
    check_exit(&run(&cluster, &["backup", text(&path)]), 9);
    drop(cluster);

    let fresh = Cluster::with(ClusterOptions::replicas(1));
    check_exit(&run(&fresh, &["restore", text(&path)]), 9);
    assert_eq!(count_at(&fresh, 1, "ledger"), 0);
}

/// Corrupts two databases on all replicas: one table's page in `odd`, and every page in `gone`.
#[test]
fn corrupt_database_does_not_block_backup_of_others() {
    let directory = archive_directory();
    let mut cluster = Cluster::with(with_fast_scrubber());
    for db in ["odd", "gone", "ledger"] {
        cluster.create_with(db, "t(x)");
        let rows = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 49) SELECT zeroblob(3000) AS x FROM n";
        cluster.replica(1).run(db, &format!("CREATE TABLE big AS {rows}"));
    }
    cluster.assert_same_everywhere();
    let file_id = |db: &str| cluster.replica(1).get(&format!("/v1/db/{db}")).expect(200).json::<Value>()["id"].clone();
    let ids = ["odd", "gone"].map(|db| file_id(db).as_str().expect("expected an ID").to_owned());
    for id in cluster.ids() {
        cluster.replica_mut(id).stop();
        for (number, database) in ids.iter().enumerate() {
            let file = cluster.replica(id).database_file(database);
            let connection = rusqlite::Connection::open(&file).expect("database operation failed");
            let root = "SELECT rootpage FROM sqlite_schema WHERE name = 'big'";
            let root: usize = connection.query_row(root, [], |row| row.get(0)).expect("table not found");
            connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(())).expect("checkpoint failed");
            drop(connection);
            let mut bytes = std::fs::read(&file).expect("failed to read file");
            let lost = if number == 0 { (root - 1) * 4096..root * 4096 } else { 0..bytes.len() };
            bytes[lost].fill(0xa5);
            std::fs::write(&file, bytes).expect("failed to write file");
            d3b_tests::replica::reseal(&file);
        }
    }
    cluster.start_all();
    for id in cluster.ids() {
        // An unreadable database is out of service instead, if the replica had an entry left to apply to it.
        wait_until("the corruption is detected", || {
            let info = cluster.replica(id).cluster_info();
            let warned = |database: &str| info.integrity_warnings.contains_key(database);
            warned("odd") && (warned("gone") || info.out_of_service.iter().any(|database| database.id == ids[1]))
        });
        assert_eq!(count_at(&cluster, id, "odd"), 0, "the intact part should still be served");
        assert_eq!(count_at(&cluster, id, "ledger"), 0);
    }
    let path = directory.path().join("most.d3b");
    let output = run(&cluster, &["backup", text(&path)]);
    check_exit(&output, 9);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        stderr.contains("database odd is corrupt and was copied") && stderr.contains("gone was omitted"),
        "{stderr}"
    );
    // A replica can still be rebuilt.
    let rebuilt = cluster.follower();
    cluster.replica(rebuilt).post("/v1/admin/rebuild?force=true", &json!({})).expect(202);
    wait_until("the replica has installed a snapshot", || {
        cluster.replica(rebuilt).output().contains("installed a snapshot")
    });
    cluster.replica_mut(rebuilt).wait_ready();
    assert_eq!(count_at(&cluster, rebuilt, "ledger"), 0);
    cluster.replica(rebuilt).try_sql("gone", "SELECT 1 FROM t", json!([])).expect_error(Code::DatabaseFenced);
    drop(cluster);

    let fresh = Cluster::start();
    let output = run(&fresh, &["-o", "json", "restore", text(&path)]);
    check_exit(&output, 9);
    let restored: Restore = serde_json::from_slice(&output.stdout).expect("invalid JSON output");
    assert_eq!((restored.databases, restored.omitted.len(), &*restored.omitted[0].name), (2, 1, "gone"));
    assert_eq!((count(&fresh, "odd"), count(&fresh, "ledger")), (0, 0));
}

/// Kills the leader while it receives the archive. The restore must either complete, or change nothing and be
/// retryable.
#[test]
fn restore_is_atomic_across_leader_failure() {
    let directory = archive_directory();
    let (cluster, film) = filled();
    let large = Noise::new(12, 40_000_000).bytes();
    cluster.replica(1).put("/v1/db/shop/media/large", &large).expect(201);
    let path = back_up(&cluster, &directory, "all.d3b");
    drop(cluster);

    let mut fresh = Cluster::start();
    let leader = fresh.leader();
    let others = fresh.others(leader);
    let mut command = fresh.d3bctl_at(&[&[leader], &others[..]].concat());
    let mut child = command
        .args(["restore", text(&path)])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("failed to run d3bctl");
    wait_until("the leader unpacks the archive", || {
        let files = fresh.replica(leader).files();
        let unpacked = files.iter().any(|path| path.to_string_lossy().contains("restore-"));
        unpacked || child.try_wait().expect("failed to wait for child process").is_some()
    });
    fresh.replica_mut(leader).kill();
    let first = child.wait_with_output().expect("failed to wait for d3bctl");
    let live = fresh.live();
    fresh.leader_among(&live);
    let found = fresh.replica(live[0]).databases().len();
    assert!(found == 0 || found == 2, "partial restore: {found} databases");
    assert!(!first.status.success() || found == 2, "d3bctl reported success, but the data is missing");
    let again = run_at(&fresh, &live, &["restore", text(&path)]);
    check_exit(&again, if found == 0 { 0 } else { 6 });
    fresh.replica_mut(leader).start_ready();
    for id in fresh.ids() {
        assert_eq!(fresh.replica(id).databases().len(), 2);
        assert!(fresh.replica(id).get("/v1/db/shop/media/film.mp4").expect(200).body == film);
        assert!(fresh.replica(id).get("/v1/db/shop/media/large").expect(200).body == large);
    }
    insert(&fresh, 1, "ledger", "after it", 1).expect(200);
    fresh.assert_same_everywhere();
}

#[test]
fn replica_down_during_restore_catches_up() {
    let directory = archive_directory();
    let (cluster, film) = filled();
    insert(&cluster, 1, "ledger", "before it", 1).expect(200);
    let path = back_up(&cluster, &directory, "all.d3b");
    drop(cluster);
    let mut fresh = Cluster::start();
    let away = fresh.follower();
    fresh.replica_mut(away).kill();
    let live = fresh.live();
    check_exit(&run_at(&fresh, &live, &["restore", text(&path)]), 0);
    insert(&fresh, live[0], "ledger", "after it", 2).expect(200);
    fresh.replica_mut(away).start_ready();
    assert_eq!(fresh.replica(away).value("ledger", "SELECT count(*) FROM t"), 2);
    fresh.replica(away).wait_for_blob(&Digest::of(&film));
    fresh.assert_same_everywhere();
}
