//! Replicas that join, leave, lose their disks or fall behind the log, while the cluster goes on.

use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::{Duration, Instant};

use d3b::{Code, Digest};
use d3b_tests::cluster::{d3bd, free_port};
use d3b_tests::load::WriteLoad;
use d3b_tests::process::ChildProcess;
use d3b_tests::sample::{SHOP, database_bytes};
use d3b_tests::wait::PATIENCE;
use d3b_tests::{Cluster, ClusterOptions, wait_until};
use serde_json::json;

fn remove(cluster: &Cluster, asked: u32, id: u32) {
    cluster.replica(asked).delete(&format!("/v1/cluster/replicas/{id}?timeout=30s")).expect(200);
}

/// The command line of an operator, which sends its requests to one replica.
fn operator(cluster: &Cluster, asked: u32) -> Command {
    let mut command = cluster.d3bctl_at(&[asked]);
    command.args(["--timeout", "60s", "--yes"]);
    command
}

#[track_caller]
fn run(command: &mut Command) {
    let output = command.output().expect("d3bctl can be run");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn replicas_that_join_at_the_same_time_all_become_members() {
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
    wait_until("five replicas vote", || {
        let replicas = cluster.replica(2).cluster_info().replicas;
        replicas.iter().filter(|replica| replica.role == "voter").count() == 5
    });
}

/// The log names the file of an uploaded database for longer than the members keep it.
#[test]
fn a_replica_joins_after_the_file_of_an_upload_is_gone() {
    let mut cluster = Cluster::with(ClusterOptions::default().flag("--blob-grace", "1s"));
    let bytes = database_bytes(SHOP);
    cluster.replica(1).put("/v1/db/shop/file", &bytes).expect(201);
    let file = Digest::of(&bytes);
    wait_until("the members drop the file", || {
        cluster.ids().into_iter().all(|id| !cluster.replica(id).blob(&file).exists())
    });
    let id = cluster.join();
    cluster.wait_until_votes(id, 1);
    cluster.assert_same_everywhere();
}

/// Otherwise a cluster of one would wait for the second replica until that has the data.
#[test]
fn a_replica_votes_only_when_it_has_the_data() {
    let options =
        ClusterOptions::replicas(1).flag("--log-retain-bytes", "1MiB").flag("--snapshot-bytes-per-second", "1MiB");
    let mut cluster = Cluster::with(options);
    cluster.create_with("shop", "t(x)");
    let text = "x".repeat(100_000);
    for _ in 0..60 {
        cluster.replica(1).sql("shop", "INSERT INTO t VALUES(?)", json!([text]));
    }
    wait_until("the log is cut", || cluster.replica(1).get("/v1/log/2").status == 410);
    let before = cluster.replica(1).cluster_info().applied;
    let id = cluster.join();
    wait_until("it votes", || {
        cluster.replica(1).run("shop", "INSERT INTO t VALUES('more')");
        let replicas = cluster.replica(1).cluster_info().replicas;
        let Some(joined) = replicas.into_iter().find(|replica| replica.id == id) else { return false };
        let votes = joined.role == "voter";
        assert!(!votes || joined.applied >= Some(before), "it votes, and has applied {:?}", joined.applied);
        votes
    });
    cluster.assert_same_everywhere();
}

/// From 1 replica to 5 and back to 1. The leader is among those that leave.
#[test]
fn a_cluster_grows_to_five_and_shrinks_to_one_under_load() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    let load = WriteLoad::start(&cluster, 4);
    for _ in 0..4 {
        let id = cluster.join();
        cluster.wait_until_votes(id, 1);
        load.wait_for_more(50);
    }
    cluster.wait_ready();
    for _ in 0..4 {
        // Twice the leader leaves, and twice another replica.
        let leader = cluster.leader();
        let leaving = if cluster.live().len() % 2 == 1 { leader } else { cluster.others(leader)[0] };
        let asked = cluster.others(leaving)[0];
        remove(&cluster, asked, leaving);
        wait_until("the removed replica knows it", || cluster.replica(leaving).get("/readyz").status == 503);
        cluster.forget(leaving);
        // The writers know only the first replica.
        if cluster.live().contains(&1) {
            load.wait_for_more(50);
        }
    }
    assert_eq!(cluster.live().len(), 1);
    let alone = cluster.replica(cluster.leader());
    let answer = alone.post("/v1/cluster/transfer?timeout=1m", &json!({})).expect_error(Code::Precondition);
    assert_eq!(answer.detail, "no other replica votes");
    let record = load.finish();
    record.verify_everywhere(&cluster);
}

