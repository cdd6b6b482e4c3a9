//! The response to a retry that cannot run. `faults/outcomes` covers lost requests and responses.

use d3b::{Code, Effect};
use d3b_tests::faults::needs::{self, are_met};
use d3b_tests::faults::preload::Faults;
use d3b_tests::sample::database_bytes;
use d3b_tests::{Cluster, ClusterOptions, TestResponse, wait_until};
use serde_json::{Value, json};

use crate::cli::shell::{ctl, one_replica};
use crate::security::access::AuthCluster;

fn post(cluster: &Cluster, path: &str, key: &str, body: &Value) -> TestResponse {
    cluster.http.post_keyed(&cluster.replica(1).url(&format!("/v1/db/shop/{path}")), key, body)
}

fn insert() -> Value {
    json!({"sql": "INSERT INTO t VALUES(1)"})
}

#[test]
fn retry_without_a_quorum_has_an_unknown_effect() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t(n)");
    post(&cluster, "query", "key", &insert()).expect(200);
    [2, 3].into_iter().for_each(|id| cluster.replica_mut(id).kill());
    cluster.replica(1).wait_no_quorum();
    assert_eq!(post(&cluster, "query?timeout=200ms", "key", &insert()).error().effect, Effect::Unknown);
}

#[test]
fn retry_after_a_rename_does_not_deny_the_commit() {
    let cluster = one_replica();
    let replica = cluster.replica(1);
    cluster.create_with("shop", "t(n)");
    post(&cluster, "query", "key", &insert()).expect(200);
    let id = replica.post("/v1/db/shop/transactions", &json!({})).json::<d3b::api::OpenedTransaction>().transaction;
    replica.post(&format!("/v1/db/shop/query?transaction={id}"), &insert()).expect(200);
    let commit = || replica.post(&format!("/v1/db/shop/transactions/{id}/commit"), &json!({}));
    let roll_back = || replica.delete(&format!("/v1/db/shop/transactions/{id}"));
    commit().expect(200);
    assert_eq!(roll_back().expect_error(Code::Precondition).effect, Effect::Kept);
    ctl(&cluster, 0, &["rename", "shop", "old"], "");
    let check_retries = || {
        for retry in [post(&cluster, "query", "key", &insert()), commit(), roll_back()] {
            let error = retry.expect_error(Code::DatabaseNotFound);
            assert_eq!((error.effect, error.settled), (Effect::Unknown, true));
        }
    };
    check_retries();
    let first = post(&cluster, "query", "other", &insert()).expect_error(Code::DatabaseNotFound);
    assert_eq!((first.effect, first.settled), (Effect::None, true));
    cluster.create_with("shop", "t(n)");
    check_retries();
}

#[test]
fn rerun_on_the_next_database_with_the_name_repeats_nothing() {
    let cluster = one_replica();
    cluster.create_with("shop", "t(n)");
    let insert = ["--idempotency-key", "k", "query", "shop", "INSERT INTO t VALUES(1)"];
    ctl(&cluster, 0, &insert, "");
    cluster.replica(1).delete("/v1/db/shop").expect(200);
    cluster.create_with("shop", "t(n)");
    let errors = ctl(&cluster, 8, &insert, "").errors;
    assert!(errors.contains("db-not-found") && !errors.contains("did you mean"), "{errors}");
    assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM t"), 0);
}

#[test]
fn commands_that_cannot_use_a_key_refuse_it() {
    let cluster = one_replica();
    for command in [
        "token create",
        "token rotate 1",
        "login ann",
        "cluster transfer",
        "cluster remove 2",
        "log void 1",
        "kill 1",
        "shell shop",
        "media delete shop a b",
        "run true",
    ] {
        let arguments: Vec<&str> = ["--idempotency-key", "k"].into_iter().chain(command.split(' ')).collect();
        let errors = ctl(&cluster, 2, &arguments, "").errors;
        assert!(errors.contains("does not support --idempotency-key"), "{command}: {errors}");
    }
    ctl(&cluster, 0, &["--idempotency-key", "k", "cluster", "status"], "");
}

/// The second request stands for an earlier attempt that was delayed.
#[test]
fn refused_branch_or_rename_never_takes_effect() {
    let cluster = one_replica();
    cluster.create("shop");
    for route in ["branches", "rename"] {
        let attempt = || post(&cluster, route, route, &json!({"name": "taken"})).expect_error(Code::Exists);
        cluster.create("taken");
        assert!(attempt().settled);
        cluster.replica(1).delete("/v1/db/taken").expect(200);
        assert!(attempt().settled);
    }
}

