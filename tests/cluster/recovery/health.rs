//! `d3bctl status` and `d3bctl cluster verify` succeed only for a healthy cluster, and otherwise lead to one.

use std::process::Output;

use d3b_tests::faults::needs::{self, are_met};
use d3b_tests::faults::preload::{CallFault, FaultRule, Faults, SystemCall};
use d3b_tests::load::WriteLoad;
use d3b_tests::operator::{Operator, heal};
use d3b_tests::{Cluster, ClusterOptions, wait_for, wait_until};
use serde_json::{Value, json};

use super::copies::evict_by_old_copy;
use super::repair::{diverge_catalogue, with_fast_scrubber};
use crate::limits::slow_queries::PAUSE_VARIABLE;
use crate::security::access::AuthCluster;

/// Takes enough steps to be paused a few times.
const COUNTING_WRITE: &str =
    "INSERT INTO t WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 200) SELECT count(*) FROM n";

const TWO_DISKS_LOST: &str = "2 of 3 voters have lost their disks";

fn verify(cluster: &Cluster) -> Output {
    cluster.d3bctl_at(&[1]).args(["-o", "json", "cluster", "verify"]).output().unwrap()
}

/// Waits until `status` fails with a problem whose cause contains `text`, and returns that problem.
#[track_caller]
pub(crate) fn wait_for_problem(cluster: &Cluster, text: &str) -> Value {
    let problems = wait_for_problems(cluster, &cluster.ids(), text);
    problems.into_iter().find(|problem| is_about(problem, text)).unwrap()
}

fn is_about(problem: &Value, text: &str) -> bool {
    problem["cause"].as_str().unwrap().contains(text)
}

/// Like [`wait_for_problem`], for a client that only knows some endpoints. Returns all problems.
#[track_caller]
pub(crate) fn wait_for_problems(cluster: &Cluster, ids: &[u32], text: &str) -> Vec<Value> {
    wait_for(text, || {
        let status = cluster.d3bctl_at(ids).args(["-o", "json", "status"]).output().unwrap();
        let document: Value = serde_json::from_slice(&status.stdout).unwrap();
        let problems = document["problems"].as_array().unwrap();
        (!status.status.success() && problems.iter().any(|it| is_about(it, text))).then(|| problems.clone())
    })
}

#[test]
fn verify_compares_everything_after_a_rolling_restart() {
    let mut cluster = Cluster::start();
    (0..20).for_each(|number| cluster.create(&format!("idle-{number}")));
    let load = WriteLoad::start(&cluster, 2);
    for id in cluster.ids() {
        cluster.replica_mut(id).stop();
        cluster.replica_mut(id).start_ready();
    }
    heal(&mut cluster);
    let verified = verify(&cluster);
    assert!(verified.status.success(), "{verified:?}");
    let replicas: Vec<Value> = serde_json::from_slice(&verified.stdout).unwrap();
    assert_eq!(replicas.iter().map(|replica| &replica["compared"]).collect::<Vec<_>>(), [22; 3], "{replicas:?}");
    load.finish();

    // Replica 1 is ready, but the cluster would not survive another failure.
    cluster.replica_mut(3).stop();
    assert!(!verify(&cluster).status.success());
    let status = cluster.d3bctl_at(&[1]).arg("status").output().unwrap();
    let printed = String::from_utf8_lossy(&status.stderr);
    assert!(!status.status.success() && printed.contains("replica 3") && printed.contains("start d3bd"), "{status:?}");
}

#[test]
fn operator_recovers_from_the_loss_of_two_disks() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t AS SELECT 1 AS n");
    cluster.assert_same_everywhere();
    [1, 3].into_iter().for_each(|id| cluster.replica_mut(id).lose_disk());
    [1, 3].into_iter().for_each(|id| cluster.replica_mut(id).start());
    // The survivor knows enough. Empty replicas have no accounts, so a remote client cannot ask them.
    wait_until("the survivor reports the lost disks", || {
        cluster.replica(2).cluster_info().replicas.iter().filter(|member| member.disk_lost).count() == 2
    });
    let transcript = heal(&mut cluster);
    println!("{transcript}");
    assert!(transcript.contains(TWO_DISKS_LOST), "{transcript}");
    assert!(verify(&cluster).status.success());
    cluster.replica_mut(2).stop();
    cluster.wait_ready();
    assert_eq!(cluster.replica(1).value("shop", "SELECT n FROM t"), 1);
}

