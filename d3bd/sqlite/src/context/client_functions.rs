//! Functions that a client implements, see [`d3b::functions`]. Here they look up their results in a table.
//!
//! In a replay, a missing result is an error. In a round, the call is recorded and returns a placeholder, so that one run
//! finds many calls. Such a run is incomplete, and must be rolled back.

use std::collections::{HashMap, HashSet, VecDeque};
use std::ffi::{CStr, CString, c_char, c_int, c_void};

use d3b::functions::{Call, CallId, CallOutcome, CallResult, CallValue, Declaration, StepFunctions, row_size};
use d3b::{Code, Reason, Rejection, Value};
use rusqlite::{Connection, ffi};

use crate::error::sqlite_failure;
use crate::functions::FunctionCall;
use crate::{context, limits};

/// A round may report this many calls, or [`GROWTH`] times as many as it has results for.
const CALLS_MIN: usize = 1024;
const GROWTH: usize = 4;
/// A round ends when its calls exceed this many bytes.
const ROUND_BYTES_MAX: usize = 16 << 20;
/// An incomplete run may take this many progress handler calls without a new call, plus as many as it took before.
const STALL_MIN: u64 = 2_000;
/// From this round on, a statement that finds fewer than [`FEW_CALLS`] is probed with other placeholders.
const SLOW_ROUND: u32 = 4;
const FEW_CALLS: usize = 4;
/// The pointer type that marks a NULL as a placeholder. Calls with such an argument wait for a later round.
const PLACEHOLDER: &CStr = c"d3b placeholder";

type Context = *mut ffi::sqlite3_context;
type Values = *mut *mut ffi::sqlite3_value;
type RowCallback = unsafe extern "C" fn(Context, c_int, Values);
type ResultCallback = unsafe extern "C" fn(Context);
type Row = Vec<CallValue>;

// Defined by a patch.
unsafe extern "C" {
    fn d3b_declare_function(
        db: *mut ffi::sqlite3,
        name: *const c_char,
        arity: c_int,
        is_deterministic: c_int,
        data: *mut c_void,
        step: RowCallback,
        finalize: Option<ResultCallback>,
        value: Option<ResultCallback>,
        inverse: Option<RowCallback>,
    ) -> *mut c_void;
    fn d3b_declare_case_sensitive_like(db: *mut ffi::sqlite3, arity: c_int) -> *mut c_void;
    fn d3b_ignore_constraints(db: *mut ffi::sqlite3);
    fn d3b_forget_functions(db: *mut ffi::sqlite3);
}

/// The function calls of one statement, see [`context::OperationContext::calls`].
#[derive(Default)]
pub struct Calls {
    declared: Vec<Declaration>,
    case_sensitive_like: bool,
    results: HashMap<CallId, CallOutcome>,
    is_round: bool,
    /// Set for a second run that ignores constraints, only to find more calls.
    probe: Option<Placeholder>,
    missing: Vec<Call>,
    missing_ids: HashSet<CallId>,
    missing_bytes: usize,
    run: Run,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Placeholder {
    Null,
    /// The function's latest result. It helps where NULL ends the statement early.
    Latest,
}

#[derive(Default)]
struct Run {
    used: HashSet<CallId>,
    repeats: HashMap<CallId, u64>,
    latest: HashMap<usize, CallId>,
    /// The rows of each active aggregate, by the address of its SQLite context. `None` stands for a placeholder.
    groups: HashMap<usize, VecDeque<Option<Row>>>,
    group_bytes: usize,
    /// The message and code of the first error that a function raised.
    error: Option<(String, i32)>,
    has_violation: bool,
    ticks: u64,
    last_call_tick: u64,
}

impl Calls {
    /// Prepares for a round or, unless `is_round` is set, a replay.
    #[must_use]
    pub fn new(functions: StepFunctions, is_round: bool) -> Calls {
        let StepFunctions { declared, results, case_sensitive_like } = functions;
        let results = results.into_iter().map(|result| (result.call, result.outcome)).collect();
        Calls { declared, case_sensitive_like, results, is_round, ..Calls::default() }
    }

    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.missing.is_empty()
    }

