//! The object layout of one cluster's continuous backup.
//!
//! ```text
//! CLUSTER/log/RUN/FIRST-LAST-TIME-BEFORE-HASH-FILES-SCOPES.SIZE
//!                                                          a segment: consecutive log entries
//! CLUSTER/snapshots/FROM-SLOT-TIME-HASH-TAKEN.SIZE         a snapshot's file list, written after the files
//! CLUSTER/files/TAG-ID-PART.SIZE                           an 8 MiB part of a database or media file
//! CLUSTER/expired/FROM-TIME.SIZE                           snapshots before FROM will be deleted
//! CLUSTER/readers/FROM-TIME.SIZE                           lease: a restore is reading snapshot FROM
//! ```
//!
//! **A name always denotes the same entries.** Every entry was chosen by consensus, so a deposed uploader can only
//! duplicate what its successor writes. No conditional writes are needed, which matters because half of the S3 servers
//! ignore them.
//!
//! Names include entry hashes. Every entry contains a random seed, so two histories with the same hash at a slot are
//! identical up to that slot, and differing hashes reveal a fork, such as a cloned cluster. An object whose size
//! differs from the size in its name is treated as missing, because some servers keep partial uploads. A *run* is a
//! prefix holding a few hundred segments, which avoids listing a month of segments at once.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::archive::Header;
use bytes::Bytes;
use d3b::entry::RecordedState;
use d3b::{ApiError, BlobReference, Code, Digest, Hasher};
use serde::{Deserialize, Serialize};

use crate::cipher::{self, Cipher};
use crate::store::{Bucket, ListedObject};

/// Size of a file part, in bytes.
pub const PART_BYTES: u64 = 8 << 20;
/// Maximum uncompressed object size. Large enough for a list of a million files.
const OBJECT_BYTES_MAX: u64 = 512 << 20;
/// How many runs to search backwards for a slot. A deposed uploader may start a run inside its successor's run.
const RUNS_BACK: usize = 4;

/// The backups of one cluster.
#[derive(Clone)]
pub struct Repository {
    pub store: Arc<dyn Bucket>,
    /// Cluster ID.
    pub cluster: String,
    pub cipher: Option<Arc<Cipher>>,
    /// Maximum concurrent requests per call. With 1, no threads are spawned.
    pub threads: usize,
}

/// A listed object whose name consists of `N` numbers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Named<const N: usize> {
    pub numbers: [u64; N],
    pub key: String,
    pub size: u64,
    /// See [`ListedObject::modified_ms`].
    pub modified_ms: u64,
}

/// A parsed segment name.
#[derive(Debug, Clone)]
pub struct SegmentName {
    pub first: u64,
    pub last: u64,
    /// The log time of `last`, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Hash of the entry preceding `first`.
    pub before: u64,
    /// Hash of the entry at `last`.
    pub hash: u64,
    pub has_files: bool,
    /// The union of the entries' [`EntryScope::bits`].
    pub scopes: u64,
    pub key: String,
    pub size: u64,
    /// See [`ListedObject::modified_ms`].
    pub modified_ms: u64,
}

/// A parsed snapshot name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotName {
    /// A restore replays the log after this slot.
    pub from: u64,
    /// The earliest restorable slot. The databases were copied at slots between `from` and this one.
    pub slot: u64,
    /// The log time of `slot`, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Hash of the entry at `slot`. The hash at `from` would not reveal that a clone made the later copies.
    pub hash: u64,
    /// Log time of the upload, in milliseconds since the Unix epoch.
    pub taken_ms: u64,
    pub key: String,
}

/// A chosen log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedEntry {
    /// Log time, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The encoded record, identical on every replica.
    pub bytes: Bytes,
    /// The files the entry references, tagged with its slot.
    pub files: Vec<BackupFile>,
    pub scope: EntryScope,
    /// The state that the entry produced, if the uploader still knew it.
    pub recorded: Option<RecordedState>,
}

