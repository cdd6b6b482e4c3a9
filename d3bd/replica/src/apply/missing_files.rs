//! Counts the media files that this replica should hold and does not have, and has them fetched.
//!
//! The [`Prefetcher`] knows the files that it still has to fetch. It does not know all missing files after a start, or
//! after it has given up some of them. Then a search goes through all databases and checks every media file that they
//! name.

use std::time::{Duration, Instant};

use d3b::{BlobReference, DatabaseId, Slot};
use d3b_engine::{Engine, Fatal};

use crate::error::with_causes;
use crate::storage::blobs::{BlobStore, Prefetcher};

/// The pause after a search, or after a sweep of the blob store, is this many times as long as the work took.
pub(crate) const SWEEP_PAUSE: u32 = 20;
/// How long a search through the databases may go on at once. Entries wait in the meantime. The database that is being
/// read is always finished.
pub(crate) const PART: Duration = Duration::from_millis(10);
/// The pause after such a part is this many times as long as the part took.
pub(crate) const PART_PAUSE: u32 = 9;
/// The longest pause before files that are still missing are searched again. It is longer if a search itself takes
/// long.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The number of missing files, and the search for them.
#[derive(Debug)]
pub(crate) struct MissingFiles {
    /// Whether a search is necessary, because files may be missing that the prefetcher does not know.
    look_up: bool,
    /// The earliest and the latest time of the next search.
    look_after: (Instant, Instant),
    /// The current back-off between searches.
    pause: Duration,
    /// Whether the prefetcher still had files to fetch when the last search ended. Once it has none, the next search
    /// may begin before the latest time.
    expects: bool,
    /// The search that is under way.
    look: Option<Look>,
    /// How many files the last search has found to be missing; `None` if that is not known.
    found: Option<u64>,
    /// The number that the driver was last told.
    reported: Option<u64>,
    /// Whether this replica was a voter or a reader at the last call of [`MissingFiles::look`].
    had_role: bool,
}

/// A search through every database, in parts.
#[derive(Debug, Default)]
struct Look {
    /// The last database that was searched.
    after: Option<DatabaseId>,
    /// When the pause after the last part ends, and the last entry before it. An idle replica makes no pause.
    pause: Option<(Instant, Slot)>,
    /// How many files are missing in the databases up to there.
    missing: u64,
    /// The time that the search has taken so far.
    took: Duration,
    /// Whether files may be missing now in databases that the search has already passed.
    is_stale: bool,
}

impl MissingFiles {
    /// The state after a start. A search is necessary, because the prefetcher's list does not outlive its process.
    pub(crate) fn new() -> MissingFiles {
        let now = Instant::now();
        MissingFiles {
            look_up: true,
            look_after: (now, now),
            pause: Duration::ZERO,
            expects: false,
            look: None,
            found: None,
            reported: None,
            had_role: false,
        }
    }

    /// Whether a search is under way.
    pub(crate) fn looks(&self) -> bool {
        self.look.is_some()
    }

    /// Continues the search if one is due, and asks the prefetcher to fetch the missing files. If the number of missing
    /// files has changed since the last call, returns it; the inner `None` says that the number is not known.
    pub(crate) fn look(
        &mut self,
        (engine, blobs, prefetcher): (&Engine, &BlobStore, &Prefetcher),
        has_role: bool,
    ) -> Option<Option<u64>> {
        // `waiting` must be read before `has_forgotten`: otherwise a file that the prefetcher gives up in between would
        // be in neither answer.
        let waiting = prefetcher.waiting();
        let takes_role = has_role && !std::mem::replace(&mut self.had_role, has_role);
        // When this replica becomes a voter, an earlier result no longer counts. Only a search that begins after that
        // shows that no file is missing.
        if blobs.take_has_set_aside() | prefetcher.has_forgotten() || takes_role {
            self.doubt();
        }
        self.look_up |= !has_role;
        let pause = self.look.as_ref().and_then(|look| look.pause);
        let pauses = pause
            .is_some_and(|(until, last)| Instant::now() < until && (engine.queued() > last || engine.load().ready > 0));
        if self.look_up
            && !pauses
            && (self.looks() || self.is_due(waiting))
            && let Err(error) = self.look_on(engine, blobs, prefetcher, has_role)
        {
            tracing::warn!(error = with_causes(&error), "search for missing media files failed; retrying later");
            let retry_at = Instant::now() + PAUSE_MAX;
            self.look_after = (retry_at, retry_at);
        }
        let known = if self.look_up { self.found.map(|found| found.max(waiting)) } else { Some(waiting) };
        let before = std::mem::replace(&mut self.reported, known);
        (known != before).then_some(known)
    }

    /// Notes that more files may be missing than the last search has found.
    fn doubt(&mut self) {
        self.look_up = true;
        self.found = self.found.filter(|found| *found > 0);
        if let Some(look) = &mut self.look {
            look.is_stale = true;
        }
    }

    fn is_due(&self, waiting: u64) -> bool {
        let (earliest, latest) = self.look_after;
        let now = Instant::now();
        now >= latest || now >= earliest && self.expects && waiting == 0
    }

    fn look_on(
        &mut self,
        engine: &Engine,
        blobs: &BlobStore,
        prefetcher: &Prefetcher,
        has_role: bool,
    ) -> Result<(), Fatal> {
        let mut look = self.look.take().unwrap_or_default();
        let began = Instant::now();
        let mut show = |reference: BlobReference| {
            if !blobs.contains(&reference.digest) && !blobs.is_in_bucket(&reference.digest) {
                look.missing += 1;
                prefetcher.want(reference);
            }
        };
        let more = engine.media_in_part(None, look.after, &|| began.elapsed() >= PART, &mut show)?;
        look.took += began.elapsed();
        if more.is_some() {
            let pause = Some((Instant::now() + began.elapsed() * PART_PAUSE, engine.queued()));
            self.look = Some(Look { after: more, pause, ..look });
            return Ok(());
        }
        let least = look.took * SWEEP_PAUSE;
        // If the search finds as many missing files as the last one, the pause doubles.
        let vain = look.missing > 0 && self.found == Some(look.missing);
        self.pause = if vain { (self.pause * 2).min(PAUSE_MAX).max(least) } else { least };
        let now = Instant::now();
        self.look_after = (now + least, now + self.pause);
        self.expects = prefetcher.waiting() > 0;
        self.found = Some(look.missing).filter(|missing| *missing > 0 || !look.is_stale);
        self.look_up = look.missing > 0 || look.is_stale || !has_role;
        Ok(())
    }
}
