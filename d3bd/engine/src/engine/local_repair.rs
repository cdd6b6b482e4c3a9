//! Rebuilds a [regressed](crate::database::storage::watermarks) database, or one with a corrupt WAL, from this replica's log.
//!
//! A local repair copies the catalogue and what is left of the database into a scratch directory, [replays](super::replay) the log
//! there, and hands the result to [`Engine::end_repair`]. The original is untouched until then.
//!
//! The log may start after the slot of the file. The fingerprint covers every entry, so reaching the watermark's fingerprint proves
//! that none was missing up to there.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use d3b::entry::ChosenEntry;
use d3b::fs::{if_exists, sync_directory};
use d3b::{DatabaseId, Slot};
use d3b_sqlite::{checksum, connection};
use rusqlite::Connection;

use super::Engine;
use super::replay::{Replay, ReplayError};
use crate::catalogue::{self, lineage};
use crate::database::fingerprint::Fingerprint;
use crate::database::storage::watermarks::Watermark;
use crate::database::{self, State};
use crate::error::DatabaseError;
use crate::image::snapshot::{Listed, SnapshotSource};
use crate::image::{DatabaseImage, Pace, install};
use crate::schedule::ReplayScope;
use crate::{Blobs, Options};

/// The parent of the scratch directories, inside the database directory. It only exists while they do.
const SCRATCH: &str = "replay";

/// Extension of a finished copy in its scratch directory.
const FINISHED: &str = "finished";

/// Makes scratch directories unique. The replay of a replica that restarts in the same process may still be running.
static REPLAYS: AtomicU64 = AtomicU64::new(0);

/// The repair of one database, see [`Engine::begin_replay`]. Call [`LocalRepair::start`], then [`LocalRepair::apply`] with every
/// entry up to [`LocalRepair::last`], then [`LocalRepair::finish`]. All of them block, and need a stack of
/// [`STACK_BYTES`](crate::STACK_BYTES). Dropping it deletes the scratch directory.
#[derive(derive_more::Debug)]
#[debug("LocalRepair {{ database: {id:?}, last: {last:?}, .. }}")]
pub struct LocalRepair {
    id: DatabaseId,
    original: PathBuf,
    scratch: PathBuf,
    last: Slot,
    watermark: Watermark,
    /// Entries after this slot may affect the database even though the watermark does not cover them.
    unverified_after: Slot,
    /// Whether the catalogue still knows how each of those entries was routed.
    has_verdicts: bool,
    is_verified: bool,
    /// The engine may learn of a void before the caller does.
    voided: BTreeSet<Slot>,
    options: Options,
    /// Copies the catalogue; `None` once the repair has started.
    source: Option<SnapshotSource>,
    /// `None` before the start, and when the copy is finished.
    replay: Option<Replay>,
}

impl LocalRepair {
    /// Plans a repair up to the last queued entry. Returns `None` if that is not possible now.
    pub(super) fn new(engine: &Engine, id: DatabaseId) -> rusqlite::Result<Option<LocalRepair>> {
        let Engine { router, scheduler, .. } = engine;
        // An entry in the catalogue's queue may still reassign the name to another database.
        if scheduler.record(DatabaseId::catalogue()).is_some_and(|record| record.first().is_some()) {
            return Ok(None);
        }
        // The replay would apply the held entries.
        if !scheduler.held.is_empty() {
            return Ok(None);
        }
        // A renamed database inherits keys that an unfinished task may still be saving.
        if catalogue::live_name(&router.catalogue, id)?.is_none_or(|name| router.handovers.concern(&name)) {
            return Ok(None);
        }
        // Without a watermark, no checkpoint has covered a write to the database.
        let unwritten = Watermark { slot: Slot::ZERO, fingerprint: Fingerprint([0; 16]), summary: None };
        let watermark = engine.readers.watermarks.get(id)?.unwrap_or(unwritten);
        let after = watermark.slot.max(catalogue::fenced_at(&router.catalogue, id)?.unwrap_or(engine.durable()));
        Ok(Some(LocalRepair {
            id,
            original: database::path(&scheduler.directory, id),
            scratch: scheduler.directory.join(SCRATCH).join(REPLAYS.fetch_add(1, Ordering::Relaxed).to_string()),
            last: scheduler.queued,
            watermark,
            unverified_after: after,
            has_verdicts: router.serials.duplicates.is_complete_after(after)
                && router.revoked.denied.is_complete_after(after)
                && lineage::knows_names_after(&router.catalogue, id, after)?,
            is_verified: false,
            voided: scheduler.failures.voided.clone(),
            options: scheduler.options,
            source: Some(engine.snapshot_at_mark()),
            replay: None,
        }))
    }

    /// The last slot to replay, and the `after` of [`Engine::end_repair`].
    #[must_use]
    pub fn last(&self) -> Slot {
        self.last
    }

