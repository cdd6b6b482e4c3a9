//! Disk faults: full and slow disks, I/O errors, ineffective syncs, torn writes and silent corruption.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use d3b::{ApiError, Code, Digest};
use d3b_tests::faults::mounts::{Mount, unshare_mounts};
use d3b_tests::faults::needs::{self, are_met};
use d3b_tests::faults::preload::{CallFault, FaultRule, Faults, SystemCall};
use d3b_tests::faults::with_seeds;
use d3b_tests::process::copy_directory;
use d3b_tests::recorder::{HistoryRecorder, Keys};
use d3b_tests::rng::Random;
use d3b_tests::sample::{Noise, database_bytes};
use d3b_tests::wait::{wait_for, wait_until, wait_until_within};
use d3b_tests::{Cluster, ClusterOptions};
use serde_json::json;

/// Path pattern for the log files.
const LOG: &str = "/log.sqlite3";
/// Path pattern for database files, including the catalogue.
const DATABASES: &str = "/databases/";
/// Path pattern for media files and uploaded databases.
const BLOBS: &str = "/blobs/";

/// Starts three replicas with I/O fault injection.
fn start() -> (Cluster, Vec<Faults>) {
    let mut cluster = Cluster::prepare(ClusterOptions::default());
    let faults = Faults::of_all(&mut cluster);
    cluster.start_all();
    (cluster, faults)
}

/// Runs a test under client load and verifies the recorded history.
fn under_load(test: impl Fn(&mut Random, &mut Cluster, &[Faults], &HistoryRecorder)) {
    if !are_met(&[needs::PRELOAD]) {
        return;
    }
    with_seeds(|random| {
        let (mut cluster, faults) = start();
        HistoryRecorder::during(&mut cluster, random, Keys::Dated, |cluster, random, recorder| {
            test(random, cluster, &faults, recorder);
        });
    });
}

fn faults_of(faults: &[Faults], id: u32) -> &Faults {
    &faults[id as usize - 1]
}

/// Waits until a replica exits with an error message.
#[track_caller]
fn wait_for_error_exit(cluster: &mut Cluster, id: u32) {
    let replica = cluster.replica_mut(id);
    let status = replica.wait_for_exit();
    assert!(status.code().is_some_and(|code| code != 0), "expected a non-zero exit code: {status}");
    let output = replica.output();
    assert!(output.contains("ERROR") && !output.contains("panicked"), "expected an error message: {output}");
}

/// Starts three replicas, each on its own small file system.
fn small_disks(mebibytes: u64) -> (Cluster, Vec<Mount>) {
    unshare_mounts();
    let mut cluster = Cluster::prepare(ClusterOptions::default());
    let disks = cluster.ids().into_iter().map(|id| Mount::tmpfs(&cluster.replica(id).data_dir, mebibytes)).collect();
    cluster.start_all();
    (cluster, disks)
}

#[test]
fn full_disk_replica_votes_and_resumes_when_space_is_freed() {
    if !are_met(&[needs::MOUNTS]) {
        return;
    }
    with_seeds(|random| {
        let (mut cluster, disks) = small_disks(64);
        let recorder = HistoryRecorder::start(&cluster, random, Keys::Dated);
        for (is_leader, restarts) in [(false, false), (true, true), (false, true)] {
            recorder.wait_for_more(50);
            let victim = if is_leader { cluster.leader() } else { cluster.follower() };
            println!("filling the disk of replica {victim} (leader: {is_leader}, restart: {restarts})");
            let filling = disks[victim as usize - 1].fill();
            recorder.wait_for_more(100);
            if restarts {
                cluster.replica_mut(victim).kill();
                // The log may already have used its reserved space.
                std::fs::write(cluster.replica(victim).data_dir.join("reserve"), b"").expect("file I/O failed");
                disks[victim as usize - 1].fill();
                cluster.replica_mut(victim).start();
            }
            let others = cluster.others(victim);
            wait_until("peers report the full disk", || {
                let reported = cluster.replica(others[0]).cluster_info().replicas;
                reported.iter().any(|replica| replica.id == victim && replica.disk_full && replica.reachable)
            });
            assert!(cluster.replica_mut(victim).exit_status().is_none(), "{}", cluster.replica(victim).output());
            cluster.replica(victim).wait_for_log("the disk is full");
            std::fs::remove_file(filling).expect("failed to delete filler file");
            cluster.replica_mut(victim).wait_ready();
        }
        recorder.wait_for_more(50);
        recorder.finish().verify(&cluster);
        drop(disks);
    });
}

