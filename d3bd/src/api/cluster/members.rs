//! `/v1/cluster`: cluster status, membership and leadership.

use d3b::api::history::ClusterHistory;
use d3b::api::{AddReplica, ClusterInfo, MembersChanged, TransferRequest};
use d3b::{DatabaseName, ReplicaId, Role};
use schemars::JsonSchema;
use serde::Deserialize;
use warp::reply::Response;

use crate::api::context::{RequestContext, json};
use crate::api::database::sinks;
use crate::api::parameters::Timestamp;
use crate::api::router::{Router, path};
use crate::auth::access::Permission::{Account, Admin};
use crate::{Result, bad_request};

/// Maximum number of databases listed with integrity check warnings.
const WARNINGS_MAX: usize = 100;

pub(crate) fn routes(api: &mut Router) {
    api.get(path!("cluster"), Account, cluster, "Describe the cluster").returns::<ClusterInfo>();
    api.get(path!("cluster" / "history"), Account, history, "Get the last hour of replica metrics")
        .returns::<ClusterHistory>();
    api.post(path!("cluster" / "replicas"), Admin, add, "Add a replica")
        .takes::<AddReplica>()
        .returns::<MembersChanged>();
    api.delete(path!("cluster" / "replicas" / { id: String }), Admin, remove, "Remove a replica")
        .returns::<MembersChanged>();
    api.post(path!("cluster" / "transfer"), Admin, transfer, "Transfer leadership")
        .takes::<TransferRequest>()
        .returns::<MembersChanged>();
}

pub(crate) fn cluster_with_sinks(ctx: &RequestContext) -> ClusterInfo {
    let cluster = ctx.services().cluster.describe();
    ClusterInfo { sinks: sinks::summary(&ctx.shared.sinks.borrow(), d3b::time::now_ms()), ..cluster }
}

async fn cluster(ctx: &mut RequestContext) -> Result<Response> {
    let mut cluster = cluster_with_sinks(ctx);
    ctx.services().cluster.add_details(&mut cluster).await;
    let may_read = |db: &str| DatabaseName::new(db).is_ok_and(|db| ctx.caller.rights().include(Role::Reader, &db));
    let integrity_warnings = std::mem::take(&mut cluster.integrity_warnings);
    cluster.integrity_warnings =
        integrity_warnings.into_iter().filter(|(db, _)| may_read(db)).take(WARNINGS_MAX).collect();
    cluster.lost_media.iter_mut().for_each(|lost| _ = lost.take_if(|lost| !may_read(&lost.db)));
    cluster.out_of_service.iter_mut().for_each(|database| _ = database.name.take_if(|name| !may_read(name)));
    // Error details may name the operator's bucket and account.
    if !ctx.caller.is_admin() {
        let hidden = "details are visible to admins only";
        cluster.data_dir = None;
        cluster.media_problem = cluster.media_problem.map(|_| hidden.to_owned());
        cluster.snapshot_problem.iter_mut().for_each(|problem| hidden.clone_into(&mut problem.cause));
        if let Some(backup) = &mut cluster.backup {
            "the store".clone_into(&mut backup.url);
            backup.problem = backup.problem.take().map(|_| format!("a backup step is failing; {hidden}"));
        }
    }
    Ok(json(&cluster))
}

#[derive(Deserialize, JsonSchema)]
struct HistoryQuery {
    /// Only samples since this time, such as 2026-11-24T08:15:00Z or 5m (ago)
    since: Option<Timestamp>,
}

/// Any account may read the history: it names no databases and reveals no more than `/metrics`.
async fn history(query: HistoryQuery, ctx: &mut RequestContext) -> Result<Response> {
    let since_ms = query.since.map_or(0, |since| since.0);
    Ok(json(&ctx.services().monitor.history.since(since_ms)))
}

async fn add(ctx: &mut RequestContext) -> Result<Response> {
    let request: AddReplica = ctx.read_json().await?;
    Ok(json(&ctx.services().members.add_replica(request, ctx.deadline()).await?))
}

async fn remove(id: String, ctx: &mut RequestContext) -> Result<Response> {
    let invalid = |_| bad_request(format!("invalid replica ID {id:?}: expected a number"));
    let id = id.parse().map(ReplicaId).map_err(invalid)?;
    Ok(json(&ctx.services().members.remove_replica(id, ctx.deadline()).await?))
}

async fn transfer(ctx: &mut RequestContext) -> Result<Response> {
    let TransferRequest { to } = ctx.read_json().await?;
    Ok(json(&ctx.services().members.transfer(to.map(ReplicaId), ctx.deadline()).await?))
}
