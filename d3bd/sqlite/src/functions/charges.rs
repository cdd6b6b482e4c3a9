//! Counts the work of SQLite's own functions before they run. Unless said otherwise, a function here returns 1 if
//! SQLite's may run.

use std::ffi::c_int;

use rusqlite::ffi;

use super::{BYTES_PER_TURN, FunctionCall};
use crate::limits;

/// How many bytes SQLite copies in the time in which it compares two keys of JSON objects.
const BYTES_PER_KEYS: u64 = 64;

/// The length of a value in bytes; 0 for numbers.
///
/// # Safety
/// The value must be valid and protected.
unsafe fn length(value: *mut ffi::sqlite3_value) -> u64 {
    // SAFETY: the caller guarantees this.
    unsafe {
        match ffi::sqlite3_value_type(value) {
            ffi::SQLITE_TEXT | ffi::SQLITE_BLOB => u64::try_from(ffi::sqlite3_value_bytes(value)).unwrap_or(0),
            _ => 0,
        }
    }
}

impl FunctionCall<'_> {
    fn length(&self, index: usize) -> u64 {
        // SAFETY: an argument of the call.
        unsafe { length(self.arguments[index]) }
    }

    /// Counts work, and ends the statement if it is too much.
    fn charge(&self, bytes: u64) -> c_int {
        let goes_on = limits::spend(bytes);
        if !goes_on {
            self.interrupt();
        }
        c_int::from(goes_on)
    }
}

/// For functions that read their first argument once for each of the others.
///
/// # Safety
/// SQLite calls it with the arguments of the function.
#[unsafe(no_mangle)]
unsafe extern "C" fn d3b_charge_reads(
    context: *mut ffi::sqlite3_context,
    count: c_int,
    arguments: *mut *mut ffi::sqlite3_value,
) -> c_int {
    // SAFETY: the caller guarantees this.
    let call = unsafe { FunctionCall::new(context, count, arguments) };
    let length = if call.arguments.is_empty() { 0 } else { call.length(0) };
    call.charge(length.saturating_mul((call.arguments.len() as u64).saturating_sub(1).max(1)))
}

/// For `json_patch`, which searches each key of the patch among the keys of the object.
///
/// # Safety
/// SQLite calls it with the two arguments of the function.
#[unsafe(no_mangle)]
unsafe extern "C" fn d3b_charge_patch(
    context: *mut ffi::sqlite3_context,
    count: c_int,
    arguments: *mut *mut ffi::sqlite3_value,
) -> c_int {
    // SAFETY: the caller guarantees this.
    let call = unsafe { FunctionCall::new(context, count, arguments) };
    let keys = |index| match call.kind(index) {
        ffi::SQLITE_TEXT => call.text(index).map_or(0, |text| memchr::memchr_iter(b':', text).count() as u64),
        // In the binary form a key and its value take three bytes or more.
        _ => call.length(index) / 3,
    };
    let work = keys(0).saturating_mul(keys(1)).saturating_mul(BYTES_PER_KEYS);
    call.charge(work.saturating_add(call.length(0) + call.length(1)))
}

/// For `snippet` of FTS5, which compares each match in a row with every other one.
///
/// # Safety
/// FTS5 calls it with the arguments of an auxiliary function.
#[unsafe(no_mangle)]
unsafe extern "C" fn d3b_charge_snippet(
    api: *const ffi::Fts5ExtensionApi,
    row: *mut ffi::Fts5Context,
    context: *mut ffi::sqlite3_context,
) -> c_int {
    let mut matches = 0;
    // SAFETY: the caller guarantees this.
    let (call, code) = unsafe {
        let count = (*api).xInstCount.map_or(ffi::SQLITE_OK, |count| count(row, &mut matches));
        (FunctionCall::new(context, 0, std::ptr::null_mut()), count)
    };
    if code != ffi::SQLITE_OK {
        // The function will report the error itself.
        return 1;
    }
    let matches = u64::try_from(matches).unwrap_or(0);
    call.charge(matches.saturating_mul(matches).saturating_mul(BYTES_PER_TURN))
}

/// For full-text search, which needs a time that grows with the square of a query's length to parse it. Returns a code
/// of SQLite.
///
/// # Safety
/// SQLite calls it with the values of a search.
#[unsafe(no_mangle)]
unsafe extern "C" fn d3b_charge_search(count: c_int, values: *mut *mut ffi::sqlite3_value) -> c_int {
    for index in 0..usize::try_from(count).unwrap_or(0) {
        // SAFETY: the caller guarantees this.
        let length = unsafe { length(*values.add(index)) };
        if !limits::spend(length.saturating_mul(length)) {
            return ffi::SQLITE_INTERRUPT;
        }
    }
    ffi::SQLITE_OK
}
