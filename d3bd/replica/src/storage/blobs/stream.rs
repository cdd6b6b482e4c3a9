//! Streams files to sockets. Bytes that are in the page cache are read on the async thread itself. Everything else is
//! read on blocking threads, one piece ahead of the socket.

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
use super::checksums::{PIECE, PieceHasher, PieceSums};
use crate::tasks::blocking::{BlockingTask, blocking};

/// After this many pieces that were read without waiting, the task yields to others on its thread.
const TURN: u32 = 4;
/// A larger blob that is requested as a whole is hashed while it is sent, because the client could time out before the first byte.
const HASHED_FIRST_BYTES_MAX: u64 = if cfg!(test) { 1 << 20 } else { 256 << 20 };

/// Streams `length` bytes of a file, beginning at `offset`. If the file is too short, the stream ends with an error.
/// Takes a few pieces of 256 KiB of memory, whatever the length. A blocking thread is used only while a piece is read,
/// never while the socket is full: their number is bounded, and slow clients would soon use them all.
pub fn file_stream(file: File, offset: u64, length: u64) -> impl Stream<Item = io::Result<Bytes>> + Send + use<> {
    stream(FileReading::new(Arc::new(file), offset, length, None))
}

/// Streams a part or all of a blob, like [`file_stream`], and verifies each piece before it is sent. If the piece checksums are not
/// cached, the blob is hashed first. Above [`HASHED_FIRST_BYTES_MAX`], a whole blob is instead hashed on the way, and its last piece
/// is only sent if the digest is right.
///
/// A corrupt blob ends the stream with an error. It is set aside, and so fetched from a peer again.
///
/// # Errors
/// `InvalidData` if the blob is found to be corrupt before its first byte is sent; I/O errors.
pub async fn blob_stream(
    store: &BlobStore,
    file: File,
    blob: BlobReference,
    offset: u64,
    length: u64,
) -> io::Result<impl Stream<Item = io::Result<Bytes>> + Send + use<>> {
    let file = Arc::new(file);
    let method = match store.pieces().get(&blob.digest) {
        Some(sums) => Method::Pieces(sums),
        None if length == blob.size && length > HASHED_FIRST_BYTES_MAX => Method::Digest(Box::default()),
        None => Method::Pieces(hash_first(store, &file, blob).await?),
    };
    let mut reading = FileReading::new(file, offset, length, Some(Check { store: store.clone(), blob, method }));
    let first = reading.next().await.transpose()?;
    Ok(futures_util::stream::iter(first.map(Ok)).chain(stream(reading)))
}

async fn hash_first(store: &BlobStore, file: &Arc<File>, blob: BlobReference) -> io::Result<PieceSums> {
    let guard = store.pieces().lock_for_hashing(&blob.digest).await;
    if let Some(sums) = store.pieces().get(&blob.digest) {
        return Ok(sums);
    }
    let store = store.clone();
    let file = Arc::clone(file);
    // This runs to its end even if the client gives up, so that a retry finds the result.
    let hash = move || {
        let _guard = guard;
        let hashed = PieceHasher::of(&file, &mut |_| Ok(()))?;
        store.pieces().verify(&blob.digest, hashed).ok_or_else(|| corrupt(&store, blob))
    };
    blocking(hash).await?
}

fn corrupt(store: &BlobStore, blob: BlobReference) -> io::Error {
    store.set_aside(&blob.digest);
    io::Error::new(io::ErrorKind::InvalidData, format!("blob {} is corrupt", blob.digest))
}

fn stream(reading: FileReading) -> impl Stream<Item = io::Result<Bytes>> + Send + use<> {
    futures_util::stream::unfold(reading, |mut reading| async move {
        let piece = reading.next().await?;
        Some((piece, reading))
    })
}

/// The state of a stream.
struct FileReading {
    file: Arc<File>,
    /// The offset of the next byte to send.
    at: u64,
    end: u64,
    /// The read of the next piece, which runs while the socket takes the piece before it. It has the [`Check`] meanwhile.
    ahead: Option<BlockingTask<(io::Result<Bytes>, Option<Check>)>>,
    /// `None` if the file is no blob.
    check: Option<Check>,
    buffers: Buffers,
    /// How many pieces were read since the task last yielded.
    turn: u32,
}

/// Verifies the pieces of a blob.
struct Check {
    store: BlobStore,
    blob: BlobReference,
    method: Method,
}

enum Method {
    Pieces(PieceSums),
    Digest(Box<PieceHasher>),
}

impl Check {
    /// Passes on the piece at offset `start` if it is intact.
    fn verify(&mut self, start: u64, piece: io::Result<Bytes>) -> io::Result<Bytes> {
        let is_intact = match (&piece, &mut self.method) {
            (Err(error), _) => error.kind() != io::ErrorKind::UnexpectedEof,
            (Ok(bytes), Method::Pieces(sums)) => sums.get((start / PIECE as u64) as usize) == Some(&xxh3_64(bytes)),
            (Ok(bytes), Method::Digest(hasher)) => {
                hasher.update(bytes);
                hasher.length() < self.blob.size
                    || self.store.pieces().verify(&self.blob.digest, std::mem::take(hasher)).is_some()
            }
        };
        if is_intact { piece } else { Err(corrupt(&self.store, self.blob)) }
    }
}

impl FileReading {
    fn new(file: Arc<File>, offset: u64, length: u64, check: Option<Check>) -> FileReading {
        let end = offset.saturating_add(length);
        FileReading { file, at: offset, end, ahead: None, check, buffers: Buffers::default(), turn: 0 }
    }

