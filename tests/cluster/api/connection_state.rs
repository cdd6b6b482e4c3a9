//! Conflict clauses, temporary objects, the schema table, PRAGMAs and virtual table modules, compared with a plain SQLite connection.

use d3b::Code;
use d3b_tests::{Cluster, ClusterOptions, TestResponse};
use rusqlite::Connection;
use rusqlite::types::ValueRef;
use serde_json::{Value, json};

/// A Hrana stream that sends each request to the next replica.
pub(super) struct Stream<'c> {
    cluster: &'c Cluster,
    db: &'c str,
    baton: Value,
    sent: usize,
}

impl<'c> Stream<'c> {
    pub fn new(cluster: &'c Cluster, db: &'c str) -> Stream<'c> {
        Stream { cluster, db, baton: Value::Null, sent: 0 }
    }

    fn send(&mut self, requests: &Value) -> Value {
        let ids = self.cluster.ids();
        self.sent += 1;
        let body = json!({"baton": self.baton, "requests": requests});
        let replica = self.cluster.replica(ids[self.sent % ids.len()]);
        let response: Value = replica.post(&format!("/v1/db/{}/v3/pipeline", self.db), &body).expect(200).json();
        self.baton = response["baton"].clone();
        response["results"].clone()
    }

    /// Returns the values of all rows, or the error message.
    pub fn run(&mut self, sql: &str) -> Result<Vec<Value>, String> {
        let result = &self.send(&json!([execute(sql)]))[0];
        if let Some(message) = result["error"]["message"].as_str() {
            return Err(message.to_owned());
        }
        let rows = result["response"]["result"]["rows"].as_array().unwrap();
        Ok(rows.iter().flat_map(|row| row.as_array().unwrap()).map(|value| value["value"].clone()).collect())
    }

    fn is_autocommit(&mut self) -> bool {
        self.send(&json!([{"type": "get_autocommit"}]))[0]["response"]["is_autocommit"] == true
    }
}

fn execute(sql: &str) -> Value {
    json!({"type": "execute", "stmt": {"sql": sql}})
}

pub(super) fn run_plain(connection: &Connection, sql: &str) -> Result<Vec<Value>, String> {
    let run = || {
        let mut statement = connection.prepare(sql)?;
        let width = statement.column_count();
        let mut rows = statement.raw_query();
        let mut values = Vec::new();
        while let Some(row) = rows.next()? {
            values.extend((0..width).map(|at| match row.get_ref_unwrap(at) {
                ValueRef::Null => Value::Null,
                ValueRef::Integer(number) => json!(number.to_string()),
                other => json!(other.as_str().expect("queries return only integers and text")),
            }));
        }
        Ok(values)
    };
    run().map_err(|error| match error {
        rusqlite::Error::SqlInputError { msg, .. } | rusqlite::Error::SqliteFailure(_, Some(msg)) => msg,
        other => other.to_string(),
    })
}

/// Runs one statement per line on a stream and on SQLite. Results, errors and the transaction state must be the same.
#[track_caller]
fn compare(stream: &mut Stream<'_>, plain: &Connection, script: &str) {
    for sql in script.lines().map(str::trim).filter(|line| !line.is_empty()) {
        match (stream.run(sql), run_plain(plain, sql)) {
            (Err(found), Err(expected)) => {
                assert!(found.contains(&expected), "{sql}: expected {expected}, got {found}");
                assert_eq!(stream.is_autocommit(), plain.is_autocommit(), "{sql}");
            }
            (found, expected) => assert_eq!(found, expected, "{sql}"),
        }
    }
}

fn batch(cluster: &Cluster, statements: &[&str]) -> TestResponse {
    let statements: Vec<Value> = statements.iter().map(|sql| json!({"sql": sql})).collect();
    cluster.replica(1).post("/v1/db/shop/batch", &json!({"statements": statements}))
}

fn script(cluster: &Cluster, text: &str) -> TestResponse {
    cluster.http.send("POST", &cluster.replica(1).url("/v1/db/shop/script"), &[], text.as_bytes())
}

