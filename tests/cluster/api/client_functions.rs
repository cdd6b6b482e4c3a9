//! User-defined functions and `PRAGMA case_sensitive_like` on Hrana streams.

use d3b::functions::{CallOutcome, CallResult, CallValue, MissingResults, RESULTS_MISSING};
use d3b_tests::{Cluster, ClusterOptions};
use serde_json::{Value, json};

/// A stream that sends each request to the next replica. `add_up` sums, `next` counts its calls, and `padding` returns
/// text of the given length. The other functions double a number, and fail for 13.
struct Client<'c> {
    cluster: &'c Cluster,
    baton: Value,
    sent: usize,
    counter: i64,
}

impl Client<'_> {
    /// Returns the first value or the error message, and the number of rounds.
    fn try_run(&mut self, sql: &str) -> (Result<String, String>, usize) {
        let declared = json!([
            {"name": "twice", "arity": 1, "deterministic": true},
            {"name": "abs", "arity": 1, "deterministic": true},
            {"name": "add_up", "arity": 1, "aggregate": true, "deterministic": true},
            {"name": "next", "arity": 0},
            {"name": "sha256", "arity": 1, "deterministic": true},
            {"name": "padding", "arity": 1, "deterministic": true},
            {"name": "sign", "arity": 1},
            {"name": "likely", "arity": -1},
            {"name": "unlikely", "arity": 1},
            {"name": "likelihood", "arity": 2},
        ]);
        let mut results = Vec::new();
        let mut context = None;
        for round in 1..=20 {
            self.sent += 1;
            let ids = self.cluster.ids();
            let stmt = json!({"sql": sql, "functions": {"declared": declared, "results": results, "context": context}});
            let body = json!({"baton": self.baton, "requests": [{"type": "execute", "stmt": stmt}]});
            let replica = self.cluster.replica(ids[self.sent % ids.len()]);
            let response: Value = replica.post("/v1/db/shop/v3/pipeline", &body).expect(200).json();
            self.baton = response["baton"].clone();
            let result = &response["results"][0];
            if result["error"]["code"] != RESULTS_MISSING {
                let value = result["response"]["result"]["rows"][0][0]["value"].as_str().unwrap_or_default();
                let error = result["error"]["message"].as_str().map(str::to_owned);
                return (error.map_or(Ok(value.to_owned()), Err), round);
            }
            let missing: MissingResults = serde_json::from_value(result["error"].clone()).unwrap();
            context = Some(missing.context);
            for call in missing.calls {
                let integer = |it: &CallValue| if let d3b::Value::Integer(integer) = it.0 { integer } else { 0 };
                let sum: i64 = call.rows.iter().flatten().map(integer).sum();
                let value = |integer| CallOutcome::Value(CallValue(d3b::Value::Integer(integer)));
                self.counter += i64::from(call.function == 3);
                let outcome = match call.function {
                    2 => value(sum),
                    3 => value(self.counter),
                    5 => CallOutcome::Value(CallValue(d3b::Value::Text(" ".repeat(sum as usize)))),
                    _ if sum == 13 => CallOutcome::Error { message: "unlucky".to_owned(), code: 11 },
                    _ => value(2 * sum),
                };
                results.push(CallResult { call: call.id, outcome });
            }
        }
        panic!("too many rounds: {sql}");
    }

    #[track_caller]
    fn check(&mut self, sql: &str, expected: &str, rounds_max: usize) {
        let (result, rounds) = self.try_run(sql);
        assert_eq!(result.as_deref(), Ok(expected), "{sql}");
        assert!(rounds <= rounds_max, "{sql}: {rounds} rounds");
    }

    #[track_caller]
    fn fails(&mut self, sql: &str, expected: &str) {
        let error = self.try_run(sql).0.expect_err(sql);
        assert!(error.contains(expected), "{sql}: {error}");
    }
}

fn fill(cluster: &Cluster, rows: u32) -> Client<'_> {
    cluster.create_with("shop", "t(x NOT NULL UNIQUE)");
    let series = format!("WITH c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c LIMIT {rows})");
    cluster.replica(1).run("shop", &format!("{series} INSERT INTO t SELECT 1000000 + x FROM c"));
    Client { cluster, baton: Value::Null, sent: 0, counter: 0 }
}

