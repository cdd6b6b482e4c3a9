//! The Hrana protocol, as used by libsql clients. `tests/compat/clients/run` tests the real clients.

use std::io::Read as _;

use d3b_tests::sample::Noise;
use d3b_tests::{Cluster, ClusterOptions, Http, TestReplica};
use serde_json::{Value, json};

/// Sends requests on a stream and returns the response body.
#[track_caller]
fn pipeline(replica: &TestReplica, baton: &Value, requests: Value) -> Value {
    let body = json!({"baton": baton, "requests": requests});
    replica.post("/v1/db/shop/v3/pipeline", &body).expect(200).json()
}

fn execute(sql: &str) -> Value {
    json!({"type": "execute", "stmt": {"sql": sql}})
}

/// The successful result at the given index of a pipeline response.
#[track_caller]
fn result(response: &Value, index: usize) -> &Value {
    let found = &response["results"][index];
    assert_eq!(found["type"], "ok", "{found}");
    &found["response"]["result"]
}

#[track_caller]
fn error(response: &Value, index: usize) -> &str {
    response["results"][index]["error"]["code"]
        .as_str()
        .unwrap_or_else(|| panic!("no error at index {index}: {response}"))
}

/// Builds the batch that clients send to run several statements as one transaction.
fn transaction(texts: &[&str]) -> Value {
    let ok = |step: usize| json!({"type": "ok", "step": step});
    let chained = |step: usize| {
        let open = json!({"type": "not", "cond": {"type": "is_autocommit"}});
        json!({"type": "and", "conds": [ok(step), open]})
    };
    let mut steps = vec![json!({"stmt": {"sql": "BEGIN IMMEDIATE"}})];
    for text in texts.iter().chain(&["COMMIT"]) {
        steps.push(json!({"condition": chained(steps.len() - 1), "stmt": {"sql": text}}));
    }
    steps.push(json!({"condition": {"type": "not", "cond": ok(steps.len() - 1)}, "stmt": {"sql": "ROLLBACK"}}));
    json!({"type": "batch", "batch": {"steps": steps}})
}

#[test]
fn floats_round_trip() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(x REAL)");
    let mut noise = Noise::new(3, 8 * d3b::effort::count(200, 1_000));
    let mut bytes = [0; 8];
    while noise.read(&mut bytes).expect("read failed") == bytes.len() {
        let number = f64::from_le_bytes(bytes);
        if !number.is_finite() {
            continue;
        }
        let stmt = json!({"sql": "INSERT INTO t VALUES(?1) RETURNING x", "args": [{"type": "float", "value": number}]});
        let response = pipeline(cluster.replica(1), &Value::Null, json!([{"type": "execute", "stmt": stmt}]));
        assert_eq!(result(&response, 0)["rows"][0][0]["value"], number);
    }
}

#[test]
fn pragmas_follow_stream_across_replicas() {
    let cluster = Cluster::with(ClusterOptions::replicas(3));
    cluster.create_with("shop", "t(x CHECK(x > 0))");
    let run = |replica, baton: &Value, texts: &[&str]| {
        pipeline(cluster.replica(replica), baton, texts.iter().copied().map(execute).collect())
    };
    let insert = "INSERT INTO t VALUES(0)";
    let first = run(1, &Value::Null, &["PRAGMA ignore_check_constraints = ON"]);
    let second =
        run(2, &first["baton"], &[insert, "VACUUM", "PRAGMA query_only = 1", insert, "SELECT count(*) FROM t"]);
    result(&second, 1);
    assert_eq!(error(&second, 3), "SQLITE_READONLY");
    assert_eq!(result(&second, 4)["rows"][0][0]["value"], "1");
    assert_eq!(error(&run(2, &Value::Null, &[insert]), 0), "SQLITE_CONSTRAINT");
    // This pragma applies only to the next transaction.
    let first =
        run(1, &Value::Null, &["CREATE TABLE u(x UNIQUE, y REFERENCES u(x))", "PRAGMA defer_foreign_keys = ON"]);
    let orphan = "INSERT INTO u VALUES(1, 2)";
    let second = run(2, &first["baton"], &["BEGIN", orphan, "ROLLBACK", "BEGIN", orphan]);
    result(&second, 1);
    assert_eq!(error(&second, 4), "SQLITE_CONSTRAINT");
}

