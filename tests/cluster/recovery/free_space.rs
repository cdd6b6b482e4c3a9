//! Joins, repairs, backups and downloads on disks that are 85 % full, mostly with one database.

use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, Ordering};

use d3b::api::DatabaseInfo;
use d3b_tests::faults::mounts::{Mount, unshare_mounts};
use d3b_tests::faults::needs::{self, are_met};
use d3b_tests::faults::preload::{CallFault, FaultRule, Faults, SystemCall};
use d3b_tests::operator::heal;
use d3b_tests::sample::database_bytes;
use d3b_tests::wait::{LOW_PRIORITY_TIMEOUT, back_off, wait_until_within};
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use serde_json::json;

use super::health::wait_for_problem;

/// The smallest round size at which 15 % are more than the reserve and a few writes.
const DISK_MIB: u64 = 100;

/// The free space that an operation may take, apart from the data that it fetches.
const EXTRA_BYTES_MAX: u64 = 12 << 20;

/// Starts a cluster with a disk of this size for each replica, and the empty database `big`.
fn start_on_disks(cluster: &mut Cluster, mebibytes: u64) -> Vec<Mount> {
    unshare_mounts();
    let disks = cluster.ids().into_iter().map(|id| Mount::tmpfs(&cluster.replica(id).data_dir, mebibytes)).collect();
    cluster.start_all();
    cluster.create_with("big", "t(x)");
    disks
}

/// Adds a row of 1 MB to the database `big`.
fn add_row(cluster: &Cluster) {
    cluster.replica(1).run("big", "INSERT INTO t VALUES(zeroblob(1000000))");
}

struct Crowded {
    /// Unmounted before the cluster removes its directory.
    disks: Vec<Mount>,
    cluster: Cluster,
    /// The number of rows in the database `big`.
    rows: u64,
}

impl Crowded {
    fn start() -> Option<Crowded> {
        let options = ClusterOptions::default().flag("--log-retain-bytes", "1MiB");
        let mut cluster = are_met(&[needs::MOUNTS]).then(|| Cluster::prepare(options))?;
        let disks = start_on_disks(&mut cluster, DISK_MIB);
        cluster.create_with("small", "t(x)");
        let mut rows = 0;
        while disks[0].used() * 100 < 85 * (DISK_MIB << 20) {
            add_row(&cluster);
            rows += 1;
        }
        assert!(rows > 75, "the database has only {rows} MB");
        cluster.compact_logs("small");
        Some(Crowded { disks, cluster, rows })
    }

    /// Runs `work`, and checks how much space it takes on any disk, and that every replica has the data afterwards.
    #[track_caller]
    fn measure(&mut self, what: &str, work: impl FnOnce(&mut Cluster)) {
        let used = self.disks.iter().map(Mount::used).max().unwrap();
        let is_done = AtomicBool::new(false);
        let peak = std::thread::scope(|scope| {
            let watcher = scope.spawn(|| {
                let mut peak = 0;
                while !is_done.load(Ordering::Relaxed) {
                    peak = self.disks.iter().map(Mount::used).fold(peak, u64::max);
                    back_off();
                }
                peak
            });
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| work(&mut self.cluster)));
            is_done.store(true, Ordering::Relaxed);
            result.map_or_else(|panic| std::panic::resume_unwind(panic), |()| watcher.join().unwrap())
        });
        let extra = peak.saturating_sub(used);
        println!("{what}: {} KiB of extra space, next to {} MiB of data", extra >> 10, used >> 20);
        assert!(extra <= EXTRA_BYTES_MAX, "{what} took {extra} bytes");
        for id in self.cluster.ids() {
            assert_eq!(self.cluster.replica(id).value("big", "SELECT count(*) FROM t"), self.rows);
        }
        self.cluster.assert_same_everywhere();
    }
}

#[track_caller]
fn run(cluster: &Cluster, arguments: &[&str]) {
    let output = cluster.d3bctl().arg("--yes").args(arguments).output().unwrap();
    assert!(output.status.success(), "{arguments:?}: {output:?}");
}