#[test]
fn functions_work_in_reads_writes_and_transactions() {
    let cluster = Cluster::with(ClusterOptions::replicas(3));
    let mut client = fill(&cluster, 100);
    client.check("SELECT add_up(twice(twice(x) + 100)) FROM t", "400040200", 4);
    client.check(
        "SELECT group_concat(s) FROM (SELECT add_up(rowid) OVER (ROWS 1 PRECEDING) s FROM t LIMIT 3)",
        "1,3,5",
        2,
    );
    client.check("SELECT typeof(twice(random() % 1000000 * 2))", "integer", 2);
    client.check("SELECT count(DISTINCT next()) FROM t", "100", 2);
    client.check("SELECT rowid FROM t WHERE twice(x) IS NULL OR rowid = 99 LIMIT 1", "99", 10);
    client.check(
        "WITH c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c WHERE x IS NOT twice(2)) SELECT max(x) FROM c",
        "4",
        2,
    );
    client.check("SELECT coalesce(twice(1), twice(13))", "2", 2);
    client.fails("SELECT twice(13)", "unlucky");
    client.check("UPDATE OR FAIL t SET x = twice(x)", "", 2);
    client.check("BEGIN", "", 1);
    client.check("CREATE TABLE u(x)", "", 1);
    client.check("CREATE TRIGGER copy AFTER UPDATE ON t BEGIN INSERT INTO u VALUES(twice(new.x)); END", "", 1);
    client.check("UPDATE OR ROLLBACK t SET x = twice(x)", "", 3);
    client.fails("INSERT INTO u VALUES(1), (twice(13))", "unlucky");
    client.check("COMMIT", "", 1);
    client.check("SELECT min(x) || ' ' || count(*) FROM u", "8000008 100", 1);
    cluster.assert_same_everywhere();
}

#[test]
fn overrides_last_one_statement_and_never_change_the_schema() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let mut client = fill(&cluster, 1);
    let replica = cluster.replica(1);
    for sql in [
        "CREATE TABLE checked(x CHECK(abs(x)))",
        "CREATE TABLE hashed(x CHECK(sha256(x) = 2))",
        "CREATE TRIGGER h AFTER INSERT ON hashed BEGIN SELECT sha256(3); END",
        "CREATE TABLE computed(x, y AS (abs(x)))",
        "CREATE TABLE partial(x)",
        "CREATE INDEX i ON partial(x) WHERE x LIKE 'a%'",
        "CREATE TRIGGER g AFTER DELETE ON t BEGIN SELECT abs(1); END",
    ] {
        replica.run("shop", sql);
    }
    client.check("INSERT INTO t VALUES(abs(-1)) RETURNING x", "-2", 2);
    assert_eq!(replica.value("shop", "INSERT INTO t VALUES(abs(-1)) RETURNING x"), 1);
    client.fails("INSERT INTO checked VALUES(1)", "CHECK constraint");
    // Plain SQLite has no `sha256`, so programs bring their own.
    client.check("INSERT INTO hashed VALUES(1) RETURNING x", "1", 3);
    client.fails("ALTER TABLE t ADD CONSTRAINT k CHECK(twice(x))", "twice");
    client.fails("ALTER TABLE t ADD COLUMN y CHECK(twice(y))", "twice");
    client.fails("INSERT INTO computed VALUES(1)", "generated column");
    client.fails("DELETE FROM t", "trigger");
    client.fails("CREATE INDEX j ON t(twice(x))", "index");
    client.check("PRAGMA case_sensitive_like = ON", "", 1);
    client.check("INSERT INTO t VALUES('a' LIKE 'A') RETURNING x", "0", 1);
    client.fails("INSERT INTO partial VALUES('A')", "case_sensitive_like");
    assert_eq!(replica.value("shop", "INSERT INTO partial VALUES('a' LIKE 'A') RETURNING x"), 1);
    client.check("PRAGMA case_sensitive_like = OFF", "", 1);
    client.check("SELECT 'a' LIKE 'A'", "1", 1);
}

