//! Disks that are full or slow, fail, lie, tear writes, and return other bytes than were written.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use d3b::{Code, Digest};
use d3b_tests::faults::mounts::{Mount, own_mounts};
use d3b_tests::faults::needs::{self, are_met};
use d3b_tests::faults::preload::{CallFault, FaultRule, Faults, SystemCall};
use d3b_tests::faults::with_seeds;
use d3b_tests::recorder::{HistoryRecorder, Keys};
use d3b_tests::rng::Random;
use d3b_tests::sample::Noise;
use d3b_tests::wait::{wait_for, wait_until};
use d3b_tests::{Cluster, ClusterOptions};
use serde_json::json;

/// The files of the log.
const LOG: &str = "/log.sqlite3";
/// The files of databases, including the catalogue.
const DATABASES: &str = "/databases/";
/// Media files and uploaded databases.
const BLOBS: &str = "/blobs/";

/// Three replicas whose file operations the test can make fail.
fn start() -> (Cluster, Vec<Faults>) {
    let mut cluster = Cluster::prepare(ClusterOptions::default());
    let faults = Faults::of_all(&mut cluster);
    cluster.start_all();
    (cluster, faults)
}

/// Runs a test with such a cluster while clients work, and verifies what they were told.
fn at_work(test: impl Fn(&mut Random, &mut Cluster, &[Faults], &HistoryRecorder)) {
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

/// Waits until a replica stops itself with an error message.
#[track_caller]
fn wait_for_refusal(cluster: &mut Cluster, id: u32) {
    let replica = cluster.replica_mut(id);
    let status = replica.wait_for_end();
    assert!(status.code().is_some_and(|code| code != 0), "it stops itself with an error: {status}");
    let said = replica.said();
    assert!(said.contains("ERROR") && !said.contains("panicked"), "it explains itself: {said}");
}

/// Three replicas with small disks of their own.
fn small_disks(mebibytes: u64) -> (Cluster, Vec<Mount>) {
    own_mounts();
    let mut cluster = Cluster::prepare(ClusterOptions::default());
    let disks = cluster.ids().into_iter().map(|id| Mount::tmpfs(&cluster.replica(id).data_dir, mebibytes)).collect();
    cluster.start_all();
    (cluster, disks)
}

#[test]
fn a_replica_with_a_full_disk_votes_and_goes_on_when_there_is_room() {
    if !are_met(&[needs::MOUNTS]) {
        return;
    }
    with_seeds(|random| {
        let (mut cluster, disks) = small_disks(64);
        let recorder = HistoryRecorder::start(&cluster, random, Keys::Dated);
        for (leads, restarts) in [(false, false), (true, true), (false, true)] {
            recorder.wait_for_more(50);
            let victim = if leads { cluster.leader() } else { cluster.follower() };
            println!("the disk of replica {victim} is full (it leads: {leads}, and starts again: {restarts})");
            let filling = disks[victim as usize - 1].fill();
            recorder.wait_for_more(100);
            if restarts {
                cluster.replica_mut(victim).kill();
                // The log may have used the room that it kept.
                std::fs::write(cluster.replica(victim).data_dir.join("spare"), b"").expect("a file of the replica");
                disks[victim as usize - 1].fill();
                cluster.replica_mut(victim).start();
            }
            let others = cluster.others(victim);
            wait_until("the others know that its disk is full", || {
                let told = cluster.replica(others[0]).cluster_info().replicas;
                told.iter().any(|replica| replica.id == victim && replica.disk_full && replica.reachable)
            });
            assert!(cluster.replica_mut(victim).has_ended().is_none(), "{}", cluster.replica(victim).said());
            assert!(cluster.replica(victim).said().contains("the disk is full"));
            std::fs::remove_file(filling).expect("the filling can be deleted");
            cluster.replica_mut(victim).wait_ready();
        }
        recorder.wait_for_more(50);
        recorder.finish().verify(&cluster);
        drop(disks);
    });
}

#[test]
fn a_write_fits_on_the_disks_before_it_begins() {
    const ROWS: &str = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 30)";
    if !are_met(&[needs::MOUNTS]) {
        return;
    }
    let (mut cluster, disks) = small_disks(64);
    ["shop", "other"].iter().for_each(|db| cluster.create_with(db, "t(x)"));
    let insert = |rows: &str| format!("{ROWS} INSERT INTO t SELECT {rows} FROM n");
    let refused = cluster.replica(1).try_sql("shop", &insert("zeroblob(1500000)"), json!([]));
    refused.expect_error(Code::DiskFull);
    // Small writes go on until the disks are full.
    let mut written = 0;
    let last = loop {
        let answer = cluster.replica(1).try_sql("shop", &insert("zeroblob(50000)"), json!([]));
        if answer.status != 200 {
            break answer;
        }
        written += 30;
    };
    last.expect_error(Code::DiskFull);
    assert!(written >= 400, "{written} rows");
    for id in cluster.ids() {
        assert!(cluster.replica_mut(id).has_ended().is_none(), "{}", cluster.replica(id).said());
        assert_eq!(cluster.replica(id).value("shop", "SELECT count(*) FROM t"), written);
    }
    // A drop needs no room, and gives it back.
    cluster.replica(2).delete("/v1/db/shop").expect(200);
    wait_until("writes go on", || {
        cluster.replica(1).try_sql("other", &insert("zeroblob(50000)"), json!([])).status == 200
    });
    cluster.assert_same_everywhere();
    drop(disks);
}

