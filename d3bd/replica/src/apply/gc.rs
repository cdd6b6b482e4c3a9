//! Garbage collection of the blob store.
//!
//! A blob stays if a media row of a database refers to it, or an entry that this replica or another member may still
//! apply. A member that is behind cannot create a database without its file, and perhaps no other replica has that file.
//!
//! To read the media rows of thousands of databases takes seconds. So a sweep reads them in parts, and entries are applied
//! in between. The sweep also keeps the blobs of these entries.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant, SystemTime};

use d3b::{BlobReference, DatabaseId, Digest, Slot};
use d3b_engine::{Engine, Fatal};
use d3b_paxos::types::Record;

use super::ApplierParts;
use super::missing_files::{PART, PART_PAUSE, SWEEP_PAUSE};
use crate::error::{Failure, with_causes};
use crate::storage::blobs::Census;
use crate::storage::entry_blobs::blobs_of;

/// The shortest pause between two sweeps.
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// How often the blob store is swept even if nothing was deleted.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);

/// When the blob store is swept.
pub(super) struct Sweeps {
    pub(super) sweep: Option<Sweep>,
    /// When the last sweep began.
    swept: Instant,
    /// No sweep begins or goes on before this time, so that it takes a small part of the time only.
    sweep_after: Instant,
    /// The last slot that may have left a blob without a reference since the last sweep.
    pub(super) deleted_at: Option<Slot>,
}

impl Sweeps {
    pub(super) fn new() -> Sweeps {
        Sweeps { sweep: None, swept: Instant::now(), sweep_after: Instant::now(), deleted_at: None }
    }
}

/// A sweep that is under way.
#[derive(Debug)]
pub(super) struct Sweep {
    /// The blobs that stay.
    referenced: HashSet<Digest>,
    /// The databases that this search reads: those that were created after a slot, or all.
    created_after: Option<Slot>,
    /// Where this search goes on: after this database.
    after: Option<DatabaseId>,
    /// What was applied when this search began, or earlier.
    began_at: Slot,
    /// The last slot whose deletions the search through all databases may have seen; `None` until its end.
    seen: Option<Slot>,
    /// The time that the sweep has taken so far.
    took: Duration,
    /// [`Engine::media_unlisted`] when the sweep started.
    unlisted: u64,
    census: Option<CensusRequest>,
}

/// What a sweep gathers for the thread that moves media files to the bucket.
#[derive(Debug)]
struct CensusRequest {
    reply: mpsc::Sender<Census>,
    size_min: u64,
    large: HashMap<Digest, u64>,
}

impl Sweep {
    /// Keeps a blob to which an entry refers that is applied during the sweep.
    pub(super) fn keep(&mut self, digest: Digest) {
        self.referenced.insert(digest);
    }

    /// Reads the media rows of more databases. Returns whether those of all databases are known now.
    fn read(&mut self, engine: &Engine) -> Result<bool, Fatal> {
        let began = Instant::now();
        loop {
            let begins = self.after.is_none();
            let mut visit = |reference: BlobReference| {
                self.referenced.insert(reference.digest);
                if let Some(census) = self.census.as_mut().filter(|census| reference.size >= census.size_min) {
                    census.large.insert(reference.digest, reference.size);
                }
            };
            let enough = || began.elapsed() >= PART;
            self.after = engine.media_in_part(self.created_after, self.after, &enough, &mut visit)?;
            if self.after.is_some() {
                return Ok(false);
            }
            self.seen.get_or_insert(engine.queued());
            // The next search reads the databases that were created during this one, or later.
            self.created_after = Some(std::mem::replace(&mut self.began_at, engine.applied()));
            if begins {
                // No entry was applied during this search.
                return Ok(true);
            }
        }
    }
}

