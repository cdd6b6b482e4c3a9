//! Tests of quotas, and of the logical size that they limit.

use d3b::api::usage::QuotaSetting;

use super::scripts::script;
use super::transactions::{begin, check_committed, commit, run};
use super::*;
use crate::database::size;

/// Compares each database's incrementally maintained size with a full measurement.
pub(super) fn check_sizes(lab: &mut Lab) -> Result<(), String> {
    lab.finish();
    for id in lab.engine().readers().catalogue.ids().unwrap().into_iter().filter(|id| *id != DatabaseId::catalogue()) {
        let connection = open_file(crate::database::path(&lab.databases(), id));
        let measured = size::measure(&connection).unwrap();
        let measured = (measured.rows, measured.schema, measured.media);
        let sql = "SELECT row_bytes, schema_bytes, media_bytes FROM sqlite_d3b_state";
        let stored: (i64, i64, i64) = connection.query_row(sql, [], |row| row.try_into()).unwrap();
        if stored != measured {
            return Err(format!("the stored size is {stored:?}, but the measured size is {measured:?}"));
        }
    }
    Ok(())
}

fn quota(db: Option<&str>, setting: QuotaSetting) -> Operation {
    Operation::Catalogue(CatalogueOperation::Quota { db: db.map(name), setting })
}

fn insert(db: &str, bytes: u32) -> Operation {
    sql(db, &[&format!("INSERT INTO t(x) VALUES(randomblob({bytes}))")])
}

fn used(lab: &mut Lab) -> u64 {
    lab.engine().readers().metadata.database(&name("shop")).unwrap().usage.stored()
}

#[test]
fn size_follows_every_kind_of_change() {
    let mut lab = shop();
    let scripts = [
        "INSERT INTO t(x) VALUES('é'), (x'0102'), (1.5), (NULL), (zeroblob(900))",
        "REPLACE INTO t(id, x) VALUES(1, 1.5); UPDATE t SET x = 'longer' WHERE id = 2",
        "INSERT INTO t(x) VALUES('longer') ON CONFLICT DO UPDATE SET x = 'longer still'",
        "ALTER TABLE t ADD y DEFAULT 'a default'; DELETE FROM t WHERE id = 1",
        "ALTER TABLE t ADD z AS (y || y); ALTER TABLE t ADD n INT DEFAULT '0000000000000000000000000001'",
        "PRAGMA writable_schema=ON; UPDATE sqlite_schema SET sql = replace(sql, 'n INT', 'n TEXT') WHERE name = 't'",
        "CREATE TABLE copy AS SELECT * FROM t; ALTER TABLE copy DROP COLUMN y; ALTER TABLE copy RENAME TO other",
        "CREATE \x0bTABLE spaced AS SELECT 1",
        "ALTER TABLE other ALTER COLUMN n TO n INTEGER",
        "CREATE TABLE w(k TEXT PRIMARY KEY, v, g AS (v || v) STORED) WITHOUT ROWID; INSERT INTO w VALUES('a', 'b')",
        "CREATE TABLE a(id INTEGER PRIMARY KEY AUTOINCREMENT, r REAL); INSERT INTO a(r) VALUES(1); ANALYZE",
        "INSERT INTO sqlite_sequence VALUES('hidden', zeroblob(500))",
        "SAVEPOINT s; INSERT INTO w VALUES('c', zeroblob(100)); DROP TABLE other; ROLLBACK TO s; RELEASE s",
        "CREATE VIRTUAL TABLE f USING fts5(x); INSERT INTO f VALUES('some words'), ('more words')",
        "DELETE FROM f WHERE rowid = 1; INSERT INTO f(f) VALUES('optimize')",
        "INSERT INTO f(f, rank) VALUES('automerge', 2)",
        "CREATE VIRTUAL TABLE r USING rtree(id, a, b); INSERT INTO r VALUES(1, 2, 3)",
        "CREATE TABLE child(p REFERENCES w ON DELETE CASCADE); INSERT INTO child VALUES('a'); DELETE FROM w",
        "CREATE TEMP TABLE a(x); INSERT INTO a VALUES(zeroblob(100)); DROP TABLE a",
        "INSERT INTO w VALUES('d', zeroblob(200000)); CREATE INDEX wv ON w(length(v)); REINDEX w; UPDATE w SET v = 1",
        "CREATE TABLE w2(k TEXT PRIMARY KEY, v, g AS (v || v) STORED) WITHOUT ROWID; INSERT INTO w2 SELECT k, v FROM w",
        "CREATE TABLE twin AS SELECT * FROM other WHERE 0; INSERT INTO twin SELECT * FROM other; DROP INDEX wv",
        "SAVEPOINT s; DELETE FROM twin; ROLLBACK TO s; DELETE FROM w2; RELEASE s; ANALYZE",
        "DELETE FROM t; DROP TABLE f; DROP TABLE r; DROP TABLE w; DROP TABLE a",
    ];
    for text in scripts {
        let applied = lab.one(script(text));
        assert!(matches!(applied.outcome, Some(Ok(_))), "{text}: {applied:?}");
        assert_eq!(check_sizes(&mut lab), Ok(()), "{text}");
    }
    let mut overlay = begin(&mut lab);
    let steps = [
        "INSERT INTO t(x) VALUES('a')",
        "INSERT INTO t(x) VALUES('b'), ('a')",
        "INSERT OR FAIL INTO t(x) VALUES('c'), ('a')",
        "SAVEPOINT s",
        "DELETE FROM t",
        "ROLLBACK TO s",
    ];
    steps.iter().for_each(|step| drop(run(&mut overlay, step)));
    check_committed(&commit(&mut lab, overlay));
    rejected(&lab.one(sql("shop", &["INSERT INTO t(x) VALUES('d')", "INSERT INTO t(x) VALUES('a')"])));
    assert_eq!(count(&mut lab), Value::Integer(2));
    results(&lab.one(sql("shop", &["VACUUM"])));
    let before = used(&mut lab);
    lab.restart();
    assert_eq!((check_sizes(&mut lab), used(&mut lab)), (Ok(()), before));
}

