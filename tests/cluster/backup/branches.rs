//! Branches, rollbacks and renames.

use std::io::Write as _;
use std::net::Shutdown;
use std::time::Duration;

use d3b::Code;
use d3b::api::branches::LineageInfo;
use d3b::api::{DatabaseInfo, LogEntryInfo};
use d3b_tests::faults::needs::{self, are_met};
use d3b_tests::faults::preload::{CallFault, FaultRule, Faults, SystemCall};
use d3b_tests::{Cluster, ClusterOptions, TestReplica, TestResponse, raw, wait_until};
use serde_json::{Value, json};

use super::continuous::{TestBucket, ctl, wait_for_backup};
use crate::security::access::AuthCluster;

fn with_backup(bucket: &TestBucket) -> Cluster {
    let cluster = Cluster::with(ClusterOptions::replicas(1).flag("--backup-url", &bucket.url()));
    wait_for_backup(&cluster, |backup| backup.slot.is_some());
    cluster
}

fn insert(replica: &TestReplica, db: &str, x: u64) -> u64 {
    replica.try_sql(db, "INSERT INTO t VALUES(?)", json!([x])).expect(200).slot()
}

fn rows(replica: &TestReplica, db: &str) -> Value {
    replica.value(db, "SELECT coalesce(group_concat(x), '') FROM t")
}

fn keyed(cluster: &Cluster, key: &str, path: &str, body: &Value) -> TestResponse {
    cluster.http.post_keyed(&cluster.replica(1).url(path), key, body)
}

#[test]
fn rollback_to_a_slot_that_is_not_uploaded_yet_can_be_retried() {
    let bucket = TestBucket::new();
    let cluster = with_backup(&bucket);
    cluster.create_with("shop", "t(x)");
    let replica = cluster.replica(1);
    let first = insert(replica, "shop", 1);
    wait_for_backup(&cluster, |backup| backup.slot >= Some(first));
    let before = bucket.objects("/log/");
    let slot = insert(replica, "shop", 2);
    wait_for_backup(&cluster, |backup| backup.slot >= Some(slot));
    let segment = bucket.objects("/log/").into_iter().rfind(|it| !before.contains(it)).expect("no new segment");
    let aside = cluster.directory().join("segment");
    let roll_back = || replica.post("/v1/db/shop/rollback", &json!({ "slot": slot }));
    std::fs::rename(&segment, &aside).unwrap();
    assert!(roll_back().expect_error(Code::NotReady).detail.contains("has not reached"));
    std::fs::rename(&aside, &segment).unwrap();
    roll_back().expect(200);
    replica.post("/v1/db/shop/rollback", &json!({ "at": "2001-01-01T00:00:00Z" })).expect_error(Code::NotFound);
}

