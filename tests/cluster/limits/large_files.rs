//! Large files are streamed with bounded memory.

use std::fs::File;

use d3b::{Digest, Hasher, effort};
use d3b_tests::process::{peak_memory, reset_peak_memory};
use d3b_tests::sample::Noise;
use d3b_tests::{Cluster, Http};

/// Maximum memory growth per replica, regardless of file size.
const GROWTH_MAX: u64 = 64 << 20;
/// A replica that held a file of this size in memory would still exceed [`GROWTH_MAX`].
const REDUCED_SIZE: u64 = 80 << 20;
/// The size of a row in the large databases, in bytes.
const ROW_SIZE: u64 = 4_000;

/// Resets and returns each replica's peak memory.
fn used_memory(cluster: &Cluster) -> Vec<u64> {
    let pids = cluster.ids().into_iter().map(|id| cluster.replica(id).pid());
    pids.map(|pid| {
        reset_peak_memory(pid);
        peak_memory(pid)
    })
    .collect()
}

/// Asserts that no replica's peak memory has grown by [`GROWTH_MAX`] or more.
#[track_caller]
fn check_growth(cluster: &Cluster, before: &[u64], what: &str) {
    for (id, before) in cluster.ids().into_iter().zip(before) {
        let growth = peak_memory(cluster.replica(id).pid()).saturating_sub(*before);
        println!("{what}: replica {id} grew by {} MiB from {} MiB", growth >> 20, before >> 20);
        assert!(growth < GROWTH_MAX, "{what}: replica {id} grew by {} MiB", growth >> 20);
    }
}

fn digest_of(path: &std::path::Path) -> Digest {
    let mut hasher = Hasher::new();
    let mut file = File::open(path).expect("file I/O failed");
    let mut buffer = vec![0; 1 << 20];
    loop {
        match std::io::Read::read(&mut file, &mut buffer).expect("failed to read file") {
            0 => return hasher.finish(),
            length => hasher.update(&buffer[..length]),
        }
    }
}

#[test]
fn large_media_and_database_use_bounded_memory() {
    let large = effort::size(REDUCED_SIZE, 300 << 20);
    let rows = large / ROW_SIZE;
    let cluster = Cluster::start();
    let http = Http::new();
    cluster.create("films");
    cluster.replica(1).run("films", "SELECT 1");
    let film = Noise::new(300, large);
    let digest = film.clone().digest();
    let before = used_memory(&cluster);

    let url = |id: u32| cluster.replica(id).url("/v1/db/films/media/film.mp4");
    http.put_reader(&url(1), large, film).expect(201);
    check_growth(&cluster, &before, "storing media");
    for id in cluster.ids() {
        // The linearizable read catches the replica up, whether or not it has the blob yet.
        let _ = cluster.replica(id).databases();
        let (status, body) = http.get_digest(&url(id));
        assert_eq!((status, body.length(), body.finish()), (200, large, digest), "replica {id}");
    }
    check_growth(&cluster, &before, "fetching media");

    let path = cluster.directory().join("large.sqlite3");
    let connection = rusqlite::Connection::open(&path).expect("failed to open database");
    connection
        .execute_batch(&format!(
            "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF;
             CREATE TABLE pages(id INTEGER PRIMARY KEY, body BLOB, note TEXT);
             WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows})
             INSERT INTO pages SELECT i, randomblob({ROW_SIZE}), 'page ' || i FROM n;
             CREATE INDEX pages_by_note ON pages(note);"
        ))
        .expect("failed to create large database");
    let sum = "SELECT count(*) || ' ' || sum(length(body)) || ' ' || max(note) FROM pages";
    let expected: String = connection.query_row(sum, [], |row| row.get(0)).expect("no response");
    drop(connection);
    let size = std::fs::metadata(&path).expect("file I/O failed").len();
    assert!(size >= large, "{size}");

    let before = used_memory(&cluster);
    let file = File::open(&path).expect("file I/O failed");
    http.put_reader(&cluster.replica(2).url("/v1/db/large/file?timeout=60s"), size, file).expect(201);
    check_growth(&cluster, &before, "uploading a database");
    for id in cluster.ids() {
        assert_eq!(cluster.replica(id).value("large", sum), expected, "replica {id}");
    }
    cluster.replica(1).run("large", "UPDATE pages SET note = 'seen' WHERE id = 1");
    check_growth(&cluster, &before, "using a large database");

    let downloads: Vec<(u64, Digest)> = cluster
        .ids()
        .into_iter()
        .map(|id| {
            let (status, body) = http.get_digest(&cluster.replica(id).url("/v1/db/large/file?timeout=60s"));
            assert_eq!(status, 200);
            (body.length(), body.finish())
        })
        .collect();
    assert!(downloads[0].0 >= large && downloads[0].1 != digest_of(&path));
    check_growth(&cluster, &before, "downloading a database");
    cluster.assert_same_everywhere();
}

#[test]
fn large_backup_and_restore_use_bounded_memory() {
    let large = effort::size(REDUCED_SIZE, 200_000_000);
    let rows = large / ROW_SIZE;
    let directory = tempfile::tempdir().expect("failed to create temp directory");
    let archive = directory.path().join("all.d3b");
    let run = |cluster: &Cluster, words: &[&str]| {
        let output = cluster.d3bctl().args(["--timeout", "600s"]).args(words).arg(&archive).output();
        let output = output.expect("failed to run d3bctl");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    };
    let cluster = Cluster::start();
    let path = directory.path().join("large.sqlite3");
    let connection = rusqlite::Connection::open(&path).expect("failed to open database");
    connection
        .execute_batch(&format!(
            "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF;
             CREATE TABLE pages(id INTEGER PRIMARY KEY, body BLOB);
             WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows})
             INSERT INTO pages SELECT i, randomblob({ROW_SIZE}) FROM n;"
        ))
        .expect("failed to create large database");
    drop(connection);
    let size = std::fs::metadata(&path).expect("file I/O failed").len();
    assert!(size >= large, "{size}");
    let file = File::open(&path).expect("file I/O failed");
    Http::new().put_reader(&cluster.replica(1).url("/v1/db/large/file?timeout=60s"), size, file).expect(201);
    std::fs::remove_file(&path).expect("failed to delete file");
    cluster.assert_same_everywhere();
    let before = used_memory(&cluster);
    run(&cluster, &["backup"]);
    check_growth(&cluster, &before, "backing up");
    drop(cluster);

    let fresh = Cluster::start();
    let before = used_memory(&fresh);
    run(&fresh, &["restore"]);
    for id in fresh.ids() {
        assert_eq!(fresh.replica(id).value("large", "SELECT count(*) FROM pages"), rows);
    }
    check_growth(&fresh, &before, "restoring");
    fresh.assert_same_everywhere();
}