#[test]
fn quota_is_exact_and_rejects_every_kind_of_growth() {
    let mut lab = shop();
    results(&lab.one(sql("shop", &["CREATE VIRTUAL TABLE f USING fts5(x)", "INSERT INTO f VALUES('a b c'), ('d')"])));
    // A row counts 8 bytes, and this one has a record header of 4.
    let full = used(&mut lab) + 1_012;
    lab.one(quota(Some("shop"), QuotaSetting::AtMost(full)));
    check_code(&lab.one(insert("shop", 1_001)), Code::QuotaExceeded);
    results(&lab.one(insert("shop", 1_000)));
    assert_eq!(used(&mut lab), full);
    let growth = [
        "INSERT INTO t DEFAULT VALUES",
        "UPDATE t SET x = zeroblob(1001)",
        "CREATE TABLE u AS SELECT * FROM t",
        "CREATE VIEW v AS SELECT 1",
        "ALTER TABLE t ADD y",
        "INSERT INTO f(x) VALUES('delete')",
        "DELETE FROM t; INSERT INTO t(x) VALUES(zeroblob(1001))",
    ];
    for text in growth {
        check_code(&lab.one(script(text)), Code::QuotaExceeded);
    }
    let mut overlay = begin(&mut lab);
    run(&mut overlay, "INSERT INTO t(x) VALUES(1)").result.unwrap();
    check_code(&commit(&mut lab, overlay), Code::QuotaExceeded);
    assert_eq!((used(&mut lab), count(&mut lab)), (full, Value::Integer(1)));

    lab.one(quota(Some("shop"), QuotaSetting::AtMost(1)));
    for text in ["UPDATE t SET x = zeroblob(1000)", "DELETE FROM f WHERE rowid = 1", "DELETE FROM t", "DROP TABLE f"] {
        results(&lab.one(script(text)));
    }
    results(&lab.one(sql("shop", &["VACUUM"])));
    assert_eq!(check_sizes(&mut lab), Ok(()));
    assert_eq!(lab.replica(1_000).fingerprints(), lab.fingerprints());
}