/// After a failed fsync the kernel may have dropped the data, and still report success for the next fsync.
#[test]
fn an_fsync_that_fails_once_and_then_succeeds_stops_the_replica() {
    at_work(|random, cluster, faults, recorder| {
        let catalogue = format!("{DATABASES}{}", d3b::DatabaseId::catalogue());
        for path in [LOG, &catalogue] {
            recorder.wait_for_more(50);
            let victim = *random.pick(&cluster.ids());
            let rule = FaultRule { call: SystemCall::Sync, path, skip: 0, count: 1, fault: CallFault::Fail(libc::EIO) };
            faults_of(faults, victim).set(rule);
            wait_for_refusal(cluster, victim);
            assert_eq!(faults_of(faults, victim).hits(), 1, "it has not tried again");
            recorder.wait_for_more(50);
            faults_of(faults, victim).clear();
            cluster.replica_mut(victim).start();
        }
        cluster.wait_ready();
    });
}

#[test]
fn io_errors_in_one_database_only_take_that_database_out_of_service() {
    if !are_met(&[needs::PRELOAD]) {
        return;
    }
    let mut cluster = Cluster::prepare(ClusterOptions::replicas(1));
    let faults = Faults::of(cluster.replica_mut(1));
    cluster.start_all();
    ["shop", "other"].iter().for_each(|db| cluster.create_with(db, "t(x)"));
    let replica = cluster.replica(1);
    let path = &replica.databases().into_iter().find(|info| info.name == "shop").expect("it exists").id;
    for call in [SystemCall::Write, SystemCall::Sync] {
        faults.set(FaultRule { call, path, skip: 0, count: 0, fault: CallFault::Fail(libc::EIO) });
        // The write is in the log whether or not it is acknowledged.
        replica.post("/v1/db/shop/query?timeout=1s", &json!({ "sql": "INSERT INTO t VALUES(1)" }));
        wait_until("the database is out of service", || replica.cluster_info().corrupt.len() == 1);
        replica.run("other", "INSERT INTO t VALUES(1)");
        faults.clear();
        wait_until("it is back in service", || replica.cluster_info().corrupt.is_empty());
    }
    assert_eq!(replica.value("shop", "SELECT count(*) FROM t"), 2);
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
        let refusal = (0..200).map(|number| insert("large", number)).find(|response| response.status != 200);
        refusal.expect("the disks fill up").expect_error(Code::DiskFull);
        if is_replaced { replica.put("/v1/db/large/file", b"") } else { replica.delete("/v1/db/large") }.expect(200);
        let large_write = "INSERT INTO t VALUES(zeroblob(2000000))";
        wait_until("there is free space", || replica.try_sql("other", large_write, json!([])).status == 200);
    }
    for id in cluster.ids() {
        assert!(cluster.replica_mut(id).has_ended().is_none(), "{}", cluster.replica(id).said());
        assert!(!cluster.replica(id).said().contains("the next start waits"), "{}", cluster.replica(id).said());
    }
    cluster.assert_same_everywhere();
    drop(disks);
}

