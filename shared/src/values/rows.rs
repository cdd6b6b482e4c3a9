//! SQL values, and the sink that receives query rows.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

/// An SQL value.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Value {
    /// SQL NULL.
    Null,
    /// A 64-bit signed integer.
    Integer(i64),
    /// A 64-bit float. Never NaN, which SQLite converts to NULL.
    Real(f64),
    /// Text.
    Text(String),
    /// Bytes.
    Blob(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Text that is not valid UTF-8, which SQLite [stores as it is](https://www.sqlite.org/invalidutf.html). Formats that cannot
    /// carry it use replacement characters.
    RawText(#[serde(with = "serde_bytes")] Vec<u8>),
}

impl Value {
    /// Returns text with these bytes.
    pub fn text(bytes: Vec<u8>) -> Value {
        String::from_utf8(bytes).map_or_else(|invalid| Value::RawText(invalid.into_bytes()), Value::Text)
    }

    /// Borrows the value.
    pub fn as_ref(&self) -> ValueRef<'_> {
        match self {
            Value::Null => ValueRef::Null,
            Value::Integer(integer) => ValueRef::Integer(*integer),
            Value::Real(real) => ValueRef::Real(*real),
            Value::Text(text) => ValueRef::Text(Cow::Borrowed(text)),
            Value::Blob(bytes) => ValueRef::Blob(bytes),
            Value::RawText(bytes) => ValueRef::RawText(bytes),
        }
    }
}

/// A borrowed SQL value.
#[derive(Debug, Clone, PartialEq)]
pub enum ValueRef<'a> {
    /// SQL NULL.
    Null,
    /// A 64-bit signed integer.
    Integer(i64),
    /// A 64-bit float.
    Real(f64),
    /// Text.
    Text(Cow<'a, str>),
    /// Bytes.
    Blob(&'a [u8]),
    /// See [`Value::RawText`].
    RawText(&'a [u8]),
}

impl ValueRef<'_> {
    /// Copies the value.
    pub fn to_owned(&self) -> Value {
        match self {
            ValueRef::Null => Value::Null,
            ValueRef::Integer(integer) => Value::Integer(*integer),
            ValueRef::Real(real) => Value::Real(*real),
            ValueRef::Text(text) => Value::Text(text.clone().into_owned()),
            ValueRef::Blob(bytes) => Value::Blob(bytes.to_vec()),
            ValueRef::RawText(bytes) => Value::RawText(bytes.to_vec()),
        }
    }

    /// Returns the size in bytes, as counted against result limits. Invalid UTF-8 counts as its replacement.
    pub fn size(&self) -> usize {
        match self {
            ValueRef::Null => 1,
            ValueRef::Integer(_) | ValueRef::Real(_) => 8,
            ValueRef::Text(text) => text.len(),
            ValueRef::Blob(bytes) => bytes.len(),
            ValueRef::RawText(bytes) => {
                let replacement =
                    |invalid: &[u8]| if invalid.is_empty() { 0 } else { char::REPLACEMENT_CHARACTER.len_utf8() };
                bytes.utf8_chunks().map(|chunk| chunk.valid().len() + replacement(chunk.invalid())).sum()
            }
        }
    }
}

/// The rows that a statement has read and written, as libsql reports them. They depend on the query plan, so they are never part of
/// an outcome that is stored or compared.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::AddAssign)]
pub struct RowUsage {
    /// Rows of tables and virtual tables, and index entries, that its cursors have visited.
    pub read: u64,
    /// Rows that it has inserted, updated or deleted, including those of triggers and foreign key actions.
    pub written: u64,
}

/// The sink accepts no more rows, because the client disconnected or the result reached its size limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("row sink is closed")]
pub struct SinkClosed;

/// Receives query rows one at a time, so that results of any size use bounded memory.
pub trait RowSink: Send {
    /// Called once before the first row, with the column names and declared types ("" if none).
    ///
    /// # Errors
    ///
    /// Return [`SinkClosed`] to abort the query.
    fn columns(&mut self, names: &[String], types: &[String]) -> Result<(), SinkClosed>;

    /// Called for each row, with one value per column.
    ///
    /// # Errors
    ///
    /// Return [`SinkClosed`] to abort the query.
    fn row(&mut self, values: &[ValueRef<'_>]) -> Result<(), SinkClosed>;

    /// Called after the last row.
    fn end(&mut self, _usage: RowUsage) {}

    /// Discards all rows received so far because the query is being retried. Returns false if that is impossible.
    fn restart(&mut self) -> bool {
        false
    }
}
