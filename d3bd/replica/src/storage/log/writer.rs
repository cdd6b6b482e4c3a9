//! The threads of the log. One writes, one runs the bulk of each checkpoint, and one adds up, once after the start, the
//! size and age of the records that it found.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use d3b::Slot;
use d3b_paxos::PersistBatch;
use d3b_paxos::starts::Starts;
use d3b_paxos::types::Configuration;
use rusqlite::OpenFlags;

use super::directory::Directory;
use super::extent::Extent;
use super::reader::RecordCache;
use super::reserve::Spare;
use super::store::{Store, connect};
use super::{Durable, LogError, OnDurable, io, sqlite};
use crate::metrics;

/// How often the checkpointer looks at the size of the WAL.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(100);
/// A checkpoint starts when the WAL has this many bytes: for a WAL whose file was preallocated, and for any other.
const PREALLOCATED_CHECKPOINT_BYTES: u64 = 12 << 20;
const CHECKPOINT_BYTES: u64 = 4 << 20;
/// Size to which the WAL file is preallocated: room for the bytes of one checkpoint, and for what is written during it.
const WAL_BYTES: u64 = 16 << 20;
/// Size of a database page, and of the frame that holds a page in the WAL.
const PAGE_BYTES: u64 = 4096;
const FRAME_BYTES: u64 = 24 + PAGE_BYTES;
/// How many records, and about how many bytes of them, are removed between two batches.
const CUT_RECORDS: u32 = 1_000;
const CUT_BYTES: u64 = 1 << 20;
/// Under load, some records are removed after this many batches.
const BATCHES_PER_CUT: u32 = 8;
/// How often a write is repeated for which the disk has no room.
const ROOM_INTERVAL: Duration = Duration::from_millis(100);
/// How many records one query reads when their sizes are added up.
const SIZES: u32 = 10_000;

/// How the checkpointer and the writer share a checkpoint. The checkpointer moves the bulk of the WAL into the database
/// while the writer goes on. SQLite can only start the WAL over when every frame was moved, and under load new frames
/// always arrive. So the writer moves the few remaining frames itself, between two batches.
#[derive(Debug, Default)]
struct Wal {
    /// Bytes written since the WAL was started over; an estimate.
    bytes: AtomicU64,
    /// The checkpointer has moved the bulk, and the writer shall move the rest.
    finish: AtomicBool,
    /// Why the checkpointer gave up. The log then closes: a disk that fails a checkpoint is not trusted with later
    /// writes.
    failure: Mutex<Option<LogError>>,
}

/// Called on the log thread when the write is on disk. If it fails, [`OnDurable`] gets the error.
type Then<T> = Box<dyn FnOnce(T) + Send>;

enum LogRequest {
    Persist(PersistBatch),
    Configuration(Box<Configuration>, Then<Configuration>),
    Starts(Box<Starts>, Then<Box<Starts>>),
    Cut(Slot),
}

/// The handle to the threads of the log. Dropping it ends them.
#[derive(Debug)]
pub struct Log {
    requests: Sender<LogRequest>,
    /// Whether a write waits for room on the disk.
    waits: Arc<AtomicBool>,
    /// Ends such a wait.
    closing: Arc<AtomicBool>,
    writer: JoinHandle<()>,
    checkpointer: JoinHandle<()>,
    surveyor: JoinHandle<()>,
}

impl Log {
    pub(super) fn start(
        store: Store,
        directory: Directory,
        cache: Arc<RecordCache>,
        on_durable: OnDurable,
    ) -> Result<Log, LogError> {
        // Unbounded, because a callback on the log thread may send a request too, and must not wait for its own thread.
        // The core has only one batch under way at a time.
        let (requests, inbox) = channel();
        let (stop, stopped) = sync_channel::<()>(0);
        let wal = Arc::new(Wal::default());
        let path = store.path();
        // Frames that a crash left in the WAL are moved into the database first, durably. Then the first batch starts
        // the WAL over.
        store.finish_checkpoint()?;
        let bytes_max = if store.lay_out_wal(WAL_BYTES)? { PREALLOCATED_CHECKPOINT_BYTES } else { CHECKPOINT_BYTES };
        let spawn = |name: &str, work: Box<dyn FnOnce() + Send>| {
            std::thread::Builder::new().name(name.to_owned()).spawn(work).map_err(io(&path, "starting a thread"))
        };
        let checkpointed = path.clone();
        let shared = Arc::clone(&wal);
        let work = move || {
            let failure = checkpoint(&checkpointed, bytes_max, &shared, &stopped).err();
            *shared.failure.lock().expect("no panic while held") = failure;
        };
        let checkpointer = spawn("d3bd-wal", Box::new(work))?;
        let closed = Arc::new(AtomicBool::new(false));
        let surveyed = path.clone();
        let known = Arc::clone(&cache);
        let ended = Arc::clone(&closed);
        let surveyor = spawn("d3bd-survey", Box::new(move || survey(&surveyed, &known, &ended)))?;
        let waits = Arc::default();
        let closing = Arc::default();
        let room = WriteRetry {
            spare: Spare::of(path.parent().unwrap_or(&path)),
            waits: Arc::clone(&waits),
            closing: Arc::clone(&closing),
        };
        let work = move || {
            let writer = LogThread { store, cache, wal, cutting: None, room };
            writer.run(&inbox, &on_durable);
            closed.store(true, Ordering::Relaxed);
            // The lock is released last, when nothing is written any more.
            drop(stop);
            drop(directory);
        };
        let writer = spawn("d3bd-log", Box::new(work))?;
        Ok(Log { requests, waits, closing, writer, checkpointer, surveyor })
    }

