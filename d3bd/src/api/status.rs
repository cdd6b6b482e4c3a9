//! Routes for operators: `/v1/cluster`, its history, `/v1/requests`, `/livez`, `/readyz`, `/metrics`, `/version`.

use d3b::api::{Cancelled, ClusterInfo};
use d3b::{ApiError, DatabaseName, Role};
use hyper::StatusCode;
use warp::reply::Response;

use super::context::{Call, json, respond, with_slot};
use super::sinks;
use crate::server::metrics::text;

/// How many databases are shown at most with what SQLite finds wrong with them.
const COMPLAINTS_MAX: usize = 100;

fn cluster_with_sinks(call: &Call) -> ClusterInfo {
    let cluster = call.handle().cluster();
    ClusterInfo { sinks: sinks::summary(&call.shared.sinks.borrow(), d3b::time::now_ms()), ..cluster }
}

/// `GET /v1/cluster`.
pub(crate) async fn cluster(call: &Call) -> Result<Response, ApiError> {
    let mut cluster = cluster_with_sinks(call);
    let may_read = |db: &str| DatabaseName::new(db).is_ok_and(|db| call.caller.rights().include(Role::Reader, &db));
    let complaints = std::mem::take(&mut cluster.complaints);
    cluster.complaints = complaints.into_iter().filter(|(db, _)| may_read(db)).take(COMPLAINTS_MAX).collect();
    // A cause may name the operator's bucket and account.
    if !call.caller.is_admin() {
        cluster.media_problem = cluster.media_problem.map(|_| "an admin sees why".to_owned());
        if let Some(backup) = &mut cluster.backup {
            "the store".clone_into(&mut backup.url);
            backup.problem = backup.problem.take().map(|_| "a step fails; an admin sees which".to_owned());
        }
    }
    Ok(json(StatusCode::OK, &cluster))
}

/// `GET /v1/cluster/history`. It names no database, and tells no more than `/metrics`.
pub(crate) async fn history(call: &Call) -> Result<Response, ApiError> {
    let since_ms = call.parameters.moment("since")?.unwrap_or(0);
    Ok(json(StatusCode::OK, &call.handle().admin().history(since_ms)))
}

/// `GET /v1/requests`.
pub(crate) async fn requests(call: &Call) -> Result<Response, ApiError> {
    let requests = call.handle().admin().requests(|identity| call.caller.may_see_requests_of(identity));
    Ok(json(StatusCode::OK, &requests))
}

/// `DELETE /v1/requests/{id}`.
pub(crate) async fn cancel(id: String, call: &Call) -> Result<Response, ApiError> {
    call.handle().admin().cancel_request(&id, |identity| call.caller.may_see_requests_of(identity))?;
    Ok(json(StatusCode::OK, &Cancelled { cancelled: id }))
}

/// `GET /version`.
pub(crate) async fn version(call: &Call) -> Result<Response, ApiError> {
    Ok(json(StatusCode::OK, &call.handle().admin().version()))
}

/// `GET /livez`: succeeds as long as the process answers.
pub(crate) async fn livez(_call: &Call) -> Result<Response, ApiError> {
    Ok(respond(StatusCode::OK, "text/plain", "ok\n"))
}

/// `GET /metrics`: measurements for Prometheus.
pub(crate) async fn metrics(call: &Call) -> Result<Response, ApiError> {
    let text = text(&cluster_with_sinks(call), &call.handle().admin().measurements(), &call.shared.requests);
    Ok(respond(StatusCode::OK, "text/plain; version=0.0.4; charset=utf-8", text))
}

/// `GET /readyz`: succeeds if a linearizable read would succeed now.
pub(crate) async fn readyz(call: &Call) -> Result<Response, ApiError> {
    let verbose = call.parameters.flag("verbose")?;
    let slot = call.handle().ready().await?;
    if !verbose {
        return Ok(with_slot(respond(StatusCode::OK, "text/plain", "ok\n"), slot));
    }
    let mut cluster = call.handle().cluster();
    cluster.replicas.retain(|replica| !replica.is_reader());
    let leader = cluster.leader.map_or_else(|| "none".to_owned(), |leader| leader.to_string());
    let reachable = cluster.replicas.iter().filter(|replica| replica.reachable).count();
    let ClusterInfo { replica, state, ballot, commit, applied, replicas, .. } = cluster;
    let text = format!(
        "ok\nreplica {replica}\nstate {state}\nleader {leader}\nballot {ballot}\ncommit {commit}\napplied {applied}\n\
         read index {slot}\nreplicas reachable {reachable} of {}\n",
        replicas.len(),
    );
    Ok(with_slot(respond(StatusCode::OK, "text/plain", text), slot))
}
