//! Fetches missing files in the background, with limited concurrency, retries with backoff and a bounded queue.
//! [`Prefetcher::has_forgotten`] reports dropped files, so that the caller can rescan. Until a file is local, requests
//! for it are streamed from a peer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use d3b::backoff::Backoff;
use d3b::{BlobReference, Digest};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{FetchError, Fetcher, Sources};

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
/// How long an abandoned file is excluded from retries.
const COOLDOWN: Duration = Duration::from_secs(600);

/// Handle to the prefetch task. Dropping it stops the task.
#[derive(Debug)]
pub struct Prefetcher {
    wanted: mpsc::Sender<BlobReference>,
    /// Number of files in the inbox, queued or being fetched.
    known: Arc<AtomicUsize>,
    /// Whether files were dropped from the queue that may still be missing.
    forgotten: Arc<AtomicBool>,
}

impl Prefetcher {
    #[must_use]
    pub fn start(fetcher: Fetcher, sources: Sources, runtime: &tokio::runtime::Handle) -> Prefetcher {
        let (wanted, inbox) = mpsc::channel(1_024);
        let known = Arc::new(AtomicUsize::new(0));
        let forgotten = Arc::new(AtomicBool::new(false));
        let waiting = PrefetchQueue::new(fetcher, sources, Arc::clone(&known), Arc::clone(&forgotten));
        runtime.spawn(waiting.run(inbox));
        Prefetcher { wanted, known, forgotten }
    }

    /// Returns the number of files queued or being fetched.
    #[must_use]
    pub fn waiting(&self) -> u64 {
        self.known.load(Ordering::SeqCst) as u64
    }

    /// Returns whether files were dropped from the queue since the last call. If so, the caller must rescan for missing
    /// files.
    #[must_use]
    pub fn has_forgotten(&self) -> bool {
        self.forgotten.swap(false, Ordering::SeqCst)
    }

    /// Queues a file to be fetched. Never blocks.
    pub fn want(&self, reference: BlobReference) {
        self.known.fetch_add(1, Ordering::SeqCst);
        if self.wanted.try_send(reference).is_err() {
            self.forgotten.store(true, Ordering::SeqCst);
            self.known.fetch_sub(1, Ordering::SeqCst);
            tracing::debug!(digest = %reference.digest, "prefetch queue is full; skipping file");
        }
    }
}

/// State of the prefetch task.
struct PrefetchQueue {
    fetcher: Fetcher,
    sources: Sources,
    due: BTreeMap<(Instant, Digest), WantedFile>,
    /// Files that are queued or being fetched.
    known: BTreeSet<Digest>,
    /// The size of `known` plus the inbox. Shared with the handle.
    count: Arc<AtomicUsize>,
    /// When each file was abandoned. Holds at most [`WAITING_MAX`] files.
    given_up: BTreeMap<Digest, Instant>,
    /// Shared with the handle.
    forgotten: Arc<AtomicBool>,
}

struct WantedFile {
    reference: BlobReference,
    failures: u32,
    backoff: Backoff,
}

impl PrefetchQueue {
    fn new(fetcher: Fetcher, sources: Sources, count: Arc<AtomicUsize>, forgotten: Arc<AtomicBool>) -> PrefetchQueue {
        let due = BTreeMap::new();
        let known = BTreeSet::new();
        let given_up = BTreeMap::new();
        PrefetchQueue { fetcher, sources, due, known, count, given_up, forgotten }
    }

    async fn run(mut self, mut inbox: mpsc::Receiver<BlobReference>) {
        let mut running = JoinSet::new();
        loop {
            while running.len() < CONCURRENT_MAX
                && let Some(entry) = self.due.first_entry()
                && entry.key().0 <= Instant::now()
            {
                let file = entry.remove();
                let fetcher = self.fetcher.clone();
                let sources = (self.sources)();
                running.spawn(async move { (fetcher.secure(file.reference, &sources).await, file) });
            }
            debug_assert!(self.due.len() + running.len() <= self.known.len(), "a file is queued or fetched only once");
            let next = self.due.first_key_value().map(|((at, _), _)| *at);
            let next = next.filter(|_| running.len() < CONCURRENT_MAX);
            tokio::select! {
                wanted = inbox.recv() => match wanted {
                    Some(reference) => self.add(reference),
                    None => return,
                },
                Some(ended) = running.join_next() => {
                    if let Ok((result, file)) = ended {
                        self.finish(file, result);
                    }
                }
                () = tokio::time::sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {}
            }
        }
    }

