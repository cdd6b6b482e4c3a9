//! A backup contains everything that was acknowledged. A restore into an empty cluster is complete, or changes nothing.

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
    cluster.d3bctl_at(ids).args(words).output().expect("d3bctl can be run")
}

#[track_caller]
fn check_exit(output: &Output, code: i32) {
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{said}{}", String::from_utf8_lossy(&output.stdout));
}

/// A directory for archives. A test drops its first cluster before it starts the next one: only a few clusters may run
/// at once, and tests that wait for each other would never end.
fn place() -> tempfile::TempDir {
    tempfile::tempdir().expect("a temporary directory")
}

fn back_up(cluster: &Cluster, place: &tempfile::TempDir, name: &str) -> PathBuf {
    let path = place.path().join(name);
    check_exit(&run(cluster, &["backup", &path.display().to_string()]), 0);
    path
}

fn restore(cluster: &Cluster, words: &[&str]) -> Restore {
    let output = run(cluster, &[&["-o", "json", "restore"], words].concat());
    check_exit(&output, 0);
    serde_json::from_slice(&output.stdout).expect("the answer is JSON")
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a path that is text")
}

fn insert(cluster: &Cluster, id: u32, db: &str, key: &str, value: i64) -> TestResponse {
    let body = json!({"sql": "INSERT INTO t(x) VALUES(?) RETURNING x", "args": [value]});
    cluster.http.post_keyed(&cluster.replica(id).url(&format!("/v1/db/{db}/query")), key, &body)
}

fn count(cluster: &Cluster, db: &str) -> i64 {
    count_at(cluster, 1, db)
}

fn count_at(cluster: &Cluster, id: u32, db: &str) -> i64 {
    cluster.replica(id).value(db, "SELECT count(*) FROM t").as_i64().expect("a count")
}

/// A cluster with the databases `shop` and `ledger`, and a media file. `ledger` has a table `t`.
fn filled() -> (Cluster, Vec<u8>) {
    let cluster = Cluster::start();
    cluster.replica(1).put("/v1/db/shop/file", &database_bytes(SHOP)).expect(201);
    cluster.create_with("ledger", "t(x INTEGER PRIMARY KEY)");
    let film = Noise::new(11, 2_000_000).bytes();
    cluster.replica(2).put("/v1/db/shop/media/film.mp4", &film).expect(201);
    (cluster, film)
}

#[test]
fn what_was_acknowledged_before_a_backup_began_is_in_it() {
    let place = place();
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
                    let id = u32::try_from(writer).expect("small") + 1;
                    insert(cluster, id, "ledger", &format!("key-{value}"), value).expect(200);
                    acknowledged.lock().expect("no panic").push(value);
                }
            });
        }
        wait_until("the writers are at work", || acknowledged.lock().expect("no panic").len() > 50);
        let before = acknowledged.lock().expect("no panic").clone();
        let path = back_up(&cluster, &place, "all.d3b");
        stop.store(true, Ordering::Relaxed);
        (before, path)
    });
    check_exit(&run(&cluster, &["backup", "--verify", text(&path)]), 0);
    let known = insert(&cluster, 2, "ledger", &format!("key-{}", before[7]), before[7]).expect(200).text();
    drop(cluster);

    let fresh = Cluster::start();
    let restored = restore(&fresh, &[text(&path)]);
    assert_eq!((restored.databases, restored.media), (2, 1));
    let rows = fresh.replica(3).run("ledger", "SELECT x FROM t");
    let rows: Vec<i64> = rows.as_array().expect("rows").iter().filter_map(|row| row[0].as_i64()).collect();
    let missing: Vec<_> = before.iter().filter(|value| !rows.contains(value)).collect();
    assert!(missing.is_empty(), "{missing:?} of {} are missing", before.len());
    for id in fresh.ids() {
        let _ = fresh.replica(id).databases();
        assert!(fresh.replica(id).get("/v1/db/shop/media/film.mp4").expect(200).body == film);
        fresh.replica(id).wait_for_blob(&Digest::of(&film));
    }
    // A repeated request gets its old answer, and changes nothing.
    let there = fresh.replica(1).value("ledger", "SELECT count(*) FROM t");
    let again = insert(&fresh, 1, "ledger", &format!("key-{}", before[7]), before[7]).expect(200);
    assert_eq!(again.text(), known);
    assert_eq!(fresh.replica(1).value("ledger", "SELECT count(*) FROM t"), there);
    insert(&fresh, 2, "ledger", "a new key", -1).expect(200);
    fresh.assert_same_everywhere();
}

