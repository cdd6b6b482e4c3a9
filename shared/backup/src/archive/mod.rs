//! The single-file backup format: a zstd-compressed tar stream with these entries, in order:
//!
//! ```text
//! d3b-format.json             the format version, and the approximate size
//! databases/<id>.sqlite3      a copy of each database, each at its own slot; the catalogue comes first
//! d3b-backup.json             header: lists the databases and the following files, with their sizes and digests
//! blobs/<sha256>              media files, and database files uploaded by log entries
//! log/<first>-<last>          log records that bring all copies to the same slot
//! d3b-backup.end.json         trailer: SHA-256 of the name, length and content of all preceding entries
//! ```
//!
//! The header follows the databases, because they are streamed from the running replica and their digests are not known in
//! advance. Files appear in header order, so an archive can be read in one pass. A truncated archive has no trailer.

mod read;
#[cfg(test)]
mod tests;
mod write;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use d3b::api::CorruptDatabase;
use d3b::{BlobReference, Digest, Hasher};

pub use read::{ArchiveError, Item, Part, read, verify};
pub use write::ArchiveWriter;

/// Archive format version.
pub const FORMAT: u32 = 8;
/// The media type of an archive.
pub const MEDIA_TYPE: &str = "application/vnd.d3b.backup";

const PREFACE: &str = "d3b-format.json";
const HEADER: &str = "d3b-backup.json";
const TRAILER: &str = "d3b-backup.end.json";
/// Maximum header size. Large enough for more than a million files.
const HEADER_BYTES_MAX: u64 = 256 << 20;
/// Maximum size of a log part. A part holds either one record or several that total a few MiB.
pub const LOG_BYTES_MAX: u64 = 64 << 20;
const BUFFER_BYTES: usize = 256 << 10;

/// Describes the contents of an archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// Format version; see [`FORMAT`].
    pub format: u32,
    /// The d3b version that wrote the archive. Informational.
    pub d3b: String,
    /// The execution version (SQL semantics) required to replay the log.
    pub execution: u32,
    /// The source cluster's ID.
    pub cluster: String,
    /// When the backup was requested, by the local clock of the replica that took it (RFC 3339). The archive contains
    /// every write acknowledged before this time.
    pub time: String,
    /// The slot that all databases reach once the archived log is replayed.
    pub slot: u64,
    /// The log time of `slot`, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The lowest slot of any database copy. Replay starts at the next slot.
    pub from: u64,
    /// The log time of `from`, in milliseconds since the Unix epoch.
    pub from_ms: u64,
    /// Cluster membership. Informational.
    pub members: Vec<ArchivedMember>,
    /// The catalogue, followed by every database it lists.
    pub databases: Vec<ArchivedDatabase>,
    /// Databases listed in the catalogue that could not be copied.
    pub omitted: Vec<CorruptDatabase>,
    /// The media files that the copies list, but that no replica had.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub lost: BTreeSet<Digest>,
    /// A former and the latest name of each database whose rename the copies may be missing. The rename precedes the archived
    /// log if it was waiting for a slow database.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub renames: Vec<[String; 2]>,
    /// Media files, and database files uploaded by log entries.
    pub blobs: Vec<File>,
    /// The slots covered by the archived log.
    pub log: LogRange,
}

/// A member of the source cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedMember {
    pub id: u32,
    /// Peer address.
    pub peer: String,
    /// `voter` or `learner`.
    pub role: String,
}

/// A database in an archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedDatabase {
    pub name: String,
    pub id: String,
    /// The last slot applied to the copy.
    pub slot: u64,
    /// The database fingerprint at `slot`.
    pub fingerprint: String,
    /// Content digest; set in continuous backups only. Intact copies at the same slot have the same digest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contents: Option<String>,
    /// Set if the copy is suspect, because it is structurally corrupt, the replicas disagree on its rows, or media
    /// files are lost. The file was copied unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub corruption: Option<String>,
    #[serde(flatten)]
    pub file: File,
}

/// A file in an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct File {
    pub sha256: Digest,
    /// Size in bytes.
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

/// An inclusive range of slots. Empty if `last < first`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRange {
    pub first: u64,
    pub last: u64,
}

impl Header {
    /// Returns the earliest slot the archive can be restored to, which is the highest slot of any database copy.
    pub fn slot_min(&self) -> u64 {
        self.databases.iter().map(|database| database.slot).max().unwrap_or(self.from).max(self.from)
    }

    /// Returns the names of corrupt databases, whether they were omitted or copied unchanged.
    pub fn corrupt(&self) -> impl Iterator<Item = &str> {
        let copied = self.databases.iter().filter(|database| database.corruption.is_some());
        self.omitted.iter().map(|it| &*it.name).chain(copied.map(|it| &*it.name))
    }

    /// Returns the total size of all databases and blobs, in bytes.
    pub fn bytes(&self) -> u64 {
        let files = self.databases.iter().map(|database| database.file).chain(self.blobs.iter().copied());
        files.map(|file| file.size).sum()
    }
}

/// Describes an archive whose files have already been uploaded to a replica's blob store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagedRestore {
    /// `header.slot` is the restore target.
    pub header: Header,
    /// The log parts, in the same encoding as in an archive.
    pub log: Vec<(LogRange, Digest)>,
    /// Voided slots, which must be skipped during replay.
    pub voided: Vec<u64>,
}

/// The version byte at the start of every log part.
pub const LOG_VERSION: u8 = 7;

/// Builds a log part from `count` concatenated entries. Each is a record and an optional
/// [`RecordedState`](d3b::entry::RecordedState), encoded with postcard.
pub(crate) fn log_part(count: u64, records: &[u8]) -> Vec<u8> {
    [&postcard::serialize_with_flavor(&count, vec![LOG_VERSION]).expect("serializing an integer cannot fail"), records]
        .concat()
}

/// The first entry in an archive.
#[derive(Debug, Serialize, Deserialize)]
struct Preface {
    format: u32,
    /// An estimate of [`Header::bytes`], for showing progress.
    #[serde(default)]
    bytes: u64,
}

/// The last entry in an archive.
#[derive(Debug, Serialize, Deserialize)]
struct Trailer {
    sha256: Digest,
    entries: u64,
}

/// Running checksum over archive entries.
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

    fn end(self) -> Trailer {
        Trailer { entries: self.entries, sha256: self.hasher.finish() }
    }
}

/// Returns the path of a database in an archive.
pub fn database_name(id: &str) -> String {
    format!("databases/{id}.sqlite3")
}

fn blob_name(file: &File) -> String {
    format!("blobs/{}", file.sha256)
}
