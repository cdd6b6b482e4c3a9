//! Makes committed entries durable, advances the durable mark, and deletes the files of the databases dropped below it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use d3b::fs::sync_directory;
use d3b::{DatabaseId, Slot, mutant};
use d3b_sqlite::error::is_full;

use super::failed;
use crate::catalogue::parked::{self, Parked, ParkedEntry};
use crate::database::storage::files::{self, Checkpoint};
use crate::error::{Fatal, file_failed};
use crate::image::install;
use crate::schedule::Scheduler;
use crate::schedule::record::DatabaseRecord;
use crate::schedule::router::Router;
use crate::{catalogue, database};

/// Maximum number of dropped databases whose files are deleted per checkpoint. Deletion blocks new entries.
const REMOVED_PER_CHECKPOINT: usize = 100;

/// One call parks or removes about this many bytes at most, because that blocks new entries, and takes as much space in the WAL.
const PARKED_BYTES_PER_CALL: usize = 8 << 20;

#[derive(Default)]
pub(crate) struct Checkpointer {
    /// Every database is durable up to this slot.
    pub(super) durable: Slot,
    pub(super) parked: Parked,
    /// What could be parked, according to the last complete checkpoint.
    parkable: Parked,
    /// Whether the catalogue's WAL may still have copies of entries that are no longer parked.
    has_parked_in_wal: bool,
    /// Databases that may not be durable yet, each with the number of the first checkpoint that covers it.
    pub(crate) dirty: BTreeMap<DatabaseId, u64>,
    /// The number of the next checkpoint.
    checkpoints: u64,
    /// Whether files of dropped databases may remain, or the list of fenced databases has yet to be stored.
    has_pending_cleanup: bool,
    /// See [`Engine::take_deleted`](crate::Engine::take_deleted).
    pub(super) deleted: Vec<DatabaseId>,
    /// Pins the files of dropped databases. Every [`crate::SnapshotSource`] and running [`crate::MediaScan`] holds a clone.
    pub(super) pin: Arc<()>,
}

impl Checkpointer {
    pub(super) fn new(durable: Slot, parked: Parked) -> Checkpointer {
        let has_parked_in_wal = parked.upto > Slot::ZERO;
        Checkpointer { durable, parked, has_parked_in_wal, has_pending_cleanup: true, ..Checkpointer::default() }
    }

    pub(super) fn is_needed(&self, scheduler: &Scheduler) -> bool {
        self.durable < scheduler.queued || self.has_pending_cleanup || !self.dirty.is_empty()
    }

    /// Makes the next checkpoint sync a database.
    pub(super) fn set_dirty(&mut self, id: DatabaseId) {
        self.dirty.insert(id, self.checkpoints);
    }

    pub(super) fn begin(&mut self, scheduler: &Scheduler) -> Checkpoint {
        let slot = scheduler.committed(scheduler.queued, |_, record| {
            if record.is_running() { !mutant!(WatermarkPassesJob) } else { !mutant!(WatermarkPassesDeferred) }
        });
        // An entry in the catalogue's queue may be a barrier, or belong to any database.
        let upto =
            scheduler.committed(scheduler.committed_soon(scheduler.queued), |id, _| id == DatabaseId::catalogue());
        let waiting = scheduler.uncommitted_slots(upto);
        let is_open = |record: &DatabaseRecord| record.is_running() || record.open_since().is_some();
        let served = self.dirty.keys().filter(|id| !scheduler.fenced.contains_key(id));
        scheduler.readers.watermarks.begin_sync(served.clone().copied());
        let databases = served.map(|id| (*id, scheduler.record(*id).is_some_and(is_open))).collect();
        self.checkpoints += 1;
        Checkpoint {
            number: self.checkpoints - 1,
            slot,
            upto,
            waiting,
            directory: scheduler.directory.clone(),
            databases,
            synced: None,
            unsynced: Vec::new(),
        }
    }

