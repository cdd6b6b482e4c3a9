//! Fetches missing files in the background, with limited concurrency, retries with backoff and a bounded queue.
//! [`Prefetcher::has_forgotten`] reports dropped files, so that the caller can rescan. Until a file is local, requests
//! for it are streamed from a peer.
//!
//! A file that [the cluster does not have](Fetcher::is_missing_on_majority) must not keep a new replica from being promoted.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use d3b::{BlobReference, Digest, ReplicaId, lock};
use d3b_driver::DriverStatus;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};

use super::{FetchError, Fetcher};
use crate::tasks::worker::{Next, Step, Worker};

/// Maximum number of concurrent prefetches. Below the [`Fetcher`]'s limit, to leave permits for fetches that requests
/// are waiting on.
const CONCURRENT_MAX: usize = 2;
/// Maximum number of queued files.
const WAITING_MAX: usize = 16_384;
/// Initial and maximum retry backoff.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// Maximum number of attempts per file. The lower limit applies if the peers report the file as missing, since it was
/// probably deleted.
const ATTEMPTS_MAX: u32 = 60;
const ATTEMPTS_IF_MISSING_MAX: u32 = 6;
/// Attempts before a file can count as lost. The first may have started before the file was uploaded again.
const ATTEMPTS_IF_LOST: u32 = 3;
/// How long an abandoned file is excluded from retries.
const COOLDOWN: Duration = Duration::from_secs(600);

/// Runs one [`Worker`] per wanted file. Dropping it stops them.
pub struct Prefetcher {
    fetcher: Fetcher,
    /// This replica.
    me: ReplicaId,
    status: watch::Receiver<Arc<DriverStatus>>,
    runtime: Handle,
    permits: Arc<Semaphore>,
    queue: Arc<Mutex<PrefetchQueue>>,
}

impl Prefetcher {
    #[must_use]
    pub fn new(
        fetcher: Fetcher,
        me: ReplicaId,
        status: watch::Receiver<Arc<DriverStatus>>,
        runtime: Handle,
    ) -> Prefetcher {
        let permits = Arc::new(Semaphore::new(CONCURRENT_MAX));
        Prefetcher { fetcher, me, status, runtime, permits, queue: Arc::default() }
    }

    /// Returns the number of files queued or being fetched.
    #[must_use]
    pub fn waiting(&self) -> u64 {
        lock(&self.queue).failures.len() as u64
    }

    /// Returns whether files were dropped from the queue since the last call. If so, the caller must rescan for missing
    /// files.
    #[must_use]
    pub fn has_forgotten(&self) -> bool {
        std::mem::take(&mut lock(&self.queue).has_forgotten)
    }

    /// Returns whether a file was recently given up because the cluster does not have it.
    #[must_use]
    pub fn is_lost(&self, digest: &Digest) -> bool {
        lock(&self.queue).lost.get(digest).is_some_and(|at| at.elapsed() < COOLDOWN)
    }

    /// Returns a function that lists the files that were ever given up for that reason. They may have been uploaded or deleted since.
    pub(crate) fn lost(&self) -> impl Fn() -> Vec<Digest> + Send + use<> {
        let queue = Arc::clone(&self.queue);
        move || lock(&queue).lost.keys().copied().collect()
    }

    /// Call this for the file of each new entry. Earlier failures say nothing about it.
    pub fn forget_failures(&self, digest: &Digest) {
        lock(&self.queue).forget_failures(digest);
    }

    /// Queues a file to be fetched. Never waits for a fetch.
    pub fn want(&self, file: BlobReference) {
        if !lock(&self.queue).add(file.digest) {
            return;
        }
        let fetcher = self.fetcher.clone();
        let me = self.me;
        let status = self.status.clone();
        let permits = Arc::clone(&self.permits);
        let queue = Arc::clone(&self.queue);
        let step = async move || {
            let Ok(_permit) = permits.acquire().await else { return Ok(Next::Done) };
            let sources = status.borrow().others(me);
            // Boxed, so that a waiting file needs little memory.
            let result = Box::pin(fetcher.secure(file, &sources)).await;
            let may_be_lost = result.as_ref().is_err_and(FetchError::may_be_lost)
                && lock(&queue).failures[&file.digest] + 1 >= ATTEMPTS_IF_LOST;
            let voters = status.borrow().other_voters(me);
            let is_lost = may_be_lost && Box::pin(fetcher.is_missing_on_majority(file.digest, &voters)).await;
            lock(&queue).finish(file.digest, result, is_lost)
        };
        self.runtime.spawn(Worker::new("prefetch").backoff(BACKOFF_MIN, BACKOFF_MAX).quiet().run(step));
    }
}

impl Drop for Prefetcher {
    fn drop(&mut self) {
        self.permits.close();
    }
}

#[derive(Default)]
struct PrefetchQueue {
    /// The files that are queued or being fetched, with their numbers of failed attempts.
    failures: BTreeMap<Digest, u32>,
    /// When each file was abandoned. Holds at most [`WAITING_MAX`] files.
    given_up: BTreeMap<Digest, Instant>,
    /// When each file was last missing on a majority. Holds at most [`WAITING_MAX`] files.
    lost: BTreeMap<Digest, Instant>,
    /// Whether files were dropped from the queue that may still be missing.
    has_forgotten: bool,
}

