//! The operator can see, end and limit the work of a tenant.

use std::io::{Read as _, Write as _};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use d3b::api::{DatabaseInfo, OpenedTransaction, RequestKind, RequestList, RunningRequest, WaitState};
use d3b::{Code, Effect};
use d3b_tests::raw::read_to_end;
use d3b_tests::{ClusterOptions, TestResponse, wait_for, wait_until};
use serde_json::{Value, json};

use super::fair_share::{ENDLESS, LIMIT, metric, start_query};
use super::slow_queries::PAUSE_VARIABLE;
use crate::api::websocket::TestSocket;
use crate::cli::shell::run;
use crate::security::access::AuthCluster;
use crate::security::escalation::sign;
use crate::security::tenant_tokens::{claims, new_key, open, sign_current};

const INSERT: &str = "INSERT INTO orders(user, total) VALUES(1, 4111)";
const COUNT: &str = "SELECT count(*) FROM orders WHERE total = 4111";

/// Returns a cluster and a tenant token for `shop`. No timeout ends a wait during a test.
fn start(replicas: u32) -> (AuthCluster, String) {
    let options =
        ClusterOptions::replicas(replicas).flag("--lock-idle-timeout", "50s").flag("--request-timeout", "60s");
    let auth = AuthCluster::with(options);
    let token = sign(&new_key(&auth), &claims("shop", "admin"));
    (auth, token)
}

/// Runs d3bctl as an admin.
#[track_caller]
pub(super) fn ctl(auth: &AuthCluster, arguments: &str) -> Value {
    let printed = run(auth.cluster.d3bctl().env("D3B_TOKEN", &auth.root).arg("-y").args(arguments.split(' ')), "");
    assert_eq!(printed.code, 0, "{arguments}: {printed:?}");
    serde_json::from_str(&printed.out).unwrap()
}

#[track_caller]
pub(super) fn wait_listed(auth: &AuthCluster, kind: RequestKind, state: WaitState) -> RunningRequest {
    wait_for(&format!("top shows a {kind:?} in state {state:?}"), || {
        // It fails while a replica is slow to respond.
        let printed = run(auth.cluster.d3bctl().env("D3B_TOKEN", &auth.root).args(["top", "--db", "shop"]), "");
        let list: RequestList = serde_json::from_str(&printed.out).unwrap_or_else(|_| panic!("{printed:?}"));
        list.requests.into_iter().find(|it| it.kind == kind && it.state == state)
    })
}

fn begin(auth: &AuthCluster, replica: u32, token: &str) -> TestResponse {
    auth.send(replica, token, "POST", "/v1/db/shop/transactions", &json!({"mode": "immediate"}))
}

/// Leaves a transaction idle after an insert, and returns the path of its commit.
fn hold_lock(auth: &AuthCluster, token: &str) -> String {
    let id = begin(auth, 1, token).expect(201).json::<OpenedTransaction>().transaction;
    auth.send(1, token, "POST", &format!("/v1/db/shop/query?transaction={id}"), &json!({"sql": INSERT})).expect(200);
    format!("/v1/db/shop/transactions/{id}/commit")
}

#[test]
fn top_shows_lock_holders_and_waiters_and_kill_ends_each() {
    let (auth, tenant) = &start(3);
    let commit = hold_lock(auth, tenant);
    let holder = wait_listed(auth, RequestKind::Transaction, WaitState::Idle);
    assert_eq!((holder.account.as_deref(), holder.holds_lock, &*holder.statement), (Some("root/shop"), true, INSERT));
    assert!(holder.cpu_us > Some(0), "{holder:?}");
    assert_eq!(ctl(auth, "requests list --db other")["requests"], json!([]));
    let insert = |replica| auth.send(replica, tenant, "POST", "/v1/db/shop/query", &json!({"sql": INSERT}));
    std::thread::scope(|scope| {
        // The leader keeps the queue, so wait both there and elsewhere.
        for replica in 1..=3 {
            let write = scope.spawn(move || insert(replica));
            let transaction = scope.spawn(move || begin(auth, replica, tenant));
            for (kind, request) in [(RequestKind::Write, write), (RequestKind::Transaction, transaction)] {
                let waiter = wait_listed(auth, kind, WaitState::LockWait);
                assert!(!waiter.holds_lock && (replica > 1 || metric(auth, "d3b_lock_waiters") > 0.0));
                ctl(auth, &format!("kill {}", waiter.id));
                request.join().unwrap().expect_error(Code::Cancelled);
            }
        }
    });
    auth.send(1, tenant, "POST", "/v1/db/shop/query?timeout=1s", &json!({"sql": INSERT})).expect_error(Code::Busy);
    assert_eq!(["d3b_lock_timeouts_total", "d3b_lock_waiters"].map(|name| metric(auth, name)), [1.0, 0.0]);
    ctl(auth, &format!("requests cancel {}", holder.id));
    insert(2).expect(200);
    auth.send(3, tenant, "POST", &commit, &json!({})).expect_error(Code::TransactionNotFound);
    assert_eq!(auth.sql(tenant, "shop", COUNT).rows(), json!([[1]]));
}

