//! The `import` command: inserts the rows of a file into a table.
//!
//! The file is read twice. The first pass finds the columns, their types and any malformed lines before anything is
//! changed. The second pass sends the rows. A file that fits in one batch is imported atomically. For larger files,
//! each batch has an idempotency key derived from the file's digest, so rerunning the command after an error resumes
//! where it stopped.

mod rows;

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use d3b::api::RequestOutcome;
use d3b::api::log::{IMPORT_ID_BYTES, IMPORT_KEY};
use d3b::csv::CsvError;
use d3b::json::{write_list, write_string};
use d3b::{Code, Digest, Hasher, IdempotencyKey};
use serde::Serialize;

use super::query::{BatchResponse, send_batch};
use crate::cli::{Import, ImportFormat};
use crate::error::{CliError, ErrorLocation, Result, at, rejected, usage};
use crate::output::progress::Indicator;
use crate::output::{Output, columns, fields, json};
use crate::session::{Session, print_error};
use crate::sql::keywords::quoted_name;
use crate::sql::location::suggest;
use crate::sql::tables::Tables;
use crate::transfer::InputFile;
use rows::{Field, Row, RowReader, Type};

/// Batch limits. d3bd accepts up to 10,000 statements and 8 MiB.
const BATCH_ROWS_MAX: usize = 9_000;
const BATCH_BYTES_MAX: usize = 6 << 20;
/// Maximum number of rejected attempts per batch.
const ATTEMPTS_MAX: u32 = 100;
/// SQLite's column limit.
const COLUMNS_MAX: usize = 2_000;

/// Reads a file from the start while hashing it.
struct ImportFile<'a> {
    file: &'a File,
    hasher: Hasher,
    progress: &'a Indicator,
}

impl<'a> ImportFile<'a> {
    fn open(source: &'a InputFile, path: &Path, progress: &'a Indicator) -> Result<BufReader<ImportFile<'a>>> {
        let file = source.rewound().map_err(at(path))?;
        Ok(BufReader::new(ImportFile { file, hasher: Hasher::new(), progress }))
    }
}

impl Read for ImportFile<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read(buffer)?;
        self.hasher.update(&buffer[..read]);
        self.progress.set(self.hasher.length());
        Ok(read)
    }
}

pub(super) fn run(import: &Import, session: &Session, output: &mut Output) -> Result<()> {
    let format = import.format.unwrap_or_else(|| format_of(&import.file));
    let source = InputFile::open(&import.file)?;
    let name = import.file.display().to_string();
    let unreadable = |error: CsvError| rejected(format!("{name} {error}"));
    let progress = Indicator::bytes(&session.settings, format!("reading {name}"), Some(source.length));
    let mut input = ImportFile::open(&source, &import.file, &progress)?;
    let mut plan = ImportPlan::read(&mut RowReader::new(&mut input, format), import.no_header).map_err(unreadable)?;
    let digest = input.into_inner().hasher.finish();
    drop(progress);
    if session.settings.flags.dry_run {
        return output.line(format!("{};\n-- {} rows", plan.create(&import.table), plan.rows).as_bytes());
    }
    if !import.create {
        plan.match_columns(import, session)?;
    }
    let progress = Indicator::bytes(&session.settings, format!("importing {name}"), Some(source.length));
    let mut sender = BatchSender { import, session, digest, batches: 0, imported: Imported::default() };
    let mut rows = RowReader::new(ImportFile::open(&source, &import.file, &progress)?, format);
    let mut batch = ImportBatch::default();
    if import.create {
        batch.add(0, &plan.create(&import.table), &[]);
    }
    if plan.has_header {
        rows.next().map_err(unreadable)?;
    }
    // OR IGNORE would also skip rows that violate NOT NULL or CHECK.
    let insert = plan.insert(&import.table) + if import.skip_existing { " ON CONFLICT DO NOTHING" } else { "" };
    while let Some(row) = rows.next().map_err(unreadable)? {
        let line = row.line;
        let Some(fields) = plan.fields(row).map_err(unreadable)? else { continue };
        if batch.is_full() {
            sender.send(std::mem::take(&mut batch), false)?;
        }
        batch.add(line, &insert, &fields);
    }
    if !batch.lines.is_empty() {
        sender.send(batch, true)?;
    }
    drop(progress);
    sender.report(output)
}

