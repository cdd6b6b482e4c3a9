//! An upload that d3b alters or refuses gets a message with the real cause.

use d3b::Code;
use d3b::api::DatabaseChange;
use d3b_tests::sample::{SHOP, database_bytes};
use d3b_tests::{Cluster, ClusterOptions};
use rusqlite::Connection;
use rusqlite::functions::FunctionFlags;
use serde_json::json;

/// Creates a file in an application whose `lower()` and NOCASE know all letters, and whose `upper()` changes nothing.
fn application_file(sql: &str) -> Vec<u8> {
    let file = tempfile::NamedTempFile::new().unwrap();
    let connection = Connection::open(file.path()).unwrap();
    let flags = FunctionFlags::SQLITE_DETERMINISTIC | FunctionFlags::SQLITE_UTF8;
    connection.create_scalar_function("lower", 1, flags, |call| Ok(call.get::<String>(0)?.to_lowercase())).unwrap();
    for name in ["upper", "json", "title_sort"] {
        connection.create_scalar_function(name, 1, flags, |call| call.get::<String>(0)).unwrap();
    }
    connection.create_collation("NOCASE", |a, b| a.to_lowercase().cmp(&b.to_lowercase())).unwrap();
    let table = "PRAGMA foreign_keys=OFF; CREATE TABLE t(x); INSERT INTO t VALUES('Émile'), ('ébène'), ('a'), ('A');";
    connection.execute_batch(&format!("{table} {sql}")).unwrap();
    std::fs::read(file.path()).unwrap()
}

#[test]
fn changes_and_surprises_are_reported() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let notices = |file: &[u8]| cluster.replica(1).put("/v1/db/x/file", file).json::<DatabaseChange>().notices;
    let harmless = "CREATE INDEX i ON t(length(x)) WHERE x > 'a'; \
                    CREATE TABLE z(at, \"utc\" CHECK(date(at) IN ('local', 'utc'))); \
                    CREATE TABLE g(a CHECK(a > 0), v AS (CAST(a AS TEXT)), s TEXT AS (a + (1)) STORED); INSERT INTO g VALUES(1)";
    for file in [database_bytes(SHOP), application_file(harmless)] {
        assert_eq!(notices(&file), [""; 0]);
    }
    for (sql, expected) in [
        ("CREATE INDEX i ON t(lower(x))", "index i was rebuilt and its entries changed"),
        ("CREATE INDEX i ON t(x) WHERE lower(x) = 'émile'", "index i was rebuilt and its entries changed"),
        ("CREATE TABLE g(x, v AS (1), s AS (lower(x)) STORED); INSERT INTO g SELECT x FROM t", "generated column g.s"),
        ("CREATE TABLE c(x CHECK(upper(x) = x)); INSERT INTO c VALUES('a')", "CHECK constraint failed in c"),
        ("CREATE INDEX i ON t(title_sort(x))", "function title_sort is not available"),
        ("CREATE TABLE p(id PRIMARY KEY); CREATE TABLE c(p REFERENCES p); INSERT INTO c VALUES(1)", "no parent in p"),
        ("CREATE TABLE c(p REFERENCES t(x))", "foreign key mismatch"),
        ("CREATE TABLE d(at DEFAULT (datetime('now', 'localtime')))", "table d uses the 'localtime'"),
        ("CREATE VIEW v AS SELECT DATE(trim(x), \"UTC\") FROM t", "view v uses the 'localtime'"),
        ("CREATE VIEW v AS SELECT time(x, coalesce(x, 'localtime')) FROM t", "view v uses the 'localtime'"),
        ("CREATE VIEW v AS SELECT * FROM pragma_table_info('t')", "view v cannot be used"),
    ] {
        let found = notices(&application_file(sql));
        assert!(found.len() == 1 && found[0].contains(expected), "{sql}: {found:?}");
    }
    let path = cluster.directory().join("people.sqlite3");
    std::fs::write(&path, application_file("CREATE INDEX by_name ON t(lower(x))")).unwrap();
    let output = cluster.d3bctl().args(["upload", "people"]).arg(&path).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && printed.contains("notice: index by_name was rebuilt"), "{printed}");
}

