//! The scrubber, which continuously and slowly reads everything on disk to detect corruption.
//!
//! * Blobs: a corrupt blob is set aside and refetched from a peer.
//! * Databases: each database's digest, or its corruption, is reported to the driver, which compares replicas and
//!   decides what to take out of service. Busy databases are read at a slot agreed on through the log (see
//!   [`ComparisonPlanner`]).
//! * The log: if a corrupt record is already durable in the databases, the log is compacted past it. Otherwise it
//!   cannot be repaired locally, and the replica stops when it has to read that record.

use std::collections::BTreeMap;
use std::io;
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use d3b::thread::JoinHandle;
use d3b::{Author, BlobReference, DatabaseId, DatabaseName, DatabaseOperation, Digest, Slot, lock};
use d3b_driver::{ComparisonPlanner, Event, Phase, ScrubAction};
use d3b_engine::reader::{CancelToken, PinnedSnapshot, Readers};
use d3b_engine::scrub::{ScrubPace, Scrubbed};

use crate::apply::{ApplierRequest, ApplierRequests};
use crate::services::driver::DriverClient;
use crate::services::request::options::WriteOptions;
use crate::services::writes::Writes;
use crate::storage::blobs::{BlobStore, FetchError, Fetcher};
use crate::storage::events::Events;
use crate::storage::log::LogReader;
use crate::tasks::process::Stop;
use crate::tasks::worker::{Next, Worker};

/// Minimum cost of a round in bytes, so that a replica with little data does not reread it constantly.
const ROUND_BYTES_MIN: u64 = 480 << 20;
/// Fixed cost per database, in bytes. Opening and checking a small database whose files are not cached takes as long
/// as reading this much of a large one.
const DATABASE_BYTES_MIN: u64 = 2 << 20;
/// Number of database IDs to read from the catalogue at a time.
const IDS_PER_PAGE: u32 = 256;
/// Fixed cost per blob, in bytes.
const BLOB_BYTES_MIN: u64 = 64 << 10;
/// A database's WAL grows while it is being scrubbed, so databases are read at this multiple of the normal rate and the
/// scrubber makes up for it by resting afterwards.
const BURST_FACTOR: u64 = 16;
/// Minimum sleep, and how often waits for comparisons check for shutdown.
const PAUSE: Duration = Duration::from_millis(50);
/// How often to check whether a read has hit corruption.
const SUSPECT_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of unfetchable blobs to retry in the next round.
const MISSING_MAX: usize = 1_024;
/// Maximum number of rounds in which such a blob is retried.
const ATTEMPTS_MAX: u32 = 8;
/// How long the leader waits for its comparison entry to be applied.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(5);

/// The components that the scrubber uses.
#[derive(Clone)]
pub(crate) struct Scrubber {
    pub(crate) driver: Arc<DriverClient>,
    /// Proposes comparisons.
    pub(crate) writes: Arc<Writes>,
    pub(crate) bytes_per_second: u64,
    pub(crate) log: LogReader,
    pub(crate) readers: Readers,
    pub(crate) blobs: BlobStore,
    pub(crate) fetcher: Fetcher,
    pub(crate) runtime: tokio::runtime::Handle,
    pub(crate) applier_requests: ApplierRequests,
    pub(crate) stop: Arc<Stop>,
}

/// Spawns the scrubber threads, which exit on shutdown.
pub(crate) fn spawn(scrubber: Scrubber) -> io::Result<Vec<JoinHandle<()>>> {
    let bytes_per_second = scrubber.bytes_per_second;
    if bytes_per_second == 0 {
        return Ok(Vec::new());
    }
    let stop = Arc::clone(&scrubber.stop);
    let new_speed = || Arc::new(ScrubSpeed { bytes_per_second, owed: Mutex::default(), stop: Arc::clone(&stop) });
    let suspects = scrubber.clone();
    let speed = new_speed();
    // A round can take hours, so databases in which a read hit corruption are checked immediately.
    let check_suspects = move || {
        suspects.readers.pool.take_suspect().into_iter().for_each(|id| suspects.scrub(id, speed.clone()));
        speed.rest();
        Ok(Next::After(SUSPECT_INTERVAL))
    };
    let mut round =
        ScrubRound { speed: new_speed(), scrubber, planner: Arc::default(), missing: BTreeMap::new(), cut: Slot::ZERO };
    let snapshots = round.scrubber.readers.comparisons.subscribe();
    // Comparisons share the planner and the rate limit of the regular rounds.
    let comparer = round.clone();
    Ok(vec![
        Worker::new("suspects").spawn(&stop, check_suspects)?,
        d3b::thread::Builder::new("d3bd-compare").spawn(move || comparer.scrub_pinned(&snapshots))?,
        Worker::new("scrub").spawn(&stop, move || Ok(Next::After(round.run())))?,
    ])
}

