//! Preparing, binding and running statements.

use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::ptr::{null, null_mut};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use d3b::Value;
use libsqlite3_sys as ffi;

use super::handles::{
    Db, Handle as _, Locked, LockedStatement, Shared, Stmt, Text, export, lookup, register, unregister, utf16,
    utf16_length,
};
use super::open::release_if_closed;
use crate::error::{Error, Result};
use crate::local::library::{address, real};
use crate::local::prepared::{allocate, read_value};
use crate::statement::{ColumnMetadata, PrepareFlags, Statement, without_terminator};

type Wide = *const c_void;
type Destructor = *const c_void;
type SqlValue = *mut ffi::sqlite3_value;
type RowCallback = unsafe extern "C" fn(*mut c_void, c_int, *mut Text, *mut Text) -> c_int;

/// SQLite's default limit on the length of a value, in bytes.
const VALUE_BYTES_MAX: u64 = 1_000_000_000;

/// Exports the three versions of `sqlite3_prepare` for one encoding, each with its [`PrepareFlags`].
macro_rules! prepares {
    ($text:ty, $prepare:ident: $($name:ident($($parameter:ident)?) = $flags:expr),+) => {
        export! { $(fn $name(handle: Db, sql: $text, length: c_int, $($parameter: c_uint,)? out: *mut Stmt, tail: *mut $text) -> c_int =
            |db, _| $prepare(&db, sql, length, $flags, out, tail);)+ }
    };
}

prepares!(Text, prepare_utf8: sqlite3_prepare() = None, sqlite3_prepare_v2() = Some(0), sqlite3_prepare_v3(flags) = Some(flags));
prepares!(Wide, prepare_utf16: sqlite3_prepare16() = None, sqlite3_prepare16_v2() = Some(0), sqlite3_prepare16_v3(flags) = Some(flags));

