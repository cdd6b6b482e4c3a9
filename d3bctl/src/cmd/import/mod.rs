//! The `import` command: inserts the rows of a file into a table.
//!
//! The first pass finds the columns, their types and any malformed lines before anything is changed. The second pass
//! sends the rows. A file that fits in one batch is imported atomically. [`runs`] describes how a larger one is resumed.

mod batch;
mod csv;
mod json;
mod plan;
mod rows;
mod runs;
mod source;

use d3b::{Hasher, IdempotencyKey, Value};

use super::query::send_batch;
use crate::cli::Import;
use crate::error::{CliError, ErrorLocation, Exit, Result, rejected};
use crate::output::progress::Indicator;
use crate::output::{self, Output, columns, fields};
use crate::session::{Session, print_error};
use crate::sql::keywords::quoted_if_needed;
use crate::sql::location::suggest;
use crate::sql::results::select;
use crate::sql::tables::Tables;
use crate::transfer::InputFile;
use batch::{Batch, Extras, Grouping};
use plan::{Insert, Plan, TableColumn};
use rows::ReadError;
use runs::{Applied, END, Imported, Run, Step};
use source::Source;

/// Files of up to this many rows get one statement per row, which is easier to read in the log.
const SINGLE_ROWS_MAX: u64 = 20_000;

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
        let create = import.create.then(|| plan.create());
        let mut hasher = Hasher::new();
        let first = Batch::read(&mut self.inserts(&mut hasher, &progress)?, plan)?;
        if first.rows() == plan.rows {
            let mut imported = Imported::default();
            if plan.rows > 0 || import.create {
                let extras = Extras { prelude: create, rows_before: None };
                let applied = self.send(&extras, &first, Grouping::SingleRow, &session.key())?;
                imported.add(&applied, first.rows(), import);
            }
            return Ok(imported);
        }
        drop(first);

        let count = if table_exists { self.count()? } else { 0 };
        let (run, mut imported) = Run::choose(import, session, content, count)?;
        let mut hasher = Hasher::new();
        let mut inserts = self.inserts(&mut hasher, &progress)?.skip(imported.position() as usize);
        let mut next = Batch::read(&mut inserts, plan);
        while imported.position() < plan.rows {
            let position = imported.position();
            let batch = next?;
            let Some(line) = batch.line(0) else { break };
            let extras = match position {
                0 => Extras { prelude: create.clone(), rows_before: Some(count) },
                _ => Extras { prelude: None, rows_before: Some(0) },
            };
            // Only one batch is in flight, because no row may be imported after one that was rejected.
            let applied;
            (next, applied) = std::thread::scope(|scope| {
                let sending = scope.spawn(|| self.send_step(&run, position, &extras, &batch));
                (Batch::read(&mut inserts, plan), sending.join().expect("the sending thread panicked"))
            });
            if applied.is_err() && position > 0 {
                print_error(&format!(
                    "rows before line {line} were imported; rerun the command to resume, or import only the \
                     remaining rows if you edit the file"
                ));
            }
            imported.add(&applied?, batch.rows(), import);
        }
        if inserts.count() > 0 || format!("{} {}", hasher.finish(), imported.position()) != content {
            let cause = format!("{} changed during the import", import.file.display());
            return Err(Exit::Conflict.with_hint(cause, "delete the imported rows and try again"));
        }
        // A separate write, so that a rerun does not repeat the import if the response to the last batch was lost.
        if let Step::Pending(key) = run.step(END)? {
            let end = Extras { prelude: Some(format!("SELECT {} AS rows_imported", imported.rows)), rows_before: None };
            self.send(&end, &Batch::default(), Grouping::SingleRow, &key)?;
        }
        Ok(imported)
    }

    /// Sends the batch of `run` that starts at row `position`.
    fn send_step(&self, run: &Run<'_>, position: u64, extras: &Extras, batch: &Batch) -> Result<Applied> {
        let attempt = |grouping| match run.step(&position.to_string())? {
            Step::Pending(key) => self.send(extras, batch, grouping, &key),
            Step::Done(_) => Err(Exit::Conflict.error("another process is importing the same file into this table")),
        };
        if self.plan.rows > SINGLE_ROWS_MAX {
            match attempt(Grouping::MultiRow) {
                // The batch was rolled back. Repeat it to find the row.
                Err(error) if error.statement().is_some() => {}
                other => return other,
            }
        }
        attempt(Grouping::SingleRow)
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
        let sql = format!("SELECT count(*) FROM {}", quoted_if_needed(&self.import.table));
        match select(self.session, &self.import.db, &sql)?.concat().as_slice() {
            [Value::Integer(count)] => Ok(count.unsigned_abs()),
            other => Err(rejected(format!("unexpected result of {sql}: {other:?}"))),
        }
    }

    /// Atomically runs the statements in `prelude` and inserts the rows.
    fn send(&self, extras: &Extras, batch: &Batch, grouping: Grouping, key: &IdempotencyKey) -> Result<Applied> {
        let locate = |error: CliError| {
            let statement = error.statement().filter(|_| grouping == Grouping::SingleRow);
            match statement.and_then(|index| batch.line(index.checked_sub(usize::from(extras.prelude.is_some()))?)) {
                Some(line) => ErrorLocation::named(&format!("{} line {line}", self.import.file.display())).of(error),
                None => error,
            }
        };
        let body = batch.body(extras, grouping, self.plan);
        let response = send_batch(&self.import.db, &body, key, self.session).map_err(locate)?;
        Ok(response.expect("a dry run ends before the second pass").json()?)
    }
}
