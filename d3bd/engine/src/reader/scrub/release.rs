//! Support for SQLite upgrades: rebuilds version-dependent indexes, and reads the fingerprints that replicas compare.
//!
//! SQLite re-evaluates an index expression when it deletes a row. An index must therefore match the SQLite version of
//! the process that opens the file, regardless of the cluster's active SQLite version.

use std::io;
use std::path::Path;

use d3b::entry::FingerprintRead;
use d3b::{DatabaseId, SqliteVersion};
use d3b_sqlite::error::{OperationError, is_corruption};
use d3b_sqlite::{connection, metered};

use crate::database;
use crate::database::storage::files;
use crate::image::install::warn_of_stale_indexes;
use crate::reader::Demand;

/// The version of the bundled SQLite, including our patches.
#[must_use]
pub fn own() -> SqliteVersion {
    let digest = d3b_sqlite::patches::SOURCE_DIGEST.wrapping_add(d3b_sqlite::functions::math::releases_ahead());
    SqliteVersion::new(rusqlite::version_number().unsigned_abs(), digest)
}

/// Durably rebuilds a database's computed indexes. The database must not be open. A corrupt file is skipped and left
/// for repair. If the [limits](metered) or the rows do not allow it, the indexes that were not rebuilt keep their entries.
///
/// # Errors
///
/// Fails on an I/O error.
pub fn reindex_file(path: &Path) -> io::Result<()> {
    let rebuild = || {
        let (mut connection, _) = connection::open_writer(path)?;
        let rebuilt = metered::run(&mut connection, || false, database::size::rebuild_indexes_separately);
        // The indexes before a rejected one are committed, and must become durable too.
        if let Ok(()) | Err(OperationError::Rejected(_)) = rebuilt {
            if !connection.is_autocommit() {
                connection.execute_batch("ROLLBACK")?;
            }
            connection.execute_batch("PRAGMA wal_checkpoint(TRUNCATE)")?;
        }
        rebuilt
    };
    match rebuild() {
        Err(OperationError::Rejected(cause)) => warn_of_stale_indexes(path, &cause),
        Err(OperationError::Failed(error)) if !is_corruption(&error) => {
            return Err(io::Error::other(format!("cannot rebuild the indexes of {}: {error}", path.display())));
        }
        Ok(()) | Err(OperationError::Failed(_)) => {}
    }
    Ok(())
}

/// Calls [`reindex_file`] for each database in a directory.
///
/// # Errors
///
/// Fails if the directory cannot be listed, or as [`reindex_file`] does.
pub fn reindex_all(directory: &Path) -> io::Result<()> {
    let ids = d3b::fs::if_exists(files::list(directory, ".sqlite3"))?.unwrap_or_default();
    ids.into_iter().try_for_each(|id| reindex_file(&database::path(directory, id)))
}

impl super::Scrubber {
    /// Reads the fingerprints of the given databases, or of all if `None`. They cover every entry that the engine has
    /// published. Returns `None` if the directory cannot be read. Also requests a flush of all deferred entries.
    #[must_use]
    pub fn chains(&self, databases: Option<Vec<DatabaseId>>) -> Option<Vec<(DatabaseId, FingerprintRead)>> {
        let slot = self.progress.reported();
        self.progress.ask(Demand::All(None), slot);
        let read = |id: DatabaseId| {
            let path = self.pool.watermarks.path(id);
            if self.pool.fenced(id).is_some() {
                return None;
            }
            if !path.try_exists().ok()? {
                return Some(FingerprintRead::Gone);
            }
            self.catalogue.wait_committed(id, slot)?;
            let (_, state) = self.pool.watermarks.open_own_tables(id).ok()?;
            Some(FingerprintRead::After(state.slot, state.fingerprint.0))
        };
        let all = || files::list(&self.pool.watermarks.directory, ".sqlite3").ok().map(Vec::from_iter);
        let ids = databases.or_else(all)?;
        Some(ids.into_iter().map(|id| (id, read(id).unwrap_or(FingerprintRead::Unserved))).collect())
    }
}