export! {
    fn sqlite3_step(handle: Stmt) -> c_int = |it, _| match step(&it) {
        Ok(true) => it.db.report_step(ffi::SQLITE_ROW),
        Ok(false) => it.db.report_step(ffi::SQLITE_DONE),
        // Only `sqlite3_reset` or `sqlite3_finalize` then reports the cause.
        Err(error) if it.flags.is_none() && error.code & 0xff != ffi::SQLITE_BUSY => {
            it.db.report(Err(Error::new(ffi::SQLITE_ERROR, "SQL logic error")))
        }
        Err(error) => it.db.report(Err(error)),
    };
    fn sqlite3_reset(handle: Stmt) -> c_int = |it, _| reset(&it);
    fn sqlite3_finalize(handle: Stmt) -> c_int = |it, _| {
        let code = reset(&it);
        finalize(it);
        code
    };

    fn sqlite3_sql(handle: Stmt) -> Text = |it, _| it.source.original.as_ptr();
    fn sqlite3_expanded_sql(handle: Stmt) -> *mut c_char = |it, _| {
        it.expanded_sql().map_or(null_mut(), |sql| allocate(sql.as_bytes_with_nul()))
    };
    fn sqlite3_stmt_busy(handle: Stmt) -> c_int = |it, _| it.started.get().is_some().into();
    fn sqlite3_stmt_readonly(handle: Stmt) -> c_int = |it, real| {
        it.description.as_ref().map_or_else(real, |description| description.is_readonly.into())
    };
    fn sqlite3_stmt_isexplain(handle: Stmt) -> c_int = |it, real| {
        it.description.as_ref().map_or_else(real, |description| description.is_explain.into())
    };

    fn sqlite3_clear_bindings(handle: Stmt) -> c_int = |it, real| {
        it.clear_bindings();
        real()
    };
    fn sqlite3_bind_null(handle: Stmt, index: c_int) -> c_int = |it, real| bind(&it, index, Ok(Value::Null), real);
    fn sqlite3_bind_int(handle: Stmt, index: c_int, value: c_int) -> c_int = |it, real| {
        bind(&it, index, Ok(Value::Integer(value.into())), real)
    };
    fn sqlite3_bind_int64(handle: Stmt, index: c_int, value: i64) -> c_int = |it, real| {
        bind(&it, index, Ok(Value::Integer(value)), real)
    };
    fn sqlite3_bind_double(handle: Stmt, index: c_int, value: f64) -> c_int = |it, real| {
        bind(&it, index, Ok(if value.is_nan() { Value::Null } else { Value::Real(value) }), real)
    };
    fn sqlite3_bind_text(handle: Stmt, index: c_int, text: Text, length: c_int, free: Destructor) -> c_int = |it, real| {
        bind(&it, index, text_value(&it, text.cast(), length.into(), ffi::SQLITE_UTF8), real)
    };
    fn sqlite3_bind_text16(handle: Stmt, index: c_int, text: Wide, length: c_int, free: Destructor) -> c_int = |it, real| {
        bind(&it, index, text_value(&it, text, length.into(), ffi::SQLITE_UTF16), real)
    };
    fn sqlite3_bind_text64(handle: Stmt, index: c_int, text: Text, length: u64, free: Destructor, encoding: u8) -> c_int =
        |it, real| bind(&it, index, text_value(&it, text.cast(), length as i64, encoding.into()), real);
    fn sqlite3_bind_blob(handle: Stmt, index: c_int, data: *const u8, length: c_int, free: Destructor) -> c_int =
        |it, real| bind(&it, index, blob_value(data, length.max(0) as u64), real);
    fn sqlite3_bind_blob64(handle: Stmt, index: c_int, data: *const u8, length: u64, free: Destructor) -> c_int =
        |it, real| bind(&it, index, blob_value(data, length), real);
    fn sqlite3_bind_zeroblob(handle: Stmt, index: c_int, length: c_int) -> c_int = |it, real| {
        bind(&it, index, checked(length.max(0) as u64).map(|length| Value::Blob(vec![0; length])), real)
    };
    fn sqlite3_bind_zeroblob64(handle: Stmt, index: c_int, length: u64) -> c_int = |it, real| {
        bind(&it, index, checked(length).map(|length| Value::Blob(vec![0; length])), real)
    };
    fn sqlite3_bind_value(handle: Stmt, index: c_int, value: SqlValue) -> c_int = |it, real| {
        bind(&it, index, Ok(read_value(value)), real)
    };
    fn sqlite3_bind_pointer(handle: Stmt, index: c_int, pointer: Wide, kind: Text, free: Destructor) -> c_int =
        |it, real| bind(&it, index, Err(Error::unsupported("sqlite3_bind_pointer")), real);

    fn sqlite3_column_count(handle: Stmt) -> c_int = |it, real| {
        it.read_override(&it.db, |columns| columns.len() as c_int).unwrap_or_else(real)
    };
    fn sqlite3_column_value(handle: Stmt, column: c_int) -> SqlValue = |it, real| it.value(column).unwrap_or_else(real);
    fn sqlite3_data_count(handle: Stmt) -> c_int = |it, _| it.row_length().unwrap_or(0) as c_int;

    fn sqlite3_exec(handle: Db, sql: Text, callback: Option<RowCallback>, context: *mut c_void, message: *mut *mut c_char) -> c_int =
    |db, _| {
        let outcome = exec(&db, sql, |mut values, mut names| match callback {
            Some(callback) if callback(context, values.len() as c_int, terminated(&mut values), terminated(&mut names)) != 0 => {
                Err(Error::new(ffi::SQLITE_ABORT, "query aborted"))
            }
            _ => Ok(()),
        });
        report_with_message(&db, outcome, message)
    };
    fn sqlite3_get_table(
        handle: Db, sql: Text, out: *mut *mut Text, rows: *mut c_int, columns: *mut c_int, message: *mut *mut c_char
    ) -> c_int = |db, _| {
        let mut table = Table::default();
        let outcome = exec(&db, sql, |values, names| table.push(&values, &names));
        let count = (table.cells.len() / table.columns.max(1)).saturating_sub(1);
        store(rows, count as c_int);
        store(columns, table.columns as c_int);
        store(out, null_mut());
        if outcome.is_ok() {
            let cells = terminated(&mut table.cells);
            register(cells, Arc::new(Shared(table)));
            store(out, cells);
        }
        report_with_message(&db, outcome, message)
    };
    fn sqlite3_free_table(cells: *mut Text) -> () = |real| {
        if lookup::<_, Table>(cells).is_some() { unregister(cells) } else { real() }
    };
}

