//! The rows of one atomic write, and the statements that insert them.

use std::ops::{Range, RangeInclusive};

use d3b::Value;
use d3b::json::{Style, write_string, write_value};
use d3b::sql::quoted_text;

use crate::plan::{Insert, Plan};
use crate::rows::Diagnostic;

/// Batch limits. They keep a batch within d3bd's request limits even if each row has its own statement.
const ROWS_MAX: usize = 9_000;
const BYTES_MAX: usize = 6 << 20;
/// The size of a JSON statement without its SQL and arguments.
const STATEMENT_OVERHEAD: usize = r#"{"sql":,"args":[]},"#.len();

/// Limits for a multi-row statement.
const GROUP_ROWS_MAX: usize = 100;
const GROUP_LITERALS_MAX: usize = 2_000;
const GROUP_BYTES_MAX: usize = 256 << 10;
/// With its arguments, a statement must stay small enough for the replicas' statement caches.
const GROUP_PARAMETERS_MAX: usize = 200;

/// Files of up to this many rows get one statement per row, which is easier to read in the log.
const SINGLE_ROWS_MAX: u64 = 20_000;

/// How rows are divided into statements.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Grouping {
    /// One statement per row, so that an error identifies its line.
    SingleRow,
    /// Many rows per statement, which costs each replica far less.
    MultiRow,
}

impl Grouping {
    /// Chooses by the size of the file.
    pub fn of(plan: &Plan) -> Grouping {
        if plan.rows > SINGLE_ROWS_MAX { Grouping::MultiRow } else { Grouping::SingleRow }
    }
}

/// Consecutive rows, of about 6 MiB at most unless the last one is large.
#[derive(Default)]
pub struct Batch {
    /// The encoded values of all rows, each followed by a comma.
    values: Vec<u8>,
    rows: Vec<BatchRow>,
}

struct BatchRow {
    line: u64,
    /// See [`Insert::columns`].
    columns: Vec<usize>,
    /// The row's part of [`Batch::values`].
    values: Range<usize>,
}

/// A statement with literal values.
pub struct ScriptPart {
    pub sql: String,
    /// The lines in the file at which its rows start.
    pub lines: RangeInclusive<u64>,
}

impl Batch {
    /// Reads the next batch, which is empty at the end.
    ///
    /// # Errors
    ///
    /// Returns the first error in `inserts`.
    pub fn read(inserts: impl Iterator<Item = Result<Insert, Diagnostic>>, plan: &Plan) -> Result<Batch, Diagnostic> {
        Batch::encode(inserts, plan, |out, value| write_value(out, &value.as_ref(), Style::default()))
    }

    /// Reads the next batch as statements for a script.
    ///
    /// # Errors
    ///
    /// Returns the first error in `inserts`.
    pub fn read_script(
        inserts: impl Iterator<Item = Result<Insert, Diagnostic>>,
        plan: &Plan,
    ) -> Result<Vec<ScriptPart>, Diagnostic> {
        let batch = Batch::encode(inserts, plan, |out, value| out.extend_from_slice(literal(value).as_bytes()))?;
        let parts = batch.groups(Grouping::of(plan), GROUP_LITERALS_MAX).map(|rows| {
            let values: Vec<_> = rows.chunks(1).map(|row| String::from_utf8_lossy(batch.values_of(row))).collect();
            let sql = plan.insert_sql(&rows[0].columns, &values);
            ScriptPart { sql, lines: rows[0].line..=rows[rows.len() - 1].line }
        });
        Ok(parts.collect())
    }

    fn encode(
        mut inserts: impl Iterator<Item = Result<Insert, Diagnostic>>,
        plan: &Plan,
        write: impl Fn(&mut Vec<u8>, &Value),
    ) -> Result<Batch, Diagnostic> {
        let mut batch = Batch::default();
        let mut sql = Vec::new();
        let mut size = 0;
        while batch.rows.len() < ROWS_MAX
            && size < BYTES_MAX
            && let Some(Insert { line, columns, values }) = inserts.next().transpose()?
        {
            if batch.rows.last().is_none_or(|last| last.columns != columns) {
                sql.clear();
                write_string(&mut sql, &with_parameters(plan, &columns, 1));
            }
            let start = batch.values.len();
            for value in &values {
                write(&mut batch.values, value);
                batch.values.push(b',');
            }
            size += STATEMENT_OVERHEAD + sql.len() + batch.values.len() - start;
            batch.rows.push(BatchRow { line, columns, values: start..batch.values.len() });
        }
        Ok(batch)
    }

