//! The disk of a simulated replica: the log, the identity and the blobs. Everything in here is durable. A batch that is
//! still being written is not in here yet.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;

use d3b::{BlobReference, Digest, DiskId, Slot};
use d3b_driver::Proof;
use d3b_engine::Blobs;
use d3b_paxos::starts::Starts;
use d3b_paxos::types::{Ballot, Configuration, PersistId, Record};
use d3b_paxos::{PersistBatch, Storage, StorageError};

use crate::durability;

/// The simulated log's proof that a batch is durable.
#[derive(Debug)]
pub struct Written(PersistId);

impl Proof for Written {
    fn id(&self) -> PersistId {
        self.0
    }
}

/// A record as it lies on the disk.
#[derive(Debug, Clone)]
struct Stored {
    record: Record,
    /// Whether its checksum no longer matches.
    damaged: bool,
}

#[derive(Debug, Clone)]
struct Contents {
    promised: Ballot,
    /// The configuration, and whether the replica held the log up to it when it was chosen. If not, the replica was
    /// told of it.
    configuration: Option<(Configuration, bool)>,
    records: BTreeMap<Slot, Stored>,
    base: Slot,
}

/// The file of the log. Clones share the file.
#[derive(Debug, Clone)]
pub struct LogFile {
    contents: Rc<RefCell<Contents>>,
}

impl LogFile {
    fn blank() -> LogFile {
        let contents =
            Contents { promised: Ballot::ZERO, configuration: None, records: BTreeMap::new(), base: Slot(1) };
        LogFile { contents: Rc::new(RefCell::new(contents)) }
    }

    /// A second file with the same contents.
    fn copy(&self) -> LogFile {
        LogFile { contents: Rc::new(RefCell::new(self.contents.borrow().clone())) }
    }

    /// The highest ballot that was made durable.
    #[must_use]
    pub fn promised(&self) -> Ballot {
        self.contents.borrow().promised
    }

    /// The configuration that was adopted last.
    #[must_use]
    pub fn configuration(&self) -> Option<Configuration> {
        self.contents.borrow().configuration.as_ref().map(|(configuration, _)| configuration.clone())
    }

    /// The replica held the log up to this slot as it was chosen. See [`d3b_paxos::Restored::commit_durable`].
    #[must_use]
    pub fn held(&self) -> Slot {
        let contents = self.contents.borrow();
        let held = contents.configuration.as_ref().filter(|(_, held)| *held);
        held.map_or(Slot::ZERO, |(configuration, _)| configuration.slot)
    }

    /// Writes a configuration that the replica was told, rather than one that the log brought.
    pub fn form(&self, configuration: Configuration) {
        self.contents.borrow_mut().configuration = Some((configuration, false));
    }

    /// The first slot that the log holds.
    #[must_use]
    pub fn base(&self) -> Slot {
        self.contents.borrow().base
    }

    /// Drops the records below a slot.
    pub fn cut(&self, base: Slot) {
        let mut contents = self.contents.borrow_mut();
        contents.base = contents.base.max(base);
        let base = contents.base;
        contents.records = contents.records.split_off(&base);
    }

    /// Begins the log anew with the record at a snapshot's slot, by the rules of the shipped log. Returns false if the
    /// log begins later already. `careless` plants the bug of [`super::SimBug::CarelessManifest`].
    #[must_use]
    pub fn begin_at(&self, record: &Record, configuration: &Configuration, careless: bool) -> bool {
        if self.base() > record.slot {
            return false;
        }
        self.cut(record.slot);
        let mut contents = self.contents.borrow_mut();
        let fresh = Stored { record: record.clone(), damaged: false };
        let stored = contents.records.entry(record.slot).or_insert_with(|| fresh.clone());
        if stored.record.ballot < record.ballot {
            *stored = fresh;
        }
        let newer = contents.configuration.as_ref().is_none_or(|(known, _)| known.epoch < configuration.epoch);
        if newer {
            let held = configuration.slot <= record.slot || careless;
            contents.configuration = Some((configuration.clone(), held));
        }
        true
    }

