//! A cursor: a batch whose answer is the baton, and then one entry for each row.

use std::ops::ControlFlow::{Break, Continue};

use bytes::Bytes;
use d3b::{ApiError, DatabaseName, StatementResult};
use d3b_replica::Executed;
use futures_util::StreamExt as _;
use warp::reply::Response;

use super::decode;
use super::steps::{self, HranaOutcome, Step};
use super::stream::{Encoding, Stream};
use crate::api::context::{Call, json_line, set_header};
use crate::api::results::StreamedResult;
use crate::encode::dialect::Dialect;
use crate::encode::hrana_error::step_error;
use crate::encode::protobuf::{write_bytes, write_delimited};
use crate::encode::{self, RowCounts};
use crate::server::memory::Memory;
use crate::server::streams;

/// `POST /v1/db/{db}/v3/cursor`, also with `v3-protobuf`.
///
/// The baton comes first, so all steps that may change the stream run before anything is sent. The reads after the last of them run
/// while the client receives their rows, which may be any number.
pub(crate) async fn post(db: DatabaseName, call: &mut Call) -> Result<Response, ApiError> {
    let (body, dialect) = decode::body(call, decode::cursor).await?;
    let mut stream = Stream::open(call, db, body.baton.as_deref())?;
    let steps = steps::of_batch(&mut stream, body.batch)?;
    let mut outcomes = Vec::new();
    loop {
        let must_run = |step: &Step| !step.statement.as_ref().is_ok_and(|statement| stream.can_stream(&statement.sql));
        let Some(last) = steps.iter().rposition(must_run).filter(|last| *last >= outcomes.len()) else { break };
        // These steps may begin a transaction, so the rest is checked again.
        outcomes = steps::go_on(&mut stream, &steps[..=last], Encoding::Entries(dialect), outcomes).await;
    }
    let mut out = Vec::new();
    if dialect.is_protobuf() {
        write_delimited(&mut out, |out| write_bytes(out, 1, stream.baton()));
    } else {
        out = json_line(&serde_json::json!({"baton": stream.baton(), "base_url": null}));
    }
    for (step, outcome) in outcomes.iter_mut().enumerate() {
        out.extend(take_entries(outcome, step, dialect));
    }
    if outcomes.len() == steps.len() {
        return Ok(streams::whole(dialect.cursor_type(), out, stream.into_memory()));
    }
    let no_memory = Memory::new(&call.shared.body_memory, call.caller.client());
    let _body = std::mem::replace(&mut call.body_memory, no_memory);
    let reads = CursorReads { stream, steps, outcomes, dialect, running: None, _body };
    let rest = futures_util::stream::unfold(reads, |mut reads| async { Some((reads.next().await?, reads)) });
    let mut response = streams::response(futures_util::stream::iter([out.into()]).chain(rest).map(Ok));
    set_header(&mut response, "content-type", dialect.cursor_type());
    Ok(response)
}

/// The entries of a step. Its outcome keeps what conditions ask.
fn take_entries(outcome: &mut HranaOutcome, step: usize, dialect: Dialect) -> Vec<u8> {
    match outcome {
        HranaOutcome::Skipped => Vec::new(),
        HranaOutcome::Done(entries) => std::mem::take(entries),
        HranaOutcome::Failed(problem) => step_error(step, problem, dialect),
    }
}

/// The reads at the end of a batch: the steps without an outcome.
struct CursorReads {
    stream: Stream,
    steps: Vec<Step>,
    outcomes: Vec<HranaOutcome>,
    dialect: Dialect,
    /// The first of them, if a part of it was sent.
    running: Option<StreamedResult>,
    /// The memory of `steps`.
    _body: Memory,
}

impl CursorReads {
    /// The next piece of the answer; `None` at its end.
    async fn next(&mut self) -> Option<Bytes> {
        while !self.steps.get(self.outcomes.len())?.follows(&self.outcomes, &self.stream) {
            self.outcomes.push(HranaOutcome::Skipped);
        }
        let (piece, outcome) = match self.read().await {
            Ok(piece) if self.running.is_some() => return Some(piece),
            Ok(piece) => (piece, HranaOutcome::Done(Vec::new())),
            Err(problem) => {
                (step_error(self.outcomes.len(), &problem, self.dialect).into(), HranaOutcome::Failed(problem))
            }
        };
        self.outcomes.push(outcome);
        Some(piece)
    }

    /// The next piece of a step that is due.
    async fn read(&mut self) -> Result<Bytes, ApiError> {
        let Step { statement, shown, .. } = &self.steps[self.outcomes.len()];
        let form = Encoding::Entries(self.dialect).form(self.outcomes.len(), *shown);
        let mut result = match self.running.take() {
            Some(result) => result,
            None if shown.rows => self.stream.streamed(statement.clone()?, form).await?,
            // This needs no place for a stream.
            None => return self.stream.run(statement.clone()?, None, form).await.map(Bytes::from),
        };
        Ok(match result.next().await? {
            Continue(piece) => {
                self.running = Some(result);
                piece
            }
            Break(Executed::Read { sink, .. }) => sink.finish(RowCounts::default()).into(),
            // SQLite has the last word on whether a statement writes.
            Break(Executed::Write(written)) => {
                let none = StatementResult::default();
                self.stream.encode(encode::results(&written.answer).first().unwrap_or(&none), form).into()
            }
        })
    }
}