#[test]
fn replicas_join_and_catch_up_on_nearly_full_disks() {
    let Some(mut crowded) = Crowded::start() else { return };
    crowded.cluster.replica_mut(2).stop();
    crowded.cluster.replica(1).run("big", "UPDATE t SET x = randomblob(1000000) WHERE rowid = 7");
    crowded.cluster.compact_logs("small");
    crowded.measure("catching up", |cluster| drop(heal(cluster)));
    assert!(crowded.cluster.replica(2).output().contains("installed a snapshot"));

    crowded.cluster.replica_mut(3).lose_disk();
    crowded.measure("joining", |cluster| drop(heal(cluster)));
}

/// The whole-system test expects these messages.
#[test]
fn database_that_only_fits_without_the_old_files_is_fetched_after_the_snapshot() {
    let Some(mut crowded) = Crowded::start() else { return };
    let Crowded { cluster, disks, .. } = &mut crowded;
    cluster.replica_mut(2).stop();
    cluster.replica(1).delete("/v1/db/big").expect(200);
    cluster.compact_logs("small");
    wait_until("the file is deleted", || [0, 2].iter().all(|at| disks[*at].used() < (DISK_MIB / 2) << 20));
    cluster.create_with("big", "t(x)");
    (0..30).for_each(|_| add_row(cluster));
    cluster.compact_logs("small");
    cluster.replica_mut(2).start();
    for message in ["does not fit next to its old copy", "its file is missing", "repaired a database from"] {
        cluster.replica(2).wait_for_log(message);
    }
    heal(cluster);
    assert_eq!(cluster.replica(2).value("big", "SELECT count(*) FROM t"), 30);
    cluster.assert_same_everywhere();
}

/// Nothing reads the database here, so nothing else makes the engine commit.
#[test]
fn short_statements_that_add_large_rows_use_the_disk_up_to_its_reserve() {
    let options = ClusterOptions::replicas(1);
    let Some(mut cluster) = are_met(&[needs::MOUNTS]).then(|| Cluster::prepare(options)) else { return };
    let disks = start_on_disks(&mut cluster, 40);
    let insert = || cluster.replica(1).try_sql("big", "INSERT INTO t VALUES(zeroblob(1000000))", json!([])).status;
    let rows = (0..40).take_while(|_| insert() == 200).count();
    assert_eq!(cluster.replica(1).value("big", "SELECT count(*) FROM t"), rows);
    assert!(rows > 28 && disks[0].used() < 39 << 20, "{rows} rows take {} bytes", disks[0].used());
}

/// Writes are admitted by the last poll of the free space. A pause that grew with this delay would outlast the test's wait.
#[test]
fn full_disk_is_noticed_after_a_delayed_poll() {
    let Some(()) = are_met(&[needs::MOUNTS, needs::PRELOAD]).then(unshare_mounts) else { return };
    let mut cluster = Cluster::prepare(ClusterOptions::replicas(1));
    let faults = Faults::of(cluster.replica_mut(1));
    let disks = start_on_disks(&mut cluster, 40);
    let fault = CallFault::Delay(4_000_000);
    faults.set(FaultRule { call: SystemCall::OpenDirectory, path: "/databases", skip: 0, count: 1, fault });
    faults.wait_for_hit();
    disks[0].fill_except(3 << 20);
    cluster.replica(1).wait_for_log("the disk is full");
}

/// Writes stop at half of the reserve, so a cluster that has filled up is in this state.
#[test]
fn snapshots_work_with_less_than_the_reserve() {
    let Some(mut crowded) = Crowded::start() else { return };
    crowded.cluster.replica_mut(2).stop();
    crowded.disks[1].fill_except(7 << 20);
    crowded.cluster.replica(1).delete("/v1/db/big").expect(200);
    crowded.cluster.compact_logs("small");
    for sender in [0, 2] {
        wait_until("the file is deleted", || crowded.disks[sender].used() < (DISK_MIB / 2) << 20);
        crowded.disks[sender].fill_except(7 << 20);
    }
    crowded.cluster.replica_mut(2).start_ready();
    assert!(crowded.cluster.replica(2).output().contains("installed a snapshot"));
    crowded.cluster.assert_same_everywhere();
}