#[test]
fn begin_that_loses_its_access_fails_with_the_rest_of_its_pipeline() {
    for (command, cause) in [("limits shop --access suspended", "suspended"), ("token revoke --db shop", "revoked")] {
        let (auth, tenant) = &start(1);
        hold_lock(auth, &auth.root);
        let requests = ["BEGIN IMMEDIATE", INSERT].map(|sql| json!({"type": "execute", "stmt": {"sql": sql}}));
        let body = json!({ "requests": requests });
        let reply: Value = std::thread::scope(|scope| {
            let request = scope.spawn(|| auth.send(1, tenant, "POST", "/v1/db/shop/v3/pipeline", &body));
            wait_listed(auth, RequestKind::Transaction, WaitState::LockWait);
            ctl(auth, command);
            request.join().unwrap().expect(200).json()
        });
        let [begin, insert] = [0, 1].map(|index| reply["results"][index]["error"]["message"].to_string());
        assert!(begin.contains("the transaction was not started") && begin.contains(cause), "{reply}");
        assert_eq!(insert, begin, "the INSERT must not start");
    }
}

#[test]
fn kill_and_suspension_end_a_cursor_that_is_not_being_fetched() {
    let (auth, tenant) = &start(1);
    // The rows fill a chunk, so the cursor responds while the statement continues.
    let sql = format!("SELECT printf('%1000d', value) FROM generate_series(1, 100) UNION ALL {ENDLESS}");
    for is_suspended in [false, true] {
        let mut socket = TestSocket::greeted(auth.cluster.replica(1), tenant);
        let batch = json!({"steps": [{"stmt": {"sql": sql}}]});
        socket.call(json!({"type": "open_cursor", "stream_id": 0, "cursor_id": 1, "batch": batch}));
        socket.call(json!({"type": "fetch_cursor", "cursor_id": 1, "max_count": 2}));
        let read = wait_listed(auth, RequestKind::Read, WaitState::Running);
        ctl(
            auth,
            &if is_suspended { "limits shop --access suspended".to_owned() } else { format!("kill {}", read.id) },
        );
        wait_until("the read has ended", || ctl(auth, "top")["requests"] == json!([]));
    }
}

/// An insert whose argument has `bytes`.
fn padded_insert(bytes: usize) -> Value {
    json!({"sql": "INSERT INTO orders(user, total) VALUES(1, 4111 + 0 * length(?))", "args": ["x".repeat(bytes)]})
}

/// Waits until `at_lock` writes wait for the lock, and `queued` others for their window.
fn wait_for_writes(auth: &AuthCluster, at_lock: usize, queued: usize) {
    wait_until(&format!("{at_lock} writes wait for the lock and {queued} are queued"), || {
        let list: RequestList = auth.get(&auth.root, "/v1/requests").expect(200).json();
        let count =
            |state| list.requests.iter().filter(|it| it.kind == RequestKind::Write && it.state == state).count();
        [WaitState::LockWait, WaitState::Queued].map(count) == [at_lock, queued]
    });
}

#[test]
fn stalled_window_releases_its_writes() {
    let (auth, tenant) = &start(1);
    let insert = &padded_insert(400_000);
    let send = |parameters: &str| auth.send(1, tenant, "POST", &format!("/v1/db/shop/query?{parameters}"), insert);
    let id = begin(auth, 1, tenant).expect(201).json::<OpenedTransaction>().transaction;
    send(&format!("transaction={id}")).expect(200);
    std::thread::scope(|scope| {
        for _ in 0..5 {
            scope.spawn(|| send("timeout=600s").expect(200));
        }
        wait_for_writes(auth, 5, 0);
        auth.send(1, tenant, "POST", &format!("/v1/db/shop/transactions/{id}/commit"), &json!({})).expect(200);
    });
    assert_eq!(auth.sql(tenant, "shop", COUNT).rows(), json!([[6]]));
}

