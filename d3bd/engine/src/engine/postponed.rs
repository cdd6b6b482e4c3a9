//! Changes of the catalogue whose files take long to make: an uploaded file is copied, and the keys of a dropped or
//! replaced database are kept. Other databases do not wait for that.
//!
//! The engine puts off such a change, and a thread makes its files. Then the change is applied like any other, and
//! finds them. Until then the entries wait that depend on the change: those for the catalogue, and those for databases
//! whose names change. Nothing of the change is visible before, and after a crash its entry is applied again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use d3b::{BlobReference, DatabaseId, DatabaseName, Slot};
use d3b_sqlite::time_slice::lower_priority;

use super::background::{Background, ENTRY_OVERHEAD, NICENESS, OnEnded, QUEUED_BYTES_MAX};
use super::sequence::QueuedEntry;
use crate::catalogue::Changed;
use crate::catalogue::install::{self, Plan};
use crate::database::requests;
use crate::database::{self, Database};
use crate::planted::{self, Planted};

/// The pause between two transactions in which a thread writes to the catalogue. The engine may write in it.
const PAUSE: Duration = Duration::from_millis(10);

/// A database that an entry concerns: its name, and its id if it exists.
pub(super) type Concerned = (DatabaseName, Option<DatabaseId>);

/// The entries that wait for a change of the catalogue, with the change itself.
#[derive(Default)]
pub(super) struct Postponed {
    /// In the order of slots.
    entries: VecDeque<QueuedEntry>,
    /// About how much memory they take, in bytes.
    bytes: usize,
    /// The names of the databases that they concern.
    names: BTreeSet<DatabaseName>,
    /// These databases, each with the slot up to which it counts as applied.
    applied: BTreeMap<DatabaseId, Slot>,
    /// The change waits until this database has left the background.
    busy: Option<DatabaseId>,
    maker: Option<Maker>,
    /// The last change for which a thread has made the files, and whether that succeeded.
    made: Option<(Slot, bool)>,
}

/// A thread that makes the files of a change.
struct Maker {
    slot: Slot,
    /// Returns whether the files are made.
    thread: JoinHandle<bool>,
    has_ended: Arc<AtomicBool>,
}

impl Postponed {
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether no more entries may wait.
    pub fn is_full(&self) -> bool {
        self.bytes >= QUEUED_BYTES_MAX
    }

    /// Whether an entry for these databases must wait, because it depends on an entry that waits.
    pub fn holds_back(&self, concerned: &[Concerned]) -> bool {
        concerned.iter().any(|(name, _)| self.names.contains(name)) && !planted::breaks(Planted::PostponedChangePassed)
    }

    pub fn push(&mut self, entry: QueuedEntry, concerned: Vec<Concerned>) {
        for (name, id) in concerned {
            self.names.insert(name);
            if let Some(id) = id {
                self.applied.entry(id).or_insert(entry.slot().previous());
            }
        }
        self.bytes += entry.bytes + ENTRY_OVERHEAD;
        self.entries.push_back(entry);
    }

    /// The change that was put off last waits until this database has left the background.
    pub fn wait_for(&mut self, busy: DatabaseId) {
        self.busy = Some(busy);
    }

    /// The database in the background for which the change waits.
    pub fn busy(&self) -> Option<DatabaseId> {
        self.busy
    }

    /// Starts a thread that makes the files of a change.
    pub fn start(&mut self, files: NewFiles, on_ended: OnEnded) {
        let slot = files.slot;
        let has_ended = Arc::new(AtomicBool::new(false));
        let report = MakerReport { has_ended: Arc::clone(&has_ended), on_ended };
        let run = move || {
            let _report = report;
            lower_priority(NICENESS);
            match files.make() {
                Ok(()) => true,
                Err(problem) => {
                    tracing::debug!(%slot, problem, "the files of a change are made again while other databases wait");
                    false
                }
            }
        };
        match std::thread::Builder::new().name("d3bd-files".to_owned()).spawn(run) {
            Ok(thread) => self.maker = Some(Maker { slot, thread, has_ended }),
            Err(error) => {
                tracing::warn!(%error, "there is no thread for a change that takes long: all databases wait for it");
                self.made = Some((slot, false));
            }
        }
    }