#[test]
fn rejects_write_that_does_not_fit_on_disk() {
    const ROWS: &str = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 30)";
    if !are_met(&[needs::MOUNTS]) {
        return;
    }
    let (mut cluster, disks) = small_disks(64);
    ["shop", "other"].iter().for_each(|db| cluster.create_with(db, "t(x)"));
    let insert = |rows: &str| format!("{ROWS} INSERT INTO t SELECT {rows} FROM n");
    let rejected = cluster.replica(1).try_sql("shop", &insert("zeroblob(1500000)"), json!([]));
    rejected.expect_error(Code::DiskFull);
    // Small writes succeed until the disks are full.
    let mut written = 0;
    let last = loop {
        let response = cluster.replica(1).try_sql("shop", &insert("zeroblob(50000)"), json!([]));
        if response.status != 200 {
            break response;
        }
        written += 30;
    };
    last.expect_error(Code::DiskFull);
    assert!(written >= 400, "{written} rows");
    for id in cluster.ids() {
        assert!(cluster.replica_mut(id).exit_status().is_none(), "{}", cluster.replica(id).output());
        assert_eq!(cluster.replica(id).value("shop", "SELECT count(*) FROM t"), written);
    }
    // Dropping a database needs no free space, and releases some.
    cluster.replica(2).delete("/v1/db/shop").expect(200);
    wait_until("writes succeed again", || {
        cluster.replica(1).try_sql("other", &insert("zeroblob(50000)"), json!([])).status == 200
    });
    cluster.assert_same_everywhere();
    drop(disks);
}

#[test]
fn lost_transaction_can_be_rolled_back_as_long_as_rows_can_be_deleted() {
    if !are_met(&[needs::MOUNTS]) {
        return;
    }
    let (cluster, disks) = small_disks(64);
    cluster.create_with("shop", "t(x)");
    let replica = cluster.replica(1);
    let roll_back = |id: &str| replica.delete(&format!("/v1/db/shop/transactions/{id}"));
    let [first, second] = [(); 2].map(|()| {
        let opened: d3b::api::OpenedTransaction = replica.post("/v1/db/shop/transactions", &json!({})).json();
        roll_back(&opened.transaction).expect(204);
        opened.transaction
    });
    let fill = |free: u64| {
        for id in cluster.ids() {
            let directory = &cluster.replica(id).data_dir;
            let space = rustix::fs::statvfs(directory).unwrap();
            let filler = vec![0; (space.f_bavail * space.f_frsize - free) as usize];
            std::fs::write(directory.join(format!("filler-{free}")), filler).unwrap();
        }
    };
    // Only deletions may use this reserve, down to half of it.
    fill(4 << 20);
    let insert = || replica.try_sql("shop", "INSERT INTO t VALUES(1)", json!([]));
    wait_until("writes are refused", || insert().status != 200);
    // This needs a log entry, because the replica has forgotten the transaction.
    roll_back(&first).expect_error(Code::TransactionNotFound);
    insert().expect_error(Code::DiskFull);
    fill(2 << 20);
    wait_until("deletions are refused", || replica.try_sql("shop", "DELETE FROM t", json!([])).status != 200);
    roll_back(&second).expect_error(Code::OutcomeUnknown);
    drop(disks);
}

/// After a failed fsync, the kernel may discard the data and still report success for the next fsync.
#[test]
fn single_fsync_failure_stops_replica() {
    under_load(|random, cluster, faults, recorder| {
        let catalogue = format!("{DATABASES}{}", d3b::DatabaseId::catalogue());
        for path in [LOG, &catalogue] {
            recorder.wait_for_more(50);
            let victim = *random.pick(&cluster.ids());
            let rule = FaultRule { call: SystemCall::Sync, path, skip: 0, count: 1, fault: CallFault::Fail(libc::EIO) };
            faults_of(faults, victim).set(rule);
            wait_for_error_exit(cluster, victim);
            assert_eq!(faults_of(faults, victim).hits(), 1, "a failed fsync must not be retried");
            recorder.wait_for_more(50);
            faults_of(faults, victim).clear();
            cluster.replica_mut(victim).start();
        }
        cluster.wait_ready();
    });
}

#[test]
fn io_errors_affect_only_their_database() {
    if !are_met(&[needs::PRELOAD]) {
        return;
    }
    let mut cluster = Cluster::prepare(ClusterOptions::replicas(1));
    let faults = Faults::of(cluster.replica_mut(1));
    cluster.start_all();
    ["shop", "other"].iter().for_each(|db| cluster.create_with(db, "t(x)"));
    let replica = cluster.replica(1);
    let path = &replica.databases().into_iter().find(|info| info.name == "shop").expect("database not found").id;
    for call in [SystemCall::Write, SystemCall::Sync] {
        faults.set(FaultRule { call, path, skip: 0, count: 0, fault: CallFault::Fail(libc::EIO) });
        // The write is in the log whether or not it is acknowledged.
        replica.post("/v1/db/shop/query?timeout=1s", &json!({ "sql": "INSERT INTO t VALUES(1)" }));
        wait_until("the database is out of service", || replica.cluster_info().out_of_service.len() == 1);
        replica.run("other", "INSERT INTO t VALUES(1)");
        faults.clear();
        wait_until("the database is back in service", || replica.cluster_info().out_of_service.is_empty());
    }
    assert_eq!(replica.value("shop", "SELECT count(*) FROM t"), 2);
}

