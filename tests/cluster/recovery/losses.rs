//! Files that only the lost replicas had.

use d3b::Digest;
use d3b_tests::faults::needs::{self, are_met};
use d3b_tests::faults::preload::{CallFault, FaultRule, Faults, SystemCall};
use d3b_tests::operator::heal;
use d3b_tests::sample::{Noise, database_bytes};
use d3b_tests::{Cluster, ClusterOptions, wait_for, wait_until};
use serde_json::json;

use crate::limits::slow_queries::PAUSE_VARIABLE;
use crate::security::access::AuthCluster;

/// Starts a cluster in which replica 3 has the entries of an upload and of a media file, but neither file.
fn with_unfetched_files() -> Option<(Cluster, Faults)> {
    let mut cluster = are_met(&[needs::PRELOAD]).then(|| Cluster::prepare(ClusterOptions::default()))?;
    let faults = Faults::of(cluster.replica_mut(3));
    cluster.start_all();
    cluster.create_with("shop", "t AS SELECT 1 AS n");
    let kept = Noise::new(1, 1 << 20);
    cluster.replica(3).put("/v1/db/shop/media/kept.jpg", &kept.bytes()).expect(201);
    faults.set(FaultRule {
        call: SystemCall::Write,
        path: "/blobs/",
        skip: 0,
        count: 0,
        fault: CallFault::Fail(libc::EIO),
    });
    cluster.replica(1).put("/v1/db/shop/media/lost.jpg", &Noise::new(3, 1 << 20).bytes()).expect(201);
    cluster
        .replica(1)
        .put("/v1/db/fresh/file", &database_bytes("CREATE TABLE t AS SELECT randomblob(1000000)"))
        .expect(201);
    let slot = cluster.replica(1).try_sql("shop", "INSERT INTO t VALUES(2)", json!([])).expect(200).slot();
    wait_until("replica 3 has the entries", || cluster.replica(3).cluster_info().commit >= slot);
    Some((cluster, faults))
}

#[track_caller]
fn check_rest_is_intact(cluster: &Cluster) {
    for replica in cluster.ids().into_iter().map(|id| cluster.replica(id)) {
        assert_eq!(replica.value("shop", "SELECT sum(n) FROM t"), 3);
        assert_eq!(replica.get("/v1/db/shop/media/kept.jpg").expect(200).body, Noise::new(1, 1 << 20).bytes());
        replica.get("/v1/db/shop/media/lost.jpg").expect(404);
    }
    cluster.replica(1).delete("/v1/db/fresh").expect(200);
    assert!(cluster.d3bctl().args(["backup", "after.d3b"]).output().unwrap().status.success());
}

#[test]
fn recover_lists_lost_files_and_ends_healthy() {
    let Some((mut cluster, faults)) = with_unfetched_files() else { return };
    [1, 2].into_iter().for_each(|id| cluster.replica_mut(id).lose_disk());
    cluster.replica_mut(3).stop();
    faults.clear();
    // Without a confirmation, it only lists them.
    for _ in 0..2 {
        let listed = cluster.replica(3).subcommand(&["recover"]).output().unwrap();
        let text = String::from_utf8_lossy(&listed.stdout);
        assert_eq!(listed.status.code(), Some(2), "{listed:?}");
        assert!(text.contains("database shop: media file \"lost.jpg\"") && text.contains("database fresh: "), "{text}");
        assert!(!text.contains("kept.jpg"), "{text}");
    }
    assert!(heal(&mut cluster).contains("host3$ sudo -u d3b d3bd recover"));
    assert_eq!(cluster.replica(1).run("fresh", "SELECT name FROM sqlite_schema WHERE name = 't'"), json!([]));
    cluster.assert_same_everywhere();
    check_rest_is_intact(&cluster);
}

/// The quorum survives here, but all copies of the files are deleted.
#[test]
fn status_leads_past_files_that_every_replica_has_lost() {
    let Some((mut cluster, faults)) = with_unfetched_files() else { return };
    cluster.kill_all();
    faults.clear();
    let lost = Noise::new(3, 1 << 20).digest();
    for id in [1, 2] {
        std::fs::remove_file(cluster.replica(id).blob(&lost)).unwrap();
    }
    cluster.start_all();
    wait_until("the file is reported", || !cluster.replica(3).cluster_info().lost_media.is_empty());
    assert!(heal(&mut cluster).contains(" media delete shop lost.jpg"));
    check_rest_is_intact(&cluster);
}

#[test]
fn status_leads_past_an_upload_whose_file_is_lost() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t AS SELECT 1 AS n");
    cluster.replica_mut(1).stop();
    let before = cluster.directory().join("before");
    cluster.replica(1).copy_disk(&before);
    cluster.replica_mut(1).start_ready();
    cluster
        .replica(1)
        .put("/v1/db/fresh/file", &database_bytes("CREATE TABLE t AS SELECT randomblob(1000000)"))
        .expect(201);
    cluster.replica(1).run("shop", "INSERT INTO t VALUES(2)");
    cluster.replica_mut(1).kill();
    // Only the log has the upload now.
    let databases = cluster.replica(1).data_dir.join("databases");
    std::fs::remove_dir_all(&databases).unwrap();
    std::fs::rename(before.join("databases"), databases).unwrap();
    cluster.replica(1).blob_files().into_iter().for_each(|file| std::fs::remove_file(file).unwrap());
    cluster.replica_mut(1).start();

    wait_until("the entry is reported", || {
        cluster.replica(1).try_cluster_info().is_some_and(|info| !info.replicas[0].failed.is_empty())
    });
    let transcript = heal(&mut cluster);
    assert!(transcript.contains(" log void "), "{transcript}");
    assert_eq!(cluster.replica(1).value("shop", "SELECT sum(n) FROM t"), 3);
}

