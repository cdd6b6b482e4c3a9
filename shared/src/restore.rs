//! The list of the files that a restore brings into a cluster. The list is a blob itself, so that the entry in the log stays
//! small.

use serde::{Deserialize, Serialize};

use crate::{BlobReference, DatabaseId, DatabaseName, Slot};

/// The first byte of every encoded list.
const VERSION: u8 = 1;
/// The largest list that is read, enough for more than a million files.
pub const BYTES_MAX: u64 = 256 << 20;

/// The state to restore from a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestorePoint {
    /// The state at its end. Of several archives, this is the end of the first one.
    End,
    /// The state after this slot.
    Slot(u64),
    /// The last state at this log time, in milliseconds since 1970.
    Time(u64),
}

/// The files to restore, all as of the same slot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreManifest {
    /// The id of the cluster that was backed up, for people.
    pub cluster: String,
    /// The slot in the log of that cluster, for people.
    pub slot: Slot,
    /// The file of the catalogue.
    pub catalogue: BlobReference,
    /// The databases in the catalogue.
    pub databases: Vec<RestoredDatabase>,
    /// The media files of all databases.
    pub media: Vec<BlobReference>,
}

/// A database to restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredDatabase {
    /// The id that the database had. It gets a new one.
    pub id: DatabaseId,
    /// The name of the database.
    pub name: DatabaseName,
    /// The SQLite file, including the tables of d3b itself.
    pub file: BlobReference,
}

/// Why bytes are not a [`RestoreManifest`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreManifestError {
    /// A newer version of d3b encoded the list.
    #[error("the list of files to restore has version {0}, but this version of d3b reads version {VERSION}")]
    Version(u8),
    /// The bytes cannot be decoded.
    #[error("the list of files to restore is malformed")]
    Malformed,
}

impl RestoreManifest {
    /// Encodes the list.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_extend(self, vec![VERSION]).expect("plain data can be written")
    }

    /// Decodes what [`RestoreManifest::encode`] returned.
    ///
    /// # Errors
    /// The bytes are something else.
    pub fn decode(bytes: &[u8]) -> Result<RestoreManifest, RestoreManifestError> {
        match bytes.split_first() {
            Some((&VERSION, body)) => match postcard::take_from_bytes(body) {
                Ok((manifest, [])) => Ok(manifest),
                Ok(_) | Err(_) => Err(RestoreManifestError::Malformed),
            },
            Some((version, _)) => Err(RestoreManifestError::Version(*version)),
            None => Err(RestoreManifestError::Malformed),
        }
    }

    /// The catalogue, then all databases: the files that a replica needs to apply the restore.
    pub fn files(&self) -> impl Iterator<Item = BlobReference> + '_ {
        std::iter::once(self.catalogue).chain(self.databases.iter().map(|database| database.file))
    }
}
