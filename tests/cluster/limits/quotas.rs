//! Storage quotas and per-database usage.

use d3b::Code;
use d3b::api::usage::{QuotaInfo, Usage};
use d3b::api::{DatabaseInfo, DatabaseList};
use d3b_tests::sample::database_bytes;
use d3b_tests::{Cluster, ClusterOptions, TestReplica, TestResponse};
use serde_json::{Value, json};

use crate::backup::continuous::ctl;
use crate::limits::slow_queries::{LASTING, PAUSE, PAUSE_VARIABLE};
use crate::security::access::AuthCluster;

fn usage(replica: &TestReplica, db: &str) -> Usage {
    replica.get(&format!("/v1/db/{db}")).expect(200).json::<DatabaseInfo>().usage
}

fn insert(replica: &TestReplica, db: &str, bytes: u32) -> TestResponse {
    replica.try_sql(db, "INSERT INTO t VALUES(zeroblob(?))", json!([bytes]))
}

#[test]
fn write_over_quota_fails_alike_on_every_replica() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(3));
    cluster.create_with("shop", "t(x)");
    cluster.create_with("free", "t(x)");
    ctl(&cluster, 0, "quota --default --size 14kB");
    ctl(&cluster, 0, "quota free --size unlimited");
    ctl(&cluster, 5, "quota nothing --size 1MB");
    ctl(&cluster, 2, "quota shop --size much");
    let replica = cluster.replica(1);
    insert(replica, "free", 20_000).expect(200);
    insert(replica, "shop", 4_000).expect(200);
    replica.put("/v1/db/shop/media/cat", &[0; 5_000]).expect(201);
    let before = usage(replica, "shop");
    assert_eq!((before.media_bytes, before.quota), (5_000, Some(14_000)));

    let error = |id| insert(cluster.replica(id), "shop", 1_000).expect_error(Code::QuotaExceeded).detail;
    assert!(error(1).contains("exceeds its quota of 14000 bytes"), "{}", error(1));
    assert_eq!([error(2), error(3)], [error(1), error(1)]);
    replica.wait_for_log("quota exceeded");
    replica.put("/v1/db/shop/media/dog", &[1; 1_000]).expect_error(Code::QuotaExceeded);
    replica.get("/v1/db/shop/media/dog").expect(404);
    // A replacement keeps the media.
    let file = database_bytes("CREATE TABLE t(x); INSERT INTO t VALUES(zeroblob(6000))");
    replica.put("/v1/db/shop/file", &file).expect_error(Code::QuotaExceeded);
    replica.put("/v1/db/new/file", &file).expect(201);
    insert(replica, "new", 6_000).expect_error(Code::QuotaExceeded);

    assert!(ctl(&cluster, 0, "quota shop --size 5kB").contains("warning: database shop already uses"));
    assert!(ctl(&cluster, 0, "quota --default --size 2kB").contains("exceed their quota: new, shop"));
    let follower = cluster.follower();
    cluster.replica_mut(follower).kill();
    cluster.revive(follower);
    let replica = cluster.replica(follower);
    assert_eq!(usage(replica, "shop").stored(), before.stored());
    assert_eq!(replica.value("shop", "SELECT count(*) FROM t"), 1);
    replica.sql("shop", "DELETE FROM t", json!([]));
    insert(replica, "shop", 1).expect_error(Code::QuotaExceeded);
    replica.delete("/v1/db/shop/media/cat").expect(200);
    insert(replica, "shop", 1).expect(200);
    cluster.assert_same_everywhere();

    ctl(&cluster, 0, "backup all.tar");
    let fresh = Cluster::with(ClusterOptions::replicas(1));
    ctl(&fresh, 0, &format!("restore {}", cluster.directory().join("all.tar").display()));
    let quotas = ["shop", "new", "free"].map(|db| usage(fresh.replica(1), db).quota);
    assert_eq!(quotas, [Some(5_000), Some(2_000), None]);
    assert_eq!(usage(fresh.replica(1), "new").stored(), usage(replica, "new").stored());
}

