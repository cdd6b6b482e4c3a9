//! `/v1/cluster` and `/v1/requests`: cluster status, membership, leadership and in-flight requests.

use d3b::api::history::ClusterHistory;
use d3b::api::{AddReplica, Cancelled, ClusterInfo, MembersChanged, RequestList, TransferRequest};
use d3b::{ApiError, Code, DatabaseName, ReplicaId, Role};
use hyper::StatusCode;
use schemars::JsonSchema;
use serde::Deserialize;
use warp::reply::Response;

use super::context::{Call, json};
use super::parameters::Timestamp;
use super::router::{Router, path};
use super::sinks;
use crate::auth::access::Permission::{Account, Admin};

/// How many databases are shown at most with what SQLite finds wrong with them.
const COMPLAINTS_MAX: usize = 100;

pub(super) fn routes(api: &mut Router) {
    api.get(path!("cluster"), Account, cluster, "Describe the cluster").returns::<ClusterInfo>();
    api.get(path!("cluster" / "history"), Account, history, "Get the last hour of replica metrics")
        .returns::<ClusterHistory>();
    api.post(path!("cluster" / "replicas"), Admin, add, "Add a replica")
        .timeout()
        .takes::<AddReplica>()
        .returns::<MembersChanged>();
    api.delete(path!("cluster" / "replicas" / { id: String }), Admin, remove, "Remove a replica")
        .timeout()
        .returns::<MembersChanged>();
    api.post(path!("cluster" / "transfer"), Admin, transfer, "Transfer leadership")
        .timeout()
        .takes::<TransferRequest>()
        .returns::<MembersChanged>();
    api.get(path!("requests"), Account, requests, "List in-flight requests on this replica").returns::<RequestList>();
    api.delete(path!("requests" / { id: String }), Account, cancel, "Cancel an in-flight request")
        .returns::<Cancelled>();
}

pub(super) fn cluster_with_sinks(call: &Call) -> ClusterInfo {
    let cluster = call.handle().cluster();
    ClusterInfo { sinks: sinks::summary(&call.shared.sinks.borrow(), d3b::time::now_ms()), ..cluster }
}

async fn cluster(call: &mut Call) -> Result<Response, ApiError> {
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

#[derive(Deserialize, JsonSchema)]
struct HistoryQuery {
    /// Only samples since this time, such as 2026-11-24T08:15:00Z or 5m (ago)
    since: Option<Timestamp>,
}

/// It names no database, and tells no more than `/metrics`.
async fn history(query: HistoryQuery, call: &mut Call) -> Result<Response, ApiError> {
    let since_ms = query.since.map_or(0, |since| since.0);
    Ok(json(StatusCode::OK, &call.handle().admin().history(since_ms)))
}

async fn requests(call: &mut Call) -> Result<Response, ApiError> {
    let requests = call.handle().admin().requests(|identity| call.caller.may_see_requests_of(identity));
    Ok(json(StatusCode::OK, &requests))
}

async fn cancel(id: String, call: &mut Call) -> Result<Response, ApiError> {
    call.handle().admin().cancel_request(&id, |identity| call.caller.may_see_requests_of(identity))?;
    Ok(json(StatusCode::OK, &Cancelled { cancelled: id }))
}

async fn add(call: &mut Call) -> Result<Response, ApiError> {
    let request: AddReplica = call.read_json().await?;
    Ok(json(StatusCode::OK, &call.handle().members().add_replica(request, call.deadline()).await?))
}

async fn remove(id: String, call: &mut Call) -> Result<Response, ApiError> {
    let id = id.parse().map(ReplicaId);
    let id = id.map_err(|_| ApiError::new(Code::BadRequest, "the id of a replica is a number"))?;
    Ok(json(StatusCode::OK, &call.handle().members().remove_replica(id, call.deadline()).await?))
}

async fn transfer(call: &mut Call) -> Result<Response, ApiError> {
    let TransferRequest { to } = call.read_json().await?;
    Ok(json(StatusCode::OK, &call.handle().members().transfer(to.map(ReplicaId), call.deadline()).await?))
}