/// If the syncs fail on all replicas, each repairs the database from another, and one of them must keep a copy.
#[test]
fn failed_sync_does_not_make_a_repair_delete_the_database() {
    if !are_met(&[needs::PRELOAD]) {
        return;
    }
    let (cluster, faults) = start();
    cluster.create_with("shop", "t(x)");
    let follower = cluster.follower();
    let replica = cluster.replica(follower);
    assert_eq!(replica.value("shop", "SELECT count(*) FROM t"), 0);
    let file = replica.database_file(&replica.databases()[0].id);
    let path = &file.display().to_string();
    let faults = faults_of(&faults, follower);
    faults.set(FaultRule { call: SystemCall::Sync, path, skip: 0, count: 0, fault: CallFault::Fail(libc::EIO) });
    cluster.replica(cluster.leader()).run("shop", "INSERT INTO t VALUES(1)");
    replica.wait_for_log("repaired a database from");
    wait_until("the replica has a copy of the database", || file.exists());
    faults.clear();
    wait_until("the database is back in service", || replica.cluster_info().out_of_service.is_empty());
    assert_eq!(replica.value("shop", "SELECT count(*) FROM t"), 1);
}

/// Replicas that refuse to be each other's source must still recover. Even without that rule, they would rarely lose every copy here.
#[test]
fn cluster_recovers_from_repairs_that_fail_after_deleting_the_old_file() {
    if !are_met(&[needs::PRELOAD]) {
        return;
    }
    let (mut cluster, faults) = start();
    cluster.create_with("shop", "t(x)");
    let replicas = cluster.ids().into_iter().map(|id| cluster.replica(id)).collect::<Vec<_>>();
    // No sync may fail before the insert has committed.
    for replica in &replicas {
        assert_eq!(replica.value("shop", "SELECT count(*) FROM t"), 0);
        let applied = Some(replica.cluster_info().applied);
        let durable =
            || replica.post("/v1/admin/snapshot", &json!({})).expect(200).json::<serde_json::Value>()["slot"].as_u64();
        wait_until("the database is durable", || durable() >= applied);
    }
    let id = &replicas[0].databases()[0].id;
    let files = replicas.iter().map(|replica| replica.database_file(id)).collect::<Vec<_>>();
    // A repair renames the old checksums to this path, after the old file.
    let obstacles = files.iter().map(|file| file.with_extension("sums.tmp")).collect::<Vec<_>>();
    obstacles.iter().for_each(|path| std::fs::create_dir(path).unwrap());
    let path = &format!("{id}.sqlite3");
    let rule = FaultRule { call: SystemCall::Sync, path, skip: 0, count: 0, fault: CallFault::Fail(libc::EIO) };
    faults.iter().for_each(|faults| faults.set(rule));
    cluster.replica(cluster.leader()).run("shop", "INSERT INTO t VALUES(1)");
    // The retries of two replicas may take several rounds of backoff to drift apart.
    wait_until_within(Duration::from_secs(180), "two replicas have lost their files", || {
        files.iter().filter(|file| !file.exists()).count() >= 2
    });
    // The crash also resets the backoff of the repairs.
    cluster.kill_all();
    assert!(files.iter().any(|file| file.exists()));
    faults.iter().for_each(Faults::clear);
    obstacles.iter().for_each(|path| std::fs::remove_dir(path).unwrap());
    cluster.start_all();
    wait_until("every replica has a copy", || files.iter().all(|file| file.exists()));
    for replica in cluster.ids().into_iter().map(|id| cluster.replica(id)) {
        wait_until("the database is back in service", || replica.cluster_info().out_of_service.is_empty());
        assert_eq!(replica.value("shop", "SELECT count(*) FROM t"), 1);
    }
}

#[test]
fn replacing_or_dropping_a_database_frees_a_full_disk() {
    const INSERT: &str = "INSERT INTO t VALUES(randomblob(400000)) RETURNING x";
    if !are_met(&[needs::MOUNTS]) {
        return;
    }
    let (mut cluster, disks) = small_disks(64);
    cluster.create_with("other", "t(x)");
    for is_replaced in [false, true] {
        cluster.create_with("large", "t(x)");
        let replica = cluster.replica(1);
        // The results stored under these keys take half of the disk.
        let insert = |db: &str, number: u32| {
            let url = replica.url(&format!("/v1/db/{db}/query"));
            cluster.http.try_post(&url, Some(&format!("{is_replaced} {number}")), &json!({ "sql": INSERT })).unwrap()
        };
        let rejection = (0..200).map(|number| insert("large", number)).find(|response| response.status != 200);
        rejection.expect("the disks never filled up").expect_error(Code::DiskFull);
        if is_replaced { replica.put("/v1/db/large/file", b"") } else { replica.delete("/v1/db/large") }.expect(200);
        let large_write = "INSERT INTO t VALUES(zeroblob(2000000))";
        wait_until("there is free space", || replica.try_sql("other", large_write, json!([])).status == 200);
    }
    for id in cluster.ids() {
        assert!(cluster.replica_mut(id).exit_status().is_none(), "{}", cluster.replica(id).output());
        assert!(
            !cluster.replica(id).output().contains("restarting to wait for free space"),
            "{}",
            cluster.replica(id).output()
        );
    }
    cluster.assert_same_everywhere();
    drop(disks);
}