#[test]
fn owner_cannot_shed_its_quota() {
    let auth = AuthCluster::with(ClusterOptions::replicas(1));
    let ann = auth.account("ann", "admin", &["a", "b", "c"]);
    let send = |token: &str, method, path: &str, body| auth.send(1, token, method, &format!("/v1/{path}"), &body);
    let quota = |db: &str| auth.get(&ann, &format!("/v1/db/{db}/quota")).expect(200).json::<QuotaInfo>().size;
    auth.create(&ann, "a").expect(201);
    auth.sql(&ann, "a", "CREATE TABLE t AS SELECT zeroblob(3000) AS x").expect(200);
    send(&auth.root, "PUT", "quota", json!({ "size": 1_000 })).expect(200);
    send(&auth.root, "PUT", "db/a/quota", json!({})).expect_error(Code::BadRequest);
    send(&auth.root, "PUT", "db/a/quota", json!({ "size": 9_000 })).expect(200);
    send(&ann, "PUT", "db/a/quota", json!({ "size": null })).expect_error(Code::Forbidden);

    send(&ann, "POST", "db/a/branches", json!({ "name": "b" })).expect(201);
    send(&ann, "POST", "db/b/rename", json!({ "name": "c" })).expect(200);
    auth.sql(&ann, "c", "INSERT INTO t VALUES(1)").expect(200);
    auth.sql(&ann, "c", "INSERT INTO t SELECT * FROM t").expect_error(Code::QuotaExceeded);
    send(&auth.root, "PUT", "db/c/quota", json!({ "size": 100 })).expect(200);
    send(&ann, "POST", "db/c/rename", json!({ "name": "b" })).expect(200);
    assert_eq!(quota("b"), Some(100));
    send(&ann, "POST", "db/b/rename", json!({ "name": "c" })).expect(200);
    send(&ann, "DELETE", "db/c", Value::Null).expect(200);
    send(&ann, "POST", "db/a/branches", json!({ "name": "c" })).expect_error(Code::QuotaExceeded);
    send(&ann, "POST", "db/a/rename", json!({ "name": "c" })).expect_error(Code::Forbidden);
    auth.create(&ann, "c").expect(201);
    assert_eq!([quota("a"), quota("c")], [Some(9_000), Some(100)]);

    send(&auth.root, "DELETE", "db/c", Value::Null).expect(200);
    auth.create(&ann, "c").expect(201);
    assert_eq!(quota("c"), Some(1_000));
}

#[test]
fn admin_migrates_and_branches_a_full_database_which_its_owner_cannot_grow() {
    let auth = AuthCluster::with(ClusterOptions::replicas(1));
    let ann = auth.account("ann", "admin", &["full", "copy"]);
    auth.create(&ann, "full").expect(201);
    auth.sql(&ann, "full", "CREATE TABLE t AS SELECT zeroblob(100) AS x FROM generate_series(1, 1000)").expect(200);
    auth.send(1, &auth.root, "PUT", "/v1/db/full/quota", &json!({ "size": 100_000 })).expect(200);
    let directory = tempfile::tempdir().expect("file I/O failed");
    let migrate = |token: &str, file: &str, sql: &str| {
        std::fs::write(directory.path().join(file), sql).expect("file I/O failed");
        let mut command = auth.cluster.d3bctl_at(&[1]);
        let output = command.env("D3B_TOKEN", token).args(["migrate", "full"]).arg(directory.path()).output();
        let output = output.expect("failed to run d3bctl");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() || error.contains("exceeds its quota"), "{error}");
        output.status.success()
    };
    let tag = "ALTER TABLE t ADD tag; CREATE INDEX by_tag ON t(tag);";
    assert!(!migrate(&ann, "1_tag.sql", tag));
    assert!(migrate(&auth.root, "1_tag.sql", tag));
    for token in [&ann, &auth.root] {
        auth.sql(token, "full", "INSERT INTO t(x) VALUES(1)").expect_error(Code::QuotaExceeded);
    }
    // Each of these fits on its own. A tenant's trigger could repeat them in every migration.
    let grow = "INSERT INTO t(x) VALUES(zeroblob(100000));";
    assert!(migrate(&auth.root, "2_grow.sql", grow));
    assert!(!migrate(&auth.root, "3_grow.sql", grow));

    let branch = |token| auth.send(1, token, "POST", "/v1/db/full/branches", &json!({ "name": "copy" }));
    branch(&ann).expect_error(Code::QuotaExceeded);
    branch(&auth.root).expect(201);
    auth.sql(&ann, "copy", "INSERT INTO t(x) VALUES(1)").expect_error(Code::QuotaExceeded);
}

