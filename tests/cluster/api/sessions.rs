//! One table of statements, run through every adapter of the session and compared with plain SQLite.

use d3b_tests::Cluster;
use d3b_tests::faults::needs::{Prerequisite, are_met};
use rusqlite::Connection;
use serde_json::{Value, json};

use super::connection_state::{Stream, run_plain};
use crate::cli::shell::{CommandOutput, ctl, one_replica, run};

const SETUP: &str = "PRAGMA foreign_keys = ON; CREATE TABLE p(id INTEGER PRIMARY KEY); INSERT INTO p VALUES(1); \
    CREATE TABLE t(id INTEGER PRIMARY KEY, p REFERENCES p, CHECK(id > 0))";

/// For a case that fails, only the message is compared. Every result has one column.
const CASES: &[&str] = &[
    // Transactions and savepoints.
    "BEGIN IMMEDIATE; INSERT INTO t VALUES(1, 1); SELECT count(*) FROM t; ROLLBACK TRANSACTION; SELECT count(*) FROM t",
    "BEGIN TRANSACTION x; INSERT INTO t VALUES(1, 1); END TRANSACTION x; SELECT count(*) FROM t",
    "SAVEPOINT a; INSERT INTO t VALUES(1, 1); SAVEPOINT \"b c\"; INSERT INTO t VALUES(2, 1); ROLLBACK TO [B C]; \
     RELEASE A; BEGIN; ROLLBACK; SELECT id FROM t",
    "SAVEPOINT a; SAVEPOINT a; INSERT INTO t VALUES(1, 1); RELEASE a; ROLLBACK; SELECT count(*) FROM t",
    "SAVEPOINT a; INSERT INTO t VALUES(1, 1); ROLLBACK TO a; INSERT INTO t VALUES(2, 1); COMMIT; SELECT id FROM t",
    "BEGIN; SAVEPOINT a; INSERT INTO t VALUES(1, 1); RELEASE a; ROLLBACK; SELECT count(*) FROM t",
    "BEGIN; BEGIN",
    "SAVEPOINT a; BEGIN",
    "COMMIT",
    "ROLLBACK",
    "RELEASE a",
    "SAVEPOINT a; RELEASE a; ROLLBACK TO a",
    "SAVEPOINT a; RELEASE b",
    // PRAGMAs.
    "PRAGMA foreign_keys; PRAGMA foreign_keys = OFF; PRAGMA foreign_keys; INSERT INTO t VALUES(1, 7); SELECT p FROM t",
    // In SQLite 3.55, 256 is true: see `getSafetyLevel` in its pragma.c.
    "PRAGMA foreign_keys = 1.0; PRAGMA foreign_keys; PRAGMA foreign_keys = 256; PRAGMA foreign_keys; \
     PRAGMA foreign_keys = +0X1; PRAGMA foreign_keys; PRAGMA foreign_keys = -1; PRAGMA foreign_keys",
    "BEGIN; PRAGMA foreign_keys = OFF; PRAGMA foreign_keys; COMMIT; PRAGMA foreign_keys",
    "PRAGMA defer_foreign_keys = ON; BEGIN; INSERT INTO t VALUES(1, 2); PRAGMA defer_foreign_keys; \
     INSERT INTO p VALUES(2); COMMIT; PRAGMA defer_foreign_keys",
    "PRAGMA defer_foreign_keys = ON; INSERT INTO p VALUES(2); PRAGMA defer_foreign_keys",
    "PRAGMA defer_foreign_keys = ON; SELECT * FROM p; PRAGMA defer_foreign_keys",
    "PRAGMA ignore_check_constraints = 1; INSERT INTO t VALUES(-1, 1); PRAGMA ignore_check_constraints = 0; \
     INSERT INTO t VALUES(-2, 1)",
    "BEGIN; PRAGMA recursive_triggers = 1; ROLLBACK; PRAGMA recursive_triggers; PRAGMA legacy_alter_table",
    "PRAGMA writable_schema = ON; PRAGMA writable_schema; PRAGMA writable_schema = OFF; PRAGMA writable_schema",
    "PRAGMA cache_size = 77; PRAGMA cache_size; PRAGMA synchronous = normal; PRAGMA synchronous",
    "PRAGMA busy_timeout = 1234; PRAGMA busy_timeout",
    // What counts as a write.
    "PRAGMA query_only = ON; PRAGMA query_only; WITH a AS (SELECT 'delete' AS \"update\") SELECT * FROM a; \
     PRAGMA user_version; PRAGMA query_only = OFF; INSERT INTO t VALUES(1, 1)",
    "PRAGMA query_only = ON; WITH a AS (SELECT 5) REPLACE INTO p SELECT * FROM a",
    "PRAGMA query_only = ON; PRAGMA user_version = 3",
    "PRAGMA query_only = ON; SELEC 1",
    "PRAGMA query_only = ON; BEGIN; COMMIT; BEGIN IMMEDIATE; COMMIT",
    // Counters.
    "INSERT INTO p VALUES(5), (6); SELECT last_insert_rowid(); SELECT changes(); \
     WITH a AS (SELECT 0) DELETE FROM p WHERE id IN a; SELECT changes()",
    "CREATE TABLE c(p REFERENCES p ON DELETE CASCADE); INSERT INTO c VALUES(1), (1); DELETE FROM p; \
     SELECT total_changes(); BEGIN; INSERT INTO p VALUES(2); SELECT total_changes(); INSERT INTO p VALUES(3); \
     ROLLBACK; INSERT INTO p VALUES(total_changes()); SELECT id FROM p",
    "PRAGMA ignore_check_constraints = 1; INSERT INTO t VALUES(-1, 1); SELECT id FROM t",
    "PRAGMA query_only = ON; BEGIN; SELECT count(*) FROM p; COMMIT",
    // Flags as tables.
    "PRAGMA foreign_keys = OFF; SELECT * FROM pragma_foreign_keys; PRAGMA recursive_triggers = ON; \
     SELECT * FROM \"PRAGMA_recursive_triggers\"(); PRAGMA foreign_keys = ON; SELECT * FROM pragma_foreign_keys",
    // Temporary objects.
    "BEGIN; CREATE TEMP TABLE u(a); INSERT INTO u VALUES(7); SELECT a FROM u; DROP TABLE u; COMMIT",
    "BEGIN; CREATE TEMP TABLE u(a); INSERT INTO u VALUES(7); SELECT a FROM u; DROP TABLE u; COMMIT; SELECT a FROM u",
    TEMPORARY_TABLE,
    CASE_SENSITIVE_LIKE,
];