#[test]
fn a_file_whose_fsync_fails_is_not_acknowledged() {
    if !are_met(&[needs::PRELOAD]) {
        return;
    }
    let (mut cluster, faults) = start();
    cluster.create("shop");
    // First the replica that receives the file fails, then the other two, without which there is no quorum.
    for failing in [vec![1], vec![2, 3]] {
        let rule =
            FaultRule { call: SystemCall::Sync, path: BLOBS, skip: 0, count: 0, fault: CallFault::Fail(libc::EIO) };
        failing.iter().for_each(|id| faults_of(&faults, *id).set(rule));
        let bytes = Noise::new(u64::from(failing[0]), 100_000).bytes();
        let answer = cluster.replica(1).put("/v1/db/shop/media/film.mp4?timeout=2s", &bytes);
        assert!(answer.status >= 500, "{} {}", answer.status, answer.text());
        assert!(failing.iter().all(|id| faults_of(&faults, *id).hits() > 0));
        faults.iter().for_each(Faults::clear);
        for id in cluster.ids() {
            if cluster.replica_mut(id).has_ended().is_some() {
                cluster.replica_mut(id).start_ready();
            }
            cluster.replica(id).get("/v1/db/shop/media/film.mp4?level=linearizable").expect_error(Code::MediaNotFound);
        }
    }
    let bytes = Noise::new(9, 100_000).bytes();
    cluster.replica(1).put("/v1/db/shop/media/film.mp4", &bytes).expect(201);
    cluster.assert_same_everywhere();
}

/// First the leader's disk is slow. Then the syncs of all replicas only pretend to succeed. Without a power cut that
/// loses nothing, even if all processes are killed.
#[test]
fn slow_and_lying_syncs_keep_histories_linearizable() {
    at_work(|_, cluster, faults, recorder| {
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
fn a_replica_recovers_from_a_torn_write() {
    at_work(|random, cluster, faults, recorder| {
        for path in [LOG, DATABASES, BLOBS, LOG, DATABASES] {
            let victim = *random.pick(&cluster.ids());
            let skip = u32::try_from(random.below(20)).expect("a small number");
            faults_of(faults, victim).set(FaultRule {
                call: SystemCall::Write,
                path,
                skip,
                count: 1,
                fault: CallFault::TearAndKill,
            });
            wait_until("a write is torn", || cluster.replica_mut(victim).has_ended().is_some());
            faults_of(faults, victim).clear();
            recorder.wait_for_more(20);
            cluster.replica_mut(victim).start_ready();
        }
    });
}

/// Only one replica gets errors, for each kind of file. It may stop or go on, and the others go on.
#[test]
fn errors_of_one_disk_keep_histories_linearizable() {
    at_work(|random, cluster, faults, recorder| {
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
            let skip = u32::try_from(random.below(10)).expect("a small number");
            faults_of(faults, victim).set(FaultRule { call, path, skip, count: 3, fault });
            faults_of(faults, victim).wait_for_hit();
            recorder.wait_for_more(30);
            faults_of(faults, victim).clear();
            cluster.revive(victim);
        }
    });
}

#[test]
fn a_replica_out_of_file_descriptors_keeps_histories_linearizable() {
    with_seeds(|random| {
        HistoryRecorder::during(&mut Cluster::start(), random, Keys::Dated, |cluster, _, recorder| {
            for leads in [true, false] {
                recorder.wait_for_more(50);
                let victim = if leads { cluster.leader() } else { cluster.follower() };
                // Open files stay open, but a closed one cannot be opened again.
                println!("replica {victim} may open no more files (it leads: {leads})");
                cluster.replica(victim).process().limit_files(16);
                recorder.wait_for_more(100);
                if cluster.replica_mut(victim).has_ended().is_none() {
                    cluster.replica(victim).process().limit_files(u64::MAX);
                }
                cluster.revive(victim);
            }
        });
    });
}

/// Flips a bit of a file.
fn flip(path: &Path, at: u64, bit: u8) {
    let file = File::options().read(true).write(true).open(path).expect("a file of the replica");
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).expect("within the file");
    file.write_all_at(&[byte[0] ^ 1 << bit], at).expect("within the file");
}

/// The length of a file without the zeros at its end. A write-ahead log has preallocated space there.
fn written(bytes: &[u8]) -> u64 {
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1)
}