#[test]
fn large_writes_queue_outside_the_log_but_files_and_commits_pass_them() {
    let options = ClusterOptions::replicas(1).flag("--lock-idle-timeout", "50s").flag("--request-timeout", "600s");
    let auth = &AuthCluster::with(options.environment("D3B_TEST_WINDOW_PAUSE", "3600000"));
    let tenant = &sign(&new_key(auth), &claims("shop", "writer"));
    let insert = &padded_insert(400_000);
    let send = |parameters: &str| auth.send(1, tenant, "POST", &format!("/v1/db/shop/query?{parameters}"), insert);
    let id = begin(auth, 1, tenant).expect(201).json::<OpenedTransaction>().transaction;
    send(&format!("transaction={id}")).expect(200);
    std::thread::scope(|scope| {
        let mut writes: Vec<_> = (0..5).map(|_| scope.spawn(|| send("timeout=600s"))).collect();
        wait_for_writes(auth, 2, 3);
        writes.push(scope.spawn(|| auth.send(1, tenant, "POST", "/v1/db/shop/query", &padded_insert(9 << 20))));
        wait_for_writes(auth, 3, 3);
        send("timeout=2s").expect_error(Code::Busy);
        let large = format!("UPDATE orders SET total = length('{}')", "x".repeat(400_000));
        let requests = ["PRAGMA busy_timeout = 0", &large].map(|sql| json!({"type": "execute", "stmt": {"sql": sql}}));
        let impatient = auth.send(1, tenant, "POST", "/v1/db/shop/v3/pipeline", &json!({"requests": requests}));
        assert_eq!(impatient.expect(200).json::<Value>()["results"][1]["error"]["code"], "SQLITE_BUSY");
        ctl(auth, &format!("kill {}", wait_listed(auth, RequestKind::Write, WaitState::Queued).id));
        let other = json!({"sql": "CREATE TABLE large AS SELECT ?", "args": insert["args"]});
        auth.send(1, &auth.root, "POST", "/v1/db/other/query", &other).expect(200);
        auth.send(1, tenant, "POST", &format!("/v1/db/shop/transactions/{id}/commit"), &json!({})).expect(200);
        let mut statuses: Vec<_> = writes.into_iter().map(|write| write.join().unwrap().status).collect();
        statuses.sort_unstable();
        assert_eq!(statuses, [200, 200, 200, 200, 200, 409]);
    });
    assert_eq!(auth.sql(tenant, "shop", COUNT).rows(), json!([[6]]));
}

#[test]
fn statement_is_listed_before_it_is_compiled() {
    let (auth, tenant) = &start(1);
    let reads = || auth.get(&auth.root, "/v1/db/shop").json::<DatabaseInfo>().usage.reads;
    let before = reads();
    // They take the tenant's half of the read permits.
    let _reads: Vec<_> = (0..48).map(|_| start_query(auth, tenant, "shop", ENDLESS, "*/*")).collect();
    wait_until("they are running", || reads() >= before + 48);
    let mut new = start_query(auth, tenant, "shop", COUNT, "*/*");
    assert_eq!(wait_listed(auth, RequestKind::Read, WaitState::Queued).statement, COUNT);
    ctl(auth, "limits shop --access suspended");
    assert_ne!(read_to_end(&mut new, LIMIT).status(), None);
    wait_until("they have ended", || ctl(auth, "top")["requests"] == json!([]));
}

#[test]
fn shape_is_listed_and_ends_at_a_kill_or_the_maximum_timeout() {
    let mut auth = AuthCluster::with(ClusterOptions::replicas(1));
    auth.sql(&auth.root, "shop", "CREATE TABLE wide(id INTEGER PRIMARY KEY, x)").expect(200);
    auth.sql(&auth.root, "shop", "INSERT INTO wide SELECT value, 0 FROM generate_series(1, 100000)").expect(200);
    auth.send(1, &auth.root, "PUT", "/v1/db/shop/changes", &json!({})).expect(200);
    auth.cluster.replica_mut(1).stop();
    auth.cluster.replica_mut(1).set_environment(PAUSE_VARIABLE, "200");
    auth.cluster.replica_mut(1).start_ready();
    let tenant = &sign(&new_key(&auth), &claims("shop", "reader"));
    let shape = || auth.get(tenant, "/v1/db/shop/shape?table=wide&offset=-1&where=x%3D1");
    std::thread::scope(|scope| {
        let request = scope.spawn(shape);
        let read = wait_listed(&auth, RequestKind::Read, WaitState::Running);
        assert_eq!(read.statement, "read a shape of wide");
        ctl(&auth, &format!("kill {}", read.id));
        request.join().unwrap().expect_error(Code::Cancelled);
    });
    ctl(&auth, "limits shop --timeout-max 300ms");
    // Electric's clients retry this code.
    assert!(shape().expect_error(Code::NotReady).detail.contains("timed out"));
}