fn format_of(file: &Path) -> ImportFormat {
    match file.extension().and_then(|extension| extension.to_str()) {
        Some("tsv" | "tab") => ImportFormat::Tsv,
        Some("ndjson" | "jsonl" | "json") => ImportFormat::Ndjson,
        _ => ImportFormat::Csv,
    }
}

/// The result of the first pass.
struct ImportPlan {
    /// The target columns and their inferred types.
    columns: Vec<(String, Type)>,
    has_header: bool,
    rows: u64,
}

impl ImportPlan {
    fn read(rows: &mut RowReader<impl BufRead>, no_header: bool) -> Result<ImportPlan, CsvError> {
        let mut plan = ImportPlan { columns: Vec::new(), has_header: false, rows: 0 };
        while let Some(row) = rows.next()? {
            let line = row.line;
            if let Some(names) = &row.names {
                for name in names {
                    if !plan.columns.iter().any(|(column, _)| column == name) {
                        plan.columns.push((name.clone(), Type::Unknown));
                    }
                }
            } else if plan.columns.is_empty() {
                plan.has_header = !no_header;
                plan.columns = header(&row, no_header)?;
            }
            if plan.columns.len() > COLUMNS_MAX {
                return Err(CsvError { line, reason: format!("more than {COLUMNS_MAX} columns") });
            }
            if plan.has_header && plan.rows == 0 && line == 1 {
                continue;
            }
            let Some(fields) = plan.fields(row)? else { continue };
            for ((_, kind), field) in plan.columns.iter_mut().zip(&fields) {
                *kind = kind.and(field);
            }
            plan.rows += 1;
        }
        if plan.columns.is_empty() {
            return Err(CsvError { line: 1, reason: "the file is empty".to_owned() });
        }
        Ok(plan)
    }

    /// Returns a row's fields in column order, or `None` for a blank line in a multi-column file.
    fn fields(&self, row: Row) -> Result<Option<Vec<Field>>, CsvError> {
        let Row { line, names, fields } = row;
        if let Some(names) = names {
            let mut ordered = vec![Field::Null; self.columns.len()];
            for (name, field) in names.iter().zip(fields) {
                let index = self.columns.iter().position(|(column, _)| column == name);
                let index =
                    index.ok_or_else(|| CsvError { line, reason: "the file changed during the import".to_owned() })?;
                ordered[index] = field;
            }
            return Ok(Some(ordered));
        }
        match (fields.len(), self.columns.len()) {
            (1, 2..) if fields[0] == Field::Null => Ok(None),
            (found, expected) if found != expected => {
                Err(CsvError { line, reason: format!("expected {expected} fields, found {found}") })
            }
            _ => Ok(Some(fields)),
        }
    }

    /// Matches the file's columns to an existing table.
    fn match_columns(&mut self, import: &Import, session: &Session) -> Result<()> {
        let Import { db, table, .. } = import;
        let tables = Tables::fetch(session, db)?;
        let Some(columns) = tables.columns_of(table) else {
            let error = rejected(format!("database {db} has no table {table}; use --create to create it"));
            return Err(suggest(error, table, tables.names()));
        };
        if import.no_header && self.columns.len() <= columns.len() {
            for ((name, _), column) in self.columns.iter_mut().zip(columns) {
                name.clone_from(column);
            }
        }
        // SQLite would keep the first value and silently drop the other.
        let mut seen = std::collections::HashSet::new();
        if let Some((name, _)) = self.columns.iter().find(|(name, _)| !seen.insert(name.to_ascii_lowercase())) {
            return Err(rejected(format!("duplicate column {name} in the file (column names are case-insensitive)")));
        }
        let missing = |(name, _): &&(String, Type)| !columns.iter().any(|column| column.eq_ignore_ascii_case(name));
        let Some((name, _)) = self.columns.iter().find(missing) else { return Ok(()) };
        let error = rejected(format!("table {table} has no column {name}"));
        Err(suggest(error, name, columns.iter().map(String::as_str)))
    }

    fn create(&self, table: &str) -> String {
        let columns = self.columns.iter().map(|(name, kind)| format!("{}{}", quoted_name(name), kind.sql()));
        format!("CREATE TABLE {}({})", quoted_name(table), columns.collect::<Vec<_>>().join(", "))
    }

