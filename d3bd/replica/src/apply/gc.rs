//! Garbage collection of the blob store.
//!
//! A blob is live if it is referenced by a media row, or by an entry that any member may still apply. A lagging member
//! cannot create a database without its file, and this replica may have the only copy.
//!
//! Scanning the media rows of thousands of databases takes seconds, so a sweep is incremental and interleaved with
//! applying entries. Blobs referenced by those entries are also kept.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant, SystemTime};

use d3b::{BlobReference, Digest, Slot, lock};
use d3b_engine::{Engine, Fatal, MediaScan};
use d3b_paxos::types::Record;

use super::ApplierParts;
use super::missing_files::{PART, PART_PAUSE, pause_after_scan};
use crate::error::{Failure, with_causes};
use crate::storage::blobs::Census;
use crate::storage::entry_blobs::blobs_of;

/// Minimum interval between sweeps.
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// How often to sweep even if nothing was deleted.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);

/// Sweep scheduling state.
pub(super) struct Sweeps {
    pub(super) sweep: Option<Sweep>,
    /// When the last sweep started.
    swept: Instant,
    /// No sweep starts or resumes before this time, which limits the duty cycle.
    sweep_after: Instant,
    /// The last slot since the previous sweep that may have left a blob unreferenced.
    pub(super) deleted_at: Option<Slot>,
}

impl Sweeps {
    pub(super) fn new() -> Sweeps {
        Sweeps { sweep: None, swept: Instant::now(), sweep_after: Instant::now(), deleted_at: None }
    }

    fn pause_after(&mut self, took: Duration) {
        self.sweep_after = self.sweep_after.max(Instant::now() + pause_after_scan(took));
    }
}

/// A sweep in progress.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// Live blobs found so far.
    referenced: HashSet<Digest>,
    scan: MediaScan,
    /// The last slot whose deletions the scan may have observed. `None` until it ends.
    seen: Option<Slot>,
    /// Time spent so far.
    took: Duration,
    census: Option<CensusRequest>,
}

/// Data that a sweep collects for the media mover.
#[derive(Debug)]
struct CensusRequest {
    reply: mpsc::Sender<Census>,
    size_min: u64,
    large: HashMap<Digest, u64>,
}

impl Sweep {
    /// Marks a blob as live because an entry applied during the sweep references it.
    pub(super) fn pin(&mut self, digest: Digest) {
        self.referenced.insert(digest);
    }

    /// Scans the media rows of more databases. Returns `true` once all have been scanned.
    fn read(&mut self, engine: &Engine) -> Result<bool, Fatal> {
        let started_at = Instant::now();
        let mut visit = |reference: BlobReference| {
            self.referenced.insert(reference.digest);
            if let Some(census) = self.census.as_mut().filter(|census| reference.size >= census.size_min) {
                census.large.insert(reference.digest, reference.size);
            }
        };
        if self.seen.is_none() && self.scan.advance(engine, &|| started_at.elapsed() >= PART, &mut visit)? {
            self.seen = Some(engine.queued());
        }
        if self.seen.is_some() {
            // An entry that was parked during the sweep has no result yet, and may have left the log.
            engine.parked_blobs()?.into_iter().for_each(visit);
        }
        Ok(self.seen.is_some())
    }
}

