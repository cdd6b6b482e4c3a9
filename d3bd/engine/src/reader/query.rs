//! Users' statements on a read-only connection.

use d3b::pragma::Pragma;
use d3b::{Code, Rejection, RowSink, Slot, Statement, ValueRef};
use d3b_sqlite::error::{OperationError, sqlite_error};
use d3b_sqlite::guard::Mode;
use d3b_sqlite::prepare::Prepared;
use d3b_sqlite::rejection::rejection;
use d3b_sqlite::{arguments, missing, text};
use rusqlite::{ErrorCode, StatementStatus};

use super::cache::Kind;
use super::connection::ReadConnection;
use super::pool::timed_out;

/// Whether a statement reads or writes, according to the current schema.
pub(super) fn classify(connection: &mut ReadConnection, sql: &str) -> Result<Kind, OperationError> {
    match classify_by_cached_schema(connection, sql) {
        Err(OperationError::Rejected(_)) => {
            // Another connection may have changed the schema. SQLite always notices that when it runs a statement, but
            // rarely when it prepares one.
            connection.state()?;
            classify_by_cached_schema(connection, sql)
        }
        classified => classified,
    }
}

fn classify_by_cached_schema(connection: &mut ReadConnection, sql: &str) -> Result<Kind, OperationError> {
    // SQLite calls DROP TRIGGER IF EXISTS read-only if there is no such trigger.
    let changes_schema = text::changes_schema(sql);
    let reads =
        |statement: &rusqlite::Statement<'_>| !changes_schema && (statement.readonly() || statement.is_explain() != 0);
    match connection.prepare(sql, mode(sql), reads)? {
        Ok(true) => return Ok(Kind::Read),
        Ok(false) => return Ok(Kind::Write),
        Err(rejection) if rejection.code != Code::StatementDenied => return Err(rejection.into()),
        Err(_) => {}
    }
    // A statement that is denied as a read may be allowed as a write. If not, this rejection has the better reason.
    match connection.prepare(sql, Mode::Write, |_| ())? {
        Ok(()) => Ok(Kind::Write),
        Err(rejection) => Err(rejection.into()),
    }
}

/// Runs a read in a snapshot. The database is known to be applied up to `applied`.
pub(super) fn query(
    connection: &mut ReadConnection,
    statement: &Statement,
    applied: Slot,
    result_bytes_max: Option<u64>,
    sink: &mut dyn RowSink,
) -> Result<Slot, OperationError> {
    connection.snapshot(|connection| {
        let slot = connection.state()?.0;
        // SQLite's own number belongs to one connection. The slot changes with every write, on whichever replica a client asks.
        let version = Pragma::parse(&statement.sql).filter(|pragma| pragma.name == "data_version");
        let version =
            version.map(|_| Statement { sql: format!("SELECT {} AS data_version", slot.0), ..statement.clone() });
        run(connection, version.as_ref().unwrap_or(statement), result_bytes_max, sink)?;
        Ok(slot.max(applied))
    })
}

/// The rights of a text on a read-only connection. EXPLAIN of a write only reads.
pub(super) fn mode(sql: &str) -> Mode {
    if text::first_word(sql).eq_ignore_ascii_case("EXPLAIN") { Mode::Write } else { Mode::Read }
}

fn run(
    connection: &mut ReadConnection,
    statement: &Statement,
    result_bytes_max: Option<u64>,
    sink: &mut dyn RowSink,
) -> Result<(), OperationError> {
    let (connection, guard, admission, quick) = connection.parts();
    guard.set(mode(&statement.sql));
    let mut prepared = admission.prepare(connection, guard, &statement.sql)?;
    if matches!(prepared, Prepared::Cached(_)) && !quick.knows(&statement.sql) {
        guard.set(Mode::Internal);
        quick.learn(connection, &statement.sql)?;
        guard.set(Mode::Read);
    }
    arguments::bind(&mut prepared, &statement.arguments, guard)?;
    prepared.reset_status(StatementStatus::VmStep);
    // Earlier comparisons on this thread do not concern these rows.
    let _ = missing::check_comparisons();
    let mut rows = prepared.raw_query();
    let mut width = None;
    let mut bytes = 0_u64;
    loop {
        let row = match (rows.next(), missing::check_comparisons()) {
            (Ok(Some(row)), Ok(())) => row,
            (Ok(None), Ok(())) => break,
            (Err(error), _) if is_interrupt(&error) => return Err(timed_out().into()),
            (_, Err(error)) | (Err(error), _) => return Err(rejection(error, guard)?.into()),
        };
        // SQLite may prepare the statement again in its first step, so the columns are only known after it.
        let width = match width {
            Some(width) => width,
            None => *width.insert(columns(row.as_ref(), sink)?),
        };
        let mut values = Vec::with_capacity(width);
        for column in 0..width {
            values.push(value(row.get_ref(column)?));
        }
        bytes += values.iter().map(|value| value.size() as u64).sum::<u64>();
        if let Some(bound) = result_bytes_max
            && bytes > bound
        {
            return Err(too_large(bound));
        }
        sink.row(&values).map_err(|closed| Rejection::new(Code::TooLarge, closed.to_string()))?;
    }
    drop(rows);
    if prepared.reset_status(StatementStatus::RePrepare) > 0 {
        quick.forget(&statement.sql);
    }
    if width.is_none() {
        columns(&prepared, sink)?;
    }
    Ok(())
}

/// Passes the columns to the sink, and returns their number.
fn columns(statement: &rusqlite::Statement<'_>, sink: &mut dyn RowSink) -> Result<usize, OperationError> {
    let (mut names, mut types) = (Vec::new(), Vec::new());
    for column in statement.columns() {
        names.push(column.name().to_owned());
        types.push(column.decl_type().unwrap_or_default().to_owned());
    }
    sink.columns(&names, &types).map_err(|closed| Rejection::new(Code::TooLarge, closed.to_string()))?;
    Ok(names.len())
}

fn value(value: rusqlite::types::ValueRef<'_>) -> ValueRef<'_> {
    match value {
        rusqlite::types::ValueRef::Null => ValueRef::Null,
        rusqlite::types::ValueRef::Integer(integer) => ValueRef::Integer(integer),
        rusqlite::types::ValueRef::Real(real) => ValueRef::Real(real),
        rusqlite::types::ValueRef::Text(bytes) => ValueRef::Text(String::from_utf8_lossy(bytes)),
        rusqlite::types::ValueRef::Blob(bytes) => ValueRef::Blob(bytes),
    }
}

fn is_interrupt(error: &rusqlite::Error) -> bool {
    sqlite_error(error).is_some_and(|error| error.code == ErrorCode::OperationInterrupted)
}

fn too_large(bound: u64) -> OperationError {
    Rejection::new(Code::TooLarge, format!("the result is larger than {bound} bytes"))
        .with_hint("ask for fewer rows, or for a streamed format")
        .into()
}
