//! Temporary files that take the place of a linked database.

use std::ffi::CString;
use std::os::unix::ffi::OsStrExt as _;

use d3b::Value;
use d3b::sql::{quoted_name, resumed_index, significant_tokens};
use libsqlite3_sys as ffi;
use tempfile::NamedTempFile;

use super::prepared::PrivateDatabase;
use crate::error::{Error, Result};
use crate::remote::cluster::Cluster;

/// A temporary file, opened with the real SQLite. Deleted on drop.
pub(crate) struct LocalCopy {
    pub db: PrivateDatabase,
    pub file: NamedTempFile,
}

impl LocalCopy {
    pub fn empty() -> Result<LocalCopy> {
        LocalCopy::open(NamedTempFile::new().map_err(Error::io)?, false)
    }

    /// Copies the database. `accepts_uris` applies to the file names in the copy's statements.
    pub fn download(cluster: &Cluster, accepts_uris: bool) -> Result<LocalCopy> {
        let mut file = NamedTempFile::new().map_err(Error::io)?;
        let has_suspended = cluster.download(file.as_file_mut())?;
        let copy = LocalCopy::open(file, accepts_uris)?;
        if has_suspended {
            copy.resume_indexes()?;
        }
        Ok(copy)
    }

    /// Rebuilds the indexes that depend on the build of SQLite, because this build will read the copy. One that it cannot evaluate
    /// stays suspended, unless that would lose a constraint.
    fn resume_indexes(&self) -> Result<()> {
        let run = |sql: &str| self.db.prepare(sql)?.step().map(drop);
        for index in self.db.prepare("SELECT name, sql FROM sqlite_master WHERE type = 'index'")?.rows()? {
            let [Value::Text(name), Value::Text(sql)] = &index[..] else { continue };
            let Some(create) = resumed_index(sql) else { continue };
            let is_unique = significant_tokens(&create).nth(1).is_some_and(|token| token.is("UNIQUE"));
            run("BEGIN")?;
            run(&format!("DROP INDEX {}", quoted_name(name)))?;
            match run(&create) {
                Ok(()) => run("COMMIT")?,
                Err(error) if !is_unique && error.is_undefined() => run("ROLLBACK")?,
                Err(error) => return Err(error.with_hint("use d3bctl download, which leaves such an index empty")),
            }
        }
        // `sqlite3_serialize` reads only the file.
        run("PRAGMA wal_checkpoint")
    }

    fn open(file: NamedTempFile, accepts_uris: bool) -> Result<LocalCopy> {
        let path = CString::new(file.path().as_os_str().as_bytes()).map_err(Error::io)?;
        let flags = if accepts_uris { ffi::SQLITE_OPEN_URI } else { 0 };
        Ok(LocalCopy { db: PrivateDatabase::open(&path, flags)?, file })
    }
}