impl ApplierParts {
    /// Starts or resumes a sweep if one is due.
    pub(super) fn sweep(&mut self, sweeps: &mut Sweeps) -> Result<(), Failure> {
        let started_at = Instant::now();
        // A blob may be deleted only once the operation that removed its last reference is durable. The periodic sweep
        // catches uploads that were never referenced.
        let deletion_is_durable = sweeps.deleted_at.is_some_and(|slot| slot <= self.engine.durable());
        let is_due = deletion_is_durable
            || sweeps.sweep.is_some()
            || started_at - sweeps.swept >= self.grace.min(SWEEP_INTERVAL)
            || self.blobs.bucket().is_some_and(|bucket| lock(&bucket.census).is_some());
        // There is no point in sweeping while this replica may not delete files, but a paused scan keeps dropped databases on disk.
        let is_scanning = sweeps.sweep.as_ref().is_some_and(|sweep| sweep.seen.is_none());
        let is_useful = is_scanning || self.status.borrow().is_settled(self.clock.now().ticks);
        if !is_due || started_at < sweeps.sweep_after || !is_useful {
            return Ok(());
        }
        sweeps.sweep_after = started_at + PAUSE_MIN;
        if sweeps.sweep.is_none() {
            sweeps.sweep = self.begin_sweep(sweeps)?;
        }
        let Some(mut sweep) = sweeps.sweep.take() else { return Ok(()) };
        // The deletions that the sweep observed must be durable. Otherwise the databases would reference the deleted
        // blobs again after a power failure.
        let durable = self.engine.durable();
        let is_durable = |sweep: &Sweep| sweep.seen.is_none_or(|seen| seen <= durable);
        let is_complete = match is_durable(&sweep).then(|| sweep.read(&self.engine)).transpose() {
            Ok(is_complete) => is_complete == Some(true),
            // Nothing may be deleted unless every database's references are known.
            Err(error) => {
                let error = with_causes(&error);
                tracing::warn!(error, recurring = true, "garbage collection of media files postponed");
                sweeps.pause_after(sweep.took + started_at.elapsed());
                return Ok(());
            }
        };
        let may_delete = is_complete && is_durable(&sweep);
        if !may_delete || !self.delete_unused(&mut sweep)? {
            sweep.took += started_at.elapsed();
            sweeps.sweep_after = Instant::now() + started_at.elapsed() * PART_PAUSE;
            sweeps.sweep = Some(sweep);
            return Ok(());
        }
        sweeps.pause_after(sweep.took + started_at.elapsed());
        Ok(())
    }

    /// Returns `None` if the blob store is empty or deletion is not allowed right now.
    fn begin_sweep(&mut self, sweeps: &mut Sweeps) -> Result<Option<Sweep>, Failure> {
        // A failure to list the store is logged at the end of the sweep.
        let is_empty = self.blobs.bucket().is_none() && self.blobs.is_empty().unwrap_or(false);
        let referenced = if is_empty { Some(HashSet::new()) } else { self.files_of_entries()? };
        let Some(referenced) = referenced else { return Ok(None) };
        sweeps.swept = Instant::now();
        sweeps.deleted_at = sweeps.deleted_at.filter(|slot| *slot > self.engine.durable());
        let census = self.blobs.bucket().and_then(|bucket| {
            let reply = lock(&bucket.census).take()?;
            let size_min = bucket.settings.size_min;
            Some(CensusRequest { reply, size_min, large: HashMap::new() })
        });
        Ok((!is_empty).then(|| Sweep { referenced, census, ..Sweep::default() }))
    }

    /// Deletes unreferenced blobs. Returns `false` if deletion is not allowed right now.
    fn delete_unused(&mut self, sweep: &mut Sweep) -> Result<bool, Failure> {
        let is_durable = sweep.seen.is_some_and(|seen| seen <= self.engine.durable());
        assert!(is_durable, "blobs are deleted only after a full scan whose deletions are durable");
        let Some(files) = self.files_of_entries()? else { return Ok(false) };
        sweep.referenced.extend(&files);
        // An unreadable database may reference any blob, and this replica may have the only copy.
        let is_complete = !sweep.scan.is_incomplete;
        let is_live = |digest: &Digest| !is_complete || sweep.referenced.contains(digest);
        match self.blobs.collect(&is_live, self.grace, SystemTime::now()) {
            Ok(collected) if collected.count > 0 => {
                tracing::info!(files = collected.count, bytes = collected.bytes, "deleted unreferenced files");
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "failed to delete unreferenced files"),
        }
        if let Some(CensusRequest { reply, large, .. }) = sweep.census.take() {
            let referenced = is_complete.then(|| std::mem::take(&mut sweep.referenced));
            drop(reply.send(Census { large, of_entries: files, referenced }));
        }
        Ok(true)
    }

    /// Returns the blobs of entries that any member may still apply, or `None` if that is currently unknown.
    fn files_of_entries(&mut self) -> Result<Option<HashSet<Digest>>, Failure> {
        let status = Arc::clone(&self.status.borrow());
        let now = self.clock.now().ticks;
        let files_of = |record: &Record| blobs_of(record, &self.blobs);
        self.retention
            .files(&self.log, &files_of, &status, now, self.published.reserved(), self.published.slot())
            .map_err(|error| error.message.into())
    }
}