#[test]
fn refusals_name_the_cause() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let fork = "PRAGMA writable_schema=ON; UPDATE sqlite_schema SET sql = sql || ' RANDOM ROWID'";
    for (file, expected) in [
        (application_file("CREATE UNIQUE INDEX i ON t(upper(x))"), "index i cannot be rebuilt"),
        (application_file("CREATE INDEX i ON t(json(x))"), "fails for a stored row: malformed JSON"),
        (application_file("CREATE INDEX i ON t(x COLLATE NOCASE)"), "redefines a built-in collation"),
        (application_file(fork), "cannot parse the schema"),
        ([0x1f, 0x8b].repeat(100), "it is compressed"),
    ] {
        let error = cluster.replica(1).put("/v1/db/x/file", &file).expect_error(Code::NotADatabase);
        assert!(error.detail.contains(expected), "{expected}: {}", error.detail);
    }
}

#[test]
fn irregular_but_intact_files_are_served() {
    let cluster = Cluster::start();
    let mut file = database_bytes(
        "CREATE TABLE hashes(x); INSERT INTO hashes(rowid, x) VALUES(9223372036854775807, 1);
         CREATE TABLE cafQ(id INTEGER PRIMARY KEY AUTOINCREMENT, x UNIQUE DEFAULT 'cafQ');
         INSERT INTO cafQ VALUES(7, 1); DELETE FROM cafQ",
    );
    for at in 3..file.len() {
        if &file[at - 3..=at] == b"cafQ" {
            file[at] = 0xe9;
        }
    }
    file.extend(b"trailing bytes");
    let notices = cluster.replica(1).put("/v1/db/x/file", &file).expect(201).json::<DatabaseChange>().notices;
    assert_eq!(notices, ["the definition of café was not valid UTF-8, and has been converted from Latin-1"]);
    let run = |sql: &str| cluster.replica(2).run("x", sql);
    assert_eq!(run("INSERT INTO café DEFAULT VALUES RETURNING *"), json!([[8, "café"]]));
    run("INSERT INTO hashes VALUES(2), (3)");
    run("UPDATE hashes SET x = x + 1");
    assert_eq!(run("SELECT sum(x) FROM hashes"), json!([[9]]));
    assert_eq!(run("PRAGMA integrity_check"), json!([["ok"]]));
    cluster.assert_same_everywhere();
}

#[test]
fn unusable_objects_can_be_removed() {
    let cluster = Cluster::start();
    let file = application_file(
        "DROP TABLE t; PRAGMA auto_vacuum = FULL; VACUUM;
         CREATE VIRTUAL TABLE pages USING dbstat; CREATE VIRTUAL TABLE f4 USING fts4(x, tokenize=porter);
         CREATE TABLE f5_content(x); CREATE VIRTUAL TABLE f5 USING fts5(x, content=f5_content, tokenize=porter);
         CREATE TABLE gone(x); CREATE VIRTUAL TABLE stale USING fts4(content=gone); DROP TABLE gone;
         CREATE TABLE sorted(k PRIMARY KEY COLLATE RTRIM) WITHOUT ROWID; INSERT INTO sorted VALUES('a');
         CREATE TABLE books(x CHECK(title_sort(x) > '')); CREATE INDEX i ON books(title_sort(x));
         PRAGMA writable_schema = ON;
         UPDATE sqlite_schema SET sql = replace(replace(sql, 'porter', 'mozporter'), 'RTRIM', 'unicase');
         INSERT INTO sqlite_schema VALUES('table', 'v', 'v', 0, 'CREATE VIRTUAL TABLE v USING vec0(a float[8])')",
    );
    let replica = cluster.replica(1);
    let notices = replica.put("/v1/db/x/file", &file).expect(201).json::<DatabaseChange>().notices.join("\n");
    assert!(notices.contains("module dbstat is not") && notices.contains("table stale cannot be used"), "{notices}");
    for sql in ["SELECT * FROM pages", "CREATE TABLE copied AS SELECT pageno FROM pages"] {
        assert_eq!(replica.try_sql("x", sql, json!([])).expect_error(Code::SqlError).detail, "no such module: dbstat");
    }
    for sql in ["DROP TABLE v", "DROP TABLE IF EXISTS main.F4", "DROP TABLE sorted", "DROP INDEX i"] {
        replica.run("x", sql);
    }
    let script = "DROP TABLE pages; DROP TABLE stale; CREATE TEMP TABLE f5(x); DROP TABLE f5; DROP TABLE f5;
                  PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = 'CREATE TABLE books(x)' WHERE name = 'books';
                  INSERT INTO books VALUES(1)";
    cluster.http.send("POST", &replica.url("/v1/db/x/script"), &[], script.as_bytes()).expect(200);
    assert_eq!(replica.run("x", "SELECT name FROM sqlite_schema"), json!([["f5_content"], ["books"]]));
    assert_eq!(replica.run("x", "PRAGMA integrity_check"), json!([["ok"]]));
    cluster.assert_same_everywhere();
}
