//! The `import` command: inserts the rows of a file into a table.
//!
//! The first pass finds the columns, their types and any malformed lines before anything is changed. The second pass
//! sends the rows. A file that fits in one batch is imported atomically. [`runs`] describes how a larger one is resumed.

mod csv;
mod json;
mod plan;
mod rows;
mod runs;
mod source;

use d3b::json::{write_list, write_string};
use d3b::{Hasher, IdempotencyKey, Value};

use super::query::send_batch;
use crate::cli::Import;
use crate::error::{CliError, ErrorLocation, Exit, Result, rejected};
use crate::output::progress::Indicator;
use crate::output::{self, Output, columns, fields};
use crate::session::{Session, print_error};
use crate::sql::keywords::quoted_name;
use crate::sql::location::suggest;
use crate::sql::results::select;
use crate::sql::tables::Tables;
use crate::transfer::InputFile;
use plan::{Insert, Plan, TableColumn};
use rows::{Field, ReadError};
use runs::{Applied, END, Imported, Run, Step};
use source::Source;

/// Batch limits. d3bd accepts up to 10,000 statements and 8 MiB.
const BATCH_ROWS_MAX: usize = 9_000;
const BATCH_BYTES_MAX: usize = 6 << 20;

pub(super) fn run(import: &Import, session: &Session, output: &mut Output) -> Result<()> {
    let Import { db, table, file, .. } = import;
    let unreadable = |error| unreadable(import, error);
    let source = Source::detect(InputFile::open(file)?, import).map_err(unreadable)?;
    let progress = Indicator::bytes(&session.settings, format!("reading {}", file.display()), Some(source.file.length));
    let mut hasher = Hasher::new();
    let rows = source.rows(&mut hasher, &progress).map_err(unreadable)?;
    let mut plan = Plan::read(rows, import, source.may_be_document).map_err(unreadable)?;
    drop(progress);
    plan.override_types()?;
    let dry_run = session.settings.flags.dry_run;
    let existing = if dry_run { Vec::new() } else { table_columns(import, session)? };
    if !import.create && !dry_run {
        if existing.is_empty() {
            let error = rejected(format!("database {db} has no table {table}; use --create to create it"));
            return Err(suggest(error, table, Tables::fetch(session, db)?.names()));
        }
        plan.match_columns(&existing)?;
    }
    plan.settle(source.dialect.is_some_and(|dialect| dialect.delimiter == b';')).map_err(unreadable)?;
    if dry_run {
        return output.line(format!("{};\n-- {} rows", plan.create(), plan.rows).as_bytes());
    }
    let sender = Sender { import, session, source: &source, plan: &plan };
    let imported = sender.send_all(&format!("{} {}", hasher.finish(), plan.rows), !existing.is_empty())?;
    let Imported { rows, earlier, skipped, .. } = imported;
    let already = if earlier > 0 { format!(", {earlier} of them by an earlier run") } else { String::new() };
    let left_out = if skipped > 0 { format!(", {skipped} skipped") } else { String::new() };
    let message = format!("{rows} rows imported into {table}{already}{left_out}");
    output.change(&output::json(&imported), &message, fields(&imported, columns![rows, earlier, skipped, slot]))
}

fn unreadable(import: &Import, error: ReadError) -> CliError {
    let cause = format!("{} line {}: {}", import.file.display(), error.line, error.reason);
    match error.hint {
        Some(hint) => Exit::Rejected.with_hint(cause, hint),
        None => rejected(cause),
    }
}

/// Returns the columns that accept values, or none if the table does not exist.
fn table_columns(import: &Import, session: &Session) -> Result<Vec<TableColumn>> {
    let table = import.table.replace('\'', "''");
    let sql = format!("SELECT name, type FROM temp.pragma_table_xinfo('{table}') WHERE hidden = 0 ORDER BY cid");
    let column = |row: Vec<Value>| match <[Value; 2]>::try_from(row) {
        Ok([Value::Text(name), Value::Text(declared)]) => Some(TableColumn { name, declared }),
        _ => None,
    };
    Ok(select(session, &import.db, &sql)?.into_iter().filter_map(column).collect())
}

/// The rows of one atomic write.
#[derive(Default)]
struct Batch {
    /// Comma-terminated JSON statements.
    body: Vec<u8>,
    /// Each row's line in the file.
    lines: Vec<u64>,
}

impl Batch {
    fn read(inserts: &mut impl Iterator<Item = Result<Insert>>) -> Result<Batch> {
        let mut batch = Batch::default();
        while batch.lines.len() < BATCH_ROWS_MAX
            && batch.body.len() < BATCH_BYTES_MAX
            && let Some(insert) = inserts.next().transpose()?
        {
            write_statement(&mut batch.body, &insert.sql, &insert.args);
            batch.lines.push(insert.line);
        }
        Ok(batch)
    }
}

