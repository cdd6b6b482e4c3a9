//! Lossless conversion between SQL values and JSON. Integers keep all 64 bits.
//!
//! JSON has no binary type or infinities, so a BLOB is `{"$blob":"BASE64"}` and infinity is `{"$real":"inf"}`. Arrays
//! and other objects are rejected without parsing their contents, so deep nesting is harmless.

use std::borrow::Cow;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use crate::util::text::shortened;
use crate::{Arguments, Value, ValueRef};

/// Shortens client input for an error message.
fn excerpt(text: &str) -> String {
    shortened(text, 40)
}

/// An error converting JSON to an SQL value or argument list.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JsonError {
    /// An integer does not fit in 64 bits.
    #[error(
        "integer {0} does not fit in 64 bits; pass it as a string, or add a decimal point for an approximate \
         value"
    )]
    IntegerTooLarge(String),
    /// A number is too large for a 64-bit float.
    #[error("number {0} is out of range for a 64-bit float; for infinity, use {{\"$real\":\"inf\"}}")]
    RealTooLarge(String),
    /// SQLite has no NaN.
    #[error("SQLite has no NaN and would store NULL; use null instead")]
    NotANumber,
    /// `$real` is not an infinity.
    #[error("\"$real\" must be \"inf\" or \"-inf\", not {0}; pass finite values as JSON numbers")]
    Real(String),
    /// `$blob` is not base64.
    #[error("\"$blob\" must be a padded base64 string: {0}")]
    Blob(String),
    /// An array is not an SQL value.
    #[error("an array is not an SQL value; pass JSON as a string")]
    Array,
    /// An object is not an SQL value.
    #[error(
        "an object is not an SQL value, except for {{\"$blob\":BASE64}} and {{\"$real\":\"inf\"}}; pass JSON as \
         a string"
    )]
    Object,
    /// The arguments are neither an array nor an object.
    #[error("arguments must be an array of values or an object of named values")]
    NotArguments,
    /// An argument name has no prefix.
    #[error("argument name {0:?} must include its prefix from the statement: \":\", \"@\" or \"$\"")]
    MissingPrefix(String),
    /// Two arguments have the same name.
    #[error("duplicate argument {0:?}")]
    DuplicateName(String),
    /// One argument is not an SQL value.
    #[error("argument {position}: {cause}")]
    Argument {
        /// The argument's name or 1-based position.
        position: String,
        /// The underlying error.
        cause: Box<JsonError>,
    },
    /// The input is not valid JSON.
    #[error("invalid JSON: {0}")]
    Syntax(String),
}

impl From<serde_json::Error> for JsonError {
    fn from(error: serde_json::Error) -> JsonError {
        JsonError::Syntax(error.to_string())
    }
}

/// Replaces each lone surrogate escape, such as `\ud83d`, with U+FFFD, preserving all offsets. JavaScript produces them
/// when `slice` splits an emoji, and UTF-8 cannot represent them.
pub fn well_formed(json: &str) -> Cow<'_, str> {
    let unit = |at: usize| u16::from_str_radix(json.get(at..at + 6)?.strip_prefix("\\u")?, 16).ok();
    let mut fixed = Cow::Borrowed(json);
    let mut escape_end = 0;
    for (at, _) in json.match_indices('\\') {
        if at < escape_end {
            continue;
        }
        escape_end = at + 2;
        match unit(at) {
            Some(0xd800..0xdc00) if matches!(unit(at + 6), Some(0xdc00..0xe000)) => escape_end = at + 12,
            Some(0xd800..0xe000) => fixed.to_mut().replace_range(at..at + 6, "\\ufffd"),
            Some(_) | None => {}
        }
    }
    fixed
}

