//! The log's threads: the writer, the checkpointer, and a one-time scan that measures the records present at startup.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel, sync_channel};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use d3b::Slot;
use d3b::backoff::Backoff;
use d3b::thread::JoinHandle;
use d3b_paxos::PersistBatch;
use d3b_paxos::starts::Starts;
use d3b_paxos::types::Configuration;
use rusqlite::OpenFlags;

use super::directory::Directory;
use super::extent::Extent;
use super::reader::RecordCache;
use super::reserve::Reserve;
use super::store::{Store, connect};
use super::{Durable, LogError, OnDurable, io, sqlite};
use crate::metrics;

/// How often the checkpointer checks the WAL size.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(100);
/// WAL size that triggers a checkpoint, with and without preallocation.
const PREALLOCATED_CHECKPOINT_BYTES: u64 = 12 << 20;
const CHECKPOINT_BYTES: u64 = 4 << 20;
/// Preallocated WAL size: the checkpoint threshold plus headroom for writes during a checkpoint.
const WAL_BYTES: u64 = 16 << 20;
/// Size of a database page, and of the frame that holds a page in the WAL.
const PAGE_BYTES: u64 = 4096;
const FRAME_BYTES: u64 = 24 + PAGE_BYTES;
/// Number of records, and approximate number of bytes, deleted per compaction step. Under load a step may delete more: twice
/// what was written since the last one.
const CUT_RECORDS: u32 = 1_000;
const CUT_BYTES: u64 = 1 << 20;
/// Maximum size of a log that is rewritten to erase deleted records. Writes wait for the rewrite.
const ERASE_BYTES_MAX: u64 = 16 << 20;
/// Under load, one compaction step runs after this many batches.
const BATCHES_PER_CUT: u32 = 8;
/// Retry interval for a write that hit a full disk.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Number of records per query when measuring the log.
const SIZES: u32 = 10_000;

/// Coordinates checkpoints between the checkpointer and the writer.
///
/// The checkpointer copies most of the WAL while the writer continues. SQLite can reset the WAL only once every frame
/// has been copied, and under load new frames keep arriving, so the writer copies the last few itself between two
/// batches.
#[derive(Debug, Default)]
struct Wal {
    /// Estimated bytes written since the last WAL reset.
    bytes: AtomicU64,
    /// Set when the writer should finish the checkpoint.
    finish: AtomicBool,
    /// The checkpointer's error, if any. It closes the log: a disk that fails a checkpoint is not trusted with further
    /// writes.
    failure: Mutex<Option<LogError>>,
}

/// Called on the log thread once the write is durable. Errors go to [`OnDurable`] instead.
type Then<T> = Box<dyn FnOnce(T) + Send>;

enum LogRequest {
    Persist(PersistBatch),
    Configuration(Box<Configuration>, Then<Configuration>),
    Starts(Box<Starts>, Then<Box<Starts>>),
    Cut(Slot),
    Erase(Then<bool>),
}

/// Erases compacted records from the log's files. The reference is weak because the writer exits when [`Log`] is dropped.
#[derive(Debug)]
pub(crate) struct LogEraser(Weak<Sender<LogRequest>>);

impl LogEraser {
    /// Calls `then` on the log thread once any compaction has finished, with the result of [`Store::erase_deleted`].
    pub(crate) fn erase(&self, then: impl FnOnce(bool) + Send + 'static) {
        if let Some(requests) = self.0.upgrade() {
            drop(requests.send(LogRequest::Erase(Box::new(then))));
        }
    }
}

/// Handle to the log's threads. Dropping it stops them.
#[derive(Debug)]
pub struct Log {
    requests: Arc<Sender<LogRequest>>,
    /// Whether a write is waiting for disk space.
    waits: Arc<AtomicBool>,
    /// Aborts that wait, and the scan.
    closing: Arc<AtomicBool>,
    threads: [JoinHandle<()>; 3],
}

