//! `/v1/db/{db}/settings`: per-database settings.

use d3b::api::DatabaseSettings;
use d3b::{DatabaseName, DatabaseOperation};
use warp::reply::Response;

use crate::Result;
use crate::api::context::{RequestContext, json, with_position};
use crate::api::router::{DatabaseRouter, READ, WRITE, path};

pub(crate) fn routes(api: &mut DatabaseRouter) {
    api.get(path!("settings"), READ, get, "Get a database's settings").read_options().returns::<DatabaseSettings>();
    api.put(path!("settings"), WRITE, put, "Change a database's settings")
        .takes::<DatabaseSettings>()
        .returns::<DatabaseSettings>();
}

async fn get(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    let settings = ctx.services().databases.settings(db.clone(), ctx.read_options()).await?;
    Ok(ctx.read_response(&db, settings).await)
}

async fn put(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    let settings: DatabaseSettings = ctx.read_json().await?;
    let options =
        ctx.write_options(&db, &[b"settings", db.as_str().as_bytes(), &[settings.begin_concurrent.into()]])?;
    let operation = DatabaseOperation::SetTransactionMode { concurrent: settings.begin_concurrent }.on(db.clone());
    let slot = ctx.services().writes.write(operation, options).await?.slot;
    Ok(with_position(json(&settings), ctx.history(&db).await, slot))
}
