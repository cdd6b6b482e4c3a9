//! Opens connections to database files, with the settings that SQL must find the same on every replica.

use std::ffi::CStr;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::limits::Limit;
use rusqlite::{Connection, OpenFlags};

use crate::checksum::VerifiedFile;
use crate::guard::Guard;
use crate::limits::{READ_VALUE_BYTES_MAX, SQL_BYTES_MAX};
use crate::{functions, missing, room, vfs};

/// How many pages of the write-ahead log make a commit fold it into the database. The second number is for a disk with little
/// room.
const CHECKPOINT_PAGES: (u32, u32) = (8_192, 256);
/// How many bytes of the disk the write-ahead log keeps when it starts over, for the same two cases.
const LOG_BYTES_KEPT: (u32, u32) = (64 << 20, 1 << 20);
/// A disk has little room if it has less, in bytes.
const LITTLE_ROOM: u64 = 4 << 30;

/// How long a connection waits for a lock.
pub const BUSY_MAX: Duration = Duration::from_secs(5);

/// The offsets in the first page that say whether a database is in WAL mode: 2 if it is, otherwise 1.
pub const WAL_MARKS: Range<usize> = 18..20;

/// Switches a closed database to WAL mode, without a sync.
///
/// # Errors
/// The first page is corrupt, or cannot be read or written.
pub fn set_wal_mode(path: &Path) -> io::Result<()> {
    let file = VerifiedFile::open(path)?;
    let mut page = vec![0; file.page_bytes()];
    file.read_pages(&mut page, 0)?;
    page[WAL_MARKS].fill(2);
    file.write_page(&page, 0)?;
    file.flush()
}

/// Opens the only connection that writes to a database, in WAL mode.
///
/// # Errors
/// The file cannot be opened, or is not a database.
pub fn open_writer(path: &Path) -> rusqlite::Result<(Connection, Guard)> {
    let (connection, guard) = open_for_writing(path, OpenFlags::empty())?;
    let has_room = room::free(path) >= LITTLE_ROOM;
    let choose = |(ample, little)| if has_room { ample } else { little };
    let pages = choose(CHECKPOINT_PAGES);
    let kept = choose(LOG_BYTES_KEPT);
    // Commits need no sync of their own: the last slots that a power cut takes from a database are still in the log.
    connection.execute_batch(&format!(
        "PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL; PRAGMA wal_autocheckpoint={pages}; \
         PRAGMA journal_size_limit={kept}"
    ))?;
    Ok((connection, guard))
}

/// Opens a file that is not in use yet, or creates it. It has no journal on the disk, so the file is useless if the process
/// ends before the connection is closed. Nothing is synced.
///
/// # Errors
/// The file cannot be opened or created, or is not a database.
pub fn open_unfinished(path: &Path) -> rusqlite::Result<(Connection, Guard)> {
    let (connection, guard) = open_for_writing(path, OpenFlags::SQLITE_OPEN_CREATE)?;
    // The page size only concerns new files. SQLite's default depends on the disk.
    connection.execute_batch("PRAGMA page_size=4096; PRAGMA journal_mode=MEMORY; PRAGMA synchronous=OFF")?;
    Ok((connection, guard))
}

fn open_for_writing(path: &Path, flags: OpenFlags) -> rusqlite::Result<(Connection, Guard)> {
    let (mut connection, guard) = open(path, vfs::VFS, OpenFlags::SQLITE_OPEN_READ_WRITE | flags)?;
    // Deleted content is overwritten within its page, so that no copy of the database shows it.
    connection.execute_batch("PRAGMA secure_delete=FAST")?;
    guard.limit_steps(&mut connection)?;
    Ok((connection, guard))
}

/// Opens a read-only connection.
///
/// # Errors
/// The file cannot be opened, or is not a database.
pub fn open_reader(path: &Path) -> rusqlite::Result<(Connection, Guard)> {
    open_for_reading(path, OpenFlags::SQLITE_OPEN_READ_ONLY)
}