#[test]
fn branch_and_rename_reach_every_replica() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(3));
    cluster.create_with("shop", "t(x)");
    cluster.replica(1).put("/v1/db/shop/media/cat", b"a cat").expect(201);
    let write = json!({ "sql": "INSERT INTO t VALUES(1)" });
    keyed(&cluster, "write", "/v1/db/shop/query", &write).expect(200);
    let lagging = cluster.others(cluster.leader()).into_iter().find(|id| *id != 1).expect("expected a follower");
    cluster.replica_mut(lagging).kill();
    let replica = cluster.replica(1);

    let branch = || keyed(&cluster, "branch", "/v1/db/shop/branches", &json!({ "name": "copy" })).expect(201).text();
    assert_eq!(branch(), branch());
    replica.delete("/v1/db/shop/media/cat").expect(200);
    // A branch has none of its parent's keys.
    keyed(&cluster, "write", "/v1/db/copy/query", &write).expect(200);
    assert!(ctl(&cluster, 6, "branch shop copy").contains("already exists"));
    assert!(ctl(&cluster, 6, "rename shop copy").contains("choose another name"));
    assert!(ctl(&cluster, 6, "branch shop old --at 2026-01-01").contains("backup.url"));
    ctl(&cluster, 5, "rename nothing other");
    ctl(&cluster, 4, "rename shop schemas");

    let begun: Value = replica.post("/v1/db/shop/transactions", &json!({ "mode": "concurrent" })).expect(201).json();
    let id = begun["transaction"].as_str().expect("expected an ID");
    replica.post(&format!("/v1/db/shop/query?transaction={id}"), &write).expect(200);
    let rename = || keyed(&cluster, "rename", "/v1/db/shop/rename", &json!({ "name": "old" })).expect(200).text();
    assert_eq!(rename(), rename());
    replica.get("/v1/db/shop").expect_error(Code::DatabaseNotFound);
    replica.get("/v1/db/old/requests/write").expect(200);
    ctl(&cluster, 0, "rename copy shop");
    replica.post(&format!("/v1/db/shop/transactions/{id}/commit"), &json!({})).expect_error(Code::Conflict);
    // A retry is not executed on the next database with the name.
    ctl(&cluster, 0, "rename shop new");
    cluster.create_with("shop", "t(x)");
    assert_ne!(keyed(&cluster, "write", "/v1/db/shop/query", &write).status, 200);
    insert(replica, "new", 2);

    cluster.revive(lagging);
    let replica = cluster.replica(lagging);
    assert_eq!(["old", "new", "shop"].map(|db| rows(replica, db)), ["1", "1,1,2", ""]);
    assert_eq!(replica.get("/v1/db/new/media/cat").expect(200).text(), "a cat");
    let lineage = |db: &str| replica.get(&format!("/v1/db/{db}/lineage")).expect(200).json::<LineageInfo>();
    let new = lineage("new");
    assert_eq!(new.parent.expect("expected a parent").name, "shop");
    assert_eq!(new.former_names.iter().map(|it| &it.name).collect::<Vec<_>>(), ["copy", "shop"]);
    assert!(new.windows.is_empty() && new.problem.is_some());
    assert_eq!(lineage("old").branches[0].name, "new");
    assert!(lineage("shop").branches.is_empty());
    cluster.assert_same_everywhere();
}

#[test]
fn rename_keeps_the_history_but_ends_subscriptions() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    for db in ["shop", "next"] {
        cluster.create_with(db, "t(x)");
        replica.put(&format!("/v1/db/{db}/changes"), b"").expect(200);
    }
    let shape = replica.get("/v1/db/next/shape?table=t&offset=now").expect(200);
    let written = replica.try_sql("next", "INSERT INTO t VALUES(1)", json!([])).expect(200);
    let slot = written.slot();
    let history = written.header("d3b-history").expect("expected a history");
    ctl(&cluster, 0, "rename shop old");
    ctl(&cluster, 0, "rename next shop");

    // A position alone may come from the database that had the name before.
    let changes = format!("/v1/db/shop/changes?from={slot}&to={slot}");
    replica.get(&changes).expect_error(Code::SlotCompacted);
    assert!(replica.get(&format!("{changes}&history={history}")).expect(200).text().contains("insert"));
    replica.get(&format!("/v1/db/shop?level=at-least&slot={slot}&history={history}")).expect(200);

    ctl(&cluster, 0, "rename shop next");
    let [offset, handle] = ["electric-offset", "electric-handle"].map(|name| shape.header(name).expect(name));
    replica.get(&format!("/v1/db/next/shape?table=t&offset={offset}&handle={handle}&live=true")).expect(409);
}

