//! SQL functions for translated shape filters, where SQLite's built-ins differ from PostgreSQL's. Only connections that read
//! have them, so they cannot affect replicated state.

use d3b_sqlite::guard::Guard;
use d3b_sqlite::{connection, limits};
use jiff::tz::Offset;
use rusqlite::functions::{Context, FunctionFlags, SqlFnOutput};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Error, Result};
use serde_json::Value as Json;

/// Argument size limits, in bytes. These functions allocate outside SQLite's memory limit.
const TEXT_BYTES_MAX: usize = 16 << 20;
const ARRAY_BYTES_MAX: usize = 1 << 20;
/// Approximate cost of processing one byte, in bytes of copying.
const COST_PER_BYTE: u64 = 16;
/// Unix times from this magnitude are in milliseconds. It is in 1973 as milliseconds, and in 5138 as seconds.
const MILLISECONDS_MIN: f64 = 1e11;
/// Numbers in this range are Julian days, in the years 1 to 9999.
const JULIAN_DAYS: std::ops::Range<f64> = 1_721_425.5..5_373_484.5;
const JULIAN_DAY_OF_EPOCH: f64 = 2_440_587.5;

/// # Errors
///
/// Fails if SQLite is out of memory.
pub(crate) fn register(connection: &Connection) -> Result<()> {
    define(connection, "d3b_lower", 1, |call| {
        let lower = |char: char| convert_case(char, char.to_lowercase());
        Ok(text(call, 0, TEXT_BYTES_MAX)?.map(|text| text.chars().map(lower).collect::<String>()))
    })?;
    define(connection, "d3b_upper", 1, |call| {
        let upper = |char: char| convert_case(char, char.to_uppercase());
        Ok(text(call, 0, TEXT_BYTES_MAX)?.map(|text| text.chars().map(upper).collect::<String>()))
    })?;
    define(connection, "d3b_glob", 2, |call| {
        let arguments = text(call, 0, TEXT_BYTES_MAX)?.zip(text(call, 1, TEXT_BYTES_MAX)?);
        arguments.map(|(pattern, escape)| glob(pattern, escape)).transpose()
    })?;
    define(connection, "d3b_contains", 2, |call| {
        let arguments = text(call, 0, ARRAY_BYTES_MAX)?.zip(text(call, 1, TEXT_BYTES_MAX)?);
        arguments.map_or(Ok(None), |(array, wanted)| contains(array, wanted))
    })?;
    define(connection, "d3b_instant", 1, |call| match call.get_raw(0) {
        ValueRef::Integer(time) => Ok(Some(unix_instant(time as f64))),
        ValueRef::Real(time) => Ok(Some(unix_instant(time))),
        _ => text(call, 0, TEXT_BYTES_MAX)?
            .map(|time| instant(time).ok_or_else(|| failure("a date or time is neither ISO 8601 nor a Unix time")))
            .transpose(),
    })
}

/// Checks the number of arguments at each call. If SQLite checked it, a schema that the writer loads could fail to load here.
fn define<T: SqlFnOutput + 'static>(
    connection: &Connection,
    name: &'static str,
    arity: usize,
    function: fn(&Context<'_>) -> Result<T>,
) -> Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC | FunctionFlags::SQLITE_INNOCUOUS;
    connection.create_scalar_function(name, -1, flags, move |call| {
        if call.len() == arity {
            function(call)
        } else {
            Err(failure(&format!("wrong number of arguments to function {name}()")))
        }
    })
}

/// Like [`connection::open_scratch_table`], with these functions.
///
/// # Errors
///
/// Fails if `definition` is not a valid CREATE TABLE statement.
pub fn open_scratch_table(definition: &str, encoding: &str) -> Result<(Connection, Guard)> {
    let (connection, guard) = connection::open_scratch_table(definition, encoding)?;
    register(&connection)?;
    Ok((connection, guard))
}

/// Keeps a character whose other case is several characters, or crosses into ASCII. Otherwise a filter on an ASCII name
/// would also match its look-alikes.
fn convert_case(char: char, mut converted: impl ExactSizeIterator<Item = char>) -> char {
    let is_single = converted.len() == 1;
    converted.next().filter(|other| is_single && other.is_ascii() == char.is_ascii()).unwrap_or(char)
}

fn failure(message: &str) -> Error {
    Error::UserFunctionError(message.into())
}

fn text<'c>(call: &'c Context<'_>, index: usize, bytes_max: usize) -> Result<Option<&'c str>> {
    let text = call.get_raw(index).as_str_or_null().map_err(|_| failure("a filter expected UTF-8 text"))?;
    let length = text.map_or(0, str::len);
    if length > bytes_max {
        return Err(failure(&format!("a value in a filter exceeds {} MiB", bytes_max >> 20)));
    }
    // If the limit is reached, the progress handler interrupts the read.
    limits::spend(length as u64 * COST_PER_BYTE);
    Ok(text)
}

/// Converts a LIKE pattern to a GLOB pattern, which is case-sensitive.
fn glob(pattern: &str, escape: &str) -> Result<String> {
    if escape.chars().count() > 1 {
        return Err(failure("ESCAPE must be a single character"));
    }
    let mut glob = String::new();
    let mut chars = pattern.chars();
    while let Some(mut char) = chars.next() {
        let is_escaped = escape.starts_with(char);
        if is_escaped {
            char = chars.next().ok_or_else(|| failure("a LIKE pattern must not end with the escape character"))?;
        }
        match char {
            '%' if !is_escaped => glob.push('*'),
            '_' if !is_escaped => glob.push('?'),
            '*' | '?' | '[' => glob.extend(['[', char, ']']),
            _ => glob.push(char),
        }
    }
    Ok(glob)
}

/// Evaluates `wanted = ANY(array)` for a JSON array. Elements are compared in their text form.
fn contains(array: &str, wanted: &str) -> Result<Option<bool>> {
    let elements: Option<Vec<Json>> =
        serde_json::from_str(array).map_err(|_| failure("the argument of ANY is not a JSON array"))?;
    let wanted_number = wanted.parse::<serde_json::Number>().ok();
    let is_wanted = |element: &Json| match element {
        Json::String(text) => text == wanted,
        Json::Number(number) => wanted_number.as_ref() == Some(number),
        Json::Bool(flag) => wanted.parse() == Ok(*flag),
        _ => false,
    };
    Ok(elements.and_then(|elements| {
        let is_found = elements.iter().any(is_wanted);
        (is_found || !elements.contains(&Json::Null)).then_some(is_found)
    }))
}

/// Parses an ISO 8601 date or time, or a Unix time, as Unix microseconds. The default time zone is UTC.
pub fn instant(text: &str) -> Option<i64> {
    if let Ok(time) = text.parse::<f64>() {
        return time.is_finite().then(|| unix_instant(time));
    }
    let in_utc = || Offset::UTC.to_timestamp(text.parse().ok()?).ok();
    text.parse::<jiff::Timestamp>().ok().or_else(in_utc).map(jiff::Timestamp::as_microsecond)
}

fn unix_instant(time: f64) -> i64 {
    if JULIAN_DAYS.contains(&time) {
        // A Julian day number is only accurate to a millisecond.
        return ((time - JULIAN_DAY_OF_EPOCH) * 86_400e3).round() as i64 * 1_000;
    }
    (time * if time.abs() < MILLISECONDS_MIN { 1e6 } else { 1e3 }).round() as i64
}