/// Opens a connection that writes nothing, but prepares writes as the writer does: with their CHECK constraints.
pub fn open_probe(path: &Path) -> rusqlite::Result<Connection> {
    Ok(open_for_reading(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?.0)
}

fn open_for_reading(path: &Path, flags: OpenFlags) -> rusqlite::Result<(Connection, Guard)> {
    let (connection, guard) = open(path, vfs::VFS, flags)?;
    connection.execute_batch("PRAGMA query_only=ON")?;
    // Only the writer folds the log.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
    guard.set_read_only();
    Ok((connection, guard))
}

/// Opens a connection to a branch, for which its VFS is ready.
pub fn open_branch(vfs: &CStr) -> rusqlite::Result<(Connection, Guard)> {
    let (mut connection, guard) = open(Path::new("branch"), vfs, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    connection.execute_batch("PRAGMA secure_delete=FAST; PRAGMA journal_mode=MEMORY; PRAGMA synchronous=OFF")?;
    guard.limit_steps(&mut connection)?;
    Ok((connection, guard))
}

/// Opens a database in memory with one empty table, which `definition` creates. It takes any row of the original.
///
/// # Errors
/// The definition is no valid CREATE TABLE.
pub fn open_twin(definition: &str) -> rusqlite::Result<(Connection, Guard)> {
    let (connection, guard) = open(Path::new(":memory:"), vfs::VFS, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    connection.execute_batch("PRAGMA foreign_keys=OFF; PRAGMA ignore_check_constraints=ON")?;
    missing::create_table(&connection, definition)?;
    // A misspelled column must be an error.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, false)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DDL, false)?;
    Ok((connection, guard))
}

fn open(path: &Path, vfs: &CStr, flags: OpenFlags) -> rusqlite::Result<(Connection, Guard)> {
    vfs::register();
    let flags = flags | OpenFlags::SQLITE_OPEN_NO_MUTEX | OpenFlags::SQLITE_OPEN_EXRESCODE;
    let mut connection = Connection::open_with_flags_and_vfs(path, flags, vfs)?;
    connection.busy_timeout(BUSY_MAX)?;
    for (setting, value) in [
        (DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true),
        (DbConfig::SQLITE_DBCONFIG_TRUSTED_SCHEMA, false),
        (DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, true),
        // A name in double quotes that names nothing is a text, as in every SQLite.
        (DbConfig::SQLITE_DBCONFIG_DQS_DML, true),
        (DbConfig::SQLITE_DBCONFIG_DQS_DDL, true),
    ] {
        connection.set_db_config(setting, value)?;
    }
    for (limit, value) in [
        (Limit::SQLITE_LIMIT_LENGTH, READ_VALUE_BYTES_MAX),
        (Limit::SQLITE_LIMIT_SQL_LENGTH, SQL_BYTES_MAX),
        (Limit::SQLITE_LIMIT_ATTACHED, 0),
        (Limit::SQLITE_LIMIT_WORKER_THREADS, 0),
    ] {
        connection.set_limit(limit, value)?;
    }
    let guard = Guard::install(&mut connection)?;
    functions::register(&connection)?;
    connection.execute_batch("PRAGMA cell_size_check=ON")?;
    Ok((connection, guard))
}

/// Opens a complete file that nothing writes to. SQLite then takes no locks, and creates no files beside a database in
/// WAL mode.
pub fn open_immutable(path: &Path) -> rusqlite::Result<Connection> {
    vfs::register();
    let mut uri = String::from("file:");
    for byte in std::os::unix::ffi::OsStrExt::as_bytes(path.as_os_str()) {
        match byte {
            b'/' | b'.' | b'-' | b'_' | b'0'..=b'9' | b'A'..=b'Z' | b'a'..=b'z' => uri.push(char::from(*byte)),
            other => uri.push_str(&format!("%{other:02x}")),
        }
    }
    uri.push_str("?immutable=1");
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Connection::open_with_flags_and_vfs(uri, flags, vfs::VFS)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_TRUSTED_SCHEMA, false)?;
    connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, READ_VALUE_BYTES_MAX)?;
    functions::register(&connection)?;
    connection.execute_batch("PRAGMA cell_size_check=ON")?;
    Ok(connection)
}
