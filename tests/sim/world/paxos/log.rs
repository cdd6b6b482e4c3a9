//! An in-memory Paxos log whose contents are treated as durable.

use std::collections::BTreeMap;
use std::sync::Arc;

use d3b::Slot;
use d3b_paxos::types::{Ballot, Configuration, Record};
use d3b_paxos::{PersistBatch, Storage, StorageError};

/// A record as stored on disk.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Stored {
    record: Record,
    /// Simulates a checksum mismatch.
    corrupt: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct MemoryLog {
    promised: Ballot,
    /// The configuration, and whether the log was complete up to its slot when it was chosen. The flag is false if the
    /// configuration was learned out of band.
    configuration: Option<(Arc<Configuration>, bool)>,
    records: BTreeMap<Slot, Stored>,
    base: Slot,
    commit: Slot,
}

impl Default for MemoryLog {
    fn default() -> MemoryLog {
        MemoryLog {
            promised: Ballot::ZERO,
            configuration: None,
            records: BTreeMap::new(),
            base: Slot(1),
            commit: Slot::ZERO,
        }
    }
}

impl MemoryLog {
    /// The highest durably promised ballot.
    #[must_use]
    pub fn promised(&self) -> Ballot {
        self.promised
    }

    /// The most recently adopted configuration.
    #[must_use]
    pub fn configuration(&self) -> Option<Configuration> {
        self.configuration.as_ref().map(|(configuration, _)| Configuration::clone(configuration))
    }

    /// The slot up to which the log is known to hold chosen values. See [`d3b_paxos::Restored::commit_durable`].
    #[must_use]
    pub fn held(&self) -> Slot {
        let held = self.configuration.as_ref().filter(|(_, held)| *held);
        held.map_or(Slot::ZERO, |(configuration, _)| configuration.slot).max(self.commit)
    }

    /// Stores a configuration that was learned out of band rather than from the log.
    pub fn form(&mut self, configuration: Configuration) {
        self.configuration = Some((Arc::new(configuration), false));
    }

    /// The first slot in the log.
    #[must_use]
    pub fn base(&self) -> Slot {
        self.base
    }

    /// Discards the records below `base`.
    pub fn cut(&mut self, base: Slot) {
        self.base = self.base.max(base);
        let base = self.base;
        self.records = self.records.split_off(&base);
    }

    /// Restarts the log at a snapshot's record, following the same rules as the production log. Returns false if the
    /// log already starts at a later slot. `careless` enables the `CarelessManifest` mutant.
    #[must_use]
    pub fn begin_at(&mut self, record: &Record, configuration: &Configuration, careless: bool) -> bool {
        if self.base() > record.slot {
            return false;
        }
        self.cut(record.slot);
        let fresh = Stored { record: record.clone(), corrupt: false };
        let stored = self.records.entry(record.slot).or_insert_with(|| fresh.clone());
        if stored.record.ballot < record.ballot {
            *stored = fresh;
        }
        let newer = self.configuration.as_ref().is_none_or(|(known, _)| known.epoch < configuration.epoch);
        if newer {
            let held = configuration.slot <= record.slot || careless;
            self.configuration = Some((Arc::new(configuration.clone()), held));
        }
        true
    }

    /// The last slot in the log.
    #[must_use]
    pub fn last(&self) -> Slot {
        self.records.last_key_value().map_or(Slot::ZERO, |(slot, _)| *slot)
    }

    pub fn record(&self, slot: Slot) -> Option<&Record> {
        self.records.get(&slot).map(|stored| &stored.record)
    }

    /// Whether the record in `slot` satisfies `condition`. Truncated slots always do: they were chosen and durably
    /// applied.
    pub fn holds(&self, slot: Slot, condition: impl FnOnce(&Record) -> bool) -> bool {
        slot < self.base || self.record(slot).is_some_and(condition)
    }

    /// Writes a batch atomically.
    pub fn write(&mut self, batch: &PersistBatch) {
        if let Some(promised) = batch.promised {
            self.promised = promised;
        }
        if let Some(configuration) = &batch.configuration {
            self.configuration = Some((Arc::new(Configuration::clone(configuration)), true));
        }
        self.commit = batch.commit.unwrap_or(self.commit);
        for record in &batch.records {
            self.records.insert(record.slot, Stored { record: record.clone(), corrupt: false });
        }
    }

    /// Marks a record as corrupt. Returns false if it does not exist.
    pub fn mark_corrupt(&mut self, slot: Slot) -> bool {
        match self.records.get_mut(&slot) {
            Some(stored) => {
                stored.corrupt = true;
                true
            }
            None => false,
        }
    }
}

impl Storage for MemoryLog {
    fn read(&self, from: Slot, upto: Slot, bytes_max: usize) -> Result<Vec<Record>, StorageError> {
        let mut records = Vec::new();
        let mut bytes = 0;
        if from > upto {
            return Ok(records);
        }
        if from < self.base() {
            return Err(StorageError { message: format!("slot {from} precedes the first log slot {}", self.base()) });
        }
        for (slot, stored) in self.records.range(from..=upto) {
            if stored.corrupt {
                return Err(StorageError { message: format!("record in slot {slot} is corrupt") });
            }
            bytes += stored.record.entry.size();
            if bytes > bytes_max && !records.is_empty() {
                break;
            }
            records.push(stored.record.clone());
        }
        if from <= self.last() && records.first().is_none_or(|record| record.slot != from) {
            return Err(StorageError { message: format!("the log has no record for slot {from}") });
        }
        Ok(records)
    }
}
