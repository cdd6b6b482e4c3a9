//! Opens database connections, with settings that make SQL behave identically on every replica.

use std::ffi::{CStr, c_int};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use rusqlite::config::DbConfig;
use rusqlite::limits::Limit;
use rusqlite::{Connection, OpenFlags, ffi};

use crate::checksum::VerifiedFile;
use crate::guard::Guard;
use crate::limits::{READ_VALUE_BYTES_MAX, SQL_BYTES_MAX};
use crate::{disk_space, functions, missing, vfs};

/// The WAL size at which a commit runs a checkpoint, and to which the WAL is truncated when it restarts, in bytes.
const WAL_SIZES: (u32, u32) = (32 << 20, 64 << 20);
const LOW_SPACE_WAL_SIZES: (u32, u32) = (1 << 20, 1 << 20);
/// Disk space is considered low below this many free bytes.
const LOW_SPACE_BYTES: u64 = 4 << 30;

/// The file name of an overlay. No file is opened. A relative name would depend on the working directory.
const OVERLAY: &str = "/d3b-overlay";

/// Busy timeout.
pub const BUSY_MAX: Duration = Duration::from_secs(5);

/// Offsets of the file format version bytes in the header: 2 in WAL mode, otherwise 1.
pub const WAL_MARKS: Range<usize> = 18..20;

/// Makes a new connection load only the `sqlite_d3b_` tables, so that the rest of the schema costs it almost nothing. It must
/// not change the database.
///
/// # Errors
///
/// Fails if memory runs out.
pub fn skip_user_schema(connection: &Connection) -> rusqlite::Result<()> {
    set_flag(connection, c"d3b-own-tables")
}

/// Loads a closed file's schema as a writer does, within the [limits](crate::limits::within_schema_limits) of a schema change. Other
/// read-only connections skip CHECK constraints.
///
/// # Errors
///
/// Fails if the schema cannot be loaded, with `SQLITE_NOMEM` if it exceeds a limit.
pub fn check_schema_loads(path: &Path, is_lenient: bool) -> rusqlite::Result<()> {
    let mut connection = open_immutable(path)?;
    set_flag(&connection, c"d3b-load-checks")?;
    // Reading a statistics table may allocate nothing.
    connection.progress_handler(1_000, Some(|| !crate::time_slice::has_cpu_time()))?;
    let load = || connection.prepare("SELECT 1 FROM sqlite_schema").map(drop);
    let loaded = crate::limits::within_schema_limits(crate::limits::schema_load_max(), is_lenient, load);
    crate::checksum::check(&connection).and(loaded)
}

/// Sets a flag that a patch reads.
fn set_flag(connection: &Connection, name: &std::ffi::CStr) -> rusqlite::Result<()> {
    let present = std::ptr::dangling_mut();
    // SAFETY: the connection is open, and the patch that reads the pointer only compares it with null.
    let code = unsafe { ffi::sqlite3_set_clientdata(connection.handle(), name.as_ptr(), present, None) };
    if code == ffi::SQLITE_OK { Ok(()) } else { Err(crate::error::sqlite_failure(code, None)) }
}

/// Switches a closed database to WAL mode, without syncing.
///
/// # Errors
///
/// Fails if the first page is corrupt, or cannot be read or written.
pub fn set_wal_mode(path: &Path) -> io::Result<()> {
    let file = VerifiedFile::open(path)?;
    let mut page = vec![0; file.page_bytes()];
    file.read_pages(&mut page, 0)?;
    page[WAL_MARKS].fill(2);
    file.write_page(&page, 0)?;
    file.flush()
}

