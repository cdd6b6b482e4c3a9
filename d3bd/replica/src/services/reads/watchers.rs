//! Per-database notifications of new entries.

use std::sync::{Arc, Mutex};

use d3b::{DatabaseName, Slot, lock};
use d3b_engine::reader::CommitProgress;
use foldhash::HashMap;
use tokio::sync::watch;

use super::Reads;

impl Reads {
    /// Subscribes to new entries for one database. The engine has received no entry for it after the reported slot.
    /// Entries for other databases do not trigger a notification.
    #[must_use]
    pub fn watch(&self, db: &DatabaseName) -> watch::Receiver<Slot> {
        let mut watchers = lock(&self.watchers);
        let last = watchers.last.max(self.newest_slot());
        watchers.by_name.entry(db.clone()).or_insert_with(|| watch::Sender::new(last)).subscribe()
    }
}

/// Per-database watchers, so that an idle sink or shape costs nothing however busy other databases are.
#[derive(Default)]
pub(crate) struct EntryWatchers {
    /// The last slot that the engine has received.
    last: Slot,
    by_name: HashMap<DatabaseName, watch::Sender<Slot>>,
}

impl EntryWatchers {
    /// Creates the watchers and registers them with the engine.
    pub(crate) fn of(progress: &CommitProgress) -> Arc<Mutex<EntryWatchers>> {
        let watchers = Arc::<Mutex<EntryWatchers>>::default();
        let shared = Arc::clone(&watchers);
        progress.set_on_entry(move |db, slot| lock(&shared).notify(db, slot));
        watchers
    }

    fn notify(&mut self, db: &DatabaseName, slot: Slot) {
        self.last = slot;
        if self.by_name.get(db).is_some_and(|watcher| watcher.send(slot).is_err()) {
            self.by_name.remove(db);
        }
        // A dropped database gets no further entry that would clean up its watcher.
        if db.is_catalogue() {
            self.by_name.retain(|_, watcher| !watcher.is_closed());
        }
    }
}
