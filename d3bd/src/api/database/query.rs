//! `/v1/db/{db}/query`, `/batch` and `/script`: SQL execution.

use d3b::script::{INLINE_BYTES_MAX, ScriptText, timeout};
use d3b::{Counters, DatabaseName, DatabaseOperation, Digest};
use schemars::JsonSchema;
use serde::Deserialize;
use warp::reply::Response;

use crate::api::context::{RequestContext, ResponseExt as _, request_digest, respond};
use crate::api::database::transactions;
use crate::api::openapi::{BatchResults, QueryResult, ScriptResults};
use crate::api::parameters::Flag;
use crate::api::results::{MakeWriteOptions, Run};
use crate::api::route::NDJSON;
use crate::api::router::{DatabaseRouter, READ, WRITE, path};
use crate::api::statement;
use crate::server::body::{check_length, utf8};
use crate::{Result, bad_request, encode};

/// Declares the most frequent route of this module.
pub(crate) fn first_route(api: &mut DatabaseRouter) {
    // Readers may use POST too. A statement that turns out to write is rejected when its write options are built.
    api.post(path!("query"), READ, post, "Execute a statement")
        .continues_transactions()
        .read_options()
        .format()
        .takes::<statement::QueryBody<'_>>()
        .returns::<QueryResult>()
        .returns_as::<String>("text/csv")
        .returns_as::<String>(NDJSON);
}

pub(crate) fn routes(api: &mut DatabaseRouter) {
    api.get(path!("query"), READ, get, "Execute a read-only statement")
        .read_options()
        .format()
        .returns::<QueryResult>()
        .returns_as::<String>("text/csv")
        .returns_as::<String>(NDJSON);
    // Without `read_only`, the write options need the writer role.
    api.post(path!("batch"), READ, batch, "Execute statements atomically")
        .read_options()
        .format()
        .takes::<statement::BatchBody<'_>>()
        .returns::<BatchResults>();
    api.post(path!("script"), WRITE, script, "Execute an SQL script of any size atomically")
        .format()
        .overdraft()
        .takes_as::<String>("text/plain")
        .returns::<ScriptResults>();
}

#[derive(Deserialize, JsonSchema)]
struct GetQuery {
    /// The SQL statement
    sql: String,
    /// Its arguments, as JSON
    args: Option<String>,
}

async fn get(db: DatabaseName, query: GetQuery, ctx: &mut RequestContext) -> Result<Response> {
    let statement = statement::read_query_string(query.sql, query.args.as_deref())?;
    Run { db, statement, options: ctx.options, write: None, form: ctx.form() }.run(ctx).await
}

#[derive(Deserialize, JsonSchema)]
struct PostQuery {
    /// The ID of an open transaction
    transaction: Option<String>,
}

async fn post(db: DatabaseName, query: PostQuery, ctx: &mut RequestContext) -> Result<Response> {
    if query.transaction.is_none() {
        ctx.admit()?;
    }
    let form = ctx.form();
    let body = ctx.sql_body().await?;
    let statement = statement::read_query(&utf8(&body)?)?;
    if let Some(id) = query.transaction {
        return Box::pin(transactions::query(db, &id, statement, form, ctx)).await;
    }
    let name = db.clone();
    let request = move || request_digest(&[b"query", name.as_str().as_bytes(), &body]);
    let write: MakeWriteOptions = Box::new(ctx.make_write_options(&db, request)?);
    Run { db, statement, options: ctx.options, write: Some(write), form }.run(ctx).await
}

#[derive(Deserialize, JsonSchema)]
struct BatchQuery {
    /// Run read-only statements on one replica, bypassing the log
    #[serde(default)]
    read_only: Flag,
}

async fn batch(db: DatabaseName, query: BatchQuery, ctx: &mut RequestContext) -> Result<Response> {
    let body = ctx.sql_body().await?;
    let batch = statement::read_batch(&utf8(&body)?)?;
    if query.read_only.0 {
        if batch.statements.iter().any(|statement| statement.expect.is_some()) {
            return Err(bad_request("expect is not supported in a read_only batch"));
        }
        let (results, slot) =
            ctx.services().queries.read_batch(db.clone(), batch.statements, ctx.read_options()).await?;
        let history = ctx.history(&db).await;
        let out = encode::batch(results, ctx.json_form(), history.position(slot)).await;
        return Ok(respond("application/json", out).with_position(history, slot));
    }
    if ctx.options.level.is_some() {
        return Err(bad_request("level requires read_only=true in a batch"));
    }
    let name = db.clone();
    let options = ctx.make_write_options(&db, move || request_digest(&[b"batch", name.as_str().as_bytes(), &body]))?();
    let mut response = ctx.services().writes.write(batch.on(db.clone()), options).await?;
    let history = ctx.history(&db).await;
    let results = encode::take_results(&mut response.result);
    let out = encode::batch(results, ctx.json_form(), history.position(response.slot)).await;
    Ok(respond("application/json", out).with_write_headers(&response, history))
}

async fn script(db: DatabaseName, counters: Counters, ctx: &mut RequestContext) -> Result<Response> {
    let text = if check_length(&ctx.headers, u64::MAX)?.is_some_and(|length| length <= INLINE_BYTES_MAX) {
        ScriptText::Inline(ctx.buffer_body(INLINE_BYTES_MAX).await?.into())
    } else {
        ctx.store_body(&db, false).await?.map_or(ScriptText::Inline(Vec::new()), ScriptText::Blob)
    };
    run_script(db, text, counters, ctx).await
}

pub(super) async fn run_script(
    db: DatabaseName,
    text: ScriptText,
    counters: Counters,
    ctx: &RequestContext,
) -> Result<Response> {
    let digest = match &text {
        ScriptText::Inline(bytes) => Digest::of(bytes),
        ScriptText::Blob(blob) => blob.digest,
    };
    let mut options = ctx.write_options(&db, &[b"script", db.as_str().as_bytes(), &digest.0])?;
    options.counters = counters;
    options.deadline = ctx.options.timeout.deadline_or(timeout(text.size()));
    let mut response = ctx.services().writes.write(DatabaseOperation::Script(text).on(db.clone()), options).await?;
    let history = ctx.history(&db).await;
    let results = encode::take_results(&mut response.result);
    let Counters { changes, total_changes, .. } = results.last().map(|summary| summary.counters).unwrap_or_default();
    let slot = history.position(response.slot);
    let mut out = encode::with_results(vec![b'{'], results, ctx.json_form()).await;
    out.extend(format!(",\"changes\":{changes},\"total_changes\":{total_changes},\"slot\":{slot}}}\n").bytes());
    Ok(respond("application/json", out).with_write_headers(&response, history))
}
