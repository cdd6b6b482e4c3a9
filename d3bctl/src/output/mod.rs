//! Streams results to standard output in the `--output` format.

pub(crate) mod curl;
pub mod progress;
pub mod report;

mod sheet;

use std::collections::BTreeMap;
use std::io::{BufWriter, Write};

use d3b::Value;
use serde::Serialize;

use crate::cli::{Format, Globals};
use crate::error::{CliError, Result};

pub use sheet::{Sheet, escaped};

/// A list column: its name, and a function that extracts its value from an item.
pub type Column<T> = (&'static str, fn(&T) -> Value);

/// Builds a column list. Each column is `field`, `parent.field` or `"name" = |item| value`.
#[macro_export]
macro_rules! columns {
    (@one $field:ident) => { (stringify!($field), |item| $crate::output::cell(&item.$field)) };
    (@one $parent:ident . $field:ident) => { (stringify!($field), |item| $crate::output::cell(&item.$parent.$field)) };
    (@one $name:literal $value:expr) => { ($name, $value) };
    ($($name:tt $(. $field:ident)? $(= $value:expr)?),* $(,)?) => {
        &[$($crate::columns!(@one $name $(. $field)? $($value)?)),*]
    };
}
pub use columns;

/// Returns one item's column names and values.
pub fn fields<T>(item: &T, columns: &[Column<T>]) -> Vec<(&'static str, Value)> {
    columns.iter().map(|(name, value)| (*name, value(item))).collect()
}

pub struct Output {
    out: BufWriter<Box<dyn Write>>,
    format: Format,
    pub style: SheetStyle,
}

/// Row formatting options.
#[derive(Debug, Clone, Default)]
pub struct SheetStyle {
    pub color: bool,
    /// Whether to omit column names.
    pub hides_headers: bool,
    /// Maximum table width. Long strings are truncated to fit, but numbers and column names never are.
    pub width: Option<usize>,
    /// Widths of the leading columns. 0 is automatic, and a negative width aligns right.
    pub column_widths: Vec<isize>,
    pub layout: TableLayout,
    pub records: Records,
    /// A custom representation of NULL.
    pub null: Option<String>,
}

/// How [`Format::Table`] separates values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TableLayout {
    #[default]
    Aligned,
    Separated(char),
    Markdown,
}

/// When to print a table in [`Format::Line`] instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Records {
    #[default]
    Never,
    /// If it is too wide even after truncation.
    IfTruncationFails,
    IfTooWide,
    Always,
}

impl Output {
    pub fn new(globals: &Globals) -> Output {
        let style = SheetStyle { color: globals.colors(std::io::stdout()), ..SheetStyle::default() };
        Output::to(Box::new(std::io::stdout()), globals.format(), style)
    }

    pub fn to(out: Box<dyn Write>, format: Format, style: SheetStyle) -> Output {
        Output { out: BufWriter::with_capacity(64 << 10, out), format, style }
    }

    pub fn format(&self) -> Format {
        self.format
    }

    /// Writes bytes unchanged.
    ///
    /// # Errors
    ///
    /// Returns [`CliError::Output`] if writing fails.
    pub fn raw(&mut self, bytes: &[u8]) -> Result<()> {
        self.out.write_all(bytes).map_err(CliError::Output)
    }

    /// Writes bytes, adding a trailing newline if there is none.
    ///
    /// # Errors
    ///
    /// Returns [`CliError::Output`] if writing fails.
    pub fn line(&mut self, bytes: &[u8]) -> Result<()> {
        self.raw(bytes)?;
        if bytes.ends_with(b"\n") { Ok(()) } else { self.raw(b"\n") }
    }

    /// Like [`Output::line`], and flushes, so that the text precedes any later message on standard error.
    ///
    /// # Errors
    ///
    /// Returns [`CliError::Output`] if writing fails.
    pub fn print(&mut self, text: impl AsRef<[u8]>) -> Result<()> {
        self.line(text.as_ref()).and_then(|()| self.flush())
    }

    /// Flushes the buffer. Must be called at the end, because dropping it ignores errors.
    ///
    /// # Errors
    ///
    /// Returns [`CliError::Output`] if writing fails.
    pub fn flush(&mut self) -> Result<()> {
        self.out.flush().map_err(CliError::Output)
    }

    /// Starts a result set, in any format except [`Format::Json`].
    pub fn sheet(&self, columns: Vec<String>) -> Sheet {
        Sheet::new(self.format, columns, self.style.clone())
    }

    /// Adds a row to a sheet.
    ///
    /// # Errors
    ///
    /// Returns [`CliError::Output`] if writing fails.
    pub fn row(&mut self, sheet: &mut Sheet, values: Vec<Value>) -> Result<()> {
        sheet.row(&mut self.out, values).map_err(CliError::Output)
    }

    /// Writes the rows added so far, without ending the sheet.
    ///
    /// # Errors
    ///
    /// Returns [`CliError::Output`] if writing fails.
    pub fn flush_sheet(&mut self, sheet: &mut Sheet) -> Result<()> {
        sheet.flush(&mut self.out).map_err(CliError::Output)?;
        self.flush()
    }

    /// Ends a sheet, writing any buffered rows.
    ///
    /// # Errors
    ///
    /// Returns [`CliError::Output`] if writing fails.
    pub fn end(&mut self, sheet: &mut Sheet) -> Result<()> {
        sheet.end(&mut self.out).and_then(|()| self.out.flush()).map_err(CliError::Output)
    }

