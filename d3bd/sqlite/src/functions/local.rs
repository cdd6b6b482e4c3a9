//! Replacements for functions whose results would depend on the replica or on its process history.
//!
//! They replace the built-ins rather than being registered per connection, because SQLite prefers its built-ins in
//! internal statements such as those of ALTER TABLE.

use std::ffi::c_int;

use rusqlite::ffi;

use super::FunctionCall;
use crate::{limits, random, vfs};

/// `random()`, seeded by the entry that this thread is applying.
///
/// # Safety
///
/// Must only be called by SQLite.
#[unsafe(no_mangle)]
unsafe extern "C" fn d3b_random(
    context: *mut ffi::sqlite3_context,
    _count: c_int,
    _arguments: *mut *mut ffi::sqlite3_value,
) {
    // SAFETY: the context is valid during the call.
    unsafe { ffi::sqlite3_result_int64(context, random::next().cast_signed()) }
}

/// `randomblob(length)`.
///
/// # Safety
///
/// Must only be called by SQLite, with one argument.
#[unsafe(no_mangle)]
unsafe extern "C" fn d3b_randomblob(
    context: *mut ffi::sqlite3_context,
    _count: c_int,
    arguments: *mut *mut ffi::sqlite3_value,
) {
    // SAFETY: guaranteed by the caller.
    let (call, length) = unsafe {
        let arguments = std::slice::from_raw_parts(arguments, 1);
        (FunctionCall { context, arguments }, ffi::sqlite3_value_int64(arguments[0]).max(1))
    };
    let Some(mut blob) = call.buffer(usize::try_from(length).unwrap_or(usize::MAX)) else { return };
    if !limits::spend_on_random(length.unsigned_abs()) {
        return call.interrupt();
    }
    while blob.length < blob.size {
        let bytes = random::next().to_le_bytes();
        let missing = blob.size - blob.length;
        blob.push(&bytes[..missing.min(bytes.len())]);
    }
    blob.finish(&call, false);
}

/// Whether this thread is applying an entry.
#[unsafe(no_mangle)]
extern "C" fn d3b_is_entry() -> c_int {
    c_int::from(vfs::is_entry())
}

/// Guards functions that describe this SQLite build. Returns 1 if the built-in may proceed. The authorizer denies them
/// in user statements, but does not see CHECK constraints in an uploaded file.
///
/// # Safety
///
/// Must only be called by SQLite, with the function's arguments.
#[unsafe(no_mangle)]
unsafe extern "C" fn d3b_permit_local(
    context: *mut ffi::sqlite3_context,
    _count: c_int,
    _arguments: *mut *mut ffi::sqlite3_value,
) -> c_int {
    if !vfs::is_entry() {
        return 1;
    }
    let call = FunctionCall { context, arguments: &[] };
    call.fail(c"this function's result differs between replicas, so it cannot be used in a write");
    0
}

/// Like [`d3b_permit_local`], for `sqlite_version()`. SQLite also uses this function as a placeholder for `coalesce()`
/// and others that it normally inlines, and may call it while planning. All of those take arguments.
///
/// # Safety
///
/// Must only be called by SQLite, with the function's arguments.
#[unsafe(no_mangle)]
unsafe extern "C" fn d3b_permit_version(
    context: *mut ffi::sqlite3_context,
    count: c_int,
    arguments: *mut *mut ffi::sqlite3_value,
) -> c_int {
    // SAFETY: guaranteed by the caller.
    if count > 0 { 1 } else { unsafe { d3b_permit_local(context, count, arguments) } }
}
