//! Turns what the replicas report into problems, each with its cause and the next command. Does no I/O.

use std::collections::BTreeSet;

use d3b::api::{ClusterInfo, LostMedia, OutOfServiceDatabase, ReplicaInfo, Vacancy};
use d3b::client::shell_quoted;
use d3b::{ApiError, Code, ReplicaId};
use serde::Serialize;

const START: &str = "sudo systemctl start d3bd";
const STOP: &str = "sudo systemctl stop d3bd";
const INIT: &str = "sudo -u d3b d3bd init";
const EDIT_SETTINGS: &str = "sudoedit /etc/d3b/d3b.toml";
const READ_LOG: &str = "sudo journalctl -u d3bd -n 50 --no-pager";
const READ_MANUAL: &str = "man d3b-recovery";
const STATUS: &str = "d3bctl status";
const WAIT: &str = "d3bctl wait --for healthy";
const REJOIN_EFFECT: &str = "d3bd rejoin moves its data aside, and it joins as a new replica";
const CHOOSE_CLUSTER: &str = "decide which cluster to keep; see TWO CLUSTERS";
const FREE_SPACE: &str = "free space outside the data directory, move its removed-TIME directories to another disk, enlarge \
                          the volume, or delete a database";

/// A voter that is more entries behind than this could not take over soon.
const LAG_MAX: u64 = 10_000;
/// Maximum number of problems of one kind that are listed per replica.
const LISTED_MAX: usize = 10;

/// What one replica has reported.
#[derive(Debug)]
pub(super) struct Report {
    /// Its HTTP URL.
    pub endpoint: String,
    /// Whether the user has named it.
    pub is_listed: bool,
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

    fn other_cluster(peer: &str) -> Problem {
        let cause = format!("a different cluster is running at {peer}, where this one expects a member");
        Problem::new(cause, READ_MANUAL).hint(CHOOSE_CLUSTER)
    }

    fn no_space(cause: String, host: &str) -> Problem {
        Problem::new(cause, "df -h").on(host).hint(FREE_SPACE)
    }

    fn read_log(cause: impl Into<String>, host: &str) -> Problem {
        Problem::new(cause, READ_LOG).on(host)
    }

    fn then(mut self, next: impl Into<String>) -> Problem {
        self.next.push(next.into());
        self
    }

    fn on(self, host: &str) -> Problem {
        Problem { on: Some(host.to_owned()), ..self }
    }

    fn hint(self, hint: impl Into<String>) -> Problem {
        Problem { hint: Some(hint.into()), ..self }
    }

    fn warning_if(self, warning: bool) -> Problem {
        Problem { warning: self.warning || warning, ..self }
    }

    /// Orders problems so that a command that changes something comes before waiting for its effect.
    fn rank(&self) -> usize {
        [WAIT, READ_LOG, READ_MANUAL].iter().position(|it| *it == self.next[0]).map_or(0, |at| at + 1)
    }
}

/// A replica that has responded.
#[derive(Clone, Copy)]
struct Seen<'r> {
    endpoint: &'r str,
    is_listed: bool,
    view: &'r ClusterInfo,
    unready: Option<&'r ApiError>,
}

impl Seen<'_> {
    fn is_member(&self) -> bool {
        matches!(self.view.state.as_str(), "follower" | "candidate" | "leader")
    }

    /// Whether it has formed a cluster of its own, which gives way once the one that claims its address has a quorum.
    fn is_stray(&self) -> bool {
        self.view.claimed_by.is_some() && self.view.epoch == 0 && self.view.replicas.len() == 1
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
        format!("sudo -u d3b d3bd {arguments} --data-dir {}", shell_quoted(directory))
    }

    /// Returns a `d3bctl` command that cannot reach another cluster.
    fn d3bctl(&self, command: &str, operands: &[&str]) -> String {
        let separator = if operands.iter().any(|operand| operand.starts_with('-')) { " --" } else { "" };
        let operands: String = operands.iter().map(|operand| format!(" {}", shell_quoted(operand))).collect();
        format!("d3bctl -e {} {command}{separator}{operands}", shell_quoted(self.endpoint))
    }

    fn why_unready(&self) -> &str {
        self.unready.map_or("", |error| &error.detail)
    }
}