/// A stream behaves like a single SQLite connection, even when each statement is a separate operation.
#[test]
fn last_insert_rowid_is_per_stream() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "parent(id INTEGER PRIMARY KEY, n)");
    cluster.replica(1).run("shop", "CREATE TABLE child(parent, n)");
    let texts = [
        "SELECT last_insert_rowid() AS id",
        "INSERT INTO parent VALUES(42, 'a')",
        "SELECT last_insert_rowid() AS id",
        "INSERT INTO child SELECT last_insert_rowid(), value FROM json_each('[7, 8]')",
        "SELECT group_concat(parent) FROM child",
        "SELECT Last_Insert_Rowid() AS id",
    ];
    let response = pipeline(cluster.replica(1), &Value::Null, texts.iter().map(|sql| execute(sql)).collect());
    let value = |index: usize| &result(&response, index)["rows"][0][0]["value"];
    assert_eq!((value(0), value(2), value(4), value(5)), (&json!("0"), &json!("42"), &json!("42,1"), &json!("2")));
    assert_eq!(result(&response, 2)["cols"][0]["name"], "id");
    let sequence = json!({"type": "sequence", "sql": "INSERT INTO parent VALUES(50, 'b'); INSERT INTO child VALUES(last_insert_rowid(), 9)"});
    let response = pipeline(cluster.replica(1), &Value::Null, json!([sequence]));
    assert_eq!(response["results"][0]["type"], "ok", "{response}");
    assert_eq!(cluster.replica(1).value("shop", "SELECT parent FROM child WHERE n = 9"), 50);
}

/// The stream's counters carry into and out of a transaction.
#[test]
fn transaction_inherits_stream_counters() {
    let cluster = Cluster::start();
    cluster.create_with("shop", "parent(id INTEGER PRIMARY KEY)");
    cluster.replica(1).run("shop", "CREATE TABLE child(parent, changes, total)");
    // A single-statement cursor is also a stream.
    let inserts = json!({"batch": {"steps": [{"stmt": {"sql": "INSERT INTO parent VALUES(40), (42)"}}]}});
    let lines = cluster.replica(1).post("/v1/db/shop/v3/cursor", &inserts).expect(200);
    let first = serde_json::Deserializer::from_slice(&lines.body).into_iter::<Value>().next();
    let mut baton = first.expect("expected a line").expect("invalid JSON")["baton"].clone();
    let child = "INSERT INTO child VALUES(last_insert_rowid(), changes(), total_changes())";
    let statements =
        ["BEGIN", child, "INSERT INTO parent VALUES(7)", "COMMIT", child, "UPDATE child SET total = total"];
    for (id, sql) in [1, 2, 3].into_iter().cycle().zip(statements) {
        let response = pipeline(cluster.replica(id), &baton, json!([execute(sql)]));
        let _ = result(&response, 0);
        baton = response["baton"].clone();
    }
    assert_eq!(cluster.replica(1).run("shop", "SELECT * FROM child"), json!([[42, 2, 2], [7, 1, 4]]));
    let known = "SELECT last_insert_rowid() || ' ' || changes() || ' ' || total_changes()";
    let response = pipeline(cluster.replica(1), &baton, json!([execute(known)]));
    assert_eq!(result(&response, 0)["rows"][0][0]["value"], "2 2 7");
}

#[test]
fn stream_continues_on_any_replica() {
    let mut cluster = Cluster::start();
    cluster.create("shop");
    for version in ["v2", "v3"] {
        cluster.replica(1).get(&format!("/v1/db/shop/{version}")).expect(200);
    }
    let insert = json!({"type": "execute", "stmt": {"sql_id": 7, "want_rows": false, "named_args": [
        {"name": "b", "value": {"type": "blob", "base64": "AAEC/w"}},
        {"name": "n", "value": {"type": "integer", "value": "9007199254740993"}},
    ]}});
    let store = json!({"type": "store_sql", "sql_id": 7, "sql": "INSERT INTO t(n, b) VALUES(:n, :b)"});
    let response =
        pipeline(cluster.replica(1), &Value::Null, json!([execute("CREATE TABLE t(n, b BLOB)"), store, insert]));
    assert_eq!(result(&response, 2)["affected_row_count"], 1);
    assert_eq!(result(&response, 2)["last_insert_rowid"], "1");
    assert_eq!(response["base_url"], Value::Null);

    // The stored SQL is available on another replica, and on the first one after a restart.
    let baton = response["baton"].clone();
    let describe = json!({"type": "describe", "sql_id": 7});
    let response = pipeline(cluster.replica(2), &baton, json!([insert, {"type": "get_autocommit"}, describe]));
    let described =
        json!({"params": [{"name": ":n"}, {"name": ":b"}], "cols": [], "is_explain": false, "is_readonly": false});
    assert_eq!(*result(&response, 2), described);
    assert_eq!(result(&response, 0)["last_insert_rowid"], "2");
    assert_eq!(response["results"][1]["response"]["is_autocommit"], true);
    cluster.replica_mut(1).kill();
    cluster.replica_mut(1).start_ready();
    let close = [json!({"type": "close_sql", "sql_id": 7}), insert, json!({"type": "close"}), execute("SELECT 1")];
    let response = pipeline(
        cluster.replica(1),
        &baton,
        json!([execute("SELECT * FROM t"), close[0], close[1], close[2], close[3]]),
    );
    assert_eq!(
        result(&response, 0)["cols"],
        json!([{"name": "n", "decltype": null}, {"name": "b", "decltype": "BLOB"}])
    );
    let row = json!([{"type": "integer", "value": "9007199254740993"}, {"type": "blob", "base64": "AAEC/w"}]);
    assert_eq!(result(&response, 0)["rows"], json!([row, row]));
    assert_eq!((error(&response, 2), error(&response, 4)), ("BAD_REQUEST", "BAD_REQUEST"));
    assert_eq!(response["baton"], Value::Null);
    cluster.assert_same_everywhere();
}

