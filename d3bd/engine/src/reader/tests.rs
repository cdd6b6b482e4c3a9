//! Tests of concurrent reads and exports.

use std::fs;
use std::sync::Barrier;
use std::time::{Duration, Instant};

use d3b::{Arguments, Code, IdempotencyKey, InsertMode, MediaChange, SinkClosed, Value, ValueRef};
use d3b::{Rejection, RowSink, Slot, Statement};

use super::*;
use crate::tests::check_upload;
use crate::tests::{Lab, catalogue_result, create, delete, file_id, name, results, sql, statement, upload, with_media};

/// A sink that collects all rows, or closes after `rows_max`.
#[derive(Default)]
struct CollectedRows {
    names: Vec<String>,
    types: Vec<String>,
    rows: Vec<Vec<Value>>,
    rows_max: Option<usize>,
}

impl RowSink for CollectedRows {
    fn columns(&mut self, names: &[String], types: &[String]) -> Result<(), SinkClosed> {
        self.names = names.to_vec();
        self.types = types.to_vec();
        Ok(())
    }

    fn row(&mut self, values: &[ValueRef<'_>]) -> Result<(), SinkClosed> {
        if self.rows_max.is_some_and(|bound| self.rows.len() >= bound) {
            return Err(SinkClosed);
        }
        self.rows.push(values.iter().map(ValueRef::to_owned).collect());
        Ok(())
    }
}

fn soon() -> CancelToken {
    CancelToken::until(Instant::now() + Duration::from_secs(60))
}

fn shop() -> (Lab, Readers) {
    let mut lab = Lab::with_database("shop");
    results(&lab.one(sql("shop", &["CREATE TABLE t(id INTEGER PRIMARY KEY, x TEXT)"])));
    results(&lab.one(sql("shop", &["INSERT INTO t(x) VALUES('a'), ('b'), ('c')"])));
    let readers = lab.engine().readers();
    (lab, readers)
}

fn query(readers: &Readers, text: &str) -> Result<(Slot, CollectedRows), Rejection> {
    let mut collected = CollectedRows::default();
    let slot = readers.queries.query(&name("shop"), &statement(text, vec![]), &soon(), None, &mut collected)?;
    Ok((slot, collected))
}

#[test]
fn read_sees_applied_entries() {
    let (mut lab, readers) = shop();
    let (slot, collected) = query(&readers, "SELECT id, x FROM t ORDER BY id").unwrap();
    assert_eq!(slot, Slot(3));
    assert_eq!(readers.progress.queued(), Slot(3));
    assert_eq!(
        (collected.names, collected.types),
        (vec!["id".to_owned(), "x".to_owned()], vec!["INTEGER".to_owned(), "TEXT".to_owned()])
    );
    assert_eq!(collected.rows.len(), 3);
    results(&lab.one(sql("shop", &["ALTER TABLE t ADD COLUMN y", "DELETE FROM t WHERE id > 1"])));
    for _ in 0..3 {
        let (slot, collected) = query(&readers, "SELECT * FROM t").unwrap();
        assert_eq!(slot, Slot(4));
        assert_eq!(collected.names, ["id", "x", "y"]);
        assert_eq!(collected.rows, [[Value::Integer(1), Value::Text("a".to_owned()), Value::Null]]);
    }
    let (_, collected) = query(&readers, "SELECT x FROM t WHERE 0").unwrap();
    assert_eq!(collected.names, ["x"]);
}

#[test]
fn rejects_read_over_memory_limit() {
    let (_lab, readers) = shop();
    let text = format!("SELECT length({})", ["hex(randomblob(200000))"; 12].join(" || '' || "));
    assert_eq!(query(&readers, &text).map(|_| ()).unwrap_err().code, Code::TooLarge);
    assert_eq!(query(&readers, "SELECT * FROM t").unwrap().1.rows.len(), 3, "the connection is still usable");
}

#[test]
fn cached_statements_follow_the_schema() {
    let (mut lab, readers) = shop();
    for _ in 0..3 {
        assert_eq!(query(&readers, "SELECT * FROM t").unwrap().1.names.len(), 2);
    }
    results(&lab.one(sql("shop", &["ALTER TABLE t ADD COLUMN y"])));
    let collected = query(&readers, "SELECT * FROM t").unwrap().1;
    assert_eq!((collected.names.len(), collected.rows[0].len()), (3, 3));
}

#[test]
fn classify_sees_schema_change_from_another_connection() {
    let (mut lab, readers) = shop();
    for (change, next) in [
        ("ALTER TABLE t ADD COLUMN y", "ALTER TABLE t RENAME COLUMN y TO z"),
        ("CREATE INDEX by_x ON t(x)", "REINDEX by_x"),
        ("DROP INDEX by_x", "CREATE INDEX by_x ON t(x, y)"),
        ("CREATE TABLE u(x)", "CREATE TRIGGER copies AFTER INSERT ON u BEGIN INSERT INTO t(x) VALUES(new.x); END"),
        ("CREATE TRIGGER copies AFTER INSERT ON u BEGIN DELETE FROM t; END", "DROP TRIGGER copies"),
        ("DROP TRIGGER copies", "CREATE TRIGGER copies AFTER DELETE ON u BEGIN DELETE FROM t; END"),
        ("DROP TABLE u", "CREATE VIEW u AS SELECT 1"),
    ] {
        // The idle connection loads the schema before the change.
        query(&readers, "SELECT count(*) FROM t").unwrap();
        results(&lab.one(sql("shop", &[change])));
        assert_eq!(
            readers.queries.classify(&name("shop"), &next.into(), &soon()),
            Ok(Kind::Write),
            "{next} after {change}"
        );
    }
}

#[test]
fn no_op_ddl_is_classified_as_write() {
    let (mut lab, readers) = shop();
    let create = "CREATE TRIGGER IF NOT EXISTS keeps AFTER INSERT ON t BEGIN SELECT 1; END";
    let drop = "DROP TRIGGER IF EXISTS keeps";
    assert_eq!(readers.queries.classify(&name("shop"), &drop.into(), &soon()), Ok(Kind::Write));
    results(&lab.one(sql("shop", &[create])));
    for text in [create, drop, "REINDEX", "ANALYZE t", "CREATE TABLE IF NOT EXISTS t(x)", "DROP VIEW IF EXISTS v"] {
        assert_eq!(readers.queries.classify(&name("shop"), &text.into(), &soon()), Ok(Kind::Write), "{text}");
    }
}

#[test]
fn statements_are_classified() {
    let (_lab, readers) = shop();
    let classify = |text: &str| readers.queries.classify(&name("shop"), &text.into(), &soon());
    for text in [
        "SELECT 1",
        "-- c\nSELECT * FROM t;",
        "PRAGMA table_info(t)",
        "EXPLAIN DELETE FROM t WHERE 0",
        "SELECT sqlite_version()",
    ] {
        assert_eq!(classify(text), Ok(Kind::Read), "{text}");
    }
    for text in [
        "INSERT INTO t(x) VALUES(1)",
        "INSERT INTO nowhere VALUES(1)",
        "WITH a AS (SELECT 1) DELETE FROM t",
        "WITH a AS (SELECT 1) DELETE FROM nowhere",
        "UPDATE t SET x = 1 RETURNING x",
        "CREATE TABLE u(x)",
        "DROP TABLE t",
        "ANALYZE",
        "PRAGMA user_version = 5",
    ] {
        assert_eq!(classify(text), Ok(Kind::Write), "{text}");
    }
    for (text, code) in [
        ("BEGIN", Code::StatementDenied),
        ("ATTACH 'x' AS y", Code::StatementDenied),
        ("DROP TABLE sqlite_d3b_state", Code::StatementDenied),
        ("SELEC", Code::SqlError),
        ("SELECT * FROM nowhere", Code::SqlError),
        ("", Code::BadRequest),
        ("SELECT 1; DELETE FROM t", Code::BadRequest),
    ] {
        assert_eq!(classify(text).map_err(|rejection| rejection.code), Err(code), "{text}");
    }
    assert!(!query(&readers, "EXPLAIN QUERY PLAN DELETE FROM t WHERE id = 1").unwrap().1.rows.is_empty());
    let rejection = classify("BEGIN").unwrap_err();
    assert!(rejection.hint.unwrap().contains("batch"));
    assert_eq!(
        readers.queries.classify(&name("nowhere"), &"SELECT 1".into(), &soon()).unwrap_err().code,
        Code::DatabaseNotFound
    );
}

#[test]
fn read_cannot_write_and_times_out() {
    let (_lab, readers) = shop();
    assert_eq!(query(&readers, "DELETE FROM t").err().unwrap().code, Code::StatementDenied);
    let long =
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 5000000) SELECT i FROM n WHERE i < 0";
    let mut collected = CollectedRows::default();
    let started = Instant::now();
    let soon = CancelToken::until(started + Duration::from_millis(50));
    let result = readers.queries.query(&name("shop"), &statement(long, vec![]), &soon, None, &mut collected);
    assert_eq!(result.unwrap_err().code, Code::RequestTimeout);
    assert_eq!(
        query(&readers, "SELECT count(*) FROM t").unwrap().1.rows,
        [[Value::Integer(3)]],
        "the connection is still usable"
    );
}

