//! Decodes the response of a Hrana cursor.

use std::collections::VecDeque;
use std::io::{BufRead, ErrorKind};

use d3b::client::ClientError;
use d3b::functions::{CallValue, MissingResults, RESULTS_MISSING};
use d3b::{ApiError, Value};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::error::{Error, Result};

/// Called while waiting for rows. Returns true if the program wants to interrupt the query.
pub(crate) type Poll<'a> = &'a dyn Fn() -> bool;

/// Why a statement has no result.
pub(crate) enum Failure {
    /// A replica reported an error.
    Server(Box<ApiError>),
    /// The response is missing or incomplete, so the statement may have run.
    Transport(Error),
    /// The statement needs the results of the program's functions.
    Calls(MissingResults),
    Local(Error),
}

impl Failure {
    /// Decodes a Hrana error object.
    pub fn decode(error: serde_json::Value) -> Failure {
        let decoded = if error["code"] == RESULTS_MISSING {
            MissingResults::deserialize(&error).ok().map(Failure::Calls)
        } else {
            ApiError::from_json(error["problem"].to_string().as_bytes()).map(Box::new).map(Failure::Server)
        };
        decoded.unwrap_or_else(|| Failure::Local(Error::io(&error["message"])))
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        match error {
            ClientError::ApiError { error, .. } => Failure::Server(error),
            ClientError::Timeout(_) | ClientError::OutcomeUnknown { .. } | ClientError::Interrupted { .. } => {
                Failure::Transport(error.into())
            }
            other => Failure::Local(other.into()),
        }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
        match failure {
            Failure::Server(error) => Error::from(*error),
            Failure::Transport(error) | Failure::Local(error) => error,
            Failure::Calls(_) => Error::io("the server called a function unexpectedly"),
        }
    }
}

/// A result column.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct Column {
    pub name: String,
    pub decltype: Option<String>,
}

/// A cursor entry. Which fields are set depends on its type; `step_end` has none of them.
#[derive(Deserialize)]
struct Entry {
    cols: Option<Vec<Column>>,
    row: Option<Vec<CallValue>>,
    error: Option<serde_json::Value>,
}

/// Decodes one line of a response.
pub(super) fn read_line<T: DeserializeOwned>(body: &mut dyn BufRead, poll: Poll<'_>) -> Result<T, Failure> {
    let cut_off =
        |cause: &dyn std::fmt::Display| Failure::Transport(Error::io(format_args!("incomplete result: {cause}")));
    let mut line = Vec::new();
    while let Err(error) = body.read_until(b'\n', &mut line) {
        if error.kind() != ErrorKind::WouldBlock {
            return Err(cut_off(&error));
        }
        if poll() {
            return Err(Failure::Local(Error::interrupted()));
        }
    }
    serde_json::from_slice(&line).map_err(|error| cut_off(&error))
}

/// Fails if a response ends among its rows. Behind a proxy that uses HTTP/1.0, as nginx does by default, a body of unknown length
/// can be cut off without an error.
pub(super) fn check_complete(body: &[u8]) -> Result<(), Failure> {
    let mut last = body.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
    match read_line(&mut last, &|| false)? {
        Entry { cols: None, row: None, .. } => Ok(()),
        Entry { .. } => Err(Failure::Transport(Error::io("incomplete result"))),
    }
}

/// The result of a statement.
#[derive(Default)]
pub(crate) struct Rows {
    pub columns: Vec<Column>,
    /// The rows that precede those in `body`.
    buffered: VecDeque<Vec<Value>>,
    /// `None` after the last row.
    body: Option<Box<dyn BufRead>>,
}

impl Rows {
    /// A result that does not come from the cluster.
    pub fn new(columns: Vec<String>, rows: Vec<Vec<Value>>) -> Rows {
        let columns = columns.into_iter().map(|name| Column { name, decltype: None }).collect();
        Rows { columns, buffered: rows.into(), body: None }
    }

    /// Reads up to the first row, so that a statement that fails earlier can be retried.
    pub(super) fn open(body: Box<dyn BufRead>, poll: Poll<'_>) -> Result<Rows, Failure> {
        let mut rows = Rows { body: Some(body), ..Rows::default() };
        let first = rows.next(poll)?;
        rows.buffered.extend(first);
        Ok(rows)
    }

    /// Returns the remaining rows of one of the library's own statements, which the program cannot interrupt.
    pub fn all(&mut self) -> Result<Vec<Vec<Value>>> {
        Ok(std::iter::from_fn(|| self.next(&|| false).transpose()).collect::<Result<_, _>>()?)
    }

    /// Returns the next row, or `None` at the end.
    pub fn next(&mut self, poll: Poll<'_>) -> Result<Option<Vec<Value>>, Failure> {
        if let Some(row) = self.buffered.pop_front() {
            return Ok(Some(row));
        }
        while let Some(body) = &mut self.body {
            match read_line(body, poll)? {
                Entry { row: Some(row), .. } => return Ok(Some(row.into_iter().map(|value| value.0).collect())),
                Entry { error: Some(error), .. } => return Err(Failure::decode(error)),
                Entry { cols: Some(columns), .. } => self.columns = columns,
                Entry { .. } => self.body = None,
            }
        }
        Ok(None)
    }
}
