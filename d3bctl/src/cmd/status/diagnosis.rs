//! Turns what the replicas report into problems, each with its cause and the next command. Does no I/O.

use std::collections::BTreeSet;

use d3b::api::{ClusterInfo, LostMedia, ReplicaInfo};
use d3b::{ApiError, ReplicaId};
use serde::Serialize;

use crate::output::curl::quoted;

const START: &str = "sudo systemctl start d3bd";
const STOP: &str = "sudo systemctl stop d3bd";
const INIT: &str = "sudo -u d3b d3bd init";
const READ_LOG: &str = "sudo journalctl -u d3bd -n 50 --no-pager";
const READ_MANUAL: &str = "man d3b-recovery";
const WAIT: &str = "d3bctl wait --for healthy";

/// A voter that is more entries behind than this could not take over soon.
const LAG_MAX: u64 = 10_000;

/// What one replica has reported.
#[derive(Debug)]
pub(super) struct Report {
    /// Its HTTP URL.
    pub endpoint: String,
    /// Its view of the cluster, or why it has not responded.
    pub view: Result<ClusterInfo, String>,
    /// Why it is not ready.
    pub unready: Option<ApiError>,
}

/// A state that needs attention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Problem {
    pub cause: String,
    /// The commands to run next, in order.
    pub next: Vec<String>,
    /// An HTTP URL or peer address of the replica on whose host they run. `None` if they run anywhere.
    pub on: Option<String>,
    /// What to know before running them.
    pub hint: Option<String>,
    /// Whether the cluster still counts as healthy.
    pub warning: bool,
}

impl Problem {
    fn new(cause: impl Into<String>, next: impl Into<String>) -> Problem {
        Problem { cause: cause.into(), next: vec![next.into()], on: None, hint: None, warning: false }
    }

    fn on(self, host: &str) -> Problem {
        Problem { on: Some(host.to_owned()), ..self }
    }

    fn hint(self, hint: impl Into<String>) -> Problem {
        Problem { hint: Some(hint.into()), ..self }
    }

    fn warning_if(self, warning: bool) -> Problem {
        Problem { warning, ..self }
    }

    /// Orders problems so that a command that changes something comes before waiting for its effect.
    fn rank(&self) -> (bool, usize) {
        (self.warning, [WAIT, READ_LOG, READ_MANUAL].iter().position(|it| *it == self.next[0]).map_or(0, |at| at + 1))
    }
}

/// A replica that has responded.
#[derive(Clone, Copy)]
struct Seen<'r> {
    endpoint: &'r str,
    view: &'r ClusterInfo,
    unready: Option<&'r ApiError>,
}

impl Seen<'_> {
    fn is_member(&self) -> bool {
        matches!(self.view.state.as_str(), "follower" | "candidate" | "leader")
    }

    fn name(&self) -> String {
        match self.view.replica {
            id if id == ReplicaId::UNASSIGNED.0 => format!("the replica at {}", self.endpoint),
            id => format!("replica {id}"),
        }
    }

    /// Returns a `d3bd` command for its data directory.
    fn d3bd(&self, arguments: &str) -> String {
        let directory = self.view.data_dir.as_deref().unwrap_or("/var/lib/d3b");
        format!("sudo -u d3b d3bd {arguments} --data-dir {}", quoted(directory))
    }

    /// Returns a `d3bctl` command that cannot reach another cluster.
    fn d3bctl(&self, command: &str, operands: &[&str]) -> String {
        let separator = if operands.iter().any(|operand| operand.starts_with('-')) { " --" } else { "" };
        let operands: String = operands.iter().map(|operand| format!(" {}", quoted(operand))).collect();
        format!("d3bctl -e {} {command}{separator}{operands}", quoted(self.endpoint))
    }

    fn why_unready(&self) -> &str {
        self.unready.map_or("", |error| &error.detail)
    }
}

