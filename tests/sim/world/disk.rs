//! A simulated replica's disk: its log, identity and blobs. Everything here is durable; in-flight batches are not
//! included.

use std::cell::{Ref, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;

use d3b::{BlobReference, Digest, DiskId, Slot};
use d3b_driver::DurabilityProof;
use d3b_engine::Blobs;
use d3b_paxos::starts::Starts;
use d3b_paxos::types::{PersistId, Record};
use d3b_paxos::{PersistBatch, Storage, StorageError};

use crate::paxos::MemoryLog;

/// The simulated log's proof that a batch is durable.
#[derive(Debug)]
pub struct Written(PersistId);

impl DurabilityProof for Written {
    fn id(&self) -> PersistId {
        self.0
    }
}

/// The log file. Clones share its contents, because the driver reads it while the simulator writes it.
#[derive(Debug, Clone, Default)]
pub struct LogFile(Rc<RefCell<MemoryLog>>);

impl LogFile {
    pub fn get(&self) -> Ref<'_, MemoryLog> {
        self.0.borrow()
    }

    pub fn get_mut(&self) -> RefMut<'_, MemoryLog> {
        self.0.borrow_mut()
    }

    /// Makes an independent copy.
    fn copy(&self) -> LogFile {
        LogFile(Rc::new(RefCell::new(self.get().clone())))
    }

    pub fn write(&self, batch: &PersistBatch) -> Written {
        self.get_mut().write(batch);
        Written(batch.id)
    }
}

impl Storage for LogFile {
    fn read(&self, from: Slot, upto: Slot, bytes_max: usize) -> Result<Vec<Record>, StorageError> {
        self.get().read(from, upto, bytes_max)
    }
}

/// The blobs on a disk.
#[derive(Debug, Clone, Default)]
pub struct BlobFiles {
    /// When each blob's grace period last started, in simulated microseconds.
    renewed_at: BTreeMap<Digest, u64>,
}

impl BlobFiles {
    /// Stores a blob or restarts its grace period.
    pub fn put(&mut self, reference: BlobReference, now: u64) {
        self.renewed_at.insert(reference.digest, now);
    }

    /// Restarts a blob's grace period. Returns false if the blob does not exist.
    pub fn renew(&mut self, digest: &Digest, now: u64) -> bool {
        self.renewed_at.get_mut(digest).map(|renewed_at| *renewed_at = now).is_some()
    }

    #[must_use]
    pub fn holds(&self, digest: &Digest) -> bool {
        self.renewed_at.contains_key(digest)
    }

    /// Removes and returns the unreferenced blobs whose grace period has expired.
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

/// A replica's durable state, apart from the state machine's files.
#[derive(Debug)]
pub struct Disk {
    /// Assigned when the disk was formatted.
    pub id: DiskId,
    /// The Paxos log.
    pub log: LogFile,
    /// The recorded starts of this replica and its peers.
    pub starts: Starts,
    pub blobs: BlobFiles,
}

impl Disk {
    /// Creates a freshly formatted disk.
    #[must_use]
    pub fn blank(id: DiskId) -> Disk {
        Disk { id, log: LogFile::default(), starts: Starts::default(), blobs: BlobFiles::default() }
    }

    /// Makes an independent copy.
    #[must_use]
    pub fn copy(&self) -> Disk {
        Disk { id: self.id, log: self.log.copy(), starts: self.starts.clone(), blobs: self.blobs.clone() }
    }
}