#[test]
fn a_restore_never_replaces_existing_data() {
    let place = place();
    let (cluster, _) = filled();
    let path = back_up(&cluster, &place, "all.d3b");
    let output = run(&cluster, &["restore", text(&path)]);
    check_exit(&output, 6);
    assert!(String::from_utf8_lossy(&output.stderr).contains("not empty"));
    let url = cluster.replica(2).url("/v1/restore");
    cluster.http.send("POST", &url, &[], &b"never read"[..]).expect_error(Code::Exists);
    assert_eq!(cluster.replica(1).databases().len(), 2);
    // Without databases the cluster accepts a restore. A repeated restore with the same key changes nothing.
    for db in ["shop", "ledger"] {
        cluster.replica(1).delete(&format!("/v1/db/{db}")).expect(200);
    }
    let first = restore(&cluster, &["--idempotency-key", "once", text(&path)]);
    assert_eq!(restore(&cluster, &["--idempotency-key", "once", text(&path)]), first);
    assert_eq!(count(&cluster, "ledger"), 0);
    cluster.assert_same_everywhere();
}

#[test]
fn damaged_archives_are_refused_and_leave_no_files() {
    let place = place();
    let (cluster, film) = filled();
    let path = back_up(&cluster, &place, "all.d3b");
    drop(cluster);
    let whole = std::fs::read(&path).expect("the archive");
    let fresh = Cluster::with(ClusterOptions::default().flag("--blob-grace", "1s"));
    let bad = fresh.directory().join("bad.d3b");
    let check = |bytes: &[u8], code: i32| {
        std::fs::write(&bad, bytes).expect("a file can be written");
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
    std::fs::write(&bad, [whole.as_slice(), b"more"].concat()).expect("a file can be written");
    check_exit(&run(&fresh, &["backup", "--verify", text(&bad)]), 9);
    check_exit(&run(&fresh, &["restore", text(&bad)]), 1);
    check_exit(&run(&fresh, &["restore", text(&fresh.replica(1).data_dir.join("log.sqlite3"))]), 1);
    restore(&fresh, &[text(&path)]);
    assert_eq!(fresh.replica(2).databases().len(), 2);
}

#[test]
fn a_slot_between_two_backups_is_restored_with_the_log_of_the_second() {
    let place = place();
    let (cluster, film) = filled();
    let first = back_up(&cluster, &place, "first.d3b");
    let mut slots = Vec::new();
    for value in 0..10_i64 {
        let answer: Value = insert(&cluster, 1, "ledger", &format!("key-{value}"), value).expect(200).json();
        slots.push(answer["slot"].as_u64().expect("a slot"));
    }
    cluster
        .replica(3)
        .put("/v1/db/late/file", &database_bytes("CREATE TABLE t(x); INSERT INTO t VALUES(1)"))
        .expect(201);
    let dropped = cluster.replica(2).delete("/v1/db/shop").expect(200).slot();
    let time = cluster.replica(1).get(&format!("/v1/log/{}", slots[4])).expect(200).json::<Value>();
    let time = time["time"].as_str().expect("a time").to_owned();
    let second = back_up(&cluster, &place, "second.d3b");
    drop(cluster);

    let slot = slots[6].to_string();
    let fresh = Cluster::start();
    // The first backup alone does not reach that slot.
    let output = run(&fresh, &["restore", text(&first), "--to-slot", &slot]);
    check_exit(&output, 1);
    assert!(String::from_utf8_lossy(&output.stderr).contains("reaches from slot"));
    let output = run(&fresh, &["restore", text(&first), "--to-time", &time]);
    check_exit(&output, 1);
    assert!(String::from_utf8_lossy(&output.stderr).contains("the archive reaches from"));
    let restored = restore(&fresh, &[text(&first), "--to-slot", &slot, "--log", text(&second)]);
    assert_eq!(restored.restored_slot, slots[6]);
    assert_eq!(count(&fresh, "ledger"), 7);
    // After a linearizable read the replica knows the file.
    assert_eq!(fresh.replica(3).databases().len(), 2);
    assert!(fresh.replica(3).get("/v1/db/shop/media/film.mp4").expect(200).body == film);
    fresh.assert_same_everywhere();
    drop(fresh);

    let fresh = Cluster::start();
    let restored = restore(&fresh, &[text(&first), "--to-time", &time, "--log", text(&second)]);
    assert_eq!((restored.restored_slot, restored.restored_time), (slots[4], time));
    assert_eq!(count(&fresh, "ledger"), 5);
    drop(fresh);

    // The slot before `shop` was deleted. By then the database `late` existed.
    let fresh = Cluster::start();
    restore(&fresh, &[text(&first), "--to-slot", &(dropped - 1).to_string(), "--log", text(&second)]);
    let mut names: Vec<String> = fresh.replica(2).databases().into_iter().map(|info| info.name).collect();
    names.sort();
    assert_eq!(names, ["late", "ledger", "shop"]);
    assert_eq!(count(&fresh, "late"), 1);
}

/// The log time of a slot.
fn time_of(cluster: &Cluster, slot: u64) -> String {
    let entry = cluster.replica(1).get(&format!("/v1/log/{slot}")).expect(200).json::<Value>();
    entry["time"].as_str().expect("a time").to_owned()
}

/// Waits until the clock says a later time, and returns that.
fn later_than(time: &str) -> String {
    let clock = rusqlite::Connection::open_in_memory().expect("a connection");
    let now = || clock.query_row("SELECT strftime('%Y-%m-%dT%H:%M:%fZ', 'now')", [], |row| row.get::<_, String>(0));
    wait_until("the clock goes on", || now().expect("a time").as_str() > time);
    now().expect("a time")
}

/// What was deleted by mistake as the first write after a backup comes back. No entry of the log is near the wanted moment.
#[test]
fn a_moment_between_two_writes_can_be_restored() {
    let place = place();
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("ledger", "t(x INTEGER PRIMARY KEY)");
    let written = insert(&cluster, 1, "ledger", "one", 1).expect(200).slot();
    let first = back_up(&cluster, &place, "first.d3b");
    let oldest = time_of(&cluster, written);
    let between = later_than(&oldest);
    later_than(&between);
    let mistake = cluster.replica(1).try_sql("ledger", "DELETE FROM t", json!([])).expect(200).slot();
    let second = back_up(&cluster, &place, "second.d3b");
    let rest = later_than(&time_of(&cluster, mistake));
    let third = back_up(&cluster, &place, "third.d3b");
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
        assert!(String::from_utf8_lossy(&output.stderr).contains("the archive reaches from"), "{point:?}");
    }
}