#[test]
fn deadline_during_compilation_is_a_timeout() {
    let (_lab, readers) = shop();
    let shop = name("shop");
    let long = statement(&format!("SELECT 1 IN ({})", vec!["(SELECT x FROM t)"; 5000].join(", ")), vec![]);
    let expired = CancelToken::until(Instant::now());
    let errors = [
        readers.queries.classify(&shop, &long.sql, &expired).err(),
        readers.queries.inspect(&shop, &long.sql, &expired).err(),
        readers.queries.query(&shop, &long, &expired, None, &mut CollectedRows::default()).err(),
        readers.queries.batch(&shop, &[long], &expired).err(),
        readers.metadata.missing(&shop, &expired).err(),
    ];
    assert_eq!(errors.map(|error| error.map(|it| it.code)), [Some(Code::RequestTimeout); 5]);
}

#[test]
fn cancellation_does_not_affect_the_next_read() {
    let (_lab, readers) = shop();
    let long = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 5000000) SELECT i FROM n";
    let token = soon();
    // Cancels on the first row, when the read is guaranteed to be running.
    struct Cancels(CancelToken);
    impl RowSink for Cancels {
        fn columns(&mut self, _: &[String], _: &[String]) -> Result<(), SinkClosed> {
            Ok(())
        }
        fn row(&mut self, _: &[ValueRef<'_>]) -> Result<(), SinkClosed> {
            self.0.cancel();
            Ok(())
        }
    }
    let result =
        readers.queries.query(&name("shop"), &statement(long, vec![]), &token, None, &mut Cancels(token.clone()));
    assert_eq!(result.unwrap_err().code, Code::RequestTimeout);
    token.cancel();
    assert_eq!(query(&readers, "SELECT count(*) FROM t").unwrap().1.rows, [[Value::Integer(3)]]);
}