    /// After an incomplete run in the 0-based `round`, prepares a probe if a placeholder may have ended the run early.
    pub fn start_probe(&mut self, round: u32) -> bool {
        // Many unused results show that guessing has failed before, as it does in a recursive query.
        let is_slow =
            round >= SLOW_ROUND && self.missing.len() < FEW_CALLS && self.results.len() <= 2 * self.run.used.len();
        self.probe = match self.probe {
            None if is_slow => Some(Placeholder::Latest),
            None if self.run.has_violation => Some(Placeholder::Null),
            _ => None,
        };
        self.run = Run::default();
        self.probe.is_some()
    }

    #[must_use]
    pub fn into_missing(self) -> Vec<Call> {
        self.missing
    }

    /// Returns the functions with only the results that the last run used.
    #[must_use]
    pub fn into_used(self) -> StepFunctions {
        let used = self.results.into_iter().filter(|(call, _)| self.run.used.contains(call));
        let mut results: Vec<_> = used.map(|(call, outcome)| CallResult { call, outcome }).collect();
        results.sort_unstable_by_key(|result| result.call);
        StepFunctions { declared: self.declared, results, case_sensitive_like: self.case_sensitive_like }
    }

    /// Sets the result of a call. `rows` is `None` if an argument is a placeholder.
    ///
    /// # Safety
    ///
    /// The context must belong to the current call of a declared function.
    unsafe fn call(&mut self, context: Context, rows: Option<Vec<Row>>) {
        // SAFETY: guaranteed by the caller.
        unsafe {
            let call = FunctionCall::new(context, 0, std::ptr::null_mut());
            let function = ffi::sqlite3_user_data(context).addr();
            match rows.map_or(Ok(None), |rows| self.look_up(function, rows)) {
                Ok(Some(Value::Null)) => ffi::sqlite3_result_null(context),
                Ok(Some(Value::Integer(integer))) => call.set_integer(*integer),
                Ok(Some(Value::Real(real))) => ffi::sqlite3_result_double(context, *real),
                Ok(Some(Value::Text(text))) => call.set_text(text.as_bytes()),
                Ok(Some(Value::RawText(bytes))) => call.set_text(bytes),
                Ok(Some(Value::Blob(blob))) => call.set_blob(blob),
                Ok(None) => ffi::sqlite3_result_pointer(context, context.cast(), PLACEHOLDER.as_ptr(), None),
                Err((message, code)) => self.fail(&call, &message, code),
            }
        }
    }

    fn look_up(&mut self, function: usize, rows: Vec<Row>) -> Result<Option<&Value>, (String, i32)> {
        let size = rows.iter().map(|row| row_size(row)).sum::<usize>() + size_of::<Call>();
        limits::count_call();
        // SQLite also finalizes unfinished aggregates after an error.
        if !limits::spend(4 * size as u64) || self.run.error.is_some() {
            return Err(("the function calls exceed the step limit".to_owned(), ffi::SQLITE_TOOBIG));
        }
        let mut id = CallId::first(function, &rows);
        if !self.declared[function].deterministic {
            let count = self.run.repeats.entry(id).or_default();
            id = id.after(*count);
            *count += 1;
        }
        let guesses = self.probe == Some(Placeholder::Latest);
        if self.results.contains_key(&id) {
            self.run.used.insert(id);
            self.run.latest.insert(function, id);
        } else {
            let calls_max = (GROWTH * self.run.used.len()).max(if guesses { 0 } else { CALLS_MIN });
            if !self.is_round || self.missing.len() >= calls_max || self.missing_bytes > ROUND_BYTES_MAX {
                return Err((incomplete().detail, ffi::SQLITE_ERROR));
            }
            if self.missing_ids.insert(id) {
                self.missing.push(Call { id, function, rows });
                self.missing_bytes += size;
                self.run.last_call_tick = self.run.ticks;
            }
            let Some(latest) = self.run.latest.get(&function).filter(|_| guesses) else { return Ok(None) };
            id = *latest;
        }
        match &self.results[&id] {
            CallOutcome::Value(value) => Ok(Some(&value.0)),
            CallOutcome::Error { message, code } => Err((message.clone(), *code)),
        }
    }

