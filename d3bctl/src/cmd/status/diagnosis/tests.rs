//! Tests of the advice for states that are slow or hard to produce on a real cluster.

use serde_json::{Value, json};

use super::*;

/// What the voters 1 to 3 and the read replica 4 of a healthy cluster report. The user has named the voters.
fn healthy() -> Vec<Report> {
    let member = |id: u32| {
        json!({"id": id, "http": format!("http://h{id}"), "peer": format!("h{id}:1"), "reachable": true,
               "role": if id == 4 { "reader" } else { "voter" }, "disk_full": false, "relays": false})
    };
    let report = |id: u32| {
        let view = json!({"cluster": "c", "replica": id, "peer": format!("h{id}:1"), "ballot": "1.1", "epoch": 1, "next_id": 5,
                          "disk": "", "execution": 1, "sqlite": "", "last": 9, "commit": 9, "applied": 9, "state": "follower",
                          "replicas": (1..=4).map(member).collect::<Vec<Value>>(), "divergent": [], "out_of_service": []});
        let view = Ok(serde_json::from_value(view).unwrap());
        Report { endpoint: format!("http://h{id}"), is_listed: id != 4, view, unready: None }
    };
    (1..=4).map(report).collect()
}

fn view(reports: &mut [Report], id: usize) -> &mut ClusterInfo {
    reports[id - 1].view.as_mut().unwrap()
}

fn views(reports: &mut [Report]) -> impl Iterator<Item = &mut ClusterInfo> {
    reports.iter_mut().filter_map(|report| report.view.as_mut().ok())
}

fn stop(reports: &mut [Report], id: usize) {
    reports[id - 1].view = Err("connection refused".to_owned());
    views(reports).for_each(|view| view.replicas[id - 1].reachable = false);
}

fn unready(reports: &mut [Report], id: usize) {
    reports[id - 1].unready = Some(ApiError::new(Code::NotReady, "not ready"));
}

fn damage(reports: &mut [Report], needs_copy: bool, local_fault: bool) {
    let name = Some("shop".to_owned());
    let database = OutOfServiceDatabase {
        id: "1".to_owned(),
        name,
        needs_copy,
        local_fault,
        insufficient_space: false,
        problem: String::new(),
    };
    views(reports).for_each(|view| view.out_of_service = vec![database.clone()]);
}

/// Checks the most urgent problem.
#[track_caller]
fn check(reports: &[Report], next: &str, hint: &str) {
    let problems = diagnose(reports);
    let first = &problems[0];
    let has_hint = first.hint.as_deref().unwrap_or_default().contains(hint);
    assert!(!first.warning && first.next.join(" && ").contains(next) && has_hint, "{problems:#?}");
}

#[test]
fn hosts_that_stay_down_have_a_way_out() {
    let mut reports = healthy();
    assert_eq!(diagnose(&reports), []);
    stop(&mut reports, 3);
    check(&reports, START, "cluster remove 3");
    stop(&mut reports, 2);
    [1, 4].into_iter().for_each(|id| unready(&mut reports, id));
    check(&reports, START, "PERMANENT QUORUM LOSS");
    reports.retain(|report| report.view.is_ok());
    check(&reports, START, "PERMANENT QUORUM LOSS");
}

#[test]
fn read_replica_only_causes_warnings_unless_it_is_named() {
    let is_warning = |reports: &[Report]| diagnose(reports)[0].warning;
    let mut reports = healthy();
    unready(&mut reports, 4);
    assert!(is_warning(&reports));
    reports[3].is_listed = true;
    assert!(!is_warning(&reports));
    stop(&mut reports, 4);
    reports.pop();
    assert!(is_warning(&reports));
    view(&mut reports, 1).other_cluster_at = vec!["h4:1".to_owned()];
    assert!(is_warning(&reports));
}

#[test]
fn deletion_is_suggested_only_if_every_member_has_said_that_it_lacks_a_copy() {
    let mut reports = healthy();
    damage(&mut reports, true, false);
    check(&reports, "delete shop", "DATABASE CORRUPTION");
    view(&mut reports, 4).out_of_service.clear();
    check(&reports, WAIT, "intact copy");
    stop(&mut reports, 4);
    reports.pop();
    check(&reports, READ_MANUAL, "replica 4 could not be asked");
}

#[test]
fn void_is_suggested_only_if_no_machine_is_at_fault() {
    let mut reports = healthy();
    views(&mut reports).flat_map(|view| &mut view.replicas).for_each(|member| member.failed = vec![7]);
    damage(&mut reports, false, false);
    check(&reports, "log void 7", "acknowledged");
    damage(&mut reports, false, true);
    assert!(diagnose(&reports).iter().all(|problem| problem.next == [READ_LOG]));
    view(&mut reports, 4).replicas[0].failed.clear();
    damage(&mut reports, false, false);
    check(&reports, WAIT, "");
}

#[test]
fn removed_replica_is_not_added_again() {
    let mut reports = healthy();
    views(&mut reports).for_each(|view| drop(view.replicas.remove(2)));
    unready(&mut reports, 3);
    view(&mut reports, 3).state = "evicted".to_owned();
    assert_eq!(diagnose(&reports)[0].next, [STOP]);
    reports[2] =
        Report { endpoint: "http://h3".to_owned(), is_listed: true, view: Err("refused".to_owned()), unready: None };
    check(&reports, "http://h1,http://h2,http://h4", "drop it");
}

