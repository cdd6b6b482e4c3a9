//! Functions whose results would depend on the replica or on the past of its process.
//!
//! They replace SQLite's own functions instead of being added to each connection: in statements of its own, such as those of
//! ALTER TABLE, SQLite takes its own functions first.

use std::ffi::c_int;

use rusqlite::ffi;

use super::FunctionCall;
use crate::{limits, random, vfs};

/// `random()`: from the seed of the entry that this thread applies.
///
/// # Safety
/// SQLite calls it.
#[unsafe(no_mangle)]
unsafe extern "C" fn d3b_random(
    context: *mut ffi::sqlite3_context,
    _count: c_int,
    _arguments: *mut *mut ffi::sqlite3_value,
) {
    // SAFETY: the context of the call.
    unsafe { ffi::sqlite3_result_int64(context, random::next().cast_signed()) }
}

/// `randomblob(length)`.
///
/// # Safety
/// SQLite calls it, with one argument.
#[unsafe(no_mangle)]
unsafe extern "C" fn d3b_randomblob(
    context: *mut ffi::sqlite3_context,
    _count: c_int,
    arguments: *mut *mut ffi::sqlite3_value,
) {
    // SAFETY: the caller guarantees this.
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
    blob.give(&call, false);
}

/// Whether this thread applies an entry.
#[unsafe(no_mangle)]
extern "C" fn d3b_is_entry() -> c_int {
    c_int::from(vfs::is_entry())
}

/// For functions that tell of this build of SQLite. Returns 1 if SQLite's function may run. The guard refuses them in users'
/// statements, but does not see the CHECK of an uploaded file.
///
/// # Safety
/// SQLite calls it with the arguments of the function.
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
    call.fail(c"this function tells of one replica, and a write must not depend on that");
    0
}

/// As [`d3b_permit_local`], for `sqlite_version()`. When SQLite plans a statement, it also takes this function for `coalesce()`
/// and others that it never calls otherwise. All of them have arguments.
///
/// # Safety
/// SQLite calls it with the arguments of the function.
#[unsafe(no_mangle)]
unsafe extern "C" fn d3b_permit_version(
    context: *mut ffi::sqlite3_context,
    count: c_int,
    arguments: *mut *mut ffi::sqlite3_value,
) -> c_int {
    // SAFETY: the caller guarantees this.
    if count > 0 { 1 } else { unsafe { d3b_permit_local(context, count, arguments) } }
}