#[test]
fn backups_and_downloads_work_on_nearly_full_disks() {
    let Some(mut crowded) = Crowded::start() else { return };
    crowded.measure("a backup", |cluster| run(cluster, &["backup", "all.d3b"]));
    crowded.measure("a download", |cluster| run(cluster, &["download", "big", "big.sqlite3"]));
    let directory = crowded.cluster.directory().to_owned();
    let download = rusqlite::Connection::open(directory.join("big.sqlite3")).unwrap();
    assert_eq!(download.query_row("SELECT count(*) FROM t", [], |row| row.get(0)), Ok(crowded.rows));

    let url = format!("file://{}", directory.join("bucket").display());
    std::fs::create_dir(directory.join("bucket")).unwrap();
    crowded.measure("a continuous backup", |cluster| {
        for id in cluster.ids() {
            cluster.replica_mut(id).stop();
            cluster.replica_mut(id).flags.extend(["--backup-url".to_owned(), url.clone()]);
            cluster.replica_mut(id).start_ready();
        }
        let slot = cluster.replica(1).cluster_info().commit;
        let mut problem = serde_json::Value::Null;
        wait_until_within(LOW_PRIORITY_TIMEOUT, "the bucket has a backup", || {
            let backup = &cluster.replica(1).get("/v1/cluster").json::<serde_json::Value>()["backup"];
            // The replicas do not log every failed attempt.
            if std::mem::replace(&mut problem, backup["problem"].clone()) != problem {
                println!("the backup's problem: {problem}");
            }
            backup["slot"].as_u64() >= Some(slot)
        });
    });
    for source in [directory.join("all.d3b").display().to_string(), url] {
        let target = Cluster::with(ClusterOptions::replicas(1));
        run(&target, &["restore", &source]);
        assert_eq!(target.replica(1).value("big", "SELECT count(*) FROM t"), crowded.rows);
    }
}

#[test]
fn repairs_and_rebuilds_work_on_nearly_full_disks() {
    let Some(mut crowded) = Crowded::start() else { return };
    let big: DatabaseInfo = crowded.cluster.replica(2).get("/v1/db/big").expect(200).json();
    crowded.measure("a repair", |cluster| {
        let replica = cluster.replica_mut(2);
        replica.stop();
        let file = std::fs::File::options().write(true).open(replica.database_file(&big.id)).unwrap();
        file.write_all_at(b"rot", 50 << 20).unwrap();
        drop(file);
        replica.start_ready();
        replica.try_sql("big", "SELECT sum(length(hex(x))) FROM t", json!([]));
        replica.wait_for_log("repaired a database from");
    });
    crowded.measure("a rebuild", |cluster| {
        cluster.replica(3).post("/v1/admin/rebuild?force=true", &json!({}));
        cluster.replica(3).wait_for_log("installed a snapshot");
        heal(cluster);
    });
    crowded.measure("a rejoin", |cluster| {
        let refusal = |cluster: &Cluster| cluster.replica(1).subcommand(&["rejoin"]).output().unwrap().stderr;
        assert!(String::from_utf8_lossy(&refusal(cluster)).contains("running voter"));
        cluster.replica_mut(1).stop();
        wait_until("only the space is lacking", || String::from_utf8_lossy(&refusal(cluster)).contains("--discard"));
        assert!(cluster.replica(1).subcommand(&["rejoin", "--discard"]).output().unwrap().status.success());
        heal(cluster);
        cluster.replica(1).wait_for_log("deleted the old data");
    });
}

