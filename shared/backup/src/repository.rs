//! The objects of one cluster in a store.
//!
//! ```text
//! CLUSTER/log/RUN/FIRST-LAST-TIME-BEFORE-MARK-FILES.SIZE   a segment: consecutive entries of the log
//! CLUSTER/snapshots/FROM-SLOT-TIME-MARK-TAKEN.SIZE         the list of a snapshot's files, written after them
//! CLUSTER/files/TAG-ID-PART.SIZE                           8 MiB of a database or a media file
//! CLUSTER/expired/FROM-TIME.SIZE                           snapshots before FROM will be deleted
//! CLUSTER/readers/FROM-TIME.SIZE                           a restore reads the snapshot FROM
//! ```
//!
//! **A name never changes its meaning.** The cluster has agreed on each entry, so a deposed uploader only repeats what its
//! successor writes. No write needs a condition, which half of the S3 servers ignore.
//!
//! The *mark* of an entry is a digest of it. Each entry has a random seed, so two histories with the same mark at a slot are equal
//! up to there. Different marks show a fork, such as a cloned cluster. An object whose size is not the one in its name counts as
//! absent: some servers keep half of an upload. A *run* is a folder of a few hundred segments, so that a month of them need not be listed.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::archive::Header;
use bytes::Bytes;
use d3b::{ApiError, BlobReference, Code, Digest, Hasher};
use serde::{Deserialize, Serialize};

use crate::cipher::{self, Cipher};
use crate::store::Bucket;

/// The size of a file's part, in bytes.
pub const PART_BYTES: u64 = 8 << 20;
/// The most bytes of an object without compression. The list of a million files has less.
const OBJECT_BYTES_MAX: u64 = 512 << 20;
/// How many runs before a slot may have its segment. A deposed uploader may begin a run within that of its successor.
const RUNS_BACK: usize = 4;

/// The backups of one cluster.
#[derive(Clone)]
pub struct Repository {
    pub store: Arc<dyn Bucket>,
    /// The id of the cluster.
    pub cluster: String,
    pub cipher: Option<Arc<Cipher>>,
    /// How many requests one call may have under way. With 1 it starts no thread.
    pub threads: usize,
}

/// A listed object, whose name has `N` numbers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Named<const N: usize> {
    pub numbers: [u64; N],
    pub key: String,
    pub size: u64,
}

/// What the name of a segment says.
#[derive(Debug, Clone)]
pub struct SegmentName {
    pub first: u64,
    pub last: u64,
    /// The log time of `last`, in milliseconds since 1970.
    pub time_ms: u64,
    /// The mark of the entry before `first`.
    pub before: u64,
    /// The mark of `last`.
    pub mark: u64,
    pub has_files: bool,
    pub key: String,
    pub size: u64,
}

/// What the name of a snapshot says.
#[derive(Debug, Clone)]
pub struct SnapshotName {
    /// A restore applies the log after this slot.
    pub from: u64,
    /// The first slot that it can restore. Its databases were copied at slots between the two.
    pub slot: u64,
    /// The log time of `slot`, in milliseconds since 1970.
    pub time_ms: u64,
    /// The mark of `slot`. That of `from` would not show that a clone has made the later copies.
    pub mark: u64,
    /// The log time of its upload, in milliseconds since 1970.
    pub taken_ms: u64,
    pub key: String,
}

/// A chosen entry of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedEntry {
    /// Log time, in milliseconds since 1970.
    pub time_ms: u64,
    /// The encoded record, the same on every replica.
    pub bytes: Bytes,
    /// The files that it names. Their tag is its slot.
    pub files: Vec<BackupFile>,
}

impl LoggedEntry {
    pub fn mark(&self) -> u64 {
        numbers_of(&Digest::of(&self.bytes))[0]
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct LogSegment {
    pub entries: Vec<LoggedEntry>,
    /// The slots that the cluster had voided when the segment was written.
    pub voided: Vec<u64>,
}

/// A database or media file in the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupFile {
    pub blob: BlobReference,
    /// The slot for which it was uploaded. Once a file may be deleted, the same content gets a new tag.
    pub tag: u64,
    /// The database that needs it; `None` if every restore does.
    pub db: Option<String>,
    pub is_media: bool,
}

/// The content of a snapshot's object, in JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SnapshotList {
    /// As in an archive, but without blobs.
    pub header: Header,
    /// The databases and their media files.
    pub files: Vec<BackupFile>,
}