/// Enables the change feed, and returns a function that lists the `a` values of the rows inserted since.
fn follow(cluster: &Cluster) -> impl Fn() -> Value {
    let replica = cluster.replica(1);
    replica.put("/v1/db/shop/changes", b"").expect(200);
    let tick = move || replica.try_sql("shop", "DELETE FROM t WHERE 0", json!([])).expect(200).slot();
    let from = tick();
    move || {
        let feed = replica.get(&format!("/v1/db/shop/changes?from={from}&to={}", tick())).expect(200).body;
        let events = serde_json::Deserializer::from_slice(&feed).into_iter::<Value>().map(Result::unwrap);
        events.filter(|event| event.get("op").is_some()).map(|event| event["new"]["a"].clone()).collect()
    }
}

const CONFLICT_SCHEMA: &str = "
    CREATE TABLE t(a INTEGER PRIMARY KEY, f UNIQUE ON CONFLICT FAIL, r UNIQUE ON CONFLICT ROLLBACK)
    CREATE TABLE c(a UNIQUE, now REFERENCES t, later REFERENCES t DEFERRABLE INITIALLY DEFERRED)
    CREATE TRIGGER f AFTER INSERT ON t WHEN new.a = 98 BEGIN SELECT RAISE(FAIL, 'failed'); END
    CREATE TRIGGER r AFTER INSERT ON t WHEN new.a = 99 BEGIN SELECT RAISE(ROLLBACK, 'rolled back'); END
    INSERT INTO t VALUES(1, 1, 1)";

const CONFLICTS: [&str; 11] = [
    "INSERT OR FAIL INTO t(a) VALUES(2), (1), (3)",
    "INSERT OR ABORT INTO t(a, f) VALUES(2, 2), (3, 1)",
    "INSERT OR ROLLBACK INTO t(a) VALUES(2), (1)",
    "INSERT INTO t(a, f) VALUES(2, 2), (3, 1)",
    "INSERT INTO t(a, r) VALUES(2, 2), (3, 1)",
    "INSERT INTO t(a) VALUES(2), (98), (3) RETURNING a",
    "INSERT INTO t(a) VALUES(2), (99), (3)",
    "UPDATE OR FAIL t SET f = 7",
    // Only the conflict resolution keeps rows, and only if the foreign keys hold.
    "INSERT OR FAIL INTO t(a) VALUES(2), ('mismatch')",
    "INSERT OR FAIL INTO c(a, now) VALUES(1, 77), (1, 1)",
    "INSERT OR FAIL INTO c(a, later) VALUES(1, 77), (1, 1)",
];

#[test]
fn conflict_clauses_match_sqlite() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create("shop");
    let plain = Connection::open_in_memory().unwrap();
    let mut stream = Stream::new(&cluster, "shop");
    compare(&mut stream, &plain, CONFLICT_SCHEMA);
    for (before, after) in [("", ""), ("BEGIN", "COMMIT\nROLLBACK"), ("PRAGMA recursive_triggers=ON", "")] {
        for sql in CONFLICTS {
            let script = format!(
                "{before}\nINSERT INTO t(a) VALUES(5)\n{sql}\n{after}\nSELECT * FROM t UNION ALL SELECT * FROM c
                 DELETE FROM c\nDELETE FROM t WHERE a > 1\nUPDATE t SET f = 1"
            );
            compare(&mut stream, &plain, &script);
        }
    }
}

#[test]
fn rows_kept_by_or_fail_are_replicated_once_and_batches_stay_atomic() {
    let cluster = Cluster::start();
    cluster.create_with("shop", "t(a UNIQUE)");
    let inserted = follow(&cluster);
    let fails = |a: u32| format!("INSERT OR FAIL INTO t VALUES({a}), ({a})");
    for id in cluster.ids() {
        let body = json!({"sql": "INSERT OR FAIL INTO t SELECT count(*) FROM t UNION ALL SELECT 0"});
        let response = cluster.http.post_keyed(&cluster.replica(id).url("/v1/db/shop/query"), "key", &body);
        assert!(response.expect_error(Code::Constraint).hint.unwrap().contains("were kept"));
    }
    batch(&cluster, &[&fails(1)]).expect_error(Code::Constraint);
    script(&cluster, &fails(2)).expect_error(Code::Constraint);

    // Transactions in a single request.
    let mut stream = Stream::new(&cluster, "shop");
    stream.send(&json!([execute("BEGIN"), execute(&fails(3)), execute("COMMIT")]));
    let mut roll_back_after = |sql: &str| {
        let steps = json!([
            {"stmt": {"sql": "BEGIN"}},
            {"stmt": {"sql": sql}},
            {"stmt": {"sql": "COMMIT"}, "condition": {"type": "ok", "step": 1}},
            {"stmt": {"sql": "ROLLBACK"}, "condition": {"type": "not", "cond": {"type": "is_autocommit"}}},
        ]);
        let results = stream.send(&json!([{"type": "batch", "batch": {"steps": steps}}]));
        !results[0]["response"]["result"]["step_results"][3].is_null()
    };
    assert!(roll_back_after(&fails(4)));
    assert!(!roll_back_after("INSERT OR ROLLBACK INTO t VALUES(5), (5)"));

    assert_eq!(inserted(), json!([0, 3]));
    for id in cluster.ids() {
        assert_eq!(cluster.replica(id).run("shop", "SELECT a FROM t"), json!([[0], [3]]));
    }
    cluster.assert_same_everywhere();
}