#[test]
fn rollback_and_restore_cross_renames() {
    let bucket = TestBucket::new();
    let mut cluster = with_backup(&bucket);
    cluster.create_with("first", "t(x)");
    let replica = cluster.replica(1);
    replica.put("/v1/db/first/media/cat", b"a cat").expect(201);
    let good = insert(replica, "first", 1);
    // This also makes later entries newer than `time`.
    wait_for_backup(&cluster, |backup| backup.slot >= Some(good));
    let time = replica.get(&format!("/v1/log/{good}")).json::<LogEntryInfo>().time;
    ctl(&cluster, 0, "rename first shop");
    replica.put("/v1/db/shop/changes", b"").expect(200);
    replica.delete("/v1/db/shop/media/cat").expect(200);
    let write = json!({ "sql": "INSERT INTO t VALUES(2)" });
    let bad = keyed(&cluster, "write", "/v1/db/shop/query", &write).expect(200).slot();
    let shape = replica.get("/v1/db/shop/shape?table=t&offset=now").expect(200);

    for outside in ["2020-01-01", "2999-01-01"] {
        ctl(&cluster, 5, &format!("rollback shop --yes --at {outside}"));
    }
    ctl(&cluster, 0, &format!("rollback shop --yes --at {time}"));
    keyed(&cluster, "write", "/v1/db/shop/query", &write).expect(200);
    assert_eq!(rows(replica, "shop"), "1");
    assert_eq!(replica.get("/v1/db/shop/media/cat").expect(200).text(), "a cat");
    replica.get(&format!("/v1/db/shop/changes?from={bad}")).expect_error(Code::SlotCompacted);
    let [offset, handle] = ["electric-offset", "electric-handle"].map(|name| shape.header(name).expect(name));
    replica.get(&format!("/v1/db/shop/shape?table=t&offset={offset}&handle={handle}&live=true")).expect(409);
    let windows = replica.get("/v1/db/shop/lineage").expect(200).json::<LineageInfo>().windows;
    assert!(windows.iter().any(|window| window.from <= time && time <= window.to), "{windows:?}");

    ctl(&cluster, 0, &format!("branch shop undone --at-slot {bad}"));
    assert_eq!(rows(replica, "undone"), "1,2");
    let last = insert(replica, "shop", 3);
    wait_for_backup(&cluster, |backup| backup.slot >= Some(last));
    let url = bucket.url();
    ctl(&cluster, 0, &format!("restore {url} --db shop --as again"));
    cluster.replica_mut(1).kill();
    cluster.revive(1);
    assert_eq!(["shop", "again"].map(|db| rows(cluster.replica(1), db)), ["1,3", "1,3"]);

    for options in ["", " --db shop"] {
        let fresh = Cluster::with(ClusterOptions::replicas(1));
        ctl(&fresh, 0, &format!("restore {url}{options}"));
        assert_eq!(rows(fresh.replica(1), "shop"), "1,3");
        assert_eq!(fresh.replica(1).get("/v1/db/shop/media/cat").expect(200).text(), "a cat");
    }
}

#[test]
fn replacement_is_atomic_and_can_be_rolled_back() {
    let bucket = TestBucket::new();
    let cluster = with_backup(&bucket);
    let replica = cluster.replica(1);
    cluster.create_with("shop", "t(x)");
    ctl(&cluster, 0, "branch shop next --replace");
    insert(replica, "next", 2);
    replica.put("/v1/db/next/media/dog", b"a dog").expect(201);
    replica.put("/v1/db/shop/media/cat", b"a cat").expect(201);
    let write =
        || keyed(&cluster, "write", "/v1/db/shop/query", &json!({ "sql": "INSERT INTO t VALUES(1)" })).expect(200);
    let before = write().slot();
    let media = || ["cat", "dog"].map(|id| replica.get(&format!("/v1/db/shop/media/{id}")).status);
    for command in ["branch", "rename"] {
        ctl(&cluster, 6, &format!("{command} shop shop --replace"));
        let shape = replica.get("/v1/db/shop/shape?table=t&offset=now").expect(200);
        std::thread::scope(|scope| {
            let replace = scope.spawn(|| ctl(&cluster, 0, &format!("{command} next shop --replace")));
            while !replace.is_finished() {
                replica.get("/v1/db/shop?level=stale").expect(200);
                assert_eq!(write().slot(), before);
            }
        });
        assert_eq!((write().slot(), rows(replica, "shop"), media()), (before, json!("2"), [404, 200]));
        let [offset, handle] = ["electric-offset", "electric-handle"].map(|name| shape.header(name).expect(name));
        replica.get(&format!("/v1/db/shop/shape?table=t&offset={offset}&handle={handle}&live=true")).expect(409);
        let after = insert(replica, "shop", 3);
        ctl(&cluster, 0, &format!("branch shop replayed --replace --at-slot {after}"));
        assert_eq!(rows(replica, "replayed"), "2,3");
        ctl(&cluster, 0, &format!("rollback shop --yes --at-slot {before}"));
        assert_eq!((rows(replica, "shop"), media()), (json!("1"), [200, 404]));
    }
    replica.get("/v1/db/next").expect_error(Code::DatabaseNotFound);
    ctl(&cluster, 0, &format!("branch next source --at-slot {before}"));
    assert_eq!(rows(replica, "source"), "2");
}