/// The parts of files that the store has: their keys by id, and by tag and number.
pub struct FileIndex(pub(crate) HashMap<[u64; 2], HashMap<(u64, u64), String>>);

impl FileIndex {
    /// A checksum of the names of the parts whose tags are after a slot and up to another one.
    pub(crate) fn checksum(&self, (after, upto): (u64, u64)) -> u64 {
        let parts = self.0.values().flatten().filter(|((tag, _), _)| after < *tag && *tag <= upto);
        parts.fold(0, |sum, (_, key)| sum ^ numbers_of(&Digest::of(key.as_bytes()))[0])
    }
}

impl Repository {
    /// Compresses, encrypts and stores an object.
    pub(crate) fn put(&self, folder: &str, numbers: &[u64], content: &[u8]) -> Result<String, ApiError> {
        let numbers: Vec<String> = numbers.iter().map(|number| format!("{number:013}")).collect();
        let name = format!("{}/{folder}/{}", self.cluster, numbers.join("-"));
        let compressed = zstd::bulk::Compressor::new(1).and_then(|mut zstd| {
            zstd.include_checksum(true)?;
            zstd.compress(content)
        });
        let compressed = compressed.map_err(|error| ApiError::new(Code::Internal, error.to_string()))?;
        let sealed = cipher::seal(self.cipher.as_deref(), &name, compressed)?;
        let key = format!("{name}.{}", sealed.len());
        self.store.put(&key, sealed.into()).map(|()| key)
    }

    fn get(&self, key: &str) -> Result<Vec<u8>, ApiError> {
        let name = key.rsplit_once('.').map_or(key, |(name, _)| name);
        let compressed = cipher::open(self.cipher.as_deref(), name, self.store.get(key)?)?;
        let size = zstd::zstd_safe::get_frame_content_size(&compressed).ok().flatten();
        let size = size.filter(|size| *size <= OBJECT_BYTES_MAX).ok_or_else(|| corrupt(key, "it is not zstd"))?;
        zstd::bulk::decompress(&compressed, size as usize).map_err(|error| corrupt(key, error))
    }

    /// The objects of a folder, in the order of their numbers, and whether each is whole.
    pub(crate) fn list_all<const N: usize>(&self, folder: &str) -> Result<Vec<(Named<N>, bool)>, ApiError> {
        let folder = format!("{}/{folder}", self.cluster);
        let parse = |(name, size): (String, u64)| {
            let (numbers, due) = name.split_once('.')?;
            let numbers: Vec<u64> = numbers.split('-').map(|number| number.parse().ok()).collect::<Option<_>>()?;
            let named = Named { numbers: numbers.try_into().ok()?, key: format!("{folder}/{name}"), size };
            Some((named, due.parse::<u64>().ok()? == size))
        };
        let mut all: Vec<_> = self.store.list(&folder)?.objects.into_iter().filter_map(parse).collect();
        all.sort();
        all.dedup();
        Ok(all)
    }

    pub(crate) fn list<const N: usize>(&self, folder: &str) -> Result<Vec<Named<N>>, ApiError> {
        Ok(self.list_all(folder)?.into_iter().filter_map(|(named, is_whole)| is_whole.then_some(named)).collect())
    }

    /// The first slots of all runs, in order.
    pub(crate) fn runs(&self) -> Result<Vec<u64>, ApiError> {
        let folders = self.store.list(&format!("{}/log", self.cluster))?.folders;
        let mut runs: Vec<u64> = folders.iter().filter_map(|name| name.parse().ok()).collect();
        runs.sort_unstable();
        runs.dedup();
        Ok(runs)
    }

    fn segments_of(&self, run: u64) -> Result<Vec<SegmentName>, ApiError> {
        let name = |Named { numbers: [first, last, time_ms, before, mark, files], key, size }| {
            let name = SegmentName { first, last, time_ms, before, mark, has_files: files > 0, key, size };
            (0 < first && first <= last && last < u64::MAX).then_some(name)
        };
        Ok(self.list(&run_folder(run))?.into_iter().filter_map(name).collect())
    }

