//! The thread that moves media files: into the bucket, off this disk, and on the leader out of the bucket. Each round begins with a
//! census of the files in use. [`d3b_backup::media`] has the two rules for deleting.
//!
//! An upload still reaches the disks of a majority, and stays there for the grace period. That covers a store which answers before it
//! has synced, and a copy that is deleted before its row is chosen.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak, mpsc};
use std::time::{Duration, Instant, SystemTime};

use d3b::time::now_ms;
use d3b::{ApiError, BlobReference, Code, Digest};
use d3b_backup::media::{MediaCopy, MediaFolder};
use d3b_driver::Phase;

use crate::api::{Handle, Inner, stopping};
use crate::error::ReplicaError;
use crate::storage::blobs::{Census, MediaBucket};
use crate::tasks::process::Stop;

/// The longest pause between two rounds.
const ROUND_MAX: Duration = Duration::from_secs(300);
/// How often the waiting thread looks whether the replica stops.
const LOOK: Duration = Duration::from_millis(100);
/// After this many failures in a row, the store counts as away until the next round.
const FAILURES_MAX: u32 = 8;

struct MediaMover {
    /// Weak, so that a store that hangs keeps no database open when the replica starts again.
    replica: Weak<Inner>,
    bucket: Arc<MediaBucket>,
    stop: Arc<Stop>,
    runtime: tokio::runtime::Handle,
    /// The files that the bucket lacked in the last round. A follower leaves them to the leader for one round.
    absent: HashSet<Digest>,
    /// The copies whose tombstones were seen before this round's census, with the ids of their files.
    condemned: Vec<(Digest, MediaCopy)>,
    /// When the next step is due for each unused id, in milliseconds since 1970.
    due: HashMap<Digest, u64>,
}

/// Starts the thread if there is a bucket for media. The replica does not wait for its end, because a store can hang.
pub(crate) fn spawn(handle: &Handle, stop: &Arc<Stop>, runtime: &tokio::runtime::Handle) -> Result<(), ReplicaError> {
    let Some(bucket) = handle.parts().blobs.bucket() else { return Ok(()) };
    let replica = Arc::downgrade(&handle.inner);
    let stop = Arc::clone(stop);
    let runtime = runtime.clone();
    let (absent, condemned, due) = Default::default();
    let mover = MediaMover { replica, bucket, stop, runtime, absent, condemned, due };
    let thread = std::thread::Builder::new().name("d3bd-media".to_owned()).spawn(|| mover.run());
    thread.map(drop).map_err(|source| ReplicaError::System { what: "a thread", source })
}

impl MediaMover {
    fn run(mut self) {
        d3b_engine::ThreadPriority::of_this_thread().lower(5);
        let mut next = Instant::now();
        while !self.stop.asked() {
            std::thread::sleep(LOOK);
            let began = SystemTime::now();
            let Some(census) = (Instant::now() >= next).then(|| self.census()).flatten() else { continue };
            let problem = self.round(&census, began).err().filter(|_| !self.stop.asked());
            let text = problem.map(|it| it.hint.iter().fold(it.detail, |text, hint| format!("{text} ({hint})")));
            let before = std::mem::replace(&mut *self.bucket.problem(), text.clone());
            if let (None, Some(problem)) = (before, text) {
                tracing::warn!(problem, "media files cannot be moved, which is tried again");
            }
            next = Instant::now() + ROUND_MAX.min(self.bucket.grace / 3);
        }
    }

    fn handle(&self) -> Result<Handle, ApiError> {
        self.replica.upgrade().map(|inner| Handle { inner }).ok_or_else(stopping)
    }

    /// Waits for a sweep that sees every row which is chosen now; `None` if this replica cannot know them.
    fn census(&self) -> Option<Census> {
        let (handle, bucket, (reply, census)) = (self.handle().ok()?, Arc::clone(&self.bucket), mpsc::channel());
        self.runtime.spawn(async move {
            let chosen = handle.read_index(Instant::now() + Duration::from_secs(5)).await.ok()?;
            handle.progress().wait_for(|applied| *applied >= chosen).await.ok()?;
            bucket.census().replace(reply)
        });
        loop {
            match census.recv_timeout(LOOK) {
                Err(mpsc::RecvTimeoutError::Timeout) if !self.stop.asked() => {}
                result => return result.ok(),
            }
        }
    }

