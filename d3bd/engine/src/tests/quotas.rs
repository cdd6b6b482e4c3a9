//! Tests of quotas, and of the logical size that they limit.

use d3b::api::usage::QuotaSetting;

use super::scripts::script;
use super::transactions::{begin, check_committed, commit, run};
use super::*;
use crate::database::keys::space::KeySpace;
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
        let KeySpace { keys, result_bytes, .. } = KeySpace::measure(&connection).unwrap();
        let sql = "SELECT keys, result_bytes FROM sqlite_d3b_state";
        let stored: (u64, u64) = connection.query_row(sql, [], |row| row.try_into()).unwrap();
        if stored != (keys, result_bytes) {
            return Err(format!(
                "the stored totals are {stored:?}, but there are {keys} keys with {result_bytes} bytes"
            ));
        }
    }
    Ok(())
}

pub(super) fn quota(db: Option<&str>, setting: QuotaSetting) -> Operation {
    d3b::AccessChange::set_quota(db.map(name), setting).into()
}

fn insert(db: &str, bytes: u32) -> Operation {
    sql(db, &[&format!("INSERT INTO t(x) VALUES(randomblob({bytes}))")])
}

fn used(lab: &mut Lab) -> u64 {
    lab.engine().readers().metadata.database(&name("shop"), &soon()).unwrap().usage.stored()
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
        "CREATE INDEX tx ON t(x || x) WHERE id > 2; CREATE INDEX wk ON w(v, k); INSERT INTO t(x) VALUES('z'); REINDEX",
        "SAVEPOINT s; DROP INDEX tx; CREATE TABLE u(a UNIQUE, b UNIQUE); ROLLBACK TO s; RELEASE s",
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
    // A row counts 8 bytes, and this one has a record header of 4. Its index entry also has a rowid of 1, which takes no bytes.
    let full = used(&mut lab) + 2 * 1_012;
    lab.one(quota(Some("shop"), QuotaSetting::AtMost(full)));
    check_code(&lab.one(insert("shop", 1_001)), Code::QuotaExceeded);
    results(&lab.one(insert("shop", 1_000)));
    assert_eq!(used(&mut lab), full);
    let growth = [
        "INSERT INTO t DEFAULT VALUES",
        "UPDATE t SET x = zeroblob(1001)",
        "CREATE TABLE u AS SELECT * FROM t",
        "CREATE VIEW v AS SELECT 1",
        "CREATE INDEX i ON t(x)",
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

/// Each pair is a schema, and a write that wastes as much of the file as it can. `{n}` is its number, and `{long}` a long name.
#[test]
fn file_stays_within_six_times_the_quota() {
    const QUOTA: u64 = 256 << 10;
    let rows = "INSERT INTO w SELECT zeroblob(4000) FROM generate_series(1, 20)";
    for (schema, write) in [
        ("CREATE INDEX i ON w(zeroblob(20000) || a)", "INSERT INTO w VALUES({n})"),
        ("", "CREATE TABLE t{n}(a UNIQUE, b UNIQUE, c UNIQUE, d UNIQUE)"),
        ("", "CREATE TABLE {long}{n}(a UNIQUE, b UNIQUE)"),
        ("", "CREATE VIEW {long}{n} AS SELECT 1; CREATE VIEW {long}x{n} AS SELECT 1"),
        // Each entry needs an overflow page, which is almost empty.
        ("CREATE INDEX i ON w(zeroblob(1000))", "INSERT INTO w SELECT value FROM generate_series(1, 10)"),
        ("", &format!("{rows}; UPDATE w SET a = zeroblob(100)")),
        // Every other page remains just over a third full.
        ("", &format!("{rows}; UPDATE w SET a = zeroblob(1360 * (rowid % 2))")),
        ("", "INSERT INTO w SELECT zeroblob(1000) FROM generate_series(1, 100 * {n}); DELETE FROM w"),
    ] {
        let mut lab = shop();
        results(&lab.one(script(&format!("CREATE TABLE w(a); {schema}"))));
        lab.one(quota(Some("shop"), QuotaSetting::AtMost(QUOTA)));
        let mut attempts = (1..200)
            .map(|n| lab.one(script(&write.replace("{n}", &n.to_string()).replace("{long}", &"v".repeat(1_000)))));
        let refused = attempts.find(|applied| matches!(applied.outcome, Some(Err(_))));
        check_code(&refused.unwrap_or_else(|| panic!("{write} was never refused")), Code::QuotaExceeded);
        assert_eq!(check_sizes(&mut lab), Ok(()), "{write}");
        let file = lab.engine().readers().metadata.database(&name("shop"), &soon()).unwrap().size;
        assert!((QUOTA / 2..=6 * QUOTA).contains(&file), "{schema}; {write}: {file} bytes");
    }
}

#[test]
fn operation_may_hold_one_more_quota_while_it_runs() {
    let mut lab = shop();
    let schema = "CREATE TABLE w(a); INSERT INTO w SELECT zeroblob(1000) FROM generate_series(1, 200); CREATE VIEW v AS SELECT 1 AS a;
        CREATE TRIGGER churn INSTEAD OF INSERT ON v BEGIN INSERT INTO w VALUES(zeroblob(new.a)); DELETE FROM w WHERE rowid > 200; END";
    results(&lab.one(script(schema)));
    let full = used(&mut lab) + 100;
    lab.one(quota(Some("shop"), QuotaSetting::AtMost(full)));
    results(&lab.one(script("CREATE TABLE copy AS SELECT * FROM w; DROP TABLE copy; INSERT INTO v VALUES(200000)")));
    let tables: String = (0..100).map(|n| format!("CREATE TABLE u{n}(a);")).collect();
    let drops: String = (0..100).map(|n| format!("DROP TABLE u{n};")).collect();
    let view = format!("CREATE VIEW long AS SELECT '{}'; DROP VIEW long", "x".repeat(400_000));
    for text in ["INSERT INTO v VALUES(400000)", &(tables + &drops), &view] {
        check_code(&lab.one(script(text)), Code::QuotaExceeded);
    }
}

#[test]
fn size_follows_indexes_that_another_version_rebuilds() {
    let mut lab = shop();
    let schema =
        "CREATE TABLE w(x, sine); CREATE INDEX i ON w(x) WHERE sin(x) > sine; INSERT INTO w VALUES(0.5, sin(0.5))";
    results(&lab.one(script(schema)));
    let path = crate::database::path(&lab.databases(), lab.id("shop"));
    let sizes = || {
        let sql = "SELECT row_bytes, admitted_bytes FROM sqlite_d3b_state";
        open_file(&path).query_row(sql, [], |row| <(i64, i64)>::try_from(row)).unwrap()
    };
    lab.finish();
    let (rows, admitted) = sizes();
    for (rounds_up, entry_bytes) in [(true, 19), (true, 19), (false, 0)] {
        lab.engine = None;
        let version = d3b_sqlite::context::OperationContext { rounds_up, ..Default::default() };
        version.run(|| crate::release::reindex_all(&lab.databases())).0.unwrap();
        lab.restart();
        assert_eq!((check_sizes(&mut lab), sizes()), (Ok(()), (rows + entry_bytes, admitted + entry_bytes)));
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

#[test]
fn write_stops_as_soon_as_it_outgrows_the_quota() {
    let mut lab = shop();
    lab.one(quota(Some("shop"), QuotaSetting::AtMost(50_000)));
    let rows = "SELECT randomblob(1000) AS x FROM generate_series(1, 5000)";
    for write in [
        format!("INSERT INTO t(x) {rows}"),
        format!("INSERT OR FAIL INTO t(x) {rows}"),
        format!("CREATE TABLE copy AS {rows}"),
        format!("CREATE VIRTUAL TABLE f USING fts5(x); INSERT INTO f SELECT hex(x) FROM ({rows})"),
    ] {
        let statements: Vec<&str> = write.split("; ").collect();
        // The first shares its transaction with the rejected write.
        [sql("shop", &["INSERT INTO t(x) VALUES(random())"]), sql("shop", &statements), script(&write)]
            .into_iter()
            .for_each(|it| lab.append(it));
        let applied = lab.catch_up(3);
        results(&applied[0]);
        for applied in &applied[1..] {
            check_code(applied, Code::QuotaExceeded);
            let detail = rejected(applied).detail;
            let reached: u64 = detail.split(' ').find_map(|word| word.parse().ok()).expect(&detail);
            assert!((160_000..175_000).contains(&reached), "{write}: {detail}");
        }
        assert_eq!(check_sizes(&mut lab), Ok(()), "{write}");
    }
    assert_eq!(count(&mut lab), Value::Integer(4));
    lab.one(quota(Some("shop"), QuotaSetting::Unlimited));
    results(&lab.one(insert("shop", 400_000)));
    assert_eq!(lab.fingerprints(), lab.replica(1).fingerprints());
}

#[test]
fn overwritten_row_counts_once_toward_the_peak() {
    let connection = rusqlite::Connection::open_in_memory().unwrap();
    connection.execute_batch("CREATE TABLE t AS SELECT zeroblob(1000) AS x").unwrap();
    let before = d3b_sqlite::records::take_peak(&connection);
    connection.execute_batch("UPDATE t SET x = zeroblob(1001)").unwrap();
    assert_eq!(d3b_sqlite::records::take_peak(&connection), before + 1);
}
