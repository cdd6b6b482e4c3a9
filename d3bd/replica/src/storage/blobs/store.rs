//! The local blob store.
//!
//! `DATA/blobs/ab/abcd...` is a blob named by its SHA-256. It exists completely and durably, or not at all. Its
//! modification time is the start of its grace period. `DATA/blobs/tmp` holds files being written and is cleared at
//! startup, except for resumable partial fetches.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, SystemTime};

use d3b::fs::{if_exists, sync_directory};
use d3b::{ApiError, BlobReference, Code, Digest, lock};
use d3b_engine::Pace;

use super::checksums::{ChunkCache, ChunkHasher};
use super::{BlobWriter, MediaBucket};
use crate::storage::disk::DiskSpace;

/// The directory for files that are being written.
const TEMPORARY: &str = "tmp";
/// File name prefix of partial fetches.
const PARTIAL: &str = "fetch-";
/// File name suffix of corrupt blobs.
const SET_ASIDE: &str = ".corrupt";

/// A replica's blob store. Clones share state.
#[derive(Debug, Clone)]
pub struct BlobStore {
    shared: Arc<StoreState>,
    /// Checks that a number of bytes may be written.
    pub(super) check_space: fn(DiskSpace, u64) -> io::Result<()>,
}

#[derive(Debug, Default)]
struct StoreState {
    directory: PathBuf,
    temporary: PathBuf,
    /// Pin count of each blob. Pinned blobs are not collected. The event loop drops pins, so this is never locked during file I/O.
    pins: Mutex<BTreeMap<Digest, usize>>,
    /// Held to pin, remove, install or touch a blob. Otherwise a blob that looks old could be removed right
    /// after its upload was acknowledged. It is locked before `pins`.
    files: Mutex<()>,
    chunks: ChunkCache,
    has_missing: AtomicBool,
    bucket: OnceLock<Arc<MediaBucket>>,
}

/// A guard that pins a blob against garbage collection.
#[derive(Debug)]
pub struct BlobPin {
    shared: Arc<StoreState>,
    digest: Digest,
}

impl BlobPin {
    pub(crate) fn digest(&self) -> Digest {
        self.digest
    }
}

impl Drop for BlobPin {
    fn drop(&mut self) {
        let mut pins = lock(&self.shared.pins);
        debug_assert!(pins.contains_key(&self.digest), "a blob stays pinned until its last pin is dropped");
        if let Some(count) = pins.get_mut(&self.digest) {
            *count -= 1;
            if *count == 0 {
                pins.remove(&self.digest);
            }
        }
    }
}

/// Totals for one garbage collection run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Collected {
    pub count: u64,
    pub bytes: u64,
}

