//! Streams files to sockets. Bytes that are in the page cache are read on the async thread itself. Everything else is
//! read on blocking threads, one piece ahead of the socket.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use bytes::Bytes;
use d3b::{BlobReference, Hasher};
use futures_util::Stream;

use super::BlobStore;
use super::buffers::{Buffer, Buffers};
use super::sound::FileStamp;
use crate::blocking::{BlockingTask, blocking};

/// How many bytes are read at once: enough to make the cost of system calls small, and few enough to stay in the CPU's
/// caches.
const PIECE: usize = 256 << 10;
/// After this many pieces that were read without waiting, the task yields to others on its thread.
const TURN: u32 = 4;
/// Larger files are hashed every time. If a part of a trusted file turns out not to be in the page cache, all bytes
/// that were already sent must be hashed first, while the client waits. This bounds that wait.
const BELIEVED_BYTES_MAX: u64 = 4 << 30;

/// Streams `length` bytes of a file, beginning at `offset`. If the file is too short, the stream ends with an error.
/// Takes a few pieces of 256 KiB of memory, whatever the length. A blocking thread is used only while a piece is read,
/// never while the socket is full: their number is bounded, and slow clients would soon use them all.
pub fn file_stream(file: File, offset: u64, length: u64) -> impl Stream<Item = io::Result<Bytes>> + Send + use<> {
    stream(FileReading::new(file, offset, length, Trust::Full))
}

/// Streams a part or all of a blob, like [`file_stream`].
///
/// A disk may return other bytes than were written. So a client that reads the whole blob gets the last piece only if
/// the digest is right. Otherwise the stream ends with an error, and the blob is set aside: it counts as missing here
/// and is fetched from peers again. A part cannot be checked, because it has no digest of its own.
///
/// A file whose digest was checked lately (see `sound.rs`) is not hashed again, as long as its metadata
/// is unchanged and all its bytes come from the page cache, which holds the bytes that were hashed. This finds bytes
/// that the disk has changed when they are read from the disk, and changes by other programs at once. Bytes that have
/// changed in memory, or that were loaded into the page cache unnoticed, are found when the check expires, or by the
/// next scrub.
pub fn blob_stream(
    store: &BlobStore,
    file: File,
    blob: BlobReference,
    offset: u64,
    length: u64,
) -> impl Stream<Item = io::Result<Bytes>> + Send + use<> {
    let identity = FileStamp::of(&file).ok();
    let check = Check { store: store.clone(), blob, identity, hasher: Hasher::new() };
    let trust = if offset != 0 || length != blob.size {
        Trust::Part(check)
    } else if blob.size <= BELIEVED_BYTES_MAX
        && identity.is_some_and(|identity| store.sound().knows(&blob.digest, identity))
    {
        Trust::Cached(check)
    } else {
        Trust::Nothing(check)
    };
    stream(FileReading::new(file, offset, length, trust))
}

fn stream(reading: FileReading) -> impl Stream<Item = io::Result<Bytes>> + Send + use<> {
    futures_util::stream::unfold(reading, |mut reading| async move {
        let piece = reading.next().await?;
        Some((piece, reading))
    })
}

/// How far the bytes of a file are trusted without hashing them.
enum Trust {
    /// All bytes are trusted: the file is no blob.
    Full,
    /// All bytes are trusted, because a part has no digest. But once bytes are read from the disk, the blob counts as
    /// unchecked.
    Part(Check),
    /// Bytes from the page cache are trusted. Once a byte is missing there, the whole file is hashed.
    Cached(Check),
    /// Everything is hashed. While a piece is being read, its task has the [`Check`].
    Nothing(Check),
}

/// The state of a stream.
struct FileReading {
    file: Arc<File>,
    /// The offset of the next piece.
    at: u64,
    end: u64,
    /// The read of the next piece, which runs while the socket takes the piece before it.
    ahead: Option<BlockingTask<(io::Result<Bytes>, Option<Check>)>>,
    trust: Trust,
    buffers: Buffers,
    /// How many pieces were read since the task last yielded.
    turn: u32,
}

/// Hashes a blob while it is read, and compares the digest with its name.
struct Check {
    store: BlobStore,
    blob: BlobReference,
    /// The file before it was read; `None` if its metadata could not be read.
    identity: Option<FileStamp>,
    hasher: Hasher,
}

