//! The blobs on this replica's disk.
//!
//! `DATA/blobs/ab/abcd...` is a blob named by its SHA-256. It exists completely and durably, or not at all.
//! `DATA/blobs/tmp` holds files that are being written. It is emptied at start, except for partial fetches, which can
//! be resumed. The modification time of a blob is the beginning of its grace period.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, SystemTime};

use d3b::{BlobReference, Digest, Hasher};

use super::MediaBucket;
use super::checksums::{PieceCache, PieceHasher};
use super::forward::{self, Forwarder, Forwarding, Travelling};
use super::partial::Partial;
use crate::storage::disk::{Room, hash_database, hash_file, if_exists, sync_directory};

/// The directory for files that are being written.
const TEMPORARY: &str = "tmp";
/// The prefix of the names of partial fetches.
const PARTIAL: &str = "fetch-";

/// The blobs of one replica; clones share the state.
#[derive(Debug, Clone)]
pub struct BlobStore {
    shared: Arc<StoreState>,
}

#[derive(Debug)]
struct StoreState {
    directory: PathBuf,
    temporary: PathBuf,
    next: AtomicU64,
    /// How many [`Kept`] each blob has; such blobs are not collected. The lock is also held while a blob is removed,
    /// moved into its place, or gets a new modification time. Otherwise a blob that looks old could be removed right
    /// after an upload of it was acknowledged.
    kept: Mutex<BTreeMap<Digest, usize>>,
    pieces: PieceCache,
    has_set_aside: AtomicBool,
    travelling: Travelling,
    bucket: OnceLock<Arc<MediaBucket>>,
}

/// Protects a blob from being collected while this value lives.
#[derive(Debug)]
pub struct Kept {
    shared: Arc<StoreState>,
    digest: Digest,
}

impl Drop for Kept {
    fn drop(&mut self) {
        let mut kept = self.shared.kept();
        if let Some(count) = kept.get_mut(&self.digest) {
            *count -= 1;
            if *count == 0 {
                kept.remove(&self.digest);
            }
        }
    }
}

impl StoreState {
    fn kept(&self) -> MutexGuard<'_, BTreeMap<Digest, usize>> {
        // The worst that a panic can leave behind is a count that keeps a file too long.
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What one collection removed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Collected {
    pub count: u64,
    pub bytes: u64,
}

impl BlobStore {
    /// Opens the store, creates its directory if needed, and removes the unfinished files of an earlier process.
    pub fn open(directory: &Path) -> io::Result<BlobStore> {
        let temporary = directory.join(TEMPORARY);
        std::fs::create_dir_all(&temporary)?;
        for entry in std::fs::read_dir(&temporary)? {
            let entry = entry?;
            if !entry.file_name().to_string_lossy().starts_with(PARTIAL) {
                let path = entry.path();
                if path.is_dir() { std::fs::remove_dir_all(path)? } else { std::fs::remove_file(path)? }
            }
        }
        sync_directory(directory)?;
        if let Some(parent) = directory.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            sync_directory(parent)?;
        }
        let shared = StoreState {
            directory: directory.to_owned(),
            temporary,
            next: AtomicU64::new(0),
            kept: Mutex::default(),
            pieces: PieceCache::default(),
            has_set_aside: AtomicBool::new(false),
            travelling: Travelling::default(),
            bucket: OnceLock::new(),
        };
        Ok(BlobStore { shared: Arc::new(shared) })
    }

    pub(crate) fn set_bucket(&self, bucket: MediaBucket) {
        self.shared.bucket.set(Arc::new(bucket)).expect("a replica starts once");
    }

    /// The bucket for large media files, if there is one.
    pub(crate) fn bucket(&self) -> Option<Arc<MediaBucket>> {
        self.shared.bucket.get().cloned()
    }

    /// Whether a file was seen in the bucket, so that this disk need not have it.
    pub(crate) fn is_in_bucket(&self, digest: &Digest) -> bool {
        self.shared.bucket.get().is_some_and(|bucket| bucket.known().contains_key(digest))
    }