/// Parses one value. As in SQLite, `true` is 1 and `false` is 0.
///
/// # Errors
///
/// Fails if the JSON does not represent an SQL value.
pub fn parse_value(raw: &RawValue) -> Result<Value, JsonError> {
    let text = raw.get();
    match text.as_bytes().first() {
        Some(b'n') => Ok(Value::Null),
        Some(b't') => Ok(Value::Integer(1)),
        Some(b'f') => Ok(Value::Integer(0)),
        Some(b'"') if !text.as_bytes().contains(&b'\\') => Ok(Value::Text(text[1..text.len() - 1].to_owned())),
        Some(b'"') => Ok(Value::Text(serde_json::from_str(&well_formed(text))?)),
        Some(b'[') => Err(JsonError::Array),
        Some(b'{') => parse_tagged(text),
        _ => parse_number(text),
    }
}

fn parse_number(text: &str) -> Result<Value, JsonError> {
    if text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-') {
        return text.parse().map(Value::Integer).map_err(|_| JsonError::IntegerTooLarge(excerpt(text)));
    }
    let real: f64 = text.parse().map_err(|_| JsonError::Syntax(excerpt(text)))?;
    if real.is_finite() { Ok(Value::Real(real)) } else { Err(JsonError::RealTooLarge(excerpt(text))) }
}

fn parse_tagged(text: &str) -> Result<Value, JsonError> {
    let ObjectMembers(members) = serde_json::from_str(text)?;
    let [(tag, inner)] = members.as_slice() else {
        return Err(JsonError::Object);
    };
    let inner = inner.get();
    match tag.as_str() {
        "$blob" => {
            let text: String = serde_json::from_str(inner).map_err(|_| JsonError::Blob(excerpt(inner)))?;
            STANDARD.decode(text).map(Value::Blob).map_err(|error| JsonError::Blob(error.to_string()))
        }
        "$real" => match inner {
            "\"inf\"" => Ok(Value::Real(f64::INFINITY)),
            "\"-inf\"" => Ok(Value::Real(f64::NEG_INFINITY)),
            "\"nan\"" => Err(JsonError::NotANumber),
            other => Err(JsonError::Real(excerpt(other))),
        },
        _ => Err(JsonError::Object),
    }
}

/// Parses statement arguments: an array for `?1`, `?2`, ..., or an object of named values. `None` and `null` mean no
/// arguments.
///
/// # Errors
///
/// Fails if the JSON has any other shape, a name is invalid or repeated, or an argument is not an SQL value.
pub fn parse_arguments(raw: Option<&RawValue>) -> Result<Arguments, JsonError> {
    let Some(text) = raw.map(RawValue::get).filter(|text| *text != "null") else {
        return Ok(Arguments::default());
    };
    match text.as_bytes().first() {
        Some(b'[') => {
            let values: Vec<&RawValue> = serde_json::from_str(text)?;
            let values = values.iter().enumerate();
            let values = values.map(|(index, value)| parse_argument(index + 1, value));
            values.collect::<Result<_, _>>().map(Arguments::Positional)
        }
        Some(b'{') => {
            let ObjectMembers(members) = serde_json::from_str(text)?;
            let mut names = std::collections::BTreeSet::new();
            for (name, _) in &members {
                if !name.starts_with([':', '@', '$']) {
                    return Err(JsonError::MissingPrefix(excerpt(name)));
                }
                if !names.insert(name.as_str()) {
                    return Err(JsonError::DuplicateName(excerpt(name)));
                }
            }
            let values = members.iter().map(|(name, value)| Ok((name.clone(), parse_argument(name, value)?)));
            values.collect::<Result<_, _>>().map(Arguments::Named)
        }
        _ => Err(JsonError::NotArguments),
    }
}

fn parse_argument(position: impl fmt::Display, value: &RawValue) -> Result<Value, JsonError> {
    let position = || excerpt(&position.to_string());
    parse_value(value).map_err(|cause| JsonError::Argument { position: position(), cause: Box::new(cause) })
}

/// An object's members in order, including duplicate names.
#[derive(Debug)]
pub struct ObjectMembers<'a>(pub Vec<(String, &'a RawValue)>);

impl<'de: 'a, 'a> Deserialize<'de> for ObjectMembers<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Collect;
        impl<'de> Visitor<'de> for Collect {
            type Value = ObjectMembers<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
                std::iter::from_fn(|| map.next_entry().transpose()).collect::<Result<_, _>>().map(ObjectMembers)
            }
        }
        deserializer.deserialize_map(Collect)
    }
}