/// Returns the problems, most urgent first. The cluster is healthy if all are warnings.
pub(super) fn diagnose(reports: &[Report]) -> Vec<Problem> {
    let seen = reports.iter().filter_map(|Report { endpoint, view, unready }| {
        Some(Seen { endpoint, view: view.as_ref().ok()?, unready: unready.as_ref() })
    });
    let seen: Vec<Seen<'_>> = seen.collect();
    let best = seen.iter().filter(|it| !it.view.cluster.is_empty() && !it.view.replicas.is_empty());
    let best = best.filter(|it| !is_replaced(&seen, it));
    let main = best.max_by_key(|it| (it.unready.is_none(), it.is_member(), it.view.epoch, it.view.last)).copied();
    let mut problems = Vec::new();
    for Report { endpoint, view, unready } in reports {
        let Err(cause) = view else { continue };
        // A replica with an empty disk has no accounts, so it tells remote clients nothing more.
        if let Some(ApiError { detail, hint, .. }) = unready {
            problems.push(Problem {
                hint: hint.clone(),
                ..Problem::new(format!("{endpoint} is not ready: {detail}"), WAIT)
            });
            continue;
        }
        let member = main.and_then(|main| main.view.replicas.iter().find(|it| it.http.as_ref() == Some(endpoint)));
        let name = member.map_or_else(|| endpoint.clone(), |member| format!("replica {} at {endpoint}", member.id));
        let problem = Problem::new(format!("{name} does not respond: {cause}"), START).on(endpoint);
        problems.push(problem.hint("if it exits again, its last log message has the cause and the next command"));
    }
    let diagnosis = Diagnosis { reports, seen: &seen, main };
    problems.extend(diagnosis.quorum());
    problems.extend(seen.iter().flat_map(|replica| diagnosis.replica(*replica)));
    if let Some(main) = main {
        problems.extend(main.view.replicas.iter().flat_map(|member| diagnosis.member(main, member)));
    }
    let mut causes = BTreeSet::new();
    problems.retain(|problem| causes.insert(problem.cause.clone()));
    problems.sort_by_key(Problem::rank);
    problems
}

/// Returns whether `d3bd recover` has replaced a replica's cluster.
fn is_replaced(seen: &[Seen<'_>], replica: &Seen<'_>) -> bool {
    seen.iter().any(|it| {
        it.view.recovered_from.as_ref() == Some(&replica.view.cluster) && it.view.cluster != replica.view.cluster
    })
}

struct Diagnosis<'r> {
    reports: &'r [Report],
    seen: &'r [Seen<'r>],
    /// The replica with the most trustworthy view of the cluster.
    main: Option<Seen<'r>>,
}