#[test]
fn corrupt_target_does_not_take_its_replacement_out_of_service() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1).flag("--scrub-bytes-per-second", "0"));
    ["shop", "next"].into_iter().for_each(|db| cluster.create_with(db, "t(x)"));
    let write = json!({ "sql": "INSERT INTO t VALUES(1) RETURNING zeroblob(9000), 'a result'" });
    keyed(&cluster, "write", "/v1/db/shop/query", &write).expect(200);
    let replica = cluster.replica_mut(1);
    let path = replica.file_of("shop");
    replica.stop();
    let mut bytes = std::fs::read(&path).unwrap();
    let at = bytes.windows(8).rposition(|text| text == b"a result").unwrap();
    bytes[at] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    replica.start_ready();
    replica.post("/v1/db/next/rename", &json!({ "name": "shop", "replace": true })).expect_error(Code::DatabaseFenced);
    insert(replica, "next", 1);
}

#[test]
fn replaced_database_keeps_its_owner_tokens_and_quota() {
    let auth = AuthCluster::with(ClusterOptions::replicas(1));
    let ann = auth.account("ann", "writer", &["live", "next", "foreign"]);
    auth.create(&ann, "live").expect(201);
    auth.create(&ann, "next").expect(201);
    auth.sql(&ann, "next", "CREATE TABLE t AS SELECT zeroblob(9000)").expect(200);
    auth.create(&auth.root, "foreign").expect(201);
    auth.send(1, &auth.root, "PUT", "/v1/db/live/quota", &json!({ "size": 5000 })).expect(200);
    let [live, foreign] = ["live", "foreign"].map(|db| {
        let created = auth.send(1, &auth.root, "POST", "/v1/tokens", &json!({ "db": db, "role": "admin" }));
        created.json::<Value>()["token"].as_str().expect("expected a token").to_owned()
    });
    for (route, status) in [("branches", 201), ("rename", 200)] {
        let replace = |token: &str, db: &str, name: &str| {
            auth.send(1, token, "POST", &format!("/v1/db/{db}/{route}"), &json!({ "name": name, "replace": true }))
        };
        replace(&ann, "next", "foreign").expect_error(Code::Forbidden);
        replace(&foreign, "foreign", "live").expect_error(Code::Forbidden);
        replace(&ann, "next", "live").expect_error(Code::QuotaExceeded);
        replace(&auth.root, "foreign", "live").expect(status);
        assert_eq!(auth.get(&live, "/v1/db/live").expect(200).json::<DatabaseInfo>().owner, "ann");
        auth.sql(&ann, "live", "CREATE TABLE t AS SELECT zeroblob(9000)").expect_error(Code::QuotaExceeded);
    }
    auth.create(&foreign, "foreign").expect_error(Code::Unauthorized);

    let swap = || auth.send(1, &ann, "POST", "/v1/db/next/rename", &json!({ "name": "live", "replace": true }));
    auth.sql(&ann, "next", "DELETE FROM t").expect(200);
    assert!(swap().expect_error(Code::Forbidden).detail.contains("larger quota"));
    auth.send(1, &auth.root, "PUT", "/v1/db/next/quota", &json!({ "size": 5000 })).expect(200);
    swap().expect(200);
    auth.create(&ann, "next").expect(201);
    auth.sql(&ann, "next", "CREATE TABLE t AS SELECT zeroblob(9000)").expect_error(Code::QuotaExceeded);
}

