//! Media files in an object store.
//!
//! ```text
//! CLUSTER[-KEY]/ID/TIME-RANDOM                  a copy of a file, either plain or as encrypted chunks
//! CLUSTER[-KEY]/ID/TIME-RANDOM.tombstone-TIME   marks a copy that may be deleted at any time
//! ```
//!
//! Every upload has a unique name, and a tombstone is never revoked. Two ordering rules protect files that are still
//! referenced:
//!
//! 1. Before deleting a copy, a replica observes its tombstone, and then that no chosen row references the file.
//! 2. Before dropping its local file, a replica observes the chosen row, and then a copy without a tombstone.
//!
//! At least one of the two therefore sees the other, however long either is paused. A cluster writes only under the
//! prefix formed from its cluster ID and key ID, because with a different key every file would appear unused.

use std::io::{self, Read};
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use d3b::{ApiError, BlobReference, Code, Digest, Hasher};

use crate::cipher::{self, Cipher};
use crate::repository::verified_pieces;
use crate::store::{Bucket, ListedObject};

/// Plaintext size of an encrypted chunk. Part of the storage format.
const PIECE_BYTES: u64 = 256 << 10;
/// Maximum number of chunks fetched per request.
const PIECES_MAX: u64 = 8;
const TOMBSTONE: &str = ".tombstone-";

/// The media files of one cluster.
#[derive(Debug, Clone)]
pub struct MediaFolder {
    store: Arc<dyn Bucket>,
    cipher: Option<Arc<Cipher>>,
    name: String,
}

/// One uploaded copy of a file. Times are milliseconds since the Unix epoch, by the writing replica's clock.
#[derive(Debug, Clone, Default)]
pub struct MediaCopy {
    pub key: String,
    pub time_ms: u64,
    /// 0 if only tombstones remain.
    size: u64,
    /// Tombstone timestamps.
    pub tombstones: Vec<u64>,
}

impl MediaFolder {
    pub fn new(store: Arc<dyn Bucket>, cipher: Option<Arc<Cipher>>, cluster: &str) -> MediaFolder {
        let key = cipher.as_ref().map(|cipher| format!("-{}", &cipher.name(&Digest([0; 32])).to_string()[..16]));
        MediaFolder { store, cipher, name: format!("{cluster}{}", key.unwrap_or_default()) }
    }

    /// Returns the prefixes of other clusters. After `d3bd recover` assigns a new cluster ID, files remain under the
    /// old one.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be listed.
    pub fn others(&self) -> Result<Vec<MediaFolder>, ApiError> {
        let names = self.store.list("")?.folders.into_iter().filter(|name| *name != self.name);
        Ok(names.map(|name| MediaFolder { name, ..self.clone() }).collect())
    }

    /// Checks that the key has not changed. Omitting the key by mistake would expose all files to the store.
    ///
    /// # Errors
    ///
    /// Returns `precondition` if this cluster has files stored under a different key or without one, or an error from
    /// the store.
    pub fn check_key(&self) -> Result<(), ApiError> {
        let cluster = self.name.split('-').next();
        for other in self.others()?.iter().filter(|other| other.name.split('-').next() == cluster) {
            // Some servers still list empty prefixes.
            for id in other.ids()? {
                if !other.copies(&id)?.is_empty() {
                    let detail = format!(
                        "prefix {} contains files that this cluster stored with a different key_file",
                        other.name
                    );
                    return Err(ApiError::new(Code::Precondition, detail).with_hint(
                        "restore the previous media.key_file; see docs/guides/media-storage.md to change the key",
                    ));
                }
            }
        }
        Ok(())
    }

    /// Returns the ID under which a file is stored.
    pub fn id(&self, digest: &Digest) -> Digest {
        self.cipher.as_ref().map_or(*digest, |cipher| cipher.name(digest))
    }

    /// Lists the IDs of all files.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be listed.
    pub fn ids(&self) -> Result<Vec<Digest>, ApiError> {
        Ok(self.store.list(&self.name)?.folders.iter().filter_map(|name| name.parse().ok()).collect())
    }

    /// Lists all copies of a file, oldest first.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be listed.
    pub fn copies(&self, id: &Digest) -> Result<Vec<MediaCopy>, ApiError> {
        let folder = format!("{}/{id}", self.name);
        let mut copies = std::collections::BTreeMap::new();
        for ListedObject { name, size, .. } in self.store.list(&folder)?.objects {
            let (name, tombstone) = name.split_once(TOMBSTONE).map_or((&*name, None), |(of, at)| (of, Some(at)));
            let Some(Ok(time_ms)) = name.split_once('-').map(|(time, _)| time.parse()) else { continue };
            let key = format!("{folder}/{name}");
            let copy = copies.entry(key.clone()).or_insert(MediaCopy { key, time_ms, ..MediaCopy::default() });
            match tombstone {
                Some(time) => copy.tombstones.extend(time.parse::<u64>()),
                None => copy.size = size,
            }
        }
        Ok(copies.into_values().collect())
    }

    /// Lists the copies that have the expected size, those without a tombstone first. Some servers keep partial
    /// uploads.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be listed.
    pub fn complete_copies(&self, blob: &BlobReference) -> Result<Vec<MediaCopy>, ApiError> {
        let mut copies = self.copies(&self.id(&blob.digest))?;
        copies.retain(|copy| copy.size == self.stored_bytes(blob.size));
        copies.sort_by_key(|copy| copy.tombstones.len());
        Ok(copies)
    }

