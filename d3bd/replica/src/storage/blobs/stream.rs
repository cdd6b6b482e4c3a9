//! Streams blobs to sockets. Data in the page cache is read directly on the async thread. Anything else is read on
//! blocking threads, one chunk ahead of the socket.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use bytes::Bytes;
use d3b::BlobReference;
use futures_util::{Stream, StreamExt as _, stream};
use xxhash_rust::xxh3::xxh3_64;

use super::BlobStore;
use super::buffers::Buffers;
use super::checksums::{CHUNK_BYTES, ChunkHasher, ChunkSums};
use crate::tasks::blocking::{AsyncFile, BlockingTask, async_file, blocking};

/// The task yields after this many consecutive chunks from the page cache.
const YIELD_INTERVAL: u64 = 4;
/// A full read of a larger blob is hashed while it is sent, because hashing first could make the client time out.
const HASHED_FIRST_BYTES_MAX: u64 = if cfg!(test) { 1 << 20 } else { 256 << 20 };

/// Streams `length` bytes of a blob, starting at `offset`. Verifies each chunk before it is sent.
///
/// Memory use is a few 256 KiB chunks, regardless of length. A blocking thread is used only during a read, never while
/// waiting for the socket, so slow clients cannot exhaust the thread pool.
///
/// If the chunk checksums are not cached, the blob is hashed first. A full read above [`HASHED_FIRST_BYTES_MAX`] is
/// instead hashed on the fly, and its last chunk is sent only if the digest matches. A corrupt blob ends the stream
/// with an error and is set aside, so that it is refetched from a peer.
///
/// # Errors
///
/// Returns `InvalidData` if corruption is detected before the first byte is sent, or any I/O error.
pub async fn blob_stream(
    store: &BlobStore,
    file: File,
    blob: BlobReference,
    offset: u64,
    length: u64,
) -> io::Result<impl Stream<Item = io::Result<Bytes>> + Send + use<>> {
    let file = Arc::new(async_file(file, blob.size));
    let method = match cached_sums(store, blob) {
        Some(sums) => Method::Chunks(sums),
        None if length == blob.size && length > HASHED_FIRST_BYTES_MAX => Method::Digest(Box::default()),
        None => Method::Chunks(hash_first(store, &file, blob).await?),
    };
    let range = offset..offset.saturating_add(length);
    let reader = BlobReader { store: store.clone(), file, blob, method, range, buffers: Buffers::default() };
    let (first, rest) = Reading::Cached(reader).next().await?.unzip();
    let rest = stream::try_unfold(rest.unwrap_or(Reading::Done), Reading::next);
    Ok(stream::iter(first.map(Ok)).chain(rest))
}

/// The size may be that of a truncated file. If whole chunks are missing, only its digest reveals that.
fn cached_sums(store: &BlobStore, blob: BlobReference) -> Option<ChunkSums> {
    store.chunks().get(&blob.digest).filter(|sums| sums.len() as u64 == blob.size.div_ceil(CHUNK_BYTES as u64))
}

async fn hash_first(store: &BlobStore, file: &Arc<AsyncFile<File>>, blob: BlobReference) -> io::Result<ChunkSums> {
    let guard = store.chunks().lock_for_hashing(&blob.digest).await;
    if let Some(sums) = cached_sums(store, blob) {
        return Ok(sums);
    }
    let store = store.clone();
    let file = Arc::clone(file);
    // This runs to completion even if the client disconnects, so that a retry finds the cached result.
    let hash = move || {
        let _guard = guard;
        let hashed = ChunkHasher::of(&file, &mut |_| Ok(()))?;
        store.chunks().verify(&blob.digest, &hashed).ok_or_else(|| corrupt(&store, blob))
    };
    blocking(hash).await?
}

fn corrupt(store: &BlobStore, blob: BlobReference) -> io::Error {
    store.set_aside(&blob.digest);
    io::Error::new(io::ErrorKind::InvalidData, format!("blob {} is corrupt", blob.digest))
}

/// The state of a stream.
enum Reading {
    /// Every chunk so far was in the page cache.
    Cached(BlobReader),
    /// A blocking thread is reading the next chunk.
    Ahead(BlockingTask<io::Result<(Bytes, BlobReader)>>),
    Done,
}

impl Reading {
    fn ahead(mut reader: BlobReader) -> Reading {
        if reader.range.is_empty() {
            return Reading::Done;
        }
        Reading::Ahead(blocking(move || Ok((reader.read()?, reader))))
    }

    async fn next(mut self) -> io::Result<Option<(Bytes, Reading)>> {
        if let Reading::Cached(mut reader) = self {
            if reader.chunk_index() % YIELD_INTERVAL == YIELD_INTERVAL - 1 {
                tokio::task::yield_now().await;
            }
            self = match reader.read_cached() {
                Some(chunk) => return Ok(Some((chunk?, Reading::Cached(reader)))),
                None => Reading::ahead(reader),
            };
        }
        let Reading::Ahead(task) = self else { return Ok(None) };
        let (chunk, reader) = task.await??;
        Ok(Some((chunk, Reading::ahead(reader))))
    }
}

