//! The `d3b` [VFS](https://www.sqlite.org/vfs.html): a wrapper around SQLite's Unix VFS that exposes log time to SQL
//! and reports disk failures.
//!
//! **Time.** SQLite asks its VFS for the current time in `datetime('now')`, CURRENT_TIMESTAMP, defaults and triggers.
//! In an entry's [context], the VFS returns the entry's log time; otherwise it returns the
//! wall clock.
//!
//! **Failed syncs.** After a failed sync the disk contents are unknown, and SQLite does not always report the failure.
//! The file remembers it, see [`check_syncs`].
//!
//! **Full disks.** SQLITE_FULL has three meanings: the disk is full, a table has exhausted its AUTOINCREMENT values, or
//! a temporary file would exceed its limit. The first is a local failure; the others are
//! deterministic outcomes. The context's report says which one occurred.
//!
//! **Checksums.** Every page that is read from a database file or its WAL is verified, see [`crate::checksum`].
//!
//! **Locks.** Databases are opened exclusively, through SQLite's `unix-excl` VFS. Locks and the WAL index
//! then live in process memory, and other processes find the database locked. If another process
//! opened it first, the default shared VFS is used instead. All connections to a database use the same VFS, because
//! POSIX locks are per process, so one kind of connection would replace the other's lock.

use std::collections::HashMap;
use std::ffi::{CStr, OsStr, c_char, c_int, c_void};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::ptr;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, Once, OnceLock};

use d3b::lock;
use rusqlite::{Connection, ffi};

use crate::checksum::{Checksums, FILE_CONTROL_STATUS, Verifier};
use crate::error::sqlite_failure;
use crate::limits::TemporaryFile;
use crate::wal::{FileIdentity, identity};
use crate::{context, disk_space, has_low_limits, time_slice};

/// The name of the VFS.
pub const VFS: &CStr = c"d3b";

/// The file name of the replica's log.
pub const LOG_FILE: &str = "log.sqlite3";

/// The Unix epoch in SQLite's unit: milliseconds since noon on November 24, 4714 BC (proleptic Gregorian calendar).
const UNIX_EPOCH_JULIAN_MS: i64 = 210_866_760_000_000;

/// Number of bytes that are written between free space checks.
const SPACE_CHECK_INTERVAL_BYTES: u64 = 256 << 10;

/// Bytes written since the last free space check.
static UNCHECKED_BYTES: AtomicU64 = AtomicU64::new(0);

/// The `xFileControl` opcode behind [`check_syncs`].
const FILE_CONTROL_SYNC_STATUS: c_int = FILE_CONTROL_STATUS + 1;

/// Checks that no sync of a connection's database file or WAL has failed since the last check. SQLite ignores failures in
/// the automatic checkpoint after a commit, and the next sync may succeed even though data was lost.
///
/// # Errors
///
/// Returns `SQLITE_IOERR_FSYNC` otherwise.
pub fn check_syncs(connection: &Connection) -> rusqlite::Result<()> {
    let message = "fsync failed: written data may not have reached the disk";
    check_status(connection, FILE_CONTROL_SYNC_STATUS, ffi::SQLITE_IOERR_FSYNC, message)
}

/// Fails with `message` if one of this VFS's status opcodes returns the code `bad`.
pub(super) fn check_status(connection: &Connection, opcode: c_int, bad: c_int, message: &str) -> rusqlite::Result<()> {
    assert!(opcode >= FILE_CONTROL_STATUS, "SQLite's own opcodes take an argument");
    // SAFETY: the handle belongs to an open connection, and the opcode takes no argument.
    let code = unsafe { ffi::sqlite3_file_control(connection.handle(), ptr::null(), opcode, ptr::null_mut()) };
    if code == bad { Err(sqlite_failure(code, Some(message.to_owned()))) } else { Ok(()) }
}

/// Whether the current context belongs to an entry.
pub(crate) fn is_entry() -> bool {
    context::is_set(|context| context.entry.is_some())
}

/// The time that SQLite sees in the current context, in milliseconds since the Unix epoch.
pub(crate) fn now_ms() -> u64 {
    context::note(|report| report.has_read_clock = true);
    context::get(|context| Some(context.entry?.time_ms)).unwrap_or_else(d3b::time::now_ms)
}

