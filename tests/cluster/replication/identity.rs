//! Automatic replica identity: bootstrapping, joining with an empty disk, and leaving.
//!
//! The harness numbers the processes 1 to 3. Those numbers are not the replica IDs, which the cluster assigns.

use std::path::Path;
use std::process::Output;

use d3b::Code;
use d3b_tests::cluster::{d3bd, free_port};
use d3b_tests::load::WriteLoad;
use d3b_tests::process::ChildProcess;
use d3b_tests::{Cluster, ClusterOptions, wait_until};

/// Starts three replicas with the same `--join` list and no IDs.
fn start_empty() -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions::default());
    let seeds = cluster.ids().into_iter().map(|number| peer(&cluster, number)).collect::<Vec<_>>().join(",");
    for number in cluster.ids() {
        let address = peer(&cluster, number);
        let replica = cluster.replica_mut(number);
        replica.passes_id = false;
        replica.flags = ["--peer-listen", &address, "--join", &seeds, "--rejoin"].map(str::to_owned).into();
        replica.start();
    }
    cluster
}

fn start_initialized() -> Cluster {
    let cluster = start_empty();
    assert!(succeeded(&init(&cluster, "2min")).starts_with("created cluster "));
    // There may be no leader yet, because the last promotion ends its ballot.
    for info in cluster.ids().into_iter().map(|number| cluster.replica(number).cluster_info()) {
        assert!(info.replicas.iter().any(|it| it.id == info.replica && it.role == "voter"), "{info:?}");
    }
    cluster
}

fn peer(cluster: &Cluster, number: u32) -> String {
    let flags = &cluster.replica(number).flags;
    flags[flags.iter().position(|flag| flag == "--peer-listen").unwrap() + 1].clone()
}

fn init(cluster: &Cluster, timeout: &str) -> Output {
    let mut command = d3bd(cluster.directory());
    command.args(["init", "--timeout", timeout]).args(&cluster.replica(1).flags).output().unwrap()
}

#[track_caller]
fn succeeded(output: &Output) -> String {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn wipe(cluster: &mut Cluster, number: u32) {
    cluster.replica_mut(number).kill();
    std::fs::remove_dir_all(&cluster.replica(number).data_dir).unwrap();
}

fn id(cluster: &Cluster, number: u32) -> u32 {
    cluster.replica(number).cluster_info().replica
}

/// Waits until every running replica is ready, and the voters are exactly those replicas.
#[track_caller]
fn wait_healed(cluster: &mut Cluster) {
    cluster.wait_ready();
    let mut running: Vec<u32> = cluster.live().into_iter().map(|number| id(cluster, number)).collect();
    running.sort_unstable();
    wait_until(&format!("the voters are {running:?}"), || {
        cluster.live().into_iter().all(|number| {
            // A replica that hears of its promotion while it has no leader restarts itself.
            let Some(members) = cluster.replica(number).try_cluster_info().map(|it| it.replicas) else { return false };
            members.iter().all(|member| member.role == "voter") && members.iter().map(|it| it.id).eq(running.clone())
        })
    });
}

fn set_aside(data_dir: &Path) -> usize {
    let entries = std::fs::read_dir(data_dir).unwrap().map(|entry| entry.unwrap().path());
    entries.filter(|path| path.join("log.sqlite3").exists()).count()
}

#[test]
fn empty_disks_form_one_cluster_only_after_init() {
    let mut cluster = start_empty();
    cluster.replica(1).wait_for_log("run d3bd init once");
    let error = cluster.replica(1).get("/readyz").expect_error(Code::NotReady);
    assert!(error.detail.contains("no reachable replica has a cluster"), "{error:?}");

    // The replica that is down might hold a cluster.
    cluster.replica_mut(3).kill();
    let refused = init(&cluster, "1s");
    assert!(String::from_utf8_lossy(&refused.stderr).contains(&format!("cannot reach {}", peer(&cluster, 3))));
    assert_eq!(cluster.replica(1).cluster_info().cluster, "");

    cluster.replica_mut(3).start();
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| succeeded(&init(&cluster, "2min")));
        }
    });
    wait_healed(&mut cluster);
    let formed = cluster.replica(1).cluster_info().cluster;
    assert_eq!(succeeded(&init(&cluster, "2min")), format!("cluster {formed} already exists; nothing was changed\n"));
    cluster.kill_all();
    cluster.start_all();
    assert_eq!(cluster.replica(2).cluster_info().cluster, formed);
}