    pub fn rows(&self) -> u64 {
        self.rows.len() as u64
    }

    /// Returns the line in the file at which a row starts.
    pub fn line(&self, row: usize) -> Option<u64> {
        self.rows.get(row).map(|row| row.line)
    }

    /// Returns a JSON array of statements for the batch API: `before`, the inserts and `after`. It must not be empty.
    pub fn body(&self, before: Option<&str>, after: Option<&str>, grouping: Grouping, plan: &Plan) -> String {
        let mut body = Vec::with_capacity(2 * self.values.len());
        body.push(b'[');
        before.into_iter().for_each(|sql| write_statement(&mut body, sql, b""));
        let mut sql = String::new();
        let mut shape = None;
        for rows in self.groups(grouping, GROUP_PARAMETERS_MAX) {
            if shape.replace((&rows[0].columns, rows.len())) != shape {
                sql = with_parameters(plan, &rows[0].columns, rows.len());
            }
            write_statement(&mut body, &sql, self.values_of(rows));
        }
        after.into_iter().for_each(|sql| write_statement(&mut body, sql, b""));
        body.pop();
        body.push(b']');
        String::from_utf8(body).expect("JSON is UTF-8")
    }

    /// Returns the rows of each statement.
    fn groups(&self, grouping: Grouping, values_max: usize) -> impl Iterator<Item = &[BatchRow]> {
        let rows_max = if grouping == Grouping::MultiRow { GROUP_ROWS_MAX } else { 1 };
        let mut rest = self.rows.as_slice();
        std::iter::from_fn(move || {
            let BatchRow { columns, values, .. } = rest.first()?;
            // DEFAULT VALUES inserts only one row.
            let most = values_max.checked_div(columns.len()).unwrap_or(1).min(rows_max);
            let fits = |row: &&BatchRow| row.columns == *columns && row.values.end - values.start <= GROUP_BYTES_MAX;
            rest.split_off(..rest.iter().take(most).take_while(fits).count().max(1))
        })
    }

    /// Returns the comma-separated values of consecutive rows.
    fn values_of(&self, rows: &[BatchRow]) -> &[u8] {
        let values = &self.values[rows[0].values.start..rows[rows.len() - 1].values.end];
        values.strip_suffix(b",").unwrap_or(values)
    }
}

fn with_parameters(plan: &Plan, columns: &[usize], rows: usize) -> String {
    plan.insert_sql(columns, &vec![vec!["?"; columns.len()].join(",").as_str(); rows])
}

impl Insert {
    /// Checks the size that the row has in a script, where a NUL takes five bytes.
    ///
    /// # Errors
    ///
    /// Fails if that exceeds `bytes_max`.
    pub fn within(self, bytes_max: usize) -> Result<Insert, Diagnostic> {
        let escapes = |value: &Value| if let Value::Text(text) = value { 4 * text.matches('\0').count() } else { 0 };
        if self.values.iter().map(|value| value.as_ref().size() + escapes(value)).sum::<usize>() > bytes_max {
            return Err(Diagnostic::new(self.line, format!("the row exceeds {} MiB as SQL", bytes_max >> 20)));
        }
        Ok(self)
    }
}

fn literal(value: &Value) -> String {
    match value {
        Value::Null => "NULL".to_owned(),
        Value::Integer(integer) => integer.to_string(),
        Value::Real(real) => format!("{real:?}").replace("inf", "9e999"),
        Value::Text(text) if text.contains('\0') => {
            format!("unistr({})", quoted_text(&text.replace('\\', r"\\").replace('\0', r"\0000")))
        }
        Value::Text(text) => quoted_text(text),
        Value::RawText(bytes) => format!("CAST({} AS TEXT)", d3b::sql::quoted_blob(bytes)),
        Value::Blob(bytes) => d3b::sql::quoted_blob(bytes),
    }
}

fn write_statement(out: &mut Vec<u8>, sql: &str, args: &[u8]) {
    out.extend_from_slice(b"{\"sql\":");
    write_string(out, sql);
    out.extend_from_slice(b",\"args\":[");
    out.extend_from_slice(args);
    out.extend_from_slice(b"]},");
}
