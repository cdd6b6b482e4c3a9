//! Rows, fields and type inference, for all file formats.

/// Maximum size of a row in the file, in bytes.
pub(super) const ROW_BYTES_MAX: usize = 64 << 20;

/// A problem with the file's content.
#[derive(Debug)]
pub(super) struct ReadError {
    pub(super) line: u64,
    pub(super) reason: String,
    pub(super) hint: Option<&'static str>,
}

impl ReadError {
    pub(super) fn new(line: u64, reason: impl ToString) -> ReadError {
        ReadError { line, reason: reason.to_string(), hint: None }
    }

    pub(super) fn too_long(line: u64) -> ReadError {
        ReadError::new(line, format!("row is longer than {} MiB", ROW_BYTES_MAX >> 20))
    }

    pub(super) fn not_utf8(line: u64) -> ReadError {
        ReadError::new(line, "text is not valid UTF-8").hint("convert the file, for example with iconv -t UTF-8")
    }

    pub(super) fn hint(self, hint: &'static str) -> ReadError {
        ReadError { hint: Some(hint), ..self }
    }
}

/// A row and its starting line number.
pub(super) struct Row {
    pub(super) line: u64,
    /// Field names, for formats where each row has its own.
    pub(super) names: Option<Vec<String>>,
    pub(super) fields: Vec<Field>,
}

impl Row {
    pub(super) fn is_blank(&self) -> bool {
        self.names.is_none() && self.fields == [Field::Null]
    }
}

/// A field value.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Field {
    Null,
    /// Unquoted CSV text, which may represent a number or NULL.
    Bare(String),
    /// Quoted CSV text, which may represent a number.
    Quoted(String),
    Text(String),
    Integer(i64),
    /// Any other value, in d3b's JSON encoding.
    Json(String),
}

impl Field {
    /// Converts a JSON value. Arrays and objects become text, except for d3b's encodings of BLOBs and infinities.
    pub(super) fn of_json(json: &str) -> Field {
        let is_tag = |tag: &&str| json[1..].trim_start().starts_with(tag);
        match json.as_bytes().first() {
            Some(b'n') => Field::Null,
            Some(b'"') => serde_json::from_str(json).map_or_else(|_| Field::Json(json.to_owned()), Field::Text),
            Some(b'{') if ["\"$blob\"", "\"$real\""].iter().any(is_tag) => Field::Json(json.to_owned()),
            Some(b'{' | b'[') => Field::Text(json.to_owned()),
            _ => Field::Json(json.to_owned()),
        }
    }

    pub(super) fn text(&self) -> Option<&str> {
        match self {
            Field::Bare(text) | Field::Quoted(text) | Field::Text(text) => Some(text),
            Field::Null | Field::Integer(_) | Field::Json(_) => None,
        }
    }
}

/// Returns true for an infinity as d3b, pandas and R write it.
pub(super) fn is_infinity(text: &str) -> bool {
    matches!(text, "inf" | "-inf" | "Inf" | "-Inf")
}

/// Returns true if a numeric column stores the text as a number.
pub(super) fn is_number(text: &str) -> bool {
    let text = text.trim_matches(' ');
    is_infinity(text) || text.parse().is_ok_and(f64::is_finite)
}

/// Parses an integer that is written as SQLite would print it: not `007`, `+5` or `-0`.
pub(super) fn canonical_integer(text: &str) -> Option<i64> {
    let is_canonical = matches!(text.as_bytes(), [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    if is_canonical { text.parse().ok() } else { None }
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
            Field::Bare(text) => return self.and_text(text.trim_matches(' ')),
            Field::Quoted(text) => return self.and_text(text),
            Field::Text(_) => Type::Text,
            Field::Integer(integer) => Type::of_integer(*integer),
            Field::Json(json) if json.starts_with('{') => Type::Any,
            Field::Json(json) if json.contains(['.', 'e', 'E']) && !json.ends_with('e') => Type::Real,
            Field::Json(json) => json.parse().map_or(Type::Integer, Type::of_integer),
        };
        // A JSON string stays text even if it looks like a number.
        let mixed = (self == Type::Text) != (other == Type::Text) && self != Type::Unknown;
        if mixed { Type::Any } else { self.join(other, Type::Any) }
    }

    pub(super) fn and_text(self, text: &str) -> Type {
        if self >= Type::Text { self } else { self.join(Type::of_text(text), Type::Text) }
    }

    pub(super) fn is_number(self) -> bool {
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
        let json = |values, expected| check(values, expected, Field::of_json);
        json("1\nnull\ntrue\nfalse", Type::Integer);
        json("1\n1.5", Type::Real);
        json("\"7\"\n[1]", Type::Text);
        json("\"7\"\n7", Type::Any);
        json("{\"$blob\":\"AA==\"}", Type::Any);
        json("1.5\n9007199254740993", Type::Any);
    }
}
