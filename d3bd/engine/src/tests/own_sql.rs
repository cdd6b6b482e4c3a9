//! Audits the SQL that SQLite runs internally during a user statement, and the SQL functions that it calls indirectly.
//! They must be as deterministic as the statement itself.

use std::collections::BTreeMap;

use super::*;

/// The SQLite functions that [`own_sql`] finds, each with a digest, grouped by the reason why they cannot make replicas
/// diverge.
const REVIEWED: &str = include_str!("own_sql.txt");

/// Calls that prepare SQL, invoke an SQL function, or read randomness or the clock.
const CALLS: &[&str] = &[
    "sqlite3NestedParse(",
    "sqlite3RunParser(",
    "sqlite3LockAndPrepare(",
    "sqlite3Reprepare(",
    "sqlite3_exec(",
    "sqlite3_get_table(",
    "sqlite3_prepare(",
    "sqlite3_prepare_v2(",
    "sqlite3_prepare_v3(",
    "OP_SqlExec,",
    "->xSFunc(",
    "->xSFunc)(",
    "sqlite3_randomness(",
    "sqlite3OsCurrentTimeInt64(",
    "sqlite3StmtCurrentTime(",
];

/// Prefixes of string literals that contain SQL.
const VERBS: &[&str] = &[
    "\"ALTER ",
    "\"ANALYZE ",
    "\"ATTACH ",
    "\"CREATE ",
    "\"DELETE ",
    "\"DROP ",
    "\"INSERT ",
    "\"PRAGMA ",
    "\"REPLACE ",
    "\"SELECT ",
    "\"SELECT*",
    "\"UPDATE ",
];

/// SQLite source files that are not compiled in, and the options that would enable them.
const ABSENT: &[(&str, &str)] = &[
    ("carray.c", "ENABLE_CARRAY"),
    ("os_win.c", "OS_WIN"),
    ("sqlite3rbu.c", "ENABLE_RBU"),
    ("sqlite3session.c", "ENABLE_SESSION"),
    ("stmt.c", "ENABLE_STMTVTAB"),
    ("treeview.c", "DEBUG"),
    ("vdbevtab.c", "ENABLE_BYTECODE_VTAB"),
];

/// Finds the SQLite functions that contain SQL or one of the [`CALLS`], each with its lines that contain a string or
/// such a call.
fn own_sql(source: &str) -> BTreeMap<&str, String> {
    let mut found: BTreeMap<&str, (bool, String)> = BTreeMap::new();
    let mut file = "";
    let mut function = "";
    let mut in_comment = false;
    for line in source.lines() {
        if line.starts_with("/****") {
            let name = ["Begin file ", "left off in "].iter().find_map(|mark| line.split_once(mark));
            file = name.and_then(|(_, rest)| rest.split(' ').next()).unwrap_or(file);
        }
        let mut code = String::new();
        let mut rest = line;
        while let Some((before, after)) = rest.split_once(if in_comment { "*/" } else { "/*" }) {
            if !in_comment {
                code += before;
            }
            // A comment marker inside a string does not start a comment.
            in_comment = !in_comment && code.matches('"').count().is_multiple_of(2);
            rest = after;
        }
        if !in_comment {
            code += rest;
        }
        if line.starts_with(|c: char| c.is_ascii_alphabetic()) {
            // A function header or a declaration.
            if let Some((head, _)) = line.split_once('(') {
                function = head.rsplit(|c: char| !(c.is_alphanumeric() || c == '_')).next().unwrap_or(function);
            }
            continue;
        }
        let runs = CALLS.iter().chain(VERBS).any(|known| code.contains(known));
        if (runs || code.contains('"')) && !code.starts_with('#') && !ABSENT.iter().any(|(absent, _)| *absent == file) {
            let (listed, lines) = found.entry(function).or_default();
            *listed |= runs;
            *lines += code.trim();
        }
    }
    found.into_iter().filter(|(_, (listed, _))| *listed).map(|(function, (_, lines))| (function, lines)).collect()
}

#[test]
fn all_internal_sql_was_reviewed() {
    let options = rusqlite::Connection::open_in_memory().unwrap();
    for (file, option) in ABSENT {
        let used = options.query_row("SELECT sqlite_compileoption_used(?)", [option], |row| row.get::<_, bool>(0));
        assert!(!used.unwrap(), "{file} is compiled");
    }
    let source = fs::read(d3b_sqlite_sys::SOURCE_PATH).unwrap();
    let source = String::from_utf8_lossy(&source);
    let found: BTreeMap<String, String> = own_sql(&source)
        .into_iter()
        .map(|(function, lines)| (function.to_owned(), Digest::of(lines.as_bytes()).to_string()[..8].to_owned()))
        .collect();
    let reviewed: BTreeMap<String, String> = REVIEWED
        .lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| line.split_once(' '))
        .map(|(function, digest)| (function.to_owned(), digest.to_owned()))
        .collect();
    let new: Vec<_> = found.iter().filter(|(function, digest)| reviewed.get(*function) != Some(digest)).collect();
    let gone: Vec<_> = reviewed.keys().filter(|function| !found.contains_key(*function)).collect();
    assert!(
        new.is_empty() && gone.is_empty(),
        "SQLite has changed. Check that these functions cannot make replicas diverge, then record them in \
         own_sql.txt:\n{}\nThese no longer contain SQL: {gone:?}",
        new.iter().map(|(function, digest)| format!("{function} {digest}\n")).collect::<String>()
    );
}

