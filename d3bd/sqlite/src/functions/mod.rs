//! SQL functions that replace SQLite's, on every connection of the process.
//!
//! SQLite counts the steps of its virtual machine, and a call of a function is one step, however long it takes. So
//! every function must take a time that is about linear in its arguments, or count its work ([`crate::limits`]).
//! SQLite's `LIKE` and `GLOB` recurse for each wildcard. Its `instr`, `replace`, `trim` and `unhex` compare each byte
//! of one argument with each byte of another.
//!
//! `include/d3b_sqlite.h` puts these functions into SQLite's own tables of functions. So they keep the flags that the
//! query planner uses, and a `LIKE` with a prefix still uses an index.
//!
//! * `pattern` has `LIKE` and `GLOB`, `search` has `instr` and `replace`, `sets` has `trim` and `unhex`.
//! * `local` has the functions that would depend on the replica.
//! * `changes` has `changes()` and `total_changes()`, which know the statements of one client.
//! * `charges` counts the work of functions that are still SQLite's.
//! * `math` has the functions of libm whose results differ between processors.
//!
//! [`register`] adds those that SQLite does not have: `vector` and `vector_index` are libsql's, and `tables` serves table-valued ones.

pub mod changes;
mod charges;
mod local;
pub mod math;
mod pattern;
mod search;
mod sets;
mod tables;
mod vector;
pub mod vector_index;

use std::ffi::{CStr, c_char, c_int};

use rusqlite::ffi;
use rusqlite::functions::FunctionFlags;

use crate::error::sql_error;
use crate::limits;

/// The functions of full-text search that only read, each with its number of arguments.
const FULL_TEXT: [(&str, c_int); 7] = [
    ("MATCH", 2),
    ("bm25", -1),
    ("highlight", -1),
    ("matchinfo", 1),
    ("matchinfo", 2),
    ("offsets", 1),
    ("snippet", -1),
];

/// Adds d3b's own functions to a connection.
pub fn register(connection: &rusqlite::Connection) -> rusqlite::Result<()> {
    // Full-text tables replace these placeholders, and keep their flags. SQLite's own ones are not allowed in views and triggers.
    for (name, count) in FULL_TEXT {
        let message = move || sql_error(format!("unable to use function {name} in the requested context"));
        let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
        connection.create_scalar_function(name, count, flags, move |_| Err::<bool, _>(message()))?;
    }
    vector::register(connection)?;
    vector_index::TOP_K.register(connection)?;
    tables::DATABASE_LIST.register(connection)
}

/// One call of an SQL function.
struct FunctionCall<'c> {
    context: *mut ffi::sqlite3_context,
    arguments: &'c [*mut ffi::sqlite3_value],
}

type Bytes<'c> = &'c [u8];

impl<'c> FunctionCall<'c> {
    /// Also counts the call as work.
    ///
    /// # Safety
    /// SQLite must have called a function with these arguments, and the call must outlive the result.
    unsafe fn new(
        context: *mut ffi::sqlite3_context,
        count: c_int,
        arguments: *mut *mut ffi::sqlite3_value,
    ) -> FunctionCall<'c> {
        limits::count_call();
        let count = usize::try_from(count).unwrap_or(0);
        // SAFETY: the caller guarantees this.
        let arguments = if count == 0 { &[][..] } else { unsafe { std::slice::from_raw_parts(arguments, count) } };
        FunctionCall { context, arguments }
    }

    fn kind(&self, index: usize) -> c_int {
        // SAFETY: an argument of the call.
        unsafe { ffi::sqlite3_value_type(self.arguments[index]) }
    }

    /// An argument as text; `None` for NULL.
    fn text(&self, index: usize) -> Option<Bytes<'c>> {
        // SAFETY: an argument of the call.
        unsafe { text_of(self.arguments[index]) }
    }

    /// An argument as text, up to its first NUL.
    fn text_to_nul(&self, index: usize) -> Option<Bytes<'c>> {
        // SAFETY: an argument of the call, whose text ends with a NUL.
        unsafe {
            let start = ffi::sqlite3_value_text(self.arguments[index]).cast::<c_char>();
            if start.is_null() { None } else { Some(CStr::from_ptr(start).to_bytes()) }
        }
    }

    /// An argument as bytes.
    fn blob(&self, index: usize) -> Bytes<'c> {
        // SAFETY: an argument of the call. SQLite requires that the length is read after the address.
        unsafe {
            let start = ffi::sqlite3_value_blob(self.arguments[index]).cast::<u8>();
            bytes(start, ffi::sqlite3_value_bytes(self.arguments[index]))
        }
    }

    /// The longest value that the connection allows.
    fn length_max(&self) -> usize {
        // SAFETY: the connection is only used to read a limit.
        let limit = unsafe {
            let connection = ffi::sqlite3_context_db_handle(self.context);
            ffi::sqlite3_limit(connection, ffi::SQLITE_LIMIT_LENGTH, -1)
        };
        usize::try_from(limit).unwrap_or(0)
    }

    fn give_integer(&self, value: i64) {
        // SAFETY: the context of the call.
        unsafe { ffi::sqlite3_result_int64(self.context, value) }
    }

    /// Returns a copy of a text to SQLite.
    fn give_text(&self, text: &[u8]) {
        let start = text.as_ptr().cast();
        let length = text.len() as u64;
        // SAFETY: SQLite copies the text before this returns.
        unsafe {
            let copied = ffi::SQLITE_TRANSIENT();
            ffi::sqlite3_result_text64(self.context, start, length, copied, ffi::SQLITE_UTF8 as u8);
        }
    }

    /// Allocates memory of SQLite for a result of at most `size` bytes. If it returns `None`, it has reported the
    /// error to SQLite.
    fn buffer(&self, size: usize) -> Option<ResultBuffer> {
        if size > self.length_max() {
            // SAFETY: the context of the call.
            unsafe { ffi::sqlite3_result_error_toobig(self.context) };
            return None;
        }
        // SAFETY: the memory has that size, and is written before it is read.
        unsafe {
            let start = ffi::sqlite3_malloc64(size as u64 + 1).cast::<u8>();
            if start.is_null() {
                ffi::sqlite3_result_error_nomem(self.context);
                return None;
            }
            Some(ResultBuffer { start, size, length: 0 })
        }
    }

    fn fail(&self, message: &CStr) {
        // SAFETY: the context of the call, and a C string, which SQLite copies.
        unsafe { ffi::sqlite3_result_error(self.context, message.as_ptr(), -1) }
    }

    /// Ends the statement, as the step limit does.
    fn interrupt(&self) {
        // SAFETY: the context of the call.
        unsafe { ffi::sqlite3_result_error_code(self.context, ffi::SQLITE_INTERRUPT) }
    }
}