#[test]
fn branch_does_not_read_segments_of_other_databases() {
    let bucket = TestBucket::new();
    let cluster = with_backup(&bucket);
    let replica = cluster.replica(1);
    cluster.create_with("small", "t(x)");
    cluster.create_with("busy", "t(x)");
    let write = |db, x| {
        let slot = insert(replica, db, x);
        wait_for_backup(&cluster, |backup| backup.slot >= Some(slot));
        slot
    };
    write("small", 1);
    let slot = write("busy", 1);
    let has_slot = |path: &std::path::PathBuf| {
        path.file_name().is_some_and(|name| name.to_string_lossy()[14..27].parse().is_ok_and(|last: u64| last >= slot))
    };
    let segment = bucket.objects("/log/").into_iter().find(has_slot).expect("expected a segment");
    let last = write("small", 2);
    let length = std::fs::read(&segment).expect("file I/O failed").len();
    std::fs::write(&segment, vec![0; length]).expect("file I/O failed");
    ctl(&cluster, 0, &format!("branch small copy --at-slot {last}"));
    assert_eq!(rows(replica, "copy"), "1,2");
    ctl(&cluster, 9, &format!("branch busy other --at-slot {last}"));
}

#[test]
fn replay_applies_the_quota_that_a_branch_inherited() {
    let bucket = TestBucket::new();
    let cluster = with_backup(&bucket);
    let replica = cluster.replica(1);
    let count = |db: &str| replica.value(db, "SELECT count(*) FROM t");
    ctl(&cluster, 0, "quota --default --size 9000");
    for (plan, size) in [("large", 1_000_000), ("small", 6_500)] {
        let tenant = format!("tenant-{plan}");
        cluster.create_with(plan, "t(x)");
        ctl(&cluster, 0, &format!("quota {plan} --size {size}"));
        ctl(&cluster, 0, &format!("branch {plan} {tenant}"));
        for _ in 0..8 {
            replica.try_sql(&tenant, "INSERT INTO t VALUES(zeroblob(1000))", json!([]));
        }
        let before = count(&tenant);
        assert_eq!(before, if plan == "large" { 8 } else { 2 });
        let slot = replica.try_sql(&tenant, "DELETE FROM t", json!([])).expect(200).slot() - 1;
        ctl(&cluster, 0, &format!("branch {tenant} {tenant}-past --at-slot {slot}"));
        ctl(&cluster, 0, &format!("rollback {tenant} --yes --at-slot {slot}"));
        assert_eq!([count(&tenant), count(&format!("{tenant}-past"))], [before.clone(), before]);
    }
}

#[test]
fn branch_of_a_dropped_database_gets_the_limits_that_it_had() {
    let bucket = TestBucket::new();
    let cluster = with_backup(&bucket);
    let replica = cluster.replica(1);
    cluster.create_with("shop", "t(x)");
    ctl(&cluster, 0, "quota shop --size 1MB");
    let slot = insert(replica, "shop", 1);
    replica.delete("/v1/db/shop").expect(200);
    cluster.create_with("shop", "t(x)");
    ctl(&cluster, 0, "quota shop --size 2MB");
    ctl(&cluster, 0, "limits shop --rate 1000");
    ctl(&cluster, 0, &format!("branch shop rescued --at-slot {slot}"));
    assert_eq!(replica.get("/v1/db/rescued/quota").expect(200).json::<Value>()["size"], 1_000_000);
    assert_eq!(replica.get("/v1/db/rescued/limits").expect(200).json::<Value>()["rate"], Value::Null);
}

/// Changes the last fingerprint that the backup has recorded for a database.
fn falsify_fingerprint(bucket: &TestBucket, replica: &TestReplica, db: &str) {
    let info = replica.get(&format!("/v1/db/{db}")).expect(200).json::<DatabaseInfo>();
    let fingerprint = u128::from_str_radix(&info.fingerprint, 16).expect("expected hex digits").to_be_bytes();
    for path in bucket.objects("/log/") {
        let object = std::fs::read(&path).expect("file I/O failed");
        let (encryption, compressed) = object.split_last().expect("expected an object");
        let mut segment = zstd::decode_all(compressed).expect("zstd failed");
        let Some(at) = segment.windows(16).position(|bytes| bytes == fingerprint) else { continue };
        segment[at] ^= 1;
        let mut object = zstd::bulk::compress(&segment, 1).expect("zstd failed");
        object.push(*encryption);
        std::fs::remove_file(&path).expect("file I/O failed");
        return std::fs::write(path.with_extension(object.len().to_string()), object).expect("file I/O failed");
    }
    panic!("the backup has no fingerprint for {db}");
}

