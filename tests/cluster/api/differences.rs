//! Keeps `docs/reference/differences-from-sqlite.md` complete: probes d3b and a plain connection to the same SQLite
//! version, and compares the differences with the page's tables.
//!
//! In each table, the code spans of the first column name the probes, and the second column starts with "Error" if d3b
//! rejects them. After a change of behavior, a failure lists the rows to edit.

use std::collections::{BTreeMap, BTreeSet};

use d3b::Code;
use d3b_tests::{Cluster, ClusterOptions, TestReplica, TestResponse};
use rusqlite::Connection;
use rusqlite::types::ValueRef;
use serde_json::{Value, json};

const PAGE: &str = include_str!("../../../docs/reference/differences-from-sqlite.md");

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Difference {
    Result,
    Error,
}

type Differences = BTreeMap<String, Difference>;

/// Statement kinds and features, each with a script whose statements are separated by `;;`. The last one's rows are
/// compared. All of them see `t(a INTEGER PRIMARY KEY, b UNIQUE)` with the rows (1, 'x') and (2, 'y').
const STATEMENTS: &[(&str, &str)] = &[
    (
        "ALTER TABLE",
        "ALTER TABLE t ADD c;; ALTER TABLE t RENAME c TO d;; ALTER TABLE t DROP d;; ALTER TABLE t RENAME TO u",
    ),
    (
        "ANALYZE",
        "ANALYZE;; CREATE TABLE v AS SELECT * FROM pragma_schema_version;; ANALYZE;; \
                 SELECT n.schema_version - v.schema_version FROM pragma_schema_version n, v",
    ),
    ("ATTACH", "ATTACH ':memory:' AS other;; DETACH other"),
    ("BEGIN", "BEGIN;; COMMIT"),
    ("CREATE INDEX", "CREATE INDEX i ON t(lower(b)) WHERE a > 1;; REINDEX;; DROP INDEX i"),
    ("CREATE TABLE", "CREATE TABLE u(a INT PRIMARY KEY, b INT AS (a + 1)) STRICT, WITHOUT ROWID;; DROP TABLE u"),
    ("CREATE TABLE AS", "CREATE TABLE u AS SELECT a, a FROM t"),
    ("CREATE TEMP", "CREATE TEMP TABLE u(a)"),
    (
        "CREATE TRIGGER",
        "CREATE TRIGGER g AFTER DELETE ON t BEGIN UPDATE t SET b = 0; END;; DELETE FROM t WHERE a = 1;; SELECT * FROM t",
    ),
    ("CREATE VIEW", "CREATE VIEW v AS SELECT \"text\", b FROM t;; SELECT * FROM v"),
    ("CREATE VIRTUAL TABLE temp.*", "CREATE VIRTUAL TABLE temp.f USING fts5(a)"),
    ("DELETE", "DELETE FROM t RETURNING *"),
    ("EXPLAIN", "EXPLAIN SELECT 1"),
    ("EXPLAIN QUERY PLAN", "EXPLAIN QUERY PLAN SELECT * FROM t WHERE b = 1"),
    (
        "INSERT",
        "INSERT INTO t(b) VALUES('z'), ('x') ON CONFLICT DO UPDATE SET b = 'w';; SELECT *, changes(), last_insert_rowid() FROM t",
    ),
    (
        "INSERT OR IGNORE",
        "INSERT OR IGNORE INTO t(b) VALUES('z'), ('x');; REPLACE INTO t(b) VALUES('y');; SELECT * FROM t",
    ),
    ("9223372036854775807", "INSERT INTO t VALUES(9223372036854775807, 0)"),
    (
        "PRAGMA optimize",
        "PRAGMA optimize;; CREATE INDEX i ON t(b, a);; CREATE TABLE v AS SELECT * FROM pragma_schema_version;; \
         PRAGMA optimize;; SELECT n.schema_version - v.schema_version FROM pragma_schema_version n, v",
    ),
    ("pragma_optimize", "SELECT * FROM pragma_optimize"),
    ("REFERENCES", "CREATE TABLE c(a REFERENCES t);; INSERT INTO c VALUES(9)"),
    ("SAVEPOINT", "SAVEPOINT s;; ROLLBACK TO s;; RELEASE s"),
    (
        "SELECT",
        "WITH RECURSIVE n(i) AS (VALUES(1) UNION SELECT i + 1 FROM n LIMIT 3) SELECT i, sum(i) OVER (), b FROM n FULL JOIN t ON a = i",
    ),
    ("UPDATE", "UPDATE t SET b = b || o.n FROM (SELECT 1 AS n) AS o RETURNING b"),
    ("VACUUM", "VACUUM"),
    ("VACUUM INTO", "VACUUM INTO ':memory:'"),
    ("rootpage", "SELECT rootpage FROM sqlite_schema"),
    ("sqlite_d3b_*", "CREATE TABLE u(a);; CREATE VIEW v AS SELECT * FROM sqlite_d3b_state"),
    ("sqlite_schema", "SELECT name FROM sqlite_schema ORDER BY 1"),
    (
        "sqlite_sequence",
        "CREATE TABLE u(a INTEGER PRIMARY KEY AUTOINCREMENT);; INSERT INTO sqlite_sequence VALUES('u', 7);; INSERT INTO u VALUES(NULL) RETURNING a",
    ),
    ("sqlite_stat1", "ANALYZE;; DELETE FROM sqlite_stat1"),
    ("*_data", "CREATE VIRTUAL TABLE f USING fts5(a);; DELETE FROM f_data WHERE 0"),
    ("zeroblob(100000000)", "SELECT length(zeroblob(100000000))"),
];