/// Registers the VFS with SQLite and keeps it from using the host's time zone. Later calls do nothing.
///
/// # Panics
///
/// Panics if SQLite has no Unix VFS or rejects this one. No database could be opened in that case.
pub fn register() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // SAFETY: SQLite's built-in VFS is valid for the life of the process. The copy is never freed, and the built-in
        // functions read the same fields from it as from the original.
        unsafe {
            assert_eq!(ffi::sqlite3_initialize(), ffi::SQLITE_OK, "failed to initialize SQLite");
            let original = ffi::sqlite3_vfs_find(c"unix-excl".as_ptr());
            assert!(!original.is_null(), "SQLite has no unix-excl VFS");
            let mut vfs = *original;
            vfs.zName = VFS.as_ptr();
            vfs.pNext = ptr::null_mut();
            let own = usize::try_from(vfs.szOsFile).expect("szOsFile is not negative");
            let own = own.next_multiple_of(align_of::<FileState>());
            STATE_OFFSET.set(own).expect("the offset is set only once");
            vfs.szOsFile = c_int::try_from(own + size_of::<FileState>()).expect("the file struct size fits in a C int");
            vfs.xOpen = Some(open);
            // SQLite only falls back to this if the next method is missing.
            vfs.xCurrentTime = None;
            vfs.xCurrentTimeInt64 = Some(current_time_int64);
            let vfs = Box::leak(Box::new(vfs));
            assert_eq!(ffi::sqlite3_vfs_register(vfs, 0), ffi::SQLITE_OK, "failed to register the d3b VFS");
        }
        context::local_time::install();
    });
}

unsafe extern "C" fn current_time_int64(_vfs: *mut ffi::sqlite3_vfs, out: *mut i64) -> c_int {
    // SAFETY: SQLite passes a valid pointer.
    unsafe { *out = UNIX_EPOCH_JULIAN_MS.saturating_add_unsigned(now_ms()) };
    ffi::SQLITE_OK
}

/// Per-file state, stored after the underlying VFS's part of the file struct.
struct FileState {
    /// The methods that SQLite calls. It never moves an open file, so `pMethods` can point here.
    wrapping: ffi::sqlite3_io_methods,
    /// The methods of the underlying VFS.
    original: &'static ffi::sqlite3_io_methods,
    /// `None` unless the file is a mutable database.
    database: Option<FileIdentity>,
    /// SQLite keeps it valid until the file is closed.
    name: ffi::sqlite3_filename,
    /// Whether writes to the file must leave the disk space reserve free.
    respects_reserve: bool,
    role: Role,
}

/// A connection's database file and WAL share one verifier.
enum Role {
    Database(Rc<Verifier>),
    Wal(Rc<Verifier>),
    Temporary(TemporaryFile),
    /// Journals and blobs.
    Unverified,
}

/// Index of the write lock among the WAL locks.
const WAL_WRITE_LOCK: c_int = 0;

/// Offset of [`FileState`] in an open file, after the underlying VFS's struct.
static STATE_OFFSET: OnceLock<usize> = OnceLock::new();

fn wrap(original: &ffi::sqlite3_io_methods) -> ffi::sqlite3_io_methods {
    ffi::sqlite3_io_methods {
        xClose: Some(close),
        xRead: Some(read),
        xWrite: Some(write),
        xTruncate: Some(truncate),
        xSync: Some(sync),
        xFileControl: Some(file_control),
        xShmMap: Some(index_map),
        xShmLock: Some(index_lock),
        xShmUnmap: Some(index_unmap),
        ..*original
    }
}

