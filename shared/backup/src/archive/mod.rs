//! A backup as one file: a tar stream, compressed with zstd. Its entries, in this order:
//!
//! ```text
//! d3b-backup.json             the header: what follows, with the sizes and digests of all files
//! databases/<id>.sqlite3      a copy of each database, each as of its own slot; the catalogue comes first
//! blobs/<sha256>              media files, and the database files that entries of the log upload
//! log/<first>-<last>          records of the log, which bring all copies to the same slot
//! d3b-backup.end.json         a SHA-256 over the name, length and content of all entries before
//! ```
//!
//! The files come in the order of the header, so a reader needs one pass. An archive that was cut off has no end.

mod read;
#[cfg(test)]
mod tests;
mod write;

use serde::{Deserialize, Serialize};

use d3b::api::LeftOut;
use d3b::{BlobReference, Digest, Hasher};

pub use read::{ArchiveError, Part, Visitor, read, verify};
pub use write::ArchiveWriter;

/// The version of the archive format.
pub const FORMAT: u32 = 1;
/// The media type of an archive.
pub const MEDIA_TYPE: &str = "application/vnd.d3b.backup";

const HEADER: &str = "d3b-backup.json";
const END: &str = "d3b-backup.end.json";
/// The largest header that is read, enough for more than a million files.
const HEADER_BYTES_MAX: u64 = 256 << 20;
/// The largest entry of log records. An entry has one record, or several with a few MiB together.
pub const LOG_BYTES_MAX: u64 = 64 << 20;
/// The size of buffers for reading and writing.
const BUFFER_BYTES: usize = 256 << 10;

/// The contents of an archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The version of the format, [`FORMAT`].
    pub format: u32,
    /// The version of d3b that wrote the archive, for people.
    pub d3b: String,
    /// The version of the SQL semantics with which to apply the log.
    pub execution: u32,
    /// The id of the cluster that was backed up.
    pub cluster: String,
    /// When the backup was requested, by the clock of the replica that took it (RFC 3339). The archive contains every write
    /// that was acknowledged before.
    pub time: String,
    /// The slot of all databases after the log of the archive is applied.
    pub slot: u64,
    /// The log time of `slot`, in milliseconds since 1970.
    pub time_ms: u64,
    /// The lowest slot of a database copy. The log is applied from the next slot on.
    pub from: u64,
    /// The log time of `from`, in milliseconds since 1970.
    pub from_ms: u64,
    /// The members of the cluster, for people.
    pub members: Vec<ArchivedMember>,
    /// The catalogue, then all databases that it lists.
    pub databases: Vec<ArchivedDatabase>,
    /// Databases that the catalogue lists, but of which no copy could be made.
    pub left_out: Vec<LeftOut>,
    /// Media files, and the database files that entries of the log upload.
    pub blobs: Vec<File>,
    /// The slots whose log records are in the archive.
    pub log: LogRange,
}

/// A member of the cluster that was backed up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedMember {
    /// The id of the replica.
    pub id: u32,
    /// Its address for other replicas.
    pub peer: String,
    /// `voter` or `learner`.
    pub role: String,
}

/// A database in an archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedDatabase {
    /// The name of the database.
    pub name: String,
    /// The id of the database.
    pub id: String,
    /// The last slot that was applied to the copy.
    pub slot: u64,
    /// The fingerprint of the database after `slot`.
    pub fingerprint: String,
    /// The digest of the rows, in continuous backups. Intact copies at the same slot have the same digest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contents: Option<String>,
    /// Why the copy cannot be trusted: its structure is broken, or the replicas disagree about its rows. It was copied as it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
    /// The copy.
    #[serde(flatten)]
    pub file: File,
}

/// A file in an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct File {
    /// The digest of its content.
    pub sha256: Digest,
    /// Its size in bytes.
    pub size: u64,
}

impl From<BlobReference> for File {
    fn from(blob: BlobReference) -> File {
        File { sha256: blob.digest, size: blob.size }
    }
}

impl From<File> for BlobReference {
    fn from(file: File) -> BlobReference {
        BlobReference { digest: file.sha256, size: file.size }
    }
}

/// A range of slots, which is empty if `last` is below `first`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRange {
    /// The first slot.
    pub first: u64,
    /// The last slot.
    pub last: u64,
}

impl Header {
    /// The lowest slot to which the archive can be restored: the highest slot of a database copy.
    pub fn slot_min(&self) -> u64 {
        self.databases.iter().map(|database| database.slot).max().unwrap_or(self.from).max(self.from)
    }

    /// The names of the databases that were damaged: those that are left out, and those that were copied as they are.
    pub fn corrupt(&self) -> impl Iterator<Item = &str> {
        let copied = self.databases.iter().filter(|database| database.damage.is_some());
        self.left_out.iter().map(|it| &*it.name).chain(copied.map(|it| &*it.name))
    }

    /// The size of all databases and blobs together, in bytes.
    pub fn bytes(&self) -> u64 {
        let files = self.databases.iter().map(|database| database.file).chain(self.blobs.iter().copied());
        files.map(|file| file.size).sum()
    }
}

/// Stands for an archive whose files a replica has in its blob store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagedRestore {
    /// Its `slot` is the one to restore.
    pub header: Header,
    /// The parts of the log, see [`log_part`].
    pub log: Vec<(LogRange, Digest)>,
    /// The slots whose entries must not be executed.
    pub voided: Vec<u64>,
}

/// The first byte of a part of the log.
pub const LOG_VERSION: u8 = 1;

/// Makes a part of the log from a number of records, which postcard has encoded one after the other.
pub fn log_part(count: u64, records: &[u8]) -> Vec<u8> {
    [&postcard::to_extend(&count, vec![LOG_VERSION]).expect("a number can be written"), records].concat()
}

/// The last entry of an archive.
#[derive(Debug, Serialize, Deserialize)]
struct ArchiveEnd {
    sha256: Digest,
    entries: u64,
}

/// Digests the entries of an archive.
#[derive(Debug, Default)]
struct Checksum {
    hasher: Hasher,
    entries: u64,
}

impl Checksum {
    fn begin(&mut self, name: &str, length: u64) {
        self.entries += 1;
        self.hasher.update(name.as_bytes());
        self.hasher.update(&[0]);
        self.hasher.update(&length.to_be_bytes());
    }

    fn end(self) -> ArchiveEnd {
        ArchiveEnd { entries: self.entries, sha256: self.hasher.finish() }
    }
}

fn database_name(id: &str) -> String {
    format!("databases/{id}.sqlite3")
}

fn blob_name(file: &File) -> String {
    format!("blobs/{}", file.sha256)
}
