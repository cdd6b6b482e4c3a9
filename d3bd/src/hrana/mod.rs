//! [Hrana](https://github.com/tursodatabase/libsql/blob/main/docs/HRANA_3_SPEC.md), the protocol used by libsql
//! clients.
//!
//! A request passes through `decode` (JSON or protobuf), `baton` (stream state), `steps` (conditions and ordering),
//! `stream` (transactions and statements) and `response`. The pipeline endpoint in this module, `cursor` and the
//! `legacy` endpoints differ only in their envelopes. `socket` translates each WebSocket request into a pipeline or
//! cursor request.

mod baton;
pub(crate) mod cursor;
mod decode;
pub(crate) mod error;
pub(crate) mod legacy;
mod protocol;
mod response;
pub(crate) mod socket;
mod steps;
mod stream;

use std::iter::Peekable;

use d3b::{DatabaseName, ResultParts, sql};
use hyper::StatusCode;
use warp::reply::{Reply, Response};

use self::protocol::{Condition, HranaRequest, STEPS_MAX, missing};
use self::response::{HranaResponse, PipelineResponse};
use self::steps::{HranaOutcome, Step};
use self::stream::{Encoding, Stream};
use crate::api::context::RequestContext;
use crate::encode::hrana_error::Error;
use crate::server::streams;
use crate::{Result, bad_request};

/// `GET /v1/db/{db}/v3` and similar paths, which clients use to probe for version support.
pub(crate) async fn version(_db: DatabaseName, _ctx: &mut RequestContext) -> Result<Response> {
    Ok(StatusCode::OK.into_response())
}

/// `POST /v1/db/{db}/v3/pipeline` and its `v2` and `v3-protobuf` variants.
pub(crate) async fn pipeline(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    let (body, dialect) = decode::body(ctx, decode::pipeline).await?;
    let mut stream = Stream::open(ctx, db, body.baton.as_deref())?;
    steps::admit(&mut stream, "requests", body.requests.len())?;
    let mut response = PipelineResponse::new(dialect);
    let encoding = Encoding::Results(dialect);
    let mut closed = false;
    let is_close = |request: &HranaRequest| request.r#type == "close";
    let mut requests = body.requests.into_iter().peekable();
    while let Some(request) = requests.next() {
        stream.cooperate().await;
        if closed {
            response.push(&request.r#type, Err(Error::new(&bad_request("the stream is closed"), dialect)));
        } else if request.r#type == "execute" {
            let steps = executes(&mut stream, request, &mut requests).await;
            stream.is_ending = requests.peek().is_some_and(is_close);
            for outcome in steps::run(&mut stream, &steps, encoding).await {
                response.push("execute", outcome.into_result(dialect).map(HranaResponse::Statement));
            }
        } else if is_close(&request) {
            closed = true;
            stream.close().await;
            response.push("close", Ok(HranaResponse::Empty));
        } else {
            let name = request.r#type.clone();
            stream.is_ending = requests.peek().is_some_and(is_close);
            let result = Box::pin(respond(&mut stream, request, encoding)).await;
            response.push(&name, result.map_err(|error| Error::new(&stream.count_error(error), dialect)));
        }
    }
    let out = response.finish((!closed).then(|| stream.baton()));
    Ok(streams::whole(dialect.content_type(), out, stream.take_memory()))
}

/// Collects consecutive `execute` requests, because together they may form a transaction.
async fn executes(
    stream: &mut Stream,
    first: HranaRequest,
    requests: &mut Peekable<impl Iterator<Item = HranaRequest>>,
) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut next = Some(first);
    while let Some(request) = next {
        steps.push(match request.stmt {
            Some(stmt) => steps::from_stmt(stream, None, stmt).await,
            None => Step::new(None, Err(missing("execute", "stmt")), ResultParts::NOTHING),
        });
        next = requests.next_if(|request| request.r#type == "execute");
    }
    steps
}

/// Handles any request other than `execute` and `close`.
async fn respond(stream: &mut Stream, request: HranaRequest, encoding: Encoding) -> Result<HranaResponse> {
    let HranaRequest { r#type: name, batch, sql, sql_id, .. } = request;
    let id = || sql_id.ok_or_else(|| missing(&name, "sql_id"));
    match name.as_str() {
        "batch" => {
            let steps = steps::from_batch(stream, batch.ok_or_else(|| missing("a batch request", "batch"))?).await?;
            return Ok(HranaResponse::Batch(steps::run(stream, &steps, encoding).await));
        }
        "describe" => {
            let text = stream.text(sql, sql_id)?;
            return stream.describe(text.into()).await.map(HranaResponse::Description);
        }
        "get_autocommit" => return Ok(HranaResponse::Autocommit(stream.is_autocommit())),
        "sequence" => {
            let text = stream.text(sql, sql_id)?;
            sequence(stream, &text, encoding).await?;
        }
        "store_sql" => stream.store_sql(id()?, sql.ok_or_else(|| missing(&name, "sql"))?)?,
        "close_sql" => stream.close_sql(id()?),
        other => return Err(bad_request(format_args!("unknown request type {other:?}"))),
    }
    Ok(HranaResponse::Empty)
}

/// Runs the statements in `text`, stopping at the first failure.
async fn sequence(stream: &mut Stream, text: &str, encoding: Encoding) -> Result<()> {
    let texts: Vec<&str> = sql::statements(text).take(STEPS_MAX + 1).collect();
    steps::admit(stream, "statements", texts.len())?;
    let mut steps = Vec::new();
    for (at, text) in texts.into_iter().enumerate() {
        stream.cooperate().await;
        let condition = at.checked_sub(1).map(Condition::Ok);
        steps.push(Step::new(condition, crate::api::statement::statement(text.to_owned(), None), ResultParts::NOTHING));
    }
    let outcomes = steps::run(stream, &steps, encoding).await;
    outcomes
        .into_iter()
        .try_for_each(|outcome| if let HranaOutcome::Failed(error) = outcome { Err(error) } else { Ok(()) })
}
