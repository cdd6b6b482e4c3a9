//! Makes the n-th fallible call on the current thread fail.
//!
//! The calls are intercepted below the code under test, so new code is covered without any hooks of its own: SQLite's allocator
//! through `sqlite3_config`, its API through the linker's `--wrap` (see `build.rs`), and file I/O by defining the libc functions
//! in this executable.

use std::cell::Cell;
use std::ffi::{c_char, c_int, c_long, c_uint, c_void};
use std::sync::OnceLock;

use rusqlite::ffi;

/// A class of fallible calls, and how they fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// `sqlite3_prepare_v3` and `sqlite3_step` return `SQLITE_MISUSE`.
    SqliteCall,
    /// An allocation by SQLite fails.
    Allocation,
    /// A file system call fails with `EIO`.
    Io,
    /// A write fails with `ENOSPC`.
    DiskFull,
}

#[derive(Debug, Clone, Copy)]
struct Injection {
    fault: Fault,
    /// The index of the call that fails.
    at: u64,
    /// Whether all later calls fail too.
    is_persistent: bool,
    calls: u64,
    is_paused: bool,
}

thread_local! {
    static INJECTION: Cell<Option<Injection>> = const { Cell::new(None) };
}

/// Makes the call with the index `at` fail. Calls are only counted inside [`counting`].
pub fn arm(fault: Fault, at: u64, is_persistent: bool) {
    INJECTION.set(Some(Injection { fault, at, is_persistent, calls: 0, is_paused: true }));
}

/// Stops injecting, and returns how many calls were counted.
pub fn disarm() -> u64 {
    INJECTION.take().map_or(0, |injection| injection.calls)
}

pub fn has_fired() -> bool {
    INJECTION.get().is_some_and(|injection| injection.calls > injection.at)
}

pub fn counting<T>(work: impl FnOnce() -> T) -> T {
    let pause = |is_paused| INJECTION.set(INJECTION.get().map(|injection| Injection { is_paused, ..injection }));
    pause(false);
    let result = work();
    pause(true);
    result
}

fn fails(fault: Fault) -> bool {
    let Some(injection) = INJECTION.get().filter(|it| it.fault == fault && !it.is_paused) else { return false };
    INJECTION.set(Some(Injection { calls: injection.calls + 1, ..injection }));
    injection.calls == injection.at || injection.is_persistent && injection.calls > injection.at
}

static ALLOCATOR: OnceLock<SystemAllocator> = OnceLock::new();

struct SystemAllocator {
    allocate: unsafe extern "C" fn(c_int) -> *mut c_void,
    reallocate: unsafe extern "C" fn(*mut c_void, c_int) -> *mut c_void,
}

unsafe extern "C" {
    /// The hook that the patched SQLite calls when `malloc` returns null.
    safe fn d3b_memory_failed();
    fn __real_sqlite3_step(statement: *mut ffi::sqlite3_stmt) -> c_int;
    fn __real_sqlite3_prepare_v3(
        connection: *mut ffi::sqlite3,
        sql: *const c_char,
        bytes: c_int,
        flags: c_uint,
        statement: *mut *mut ffi::sqlite3_stmt,
        tail: *mut *const c_char,
    ) -> c_int;
}

/// Wraps SQLite's allocator. Must be called before SQLite is initialized.
pub fn wrap_allocator() {
    unsafe extern "C" fn allocate(size: c_int) -> *mut c_void {
        // SAFETY: the argument is forwarded unchanged to SQLite's original allocator.
        unless_out_of_memory(|system| unsafe { (system.allocate)(size) })
    }
    unsafe extern "C" fn reallocate(old: *mut c_void, size: c_int) -> *mut c_void {
        // SAFETY: as above.
        unless_out_of_memory(|system| unsafe { (system.reallocate)(old, size) })
    }
    // SAFETY: both options take a pointer to this struct, which SQLite copies. All zeros is a valid value for it.
    unsafe {
        let mut methods: ffi::sqlite3_mem_methods = std::mem::zeroed();
        assert_eq!(ffi::sqlite3_config(ffi::SQLITE_CONFIG_GETMALLOC, &raw mut methods), ffi::SQLITE_OK);
        ALLOCATOR.get_or_init(|| SystemAllocator {
            allocate: methods.xMalloc.replace(allocate).unwrap(),
            reallocate: methods.xRealloc.replace(reallocate).unwrap(),
        });
        assert_eq!(ffi::sqlite3_config(ffi::SQLITE_CONFIG_MALLOC, &raw const methods), ffi::SQLITE_OK);
    }
}