    pub(super) fn end(
        &mut self,
        mut checkpoint: Checkpoint,
        router: &mut Router,
        scheduler: &mut Scheduler,
    ) -> Result<Slot, Fatal> {
        assert!(checkpoint.number < self.checkpoints, "the checkpoint was started by another engine");
        checkpoint.run();
        checkpoint.synced.transpose()?;
        scheduler.readers.watermarks.end_sync(&checkpoint.unsynced);
        self.dirty.retain(|_, number| *number > checkpoint.number);
        checkpoint.unsynced.into_iter().for_each(|id| scheduler.set_unsynced(id));
        let is_synced = scheduler.failures.unsynced.is_empty();
        if is_synced && !scheduler.load().is_changing_catalogue {
            self.parkable = Parked { upto: checkpoint.upto, slots: checkpoint.waiting };
        }
        if self.store_mark(if is_synced { checkpoint.slot } else { self.durable }, router, scheduler)? {
            self.remove_dropped(router, scheduler)?;
        }
        Ok(self.durable)
    }

    /// Stores the durable mark, the fenced databases and the poison entries. Returns false if a catalogue job is
    /// running.
    pub(super) fn store_mark(
        &mut self,
        slot: Slot,
        router: &mut Router,
        scheduler: &mut Scheduler,
    ) -> Result<bool, Fatal> {
        // The log is truncated up to the mark.
        assert!(
            self.durable <= slot && slot <= scheduler.queued,
            "invalid durable mark change from {} to {slot}",
            self.durable
        );
        assert!(
            slot == self.durable || scheduler.failures.unsynced.is_empty(),
            "the durable mark must wait for databases with a failed sync"
        );
        if scheduler.load().is_changing_catalogue {
            self.has_pending_cleanup = true;
            return Ok(false);
        }
        let Router { catalogue, serials, revoked, .. } = router;
        let applied = self.parked.slots.range(..=self.parkable.upto).filter(|it| !self.parkable.slots.contains(it));
        let applied: Vec<Slot> = applied.copied().collect();
        let count = parked::count_up_to(catalogue, &applied, PARKED_BYTES_PER_CALL).map_err(failed(slot))?;
        let (unparked, kept) = applied.split_at(count);
        // Recovery expects all parked entries to follow the mark.
        let slot = kept.first().map_or(slot, |kept| kept.previous().clamp(self.durable, slot));
        serials.duplicates.prune(slot);
        // A snapshot in progress starts at an earlier mark.
        if Arc::strong_count(&self.pin) == 1 {
            revoked.denied.prune(slot);
        }
        let failures = &mut scheduler.failures;
        failures.voided = failures.voided.split_off(&slot.next());
        failures.poisoned = failures.poisoned.split_off(&slot.next());
        let store = || {
            parked::remove(catalogue.connection(), unparked)?;
            catalogue::set_poisoned(catalogue, failures.poisoned.iter().map(|(slot, it)| (*slot, it.database)))?;
            catalogue::set_mark(catalogue, slot, serials, revoked)?;
            scheduler.readers.watermarks.store(catalogue)?;
            catalogue::set_fenced(catalogue, self.durable, &scheduler.fenced)
        };
        catalogue.write_locally(store).map_err(failed(slot))?;
        files::sync_log(&database::path(&scheduler.directory, catalogue.id))
            .map_err(file_failed(slot, &scheduler.directory))?;
        scheduler.readers.watermarks.stored();
        self.durable = slot;
        unparked.iter().for_each(|slot| _ = self.parked.slots.remove(slot));
        failures.poisoned.values_mut().for_each(|promise| promise.is_durable = true);
        self.has_parked_in_wal |= !unparked.is_empty();
        // On a full disk, the data is still safe in the WAL.
        catalogue.checkpoint().or_else(|error| if is_full(&error) { Ok(()) } else { Err(failed(slot)(error)) })?;
        if self.has_parked_in_wal {
            self.has_parked_in_wal = !catalogue.truncate_wal(Duration::ZERO).map_err(failed(slot))?;
        }
        Ok(true)
    }

