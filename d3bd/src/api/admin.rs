//! Routes for maintenance by operators: `/v1/admin/snapshot`, `compact`, `verify`, `rebuild`, `void`, `debug`.

use d3b::api::{ClusterInfo, Compacted, DebugInfo, Rebuild, Snapshotted, Verified};
use d3b::{ApiError, Slot};
use hyper::StatusCode;
use schemars::JsonSchema;
use serde::Deserialize;
use warp::reply::Response;

use super::context::{Call, json};
use super::parameters::Flag;
use super::router::{Router, path};
use crate::auth::access::Permission::Admin;
use crate::logging;

pub(super) fn routes(api: &mut Router) {
    api.post(path!("admin" / "snapshot"), Admin, snapshot, "Sync this replica's databases to disk")
        .timeout()
        .returns::<Snapshotted>();
    api.post(path!("admin" / "compact"), Admin, compact, "Compact this replica's log").timeout().returns::<Compacted>();
    api.post(path!("admin" / "verify"), Admin, verify, "Compare this replica's databases with its peers'")
        .returns::<Verified>();
    api.post(path!("admin" / "rebuild"), Admin, rebuild, "Rebuild this replica from a healthy peer")
        .returns::<Rebuild>()
        .status(202);
    api.post(path!("admin" / "void"), Admin, void, "Void a poison entry on all replicas")
        .timeout()
        .returns::<ClusterInfo>();
    api.get(path!("admin" / "debug"), Admin, debug, "Get settings and recent logs for a bug report")
        .returns::<DebugInfo>();
}

/// Settings and recent log lines. Neither has secrets: settings name the files that have them.
async fn debug(call: &mut Call) -> Result<Response, ApiError> {
    let info = DebugInfo { settings: call.shared.settings.to_string(), log: logging::recent() };
    Ok(json(StatusCode::OK, &info))
}

/// Makes everything durable that is applied.
async fn snapshot(call: &mut Call) -> Result<Response, ApiError> {
    let slot = call.handle().admin().checkpoint(call.deadline()).await?;
    Ok(json(StatusCode::OK, &Snapshotted { replica: call.handle().replica().0, slot: slot.0 }))
}

#[derive(Deserialize, JsonSchema)]
struct CompactQuery {
    /// First slot to keep
    to_slot: Option<u64>,
}

/// Cuts the log as far as is safe.
async fn compact(query: CompactQuery, call: &mut Call) -> Result<Response, ApiError> {
    let upto = query.to_slot.map_or(Slot(u64::MAX), Slot);
    let base = call.handle().admin().compact(upto, call.deadline()).await?;
    Ok(json(StatusCode::OK, &Compacted { replica: call.handle().replica().0, base: base.0 }))
}

#[derive(Deserialize, JsonSchema)]
struct VerifyQuery {
    /// Also verify this replica's log
    #[serde(default)]
    log: Flag,
}

/// Compares this replica's data with what its peers report.
async fn verify(query: VerifyQuery, call: &mut Call) -> Result<Response, ApiError> {
    Ok(json(StatusCode::OK, &call.handle().admin().verify(query.log.0).await?))
}

#[derive(Deserialize, JsonSchema)]
struct VoidQuery {
    /// The slot of the entry to void
    slot: u64,
}

/// Makes all replicas refuse an entry that stalls some of them.
async fn void(VoidQuery { slot }: VoidQuery, call: &mut Call) -> Result<Response, ApiError> {
    Ok(json(StatusCode::OK, &call.handle().members().void(Slot(slot), call.deadline()).await?))
}

#[derive(Deserialize, JsonSchema)]
struct RebuildQuery {
    /// Rebuild even if the replica is healthy
    #[serde(default)]
    force: Flag,
}

/// Rebuilds a quarantined replica from a peer.
async fn rebuild(query: RebuildQuery, call: &mut Call) -> Result<Response, ApiError> {
    call.handle().admin().rebuild(query.force.0)?;
    Ok(json(StatusCode::ACCEPTED, &Rebuild { replica: call.handle().replica().0, begun: true }))
}
