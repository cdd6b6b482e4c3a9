//! The `query` command: runs a statement, batch or script, and streams the results.

use std::io::BufReader;
use std::path::Path;

use d3b::client::{Body, Request, Response};
use d3b::script::{INLINE_BYTES_MAX, ReservedWrite};
use d3b::sql::{Sql, StatementInfo};
use d3b::{Counters, IdempotencyKey, sql};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::script;
use crate::cli::{Format, Query};
use crate::config::settings::TIMEOUT_DEFAULT;
use crate::error::{CliError, Result, at, usage};
use crate::output::{Output, json};
use crate::session::{Session, print_error};
use crate::sql::arguments::{arguments, contents};
use crate::sql::location::Text;
use crate::sql::results::{NDJSON, ResultEnd, ResultReader, request, values, with_key};
use crate::transfer::{InputFile, for_each_chunk};

/// More statements are sent as a script.
const BATCH_STATEMENTS_MAX: usize = 10_000;

pub(super) fn run(query: &Query, session: &Session, output: &mut Output) -> Result<()> {
    output.style.hides_headers = query.no_header;
    if let Some(file) = &query.batch {
        return batch(&query.db, &contents(file)?, session, output);
    }
    let given = query.sql.as_deref().unwrap_or_default();
    let sql = match given.strip_prefix('@').or((given == "-").then_some(given)) {
        Some(path) => {
            let file = InputFile::open(Path::new(path))?;
            let is_query = |text: &String| !is_script(text) && StatementInfo::of(text).dropped_table().is_none();
            match String::from_utf8(file.prefix(INLINE_BYTES_MAX as usize).map_err(at(path))?) {
                Ok(text) if file.length <= INLINE_BYTES_MAX && is_query(&text) => text,
                _ => return run_script(query, &file, session, output),
            }
        }
        None if is_script(given) => {
            return run_script(query, &InputFile::copy_of(&mut given.as_bytes(), CliError::Input)?, session, output);
        }
        None => given.to_owned(),
    };
    let args = if query.text { json(&query.args) } else { arguments(&query.args, query.args_json.as_deref())? };
    let text = Text::new(&sql);
    let statements = sql::statements(&sql).collect::<Vec<_>>();
    if statements.len() > 1 {
        if !query.args.is_empty() || query.args_json.is_some() {
            return Err(usage(format!("parameter values require a single statement, but found {}", statements.len())));
        }
        let body = serde_json::Value::from_iter(statements.iter().map(|sql| serde_json::json!({ "sql": sql })));
        return run_batch(&query.db, &body.to_string(), session, output).map_err(|error| {
            let Some(index) = error.statement().filter(|index| *index < statements.len()) else { return error };
            let line = text.line(text.position(statements[index]));
            text.locate(error, statements[index], format!("statement {}, line {line}: ", index + 1))
        });
    }
    let request = with_key(request(&query.db, &sql, &args, session), &query.db, &sql, session);
    // Both formats are streamed and make an incomplete result detectable.
    let is_copied = output.format() == Format::Csv && !query.no_header;
    let request = request.header("accept", if is_copied { "text/csv" } else { NDJSON });
    let sent = session.write(&request).and_then(|response| match response {
        None => Ok(()),
        // On error, the server closes the connection before the end of the CSV.
        Some(mut response) if is_copied => for_each_chunk(&mut response, |chunk| output.raw(chunk)),
        Some(response) if output.format() == Format::Json => document(response, output),
        Some(response) => show(response, session, output).map(|(summary, _)| session.note(&summary)),
    });
    sent.map_err(|error| text.locate(error, &sql, String::new()))
}

/// Returns true if the SQL must be sent as a script instead of a query or batch.
fn is_script(text: &str) -> bool {
    let statements: Vec<&str> = sql::statements(text).collect();
    let has_state = |sql: &&str| {
        let sql = Sql::from(*sql);
        let is_special = matches!(sql.info(), StatementInfo::Vacuum(_) | StatementInfo::Drop { .. });
        script::concerns_session(sql.info()) || is_special || ReservedWrite::of(&sql).is_some()
    };
    let is_for_shell = statements.iter().any(|sql| sql.starts_with(['#', '.']));
    is_for_shell || statements.len() > BATCH_STATEMENTS_MAX || statements.len() > 1 && statements.iter().any(has_state)
}

