//! The scrubber: a thread that slowly reads everything on this replica's disk, again and again, to find damage.
//!
//! * Blobs: a damaged blob is set aside and fetched from a peer.
//! * Databases: the driver learns the digest of each database, so that the replicas can compare their contents, or that its
//!   file is broken. It decides what is no longer served. Busy databases are read at a slot that the log names, see
//!   [`ComparisonPlanner`].
//! * The log: if a damaged record is already durable in the databases, it is not needed any more, and the log is cut
//!   above it. Otherwise it is needed and nothing can repair it here. The replica stops when it has to read that
//!   record.

use std::collections::BTreeMap;
use std::io;
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use d3b::access::Proof;
use d3b::{Author, BlobReference, Counters, DatabaseId, DatabaseName, Digest, Identity, Operation, ReplicaId, Slot};
use d3b_engine::reader::{PinnedSnapshot, Readers};
use d3b_engine::scrub::{ScrubPace, Scrubbed};
use tokio::sync::{oneshot, watch};

use crate::api::{Handle, WriteOptions};
use crate::apply::{ApplierRequest, ApplierRequests};
use crate::storage::blobs::{BlobStore, FetchError, Fetcher};
use crate::storage::log::{LogCheck, LogReader};
use crate::tasks::event_loop::events::Events;
use crate::tasks::process::Stop;
use d3b_driver::{ComparisonPlanner, DriverStatus, Event, Phase, ScrubAction};

/// A round counts as at least this many bytes. So a replica with little data does not read it all the time.
const ROUND_BYTES_MIN: u64 = 480 << 20;
/// Each database adds this many bytes to what was read. To open and check a small one takes as long as to read that
/// many bytes of a large one.
const DATABASE_BYTES_MIN: u64 = 1 << 20;
/// The same for a blob.
const BLOB_BYTES_MIN: u64 = 64 << 10;
/// How many bytes of the log are read at once.
const LOG_BYTES: u64 = 1 << 20;
/// A database's write-ahead log grows while the scrubber reads the database. So a database is read at this many times
/// the normal speed, and the scrubber rests for the difference afterwards.
const HASTE: u64 = 16;
/// How often a pause checks whether the process should stop. The scrubber makes no shorter pauses.
const PAUSE: Duration = Duration::from_millis(50);
/// How often the scrubber asks whether a read has met damage.
const SUSPECT_INTERVAL: Duration = Duration::from_millis(500);
/// How many databases the scrubber opens in each such interval, at most, so that lists of databases need not.
const SUMMARIES_MAX: usize = 100;
/// It leaves out databases that have changed within this time, because they may soon change again.
const SUMMARY_QUIET: Duration = Duration::from_secs(5);
/// How many blobs that no peer could send are remembered for the next round.
const MISSING_MAX: usize = 1_024;
/// In how many further rounds the scrubber tries to fetch such a blob.
const ATTEMPTS_MAX: u32 = 8;
/// How long the leader waits for its comparison entry to be applied.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(5);

/// What the scrubber uses.
pub(crate) struct Scrubber {
    pub(crate) replica: ReplicaId,
    /// Proposes comparisons.
    pub(crate) handle: Handle,
    pub(crate) bytes_per_second: u64,
    pub(crate) log: LogReader,
    pub(crate) readers: Readers,
    pub(crate) blobs: BlobStore,
    pub(crate) fetcher: Fetcher,
    pub(crate) runtime: tokio::runtime::Handle,
    pub(crate) events: Events,
    pub(crate) status: watch::Receiver<Arc<DriverStatus>>,
    pub(crate) applier_requests: ApplierRequests,
    pub(crate) stop: Arc<Stop>,
}

