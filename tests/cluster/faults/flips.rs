//! Bit flips in one replica's files must never reach a client or a backup, and the replica must repair itself or stop.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use d3b::{DatabaseId, Digest};
use d3b_tests::faults::with_seeds;
use d3b_tests::recorder::{HistoryRecorder, Keys};
use d3b_tests::rng::Random;
use d3b_tests::sample::{Noise, database_bytes};
use d3b_tests::wait::wait_until;
use d3b_tests::{Cluster, ClusterOptions};
use serde_json::json;

const IDLE_ROWS: u64 = 300;
const SELECT: &str = "SELECT group_concat(x, '') FROM (SELECT x FROM t ORDER BY rowid)";
const FILM: &str = "/v1/db/idle/media/film";

fn row(n: u64) -> String {
    format!("<row {n:06} {}>", "-".repeat(100))
}

fn rows(count: u64) -> String {
    (0..count).map(row).collect()
}

/// Writes acknowledged to clients.
#[derive(Clone)]
struct Acknowledged {
    busy_rows: u64,
    film: Vec<u8>,
}

impl Acknowledged {
    /// Creates the database `idle`, with all rows in its main file and one media file, and the empty database `busy`.
    fn create(cluster: &Cluster) -> Acknowledged {
        let inserts: String = (0..IDLE_ROWS).map(|n| format!("INSERT INTO t VALUES('{}');", row(n))).collect();
        let file = database_bytes(&format!("BEGIN; CREATE TABLE t(x); {inserts} COMMIT"));
        cluster.replica(1).put("/v1/db/idle/file", &file).expect(201);
        cluster.create_with("busy", "t(x)");
        let film = Noise::new(1, 600_000).bytes();
        cluster.replica(1).put(FILM, &film).expect(201);
        cluster.ids().into_iter().for_each(|id| cluster.replica(id).wait_for_blob(&Digest::of(&film)));
        Acknowledged { busy_rows: 0, film }
    }

    fn write(&mut self, cluster: &Cluster, id: u32) {
        for _ in 0..5 {
            // The key makes it safe to retry during a failover.
            let key = format!("row-{}", self.busy_rows);
            let body = json!({"sql": "INSERT INTO t VALUES(?)", "args": [row(self.busy_rows)]});
            let url = cluster.replica(id).url("/v1/db/busy/query");
            wait_until("a write succeeds", || cluster.http.post_keyed(&url, &key, &body).status == 200);
            self.busy_rows += 1;
        }
    }

    /// Reads everything and panics on a wrong value. Returns whether all reads succeeded.
    #[track_caller]
    fn check(&self, cluster: &Cluster, id: u32) -> bool {
        let replica = cluster.replica(id);
        let mut has_all = true;
        for (db, level, count) in [("idle", "stale", IDLE_ROWS), ("busy", "linearizable", self.busy_rows)] {
            let url = replica.url(&format!("/v1/db/{db}/query?level={level}&timeout=2s"));
            match cluster.http.try_post(&url, None, &json!({ "sql": SELECT })) {
                Ok(response) if response.status == 200 => {
                    assert!(response.rows()[0][0].as_str().unwrap_or_default() == rows(count), "{db} is wrong");
                }
                _ => has_all = false,
            }
        }
        for (first, last) in [(0, 299_999), (300_000, 599_999)] {
            let range = format!("bytes={first}-{last}");
            match cluster.http.try_send("GET", &replica.url(FILM), &[("range", &range)], ureq::SendBody::none()) {
                Ok(response) if response.status == 206 => {
                    assert!(response.body == self.film[first..=last], "{range} is wrong");
                }
                _ => has_all = false,
            }
        }
        has_all
    }
}

/// Flips a bit. The file may have been replaced or shortened since it was chosen.
fn flip(path: &Path, at: usize, bit: u64) {
    println!("flipping bit {bit} of byte {at} in {}", path.display());
    let Ok(file) = File::options().read(true).write(true).open(path) else { return };
    let mut byte = [0];
    if file.read_exact_at(&mut byte, at as u64).is_ok() {
        file.write_all_at(&[byte[0] ^ 1 << bit], at as u64).expect("failed to write file");
    }
}

