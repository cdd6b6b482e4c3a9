//! Writes that are already in the log can be seen and cancelled, and a slow database accepts only so many.

use std::io::Write as _;
use std::net::TcpStream;

use d3b::Code;
use d3b::api::{ClusterInfo, OpenedTransaction, RequestKind, RequestList, RunningRequest, WaitState};
use d3b_tests::raw::read_to_end;
use d3b_tests::{ClusterOptions, TestResponse, wait_for, wait_until};
use serde_json::{Value, json};

use super::fair_share::{LIMIT, start_query};
use super::operator::{ctl, wait_listed};
use super::slow_queries::{PAUSE, PAUSE_VARIABLE};
use crate::security::access::AuthCluster;
use crate::security::escalation::sign;
use crate::security::tenant_tokens::{claims, new_key, open, sign_current};

/// Outlasts any test on replicas with [`PAUSE`], and takes a fraction of a second otherwise.
const RUNAWAY: &str =
    "INSERT INTO orders(user, total) SELECT 1, 4111 FROM (SELECT max(value) FROM generate_series(1, 20000000))";
const INSERT: &str = "INSERT INTO orders(user, total) VALUES(1, 4111)";
const COUNT: &str = "SELECT count(*) FROM orders WHERE total = 4111";

fn options(replicas: u32) -> ClusterOptions {
    ClusterOptions::replicas(replicas).environment(PAUSE_VARIABLE, PAUSE).flag("--request-timeout", "60s")
}

/// Returns a cluster and a tenant token for `shop`.
fn start(options: ClusterOptions) -> (AuthCluster, String) {
    let auth = AuthCluster::with(options);
    let token = sign(&new_key(&auth), &claims("shop", "admin"));
    (auth, token)
}

/// Returns the requests of replica 1.
fn listed(auth: &AuthCluster) -> Vec<RunningRequest> {
    auth.get(&auth.root, "/v1/requests").expect(200).json::<RequestList>().requests
}

fn kill(auth: &AuthCluster, token: &str, id: &str) -> TestResponse {
    auth.send(1, token, "DELETE", &format!("/v1/requests/{id}"), &json!({}))
}

#[track_caller]
fn check_error(mut request: TcpStream, code: Code) {
    assert_eq!(read_to_end(&mut request, LIMIT).code().as_deref(), Some(code.name()));
}

#[track_caller]
fn check_count(auth: &AuthCluster, count: u32) {
    for replica in auth.cluster.live() {
        let response = auth.send(replica, &auth.root, "POST", "/v1/db/shop/query", &json!({"sql": COUNT}));
        assert_eq!(response.rows(), json!([[count]]), "replica {replica}");
    }
}

#[test]
fn kill_voids_a_running_or_queued_write_on_every_replica() {
    let (mut auth, tenant) = start(options(3));
    let send = |auth: &AuthCluster, replica: u32, key: &str, sql: &str| {
        let headers = [("authorization", &*format!("Bearer {tenant}")), ("idempotency-key", key)];
        let url = auth.cluster.replica(replica).url("/v1/db/shop/query");
        auth.cluster.http.send("POST", &url, &headers, json!({ "sql": sql }).to_string())
    };
    let leader = |auth: &AuthCluster| auth.get(&auth.root, "/v1/cluster").json::<ClusterInfo>().leader;
    let before = leader(&auth);
    for replica in 1..=3 {
        std::thread::scope(|scope| {
            let runaway = scope.spawn(|| send(&auth, replica, &format!("runaway {replica}"), RUNAWAY));
            let running = wait_listed(&auth, RequestKind::Write, WaitState::Running);
            assert_eq!((running.account.as_deref(), &*running.statement), (Some("root/shop"), RUNAWAY));
            assert!(running.cpu_us.is_some(), "{running:?}");

            let killed = scope.spawn(|| send(&auth, replica % 3 + 1, &format!("killed {replica}"), INSERT));
            ctl(&auth, &format!("kill {}", wait_listed(&auth, RequestKind::Write, WaitState::Queued).id));
            assert_eq!(wait_listed(&auth, RequestKind::Write, WaitState::Running).id, running.id);

            // Killing a retry ends its first attempt.
            let retry = scope.spawn(|| send(&auth, replica % 3 + 1, &format!("runaway {replica}"), RUNAWAY));
            let queued = wait_for("the retry is listed", || {
                let list: RequestList = auth.get(&auth.root, "/v1/requests?cluster=true").expect(200).json();
                list.requests.into_iter().find(|it| it.statement == RUNAWAY && it.state == WaitState::Queued)
            });
            let kept = scope.spawn(|| send(&auth, 1, &format!("kept {replica}"), INSERT));
            ctl(&auth, &format!("kill {}", if replica == 1 { queued.id } else { running.id }));
            [runaway, killed, retry].into_iter().for_each(|it| _ = it.join().unwrap().expect_error(Code::Voided));
            kept.join().unwrap().expect(200);
        });
        check_count(&auth, replica);
    }
    assert_eq!(leader(&auth), before);
    auth.cluster.kill_all();
    auth.cluster.start_all();
    auth.cluster.wait_ready();
    send(&auth, 2, "runaway 1", RUNAWAY).expect_error(Code::Voided);
    check_count(&auth, 3);
    ctl(&auth, "cluster verify");
}

