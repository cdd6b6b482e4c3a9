//! An upload that d3b alters or refuses gets a message with the real cause.

use d3b::Code;
use d3b::api::DatabaseChange;
use d3b_tests::sample::{SHOP, database_bytes};
use d3b_tests::{Cluster, ClusterOptions};
use rusqlite::Connection;
use rusqlite::functions::FunctionFlags;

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
        (application_file("CREATE VIRTUAL TABLE pages USING dbstat"), "dbstat, which cannot be replicated"),
        (application_file(fork), "cannot parse the schema"),
        ([database_bytes(SHOP), b"\n".to_vec()].concat(), "ends with a partial page"),
        ([0x1f, 0x8b].repeat(100), "it is compressed"),
    ] {
        let error = cluster.replica(1).put("/v1/db/x/file", &file).expect_error(Code::NotADatabase);
        assert!(error.detail.contains(expected), "{expected}: {}", error.detail);
    }
}
