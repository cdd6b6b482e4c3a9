//! Checksums of the pieces of blobs. A digest can only verify a whole blob; these verify every piece before it is sent, also for a
//! range. They are computed together with the digest, and cached in memory.

use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::io::{self, Read as _};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use d3b::{Digest, Hasher};
use tokio::sync::OwnedMutexGuard;
use xxhash_rust::xxh3::xxh3_64;

/// How many bytes are read and verified at once: enough to make the cost of system calls small, and few enough to stay in the CPU's
/// caches.
pub(super) const PIECE: usize = 256 << 10;

/// The size of the cache in bytes, which covers up to 256 GiB of blobs.
const CACHE_BYTES: usize = 8 << 20;
/// About how many bytes a cache entry takes in addition to its checksums.
const ENTRY_BYTES: usize = 128;

/// The checksum of each piece of a blob.
pub(super) type PieceSums = Arc<[u64]>;

/// Computes the digest and the piece checksums of a blob.
#[derive(Debug, Default)]
pub(super) struct PieceHasher {
    hasher: Hasher,
    sums: Vec<u64>,
}

impl PieceHasher {
    /// Hashes a whole file. `pace` is called with the number of bytes after each piece.
    pub(super) fn of(file: &File, pace: &mut dyn FnMut(u64) -> io::Result<()>) -> io::Result<PieceHasher> {
        let mut hasher = PieceHasher::default();
        let mut piece = Vec::with_capacity(PIECE);
        while file.take(PIECE as u64).read_to_end(&mut piece)? > 0 {
            hasher.update(&piece);
            pace(piece.len() as u64)?;
            piece.clear();
        }
        Ok(hasher)
    }

    /// Only the last piece may be shorter than [`PIECE`].
    pub(super) fn update(&mut self, piece: &[u8]) {
        self.hasher.update(piece);
        self.sums.push(xxh3_64(piece));
    }

    pub(super) fn length(&self) -> u64 {
        self.hasher.length()
    }
}

/// The piece checksums of recently verified blobs. They follow from the digest, so they never become stale.
#[derive(Debug, Default)]
pub(super) struct PieceCache {
    state: Mutex<CacheState>,
    hashing: [Arc<tokio::sync::Mutex<()>>; 32],
}

#[derive(Debug, Default)]
struct CacheState {
    sums: HashMap<Digest, PieceSums>,
    oldest_first: VecDeque<Digest>,
    bytes: usize,
}

fn entry_bytes(sums: &[u64]) -> usize {
    ENTRY_BYTES + size_of_val(sums)
}

impl PieceCache {
    fn lock(&self) -> MutexGuard<'_, CacheState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn get(&self, digest: &Digest) -> Option<PieceSums> {
        self.lock().sums.get(digest).cloned()
    }

    /// Caches and returns the checksums; `None` if the hashed bytes have another digest.
    pub(super) fn verify(&self, digest: &Digest, hashed: PieceHasher) -> Option<PieceSums> {
        if hashed.hasher.finish() != *digest {
            return None;
        }
        let sums = PieceSums::from(hashed.sums);
        let mut state = self.lock();
        if state.sums.insert(*digest, Arc::clone(&sums)).is_none() {
            state.oldest_first.push_back(*digest);
            state.bytes += entry_bytes(&sums);
        }
        while state.bytes > CACHE_BYTES
            && let Some(oldest) = state.oldest_first.pop_front()
        {
            state.bytes -= state.sums.remove(&oldest).map_or(0, |sums| entry_bytes(&sums));
        }
        Some(sums)
    }

    /// Held while a blob is hashed for a request, so that concurrent requests hash it once.
    pub(super) async fn lock_for_hashing(&self, digest: &Digest) -> OwnedMutexGuard<()> {
        Arc::clone(&self.hashing[usize::from(digest.0[0]) % self.hashing.len()]).lock_owned().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_bounded() {
        let cache = PieceCache::default();
        let digest = |n: usize| Digest::of(&n.to_le_bytes());
        let fitting = CACHE_BYTES / entry_bytes(&[0]);
        for n in 0..fitting + 10 {
            let mut hasher = PieceHasher::default();
            hasher.update(&n.to_le_bytes());
            cache.verify(&digest(n), hasher).unwrap();
        }
        assert!(cache.get(&digest(9)).is_none() && cache.get(&digest(10)).is_some());
    }
}
