//! libsql's pre-baton endpoints: Hrana 1 and plain statements. Each request uses a new stream.

use d3b::functions::{CallValue, decode_blob};
use d3b::json::{self, ObjectMembers, parse_value, write_list};
use d3b::session::Nesting;
use d3b::{Code, DatabaseName, Value};
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::value::RawValue;
use warp::reply::Response;

use super::decode;
use super::protocol::{Condition, CursorBody, ExecuteBody, NamedArgument, Stmt};
use super::response::HranaResponse;
use super::steps::{self, HranaOutcome, Step};
use super::stream::{Encoding, Stream};
use crate::api::context::{self, RequestContext, ResponseExt as _};
use crate::api::statement::read;
use crate::encode::dialect::Dialect;
use crate::server::body::utf8;
use crate::server::streams;
use crate::{Result, bad_request};

/// `POST /v1/db/{db}/v1/execute`.
pub(crate) async fn execute(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    let ExecuteBody { stmt } = decode::json(&utf8(&ctx.sql_body().await?)?)?;
    let mut stream = Stream::open(ctx, db, None)?;
    let steps = [steps::from_stmt(&mut stream, None, stmt).await];
    let mut outcomes = run(&mut stream, &steps, Encoding::Results(Dialect::json_for(&ctx.headers))).await;
    match outcomes.remove(0) {
        HranaOutcome::Done(result) => Ok(respond(&HranaResponse::Statement(result), stream)),
        HranaOutcome::Failed(error) if !matches!(error.code, Code::Constraint | Code::StatementDenied) => Err(error),
        // django-libsql-backend treats any other status as a server failure.
        other => Ok(context::json(&other.error(Dialect::Json)).with_status(StatusCode::BAD_REQUEST)),
    }
}

/// `POST /v1/db/{db}/v1/batch`.
pub(crate) async fn batch(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    let CursorBody { batch, .. } = decode::json(&utf8(&ctx.sql_body().await?)?)?;
    let mut stream = Stream::open(ctx, db, None)?;
    let steps = steps::from_batch(&mut stream, batch).await?;
    let outcomes = run(&mut stream, &steps, Encoding::Results(Dialect::json_for(&ctx.headers))).await;
    Ok(respond(&HranaResponse::Batch(outcomes), stream))
}

/// Runs the steps and rolls back any transaction left open.
async fn run(stream: &mut Stream, steps: &[Step], encoding: Encoding) -> Vec<HranaOutcome> {
    stream.is_ending = true;
    let outcomes = steps::run(stream, steps, encoding).await;
    stream.close().await;
    outcomes
}

fn respond(response: &HranaResponse, mut stream: Stream) -> Response {
    let mut out = vec![b'{'];
    response.write_json(&mut out);
    out.extend_from_slice(b"}\n");
    streams::whole("application/json", out, stream.take_memory())
}

#[derive(Deserialize)]
struct PlainBody<'a> {
    /// Each is a SQL string or a [`PlainStatement`].
    #[serde(borrow)]
    statements: Vec<&'a RawValue>,
}

#[derive(Deserialize)]
struct PlainStatement<'a> {
    q: String,
    #[serde(borrow)]
    params: Option<&'a RawValue>,
}

#[derive(Deserialize)]
struct PlainBlob {
    base64: String,
}

/// Whether the body is in the plain statement format.
pub(crate) fn is_plain(body: &str) -> bool {
    read::<PlainBody<'_>>(body).is_ok()
}

/// `POST /v1/db/{db}`.
pub(crate) async fn plain(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    let body = ctx.sql_body().await?;
    run_plain(db, &utf8(&body)?, ctx).await
}

/// Runs statements until one fails. As in libsql-server, they only form a transaction between BEGIN and COMMIT.
pub(crate) async fn run_plain(db: DatabaseName, body: &str, ctx: &RequestContext) -> Result<Response> {
    let PlainBody { statements } = read(body)?;
    let mut stream = Stream::open(ctx, db, None)?;
    steps::admit(&mut stream, "statements", statements.len())?;
    let mut steps = Vec::new();
    for (at, statement) in statements.into_iter().enumerate() {
        steps.push(steps::from_stmt(&mut stream, at.checked_sub(1).map(Condition::Ok), stmt(statement.get())?).await);
    }
    let mut nesting = Nesting::default();
    for control in steps.iter().filter_map(Step::control) {
        stream.cooperate().await;
        // Routing bounds the number of savepoints.
        if nesting.route(control).is_ok() {
            nesting.follow(control);
        }
    }
    if nesting.is_open() {
        return Err(bad_request("on this route, a transaction must end with COMMIT or ROLLBACK in the same request"));
    }
    let mut out = Vec::new();
    write_list(&mut out, run(&mut stream, &steps, Encoding::Plain).await, |out, outcome| match outcome {
        HranaOutcome::Done(result) => out.extend(result),
        other => json::write(out, &other.error(Dialect::Json).map(|error| serde_json::json!({"error": error.message}))),
    });
    Ok(streams::whole("application/json", out, stream.take_memory()))
}

fn stmt(text: &str) -> Result<Stmt> {
    let PlainStatement { q, params } =
        if text.starts_with('"') { PlainStatement { q: decode::json(text)?, params: None } } else { read(text)? };
    let mut stmt = Stmt { sql: Some(q), ..Stmt::default() };
    let params = params.map_or("[]", RawValue::get);
    if params.starts_with('[') {
        let values: Vec<&RawValue> = decode::json(params)?;
        stmt.args = Some(values.into_iter().map(argument).collect::<Result<_, _>>()?);
    } else {
        let ObjectMembers(members) = read(params)?;
        let named = members.into_iter().map(|(name, value)| argument(value).map(|value| NamedArgument { name, value }));
        stmt.named_args = Some(named.collect::<Result<_, _>>()?);
    }
    Ok(stmt)
}

fn argument(value: &RawValue) -> Result<CallValue> {
    if !value.get().starts_with('{') {
        return parse_value(value).map(CallValue).map_err(|error| bad_request(error.to_string()));
    }
    let PlainBlob { base64 } = read(value.get())?;
    Ok(CallValue(Value::Blob(decode_blob(&base64)?)))
}