#[test]
fn quota_limits_new_idempotency_keys_but_not_retries() {
    let cluster = Cluster::with(ClusterOptions::replicas(1).environment("D3B_TEST_KEYS_MIN", "10"));
    let replica = cluster.replica(1);
    cluster.create_with("shop", "t(x)");
    cluster.create_with("free", "t(x)");
    ctl(&cluster, 0, "quota shop --size 5kB");
    let write = |db: &str, n: u32| {
        let body = json!({ "sql": "INSERT INTO t VALUES(1)" });
        cluster.http.post_keyed(&replica.url(&format!("/v1/db/{db}/query")), &format!("key-{n}"), &body)
    };
    let first = write("shop", 0).expect(200).slot();
    let is_refused = |n: &u32| {
        // The limit applies to the committed keys, and a read makes the replica commit.
        assert_eq!(replica.value("shop", "SELECT count(*) FROM t"), *n);
        write("shop", *n).status != 200
    };
    let refused = (1..30).find(is_refused).expect("expected a refusal");
    assert!(!write("shop", refused).expect_error(Code::Overloaded).settled);
    assert_eq!(write("shop", 0).expect(200).slot(), first);
    assert_eq!(replica.value("shop", "SELECT count(*) FROM t"), refused);
    let delete = |n: u32| {
        let body = json!({ "sql": "DELETE FROM t" });
        cluster.http.post_keyed(&replica.url("/v1/db/shop/query"), &format!("delete-{n}"), &body)
    };
    delete(0).expect(200);
    assert_eq!(write("shop", refused).expect(429).header("retry-after"), Some("60"));
    assert!((1..10).any(|n| delete(n).status == 429));
    replica.try_sql("shop", "DELETE FROM t", json!([])).expect(200);
    (0..30).for_each(|n| drop(write("free", n).expect(200)));
    ctl(&cluster, 0, "quota shop --size 1MB");
    write("shop", refused).expect(200);
}

#[test]
fn refused_uploads_are_charged_to_their_database_for_the_grace_period() {
    let start = |grace| {
        let options = ClusterOptions::replicas(1).environment("D3B_TEST_RECENT_UPLOADS_MIN", "0");
        let cluster = Cluster::with(options.flag("--blob-grace", grace));
        cluster.create_with("shop", "t(x)");
        cluster.create_with("other", "t(x)");
        ctl(&cluster, 0, "quota --default --size 10kB");
        cluster
    };
    let upload = |cluster: &Cluster, db: &str, byte: u8, length: usize| {
        cluster.replica(1).put(&format!("/v1/db/{db}/media/cat"), &vec![byte; length])
    };
    let cluster = start("1h");
    assert!(upload(&cluster, "shop", 0, 80_000).expect_error(Code::QuotaExceeded).detail.contains("the upload"));
    for byte in 1..=3 {
        upload(&cluster, "shop", byte, 20_000).expect_error(Code::QuotaExceeded);
    }
    assert_eq!(upload(&cluster, "shop", 4, 20_000).expect(429).header("retry-after"), Some("60"));
    upload(&cluster, "other", 5, 1_000).expect(201);

    let cluster = start("1s");
    upload(&cluster, "shop", 1, 75_000).expect_error(Code::QuotaExceeded);
    d3b_tests::wait_for("the charge is released", || (upload(&cluster, "shop", 2, 1_000).status == 201).then_some(()));
}

#[test]
fn script_stays_charged_while_a_voter_is_down() {
    let options = ClusterOptions::replicas(3).environment("D3B_TEST_RECENT_UPLOADS_MIN", "0");
    let mut cluster = Cluster::with(options.flag("--blob-grace", "2s"));
    cluster.create_with("shop", "t(x)");
    cluster.create_with("other", "t(x)");
    ctl(&cluster, 0, "quota --default --size 200kB");
    let leader = cluster.leader();
    let down = cluster.others(leader)[0];
    cluster.replica_mut(down).stop();
    let script = |cluster: &Cluster| {
        let text = format!("SELECT 1; -- {}", "x".repeat(1_200_000));
        cluster.http.send("POST", &cluster.replica(leader).url("/v1/db/shop/script"), &[], text).status
    };
    assert_eq!(script(&cluster), 200);
    // No replica needs a media file to apply its entry. So these show when two grace periods have passed.
    let upload = |byte| cluster.replica(leader).put("/v1/db/other/media/cat", &vec![byte; 1_200_000]).status;
    for byte in 0..3 {
        d3b_tests::wait_until("the previous file is no longer charged", || upload(byte) == 413);
    }
    assert_eq!(script(&cluster), 429);
    cluster.replica_mut(down).start_ready();
    d3b_tests::wait_until("the charge is released", || script(&cluster) == 200);
}

