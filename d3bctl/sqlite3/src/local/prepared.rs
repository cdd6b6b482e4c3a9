//! Statements that the library runs on the real SQLite for its own purposes.

use std::ffi::{CStr, c_char, c_int, c_uint};
use std::ptr::null_mut;

use d3b::Value;
use libsqlite3_sys as ffi;

use super::library::{find, real};
use crate::error::{Error, Result};

/// Copies a C string. NULL becomes the empty string.
///
/// # Safety
///
/// `text` must be NULL or terminated.
pub(crate) unsafe fn string(text: *const c_char) -> String {
    // SAFETY: guaranteed by the caller.
    String::from_utf8_lossy(unsafe { bytes(text) }).into_owned()
}

/// Borrows a C string, without its terminator. NULL is empty.
///
/// # Safety
///
/// `text` must be NULL, or terminated and valid for `'a`.
pub(crate) unsafe fn bytes<'a>(text: *const c_char) -> &'a [u8] {
    // SAFETY: guaranteed by the caller.
    if text.is_null() { &[] } else { unsafe { CStr::from_ptr(text) }.to_bytes() }
}

/// Returns a connection's last error.
///
/// # Safety
///
/// `db` must be a connection of the real SQLite, or NULL.
pub(crate) unsafe fn last_error(db: *mut ffi::sqlite3) -> Error {
    // SAFETY: guaranteed by the caller.
    unsafe { Error::new(real!(sqlite3_extended_errcode(db)), string(real!(sqlite3_errmsg(db)))) }
}

/// Copies bytes to memory that is freed with `sqlite3_free`.
pub(crate) fn allocate<T>(bytes: &[u8]) -> *mut T {
    // SAFETY: SQLite accepts any size, and returns NULL on failure.
    let copy = unsafe { real!(sqlite3_malloc64(bytes.len() as u64)) };
    if !copy.is_null() {
        // SAFETY: `copy` is a new allocation of this length.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), copy.cast(), bytes.len()) };
    }
    copy.cast()
}

/// Copies a value out of SQLite.
///
/// # Safety
///
/// `value` must be valid, and no other thread may use it.
pub(crate) unsafe fn read_value(value: *mut ffi::sqlite3_value) -> Value {
    // SAFETY: SQLite returns either NULL or a pointer to `sqlite3_value_bytes` bytes.
    unsafe {
        let bytes = |data: *const u8| match usize::try_from(real!(sqlite3_value_bytes(value))) {
            Ok(length) if !data.is_null() => std::slice::from_raw_parts(data, length),
            _ => &[],
        };
        match real!(sqlite3_value_type(value)) {
            ffi::SQLITE_INTEGER => Value::Integer(real!(sqlite3_value_int64(value))),
            ffi::SQLITE_FLOAT => Value::Real(real!(sqlite3_value_double(value))),
            ffi::SQLITE_TEXT => Value::text(bytes(real!(sqlite3_value_text(value))).to_vec()),
            ffi::SQLITE_BLOB => Value::Blob(bytes(real!(sqlite3_value_blob(value)).cast()).to_vec()),
            _ => Value::Null,
        }
    }
}

/// A prepared statement. Finalized on drop.
pub(crate) struct Prepared(*mut ffi::sqlite3_stmt);

impl Prepared {
    /// Prepares the first statement in `sql`, and returns its length in bytes too. Its handle is NULL if it is empty.
    ///
    /// # Safety
    ///
    /// `db` must be a connection of the real SQLite that outlives the statement.
    pub unsafe fn new(db: *mut ffi::sqlite3, sql: &[u8], flags: c_uint) -> Result<(Prepared, usize)> {
        let length = c_int::try_from(sql.len()).map_err(|_| Error::new(ffi::SQLITE_TOOBIG, "statement too long"))?;
        let mut handle = null_mut();
        let start = sql.as_ptr().cast();
        let mut tail = start;
        // SAFETY: `sql` has `length` bytes, and SQLite points `tail` into it.
        unsafe {
            match real!(sqlite3_prepare_v3(db, start, length, flags, &raw mut handle, &raw mut tail)) {
                ffi::SQLITE_OK => Ok((Prepared(handle), tail.offset_from_unsigned(start))),
                _ => {
                    // It is new in 3.38.
                    let offset = find("sqlite3_error_offset\0").map(|_| real!(sqlite3_error_offset(db)));
                    Err(Error { offset: offset.and_then(|offset| offset.try_into().ok()), ..last_error(db) })
                }
            }
        }
    }

    pub fn handle(&self) -> *mut ffi::sqlite3_stmt {
        self.0
    }

    /// Passes ownership to the caller.
    pub fn into_handle(self) -> *mut ffi::sqlite3_stmt {
        std::mem::ManuallyDrop::new(self).0
    }

