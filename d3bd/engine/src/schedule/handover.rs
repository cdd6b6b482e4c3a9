//! Orders each [`FileTask`] after the entries of the previous database with the same name, and after the tasks that save
//! that name's idempotency keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use d3b::entry::Applied;
use d3b::{
    Batch, CatalogueChange, Code, DatabaseId, DatabaseName, DatabaseOperation, Operation, Rejection, Slot, mutant,
};
use d3b_sqlite::error::is_full;

use super::Scheduler;
use super::record::{DatabaseRecord, QueuedEntry, RecordState};
use crate::catalogue;
use crate::catalogue::file_task::{FileTask, Inheritance, InheritanceSource, TaskKind, TaskStage};
use crate::database::Database;
use crate::database::keys::inheritance::{self, KeyRow};
use crate::database::keys::requests;

/// The unfinished file tasks, by the slot of their catalogue change.
#[derive(Default)]
pub(crate) struct Handovers(BTreeMap<Slot, Handover>);

/// Gives a name to a new or renamed database, or releases it on a drop.
pub(crate) struct Handover {
    name: DatabaseName,
    /// The old name, if this is a rename.
    released: Option<DatabaseName>,
    /// The slot of an unfinished task that is still saving the idempotency keys of `name`, other than the predecessor's.
    after: Option<Slot>,
    /// The queue that holds the task: that of the new or renamed database, or a temporary one for a drop.
    queue: DatabaseId,
    /// The queue that must be drained first.
    predecessor: Option<DatabaseId>,
    /// Whether the predecessor is the database that this change ends, rather than the queue of an earlier drop.
    ends_predecessor: bool,
    kind: TaskKind,
    /// Whether a peer's copy has made it unnecessary to build the new database.
    is_repaired: bool,
}

/// What a task must inherit from its predecessor, given the later tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    Everything,
    /// The database is dropped.
    Keys,
    /// The database is replaced by a rename, whose queue cannot be repaired while it waits. So it is fenced instead if the
    /// predecessor is out of service.
    EverythingOrRepair,
    /// The database, or a later replacement, came from a peer.
    Nothing,
}

/// A file task that is not queued yet.
pub(crate) struct NewTask {
    handover: Handover,
    entry: Box<QueuedEntry>,
}

impl Handovers {
    /// Plans the task for a committed catalogue change. Returns `None` if the change was rejected.
    ///
    /// # Errors
    ///
    /// Fails if a catalogue query fails.
    pub fn plan(
        &self,
        catalogue: &Database,
        mut entry: Box<QueuedEntry>,
        result: &Applied,
    ) -> rusqlite::Result<Option<NewTask>> {
        let ended =
            catalogue::ended_between(catalogue, entry.slot.previous(), entry.slot)?.pop().map(|(named, _)| named);
        let created = catalogue::created_by(catalogue, entry.slot, entry.operation())?;
        let renamed = catalogue::renamed_at(catalogue, entry.slot)?.zip(entry.operation().new_name().cloned());
        let (kind, queue, name, released) = match (created, renamed, ended.clone()) {
            (Some((id, name)), ..) => (TaskKind::Create, id, name, None),
            (_, Some(((id, from), to)), _) => (TaskKind::Rename, id, to, Some(from)),
            (.., Some((_, name))) => (TaskKind::Drop, inheritance::drop_queue(&name, entry.slot), name, None),
            (None, None, None) => return Ok(None),
        };
        let is_rename = kind == TaskKind::Rename;
        let ended = ended.map(|(id, _)| id);
        let earlier = self.0.iter().rfind(|(_, earlier)| earlier.concerns(&name));
        // A rename to an unused name inherits only keys from the catalogue, so it has no predecessor. The queue of a rename stays in
        // use, so it is no predecessor for the old name.
        let precedes = |earlier: &Handover| (!is_rename || ended.is_some()) && earlier.name == name;
        let handover = Handover {
            name: name.clone(),
            released,
            after: earlier.filter(|(_, earlier)| !precedes(earlier)).map(|(slot, _)| *slot),
            queue,
            predecessor: ended.or(earlier.filter(|(_, earlier)| precedes(earlier)).map(|(_, earlier)| earlier.queue)),
            ends_predecessor: ended.is_some(),
            kind,
            is_repaired: false,
        };
        let source = match ended {
            Some(id) => InheritanceSource::Database(id),
            None if entry.operation().is_replacing_rename() => {
                InheritanceSource::Lost("the database that it replaced has been deleted".to_owned())
            }
            None => InheritanceSource::DroppedKeys,
        };
        let mut result = result.clone();
        // A rename reads no user data, so there is nothing to void.
        let is_voided = entry.voided && !is_rename;
        if is_voided && kind == TaskKind::Create {
            let detail = "installing the file crashed every replica, so the cluster voided it";
            let hint =
                "the database keeps its previous contents, or is empty if it is new; do not upload this file again";
            let outcome = result.outcome.insert(Err(Rejection::new(Code::Voided, detail).with_hint(hint)));
            catalogue.write_locally(|| requests::overwrite(catalogue, entry.entry(), outcome))?;
        }
        entry.task = Some(Box::new(FileTask {
            name,
            result,
            is_voided,
            inheritance: Inheritance { source, unapplied: Vec::new() },
            kind,
            stage: TaskStage::Blocked,
        }));
        Ok(Some(NewTask { handover, entry }))
    }

