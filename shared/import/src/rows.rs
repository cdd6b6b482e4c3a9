//! Rows, fields and type inference, for all file formats.

use d3b::Value;
use d3b::json::{JsonError, parse_value};
use serde::Serialize;
use serde_json::value::RawValue;

/// SQLite's column limit.
pub(crate) const COLUMNS_MAX: usize = 2_000;
/// Longer rows are an error. Reading one takes a few times its size in memory.
pub const ROW_BYTES_MAX: usize = 64 << 20;

/// An error in a file, or a note about a guess that changes its values.
#[derive(Debug, Serialize)]
pub struct Diagnostic {
    /// Starts at 1, which also stands for the file as a whole.
    pub line: u64,
    pub reason: String,
    /// Advice in terms of d3bctl's flags.
    #[serde(skip)]
    pub hint: Option<&'static str>,
}

impl Diagnostic {
    pub(crate) fn new(line: u64, reason: impl ToString) -> Diagnostic {
        Diagnostic { line, reason: reason.to_string(), hint: None }
    }

    pub(crate) fn too_long(line: u64) -> Diagnostic {
        Diagnostic::new(line, format!("row is longer than {} MiB", ROW_BYTES_MAX >> 20))
    }

    pub(crate) fn too_wide(line: u64) -> Diagnostic {
        Diagnostic::new(line, format!("more than {COLUMNS_MAX} columns"))
    }

    pub(crate) fn not_utf8(line: u64) -> Diagnostic {
        Diagnostic::new(line, "text is not valid UTF-8").hint("convert the file, for example with iconv -t UTF-8")
    }

    pub(crate) fn hint(self, hint: &'static str) -> Diagnostic {
        Diagnostic { hint: Some(hint), ..self }
    }
}

/// A row and its starting line number.
pub struct Row {
    pub(crate) line: u64,
    /// Field names, for formats where each row has its own.
    pub(crate) names: Option<Vec<String>>,
    pub(crate) fields: Vec<Field>,
}

impl Row {
    pub(crate) fn is_blank(&self) -> bool {
        self.names.is_none() && self.fields == [Field::Null]
    }
}

/// A field value.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Field {
    Null,
    /// Unquoted CSV text, which may represent a number or NULL.
    Bare(String),
    /// Quoted CSV text, which may represent a number.
    Quoted(String),
    /// A JSON value other than null.
    Json(Value),
}

impl Field {
    /// Converts a JSON value. Arrays and objects become text, except for d3b's encodings of BLOBs and infinities.
    pub(crate) fn of_json(raw: &RawValue) -> Result<Field, JsonError> {
        let json = raw.get();
        let is_tag = |tag: &&str| json[1..].trim_start().starts_with(tag);
        match json.as_bytes().first() {
            Some(b'n') => Ok(Field::Null),
            // The encodings have one member, and parsing more would take many times their size in memory.
            Some(b'{') if ["\"$blob\"", "\"$real\""].iter().any(is_tag) && !json.contains(',') => {
                parse_value(raw).map(Field::Json)
            }
            Some(b'{' | b'[') => Ok(Field::Json(Value::Text(json.to_owned()))),
            _ => parse_value(raw).map(Field::Json),
        }
    }

    pub(crate) fn text(&self) -> Option<&str> {
        match self {
            Field::Bare(text) | Field::Quoted(text) | Field::Json(Value::Text(text)) => Some(text),
            Field::Null | Field::Json(_) => None,
        }
    }
}

/// Returns true for an infinity as d3b, pandas and R write it.
pub(crate) fn is_infinity(text: &str) -> bool {
    matches!(text, "inf" | "-inf" | "Inf" | "-Inf")
}

/// Returns true if a numeric column stores the text as a number.
pub(crate) fn is_number(text: &str) -> bool {
    let text = text.trim_matches(' ');
    is_infinity(text) || text.parse().is_ok_and(f64::is_finite)
}