/// The remedies for a mismatch would lose rows that the backup has.
#[test]
fn io_error_during_a_replay_is_not_a_fingerprint_mismatch() {
    if !are_met(&[needs::PRELOAD]) {
        return;
    }
    let bucket = TestBucket::new();
    let mut cluster = with_backup(&bucket);
    let replica = cluster.replica(1);
    cluster.create_with("other", "t(x)");
    cluster.create_with("shop", "t(x)");
    insert(replica, "other", 1);
    let last = insert(replica, "shop", 2);
    wait_for_backup(&cluster, |backup| backup.slot >= Some(last));
    let shop: DatabaseInfo = replica.get("/v1/db/shop").expect(200).json();

    let mut fresh = Cluster::prepare(ClusterOptions::replicas(1));
    let faults = Faults::of(fresh.replica_mut(1));
    fresh.start_all();
    let path = &format!("{}.sqlite3-wal", shop.id);
    let rule = FaultRule { call: SystemCall::Write, path, skip: 0, count: 0, fault: CallFault::Fail(libc::EIO) };
    faults.set(rule);
    let all = format!("restore {}", bucket.url());
    let one = format!("{all} --db shop");
    for (command, status) in [(&all, 9), (&one, 10)] {
        let error = ctl(&fresh, status, command);
        assert!(error.contains("disk I/O error") && error.contains("the backup may be intact"), "{error}");
        fresh.replica(1).get("/v1/db/shop").expect_error(Code::DatabaseNotFound);
    }
    fresh.replica(1).wait_for_log("cannot replay a backup");
    let accepted = ctl(&fresh, 9, &format!("{one} --as partial --accept-mismatch"));
    assert!(accepted.contains("disk I/O error") && accepted.contains("rows may be wrong"), "{accepted}");
    faults.clear();
    ctl(&fresh, 0, &one);
    assert_eq!(["other", "shop"].map(|db| rows(fresh.replica(1), db)), ["1", "2"]);

    // After the restart, only replays write to a WAL with this name.
    insert(replica, "shop", 3);
    cluster.replica_mut(1).stop();
    let faults = Faults::of(cluster.replica_mut(1));
    cluster.replica_mut(1).start_ready();
    assert_eq!(rows(cluster.replica(1), "shop"), "2,3");
    faults.set(rule);
    let commands = ["branch shop copy", "rollback shop --yes"].map(|it| format!("{it} --at-slot {last}"));
    for command in &commands {
        let error = ctl(&cluster, 10, command);
        assert!(error.contains("disk I/O error") && error.contains("the backup may be intact"), "{error}");
    }
    faults.clear();
    assert_eq!(rows(cluster.replica(1), "shop"), "2,3");
    commands.iter().for_each(|command| drop(ctl(&cluster, 0, command)));
    assert_eq!(["copy", "shop"].map(|db| rows(cluster.replica(1), db)), ["2", "2"]);
}

/// Otherwise a client whose timeout is too short would leave a copy on the disk with every retry.
#[test]
fn branch_stops_copying_when_its_client_has_gone() {
    let bucket = TestBucket::new();
    let options = ClusterOptions::replicas(1).flag("--backup-url", &bucket.url());
    let Some(mut cluster) = are_met(&[needs::PRELOAD]).then(|| Cluster::prepare(options)) else { return };
    let faults = Faults::of(cluster.replica_mut(1));
    cluster.start_all();
    wait_for_backup(&cluster, |backup| backup.slot.is_some());
    cluster.create_with("shop", "t AS SELECT randomblob(3000000) AS x");
    let replica = cluster.replica(1);
    let is_large = |file: &std::path::Path| file.metadata().is_ok_and(|it| it.len() > 3_000_000);
    for (name, path) in [("now", "/blobs/tmp/"), ("past", "/copies/")] {
        let slot = insert(replica, "shop", 1);
        let request = json!({"name": name, "slot": (name == "past").then_some(slot)});
        let body = request.to_string();
        let before = replica.blob_files();
        let has_copy = || replica.blob_files().iter().any(|file| is_large(file) && !before.contains(file));
        faults.set(FaultRule { call: SystemCall::Write, path, skip: 0, count: 0, fault: CallFault::Stall });
        let mut socket = raw::connect(replica.address());
        let headers = format!("Host: localhost\r\nIdempotency-Key: {name}\r\nContent-Length: {}", body.len());
        write!(socket, "POST /v1/db/shop/branches HTTP/1.1\r\n{headers}\r\n\r\n{body}").unwrap();
        faults.wait_for_hit();
        socket.shutdown(Shutdown::Write).unwrap();
        assert_eq!(raw::read_to_end(&mut socket, Duration::from_secs(60)).code().as_deref(), Some("cancelled"));
        faults.clear();
        let temporary = replica.data_dir.join("blobs/tmp");
        wait_until("the copy has ended", || !replica.blob_files().iter().any(|file| file.starts_with(&temporary)));
        assert!(!has_copy(), "{name}");
        keyed(&cluster, name, "/v1/db/shop/branches", &request).expect(201);
        assert!(has_copy());
    }
}