#[test]
fn deletes_may_grow_a_full_database_within_a_bound() {
    let mut lab = shop();
    let schema = "CREATE VIRTUAL TABLE f USING fts5(x, content=''); INSERT INTO f(rowid, x) VALUES(1, 'a b c'), (3, 'd'), (4, 'e');
        INSERT INTO t(x) VALUES(100), (200), (1000000); CREATE TABLE audit(x); CREATE TABLE p(p, x);
        CREATE TRIGGER audit AFTER DELETE ON t BEGIN INSERT INTO audit VALUES(zeroblob(old.x)); END";
    results(&lab.one(script(schema)));
    lab.one(quota(Some("shop"), QuotaSetting::AtMost(1)));
    let deletes = [
        "DELETE FROM t WHERE id = 1",
        "WITH old(id) AS (VALUES(2)) DELETE FROM t WHERE id IN old",
        "INSERT INTO f(f, rowid, x) VALUES('delete', 1, 'a b c')",
        "INSERT INTO f(rowid, x, f) SELECT 3, 'd', 'DELETE'",
    ];
    for text in deletes {
        results(&lab.one(sql("shop", &[text])));
    }
    check_code(&lab.one(script("DELETE FROM t")), Code::QuotaExceeded);
    for text in [
        "INSERT INTO p(p, x) VALUES('delete', 1)",
        "INSERT INTO f(f, rowid, x) VALUES(NULL, 2, 'delete')",
        "INSERT INTO f(f, rowid, x) VALUES('delete', 4, 'e'), (NULL, 2, 'f g h')",
        "WITH f(f) AS (VALUES('delete')) INSERT INTO p SELECT f, 1 FROM f",
    ] {
        check_code(&lab.one(sql("shop", &[text])), Code::QuotaExceeded);
    }
}

#[test]
fn new_column_counts_the_surplus_fields_of_an_upload() {
    let mut lab = Lab::new();
    let blob = lab.blob(&database_file(
        "CREATE TABLE t(x, y); INSERT INTO t VALUES(1, NULL), (2, zeroblob(1000));
         PRAGMA writable_schema=ON; UPDATE sqlite_schema SET sql = 'CREATE TABLE t(x)'",
    ));
    lab.one(upload("shop", Some(blob), InsertMode::CreateOnly));
    results(&lab.one(script("ALTER TABLE t ADD y")));
    assert_eq!(check_sizes(&mut lab), Ok(()));
}

#[test]
fn replayed_entries_get_the_quota_of_their_slot() {
    let mut lab = shop();
    lab.engine().checkpoint().unwrap();
    let checkpointed = TempDir::new().unwrap();
    let checkpointed = checkpointed.path().join("databases");
    copy_directory(&lab.databases(), &checkpointed);
    let settings = [
        (None, QuotaSetting::AtMost(500), false),
        (Some("shop"), QuotaSetting::Unlimited, true),
        (Some("shop"), QuotaSetting::Default, false),
        (None, QuotaSetting::Unlimited, true),
        (Some("shop"), QuotaSetting::AtMost(500), false),
    ];
    for (db, setting, fits) in settings {
        lab.one(quota(db, setting));
        assert_eq!(lab.one(insert("shop", 1_000)).outcome.unwrap().is_ok(), fits, "{db:?} {setting}");
    }
    let expected = lab.fingerprints();
    assert_eq!(lab.replica(1_000).fingerprints(), expected);

    // A power failure loses the database's commits, but not the catalogue's.
    let catalogue = |directory: &Path| crate::database::path(directory, DatabaseId::catalogue()).display().to_string();
    for suffix in ["", "-wal"] {
        fs::copy(catalogue(&lab.databases()) + suffix, catalogue(&checkpointed) + suffix).unwrap();
    }
    lab.restart_from(&checkpointed);
    lab.catch_up(1_000);
    assert_eq!(lab.fingerprints(), expected);
}
