//! Per-chunk checksums of blobs. A digest can only verify a whole blob, whereas these verify each chunk before it is
//! sent, including for range requests. They are computed along with the digest and cached in memory.

use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;
use std::sync::{Arc, Mutex};

use d3b::{BlobReference, Digest, Hasher, lock};
use d3b_engine::Pace;
use d3b_engine::checksum::VerifiedFile;
use tokio::sync::OwnedMutexGuard;
use xxhash_rust::xxh3::Xxh3Default;

/// Chunk size in bytes: large enough to amortize system calls, and small enough to stay in the CPU cache.
pub(super) const CHUNK_BYTES: usize = 256 << 10;

/// The size of the cache in bytes, which covers up to 256 GiB of blobs.
const CACHE_BYTES: usize = 8 << 20;
/// Approximate overhead of a cache entry, in bytes.
const ENTRY_BYTES: usize = 128;

/// The checksum of each chunk of a blob.
pub(super) type ChunkSums = Arc<[u64]>;

/// Computes a blob's digest and chunk checksums.
#[derive(Default, derive_more::Debug)]
pub(crate) struct ChunkHasher {
    hasher: Hasher,
    /// The checksums of the complete chunks.
    sums: Vec<u64>,
    #[debug(skip)]
    last_chunk: Xxh3Default,
}

impl ChunkHasher {
    /// Hashes a whole file, calling `pace` with the byte count after each chunk.
    pub(super) fn of(file: &File, pace: Pace<'_>) -> io::Result<ChunkHasher> {
        let mut hasher = ChunkHasher::default();
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        while file.take(CHUNK_BYTES as u64).read_to_end(&mut chunk)? > 0 {
            hasher.update(&chunk);
            pace(chunk.len() as u64)?;
            chunk.clear();
        }
        Ok(hasher)
    }

    /// Like [`ChunkHasher::of`], for a closed database copy. Verifies each page, so that corrupt data never gets a valid
    /// digest.
    pub(crate) fn of_database(path: &Path, pace: Pace<'_>) -> io::Result<ChunkHasher> {
        let mut hasher = ChunkHasher::default();
        VerifiedFile::open(path)?.read_all(&mut |bytes| {
            hasher.update(bytes);
            pace(bytes.len() as u64)
        })?;
        Ok(hasher)
    }

    pub(super) fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let (part, rest) = bytes.split_at(bytes.len().min(CHUNK_BYTES - self.offset_in_chunk()));
            self.hasher.update(part);
            self.last_chunk.update(part);
            if self.offset_in_chunk() == 0 {
                self.sums.push(std::mem::take(&mut self.last_chunk).digest());
            }
            bytes = rest;
        }
    }

    fn offset_in_chunk(&self) -> usize {
        (self.length() % CHUNK_BYTES as u64) as usize
    }

    fn sums(&self) -> ChunkSums {
        let last = (self.offset_in_chunk() > 0).then(|| self.last_chunk.digest());
        self.sums.iter().copied().chain(last).collect()
    }

    pub(super) fn length(&self) -> u64 {
        self.hasher.length()
    }

    pub(crate) fn reference(&self) -> BlobReference {
        BlobReference { digest: self.hasher.clone().finish(), size: self.length() }
    }
}

/// Chunk checksums of recently verified blobs. They are determined by the digest, so they never become stale.
#[derive(Debug, Default)]
pub(super) struct ChunkCache {
    state: Mutex<CacheState>,
    hashing: [Arc<tokio::sync::Mutex<()>>; 32],
}

#[derive(Debug, Default)]
struct CacheState {
    sums: HashMap<Digest, ChunkSums>,
    oldest_first: VecDeque<Digest>,
    bytes: usize,
}

fn entry_bytes(sums: &[u64]) -> usize {
    ENTRY_BYTES + size_of_val(sums)
}

impl ChunkCache {
    pub(super) fn get(&self, digest: &Digest) -> Option<ChunkSums> {
        lock(&self.state).sums.get(digest).cloned()
    }

    /// Caches and returns the checksums, or returns `None` if the digest does not match.
    pub(super) fn verify(&self, digest: &Digest, hashed: &ChunkHasher) -> Option<ChunkSums> {
        (hashed.reference().digest == *digest).then(|| self.insert(hashed))
    }

    pub(super) fn insert(&self, hashed: &ChunkHasher) -> ChunkSums {
        let digest = hashed.reference().digest;
        let sums = hashed.sums();
        let mut state = lock(&self.state);
        if state.sums.insert(digest, Arc::clone(&sums)).is_none() {
            state.oldest_first.push_back(digest);
            state.bytes += entry_bytes(&sums);
        }
        while state.bytes > CACHE_BYTES
            && let Some(oldest) = state.oldest_first.pop_front()
        {
            state.bytes -= state.sums.remove(&oldest).map_or(0, |sums| entry_bytes(&sums));
        }
        debug_assert_eq!(state.sums.len(), state.oldest_first.len(), "every cached blob can be evicted");
        sums
    }

    /// Returns a lock to hold while hashing a blob, so that concurrent requests hash it only once.
    pub(super) async fn lock_for_hashing(&self, digest: &Digest) -> OwnedMutexGuard<()> {
        Arc::clone(&self.hashing[usize::from(digest.0[0]) % self.hashing.len()]).lock_owned().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_do_not_depend_on_the_size_of_writes() {
        for length in [0, 1, CHUNK_BYTES, 2 * CHUNK_BYTES + 1] {
            let bytes: Vec<u8> = (0..251).cycle().take(length).collect();
            let expected: ChunkSums = bytes.chunks(CHUNK_BYTES).map(xxhash_rust::xxh3::xxh3_64).collect();
            for size in [1000, CHUNK_BYTES, 3 * CHUNK_BYTES] {
                let mut hasher = ChunkHasher::default();
                bytes.chunks(size).for_each(|part| hasher.update(part));
                assert_eq!(hasher.sums(), expected, "{length} bytes in writes of {size}");
            }
        }
    }

    #[test]
    fn memory_is_bounded() {
        let cache = ChunkCache::default();
        let digest = |n: usize| Digest::of(&n.to_le_bytes());
        let fitting = CACHE_BYTES / entry_bytes(&[0]);
        for n in 0..fitting + 10 {
            let mut hasher = ChunkHasher::default();
            hasher.update(&n.to_le_bytes());
            cache.verify(&digest(n), &hasher).unwrap();
        }
        assert!(cache.get(&digest(9)).is_none() && cache.get(&digest(10)).is_some());
    }
}
