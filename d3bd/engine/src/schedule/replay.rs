//! Rebuilds a [regressed](crate::database::watermarks) database, or one with a corrupt WAL, from this replica's log.
//!
//! A replay is a repair whose copy is made locally: it copies what is left of the database into a scratch directory, applies the
//! database's entries to that copy with a private scheduler, and hands the result to
//! [`Engine::end_repair`](crate::Engine::end_repair). The original is untouched until then.
//!
//! The log may start after the slot of the file. The fingerprint covers every entry, so reaching the watermark's fingerprint proves
//! that none was missing up to there.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use d3b::entry::ChosenEntry;
use d3b::fs::{if_exists, sync_directory};
use d3b::{DatabaseId, DatabaseName, Slot, command};
use d3b_sqlite::error::is_corruption;
use d3b_sqlite::guard::Mode;
use d3b_sqlite::{checksum, connection};
use rusqlite::Connection;

use super::Scheduler;
use super::record::QueuedEntry;
use super::router::Router;
use crate::catalogue::quotas::QuotaHistory;
use crate::catalogue::revoked::Revoked;
use crate::catalogue::serials::Serials;
use crate::catalogue::{self, install};
use crate::database::fingerprint::Fingerprint;
use crate::database::watermarks::Watermark;
use crate::database::{self, State};
use crate::error::{DatabaseError, Fatal};
use crate::reader::Readers;
use crate::reader::snapshot::{self, Pace, SnapshotError};
use crate::{Blobs, Options};

/// The parent of the scratch directories, inside the database directory. It only exists while they do.
const SCRATCH: &str = "replay";

/// Extension of a finished copy in its scratch directory.
const FINISHED: &str = "finished";

/// Makes scratch directories unique. The replay of a replica that restarts in the same process may still be running.
static REPLAYS: AtomicU64 = AtomicU64::new(0);