#[test]
fn keys_in_the_catalogue_are_limited_for_a_name_with_a_quota() {
    let cluster = Cluster::with(ClusterOptions::replicas(1).environment("D3B_TEST_KEYS_MIN", "10"));
    let replica = cluster.replica(1);
    let write = |db: &str, n: u32| {
        let body = json!({ "statements": [{ "sql": "DELETE FROM t" }] });
        cluster.http.post_keyed(&replica.url(&format!("/v1/db/{db}/batch")), &format!("key-{n}"), &body).status
    };
    assert!((0..30).all(|n| write("missing", n) == 404));
    ctl(&cluster, 0, "quota --default --size 1MB");
    assert!((30..60).any(|n| write("missing", n) == 429));
    assert_eq!(write("missing", 0), 404);
    let file = database_bytes("CREATE TABLE t(x)");
    assert!((0..30).any(|_| replica.put("/v1/db/shop/file", &file).header("retry-after") == Some("10")));
    assert_eq!(write("shop", 0), 200);
}

#[test]
fn quota_limits_the_temporary_files_of_reads_transactions_and_writes() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    cluster.create_with("shop", "t(x)");
    // It sorts 36 MB.
    let read = "SELECT count(*) FROM (SELECT DISTINCT printf('%30000d', value) FROM generate_series(1, 1200))";
    let run = || {
        let begun = replica.post("/v1/db/shop/transactions", &json!({})).expect(201).json::<Value>();
        let path = format!("/v1/db/shop/transactions/{}", begun["transaction"].as_str().unwrap());
        let in_transaction =
            replica.post(&path.replace("transactions/", "query?transaction="), &json!({ "sql": read }));
        replica.delete(&path);
        let write = format!("INSERT INTO t {read}");
        [in_transaction, replica.try_sql("shop", read, json!([])), replica.try_sql("shop", &write, json!([]))]
    };
    run().into_iter().for_each(|response| _ = response.expect(200));
    ctl(&cluster, 0, "quota shop --size 100kB");
    for response in run() {
        assert!(response.expect_error(Code::TooLarge).detail.contains("temporary file of more than 32 MiB"));
    }
}

#[test]
fn admin_is_exempt_from_the_limits_on_keys_and_uploads() {
    let options = ClusterOptions::replicas(1).environment("D3B_TEST_KEYS_MIN", "10");
    let auth = AuthCluster::with(options.environment("D3B_TEST_RECENT_UPLOADS_MIN", "0"));
    let ann = auth.account("ann", "writer", &["full"]);
    auth.create(&ann, "full").expect(201);
    auth.send(1, &auth.root, "PUT", "/v1/db/full/quota", &json!({ "size": 5_000 })).expect(200);
    let upload = |token: &str, n: u8| {
        let headers = [("authorization", &*format!("Bearer {token}"))];
        let url = auth.cluster.replica(1).url(&format!("/v1/db/full/media/file-{n}"));
        auth.cluster.http.send("PUT", &url, &headers, &[n][..])
    };
    assert!((0..30).any(|n| upload(&ann, n).status == 429));
    for n in 30..60 {
        // Within a quota of 5 kB, some of these fit and the others are rejected by the log.
        let status = upload(&auth.root, n).status;
        assert!(matches!(status, 201 | 413), "{status}");
    }
}