    /// Copies the catalogue and what is left of the database. `log_base` is the first slot in the log. Returns the first slot to
    /// apply.
    ///
    /// # Errors
    ///
    /// Fails if required entries are no longer in the log, or a file cannot be copied.
    ///
    /// # Panics
    ///
    /// Panics if the repair has already started.
    pub fn start(&mut self, log_base: Slot, pace: Pace<'_>) -> Result<Slot, ReplayError> {
        let mut source = self.source.take().expect("a repair starts only once");
        if log_base > self.unverified_after.next() || !self.has_verdicts {
            return Err(ReplayError::Compacted(self.unverified_after));
        }
        fs::create_dir_all(&self.scratch)?;
        let with_wal = connection::open_reader(&self.original).map(|(connection, _)| connection);
        let state = match self.copy(with_wal, log_base, pace) {
            // If the corruption is in the WAL, the main file still has the state of its last checkpoint.
            Err(ReplayError::Database(DatabaseError::Corrupt(_))) => {
                checksum::discard(&database::path(&self.scratch, self.id));
                self.copy(connection::open_immutable(&self.original), log_base, pace)?
            }
            copied => copied?,
        };
        let first = state.slot.next().max(log_base);
        source.accepts_corrupt = true;
        source.durable = source.durable.min(first.previous());
        source.slot = source.durable;
        let catalogue = Listed::catalogue();
        source.copy(&catalogue, source.image(&catalogue)?, &database::path(&self.scratch, catalogue.id), pace)?;
        let replay = Replay::open(&self.scratch, ReplayScope::Database(self.id), self.options)?;
        // The copied catalogue has the watermark that the file has fallen below.
        replay.engine.readers.watermarks.reset(self.id, state);
        self.replay = Some(replay);
        Ok(first)
    }

    fn copy(
        &mut self,
        source: rusqlite::Result<Connection>,
        log_base: Slot,
        pace: Pace<'_>,
    ) -> Result<State, ReplayError> {
        let image = DatabaseImage::of(source?, self.id)?;
        let state @ State { slot, .. } = image.state;
        self.is_verified = slot > self.watermark.slot || self.watermark.is_at(state);
        if !self.is_verified && log_base > self.watermark.slot {
            return Err(ReplayError::Compacted(slot));
        }
        image.copy(&database::path(&self.scratch, self.id), pace)?;
        Ok(state)
    }

    /// Applies the next log entries, skipping those for other databases.
    ///
    /// # Errors
    ///
    /// Fails if an entry cannot be applied.
    ///
    /// # Panics
    ///
    /// Panics if the repair has not started, or has already finished.
    pub fn apply<'a>(&mut self, entries: &[ChosenEntry<'a>], blobs: &dyn Blobs) -> Result<(), ReplayError> {
        let replay = self.replay.as_mut().expect("the repair is running");
        let expected = self.watermark;
        let with_void =
            |it: &ChosenEntry<'a>| ChosenEntry { voided: it.voided || self.voided.contains(&it.slot), ..*it };
        let entries: Vec<_> = entries.iter().map(with_void).collect();
        let (covered, later) = entries.split_at(entries.partition_point(|entry| entry.slot <= expected.slot));
        replay.apply(covered, |_| None, blobs)?;
        let reached = replay.engine.readers.watermarks.get(self.id)?;
        self.is_verified |=
            reached.is_some_and(|it| (it.slot, it.fingerprint) == (expected.slot, expected.fingerprint));
        replay.apply(later, |_| None, blobs)?;
        let corruption = replay.engine.scheduler.corrupt().get(&self.id);
        corruption.map_or(Ok(()), |it| Err(DatabaseError::Corrupt(it.clone()).into()))
    }

    /// Makes the copy durable and returns its path, which is valid until the repair is dropped.
    ///
    /// # Errors
    ///
    /// Fails if the replay did not reproduce the watermark, or the copy cannot be written.
    pub fn finish(&mut self) -> Result<PathBuf, ReplayError> {
        if !self.is_verified {
            return Err(ReplayError::Mismatch(self.watermark.slot));
        }
        self.replay = None;
        let copy = database::path(&self.scratch, self.id);
        let (connection, _) = connection::open_writer(&copy)?;
        if connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get(0))? {
            return Err(io::Error::other("the WAL of the copy is still in use").into());
        }
        connection.close().map_err(|(_, error)| error)?;
        File::open(&copy)?.sync_all()?;
        let finished = copy.with_extension(FINISHED);
        checksum::rename(&copy, &finished)?;
        self.scratch.ancestors().take(3).try_for_each(sync_directory)?;
        Ok(finished)
    }
}

impl Drop for LocalRepair {
    fn drop(&mut self) {
        self.replay = None;
        // If the original is gone, the copy is all that is left, and the next startup moves it into place. Startup also
        // removes anything that cannot be removed now.
        if self.original.exists() || !database::path(&self.scratch, self.id).with_extension(FINISHED).exists() {
            let _ = fs::remove_dir_all(&self.scratch);
            let _ = self.scratch.parent().map(fs::remove_dir);
        }
    }
}

/// Removes the scratch directories of earlier processes. If one crashed between removing the original and moving the finished copy into
/// place, completes that first.
pub(super) fn recover(directory: &Path) -> io::Result<()> {
    let parent = directory.join(SCRATCH);
    for entry in if_exists(fs::read_dir(&parent))?.into_iter().flatten() {
        let scratch = entry?;
        for file in fs::read_dir(scratch.path())? {
            let file = file?;
            let original = directory.join(file.file_name()).with_extension("sqlite3");
            if file.path().extension().is_some_and(|extension| extension == FINISHED) && !original.exists() {
                if checksum::path(&file.path()).exists() {
                    install::replace(&original, &file.path())?;
                } else {
                    // Its checksums are already in place.
                    fs::rename(file.path(), &original)?;
                }
                sync_directory(directory)?;
            }
        }
    }
    if_exists(fs::remove_dir_all(parent)).map(drop)
}