#[test]
fn upload_with_failed_fsync_is_not_acknowledged() {
    if !are_met(&[needs::PRELOAD]) {
        return;
    }
    let (mut cluster, faults) = start();
    cluster.create("shop");
    // Fail the receiving replica first, then the other two, which are needed for a quorum.
    for failing in [vec![1], vec![2, 3]] {
        let rule =
            FaultRule { call: SystemCall::Sync, path: BLOBS, skip: 0, count: 0, fault: CallFault::Fail(libc::EIO) };
        failing.iter().for_each(|id| faults_of(&faults, *id).set(rule));
        let bytes = Noise::new(u64::from(failing[0]), 100_000).bytes();
        let response = cluster.replica(1).put("/v1/db/shop/media/film.mp4?timeout=2s", &bytes);
        assert!(response.status >= 500, "{} {}", response.status, response.text());
        assert!(failing.iter().all(|id| faults_of(&faults, *id).hits() > 0));
        faults.iter().for_each(Faults::clear);
        for id in cluster.ids() {
            if cluster.replica_mut(id).exit_status().is_some() {
                cluster.replica_mut(id).start_ready();
            }
            cluster.replica(id).get("/v1/db/shop/media/film.mp4?level=linearizable").expect_error(Code::MediaNotFound);
        }
    }
    let bytes = Noise::new(9, 100_000).bytes();
    cluster.replica(1).put("/v1/db/shop/media/film.mp4", &bytes).expect(201);
    cluster.assert_same_everywhere();
}

/// If an intact backup is reported as corrupt, the operator may restore an older one. Rollbacks use the same code.
#[test]
fn restore_does_not_blame_the_backup_for_a_failing_disk() {
    if !are_met(&[needs::PRELOAD]) {
        return;
    }
    let mut cluster = Cluster::prepare(ClusterOptions::replicas(1));
    let faults = Faults::of(cluster.replica_mut(1));
    cluster.start_all();
    cluster.create_with("shop", "t(x)");
    let replica = cluster.replica(1);
    let archive = replica.get("/v1/backup").expect(200).body;
    for (errno, code) in [(libc::ENOSPC, Code::DiskFull), (libc::EIO, Code::NotReady)] {
        let url = replica.url(&format!("/v1/restore?db=shop&as=copy-{errno}"));
        let mut errors = Vec::new();
        // Fails ever later writes in the restore's working directory, until there is none left.
        let skips = std::iter::successors(Some(0), |skip| Some(skip + 1 + skip / d3b::effort::size(8, 80)));
        let is_restored = skips.take_while(|skip| *skip < 10_000).any(|skip| {
            let fault = CallFault::Fail(errno);
            faults.set(FaultRule { call: SystemCall::Write, path: "/restore-", skip, count: 0, fault });
            let response = cluster.http.send("POST", &url, &[], archive.as_slice());
            let error = ApiError::from_json(&response.body).filter(|_| response.status >= 400);
            errors.extend(error.map(|error| (error.code, error.detail)));
            response.status < 400
        });
        errors.dedup();
        assert!(is_restored && errors.iter().any(|(found, _)| *found == code), "{errors:#?}");
        // A write that is part of a sync is reported as a failed sync, whatever its cause.
        assert!(errors.iter().all(|(found, _)| [code, Code::NotReady].contains(found)), "{errors:#?}");
        assert_eq!(replica.value(&format!("copy-{errno}"), "SELECT count(*) FROM t"), 0);
    }
}

/// First slows down the leader's disk, then makes syncs no-ops on all replicas. Without a power failure this loses
/// nothing, even if all processes are killed.
#[test]
fn slow_and_ineffective_syncs_preserve_linearizability() {
    under_load(|_, cluster, faults, recorder| {
        let slow = FaultRule { call: SystemCall::Sync, path: LOG, skip: 0, count: 0, fault: CallFault::Delay(400_000) };
        recorder.wait_for_more(50);
        let leader = cluster.leader();
        faults_of(faults, leader).set(slow);
        recorder.wait_for_more(50);
        faults_of(faults, leader).clear();
        let lie = FaultRule { call: SystemCall::Sync, path: "/", skip: 0, count: 0, fault: CallFault::Lie };
        faults.iter().for_each(|faults| faults.set(lie));
        for _ in 0..2 {
            recorder.wait_for_more(50);
            println!("kill all");
            cluster.kill_all();
            cluster.start_all();
        }
    });
}

