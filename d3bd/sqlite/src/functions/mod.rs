//! SQL functions that replace or extend SQLite's built-ins on every connection in the process.
//!
//! SQLite counts VDBE steps, and a function call is one step no matter how long it takes. Every function must therefore
//! run in roughly linear time, or charge for its work ([`crate::limits`]). The built-in `LIKE`, `GLOB`, `instr`,
//! `replace`, `trim` and `unhex` do neither.
//!
//! The SQLite patches put these functions into SQLite's built-in function tables. They keep the flags that the query
//! planner relies on, so a `LIKE` with a prefix can still use an index.
//!
//! * `pattern` implements `LIKE` and `GLOB`, `search` implements `instr` and `replace`, and `sets` implements `trim`
//!   and `unhex`.
//! * `local` replaces the functions whose results would depend on the replica.
//! * `charges` charges for the remaining expensive built-ins.
//! * `math` replaces the libm functions whose results differ between CPUs.
//! * `regexp`, `case`, `encoding`, `uuids` and `spread` add functions of sqlean and the sqlite3 shell, and `cjk` adds
//!   a full-text tokenizer.
//!
//! [`register`] adds the rest to a connection: [`crate::txid`], libsql's `vector` and `vector_index`, and the
//! table-valued functions in `series` and `tables`.

/// Exports functions that take a [`FunctionCall`] to the SQLite patches. Each is wrapped in the method that runs it:
/// [`FunctionCall::strict`], [`FunctionCall::lenient`], [`FunctionCall::charged`] or [`FunctionCall::uncharged`].
macro_rules! export {
    ($($name:ident $(-> $result:ty)? = $run:ident($function:expr);)+) => {
        $(
            /// # Safety
            ///
            /// Must only be called by SQLite, with the arguments that the patches declare.
            #[unsafe(no_mangle)]
            unsafe extern "C" fn $name(
                context: *mut rusqlite::ffi::sqlite3_context,
                count: std::ffi::c_int,
                arguments: *mut *mut rusqlite::ffi::sqlite3_value,
            ) $(-> $result)? {
                // SAFETY: guaranteed by the caller.
                let call = unsafe { FunctionCall::new(context, count, arguments) };
                call.$run($function)
            }
        )+
    };
}

mod case;
mod charges;
mod cjk;
mod encoding;
mod local;
pub mod math;
mod pattern;
mod regexp;
mod search;
mod series;
mod sets;
mod spread;
pub(crate) mod tables;
mod uuids;
mod vector;
pub mod vector_index;

use std::any::Any;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::rc::Rc;

use rusqlite::ffi;
use rusqlite::functions::FunctionFlags;

use crate::error::sql_error;
use crate::limits;

/// The read-only full-text search functions, with their argument counts.
const FULL_TEXT: [(&str, c_int); 7] = [
    ("MATCH", 2),
    ("bm25", -1),
    ("highlight", -1),
    ("matchinfo", 1),
    ("matchinfo", 2),
    ("offsets", 1),
    ("snippet", -1),
];

/// Registers d3b's additional functions on a connection.
///
/// # Errors
///
/// Fails if SQLite is out of memory.
pub fn register(connection: &rusqlite::Connection) -> rusqlite::Result<()> {
    // Full-text tables overload these placeholders and inherit their flags. SQLite's own placeholders are not allowed
    // in views and triggers.
    for (name, count) in FULL_TEXT {
        let message = move || sql_error(format!("unable to use function {name} in the requested context"));
        let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
        connection.create_scalar_function(name, count, flags, move |_| Err::<bool, _>(message()))?;
    }
    crate::txid::register(connection)?;
    vector::register(connection)?;
    connection.create_module("generate_series", &tables::MODULE, Some(series::SERIES))?;
    connection.create_module("stats_seq", &tables::MODULE, Some(series::SERIES))?;
    connection.create_module("vector_top_k", &tables::MODULE, Some(vector_index::TOP_K))?;
    connection.create_module("pragma_database_list", &tables::MODULE, Some(tables::DATABASE_LIST))
}

/// The context and arguments of one SQL function call.
pub(crate) struct FunctionCall<'c> {
    context: *mut ffi::sqlite3_context,
    pub arguments: &'c [*mut ffi::sqlite3_value],
}

type Bytes<'c> = &'c [u8];