/// Opens a database's only writing connection, in WAL mode.
///
/// # Errors
///
/// Fails if the file cannot be opened or is not a database.
pub fn open_writer(path: &Path) -> rusqlite::Result<(Connection, Guard)> {
    let (connection, guard) = open_for_writing(path, OpenFlags::empty())?;
    let (bytes, size_limit) = if disk_space::free(path) < LOW_SPACE_BYTES { LOW_SPACE_WAL_SIZES } else { WAL_SIZES };
    // An uploaded database keeps its page size.
    let pages = bytes / connection.query_row("PRAGMA page_size", [], |row| row.get::<_, u32>(0))?;
    // Commits need no fsync: any slots that a database loses in a power failure are still in the replicated log.
    connection.execute_batch(&format!(
        "PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL; PRAGMA wal_autocheckpoint={pages}; \
         PRAGMA journal_size_limit={size_limit}"
    ))?;
    Ok((connection, guard))
}

/// Opens or creates a file that is not in use yet. Its journal is temporary and nothing is synced, so the file is
/// unusable if the process exits before the connection is closed.
///
/// # Errors
///
/// Fails if the file cannot be opened or created, or is not a database.
pub fn open_unfinished(path: &Path) -> rusqlite::Result<(Connection, Guard)> {
    let (connection, guard) = open_for_writing(path, OpenFlags::SQLITE_OPEN_CREATE)?;
    // SQLite's default depends on the disk. For an existing file, the setting would apply to the result of VACUUM.
    if path.metadata().is_ok_and(|file| file.len() == 0) {
        connection.execute_batch("PRAGMA page_size=4096")?;
    }
    connection.execute_batch("PRAGMA journal_mode=MEMORY; PRAGMA synchronous=OFF")?;
    Ok((connection, guard))
}

/// Like [`open_overlay`], for changes that are no client's. There is no authorizer, and the schema can be edited.
///
/// # Errors
///
/// Fails if the overlay's pages cannot be read.
pub fn open_editable_overlay(vfs: &CStr) -> rusqlite::Result<Connection> {
    let overlay = open_untrusted(Path::new(OVERLAY), vfs, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    overlay.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, false)?;
    overlay.execute_batch("PRAGMA journal_mode=MEMORY; PRAGMA synchronous=OFF; PRAGMA cache_size=-2048")?;
    Ok(overlay)
}

/// Drops the virtual table modules of a connection, except the one that reads pages.
pub fn drop_modules(connection: &Connection) {
    let mut kept = [c"sqlite_dbpage".as_ptr(), std::ptr::null()];
    // SAFETY: the handle belongs to an open connection, and the list ends with a null pointer.
    unsafe { rusqlite::ffi::sqlite3_drop_modules(connection.handle(), kept.as_mut_ptr()) };
}

/// Whether the connection's file has been replaced or deleted since it was opened.
#[must_use]
pub fn has_moved(connection: &Connection) -> bool {
    let mut moved: c_int = 0;
    let argument = (&raw mut moved).cast();
    // SAFETY: the connection is open, and the opcode writes one integer.
    unsafe { ffi::sqlite3_file_control(connection.handle(), std::ptr::null(), ffi::SQLITE_FCNTL_HAS_MOVED, argument) };
    moved != 0
}

fn open_for_writing(path: &Path, flags: OpenFlags) -> rusqlite::Result<(Connection, Guard)> {
    let (mut connection, guard) = open(path, vfs::VFS, OpenFlags::SQLITE_OPEN_READ_WRITE | flags)?;
    // Deleted content is overwritten within its page. Pages that are freed as a whole keep theirs until VACUUM.
    connection.execute_batch("PRAGMA secure_delete=FAST")?;
    guard.limit_steps(&mut connection)?;
    Ok((connection, guard))
}

/// Opens a read-only connection.
///
/// # Errors
///
/// Fails if the file cannot be opened or is not a database.
pub fn open_reader(path: &Path) -> rusqlite::Result<(Connection, Guard)> {
    open_for_reading(path, OpenFlags::SQLITE_OPEN_READ_ONLY)
}

/// Opens a connection that never writes, but prepares write statements as the writer does, including their CHECK
/// constraints.
///
/// # Errors
///
/// Fails if the file cannot be opened or is not a database.
pub fn open_probe(path: &Path) -> rusqlite::Result<(Connection, Guard)> {
    open_for_reading(path, OpenFlags::SQLITE_OPEN_READ_WRITE)
}