#[test]
fn single_request_transaction_is_one_operation() {
    let cluster = Cluster::start();
    cluster.create("shop");
    let replica = cluster.replica(cluster.follower());
    replica.sql("shop", "CREATE TABLE t(n UNIQUE)", json!([]));
    let run = |requests: Value| {
        let before = replica.run("shop", "SELECT 1").to_string();
        assert_eq!(before, "[[1]]");
        pipeline(replica, &Value::Null, requests)
    };
    let slot = || replica.try_sql("shop", "INSERT INTO t VALUES(random())", json!([])).expect(200).slot();

    let first = slot();
    let response = run(json!([transaction(&["INSERT INTO t VALUES(1)", "INSERT INTO t VALUES(2) RETURNING n"])]));
    let batch = result(&response, 0);
    assert_eq!(batch["step_results"][2]["rows"], json!([[{"type": "integer", "value": "2"}]]));
    assert_eq!(batch["step_errors"], json!([null, null, null, null, null]));
    let response = run(json!([
        execute("BEGIN"),
        execute("INSERT INTO t VALUES(3)"),
        execute("DELETE FROM t WHERE n = 2"),
        execute("END")
    ]));
    assert_eq!(result(&response, 2)["affected_row_count"], 1);
    let sequence = "BEGIN; INSERT INTO t VALUES(4);\nINSERT INTO t VALUES(';'); COMMIT;";
    let response = run(json!([{"type": "sequence", "sql": sequence}]));
    assert_eq!(response["results"][0]["type"], "ok", "{response}");
    assert_eq!(slot(), first + 4, "each transaction must use exactly one slot");

    // Clients expect a result for every step before the failed one.
    let response = run(json!([transaction(&["INSERT INTO t VALUES(5)", "INSERT INTO t VALUES(1)", "SELECT 1"])]));
    let batch = result(&response, 0);
    assert_eq!(batch["step_errors"][2]["extended_code"], "SQLITE_CONSTRAINT_UNIQUE");
    let is_null: Vec<bool> =
        batch["step_results"].as_array().expect("expected results").iter().map(Value::is_null).collect();
    assert_eq!(is_null, [false, false, true, true, true, false]);
    assert_eq!(replica.value("shop", "SELECT count(*) FROM t WHERE n = 5"), 0);
    cluster.assert_same_everywhere();
}

