//! A checksum mismatch is a local failure: it never produces a wrong value, an outcome, or a corrupt copy.

use std::time::{Duration, Instant};

use super::scrub::{corrupt_file, shop_path};
use super::*;
use crate::reader::CancelToken;

const SCHEMA: &[&str] = &[
    "CREATE TABLE t(x)",
    "CREATE INDEX i ON t(x)",
    "INSERT INTO t VALUES('one'), ('two')",
    "CREATE VIRTUAL TABLE f4 USING fts4(x)",
    "CREATE VIRTUAL TABLE f5 USING fts5(x)",
    "CREATE VIRTUAL TABLE r USING rtree(a, b, c)",
    "INSERT INTO f4 SELECT x FROM t",
    "INSERT INTO f5 SELECT x FROM t",
    "INSERT INTO r VALUES(1, 2, 3)",
    "ANALYZE",
];

const USES: &[&str] = &[
    "INSERT INTO t SELECT x FROM f4 WHERE f4 MATCH 'one' RETURNING x",
    "INSERT INTO t SELECT x FROM f5 WHERE f5 MATCH 'two' RETURNING x",
    "INSERT INTO t SELECT a FROM r WHERE b < 5 RETURNING x",
    "INSERT INTO f4(f4) VALUES('integrity-check')",
    "INSERT INTO f5(f5) VALUES('integrity-check')",
    "VACUUM",
];

fn lab() -> (Lab, DatabaseId, usize) {
    let mut lab = Lab::in_memory(Options::default());
    lab.one(create("shop"));
    SCHEMA.iter().for_each(|text| drop(results(&lab.one(sql("shop", &[text])))));
    lab.engine().checkpoint().unwrap();
    let (id, _) = shop_path(&mut lab);
    let mut pages = 0;
    corrupt_file(&mut lab, id, |bytes| pages = bytes.len() / 4096);
    (lab, id, pages)
}

#[test]
fn bit_flip_fences_database_without_changing_outcomes() {
    let (mut intact, _, pages) = lab();
    let expected: Vec<_> = USES.iter().map(|text| intact.one(sql("shop", &[text])).outcome).collect();
    for page in 0..pages {
        let (mut lab, id, _) = lab();
        corrupt_file(&mut lab, id, |bytes| bytes[page * 4096 + 4095] ^= 1);
        USES.iter().for_each(|text| lab.append(sql("shop", &[text])));
        for (applied, expected) in lab.catch_up(1).iter().zip(&expected) {
            if applied.outcome != *expected {
                check_code(applied, Code::DatabaseFenced);
            }
        }
        assert!(lab.engine().scheduler.corrupt().contains_key(&id), "page {page}");
    }
}

#[test]
fn bit_flip_is_reported_and_never_copied() {
    let (mut lab, id, pages) = lab();
    let token = CancelToken::until(Instant::now() + Duration::from_secs(600));
    let copies = directory_in_memory();
    for page in 0..pages {
        corrupt_file(&mut lab, id, |bytes| bytes[page * 4096 + 4095] ^= 1);
        let readers = lab.engine().readers();
        let rejected = crate::tests::download(&readers, "shop", &copies.path().join(format!("export-{page}")), &token);
        assert_eq!(rejected.unwrap_err().code, Code::DatabaseFenced, "page {page}");
        let copied =
            readers.images.copy_database(id, Slot::ZERO, &copies.path().join(page.to_string()), &mut |_| Ok(()));
        assert!(matches!(copied, Err(crate::DatabaseError::Corrupt(_))), "page {page}: {copied:?}");
        let reported: Vec<_> =
            lab.engine().scheduler.take_corrupt().into_iter().map(|(id, it)| (id, it.reason)).collect();
        assert_eq!(reported, [(id, format!("checksum mismatch in page {}", page + 1))]);
        drop(readers);
        lab.engine = None;
        let path = crate::database::path(&lab.databases(), id);
        let mut bytes = fs::read(&path).unwrap();
        bytes[page * 4096 + 4095] ^= 1;
        fs::write(&path, bytes).unwrap();
        lab.restart();
    }
}

#[test]
fn uploads_of_every_page_size_are_covered() {
    for page_bytes in [512, 1_024, 8_192, 65_536] {
        let mut lab = Lab::in_memory(Options::default());
        let sql_of_file = "PRAGMA auto_vacuum=FULL; CREATE TABLE t(x); INSERT INTO t VALUES('precious')";
        let blob = lab.blob(&database_file(&format!("PRAGMA page_size={page_bytes}; {sql_of_file}")));
        lab.one(upload("shop", Some(blob), InsertMode::CreateOnly));
        for text in ["INSERT INTO t VALUES(zeroblob(200000))", "DELETE FROM t WHERE rowid = 2", "VACUUM"] {
            results(&lab.one(sql("shop", &[text])));
        }
        let (id, _) = shop_path(&mut lab);
        let token = CancelToken::until(Instant::now() + Duration::from_secs(600));
        let download = lab.directory.path().join("download");
        crate::tests::download(&lab.engine().readers(), "shop", &download, &token).unwrap();
        assert_eq!(std::fs::metadata(&download).unwrap().len() % page_bytes, 0);
        corrupt_file(&mut lab, id, |bytes| {
            let at = bytes.windows(8).position(|window| window == b"precious").unwrap();
            bytes[at] ^= 32;
        });
        check_code(&lab.one(sql("shop", &["INSERT INTO t SELECT x FROM t"])), Code::DatabaseFenced);
    }
}
