//! Row formatting: aligned tables, CSV, NDJSON, or one value per line.

use std::io::{self, Write};

use d3b::json::{self, ObjectKeys};
use d3b::sql::quoted_blob;
use d3b::{Value, ValueRef, csv};
use itertools::Itertools as _;
use unicode_width::UnicodeWidthStr as _;

use super::{Records, SheetStyle, TableLayout};
use crate::cli::Format;

/// Rows are aligned in blocks of this size. Columns may widen between blocks.
const BLOCK_ROWS: usize = 1_000;
/// Maximum BLOB bytes shown in a table.
const BLOB_SHOWN_MAX: usize = 16;
/// Minimum width of a truncated string.
const CUT_WIDTH_MIN: usize = 8;
/// String width in a table that cannot be made to fit.
const SCROLLED_WIDTH: usize = 40;
/// The default representation of NULL, dimmed when color is on.
const NULL: &str = "NULL";

/// A result set being written.
#[derive(Debug)]
pub struct Sheet {
    format: Format,
    columns: Vec<String>,
    /// The column names, [`escaped`].
    names: Vec<String>,
    keys: ObjectKeys,
    style: SheetStyle,
    /// The representation of NULL.
    null: String,
    /// Whether the header, or the first row in [`Format::Line`], has been written.
    has_header: bool,
    /// Buffered table rows.
    block: Vec<Vec<Value>>,
    widths: Vec<usize>,
    /// The columns that are numeric in the first block. These are right-aligned.
    numeric: Vec<bool>,
}

impl Sheet {
    pub(super) fn new(format: Format, columns: Vec<String>, style: SheetStyle) -> Sheet {
        let names: Vec<String> = columns.iter().map(|name| escaped(name, false)).collect();
        let widths = names.iter().map(|name| name.width()).collect();
        let keys = ObjectKeys::new(&columns);
        let numeric = vec![false; columns.len()];
        let format = if format == Format::Table && style.records == Records::Always { Format::Line } else { format };
        // As in sqlite3 and psql, NULL is empty in separated layouts.
        let is_separated = format == Format::Table && matches!(style.layout, TableLayout::Separated(_));
        let null = escaped(style.null.as_deref().unwrap_or(if is_separated { "" } else { NULL }), false);
        Sheet { format, columns, names, keys, style, null, has_header: false, block: Vec::new(), widths, numeric }
    }

    /// Prints NULL as an empty cell. Used for d3bctl's own lists, where NULL only means "absent".
    pub fn blank(mut self) -> Sheet {
        self.null.clear();
        self
    }

    fn cell(&self, value: &Value) -> String {
        if *value == Value::Null { self.null.clone() } else { cell(value) }
    }

    pub(super) fn row(&mut self, out: &mut impl Write, values: Vec<Value>) -> io::Result<()> {
        match self.format {
            Format::Table if self.style.layout != TableLayout::Aligned => {
                self.head(out)?;
                self.separated(out, values.iter().map(|value| self.full_text(value, false)))
            }
            Format::Table => {
                self.block.push(values);
                if self.block.len() >= BLOCK_ROWS { self.flush(out) } else { Ok(()) }
            }
            Format::Csv => {
                self.head(out)?;
                let mut line = Vec::new();
                csv::write_row(&mut line, &references(&values));
                if self.style.hides_headers {
                    // Use LF: shells strip trailing newlines from $(...), but not carriage returns.
                    line.truncate(line.len() - "\r\n".len());
                    line.push(b'\n');
                }
                out.write_all(&line)
            }
            Format::Json | Format::Ndjson => {
                let mut line = Vec::new();
                self.keys.write_object(&mut line, &references(&values), json::Style::default());
                line.push(b'\n');
                out.write_all(&line)
            }
            Format::Line => self.lines(out, &values),
        }
    }

    /// Writes all buffered rows. An empty sheet still prints its header.
    pub(super) fn end(&mut self, out: &mut impl Write) -> io::Result<()> {
        self.flush(out)?;
        self.head(out)
    }

    /// Writes the buffered table rows.
    pub(super) fn flush(&mut self, out: &mut impl Write) -> io::Result<()> {
        if self.block.is_empty() {
            return Ok(());
        }
        let block = std::mem::take(&mut self.block);
        let cells: Vec<Vec<String>> =
            block.iter().map(|row| row.iter().map(|value| self.cell(value)).collect()).collect();
        for row in &cells {
            for (width, cell) in self.widths.iter_mut().zip(row) {
                *width = (*width).max(cell.width());
            }
        }
        if !self.has_header {
            for (index, numeric) in self.numeric.iter_mut().enumerate() {
                let mut values = block.iter().filter_map(|row| row.get(index)).filter(|value| **value != Value::Null);
                let first = values.next();
                *numeric = first.is_some_and(is_number) && values.all(is_number);
            }
        }
        self.choose_widths();
        let is_too_wide = |widths: &[usize]| self.style.width.is_some_and(|width| table_width(widths) > width);
        let cut = self.cut_widths();
        let as_records = match self.style.records {
            Records::IfTooWide => is_too_wide(&self.widths),
            Records::IfTruncationFails => is_too_wide(&cut),
            Records::Never | Records::Always => false,
        };
        if as_records && !self.has_header {
            self.format = Format::Line;
            return block.iter().try_for_each(|values| self.lines(out, values));
        }
        self.widths = cut;
        self.head(out)?;
        for (values, cells) in block.iter().zip(&cells) {
            self.aligned(out, cells, |index| values.get(index) == Some(&Value::Null))?;
        }
        Ok(())
    }