    fn insert(&self, table: &str) -> String {
        let columns: Vec<String> = self.columns.iter().map(|(name, _)| quoted_name(name)).collect();
        let placeholders = vec!["?"; columns.len()].join(",");
        format!("INSERT INTO {}({}) VALUES({placeholders})", quoted_name(table), columns.join(", "))
    }
}

/// Returns the column names from a CSV file's first record, or generated names with `no_header`.
fn header(row: &Row, no_header: bool) -> Result<Vec<(String, Type)>, CsvError> {
    let name = |(index, field): (usize, &Field)| match field {
        Field::Untyped(name) if name.contains('\r') && !name.contains('\n') => {
            Err(CsvError { line: row.line, reason: "lines must end with LF or CR LF, not with CR alone".to_owned() })
        }
        _ if no_header => Ok(format!("c{}", index + 1)),
        Field::Untyped(name) if !name.is_empty() => Ok(name.clone()),
        _ => Err(CsvError { line: row.line, reason: format!("column {} has no name", index + 1) }),
    };
    row.fields.iter().enumerate().map(|field| Ok((name(field)?, Type::Unknown))).collect()
}

/// Statements that are applied atomically.
#[derive(Default)]
struct ImportBatch {
    /// An unterminated JSON array.
    body: Vec<u8>,
    /// Each statement's source line, or 0 for the CREATE TABLE.
    lines: Vec<u64>,
}

impl ImportBatch {
    fn add(&mut self, line: u64, sql: &str, fields: &[Field]) {
        self.body.extend_from_slice(if self.lines.is_empty() { b"[{\"sql\":" } else { b",{\"sql\":" });
        write_string(&mut self.body, sql);
        self.body.extend_from_slice(b",\"args\":");
        write_list(&mut self.body, fields, |out, field| match field {
            Field::Null => out.extend_from_slice(b"null"),
            // SQLite converts it to a number if the column has numeric affinity.
            Field::Untyped(text) | Field::Text(text) => write_string(out, text),
            Field::Json(json) => out.extend_from_slice(json.as_bytes()),
        });
        self.body.push(b'}');
        self.lines.push(line);
    }

    fn is_full(&self) -> bool {
        self.lines.len() >= BATCH_ROWS_MAX || self.body.len() >= BATCH_BYTES_MAX
    }
}

/// The result of an import.
#[derive(Default, Serialize)]
struct Imported {
    rows: u64,
    /// How many of `rows` were imported by an earlier run.
    earlier: u64,
    /// Rows skipped by this run. Not included in `rows`.
    skipped: u64,
    slot: u64,
}

/// What to do with a batch.
enum NextBatch {
    /// An earlier run imported it at this slot.
    Done(u64),
    Send(IdempotencyKey),
}

struct BatchSender<'a> {
    import: &'a Import,
    session: &'a Session,
    /// The file's digest.
    digest: Digest,
    /// The number of batches sent so far.
    batches: u64,
    imported: Imported,
}