#[test]
fn a_replica_behind_a_cut_log_gets_a_snapshot() {
    let mut cluster = Cluster::with(ClusterOptions::default().flag("--log-retain-bytes", "1MiB"));
    cluster.create("shop");
    let leader = cluster.leader();
    let away = cluster.follower();
    let first = cluster.replica(leader);
    first.run("shop", "CREATE TABLE t(id INTEGER PRIMARY KEY, x TEXT)");
    first.run("shop", "INSERT INTO t(x) VALUES('before')");
    cluster.replica_mut(away).kill();
    let first = cluster.replica(leader);
    first.put("/v1/db/shop/media/cat", b"meow").expect(201);
    let text = "x".repeat(100_000);
    for _ in 0..60 {
        first.sql("shop", "INSERT OR REPLACE INTO t(id, x) VALUES(7, ?)", json!([text]));
    }
    wait_until("the log is cut", || first.get("/v1/log/2").status == 410);
    first.get("/v1/log/2").expect_error(Code::SlotCompacted);
    cluster.replica_mut(away).start_ready();
    assert_eq!(cluster.replica(away).value("shop", "SELECT count(*) FROM t"), json!(2));
    assert_eq!(cluster.replica(away).get("/v1/db/shop/media/cat").expect(200).body, b"meow");
    assert!(cluster.replica(away).said().contains("installed a snapshot"));
    cluster.assert_same_everywhere();
    // It votes: without one of the others it is needed for a quorum.
    let other = cluster.others(away).into_iter().find(|id| *id != leader).expect("a third one");
    cluster.replica_mut(other).kill();
    cluster.replica(leader).run("shop", "INSERT INTO t(x) VALUES('after')");
}

/// `d3bctl` and systemd show the progress of a snapshot, and it is not faster than the limit.
#[test]
fn a_snapshot_shows_its_progress_and_keeps_its_rate() {
    const RATE: u64 = 1 << 20;
    let options =
        ClusterOptions::default().flag("--log-retain-bytes", "1MiB").flag("--snapshot-bytes-per-second", "1MiB");
    let mut cluster = Cluster::with(options);
    cluster.create("shop");
    let leader = cluster.leader();
    let away = cluster.follower();
    cluster.replica(leader).run("shop", "CREATE TABLE t(x)");
    cluster.replica_mut(away).kill();
    let first = cluster.replica(leader);
    let text = "x".repeat(100_000);
    for _ in 0..36 {
        first.sql("shop", "INSERT INTO t VALUES(?)", json!([text]));
    }
    wait_until("the log is cut", || first.get("/v1/log/2").status == 410);
    let socket = cluster.directory().join("notify");
    let supervisor = UnixDatagram::bind(&socket).expect("a socket");
    supervisor.set_read_timeout(Some(PATIENCE)).expect("a time limit");
    let systemd = std::thread::spawn(move || {
        let mut told = [0; 4_096];
        loop {
            let length = supervisor.recv(&mut told).expect("a message to systemd");
            if String::from_utf8_lossy(&told[..length]).contains("; fetches a snapshot: ") {
                break;
            }
        }
    });
    let began = Instant::now();
    cluster.replica_mut(away).set_environment("NOTIFY_SOCKET", &socket);
    cluster.replica_mut(away).start();

    let expected = format!("replica {away} fetches a snapshot: ");
    let mut seen = String::new();
    wait_until("d3bctl shows the progress", || {
        let output = operator(&cluster, leader).args(["-o", "table", "cluster", "status"]).output();
        seen = String::from_utf8_lossy(&output.expect("d3bctl can be run").stdout).into_owned();
        seen.lines().any(|line| line.starts_with(&expected) && line.ends_with(&format!(" MiB from replica {leader}")))
    });
    systemd.join().expect("systemd gets the progress");
    cluster.replica_mut(away).wait_ready();
    // The snapshot is copied, checked and sent, each at this rate. On a slow machine it only takes longer.
    let least = Duration::from_secs(3 * 36 * 100_000 / RATE) - Duration::from_secs(1);
    assert!(began.elapsed() > least, "{:?} of {least:?}", began.elapsed());
    assert_eq!(cluster.replica(away).value("shop", "SELECT count(*) FROM t"), json!(36));
    let output = operator(&cluster, leader).args(["-o", "table", "cluster", "status"]).output();
    assert!(!String::from_utf8_lossy(&output.expect("d3bctl can be run").stdout).contains("snapshot"));
    cluster.assert_same_everywhere();
}

#[test]
fn overwriting_the_same_rows_takes_limited_disk_space() {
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
        // The log is cut in the background, perhaps before the last write ends.
        wait_until("the log is cut", || log().base > before);
        sizes.push(leader.files().iter().filter_map(|path| path.metadata().ok()).map(|file| file.len()).sum::<u64>());
    }
    // 48 MB were written. An uncut log would contain all of it.
    let largest = sizes.iter().max().expect("sizes");
    assert!(*largest < 40 << 20, "{sizes:?}");
}

