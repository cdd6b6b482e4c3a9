//! Page checksums. The VFS verifies every page that SQLite reads from a database file or its WAL. A mismatch fails the read with
//! `SQLITE_IOERR_DATA`, which no content of a database can cause, and is reported to [`take_corrupt`].
//!
//! * **The database file** stays an ordinary SQLite file of any page size. Its checksums are in a second file, see [`path`]. If
//!   that is missing or corrupt, the database is corrupt.
//! * **Crash safety.** Only checkpoints write to a database in WAL mode. The checksum file is synced with the database file, and until
//!   then SQLite reads the affected pages from the WAL, also after a crash.
//! * **WAL frames** are compared with checksums kept in memory, or else with SQLite's own frame checksum. The checksum file records
//!   how many frames are synced, so that recovery cannot silently drop them.
//! * **Copies** that SQLite writes get checksums as they are written. A file from elsewhere gets them from [`seal`], which
//!   also checks its digest.
//!
//! Other programs do not update the checksums, so they must open these files read-only.

mod reports;
mod sums;
#[cfg(test)]
mod tests;
mod verifier;

use std::ffi::c_int;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use d3b::{Digest, Hasher};
use rusqlite::{Connection, ffi};

pub use reports::{Corruption, report_again, take_corrupt};
pub use sums::path;
use sums::{Sums, corrupt, is_page_size, read_padded};
pub(crate) use verifier::{Checksums, Verifier};

/// Prefix of every report about a page that fails verification.
pub(crate) const MISMATCH_PREFIX: &str = "checksum mismatch";

/// The `xFileControl` opcode behind [`check`]. SQLite reserves those below 100.
pub const FILE_CONTROL_STATUS: c_int = 0xd3b;

/// Read buffer size; a multiple of every page size.
const BUFFER_BYTES: usize = 256 << 10;

/// Checks whether any read on this connection has detected corruption. Call it before using a result: SQLite ignores
/// some read errors, for example while loading statistics, and turns others into rows or SQL errors.
///
/// # Errors
///
/// Returns `SQLITE_IOERR_DATA` if corruption was detected, and `SQLITE_IOERR_READ` if a read has failed in the current context.
pub fn check(connection: &Connection) -> rusqlite::Result<()> {
    if crate::context::with_report(|report| report.has_failed_read) == Some(true) {
        return Err(crate::error::sqlite_failure(ffi::SQLITE_IOERR_READ, None));
    }
    super::vfs::check_status(connection, FILE_CONTROL_STATUS, ffi::SQLITE_IOERR_DATA, MISMATCH_PREFIX)
}

/// Verifies every page of a database, including free pages, by reading it. Use a new connection, whose cache is empty.
///
/// # Errors
///
/// Fails if a page is corrupt or unreadable.
pub fn read_all_pages(connection: &Connection) -> rusqlite::Result<()> {
    connection.query_row("SELECT count(data) FROM sqlite_dbpage", [], |_| Ok(()))?;
    check(connection)
}

/// Creates the checksum file for `database` from the file `source`, which is or will become that database. Does not
/// sync it, see [`sync`].
///
/// # Errors
///
/// Returns `InvalidData` if `source` does not match `digest`, or any I/O error. No checksum file is left behind.
pub fn seal(source: &Path, database: &Path, digest: &Digest) -> io::Result<()> {
    let mut hasher = Hasher::new();
    let mut sealed = compute(source, database, &mut |bytes| hasher.update(bytes));
    if sealed.is_ok() && hasher.finish() != *digest {
        sealed = Err(corrupt(format!("{} does not match the SHA-256 digest {digest}", source.display())));
    }
    sealed.inspect_err(|_| _ = std::fs::remove_file(path(database)))
}

/// Accepts the current contents of a closed database as correct. Only for scratch copies, disaster recovery and tests.
///
/// # Errors
///
/// Fails on an I/O error.
pub fn seal_unverified(database: &Path) -> io::Result<()> {
    compute(database, database, &mut |_| {})
}