const TEMPORARY_TABLE: &str = "CREATE TEMP TABLE p(a); INSERT INTO p VALUES(7); SELECT * FROM p";
const CASE_SENSITIVE_LIKE: &str = "PRAGMA case_sensitive_like = ON; SELECT 'a' LIKE 'A'";

/// The cases that an adapter does not support, with a part of its error message.
type Refusals = &'static [(&'static str, &'static str)];

const SCRIPT_REFUSALS: Refusals = &[(CASE_SENSITIVE_LIKE, "cannot be changed")];
const SHELL_REFUSALS: Refusals = &[(CASE_SENSITIVE_LIKE, "cannot be changed"), (TEMPORARY_TABLE, "temporary")];

/// The values of all rows, or the text that contains the error message.
type Outcome = Result<Vec<String>, String>;

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn run_each(statements: &[&str], mut run: impl FnMut(&str) -> Result<Vec<Value>, String>) -> Outcome {
    let results: Result<Vec<_>, _> = statements.iter().map(|sql| run(sql)).collect();
    Ok(results?.iter().flatten().map(text).collect())
}

fn printed(output: &CommandOutput) -> Outcome {
    let lines = output.out.lines().filter(|line| !line.is_empty());
    if output.code == 0 { Ok(lines.map(str::to_owned).collect()) } else { Err(output.errors.clone()) }
}