/// The replica keeps its `--id` and `--replicas`.
#[test]
fn lost_disk_heals_with_unchanged_settings() {
    let mut cluster = Cluster::start();
    let load = WriteLoad::start(&cluster, 2);
    load.wait_for_more(20);
    cluster.replica(1).put("/v1/db/photos/file", b"").expect(201);
    cluster.replica(1).put("/v1/db/photos/media/cat", b"meow").expect(201);
    for (old, new) in [(2, 4), (4, 5)] {
        wipe(&mut cluster, 2);
        cluster.replica_mut(2).start();
        wait_healed(&mut cluster);
        assert_eq!(id(&cluster, 2), new);
        assert!(cluster.replica(2).blob(&d3b::Digest::of(b"meow")).exists());
        cluster.replica(2).wait_for_log(&format!("replica {old} at this address has lost its disk"));
        let status = cluster.d3bctl_at(&[1]).args(["-o", "table", "cluster", "status"]).output().unwrap();
        assert!(succeeded(&status).contains(&format!("replica {new} has replaced replica {old} with a new disk")));
    }
    // It restarts under its new ID, and votes.
    cluster.replica_mut(2).kill();
    cluster.replica_mut(2).start_ready();
    cluster.replica_mut(3).kill();
    load.wait_for_more(20);
    load.finish().verify_everywhere(&cluster);
}

#[test]
fn join_resumes_after_crash_with_configured_id() {
    let mut cluster = Cluster::start();
    wipe(&mut cluster, 2);
    cluster.replica_mut(2).start();
    cluster.replica(2).wait_for_log("joined as replica 4");
    cluster.replica_mut(2).kill();
    // Whatever the joiner has stored by now, return to the moment before its first configuration.
    cluster.replica(2).open_log().execute("DELETE FROM meta WHERE key = 'configuration'", []).unwrap();
    cluster.replica_mut(2).start();
    wait_healed(&mut cluster);
    assert_eq!(id(&cluster, 2), 4);
}

#[test]
fn founder_restarts_before_others_join() {
    let mut cluster = Cluster::prepare(ClusterOptions::replicas(1));
    let address = peer(&cluster, 1);
    let seed = address.replace("127.0.0.1", "localhost");
    cluster.replica_mut(1).flags = ["--peer-listen", &address, "--join", &seed].map(str::to_owned).into();
    cluster.replica_mut(1).start();
    succeeded(&init(&cluster, "2min"));
    cluster.replica_mut(1).kill();
    cluster.replica_mut(1).start_ready();
}

/// It was first started without `--join`, so it has a cluster of its own and would never join the others.
#[test]
fn accidental_cluster_is_refused_even_if_its_address_is_a_seed() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    let address = cluster.replica(1).cluster_info().replicas[0].peer.clone();
    cluster.replica_mut(1).stop();
    let seeds = format!("{address},127.0.0.1:1");
    let mut command = d3bd(cluster.directory());
    command.args(["--listen", "127.0.0.1:0", "--peer-listen", &address, "--join", &seeds, "--data-dir"]);
    command.arg(&cluster.replica(1).data_dir);
    let printed = crate::operations::lifecycle::startup_error(command);
    assert!(printed.contains("belongs to a single-replica cluster"), "{printed}");
}

#[test]
fn leave_ignores_address_override_for_default_id() {
    let cluster = Cluster::start();
    let first = peer(&cluster, 1);
    let flags = ["--peer-listen", &peer(&cluster, 3), "--join", &first, "--replicas", &format!("1={first}")];
    let output = d3bd(cluster.directory()).arg("leave").args(flags).output().unwrap();
    assert_eq!(succeeded(&output), format!("removed replica 3 at {}\n", peer(&cluster, 3)));
}

#[test]
fn last_voter_cannot_leave() {
    let cluster = Cluster::with(ClusterOptions::replicas(1));
    let output = d3bd(cluster.directory()).arg("leave").args(&cluster.replica(1).flags).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{printed}");
    assert!(printed.contains("add another replica") && !printed.contains("timed out"), "{printed}");
    assert!(cluster.replica(1).is_ready());
}

#[test]
fn empty_majority_waits_for_recovery() {
    let mut cluster = start_initialized();
    cluster.replica(1).put("/v1/db/shop/file", b"").expect(201);
    cluster.replica(1).run("shop", "CREATE TABLE t AS SELECT 42 AS n");
    let formed = cluster.replica(1).cluster_info().cluster;
    [2, 3].into_iter().for_each(|number| wipe(&mut cluster, number));
    for number in [2, 3] {
        cluster.replica_mut(number).start();
    }
    cluster.replica(2).wait_for_log(&format!("cluster {formed} has no quorum to admit it"));
    assert!(succeeded(&init(&cluster, "2min")).contains("already exists"));
    let status = cluster.d3bctl_at(&[2]).args(["-o", "table", "status"]).output().unwrap();
    assert!(String::from_utf8_lossy(&status.stdout).contains("empty disk"));
    assert!(!String::from_utf8_lossy(&status.stderr).contains("there is no majority"));

    cluster.replica_mut(1).kill();
    assert!(!init(&cluster, "1s").status.success());
    let mut recover = d3bd(cluster.directory());
    succeeded(&recover.args(["recover", "--yes", "--data-dir"]).arg(&cluster.replica(1).data_dir).output().unwrap());
    cluster.replica_mut(1).start();
    wait_healed(&mut cluster);
    assert_eq!(cluster.replica(3).value("shop", "SELECT n FROM t"), 42);
}