impl Diagnosis<'_> {
    fn has_quorum(&self) -> bool {
        self.main.is_some_and(|main| main.unready.is_none())
    }

    fn is_in_cluster(&self, replica: &Seen<'_>) -> bool {
        self.main.is_some_and(|main| main.view.cluster == replica.view.cluster)
    }

    /// Returns the report of a member.
    fn own_report(&self, member: &ReplicaInfo) -> Option<&Seen<'_>> {
        self.seen.iter().find(|it| self.is_in_cluster(it) && it.view.replica == member.id)
    }

    /// Returns whether a member's address has a disk that can never vote for it.
    fn has_lost_disk(&self, member: &ReplicaInfo) -> bool {
        let is_other = |it: &Seen<'_>| !self.is_in_cluster(it) || it.view.replica != member.id;
        member.disk_lost
            || self.seen.iter().any(|it| it.view.peer == member.peer && (is_other(it) || it.view.state == "evicted"))
    }

    /// Decides whether only a recovery or a restore can bring a quorum back.
    fn quorum(&self) -> Option<Problem> {
        let Some(main) = self.main else {
            let first = self.seen.first().filter(|_| self.seen.len() == self.reports.len())?;
            let hint = "if the cluster had data and its disks are lost, restore a backup afterwards";
            let problem = Problem::new("no replica belongs to a cluster", INIT).on(first.endpoint).hint(hint);
            return self.seen.iter().all(|it| it.view.state == "forming").then_some(problem);
        };
        let voters = main.view.replicas.iter().filter(|member| member.is_voter());
        let total = voters.clone().count();
        let lost = voters.clone().filter(|member| self.has_lost_disk(member)).count();
        let is_quarantined =
            |member: &&ReplicaInfo| self.own_report(member).is_some_and(|it| it.view.state == "quarantined");
        // A voter that is down may have more entries, or may have been recovered already.
        let is_known = |member: &ReplicaInfo| self.has_lost_disk(member) || self.own_report(member).is_some();
        let cause = if self.has_quorum() || !voters.clone().all(is_known) {
            return None;
        } else if total - lost <= total / 2 {
            format!("{lost} of {total} voters have lost their disks, so there can be no quorum")
        } else if lost + voters.filter(is_quarantined).count() >= total {
            "every remaining voter is quarantined, so none can be rebuilt".to_owned()
        } else {
            return None;
        };
        let votes =
            |it: &Seen<'_>| it.view.replicas.iter().any(|member| member.id == it.view.replica && member.is_voter());
        let survivors = self.seen.iter().filter(|it| self.is_in_cluster(it));
        let best = survivors.max_by_key(|it| (it.view.state != "quarantined", it.view.last, votes(it)))?;
        let hint =
            "if the other disks can be brought back, do that instead; otherwise writes that only they had are lost";
        let next = vec![STOP.to_owned(), best.d3bd("recover"), START.to_owned()];
        Some(Problem { next, ..Problem::new(cause, "").on(best.endpoint).hint(hint) })
    }

    /// Returns the problems that a replica reports about itself.
    fn replica(&self, replica: Seen<'_>) -> Vec<Problem> {
        let Seen { endpoint, view, .. } = replica;
        let name = replica.name();
        let why = replica.why_unready();
        let rejoin = |cause: String, hint: &str| {
            let seed = self
                .main
                .filter(|_| !self.is_in_cluster(&replica))
                .map(|main| &main.view.peer)
                .or(view.claimed_by.as_ref());
            let command = replica.d3bd(&seed.map_or_else(|| "rejoin".to_owned(), |seed| format!("rejoin {seed}")));
            // The command checks for a quorum itself, which this client may not see.
            let may_work = self.has_quorum() || self.main.is_none_or(|main| main.endpoint == endpoint);
            let problem = if may_work { Problem::new(cause, command).on(endpoint) } else { Problem::new(cause, WAIT) };
            vec![problem.hint(hint)]
        };
        match view.state.as_str() {
            "evicted" => {
                let hint =
                    "once the others have a quorum, d3bd rejoin moves its data aside, and it joins as a new replica";
                return rejoin(format!("{name} at {endpoint} is evicted: {why}"), hint);
            }
            "forming" => {
                let problem = Problem::new(format!("{name} has not joined: {why}"), WAIT);
                return vec![Problem { hint: replica.unready.and_then(|error| error.hint.clone()), ..problem }];
            }
            _ if !self.is_in_cluster(&replica) => {
                let cause = format!("{name} at {endpoint} belongs to a different cluster, {}", view.cluster);
                if replica.unready.is_none() || !is_replaced(self.seen, &replica) {
                    return vec![Problem::new(cause, READ_MANUAL).hint("decide which to keep; see TWO CLUSTERS")];
                }
                return rejoin(cause, "d3bd rejoin moves its data aside, and it joins as a new replica");
            }
            _ => {}
        }
        let mut problems = Vec::new();
        if let Some(cause) = &view.snapshot_problem {
            problems.push(Problem::new(format!("{name} cannot fetch a snapshot: {cause}"), READ_LOG).on(endpoint));
        }
        if let Some(progress) = view.catching_up {
            problems.push(Problem::new(format!("{name} {progress}"), WAIT));
        } else if view.state == "quarantined" {
            problems.push(Problem::new(format!("{name}: {why}"), replica.d3bctl("cluster rebuild", &[])));
        } else if replica.unready.is_some() {
            problems.push(Problem::new(format!("{name} is not ready: {why}"), WAIT));
        }
        // A replica that is down is reported as such.
        for member in view.replicas.iter().filter(|member| self.own_report(member).is_some_and(Seen::is_member)) {
            let Some(link) = &member.link else { continue };
            let problem = Problem::new(&link.problem, READ_LOG).on(endpoint).hint(&link.hint);
            problems.push(problem.warning_if(member.is_reader()));
        }
        problems.extend(self.data(replica));
        problems.extend(settings(replica));
        problems
    }

    /// Returns a replica's problems with databases, media files and backups.
    fn data(&self, replica @ Seen { endpoint, view, .. }: Seen<'_>) -> Vec<Problem> {
        let name = replica.name();
        let mut problems = Vec::new();
        let voters = view.replicas.iter().filter(|member| member.is_voter()).count();
        let is_failing = view.replicas.iter().any(|member| !member.failed.is_empty());
        for database in view.corrupt.iter().take(LISTED_MAX) {
            let lacks_it = |member: &ReplicaInfo| {
                let its =
                    self.own_report(member).and_then(|it| it.view.corrupt.iter().find(|other| other.id == database.id));
                its.is_some_and(|its| its.needs_copy)
            };
            let db = database.name.as_ref().unwrap_or(&database.id);
            problems.push(if view.replicas.iter().all(lacks_it) && !is_failing && database.name.is_some() {
                let cause = format!("database {db} is out of service on every replica: {}", database.problem);
                Problem::new(cause, replica.d3bctl("delete", &[db])).hint(
                    "first read DATABASE CORRUPTION in d3b-recovery(7), to save what is left and restore a backup",
                )
            } else {
                let cause = format!("database {db} is out of service on {name}: {}", database.problem);
                Problem::new(cause, WAIT).hint("it is repaired from a replica that has an intact copy")
            });
        }
        for divergence in view.divergent.iter().take(LISTED_MAX) {
            let hint = "a majority that agrees repairs it; otherwise see d3b-recovery(7)";
            let cause = format!("database {} differs between {name} and replica {}", divergence.id, divergence.replica);
            problems.push(Problem::new(cause, if voters > 2 { WAIT } else { READ_MANUAL }).hint(hint));
        }
        for LostMedia { db, file } in &view.lost_media {
            let cause = format!("no replica has media file {file:?} of database {db}, so backups are incomplete");
            let command = replica.d3bctl("media delete", &[db, file]);
            problems.push(Problem::new(cause, command).hint("or upload it again"));
        }
        if let Some(backup) = view.backup.as_ref().filter(|backup| backup.is_late()) {
            problems.push(Problem::new(backup.to_string(), "d3bctl backup check"));
        }
        if let Some(cause) = &view.backup_problem {
            problems.push(Problem::new(format!("{name} cannot take a backup: {cause}"), "df -h").on(endpoint));
        }
        if let Some(cause) = &view.media_problem {
            problems.push(Problem::new(format!("{name} cannot use the media bucket: {cause}"), READ_LOG).on(endpoint));
        }
        if let Some(sinks) = view.sinks.as_ref().filter(|sinks| sinks.failing + sinks.paused > 0) {
            problems.push(Problem::new(sinks.to_string(), "d3bctl sink list").warning_if(true));
        }
        problems
    }

    /// Returns the problems that the others know about a member.
    fn member(&self, main: Seen<'_>, member: &ReplicaInfo) -> Vec<Problem> {
        let ReplicaInfo { id, peer, .. } = member;
        let name = format!("replica {id}");
        let host = member.http.as_ref().unwrap_or(peer);
        let is_reported = self.own_report(member).is_some()
            || self.has_lost_disk(member)
            || self.reports.iter().any(|report| Some(&report.endpoint) == member.http.as_ref());
        let has_successor =
            main.view.replicas.iter().any(|other| other.id != *id && other.peer == *peer && other.reachable);
        let mut problems = Vec::new();
        if !member.reachable && !is_reported && !has_successor {
            let cause = member
                .link
                .as_ref()
                .map_or_else(|| format!("{name} at {peer} is unreachable"), |it| it.problem.clone());
            let hint = if self.has_quorum() {
                format!("if it is permanently lost, run {} {id}", main.d3bctl("cluster remove", &[]))
            } else {
                "if a majority of the disks is permanently lost, see PERMANENT QUORUM LOSS in d3b-recovery(7)"
                    .to_owned()
            };
            problems.push(Problem::new(cause, START).on(host).hint(hint));
        } else if !member.reachable {
            // Otherwise the replica at its address is reported.
            if member.disk_lost {
                let hint =
                    "once there is a quorum, an empty replica joins automatically, and any other after d3bd rejoin";
                problems.push(Problem::new(format!("{name} at {peer} has lost its disk"), WAIT).hint(hint));
            } else if has_successor || self.own_report(member).is_some() {
                problems.push(Problem::new(format!("{name} at {peer} takes no part in the cluster"), WAIT));
            }
        } else if !member.is_voter() && !member.is_reader() {
            problems.push(Problem::new(format!("{name} is catching up, and does not vote yet"), WAIT));
        } else if let Some(lag) = member.lag.filter(|lag| *lag > LAG_MAX) {
            problems.push(Problem::new(format!("{name} is {lag} entries behind"), WAIT));
        }
        if !member.reachable {
            return problems.into_iter().map(|problem| problem.warning_if(member.is_reader())).collect();
        }
        if member.disk_full {
            let hint = "free space outside the data directory, enlarge the volume, or delete a database";
            problems.push(Problem::new(format!("the disk of {name} is full"), "df -h").on(host).hint(hint));
        }
        for slot in member.stalled.iter().chain(&member.failed).take(LISTED_MAX) {
            let is_stuck = |other: &&ReplicaInfo| other.stalled == Some(*slot) || other.failed.contains(slot);
            problems.push(
                if main.view.replicas.iter().filter(|it| it.reachable || !it.is_reader()).all(|it| is_stuck(&it)) {
                    Problem::new(
                        format!("no replica can apply slot {slot}"),
                        main.d3bctl("log void", &[&slot.to_string()]),
                    )
                    .hint(format!(
                        "that rejects the entry, which d3bctl log show {slot} prints; the replicas' logs have the cause"
                    ))
                } else {
                    Problem::new(format!("{name} cannot apply slot {slot}"), WAIT)
                        .hint("it copies the result from another replica")
                },
            );
        }
        if member.out_of_service && self.own_report(member).is_none() {
            problems.push(Problem::new(format!("databases are out of service on {name}"), WAIT));
        }
        let mut problems: Vec<_> = problems.into_iter().map(|it| it.warning_if(member.is_reader())).collect();
        if !is_reported {
            let cause = format!("{name} was only checked through its peers, because it does not respond at {host}");
            problems.push(Problem::new(cause, "d3bctl status").on(host).warning_if(true));
        }
        if member.relays {
            let cause = format!("{name} relays requests until its SQLite version is active and verified");
            problems.push(Problem::new(cause, "d3bctl cluster status").warning_if(true));
        }
        problems
    }
}

