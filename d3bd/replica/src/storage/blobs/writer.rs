//! Writes a blob that is being uploaded or fetched.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use bytes::BytesMut;
use d3b::BlobReference;
use d3b::fs::if_exists;

use super::writeback::Writeback;
use super::{BlobStore, ChunkHasher};
use crate::tasks::blocking::{BlockingTask, blocking};

/// Number of bytes that an [`AsyncBlobWriter`] hashes and writes at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// The prefix of a blob received so far, possibly by an earlier process. The file is deleted on error.
#[derive(Debug)]
pub struct BlobWriter {
    store: BlobStore,
    size_max: u64,
    /// Declared before `path`, so that the file is closed before it is deleted and a background thread frees its
    /// blocks.
    file: File,
    path: PartialPath,
    writeback: Writeback,
    hasher: ChunkHasher,
}

/// Deletes the file on drop, unless it is named after its digest so that a later fetch can resume it.
#[derive(Debug)]
struct PartialPath {
    path: PathBuf,
    is_named: bool,
}

impl Drop for PartialPath {
    fn drop(&mut self) {
        if !self.is_named {
            // On failure, the file is deleted at the next startup.
            let _ = d3b_engine::delete_file(&self.path, &self.path.with_extension("deleted"));
        }
    }
}

impl BlobWriter {
    /// Opens a blob's partial file and hashes its contents. Truncates the file if it is longer than the blob.
    pub(super) fn resume(store: BlobStore, reference: &BlobReference) -> io::Result<BlobWriter> {
        let path = store.partial_path(&reference.digest);
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path)?;
        if file.metadata()?.len() > reference.size {
            file.set_len(0)?;
        }
        let hasher = ChunkHasher::of(&file, &mut |_| Ok(()))?;
        let writeback = Writeback::of(path.clone());
        let path = PartialPath { path, is_named: true };
        Ok(BlobWriter { store, size_max: reference.size, file, path, writeback, hasher })
    }

    /// Creates a file for a blob whose digest is not known yet.
    pub(super) fn create(store: BlobStore, path: PathBuf, size_max: u64) -> io::Result<BlobWriter> {
        let file = File::create_new(&path)?;
        let writeback = Writeback::of(path.clone());
        let path = PartialPath { path, is_named: false };
        Ok(BlobWriter { store, size_max, file, path, writeback, hasher: ChunkHasher::default() })
    }

    /// Returns the number of bytes received.
    pub(super) fn length(&self) -> u64 {
        self.hasher.length()
    }

    /// Returns the digest and size of the bytes received so far.
    pub(super) fn reference(&self) -> BlobReference {
        self.hasher.reference()
    }

    pub(super) fn path(&self) -> &Path {
        &self.path.path
    }

    /// Appends bytes.
    ///
    /// # Errors
    ///
    /// Returns `FileTooLarge` if the blob exceeds its size limit, `StorageFull` if the remaining space is reserved for
    /// the log, or any disk error.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.length() + bytes.len() as u64 > self.size_max {
            let text = format!("the file exceeds the size limit of {} bytes", self.size_max);
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
        }
        self.hasher.update(bytes);
        let space = self.store.space().and_then(|space| (self.store.check_space)(space, bytes.len() as u64));
        let written = space.and_then(|()| self.file.write_all(bytes));
        written.and_then(|()| self.writeback.written(bytes.len() as u64)).map_err(|error| self.discard(error))
    }

    /// Opens what has been written, and unlinks it.
    pub(crate) fn into_file(self) -> io::Result<File> {
        File::open(self.path())
    }

    /// Waits for any background sync, because another attempt may resume this file.
    pub(super) fn settle(&mut self) -> io::Result<()> {
        self.writeback.settle().map_err(|error| self.discard(error))
    }

    /// Makes the blob durable and installs it in the store.
    ///
    /// # Errors
    ///
    /// Fails on a disk error, leaving nothing behind.
    pub fn finish(mut self) -> io::Result<BlobReference> {
        self.settle()?;
        let reference = self.reference();
        assert!(reference.size <= self.size_max, "every write checks the size limit");
        self.store.install(&self.file, self.path(), &self.hasher).map_err(|error| self.discard(error))?;
        self.path.is_named = true;
        Ok(reference)
    }

    /// Deletes the file after a write error, and returns the error.
    ///
    /// On a full disk the file would only waste space. After a failed sync it must not be reused: the kernel reports
    /// the failure only once, so a later sync would succeed even though data was lost.
    fn discard(&self, error: io::Error) -> io::Error {
        if_exists(std::fs::remove_file(self.path())).err().unwrap_or(error)
    }
}

/// A [`BlobWriter`] for async code. A blocking thread hashes and writes one chunk while the next is being received.
#[derive(Debug)]
pub struct AsyncBlobWriter {
    state: WriterState,
    chunk: BytesMut,
}

#[derive(Debug)]
enum WriterState {
    Idle(Box<BlobWriter>),
    Writing(BlockingTask<io::Result<Box<BlobWriter>>>),
    Failed,
}

impl AsyncBlobWriter {
    pub(crate) fn new(writer: BlobWriter) -> AsyncBlobWriter {
        AsyncBlobWriter { state: WriterState::Idle(Box::new(writer)), chunk: BytesMut::new() }
    }

    /// Appends bytes. An error of [`BlobWriter::write`] is reported by a later call.
    pub(crate) async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.chunk.extend_from_slice(bytes);
        if self.chunk.len() >= CHUNK_BYTES {
            let mut writer = self.take().await?;
            let chunk = self.chunk.split();
            self.state = WriterState::Writing(blocking(move || writer.write(&chunk).map(|()| writer)));
        }
        Ok(())
    }

    /// Writes the remaining bytes, then runs `end` on a blocking thread.
    pub(crate) async fn end<T: Send + 'static>(
        mut self,
        end: impl FnOnce(BlobWriter) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let mut writer = self.take().await?;
        blocking(move || {
            // A write checks the free space, which a file that is already complete does not need.
            if !self.chunk.is_empty() {
                writer.write(&self.chunk)?;
            }
            end(*writer)
        })
        .await?
    }

    async fn take(&mut self) -> io::Result<Box<BlobWriter>> {
        match std::mem::replace(&mut self.state, WriterState::Failed) {
            WriterState::Idle(writer) => Ok(writer),
            WriterState::Writing(running) => running.await?,
            WriterState::Failed => Err(io::Error::other("an earlier write to the file has failed")),
        }
    }
}