unsafe extern "C" fn open(
    _vfs: *mut ffi::sqlite3_vfs,
    name: ffi::sqlite3_filename,
    file: *mut ffi::sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    // SAFETY: SQLite's arguments are forwarded unchanged to the underlying `xOpen`, together with its own VFS. Its method
    // tables are static, and `szOsFile` includes the state.
    unsafe {
        let original = |vfs: *const c_char, flags| {
            let vfs = ffi::sqlite3_vfs_find(vfs);
            (*vfs).xOpen.map_or(ffi::SQLITE_CANTOPEN, |open| open(vfs, name, file, flags, out_flags))
        };
        // Nothing writes to an immutable file, and several processes may read it.
        let is_database =
            flags & ffi::SQLITE_OPEN_MAIN_DB != 0 && ffi::sqlite3_uri_boolean(name, c"immutable".as_ptr(), 0) == 0;
        let (code, database) = if is_database {
            open_database(name, file, flags, &original)
        } else {
            (original(ptr::null(), flags), None)
        };
        note_write(code);
        if code == ffi::SQLITE_OK && !(*file).pMethods.is_null() {
            let original = &*(*file).pMethods;
            let wrapping = wrap(original);
            let respects_reserve =
                flags & (ffi::SQLITE_OPEN_MAIN_DB | ffi::SQLITE_OPEN_WAL) != 0 && !may_use_reserve(name);
            let role = Role::Unverified;
            state(file).write(FileState { wrapping, original, database, name, respects_reserve, role });
            (*file).pMethods = &raw const (*state(file)).wrapping;
            match find_role(name, flags, database) {
                Ok(role) => (*state(file)).role = role,
                Err(code) => {
                    close(file);
                    (*file).pMethods = ptr::null();
                    return note_write(code);
                }
            }
            if flags & ffi::SQLITE_OPEN_READONLY != 0 && !out_flags.is_null() {
                *out_flags = *out_flags & !ffi::SQLITE_OPEN_READWRITE | ffi::SQLITE_OPEN_READONLY;
            }
        }
        code
    }
}

/// Opens the checksums of a newly opened file. `database` is set for a mutable database.
///
/// # Safety
///
/// `name` and `flags` must be the arguments of `xOpen`.
unsafe fn find_role(name: ffi::sqlite3_filename, flags: c_int, database: Option<FileIdentity>) -> Result<Role, c_int> {
    if flags & ffi::SQLITE_OPEN_WAL != 0 {
        // SAFETY: this is the name of a WAL, whose database was opened by `open`.
        return Ok(match unsafe { role(ffi::sqlite3_database_file_object(name)) } {
            Role::Database(verifier) => Role::Wal(Rc::clone(verifier)),
            _ => Role::Unverified,
        });
    }
    if flags & ffi::SQLITE_OPEN_DELETEONCLOSE != 0 {
        return TemporaryFile::claim().map(Role::Temporary).ok_or(ffi::SQLITE_NOMEM);
    }
    if flags & ffi::SQLITE_OPEN_MAIN_DB == 0 {
        return Ok(Role::Unverified);
    }
    // SAFETY: a main database has a name.
    let (path, is_immutable) = unsafe { (path(name), ffi::sqlite3_uri_boolean(name, c"immutable".as_ptr(), 0) != 0) };
    let checksums = if is_immutable {
        // Blobs have no checksum file: their digest covers them.
        crate::checksum::path(path).exists().then(|| Checksums::open(path, false, None)).transpose()?
    } else {
        let mut used = lock(&USED);
        // No identity means that the file was just deleted.
        let used = database.and_then(|identity| used.get_mut(&identity)).ok_or(ffi::SQLITE_CANTOPEN)?;
        if used.checksums.is_none() {
            used.checksums = Some(Checksums::open(path, flags & ffi::SQLITE_OPEN_CREATE != 0, database)?);
        }
        used.checksums.clone()
    };
    Ok(checksums.map_or(Role::Unverified, |checksums| Role::Database(Rc::new(Verifier::new(checksums)))))
}

/// Opens a database exclusively, or shared if another process already has it open. `original` opens the file with one
/// of SQLite's built-in VFSs.
///
/// # Safety
///
/// Must be called at the start of `xOpen`, with its arguments.
unsafe fn open_database(
    name: ffi::sqlite3_filename,
    file: *mut ffi::sqlite3_file,
    flags: c_int,
    original: &dyn Fn(*const c_char, c_int) -> c_int,
) -> (c_int, Option<FileIdentity>) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        // Held until it is decided whether this process has exclusive access.
        let mut used = lock(&USED);
        let known = identity(path(name)).and_then(|identity| used.get(&identity)).map(|used| used.is_exclusive);
        let mut own = known != Some(false);
        let mut code = ffi::SQLITE_BUSY;
        if own {
            // An exclusive lock requires a file that is open for writing. The caller still reports it to SQLite as
            // read-only.
            code = original(c"unix-excl".as_ptr(), flags & !ffi::SQLITE_OPEN_READONLY | ffi::SQLITE_OPEN_READWRITE);
            if code == ffi::SQLITE_OK && known.is_none() && !try_lock_exclusive(file) {
                if let Some(close) = (*(*file).pMethods).xClose {
                    close(file);
                }
                own = false;
            }
        }
        if !own {
            code = original(ptr::null(), flags);
        }
        let database = if code == ffi::SQLITE_OK { identity(path(name)) } else { None };
        if let Some(identity) = database {
            used.entry(identity)
                .or_insert(OpenDatabase { is_exclusive: own, connections: 0, checksums: None })
                .connections += 1;
        }
        (code, database)
    }
}