    fn add(&mut self, reference: BlobReference) {
        let now = Instant::now();
        let digest = reference.digest;
        let is_given_up = self.given_up.get(&digest).is_some_and(|at| now < *at + COOLDOWN);
        let is_full = self.known.len() >= WAITING_MAX;
        if !is_given_up && !is_full && self.known.insert(digest) {
            self.given_up.remove(&digest);
            let backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
            self.due.insert((now, digest), WantedFile { reference, failures: 0, backoff });
            return;
        }
        if !self.known.contains(&digest) {
            self.forgotten.store(true, Ordering::SeqCst);
        }
        self.count.fetch_sub(1, Ordering::SeqCst);
    }

    fn forget(&mut self, digest: Digest) {
        if self.known.remove(&digest) {
            self.count.fetch_sub(1, Ordering::SeqCst);
        }
    }

    fn give_up(&mut self, digest: Digest) {
        let now = Instant::now();
        self.given_up.retain(|_, at| now < *at + COOLDOWN);
        if self.given_up.len() < WAITING_MAX {
            self.given_up.insert(digest, now);
        }
        self.forgotten.store(true, Ordering::SeqCst);
        self.forget(digest);
    }

    fn finish(&mut self, mut file: WantedFile, result: Result<(), FetchError>) {
        let reference = file.reference;
        assert!(self.known.contains(&reference.digest), "a file stays known while it is being fetched");
        let Err(error) = result else {
            self.forget(reference.digest);
            return;
        };
        let attempts_max = if matches!(error, FetchError::Missing(_)) { ATTEMPTS_IF_MISSING_MAX } else { ATTEMPTS_MAX };
        file.failures += 1;
        if file.failures >= attempts_max {
            self.give_up(reference.digest);
            tracing::warn!(
                digest = %reference.digest,
                %error,
                "failed to fetch a media file; requests for it will be served from peers"
            );
            return;
        }
        self.due.insert((Instant::now() + file.backoff.next_delay(), reference.digest), file);
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;

    use futures_util::FutureExt as _;

    use super::super::BlobStore;
    use d3b::ReplicaId;

    use super::*;

    fn waiting(directory: &tempfile::TempDir) -> PrefetchQueue {
        let store = BlobStore::open(directory.path()).unwrap();
        let connect: crate::net::peer::Connect =
            Arc::new(|_| async { Err(io::ErrorKind::ConnectionRefused.into()) }.boxed());
        let sources: Sources = Arc::new(|| vec![ReplicaId(2)]);
        PrefetchQueue::new(Fetcher::new(store, connect), sources, Arc::default(), Arc::default())
    }

    fn reference(n: u64) -> BlobReference {
        BlobReference { digest: Digest::of(&n.to_le_bytes()), size: 8 }
    }

    /// Checks the number of attempts when every one fails with `error`.
    #[track_caller]
    fn check_attempts(error: &FetchError, expected: u32) {
        let directory = tempfile::tempdir().unwrap();
        let mut waiting = waiting(&directory);
        waiting.add(reference(1));
        let mut attempts = 0;
        while let Some((_, file)) = waiting.due.pop_first() {
            attempts += 1;
            waiting.finish(file, Err(error.clone()));
        }
        assert_eq!(attempts, expected);
        assert!(waiting.known.is_empty());
        assert!(waiting.forgotten.swap(false, Ordering::Relaxed), "dropped files are reported");
        waiting.add(reference(1));
        assert!(waiting.due.is_empty(), "an abandoned file is not requeued immediately");
    }

    #[test]
    fn retries_failed_fetches_up_to_the_limit() {
        check_attempts(&FetchError::NoSource, ATTEMPTS_MAX);
        check_attempts(&FetchError::Missing(ReplicaId(2)), ATTEMPTS_IF_MISSING_MAX);
    }

    #[test]
    #[ignore = "soak"]
    fn memory_is_bounded() {
        let directory = tempfile::tempdir().unwrap();
        let mut waiting = waiting(&directory);
        for n in 0..WAITING_MAX as u64 + 10 {
            waiting.add(reference(n));
            waiting.add(reference(n));
        }
        assert_eq!((waiting.known.len(), waiting.due.len()), (WAITING_MAX, WAITING_MAX));
        assert!(waiting.forgotten.load(Ordering::Relaxed), "dropped files are reported");
        for n in 0..WAITING_MAX as u64 + 10 {
            waiting.give_up(reference(n).digest);
        }
        assert_eq!(waiting.given_up.len(), WAITING_MAX);
    }
}
