//! The `status`, `wait` and `version` commands.

mod diagnosis;

use std::collections::BTreeSet;
use std::time::Duration;

use d3b::api::{ClusterInfo, Version};
use d3b::client::{ClientError, Endpoint, Request};
use d3b::sync::parallel_map;
use d3b::{ApiError, Code, ReplicaId};
use serde::Serialize;

use super::{FAN_OUT, wait_until};
use crate::cli::WaitCondition;
use crate::error::{CliError, Exit, Result, usage};
use crate::output::{Column, Output, cell, columns, json, progress, text};
use crate::session::{Session, print_error};
use diagnosis::{Problem, Report, diagnose};

/// Default timeout for `wait`.
const WAIT_DEFAULT: Duration = Duration::from_secs(60);
/// How long one request of `wait` waits for a slot.
const WAIT_ATTEMPT: Duration = Duration::from_secs(2);

#[derive(Debug, Default, Serialize)]
struct EndpointStatus {
    endpoint: String,
    reachable: bool,
    /// Whether a linearizable read would succeed.
    ready: bool,
    replica: Option<u32>,
    state: Option<String>,
    leader: Option<u32>,
    commit: Option<u64>,
    applied: Option<u64>,
    divergent: bool,
    /// The number of databases that are out of service on this replica.
    out_of_service: usize,
    /// Whether the replica is rejecting writes because its disk is full.
    disk_full: bool,
    /// Continuous backup lag, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    backup_age_ms: Option<u64>,
    /// Why the replica is not ready.
    problem: Option<String>,
    /// Why the replica has refused this client's credentials.
    #[serde(skip)]
    denial: Option<CliError>,
}

const COLUMNS: &[Column<EndpointStatus>] = columns![endpoint, replica, state, leader, commit, applied, ready, problem,];

pub(super) fn status(session: &Session, output: &mut Output) -> Result<()> {
    let health = Health::check(session);
    let is_healthy = health.first_problem().is_none() && health.denial.is_none();
    let document =
        serde_json::json!({ "healthy": is_healthy, "endpoints": health.statuses, "problems": health.problems });
    output.list(&json(&document), COLUMNS, &health.statuses)?;
    health.report()
}

/// The state of the cluster, as far as its replicas report it.
pub(super) struct Health {
    statuses: Vec<EndpointStatus>,
    problems: Vec<Problem>,
    has_no_quorum: bool,
    /// The first refusal of this client's credentials. The diagnosis is incomplete then.
    denial: Option<CliError>,
}

impl Health {
    /// Asks every endpoint, and the other members that they know.
    pub(super) fn check(session: &Session) -> Health {
        let asked = parallel_map(FAN_OUT, session.client.endpoints(), |endpoint| endpoint_status(session, endpoint));
        let (mut statuses, mut reports): (Vec<_>, Vec<_>) = asked.into_iter().unzip();
        let has_no_quorum = reports.iter().filter_map(|it| it.unready.as_ref()).any(|it| it.code == Code::NoQuorum);
        let discovered = discover(session, &reports);
        // A replica that is not ready may have outdated accounts.
        if reports.iter().any(|report| report.view.is_ok() && report.unready.is_none()) {
            let is_unready = |report: &Report| report.unready.as_ref().is_some_and(|it| it.code == Code::NotReady);
            statuses.iter_mut().zip(&reports).filter(|(_, it)| is_unready(it)).for_each(|(it, _)| it.denial = None);
        }
        reports.retain(|report| statuses.iter().all(|it| it.endpoint != report.endpoint || it.denial.is_none()));
        reports.extend(discovered);
        let denial = statuses.iter_mut().find_map(|status| status.denial.take());
        Health { statuses, problems: diagnose(&reports), has_no_quorum, denial }
    }

    fn first_problem(&self) -> Option<&Problem> {
        self.problems.first().filter(|problem| !problem.warning)
    }