    /// Waits until the thread has ended that makes files, if there is one.
    pub fn wait(&mut self) {
        if let Some(maker) = self.maker.take() {
            // After a panic the engine makes the files itself, and panics too if it must.
            self.made = Some((maker.slot, maker.thread.join().unwrap_or(false)));
        }
    }

    /// Takes out all entries, if the first one can go on.
    pub fn take_ready(&mut self, background: &Background) -> VecDeque<QueuedEntry> {
        let is_making = self.maker.as_ref().is_some_and(|maker| !maker.has_ended.load(Ordering::Acquire));
        if is_making || self.busy.is_some_and(|id| background.has(id)) {
            return VecDeque::new();
        }
        self.wait();
        self.busy = None;
        self.bytes = 0;
        self.names.clear();
        self.applied.clear();
        std::mem::take(&mut self.entries)
    }

    /// Whether a thread has made the files of the change at a slot, or has tried to.
    pub fn was_tried(&self, slot: Slot) -> bool {
        self.made.is_some_and(|(made, _)| made == slot)
    }

    /// Whether a thread has made the files of the change at a slot.
    pub fn has_made(&self, slot: Slot) -> bool {
        self.made == Some((slot, true))
    }

    /// The databases for which entries wait, each with the slot up to which it counts as applied.
    pub fn applied(&self) -> &BTreeMap<DatabaseId, Slot> {
        &self.applied
    }

    /// The names of those databases.
    pub fn names(&self) -> &BTreeSet<DatabaseName> {
        &self.names
    }
}

impl Drop for Postponed {
    fn drop(&mut self) {
        // Another engine may open the same directory next.
        self.wait();
    }
}

/// Reports the end of a thread, also by a panic.
struct MakerReport {
    has_ended: Arc<AtomicBool>,
    on_ended: OnEnded,
}

impl Drop for MakerReport {
    fn drop(&mut self) {
        self.has_ended.store(true, Ordering::Release);
        (self.on_ended)();
    }
}

/// The files that a change of the catalogue needs.
pub(super) struct NewFiles {
    pub directory: PathBuf,
    pub changed: Changed,
    pub slot: Slot,
    /// The log time of the change.
    pub time_ms: u64,
    /// The uploaded file and its path.
    pub image: Option<(BlobReference, PathBuf)>,
}

impl NewFiles {
    /// Makes the file of a new database, or keeps the keys of a dropped one. Nothing else writes to the databases
    /// concerned meanwhile, but the engine may write to the catalogue.
    fn make(&self) -> Result<(), String> {
        let NewFiles { directory, changed, slot, time_ms, image } = self;
        let open = |id| Database::open(&database::path(directory, id), id).map_err(|error| format!("{error:?}"));
        let catalogue = open(DatabaseId::catalogue())?;
        let replaced = changed.replaced.map(open).transpose()?;
        let done = match &replaced {
            Some(dropped) if !changed.made => keep_keys(dropped, &catalogue, &changed.name, (*slot, *time_ms)),
            _ => {
                let plan = Plan {
                    directory,
                    id: changed.id,
                    created: *slot,
                    image: image.as_ref().map(|(blob, path)| (*blob, &**path)),
                    replaces: replaced.as_ref(),
                    dropped: Some((&catalogue, &changed.name)),
                };
                plan.install().map_err(|error| {
                    // The engine must find out for itself what is wrong.
                    let removed = install::remove(&database::path(directory, changed.id));
                    format!("{error:?}, {removed:?}")
                })
            }
        };
        replaced.into_iter().chain([catalogue]).for_each(Database::close_quickly);
        done
    }
}

/// Keeps the keys of a dropped database in short transactions, between which the engine can write to the catalogue.
fn keep_keys(dropped: &Database, catalogue: &Database, name: &DatabaseName, at: (Slot, u64)) -> Result<(), String> {
    let mut after = None;
    loop {
        let keep = || -> rusqlite::Result<_> {
            catalogue.run_own("/*d3b*/BEGIN IMMEDIATE")?;
            let last = requests::keep(dropped, catalogue, name, at, after)?;
            catalogue.run_own("/*d3b*/COMMIT")?;
            Ok(last)
        };
        after = keep().map_err(|error| error.to_string())?;
        if after.is_none() {
            return Ok(());
        }
        std::thread::sleep(PAUSE);
    }
}
