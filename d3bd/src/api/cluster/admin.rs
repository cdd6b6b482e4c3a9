//! `/v1/admin`: maintenance operations.

use d3b::api::{ClusterInfo, Compacted, DebugInfo, Rebuild, Snapshotted, Verified};
use d3b::{DatabaseName, Slot};
use d3b_replica::ReadOptions;
use hyper::StatusCode;
use schemars::JsonSchema;
use serde::Deserialize;
use warp::reply::Response;

use crate::api::context::{RequestContext, ResponseExt as _, json};
use crate::api::parameters::{Flag, client_position};
use crate::api::router::{Router, path};
use crate::auth::access::Permission::Admin;
use crate::{Result, bad_request, logging};

pub(crate) fn routes(api: &mut Router) {
    api.post(path!("admin" / "snapshot"), Admin, snapshot, "Sync this replica's databases to disk")
        .returns::<Snapshotted>();
    api.post(path!("admin" / "compact"), Admin, compact, "Compact this replica's log").returns::<Compacted>();
    api.post(path!("admin" / "verify"), Admin, verify, "Compare this replica's databases with its peers'")
        .without_timeout()
        .returns::<Verified>();
    api.post(path!("admin" / "rebuild"), Admin, rebuild, "Rebuild this replica from a healthy peer")
        .without_timeout()
        .returns::<Rebuild>()
        .status(202);
    api.post(path!("admin" / "void"), Admin, void, "Void a poison entry on all replicas").returns::<ClusterInfo>();
    api.get(path!("admin" / "debug"), Admin, debug, "Get settings and recent logs for a bug report")
        .returns::<DebugInfo>();
}

/// The response contains no secrets: settings only name the files that hold them.
async fn debug(ctx: &mut RequestContext) -> Result<Response> {
    let info = DebugInfo { settings: ctx.shared.options.settings.to_string(), log: logging::recent() };
    Ok(json(&info))
}

/// Makes all applied entries durable.
async fn snapshot(ctx: &mut RequestContext) -> Result<Response> {
    let slot = ctx.services().maintenance.checkpoint(ctx.deadline()).await?;
    Ok(json(&Snapshotted { replica: ctx.services().driver.replica.0, slot: slot.0 }))
}

#[derive(Deserialize, JsonSchema)]
struct CompactQuery {
    /// First slot to keep
    to_slot: Option<u64>,
    /// Read `to_slot` as a position of this database, which differs from the log slot after a restore
    db: Option<String>,
    /// Also withdraw the published snapshot, and fail unless all entries below `to_slot` are erased from the log's files
    #[serde(default)]
    erase: Flag,
}

/// Compacts the log as far as is safe, but not beyond `to_slot`.
async fn compact(query: CompactQuery, ctx: &mut RequestContext) -> Result<Response> {
    let upto = match (query.to_slot, query.db) {
        (None, None) if !query.erase.0 => Slot(u64::MAX),
        (None, _) => return Err(bad_request("erase and db require to_slot")),
        (Some(slot), None) => check_in_log(Slot(slot), ctx).await?,
        (Some(position), Some(db)) => slot_of(position, &DatabaseName::new(db)?, ctx).await?,
    };
    let base = ctx.services().maintenance.compact(upto, query.erase.0, ctx.deadline()).await?;
    Ok(json(&Compacted { replica: ctx.services().driver.replica.0, base: base.0 }))
}

async fn check_in_log(slot: Slot, ctx: &RequestContext) -> Result<Slot> {
    if slot > ctx.newest_slot().next() {
        // This replica may be lagging.
        let options = ReadOptions::linearizable(ctx.deadline());
        ctx.services().reads.wait_until_fresh(options, Some(&DatabaseName::catalogue())).await?;
    }
    let newest = ctx.newest_slot();
    if slot > newest.next() {
        return Err(bad_request(format!("to_slot {slot} is beyond the log, which ends at slot {newest}"))
            .with_hint("if it is a position of a restored database, name the database with db=NAME"));
    }
    Ok(slot)
}

async fn slot_of(position: u64, db: &DatabaseName, ctx: &RequestContext) -> Result<Slot> {
    let (history, slot) = ctx.services().reads.locate(db, client_position(position, None)?, 1, ctx.deadline()).await?;
    // A position from before a restore would become slot 0, and nothing would be erased.
    if slot < history.start {
        return Err(bad_request(format!("to_slot {position} precedes the current history of database {db}"))
            .with_hint("use the slot from a recent response of this database"));
    }
    Ok(slot)
}

#[derive(Deserialize, JsonSchema)]
struct VerifyQuery {
    /// Also verify this replica's log
    #[serde(default)]
    log: Flag,
}

async fn verify(query: VerifyQuery, ctx: &mut RequestContext) -> Result<Response> {
    Ok(json(&ctx.services().maintenance.verify(query.log.0).await?))
}

#[derive(Deserialize, JsonSchema)]
struct VoidQuery {
    /// The slot of the entry to void
    slot: u64,
}

async fn void(VoidQuery { slot }: VoidQuery, ctx: &mut RequestContext) -> Result<Response> {
    Ok(json(&ctx.services().members.void(Slot(slot), ctx.deadline()).await?))
}

#[derive(Deserialize, JsonSchema)]
struct RebuildQuery {
    /// Rebuild even if the replica is healthy
    #[serde(default)]
    force: Flag,
}

async fn rebuild(query: RebuildQuery, ctx: &mut RequestContext) -> Result<Response> {
    ctx.services().maintenance.rebuild(query.force.0)?;
    Ok(json(&Rebuild { replica: ctx.services().driver.replica.0, started: true }).with_status(StatusCode::ACCEPTED))
}