#[test]
fn interactive_transaction_continues_on_any_replica() {
    let mut cluster = Cluster::start();
    cluster.create("shop");
    cluster.replica(1).sql("shop", "CREATE TABLE t(n UNIQUE)", json!([]));
    let integer = |response: &Value, index: usize| result(response, index)["rows"][0][0]["value"].clone();
    let count = execute("SELECT count(*) FROM t");

    let started =
        pipeline(cluster.replica(1), &Value::Null, json!([execute("BEGIN"), execute("INSERT INTO t VALUES(1)")]));
    let first = pipeline(cluster.replica(2), &started["baton"], json!([execute("INSERT INTO t VALUES(2)"), count]));
    assert_eq!(integer(&first, 1), "2");
    // A duplicate request is not executed again, whichever replica receives it.
    let again = pipeline(cluster.replica(3), &started["baton"], json!([execute("INSERT INTO t VALUES(2)")]));
    assert_eq!(error(&again, 0), "BAD_REQUEST");
    let nested = ["SAVEPOINT a", "DELETE FROM t", "ROLLBACK TO a", "INSERT INTO t VALUES(1)", "RELEASE a"].map(execute);
    let second = pipeline(cluster.replica(3), &first["baton"], json!(nested));
    assert_eq!(error(&second, 3), "SQLITE_CONSTRAINT");
    assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM t"), 0);
    let committed = pipeline(cluster.replica(1), &second["baton"], json!([execute("COMMIT"), count]));
    assert_eq!(integer(&committed, 1), "2");

    // Only one of two conflicting transactions commits.
    let increment = json!([execute("BEGIN"), execute("SELECT max(n) FROM t"), execute("UPDATE t SET n = n + 2")]);
    let rivals = [2, 3].map(|id| (id, pipeline(cluster.replica(id), &Value::Null, increment.clone())));
    let ends = rivals.map(|(id, rival)| pipeline(cluster.replica(id), &rival["baton"], json!([execute("COMMIT")])));
    assert_eq!(ends[0]["results"][0]["type"], "ok", "{}", ends[0]);
    assert_eq!(error(&ends[1], 0), "SQLITE_BUSY");

    // A transaction is lost when its replica dies. Its statements fail until the client ends it.
    let lost = pipeline(cluster.replica(3), &ends[1]["baton"], json!([execute("BEGIN"), execute("DELETE FROM t")]));
    cluster.replica_mut(3).kill();
    let failed = pipeline(cluster.replica(1), &lost["baton"], json!([execute("INSERT INTO t VALUES(9)")]));
    assert_eq!(failed["results"][0]["type"], "error", "{failed}");
    let ended = pipeline(cluster.replica(1), &failed["baton"], json!([execute("ROLLBACK"), count]));
    assert_eq!(integer(&ended, 1), "2");
    cluster.replica_mut(3).start_ready();
    cluster.assert_same_everywhere();
}

#[test]
fn migration_can_disable_foreign_keys() {
    let cluster = Cluster::start();
    cluster.create("shop");
    let texts = ["CREATE TABLE a(id PRIMARY KEY)", "CREATE TABLE b(a REFERENCES a)", "INSERT INTO b VALUES(1)"];
    let requests = [execute("PRAGMA foreign_keys = off"), transaction(&texts), execute("DROP TABLE a")];
    let response = pipeline(cluster.replica(1), &Value::Null, json!(requests));
    assert_eq!(result(&response, 1)["step_errors"], json!([null, null, null, null, null, null]));
    let _ = result(&response, 2);
    let response = pipeline(
        cluster.replica(2),
        &response["baton"],
        json!([
            execute("CREATE TABLE a(id PRIMARY KEY)"),
            execute("PRAGMA foreign_keys = on"),
            execute("INSERT INTO b VALUES(2)"),
            execute("SELECT * FROM b"),
        ]),
    );
    assert_eq!(error(&response, 2), "SQLITE_CONSTRAINT");
    assert_eq!(result(&response, 3)["rows"], json!([[{"type": "integer", "value": "1"}]]));
}

#[test]
fn cursor_streams_json_lines() {
    let cluster = Cluster::start();
    cluster.create("shop");
    let cursor = |steps: Value| -> Vec<Value> {
        let response =
            cluster.replica(2).post("/v1/db/shop/v3/cursor", &json!({"batch": {"steps": steps}})).expect(200);
        serde_json::Deserializer::from_slice(&response.body)
            .into_iter()
            .map(|line| line.expect("invalid JSON"))
            .collect()
    };
    let lines = cursor(json!([
        {"stmt": {"sql": "VALUES(1), (2.5)"}},
        {"stmt": {"sql": "SELECT 1"}, "condition": {"type": "error", "step": 0}},
        {"stmt": {"sql": "SELEC"}},
    ]));
    assert!(lines[0]["baton"].is_string() && lines[0]["base_url"].is_null(), "{}", lines[0]);
    assert_eq!(lines[1]["type"], "step_begin");
    assert_eq!(lines[2], json!({"type": "row", "row": [{"type": "integer", "value": "1"}]}));
    assert_eq!(lines[3], json!({"type": "row", "row": [{"type": "float", "value": 2.5}]}));
    assert_eq!(lines[4]["type"], "step_end");
    assert_eq!((&lines[5]["type"], &lines[5]["step"]), (&json!("step_error"), &json!(2)));
    assert_eq!(lines.len(), 6);

    // A single statement's rows are streamed.
    let many = "WITH RECURSIVE n(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM n WHERE n < 10000) SELECT n FROM n";
    let lines = cursor(json!([{"stmt": {"sql": many}}]));
    assert_eq!(lines.len(), 10_003);
    assert!(lines[0]["baton"].is_string() && lines[10_002]["type"] == "step_end", "{}", lines[10_002]);
    // Trailing reads in a batch are streamed too, even beyond 64 MiB. @tursodatabase/serverless 1.4 always appends the
    // last step.
    let lines = cursor(json!([
        {"stmt": {"sql": "CREATE TABLE t AS SELECT value FROM json_each('[1, 2, 3, 4, 5, 6, 7, 8]')"}},
        {"stmt": {"sql": "SELECT zeroblob(7000000) FROM t"}, "condition": {"type": "ok", "step": 0}},
        {"stmt": {"sql": "SELECT 1"}, "condition": {"type": "error", "step": 1}},
        {"stmt": {"sql": "SELECT 1", "want_rows": false}, "condition": {"type": "is_autocommit"}},
    ]));
    assert_eq!((lines.len(), &lines[13]["step"], &lines[14]["type"]), (15, &json!(3), &json!("step_end")));
    assert_eq!(cursor(json!([{"stmt": {"sql": "SELEC"}}]))[1]["error"]["code"], "SQL_PARSE_ERROR");
}

