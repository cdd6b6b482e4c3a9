//! Programs run `PRAGMA optimize` on every connection. It only needs the log, the lock and write access if it has work.

use d3b::Code;
use d3b_tests::ClusterOptions;
use d3b_tests::faults::needs::are_met;
use d3b_tests::linked::{self, LinkedProgram};
use serde_json::{Value, json};

use crate::security::access::AuthCluster;

const OPTIMIZE: &str = "PRAGMA optimize";

/// Gives the PRAGMA something to do.
fn add_index(auth: &AuthCluster) {
    for sql in ["DROP INDEX IF EXISTS by_x", "CREATE INDEX by_x ON big(x)"] {
        auth.sql(&auth.root, "shop", sql).expect(200);
    }
}

fn start() -> AuthCluster {
    let auth = AuthCluster::with(ClusterOptions::replicas(1));
    auth.sql(&auth.root, "shop", "CREATE TABLE big AS SELECT 1 AS x UNION SELECT 2").expect(200);
    add_index(&auth);
    auth
}

fn has_work(auth: &AuthCluster) -> bool {
    auth.sql(&auth.root, "shop", "PRAGMA optimize(3)").expect(200).json::<Value>()["rows"] != json!([])
}

fn last_write(auth: &AuthCluster) -> Value {
    auth.sql(&auth.root, "shop", "PRAGMA data_version").expect(200).json::<Value>()["rows"].take()
}

fn post(auth: &AuthCluster, token: &str, route: &str, body: &Value) -> Value {
    let response = auth.send(1, token, "POST", &format!("/v1/db/shop/{route}"), body);
    assert!(response.status < 300 && !response.text().contains(r#""type":"error""#), "{body}: {}", response.text());
    response.json()
}

fn on_stream(auth: &AuthCluster, token: &str, script: &str) {
    let requests: Vec<Value> = script.split("; ").map(|sql| json!({"type": "execute", "stmt": {"sql": sql}})).collect();
    post(auth, token, "v3/pipeline", &json!({ "requests": requests }));
}

/// Each runs the PRAGMA with a token, and must succeed.
const WAYS: &[fn(&AuthCluster, &str)] = &[
    |auth, token| assert_eq!(post(auth, token, "query", &json!({ "sql": OPTIMIZE }))["columns"], json!(["optimize"])),
    |auth, token| on_stream(auth, token, OPTIMIZE),
    |auth, token| on_stream(auth, token, "PRAGMA foreign_keys = OFF; PRAGMA main.optimize = 0x10002"),
    |auth, token| {
        let started = post(auth, token, "transactions", &json!({}));
        let id = started["transaction"].as_str().unwrap();
        post(auth, token, &format!("query?transaction={id}"), &json!({ "sql": OPTIMIZE }));
        post(auth, token, &format!("transactions/{id}/commit"), &json!({}));
    },
    |auth, token| {
        let steps = ["BEGIN", OPTIMIZE, "COMMIT"].map(|sql| json!({"stmt": {"sql": sql}}));
        let reply =
            post(auth, token, "v3/pipeline", &json!({"requests": [{"type": "batch", "batch": {"steps": steps}}]}));
        assert_eq!(reply["results"][0]["response"]["result"]["step_errors"], json!([null, null, null]));
    },
];

#[test]
fn only_a_writer_with_work_uses_the_log_or_the_lock() {
    let auth = start();
    let [reader, writer] = ["reader", "writer"].map(|role| auth.account(role, role, &["shop"]));
    for (index, way) in WAYS.iter().enumerate() {
        add_index(&auth);
        let before = last_write(&auth);
        way(&auth, &reader);
        on_stream(&auth, &writer, "PRAGMA query_only = ON; PRAGMA optimize");
        assert_eq!(last_write(&auth), before, "way {index}");
        way(&auth, &writer);
        assert!(!has_work(&auth), "way {index}");

        let before = last_write(&auth);
        let holder = post(&auth, &auth.root, "transactions", &json!({"mode": "immediate"}));
        way(&auth, &writer);
        assert_eq!(last_write(&auth), before, "way {index}");
        let path = format!("/v1/db/shop/transactions/{}", holder["transaction"].as_str().unwrap());
        assert!(auth.send(1, &auth.root, "DELETE", &path, &Value::Null).status < 300);
    }
}

#[test]
fn waits_for_the_lock_if_it_has_work() {
    let auth = start();
    let holder = post(&auth, &auth.root, "transactions", &json!({"mode": "immediate"}));
    let optimize =
        |timeout| auth.send(1, &auth.root, "POST", &format!("/v1/db/shop/query{timeout}"), &json!({ "sql": OPTIMIZE }));
    optimize("?timeout=1s").expect_error(Code::Busy);
    assert!(has_work(&auth));
    post(&auth, &auth.root, &format!("transactions/{}/commit", holder["transaction"].as_str().unwrap()), &json!({}));
    optimize("").expect(200);
    assert!(!has_work(&auth));
}

#[test]
fn works_over_quota_and_is_skipped_where_nothing_may_write() {
    let auth = start();
    let writer = auth.account("writer", "writer", &["shop"]);
    let set =
        |method, route, body| auth.send(1, &auth.root, method, &format!("/v1/db/shop/{route}"), &body).expect(200);
    auth.sql(&auth.root, "schemas", OPTIMIZE).expect(200);
    auth.get(&writer, "/v1/db/shop/query?sql=PRAGMA+optimize").expect(200);
    post(&auth, &writer, "batch?read_only=true", &json!({"statements": [{ "sql": OPTIMIZE }]}));
    set("PATCH", "limits", json!({"access": "read-only"}));
    WAYS.iter().for_each(|way| way(&auth, &writer));
    assert!(has_work(&auth));

    set("PATCH", "limits", json!({"access": "read-write"}));
    set("PUT", "quota", json!({"size": 1}));
    auth.sql(&writer, "shop", "ANALYZE").expect_error(Code::QuotaExceeded);
    auth.sql(&writer, "shop", OPTIMIZE).expect(200);
    assert!(!has_work(&auth));
}

#[test]
fn linked_program_optimizes_when_it_may() {
    if !are_met(&[linked::NEEDS]) {
        return;
    }
    let auth = start();
    let endpoint = auth.cluster.replica(1).url("");
    let connect = |token: &str| {
        let environment = [("D3B_TOKEN", token), ("D3B_ENDPOINTS", &endpoint)];
        LinkedProgram::start_with(std::slice::from_ref(&endpoint), "shop", &environment)
    };
    connect(&auth.account("reader", "reader", &["shop"])).run_all("PRAGMA optimize; BEGIN; PRAGMA optimize; COMMIT");
    let mut program = connect(&auth.root);
    program.run_all("PRAGMA query_only = ON; PRAGMA optimize; PRAGMA query_only = OFF");
    assert!(program.run("PRAGMA optimize(3)").unwrap().contains(&r#"ANALYZE "main"."big""#.into()));

    program.run_all("CREATE INDEX doubled ON big(x + 1); PRAGMA analysis_limit = 400; PRAGMA optimize = 0x10002");
    assert_eq!(program.run("SELECT stat FROM sqlite_stat1 WHERE idx = 'doubled'").unwrap(), ["2 1"]);
    let before = last_write(&auth);
    program.run_all(OPTIMIZE);
    assert_eq!((last_write(&auth), program.in_transaction), (before, false));
}
