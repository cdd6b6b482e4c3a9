//! The SQLite VFS `d3b-branch`, in which the only database is a branch. Temporary files are those of the VFS `d3b`.

use std::cell::{Cell, RefCell};
use std::ffi::{CStr, c_char, c_int, c_void};
use std::mem::size_of;
use std::sync::{Once, OnceLock};

use d3b_sqlite::checksum::FILE_CONTROL_STATUS;
use d3b_sqlite::vfs;
use rusqlite::ffi;

use super::pages::{Full, Pages};

/// The name of the VFS, and of the database in it.
pub(crate) const VFS: &CStr = c"d3b-branch";

thread_local! {
    /// The pages of the branch that this thread opens next.
    static NEXT: RefCell<Option<Box<Pages>>> = const { RefCell::new(None) };
    /// Whether a branch had no room for another page.
    static FULL: Cell<bool> = const { Cell::new(false) };
}

/// Whether a branch had no room for another page on this thread since the last call.
pub(super) fn take_full() -> bool {
    FULL.replace(false)
}

/// Opens a connection with `open`, whose database has these pages.
pub(super) fn with_pages<T>(pages: Pages, open: impl FnOnce() -> T) -> T {
    register();
    NEXT.set(Some(Box::new(pages)));
    let opened = open();
    NEXT.set(None);
    opened
}

/// An open branch, as SQLite sees it.
#[repr(C)]
struct BranchFile {
    base: ffi::sqlite3_file,
    /// Owned by this file.
    pages: *mut Pages,
}

static METHODS: ffi::sqlite3_io_methods = ffi::sqlite3_io_methods {
    iVersion: 1,
    xClose: Some(close),
    xRead: Some(read),
    xWrite: Some(write),
    xTruncate: Some(truncate),
    xSync: Some(sync),
    xFileSize: Some(file_size),
    xLock: Some(lock),
    xUnlock: Some(lock),
    xCheckReservedLock: Some(check_reserved_lock),
    xFileControl: Some(file_control),
    xSectorSize: Some(sector_size),
    xDeviceCharacteristics: Some(device_characteristics),
    xShmMap: None,
    xShmLock: None,
    xShmBarrier: None,
    xShmUnmap: None,
    xFetch: None,
    xUnfetch: None,
};

/// `xOpen` of the VFS `d3b`.
type OpenFunction = unsafe extern "C" fn(
    *mut ffi::sqlite3_vfs,
    ffi::sqlite3_filename,
    *mut ffi::sqlite3_file,
    c_int,
    *mut c_int,
) -> c_int;

static OPEN_OTHERS: OnceLock<OpenFunction> = OnceLock::new();

fn register() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        vfs::register();
        // SAFETY: the VFS `d3b` was registered just now, and lives as long as the process. Its functions find in the
        // copy what they find in the original.
        unsafe {
            let others = ffi::sqlite3_vfs_find(vfs::VFS.as_ptr());
            assert!(!others.is_null(), "the VFS of all databases is registered");
            let mut copy = *others;
            copy.zName = VFS.as_ptr();
            copy.pNext = std::ptr::null_mut();
            copy.szOsFile = copy.szOsFile.max(size_of::<BranchFile>() as c_int);
            OPEN_OTHERS.set(copy.xOpen.expect("a VFS can open files")).expect("this runs once");
            copy.xOpen = Some(open);
            copy.xAccess = Some(access);
            copy.xFullPathname = Some(full_pathname);
            let copy = Box::leak(Box::new(copy));
            assert_eq!(ffi::sqlite3_vfs_register(copy, 0), ffi::SQLITE_OK, "SQLite takes another VFS");
        }
    });
}

unsafe extern "C" fn open(
    vfs: *mut ffi::sqlite3_vfs,
    name: ffi::sqlite3_filename,
    file: *mut ffi::sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    if flags & ffi::SQLITE_OPEN_MAIN_DB == 0 {
        let Some(others) = OPEN_OTHERS.get() else { return ffi::SQLITE_CANTOPEN };
        // SAFETY: SQLite's own arguments go to the function that they are for.
        return unsafe { others(vfs, name, file, flags, out_flags) };
    }
    let Some(pages) = NEXT.take() else { return ffi::SQLITE_CANTOPEN };
    // SAFETY: SQLite has allocated `szOsFile` bytes for the file, and passes a valid pointer or none for the flags.
    unsafe {
        file.cast::<BranchFile>()
            .write(BranchFile { base: ffi::sqlite3_file { pMethods: &METHODS }, pages: Box::into_raw(pages) });
        if !out_flags.is_null() {
            *out_flags = flags;
        }
    }
    ffi::SQLITE_OK
}