/// Tries to lock a database exclusively for this process. Returns false if another process has it open.
///
/// # Safety
///
/// The file must have just been opened by `unix-excl`, and be this process's only handle to the database.
unsafe fn try_lock_exclusive(file: *mut ffi::sqlite3_file) -> bool {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let methods = &*(*file).pMethods;
        let (Some(lock), Some(unlock)) = (methods.xLock, methods.xUnlock) else { return true };
        // Any other error recurs when SQLite itself takes a lock.
        lock(file, ffi::SQLITE_LOCK_SHARED) != ffi::SQLITE_BUSY && unlock(file, ffi::SQLITE_LOCK_NONE) == ffi::SQLITE_OK
    }
}

/// # Safety
/// The name must be valid for `'n`.
unsafe fn path<'n>(name: ffi::sqlite3_filename) -> &'n Path {
    // SAFETY: guaranteed by the caller.
    Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(name) }.to_bytes()))
}

struct OpenDatabase {
    /// Whether other processes are locked out.
    is_exclusive: bool,
    connections: usize,
    checksums: Option<Arc<Checksums>>,
}

/// The databases that this process has open. Each update is a single call, so a panic cannot leave it inconsistent.
static USED: LazyLock<Mutex<HashMap<FileIdentity, OpenDatabase>>> = LazyLock::new(Mutex::default);

/// Whether this process has a connection to a database file, other than an immutable one.
#[must_use]
pub fn is_open(path: &Path) -> bool {
    identity(path).is_some_and(|identity| lock(&USED).contains_key(&identity))
}

unsafe extern "C" fn close(file: *mut ffi::sqlite3_file) -> c_int {
    // SAFETY: the file was opened by `open`.
    let (close, database) = unsafe { (original(file).xClose, (*state(file)).database) };
    // SAFETY: as above. SQLite never drops the state.
    unsafe { (*state(file)).role = Role::Unverified };
    // SAFETY: as above.
    let close = || close.map_or(ffi::SQLITE_OK, |close| unsafe { close(file) });
    let Some(identity) = database else { return close() };
    let mut used = lock(&USED);
    let code = close();
    if let Some(OpenDatabase { connections, .. }) = used.get_mut(&identity) {
        *connections -= 1;
        if *connections == 0 {
            used.remove(&identity);
        }
    }
    code
}

/// # Safety
/// The file must have been opened by [`open`].
unsafe fn original(file: *mut ffi::sqlite3_file) -> &'static ffi::sqlite3_io_methods {
    // SAFETY: guaranteed by the caller.
    unsafe { (*state(file)).original }
}

/// Returns this VFS's state for an open file.
fn state(file: *mut ffi::sqlite3_file) -> *mut FileState {
    let at = STATE_OFFSET.get().expect("the VFS is registered before any file is opened");
    file.wrapping_byte_add(*at).cast()
}

/// # Safety
/// The file must have been opened by [`open`], and stay open for `'f`.
unsafe fn role<'f>(file: *mut ffi::sqlite3_file) -> &'f Role {
    // SAFETY: guaranteed by the caller.
    unsafe { &(*state(file)).role }
}

unsafe extern "C" fn index_lock(file: *mut ffi::sqlite3_file, first: c_int, count: c_int, flags: c_int) -> c_int {
    // SAFETY: SQLite passes valid arguments for a file opened by `open`.
    unsafe {
        if let (WAL_WRITE_LOCK, Role::Database(verifier)) = (first, role(file)) {
            verifier.write_lock_changes(flags & ffi::SQLITE_SHM_UNLOCK != 0);
        }
        original(file).xShmLock.map_or(ffi::SQLITE_IOERR_SHMLOCK, |lock| lock(file, first, count, flags))
    }
}

unsafe extern "C" fn index_map(
    file: *mut ffi::sqlite3_file,
    region: c_int,
    bytes: c_int,
    extend: c_int,
    out: *mut *mut c_void,
) -> c_int {
    // SAFETY: the file was opened by `open`, and SQLite passes a valid pointer.
    unsafe {
        let code = original(file).xShmMap.map_or(ffi::SQLITE_IOERR_SHMMAP, |map| map(file, region, bytes, extend, out));
        if let (ffi::SQLITE_OK, 0, Role::Database(verifier)) = (code, region, role(file)) {
            verifier.set_index((*out).cast());
        }
        code
    }
}