/// Why a function call has no result.
#[derive(Debug, PartialEq)]
enum CallError {
    /// An argument is invalid.
    Invalid(String),
    /// The operation has run out of steps or time.
    Interrupted,
    OutOfMemory,
    /// The result would exceed the length limit.
    TooBig,
}

/// Charges work, in bytes of copying.
fn charge(bytes: u64) -> Result<(), CallError> {
    if limits::spend(bytes) { Ok(()) } else { Err(CallError::Interrupted) }
}

impl<'c> FunctionCall<'c> {
    /// Wraps a call.
    ///
    /// # Safety
    ///
    /// The arguments must come from SQLite's call of a function, and the call must outlive the result.
    pub(crate) unsafe fn new(
        context: *mut ffi::sqlite3_context,
        count: c_int,
        arguments: *mut *mut ffi::sqlite3_value,
    ) -> FunctionCall<'c> {
        let count = usize::try_from(count).unwrap_or(0);
        // SAFETY: guaranteed by the caller.
        let arguments = if count == 0 { &[][..] } else { unsafe { std::slice::from_raw_parts(arguments, count) } };
        FunctionCall { context, arguments }
    }

    /// Runs a function that takes about as long as a VDBE step, or that charges for itself.
    fn uncharged<T>(&self, function: impl FnOnce(&Self) -> T) -> T {
        function(self)
    }

    /// Charges the fixed cost of a call, and runs a function.
    fn charged<T>(&self, function: impl FnOnce(&Self) -> T) -> T {
        limits::count_call();
        function(self)
    }

    /// Like [`FunctionCall::charged`], and reports the function's error.
    fn lenient(&self, function: impl FnOnce(&Self) -> Result<(), CallError>) {
        self.report(self.charged(function));
    }

    /// Like [`FunctionCall::lenient`], but the result is NULL if an argument is NULL.
    fn strict(&self, function: fn(&FunctionCall<'_>) -> Result<(), CallError>) {
        let has_null = (0..self.arguments.len()).any(|index| self.kind(index) == ffi::SQLITE_NULL);
        self.lenient(|call| if has_null { Ok(()) } else { function(call) });
    }

    /// Passes an error on to SQLite. Returns true if there is none.
    fn report(&self, result: Result<(), CallError>) -> bool {
        // SAFETY: the context is valid during the call.
        unsafe {
            match &result {
                Ok(()) => {}
                Err(CallError::Invalid(message)) => self.fail(message),
                Err(CallError::Interrupted) => ffi::sqlite3_result_error_code(self.context, ffi::SQLITE_INTERRUPT),
                Err(CallError::OutOfMemory) => ffi::sqlite3_result_error_nomem(self.context),
                Err(CallError::TooBig) => ffi::sqlite3_result_error_toobig(self.context),
            }
        }
        result.is_ok()
    }

    pub(crate) fn integer(&self, index: usize) -> i64 {
        // SAFETY: arguments are valid during the call.
        unsafe { ffi::sqlite3_value_int64(self.arguments[index]) }
    }

    pub(crate) fn real(&self, index: usize) -> f64 {
        // SAFETY: arguments are valid during the call.
        unsafe { ffi::sqlite3_value_double(self.arguments[index]) }
    }

    /// An argument that is not NULL, as text.
    fn string(&self, index: usize) -> Result<Bytes<'c>, CallError> {
        self.text(index).ok_or(CallError::OutOfMemory)
    }

    /// The content of a blob, or any other argument that is not NULL as UTF-8 text.
    fn data(&self, index: usize) -> Result<Bytes<'c>, CallError> {
        if self.kind(index) != ffi::SQLITE_BLOB {
            return self.string(index);
        }
        // Expanding a zeroblob may fail.
        let is_empty = self.length(index) == 0;
        Some(self.blob(index)).filter(|blob| blob.is_empty() == is_empty).ok_or(CallError::OutOfMemory)
    }

    pub(crate) fn kind(&self, index: usize) -> c_int {
        // SAFETY: arguments are valid during the call.
        unsafe { ffi::sqlite3_value_type(self.arguments[index]) }
    }

    /// An argument as text; `None` for NULL.
    pub(crate) fn text(&self, index: usize) -> Option<Bytes<'c>> {
        // SAFETY: arguments are valid during the call.
        unsafe { text_of(self.arguments[index]) }
    }

    /// An argument as text, up to its first NUL.
    fn text_to_nul(&self, index: usize) -> Option<Bytes<'c>> {
        // SAFETY: arguments are valid during the call, and their text is NUL-terminated.
        unsafe {
            let start = ffi::sqlite3_value_text(self.arguments[index]).cast::<c_char>();
            if start.is_null() { None } else { Some(CStr::from_ptr(start).to_bytes()) }
        }
    }

    /// An argument as bytes.
    pub(crate) fn blob(&self, index: usize) -> Bytes<'c> {
        // SAFETY: arguments are valid during the call. SQLite requires fetching the pointer before the length.
        unsafe {
            let start = ffi::sqlite3_value_blob(self.arguments[index]).cast::<u8>();
            bytes(start, ffi::sqlite3_value_bytes(self.arguments[index]))
        }
    }

    fn connection(&self) -> *mut ffi::sqlite3 {
        // SAFETY: the context is valid during the call.
        unsafe { ffi::sqlite3_context_db_handle(self.context) }
    }

    /// One of the connection's `SQLITE_LIMIT_*` values.
    fn limit(&self, limit: c_int) -> usize {
        // SAFETY: the connection is open during the call. A negative value only reads the limit.
        usize::try_from(unsafe { ffi::sqlite3_limit(self.connection(), limit, -1) }).unwrap_or(0)
    }

    /// What [`FunctionCall::remember`] stored for an argument, unless the argument may have changed since.
    fn remembered<T: Any>(&self, index: usize) -> Option<Rc<T>> {
        // SAFETY: the context is valid during the call, and only `remember` stores data for an argument.
        let stored = unsafe { ffi::sqlite3_get_auxdata(self.context, index as c_int).cast::<Rc<dyn Any>>().as_ref() };
        Rc::clone(stored?).downcast().ok()
    }

    /// Stores the parsed form of an argument. If the argument is constant, SQLite keeps it until the statement ends.
    fn remember(&self, index: usize, parsed: Rc<dyn Any>) {
        unsafe extern "C" fn release(parsed: *mut c_void) {
            // SAFETY: SQLite passes the box created below, exactly once.
            drop(unsafe { Box::from_raw(parsed.cast::<Rc<dyn Any>>()) });
        }
        let parsed = Box::into_raw(Box::new(parsed));
        // SAFETY: the context is valid during the call. SQLite owns the box, which it may release at once.
        unsafe { ffi::sqlite3_set_auxdata(self.context, index as c_int, parsed.cast(), Some(release)) };
    }

    pub(crate) fn set_integer(&self, value: i64) {
        // SAFETY: the context is valid during the call.
        unsafe { ffi::sqlite3_result_int64(self.context, value) }
    }

    /// Sets the result to a copy of `text`.
    pub(crate) fn set_text(&self, text: &[u8]) {
        let start = text.as_ptr().cast();
        let length = text.len() as u64;
        // SAFETY: SQLite copies the text before this returns.
        unsafe {
            let copied = ffi::SQLITE_TRANSIENT();
            ffi::sqlite3_result_text64(self.context, start, length, copied, ffi::SQLITE_UTF8 as u8);
        }
    }

    /// Sets the result to a copy of `blob`.
    pub(crate) fn set_blob(&self, blob: &[u8]) {
        // SAFETY: SQLite copies the bytes before this returns.
        unsafe {
            ffi::sqlite3_result_blob64(self.context, blob.as_ptr().cast(), blob.len() as u64, ffi::SQLITE_TRANSIENT())
        }
    }

    /// Sets the result to the parts that `write` passes to its argument. It is called twice, first to measure them, so
    /// that the result is only ever held in memory that counts toward the limit.
    fn set_parts(
        &self,
        is_text: bool,
        mut write: impl FnMut(&mut dyn FnMut(&[u8])) -> Result<(), CallError>,
    ) -> Result<(), CallError> {
        let mut size = 0_usize;
        write(&mut |part| size = size.saturating_add(part.len()))?;
        let mut result = self.buffer(size)?;
        charge(size as u64)?;
        write(&mut |part| result.push(part))?;
        result.finish(self, is_text);
        Ok(())
    }

    /// Allocates a buffer for a result of at most `size` bytes.
    fn buffer(&self, size: usize) -> Result<ResultBuffer, CallError> {
        if size > self.limit(ffi::SQLITE_LIMIT_LENGTH) {
            return Err(CallError::TooBig);
        }
        Ok(ResultBuffer { memory: Allocation::new(size as u64 + 1)?, size, length: 0 })
    }

    pub(crate) fn fail(&self, message: &str) {
        let message = CString::new(message.replace('\0', " ")).unwrap_or_default();
        // SAFETY: the context is valid during the call, and SQLite copies the C string.
        unsafe { ffi::sqlite3_result_error(self.context, message.as_ptr(), -1) }
    }
}