/// The databases that an entry can affect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryScope {
    /// No database's contents depend on the entry.
    Nothing,
    /// A write to the database with this name.
    Database(String),
    /// An entry that the catalogue executes for this name: it creates, replaces or drops the database, or does not find it.
    Name(String),
    /// A rename, with both names.
    Rename([String; 2]),
    /// Any other catalogue change, such as a change of rights.
    All,
}

impl EntryScope {
    pub(crate) const CATALOGUE_BIT: u64 = 1;
    pub(crate) const RENAME_BIT: u64 = 2;

    /// Returns the entry's bits in a Bloom filter, with which a restore skips segments without downloading them.
    pub fn bits(&self) -> u64 {
        match self {
            EntryScope::Nothing => 0,
            EntryScope::Database(name) => EntryScope::bits_of(name),
            EntryScope::Name(_) | EntryScope::All => EntryScope::CATALOGUE_BIT,
            EntryScope::Rename(_) => EntryScope::CATALOGUE_BIT | EntryScope::RENAME_BIT,
        }
    }

    pub(crate) fn bits_of(name: &str) -> u64 {
        numbers_of(&Digest::of(name.as_bytes())).iter().fold(0, |bits, hash| bits | (4 << (hash % 62)))
    }
}

impl LoggedEntry {
    pub fn hash(&self) -> u64 {
        numbers_of(&Digest::of(&self.bytes))[0]
    }

    /// Encodes the entry for a log part of an archive.
    pub fn encode(&self) -> Vec<u8> {
        postcard::serialize_with_flavor(&self.recorded, self.bytes.to_vec()).expect("serializing to a Vec cannot fail")
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct LogSegment {
    pub entries: Vec<LoggedEntry>,
    /// The latest voided slots when the segment was written, oldest first.
    pub voided: Vec<u64>,
}

/// A database or media file in the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupFile {
    pub blob: BlobReference,
    /// The slot the file was uploaded for. Once a file is eligible for deletion, the same content is uploaded under a
    /// new tag.
    pub tag: u64,
    /// The database that needs the file, or `None` if every restore needs it.
    pub db: Option<String>,
    pub is_media: bool,
}

/// The JSON content of a snapshot object.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SnapshotList {
    /// Same as an archive header, without blobs.
    pub header: Header,
    /// The databases and their media files.
    pub files: Vec<BackupFile>,
}

/// All stored file parts, indexed by file ID and then by tag and part number.
pub struct FileIndex(pub(crate) HashMap<[u64; 2], HashMap<(u64, u64), Named<4>>>);

impl FileIndex {
    /// Returns a checksum over the names of all parts with tags in `after + 1..=upto`.
    pub(crate) fn checksum(&self, after: u64, upto: u64) -> u64 {
        let parts = self.0.values().flatten().filter(|((tag, _), _)| after < *tag && *tag <= upto);
        parts.fold(0, |sum, (_, part)| sum ^ numbers_of(&Digest::of(part.key.as_bytes()))[0])
    }
}

impl Repository {
    /// Compresses, encrypts and stores an object.
    pub(crate) fn put(&self, folder: &str, numbers: &[u64], content: &[u8]) -> Result<String, ApiError> {
        let numbers: Vec<String> = numbers.iter().map(|number| format!("{number:013}")).collect();
        let name = format!("{}/{folder}/{}", self.cluster, numbers.join("-"));
        if content.len() as u64 > OBJECT_BYTES_MAX {
            let detail =
                format!("object {name} would have more than {} MiB, and could not be read", OBJECT_BYTES_MAX >> 20);
            return Err(ApiError::new(Code::TooLarge, detail).with_hint("keep fewer media files or branches"));
        }
        let compressed = zstd::bulk::Compressor::new(1).and_then(|mut zstd| {
            zstd.include_checksum(true)?;
            zstd.compress(content)
        });
        let compressed = compressed.map_err(|error| ApiError::new(Code::Internal, error.to_string()))?;
        let sealed = cipher::seal(self.cipher.as_deref(), &name, compressed)?;
        let key = format!("{name}.{}", sealed.len());
        self.store.put(&key, sealed.into()).map(|()| key)
    }

