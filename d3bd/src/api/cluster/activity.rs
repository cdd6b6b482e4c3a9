//! `/v1/requests` and `/v1/statements`: the work in progress, and statement statistics. Each replica knows only its own, and asks the
//! others if the client wants those of the cluster.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use d3b::api::statements::{STATEMENTS_MAX, StatementList, StatementOrder, StatementStatistics, StatementTotals};
use d3b::api::{Cancelled, RequestList};
use d3b::{ApiError, Code, DatabaseName, ReplicaId, Role};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use warp::reply::Response;

use crate::Result;
use crate::api::context::{RequestContext, json, large_json};
use crate::api::parameters::{Flag, page_size};
use crate::api::router::{Router, path};
use crate::auth::access::Permission::AccountOrTenant;

/// How long a list waits for another replica.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);
/// How long another replica may take to end a request.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(60);
const STATEMENTS_DEFAULT: u32 = 100;

pub(crate) fn routes(api: &mut Router) {
    api.get(path!("requests"), AccountOrTenant, requests, "List the statements and transactions in progress")
        .returns::<RequestList>();
    api.delete(path!("requests" / { id: String }), AccountOrTenant, cancel, "End a statement or transaction")
        .without_timeout()
        .returns::<Cancelled>();
    api.get(path!("statements"), AccountOrTenant, statements, "Get statement statistics").returns::<StatementList>();
}

#[derive(Deserialize, JsonSchema)]
struct RequestsQuery {
    /// Only the requests for this database
    db: Option<String>,
    /// Include all replicas, instead of only this one
    #[serde(default)]
    cluster: Flag,
}

async fn requests(query: RequestsQuery, ctx: &mut RequestContext) -> Result<Response> {
    let db = query.db.map(DatabaseName::new).transpose()?;
    let mut requests = ctx.services().requests.list(|identity| ctx.caller.may_see_requests_of(identity));
    requests.retain(|request| db.as_ref().is_none_or(|db| request.db == db.as_str()));
    let peer_query = db.map(|db| format!("db={}", db.in_path())).unwrap_or_default();
    let (lists, unavailable) = ask_peers::<RequestList>(query.cluster, &peer_query, ctx).await;
    let omitted: u64 = lists.iter().map(|list| list.omitted).sum();
    requests.extend(lists.into_iter().flat_map(|list| list.requests));
    let list = RequestList::new(requests);
    Ok(large_json(RequestList { omitted: omitted + list.omitted, unavailable, ..list }).await)
}

#[derive(Deserialize, JsonSchema)]
struct CancelQuery {
    /// Look for it on all replicas, instead of only this one
    #[serde(default)]
    cluster: Flag,
}

async fn cancel(id: String, query: CancelQuery, ctx: &mut RequestContext) -> Result<Response> {
    let ctx = &*ctx;
    let is_visible = |identity: &_| ctx.caller.may_see_requests_of(identity);
    let mut failure = match ctx.services().requests.cancel(&id, is_visible, ctx.caller.is_admin()).await {
        Err(error) if error.code == Code::NotFound => error,
        ended => return ended.map(|()| json(&Cancelled { cancelled: id.clone() })),
    };
    // An ID names the replica that has received the request, which may have relayed it.
    let ask = |peer| ask::<Cancelled>(peer, "", CANCEL_TIMEOUT, ctx);
    let mut answers: FuturesUnordered<_> = peers(query.cluster, ctx).into_iter().map(ask).collect();
    while let Some(answer) = answers.next().await {
        match answer {
            Err(error) if error.code == Code::NotFound => {}
            Ok(cancelled) => return Ok(json(&cancelled)),
            Err(error) if matches!(error.code, Code::Precondition | Code::Forbidden) => return Err(error),
            // The replica that runs the request may still respond.
            Err(error) => {
                let detail = format!("request {id} may not have been cancelled: {}", error.detail);
                failure = ApiError::new(Code::OutcomeUnknown, detail)
                    .with_hint("check with d3bctl top whether it is running");
            }
        }
    }
    Err(failure)
}

#[derive(Deserialize, JsonSchema)]
struct StatementsQuery {
    /// Only the statements of this database
    db: Option<String>,
    /// The total to rank by
    #[serde(default)]
    sort: StatementOrder,
    /// Maximum number of statements, 100 by default
    limit: Option<u32>,
    /// Add up all replicas, instead of showing only this one
    #[serde(default)]
    cluster: Flag,
}

/// A statement names tables and columns, so it takes the reader role to see it.
async fn statements(query: StatementsQuery, ctx: &mut RequestContext) -> Result<Response> {
    let StatementsQuery { db, sort, limit, cluster } = query;
    let limit = page_size(limit, STATEMENTS_MAX)?.unwrap_or(STATEMENTS_DEFAULT);
    let db = db.map(DatabaseName::new).transpose()?.or_else(|| ctx.caller.tenant().map(|tenant| tenant.db.clone()));
    let mut peer_query = format!("sort={sort}&limit={STATEMENTS_MAX}");
    if let Some(db) = &db {
        ctx.admit_to(Role::Reader, db).await?;
        peer_query += &format!("&db={}", db.in_path());
    }
    let rights = ctx.caller.rights();
    let only = match db {
        Some(db) => Some(vec![db]),
        None if rights.include_everywhere(Role::Reader) => None,
        None => Some(rights.databases.iter().filter(|db| rights.include(Role::Reader, db)).cloned().collect()),
    };
    let own = ctx.services().queries.statistics(only, sort, STATEMENTS_MAX, ctx.deadline()).await?;
    let (lists, unavailable) = ask_peers::<StatementList>(cluster, &peer_query, ctx).await;
    let mut sums = BTreeMap::<_, StatementTotals>::new();
    for it in own.into_iter().chain(lists.into_iter().flat_map(|list| list.statements)) {
        *sums.entry((it.db, it.statement)).or_default() += it.totals;
    }
    let mut statements =
        sums.into_iter().map(|((db, statement), totals)| StatementStatistics { db, statement, totals }).collect();
    sort.rank(&mut statements, limit, |it| it.totals);
    Ok(json(&StatementList { statements, unavailable }))
}

/// The other replicas, if the client has asked for the whole cluster.
fn peers(cluster: Flag, ctx: &RequestContext) -> Vec<ReplicaId> {
    let replicas = if cluster.0 { ctx.services().cluster.describe().replicas } else { Vec::new() };
    replicas.iter().map(|replica| ReplicaId(replica.id)).filter(|id| *id != ctx.services().driver.replica).collect()
}

/// Returns the responses of the [`peers`], and the IDs of those that failed.
async fn ask_peers<T: DeserializeOwned>(cluster: Flag, query: &str, ctx: &RequestContext) -> (Vec<T>, Vec<u32>) {
    let peers = peers(cluster, ctx);
    let timeout = LIST_TIMEOUT.min(ctx.deadline().saturating_duration_since(Instant::now()));
    let answers = join_all(peers.iter().map(|peer| ask(*peer, query, timeout, ctx))).await;
    let failed = peers.iter().zip(&answers).filter(|(_, answer)| answer.is_err()).map(|(peer, _)| peer.0).collect();
    (answers.into_iter().flatten().collect(), failed)
}

async fn ask<T: DeserializeOwned>(peer: ReplicaId, query: &str, timeout: Duration, ctx: &RequestContext) -> Result<T> {
    ctx.shared.relays.ask(&ctx.services().relay, peer, query, timeout, &ctx.head, &ctx.caller).await
}
