//! Online membership changes and snapshot transfer: replicas that join, leave, lose their disks or fall behind.

use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::{Duration, Instant};

use d3b::{Code, Digest};
use d3b_tests::cluster::{d3bd, free_port};
use d3b_tests::load::WriteLoad;
use d3b_tests::process::ChildProcess;
use d3b_tests::sample::{SHOP, database_bytes};
use d3b_tests::wait::WAIT_TIMEOUT;
use d3b_tests::{Cluster, ClusterOptions, wait_for, wait_until};
use serde_json::json;

fn remove(cluster: &Cluster, via: u32, id: u32) {
    cluster.replica(via).delete(&format!("/v1/cluster/replicas/{id}?timeout=30s")).expect(200);
}

/// Returns a non-interactive `d3bctl` command that targets one replica.
fn operator(cluster: &Cluster, via: u32) -> Command {
    let mut command = cluster.d3bctl_at(&[via]);
    command.args(["--timeout", "60s", "--yes"]);
    command
}

#[track_caller]
fn run(command: &mut Command) {
    let output = command.output().expect("failed to run d3bctl");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn concurrent_joins_all_succeed() {
    let cluster = Cluster::start();
    let _joining: Vec<ChildProcess> = (0..2)
        .map(|number| {
            let mut command = d3bd(cluster.directory());
            command.arg("--data-dir").arg(cluster.directory().join(format!("joining-{number}")));
            command.args(["--join", &cluster.replica(1).url("")]);
            command.args(["--listen", &format!("127.0.0.1:{}", free_port())]);
            command.args(["--peer-listen", &format!("127.0.0.1:{}", free_port())]);
            ChildProcess::spawn(&mut command)
        })
        .collect();
    wait_until("there are five voters", || {
        let replicas = cluster.replica(2).cluster_info().replicas;
        replicas.iter().filter(|replica| replica.role == "voter").count() == 5
    });
}

/// The log still refers to an uploaded database image after the members have collected it.
#[test]
fn joins_after_upload_image_was_collected() {
    let mut cluster = Cluster::with(ClusterOptions::default().flag("--blob-grace", "1s"));
    let bytes = database_bytes(SHOP);
    cluster.replica(1).put("/v1/db/shop/file", &bytes).expect(201);
    let file = Digest::of(&bytes);
    wait_until("the members collect the image", || {
        cluster.ids().into_iter().all(|id| !cluster.replica(id).blob(&file).exists())
    });
    let id = cluster.join();
    cluster.wait_until_votes(id);
    cluster.assert_same_everywhere();
}

/// Otherwise a single-replica cluster would stall until the second replica has caught up.
#[test]
fn new_replica_votes_only_after_catching_up() {
    let options =
        ClusterOptions::replicas(1).flag("--log-retain-bytes", "1MiB").flag("--snapshot-bytes-per-second", "1MiB");
    let mut cluster = Cluster::with(options);
    cluster.create_with("shop", "t(x)");
    let text = "x".repeat(100_000);
    for _ in 0..60 {
        cluster.replica(1).sql("shop", "INSERT INTO t VALUES(?)", json!([text]));
    }
    wait_until("the log is compacted", || cluster.replica(1).get("/v1/log/2").status == 410);
    let before = cluster.replica(1).cluster_info().applied;
    let id = cluster.join();
    wait_until("the new replica is a voter", || {
        cluster.replica(1).run("shop", "INSERT INTO t VALUES('more')");
        let replicas = cluster.replica(1).cluster_info().replicas;
        replicas.iter().any(|replica| replica.id == id && replica.role == "voter")
    });
    // The leader's figure for a member can be a gossip round old, so ask the member itself.
    let applied = wait_for("the new replica responds", || cluster.replica(id).try_cluster_info()).applied;
    assert!(applied >= before, "promoted to voter with applied slot {applied}");
    cluster.wait_until_votes(id);
    cluster.assert_same_everywhere();
}

/// The removed replicas include the leader.
#[test]
fn grows_to_five_and_shrinks_to_one_under_load() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    let load = WriteLoad::start(&cluster, 4);
    for _ in 0..4 {
        let id = cluster.join();
        cluster.wait_until_votes(id);
        load.wait_for_more(50);
    }
    cluster.wait_ready();
    for _ in 0..4 {
        // Remove the leader twice and a follower twice.
        let leader = cluster.leader();
        let leaving = if cluster.live().len() % 2 == 1 { leader } else { cluster.others(leader)[0] };
        let via = cluster.others(leaving)[0];
        remove(&cluster, via, leaving);
        wait_until("the removed replica stops serving", || cluster.replica(leaving).get("/readyz").status == 503);
        cluster.forget(leaving);
        // The writers only have the first replica's address.
        if cluster.live().contains(&1) {
            load.wait_for_more(50);
        }
    }
    assert_eq!(cluster.live().len(), 1);
    let alone = cluster.replica(cluster.leader());
    let response = alone.post("/v1/cluster/transfer?timeout=1m", &json!({})).expect_error(Code::Precondition);
    assert_eq!(response.detail, "there is no other voter");
    let record = load.finish();
    record.verify_everywhere(&cluster);
}