/// # Safety
/// The value must be protected, and must outlive the result.
unsafe fn text_of<'v>(value: *mut ffi::sqlite3_value) -> Option<Bytes<'v>> {
    // SAFETY: guaranteed by the caller. SQLite requires fetching the pointer before the length.
    unsafe {
        let start = ffi::sqlite3_value_text(value);
        if start.is_null() { None } else { Some(bytes(start, ffi::sqlite3_value_bytes(value))) }
    }
}

/// # Safety
///
/// `start` must be null or point to `length` bytes that outlive the result.
unsafe fn bytes<'v>(start: *const u8, length: c_int) -> Bytes<'v> {
    match usize::try_from(length) {
        // SAFETY: guaranteed by the caller.
        Ok(length) if !start.is_null() && length > 0 => unsafe { std::slice::from_raw_parts(start, length) },
        _ => &[],
    }
}

/// Uninitialized memory from SQLite's allocator, which counts toward the operation's limit.
struct Allocation(*mut u8);

impl Allocation {
    fn new(bytes: u64) -> Result<Allocation, CallError> {
        // SAFETY: SQLite accepts any size.
        let start = unsafe { ffi::sqlite3_malloc64(bytes) };
        if start.is_null() { Err(CallError::OutOfMemory) } else { Ok(Allocation(start.cast())) }
    }
}