/// Reads and verifies whole chunks, even if only part of one is sent.
struct BlobReader {
    store: BlobStore,
    file: Arc<AsyncFile<File>>,
    blob: BlobReference,
    method: Method,
    /// The bytes that remain to be sent.
    range: Range<u64>,
    buffers: Buffers,
}

enum Method {
    Chunks(ChunkSums),
    Digest(Box<ChunkHasher>),
}

impl BlobReader {
    fn chunk_index(&self) -> u64 {
        self.range.start / CHUNK_BYTES as u64
    }

    /// Returns the offset and length of the next chunk.
    fn next_chunk(&self) -> (u64, usize) {
        debug_assert!(!self.range.is_empty(), "nothing is read after the end of the range");
        let start = self.chunk_index() * CHUNK_BYTES as u64;
        (start, (self.blob.size.max(self.range.end) - start).min(CHUNK_BYTES as u64) as usize)
    }

    /// Reads the next chunk if there is one, and that needs neither the disk nor SHA-256.
    fn read_cached(&mut self) -> Option<io::Result<Bytes>> {
        if self.range.is_empty() || matches!(self.method, Method::Digest(_)) {
            return None;
        }
        let (start, length) = self.next_chunk();
        // On an error or EOF, fall back to the blocking read, which reports it.
        let chunk = self.buffers.fill(length, |buffer| read_cached(&self.file, buffer, start)).ok()?;
        Some(self.verify(start, &chunk))
    }

    /// Reads the next chunk. Blocks.
    fn read(&mut self) -> io::Result<Bytes> {
        let (start, length) = self.next_chunk();
        match self.buffers.fill(length, |buffer| self.file.read_exact_at(buffer, start)) {
            Ok(chunk) => self.verify(start, &chunk),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(corrupt(&self.store, self.blob)),
            Err(error) => Err(error),
        }
    }

    /// Verifies the chunk at offset `start`, and advances past it. Returns the part that is in the range.
    fn verify(&mut self, start: u64, chunk: &Bytes) -> io::Result<Bytes> {
        debug_assert!(start.is_multiple_of(CHUNK_BYTES as u64), "blobs are verified in whole chunks");
        let index = self.chunk_index() as usize;
        let is_intact = match &mut self.method {
            Method::Chunks(sums) => sums.get(index) == Some(&xxh3_64(chunk)),
            Method::Digest(hasher) => {
                debug_assert_eq!(hasher.length(), start, "a digest covers the chunks in order");
                hasher.update(chunk);
                hasher.length() < self.blob.size || self.store.chunks().verify(&self.blob.digest, hasher).is_some()
            }
        };
        if !is_intact {
            return Err(corrupt(&self.store, self.blob));
        }
        let end = self.range.end.min(start + chunk.len() as u64);
        let from = std::mem::replace(&mut self.range.start, end);
        debug_assert!(from < end, "every chunk advances the stream");
        Ok(chunk.slice((from - start) as usize..(end - start) as usize))
    }
}

/// Fills `buffer` from the page cache only, without waiting for the disk.
#[cfg(target_os = "linux")]
fn read_cached(file: &File, buffer: &mut [u8], at: u64) -> io::Result<()> {
    let read = rustix::io::preadv2(file, &mut [io::IoSliceMut::new(buffer)], at, rustix::io::ReadWriteFlags::NOWAIT)?;
    if read == buffer.len() { Ok(()) } else { Err(io::ErrorKind::WouldBlock.into()) }
}

