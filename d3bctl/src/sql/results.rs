//! Sends a statement, and reads its result line by line.

use std::io::{BufRead as _, BufReader};

use d3b::client::{Body, ClientError, Request, Response};
use d3b::json::{JsonError, parse_value};
use d3b::pragma::Pragma;
use d3b::{ApiError, Value};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::config::settings::TIMEOUT_DEFAULT;
use crate::error::CliError;
use crate::session::Session;
use crate::sql::arguments::body;

/// The media type of a result with one JSON value on each line.
pub const NDJSON: &str = "application/x-ndjson";

/// A request for one statement.
pub fn request(db: &str, sql: &str, args: &[u8], session: &Session) -> Request {
    let request =
        Request::post(&["v1", "db", db, "query"]).body("application/json", Body::bytes(body(None, sql, args)));
    session.long_read(request, TIMEOUT_DEFAULT)
}

/// Gives the request for a statement an idempotency key, unless the statement certainly only reads.
pub fn with_key(request: Request, db: &str, sql: &str, session: &Session) -> Request {
    let only_reads = d3b::sql::only_reads(sql) || Pragma::parse(sql).is_some_and(|pragma| !pragma.writes());
    if only_reads { request } else { request.write(&session.key(), db) }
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
    /// 0 within a transaction, which has no slot yet.
    #[serde(default)]
    pub slot: u64,
}

/// Reads a result in [`NDJSON`]. A result without its last line is an error.
pub struct ResultReader {
    reader: BufReader<Response>,
    line: String,
    /// The number of rows so far.
    rows: u64,
    /// The first line.
    pub columns: Columns,
    /// The last line, after all rows were read.
    pub end: ResultEnd,
}

impl ResultReader {
    pub fn new(response: Response) -> Result<ResultReader, CliError> {
        let (reader, (line, rows, columns, end)) = (BufReader::with_capacity(64 << 10, response), Default::default());
        let mut result = ResultReader { reader, line, rows, columns, end };
        result.read_line()?;
        result.columns = parse_line(&result.line, result.response())?;
        Ok(result)
    }

    /// Runs a query that only reads.
    pub fn select(session: &Session, db: &str, sql: &str) -> Result<ResultReader, CliError> {
        ResultReader::new(session.send(&request(db, sql, b"[]", session).header("accept", NDJSON))?)
    }

    pub fn response(&self) -> &Response {
        self.reader.get_ref()
    }

    fn read_line(&mut self) -> Result<(), ClientError> {
        self.line.clear();
        match self.reader.read_line(&mut self.line) {
            Ok(_) if self.line.ends_with('\n') => Ok(()),
            // The result is incomplete, even if the HTTP body is not.
            Ok(_) => Err(self.response().broken_off(&std::io::ErrorKind::UnexpectedEof.into())),
            Err(error) => Err(self.response().broken_off(&error)),
        }
    }

    /// The next row, as a JSON array; `None` at the end.
    pub fn next_json(&mut self) -> Result<Option<&str>, CliError> {
        self.read_line()?;
        if self.line.starts_with('[') {
            self.rows += 1;
            return Ok(Some(self.line.trim_end()));
        }
        self.end = parse_line(&self.line, self.response())?;
        if !self.end.end || self.end.rows != self.rows {
            let detail = format!("it has {} rows instead of {}", self.rows, self.end.rows);
            return Err(self.response().malformed(detail).into());
        }
        Ok(None)
    }

    /// The values of the next row; `None` at the end.
    pub fn next(&mut self) -> Result<Option<Vec<Value>>, CliError> {
        Ok(self.next_json()?.map(values).transpose().map_err(|error| self.response().malformed(error))?)
    }

    /// All rows that were not read yet.
    pub fn rest(mut self) -> Result<Vec<Vec<Value>>, CliError> {
        std::iter::from_fn(|| self.next().transpose()).collect()
    }
}

/// Parses a line of a response. The replica may have sent an error in its place.
pub fn parse_line<T: DeserializeOwned>(line: &str, response: &Response) -> Result<T, ClientError> {
    let line: serde_json::Value = serde_json::from_str(line).map_err(|error| response.malformed(error))?;
    let Some(error) = line.get("error") else { return T::deserialize(line).map_err(|error| response.malformed(error)) };
    Err(match ApiError::from_json(error.to_string().as_bytes()) {
        Some(problem) => ClientError::ApiError { endpoint: response.endpoint().clone(), problem: Box::new(problem) },
        None => response.malformed("its last line is not an error of d3b"),
    })
}

/// Parses the values of a row.
pub fn values(row: &str) -> Result<Vec<Value>, JsonError> {
    serde_json::from_str::<Vec<&RawValue>>(row)?.into_iter().map(parse_value).collect()
}

/// Runs a query that only reads and whose result fits memory, and returns its rows.
pub fn select(session: &Session, db: &str, sql: &str) -> Result<Vec<Vec<Value>>, CliError> {
    ResultReader::select(session, db, sql)?.rest()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::server::{chunked, response};

    const COLUMNS: &str = "{\"columns\":[\"id\"],\"types\":[\"INTEGER\"]}\n";
    const END: &str = "{\"end\":true,\"rows\":1,\"rows_affected\":0,\"last_insert_rowid\":0,\"slot\":7}\n";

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
    fn a_result_without_its_end_is_an_error() {
        check_fails(&format!("{COLUMNS}[1]\n"), false, 8);
        check_fails(&format!("{COLUMNS}[1]\n"), true, 8);
        check_fails(&format!("{COLUMNS}[1"), false, 8);
        check_fails("", false, 8);
        // A row is missing.
        check_fails(&format!("{COLUMNS}{END}"), false, 1);
    }

    #[test]
    fn a_problem_in_the_last_line_is_the_error() {
        let problem = ApiError::new(d3b::Code::NotReady, "it stops").to_json();
        check_fails(&format!("{COLUMNS}[1]\n{{\"error\":{problem}}}\n"), false, 7);
        check_fails(&format!("{COLUMNS}[1]\n{{\"error\":{{}}}}\n"), false, 1);
    }
}
