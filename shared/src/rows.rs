//! SQL values, and the receiver of the rows of a read.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

/// An SQL value.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Value {
    /// SQL NULL.
    Null,
    /// A 64-bit signed integer.
    Integer(i64),
    /// A 64-bit float, never NaN: SQLite turns that into NULL.
    Real(f64),
    /// Text.
    Text(String),
    /// Bytes.
    Blob(Vec<u8>),
}

impl Value {
    /// Borrows the value.
    pub fn as_ref(&self) -> ValueRef<'_> {
        match self {
            Value::Null => ValueRef::Null,
            Value::Integer(integer) => ValueRef::Integer(*integer),
            Value::Real(real) => ValueRef::Real(*real),
            Value::Text(text) => ValueRef::Text(Cow::Borrowed(text)),
            Value::Blob(bytes) => ValueRef::Blob(bytes),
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
    /// Text. It is owned only if bytes that are not UTF-8 had to be replaced.
    Text(Cow<'a, str>),
    /// Bytes.
    Blob(&'a [u8]),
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
        }
    }

    /// The size in bytes, by which results are limited.
    pub fn size(&self) -> usize {
        match self {
            ValueRef::Null => 1,
            ValueRef::Integer(_) | ValueRef::Real(_) => 8,
            ValueRef::Text(text) => text.len(),
            ValueRef::Blob(bytes) => bytes.len(),
        }
    }
}

/// The receiver of a result wants no more rows: its client hung up, or the result is as large as allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the receiver of the rows has closed")]
pub struct SinkClosed;

/// Receives the rows of a read one by one, so that a result of any size needs little memory.
pub trait RowSink: Send {
    /// Called once, before the first row, with the names of the columns and their declared types ("" if there is none).
    ///
    /// # Errors
    /// [`SinkClosed`] ends the read.
    fn columns(&mut self, names: &[String], types: &[String]) -> Result<(), SinkClosed>;

    /// Called for each row, with one value for each column.
    ///
    /// # Errors
    /// [`SinkClosed`] ends the read.
    fn row(&mut self, values: &[ValueRef<'_>]) -> Result<(), SinkClosed>;

    /// Discards everything received so far, because the read starts again. Returns false if that is impossible.
    fn restart(&mut self) -> bool {
        false
    }
}
