//! Routes that change the members or the leader of the cluster: `/v1/cluster/replicas`, `/v1/cluster/transfer`.

use d3b::api::{AddReplica, TransferRequest};
use d3b::{Code, Problem, ReplicaId};
use hyper::StatusCode;
use warp::reply::Response;

use super::call::{Call, json};

/// `POST /v1/cluster/replicas`.
pub(crate) async fn add(call: &mut Call) -> Result<Response, Problem> {
    let mut parameters = call.parameters()?;
    let timeout = parameters.take_timeout()?;
    parameters.finish()?;
    let request: AddReplica = call.read_json().await?;
    let changed = call.handle().members().add_replica(request, timeout.deadline()).await?;
    Ok(json(StatusCode::OK, &changed))
}

/// `DELETE /v1/cluster/replicas/{id}`.
pub(crate) async fn remove(id: &str, call: &Call) -> Result<Response, Problem> {
    let id = id.parse().map(ReplicaId);
    let id = id.map_err(|_| Problem::new(Code::BadRequest, "the id of a replica is a number"))?;
    let mut parameters = call.parameters()?;
    let timeout = parameters.take_timeout()?;
    parameters.finish()?;
    let changed = call.handle().members().remove_replica(id, timeout.deadline()).await?;
    Ok(json(StatusCode::OK, &changed))
}

/// `POST /v1/cluster/transfer`.
pub(crate) async fn transfer(call: &mut Call) -> Result<Response, Problem> {
    let mut parameters = call.parameters()?;
    let timeout = parameters.take_timeout()?;
    parameters.finish()?;
    let TransferRequest { to } = call.read_json().await?;
    let changed = call.handle().members().transfer(to.map(ReplicaId), timeout.deadline()).await?;
    Ok(json(StatusCode::OK, &changed))
}