/// The figures are those of d3b-recovery(7).
#[test]
fn documented_free_space_is_enough_for_new_databases() {
    const RESERVE: u64 = 8 << 20;
    let Some(()) = are_met(&[needs::MOUNTS]).then(unshare_mounts) else { return };
    let mut cluster = Cluster::prepare(ClusterOptions::replicas(1));
    let disk = Mount::tmpfs(&cluster.replica(1).data_dir, 160);
    cluster.start_all();
    let file = database_bytes("CREATE TABLE t AS SELECT randomblob(20000000)");
    // The log and the catalogue grow too.
    let leave = |copies: u64| disk.fill_except(copies * file.len() as u64 + RESERVE + (2 << 20));
    leave(3);
    cluster.replica(1).put("/v1/db/big/file", &file).expect(201);
    run(&cluster, &["backup", "all.d3b"]);
    leave(2);
    cluster.replica(1).post("/v1/db/big/branches", &json!({"name": "copy"})).expect(201);
    assert_eq!(cluster.replica(1).value("copy", "SELECT count(*) FROM t"), 1);

    cluster.replica_mut(1).lose_disk();
    cluster.replica_mut(1).start_ready();
    leave(3);
    run(&cluster, &["restore", "all.d3b"]);
    assert_eq!(cluster.replica(1).value("big", "SELECT count(*) FROM t"), 1);
}

#[test]
fn rejoin_works_on_a_full_disk_and_after_a_crash() {
    let Some(()) = are_met(&[needs::MOUNTS]).then(unshare_mounts) else { return };
    let mut cluster = Cluster::prepare(ClusterOptions::default());
    // Only a large disk has a reserve file.
    let disk = Mount::tmpfs(&cluster.replica(1).data_dir, 400);
    cluster.start_all();
    cluster.create_with("shop", "t AS SELECT randomblob(30000000)");
    cluster.assert_same_everywhere();
    cluster.replica_mut(1).stop();
    let filler = disk.fill();
    let rejoin = || cluster.replica(1).subcommand(&["rejoin", "--discard"]).output().unwrap();
    wait_until("the others have a quorum", || !String::from_utf8_lossy(&rejoin().stderr).contains("running voter"));
    cluster.leader();
    let requested = rejoin();
    assert!(requested.status.success(), "{requested:?}");

    // The next start crashes after it has moved only the log.
    let partial = disk.path().join("removed-partial");
    std::fs::create_dir(&partial).unwrap();
    std::fs::rename(disk.path().join("log.sqlite3"), partial.join("log.sqlite3")).unwrap();
    cluster.replica_mut(1).start();
    cluster.replica(1).wait_for_log("deleted the old data");
    std::fs::remove_file(filler).unwrap();
    heal(&mut cluster);
    assert_eq!(cluster.replica(1).cluster_info().replica, 4);
    assert!(!cluster.replica(1).files().iter().any(|path| path.to_string_lossy().contains("/removed-")));
    cluster.assert_same_everywhere();
}

#[test]
fn corrupt_log_on_a_crowded_disk_is_only_discarded_if_the_others_have_a_quorum() {
    let Some(()) = are_met(&[needs::MOUNTS]).then(unshare_mounts) else { return };
    let mut cluster = Cluster::prepare(ClusterOptions::default());
    let disk = Mount::tmpfs(&cluster.replica(1).data_dir, 100);
    cluster.start_all();
    cluster.create_with("shop", "t AS SELECT randomblob(5000000)");
    cluster.assert_same_everywhere();
    [1, 3].into_iter().for_each(|id| cluster.replica_mut(id).stop());
    corrupt_log(&mut cluster, &disk);
    disk.fill_except(9 << 20);
    let rejoin = |cluster: &Cluster, words: &[&str]| cluster.replica(1).subcommand(words).output().unwrap();
    let refusal = |output: std::process::Output| String::from_utf8(output.stderr).unwrap();

    cluster.replica(2).wait_no_quorum();
    assert!(refusal(rejoin(&cluster, &["rejoin", "--discard"])).contains("no cluster was found that has a quorum"));
    let kept = rejoin(&cluster, &["rejoin"]);
    assert!(kept.status.success(), "{kept:?}");
    cluster.replica_mut(3).start_ready();
    assert!(refusal(rejoin(&cluster, &["rejoin"])).contains("too small to keep the old data"));
    assert!(rejoin(&cluster, &["rejoin", "--discard"]).status.success());
    heal(&mut cluster);
    cluster.assert_same_everywhere();
}