    pub fn queue(&mut self, task: NewTask, scheduler: &mut Scheduler) {
        let NewTask { handover, entry } = task;
        let queue = handover.queue;
        let slot = entry.slot;
        let other = self.0.insert(slot, handover);
        assert!(other.is_none(), "slot {slot} has two file tasks");
        scheduler.push(queue, entry);
        scheduler.change(queue, |record| {
            // Behind other entries, the task waits when their job reaches it.
            if record.state == RecordState::Ready && record.first() == Some(slot) {
                record.state = RecordState::Waiting;
            }
        });
    }

    /// Starts the tasks whose predecessors are drained, stores exported keys, and removes finished tasks.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be written.
    pub fn advance(&mut self, catalogue: &Database, scheduler: &mut Scheduler) -> rusqlite::Result<()> {
        // In reverse order, because finishing a task may discard an earlier one.
        let finished: Vec<Slot> = self.0.iter().rev().filter_map(|(slot, it)| it.finish(*slot, scheduler)).collect();
        finished.iter().for_each(|slot| drop(self.0.remove(slot)));
        let mut needs = BTreeMap::new();
        for (slot, handover) in self.0.iter_mut().rev() {
            let need = match handover.kind {
                TaskKind::Drop => Need::Keys,
                TaskKind::Rename => Need::EverythingOrRepair,
                TaskKind::Create if handover.is_repaired => Need::Nothing,
                TaskKind::Create => needs.get(&handover.queue).copied().unwrap_or(Need::Everything),
            };
            needs.extend(handover.predecessor.map(|predecessor| (predecessor, need)));
            handover.after.take_if(|after| finished.contains(after));
            let Some(task) = handover.waiting_task(*slot, scheduler).filter(|_| handover.after.is_none()) else {
                continue;
            };
            if let TaskStage::Blocked = task.stage {
                // Each job of a chain of replacements may be short, but nothing should wait for all of them.
                if let Some(record) = scheduler.record(handover.queue).filter(|_| needs.contains_key(&handover.queue)) {
                    record.is_slow.store(true, Ordering::Relaxed);
                }
                handover.start(need, scheduler);
            } else if !scheduler.load().is_changing_catalogue {
                handover.store_keys(catalogue, scheduler)?;
            }
        }
        Ok(())
    }

    /// The new databases that wait for a predecessor which is out of service. Peers no longer have that one, so only a repair
    /// of its successor can help.
    pub fn blocked(&self, scheduler: &Scheduler) -> BTreeSet<DatabaseId> {
        let is_stuck = |id| {
            scheduler.failures.is_out_of_service(id)
                && !expects_void(scheduler, id)
                && !scheduler.has_state(id, RecordState::Abandoned)
        };
        let mut blocked = BTreeSet::new();
        for handover in self.0.values().filter(|it| it.kind == TaskKind::Create && !it.is_repaired) {
            if handover.predecessor.is_some_and(|id| is_stuck(id) || blocked.contains(&id)) {
                blocked.insert(handover.queue);
            }
        }
        blocked
    }

