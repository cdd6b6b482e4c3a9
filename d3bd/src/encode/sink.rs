//! Receives SQLite's rows: into memory with a bound, or piece by piece to a client that reads along.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::{ApiError, RowSink, SinkClosed, ValueRef};
use tokio::sync::mpsc;

use super::{Encoder, Form, RowCounts, USUAL_BYTES, size_bound};
use crate::server::memory::{Memory, held};

/// How many bytes are collected before they are sent.
const PIECE: usize = 64 << 10;
/// A streamed row of more bytes is charged to its client until it is sent.
const LARGE_ROW: usize = 4 * PIECE;
/// How many pieces may wait for the client.
const PIECES_MAX: usize = 4;
/// How long a client may leave all its pieces waiting before the read is ended.
const STALL_MAX: Duration = Duration::from_secs(10);

/// Tells whether a [`BufferSink`] has ended its read, and why. It outlives the sink, which is lost if the read fails.
#[derive(Debug, Clone, Default)]
pub(crate) struct Overflow {
    cause: Arc<OnceLock<SinkFailure>>,
}

#[derive(Debug)]
enum SinkFailure {
    /// The result was larger than its bound.
    TooLarge,
    /// The client has no memory left for results.
    Refused(ApiError),
}

impl Overflow {
    /// What the client of a failed read is told. `too_large` describes a result that was larger than its bound.
    pub(crate) fn explain(&self, problem: ApiError, too_large: impl FnOnce() -> ApiError) -> ApiError {
        match self.cause.get() {
            None => problem,
            Some(SinkFailure::TooLarge) => too_large(),
            Some(SinkFailure::Refused(refusal)) => refusal.clone(),
        }
    }

    /// Notes the first cause.
    fn close(&self, cause: SinkFailure) -> SinkClosed {
        let _ = self.cause.set(cause);
        SinkClosed
    }
}

/// Collects a whole result in memory.
#[derive(Debug)]
pub(crate) struct BufferSink {
    form: Form,
    encoder: Encoder,
    out: Vec<u8>,
    bytes_max: usize,
    memory: Memory,
    overflow: Overflow,
}

impl BufferSink {
    /// A sink that ends the read once the result has more than `bytes_max` encoded bytes, or no memory is left for it.
    pub(crate) fn new(form: Form, bytes_max: usize, memory: Memory) -> BufferSink {
        let encoder = Encoder::new(form);
        let out = Vec::with_capacity(USUAL_BYTES);
        let overflow = Overflow::default();
        BufferSink { form, encoder, out, bytes_max, memory, overflow }
    }

    /// Tells after a failed read whether this sink was the cause.
    pub(crate) fn overflow(&self) -> Overflow {
        self.overflow.clone()
    }

    /// The encoded result, and the memory that it has reserved.
    pub(crate) fn finish(mut self, end: RowCounts) -> (Vec<u8>, Memory) {
        self.encoder.end(&mut self.out, end);
        (self.out, self.memory)
    }
}

impl RowSink for BufferSink {
    fn columns(&mut self, names: &[String], types: &[String]) -> Result<(), SinkClosed> {
        self.encoder.columns(&mut self.out, names, types);
        Ok(())
    }

    fn row(&mut self, values: &[ValueRef<'_>]) -> Result<(), SinkClosed> {
        let refused = |refusal| self.overflow.close(SinkFailure::Refused(refusal));
        self.memory.grow(self.out.len() + values.iter().map(size_bound).sum::<usize>()).map_err(refused)?;
        self.encoder.row(&mut self.out, values);
        if self.out.len() > self.bytes_max {
            return Err(self.overflow.close(SinkFailure::TooLarge));
        }
        self.memory.grow(self.out.len()).map_err(refused)
    }

    fn restart(&mut self) -> bool {
        self.encoder = Encoder::new(self.form);
        self.out.clear();
        true
    }
}

/// Sends a result while it is produced.
#[derive(Debug)]
pub(crate) struct StreamSink {
    encoder: Encoder,
    out: Vec<u8>,
    pieces: mpsc::Sender<Bytes>,
    runtime: tokio::runtime::Handle,
    memory: Memory,
}

impl StreamSink {
    /// A sink, and the receiver of its pieces. Must be called within the runtime.
    pub(crate) fn new(form: Form, memory: Memory) -> (StreamSink, mpsc::Receiver<Bytes>) {
        let (pieces, receiver) = mpsc::channel(PIECES_MAX);
        let runtime = tokio::runtime::Handle::current();
        (StreamSink { encoder: Encoder::new(form), out: Vec::new(), pieces, runtime, memory }, receiver)
    }

    fn flush(&mut self, memory: Option<Memory>) -> Result<(), SinkClosed> {
        let out = std::mem::replace(&mut self.out, Vec::with_capacity(PIECE + PIECE / 4));
        let piece = if let Some(memory) = memory { held(out, memory) } else { Bytes::from(out) };
        // This blocks the thread that runs the read, so a client that does not read must not hold it for long.
        self.runtime.block_on(self.pieces.send_timeout(piece, STALL_MAX)).map_err(|_| SinkClosed)
    }

    /// Returns the bytes that were not sent yet, including the end of the result.
    pub(crate) fn finish(mut self, end: RowCounts) -> Vec<u8> {
        self.encoder.end(&mut self.out, end);
        self.out
    }
}

impl RowSink for StreamSink {
    fn columns(&mut self, names: &[String], types: &[String]) -> Result<(), SinkClosed> {
        self.encoder.columns(&mut self.out, names, types);
        Ok(())
    }

    fn row(&mut self, values: &[ValueRef<'_>]) -> Result<(), SinkClosed> {
        let bytes = values.iter().map(size_bound).sum();
        let wait = || self.runtime.block_on(self.memory.wait_for_more(bytes, Instant::now() + STALL_MAX));
        let memory = (bytes > LARGE_ROW).then(wait).transpose().map_err(|_| SinkClosed)?;
        self.encoder.row(&mut self.out, values);
        if self.out.len() >= PIECE { self.flush(memory) } else { Ok(()) }
    }
}