/// Starts the threads; they end when the process is asked to stop.
pub(crate) fn spawn(scrubber: Scrubber) -> io::Result<JoinHandle<()>> {
    let bytes_per_second = scrubber.bytes_per_second.max(1);
    let new_speed =
        || Arc::new(ScrubSpeed { bytes_per_second, owed: Mutex::default(), stop: Arc::clone(&scrubber.stop) });
    let readers = scrubber.readers.clone();
    let events = scrubber.events.clone();
    let speed = new_speed();
    // A round may take hours. A database in which a read has met damage does not wait for its turn.
    let check_suspects = move || {
        let pace = Arc::clone(&speed) as Arc<dyn ScrubPace>;
        while speed.rest() {
            readers.take_suspect().into_iter().for_each(|id| report(&events, id, readers.scrub(id, &pace)));
            readers.describe().read_summaries(SUMMARY_QUIET, SUMMARIES_MAX);
            speed.pause(SUSPECT_INTERVAL);
        }
    };
    let thread = || std::thread::Builder::new().name("d3bd-scrub".to_owned());
    let suspects = thread().spawn(check_suspects)?;
    let round =
        ScrubRound { speed: new_speed(), scrubber, planner: Arc::default(), missing: BTreeMap::new(), cut: Slot::ZERO };
    let comparer = Comparer {
        snapshots: round.scrubber.readers.comparisons.subscribe(),
        readers: round.scrubber.readers.clone(),
        events: round.scrubber.events.clone(),
        speed: Arc::clone(&round.speed),
        planner: Arc::clone(&round.planner),
    };
    let comparer = thread().spawn(move || comparer.run())?;
    thread().spawn(move || {
        round.run();
        for thread in [suspects, comparer] {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        }
    })
}

/// Scrubs the snapshots that comparison entries pin.
struct Comparer {
    snapshots: Receiver<PinnedSnapshot>,
    readers: Readers,
    events: Events,
    /// Shared with the rounds, which rest for the bytes that comparisons read.
    speed: Arc<ScrubSpeed>,
    planner: Arc<Mutex<ComparisonPlanner>>,
}

impl Comparer {
    /// Each snapshot gets its own thread, because the WAL of its database grows while it waits. The engine bounds their number.
    fn run(self) {
        let Comparer { snapshots, readers, events, speed, planner } = self;
        let pace = Arc::clone(&speed) as Arc<dyn ScrubPace>;
        std::thread::scope(|scope| {
            while !speed.stop.asked() {
                let Ok(snapshot) = snapshots.recv_timeout(PAUSE) else { continue };
                lock(&planner).note_compared(snapshot.database, snapshot.slot);
                let scrub = || {
                    let snapshot = snapshot;
                    report(&events, snapshot.database, snapshot.scrub(&readers, &pace));
                };
                if let Err(error) =
                    std::thread::Builder::new().name("d3bd-compare".to_owned()).spawn_scoped(scope, scrub)
                {
                    tracing::warn!(%error, "skipping a content comparison: cannot start a thread");
                }
            }
        });
    }
}

fn lock(planner: &Mutex<ComparisonPlanner>) -> MutexGuard<'_, ComparisonPlanner> {
    planner.lock().unwrap_or_else(PoisonError::into_inner)
}

fn report(events: &Events, id: DatabaseId, scrubbed: Scrubbed) {
    match scrubbed {
        Scrubbed::Sound { slot, chain, digest } => {
            let read = Event::ContentRead { database: id, slot, chain: chain.0, digest };
            events.send(read);
        }
        Scrubbed::Broken { slot, problem } => {
            tracing::error!(database = %id, problem, "the file of a database is broken");
            events.send(Event::DatabaseBroken { database: id, slot, problem });
        }
        Scrubbed::Unread(problem) => tracing::debug!(database = %id, problem, "a database was not read"),
    }
}

/// The bytes for which the scrubber still has to rest.
#[derive(Debug, Default)]
struct Owed {
    bytes: u64,
    /// The bytes that were read since the last short pause within a database.
    fresh: u64,
    /// All bytes that were read since the round began.
    round: u64,
}

/// Limits the speed of the scrubber.
#[derive(Debug)]
struct ScrubSpeed {
    bytes_per_second: u64,
    owed: Mutex<Owed>,
    stop: Arc<Stop>,
}

impl ScrubSpeed {
    fn time(&self, bytes: u64) -> Duration {
        Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64)
    }

    fn owed(&self) -> MutexGuard<'_, Owed> {
        self.owed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Rests for the bytes that were read. Returns false if the process should stop.
    fn rest(&self) -> bool {
        let bytes = self.owed().bytes;
        let left = self.time(bytes);
        if left >= PAUSE {
            self.owed().bytes = 0;
            self.pause(left);
        }
        !self.stop.asked()
    }

    fn pause(&self, mut left: Duration) {
        while !left.is_zero() && !self.stop.asked() {
            let step = left.min(PAUSE);
            std::thread::sleep(step);
            left -= step;
        }
    }

    /// Waits until the next round may begin.
    fn end_round(&self) {
        let read = std::mem::take(&mut self.owed().round);
        self.owed().bytes += ROUND_BYTES_MIN.saturating_sub(read);
        self.rest();
    }
}

