//! The replicated state machine: applies entries of the log to the databases in a directory.
//!
//! Each database with work has one [lane]: its entries that wait, and its open transaction. Lanes [run] side by side. A lane
//! that takes long goes on in the [background], and the others do not wait for it. A change of the catalogue that takes long is
//! [postponed]. So there are two slots:
//! [`Engine::visible`] is the last entry that readers see, and [`Engine::applied`] the last one up to which every
//! database is applied.
//!
//! After a crash some databases are ahead of others. Then the entries after the durable mark are applied again. Each
//! database knows its last slot and skips the entries that it has. Names are resolved as of the entry's slot. A
//! database's file is either missing or complete. So all databases come to the same state.

mod background;
mod catalogue_change;
mod checkpoint;
mod error;
mod lane;
mod postponed;
mod repair;
mod restore;
mod run;
mod sequence;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use d3b::entry::{Applied, ChosenEntry};
use d3b::{BlobReference, DatabaseId, DatabaseName, Digest, Slot, command};
use d3b_sqlite::connection;
use d3b_sqlite::guard::Mode;
use rusqlite::ffi;

use crate::catalogue::install;
use crate::catalogue::revoked::Revoked;
use crate::catalogue::serials::Serials;
use crate::catalogue::{self, Lifetime};
use crate::database::fingerprint::Fingerprint;
use crate::database::media;
use crate::database::{self, Database};
use crate::databases::{self, Databases};
use crate::entry::ApplyResult;
use crate::error::{DatabaseError, Fatal};
use crate::planted::{self, Planted};
use crate::reader::Readers;
use crate::{Blobs, Options, RoomWatch};
use background::{Background, OnEnded};
use checkpoint::Ahead;
use error::{database_failed, install_failed, sqlite_failed};
use lane::Lane;
use postponed::Postponed;
use sequence::Sequence;

/// The longest run, in entries.
const RUN_ENTRIES_MAX: usize = 1024;

/// About how many bytes of answers a call returns at most. It ends early, and may exceed this by one answer of
/// [`d3b_sqlite::limits::result_bytes_max`] for each thread.
const ANSWER_BYTES_MAX: usize = if cfg!(test) { 1 << 20 } else { 64 << 20 };

/// How many resolved names are cached. When there are more, all are dropped.
const NAMES_MAX: usize = 16 * 1024;

/// How many ids of databases the search for media reads at once.
const MEDIA_DATABASES: u32 = 64;

/// About how many databases have their fingerprints kept.
const FINGERPRINTS_MAX: usize = 1024;

/// The replicated state machine of one replica.
///
/// Every database has applied all its entries up to `applied` (more after a restart), and all up to `visible` unless it is in
/// the background; or it is fenced.
pub struct Engine {
    catalogue: Database,
    databases: Databases,
    /// Resolved names, for the slots in their lifetimes.
    names: HashMap<DatabaseName, (DatabaseId, Lifetime)>,
    /// The fingerprints of the databases that were changed last, each with its slot.
    fingerprints: BTreeMap<DatabaseId, (Slot, Fingerprint)>,
    /// The newest execution version that it applies.
    execution: u32,
    visible: Slot,
    applied: Slot,
    durable: Slot,
    serials: Serials,
    revoked: Revoked,
    has_dropped_files: bool,
    /// Results that the current call returns at its end.
    results: Vec<Applied>,
    readers: Readers,
    /// Every [`crate::SnapshotSource`] has a clone.
    pin: Arc<()>,
    ahead: Ahead,
    /// The databases that have entries or an open transaction, except for those in the background.
    lanes: BTreeMap<DatabaseId, Lane>,
    /// Those of them with entries that wait. There are some between two calls only if their answers would be too large.
    due: BTreeSet<DatabaseId>,
    /// The entries in the open transaction of the catalogue.
    changes: Sequence,
    /// About how much memory the answers take that this call has given so far, in bytes. The lanes count it, too.
    answer_bytes: Arc<AtomicUsize>,
    /// They help the thread that calls the engine; `None` if there are none.
    threads: Option<rayon::ThreadPool>,
    background: Background,
    postponed: Postponed,
    /// Repaired databases that readers do not know of yet.
    repaired: Vec<DatabaseId>,
    /// See [`Options::held_entries`].
    held_entries: usize,
    /// The seed for the order of lanes, see [`Options::lane_order`].
    lane_order: Option<u64>,
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Engine").field("applied", &self.applied).field("durable", &self.durable).finish_non_exhaustive()
    }
}

