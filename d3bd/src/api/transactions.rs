//! `/v1/db/{db}/transactions`: interactive transactions. Their statements come through `/v1/db/{db}/query`.

use std::time::SystemTime;

use d3b::api::{OpenedTransaction, SlotResponse};
use d3b::time::{milliseconds, rfc3339};
use d3b::{ApiError, Counters, DatabaseName, Statement};
use d3b_replica::{BeginOptions, StepResult, TRANSACTION_IDLE_MAX};
use hyper::StatusCode;
use schemars::JsonSchema;
use serde::Deserialize;
use warp::reply::{Reply, Response};

use super::context::{Call, json, respond, set_header, with_slot};
use super::results::end_line;
use super::router::{DatabaseRouter, READ, path};
use crate::encode::{self, Form};
use crate::server::error::bad_request;

pub(super) fn routes(api: &mut DatabaseRouter) {
    api.post(path!("transactions"), READ, begin, "Begin a transaction")
        .timeout()
        .takes::<BeginTransaction>()
        .returns::<OpenedTransaction>()
        .status(201);
    api.delete(path!("transactions" / { id: String }), READ, roll_back, "Roll back a transaction")
        .timeout()
        .status(204);
    api.post(path!("transactions" / { id: String } / "commit"), READ, commit, "Commit a transaction")
        .timeout()
        .returns::<SlotResponse>();
}

/// How to begin a transaction.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
struct BeginTransaction {
    mode: BeginMode,
    /// Whether foreign keys are enforced. By default they are.
    foreign_keys: Option<bool>,
    /// What `last_insert_rowid()` returns before the first INSERT.
    last_insert_rowid: i64,
    /// What `changes()` returns before the first statement that writes.
    changes: i64,
}

#[derive(Deserialize, Default, PartialEq, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum BeginMode {
    #[default]
    Deferred,
    Immediate,
}

async fn begin(db: DatabaseName, call: &mut Call) -> Result<Response, ApiError> {
    let BeginTransaction { mode, foreign_keys, last_insert_rowid, changes } = call.read_json().await?;
    let counters = Counters { last_insert_rowid, changes, total_changes: 0 };
    let client = call.caller.client();
    let may_write = call.caller.author_for(&db).is_ok();
    let immediate = mode == BeginMode::Immediate;
    let deadline = call.deadline();
    let foreign_keys = foreign_keys.unwrap_or(true);
    let options = BeginOptions { immediate, foreign_keys, counters, may_write, client, deadline };
    let id = call.handle().transactions().begin(db.clone(), options).await?;
    let expires = rfc3339(milliseconds(SystemTime::now() + TRANSACTION_IDLE_MAX));
    let mut response = json(StatusCode::CREATED, &OpenedTransaction { transaction: id.to_string(), expires });
    set_header(&mut response, "location", &format!("/v1/db/{}/transactions/{id}", db.in_path()));
    Ok(response)
}

async fn roll_back(db: DatabaseName, id: String, call: &mut Call) -> Result<Response, ApiError> {
    call.handle().transactions().roll_back(db, &id.parse()?, call.deadline()).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

async fn commit(db: DatabaseName, id: String, call: &mut Call) -> Result<Response, ApiError> {
    let author = call.caller.author_for(&db);
    let slot = call.handle().transactions().commit(db, &id.parse()?, author, call.deadline()).await?;
    Ok(with_slot(json(StatusCode::OK, &SlotResponse { slot: slot.0 }), slot))
}

/// Runs a statement of `/v1/db/{db}/query?transaction={id}`.
pub(crate) async fn query(
    db: DatabaseName,
    id: &str,
    statement: Statement,
    form: Form,
    call: &Call,
) -> Result<Response, ApiError> {
    if call.idempotency_key()?.is_some() {
        return Err(bad_request("a statement in a transaction takes no idempotency key")
            .with_hint("the commit of a transaction happens once, however often it is asked for"));
    }
    let deadline = call.deadline();
    let StepResult { result, open } =
        call.handle().transactions().run(db.clone(), &id.parse()?, statement, form.shown(), None, deadline).await?;
    let result = result.map_err(|rejection| {
        let problem = ApiError::from(rejection).with_db(db.as_str());
        if open {
            return problem;
        }
        let remedy = problem.hint.as_ref().map(|hint| format!("; {hint}")).unwrap_or_default();
        problem.with_hint(format!("the transaction was rolled back{remedy}"))
    })?;
    let mut out = Vec::new();
    encode::write_result(&mut out, &result, form, None);
    end_line(form, &mut out);
    Ok(respond(StatusCode::OK, form.content_type(), out))
}