#[test]
fn replica_behind_compacted_log_installs_snapshot() {
    let mut cluster = Cluster::with(ClusterOptions::default().flag("--log-retain-bytes", "1MiB"));
    cluster.create("shop");
    let leader = cluster.leader();
    let offline = cluster.follower();
    let first = cluster.replica(leader);
    first.run("shop", "CREATE TABLE t(id INTEGER PRIMARY KEY, x TEXT)");
    first.run("shop", "INSERT INTO t(x) VALUES('before')");
    cluster.replica_mut(offline).kill();
    let first = cluster.replica(leader);
    first.put("/v1/db/shop/media/cat", b"meow").expect(201);
    let text = "x".repeat(100_000);
    for _ in 0..60 {
        first.sql("shop", "INSERT OR REPLACE INTO t(id, x) VALUES(7, ?)", json!([text]));
    }
    wait_until("the log is compacted", || first.get("/v1/log/2").status == 410);
    first.get("/v1/log/2").expect_error(Code::SlotCompacted);
    cluster.replica_mut(offline).start_ready();
    assert_eq!(cluster.replica(offline).value("shop", "SELECT count(*) FROM t"), json!(2));
    assert_eq!(cluster.replica(offline).get("/v1/db/shop/media/cat").expect(200).body, b"meow");
    cluster.replica(offline).wait_for_log("installed a snapshot");
    cluster.assert_same_everywhere();
    cluster.replica(leader).run("shop", "INSERT INTO t(x) VALUES('caught up')");
    let is_published = |id: u32| cluster.replica(id).data_dir.join("snapshot").exists();
    wait_until("the snapshot no longer retains the log", || !cluster.ids().into_iter().any(is_published));
    // The replica votes again: with another one down, it is needed for a quorum.
    let other = cluster.others(offline).into_iter().find(|id| *id != leader).expect("expected a third replica");
    cluster.replica_mut(other).kill();
    cluster.replica(leader).run("shop", "INSERT INTO t(x) VALUES('after')");
}