#[test]
fn a_log_record_with_a_flipped_bit_is_never_sent() {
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
        // Both running replicas have applied the record. Only the third one still needs it.
        cluster.live().into_iter().for_each(|id| cluster.replica(id).ask_to_stop());
        cluster.live().into_iter().for_each(|id| {
            let _ = cluster.replica_mut(id).wait_for_end();
        });
        let connection = cluster.replica(corrupt).open_log();
        let entry: Vec<u8> = connection
            .query_row("SELECT entry FROM records WHERE slot = ?", [slot], |row| row.get(0))
            .expect("the record");
        let at = random.below(entry.len() as u64) as usize;
        let bit = random.below(8);
        println!("replica {corrupt}, slot {slot}: bit {bit} of byte {at} of {} is flipped", entry.len());
        let mut wrong = entry;
        wrong[at] ^= 1 << bit;
        let changed = connection.execute("UPDATE records SET entry = ? WHERE slot = ?", (wrong, slot));
        assert_eq!(changed.expect("the log can be written"), 1);
        connection.close().expect("it can be closed");

        for id in cluster.ids() {
            cluster.replica_mut(id).start();
        }
        // The damaged replica may refuse to start, stop when it reads the record, never read it, or cut it away when
        // the scrubber finds it.
        let healthy = cluster.ids_except(corrupt);
        wait_until("the others go on", || {
            let _ = cluster.live().contains(&corrupt) && cluster.replica_mut(corrupt).has_ended().is_some();
            healthy.iter().all(|id| cluster.replica(*id).is_ready())
        });
        for id in &healthy {
            assert_eq!(cluster.replica(*id).value("shop", "SELECT count(*) || ' ' || sum(n) FROM t"), "20 190");
        }
        if cluster.live().contains(&corrupt) {
            let url = cluster.replica(corrupt).url(&format!("/v1/log/{slot}"));
            let told = cluster.http.try_send("GET", &url, &[], ureq::SendBody::none());
            assert!(
                told.is_err() || told.is_ok_and(|told| told.status == 410 || told.status >= 500),
                "slot {slot} is served as if it were intact"
            );
        }
    });
}

