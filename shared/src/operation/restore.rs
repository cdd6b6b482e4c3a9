//! The manifest of files that a restore brings into a cluster. It is stored as a blob to keep the log entry small.

use serde::{Deserialize, Serialize};

use super::command::{DecodeError, decode_versioned};
use crate::{BlobReference, DatabaseId, DatabaseName, Slot};

/// The version byte at the start of every encoded manifest.
const VERSION: u8 = 1;
/// Maximum manifest size. Large enough for more than a million files.
pub const BYTES_MAX: u64 = 256 << 20;

/// The state to restore from a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestorePoint {
    /// The end of the backup. With several archives, the end of the first one.
    End,
    /// The state after this slot.
    Slot(u64),
    /// The latest state at or before this log time, in milliseconds since the Unix epoch.
    Time(u64),
}

/// The files to restore, all as of the same slot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreManifest {
    /// The source cluster's ID. Informational.
    pub cluster: String,
    /// The slot in the source cluster's log. Informational.
    pub slot: Slot,
    /// The catalogue file.
    pub catalogue: BlobReference,
    /// The databases in the catalogue.
    pub databases: Vec<RestoredDatabase>,
    /// The media files of all databases.
    pub media: Vec<BlobReference>,
}

/// A database to restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredDatabase {
    /// The database's original ID. The restore assigns a new one.
    pub id: DatabaseId,
    /// The database name.
    pub name: DatabaseName,
    /// The SQLite file, including d3b's internal tables.
    pub file: BlobReference,
}

impl RestoreManifest {
    /// Encodes the manifest.
    pub fn encode(&self) -> Vec<u8> {
        postcard::serialize_with_flavor(self, vec![VERSION]).expect("manifest is serializable")
    }

    /// Decodes the output of [`RestoreManifest::encode`].
    ///
    /// # Errors
    ///
    /// Fails if the bytes are malformed or have an unsupported version.
    pub fn decode(bytes: &[u8]) -> Result<RestoreManifest, DecodeError> {
        decode_versioned(bytes, VERSION)
    }

    /// Returns the files a replica needs in order to apply the restore: the catalogue, then every database.
    pub fn files(&self) -> impl Iterator<Item = BlobReference> + '_ {
        std::iter::once(self.catalogue).chain(self.databases.iter().map(|database| database.file))
    }
}