impl PrefetchQueue {
    /// Returns whether the file was added.
    fn add(&mut self, digest: Digest) -> bool {
        if self.failures.contains_key(&digest) {
            debug_assert!(!self.given_up.contains_key(&digest), "a file is either wanted or abandoned");
            return false;
        }
        if self.failures.len() >= WAITING_MAX || self.given_up.get(&digest).is_some_and(|at| at.elapsed() < COOLDOWN) {
            self.has_forgotten = true;
            return false;
        }
        self.given_up.remove(&digest);
        self.failures.insert(digest, 0);
        true
    }

    fn forget_failures(&mut self, digest: &Digest) {
        self.lost.remove(digest);
        self.failures.get_mut(digest).into_iter().for_each(|failures| *failures = 0);
    }

    /// Records the result of an attempt. `is_lost` means that the file is missing on a majority.
    fn finish(&mut self, digest: Digest, result: Result<(), FetchError>, is_lost: bool) -> Step {
        let failures = self.failures.remove(&digest).expect("a file stays queued while it is being fetched") + 1;
        let Err(error) = result else { return Ok(Next::Done) };
        if self.lost.len() >= WAITING_MAX {
            self.lost.retain(|_, at| at.elapsed() < COOLDOWN);
        }
        // A new entry may have reset the count while the voters were being asked.
        if is_lost && failures >= ATTEMPTS_IF_LOST && self.lost.len() < WAITING_MAX {
            tracing::warn!(%digest, recurring = true, "no replica has a media file; upload it again, unless it was deleted");
            self.lost.insert(digest, Instant::now());
            self.has_forgotten = true;
            return Ok(Next::Done);
        }
        let attempts_max = if matches!(error, FetchError::Missing(_)) { ATTEMPTS_IF_MISSING_MAX } else { ATTEMPTS_MAX };
        if failures < attempts_max {
            self.failures.insert(digest, failures);
            return Err(error.to_string().into());
        }
        self.give_up(digest);
        tracing::warn!(%digest, %error, "failed to fetch a media file; requests for it will be served from peers");
        Ok(Next::Done)
    }

    fn give_up(&mut self, digest: Digest) {
        let now = Instant::now();
        self.given_up.retain(|_, at| now < *at + COOLDOWN);
        if self.given_up.len() < WAITING_MAX {
            self.given_up.insert(digest, now);
        }
        self.has_forgotten = true;
    }
}

#[cfg(test)]
mod tests {
    use d3b::ReplicaId;

    use super::*;

    fn digest(n: u64) -> Digest {
        Digest::of(&n.to_le_bytes())
    }

    /// Checks the number of attempts when every one fails with `error`.
    #[track_caller]
    fn check_attempts(error: &FetchError, expected: u32) {
        let mut waiting = PrefetchQueue::default();
        waiting.add(digest(1));
        let attempts = (1..=expected + 1).find(|_| waiting.finish(digest(1), Err(error.clone()), false).is_ok());
        assert_eq!(attempts, Some(expected));
        assert!(waiting.failures.is_empty());
        assert!(waiting.has_forgotten, "dropped files are reported");
        assert!(!waiting.add(digest(1)), "an abandoned file is not requeued immediately");
    }

    #[test]
    fn retries_failed_fetches_up_to_the_limit() {
        check_attempts(&FetchError::NoSource, ATTEMPTS_MAX);
        check_attempts(&FetchError::Missing(ReplicaId(2)), ATTEMPTS_IF_MISSING_MAX);
    }

    #[test]
    fn new_entry_discards_the_evidence_that_its_file_is_lost() {
        let mut queue = PrefetchQueue::default();
        let fail =
            |queue: &mut PrefetchQueue| drop(queue.finish(digest(1), Err(FetchError::Missing(ReplicaId(2))), true));
        queue.add(digest(1));
        for _ in 0..2 {
            queue.forget_failures(&digest(1));
            (1..ATTEMPTS_IF_LOST).for_each(|_| fail(&mut queue));
            assert!(queue.lost.is_empty());
        }
        fail(&mut queue);
        assert!(queue.lost.contains_key(&digest(1)));
        queue.forget_failures(&digest(1));
        assert!(queue.lost.is_empty() && queue.add(digest(1)));
    }

    #[test]
    fn memory_is_bounded() {
        let mut waiting = PrefetchQueue::default();
        for n in 0..WAITING_MAX as u64 + 10 {
            waiting.add(digest(n));
            assert!(!waiting.add(digest(n)), "a file is queued once");
        }
        assert_eq!(waiting.failures.len(), WAITING_MAX);
        assert!(waiting.has_forgotten, "dropped files are reported");
        for n in 0..WAITING_MAX as u64 + 10 {
            waiting.give_up(digest(n));
        }
        assert_eq!(waiting.given_up.len(), WAITING_MAX);
    }
}