#[test]
fn rejects_bad_requests_with_reason() {
    let cluster = Cluster::start();
    cluster.create("shop");
    cluster.create("other");
    let replica = cluster.replica(1);
    let check_rejected = |path: &str, body: &Value, reason: &str| {
        let response = replica.post(path, body).expect(400);
        let body: Value = response.json();
        assert_eq!(body["code"], "BAD_REQUEST", "{body}");
        assert!(body["message"].as_str().is_some_and(|message| message.contains(reason)), "{body}");
    };
    let path = "/v1/db/shop/v3/pipeline";
    let baton = pipeline(replica, &Value::Null, json!([]))["baton"].clone();
    check_rejected(path, &json!({"baton": "AAAA", "requests": []}), "invalid baton");
    check_rejected("/v1/db/other/v2/pipeline", &json!({"baton": baton, "requests": []}), "belongs to database");
    check_rejected(
        path,
        &json!({"requests": [{"type": "execute", "stmt": {"sql": "x", "args": [{"type": "date"}]}}]}),
        "date",
    );
    let mut condition = json!({"type": "is_autocommit"});
    for _ in 0..200 {
        condition = json!({"type": "not", "cond": condition});
    }
    let deep = json!({"requests": [{"type": "batch", "batch": {"steps": [{"condition": condition, "stmt": {}}]}}]});
    check_rejected(path, &deep, "recursion limit");

    let response = pipeline(
        replica,
        &Value::Null,
        json!([
            {"type": "dance"},
            {"type": "execute"},
            {"type": "execute", "stmt": {"sql": "SELECT ?"}},
            {"type": "execute", "stmt": {"sql_id": 1}},
            {"type": "store_sql", "sql_id": 1, "sql": "x".repeat(600 << 10)},
            execute("COMMIT"),
            execute("SELECT 1"),
        ]),
    );
    let codes: Vec<&str> = (0..6).map(|index| error(&response, index)).collect();
    assert_eq!(codes, ["BAD_REQUEST", "BAD_REQUEST", "ARGS_INVALID", "BAD_REQUEST", "SQLITE_TOOBIG", "SQLITE_UNKNOWN"]);
    assert_eq!(result(&response, 6)["rows"], json!([[{"type": "integer", "value": "1"}]]));
    let headers = [("authorization", "Bearer "), ("content-type", "application/json")];
    let body = json!({"requests": [execute("SELECT 1")]}).to_string();
    Http::new().send("POST", &replica.url(path), &headers, body.as_str()).expect(200);
}

