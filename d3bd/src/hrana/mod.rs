//! The protocol Hrana, which the clients of libsql speak.
//!
//! A request goes through `decode` (JSON or protobuf), `baton` (the state of the stream), `steps` (conditions and order), `stream`
//! (transactions and statements), and `answer`. The pipeline here, `cursor` and the routes in `older` differ only in their envelopes.
//! `socket` turns each request of a WebSocket into a pipeline or a cursor.

mod answer;
mod baton;
mod control;
pub(crate) mod cursor;
mod decode;
pub(crate) mod older;
pub(crate) mod problem;
mod protocol;
pub(crate) mod socket;
mod steps;
mod stream;

use std::iter::Peekable;

use d3b::{ApiError, DatabaseName, Shown, sql};
use hyper::StatusCode;
use warp::reply::{Reply, Response};

use self::answer::{HranaResponse, PipelineAnswer};
use self::protocol::{Condition, HranaRequest, STEPS_MAX, check_count, missing};
use self::steps::{HranaOutcome, Step};
use self::stream::{Encoding, Stream};
use crate::api::context::Call;
use crate::server::error::bad_request;
use crate::server::streams;

/// `GET /v1/db/{db}/v3` and its like: clients ask whether the version is supported.
pub(crate) async fn version(_call: &Call) -> Result<Response, ApiError> {
    Ok(StatusCode::OK.into_response())
}

/// `POST /v1/db/{db}/v3/pipeline`, also with `v2` and `v3-protobuf`.
pub(crate) async fn pipeline(db: DatabaseName, call: &mut Call) -> Result<Response, ApiError> {
    let (body, dialect) = decode::body(call, decode::pipeline).await?;
    check_count("requests", body.requests.len())?;
    let mut stream = Stream::open(call, db, body.baton.as_deref())?;
    let mut answer = PipelineAnswer::new(dialect);
    let encoding = Encoding::Results(dialect);
    let mut closed = false;
    let mut requests = body.requests.into_iter().peekable();
    while let Some(request) = requests.next() {
        let name = request.r#type.clone();
        if closed {
            answer.push(&name, Err(bad_request("the stream is closed")));
        } else if name == "execute" {
            let steps = executes(&mut stream, request, &mut requests);
            for outcome in steps::run(&mut stream, &steps, encoding).await {
                answer.push(&name, outcome.into_result().map(HranaResponse::Statement));
            }
        } else if name == "close" {
            closed = true;
            stream.close().await;
            answer.push(&name, Ok(HranaResponse::Empty));
        } else {
            answer.push(&name, Box::pin(respond(&mut stream, request, encoding)).await);
        }
    }
    let out = answer.finish((!closed).then(|| stream.baton()));
    Ok(streams::whole(dialect.content_type(), out, stream.into_memory()))
}

/// Takes an `execute` together with those that follow it, because they may be a transaction.
fn executes(
    stream: &mut Stream,
    first: HranaRequest,
    requests: &mut Peekable<impl Iterator<Item = HranaRequest>>,
) -> Vec<Step> {
    let rest = std::iter::from_fn(|| requests.next_if(|request| request.r#type == "execute"));
    let steps = std::iter::once(first).chain(rest).map(|request| match request.stmt {
        Some(stmt) => steps::of_stmt(stream, None, stmt),
        None => Step::new(None, Err(missing("execute", "stmt")), Shown::NOTHING),
    });
    steps.collect()
}

/// Carries out a request other than `execute` and `close`.
async fn respond(stream: &mut Stream, request: HranaRequest, encoding: Encoding) -> Result<HranaResponse, ApiError> {
    let HranaRequest { r#type: name, batch, sql, sql_id, .. } = request;
    let id = || sql_id.ok_or_else(|| missing(&name, "sql_id"));
    match name.as_str() {
        "batch" => {
            let steps = steps::of_batch(stream, batch.ok_or_else(|| missing("the request batch", "batch"))?)?;
            return Ok(HranaResponse::Batch(steps::run(stream, &steps, encoding).await));
        }
        "describe" => {
            let text = stream.text(sql, sql_id)?;
            return stream.describe(text).await.map(HranaResponse::Description);
        }
        "get_autocommit" => return Ok(HranaResponse::Autocommit(stream.is_autocommit())),
        "sequence" => {
            let text = stream.text(sql, sql_id)?;
            sequence(stream, &text, encoding).await?;
        }
        "store_sql" => stream.store_sql(id()?, sql.ok_or_else(|| missing(&name, "sql"))?)?,
        "close_sql" => stream.close_sql(id()?),
        other => return Err(bad_request(format!("there is no request of the type {other:?}"))),
    }
    Ok(HranaResponse::Empty)
}

/// Runs the statements of a text up to the first that fails.
async fn sequence(stream: &mut Stream, text: &str, encoding: Encoding) -> Result<(), ApiError> {
    let texts: Vec<&str> = sql::statements(text).take(STEPS_MAX + 1).collect();
    check_count("statements", texts.len())?;
    let steps = texts.into_iter().enumerate().map(|(at, text)| {
        let condition = at.checked_sub(1).map(Condition::Ok);
        Step::new(condition, crate::api::statement::statement(text.to_owned(), None), Shown::NOTHING)
    });
    let steps: Vec<Step> = steps.collect();
    let outcomes = steps::run(stream, &steps, encoding).await;
    outcomes.iter().find_map(HranaOutcome::problem).cloned().map_or(Ok(()), Err)
}
