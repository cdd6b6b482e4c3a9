//! Helpers for snapshots, backups and repairs, which read whole databases.

use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::{ApiError, Code};
use d3b_engine::DatabaseError;
use futures_util::Stream;
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc};

use crate::error::{Abandoned, io_error};
use crate::storage::blobs::BlobStore;
use crate::tasks::blocking::{blocking, wait_for_task};

/// To give clients priority, the copying thread sleeps after each chunk for as long as the chunk took, up to this
/// limit.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Number of bytes that are sent to a client at a time.
const CHUNK_BYTES: usize = 256 << 10;
/// Maximum number of chunks buffered for a client.
const CHUNKS_MAX: usize = 4;
/// How long a client may take to accept one. The listener has the same limit, but only for whole connections.
const STALL_MAX: Duration = Duration::from_secs(30);

/// Returns a throttling callback to call with the byte count after each chunk. It fails if disk space is low or the
/// copy was abandoned.
pub(crate) fn pace(blobs: &BlobStore, is_abandoned: impl Fn() -> bool) -> impl FnMut(u64) -> io::Result<()> {
    let mut rest = rest(is_abandoned);
    move |bytes| blobs.space()?.for_file(bytes).and_then(|()| rest())
}

/// Like [`pace`], for a copy of the catalogue.
pub(crate) fn pace_catalogue(blobs: &BlobStore, is_abandoned: impl Fn() -> bool) -> impl FnMut(u64) -> io::Result<()> {
    move |bytes| if is_abandoned() { Err(io::Error::other(Abandoned)) } else { blobs.space()?.for_catalogue(bytes) }
}

/// Like [`pace`], for work that writes nothing.
pub(crate) fn rest(is_abandoned: impl Fn() -> bool) -> impl FnMut() -> io::Result<()> {
    let mut since = Instant::now();
    move || {
        std::thread::sleep(since.elapsed().min(PAUSE_MAX));
        since = Instant::now();
        if is_abandoned() { Err(io::Error::other(Abandoned)) } else { Ok(()) }
    }
}

/// Runs `produce` on a blocking thread, and streams what it writes. A write fails if the client has accepted nothing for
/// [`STALL_MAX`], so that it cannot hold a snapshot. An error ends the stream.
pub(crate) fn stream(
    produce: impl FnOnce(io::BufWriter<ChannelWriter>) -> io::Result<()> + Send + 'static,
) -> impl Stream<Item = io::Result<Bytes>> + Send {
    let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
    let writer = ChannelWriter { sender, runtime: tokio::runtime::Handle::current(), has_failed: false };
    let result = blocking(move || produce(io::BufWriter::with_capacity(CHUNK_BYTES, writer)));
    futures_util::stream::try_unfold((receiver, Box::pin(result)), async |(mut receiver, result)| {
        match receiver.recv().await {
            Some(chunk) => Ok(Some((chunk, (receiver, result)))),
            None => result.await?.map(|()| None),
        }
    })
}

/// See [`stream`].
pub(crate) struct ChannelWriter {
    sender: mpsc::Sender<Bytes>,
    runtime: tokio::runtime::Handle,
    /// Buffers try to flush when they are dropped, which must not wait again.
    has_failed: bool,
}

impl Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sender = self.sender.clone();
        let chunk = Bytes::copy_from_slice(bytes);
        let send = async move { sender.send_timeout(chunk, STALL_MAX).await.is_ok() };
        self.has_failed = self.has_failed || !wait_for_task(&self.runtime, send).unwrap_or(false);
        if self.has_failed { Err(io::Error::other("the client has stopped reading")) } else { Ok(bytes.len()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A single permit for disk- or time-intensive work, shared by clones.
#[derive(Debug, Clone, Default)]
pub(crate) struct OneAtATime(Arc<Mutex<()>>);

impl OneAtATime {
    /// Returns `None` if the work is already in progress.
    pub(crate) fn begin(&self) -> Option<OwnedMutexGuard<()>> {
        Arc::clone(&self.0).try_lock_owned().ok()
    }
}

/// The path of a temporary file that is removed on drop.
#[derive(Debug)]
pub(crate) struct TempFile(pub(crate) PathBuf);

impl TempFile {
    pub(crate) fn new(blobs: &BlobStore) -> TempFile {
        TempFile(blobs.temporary_path("snapshot"))
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        // On failure, the file is removed at the next startup.
        for suffix in ["", "-journal", "-wal", "-shm", "-sums"] {
            let mut path = self.0.clone().into_os_string();
            path.push(suffix);
            let _ = std::fs::remove_file(path);
        }
    }
}

/// Converts the error of a copy for the client that asked for it.
pub(crate) fn copy_error(error: DatabaseError) -> ApiError {
    match error {
        DatabaseError::Corrupt(corruption) => ApiError::new(Code::DatabaseFenced, corruption.reason),
        DatabaseError::Failed(error) if d3b_engine::is_full(&error) => io_error(io::ErrorKind::StorageFull.into()),
        DatabaseError::Failed(error) => {
            ApiError::new(Code::NotReady, format!("cannot copy a database: {error}")).with_hint("use another replica")
        }
        DatabaseError::Io(error) => io_error(error),
    }
}