/// Runs a file of any size as a script.
fn run_script(query: &Query, file: &InputFile, session: &Session, output: &mut Output) -> Result<()> {
    if !query.args.is_empty() || query.args_json.is_some() {
        return Err(usage("parameter values require a single UTF-8 statement of at most 1 MiB"));
    }
    let request = script::request(&query.db, file.body().map_err(CliError::Input)?, session);
    let response = script::send(request, session).map_err(|error| {
        let (Some(index), Ok(file)) = (error.statement(), file.rewound()) else { return error };
        script::locate_in(error, BufReader::new(file), index, &format!("statement {}, line", index + 1))
    })?;
    let prefix = file.prefix(INLINE_BYTES_MAX as usize).map_err(CliError::Input)?;
    let prefix = String::from_utf8_lossy(&prefix);
    if response.is_some() && sql::statements(&prefix).any(|sql| StatementInfo::of(sql).is_vacuum()) {
        print_error("hint: VACUUM was skipped; run it as a separate statement to shrink the file");
    }
    write_results(response, session, output)
}

/// Prints a result's rows, and returns its summary and trailer.
pub(super) fn show(response: Response, session: &Session, output: &mut Output) -> Result<(String, ResultEnd)> {
    let mut result = ResultReader::new(response)?;
    // A statement that returns no rows has no columns.
    let has_columns = !result.columns.columns.is_empty();
    if has_columns {
        output.rows(output.sheet(result.columns.columns.clone()), result.rows())?;
    } else if result.next()?.is_some() {
        return Err(result.response().malformed("rows without columns").into());
    }
    Ok((summary(&result.end, has_columns, session.settings.flags.verbose), result.end))
}

/// Summarizes a result, such as "(3 rows)".
fn summary(end: &ResultEnd, has_columns: bool, verbose: bool) -> String {
    let count = |number: u64, what: &str| format!("{number} row{}{what}", if number == 1 { "" } else { "s" });
    let mut parts = Vec::new();
    if has_columns {
        parts.push(count(end.rows, ""));
    }
    if end.rows_affected > 0 || !has_columns {
        parts.push(count(end.rows_affected, " affected"));
    }
    if end.last_insert_rowid != 0 {
        parts.push(format!("last rowid {}", end.last_insert_rowid));
    }
    if end.slot > 0 && (verbose || end.rows_affected > 0) {
        parts.push(format!("slot {}", end.slot));
    }
    format!("({})", parts.join(", "))
}

/// Writes a result as the JSON document the server would send. It is assembled line by line to keep memory use bounded.
fn document(response: Response, output: &mut Output) -> Result<()> {
    let mut result = ResultReader::new(response)?;
    let names = json(&result.columns);
    output.raw(names.strip_suffix(b"}").unwrap_or(&names))?;
    output.raw(b",\"rows\":[")?;
    let mut separator = "";
    while let Some(row) = result.next_json()? {
        output.raw(std::mem::replace(&mut separator, ",").as_bytes())?;
        output.raw(row.as_bytes())?;
    }
    let ResultEnd { rows_affected, last_insert_rowid: rowid, rows_read, rows_written, slot, .. } = result.end;
    let rest = format!(
        "],\"rows_affected\":{rows_affected},\"last_insert_rowid\":{rowid},\
         \"rows_read\":{rows_read},\"rows_written\":{rows_written},\"slot\":{slot}}}"
    );
    output.line(rest.as_bytes())
}

#[derive(Deserialize)]
struct BatchResponse<'a> {
    #[serde(borrow)]
    results: Vec<BatchResult<'a>>,
    /// The counters are set only for scripts.
    #[serde(default)]
    changes: i64,
    #[serde(default)]
    total_changes: i64,
    slot: u64,
}

#[derive(Deserialize)]
struct BatchResult<'a> {
    columns: Vec<String>,
    #[serde(borrow)]
    rows: Vec<&'a RawValue>,
    rows_affected: u64,
    last_insert_rowid: i64,
}

