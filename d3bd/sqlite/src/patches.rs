//! Verifies that the linked SQLite has d3b's patches. Without them, SQL is neither deterministic nor bounded.

use std::ffi::{c_char, c_int};

pub use d3b_sqlite_sys::SOURCE_DIGEST;
use rusqlite::ffi;

/// The linked SQLite is not the one that `d3b-sqlite-sys` builds.
#[derive(Debug, thiserror::Error)]
#[error(
    "this program is linked against an SQLite without d3b's patches, so replicas could diverge (hint: rebuild it \
     without linker flags that select another SQLite)"
)]
pub struct UnpatchedSqlite;

/// Checks the linked SQLite. Call this before opening any database.
///
/// # Errors
///
/// Fails if the library does not report the compile option that the patches add.
pub fn ensure_patched_sqlite() -> Result<(), UnpatchedSqlite> {
    check(ffi::sqlite3_compileoption_used)
}

type CompileOptionUsed = unsafe extern "C" fn(*const c_char) -> c_int;

fn check(compile_option_used: CompileOptionUsed) -> Result<(), UnpatchedSqlite> {
    // SAFETY: the function only reads the NUL-terminated string.
    match unsafe { compile_option_used(d3b_sqlite_sys::PATCH_MARKER.as_ptr()) } {
        0 => Err(UnpatchedSqlite),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn accepts_the_bundled_sqlite() {
        ensure_patched_sqlite().unwrap();
    }

    #[test]
    fn rejects_the_system_sqlite() {
        let name = if cfg!(target_os = "macos") { c"libsqlite3.dylib" } else { c"libsqlite3.so.0" };
        // SAFETY: loading SQLite has no side effects, and RTLD_LOCAL keeps its symbols apart from ours.
        let library = unsafe { libc::dlopen(name.as_ptr(), libc::RTLD_LAZY | libc::RTLD_LOCAL) };
        if library.is_null() {
            // The test harness captures `println!`, which would hide this line from `.ci/run`.
            writeln!(std::io::stderr(), "skipped: rejects_the_system_sqlite: needs {name:?}").unwrap();
            return;
        }
        // SAFETY: the library stays loaded, and the symbol has this signature.
        let function = unsafe {
            let symbol = libc::dlsym(library, c"sqlite3_compileoption_used".as_ptr());
            std::mem::transmute::<*mut libc::c_void, Option<CompileOptionUsed>>(symbol)
        };
        assert!(check(function.unwrap()).is_err());
    }
}