    pub(crate) fn get(&self, key: &str) -> Result<Vec<u8>, ApiError> {
        let name = key.rsplit_once('.').map_or(key, |(name, _)| name);
        let compressed = cipher::open(self.cipher.as_deref(), name, self.store.get(key)?)?;
        let size = zstd::zstd_safe::get_frame_content_size(&compressed).ok().flatten();
        let size = size.filter(|size| *size <= OBJECT_BYTES_MAX).ok_or_else(|| corrupt(key, "invalid zstd frame"))?;
        zstd::bulk::decompress(&compressed, size as usize).map_err(|error| corrupt(key, error))
    }

    /// Lists the objects under a prefix in numeric order, each with a flag that says whether it is complete.
    pub(crate) fn list_all<const N: usize>(&self, folder: &str) -> Result<Vec<(Named<N>, bool)>, ApiError> {
        let folder = format!("{}/{folder}", self.cluster);
        let parse = |ListedObject { name, size, modified_ms }| {
            let (numbers, expected_size) = name.split_once('.')?;
            let numbers: Vec<u64> = numbers.split('-').map(|number| number.parse().ok()).collect::<Option<_>>()?;
            let named = Named { numbers: numbers.try_into().ok()?, key: format!("{folder}/{name}"), size, modified_ms };
            Some((named, expected_size.parse::<u64>().ok()? == size))
        };
        let mut all: Vec<_> = self.store.list(&folder)?.objects.into_iter().filter_map(parse).collect();
        all.sort();
        all.dedup();
        Ok(all)
    }

    pub(crate) fn list<const N: usize>(&self, folder: &str) -> Result<Vec<Named<N>>, ApiError> {
        Ok(self.list_all(folder)?.into_iter().filter_map(|(named, is_complete)| is_complete.then_some(named)).collect())
    }

    /// Returns the first slot of each run, in ascending order.
    pub(crate) fn runs(&self) -> Result<Vec<u64>, ApiError> {
        let folders = self.store.list(&format!("{}/log", self.cluster))?.folders;
        let mut runs: Vec<u64> = folders.iter().filter_map(|name| name.parse().ok()).collect();
        runs.sort_unstable();
        runs.dedup();
        Ok(runs)
    }

    fn segments_of(&self, run: u64) -> Result<Vec<SegmentName>, ApiError> {
        let name = |Named { numbers: [first, last, time_ms, before, hash, files, scopes], key, size, modified_ms }| {
            let has_files = files > 0;
            let name = SegmentName { first, last, time_ms, before, hash, has_files, scopes, key, size, modified_ms };
            (0 < first && first <= last && last < u64::MAX).then_some(name)
        };
        Ok(self.list(&run_folder(run))?.into_iter().filter_map(name).collect())
    }

    /// Lists the segments that overlap slots `after + 1..=upto`, ordered by first slot.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be listed.
    pub fn segments(&self, after: u64, upto: u64) -> Result<Vec<SegmentName>, ApiError> {
        let mut runs = self.runs()?;
        runs.retain(|run| *run <= upto);
        let runs = &runs[runs.partition_point(|run| *run <= after).saturating_sub(RUNS_BACK)..];
        let mut all = self.each(runs, |run| self.segments_of(*run))?.concat();
        all.retain(|segment| segment.last > after && segment.first <= upto);
        all.sort_by_key(|segment| (segment.first, segment.last));
        Ok(all)
    }

    /// Returns the segment with the highest last slot.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be listed.
    pub fn last_segment(&self) -> Result<Option<SegmentName>, ApiError> {
        for runs in self.runs()?.rchunks(RUNS_BACK) {
            let segments = self.each(runs, |run| self.segments_of(*run))?.concat();
            if let Some(last) = segments.into_iter().max_by_key(|segment| segment.last) {
                return Ok(Some(last));
            }
        }
        Ok(None)
    }

