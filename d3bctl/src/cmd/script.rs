//! Sends scripts: SQL of any length, applied atomically.

use std::io::BufRead;

use d3b::client::{Body, Request, Response};
use d3b::script::{ScriptError, ScriptReader, ScriptStatement, timeout};
use d3b::session::Setting;
use d3b::sql::StatementInfo;

use crate::error::{CliError, ErrorLocation, Result};
use crate::session::Session;
use crate::sql::location::Text;

pub(super) fn request(db: &str, text: Body, session: &Session) -> Request {
    session.change(Request::post(&["v1", "db", db, "script"]).body("text/plain", text), db)
}

pub(super) fn send(request: Request, session: &Session) -> Result<Option<Response>> {
    let wait = timeout(request.body.length());
    session.upload(request, "running SQL", wait, &[])
}

/// Adds a statement's location to its error. `name` precedes the line number.
pub(super) fn locate(error: CliError, statement: &ScriptStatement, name: Option<&str>) -> CliError {
    let ScriptStatement { sql, line } = statement;
    let name = name.map(|name| format!("{name} {line}: ")).unwrap_or_default();
    Text { text: sql, first_line: *line }.locate(error, sql, name)
}

/// Like [`locate`], for the statement at `index` in a script.
pub(super) fn locate_in(error: CliError, script: impl BufRead, index: usize, name: &str) -> CliError {
    match ScriptReader::new(script).nth(index) {
        Some(Ok(statement)) => locate(error, &statement, Some(name)),
        Some(Err(ScriptError::Malformed { line, .. })) => ErrorLocation::named(&format!("{name} {line}")).of(error),
        Some(Err(_)) | None => error,
    }
}

/// Returns true if a statement controls a transaction, or sets or queries a flag. A query or batch has no such state.
pub(super) fn concerns_session(statement: &StatementInfo) -> bool {
    statement.control().is_some() || matches!(Setting::of(statement), Some(Setting::Flag(_)))
}
