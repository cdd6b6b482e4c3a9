//! `/v1/db/{db}/query` and `/v1/db/{db}/batch`: runs SQL.

use d3b::{DatabaseName, Operation, Problem};
use hyper::StatusCode;
use warp::reply::Response;

use super::body::utf8;
use super::call::{Call, request_digest, respond};
use super::encode::{self, Form};
use super::problem::bad_request;
use super::results::{MakeWriteOptions, Run, of_write};
use super::{statement, transactions};

/// `GET /v1/db/{db}/query`.
pub(crate) async fn get(db: DatabaseName, call: &Call) -> Result<Response, Problem> {
    let sql = call.parameters.text("sql").ok_or_else(|| bad_request("the parameter sql is missing"))?;
    let args = call.parameters.text("args");
    let read = call.parameters.read()?;
    let statement = statement::read_query_string(sql, args.as_deref())?;
    Run { db, statement, read, write: None, form: call.form()? }.run(call).await
}

/// `POST /v1/db/{db}/query`.
pub(crate) async fn post(db: DatabaseName, call: &mut Call) -> Result<Response, Problem> {
    let transaction = call.parameters.text("transaction");
    let read = call.parameters.read()?;
    let form = call.form()?;
    let body = call.json_body().await?;
    let statement = statement::read_query(&utf8(&body)?)?;
    if let Some(id) = transaction {
        return transactions::query(db, &id, statement, form, call).await;
    }
    let name = db.clone();
    let request = move || request_digest(&[b"query", name.as_str().as_bytes(), &body]);
    let write: MakeWriteOptions = Box::new(call.make_write_options(&db, request)?);
    Run { db, statement, read, write: Some(write), form }.run(call).await
}

/// `POST /v1/db/{db}/batch`.
pub(crate) async fn batch(db: DatabaseName, call: &mut Call) -> Result<Response, Problem> {
    let (rows, integers) = call.parameters.form()?;
    let body = call.json_body().await?;
    let statement::Batch { statements, deferred_foreign_keys } = statement::read_batch(&utf8(&body)?)?;
    let options = call.write_options(&db, request_digest(&[b"batch", db.as_str().as_bytes(), &body]))?;
    let operation = Operation::Sql { db, statements, deferred_foreign_keys, media: None };
    let answer = call.handle().write(operation, options).await?;
    let out = encode::batch(&answer.answer, Form::Json(rows, integers), answer.slot);
    Ok(of_write(respond(StatusCode::OK, "application/json", out), &answer))
}