#[test]
fn status_helps_if_the_data_kept_by_a_rejoin_leaves_no_space_for_the_snapshot() {
    let Some(mut cluster) = are_met(&[needs::MOUNTS]).then(|| Cluster::prepare(ClusterOptions::default())) else {
        return;
    };
    let disks = start_on_disks(&mut cluster, 64);
    (0..36).for_each(|_| add_row(&cluster));
    cluster.assert_same_everywhere();
    cluster.compact_logs("big");
    [1, 3].into_iter().for_each(|id| cluster.replica_mut(id).stop());
    corrupt_log(&mut cluster, &disks[0]);
    // Without a quorum, the data is kept although it does not fit twice.
    cluster.replica(2).wait_no_quorum();
    let kept = cluster.replica(1).subcommand(&["rejoin"]).output().unwrap();
    assert!(kept.status.success(), "{kept:?}");
    cluster.replica_mut(3).start_ready();
    cluster.replica_mut(1).start();

    let problem = wait_for_problem(&cluster, "cannot fetch a snapshot: the disk is too small");
    assert_eq!(problem["next"], json!(["df -h"]));
    assert!(problem["hint"].as_str().unwrap().contains("removed-TIME"), "{problem}");
    heal(&mut cluster);
    cluster.assert_same_everywhere();
}

/// Corrupts the log of the stopped replica 1, and lets it find out.
fn corrupt_log(cluster: &mut Cluster, disk: &Mount) {
    // Plain SQLite does not update the page checksums.
    let log = rusqlite::Connection::open(disk.path().join("log.sqlite3")).unwrap();
    log.execute_batch("PRAGMA user_version = 7").unwrap();
    drop(log);
    cluster.replica_mut(1).start();
    assert!(!cluster.replica_mut(1).wait_for_exit().success());
}

/// Starts a cluster with the database `big` of 10 MB, on disks of 40 MiB. Returns the database's ID.
fn start_on_small_disks(cluster: &mut Cluster) -> (Vec<Mount>, String) {
    let disks = start_on_disks(cluster, 40);
    (0..10).for_each(|_| add_row(cluster));
    cluster.assert_same_everywhere();
    cluster.compact_logs("big");
    (disks, cluster.replica(1).get("/v1/db/big").json::<DatabaseInfo>().id)
}

#[test]
fn dropping_a_database_lets_a_rebuild_fit() {
    let Some(mut cluster) = are_met(&[needs::MOUNTS]).then(|| Cluster::prepare(ClusterOptions::default())) else {
        return;
    };
    let (disks, big) = start_on_small_disks(&mut cluster);
    disks[2].fill_except(5 << 20);
    cluster.replica(3).post("/v1/admin/rebuild?force=true", &json!({}));
    wait_for_problem(&cluster, "replica 3 cannot fetch a snapshot");
    assert!(cluster.replica(3).get("/readyz").text().contains("a disk that is too small"));
    assert!(cluster.replica(3).cluster_info().last > 10, "a quarantined replica reports the end of its log");
    cluster.replica(1).delete("/v1/db/big").expect(200);
    wait_until("the others have deleted it", || {
        [1, 2].iter().all(|id| !cluster.replica(*id).database_file(&big).exists())
    });
    cluster.replica(3).wait_for_log("installed a snapshot");
}

#[test]
fn status_names_a_lack_of_space_for_a_repair_or_a_backup() {
    let Some(mut cluster) = are_met(&[needs::MOUNTS]).then(|| Cluster::prepare(ClusterOptions::default())) else {
        return;
    };
    let (disks, big) = start_on_small_disks(&mut cluster);
    cluster.replica_mut(3).stop();
    std::fs::remove_file(cluster.replica(3).database_file(&big)).unwrap();
    disks[2].fill_except(12 << 20);
    cluster.replica_mut(3).start();
    assert_eq!(wait_for_problem(&cluster, "its disk has no space for a copy")["next"], json!(["df -h"]));
    disks[2].fill_except(512 << 10);
    wait_for_problem(&cluster, "replica 3 cannot take a backup");
    heal(&mut cluster);
    cluster.assert_same_everywhere();
}