fn compute(source: &Path, database: &Path, inspect: &mut dyn FnMut(&[u8])) -> io::Result<()> {
    let source = File::open(source)?;
    let sums = Sums::create(database)?;
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut offset = 0;
    let mut length = read_padded(&source, &mut buffer, 0)?;
    // SQLite rejects a file with an invalid page size anyway.
    let page_bytes = usize::from(buffer[16]) << 8 | usize::from(buffer[17]) << 16;
    let page_bytes = if is_page_size(page_bytes) { page_bytes } else { 4_096 };
    while length > 0 {
        crate::time_slice::heartbeat();
        inspect(&buffer[..length]);
        for page in buffer[..length.next_multiple_of(page_bytes)].chunks(page_bytes) {
            sums.record(offset, page)?;
            offset += page_bytes as u64;
        }
        length = read_padded(&source, &mut buffer, offset)?;
    }
    sums.flush()
}

/// Makes the checksum file of a closed database durable.
///
/// # Errors
///
/// Fails on an I/O error.
pub fn sync(database: &Path) -> io::Result<()> {
    File::open(path(database))?.sync_all()
}

/// Syncs the checksums of a closed database that has no WAL, and renames it. The caller must sync the directory.
///
/// # Errors
///
/// Fails on an I/O error.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    sync(from)?;
    rename_synced(from, to)
}

/// Like [`rename`], after a [`sync`]. The checksum file moves first, so the new name never exists without it.
///
/// # Errors
///
/// Fails on an I/O error.
pub fn rename_synced(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::rename(path(from), path(to))?;
    std::fs::rename(from, to)
}

/// Deletes a temporary database and its checksum file, ignoring errors.
pub fn discard(database: &Path) {
    let _ = std::fs::remove_file(database);
    let _ = std::fs::remove_file(path(database));
}

/// Verified page access to a closed database that has no WAL, bypassing SQLite. Corruption is reported as
/// `InvalidData`.
#[derive(Debug)]
pub struct VerifiedFile {
    file: File,
    sums: Sums,
    length: u64,
}

impl VerifiedFile {
    /// Opens a database file and its checksums for reading and writing.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be opened, or its checksum file is missing or corrupt.
    pub fn open(database: &Path) -> io::Result<VerifiedFile> {
        let file = File::options().read(true).write(true).open(database)?;
        Ok(VerifiedFile { length: file.metadata()?.len(), file, sums: Sums::open(database)? })
    }

    /// Creates an empty file and its checksums.
    ///
    /// # Errors
    ///
    /// Fails if the file exists or cannot be created.
    pub fn create(database: &Path) -> io::Result<VerifiedFile> {
        Ok(VerifiedFile { file: File::create_new(database)?, sums: Sums::create(database)?, length: 0 })
    }

    /// Makes the pages durable, but not their checksums.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error.
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    /// The size of the file in bytes when it was opened.
    pub fn size(&self) -> u64 {
        self.length
    }

    pub fn page_bytes(&self) -> usize {
        self.sums.page_bytes()
    }

    /// Reads whole pages. `offset` is in bytes.
    ///
    /// # Errors
    ///
    /// Fails if a page is corrupt or unreadable.
    pub fn read_pages(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        read_padded(&self.file, buffer, offset)?;
        let first = offset / self.page_bytes() as u64;
        (first..).zip(buffer.chunks(self.page_bytes())).try_for_each(|(page, bytes)| self.sums.verify(page, bytes))
    }

    /// Writes one page. `offset` is in bytes. Call [`VerifiedFile::flush`] after the last one.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error.
    pub fn write_page(&self, page: &[u8], offset: u64) -> io::Result<()> {
        self.sums.record(offset, page)?;
        self.file.write_all_at(page, offset)
    }

    /// Writes the changed checksums, without syncing.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error.
    pub fn flush(&self) -> io::Result<()> {
        self.sums.flush()
    }

    /// Passes the file's contents to `visit`, in order. Every part but the last has 256 KiB.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`VerifiedFile::read_pages`] and of `visit`.
    pub fn read_all(&self, visit: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let mut buffer = vec![0; BUFFER_BYTES.min(self.length as usize)];
        for offset in (0..self.length).step_by(BUFFER_BYTES) {
            let buffer = &mut buffer[..(self.length - offset).min(BUFFER_BYTES as u64) as usize];
            self.read_pages(buffer, offset)?;
            visit(buffer)?;
        }
        Ok(())
    }
}