/// Runs every case in a new database.
fn compare(refusals: Refusals, client: impl Fn(&Cluster, &str, &[&str]) -> Outcome) {
    let cluster = one_replica();
    let mut differences = Vec::new();
    for (index, case) in CASES.iter().enumerate() {
        let statements: Vec<&str> = SETUP.split("; ").chain(case.split("; ")).collect();
        let plain = Connection::open_in_memory().unwrap();
        let db = format!("case-{index}");
        cluster.create(&db);
        let expected = match refusals.iter().find(|(refused, _)| refused == case) {
            Some((_, message)) => Err((*message).to_owned()),
            None => run_each(&statements, |sql| run_plain(&plain, sql)),
        };
        match (client(&cluster, &db, &statements), expected) {
            (Err(found), Err(expected)) if found.contains(&expected) => {}
            (found, expected) if found == expected => {}
            (found, expected) => differences.push(format!("{case}\n  expected {expected:?}\n  found {found:?}")),
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

fn shell(cluster: &Cluster, db: &str, input: &str) -> Outcome {
    printed(&run(cluster.d3bctl().args(["-o", "csv", "shell", db]), &format!(".headers off\n{input};")))
}

#[test]
fn hrana_behaves_like_sqlite() {
    compare(&[], |cluster, db, statements| {
        let mut stream = Stream::new(cluster, db);
        run_each(statements, |sql| stream.run(sql))
    });
}

#[test]
fn script_behaves_like_sqlite() {
    compare(SCRIPT_REFUSALS, |cluster, db, statements| {
        let url = cluster.replica(1).url(&format!("/v1/db/{db}/script"));
        let response: Value = cluster.http.send("POST", &url, &[], statements.join(";").as_bytes()).json();
        let results = response["results"].as_array().ok_or_else(|| text(&response["detail"]))?;
        Ok(results.iter().flat_map(|result| result["rows"].as_array().unwrap()).map(|row| text(&row[0])).collect())
    });
}

#[test]
fn shell_behaves_like_sqlite_when_it_batches() {
    compare(SHELL_REFUSALS, |cluster, db, statements| shell(cluster, db, &statements.join(";\n")));
}

/// A command makes the shell send what it has read so far.
#[test]
fn shell_behaves_like_sqlite_statement_by_statement() {
    compare(SHELL_REFUSALS, |cluster, db, statements| shell(cluster, db, &statements.join(";\n.headers off\n")));
}

#[test]
fn library_behaves_like_sqlite() {
    if !are_met(&[&[Prerequisite::Program("sqlite3", "sqlite3")]]) {
        return;
    }
    compare(&[], |cluster, db, statements| {
        ctl(cluster, 0, &["link", db, db], "");
        printed(&run(cluster.d3bctl().args(["run", "sqlite3", "-bail", db]), &format!("{};", statements.join(";\n"))))
    });
}

#[test]
fn errors_have_a_reason_and_an_effect() {
    let cluster = one_replica();
    cluster.create_with("shop", "t(id INTEGER PRIMARY KEY)");
    let replica = cluster.replica(1);
    let members = |error: Value| json!([error["reason"], error["name"], error["effect"], error["line"]]);
    let query = |suffix: &str, sql: &str| {
        members(replica.post(&format!("/v1/db/shop/query{suffix}"), &json!({"sql": sql})).json())
    };
    assert_eq!(query("", "SELECT * FROM u"), json!(["no-such-table", "u", "none", null]));
    assert_eq!(query("", "SELECT ?"), json!(["arguments", null, "none", null]));
    assert_eq!(query("", "INSERT OR FAIL INTO t VALUES(1), (1)"), json!([null, null, "kept", null]));
    // A message that the client has chosen says nothing about the cause.
    replica.run("shop", "CREATE TRIGGER g BEFORE DELETE ON t BEGIN SELECT RAISE(ABORT, 'no such table: u'); END");
    assert_eq!(query("", "DELETE FROM t"), json!([null, null, "none", null]));
    let opened: Value = replica.post("/v1/db/shop/transactions", &json!({})).expect(201).json();
    let in_transaction = format!("?transaction={}", text(&opened["transaction"]));
    assert_eq!(query(&in_transaction, "INSERT INTO t VALUES(1)"), json!([null, null, "none", null]));
    assert_eq!(query(&in_transaction, "INSERT OR ROLLBACK INTO t VALUES(1)"), json!([null, null, "rolled-back", null]));
    let script = cluster.http.send("POST", &replica.url("/v1/db/shop/script"), &[], &b"SELECT 1;\n\nSELECT x"[..]);
    assert_eq!(members(script.json()), json!(["no-such-column", "x", "none", 3]));
}

/// Without any PRAGMA, the shell sends writes as single queries.
#[test]
fn shell_counts_changes_of_single_statements() {
    let cluster = one_replica();
    cluster.create_with("shop", "t(x)");
    cluster.replica(1).run("shop", "CREATE TRIGGER g AFTER INSERT ON t BEGIN DELETE FROM t; END");
    let input = "INSERT INTO t VALUES(1);\nINSERT INTO t VALUES(2);\nSELECT total_changes()";
    assert_eq!(shell(&cluster, "shop", input), Ok(vec!["4".to_owned()]));
}

#[test]
fn shell_reads_counters_without_the_write_lock() {
    let cluster = one_replica();
    cluster.create("shop");
    cluster.replica(1).post("/v1/db/shop/transactions", &json!({"mode": "immediate"})).expect(201);
    let output = ctl(&cluster, 0, &["--show-curl", "shell", "shop"], "SELECT changes();");
    assert!(!output.errors.contains("immediate"), "{output:?}");
}

#[test]
fn shell_says_that_temporary_objects_end_with_their_transaction() {
    let cluster = one_replica();
    cluster.create("shop");
    let errors = shell(&cluster, "shop", "BEGIN; CREATE TEMP TABLE u(a); COMMIT; SELECT a FROM u").unwrap_err();
    assert!(errors.contains("after its transaction ends") && errors.contains("no such table: u"), "{errors}");
}