    /// Prints the problems.
    ///
    /// # Errors
    ///
    /// Fails unless the cluster is healthy.
    pub(super) fn report(self) -> Result<()> {
        if self.statuses.iter().all(|status| !status.reachable) {
            let hint = "check that d3bd is running, or set other endpoints with -e, D3B_ENDPOINTS or d3bctl context";
            return Err(Exit::Unreachable.with_hint("cannot reach any endpoint", hint));
        }
        for Problem { cause, next, on, hint, warning } in &self.problems {
            print_error(&format!("{}: {cause}", if *warning { "warning" } else { "problem" }));
            let place = on.as_ref().map(|host| format!(", on the host of {host}")).unwrap_or_default();
            print_error(&format!("  next{place}: {}", next.join(" && ")));
            hint.iter().for_each(|hint| print_error(&format!("  hint: {hint}")));
        }
        if let Some(denial) = self.denial {
            return Err(denial);
        }
        match (self.first_problem(), self.statuses.iter().any(|status| status.ready)) {
            (None, _) => Ok(()),
            (Some(_), true) => Err(Exit::Unhealthy.error("the cluster is available, but not healthy")),
            // A replica that is not a voting member says nothing about the others.
            (Some(_), false) if !self.has_no_quorum => Err(Exit::NoQuorum.error("no endpoint is ready")),
            (Some(_), false) => Err(Exit::NoQuorum.error("no endpoint is ready: there is no majority")),
        }
    }
}

/// Asks the members that are known from `reports`, but not among them.
fn discover(session: &Session, reports: &[Report]) -> Vec<Report> {
    let views: Vec<&ClusterInfo> = reports.iter().filter_map(|report| report.view.as_ref().ok()).collect();
    let members = views.iter().flat_map(|view| &view.replicas);
    let others = members.filter(|member| views.iter().all(|view| view.peer != member.peer));
    let urls = others.clone().filter_map(|member| member.http.as_ref());
    let urls: BTreeSet<&String> = urls.filter(|url| reports.iter().all(|it| it.endpoint != **url)).collect();
    let endpoints: Vec<Endpoint> = urls.iter().filter_map(|url| url.parse().ok()).collect();
    let asked = parallel_map(FAN_OUT, &endpoints, |endpoint| endpoint_status(session, endpoint).1);
    // From this client, a URL may lead nowhere, or to an unrelated replica.
    let is_related = |found: &ClusterInfo| {
        views.iter().any(|view| view.cluster == found.cluster) || others.clone().any(|member| member.peer == found.peer)
    };
    let related = asked.into_iter().filter(|report| report.view.as_ref().is_ok_and(is_related));
    related.map(|report| Report { is_listed: false, ..report }).collect()
}

/// Returns whether a replica has refused this client's credentials.
pub(super) fn is_denial(error: &CliError) -> bool {
    error.api_error().is_some_and(|error| matches!(error.code, Code::Unauthorized | Code::Forbidden))
}

/// Returns whether the replica at an endpoint says that it is quarantined.
pub(super) fn is_quarantined(session: &Session, endpoint: &Endpoint) -> bool {
    endpoint_status(session, endpoint).0.state.is_some_and(|state| state == "quarantined")
}

fn endpoint_status(session: &Session, endpoint: &Endpoint) -> (EndpointStatus, Report) {
    let get = |segments: &[&str]| session.only(endpoint).send(&session.quick(Request::get(segments)));
    let report = |view, unready| Report { endpoint: endpoint.to_string(), is_listed: true, view, unready };
    let failed = |error: CliError, unready: Option<ApiError>| {
        let is_rejection = error.api_error().is_some();
        let problem = cause(&error);
        let status =
            EndpointStatus { endpoint: endpoint.to_string(), reachable: is_rejection, ..EndpointStatus::default() };
        // An empty replica refuses remote clients, whatever their credentials.
        let may_be_empty = unready.is_some() && error.api_error().is_some_and(|it| it.code == Code::Forbidden);
        let unready = unready.or_else(|| error.api_error().cloned());
        let denial = (is_denial(&error) && !may_be_empty).then_some(error);
        (EndpointStatus { problem: Some(problem.clone()), denial, ..status }, report(Err(problem), unready))
    };
    // This may wait, for example for an election, so the view is taken afterwards.
    let unready: Option<ApiError> = match get(&["readyz"]) {
        Ok(_) => None,
        Err(error) if error.api_error().is_none() => return failed(error, None),
        Err(error) => error.api_error().cloned(),
    };
    let cluster: ClusterInfo = match get(&["v1", "cluster"]).and_then(|response| Ok(response.json()?)) {
        Ok(cluster) => cluster,
        // The process has ended between the two requests, so its first response is out of date.
        Err(error) if error.api_error().is_none() => return failed(error, None),
        Err(error) => return failed(error, unready),
    };
    let status = EndpointStatus {
        endpoint: endpoint.to_string(),
        reachable: true,
        ready: unready.is_none(),
        replica: Some(cluster.replica).filter(|id| *id != ReplicaId::UNASSIGNED.0),
        state: Some(cluster.state.clone()),
        leader: cluster.leader,
        commit: Some(cluster.commit),
        applied: Some(cluster.applied),
        divergent: !cluster.divergent.is_empty(),
        out_of_service: cluster.out_of_service.len(),
        disk_full: cluster.replicas.iter().any(|replica| replica.id == cluster.replica && replica.disk_full),
        backup_age_ms: cluster.backup.as_ref().map(|backup| backup.age_ms),
        problem: unready.as_ref().map(|error| error.detail.clone()),
        denial: None,
    };
    (status, report(Ok(cluster), unready))
}

