//! Streams files to sockets. Data in the page cache is read directly on the async thread. Anything else is read on
//! blocking threads, one chunk ahead of the socket.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use bytes::Bytes;
use d3b::BlobReference;
use futures_util::{Stream, StreamExt as _};
use xxhash_rust::xxh3::xxh3_64;

use super::BlobStore;
use super::buffers::Buffers;
use super::checksums::{CHUNK_BYTES, ChunkHasher, ChunkSums};
use crate::tasks::blocking::{BlockingTask, blocking};

/// The task yields after this many consecutive chunks from the page cache.
const YIELD_INTERVAL: u32 = 4;
/// A full read of a larger blob is hashed while it is sent, because hashing first could make the client time out.
const HASHED_FIRST_BYTES_MAX: u64 = if cfg!(test) { 1 << 20 } else { 256 << 20 };

/// Streams `length` bytes of a file, starting at `offset`. Ends with an error if the file is too short.
///
/// Memory use is a few 256 KiB chunks, regardless of length. A blocking thread is used only during a read, never while
/// waiting for the socket, so slow clients cannot exhaust the thread pool.
pub fn file_stream(file: File, offset: u64, length: u64) -> impl Stream<Item = io::Result<Bytes>> + Send + use<> {
    stream(FileReader::new(Arc::new(file), offset, length, None))
}

/// Like [`file_stream`], for a blob. Verifies each chunk before it is sent.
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
    let file = Arc::new(file);
    let method = match store.chunks().get(&blob.digest) {
        Some(sums) => Method::Chunks(sums),
        None if length == blob.size && length > HASHED_FIRST_BYTES_MAX => Method::Digest(Box::default()),
        None => Method::Chunks(hash_first(store, &file, blob).await?),
    };
    let mut reader = FileReader::new(file, offset, length, Some(Check { store: store.clone(), blob, method }));
    let first = reader.next().await.transpose()?;
    Ok(futures_util::stream::iter(first.map(Ok)).chain(stream(reader)))
}

async fn hash_first(store: &BlobStore, file: &Arc<File>, blob: BlobReference) -> io::Result<ChunkSums> {
    let guard = store.chunks().lock_for_hashing(&blob.digest).await;
    if let Some(sums) = store.chunks().get(&blob.digest) {
        return Ok(sums);
    }
    let store = store.clone();
    let file = Arc::clone(file);
    // This runs to completion even if the client disconnects, so that a retry finds the cached result.
    let hash = move || {
        let _guard = guard;
        let hashed = ChunkHasher::of(&file, &mut |_| Ok(()))?;
        store.chunks().verify(&blob.digest, hashed).ok_or_else(|| corrupt(&store, blob))
    };
    blocking(hash).await?
}

fn corrupt(store: &BlobStore, blob: BlobReference) -> io::Error {
    store.set_aside(&blob.digest);
    io::Error::new(io::ErrorKind::InvalidData, format!("blob {} is corrupt", blob.digest))
}

fn stream(reader: FileReader) -> impl Stream<Item = io::Result<Bytes>> + Send + use<> {
    futures_util::stream::unfold(reader, |mut reader| async move {
        let chunk = reader.next().await?;
        Some((chunk, reader))
    })
}

/// The state of a stream.
struct FileReader {
    file: Arc<File>,
    /// The offset of the next byte to send.
    at: u64,
    end: u64,
    /// The read-ahead of the next chunk. It owns the [`Check`] while it runs.
    ahead: Option<BlockingTask<(io::Result<Bytes>, Option<Check>)>>,
    /// `None` if the file is not a blob.
    check: Option<Check>,
    buffers: Buffers,
    /// Number of chunks read since the task last yielded.
    since_yield: u32,
}

/// Verifies the chunks of a blob.
struct Check {
    store: BlobStore,
    blob: BlobReference,
    method: Method,
}

enum Method {
    Chunks(ChunkSums),
    Digest(Box<ChunkHasher>),
}

impl Check {
    /// Returns the chunk at offset `start` if it is intact.
    fn verify(&mut self, start: u64, chunk: io::Result<Bytes>) -> io::Result<Bytes> {
        debug_assert!(start.is_multiple_of(CHUNK_BYTES as u64), "blobs are verified in whole chunks");
        let is_intact = match (&chunk, &mut self.method) {
            (Err(error), _) => error.kind() != io::ErrorKind::UnexpectedEof,
            (Ok(bytes), Method::Chunks(sums)) => {
                sums.get((start / CHUNK_BYTES as u64) as usize) == Some(&xxh3_64(bytes))
            }
            (Ok(bytes), Method::Digest(hasher)) => {
                debug_assert_eq!(hasher.length(), start, "a digest covers the chunks in order");
                hasher.update(bytes);
                hasher.length() < self.blob.size
                    || self.store.chunks().verify(&self.blob.digest, std::mem::take(hasher)).is_some()
            }
        };
        if is_intact { chunk } else { Err(corrupt(&self.store, self.blob)) }
    }
}