/// Runs a cached statement without blocking.
fn query_non_blocking(readers: &Readers, text: &str, arguments: Vec<Value>) -> Option<Vec<Vec<Value>>> {
    let statement = statement(text, arguments);
    for _ in 0..2 {
        readers.queries.query(&name("shop"), &statement, &soon(), None, &mut CollectedRows::default()).unwrap();
    }
    let mut collected = CollectedRows::default();
    readers.queries.query_now(&name("shop"), &statement, &mut collected).map(|_| collected.rows)
}

#[test]
fn only_quick_statements_run_without_blocking() {
    let (mut lab, readers) = shop();
    results(&lab.one(sql(
        "shop",
        &[
            "CREATE VIRTUAL TABLE words USING fts5(x)",
            "CREATE TABLE large(id INTEGER PRIMARY KEY, x)",
            "INSERT INTO large VALUES(1, zeroblob(100000)), (2, 'small')",
        ],
    )));
    let point = "SELECT x FROM t WHERE id = ?";
    assert!(
        readers
            .queries
            .query_now(&name("shop"), &statement(point, vec![Value::Integer(2)]), &mut CollectedRows::default())
            .is_none()
    );
    let b = vec![vec![Value::Text("b".to_owned())]];
    assert_eq!(query_non_blocking(&readers, point, vec![Value::Integer(2)]), Some(b.clone()));
    assert!(
        query_non_blocking(&readers, "SELECT id, upper(x) FROM t WHERE x > 'a' ORDER BY x DESC LIMIT 10", vec![])
            .is_some()
    );
    assert!(query_non_blocking(&readers, "SELECT x FROM large WHERE id = 2", vec![]).is_some());
    for costly in [
        "SELECT count(*) FROM t",
        "SELECT instr(x, 'a') FROM t",
        "SELECT x FROM t WHERE x LIKE '%a%'",
        "SELECT * FROM words",
        "SELECT value FROM json_each('[1]')",
        "SELECT name FROM pragma_table_info('t')",
        "SELECT x FROM large WHERE id = 1",
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 9999) SELECT i FROM n WHERE i = 0",
    ] {
        assert_eq!(query_non_blocking(&readers, costly, vec![]), None, "{costly}");
    }
    // After a schema change the statement must be re-prepared, which could be slow.
    results(&lab.one(sql("shop", &["ALTER TABLE t ADD COLUMN y"])));
    let again = statement(point, vec![Value::Integer(2)]);
    assert!(readers.queries.query_now(&name("shop"), &again, &mut CollectedRows::default()).is_none());
}

