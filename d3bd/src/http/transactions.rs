//! `/v1/db/{db}/transactions`: interactive transactions. Their statements come through `/v1/db/{db}/query`.

use std::time::SystemTime;

use d3b::{Counters, DatabaseName, Problem, Statement};
use d3b_replica::time::{milliseconds, rfc3339};
use d3b_replica::{Answered, BeginOptions, TRANSACTION_IDLE_MAX, TransactionId};
use hyper::StatusCode;
use serde::Deserialize;
use warp::reply::{Reply, Response};

use super::call::{Call, json, respond, set_header, with_slot};
use super::encode::{self, Form};
use super::parameters::{self, Timeout};
use super::problem::bad_request;
use super::results::end_line;

/// The body of `POST /v1/db/{db}/transactions`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BeginBody {
    #[serde(default)]
    mode: Mode,
    #[serde(default = "yes")]
    foreign_keys: bool,
    /// What `last_insert_rowid()` returns before the first INSERT.
    #[serde(default)]
    last_insert_rowid: i64,
    /// What `changes()` returns before the first statement that writes.
    #[serde(default)]
    changes: i64,
}

fn yes() -> bool {
    true
}

#[derive(Deserialize, Default, PartialEq)]
#[serde(rename_all = "lowercase")]
enum Mode {
    #[default]
    Deferred,
    Immediate,
}

/// `POST /v1/db/{db}/transactions`.
pub(crate) async fn begin(db: &str, call: &mut Call) -> Result<Response, Problem> {
    let db = parameters::database(db)?;
    let mut parameters = call.parameters()?;
    let timeout = parameters.take_timeout()?;
    parameters.finish()?;
    let BeginBody { mode, foreign_keys, last_insert_rowid, changes } = call.read_json().await?;
    let counters = Counters { last_insert_rowid, changes, total_changes: 0 };
    let (client, may_write) = (call.caller.client(), call.caller.author_for(&db).is_ok());
    let (immediate, deadline) = (mode == Mode::Immediate, timeout.deadline());
    let options = BeginOptions { immediate, foreign_keys, counters, may_write, client, deadline };
    let id = call.handle().transactions().begin(db.clone(), options).await?;
    let expires = rfc3339(milliseconds(SystemTime::now() + TRANSACTION_IDLE_MAX));
    let body = serde_json::json!({ "transaction": id.to_string(), "expires": expires });
    let mut response = json(StatusCode::CREATED, &body);
    set_header(&mut response, "location", &format!("/v1/db/{}/transactions/{id}", db.in_path()));
    Ok(response)
}

/// `DELETE /v1/db/{db}/transactions/{id}`.
pub(crate) async fn roll_back(db: &str, id: &str, call: &Call) -> Result<Response, Problem> {
    let (db, id, timeout) = named(db, id, call)?;
    call.handle().transactions().roll_back(db, &id, timeout.deadline()).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// `POST /v1/db/{db}/transactions/{id}/commit`.
pub(crate) async fn commit(db: &str, id: &str, call: &Call) -> Result<Response, Problem> {
    let (db, id, timeout) = named(db, id, call)?;
    let author = call.caller.author_for(&db);
    let slot = call.handle().transactions().commit(db, &id, author, timeout.deadline()).await?;
    Ok(with_slot(json(StatusCode::OK, &serde_json::json!({ "slot": slot.0 })), slot))
}

fn named(db: &str, id: &str, call: &Call) -> Result<(DatabaseName, TransactionId, Timeout), Problem> {
    let mut parameters = call.parameters()?;
    let timeout = parameters.take_timeout()?;
    parameters.finish()?;
    Ok((parameters::database(db)?, parameters::text(id)?.parse()?, timeout))
}

/// Runs a statement of `/v1/db/{db}/query?transaction={id}`.
pub(crate) async fn query(
    db: DatabaseName,
    id: &str,
    statement: Statement,
    (form, timeout): (Form, Timeout),
    call: &Call,
) -> Result<Response, Problem> {
    if call.idempotency_key()?.is_some() {
        return Err(bad_request("a statement in a transaction takes no idempotency key")
            .with_hint("the commit of a transaction happens once, however often it is asked for"));
    }
    let deadline = timeout.deadline();
    let Answered { result, open } =
        call.handle().transactions().run(db.clone(), &id.parse()?, (statement, form.shown()), None, deadline).await?;
    let result = result.map_err(|rejection| {
        let problem = Problem::from(rejection).with_db(db.as_str());
        if open { problem } else { problem.with_hint("the transaction was rolled back") }
    })?;
    let mut out = Vec::new();
    encode::write_result(&mut out, &result, form, None);
    end_line(form, &mut out);
    Ok(respond(StatusCode::OK, form.content_type(), out))
}