#[test]
fn views_and_triggers_are_checked_and_described_with_the_functions() {
    let cluster = Cluster::start();
    let mut client = fill(&cluster, 1);
    for sql in [
        "CREATE TABLE u(a, b, c CHECK(abs(c)))",
        "CREATE INDEX overridden ON u(abs(a), sign(a))",
        "CREATE VIRTUAL TABLE words USING fts5(x)",
        "CREATE VIEW doubled AS SELECT twice(x) AS y FROM t",
        "CREATE VIEW nested AS SELECT * FROM doubled",
        "CREATE VIEW summed AS SELECT add_up(x) FROM t HAVING add_up(x) > 0",
        "CREATE TRIGGER g AFTER DELETE ON u BEGIN SELECT abs(y) FROM doubled; END",
    ] {
        cluster.replica(1).run("shop", sql);
    }
    client.check("ALTER TABLE u DROP COLUMN b", "", 1);
    client.fails("ALTER TABLE u DROP COLUMN a", "error in index overridden");
    client.check("ALTER TABLE t RENAME COLUMN x TO z", "", 1);
    client.check("ALTER TABLE t RENAME TO numbers", "", 1);
    client.check("ALTER TABLE words RENAME TO terms", "", 1);
    client.check("SELECT y FROM nested", "2000002", 2);
    client.check("SELECT name FROM pragma_table_info('nested')", "y", 1);
    client.check("SELECT ncol FROM pragma_table_list('nested')", "1", 1);
    // Other clients could not open this table.
    client.fails("CREATE VIRTUAL TABLE indexed_view USING fts4(content=doubled)", "no such function: twice");
    let without_functions = json!({"sql": "ALTER TABLE numbers RENAME TO t"});
    cluster.replica(1).post("/v1/db/shop/query", &without_functions).expect(400);
    cluster.assert_same_everywhere();
}

#[test]
fn override_cannot_rename_the_columns_of_a_view() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let mut client = fill(&cluster, 1);
    let replica = cluster.replica(1);
    for sql in [
        "CREATE TABLE unrelated(a, b)",
        "CREATE VIEW hinted AS SELECT likely(x) FROM t",
        r#"CREATE VIEW quoted AS SELECT "x" FROM hinted"#,
    ] {
        replica.run("shop", sql);
    }
    client.fails("ALTER TABLE unrelated DROP COLUMN b", "planner hint");
    client.fails("SELECT name FROM pragma_table_info('hinted')", "planner hint");
    let columns = "SELECT ncol FROM pragma_table_list('hinted')";
    client.check(columns, "0", 1);
    assert_eq!(replica.value("shop", columns), 1);
    for call in ["LIKELY(1)", "unlikely(1)", "likelihood(1, 0.5)"] {
        client.fails(&format!("SELECT {call}"), "planner hint");
    }
    client.check("SELECT likely(1, 2)", "6", 2);
    replica.run("shop", "ALTER TABLE unrelated DROP COLUMN b");
    assert_eq!(replica.value("shop", "SELECT * FROM quoted"), replica.value("shop", "SELECT x FROM t"));
}

#[test]
fn query_over_many_rows_takes_few_rounds() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let (rows, sum) = d3b::effort::size((10_000, "20100010000"), (100_000, "210000100000"));
    fill(&cluster, rows).check("SELECT sum(twice(x)) FROM t", sum, 6);
}

#[test]
fn functions_are_not_called_for_a_replacement() {
    let cluster = Cluster::with(ClusterOptions::replicas(3));
    let mut client = fill(&cluster, 1);
    client.check("SELECT count(*) FROM t", "1", 1);
    client.check("BEGIN", "", 1);
    let replacement = d3b_tests::sample::database_bytes("CREATE TABLE t AS SELECT 1 AS x");
    cluster.replica(1).put("/v1/db/shop/file", &replacement).expect(200);
    client.fails("SELECT next() FROM t", "replaced, renamed or dropped");
    assert_eq!(client.counter, 0);
    client.check("ROLLBACK", "", 1);
    client.check("SELECT twice(x) FROM t", "2", 2);
}

#[test]
fn function_results_may_exceed_the_size_of_a_log_entry() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let mut client = fill(&cluster, 1);
    client.check("CREATE TABLE sizes(x)", "", 1);
    client.check("BEGIN", "", 1);
    (0..7).for_each(|_| client.check("INSERT INTO sizes VALUES(length(padding(5000000)))", "", 2));
    client.check("COMMIT", "", 1);
    client.check("SELECT sum(x) FROM sizes", "35000000", 1);
}
