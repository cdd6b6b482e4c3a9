//! Routes for maintenance by operators: `/v1/admin/snapshot`, `compact`, `verify`, `rebuild`, `void`, `debug`.

use d3b::api::{Compacted, DebugInfo, Rebuild, Snapshotted};
use d3b::{ApiError, Slot};
use hyper::StatusCode;
use warp::reply::Response;

use super::context::{Call, json};
use crate::logging;
use crate::server::error;

/// `GET /v1/admin/debug`: settings and recent log lines. Neither has secrets: settings name the files that have them.
pub(crate) async fn debug(call: &Call) -> Result<Response, ApiError> {
    let info = DebugInfo { settings: call.shared.settings.to_string(), log: logging::recent() };
    Ok(json(StatusCode::OK, &info))
}

/// `POST /v1/admin/snapshot`: makes everything durable that is applied.
pub(crate) async fn snapshot(call: &Call) -> Result<Response, ApiError> {
    let slot = call.handle().admin().checkpoint(call.timeout.deadline()).await?;
    Ok(json(StatusCode::OK, &Snapshotted { replica: call.handle().replica().0, slot: slot.0 }))
}

/// `POST /v1/admin/compact`: cuts the log as far as is safe.
pub(crate) async fn compact(call: &Call) -> Result<Response, ApiError> {
    let upto = call.parameters.number("to_slot")?.map_or(Slot(u64::MAX), Slot);
    let base = call.handle().admin().compact(upto, call.timeout.deadline()).await?;
    Ok(json(StatusCode::OK, &Compacted { replica: call.handle().replica().0, base: base.0 }))
}

/// `POST /v1/admin/verify`: compares this replica's data with what its peers report.
pub(crate) async fn verify(call: &Call) -> Result<Response, ApiError> {
    let log = call.parameters.flag("log")?;
    Ok(json(StatusCode::OK, &call.handle().admin().verify(log).await?))
}

/// `POST /v1/admin/void`: makes all replicas refuse an entry that stalls some of them.
pub(crate) async fn void(call: &Call) -> Result<Response, ApiError> {
    let slot = call.parameters.number("slot")?;
    let slot = slot.ok_or_else(|| error::bad_request("the parameter slot is missing"))?;
    Ok(json(StatusCode::OK, &call.handle().members().void(Slot(slot), call.timeout.deadline()).await?))
}

/// `POST /v1/admin/rebuild`: rebuilds a quarantined replica from a peer.
pub(crate) async fn rebuild(call: &Call) -> Result<Response, ApiError> {
    let force = call.parameters.flag("force")?;
    call.handle().admin().rebuild(force)?;
    Ok(json(StatusCode::ACCEPTED, &Rebuild { replica: call.handle().replica().0, begun: true }))
}