/// Flips a random bit in a random file, excluding preallocated trailing zeros.
fn flip_any(random: &mut Random, files: impl Iterator<Item = PathBuf>) {
    let used = |path: PathBuf| Some((fs::read(&path).ok()?.iter().rposition(|byte| *byte != 0)? + 1, path));
    let files: Vec<_> = files.filter_map(used).collect();
    let (length, path) = random.pick(&files);
    flip(path, random.below(*length as u64) as usize, random.below(8));
}

/// Flips a bit in the last occurrence of `text`.
fn flip_text(path: &Path, text: &str) {
    let bytes = fs::read(path).expect("failed to read file");
    flip(
        path,
        bytes.windows(text.len()).rposition(|window| window == text.as_bytes()).expect("string not found") + 1,
        0,
    );
}

fn is_log(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("log.sqlite3"))
}

fn with_scrubber() -> ClusterOptions {
    ClusterOptions::default().flag("--scrub-bytes-per-second", "1GiB")
}

#[track_caller]
fn wait_for_corrupt_log(cluster: &mut Cluster, id: u32) {
    let replica = cluster.replica_mut(id);
    assert!(replica.wait_for_exit().code().is_some_and(|code| code != 0), "{}", replica.output());
    let printed = replica.output();
    assert!(printed.contains("the log is corrupt:") && !printed.contains("panicked"), "{printed}");
}

#[test]
fn random_flips_never_reach_clients_or_backups() {
    with_seeds(|random| {
        let archives = tempfile::tempdir().expect("failed to create temp directory");
        let mut cluster = Cluster::with(with_scrubber());
        let mut acknowledged = Acknowledged::create(&cluster);
        let recorder = HistoryRecorder::start(&cluster, random, Keys::Dated);
        let victim = *random.pick(&cluster.ids());
        let healthy = cluster.ids_except(victim)[0];
        let idle = cluster.replica(victim).file_of("idle");
        let film = cluster.replica(victim).blob(&Digest::of(&acknowledged.film));
        let mut backups = Vec::new();
        for round in 0..4 {
            acknowledged.write(&cluster, healthy);
            let is_running = round % 2 == 0;
            if !is_running {
                cluster.replica_mut(victim).kill();
            }
            // Many random flips hit unused bytes, so each round also targets a file with no unused space.
            flip_any(random, [idle.clone(), film.clone()].into_iter());
            for _ in 0..2 {
                flip_any(random, cluster.replica(victim).files().into_iter().filter(|path| !is_log(path)));
            }
            if !is_running {
                cluster.replica_mut(victim).start();
            }
            acknowledged.check(&cluster, victim);
            let archive = archives.path().join(round.to_string());
            let back_up =
                || cluster.d3bctl_at(&[victim]).arg("backup").arg(&archive).output().expect("failed to run d3bctl");
            if back_up().status.success() {
                backups.push((archive, acknowledged.clone()));
            }
            acknowledged.write(&cluster, healthy);
            wait_until("the replica serves everything again", || {
                acknowledged.check(&cluster, victim)
                    && cluster.replica(victim).try_cluster_info().is_some_and(|info| info.out_of_service.is_empty())
                    && fs::read(&film).is_ok_and(|bytes| bytes == acknowledged.film)
            });
        }
        // Other replicas may have served its reads, so check its own files. Some flips are only detected when a file is
        // reopened.
        wait_until("all its databases are intact", || {
            cluster.replica_mut(victim).stop();
            let mut files = cluster.replica(victim).files();
            files.retain(|path| path.parent() == idle.parent() && path.extension() == idle.extension());
            let is_intact = files.iter().all(|path| d3b_engine::find_corruption(path).is_none());
            cluster.replica_mut(victim).start_ready();
            recorder.wait_for_more(20);
            is_intact
        });
        let archive = archives.path().join("healed");
        wait_until("a backup succeeds", || {
            cluster
                .d3bctl_at(&[victim])
                .arg("backup")
                .arg(&archive)
                .output()
                .expect("failed to run d3bctl")
                .status
                .success()
        });
        backups.push((archive, acknowledged.clone()));
        recorder.finish().verify(&cluster);

        // The log cannot be repaired: either the flip hits an unused byte or the replica stops.
        cluster.replica_mut(victim).kill();
        flip_any(random, cluster.replica(victim).files().into_iter().filter(|path| is_log(path)));
        cluster.replica_mut(victim).start();
        acknowledged.write(&cluster, healthy);
        wait_until("the replica serves reads or exits", || {
            let replica = cluster.replica_mut(victim);
            match replica.exit_status() {
                Some(_) => replica.output().contains("the log is corrupt:"),
                None => acknowledged.check(&cluster, victim),
            }
        });
        drop(cluster);

        for (archive, acknowledged) in [&backups[0], random.pick(&backups)] {
            let restored = Cluster::with(ClusterOptions::replicas(1));
            let output = restored.d3bctl().arg("restore").arg(archive).output().expect("failed to run d3bctl");
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            assert!(acknowledged.check(&restored, 1));
        }
    });
}