#[test]
fn kill_ends_an_import_and_the_validation_of_an_upload() {
    let auth = &AuthCluster::with(ClusterOptions::replicas(1).environment(PAUSE_VARIABLE, "200"));
    let tenant = sign(&new_key(auth), &claims("shop", "admin"));
    let rows = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 500000) SELECT i FROM n";
    let file = d3b_tests::sample::database_bytes(&format!("CREATE TABLE t AS {rows}"));
    let import = json!({"table": "t", "options": {"create": true}}).to_string() + "\nx\n" + &"1\n".repeat(4_000_000);
    for (method, path, body, text) in [("PUT", "file", file, "validate"), ("POST", "import", import.into(), "import")] {
        let url = auth.cluster.replica(1).url(&format!("/v1/db/shop/{path}"));
        let send = || auth.cluster.http.send(method, &url, &[("authorization", &*format!("Bearer {tenant}"))], body);
        std::thread::scope(|scope| {
            let request = scope.spawn(send);
            let work = wait_listed(auth, RequestKind::Read, WaitState::Running);
            assert!(work.statement.contains(text), "{work:?}");
            ctl(auth, &format!("kill {}", work.id));
            request.join().unwrap().expect_error(Code::Cancelled);
        });
        wait_until("the work has ended", || ctl(auth, "top")["requests"] == json!([]));
    }
    auth.sql(&tenant, "shop", "SELECT * FROM t").expect_error(Code::SqlError);
}

#[test]
fn kill_ends_a_relayed_request() {
    let (mut auth, tenant) = start(3);
    // A replica with another SQLite version relays every request for a database.
    let relaying = auth.cluster.replica_mut(3);
    relaying.stop();
    relaying.set_environment("D3B_TEST_RELEASES_AHEAD", "1");
    relaying.start_ready();
    wait_until("the replica is relaying", || {
        auth.get(&auth.root, "/v1/cluster").json::<Value>()["replicas"][2]["relays"] == true
    });
    wait_until("it knows the key", || auth.send(3, &tenant, "GET", "/v1/session", &Value::Null).status == 200);
    std::thread::scope(|scope| {
        let read = scope.spawn(|| auth.send(3, &tenant, "POST", "/v1/db/shop/query", &json!({"sql": ENDLESS})));
        let id = wait_listed(&auth, RequestKind::Read, WaitState::Running).id;
        auth.send(3, &auth.root, "DELETE", &format!("/v1/requests/{id}?cluster=true"), &Value::Null).expect(200);
        read.join().unwrap().expect_error(Code::Cancelled);
    });
}

#[test]
fn kill_reports_a_replica_that_it_could_not_ask() {
    let (mut auth, _) = start(3);
    auth.cluster.replica_mut(3).stop();
    let printed = run(auth.cluster.d3bctl().env("D3B_TOKEN", &auth.root).args(["kill", "1-unknown"]), "");
    assert!(printed.code == 8 && printed.errors.contains("may not have been cancelled"), "{printed:?}");
}

#[test]
fn running_statement_counts_in_top_and_in_usage() {
    let (auth, tenant) = &start(1);
    let _read = start_query(auth, tenant, "shop", ENDLESS, "*/*");
    wait_until("top counts it", || wait_listed(auth, RequestKind::Read, WaitState::Running).cpu_us > Some(110_000));
    let usage = auth.get(tenant, "/v1/db/shop").json::<DatabaseInfo>().usage;
    assert!(usage.reads == 1 && usage.cpu_us > 100_000, "{usage:?}");
}

#[test]
fn suspension_and_revocation_end_running_work_of_that_tenant_only() {
    let (auth, _) = &start(1);
    let key = new_key(auth);
    let neighbour = sign(&new_key(auth), &claims("other", "reader"));
    let same_key = sign(&key, &claims("other", "reader"));
    auth.send(1, &neighbour, "POST", "/v1/db/other/transactions", &json!({})).expect(201);
    auth.send(1, &auth.root, "PUT", "/v1/db/shop/changes", &json!({})).expect(200);
    let delete = format!("token delete {}", key.id);
    for (command, code) in [
        ("limits shop --access suspended", Code::Forbidden),
        ("token revoke --db shop", Code::Unauthorized),
        (&delete, Code::Unauthorized),
    ] {
        auth.sql(&same_key, "other", COUNT).expect(200);
        let tenant = &sign_current(auth, &key, "shop", "writer");
        let commit = hold_lock(auth, tenant);
        let mut feed = open(auth, tenant, "GET /v1/db/shop/changes", "");
        let mut status = [0; 12];
        feed.read_exact(&mut status).unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
        let mut socket = TestSocket::greeted(auth.cluster.replica(1), tenant);
        assert_eq!(socket.value(COUNT), "0");
        let [mut read, mut write] = [ENDLESS, INSERT].map(|sql| start_query(auth, tenant, "shop", sql, "*/*"));
        wait_listed(auth, RequestKind::Read, WaitState::Running);
        wait_listed(auth, RequestKind::Write, WaitState::LockWait);

        ctl(auth, command);
        assert_eq!(read_to_end(&mut read, LIMIT).code().as_deref(), Some("cancelled"), "{command}");
        assert!(read_to_end(&mut write, LIMIT).code().is_some_and(|it| it == "cancelled" || it == code.name()));
        assert!(read_to_end(&mut feed, LIMIT).closed, "{command}");
        auth.sql(tenant, "shop", COUNT).expect_error(code);
        auth.send(1, tenant, "POST", "/", &json!({"table": "shop", "query": COUNT, "args": []})).expect_error(code);
        let reply = socket.call(json!({"type": "execute", "stream_id": 0, "stmt": {"sql": COUNT}}));
        assert_eq!(reply["type"], "response_error", "{command}");
        auth.send(1, &auth.root, "POST", &commit, &json!({})).expect_error(Code::TransactionNotFound);
        assert_eq!(auth.sql(&auth.root, "shop", COUNT).rows(), json!([[0]]));
        assert_eq!(ctl(auth, "top")["requests"][0]["db"], "other");
        ctl(auth, "limits shop --access default");
    }
}