    /// The last slot that the log holds.
    #[must_use]
    pub fn last(&self) -> Slot {
        self.contents.borrow().records.last_key_value().map_or(Slot::ZERO, |(slot, _)| *slot)
    }

    /// Makes a whole batch durable at once, as a transaction does.
    pub fn write(&self, batch: &PersistBatch) -> Written {
        let mut contents = self.contents.borrow_mut();
        if let Some(promised) = batch.promised {
            contents.promised = promised;
        }
        if let Some(configuration) = &batch.configuration {
            contents.configuration = Some((configuration.clone(), true));
        }
        for record in &batch.records {
            contents.records.insert(record.slot, Stored { record: record.clone(), damaged: false });
        }
        Written(batch.id)
    }

    /// Damages a record. Returns false if there is none.
    pub fn damage(&self, slot: Slot) -> bool {
        match self.contents.borrow_mut().records.get_mut(&slot) {
            Some(stored) => {
                stored.damaged = true;
                true
            }
            None => false,
        }
    }
}

impl durability::Disk for LogFile {
    fn promised(&self) -> Ballot {
        self.promised()
    }

    fn holds(&self, slot: Slot, condition: impl FnOnce(&Record) -> bool) -> bool {
        // What was cut was chosen, and applied durably.
        let contents = self.contents.borrow();
        slot < contents.base || contents.records.get(&slot).is_some_and(|stored| condition(&stored.record))
    }
}

impl Storage for LogFile {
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
        for (slot, stored) in self.contents.borrow().records.range(from..=upto) {
            if stored.damaged {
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

/// The blobs on a disk.
#[derive(Debug, Clone, Default)]
pub struct BlobFiles {
    /// When the grace period of each blob last began, in microseconds of the run.
    renewed_at: BTreeMap<Digest, u64>,
}

impl BlobFiles {
    /// Stores a blob, or begins its grace period anew.
    pub fn put(&mut self, reference: BlobReference, now: u64) {
        self.renewed_at.insert(reference.digest, now);
    }

    /// Begins a blob's grace period anew. Returns false if the blob is not there.
    pub fn renew(&mut self, digest: &Digest, now: u64) -> bool {
        self.renewed_at.get_mut(digest).map(|renewed_at| *renewed_at = now).is_some()
    }

    #[must_use]
    pub fn holds(&self, digest: &Digest) -> bool {
        self.renewed_at.contains_key(digest)
    }

    /// Drops the blobs that nothing refers to and whose grace period is over, and returns them.
    pub fn collect(&mut self, referenced: impl Fn(&Digest) -> bool, grace: u64, now: u64) -> BTreeSet<Digest> {
        let is_over = |digest: &Digest, renewed_at: u64| !referenced(digest) && renewed_at + grace <= now;
        let dropped = self.renewed_at.iter().filter(|(digest, renewed_at)| is_over(digest, **renewed_at));
        let dropped: BTreeSet<Digest> = dropped.map(|(digest, _)| *digest).collect();
        self.renewed_at.retain(|digest, _| !dropped.contains(digest));
        dropped
    }
}

impl Blobs for BlobFiles {
    fn path(&self, digest: &Digest) -> Option<PathBuf> {
        self.holds(digest).then(PathBuf::new)
    }

    fn set_aside(&self, _digest: &Digest) {}
}

/// Everything of a replica that outlives its process, except for the files of the state machine.
#[derive(Debug)]
pub struct Disk {
    /// Chosen when the disk was formatted.
    pub id: DiskId,
    /// The Paxos log.
    pub log: LogFile,
    /// The starts of this and other replicas that the disk remembers.
    pub starts: Starts,
    pub blobs: BlobFiles,
}

impl Disk {
    /// A disk that was just formatted.
    #[must_use]
    pub fn blank(id: DiskId) -> Disk {
        Disk { id, log: LogFile::blank(), starts: Starts::default(), blobs: BlobFiles::default() }
    }

    /// A second disk with the same contents.
    #[must_use]
    pub fn copy(&self) -> Disk {
        Disk { id: self.id, log: self.log.copy(), starts: self.starts.clone(), blobs: self.blobs.clone() }
    }
}