/// Returns the problems, most urgent first. The cluster is healthy if all are warnings.
pub(super) fn diagnose(reports: &[Report]) -> Vec<Problem> {
    let seen = reports.iter().filter_map(|Report { endpoint, is_listed, view, unready }| {
        Some(Seen { endpoint, is_listed: *is_listed, view: view.as_ref().ok()?, unready: unready.as_ref() })
    });
    let seen: Vec<Seen<'_>> = seen.collect();
    let candidates = seen.iter().filter(|it| !it.view.cluster.is_empty() && !it.view.replicas.is_empty());
    let trust = |it: &&Seen<'_>| (!it.is_stray(), it.unready.is_none(), it.is_member(), it.view.epoch, it.view.last);
    let main = candidates.filter(|it| !is_replaced(&seen, it)).max_by_key(trust).copied();
    let diagnosis = Diagnosis { reports, seen: &seen, main };
    if let Some(problem) = diagnosis.successor() {
        return vec![problem];
    }
    let mut problems: Vec<Problem> = reports.iter().filter_map(|report| diagnosis.unseen(report)).collect();
    let quorum = diagnosis.quorum();
    problems.extend(quorum.clone());
    problems.extend(seen.iter().flat_map(|replica| diagnosis.replica(*replica)));
    if let Some(main) = main {
        problems.extend(main.view.replicas.iter().flat_map(|member| diagnosis.member(main, member)));
    }
    let mut causes = BTreeSet::new();
    // Waiting cannot bring back a quorum that is permanently lost.
    problems.sort_by_key(|it| (it.warning, quorum.is_some() && it.next == [WAIT], it.rank()));
    problems.retain(|problem| causes.insert(problem.cause.clone()));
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

    /// Returns the replicas that belong to the cluster of `main`.
    fn insiders(&self) -> impl Iterator<Item = &Seen<'_>> {
        self.seen.iter().filter(|it| self.is_in_cluster(it))
    }

    /// Returns whether a second cluster has a quorum. Only the operator may give up one of its members.
    fn has_other_working_cluster(&self) -> bool {
        self.seen
            .iter()
            .any(|it| if self.is_in_cluster(it) { !it.view.other_cluster_at.is_empty() } else { it.unready.is_none() })
    }

    /// Refers to the cluster that has replaced this one. Bringing back this one's quorum would leave two that accept writes.
    fn successor(&self) -> Option<Problem> {
        let main = self.main.filter(|_| !self.has_quorum())?;
        // Anywhere else, it may be a copy that was recovered as a test.
        let is_in_place = |peer: &&String| main.view.replicas.iter().any(|it| it.peer == **peer && !it.reachable);
        let peer = self.insiders().find_map(|it| it.view.replaced_by.as_ref().filter(is_in_place))?;
        let cause = format!("d3bd recover has replaced this cluster with the one at {peer}");
        let hint =
            "include that replica in the endpoints, and start no other old member; see TWO CLUSTERS in d3b-recovery(7)";
        Some(Problem::new(cause, STATUS).on(peer).hint(hint))
    }

    /// Returns the report of a member.
    fn own_report(&self, member: &ReplicaInfo) -> Option<&Seen<'_>> {
        // The others are copies.
        self.insiders().filter(|it| it.view.replica == member.id).min_by_key(|it| it.unready.is_some())
    }

    /// Returns what to do about a member whose host does not come back.
    fn if_lost(&self, main: Seen<'_>, member: &ReplicaInfo) -> String {
        if self.has_quorum() {
            format!("if it is permanently lost, run {} {}", main.d3bctl("cluster remove", &[]), member.id)
        } else {
            "if a majority of the disks is permanently lost, see PERMANENT QUORUM LOSS in d3b-recovery(7)".to_owned()
        }
    }

    /// Returns the problem of an endpoint that has not sent its view.
    fn unseen(&self, Report { endpoint, view, unready, .. }: &Report) -> Option<Problem> {
        let cause = view.as_ref().err()?;
        if let Some(ApiError { code, detail, hint, .. }) = unready {
            let cause = format!("{endpoint} is not ready: {}", if *code == Code::NotReady { detail } else { cause });
            // A replica with an empty disk has no accounts, so it reports nothing more to remote clients.
            return Some(match self.main {
                None if *code != Code::NotReady => Problem::read_log(cause, endpoint)
                    .hint("if no replica has an intact catalogue, see RESTORE FROM A BACKUP in d3b-recovery(7)"),
                _ => Problem { hint: hint.clone(), ..Problem::new(cause, WAIT) },
            });
        }
        Some(self.silent(endpoint, cause))
    }

    /// Returns the problem of an endpoint that does not respond at all.
    fn silent(&self, endpoint: &str, cause: &str) -> Problem {
        const IF_EXITS: &str = "if it exits again, its last log message has the cause and the next command";
        if let Some(main) = self.main
            && let Some(member) = main.view.replicas.iter().find(|it| it.http.as_deref() == Some(endpoint))
        {
            let problem = Problem::new(format!("replica {} at {endpoint} does not respond: {cause}", member.id), START);
            return problem.on(endpoint).hint(format!("{IF_EXITS}; {}", self.if_lost(main, member)));
        }
        let unknown = format!("{endpoint} does not respond: {cause}");
        let is_complete =
            |it: &Seen<'_>| it.view.vacancies.is_empty() && it.view.replicas.iter().all(|member| member.reachable);
        if self.has_quorum() && self.insiders().all(is_complete) {
            let endpoints = self.insiders().map(|it| it.endpoint).collect::<Vec<_>>().join(",");
            Problem::new(unknown, format!("d3bctl -e {} status", shell_quoted(&endpoints)))
                .hint("no member is missing, so correct this endpoint or drop it")
        } else if self.insiders().any(|it| !it.view.vacancies.is_empty()) {
            // It may have old data, or be a new member that restarts. The vacancy or the member has the command.
            Problem::new(unknown, WAIT).hint("start it only with an empty data directory, or after d3bd rejoin")
        } else {
            Problem::new(unknown, START).on(endpoint).hint(IF_EXITS)
        }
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
            let mut empty = self.seen.iter().filter(|it| it.view.state == "forming");
            if let Some(seed) = empty.find_map(|it| it.view.claimed_by.as_ref()) {
                let cause = format!("none of the endpoints belongs to a cluster, but the replica at {seed} does");
                return Some(Problem::new(cause, STATUS).on(seed));
            }
            let first = self.seen.first().filter(|_| self.seen.len() == self.reports.len())?;
            let hint = "if another replica has the data, start that one instead; if all disks are lost, restore a backup afterwards";
            let problem =
                Problem::new("none of the endpoints belongs to a cluster", INIT).on(first.endpoint).hint(hint);
            return self.seen.iter().all(|it| it.view.state == "forming").then_some(problem);
        };
        let voters = main.view.replicas.iter().filter(|member| member.is_voter());
        let total = voters.clone().count();
        let lost = voters.clone().filter(|member| self.has_lost_disk(member)).count();
        let is_quarantined =
            |member: &&ReplicaInfo| self.own_report(member).is_some_and(|it| it.view.state == "quarantined");
        let cause = if self.has_quorum() {
            return None;
        } else if total - lost <= total / 2 {
            format!("{lost} of {total} voters have lost their disks, so there can be no quorum")
        } else if lost + voters.filter(is_quarantined).count() >= total {
            if self.insiders().any(Seen::is_member) {
                let hint = "if the rebuild makes no progress, see PERMANENT QUORUM LOSS";
                return Some(Problem::new("every remaining voter is quarantined", READ_MANUAL).hint(hint));
            }
            "every remaining voter is quarantined, so none can be rebuilt".to_owned()
        } else {
            return None;
        };
        self.recovery(main, cause)
    }

    /// Chooses the replica for `d3bd recover`.
    fn recovery(&self, main: Seen<'_>, cause: String) -> Option<Problem> {
        if self.has_other_working_cluster() {
            let hint = "another cluster runs at a member's address; see TWO CLUSTERS and, to keep this one, PERMANENT QUORUM LOSS";
            return Some(Problem::new(cause, READ_MANUAL).hint(hint));
        }
        let is_unknown = |member: &&ReplicaInfo| !self.has_lost_disk(member) && self.own_report(member).is_none();
        if let Some(ReplicaInfo { id, http, peer, .. }) = main.view.replicas.iter().find(is_unknown) {
            let hint = format!(
                "replica {id} could not be asked, and may have more entries or have been recovered already; if it runs, add it \
                 to the endpoints; if it is lost too, see PERMANENT QUORUM LOSS in d3b-recovery(7)"
            );
            return Some(Problem::new(cause, START).on(http.as_ref().unwrap_or(peer)).hint(hint));
        }
        let survivors = self.insiders();
        let votes =
            |it: &Seen<'_>| it.view.replicas.iter().any(|member| member.id == it.view.replica && member.is_voter());
        let best = survivors.max_by_key(|it| (it.is_member(), it.view.state != "evicted", it.view.last, votes(it)))?;
        let mut hint =
            "if the other disks can be brought back, do that instead; otherwise writes that only they had are lost"
                .to_owned();
        if let Some(Seen { endpoint, view, .. }) = self.longest_log(main).filter(|it| it.view.last > best.view.last) {
            hint += &format!(
                "; the {} replica at {endpoint} has a longer log, see PERMANENT QUORUM LOSS in d3b-recovery(7)",
                view.state
            );
        }
        Some(Problem::new(cause, STOP).then(best.d3bd("recover")).then(START).on(best.endpoint).hint(hint))
    }

    /// Returns the replica that has most of the cluster's log, whatever its state.
    fn longest_log(&self, main: Seen<'_>) -> Option<&Seen<'_>> {
        // A replica that was rolled back does not report its cluster.
        let is_listed = |it: &&Seen<'_>| {
            main.view.replicas.iter().any(|member| (member.id, &member.peer) == (it.view.replica, &it.view.peer))
        };
        let related =
            self.seen.iter().filter(|it| self.is_in_cluster(it) || it.view.cluster.is_empty() && is_listed(it));
        related.max_by_key(|it| it.view.last)
    }

    /// Returns the problem of a process that runs next to the replica whose disk it has copied.
    fn copy(&self, replica @ Seen { endpoint, view, .. }: Seen<'_>) -> Option<Problem> {
        let is_original = |it: &&Seen<'_>| {
            it.unready.is_none()
                && (&it.view.cluster, it.view.replica) == (&view.cluster, view.replica)
                && it.view.peer != view.peer
        };
        let original = self.seen.iter().find(is_original).filter(|_| replica.unready.is_some())?;
        let cause =
            format!("the process at {endpoint} is a copy of {}, which runs at {}", replica.name(), original.endpoint);
        let problem =
            Problem::new(cause, STOP).then(replica.d3bd(&format!("rejoin {}", original.view.peer))).then(START);
        Some(problem.on(endpoint).hint("that makes it a new replica; if you do not need one, only stop it"))
    }

    /// Returns the problem of a replica that is no working member of the cluster.
    fn outsider(&self, replica @ Seen { endpoint, view, .. }: Seen<'_>) -> Option<Problem> {
        let name = replica.name();
        let why = replica.why_unready();
        let rejoin = |cause: String, hint: &str| {
            let other_cluster = self.main.filter(|_| !self.is_in_cluster(&replica));
            let seed = other_cluster.map(|main| &main.view.peer).or(view.claimed_by.as_ref());
            let command = replica.d3bd(&seed.map_or_else(|| "rejoin".to_owned(), |seed| format!("rejoin {seed}")));
            // The command checks for a quorum itself, which this client may not see.
            let may_work = self.has_quorum() || self.main.is_none_or(|main| main.endpoint == endpoint);
            let problem = if may_work { Problem::new(cause, command).on(endpoint) } else { Problem::new(cause, WAIT) };
            problem.hint(hint)
        };
        let is_unwanted = |main: Seen<'_>| {
            main.view.replicas.iter().all(|member| member.id != view.replica && member.peer != view.peer)
                && main.view.vacancies.is_empty()
        };
        Some(match view.state.as_str() {
            "evicted" if self.is_in_cluster(&replica) && self.has_quorum() && self.main.is_some_and(is_unwanted) => {
                let hint = format!("drop it from the endpoints too; to add it again, run {}", replica.d3bd("rejoin"));
                Problem::new(format!("{name} at {endpoint} was removed from the cluster"), STOP).on(endpoint).hint(hint)
            }
            "evicted" => {
                let hint = format!(
                    "once the others have a quorum, {REJOIN_EFFECT}; if no other disk has survived, see EVICTED REPLICA in d3b-recovery(7)"
                );
                rejoin(format!("{name} at {endpoint} is evicted: {why}"), &hint)
            }
            "forming" => {
                let problem = Problem::new(format!("{name} has not joined: {why}"), WAIT);
                Problem { hint: replica.unready.and_then(|error| error.hint.clone()), ..problem }
            }
            _ if self.is_in_cluster(&replica) => return None,
            _ => {
                let cause = format!("{name} at {endpoint} belongs to a different cluster, {}", view.cluster);
                if is_replaced(self.seen, &replica) && !self.has_other_working_cluster() {
                    rejoin(cause, REJOIN_EFFECT)
                } else {
                    Problem::new(cause, READ_MANUAL).hint(CHOOSE_CLUSTER)
                }
            }
        })
    }

    /// Returns the problems that a replica reports about itself.
    fn replica(&self, replica @ Seen { endpoint, view, .. }: Seen<'_>) -> Vec<Problem> {
        if let Some(problem) = self.copy(replica).or_else(|| self.outsider(replica)) {
            return vec![problem];
        }
        let name = replica.name();
        let why = replica.why_unready();
        let mut problems = Vec::new();
        if let Some(problem) = &view.snapshot_problem {
            let cause = format!("{name} cannot fetch a snapshot: {}", problem.cause);
            problems.push(match problem.insufficient_space {
                true => Problem::no_space(cause, endpoint),
                false => Problem::read_log(cause, endpoint)
                    .hint(format!("if its disk or the sender's is full, {FREE_SPACE}")),
            });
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
            let problem = Problem::read_log(&link.problem, endpoint).hint(&link.hint);
            problems.push(problem.warning_if(member.is_reader()));
        }
        problems.extend(self.data(replica));
        problems.extend(self.settings(replica));
        // The voters report what concerns the whole cluster.
        let is_optional = !replica.is_listed && view.replicas.iter().any(|it| it.id == view.replica && it.is_reader());
        problems.into_iter().map(|problem| problem.warning_if(is_optional)).collect()
    }

    fn out_of_service(&self, replica: Seen<'_>, database: &OutOfServiceDatabase) -> Problem {
        let Seen { endpoint, view, .. } = replica;
        let db = database.name.as_ref().unwrap_or(&database.id);
        let cause = format!("database {db} is out of service on {}: {}", replica.name(), database.problem);
        if database.insufficient_space {
            return Problem::no_space(format!("{cause}; its disk has no space for a copy"), endpoint)
                .hint(format!("{FREE_SPACE}; the repair is retried within five minutes"));
        }
        if database.local_fault {
            return Problem::read_log(cause, endpoint)
                .hint("once the cause is fixed, it returns to service automatically");
        }
        let may_have_it = |member: &ReplicaInfo| match self.own_report(member) {
            Some(its) => !its.view.out_of_service.iter().any(|other| other.id == database.id && other.needs_copy),
            None => member.reachable && !member.out_of_service,
        };
        if view.replicas.iter().any(|member| may_have_it(member) || !member.failed.is_empty()) {
            return Problem::new(cause, WAIT).hint("it is retried, or repaired from a replica that has an intact copy");
        }
        if let Some(ReplicaInfo { id, .. }) = view.replicas.iter().find(|member| self.own_report(member).is_none()) {
            let hint = format!("no intact copy is known, but replica {id} could not be asked; see DATABASE CORRUPTION");
            return Problem::new(cause, READ_MANUAL).hint(hint);
        }
        let cause = format!("database {db} is out of service on every replica: {}", database.problem);
        let next = database.name.as_ref().map_or_else(|| READ_MANUAL.to_owned(), |db| replica.d3bctl("delete", &[db]));
        Problem::new(cause, next)
            .hint("first read DATABASE CORRUPTION in d3b-recovery(7), to save what is left and restore a backup")
    }

    /// Returns a replica's problems with databases, media files and backups.
    fn data(&self, replica @ Seen { endpoint, view, .. }: Seen<'_>) -> Vec<Problem> {
        let name = replica.name();
        let mut problems = Vec::new();
        let voters = view.replicas.iter().filter(|member| member.is_voter()).count();
        problems
            .extend(view.out_of_service.iter().take(LISTED_MAX).map(|database| self.out_of_service(replica, database)));
        for divergence in view.divergent.iter().take(LISTED_MAX) {
            let hint = "a majority that agrees repairs it; otherwise see d3b-recovery(7)";
            let cause = format!("database {} differs between {name} and replica {}", divergence.id, divergence.replica);
            problems.push(Problem::new(cause, if voters > 2 { WAIT } else { READ_MANUAL }).hint(hint));
        }
        problems.extend(self.lost_media(replica));
        // A replica that is not ready may not have heard of the leader's uploads.
        if let Some(backup) = view.backup.as_ref().filter(|backup| backup.is_late() && replica.unready.is_none()) {
            problems.push(Problem::new(backup.to_string(), "d3bctl backup check"));
        }
        if let Some(cause) = &view.backup_problem {
            problems.push(Problem::no_space(format!("{name} cannot take a backup: {cause}"), endpoint));
        }
        if let Some(cause) = &view.media_problem {
            problems.push(Problem::read_log(format!("{name} cannot use the media bucket: {cause}"), endpoint));
        }
        if let Some(sinks) = view.sinks.as_ref().filter(|sinks| sinks.failing + sinks.paused > 0) {
            problems.push(Problem::new(sinks.to_string(), "d3bctl sink list").warning_if(true));
        }
        problems
    }

    fn lost_media(&self, replica @ Seen { endpoint, view, .. }: Seen<'_>) -> Vec<Problem> {
        let may_be_in_bucket = !view.has_media_bucket && self.insiders().any(|it| it.view.has_media_bucket);
        let problem = |lost: &Option<LostMedia>| match lost {
            _ if may_be_in_bucket => {
                let cause = format!("{} cannot find some media files, and has no media.url", replica.name());
                Problem::new(cause, EDIT_SETTINGS)
                    .on(endpoint)
                    .hint("give it the [media] settings of the others, and restart it")
            }
            _ if view.media_problem.is_some() => {
                let cause = format!("{} cannot find some media files, which may be in the bucket", replica.name());
                Problem::read_log(cause, endpoint)
            }
            None => Problem::new("no replica has some media files, so backups are incomplete", STATUS)
                .hint("run it as an admin to see their names"),
            Some(LostMedia { db, file }) => {
                let cause = format!("no replica has media file {file:?} of database {db}, so backups are incomplete");
                Problem::new(cause, replica.d3bctl("media delete", &[db, file]))
                    .hint("or upload it again; if the cluster has used a media bucket, check media.url first")
            }
        };
        view.lost_media.iter().map(problem).collect()
    }

    /// Returns the problems that the others know about a member.
    fn member(&self, main: Seen<'_>, member: &ReplicaInfo) -> Vec<Problem> {
        let name = format!("replica {}", member.id);
        let host = member.http.as_ref().unwrap_or(&member.peer);
        let is_reported = self.own_report(member).is_some()
            || self.has_lost_disk(member)
            || self.reports.iter().any(|report| Some(&report.endpoint) == member.http.as_ref());
        if !member.reachable {
            return Vec::from_iter(self.absence(main, member, is_reported).map(|it| it.warning_if(member.is_reader())));
        }
        let mut problems = Vec::new();
        if !member.is_voter() && !member.is_reader() {
            problems.push(Problem::new(format!("{name} is catching up, and does not vote yet"), WAIT));
        } else if let Some(lag) = member.lag.filter(|lag| *lag > LAG_MAX) {
            problems.push(Problem::new(format!("{name} is {lag} entries behind"), WAIT));
        }
        if member.disk_full {
            problems.push(Problem::no_space(format!("the disk of {name} is full"), host));
        }
        let slots = member.stalled.iter().chain(&member.failed).take(LISTED_MAX);
        problems.extend(slots.map(|slot| self.failed_entry(main, &name, *slot)));
        if member.out_of_service && self.own_report(member).is_none() {
            problems.push(Problem::new(format!("databases are out of service on {name}"), WAIT));
        }
        if !is_reported {
            let cause = format!("{name} was only checked through its peers, because it does not respond at {host}");
            problems.push(Problem::new(cause, STATUS).on(host).warning_if(true));
        }
        if member.relays {
            let cause = format!("{name} relays requests until its SQLite version is active and verified");
            problems.push(Problem::new(cause, "d3bctl cluster status").warning_if(true));
        }
        problems.into_iter().map(|problem| problem.warning_if(member.is_reader())).collect()
    }

    /// Returns the problem of an unreachable member. `is_reported` says whether the process at its address has one of its own.
    fn absence(&self, main: Seen<'_>, member: &ReplicaInfo, is_reported: bool) -> Option<Problem> {
        let ReplicaInfo { id, peer, http, link, .. } = member;
        let name = format!("replica {id} at {peer}");
        let successor =
            main.view.replicas.iter().find(|other| other.id != *id && other.peer == *peer && other.reachable);
        let has_successor = successor.is_some();
        let host = http.as_ref().unwrap_or(peer);
        // Its accounts may be too old for this client. If it is silent instead, it may be restarting after a rejoin.
        let refuses_client = self.seen.iter().all(|it| it.view.peer != *peer)
            && self.reports.iter().all(|it| it.endpoint != *host || it.unready.is_some());
        if main.view.other_cluster_at.contains(peer) {
            Some(Problem::other_cluster(peer))
        } else if !is_reported && !has_successor {
            let cause = link.as_ref().map_or_else(|| format!("{name} is unreachable"), |it| it.problem.clone());
            Some(Problem::new(cause, START).on(host).hint(self.if_lost(main, member)))
        } else if member.evicted && refuses_client && !has_successor && self.has_quorum() {
            let rejoin = main.d3bd(&format!("rejoin {}", main.view.peer));
            let hint = format!("--data-dir must be its own directory; {REJOIN_EFFECT}");
            Some(Problem::new(format!("{name} is evicted"), rejoin).on(host).hint(hint))
        } else if !member.is_reader() && successor.is_some_and(ReplicaInfo::is_reader) {
            let cause = format!("{name} is a {}, so the read replica at its address does not replace it", member.role);
            let hint = "that leaves one voter fewer; to restore the fault tolerance, remove --reader from the settings there, stop the replica, run d3bd rejoin, and start it";
            Some(Problem::new(cause, main.d3bctl("cluster remove", &[&id.to_string()])).hint(hint))
        } else if member.disk_lost {
            let hint = "once there is a quorum, an empty replica joins automatically, and any other after d3bd rejoin";
            Some(Problem::new(format!("{name} has lost its disk"), WAIT).hint(hint))
        } else {
            let is_idle = has_successor || self.own_report(member).is_some();
            is_idle.then(|| Problem::new(format!("{name} takes no part in the cluster"), WAIT))
        }
    }

    /// Returns the problem of an entry that the replica `name` cannot apply.
    fn failed_entry(&self, main: Seen<'_>, name: &str, slot: u64) -> Problem {
        let is_stuck = |member: &ReplicaInfo| member.stalled == Some(slot) || member.failed.contains(&slot);
        if !main.view.replicas.iter().filter(|it| it.reachable || !it.is_reader()).all(is_stuck) {
            return Problem::new(format!("{name} cannot apply slot {slot}"), WAIT)
                .hint("it copies the result from another replica");
        }
        let cause = format!("no replica can apply slot {slot}");
        let void = main.d3bctl("log void", &[&slot.to_string()]);
        let effect = format!("rejects the entry, which d3bctl log show {slot} prints, even if it was acknowledged");
        match self.seen.iter().find(|it| it.view.out_of_service.iter().any(|database| database.local_fault)) {
            Some(faulty) => {
                Problem::read_log(cause, faulty.endpoint).hint(format!("fix the cause if you can; {void} {effect}"))
            }
            None => Problem::new(cause, void).hint(format!("that {effect}; the replicas' logs have the cause")),
        }
    }

    /// Returns the differences between a replica's cluster and what was configured.
    fn settings(&self, replica @ Seen { endpoint, view, .. }: Seen<'_>) -> Vec<Problem> {
        let name = replica.name();
        let mut problems = Vec::new();
        let voters = view.replicas.iter().filter(|member| member.is_voter()).count();
        let wanted = view.vacancies.len() + 1;
        if voters < wanted {
            let cause = format!("the cluster has {voters} of the {wanted} voters that it had before d3bd recover");
            // A process that responds at the address has a problem of its own.
            let is_taken = |peer: &String| {
                view.replicas.iter().any(|it| it.peer == *peer) || self.seen.iter().any(|it| it.view.peer == *peer)
            };
            problems.push(match view.vacancies.iter().find(|it| !is_taken(&it.peer)) {
                // A majority of the old disks would continue the old cluster. If they have, the operator must choose.
                _ if self.has_other_working_cluster() => Problem::new(cause, READ_MANUAL).hint(CHOOSE_CLUSTER),
                Some(Vacancy { id, peer }) if replica.unready.is_none() => {
                    let remove = replica.d3bctl("cluster remove", &[&id.to_string()]);
                    Problem::new(cause, replica.d3bd(&format!("rejoin {}", view.peer)))
                        .then(START)
                        .on(peer)
                        .hint(format!("never start it with its old data; to do without it, run {remove}"))
                }
                Some(_) | None => Problem::new(cause, WAIT),
            });
        }
        if let Some(seed) = &view.claimed_by {
            let cause =
                format!("the replica at {seed} expects a member of a different cluster at the address of {name}");
            problems.push(Problem::new(cause, READ_MANUAL).hint("see TWO CLUSTERS"));
        }
        for peer in &view.other_cluster_at {
            let is_optional = view.replicas.iter().any(|member| member.peer == *peer && member.is_reader());
            problems.push(Problem::other_cluster(peer).warning_if(is_optional));
        }
        if view.missing_seeds {
            let others: Vec<&str> = view.replicas.iter().map(|member| member.peer.as_str()).collect();
            let cause = format!(
                "{name} has no peer.join, so after losing its disk it only finds the cluster while another member runs"
            );
            let problem = Problem::new(cause, EDIT_SETTINGS).on(endpoint);
            problems.push(problem.hint(format!("set peer.join to {}", others.join(","))).warning_if(true));
        }
        problems
    }
}

#[cfg(test)]
mod tests;