    /// Whether a call's arguments may be copied, next to those that aggregates hold. Fails the call otherwise. SQLite shares a value
    /// between arguments, so its own limits do not bound them.
    fn admit(&mut self, call: &FunctionCall<'_>) -> bool {
        let count = call.arguments.len();
        let bytes: u64 = (0..count).map(|index| call.length(index) + size_of::<CallValue>() as u64).sum();
        let fits = self.run.group_bytes as u64 + bytes <= limits::result_bytes_max();
        if !fits {
            self.fail(call, "the arguments of the client's functions are too large", ffi::SQLITE_TOOBIG);
        }
        fits
    }

    /// Raises a plain `SQLITE_ERROR`, because other codes could pass for a local failure. See [`with_error_code`].
    fn fail(&mut self, call: &FunctionCall<'_>, message: &str, code: i32) {
        let message = message[..message.floor_char_boundary(4096)].replace('\0', " ");
        call.fail(&message);
        self.run.error.get_or_insert((message, code));
    }
}

fn with_current<T>(work: impl FnOnce(&mut Calls) -> T) -> Option<T> {
    context::get(|context| context.calls.map(|calls| work(&mut calls.borrow_mut())))
}

/// A guard that keeps the current functions declared. Statements prepared under it must not outlive it or be cached.
pub struct Declared<'c>(&'c Connection);

impl Drop for Declared<'_> {
    fn drop(&mut self) {
        // SAFETY: the connection is open, and no statement refers to the functions.
        unsafe { d3b_forget_functions(self.0.handle()) };
    }
}

/// Declares the current context's functions, if there are any.
///
/// # Errors
///
/// Fails if SQLite is out of memory.
pub fn declare(connection: &Connection) -> rusqlite::Result<Option<Declared<'_>>> {
    let declared = with_current(|calls| {
        let guard = Declared(connection);
        // SAFETY: the connection is open, SQLite copies the names, and the user data is only an index.
        let has_memory = unsafe {
            let db = connection.handle();
            if calls.probe.is_some() {
                d3b_ignore_constraints(db);
            }
            (!calls.case_sensitive_like || (2..=3).all(|arity| !d3b_declare_case_sensitive_like(db, arity).is_null()))
                && calls.declared.iter().enumerate().all(|(index, it)| {
                    let name = CString::new(it.name.as_str()).unwrap_or_default();
                    !d3b_declare_function(
                        db,
                        name.as_ptr(),
                        it.arity.clamp(-1, 1000),
                        it.deterministic.into(),
                        std::ptr::without_provenance_mut(index),
                        if it.aggregate { step as RowCallback } else { scalar },
                        it.aggregate.then_some(finalize as ResultCallback),
                        it.aggregate.then_some(value as ResultCallback),
                        it.aggregate.then_some(inverse as RowCallback),
                    )
                    .is_null()
                })
        };
        if has_memory { Ok(guard) } else { Err(sqlite_failure(ffi::SQLITE_NOMEM, None)) }
    });
    declared.transpose()
}

/// The outcome of an incomplete run. It has no SQLite code, so the statement is rolled back.
#[must_use]
pub fn incomplete() -> Rejection {
    Rejection::new(Code::SqlError, "the statement needs results of the client's functions")
        .with_reason(Reason::MissingResults)
}

/// Checks that the run that ended with `error` had all the results it needed.
///
/// # Errors
///
/// Returns [`incomplete`] otherwise.
pub fn check_complete(error: Option<&Rejection>) -> Result<(), Rejection> {
    let is_complete = with_current(|calls| {
        calls.run.has_violation = error.is_some_and(|error| error.code == Code::Constraint);
        calls.is_complete()
    });
    if is_complete == Some(false) { Err(incomplete()) } else { Ok(()) }
}

