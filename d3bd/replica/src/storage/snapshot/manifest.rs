//! The manifest of a snapshot, which lists its files.

use std::collections::BTreeSet;
use std::io::Read as _;

use d3b::{BlobReference, DatabaseId, DatabaseName, Slot};
use d3b_paxos::types::{Configuration, Record};
use serde::{Deserialize, Serialize};

use crate::storage::blobs::BlobStore;
use crate::storage::log::Beginning;

/// The version of the encoding, its first byte.
const VERSION: u8 = 1;
/// The largest size of a manifest. This is enough for more than a hundred thousand databases.
const BYTES_MAX: u64 = 64 << 20;

/// A snapshot: its place in the log, and its files.
///
/// Invariants, checked when a manifest is decoded: `record` is the record at `slot`, the catalogue is among the
/// databases, and no database is listed twice.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The files contain every entry up to this slot. The receiver needs the log after it.
    pub slot: Slot,
    /// The log's record at that slot. The receiver's log begins with it.
    pub record: Record,
    /// The newest configuration that the sender knew to be adopted.
    pub configuration: Configuration,
    /// Every database that exists at that slot, the catalogue first.
    pub databases: Vec<ManifestDatabase>,
}

/// One database of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestDatabase {
    pub id: DatabaseId,
    /// Only for people: the id identifies the database.
    pub name: DatabaseName,
    /// The last slot that this file has applied. It is below the snapshot's slot if the last entries did not concern
    /// the database, and above it if the database applied more entries before it was copied.
    pub slot: Slot,
    /// The database's fingerprint at that slot.
    pub fingerprint: [u8; 16],
    pub file: BlobReference,
}

/// Why a manifest cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    #[error("it cannot be read: {0}")]
    Unread(String),
    #[error("it has {0} bytes, and no manifest has more than {BYTES_MAX}")]
    TooLarge(u64),
    /// Another version of d3b wrote the manifest.
    #[error("it has version {0}, and this build knows version {VERSION}")]
    Version(u8),
    #[error("it is corrupt")]
    Corrupt,
    #[error("it does not parse")]
    Malformed,
    /// The manifest breaks an invariant of [`Manifest`].
    #[error("it contradicts itself: {0}")]
    Inconsistent(&'static str),
}

impl Manifest {
    /// Encodes the manifest as the contents of its blob.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_extend(self, vec![VERSION]).expect("plain data can be written")
    }

    /// Decodes a manifest. The bytes are not trusted.
    ///
    /// # Errors
    /// The bytes are not a valid manifest of this version.
    pub fn decode(bytes: &[u8]) -> Result<Manifest, ManifestError> {
        if bytes.len() as u64 > BYTES_MAX {
            return Err(ManifestError::TooLarge(bytes.len() as u64));
        }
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

    /// Checks the size of a manifest before it is fetched.
    ///
    /// # Errors
    /// The blob is too large for a manifest.
    pub fn check_size(reference: &BlobReference) -> Result<(), ManifestError> {
        if reference.size > BYTES_MAX { Err(ManifestError::TooLarge(reference.size)) } else { Ok(()) }
    }

    /// Reads a manifest from the blob store.
    ///
    /// # Errors
    /// The blob is not there, or is not a valid manifest.
    pub fn load(blobs: &BlobStore, reference: &BlobReference) -> Result<Manifest, ManifestError> {
        Manifest::check_size(reference)?;
        let file = blobs.open_file(&reference.digest).map_err(|error| ManifestError::Unread(error.to_string()))?;
        let mut bytes = Vec::new();
        file.take(BYTES_MAX + 1).read_to_end(&mut bytes).map_err(|error| ManifestError::Unread(error.to_string()))?;
        if d3b::Digest::of(&bytes) != reference.digest {
            blobs.set_aside(&reference.digest);
            return Err(ManifestError::Corrupt);
        }
        Manifest::decode(&bytes)
    }

    fn check(&self) -> Result<(), &'static str> {
        let slots = [self.slot, self.record.slot, self.configuration.slot];
        let slots = slots.into_iter().chain(self.databases.iter().map(|database| database.slot));
        let ids: BTreeSet<DatabaseId> = self.databases.iter().map(|database| database.id).collect();
        match () {
            () if self.slot == Slot::ZERO || self.record.slot != self.slot => Err("its record is that of another slot"),
            // The log is stored in SQLite, whose integers are signed.
            () if slots.into_iter().any(|slot| i64::try_from(slot.0).is_err()) => Err("a slot is out of range"),
            () if !self.configuration.is_sane() => Err("no cluster has its configuration"),
            () if !ids.contains(&DatabaseId::catalogue()) => Err("the catalogue is not among its databases"),
            () if ids.len() != self.databases.len() => Err("it names a database twice"),
            () => Ok(()),
        }
    }

    /// Where the log of a replica begins that installs this snapshot.
    #[must_use]
    pub fn beginning(&self) -> Beginning {
        let snapshot_applied_max = self.databases.iter().map(|database| database.slot).max().unwrap_or(self.slot);
        Beginning { record: self.record.clone(), configuration: self.configuration.clone(), snapshot_applied_max }
    }
}