impl Scrubber {
    fn scrub(&self, id: DatabaseId, pace: Arc<dyn ScrubPace>) {
        report(&self.driver.events, id, self.readers.scrubber.scrub(id, &pace));
    }
}

fn report(events: &Events, id: DatabaseId, scrubbed: Scrubbed) {
    match scrubbed {
        Scrubbed::Intact { slot, chain, digest } => {
            let read = Event::ContentRead { database: id, slot, chain: chain.0, digest };
            events.send(read);
        }
        Scrubbed::Corrupt { slot, reason } => {
            tracing::error!(database = %id, reason, "database file is corrupt");
            events.send(Event::DatabaseCorrupt { database: id, slot, reason });
        }
        Scrubbed::Skipped(reason) => tracing::debug!(database = %id, reason, "could not scrub a database"),
    }
}

/// Bytes read but not yet paid for by resting.
#[derive(Debug, Default)]
struct Owed {
    bytes: u64,
    /// Bytes read since the last short pause within a database.
    fresh: u64,
    /// Bytes read since the round started.
    round: u64,
}

/// The scrubber's rate limiter.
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

    /// Sleeps off the bytes read so far. Returns `false` on shutdown.
    fn rest(&self) -> bool {
        let bytes = lock(&self.owed).bytes;
        let left = self.time(bytes);
        if left >= PAUSE {
            lock(&self.owed).bytes = 0;
            self.stop.sleep(left);
        }
        !self.stop.asked()
    }

    /// Returns the pause before the next round.
    fn end_round(&self) -> Duration {
        let mut owed = lock(&self.owed);
        let unused = ROUND_BYTES_MIN.saturating_sub(std::mem::take(&mut owed.round));
        self.time(std::mem::take(&mut owed.bytes) + unused)
    }
}

impl ScrubPace for ScrubSpeed {
    fn read(&self, bytes: u64) -> bool {
        let mut owed = lock(&self.owed);
        owed.bytes += bytes;
        owed.fresh += bytes;
        owed.round += bytes;
        let burst_pause = self.time(owed.fresh / BURST_FACTOR);
        if burst_pause >= PAUSE {
            owed.bytes = owed.bytes.saturating_sub(owed.fresh / BURST_FACTOR);
            owed.fresh = 0;
            drop(owed);
            self.stop.sleep(burst_pause);
        }
        !self.stop.asked()
    }
}

/// State of the main scrubber thread.
#[derive(Clone)]
struct ScrubRound {
    scrubber: Scrubber,
    speed: Arc<ScrubSpeed>,
    planner: Arc<Mutex<ComparisonPlanner>>,
    /// Corrupt blobs that no peer could provide yet, with the number of attempts.
    missing: BTreeMap<Digest, u32>,
    /// The log base after the scrubber's last compaction request. Nothing below it is read.
    cut: Slot,
}

impl ScrubRound {
    /// Runs one round, and returns the pause before the next.
    fn run(&mut self) -> Duration {
        lock(&self.planner).begin_round(self.scrubber.readers.progress.reported());
        if self.is_active_member() {
            self.log();
            self.databases();
            self.blobs();
        }
        self.speed.end_round()
    }

    /// Returns whether this replica is an active member. If not, its data may be replaced at any moment and is not
    /// worth checking.
    fn is_active_member(&self) -> bool {
        match self.scrubber.driver.status.borrow().phase {
            Phase::Follower | Phase::Candidate | Phase::Leader => true,
            Phase::Forming { .. } | Phase::Evicted { .. } | Phase::Quarantined { .. } => false,
        }
    }

    fn log(&mut self) {
        let Scrubber { log, driver, .. } = &self.scrubber;
        let from = driver.status.borrow().base.max(self.cut);
        match log.verify(from, log.last(), |bytes| self.speed.read(bytes) && self.speed.rest()) {
            Ok(None) => {}
            Ok(Some(corrupt)) => self.log_corrupt(Slot(corrupt.slot), &corrupt.problem),
            Err(error) => tracing::warn!(%error, "cannot check the log for corruption"),
        }
    }

    fn log_corrupt(&mut self, slot: Slot, reason: &str) {
        // The applier checks whether the databases, a published snapshot or a running backup still need the record.
        let cut = self.scrubber.applier_requests.ask(|reply| ApplierRequest::Cut { upto: slot.next(), reply });
        // After a failure, the next round retries.
        let Ok(base) = self.scrubber.runtime.block_on(cut) else { return };
        self.cut = base;
        if base > slot {
            tracing::error!(%slot, reason, "corrupt log entry is no longer needed; compacting the log past it");
        } else {
            let hint = "run d3bd rejoin; see d3b-recovery(7)";
            tracing::error!(%slot, reason, hint, "corrupt log entry is still needed; this replica will stop when it reads the entry");
        }
    }

