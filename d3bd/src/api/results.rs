//! Executes a statement and converts its result into a response.

use std::future::Future;
use std::ops::ControlFlow::{self, Break, Continue};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use d3b::position::{History, Position};
use d3b::{ApiError, Code, DatabaseName, Reason, RowSink, Statement};
use futures_util::StreamExt as _;
use tokio::sync::mpsc;
use warp::reply::Response;

use super::context::{RequestContext, ResponseExt as _, respond};
use super::parameters::{Options, RESULT_BYTES_MAX};
use crate::Result;
use crate::encode::{self, BufferSink, Form, RowCounts, StreamSink};
use crate::server::memory::Memory;
use crate::server::streams;
use d3b_replica::{Executed, Level, ReadOptions, Services, WriteOptions, WriteResponse};

/// Default timeout for a streamed read. The normal timeout still applies before the first row, and a client that stops
/// reading is disconnected much sooner.
const STREAM_TIMEOUT: Duration = Duration::from_secs(3600);

/// Builds write options lazily, because it hashes the body. Called only if the statement writes.
pub(crate) type MakeWriteOptions = Box<dyn FnOnce() -> WriteOptions + Send>;

/// A statement to execute and its result format.
pub(crate) struct Run {
    pub(crate) db: DatabaseName,
    pub(crate) statement: Statement,
    pub(crate) options: Options,
    /// `None` if only reads are allowed.
    pub(crate) write: Option<MakeWriteOptions>,
    pub(crate) form: Form,
}

impl Run {
    pub(crate) async fn run(self, ctx: &RequestContext) -> Result<Response> {
        if self.form.is_streamed() { Box::pin(self.run_streamed(ctx)).await } else { self.run_buffered(ctx).await }
    }

    async fn run_buffered(self, ctx: &RequestContext) -> Result<Response> {
        let form = self.form;
        let services = ctx.services();
        let bytes_max = usize::try_from(RESULT_BYTES_MAX).expect("64 MiB fits in usize");
        let sink = BufferSink::new(form, bytes_max, too_large, ctx.result_memory());
        let overflow = Arc::clone(&sink.overflow);
        let options = self.options.read();
        let db = self.db.clone();
        let executed =
            self.execute(services, options, sink).await.map_err(|error| overflow.get().cloned().unwrap_or(error))?;
        let history = ctx.history(&db).await;
        match executed {
            Executed::Read { sink, slot } => {
                let (mut bytes, memory) = sink.finish(read_counts(history.position(slot)));
                end_line(form, &mut bytes);
                Ok(streams::whole(form.content_type(), bytes, memory).with_position(history, slot))
            }
            Executed::Write(write_result) => Ok(write_response(form, write_result, history).await),
        }
    }

    /// Starts a statement whose result is streamed in chunks. The caller has waited for `level` under the normal timeout,
    /// because the long stream timeout applies only to the rows.
    pub(crate) fn begin(self, services: Arc<Services>, level: Level, memory: Memory) -> StreamedResult {
        let deadline = self.options.timeout.deadline_or(STREAM_TIMEOUT);
        let options = ReadOptions { level, deadline, result_bytes_max: None };
        let (mut sink, receiver) = StreamSink::new(self.form, memory);
        let work: StatementWork =
            match sink.try_inline(|sink| services.queries.read_now(&self.db, &self.statement, sink)) {
                Some(slot) => Box::pin(std::future::ready(Ok(Executed::Read { sink, slot }))),
                None => Box::pin(async move { self.execute(&services, options, sink).await }),
            };
        StreamedResult { receiver, work }
    }