fn open_for_reading(path: &Path, flags: OpenFlags) -> rusqlite::Result<(Connection, Guard)> {
    let (connection, guard) = open(path, vfs::VFS, flags)?;
    connection.execute_batch("PRAGMA query_only=ON")?;
    // Only the writer checkpoints the WAL.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
    guard.read_only.set(true);
    Ok((connection, guard))
}

/// Opens a connection to the transaction overlay that `vfs` has been set up to serve.
///
/// # Errors
///
/// Fails if the overlay's pages cannot be read.
pub fn open_overlay(vfs: &CStr) -> rusqlite::Result<(Connection, Guard)> {
    let (mut connection, guard) = open(Path::new(OVERLAY), vfs, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    connection.execute_batch("PRAGMA secure_delete=FAST; PRAGMA journal_mode=MEMORY; PRAGMA synchronous=OFF")?;
    guard.limit_steps(&mut connection)?;
    Ok((connection, guard))
}

/// Opens an in-memory database with one empty table, created by `definition`. Constraint checks are relaxed so that it
/// accepts any row of the original table. `encoding` is a value of `PRAGMA encoding`; it determines how text sorts.
///
/// # Errors
///
/// Fails if `definition` is not a valid CREATE TABLE statement.
pub fn open_scratch_table(definition: &str, encoding: &str) -> rusqlite::Result<(Connection, Guard)> {
    let (connection, guard) = open(Path::new(":memory:"), vfs::VFS, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    connection.execute_batch(&format!("PRAGMA encoding='{encoding}'"))?;
    connection.execute_batch("PRAGMA foreign_keys=OFF; PRAGMA ignore_check_constraints=ON")?;
    missing::create_table(&connection, definition)?;
    // A misspelled column must be an error.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, false)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DDL, false)?;
    Ok((connection, guard))
}

fn open(path: &Path, vfs: &CStr, flags: OpenFlags) -> rusqlite::Result<(Connection, Guard)> {
    let mut connection = open_untrusted(path, vfs, flags | OpenFlags::SQLITE_OPEN_EXRESCODE)?;
    connection.busy_timeout(BUSY_MAX)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, true)?;
    // A double-quoted identifier that matches nothing is a string literal, as in stock SQLite.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, true)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DDL, true)?;
    connection.set_limit(Limit::SQLITE_LIMIT_SQL_LENGTH, SQL_BYTES_MAX)?;
    connection.set_limit(Limit::SQLITE_LIMIT_ATTACHED, 0)?;
    connection.set_limit(Limit::SQLITE_LIMIT_WORKER_THREADS, 0)?;
    let guard = Guard::install(&mut connection)?;
    Ok((connection, guard))
}

/// Opens a complete file that is not being written. SQLite takes no locks and creates no sidecar files, even in WAL
/// mode.
///
/// # Errors
///
/// Fails if the file cannot be opened or is not a database.
pub fn open_immutable(path: &Path) -> rusqlite::Result<Connection> {
    let uri = format!("file:{}?immutable=1", percent_encode(path.as_os_str().as_encoded_bytes(), NON_ALPHANUMERIC));
    open_untrusted(uri.as_ref(), vfs::VFS, OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI)
}

/// Opens a file with the [defenses](https://sqlite.org/security.html) that every connection needs. Does not read the schema.
fn open_untrusted(path: &Path, vfs: &CStr, flags: OpenFlags) -> rusqlite::Result<Connection> {
    vfs::register();
    let connection = Connection::open_with_flags_and_vfs(path, flags | OpenFlags::SQLITE_OPEN_NO_MUTEX, vfs)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_TRUSTED_SCHEMA, false)?;
    connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, READ_VALUE_BYTES_MAX)?;
    functions::register(&connection)?;
    connection.execute_batch("PRAGMA cell_size_check=ON")?;
    Ok(connection)
}
