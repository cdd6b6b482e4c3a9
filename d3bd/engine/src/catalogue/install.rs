//! Creates database files. Each file is completed under a temporary name and then moved to its place in one step.
//!
//! So a file under a database's name is always complete. When an entry is applied again after a crash, the file is
//! either missing, or as the entry left it, perhaps with later entries applied to it.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::mpsc::{Sender, channel};

use d3b::{BlobReference, DatabaseId, Digest, Hasher, Slot};
use d3b_sqlite::guard::Mode;
use d3b_sqlite::wal_index::log_path;
use d3b_sqlite::{checksum, connection, indexes};
use rusqlite::{Connection, params};

use crate::catalogue;
use crate::catalogue::check::{CheckError, check_admitted, check_copy, fit_indexes};
use crate::database::files::sync_directory;
use crate::database::fingerprint::Fingerprint;
use crate::database::{self, changes, requests};
use crate::error::InstallError;

/// After how many bytes a copy is synced. One long sync at the end would delay the syncs of the log.
const SYNC_BYTES: u64 = 8 << 20;

/// A file of at least this size, in bytes, is deleted by a thread of its own. File systems need about a second for a gigabyte.
const DELETED_ASIDE: u64 = 64 << 20;

/// Takes the paths of files that one thread deletes in turn.
static DELETIONS: LazyLock<Sender<PathBuf>> = LazyLock::new(|| {
    let (paths, inbox) = channel::<PathBuf>();
    let delete = move || {
        for path in inbox {
            if let Err(error) = fs::remove_file(&path) {
                tracing::warn!(path = %path.display(), %error, "a deleted file keeps its space until the next start");
            }
        }
    };
    // Without the thread there is no receiver, and every `send` fails.
    let _ = std::thread::Builder::new().name("d3bd-delete".to_owned()).spawn(delete);
    paths
});

impl InstallError {
    /// Converts the error of a check that an entry made of the file `image`.
    pub fn of_check(error: CheckError, image: &Path) -> InstallError {
        match error {
            CheckError::Refused(rejection) => InstallError::Rejected(rejection),
            CheckError::GivenUp => InstallError::Io(image.to_owned(), io::ErrorKind::TimedOut.into()),
            CheckError::Io(error) => InstallError::Io(image.to_owned(), error),
            CheckError::Sqlite(error) => InstallError::Sqlite(error),
        }
    }
}

impl From<rusqlite::Error> for InstallError {
    fn from(error: rusqlite::Error) -> InstallError {
        InstallError::Sqlite(error)
    }
}

/// A database that an entry creates.
#[derive(Clone, Copy)]
pub(crate) struct Plan<'a> {
    pub directory: &'a Path,
    pub id: DatabaseId,
    /// The slot of the entry.
    pub created: Slot,
    /// The uploaded file and its path; `None` for an empty database.
    pub image: Option<(BlobReference, &'a Path)>,
    /// Copies into the new file what it inherits from earlier databases with its name.
    pub inherit: &'a dyn Fn(&Connection) -> rusqlite::Result<()>,
}

impl Plan<'_> {
    /// Creates the file, unless it exists.
    pub fn install(&self) -> Result<(), InstallError> {
        install(self.directory, self.id, |building| {
            let create = |connection: &Connection| {
                let fingerprint = first_fingerprint(self.image.map(|(blob, _)| blob));
                database::create_tables(connection, self.id, self.created, fingerprint)?;
                (self.inherit)(connection)
            };
            let Some(image) = self.image else { return write(building, create) };
            copy(image, building)?;
            check_admitted(building).map_err(|error| InstallError::of_check(error, building))?;
            write_image(building, |connection| fit_indexes(connection).and_then(|()| create(connection)))
        })
    }
}

/// Creates a database from its file in a backup, unless the file exists. The entry at `created` restores the backup.
pub(crate) fn install_copy(
    directory: &Path,
    id: DatabaseId,
    created: Slot,
    image: (BlobReference, &Path),
) -> Result<(), InstallError> {
    install(directory, id, |building| {
        copy(image, building)?;
        write_image(building, |connection| adopt(connection, id, created, first_fingerprint(Some(image.0))))
    })
}