/// Why a database could not be replayed. It stays out of service.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    #[error("the log no longer has the entries after slot {0}")]
    Compacted(Slot),
    #[error("the replay does not reproduce the fingerprint recorded at slot {0}")]
    Mismatch(Slot),
    #[error("slot {0} cannot be applied: its script is gone, the disk is full, or the copy is corrupt")]
    Incomplete(Slot),
    #[error("the database is corrupt: {0}")]
    Corrupt(String),
    #[error(transparent)]
    Copy(#[from] SnapshotError),
    #[error(transparent)]
    Apply(#[from] Fatal),
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<DatabaseError> for ReplayError {
    fn from(error: DatabaseError) -> ReplayError {
        match error {
            DatabaseError::Corrupt(reason) => ReplayError::Corrupt(reason),
            DatabaseError::Failed(error) => ReplayError::Sqlite(error),
        }
    }
}

/// The replay of one database, see [`Engine::begin_replay`](crate::Engine::begin_replay). Call [`Replay::start`], then
/// [`Replay::apply`] with every entry up to [`Replay::last`], then [`Replay::finish`]. All of them block, and need a stack of
/// [`STACK_BYTES`](crate::STACK_BYTES). Dropping it deletes the scratch directory.
#[derive(derive_more::Debug)]
#[debug("Replay {{ database: {id:?}, last: {last:?}, .. }}")]
pub struct Replay {
    id: DatabaseId,
    name: DatabaseName,
    original: PathBuf,
    scratch: PathBuf,
    last: Slot,
    watermark: Watermark,
    /// Entries after this slot may affect the database even though the watermark does not cover them.
    unverified_after: Slot,
    is_verified: bool,
    serials: Serials,
    revoked: Revoked,
    quotas: QuotaHistory,
    default_quotas: QuotaHistory,
    /// `None` when the copy is finished.
    scheduler: Option<Scheduler>,
}

impl Replay {
    /// Plans a replay up to `last`, the last entry that the router has seen. Returns `None` if that is not possible now.
    pub(crate) fn new(
        id: DatabaseId,
        last: Slot,
        durable: Slot,
        router: &Router,
        scheduler: &Scheduler,
    ) -> rusqlite::Result<Option<Replay>> {
        // An entry in the catalogue's queue may still reassign the name to another database.
        if scheduler.record(DatabaseId::catalogue()).is_some_and(|record| record.first().is_some()) {
            return Ok(None);
        }
        let Some(name) = catalogue::live_name(&router.catalogue, id)? else { return Ok(None) };
        // Without a watermark, no checkpoint has covered a write to the database.
        let unwritten = Watermark { slot: Slot::ZERO, fingerprint: Fingerprint([0; 16]), summary: None };
        let watermark = scheduler.readers.watermarks.get(id)?.unwrap_or(unwritten);
        let fenced_at = catalogue::fenced_at(&router.catalogue, id)?.unwrap_or(durable);
        let scratch = scheduler.directory.join(SCRATCH).join(REPLAYS.fetch_add(1, Ordering::Relaxed).to_string());
        let options = Options { open_entries_max: 0, defers_on: None, ..scheduler.options };
        Ok(Some(Replay {
            id,
            quotas: QuotaHistory::load(&router.catalogue, Some(&name))?,
            default_quotas: QuotaHistory::load(&router.catalogue, None)?,
            name,
            original: database::path(&scheduler.directory, id),
            last,
            watermark,
            unverified_after: watermark.slot.max(fenced_at),
            is_verified: false,
            serials: router.serials.clone(),
            revoked: router.revoked.clone(),
            scheduler: Some(Scheduler::new(&scratch, options, Readers::new(&scratch, 1))),
            scratch,
        }))
    }

    /// The last slot to replay, and the `after` of [`Engine::end_repair`](crate::Engine::end_repair).
    #[must_use]
    pub fn last(&self) -> Slot {
        self.last
    }

    /// Copies what is left of the database. `log_base` is the first slot in the log. Returns the first slot to apply.
    ///
    /// # Errors
    ///
    /// Fails if required entries are no longer in the log, or the file cannot be copied.
    pub fn start(&mut self, log_base: Slot, pace: Pace<'_>) -> Result<Slot, ReplayError> {
        let after = self.unverified_after;
        if log_base > after.next() || !self.serials.is_complete_after(after) || !self.revoked.is_complete_after(after) {
            return Err(ReplayError::Compacted(after));
        }
        fs::create_dir_all(&self.scratch)?;
        let with_wal =
            connection::open_reader(&self.original).map_err(ReplayError::from).and_then(|(source, guard)| {
                guard.set(Mode::Internal);
                self.copy(&source, log_base, pace)
            });
        with_wal.or_else(|error| {
            let is_corrupt = match &error {
                ReplayError::Sqlite(error) => is_corruption(error),
                other => matches!(other, ReplayError::Corrupt(_) | ReplayError::Copy(SnapshotError::Corrupt { .. })),
            };
            if !is_corrupt {
                return Err(error);
            }
            // If the corruption is in the WAL, the main file still has the state of its last checkpoint.
            checksum::discard(&database::path(&self.scratch, self.id));
            self.copy(&connection::open_immutable(&self.original)?, log_base, pace)
        })
    }

    fn copy(&mut self, source: &Connection, log_base: Slot, pace: Pace<'_>) -> Result<Slot, ReplayError> {
        source.execute_batch("BEGIN")?;
        let state @ State { slot, .. } = database::read_state(source, self.id)?;
        self.is_verified = slot > self.watermark.slot || self.watermark.is_at(state);
        if !self.is_verified && log_base > self.watermark.slot {
            return Err(ReplayError::Compacted(slot));
        }
        snapshot::copy_connection(source, self.id, &self.name, &database::path(&self.scratch, self.id), pace)?;
        Ok(slot.next().max(log_base))
    }

    /// Applies the next log entries, skipping those for other databases.
    ///
    /// # Errors
    ///
    /// Fails if an entry cannot be applied.
    ///
    /// # Panics
    ///
    /// Panics if the replay has already finished.
    pub fn apply<'a>(
        &mut self,
        entries: impl IntoIterator<Item = ChosenEntry<'a>>,
        blobs: &dyn Blobs,
    ) -> Result<(), ReplayError> {
        let scheduler = self.scheduler.as_mut().expect("the replay is not finished");
        let mut last = None;
        for chosen in entries {
            let Some(Ok(command)) = chosen.command.map(command::decode) else { continue };
            if command.keyed.operation.database() != self.name || self.serials.was_duplicate(chosen.slot) {
                continue;
            }
            let mut entry = QueuedEntry::new(&chosen, command);
            entry.database = Some(self.id);
            entry.quota = self.quotas.limit_at(chosen.slot, &self.default_quotas);
            entry.auth_failure = self.revoked.recall(entry.entry());
            scheduler.push(self.id, entry);
            last = Some(chosen.slot);
        }
        let Some(last) = last else { return Ok(()) };
        while let Some(mut job) = scheduler.next_job() {
            job.run(blobs);
            scheduler.end(job)?;
            let results = scheduler.publish(last);
            let at_watermark = results.iter().find(|applied| applied.slot == self.watermark.slot);
            self.is_verified |= at_watermark.is_some_and(|it| it.fingerprint == Some(self.watermark.fingerprint.0));
        }
        if let Some(reason) = scheduler.fenced.get(&self.id) {
            return Err(ReplayError::Corrupt(reason.clone()));
        }
        let committed = scheduler.committed(last, |_, _| true);
        if committed < last { Err(ReplayError::Incomplete(committed.next())) } else { Ok(()) }
    }

    /// Makes the copy durable and returns its path, which is valid until the replay is dropped.
    ///
    /// # Errors
    ///
    /// Fails if the replay did not reproduce the watermark, or the copy cannot be written.
    pub fn finish(&mut self) -> Result<PathBuf, ReplayError> {
        if !self.is_verified {
            return Err(ReplayError::Mismatch(self.watermark.slot));
        }
        self.scheduler = None;
        let copy = database::path(&self.scratch, self.id);
        let (connection, guard) = connection::open_writer(&copy)?;
        guard.set(Mode::Internal);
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

impl Drop for Replay {
    fn drop(&mut self) {
        self.scheduler = None;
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
pub(crate) fn recover(directory: &Path) -> io::Result<()> {
    let parent = directory.join(SCRATCH);
    for entry in if_exists(fs::read_dir(&parent))?.into_iter().flatten() {
        let scratch = entry?;
        for file in fs::read_dir(scratch.path())? {
            let file = file?;
            let original = directory.join(file.file_name()).with_extension("sqlite3");
            if file.path().extension().is_some_and(|extension| extension == FINISHED) && !original.exists() {
                if checksum::path(&file.path()).exists() {
                    install::remove(&original)?;
                    checksum::rename(&file.path(), &original)?;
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
