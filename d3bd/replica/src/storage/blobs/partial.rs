//! An incomplete blob: an upload or a fetch in progress.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use d3b::fs::{hash_file, if_exists};
use d3b::{BlobReference, Digest, Hasher};

use super::BlobStore;
use super::writeback::Writeback;

/// The prefix of a blob received so far, possibly by an earlier process. The file is deleted on error.
#[derive(Debug)]
pub(super) struct Partial {
    /// Declared before `path`, so that the file is closed before it is deleted and a background thread frees its
    /// blocks.
    file: File,
    path: PartialPath,
    writeback: Writeback,
    hasher: Hasher,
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

impl Partial {
    /// Opens a blob's partial file and hashes its contents. Truncates the file if it is longer than the blob.
    pub(super) fn open(store: &BlobStore, reference: &BlobReference) -> io::Result<Partial> {
        let path = store.partial_path(&reference.digest);
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path)?;
        if file.metadata()?.len() > reference.size {
            file.set_len(0)?;
        }
        let hasher = hash_file(&file, &mut |_| Ok(()))?;
        Ok(Partial { file, writeback: Writeback::of(path.clone()), path: PartialPath { path, is_named: true }, hasher })
    }

    /// Creates a file for a blob whose digest is not known yet.
    pub(super) fn unnamed(path: PathBuf) -> io::Result<Partial> {
        let file = File::create_new(&path)?;
        let writeback = Writeback::of(path.clone());
        Ok(Partial { file, writeback, path: PartialPath { path, is_named: false }, hasher: Hasher::new() })
    }

    /// Returns the number of bytes received.
    pub(super) fn length(&self) -> u64 {
        self.hasher.length()
    }

    /// Returns the digest and size of the bytes received so far.
    pub(super) fn reference(&self) -> BlobReference {
        BlobReference { digest: self.hasher.clone().finish(), size: self.length() }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path.path
    }

    pub(super) fn write(&mut self, bytes: &[u8], store: &BlobStore) -> io::Result<()> {
        self.hasher.update(bytes);
        let space = store.space().and_then(|space| space.for_file(bytes.len() as u64));
        let written = space.and_then(|()| self.file.write_all(bytes));
        written.and_then(|()| self.writeback.written(bytes.len() as u64)).map_err(|error| self.discard(error))
    }

    /// Waits for any background sync, because another attempt may resume this file.
    pub(super) fn settle(&mut self) -> io::Result<()> {
        self.writeback.settle().map_err(|error| self.discard(error))
    }

    /// Installs the file in the store. If the digest does not match, deletes it and returns `false`.
    pub(super) fn finish(mut self, store: &BlobStore, wanted: &Digest) -> io::Result<bool> {
        self.settle()?;
        if self.reference().digest != *wanted {
            return std::fs::remove_file(self.path()).map(|()| false);
        }
        store.install(&self.file, self.path(), wanted).map_err(|error| self.discard(error))?;
        self.path.is_named = true;
        Ok(true)
    }

    /// Deletes the file after a write error, and returns the error.
    ///
    /// On a full disk the file would only waste space. After a failed sync it must not be reused: the kernel reports
    /// the failure only once, so a later sync would succeed even though data was lost.
    fn discard(&self, error: io::Error) -> io::Error {
        if_exists(std::fs::remove_file(self.path())).err().unwrap_or(error)
    }
}