/// A full-text index may lag behind its table, says the manual of SQLite, whose own check calls that malformed.
#[test]
fn a_database_that_sqlite_complains_about_is_served_backed_up_restored_and_rebuilt() {
    let place = place();
    let mut cluster = Cluster::with(with_fast_scrubber());
    cluster.create_with("wiki", "t(id INTEGER PRIMARY KEY, x)");
    cluster.replica(1).run("wiki", "CREATE VIRTUAL TABLE f USING fts4(content='t', x)");
    cluster.replica(1).run("wiki", "INSERT INTO t VALUES(1, 'one')");
    cluster.create_with("ledger", "t(x INTEGER PRIMARY KEY)");
    let complains = |cluster: &Cluster, id| cluster.replica(id).cluster_info().complaints.contains_key("wiki");
    for id in cluster.ids() {
        wait_until("the scrubber finds it", || complains(&cluster, id));
    }
    let shown = run(&cluster, &["-o", "table", "info", "wiki"]);
    assert!(String::from_utf8_lossy(&shown.stdout).contains("VALUES('rebuild')"), "{shown:?}");
    let shown = run(&cluster, &["cluster", "status"]);
    assert!(String::from_utf8_lossy(&shown.stderr).contains("SQLite complains about database wiki"), "{shown:?}");
    let path = back_up(&cluster, &place, "all.d3b");
    // A replica can be rebuilt from the others.
    let rebuilt = cluster.follower();
    cluster.replica(rebuilt).post("/v1/admin/rebuild?force=true", &json!({})).expect(202);
    wait_until("it has a snapshot", || cluster.replica(rebuilt).said().contains("installed a snapshot"));
    cluster.replica_mut(rebuilt).wait_ready();
    for id in cluster.ids() {
        assert_eq!(count_at(&cluster, id, "wiki"), 1);
        assert!(cluster.replica(id).cluster_info().corrupt.is_empty());
    }
    cluster.assert_same_everywhere();
    cluster.replica(2).run("wiki", "INSERT INTO f(f) VALUES('rebuild')");
    for id in cluster.ids() {
        wait_until("SQLite is content", || !complains(&cluster, id));
    }
    drop(cluster);

    let fresh = Cluster::start();
    let restored = restore(&fresh, &[text(&path)]);
    assert_eq!((restored.databases, restored.left_out), (2, vec![]));
    assert_eq!(count(&fresh, "wiki"), 1);
}

