//! Creates database files atomically: each file is built under a temporary name and then renamed into place.
//!
//! A file under its final name is therefore always complete. When an entry is reapplied after a crash, the file is
//! either missing or as the entry left it, possibly with later entries applied.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use d3b::fs::{if_exists, sync_directory};
use d3b::{BlobReference, DatabaseId, Rejection, Slot};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::metered::{self, Metered};
use d3b_sqlite::{checksum, connection, context, indexes, time_slice};
use rusqlite::{Connection, params};

use super::{DatabaseImage, SYNC_BYTES, edit_file, finish_file};
use crate::catalogue;
use crate::database::fingerprint::Fingerprint;
use crate::database::keys::{requests, space};
use crate::database::{self, changes, size};
use crate::error::{DatabaseError, InstallError};
use crate::image::check::{CheckError, check_admitted, check_copy};

/// Files of at least this size, in bytes, are deleted on a background thread. Deletion takes about one second per
/// gigabyte.
const BACKGROUND_DELETE_BYTES_MIN: u64 = 64 << 20;

/// How often that thread checks whether a file is still open.
const DELETE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Queue of paths for the background deletion thread. It has one for each file that is still on disk.
static DELETIONS: LazyLock<Sender<PathBuf>> = LazyLock::new(|| {
    let (paths, inbox) = channel::<PathBuf>();
    let delete = move || {
        let mut waiting = Vec::new();
        loop {
            waiting.extend(inbox.recv_timeout(if waiting.is_empty() { Duration::MAX } else { DELETE_POLL_INTERVAL }));
            // The last connection would free the blocks of a deleted file, under locks that all databases need.
            for path in waiting.extract_if(.., |path| !d3b_sqlite::vfs::is_open(path)) {
                if let Err(error) = if_exists(fs::remove_file(&path)) {
                    tracing::warn!(path = %path.display(), %error, "background file deletion failed; the space is reclaimed at the next restart");
                }
            }
        }
    };
    // If the spawn fails, the receiver is dropped and every `send` fails.
    let _ = d3b::thread::Builder::new("d3bd-delete").spawn(delete);
    paths
});

impl InstallError {
    /// Converts an error from reading the previous database with the same name. Without its keys, this replica could execute a
    /// retried request that its peers recognize as a duplicate.
    pub fn of_predecessor(error: DatabaseError, path: &Path) -> InstallError {
        match error {
            DatabaseError::Corrupt(corruption) => InstallError::Unusable(corruption.reason),
            DatabaseError::Failed(error) => InstallError::Sqlite(error),
            DatabaseError::Io(error) => InstallError::Io(path.to_owned(), error),
        }
    }

    /// Converts an error from checking the file `image` at apply time.
    pub fn of_check(error: CheckError, image: &Path) -> InstallError {
        match error {
            CheckError::Rejected(rejection) => InstallError::Rejected(rejection),
            CheckError::Overloaded => InstallError::Io(image.to_owned(), io::ErrorKind::OutOfMemory.into()),
            CheckError::TimedOut => InstallError::Io(image.to_owned(), io::ErrorKind::TimedOut.into()),
            CheckError::Io(error) => InstallError::Io(image.to_owned(), error),
            CheckError::Sqlite(error) => InstallError::Sqlite(error),
        }
    }
}

/// A database whose file is about to be created. The methods do nothing if the file already exists.
#[derive(Clone, Copy)]
pub(crate) struct NewDatabase<'d> {
    pub directory: &'d Path,
    pub id: DatabaseId,
    /// The slot of the entry that creates it.
    pub created: Slot,
}

/// Changes a new file, in its open transaction.
type Edit<'a> = &'a dyn Fn(&Connection) -> rusqlite::Result<()>;

impl NewDatabase<'_> {
    /// Creates it from an uploaded file, or else empty. `inherit` copies the state of earlier databases with the same name
    /// into the new file.
    pub fn install_upload(self, upload: Option<(BlobReference, &Path)>, inherit: Edit<'_>) -> Result<(), InstallError> {
        let NewDatabase { directory, id, created } = self;
        let create = |connection: &Connection| {
            database::create_tables(connection, id, created, first_fingerprint(upload.map(|(blob, _)| blob)))?;
            inherit(connection)?;
            space::initialize(connection)?;
            size::initialize(connection)
        };
        install(directory, id, |building| {
            let Some((blob, source)) = upload else { return Ok(edit_file(building, create)?) };
            copy(blob, source, building)?;
            check_admitted(building).map_err(|error| InstallError::of_check(error, building))?;
            rebuild_indexes(building, indexes::resume, "COMMIT")
                .map_err(|error| InstallError::of_check(error, building))?;
            write_image(building, create)
        })
    }

    /// Creates it from its backup file. `finish` makes further changes to the new file.
    pub fn install_copy(self, blob: BlobReference, source: &Path, finish: Edit<'_>) -> Result<(), InstallError> {
        install(self.directory, self.id, |building| {
            copy(blob, source, building)?;
            rebuild_indexes(building, size::rebuild_indexes, "COMMIT")
                .map_err(|error| InstallError::of_check(error, building))?;
            write_image(building, |connection| {
                adopt(connection, self.id, self.created, first_fingerprint(Some(blob)))?;
                finish(connection)?;
                space::initialize(connection)
            })
        })
    }

    /// Creates it with the same contents as the database that it replaces.
    pub fn install_unchanged(self, image: DatabaseImage) -> Result<(), InstallError> {
        install(self.directory, self.id, |building| {
            image.copy(building, &mut |_| Ok(())).map_err(|error| InstallError::of_predecessor(error, building))?;
            Ok(edit_file(building, |connection| {
                let sql = "UPDATE sqlite_d3b_state SET database = ?1, created_slot = ?2, named_slot = ?2, slot = ?2";
                connection.execute(sql, params![self.id.to_string(), self.created.0])?;
                changes::restart(connection, self.created)
            })?)
        })
    }
}