    /// Returns a column's configured width, or 0 if it has none.
    fn chosen_width(&self, index: usize) -> isize {
        self.style.column_widths.get(index).copied().unwrap_or_default()
    }

    /// Applies the configured widths. Numeric columns only grow, because a truncated number would be misleading.
    fn choose_widths(&mut self) {
        for index in 0..self.widths.len() {
            match self.chosen_width(index).unsigned_abs() {
                0 => {}
                chosen if self.numeric[index] => self.widths[index] = self.widths[index].max(chosen),
                chosen => self.widths[index] = chosen,
            }
        }
    }

    /// Returns column widths with the longest strings truncated to fit the maximum table width, if possible.
    fn cut_widths(&self) -> Vec<usize> {
        let Some(width_max) = self.style.width else { return self.widths.clone() };
        let least = |(index, name): (usize, &String)| {
            let is_fixed = self.numeric[index] || self.chosen_width(index) != 0;
            if is_fixed { self.widths[index] } else { name.width() }
        };
        let least: Vec<usize> = self.names.iter().enumerate().map(least).collect();
        let cut_to = |limit: usize| -> Vec<usize> {
            self.widths.iter().zip(&least).map(|(width, least)| limit.max(*least).min(*width)).collect()
        };
        let fitting = (CUT_WIDTH_MIN..=width_max).rev().map(cut_to).find(|widths| table_width(widths) <= width_max);
        fitting.unwrap_or_else(|| cut_to(SCROLLED_WIDTH))
    }

    /// Writes the header, unless it has already been written.
    fn head(&mut self, out: &mut impl Write) -> io::Result<()> {
        if std::mem::replace(&mut self.has_header, true) || self.style.hides_headers {
            return Ok(());
        }
        match self.format {
            Format::Table if self.style.layout != TableLayout::Aligned => {
                self.separated(out, self.names.iter().cloned())?;
                let rules = self.columns.iter().map(|_| "---".to_owned());
                if self.style.layout == TableLayout::Markdown { self.separated(out, rules) } else { Ok(()) }
            }
            Format::Table => {
                self.aligned(out, &self.names, |_| false)?;
                let rules: Vec<String> = self.widths.iter().map(|width| "-".repeat(*width)).collect();
                self.aligned(out, &rules, |_| false)
            }
            Format::Csv => {
                let mut line = Vec::new();
                csv::write_header(&mut line, &self.columns);
                out.write_all(&line)
            }
            Format::Json | Format::Ndjson | Format::Line => Ok(()),
        }
    }

    fn aligned(&self, out: &mut impl Write, cells: &[String], is_null: impl Fn(usize) -> bool) -> io::Result<()> {
        let mut line = String::new();
        for (index, cell) in cells.iter().enumerate() {
            if index > 0 {
                line.push_str("  ");
            }
            let cell = console::truncate_str(cell, self.widths[index], "\u{2026}");
            let space = " ".repeat(self.widths[index].saturating_sub(cell.width()));
            let grey = self.style.color && is_null(index);
            let cell = if grey { format!("\x1b[2m{cell}\x1b[0m") } else { cell.to_string() };
            let aligns_right = self.numeric[index] || self.chosen_width(index) < 0;
            line.extend(if aligns_right { [space, cell] } else { [cell, space] });
        }
        writeln!(out, "{}", line.trim_end_matches(' '))
    }

    fn separated(&self, out: &mut impl Write, mut cells: impl Iterator<Item = String>) -> io::Result<()> {
        match self.style.layout {
            TableLayout::Separated(between) => writeln!(out, "{}", cells.join(&between.to_string())),
            TableLayout::Markdown | TableLayout::Aligned => {
                writeln!(out, "| {} |", cells.map(|cell| cell.replace('|', "\\|")).join(" | "))
            }
        }
    }

    /// Formats a value without truncation.
    fn full_text(&self, value: &Value, keep_lines: bool) -> String {
        match value {
            Value::Text(text) if *text != self.null || text.is_empty() => escaped(text, keep_lines),
            Value::Blob(bytes) => quoted_blob(bytes),
            Value::Null | Value::Integer(_) | Value::Real(_) | Value::Text(_) | Value::RawText(_) => self.cell(value),
        }
    }