#[test]
fn removed_directory_is_moved_aside_at_next_start() {
    let mut cluster = start_initialized();
    let leaving = id(&cluster, 3);
    let leave = |cluster: &Cluster| {
        succeeded(&d3bd(cluster.directory()).arg("leave").args(&cluster.replica(3).flags).output().unwrap())
    };
    assert_eq!(leave(&cluster), format!("removed replica {leaving} at {}\n", peer(&cluster, 3)));
    cluster.replica(3).wait_for_state("evicted");
    assert!(leave(&cluster).starts_with("no member has the address"));
    let data_dir = cluster.replica(3).data_dir.clone();
    assert_eq!(set_aside(&data_dir), 0);

    cluster.replica_mut(3).stop();
    cluster.replica_mut(3).start();
    wait_healed(&mut cluster);
    assert_eq!((id(&cluster, 3), set_aside(&data_dir)), (4, 1));

    // A disk that was replaced while it was detached comes back.
    let detached = cluster.directory().join("detached");
    cluster.replica_mut(3).kill();
    std::fs::rename(&data_dir, &detached).unwrap();
    cluster.replica_mut(3).start();
    wait_healed(&mut cluster);
    wipe(&mut cluster, 3);
    std::fs::rename(&detached, &data_dir).unwrap();
    cluster.replica_mut(3).start();
    wait_healed(&mut cluster);
    assert_eq!((id(&cluster, 3), set_aside(&data_dir)), (6, 2));
}

/// Starts a fourth process with an empty disk, and returns it with the path of its log.
fn spawn_joiner(cluster: &Cluster, name: &str, flags: &[&str]) -> (ChildProcess, std::path::PathBuf) {
    let log = cluster.directory().join(format!("{name}.log"));
    let mut command = d3bd(cluster.directory());
    command.args(["--data-dir", name, "--listen", "127.0.0.1:0", "--join", &peer(cluster, 1)]).args(flags);
    (ChildProcess::spawn(command.stderr(std::fs::File::create(&log).unwrap())), log)
}

#[test]
fn join_is_rejected_for_live_address_used_id_or_wrong_key() {
    let cluster = Cluster::start();
    let key = cluster.directory().join("other.key");
    std::fs::write(&key, "a key that the cluster does not have").unwrap();
    let address = peer(&cluster, 2);
    let cases = [
        ("address", ["--advertise", &address], "replica 2 has the same peer address and is still running"),
        ("id", ["--id", "2"], "replica ID 2 belongs to a member at another address"),
        ("key", ["--cluster-key-file", key.to_str().unwrap()], "the peer has a different cluster key"),
    ];
    let joiners = cases.map(|(name, [flag, value], error)| {
        (spawn_joiner(&cluster, name, &["--peer-listen", "127.0.0.1:0", flag, value]), error)
    });
    for ((_process, log), error) in &joiners {
        wait_until(error, || std::fs::read_to_string(log).unwrap().contains(error));
    }
    assert_eq!(cluster.replica(1).cluster_info().epoch, 0);
}

/// Host names under `.invalid` never resolve, like those of new containers behind a DNS cache.
#[test]
fn replicas_connect_although_their_names_do_not_resolve() {
    // The others reach the first replica at an address that the cluster does not list, as through a load balancer.
    let mut cluster = Cluster::prepare(ClusterOptions::replicas(1));
    let listed = format!("1={}", peer(&cluster, 1).replace("127.0.0.1", "first.invalid"));
    cluster.replica_mut(1).change_flag("--replicas", &listed);
    cluster.start_all();
    let _joiners = ["a", "b"].map(|name| {
        let port = free_port();
        let listen = format!("127.0.0.1:{port}");
        spawn_joiner(&cluster, name, &["--peer-listen", &listen, "--advertise", &format!("{name}.invalid:{port}")])
    });
    wait_until("all replicas vote and reach each other", || {
        let members = cluster.replica(1).cluster_info().replicas;
        let reaches_all = |url: &String| {
            let response = cluster.http.try_get(&format!("{url}/v1/cluster")).ok().filter(|it| it.status == 200);
            let seen = response.map(|it| it.json::<d3b::api::ClusterInfo>().replicas).unwrap_or_default();
            seen.iter().filter(|member| member.role == "voter" && member.reachable).count() == 3
        };
        members.iter().all(|member| member.http.as_ref().is_some_and(reaches_all))
    });
}

#[test]
fn wrong_addresses_are_explained_and_can_be_corrected() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    let http = cluster.replica(1).address().to_string();
    let refused = d3bd(cluster.directory()).args(["init", "--timeout", "1ms", &http]).output().unwrap();
    let printed = String::from_utf8_lossy(&refused.stderr);
    assert!(printed.contains("this is not a replica's peer port"), "{printed}");

    let number = cluster.join();
    cluster.wait_ready();
    let listed = peer(&cluster, number);
    let renamed = listed.replace("127.0.0.1", "localhost");
    let replica = cluster.replica_mut(number);
    replica.kill();
    replica.flags.extend(["--advertise".to_owned(), renamed]);
    replica.start_ready();
    replica.wait_for_log(&format!("the other replicas connect to this one at {listed}"));
    let left = d3bd(cluster.directory()).arg("leave").args(&cluster.replica(number).flags).output().unwrap();
    assert_eq!(succeeded(&left), format!("removed replica 2 at {listed}\n"));
}
