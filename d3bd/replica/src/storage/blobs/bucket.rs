//! The bucket that has the large media files, as one replica knows it. [`d3b_backup::media`] has the objects and their rules.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::time::{Duration, Instant, SystemTime};

use d3b::time::now_ms;
use d3b::{ApiError, BlobReference, ClusterId, Code, Digest};
use d3b_backup::media::{MediaFolder, MediaReader};
use tokio::sync::watch;

use super::BlobStore;
use crate::error::io_error;
use crate::settings::MediaSettings;

/// Methods that return a [`ApiError`] wait for the store.
#[derive(Debug)]
pub(crate) struct MediaBucket {
    pub settings: MediaSettings,
    /// The grace period of blobs. After this time a store is also trusted to have an object on its disks.
    pub grace: Duration,
    cluster: watch::Receiver<Option<ClusterId>>,
    known: Mutex<HashMap<Digest, KnownCopy>>,
    /// Gets the result of the next sweep that begins.
    census: Mutex<Option<mpsc::Sender<Census>>>,
    /// How many bytes reads may still add to the cache.
    pub cache_room: AtomicU64,
    /// Held while a file is on its way into the cache.
    filling: Arc<tokio::sync::Mutex<()>>,
    /// How many large files the bucket lacked at the end of the last round.
    pub absent: AtomicU64,
    /// Why the last round has failed.
    problem: Mutex<Option<String>>,
}

/// A copy that was seen in the bucket. No file is deleted on this knowledge alone.
#[derive(Debug, Clone)]
pub(crate) struct KnownCopy {
    pub key: String,
    /// When this process first saw it.
    pub seen: Instant,
    /// When a client last read the file here.
    pub used: Option<SystemTime>,
}

/// What a sweep has found.
#[derive(Debug)]
pub(crate) struct Census {
    /// The large files that rows name, with their sizes.
    pub large: HashMap<Digest, u64>,
    /// The files of entries that a replica or a backup still needs.
    pub of_entries: HashSet<Digest>,
    /// All files in use; `None` if a database could not be read.
    pub referenced: Option<HashSet<Digest>>,
}

impl MediaBucket {
    pub fn new(settings: MediaSettings, grace: Duration, cluster: watch::Receiver<Option<ClusterId>>) -> MediaBucket {
        let (known, census, cache_room, filling, absent, problem) = Default::default();
        MediaBucket { settings, grace, cluster, known, census, cache_room, filling, absent, problem }
    }

    /// Whether a media file belongs into the bucket.
    pub fn takes(&self, blob: &BlobReference) -> bool {
        blob.size >= self.settings.size_min
    }

    pub fn known(&self) -> MutexGuard<'_, HashMap<Digest, KnownCopy>> {
        self.known.lock().expect("no panic while held")
    }

    pub fn problem(&self) -> MutexGuard<'_, Option<String>> {
        self.problem.lock().expect("no panic while held")
    }

    pub fn census(&self) -> MutexGuard<'_, Option<mpsc::Sender<Census>>> {
        self.census.lock().expect("no panic while held")
    }

    pub fn folder(&self) -> Result<MediaFolder, ApiError> {
        let cluster = self.cluster.borrow().ok_or_else(|| ApiError::new(Code::NotReady, "there is no cluster yet"))?;
        Ok(MediaFolder::new(self.settings.store.clone(), self.settings.cipher.clone(), &cluster.to_string()))
    }

    fn note(&self, blob: &BlobReference, key: String) -> KnownCopy {
        let mut known = self.known();
        let same = known.remove(&blob.digest).filter(|copy| copy.key == key);
        known.entry(blob.digest).or_insert(same.unwrap_or(KnownCopy { key, seen: Instant::now(), used: None })).clone()
    }

    /// Asks the store for a whole copy without a tombstone.
    pub fn lasting(&self, blob: &BlobReference) -> Result<Option<KnownCopy>, ApiError> {
        let found = self.folder()?.lasting(blob)?.map(|copy| self.note(blob, copy.key));
        if found.is_none() {
            self.known().remove(&blob.digest);
        }
        Ok(found)
    }

    /// Whether the bucket has had a file for so long that this replica need not fetch it.
    pub fn has_settled(&self, blob: &BlobReference) -> Result<bool, ApiError> {
        let before = now_ms().saturating_sub(self.grace.as_millis() as u64);
        let copy = self.folder()?.lasting(blob)?.filter(|copy| copy.time_ms <= before);
        Ok(copy.map(|copy| self.note(blob, copy.key)).is_some())
    }

    /// Makes sure that the bucket has a file of this disk.
    pub fn upload(&self, blob: &BlobReference, blobs: &BlobStore) -> Result<(), ApiError> {
        if self.lasting(blob)?.is_none() {
            self.folder()?.check_key()?;
            let mut file = blobs.open_file(&blob.digest).map_err(io_error)?;
            self.note(blob, self.folder()?.put(blob, &mut file, now_ms())?);
        }
        Ok(())
    }

    /// Begins to read a file from any copy; `None` if the store answers that it has none.
    pub fn open(&self, blob: BlobReference, range: Range<u64>) -> Result<Option<MediaReader>, ApiError> {
        let own = self.folder()?;
        let known = self.known().get(&blob.digest).cloned();
        // Another replica may have replaced a damaged copy, which would only fail at its end.
        let known = known.filter(|_| range != (0..blob.size));
        match known.map(|copy| own.open(&copy.key, blob, range.clone())) {
            Some(Err(ApiError { code: Code::NotFound | Code::DigestMismatch, .. })) | None => {}
            Some(opened) => return opened.map(Some),
        }
        let mut copies = own.whole(&blob)?;
        if copies.is_empty() {
            for other in own.others()? {
                copies.extend(other.whole(&blob)?);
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

    /// Copies a file to this disk. Returns false if the bucket does not have it.
    pub fn download(&self, blob: BlobReference, blobs: &BlobStore) -> Result<bool, ApiError> {
        let Some(mut reader) = self.open(blob, 0..blob.size)? else { return Ok(false) };
        let writer = blobs.room().and_then(|room| room.for_file(blob.size)).and_then(|()| blobs.writer(blob.size));
        let mut writer = writer.map_err(io_error)?;
        while let Some(bytes) = Some(reader.next_bytes()?).filter(|bytes| !bytes.is_empty()) {
            writer.write(&bytes).map_err(io_error)?;
        }
        writer.finish().map(|_| true).map_err(io_error)
    }

    /// Copies a file to this disk in the background, if the cache has room and no other file is on its way.
    pub fn cache(self: Arc<Self>, blob: BlobReference, blobs: BlobStore) {
        let take = |room: u64| room.checked_sub(blob.size);
        if let Ok(place) = Arc::clone(&self.filling).try_lock_owned()
            && self.cache_room.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
        {
            drop(crate::tasks::blocking::on_own_thread(move || (self.download(blob, &blobs), place).0));
        }
    }
}
