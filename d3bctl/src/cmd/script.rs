//! Sends scripts: SQL texts of any length, of which all takes effect, or nothing.

use std::io::BufReader;

use d3b::client::{Body, ClientError, Request, Response};
use d3b::script::{ScriptError, ScriptReader, ScriptStatement, timeout};
use d3b::sql;

use crate::error::{CliError, ErrorPlace};
use crate::session::Session;
use crate::sql::location::Text;
use crate::transfer::InputFile;

pub(super) fn request(db: &str, text: Body, session: &Session) -> Request {
    session.change(Request::post(&["v1", "db", db, "script"]).body("text/plain", text), db)
}

pub(super) fn send(request: Request, session: &Session) -> Result<Option<Response>, CliError> {
    let wait = timeout(request.body.length());
    let mut sent = session.upload(request, "running SQL".to_owned(), wait, &[]);
    // The replica counts the lines of the request, which are not those of the user's file.
    if let Err(CliError::Client(ClientError::ApiError { problem, .. })) = &mut sent
        && let Some((_, detail)) = problem.detail.strip_prefix("line ").and_then(|rest| rest.split_once(": "))
    {
        problem.detail = detail.to_owned();
    }
    sent
}

/// Adds the place of a statement to its error. `name` stands before the number of the line.
pub(super) fn locate(
    error: CliError,
    statement: &ScriptStatement,
    name: Option<&str>,
    session: &Session,
    db: &str,
) -> CliError {
    let ScriptStatement { sql, line } = statement;
    let name = name.map(|name| format!("{name} {line}: ")).unwrap_or_default();
    Text { text: sql, first_line: *line }.locate(error, sql, name, session, db)
}

/// The same for the statement of a file that has this index.
pub(super) fn locate_in_file(
    error: CliError,
    (file, index): (&InputFile, usize),
    name: &str,
    session: &Session,
    db: &str,
) -> CliError {
    match file.rewound().ok().and_then(|file| ScriptReader::new(BufReader::new(file)).nth(index)) {
        Some(Ok(statement)) => locate(error, &statement, Some(name), session, db),
        Some(Err(ScriptError::Malformed { line, .. })) => ErrorPlace::named(&format!("{name} {line}")).of(error),
        Some(Err(_)) | None => error,
    }
}

/// Whether a statement writes to one of SQLite's own tables, as dumps do. Only a script may do that.
pub(super) fn writes_reserved(statement: &str) -> bool {
    sql::begins_with(statement, &["INSERT", "DELETE", "CREATE"])
        && sql::plain_words(statement).take(6).any(|word| word.starts_with("sqlite_s") || word == "sqlite_master")
}
