//! Rows read and written, and statement statistics.

use d3b::Code;
use d3b::api::statements::StatementList;
use d3b::api::{OpenedTransaction, RequestList};
use d3b_tests::{Cluster, ClusterOptions, wait_for};
use serde_json::{Value, json};

use super::fair_share::{ENDLESS, start_query};
use crate::cli::shell::run;
use crate::security::access::AuthCluster;
use crate::security::escalation::sign;
use crate::security::tenant_tokens::{claims, new_key, sign_current};

const TABLE: &str = "t(id INTEGER PRIMARY KEY, n)";
const FILL: &str = "INSERT INTO t(n) SELECT value FROM generate_series(1, 100)";

fn usage(result: &Value) -> [u64; 2] {
    ["rows_read", "rows_written"].map(|field| result[field].as_u64().unwrap_or_else(|| panic!("{result}")))
}

/// Returns the calls, rows read and rows written of a statement.
fn totals(list: &StatementList, statement: &str) -> Option<[u64; 3]> {
    let totals = list.statements.iter().find(|it| it.statement == statement)?.totals;
    Some([totals.calls, totals.rows_read, totals.rows_written])
}

#[test]
fn counts_rows_that_statements_visit_and_change() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", TABLE);
    for (sql, expected) in [
        (FILL, [100, 100]),
        ("SELECT n FROM t WHERE id = 7", [1, 0]),
        ("SELECT n FROM t WHERE id = 0", [0, 0]),
        ("SELECT id FROM t WHERE n = 7", [100, 0]),
        ("SELECT count(*) FROM t", [100, 0]),
        ("SELECT max(id) FROM t", [1, 0]),
        ("SELECT DISTINCT n % 3 FROM t ORDER BY 1 DESC", [100, 0]),
        ("SELECT * FROM t WHERE id > 90", [10, 0]),
        ("UPDATE t SET n = 0 WHERE id = 1", [1, 1]),
        ("CREATE TABLE k(n PRIMARY KEY) WITHOUT ROWID", [0, 0]),
        ("CREATE TRIGGER copy AFTER DELETE ON t BEGIN INSERT INTO k VALUES(old.id); END", [0, 0]),
        ("DELETE FROM t WHERE id = 2", [1, 2]),
        ("SELECT n FROM k WHERE n = 2", [1, 0]),
        ("DELETE FROM k", [0, 1]),
        ("CREATE TABLE u AS SELECT * FROM t", [99, 99]),
    ] {
        // A repeated read is cached, and then runs on the network thread.
        for _ in 0..if sql.starts_with("SELECT") { 4 } else { 1 } {
            let [read, written] = usage(&cluster.replica(1).try_sql("shop", sql, json!([])).expect(200).json());
            // SQLite's own reads of the schema table count too.
            let is_schema_read = sql.starts_with("CREATE") && read >= expected[0];
            assert!((read == expected[0] || is_schema_read) && written == expected[1], "{sql}: {read}, {written}");
        }
    }
}

#[test]
fn every_route_reports_rows_and_each_statement_counts_once() {
    const SCAN: &str = "SELECT sum(n) FROM t";
    const UPDATE: &str = "UPDATE t SET n = -n WHERE id = 5";
    let mut cluster = Cluster::start();
    cluster.create_with("shop", TABLE);
    cluster.replica(1).run("shop", FILL);
    let mut calls = 0;
    let mut check = |scan: &Value, update: &Value| {
        assert_eq!([usage(scan), usage(update)], [[100, 0], [1, 1]]);
        calls += 1;
    };
    for id in cluster.ids() {
        let replica = cluster.replica(id);
        let post = |path: &str, body| replica.post(&format!("/v1/db/shop/{path}"), &body).expect(200).json::<Value>();
        let both = |path: &str| [SCAN, UPDATE].map(|sql| post(path, json!({"sql": sql})));
        for _ in 0..4 {
            let [scan, update] = both("query");
            check(&scan, &update);
        }
        let batch = post("batch", json!({"statements": [{"sql": SCAN}, {"sql": UPDATE}]}));
        check(&batch["results"][0], &batch["results"][1]);
        let script = cluster.http.send("POST", &replica.url("/v1/db/shop/script"), &[], format!("{SCAN}; {UPDATE};"));
        let script: Value = script.expect(200).json();
        check(&script["results"][0], &script["results"][1]);
        let requests = [SCAN, UPDATE].map(|sql| json!({"type": "execute", "stmt": {"sql": sql}}));
        let results = &post("v3/pipeline", json!({"requests": requests}))["results"];
        check(&results[0]["response"]["result"], &results[1]["response"]["result"]);
        // Two of the replicas forward these to the host of the transaction.
        let opened = cluster.replica(1).post("/v1/db/shop/transactions", &json!({"mode": "immediate"}));
        let transaction = opened.expect(201).json::<OpenedTransaction>().transaction;
        for _ in 0..4 {
            let [scan, update] = both(&format!("query?transaction={transaction}"));
            check(&scan, &update);
        }
        post(&format!("transactions/{transaction}/commit"), json!({}));
        let keyed =
            || cluster.http.post_keyed(&replica.url("/v1/db/shop/query"), &format!("k{id}"), &json!({"sql": UPDATE}));
        let read_only = post("batch?read_only=true", json!({"statements": [{"sql": SCAN}]}));
        check(&read_only["results"][0], &keyed().expect(200).json());
        assert_eq!(usage(&keyed().expect(200).json()), [0, 0]);
    }
    cluster
        .replica(2)
        .try_sql("shop", "INSERT INTO t VALUES(200, 1), (1, 1)", json!([]))
        .expect_error(Code::Constraint);
    cluster.replica(3).run("shop", "VACUUM");
    cluster.assert_same_everywhere();
    let list = |cluster: &Cluster, query| {
        cluster.replica(1).get(&format!("/v1/statements?{query}")).expect(200).json::<StatementList>()
    };
    let all = list(&cluster, "cluster=true");
    assert_eq!(totals(&all, SCAN), Some([calls, 100 * calls, 0]), "{all:?}");
    assert_eq!(totals(&all, "UPDATE t SET n = -n WHERE id = ?"), Some([calls; 3]), "{all:?}");
    assert_eq!(totals(&all, "INSERT INTO t VALUES(...)"), Some([1, 1, 1]), "{all:?}");
    assert_eq!([totals(&all, "VACUUM"), totals(&list(&cluster, ""), "VACUUM")], [Some([1, 0, 0]), None]);
    assert!(all.unavailable.is_empty() && all.statements.iter().all(|it| it.totals.time_us > 0), "{all:?}");

    let printed = run(cluster.d3bctl().args(["statements", "--db", "shop", "--sort", "rows-read", "-n", "1"]), "");
    let top: StatementList = serde_json::from_str(&printed.out).unwrap();
    assert_eq!((printed.code, top.statements.len(), totals(&top, SCAN)), (0, 1, totals(&all, SCAN)));
    let lost = if cluster.leader() == 3 { 2 } else { 3 };
    cluster.replica_mut(lost).kill();
    assert_eq!(list(&cluster, "cluster=true").unavailable, [lost]);
    assert_ne!(run(cluster.d3bctl_at(&[1]).arg("statements"), "").code, 0);
}