    /// Downloads and verifies a segment.
    ///
    /// # Errors
    ///
    /// Returns `digest-mismatch` if the object is corrupt, `bad-request` for a wrong key, or an error from the store.
    pub fn read_segment(&self, name: &SegmentName) -> Result<LogSegment, ApiError> {
        let segment: LogSegment = postcard::from_bytes(&self.get(&name.key)?)
            .map_err(|error| corrupt(&name.key, d3b::EncodingError::from(error)))?;
        let matches_name = segment.entries.len() as u64 == name.last - name.first + 1
            && segment.entries.last().map(LoggedEntry::hash) == Some(name.hash);
        if matches_name { Ok(segment) } else { Err(corrupt(&name.key, "its entries do not match its name")) }
    }

    /// Returns the expiry horizon: snapshots before this slot have expired.
    pub(crate) fn horizon(&self) -> Result<u64, ApiError> {
        Ok(self.list::<2>("expired")?.last().map_or(0, |newest| newest.numbers[0]))
    }

    /// Lists the snapshots at or after a slot, oldest first.
    pub(crate) fn snapshots_from(&self, least: u64) -> Result<Vec<SnapshotName>, ApiError> {
        let name = |Named { numbers: [from, slot, time_ms, hash, taken_ms], key, .. }| {
            let name = SnapshotName { from, slot, time_ms, hash, taken_ms, key };
            (least <= from && from <= slot && slot < u64::MAX).then_some(name)
        };
        Ok(self.list("snapshots")?.into_iter().filter_map(name).collect())
    }

    /// Lists unexpired snapshots, oldest first.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be listed.
    pub fn snapshots(&self) -> Result<Vec<SnapshotName>, ApiError> {
        self.snapshots_from(self.horizon()?)
    }

    /// Downloads and verifies a snapshot's file list.
    ///
    /// # Errors
    ///
    /// Returns `digest-mismatch` if the object is corrupt, `bad-request` for a wrong key, or an error from the store.
    pub fn read_snapshot(&self, name: &SnapshotName) -> Result<SnapshotList, ApiError> {
        let list: SnapshotList =
            serde_json::from_slice(&self.get(&name.key)?).map_err(|error| corrupt(&name.key, error))?;
        let matches_name = (list.header.from, list.header.slot) == (name.from, name.slot);
        if matches_name { Ok(list) } else { Err(corrupt(&name.key, "its slots do not match its name")) }
    }

    /// Returns the ID under which a file is stored. With encryption, the bucket owner cannot link an ID to its content.
    pub(crate) fn id(&self, blob: &BlobReference) -> [u64; 2] {
        numbers_of(&self.cipher.as_ref().map_or(blob.digest, |cipher| cipher.name(&blob.digest)))
    }

    /// Lists all stored file parts.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be listed.
    pub fn files(&self) -> Result<FileIndex, ApiError> {
        let mut index = FileIndex(HashMap::new());
        for named in self.list("files")? {
            let [tag, high, low, part] = named.numbers;
            index.0.entry([high, low]).or_default().insert((tag, part), named);
        }
        Ok(index)
    }