impl Drop for Allocation {
    fn drop(&mut self) {
        // SAFETY: the memory was allocated by SQLite, and this value owns it.
        unsafe { ffi::sqlite3_free(self.0.cast()) };
    }
}

/// A result under construction.
struct ResultBuffer {
    memory: Allocation,
    /// Capacity in bytes. The allocation has one extra byte for a NUL terminator.
    size: usize,
    length: usize,
}

impl ResultBuffer {
    /// Appends bytes. The caller must have sized the buffer for them.
    fn push(&mut self, bytes: &[u8]) {
        debug_assert!(self.length + bytes.len() <= self.size, "result buffer overflow");
        let length = bytes.len().min(self.size - self.length);
        // SAFETY: `length` bytes are free after the current length.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), self.memory.0.add(self.length), length) };
        self.length += length;
    }

    /// Fills the buffer with zeros, and returns all of it.
    fn zeroed(&mut self) -> &mut [u8] {
        self.length = self.size;
        // SAFETY: the allocation has that size, and is initialized first.
        unsafe {
            self.memory.0.write_bytes(0, self.size);
            std::slice::from_raw_parts_mut(self.memory.0, self.size)
        }
    }

    fn finish(self, call: &FunctionCall<'_>, is_text: bool) {
        let start = std::mem::ManuallyDrop::new(self.memory).0;
        let length = self.length as u64;
        // SAFETY: the memory was allocated by SQLite, which takes ownership of it. It is one byte longer than the text.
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

/// Approximate cost of one loop iteration, in bytes of copying.
const BYTES_PER_ITERATION: u64 = 16;

/// Counts loop iterations and periodically reports them to [`crate::limits`].
#[derive(Default)]
struct Meter {
    iterations: u64,
}

impl Meter {
    /// Counts iterations. Fails if the operation must stop.
    fn check(&mut self, iterations: usize) -> Result<(), CallError> {
        self.iterations += iterations as u64;
        if self.iterations < 1 << 16 { Ok(()) } else { self.report() }
    }

    /// Reports the counted iterations. Fails if the operation must stop.
    fn report(&mut self) -> Result<(), CallError> {
        charge(std::mem::take(&mut self.iterations) * BYTES_PER_ITERATION)
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        // If the limit is reached, the progress handler interrupts the operation at its next call.
        let _ = self.report();
    }
}

#[cfg(test)]
mod tests;
