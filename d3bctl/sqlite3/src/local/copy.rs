//! Temporary files that take the place of a linked database.

use std::ffi::CString;
use std::fs::File;
use std::os::unix::ffi::OsStrExt as _;

use libsqlite3_sys as ffi;
use tempfile::NamedTempFile;

use super::prepared::PrivateDatabase;
use crate::error::{Error, Result};

/// A temporary file, opened with the real SQLite. Deleted on drop.
pub(crate) struct LocalCopy {
    pub db: PrivateDatabase,
    pub file: NamedTempFile,
}

impl LocalCopy {
    /// Opens what `fill` has written. `accepts_uris` applies to the file names in its statements.
    pub fn new(accepts_uris: bool, fill: impl FnOnce(&mut File) -> Result<()>) -> Result<LocalCopy> {
        let mut file = NamedTempFile::new().map_err(Error::io)?;
        fill(file.as_file_mut())?;
        let path = CString::new(file.path().as_os_str().as_bytes()).map_err(Error::io)?;
        let flags = if accepts_uris { ffi::SQLITE_OPEN_URI } else { 0 };
        Ok(LocalCopy { db: PrivateDatabase::open(&path, flags)?, file })
    }
}