#[test]
fn fingerprint_mismatch_fails_only_its_database() {
    let bucket = TestBucket::new();
    let cluster = with_backup(&bucket);
    let replica = cluster.replica(1);
    cluster.create_with("good", "t(x)");
    cluster.create_with("bad", "t(x)");
    insert(replica, "bad", 1);
    let earlier = insert(replica, "good", 1);
    let last = insert(replica, "bad", 2);
    wait_for_backup(&cluster, |backup| backup.slot >= Some(last));
    falsify_fingerprint(&bucket, replica, "bad");

    let url = bucket.url();
    let fresh = Cluster::with(ClusterOptions::replicas(1));
    assert!(ctl(&fresh, 9, &format!("restore {url}")).contains("database bad was omitted"));
    assert_eq!(rows(fresh.replica(1), "good"), "1");
    assert!(ctl(&fresh, 9, &format!("restore {url} --db bad")).contains("--accept-mismatch"));
    fresh.replica(1).get("/v1/db/bad").expect_error(Code::DatabaseNotFound);
    assert!(ctl(&fresh, 9, &format!("restore {url} --db bad --accept-mismatch")).contains("rows may be wrong"));
    assert_eq!(rows(fresh.replica(1), "bad"), "1,2");

    insert(replica, "bad", 3);
    let refused = ctl(&cluster, 9, &format!("rollback bad --yes --at-slot {last}"));
    assert!(refused.contains(&format!("fingerprint recorded at slot {last}")), "{refused}");
    assert_eq!(rows(replica, "bad"), "1,2,3");
    ctl(&cluster, 0, &format!("branch good copy --at-slot {last}"));
    ctl(&cluster, 0, &format!("rollback bad --yes --at-slot {earlier}"));
    assert_eq!(rows(replica, "bad"), "1");
}

#[test]
fn cluster_restore_keeps_branches_but_not_their_lineage() {
    let lineage = |cluster: &Cluster| {
        let [shop, copy]: [LineageInfo; 2] =
            ["shop", "copy"].map(|db| cluster.replica(1).get(&format!("/v1/db/{db}/lineage")).expect(200).json());
        (shop.branches.len(), copy.parent.is_some(), copy.former_names.len())
    };
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(x)");
    insert(cluster.replica(1), "shop", 1);
    ctl(&cluster, 0, "branch shop draft");
    ctl(&cluster, 0, "rename draft copy");
    assert_eq!(lineage(&cluster), (1, true, 1));
    let file = cluster.directory().join("all.d3b");
    ctl(&cluster, 0, &format!("backup {}", file.display()));

    let fresh = Cluster::with(ClusterOptions::replicas(1));
    ctl(&fresh, 0, &format!("restore {}", file.display()));
    assert_eq!(rows(fresh.replica(1), "copy"), "1");
    assert_eq!(lineage(&fresh), (0, false, 0));
}

