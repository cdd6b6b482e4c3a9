//! Sends a statement and reads its streamed result.

use std::io::{BufRead as _, BufReader, ErrorKind};

use d3b::client::{Body, ClientError, Request, Response};
use d3b::json::{JsonError, parse_value};
use d3b::sql::StatementInfo;
use d3b::{ApiError, Value};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::config::settings::TIMEOUT_DEFAULT;
use crate::error::Result;
use crate::session::Session;
use crate::sql::arguments::body;

/// The media type for newline-delimited JSON.
pub const NDJSON: &str = "application/x-ndjson";

/// Builds a request for one statement.
pub fn request(db: &str, sql: &str, args: &[u8], session: &Session) -> Request {
    let request =
        Request::post(&["v1", "db", db, "query"]).body("application/json", Body::bytes(body(None, sql, args)));
    session.long_read(request, TIMEOUT_DEFAULT)
}

/// Adds an idempotency key to a request, unless the statement is certain to be read-only.
pub fn with_key(request: Request, db: &str, sql: &str, session: &Session) -> Request {
    if StatementInfo::of(sql).may_write() { request.write(&session.key(), db) } else { request }
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Columns {
    pub columns: Vec<String>,
    pub types: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResultEnd {
    pub end: bool,
    pub rows: u64,
    pub rows_affected: u64,
    pub last_insert_rowid: i64,
    pub total_changes: i64,
    pub rows_read: u64,
    pub rows_written: u64,
    /// 0 inside a transaction, which has no slot yet.
    #[serde(default)]
    pub slot: u64,
}

/// Reads an [`NDJSON`] result. A missing trailer line is an error.
pub struct ResultReader {
    reader: BufReader<Response>,
    line: String,
    /// Rows read so far.
    rows: u64,
    /// The header line.
    pub columns: Columns,
    /// The trailer line. Valid once all rows have been read.
    pub end: ResultEnd,
}

impl ResultReader {
    /// # Errors
    ///
    /// Fails if the first line of the response cannot be read or is not a valid column header.
    pub fn new(response: Response) -> Result<ResultReader> {
        let mut reader = BufReader::with_capacity(64 << 10, response);
        let mut line = String::new();
        read_line(&mut reader, &mut line)?;
        let columns = parse_line(&line, reader.get_ref())?;
        Ok(ResultReader { reader, line, rows: 0, columns, end: ResultEnd::default() })
    }

    /// Runs a read-only query.
    ///
    /// # Errors
    ///
    /// Fails if the request fails or the header line is invalid.
    pub fn select(session: &Session, db: &str, sql: &str) -> Result<ResultReader> {
        ResultReader::new(session.send(&request(db, sql, b"[]", session).header("accept", NDJSON))?)
    }

    pub fn response(&self) -> &Response {
        self.reader.get_ref()
    }

    /// Returns the next row as a JSON array, or `None` at the end.
    ///
    /// # Errors
    ///
    /// Fails if the result is truncated or malformed, or ends with an error.
    pub fn next_json(&mut self) -> Result<Option<&str>> {
        read_line(&mut self.reader, &mut self.line)?;
        if self.line.starts_with('[') {
            self.rows += 1;
            return Ok(Some(self.line.trim_end()));
        }
        self.end = parse_line(&self.line, self.response())?;
        if !self.end.end || self.end.rows != self.rows {
            let detail = format!("received {} rows, expected {}", self.rows, self.end.rows);
            return Err(self.response().malformed(detail).into());
        }
        Ok(None)
    }

    /// Returns the next row's values, or `None` at the end.
    ///
    /// # Errors
    ///
    /// Fails like [`ResultReader::next_json`].
    pub fn next(&mut self) -> Result<Option<Vec<Value>>> {
        Ok(self.next_json()?.map(values).transpose().map_err(|error| self.response().malformed(error))?)
    }

    /// Iterates over the remaining rows. See [`ResultReader::next`].
    pub fn rows(&mut self) -> impl Iterator<Item = Result<Vec<Value>>> {
        std::iter::from_fn(|| self.next().transpose())
    }
}

/// Replaces `line` with the next line of a response.
///
/// # Errors
///
/// Fails if the line is incomplete, even if the HTTP body is complete.
pub fn read_line(reader: &mut BufReader<Response>, line: &mut String) -> Result<(), ClientError> {
    line.clear();
    reader.read_line(line).map_err(|error| reader.get_ref().interrupted(&error))?;
    if line.ends_with('\n') { Ok(()) } else { Err(reader.get_ref().interrupted(&ErrorKind::UnexpectedEof.into())) }
}

/// Parses a response line.
///
/// # Errors
///
/// Fails if the line is malformed, or is an error sent by the server.
pub fn parse_line<T: DeserializeOwned>(line: &str, response: &Response) -> Result<T, ClientError> {
    let line: serde_json::Value = serde_json::from_str(line).map_err(|error| response.malformed(error))?;
    let Some(error) = line.get("error") else { return T::deserialize(line).map_err(|error| response.malformed(error)) };
    Err(match ApiError::from_json(error.to_string().as_bytes()) {
        Some(api_error) => ClientError::ApiError { endpoint: response.endpoint().clone(), error: Box::new(api_error) },
        None => response.malformed("the last line is not a d3b error"),
    })
}

/// Parses a row's values.
///
/// # Errors
///
/// Fails if the row is not an array of SQL values.
pub fn values(row: &str) -> Result<Vec<Value>, JsonError> {
    serde_json::from_str::<Vec<&RawValue>>(row)?.into_iter().map(parse_value).collect()
}

/// Runs a read-only query and collects its rows in memory.
///
/// # Errors
///
/// Fails if the request fails or the result is incomplete.
pub fn select(session: &Session, db: &str, sql: &str) -> Result<Vec<Vec<Value>>> {
    ResultReader::select(session, db, sql)?.rows().collect()
}

/// Like [`select`], but returns only the rows that consist of `N` strings.
///
/// # Errors
///
/// Fails like [`select`].
pub fn select_strings<const N: usize>(session: &Session, db: &str, sql: &str) -> Result<Vec<[String; N]>> {
    let string = |value| if let Value::Text(text) = value { Some(text) } else { None };
    let strings = |row: Vec<Value>| row.into_iter().map(string).collect::<Option<Vec<_>>>()?.try_into().ok();
    Ok(select(session, db, sql)?.into_iter().filter_map(strings).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::CliError;
    use crate::tests::server::{chunked, response};

    const COLUMNS: &str = "{\"columns\":[\"id\"],\"types\":[\"INTEGER\"]}\n";
    const END: &str = "{\"end\":true,\"rows\":1,\"total_changes\":0,\"rows_affected\":0,\"last_insert_rowid\":0,\
         \"rows_read\":1,\"rows_written\":0,\"slot\":7}\n";

    /// Reads all lines, and returns the rows.
    fn read(text: &str, cut: bool) -> Result<Vec<Vec<Value>>, CliError> {
        let mut result = ResultReader::new(response(chunked(text.as_bytes(), cut)))?;
        assert_eq!(result.columns.columns, ["id"]);
        let rows = std::iter::from_fn(|| result.next().transpose()).collect::<Result<_, _>>()?;
        assert_eq!(result.end.slot, 7);
        Ok(rows)
    }

    #[track_caller]
    fn check_fails(text: &str, cut: bool, code: u8) {
        let error = read(text, cut).expect_err(text);
        assert_eq!(error.exit_code(), code, "{text}: {error}");
    }

    #[test]
    fn rows_are_exact() {
        let rows = read(&format!("{COLUMNS}[-9223372036854775808]\n{END}"), false).unwrap();
        assert_eq!(rows, [[Value::Integer(i64::MIN)]]);
    }

    #[test]
    fn missing_trailer_is_an_error() {
        check_fails(&format!("{COLUMNS}[1]\n"), false, 8);
        check_fails(&format!("{COLUMNS}[1]\n"), true, 8);
        check_fails(&format!("{COLUMNS}[1"), false, 8);
        check_fails("", false, 8);
        // A row is missing.
        check_fails(&format!("{COLUMNS}{END}"), false, 1);
    }

    #[test]
    fn returns_error_from_last_line() {
        let api_error = ApiError::new(d3b::Code::NotReady, "shutting down").to_json();
        check_fails(&format!("{COLUMNS}[1]\n{{\"error\":{api_error}}}\n"), false, 7);
        check_fails(&format!("{COLUMNS}[1]\n{{\"error\":{{}}}}\n"), false, 1);
    }
}
