//! Row readers for CSV, TSV and NDJSON imports.

use std::io::{BufRead, Read as _};

use d3b::csv::{CsvError, Reader};
use d3b::json::ObjectMembers;

use crate::cli::ImportFormat;

/// Maximum NDJSON line length, in bytes.
const LINE_BYTES_MAX: u64 = 64 << 20;

/// A field value.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Field {
    Null,
    /// CSV text, which may represent a number.
    Untyped(String),
    Text(String),
    /// Any other value, in d3b's JSON encoding.
    Json(String),
}

/// An inferred column type that stores all values losslessly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Type {
    /// Only NULLs so far.
    Unknown,
    Integer,
    /// Integers that a REAL cannot represent exactly.
    LargeInteger,
    Real,
    Text,
    /// No declared type, so mixed values are stored unchanged.
    Any,
}

impl Type {
    pub(super) fn sql(self) -> &'static str {
        match self {
            Type::Integer | Type::LargeInteger => " INTEGER",
            Type::Real => " REAL",
            Type::Unknown | Type::Text => " TEXT",
            Type::Any => "",
        }
    }

    /// Widens the type to include `field`.
    pub(super) fn and(self, field: &Field) -> Type {
        let other = match field {
            Field::Null => return self,
            Field::Untyped(text) => return self.join(Type::of_text(text), Type::Text),
            Field::Text(_) => Type::Text,
            Field::Json(json) if json.starts_with('{') => Type::Any,
            Field::Json(json) if json.contains(['.', 'e', 'E']) && !json.ends_with('e') => Type::Real,
            Field::Json(json) => json.parse().map_or(Type::Integer, Type::of_integer),
        };
        // A JSON string stays text even if it looks like a number.
        let mixed = (self == Type::Text) != (other == Type::Text) && self != Type::Unknown;
        if mixed { Type::Any } else { self.join(other, Type::Any) }
    }

    /// Returns the wider of two types, or `exact` for a mix of large integers and floats.
    fn join(self, other: Type, exact: Type) -> Type {
        let narrow = self.min(other);
        let wide = self.max(other);
        if (narrow, wide) == (Type::LargeInteger, Type::Real) { exact } else { wide }
    }

    fn of_integer(integer: i64) -> Type {
        if integer.unsigned_abs() <= 1 << f64::MANTISSA_DIGITS { Type::Integer } else { Type::LargeInteger }
    }

    /// Infers the type of a CSV field. It is numeric only if a program could have printed it from an INTEGER or REAL:
    /// `007`, `+5` and `12345678901234567.8` are text.
    fn of_text(text: &str) -> Type {
        if let Some(integer) = text.parse::<i64>().ok().filter(|integer| integer.to_string() == text) {
            return Type::of_integer(integer);
        }
        let digits = text.strip_prefix('-').unwrap_or(text);
        let plain = digits.starts_with(|c: char| c.is_ascii_digit())
            && digits.ends_with(|c: char| c.is_ascii_digit())
            && (!digits.starts_with('0') || digits.starts_with("0."))
            && digits.contains(['.', 'e', 'E']);
        let is_lossless = |real: f64| {
            let given = significant(digits);
            let rounded = significant(&format!("{:.*e}", given.len().clamp(1, 800) - 1, real));
            // Programs print either the shortest round-trip digits or a fixed number of digits. sqlite3 prints up to
            // 17, and the last may be wrong. Accept that only where the digit cannot be cents or part of an ID.
            let is_printed = given == rounded
                || given == significant(&format!("{real:e}"))
                || real.is_normal() && given.len() <= 17 && (real.abs() < 1e13 || digits.contains(['e', 'E']));
            real.is_finite() && is_printed
        };
        if plain && text.parse().is_ok_and(is_lossless) { Type::Real } else { Type::Text }
    }
}

/// Returns a number's significant digits, without the exponent or leading and trailing zeros.
fn significant(number: &str) -> String {
    let digits: String = number.split(['e', 'E']).next().unwrap_or_default().matches(char::is_numeric).collect();
    digits.trim_matches('0').to_owned()
}

/// A row and its starting line number.
pub(super) struct Row {
    pub(super) line: u64,
    /// Field names, for formats where each row has its own.
    pub(super) names: Option<Vec<String>>,
    pub(super) fields: Vec<Field>,
}

pub(super) enum RowReader<R> {
    Separated(Reader<R>),
    Json { input: R, line: u64 },
}

impl<R: BufRead> RowReader<R> {
    pub(super) fn new(input: R, format: ImportFormat) -> RowReader<R> {
        match format {
            ImportFormat::Csv => RowReader::Separated(Reader::new(input, b',')),
            ImportFormat::Tsv => RowReader::Separated(Reader::new(input, b'\t')),
            ImportFormat::Ndjson => RowReader::Json { input, line: 0 },
        }
    }

