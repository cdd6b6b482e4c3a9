//! A replica's view of the bucket for large media files. See [`d3b_backup::media`] for the object layout and rules.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant, SystemTime};

use d3b::time::now_ms;
use d3b::{ApiError, BlobReference, ClusterId, Code, Digest, lock};
use d3b_backup::media::{MediaFolder, MediaReader};
use tokio::sync::watch;

use super::BlobStore;
use crate::error::io_error;
use crate::settings::MediaSettings;

/// The media bucket. Methods that can return an [`ApiError`] block on the store.
#[derive(Debug)]
pub(crate) struct MediaBucket {
    pub settings: MediaSettings,
    /// The blob grace period. An object of this age is also assumed to be durable in the store.
    pub grace: Duration,
    cluster: watch::Receiver<Option<ClusterId>>,
    pub known: Mutex<HashMap<Digest, KnownCopy>>,
    /// Receives the result of the next sweep to start.
    pub census: Mutex<Option<mpsc::Sender<Census>>>,
    /// Number of bytes that reads may still add to the cache.
    pub cache_space: AtomicU64,
    /// Held while a file is being downloaded into the cache.
    filling: Arc<tokio::sync::Mutex<()>>,
    /// Number of large files missing from the bucket after the last round.
    pub absent: AtomicU64,
    /// The error from the last round, if any.
    pub last_error: Mutex<Option<String>>,
}

/// An object that has been seen in the bucket. This alone never justifies deleting a file.
#[derive(Debug, Clone)]
pub(crate) struct KnownCopy {
    pub key: String,
    /// When this process first saw it.
    pub seen: Instant,
    /// When a client last read the file through this replica.
    pub used: Option<SystemTime>,
}

/// The result of a sweep.
#[derive(Debug)]
pub(crate) struct Census {
    /// Large files referenced by rows, with their sizes.
    pub large: HashMap<Digest, u64>,
    /// The files of entries that a replica or a backup still needs.
    pub of_entries: HashSet<Digest>,
    /// All referenced files, or `None` if a database could not be read.
    pub referenced: Option<HashSet<Digest>>,
}

impl MediaBucket {
    pub fn new(settings: MediaSettings, grace: Duration, cluster: watch::Receiver<Option<ClusterId>>) -> MediaBucket {
        let (known, census, cache_space, filling, absent, last_error) = Default::default();
        MediaBucket { settings, grace, cluster, known, census, cache_space, filling, absent, last_error }
    }

    /// Returns whether a media file is large enough for the bucket.
    pub fn takes(&self, blob: &BlobReference) -> bool {
        blob.size >= self.settings.size_min
    }

    /// # Errors
    ///
    /// Returns [`Code::NotReady`] if the cluster has not formed yet.
    pub fn folder(&self) -> Result<MediaFolder, ApiError> {
        let cluster =
            self.cluster.borrow().ok_or_else(|| ApiError::new(Code::NotReady, "the cluster has not formed yet"))?;
        Ok(MediaFolder::new(self.settings.store.clone(), self.settings.cipher.clone(), &cluster.to_string()))
    }

    fn note(&self, blob: &BlobReference, key: String) -> KnownCopy {
        let mut known = lock(&self.known);
        let same = known.remove(&blob.digest).filter(|copy| copy.key == key);
        known.entry(blob.digest).or_insert(same.unwrap_or(KnownCopy { key, seen: Instant::now(), used: None })).clone()
    }

    /// Looks for a complete copy without a tombstone.
    ///
    /// # Errors
    ///
    /// Fails if the cluster has not formed yet or the bucket request fails.
    pub fn live_copy(&self, blob: &BlobReference) -> Result<Option<KnownCopy>, ApiError> {
        let found = self.folder()?.live_copy(blob)?.map(|copy| self.note(blob, copy.key));
        if found.is_none() {
            lock(&self.known).remove(&blob.digest);
        }
        Ok(found)
    }

    /// Returns whether the file has been in the bucket long enough that this replica need not fetch it.
    ///
    /// # Errors
    ///
    /// Fails if the cluster has not formed yet or the bucket request fails.
    pub fn has_settled(&self, blob: &BlobReference) -> Result<bool, ApiError> {
        let before = now_ms().saturating_sub(self.grace.as_millis() as u64);
        let copy = self.folder()?.live_copy(blob)?.filter(|copy| copy.time_ms <= before);
        Ok(copy.map(|copy| self.note(blob, copy.key)).is_some())
    }

    /// Uploads a local file unless the bucket already has it.
    ///
    /// # Errors
    ///
    /// Fails if the local file cannot be read, the encryption key does not match the bucket's, or a bucket request
    /// fails.
    pub fn upload(&self, blob: &BlobReference, blobs: &BlobStore) -> Result<(), ApiError> {
        if self.live_copy(blob)?.is_none() {
            self.folder()?.check_key()?;
            let mut file = blobs.open_file(&blob.digest).map_err(io_error)?;
            self.note(blob, self.folder()?.put(blob, &mut file, now_ms())?);
        }
        Ok(())
    }

    /// Opens a file from any of its copies. Returns `None` if the store reports that there is none.
    ///
    /// # Errors
    ///
    /// Fails if the bucket cannot be listed, or if copies exist but none can be opened.
    pub fn open(&self, blob: BlobReference, range: Range<u64>) -> Result<Option<MediaReader>, ApiError> {
        let own = self.folder()?;
        let known = lock(&self.known).get(&blob.digest).cloned();
        // Skip the cached key for full reads: another replica may have replaced a corrupt copy, which would only fail
        // at the end.
        let known = known.filter(|_| range != (0..blob.size));
        match known.map(|copy| own.open(&copy.key, blob, range.clone())) {
            Some(Err(ApiError { code: Code::NotFound | Code::DigestMismatch, .. })) | None => {}
            Some(opened) => return opened.map(Some),
        }
        let mut copies = own.complete_copies(&blob)?;
        if copies.is_empty() {
            for other in own.others()? {
                copies.extend(other.complete_copies(&blob)?);
            }
        }
        let mut opened = Ok(None);
        for copy in copies {
            opened = own.open(&copy.key, blob, range.clone()).map(Some);
            if opened.is_ok() {
                break;
            }
        }
        opened
    }

    /// Downloads a file to the local disk. Returns `false` if it is not in the bucket.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read from the bucket or written to the local disk.
    pub fn download(&self, blob: BlobReference, blobs: &BlobStore) -> Result<bool, ApiError> {
        let Some(mut reader) = self.open(blob, 0..blob.size)? else { return Ok(false) };
        let writer = blobs.space().and_then(|space| space.for_file(blob.size)).and_then(|()| blobs.writer(blob.size));
        let mut writer = writer.map_err(io_error)?;
        while let Some(bytes) = Some(reader.next_bytes()?).filter(|bytes| !bytes.is_empty()) {
            writer.write(&bytes).map_err(io_error)?;
        }
        writer.finish().map(|_| true).map_err(io_error)
    }

    /// Downloads a file in the background, if the cache has space and no other download is running.
    pub fn cache(self: Arc<Self>, blob: BlobReference, blobs: BlobStore) {
        let take = |space: u64| space.checked_sub(blob.size);
        if let Ok(guard) = Arc::clone(&self.filling).try_lock_owned()
            && self.cache_space.try_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
        {
            drop(crate::tasks::blocking::on_own_thread(move || (self.download(blob, &blobs), guard).0));
        }
    }
}
