//! Reads, writes and copies the values of internal tables.

use std::error::Error;
use std::str::FromStr;

use d3b_sqlite::prepare::OWN;
use rusqlite::types::{FromSql, FromSqlError};
use rusqlite::{CachedStatement, Connection, OptionalExtension as _, Params, Result, Row, Statement};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Runs d3b's own SQL on any kind of connection. It starts with [`OWN`], so that users cannot reach its cached statements.
///
/// # Errors
///
/// All methods fail if SQLite does, or if a value has the wrong type.
pub trait InternalSql {
    /// Prepares a statement, using the statement cache.
    fn own(&self, sql: &str) -> Result<CachedStatement<'_>>;

    /// Returns the first column of the first row, which must exist.
    fn value<T: FromSql>(&self, sql: &str, params: impl Params) -> Result<T> {
        self.own(sql)?.query_row(params, |row| row.get(0))
    }

    /// Reads the first row, if there is one.
    fn find<T>(&self, sql: &str, params: impl Params, read: impl FnOnce(&Row<'_>) -> Result<T>) -> Result<Option<T>> {
        self.own(sql)?.query_row(params, read).optional()
    }

    /// Reads all rows.
    fn list<T>(&self, sql: &str, params: impl Params, read: impl FnMut(&Row<'_>) -> Result<T>) -> Result<Vec<T>> {
        self.own(sql)?.query_map(params, read)?.collect()
    }
}

impl InternalSql for Connection {
    fn own(&self, sql: &str) -> Result<CachedStatement<'_>> {
        debug_assert!(sql.starts_with(OWN), "{sql}");
        self.prepare_cached(sql)
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("serializing to a Vec cannot fail")
}

/// Decodes a column that [`encode`] wrote.
pub(crate) fn decode<T: DeserializeOwned>(row: &Row<'_>, column: usize) -> Result<T> {
    Ok(postcard::from_bytes(row.get_ref(column)?.as_blob()?).map_err(undecodable)?)
}

/// The error for a column that postcard cannot decode.
pub(crate) fn undecodable(error: impl Into<d3b::EncodingError>) -> FromSqlError {
    FromSqlError::other(error.into())
}

/// Reads an ID or a name.
pub(crate) fn parse<T: FromStr<Err: Error + Send + Sync + 'static>>(row: &Row<'_>, column: usize) -> Result<T> {
    Ok(row.get_ref(column)?.as_str()?.parse().map_err(FromSqlError::other)?)
}

/// Reads schema text, which SQLite does not validate. NULL is empty.
pub(crate) fn text_at(row: &Row<'_>, column: usize) -> Result<String> {
    Ok(String::from_utf8_lossy(row.get_ref(column)?.as_bytes_or_null()?.unwrap_or_default()).into_owned())
}

/// Runs `insert` for each row of `select`, with its columns as the parameters.
pub(crate) fn copy_rows(mut select: Statement<'_>, insert: &mut Statement<'_>) -> Result<()> {
    let mut rows = select.raw_query();
    while let Some(row) = rows.next()? {
        for column in 0..insert.parameter_count() {
            insert.raw_bind_parameter(column + 1, row.get_ref(column)?)?;
        }
        insert.raw_execute()?;
    }
    Ok(())
}
