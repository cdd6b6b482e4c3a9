//! Routes that change the members or the leader of the cluster: `/v1/cluster/replicas`, `/v1/cluster/transfer`.

use d3b::api::{AddReplica, TransferRequest};
use d3b::{ApiError, Code, ReplicaId};
use hyper::StatusCode;
use warp::reply::Response;

use super::context::{Call, json};

/// `POST /v1/cluster/replicas`.
pub(crate) async fn add(call: &mut Call) -> Result<Response, ApiError> {
    let request: AddReplica = call.read_json().await?;
    Ok(json(StatusCode::OK, &call.handle().members().add_replica(request, call.timeout.deadline()).await?))
}

/// `DELETE /v1/cluster/replicas/{id}`.
pub(crate) async fn remove(id: String, call: &Call) -> Result<Response, ApiError> {
    let id = id.parse().map(ReplicaId);
    let id = id.map_err(|_| ApiError::new(Code::BadRequest, "the id of a replica is a number"))?;
    Ok(json(StatusCode::OK, &call.handle().members().remove_replica(id, call.timeout.deadline()).await?))
}

/// `POST /v1/cluster/transfer`.
pub(crate) async fn transfer(call: &mut Call) -> Result<Response, ApiError> {
    let TransferRequest { to } = call.read_json().await?;
    Ok(json(StatusCode::OK, &call.handle().members().transfer(to.map(ReplicaId), call.timeout.deadline()).await?))
}
