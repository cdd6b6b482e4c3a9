//! `/v1/db/{db}/v2` and `/v1/db/{db}/v3`: the protocol Hrana over HTTP, which the clients of libsql speak.
//!
//! A request goes through `protocol` (JSON), `baton` (the state of the stream), `steps` (conditions and order), and `stream`
//! (transactions and statements).

mod baton;
mod control;
pub(super) mod problem;
mod protocol;
mod steps;
mod stream;

use std::iter::Peekable;

use d3b::json::write_list;
use d3b::{Code, DatabaseName, Problem, Shown, sql};
use futures_util::{StreamExt as _, TryStreamExt as _};
use http_body_util::BodyExt as _;
use hyper::StatusCode;
use serde::de::DeserializeOwned;
use serde_json::json;
use warp::reply::{Reply, Response};

use self::protocol::{Condition, CursorBody, HranaBatch, HranaRequest, Pipeline, Stmt};
use self::steps::{HranaOutcome, Step};
use self::stream::{Encoding, Stream};
use super::body::utf8;
use super::call::{self, Call};
use super::encode::hrana_error::{Error, step_error};
use super::problem::bad_request;
use super::streams;

/// The most steps of a batch, and requests of a pipeline.
const STEPS_MAX: usize = 10_000;

/// The content type of a cursor.
const CURSOR_TYPE: &str = "application/x-ndjson";

/// `GET /v1/db/{db}/v2` and `GET /v1/db/{db}/v3`: clients ask whether the version is supported.
pub(crate) async fn version(_call: &Call) -> Result<Response, Problem> {
    Ok(StatusCode::OK.into_response())
}

/// `POST /v1/db/{db}/v2/pipeline` and `POST /v1/db/{db}/v3/pipeline`.
pub(crate) async fn pipeline(db: DatabaseName, call: &mut Call) -> Result<Response, Problem> {
    let body: Pipeline = read(call).await?;
    check_count("requests", body.requests.len())?;
    let mut stream = Stream::open(call, db, body.baton.as_deref())?;
    let mut closed = false;
    let mut out = b"{\"results\":[".to_vec();
    let mut requests = body.requests.into_iter().peekable();
    while let Some(request) = requests.next() {
        if closed {
            write_error(&mut out, &bad_request("the stream is closed"));
        } else if request.r#type == "execute" {
            for outcome in execute(&mut stream, request, &mut requests).await {
                match outcome {
                    HranaOutcome::Done(result) => write_ok(&mut out, "execute", Some(&result)),
                    HranaOutcome::Failed(problem) => write_error(&mut out, &problem),
                    HranaOutcome::Skipped => write_error(&mut out, &bad_request("the statement was not run")),
                }
            }
        } else if request.r#type == "close" {
            stream.close().await;
            closed = true;
            write_ok(&mut out, "close", None);
        } else if let Err(problem) = answer(&mut stream, request, &mut out).await {
            write_error(&mut out, &problem);
        }
    }
    if out.ends_with(b",") {
        out.pop();
    }
    let (baton, memory) = stream.finish();
    out.extend_from_slice(b"],\"baton\":");
    out.extend_from_slice(json!((!closed).then_some(baton)).to_string().as_bytes());
    out.extend_from_slice(b",\"base_url\":null}\n");
    Ok(streams::whole("application/json", out, memory))
}

/// `POST /v1/db/{db}/v3/cursor`.
pub(crate) async fn cursor(db: DatabaseName, call: &mut Call) -> Result<Response, Problem> {
    let body: CursorBody = read(call).await?;
    let mut stream = Stream::open(call, db, body.baton.as_deref())?;
    let steps = batch(&stream, body.batch)?;
    if let [Step { condition: None, control: None, statement: Ok(statement), shown }] = steps.as_slice()
        && let Some(run) = stream.streamed(statement, *shown)
    {
        let first = cursor_line(&stream.finish().0);
        return Ok(match run.run(call).await {
            Ok(response) => after(first, response),
            Err(problem) => call::respond(StatusCode::OK, CURSOR_TYPE, [first, step_error(0, &problem)].concat()),
        });
    }
    let outcomes = steps::run(&mut stream, &steps, Encoding::Entries).await;
    let (baton, memory) = stream.finish();
    let mut out = cursor_line(&baton);
    for (step, outcome) in outcomes.into_iter().enumerate() {
        match outcome {
            HranaOutcome::Skipped => {}
            HranaOutcome::Done(entries) => out.extend_from_slice(&entries),
            HranaOutcome::Failed(problem) => out.extend_from_slice(&step_error(step, &problem)),
        }
    }
    Ok(streams::whole(CURSOR_TYPE, out, memory))
}

/// The first line of a cursor.
fn cursor_line(baton: &str) -> Vec<u8> {
    format!("{}\n", json!({"baton": baton, "base_url": null})).into_bytes()
}

/// Puts a line before the body of a response.
fn after(first: Vec<u8>, response: Response) -> Response {
    let (mut parts, body) = response.into_parts();
    let body = body.into_data_stream().map_err(std::io::Error::other);
    let first = futures_util::stream::once(std::future::ready(Ok(first.into())));
    let mut response = streams::response(first.chain(body));
    parts.headers.remove(hyper::header::CONTENT_LENGTH);
    *response.headers_mut() = parts.headers;
    response
}

async fn read<T: DeserializeOwned>(call: &mut Call) -> Result<T, Problem> {
    let body = call.json_body().await?;
    serde_json::from_str(&utf8(&body)?)
        .map_err(|error| bad_request(format!("the body is not a request of Hrana: {error}")))
}