#[test]
fn keys_of_catalogue_changes_belong_to_one_name() {
    let cluster = one_replica();
    let replica = cluster.replica(1);
    // The last column is the name that has the key.
    let requests = [
        ("POST", "DB/query", r#"{"sql": "DROP TABLE t"}"#, 404, "DB"),
        ("PUT", "DB/file", "", 201, "DB"),
        ("PUT", "DB/quota", r#"{"size": 100000}"#, 200, "DB"),
        ("POST", "DB/sinks", r#"{"url": "http://127.0.0.1:9/"}"#, 201, "DB"),
        ("POST", "DB/branches", r#"{"name": "DB-copy"}"#, 201, "DB-copy"),
        ("POST", "DB/rename", r#"{"name": "DB-copy"}"#, 409, "DB"),
        ("POST", "DB/rename", r#"{"name": "DB-old"}"#, 200, "DB"),
        ("DELETE", "DB-old", "", 200, "DB-old"),
    ];
    for (key, (method, path, body, status, scope)) in requests.into_iter().enumerate() {
        let key = key.to_string();
        let headers = [("idempotency-key", &*key), ("content-type", "application/json")];
        for db in ["ann", "bob"] {
            let [path, body, scope] = [path, body, scope].map(|text| text.replace("DB", db));
            let url = replica.url(&format!("/v1/db/{path}"));
            let headers = &headers[..if body.is_empty() { 1 } else { 2 }];
            let send = || cluster.http.send(method, &url, headers, body.as_bytes()).expect(status);
            let look_up = || replica.get(&format!("/v1/db/{scope}/requests/{key}"));
            look_up().expect_error(Code::NotFound);
            assert_eq!(send().json::<Value>()["slot"], send().json::<Value>()["slot"]);
            look_up().expect(200);
        }
    }
    post(&cluster, "rename", "key", &json!({"name": "one"})).expect_error(Code::DatabaseNotFound);
    post(&cluster, "rename", "key", &json!({"name": "two"})).expect_error(Code::KeyReused);
}

#[test]
fn keys_of_account_changes_belong_to_one_account() {
    let auth = AuthCluster::with(ClusterOptions::replicas(1));
    let eve = auth.account("eve", "reader", &[]);
    let set_role = |token: &str, role: &str| {
        let headers = [("authorization", &*format!("Bearer {token}")), ("idempotency-key", "key")];
        let url = auth.cluster.replica(1).url("/v1/accounts/eve");
        auth.cluster.http.send("PATCH", &url, &headers, json!({ "role": role }).to_string())
    };
    let outcome = |token: &str| auth.get(token, "/v1/db/schemas/requests/key");
    set_role(&eve, "admin").expect_error(Code::Forbidden);
    outcome(&auth.root).expect_error(Code::NotFound);
    let slot = set_role(&auth.root, "writer").expect(200).slot();
    assert_eq!(set_role(&auth.root, "writer").expect(200).slot(), slot);
    set_role(&auth.root, "reader").expect_error(Code::KeyReused);
    assert_eq!(outcome(&auth.root).expect(200).json::<Value>()["outcome"], "ok");
}

#[test]
fn refused_upload_never_takes_effect() {
    let cluster = one_replica();
    let file = database_bytes("CREATE TABLE t AS SELECT zeroblob(20000)");
    let url = cluster.replica(1).url("/v1/db/shop/file");
    let upload = |key| cluster.http.send("PUT", &url, &[("idempotency-key", key)], &file[..]);
    for quota in ["10kB", "unlimited"] {
        ctl(&cluster, 0, &["quota", "--default", "--size", quota], "");
        assert!(upload("first").expect_error(Code::QuotaExceeded).settled);
    }
    upload("second").expect(201);
}

#[test]
fn retry_that_meets_a_lock_gets_its_outcome_until_the_key_expires() {
    let options = ClusterOptions::replicas(1).flag("--lock-idle-timeout", "50s");
    let Some(mut cluster) = are_met(&[needs::PRELOAD]).then(|| Cluster::prepare(options)) else { return };
    let faults = Faults::of(cluster.replica_mut(1));
    cluster.start_all();
    cluster.create_with("shop", "t(n)");
    cluster.create("other");
    let slot = post(&cluster, "query", "key", &insert()).expect(200).slot();
    cluster.replica(1).post("/v1/db/shop/transactions", &json!({"mode": "immediate"})).expect(201);
    let retry = |key| post(&cluster, "query?timeout=200ms", key, &insert());
    retry("new").expect_error(Code::Busy);
    assert_eq!(retry("key").expect(200).slot(), slot);
    faults.set_clock(25 * 3_600_000);
    cluster.replica(1).run("other", "CREATE TABLE t(n)");
    wait_until("the key has expired", || retry("key").status != 200);
    retry("key").expect_error(Code::Busy);
}