    /// Records that a peer's copy of a database was installed.
    pub fn set_repaired(&mut self, id: DatabaseId) {
        for handover in self.0.values_mut().filter(|it| it.kind == TaskKind::Create && it.queue == id) {
            handover.is_repaired = true;
        }
    }

    /// Whether an unfinished task affects `name`.
    pub fn concern(&self, name: &DatabaseName) -> bool {
        self.0.values().any(|handover| handover.concerns(name))
    }

    /// The new databases whose files may not exist yet.
    pub fn creating(&self) -> impl Iterator<Item = DatabaseId> {
        self.0.values().filter(|handover| handover.kind == TaskKind::Create).map(|handover| handover.queue)
    }

    /// The databases whose media an unfinished task may still copy to a successor.
    pub fn predecessors(&self) -> impl Iterator<Item = DatabaseId> {
        let replacements = self.0.values().filter(|it| it.kind == TaskKind::Create && it.ends_predecessor);
        replacements.filter_map(|handover| handover.predecessor)
    }
}

impl Handover {
    fn concerns(&self, name: &DatabaseName) -> bool {
        self.name == *name || self.released.as_ref() == Some(name)
    }

    /// Returns the task of `slot` if its queue is waiting for it.
    fn waiting_task<'s>(&self, slot: Slot, scheduler: &'s Scheduler) -> Option<&'s FileTask> {
        let record = scheduler.record(self.queue).filter(|record| record.state == RecordState::Waiting)?;
        record.backlog.next().filter(|entry| entry.slot == slot)?.task.as_deref()
    }

    /// Returns the slot if the task has left its queue.
    fn finish(&self, slot: Slot, scheduler: &mut Scheduler) -> Option<Slot> {
        if scheduler.record(self.queue).and_then(DatabaseRecord::first).is_some_and(|first| first <= slot) {
            return None;
        }
        if let Some(predecessor) = self.predecessor {
            scheduler.discard_if_failing(predecessor);
            if self.kind == TaskKind::Rename && self.ends_predecessor {
                // What it has done under its old name does not belong to the database that it replaces.
                scheduler.readers.activity.forget(self.queue);
            }
            scheduler.readers.activity.transfer(predecessor, self.queue);
        }
        if self.kind == TaskKind::Drop {
            scheduler.readers.activity.forget(self.queue);
            scheduler.readers.forget(self.queue);
        }
        Some(slot)
    }

    /// Lets the task run once its predecessor has applied its entries, or cannot apply them.
    fn start(&self, need: Need, scheduler: &mut Scheduler) {
        let mut inheritance = None;
        if let Some(predecessor) = self.predecessor.filter(|_| !mutant!(ReplacedBeforeItsEntries)) {
            let state = scheduler.record(predecessor).map(|record| record.state);
            if let Some(RecordState::Repairing { .. }) = state {
                scheduler.end_repair(predecessor);
            }
            match scheduler.record(predecessor).filter(|record| record.first().is_some()) {
                // The replacement or drop may be the operator's way to fix the failure, so it cannot wait for a retry.
                // It waits for a void, because otherwise no replica would know the outcomes of the queue.
                Some(record) if record.state == RecordState::Suspended && !expects_void(scheduler, predecessor) => {
                    inheritance = self.inherit_unapplied(predecessor, record, need, scheduler);
                    if inheritance.is_none() {
                        return;
                    }
                    scheduler.change(predecessor, |record| record.state = RecordState::Abandoned);
                }
                Some(record) => {
                    if record.state == RecordState::Idle {
                        scheduler.request_flush(predecessor);
                    }
                    return;
                }
                None => {
                    let lost = scheduler.fenced.get(&predecessor).map(|it| InheritanceSource::Lost(it.to_string()));
                    inheritance = lost.map(|source| Inheritance { source, unapplied: Vec::new() });
                }
            }
        }
        self.resume(scheduler, |task| {
            if let Some(inheritance) = inheritance {
                task.inheritance = inheritance;
            }
            task.stage = TaskStage::Started;
        });
    }

    /// Computes the inheritance from a predecessor whose queue is abandoned. Returns `None` if it cannot be known
    /// without applying the queue.
    fn inherit_unapplied(
        &self,
        id: DatabaseId,
        record: &DatabaseRecord,
        need: Need,
        scheduler: &Scheduler,
    ) -> Option<Inheritance> {
        let own_task = scheduler.record(self.queue).and_then(|own| own.backlog.next()?.task.as_deref());
        // A voided replacement keeps all rows.
        let mut is_predictable = own_task.is_none_or(|task| !task.is_voided);
        let mut inheritance = Inheritance { source: InheritanceSource::Database(id), unapplied: Vec::new() };
        for queued in &record.backlog.entries {
            let entry = queued.entry();
            if queued.task.as_ref().is_some_and(|task| task.kind == TaskKind::Rename) {
                // The predecessor has not inherited the keys of this name yet.
                is_predictable = false;
                if queued.operation().is_replacing_rename() {
                    // Nor does the catalogue have them.
                    inheritance.source = InheritanceSource::Lost("its predecessor failed before a rename".to_owned());
                }
            } else if let Some(task) = &queued.task {
                // The predecessor was never built.
                inheritance = task.inheritance.clone();
                is_predictable &= !matches!(queued.operation().change(), Some(CatalogueChange::RestoreDatabase { .. }));
            } else if queued.auth_failure.is_none() {
                match queued.operation() {
                    Operation::Database(_, DatabaseOperation::Compare) => continue,
                    // A replacement inherits these changes, unless they are rejected, for example by a quota.
                    Operation::Database(
                        _,
                        DatabaseOperation::KeepChanges { .. } | DatabaseOperation::Sql(Batch { media: Some(_), .. }),
                    ) => is_predictable &= queued.voided,
                    _ => {}
                }
                inheritance.unapplied.extend((!entry.has_serial).then(|| KeyRow::of(entry)));
            }
        }
        match need {
            _ if is_predictable => Some(inheritance),
            Need::Everything => None,
            Need::Keys => Some(inheritance),
            Need::EverythingOrRepair if !scheduler.failures.is_out_of_service(id) => None,
            Need::EverythingOrRepair | Need::Nothing => {
                let reason = "its predecessor failed, so it must come from a peer".to_owned();
                Some(Inheritance { source: InheritanceSource::Lost(reason), unapplied: Vec::new() })
            }
        }
    }

    fn store_keys(&self, catalogue: &Database, scheduler: &mut Scheduler) -> rusqlite::Result<()> {
        self.resume(scheduler, |task| {
            let TaskStage::Exporting(export) = &mut task.stage else {
                unreachable!("only an export waits after its task has started")
            };
            let keys = export.batch.take().expect("an export waits with a batch");
            if export.is_finished() {
                task.stage = TaskStage::Exported;
            }
            let name = self.released.as_ref().unwrap_or(&self.name);
            let slot = task.result.slot;
            let insert = || inheritance::store_dropped_keys(catalogue, name, slot, &keys);
            let store = || catalogue.write_locally(insert);
            // After a checkpoint the WAL restarts, and reuses the space that it already has.
            let retry = |error| if is_full(&error) { catalogue.checkpoint().and_then(|()| store()) } else { Err(error) };
            match store().or_else(retry) {
                Err(error) if is_full(&error) => {
                    tracing::warn!(%name, "not enough free space to save the idempotency keys of a dropped or renamed database");
                    task.stage = TaskStage::Exported;
                    Ok(())
                }
                stored => stored,
            }
        })
    }

    /// Updates the waiting task and schedules its next job.
    fn resume<T>(&self, scheduler: &mut Scheduler, update: impl FnOnce(&mut FileTask) -> T) -> T {
        scheduler.change(self.queue, |record| {
            record.state = RecordState::Idle;
            record.is_due = true;
            let task = record.backlog.entries.front_mut().and_then(|entry| entry.task.as_deref_mut());
            update(task.expect("a waiting queue starts with its task"))
        })
    }
}

/// Whether the cluster is likely to void the entry that stops a database. A replay has no cluster.
fn expects_void(scheduler: &Scheduler, id: DatabaseId) -> bool {
    !scheduler.options.is_replay && scheduler.failures.poisoned.values().any(|it| it.database == id && it.is_recent())
}
