//! Disaster recovery for the log: lets a surviving replica continue alone after the permanent loss of a majority.

use std::path::{Path, PathBuf};

use d3b::{ClusterId, Slot};
use d3b_paxos::types::{ActiveSqlite, Configuration, Entry, Epoch, Member, Payload, Record, Stamp};

use super::directory::Directory;
use super::store::{self, Access, Store};
use super::{LogError, LogMeta, LogReader, open_offline};

/// The log of a stopped replica. Holds the directory lock, so the replica cannot start.
#[derive(Debug)]
pub struct Survivor {
    _directory: Directory,
    path: PathBuf,
    reader: LogReader,
    pub meta: LogMeta,
    /// The latest configuration stored in the log.
    pub configuration: Configuration,
    /// The last slot in the log.
    pub last: Slot,
}

impl Survivor {
    /// Opens the log in a data directory.
    ///
    /// # Errors
    ///
    /// Fails if the log is missing, in use or corrupt, or if the replica belongs to no cluster.
    pub fn open(directory: &Path) -> Result<Survivor, LogError> {
        let missing = || LogError::Missing { path: directory.to_owned() };
        if !directory.join(store::FILE).exists() {
            return Err(missing());
        }
        let locked = Directory::open(directory)?;
        let (_, meta) = Store::open_reader(directory, Access::Unverified)?;
        let configuration = meta.configuration.clone().ok_or_else(missing)?;
        let reader = open_offline(directory)?;
        let last = reader.last();
        Ok(Survivor { _directory: locked, path: directory.to_owned(), reader, meta, configuration, last })
    }

    /// Returns the last entry's log time in milliseconds since the Unix epoch, or `None` if the log is empty.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read.
    pub fn last_time_ms(&self) -> Result<Option<u64>, LogError> {
        if self.last < self.meta.base {
            return Ok(None);
        }
        let records = self.reader.records(self.last, self.last, 0)?;
        Ok(records.first().map(|record| record.entry.stamp.time_ms))
    }

    /// Returns the records after a slot, in order.
    pub fn records_after(&self, slot: Slot) -> impl Iterator<Item = Result<Record, LogError>> {
        self.reader.scan(slot.next().max(self.meta.base), self.last)
    }

    /// Builds the configuration of a new cluster with this replica as its only member.
    ///
    /// Once this replica leads, every entry above `applied` in its log will be chosen, including any changes to the old
    /// configuration. The new epoch is higher than theirs, so they have no effect, and the replica IDs they mention are
    /// not reused.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read.
    pub fn alone(&self, cluster: ClusterId, applied: Slot) -> Result<Configuration, LogError> {
        let old = &self.configuration;
        let mut epoch = old.epoch;
        let mut next_id = old.next_id;
        let mut execution = old.execution;
        let mut voided = old.voided.clone();
        for record in self.records_after(applied) {
            if let Payload::Configuration(pending) = record?.entry.payload {
                if pending.epoch > epoch {
                    voided = pending.voided.clone();
                }
                epoch = epoch.max(pending.epoch);
                next_id = next_id.max(pending.next_id);
                execution = execution.max(pending.execution);
            }
        }
        voided.held.clear();
        let peer = old.members.get(&self.meta.replica).map(|member| member.peer.clone()).unwrap_or_default();
        let members = [(self.meta.replica, Member::voter(self.meta.disk, peer))].into();
        // The configuration governs every slot above `applied`. It does not claim that the log holds the chosen values
        // below that.
        let sqlite = ActiveSqlite { since: old.sqlite.since.min(applied), ..old.sqlite };
        let epoch = Epoch(epoch.0 + 1);
        Ok(Configuration { cluster, epoch, slot: applied, members, next_id, execution, sqlite, voided })
    }

    /// Durably adopts a configuration, keeping the promise and the records, and then appends entries. Clears the flag with which the old members
    /// may have marked this disk as outdated.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be opened or written.
    pub fn adopt(&self, configuration: &Configuration, appended: Vec<Payload>) -> Result<(), LogError> {
        let time_ms = self.last_time_ms()?.unwrap_or_default();
        assert_ne!(configuration.cluster, self.configuration.cluster, "a salvaged log must never vote in its cluster");
        // The old identity is abandoned, so a truncated log is safe to use again.
        store::salvage(&self.path)?;
        let store = Store::open(&self.path, self.meta.replica)?;
        let mut starts = store.meta()?.starts;
        starts.outdated = None;
        // It could be past the end of a salvaged log.
        store.set_commit(Slot::ZERO)?;
        let record = |(payload, slot)| {
            let stamp = Stamp { time_ms, seed: slot, execution: configuration.execution, budget: None };
            Record { slot: Slot(slot), ballot: self.meta.promised, entry: Entry { stamp, payload } }
        };
        let records: Vec<_> = appended.into_iter().zip(self.last.0 + 1..).map(record).collect();
        store.adopt(configuration, &starts, &records)
    }
}