/// Runs with the scrubber disabled, which also disables content comparison.
#[test]
fn flip_in_busy_database_is_not_served_or_propagated() {
    let cluster = Cluster::with(ClusterOptions::default().flag("--scrub-bytes-per-second", "0"));
    let acknowledged = Acknowledged::create(&cluster);
    let victim = cluster.follower();
    cluster.replica(victim).run("idle", "CREATE TABLE hits(n)");
    flip_text(&cluster.replica(victim).file_of("idle"), &row(7));
    flip(&cluster.replica(victim).blob(&Digest::of(&acknowledged.film)), 400_000, 0);
    cluster.replica(victim).run("idle", "INSERT INTO hits VALUES(1)");
    wait_until("the replica serves correct values", || acknowledged.check(&cluster, victim));
    wait_until("the database is repaired", || cluster.replica(victim).output().contains("repaired a database from"));
    cluster.replica(victim).wait_for_blob(&Digest::of(&acknowledged.film));
    cluster
        .ids()
        .into_iter()
        .for_each(|id| wait_until("the replica serves correct values", || acknowledged.check(&cluster, id)));
}

#[test]
fn files_are_readable_by_sqlite_after_clean_shutdown() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    let mut acknowledged = Acknowledged::create(&cluster);
    acknowledged.write(&cluster, 1);
    assert!(acknowledged.check(&cluster, 1));
    cluster.replica_mut(1).stop();
    for path in cluster.replica(1).files().iter().filter(|path| path.extension().is_some_and(|it| it == "sqlite3")) {
        let connection = rusqlite::Connection::open(path).expect("database operation failed");
        connection.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(())).expect("failed to read schema");
    }
    cluster.replica_mut(1).start_ready();
    assert!(acknowledged.check(&cluster, 1));
    assert!(!cluster.replica(1).output().contains("checksum"));
}

#[test]
fn single_replica_returns_error_or_correct_value() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    Acknowledged::create(&cluster);
    cluster.replica(1).run("idle", "CREATE TABLE other AS SELECT 'intact' AS x");
    let file = cluster.replica(1).file_of("idle");
    cluster.replica_mut(1).stop();
    flip_text(&file, &row(7));
    cluster.replica_mut(1).start_ready();
    let stale =
        |sql: &str| cluster.replica(1).post("/v1/db/idle/query?level=stale&timeout=200ms", &json!({ "sql": sql }));
    let check = || {
        let response = stale(SELECT);
        // On a busy machine, the read may time out before it reaches the page.
        let is_refused = matches!(response.status, 408 | 500..);
        assert!(is_refused || response.rows()[0][0] == rows(IDLE_ROWS), "{} {}", response.status, response.text());
    };
    check();
    wait_until("the corruption is reported", || cluster.replica(1).output().contains("checksum mismatch in page"));
    wait_until("the other table can be read", || stale("SELECT x FROM other").status == 200);
    check();
}