impl Log {
    pub(super) fn start(
        store: Store,
        directory: Directory,
        cache: Arc<RecordCache>,
        on_durable: OnDurable,
    ) -> Result<Log, LogError> {
        // Unbounded, because a callback on the log thread may send a request and must not block on itself. The core has
        // only one batch in flight.
        let (requests, inbox) = channel();
        let (stop, stopped) = sync_channel::<()>(0);
        let wal = Arc::new(Wal::default());
        let path = store.path.clone();
        // Durably checkpoint any frames left by a crash, so that the first batch resets the WAL.
        store.finish_checkpoint()?;
        let bytes_max =
            if store.preallocate_wal(WAL_BYTES)? { PREALLOCATED_CHECKPOINT_BYTES } else { CHECKPOINT_BYTES };
        let spawn = |name: &str, work: Box<dyn FnOnce() + Send>| {
            d3b::thread::Builder::new(name).spawn(work).map_err(io(&path, "spawning a thread"))
        };
        let checkpointed = path.clone();
        let shared = Arc::clone(&wal);
        let work = move || {
            let failure = checkpoint(&checkpointed, bytes_max, &shared, &stopped).err();
            *shared.failure.lock().expect("mutex poisoned") = failure;
        };
        let checkpointer = spawn("d3bd-wal", Box::new(work))?;
        let closing = Arc::new(AtomicBool::new(false));
        let surveyed = path.clone();
        let known = Arc::clone(&cache);
        let ended = Arc::clone(&closing);
        // Read before the first write, or new records would be counted twice.
        let (base, last) = cache.ends();
        let work = move || {
            if let Err(error) = survey(&surveyed, base, last, &known, &ended) {
                tracing::warn!(%error, "cannot measure the log; automatic compaction is disabled");
            }
        };
        let surveyor = spawn("d3bd-survey", Box::new(work))?;
        let waits = Arc::default();
        let retry = WriteRetry {
            spare: Reserve::of(path.parent().unwrap_or(&path)),
            waits: Arc::clone(&waits),
            closing: Arc::clone(&closing),
        };
        let work = move || {
            let mut writer =
                LogThread { store, cache, wal, cutting: None, erasing: Vec::new(), written: Written::default(), retry };
            match writer.run(&inbox, &on_durable) {
                // The log may be closed while a write is waiting for disk space.
                Ok(()) | Err(LogError::Full { .. }) => {}
                Err(error) => on_durable(Err(error)),
            }
            writer.retry.closing.store(true, Ordering::Relaxed);
            drop(writer);
            // Release the lock last, after all writes.
            drop(stop);
            drop(directory);
        };
        let writer = spawn("d3bd-log", Box::new(work))?;
        Ok(Log { requests: Arc::new(requests), waits, closing, threads: [writer, checkpointer, surveyor] })
    }

    /// Writes a batch. The [`OnDurable`] callback is called when it is durable.
    pub fn persist(&self, batch: PersistBatch) {
        // If the writer has exited after a failed write, the callback has already reported it.
        drop(self.requests.send(LogRequest::Persist(batch)));
    }

    /// Asynchronously writes a configuration learned from a peer. `then` is called on the log thread once it is
    /// durable.
    pub fn persist_configuration(
        &self,
        configuration: Configuration,
        then: impl FnOnce(Configuration) + Send + 'static,
    ) {
        drop(self.requests.send(LogRequest::Configuration(Box::new(configuration), Box::new(then))));
    }

    /// Asynchronously writes the known replica starts. `then` is called on the log thread once they are durable.
    pub fn persist_starts(&self, starts: Box<Starts>, then: impl FnOnce(Box<Starts>) + Send + 'static) {
        drop(self.requests.send(LogRequest::Starts(starts, Box::new(then))));
    }

    /// Whether a write is waiting for disk space.
    pub(crate) fn waits(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.waits)
    }

    pub(crate) fn eraser(&self) -> LogEraser {
        LogEraser(Arc::downgrade(&self.requests))
    }

    /// Deletes the records below `base` in the background. The caller must ensure that they are no longer needed.
    pub fn cut(&self, base: Slot) {
        drop(self.requests.send(LogRequest::Cut(base)));
    }

    /// Finishes pending writes, stops the threads and unlocks the directory.
    pub fn close(self) {
        self.closing.store(true, Ordering::Relaxed);
        drop(self.requests);
        for thread in self.threads {
            if thread.join().is_err() {
                tracing::error!("a log thread panicked");
            }
        }
    }
}