#[test]
fn file_that_vanishes_is_reported_once_it_is_missed() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let replica = cluster.replica(1);
    cluster.create("shop");
    for (count, (file, request)) in (1..).zip([("a", "/v1/db/shop/media/a"), ("b", "/v1/backup")]) {
        let contents = Noise::new(count as u64, 1 << 20).bytes();
        replica.put(&format!("/v1/db/shop/media/{file}"), &contents).expect(201);
        std::fs::remove_file(replica.blob(&Digest::of(&contents))).unwrap();
        replica.get(request);
        wait_until("the file is reported", || replica.cluster_info().lost_media.len() == count);
    }
}

#[test]
fn replaced_file_is_not_reported_by_a_replica_that_lags() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    let [old, lost] = [1, 2].map(|seed| Noise::new(seed, 100_000).bytes());
    ["shop", "other"].into_iter().for_each(|db| cluster.create_with(db, "t(x)"));
    cluster.replica(1).put("/v1/db/shop/media/logo", &old).expect(201);
    let slow = "INSERT INTO t WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 20000) SELECT count(*) FROM n";
    cluster.replica(1).run("shop", slow);
    cluster.replica(1).put("/v1/db/shop/media/logo", b"new").expect(200);
    cluster.replica(1).put("/v1/db/other/media/lost", &lost).expect(201);
    [old, lost].iter().for_each(|file| std::fs::remove_file(cluster.replica(1).blob(&Digest::of(file))).unwrap());
    // The new replica does not get past the slow write.
    let id = cluster.prepare_join();
    cluster.replica_mut(id).set_environment(PAUSE_VARIABLE, "600000");
    cluster.replica_mut(id).start();
    let reported = wait_for("the lost file is reported", || {
        let files = cluster.replica(id).try_cluster_info()?.lost_media.into_iter().flatten().map(|lost| lost.file);
        Some(files.collect::<Vec<_>>()).filter(|files| !files.is_empty())
    });
    assert_eq!(reported, ["lost"]);
}

#[test]
fn lost_file_is_only_named_to_accounts_that_may_read_its_database() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create("private");
    cluster.replica(1).put("/v1/db/private/media/salaries", &Noise::new(1, 100_000).bytes()).expect(201);
    cluster.replica(1).blob_files().into_iter().for_each(|file| std::fs::remove_file(file).unwrap());
    cluster.replica(1).get("/v1/db/private/media/salaries");
    let auth = AuthCluster::on(cluster);
    let [insider, outsider] =
        [("insider", "private"), ("outsider", "shop")].map(|(name, db)| auth.account(name, "reader", &[db]));
    let status = |token: &str| auth.cluster.d3bctl().env("D3B_TOKEN", token).arg("status").output().unwrap();
    wait_until("the file is named", || String::from_utf8_lossy(&status(&insider).stderr).contains("salaries"));
    assert_eq!(auth.get(&outsider, "/v1/cluster").json::<serde_json::Value>()["lost_media"], json!([null]));
    assert!(String::from_utf8_lossy(&status(&outsider).stderr).contains("no replica has some media files"));
}

#[test]
fn recover_asks_before_it_installs_a_fetched_snapshot() {
    // The replica crashes before the installation, or after it has moved the old databases aside.
    for call in [SystemCall::Open, SystemCall::Rename] {
        let Some(mut cluster) = are_met(&[needs::PRELOAD]).then(Cluster::start) else { return };
        cluster.create_with("shop", "t AS SELECT 1 AS x");
        cluster.assert_same_everywhere();
        cluster.replica_mut(3).stop();
        cluster.replica(1).run("shop", "INSERT INTO t VALUES(2)");
        cluster.compact_logs("shop");
        let faults = Faults::of(cluster.replica_mut(3));
        faults.set(FaultRule { call, path: "/install/", skip: 0, count: 0, fault: CallFault::Stall });
        cluster.replica_mut(3).start();
        faults.wait_for_hit();
        cluster.replica_mut(3).kill();
        faults.clear();
        [1, 2].into_iter().for_each(|id| cluster.replica_mut(id).lose_disk());

        let survivor = cluster.replica(3);
        let databases = || survivor.files().into_iter().filter(|path| path.to_string_lossy().contains("/databases"));
        let before: Vec<_> = databases().collect();
        let refused = survivor.subcommand(&["recover"]).output().unwrap();
        assert!(String::from_utf8_lossy(&refused.stdout).contains("deletes the outdated files"), "{refused:?}");
        assert!(!refused.status.success() && databases().eq(before));
        let confirmed = survivor.subcommand(&["recover", "--yes"]).output().unwrap();
        let printed = String::from_utf8_lossy(&confirmed.stdout);
        assert!(confirmed.status.success() && printed.contains("Installed the snapshot"), "{confirmed:?}");
        heal(&mut cluster);
        assert_eq!(cluster.replica(1).value("shop", "SELECT sum(x) FROM t"), 3);
        cluster.assert_same_everywhere();
    }
}
