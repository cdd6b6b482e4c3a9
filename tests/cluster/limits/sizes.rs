//! Large values, many parameters, long transactions, and the settings that limit a write.

use d3b::{Code, effort};
use d3b_tests::{Cluster, ClusterOptions, Http, TestReplica, wait_until};
use serde_json::{Value, json};

use crate::api::websocket::TestSocket;
use crate::limits::slow_queries::{PAUSE, PAUSE_VARIABLE};

const INSERT: &str = "INSERT INTO t VALUES(?)";

/// Runs statements on a Hrana stream, and returns its baton. They must succeed.
#[track_caller]
fn hrana(replica: &TestReplica, baton: &Value, stmts: &[Value]) -> Value {
    let requests: Vec<Value> = stmts.iter().map(|stmt| json!({"type": "execute", "stmt": stmt})).collect();
    let response: Value =
        replica.post("/v1/db/shop/v3/pipeline", &json!({"baton": baton, "requests": requests})).expect(200).json();
    let failed = response["results"].as_array().unwrap().iter().find(|result| result["type"] != "ok");
    assert_eq!(failed, None);
    response["baton"].clone()
}

fn stmt(sql: &str) -> Value {
    json!({ "sql": sql })
}

/// Encodes a length-delimited protobuf field.
fn field(tag: u8, bytes: &[u8]) -> Vec<u8> {
    let mut out = vec![tag << 3 | 2];
    let mut length = bytes.len();
    while length >= 0x80 {
        out.push(length as u8 | 0x80);
        length >>= 7;
    }
    out.push(length as u8);
    out.extend_from_slice(bytes);
    out
}

fn insert_with_protobuf(replica: &TestReplica, blob: &[u8]) {
    let stmt = [field(1, INSERT.as_bytes()), field(3, &field(5, blob))].concat();
    let body = field(2, &field(2, &field(1, &stmt)));
    Http::new().send("POST", &replica.url("/v1/db/shop/v3-protobuf/pipeline"), &[], &body[..]).expect(200);
}

#[test]
fn value_too_large_for_log_reaches_lagging_replica() {
    let size = 9 << 20;
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t(x)");
    let lagging = cluster.follower();
    cluster.replica_mut(lagging).kill();
    let [host, other] = cluster.others(lagging)[..] else { panic!("expected two replicas") };
    insert_with_protobuf(cluster.replica(host), &vec![7; size]);
    let baton = hrana(cluster.replica(host), &Value::Null, &[stmt("BEGIN IMMEDIATE")]);
    let insert = json!({"sql": INSERT, "args": [{"type": "text", "value": "x".repeat(size)}]});
    hrana(cluster.replica(other), &baton, &[insert, stmt("COMMIT")]);
    cluster.replica_mut(lagging).start_ready();
    assert_eq!(cluster.replica(lagging).value("shop", "SELECT sum(octet_length(x)) FROM t"), 2 * size);
    cluster.assert_same_everywhere();
}