fn write_statement(out: &mut Vec<u8>, sql: &str, args: &[Field]) {
    out.extend_from_slice(b"{\"sql\":");
    write_string(out, sql);
    out.extend_from_slice(b",\"args\":");
    write_list(out, args, |out, field| match field {
        Field::Null => out.extend_from_slice(b"null"),
        Field::Bare(text) | Field::Quoted(text) | Field::Text(text) => write_string(out, text),
        Field::Json(json) => out.extend_from_slice(json.as_bytes()),
    });
    out.extend_from_slice(b"},");
}

struct Sender<'a> {
    import: &'a Import,
    session: &'a Session,
    source: &'a Source,
    plan: &'a Plan<'a>,
}

impl Sender<'_> {
    /// Runs the second pass. `content` identifies the file's rows.
    fn send_all(&self, content: &str, table_exists: bool) -> Result<Imported> {
        let Sender { import, session, source, plan } = *self;
        let message = format!("importing {}", import.file.display());
        let progress = Indicator::bytes(&session.settings, message, Some(source.file.length));
        let mut prelude: Vec<String> = import.create.then(|| plan.create()).into_iter().collect();
        let mut hasher = Hasher::new();
        let first = Batch::read(&mut self.inserts(&mut hasher, &progress)?)?;
        if first.lines.len() as u64 == plan.rows {
            let mut imported = Imported::default();
            if plan.rows > 0 || import.create {
                imported.add(&self.send(&prelude, &first, &session.key())?, prelude.len(), import);
            }
            return Ok(imported);
        }
        drop(first);

        let count = if table_exists { self.count()? } else { 0 };
        let (run, mut imported) = Run::choose(import, session, content, count)?;
        prelude.push(format!("SELECT {count} AS rows_before_import"));
        let mut hasher = Hasher::new();
        let mut inserts = self.inserts(&mut hasher, &progress)?.skip(imported.position() as usize);
        while imported.position() < plan.rows {
            let position = imported.position();
            let batch = Batch::read(&mut inserts)?;
            let Some(line) = batch.lines.first() else { break };
            let prelude = if position == 0 { prelude.as_slice() } else { &[] };
            let applied = run.step(&position.to_string()).and_then(|step| match step {
                Step::Pending(key) => self.send(prelude, &batch, &key),
                Step::Done(_) => {
                    Err(Exit::Conflict.error("another process is importing the same file into this table"))
                }
            });
            if applied.is_err() && position > 0 {
                print_error(&format!(
                    "rows before line {line} were imported; rerun the command to resume, or import only the \
                     remaining rows if you edit the file"
                ));
            }
            imported.add(&applied?, prelude.len(), import);
        }
        if inserts.count() > 0 || format!("{} {}", hasher.finish(), imported.position()) != content {
            let cause = format!("{} changed during the import", import.file.display());
            return Err(Exit::Conflict.with_hint(cause, "delete the imported rows and try again"));
        }
        // A separate write, so that a rerun does not repeat the import if the response to the last batch was lost.
        if let Step::Pending(key) = run.step(END)? {
            self.send(&[format!("SELECT {} AS rows_imported", imported.rows)], &Batch::default(), &key)?;
        }
        Ok(imported)
    }

    /// Reads the file from the start.
    fn inserts<'a>(
        &'a self,
        hasher: &'a mut Hasher,
        progress: &'a Indicator,
    ) -> Result<impl Iterator<Item = Result<Insert>>> {
        let unreadable = move |error| unreadable(self.import, error);
        let rows = self.source.rows(hasher, progress).map_err(unreadable)?;
        Ok(rows.filter_map(move |row| row.and_then(|row| self.plan.insert(row)).map_err(unreadable).transpose()))
    }

    fn count(&self) -> Result<u64> {
        let sql = format!("SELECT count(*) FROM {}", quoted_name(&self.import.table));
        match select(self.session, &self.import.db, &sql)?.concat().as_slice() {
            [Value::Integer(count)] => Ok(count.unsigned_abs()),
            other => Err(rejected(format!("unexpected result of {sql}: {other:?}"))),
        }
    }

    /// Atomically runs the statements in `prelude` and inserts the rows.
    fn send(&self, prelude: &[String], batch: &Batch, key: &IdempotencyKey) -> Result<Applied> {
        let mut body = vec![b'['];
        for sql in prelude {
            write_statement(&mut body, sql, &[]);
        }
        body.extend_from_slice(&batch.body);
        body.pop();
        body.push(b']');
        let body = String::from_utf8(body).expect("JSON is UTF-8");
        let locate = |error: CliError| match error
            .statement()
            .and_then(|index| batch.lines.get(index.checked_sub(prelude.len())?))
        {
            Some(line) => ErrorLocation::named(&format!("{} line {line}", self.import.file.display())).of(error),
            None => error,
        };
        let response = send_batch(&self.import.db, &body, key, self.session).map_err(locate)?;
        Ok(response.expect("a dry run ends before the second pass").json()?)
    }
}