#[test]
fn recovers_from_torn_write() {
    under_load(|random, cluster, faults, recorder| {
        for path in [LOG, DATABASES, BLOBS, LOG, DATABASES] {
            let victim = *random.pick(&cluster.ids());
            let skip = u32::try_from(random.below(20)).expect("value fits in usize");
            faults_of(faults, victim).set(FaultRule {
                call: SystemCall::Write,
                path,
                skip,
                count: 1,
                fault: CallFault::TearAndKill,
            });
            wait_until("a write is torn", || cluster.replica_mut(victim).exit_status().is_some());
            faults_of(faults, victim).clear();
            recorder.wait_for_more(20);
            cluster.replica_mut(victim).start_ready();
        }
    });
}

/// Injects errors into one replica at a time, for each kind of file. That replica may exit; the others must continue.
#[test]
fn single_disk_errors_preserve_linearizability() {
    under_load(|random, cluster, faults, recorder| {
        let cases = [
            (SystemCall::Write, LOG, CallFault::Tear(libc::EIO)),
            (SystemCall::Write, LOG, CallFault::Fail(libc::ENOSPC)),
            (SystemCall::Write, DATABASES, CallFault::Tear(libc::ENOSPC)),
            (SystemCall::Write, DATABASES, CallFault::Fail(libc::EIO)),
            (SystemCall::Write, BLOBS, CallFault::Fail(libc::ENOSPC)),
            (SystemCall::Rename, BLOBS, CallFault::Fail(libc::EIO)),
            (SystemCall::Open, BLOBS, CallFault::Fail(libc::EMFILE)),
        ];
        for (call, path, fault) in cases {
            let victim = *random.pick(&cluster.ids());
            let skip = u32::try_from(random.below(10)).expect("value fits in usize");
            faults_of(faults, victim).set(FaultRule { call, path, skip, count: 3, fault });
            faults_of(faults, victim).wait_for_hit();
            recorder.wait_for_more(30);
            faults_of(faults, victim).clear();
            cluster.revive(victim);
        }
    });
}

#[test]
fn file_descriptor_exhaustion_preserves_linearizability() {
    with_seeds(|random| {
        HistoryRecorder::during(&mut Cluster::start(), random, Keys::Dated, |cluster, _, recorder| {
            for is_leader in [true, false] {
                recorder.wait_for_more(50);
                let victim = if is_leader { cluster.leader() } else { cluster.follower() };
                // Already open files keep working, but new ones cannot be opened.
                println!("limiting open files of replica {victim} (leader: {is_leader})");
                cluster.replica(victim).process().limit_files(16);
                recorder.wait_for_more(100);
                if cluster.replica_mut(victim).exit_status().is_none() {
                    cluster.replica(victim).process().limit_files(u64::MAX);
                }
                cluster.revive(victim);
            }
        });
    });
}

/// Flips one bit in a file.
fn flip(path: &Path, at: u64, bit: u8) {
    let file = File::options().read(true).write(true).open(path).expect("file I/O failed");
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).expect("offset out of range");
    file.write_all_at(&[byte[0] ^ 1 << bit], at).expect("offset out of range");
}

/// The file length excluding trailing zeros, which are preallocated space in a WAL.
fn written(bytes: &[u8]) -> u64 {
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1)
}