#[test]
fn flipped_bits_in_the_files_of_a_log_are_noticed_or_harmless() {
    with_seeds(|random| {
        let mut cluster = Cluster::start();
        let recorder = HistoryRecorder::start(&cluster, random, Keys::Dated);
        for _ in 0..4 {
            recorder.wait_for_more(50);
            let victim = *random.pick(&cluster.ids());
            cluster.replica_mut(victim).kill();
            let log = cluster.replica(victim).data_dir.join("log.sqlite3");
            let saved = save(&log);
            // The database file, its write-ahead log, or its checksums.
            let (file, bytes) = random.pick(&saved);
            for _ in 0..4 {
                let at = random.below(written(bytes));
                let bit = random.below(8) as u8;
                println!("replica {victim}: bit {bit} of byte {at} of {} in {}", written(bytes), file.display());
                flip(file, at, bit);
            }
            cluster.replica_mut(victim).start();
            let refused = wait_for("it refuses its log, or goes on with it", || {
                let replica = cluster.replica_mut(victim);
                match replica.has_ended() {
                    Some(status) => {
                        assert!(status.code().is_some(), "replica {victim} stops in order: {status}");
                        Some(true)
                    }
                    None => replica.leader().map(|_| false),
                }
            });
            println!("replica {victim} {}", if refused { "refuses its log" } else { "goes on" });
            recorder.wait_for_more(50);
            if refused {
                // It gets its intact log back, because the next damage may hit another replica.
                for beside in ["-wal", "-shm"] {
                    let _ = std::fs::remove_file(format!("{}{beside}", log.display()));
                }
                let _ = std::fs::remove_file(log.with_file_name("log-corrupt"));
                saved.iter().for_each(|(path, bytes)| std::fs::write(path, bytes).expect("a file of the replica"));
                cluster.replica_mut(victim).start();
            } else if cluster.replica_mut(victim).has_ended().is_some() {
                // It has noticed the damage later, and has stopped.
                return;
            }
        }
        wait_until("all are ready, or have stopped", || {
            cluster.live().into_iter().all(|id| {
                let ended = cluster.replica_mut(id).has_ended();
                assert!(ended.is_none_or(|status| status.code().is_some()), "replica {id} stops in order: {ended:?}");
                ended.is_some() || cluster.replica(id).leader().is_some()
            })
        });
        recorder.finish().verify(&cluster);
    });
}

/// A damaged end of the write-ahead log looks as if it had never been written. But the replica has applied these entries,
/// and must notice the loss. Otherwise it would vote as if it had accepted nothing there. The databases may lack the
/// entries: the engine commits a write later if no client reads the database.
#[test]
fn a_log_that_has_lost_its_end_is_refused() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t(n)");
    for n in 0..20 {
        cluster.replica(1).sql("shop", "INSERT INTO t VALUES(?)", json!([n]));
    }
    let victim = cluster.follower();
    let written_upto = cluster.replica(1).cluster_info().applied;
    wait_until("the victim has applied them", || cluster.replica(victim).cluster_info().applied >= written_upto);
    cluster.replica_mut(victim).kill();
    let wal = cluster.replica(victim).data_dir.join("log.sqlite3-wal");
    let size = written(&std::fs::read(&wal).expect("the write-ahead log"));
    flip(&wal, size / 2, 3);
    cluster.replica_mut(victim).start();
    let status = cluster.replica_mut(victim).wait_for_end();
    assert!(status.code().is_some_and(|code| code != 0), "it refuses to start: {status}");
    assert!(cluster.replica(victim).said().contains("lost"), "{}", cluster.replica(victim).said());
    let healthy = cluster.live()[0];
    cluster.replica_mut(healthy).wait_ready();
    assert_eq!(cluster.replica(healthy).value("shop", "SELECT count(*) FROM t"), 20);
}

/// The other replicas execute the write, so its client must not be told that it was refused.
#[test]
fn a_write_through_a_replica_with_a_damaged_file_is_refused_or_its_outcome_unknown() {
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
        // A clean stop leaves a write-ahead log only if a reader had the database open.
        let _ = std::fs::remove_file(format!("{}-wal", file.display()));
        std::fs::write(file, [0; 4_096]).expect("it can be written");
    }
    cluster.replica_mut(corrupt).start_ready();
    for db in ["single", "batch"] {
        let mut rows = 0;
        wait_until("the database is repaired", || {
            let replica = cluster.replica(corrupt);
            let answer = match db {
                "batch" => replica.post("/v1/db/batch/batch", &json!({ "statements": [{ "sql": INSERT }] })),
                _ => replica.try_sql(db, INSERT, json!([])),
            };
            let is_done = answer.status == 200;
            let is_unknown = !is_done && answer.problem().code == Code::OutcomeUnknown;
            let after = cluster.replica(healthy).value(db, "SELECT count(*) FROM t").as_u64().expect("a number");
            let expected = rows + u64::from(is_done);
            assert!(after == expected || is_unknown, "{}, and there are {after} rows after {rows}", answer.text());
            rows = after;
            is_done
        });
    }
}

