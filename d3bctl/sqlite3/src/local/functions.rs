//! Evaluates the program's SQL functions for the cluster. They are registered on the schema copy, so a query on it calls them
//! exactly as SQLite would.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ffi::{CStr, c_int};

use d3b::Value;
use d3b::functions::{Call, CallOutcome, CallResult, CallValue, Declaration};
use d3b::sql::quoted_name;
use libsqlite3_sys as ffi;

use super::library::real;
use super::prepared::Prepared;
use super::schema::{SchemaCopy, create_function};
use super::values::ValueFactory;
use crate::error::{Error, Result};

/// The type tag for SQLite's [pointer passing](https://www.sqlite.org/bindptr.html).
const ARGUMENTS: &CStr = c"d3b_arguments";

/// What `d3b_argument` reads.
struct Arguments<'a> {
    rows: &'a [Vec<CallValue>],
    values: &'a ValueFactory,
}

/// Prepares a schema copy for [`evaluate`].
pub(crate) fn install(copy: &SchemaCopy) {
    // SAFETY: the connection is open.
    unsafe { create_function(copy.handle(), c"d3b_argument", 3, argument) };
}

/// Evaluates calls in order. A function's error is a result too.
pub(crate) fn evaluate(
    copy: &SchemaCopy,
    values: &ValueFactory,
    declared: &[Declaration],
    calls: &[Call],
) -> Vec<CallResult> {
    let mut queries = HashMap::new();
    let mut value_of = |call: &Call| {
        let function = declared.get(call.function).ok_or_else(|| Error::io("the server called an unknown function"))?;
        let arity = call.rows.first().map_or(usize::try_from(function.arity).unwrap_or(0), Vec::len);
        let query = match queries.entry((call.function, arity)) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(copy.prepare(&query(function, arity))?),
        };
        run(query, &Arguments { rows: &call.rows, values })
    };
    let result = |call: &Call| {
        let outcome = match value_of(call) {
            Ok(value) => CallOutcome::Value(CallValue(value)),
            Err(Error { code, message, .. }) => CallOutcome::Error { message, code },
        };
        CallResult { call: call.id, outcome }
    };
    calls.iter().map(result).collect()
}

/// Builds a query that passes `?1` rows of the [`Arguments`] in `?2` to a function.
fn query(function: &Declaration, arity: usize) -> String {
    let arguments: Vec<_> = (0..arity).map(|column| format!("d3b_argument(?2, i, {column})")).collect();
    format!(
        "WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n LIMIT ?1) SELECT {}({}), ?2 FROM n",
        quoted_name(&function.name),
        arguments.join(", ")
    )
}

fn run(query: &Prepared, arguments: &Arguments<'_>) -> Result<Value> {
    query.start([&Value::Integer(arguments.rows.len() as i64)])?;
    let pointer = std::ptr::from_ref(arguments).cast_mut().cast();
    // SAFETY: only the step below uses the pointer.
    unsafe { real!(sqlite3_bind_pointer(query.handle(), 2, pointer, ARGUMENTS.as_ptr(), None)) };
    query.step()?;
    let value = query.value(0);
    // An active statement would keep the program from changing the schema or its functions.
    query.start([])?;
    Ok(value)
}

/// `d3b_argument(arguments, row, column)`
unsafe extern "C" fn argument(context: *mut ffi::sqlite3_context, _: c_int, values: *mut *mut ffi::sqlite3_value) {
    // SAFETY: SQLite passes three values, and only `run` binds a pointer with this tag.
    unsafe {
        let arguments = real!(sqlite3_value_pointer(*values, ARGUMENTS.as_ptr())).cast::<Arguments<'_>>().as_ref();
        let index = |at: usize| usize::try_from(real!(sqlite3_value_int64(*values.add(at)))).ok();
        let find = |arguments: &Arguments<'_>| {
            let CallValue(value) = arguments.rows.get(index(1)?)?.get(index(2)?)?;
            arguments.values.create(value).ok()
        };
        match arguments.and_then(find) {
            Some(value) => real!(sqlite3_result_value(context, value.handle())),
            None => real!(sqlite3_result_error(context, c"d3b: cannot pass an argument to a function".as_ptr(), -1)),
        }
    }
}