/// Maximum number of problems of one kind that are listed per replica.
const LISTED_MAX: usize = 10;

/// Returns the differences between a replica's cluster and what was configured.
fn settings(replica @ Seen { endpoint, view, .. }: Seen<'_>) -> Vec<Problem> {
    let name = replica.name();
    let mut problems = Vec::new();
    let voters = view.replicas.iter().filter(|member| member.is_voter()).count();
    let wanted = view.vacancies.len() + 1;
    if voters < wanted {
        let cause = format!("the cluster has {voters} of the {wanted} voters that it had before d3bd recover");
        let vacant = view.vacancies.iter().find(|it| view.replicas.iter().all(|member| member.peer != it.peer));
        problems.push(vacant.map_or_else(
            || Problem::new(&cause, WAIT),
            |vacant| {
                let id = vacant.id;
                Problem::new(&cause, START).on(&vacant.peer).hint(format!(
                    "a replica with an empty disk joins automatically; to do without it, run d3bctl -e {endpoint} cluster remove {id}"
                ))
            },
        ));
    }
    if let Some(seed) = &view.claimed_by {
        let cause = format!("the replica at {seed} expects a member of a different cluster at the address of {name}");
        problems.push(Problem::new(cause, READ_MANUAL).hint("see TWO CLUSTERS"));
    }
    if view.lacks_seeds {
        let others: Vec<&str> = view.replicas.iter().map(|member| member.peer.as_str()).collect();
        let cause = format!(
            "{name} has no peer.join, so after losing its disk it only finds the cluster while another member runs"
        );
        let problem = Problem::new(cause, "sudoedit /etc/d3b/d3b.toml").on(endpoint);
        problems.push(problem.hint(format!("set peer.join to {}", others.join(","))).warning_if(true));
    }
    problems
}