impl ApplierParts {
    /// Begins a sweep or goes on with it, if that is due.
    pub(super) fn sweep(&mut self, sweeps: &mut Sweeps) -> Result<(), Failure> {
        let began = Instant::now();
        // A blob may only be deleted once the operation that removed its last reference is durable. Uploads whose
        // operation never came are found by the regular sweep.
        let deletion_is_durable = sweeps.deleted_at.is_some_and(|slot| slot <= self.retention.durable());
        let is_due = deletion_is_durable
            || sweeps.sweep.is_some()
            || began - sweeps.swept >= self.grace.min(SWEEP_INTERVAL)
            || self.blobs.bucket().is_some_and(|bucket| bucket.census().is_some());
        // While this replica may not delete files, a sweep would be useless.
        if !is_due || began < sweeps.sweep_after || !self.status.borrow().is_settled(self.clock.now().ticks) {
            return Ok(());
        }
        sweeps.sweep_after = began + PAUSE_MIN;
        let mut sweep = match sweeps.sweep.take() {
            Some(sweep) => sweep,
            None => match self.begin_sweep(sweeps)? {
                Some(sweep) => sweep,
                None => return Ok(()),
            },
        };
        // The deletions that the sweep has seen must be durable: after a power cut the databases would refer to the
        // deleted blobs again.
        let durable = self.retention.durable();
        let is_durable = |sweep: &Sweep| sweep.seen.is_none_or(|seen| seen <= durable);
        let is_complete = match is_durable(&sweep).then(|| sweep.read(&self.engine)).transpose() {
            Ok(is_complete) => is_complete == Some(true),
            // Without the references of every database, no blob may be deleted.
            Err(error) => {
                tracing::warn!(error = with_causes(&error), "garbage collection of media files postponed");
                return Ok(());
            }
        };
        let may_delete = is_complete && is_durable(&sweep);
        if !may_delete || !self.delete_unused(&mut sweep)? {
            sweep.took += began.elapsed();
            sweeps.sweep_after = Instant::now() + began.elapsed() * PART_PAUSE;
            sweeps.sweep = Some(sweep);
            return Ok(());
        }
        let took = sweep.took + began.elapsed();
        sweeps.sweep_after = sweeps.sweep_after.max(Instant::now() + took * SWEEP_PAUSE);
        Ok(())
    }

    /// Returns `None` if the blob store is empty, or if no blob may be deleted now.
    fn begin_sweep(&mut self, sweeps: &mut Sweeps) -> Result<Option<Sweep>, Failure> {
        // If the store cannot be listed, the end of the sweep logs why.
        let is_empty = self.blobs.bucket().is_none() && self.blobs.is_empty().unwrap_or(false);
        let referenced = if is_empty { Some(HashSet::new()) } else { self.files_of_entries()? };
        let Some(referenced) = referenced else { return Ok(None) };
        sweeps.swept = Instant::now();
        sweeps.deleted_at = sweeps.deleted_at.filter(|slot| *slot > self.retention.durable());
        let began_at = self.engine.applied();
        let census = self.blobs.bucket().and_then(|bucket| {
            let reply = bucket.census().take()?;
            let size_min = bucket.settings.size_min;
            Some(CensusRequest { reply, size_min, large: HashMap::new() })
        });
        let sweep = Sweep {
            referenced,
            created_after: None,
            after: None,
            began_at,
            seen: None,
            took: Duration::ZERO,
            unlisted: self.engine.media_unlisted(),
            census,
        };
        Ok(Some(sweep).filter(|_| !is_empty))
    }

    /// Deletes the blobs that do not stay. Returns false if none may be deleted now.
    fn delete_unused(&mut self, sweep: &mut Sweep) -> Result<bool, Failure> {
        let Some(files) = self.files_of_entries()? else { return Ok(false) };
        sweep.referenced.extend(&files);
        // A database that could not be read may refer to any blob, and this replica may have the only copy.
        let is_complete = sweep.unlisted == self.engine.media_unlisted();
        match self.blobs.collect(
            &|digest| !is_complete || sweep.referenced.contains(digest),
            self.grace,
            SystemTime::now(),
        ) {
            Ok(collected) if collected.count > 0 => {
                tracing::info!(
                    files = collected.count,
                    bytes = collected.bytes,
                    "deleted files to which nothing refers"
                );
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "unused files could not be deleted"),
        }
        if let Some(CensusRequest { reply, large, .. }) = sweep.census.take() {
            let referenced = is_complete.then(|| std::mem::take(&mut sweep.referenced));
            drop(reply.send(Census { large, of_entries: files, referenced }));
        }
        Ok(true)
    }

    /// The blobs of entries that this replica or another member may still apply; `None` if that is not known now.
    fn files_of_entries(&mut self) -> Result<Option<HashSet<Digest>>, Failure> {
        let (status, now) = (Arc::clone(&self.status.borrow()), self.clock.now().ticks);
        let files_of = |record: &Record| blobs_of(record, &self.blobs);
        self.retention
            .files(&self.log, &files_of, (&status, now), self.published.reserved())
            .map_err(|error| error.message.into())
    }
}