/// Checks that a database file from a backup can be restored: every replica will accept it and be able to write to it.
/// May modify the file's bytes, but not its logical contents.
///
/// # Errors
///
/// Returns [`CheckError::Rejected`] if the file cannot be restored, and another variant on a local failure.
pub fn check_restorable(path: &Path, id: DatabaseId) -> Result<(), CheckError> {
    check_copy(path, id)?;
    rebuild_indexes(path, size::rebuild_indexes, "ROLLBACK")?;
    let (connection, _) = connection::open_unfinished(path)?;
    connection.execute_batch("BEGIN IMMEDIATE")?;
    adopt(&connection, id, Slot(1), first_fingerprint(None))?;
    connection.execute_batch("ROLLBACK")?;
    Ok(())
}

/// Rebuilds the computed indexes of a file that another SQLite version may have written, and ends with the statement `end`.
///
/// If the limits or the rows do not allow it, the file keeps its entries. Many writes can build what one operation cannot, and
/// their database must stay restorable.
fn rebuild_indexes(
    path: &Path,
    rebuild: fn(&Metered<'_>) -> rusqlite::Result<()>,
    end: &str,
) -> Result<(), CheckError> {
    let (rebuilt, report) = context::observe(|| {
        let (mut connection, _) = connection::open_unfinished(path)?;
        connection.execute_batch("BEGIN IMMEDIATE")?;
        metered::run(&mut connection, || false, rebuild)?;
        Ok(connection.execute_batch(end)?)
    });
    match rebuilt {
        Err(OperationError::Rejected(cause)) => warn_of_stale_indexes(path, &cause),
        rebuilt => rebuilt?,
    }
    if report.has_failed_write { Err(io::Error::other("a write failed during a rollback").into()) } else { Ok(()) }
}

pub(crate) fn warn_of_stale_indexes(path: &Path, cause: &Rejection) {
    let hint = "if another SQLite version wrote this database, create its expression indexes again";
    tracing::warn!(path = %path.display(), reason = cause.detail, hint, "indexes were not rebuilt");
}

/// Adopts a database from another log as if this log had created it. Its idempotency keys are marked as belonging to
/// the earlier log.
fn adopt(connection: &Connection, id: DatabaseId, created: Slot, fingerprint: Fingerprint) -> rusqlite::Result<()> {
    connection.execute(
        "UPDATE sqlite_d3b_state SET database = ?1, created_slot = ?2, named_slot = ?2, slot = ?2, fingerprint = ?3",
        params![id.to_string(), created.0, fingerprint],
    )?;
    connection.execute(
        "UPDATE sqlite_d3b_requests SET slot = slot - ?, imported = NULL, \
         foreign_from = iif(foreign_until IS NULL, min(foreign_from, 0)), foreign_until = NULL",
        [requests::EARLIER_LOG],
    )?;
    connection.execute("UPDATE sqlite_d3b_media SET slot = ?", [created.0])?;
    changes::restart(connection, created)
}

/// Creates the catalogue, unless it exists.
pub(crate) fn install_catalogue(directory: &Path) -> Result<(), InstallError> {
    let id = DatabaseId::catalogue();
    install(directory, id, |building| {
        Ok(edit_file(building, |connection| {
            catalogue::create_tables(connection)?;
            database::create_tables(connection, id, Slot::ZERO, first_fingerprint(None))
        })?)
    })
}

/// Whether a database's file exists. If it does, the directory is synced first, because an earlier attempt may have
/// failed right after the rename.
pub(crate) fn is_installed(directory: &Path, id: DatabaseId) -> Result<bool, InstallError> {
    let path = database::path(directory, id);
    let exists = path.try_exists().map_err(|error| InstallError::Io(path, error))?;
    if exists {
        sync_directory(directory).map_err(|error| InstallError::Io(directory.to_owned(), error))?;
    }
    Ok(exists)
}

/// Builds a database file under a temporary name and durably renames it into place, unless it already exists.
fn install(
    directory: &Path,
    id: DatabaseId,
    build: impl FnOnce(&Path) -> Result<(), InstallError>,
) -> Result<(), InstallError> {
    let path = database::path(directory, id);
    if is_installed(directory, id)? {
        return Ok(());
    }
    let building = directory.join(format!("{id}.tmp"));
    remove(&building).map_err(|error| InstallError::Io(building.clone(), error))?;
    if let Err(error) = build(&building) {
        // If this fails too, the file is removed at the next startup.
        let _ = remove(&building);
        return Err(error);
    }
    finish_file(&building)
        .and_then(|()| File::open(&building)?.sync_all())
        .and_then(|()| checksum::rename(&building, &path))
        .map_err(|error| InstallError::Io(path, error))?;
    sync_directory(directory).map_err(|error| InstallError::Io(directory.to_owned(), error))
}

/// Durably replaces a database's files with a finished copy on the same file system. The copy and its checksums must already
/// be synced: a sync that failed here would leave neither file in place.
pub(crate) fn replace(path: &Path, copy: &Path) -> io::Result<()> {
    remove(path)?;
    checksum::rename_synced(copy, path)?;
    path.parent().map_or(Ok(()), sync_directory)
}

/// Whether a file in the database directory is incomplete or awaits deletion.
pub(crate) fn is_temporary(path: &Path) -> bool {
    let name = path.to_string_lossy();
    [".tmp", ".tmp-journal", ".tmp-wal", ".tmp-shm", ".tmp-sums"].iter().any(|end| name.ends_with(end))
}

/// Removes a database file and its sidecar files. The main file goes first, because it must never be opened without
/// them.
///
/// The files are only renamed here and deleted in the background: deleting a thousand databases takes seconds.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    for (suffix, aside) in
        [("", "old.tmp"), ("-journal", "journal.tmp"), ("-wal", "wal.tmp"), ("-shm", "shm.tmp"), ("-sums", "sums.tmp")]
    {
        let mut name = path.as_os_str().to_owned();
        name.push(suffix);
        let aside = path.with_extension(aside);
        if_exists(set_aside(Path::new(&name), &aside))?;
    }
    Ok(())
}

