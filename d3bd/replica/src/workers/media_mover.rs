//! The media tiering thread. It uploads files to the bucket, evicts local copies and, on the leader, deletes unused
//! objects. Each round starts with a census of the files in use. See [`d3b_backup::media`] for the two deletion rules.
//!
//! An upload is still replicated to a majority of disks and stays there for the grace period. That protects against a
//! store that acknowledges before syncing, and against an object being deleted before its row is chosen.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak, mpsc};
use std::time::{Duration, Instant, SystemTime};

use d3b::time::now_ms;
use d3b::{ApiError, BlobReference, Code, Digest, lock};
use d3b_backup::media::{MediaCopy, MediaFolder};
use d3b_driver::Phase;

use crate::error::stopping;
use crate::fatal::ReplicaError;
use crate::services::reads::Reads;
use crate::storage::blobs::{BlobStore, Census, MediaBucket};
use crate::tasks::blocking::{BACKGROUND_NICENESS, lower_priority};
use crate::tasks::process::Stop;
use crate::tasks::worker::{Next, Step, Worker};

/// Maximum interval between rounds.
const ROUND_MAX: Duration = Duration::from_secs(300);
/// How often a census is requested again after a failure, and how often the wait for it checks for shutdown.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// After this many consecutive failures, the store is considered down until the next round.
const FAILURES_MAX: u32 = 8;

struct MediaMover {
    /// Weak, so that a hung store cannot keep databases open across a replica restart.
    reads: Weak<Reads>,
    blobs: BlobStore,
    bucket: Arc<MediaBucket>,
    stop: Arc<Stop>,
    runtime: tokio::runtime::Handle,
    /// Files that were missing from the bucket in the last round. A follower gives the leader one round to upload them.
    absent: HashSet<Digest>,
    /// Objects whose tombstones were seen before this round's census, with their file IDs.
    condemned: Vec<(Digest, MediaCopy)>,
    /// When the next step is due for each unused ID, in milliseconds since the Unix epoch.
    due: HashMap<Digest, u64>,
}

/// Spawns the thread if a media bucket is configured. It is never joined, because a store can hang.
pub(crate) fn spawn(
    reads: &Arc<Reads>,
    blobs: BlobStore,
    stop: &Arc<Stop>,
    runtime: &tokio::runtime::Handle,
) -> Result<(), ReplicaError> {
    let Some(bucket) = blobs.bucket() else { return Ok(()) };
    let reads = Arc::downgrade(reads);
    let interval = (bucket.grace / 3).clamp(POLL_INTERVAL, ROUND_MAX);
    let reported = Arc::clone(&bucket);
    let worker = Worker::new("media").backoff(interval, interval).quiet();
    let worker = worker.on_status(move |failure| *lock(&reported.last_error) = failure.map(ToString::to_string));
    let runtime = runtime.clone();
    let (absent, condemned, due) = Default::default();
    let mut mover = MediaMover { reads, blobs, bucket, stop: Arc::clone(stop), runtime, absent, condemned, due };
    worker.spawn(stop, move || mover.step(interval)).map(drop).map_err(ReplicaError::Thread)
}

impl MediaMover {
    fn step(&mut self, interval: Duration) -> Step {
        lower_priority(BACKGROUND_NICENESS);
        // Ending the step without a round would report a failing bucket as healthy.
        let (started_at, census) = loop {
            match (SystemTime::now(), self.census()) {
                (started_at, Some(census)) => break (started_at, census),
                (_, None) if self.stop.sleep(POLL_INTERVAL) => {}
                (_, None) => return Ok(Next::Done),
            }
        };
        match self.round(&census, started_at) {
            Err(error) if !self.stop.asked() => Err(error.into()),
            Ok(()) | Err(_) => Ok(Next::After(interval)),
        }
    }

    fn reads(&self) -> Result<Arc<Reads>, ApiError> {
        self.reads.upgrade().ok_or_else(stopping)
    }

    /// Waits for a sweep that sees every row chosen so far. Returns `None` if this replica cannot catch up.
    fn census(&self) -> Option<Census> {
        let reads = self.reads().ok()?;
        let bucket = Arc::clone(&self.bucket);
        let (reply, census) = mpsc::channel();
        self.runtime.spawn(async move {
            let chosen = reads.read_index(Instant::now() + Duration::from_secs(5)).await.ok()?;
            reads.progress.clone().wait_for(|applied| *applied >= chosen).await.ok()?;
            lock(&bucket.census).replace(reply)
        });
        loop {
            match census.recv_timeout(POLL_INTERVAL) {
                Err(mpsc::RecvTimeoutError::Timeout) if !self.stop.asked() => {}
                result => return result.ok(),
            }
        }
    }