    /// Finds a complete copy that has no tombstone.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be listed.
    pub fn live_copy(&self, blob: &BlobReference) -> Result<Option<MediaCopy>, ApiError> {
        Ok(self.complete_copies(blob)?.into_iter().find(|copy| copy.tombstones.is_empty()))
    }

    /// Returns the stored size of the first `bytes` bytes of a file.
    fn stored_bytes(&self, bytes: u64) -> u64 {
        bytes + self.cipher.as_ref().map_or(0, |_| bytes.div_ceil(PIECE_BYTES) * cipher::SEAL_BYTES)
    }

    /// Uploads a new copy and returns its key.
    ///
    /// # Errors
    ///
    /// Fails if `content` is unreadable or does not match the digest, or if the upload fails.
    pub fn put(&self, blob: &BlobReference, content: &mut dyn Read, now_ms: u64) -> Result<String, ApiError> {
        let random = ring::rand::generate(&ring::rand::SystemRandom::new());
        let random =
            random.map_err(|_| ApiError::new(Code::Internal, "system random number generator failed"))?.expose();
        let key = format!("{}/{}/{now_ms:013}-{:016x}", self.name, self.id(&blob.digest), u64::from_be_bytes(random));
        let mut pieces = verified_pieces(blob, content, PIECE_BYTES).map(|piece| {
            let (number, piece) = piece?;
            match self.cipher.as_deref() {
                Some(cipher) => cipher::seal(Some(cipher), &format!("{key}/{number}"), piece),
                None => Ok(piece),
            }
        });
        self.store.put_pieces(&key, self.stored_bytes(blob.size), &mut pieces)?;
        Ok(key)
    }

    /// Marks a copy for deletion.
    ///
    /// # Errors
    ///
    /// Fails if the store fails.
    pub fn put_tombstone(&self, key: &str, now_ms: u64) -> Result<(), ApiError> {
        self.store.put(&format!("{key}{TOMBSTONE}{now_ms}"), Bytes::from_static(b"d3b"))
    }

    /// Deletes a copy and its tombstones. The caller must follow rule 1 in the module documentation.
    ///
    /// # Errors
    ///
    /// Fails if the store fails.
    ///
    /// # Panics
    ///
    /// Panics if the copy has no tombstone.
    pub fn delete(&self, copy: &MediaCopy) -> Result<(), ApiError> {
        assert!(!copy.tombstones.is_empty(), "cannot delete a copy without a tombstone: replicas rely on it");
        self.store.delete(&copy.key)?;
        copy.tombstones.iter().try_for_each(|time| self.store.delete(&format!("{}{TOMBSTONE}{time}", copy.key)))
    }

    /// Opens a byte range of a copy and prefetches the first chunks.
    ///
    /// # Errors
    ///
    /// Fails like [`MediaReader::next_bytes`].
    pub fn open(
        &self,
        key: &str,
        blob: BlobReference,
        remaining: std::ops::Range<u64>,
    ) -> Result<MediaReader, ApiError> {
        let hasher = (remaining == (0..blob.size)).then(Hasher::new);
        let folder = self.clone();
        let key = key.to_owned();
        let mut reader = MediaReader { folder, key, blob, remaining, hasher, ready: Bytes::new() };
        reader.ready = reader.next_bytes()?;
        Ok(reader)
    }
}

/// Reads a byte range of a file. When reading a whole file, the final bytes are returned only if the digest matches.
pub struct MediaReader {
    folder: MediaFolder,
    key: String,
    blob: BlobReference,
    /// The range not yet fetched from the store.
    remaining: std::ops::Range<u64>,
    hasher: Option<Hasher>,
    ready: Bytes,
}

impl MediaReader {
    /// Returns the next bytes, or an empty buffer at the end.
    ///
    /// # Errors
    ///
    /// Returns `digest-mismatch` if the copy is corrupt, or an error from the store.
    pub fn next_bytes(&mut self) -> Result<Bytes, ApiError> {
        if !self.ready.is_empty() || self.remaining.is_empty() {
            return Ok(std::mem::take(&mut self.ready));
        }
        let MediaReader { folder, key, blob, remaining, .. } = self;
        let corrupt = || ApiError::new(Code::DigestMismatch, format!("object {key} is corrupt"));
        let first = remaining.start / PIECE_BYTES;
        let start = first * PIECE_BYTES;
        let end = blob.size.min(remaining.end.div_ceil(PIECE_BYTES).min(first + PIECES_MAX) * PIECE_BYTES);
        let mut bytes = folder.store.get_range(key, folder.stored_bytes(start)..folder.stored_bytes(end))?;
        if let Some(cipher) = folder.cipher.as_deref() {
            let sealed = std::mem::take(&mut bytes);
            for (number, piece) in (first..).zip(sealed.chunks(folder.stored_bytes(PIECE_BYTES) as usize)) {
                let piece = cipher::open(Some(cipher), &format!("{key}/{number}"), piece.to_vec());
                bytes.append(&mut piece.map_err(|_| corrupt())?);
            }
        }
        self.hasher.iter_mut().for_each(|hasher| hasher.update(&bytes));
        let is_wrong = end == blob.size && self.hasher.clone().is_some_and(|hasher| hasher.finish() != blob.digest);
        if is_wrong || bytes.len() as u64 != end - start {
            return Err(corrupt());
        }
        let wanted = (remaining.start - start) as usize..(remaining.end.min(end) - start) as usize;
        remaining.start = end;
        Ok(Bytes::from(bytes).slice(wanted))
    }
}

impl Read for MediaReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.ready = self.next_bytes().map_err(|error| io::Error::other(error.detail))?;
        (&mut self.ready).reader().read(buffer)
    }
}