    /// The offset and length of the next read. A blob is read in whole pieces, even if only a part is sent.
    fn next_piece(&self) -> (u64, usize) {
        let (start, end) = match &self.check {
            Some(check) => (self.at - self.at % PIECE as u64, check.blob.size.max(self.end)),
            None => (self.at, self.end),
        };
        (start, (end - start).min(PIECE as u64) as usize)
    }

    /// The part to send of the piece at offset `start`.
    fn wanted(start: u64, piece: &Bytes, at: u64, end: u64) -> Bytes {
        piece.slice((at - start) as usize..(end - start).min(piece.len() as u64) as usize)
    }

    /// Reads the next piece if it is in the page cache.
    fn cached(&mut self) -> Option<io::Result<Bytes>> {
        let (start, length) = self.next_piece();
        let mut buffer = self.buffers.take(length);
        // The blocking read that follows meets the same error or end of file, and reports it.
        read_cached(&self.file, buffer.room(), start).ok().filter(|read| *read == length)?;
        let mut piece = Ok(buffer.filled(length));
        if let Some(check) = &mut self.check {
            piece = check.verify(start, piece);
        }
        Some(piece.map(|piece| FileReading::wanted(start, &piece, self.at, self.end)))
    }

    fn begin(&mut self) {
        if self.ahead.is_none() && self.at < self.end {
            let (start, length) = self.next_piece();
            let file = Arc::clone(&self.file);
            let at = self.at;
            let end = self.end;
            let mut buffer = self.buffers.take(length);
            let mut check = self.check.take();
            self.ahead = Some(blocking(move || {
                let mut piece = file.read_exact_at(buffer.room(), start).map(|()| buffer.filled(length));
                if let Some(check) = &mut check {
                    piece = check.verify(start, piece);
                }
                (piece.map(|piece| FileReading::wanted(start, &piece, at, end)), check)
            }));
        }
    }

    async fn next(&mut self) -> Option<io::Result<Bytes>> {
        if self.at >= self.end {
            return None;
        }
        // SHA-256 is too slow for an async thread.
        if self.ahead.is_none() && !matches!(self.check, Some(Check { method: Method::Digest(_), .. })) {
            self.turn += 1;
            if self.turn >= TURN {
                self.turn = 0;
                tokio::task::yield_now().await;
            }
            if let Some(piece) = self.cached() {
                self.advance(&piece);
                return Some(piece);
            }
        }
        // From now on pieces are read ahead, on blocking threads.
        self.begin();
        let read = self.ahead.take()?.await;
        let piece;
        (piece, self.check) = read.unwrap_or_else(|error| (Err(error.into()), None));
        self.advance(&piece);
        self.begin();
        Some(piece)
    }

    /// An error ends the stream.
    fn advance(&mut self, piece: &io::Result<Bytes>) {
        self.at = piece.as_ref().map_or(self.end, |bytes| self.at + bytes.len() as u64);
    }
}

/// Reads only what the page cache holds, and never waits for the disk.
#[cfg(target_os = "linux")]
fn read_cached(file: &File, room: &mut [u8], at: u64) -> io::Result<usize> {
    let slices = &mut [io::IoSliceMut::new(room)];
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
        while let Some(piece) = stream.next().await {
            let piece = piece?;
            assert!(piece.len() <= PIECE);
            collected.extend_from_slice(&piece);
        }
        Ok(collected)
    }

    #[tokio::test]
    async fn ranges_of_a_file() {
        let bytes: Vec<u8> = (0..700_000_u32).map(|n| n.to_le_bytes()[0]).collect();
        assert_eq!(collect(&bytes, 0, 700_000).await.unwrap(), bytes);
        assert_eq!(collect(&bytes, 300_000, 262_144).await.unwrap(), &bytes[300_000..562_144]);
        assert!(collect(&bytes, 5, 0).await.unwrap().is_empty());
    }

    #[tokio::test]
    async fn a_file_that_ends_early_is_an_error() {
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
        while let Some(piece) = stream.next().await {
            collected.extend_from_slice(&piece?);
        }
        Ok(collected)
    }

    #[tokio::test]
    async fn no_byte_of_a_corrupt_piece_is_sent() {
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
                        let mut pieces: Vec<_> = stream.collect().await;
                        assert_eq!(pieces.pop().unwrap().unwrap_err().kind(), io::ErrorKind::InvalidData);
                        let sent: Vec<u8> = pieces.into_iter().flat_map(Result::unwrap).collect();
                        assert!(bytes[offset..].starts_with(&sent));
                    }
                    assert!(!store.contains(&blob.digest) && store.take_has_set_aside());
                }
            }
        }
    }

    #[tokio::test]
    async fn a_large_corrupt_blob_is_not_sent_whole() {
        let mut bytes = vec![7; 5 * PIECE + 1];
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
                file.write_all(&vec![7; 8 * PIECE]).unwrap();
                let mut stream = Box::pin(file_stream(file, 0, 8 * PIECE as u64));
                assert_eq!(stream.next().await.unwrap().unwrap().len(), PIECE);
                waiting.push(stream);
            }
            // Streams that are hashed on blocking threads do not hold them either.
            let (_directory, store, blob) = stored(&vec![7; 8 * PIECE]);
            let mut hashed = Vec::new();
            for _ in 0..8 {
                let file = store.open_file(&blob.digest).unwrap();
                let mut stream = Box::pin(blob_stream(&store, file, blob, 0, blob.size).await.unwrap());
                assert_eq!(stream.next().await.unwrap().unwrap().len(), PIECE);
                hashed.push(stream);
            }
            let work = tokio::task::spawn_blocking(|| 7);
            let done = tokio::time::timeout(std::time::Duration::from_secs(10), work).await;
            assert_eq!(done.expect("the only thread is free").unwrap(), 7);
        });
    }
}