#[test]
fn largest_value_works_on_every_route_without_election() {
    const VALUE_MAX: usize = 64 << 20;
    // The reduced size is still too large for a log entry.
    let size = effort::size(9 << 20, VALUE_MAX - 100);
    let cluster = Cluster::start();
    cluster.create_with("shop", "t(x)");
    let leader = cluster.replica(cluster.leader());
    let follower = cluster.replica(cluster.follower());
    let ballot = leader.cluster_info().ballot;
    let text = "x".repeat(size);
    let rest = json!({"sql": INSERT, "args": [text]});
    let insert = json!({"sql": INSERT, "args": [{"type": "text", "value": text}]});
    leader.post("/v1/db/shop/query", &rest).expect(200);
    follower.post("/v1/db/shop/batch", &json!({ "statements": [rest] })).expect(200);
    insert_with_protobuf(leader, text.as_bytes());
    let response = TestSocket::greeted(leader, "").call(json!({"type": "execute", "stream_id": 0, "stmt": insert}));
    assert_eq!(response["type"], "response_ok", "{response}");
    let baton = hrana(leader, &Value::Null, &[stmt("BEGIN")]);
    hrana(follower, &baton, &[insert, stmt("COMMIT")]);
    let file = cluster.directory().join("value");
    std::fs::write(&file, &text).unwrap();
    let argument = format!("blob:@{}", file.display());
    let output = cluster.d3bctl().args(["--timeout", "2m", "query", "shop", INSERT, &argument]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    leader.sql("shop", "UPDATE t SET x = ? WHERE rowid = 1", json!(["y".repeat(size)]));
    assert_eq!(follower.value("shop", "SELECT sum(octet_length(x)) FROM t"), 6 * size);
    assert_eq!(leader.cluster_info().ballot, ballot, "leadership must not change");
    hrana(follower, &Value::Null, &[stmt("SELECT x FROM t WHERE rowid = 3")]);
    leader.try_sql("shop", INSERT, json!(["x".repeat(VALUE_MAX + 1)])).expect_error(Code::TooLarge);
    cluster.assert_same_everywhere();
}

#[test]
fn statement_takes_250000_parameters() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(a, b, c, d, e)");
    let replica = cluster.replica(1);
    let insert = format!("INSERT INTO t VALUES{}", ["(?,?,?,?,?)"; 50_000].join(","));
    replica.sql("shop", &insert, json!(vec![1; 250_000]));
    assert_eq!(replica.value("shop", "SELECT sum(a + b + c + d + e) FROM t"), 250_000);
    replica.try_sql("shop", "SELECT ?250001", json!([])).expect_error(Code::SqlError);
    let numbered: Vec<String> = (1..=32_767).map(|number| format!("?{number}")).collect();
    replica.try_sql("shop", &format!("SELECT 1 IN ({})", numbered.join(",")), json!([])).expect_error(Code::TooLarge);
    let values = format!(r#"{{"sql":"\\","args":[{}0]}}"#, "0,".repeat(4_000_001));
    Http::new().send("POST", &replica.url("/v1/db/shop/query"), &[], values.as_str()).expect_error(Code::TooLarge);
}

/// It is small when encoded, but the thread that routes all entries would need long to decode it.
#[test]
fn batch_with_very_many_arguments_is_replicated_as_a_file() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(x)");
    let insert = json!({ "sql": "INSERT INTO t VALUES(?100000)", "args": vec![0; 100_000] });
    cluster.replica(1).post("/v1/db/shop/batch", &json!({ "statements": vec![insert; 3] })).expect(200);
    let log = cluster.replica(1).get("/v1/log?db=shop").expect(200).text();
    assert!(log.contains("CREATE TABLE") && !log.contains("INSERT"), "{log:.1000}");
}

#[test]
fn change_of_an_account_is_bounded_before_it_is_logged() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    replica
        .post("/v1/accounts", &json!({ "account": "root", "password": "a long password", "role": "admin" }))
        .expect(201);
    let login = [("Authorization", "Basic cm9vdDphIGxvbmcgcGFzc3dvcmQ=")];
    let change = json!({ "password": "another password", "keep_tokens": vec!["0123456789ab"; 25_000] }).to_string();
    cluster
        .http
        .send("PATCH", &replica.url("/v1/accounts/root"), &login, change.as_bytes())
        .expect_error(Code::TooLarge);
}

#[test]
fn transaction_takes_many_statements() {
    let count = effort::size(12_000, 100_000);
    let cluster = Cluster::start();
    cluster.create_with("shop", "t(x)");
    let insert = stmt(&format!("INSERT INTO t VALUES('{}')", "x".repeat(50)));
    let mut baton = hrana(cluster.replica(1), &Value::Null, &[stmt("BEGIN")]);
    for _ in 0..count / 1_000 {
        baton = hrana(cluster.replica(1), &baton, &vec![insert.clone(); 1_000]);
    }
    hrana(cluster.replica(2), &baton, &[stmt("COMMIT")]);
    cluster.replica(3).post("/v1/db/shop/batch", &json!({ "statements": vec![insert; count] })).expect(200);
    assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM t"), 2 * count);
    cluster.assert_same_everywhere();
}