#[test]
fn a_replica_that_lost_its_disk_comes_back_under_a_new_id() {
    let mut cluster = Cluster::start();
    let load = WriteLoad::start(&cluster, 2);
    load.wait_for_more(50);
    let lost = cluster.follower();
    cluster.replica_mut(lost).kill();
    std::fs::remove_dir_all(&cluster.replica(lost).data_dir).expect("its data directory");
    let asked = cluster.others(lost)[0];
    // The new replica waits until the operator adds it.
    let new = cluster.prepare_spare();
    let url = cluster.replica(new).url("");
    run(operator(&cluster, asked).args(["cluster", "replace", &lost.to_string(), &new.to_string(), &url]));
    let seen = cluster.replica(asked).cluster_info();
    assert_eq!(seen.replicas.iter().map(|replica| replica.id).filter(|id| *id == lost).count(), 0);
    cluster.forget(lost);
    cluster.wait_ready();
    load.wait_for_more(50);
    load.finish().verify_everywhere(&cluster);
    cluster.assert_same_everywhere();
}

#[test]
fn a_removal_that_would_lose_the_quorum_is_refused() {
    let mut cluster = Cluster::start();
    let dead = cluster.follower();
    cluster.replica_mut(dead).kill();
    let leader = cluster.leader_among(&cluster.live());
    let other = cluster.others(leader)[0];
    wait_until("the leader notices that it is down", || {
        let seen = cluster.replica(leader).cluster_info();
        seen.replicas.iter().any(|replica| replica.id == dead && !replica.reachable)
    });
    let problem =
        cluster.replica(leader).delete(&format!("/v1/cluster/replicas/{other}")).expect_error(Code::Precondition);
    assert!(problem.detail.contains("would lose its quorum"), "{problem:?}");
    cluster.replica(leader).delete("/v1/cluster/replicas/77").expect(200);
    // The replica that is down may be removed, also through a follower.
    remove(&cluster, other, dead);
    assert_eq!(cluster.replica(other).cluster_info().replicas.len(), 2);
    cluster.create("shop");
}

/// Its messages reach the others, and theirs go to its old address.
#[test]
fn a_replica_that_has_moved_says_what_is_wrong_until_the_others_know_its_address() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t(n)");
    let new = format!("127.0.0.1:{}", free_port());
    cluster.replica_mut(3).stop();
    let old = cluster.replica_mut(3).change_flag("--peer-listen", &new);
    cluster.replica_mut(3).start();
    let unanswered = "replica 3 connects to replica 1, but gets no message from it".to_owned();
    let one_way = format!("replica 1 hears replica 3, but cannot connect to it at {old}");
    let hint = "if replica 3 has moved, put its address into peer.replicas on replica 1";
    for (id, problem) in [(3, unanswered), (1, one_way)] {
        wait_until("the log says what is wrong", || cluster.replica(id).said().contains(&problem));
        assert!(cluster.replica(id).said().contains(hint));
        let said = |words: &[&str]| operator(&cluster, id).args(words).output().expect("d3bctl can be run");
        assert!(String::from_utf8_lossy(&said(&["status"]).stdout).contains(&problem));
        let status = String::from_utf8(said(&["cluster", "status"]).stderr).expect("text");
        assert!(status.contains(&problem) && status.contains(hint), "{status}");
    }
    assert!(!cluster.replica(1).cluster_info().replicas[2].reachable);
    // Replicas 1 and 3 would be no quorum.
    cluster.replica(1).delete("/v1/cluster/replicas/2?timeout=30s").expect_error(Code::Precondition);

    let members = cluster.replica(1).cluster_info().replicas;
    let all = format!("1={},2={},3={new}", members[0].peer, members[1].peer);
    for id in [1, 2] {
        cluster.replica_mut(id).stop();
        cluster.replica_mut(id).change_flag("--replicas", &all);
        cluster.replica_mut(id).start_ready();
    }
    wait_until("the replica is back", || {
        cluster.replica(3).said().contains("replica 3 and replica 1 reach each other")
    });
    cluster.wait_ready();
    cluster.replica(3).run("shop", "INSERT INTO t VALUES(1)");
    let moved = cluster.replica(1).cluster_info().replicas.remove(2);
    assert_eq!((moved.peer, moved.link), (new, None));
}

#[test]
fn a_planned_transfer_moves_the_leadership() {
    let cluster = Cluster::start();
    let load = WriteLoad::start(&cluster, 2);
    load.wait_for_more(20);
    let target = cluster.follower();
    let asked = cluster.others(target)[0];
    run(operator(&cluster, asked).args(["cluster", "transfer", &target.to_string()]));
    assert_eq!(cluster.leader(), target);
    run(operator(&cluster, asked).args(["cluster", "verify"]));
    load.wait_for_more(20);
    load.finish().verify_everywhere(&cluster);
}
