//! Fetches, in the background, the files that this replica should hold but does not. Few are fetched at the same time,
//! failed ones are retried with a back-off, and the number of waiting ones is bounded. If a file is dropped from the
//! queue, [`Prefetcher::has_forgotten`] says so, so that the missing files are looked up again. Until a file is here,
//! requests for it are answered with a stream from a peer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use d3b::{BlobReference, Digest};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{FetchError, Fetcher, Sources};

/// How many files are fetched at once. Less than what a [`Fetcher`] allows, because fetches that a request waits for
/// need a place too.
const CONCURRENT_MAX: usize = 2;
/// How many files may wait.
const WAITING_MAX: usize = 16_384;
/// The back-off after failures: the first pause, and the longest.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// After how many attempts a file is given up, and after how many if the replicas that answer do not have it: then it
/// was probably deleted.
const ATTEMPTS_MAX: u32 = 60;
const ATTEMPTS_IF_MISSING_MAX: u32 = 6;
/// How long a file that was given up is not tried again.
const GIVEN_UP: Duration = Duration::from_secs(600);

/// The handle to the task that fetches. Dropping it ends the task.
#[derive(Debug)]
pub struct Prefetcher {
    wanted: mpsc::Sender<BlobReference>,
    /// How many files are in the inbox, wait, or are being fetched.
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

    /// How many files wait to be fetched, or are being fetched.
    #[must_use]
    pub fn waiting(&self) -> u64 {
        self.known.load(Ordering::SeqCst) as u64
    }

    /// Whether files were dropped from the queue since the last call. If so, the caller must look up all missing files
    /// again.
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
            tracing::debug!(digest = %reference.digest, "a file is not fetched ahead: too many are waiting");
        }
    }
}

/// The state of the task: which files are to be fetched, and when.
struct PrefetchQueue {
    fetcher: Fetcher,
    sources: Sources,
    due: BTreeMap<(Instant, Digest), (BlobReference, u32)>,
    /// The files that wait or are being fetched.
    known: BTreeSet<Digest>,
    /// The number of those files and of those in the inbox; shared with the handle.
    count: Arc<AtomicUsize>,
    /// When each file was given up. Holds at most [`WAITING_MAX`] files.
    given_up: BTreeMap<Digest, Instant>,
    /// Shared with the handle.
    forgotten: Arc<AtomicBool>,
}

type EndedFetch = (BlobReference, u32, Result<(), FetchError>);

impl PrefetchQueue {
    fn new(fetcher: Fetcher, sources: Sources, count: Arc<AtomicUsize>, forgotten: Arc<AtomicBool>) -> PrefetchQueue {
        let due = BTreeMap::new();
        let known = BTreeSet::new();
        let given_up = BTreeMap::new();
        PrefetchQueue { fetcher, sources, due, known, count, given_up, forgotten }
    }

    async fn run(mut self, mut inbox: mpsc::Receiver<BlobReference>) {
        let mut running: JoinSet<EndedFetch> = JoinSet::new();
        loop {
            while running.len() < CONCURRENT_MAX
                && let Some(entry) = self.due.first_entry()
                && entry.key().0 <= Instant::now()
            {
                let (reference, attempt) = entry.remove();
                let fetcher = self.fetcher.clone();
                let sources = (self.sources)();
                running.spawn(async move { (reference, attempt, fetcher.secure(reference, &sources).await) });
            }
            let next = self.due.first_key_value().map(|((at, _), _)| *at);
            let next = next.filter(|_| running.len() < CONCURRENT_MAX);
            tokio::select! {
                wanted = inbox.recv() => match wanted {
                    Some(reference) => self.add(reference),
                    None => return,
                },
                Some(ended) = running.join_next() => {
                    if let Ok(ended) = ended {
                        self.ended(ended);
                    }
                }
                () = tokio::time::sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {}
            }
        }
    }

    fn add(&mut self, reference: BlobReference) {
        let now = Instant::now();
        let digest = reference.digest;
        let is_given_up = self.given_up.get(&digest).is_some_and(|at| now < *at + GIVEN_UP);
        let is_full = self.known.len() >= WAITING_MAX;
        if !is_given_up && !is_full && self.known.insert(digest) {
            self.given_up.remove(&digest);
            self.due.insert((now, digest), (reference, 1));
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
        self.given_up.retain(|_, at| now < *at + GIVEN_UP);
        if self.given_up.len() < WAITING_MAX {
            self.given_up.insert(digest, now);
        }
        self.forgotten.store(true, Ordering::SeqCst);
        self.forget(digest);
    }

    fn ended(&mut self, (reference, attempt, result): EndedFetch) {
        let Err(error) = result else {
            self.forget(reference.digest);
            return;
        };
        let attempts_max = if matches!(error, FetchError::Missing(_)) { ATTEMPTS_IF_MISSING_MAX } else { ATTEMPTS_MAX };
        if attempt >= attempts_max {
            self.give_up(reference.digest);
            tracing::warn!(
                digest = %reference.digest,
                %error,
                "a media file could not be fetched; requests for it are answered from peers"
            );
            return;
        }
        let pause = PAUSE_MIN.saturating_mul(1 << attempt.min(10)).min(PAUSE_MAX);
        self.due.insert((Instant::now() + pause, reference.digest), (reference, attempt + 1));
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
        let connect: super::super::Connect =
            Arc::new(|_| async { Err(io::ErrorKind::ConnectionRefused.into()) }.boxed());
        let sources: Sources = Arc::new(|| vec![ReplicaId(2)]);
        PrefetchQueue::new(Fetcher::new(store, connect), sources, Arc::default(), Arc::default())
    }

    fn reference(n: u64) -> BlobReference {
        BlobReference { digest: Digest::of(&n.to_le_bytes()), size: 8 }
    }

    /// Checks how often a file is tried if every attempt fails with the same error.
    #[track_caller]
    fn check_attempts(error: &FetchError, expected: u32) {
        let directory = tempfile::tempdir().unwrap();
        let mut waiting = waiting(&directory);
        waiting.add(reference(1));
        let mut attempts = 0;
        while let Some((_, (reference, attempt))) = waiting.due.pop_first() {
            attempts += 1;
            waiting.ended((reference, attempt, Err(error.clone())));
        }
        assert_eq!(attempts, expected);
        assert!(waiting.known.is_empty());
        assert!(waiting.forgotten.swap(false, Ordering::Relaxed), "the caller can see it");
        waiting.add(reference(1));
        assert!(waiting.due.is_empty(), "not so soon again");
    }

    #[test]
    fn failed_fetches_are_retried_and_given_up_in_the_end() {
        check_attempts(&FetchError::NoSource, ATTEMPTS_MAX);
        check_attempts(&FetchError::Missing(ReplicaId(2)), ATTEMPTS_IF_MISSING_MAX);
    }

    #[test]
    fn memory_is_bounded() {
        let directory = tempfile::tempdir().unwrap();
        let mut waiting = waiting(&directory);
        for n in 0..WAITING_MAX as u64 + 10 {
            waiting.add(reference(n));
            waiting.add(reference(n));
        }
        assert_eq!((waiting.known.len(), waiting.due.len()), (WAITING_MAX, WAITING_MAX));
        assert!(waiting.forgotten.load(Ordering::Relaxed), "the caller can see it");
        for n in 0..WAITING_MAX as u64 + 10 {
            waiting.give_up(reference(n).digest);
        }
        assert_eq!(waiting.given_up.len(), WAITING_MAX);
    }
}
