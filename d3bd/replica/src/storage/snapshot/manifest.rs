//! The snapshot manifest.

use std::io::Read as _;

use d3b::{BlobReference, DatabaseId, DatabaseName, Digest, Slot};
use d3b_paxos::types::{Configuration, Record};
use serde::{Deserialize, Serialize};

use crate::storage::blobs::BlobStore;
use crate::storage::log::LogStart;

/// The encoding version, stored in the first byte.
const VERSION: u8 = 2;
/// Maximum manifest size, enough for over 100,000 databases.
const BYTES_MAX: u64 = 64 << 20;

/// Describes a snapshot's log position and files.
///
/// Invariants, checked on decoding: `record` is the record at `slot`, and the databases are in ID order, without the
/// catalogue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// Makes the manifest's digest unique, because it does not cover the contents of the databases.
    pub nonce: [u8; 16],
    /// The files contain every entry up to this slot. The receiver needs the log after it.
    pub slot: Slot,
    /// The record at that slot, which becomes the first record of the receiver's log.
    pub record: Record,
    /// The latest adopted configuration known to the sender.
    pub configuration: Configuration,
    pub catalogue: BlobReference,
    /// The last slot applied to the catalogue.
    pub catalogue_slot: Slot,
    /// The databases that the catalogue lists.
    pub databases: Vec<ManifestDatabase>,
    /// Whether the receiver should do without a database that turns out to be corrupt. It has found no better source.
    pub accepts_corrupt: bool,
}

/// One database of a snapshot, as it was when the snapshot was taken. It may be sent in any later state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestDatabase {
    pub id: DatabaseId,
    /// For display only. The ID identifies the database.
    pub name: DatabaseName,
    /// The last slot applied to this file. It is below the snapshot's slot if the latest entries were for other
    /// databases, and above it if the database has applied more entries.
    pub slot: Slot,
    /// The database's fingerprint at that slot.
    pub fingerprint: [u8; 16],
    /// The size of its file, in bytes.
    pub size: u64,
}

/// An error loading a manifest.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    #[error("cannot read the manifest: {0}")]
    Unread(String),
    #[error("the manifest is {0} bytes, which exceeds the limit of {BYTES_MAX}")]
    TooLarge(u64),
    /// The manifest was written by a different version of d3b.
    #[error("unsupported manifest version {0} (expected {VERSION})")]
    Version(u8),
    #[error("the manifest is corrupt")]
    Corrupt,
    #[error("the manifest is malformed")]
    Malformed,
    /// The manifest violates an invariant of [`Manifest`].
    #[error("the manifest is inconsistent: {0}")]
    Inconsistent(&'static str),
}

impl Manifest {
    /// Encodes the manifest as the contents of its blob.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        postcard::serialize_with_flavor(self, vec![VERSION]).expect("serialization cannot fail")
    }

    /// Decodes a manifest from untrusted bytes.
    ///
    /// # Errors
    ///
    /// Fails unless the bytes are a valid manifest of the supported version.
    pub fn decode(bytes: &[u8]) -> Result<Manifest, ManifestError> {
        Manifest::check_size(bytes.len() as u64)?;
        let manifest = match bytes.split_first() {
            Some((&VERSION, body)) => match postcard::take_from_bytes::<Manifest>(body) {
                Ok((manifest, [])) => manifest,
                Ok(_) | Err(_) => return Err(ManifestError::Malformed),
            },
            Some((version, _)) => return Err(ManifestError::Version(*version)),
            None => return Err(ManifestError::Malformed),
        };
        manifest.check().map_err(ManifestError::Inconsistent)?;
        Ok(manifest)
    }

    /// Checks a manifest's size before it is fetched.
    ///
    /// # Errors
    ///
    /// Fails if the blob is too large to be a manifest.
    pub fn check_size(bytes: u64) -> Result<(), ManifestError> {
        if bytes > BYTES_MAX { Err(ManifestError::TooLarge(bytes)) } else { Ok(()) }
    }

    /// Reads a manifest from the blob store.
    ///
    /// # Errors
    ///
    /// Fails if the blob is missing or is not a valid manifest.
    pub fn load(blobs: &BlobStore, reference: &BlobReference) -> Result<Manifest, ManifestError> {
        Manifest::check_size(reference.size)?;
        let file = blobs.open_file(&reference.digest).map_err(|error| ManifestError::Unread(error.to_string()))?;
        let mut bytes = Vec::new();
        file.take(BYTES_MAX + 1).read_to_end(&mut bytes).map_err(|error| ManifestError::Unread(error.to_string()))?;
        if Digest::of(&bytes) != reference.digest {
            blobs.set_aside(&reference.digest);
            return Err(ManifestError::Corrupt);
        }
        Manifest::decode(&bytes)
    }

    pub(super) fn check(&self) -> Result<(), &'static str> {
        let slots = [self.slot, self.record.slot, self.configuration.slot, self.catalogue_slot];
        let slots = slots.into_iter().chain(self.databases.iter().map(|database| database.slot));
        match () {
            () if self.slot == Slot::ZERO || self.record.slot != self.slot => Err("the record does not match the slot"),
            // The log is stored in SQLite, whose integers are signed.
            () if slots.into_iter().any(|slot| i64::try_from(slot.0).is_err()) => Err("a slot is out of range"),
            () if !self.configuration.is_valid() => Err("the configuration is invalid"),
            () if !self.databases.is_sorted_by(|a, b| a.id < b.id) => Err("the databases are not in order"),
            () if self.database(DatabaseId::catalogue()).is_some() => Err("the catalogue is listed twice"),
            () if self.databases.iter().try_fold(0_u64, |sum, it| sum.checked_add(it.size)).is_none() => {
                Err("a size is out of range")
            }
            () => Ok(()),
        }
    }

    #[must_use]
    pub fn database(&self, id: DatabaseId) -> Option<&ManifestDatabase> {
        self.databases.binary_search_by_key(&id, |database| database.id).ok().map(|at| &self.databases[at])
    }

    /// Returns the total size of the databases, without the catalogue, in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.databases.iter().map(|database| database.size).sum()
    }

    /// Returns the start of the log for a replica that installs this snapshot.
    #[must_use]
    pub fn beginning(&self) -> LogStart {
        let snapshot_applied_max = self.databases.iter().map(|it| it.slot).fold(self.catalogue_slot, Slot::max);
        LogStart { record: self.record.clone(), configuration: self.configuration.clone(), snapshot_applied_max }
    }
}
