//! Checkpoints: they make all databases durable and then move the durable mark, from which the log is applied again
//! after a restart.
//!
//! Most of the work can be done on another thread while entries are applied: [`Engine::begin_checkpoint`] returns it, and
//! [`Engine::end_checkpoint`] moves the mark to where the engine was at the beginning.

use std::sync::{Arc, Condvar, Mutex, PoisonError};

use d3b::{DatabaseId, Slot};
use d3b_sqlite::error::is_full;

use super::Engine;
use super::error::sqlite_failed;
use crate::catalogue::install;
use crate::databases::{self, Dirty};
use crate::error::Fatal;
use crate::planted::{self, Planted};
use crate::reader::snapshot::SnapshotSource;
use crate::{catalogue, database};

/// How many dropped databases lose their files in one checkpoint, at most. Entries wait meanwhile.
const REMOVED_PER_CHECKPOINT: usize = 100;

impl Engine {
    /// Makes all databases durable up to [`Engine::applied`], then moves the mark that [`Engine::resume_after`]
    /// returns, then removes files of databases that were dropped up to the mark.
    ///
    /// # Errors
    /// The replica must stop: after a failed sync the content of the disk is unknown.
    pub fn checkpoint(&mut self) -> Result<Slot, Fatal> {
        // Reads need not wait for the syncs.
        self.commit_held()?;
        self.ahead.wait()?;
        let (slot, directory) = (self.applied, self.databases.directory().to_owned());
        let synced = self.databases.sync();
        synced.map_err(|(id, source)| Fatal::Io { slot, path: database::path(&directory, id), source })?;
        self.move_mark(slot)
    }

    /// Begins a checkpoint, and returns most of its work. The caller runs it on another thread while the engine goes on,
    /// and then calls [`Engine::end_checkpoint`].
    ///
    /// # Errors
    /// Those of [`Engine::checkpoint`].
    #[must_use = "a checkpoint waits until the work was run or dropped"]
    pub fn begin_checkpoint(&mut self) -> Result<impl FnOnce() + Send + use<>, Fatal> {
        if !planted::breaks(Planted::MarkPassesHeld) {
            self.commit_held()?;
        }
        let mut dirty = self.databases.begin_sync();
        for dirty in &mut dirty {
            dirty.is_open |= self.background.has(dirty.id);
        }
        Ok(self.ahead.work(self.applied, dirty))
    }

    /// Ends a checkpoint: moves the mark to the slot up to which everything was committed at its beginning. Waits for the
    /// work. If it was not run, makes a whole checkpoint.
    ///
    /// # Errors
    /// Those of [`Engine::checkpoint`], also if the work has failed.
    pub fn end_checkpoint(&mut self) -> Result<Slot, Fatal> {
        match self.ahead.wait()? {
            None => self.checkpoint(),
            Some(slot) => {
                self.databases.end_sync();
                self.move_mark(slot)
            }
        }
    }

    /// Moves the mark to a slot up to which every database but the catalogue is durable.
    fn move_mark(&mut self, slot: Slot) -> Result<Slot, Fatal> {
        // The log is cut up to the mark.
        assert!(self.durable <= slot, "the durable mark falls from slot {} to {slot}", self.durable);
        assert!(slot <= self.applied, "the durable mark passes the applied slot {} to {slot}", self.applied);
        let directory = self.databases.directory().to_owned();
        let io = |source| Fatal::Io { slot, path: directory.clone(), source };
        install::sync_directory(&directory).map_err(io)?;
        let id = DatabaseId::catalogue();
        self.set_mark(slot).map_err(|error| sqlite_failed(error, slot, id))?;
        databases::sync_log(&database::path(&directory, id)).map_err(io)?;
        self.durable = slot;
        match self.catalogue.checkpoint() {
            // On a full disk everything is still safe in the write-ahead log.
            Err(error) if !is_full(&error) => return Err(sqlite_failed(error, slot, id)),
            Ok(()) | Err(_) => {}
        }
        self.remove_dropped(slot)?;
        Ok(slot)
    }

    fn set_mark(&mut self, slot: Slot) -> rusqlite::Result<()> {
        self.serials.forget_repetitions(slot);
        // A snapshot that is being taken begins at an earlier mark.
        if Arc::strong_count(&self.pin) == 1 {
            self.revoked.forget(slot);
        }
        self.catalogue.begin()?;
        catalogue::set_mark(&self.catalogue, slot, &self.serials, &self.revoked)?;
        for (id, problem) in self.databases.all_fenced() {
            catalogue::set_fenced(&self.catalogue, *id, slot, problem)?;
        }
        self.catalogue.commit()
    }

    fn remove_dropped(&mut self, durable: Slot) -> Result<(), Fatal> {
        let id = DatabaseId::catalogue();
        let sqlite = |error| sqlite_failed(error, durable, id);
        let dropped = catalogue::dropped(&self.catalogue, durable, REMOVED_PER_CHECKPOINT).map_err(sqlite)?;
        // A snapshot may still have to copy these files.
        let is_pinned = Arc::strong_count(&self.pin) > 1 && !planted::breaks(Planted::DroppedFilesRemovedUnderSnapshot);
        self.has_dropped_files = dropped.len() == REMOVED_PER_CHECKPOINT || is_pinned && !dropped.is_empty();
        if dropped.is_empty() || is_pinned {
            return Ok(());
        }
        let directory = self.databases.directory().to_owned();
        for id in &dropped {
            self.databases.forget(*id);
            self.fingerprints.remove(id);
            let path = database::path(&directory, *id);
            install::remove(&path).map_err(|source| Fatal::Io { slot: durable, path, source })?;
            self.readers.forget(*id);
        }
        install::sync_directory(&directory).map_err(|source| Fatal::Io { slot: durable, path: directory, source })?;
        // The catalogue forgets the databases last, because only its history finds their files after a crash.
        self.names.clear();
        self.catalogue.begin().map_err(sqlite)?;
        for id in &dropped {
            catalogue::forget(&self.catalogue, *id).map_err(sqlite)?;
        }
        self.catalogue.commit().map_err(sqlite)
    }

