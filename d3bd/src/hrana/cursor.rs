//! Cursors: batches whose response is the baton followed by a stream of entries, one per row.

use std::ops::ControlFlow::{Break, Continue};
use std::time::Duration;

use bytes::Bytes;
use d3b::session::StreamState;
use d3b::{ApiError, DatabaseName, ResultParts, Statement};
use d3b_replica::{Executed, Level};
use futures_util::StreamExt as _;
use warp::reply::Response;

use super::decode;
use super::steps::{self, HranaOutcome, Step};
use super::stream::{Encoding, Stream};
use crate::api::context::{RequestContext, ResponseExt as _, json_line, request_digest, respond};
use crate::api::results::StreamedResult;
use crate::encode::dialect::Dialect;
use crate::encode::hrana_error::Error;
use crate::encode::protobuf::{write_bytes, write_delimited};
use crate::encode::{self, RowCounts};
use crate::server::memory::{Memory, held};
use crate::server::streams;
use crate::{Result, bad_request};

/// How long the baton is held back, so that a small result can be sent with it in one write.
const FIRST_ROWS_TIMEOUT: Duration = Duration::from_millis(100);
/// How long the baton waits for this replica to catch up. A linked program cannot interrupt a read until it has the baton.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// `POST /v1/db/{db}/v3/cursor` and its `v3-protobuf` variant.
///
/// The baton is sent first, so every step that can change the stream state runs before the response starts. Any reads
/// after the last such step are streamed, with no limit on the number of rows.
pub(crate) async fn post(db: DatabaseName, ctx: &mut RequestContext) -> Result<Response> {
    let (body, dialect) = decode::body(ctx, decode::cursor).await?;
    let mut stream = Stream::open(ctx, db, body.baton.as_deref())?;
    if dialect == Dialect::Extended {
        body.settings.map_or(Ok(()), |settings| stream.configure(&settings))?;
        stream.time_zone = body.time_zone.as_deref().map(decode::time_zone).transpose()?;
    }
    let steps = steps::from_batch(&mut stream, body.batch).await?;
    let key = if dialect == Dialect::Extended { ctx.idempotency_key()? } else { None };
    if key.is_some() && steps.len() != 1 {
        return Err(bad_request(format!("an idempotency key covers one statement, not {}", steps.len())));
    }
    if dialect == Dialect::Extended && body.begin {
        let form = Encoding::Entries(dialect).form(0, ResultParts::NOTHING);
        // The error comes with a baton, because it may have ended the stream.
        if let Err(error) = Box::pin(stream.run(Statement::new("BEGIN"), None, form)).await {
            let state = json_line(&StreamState { has_failed_to_begin: true, ..stream.extended_state() });
            return Ok(respond(
                dialect.cursor_type(),
                [state, Error::new(&error, dialect).step_entry(0, dialect)].concat(),
            ));
        }
    }
    stream.request = key.map(|key| (key, request_digest(&[b"cursor", ctx.json.get().map_or(&[], |body| body)])));
    let no_memory = Memory::new(&ctx.shared.body_memory, ctx.caller.client());
    let body = std::mem::replace(&mut ctx.body_memory, no_memory);
    let last = last_to_run(&mut stream, &steps, 0).await;
    // The library gives up on a replica that is silent, and with it on the statement's place in the queue or its write lock.
    if dialect == Dialect::Extended && last.is_some_and(|last| last + 1 == steps.len()) {
        let response = Box::pin(run(stream, steps, last, dialect, body));
        return Ok(streams::with_keep_alive(dialect.cursor_type(), ctx.is_large(), response).await);
    }
    Ok(run(stream, steps, last, dialect, body).await)
}

/// Runs the steps up to the [`last`](last_to_run) that cannot be streamed, and starts the response.
/// `_body` is the memory reservation for `steps`.
async fn run(
    mut stream: Stream,
    steps: Vec<Step>,
    mut last: Option<usize>,
    dialect: Dialect,
    _body: Memory,
) -> Response {
    let mut outcomes = Vec::new();
    while let Some(end) = last {
        outcomes = steps::resume(&mut stream, &steps[..=end], Encoding::Entries(dialect), outcomes).await;
        // These steps may have started a transaction, so re-check the remaining ones.
        last = last_to_run(&mut stream, &steps, outcomes.len()).await;
    }
    let mut level = None;
    if outcomes.len() < steps.len() {
        level = tokio::time::timeout(CATCH_UP_TIMEOUT, stream.prepare_streaming()).await.ok();
        if level.is_none() {
            // If the stream is known to have ended, the baton must start a new one, however long that takes.
            level = stream.check_database().await.err().map(Err);
            // If the replica has missed a change of the name, this request and the next one fail with `conflict`.
            stream.bind_to_current().await;
        }
    }
    let mut out = Vec::new();
    if dialect.is_protobuf() {
        write_delimited(&mut out, |out| write_bytes(out, 1, stream.baton()));
    } else if dialect == Dialect::Extended {
        out = json_line(&stream.extended_state());
    } else {
        out = json_line(&serde_json::json!({"baton": stream.baton(), "base_url": null}));
    }
    for (step, outcome) in outcomes.iter_mut().enumerate() {
        out.extend(take_entries(outcome, step, dialect));
    }
    if outcomes.len() == steps.len() {
        return streams::whole(dialect.cursor_type(), out, stream.take_memory());
    }
    let memory = stream.take_memory();
    let reads = CursorReads { stream, steps, outcomes, dialect, level, running: None, _body };
    let is_single = reads.steps.len() == 1;
    let rest = futures_util::stream::unfold(reads, |mut reads| async {
        let chunk = reads.next().await?;
        Some(((chunk, reads.running.is_none()), reads))
    });
    let mut rest = Box::pin(rest.peekable());
    if is_single && let Ok(Some((chunk, true))) = tokio::time::timeout(FIRST_ROWS_TIMEOUT, rest.as_mut().peek()).await {
        out.extend_from_slice(chunk);
        return respond(dialect.cursor_type(), out);
    }
    let chunks = futures_util::stream::iter([held(out, memory)]).chain(rest.map(|(chunk, _)| chunk));
    streams::response(chunks.map(Ok)).with_header("content-type", dialect.cursor_type())
}

