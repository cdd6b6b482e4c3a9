//! Media files in a store.
//!
//! ```text
//! CLUSTER[-KEY]/ID/TIME-RANDOM                  a copy of a file: its bytes, or sealed pieces of them
//! CLUSTER[-KEY]/ID/TIME-RANDOM.tombstone-TIME   this copy may be deleted at any moment
//! ```
//!
//! Each upload has a name of its own, and a tombstone is never taken back. Two rules keep every file that a row needs:
//!
//! 1. To delete a copy, a replica first sees its tombstone, and then that no chosen row names the file.
//! 2. To give up its own file, a replica first sees the chosen row, and then a copy without a tombstone.
//!
//! So one of the two sees the other, however long either is paused. A cluster only writes to the folder with its id and the id of
//! its key: with another key, every file would look unused.

use std::io::{self, Read};
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use d3b::{ApiError, BlobReference, Code, Digest, Hasher};

use crate::cipher::{self, Cipher};
use crate::store::Bucket;

/// How many bytes of a file are sealed together. This is a part of the format.
const PIECE_BYTES: u64 = 256 << 10;
/// How many pieces one request reads.
const PIECES_MAX: u64 = 8;
const TOMBSTONE: &str = ".tombstone-";

/// The media files of one cluster.
#[derive(Debug, Clone)]
pub struct MediaFolder {
    store: Arc<dyn Bucket>,
    cipher: Option<Arc<Cipher>>,
    name: String,
}

/// One upload of a file. Times are milliseconds since 1970, by the clock of the replica that wrote the object.
#[derive(Debug, Clone, Default)]
pub struct MediaCopy {
    pub key: String,
    pub time_ms: u64,
    /// 0 if only tombstones are left.
    size: u64,
    /// The times of its tombstones.
    pub tombstones: Vec<u64>,
}

impl MediaFolder {
    pub fn new(store: Arc<dyn Bucket>, cipher: Option<Arc<Cipher>>, cluster: &str) -> MediaFolder {
        let key = cipher.as_ref().map(|cipher| format!("-{}", &cipher.name(&Digest([0; 32])).to_string()[..16]));
        MediaFolder { store, cipher, name: format!("{cluster}{}", key.unwrap_or_default()) }
    }

    /// The folders of other clusters. `d3bd recover` gives a cluster a new id, and its files are still under the old one.
    pub fn others(&self) -> Result<Vec<MediaFolder>, ApiError> {
        let names = self.store.list("")?.folders.into_iter().filter(|name| *name != self.name);
        Ok(names.map(|name| MediaFolder { name, ..self.clone() }).collect())
    }

    /// Fails if this cluster has stored files with another key, or with none. A forgotten key would show all files to the store.
    pub fn check_key(&self) -> Result<(), ApiError> {
        let cluster = self.name.split('-').next();
        for other in self.others()?.iter().filter(|other| other.name.split('-').next() == cluster) {
            // Some servers still list a folder that is empty.
            for id in other.ids()? {
                if !other.copies(&id)?.is_empty() {
                    let detail = format!("the folder {} has files of this cluster with another key_file", other.name);
                    return Err(ApiError::new(Code::Precondition, detail)
                        .with_hint("set media.key_file as before; docs/media.md says how to change it"));
                }
            }
        }
        Ok(())
    }

    /// What names a file in the store.
    pub fn id(&self, digest: &Digest) -> Digest {
        self.cipher.as_ref().map_or(*digest, |cipher| cipher.name(digest))
    }

    /// The ids of all files.
    pub fn ids(&self) -> Result<Vec<Digest>, ApiError> {
        Ok(self.store.list(&self.name)?.folders.iter().filter_map(|name| name.parse().ok()).collect())
    }

