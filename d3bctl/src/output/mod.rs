//! Writes results to standard output, in the format of `--output`. Rows are written while they are received.

pub(crate) mod curl;
pub(crate) mod progress;
pub mod report;

mod sheet;

use std::io::{BufWriter, Write};

use d3b::Value;
use serde::Serialize;

use crate::cli::Format;
use crate::config::settings::Settings;
use crate::error::CliError;

pub use sheet::{Sheet, escaped};

/// A column of a list: its name, and the value of an item in it.
pub type Column<T> = (&'static str, fn(&T) -> Value);

/// Makes a list of columns. Each one is the name of a field, or `"name" = |item| value`.
macro_rules! columns {
    (@one $field:ident) => { (stringify!($field), |item| $crate::output::cell(&item.$field)) };
    (@one $name:literal $value:expr) => { ($name, $value) };
    ($($name:tt $(= $value:expr)?),* $(,)?) => { &[$(columns!(@one $name $($value)?)),*] };
}
pub(crate) use columns;

/// The names and values of the columns of one item.
pub fn fields<T>(item: &T, columns: &[Column<T>]) -> Vec<(&'static str, Value)> {
    columns.iter().map(|(name, value)| (*name, value(item))).collect()
}

pub struct Output {
    out: BufWriter<Box<dyn Write>>,
    format: Format,
    style: SheetStyle,
}

/// How rows look.
#[derive(Debug, Clone)]
pub struct SheetStyle {
    pub color: bool,
    /// Whether the names of the columns are written.
    pub headers: bool,
    /// The width that a table should have at most. Long texts are cut, but no numbers and no names of columns.
    pub width: Option<usize>,
    /// The widths of the first columns. 0 is automatic, and a negative width aligns to the right.
    pub column_widths: Vec<isize>,
    pub layout: TableLayout,
    pub records: Records,
    /// How NULL is written for people, if not as usual.
    pub null: Option<String>,
}

impl Default for SheetStyle {
    fn default() -> SheetStyle {
        let layout = TableLayout::Aligned;
        let records = Records::Never;
        SheetStyle { color: false, headers: true, width: None, column_widths: Vec::new(), layout, records, null: None }
    }
}

/// What stands between the values of [`Format::Table`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TableLayout {
    Aligned,
    Separated(char),
    Markdown,
}

/// When a table is written as [`Format::Line`] instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Records {
    Never,
    /// If it is too wide even with its texts cut.
    IfCuttingFails,
    IfTooWide,
    Always,
}

impl Output {
    pub fn new(settings: &Settings) -> Output {
        let style = SheetStyle { color: settings.color, ..SheetStyle::default() };
        Output::to(Box::new(std::io::stdout()), settings.format, style)
    }

    pub fn to(out: Box<dyn Write>, format: Format, style: SheetStyle) -> Output {
        Output { out: BufWriter::with_capacity(64 << 10, out), format, style }
    }

    /// Leaves out the names of the columns.
    pub fn hide_headers(&mut self) {
        self.style.headers = false;
    }

    pub fn format(&self) -> Format {
        self.format
    }

    pub fn raw(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        self.out.write_all(bytes).map_err(CliError::Output)
    }

    /// Writes bytes, and a line feed if they do not end with one.
    pub fn line(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        self.raw(bytes)?;
        if bytes.ends_with(b"\n") { Ok(()) } else { self.raw(b"\n") }
    }

    /// Flushes the buffer. Must be called at the end, because dropping the buffer ignores errors.
    pub fn flush(&mut self) -> Result<(), CliError> {
        self.out.flush().map_err(CliError::Output)
    }

    /// Begins a table of rows, in any format but [`Format::Json`].
    pub fn sheet(&self, columns: Vec<String>) -> Sheet {
        Sheet::new(self.format, columns, self.style.clone())
    }

    pub fn row(&mut self, sheet: &mut Sheet, values: Vec<Value>) -> Result<(), CliError> {
        sheet.row(&mut self.out, values).map_err(CliError::Output)
    }

    /// Writes everything that was added to a sheet which has no end yet.
    pub fn flush_sheet(&mut self, sheet: &mut Sheet) -> Result<(), CliError> {
        sheet.flush(&mut self.out).map_err(CliError::Output)?;
        self.flush()
    }

    /// Writes the rows that the sheet still buffers.
    pub fn end(&mut self, sheet: &mut Sheet) -> Result<(), CliError> {
        sheet.end(&mut self.out).map_err(CliError::Output)
    }

    /// Writes one object: `json` as the server sent it, or one line for each field.
    pub fn object(&mut self, json: &[u8], fields: Vec<(&str, Value)>) -> Result<(), CliError> {
        match self.format {
            Format::Json | Format::Ndjson => self.line(json),
            Format::Table => {
                let width = fields.iter().map(|(name, _)| name.len()).max().unwrap_or_default();
                for (name, value) in fields {
                    let text = if value == Value::Null { String::new() } else { sheet::cell(&value) };
                    self.line(format!("{name:width$}  {text}").trim_end().as_bytes())?;
                }
                Ok(())
            }
            Format::Csv | Format::Line => {
                let (names, values): (Vec<&str>, Vec<Value>) = fields.into_iter().unzip();
                let mut sheet = self.sheet(names.into_iter().map(str::to_owned).collect()).blank();
                self.row(&mut sheet, values)?;
                self.end(&mut sheet)
            }
        }
    }

    /// Writes the result of a change: a sentence for people, or an object.
    pub fn change(&mut self, json: &[u8], sentence: &str, fields: Vec<(&str, Value)>) -> Result<(), CliError> {
        if self.format == Format::Table { self.line(sentence.as_bytes()) } else { self.object(json, fields) }
    }

    /// Writes a complete list. `json` is the list as the server sent it.
    pub fn list<T: Serialize>(&mut self, json: &[u8], columns: &[Column<T>], items: &[T]) -> Result<(), CliError> {
        if self.format == Format::Json {
            return self.line(json);
        }
        let mut listing = Listing::new(self, None, columns);
        items.iter().try_for_each(|item| listing.add(item))?;
        listing.end()
    }
}

/// Writes a list that is received in several pieces.
pub struct Listing<'o, T> {
    output: &'o mut Output,
    columns: Vec<Column<T>>,
    sheet: Sheet,
    member: Option<&'static str>,
    items: u64,
}

impl<'o, T: Serialize> Listing<'o, T> {
    /// Begins a list. In JSON it is an object with the list as `member`. A list that may never end has no member,
    /// and one line for each item.
    pub fn new(output: &'o mut Output, member: Option<&'static str>, columns: &[Column<T>]) -> Listing<'o, T> {
        let sheet = output.sheet(columns.iter().map(|(name, _)| (*name).to_owned()).collect()).blank();
        Listing { output, columns: columns.to_vec(), sheet, member, items: 0 }
    }

    pub fn add(&mut self, item: &T) -> Result<(), CliError> {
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

    /// Writes the items that are still buffered.
    pub fn flush(&mut self) -> Result<(), CliError> {
        self.output.flush_sheet(&mut self.sheet)
    }

    pub fn end(mut self) -> Result<(), CliError> {
        match self.member.filter(|_| self.output.format == Format::Json) {
            None => self.output.end(&mut self.sheet),
            Some(member) if self.items == 0 => self.output.line(format!("{{\"{member}\":[]}}").as_bytes()),
            Some(_) => self.output.line(b"]}"),
        }
    }
}

pub fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the types of d3b can be written as JSON")
}

/// A field as a table shows it.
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