/// The pages of two databases are lost on all replicas: of `odd` those of a table, of `gone` all.
#[test]
fn what_is_damaged_everywhere_keeps_no_other_database_out() {
    let place = place();
    let mut cluster = Cluster::with(with_fast_scrubber());
    for db in ["odd", "gone", "ledger"] {
        cluster.create_with(db, "t(x)");
        cluster.replica(1).run(db, "CREATE TABLE big AS SELECT zeroblob(3000) AS x FROM sqlite_schema, sqlite_schema");
    }
    cluster.assert_same_everywhere();
    let file_id = |db: &str| cluster.replica(1).get(&format!("/v1/db/{db}")).expect(200).json::<Value>()["id"].clone();
    let ids = ["odd", "gone"].map(|db| file_id(db).as_str().expect("an id").to_owned());
    for id in cluster.ids() {
        cluster.replica_mut(id).stop();
        for (number, database) in ids.iter().enumerate() {
            let file = cluster.replica(id).database_file(database);
            let connection = rusqlite::Connection::open(&file).expect("a database");
            let root = "SELECT rootpage FROM sqlite_schema WHERE name = 'big'";
            let root: usize = connection.query_row(root, [], |row| row.get(0)).expect("the table");
            connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(())).expect("it is not in use");
            drop(connection);
            let mut bytes = std::fs::read(&file).expect("the file");
            let lost = if number == 0 { (root - 1) * 4096..root * 4096 } else { 0..bytes.len() };
            bytes[lost].fill(0xa5);
            std::fs::write(&file, bytes).expect("the file can be written");
            d3b_tests::replica::reseal(&file);
        }
    }
    cluster.start_all();
    for id in cluster.ids() {
        wait_until("the scrubber finds the damage", || cluster.replica(id).cluster_info().complaints.len() == 2);
        assert_eq!(count_at(&cluster, id, "odd"), 0, "what is left of it is served");
        assert_eq!(count_at(&cluster, id, "ledger"), 0);
    }
    let path = place.path().join("most.d3b");
    let output = run(&cluster, &["backup", text(&path)]);
    check_exit(&output, 9);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("database odd is damaged, and was copied") && said.contains("gone is left out"), "{said}");
    // A replica can be rebuilt all the same.
    let rebuilt = cluster.follower();
    cluster.replica(rebuilt).post("/v1/admin/rebuild?force=true", &json!({})).expect(202);
    wait_until("it has a snapshot", || cluster.replica(rebuilt).said().contains("installed a snapshot"));
    cluster.replica_mut(rebuilt).wait_ready();
    assert_eq!(count_at(&cluster, rebuilt, "ledger"), 0);
    cluster.replica(rebuilt).try_sql("gone", "SELECT 1 FROM t", json!([])).expect_error(Code::DatabaseFenced);
    drop(cluster);

    let fresh = Cluster::start();
    let output = run(&fresh, &["-o", "json", "restore", text(&path)]);
    check_exit(&output, 9);
    let restored: Restore = serde_json::from_slice(&output.stdout).expect("the answer is JSON");
    assert_eq!((restored.databases, restored.left_out.len(), &*restored.left_out[0].name), (2, 1, "gone"));
    assert_eq!((count(&fresh, "odd"), count(&fresh, "ledger")), (0, 0));
}

/// The leader receives the archive and is killed. Then the restore is complete, or has changed nothing and can be
/// repeated.
#[test]
fn a_restore_whose_leader_is_killed_is_complete_or_changes_nothing() {
    let place = place();
    let (cluster, film) = filled();
    let large = Noise::new(12, 40_000_000).bytes();
    cluster.replica(1).put("/v1/db/shop/media/large", &large).expect(201);
    let path = back_up(&cluster, &place, "all.d3b");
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
        .expect("d3bctl can be run");
    wait_until("the leader unpacks the archive", || {
        let files = fresh.replica(leader).files();
        let unpacked = files.iter().any(|path| path.to_string_lossy().contains("restore-"));
        unpacked || child.try_wait().expect("a child of ours").is_some()
    });
    fresh.replica_mut(leader).kill();
    let first = child.wait_with_output().expect("d3bctl ends");
    let live = fresh.live();
    fresh.leader_among(&live);
    let there = fresh.replica(live[0]).databases().len();
    assert!(there == 0 || there == 2, "a part was restored: {there} databases");
    assert!(!first.status.success() || there == 2, "d3bctl reported success, but the data is missing");
    let again = run_at(&fresh, &live, &["restore", text(&path)]);
    check_exit(&again, if there == 0 { 0 } else { 6 });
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
fn a_replica_that_was_down_during_a_restore_catches_up() {
    let place = place();
    let (cluster, film) = filled();
    insert(&cluster, 1, "ledger", "before it", 1).expect(200);
    let path = back_up(&cluster, &place, "all.d3b");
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