impl BatchSender<'_> {
    /// Sends a batch. `is_last` is true for the final one.
    fn send(&mut self, mut batch: ImportBatch, is_last: bool) -> Result<()> {
        let mut rows = batch.lines.iter().filter(|line| **line > 0).count() as u64;
        let next = if self.batches == 0 && is_last { NextBatch::Send(self.session.key()) } else { self.next()? };
        let slot = match next {
            NextBatch::Done(slot) => {
                self.imported.earlier += rows;
                slot
            }
            NextBatch::Send(key) => {
                batch.body.push(b']');
                let body = String::from_utf8(batch.body).expect("JSON is UTF-8");
                let sent = send_batch(&self.import.db, &body, &key, self.session);
                let Some(mut response) = sent.map_err(|error| self.locate(error, &batch.lines))? else { return Ok(()) };
                let body = response.read_all()?;
                let parsed: BatchResponse<'_> = serde_json::from_slice(&body).map_err(|it| response.malformed(it))?;
                if self.import.skip_existing {
                    let inserts = parsed.results.iter().zip(&batch.lines).filter(|(_, line)| **line > 0);
                    let skipped = inserts.filter(|(result, _)| result.rows_affected == 0).count() as u64;
                    self.imported.skipped += skipped;
                    rows -= skipped;
                }
                parsed.slot
            }
        };
        self.batches += 1;
        self.imported.rows += rows;
        self.imported.slot = slot;
        Ok(())
    }

    /// Checks whether an earlier run imported the next batch. Keys are stable across runs with the same file, table and
    /// options. Reusing a rejected batch's key would return the old error, so each attempt has its own.
    fn next(&self) -> Result<NextBatch> {
        let Import { db, table, create, no_header, format, .. } = self.import;
        let own = self.session.settings.key.as_ref().map(IdempotencyKey::as_str);
        let what = format!("{} {table:?} {create} {no_header} {format:?} {own:?}", self.digest);
        let name =
            format!("{IMPORT_KEY}{}-{}", &Digest::of(what.as_bytes()).to_string()[..IMPORT_ID_BYTES], self.batches);
        for attempt in 0..ATTEMPTS_MAX {
            let key = format!("{name}-{attempt}");
            match self.session.send(&self.session.read(&["v1", "db", db, "requests", &key])) {
                Ok(response) => {
                    let earlier: RequestOutcome = response.json()?;
                    if earlier.outcome == "ok" {
                        return Ok(NextBatch::Done(earlier.slot));
                    }
                }
                Err(error) if error.is(Code::NotFound) => {
                    return Ok(NextBatch::Send(IdempotencyKey::new(key).map_err(usage)?));
                }
                Err(error) => return Err(error),
            }
        }
        Err(rejected(format!("a batch was rejected {ATTEMPTS_MAX} times; use a different --idempotency-key")))
    }

    /// Adds the source line to a batch error.
    fn locate(&self, error: CliError, lines: &[u64]) -> CliError {
        if self.batches > 0 {
            let first = lines.first().copied().unwrap_or_default();
            print_error(&format!(
                "rows before line {first} were imported; rerun the command to resume, or import only the \
                 remaining rows if you edit the file"
            ));
        }
        match error.statement().and_then(|index| lines.get(index)).filter(|line| **line > 0) {
            Some(line) => ErrorLocation::named(&format!("{} line {line}", self.import.file.display())).of(error),
            None => error,
        }
    }

    fn report(self, output: &mut Output) -> Result<()> {
        let Imported { rows, earlier, skipped, .. } = self.imported;
        if earlier > 0 && earlier == rows {
            print_error(
                "hint: an earlier run already imported this file; use a different --idempotency-key to import \
                 it again",
            );
        }
        let already = if earlier > 0 { format!(", {earlier} of them by an earlier run") } else { String::new() };
        let left_out = if skipped > 0 { format!(", {skipped} skipped") } else { String::new() };
        let message = format!("{rows} rows imported into {}{already}{left_out}", self.import.table);
        output.change(&json(&self.imported), &message, fields(&self.imported, columns![rows, earlier, skipped, slot]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(text: &str, format: ImportFormat, no_header: bool) -> Result<ImportPlan, CsvError> {
        ImportPlan::read(&mut RowReader::new(text.as_bytes(), format), no_header)
    }

    #[test]
    fn infers_table_from_file() {
        let create = |text, format, no_header| {
            let plan = plan(text, format, no_header).unwrap();
            format!("{} {}", plan.rows, plan.create("t"))
        };
        assert_eq!(
            create("id,a b,order\n1,x,1.5\n\n2,,2\n", ImportFormat::Csv, false),
            "2 CREATE TABLE t(id INTEGER, \"a b\" TEXT, \"order\" REAL)"
        );
        assert_eq!(create("1\tx", ImportFormat::Tsv, true), "1 CREATE TABLE t(c1 INTEGER, c2 TEXT)");
        assert_eq!(
            create("{\"b\":1}\n{\"a\":null,\"b\":\"x\"}", ImportFormat::Ndjson, false),
            "2 CREATE TABLE t(b, a TEXT)"
        );
    }

    #[test]
    fn errors_report_line_number() {
        for (text, line) in [("a,b\n1,2\n\n3", 4), ("a,\n", 1), ("", 1), ("a\n\"\n", 2), ("a,b\r1,2\r", 1)] {
            assert_eq!(plan(text, ImportFormat::Csv, false).err().unwrap().line, line, "{text:?}");
        }
    }
}