#[test]
fn kill_of_a_committing_transaction_voids_its_commit() {
    let (auth, tenant) = &start(options(3).flag("--lock-idle-timeout", "50s"));
    let begun = auth.send(1, tenant, "POST", "/v1/db/shop/transactions", &json!({"mode": "concurrent"}));
    let id = begun.expect(201).json::<OpenedTransaction>().transaction;
    let update = json!({"sql": "INSERT INTO orders(id, user, total) VALUES(9000, 1, 4111)"});
    auth.send(1, tenant, "POST", &format!("/v1/db/shop/query?transaction={id}"), &update).expect(200);
    let transaction = wait_listed(auth, RequestKind::Transaction, WaitState::Idle);
    let runaway = start_query(auth, tenant, "shop", RUNAWAY, "*/*");
    let running = wait_listed(auth, RequestKind::Write, WaitState::Running);
    std::thread::scope(|scope| {
        let path = format!("/v1/db/shop/transactions/{id}/commit");
        let commit = scope.spawn(move || auth.send(2, tenant, "POST", &path, &json!({})));
        wait_listed(auth, RequestKind::Write, WaitState::Queued);
        // The host may not have queued the commit yet.
        wait_until("it is killed", || kill(auth, &auth.root, &transaction.id).status == 200);
        ctl(auth, &format!("kill {}", running.id));
        commit.join().unwrap().expect_error(Code::Voided);
    });
    check_error(runaway, Code::Voided);
    check_count(auth, 0);
}

#[test]
fn write_stays_listed_after_its_request_and_its_process_have_ended() {
    let (mut auth, tenant) = start(options(3));
    let stranger = sign(&new_key(&auth), &claims("other", "admin"));
    let request = start_query(&auth, &tenant, "shop", RUNAWAY, "*/*");
    wait_listed(&auth, RequestKind::Write, WaitState::Running);
    auth.cluster.replica_mut(1).kill();
    drop(request);
    auth.cluster.replica_mut(1).start();
    let write = wait_for("the write is listed again", || {
        let response = auth.cluster.replica(1).try_get("/livez").map(|_| auth.get(&tenant, "/v1/requests"))?;
        (response.status == 200).then(|| response.json::<RequestList>())?.requests.pop()
    });
    assert!(write.id.starts_with("1-slot-") && write.statement == RUNAWAY, "{write:?}");
    assert_eq!(auth.get(&stranger, "/v1/requests").json::<RequestList>().requests, []);
    kill(&auth, &stranger, &write.id).expect_error(Code::NotFound);
    kill(&auth, &tenant, &write.id).expect_error(Code::Forbidden);
    wait_until("the replicas have reconnected", || kill(&auth, &auth.root, &write.id).status == 200);
    check_count(&auth, 0);
}

