//! Wakes the tasks that wait for the entries of single databases.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use d3b::{DatabaseName, Slot};
use d3b_engine::reader::CommitProgress;
use foldhash::HashMap;
use tokio::sync::watch;

use super::DatabaseApi;

impl DatabaseApi<'_> {
    /// Follows the entries for one database. The value is a slot after which the engine has taken no such entry. Entries for other
    /// databases do not change it.
    #[must_use]
    pub fn watch(self, db: &DatabaseName) -> watch::Receiver<Slot> {
        let mut watchers = lock(&self.handle.inner.watchers);
        let last = watchers.last.max(self.handle.newest_slot());
        watchers.by_name.entry(db.clone()).or_insert_with(|| watch::Sender::new(last)).subscribe()
    }
}

/// With them an idle sink or shape costs nothing, however busy other databases are.
#[derive(Default)]
pub(super) struct EntryWatchers {
    /// The last entry that the engine has taken.
    last: Slot,
    by_name: HashMap<DatabaseName, watch::Sender<Slot>>,
}

impl EntryWatchers {
    /// Makes watchers that an engine tells of its entries.
    pub(super) fn of(progress: &CommitProgress) -> Arc<Mutex<EntryWatchers>> {
        let watchers = Arc::<Mutex<EntryWatchers>>::default();
        let told = Arc::clone(&watchers);
        progress.set_on_entry(move |db, slot| lock(&told).tell(db, slot));
        watchers
    }

    fn tell(&mut self, db: &DatabaseName, slot: Slot) {
        self.last = slot;
        if self.by_name.get(db).is_some_and(|watcher| watcher.send(slot).is_err()) {
            self.by_name.remove(db);
        }
        // A dropped database has no further entry that would remove it.
        if db.is_catalogue() {
            self.by_name.retain(|_, watcher| !watcher.is_closed());
        }
    }
}

fn lock(watchers: &Mutex<EntryWatchers>) -> MutexGuard<'_, EntryWatchers> {
    watchers.lock().unwrap_or_else(PoisonError::into_inner)
}