#[test]
fn temporary_objects_on_a_stream_match_sqlite() {
    let cluster = Cluster::start();
    cluster.create("shop");
    let plain = Connection::open_in_memory().unwrap();
    let mut stream = Stream::new(&cluster, "shop");
    let script = "
        CREATE TABLE t(id INTEGER PRIMARY KEY, a, junk)
        INSERT INTO t VALUES(1, 'x', 0)
        BEGIN IMMEDIATE
        CREATE TEMPORARY TABLE copy(id INTEGER PRIMARY KEY AUTOINCREMENT, a, b AS (id + 1))
        CREATE UNIQUE INDEX i ON copy(a)
        INSERT INTO copy SELECT id, a FROM t
        DROP TABLE t
        CREATE TABLE t(id INTEGER PRIMARY KEY, a)
        INSERT INTO t SELECT id, a FROM copy
        COMMIT
        INSERT OR FAIL INTO copy(id, a) VALUES(40, 'y'), (41, 'x')
        INSERT INTO copy(id) VALUES(50)
        DELETE FROM copy WHERE id = 50
        INSERT INTO copy(a) VALUES('z')
        SELECT *, last_insert_rowid(), changes() FROM copy
        CREATE TABLE temp.log(v, parent REFERENCES p)
        CREATE TEMP TABLE p(k PRIMARY KEY) WITHOUT ROWID
        INSERT INTO p VALUES('k')
        INSERT INTO log(rowid, v, parent) VALUES(3, 0.1 + 0.2, 'k'), (5, x'00ff', NULL), (9, CAST(x'6100ff' AS TEXT), NULL), (11, -1e999, NULL)
        INSERT INTO log VALUES(1, 'orphan')
        CREATE TRIGGER temp.g AFTER INSERT ON main.t BEGIN INSERT INTO log(v) VALUES(new.a); END
        CREATE TEMP VIEW v AS SELECT rowid, typeof(v), hex(v), v = 0.1 + 0.2 FROM log
        INSERT INTO t(a) VALUES('logged')
        SELECT * FROM v
        BEGIN
        DROP VIEW v
        DELETE FROM log
        ROLLBACK
        SAVEPOINT s
        CREATE TEMP TABLE t AS SELECT 'shadow' AS a
        RELEASE s
        SELECT * FROM v
        SELECT t.a, m.a FROM t, main.t AS m
        PRAGMA table_info(t)
        PRAGMA integrity_check
        ALTER TABLE t RENAME TO u
        SELECT name FROM sqlite_temp_schema ORDER BY 1
        SELECT * FROM u";
    compare(&mut stream, &plain, script);
    let described = stream.send(&json!([{"type": "describe", "sql": "SELECT a FROM u"}]));
    assert_eq!(described[0]["response"]["result"]["cols"][0]["name"], "a", "{described}");

    // What does not fit into the baton is an error, and nothing is lost.
    let error = stream.run("INSERT INTO u VALUES(zeroblob(200000))").unwrap_err();
    assert!(error.contains("too large to keep"), "{error}");
    compare(&mut stream, &plain, "BEGIN\nINSERT INTO u VALUES(zeroblob(200000))");
    stream.run("COMMIT").unwrap_err();
    compare(&mut stream, &plain, "DELETE FROM u WHERE rowid > 1\nCOMMIT\nSELECT * FROM u");

    let mut other = Stream::new(&cluster, "shop");
    for sql in ["BEGIN", "SELECT * FROM sqlite_temp_schema", "COMMIT"] {
        assert_eq!(other.run(sql), Ok(Vec::new()));
    }
    cluster.assert_same_everywhere();
}