    /// See [`Engine::park`](crate::Engine::park).
    pub(super) fn park(
        &mut self,
        router: &Router,
        scheduler: &Scheduler,
        is_voided: impl Fn(Slot) -> bool,
        mut read: impl FnMut(Slot) -> Option<ParkedEntry>,
    ) -> Result<(), Fatal> {
        let before = self.durable.max(self.parked.upto);
        // A replica starts to apply when it learns of a chosen entry after this slot, so one must exist.
        let mut upto = self.parkable.upto.min(scheduler.queued.previous());
        if upto <= before || scheduler.load().is_changing_catalogue {
            return Ok(());
        }
        let mut entries = Vec::new();
        let mut bytes = 0;
        for &slot in self.parkable.slots.range(before.next()..=upto) {
            let Some(entry) = (bytes < PARKED_BYTES_PER_CALL).then(|| read(slot)).flatten() else {
                upto = slot.previous();
                break;
            };
            bytes += entry.record.len();
            entries.push((slot, entry));
        }
        let catalogue = &router.catalogue;
        let slots = self.parked.slots.iter().chain(entries.iter().map(|(slot, _)| slot)).copied();
        let voided: Vec<_> = slots.filter(|it| is_voided(*it) || scheduler.failures.voided.contains(it)).collect();
        let store = || parked::add(catalogue, &entries, upto).and_then(|()| parked::set_voided(catalogue, &voided));
        match catalogue.write_locally(store) {
            // The entries are still in the log.
            Err(error) if is_full(&error) => return Ok(()),
            stored => stored.map_err(failed(upto))?,
        }
        files::sync_log(&database::path(&scheduler.directory, catalogue.id))
            .map_err(file_failed(upto, &scheduler.directory))?;
        self.parked.upto = upto;
        self.parked.slots.extend(entries.iter().map(|(slot, _)| slot));
        Ok(())
    }

    /// Deletes the files of dropped and replaced databases. The catalogue has just been synced.
    fn remove_dropped(&mut self, router: &mut Router, scheduler: &mut Scheduler) -> Result<(), Fatal> {
        let slot = self.durable;
        let mut dropped = catalogue::dropped(&router.catalogue, slot, REMOVED_PER_CHECKPOINT).map_err(failed(slot))?;
        let count = dropped.len();
        // A snapshot or a media scan may still have to read these files.
        if Arc::strong_count(&self.pin) > 1 && !mutant!(DroppedFilesRemovedUnderSnapshot) {
            self.has_pending_cleanup = count > 0;
            return Ok(());
        }
        for id in self.retired(router, scheduler).map_err(failed(slot))? {
            self.remove_files(scheduler, id);
        }
        dropped.retain(|id| self.remove_files(scheduler, *id));
        self.has_pending_cleanup = count == REMOVED_PER_CHECKPOINT || dropped.len() < count;
        if dropped.is_empty() {
            return Ok(());
        }
        for id in &dropped {
            scheduler.fenced.remove(id);
            scheduler.readers.forget(*id);
            scheduler.readers.watermarks.forget(*id);
            scheduler.readers.activity.forget(*id);
        }
        self.deleted.extend(&dropped);
        sync_directory(&scheduler.directory).map_err(file_failed(slot, &scheduler.directory))?;
        // The catalogue rows are removed last, because after a crash the files can only be found through the history.
        let catalogue = &router.catalogue;
        let forget = || dropped.iter().try_for_each(|id| catalogue::forget(catalogue, *id));
        catalogue.write_locally(forget).map_err(failed(slot))
    }

    /// Returns the databases that ended after the durable mark, and whose files need not wait while a suspended one holds it back.
    fn retired(&self, router: &Router, scheduler: &Scheduler) -> rusqlite::Result<Vec<DatabaseId>> {
        let load = scheduler.load();
        if load.suspended == 0 {
            return Ok(Vec::new());
        }
        // Recovery fences a deleted database whose entries it replays. That is only worth it if another needs the space.
        let is_replayed = |ended| ended > self.parked.upto || self.parked.slots.contains(&ended);
        let retired = router.retired_after(self.durable, scheduler)?.into_iter();
        Ok(retired.filter(|(_, ended)| load.waiting_for_space > 0 || !is_replayed(*ended)).map(|(id, _)| id).collect())
    }

    /// Deletes the files of a database that no longer exists. Returns false if that must be retried later.
    pub(super) fn remove_files(&mut self, scheduler: &mut Scheduler, id: DatabaseId) -> bool {
        // A job may be closing it.
        if scheduler.record(id).is_some_and(DatabaseRecord::is_running) {
            return false;
        }
        scheduler.end_repair(id);
        scheduler.discard_if_failing(id);
        scheduler.failures.unsynced.remove(&id);
        self.dirty.remove(&id);
        let open = scheduler.change(id, |record| record.backlog.database.take());
        open.into_iter().for_each(|database| database.close_quickly());
        if !scheduler.fenced.contains_key(&id) {
            scheduler.readers.forget(id);
        }
        let removed = install::remove(&database::path(&scheduler.directory, id));
        removed
            .inspect_err(|error| tracing::warn!(database = %id, %error, "failed to delete a dropped database"))
            .is_ok()
    }
}
