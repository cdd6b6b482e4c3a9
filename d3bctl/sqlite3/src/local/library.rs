//! Finds and calls the real SQLite library.

use std::ffi::{CStr, CString, c_char, c_uint, c_void};
use std::os::unix::ffi::OsStringExt as _;
use std::sync::LazyLock;

/// Exported so that the search can tell this library, and copies of it, from the real SQLite.
#[unsafe(no_mangle)]
static d3b_sqlite3_marker: u8 = 1;

/// The `dlopen` handle, or 0 if there is no real SQLite.
static LIBRARY: LazyLock<usize> = LazyLock::new(|| {
    let candidates = match std::env::var_os("D3B_SQLITE_LIBRARY") {
        Some(path) => vec![path.into_vec()],
        None => search_path().iter().map(|directory| [directory, &b"/libsqlite3.so.0"[..]].concat()).collect(),
    };
    let load = |path: CString| {
        // SAFETY: both strings are terminated. Deep binding keeps SQLite's calls to itself away from this library.
        unsafe {
            let handle = libc::dlopen(path.as_ptr(), libc::RTLD_NOW | libc::RTLD_LOCAL | libc::RTLD_DEEPBIND);
            (!handle.is_null() && libc::dlsym(handle, c"d3b_sqlite3_marker".as_ptr()).is_null()).then_some(handle)
        }
    };
    let handle = candidates.into_iter().filter_map(|path| CString::new(path).ok()).find_map(load);
    clear_dlerror();
    handle.map_or(0, <*mut c_void>::expose_provenance)
});

/// `Dl_serinfo`; see dlinfo(3).
#[repr(C)]
#[derive(Clone, Copy)]
struct SearchInfo {
    size: usize,
    count: c_uint,
    paths: [SearchPath; 1],
}

/// `Dl_serpath`.
#[repr(C)]
#[derive(Clone, Copy)]
struct SearchPath {
    name: *const c_char,
    flags: c_uint,
}

/// Returns the directories in which the dynamic linker looks for the program's libraries.
fn search_path() -> Vec<Vec<u8>> {
    // SAFETY: this follows the steps in dlinfo(3). The buffer has the size that the first call reports.
    unsafe {
        let program = libc::dlopen(std::ptr::null(), libc::RTLD_LAZY);
        let mut header: SearchInfo = std::mem::zeroed();
        if libc::dlinfo(program, libc::RTLD_DI_SERINFOSIZE, (&raw mut header).cast()) != 0 {
            return Vec::new();
        }
        let mut buffer = vec![header; header.size / size_of::<SearchInfo>() + 1];
        let info = buffer.as_mut_ptr();
        if libc::dlinfo(program, libc::RTLD_DI_SERINFO, info.cast()) != 0 {
            return Vec::new();
        }
        let paths = std::slice::from_raw_parts((&raw const (*info).paths).cast::<SearchPath>(), header.count as usize);
        paths.iter().map(|path| CStr::from_ptr(path.name).to_bytes().to_vec()).collect()
    }
}

/// Keeps the program from mistaking our failed lookups for its own.
fn clear_dlerror() {
    // SAFETY: it has no preconditions.
    unsafe { libc::dlerror() };
}

/// Looks up a symbol of the real SQLite. `name` ends with a NUL.
pub(crate) fn find(name: &str) -> Option<*mut c_void> {
    let handle = Some(*LIBRARY).filter(|handle| *handle != 0)?;
    // SAFETY: the handle is never closed, and the name is terminated.
    let address = unsafe { libc::dlsym(std::ptr::with_exposed_provenance_mut(handle), name.as_ptr().cast()) };
    clear_dlerror();
    Some(address).filter(|address| !address.is_null())
}

/// Ends the process, as the dynamic linker does when a program calls an undefined function.
pub(crate) fn missing(name: &str) -> ! {
    let cause =
        if *LIBRARY == 0 { "cannot load the real SQLite" } else { "the real SQLite does not have this function" };
    eprintln!("d3b: {name}: {cause}; set D3B_SQLITE_LIBRARY to the path of the program's libsqlite3.so.0");
    // SAFETY: it has no preconditions.
    unsafe { libc::_exit(127) }
}

/// Returns the address of a function of the real SQLite.
macro_rules! address {
    ($name:ident) => {{
        use std::sync::atomic::{AtomicPtr, Ordering::Relaxed};
        static CACHE: AtomicPtr<std::ffi::c_void> = AtomicPtr::new(std::ptr::null_mut());
        if CACHE.load(Relaxed).is_null() {
            let found = $crate::local::library::find(concat!(stringify!($name), "\0"));
            CACHE.store(found.unwrap_or_else(|| $crate::local::library::missing(stringify!($name))), Relaxed);
        }
        CACHE.load(Relaxed)
    }};
}

/// Calls a function of the real SQLite, with the signature that `libsqlite3_sys` declares. Use it in an `unsafe` block.
macro_rules! real {
    (@inferred $argument:expr) => { _ };
    ($name:ident($($argument:expr),* $(,)?)) => {{
        let declared: unsafe extern "C" fn($($crate::local::library::real!(@inferred $argument)),*) -> _ =
            libsqlite3_sys::$name;
        $crate::local::library::with_type_of(declared, $crate::local::library::address!($name))($($argument),*)
    }};
}

pub(crate) use {address, real};

/// # Safety
///
/// `F` must be the type of the function at `address`.
pub(crate) unsafe fn with_type_of<F>(_: F, address: *mut c_void) -> F {
    // SAFETY: guaranteed by the caller.
    unsafe { std::mem::transmute_copy(&address) }
}