/// A replica restarts once it has its ID, before the survivor knows its URL.
#[test]
fn only_a_vacant_address_gets_a_rejoin_after_a_recovery() {
    let mut reports = healthy();
    [2, 3].into_iter().for_each(|id| stop(&mut reports, id));
    reports.pop();
    let survivor = view(&mut reports, 1);
    survivor.replicas.truncate(2);
    survivor.replicas[1].http = None;
    survivor.vacancies = [2, 3].map(|id| Vacancy { id, peer: format!("h{id}:1") }).into();
    let rejoining = diagnose(&reports).into_iter().filter(|problem| problem.next[0].contains("rejoin h1:1"));
    assert_eq!(rejoining.filter_map(|problem| problem.on).collect::<Vec<_>>(), ["h3:1"]);
    view(&mut reports, 1).claimed_by = Some("h4:1".to_owned());
    check(&reports, "rejoin h1:1", "cluster remove 3");
    view(&mut reports, 1).other_cluster_at = vec!["h3:1".to_owned()];
    assert!(diagnose(&reports).iter().all(|problem| !problem.next[0].contains("rejoin")));
}

#[test]
fn unready_member_of_a_replaced_cluster_is_only_rejoined_if_that_has_no_quorum() {
    let mut reports = healthy();
    reports.pop();
    let survivor = view(&mut reports, 1);
    survivor.replicas.truncate(1);
    survivor.recovered_from = Some(std::mem::replace(&mut survivor.cluster, "new".to_owned()));
    unready(&mut reports, 2);
    check(&reports, READ_MANUAL, "TWO CLUSTERS");
    unready(&mut reports, 3);
    check(&reports, "rejoin h1:1", REJOIN_EFFECT);
    view(&mut reports, 1).other_cluster_at = vec!["h3:1".to_owned()];
    check(&reports, READ_MANUAL, "TWO CLUSTERS");
}

#[test]
fn other_cluster_in_place_of_a_voter_is_a_problem_if_only_a_read_replica_sees_it() {
    let mut reports = healthy();
    stop(&mut reports, 3);
    view(&mut reports, 4).other_cluster_at = vec!["h3:1".to_owned()];
    reports.remove(2);
    check(&reports, READ_MANUAL, "TWO CLUSTERS");
}

#[test]
fn unreadable_catalogue_leaves_the_other_advice() {
    let mut reports = healthy();
    stop(&mut reports, 3);
    reports[0].view = Err("the catalogue is corrupt".to_owned());
    reports[0].unready = Some(ApiError::new(Code::DatabaseFenced, ""));
    check(&reports, START, "cluster remove 3");
    check(&reports[..1], READ_LOG, "RESTORE FROM A BACKUP");
}

#[test]
fn lost_file_is_a_problem_for_a_caller_who_cannot_see_its_name() {
    let mut reports = healthy();
    view(&mut reports, 2).lost_media = vec![None];
    check(&reports, "d3bctl status", "admin");
}

#[test]
fn replica_that_is_cut_off_is_not_believed_about_the_backup() {
    let mut reports = healthy();
    view(&mut reports, 2).backup = Some(d3b::api::backup::BackupStatus { age_ms: 3_600_000, ..Default::default() });
    check(&reports, "backup check", "");
    unready(&mut reports, 2);
    let causes: Vec<String> = diagnose(&reports).into_iter().map(|problem| problem.cause).collect();
    assert_eq!(causes, ["replica 2 is not ready: not ready"]);
}

#[test]
fn read_replica_is_only_recovered_if_its_log_is_longer() {
    let mut reports = healthy();
    (1..=4).for_each(|id| unready(&mut reports, id));
    (2..=3).for_each(|id| view(&mut reports, id).state = "evicted".to_owned());
    for (last, host) in [(9, "http://h1"), (10, "http://h4")] {
        view(&mut reports, 4).last = last;
        check(&reports, "d3bd recover", "");
        assert_eq!(diagnose(&reports)[0].on.as_deref(), Some(host));
    }
}

#[test]
fn quarantined_voters_are_only_recovered_if_no_replica_can_rebuild_them() {
    let mut reports = healthy();
    (1..=4).for_each(|id| unready(&mut reports, id));
    (1..=3).for_each(|id| view(&mut reports, id).state = "quarantined".to_owned());
    check(&reports, "cluster rebuild", "");
    assert!(diagnose(&reports).iter().any(|problem| problem.next == [READ_MANUAL]));
    view(&mut reports, 4).state = "evicted".to_owned();
    view(&mut reports, 2).last += 1;
    check(&reports, "d3bd recover", "");
    assert_eq!(diagnose(&reports)[0].on.as_deref(), Some("http://h2"));
    for (cluster, last, is_named) in [("c", 10, false), ("c", 11, true), ("", 11, true), ("other", 11, false)] {
        let evicted = view(&mut reports, 4);
        (evicted.cluster, evicted.last) = (cluster.to_owned(), last);
        // Otherwise it could pass for the main cluster.
        evicted.replicas.clear();
        let hint = diagnose(&reports).remove(0).hint.unwrap();
        assert_eq!(hint.contains("evicted replica at http://h4 has a longer log"), is_named, "{cluster}: {hint}");
    }
}

#[test]
fn voter_that_is_far_behind_is_a_problem() {
    let mut reports = healthy();
    views(&mut reports).for_each(|view| view.replicas[1].lag = Some(LAG_MAX));
    assert_eq!(diagnose(&reports), []);
    views(&mut reports).for_each(|view| view.replicas[1].lag = Some(LAG_MAX + 1));
    check(&reports, WAIT, "");
}

#[test]
fn evicted_replica_is_not_rejoined_again_while_it_restarts() {
    let mut reports = healthy();
    stop(&mut reports, 3);
    views(&mut reports).for_each(|view| (view.replicas[2].disk_lost, view.replicas[2].evicted) = (true, true));
    assert!(diagnose(&reports).iter().all(|problem| !problem.next[0].contains("rejoin")));
    unready(&mut reports, 3);
    check(&reports, "d3bd rejoin", "its own directory");
}
