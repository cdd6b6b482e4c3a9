//! `/v1/db/{db}/quota` and `/v1/quota`: the storage quota of a database, and the cluster default.

use d3b::api::usage::{Quota, QuotaInfo, QuotaSetting};
use d3b::{AccessChange, ApiError, DatabaseName, Effect, Operation};
use warp::reply::Response;

use crate::Result;
use crate::api::context::{RequestContext, ResponseExt as _, json};
use crate::api::router::{DatabaseRouter, READ, Router, path};
use crate::auth::access::Permission::Admin;

pub(crate) fn database_routes(api: &mut DatabaseRouter) {
    api.get(path!("quota"), READ, get, "Get a database's storage quota").read_options().returns::<QuotaInfo>();
    api.put(path!("quota"), Admin, put, "Set a database's storage quota").takes::<Quota>().returns::<QuotaInfo>();
    api.delete(path!("quota"), Admin, delete, "Make a database follow the default quota").returns::<QuotaInfo>();
}

pub(crate) fn routes(api: &mut Router) {
    api.get(path!("quota"), Admin, get_default, "Get the default storage quota").read_options().returns::<Quota>();
    api.put(path!("quota"), Admin, put_default, "Set the default storage quota").takes::<Quota>().returns::<Quota>();
}

async fn get(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    let quota = ctx.services().quotas.quota(db.clone(), ctx.read_options()).await?;
    Ok(ctx.read_response(&db, quota).await)
}

async fn put(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    let quota: Quota = ctx.read_json().await?;
    set(db, quota.into(), ctx).await
}

async fn delete(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    set(db, QuotaSetting::Default, ctx).await
}

async fn set(db: DatabaseName, setting: QuotaSetting, ctx: &mut RequestContext) -> Result<Response> {
    let request = format!("quota {db} {setting}");
    let options = ctx.write_options(&DatabaseName::catalogue(), &[request.as_bytes()])?;
    let operation = Operation::from(AccessChange::set_quota(Some(db.clone()), setting));
    let slot = ctx.services().writes.write(operation, options).await.map_err(|error| error.with_db(db.as_str()))?.slot;
    let quota = ctx.services().quotas.quota_after(db.clone(), slot, ctx.deadline()).await;
    let quota = quota.map_err(|error| ApiError { effect: Effect::Kept, ..error })?;
    Ok(ctx.read_response(&db, quota).await)
}

async fn get_default(ctx: &mut RequestContext) -> Result<Response> {
    let size = ctx.services().quotas.default_quota(ctx.read_options()).await?;
    Ok(ctx.read_response(&DatabaseName::catalogue(), Quota { size }).await)
}

async fn put_default(ctx: &mut RequestContext) -> Result<Response> {
    let quota: Quota = ctx.read_json().await?;
    let setting = QuotaSetting::from(quota);
    let options = ctx.write_options(&DatabaseName::catalogue(), &[format!("default quota {setting}").as_bytes()])?;
    let operation = Operation::from(AccessChange::set_quota(None, setting));
    let slot = ctx.services().writes.write(operation, options).await?.slot;
    Ok(json(&quota).with_slot(slot))
}