#[test]
fn corrupt_log_record_is_never_sent() {
    with_seeds(|random| {
        let mut cluster = Cluster::start();
        cluster.create_with("shop", "t(n, filling)");
        let behind = cluster.follower();
        cluster.replica_mut(behind).kill();
        let first = *random.pick(&cluster.live());
        for n in 0..20 {
            cluster.replica(first).sql("shop", "INSERT INTO t VALUES(?, zeroblob(100))", json!([n]));
        }
        let corrupt = cluster.leader_among(&cluster.live());
        let slot = cluster.replica(corrupt).cluster_info().commit - random.below(10);
        // Both running replicas have applied the record; only the stopped one still needs it.
        cluster.live().into_iter().for_each(|id| cluster.replica(id).request_stop());
        cluster.live().into_iter().for_each(|id| {
            let _ = cluster.replica_mut(id).wait_for_exit();
        });
        let connection = cluster.replica(corrupt).open_log();
        let entry: Vec<u8> = connection
            .query_row("SELECT entry FROM records WHERE slot = ?", [slot], |row| row.get(0))
            .expect("record not found");
        let at = random.below(entry.len() as u64) as usize;
        let bit = random.below(8);
        println!("replica {corrupt}, slot {slot}: flipping bit {bit} of byte {at} of {}", entry.len());
        let mut wrong = entry;
        wrong[at] ^= 1 << bit;
        let changed = connection.execute("UPDATE records SET entry = ? WHERE slot = ?", (wrong, slot));
        assert_eq!(changed.expect("failed to update log"), 1);
        connection.close().expect("failed to close connection");

        for id in cluster.ids() {
            cluster.replica_mut(id).start();
        }
        // The corrupt replica may refuse to start, exit when it reads the record, never read it, or truncate it once
        // the scrubber finds it.
        let healthy = cluster.ids_except(corrupt);
        wait_until("the other replicas are ready", || {
            let _ = cluster.live().contains(&corrupt) && cluster.replica_mut(corrupt).exit_status().is_some();
            healthy.iter().all(|id| cluster.replica(*id).is_ready())
        });
        for id in &healthy {
            assert_eq!(cluster.replica(*id).value("shop", "SELECT count(*) || ' ' || sum(n) FROM t"), "20 190");
        }
        if cluster.live().contains(&corrupt) {
            let url = cluster.replica(corrupt).url(&format!("/v1/log/{slot}"));
            let reported = cluster.http.try_send("GET", &url, &[], ureq::SendBody::none());
            assert!(
                reported.is_err() || reported.is_ok_and(|reported| reported.status == 410 || reported.status >= 500),
                "corrupt slot {slot} was served"
            );
        }
    });
}

#[test]
fn log_bit_flips_are_detected_or_harmless() {
    with_seeds(|random| {
        let mut cluster = Cluster::start();
        let recorder = HistoryRecorder::start(&cluster, random, Keys::Dated);
        for _ in 0..4 {
            recorder.wait_for_more(50);
            let victim = *random.pick(&cluster.ids());
            cluster.replica_mut(victim).kill();
            let log = cluster.replica(victim).data_dir.join("log.sqlite3");
            let saved = save(&log);
            // One of the database file, its WAL and its checksum file.
            let (file, bytes) = random.pick(&saved);
            for _ in 0..4 {
                let at = random.below(written(bytes));
                let bit = random.below(8) as u8;
                println!("replica {victim}: bit {bit} of byte {at} of {} in {}", written(bytes), file.display());
                flip(file, at, bit);
            }
            cluster.replica_mut(victim).start();
            let rejected = wait_for("the replica exits or rejoins", || {
                let replica = cluster.replica_mut(victim);
                match replica.exit_status() {
                    Some(status) => {
                        assert!(status.code().is_some(), "replica {victim} was killed by a signal: {status}");
                        Some(true)
                    }
                    None => replica.leader().map(|_| false),
                }
            });
            println!("replica {victim} {}", if rejected { "rejected its log" } else { "rejoined" });
            recorder.wait_for_more(50);
            if rejected {
                // Restore the intact log, because the next round may corrupt another replica.
                for sibling in ["-wal", "-shm"] {
                    let _ = std::fs::remove_file(format!("{}{sibling}", log.display()));
                }
                let _ = std::fs::remove_file(log.with_file_name("log-corrupt"));
                saved.iter().for_each(|(path, bytes)| std::fs::write(path, bytes).expect("file I/O failed"));
                cluster.replica_mut(victim).start();
            } else if cluster.replica_mut(victim).exit_status().is_some() {
                // The replica detected the corruption later and exited.
                return;
            }
        }
        wait_until("every replica is ready or has exited", || {
            cluster.live().into_iter().all(|id| {
                let ended = cluster.replica_mut(id).exit_status();
                assert!(
                    ended.is_none_or(|status| status.code().is_some()),
                    "replica {id} was killed by a signal: {ended:?}"
                );
                ended.is_some() || cluster.replica(id).leader().is_some()
            })
        });
        recorder.finish().verify(&cluster);
    });
}

/// A corrupt WAL tail looks as if it had never been written. The replica has applied those entries and must detect the
/// loss; otherwise it would vote as if it had never accepted them. The databases may not contain the entries, because
/// the engine defers commits while no client is reading.
#[test]
fn rejects_log_with_lost_tail() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t(n)");
    for n in 0..20 {
        cluster.replica(1).sql("shop", "INSERT INTO t VALUES(?)", json!([n]));
    }
    let victim = cluster.follower();
    let written_upto = cluster.replica(1).cluster_info().applied;
    wait_until("the victim has applied the writes", || cluster.replica(victim).cluster_info().applied >= written_upto);
    cluster.replica_mut(victim).kill();
    let wal = cluster.replica(victim).data_dir.join("log.sqlite3-wal");
    let size = written(&std::fs::read(&wal).expect("failed to read WAL"));
    flip(&wal, size / 2, 3);
    cluster.replica_mut(victim).start();
    let status = cluster.replica_mut(victim).wait_for_exit();
    assert!(status.code().is_some_and(|code| code != 0), "expected a non-zero exit code: {status}");
    cluster.replica(victim).wait_for_log("lost");
    let healthy = cluster.live()[0];
    cluster.replica_mut(healthy).wait_ready();
    assert_eq!(cluster.replica(healthy).value("shop", "SELECT count(*) FROM t"), 20);
}