    /// The segments with entries after a slot and up to another one, in the order of their first slots.
    pub fn segments(&self, after: u64, upto: u64) -> Result<Vec<SegmentName>, ApiError> {
        let mut runs = self.runs()?;
        runs.retain(|run| *run <= upto);
        let runs = &runs[runs.partition_point(|run| *run <= after).saturating_sub(RUNS_BACK)..];
        let mut all = self.each(runs, |run| self.segments_of(*run))?.concat();
        all.retain(|segment| segment.last > after && segment.first <= upto);
        all.sort_by_key(|segment| (segment.first, segment.last));
        Ok(all)
    }

    /// The segment that reaches furthest.
    pub fn last_segment(&self) -> Result<Option<SegmentName>, ApiError> {
        for runs in self.runs()?.rchunks(RUNS_BACK) {
            let segments = self.each(runs, |run| self.segments_of(*run))?.concat();
            if let Some(last) = segments.into_iter().max_by_key(|segment| segment.last) {
                return Ok(Some(last));
            }
        }
        Ok(None)
    }

    pub fn read_segment(&self, name: &SegmentName) -> Result<LogSegment, ApiError> {
        let segment: LogSegment =
            postcard::from_bytes(&self.get(&name.key)?).map_err(|error| corrupt(&name.key, error))?;
        let fits = segment.entries.len() as u64 == name.last - name.first + 1
            && segment.entries.last().map(LoggedEntry::mark) == Some(name.mark);
        if fits { Ok(segment) } else { Err(corrupt(&name.key, "it has other entries than its name says")) }
    }

    /// The first slot from which snapshots have not expired.
    pub(crate) fn horizon(&self) -> Result<u64, ApiError> {
        Ok(self.list::<2>("expired")?.last().map_or(0, |newest| newest.numbers[0]))
    }

    /// The snapshots from a slot on, the oldest first.
    pub(crate) fn snapshots_from(&self, least: u64) -> Result<Vec<SnapshotName>, ApiError> {
        let name = |Named { numbers: [from, slot, time_ms, mark, taken_ms], key, .. }| {
            (least <= from && from <= slot && slot < u64::MAX).then_some(SnapshotName {
                from,
                slot,
                time_ms,
                mark,
                taken_ms,
                key,
            })
        };
        Ok(self.list("snapshots")?.into_iter().filter_map(name).collect())
    }

    /// The snapshots that have not expired, the oldest first.
    pub fn snapshots(&self) -> Result<Vec<SnapshotName>, ApiError> {
        self.snapshots_from(self.horizon()?)
    }

    pub fn read_snapshot(&self, name: &SnapshotName) -> Result<SnapshotList, ApiError> {
        let list: SnapshotList =
            serde_json::from_slice(&self.get(&name.key)?).map_err(|error| corrupt(&name.key, error))?;
        let fits = (list.header.from, list.header.slot) == (name.from, name.slot);
        if fits { Ok(list) } else { Err(corrupt(&name.key, "it has other slots than its name says")) }
    }

    /// What names a file in the store. With a key, the owner of the bucket cannot tell which content has it.
    pub(crate) fn id(&self, blob: &BlobReference) -> [u64; 2] {
        numbers_of(&self.cipher.as_ref().map_or(blob.digest, |cipher| cipher.name(&blob.digest)))
    }

    pub fn files(&self) -> Result<FileIndex, ApiError> {
        let mut index = FileIndex(HashMap::new());
        for Named { numbers: [tag, high, low, part], key, .. } in self.list("files")? {
            index.0.entry([high, low]).or_default().insert((tag, part), key);
        }
        Ok(index)
    }

