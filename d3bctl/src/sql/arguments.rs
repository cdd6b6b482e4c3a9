//! Parses SQL statements and parameter values from the command line.

use std::io::Read as _;
use std::path::Path;

use d3b::json::{Style, parse_arguments, parse_value, write_array};
use d3b::{Value, ValueRef};
use serde_json::json;
use serde_json::value::RawValue;

use crate::error::{CliError, Exit, Result, at, usage};
use crate::transfer::is_standard_stream;

/// Returns a statement given inline, as `@FILE`, or as `-` for standard input.
///
/// # Errors
///
/// Fails if the file or standard input cannot be read as UTF-8.
pub fn statement(text: &str) -> Result<String> {
    match text.strip_prefix('@') {
        Some(file) => std::fs::read_to_string(file).map_err(at(file)),
        None if text == "-" => std::io::read_to_string(std::io::stdin()).map_err(CliError::Input),
        None => Ok(text.to_owned()),
    }
}

/// Reads a file, or standard input for `-`.
///
/// # Errors
///
/// Fails on I/O errors.
pub fn contents(path: &Path) -> Result<Vec<u8>> {
    if is_standard_stream(path) {
        let mut bytes = Vec::new();
        std::io::stdin().read_to_end(&mut bytes).map_err(CliError::Input)?;
        return Ok(bytes);
    }
    std::fs::read(path).map_err(at(path))
}

/// Parses a parameter value: a JSON number, `null`, `text:TEXT`, `blob:@FILE`, `blob:HEX`, or any other text.
///
/// # Errors
///
/// Fails for out-of-range numbers, invalid hex and unreadable files.
pub fn value(argument: &str) -> Result<Value> {
    const AS_TEXT: &str = "use text:TEXT to pass the argument as text";
    let invalid = |reason: &str| Exit::Usage.with_hint(format!("invalid argument {argument:?}: {reason}"), AS_TEXT);
    if let Some(text) = argument.strip_prefix("text:") {
        return Ok(Value::Text(text.to_owned()));
    }
    if let Some(file) = argument.strip_prefix("blob:@") {
        return Ok(Value::Blob(contents(Path::new(file))?));
    }
    if let Some(digits) = argument.strip_prefix("blob:") {
        let bytes = data_encoding::HEXLOWER_PERMISSIVE.decode(digits.as_bytes());
        return bytes.map(Value::Blob).map_err(|_| invalid("expected @FILE or pairs of hexadecimal digits"));
    }
    if argument == "null" {
        return Ok(Value::Null);
    }
    if is_number(argument)
        && let Ok(number) = serde_json::from_str::<&RawValue>(argument)
    {
        return parse_value(number).map_err(|error| invalid(&error.to_string()));
    }
    Ok(Value::Text(argument.to_owned()))
}

/// Returns true if the text contains only numeric characters. The JSON parser makes the final decision.
fn is_number(text: &str) -> bool {
    text.bytes().any(|byte| byte.is_ascii_digit())
        && text.bytes().all(|byte| byte.is_ascii_digit() || matches!(byte, b'-' | b'+' | b'.' | b'e' | b'E'))
}

/// Encodes request arguments as JSON, from `json` (`--args-json`) if given and otherwise from `args`.
///
/// # Errors
///
/// Fails if an argument is invalid.
pub fn arguments(args: &[String], json: Option<&str>) -> Result<Vec<u8>> {
    if let Some(text) = json {
        let raw: &RawValue =
            serde_json::from_str(text.trim()).map_err(|error| usage(format!("--args-json: {error}")))?;
        parse_arguments(Some(raw)).map_err(|error| usage(format!("--args-json: {error}")))?;
        return Ok(raw.get().into());
    }
    let values = args.iter().map(|argument| value(argument)).collect::<Result<Vec<Value>, _>>()?;
    let values: Vec<ValueRef<'_>> = values.iter().map(Value::as_ref).collect();
    let mut out = Vec::new();
    write_array(&mut out, &values, Style::default());
    Ok(out)
}

/// Builds a request body from a statement, its arguments and an optional media file ID.
pub fn body(file_id: Option<&str>, sql: &str, args: &[u8]) -> Vec<u8> {
    let file_id = file_id.map(|id| format!("\"file_id\":{},", json!(id))).unwrap_or_default();
    [format!("{{{file_id}\"sql\":{},\"args\":", json!(sql)).as_bytes(), args, b"}"].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(argument: &str, expected: Value) {
        assert_eq!(value(argument).unwrap(), expected, "{argument:?}");
    }

    fn text(text: &str) -> Value {
        Value::Text(text.to_owned())
    }

    #[test]
    fn numbers_are_exact() {
        check("0", Value::Integer(0));
        check("-7", Value::Integer(-7));
        check("9007199254740993", Value::Integer(9_007_199_254_740_993));
        check("-9223372036854775808", Value::Integer(i64::MIN));
        check("1.5", Value::Real(1.5));
        check("2.0", Value::Real(2.0));
        check("-1e3", Value::Real(-1000.0));
    }

    #[test]
    fn other_text_with_digits_is_text() {
        for argument in ["007", "+5", ".5", "5.", "1-2", "0x10", "e", "-", "", "1.2.3", "inf", "NaN", " 1", "1_000"] {
            check(argument, text(argument));
        }
    }

    #[test]
    fn rejects_out_of_range_numbers() {
        for argument in ["9223372036854775808", "-9223372036854775809", "1e999"] {
            let error = value(argument).unwrap_err();
            assert_eq!(error.exit_code(), 2, "{argument}: {error}");
        }
    }

    #[test]
    fn prefixes_choose_the_type() {
        check("null", Value::Null);
        check("NULL", text("NULL"));
        check("text:7", text("7"));
        check("text:", text(""));
        check("text:null", text("null"));
        check("blob:00fF", Value::Blob(vec![0, 255]));
        check("blob:", Value::Blob(Vec::new()));
        check("true", text("true"));
        assert_eq!(value("blob:0").unwrap_err().exit_code(), 2);
        assert_eq!(value("blob:xy").unwrap_err().exit_code(), 2);
    }

    #[test]
    fn reads_blob_from_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), b"\x00\xff").unwrap();
        check(&format!("blob:@{}", file.path().display()), Value::Blob(vec![0, 255]));
        let missing = value("blob:@/no/such/file").unwrap_err();
        assert_eq!(missing.exit_code(), 1);
    }

    #[test]
    fn arguments_become_json() {
        let args = ["1", "null", "text:1", "a\"b", "blob:00"].map(str::to_owned);
        let json = String::from_utf8(arguments(&args, None).unwrap()).unwrap();
        assert_eq!(json, r#"[1,null,"1","a\"b",{"$blob":"AA=="}]"#);
        assert_eq!(arguments(&[], Some(" {\":a\":[]} ")).unwrap_err().exit_code(), 2);
        assert_eq!(arguments(&[], Some("{\":a\":9007199254740993}")).unwrap(), b"{\":a\":9007199254740993}");
        assert_eq!(arguments(&[], Some("[1")).unwrap_err().exit_code(), 2);
    }

    #[test]
    fn bodies_are_json_objects() {
        assert_eq!(body(None, "SELECT ?", b"[1]"), br#"{"sql":"SELECT ?","args":[1]}"#);
        assert_eq!(body(Some("a\"b"), "S", b"[]"), br#"{"file_id":"a\"b","sql":"S","args":[]}"#);
    }
}