    /// Writes a row as `name = value` lines, with a blank line between rows.
    fn lines(&mut self, out: &mut impl Write, values: &[Value]) -> io::Result<()> {
        if std::mem::replace(&mut self.has_header, true) && !self.style.hides_headers {
            writeln!(out)?;
        }
        let width = self.names.iter().map(|name| name.width()).max().unwrap_or_default();
        for (name, value) in self.names.iter().zip(values) {
            let space = " ".repeat(width - name.width());
            let text = self.full_text(value, true);
            let label = if self.style.hides_headers { String::new() } else { format!("{space}{name} = ") };
            writeln!(out, "{label}{text}")?;
        }
        Ok(())
    }
}

fn table_width(widths: &[usize]) -> usize {
    widths.iter().sum::<usize>() + 2 * widths.len().saturating_sub(1)
}

fn references(values: &[Value]) -> Vec<ValueRef<'_>> {
    values.iter().map(Value::as_ref).collect()
}

fn is_number(value: &Value) -> bool {
    matches!(value, Value::Integer(_) | Value::Real(_))
}

/// Formats a value on one line. The string `NULL` is quoted to distinguish it from NULL.
pub(super) fn cell(value: &Value) -> String {
    match value {
        Value::Null => NULL.to_owned(),
        Value::Integer(integer) => integer.to_string(),
        Value::Real(real) => format!("{real:?}"),
        Value::Text(text) if text == NULL => format!("'{NULL}'"),
        Value::Text(text) => escaped(text, false),
        Value::RawText(bytes) => escaped(&String::from_utf8_lossy(bytes), false),
        Value::Blob(bytes) if bytes.len() <= BLOB_SHOWN_MAX => quoted_blob(bytes),
        Value::Blob(bytes) => format!("{}... ({} bytes)", quoted_blob(&bytes[..BLOB_SHOWN_MAX]), bytes.len()),
    }
}