#[test]
fn failing_file_is_only_deleted_for_the_copy_of_a_replica_that_serves_it() {
    let options = ClusterOptions::replicas(2);
    let Some(mut cluster) = are_met(&[needs::MOUNTS, needs::PRELOAD]).then(|| Cluster::prepare(options)) else {
        return;
    };
    let faults = [1, 2].map(|id| Faults::of(cluster.replica_mut(id)));
    let (disks, big) = start_on_small_disks(&mut cluster);
    let path = format!("{big}.sqlite3");
    let fail_syncs = |cluster: &Cluster, faults: &[Faults]| {
        // The first write to a WAL needs a sync too.
        cluster.replica(1).run("big", "INSERT INTO t VALUES(1)");
        cluster.assert_same_everywhere();
        let rule =
            FaultRule { call: SystemCall::Sync, path: &path, skip: 0, count: 0, fault: CallFault::Fail(libc::EIO) };
        faults.iter().for_each(|faults| faults.set(rule));
        cluster.replica(1).post("/v1/db/big/query?timeout=2s", &json!({ "sql": "DELETE FROM t WHERE x = 1" }));
        [1, 2].into_iter().for_each(|id| _ = cluster.replica(id).post("/v1/admin/snapshot?timeout=1s", &json!({})));
    };
    disks[1].fill_except(12 << 20);
    fail_syncs(&cluster, &faults[1..]);
    cluster.replica(2).wait_for_log("deleted to free space for a peer's copy");
    faults[1].clear();
    cluster.assert_same_everywhere();

    // Until both have failed, a copy would not fit even instead of the old file.
    disks.iter().for_each(|disk| disk.fill_except(6 << 20));
    fail_syncs(&cluster, &faults);
    let replicas = [1, 2].map(|id| cluster.replica(id));
    wait_until("both have failed", || replicas.iter().all(|it| !it.cluster_info().out_of_service.is_empty()));
    disks.iter().for_each(|disk| disk.fill_except(12 << 20));
    let attempts = || replicas.map(|it| it.output().matches("repairing a corrupt database").count());
    let before = attempts();
    wait_until("another attempt has ended", || attempts().iter().zip(before).all(|(now, before)| *now >= before + 2));
    assert!(replicas.iter().all(|it| it.database_file(&big).exists()));
    faults.iter().for_each(Faults::clear);
    heal(&mut cluster);
    cluster.assert_same_everywhere();
    assert_eq!(cluster.replica(2).value("big", "SELECT count(*) FROM t"), 10);
}

#[test]
fn replacing_rename_is_refused_without_space_to_release_its_keys() {
    if !are_met(&[needs::MOUNTS]) {
        return;
    }
    let mut cluster = Cluster::prepare(ClusterOptions::replicas(1));
    let disks = start_on_disks(&mut cluster, DISK_MIB);
    ["live", "small"].into_iter().for_each(|db| cluster.create_with(db, "t(x)"));
    let write = json!({"sql": "INSERT INTO t VALUES(1) RETURNING zeroblob(3500)"});
    for key in 0..500 {
        cluster.http.post_keyed(&cluster.replica(1).url("/v1/db/big/query"), &key.to_string(), &write).expect(200);
    }
    // A starting replica has no WAL to checkpoint, and measures its disk. Writes get all but 4 MiB.
    cluster.replica_mut(1).stop();
    disks[0].fill_except(7 << 20);
    cluster.replica_mut(1).start_ready();
    let replace =
        |db: &str| cluster.replica(1).post(&format!("/v1/db/{db}/rename"), &json!({"name": "live", "replace": true}));
    replace("small").expect(200);
    replace("big").expect_error(d3b::Code::DiskFull);
}