/// How to write integers. Strings are for clients such as JavaScript, whose numbers have only 53 bits of precision.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Deserialize, schemars::JsonSchema)]
#[allow(missing_docs)]
pub enum Integers {
    #[default]
    #[serde(rename = "number")]
    Numbers,
    #[serde(rename = "string")]
    Strings,
}

/// How to write BLOBs and infinities, which JSON cannot represent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum NonJsonValues {
    /// As `{"$blob":"BASE64"}` and `{"$real":"inf"}`, which [`parse_value`] reads back.
    #[default]
    Tagged,
    /// As in the original API: a BLOB is a base64 string, and an infinity is `null`.
    Legacy,
}

/// How to write values.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Style {
    /// How to write integers.
    pub integers: Integers,
    /// How to write BLOBs and infinities.
    pub non_json: NonJsonValues,
}

impl Style {
    /// The style of the original API.
    pub const LEGACY: Style = Style { integers: Integers::Numbers, non_json: NonJsonValues::Legacy };
}

/// Serializes a value as single-line JSON.
pub fn write(out: &mut Vec<u8>, value: &(impl serde::Serialize + ?Sized)) {
    value.serialize(&mut serde_json::Serializer::with_formatter(out, OneLine)).expect("value serializes to JSON");
}

/// Also escapes Unicode line separators. JSON allows them in strings, but Python's `splitlines` and Java's `Scanner`
/// treat them as line breaks.
struct OneLine;

impl serde_json::ser::Formatter for OneLine {
    fn write_string_fragment<W: std::io::Write + ?Sized>(&mut self, out: &mut W, text: &str) -> std::io::Result<()> {
        let mut written = 0;
        if !text.is_ascii() {
            for (at, found) in
                text.char_indices().filter(|(_, found)| matches!(found, '\u{85}' | '\u{2028}' | '\u{2029}'))
            {
                write!(out, "{}\\u{:04x}", &text[written..at], u32::from(found))?;
                written = at + found.len_utf8();
            }
        }
        out.write_all(&text.as_bytes()[written..])
    }
}

/// Writes a quoted, escaped string.
pub fn write_string(out: &mut Vec<u8>, text: &str) {
    // No early exit, so that the compiler can vectorize the loop.
    let is_plain = |byte: u8| (b' '..=b'~').contains(&byte) & (byte != b'"') & (byte != b'\\');
    if !text.bytes().fold(true, |all, byte| all & is_plain(byte)) {
        return write(out, text);
    }
    out.push(b'"');
    out.extend_from_slice(text.as_bytes());
    out.push(b'"');
}

/// Writes an integer.
pub fn write_integer(out: &mut Vec<u8>, integer: i64, integers: Integers) {
    let quote = (integers == Integers::Strings).then_some(b'"');
    out.extend(quote);
    out.extend_from_slice(itoa::Buffer::new().format(integer).as_bytes());
    out.extend(quote);
}

/// Writes one value.
pub fn write_value(out: &mut Vec<u8>, value: &ValueRef<'_>, style: Style) {
    match value {
        ValueRef::Null => out.extend_from_slice(b"null"),
        ValueRef::Integer(integer) => write_integer(out, *integer, style.integers),
        ValueRef::Real(real) => write_real(out, *real, style.non_json),
        ValueRef::Text(text) => write_string(out, text),
        ValueRef::RawText(bytes) => write_string(out, &String::from_utf8_lossy(bytes)),
        ValueRef::Blob(bytes) => match style.non_json {
            NonJsonValues::Tagged => {
                out.extend_from_slice(b"{\"$blob\":\"");
                write_base64(out, bytes);
                out.extend_from_slice(b"\"}");
            }
            NonJsonValues::Legacy => {
                out.push(b'"');
                write_base64(out, bytes);
                out.push(b'"');
            }
        },
    }
}