    /// Writes a whole result set.
    ///
    /// # Errors
    ///
    /// Returns the first error in `rows`, or [`CliError::Output`] if writing fails.
    pub fn rows(&mut self, mut sheet: Sheet, rows: impl IntoIterator<Item = Result<Vec<Value>>>) -> Result<()> {
        rows.into_iter().try_for_each(|row| self.row(&mut sheet, row?))?;
        self.end(&mut sheet)
    }

    /// Writes one object, either as the server's `json` or as one line per field.
    ///
    /// # Errors
    ///
    /// Returns [`CliError::Output`] if writing fails.
    pub fn object(&mut self, json: &[u8], fields: Vec<(&str, Value)>) -> Result<()> {
        match self.format {
            Format::Json | Format::Ndjson => self.print(json),
            Format::Table => {
                let width = fields.iter().map(|(name, _)| name.len()).max().unwrap_or_default();
                for (name, value) in fields {
                    let text = if value == Value::Null { String::new() } else { sheet::cell(&value) };
                    self.line(format!("{name:width$}  {text}").trim_end().as_bytes())?;
                }
                self.flush()
            }
            Format::Csv | Format::Line => {
                let (names, values) = fields.into_iter().map(|(name, value)| (name.to_owned(), value)).unzip();
                self.rows(self.sheet(names).blank(), [Ok(values)])
            }
        }
    }

    /// Writes the result of a change: `message` in table format, and otherwise an object.
    ///
    /// # Errors
    ///
    /// Returns [`CliError::Output`] if writing fails.
    pub fn change(&mut self, json: &[u8], message: &str, fields: Vec<(&str, Value)>) -> Result<()> {
        if self.format == Format::Table { self.print(message) } else { self.object(json, fields) }
    }

    /// Like [`Output::change`], for a result that does not come from the server.
    ///
    /// # Errors
    ///
    /// Returns [`CliError::Output`] if writing fails.
    pub fn summary(&mut self, message: &str, fields: &[(&str, impl Serialize)]) -> Result<()> {
        let document = BTreeMap::from_iter(fields.iter().map(|(name, value)| (name, value)));
        self.change(&json(&document), message, fields.iter().map(|(name, value)| (*name, cell(value))).collect())
    }

    /// Writes a complete list. `json` is the server's response.
    ///
    /// # Errors
    ///
    /// Returns [`CliError::Output`] if writing fails.
    pub fn list<T: Serialize>(&mut self, json: &[u8], columns: &[Column<T>], items: &[T]) -> Result<()> {
        if self.format == Format::Json {
            return self.print(json);
        }
        let mut listing = Listing::new(self, None, columns);
        items.iter().try_for_each(|item| listing.add(item))?;
        listing.end()
    }
}

/// Writes a list that arrives incrementally.
pub struct Listing<'o, T> {
    output: &'o mut Output,
    columns: Vec<Column<T>>,
    sheet: Sheet,
    member: Option<&'static str>,
    items: u64,
}

impl<'o, T: Serialize> Listing<'o, T> {
    /// Starts a list. In JSON, it is wrapped in an object under `member`. An unbounded list has no member and uses one
    /// line per item.
    pub fn new(output: &'o mut Output, member: Option<&'static str>, columns: &[Column<T>]) -> Listing<'o, T> {
        let sheet = output.sheet(columns.iter().map(|(name, _)| (*name).to_owned()).collect()).blank();
        Listing { output, columns: columns.to_vec(), sheet, member, items: 0 }
    }

    /// Adds an item.
    ///
    /// # Errors
    ///
    /// Returns [`CliError::Output`] if writing fails.
    pub fn add(&mut self, item: &T) -> Result<()> {
        self.items += 1;
        match (self.output.format, self.member) {
            (Format::Table | Format::Csv | Format::Line, _) => {
                self.output.row(&mut self.sheet, self.columns.iter().map(|(_, value)| value(item)).collect())
            }
            (Format::Ndjson, _) | (Format::Json, None) => self.output.line(&json(item)),
            (Format::Json, Some(member)) => {
                let before = if self.items == 1 { format!("{{\"{member}\":[") } else { ",".to_owned() };
                self.output.raw(&[before.into_bytes(), json(item)].concat())
            }
        }
    }

    /// Writes any buffered items.
    ///
    /// # Errors
    ///
    /// Returns [`CliError::Output`] if writing fails.
    pub fn flush(&mut self) -> Result<()> {
        self.output.flush_sheet(&mut self.sheet)
    }

    /// Ends the list.
    ///
    /// # Errors
    ///
    /// Returns [`CliError::Output`] if writing fails.
    pub fn end(mut self) -> Result<()> {
        match self.member.filter(|_| self.output.format == Format::Json) {
            None => self.output.end(&mut self.sheet),
            Some(member) if self.items == 0 => self.output.line(format!("{{\"{member}\":[]}}").as_bytes()),
            Some(_) => self.output.line(b"]}"),
        }
    }
}

pub fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("value serializes to JSON")
}

/// Converts a field to a table cell.
pub fn cell(field: impl Serialize) -> Value {
    match serde_json::json!(field) {
        serde_json::Value::Null => Value::Null,
        serde_json::Value::Bool(yes) => text(if yes { "yes" } else { "no" }),
        serde_json::Value::String(text) => Value::Text(text),
        other => other.as_i64().map_or_else(|| text(other.to_string()), Value::Integer),
    }
}

pub fn text(text: impl Into<String>) -> Value {
    Value::Text(text.into())
}