/// After a power failure, one database may be the only evidence that the log has lost entries.
#[test]
fn stops_if_a_database_is_ahead_of_the_log() {
    let mut cluster = Cluster::prepare(ClusterOptions::replicas(1));
    cluster.replica_mut(1).start_ready();
    cluster.create_with("shop", "t(n)");
    let info: d3b::api::DatabaseInfo = cluster.replica(1).get("/v1/db/shop").expect(200).json();
    let file = cluster.replica(1).database_file(&info.id);
    let data_dir = cluster.replica(1).data_dir.clone();
    let earlier = cluster.directory().join("earlier");
    cluster.replica_mut(1).stop();
    copy_directory(&data_dir, &earlier);

    cluster.replica_mut(1).start_ready();
    cluster.replica(1).sql("shop", "INSERT INTO t VALUES(1)", json!([]));
    assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM t"), 1);
    cluster.replica_mut(1).kill();
    let later = save(&file);
    std::fs::remove_dir_all(&data_dir).expect("directory I/O failed");
    std::fs::rename(&earlier, &data_dir).expect("directory I/O failed");
    later.iter().for_each(|(path, bytes)| std::fs::write(path, bytes).expect("file I/O failed"));

    cluster.replica_mut(1).start();
    assert!(!cluster.replica_mut(1).wait_for_exit().success());
    cluster.replica(1).wait_for_log("acknowledged entries are lost");
    assert!(data_dir.join("log-corrupt").exists());
}

/// The other replicas execute the write, so the client must not get a definite rejection.
#[test]
fn write_via_corrupt_replica_is_never_falsely_rejected() {
    const INSERT: &str = "INSERT INTO t VALUES(1)";
    let mut cluster = Cluster::start();
    ["single", "batch"].iter().for_each(|db| cluster.create_with(db, "t(n)"));
    cluster.assert_same_everywhere();
    let corrupt = cluster.follower();
    let healthy = cluster.ids_except(corrupt)[0];
    cluster.replica_mut(corrupt).stop();
    for db in ["single", "batch"] {
        let info: d3b::api::DatabaseInfo = cluster.replica(healthy).get(&format!("/v1/db/{db}")).expect(200).json();
        let file = cluster.replica(corrupt).database_file(&info.id);
        assert!(file.exists());
        // After a clean shutdown, a WAL exists only if a reader had the database open.
        let _ = std::fs::remove_file(format!("{}-wal", file.display()));
        std::fs::write(file, [0; 4_096]).expect("failed to write file");
    }
    cluster.replica_mut(corrupt).start_ready();
    for db in ["single", "batch"] {
        let mut rows = 0;
        wait_until("the database is repaired", || {
            let replica = cluster.replica(corrupt);
            let response = match db {
                "batch" => replica.post("/v1/db/batch/batch", &json!({ "statements": [{ "sql": INSERT }] })),
                _ => replica.try_sql(db, INSERT, json!([])),
            };
            let is_done = response.status == 200;
            let is_unknown = !is_done && response.error().code == Code::OutcomeUnknown;
            let after =
                cluster.replica(healthy).value(db, "SELECT count(*) FROM t").as_u64().expect("expected a number");
            let expected = rows + u64::from(is_done);
            assert!(after == expected || is_unknown, "{}; row count went from {rows} to {after}", response.text());
            rows = after;
            is_done
        });
    }
}

/// Reads a database file, its WAL and its checksum file.
fn save(database: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let paths = ["", "-wal", "-sums"].map(|suffix| PathBuf::from(format!("{}{suffix}", database.display())));
    let read = paths.into_iter().filter_map(|path| Some((path.clone(), std::fs::read(&path).ok()?)));
    read.filter(|(_, bytes)| written(bytes) > 0).collect()
}

#[test]
fn corrupt_blob_is_never_served() {
    with_seeds(|random| {
        let cluster = Cluster::start();
        cluster.create("shop");
        let noise = Noise::new(random.word(), 1_000_000);
        let digest = noise.clone().digest();
        let bytes = noise.bytes();
        cluster.replica(1).put("/v1/db/shop/media/film.mp4", &bytes).expect(201);
        for id in cluster.ids() {
            cluster.replica(id).wait_for_blob(&digest);
        }
        let corrupt = *random.pick(&cluster.ids());
        let at = random.below(1_000_000);
        let bit = random.below(8) as u8;
        println!("replica {corrupt}: flipping bit {bit} of byte {at}");
        flip(&cluster.replica(corrupt).blob(&digest), at, bit);
        for id in cluster.ids() {
            let url = cluster.replica(id).url("/v1/db/shop/media/film.mp4?level=linearizable");
            // An error or a broken connection is acceptable; a successful response with wrong content is not.
            if let Ok(response) = cluster.http.try_send("GET", &url, &[], ureq::SendBody::none()) {
                assert!(
                    response.status >= 500 || response.body == bytes,
                    "replica {id} served wrong content with status {}",
                    response.status
                );
            }
        }
        // A replica fetching the file must reject the corrupt copy.
        let other = cluster.ids_except(corrupt)[0];
        std::fs::remove_file(cluster.replica(other).blob(&digest)).expect("failed to access blob file");
        let response = cluster.replica(other).get("/v1/db/shop/media/film.mp4?level=linearizable").expect(200);
        assert!(Digest::of(&response.body) == digest, "replica {other} served wrong content");
    });
}