fn check_count(what: &str, count: usize) -> Result<(), Problem> {
    if count <= STEPS_MAX {
        return Ok(());
    }
    Err(Problem::new(Code::TooLarge, format!("{count} {what} are more than {STEPS_MAX}")))
}

/// Runs an `execute` together with those that follow it, because they may be a transaction.
async fn execute(
    stream: &mut Stream,
    first: HranaRequest,
    requests: &mut Peekable<impl Iterator<Item = HranaRequest>>,
) -> Vec<HranaOutcome> {
    let rest = std::iter::from_fn(|| requests.next_if(|request| request.r#type == "execute"));
    let steps = std::iter::once(first).chain(rest).map(|request| match request.stmt {
        Some(stmt) => step(stream, None, stmt),
        None => Step::new(None, Err(missing("execute", "stmt")), Shown::NOTHING),
    });
    let steps: Vec<Step> = steps.collect();
    steps::run(stream, &steps, Encoding::Results).await
}

fn batch(stream: &Stream, batch: HranaBatch) -> Result<Vec<Step>, Problem> {
    check_count("steps", batch.steps.len())?;
    Ok(batch.steps.into_iter().map(|it| step(stream, it.condition, it.stmt)).collect())
}

fn step(stream: &Stream, condition: Option<Condition>, stmt: Stmt) -> Step {
    let shown = Shown { rows: stmt.want_rows.unwrap_or(true), summary: true };
    Step::new(condition, stream.statement(stmt), shown)
}

/// Answers a request other than `execute` and `close`.
async fn answer(stream: &mut Stream, request: HranaRequest, out: &mut Vec<u8>) -> Result<(), Problem> {
    match request.r#type.as_str() {
        "batch" => {
            let steps = batch(stream, request.batch.ok_or_else(|| missing("batch", "batch"))?)?;
            let outcomes = steps::run(stream, &steps, Encoding::Results).await;
            write_ok(out, "batch", Some(&batch_result(&outcomes)));
        }
        "sequence" => {
            let text = stream.text(request.sql, request.sql_id)?;
            sequence(stream, &text).await?;
            write_ok(out, "sequence", None);
        }
        "describe" => {
            let text = stream.text(request.sql, request.sql_id)?;
            let description = stream.describe(text).await?;
            write_ok(out, "describe", Some(description.to_string().as_bytes()));
        }
        "store_sql" => {
            let (id, text) = (request.sql_id, request.sql);
            let id = id.ok_or_else(|| missing("store_sql", "sql_id"))?;
            stream.store_sql(id, text.ok_or_else(|| missing("store_sql", "sql"))?)?;
            write_ok(out, "store_sql", None);
        }
        "close_sql" => {
            stream.close_sql(request.sql_id.ok_or_else(|| missing("close_sql", "sql_id"))?);
            write_ok(out, "close_sql", None);
        }
        "get_autocommit" => {
            let response = json!({"type": "get_autocommit", "is_autocommit": stream.is_autocommit()});
            out.extend_from_slice(json!({"type": "ok", "response": response}).to_string().as_bytes());
            out.push(b',');
        }
        other => return Err(bad_request(format!("there is not a request of the type {other:?}"))),
    }
    Ok(())
}

/// Runs the statements of a text up to the first that fails.
async fn sequence(stream: &mut Stream, text: &str) -> Result<(), Problem> {
    let texts: Vec<&str> = sql::statements(text).take(STEPS_MAX + 1).collect();
    check_count("statements", texts.len())?;
    let steps = texts.into_iter().enumerate().map(|(at, text)| {
        let condition = at.checked_sub(1).map(Condition::Ok);
        Step::new(condition, super::statement::statement(text.to_owned(), None), Shown::NOTHING)
    });
    let steps: Vec<Step> = steps.collect();
    let outcomes = steps::run(stream, &steps, Encoding::Results).await;
    outcomes.iter().find_map(HranaOutcome::problem).cloned().map_or(Ok(()), Err)
}

fn missing(request: &str, member: &str) -> Problem {
    bad_request(format!("the request {request} needs {member}"))
}

fn batch_result(outcomes: &[HranaOutcome]) -> Vec<u8> {
    let mut out = b"{\"step_results\":".to_vec();
    write_list(&mut out, outcomes, |out, outcome| match outcome {
        HranaOutcome::Done(result) => out.extend_from_slice(result),
        HranaOutcome::Failed(_) | HranaOutcome::Skipped => out.extend_from_slice(b"null"),
    });
    out.extend_from_slice(b",\"step_errors\":");
    let errors: Vec<_> = outcomes.iter().map(|outcome| outcome.problem().map(Error::from)).collect();
    serde_json::to_writer(&mut out, &errors).expect("writing into memory does not fail");
    out.push(b'}');
    out
}

/// Writes a result of a pipeline, with a comma after it.
fn write_ok(out: &mut Vec<u8>, kind: &str, result: Option<&[u8]>) {
    out.extend_from_slice(b"{\"type\":\"ok\",\"response\":{\"type\":\"");
    out.extend_from_slice(kind.as_bytes());
    out.push(b'"');
    if let Some(result) = result {
        out.extend_from_slice(b",\"result\":");
        out.extend_from_slice(result);
    }
    out.extend_from_slice(b"}},");
}

fn write_error(out: &mut Vec<u8>, problem: &Problem) {
    let error = json!({"type": "error", "error": Error::from(problem)});
    out.extend_from_slice(error.to_string().as_bytes());
    out.push(b',');
}