fn write_real(out: &mut Vec<u8>, real: f64, non_json: NonJsonValues) {
    if real.is_finite() {
        serde_json::to_writer(out, &real).expect("writing to a Vec cannot fail");
    } else if real.is_infinite() && non_json == NonJsonValues::Tagged {
        out.extend_from_slice(if real > 0.0 { b"{\"$real\":\"inf\"}" } else { b"{\"$real\":\"-inf\"}" });
    } else {
        out.extend_from_slice(b"null");
    }
}

/// Writes bytes as base64 with padding, without quotes.
pub fn write_base64(out: &mut Vec<u8>, bytes: &[u8]) {
    let start = out.len();
    let length = base64::encoded_len(bytes.len(), true).expect("base64 length fits in usize");
    out.resize(start + length, 0);
    STANDARD.encode_slice(bytes, &mut out[start..]).expect("buffer was resized to fit");
}

/// Writes a row as an array.
pub fn write_array(out: &mut Vec<u8>, values: &[ValueRef<'_>], style: Style) {
    write_list(out, values, |out, value| write_value(out, value, style));
}

/// Writes items as an array.
pub fn write_list<I: IntoIterator>(out: &mut Vec<u8>, items: I, write: impl Fn(&mut Vec<u8>, I::Item)) {
    out.push(b'[');
    write_separated(out, items, write);
    out.push(b']');
}

/// Writes comma-separated items.
pub(crate) fn write_separated<I: IntoIterator>(out: &mut Vec<u8>, items: I, write: impl Fn(&mut Vec<u8>, I::Item)) {
    for (index, item) in items.into_iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        write(out, item);
    }
}

/// Writes an array of strings.
pub fn write_strings(out: &mut Vec<u8>, strings: &[String]) {
    write_list(out, strings, |out, text| write_string(out, text));
}

/// Pre-encoded column names for writing rows as objects. If a name occurs more than once, only the last such column is
/// written.
#[derive(Debug, Clone, Default)]
pub struct ObjectKeys {
    /// `"name":`, or `None` where a later column has the same name.
    keys: Vec<Option<Vec<u8>>>,
}

impl ObjectKeys {
    /// Encodes the names.
    pub fn new(names: &[String]) -> ObjectKeys {
        let last: std::collections::BTreeMap<&String, usize> = names.iter().zip(0..).collect();
        let keys = names.iter().enumerate().map(|(index, name)| {
            (last.get(name) == Some(&index)).then(|| {
                let mut key = Vec::with_capacity(name.len() + 3);
                write_string(&mut key, name);
                key.push(b':');
                key
            })
        });
        ObjectKeys { keys: keys.collect() }
    }

    /// Writes a row as an object.
    pub fn write_object(&self, out: &mut Vec<u8>, values: &[ValueRef<'_>], style: Style) {
        out.push(b'{');
        let members = self.keys.iter().zip(values).filter_map(|(key, value)| Some((key.as_ref()?, value)));
        write_separated(out, members, |out, (key, value)| {
            out.extend_from_slice(key);
            write_value(out, value, style);
        });
        out.push(b'}');
    }
}

/// A JSON value from a client, whose array or object is read as an empty one. A [`serde_json::Value`] can take more than a
/// hundred times the memory of its text.
#[derive(Debug, Default, PartialEq, serde::Serialize)]
pub struct Shallow(pub serde_json::Value);

impl Shallow {
    /// Whether it is `null`.
    pub fn is_null(&self) -> bool {
        self.0.is_null()
    }
}

impl<'de> Deserialize<'de> for Shallow {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Shallow, D::Error> {
        deserializer.deserialize_any(ShallowVisitor).map(Shallow)
    }
}

struct ShallowVisitor;

impl<'de> Visitor<'de> for ShallowVisitor {
    type Value = serde_json::Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(serde_json::Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Self::Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Self::Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Self::Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Self::Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Self::Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, elements: A) -> Result<Self::Value, A::Error> {
        IgnoredAny.visit_seq(elements).map(|_| serde_json::json!([]))
    }