/// All of <https://www.sqlite.org/lang_datefunc.html#modifiers>.
const MODIFIERS: &str = "+1 days,+1 hours,+1 minutes,+1.5 seconds,+1 months,-1 years,+02:00,-00:00:01.5,+0001-02-03,\
    ceiling,floor,start of month,start of year,start of day,weekday 3,unixepoch,julianday,auto,localtime,utc,subsec,subsecond";

fn check_section(heading: &str, found: &Differences) {
    let section = PAGE.split("\n## ").find(|section| section.starts_with(heading)).expect("missing section");
    let mut listed = Differences::new();
    for row in section.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = row.split(" | ").collect();
        let difference = if cells[1].starts_with("Error") { Difference::Error } else { Difference::Result };
        listed.extend(cells[0].split('`').skip(1).step_by(2).map(|name| (name.to_owned(), difference)));
    }
    let unlisted: Vec<_> = found.iter().filter(|(name, it)| listed.get(*name) != Some(it)).collect();
    let obsolete: Vec<_> = listed.keys().filter(|name| !found.contains_key(*name)).collect();
    assert!(unlisted.is_empty() && obsolete.is_empty(), "{heading}: add {unlisted:?}, remove {obsolete:?}");
}

/// A connection with the default settings of SQLite's own build.
fn plain() -> Connection {
    let connection = Connection::open_in_memory().unwrap();
    connection.execute_batch("PRAGMA foreign_keys=OFF").unwrap();
    connection
}

fn plain_rows(connection: &Connection, sql: &str) -> Value {
    let mut statement = connection.prepare(sql).unwrap_or_else(|error| panic!("{sql}: {error}"));
    let width = statement.column_count();
    let value = |value: ValueRef<'_>| match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(number) => json!(number),
        ValueRef::Real(number) => json!(number),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => json!(String::from_utf8_lossy(bytes)),
    };
    let rows = statement.query_map([], |row| Ok((0..width).map(|at| value(row.get_ref_unwrap(at))).collect::<Value>()));
    rows.unwrap().collect::<Result<_, _>>().unwrap_or_else(|error| panic!("{sql}: {error}"))
}

/// Runs statements as a replicated write, which has the strictest rules.
fn write(replica: &TestReplica, db: &str, statements: &[&str]) -> TestResponse {
    let statements = statements.iter().chain(&["DROP TABLE IF EXISTS absent"]);
    let statements: Vec<Value> = statements.map(|sql| json!({"sql": sql})).collect();
    replica.post(&format!("/v1/db/{db}/batch"), &json!({"statements": statements}))
}

/// The statements must be valid in SQLite. Those that d3b rejects are not run there: some would affect the whole process.
fn compare(replica: &TestReplica, db: &str, statements: &[&str]) -> Option<Difference> {
    let response = write(replica, db, statements);
    if response.status != 200 {
        assert!(response.status < 500, "{statements:?}: {}", response.text());
        return Some(Difference::Error);
    }
    let connection = plain();
    let expected = statements.iter().fold(Value::Null, |_, sql| plain_rows(&connection, sql));
    let rows = &response.json::<Value>()["results"][statements.len() - 1]["rows"];
    (rows.as_array().map_or(&[][..], Vec::as_slice) != expected.as_array().unwrap()).then_some(Difference::Result)
}

fn names(rows: &Value) -> BTreeSet<String> {
    rows.as_array().unwrap().iter().map(|row| row[0].as_str().unwrap().to_owned()).collect()
}

fn start() -> Cluster {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create("db");
    cluster
}

#[test]
fn pragmas_are_listed() {
    let cluster = start();
    let mut found = Differences::new();
    for name in names(&plain_rows(&plain(), "PRAGMA pragma_list")) {
        let values: &[&str] = match name.as_str() {
            "encoding" => &["'UTF-8'", "'UTF-16'"],
            "foreign_key_check" | "integrity_check" | "quick_check" => &["sqlite_master"],
            "hard_heap_limit" | "soft_heap_limit" => &["1000000000000"],
            "locking_mode" => &["NORMAL", "EXCLUSIVE"],
            "lock_proxy_file" => continue,
            "page_size" => &["8192"],
            _ => &["0", "1"],
        };
        let get = format!("PRAGMA {name}");
        let set = |value| compare(cluster.replica(1), "db", &[&format!("{get} = {value}"), &get]);
        let difference = values.iter().map(set).fold(compare(cluster.replica(1), "db", &[&get]), Option::max);
        found.extend(difference.map(|difference| (name, difference)));
    }
    check_section("PRAGMAs", &found);
}