#[test]
fn temporary_objects_end_with_their_operation_and_stay_out_of_the_feed() {
    let cluster = Cluster::start();
    cluster.create_with("shop", "t(a)");
    let inserted = follow(&cluster);
    let statements = [
        "CREATE TEMP TABLE t(a)",
        "INSERT INTO t VALUES(1), (2)",
        "CREATE TEMP TRIGGER g BEFORE INSERT ON main.t WHEN new.a > 2 BEGIN SELECT RAISE(ABORT, 'leaked'); END",
        "INSERT INTO main.t SELECT max(a) FROM t",
    ];
    batch(&cluster, &statements).expect(200);
    script(&cluster, &statements.join(";")).expect(200);
    batch(&cluster, &[statements[0], statements[2], "wrong"]).expect_error(Code::SqlError);
    let mut stream = Stream::new(&cluster, "shop");
    for sql in ["BEGIN CONCURRENT"].iter().chain(&statements).chain(&["COMMIT"]) {
        stream.run(sql).unwrap();
    }
    cluster.replica(2).run("shop", "INSERT INTO t VALUES(3)");
    assert_eq!(inserted(), json!([2, 2, 2, 3]));
    cluster.assert_same_everywhere();
}

#[test]
fn vanishing_and_interfering_temporary_objects_are_errors() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(a)");
    for sql in ["CREATE TEMP TABLE u(a)", "CREATE TRIGGER IF NOT EXISTS 'temp'.g AFTER INSERT ON t BEGIN SELECT 1; END"]
    {
        cluster.replica(1).try_sql("shop", sql, json!([])).expect_error(Code::StatementDenied);
        batch(&cluster, &["SELECT 1", sql]).expect_error(Code::StatementDenied);
        script(&cluster, sql).expect_error(Code::StatementDenied);
        let results = Stream::new(&cluster, "shop").send(&json!([execute(sql), {"type": "close"}]));
        assert_eq!(results[0]["type"], "error", "{results}");
    }
    for statements in [
        "CREATE TEMP TABLE sqlite_d3b_state(a)",
        "CREATE TEMP VIEW pragma_table_xinfo AS SELECT 1",
        "CREATE TEMP TABLE u(a);; ALTER TABLE u RENAME TO PRAGMA_table_xinfo",
        "CREATE VIRTUAL TABLE temp.f USING fts5(a)",
        "CREATE TEMP TABLE t(a);; ALTER TABLE t ALTER COLUMN a TO a TEXT",
        "CREATE TABLE f_stat(a);; CREATE TEMP TRIGGER g AFTER INSERT ON f_stat BEGIN SELECT 1; END;; \
         CREATE VIRTUAL TABLE f USING fts3(a)",
    ] {
        let statements: Vec<&str> = statements.split(";;").chain(["SELECT 1"]).collect();
        batch(&cluster, &statements).expect_error(Code::StatementDenied);
    }
    // Internal SQL still finds the table in main.
    let vectors = "CREATE TABLE m(e F32_BLOB(2)); CREATE INDEX i ON m(libsql_vector_idx(e)); CREATE TEMP TABLE m(x);
                   INSERT INTO main.m VALUES(vector('[1,2]')); SELECT id FROM vector_top_k('i', '[1,2]', 1)";
    assert_eq!(script(&cluster, vectors).expect(200).json::<Value>()["results"][0]["rows"], json!([[1]]));
}

#[test]
fn invalid_temporary_schema_does_not_fence_the_database() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(a)");
    cluster.replica(1).run("shop", "CREATE VIEW v AS SELECT 1");
    let trigger = |on: &str| format!("CREATE TEMP TRIGGER g {on} BEGIN SELECT 1; END");
    let [on_t, on_w, on_v] = ["AFTER INSERT ON t", "AFTER INSERT ON w", "INSTEAD OF INSERT ON v"].map(trigger);
    for statements in [
        &[&on_t, "CREATE TEMP TABLE t(b)", "ALTER TABLE temp.t RENAME TO w", &on_t, "SELECT 1"][..],
        &[&on_t, "CREATE TEMP TABLE t(b)", "ALTER TABLE main.t RENAME TO w", &on_w, "SELECT 1"],
        &["CREATE TEMP TABLE u(b)", &on_v, "ALTER TABLE u RENAME TO v", "SELECT 1"],
    ] {
        batch(&cluster, statements).expect_error(Code::SqlError);
        script(&cluster, &statements.join(";")).expect_error(Code::SqlError);
        let mut stream = Stream::new(&cluster, "shop");
        stream.run("BEGIN").unwrap();
        let error = statements.iter().find_map(|sql| stream.run(sql).err());
        assert!(error.as_ref().is_some_and(|error| !error.contains("out of service")), "{error:?}");
        stream.send(&json!([{"type": "close"}]));
        cluster.replica(1).run("shop", "INSERT INTO t VALUES(1)");
    }
}