impl ScrubPace for ScrubSpeed {
    fn read(&self, bytes: u64) -> bool {
        let mut owed = self.owed();
        owed.bytes += bytes;
        owed.fresh += bytes;
        owed.round += bytes;
        let hasty = self.time(owed.fresh / HASTE);
        if hasty >= PAUSE {
            owed.bytes = owed.bytes.saturating_sub(owed.fresh / HASTE);
            owed.fresh = 0;
            drop(owed);
            self.pause(hasty);
        }
        !self.stop.asked()
    }
}

/// The state of the thread.
struct ScrubRound {
    scrubber: Scrubber,
    speed: Arc<ScrubSpeed>,
    planner: Arc<Mutex<ComparisonPlanner>>,
    /// Damaged blobs that no peer could send yet, with the number of attempts.
    missing: BTreeMap<Digest, u32>,
    /// Where the log begins, or will after a cut that the scrubber ordered. The scrubber does not read below it.
    cut: Slot,
}

impl ScrubRound {
    fn run(mut self) {
        while !self.scrubber.stop.asked() {
            lock(&self.planner).begin_round(self.scrubber.readers.progress().reported());
            if self.takes_part() {
                self.log();
                self.databases();
                self.blobs();
            }
            self.speed.end_round();
        }
    }

    /// Whether this replica takes part in its cluster. If not, its data may be replaced at any moment, and is not worth
    /// a check.
    fn takes_part(&self) -> bool {
        match self.scrubber.status.borrow().phase {
            Phase::Follower | Phase::Candidate | Phase::Leader => true,
            Phase::Forming { .. } | Phase::Evicted { .. } | Phase::Quarantined { .. } => false,
        }
    }

    fn log(&mut self) {
        let Scrubber { log, status, .. } = &self.scrubber;
        let mut next = status.borrow().base.max(self.cut);
        loop {
            let end = log.last();
            if next > end {
                return;
            }
            match log.check(next, end, LOG_BYTES) {
                LogCheck::Sound { last, bytes } => {
                    if last < next || !self.speed.read(bytes) || !self.speed.rest() {
                        return;
                    }
                    next = last.next();
                }
                LogCheck::Corrupt { slot, problem } => {
                    // The log may have been cut in the meantime, so that the record is gone and not damaged.
                    let base = status.borrow().base;
                    if slot >= base {
                        return self.log_corrupt(slot, &problem);
                    }
                    next = base;
                }
                LogCheck::Unread(problem) => {
                    return tracing::warn!(problem, "the log could not be checked for damage");
                }
            }
        }
    }

    fn log_corrupt(&mut self, slot: Slot, problem: &str) {
        // The applier knows who else needs the record: the databases, a published snapshot, a backup under way.
        let (reply, done) = oneshot::channel();
        if self.scrubber.applier_requests.try_send(ApplierRequest::Cut { upto: slot.next(), reply }).is_err() {
            return; // The next round tries again.
        }
        let Ok(base) = done.blocking_recv() else { return };
        self.cut = base;
        if base > slot {
            tracing::error!(%slot, problem, "the log is damaged at an entry whose effect is safe: it is cut above it");
        } else {
            tracing::error!(%slot, problem, "the log is damaged at an entry that is needed: this replica stops when it reads it");
        }
    }

    fn databases(&self) {
        let ids = match self.scrubber.readers.ids() {
            Ok(ids) => ids,
            Err(rejection) => {
                return tracing::warn!(problem = rejection.detail, "the databases could not be listed");
            }
        };
        let pace: Arc<dyn ScrubPace> = Arc::clone(&self.speed) as Arc<dyn ScrubPace>;
        for id in ids {
            if !self.is_compared_through_log(id) {
                report(&self.scrubber.events, id, self.scrubber.readers.scrub(id, &pace));
            }
            if !self.speed.read(DATABASE_BYTES_MIN) || !self.speed.rest() {
                return;
            }
        }
    }

