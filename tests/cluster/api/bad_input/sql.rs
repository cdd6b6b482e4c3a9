//! Invalid or forbidden statements, and invalid arguments.

use d3b::Code::{self, *};
use serde_json::json;

use super::Case;

fn sql(text: &str, expected: Code) -> Case {
    let name: String = text.chars().take(100).collect();
    Case::new(name, "POST", "/v1/db/shop/query", expected).json(&json!({ "sql": text }))
}

/// A raw body, for JSON that `json!` cannot express.
fn body(name: &str, text: impl Into<Vec<u8>>, expected: Code) -> Case {
    Case::new(name, "POST", "/v1/db/shop/query", expected).header("content-type", "application/json").body(text)
}

fn arguments(sql: &str, args: &str, expected: Code) -> Case {
    let text = format!(r#"{{"sql":"{sql}","args":{args}}}"#);
    let name: String = text.chars().take(100).collect();
    body(&name, text, expected)
}

fn batch(name: &str, statements: serde_json::Value, expected: Code) -> Case {
    Case::new(format!("batch: {name}"), "POST", "/v1/db/shop/batch", expected)
        .json(&json!({ "statements": statements }))
}

pub fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    cases.extend(["", " \n ", ";", "-- nothing but a comment", "/* the same */"].map(|text| sql(text, BadRequest)));
    cases.extend(
        [
            "SELECT 1; SELECT 2",
            "DELETE FROM users; DELETE FROM orders",
            "INSERT INTO users(name) VALUES('x'); -- c\n SELECT 1",
        ]
        .map(|text| sql(text, BadRequest)),
    );
    cases.extend(
        [
            "SELEC 1",
            "SELECT * FROM nowhere",
            "SELECT nothing FROM users",
            "INSERT INTO users VALUES(1)",
            "SELECT readfile('x')",
            "SELECT 'open",
            "UPDATE spending SET total = 0",
        ]
        .map(|text| sql(text, SqlError)),
    );
    cases.extend(
        [
            "ATTACH 'x.db' AS x",
            "DETACH main",
            "PRAGMA writable_schema = 1",
            "PRAGMA foreign_keys = OFF",
            "PRAGMA temp_store_directory = 'x'",
            "VACUUM INTO 'x.db'",
            "BEGIN",
            "BEGIN IMMEDIATE",
            "COMMIT",
            "ROLLBACK",
            "SAVEPOINT s",
            "RELEASE s",
            "CREATE TEMP TABLE t(n)",
            "CREATE TEMPORARY VIEW v AS SELECT 1",
            "CREATE TABLE temp.t(n)",
            "SELECT * FROM sqlite_d3b_requests",
            "SELECT count(*) FROM sqlite_d3b_state",
            "INSERT INTO sqlite_d3b_media SELECT * FROM sqlite_d3b_media",
            "UPDATE sqlite_d3b_state SET slot = 0",
            "DELETE FROM sqlite_d3b_requests",
            "DROP TABLE sqlite_d3b_state",
            "CREATE TABLE sqlite_d3b_more(n)",
            "CREATE TABLE SQLITE_D3B_More(n)",
            "ALTER TABLE users RENAME TO sqlite_d3b_users",
            "CREATE INDEX i ON sqlite_d3b_requests(slot)",
            "CREATE VIEW v AS SELECT * FROM sqlite_d3b_requests",
            "INSERT INTO users(name) VALUES(fts5_source_id())",
        ]
        .map(|text| sql(text, StatementDenied)),
    );
    cases.push(sql("SELECT load_extension('x')", StatementDenied));
    // SQLite rejects this one itself, and its error is passed through.
    cases.push(sql("UPDATE sqlite_schema SET sql = ''", SqlError));
    cases.extend(
        [
            "INSERT INTO users(id, name) VALUES(9223372036854775807, 'last')",
            "INSERT INTO users(name) VALUES('Ann')",
            "INSERT INTO users(name) VALUES(NULL)",
            "INSERT INTO users(id, name) VALUES(1, 'x')",
            "INSERT INTO users(id, name) VALUES('one', 'x')",
            "INSERT INTO orders(user, total) VALUES(99, 1)",
            "DELETE FROM users WHERE id = 1",
            "INSERT INTO orders(user, total) VALUES(1, 0)",
            "INSERT OR ROLLBACK INTO users(name) VALUES('Ann')",
            "INSERT OR FAIL INTO users(name) VALUES('Ann'), ('new')",
            "INSERT OR ABORT INTO users(name) VALUES('new'), ('Ann')",
        ]
        .map(|text| sql(text, Constraint)),
    );
    cases.push(sql(&format!("SELECT '{}'", "x".repeat(4 << 20)), TooLarge));
    cases.extend([
        arguments("SELECT ?", "[]", BadRequest),
        arguments("SELECT ?, ?", "[1]", BadRequest),
        arguments("SELECT ?", "[1,2]", BadRequest),
        arguments("SELECT 1", "[1]", BadRequest),
        arguments("SELECT :a", "{\":b\":1}", BadRequest),
        arguments("SELECT :a", "{}", BadRequest),
        arguments("SELECT :a", "{\":a\":1,\":b\":2}", BadRequest),
        arguments("SELECT :a", "{\"a\":1}", BadRequest),
        arguments("SELECT :a", "{\":a\":1,\":a\":2}", BadRequest),
        arguments("INSERT INTO users(name) VALUES(?)", "[]", BadRequest),
        arguments("INSERT INTO users(name) VALUES(?)", "[\\\"x\\\",1]", BadRequest),
        arguments("INSERT INTO users(name) VALUES(:n)", "{\":m\":1}", BadRequest),
        arguments("SELECT ?", "7", BadRequest),
        arguments("SELECT ?", "\"[1]\"", BadRequest),
        arguments("SELECT ?", "[[1]]", BadRequest),
        arguments("SELECT ?", "[{\"a\":1}]", BadRequest),
        arguments("SELECT ?", "[{\"$blob\":\"?\"}]", BadRequest),
        arguments("SELECT ?", "[{\"$real\":\"nan\"}]", BadRequest),
        arguments("SELECT ?", "[NaN]", BadRequest),
        arguments("SELECT ?", "[Infinity]", BadRequest),
        arguments("SELECT ?", "[1e999]", BadRequest),
        arguments("SELECT ?", "[9223372036854775808]", BadRequest),
        arguments("SELECT ?", "[-9223372036854775809]", BadRequest),
        arguments("SELECT ?", "[\\ud800]", BadRequest),
        arguments("SELECT ?", &format!("[{}{}]", "[".repeat(1_000), "]".repeat(1_000)), BadRequest),
        arguments("SELECT ?", &format!("[{}1{}]", "{\"a\":".repeat(1_000), "}".repeat(1_000)), BadRequest),
    ]);
    cases.extend([
        body("empty body", "", BadRequest),
        body("body is not JSON", "SELECT 1", BadRequest),
        body("truncated body", r#"{"sql":"SELECT 1""#, BadRequest),
        body("trailing data after the body", r#"{"sql":"SELECT 1"} {}"#, BadRequest),
        body("body is an array", r#"["SELECT 1"]"#, BadRequest),
        body("missing sql field", r#"{"args":[]}"#, BadRequest),
        body("unknown field", r#"{"sql":"SELECT 1","arg":[]}"#, BadRequest),
        body("duplicate field", r#"{"sql":"SELECT 1","sql":"SELECT 2"}"#, BadRequest),
        body("sql is a number", r#"{"sql":1}"#, BadRequest),
        body("body is not UTF-8", b"{\"sql\":\"SELECT '\xff'\"}".to_vec(), BadRequest),
        body("argument is not UTF-8", b"{\"sql\":\"SELECT ?\",\"args\":[\"\xc3\"]}".to_vec(), BadRequest),
        body("SQL with a NUL", r#"{"sql":"SELECT 1\u0000; DELETE FROM users"}"#, BadRequest),
        body("body too large", vec![b' '; (8 << 20) + 1], TooLarge),
        body("deeply nested body", "[".repeat(1_000), BadRequest),
    ]);
    cases.extend([
        batch("no statements", json!([]), BadRequest),
        batch(
            "second statement is invalid",
            json!([{"sql": "DELETE FROM orders"}, {"sql": "DELETE FROM nowhere"}]),
            SqlError,
        ),
        batch(
            "second statement violates a constraint",
            json!([{"sql": "DELETE FROM orders"}, {"sql": "INSERT INTO users(name) VALUES('Ann')"}]),
            Constraint,
        ),
        batch(
            "second statement rolls back",
            json!([{"sql": "DELETE FROM orders"}, {"sql": "INSERT OR ROLLBACK INTO users(name) VALUES('Ann')"}]),
            Constraint,
        ),
        batch("second statement commits", json!([{"sql": "DELETE FROM orders"}, {"sql": "COMMIT"}]), StatementDenied),
        batch(
            "unmet expectation",
            json!([{"sql": "DELETE FROM orders", "expect": {"rows_affected": 1}}]),
            ExpectationFailed,
        ),
        batch(
            "unmet row count expectation",
            json!([{"sql": "DELETE FROM orders"}, {"sql": "SELECT * FROM users", "expect": {"rows_returned": 4}}]),
            ExpectationFailed,
        ),
        batch("unknown expectation", json!([{"sql": "SELECT 1", "expect": {"rows": 1}}]), BadRequest),
        batch(
            "two expectations",
            json!([{"sql": "SELECT 1", "expect": {"rows_affected": 0, "rows_returned": 1}}]),
            BadRequest,
        ),
        batch("wrong arguments", json!([{"sql": "DELETE FROM orders"}, {"sql": "SELECT ?", "args": []}]), BadRequest),
        batch("two statements in one string", json!([{"sql": "DELETE FROM orders; DELETE FROM users"}]), BadRequest),
        batch("200,001 statements", json!(vec![json!({"sql": ""}); 200_001]), TooLarge),
        Case::new("batch: statements is not an array", "POST", "/v1/db/shop/batch", BadRequest)
            .json(&json!({"statements": {}})),
        Case::new("batch in a database that does not exist", "POST", "/v1/db/nowhere/batch", DatabaseNotFound)
            .json(&json!({"statements": [{"sql": "SELECT 1"}]})),
        Case::new("query of a database that does not exist", "POST", "/v1/db/nowhere/query", DatabaseNotFound)
            .json(&json!({"sql": "SELECT 1"})),
        Case::new("write to a database that does not exist", "POST", "/v1/db/nowhere/query", DatabaseNotFound)
            .json(&json!({"sql": "CREATE TABLE t(n)"})),
        Case::new("write to the catalogue", "POST", "/v1/db/schemas/query", StatementDenied)
            .json(&json!({"sql": "DELETE FROM tables"})),
        Case::new("batch on the catalogue", "POST", "/v1/db/schemas/batch", StatementDenied)
            .json(&json!({"statements": [{"sql": "INSERT INTO tables(owner, name, fileid) VALUES('me', 'x', 'x')"}]})),
        Case::new("write by GET", "GET", "/v1/db/shop/query?sql=DELETE+FROM+orders", MethodNotAllowed),
        Case::new("GET without sql", "GET", "/v1/db/shop/query", BadRequest),
        Case::new("GET with args that are not JSON", "GET", "/v1/db/shop/query?sql=SELECT+?&args=1,2", BadRequest),
    ]);
    cases
}