/// Exports `sqlite3_column_*` accessors. Without a current row, the real function reports the error.
macro_rules! accessors {
    ($($name:ident -> $result:ty = |$value:ident| $read:expr;)+) => {
        export! { $(fn $name(handle: Stmt, column: c_int) -> $result = |it, real| it.value(column).map_or_else(real, |$value| $read);)+ }
    };
}

accessors! {
    sqlite3_column_type -> c_int = |value| real!(sqlite3_value_type(value));
    sqlite3_column_int -> c_int = |value| real!(sqlite3_value_int(value));
    sqlite3_column_int64 -> i64 = |value| real!(sqlite3_value_int64(value));
    sqlite3_column_double -> f64 = |value| real!(sqlite3_value_double(value));
    sqlite3_column_text -> *const u8 = |value| real!(sqlite3_value_text(value));
    sqlite3_column_text16 -> Wide = |value| value_text16(value);
    sqlite3_column_blob -> Wide = |value| real!(sqlite3_value_blob(value));
    sqlite3_column_bytes -> c_int = |value| real!(sqlite3_value_bytes(value));
    sqlite3_column_bytes16 -> c_int = |value| call_on_value(address!(sqlite3_value_bytes16), value);
}

/// Exports the UTF-8 and UTF-16 functions for each part of a column's metadata.
macro_rules! metadata {
    ($($part:ident: $name:ident $name16:ident;)+) => {
        export! { $(
            fn $name(handle: Stmt, column: c_int) -> Text = |it, real| {
                metadata(&it, column, |column| real!(sqlite3_value_text(column.$part.handle())).cast()).unwrap_or_else(real)
            };
            fn $name16(handle: Stmt, column: c_int) -> Wide = |it, real| {
                metadata(&it, column, |column| value_text16(column.$part.handle())).unwrap_or_else(real)
            };
        )+ }
    };
}

metadata! {
    name: sqlite3_column_name sqlite3_column_name16;
    decltype: sqlite3_column_decltype sqlite3_column_decltype16;
    database: sqlite3_column_database_name sqlite3_column_database_name16;
    table: sqlite3_column_table_name sqlite3_column_table_name16;
    origin: sqlite3_column_origin_name sqlite3_column_origin_name16;
}

/// Calls one of the UTF-16 accessors, for which `libsqlite3_sys` has no declarations.
///
/// # Safety
///
/// `function` must take a value and return `R`, and `value` must be valid.
unsafe fn call_on_value<R>(function: *mut c_void, value: SqlValue) -> R {
    // SAFETY: guaranteed by the caller.
    unsafe { std::mem::transmute::<*mut c_void, unsafe extern "C" fn(SqlValue) -> R>(function)(value) }
}

/// # Safety
///
/// `value` must be valid.
unsafe fn value_text16(value: SqlValue) -> Wide {
    // SAFETY: that function returns a pointer, and the caller guarantees the value.
    unsafe { call_on_value(address!(sqlite3_value_text16), value) }
}

fn metadata<T>(it: &LockedStatement, column: c_int, read: impl Fn(&ColumnMetadata) -> *const T) -> Option<*const T> {
    it.read_override(&it.db, |columns| {
        usize::try_from(column).ok().and_then(|column| columns.get(column)).map_or(null(), read)
    })
}

/// Writes to an optional output parameter.
///
/// # Safety
///
/// `out` must be NULL or valid for writes.
pub(super) unsafe fn store<T>(out: *mut T, value: T) {
    if !out.is_null() {
        // SAFETY: it is not NULL, so the caller guarantees that it is valid.
        unsafe { out.write(value) };
    }
}