    /// Whether a comparison entry replaces this round's scrub of a database. Proposes the entry if that is due.
    fn is_compared_through_log(&self, id: DatabaseId) -> bool {
        let Some((name, last_write)) = self.scrubber.readers.describe().last_write(id) else { return false };
        let may_propose = {
            let status = self.scrubber.status.borrow();
            status.phase == Phase::Leader && status.members.len() > 1
        };
        let action = lock(&self.planner).plan(id, last_write, may_propose);
        match action {
            ScrubAction::Scrub => false,
            ScrubAction::Skip => true,
            ScrubAction::Propose => self.compare(name),
        }
    }

    /// Proposes a comparison, and waits until this replica has scrubbed its snapshot. Returns false if the proposal fails.
    fn compare(&self, db: DatabaseName) -> bool {
        let Scrubber { handle, runtime, readers, stop, .. } = &self.scrubber;
        let author = Author { identity: Identity::Operator, address: None, proof: Proof::None, checked_at: Slot::ZERO };
        let options = WriteOptions {
            key: None,
            request: Digest([0; 32]),
            author: Ok(author),
            deadline: Instant::now() + COMPARE_TIMEOUT,
            counters: Counters::default(),
        };
        if let Err(problem) = runtime.block_on(handle.write(Operation::Compare { db }, options)) {
            tracing::debug!(problem = problem.detail, "cannot propose a content comparison");
            return false;
        }
        while readers.comparisons.in_flight() > 0 && !stop.asked() {
            std::thread::sleep(PAUSE);
        }
        true
    }

    fn blobs(&mut self) {
        for (digest, attempts) in std::mem::take(&mut self.missing) {
            self.fetch(digest, None, attempts);
        }
        for first in 0..=u8::MAX {
            let digests = match self.scrubber.blobs.list(first) {
                Ok(digests) => digests,
                Err(error) => {
                    tracing::error!(%error, "the blobs could not be listed");
                    continue;
                }
            };
            for digest in digests {
                self.blob(digest);
                if !self.speed.read(BLOB_BYTES_MIN) || !self.speed.rest() {
                    return;
                }
            }
        }
    }

    fn blob(&mut self, digest: Digest) {
        let ScrubRound { scrubber: Scrubber { blobs, .. }, speed, .. } = self;
        let mut pace =
            |bytes| if speed.read(bytes) && speed.rest() { Ok(()) } else { Err(io::ErrorKind::Interrupted.into()) };
        match blobs.check(&digest, &mut pace) {
            Ok((_, true)) => {}
            Ok((length, false)) => {
                blobs.set_aside(&digest);
                self.fetch(digest, Some(length), 0);
            }
            // Garbage collection has deleted it in the meantime, or the process stops.
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::Interrupted) => {}
            Err(error) => {
                tracing::error!(%digest, %error, "a file on this disk cannot be read");
                blobs.set_aside(&digest);
                self.fetch(digest, None, 0);
            }
        }
    }

    /// Fetches a blob from a peer. If no peer can send it now, the next round tries again.
    fn fetch(&mut self, digest: Digest, length: Option<u64>, attempts: u32) {
        if self.scrubber.blobs.is_in_bucket(&digest) {
            return;
        }
        let sources = self.sources();
        let Scrubber { fetcher, runtime, stop, .. } = &self.scrubber;
        let fetched = async {
            // The size of the damaged file may be wrong, so it is only used if no peer can tell the size.
            let told = fetcher.length(digest, &sources).await;
            let size = told.or_else(|error| length.ok_or(error))?;
            fetcher.fetch(BlobReference { digest, size }, &sources).await
        };
        let stopped = async {
            while !stop.asked() {
                tokio::time::sleep(PAUSE).await;
            }
        };
        let result: Result<(), FetchError> = runtime.block_on(async {
            tokio::select! {
                result = fetched => result,
                () = stopped => Err(FetchError::GivenUp),
            }
        });
        match result {
            Ok(()) => tracing::info!(%digest, "a damaged file was replaced by a peer's"),
            Err(error) => {
                tracing::warn!(%digest, %error, "a damaged file could not be fetched from a peer yet");
                if attempts < ATTEMPTS_MAX && self.missing.len() < MISSING_MAX {
                    self.missing.insert(digest, attempts + 1);
                }
            }
        }
    }

    /// The other members, with the reachable ones first.
    fn sources(&self) -> Vec<ReplicaId> {
        self.scrubber.status.borrow().others(self.scrubber.replica)
    }
}
