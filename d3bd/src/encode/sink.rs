//! Row sinks: one buffers a result up to a size limit, the other streams it to the client in chunks.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::{ApiError, RowSink, RowUsage, SinkClosed, ValueRef};
use tokio::sync::mpsc;

use super::{Encoder, Form, INITIAL_CAPACITY, RowCounts, columns_bound, size_bound};
use crate::server::memory::{Memory, held};

/// Bytes buffered before a chunk is sent.
const CHUNK_BYTES: usize = 64 << 10;
/// A streamed row larger than this counts against the client's memory limit until it is sent.
const LARGE_ROW: usize = 4 * CHUNK_BYTES;
/// Maximum number of chunks queued for the client.
const CHUNKS_MAX: usize = 4;
/// The read is aborted if the client leaves the queue full for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a [`BufferSink`] aborted its read. Shared separately, because a failed read does not return the sink.
pub(crate) type Overflow = Arc<OnceLock<ApiError>>;

/// Buffers a complete result in memory.
#[derive(Debug)]
pub(crate) struct BufferSink {
    encoder: Encoder,
    out: Vec<u8>,
    bytes_max: usize,
    too_large: fn() -> ApiError,
    memory: Memory,
    pub(crate) overflow: Overflow,
}

impl BufferSink {
    /// Creates a sink that aborts the read at the client's memory limit, or with `too_large` once the encoded result exceeds
    /// `bytes_max`.
    pub(crate) fn new(form: Form, bytes_max: usize, too_large: fn() -> ApiError, memory: Memory) -> BufferSink {
        let out = Vec::with_capacity(INITIAL_CAPACITY);
        BufferSink { encoder: Encoder::new(form), out, bytes_max, too_large, memory, overflow: Overflow::default() }
    }

    /// Returns the encoded result and its memory reservation.
    pub(crate) fn finish(mut self, end: RowCounts) -> (Vec<u8>, Memory) {
        self.encoder.end(&mut self.out, end);
        (self.out, self.memory)
    }

    /// Reserves `bytes` for what `write` appends, and then charges its real size.
    fn append(&mut self, bytes: usize, write: impl FnOnce(&mut Encoder, &mut Vec<u8>)) -> Result<(), SinkClosed> {
        let close = |error| {
            self.overflow.get_or_init(|| error);
            SinkClosed
        };
        self.memory.grow(self.out.len() + bytes).map_err(close)?;
        write(&mut self.encoder, &mut self.out);
        if self.out.len() > self.bytes_max {
            return Err(close((self.too_large)()));
        }
        self.memory.grow(self.out.len()).map_err(close)
    }
}

impl RowSink for BufferSink {
    fn columns(&mut self, names: &[String], types: &[String]) -> Result<(), SinkClosed> {
        self.append(columns_bound(names, types), |encoder, out| encoder.columns(out, names, types))
    }

    fn row(&mut self, values: &[ValueRef<'_>]) -> Result<(), SinkClosed> {
        self.append(values.iter().map(size_bound).sum(), |encoder, out| encoder.row(out, values))
    }

    fn end(&mut self, usage: RowUsage) {
        self.encoder.usage = usage;
    }

    fn restart(&mut self) -> bool {
        self.encoder = Encoder::new(self.encoder.form);
        self.out.clear();
        true
    }
}

/// Streams a result as it is produced.
#[derive(Debug)]
pub(crate) struct StreamSink {
    encoder: Encoder,
    out: Vec<u8>,
    chunks: mpsc::Sender<Bytes>,
    runtime: tokio::runtime::Handle,
    memory: Memory,
    /// Whether the read runs on an async thread, where the sink must fail rather than wait.
    is_inline: bool,
}

impl StreamSink {
    /// Creates a sink and the receiver for its chunks. Must be called from within the Tokio runtime.
    pub(crate) fn new(form: Form, memory: Memory) -> (StreamSink, mpsc::Receiver<Bytes>) {
        let (chunks, receiver) = mpsc::channel(CHUNKS_MAX);
        let runtime = tokio::runtime::Handle::current();
        let encoder = Encoder::new(form);
        (StreamSink { encoder, out: Vec::new(), chunks, runtime, memory, is_inline: false }, receiver)
    }

    /// Tries a read on the current async thread. It fails if the result does not fit in one chunk, and the sink is then empty
    /// again.
    pub(crate) fn try_inline<T>(&mut self, read: impl FnOnce(&mut StreamSink) -> Option<T>) -> Option<T> {
        self.is_inline = true;
        let outcome = read(self);
        self.is_inline = false;
        if outcome.is_none() {
            self.encoder = Encoder::new(self.encoder.form);
            self.out.clear();
        }
        outcome
    }

    /// Calls `write`, which appends about `bytes`, and sends the chunk if it is full.
    fn append(&mut self, bytes: usize, write: impl FnOnce(&mut Encoder, &mut Vec<u8>)) -> Result<(), SinkClosed> {
        if self.is_inline && self.out.len() + bytes >= CHUNK_BYTES {
            return Err(SinkClosed);
        }
        let wait = |bytes| {
            let wait = || self.runtime.block_on(self.memory.wait_for_more(bytes, Instant::now() + STALL_TIMEOUT));
            (bytes > LARGE_ROW).then(wait).transpose().map_err(|_| SinkClosed)
        };
        let reserved = wait(bytes)?;
        write(&mut self.encoder, &mut self.out);
        if self.out.len() < CHUNK_BYTES {
            return Ok(());
        }
        if self.is_inline {
            return Err(SinkClosed);
        }
        // The estimate omits the keys of objects, and escapes in short strings.
        let memory = (reserved, wait(self.out.len().saturating_sub(bytes))?);
        let out = std::mem::replace(&mut self.out, Vec::with_capacity(CHUNK_BYTES + CHUNK_BYTES / 4));
        let chunk = held(out, memory);
        // This blocks a reader thread, so a stalled client must not be allowed to hold it for long.
        self.runtime.block_on(self.chunks.send_timeout(chunk, STALL_TIMEOUT)).map_err(|_| SinkClosed)
    }

    /// Returns the unsent remainder, including the end of the result.
    pub(crate) fn finish(mut self, end: RowCounts) -> Vec<u8> {
        self.encoder.end(&mut self.out, end);
        self.out
    }
}

impl RowSink for StreamSink {
    fn columns(&mut self, names: &[String], types: &[String]) -> Result<(), SinkClosed> {
        let bytes = columns_bound(names, types);
        let write = |encoder: &mut Encoder, out: &mut Vec<u8>| encoder.columns(out, names, types);
        if bytes <= LARGE_ROW || self.is_inline || !self.encoder.form.repeats_names() {
            return self.append(bytes, write);
        }
        // The encoder keeps the names until the last row.
        self.memory.grow(bytes).map_err(|_| SinkClosed)?;
        self.append(0, write)
    }

    fn row(&mut self, values: &[ValueRef<'_>]) -> Result<(), SinkClosed> {
        self.append(values.iter().map(size_bound).sum(), |encoder, out| encoder.row(out, values))
    }

    fn end(&mut self, usage: RowUsage) {
        self.encoder.usage = usage;
    }
}
