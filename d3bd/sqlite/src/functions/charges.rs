//! Charges the cost of SQLite's built-in functions before they run. Unless noted otherwise, each hook returns 1 if the
//! built-in may proceed.

use std::ffi::c_int;

use rusqlite::ffi;

use super::{FunctionCall, charge};
use crate::limits;

impl FunctionCall<'_> {
    /// The length of an argument in bytes; 0 for numbers.
    pub(crate) fn length(&self, index: usize) -> u64 {
        if !matches!(self.kind(index), ffi::SQLITE_TEXT | ffi::SQLITE_BLOB) {
            return 0;
        }
        // SAFETY: arguments are valid during the call.
        u64::try_from(unsafe { ffi::sqlite3_value_bytes(self.arguments[index]) }).unwrap_or(0)
    }

    /// Charges work, and interrupts the statement if it exceeds the limit.
    fn charge(&self, bytes: u64) -> c_int {
        self.report(charge(bytes)).into()
    }
}

export! {
    d3b_charge_reads -> c_int = charged(reads);
}

/// For functions that scan their first argument once per additional argument.
fn reads(call: &FunctionCall<'_>) -> c_int {
    let length = if call.arguments.is_empty() { 0 } else { call.length(0) };
    call.charge(length.saturating_mul((call.arguments.len() as u64).saturating_sub(1).max(1)))
}

/// For full-text queries, which are charged by the square of their length. Returns a SQLite result code.
///
/// # Safety
///
/// Must only be called by SQLite, with the query's values.
#[unsafe(no_mangle)]
unsafe extern "C" fn d3b_charge_search(count: c_int, values: *mut *mut ffi::sqlite3_value) -> c_int {
    // SAFETY: guaranteed by the caller. Reading the arguments needs no context.
    let call = unsafe { FunctionCall::new(std::ptr::null_mut(), count, values) };
    let is_within_limit = (0..call.arguments.len()).all(|index| limits::spend(call.length(index).saturating_pow(2)));
    if is_within_limit { ffi::SQLITE_OK } else { ffi::SQLITE_INTERRUPT }
}

/// For all other work within a step. Returns 1 if the operation may continue.
#[unsafe(no_mangle)]
extern "C" fn d3b_try_spend(bytes: u64) -> c_int {
    c_int::from(limits::spend(bytes))
}