unsafe extern "C" fn index_unmap(file: *mut ffi::sqlite3_file, deletes_log: c_int) -> c_int {
    // SAFETY: the file was opened by `open`.
    unsafe {
        if let Role::Database(verifier) = role(file) {
            verifier.set_index(ptr::null_mut());
        }
        original(file).xShmUnmap.map_or(ffi::SQLITE_OK, |unmap| unmap(file, deletes_log))
    }
}

/// Whether a file belongs to the catalogue or to the replica's log, for which [`disk_space::reserve_bytes`] is reserved.
///
/// # Safety
/// The name must be valid.
unsafe fn may_use_reserve(name: ffi::sqlite3_filename) -> bool {
    static ID: LazyLock<String> = LazyLock::new(|| d3b::DatabaseId::catalogue().to_string());
    // SAFETY: guaranteed by the caller.
    let name = unsafe { path(name) }.file_name().unwrap_or_default().as_bytes();
    name.starts_with(ID.as_bytes()) || name.starts_with(LOG_FILE.as_bytes())
}

/// Whether a database may write another `length` bytes without using the reserve ([`disk_space::reserve_bytes`]).
fn stays_above_reserve(file: &FileState, length: u64) -> bool {
    let reserve = disk_space::reserve_bytes().max(u64::from(has_low_limits()));
    let unchecked = UNCHECKED_BYTES.fetch_add(length, Ordering::Relaxed) + length;
    if !file.respects_reserve || reserve == 0 || unchecked < SPACE_CHECK_INTERVAL_BYTES && !has_low_limits() {
        return true;
    }
    UNCHECKED_BYTES.store(0, Ordering::Relaxed);
    // SAFETY: the file is open, and every file that respects the reserve has a name.
    disk_space::free(unsafe { path(file.name) }) >= reserve
}

/// Records whether a write's result code indicates an OS error or a full disk.
fn note_write(code: c_int) -> c_int {
    if matches!(code & 0xff, ffi::SQLITE_FULL | ffi::SQLITE_IOERR) {
        context::note(|report| report.has_failed_write = true);
    }
    if code & 0xff == ffi::SQLITE_FULL {
        context::note(|report| report.is_disk_full = true);
    }
    code
}

/// Records whether a read's result code indicates an OS error.
fn note_read(code: c_int) -> c_int {
    if !matches!(code, ffi::SQLITE_OK | ffi::SQLITE_IOERR_SHORT_READ | ffi::SQLITE_IOERR_DATA) {
        context::note(|report| report.has_failed_read = true);
    }
    code
}

unsafe extern "C" fn read(file: *mut ffi::sqlite3_file, to: *mut c_void, length: c_int, offset: i64) -> c_int {
    time_slice::heartbeat();
    // SAFETY: SQLite passes a buffer of this length, and a file opened by `open`.
    unsafe {
        let Some(original) = original(file).xRead else { return ffi::SQLITE_IOERR_READ };
        let read = |to: &mut [u8], at: u64| original(file, to.as_mut_ptr().cast(), to.len() as c_int, at.cast_signed());
        let buffer = || std::slice::from_raw_parts_mut(to.cast::<u8>(), length.unsigned_abs() as usize);
        note_read(match role(file) {
            Role::Database(verifier) => verifier.read_database(buffer(), offset.unsigned_abs(), &read),
            Role::Wal(verifier) => verifier.read_wal(buffer(), offset.unsigned_abs(), &read),
            Role::Temporary(_) | Role::Unverified => original(file, to, length, offset),
        })
    }
}