#[test]
fn kill_fails_if_a_replica_is_unreachable_or_has_applied_the_write() {
    let (mut auth, tenant) = start(options(3));
    auth.cluster.replica_mut(3).stop();
    wait_until("there is a leader", || auth.sql(&auth.root, "other", INSERT).status == 200);
    // An open request would delay the shutdown below.
    auth.send(1, &tenant, "POST", "/v1/db/shop/query?timeout=2s", &json!({"sql": RUNAWAY}))
        .expect_error(Code::OutcomeUnknown);
    let write = wait_for("the write runs", || listed(&auth).into_iter().find(|it| it.state == WaitState::Running));
    let error = kill(&auth, &auth.root, &write.id).expect_error(Code::Precondition);
    assert!(error.detail.contains("replica 3 is unreachable"), "{error}");

    let restart_without_pause = |auth: &mut AuthCluster, id| {
        auth.cluster.replica_mut(id).set_environment(PAUSE_VARIABLE, "");
        auth.cluster.replica_mut(id).start_ready();
    };
    restart_without_pause(&mut auth, 3);
    assert_eq!(auth.send(3, &tenant, "POST", "/v1/db/shop/query", &json!({"sql": COUNT})).rows(), json!([[1]]));
    let error = kill(&auth, &auth.root, &write.id).expect_error(Code::Precondition);
    assert!(error.detail.contains("a replica has applied it"), "{error}");
    assert_eq!(listed(&auth)[0].state, WaitState::Running);
    for id in [1, 2] {
        auth.cluster.replica_mut(id).stop();
        restart_without_pause(&mut auth, id);
    }
    check_count(&auth, 1);
    ctl(&auth, "cluster verify");
}

#[test]
fn kill_succeeds_once_a_frozen_or_stopped_replica_is_back() {
    let (mut auth, tenant) = start(options(3));
    let leader = auth.get(&auth.root, "/v1/cluster").json::<ClusterInfo>().leader;
    let follower = if leader == Some(3) { 2 } else { 3 };
    for is_frozen in [true, false] {
        let runaway = start_query(&auth, &tenant, "shop", RUNAWAY, "*/*");
        let write = wait_listed(&auth, RequestKind::Write, WaitState::Running);
        let replica = auth.cluster.replica_mut(follower);
        if is_frozen {
            replica.pause()
        } else {
            replica.stop()
        }
        kill(&auth, &auth.root, &write.id).expect_error(Code::Precondition);
        let replica = auth.cluster.replica_mut(follower);
        if is_frozen {
            replica.resume()
        } else {
            replica.start()
        }
        wait_until("it is killed", || kill(&auth, &auth.root, &write.id).status == 200);
        check_error(runaway, Code::Voided);
        auth.cluster.wait_ready();
        check_count(&auth, 0);
    }
}

#[test]
fn write_that_exceeds_the_total_for_temporary_files_is_voided() {
    let (auth, tenant) = &start(ClusterOptions::replicas(1).flag("--request-timeout", "60s"));
    ctl(auth, "quota shop --size 1MB");
    // Each subquery keeps a file of 30 MB, which is within the limit for one.
    let distinct = |n| format!("(SELECT DISTINCT printf('%30000d', value + {n}) FROM generate_series(1, 1000))");
    let write = |count| {
        let tests: Vec<String> = (0..count).map(|n| format!("'' NOT IN {}", distinct(n))).collect();
        let sql = format!("INSERT INTO orders(user, total) SELECT 1, 4111 WHERE {}", tests.join(" AND "));
        auth.sql(tenant, "shop", &sql)
    };
    write(2).expect(200);
    write(7).expect_error(Code::Voided);
    check_count(auth, 1);
}

#[test]
fn suspension_revocation_and_drop_void_the_writes_of_that_tenant_only() {
    let (auth, _) = &start(options(3));
    let key = new_key(auth);
    let neighbour = sign(&key, &claims("other", "writer"));
    let _unaffected = start_query(auth, &neighbour, "other", RUNAWAY, "*/*");
    for command in ["limits shop --access suspended", "token revoke --db shop", "delete shop"] {
        let tenant = &sign_current(auth, &key, "shop", "writer");
        let mut requests = vec![start_query(auth, tenant, "shop", RUNAWAY, "*/*")];
        wait_listed(auth, RequestKind::Write, WaitState::Running);
        requests.extend([RUNAWAY, INSERT].map(|sql| start_query(auth, tenant, "shop", sql, "*/*")));
        let queued = || listed(auth).iter().filter(|it| it.state == WaitState::Queued).count();
        wait_until("they are logged", || queued() == 2);
        // An admin's write is unaffected unless its database is gone.
        let mut of_admin = start_query(auth, &auth.root, "shop", "DELETE FROM orders WHERE total = 0", "*/*");
        wait_until("it is logged", || queued() == 3);

        ctl(auth, command);
        requests.into_iter().for_each(|request| check_error(request, Code::Voided));
        let status = read_to_end(&mut of_admin, LIMIT).status();
        if command != "delete shop" {
            assert_eq!(status, Some(200));
            check_count(auth, 0);
            ctl(auth, "limits shop --access default");
        }
        let running: Vec<_> = listed(auth).into_iter().map(|it| (it.db, it.state)).collect();
        assert_eq!(running, [("other".to_owned(), WaitState::Running)], "{command}");
    }
}