#[test]
fn quick_read_gives_up_at_large_keys_and_long_rows() {
    let (mut lab, readers) = shop();
    let fill = "INSERT INTO large VALUES(1, zeroblob(600000), 'last')";
    results(&lab.one(sql("shop", &["CREATE TABLE large(id INTEGER PRIMARY KEY, x UNIQUE, y)", fill])));
    assert!(query_non_blocking(&readers, "SELECT y FROM large", vec![]).is_some());
    for costly in ["SELECT id FROM large WHERE x = 1", "SELECT a.y, b.y FROM large AS a, large AS b"] {
        assert_eq!(query_non_blocking(&readers, costly, vec![]), None, "{costly}");
    }
    let wide = format!("SELECT length(max({}))", ["?1"; 100].join(", "));
    for (length, is_quick) in [(10, true), (16_000, false)] {
        let rows = query_non_blocking(&readers, &wide, vec![Value::Text("a".repeat(length))]);
        assert_eq!(rows.is_some(), is_quick, "{length}");
    }
}

#[test]
fn quick_read_stops_within_5000_steps_and_is_tried_again_later() {
    let (mut lab, readers) = shop();
    let fill =
        "WITH RECURSIVE n(i) AS (SELECT 9 UNION ALL SELECT i + 1 FROM n LIMIT 5000) INSERT INTO t(id) SELECT i FROM n";
    results(&lab.one(sql("shop", &[fill])));
    let text = "SELECT sum(id) FROM t WHERE id < ?";
    // Each row takes five steps.
    assert!(query_non_blocking(&readers, text, vec![Value::Integer(950)]).is_some());
    assert_eq!(query_non_blocking(&readers, text, vec![Value::Integer(1_020)]), None);
    let attempts = [(); 33].map(|()| query_non_blocking(&readers, text, vec![Value::Integer(100)]).is_some());
    assert_eq!(attempts.iter().position(|is_quick| *is_quick), Some(32));
}

#[test]
fn quick_read_returns_its_snapshot_slot() {
    let (mut lab, readers) = shop();
    let text = "SELECT x FROM t WHERE id = 1";
    query_non_blocking(&readers, text, vec![]).unwrap();
    for value in ["one", "two"] {
        let slot = lab.one(sql("shop", &[&format!("UPDATE t SET x = '{value}'")])).slot;
        let id = readers.catalogue.known_id(&name("shop")).unwrap();
        let named = readers.catalogue.existing_origin(&name("shop")).unwrap().1;
        let mut lease = readers.pool.take_idle(id).unwrap();
        let (connection, _, admission) = lease.connection().parts();
        let program = admission.quick_program(connection, text).unwrap();
        for _ in 0..2 {
            let mut collected = CollectedRows::default();
            let found =
                query::run::query_quick(lease.connection(), &statement(text, vec![]), &program, named, &mut collected);
            assert_eq!(
                (found.unwrap().map(|(slot, _)| slot), collected.rows),
                (Some(slot), vec![vec![Value::Text(value.to_owned())]])
            );
        }
        lease.release();
    }
}

