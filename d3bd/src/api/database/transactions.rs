//! `/v1/db/{db}/transactions`: interactive transactions. Their statements are sent to `/v1/db/{db}/query`.

use std::time::SystemTime;

use d3b::api::{OpenedTransaction, SlotResponse, TransactionMode};
use d3b::time::{milliseconds, rfc3339};
use d3b::{ApiError, Code, Counters, DatabaseName, Effect, Statement};
use d3b_replica::{BeginOptions, StatementRequest, StepResult, TRANSACTION_IDLE_MAX};
use hyper::StatusCode;
use schemars::JsonSchema;
use serde::Deserialize;
use warp::reply::{Reply, Response};

use crate::api::context::{RequestContext, ResponseExt as _, json, respond};
use crate::api::results::end_line;
use crate::api::router::{DatabaseRouter, READ, path};
use crate::encode::{self, Form};
use crate::{Result, bad_request};

pub(crate) fn routes(api: &mut DatabaseRouter) {
    api.post(path!("transactions"), READ, begin, "Begin a transaction")
        .takes::<BeginTransaction>()
        .returns::<OpenedTransaction>()
        .status(201);
    api.delete(path!("transactions" / { id: String }), READ, roll_back, "Roll back a transaction")
        .continues_transactions()
        .status(204);
    api.post(path!("transactions" / { id: String } / "commit"), READ, commit, "Commit a transaction")
        .commits()
        .returns::<SlotResponse>();
    api.post(path!("transactions" / { id: String } / "heartbeat"), READ, heartbeat, "Keep an idle transaction open")
        .continues_transactions()
        .status(204);
}

/// Options for a new transaction.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
struct BeginTransaction {
    mode: TransactionMode,
    /// Whether to enforce foreign keys. Defaults to true.
    foreign_keys: Option<bool>,
    /// The value of `last_insert_rowid()` before the first INSERT.
    last_insert_rowid: i64,
    /// The value of `changes()` before the first write.
    changes: i64,
    /// The value of `total_changes()` before the first write.
    total_changes: i64,
}

async fn begin(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    let BeginTransaction { mode, foreign_keys, last_insert_rowid, changes, total_changes } = ctx.read_json().await?;
    let counters = Counters { last_insert_rowid, changes, total_changes };
    let client = ctx.caller.client();
    let author = ctx.caller.author_for(&db).ok();
    let deadline = ctx.deadline();
    let foreign_keys = foreign_keys.unwrap_or(true);
    let extension = ctx.options.timeout.extension();
    let options =
        BeginOptions { mode, foreign_keys, counters, author, client, busy_timeout: None, deadline, extension };
    let id = ctx.services().transactions.begin(db.clone(), options).await?;
    let expires = rfc3339(milliseconds(SystemTime::now() + TRANSACTION_IDLE_MAX));
    Ok(json(&OpenedTransaction { transaction: id.to_string(), expires })
        .with_status(StatusCode::CREATED)
        .with_header("location", format!("/v1/db/{}/transactions/{id}", db.in_path())))
}

async fn roll_back(db: DatabaseName, id: String, ctx: &mut RequestContext) -> Result<Response> {
    if !ctx.services().transactions.roll_back(db.clone(), &id.parse()?, ctx.write_options(&db, &[])?).await? {
        let error = ApiError::new(Code::TransactionNotFound, "transaction not found").with_db(db.as_str());
        return Err(ApiError { settled: true, ..error }.with_hint("it has already ended, and changed nothing"));
    }
    Ok(StatusCode::NO_CONTENT.into_response())
}

async fn heartbeat(db: DatabaseName, id: String, ctx: &mut RequestContext) -> Result<Response> {
    let may_write = ctx.caller.author_for(&db).is_ok();
    ctx.services().transactions.heartbeat(&db, &id.parse()?, may_write, ctx.deadline()).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

async fn commit(db: DatabaseName, id: String, ctx: &mut RequestContext) -> Result<Response> {
    let slot = ctx.services().transactions.commit(db.clone(), &id.parse()?, None, ctx.write_options(&db, &[])?).await?;
    let history = ctx.history(&db).await;
    Ok(json(&SlotResponse { slot: history.position(slot).0 }).with_position(history, slot))
}

/// Executes a statement for `/v1/db/{db}/query?transaction={id}`.
pub(crate) async fn query(
    db: DatabaseName,
    id: &str,
    statement: Statement,
    form: Form,
    ctx: &RequestContext,
) -> Result<Response> {
    if ctx.idempotency_key()?.is_some() {
        return Err(bad_request("idempotency keys are not supported inside a transaction")
            .with_hint("committing a transaction is already idempotent"));
    }
    let deadline = ctx.deadline();
    let extension = ctx.options.timeout.extension();
    let request = StatementRequest {
        statement,
        shown: form.shown(),
        may_write: ctx.caller.author_for(&db).is_ok(),
        functions: None,
        context: None,
        after: None,
        key: None,
        busy_timeout: None,
        extension,
    };
    let StepResult { result, open } =
        ctx.services().transactions.run(db.clone(), &id.parse()?, request, deadline).await?.round.complete()?;
    let result = result.map_err(|rejection| {
        let error = ApiError::from(rejection).with_db(db.as_str());
        if open || error.effect == Effect::RolledBack {
            return error;
        }
        let remedy = error.hint.as_ref().map(|hint| format!("; {hint}")).unwrap_or_default();
        ApiError { effect: Effect::RolledBack, ..error }.with_hint(format!("the transaction was rolled back{remedy}"))
    })?;
    let mut out = encode::result(result, form, None).await;
    end_line(form, &mut out);
    Ok(respond(form.content_type(), out))
}