    /// Reads the next row, or returns `None` at the end of input.
    pub(super) fn next(&mut self) -> Result<Option<Row>, CsvError> {
        match self {
            RowReader::Separated(reader) => {
                let record = reader.record()?;
                Ok(record.map(|(line, fields)| {
                    let fields = fields.into_iter().map(|field| field.map_or(Field::Null, Field::Untyped)).collect();
                    Row { line, names: None, fields }
                }))
            }
            RowReader::Json { input, line } => loop {
                let mut text = String::new();
                *line += 1;
                let fail = |reason: String| CsvError { line: *line, reason };
                let read = input.take(LINE_BYTES_MAX).read_line(&mut text).map_err(|error| fail(error.to_string()))?;
                if read == 0 {
                    return Ok(None);
                }
                if text.trim().is_empty() {
                    continue;
                }
                let text = d3b::json::well_formed(&text);
                let ObjectMembers(members) = serde_json::from_str(&text).map_err(|error| fail(error.to_string()))?;
                let (names, fields) = members.into_iter().map(|(name, value)| (name, field(value.get()))).unzip();
                return Ok(Some(Row { line: *line, names: Some(names), fields }));
            },
        }
    }
}

/// Converts a JSON member to a field. Arrays and objects become text, except for d3b's encodings of BLOBs and
/// infinities.
fn field(json: &str) -> Field {
    let text = || serde_json::from_str(json).map_or_else(|_| Field::Json(json.to_owned()), Field::Text);
    match json.as_bytes().first() {
        Some(b'n') => Field::Null,
        Some(b'"') => text(),
        Some(b'{') if json.starts_with("{\"$blob\":") || json.starts_with("{\"$real\":") => {
            Field::Json(json.to_owned())
        }
        Some(b'{' | b'[') => Field::Text(json.to_owned()),
        _ => Field::Json(json.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(format: ImportFormat, values: &str, expected: Type) {
        let mut rows = RowReader::new(values.as_bytes(), format);
        let mut found = Type::Unknown;
        while let Some(row) = rows.next().unwrap() {
            found = found.and(&row.fields[0]);
        }
        assert_eq!(found, expected, "{values}");
    }

    #[test]
    fn infers_lossless_types() {
        let csv = |values, expected| check(ImportFormat::Csv, values, expected);
        csv("1\n-7\n\n", Type::Integer);
        csv("1\n1.5\n2e3", Type::Real);
        csv("1\n007", Type::Text);
        csv("0.30000000000000004\n0.10\n1.7976931348623157e308", Type::Real);
        // As printed by %.17g, NumPy's savetxt, %.20f and sqlite3.
        csv("0.33333333333333331\n3.333333333333333148e-01\n1.50000000000000000000\n0.33333333333333332", Type::Real);
        csv("1700000000.1234567\n3.3333333333333332e+20\n333333333333.33332\n0.0", Type::Real);
        csv("3.14159265358979323846264338327950288", Type::Text);
        csv("1.000000000000000001", Type::Text);
        csv("1234567890123456789e0", Type::Text);
        csv("1e-999", Type::Text);
        csv("12345678901234567.8", Type::Text);
        csv("1\n9007199254740993", Type::LargeInteger);
        csv("9007199254740993\n1.5", Type::Text);
        csv("9223372036854775808", Type::Text);
        for text in ["+5", "1_000", "inf", "-", "1.", ".5", "\"\"", "00.5", "1e999", "x"] {
            csv(text, Type::Text);
        }
        csv("\n", Type::Unknown);
        let json = |values, expected| check(ImportFormat::Ndjson, values, expected);
        json("{\"a\":1}\n{\"a\":null}\n{\"a\":true}\n{\"a\":false}", Type::Integer);
        json("{\"a\":1}\n{\"a\":1.5}", Type::Real);
        json("{\"a\":\"7\"}\n\n{\"a\":[1]}", Type::Text);
        json("{\"a\":\"7\"}\n{\"a\":7}", Type::Any);
        json("{\"a\":{\"$blob\":\"AA==\"}}", Type::Any);
        json("{\"a\":1.5}\n{\"a\":9007199254740993}", Type::Any);
    }

    #[test]
    fn members_keep_their_order() {
        let mut rows = RowReader::new(&b"{\"b\":1,\"a\":{\"x\":[]}}\n7"[..], ImportFormat::Ndjson);
        let row = rows.next().unwrap().unwrap();
        assert_eq!(row.names.unwrap(), ["b", "a"]);
        assert_eq!(row.fields, [Field::Json("1".to_owned()), Field::Text("{\"x\":[]}".to_owned())]);
        assert_eq!(rows.next().err().unwrap().line, 2);
    }
}
