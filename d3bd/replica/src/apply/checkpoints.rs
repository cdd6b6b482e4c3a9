//! Checkpoint scheduling. A checkpoint has three phases, and entries continue to be applied during all of them: the
//! databases commit deferred writes, a background thread syncs their files, and the engine advances the durable
//! watermark. If a slow or failing database keeps holding that back, its entries are parked.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use d3b::Slot;
use d3b_driver::entries::Needed;
use d3b_engine::{Checkpoint, Engine, Fatal, ParkedEntry};
use d3b_paxos::Storage as _;

use super::{ApplierParts, ApplierRequest, ApplierWaker};
use crate::storage::entry_blobs::blobs_of;

/// Minimum interval between automatic checkpoints.
const INTERVAL_MIN: Duration = Duration::from_secs(2);
/// Maximum interval between checkpoints, which bounds how long writes are deferred.
const INTERVAL_MAX: Duration = Duration::from_secs(60);
/// Within those bounds, the interval is this multiple of the last checkpoint's duration. Checkpointing a thousand
/// databases is slow.
const INTERVAL_FACTOR: u32 = 20;
/// After this many entries, a checkpoint starts immediately, or new entries wait for the current one to finish.
const SLOTS_MAX: u64 = 100_000;
/// Entries are parked once the durable mark has been held back for this long, or earlier if a request waits for it.
const PARK_AFTER: Duration = Duration::from_secs(5);
/// Maximum number of requests waiting for the next checkpoint.
const REQUESTS_MAX: usize = 64;

pub(super) struct Checkpoints {
    /// Requests waiting for the next checkpoint.
    pub(super) asked: Vec<ApplierRequest>,
    current: Option<CurrentCheckpoint>,
    /// The engine's last entry when the most recent checkpoint started.
    upto: Slot,
    /// When the next automatic checkpoint is due.
    due: Instant,
    /// When checkpoints began to leave entries behind.
    held_since: Option<Instant>,
}

struct CurrentCheckpoint {
    started_at: Instant,
    /// Requests waiting for this checkpoint.
    requests: Vec<ApplierRequest>,
    /// Receives the checkpoint once its files are synced. `None` while the databases are committing.
    synced: Option<Receiver<Checkpoint>>,
}

impl Checkpoints {
    pub(super) fn new(durable: Slot) -> Checkpoints {
        Checkpoints {
            asked: Vec::new(),
            current: None,
            upto: durable,
            due: Instant::now() + INTERVAL_MIN,
            held_since: None,
        }
    }

    pub(super) fn takes_requests(&self) -> bool {
        self.asked.len() < REQUESTS_MAX
    }

    /// Returns whether a restart would have to replay too many entries. Always false during a catalogue change, so that
    /// a slow one does not block other databases.
    pub(super) fn is_overdue(&self, engine: &Engine) -> bool {
        engine.queued().0 >= self.upto.0 + SLOTS_MAX && !engine.scheduler.load().is_changing_catalogue
    }

    /// Advances the checkpoint as far as possible. If it finished, returns the requests that were waiting for it.
    pub(super) fn advance(
        &mut self,
        parts: &mut ApplierParts,
        waker: &ApplierWaker,
    ) -> Result<Option<Vec<ApplierRequest>>, Fatal> {
        let engine = &mut parts.engine;
        let now = Instant::now();
        let is_due = !self.asked.is_empty() || self.is_overdue(engine) || now >= self.due && engine.needs_checkpoint();
        if is_due && self.current.is_none() {
            self.upto = engine.queued();
            self.current =
                Some(CurrentCheckpoint { started_at: now, requests: std::mem::take(&mut self.asked), synced: None });
        }
        let Some(current) = &mut self.current else { return Ok(None) };
        if current.synced.is_none() && engine.scheduler.request_flush_all(self.upto) {
            let mut checkpoint = engine.begin_checkpoint();
            let waker = waker.clone();
            let (sender, synced) = channel();
            current.synced = Some(synced);
            parts.runtime.spawn_blocking(move || {
                checkpoint.run();
                // The applier may have failed in the meantime.
                let _ = sender.send(checkpoint);
                waker.wake();
            });
        }
        let synced = current.synced.as_ref().filter(|_| !engine.scheduler.load().is_changing_catalogue);
        let Some(Ok(checkpoint)) = synced.map(Receiver::try_recv) else { return Ok(None) };
        let is_held = engine.end_checkpoint(checkpoint)? < self.upto;
        self.held_since = is_held.then(|| self.held_since.unwrap_or(now));
        if self.held_since.is_some_and(|since| now - since >= PARK_AFTER || !current.requests.is_empty()) {
            park(parts)?;
        }
        self.due = Instant::now() + (current.started_at.elapsed() * INTERVAL_FACTOR).clamp(INTERVAL_MIN, INTERVAL_MAX);
        Ok(self.current.take().map(|ended| ended.requests))
    }

    /// Runs the final checkpoint on this thread. A failure of the one in progress is not ignored: a second fsync can
    /// succeed even though data was lost.
    pub(super) fn finish(&mut self, engine: &mut Engine) -> Result<(), Fatal> {
        if let Some(checkpoint) = self.current.take().and_then(|current| current.synced?.recv().ok()) {
            engine.end_checkpoint(checkpoint)?;
        }
        engine.checkpoint().map(|_| ())
    }
}

/// Copies the entries that hold back the durable mark from the log to the catalogue.
fn park(parts: &mut ApplierParts) -> Result<(), Fatal> {
    let ApplierParts { engine, log, blobs, prefetcher, status, .. } = parts;
    let status = Arc::clone(&status.borrow());
    // A full disk holds up every database, and an SQLite upgrade must see what has really been applied.
    if engine.scheduler.load().waiting_for_space > 0 || !status.sqlite.is_authoritative {
        return Ok(());
    }
    let is_voided = |slot| status.voided.contains(slot);
    engine.park(is_voided, |slot| {
        let record = log.read(slot, slot, 0).ok()?.pop()?;
        let files = blobs_of(&record, blobs);
        // Peers delete an entry's files once every member has applied or parked it.
        let is_available =
            |needed, digest| blobs.contains(digest) || needed == Needed::Later && blobs.is_in_bucket(digest);
        let missing: Vec<_> =
            files.iter().filter(|(needed, it)| !is_available(*needed, &it.digest)).map(|it| it.1).collect();
        missing.iter().for_each(|blob| prefetcher.want(*blob));
        let record = postcard::to_vec(&record).expect("serialization cannot fail");
        missing.is_empty().then_some(ParkedEntry { record, blobs: files.iter().map(|it| it.1).collect() })
    })
}