/// Creates a database with the contents of the one that it replaces, unless the file exists. `copy_pages` writes a copy of that one.
pub(crate) fn install_unchanged(
    directory: &Path,
    id: DatabaseId,
    created: Slot,
    copy_pages: impl FnOnce(&Path) -> Result<(), InstallError>,
) -> Result<(), InstallError> {
    install(directory, id, |building| {
        copy_pages(building)?;
        write(building, |connection| {
            let sql = "UPDATE sqlite_d3b_state SET database = ?1, created = ?2, slot = ?2";
            connection.execute(sql, params![id.to_string(), created.0])?;
            changes::restart(connection, created)
        })
    })
}

/// Checks that a database's file in a backup can be restored: that every replica will accept it, and can write to it. May change
/// the file, but not what is in it.
///
/// # Errors
/// See [`CheckError`].
pub fn check_restorable(path: &Path, id: DatabaseId) -> Result<(), CheckError> {
    check_copy(path, id)?;
    let (connection, guard) = connection::open_unfinished(path)?;
    guard.set(Mode::Internal);
    connection.execute_batch("BEGIN IMMEDIATE")?;
    adopt(&connection, id, Slot(1), first_fingerprint(None))?;
    connection.execute_batch("ROLLBACK")?;
    Ok(())
}

/// Turns a database of another log into one that this log created. The keys in it were executed in the other log.
fn adopt(connection: &Connection, id: DatabaseId, created: Slot, fingerprint: Fingerprint) -> rusqlite::Result<()> {
    connection.execute(
        "UPDATE sqlite_d3b_state SET database = ?1, created = ?2, slot = ?2, fingerprint = ?3",
        params![id.to_string(), created.0, fingerprint],
    )?;
    connection.execute("UPDATE sqlite_d3b_requests SET slot = slot - ?", [requests::EARLIER_LOG])?;
    connection.execute("UPDATE sqlite_d3b_media SET slot = ?", [created.0])?;
    // The backup may come from another release of SQLite.
    indexes::rebuild(connection)?;
    changes::restart(connection, created)
}

/// Creates the catalogue, unless it exists.
pub(crate) fn install_catalogue(directory: &Path) -> Result<(), InstallError> {
    let id = DatabaseId::catalogue();
    install(directory, id, |building| {
        write(building, |connection| {
            catalogue::create_tables(connection)?;
            database::create_tables(connection, id, Slot::ZERO, first_fingerprint(None))
        })
    })
}

/// Whether a database's file exists. If so, its name is durable when this returns: an earlier attempt may have failed right after
/// the rename.
pub(crate) fn is_installed(directory: &Path, id: DatabaseId) -> Result<bool, InstallError> {
    let path = database::path(directory, id);
    let exists = path.try_exists().map_err(|error| InstallError::Io(path, error))?;
    if exists {
        sync_directory(directory).map_err(|error| InstallError::Io(directory.to_owned(), error))?;
    }
    Ok(exists)
}

/// Builds a database's file under a temporary name and moves it to its place, durably, unless the file exists.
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
    let io = |path: &Path| {
        let path = path.to_owned();
        |error| InstallError::Io(path, error)
    };
    remove(&building).map_err(io(&building))?;
    if let Err(error) = build(&building) {
        // If this fails too, the next start removes the file.
        let _ = remove(&building);
        return Err(error);
    }
    File::open(&building)
        .and_then(|file| file.sync_all())
        .and_then(|()| checksum::rename(&building, &path))
        .map_err(io(&path))?;
    sync_directory(directory).map_err(io(directory))
}

/// Removes the incomplete files that an earlier process left.
pub(crate) fn clean(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let name = path.to_string_lossy();
        if [".tmp", ".tmp-journal", ".tmp-wal", ".tmp-shm", ".tmp-sums"].iter().any(|end| name.ends_with(end)) {
            // The thread that deletes files may have been faster.
            allow_missing(fs::remove_file(&path))?;
        }
    }
    Ok(())
}

