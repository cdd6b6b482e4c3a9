//! The SQLite VFS for overlays. Its only database is the overlay; temporary files are delegated to the `d3b` VFS.

use std::cell::RefCell;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::sync::Once;

use d3b_sqlite::checksum::FILE_CONTROL_STATUS;
use d3b_sqlite::{context, limits, vfs};
use rusqlite::ffi;

use super::pages::{Full, Pages};
use crate::database::Database;

/// The name of both the VFS and its database.
pub(crate) const VFS: &CStr = c"d3b-overlay";

thread_local! {
    /// The pages for the overlay that this thread opens next.
    static NEXT: RefCell<Option<Box<Pages>>> = const { RefCell::new(None) };
}

/// Calls `open` to create a connection whose database is backed by `pages`.
pub(super) fn with_pages<T>(pages: Pages, open: impl FnOnce() -> T) -> T {
    register();
    NEXT.set(Some(Box::new(pages)));
    let opened = open();
    NEXT.set(None);
    opened
}

/// Returns the pages behind an overlay connection.
pub(super) fn pages_of(database: &mut Database) -> &mut Pages {
    let mut file: *mut ffi::sqlite3_file = std::ptr::null_mut();
    // SAFETY: this file control only stores a pointer to the main file, which lives as long as the connection. The
    // assertion checks that it is an overlay, and the mutable borrow keeps SQLite from using it.
    unsafe {
        let handle = database.parts().0.handle();
        ffi::sqlite3_file_control(handle, c"main".as_ptr(), ffi::SQLITE_FCNTL_FILE_POINTER, (&raw mut file).cast());
        assert!(!file.is_null() && std::ptr::eq((*file).pMethods, &METHODS), "the connection is not an overlay");
        pages(file)
    }
}

/// The `sqlite3_file` subclass for an overlay.
#[repr(C)]
struct OverlayFile {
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
    xSync: Some(do_nothing),
    xFileSize: Some(file_size),
    xLock: Some(do_nothing),
    xUnlock: Some(do_nothing),
    xCheckReservedLock: Some(check_reserved_lock),
    xFileControl: Some(file_control),
    xSectorSize: None,
    xDeviceCharacteristics: Some(device_characteristics),
    xShmMap: None,
    xShmLock: None,
    xShmBarrier: None,
    xShmUnmap: None,
    xFetch: None,
    xUnfetch: None,
};

fn register() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        vfs::register();
        // SAFETY: the `d3b` VFS was just registered and lives as long as the process. Its functions find the same
        // fields in the copy as in the original.
        unsafe {
            let fallback = ffi::sqlite3_vfs_find(vfs::VFS.as_ptr());
            assert!(!fallback.is_null(), "the d3b VFS is registered");
            let mut copy = *fallback;
            copy.zName = VFS.as_ptr();
            copy.pNext = std::ptr::null_mut();
            copy.szOsFile = copy.szOsFile.max(size_of::<OverlayFile>() as c_int);
            copy.xOpen = Some(open);
            copy.xAccess = Some(access);
            let copy = Box::leak(Box::new(copy));
            assert_eq!(ffi::sqlite3_vfs_register(copy, 0), ffi::SQLITE_OK, "failed to register the overlay VFS");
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
        // SAFETY: the `d3b` VFS was registered first, and SQLite's arguments are forwarded to it unchanged.
        return unsafe {
            let fallback = (*ffi::sqlite3_vfs_find(vfs::VFS.as_ptr())).xOpen;
            fallback.map_or(ffi::SQLITE_CANTOPEN, |open| open(vfs, name, file, flags, out_flags))
        };
    }
    let Some(pages) = NEXT.take() else { return ffi::SQLITE_CANTOPEN };
    // SAFETY: SQLite has allocated `szOsFile` bytes for the file, and `out_flags` is valid or null.
    unsafe {
        file.cast::<OverlayFile>()
            .write(OverlayFile { base: ffi::sqlite3_file { pMethods: &METHODS }, pages: Box::into_raw(pages) });
        if !out_flags.is_null() {
            *out_flags = flags;
        }
    }
    ffi::SQLITE_OK
}

