//! [`generate_series(start, stop, step)`](https://sqlite.org/series.html), which produces its rows on demand.
//!
//! The module that ships with rusqlite follows older SQLite versions, in which `generate_series(3, 1, -1)` is empty.

use std::ffi::c_int;

use rusqlite::ffi;
use rusqlite::types::Value;

use super::FunctionCall;
use super::tables::{TableFunction, TableRows};

/// The default start, stop and step.
const DEFAULTS: [i64; 3] = [0, 0xffff_ffff, 1];

pub(super) const SERIES: TableFunction = TableFunction {
    columns: c"CREATE TABLE x(value, start HIDDEN, stop HIDDEN, step HIDDEN)",
    key_column: 0,
    arguments: 1..4,
    plan: |given| match given & 0b11 {
        0b11 => Ok((2.0, 1_000)),
        0b01 => Ok((2.0, i32::MAX.into())),
        _ => Err("first argument to \"generate_series()\" missing or unusable"),
    },
    rows: |_, given, call| Ok(series(given, call)),
};

fn series(given: c_int, call: &FunctionCall<'_>) -> TableRows {
    let mut arguments = DEFAULTS;
    let mut has_null = false;
    for (index, argument) in (0..3).filter(|argument| given & (1 << argument) != 0).enumerate() {
        has_null |= call.kind(index) == ffi::SQLITE_NULL;
        arguments[argument] = call.integer(index);
    }
    let [start, stop, step] = arguments;
    let step = if step == 0 { 1 } else { step };
    let values = std::iter::successors((!has_null).then_some(start), move |value| value.checked_add(step));
    let values = values.take_while(move |value| if step < 0 { *value >= stop } else { *value <= stop });
    TableRows { keys: Box::new(values.map(Value::Integer)), constants: vec![start.into(), stop.into(), step.into()] }
}
