//! A pooled read connection returns what a fresh one would.
//!
//! A database is read after each of many generated writes, so its connection has all the state that reads can leave
//! behind. The reference is a new copy of the database.

use d3b_tests::rng::Random;
use d3b_tests::{Cluster, ClusterOptions, TestReplica};
use serde_json::{Value, json};

const SCHEMA: &[&str] = &[
    "CREATE TABLE t(id INTEGER PRIMARY KEY, a, b)",
    "CREATE INDEX by_a ON t(a)",
    "CREATE INDEX by_b ON t(b)",
    "WITH s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 200) INSERT INTO t SELECT i, i, 1 FROM s",
    "CREATE VIEW constant AS SELECT 0 AS n",
    "CREATE VIRTUAL TABLE f5 USING fts5(x, y)",
    "INSERT INTO f5 VALUES('tea tea', 'milk'), ('milk', 'tea tea'), ('a', 'b'), ('c', 'd'), ('e', 'f')",
    "CREATE VIRTUAL TABLE words USING fts5vocab(f5, row)",
    "CREATE VIRTUAL TABLE f4 USING fts4(x)",
    "CREATE VIRTUAL TABLE terms USING fts4aux(f4)",
    "CREATE VIRTUAL TABLE r USING rtree(id, low, high)",
];

/// Batches in which `#` stands for a random number.
const WRITES: &[&[&str]] = &[
    &["UPDATE t SET a = b, b = a", "ANALYZE"],
    &["UPDATE t SET a = b, b = a"],
    &["ANALYZE t"],
    &[
        "INSERT INTO t(a, b) SELECT b, a FROM t, (VALUES(1), (2), (3), (4), (5), (6), (7), (8), (9), (10)) WHERE id <= 200",
    ],
    &["PRAGMA optimize"],
    &["DROP INDEX IF EXISTS by_a"],
    &["CREATE INDEX IF NOT EXISTS by_a ON t(a)"],
    &["ALTER TABLE t ADD COLUMN c# DEFAULT #"],
    &["DROP VIEW constant", "CREATE VIEW constant AS SELECT # AS n#"],
    &["DROP VIEW constant", "CREATE VIEW constant AS SELECT -1", "ANALYZE", "SELECT rolled_back"],
    &["INSERT INTO f5(f5, rank) VALUES('rank', 'bm25(#.0, 500.0)')"],
    &["INSERT INTO f5 VALUES('tea #', 'milk')", "INSERT INTO f4 VALUES('tea #')"],
    &[
        "INSERT INTO f5(f5, rank) VALUES('secure-delete', # % 2)",
        "DELETE FROM f5 WHERE rowid = (SELECT max(rowid) FROM f5)",
    ],
    &["INSERT INTO f5(f5) VALUES('rebuild')", "INSERT INTO f4(f4) VALUES('merge=#,2')"],
    &["INSERT INTO f5(f5) VALUES('optimize')", "INSERT INTO f4(f4) VALUES('optimize')"],
    &["DROP TABLE f4", "CREATE VIRTUAL TABLE f4 USING fts4(x, tokenize=porter)", "INSERT INTO f4 VALUES('teas')"],
    &["INSERT INTO r SELECT NULL, id, id + # FROM t LIMIT 60"],
    &["PRAGMA user_version = #"],
    &["VACUUM"],
];

/// Reads that try to change their connection.
const DISTURBANCES: &[&str] = &[
    "EXPLAIN PRAGMA recursive_triggers = ON",
    "EXPLAIN PRAGMA case_sensitive_like = ON",
    "EXPLAIN PRAGMA reverse_unordered_selects = ON",
    "EXPLAIN PRAGMA automatic_index = OFF",
    "PRAGMA cache_size = 1",
    "PRAGMA defer_foreign_keys = ON",
    "SELECT count(*) FROM json_tree('[1]'), pragma_index_list('t')",
];

/// These precede the other reads, and take turns, because any search refreshes the state of its module.
const CHECKS: [&str; 3] = ["PRAGMA integrity_check", "PRAGMA quick_check(f5)", "SELECT * FROM pragma_integrity_check"];