    /// Returns the object keys of a file's parts.
    ///
    /// # Errors
    ///
    /// Returns `digest-mismatch` if a part is missing.
    pub fn parts<'i>(&self, index: &'i FileIndex, file: &BackupFile) -> Result<Vec<&'i String>, ApiError> {
        let stored = index.0.get(&self.id(&file.blob));
        let parts = (0..file.blob.size.div_ceil(PART_BYTES)).map(|part| Some(&stored?.get(&(file.tag, part))?.key));
        parts.collect::<Option<_>>().ok_or_else(|| {
            let of = file.db.as_ref().map(|db| format!(" of database {db}")).unwrap_or_default();
            let detail = format!("backup is missing a file{of} ({} bytes, from slot {})", file.blob.size, file.tag);
            ApiError::new(Code::DigestMismatch, detail)
                .with_hint("try a different restore point, or restore a single database with --db")
        })
    }

    /// Uploads a file. The last part is stored only if the content matches the digest.
    ///
    /// # Errors
    ///
    /// Fails if `from` is unreadable or does not match the digest, or if the upload fails.
    pub fn put_file(&self, file: &BackupFile, from: &mut dyn std::io::Read) -> Result<(), ApiError> {
        let [high, low] = self.id(&file.blob);
        let mut pieces = verified_pieces(&file.blob, from, PART_BYTES).peekable();
        while pieces.peek().is_some() {
            let parts: Vec<_> = pieces.by_ref().take(self.threads).collect::<Result<_, _>>()?;
            self.each(&parts, |(number, part)| self.put("files", &[file.tag, high, low, *number], part))?;
        }
        Ok(())
    }

    /// Maps `work` over `items` in parallel, preserving order.
    ///
    /// # Errors
    ///
    /// Returns the first error in item order. No new items are started after an error.
    pub fn each<T: Sync, R: Send, E: Send>(
        &self,
        items: &[T],
        work: impl Fn(&T) -> Result<R, E> + Sync,
    ) -> Result<Vec<R>, E> {
        let failed = AtomicBool::new(false);
        let items = items.iter().take_while(|_| !failed.load(Ordering::Relaxed));
        let work = |item| work(item).inspect_err(|_| failed.store(true, Ordering::Relaxed));
        d3b::sync::parallel_map(self.threads, items, work).into_iter().collect()
    }
}

/// Splits a file into numbered pieces of `size` bytes. The last is returned only if the content matches the digest.
pub(crate) fn verified_pieces(
    blob: &BlobReference,
    mut from: impl std::io::Read,
    size: u64,
) -> impl Iterator<Item = Result<(u64, Vec<u8>), ApiError>> {
    let failed = |cause: &str| ApiError::new(Code::Internal, format!("cannot read file {}: {cause}", blob.digest));
    let mut hasher = Hasher::new();
    (0..blob.size.div_ceil(size)).map(move |number| {
        let mut piece = vec![0; size.min(blob.size - hasher.length()) as usize];
        from.read_exact(&mut piece).map_err(|error| failed(&error.to_string()))?;
        hasher.update(&piece);
        let is_corrupt = hasher.length() == blob.size && hasher.clone().finish() != blob.digest;
        if is_corrupt { Err(failed("the local copy is corrupt")) } else { Ok((number, piece)) }
    })
}

pub(crate) fn run_folder(run: u64) -> String {
    format!("log/{run:013}")
}

/// Returns the inclusive slot ranges within `after + 1..=upto` that no segment covers.
pub fn gaps(segments: &[SegmentName], mut after: u64, upto: u64) -> Vec<(u64, u64)> {
    let mut gaps = Vec::new();
    for segment in segments.iter().take_while(|segment| segment.first <= upto) {
        gaps.extend((segment.first > after + 1).then(|| (after + 1, segment.first - 1)));
        after = after.max(segment.last);
    }
    gaps.extend((after < upto).then_some((after + 1, upto)));
    gaps
}

fn numbers_of(digest: &Digest) -> [u64; 2] {
    [0, 1].map(|at| u64::from_be_bytes(digest.0.as_chunks().0[at]))
}

pub(crate) fn corrupt(key: &str, cause: impl std::fmt::Display) -> ApiError {
    ApiError::new(Code::DigestMismatch, format!("object {key} is corrupt: {cause}"))
        .with_hint("a different restore point may not need this object")
}

/// The error for two clusters with the same ID that wrote different entries for one slot.
pub(crate) fn fork(slot: u64) -> ApiError {
    ApiError::new(Code::Precondition, format!("backup has forked: found two different entries for slot {slot}"))
        .with_hint(
            "a copy or an older state of this cluster uses the same URL; see docs/operations/backup-and-restore.md",
        )
}