/// A database file, its write-ahead log and its checksums, with their contents.
fn save(database: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let beside = ["", "-wal", "-sums"].map(|suffix| PathBuf::from(format!("{}{suffix}", database.display())));
    let read = beside.into_iter().filter_map(|path| Some((path.clone(), std::fs::read(&path).ok()?)));
    read.filter(|(_, bytes)| written(bytes) > 0).collect()
}

#[test]
fn a_blob_with_a_flipped_bit_is_never_served() {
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
        println!("replica {corrupt}: bit {bit} of byte {at} is flipped");
        flip(&cluster.replica(corrupt).blob(&digest), at, bit);
        for id in cluster.ids() {
            let url = cluster.replica(id).url("/v1/db/shop/media/film.mp4?level=linearizable");
            // An error or a broken connection is fine. Status 200 with other bytes is not.
            if let Ok(answer) = cluster.http.try_send("GET", &url, &[], ureq::SendBody::none()) {
                assert!(
                    answer.status >= 500 || answer.body == bytes,
                    "replica {id} serves other bytes with status {}",
                    answer.status
                );
            }
        }
        // A replica that fetches the file must not accept the damaged one.
        let other = cluster.ids_except(corrupt)[0];
        std::fs::remove_file(cluster.replica(other).blob(&digest)).expect("the blob's file");
        let answer = cluster.replica(other).get("/v1/db/shop/media/film.mp4?level=linearizable").expect(200);
        assert!(Digest::of(&answer.body) == digest, "replica {other} serves other bytes");
    });
}

#[test]
fn a_damaged_database_is_not_served_and_the_others_are() {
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
        let shop = cluster.replica(1).databases().into_iter().find(|info| info.name == "shop").expect("it is there");
        let corrupt = *random.pick(&cluster.ids());
        cluster.replica_mut(corrupt).stop();
        let path = cluster.replica(corrupt).database_file(&shop.id);
        // SQLite would read pages in the write-ahead log from there, and not notice the damage.
        let database = rusqlite::Connection::open(&path).expect("the database");
        let truncated = database.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get::<_, i64>(0));
        assert_eq!(truncated, Ok(0), "no other process has it open");
        drop(database);
        let file = File::options().read(true).write(true).open(&path).expect("the database");
        let pages = file.metadata().expect("it is open").len() / 4096;
        assert!(pages > 20, "{pages} pages");
        for page in pages / 2..pages / 2 + 10 {
            file.write_all_at(&Noise::new(random.word(), 4096).bytes(), page * 4096).expect("within the file");
        }
        println!("replica {corrupt}: ten of {pages} pages are noise");
        cluster.replica_mut(corrupt).start_ready();
        for id in cluster.ids() {
            let answer = cluster.replica(id).try_sql("shop", sum, json!([]));
            // The damaged replica relays the request, or refuses it if it has met no other replica yet.
            if id != corrupt || answer.status < 500 {
                assert_eq!(answer.expect(200).rows()[0][0], right);
            }
            assert_eq!(cluster.replica(id).value("other", sum), right, "the other database, on replica {id}");
        }
        // A write to the damaged database works at the others.
        let healthy = cluster.ids_except(corrupt)[0];
        cluster.replica(healthy).run("shop", "UPDATE t SET filling = 'x'");
        cluster.replica(healthy).run("other", "UPDATE t SET filling = 'x'");
        assert_eq!(cluster.replica(healthy).value("shop", sum), "2000 2000");
    });
}

#[test]
fn faults_reach_the_replicas() {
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
