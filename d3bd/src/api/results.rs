//! Runs a statement and makes a response of its result.

use std::future::Future;
use std::ops::ControlFlow::{self, Break, Continue};
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use d3b::operation::StatementResult;
use d3b::{ApiError, Code, DatabaseName, RowSink, Slot, Statement};
use futures_util::StreamExt as _;
use hyper::StatusCode;
use tokio::sync::mpsc;
use warp::reply::Response;

use super::context::{Call, respond, set_header, with_slot};
use super::parameters::{RESULT_BYTES_MAX, ReadParameters};
use crate::encode::{self, BufferSink, Form, RowCounts, StreamSink};
use crate::server::memory::Memory;
use crate::server::streams;
use d3b_replica::{Executed, Handle, ReadOptions, WriteAnswer, WriteOptions};

/// The default timeout of a streamed read. The wait before the first row has the usual timeout, and a client that stops
/// reading ends the read much sooner.
const STREAM_TIMEOUT: Duration = Duration::from_secs(3600);

/// Makes the options of a write. It is called only if the statement writes, because it computes a digest of the body.
pub(crate) type MakeWriteOptions = Box<dyn FnOnce() -> WriteOptions + Send>;

/// A statement to run, and the form of its result.
pub(crate) struct Run {
    pub(crate) db: DatabaseName,
    pub(crate) statement: Statement,
    pub(crate) read: ReadParameters,
    /// `None` if only reads are allowed.
    pub(crate) write: Option<MakeWriteOptions>,
    pub(crate) form: Form,
}

impl Run {
    pub(crate) async fn run(self, call: &Call) -> Result<Response, ApiError> {
        if self.form.is_streamed() { Box::pin(self.run_streamed(call)).await } else { self.run_buffered(call).await }
    }

    async fn run_buffered(self, call: &Call) -> Result<Response, ApiError> {
        let form = self.form;
        let handle = call.handle();
        let bytes_max = usize::try_from(RESULT_BYTES_MAX).expect("64 MiB fit");
        let sink = BufferSink::new(form, bytes_max, call.result_memory());
        let overflow = sink.overflow();
        let options = self.read.options();
        match self.execute(handle, options, sink).await {
            Ok(Executed::Read { sink, slot }) => {
                let (mut bytes, memory) = sink.finish(ended(slot));
                end_line(form, &mut bytes);
                Ok(with_slot(streams::whole(form.content_type(), bytes, memory), slot))
            }
            Ok(Executed::Write(answer)) => Ok(written(form, &answer)),
            Err(problem) => Err(overflow.explain(problem, too_large)),
        }
    }

    /// Begins a statement whose result is sent piece by piece.
    pub(crate) async fn begin(self, handle: Handle, memory: Memory) -> Result<StreamedResult, ApiError> {
        // Waits for the consistency level with the usual timeout. The long timeout of a stream applies to its rows
        // only.
        let level = handle.wait_until_fresh(self.read.options(), Some(&self.db)).await?;
        let deadline = self.read.timeout.deadline_or(STREAM_TIMEOUT);
        let form = self.form;
        let options = ReadOptions { level, deadline, result_bytes_max: None };
        let (sink, receiver) = StreamSink::new(form, memory);
        let work: StatementWork = Box::pin(async move { self.execute(&handle, options, sink).await });
        Ok(StreamedResult { receiver, work, form })
    }

    async fn run_streamed(self, call: &Call) -> Result<Response, ApiError> {
        let form = self.form;
        let request_id = call.request_id.clone();
        let mut result = self.begin(call.handle().clone(), call.result_memory()).await?;
        // If the statement ends before the first piece is full, the response is sent as a whole. It can then have the
        // slot in its headers, or an error status.
        let first = match result.next().await? {
            Continue(piece) => futures_util::stream::iter([Ok(piece)]),
            Break(Executed::Read { sink, slot }) => return Ok(whole(form, sink.finish(ended(slot)), slot)),
            Break(Executed::Write(answer)) => return Ok(written(form, &answer)),
        };
        let rest = futures_util::stream::unfold(Some(result), move |result| {
            let request_id = request_id.clone();
            async { result?.next_piece(request_id).await }
        });
        let mut response = streams::response(first.chain(rest));
        set_header(&mut response, "content-type", form.content_type());
        Ok(response)
    }