impl Check {
    /// Hashes the bytes up to `until` that were sent without being hashed.
    fn catch_up(&mut self, file: &File, until: u64, buffers: &Buffers) -> io::Result<()> {
        while self.hasher.length() < until {
            let piece = read_piece(file, self.hasher.length(), until, buffers)?;
            self.hasher.update(&piece);
        }
        Ok(())
    }

    /// Hashes the next piece. If it is the last one and the digest is wrong, returns an error in its place.
    fn take_in(&mut self, piece: io::Result<Bytes>) -> io::Result<Bytes> {
        let damaged = match &piece {
            Ok(bytes) => {
                self.hasher.update(bytes);
                self.hasher.length() == self.blob.size && !self.is_sound()
            }
            Err(error) => error.kind() == io::ErrorKind::UnexpectedEof,
        };
        if !damaged {
            return piece;
        }
        self.store.set_aside(&self.blob.digest);
        Err(io::Error::new(io::ErrorKind::InvalidData, "the file is not what was stored"))
    }

    /// Whether the hashed bytes have the right digest. If so, later reads may trust the file.
    fn is_sound(&mut self) -> bool {
        let sound = std::mem::take(&mut self.hasher).finish() == self.blob.digest;
        if let (true, Some(identity)) = (sound, self.identity) {
            self.store.sound().remember(self.blob.digest, identity);
        }
        sound
    }
}

impl FileReading {
    fn new(file: File, offset: u64, length: u64, trust: Trust) -> FileReading {
        let end = offset.saturating_add(length);
        FileReading { file: Arc::new(file), at: offset, end, ahead: None, trust, buffers: Buffers::default(), turn: 0 }
    }

    /// Reads the next piece if it is in the page cache.
    fn cached(&self) -> Option<Bytes> {
        let mut piece = self.buffers.take(piece_length(self.at, self.end));
        match read_cached(&self.file, piece.room(), self.at) {
            Ok(read) if read > 0 => Some(piece.filled(read)),
            // The blocking read that follows meets the same error or end of file, and reports it.
            Ok(_) | Err(_) => None,
        }
    }

    fn begin(&mut self) {
        if self.ahead.is_none() && self.at < self.end {
            let (file, at, end, buffers) = (Arc::clone(&self.file), self.at, self.end, self.buffers.clone());
            let mut check = match std::mem::replace(&mut self.trust, Trust::Full) {
                Trust::Full => None,
                Trust::Part(check) => {
                    check.store.sound().forget(&check.blob.digest);
                    None
                }
                Trust::Cached(check) => {
                    check.store.sound().forget(&check.blob.digest);
                    Some(check)
                }
                Trust::Nothing(check) => Some(check),
            };
            self.ahead = Some(blocking(move || {
                let caught_up = check.as_mut().map_or(Ok(()), |check| check.catch_up(&file, at, &buffers));
                let piece = caught_up.and_then(|()| read_piece(&file, at, end, &buffers));
                let piece = match &mut check {
                    Some(check) => check.take_in(piece),
                    None => piece,
                };
                (piece, check)
            }));
        }
    }

    async fn next(&mut self) -> Option<io::Result<Bytes>> {
        if self.at >= self.end {
            return None;
        }
        if self.ahead.is_none() && !matches!(self.trust, Trust::Nothing(_)) {
            self.turn += 1;
            if self.turn >= TURN {
                self.turn = 0;
                tokio::task::yield_now().await;
            }
            if let Some(piece) = self.cached() {
                self.at += piece.len() as u64;
                return Some(Ok(piece));
            }
        }
        // From now on pieces are read ahead, on blocking threads.
        self.begin();
        let read = self.ahead.take()?.await;
        let (piece, check) = read.unwrap_or_else(|error| (Err(error.into()), None));
        if let Some(check) = check {
            self.trust = Trust::Nothing(check);
        }
        match &piece {
            Ok(bytes) => {
                self.at += bytes.len() as u64;
                self.begin();
            }
            Err(_) => self.at = self.end,
        }
        Some(piece)
    }
}

fn piece_length(at: u64, end: u64) -> usize {
    usize::try_from(end - at).unwrap_or(PIECE).min(PIECE)
}