/// Sets the quota of a renamed database on a replica that is still inserting the result of `rows` into it.
fn set_quota_behind_a_rename(cluster: &mut Cluster, rows: &str, timeout: &str) -> TestResponse {
    cluster.create_with("old", "t(x)");
    let leader = cluster.leader();
    let slow = cluster.others(leader)[0];
    let replica = cluster.replica_mut(slow);
    replica.stop();
    replica.set_environment(PAUSE_VARIABLE, PAUSE);
    replica.start_ready();
    cluster.replica(leader).run("old", &format!("INSERT INTO t {rows}"));
    cluster.replica(leader).post("/v1/db/old/rename", &json!({ "name": "new" })).expect(200);
    cluster.http.send(
        "PUT",
        &cluster.replica(slow).url(&format!("/v1/db/new/quota?timeout={timeout}")),
        &[("content-type", "application/json")],
        &br#"{"size":5000}"#[..],
    )
}

#[test]
fn quota_change_succeeds_on_a_replica_that_lags_behind_a_rename() {
    let rows = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 40000) SELECT count(*) FROM n";
    let response = set_quota_behind_a_rename(&mut Cluster::start(), rows, "60s");
    assert_eq!(response.expect(200).json::<QuotaInfo>().size, Some(5_000));
}

#[test]
fn quota_change_that_cannot_be_read_back_reports_its_effect() {
    let mut cluster = Cluster::start();
    let response = set_quota_behind_a_rename(&mut cluster, LASTING, "10s");
    assert_eq!(response.json::<Value>()["effect"], "kept", "{}", response.text());
    let stored = cluster.replica(cluster.leader()).get("/v1/db/new/quota");
    assert_eq!(stored.expect(200).json::<QuotaInfo>().size, Some(5_000));
}

#[test]
fn legacy_upload_skips_the_quota_but_later_writes_do_not() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    ctl(&cluster, 0, "quota --default --size 1000");
    let file = database_bytes("CREATE TABLE t AS SELECT zeroblob(3000) AS x");
    replica.put("/v1/db/shop/file", &file).expect_error(Code::QuotaExceeded);
    let query = "INSERT INTO tables(owner, name, fileid) VALUES('me', 'shop', 'f')";
    let request =
        json!({ "table": "schemas", "query": query, "args": [], "media_op": "upload", "file_id": "f" }).to_string();
    let (media_type, body) = d3b_tests::http::form(&[("json", request.as_bytes()), ("file", &file)]);
    cluster.http.send("POST", &replica.url("/"), &[("content-type", &media_type)], body).expect(200);
    assert!(usage(replica, "shop").bytes >= 3_000);
    insert(replica, "shop", 1).expect_error(Code::QuotaExceeded);
}

#[test]
fn usage_is_counted_sorted_and_exported_for_the_busiest() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    (0..12).for_each(|n| cluster.create_with(&format!("t{n}"), "t(x)"));
    let before = usage(replica, "t1");
    (0..3).for_each(|_| drop(insert(replica, "t1", 1).expect(200)));
    (0..2).for_each(|_| drop(replica.value("t1", "SELECT count(*) FROM t")));
    let after = usage(replica, "t1");
    assert_eq!((after.reads - before.reads, after.writes - before.writes, after.bytes - before.bytes), (2, 3, 33));
    ctl(&cluster, 0, "rename t1 writer");
    let renamed = usage(replica, "writer");
    assert!(renamed.reads == after.reads && renamed.writes >= after.writes, "{renamed:?}");

    insert(replica, "t2", 5_000).expect(200);
    replica.put("/v1/db/t3/media/cat", b"a cat").expect(201);
    let count = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 500000) SELECT count(*) FROM n";
    let first = |key: &str| {
        replica.get(&format!("/v1/db?sort={key}&limit=1")).expect(200).json::<DatabaseList>().databases.remove(0).name
    };
    assert_eq!(["bytes", "media-bytes", "reads", "writes"].map(first), ["t2", "t3", "writer", "writer"]);
    d3b_tests::wait_for("t4 has used the most CPU time", || {
        replica.value("t4", count);
        (first("cpu") == "t4").then_some(())
    });
    let listed = ctl(&cluster, 0, "-o csv list --sort cpu --limit 2");
    assert!(listed.lines().count() == 3 && listed.contains("cpu_us\r\nt4,"), "{listed}");
    assert!(ctl(&cluster, 0, "info t3").contains("media_bytes"));
    let metrics = String::from_utf8(replica.get("/metrics").expect(200).body).unwrap();
    assert_eq!(metrics.matches("\nd3b_database_cpu_seconds_total{").count(), 10);
    assert!(metrics.contains("d3b_database_reads_total{db=\"t4\"}"), "{metrics}");
}