#[test]
fn connection_pragmas_of_drivers_are_accepted() {
    let cluster = start();
    let replica = cluster.replica(1);
    let accepted = "journal_mode=WAL synchronous=NORMAL busy_timeout=5000 cache_size=-20000 mmap_size=134217728 \
        foreign_keys=ON temp_store=MEMORY optimize journal_size_limit=67108864 locking_mode=NORMAL encoding='UTF-8' \
        auto_vacuum=INCREMENTAL page_size=4096 query_only=0 trusted_schema=OFF read_uncommitted=1 secure_delete=ON \
        max_page_count=2147483646 recursive_triggers=OFF case_sensitive_like=OFF incremental_vacuum";
    for pragma in accepted.split(' ') {
        replica.run("db", &format!("PRAGMA {pragma}"));
    }
    replica.put("/v1/db/db/file", &d3b_tests::sample::database_bytes("PRAGMA auto_vacuum=2; CREATE TABLE t(a)"));
    for pragma in ["query_only=1", "recursive_triggers=ON", "max_page_count=100", "incremental_vacuum"] {
        replica.try_sql("db", &format!("PRAGMA {pragma}"), json!([])).expect_error(Code::StatementDenied);
    }
}

#[test]
fn functions_modules_and_options_are_listed() {
    let cluster = start();
    let replica = cluster.replica(1);
    let added = |sql: &str| -> Differences {
        let in_plain = names(&plain_rows(&plain(), sql));
        let in_d3b = names(&replica.run("db", sql));
        in_plain.symmetric_difference(&in_d3b).map(|name| (name.clone(), Difference::Result)).collect()
    };
    let is_denied = |sql: &str| {
        let response = write(replica, "db", &[sql]);
        response.status != 200 && response.error().code == Code::StatementDenied
    };

    let mut functions = added("SELECT iif(name GLOB 'd3b_*', 'd3b_*', name) FROM pragma_function_list");
    let calls =
        plain_rows(&plain(), "SELECT name, max(narg, 1 - 2 * (narg >= 0)) FROM pragma_function_list GROUP BY 1");
    for call in calls.as_array().unwrap() {
        let name = call[0].as_str().unwrap();
        let arguments = vec!["NULL"; usize::try_from(call[1].as_u64().unwrap()).unwrap()].join(", ");
        if is_denied(&format!("SELECT \"{name}\"({arguments})")) {
            functions.insert(name.to_owned(), Difference::Error);
        }
    }
    check_section("Functions", &functions);

    let list = "SELECT name FROM pragma_module_list WHERE name NOT GLOB 'pragma_*'";
    let mut modules = added(list);
    for name in names(&plain_rows(&plain(), list)) {
        if is_denied(&format!("CREATE VIRTUAL TABLE v_{name} USING {name}(a)")) {
            modules.insert(name, Difference::Error);
        }
    }
    check_section("Virtual table modules", &modules);

    // Every build reports these.
    let usual =
        "ATOMIC_ COMPILER DEFAULT_ DIRECT_OVERFLOW_READ MALLOC_ MAX_ MUTEX_ SYSTEM_MALLOC TEMP_STORE THREADSAFE HAVE_";
    let is_usual = |option: &str| option != "DEFAULT_FOREIGN_KEYS" && usual.split(' ').any(|it| option.starts_with(it));
    let options = names(&replica.run("db", "PRAGMA compile_options")).into_iter().filter(|option| !is_usual(option));
    check_section("Compile options", &options.map(|option| (option, Difference::Result)).collect());
}

#[test]
fn modifiers_are_listed() {
    let cluster = start();
    let probe = |modifier: &str| {
        let sql = format!("SELECT datetime(2460000.25, '{modifier}'), unixepoch('2024-01-31 12:00', '{modifier}')");
        Some((modifier.to_owned(), compare(cluster.replica(1), "db", &[&sql])?))
    };
    check_section("Date and time modifiers", &MODIFIERS.split(',').filter_map(probe).collect());
}

#[test]
fn statements_are_listed() {
    let cluster = start();
    let mut found = Differences::new();
    for (number, (name, script)) in STATEMENTS.iter().enumerate() {
        let db = format!("db{number}");
        cluster.create(&db);
        let table = ["CREATE TABLE t(a INTEGER PRIMARY KEY, b UNIQUE)", "INSERT INTO t VALUES(1, 'x'), (2, 'y')"];
        let statements: Vec<&str> = table.into_iter().chain(script.split(";;")).collect();
        found.extend(compare(cluster.replica(1), &db, &statements).map(|it| ((*name).to_owned(), it)));
        // A probe that fails everywhere would look like a difference.
        let connection = plain();
        statements.iter().for_each(|sql| drop(plain_rows(&connection, sql)));
    }
    check_section("Statements", &found);
}