/// Prepares the first statement in `text`. Returns its handle, which is NULL if it is empty, and its length in bytes.
pub(super) fn prepare(db: &Locked, text: &[u8], flags: PrepareFlags) -> Result<(Stmt, usize)> {
    let (statement, length) = Statement::prepare(db, text, flags)?;
    let Some(statement) = statement else { return Ok((null_mut(), length)) };
    let handle = statement.handle;
    db.linked().statements.borrow_mut().insert(handle, Rc::new(statement));
    Ok((handle, length))
}

/// Sets the outputs of a `sqlite3_prepare` function, and returns its result code and the number of bytes that it has used.
///
/// # Safety
///
/// `out` must be NULL or valid for writes.
unsafe fn prepare_into(db: &Locked, text: &[u8], flags: PrepareFlags, out: *mut Stmt) -> (c_int, usize) {
    let (handle, used, outcome) = match prepare(db, text, flags) {
        Ok((handle, used)) => (handle, used, Ok(())),
        Err(error) => (null_mut(), without_terminator(text).len(), Err(error)),
    };
    // SAFETY: guaranteed by the caller.
    unsafe { store(out, handle) };
    (db.report(outcome), used)
}

/// # Safety
///
/// Same as `sqlite3_prepare_v3`.
unsafe fn prepare_utf8(
    db: &Locked,
    sql: Text,
    length: c_int,
    flags: PrepareFlags,
    out: *mut Stmt,
    tail: *mut Text,
) -> c_int {
    if sql.is_null() {
        return db.report(Err(Error::new(ffi::SQLITE_MISUSE, "bad parameter or other API misuse")));
    }
    // SAFETY: `sql` is readable up to its terminator or for `length` bytes, and `used` is within that. The outputs are NULL
    // or writable.
    unsafe {
        let bytes_max = usize::try_from(length).unwrap_or(c_int::MAX as usize);
        let length = bytes_max.min(libc::strnlen(sql, bytes_max) + 1);
        let (code, used) = prepare_into(db, std::slice::from_raw_parts(sql.cast(), length), flags, out);
        store(tail, sql.add(used));
        code
    }
}

/// # Safety
///
/// Same as `sqlite3_prepare16_v3`.
unsafe fn prepare_utf16(
    db: &Locked,
    sql: Wide,
    length: c_int,
    flags: PrepareFlags,
    out: *mut Stmt,
    tail: *mut Wide,
) -> c_int {
    // SAFETY: `sql` is readable up to its terminator or for `length` bytes, whichever comes first. The conversion keeps the
    // number of code units, so the tail is within that. The outputs are NULL or writable.
    unsafe {
        let bytes_max = if sql.is_null() { 0 } else { usize::try_from(length).unwrap_or(c_int::MAX as usize) };
        let text = utf16(sql, utf16_length(sql, bytes_max) as i64) + "\0";
        let (code, used) = prepare_into(db, text.as_bytes(), flags, out);
        store(tail, sql.byte_add(2 * text[..used].encode_utf16().count()));
        code
    }
}

fn step(it: &LockedStatement) -> Result<bool> {
    let linked = it.db.linked();
    let is_first = it.started.get().is_none();
    if is_first {
        // As in SQLite, an interrupt lasts until no statement is running.
        if it.db.is_interrupted.load(Ordering::Relaxed)
            && linked.statements.borrow().values().all(|other| other.started.get().is_none())
        {
            it.db.is_interrupted.store(false, Ordering::Relaxed);
        }
        it.started.set(Some(Instant::now()));
        let sql = it.source.original.as_ptr();
        linked.tracing.get().emit(ffi::SQLITE_TRACE_STMT, it.handle.cast(), sql.cast_mut().cast());
        if let Some((callback, context)) = linked.tracing.get().legacy {
            // SAFETY: the program registered this callback with this context, and the C string outlives the call.
            unsafe { callback(context, it.expanded_sql().as_ref().unwrap_or(&it.source.original).as_ptr()) };
        }
    }
    let was_autocommit = it.db.stream.is_autocommit();
    let stepped = it.step(&it.db);
    if is_first {
        follow_start(it, was_autocommit, stepped.is_ok());
    }
    match stepped {
        Ok(true) => linked.tracing.get().emit(ffi::SQLITE_TRACE_ROW, it.handle.cast(), null_mut()),
        _ => finish(it),
    }
    stepped
}