/// Returns a cluster whose other replicas are down, and still have their old data.
fn recovered_from_replica_2() -> Cluster {
    let mut cluster = Cluster::start();
    cluster.kill_all();
    assert!(cluster.replica(2).subcommand(&["recover", "--yes"]).output().unwrap().status.success());
    cluster.replica_mut(2).start_ready();
    cluster
}

#[test]
fn operator_may_continue_with_fewer_voters_after_a_recovery() {
    let mut cluster = recovered_from_replica_2();
    for id in ["1", "3"] {
        let status = cluster.d3bctl_at(&[2]).arg("status").output().unwrap();
        let printed = String::from_utf8_lossy(&status.stderr);
        assert!(!status.status.success() && printed.contains(&format!("cluster remove {id}")), "{status:?}");
        let removed = cluster.d3bctl_at(&[2]).args(["--yes", "cluster", "remove", id]).output().unwrap();
        assert!(removed.status.success(), "{removed:?}");
        cluster.replica_mut(2).stop();
        cluster.replica_mut(2).start_ready();
    }
    assert!(cluster.d3bctl_at(&[2]).arg("status").output().unwrap().status.success());
}

/// Started as they are, the two would continue the old cluster.
#[test]
fn disks_that_return_after_a_recovery_form_no_second_cluster() {
    let mut cluster = recovered_from_replica_2();
    cluster.replica(2).put("/v1/db/later/file", b"").expect(201);
    let transcript = heal(&mut cluster);
    assert!(!transcript.contains("different cluster"), "{transcript}");
    cluster.assert_same_everywhere();
}

#[test]
fn operator_decides_once_a_replaced_cluster_has_a_quorum_again() {
    let mut cluster = recovered_from_replica_2();
    cluster.replica(2).put("/v1/db/new/file", b"").expect(201);
    // The second client only knows the survivor.
    let suggests_rejoin = |cluster: &Cluster| {
        [cluster.d3bctl(), cluster.d3bctl_at(&[2])].map(|mut client| {
            let status = client.arg("status").output().unwrap();
            assert!(!status.status.success(), "{status:?}");
            String::from_utf8_lossy(&status.stderr).contains("sudo -u d3b d3bd rejoin")
        })
    };
    cluster.replica_mut(1).start();
    wait_until("the old cluster claims the address", || cluster.replica(2).cluster_info().claimed_by.is_some());
    assert_eq!(suggests_rejoin(&cluster), [true; 2]);
    // Starting replica 3 is a mistake, which is not suggested to a client that only knows the old cluster.
    let problems = wait_for_problems(&cluster, &[1, 3], "has replaced this cluster");
    assert!(
        problems.iter().all(|it| it["next"] == json!(["d3bctl status"]) && it["on"] == cluster.replica(2).peer()),
        "{problems:?}"
    );

    cluster.replica_mut(3).start_ready();
    cluster.replica(1).put("/v1/db/old/file", b"").expect(201);
    wait_for_problem(&cluster, "a different cluster is running");
    wait_until("neither cluster is given up", || suggests_rejoin(&cluster) == [false; 2]);
    let removed = cluster.d3bctl_at(&[1, 3]).args(["--yes", "cluster", "remove", "2"]).output().unwrap();
    assert!(removed.status.success(), "{removed:?}");
    wait_until("its claims have ended", || cluster.replica(2).cluster_info().claimed_by.is_none());
    wait_until("neither cluster is given up", || suggests_rejoin(&cluster) == [false; 2]);
    assert_eq!(wait_for_problem(&cluster, "belongs to a different cluster")["next"], json!(["man d3b-recovery"]));

    let decided = cluster.replica(1).subcommand(&["rejoin", cluster.replica(2).peer()]).output().unwrap();
    assert!(decided.status.success(), "{decided:?}");
    heal(&mut cluster);
    cluster.assert_same_everywhere();
    cluster.replica(3).get("/v1/db/new").expect(200);
    cluster.replica(3).get("/v1/db/old").expect(404);
}

