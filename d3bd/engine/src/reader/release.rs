//! What an update of SQLite needs of the files: indexes that fit the new release, and the chains that replicas compare.
//!
//! SQLite computes the expression of an index again when it deletes a row. So an index must fit the release of the process that
//! opens the file, whichever release counts in the cluster.

use std::io;
use std::path::Path;

use d3b::entry::ChainRead;
use d3b::{DatabaseId, Release};
use d3b_sqlite::connection;
use d3b_sqlite::error::is_corruption;
use d3b_sqlite::guard::Mode;

use crate::database;
use crate::reader::{Demand, Readers};

/// The release of the bundled SQLite.
#[must_use]
pub fn own() -> Release {
    Release(rusqlite::version_number().unsigned_abs() + d3b_sqlite::functions::math::releases_ahead())
}

/// Makes the computed indexes of a database anew, durably. It must not be open. A damaged file is left to its repair.
///
/// # Errors
/// The disk fails, or the rows violate a unique index with the values of this release.
pub fn reindex_file(path: &Path) -> io::Result<()> {
    let made = connection::open_writer(path).and_then(|(connection, guard)| {
        guard.set(Mode::Internal);
        d3b_sqlite::indexes::rebuild(&connection)?;
        connection.execute_batch("PRAGMA wal_checkpoint(TRUNCATE)")
    });
    made.or_else(|error| if is_corruption(&error) { Ok(()) } else { Err(error) }).map_err(|error| {
        io::Error::other(format!("SQLite {} cannot make the indexes of {}: {error}", own(), path.display()))
    })
}

/// Calls [`reindex_file`] for each database in a directory.
///
/// # Errors
/// Those of that function.
pub fn reindex_all(directory: &Path) -> io::Result<()> {
    let ids = if directory.exists() { with_file(directory)? } else { Vec::new() };
    ids.into_iter().try_for_each(|id| reindex_file(&database::path(directory, id)))
}

/// The databases that have a file. After a crash, the catalogue may not list all of them yet.
fn with_file(directory: &Path) -> io::Result<Vec<DatabaseId>> {
    let files = std::fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>()?;
    let id = |file: &std::fs::DirEntry| file.file_name().to_str()?.strip_suffix(".sqlite3")?.parse().ok();
    let mut ids: Vec<DatabaseId> = files.iter().filter_map(id).collect();
    ids.sort_unstable();
    Ok(ids)
}

impl Readers {
    /// The chains of some databases, or of all. They cover every entry that the engine has reported. `None` if the directory
    /// cannot be read. Also asks the engine for all deferred entries.
    #[must_use]
    pub fn chains(&self, databases: Option<Vec<DatabaseId>>) -> Option<Vec<(DatabaseId, ChainRead)>> {
        let slot = self.progress().reported();
        self.progress().ask(Demand::All(None), slot);
        let read = |id: DatabaseId| {
            let path = database::path(self.directory(), id);
            if self.fenced(id).is_some() {
                return None;
            }
            if !path.try_exists().ok()? {
                return Some(ChainRead::Gone);
            }
            self.wait_committed(id, slot)?;
            let (_, _, state) = self.watermarks.open_reader(id).ok()?;
            Some(ChainRead::After(state.slot, state.fingerprint.0))
        };
        let ids = databases.or_else(|| with_file(self.directory()).ok())?;
        Some(ids.into_iter().map(|id| (id, read(id).unwrap_or(ChainRead::Unserved))).collect())
    }
}