    fn round(&mut self, census: &Census, began: SystemTime) -> Result<(), ApiError> {
        let folder = self.bucket.folder()?;
        let status = self.handle()?.status();
        folder.check_key()?;
        let (ids, leads): (HashSet<_>, _) = (folder.ids()?.into_iter().collect(), status.phase == Phase::Leader);
        let listed: HashSet<_> = census.large.keys().filter(|digest| ids.contains(&folder.id(digest))).collect();
        self.bucket.known().retain(|digest, _| listed.contains(digest));
        let blobs = self.handle()?.parts().blobs.clone();
        let mut here = Vec::new();
        let mut absent: HashSet<Digest> = census.large.keys().filter(|it| !listed.contains(it)).copied().collect();
        for (&digest, &size) in &census.large {
            let modified = blobs.path(&digest).and_then(|path| path.metadata().ok()?.modified().ok());
            let used = self.bucket.known().get(&digest).and_then(|copy| copy.used);
            here.extend(modified.map(|modified| (used.max(Some(modified)), modified, BlobReference { digest, size })));
        }
        self.bucket.absent.store(absent.len() as u64, Ordering::Relaxed);
        // Each replica has another order here, so that two of them seldom upload the same file.
        let uploaded = self.each(&here, |(_, _, blob)| {
            let is_known = self.bucket.known().contains_key(&blob.digest);
            if !is_known && self.bucket.lasting(blob)?.is_none() {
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

        // A quarter of the cache is left for what clients read until the next round. A disk that fills up has no cache.
        let has_room = blobs.room().is_ok_and(|room| room.for_forwarded(0).is_ok());
        let bound = if has_room { self.bucket.settings.cache_bytes_max } else { 0 };
        let mut held: u64 = here.iter().map(|(_, _, blob)| blob.size).sum();
        here.sort_by_key(|(used, _, _)| *used);
        let evicted = self.each(&here, |(_, modified, blob)| {
            let may_go = *modified + self.bucket.grace <= began && !census.of_entries.contains(&blob.digest);
            if held > bound - bound / 4 && may_go && self.is_safe(&folder, blob)? && !self.stop.asked() {
                held -= if blobs.evict(&blob.digest, self.bucket.grace, began) { blob.size } else { 0 };
            }
            Ok(())
        });
        self.bucket.cache_room.store(bound.saturating_sub(held), Ordering::Relaxed);

        let is_sound = self.handle()?.parts().readers.corrupt().is_empty() && status.divergences.is_empty();
        let referenced = census.referenced.as_ref().filter(|_| leads && is_sound);
        uploaded.and(evicted).and(referenced.map_or(Ok(()), |referenced| self.collect(&folder, ids, referenced)))
    }

    /// Works on all items, also after some have failed. Returns the first error.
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

    /// Whether the bucket has a copy without a tombstone, has had it for the grace period, and then sends the right bytes.
    fn is_safe(&self, folder: &MediaFolder, blob: &BlobReference) -> Result<bool, ApiError> {
        let Some(copy) = self.bucket.lasting(blob)?.filter(|copy| copy.seen.elapsed() >= self.bucket.grace) else {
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
        if read.as_ref().is_err_and(|problem| matches!(problem.code, Code::DigestMismatch | Code::NotFound)) {
            tracing::error!(object = copy.key, "a media file is damaged in the bucket, and is uploaded again");
            folder.put_tombstone(&copy.key, now_ms())?;
            self.bucket.known().remove(&blob.digest);
        }
        read
    }

    /// Takes the next step for each copy of an unused file: writes its tombstone, sees it, or deletes the copy.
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
        self.each(&condemned, |(_, copy)| folder.delete(copy))?;
        // A young copy may be an upload whose row is still to come. A tombstone must reach the disks of the store.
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