#[test]
fn read_only_database_accepts_writes_only_from_admins() {
    let (auth, tenant) = &start(1);
    let owner = &auth.account("ann", "admin", &["shop", "copy"]);
    let commit = hold_lock(auth, tenant);
    assert_eq!(ctl(auth, "limits shop --access read-only")["access"], "read-only");
    for (token, method, path, body) in [
        (tenant, "POST", &*commit, json!({})),
        (tenant, "POST", "/v1/db/shop/query", json!({"sql": INSERT})),
        (tenant, "POST", "/v1/db/shop/batch", json!({"statements": [{"sql": INSERT}]})),
        (tenant, "POST", "/", json!({"table": "shop", "query": INSERT, "args": []})),
        (tenant, "PUT", "/v1/db/shop/media/cat", json!("a cat")),
        (tenant, "DELETE", "/v1/db/shop", json!({})),
        (owner, "POST", "/v1/db/shop/rename", json!({"name": "copy"})),
    ] {
        let error = auth.send(1, token, method, path, &body).expect_error(Code::Forbidden);
        assert!(error.detail.contains("database shop is read-only"), "{path}: {error}");
    }
    auth.sql(&auth.root, "shop", INSERT).expect(200);
    assert_eq!(auth.sql(tenant, "shop", COUNT).rows(), json!([[1]]));
}

#[test]
fn limits_apply_at_admission_and_follow_the_defaults() {
    let (auth, tenant) = &start(1);
    let check_refused = |response: TestResponse, limit: &str| {
        assert!(response.expect_error(Code::Overloaded).detail.contains(limit), "{}", response.text());
        assert_eq!(response.header("retry-after"), Some("1"));
    };
    ctl(auth, "limits --default --concurrency 1");
    let read = start_query(auth, tenant, "shop", ENDLESS, "application/x-ndjson");
    wait_listed(auth, RequestKind::Read, WaitState::Running);
    check_refused(auth.sql(tenant, "shop", COUNT), "limit of 1 concurrent requests");
    check_refused(
        auth.send(1, tenant, "POST", "/", &json!({"table": "shop", "query": COUNT, "args": []})),
        "concurrent",
    );
    auth.sql(&auth.root, "shop", COUNT).expect(200);
    assert_eq!(metric(auth, "d3b_throttled_requests_total"), 2.0);
    drop(read);
    wait_until("the read has ended", || auth.sql(tenant, "shop", COUNT).status == 200);

    ctl(auth, "limits shop --concurrency unlimited --timeout-max 500ms");
    for accept in ["*/*", "text/csv"] {
        let response = read_to_end(&mut start_query(auth, tenant, "shop", ENDLESS, accept), LIMIT);
        let text = String::from_utf8_lossy(&response.bytes);
        assert!(response.status() == Some(408) && text.contains("maximum timeout is 500ms"), "{text}");
    }

    let limits = json!({"access": "read-write", "timeout_ms": null, "concurrency": null, "rate": 1});
    assert_eq!(ctl(auth, "limits shop --rate 1 --timeout-max default"), limits);
    let refusal = || Some(auth.sql(tenant, "shop", COUNT)).filter(|it| it.status != 200);
    check_refused(wait_for("the rate is exceeded", refusal), "limit of 1 requests per second");

    // Neither a drop nor a new name lifts a limit.
    wait_until("the tenant drops it", || auth.send(1, tenant, "DELETE", "/v1/db/shop", &json!({})).status == 200);
    auth.get(&auth.root, "/v1/db/shop/limits").expect_error(Code::DatabaseNotFound);
    ["create shop", "rename shop moved", "branch moved copy"].iter().for_each(|command| _ = ctl(auth, command));
    assert_eq!(ctl(auth, "limits copy"), limits);
    assert_eq!(ctl(auth, "limits other"), ctl(auth, "limits --default"));
    for body in [json!({"rate": 0}), json!({"access": "off"}), json!({"size": 1})] {
        auth.send(1, &auth.root, "PATCH", "/v1/limits", &body).expect_error(Code::BadRequest);
    }
}

