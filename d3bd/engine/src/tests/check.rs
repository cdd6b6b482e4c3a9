//! Tests of upload validation.

use std::fs;
use std::time::Instant;

use d3b::Code;

use super::{check_upload, database_file, soon};
use crate::CheckError;
use crate::reader::CancelToken;

#[track_caller]
fn check_rejected(bytes: &[u8], reason: &str) {
    let directory = tempfile::TempDir::new().unwrap();
    let path = directory.path().join("an upload?.sqlite3");
    fs::write(&path, bytes).unwrap();
    let rejection = check_upload(&path, &soon()).unwrap_err().into_rejection();
    assert_eq!(rejection.code, Code::NotADatabase);
    assert!(rejection.detail.contains(reason), "{}", rejection.detail);
    assert_eq!(fs::read(&path).unwrap(), bytes, "the file is unchanged");
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1, "no sidecar files are left");
}

#[test]
fn uploads_are_checked() {
    let intact = database_file("CREATE TABLE t(x); INSERT INTO t VALUES('one'), ('two'); CREATE INDEX i ON t(x);");
    let directory = tempfile::TempDir::new().unwrap();
    for bytes in [
        intact.clone(),
        database_file("PRAGMA journal_mode=WAL; CREATE TABLE t(x);"),
        database_file("PRAGMA page_size=65536; PRAGMA encoding='UTF-16'; CREATE TABLE t(rowid, oid, _rowid_);"),
        database_file("CREATE VIRTUAL TABLE f USING fts5(x); INSERT INTO f VALUES('y');"),
        database_file(
            "CREATE TABLE t(x); CREATE VIRTUAL TABLE f USING fts4(content='t', x); INSERT INTO t VALUES('late');",
        ),
        database_file(
            "CREATE TABLE t(x); INSERT INTO t VALUES(-1); ALTER TABLE t ADD COLUMN y DEFAULT 1; \
                       PRAGMA ignore_check_constraints=ON; CREATE TABLE c(x CHECK(x > 0)); INSERT INTO c SELECT x FROM t",
        ),
        database_file("CREATE TABLE w(a PRIMARY KEY) WITHOUT ROWID; INSERT INTO w VALUES(9223372036854775807);"),
    ] {
        let path = directory.path().join("db");
        fs::write(&path, &bytes).unwrap();
        check_upload(&path, &soon()).unwrap();
        assert_eq!(fs::read(&path).unwrap(), bytes);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
    check_rejected(b"", "0 bytes");
    check_rejected(&intact[..50], "50 bytes");
    check_rejected(&[b'x'; 4096], "not a SQLite database");
    check_rejected(&intact[..intact.len() - 4096], "truncated");
    check_rejected(&intact[..intact.len() - 1], "truncated");
    let mut corrupt = intact.clone();
    corrupt[4096..8192].fill(0xa5);
    check_rejected(&corrupt, "corrupt");
    let mut page_size = intact.clone();
    page_size[16] = 0x11;
    check_rejected(&page_size, "page size");
    check_rejected(&database_file("PRAGMA writable_schema=ON; CREATE TABLE sqlite_d3b_state(x)"), "sqlite_d3b_state");
    check_rejected(&database_file("PRAGMA writable_schema=ON; CREATE VIEW SQLITE_D3B_v AS SELECT 1"), "SQLITE_D3B_v");
}

#[test]
fn rejects_index_that_does_not_match_its_table() {
    // The index is hidden from the schema while a row is inserted.
    let file = database_file(
        "CREATE TABLE t(x); INSERT INTO t VALUES('a'); CREATE INDEX by_x ON t(x);
         CREATE TABLE aside AS SELECT * FROM sqlite_schema WHERE name = 'by_x';
         PRAGMA writable_schema=ON; DELETE FROM sqlite_schema WHERE name = 'by_x'; PRAGMA writable_schema=RESET;
         INSERT INTO t VALUES('b');
         PRAGMA writable_schema=ON; INSERT INTO sqlite_schema SELECT * FROM aside; PRAGMA writable_schema=RESET;",
    );
    check_rejected(&file, "index by_x");
}

/// libsql's `ALTER COLUMN` edits the definition and leaves the rows. `tests/compat/corpus` has files that it wrote.
#[test]
fn rejects_values_of_another_type_only_where_lookups_miss_them() {
    let retyped = |schema: &str| {
        let edit = "PRAGMA writable_schema=ON; UPDATE sqlite_schema SET sql = replace(sql, 'TEXT', 'INT')";
        database_file(&format!("{schema}; INSERT INTO t VALUES('10', 1), ('9', 2); {edit}"))
    };
    for schema in [
        "CREATE TABLE t(k TEXT PRIMARY KEY, v) WITHOUT ROWID",
        "CREATE TABLE t(k TEXT UNIQUE, v INT) STRICT",
        "CREATE TABLE t(k TEXT, v); CREATE INDEX i ON t(v + 1, K) WHERE v",
    ] {
        check_rejected(&retyped(schema), "indexed column t.k");
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    let schema = "PRAGMA ignore_check_constraints=ON; CREATE TABLE t(k TEXT, v TEXT, CHECK(v + 0 < 2))";
    fs::write(&file, retyped(schema)).unwrap();
    let scratch = tempfile::NamedTempFile::new().unwrap();
    let notices = crate::check_upload(file.path(), scratch.path(), &soon()).unwrap().notices.join("\n");
    assert!(["column t.k has", "column t.v has", "CHECK"].iter().all(|it| notices.contains(it)), "{notices}");
}

#[test]
fn rejects_finding_that_is_not_known_to_be_harmless() {
    let sql = "CREATE VIRTUAL TABLE r USING rtree(a, b, c); INSERT INTO r VALUES(1, 2, 3); DELETE FROM r_rowid";
    check_rejected(&database_file(sql), "fails the integrity check: In RTree main.r");
}

#[test]
fn upload_check_can_be_cancelled() {
    let rows = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 20000) SELECT i FROM n";
    let file = database_file(&format!("CREATE TABLE t(x); INSERT INTO t {rows}; CREATE INDEX by_x ON t(x)"));
    let directory = tempfile::TempDir::new().unwrap();
    let path = directory.path().join("db");
    fs::write(&path, file).unwrap();
    check_upload(&path, &soon()).unwrap();
    let error = check_upload(&path, &CancelToken::until(Instant::now())).unwrap_err();
    assert!(matches!(error, CheckError::TimedOut), "{error}");
}

#[test]
fn rejects_hostile_schemas() {
    for schema in [
        "CREATE VIEW v AS SELECT * FROM sqlite_d3b_requests",
        "CREATE TABLE t(x); CREATE TRIGGER g AFTER INSERT ON t BEGIN DELETE FROM sqlite_d3b_state; END",
        "PRAGMA foreign_keys=OFF; CREATE TABLE t(k REFERENCES \"SQLITE_D3B_requests\"(key)); INSERT INTO t VALUES('key 7')",
        "CREATE VIRTUAL TABLE f USING fts5(x, content=sqlite_d3b_media)",
        "PRAGMA encoding='UTF-16'; CREATE VIEW v AS SELECT * FROM sqlite_d3b_requests",
    ] {
        check_rejected(&database_file(schema), "sqlite_d3b_");
    }
    let mut newer = database_file("CREATE TABLE t(x)");
    newer[18] = 3;
    check_rejected(&newer, "newer SQLite");
}

#[test]
fn ordinary_schemas_are_accepted() {
    let directory = tempfile::TempDir::new().unwrap();
    let many: String = (0..3_000).map(|i| format!("CREATE TABLE t{i}(x, y); CREATE INDEX i{i} ON t{i}(x);")).collect();
    for schema in [
        "CREATE VIEW early AS SELECT * FROM nowhere",
        "CREATE TABLE t(x DEFAULT \"text\", y CHECK(y <> \"none\"), z AS (x || y) STORED); INSERT INTO t(y) VALUES('z')",
        "CREATE VIRTUAL TABLE f USING fts4(x); CREATE VIRTUAL TABLE r USING rtree(a, b, c); INSERT INTO r VALUES(1, 2, 3)",
        "CREATE VIRTUAL TABLE f USING fts5(x); CREATE VIRTUAL TABLE w USING fts5vocab(f, row); INSERT INTO f VALUES('y')",
        "PRAGMA auto_vacuum=FULL; CREATE TABLE t(x); INSERT INTO t VALUES(zeroblob(100000)); DELETE FROM t",
        "CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT, x); INSERT INTO t VALUES(NULL, 1); ANALYZE",
        "CREATE TABLE p(id INTEGER PRIMARY KEY); CREATE TABLE c(p REFERENCES p DEFERRABLE INITIALLY DEFERRED); INSERT INTO c VALUES(NULL)",
        &format!("BEGIN; {many} COMMIT"),
    ] {
        let path = directory.path().join("db");
        fs::write(&path, database_file(schema)).unwrap();
        check_upload(&path, &soon()).unwrap_or_else(|rejection| panic!("{:.100}: {rejection}", schema));
    }
}