#[test]
fn alter_table_validates_existing_rows() {
    let mut lab = Lab::with_database("shop");
    let schema = ["CREATE TABLE t(a INT)", "CREATE TABLE s(a INT) STRICT"];
    results(&lab.one(sql("shop", &schema)));
    results(&lab.one(sql("shop", &["INSERT INTO t VALUES(1)", "INSERT INTO s VALUES(1)"])));
    for text in [
        "ALTER TABLE t ADD COLUMN b INT CHECK(b > 0)",
        "ALTER TABLE t ADD COLUMN c AS (a + 1) NOT NULL",
        "ALTER TABLE s ADD COLUMN b INT",
    ] {
        results(&lab.one(sql("shop", &[text])));
    }
    for text in [
        "ALTER TABLE t ADD COLUMN d INT DEFAULT 0 CHECK(d > 0)",
        "ALTER TABLE t ADD COLUMN d AS (nullif(a, 1)) NOT NULL",
        "ALTER TABLE s ADD COLUMN d INT DEFAULT 'x'",
    ] {
        check_code(&lab.one(sql("shop", &[text])), Code::SqlError);
    }
    // Only SQLite itself may run this pragma, and only during ALTER TABLE.
    for text in
        ["PRAGMA quick_check", "PRAGMA quick_check(t)", "INSERT INTO t(a) SELECT 1 FROM pragma_quick_check('t')"]
    {
        check_code(&lab.one(sql("shop", &[text])), Code::StatementDenied);
    }
}

#[test]
fn alter_table_is_subject_to_work_limit() {
    let mut lab = Lab::with_database("shop");
    let rows = "INSERT INTO t WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 2000) SELECT i FROM n";
    results(&lab.one(sql("shop", &["CREATE TABLE t(a)", rows])));
    let check = "CHECK(length(hex(zeroblob(500000 + a))) > 0)";
    for text in [format!("ALTER TABLE t ADD COLUMN b {check}"), format!("ALTER TABLE t ADD {check}")] {
        check_code(&lab.one(sql("shop", &[&text])), Code::TooLarge);
    }
}

/// The authorizer does not see functions in the constraints of an uploaded file.
#[test]
fn uploaded_constraints_cannot_depend_on_the_replica() {
    let mut lab = Lab::new();
    let schema = "CREATE TABLE t(a, CHECK(fts5_source_id() <> a)); CREATE INDEX i ON t(a); CREATE TABLE r(a CHECK(random() <> a));
        INSERT INTO t VALUES(1), (7), (8), (9); ANALYZE";
    let file = lab.blob(&database_file(schema));
    catalogue_result(&lab.one(upload("shop", Some(file), InsertMode::CreateOnly)));
    let rejection = rejected(&lab.one(sql("shop", &["INSERT INTO t VALUES(1)"])));
    assert!(rejection.detail.contains("differs between replicas"), "{rejection:?}");
    // While planning this, SQLite uses the implementation of sqlite_version() as a placeholder for ifnull().
    results(&lab.one(sql("shop", &["INSERT INTO r SELECT a FROM t WHERE a > ifnull(NULL, 5)"])));
    assert_eq!(lab.value("shop", "SELECT count(*) FROM r"), Value::Integer(3));
}

#[test]
fn rtree_that_cannot_prepare_its_statements_rejects_writes() {
    let mut lab = Lab::new();
    let schema = "CREATE VIRTUAL TABLE r USING rtree(id, a, b, +c); CREATE TABLE t(a); DROP TABLE r_parent";
    let file = lab.blob(&database_file(schema));
    catalogue_result(&lab.one(upload("shop", Some(file), InsertMode::CreateOnly)));
    rejected(&lab.one(sql("shop", &["INSERT INTO r(a, b) VALUES(1, 2)"])));
    results(&lab.one(sql("shop", &["INSERT INTO t VALUES(1)"])));
}

#[test]
fn readers_load_a_schema_that_misuses_their_own_functions() {
    let mut lab = Lab::new();
    let schema = "CREATE TABLE u(a, b AS (abs(a))); CREATE TABLE t(a); PRAGMA writable_schema = ON;
        UPDATE sqlite_schema SET sql = 'CREATE TABLE u(a, b AS (d3b_instant(a, 1)))' WHERE name = 'u'";
    let file = lab.blob(&database_file(schema));
    catalogue_result(&lab.one(upload("shop", Some(file), InsertMode::CreateOnly)));
    for table in ["x", "y"] {
        results(&lab.one(sql("shop", &[&format!("CREATE TABLE {table}(a)")])));
        assert_eq!(lab.value("shop", "SELECT count(*) FROM t"), Value::Integer(0));
    }
}
