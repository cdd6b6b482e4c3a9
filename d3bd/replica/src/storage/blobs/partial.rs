//! A blob of which this replica has only the beginning: an upload, an upload that a peer forwards, or a fetch.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use d3b::{BlobReference, Digest, Hasher};

use super::BlobStore;
use super::writeback::Writeback;
use crate::storage::disk::{hash_file, if_exists};

/// The bytes of a blob that were received so far, by this process or an earlier one. After an error the file is gone.
#[derive(Debug)]
pub(super) struct Partial {
    /// Before `path`, so that the file is closed before it is deleted. Then another thread frees its blocks.
    file: File,
    path: PartialPath,
    writeback: Writeback,
    hasher: Hasher,
}

/// Deletes the file when it is dropped, unless a later fetch can find the file by its digest.
#[derive(Debug)]
struct PartialPath {
    path: PathBuf,
    is_named: bool,
}

impl Drop for PartialPath {
    fn drop(&mut self) {
        if !self.is_named {
            // A file that cannot be deleted now is deleted at the next start.
            let _ = d3b_engine::delete_file(&self.path, &self.path.with_extension("deleted"));
        }
    }
}

impl Partial {
    /// Opens the partial file of a blob, and hashes what it holds. A file that is longer than the blob is emptied.
    pub(super) fn open(store: &BlobStore, reference: &BlobReference) -> io::Result<Partial> {
        let path = store.partial_path(&reference.digest);
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path)?;
        if file.metadata()?.len() > reference.size {
            file.set_len(0)?;
        }
        let hasher = hash_file(&file, &mut |_| Ok(()))?;
        Ok(Partial { file, writeback: Writeback::of(path.clone()), path: PartialPath { path, is_named: true }, hasher })
    }

    /// Begins a file for a blob whose digest is not known yet.
    pub(super) fn unnamed(path: PathBuf) -> io::Result<Partial> {
        let file = File::create_new(&path)?;
        let writeback = Writeback::of(path.clone());
        Ok(Partial { file, writeback, path: PartialPath { path, is_named: false }, hasher: Hasher::new() })
    }

    /// How many bytes were received.
    pub(super) fn length(&self) -> u64 {
        self.hasher.length()
    }

    /// The blob that these bytes are.
    pub(super) fn reference(&self) -> BlobReference {
        BlobReference { digest: self.hasher.clone().finish(), size: self.length() }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path.path
    }

    /// Appends bytes.
    pub(super) fn write(&mut self, bytes: &[u8], store: &BlobStore) -> io::Result<()> {
        self.hasher.update(bytes);
        let room = store.room().and_then(|room| room.for_file(bytes.len() as u64));
        let written = room.and_then(|()| self.file.write_all(bytes));
        written.and_then(|()| self.writeback.written(bytes.len() as u64)).map_err(|error| self.throw_away(error))
    }

    /// Waits for a sync that is under way, because another attempt may go on with this file.
    pub(super) fn settle(&mut self) -> io::Result<()> {
        self.writeback.settle().map_err(|error| self.throw_away(error))
    }

    /// Makes an unnamed file the partial file of a blob.
    pub(super) fn name(mut self, store: &BlobStore, digest: &Digest) -> io::Result<Partial> {
        self.settle()?;
        let path = store.partial_path(digest);
        std::fs::rename(self.path(), &path)?;
        self.writeback = Writeback::of(path.clone());
        self.path.path = path;
        self.path.is_named = true;
        Ok(self)
    }

    /// Moves the file into its place, or removes it and returns false if the digest is wrong.
    pub(super) fn finish(mut self, store: &BlobStore, wanted: &Digest) -> io::Result<bool> {
        self.settle()?;
        if self.reference().digest != *wanted {
            return std::fs::remove_file(self.path()).map(|()| false);
        }
        store.install(&self.file, self.path(), wanted).map_err(|error| self.throw_away(error))?;
        self.path.is_named = true;
        Ok(true)
    }

    /// Removes a file that this disk failed to write, and returns the error. On a full disk the file would only waste
    /// space. After a failed sync it must not be used again: the kernel reports such a failure once, and a later sync of
    /// the same file would succeed although bytes were lost.
    fn throw_away(&self, error: io::Error) -> io::Error {
        if_exists(std::fs::remove_file(self.path())).err().unwrap_or(error)
    }
}