#[test]
fn monitor_reads_metrics_and_no_data() {
    let (auth, tenant) = &start(1);
    let slot = auth.sql(tenant, "shop", INSERT).expect(200).slot();
    ctl(auth, "quota shop --size 1");
    auth.sql(tenant, "shop", INSERT).expect_error(Code::QuotaExceeded);
    let monitor = &auth.account("prometheus", "monitor", &[]);
    let metrics = String::from_utf8(auth.get(monitor, "/metrics").expect(200).body).unwrap();
    for series in ["d3b_database_writes_total{db=\"shop\"} 2", "d3b_quota_rejections_total 1"] {
        assert!(metrics.contains(series), "{metrics}");
    }
    let entry = format!("/v1/log/{slot}");
    let fingerprint = auth.get(&auth.root, &entry).json::<Value>()["fingerprint"].take().to_string();
    for path in [&entry, "/v1/log?full=true", "/v1/db"] {
        let text = String::from_utf8(auth.get(monitor, path).expect(200).body).unwrap();
        assert!(!text.contains("orders") && !text.contains(&fingerprint) && !text.contains("shop"), "{path}: {text}");
    }
    let key = crate::security::escalation::mint(auth, monitor, &json!({"signing_key": true}));
    for claims in [claims("shop", "reader"), json!({"shapes": [{"db": "shop", "table": "orders"}]})] {
        auth.get(&sign(&key, &claims), "/v1/db/shop/shape?table=orders&offset=-1").expect_error(Code::Forbidden);
    }
}

#[test]
fn limits_count_a_transaction_once_and_never_refuse_its_requests() {
    let (auth, tenant) = &start(1);
    ctl(auth, "limits shop --concurrency 1");
    let commit = hold_lock(auth, tenant);
    auth.sql(tenant, "shop", COUNT).expect_error(Code::Overloaded);
    auth.send(1, tenant, "POST", &commit.replace("commit", "heartbeat"), &json!({})).expect(204);
    auth.send(1, tenant, "POST", &commit, &json!({})).expect(200);

    ctl(auth, "limits shop --concurrency 2");
    let pipeline = |baton: &Value, statements: &[&str]| {
        let requests: Vec<_> = statements.iter().map(|sql| json!({"type": "execute", "stmt": {"sql": sql}})).collect();
        auth.send(1, tenant, "POST", "/v1/db/shop/v3/pipeline", &json!({"baton": baton, "requests": requests}))
    };
    let [begun, _] = [(); 2].map(|()| pipeline(&Value::Null, &["BEGIN"]).expect(200).json::<Value>());
    pipeline(&Value::Null, &[COUNT]).expect(429);
    ctl(auth, "limits shop --concurrency 1");
    let ended: Value = pipeline(&begun["baton"], &[INSERT, "COMMIT", COUNT]).expect(200).json();
    assert_eq!([0, 1, 2].map(|at| &ended["results"][at]["type"]), ["ok", "ok", "error"], "{ended}");
}

#[test]
fn rate_limit_delays_the_statements_of_pipelines_and_transactions() {
    let (auth, tenant) = &start(1);
    let commit = hold_lock(auth, tenant);
    ctl(auth, "limits shop --rate 2");
    let post = |path: &str, body: &Value| auth.send(1, tenant, "POST", &format!("/v1/db/shop/{path}"), body);
    let step = json!({"type": "execute", "stmt": {"sql": COUNT}});
    let in_transaction = format!("query?transaction={}", commit.rsplit('/').nth(1).unwrap());
    for (path, body) in [
        (&*in_transaction, json!({"sql": COUNT})),
        ("v3/pipeline", json!({"requests": [step, step, step]})),
        ("v3/cursor", json!({"batch": {"steps": [step, step, step]}})),
    ] {
        wait_until(&format!("a statement of {path} is delayed"), || {
            let before = metric(auth, "d3b_throttled_requests_total");
            let response = post(path, &body);
            assert!(response.status == 429 || !response.text().contains("error"), "{}", response.text());
            response.status == 200 && metric(auth, "d3b_throttled_requests_total") > before
        });
    }
    auth.send(1, tenant, "POST", &commit, &json!({})).expect(200);
}