    /// Removes a file that is safe in the bucket, unless it is kept or its grace period was not over at `now`.
    pub(crate) fn evict(&self, digest: &Digest, grace: Duration, now: SystemTime) -> bool {
        let kept = self.shared.kept();
        !kept.contains_key(digest) && self.remove_if_old(&self.place(digest), grace, now).is_some()
    }

    /// A directory for files that need not outlive this process.
    #[must_use]
    pub fn temporary_directory(&self) -> &Path {
        &self.shared.temporary
    }

    /// Protects a blob from being collected. The blob may also arrive later.
    #[must_use]
    pub fn keep(&self, digest: &Digest) -> Kept {
        *self.shared.kept().entry(*digest).or_default() += 1;
        Kept { shared: Arc::clone(&self.shared), digest: *digest }
    }

    /// Whether a blob is protected from being collected.
    pub(super) fn is_kept(&self, digest: &Digest) -> bool {
        self.shared.kept().contains_key(digest)
    }

    /// The free space on the disk.
    pub(crate) fn room(&self) -> io::Result<Room> {
        Room::of(&self.shared.directory)
    }

    pub(super) fn pieces(&self) -> &PieceCache {
        &self.shared.pieces
    }

    /// Whether a corrupt blob was set aside since the last call.
    pub(crate) fn take_has_set_aside(&self) -> bool {
        self.shared.has_set_aside.swap(false, Ordering::Relaxed)
    }

    /// The uploads that travel between this replica and others.
    pub(super) fn travelling(&self) -> &Travelling {
        &self.shared.travelling
    }

    fn place(&self, digest: &Digest) -> PathBuf {
        let name = digest.to_string();
        self.shared.directory.join(&name[..2]).join(name)
    }

    pub(super) fn partial_path(&self, digest: &Digest) -> PathBuf {
        self.shared.temporary.join(format!("{PARTIAL}{digest}"))
    }

    /// How many bytes of a partial fetch are here.
    #[must_use]
    pub fn partial_length(&self, digest: &Digest) -> u64 {
        std::fs::metadata(self.partial_path(digest)).map_or(0, |metadata| metadata.len())
    }

    /// Starts to write a blob of at most `size_max` bytes. This and all methods of the writer block.
    pub fn writer(&self, size_max: u64) -> io::Result<BlobWriter> {
        let number = self.shared.next.fetch_add(1, Ordering::Relaxed);
        let path = self.shared.temporary.join(format!("upload-{}-{number}", std::process::id()));
        Ok(BlobWriter { store: self.clone(), partial: Partial::unnamed(path)?, size_max, forward: Forward::Never })
    }

    /// Stores a small blob. It is not collected while the returned [`Kept`] lives.
    pub(crate) fn put(&self, bytes: &[u8]) -> io::Result<(BlobReference, Kept)> {
        let kept = self.keep(&Digest::of(bytes));
        let mut writer = self.writer(bytes.len() as u64)?;
        writer.write(bytes)?;
        Ok((writer.finish()?, kept))
    }

    /// The path of a blob; `None` if it is not here.
    #[must_use]
    pub fn path(&self, digest: &Digest) -> Option<PathBuf> {
        Some(self.place(digest)).filter(|path| path.exists())
    }

    #[must_use]
    pub fn contains(&self, digest: &Digest) -> bool {
        self.path(digest).is_some()
    }

    /// Opens a blob for reading.
    ///
    /// # Errors
    /// `NotFound` if it is not here.
    pub fn open_file(&self, digest: &Digest) -> io::Result<File> {
        File::open(self.place(digest))
    }

    /// Renames a blob whose bytes do not match its name, so that it counts as missing. The damaged file stays beside it
    /// for people to look at.
    pub(crate) fn set_aside(&self, digest: &Digest) {
        let place = self.place(digest);
        let aside = place.with_extension("damaged");
        let moved = {
            let _kept = self.shared.kept();
            std::fs::rename(&place, &aside)
        };
        self.shared.has_set_aside.store(true, Ordering::Relaxed);
        tracing::error!(%digest, path = %aside.display(), ?moved, "a file on this disk is damaged and was set aside");
    }