/// The reference is `StmtError` in libsql-server/src/hrana/stmt.rs, which never sends SQLITE_ERROR or an extended code.
#[test]
fn error_codes_match_libsql_server() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(id INTEGER PRIMARY KEY, n NOT NULL)");
    let response =
        |stmt: &Value| pipeline(cluster.replica(1), &Value::Null, json!([{"type": "execute", "stmt": stmt}]));
    for (sql, code) in [
        ("INSERT INTO t VALUES(1, NULL)", "SQLITE_CONSTRAINT"),
        ("INSERT INTO t VALUES('a', 1)", "SQLITE_MISMATCH"),
        ("SELECT * FROM u", "SQLITE_UNKNOWN"),
        ("SELECT m FROM t", "SQL_INPUT_ERROR"),
        ("SELEC", "SQL_PARSE_ERROR"),
        ("SELECT (", "SQL_PARSE_ERROR"),
        ("SELECT 'a", "SQL_PARSE_ERROR"),
        ("-- nothing", "SQL_NO_STATEMENT"),
        ("SELECT 1; SELECT 2", "SQL_MANY_STATEMENTS"),
        ("SELECT ?", "ARGS_INVALID"),
        ("SELECT zeroblob(70000000)", "RESPONSE_TOO_LARGE"),
    ] {
        assert_eq!(error(&response(&json!({"sql": sql})), 0), code, "{sql}");
    }
    for sql in ["SELECT :b", "SELECT :a, :b"] {
        let stmt = json!({"sql": sql, "named_args": [{"name": "a", "value": {"type": "null"}}]});
        assert_eq!(error(&response(&stmt), 0), "ARGS_INVALID", "{sql}");
    }
    // Astro DB matches on this exact message.
    let missing = response(&json!({"sql": "SELECT * FROM u"}));
    assert_eq!(missing["results"][0]["error"]["message"], "SQLite error: no such table: u");
}

#[test]
fn selects_database_by_path_host_or_default() {
    let options = ClusterOptions::replicas(1).flag("--domain", "db.localhost").flag("--default-database", "other");
    let cluster = Cluster::with(options);
    cluster.create_with("shop", "shop(n)");
    cluster.create_with("other", "other(n)");
    let send = |host: &str, path: &str, body: Value| {
        cluster.http.send("POST", &cluster.replica(1).url(path), &[("host", host)], body.to_string().as_str())
    };
    let sql = "SELECT name FROM sqlite_schema WHERE name IN ('shop', 'other')";
    let ask = |host, path| send(host, path, json!({"requests": [execute(sql)]}));
    for (host, path, db) in [
        ("shop.db.localhost", "/v2/pipeline", "shop"),
        ("Shop.DB.localhost.:8055", "//v3/pipeline?timeout=1m", "shop"),
        ("shop.db.localhost", "/v1/db/other/v3/pipeline", "other"),
        ("db.localhost", "/v3/pipeline", "other"),
        ("localhost", "/v3/pipeline/", "other"),
        ("localhost", "/v1/db/shop//v3/pipeline", "shop"),
    ] {
        assert_eq!(result(&ask(host, path).expect(200).json(), 0)["rows"][0][0]["value"], db, "{host}{path}");
    }
    for (host, db) in [("shop.db.localhost", "shop"), ("localhost", "other")] {
        assert_eq!(send(host, "/", json!({"statements": [sql]})).json::<Value>()[0]["results"]["rows"], json!([[db]]));
        let response: Value = send(host, "/v1/execute", json!({"stmt": {"sql": sql}})).json();
        assert_eq!(response["result"]["rows"][0][0]["value"], db);
    }
    // The raw request API still works.
    assert_eq!(
        send("localhost", "/", json!({"table": "shop", "query": sql, "args": []})).json::<Value>(),
        json!([{"name": "shop"}])
    );
    // A mistyped name never falls back to the default database.
    assert_eq!(error(&ask("shpo.db.localhost", "/v2/pipeline").json(), 0), "DB_NOT_FOUND");
    ask("localhost", "/v1/db/v2/pipeline").expect(404);
    ask("shopdb.localhost", "/v2/pipeline").expect(421);
}

/// For `application/problem+json` responses, @libsql/hrana-client 0.10 and Python's libsql-client 0.3 show only the
/// status.
#[test]
fn errors_are_readable_by_libsql_clients() {
    let cluster = crate::security::access::AuthCluster::with(ClusterOptions::replicas(1)).cluster;
    for (path, status, reason) in [
        ("/v2/pipeline", 404, "--default-database"),
        ("/v1/db/v2/pipeline", 404, "end the URL with a slash"),
        ("/v1/db/shop/v2/pipeline", 401, "authentication required"),
        ("/v1/db/shop/v2", 405, "POST is not allowed"),
    ] {
        let response = cluster.replica(1).post(path, &json!({"requests": []})).expect(status);
        assert_eq!(response.header("content-type"), Some("application/json"), "{path}");
        let body: Value = response.json();
        assert!(["message", "error"].iter().all(|name| body[name].to_string().contains(reason)), "{body}");
    }
}