#[test]
fn quick_read_never_uses_stale_schema() {
    let (mut lab, readers) = shop();
    let at_once = |text| {
        let mut collected = CollectedRows::default();
        readers.queries.query_now(&name("shop"), &statement(text, vec![]), &mut collected).map(|_| collected.names)
    };
    // Both strings share one prepared statement.
    let plain = "SELECT * FROM t";
    let padded = "SELECT * FROM t ";
    assert!(query_non_blocking(&readers, plain, vec![]).and(query_non_blocking(&readers, padded, vec![])).is_some());
    results(&lab.one(sql("shop", &["ALTER TABLE t ADD y", "CREATE VIEW v AS SELECT * FROM (SELECT 1 AS old)"])));
    assert!(query_non_blocking(&readers, plain, vec![]).is_some());
    assert_eq!((at_once(plain).unwrap(), at_once(padded)), (["id", "x", "y"].map(String::from).into(), None));
    assert!(query_non_blocking(&readers, "SELECT * FROM v", vec![]).is_some());
    results(&lab.one(sql("shop", &["DROP VIEW v", "CREATE VIEW v AS SELECT 2 AS new"])));
    assert_eq!(at_once("SELECT * FROM v"), None);
}

#[test]
fn results_are_bounded() {
    let (_lab, readers) = shop();
    let many =
        statement("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1000) SELECT i FROM n", vec![]);
    let mut collected = CollectedRows::default();
    let result = readers.queries.query(&name("shop"), &many, &soon(), Some(100), &mut collected);
    assert_eq!(result.unwrap_err().code, Code::TooLarge);
    let mut collected = CollectedRows { rows_max: Some(10), ..CollectedRows::default() };
    assert!(readers.queries.query(&name("shop"), &many, &soon(), None, &mut collected).is_err());
    assert_eq!(collected.rows.len(), 10);
    let mut collected = CollectedRows::default();
    let arguments = Statement { arguments: Arguments::Positional(vec![]), ..statement("SELECT ?", vec![]) };
    let result = readers.queries.query(&name("shop"), &arguments, &soon(), None, &mut collected);
    assert_eq!(result.unwrap_err().code, Code::BadRequest);
}

#[test]
fn databases_are_listed_and_described() {
    let (mut lab, readers) = shop();
    let (id, _) = catalogue_result(&lab.one(create("another")));
    let blob = lab.blob(b"meow");
    for id in ["cat", "dog", "eel"] {
        let change = MediaChange::Upload { file_id: file_id(id), blob, media_type: "image/jpeg".to_owned() };
        results(&lab.one(with_media(sql("shop", &[]), change)));
    }
    let databases = readers.metadata.databases(&DatabasePage::default(), &soon()).unwrap().databases;
    assert_eq!(databases.iter().map(|info| info.name.as_str()).collect::<Vec<_>>(), ["another", "shop"]);
    assert_eq!(databases[0].id, id.to_string());
    let info = readers.metadata.database(&name("shop"), &soon()).unwrap();
    assert_eq!(info, databases[1]);
    assert_eq!((info.owner.as_str(), info.slot, info.media), ("ann", 7, 3));
    assert_eq!((info.size % 4096, info.fingerprint.len(), info.created.as_str()), (0, 32, "2023-11-14T22:13:20.001Z"));
    assert_eq!(readers.metadata.database(&name("schemas"), &soon()).unwrap().name, "schemas");
    assert_eq!(readers.metadata.database(&name("nowhere"), &soon()).unwrap_err().code, Code::DatabaseNotFound);
    let schema = readers.metadata.schema(&name("shop"), &soon()).unwrap();
    assert_eq!(schema.objects.iter().map(|object| object.name.as_str()).collect::<Vec<_>>(), ["t"]);
    let (media, digest) = readers.metadata.media(&name("shop"), &file_id("cat"), &soon()).unwrap().unwrap();
    assert_eq!((media.size, media.slot, digest), (4, 5, blob.digest));
    assert_eq!(readers.metadata.media(&name("shop"), &file_id("cow"), &soon()).unwrap(), None);
    let page = readers.metadata.media_list(&name("shop"), None, 2, &soon()).unwrap();
    assert_eq!((page.media.len(), page.next.as_deref()), (2, Some("dog")));
    let page = readers.metadata.media_list(&name("shop"), Some("dog"), 2, &soon()).unwrap();
    assert_eq!((page.media.len(), page.next.as_deref()), (1, None));
}