#[cfg(not(target_os = "linux"))]
fn read_cached(_: &File, _: &mut [u8], _: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {

    use super::*;

    async fn collect(bytes: &[u8], offset: u64, length: u64) -> io::Result<Vec<u8>> {
        let (_directory, store, blob) = stored(bytes);
        let file = store.open_file(&blob.digest)?;
        let mut stream = std::pin::pin!(blob_stream(&store, file, blob, offset, length).await?);
        let mut collected = Vec::new();
        while let Some(chunk) = stream.next().await {
            let chunk = chunk?;
            assert!(chunk.len() <= CHUNK_BYTES);
            collected.extend_from_slice(&chunk);
        }
        Ok(collected)
    }

    #[tokio::test]
    async fn streams_file_ranges() {
        let bytes: Vec<u8> = (0..700_000_u32).map(|n| n.to_le_bytes()[0]).collect();
        assert_eq!(collect(&bytes, 0, 700_000).await.unwrap(), bytes);
        assert_eq!(collect(&bytes, 300_000, 262_144).await.unwrap(), &bytes[300_000..562_144]);
        assert!(collect(&bytes, 5, 0).await.unwrap().is_empty());
    }

    #[tokio::test]
    async fn fails_on_truncated_file() {
        let error = collect(b"abc", 0, 10).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }

    #[tokio::test]
    async fn detects_truncation_between_chunks() {
        let (_directory, store, blob) = stored(&vec![7; 2 * CHUNK_BYTES]);
        read(&store, blob, 0, 1).await.unwrap();
        std::fs::write(store.path(&blob.digest).unwrap(), vec![7; CHUNK_BYTES]).unwrap();
        let truncated = BlobReference { size: CHUNK_BYTES as u64, ..blob };
        assert_eq!(read(&store, truncated, 0, truncated.size).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert!(!store.contains(&blob.digest));
    }

    /// Reopens the store, so that no checksums are cached.
    fn stored(bytes: &[u8]) -> (tempfile::TempDir, BlobStore, BlobReference) {
        let directory = tempfile::tempdir().unwrap();
        let store = BlobStore::open(directory.path()).unwrap();
        let (blob, _) = store.put(bytes).unwrap();
        let store = BlobStore::open(directory.path()).unwrap();
        (directory, store, blob)
    }

    async fn read(store: &BlobStore, blob: BlobReference, offset: u64, length: u64) -> io::Result<Vec<u8>> {
        let file = store.open_file(&blob.digest)?;
        let mut stream = std::pin::pin!(blob_stream(store, file, blob, offset, length).await?);
        let mut collected = Vec::new();
        while let Some(chunk) = stream.next().await {
            collected.extend_from_slice(&chunk?);
        }
        Ok(collected)
    }

    #[tokio::test]
    async fn never_sends_bytes_of_corrupt_chunk() {
        let bytes: Vec<u8> = (0..600_000_u32).map(|n| n.to_le_bytes()[1]).collect();
        let mut flipped = bytes.clone();
        flipped[300_000] ^= 1;
        for wrong in [&flipped[..], &bytes[..400_000]] {
            for (offset, length) in [(0, 600_000), (299_990, 20), (5, 500_000)] {
                for is_cached in [false, true] {
                    let (_directory, store, blob) = stored(&bytes);
                    if is_cached {
                        let part = read(&store, blob, offset as u64, length as u64).await.unwrap();
                        assert!(part == bytes[offset..][..length]);
                    }
                    std::fs::write(store.path(&blob.digest).unwrap(), wrong).unwrap();
                    let file = store.open_file(&blob.digest).unwrap();
                    if let Ok(stream) = blob_stream(&store, file, blob, offset as u64, length as u64).await {
                        let mut chunks: Vec<_> = stream.collect().await;
                        assert_eq!(chunks.pop().unwrap().unwrap_err().kind(), io::ErrorKind::InvalidData);
                        let sent: Vec<u8> = chunks.into_iter().flat_map(Result::unwrap).collect();
                        assert!(bytes[offset..].starts_with(&sent));
                    }
                    assert!(!store.contains(&blob.digest) && store.take_has_missing());
                }
            }
        }
    }

    #[tokio::test]
    async fn a_large_corrupt_blob_is_not_sent_whole() {
        let mut bytes = vec![7; 5 * CHUNK_BYTES + 1];
        let (_directory, store, blob) = stored(&bytes);
        assert!(read(&store, blob, 0, blob.size).await.unwrap() == bytes);
        assert!(read(&store, blob, blob.size - 2, 2).await.unwrap() == [7, 7]);
        let (_directory, store, blob) = stored(&bytes);
        bytes[5] ^= 1;
        std::fs::write(store.path(&blob.digest).unwrap(), &bytes).unwrap();
        assert_eq!(read(&store, blob, 0, blob.size).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert!(!store.contains(&blob.digest));
    }

    #[test]
    fn slow_clients_hold_no_thread() {
        let runtime =
            tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).enable_all().build().unwrap();
        runtime.block_on(async {
            let mut waiting = Vec::new();
            let (_directory, store, blob) = stored(&vec![7; 4 * CHUNK_BYTES]);
            for _ in 0..8 {
                let file = store.open_file(&blob.digest).unwrap();
                let mut stream = Box::pin(blob_stream(&store, file, blob, 0, blob.size).await.unwrap());
                assert_eq!(stream.next().await.unwrap().unwrap().len(), CHUNK_BYTES);
                waiting.push(stream);
            }
            // Nor do streams that are hashed on blocking threads.
            let (_directory, store, blob) = stored(&vec![7; 8 * CHUNK_BYTES]);
            let mut hashed = Vec::new();
            for _ in 0..8 {
                let file = store.open_file(&blob.digest).unwrap();
                let mut stream = Box::pin(blob_stream(&store, file, blob, 0, blob.size).await.unwrap());
                assert_eq!(stream.next().await.unwrap().unwrap().len(), CHUNK_BYTES);
                hashed.push(stream);
            }
            let work = tokio::task::spawn_blocking(|| 7);
            let done = tokio::time::timeout(std::time::Duration::from_secs(10), work).await;
            assert_eq!(done.expect("the only thread is free").unwrap(), 7);
        });
    }
}