/// libsql's docs/http_api.md says that the statements form one transaction, and shows different responses. This test
/// follows what its server actually does (`execute_batch_or_rollback`, `JsonHttpPayloadBuilder`), which is what the
/// DBeaver driver expects.
#[test]
fn plain_statements_stop_at_first_failure() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(n UNIQUE)");
    let replica = cluster.replica(1);
    let post = |statements: Value| replica.post("/v1/db/shop/", &json!({"statements": statements}));
    let response = post(json!([
        {"q": "INSERT INTO t VALUES(?), (?) RETURNING n", "params": [1, {"base64": "AP8="}]},
        {"q": "INSERT INTO t VALUES(:n)", "params": {"n": 1}},
        "DELETE FROM t",
    ]));
    let inserted = json!({"columns": ["n"], "rows": [[1], [{"base64": "AP8"}]], "rows_read": 0, "rows_written": 2});
    assert_eq!(
        response.json::<Value>(),
        json!([{"results": inserted}, {"error": "SQLite error: UNIQUE constraint failed: t.n"}, null])
    );
    post(json!(["BEGIN", "DELETE FROM t", "SELEC", "COMMIT"])).expect(200);
    post(json!(["DELETE FROM t", "BEGIN"])).expect(400);
    post(json!(["DELETE FROM t", 7])).expect(400);
    assert_eq!(replica.value("shop", "SELECT count(*) FROM t"), 2);
    // Hrana 1 reports a failed statement with 400 rather than 409.
    let failed =
        replica.post("/v1/db/shop/v1/execute", &json!({"stmt": {"sql": "INSERT INTO t VALUES(1)"}})).expect(400);
    assert_eq!(failed.json::<Value>()["code"], "SQLITE_CONSTRAINT");
}

#[test]
fn plain_statements_track_savepoints_within_limit() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(n)");
    let replica = cluster.replica(1);
    let post = |statements: &[&str]| replica.post("/v1/db/shop/", &json!({"statements": statements}));
    let insert = "INSERT INTO t VALUES(1)";
    post(&["SAVEPOINT a", insert, "SAVEPOINT b", insert, "ROLLBACK TO b", "RELEASE a"]).expect(200);
    post(&["SAVEPOINT a", "SAVEPOINT b", insert, "RELEASE b"]).expect(400);
    // A statement that will be refused does not count towards an open transaction.
    let nested = post(&["SAVEPOINT a", insert, "BEGIN", "RELEASE a"]).expect(200).json::<Value>();
    assert_eq!(nested[2]["error"], "SQLite error: cannot start a transaction within a transaction");
    let deep = post(&[vec!["SAVEPOINT a"; 1_001], vec!["RELEASE a"; 1_000]].concat()).expect(200).json::<Value>();
    assert!(deep[1_000]["error"].to_string().contains("at most 1000 savepoints"), "{}", deep[1_000]);
    assert_eq!(replica.value("shop", "SELECT count(*) FROM t"), 1);
}

