//! Opening and closing connections.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ffi::{CStr, CString, OsStr, c_int, c_void};
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::ptr::{null, null_mut};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use d3b::client::Body;
use d3b::marker::{Header, Marker};
use d3b::{DatabaseName, links, lock};
use libsqlite3_sys as ffi;

use super::forwarded::pass_temp_directory;
use super::handles::{Db, Filename, Linked, Locked, Shared, Text, export, register, unregister, utf16};
use crate::connection::{Connection, OpenOptions};
use crate::error::{Error, Result};
use crate::local::library::real;
use crate::local::prepared::bytes;
use crate::local::schema::SchemaCopy;
use crate::remote::cluster::{Cluster, unique_id};

/// For test suites: if set, every path counts as linked, and new databases are created in the cluster with this prefix in their names.
const LINK_ALL: &str = "D3B_LINK_ALL";

/// Automatic extensions call the real SQLite directly, so they would see the empty schema copy.
static HAS_AUTO_EXTENSION: AtomicBool = AtomicBool::new(false);

export! {
    fn sqlite3_open(name: Text, db: *mut Db) -> c_int = |real| link(real(), db, bytes(name), 0);
    fn sqlite3_open16(name: *const c_void, db: *mut Db) -> c_int = |real| link(real(), db, utf16(name, -1).as_bytes(), 0);
    fn sqlite3_open_v2(name: Text, db: *mut Db, flags: c_int, vfs: Text) -> c_int = |real| {
        link(real(), db, bytes(name), flags)
    };

    fn sqlite3_close(handle: Db) -> c_int = |db, real| {
        // Otherwise the real function fails with SQLITE_BUSY.
        let is_idle = db.linked().statements.borrow().is_empty();
        let _state = close(db, is_idle);
        real()
    };
    fn sqlite3_close_v2(handle: Db) -> c_int = |db, real| {
        let _state = close(db, true);
        real()
    };

    fn sqlite3_auto_extension(entry: *const c_void) -> c_int = |real| {
        HAS_AUTO_EXTENSION.store(true, Ordering::Relaxed);
        real()
    };
    fn sqlite3_reset_auto_extension() -> () = |real| {
        HAS_AUTO_EXTENSION.store(false, Ordering::Relaxed);
        real();
    };
}

fn close(db: Locked, can_close: bool) -> impl Sized {
    db.linked().tracing.get().emit(ffi::SQLITE_TRACE_CLOSE, db.schema.handle().cast(), null_mut());
    db.linked().is_closed.set(can_close);
    release_if_closed(db)
}

/// Ends a closed connection once it has no statements. This unlocks it, because the next call of the real SQLite may free the
/// mutex. Keep the result until after that call.
pub(super) fn release_if_closed(db: Locked) -> impl Sized {
    if db.linked().is_closed.get() && db.linked().statements.borrow().is_empty() {
        db.stream.abandon();
        unregister(db.schema.handle());
    }
    db.unlock()
}