/// Removes a database's file and the files that SQLite keeps beside it. The file itself goes first, because it must not be
/// opened without the others.
///
/// They only get other names, and are deleted later. Deleting the files of a thousand databases takes seconds.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    for (suffix, aside) in
        [("", "old.tmp"), ("-journal", "journal.tmp"), ("-wal", "wal.tmp"), ("-shm", "shm.tmp"), ("-sums", "sums.tmp")]
    {
        let mut name = path.as_os_str().to_owned();
        name.push(suffix);
        let aside = path.with_extension(aside);
        allow_missing(set_aside(Path::new(&name), &aside))?;
    }
    Ok(())
}

/// Deletes a file, if it exists. A large one only gets the name `aside`, and is deleted later. If the process ends before
/// that, its next start must delete the file.
///
/// # Errors
/// The directory cannot be written.
pub fn delete_file(path: &Path, aside: &Path) -> io::Result<()> {
    allow_missing(fs::metadata(path).and_then(|metadata| {
        if metadata.len() < DELETED_ASIDE { fs::remove_file(path) } else { set_aside(path, aside) }
    }))
}

/// Gives a file another name, under which it is deleted later.
fn set_aside(path: &Path, aside: &Path) -> io::Result<()> {
    fs::rename(path, aside)?;
    DELETIONS.send(aside.to_owned()).or_else(|_| fs::remove_file(aside))
}

fn allow_missing(removed: io::Result<()>) -> io::Result<()> {
    removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// The fingerprint of a new database. It depends on the file that the database was created from.
fn first_fingerprint(image: Option<BlobReference>) -> Fingerprint {
    let mut hasher = Hasher::new();
    hasher.update(b"d3b fingerprint v1\0");
    if let Some(image) = image {
        hasher.update(&image.digest.0);
    }
    let Digest(bytes) = hasher.finish();
    Fingerprint(*bytes.first_chunk().expect("a SHA-256 digest has 32 bytes"))
}

/// Copies an uploaded file. `io::copy` shares the blocks of the original, if the file system can do that.
///
/// The copy is compared with the digest, so that damage on one disk cannot change the outcome of an entry.
fn copy((blob, from): (BlobReference, &Path), to: &Path) -> Result<(), InstallError> {
    let copy = || {
        let mut source = File::open(from)?;
        let mut target = File::create_new(to)?;
        while io::copy(&mut source.by_ref().take(SYNC_BYTES), &mut target)? == SYNC_BYTES {
            target.sync_data()?;
        }
        checksum::seal(to, to, &blob.digest)
    };
    copy().map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => InstallError::Corrupt(blob),
        _ => InstallError::Io(to.to_owned(), error),
    })
}

/// Writes to the copy of an uploaded file. It is rejected if that fails because of its content: damage that the check
/// did not find, tables with reserved names, or rows that violate a unique index.
fn write_image(path: &Path, work: impl FnOnce(&Connection) -> rusqlite::Result<()>) -> Result<(), InstallError> {
    write(path, work).map_err(|error| match error {
        InstallError::Sqlite(error) => InstallError::of_check(error.into(), path),
        error => error,
    })
}

/// Writes to a file that is not in use yet, or creates it. Then marks it as a database in WAL mode. So SQLite has nothing to
/// convert when the database is first opened.
fn write(path: &Path, work: impl FnOnce(&Connection) -> rusqlite::Result<()>) -> Result<(), InstallError> {
    let (connection, guard) = connection::open_unfinished(path)?;
    guard.set(Mode::Internal);
    connection.execute_batch("BEGIN IMMEDIATE")?;
    let written = work(&connection);
    checksum::check(&connection).and(written)?;
    connection.execute_batch("COMMIT")?;
    connection.close().map_err(|(_, error)| InstallError::Sqlite(error))?;
    let log = log_path(path);
    if log.exists() {
        let error = io::Error::other("the write-ahead log of an uploaded file could not be folded into it");
        return Err(InstallError::Io(log, error));
    }
    connection::set_wal_mode(path).map_err(|error| InstallError::Io(path.to_owned(), error))
}