#[test]
fn listing_opens_no_database() {
    let (mut lab, readers) = shop();
    let (closed, _) = catalogue_result(&lab.one(create("closed")));
    let list = || readers.metadata.databases(&DatabasePage::default(), &soon()).unwrap().databases;

    // If the listing opened this database, it would fail to find it.
    fs::remove_file(readers.watermarks.path(closed)).unwrap();
    let before = list();
    assert_eq!(before.iter().map(|info| info.name.as_str()).collect::<Vec<_>>(), ["closed", "shop"]);
    let written = lab.one(sql("shop", &["INSERT INTO t(x) VALUES(hex(zeroblob(10000)))"]));
    let after = list();
    assert_eq!(after, [before[0].clone(), readers.metadata.database(&name("shop"), &soon()).unwrap()]);
    assert!(after[1].slot == written.slot.0 && after[1].size > before[1].size, "{after:?}");
}

#[test]
fn databases_are_listed_in_pages() {
    let (mut lab, readers) = shop();
    for name in ["Shoes", "a", "b", "workshop"] {
        catalogue_result(&lab.one(create(name)));
    }
    let list = |after: &str, find: &str, limit| {
        let page = DatabasePage { after: after.to_owned(), find: find.to_owned(), limit, ..DatabasePage::default() };
        let list = readers.metadata.databases(&page, &soon()).unwrap();
        (list.databases.into_iter().map(|info| info.name).collect::<Vec<_>>().join(" "), list.next)
    };
    assert_eq!(list("", "", None), ("Shoes a b shop workshop".to_owned(), None));
    assert_eq!(list("", "", Some(2)), ("Shoes a".to_owned(), Some("a".to_owned())));
    assert_eq!(list("a", "", Some(2)), ("b shop".to_owned(), Some("shop".to_owned())));
    assert_eq!(list("shop", "", Some(2)), ("workshop".to_owned(), None));
    assert_eq!(list("", "SHO", Some(2)), ("Shoes shop".to_owned(), Some("shop".to_owned())));
    assert_eq!(list("", "%", Some(2)), (String::new(), None));
    let only = DatabasePage { only: vec![name("b"), name("nowhere")], ..DatabasePage::default() };
    assert_eq!(readers.metadata.databases(&only, &soon()).unwrap().databases.len(), 1);
}

#[test]
fn requests_and_outcomes_are_found() {
    let (mut lab, readers) = shop();
    let applied = lab.one_keyed("k", sql("shop", &["DELETE FROM t WHERE id = 1"]));
    let lost = lab.one_keyed("l", sql("nowhere", &["DELETE FROM t"]));
    let key = |text| IdempotencyKey::new(text).unwrap();
    let stored = readers.metadata.request(&name("shop"), &key("k"), &soon()).unwrap().unwrap();
    assert_eq!((stored.slot, Some(stored.outcome)), (applied.slot, applied.outcome));
    assert_eq!(stored.time_ms, lab.log[3].time_ms);
    let stored = readers.metadata.request(&name("nowhere"), &key("l"), &soon()).unwrap().unwrap();
    assert_eq!((stored.slot, Some(stored.outcome)), (lost.slot, lost.outcome));
    assert_eq!(readers.metadata.request(&name("shop"), &key("never"), &soon()).unwrap(), None);
    let (code, fingerprint) = readers.metadata.outcome_at(&name("shop"), applied.slot).unwrap().unwrap();
    assert_eq!((code.as_str(), Some(fingerprint.0)), ("ok", applied.fingerprint));
    assert_eq!(readers.metadata.outcome_at(&name("nowhere"), lost.slot).unwrap().unwrap().0, "db-not-found");
    assert_eq!(readers.metadata.outcome_at(&name("shop"), Slot(99)).unwrap(), None);
}

