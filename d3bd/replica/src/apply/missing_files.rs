//! Counts the media files that are missing on this replica, and schedules fetching them.
//!
//! The prefetcher tracks pending fetches, but its list is incomplete after a restart or after it has dropped some
//! files. In those cases, a scan checks every media file of every database.

use std::time::{Duration, Instant};

use d3b::backoff::Backoff;
use d3b::{BlobReference, Slot};
use d3b_driver::Event;
use d3b_engine::{Fatal, MediaScan};

use super::ApplierParts;
use crate::error::with_causes;

/// Time slice of a scan, during which no entries are applied. The current database is always finished.
pub(crate) const PART: Duration = Duration::from_millis(10);
/// The pause after a time slice, as a multiple of its duration.
pub(crate) const PART_PAUSE: u32 = 9;
/// Maximum delay before rescanning for files that are still missing. Slow scans extend it.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The pause after a whole scan, as a multiple of its duration.
const SCAN_PAUSE: u32 = 20;
const SCAN_PAUSE_MAX: Duration = Duration::from_secs(600);

/// The least pause after a scan or a garbage collection sweep that has taken this long.
pub(super) fn pause_after_scan(took: Duration) -> Duration {
    (SCAN_PAUSE * took).min(SCAN_PAUSE_MAX)
}

/// Tracks the number of missing files and schedules scans.
#[derive(Debug)]
pub(crate) struct MissingFiles {
    /// Whether files unknown to the prefetcher may be missing.
    needs_scan: bool,
    /// Earliest and latest start time of the next scan.
    next_scan: (Instant, Instant),
    /// Grows while scans find no progress.
    backoff: Backoff,
    /// Whether the prefetcher had pending files when the last scan ended. If so, the next scan may start early once it
    /// has none.
    awaits_prefetch: bool,
    /// The scan in progress.
    scan: Option<Scan>,
    /// Number of missing files found by the last scan, if known.
    found: Option<u64>,
    /// The applied slot when that scan started.
    scanned: Slot,
    /// The contents of the last [`Event::MissingFiles`].
    reported: (Option<u64>, Slot, bool),
    /// Whether this replica was a voter or read replica at the last call to [`MissingFiles::poll`].
    had_role: bool,
}

/// An incremental scan of all databases.
#[derive(Debug, Default)]
struct Scan {
    /// The applied slot when the scan started.
    began_at: Slot,
    media: MediaScan,
    /// End of the pause after the last time slice, and the last slot before that pause. An idle replica does not pause.
    pause: Option<(Instant, Slot)>,
    /// Number of missing files found so far.
    missing: u64,
    /// Time spent so far.
    took: Duration,
    /// Whether files may have gone missing in databases that were already scanned.
    is_stale: bool,
}

impl MissingFiles {
    /// Creates the initial state. A scan is required, because the prefetcher's list is not persisted.
    pub(crate) fn new() -> MissingFiles {
        let now = Instant::now();
        MissingFiles {
            needs_scan: true,
            next_scan: (now, now),
            backoff: Backoff::new(PART, PAUSE_MAX),
            awaits_prefetch: false,
            scan: None,
            found: None,
            scanned: Slot::ZERO,
            reported: (None, Slot::ZERO, false),
            had_role: false,
        }
    }

    /// Returns whether a scan is in progress.
    pub(crate) fn is_scanning(&self) -> bool {
        self.scan.is_some()
    }

    /// Advances the scan if it is due, and passes missing files to the prefetcher. Reports the number of missing files
    /// to the driver if it has changed.
    pub(crate) fn poll(&mut self, parts: &ApplierParts, is_audited: bool) {
        let ApplierParts { engine, blobs, prefetcher, .. } = parts;
        let has_role = parts.status.borrow().has_final_role(parts.process.replica);
        // Read `waiting` before `has_forgotten`, or a file that the prefetcher drops in between would be missed by
        // both.
        let waiting = prefetcher.waiting();
        let takes_role = has_role && !std::mem::replace(&mut self.had_role, has_role);
        // Becoming a voter invalidates earlier results: only a scan started afterwards proves that no file is missing.
        if blobs.take_has_missing() | prefetcher.has_forgotten() || takes_role {
            self.invalidate();
        }
        self.needs_scan |= !has_role;
        let pause = self.scan.as_ref().and_then(|scan| scan.pause);
        let pauses = pause.is_some_and(|(until, last)| {
            Instant::now() < until && (engine.queued() > last || engine.scheduler.load().ready > 0)
        });
        let took = self.scan.as_ref().map_or(Duration::ZERO, |scan| scan.took);
        if self.needs_scan
            && !pauses
            && (self.is_scanning() || self.is_due(waiting))
            && let Err(error) = self.advance_scan(parts, has_role)
        {
            tracing::warn!(error = with_causes(&error), "scan for missing media files failed; will retry");
            let retry_at = Instant::now() + PAUSE_MAX.max(pause_after_scan(took));
            self.next_scan = (retry_at, retry_at);
        }
        debug_assert!(self.needs_scan || !self.is_scanning(), "the count is unknown until a scan has finished");
        let count = if self.needs_scan { self.found.map(|found| found.max(waiting)) } else { Some(waiting) };
        if std::mem::replace(&mut self.reported, (count, self.scanned, is_audited)) != self.reported {
            parts.events.send(Event::MissingFiles { count, scanned: self.scanned, is_audited });
        }
    }

    /// Records that more files may be missing than the last scan found.
    pub(crate) fn invalidate(&mut self) {
        self.needs_scan = true;
        self.found = self.found.filter(|found| *found > 0);
        if let Some(scan) = &mut self.scan {
            scan.is_stale = true;
        }
    }

    fn is_due(&self, waiting: u64) -> bool {
        let (earliest, latest) = self.next_scan;
        let now = Instant::now();
        now >= latest || now >= earliest && self.awaits_prefetch && waiting == 0
    }

    fn advance_scan(&mut self, parts: &ApplierParts, has_role: bool) -> Result<(), Fatal> {
        let ApplierParts { engine, blobs, prefetcher, .. } = parts;
        let mut scan = self.scan.take().unwrap_or_else(|| Scan { began_at: engine.applied(), ..Scan::default() });
        let started_at = Instant::now();
        let mut visit = |reference: BlobReference| {
            let digest = &reference.digest;
            if !blobs.contains(digest) && !blobs.is_in_bucket(digest) && !prefetcher.is_lost(digest) {
                scan.missing += 1;
                prefetcher.want(reference);
            }
        };
        let has_ended = scan.media.advance(engine, &|| started_at.elapsed() >= PART, &mut visit)?;
        scan.took += started_at.elapsed();
        if !has_ended {
            let pause = Some((Instant::now() + started_at.elapsed() * PART_PAUSE, engine.queued()));
            self.scan = Some(Scan { pause, ..scan });
            return Ok(());
        }
        let least = pause_after_scan(scan.took);
        let no_progress = scan.missing > 0 && self.found == Some(scan.missing);
        let pause = if no_progress {
            self.backoff.next_delay().max(least)
        } else {
            self.backoff.reset();
            least
        };
        let now = Instant::now();
        self.next_scan = (now + least, now + pause);
        self.awaits_prefetch = prefetcher.waiting() > 0;
        self.found = Some(scan.missing).filter(|missing| *missing > 0 || !scan.is_stale);
        self.scanned = scan.began_at;
        self.needs_scan = scan.missing > 0 || scan.is_stale || !has_role;
        Ok(())
    }
}