#[test]
fn restoring_temporary_objects_cannot_change_the_database() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(a)");
    for sql in ["INSERT INTO t VALUES(1)", "CREATE TABLE u(a)"] {
        let opened: Value = cluster.replica(1).post("/v1/db/shop/transactions", &json!({})).expect(201).json();
        let path = format!("/v1/db/shop/query?transaction={}", opened["transaction"].as_str().unwrap());
        let response = cluster.replica(1).post(&path, &json!({"sql": d3b::sql::RESTORE_TEMPORARY, "args": [sql]}));
        assert!(matches!(response.status, 400 | 403), "{sql}: {}", response.status);
    }
}

/// Consecutive transactions reuse a connection, whose modules must not remember the previous one.
#[test]
fn virtual_tables_match_sqlite_across_transactions() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create("shop");
    let plain = Connection::open_in_memory().unwrap();
    let mut stream = Stream::new(&cluster, "shop");
    let schema = "CREATE VIRTUAL TABLE f USING fts5(a)\nCREATE VIRTUAL TABLE g USING fts4(a)
                  CREATE VIRTUAL TABLE r USING rtree_i32(id, x, y)\nCREATE VIRTUAL TABLE v USING fts5vocab(f, row)";
    compare(&mut stream, &plain, schema);
    for (round, end) in ["COMMIT", "ROLLBACK", "COMMIT", "COMMIT"].into_iter().enumerate() {
        let work = format!(
            "INSERT INTO f VALUES('tea {round}')\nINSERT INTO g VALUES('tea')\nINSERT INTO r VALUES(NULL, 0, {round})
             SELECT rowid FROM f('tea') UNION ALL SELECT rowid FROM g WHERE a MATCH 'tea' UNION ALL SELECT y FROM r
             SELECT * FROM v"
        );
        compare(&mut stream, &plain, &format!("BEGIN\n{work}\n{end}\n{work}"));
    }
}

/// The result of these scripts depends on when SQLite connects the module, so it must not remember the table's columns.
#[test]
fn earlier_use_of_a_virtual_table_does_not_change_outcomes() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create("shop");
    script(&cluster, "CREATE VIRTUAL TABLE r USING rtree(id, x, y); CREATE VIEW v AS SELECT * FROM r").expect(200);
    for query in ["SELECT * FROM v", "SELECT * FROM r", "SELECT ncol FROM pragma_table_list('r')"] {
        let outcome = || {
            let response = script(&cluster, &format!("PRAGMA query_only=ON; {query}"));
            (response.status, response.json::<Value>()["results"].clone())
        };
        // A schema change makes the connection start afresh.
        script(&cluster, "CREATE TABLE other(a); DROP TABLE other").expect(200);
        let fresh = outcome();
        for earlier in ["SELECT * FROM v", "SELECT * FROM pragma_table_info('r')"] {
            script(&cluster, earlier).expect(200);
            assert_eq!(outcome(), fresh, "{query} after {earlier}");
        }
    }
}

const SCHEMA_QUERIES: &str = "
    SELECT type, name, tbl_name, sql FROM sqlite_master ORDER BY rowid
    SELECT count(*) FROM main.sqlite_schema
    SELECT name FROM sqlite_schema WHERE rowid = (SELECT min(rowid) FROM sqlite_schema)
    SELECT EXISTS(SELECT 1 FROM sqlite_schema WHERE name GLOB '*d3b*' OR rowid = -1)
    SELECT a.name, b.name FROM sqlite_schema a LEFT JOIN sqlite_schema b ON a.type = b.type ORDER BY 1, 2
    SELECT a.name, b.name FROM sqlite_schema a FULL JOIN sqlite_schema b ON a.name = b.sql ORDER BY 1, 2
    SELECT schema, name FROM pragma_table_list WHERE schema = 'main' ORDER BY 2
    SELECT count(*) FROM pragma_table_list('sqlite_' || 'd3b_state')
    SELECT count(*) FROM pragma_index_list('sqlite_' || 'd3b_requests')";

