//! `/v1/sinks`: manages the sinks that deliver changes to webhooks.

use d3b::DatabaseName;
use d3b::api::sinks::{SinkChanged, SinkInfo, SinkList, SinkPause, SinkSummary};
use d3b::sink::{SinkChange, SinkTarget, StoredSink};
use hyper::StatusCode;
use schemars::JsonSchema;
use serde::Deserialize;
use warp::reply::Response;

use crate::api::context::{RequestContext, ResponseExt as _, json};
use crate::api::router::{DatabaseRouter, Router, path};
use crate::auth::access::Permission::Admin;
use crate::webhooks::{Webhook, redact_url};
use crate::{Result, bad_request};

pub(crate) fn database_routes(api: &mut DatabaseRouter) {
    api.post(path!("sinks"), Admin, add, "Deliver future changes to a webhook")
        .takes::<SinkTarget>()
        .returns::<SinkChanged>()
        .status(201);
}

pub(crate) fn routes(api: &mut Router) {
    api.get(path!("sinks"), Admin, list, "List sinks and their backlogs").read_options().returns::<SinkList>();
    api.patch(path!("sinks" / { id: String }), Admin, pause, "Pause or resume a sink")
        .takes::<SinkPause>()
        .returns::<SinkChanged>();
    api.delete(path!("sinks" / { id: String }), Admin, remove, "Remove a sink").returns::<SinkChanged>();
}

async fn add(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    let target: SinkTarget = ctx.read_json().await?;
    Webhook::new(&target)?;
    // The request digest is stored, so it must not depend on secrets, which it would help to guess.
    let request = format!("add {db} {} {target:?}", redact_url(&target.url));
    let response = change(SinkChange::Add { db, target: Box::new(target) }, &request, ctx).await?;
    Ok(response.with_status(StatusCode::CREATED))
}

async fn pause(id: String, ctx: &mut RequestContext) -> Result<Response> {
    let id = parse_id(&id)?;
    let SinkPause { paused } = ctx.read_json().await?;
    change(SinkChange::Pause { id, is_paused: paused }, &format!("pause {id} {paused}"), ctx).await
}

async fn remove(id: String, ctx: &mut RequestContext) -> Result<Response> {
    let id = parse_id(&id)?;
    change(SinkChange::Remove { id }, &format!("remove {id}"), ctx).await
}

#[derive(Deserialize, JsonSchema)]
struct ListQuery {
    /// Only sinks of this database
    db: Option<String>,
}

async fn list(ListQuery { db }: ListQuery, ctx: &mut RequestContext) -> Result<Response> {
    let sinks = ctx.services().sinks.list(ctx.read_options()).await?;
    let sinks = sinks.into_iter().filter(|sink| db.as_ref().is_none_or(|db| db == sink.db.as_str()));
    Ok(json(&SinkList { sinks: sinks.map(info).collect() }))
}

/// Summarizes the health of all sinks. Returns `None` if there are none.
pub(crate) fn summary(sinks: &[StoredSink], now_ms: u64) -> Option<SinkSummary> {
    let mut summary = SinkSummary::default();
    for StoredSink { is_paused, progress, .. } in sinks {
        let age_ms = progress.backlog.since_ms.map_or(0, |since_ms| now_ms.saturating_sub(since_ms));
        summary.count += 1;
        summary.failing += u64::from(progress.problem.is_some() && !is_paused);
        summary.paused += u64::from(*is_paused);
        summary.backlog_bytes = summary.backlog_bytes.max(progress.backlog.bytes);
        summary.backlog_age_ms = summary.backlog_age_ms.max(age_ms);
        summary.gaps += progress.gaps;
    }
    (summary.count > 0).then_some(summary)
}

fn info(StoredSink { id, db, target, is_paused, progress, source }: StoredSink) -> SinkInfo {
    let state = match (is_paused, &progress.problem, progress.backlog.bytes) {
        (true, ..) => "paused",
        (false, Some(_), _) => "failing",
        (false, None, 0) => "idle",
        (false, None, _) => "sending",
    };
    SinkInfo {
        id,
        db: db.to_string(),
        table: target.table,
        url: redact_url(&target.url),
        format: target.format,
        headers: target.headers.into_keys().collect(),
        signed: target.secret.is_some(),
        state: state.to_owned(),
        next: source.offset().position(progress.next).0,
        backlog_bytes: progress.backlog.bytes,
        backlog_since: progress.backlog.since_ms.map(d3b::time::rfc3339),
        gaps: progress.gaps,
        problem: progress.problem,
    }
}

fn parse_id(id: &str) -> Result<u64> {
    id.parse().map_err(|_| {
        bad_request(format!("invalid sink ID {id:?}: expected a number"))
            .with_hint("run d3bctl sink list to see the IDs")
    })
}

async fn change(change: SinkChange, request: &str, ctx: &RequestContext) -> Result<Response> {
    let options = ctx.write_options(&DatabaseName::catalogue(), &[b"sink", request.as_bytes()])?;
    let db = if let SinkChange::Add { db, .. } = &change { db.clone() } else { DatabaseName::catalogue() };
    let SinkChanged { id, slot } = ctx.services().sinks.change(change, options).await?;
    let history = ctx.history(&db).await;
    let slot = d3b::Slot(slot);
    Ok(json(&SinkChanged { id, slot: history.position(slot).0 }).with_position(history, slot))
}