unsafe extern "C" fn write(file: *mut ffi::sqlite3_file, from: *const c_void, length: c_int, offset: i64) -> c_int {
    time_slice::heartbeat();
    #[cfg(feature = "testing")]
    if crate::testing::write_fails() {
        return ffi::SQLITE_IOERR_WRITE;
    }
    // SAFETY: the file was opened by `open`.
    let state = unsafe { &*state(file) };
    if !stays_above_reserve(state, length.unsigned_abs().into()) {
        return note_write(ffi::SQLITE_FULL);
    }
    if let Role::Temporary(temporary) = &state.role
        && !temporary.grow(offset.unsigned_abs() + u64::from(length.unsigned_abs()))
    {
        return ffi::SQLITE_FULL;
    }
    // SAFETY: SQLite passes valid arguments for a file opened by `open`.
    unsafe {
        let mut code = original(file).xWrite.map_or(ffi::SQLITE_IOERR_WRITE, |write| write(file, from, length, offset));
        let bytes = || std::slice::from_raw_parts(from.cast::<u8>(), length.unsigned_abs() as usize);
        match role(file) {
            Role::Database(verifier) if code == ffi::SQLITE_OK => {
                code = verifier.wrote_database(bytes(), offset.unsigned_abs())
            }
            Role::Wal(verifier) => verifier.wrote_wal(bytes(), offset.unsigned_abs(), code == ffi::SQLITE_OK),
            _ => {}
        }
        note_write(code)
    }
}

unsafe extern "C" fn truncate(file: *mut ffi::sqlite3_file, size: i64) -> c_int {
    #[cfg(feature = "testing")]
    if crate::testing::write_fails() {
        return ffi::SQLITE_IOERR_TRUNCATE;
    }
    // SAFETY: SQLite passes valid arguments for a file opened by `open`.
    unsafe {
        let truncate = || original(file).xTruncate.map_or(ffi::SQLITE_IOERR_TRUNCATE, |truncate| truncate(file, size));
        let Role::Database(verifier) = role(file) else { return note_write(truncate()) };
        let mut old_size = 0;
        let code = original(file).xFileSize.map_or(ffi::SQLITE_IOERR_FSTAT, |get| get(file, &raw mut old_size));
        let forget = || verifier.truncated_database(size.unsigned_abs(), old_size.unsigned_abs());
        note_write(and_then(and_then(code, truncate), forget))
    }
}

/// Runs `next` if `code` is a success.
fn and_then(code: c_int, next: impl FnOnce() -> c_int) -> c_int {
    if code == ffi::SQLITE_OK { next() } else { code }
}

unsafe extern "C" fn sync(file: *mut ffi::sqlite3_file, flags: c_int) -> c_int {
    // On macOS, fsync does not flush the drive's cache. This flag makes SQLite use F_FULLFSYNC, as `File::sync_all` does.
    let flags = if cfg!(target_os = "macos") { flags | ffi::SQLITE_SYNC_FULL } else { flags };
    let sync = || {
        #[cfg(feature = "testing")]
        if crate::testing::FAILS_NEXT_SYNC.replace(false) {
            return ffi::SQLITE_IOERR_FSYNC;
        }
        // SAFETY: SQLite passes valid arguments for a file opened by `open`.
        unsafe { original(file).xSync.map_or(ffi::SQLITE_IOERR_FSYNC, |sync| sync(file, flags)) }
    };
    // SAFETY: the file was opened by `open`, and stays open during this call.
    let (verifier, code) = match unsafe { role(file) } {
        Role::Database(verifier) => (verifier, and_then(sync(), || verifier.synced_database())),
        Role::Wal(verifier) => (verifier, verifier.sync_wal(sync)),
        Role::Temporary(_) | Role::Unverified => return sync(),
    };
    verifier.has_failed_sync.update(|has_failed| has_failed || code != ffi::SQLITE_OK);
    code
}