    async fn execute<S: RowSink + 'static>(
        self,
        handle: &Handle,
        options: ReadOptions,
        sink: S,
    ) -> Result<Executed<S>, ApiError> {
        let Some(write) = self.write else {
            let (sink, slot) = handle.read(self.db, self.statement, options, sink).await?;
            return Ok(Executed::Read { sink, slot });
        };
        handle.execute(self.db, self.statement, options, write, sink).await
    }
}

type StatementWork = Pin<Box<dyn Future<Output = Result<Executed<StreamSink>, ApiError>> + Send>>;

/// The body of a streamed response. If the client goes away, this is dropped, and the read ends because nothing
/// receives its pieces.
pub(crate) struct StreamedResult {
    receiver: mpsc::Receiver<Bytes>,
    work: StatementWork,
    form: Form,
}

impl StreamedResult {
    /// The next full piece, or the end of the statement.
    pub(crate) async fn next(&mut self) -> Result<ControlFlow<Executed<StreamSink>, Bytes>, ApiError> {
        let result = tokio::select! {
            biased;
            Some(piece) = self.receiver.recv() => return Ok(Continue(piece)),
            result = &mut self.work => result,
        };
        // Pieces that were sent between the two checks above come before the end of the result.
        let Ok(piece) = self.receiver.try_recv() else { return result.map(Break) };
        self.work = Box::pin(std::future::ready(result));
        Ok(Continue(piece))
    }

    /// The next piece of the body, and the rest unless this piece is the last one.
    async fn next_piece(mut self, request_id: String) -> Option<(std::io::Result<Bytes>, Option<StreamedResult>)> {
        let last = match self.next().await {
            Ok(Continue(piece)) => return Some((Ok(piece), Some(self))),
            Ok(Break(Executed::Read { sink, slot })) => Ok(sink.finish(ended(slot))),
            Ok(Break(Executed::Write(_))) => return None,
            Err(problem) => {
                let problem = ApiError { request_id: Some(request_id), ..problem };
                encode::Encoder::new(self.form).broken_off(&problem).ok_or_else(|| std::io::Error::other(problem))
            }
        };
        Some((last.map(Bytes::from), None))
    }
}

fn ended(slot: Slot) -> RowCounts {
    RowCounts { slot: Some(slot), ..RowCounts::default() }
}

/// A JSON object ends with a newline. The original wire form never did.
pub(crate) fn end_line(form: Form, bytes: &mut Vec<u8>) {
    if matches!(form, Form::Json(..)) {
        bytes.push(b'\n');
    }
}

fn whole(form: Form, mut bytes: Vec<u8>, slot: Slot) -> Response {
    end_line(form, &mut bytes);
    with_slot(respond(StatusCode::OK, form.content_type(), bytes), slot)
}

pub(crate) fn written(form: Form, answer: &WriteAnswer) -> Response {
    let mut out = Vec::with_capacity(encode::USUAL_BYTES);
    let none = StatementResult::default();
    let result = encode::results(&answer.answer).first().unwrap_or(&none);
    encode::write_result(&mut out, result, form, Some(answer.slot));
    end_line(form, &mut out);
    of_write(respond(StatusCode::OK, form.content_type(), out), answer)
}

/// Adds the slot of a write, and the idempotency key under which its outcome is stored.
pub(crate) fn of_write(mut response: Response, answer: &WriteAnswer) -> Response {
    if let Some(key) = &answer.key {
        set_header(&mut response, "idempotency-key", key.as_str());
    }
    with_slot(response, answer.slot)
}

fn too_large() -> ApiError {
    ApiError::new(Code::TooLarge, format!("the result is larger than {} MiB", RESULT_BYTES_MAX >> 20))
        .with_hint("ask for less with LIMIT, or for a streamed form: Accept: application/x-ndjson or text/csv")
}