#[test]
fn transactions_leave_part_of_the_rate_to_new_requests() {
    let (auth, tenant) = &start(1);
    let begin = || auth.send(1, tenant, "POST", "/v1/db/shop/transactions", &json!({})).expect(201);
    let [ended, live] = [(); 2].map(|()| begin().json::<OpenedTransaction>().transaction);
    let roll_back = |id: &str| auth.send(1, tenant, "DELETE", &format!("/v1/db/shop/transactions/{id}"), &Value::Null);
    let query =
        |id: &str| auth.send(1, tenant, "POST", &format!("/v1/db/shop/query?transaction={id}"), &json!({"sql": COUNT}));
    let throttled = || metric(auth, "d3b_throttled_requests_total");
    roll_back(&ended).expect(204);
    ctl(auth, "limits shop --rate 1");
    for _ in 0..3 {
        query(&ended).expect_error(Code::TransactionNotFound);
    }
    assert_eq!(throttled(), 0.0);
    wait_until("a statement is delayed", || query(&live).status == 200 && throttled() > 0.0);
    auth.sql(tenant, "shop", COUNT).expect(200);
    let before = throttled();
    roll_back(&live).expect(204);
    assert_eq!(throttled(), before);
}

#[test]
fn baton_without_an_open_transaction_does_not_skip_admission() {
    let (auth, tenant) = &start(1);
    let send = |baton: &Value, request: Value| -> Value {
        let body = json!({"baton": baton, "requests": [request]});
        auth.send(1, tenant, "POST", "/v1/db/shop/v3/pipeline", &body).expect(200).json()
    };
    let execute = |sql: &str| json!({"type": "execute", "stmt": {"sql": sql}});
    let describe = |sql: &str| json!({"type": "describe", "sql": sql});
    let ended = send(&Value::Null, execute("BEGIN"))["baton"].take();
    let idle = send(&ended, execute("ROLLBACK"))["baton"].take();
    // The last member is the transaction of a statement that waits for the client's functions.
    let mut bytes = URL_SAFE_NO_PAD.decode(idle.as_str().unwrap()).unwrap();
    bytes.pop();
    bytes.extend([1, 1, 7, 0, 0, 0, 0]);
    let suspended = json!(URL_SAFE_NO_PAD.encode(bytes));
    let with_function = |sql: &str| {
        let mut request = execute(sql);
        request["stmt"]["functions"] =
            json!({"declared": [{"name": "f", "arity": 0, "deterministic": true}], "results": []});
        request
    };

    ctl(auth, "limits shop --concurrency 1");
    auth.send(1, tenant, "POST", "/v1/db/shop/transactions", &json!({})).expect(201);
    for (baton, request, cause) in [
        (&ended, describe("PRAGMA table_info(orders)"), "transaction"),
        (&suspended, describe(COUNT), "concurrent requests"),
        (&suspended, with_function("VACUUM"), "concurrent requests"),
        (&suspended, with_function("PRAGMA page_count"), "concurrent requests"),
        (&suspended, with_function("BEGIN"), "concurrent requests"),
    ] {
        let reply = send(baton, request.clone());
        assert!(reply["results"][0]["error"]["message"].to_string().contains(cause), "{request}: {reply}");
    }
}

#[test]
fn form_is_refused_before_its_file_has_arrived() {
    let (auth, _) = &start(1);
    ctl(auth, "limits shop --access read-only");
    let part = |name: &str| format!("--form\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n");
    let request = json!({"table": "shop", "query": "", "args": [], "media_op": "upload", "file_id": "cat"});
    for (name, databases, first) in
        [("ann", &[][..], format!("{}{request}\r\n", part("json"))), ("bob", &["shop"], String::new())]
    {
        let headers = "Content-Type: multipart/form-data; boundary=form\r\nContent-Length: 9000\r\n";
        let mut upload = open(auth, &auth.account(name, "writer", databases), "POST /", headers);
        write!(upload, "{first}{}the start of a cat", part("file")).unwrap();
        let mut status = [0; 12];
        upload.read_exact(&mut status).unwrap();
        assert_eq!(&status, b"HTTP/1.1 403", "{name}");
    }
}

#[test]
fn killed_retry_reports_the_outcome_of_its_first_attempt() {
    let (auth, tenant) = &start(1);
    let url = auth.cluster.replica(1).url("/v1/db/shop/query");
    let headers = [("authorization", &*format!("Bearer {tenant}")), ("idempotency-key", "once")];
    let insert =
        || auth.cluster.http.send("POST", &url, &headers, json!({"sql": INSERT}).to_string()).expect(200).slot();
    let slot = insert();
    hold_lock(auth, tenant);
    std::thread::scope(|scope| {
        let retry = scope.spawn(insert);
        ctl(auth, &format!("kill {}", wait_listed(auth, RequestKind::Write, WaitState::LockWait).id));
        assert_eq!(retry.join().unwrap(), slot);
    });
}

