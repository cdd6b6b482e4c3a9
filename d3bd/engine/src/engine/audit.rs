//! Checks the database directory in small steps after every start, so that the start itself need not open every
//! database.
//!
//! The audit deletes the temporary files of earlier processes, and opens each database once, to find those whose file is
//! missing or has [lost commits](crate::database::storage::watermarks). Requests do not depend on it, because every new connection
//! runs the same checks. It lets the repair of an idle database start while the log still has the lost entries.

use std::fs::{self, ReadDir};
use std::io;
use std::path::{Path, PathBuf};

use d3b::DatabaseId;

use crate::catalogue;
use crate::database::Database;
use crate::database::storage::watermarks::Watermarks;
use crate::image::install;

/// Number of directory entries that one step reads.
const ENTRIES_PER_STEP: usize = 768;

/// Number of databases that one step opens.
const DATABASES_PER_STEP: u32 = 16;

pub(crate) struct Audit {
    /// `None` once the whole directory has been read.
    entries: Option<ReadDir>,
    /// Temporary files that were found but not deleted yet.
    temporary: Vec<PathBuf>,
    /// The last database that was checked. The outer `None` means that all were.
    #[expect(clippy::option_option, reason = "an optional cursor")]
    after: Option<Option<DatabaseId>>,
}

impl Audit {
    /// # Errors
    ///
    /// Fails if the directory cannot be opened.
    pub fn new(directory: &Path) -> io::Result<Audit> {
        Ok(Audit { entries: Some(fs::read_dir(directory)?), temporary: Vec::new(), after: Some(None) })
    }

    pub fn is_finished(&self) -> bool {
        self.entries.is_none() && self.temporary.is_empty() && self.after.is_none()
    }

    /// Deletes the next temporary files. Those of a busy database may be in use, and are left for a later step.
    pub fn delete_temporary(&mut self, is_busy: impl Fn(DatabaseId) -> bool) {
        let entries: Vec<_> = self.entries.iter_mut().flatten().take(ENTRIES_PER_STEP).collect();
        self.entries.take_if(|_| entries.len() < ENTRIES_PER_STEP);
        let paths = entries.into_iter().flatten().map(|entry| entry.path());
        self.temporary.extend(paths.filter(|path| install::is_temporary(path)));
        self.temporary.retain(|path| {
            let id = path.file_name().and_then(|name| name.to_str()?.split('.').next()?.parse().ok());
            if id.is_some_and(&is_busy) {
                return true;
            }
            if let Err(error) = install::delete_file(path, &path.with_added_extension("old.tmp")) {
                tracing::warn!(path = %path.display(), %error, "failed to delete a temporary file");
            }
            false
        });
    }

    /// Opens the next databases. [`Watermarks::take_regressed`] returns those that are missing or have lost commits.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn find_lost(&mut self, catalogue: &Database, watermarks: &Watermarks) -> rusqlite::Result<()> {
        let Some(after) = self.after else { return Ok(()) };
        let ids = catalogue::live_ids_after(catalogue, after, DATABASES_PER_STEP)?;
        self.after = (ids.len() == DATABASES_PER_STEP as usize).then(|| ids.last().copied());
        for id in ids.into_iter().filter(|id| !watermarks.is_lost(*id)) {
            if let Err(error) = watermarks.open_own_tables(id) {
                tracing::debug!(database = %id, %error, "the audit failed to open a database");
            }
        }
        Ok(())
    }
}
