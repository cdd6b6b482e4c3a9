//! Health checks and monitoring: `/livez`, `/readyz`, `/metrics` and `/version`.

use d3b::api::{ClusterInfo, Version};
use d3b::{ApiError, Code, Role};
use schemars::JsonSchema;
use serde::Deserialize;
use warp::reply::Response;

use super::members::cluster_with_sinks;
use crate::Result;
use crate::api::context::{RequestContext, ResponseExt as _, json, respond};
use crate::api::parameters::Flag;
use crate::api::router::{Router, path};
use crate::auth::access::Permission::{Account, Nothing};
use crate::server::metrics::text;

pub(crate) fn routes(api: &mut Router) {
    api.get(path!("livez"), Nothing, livez, "Check that the process is running").returns_as::<String>("text/plain");
    api.get(path!("readyz"), Nothing, readyz, "Check that a linearizable read would succeed")
        .returns_as::<String>("text/plain");
    api.get(path!("metrics"), Account, metrics, "Get Prometheus metrics").returns_as::<String>("text/plain");
    api.get(path!("version"), Nothing, version, "Get the d3bd and SQLite versions").returns::<Version>();
}

async fn version(ctx: &mut RequestContext) -> Result<Response> {
    Ok(json(&ctx.services().version))
}

async fn livez(_ctx: &mut RequestContext) -> Result<Response> {
    Ok(respond("text/plain", "ok\n"))
}

async fn metrics(ctx: &mut RequestContext) -> Result<Response> {
    let mut busiest = ctx.services().quotas.busiest().await;
    busiest.retain(|(db, _)| ctx.caller.rights().include(Role::Monitor, db));
    let text = text(&cluster_with_sinks(ctx), &ctx.services().monitor.measurements(), &ctx.shared.requests, &busiest);
    Ok(respond("text/plain; version=0.0.4; charset=utf-8", text))
}

#[derive(Deserialize, JsonSchema)]
struct ReadyQuery {
    /// Include details
    #[serde(default)]
    verbose: Flag,
}

async fn readyz(query: ReadyQuery, ctx: &mut RequestContext) -> Result<Response> {
    if ctx.shared.lame_duck.is_cancelled() {
        let detail = "this replica is draining its clients, after SIGUSR1 or before a shutdown";
        return Err(ApiError::new(Code::NotReady, detail).with_hint("use another replica"));
    }
    let slot = ctx.services().cluster.ready_for_clients().await?;
    ctx.shared.authenticator.check_initial_admin(&*ctx.services().reads.local_accounts().await?)?;
    if !query.verbose.0 {
        return Ok(respond("text/plain", "ok\n").with_slot(slot));
    }
    let mut cluster = ctx.services().cluster.describe();
    cluster.replicas.retain(|replica| !replica.is_reader());
    let leader = cluster.leader.map_or_else(|| "none".to_owned(), |leader| leader.to_string());
    let reachable = cluster.replicas.iter().filter(|replica| replica.reachable).count();
    let ClusterInfo { replica, state, ballot, commit, applied, replicas, .. } = cluster;
    let text = format!(
        "ok\nreplica {replica}\nstate {state}\nleader {leader}\nballot {ballot}\ncommit {commit}\napplied {applied}\n\
         read index {slot}\nreplicas reachable {reachable} of {}\n",
        replicas.len(),
    );
    Ok(respond("text/plain", text).with_slot(slot))
}