/// If a function raised this error, restores its result code.
#[must_use]
pub fn with_error_code(rejection: Rejection) -> Rejection {
    match with_current(|calls| calls.run.error.clone()).flatten() {
        Some((message, code)) if message == rejection.detail && (1..=ffi::SQLITE_NOTADB).contains(&(code & 0xff)) => {
            Rejection { sqlite_code: Some(code), ..rejection }
        }
        _ => rejection,
    }
}

/// Called by the progress handler. Ends an incomplete run that finds no more calls: a placeholder may have made it endless.
pub(crate) fn has_stalled() -> bool {
    let has_stalled = with_current(|calls| {
        calls.run.ticks += 1;
        !calls.is_complete() && calls.run.ticks > STALL_MIN + 2 * calls.run.last_call_tick
    });
    has_stalled == Some(true)
}

/// Copies a call's arguments. Returns `None` if one is a placeholder.
fn read_row(call: &FunctionCall<'_>) -> Option<Row> {
    // SAFETY: arguments are valid during the call.
    let is_placeholder = |value| !unsafe { ffi::sqlite3_value_pointer(value, PLACEHOLDER.as_ptr()) }.is_null();
    let read = |index| match call.kind(index) {
        ffi::SQLITE_INTEGER => Some(Value::Integer(call.integer(index))),
        ffi::SQLITE_FLOAT => Some(Value::Real(call.real(index))),
        ffi::SQLITE_TEXT => Some(Value::text(call.text(index).unwrap_or_default().to_vec())),
        ffi::SQLITE_BLOB => Some(Value::Blob(call.blob(index).to_vec())),
        _ => (!is_placeholder(call.arguments[index])).then_some(Value::Null),
    };
    (0..call.arguments.len()).map(|index| read(index).map(CallValue)).collect()
}

unsafe extern "C" fn scalar(context: Context, count: c_int, values: Values) {
    // SAFETY: SQLite calls this for a declared function.
    with_current(|calls| unsafe {
        let call = FunctionCall::new(context, count, values);
        if calls.admit(&call) {
            calls.call(context, read_row(&call).map(|row| vec![row]));
        }
    });
}

fn held_size(row: &Option<Row>) -> usize {
    row_size(row.as_deref().unwrap_or_default())
}

unsafe extern "C" fn step(context: Context, count: c_int, values: Values) {
    // SAFETY: SQLite calls this for a declared aggregate.
    with_current(|calls| unsafe {
        let group = ffi::sqlite3_aggregate_context(context, 1).addr();
        let call = FunctionCall::new(context, count, values);
        if group == 0 {
            ffi::sqlite3_result_error_nomem(context);
        } else if calls.admit(&call) {
            let row = read_row(&call);
            let size = held_size(&row);
            limits::spend(size as u64);
            calls.run.group_bytes += size;
            calls.run.groups.entry(group).or_default().push_back(row);
        }
    });
}

unsafe extern "C" fn inverse(context: Context, _count: c_int, _values: Values) {
    // SAFETY: SQLite calls this for a declared aggregate, to remove its oldest row.
    let group = unsafe { ffi::sqlite3_aggregate_context(context, 0) }.addr();
    with_current(|calls| {
        let row = calls.run.groups.get_mut(&group).and_then(VecDeque::pop_front);
        calls.run.group_bytes -= row.as_ref().map_or(0, held_size);
    });
}

unsafe extern "C" fn value(context: Context) {
    // SAFETY: SQLite calls this for a declared aggregate.
    with_current(|calls| unsafe {
        let group = ffi::sqlite3_aggregate_context(context, 0).addr();
        let rows = calls.run.groups.get(&group).into_iter().flatten().cloned().collect();
        calls.call(context, rows);
    });
}

unsafe extern "C" fn finalize(context: Context) {
    // SAFETY: SQLite calls this for a declared aggregate.
    with_current(|calls| unsafe {
        let group = ffi::sqlite3_aggregate_context(context, 0).addr();
        let rows = calls.run.groups.remove(&group).unwrap_or_default();
        calls.run.group_bytes -= rows.iter().map(held_size).sum::<usize>();
        calls.call(context, rows.into_iter().collect());
    });
}