    /// The keys of a file's parts.
    ///
    /// # Errors
    /// One is missing.
    pub fn parts<'i>(&self, index: &'i FileIndex, file: &BackupFile) -> Result<Vec<&'i String>, ApiError> {
        let stored = index.0.get(&self.id(&file.blob));
        let parts = (0..file.blob.size.div_ceil(PART_BYTES)).map(|part| stored?.get(&(file.tag, part)));
        parts.collect::<Option<_>>().ok_or_else(|| {
            let of = file.db.as_ref().map(|db| format!(" of the database {db}")).unwrap_or_default();
            let detail = format!("the backup lacks a file{of} with {} bytes, from slot {}", file.blob.size, file.tag);
            ApiError::new(Code::DigestMismatch, detail).with_hint("another moment, or --db, may not need it")
        })
    }

    /// Uploads a file. Its last part is only stored if the content has the right digest.
    pub fn put_file(&self, file: &BackupFile, from: &mut dyn std::io::Read) -> Result<(), ApiError> {
        let ([high, low], mut hasher) = (self.id(&file.blob), Hasher::new());
        while hasher.length() < file.blob.size {
            let mut parts = Vec::new();
            while parts.len() < self.threads && hasher.length() < file.blob.size {
                let number = hasher.length() / PART_BYTES;
                let left = file.blob.size - hasher.length();
                let mut part = vec![0; left.min(PART_BYTES) as usize];
                from.read_exact(&mut part).map_err(|error| ApiError::new(Code::Internal, error.to_string()))?;
                hasher.update(&part);
                parts.push((number, part));
            }
            if hasher.length() == file.blob.size && hasher.clone().finish() != file.blob.digest {
                return Err(ApiError::new(
                    Code::Internal,
                    format!("the file {} is damaged on this disk", file.blob.digest),
                ));
            }
            self.each(&parts, |(number, part)| self.put("files", &[file.tag, high, low, *number], part))?;
        }
        Ok(())
    }

    /// Reads a file from the keys of its parts. It is only right if this succeeds.
    pub fn read_file<E: From<ApiError>>(
        &self,
        file: &BackupFile,
        keys: &[&String],
        mut write: impl FnMut(Vec<u8>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut hasher = Hasher::new();
        for keys in keys.chunks(self.threads) {
            for part in self.each(keys, |key| self.get(key))? {
                hasher.update(&part);
                write(part)?;
            }
        }
        let key = keys.first().map_or("an empty file", |key| key);
        if hasher.finish() == file.blob.digest {
            Ok(())
        } else {
            Err(corrupt(key, "its file has another digest").into())
        }
    }

    /// Works on some items at once. The results keep their order. After an error no new item begins.
    pub fn each<T: Sync, R: Send, E: Send>(
        &self,
        items: &[T],
        work: impl Fn(&T) -> Result<R, E> + Sync,
    ) -> Result<Vec<R>, E> {
        if self.threads.min(items.len()) <= 1 {
            return items.iter().map(work).collect();
        }
        let next = AtomicUsize::new(0);
        let step = || {
            let at = next.fetch_add(1, Ordering::Relaxed);
            Some((at, work(items.get(at)?).inspect_err(|_| next.store(items.len(), Ordering::Relaxed))))
        };
        let mut results: Vec<_> = std::thread::scope(|scope| {
            let run = || std::iter::from_fn(step).collect::<Vec<_>>();
            let threads: Vec<_> = (0..self.threads.min(items.len())).map(|_| scope.spawn(run)).collect();
            threads.into_iter().flat_map(|thread| thread.join().expect("the work does not panic")).collect()
        });
        results.sort_by_key(|(at, _)| *at);
        results.into_iter().map(|(_, result)| result).collect()
    }
}

pub(crate) fn run_folder(run: u64) -> String {
    format!("log/{run:013}")
}

/// The first and the last slot of each range after `after` and up to `upto` that no segment has.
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

fn corrupt(key: &str, cause: impl std::fmt::Display) -> ApiError {
    ApiError::new(Code::DigestMismatch, format!("the object {key} is damaged: {cause}"))
        .with_hint("another moment may not need it")
}

/// Two clusters with the same id have written different entries for a slot.
pub(crate) fn fork(slot: u64) -> ApiError {
    ApiError::new(Code::Precondition, format!("the backup has a fork: there are two different entries for slot {slot}"))
        .with_hint("a copy or an older state of this cluster uses the same URL; see \"A fork\" in docs/backups.md")
}