fn read_piece(file: &File, at: u64, end: u64, buffers: &Buffers) -> io::Result<Bytes> {
    let mut piece: Buffer = buffers.take(piece_length(at, end));
    let read = file.read_at(piece.room(), at)?;
    if read == 0 {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the file is shorter than it should be"));
    }
    Ok(piece.filled(read))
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
    use std::fs::OpenOptions;
    use std::io::Write as _;

    use futures_util::StreamExt as _;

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
        let mut stream = std::pin::pin!(blob_stream(store, file, blob, offset, length));
        let mut collected = Vec::new();
        while let Some(piece) = stream.next().await {
            collected.extend_from_slice(&piece?);
        }
        Ok(collected)
    }

    #[tokio::test]
    async fn a_damaged_blob_is_not_sent_whole_and_is_set_aside() {
        let bytes: Vec<u8> = (0..600_000_u32).map(|n| n.to_le_bytes()[1]).collect();
        let (_directory, store, blob) = stored(&bytes);
        assert_eq!(read(&store, blob, 0, blob.size).await.unwrap(), bytes);
        assert_eq!(read(&store, blob, 5, 10).await.unwrap(), &bytes[5..15]);
        let path = store.path(&blob.digest).unwrap();
        let mut wrong = bytes.clone();
        wrong[300_000] ^= 1;
        std::fs::write(&path, &wrong).unwrap();
        let error = read(&store, blob, 0, blob.size).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        assert!(!store.contains(&blob.digest), "it is missing from now on");
        // A blob that has lost its end is damaged too.
        std::fs::write(&path, &bytes[..400_000]).unwrap();
        let error = read(&store, blob, 0, blob.size).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        assert!(!store.contains(&blob.digest));
    }

    /// Leaves only the first piece of a file in the page cache. False if the file system cannot evict pages.
    fn evict_all_but_the_first_piece(file: &File) -> bool {
        use rustix::fs::{Advice, fadvise};
        file.sync_all().unwrap();
        fadvise(file, 0, None, Advice::DontNeed).unwrap();
        fadvise(file, 0, None, Advice::Random).unwrap();
        file.read_exact_at(&mut vec![0; PIECE], 0).unwrap();
        // This read itself loads pages, so it comes last.
        read_cached(file, &mut [0], 2 * PIECE as u64).is_err()
    }

    #[tokio::test]
    async fn bytes_from_the_disk_are_hashed_even_if_the_file_was_checked() {
        let bytes: Vec<u8> = (0..4 * PIECE).map(|n| n.to_le_bytes()[1]).collect();
        let (_directory, store, blob) = stored(&bytes);
        let knows = |file: &File| store.sound().knows(&blob.digest, FileStamp::of(file).unwrap());
        let file = store.open_file(&blob.digest).unwrap();
        assert!(knows(&file), "it was hashed when it was received");
        assert!(read(&store, blob, 0, blob.size).await.unwrap() == bytes);
        if !evict_all_but_the_first_piece(&file) {
            return;
        }
        assert!(read(&store, blob, 3 * PIECE as u64, 5).await.unwrap() == bytes[3 * PIECE..][..5]);
        assert!(!knows(&file), "a part was read from the disk and not hashed");
        assert!(read(&store, blob, 0, blob.size).await.unwrap() == bytes);
        assert!(knows(&file), "all of it was hashed");
        // A disk changes bytes without changing the file's metadata.
        let changed = OpenOptions::new().write(true).open(store.path(&blob.digest).unwrap()).unwrap();
        changed.write_all_at(&[!bytes[7]], 7).unwrap();
        store.sound().remember(blob.digest, FileStamp::of(&file).unwrap());
        if !evict_all_but_the_first_piece(&file) {
            return;
        }
        let error = read(&store, blob, 0, blob.size).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "also when the first piece was sent unseen");
        assert!(!store.contains(&blob.digest) && !knows(&file));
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
            store.sound().forget(&blob.digest);
            let mut hashed = Vec::new();
            for _ in 0..8 {
                let file = store.open_file(&blob.digest).unwrap();
                let mut stream = Box::pin(blob_stream(&store, file, blob, 0, blob.size));
                assert_eq!(stream.next().await.unwrap().unwrap().len(), PIECE);
                hashed.push(stream);
            }
            let work = tokio::task::spawn_blocking(|| 7);
            let done = tokio::time::timeout(std::time::Duration::from_secs(10), work).await;
            assert_eq!(done.expect("the only thread is free").unwrap(), 7);
        });
    }
}
