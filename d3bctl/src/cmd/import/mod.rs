//! The `import` command: sends the statements that [`d3b_import`] makes from a file.
//!
//! A file that fits in one batch is imported atomically. [`runs`] describes how a larger one is resumed.

mod runs;

use d3b::sql::{quoted_name, quoted_text};
use d3b::{IdempotencyKey, Value};
use d3b_import::{Batch, Diagnostic, Grouping, Plan, Source, TableColumn};
use xxhash_rust::xxh3::Xxh3;

use super::query::send_batch;
use crate::cli::Import;
use crate::error::{CliError, ErrorLocation, Exit, Result, rejected};
use crate::output::Output;
use crate::output::progress::{self, ProgressBar};
use crate::session::{Session, print_error};
use crate::sql::location::suggest;
use crate::sql::results::{select, select_strings};
use crate::sql::tables::Tables;
use crate::transfer::InputFile;
use runs::{Checkpoint, Run};

pub(super) fn run(import: &Import, session: &Session, output: &mut Output) -> Result<()> {
    let Import { table, file: path, options, .. } = import;
    let unreadable = |error| unreadable(import, error);
    let InputFile { file, length } = InputFile::open(path)?;
    let source = Source::detect(file, path, options, &|_| Ok(())).map_err(unreadable)?;
    let progress = |verb| progress::bytes(&session.settings, format!("{verb} {}", path.display()), Some(length));
    let mut hasher = Xxh3::new();
    let mut plan =
        Plan::read(&source, table, options, observer(&mut hasher, progress("reading"))).map_err(unreadable)?;
    override_types(&mut plan, &import.types)?;
    let dry_run = session.settings.flags.dry_run;
    let existing = if dry_run { Vec::new() } else { table_columns(import, session)? };
    if !options.create && !dry_run {
        match_columns(&mut plan, &existing, import, session)?;
    }
    for Diagnostic { reason, hint, .. } in plan.settle(&source).map_err(unreadable)? {
        print_error(&format!("note: {reason}{}", hint.map(|hint| format!("; {hint}")).unwrap_or_default()));
    }
    if dry_run {
        return output.print(format!("{};\n-- {} rows", plan.create(), plan.rows));
    }

    let sender = Sender { import, session, plan: &plan };
    let first = source.rows(|_| Ok(())).and_then(|rows| Batch::read(plan.inserts(rows), &plan)).map_err(unreadable)?;
    let mut start = Checkpoint::default();
    let end = if first.rows() != plan.rows {
        let content = content(&hasher, plan.rows);
        let run = Run::choose(import, session, &content, if existing.is_empty() { 0 } else { sender.count()? })?;
        start = run.start;
        sender.send_run(&run, &source, &content, progress("importing"))?
    } else if plan.rows > 0 || options.create {
        sender.send(&first, start, Grouping::SingleRow, &session.key())?
    } else {
        start
    };
    let [earlier, rows] =
        [start, end].map(|it| if options.skip_existing { it.inserted.min(it.position) } else { it.position });
    let skipped = end.position - rows;
    let already = if earlier > 0 { format!(", {earlier} of them by an earlier run") } else { String::new() };
    let left_out = if skipped > 0 { format!(", {skipped} skipped") } else { String::new() };
    let message = format!("{rows} rows imported into {table}{already}{left_out}");
    // `rows` includes those of an earlier run, but not the skipped ones.
    output.summary(&message, &[("rows", rows), ("resumed_rows", earlier), ("skipped", skipped), ("slot", end.slot)])
}

/// Identifies the rows of a file. Nobody gains from a collision, and SHA-256 would take a third of this program's time.
fn content(hasher: &Xxh3, rows: u64) -> String {
    format!("{:032x} {rows}", hasher.digest128())
}

/// Hashes the bytes that are read, and reports progress.
fn observer(hasher: &mut Xxh3, progress: ProgressBar) -> impl FnMut(&[u8]) -> std::io::Result<()> {
    move |bytes| {
        hasher.update(bytes);
        progress.inc(bytes.len() as u64);
        Ok(())
    }
}

fn unreadable(import: &Import, error: Diagnostic) -> CliError {
    let cause = format!("{} line {}: {}", import.file.display(), error.line, error.reason);
    CliError::Failed { code: Exit::Rejected as u8, cause, hint: error.hint.map(str::to_owned) }
}

fn override_types(plan: &mut Plan, types: &[TableColumn]) -> Result<()> {
    for TableColumn { name, declared } in types {
        let Some(column) = plan.columns.iter_mut().find(|column| column.name.eq_ignore_ascii_case(name)) else {
            let error = rejected(format!("--type: the file has no column {name}"));
            return Err(suggest(error, name, plan.columns.iter().map(|column| column.name.as_str())));
        };
        column.target = Some(TableColumn { name: column.name.clone(), declared: declared.clone() });
    }
    Ok(())
}

/// Returns the columns that accept values, or none if the table does not exist.
fn table_columns(import: &Import, session: &Session) -> Result<Vec<TableColumn>> {
    let table = quoted_text(&import.table);
    let sql = format!("SELECT name, type FROM temp.pragma_table_xinfo({table}) WHERE hidden = 0 ORDER BY cid");
    let rows = select_strings(session, &import.db, &sql)?;
    Ok(rows.into_iter().map(|[name, declared]| TableColumn { name, declared }).collect())
}

