//! Turns the cluster's values into real `sqlite3_value` objects, so that type conversions are exactly SQLite's.

use std::ffi::c_int;

use d3b::sql::quoted_name;
use d3b::{Reason, Value};
use libsqlite3_sys as ffi;

use super::library::real;
use super::prepared::{Prepared, PrivateDatabase};
use crate::error::{Error, Result};

/// A `sqlite3_value`. Freed on drop.
pub(crate) struct OwnedValue(*mut ffi::sqlite3_value);

impl OwnedValue {
    pub fn handle(&self) -> *mut ffi::sqlite3_value {
        self.0
    }
}

impl Drop for OwnedValue {
    fn drop(&mut self) {
        // SAFETY: the value came from `sqlite3_value_dup`.
        unsafe { real!(sqlite3_value_free(self.0)) };
    }
}

/// Creates values. SQLite has no constructor for them, so each passes through `SELECT ?`.
pub(crate) struct ValueFactory {
    /// Declared first, because it must be dropped before its connection.
    select: Prepared,
    db: PrivateDatabase,
}

impl ValueFactory {
    pub fn new() -> Result<ValueFactory> {
        let db = PrivateDatabase::open(c":memory:", 0)?;
        Ok(ValueFactory { select: db.prepare("SELECT ?")?, db })
    }

    /// Whether SQLite has a built-in function with this name.
    pub fn is_built_in(&self, function: &str) -> bool {
        let prepared = self.db.prepare(&format!("SELECT {}()", quoted_name(function)));
        !prepared.is_err_and(|error| error.reason() == Some(Reason::NoSuchFunction))
    }

    /// Converts text from one of SQLite's encodings to UTF-8.
    pub fn convert(&self, text: &[u8], encoding: c_int) -> Result<Value> {
        self.select.start_with_text(text, encoding)?;
        self.select.step()?;
        Ok(self.select.value(0))
    }

    pub fn create(&self, value: &Value) -> Result<OwnedValue> {
        self.select.start([value])?;
        self.select.step()?;
        // SAFETY: the statement has a current row.
        let copy = unsafe { real!(sqlite3_value_dup(real!(sqlite3_column_value(self.select.handle(), 0)))) };
        if copy.is_null() { Err(Error::new(ffi::SQLITE_NOMEM, "out of memory")) } else { Ok(OwnedValue(copy)) }
    }
}