/// Returns the last step from `first` on that cannot be streamed.
async fn last_to_run(stream: &mut Stream, steps: &[Step], first: usize) -> Option<usize> {
    for (at, step) in steps.iter().enumerate().skip(first).rev() {
        stream.cooperate().await;
        if step.functions.is_some() || !step.statement.as_ref().is_ok_and(|it| stream.can_stream(&it.sql)) {
            return Some(at);
        }
    }
    None
}

/// Takes a step's encoded entries. The outcome keeps its status for later conditions.
fn take_entries(outcome: &mut HranaOutcome, step: usize, dialect: Dialect) -> Vec<u8> {
    match outcome {
        HranaOutcome::Done(entries) => std::mem::take(entries),
        other => other.error(dialect).map_or_else(Vec::new, |error| error.step_entry(step, dialect)),
    }
}

/// The trailing reads of a batch: the steps that have no outcome yet.
struct CursorReads {
    stream: Stream,
    steps: Vec<Step>,
    outcomes: Vec<HranaOutcome>,
    dialect: Dialect,
    /// The consistency level that the replica has reached, or the error for all of these steps. `None` while it catches up.
    level: Option<Result<Level>>,
    /// The current step's result, if it has been partly sent.
    running: Option<StreamedResult>,
    /// The memory reservation for `steps`.
    _body: Memory,
}

impl CursorReads {
    /// Returns the next chunk of the response, or `None` at the end.
    async fn next(&mut self) -> Option<Bytes> {
        self.stream.cooperate().await;
        while !self.steps.get(self.outcomes.len())?.should_run(&self.outcomes, &self.stream) {
            self.outcomes.push(HranaOutcome::Skipped);
        }
        let (chunk, outcome) = match self.read().await {
            Ok(chunk) if self.running.is_some() => return Some(chunk),
            Ok(chunk) => (chunk, HranaOutcome::Done(Vec::new())),
            Err(error) => {
                self.stream.follow_error(&error);
                let entry = Error::new(&error, self.dialect).step_entry(self.outcomes.len(), self.dialect);
                // Later conditions need only the status.
                (entry.into(), HranaOutcome::Failed(ApiError::new(error.code, "")))
            }
        };
        self.outcomes.push(outcome);
        Some(chunk)
    }

    /// Returns the next chunk of the current step.
    async fn read(&mut self) -> Result<Bytes> {
        let Step { statement, shown, .. } = &self.steps[self.outcomes.len()];
        let form = Encoding::Entries(self.dialect).form(self.outcomes.len(), *shown);
        let level = match self.level.take() {
            Some(level) => level,
            None => self.stream.prepare_streaming().await,
        };
        let level = self.level.insert(level).clone()?;
        let is_first = self.running.is_none();
        if is_first {
            self.stream.pace().await;
        }
        let mut result = match self.running.take() {
            Some(result) => result,
            None if shown.rows => self.stream.streamed(statement.clone()?, form, level)?,
            // No rows are returned, so no streaming permit is needed.
            None => return self.stream.run(statement.clone()?, None, form).await?.complete().map(Bytes::from),
        };
        let next = result.next().await;
        // Another database may have taken the name while an earlier step was streamed. Later chunks share the first one's snapshot.
        if is_first {
            match next {
                Err(error) => return Err(Box::pin(self.stream.after_failure(error)).await),
                Ok(Break(Executed::Write(_))) => {}
                Ok(_) => self.stream.check_read().await?,
            }
        }
        Ok(match next? {
            Continue(chunk) => {
                self.running = Some(result);
                chunk
            }
            Break(Executed::Read { sink, .. }) => {
                let last_insert_rowid = self.stream.counters().last_insert_rowid;
                sink.finish(RowCounts { last_insert_rowid, ..RowCounts::default() }).into()
            }
            // The statement looked like a read, but SQLite classified it as a write.
            Break(Executed::Write(mut written)) => {
                let result = encode::take_results(&mut written.result).into_iter().next().unwrap_or_default();
                self.stream.encode(result, form).await.into()
            }
        })
    }
}
