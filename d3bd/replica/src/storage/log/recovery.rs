//! Disaster recovery for the log: lets a surviving replica continue alone after the permanent loss of a majority.

use std::path::{Path, PathBuf};

use d3b::{ClusterId, ReplicaId, Slot};
use d3b_paxos::Storage as _;
use d3b_paxos::types::{ActiveSqlite, Configuration, Epoch, Member, Payload};

use super::directory::Directory;
use super::store::{self, Store};
use super::{LogError, LogReader, open_offline};

/// Number of bytes of records to read at a time.
const READ_BYTES: usize = 4 << 20;

/// The log of a stopped replica. Holds the directory lock, so the replica cannot start.
#[derive(Debug)]
pub struct Survivor {
    _directory: Directory,
    path: PathBuf,
    store: Store,
    reader: LogReader,
    pub replica: ReplicaId,
    /// The latest configuration stored in the log.
    pub configuration: Configuration,
    /// The log base.
    pub base: Slot,
    /// The last slot in the log.
    pub last: Slot,
    /// The highest slot that a database installed from a snapshot may have applied. It can be past the end of the log.
    pub snapshot_applied_max: Slot,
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
        let replica = store::replica_id(directory)?;
        let store = Store::inspect(directory)?;
        let configuration = store.identity()?.configuration.ok_or_else(missing)?.configuration;
        let base = store.base()?;
        let last = store.last()?;
        let snapshot_applied_max = store.snapshot_applied_max()?;
        let reader = open_offline(directory)?;
        Ok(Survivor {
            _directory: locked,
            path: directory.to_owned(),
            store,
            reader,
            replica,
            configuration,
            base,
            last,
            snapshot_applied_max,
        })
    }

    /// Returns the last entry's log time in milliseconds since the Unix epoch, or `None` if the log is empty.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read.
    pub fn last_time_ms(&self) -> Result<Option<u64>, LogError> {
        if self.last < self.base {
            return Ok(None);
        }
        let records = self.read(self.last, self.last)?;
        Ok(records.first().map(|record| record.entry.stamp.time_ms))
    }

    fn read(&self, from: Slot, upto: Slot) -> Result<Vec<d3b_paxos::types::Record>, LogError> {
        let failed = |error: d3b_paxos::StorageError| LogError::InvalidRecord {
            location: format!("between slots {from} and {upto}"),
            reason: error.message,
        };
        self.reader.read(from, upto, READ_BYTES).map_err(failed)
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
        let mut next = applied.next().max(self.base);
        while next <= self.last {
            let records = self.read(next, self.last)?;
            let Some(end) = records.last().map(|record| record.slot) else { break };
            for record in &records {
                if let Payload::Configuration(pending) = &record.entry.payload {
                    if pending.epoch > epoch {
                        voided = pending.voided.clone();
                    }
                    epoch = epoch.max(pending.epoch);
                    next_id = next_id.max(pending.next_id);
                    execution = execution.max(pending.execution);
                }
            }
            next = end.next();
        }
        let peer = old.members.get(&self.replica).map(|member| member.peer.clone()).unwrap_or_default();
        let members = [(self.replica, Member::voter(self.store.disk(), peer))].into();
        // The configuration governs every slot above `applied`. It does not claim that the log holds the chosen values
        // below that.
        let sqlite = ActiveSqlite { since: old.sqlite.since.min(applied), ..old.sqlite };
        Ok(Configuration {
            cluster,
            epoch: Epoch(epoch.0 + 1),
            slot: applied,
            members,
            next_id,
            execution,
            sqlite,
            voided,
        })
    }

    /// Durably adopts a configuration, keeping the promise and the records. Clears the flag with which the old members
    /// may have marked this disk as outdated.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be opened or written.
    pub fn adopt(&mut self, configuration: &Configuration) -> Result<(), LogError> {
        // The old identity is abandoned, so a truncated log is safe to use again.
        store::salvage(&self.path)?;
        self.store = Store::open(&self.path, self.replica, self.store.disk(), false)?;
        let mut starts = self.store.identity()?.starts;
        starts.outdated = None;
        self.store.persist_configuration(configuration)?;
        self.store.persist_starts(&starts)?;
        super::corruption::remove_marker(&self.path)
    }
}