#[test]
fn slow_database_keeps_further_writes_out_of_the_log() {
    let (auth, tenant) = &start(options(1));
    let runaway = start_query(auth, tenant, "shop", RUNAWAY, "*/*");
    wait_listed(auth, RequestKind::Write, WaitState::Running);
    let first = auth.sql(&auth.root, "other", INSERT).expect(200).slot();
    let logged: Vec<_> = (1..64).map(|_| start_query(auth, tenant, "shop", INSERT, "*/*")).collect();
    let queued = || listed(auth).into_iter().filter(|it| it.state == WaitState::Queued).collect::<Vec<_>>();
    wait_until("they are logged", || queued().len() == 63);

    let mut timed_out = open(auth, tenant, "POST /v1/db/shop/query?timeout=200ms", "Content-Length: 29\r\n");
    timed_out.write_all(br#"{"sql":"DELETE FROM orders" }"#).unwrap();
    check_error(timed_out, Code::Overloaded);
    let waiting = start_query(auth, tenant, "shop", "DELETE FROM orders", "*/*");
    let write = wait_for("it is listed", || queued().into_iter().find(|it| it.statement != INSERT));
    kill(auth, tenant, &write.id).expect(200);
    check_error(waiting, Code::Cancelled);
    let last = auth.sql(&auth.root, "other", INSERT).expect(200).slot();
    let entries = auth.get(&auth.root, &format!("/v1/log?from={first}&limit={}&full=true", last - first)).text();
    assert!(entries.contains(INSERT) && !entries.contains("DELETE"), "{entries}");

    // The drop itself gets no backpressure.
    auth.send(1, &auth.root, "DELETE", "/v1/db/shop", &json!({})).expect(200);
    logged.into_iter().chain([runaway]).for_each(|request| check_error(request, Code::Voided));
}

#[test]
fn branch_from_before_a_cancellation_omits_the_write() {
    let store = tempfile::tempdir().unwrap();
    let (auth, tenant) = &start(options(1).flag("--backup-url", &format!("file://{}", store.path().display())));
    let runaway = start_query(auth, tenant, "shop", RUNAWAY, "*/*");
    let running = wait_listed(auth, RequestKind::Write, WaitState::Running);
    let point = auth.sql(&auth.root, "other", INSERT).expect(200).slot();
    let backed_up = || auth.get(&auth.root, "/v1/cluster").json::<Value>()["backup"]["slot"].as_u64();
    wait_until("the backup has the write, and not its void", || backed_up() >= Some(point));
    kill(auth, &auth.root, &running.id).expect(200);
    check_error(runaway, Code::Voided);
    ctl(auth, &format!("branch shop earlier --at-slot {point}"));
    assert_eq!(auth.sql(&auth.root, "earlier", COUNT).rows(), json!([[0]]));
}

#[test]
fn cancellations_continue_beyond_the_capacity_for_voids() {
    let (auth, _) = &start(options(1));
    let first = auth.sql(&auth.root, "other", INSERT).expect(200).slot();
    let key = new_key(auth);
    let names = ["a", "b", "c", "d"];
    // Cancellations may use 768 places in the configuration.
    for _ in 0..4 {
        let mut requests = Vec::new();
        for db in names {
            ctl(auth, &format!("branch other {db}"));
            let token = sign_current(auth, &key, db, "writer");
            requests.extend((0..50).map(|_| start_query(auth, &token, db, RUNAWAY, "*/*")));
        }
        let logged = || listed(auth).iter().filter(|it| it.state != WaitState::Committing).count();
        wait_until("they are logged", || logged() == 200);
        for db in names {
            auth.send(1, &auth.root, "DELETE", &format!("/v1/db/{db}"), &json!({})).expect(200);
        }
        requests.into_iter().for_each(|request| check_error(request, Code::Voided));
    }
    auth.get(&auth.root, &format!("/v1/log/{first}")).expect_error(Code::SlotCompacted);
}