#[test]
fn corrupt_database_is_not_served_but_others_are() {
    with_seeds(|random| {
        let mut cluster = Cluster::start();
        cluster.create("shop");
        cluster.create("other");
        for db in ["shop", "other"] {
            cluster.replica(1).run(db, "CREATE TABLE t(n INTEGER PRIMARY KEY, filling TEXT)");
            let fill = "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < 2000) \
                        INSERT INTO t SELECT i, hex(randomblob(50)) FROM c";
            cluster.replica(1).run(db, fill);
        }
        let sum = "SELECT count(*) || ' ' || sum(length(filling)) FROM t";
        let right = cluster.replica(1).value("shop", sum);
        let shop =
            cluster.replica(1).databases().into_iter().find(|info| info.name == "shop").expect("database not found");
        let corrupt = *random.pick(&cluster.ids());
        // The read waits until that replica has applied the rows.
        assert_eq!(cluster.replica(corrupt).value("shop", sum), right);
        cluster.replica_mut(corrupt).stop();
        let path = cluster.replica(corrupt).database_file(&shop.id);
        // Pages still in the WAL would hide the corruption.
        let database = rusqlite::Connection::open(&path).expect("failed to open database");
        let truncated = database.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get::<_, i64>(0));
        assert_eq!(truncated, Ok(0), "checkpoint was blocked");
        drop(database);
        let file = File::options().read(true).write(true).open(&path).expect("failed to open database");
        let pages = file.metadata().expect("failed to stat file").len() / 4096;
        assert!(pages > 20, "{pages} pages");
        for page in pages / 2..pages / 2 + 10 {
            file.write_all_at(&Noise::new(random.word(), 4096).bytes(), page * 4096).expect("offset out of range");
        }
        println!("replica {corrupt}: overwrote 10 of {pages} pages with random bytes");
        cluster.replica_mut(corrupt).start_ready();
        for id in cluster.ids() {
            let response = cluster.replica(id).try_sql("shop", sum, json!([]));
            // The corrupt replica relays the request, or rejects it if it has not yet connected to a peer.
            if id != corrupt || response.status < 500 {
                assert_eq!(response.expect(200).rows()[0][0], right);
            }
            assert_eq!(cluster.replica(id).value("other", sum), right, "the other database, on replica {id}");
        }
        // The other replicas still accept writes to that database.
        let healthy = cluster.ids_except(corrupt)[0];
        cluster.replica(healthy).run("shop", "UPDATE t SET filling = 'x'");
        cluster.replica(healthy).run("other", "UPDATE t SET filling = 'x'");
        assert_eq!(cluster.replica(healthy).value("shop", sum), "2000 2000");
    });
}

#[test]
fn upload_that_cannot_be_validated_succeeds_on_another_replica() {
    if !are_met(&[needs::PRELOAD]) {
        return;
    }
    let (cluster, faults) = start();
    let file = database_bytes("CREATE TABLE t AS SELECT 7 AS n");
    for call in [SystemCall::Open, SystemCall::Write] {
        let fault = CallFault::Fail(libc::EIO);
        faults_of(&faults, 1).set(FaultRule { call, path: "tmp/check-", skip: 1, count: 0, fault });
        cluster.replica(1).put("/v1/db/shop/file", &file).expect_error(Code::NotReady);
    }
    cluster.replica(2).put("/v1/db/shop/file", &file).expect(201);
    assert_eq!(cluster.replica(1).value("shop", "SELECT n FROM t"), 7);
}

#[test]
fn fault_injection_reaches_replicas() {
    if !are_met(&[needs::PRELOAD]) {
        return;
    }
    let (cluster, faults) = start();
    cluster.create("shop");
    for id in cluster.ids() {
        let rule = FaultRule { call: SystemCall::Sync, path: LOG, skip: 0, count: 0, fault: CallFault::Delay(1) };
        faults_of(&faults, id).set(rule);
        cluster.replica(id).run("shop", "CREATE TABLE IF NOT EXISTS t(n)");
        faults_of(&faults, id).wait_for_hit();
    }
}