#[test]
fn refused_retry_does_not_deny_the_effect_of_its_first_attempt() {
    let (auth, tenant) = &start(1);
    let url = auth.cluster.replica(1).url("/v1/db/shop/query");
    let insert = |key: &str| {
        let headers = [("authorization", &*format!("Bearer {tenant}")), ("idempotency-key", key)];
        auth.cluster.http.send("POST", &url, &headers, json!({"sql": INSERT}).to_string())
    };
    let slot = insert("executed").expect(200).slot();
    let path = hold_lock(auth, tenant);
    let commit = || auth.send(1, tenant, "POST", &path, &json!({}));
    commit().expect(200);
    for access in ["read-only", "suspended"] {
        ctl(auth, &format!("limits shop --access {access}"));
        for key in ["executed", "new"] {
            assert_eq!(insert(key).expect_error(Code::Forbidden).effect, Effect::Unknown, "{access}");
        }
        assert_eq!(auth.sql(tenant, "shop", INSERT).expect_error(Code::Forbidden).effect, Effect::None, "{access}");
    }
    assert_eq!(commit().expect_error(Code::Forbidden).effect, Effect::Unknown);
    ctl(auth, "limits shop --access default");
    commit().expect(200);
    assert_eq!(insert("executed").expect(200).slot(), slot);
}

#[test]
fn suspension_hides_log_entries_and_statistics_except_from_admins() {
    let (auth, tenant) = &start(1);
    let reader = &auth.account("ann", "reader", &[]);
    let slot = auth.sql(tenant, "shop", INSERT).expect(200).slot();
    let paths = [format!("/{slot}"), format!("?from={slot}&limit=1"), "?text=4111".to_owned(), "?db=shop".to_owned()];
    let shown = |token: &str| {
        paths.each_ref().map(|path| {
            let text = auth.get(token, &format!("/v1/log{path}")).expect(200).text();
            ["orders", "fingerprint"].map(|part| text.contains(part))
        })
    };
    wait_until("the entry is complete", || shown(reader) == [[true; 2]; 4]);
    ctl(auth, "limits shop --access suspended");
    assert_eq!([shown(reader), shown(&auth.root)], [[[false; 2]; 4], [[true; 2]; 4]]);
    let has_statistics = |token| auth.get(token, "/v1/statements").expect(200).text().contains(r#""db":"shop""#);
    assert_eq!([reader, &auth.root].map(|token| has_statistics(token)), [false, true]);
}

#[test]
fn tenant_sees_and_ends_the_requests_of_its_other_tokens() {
    let (auth, _) = &start(1);
    let token = |db, role| sign(&new_key(auth), &claims(db, role));
    hold_lock(auth, &token("shop", "writer"));
    let path = format!("/v1/requests/{}", wait_listed(auth, RequestKind::Transaction, WaitState::Idle).id);
    for (token, count) in [(token("other", "admin"), 0), (token("shop", "reader"), 0), (token("shop", "admin"), 1)] {
        assert_eq!(auth.get(&token, "/v1/requests").expect(200).json::<RequestList>().requests.len(), count);
        assert_eq!(auth.send(1, &token, "DELETE", &path, &Value::Null).status == 404, count == 0);
    }
}

#[test]
fn maximum_timeout_shortens_a_busy_timeout() {
    let (auth, tenant) = &start(1);
    hold_lock(auth, &auth.root);
    ctl(auth, "limits shop --timeout-max 500ms");
    // Without the limit, each would wait until the holder loses its idle lock, and succeed.
    for sql in [INSERT, "BEGIN IMMEDIATE"] {
        let requests =
            ["PRAGMA busy_timeout = 100000", sql].map(|sql| json!({"type": "execute", "stmt": {"sql": sql}}));
        let reply: Value =
            auth.send(1, tenant, "POST", "/v1/db/shop/v3/pipeline", &json!({"requests": requests})).json();
        assert_eq!(reply["results"][1]["error"]["code"], "SQLITE_BUSY", "{sql}: {reply}");
    }
}

#[test]
fn subscription_counts_toward_the_concurrency() {
    let (auth, tenant) = &start(1);
    auth.send(1, &auth.root, "PUT", "/v1/db/shop/changes", &json!({})).expect(200);
    ctl(auth, "limits shop --concurrency 1");
    let mut feed = open(auth, tenant, "GET /v1/db/shop/changes", "");
    let mut status = [0; 12];
    feed.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
    auth.sql(tenant, "shop", COUNT).expect_error(Code::Overloaded);
    drop(feed);
    wait_until("the subscription has ended", || auth.sql(tenant, "shop", COUNT).status == 200);
}

#[test]
fn replaced_database_keeps_its_limits() {
    let (auth, tenant) = &start(1);
    let limits = ctl(auth, "limits shop --access read-only --concurrency 7");
    ctl(auth, "limits other --rate 5 --concurrency 3");
    for command in ["branch", "rename"] {
        ctl(auth, &format!("{command} other shop --replace"));
        assert_eq!(ctl(auth, "limits shop"), limits, "{command}");
        auth.sql(tenant, "shop", INSERT).expect_error(Code::Forbidden);
    }
}