    /// Resets the statement and binds its first parameters.
    pub fn start<'v>(&self, arguments: impl IntoIterator<Item = &'v Value>) -> Result<()> {
        let copy = ffi::SQLITE_TRANSIENT();
        // SAFETY: the handle is valid, and SQLite copies text and blobs.
        unsafe {
            real!(sqlite3_reset(self.0));
            for (index, argument) in (1..).zip(arguments) {
                self.check(match argument {
                    Value::Null => real!(sqlite3_bind_null(self.0, index)),
                    Value::Integer(integer) => real!(sqlite3_bind_int64(self.0, index, *integer)),
                    Value::Real(real) => real!(sqlite3_bind_double(self.0, index, *real)),
                    Value::Text(text) => self.bind_text(index, text.as_bytes(), ffi::SQLITE_UTF8),
                    Value::RawText(text) => self.bind_text(index, text, ffi::SQLITE_UTF8),
                    Value::Blob(bytes) => {
                        real!(sqlite3_bind_blob64(self.0, index, bytes.as_ptr().cast(), bytes.len() as u64, copy))
                    }
                })?;
            }
        }
        Ok(())
    }

    /// Resets the statement and binds text in one of SQLite's encodings to its first parameter.
    pub fn start_with_text(&self, text: &[u8], encoding: c_int) -> Result<()> {
        self.start([])?;
        self.check(self.bind_text(1, text, encoding))
    }

    fn bind_text(&self, index: c_int, text: &[u8], encoding: c_int) -> c_int {
        let copy = ffi::SQLITE_TRANSIENT();
        // SAFETY: the handle is valid, and SQLite copies the text.
        unsafe {
            real!(sqlite3_bind_text64(self.0, index, text.as_ptr().cast(), text.len() as u64, copy, encoding as u8))
        }
    }

    /// Advances to the next row. Returns false at the end.
    pub fn step(&self) -> Result<bool> {
        // SAFETY: the handle is valid.
        match unsafe { real!(sqlite3_step(self.0)) } {
            ffi::SQLITE_ROW => Ok(true),
            ffi::SQLITE_DONE => Ok(false),
            code => self.check(code).map(|()| false),
        }
    }

    /// Returns all remaining rows.
    pub fn rows(&self) -> Result<Vec<Vec<Value>>> {
        // SAFETY: the handle is valid.
        let width = unsafe { real!(sqlite3_column_count(self.0)) };
        let mut rows = Vec::new();
        while self.step()? {
            rows.push((0..width).map(|column| self.value(column)).collect());
        }
        Ok(rows)
    }

    /// Returns a column of the current row.
    pub fn value(&self, column: c_int) -> Value {
        // SAFETY: the value stays valid until the next step.
        unsafe { read_value(real!(sqlite3_column_value(self.0, column))) }
    }

    fn check(&self, code: c_int) -> Result<()> {
        // SAFETY: the handle is valid.
        if code == ffi::SQLITE_OK { Ok(()) } else { Err(unsafe { last_error(real!(sqlite3_db_handle(self.0))) }) }
    }
}

impl Drop for Prepared {
    fn drop(&mut self) {
        // SAFETY: the handle is not used again.
        unsafe { real!(sqlite3_finalize(self.0)) };
    }
}

/// A connection that only the library uses. Closed on drop.
pub(crate) struct PrivateDatabase(*mut ffi::sqlite3);

impl PrivateDatabase {
    /// `flags` are added to those for reading and writing.
    pub fn open(path: &CStr, flags: c_int) -> Result<PrivateDatabase> {
        let mut db = PrivateDatabase(null_mut());
        let flags = flags | ffi::SQLITE_OPEN_READWRITE | ffi::SQLITE_OPEN_NOMUTEX;
        // SAFETY: the path is terminated.
        unsafe {
            match real!(sqlite3_open_v2(path.as_ptr(), &raw mut db.0, flags, std::ptr::null())) {
                ffi::SQLITE_OK => Ok(db),
                _ => Err(last_error(db.0)),
            }
        }
    }

    /// The statement must be dropped before the connection.
    pub fn prepare(&self, sql: &str) -> Result<Prepared> {
        // SAFETY: the connection is open, and `sqlite3_close` does not free it while it has statements.
        unsafe { Prepared::new(self.0, sql.as_bytes(), 0) }.map(|(prepared, _)| prepared)
    }

    pub fn handle(&self) -> *mut ffi::sqlite3 {
        self.0
    }
}

impl Drop for PrivateDatabase {
    fn drop(&mut self) {
        // SAFETY: the handle is not used again.
        unsafe { real!(sqlite3_close(self.0)) };
    }
}