/// Replaces a connection that the real SQLite has just opened, if its path is linked. That way, the real SQLite interprets
/// URIs and flags. It does not reject a marker until the first statement.
///
/// # Safety
///
/// If `opened` is `SQLITE_OK` or `SQLITE_CANTOPEN`, `db` must point to a new connection that no other thread knows yet.
unsafe fn link(opened: c_int, db: *mut Db, name: &[u8], flags: c_int) -> c_int {
    pass_temp_directory();
    // SAFETY: `*db` is open or NULL, as the caller guarantees. `filename` is not used after that connection is closed, and `*db`
    // is then only used if it was reopened.
    unsafe {
        let mut path = CString::default();
        // File permissions do not count: a marker may well be on a read-only mount.
        let mut is_readonly = flags & ffi::SQLITE_OPEN_READONLY != 0;
        let target = match opened & 0xff {
            ffi::SQLITE_OK => {
                let filename = real!(sqlite3_db_filename(*db, c"main".as_ptr()));
                if !filename.is_null() && *filename != 0 {
                    CStr::from_ptr(filename).clone_into(&mut path);
                    is_readonly |= has_readonly_mode(filename)
                        || real!(sqlite3_uri_boolean(filename, c"immutable".as_ptr(), 0)) != 0;
                }
                find_target(Path::new(OsStr::from_bytes(path.to_bytes())), name, is_readonly)
            }
            // Explain why a linked path has no file.
            ffi::SQLITE_CANTOPEN if matches!(written_path(name).try_exists(), Ok(false)) => {
                resolve(&written_path(name)).map(|_| None)
            }
            _ => Ok(None),
        };
        let Some(target) = target.transpose() else { return opened };
        real!(sqlite3_close(*db));
        let kept = ffi::SQLITE_OPEN_NOMUTEX | ffi::SQLITE_OPEN_FULLMUTEX | ffi::SQLITE_OPEN_EXRESCODE;
        match real!(sqlite3_open_v2(c":memory:".as_ptr(), db, flags & kept | ffi::SQLITE_OPEN_READWRITE, null())) {
            ffi::SQLITE_OK => {}
            failed => return failed,
        }
        let linked = target.and_then(|Target { marker, lease }| {
            if HAS_AUTO_EXTENSION.load(Ordering::Relaxed) {
                return Err(Error::unsupported("sqlite3_auto_extension"));
            }
            let filename = Filename::new(&path);
            let options = OpenOptions { path, is_readonly, accepts_uris: flags & ffi::SQLITE_OPEN_URI != 0 };
            let linked = Linked {
                connection: Connection::new(SchemaCopy::new(*db), &marker, options)?,
                mutex: real!(sqlite3_db_mutex(*db)),
                filename,
                statements: RefCell::default(),
                status: Cell::default(),
                has_extended_codes: Cell::new(flags & ffi::SQLITE_OPEN_EXRESCODE != 0),
                transaction_state: Cell::new(ffi::SQLITE_TXN_NONE),
                tracing: Cell::default(),
                is_closed: Cell::new(false),
                rowid_override: Cell::new(None),
                _lease: lease,
            };
            register(*db, Arc::new(Shared(linked)));
            Ok(())
        });
        let Err(error) = linked else { return ffi::SQLITE_OK };
        // A program that ignores the error must not write to memory.
        let copy = SchemaCopy::new(*db);
        let _ = copy.execute("PRAGMA query_only=1");
        copy.report(Err(Error { code: ffi::SQLITE_CANTOPEN, ..error }))
    }
}

/// Whether any `mode` parameter is `ro`. SQLite applies all of them, but `sqlite3_uri_parameter` returns the first.
///
/// # Safety
///
/// `filename` must come from `sqlite3_db_filename`.
unsafe fn has_readonly_mode(filename: Text) -> bool {
    // SAFETY: each key is a C string, and its value follows it. See https://sqlite.org/c3ref/vfs.html.
    unsafe {
        let mut keys =
            (0..c_int::MAX).map(|index| real!(sqlite3_uri_key(filename, index))).take_while(|key| !key.is_null());
        keys.any(|key| CStr::from_ptr(key) == c"mode" && CStr::from_ptr(key.add("mode\0".len())) == c"ro")
    }
}

/// The cluster database that a connection uses.
struct Target {
    marker: Marker,
    lease: Option<Arc<dyn Any>>,
}

/// `path` is empty for an in-memory or temporary database, and `name` is what the program passed.
fn find_target(path: &Path, name: &[u8], is_readonly: bool) -> Result<Option<Target>> {
    let target = |marker| Target { marker, lease: None };
    let Ok(prefix) = std::env::var(LINK_ALL) else {
        // SQLite has resolved the symbolic links in `path`, but they may be linked too.
        let Ok(opened) = path.canonicalize() else { return Ok(None) };
        let written = Some(written_path(name)).filter(|written| written.canonicalize().is_ok_and(|it| it == opened));
        return Ok(resolve(&written.unwrap_or(opened))?.map(target));
    };
    let marker = Marker::read(path)?;
    if marker.is_some() || is_readonly {
        return Ok(marker.map(target));
    }
    if path.as_os_str().is_empty() {
        let temporary = TemporaryDatabase::open(&prefix, &String::from_utf8_lossy(name))?;
        return Ok(Some(Target { marker: temporary.marker.clone(), lease: Some(temporary) }));
    }
    if !path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() == 0) {
        return Ok(None);
    }
    let marker = create_database(&prefix)?;
    marker.write(path, Header::default())?;
    Ok(Some(target(marker)))
}