unsafe extern "C" fn file_control(file: *mut ffi::sqlite3_file, operation: c_int, argument: *mut c_void) -> c_int {
    // SAFETY: SQLite passes valid arguments for a file opened by `open`.
    unsafe {
        match (operation, role(file)) {
            (FILE_CONTROL_STATUS, Role::Database(verifier)) => verifier.status(),
            (FILE_CONTROL_SYNC_STATUS, Role::Database(verifier)) if verifier.has_failed_sync.take() => {
                ffi::SQLITE_IOERR_FSYNC
            }
            // SQLite sends this at the end of a commit without a WAL, even if it does not sync.
            (ffi::SQLITE_FCNTL_SYNC, Role::Database(verifier)) => note_write(verifier.flush()),
            _ => original(file)
                .xFileControl
                .map_or(ffi::SQLITE_NOTFOUND, |control| note_write(control(file, operation, argument))),
        }
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::OpenFlags;

    use super::*;
    use crate::context::{OperationContext, observe};
    use crate::random::EntrySource;

    fn connection(directory: &tempfile::TempDir) -> Connection {
        register();
        Connection::open_with_flags_and_vfs(directory.path().join("db"), OpenFlags::default(), VFS).unwrap()
    }

    #[test]
    fn sql_sees_entry_time() {
        let directory = tempfile::TempDir::new().unwrap();
        let connection = connection(&directory);
        connection.execute_batch("CREATE TABLE t(x, at DEFAULT CURRENT_TIMESTAMP)").unwrap();
        let entry = EntrySource::new(951_782_400_123, 0);
        let mut texts: Vec<String> = Vec::new();
        OperationContext { entry: Some(&entry), ..OperationContext::default() }.run(|| {
            for sql in ["SELECT datetime('now')", "SELECT strftime('%Y-%m-%d %H:%M:%f')", "SELECT julianday('now')"] {
                texts.push(
                    connection
                        .query_row(sql, [], |row| row.get::<_, rusqlite::types::Value>(0))
                        .map(|v| format!("{v:?}"))
                        .unwrap(),
                );
            }
            connection.execute("INSERT INTO t(x) VALUES(1)", []).unwrap();
        });
        assert_eq!(texts[0], "Text(\"2000-02-29 00:00:00\")");
        assert_eq!(texts[1], "Text(\"2000-02-29 00:00:00.123\")");
        assert!(texts[2].starts_with("Real(2451603.5"), "{}", texts[2]);
        let at: String = connection.query_row("SELECT at FROM t", [], |row| row.get(0)).unwrap();
        assert_eq!(at, "2000-02-29 00:00:00");
        let later: bool = connection.query_row("SELECT datetime('now') > '2020-01-01'", [], |row| row.get(0)).unwrap();
        assert!(later, "the wall clock is restored");
    }

    #[test]
    fn exhausted_autoincrement_is_not_disk_full() {
        let directory = tempfile::TempDir::new().unwrap();
        let connection = connection(&directory);
        connection.execute_batch("CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT)").unwrap();
        connection.execute_batch("INSERT INTO t VALUES(9223372036854775807)").unwrap();
        let (error, report) = observe(|| connection.execute_batch("INSERT INTO t DEFAULT VALUES").unwrap_err());
        assert_eq!(error.sqlite_error_code(), Some(rusqlite::ErrorCode::DiskFull));
        assert!(!report.is_disk_full);
    }

    #[test]
    fn detects_full_disk() {
        // Writes to this device always fail with ENOSPC.
        let device = c"/dev/full";
        register();
        // SAFETY: the file struct has the size that the VFS requires, and is opened and closed by its own methods.
        let ((), report) = observe(|| unsafe {
            let vfs = ffi::sqlite3_vfs_find(VFS.as_ptr());
            let mut memory = vec![0_u64; usize::try_from((*vfs).szOsFile).unwrap().div_ceil(8)];
            let file: *mut ffi::sqlite3_file = memory.as_mut_ptr().cast();
            let flags = ffi::SQLITE_OPEN_READWRITE | ffi::SQLITE_OPEN_TEMP_DB;
            let code = (*vfs).xOpen.unwrap()(vfs, device.as_ptr(), file, flags, ptr::null_mut());
            assert_eq!(code, ffi::SQLITE_OK);
            let bytes = [0_u8; 16];
            let code = (*(*file).pMethods).xWrite.unwrap()(file, bytes.as_ptr().cast(), 16, 0);
            assert_eq!(code, ffi::SQLITE_FULL);
            (*(*file).pMethods).xClose.unwrap()(file);
        });
        assert!(report.is_disk_full);
    }

    #[cfg(feature = "testing")]
    #[test]
    fn a_failed_sync_belongs_to_its_file() {
        let directories = [(); 2].map(|()| tempfile::TempDir::new().unwrap());
        let [failing, other] = directories.each_ref().map(connection);
        let setup =
            "PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL; CREATE TABLE t(x); PRAGMA wal_autocheckpoint=1";
        failing.execute_batch(setup).unwrap();
        crate::testing::fail_next_sync();
        // SQLite ignores the failure of the checkpoint after this commit.
        failing.execute_batch("INSERT INTO t VALUES(1)").unwrap();
        other.execute_batch(setup).unwrap();
        check_syncs(&other).unwrap();
        failing.execute_batch("INSERT INTO t VALUES(2)").unwrap();
        check_syncs(&failing).unwrap_err();
        check_syncs(&failing).unwrap();
    }
}