    /// The blobs whose digest begins with this byte.
    pub(crate) fn list(&self, first: u8) -> io::Result<Vec<Digest>> {
        let directory = self.shared.directory.join(format!("{first:02x}"));
        let entries = if_exists(std::fs::read_dir(directory))?.into_iter().flatten();
        let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().parse().ok()));
        names.filter_map(io::Result::transpose).collect()
    }

    /// Reads a blob completely and checks its digest. `pace` is that of [`hash_file`]. Returns the blob's size, and whether
    /// it is sound.
    ///
    /// # Errors
    /// `NotFound` if the blob is not here, or any error of the disk or of `pace`.
    pub(crate) fn check(
        &self,
        digest: &Digest,
        pace: &mut dyn FnMut(u64) -> io::Result<()>,
    ) -> io::Result<(u64, bool)> {
        let hashed = PieceHasher::of(&self.open_file(digest)?, pace)?;
        Ok((hashed.length(), self.pieces().verify(digest, hashed).is_some()))
    }

    /// Restarts a blob's grace period, durably. False if the blob is not here.
    pub fn renew(&self, digest: &Digest) -> io::Result<bool> {
        let file = {
            let _kept = self.shared.kept();
            let Some(file) = if_exists(self.open_file(digest))? else { return Ok(false) };
            file.set_modified(SystemTime::now())?;
            file
        };
        file.sync_all()?;
        Ok(true)
    }

    /// Whether there is no file at all, not even a partial fetch.
    ///
    /// # Errors
    /// A directory cannot be listed.
    pub fn is_empty(&self) -> io::Result<bool> {
        for entry in std::fs::read_dir(&self.shared.directory)? {
            let path = entry?.path();
            if path.is_dir() && std::fs::read_dir(&path)?.next().is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Removes the blobs that nothing refers to and whose grace period is over, and old partial fetches.
    ///
    /// # Errors
    /// A directory cannot be listed. A file that cannot be removed is left for the next collection.
    pub fn collect(
        &self,
        referenced: &dyn Fn(&Digest) -> bool,
        grace: Duration,
        now: SystemTime,
    ) -> io::Result<Collected> {
        let mut collected = Collected::default();
        for entry in std::fs::read_dir(&self.shared.directory)? {
            let path = entry?.path();
            let temporary = path == self.shared.temporary;
            if !path.is_dir() {
                continue;
            }
            for entry in std::fs::read_dir(&path)? {
                let entry = entry?;
                let name = entry.file_name().to_string_lossy().into_owned();
                let digest = name.parse::<Digest>();
                let wanted = match (temporary, &digest) {
                    (true, _) => !name.starts_with(PARTIAL),
                    (false, Ok(digest)) => referenced(digest),
                    (false, Err(_)) => true,
                };
                let kept = self.shared.kept();
                let wanted = wanted || digest.is_ok_and(|digest| kept.contains_key(&digest));
                if !wanted && let Some(bytes) = self.remove_if_old(&entry.path(), grace, now) {
                    collected.count += 1;
                    collected.bytes += bytes;
                }
            }
        }
        Ok(collected)
    }

    fn remove_if_old(&self, path: &Path, grace: Duration, now: SystemTime) -> Option<u64> {
        let metadata = std::fs::metadata(path).ok()?;
        let age = now.duration_since(metadata.modified().ok()?).ok()?;
        if age < grace {
            return None;
        }
        let aside = self.shared.temporary.join(format!("deleted-{}", path.file_name()?.to_string_lossy()));
        d3b_engine::delete_file(path, &aside).ok()?;
        Some(metadata.len())
    }

    /// Moves a complete file, whose bytes were hashed, into its place, durably: first the file is synced, then its
    /// directory.
    pub(super) fn install(&self, file: &File, path: &Path, digest: &Digest) -> io::Result<()> {
        file.set_modified(SystemTime::now())?;
        file.sync_all()?;
        let place = self.place(digest);
        let parent = place.parent().expect("a blob lies in a directory");
        if !parent.exists() {
            std::fs::create_dir_all(parent)?;
        }
        // Another thread may have made the subdirectory and not synced it yet. If there is nothing to sync, this is
        // cheap.
        sync_directory(&self.shared.directory)?;
        {
            let _kept = self.shared.kept();
            std::fs::rename(path, &place)?;
        }
        sync_directory(parent)
    }

    /// Moves a complete and durable file of the same file system into the store. The blob is not collected while the
    /// returned [`Kept`] lives. `pace` is called with the number of bytes after each read, and can end the import with
    /// an error.
    pub(crate) fn import(
        &self,
        path: &Path,
        pace: &mut dyn FnMut(u64) -> io::Result<()>,
    ) -> io::Result<(BlobReference, Kept)> {
        self.import_hashed(path, hash_file(&File::open(path)?, pace)?)
    }

    /// Like [`BlobStore::import`] for a copy of a database, whose page checksums are verified. Its checksum file stays.
    pub(crate) fn import_database(
        &self,
        path: &Path,
        pace: &mut dyn FnMut(u64) -> io::Result<()>,
    ) -> io::Result<(BlobReference, Kept)> {
        self.import_hashed(path, hash_database(path, pace)?)
    }

    fn import_hashed(&self, path: &Path, hasher: Hasher) -> io::Result<(BlobReference, Kept)> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        let size = hasher.length();
        let digest = hasher.finish();
        let kept = self.keep(&digest);
        self.install(&file, path, &digest)?;
        Ok((BlobReference { digest, size }, kept))
    }

    /// Moves a blob out of the store, durably. False if the blob is not here.
    pub(crate) fn take_out(&self, digest: &Digest, to: &Path) -> io::Result<bool> {
        let place = self.place(digest);
        {
            let _kept = self.shared.kept();
            match std::fs::rename(&place, to) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound && !place.exists() => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        for path in [to, &place] {
            sync_directory(path.parent().expect("a file lies in a directory"))?;
        }
        Ok(true)
    }
}

impl d3b_engine::Blobs for BlobStore {
    fn path(&self, digest: &Digest) -> Option<PathBuf> {
        BlobStore::path(self, digest)
    }

    fn set_aside(&self, digest: &Digest) {
        BlobStore::set_aside(self, digest);
    }
}

/// A blob that is being written. If it is dropped before [`BlobWriter::finish`], its file is removed.
#[derive(Debug)]
pub struct BlobWriter {
    store: BlobStore,
    partial: Partial,
    size_max: u64,
    forward: Forward,
}

/// Whether other replicas get the blob while it is written.
#[derive(Debug)]
enum Forward {
    Never,
    /// Once it is large.
    Later(Forwarder),
    Now(Forwarding),
}

impl BlobWriter {
    /// Appends bytes.
    ///
    /// # Errors
    /// `FileTooLarge` if the blob exceeds its bound, `StorageFull` if the disk must keep its free space for the log, or
    /// any error of the disk.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.partial.length() + bytes.len() as u64 > self.size_max {
            let text = format!("the file is larger than {} bytes, which is the most that is taken in", self.size_max);
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
        }
        self.partial.write(bytes, &self.store)?;
        self.forward();
        Ok(())
    }

    /// Sends the blob to the other replicas while it is written, if it becomes large.
    #[must_use]
    pub fn forwarded_by(mut self, forwarder: Forwarder) -> BlobWriter {
        self.forward = Forward::Later(forwarder);
        self
    }

    pub(crate) fn forward_never(&mut self) {
        self.forward = Forward::Never;
    }

    fn forward(&mut self) {
        let length = self.partial.length();
        if let Forward::Later(forwarder) = &self.forward
            && length >= forward::SIZE_MIN
        {
            let begun = Forwarding::begin(forwarder, &self.store, self.partial.path());
            self.forward = begun.map_or(Forward::Never, Forward::Now);
        }
        if let Forward::Now(forwarding) = &self.forward {
            forwarding.written(length);
        }
    }

    /// Makes the blob durable and moves it into its place. After an error nothing is left behind.
    pub fn finish(self) -> io::Result<BlobReference> {
        let reference = self.partial.reference();
        if let Forward::Now(forwarding) = self.forward {
            forwarding.complete(reference.digest);
        }
        self.partial.finish(&self.store, &reference.digest)?;
        Ok(reference)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store() -> (tempfile::TempDir, BlobStore) {
        let directory = tempfile::tempdir().unwrap();
        let store = BlobStore::open(directory.path()).unwrap();
        (directory, store)
    }

    fn put(store: &BlobStore, bytes: &[u8]) -> BlobReference {
        let mut writer = store.writer(1 << 20).unwrap();
        for piece in bytes.chunks(2) {
            writer.write(piece).unwrap();
        }
        writer.finish().unwrap()
    }

    fn temporary_files(store: &BlobStore) -> usize {
        std::fs::read_dir(store.temporary_directory()).unwrap().count()
    }

    #[test]
    fn a_blob_is_named_by_its_content_and_kept_once() {
        let (_directory, store) = store();
        let reference = put(&store, b"a cat");
        assert_eq!(reference, BlobReference { digest: Digest::of(b"a cat"), size: 5 });
        assert_eq!(put(&store, b"a cat"), reference);
        assert_eq!(std::fs::read(store.path(&reference.digest).unwrap()).unwrap(), b"a cat");
        assert_eq!(temporary_files(&store), 0);
    }

    #[test]
    fn unfinished_blobs_leave_nothing_behind() {
        let (directory, store) = store();
        let mut writer = store.writer(4).unwrap();
        assert_eq!(writer.write(b"12345").unwrap_err().kind(), io::ErrorKind::FileTooLarge);
        drop(writer);
        assert_eq!(temporary_files(&store), 0);
        std::fs::write(store.temporary_directory().join("upload-1-1"), b"crash").unwrap();
        let store = BlobStore::open(directory.path()).unwrap();
        assert_eq!(temporary_files(&store), 0);
    }

    #[test]
    fn collection_respects_references_and_the_grace_period() {
        let (_directory, store) = store();
        let kept = put(&store, b"kept");
        let dropped = put(&store, b"dropped");
        let grace = Duration::from_secs(60);
        let referenced = |digest: &Digest| *digest == kept.digest;
        assert_eq!(store.collect(&referenced, grace, SystemTime::now()).unwrap(), Collected::default());
        let later = SystemTime::now() + grace;
        assert_eq!(store.collect(&referenced, grace, later).unwrap(), Collected { count: 1, bytes: 7 });
        assert!(store.contains(&kept.digest) && !store.contains(&dropped.digest));
    }

    #[test]
    fn a_kept_blob_is_not_collected() {
        let (_directory, store) = store();
        let reference = put(&store, b"wanted");
        let later = SystemTime::now() + Duration::from_secs(100);
        let one = store.keep(&reference.digest);
        let other = store.keep(&reference.digest);
        drop(one);
        assert_eq!(store.collect(&|_| false, Duration::from_secs(60), later).unwrap().count, 0);
        drop(other);
        assert_eq!(store.collect(&|_| false, Duration::from_secs(60), later).unwrap().count, 1);
    }

    #[test]
    fn an_acknowledgement_begins_the_grace_period_anew() {
        let (_directory, store) = store();
        let reference = put(&store, b"old");
        let old = SystemTime::now() - Duration::from_secs(100);
        File::open(store.path(&reference.digest).unwrap()).unwrap().set_modified(old).unwrap();
        assert!(store.renew(&reference.digest).unwrap());
        let collected = store.collect(&|_| false, Duration::from_secs(60), SystemTime::now()).unwrap();
        assert_eq!(collected.count, 0);
        assert!(!store.renew(&Digest::of(b"unknown")).unwrap());
    }
}