/// # Safety
///
/// `file` must have been opened as an overlay by [`open`]. SQLite uses a file on one thread at a time.
unsafe fn pages<'f>(file: *mut ffi::sqlite3_file) -> &'f mut Pages {
    // SAFETY: guaranteed by the caller.
    unsafe { &mut *(*file.cast::<OverlayFile>()).pages }
}

unsafe extern "C" fn close(file: *mut ffi::sqlite3_file) -> c_int {
    // SAFETY: the file was opened by `open`, and SQLite closes it once.
    drop(unsafe { Box::from_raw((*file.cast::<OverlayFile>()).pages) });
    ffi::SQLITE_OK
}

unsafe extern "C" fn read(file: *mut ffi::sqlite3_file, to: *mut c_void, length: c_int, offset: i64) -> c_int {
    if !limits::permits_page_read() {
        context::note(|report| report.has_failed_read = true);
        return ffi::SQLITE_INTERRUPT;
    }
    // SAFETY: SQLite passes a buffer of this length, and a file opened by `open`.
    let (pages, out) =
        unsafe { (pages(file), std::slice::from_raw_parts_mut(to.cast::<u8>(), length.unsigned_abs() as usize)) };
    match pages.read(offset.unsigned_abs() as usize, out) {
        Ok(true) => ffi::SQLITE_OK,
        Ok(false) => {
            out.fill(0);
            ffi::SQLITE_IOERR_SHORT_READ
        }
        Err(_) if pages.is_corrupt() => ffi::SQLITE_IOERR_DATA,
        Err(error) => {
            tracing::warn!(%error, recurring = true, "cannot read a page of a transaction's snapshot");
            ffi::SQLITE_IOERR_READ
        }
    }
}

unsafe extern "C" fn write(file: *mut ffi::sqlite3_file, from: *const c_void, length: c_int, offset: i64) -> c_int {
    // SAFETY: SQLite passes a buffer of this length, and a file opened by `open`.
    let (pages, from) =
        unsafe { (pages(file), std::slice::from_raw_parts(from.cast::<u8>(), length.unsigned_abs() as usize)) };
    match pages.write(offset.unsigned_abs() as usize, from) {
        Ok(()) => ffi::SQLITE_OK,
        Err(Full) => {
            context::note(|report| report.is_overlay_full = true);
            ffi::SQLITE_FULL
        }
    }
}

unsafe extern "C" fn truncate(file: *mut ffi::sqlite3_file, size: i64) -> c_int {
    // SAFETY: the file was opened by `open`.
    unsafe { pages(file) }.truncate(size.unsigned_abs() as usize);
    ffi::SQLITE_OK
}

unsafe extern "C" fn file_size(file: *mut ffi::sqlite3_file, size: *mut i64) -> c_int {
    // SAFETY: the file was opened by `open`, and SQLite passes a valid pointer.
    unsafe { *size = pages(file).size() as i64 };
    ffi::SQLITE_OK
}

unsafe extern "C" fn do_nothing(_: *mut ffi::sqlite3_file, _: c_int) -> c_int {
    ffi::SQLITE_OK
}

unsafe extern "C" fn check_reserved_lock(_: *mut ffi::sqlite3_file, is_locked: *mut c_int) -> c_int {
    // SAFETY: SQLite passes a valid pointer.
    unsafe { *is_locked = 0 };
    ffi::SQLITE_OK
}

unsafe extern "C" fn file_control(file: *mut ffi::sqlite3_file, operation: c_int, _: *mut c_void) -> c_int {
    // SAFETY: the file was opened by `open`.
    if operation == FILE_CONTROL_STATUS && unsafe { pages(file) }.is_corrupt() {
        return ffi::SQLITE_IOERR_DATA;
    }
    ffi::SQLITE_NOTFOUND
}

unsafe extern "C" fn device_characteristics(_: *mut ffi::sqlite3_file) -> c_int {
    0
}

/// An overlay has no journal or other sidecar files.
unsafe extern "C" fn access(_: *mut ffi::sqlite3_vfs, _: *const c_char, _: c_int, exists: *mut c_int) -> c_int {
    // SAFETY: SQLite passes a valid pointer.
    unsafe { *exists = 0 };
    ffi::SQLITE_OK
}