#[test]
fn internal_tables_are_invisible() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create("shop");
    let utf16 = "PRAGMA encoding = 'UTF-16le'; CREATE TABLE first(a)";
    cluster.replica(1).put("/v1/db/wide/file", &d3b_tests::sample::database_bytes(utf16)).expect(201);
    for (db, setup) in [("shop", ""), ("wide", utf16)] {
        let plain = Connection::open_in_memory().unwrap();
        plain.execute_batch(setup).unwrap();
        let script = format!(
            "{SCHEMA_QUERIES}
             PRAGMA schema_version
             CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT, a UNIQUE)
             CREATE TABLE copy(type text, name text, tbl_name text, rootpage int, sql text)
             CREATE VIEW v AS SELECT name FROM sqlite_schema
             CREATE TRIGGER g AFTER INSERT ON t BEGIN INSERT INTO copy(name) SELECT name FROM v; END
             INSERT INTO copy SELECT * FROM sqlite_schema
             INSERT INTO t(a) VALUES(1)
             ANALYZE
             SELECT name FROM copy UNION ALL SELECT name FROM v UNION ALL SELECT name FROM sqlite_sequence
             SELECT tbl FROM sqlite_stat1 UNION SELECT tbl FROM sqlite_stat4
             SELECT DISTINCT name FROM dbstat
             {SCHEMA_QUERIES}
             BEGIN
             ALTER TABLE t RENAME TO u
             {SCHEMA_QUERIES}
             COMMIT"
        );
        compare(&mut Stream::new(&cluster, db), &plain, &script);
    }
}

#[test]
fn table_definitions_can_be_edited_in_the_schema_table() {
    let cluster = Cluster::start();
    cluster.create("shop");
    let plain = Connection::open_in_memory().unwrap();
    let mut stream = Stream::new(&cluster, "shop");
    let edit = "
        CREATE TABLE t(id INTEGER PRIMARY KEY, a bytea NOT NULL CHECK(a > 0), b DEFAULT 1, g AS (1) STORED)
        CREATE INDEX i ON t(g, a)
        INSERT INTO t(a) VALUES('x')
        UPDATE sqlite_master SET sql = ''
        BEGIN
        PRAGMA writable_schema = ON
        PRAGMA writable_schema
        UPDATE sqlite_master SET sql = replace(sql, 'bytea NOT NULL CHECK(a > 0)', 'TEXT')
        SELECT changes()
        UPDATE main.sqlite_schema SET sql = replace(sql, 'DEFAULT 1', 'DEFAULT 2') WHERE type = 'table' AND name = 't';
        PRAGMA schema_version = 900
        PRAGMA writable_schema = OFF
        PRAGMA integrity_check
        COMMIT
        PRAGMA schema_version
        INSERT INTO t(a) VALUES(NULL), (5)
        SELECT *, typeof(a) FROM t
        SELECT sql FROM sqlite_master
        PRAGMA writable_schema = ON";
    compare(&mut stream, &plain, edit);

    let before = stream.run("SELECT sql FROM sqlite_master");
    stream.run("BEGIN").unwrap();
    for (value, expected) in [
        ("replace(sql, 'TEXT', 'TEXT NOT NULL')", "NOT NULL constraint failed"),
        ("replace(sql, 'TEXT', 'TEXT UNIQUE')", "with the same name, columns"),
        ("replace(sql, 'TABLE t', 'TABLE u')", "with the same name, columns"),
        ("replace(sql, ', b DEFAULT 2', '')", "with the same name, columns"),
        ("replace(sql, 'TEXT', 'REFERENCES sqlite_' || 'd3b_state')", "reserved"),
        ("sql || '; SELECT 1' WHERE name = 't'", "with the same name, columns"),
        ("sql || ')' WHERE name = 't'", "syntax error"),
        ("NULL", "with the same name, columns"),
        ("replace(replace(sql, 'TEXT', 'BLOB'), 'g, a', 'a')", "only the definitions of ordinary tables"),
        ("sql, rootpage = 2", "may not be modified"),
    ] {
        let error = stream.run(&format!("UPDATE sqlite_master SET sql = {value}")).unwrap_err();
        assert!(error.contains(expected), "{value}: {error}");
        assert_eq!(stream.run("SELECT sql FROM sqlite_master"), before, "{value}");
    }
    stream.run("DELETE FROM sqlite_master").unwrap_err();
    stream.run("PRAGMA schema_version = 1").unwrap();
    stream.run("COMMIT").unwrap();
    assert_eq!(stream.run("PRAGMA schema_version"), Ok(vec![json!("900")]));

    // The setting ends with its batch.
    let update = "UPDATE sqlite_master SET sql = replace(sql, 'AS (1)', 'AS (2)')";
    batch(&cluster, &["PRAGMA writable_schema = ON", update]).expect(200);
    batch(&cluster, &["DELETE FROM t WHERE 0", update]).expect_error(Code::SqlError);
    assert_eq!(cluster.replica(2).run("shop", "SELECT count(*) FROM t INDEXED BY i WHERE g = 2"), json!([[3]]));
    cluster.assert_same_everywhere();
}

