//! The rows of one atomic write, and the statements that insert them.

use std::ops::Range;

use d3b::json::{Integers, write_integer, write_string};

use super::plan::{Insert, Plan};
use super::rows::Field;
use crate::error::Result;

/// Batch limits. They keep a batch within d3bd's request limits even if each row has its own statement.
const ROWS_MAX: usize = 9_000;
const BYTES_MAX: usize = 6 << 20;
/// The size of a JSON statement without its SQL and arguments.
const STATEMENT_OVERHEAD: usize = r#"{"sql":,"args":[]},"#.len();

/// Limits for a multi-row statement. Its SQL must stay short enough for the replicas' statement caches.
const GROUP_ROWS_MAX: usize = 100;
const GROUP_PARAMETERS_MAX: usize = 2_000;
const GROUP_BYTES_MAX: usize = 256 << 10;

/// How rows are divided into statements.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Grouping {
    /// One statement per row, so that an error identifies its line.
    SingleRow,
    /// Many rows per statement, which costs each replica far less.
    MultiRow,
}

#[derive(Default)]
pub(super) struct Batch {
    /// The arguments of all rows, as comma-terminated JSON values.
    args: Vec<u8>,
    rows: Vec<BatchRow>,
}

struct BatchRow {
    line: u64,
    /// See [`Insert::absent`].
    absent: Vec<usize>,
    parameters: usize,
    /// The row's part of [`Batch::args`].
    args: Range<usize>,
}

impl Batch {
    pub(super) fn read(inserts: &mut impl Iterator<Item = Result<Insert>>, plan: &Plan<'_>) -> Result<Batch> {
        let mut batch = Batch::default();
        let mut sql = Vec::new();
        let mut size = 0;
        while batch.rows.len() < ROWS_MAX
            && size < BYTES_MAX
            && let Some(Insert { line, absent, args }) = inserts.next().transpose()?
        {
            if batch.rows.last().is_none_or(|last| last.absent != absent) {
                sql.clear();
                write_string(&mut sql, &plan.insert_sql(&absent, 1));
            }
            let start = batch.args.len();
            args.iter().for_each(|field| write_argument(&mut batch.args, field));
            size += STATEMENT_OVERHEAD + sql.len() + batch.args.len() - start;
            batch.rows.push(BatchRow { line, absent, parameters: args.len(), args: start..batch.args.len() });
        }
        Ok(batch)
    }

    pub(super) fn rows(&self) -> u64 {
        self.rows.len() as u64
    }

    /// Returns the line in the file at which a row starts.
    pub(super) fn line(&self, row: usize) -> Option<u64> {
        self.rows.get(row).map(|row| row.line)
    }

    /// Returns the batch's statements as a JSON array.
    pub(super) fn body(&self, extras: &Extras, grouping: Grouping, plan: &Plan<'_>) -> String {
        let mut body = Vec::with_capacity(2 * self.args.len());
        body.push(b'[');
        if let Some(sql) = &extras.prelude {
            write_statement(&mut body, sql, b"");
        }
        let mut sql = String::new();
        let mut shape = None;
        let mut rest = self.rows.as_slice();
        while let Some(first) = rest.first() {
            let count = if grouping == Grouping::MultiRow { group_length(first, rest) } else { 1 };
            if shape.replace((&first.absent, count)) != Some((&first.absent, count)) {
                sql = plan.insert_sql(&first.absent, count);
            }
            let args = &self.args[first.args.start..rest[count - 1].args.end];
            write_statement(&mut body, &sql, args.strip_suffix(b",").unwrap_or(args));
            rest = &rest[count..];
        }
        if let Some(rows_before) = extras.rows_before {
            let args = format!("{},{rows_before}", self.rows());
            write_statement(&mut body, "SELECT ? AS batch_rows, ? AS rows_before_import", args.as_bytes());
        }
        body.pop();
        body.push(b']');
        String::from_utf8(body).expect("JSON is UTF-8")
    }
}

/// The statements around a batch's inserts.
pub(super) struct Extras {
    /// Runs first.
    pub(super) prelude: Option<String>,
    /// If set, a final statement returns the batch's number of rows and this number, for a later run to read.
    pub(super) rows_before: Option<u64>,
}

/// Returns how many of `rows`, which start with `first`, go into one statement.
fn group_length(first: &BatchRow, rows: &[BatchRow]) -> usize {
    // DEFAULT VALUES inserts only one row.
    let most = GROUP_PARAMETERS_MAX.checked_div(first.parameters).unwrap_or(1).min(GROUP_ROWS_MAX);
    let fits = |row: &&BatchRow| row.absent == first.absent && row.args.end - first.args.start <= GROUP_BYTES_MAX;
    rows.iter().take(most).take_while(fits).count().max(1)
}

fn write_argument(out: &mut Vec<u8>, field: &Field) {
    match field {
        Field::Null => out.extend_from_slice(b"null"),
        Field::Integer(integer) => write_integer(out, *integer, Integers::Numbers),
        Field::Bare(text) | Field::Quoted(text) | Field::Text(text) => write_string(out, text),
        Field::Json(json) => out.extend_from_slice(json.as_bytes()),
    }
    out.push(b',');
}

fn write_statement(out: &mut Vec<u8>, sql: &str, args: &[u8]) {
    out.extend_from_slice(b"{\"sql\":");
    write_string(out, sql);
    out.extend_from_slice(b",\"args\":[");
    out.extend_from_slice(args);
    out.extend_from_slice(b"]},");
}