#[test]
fn reads_fail_after_database_is_dropped() {
    let (mut lab, readers) = shop();
    query(&readers, "SELECT 1").unwrap();
    catalogue_result(&lab.one(delete("shop")));
    assert_eq!(query(&readers, "SELECT 1").err().unwrap().code, Code::DatabaseNotFound);
    lab.engine().checkpoint().unwrap();
    assert_eq!(query(&readers, "SELECT 1").err().unwrap().code, Code::DatabaseNotFound);
}

#[cfg(target_os = "linux")]
#[test]
fn no_open_file_outlives_its_database() {
    for end in [delete("shop"), upload("shop", None, InsertMode::Replace)] {
        let (mut lab, readers) = shop();
        let prefix = lab.databases().canonicalize().unwrap().join(lab.id("shop").to_string());
        let open_files = || {
            let targets = fs::read_dir("/proc/self/fd").unwrap().filter_map(|fd| fs::read_link(fd.ok()?.path()).ok());
            targets.filter(|target| target.to_string_lossy().starts_with(prefix.to_str().unwrap())).count()
        };
        let begin =
            || readers.overlays.begin(&name("shop"), true, Default::default(), crate::EXECUTION, &soon()).unwrap();
        let running = begin();
        drop(begin());
        readers
            .queries
            .in_snapshot(&name("shop"), &soon(), |_| {
                query(&readers, "SELECT 1").unwrap();
                catalogue_result(&lab.one(end));
                lab.engine().checkpoint().unwrap();
                Ok(())
            })
            .unwrap();
        assert_ne!(open_files(), 0);
        drop(running);
        assert_eq!(open_files(), 0);
    }
}

#[test]
fn snapshot_read_fails_if_its_database_is_renamed_meanwhile() {
    let (mut lab, readers) = shop();
    let read =
        readers.queries.in_snapshot(&name("shop"), &soon(), |_| Ok(lab.one(crate::tests::rename("shop", "other"))));
    assert_eq!(read.unwrap_err().code, Code::DatabaseNotFound);
}

#[test]
fn export_is_a_plain_sqlite_database() {
    let (mut lab, readers) = shop();
    results(&lab.one(sql("shop", &["DELETE FROM t WHERE id = 2"])));
    let to = lab.directory.path().join("export.sqlite3");
    fs::write(&to, b"").unwrap();
    crate::tests::download(&readers, "shop", &to, &soon()).unwrap();
    assert_eq!(fs::read(&to).unwrap()[18..20], [1, 1], "a rollback-mode header");
    assert!(!lab.directory.path().join("export.sqlite3-wal").exists());
    check_upload(&to, &soon()).unwrap();
    let connection = rusqlite::Connection::open(&to).unwrap();
    let rows: String = connection.query_row("SELECT group_concat(rowid || x) FROM t", [], |row| row.get(0)).unwrap();
    assert_eq!(rows, "1a,3c");
    drop(connection);
    let bytes = fs::read(&to).unwrap();
    assert!(!bytes.windows(4).any(|window| window == b"d3b_"), "no trace of d3b's internal tables");
    let blob = lab.blob(&bytes);
    catalogue_result(&lab.one(upload("copy", Some(blob), InsertMode::CreateOnly)));
    let past = CancelToken::until(Instant::now());
    let big = lab.directory.path().join("late.sqlite3");
    assert!(crate::tests::download(&readers, "nowhere", &big, &past).is_err());
}