    async fn run_streamed(self, ctx: &RequestContext) -> Result<Response> {
        let form = self.form;
        let request_id = ctx.request_id.clone();
        let db = self.db.clone();
        let level = ctx.services().reads.wait_until_fresh(self.options.read(), Some(&db)).await?;
        let mut result = self.begin(Arc::clone(ctx.services()), level, ctx.result_memory());
        // If the statement finishes before the first chunk fills, send a buffered response, which can still carry the
        // slot header or an error status.
        let first = result.next().await?;
        let history = ctx.history(&db).await;
        let first = match first {
            Continue(chunk) => futures_util::stream::iter([Ok(chunk)]),
            Break(Executed::Read { sink, slot }) => {
                let bytes = sink.finish(read_counts(history.position(slot)));
                return Ok(respond(form.content_type(), bytes).with_position(history, slot));
            }
            Break(Executed::Write(write_result)) => return Ok(write_response(form, write_result, history).await),
        };
        let rest = futures_util::stream::unfold(Some((result, request_id)), move |state| async move {
            let (mut result, request_id) = state?;
            let last = match result.next().await {
                Ok(Continue(chunk)) => return Some((Ok(chunk), Some((result, request_id)))),
                Ok(Break(Executed::Read { sink, slot })) => Ok(sink.finish(read_counts(history.position(slot)))),
                Ok(Break(Executed::Write(_))) => return None,
                Err(error) => {
                    let error = ApiError { request_id: Some(request_id), ..error };
                    form.encode_error(&error).ok_or_else(|| std::io::Error::other(error))
                }
            };
            Some((last.map(Bytes::from), None))
        });
        Ok(streams::response(first.chain(rest)).with_header("content-type", form.content_type()).with_history(history))
    }

    async fn execute<S: RowSink + 'static>(
        self,
        services: &Services,
        options: ReadOptions,
        sink: S,
    ) -> Result<Executed<S>> {
        let Some(write) = self.write else {
            let (sink, slot) = services.queries.read(self.db, self.statement, options, sink).await?;
            return Ok(Executed::Read { sink, slot });
        };
        services.queries.execute(self.db, self.statement, options, write, sink).await
    }
}

type StatementWork = Pin<Box<dyn Future<Output = Result<Executed<StreamSink>>> + Send>>;

/// A streamed response body. It is dropped when the client disconnects, which closes the channel and ends the read.
pub(crate) struct StreamedResult {
    receiver: mpsc::Receiver<Bytes>,
    work: StatementWork,
}

impl StreamedResult {
    /// Returns the next full chunk, or the statement's outcome.
    pub(crate) async fn next(&mut self) -> Result<ControlFlow<Executed<StreamSink>, Bytes>> {
        let result = tokio::select! {
            biased;
            Some(chunk) = self.receiver.recv() => return Ok(Continue(chunk)),
            result = &mut self.work => result,
        };
        // Chunks sent between the two checks above must precede the end of the result.
        let Ok(chunk) = self.receiver.try_recv() else { return result.map(Break) };
        self.work = Box::pin(std::future::ready(result));
        Ok(Continue(chunk))
    }
}

fn read_counts(position: Position) -> RowCounts {
    RowCounts { slot: Some(position), ..RowCounts::default() }
}

/// Appends a newline to JSON results, except in the original API's format.
pub(crate) fn end_line(form: Form, bytes: &mut Vec<u8>) {
    if matches!(form, Form::Json(..)) {
        bytes.push(b'\n');
    }
}

pub(crate) async fn write_response(form: Form, mut write_result: WriteResponse, history: History) -> Response {
    let result = encode::take_results(&mut write_result.result).into_iter().next().unwrap_or_default();
    let mut out = encode::result(result, form, Some(history.position(write_result.slot))).await;
    end_line(form, &mut out);
    respond(form.content_type(), out).with_write_headers(&write_result, history)
}

fn too_large() -> ApiError {
    ApiError::new(Code::TooLarge, format!("the result exceeds {} MiB", RESULT_BYTES_MAX >> 20))
        .with_reason(Reason::ResultTooLarge)
        .with_hint("add a LIMIT clause, or stream the result with Accept: application/x-ndjson or text/csv")
}