/// The state of the log thread.
struct LogThread {
    store: Store,
    cache: Arc<RecordCache>,
    wal: Arc<Wal>,
    /// Records below this slot are being removed.
    cutting: Option<Slot>,
    /// Erasure requests that wait for that removal.
    erasing: Vec<Then<bool>>,
    written: Written,
    retry: WriteRetry,
}

/// What was written since the last compaction step.
#[derive(Default)]
struct Written {
    batches: u32,
    records: u32,
    bytes: u64,
}

/// Retries writes that hit a full disk.
struct WriteRetry {
    spare: Reserve,
    waits: Arc<AtomicBool>,
    closing: Arc<AtomicBool>,
}

impl WriteRetry {
    /// Retries a write until it fits or the log is closed. This is safe because such a write has committed nothing and
    /// no sync has failed. Other failures are never retried.
    fn wait<T>(&self, mut write: impl FnMut() -> Result<T, LogError>) -> Result<T, LogError> {
        let mut backoff = None;
        loop {
            match write() {
                Err(LogError::Full { doing }) if !self.closing.load(Ordering::Relaxed) => {
                    if self.spare.release() {
                        tracing::warn!(doing, "the disk is full; releasing the space reserved for the log");
                    } else {
                        self.waits.store(true, Ordering::Relaxed);
                        let backoff = backoff.get_or_insert_with(|| Backoff::new(RETRY_INTERVAL, RETRY_INTERVAL));
                        std::thread::sleep(backoff.next_delay());
                    }
                }
                result => {
                    self.waits.store(false, Ordering::Relaxed);
                    return result;
                }
            }
        }
    }
}

