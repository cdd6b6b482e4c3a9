//! The `status`, `wait` and `version` commands.

use std::time::Duration;

use d3b::api::{ClusterInfo, Version};
use d3b::client::{ClientError, Endpoint, Request};
use d3b::sync::parallel_map;
use d3b::{Code, ReplicaId};
use serde::Serialize;

use super::{FAN_OUT, all_agree, all_serve, unhealthy, wait_until};
use crate::cli::WaitCondition;
use crate::error::{CliError, Exit, Result, usage};
use crate::output::{Column, Output, cell, columns, json, progress, text};
use crate::session::Session;

/// Default timeout for `wait`.
const WAIT_DEFAULT: Duration = Duration::from_secs(60);
/// How long one request of `wait` waits for a slot.
const WAIT_ATTEMPT: Duration = Duration::from_secs(2);

#[derive(Debug, Default, Serialize)]
pub(super) struct EndpointStatus {
    endpoint: String,
    reachable: bool,
    /// Whether a linearizable read would succeed.
    ready: bool,
    replica: Option<u32>,
    pub(super) state: Option<String>,
    leader: Option<u32>,
    commit: Option<u64>,
    applied: Option<u64>,
    divergent: bool,
    /// The number of corrupt databases on this replica.
    #[serde(rename = "damaged")]
    pub(super) corrupt: usize,
    /// Whether the replica is rejecting writes because its disk is full.
    disk_full: bool,
    /// Continuous backup lag, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    backup_age_ms: Option<u64>,
    /// Why the replica is not ready, or any other problem.
    problem: Option<String>,
    #[serde(skip)]
    has_no_quorum: bool,
    /// The cluster ID, once the cluster has formed.
    #[serde(skip)]
    cluster: Option<String>,
    /// The replica's error response to the status request, for example for missing credentials.
    #[serde(skip)]
    rejection: Option<CliError>,
}

const COLUMNS: &[Column<EndpointStatus>] = columns![endpoint, replica, state, leader, commit, applied, ready, problem,];

pub(super) fn status(session: &Session, output: &mut Output) -> Result<()> {
    let statuses = parallel_map(FAN_OUT, session.client.endpoints(), |endpoint| endpoint_status(session, endpoint));
    let health = health(&statuses);
    let document = json(&serde_json::json!({ "healthy": health.is_ok(), "endpoints": statuses }));
    output.list(&document, COLUMNS, &statuses)?;
    statuses.into_iter().find_map(|status| status.rejection).map_or(health, Err)
}

pub(super) fn endpoint_status(session: &Session, endpoint: &Endpoint) -> EndpointStatus {
    let get = |segments: &[&str]| session.only(endpoint).send(&session.quick(Request::get(segments)));
    let mut status = EndpointStatus { endpoint: endpoint.to_string(), ..EndpointStatus::default() };
    let cluster: ClusterInfo = match get(&["v1", "cluster"]).and_then(|response| Ok(response.json()?)) {
        Ok(cluster) => cluster,
        Err(error) => {
            let is_rejection = error.api_error().is_some();
            let problem = Some(cause(&error));
            let rejection = is_rejection.then_some(error);
            return EndpointStatus { reachable: is_rejection, problem, rejection, ..status };
        }
    };
    status.reachable = true;
    status.cluster = Some(cluster.cluster).filter(|id| !id.is_empty());
    status.replica = Some(cluster.replica).filter(|id| *id != ReplicaId::UNASSIGNED.0);
    status.state = Some(cluster.state);
    status.leader = cluster.leader;
    status.commit = Some(cluster.commit);
    status.applied = Some(cluster.applied);
    status.divergent = !cluster.divergent.is_empty();
    status.corrupt = cluster.corrupt.len();
    status.disk_full = cluster.replicas.iter().any(|replica| replica.id == cluster.replica && replica.disk_full);
    status.backup_age_ms = cluster.backup.as_ref().map(|backup| backup.age_ms);
    let ready = get(&["readyz"]);
    status.ready = ready.is_ok();
    status.has_no_quorum =
        ready.as_ref().is_err_and(|error| error.api_error().is_some_and(|it| it.code == Code::NoQuorum));
    let mut needed = cluster.replicas.iter().filter(|replica| !replica.is_reader());
    let link = needed.find_map(|replica| Some(replica.link.as_ref()?.problem.clone()));
    let sinks = cluster.sinks.filter(|sinks| sinks.failing + sinks.paused > 0).map(|sinks| sinks.to_string());
    status.problem = match (ready, status.corrupt) {
        (Err(_), _) if status.has_no_quorum && link.is_some() => link,
        (Err(error), _) => Some(cause(&error)),
        _ if status.disk_full => Some("the disk is full and writes are rejected; see d3b-recovery(7)".to_owned()),
        (_, 0) if cluster.media_problem.is_some() => {
            cluster.media_problem.map(|it| format!("cannot use the media bucket: {it}"))
        }
        (_, 0) => cluster.backup.filter(|backup| backup.is_late()).map(|backup| backup.to_string()).or(link).or(sinks),
        (_, 1) => Some("a database is corrupt; see d3bctl cluster status".to_owned()),
        (_, several) => Some(format!("{several} databases are corrupt; see d3bctl cluster status")),
    };
    status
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

fn health(statuses: &[EndpointStatus]) -> Result<()> {
    let failing = statuses.iter().filter(|status| !status.ready).count();
    let mut clusters = statuses.iter().filter_map(|status| status.cluster.as_deref());
    let first = clusters.next();
    if statuses.iter().all(|status| !status.reachable) {
        let hint = "check that d3bd is running, or set other endpoints with -e, D3B_ENDPOINTS or d3bctl context";
        return Err(Exit::Unreachable.with_hint("cannot reach any endpoint", hint));
    }
    if failing == statuses.len() {
        // A replica that is not a voting member says nothing about the others.
        if !statuses.iter().any(|status| status.has_no_quorum) {
            return unhealthy(Exit::NoQuorum, "no endpoint is ready");
        }
        return unhealthy(Exit::NoQuorum, "no endpoint is ready: there is no majority");
    }
    if clusters.any(|other| Some(other) != first) {
        return unhealthy(Exit::Unhealthy, "these replicas belong to different clusters");
    }
    all_agree(statuses.iter().any(|status| status.divergent))?;
    all_serve(failing)?;
    if statuses.iter().any(|status| status.disk_full) { unhealthy(Exit::Unhealthy, "a disk is full") } else { Ok(()) }
}

pub(super) fn wait(condition: WaitCondition, db: Option<&str>, session: &Session) -> Result<()> {
    let message = match condition {
        WaitCondition::Leader if db.is_some() => return Err(usage("--db requires --for slot=N")),
        WaitCondition::Leader => "waiting for a leader".to_owned(),
        WaitCondition::Slot(slot) => format!("waiting for slot {slot}"),
    };
    let _progress = progress::waiting(&session.settings, message);
    let timeout = session.settings.timeout.unwrap_or(WAIT_DEFAULT);
    let request = || match condition {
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
    wait_until(timeout, || match session.send(&request()) {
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