/// Runs the `--batch` file.
fn batch(db: &str, body: &[u8], session: &Session, output: &mut Output) -> Result<()> {
    let raw: &RawValue = serde_json::from_slice(body).map_err(|error| usage(format!("--batch: {error}")))?;
    run_batch(db, raw.get(), session, output).map_err(|error| {
        let Some(index) = error.statement() else { return error };
        let batch: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
        let sql = batch.get("statements").unwrap_or(&batch)[index]["sql"].as_str().unwrap_or_default();
        Text::new(sql).locate(error, sql, format!("statements[{index}]: "))
    })
}

/// `text` is either the request body or just its statements array.
fn batch_request(db: &str, text: &str) -> Request {
    let text = if text.starts_with('[') { format!("{{\"statements\":{text}}}") } else { text.to_owned() };
    Request::post(&["v1", "db", db, "batch"]).body("application/json", Body::bytes(text))
}

/// Sends a batch as a write.
pub(super) fn send_batch(db: &str, text: &str, key: &IdempotencyKey, session: &Session) -> Result<Option<Response>> {
    session.write(&batch_request(db, text).write(key, db).waiting(session.settings.wait(), true))
}

/// Returns true if every statement in a batch is read-only and has no expectation.
fn is_read_only(text: &str) -> bool {
    let batch: serde_json::Value = serde_json::from_str(text).unwrap_or_default();
    let reads = |one: &serde_json::Value| {
        one["expect"].is_null() && one["sql"].as_str().is_some_and(|sql| StatementInfo::of(sql).is_query())
    };
    batch.get("statements").unwrap_or(&batch).as_array().is_some_and(|statements| statements.iter().all(reads))
}

/// Runs a batch and prints the results.
fn run_batch(db: &str, text: &str, session: &Session, output: &mut Output) -> Result<()> {
    let response = if is_read_only(text) {
        session.write(&session.long_read(batch_request(db, text).parameter("read_only", "true"), TIMEOUT_DEFAULT))
    } else {
        send_batch(db, text, &session.key(), session)
    };
    write_results(response?, session, output)
}

fn write_results(response: Option<Response>, session: &Session, output: &mut Output) -> Result<()> {
    match response {
        None => Ok(()),
        Some(mut response) if output.format() == Format::Json => output.line(&response.read_all()?),
        Some(response) => show_results(response, session, output).map(|_| ()),
    }
}

/// Prints the rows of a batch or script. For a script, returns the final counters.
pub(super) fn show_results(mut response: Response, session: &Session, output: &mut Output) -> Result<Counters> {
    let body = response.read_all()?;
    let BatchResponse { results, changes, total_changes, slot } =
        serde_json::from_slice(&body).map_err(|error| response.malformed(error))?;
    let mut shown = 0;
    // Statements without rows are combined into one summary.
    let mut rest = ResultEnd { slot, ..ResultEnd::default() };
    for BatchResult { columns, rows, rows_affected, last_insert_rowid } in results {
        if columns.is_empty() {
            rest.rows_affected += rows_affected;
            rest.last_insert_rowid = last_insert_rowid;
            continue;
        }
        // Separate result sets with a blank line, except in NDJSON.
        if shown > 0 && output.format() != Format::Ndjson {
            output.raw(b"\n")?;
        }
        shown += 1;
        let parsed = rows.iter().map(|row| values(row.get()).map_err(|error| response.malformed(error).into()));
        output.rows(output.sheet(columns), parsed)?;
        let end = ResultEnd { rows: rows.len() as u64, rows_affected, last_insert_rowid, ..rest };
        session.note(&summary(&end, true, session.settings.flags.verbose));
    }
    if shown == 0 || rest.rows_affected > 0 {
        session.note(&summary(&rest, false, session.settings.flags.verbose));
    }
    Ok(Counters { last_insert_rowid: rest.last_insert_rowid, changes, total_changes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_counts_rows() {
        let end = ResultEnd { rows_affected: 1, last_insert_rowid: 8, slot: 7, ..ResultEnd::default() };
        assert_eq!(summary(&end, false, false), "(1 row affected, last rowid 8, slot 7)");
        let end = ResultEnd { rows: 3, rows_affected: 0, last_insert_rowid: 0, ..end };
        assert_eq!(summary(&end, true, false), "(3 rows)");
        assert_eq!(summary(&ResultEnd { rows: 0, ..end }, false, false), "(0 rows affected)");
    }
}