#[test]
fn owner_reaches_only_own_past() {
    let bucket = TestBucket::new();
    let auth = AuthCluster::on(with_backup(&bucket));
    let ann = auth.account("ann", "writer", &["notes", "draft"]);
    let post = |token: &str, path: &str, body: Value| auth.send(1, token, "POST", &format!("/v1/db/{path}"), &body);
    auth.create(&auth.root, "notes").expect(201);
    let foreign = auth.sql(&auth.root, "notes", "CREATE TABLE secret(x)").expect(200).slot();
    post(&ann, "notes/branches", json!({ "name": "draft" })).expect_error(Code::Forbidden);
    post(&ann, "notes/rename", json!({ "name": "draft" })).expect_error(Code::Forbidden);
    post(&ann, "notes/rollback", json!({ "slot": foreign })).expect_error(Code::Forbidden);
    auth.send(1, &auth.root, "DELETE", "/v1/db/notes", &Value::Null).expect(200);
    let from_foreign = |name: &str| json!({ "name": name, "slot": foreign });
    post(&ann, "notes/branches", from_foreign("draft")).expect_error(Code::DatabaseNotFound);
    post(&auth.root, "notes/branches", json!({ "name": "shop", "slot": foreign, "replace": true }))
        .expect_error(Code::DatabaseNotFound);
    post(&auth.root, "notes/branches", from_foreign("undropped")).expect(201);

    auth.create(&ann, "notes").expect(201);
    let own = auth.sql(&ann, "notes", "CREATE TABLE t(x)").expect(200).slot();
    auth.create(&ann, "notes").expect(200);
    post(&ann, "notes/branches", from_foreign("draft")).expect_error(Code::NotFound);
    let admin_of_name = auth.account("bob", "admin", &["notes", "draft"]);
    post(&admin_of_name, "notes/branches", from_foreign("draft")).expect_error(Code::NotFound);
    // A rollback would hand the rows to the new owner.
    post(&auth.root, "notes/rollback", json!({ "slot": foreign })).expect_error(Code::NotFound);
    post(&auth.root, "notes/branches", json!({ "name": "early", "slot": foreign - 2 })).expect_error(Code::NotFound);
    post(&auth.root, "notes/branches", json!({ "name": "shop", "slot": foreign, "replace": true }))
        .expect_error(Code::NotFound);
    post(&auth.root, "notes/branches", from_foreign("rescued")).expect(201);
    auth.sql(&auth.root, "rescued", "SELECT * FROM secret").expect(200);
    assert_eq!(auth.get(&auth.root, "/v1/db/rescued").expect(200).json::<DatabaseInfo>().owner, "root");
    post(&ann, "notes/branches", json!({ "name": "ungranted" })).expect_error(Code::Forbidden);
    post(&ann, "notes/rename", json!({ "name": "ungranted" })).expect_error(Code::Forbidden);
    post(&ann, "notes/branches", json!({ "name": "draft", "slot": own })).expect(201);
    auth.sql(&ann, "draft", "SELECT * FROM t").expect(200);
    assert_eq!(auth.get(&ann, "/v1/db/draft").expect(200).json::<DatabaseInfo>().owner, "ann");
}

#[test]
fn rollback_does_not_apply_a_change_that_was_refused_for_its_key() {
    check_rollback_after_reused_key("/v1/db/shop/sinks", &json!({ "url": "http://127.0.0.1:9/" }), 201);
    check_rollback_after_reused_key("/v1/db/shop/batch", &json!({ "statements": [{ "sql": "DROP TABLE t" }] }), 404);
}

fn check_rollback_after_reused_key(path: &str, body: &serde_json::Value, status: u16) {
    let bucket = TestBucket::new();
    let cluster = with_backup(&bucket);
    // The catalogue stores the key of a write only while its database is missing.
    let early = (status == 404).then(|| keyed(&cluster, "key", path, body));
    cluster.create_with("shop", "t(x)");
    cluster.create_with("other", "t(x)");
    let replica = cluster.replica(1);
    insert(replica, "shop", 1);
    early.unwrap_or_else(|| keyed(&cluster, "key", path, body)).expect(status);
    let replace = cluster.http.send("PUT", &replica.url("/v1/db/shop/file"), &[("idempotency-key", "key")], &b""[..]);
    replace.expect_error(Code::KeyReused);
    let slot = insert(replica, "other", 1);
    insert(replica, "shop", 2);
    ctl(&cluster, 0, &format!("rollback shop --yes --at-slot {slot}"));
    assert_eq!(rows(replica, "shop"), "1");
}