/// Snapshot progress is reported through `d3bctl` and systemd, and the transfer respects the rate limit.
#[test]
fn snapshot_reports_progress_and_respects_rate_limit() {
    const RATE: u64 = 1 << 20;
    let options =
        ClusterOptions::default().flag("--log-retain-bytes", "1MiB").flag("--snapshot-bytes-per-second", "1MiB");
    let mut cluster = Cluster::with(options);
    cluster.create("shop");
    let leader = cluster.leader();
    let offline = cluster.follower();
    cluster.replica(leader).run("shop", "CREATE TABLE t(x)");
    cluster.replica_mut(offline).kill();
    let first = cluster.replica(leader);
    let text = "x".repeat(100_000);
    for _ in 0..36 {
        first.sql("shop", "INSERT INTO t VALUES(?)", json!([text]));
    }
    wait_until("the log is compacted", || first.get("/v1/log/2").status == 410);
    let socket = cluster.directory().join("notify");
    let supervisor = UnixDatagram::bind(&socket).expect("socket operation failed");
    supervisor.set_read_timeout(Some(WAIT_TIMEOUT)).expect("failed to set timeout");
    let systemd = std::thread::spawn(move || {
        let mut message = [0; 4_096];
        loop {
            let length = supervisor.recv(&mut message).expect("no notification received");
            if String::from_utf8_lossy(&message[..length]).contains("; is fetching a snapshot: ") {
                break;
            }
        }
    });
    let started = Instant::now();
    cluster.replica_mut(offline).set_environment("NOTIFY_SOCKET", &socket);
    cluster.replica_mut(offline).start();

    let expected = format!("replica {offline} is fetching a snapshot: ");
    let mut seen = String::new();
    wait_until("d3bctl shows the progress", || {
        let output = operator(&cluster, leader).args(["-o", "table", "cluster", "status"]).output();
        seen = String::from_utf8_lossy(&output.expect("failed to run d3bctl").stdout).into_owned();
        seen.lines().any(|line| line.starts_with(&expected) && line.ends_with(&format!(" MiB from replica {leader}")))
    });
    systemd.join().expect("no progress was reported to systemd");
    cluster.replica_mut(offline).wait_ready();
    // The database is sent at this rate. A slow machine only takes longer.
    let least = Duration::from_secs(36 * 100_000 / RATE) - Duration::from_secs(1);
    assert!(started.elapsed() > least, "took {:?}, expected at least {least:?}", started.elapsed());
    assert_eq!(cluster.replica(offline).value("shop", "SELECT count(*) FROM t"), json!(36));
    let output = operator(&cluster, leader).args(["-o", "table", "cluster", "status"]).output();
    assert!(!String::from_utf8_lossy(&output.expect("failed to run d3bctl").stdout).contains("snapshot"));
    cluster.assert_same_everywhere();
}

#[test]
fn disk_usage_is_bounded_when_overwriting_rows() {
    let cluster = Cluster::with(ClusterOptions::default().flag("--log-retain-bytes", "1MiB"));
    cluster.create("shop");
    let leader = cluster.replica(cluster.leader());
    leader.run("shop", "CREATE TABLE t(id INTEGER PRIMARY KEY, x TEXT)");
    let text = "x".repeat(200_000);
    let mut sizes = Vec::new();
    let log = || leader.get("/v1/log?limit=1").json::<d3b::api::LogPage>();
    for _ in 0..6 {
        let before = log().commit;
        for _ in 0..40 {
            leader.sql("shop", "INSERT OR REPLACE INTO t(id, x) VALUES(7, ?)", json!([text]));
        }
        // Compaction runs in the background and may finish before the last write does.
        wait_until("the log is compacted", || log().base > before);
        sizes.push(leader.files().iter().filter_map(|path| path.metadata().ok()).map(|file| file.len()).sum::<u64>());
    }
    // An uncompacted log would hold all 48 MB that were written.
    let largest = sizes.iter().max().expect("no samples");
    assert!(*largest < 40 << 20, "{sizes:?}");
}

#[test]
fn replaces_replica_that_lost_its_disk() {
    let mut cluster = Cluster::start();
    let load = WriteLoad::start(&cluster, 2);
    load.wait_for_more(50);
    let lost = cluster.follower();
    cluster.replica_mut(lost).kill();
    std::fs::remove_dir_all(&cluster.replica(lost).data_dir).expect("failed to delete data directory");
    let via = cluster.others(lost)[0];
    // The new replica waits for the operator to add it.
    let new = cluster.prepare_spare();
    let url = cluster.replica(new).url("");
    run(operator(&cluster, via).args(["cluster", "replace", &lost.to_string(), &new.to_string(), &url]));
    let seen = cluster.replica(via).cluster_info();
    assert_eq!(seen.replicas.iter().map(|replica| replica.id).filter(|id| *id == lost).count(), 0);
    cluster.forget(lost);
    cluster.wait_ready();
    load.wait_for_more(50);
    load.finish().verify_everywhere(&cluster);
    cluster.assert_same_everywhere();
}