    fn databases(&self) {
        // The structure check runs at full speed, and a large catalogue would compete with the start of the replica.
        let catalogue = self.scrubber.readers.metadata.database(&DatabaseName::catalogue(), &CancelToken::detached());
        if !self.speed.read(catalogue.map_or(0, |info| info.size)) || !self.speed.rest() {
            return;
        }
        let mut ids = vec![DatabaseId::catalogue()];
        let mut after = None;
        while !ids.is_empty() {
            for id in ids {
                if !self.is_compared_through_log(id) {
                    self.scrubber.scrub(id, self.speed.clone());
                }
                if !self.speed.read(DATABASE_BYTES_MIN) || !self.speed.rest() {
                    return;
                }
            }
            ids = match self.scrubber.readers.catalogue.ids_after(after, IDS_PER_PAGE) {
                Ok(ids) => ids,
                Err(rejection) => return tracing::warn!(reason = rejection.detail, "cannot list the databases"),
            };
            after = ids.last().copied();
        }
    }

    /// Whether a comparison entry replaces this round's scrub of a database. Proposes the entry if that is due.
    fn is_compared_through_log(&self, id: DatabaseId) -> bool {
        let Some((name, last_write)) = self.scrubber.readers.catalogue.last_write(id) else { return false };
        let may_propose = {
            let status = self.scrubber.driver.status.borrow();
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
        let Scrubber { writes, runtime, readers, stop, .. } = &self.scrubber;
        let options = WriteOptions::new(Author::operator(), Instant::now() + COMPARE_TIMEOUT);
        if let Err(error) = runtime.block_on(writes.write(DatabaseOperation::Compare.on(db), options)) {
            tracing::debug!(error = error.detail, "cannot propose a content comparison");
            return false;
        }
        while readers.comparisons.in_flight() > 0 && stop.sleep(PAUSE) {}
        true
    }

    /// Scrubs the snapshots that comparison entries pin. Each gets its own thread, because the WAL of its database grows while
    /// it waits. The engine bounds their number.
    fn scrub_pinned(&self, snapshots: &Receiver<PinnedSnapshot>) {
        let Scrubber { driver, readers, stop, .. } = &self.scrubber;
        let pace = &(Arc::clone(&self.speed) as Arc<dyn ScrubPace>);
        std::thread::scope(|scope| {
            while !stop.asked() {
                let Ok(snapshot) = snapshots.recv_timeout(PAUSE) else { continue };
                let id = snapshot.database;
                lock(&self.planner).note_compared(id, snapshot.image.slot());
                let scrub = move || report(&driver.events, id, readers.scrubber.scrub_pinned(snapshot, pace));
                let thread = d3b::thread::Builder::new("d3bd-compare");
                if let Err(error) = thread.spawn_scoped(scope, scrub) {
                    tracing::warn!(%error, "skipping a content comparison: cannot spawn a thread");
                }
            }
        });
    }

    fn blobs(&mut self) {
        for (digest, attempts) in std::mem::take(&mut self.missing) {
            self.fetch(digest, None, attempts);
        }
        for first in 0..=u8::MAX {
            let digests = self.scrubber.blobs.list(first);
            for digest in
                digests.inspect_err(|error| tracing::error!(%error, "cannot list the blobs")).unwrap_or_default()
            {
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
            // The blob was garbage-collected concurrently, or the process is shutting down.
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::Interrupted) => {}
            Err(error) => {
                tracing::error!(%digest, %error, "cannot read a local file");
                blobs.set_aside(&digest);
                self.fetch(digest, None, 0);
            }
        }
    }

    /// Fetches a blob from a peer. On failure, the next round retries.
    fn fetch(&mut self, digest: Digest, length: Option<u64>, attempts: u32) {
        if self.scrubber.blobs.is_in_bucket(&digest) {
            return;
        }
        let sources = self.scrubber.driver.other_replicas();
        let Scrubber { fetcher, runtime, stop, .. } = &self.scrubber;
        let fetched = async {
            // The corrupt file's size may be wrong, so use it only if no peer reports one.
            let reported = fetcher.length(digest, &sources).await;
            let size = reported.or_else(|error| length.ok_or(error))?;
            fetcher.fetch(BlobReference { digest, size }, &sources).await
        };
        match runtime.block_on(stop.cancels(fetched)).unwrap_or(Err(FetchError::Aborted)) {
            Ok(()) => tracing::info!(%digest, "replaced a corrupt file with a peer's copy"),
            Err(error) => {
                tracing::warn!(%digest, %error, recurring = true, "failed to fetch a replacement for a corrupt file");
                if attempts < ATTEMPTS_MAX && self.missing.len() < MISSING_MAX {
                    self.missing.insert(digest, attempts + 1);
                }
            }
        }
    }
}