/// Updates what the connection reports, after the first step of a statement.
fn follow_start(it: &LockedStatement, was_autocommit: bool, has_succeeded: bool) {
    let linked = it.db.linked();
    linked.rowid_override.update(|set| set.filter(|(_, replaced)| *replaced == it.db.stream.last_insert_rowid()));
    if it.db.stream.is_autocommit() {
        return;
    }
    // A new transaction includes the statements that are running.
    let before = if was_autocommit { running_state(&it.db) } else { linked.transaction_state.get() };
    // A write that has failed may not have got the lock. The stream knows.
    let highest = if has_succeeded { ffi::SQLITE_TXN_WRITE } else { ffi::SQLITE_TXN_READ };
    linked.transaction_state.set(before.max(it.transaction_state().min(highest)));
}

/// Returns the highest `SQLITE_TXN_*` state that a running statement needs.
pub(super) fn running_state(db: &Locked) -> c_int {
    let statements = db.linked().statements.borrow();
    let running = statements.values().filter(|it| it.started.get().is_some());
    running.map(|it| it.transaction_state()).fold(ffi::SQLITE_TXN_NONE, c_int::max)
}

/// Ends a statement's execution, if it has started.
fn finish(it: &LockedStatement) {
    let Some(started) = it.started.take() else { return };
    let mut nanoseconds = started.elapsed().as_nanos() as u64;
    if let Some((callback, context)) = it.db.linked().tracing.get().profile {
        // SAFETY: the program registered this callback with this context, and `it` keeps the C string alive.
        unsafe { callback(context, it.source.original.as_ptr(), nanoseconds) };
    }
    it.db.linked().tracing.get().emit(ffi::SQLITE_TRACE_PROFILE, it.handle.cast(), (&raw mut nanoseconds).cast());
}

/// Resets a statement. The connection keeps its error unless the statement has run.
fn reset(it: &LockedStatement) -> c_int {
    finish(it);
    it.reset().map_or(ffi::SQLITE_OK, |outcome| it.db.report(outcome))
}

/// Frees a statement, and its connection if that was closed and waits for it.
pub(super) fn finalize(it: LockedStatement) {
    let LockedStatement { statement, db } = it;
    let handle = statement.handle;
    drop(statement);
    db.linked().statements.borrow_mut().remove(&handle);
    let _state = release_if_closed(db);
    // SAFETY: the handle was live, and has just left the connection's statements, so it is finalized only once.
    unsafe { real!(sqlite3_finalize(handle)) };
}

/// Binds a value. The real function checks the index and takes ownership of the program's memory.
fn bind(it: &LockedStatement, index: c_int, value: Result<Value>, real: impl FnOnce() -> c_int) -> c_int {
    let code = it.db.adopt(real());
    if code != ffi::SQLITE_OK {
        return code;
    }
    // Many programs ignore the result, so the statement fails too.
    it.bind(index, value).map_or_else(|error| it.db.report(Err(error)), |()| code)
}

fn checked(length: u64) -> Result<usize> {
    if length > VALUE_BYTES_MAX {
        return Err(Error::new(ffi::SQLITE_TOOBIG, "string or blob too big"));
    }
    Ok(length as usize)
}

/// # Safety
///
/// `data` must be NULL or readable for `length` bytes.
unsafe fn blob_value(data: *const u8, length: u64) -> Result<Value> {
    if data.is_null() {
        return Ok(Value::Null);
    }
    // SAFETY: guaranteed by the caller. The checked length is below `isize::MAX`.
    Ok(Value::Blob(unsafe { std::slice::from_raw_parts(data, checked(length)?) }.to_vec()))
}