#[test]
fn cluster_replace_waits_for_joining_replica() {
    let mut cluster = Cluster::start();
    let new = cluster.join();
    run(operator(&cluster, 1).args(["cluster", "replace", "3", "4", &cluster.replica(new).url("")]));
    let members = cluster.replica(1).cluster_info().replicas;
    assert_eq!(members.iter().map(|member| member.id).collect::<Vec<_>>(), [1, 2, 4]);
}

#[test]
fn rejects_removal_that_would_lose_quorum() {
    let mut cluster = Cluster::start();
    let dead = cluster.follower();
    cluster.replica_mut(dead).kill();
    let leader = cluster.leader_among(&cluster.live());
    let other = cluster.others(leader)[0];
    wait_until("the leader reports the replica as unreachable", || {
        let seen = cluster.replica(leader).cluster_info();
        seen.replicas.iter().any(|replica| replica.id == dead && !replica.reachable)
    });
    let error =
        cluster.replica(leader).delete(&format!("/v1/cluster/replicas/{other}")).expect_error(Code::Precondition);
    assert!(error.detail.contains("would lose its quorum"), "{error:?}");
    cluster.replica(leader).delete("/v1/cluster/replicas/77").expect(200);
    // Removing the dead replica is allowed, even through a follower.
    remove(&cluster, other, dead);
    assert_eq!(cluster.replica(other).cluster_info().replicas.len(), 2);
    cluster.create("shop");
}

/// The moved replica can reach its peers, but they still use its old address.
#[test]
fn moved_replica_is_diagnosed_until_address_is_updated() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t(n)");
    let new = format!("127.0.0.1:{}", free_port());
    cluster.replica_mut(3).stop();
    let old = cluster.replica_mut(3).change_flag("--peer-listen", &new);
    cluster.replica_mut(3).start();
    let no_reply = "replica 3 can connect to replica 1, but receives no messages from it".to_owned();
    let one_way = format!("replica 1 receives messages from replica 3, but cannot connect to it at {old}");
    let hint = "if replica 3 has moved, update its address in peer.replicas on replica 1";
    for (id, error) in [(3, no_reply), (1, one_way)] {
        wait_until("the connectivity problem is logged", || cluster.replica(id).output().contains(&error));
        cluster.replica(id).wait_for_log(hint);
        let printed = |words: &[&str]| operator(&cluster, id).args(words).output().expect("failed to run d3bctl");
        assert!(String::from_utf8_lossy(&printed(&["status"]).stdout).contains(&error));
        let status = String::from_utf8(printed(&["cluster", "status"]).stderr).expect("expected UTF-8 text");
        assert!(status.contains(&error) && status.contains(hint), "{status}");
    }
    assert!(!cluster.replica(1).cluster_info().replicas[2].reachable);
    // Replicas 1 and 3 alone could not form a quorum.
    cluster.replica(1).delete("/v1/cluster/replicas/2?timeout=30s").expect_error(Code::Precondition);

    let members = cluster.replica(1).cluster_info().replicas;
    let all = format!("1={},2={},3={new}", members[0].peer, members[1].peer);
    for id in [1, 2] {
        cluster.replica_mut(id).stop();
        cluster.replica_mut(id).change_flag("--replicas", &all);
        cluster.replica_mut(id).start_ready();
    }
    wait_until("the replica has reconnected", || {
        cluster.replica(3).output().contains("connectivity between replica 3 and replica 1 is restored")
    });
    cluster.wait_ready();
    cluster.replica(3).run("shop", "INSERT INTO t VALUES(1)");
    let moved = cluster.replica(1).cluster_info().replicas.remove(2);
    assert_eq!((moved.peer, moved.link), (new, None));
}

#[test]
fn transfers_leadership_on_request() {
    let cluster = Cluster::start();
    let load = WriteLoad::start(&cluster, 2);
    load.wait_for_more(20);
    let target = cluster.follower();
    let via = cluster.others(target)[0];
    run(operator(&cluster, via).args(["cluster", "transfer", &target.to_string()]));
    assert_eq!(cluster.leader(), target);
    run(operator(&cluster, via).args(["cluster", "verify"]));
    load.wait_for_more(20);
    load.finish().verify_everywhere(&cluster);
}