#[test]
fn handles_lone_surrogates_and_infinities() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create("shop");
    let send = |path: &str, headers: &[(&str, &str)], body: &str| {
        cluster.http.send("POST", &cluster.replica(1).url(path), headers, body).expect(200).text()
    };
    let sql = r#""SELECT '\ud83d\u2028' AS a, -1e999 AS b""#;
    let cursor = format!(r#"{{"batch":{{"steps":[{{"stmt":{{"sql":{sql}}}}}]}}}}"#);
    for (path, body) in [
        ("/", format!(r#"{{"table":"shop","query":{sql},"args":[]}}"#)),
        ("/v1/db/shop", format!(r#"{{"statements":[{sql}]}}"#)),
        ("/v1/db/shop/query", format!(r#"{{"sql":{sql}}}"#)),
        ("/v1/db/shop/batch", format!(r#"{{"statements":[{{"sql":{sql}}}]}}"#)),
        ("/v1/db/shop/v3/cursor", cursor.clone()),
    ] {
        assert!(send(path, &[], &body).contains("\"\u{fffd}\\u2028\""), "{path}");
    }
    assert!(send("/v1/db/shop/v3/cursor", &[], &cursor).contains(":-1e999}"));
    for header in [("x-libsql-client-version", "libsql-remote-0.9"), ("user-agent", "Go-http-client/1.1")] {
        let response: Value = serde_json::from_str(&send("/v1/db/shop/v1/batch", &[header], &cursor)).unwrap();
        assert_eq!(response["result"]["step_results"][0]["rows"][0][1]["value"], f64::MIN);
    }
}

#[test]
fn only_the_library_gets_raw_text_and_may_attach_settings() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create("shop");
    let url = cluster.replica(1).url("/v1/db/shop/v3/cursor");
    let library = [("d3b-extensions", "library")];
    let send = |headers: &[(&str, &str)], baton: &Value, settings: &str, sql: &str| {
        let body = json!({"baton": baton, "settings": settings, "batch": {"steps": [{"stmt": {"sql": sql}}]}});
        cluster.http.send("POST", &url, headers, &body.to_string())
    };
    let row = |headers: &[(&str, &str)]| {
        let sql = "SELECT CAST(x'e9' AS TEXT), foreign_keys FROM pragma_foreign_keys";
        let text = send(headers, &Value::Null, "PRAGMA foreign_keys=0", sql).expect(200).text();
        serde_json::from_str::<Value>(text.lines().nth(2).unwrap()).unwrap()["row"].take()
    };
    assert_eq!(row(&library), json!([{"type": "text", "base64": "6Q"}, {"type": "integer", "value": "0"}]));
    assert_eq!(row(&[]), json!([{"type": "text", "value": "\u{fffd}"}, {"type": "integer", "value": "1"}]));

    for settings in ["SELECT 1", "PRAGMA user_version=1", "PRAGMA foreign_keys", &"PRAGMA query_only=0;".repeat(200)] {
        send(&library, &Value::Null, settings, "SELECT 1").expect(400);
    }
    let begun = send(&library, &Value::Null, "", "BEGIN").expect(200).text();
    let state: Value = serde_json::from_str(begun.lines().next().unwrap()).unwrap();
    send(&library, &state["baton"], "PRAGMA foreign_keys=0", "SELECT 1").expect(400);
    for (time_zone, status) in [("AAAA".repeat(682), 200), ("AAAA".repeat(683), 400), ("not base64".to_owned(), 400)] {
        let stmt = json!({"sql": "SELECT datetime('now', 'localtime')"});
        let body = json!({"time_zone": time_zone, "batch": {"steps": [{"stmt": stmt}]}});
        cluster.http.send("POST", &url, &library, &body.to_string()).expect(status);
    }
}

#[test]
fn describe_validates_alter_table_and_accepts_extensions() {
    let cluster = Cluster::start();
    cluster.create_with("shop", "t(n)");
    let describe = |sql: &str| json!({"type": "describe", "sql": sql});
    for first in ["SELECT 1", "BEGIN"] {
        let requests = [
            execute(first),
            describe("ALTER TABLE t ALTER COLUMN n TO n TEXT"),
            describe("VACUUM"),
            describe("ALTER TABLE missing ADD m"),
        ];
        let response = pipeline(cluster.replica(1), &Value::Null, json!(requests));
        assert_eq!([1, 2].map(|index| result(&response, index)["is_readonly"].clone()), [false, false], "{first}");
        assert_eq!(error(&response, 3), "SQLITE_UNKNOWN", "{first}");
    }
}

/// Clients built on the libsql 0.9 Rust crate describe every statement before running it, including in migrations.
#[test]
fn describe_sees_uncommitted_schema() {
    let cluster = Cluster::start();
    cluster.create_with("shop", "old(n)");
    let describe = |sql: &str| json!({"type": "describe", "sql": sql});
    let mut baton = Value::Null;
    let migration = [
        "BEGIN",
        "CREATE TABLE new(m TEXT)",
        "INSERT INTO new VALUES('a')",
        "PRAGMA table_info(new)",
        "ALTER TABLE new ALTER COLUMN m TO m TEXT NOT NULL",
        "DROP TABLE old",
        "ALTER TABLE new RENAME TO old",
    ];
    for (id, sql) in [1, 2, 3].into_iter().cycle().zip(migration) {
        let response = pipeline(cluster.replica(id), &baton, json!([describe(sql), execute(sql)]));
        let _ = (result(&response, 0), result(&response, 1));
        baton = response["baton"].clone();
    }
    let requests =
        [describe("SELECT * FROM old"), describe("DELETE FROM old"), describe("SELECT * FROM new"), execute("COMMIT")];
    let response = pipeline(cluster.replica(2), &baton, json!(requests));
    assert_eq!(result(&response, 0)["cols"], json!([{"name": "m", "decltype": "TEXT"}]));
    assert_eq!([0, 1].map(|index| result(&response, index)["is_readonly"].clone()), [true, false]);
    assert_eq!(error(&response, 2), "SQLITE_UNKNOWN");
    assert_eq!(cluster.replica(3).run("shop", "SELECT m FROM old"), json!([["a"]]));
}