impl FileReader {
    fn new(file: Arc<File>, offset: u64, length: u64, check: Option<Check>) -> FileReader {
        let end = offset.saturating_add(length);
        FileReader { file, at: offset, end, ahead: None, check, buffers: Buffers::default(), since_yield: 0 }
    }

    /// Returns the offset and length of the next read. Blobs are read in whole chunks, even if only part of one is
    /// sent.
    fn next_chunk(&self) -> (u64, usize) {
        debug_assert!(self.ahead.is_none(), "the read-ahead holds the check, so this chunk would be unverified");
        let (start, end) = match &self.check {
            Some(check) => (self.at - self.at % CHUNK_BYTES as u64, check.blob.size.max(self.end)),
            None => (self.at, self.end),
        };
        (start, (end - start).min(CHUNK_BYTES as u64) as usize)
    }

    /// Trims the chunk at offset `start` to the requested range.
    fn wanted(start: u64, chunk: &Bytes, at: u64, end: u64) -> Bytes {
        chunk.slice((at - start) as usize..(end - start).min(chunk.len() as u64) as usize)
    }

    /// Reads the next chunk if it is in the page cache.
    fn cached(&mut self) -> Option<io::Result<Bytes>> {
        let (start, length) = self.next_chunk();
        let mut buffer = self.buffers.take(length);
        // On an error or EOF, fall back to the blocking read, which reports it.
        read_cached(&self.file, buffer.as_mut_slice(), start).ok().filter(|read| *read == length)?;
        let mut chunk = Ok(buffer.filled(length));
        if let Some(check) = &mut self.check {
            chunk = check.verify(start, chunk);
        }
        Some(chunk.map(|chunk| FileReader::wanted(start, &chunk, self.at, self.end)))
    }

    fn read_ahead(&mut self) {
        if self.ahead.is_none() && self.at < self.end {
            let (start, length) = self.next_chunk();
            let file = Arc::clone(&self.file);
            let at = self.at;
            let end = self.end;
            let mut buffer = self.buffers.take(length);
            let mut check = self.check.take();
            self.ahead = Some(blocking(move || {
                let mut chunk = file.read_exact_at(buffer.as_mut_slice(), start).map(|()| buffer.filled(length));
                if let Some(check) = &mut check {
                    chunk = check.verify(start, chunk);
                }
                (chunk.map(|chunk| FileReader::wanted(start, &chunk, at, end)), check)
            }));
        }
    }

    async fn next(&mut self) -> Option<io::Result<Bytes>> {
        if self.at >= self.end {
            return None;
        }
        // SHA-256 is too slow for an async thread.
        if self.ahead.is_none() && !matches!(self.check, Some(Check { method: Method::Digest(_), .. })) {
            self.since_yield += 1;
            if self.since_yield >= YIELD_INTERVAL {
                self.since_yield = 0;
                tokio::task::yield_now().await;
            }
            if let Some(chunk) = self.cached() {
                self.advance(&chunk);
                return Some(chunk);
            }
        }
        // From here on, chunks are read ahead on blocking threads.
        self.read_ahead();
        let read = self.ahead.take()?.await;
        let chunk;
        (chunk, self.check) = read.unwrap_or_else(|error| (Err(error.into()), None));
        self.advance(&chunk);
        self.read_ahead();
        Some(chunk)
    }

    /// An error ends the stream.
    fn advance(&mut self, chunk: &io::Result<Bytes>) {
        self.at = chunk.as_ref().map_or(self.end, |bytes| self.at + bytes.len() as u64);
        debug_assert!(self.at <= self.end, "the stream has sent more than the requested range");
    }
}

/// Reads from the page cache only, without waiting for the disk.
#[cfg(target_os = "linux")]
fn read_cached(file: &File, buffer: &mut [u8], at: u64) -> io::Result<usize> {
    let slices = &mut [io::IoSliceMut::new(buffer)];
    Ok(rustix::io::preadv2(file, slices, at, rustix::io::ReadWriteFlags::NOWAIT)?)
}

#[cfg(not(target_os = "linux"))]
fn read_cached(_: &File, _: &mut [u8], _: u64) -> io::Result<usize> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    async fn collect(bytes: &[u8], offset: u64, length: u64) -> io::Result<Vec<u8>> {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        let mut stream = std::pin::pin!(file_stream(file, offset, length));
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
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
    }

    fn stored(bytes: &[u8]) -> (tempfile::TempDir, BlobStore, BlobReference) {
        let directory = tempfile::tempdir().unwrap();
        let store = BlobStore::open(directory.path()).unwrap();
        let mut writer = store.writer(1 << 21).unwrap();
        writer.write(bytes).unwrap();
        let blob = writer.finish().unwrap();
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
                    assert!(!store.contains(&blob.digest) && store.take_has_set_aside());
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
            for _ in 0..8 {
                let mut file = tempfile::tempfile().unwrap();
                file.write_all(&vec![7; 8 * CHUNK_BYTES]).unwrap();
                let mut stream = Box::pin(file_stream(file, 0, 8 * CHUNK_BYTES as u64));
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