/// # Safety
/// [`open`] must have opened the file as a branch. SQLite uses a file on one thread at a time.
unsafe fn pages<'f>(file: *mut ffi::sqlite3_file) -> &'f mut Pages {
    // SAFETY: the caller guarantees this.
    unsafe { &mut *(*file.cast::<BranchFile>()).pages }
}

unsafe extern "C" fn close(file: *mut ffi::sqlite3_file) -> c_int {
    // SAFETY: the file was opened by `open`, and SQLite closes it once.
    drop(unsafe { Box::from_raw((*file.cast::<BranchFile>()).pages) });
    ffi::SQLITE_OK
}

unsafe extern "C" fn read(file: *mut ffi::sqlite3_file, to: *mut c_void, length: c_int, offset: i64) -> c_int {
    // SAFETY: SQLite passes a buffer of this length, for a file that `open` has opened.
    let (pages, out) =
        unsafe { (pages(file), std::slice::from_raw_parts_mut(to.cast::<u8>(), length.unsigned_abs() as usize)) };
    match pages.read(offset.unsigned_abs() as usize, out) {
        Ok(true) => ffi::SQLITE_OK,
        Ok(false) => {
            out.fill(0);
            ffi::SQLITE_IOERR_SHORT_READ
        }
        Err(_) if pages.is_corrupt() => ffi::SQLITE_IOERR_DATA,
        Err(_) => ffi::SQLITE_IOERR_READ,
    }
}

unsafe extern "C" fn write(file: *mut ffi::sqlite3_file, from: *const c_void, length: c_int, offset: i64) -> c_int {
    // SAFETY: SQLite passes a buffer of this length, for a file that `open` has opened.
    let (pages, from) =
        unsafe { (pages(file), std::slice::from_raw_parts(from.cast::<u8>(), length.unsigned_abs() as usize)) };
    match pages.write(offset.unsigned_abs() as usize, from) {
        Ok(()) => ffi::SQLITE_OK,
        Err(Full) => {
            FULL.set(true);
            ffi::SQLITE_FULL
        }
    }
}

unsafe extern "C" fn truncate(file: *mut ffi::sqlite3_file, size: i64) -> c_int {
    // SAFETY: `open` has opened the file.
    unsafe { pages(file) }.truncate(size.unsigned_abs() as usize);
    ffi::SQLITE_OK
}

unsafe extern "C" fn file_size(file: *mut ffi::sqlite3_file, size: *mut i64) -> c_int {
    // SAFETY: `open` has opened the file, and SQLite passes a valid pointer.
    unsafe { *size = pages(file).size() as i64 };
    ffi::SQLITE_OK
}

unsafe extern "C" fn sync(_: *mut ffi::sqlite3_file, _: c_int) -> c_int {
    ffi::SQLITE_OK
}

unsafe extern "C" fn lock(_: *mut ffi::sqlite3_file, _: c_int) -> c_int {
    ffi::SQLITE_OK
}

unsafe extern "C" fn check_reserved_lock(_: *mut ffi::sqlite3_file, is_locked: *mut c_int) -> c_int {
    // SAFETY: SQLite passes a valid pointer.
    unsafe { *is_locked = 0 };
    ffi::SQLITE_OK
}

unsafe extern "C" fn file_control(file: *mut ffi::sqlite3_file, operation: c_int, _: *mut c_void) -> c_int {
    // SAFETY: `open` has opened the file.
    if operation == FILE_CONTROL_STATUS && unsafe { pages(file) }.is_corrupt() {
        return ffi::SQLITE_IOERR_DATA;
    }
    ffi::SQLITE_NOTFOUND
}

unsafe extern "C" fn sector_size(_: *mut ffi::sqlite3_file) -> c_int {
    4096
}

unsafe extern "C" fn device_characteristics(_: *mut ffi::sqlite3_file) -> c_int {
    0
}

/// No file exists beside a branch.
unsafe extern "C" fn access(_: *mut ffi::sqlite3_vfs, _: *const c_char, _: c_int, exists: *mut c_int) -> c_int {
    // SAFETY: SQLite passes a valid pointer.
    unsafe { *exists = 0 };
    ffi::SQLITE_OK
}

unsafe extern "C" fn full_pathname(
    _: *mut ffi::sqlite3_vfs,
    name: *const c_char,
    length: c_int,
    out: *mut c_char,
) -> c_int {
    // SAFETY: SQLite passes a text, and a buffer of this length.
    unsafe {
        let name = CStr::from_ptr(name).to_bytes_with_nul();
        if name.len() > length.unsigned_abs() as usize {
            return ffi::SQLITE_CANTOPEN;
        }
        std::ptr::copy_nonoverlapping(name.as_ptr().cast(), out, name.len());
    }
    ffi::SQLITE_OK
}