    /// Writes a batch. The [`OnDurable`] callback is called when it is durable.
    pub fn persist(&self, batch: PersistBatch) {
        // If the writer has ended after a failed write, the callback has reported that already.
        drop(self.requests.send(LogRequest::Persist(batch)));
    }

    /// Writes a configuration that this replica learned from a peer. Returns at once; `then` is called on the log
    /// thread when the configuration is on disk.
    pub fn persist_configuration(
        &self,
        configuration: Configuration,
        then: impl FnOnce(Configuration) + Send + 'static,
    ) {
        drop(self.requests.send(LogRequest::Configuration(Box::new(configuration), Box::new(then))));
    }

    /// Writes what this replica knows about starts. `then` is called as for a configuration.
    pub fn persist_starts(&self, starts: Box<Starts>, then: impl FnOnce(Box<Starts>) + Send + 'static) {
        drop(self.requests.send(LogRequest::Starts(starts, Box::new(then))));
    }

    /// Whether a write waits for room on the disk.
    pub(crate) fn waits(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.waits)
    }

    /// Removes the records below a slot, in the background. The caller makes sure that they are not needed any more.
    pub fn cut(&self, base: Slot) {
        drop(self.requests.send(LogRequest::Cut(base)));
    }

    /// Writes everything that was requested, ends the threads, and releases the directory.
    pub fn close(self) {
        let Log { requests, closing, writer, checkpointer, surveyor, .. } = self;
        closing.store(true, Ordering::Relaxed);
        drop(requests);
        for thread in [writer, checkpointer, surveyor] {
            if thread.join().is_err() {
                tracing::error!("a thread of the log panicked");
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
    room: WriteRetry,
}

/// Repeats writes for which the disk has no room.
struct WriteRetry {
    spare: Spare,
    waits: Arc<AtomicBool>,
    closing: Arc<AtomicBool>,
}

impl WriteRetry {
    /// Repeats a write until there is room for it, or the log is closed. A write that finds the disk full has written nothing that
    /// counts, and no sync has failed. Other failures are never repeated.
    fn wait<T>(&self, mut write: impl FnMut() -> Result<T, LogError>) -> Result<T, LogError> {
        loop {
            match write() {
                Err(LogError::Full { doing }) if !self.closing.load(Ordering::Relaxed) => {
                    if self.spare.release() {
                        tracing::warn!(doing, "the disk is full: the log uses the room that was kept for it");
                    } else {
                        self.waits.store(true, Ordering::Relaxed);
                        std::thread::sleep(ROOM_INTERVAL);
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
    fn run(mut self, inbox: &Receiver<LogRequest>, on_durable: &OnDurable) {
        // An earlier process may not have removed all records below the base.
        self.cutting = Some(self.cache.ends().0);
        let mut batches = 0;
        loop {
            // Records are removed when there is no request, and now and then under load.
            let request = if self.cutting.is_some() { inbox.try_recv() } else { inbox.recv().map_err(Into::into) };
            let idle = matches!(request, Err(TryRecvError::Empty));
            let result = match request {
                Ok(request) => self.handle(request, on_durable),
                Err(TryRecvError::Empty) => Ok(()),
                Err(TryRecvError::Disconnected) => {
                    // Otherwise another program that opens the log would do this, and invalidate the checksums.
                    if let Err(error) = self.store.finish_checkpoint() {
                        tracing::warn!(%error, "final WAL checkpoint of the log failed");
                    }
                    return;
                }
            };
            batches += 1;
            let outcome = match result {
                Ok(()) if idle || batches >= BATCHES_PER_CUT => {
                    batches = 0;
                    self.remove()
                }
                other => other,
            };
            match outcome {
                Ok(()) => {}
                // The log was closed while a write waited for room.
                Err(LogError::Full { .. }) => return,
                Err(error) => return on_durable(Err(error)),
            }
        }
    }

    /// Handles one request. An error ends the writer.
    fn handle(&mut self, request: LogRequest, on_durable: &OnDurable) -> Result<(), LogError> {
        match request {
            LogRequest::Persist(batch) => {
                let id = batch.id;
                let bytes: usize = batch.records.iter().map(|record| record.entry.size()).sum();
                // Each transaction also writes the last page of the table again, and sometimes an inner page of the
                // tree.
                let frames = bytes as u64 / PAGE_BYTES + 2;
                let began = Instant::now();
                self.room.wait(|| self.store.persist(&batch))?;
                metrics::LOG_WRITES.add_since(began);
                self.cache.add(batch.records);
                on_durable(Ok(Durable { id }));
                self.wal.bytes.fetch_add(frames * FRAME_BYTES, Ordering::Relaxed);
                self.finish_checkpoint()
            }
            LogRequest::Configuration(configuration, then) => {
                self.room.wait(|| self.store.persist_configuration(&configuration)).map(|()| then(*configuration))
            }
            LogRequest::Starts(starts, then) => {
                self.room.wait(|| self.store.persist_starts(&starts)).map(|()| then(starts))
            }
            LogRequest::Cut(base) => {
                if base > self.cache.ends().0 {
                    // The cache goes first, so that a reader that misses a record sees that it was cut. Rows go only
                    // after the new base is on disk.
                    self.cache.cut(base);
                    self.room.wait(|| self.store.set_base(base))?;
                    self.cutting = Some(base);
                }
                Ok(())
            }
        }
    }

    /// Removes one portion of the records below the base.
    fn remove(&mut self) -> Result<(), LogError> {
        let Some(base) = self.cutting else { return Ok(()) };
        match self.store.remove_below(base, CUT_RECORDS, CUT_BYTES)? {
            Some(bytes) => {
                self.wal.bytes.fetch_add(bytes, Ordering::Relaxed);
                self.finish_checkpoint()
            }
            None => {
                self.cutting = None;
                Ok(())
            }
        }
    }

    /// Moves the rest of the WAL, if the checkpointer has moved the bulk.
    fn finish_checkpoint(&self) -> Result<(), LogError> {
        if let Some(error) = self.wal.failure.lock().expect("no panic while held").take() {
            return Err(error);
        }
        if self.wal.finish.swap(false, Ordering::Acquire) && self.store.finish_checkpoint()? {
            self.wal.bytes.store(0, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// Adds up the sizes of the records that were there at the start, one portion after the other. Nothing waits for the
/// result.
fn survey(path: &Path, cache: &RecordCache, closed: &AtomicBool) {
    let (base, last) = cache.ends();
    match sizes(path, base, last, closed) {
        Ok(Some(older)) => cache.complete(older),
        Ok(None) => {}
        // Without the sizes the log is never cut, and this warning tells the operator why.
        Err(error) => tracing::warn!(%error, "the size of the log cannot be read: the log will not be cut"),
    }
}

fn sizes(path: &Path, base: Slot, last: Slot, closed: &AtomicBool) -> Result<Option<Extent>, LogError> {
    let connection = connect(path, OpenFlags::SQLITE_OPEN_READ_ONLY).map_err(sqlite("opening it for its size"))?;
    connection.busy_timeout(Duration::from_secs(10)).map_err(sqlite("opening it for its size"))?;
    let mut extent = Extent::default();
    let mut next = base;
    while next <= last {
        if closed.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let sizes = super::store::sizes(&connection, next, last, SIZES)?;
        let Some(end) = sizes.last() else { break };
        next = end.slot.next();
        sizes.into_iter().for_each(|size| extent.add(size));
    }
    Ok(Some(extent))
}

/// The checkpointer's thread. It ends with the writer. Nothing is retried: after a failed fsync a later one may succeed
/// although the bytes were lost.
fn checkpoint(path: &Path, bytes_max: u64, wal: &Wal, stopped: &Receiver<()>) -> Result<(), LogError> {
    let opening = || sqlite("opening it for checkpoints");
    let connection = connect(path, OpenFlags::SQLITE_OPEN_READ_WRITE).map_err(opening())?;
    connection.execute_batch("PRAGMA synchronous = FULL; PRAGMA wal_autocheckpoint = 0;").map_err(opening())?;
    connection.busy_timeout(Duration::from_secs(2)).map_err(opening())?;
    let spare = Spare::of(path.parent().unwrap_or(path));
    while matches!(stopped.recv_timeout(CHECKPOINT_INTERVAL), Err(RecvTimeoutError::Timeout)) {
        spare.keep();
        if wal.bytes.load(Ordering::Relaxed) >= bytes_max {
            super::store::checkpoint(&connection)?;
            wal.finish.store(true, Ordering::Release);
        }
    }
    Ok(())
}