/// Returns a cluster whose replica 1 has lost its disk, 2 is evicted and 3 is quarantined. The read replica 4 is down.
fn with_unequal_survivors() -> Cluster {
    let mut cluster = Cluster::with(with_fast_scrubber());
    cluster.create_with("shop", "t AS SELECT 1 AS n");
    let reader = cluster.join_reader();
    cluster.assert_same_everywhere();
    // The less a replica can be trusted, the longer its log is.
    cluster.replica_mut(reader).stop();
    cluster.replica(3).run("shop", "INSERT INTO t VALUES(2)");
    cluster.replica_mut(3).stop();
    diverge_catalogue(&cluster, 3);
    cluster.replica_mut(3).start();
    cluster.replica(3).wait_for_state("quarantined");
    cluster.leader_among(&[1, 2]);
    cluster.replica(2).run("shop", "INSERT INTO t VALUES(3)");
    evict_by_old_copy(&mut cluster, 2);
    cluster.replica_mut(1).lose_disk();
    cluster.replica_mut(1).start();
    cluster
}

/// Waits until `status` suggests a recovery, which must use `survivor`, and follows it.
#[track_caller]
fn check_recovery_from(cluster: &mut Cluster, survivor: u32, rows: u32) {
    let problem = wait_for("a recovery is suggested", || {
        Some(wait_for_problem(cluster, TWO_DISKS_LOST)).filter(|it| it["next"].to_string().contains("d3bd recover"))
    });
    let longer = format!("the evicted replica at {} has a longer log", cluster.replica(2).url(""));
    assert_eq!(problem["on"], cluster.replica(survivor).url(""), "{problem}");
    assert!(problem["hint"].as_str().unwrap().contains(&longer), "{problem}");
    heal(cluster);
    cluster.assert_same_everywhere();
    assert_eq!(cluster.replica(2).value("shop", "SELECT count(*) FROM t"), rows);
}

#[test]
fn read_replica_is_awaited_and_preferred_to_a_quarantined_survivor() {
    let mut cluster = with_unequal_survivors();
    // It could be restarting after a recovery, and a second one would split the cluster.
    assert_eq!(wait_for_problem(&cluster, TWO_DISKS_LOST)["next"], json!(["sudo systemctl start d3bd"]));
    cluster.replica_mut(4).flags.push("--reader".to_owned());
    cluster.replica_mut(4).start();
    check_recovery_from(&mut cluster, 4, 1);
    cluster.replica(4).wait_for_log("remove --reader");

    // That was ignored, so its next disk does not replace it as a voter.
    let voter = cluster.replica(1).peer().to_owned();
    let survivor = cluster.replica_mut(4);
    survivor.lose_disk();
    survivor.change_flag("--join", &voter);
    survivor.passes_id = false;
    assert!(heal(&mut cluster).contains("does not replace it"));
}

#[test]
fn quarantined_survivor_is_preferred_to_an_evicted_one() {
    let mut cluster = with_unequal_survivors();
    cluster.replica_mut(4).lose_disk();
    cluster.replica_mut(4).passes_id = false;
    cluster.replica_mut(4).start();
    check_recovery_from(&mut cluster, 3, 2);
}

#[test]
fn read_replica_is_only_recovered_until_the_voters_have_started_over() {
    let mut cluster = Cluster::with(ClusterOptions::replicas(2));
    let reader = cluster.join_reader();
    [1, 2].into_iter().for_each(|id| cluster.replica_mut(id).lose_disk());
    cluster.replica_mut(1).start();
    let problems = wait_for_problems(&cluster, &[1], "belongs to a cluster, but");
    assert_eq!(problems[0]["on"], cluster.replica(reader).peer(), "{problems:?}");
    cluster.replica(1).wait_for_log("has no quorum to admit it");
    cluster.replica_mut(2).start();
    let problems = wait_for_problems(&cluster, &[reader], "2 of 2 voters have lost their disks");
    assert!(problems[0]["next"].to_string().contains("d3bd recover"), "{problems:?}");

    // They form a new cluster, as for a restore.
    cluster.kill_all();
    [1, 2].into_iter().for_each(|id| cluster.replica_mut(id).lose_disk());
    [1, 2].into_iter().for_each(|id| cluster.replica_mut(id).start());
    cluster.wait_ready();
    cluster.replica_mut(reader).start();
    let problems = wait_for_problems(&cluster, &[reader], "a different cluster is running");
    assert!(problems.iter().all(|it| !it["next"].to_string().contains("d3bd recover")), "{problems:?}");
    let problems = wait_for_problems(&cluster, &[reader], "there can be no quorum");
    assert_ne!(problems[0]["next"], json!(["d3bctl wait --for healthy"]), "{problems:?}");
    wait_for_problems(&cluster, &[1], "expects a member of a different cluster");
}