/// Copies text. It is terminated if `length`, in bytes, is negative.
///
/// # Safety
///
/// `text` must be NULL, or readable up to its terminator or for `length` bytes.
unsafe fn text_value(it: &LockedStatement, text: Wide, length: i64, encoding: c_int) -> Result<Value> {
    if text.is_null() {
        return Ok(Value::Null);
    }
    let is_wide = matches!(encoding, ffi::SQLITE_UTF16 | ffi::SQLITE_UTF16LE | ffi::SQLITE_UTF16BE);
    // SAFETY: `text` is not NULL, and the caller guarantees the length or the terminator.
    let bytes = unsafe {
        let length = match length {
            0.. => checked(length as u64)?,
            _ if is_wide => utf16_length(text, usize::MAX),
            _ => libc::strlen(text.cast()),
        };
        std::slice::from_raw_parts(text.cast::<u8>(), length)
    };
    if is_wide { it.db.values.convert(bytes, encoding) } else { Ok(Value::text(bytes.to_vec())) }
}

/// Runs each statement in `sql`, and passes each row's values and column names to `row`.
///
/// # Safety
///
/// `sql` must be NULL or a C string.
unsafe fn exec(db: &Locked, sql: Text, mut row: impl FnMut(Vec<Text>, Vec<Text>) -> Result<()>) -> Result<()> {
    // SAFETY: guaranteed by the caller.
    let mut rest = if sql.is_null() { &[] } else { unsafe { CStr::from_ptr(sql) }.to_bytes_with_nul() };
    while !without_terminator(rest).is_empty() {
        let (handle, used) = prepare(db, rest, Some(0))?;
        rest = rest[used..].trim_ascii_start();
        let Some(it) = handle.state() else { continue };
        let mut run = || {
            while step(&it)? {
                let columns = || 0..it.row_length().unwrap_or(0) as c_int;
                // SAFETY: the statement is only finalized below, and the column is in its current row.
                let values = columns().map(|column| unsafe { sqlite3_column_text(handle, column) }.cast()).collect();
                // SAFETY: as above.
                row(values, columns().map(|column| unsafe { sqlite3_column_name(handle, column) }).collect())?;
            }
            Ok(())
        };
        let outcome: Result<()> = run();
        finalize(it);
        outcome?;
    }
    Ok(())
}

/// Appends the NULL that ends an array of strings.
fn terminated(strings: &mut Vec<Text>) -> *mut Text {
    strings.push(null());
    strings.as_mut_ptr()
}

/// # Safety
///
/// `message` must be NULL or valid for writes.
pub(super) unsafe fn report_with_message(db: &Locked, outcome: Result<()>, message: *mut *mut c_char) -> c_int {
    if !message.is_null() {
        let copy =
            outcome.as_ref().err().map_or(null_mut(), |error| allocate(format!("{}\0", error.message).as_bytes()));
        // SAFETY: guaranteed by the caller.
        unsafe { store(message, copy) };
    }
    db.report(outcome)
}

/// The result of `sqlite3_get_table`.
#[derive(Default)]
struct Table {
    columns: usize,
    /// The column names, and then the rows. They point into `strings`.
    cells: Vec<Text>,
    strings: Vec<std::ffi::CString>,
}

impl Table {
    /// # Safety
    ///
    /// Each value and name must be NULL or a C string.
    unsafe fn push(&mut self, values: &[Text], names: &[Text]) -> Result<()> {
        let header = if self.cells.is_empty() { names } else { &[] };
        if header.is_empty() && values.len() != self.columns {
            let message = "sqlite3_get_table() called with two or more incompatible queries";
            return Err(Error::new(ffi::SQLITE_ERROR, message));
        }
        self.columns = values.len();
        for cell in header.iter().chain(values) {
            // SAFETY: guaranteed by the caller.
            let copy = (!cell.is_null()).then(|| unsafe { CStr::from_ptr(*cell) }.to_owned());
            self.cells.push(copy.as_ref().map_or(null(), |copy| copy.as_ptr()));
            self.strings.extend(copy);
        }
        Ok(())
    }
}