#[test]
fn receiving_replica_decides_limits_for_all() {
    let mut cluster = Cluster::prepare(ClusterOptions::default());
    cluster.replica_mut(1).set_environment("D3BD_LIMITS_WRITE_MAX", "1MiB");
    cluster.replica_mut(1).set_environment("D3BD_LIMITS_STEPS_MAX", "1000000");
    cluster.replica_mut(2).set_environment("D3BD_LIMITS_WRITE_MAX", "64GiB");
    cluster.replica_mut(3).set_environment("D3BD_TRANSACTIONS_MEMORY", "8MiB");
    cluster.start_all();
    cluster.create_with("shop", "t(x)");
    let counting =
        "INSERT INTO t WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 200000) SELECT max(i) FROM n";
    for (sql, setting) in [("INSERT INTO t VALUES(zeroblob(2000000))", "write_max"), (counting, "steps_max")] {
        let error = cluster.replica(1).try_sql("shop", sql, json!([])).expect_error(Code::TooLarge);
        assert!(error.hint.is_some_and(|hint| hint.contains(setting)), "{sql}");
        cluster.replica(2).run("shop", sql);
        cluster.replica(3).run("shop", sql);
    }
    // A cached statement is subject to the limit on compiling, too.
    let columns = (0..1_000).map(|column| format!("c{column}")).collect::<Vec<_>>().join(", ");
    cluster.replica(2).run("shop", &format!("CREATE TABLE wide({columns})"));
    let lookups = format!("INSERT INTO t SELECT 1 IN (x{}) FROM t{}", ", x".repeat(1_000), ", wide".repeat(20));
    (0..3).for_each(|_| drop(cluster.replica(2).run("shop", &lookups)));
    cluster.replica(1).try_sql("shop", &lookups, json!([])).expect_error(Code::TooLarge);
    for (id, sql, args) in [
        (1, counting, json!([])),
        (3, "SELECT length(?)", json!(["x".repeat(4 << 20)])),
        (3, "INSERT INTO t VALUES(zeroblob(8000000))", json!([])),
    ] {
        let replica = cluster.replica(id);
        let opened: Value = replica.post("/v1/db/shop/transactions", &json!({})).expect(201).json();
        let path = format!("/v1/db/shop/query?transaction={}", opened["transaction"].as_str().unwrap());
        replica.post(&path, &json!({"sql": sql, "args": args})).expect_error(Code::TooLarge);
    }
    assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM t"), 4);
    cluster.assert_same_everywhere();
}

#[test]
fn running_write_outlasts_default_timeout() {
    // With the pause, this takes three seconds.
    let long = "INSERT INTO t WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 17000) SELECT max(i) FROM n";
    let options = ClusterOptions::default().flag("--request-timeout", "2s").environment(PAUSE_VARIABLE, PAUSE);
    let mut cluster = Cluster::with(options);
    cluster.create_with("shop", "t(x)");
    cluster.create_with("other", "t(x)");
    let short = stmt("INSERT INTO t VALUES(1)");
    std::thread::scope(|scope| {
        // A client's own timeout is not extended.
        scope.spawn(|| {
            cluster.replica(3).post("/v1/db/other/query?timeout=2s", &stmt(long)).expect_error(Code::OutcomeUnknown)
        });
        scope.spawn(|| hrana(cluster.replica(1), &Value::Null, &[stmt(long)]));
        let is_logged = |text| cluster.replica(2).get("/v1/log?db=shop").text().contains(text);
        wait_until("the long write is in the log", || is_logged("17000"));
        scope.spawn(|| hrana(cluster.replica(2), &Value::Null, std::slice::from_ref(&short)));
        // If the transaction got the lock first, the short write would exceed its busy timeout.
        wait_until("the short write is in the log", || is_logged("VALUES(1)"));
        let baton =
            hrana(cluster.replica(2), &Value::Null, &[stmt("PRAGMA busy_timeout=60000"), stmt("BEGIN IMMEDIATE")]);
        hrana(cluster.replica(3), &baton, &[stmt(long), stmt("COMMIT")]);
    });
    let leader = cluster.leader();
    assert_eq!(cluster.replica(leader).value("shop", "SELECT count(*) FROM t"), 3);
    for id in cluster.others(leader) {
        cluster.replica_mut(id).kill();
    }
    let error = cluster.replica(leader).post("/v1/db/shop/query", &short).error();
    assert!(matches!(error.code, Code::OutcomeUnknown | Code::NoQuorum), "{error}");
}