    fn round(&mut self, census: &Census, started_at: SystemTime) -> Result<(), ApiError> {
        let folder = self.bucket.folder()?;
        let status = self.reads()?.driver.status();
        folder.check_key()?;
        let ids: HashSet<_> = folder.ids()?.into_iter().collect();
        let leads = status.phase == Phase::Leader;
        let listed: HashSet<_> = census.large.keys().filter(|digest| ids.contains(&folder.id(digest))).collect();
        lock(&self.bucket.known).retain(|digest, _| listed.contains(digest));
        let blobs = self.blobs.clone();
        let mut here = Vec::new();
        let mut absent: HashSet<Digest> = census.large.keys().filter(|it| !listed.contains(it)).copied().collect();
        for (&digest, &size) in &census.large {
            let modified = blobs.path(&digest).and_then(|path| path.metadata().ok()?.modified().ok());
            let used = lock(&self.bucket.known).get(&digest).and_then(|copy| copy.used);
            here.extend(modified.map(|modified| (used.max(Some(modified)), modified, BlobReference { digest, size })));
        }
        self.bucket.absent.store(absent.len() as u64, Ordering::Relaxed);
        // The order differs between replicas, so they rarely upload the same file at once.
        let uploaded = self.each(&here, |(_, _, blob)| {
            let is_known = lock(&self.bucket.known).contains_key(&blob.digest);
            if !is_known && self.bucket.live_copy(blob)?.is_none() {
                absent.insert(blob.digest);
                if !leads && !self.absent.contains(&blob.digest) {
                    return Ok(());
                }
                self.bucket.upload(blob, &blobs)?;
            }
            absent.remove(&blob.digest);
            Ok(())
        });
        self.bucket.absent.store(absent.len() as u64, Ordering::Relaxed);
        self.absent = absent;

        // Leave a quarter of the cache for reads until the next round. Disable the cache if disk space is low.
        let has_space = blobs.space().is_ok_and(|space| space.has_surplus());
        let bound = if has_space { self.bucket.settings.cache_bytes_max } else { 0 };
        let mut held: u64 = here.iter().map(|(_, _, blob)| blob.size).sum();
        here.sort_by_key(|(used, _, _)| *used);
        let evicted = self.each(&here, |(_, modified, blob)| {
            let is_evictable = *modified + self.bucket.grace <= started_at && !census.of_entries.contains(&blob.digest);
            if held > bound - bound / 4 && is_evictable && self.is_safe(&folder, blob)? && !self.stop.asked() {
                held -= if blobs.evict(&blob.digest, self.bucket.grace, started_at) { blob.size } else { 0 };
            }
            Ok(())
        });
        self.bucket.cache_space.store(bound.saturating_sub(held), Ordering::Relaxed);

        let is_intact = self.reads()?.readers.pool.corrupt().is_empty() && status.divergences.is_empty();
        let referenced = census.referenced.as_ref().filter(|_| leads && is_intact);
        uploaded.and(evicted).and(referenced.map_or(Ok(()), |referenced| self.collect(&folder, ids, referenced)))
    }

    /// Runs `work` on every item, continuing after failures. Returns the first error.
    fn each<T>(&self, items: &[T], mut work: impl FnMut(&T) -> Result<(), ApiError>) -> Result<(), ApiError> {
        let mut first = Ok(());
        let mut failures = 0;
        for item in items {
            if self.stop.asked() || failures == FAILURES_MAX {
                return first.and(Err(stopping()));
            }
            let done = work(item);
            failures = if done.is_ok() { 0 } else { failures + 1 };
            first = first.and(done);
        }
        first
    }

    /// Returns whether the bucket has had an untombstoned copy for the grace period, and that copy reads back intact.
    fn is_safe(&self, folder: &MediaFolder, blob: &BlobReference) -> Result<bool, ApiError> {
        let Some(copy) = self.bucket.live_copy(blob)?.filter(|copy| copy.seen.elapsed() >= self.bucket.grace) else {
            return Ok(false);
        };
        let read = folder.open(&copy.key, *blob, 0..blob.size).and_then(|mut reader| {
            while !reader.next_bytes()?.is_empty() {
                if self.stop.asked() {
                    return Err(stopping());
                }
            }
            Ok(true)
        });
        if read.as_ref().is_err_and(|error| matches!(error.code, Code::DigestMismatch | Code::NotFound)) {
            tracing::error!(object = copy.key, "a media file is corrupt in the bucket and will be uploaded again");
            folder.put_tombstone(&copy.key, now_ms())?;
            lock(&self.bucket.known).remove(&blob.digest);
        }
        read
    }

    /// Advances the deletion of each copy of an unused file by one step: write a tombstone, observe it, or delete the
    /// copy.
    fn collect(
        &mut self,
        folder: &MediaFolder,
        mut ids: HashSet<Digest>,
        used: &HashSet<Digest>,
    ) -> Result<(), ApiError> {
        for digest in used {
            ids.remove(&folder.id(digest));
        }
        let mut condemned = std::mem::take(&mut self.condemned);
        condemned.retain(|(id, _)| ids.contains(id));
        assert!(condemned.iter().all(|(_, copy)| !copy.tombstones.is_empty()), "a tombstone precedes a deletion");
        self.each(&condemned, |(_, copy)| folder.delete(copy))?;
        // A recent object may be an upload whose row has not been chosen yet, and a tombstone needs time to become
        // durable in the store.
        let now = now_ms();
        let wait = self.bucket.settings.keep.max(self.bucket.grace).as_millis() as u64;
        self.due.retain(|id, due| now < *due && ids.remove(id));
        for id in ids.into_iter().take_while(|_| !self.stop.asked()) {
            for copy in folder.copies(&id)? {
                let due = copy.tombstones.iter().min().unwrap_or(&copy.time_ms).saturating_add(wait);
                if now < due {
                    self.due.insert(id, due);
                } else if copy.tombstones.is_empty() {
                    folder.put_tombstone(&copy.key, now_ms())?;
                } else {
                    self.condemned.push((id, copy));
                }
            }
        }
        Ok(())
    }
}