#[test]
fn statistics_hold_no_values_and_reach_only_readers_of_their_database() {
    let auth = &AuthCluster::with(ClusterOptions::replicas(3));
    let key = new_key(auth);
    let tenant = &sign(&key, &claims("shop", "writer"));
    let monitor = &auth.account("prometheus", "monitor", &[]);
    for db in ["shop", "other"] {
        auth.sql(&auth.root, db, "SELECT name FROM users WHERE name IN ('hush', \"hush\") -- hush").expect(200);
        auth.sql(&auth.root, db, "UPDATE users SET name = 'it's hush' WHERE id = 1").expect(400);
    }
    let get = |token: &str, query: &str| {
        auth.send(2, token, "GET", &format!("/v1/statements?cluster=true{query}"), &Value::Null)
    };
    let listed = |token: &str| {
        let list: StatementList = get(token, "").expect(200).json();
        assert!(list.unavailable.is_empty(), "{list:?}");
        let mut lines: Vec<_> = list.statements.iter().map(|it| format!("{}: {}", it.db, it.statement)).collect();
        lines.sort();
        lines
    };
    let [other, shop] = ["other", "shop"].map(|db| format!("{db}: SELECT name FROM users WHERE name IN (...)"));
    assert_eq!(listed(&auth.root), [&*other, &*shop]);
    assert_eq!(listed(tenant), [&*shop]);
    assert!(listed(monitor).is_empty());
    get(tenant, "&db=other").expect_error(Code::Forbidden);
    get(monitor, "&db=shop").expect_error(Code::Forbidden);

    auth.send(1, &auth.root, "PATCH", "/v1/db/shop/limits", &json!({"access": "suspended"})).expect(200);
    get(tenant, "").expect_error(Code::Forbidden);
    auth.send(1, &auth.root, "PATCH", "/v1/db/shop/limits", &json!({"access": "read-write"})).expect(200);

    auth.send(1, &auth.root, "DELETE", "/v1/db/shop", &Value::Null).expect(200);
    auth.create(&auth.root, "shop").expect(201);
    assert!(listed(&sign_current(auth, &key, "shop", "reader")).is_empty());
    assert_eq!(listed(&auth.root), [&*other]);
    get(tenant, "").expect_error(Code::Unauthorized);
}

#[test]
fn any_replica_lists_and_ends_the_requests_of_the_cluster() {
    let auth = &AuthCluster::with(ClusterOptions::replicas(3).flag("--request-timeout", "60s"));
    let key = new_key(auth);
    let [tenant, neighbour] = &["shop", "other"].map(|db| sign(&key, &claims(db, "reader")));
    let send =
        |token: &str, method, path: &str| auth.send(2, token, method, &format!("/v1/requests{path}"), &Value::Null);
    let list = |token: &str, query| send(token, "GET", query).expect(200).json::<RequestList>().requests;
    let _read = start_query(auth, tenant, "shop", ENDLESS, "*/*");
    let read = wait_for("replica 2 lists the read", || list(tenant, "?cluster=true").pop());
    assert!(list(tenant, "").is_empty() && list(neighbour, "?cluster=true").is_empty());
    let path = format!("/{}?cluster=true", read.id);
    send(neighbour, "DELETE", &path).expect_error(Code::NotFound);
    send(tenant, "DELETE", &path).expect(200);
    d3b_tests::wait_until("the read ends", || list(&auth.root, "?cluster=true").is_empty());
}