impl LogThread {
    /// Runs until the log is closed or a write fails. A failed write is never retried: the kernel may have dropped the
    /// dirty pages, and a later fsync would report success.
    fn run(&mut self, inbox: &Receiver<LogRequest>, on_durable: &OnDurable) -> Result<(), LogError> {
        // An earlier process may have left a compaction unfinished.
        self.cutting = Some(self.cache.ends().0);
        loop {
            // Compact when idle, and periodically under load.
            let request = if self.cutting.is_some() { inbox.try_recv() } else { inbox.recv().map_err(Into::into) };
            let idle = matches!(request, Err(TryRecvError::Empty));
            match request {
                Ok(request) => self.handle(request, on_durable)?,
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Disconnected) => break,
            }
            self.written.batches += 1;
            if idle || self.written.batches >= BATCHES_PER_CUT || self.written.bytes >= CUT_BYTES {
                self.remove()?;
            }
        }
        // Otherwise another program that opens the log would checkpoint it and invalidate the checksums.
        if let Err(error) = self.store.finish_checkpoint() {
            tracing::warn!(%error, "final WAL checkpoint of the log failed");
        }
        Ok(())
    }

    /// Handles one request. An error stops the writer.
    fn handle(&mut self, request: LogRequest, on_durable: &OnDurable) -> Result<(), LogError> {
        match request {
            LogRequest::Persist(batch) => {
                let id = batch.id;
                let bytes: usize = batch.records.iter().map(|record| record.entry.size()).sum();
                // Each transaction also rewrites the table's last page, and sometimes an interior B-tree page.
                let frames = bytes as u64 / PAGE_BYTES + 2;
                let started_at = Instant::now();
                self.retry.wait(|| self.store.persist(&batch))?;
                metrics::LOG_WRITES.add_since(started_at);
                self.written.records += batch.records.len() as u32;
                self.written.bytes += bytes as u64;
                self.cache.add(batch.records);
                on_durable(Ok(Durable { id }));
                self.wal.bytes.fetch_add(frames * FRAME_BYTES, Ordering::Relaxed);
                self.finish_checkpoint()
            }
            LogRequest::Configuration(configuration, then) => {
                self.retry.wait(|| self.store.persist_configuration(&configuration)).map(|()| then(*configuration))
            }
            LogRequest::Starts(starts, then) => {
                self.retry.wait(|| self.store.persist_starts(&starts)).map(|()| then(starts))
            }
            LogRequest::Erase(then) => {
                self.cutting = Some(self.cache.ends().0);
                self.erasing.push(then);
                Ok(())
            }
            LogRequest::Cut(base) => {
                if base > self.cache.ends().0 {
                    // Update the cache first, so that a reader that misses a record sees that it was compacted. Delete
                    // rows only once the new base is durable.
                    self.cache.cut(base);
                    self.retry.wait(|| self.store.set_base(base))?;
                    self.cutting = Some(base);
                }
                Ok(())
            }
        }
    }

    /// Runs one compaction step.
    fn remove(&mut self) -> Result<(), LogError> {
        let Written { records, bytes, .. } = std::mem::take(&mut self.written);
        let Some(base) = self.cutting else { return Ok(()) };
        assert!(base <= self.cache.ends().0, "only records below the log base may be deleted");
        let Some(bytes) = self.store.remove_below(base, CUT_RECORDS.max(2 * records), CUT_BYTES.max(2 * bytes))? else {
            self.cutting = None;
            return self.erase(base);
        };
        self.wal.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.finish_checkpoint()
    }

    /// Serves the waiting erasure requests.
    fn erase(&mut self, base: Slot) -> Result<(), LogError> {
        debug_assert!(self.cutting.is_none(), "records are erased only after their removal");
        if self.erasing.is_empty() {
            return Ok(());
        }
        let is_erased = self.store.erase_deleted(base, ERASE_BYTES_MAX)?;
        if is_erased {
            self.wal.bytes.store(0, Ordering::Relaxed);
            self.store.preallocate_wal(WAL_BYTES)?;
        }
        self.erasing.drain(..).for_each(|then| then(is_erased));
        Ok(())
    }

    /// Finishes a checkpoint if the checkpointer has requested it.
    fn finish_checkpoint(&self) -> Result<(), LogError> {
        if let Some(error) = self.wal.failure.lock().expect("mutex poisoned").take() {
            return Err(error);
        }
        if self.wal.finish.swap(false, Ordering::Acquire) && self.store.finish_checkpoint()? {
            self.wal.bytes.store(0, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// Measures the records present at startup, in batches. Nothing blocks on the result.
fn survey(path: &Path, mut next: Slot, last: Slot, cache: &RecordCache, closed: &AtomicBool) -> Result<(), LogError> {
    let connection =
        connect(path, OpenFlags::SQLITE_OPEN_READ_ONLY).map_err(sqlite("opening the log to measure it"))?;
    connection.busy_timeout(Duration::from_secs(10)).map_err(sqlite("opening the log to measure it"))?;
    let mut extent = Extent::default();
    while next <= last {
        if closed.load(Ordering::Relaxed) {
            return Ok(());
        }
        let sizes = super::store::sizes(&connection, next, last, SIZES)?;
        let Some(end) = sizes.last() else { break };
        next = end.slot.next();
        sizes.into_iter().for_each(|size| extent.add(size));
    }
    cache.complete(extent);
    Ok(())
}

/// The checkpointer thread, which exits with the writer. Nothing is retried, because an fsync can succeed after a
/// failed one even though data was lost.
fn checkpoint(path: &Path, bytes_max: u64, wal: &Wal, stopped: &Receiver<()>) -> Result<(), LogError> {
    let opening = || sqlite("opening the log for checkpoints");
    let connection = connect(path, OpenFlags::SQLITE_OPEN_READ_WRITE).map_err(opening())?;
    connection.execute_batch("PRAGMA synchronous = FULL; PRAGMA wal_autocheckpoint = 0;").map_err(opening())?;
    connection.busy_timeout(Duration::from_secs(2)).map_err(opening())?;
    let spare = Reserve::of(path.parent().unwrap_or(path));
    while matches!(stopped.recv_timeout(CHECKPOINT_INTERVAL), Err(RecvTimeoutError::Timeout)) {
        spare.keep();
        if wal.bytes.load(Ordering::Relaxed) >= bytes_max {
            super::store::checkpoint(&connection)?;
            wal.finish.store(true, Ordering::Release);
        }
    }
    Ok(())
}