    /// All copies with an id, the oldest first.
    pub fn copies(&self, id: &Digest) -> Result<Vec<MediaCopy>, ApiError> {
        let folder = format!("{}/{id}", self.name);
        let mut copies = std::collections::BTreeMap::new();
        for (name, size) in self.store.list(&folder)?.objects {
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

    /// The copies of a file that have its size, first those without a tombstone. Some servers keep half of an upload.
    pub fn whole(&self, blob: &BlobReference) -> Result<Vec<MediaCopy>, ApiError> {
        let mut copies = self.copies(&self.id(&blob.digest))?;
        copies.retain(|copy| copy.size == self.stored_bytes(blob.size));
        copies.sort_by_key(|copy| copy.tombstones.len());
        Ok(copies)
    }

    /// A whole copy without a tombstone.
    pub fn lasting(&self, blob: &BlobReference) -> Result<Option<MediaCopy>, ApiError> {
        Ok(self.whole(blob)?.into_iter().find(|copy| copy.tombstones.is_empty()))
    }

    /// How many bytes of an object hold the first bytes of its file.
    fn stored_bytes(&self, bytes: u64) -> u64 {
        bytes + self.cipher.as_ref().map_or(0, |_| bytes.div_ceil(PIECE_BYTES) * cipher::SEAL_BYTES)
    }

    /// Makes a new copy, unless the content has another digest. Returns its key.
    pub fn put(&self, blob: &BlobReference, content: &mut dyn Read, now_ms: u64) -> Result<String, ApiError> {
        let random = ring::rand::generate(&ring::rand::SystemRandom::new());
        let random = random.map_err(|_| ApiError::new(Code::Internal, "the system gives no random bytes"))?.expose();
        let key = format!("{}/{}/{now_ms:013}-{:016x}", self.name, self.id(&blob.digest), u64::from_be_bytes(random));
        let mut hasher = Hasher::new();
        let mut pieces = (0..blob.size.div_ceil(PIECE_BYTES)).map(|number| {
            let unread = |cause: String| ApiError::new(Code::Internal, format!("the file {}: {cause}", blob.digest));
            let mut piece = vec![0; PIECE_BYTES.min(blob.size - hasher.length()) as usize];
            content.read_exact(&mut piece).map_err(|error| unread(error.to_string()))?;
            hasher.update(&piece);
            if hasher.length() == blob.size && hasher.clone().finish() != blob.digest {
                return Err(unread("it is damaged on this disk".to_owned()));
            }
            match self.cipher.as_deref() {
                Some(cipher) => cipher::seal(Some(cipher), &format!("{key}/{number}"), piece),
                None => Ok(piece),
            }
        });
        self.store.put_pieces(&key, self.stored_bytes(blob.size), &mut pieces)?;
        Ok(key)
    }

    pub fn put_tombstone(&self, key: &str, now_ms: u64) -> Result<(), ApiError> {
        self.store.put(&format!("{key}{TOMBSTONE}{now_ms}"), Bytes::from_static(b"d3b"))
    }

    /// Deletes a copy, by the first rule.
    pub fn delete(&self, copy: &MediaCopy) -> Result<(), ApiError> {
        assert!(!copy.tombstones.is_empty(), "replicas rely on a copy without a tombstone");
        self.store.delete(&copy.key)?;
        copy.tombstones.iter().try_for_each(|time| self.store.delete(&format!("{}{TOMBSTONE}{time}", copy.key)))
    }

    /// Begins to read a range of a file from a copy, and has its first bytes.
    pub fn open(&self, key: &str, blob: BlobReference, left: std::ops::Range<u64>) -> Result<MediaReader, ApiError> {
        let hasher = (left == (0..blob.size)).then(Hasher::new);
        let folder = self.clone();
        let key = key.to_owned();
        let mut reader = MediaReader { folder, key, blob, left, hasher, ready: Bytes::new() };
        reader.ready = reader.next_bytes()?;
        Ok(reader)
    }
}

/// Reads a range of a file. The last bytes of a whole file only come if its digest is right.
pub struct MediaReader {
    folder: MediaFolder,
    key: String,
    blob: BlobReference,
    /// What the store has yet to send.
    left: std::ops::Range<u64>,
    hasher: Option<Hasher>,
    ready: Bytes,
}

impl MediaReader {
    /// Returns no bytes at the end.
    ///
    /// # Errors
    /// `digest-mismatch` if the copy is damaged, or an error of the store.
    pub fn next_bytes(&mut self) -> Result<Bytes, ApiError> {
        if !self.ready.is_empty() || self.left.is_empty() {
            return Ok(std::mem::take(&mut self.ready));
        }
        let MediaReader { folder, key, blob, left, .. } = self;
        let corrupt = || ApiError::new(Code::DigestMismatch, format!("the object {key} is damaged"));
        let first = left.start / PIECE_BYTES;
        let start = first * PIECE_BYTES;
        let end = blob.size.min(left.end.div_ceil(PIECE_BYTES).min(first + PIECES_MAX) * PIECE_BYTES);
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
        let wanted = (left.start - start) as usize..(left.end.min(end) - start) as usize;
        left.start = end;
        Ok(Bytes::from(bytes).slice(wanted))
    }
}

impl Read for MediaReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.ready = self.next_bytes().map_err(|problem| io::Error::other(problem.detail))?;
        (&mut self.ready).reader().read(buffer)
    }
}