#[test]
fn export_contains_no_expired_results() {
    let (mut lab, readers) = shop();
    let secret = "only for Ann";
    for _ in 0..12 {
        lab.one(sql("shop", &[&format!("SELECT replace(hex(zeroblob(3000)), '00', '{secret}')")]));
    }
    lab.clock_ms += 2 * crate::database::keys::requests::KEY_AGE_MAX_MS;
    for _ in 0..4 {
        lab.append(sql("shop", &["INSERT INTO t(x) VALUES(hex(randomblob(500)))"]));
    }
    lab.catch_up(10);
    let to = lab.directory.path().join("export.sqlite3");
    crate::tests::download(&readers, "shop", &to, &soon()).unwrap();
    let bytes = fs::read(&to).unwrap();
    assert!(!bytes.windows(secret.len()).any(|window| window == secret.as_bytes()));
    check_upload(&to, &soon()).unwrap();
}

#[test]
fn many_threads_read_while_the_engine_writes() {
    let (mut lab, readers) = shop();
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let mut last = 0;
                while last < 60 {
                    let collected = query(&readers, "SELECT count(*), max(id) FROM t").unwrap().1;
                    let [Value::Integer(count), _] = collected.rows[0][..] else { panic!("{:?}", collected.rows) };
                    assert!(count >= last, "reads are monotonic");
                    assert_eq!(count % 3, 0, "operations are atomic");
                    last = count;
                }
            });
        }
        for _ in 0..20 {
            lab.append(sql("shop", &["INSERT INTO t(x) VALUES('d')", "INSERT INTO t(x) VALUES('e'), ('f')"]));
            lab.catch_up(10);
        }
    });
}

/// A read can wait for a connection after it has resolved its name.
#[test]
fn read_under_an_old_name_sees_no_write_to_the_new_one() {
    let (mut lab, readers) = shop();
    let (id, named) = readers.catalogue.existing_origin(&name("shop")).unwrap();
    let select = statement("SELECT * FROM t", vec![]);
    let read = || {
        readers.pool.read(id, &soon(), |connection| {
            connection.named_snapshot(named, |connection, slot| {
                query::run::query(connection, &select, slot, None, &mut CollectedRows::default())
            })
        })
    };
    read().unwrap();
    lab.one(crate::tests::rename("shop", "store"));
    results(&lab.one(sql("store", &["INSERT INTO t(x) VALUES('secret')"])));
    assert_eq!(read().unwrap_err().code, Code::DatabaseNotFound);
    readers.queries.query(&name("store"), &select, &soon(), None, &mut CollectedRows::default()).unwrap();
}

#[test]
fn loading_a_schema_is_charged_and_can_be_cancelled() {
    let (mut lab, readers) = shop();
    let views: Vec<String> = (0..1_000).map(|n| format!("CREATE VIEW v{n} AS SELECT 1")).collect();
    results(&lab.one(sql("shop", &views.iter().map(String::as_str).collect::<Vec<_>>())));
    let id = readers.catalogue.existing(&name("shop")).unwrap();
    let expired = CancelToken::until(Instant::now());
    assert_eq!(readers.pool.read(id, &expired, |_| Ok(())).unwrap_err().code, Code::RequestTimeout);
    assert!(readers.pool.take_idle(id).is_none() && readers.pool.take_suspect().is_none());
    let token = soon();
    readers.pool.read(id, &token, |_| Ok(())).unwrap();
    assert!(readers.pool.take_idle(id).is_some() && !token.account.used().is_zero());
}

#[test]
fn idle_connections_keep_few_copies_of_a_large_schema() {
    const COPIES: usize = 8;
    let (mut lab, readers) = shop();
    // Loaded, they take more than 20 MB.
    let views: Vec<_> =
        (0..250).map(|n| format!("CREATE VIEW v{n} AS SELECT 1 IN ({}1)", "1,".repeat(2_000))).collect();
    results(&lab.one(sql("shop", &views.iter().map(String::as_str).collect::<Vec<_>>())));
    let id = readers.catalogue.existing(&name("shop")).unwrap();
    let token = soon().charged_to(CpuAccount::new(d3b::Client::Proxy));
    let loaded = Barrier::new(COPIES);
    std::thread::scope(|scope| {
        for _ in 0..COPIES {
            scope.spawn(|| readers.pool.read(id, &token, |_| Ok(loaded.wait())).unwrap());
        }
    });
    let idle = std::iter::from_fn(|| readers.pool.take_idle(id)).count();
    assert!((2..COPIES).contains(&idle), "{idle}");
}
