//! The log of a replica that survives the permanent loss of its cluster's majority, and that shall go on alone.

use std::path::{Path, PathBuf};

use d3b::{ClusterId, ReplicaId, Slot};
use d3b_paxos::Storage as _;
use d3b_paxos::types::{Configuration, CountingRelease, Epoch, Member, Payload};

use super::directory::Directory;
use super::store::{self, Store};
use super::{LogError, LogReader, open_offline};

/// How many bytes of records one read returns.
const READ_BYTES: usize = 4 << 20;

/// The log of a replica that does not run. The replica cannot be started while this value lives.
#[derive(Debug)]
pub struct Survivor {
    _directory: Directory,
    path: PathBuf,
    store: Store,
    reader: LogReader,
    pub replica: ReplicaId,
    /// The last configuration that the log knows.
    pub configuration: Configuration,
    /// The log base.
    pub base: Slot,
    /// The last slot that the log holds.
    pub last: Slot,
    /// The last slot that a database may have applied although the log does not reach it. Such databases came with a
    /// snapshot.
    pub snapshot_applied_max: Slot,
}

impl Survivor {
    /// Opens the log in a data directory.
    ///
    /// # Errors
    /// There is no log, another process uses it, it is damaged, or its replica belongs to no cluster.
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

    /// The log time of the last entry, in milliseconds since 1970; `None` if the log is empty.
    pub fn last_time_ms(&self) -> Result<Option<u64>, LogError> {
        if self.last < self.base {
            return Ok(None);
        }
        let records = self.read(self.last, self.last)?;
        Ok(records.first().map(|record| record.entry.stamp.time_ms))
    }

    fn read(&self, from: Slot, upto: Slot) -> Result<Vec<d3b_paxos::types::Record>, LogError> {
        let failed = |error: d3b_paxos::StorageError| LogError::InvalidRecord {
            place: format!("between slots {from} and {upto}"),
            problem: error.message,
        };
        self.reader.read(from, upto, READ_BYTES).map_err(failed)
    }

    /// The configuration of a new cluster whose only member is this replica.
    ///
    /// Once this replica leads alone, every entry above `applied` in its log will be chosen. Some of them may change
    /// the old configuration. The new epoch is higher than theirs, so that they have no effect. Replica ids that they
    /// use are not used again.
    /// The log cannot be read.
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
        // It governs every slot above `applied`, which this replica now decides alone. It does not claim that the log
        // holds the chosen values below that.
        let sqlite = CountingRelease { since: old.sqlite.since.min(applied), ..old.sqlite };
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

    /// Makes a configuration this replica's own, durably. The promise and the records stay. A mark that the old members
    /// put on this disk because it is outdated is removed: it has no meaning without them.
    pub fn adopt(&mut self, configuration: &Configuration) -> Result<(), LogError> {
        // The old identity is given up, so a log that has lost its end can be used again.
        store::salvage(&self.path)?;
        self.store = Store::open(&self.path, self.replica, self.store.disk(), false)?;
        let mut starts = self.store.identity()?.starts;
        starts.outdated = None;
        self.store.persist_configuration(configuration)?;
        self.store.persist_starts(&starts)?;
        super::corruption::remove_marker(&self.path)
    }
}