/// Parses an integer that is written as SQLite would print it: not `007`, `+5` or `-0`.
pub(crate) fn canonical_integer(text: &str) -> Option<i64> {
    let is_canonical = matches!(text.as_bytes(), [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    if is_canonical { text.parse().ok() } else { None }
}

/// An inferred column type that stores all values losslessly.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Type {
    /// Only NULLs so far.
    #[default]
    Unknown,
    Integer,
    /// Integers that a REAL cannot represent exactly.
    LargeInteger,
    Real,
    Text,
    /// No declared type, so mixed values are stored unchanged.
    Any,
    /// Only ever declared. CSV fields are then base64, as in exports.
    Blob,
}

impl Type {
    /// Classifies a declared type. Returns `None` for types such as DATE, which hold both numbers and text.
    pub(crate) fn of_declared(declared: &str) -> Option<Type> {
        let declared = declared.to_ascii_uppercase();
        let kinds = [
            (Type::Integer, ["INT"].as_slice()),
            (Type::Real, &["REAL", "FLOA", "DOUB", "DECIMAL", "NUMERIC"]),
            (Type::Text, &["CHAR", "CLOB", "TEXT"]),
            (Type::Blob, &["BLOB"]),
        ];
        kinds.into_iter().find_map(|(kind, words)| words.iter().any(|word| declared.contains(word)).then_some(kind))
    }

    pub(crate) fn sql(self) -> &'static str {
        match self {
            Type::Integer | Type::LargeInteger => "INTEGER",
            Type::Real => "REAL",
            Type::Unknown | Type::Text => "TEXT",
            Type::Any => "",
            Type::Blob => "BLOB",
        }
    }

    /// Widens the type to include `field`.
    pub(crate) fn and(self, field: &Field) -> Type {
        let other = match field {
            Field::Null => return self,
            Field::Bare(text) => return self.and_text(text.trim_matches(' ')),
            Field::Quoted(text) => return self.and_text(text),
            Field::Json(Value::Text(_)) => Type::Text,
            Field::Json(Value::Integer(integer)) => Type::of_integer(*integer),
            Field::Json(Value::Real(_)) => Type::Real,
            Field::Json(_) => Type::Any,
        };
        // A JSON string stays text even if it looks like a number.
        let mixed = (self == Type::Text) != (other == Type::Text) && self != Type::Unknown;
        if mixed { Type::Any } else { self.join(other, Type::Any) }
    }

    pub(crate) fn and_text(self, text: &str) -> Type {
        if self >= Type::Text { self } else { self.join(Type::of_text(text), Type::Text) }
    }

    pub(crate) fn is_number(self) -> bool {
        matches!(self, Type::Integer | Type::LargeInteger | Type::Real)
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
        if let Some(integer) = canonical_integer(text) {
            return Type::of_integer(integer);
        }
        let digits = text.strip_prefix('-').unwrap_or(text);
        let plain = digits.starts_with(|c: char| c.is_ascii_digit() || c == '.')
            && digits.ends_with(|c: char| c.is_ascii_digit())
            && (!digits.starts_with('0') || digits.starts_with("0."))
            && digits.contains(['.', 'e', 'E']);
        let is_lossless = |real: f64| {
            // The common case of the rule below, without its allocations.
            if digits.len() <= 17 && real.is_normal() && real.abs() < 1e13 {
                return true;
            }
            let given = significant(digits);
            let rounded = significant(&format!("{:.*e}", given.len().clamp(1, 800) - 1, real));
            // Programs print either the shortest round-trip digits or a fixed number of digits. sqlite3 prints up to
            // 17, and the last may be wrong. Accept that only where the digit cannot be cents or part of an ID.
            let is_printed = given == rounded
                || given == significant(&format!("{real:e}"))
                || real.is_normal() && given.len() <= 17 && (real.abs() < 1e13 || digits.contains(['e', 'E']));
            real.is_finite() && is_printed
        };
        if is_infinity(text) || plain && text.parse().is_ok_and(is_lossless) { Type::Real } else { Type::Text }
    }
}

/// Returns a number's significant digits, without the exponent or leading and trailing zeros.
fn significant(number: &str) -> String {
    let digits: String = number.split(['e', 'E']).next().unwrap_or_default().matches(char::is_numeric).collect();
    digits.trim_matches('0').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(values: &str, expected: Type, field: fn(&str) -> Field) {
        let values = values.lines().filter(|value| !value.is_empty());
        assert_eq!(values.clone().fold(Type::Unknown, |found, value| found.and(&field(value))), expected, "{values:?}");
    }

    #[test]
    fn infers_lossless_types() {
        let csv = |values, expected| check(values, expected, |text| Field::Bare(text.to_owned()));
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
        for text in ["+5", "-0", "1_000", "-", "1.", ".", "00.5", "1e999", "x"] {
            csv(text, Type::Text);
        }
        csv(".097\n-.5\n 2\n-Inf", Type::Real);
        csv("\n", Type::Unknown);
        let json = |values, expected| {
            check(values, expected, |text| Field::of_json(serde_json::from_str(text).unwrap()).unwrap())
        };
        json("1\nnull\ntrue\nfalse", Type::Integer);
        json("1\n1.5", Type::Real);
        json("\"7\"\n[1]", Type::Text);
        json("\"7\"\n7", Type::Any);
        json("{\"$blob\":\"AA==\"}", Type::Any);
        json("1.5\n9007199254740993", Type::Any);
    }
}