#[test]
fn corrupt_catalogue_is_rebuilt_from_peer_or_log() {
    for replicas in [3, 1] {
        let mut cluster = Cluster::with(ClusterOptions { replicas, ..with_scrubber() });
        cluster.create_with("busy", "t(x)");
        cluster.replica(1).run("busy", "INSERT INTO t VALUES('precious')");
        let catalogue = cluster.replica(1).database_file(&DatabaseId::catalogue().to_string());
        for (round, is_running) in [false, true].into_iter().enumerate() {
            if !is_running {
                cluster.replica_mut(1).stop();
            }
            // This table's schema is on a page that is never rewritten, so the WAL cannot hide the flip.
            flip_text(&catalogue, "CREATE TABLE sqlite_d3b_changes");
            if !is_running {
                cluster.replica_mut(1).start();
            }
            let recovery = if replicas == 1 { "replaying the log" } else { "installed a snapshot" };
            wait_until(recovery, || cluster.replica(1).output().matches(recovery).count() > round);
            cluster.replica_mut(1).wait_ready();
            assert_eq!(cluster.replica(1).value("busy", SELECT), "precious");
        }
    }
}

#[test]
fn catalogue_corruption_is_found_after_the_start() {
    let options = ClusterOptions { replicas: 1, ..with_scrubber() };
    let mut cluster = Cluster::with(options);
    cluster.create_with("busy", "t(x)");
    cluster.replica(1).run("busy", "INSERT INTO t VALUES('precious')");
    let catalogue = cluster.replica(1).database_file(&DatabaseId::catalogue().to_string());
    cluster.replica_mut(1).stop();
    let leftover = catalogue.with_extension("vacuum.tmp");
    fs::write(&leftover, "half").expect("failed to write a file");
    cluster.replica_mut(1).start_ready();
    wait_until("the temporary file is deleted", || !leftover.exists());
    cluster.replica_mut(1).stop();
    // Nothing reads this column of `tables` while the replica starts.
    flip_text(&catalogue, "busy.sqlite3");
    cluster.replica_mut(1).start();
    wait_until("the catalogue is rebuilt", || cluster.replica(1).output().contains("replaying the log"));
    assert!(cluster.replica(1).output().contains("the catalogue is corrupt; restarting"));
    cluster.replica_mut(1).wait_ready();
    assert_eq!(cluster.replica(1).value("busy", SELECT), "precious");
}

#[test]
fn replica_with_corrupt_log_stops_permanently() {
    let mut cluster = Cluster::with(with_scrubber());
    cluster.create_with("busy", "t(x)");
    cluster.replica(1).run("busy", &format!("INSERT INTO t VALUES('{}')", rows(100)));
    cluster.assert_same_everywhere();
    let victim = cluster.follower();
    cluster.replica_mut(victim).stop();
    cluster.replica_mut(victim).start_ready();
    let log = cluster.replica(victim).data_dir.join("log.sqlite3");
    let intact = fs::read(&log).expect("failed to read log");
    let at = intact.windows(12).position(|window| window == b"<row 000050 ").expect("entry not found");
    // The WAL may still have a copy of the page.
    let wal = cluster.replica(victim).data_dir.join("log.sqlite3-wal");
    flip(&log, at, 0);
    if fs::read(&wal).is_ok_and(|bytes| bytes.windows(12).any(|window| window == b"<row 000050 ")) {
        flip_text(&wal, "<row 000050 ");
    }
    cluster.replica(cluster.ids_except(victim)[0]).run("busy", "DELETE FROM t");
    wait_for_corrupt_log(&mut cluster, victim);
    flip(&log, at, 0);
    cluster.replica_mut(victim).start();
    wait_for_corrupt_log(&mut cluster, victim);
}