/// Returns the marker at a linked path. The first error is also printed, because programs such as Trac hide why opening has failed.
fn resolve(path: &Path) -> Result<Option<Marker>> {
    static HAS_PRINTED: AtomicBool = AtomicBool::new(false);
    links::resolve(path).map_err(cannot_open).inspect_err(|error| {
        if !HAS_PRINTED.swap(true, Ordering::Relaxed) && has_original_stderr() {
            let _ = writeln!(std::io::stderr(), "{}", error.message);
        }
    })
}

/// Whether descriptor 2 is what it was at the first call, when the library was loaded. A daemon may reuse it for a file.
pub(super) fn has_original_stderr() -> bool {
    static ORIGINAL: OnceLock<Option<(u64, u64)>> = OnceLock::new();
    let current = std::fs::metadata("/proc/self/fd/2").ok().map(|file| (file.dev(), file.ino()));
    ORIGINAL.get_or_init(|| current).is_some_and(|original| Some(original) == current)
}

/// Returns the path in a file name or [URI](https://www.sqlite.org/uri.html).
fn written_path(name: &[u8]) -> PathBuf {
    let Some(uri) = name.strip_prefix(b"file:") else { return OsStr::from_bytes(name).into() };
    let path = uri.split(|byte| b"?#".contains(byte)).next().unwrap_or(uri);
    let path = path.strip_prefix(b"//localhost").or(path.strip_prefix(b"//")).unwrap_or(path);
    OsStr::from_bytes(&Vec::from_iter(percent_encoding::percent_decode(path))).into()
}

fn cannot_open(cause: impl std::fmt::Display) -> Error {
    Error::d3b(ffi::SQLITE_CANTOPEN, cause)
}

fn create_database(prefix: &str) -> Result<Marker> {
    let endpoints = std::env::var("D3B_ENDPOINTS").map_err(|_| cannot_open("D3B_LINK_ALL requires D3B_ENDPOINTS"))?;
    let marker = Marker {
        database: DatabaseName::new(format!("{prefix}{}", unique_id().simple())).map_err(cannot_open)?,
        endpoints: endpoints.split(',').map(str::to_owned).collect(),
        ca_file: None,
    };
    Cluster::new(&marker)?.upload(Body::default())?;
    Ok(marker)
}

/// The substitute for an in-memory database under [`LINK_ALL`]. Deleted on drop.
struct TemporaryDatabase {
    marker: Marker,
    process: u32,
}

impl TemporaryDatabase {
    fn open(prefix: &str, name: &str) -> Result<Arc<TemporaryDatabase>> {
        static SHARED: Mutex<BTreeMap<String, Weak<TemporaryDatabase>>> = Mutex::new(BTreeMap::new());
        let create =
            || Ok(Arc::new(TemporaryDatabase { marker: create_database(prefix)?, process: std::process::id() }));
        let Some((name, _)) = name.split_once('?').filter(|(_, query)| query.contains("cache=shared")) else {
            return create();
        };
        let mut shared = lock(&SHARED);
        let database = shared.get(name).and_then(Weak::upgrade).map_or_else(create, Ok)?;
        shared.insert(name.to_owned(), Arc::downgrade(&database));
        Ok(database)
    }
}

impl Drop for TemporaryDatabase {
    fn drop(&mut self) {
        if self.process == std::process::id() {
            let _ = Cluster::new(&self.marker).and_then(|cluster| cluster.delete());
        }
    }
}