/// Escapes control characters, which a terminal would interpret. With `keep_lines`, newlines and tabs are preserved.
pub fn escaped(text: &str, keep_lines: bool) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\n' | '\t' if keep_lines => out.push(c),
            // The two ranges are bidirectional controls, which can disguise the text that follows.
            c if c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}') => {
                out.extend(c.escape_default());
            }
            c => out.push(c),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(text: &str) -> Value {
        Value::Text(text.to_owned())
    }

    fn written(format: Format, color: bool, columns: &[&str], rows: &[Vec<Value>]) -> String {
        styled(format, SheetStyle { color, ..SheetStyle::default() }, columns, rows)
    }

    fn styled(format: Format, style: SheetStyle, columns: &[&str], rows: &[Vec<Value>]) -> String {
        let mut out = Vec::new();
        let mut sheet = Sheet::new(format, columns.iter().map(|name| (*name).to_owned()).collect(), style);
        for row in rows {
            sheet.row(&mut out, row.clone()).unwrap();
        }
        sheet.end(&mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    fn rows() -> Vec<Vec<Value>> {
        vec![
            vec![Value::Integer(1), text("Ann"), Value::Null],
            vec![Value::Integer(9_223_372_036_854_775_807), text("\u{6f22}\u{5b57}"), text("NULL")],
        ]
    }

    #[test]
    fn wide_characters_are_aligned() {
        let expected = [
            "                 id  name  note",
            "-------------------  ----  ------",
            "                  1  Ann   NULL",
            "9223372036854775807  \u{6f22}\u{5b57}  'NULL'",
            "",
        ]
        .join("\n");
        assert_eq!(written(Format::Table, false, &["id", "name", "note"], &rows()), expected);
    }

    #[test]
    fn null_is_grey_and_the_text_null_is_not() {
        let table = written(Format::Table, true, &["id", "name", "note"], &rows());
        assert!(table.contains("\u{1b}[2mNULL\u{1b}[0m"), "{table}");
        assert!(table.contains("  'NULL'\n"), "{table}");
    }

    #[test]
    fn empty_table_has_header() {
        assert_eq!(written(Format::Table, false, &["id"], &[]), "id\n--\n");
        assert_eq!(written(Format::Csv, false, &["id"], &[]), "id\r\n");
        assert_eq!(written(Format::Ndjson, false, &["id"], &[]), "");
    }

    #[test]
    fn control_characters_do_not_reach_the_terminal() {
        let table = written(Format::Table, false, &["a\u{1b}[31m"], &[vec![text("x\u{1b}]0;boo\u{7}\r\n\ty\u{202e}")]]);
        assert!(!table.contains(['\u{1b}', '\u{7}', '\r', '\t', '\u{202e}']), "{table:?}");
        assert!(table.contains("x\\u{1b}]0;boo\\u{7}\\r\\n\\ty\\u{202e}"), "{table}");
    }

    #[test]
    fn blobs_are_hexadecimal_and_shortened() {
        assert_eq!(cell(&Value::Blob(vec![0, 255])), "x'00ff'");
        assert_eq!(cell(&Value::Blob(vec![1; 17])), format!("x'{}'... (17 bytes)", "01".repeat(16)));
        assert_eq!(cell(&Value::Blob(Vec::new())), "x''");
    }

    #[test]
    fn many_rows_are_written_in_blocks() {
        let rows: Vec<Vec<Value>> =
            (0..2_500).map(|n| vec![Value::Integer(n), text(&"x".repeat(n as usize / 1_000))]).collect();
        let table = written(Format::Table, false, &["n", "x"], &rows);
        let lines: Vec<&str> = table.lines().collect();
        assert_eq!(lines.len(), 2_502);
        assert_eq!(lines[2], "  0");
        assert_eq!(lines[2_501], "2499  xx");
    }

    #[test]
    fn csv_and_ndjson_match_server_output() {
        assert_eq!(
            written(
                Format::Csv,
                false,
                &["a", "b"],
                &[vec![Value::Null, text("")], vec![text("x,y"), Value::Real(1.0)]]
            ),
            "a,b\r\n,\"\"\r\n\"x,y\",1.0\r\n"
        );
        assert_eq!(
            written(Format::Ndjson, false, &["a", "b"], &[vec![Value::Integer(i64::MAX), Value::Blob(vec![0])]]),
            "{\"a\":9223372036854775807,\"b\":{\"$blob\":\"AA==\"}}\n"
        );
    }

    #[test]
    fn line_format_has_one_value_per_line() {
        assert_eq!(
            written(
                Format::Line,
                false,
                &["id", "name"],
                &[vec![Value::Integer(1), text("a\nb")], vec![Value::Null, text("")]]
            ),
            "  id = 1\nname = a\nb\n\n  id = NULL\nname = \n"
        );
    }

    #[test]
    fn headerless_value_suits_command_substitution() {
        let style = SheetStyle { hides_headers: true, ..SheetStyle::default() };
        let value = |format, text: &str| styled(format, style.clone(), &["n"], &[vec![Value::Text(text.to_owned())]]);
        assert_eq!(value(Format::Csv, "7"), "7\n");
        assert_eq!(value(Format::Csv, "a\r\n"), "\"a\r\n\"\n");
        assert_eq!(value(Format::Line, "a,\"b\""), "a,\"b\"\n");
        assert_eq!(value(Format::Table, "7"), "7\n");
    }

    #[test]
    fn truncates_table_to_width() {
        let style = SheetStyle { width: Some(40), ..SheetStyle::default() };
        let row = vec![Value::Integer(i64::MAX), text(&"\u{6f22}".repeat(40)), text(&"x".repeat(30)), text("short")];
        let table = styled(Format::Table, style.clone(), &["id", "a", "b", "c"], &[row]);
        assert!(table.contains("9223372036854775807") && table.contains("short"), "{table}");
        let table = styled(Format::Table, style, &["a", "b"], &[vec![text(&"x".repeat(1_000_000)), text("short")]]);
        assert!(table.lines().all(|line| line.width() <= 40), "{table}");
        assert!(table.contains("\u{2026}  short"), "{table}");
    }

    #[test]
    fn never_truncates_column_names() {
        let names = ["a_long_name_of_column_1", "a_long_name_of_column_2"];
        let table = |records, width| {
            let style = SheetStyle { width: Some(width), records, ..SheetStyle::default() };
            styled(Format::Table, style, &names, &[vec![text("a"), text(&"x".repeat(30))], vec![text("b"), text("c")]])
        };
        assert!(table(Records::Never, 20).starts_with(&names.join("  ")));
        assert!(table(Records::IfTruncationFails, 48).contains("x\u{2026}\n"));
        assert!(table(Records::IfTooWide, 55).starts_with(&names.join("  ")));
        let records = table(Records::Always, 100);
        assert!(records.contains("xxx\n\na_long_name_of_column_1 = b\n"), "{records}");
        assert_eq!((&table(Records::IfTruncationFails, 47), &table(Records::IfTooWide, 54)), (&records, &records));
    }

    #[test]
    fn never_truncates_numbers() {
        let style = SheetStyle { column_widths: vec![2, 3, -4], hides_headers: true, ..SheetStyle::default() };
        let row = vec![Value::Integer(12_345), text("abcdef"), text("x"), text("whole")];
        assert_eq!(styled(Format::Table, style, &["a", "b", "c", "d"], &[row]), "12345  ab\u{2026}     x  whole\n");
    }
}
