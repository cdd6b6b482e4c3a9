//! `/v1/db/{db}/limits`, `/v1/limits` and `/v1/db/{db}/tokens`: what an admin allows the clients of a database.

use d3b::api::access::AccessChanged;
use d3b::api::limits::{LimitChanges, Limits};
use d3b::{AccessChange, ApiError, DatabaseName, Effect};
use d3b_replica::{Level, ReadOptions};
use warp::reply::Response;

use crate::Result;
use crate::api::cluster::accounts::{apply, options};
use crate::api::context::{RequestContext, ResponseExt as _, json};
use crate::api::router::{DatabaseRouter, Router, path};
use crate::auth::access::Permission::Admin;

pub(crate) fn database_routes(api: &mut DatabaseRouter) {
    api.get(path!("limits"), Admin, get, "Get a database's limits").read_options().returns::<Limits>();
    api.patch(path!("limits"), Admin, patch, "Limit, suspend or resume a database")
        .takes::<LimitChanges>()
        .returns::<Limits>();
    api.delete(path!("tokens"), Admin, revoke_tokens, "Revoke a database's tenant and shape tokens")
        .returns::<AccessChanged>();
}

pub(crate) fn routes(api: &mut Router) {
    api.get(path!("limits"), Admin, get_default, "Get the default limits").read_options().returns::<Limits>();
    api.patch(path!("limits"), Admin, patch_default, "Change the default limits")
        .takes::<LimitChanges>()
        .returns::<Limits>();
}

async fn get(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    Ok(json(&ctx.services().quotas.limits(Some(db), ctx.read_options()).await?))
}

async fn get_default(ctx: &mut RequestContext) -> Result<Response> {
    Ok(json(&ctx.services().quotas.limits(None, ctx.read_options()).await?))
}

async fn patch(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    change(Some(db.clone()), ctx).await.map_err(|error| error.with_db(db.as_str()))
}

async fn patch_default(ctx: &mut RequestContext) -> Result<Response> {
    change(None, ctx).await
}

async fn change(db: Option<DatabaseName>, ctx: &mut RequestContext) -> Result<Response> {
    let changes: LimitChanges = ctx.read_json().await?;
    let options = options(ctx, &["limits", &serde_json::json!([db, changes]).to_string()])?;
    let change = AccessChange::SetLimits { db: db.clone(), settings: changes.settings() };
    let (slot, _) = ctx.services().writes.change_access(change, options).await?;
    let read = ReadOptions { level: Level::AtLeast(slot), ..ctx.read_options() };
    let limits = ctx.services().quotas.limits(db, read).await;
    Ok(json(&limits.map_err(|error| ApiError { effect: Effect::Kept, ..error })?).with_slot(slot))
}

async fn revoke_tokens(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    let options = options(ctx, &["revoke tenant tokens", db.as_str()])?;
    let change = AccessChange::RevokeTenantTokens { db: db.clone() };
    apply(ctx, change, options).await.map_err(|error| error.with_db(db.as_str()))
}