#[test]
fn quarantined_replica_learns_that_its_cluster_was_replaced() {
    let mut cluster = with_unequal_survivors();
    cluster.replica_mut(2).stop();
    assert!(cluster.replica(2).subcommand(&["recover", "--yes"]).output().unwrap().status.success());
    cluster.replica_mut(2).start();
    // It forgets the URL at which the client would find the new cluster.
    cluster.replica_mut(3).stop();
    cluster.replica_mut(3).start();
    assert_eq!(wait_for_problems(&cluster, &[3], "has replaced this cluster").len(), 1);
}

#[test]
fn refused_credentials_are_not_taken_for_a_fault() {
    let auth = AuthCluster::with(ClusterOptions::replicas(1));
    let reader = auth.account("monitor", "reader", &["shop"]);
    let run = |token: &str, words: &[&str]| auth.cluster.d3bctl().env("D3B_TOKEN", token).args(words).output().unwrap();
    assert!(run(&reader, &["status"]).status.success());
    for refused in
        [run("wrong", &["status"]), run("wrong", &["wait", "--for", "healthy"]), run(&reader, &["cluster", "verify"])]
    {
        assert_eq!(refused.status.code(), Some(4), "{refused:?}");
        assert!(!String::from_utf8_lossy(&refused.stderr).contains("problem:"), "{refused:?}");
    }
}

#[test]
fn interrupted_recovery_can_be_repeated() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t AS SELECT 1 AS n");
    cluster.assert_same_everywhere();
    let old = cluster.replica(2).cluster_info().cluster;
    cluster.kill_all();
    let recover = || cluster.replica(2).subcommand(&["recover", "--yes"]).output().unwrap();
    // The last step cannot delete this.
    let obstacle = cluster.replica(2).data_dir.join("seeds");
    std::fs::create_dir(&obstacle).unwrap();
    let failed = recover();
    assert!(String::from_utf8_lossy(&failed.stderr).contains("run d3bd recover again"), "{failed:?}");
    std::fs::remove_dir(obstacle).unwrap();
    assert!(recover().status.success());
    cluster.replica_mut(2).start_ready();
    assert_eq!(cluster.replica(2).cluster_info().recovered_from, Some(old));
    heal(&mut cluster);
    assert_eq!(cluster.replica(3).value("shop", "SELECT n FROM t"), 1);
}

#[test]
fn status_leads_past_a_host_that_is_lost_or_removed() {
    let mut cluster = Cluster::start();
    cluster.replica_mut(3).kill();
    let remove = wait_for("there is a quorum", || {
        let hint = wait_for_problem(&cluster, "replica 3")["hint"].take();
        Some(hint.as_str()?.split_once("permanently lost, run d3bctl ")?.1.to_owned())
    });
    let run = |words: &str| {
        d3b_tests::cluster::d3bctl(cluster.directory()).arg("--yes").args(words.split(' ')).output().unwrap()
    };
    let removed = run(&remove);
    assert!(removed.status.success(), "{removed:?}");
    let without = wait_for("the endpoint is known to be useless", || {
        let next = wait_for_problem(&cluster, "does not respond")["next"][0].take();
        Some(next.as_str()?.strip_prefix("d3bctl ")?.replace('\'', ""))
    });
    wait_until("the other endpoints are healthy", || run(&without).status.success());

    cluster.replica_mut(3).start();
    let problem = wait_for_problem(&cluster, "was removed from the cluster");
    assert_eq!(problem["next"], json!(["sudo systemctl stop d3bd"]));
}