impl Engine {
    /// Opens the databases in a directory. Creates the directory and the catalogue if they are missing.
    ///
    /// # Errors
    /// The directory or the catalogue cannot be created, opened or read.
    pub fn open(directory: &Path, options: Options) -> Result<Engine, Fatal> {
        let io = |source| Fatal::Io { slot: Slot::ZERO, path: directory.to_owned(), source };
        let id = DatabaseId::catalogue();
        std::fs::create_dir_all(directory).map_err(io)?;
        install::clean(directory).map_err(io)?;
        install::install_catalogue(directory).map_err(|error| install_failed(error, Slot::ZERO, id))?;
        let catalogue = Database::open(&database::path(directory, id), id)
            .map_err(|error| database_failed(error, Slot::ZERO, id))?;
        let sqlite = |error| sqlite_failed(error, Slot::ZERO, id);
        let durable = catalogue::mark(&catalogue).map_err(sqlite)?;
        let serials = catalogue::serials(&catalogue).map_err(sqlite)?;
        let revoked = catalogue::revoked(&catalogue).map_err(sqlite)?;
        let mut fenced: BTreeMap<DatabaseId, String> =
            catalogue::fenced(&catalogue).map_err(sqlite)?.into_iter().collect();
        // The snapshot or backup from which this directory comes may have left out a damaged database.
        let live = catalogue::live_ids_after(&catalogue, None, None, u32::MAX).map_err(sqlite)?;
        for id in databases::without_file(directory, live).map_err(io)? {
            fenced.entry(id).or_insert_with(|| "its file is missing".to_owned());
        }
        let readers = Readers::new(directory, options.readers_max);
        // SAFETY: SQLite only stores the number.
        unsafe { ffi::sqlite3_soft_heap_limit64(i64::try_from(options.memory).unwrap_or(i64::MAX)) };
        readers.publish(durable, BTreeMap::new(), &BTreeSet::new(), false);
        for (id, problem) in &fenced {
            readers.fence(*id, problem);
        }
        Ok(Engine {
            catalogue,
            databases: Databases::new(directory, options.connections_max, fenced),
            names: HashMap::new(),
            fingerprints: BTreeMap::new(),
            execution: options.execution,
            visible: durable,
            applied: durable,
            durable,
            serials,
            revoked,
            // An earlier process may have left some.
            has_dropped_files: true,
            results: Vec::new(),
            readers,
            pin: Arc::default(),
            ahead: Ahead::default(),
            lanes: BTreeMap::new(),
            due: BTreeSet::new(),
            changes: Sequence::default(),
            answer_bytes: Arc::default(),
            threads: start_threads(options.workers),
            background: Background::new(options.background),
            postponed: Postponed::default(),
            repaired: Vec::new(),
            held_entries: options.held_entries,
            lane_order: options.lane_order,
        })
    }

    /// The durable mark: every database is durable up to this slot. After a restart, the entries after it are applied
    /// again.
    #[must_use]
    pub fn resume_after(&self) -> Slot {
        self.durable
    }