impl BlobStore {
    /// Opens or creates the store, and removes unfinished files left by an earlier process.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be created, cleaned or synced.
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
        let shared = StoreState { directory: directory.to_owned(), temporary, ..StoreState::default() };
        Ok(BlobStore { shared: Arc::new(shared), check_space: DiskSpace::for_file })
    }

    pub(crate) fn set_bucket(&self, bucket: MediaBucket) {
        self.shared.bucket.set(Arc::new(bucket)).expect("the bucket is set only once");
    }

    /// The bucket for large media files, if there is one.
    pub(crate) fn bucket(&self) -> Option<Arc<MediaBucket>> {
        self.shared.bucket.get().cloned()
    }

    /// Returns whether a file has been seen in the bucket, in which case no local copy is required.
    pub(crate) fn is_in_bucket(&self, digest: &Digest) -> bool {
        self.shared.bucket.get().is_some_and(|bucket| lock(&bucket.known).contains_key(digest))
    }

    /// Removes the local copy of a file that is safe in the bucket, unless it is pinned or still in its grace period at
    /// `now`.
    pub(crate) fn evict(&self, digest: &Digest, grace: Duration, now: SystemTime) -> bool {
        let _guard = lock(&self.shared.files);
        !self.is_pinned(digest) && self.remove_if_old(&self.location(digest), grace, now).is_some()
    }

    fn is_pinned(&self, digest: &Digest) -> bool {
        lock(&self.shared.pins).contains_key(digest)
    }

    /// A directory for files that need not outlive this process.
    #[must_use]
    pub fn temporary_directory(&self) -> &Path {
        &self.shared.temporary
    }

    /// Pins a blob against garbage collection. The blob need not exist yet.
    #[must_use]
    pub fn pin(&self, digest: &Digest) -> BlobPin {
        let _guard = lock(&self.shared.files);
        *lock(&self.shared.pins).entry(*digest).or_default() += 1;
        BlobPin { shared: Arc::clone(&self.shared), digest: *digest }
    }

    /// Pins an uploaded file against garbage collection until the returned guard is dropped.
    ///
    /// # Errors
    ///
    /// Returns `not-ready` if the file has already been collected.
    pub(crate) fn pin_uploaded(&self, blob: &BlobReference) -> Result<BlobPin, ApiError> {
        let pin = self.pin(&blob.digest);
        if self.contains(&blob.digest) {
            Ok(pin)
        } else {
            Err(ApiError::new(Code::NotReady, "the uploaded file was deleted because its grace period expired")
                .with_hint("upload the file again"))
        }
    }

    /// The free space on the disk.
    pub(crate) fn space(&self) -> io::Result<DiskSpace> {
        DiskSpace::of(&self.shared.directory)
    }

    pub(super) fn chunks(&self) -> &ChunkCache {
        &self.shared.chunks
    }

    /// Returns a clone for a snapshot's manifest and catalogue, which may [use the reserve](DiskSpace::for_catalogue).
    pub(crate) fn for_snapshot(&self) -> BlobStore {
        BlobStore { check_space: DiskSpace::for_catalogue, ..self.clone() }
    }

    /// Records that a blob which should be here is not, so that the replica looks for missing files.
    pub(crate) fn report_missing(&self) {
        self.shared.has_missing.store(true, Ordering::Relaxed);
    }

    /// Whether a blob was [reported missing](BlobStore::report_missing) since the last call.
    pub(crate) fn take_has_missing(&self) -> bool {
        self.shared.has_missing.swap(false, Ordering::Relaxed)
    }

    fn location(&self, digest: &Digest) -> PathBuf {
        let name = digest.to_string();
        self.shared.directory.join(&name[..2]).join(name)
    }

    /// Returns where an interrupted fetch keeps its bytes, until the grace period ends.
    pub(crate) fn partial_path(&self, digest: &Digest) -> PathBuf {
        self.shared.temporary.join(format!("{PARTIAL}{digest}"))
    }

    /// Starts writing a blob of at most `size_max` bytes. This method and all of the writer's methods block.
    ///
    /// # Errors
    ///
    /// Fails if the temporary file cannot be created.
    pub fn writer(&self, size_max: u64) -> io::Result<BlobWriter> {
        BlobWriter::create(self.clone(), self.temporary_path("upload"), size_max)
    }

    /// Returns an unused path in the temporary directory, even if a thread from before an in-process restart is still writing.
    pub(crate) fn temporary_path(&self, prefix: &str) -> PathBuf {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        self.shared.temporary.join(format!("{prefix}-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed)))
    }

    /// Stores a small blob and pins it.
    pub(crate) fn put(&self, bytes: &[u8]) -> io::Result<(BlobReference, BlobPin)> {
        let pin = self.pin(&Digest::of(bytes));
        let mut writer = self.writer(bytes.len() as u64)?;
        writer.write(bytes)?;
        Ok((writer.finish()?, pin))
    }

    /// Returns a blob's path, or `None` if it is not in the store.
    #[must_use]
    pub fn path(&self, digest: &Digest) -> Option<PathBuf> {
        Some(self.location(digest)).filter(|path| path.exists())
    }

    #[must_use]
    pub fn contains(&self, digest: &Digest) -> bool {
        self.path(digest).is_some()
    }

    /// Opens a blob for reading.
    ///
    /// # Errors
    ///
    /// Returns `NotFound` if it is not in the store.
    pub fn open_file(&self, digest: &Digest) -> io::Result<File> {
        File::open(self.location(digest))
    }

    /// Moves a file into or out of the store, but never while a blob is being collected.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        // The blocks of a replaced file are freed when this is closed, after the unlock.
        let _replaced = File::open(to);
        let _guard = lock(&self.shared.files);
        std::fs::rename(from, to)
    }

    /// Renames a corrupt blob so that it is treated as missing. The file is kept for inspection while the blob is referenced.
    pub(crate) fn set_aside(&self, digest: &Digest) {
        let location = self.location(digest);
        let aside = location.with_file_name(format!("{digest}{SET_ASIDE}"));
        let moved = self.rename(&location, &aside);
        self.report_missing();
        tracing::error!(%digest, path = %aside.display(), ?moved, "corrupt file detected and set aside");
    }

    /// Lists the blobs whose digest starts with the byte `first`.
    pub(crate) fn list(&self, first: u8) -> io::Result<Vec<Digest>> {
        let directory = self.shared.directory.join(format!("{first:02x}"));
        let entries = if_exists(std::fs::read_dir(directory))?.into_iter().flatten();
        let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().parse().ok()));
        names.filter_map(io::Result::transpose).collect()
    }

    /// Reads a whole blob and verifies its digest. Returns its size and whether it is intact. `pace` is as in
    /// [`ChunkHasher::of`].
    ///
    /// # Errors
    ///
    /// Returns `NotFound` if the blob is not in the store, or any error from the disk or `pace`.
    pub(crate) fn check(&self, digest: &Digest, pace: Pace<'_>) -> io::Result<(u64, bool)> {
        let hashed = ChunkHasher::of(&self.open_file(digest)?, pace)?;
        Ok((hashed.length(), self.chunks().verify(digest, &hashed).is_some()))
    }

    /// Durably restarts a blob's grace period. Returns `false` if the blob is not in the store.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be touched or synced.
    pub fn renew(&self, digest: &Digest) -> io::Result<bool> {
        let file = {
            let _guard = lock(&self.shared.files);
            let Some(file) = if_exists(self.open_file(digest))? else { return Ok(false) };
            file.set_modified(SystemTime::now())?;
            file
        };
        file.sync_all()?;
        Ok(true)
    }

    /// Returns whether the store has no files, not even partial fetches.
    ///
    /// # Errors
    ///
    /// Fails if a directory cannot be listed.
    pub fn is_empty(&self) -> io::Result<bool> {
        for entry in std::fs::read_dir(&self.shared.directory)? {
            let path = entry?.path();
            if path.is_dir() && std::fs::read_dir(&path)?.next().is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Removes unreferenced blobs whose grace period has expired, their corrupt copies, and old partial fetches.
    ///
    /// # Errors
    ///
    /// Fails if a directory cannot be listed. A file that cannot be removed is left for the next run.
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
                let digest = name.trim_end_matches(SET_ASIDE).parse::<Digest>();
                let wanted = match (temporary, &digest) {
                    (true, _) => !name.starts_with(PARTIAL),
                    (false, Ok(digest)) => referenced(digest),
                    (false, Err(_)) => true,
                };
                let _guard = lock(&self.shared.files);
                let wanted = wanted || digest.is_ok_and(|digest| self.is_pinned(&digest));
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

    /// Durably installs a complete, hashed file: syncs the file, renames it, then syncs its directory.
    pub(super) fn install(&self, file: &File, path: &Path, hashed: &ChunkHasher) -> io::Result<()> {
        file.set_modified(SystemTime::now())?;
        file.sync_all()?;
        // A peer's first request would otherwise wait for a second pass over the file, and may time out.
        self.chunks().insert(hashed);
        let location = self.location(&hashed.reference().digest);
        let parent = location.parent().expect("a blob path has a parent");
        if !parent.exists() {
            std::fs::create_dir_all(parent)?;
        }
        // Another thread may have created the subdirectory without syncing it yet. This is cheap if there is nothing to
        // sync.
        sync_directory(&self.shared.directory)?;
        self.rename(path, &location)?;
        sync_directory(parent)
    }

    /// Moves a complete, durable file on the same file system into the store, and pins it.
    pub(crate) fn import(&self, path: &Path) -> io::Result<(BlobReference, BlobPin)> {
        self.import_hashed(path, &ChunkHasher::of(&File::open(path)?, &mut |_| Ok(()))?)
    }

    /// Like [`BlobStore::import`], for a database copy. Verifies its page checksums and leaves the checksum file in
    /// place. `pace` is called with the byte count after each read, and can abort the import by returning an error.
    pub(crate) fn import_database(&self, path: &Path, pace: Pace<'_>) -> io::Result<(BlobReference, BlobPin)> {
        self.import_hashed(path, &ChunkHasher::of_database(path, pace)?)
    }

    fn import_hashed(&self, path: &Path, hashed: &ChunkHasher) -> io::Result<(BlobReference, BlobPin)> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        let blob = hashed.reference();
        let pin = self.pin(&blob.digest);
        self.install(&file, path, hashed)?;
        Ok((blob, pin))
    }

    /// Durably moves a blob out of the store. Returns `false` if it is not in the store.
    pub(crate) fn take_out(&self, digest: &Digest, to: &Path) -> io::Result<bool> {
        let location = self.location(digest);
        match self.rename(&location, to) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !location.exists() => return Ok(false),
            moved => moved?,
        }
        for path in [to, &location] {
            sync_directory(path.parent().expect("a file path has a parent"))?;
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
        for chunk in bytes.chunks(2) {
            writer.write(chunk).unwrap();
        }
        writer.finish().unwrap()
    }

    fn temporary_files(store: &BlobStore) -> usize {
        std::fs::read_dir(store.temporary_directory()).unwrap().count()
    }

    #[test]
    fn unpinning_does_not_wait_for_file_operations() {
        let (_directory, store) = store();
        let (blob, pin) = store.put(b"photo").unwrap();
        let _in_progress = lock(&store.shared.files);
        let (unpinned, done) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            drop(pin);
            unpinned.send(())
        });
        done.recv_timeout(Duration::from_secs(60)).expect("the pin is dropped");
        assert!(!store.is_pinned(&blob.digest));
    }

    #[test]
    fn deduplicates_blobs_by_content() {
        let (_directory, store) = store();
        let reference = put(&store, b"a cat");
        assert_eq!(reference, BlobReference { digest: Digest::of(b"a cat"), size: 5 });
        assert_eq!(put(&store, b"a cat"), reference);
        assert_eq!(std::fs::read(store.path(&reference.digest).unwrap()).unwrap(), b"a cat");
        assert_eq!(temporary_files(&store), 0);
    }

    #[test]
    fn new_blobs_are_served_without_hashing_them_again() {
        let (_directory, store) = store();
        let path = store.temporary_path("copy");
        let create = "CREATE TABLE t AS SELECT randomblob(1000000)";
        rusqlite::Connection::open(&path).unwrap().execute_batch(create).unwrap();
        d3b_engine::checksum::seal_unverified(&path).unwrap();
        let imported = store.import_database(&path, &mut |_| Ok(())).unwrap().0;
        for digest in [imported.digest, put(&store, b"a cat").digest] {
            let hashed = ChunkHasher::of(&store.open_file(&digest).unwrap(), &mut |_| Ok(())).unwrap();
            assert_eq!(store.chunks().get(&digest).unwrap(), ChunkCache::default().verify(&digest, &hashed).unwrap());
        }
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
        let live = put(&store, b"kept");
        let dropped = put(&store, b"dropped");
        let grace = Duration::from_secs(60);
        let referenced = |digest: &Digest| *digest == live.digest;
        assert_eq!(store.collect(&referenced, grace, SystemTime::now()).unwrap(), Collected::default());
        let later = SystemTime::now() + grace;
        assert_eq!(store.collect(&referenced, grace, later).unwrap(), Collected { count: 1, bytes: 7 });
        assert!(store.contains(&live.digest) && !store.contains(&dropped.digest));
    }

    #[test]
    fn corrupt_copy_is_kept_only_while_its_blob_is_referenced() {
        let (_directory, store) = store();
        store.set_aside(&put(&store, b"corrupt").digest);
        let grace = Duration::from_secs(60);
        let later = SystemTime::now() + grace;
        assert_eq!(store.collect(&|_| true, grace, later).unwrap(), Collected::default());
        assert_eq!(store.collect(&|_| false, grace, later).unwrap(), Collected { count: 1, bytes: 7 });
        assert!(store.is_empty().unwrap());
    }

    #[test]
    fn pinned_blob_is_not_collected() {
        let (_directory, store) = store();
        let reference = put(&store, b"wanted");
        let later = SystemTime::now() + Duration::from_secs(100);
        let one = store.pin(&reference.digest);
        let other = store.pin(&reference.digest);
        drop(one);
        assert_eq!(store.collect(&|_| false, Duration::from_secs(60), later).unwrap().count, 0);
        drop(other);
        assert_eq!(store.collect(&|_| false, Duration::from_secs(60), later).unwrap().count, 1);
    }

    #[test]
    fn renew_restarts_grace_period() {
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
