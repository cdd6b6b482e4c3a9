//! The Paxos log of a replica in memory. Everything in it is durable.

use std::collections::BTreeMap;
use std::sync::Arc;

use d3b::Slot;
use d3b_paxos::types::{Ballot, Configuration, Record};
use d3b_paxos::{PersistBatch, Storage, StorageError};

/// A record as it lies on the disk.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Stored {
    record: Record,
    /// Whether its checksum no longer matches.
    corrupt: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct MemoryLog {
    promised: Ballot,
    /// The configuration, and whether the replica held the log up to it when it was chosen. If not, the replica was
    /// told of it.
    configuration: Option<(Arc<Configuration>, bool)>,
    records: BTreeMap<Slot, Stored>,
    base: Slot,
}

impl Default for MemoryLog {
    fn default() -> MemoryLog {
        MemoryLog { promised: Ballot::ZERO, configuration: None, records: BTreeMap::new(), base: Slot(1) }
    }
}

impl MemoryLog {
    /// The highest ballot that was made durable.
    #[must_use]
    pub fn promised(&self) -> Ballot {
        self.promised
    }

    /// The configuration that was adopted last.
    #[must_use]
    pub fn configuration(&self) -> Option<Configuration> {
        self.configuration.as_ref().map(|(configuration, _)| Configuration::clone(configuration))
    }

    /// The replica held the log up to this slot as it was chosen. See [`d3b_paxos::Restored::commit_durable`].
    #[must_use]
    pub fn held(&self) -> Slot {
        let held = self.configuration.as_ref().filter(|(_, held)| *held);
        held.map_or(Slot::ZERO, |(configuration, _)| configuration.slot)
    }

    /// Writes a configuration that the replica was told, rather than one that the log brought.
    pub fn form(&mut self, configuration: Configuration) {
        self.configuration = Some((Arc::new(configuration), false));
    }

    /// The first slot that the log holds.
    #[must_use]
    pub fn base(&self) -> Slot {
        self.base
    }

    /// Drops the records below a slot.
    pub fn cut(&mut self, base: Slot) {
        self.base = self.base.max(base);
        let base = self.base;
        self.records = self.records.split_off(&base);
    }

    /// Begins the log anew with the record at a snapshot's slot, by the rules of the shipped log. Returns false if the
    /// log begins later already. `careless` plants the bug of [`crate::sim::SimBug::CarelessManifest`].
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

    /// The last slot that the log holds.
    #[must_use]
    pub fn last(&self) -> Slot {
        self.records.last_key_value().map_or(Slot::ZERO, |(slot, _)| *slot)
    }

    pub fn record(&self, slot: Slot) -> Option<&Record> {
        self.records.get(&slot).map(|stored| &stored.record)
    }

    /// Whether the record of a slot satisfies a condition. What was cut counts: it was chosen, and applied durably.
    pub fn holds(&self, slot: Slot, condition: impl FnOnce(&Record) -> bool) -> bool {
        slot < self.base || self.record(slot).is_some_and(condition)
    }

    /// Makes a whole batch durable at once, as a transaction does.
    pub fn write(&mut self, batch: &PersistBatch) {
        if let Some(promised) = batch.promised {
            self.promised = promised;
        }
        if let Some(configuration) = &batch.configuration {
            self.configuration = Some((Arc::new(configuration.clone()), true));
        }
        for record in &batch.records {
            self.records.insert(record.slot, Stored { record: record.clone(), corrupt: false });
        }
    }

    /// Damages a record. Returns false if there is none.
    pub fn damage(&mut self, slot: Slot) -> bool {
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
            return Err(StorageError {
                message: format!("slot {from} lies before the log's beginning, {}", self.base()),
            });
        }
        for (slot, stored) in self.records.range(from..=upto) {
            if stored.corrupt {
                return Err(StorageError { message: format!("the record of slot {slot} is damaged") });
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