fn unless_out_of_memory(allocate: impl FnOnce(&SystemAllocator) -> *mut c_void) -> *mut c_void {
    if fails(Fault::Allocation) {
        d3b_memory_failed();
        return std::ptr::null_mut();
    }
    allocate(ALLOCATOR.get().unwrap())
}

thread_local! {
    static IS_IN_SQLITE: Cell<bool> = const { Cell::new(false) };
}

/// Some linkers also wrap the calls that SQLite makes to itself. Those are not injection points.
fn call_sqlite(call: impl FnOnce() -> c_int) -> c_int {
    let is_nested = IS_IN_SQLITE.replace(true);
    let code = if !is_nested && fails(Fault::SqliteCall) { ffi::SQLITE_MISUSE } else { call() };
    IS_IN_SQLITE.set(is_nested);
    code
}

#[unsafe(no_mangle)]
unsafe extern "C" fn __wrap_sqlite3_step(statement: *mut ffi::sqlite3_stmt) -> c_int {
    // SAFETY: the argument is forwarded unchanged to the wrapped function.
    call_sqlite(|| unsafe { __real_sqlite3_step(statement) })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn __wrap_sqlite3_prepare_v3(
    connection: *mut ffi::sqlite3,
    sql: *const c_char,
    bytes: c_int,
    flags: c_uint,
    statement: *mut *mut ffi::sqlite3_stmt,
    tail: *mut *const c_char,
) -> c_int {
    // SAFETY: the arguments are forwarded unchanged to the wrapped function.
    call_sqlite(|| unsafe { __real_sqlite3_prepare_v3(connection, sql, bytes, flags, statement, tail) })
}

fn call_system(is_write: bool, call: impl FnOnce() -> c_long) -> c_long {
    let errno = if fails(Fault::Io) {
        libc::EIO
    } else if is_write && fails(Fault::DiskFull) {
        libc::ENOSPC
    } else {
        return call();
    };
    // SAFETY: the pointer refers to this thread's errno.
    unsafe { *libc::__errno_location() = errno };
    -1
}

/// Defines a libc function that makes the underlying system call, unless a fault is due.
macro_rules! intercept {
    ($($name:ident($($parameter:ident: $type:ty),*) -> $result:ty, writes: $writes:expr => ($($argument:expr),*);)*) => {$(
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($parameter: $type),*) -> $result {
            // SAFETY: the arguments are forwarded unchanged to the corresponding system call.
            call_system($writes, || unsafe { libc::syscall($($argument),*) }) as $result
        }
    )*};
}

type Text = *const c_char;

intercept! {
    open64(path: Text, flags: c_int, mode: c_uint) -> c_int, writes: false
        => (libc::SYS_openat, libc::AT_FDCWD, path, flags, mode);
    read(file: c_int, to: *mut c_void, bytes: usize) -> isize, writes: false => (libc::SYS_read, file, to, bytes);
    pread64(file: c_int, to: *mut c_void, bytes: usize, at: i64) -> isize, writes: false
        => (libc::SYS_pread64, file, to, bytes, at);
    pwrite64(file: c_int, from: *const c_void, bytes: usize, at: i64) -> isize, writes: true
        => (libc::SYS_pwrite64, file, from, bytes, at);
    ftruncate64(file: c_int, bytes: i64) -> c_int, writes: false => (libc::SYS_ftruncate, file, bytes);
    fsync(file: c_int) -> c_int, writes: false => (libc::SYS_fsync, file);
    fdatasync(file: c_int) -> c_int, writes: false => (libc::SYS_fdatasync, file);
    rename(from: Text, to: Text) -> c_int, writes: true
        => (libc::SYS_renameat2, libc::AT_FDCWD, from, libc::AT_FDCWD, to, 0);
    unlink(path: Text) -> c_int, writes: false => (libc::SYS_unlinkat, libc::AT_FDCWD, path, 0);
}