    /// The highest slot that a database is known to have applied, perhaps by an earlier process. If the log ends before
    /// it, the log has lost entries.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn newest_slot(&self) -> Result<Slot, Fatal> {
        let directory = self.databases.directory();
        let io = |source| Fatal::Io { slot: self.applied, path: directory.to_owned(), source };
        let newest = databases::newest_slot(directory).map_err(io)?;
        Ok(newest.max(self.catalogue.state.slot).max(self.applied))
    }

    /// Every database is applied up to this slot.
    #[must_use]
    pub fn applied(&self) -> Slot {
        self.applied
    }

    /// The last entry that was taken in. Every database is applied up to it, except for those that are worked on in the
    /// background.
    #[must_use]
    pub fn visible(&self) -> Slot {
        self.visible
    }

    #[must_use]
    pub fn readers(&self) -> Readers {
        self.readers.clone()
    }

    /// The fingerprints of the databases that were changed last, each with its slot.
    #[must_use]
    pub fn fingerprints(&self) -> Vec<(DatabaseId, Slot, Fingerprint)> {
        self.fingerprints.iter().map(|(id, (slot, fingerprint))| (*id, *slot, *fingerprint)).collect()
    }

    /// Tells how many databases wait for room on the disk. They go on by themselves.
    #[must_use]
    pub fn room(&self) -> RoomWatch {
        self.background.room().clone()
    }

    /// Applies entries in order. The first one is that after [`Engine::visible`].
    ///
    /// It may stop early, because a blob is missing or the answers are large. [`Engine::visible`] says how far it came.
    /// After a restart, a database skips the entries that it has already applied.
    ///
    /// # Errors
    /// The replica must stop. The next process applies again what was not committed.
    pub fn apply(&mut self, entries: &[ChosenEntry<'_>], blobs: &dyn Blobs) -> Result<ApplyResult, Fatal> {
        let mut progress = ApplyResult { applied: Vec::with_capacity(entries.len()), needs_blob: None };
        self.answer_bytes.store(0, Ordering::Relaxed);
        // Without entries there is one empty run, which collects the results of the background.
        let mut runs = entries.chunks(RUN_ENTRIES_MAX);
        let mut run = runs.next().unwrap_or_default();
        loop {
            progress.needs_blob = self.run(run, blobs)?;
            progress.applied.extend(self.publish());
            let stopped = run.last().is_some_and(|last| self.visible < last.slot);
            match runs.next() {
                Some(next) if !stopped && !self.has_large_answers() => run = next,
                Some(_) | None => break,
            }
        }
        if self.has_large_answers() {
            // What waits for that must go on, also without new entries.
            (self.background.on_ended())();
        }
        Ok(progress)
    }

    /// Sets the callback that runs when work in the background has ended, or when a read waits for a commit. The owner of
    /// the engine then calls [`Engine::apply`], also without entries.
    pub fn set_on_waiting(&mut self, on_waiting: impl Fn() + Send + Sync + 'static) {
        let on_waiting: OnEnded = Arc::new(on_waiting);
        self.readers.set_on_waiting(Arc::clone(&on_waiting));
        self.background.set_on_ended(on_waiting);
    }

    /// Waits for the end of all work in the background, and returns its results. Ends early if a blob is missing.
    ///
    /// # Errors
    /// Those of [`Engine::apply`].
    pub fn finish(&mut self, blobs: &dyn Blobs) -> Result<ApplyResult, Fatal> {
        // Reads need not wait for the background.
        self.commit_held()?;
        let mut needs_blob = None;
        while needs_blob.is_none()
            && (self.background.any().is_some() || !self.postponed.is_empty() || !self.due.is_empty())
        {
            self.answer_bytes.store(0, Ordering::Relaxed);
            while let Some(id) = self.background.any() {
                self.finish_background(id)?;
            }
            self.postponed.wait();
            needs_blob = self.run(&[], blobs)?;
        }
        Ok(ApplyResult { applied: self.publish(), needs_blob })
    }

    /// Commits all held transactions. Otherwise a read waits until the next call of [`Engine::apply`].
    ///
    /// # Errors
    /// The replica must stop.
    pub fn commit_held(&mut self) -> Result<(), Fatal> {
        if self.lanes.is_empty() { Ok(()) } else { self.commit() }
    }

    /// Publishes the applied slots to the readers, and returns the new results in the order of slots.
    fn publish(&mut self) -> Vec<Applied> {
        let mut background = self.background.applied();
        let due =
            self.due.iter().filter_map(|id| Some((*id, self.lanes.get(id)?.sequence.first_waiting()?.previous())));
        for (id, slot) in self.postponed.applied().iter().map(|(id, slot)| (*id, *slot)).chain(due) {
            background.entry(id).and_modify(|applied| *applied = slot.min(*applied)).or_insert(slot);
        }
        let before = self.applied;
        self.applied = background.values().copied().min().unwrap_or(self.visible);
        if planted::breaks(Planted::MarkPassesBackground) {
            self.applied = self.visible;
        }
        debug_assert!(before <= self.applied, "what is applied stays applied");
        debug_assert!(self.durable <= self.applied && self.applied <= self.visible);
        if self.results.iter().any(|applied| applied.database == Some(DatabaseId::catalogue())) {
            self.readers.forget_names();
        }
        let mut results = std::mem::take(&mut self.results);
        results.sort_unstable_by_key(|applied| applied.slot);
        self.readers.add_outcomes(&results);
        // Readers are told that a database under repair is damaged. They need not wait for it.
        background.retain(|id, _| self.background.held_after(*id).is_none());
        let is_crowded = self.background.is_crowded();
        self.readers.publish(self.visible, background, self.postponed.names(), is_crowded);
        for id in self.repaired.drain(..).filter(|id| self.databases.fenced(*id).is_none()) {
            self.readers.forget(id);
        }
        results
    }

    /// Whether the entry's database has already applied it, as it may have before a crash. Everything before the entry
    /// must be applied.
    ///
    /// # Errors
    /// The database cannot be opened, and its file is not damaged.
    pub fn has_applied(&mut self, entry: &ChosenEntry<'_>) -> Result<bool, Fatal> {
        let Some(Ok(command)) = entry.command.map(command::decode) else { return Ok(false) };
        let catalogue = DatabaseId::catalogue();
        let id = self.resolve(&command.keyed.operation.database(), entry.slot)?.unwrap_or(catalogue);
        if id == catalogue {
            return Ok(entry.slot <= self.catalogue.state.slot);
        }
        match self.databases.get(id) {
            Ok(database) => Ok(entry.slot <= database.state.slot),
            // Operations on a damaged database are rejected without any effect.
            Err(DatabaseError::Damaged(_)) => Ok(false),
            Err(DatabaseError::Failed(error)) => Err(sqlite_failed(error, entry.slot, id)),
        }
    }

    /// The database that had a name at a slot.
    fn resolve(&mut self, name: &DatabaseName, at: Slot) -> Result<Option<DatabaseId>, Fatal> {
        if name.is_catalogue() {
            return Ok(Some(DatabaseId::catalogue()));
        }
        let at = if planted::breaks(Planted::NamesResolvedAsOfNow) { Slot(i64::MAX.unsigned_abs()) } else { at };
        if let Some((id, lifetime)) = self.names.get(name)
            && lifetime.covers(at)
        {
            return Ok(Some(*id));
        }
        let found = catalogue::resolve(&self.catalogue, name, at)
            .map_err(|error| sqlite_failed(error, at, DatabaseId::catalogue()))?;
        if let Some(found) = found {
            if self.names.len() >= NAMES_MAX {
                self.names.clear();
            }
            self.names.insert(name.clone(), found);
        }
        Ok(found.map(|(id, _)| id))
    }

    /// The databases that this replica does not serve, with the damage of their files.
    #[must_use]
    pub fn damaged(&self) -> &BTreeMap<DatabaseId, String> {
        self.databases.all_fenced()
    }

    /// Stops serving a damaged database, and stores that durably.
    ///
    /// # Errors
    /// The database is the catalogue, without which the replica cannot serve anything; or the checkpoint fails.
    pub fn set_damaged(&mut self, id: DatabaseId, problem: String) -> Result<(), Fatal> {
        if id == DatabaseId::catalogue() {
            return Err(Fatal::State { slot: self.applied, database: id, problem });
        }
        tracing::error!(database = %id, problem, "a database is damaged and is not served by this replica any more");
        self.fence(id, problem);
        self.checkpoint().map(|_| ())
    }

    /// Stops serving a damaged database. The next checkpoint stores that.
    fn fence(&mut self, id: DatabaseId, problem: String) {
        self.readers.fence(id, &problem);
        self.databases.fence(id, problem);
        self.fingerprints.remove(&id);
        self.due.remove(&id);
        let waiting = self.lanes.remove(&id).map(|lane| lane.sequence.end().1);
        waiting.into_iter().flatten().for_each(|entry| self.push(id, entry));
    }

    fn set_fingerprint(&mut self, id: DatabaseId, slot: Slot, fingerprint: Fingerprint) {
        self.fingerprints.insert(id, (slot, fingerprint));
        if self.fingerprints.len() >= 2 * FINGERPRINTS_MAX {
            let mut slots: Vec<Slot> = self.fingerprints.values().map(|(slot, _)| *slot).collect();
            slots.sort_unstable();
            let oldest = slots[slots.len() - FINGERPRINTS_MAX];
            self.fingerprints.retain(|_, (slot, _)| *slot >= oldest);
        }
    }

    /// Calls `visit` with the digest of every media file of the existing databases.
    ///
    /// # Errors
    /// A database cannot be read, and its file is not damaged.
    pub fn referenced_blobs(&self, visit: &mut dyn FnMut(Digest)) -> Result<(), Fatal> {
        self.media(&mut |reference| visit(reference.digest))
    }

    /// Calls `visit` with every media file of the existing databases, once for each row that refers to it.
    ///
    /// # Errors
    /// A database cannot be read, and its file is not damaged.
    pub fn media(&self, visit: &mut dyn FnMut(BlobReference)) -> Result<(), Fatal> {
        self.media_in_part(None, None, &|| false, visit).map(|_| ())
    }

    /// Calls `visit` with the media files of the databases after one of them, ordered by the ids of the databases. With
    /// `created_after`, only reads databases that were created after that slot. Asks `enough` after each database. If it
    /// is true, stops and returns that database.
    ///
    /// # Errors
    /// A database cannot be read, and its file is not damaged.
    pub fn media_in_part(
        &self,
        created_after: Option<Slot>,
        after: Option<DatabaseId>,
        enough: &dyn Fn() -> bool,
        visit: &mut dyn FnMut(BlobReference),
    ) -> Result<Option<DatabaseId>, Fatal> {
        let slot = self.applied;
        let mut after = after;
        loop {
            let ids = catalogue::live_ids_after(&self.catalogue, created_after, after, MEDIA_DATABASES)
                .map_err(|error| sqlite_failed(error, slot, DatabaseId::catalogue()))?;
            for id in &ids {
                self.media_of(*id, visit)?;
                after = Some(*id);
                if enough() {
                    return Ok(after);
                }
            }
            if ids.is_empty() {
                return Ok(None);
            }
        }
    }

    fn media_of(&self, id: DatabaseId, visit: &mut dyn FnMut(BlobReference)) -> Result<(), Fatal> {
        let path = database::path(self.databases.directory(), id);
        if !path.exists() {
            // It is not served, see `Engine::open`.
            return Ok(());
        }
        let mut read = || -> rusqlite::Result<()> {
            let (connection, guard) = connection::open_reader(&path)?;
            guard.set(Mode::Internal);
            media::visit(&connection, visit)
        };
        match read().map_err(DatabaseError::from) {
            Ok(()) => Ok(()),
            Err(DatabaseError::Damaged(problem)) => {
                tracing::warn!(database = %id, problem, "the media of a damaged database cannot be listed");
                Ok(())
            }
            Err(DatabaseError::Failed(error)) => Err(sqlite_failed(error, self.applied, id)),
        }
    }

    /// Whether the next checkpoint syncs a database.
    #[cfg(test)]
    pub(crate) fn awaits_sync(&self, id: DatabaseId) -> bool {
        self.databases.is_dirty(id)
    }

    /// How often the progress handler ran in the last operation on a database.
    #[cfg(test)]
    pub(crate) fn calls_counted(&mut self, id: DatabaseId) -> u64 {
        self.databases.get_open(id).map_or(0, |database| database.guard.calls())
    }

    /// A database that is open.
    #[cfg(test)]
    pub(crate) fn database(&mut self, id: DatabaseId) -> &mut Database {
        self.databases.get_open(id).expect("something was applied to it just now")
    }
}

/// Starts threads that help to apply entries, if the system has them.
fn start_threads(count: usize) -> Option<rayon::ThreadPool> {
    let name = |number| format!("d3bd-apply-{}", number + 1);
    let threads = (count > 0).then(|| rayon::ThreadPoolBuilder::new().num_threads(count).thread_name(name).build())?;
    threads.inspect_err(|error| tracing::warn!(%error, "one thread applies all entries")).ok()
}