/// Deletes a file if it exists. A large file is renamed to `aside` and deleted in the background. If the process exits
/// first, the caller must delete `aside` at the next startup.
///
/// # Errors
///
/// Fails if the file cannot be renamed or removed.
pub fn delete_file(path: &Path, aside: &Path) -> io::Result<()> {
    if_exists(fs::metadata(path).and_then(|metadata| {
        if metadata.len() < BACKGROUND_DELETE_BYTES_MIN { fs::remove_file(path) } else { set_aside(path, aside) }
    }))
    .map(drop)
}

/// Renames a file and queues it for background deletion.
fn set_aside(path: &Path, aside: &Path) -> io::Result<()> {
    fs::rename(path, aside)?;
    DELETIONS.send(aside.to_owned()).or_else(|_| fs::remove_file(aside))
}

/// The initial fingerprint of a new database, derived from the file it was created from.
fn first_fingerprint(image: Option<BlobReference>) -> Fingerprint {
    Fingerprint(d3b::first_fingerprint(image.map(|image| image.digest)))
}

/// Copies an uploaded file. `io::copy` uses a reflink if the file system supports it.
///
/// The copy is verified against the digest, so corruption on one disk cannot change an entry's outcome.
fn copy(blob: BlobReference, from: &Path, to: &Path) -> Result<(), InstallError> {
    let copy = || {
        let mut source = File::open(from)?;
        let mut target = File::create_new(to)?;
        while io::copy(&mut source.by_ref().take(SYNC_BYTES), &mut target)? == SYNC_BYTES {
            target.sync_data()?;
            time_slice::heartbeat();
        }
        checksum::seal(to, to, &blob.digest)
    };
    copy().map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => InstallError::Corrupt(blob),
        _ => InstallError::Io(to.to_owned(), error),
    })
}

/// Writes to the copy of an uploaded file. Rejects the upload if the write fails because of its contents: corruption
/// that validation missed, or tables with reserved names.
fn write_image(path: &Path, work: impl FnOnce(&Connection) -> rusqlite::Result<()>) -> Result<(), InstallError> {
    edit_file(path, work).map_err(|error| InstallError::of_check(error.into(), path))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait_until_deleted(path: &Path) {
        let deadline = std::time::Instant::now() + Duration::from_secs(60);
        while path.exists() {
            assert!(std::time::Instant::now() < deadline, "{} was not deleted", path.display());
            std::thread::yield_now();
        }
    }

    #[test]
    fn database_is_deleted_after_its_last_connection() {
        let directory = tempfile::tempdir().unwrap();
        let [open, closed] = ["open.db", "closed.db"].map(|name| directory.path().join(name));
        for path in [&open, &closed] {
            Connection::open(path).unwrap().execute_batch("CREATE TABLE t(x)").unwrap();
            checksum::seal_unverified(path).unwrap();
        }
        let connection = d3b_sqlite::connection::open_unfinished(&open).unwrap();
        remove(&open).unwrap();
        remove(&closed).unwrap();
        wait_until_deleted(&closed.with_extension("old.tmp"));
        assert!(open.with_extension("old.tmp").exists());
        drop(connection);
        wait_until_deleted(&open.with_extension("old.tmp"));
    }
}