    /// Forgets what is known of entries after a slot, because the log will have others there. Only for a new cluster that
    /// goes on with the databases of a lost one.
    ///
    /// # Errors
    /// Those of [`Engine::checkpoint`].
    pub fn end_log_at(&mut self, last: Slot) -> Result<(), Fatal> {
        self.serials.end_log_at(last);
        self.revoked.end_log_at(last);
        self.checkpoint().map(|_| ())
    }

    /// Whether a checkpoint is needed even if no entry came since the last one: to remove files of dropped databases, or to
    /// fold the logs of unused databases.
    #[must_use]
    pub fn needs_checkpoint(&self) -> bool {
        self.has_dropped_files || self.databases.any_dirty()
    }

    /// Whether [`Engine::end_checkpoint`] would not have to wait.
    #[must_use]
    pub fn can_end_checkpoint(&self) -> bool {
        self.ahead.is_over()
    }

    /// How many databases are open for writing.
    #[must_use]
    pub fn databases_open(&self) -> usize {
        self.databases.count()
    }

    /// Closes the databases to which nothing was applied since the last call, and the connections of reads that were
    /// idle for too long. So databases that are not in use take neither file handles nor memory.
    pub fn close_unused(&mut self) {
        self.databases.close_unused();
        self.readers.close_stale();
    }

    /// Begins a snapshot of everything that is applied now. It can be taken on another thread while the engine goes on.
    /// Until the source is dropped, the files of dropped databases stay.
    ///
    /// # Errors
    /// Those of [`Engine::checkpoint`].
    pub fn begin_snapshot(&mut self) -> Result<SnapshotSource, Fatal> {
        let slot = self.checkpoint()?;
        let (readers, pin) = (self.readers.clone(), Arc::clone(&self.pin));
        Ok(SnapshotSource::new(self.databases.directory(), slot, self.serials.encode(), readers, pin))
    }
}

/// The pending work of a checkpoint, and its result. The end of the checkpoint must see a failure: after a failed sync,
/// another sync of the same file may succeed although bytes are lost.
#[derive(Debug, Default, Clone)]
pub(super) struct Ahead {
    shared: Arc<(Mutex<AheadState>, Condvar)>,
}

#[derive(Debug, Default)]
struct AheadState {
    pending: u32,
    /// The slot up to which the work has made the databases durable, or its failure.
    result: Option<Result<Slot, Fatal>>,
}

impl Ahead {
    /// Returns work on these databases. It is pending until it was run or dropped.
    fn work(&self, slot: Slot, dirty: Vec<Dirty>) -> impl FnOnce() + Send + use<> {
        self.change(|state| state.pending += 1);
        let pending = PendingWork { ahead: self.clone() };
        move || {
            let done = dirty.into_iter().try_for_each(|dirty| sync(slot, dirty));
            pending.ahead.change(|state| state.result = Some(done.map(|()| slot)));
            drop(pending);
        }
    }

    fn is_over(&self) -> bool {
        self.change(|state| state.pending == 0)
    }

    /// Waits for the end of the work. Returns the slot up to which it has made the databases durable; `None` if there
    /// was no work, or if it was dropped.
    ///
    /// # Errors
    /// The work has failed.
    fn wait(&self) -> Result<Option<Slot>, Fatal> {
        let (state, ended) = &*self.shared;
        let state = state.lock().unwrap_or_else(PoisonError::into_inner);
        let mut state = ended.wait_while(state, |state| state.pending > 0).unwrap_or_else(PoisonError::into_inner);
        state.result.take().transpose()
    }

    fn change<T>(&self, change: impl FnOnce(&mut AheadState) -> T) -> T {
        change(&mut self.shared.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Syncs a database's write-ahead log, and folds it into the database if it is long.
fn sync(slot: Slot, Dirty { id, path, is_open }: Dirty) -> Result<(), Fatal> {
    if let Err(source) = databases::sync_log(&path) {
        return Err(Fatal::Io { slot, path, source });
    }
    if !databases::is_log_long(&path, is_open) {
        return Ok(());
    }
    databases::fold_beside(&path, is_open).map_err(|error| sqlite_failed(error, slot, id))
}

/// Counts as pending work until it is dropped.
struct PendingWork {
    ahead: Ahead,
}

impl Drop for PendingWork {
    fn drop(&mut self) {
        self.ahead.change(|state| state.pending -= 1);
        self.ahead.shared.1.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_fails_if_work_ahead_of_it_has_failed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db");
        // A link to itself cannot be opened as a write-ahead log.
        std::os::unix::fs::symlink("db-wal", directory.path().join("db-wal")).unwrap();
        let ahead = Ahead::default();
        let work = ahead.work(Slot(7), vec![Dirty { id: d3b::DatabaseId::catalogue(), path, is_open: false }]);
        assert!(!ahead.is_over());
        let waits = ahead.clone();
        let waiting = std::thread::spawn(move || waits.wait());
        work();
        assert!(matches!(waiting.join().unwrap(), Err(Fatal::Io { slot: Slot(7), .. })));
        assert!(ahead.is_over());
    }

    #[test]
    fn dropped_work_is_not_waited_for() {
        let ahead = Ahead::default();
        drop(ahead.work(Slot(7), Vec::new()));
        assert_eq!(ahead.wait().unwrap(), None);
    }
}
