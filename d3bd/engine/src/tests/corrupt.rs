//! Corrupt uploads must never stop a replica.

use std::time::{Duration, Instant};

use super::generated::rng::Rng;
use super::*;
use crate::reader::CancelToken;

/// Statements for the tables of [`rich_file`].
const USES: &[&str] = &[
    "INSERT INTO t(x, y) VALUES('new', 'y')",
    "UPDATE t SET y = y || 'z'",
    "DELETE FROM t WHERE id % 3 = 0",
    "INSERT INTO s(z) SELECT z FROM s",
    "INSERT INTO f VALUES('aa')",
    "DELETE FROM f WHERE rowid < 50",
    "SELECT * FROM f WHERE f MATCH 'a*'",
    "SELECT * FROM r WHERE b > 10",
    "DELETE FROM r WHERE a < 50",
    "DELETE FROM w WHERE a > 'x5'",
    "CREATE TABLE c AS SELECT * FROM t",
    "ANALYZE",
    "DROP TABLE f",
    "DROP TABLE t",
];

/// A file with tables and indexes of many kinds.
fn rich_file() -> Vec<u8> {
    database_file(
        "CREATE TABLE t(id INTEGER PRIMARY KEY, x UNIQUE, y);
         INSERT INTO t WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 300) SELECT i, 'x' || i, hex(i) FROM n;
         CREATE INDEX ty ON t(y);
         CREATE TABLE s(id INTEGER PRIMARY KEY AUTOINCREMENT, z); INSERT INTO s(z) VALUES(1);
         CREATE TRIGGER g AFTER INSERT ON t BEGIN INSERT INTO s(z) VALUES(new.id); END;
         CREATE VIRTUAL TABLE f USING fts5(x); INSERT INTO f SELECT y FROM t;
         CREATE VIRTUAL TABLE r USING rtree(a, b, c); INSERT INTO r SELECT id, id, id + 1 FROM t;
         CREATE TABLE w(a PRIMARY KEY, b) WITHOUT ROWID; INSERT INTO w SELECT x, y FROM t;
         ANALYZE;",
    )
}

/// Uploads the files and runs statements on the accepted ones. Returns how many were accepted. Panics if the replica
/// stops.
fn upload_and_use(files: impl Iterator<Item = Vec<u8>>) -> usize {
    let mut lab = Lab::new();
    let token = CancelToken::until(Instant::now() + Duration::from_secs(600));
    for file in files {
        let blob = lab.blob(&file);
        if crate::tests::check_upload(&lab.files.0[&blob.digest], &token).is_ok() {
            lab.append(upload("shop", Some(blob), InsertMode::Replace));
            USES.iter().for_each(|text| lab.append(sql("shop", &[text])));
            lab.append(discard("shop"));
        }
    }
    let applied = lab.catch_up(1_000);
    // An accepted upload replaces its database unconditionally, so it must be installable.
    applied.iter().step_by(2 + USES.len()).for_each(|upload| _ = catalogue_result(upload));
    assert_eq!(applied.len(), lab.log.len());
    lab.log.len() / (2 + USES.len())
}

#[test]
fn refetches_upload_corrupted_on_disk() {
    let mut lab = Lab::new();
    let file = rich_file();
    let blob = lab.blob(&file);
    lab.append(upload("shop", Some(blob), InsertMode::CreateOnly));
    lab.append(sql("shop", &["SELECT count(*) FROM t"]));
    let intact = lab.replica(10).fingerprints();
    let path = lab.files.0[&blob.digest].clone();
    for at in [20, 5_000] {
        let mut changed = file.clone();
        changed[at] ^= 0xff;
        fs::write(&path, &changed).unwrap();
        let ApplyResult { applied, needs_blob } = lab.pull(10);
        assert_eq!(
            (applied.len(), needs_blob),
            (0, Some((Slot(1), blob))),
            "byte {at}: the file must be fetched from a peer"
        );
    }
    fs::write(&path, &file).unwrap();
    assert_eq!(lab.catch_up(10).len(), 2);
    assert_eq!(lab.fingerprints(), intact);
}

#[test]
fn survives_corrupt_upload_headers() {
    let intact = rich_file();
    let files = (16..100).flat_map(|at| [0, 1, 3, 0x7f, 0xff].map(|byte| (at, byte))).map(|(at, byte)| {
        let mut file = intact.clone();
        file[at] = byte;
        file
    });
    // The stride is below the number of values, so every offset is still corrupted.
    let files = files.step_by(d3b::effort::size(4, 1));
    assert!(upload_and_use(files) > 50, "some files must be accepted");
}

#[test]
fn survives_corrupt_upload_pages() {
    let intact = rich_file();
    let mut rng = Rng::new(5);
    let files = (0..150).map(|_| {
        let mut file = intact.clone();
        for _ in 0..=rng.below(3) {
            let page = rng.below(file.len() as u64 / 4096) * 4096;
            let within = [24, 200, 4096][rng.below(3) as usize];
            let at = (page + rng.below(within)) as usize;
            file[at] = rng.below(256) as u8;
        }
        file
    });
    assert!(upload_and_use(files) > 10, "some files must be accepted");
}