#[test]
fn status_does_not_suggest_giving_up_data_for_an_io_error() {
    let Some(mut cluster) = are_met(&[needs::PRELOAD]).then(|| Cluster::prepare(ClusterOptions::replicas(1))) else {
        return;
    };
    let faults = Faults::of(cluster.replica_mut(1));
    cluster.start_all();
    cluster.create_with("shop", "t(x)");
    let path = cluster.replica(1).get("/v1/db/shop").json::<d3b::api::DatabaseInfo>().id;
    faults.set(FaultRule {
        call: SystemCall::Write,
        path: &path,
        skip: 0,
        count: 0,
        fault: CallFault::Fail(libc::EIO),
    });
    cluster.replica(1).post("/v1/db/shop/query?timeout=2s", &json!({ "sql": "INSERT INTO t VALUES(1)" }));
    cluster.replica(1).post("/v1/db/shop/query?timeout=2s", &json!({ "sql": "SELECT * FROM t" }));
    for cause in ["database shop is out of service", "no replica can apply slot"] {
        let problem = wait_for_problem(&cluster, cause);
        assert!(problem["next"][0].as_str().unwrap().contains("journalctl"), "{problem}");
    }
    faults.clear();
    heal(&mut cluster);
    assert_eq!(cluster.replica(1).value("shop", "SELECT count(*) FROM t"), 1);
}

/// Lets a replica miss some writes to `shop`, and starts it. Each then takes about three pauses.
fn start_with_backlog(cluster: &mut Cluster, id: u32, writes: u64, pause_ms: u64) {
    (0..writes).for_each(|_| _ = cluster.replica(1).run("shop", COUNTING_WRITE));
    cluster.replica_mut(id).set_environment(PAUSE_VARIABLE, pause_ms.to_string());
    cluster.replica_mut(id).start();
}

fn applied_writes(cluster: &Cluster, id: u32) -> u64 {
    let count = cluster.replica(id).post("/v1/db/shop/query?level=stale", &json!({ "sql": "SELECT count(*) FROM t" }));
    count.expect(200).rows()[0][0].as_u64().unwrap()
}

#[test]
fn replica_is_not_ready_while_it_works_off_a_backlog() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t(x)");
    cluster.replica_mut(3).stop();
    start_with_backlog(&mut cluster, 3, 60, 30);
    cluster.replica_mut(3).wait_ready();
    assert_eq!(applied_writes(&cluster, 3), 60);
}

#[test]
fn new_voter_waits_for_its_backlog_up_to_a_limit() {
    const WRITES: u64 = 350;
    let mut cluster = Cluster::with(ClusterOptions::replicas(1));
    cluster.create_with("shop", "t(x)");
    let id = cluster.prepare_join();
    start_with_backlog(&mut cluster, id, WRITES, 60);
    cluster.wait_until_votes(id);
    let as_learner = applied_writes(&cluster, id);
    cluster.replica_mut(id).wait_ready();
    // About 160 more fit in the 30 seconds of d3b-http(7), and about 11 in one round.
    let applied = applied_writes(&cluster, id);
    assert!((as_learner + 40..WRITES).contains(&applied), "{as_learner}, then {applied}");
}

#[test]
fn verify_fails_if_a_database_cannot_be_compared() {
    let mut cluster = Cluster::start();
    cluster.create_with("shop", "t(x)");
    cluster.replica_mut(3).stop();
    cluster.replica_mut(3).set_environment(PAUSE_VARIABLE, "600000");
    cluster.replica_mut(3).start_ready();
    cluster.replica(1).run("shop", COUNTING_WRITE);
    heal(&mut cluster);
    let verified = verify(&cluster);
    assert_eq!(verified.status.code(), Some(10), "{verified:?}");
    assert!(String::from_utf8_lossy(&verified.stderr).contains("not all databases were compared"), "{verified:?}");
}

#[test]
fn old_copy_that_does_not_know_the_token_is_rejoined() {
    let mut auth = AuthCluster::with(ClusterOptions::default());
    let old = auth.cluster.directory().join("old");
    auth.cluster.replica_mut(3).stop();
    auth.cluster.replica(3).copy_disk(&old);
    auth.cluster.replica_mut(3).start_ready();
    let token = auth.login("root");
    auth.cluster.replica_mut(3).stop();
    auth.cluster.replica_mut(3).restore_disk(&old);
    auth.cluster.replica_mut(3).start();
    auth.cluster.replica(3).wait_for_log("this replica has been evicted");
    let mut operator = Operator::of(&mut auth.cluster);
    operator.token = Some(token);
    let transcript = operator.heal().unwrap();
    assert!(transcript.contains("host3$ sudo -u d3b d3bd rejoin"), "{transcript}");
}