/// # Safety
/// The value must be protected, and must outlive the result.
unsafe fn text_of<'v>(value: *mut ffi::sqlite3_value) -> Option<Bytes<'v>> {
    // SAFETY: the caller guarantees this. SQLite requires that the length is read after the address.
    unsafe {
        let start = ffi::sqlite3_value_text(value);
        if start.is_null() { None } else { Some(bytes(start, ffi::sqlite3_value_bytes(value))) }
    }
}

/// # Safety
/// `start` is null, or the address of `length` bytes, which outlive the result.
unsafe fn bytes<'v>(start: *const u8, length: c_int) -> Bytes<'v> {
    match usize::try_from(length) {
        // SAFETY: the caller guarantees this.
        Ok(length) if !start.is_null() && length > 0 => unsafe { std::slice::from_raw_parts(start, length) },
        _ => &[],
    }
}

/// A result in SQLite's memory that is being written.
struct ResultBuffer {
    start: *mut u8,
    /// The capacity in bytes. The memory has one byte more, for the NUL after a text.
    size: usize,
    length: usize,
}

impl ResultBuffer {
    /// Appends bytes. The caller has measured the result before, so they fit.
    fn push(&mut self, bytes: &[u8]) {
        debug_assert!(self.length + bytes.len() <= self.size, "the result was measured before");
        let length = bytes.len().min(self.size - self.length);
        // SAFETY: `length` bytes are free after the current length.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), self.start.add(self.length), length) };
        self.length += length;
    }

    fn give(self, call: &FunctionCall<'_>, is_text: bool) {
        let start = self.start;
        let length = self.length as u64;
        std::mem::forget(self);
        // SAFETY: the memory comes from SQLite, which takes it over. It is one byte longer than the text.
        unsafe {
            if is_text {
                start.add(length as usize).write(0);
                let free = Some(ffi::sqlite3_free as unsafe extern "C" fn(_));
                ffi::sqlite3_result_text64(call.context, start.cast(), length, free, ffi::SQLITE_UTF8 as u8);
            } else {
                ffi::sqlite3_result_blob64(call.context, start.cast(), length, Some(ffi::sqlite3_free));
            }
        }
    }
}

impl Drop for ResultBuffer {
    fn drop(&mut self) {
        // SAFETY: the memory comes from SQLite, and only this buffer has its address.
        unsafe { ffi::sqlite3_free(self.start.cast()) };
    }
}

/// About how many bytes SQLite copies in the time of one turn of a loop.
const BYTES_PER_TURN: u64 = 16;

/// Counts the turns of a loop, and reports them to [`crate::limits`] now and then.
#[derive(Default)]
struct Meter {
    turns: u64,
}

impl Meter {
    /// Counts turns. `false` means that the operation must end.
    fn count(&mut self, turns: usize) -> bool {
        self.turns += turns as u64;
        self.turns < 1 << 16 || self.report()
    }

    /// Reports the counted turns. `false` means that the operation must end.
    fn report(&mut self) -> bool {
        limits::spend(std::mem::take(&mut self.turns) * BYTES_PER_TURN)
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        // If the limit is reached, the progress handler ends the operation at its next step.
        self.report();
    }
}

#[cfg(test)]
mod tests;