/// Describes an error without the endpoint, which has its own column.
fn cause(error: &CliError) -> String {
    match error {
        CliError::Client(ClientError::Unreachable(failures) | ClientError::Timeout(failures)) => {
            failures.iter().map(|failure| failure.cause.as_str()).collect::<Vec<_>>().join("; ")
        }
        other => other.to_string(),
    }
}

pub(super) fn wait(condition: WaitCondition, db: Option<&str>, session: &Session) -> Result<()> {
    let message = match condition {
        WaitCondition::Leader | WaitCondition::Healthy if db.is_some() => {
            return Err(usage("--db requires --for slot=N"));
        }
        WaitCondition::Leader => "waiting for a leader".to_owned(),
        WaitCondition::Healthy => "waiting for a healthy cluster".to_owned(),
        WaitCondition::Slot(slot) => format!("waiting for slot {slot}"),
    };
    let _progress = progress::waiting(&session.settings, message);
    let timeout = session.settings.wait_or(WAIT_DEFAULT);
    let request = match condition {
        WaitCondition::Healthy => {
            return wait_until(timeout, || {
                let mut health = Health::check(session);
                match (health.denial.take(), health.first_problem()) {
                    (Some(denial), _) => Ok(Err(denial)),
                    (None, Some(problem)) => Err(problem.cause.clone()),
                    (None, None) => Ok(Ok(())),
                }
            })?;
        }
        WaitCondition::Leader => session.quick(Request::get(&["readyz"])),
        WaitCondition::Slot(slot) => {
            let read = match db {
                Some(db) => Request::get(&["v1", "db", db]),
                None => Request::get(&["v1", "db"]).parameter("limit", 1),
            };
            read.parameter("level", "at-least").parameter("slot", slot).waiting(timeout.min(WAIT_ATTEMPT), true).once()
        }
    };
    let is_final = |code| matches!(code, Code::BadRequest | Code::SlotCompacted | Code::DatabaseNotFound);
    wait_until(timeout, || match session.send(&request) {
        Err(error) if !error.api_error().is_some_and(|error| is_final(error.code)) => Err(error.to_string()),
        result => Ok(result.map(drop)),
    })?
}

/// Prints the client and server versions. If no server responds, prints only the client's.
pub(super) fn version(session: &Session, output: &mut Output) -> Result<()> {
    const CLIENT_VERSION: &str = env!("CARGO_PKG_VERSION");
    let server: Result<Version> = session.get(&["version"]);
    let mut fields = vec![("d3bctl", text(CLIENT_VERSION))];
    if let Ok(version) = &server {
        fields.push(("d3bd", text(&version.version)));
        fields.push(("sqlite", text(&version.sqlite)));
        fields.push(("execution", cell(version.execution)));
    }
    output.object(&json(&serde_json::json!({ "d3bctl": CLIENT_VERSION, "server": server.as_ref().ok() })), fields)?;
    server.map(|_| ())
}