/// What Django, Rails, SQLAlchemy, MediaWiki, JDBC and Home Assistant send when they connect or migrate.
const SETTINGS: &str = "cache_size=-16384 mmap_size=134217728 journal_size_limit=67108864 read_uncommitted=true \
    read_uncommitted=0 locking_mode=NORMAL busy_timeout=5000 query_only=1 query_only=0 legacy_alter_table=ON \
    legacy_alter_table=OFF user_version=7 encoding='UTF-8' page_size=4096 wal_autocheckpoint=100 analysis_limit=400 \
    fullfsync=ON automatic_index=OFF recursive_triggers=ON";

#[test]
fn pragmas_of_programs_work_inside_and_outside_transactions() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create("shop");
    let directory = tempfile::TempDir::new().unwrap();
    let plain = Connection::open(directory.path().join("plain")).unwrap();
    let mut stream = Stream::new(&cluster, "shop");
    let set_and_get = |settings: &str| -> String {
        let get = |setting: &str| setting.split('=').next().unwrap().to_owned();
        settings.split(' ').map(|setting| format!("PRAGMA {setting}\nPRAGMA main.{}\n", get(setting))).collect()
    };
    let outside =
        set_and_get("journal_mode=TRUNCATE journal_mode=wal synchronous=NORMAL synchronous=3 temp_store=MEMORY");
    let anywhere = set_and_get(SETTINGS);
    let script = format!(
        "CREATE TABLE t(a CHECK(a > 0), b REFERENCES t(c), c UNIQUE)
         CREATE INDEX partial ON t(a) WHERE a < 5
         {outside}{anywhere}
         BEGIN
         {anywhere}
         PRAGMA journal_mode
         PRAGMA defer_foreign_keys = ON
         PRAGMA defer_foreign_keys
         PRAGMA ignore_check_constraints = ON
         INSERT INTO t VALUES(1, NULL, 1), (-1, 9, 2)
         PRAGMA ignore_check_constraints = OFF
         PRAGMA quick_check
         PRAGMA integrity_check(t)
         PRAGMA integrity_check(nowhere)
         PRAGMA foreign_key_check
         DELETE FROM t WHERE a < 0
         PRAGMA integrity_check
         COMMIT
         SELECT * FROM t"
    );
    compare(&mut stream, &plain, &script);
    let others = "data_version page_count freelist_count compile_options function_list collation_list database_list \
                  wal_checkpoint(TRUNCATE) secure_delete=ON";
    for end in ["BEGIN", "COMMIT"] {
        for pragma in others.split(' ') {
            assert_ne!(stream.run(&format!("PRAGMA {pragma}")).unwrap().len(), 0, "{pragma}");
        }
        for sql in ["PRAGMA optimize", "PRAGMA trusted_schema = ON", end] {
            stream.run(sql).unwrap();
        }
    }
    let in_one_request = ["BEGIN", "DELETE FROM t", "PRAGMA quick_check", "COMMIT"].map(execute);
    let results = Stream::new(&cluster, "shop").send(&json!(in_one_request));
    assert!(results.as_array().unwrap().iter().all(|result| result["type"] == "ok"), "{results}");
}
