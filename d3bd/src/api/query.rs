//! `/v1/db/{db}/query`, `/batch` and `/script`: runs SQL.

use d3b::script::{INLINE_BYTES_MAX, ScriptText, timeout};
use d3b::{OperationResult, ApiError, Counters, DatabaseName, Digest, Operation};
use hyper::StatusCode;
use warp::reply::Response;

use super::context::{Call, request_digest, respond, with_slot};
use super::results::{MakeWriteOptions, Run, of_write};
use super::statement;
use super::transactions;
use crate::encode::{self, Form};
use crate::server::body::{check_length, utf8};
use crate::server::error::bad_request;

/// `GET /v1/db/{db}/query`.
pub(crate) async fn get(db: DatabaseName, call: &Call) -> Result<Response, ApiError> {
    let sql = call.parameters.text("sql").ok_or_else(|| bad_request("the parameter sql is missing"))?;
    let args = call.parameters.text("args");
    let read = call.parameters.read()?;
    let statement = statement::read_query_string(sql, args.as_deref())?;
    Run { db, statement, read, write: None, form: call.form()? }.run(call).await
}

/// `POST /v1/db/{db}/query`.
pub(crate) async fn post(db: DatabaseName, call: &mut Call) -> Result<Response, ApiError> {
    let transaction = call.parameters.text("transaction");
    let read = call.parameters.read()?;
    let form = call.form()?;
    let body = call.json_body().await?;
    let statement = statement::read_query(&utf8(&body)?)?;
    if let Some(id) = transaction {
        return Box::pin(transactions::query(db, &id, statement, form, call)).await;
    }
    let name = db.clone();
    let request = move || request_digest(&[b"query", name.as_str().as_bytes(), &body]);
    let write: MakeWriteOptions = Box::new(call.make_write_options(&db, request)?);
    Run { db, statement, read, write: Some(write), form }.run(call).await
}

/// `POST /v1/db/{db}/batch`.
pub(crate) async fn batch(db: DatabaseName, call: &mut Call) -> Result<Response, ApiError> {
    let (rows, integers) = call.parameters.form()?;
    let body = call.json_body().await?;
    let statement::Batch { statements, deferred_foreign_keys } = statement::read_batch(&utf8(&body)?)?;
    if call.parameters.flag("read_only")? {
        if statements.iter().any(|statement| statement.expect.is_some()) {
            return Err(bad_request("a batch with read_only takes no expect"));
        }
        let (results, slot) = call.handle().databases().read_batch(db, statements, call.read_options()?).await?;
        let out = encode::batch(&OperationResult::Results(results), Form::Json(rows, integers), slot);
        return Ok(with_slot(respond(StatusCode::OK, "application/json", out), slot));
    }
    if call.parameters.level()?.is_some() {
        return Err(bad_request("level belongs to a batch with read_only=true"));
    }
    let name = db.clone();
    let options = call.make_write_options(&db, move || request_digest(&[b"batch", name.as_str().as_bytes(), &body]))?();
    let operation = Operation::Sql { db, statements, deferred_foreign_keys, media: None };
    let answer = call.handle().write(operation, options).await?;
    let out = encode::batch(&answer.result, Form::Json(rows, integers), answer.slot);
    Ok(of_write(respond(StatusCode::OK, "application/json", out), &answer))
}

/// `POST /v1/db/{db}/script`.
pub(crate) async fn script(db: DatabaseName, call: &mut Call) -> Result<Response, ApiError> {
    let (rows, integers) = call.parameters.form()?;
    let counter = |name| {
        let number = call.parameters.text(name).map_or(Ok(0), |text| text.parse());
        number.map_err(|_| bad_request(format!("{name} must be an integer")))
    };
    let counters =
        Counters { last_insert_rowid: counter("last_insert_rowid")?, changes: counter("changes")?, total_changes: 0 };
    let body = call.take_body();
    let upload_max = call.shared.upload_max;
    let text = if check_length(&call.headers, u64::MAX)?.is_some_and(|length| length <= INLINE_BYTES_MAX) {
        ScriptText::Inline(body.collect(&call.head.headers, INLINE_BYTES_MAX, &mut call.body_memory).await?.into())
    } else {
        let blob = body.store(&call.headers, call.handle(), upload_max, false).await?;
        blob.map_or(ScriptText::Inline(Vec::new()), ScriptText::Blob)
    };
    let digest = match &text {
        ScriptText::Inline(bytes) => Digest::of(bytes),
        ScriptText::Blob(blob) => blob.digest,
    };
    let mut options = call.write_options(&db, request_digest(&[b"script", db.as_str().as_bytes(), &digest.0]))?;
    options.counters = counters;
    options.deadline = call.timeout.deadline_or(timeout(text.size()));
    let answer = call.handle().write(Operation::Script { db, text }, options).await?;
    let changes = encode::results(&answer.result).last().map_or(0, |summary| summary.counters.changes);
    let mut out = vec![b'{'];
    encode::write_results(&mut out, &answer.result, Form::Json(rows, integers));
    out.extend_from_slice(format!(",\"changes\":{changes},\"slot\":{}}}\n", answer.slot).as_bytes());
    Ok(of_write(respond(StatusCode::OK, "application/json", out), &answer))
}