const READS: &[&str] = &[
    "SELECT * FROM words",
    "SELECT * FROM terms",
    "SELECT rtreecheck('r')",
    "SELECT * FROM pragma_optimize(-1) ORDER BY 1",
    "SELECT * FROM constant",
    "EXPLAIN QUERY PLAN SELECT * FROM t WHERE a = 1 AND b = 1",
    "SELECT * FROM t WHERE id = 7",
    "SELECT id FROM t WHERE a > 0 AND b > 0 LIMIT 3",
    "SELECT rowid, rank FROM f5 WHERE f5 MATCH 'tea' ORDER BY rank",
    "SELECT rowid, hex(matchinfo(f4, 'pcnx')) FROM f4 WHERE f4 MATCH 'tea'",
    "SELECT count(*), sum(id) FROM r WHERE low < 30",
    "SELECT last_insert_rowid(), changes(), total_changes(), 'a' LIKE 'A'",
    "SELECT * FROM pragma_cache_size, pragma_automatic_index, pragma_recursive_triggers, pragma_defer_foreign_keys",
    "PRAGMA table_xinfo(t)",
    "PRAGMA user_version",
];

fn read(replica: &TestReplica, db: &str, sql: &str) -> Value {
    let result: Value = replica.try_sql(db, sql, json!([])).expect(200).json();
    json!([result["columns"], result["rows"]])
}

fn describe(replica: &TestReplica, db: &str) -> Value {
    let body = json!({"requests": [{"type": "describe", "sql": "SELECT * FROM t, constant"}]});
    let response: Value = replica.post(&format!("/v1/db/{db}/v3/pipeline"), &body).expect(200).json();
    let columns = &response["results"][0]["response"]["result"]["cols"];
    assert!(columns.is_array(), "{response}");
    columns.clone()
}

#[test]
fn long_lived_reader_matches_fresh_one() {
    let rounds = WRITES.len() + d3b::effort::count(5, 85) as usize;
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    cluster.create("old");
    SCHEMA.iter().for_each(|sql| drop(replica.run("old", sql)));
    let mut random = Random::new(44);
    // Every write runs once, then random ones.
    for round in 0..rounds {
        let write = WRITES.get(round).unwrap_or_else(|| random.pick(WRITES));
        let number = random.between(1, 999).to_string();
        let statements: Vec<Value> = write.iter().map(|sql| json!({"sql": sql.replace('#', &number)})).collect();
        let status = replica.post("/v1/db/old/batch", &json!({"statements": statements})).status;
        assert_eq!(status != 200, write.contains(&"SELECT rolled_back"), "{write:?}");
        assert_eq!(replica.value("old", CHECKS[round % CHECKS.len()]), "ok", "round {round}, after {write:?}");
        let indexes =
            "SELECT (SELECT count(*) FROM pragma_index_list('words')) + count(*) FROM pragma_index_info('words')";
        assert_eq!(replica.value("old", indexes), 0, "round {round}, after {write:?}");
        // This comes first, because the download reloads the connection's schema.
        let described = describe(replica, "old");
        let file = replica.get("/v1/db/old/file").expect(200).body;
        let fresh = format!("fresh{round}");
        replica.put(&format!("/v1/db/{fresh}/file"), &file).expect(201);
        assert_eq!(described, describe(replica, &fresh), "round {round}, after {write:?}");
        // Listing modules replaces the connection, so it comes last.
        let modules = (round == rounds - 1).then_some(&"SELECT name FROM pragma_module_list ORDER BY 1");
        for sql in READS.iter().chain(modules) {
            let expected = read(replica, &fresh, sql);
            // A statement is cached on its second run, and may take the non-blocking path from then on.
            for _ in 0..2 {
                assert_eq!(read(replica, "old", sql), expected, "round {round}, after {write:?}: {sql}");
            }
        }
        DISTURBANCES.iter().for_each(|sql| drop(replica.try_sql("old", sql, json!([]))));
    }
}