/// Requires a target for every column, except for the row labels that R and pandas write.
fn match_columns(plan: &mut Plan, existing: &[TableColumn], import: &Import, session: &Session) -> Result<()> {
    let Import { db, table, .. } = import;
    if existing.is_empty() {
        let error = rejected(format!("database {db} has no table {table}; use --create to create it"));
        return Err(suggest(error, table, Tables::fetch(session, db)?.names()));
    }
    plan.match_columns(existing);
    for (index, column) in plan.columns.iter().enumerate().filter(|(_, column)| column.target.is_none()) {
        let cause = format!("table {table} has no column {}", column.name);
        if index > 0 || !column.is_unnamed {
            return Err(suggest(rejected(cause), &column.name, existing.iter().map(|target| target.name.as_str())));
        }
        print_error(&format!("note: skipping the unnamed first column, because {cause}"));
    }
    Ok(())
}

struct Sender<'a> {
    import: &'a Import,
    session: &'a Session,
    plan: &'a Plan,
}

impl Sender<'_> {
    /// Sends the remaining batches of a run. `content` identifies the rows that the first pass read.
    fn send_run(&self, run: &Run, source: &Source, content: &str, progress: ProgressBar) -> Result<Checkpoint> {
        let Sender { import, session, plan } = *self;
        let unreadable = |error| unreadable(import, error);
        let mut done = run.start;
        let mut hasher = Xxh3::new();
        let rows = source.rows(observer(&mut hasher, progress)).map_err(unreadable)?;
        let mut inserts = plan.inserts(rows).skip(done.position as usize);
        let mut next = Batch::read(&mut inserts, plan);
        while done.position < plan.rows {
            let batch = next.map_err(unreadable)?;
            let Some(line) = batch.line(0) else { break };
            // Only one batch is in flight, because no row may be imported after one that was rejected.
            let sent;
            (next, sent) = std::thread::scope(|scope| {
                let sending = scope.spawn(|| self.send_step(run, &batch, done, Grouping::of(plan)));
                (Batch::read(&mut inserts, plan), sending.join().expect("the sending thread panicked"))
            });
            if sent.is_err() && done.position > 0 {
                print_error(&format!(
                    "rows before line {line} were imported; rerun the command to resume, or import only the \
                     remaining rows if you edit the file"
                ));
            }
            done = sent?;
        }
        if inserts.count() > 0 || self::content(&hasher, done.position) != content {
            let cause = format!("{} changed during the import", import.file.display());
            return Err(Exit::Conflict.with_hint(cause, "delete the imported rows and try again"));
        }
        // A separate write, so that a rerun does not repeat the import if the response to the last batch was lost.
        if let Some(key) = run.key(done.position, &import.db, session)? {
            self.send(&Batch::default(), done, Grouping::SingleRow, &key)?;
        }
        Ok(done)
    }

    fn send_step(&self, run: &Run, batch: &Batch, done: Checkpoint, grouping: Grouping) -> Result<Checkpoint> {
        let key = run.key(done.position, &self.import.db, self.session)?;
        let key =
            key.ok_or_else(|| Exit::Conflict.error("another process is importing the same file into this table"))?;
        match self.send(batch, done, grouping, &key) {
            // The batch was rolled back. Repeat it to find the row.
            Err(error) if grouping == Grouping::MultiRow && error.statement().is_some() => {
                self.send_step(run, batch, done, Grouping::SingleRow)
            }
            sent => sent,
        }
    }

    fn count(&self) -> Result<u64> {
        let sql = format!("SELECT count(*) FROM {}", quoted_name(&self.import.table));
        match select(self.session, &self.import.db, &sql)?.concat().as_slice() {
            [Value::Integer(count)] => Ok(count.unsigned_abs()),
            other => Err(rejected(format!("unexpected result of {sql}: {other:?}"))),
        }
    }

    /// Atomically inserts the batch that follows `done`. The first one also creates the table.
    fn send(&self, batch: &Batch, done: Checkpoint, grouping: Grouping, key: &IdempotencyKey) -> Result<Checkpoint> {
        let create = (self.import.options.create && done.position == 0).then(|| self.plan.create());
        let checkpoint = (batch.rows() < self.plan.rows).then(|| done.sql(batch.rows()));
        let locate = |error: CliError| {
            let statement = error.statement().filter(|_| grouping == Grouping::SingleRow);
            match statement.and_then(|index| batch.line(index.checked_sub(usize::from(create.is_some()))?)) {
                Some(line) => ErrorLocation::named(&format!("{} line {line}", self.import.file.display())).of(error),
                None => error,
            }
        };
        let body = batch.body(create.as_deref(), checkpoint.as_deref(), grouping, self.plan);
        let response = send_batch(&self.import.db, &body, key, self.session).map_err(locate)?;
        Ok(done.after(&response.expect("a dry run ends before the second pass").json()?, batch.rows()))
    }
}