    fn visit_map<A: MapAccess<'de>>(self, members: A) -> Result<Self::Value, A::Error> {
        IgnoredAny.visit_map(members).map(|_| serde_json::json!({}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn raw(text: &str) -> Box<RawValue> {
        RawValue::from_string(text.to_owned()).unwrap()
    }

    #[track_caller]
    fn check_parse(text: &str, expected: Value) {
        assert_eq!(parse_value(&raw(text)), Ok(expected), "{text}");
    }

    #[track_caller]
    fn check_rejected(text: &str, expected: &str) {
        let error = parse_value(&raw(text)).expect_err(text).to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }

    #[track_caller]
    fn check_write(value: Value, tagged: &str, legacy: &str) {
        let write = |style| {
            let mut out = Vec::new();
            write_value(&mut out, &value.as_ref(), style);
            String::from_utf8(out).unwrap()
        };
        assert_eq!(write(Style::default()), tagged);
        assert_eq!(write(Style::LEGACY), legacy);
    }

    #[test]
    fn shallow_value_keeps_only_scalars() {
        let values: Vec<Shallow> = serde_json::from_str(r#"[null,true,-1,2,0.5,"a",[[1]],{"a":{}}]"#).unwrap();
        assert_eq!(serde_json::to_string(&values).unwrap(), r#"[null,true,-1,2,0.5,"a",[],{}]"#);
    }

    #[test]
    fn values_are_read_exactly() {
        check_parse("null", Value::Null);
        check_parse("true", Value::Integer(1));
        check_parse("false", Value::Integer(0));
        check_parse("9223372036854775807", Value::Integer(i64::MAX));
        check_parse("-9223372036854775808", Value::Integer(i64::MIN));
        check_parse("9007199254740993", Value::Integer(9_007_199_254_740_993));
        check_parse("1.0", Value::Real(1.0));
        check_parse("1e3", Value::Real(1000.0));
        check_parse("\"a\\u0000\\ud83d\\ude00\"", Value::Text("a\0\u{1f600}".to_owned()));
        check_parse("{\"$blob\":\"AAEC\"}", Value::Blob(vec![0, 1, 2]));
        check_parse("{\"$blob\":\"\"}", Value::Blob(Vec::new()));
        check_parse("{ \"$real\" : \"-inf\" }", Value::Real(f64::NEG_INFINITY));
    }

    #[test]
    fn rejects_other_json_with_reason() {
        check_rejected("9223372036854775808", "does not fit in 64 bits");
        check_rejected("-9223372036854775809", "does not fit in 64 bits");
        check_rejected("1e999", "out of range for a 64-bit float");
        check_rejected("[1]", "an array is not an SQL value");
        check_rejected("{}", "an object is not an SQL value");
        check_rejected("{\"$blob\":\"AA==\",\"x\":1}", "an object is not an SQL value");
        check_rejected("{\"$blob\":\"A\"}", "base64");
        check_rejected("{\"$blob\":7}", "base64");
        check_rejected("{\"$real\":\"nan\"}", "no NaN");
        check_rejected("{\"$real\":1}", "\"inf\" or \"-inf\"");
    }

    #[test]
    fn lone_surrogates_are_replaced() {
        check_parse(r#""nice \ud83d""#, Value::Text("nice \u{fffd}".to_owned()));
        check_parse(
            r#""\uDE00\ud83d\ud83d\ude00\ud83d\n""#,
            Value::Text("\u{fffd}\u{fffd}\u{1f600}\u{fffd}\n".to_owned()),
        );
        check_parse(r#""\\ud83d\\\ud83d""#, Value::Text("\\ud83d\\\u{fffd}".to_owned()));
        assert_eq!(well_formed("\\ud83\u{e4}\\"), "\\ud83\u{e4}\\");
    }

    #[test]
    fn rejects_deep_json_without_parsing() {
        let deep = "[".repeat(1_000) + &"]".repeat(1_000);
        check_rejected(&deep, "an array is not an SQL value");
        let tagged = "{\"$blob\":".repeat(1_000) + "1" + &"}".repeat(1_000);
        check_rejected(&tagged, "base64");
        let arguments = parse_arguments(Some(&raw(&deep)));
        assert!(matches!(arguments, Err(JsonError::Argument { .. })), "{arguments:?}");
    }

    #[test]
    fn arguments_are_an_array_or_an_object() {
        let integers = |integers: &[i64]| integers.iter().copied().map(Value::Integer).collect();
        assert_eq!(parse_arguments(None), Ok(Arguments::Positional(Vec::new())));
        assert_eq!(parse_arguments(Some(&raw("null"))), Ok(Arguments::Positional(Vec::new())));
        assert_eq!(parse_arguments(Some(&raw("[1,2]"))), Ok(Arguments::Positional(integers(&[1, 2]))));
        let named = Arguments::Named(vec![(":n".to_owned(), Value::Integer(1)), ("$b".to_owned(), Value::Null)]);
        assert_eq!(parse_arguments(Some(&raw("{\":n\":1,\"$b\":null}"))), Ok(named));
    }

    #[track_caller]
    fn check_arguments_rejected(text: &str, expected: &str) {
        let error = parse_arguments(Some(&raw(text))).expect_err(text).to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }

    #[test]
    fn errors_name_the_argument() {
        check_arguments_rejected("[1,[]]", "argument 2: an array");
        check_arguments_rejected("{\":n\":{}}", "argument :n: an object");
        check_arguments_rejected("{\"n\":1}", "must include its prefix");
        check_arguments_rejected("{\":n\":1,\":n\":2}", "duplicate argument");
        check_arguments_rejected("7", "an array of values");
        check_arguments_rejected("\"[1]\"", "an array of values");
    }

    #[test]
    fn values_are_written_exactly() {
        let escaped = r#""a\u2028\u2029b\u0085""#;
        check_write(Value::Text("a\u{2028}\u{2029}b\u{85}".to_owned()), escaped, escaped);
        check_write(Value::Null, "null", "null");
        check_write(Value::Integer(i64::MIN), "-9223372036854775808", "-9223372036854775808");
        check_write(Value::Real(1.0), "1.0", "1.0");
        check_write(Value::Real(f64::INFINITY), "{\"$real\":\"inf\"}", "null");
        check_write(Value::Real(f64::NEG_INFINITY), "{\"$real\":\"-inf\"}", "null");
        check_write(Value::Text("a\"\n\0".to_owned()), "\"a\\\"\\n\\u0000\"", "\"a\\\"\\n\\u0000\"");
        check_write(Value::Blob(vec![0, 1, 2]), "{\"$blob\":\"AAEC\"}", "\"AAEC\"");
    }

    #[test]
    fn round_trip() {
        let values = [
            Value::Null,
            Value::Integer(-1),
            Value::Real(0.1 + 0.2),
            Value::Real(5e-324),
            Value::Real(1e300),
            Value::Real(f64::INFINITY),
            Value::Text("\u{7f}\u{1f600}\\".to_owned()),
            Value::Blob(vec![255; 100]),
        ];
        for value in values {
            let mut out = Vec::new();
            write_value(&mut out, &value.as_ref(), Style::default());
            assert_eq!(parse_value(&raw(std::str::from_utf8(&out).unwrap())), Ok(value));
        }
    }

    #[test]
    fn integers_are_written_as_strings_on_request() {
        let mut out = Vec::new();
        let style = Style { integers: Integers::Strings, non_json: NonJsonValues::Tagged };
        write_array(&mut out, &[ValueRef::Integer(9_007_199_254_740_993), ValueRef::Real(2.0)], style);
        assert_eq!(out, b"[\"9007199254740993\",2.0]");
    }

    #[test]
    fn last_duplicate_column_wins() {
        let keys = ObjectKeys::new(&["id".to_owned(), "n".to_owned(), "id".to_owned()]);
        let mut out = Vec::new();
        keys.write_object(
            &mut out,
            &[ValueRef::Integer(1), ValueRef::Integer(2), ValueRef::Integer(3)],
            Style::default(),
        );
        assert_eq!(out, b"{\"n\":2,\"id\":3}");
    }
}
