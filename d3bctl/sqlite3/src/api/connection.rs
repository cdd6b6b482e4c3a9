//! Connection state, settings and callbacks.

use std::ffi::{c_int, c_uint, c_void};
use std::ptr::null_mut;
use std::sync::atomic::Ordering;

use d3b::functions::Declaration;
use libsqlite3_sys as ffi;

use super::handles::{Db, LegacyTracer, Linked, Locked, Profiler, Text, Tracer, Tracing, export, lookup, utf16};
use super::statement::running_state;
use crate::connection::{BusyHandler, ProgressHandler};
use crate::error::Error;
use crate::local::prepared::string;
use crate::local::schema::Authorizer;

/// A callback or its context, which the library only passes on.
type Opaque = *mut c_void;

export! {
    fn sqlite3_changes(handle: Db) -> c_int = |db, _| db.stream.changes().0 as c_int;
    fn sqlite3_changes64(handle: Db) -> i64 = |db, _| db.stream.changes().0;
    fn sqlite3_total_changes(handle: Db) -> c_int = |db, _| db.stream.changes().1 as c_int;
    fn sqlite3_total_changes64(handle: Db) -> i64 = |db, _| db.stream.changes().1;
    fn sqlite3_last_insert_rowid(handle: Db) -> i64 = |db, _| {
        db.linked().rowid_override.get().map_or_else(|| db.stream.last_insert_rowid(), |(set, _)| set)
    };
    fn sqlite3_set_last_insert_rowid(handle: Db, rowid: i64) -> () = |db, _| {
        db.linked().rowid_override.set(Some((rowid, db.stream.last_insert_rowid())));
    };
    fn sqlite3_get_autocommit(handle: Db) -> c_int = |db, _| {
        (db.stream.is_autocommit() && !db.stream.has_unsettled_commit()).into()
    };
    fn sqlite3_txn_state(handle: Db, schema: Text) -> c_int = |db, real| {
        if is_main(schema) { transaction_state(&db) } else { real() }
    };
    fn sqlite3_db_filename(handle: Db, schema: Text) -> Text = |db, real| {
        if is_main(schema) { db.linked().filename.0 } else { real() }
    };
    fn sqlite3_db_readonly(handle: Db, schema: Text) -> c_int = |db, real| {
        if is_main(schema) { db.options.is_readonly.into() } else { real() }
    };
    fn sqlite3_table_column_metadata(
        handle: Db, schema: Text, table: Text, column: Text, decltype: Opaque, collation: Opaque, not_null: Opaque,
        primary_key: Opaque, autoincrement: Opaque
    ) -> c_int = |db, real| db.refresh_schema().map_or_else(|error| db.report(Err(error)), |()| db.adopt(real()));

    // Another thread calls these while a statement holds the mutex.
    fn sqlite3_interrupt(handle: Db) -> () = |real| match lookup::<_, Linked>(handle) {
        Some(linked) => linked.0.connection.is_interrupted.store(true, Ordering::Relaxed),
        None => real(),
    };
    fn sqlite3_is_interrupted(handle: Db) -> c_int = |real| match lookup::<_, Linked>(handle) {
        Some(linked) => linked.0.connection.is_interrupted.load(Ordering::Relaxed).into(),
        None => real(),
    };

    fn sqlite3_busy_timeout(handle: Db, milliseconds: c_int) -> c_int = |db, _| {
        db.busy_handler.set(None);
        db.stream.configure("busy_timeout", milliseconds.max(0));
        ffi::SQLITE_OK
    };
    // The handler does the waiting. Ruby's lets other threads run, one of which may hold the lock.
    fn sqlite3_busy_handler(handle: Db, handler: Option<BusyHandler>, context: Opaque) -> c_int = |db, _| {
        db.busy_handler.set(handler.map(|handler| (handler, context)));
        db.stream.configure("busy_timeout", 0);
        ffi::SQLITE_OK
    };
    fn sqlite3_progress_handler(handle: Db, steps: c_int, handler: Option<ProgressHandler>, context: Opaque) -> () = |db, _| {
        db.progress_handler.set(handler.filter(|_| steps > 0).map(|handler| (handler, context)));
    };
    fn sqlite3_set_authorizer(handle: Db, callback: Option<Authorizer>, context: Opaque) -> c_int = |db, _| {
        db.schema.set_authorizer(callback, context)
    };

    fn sqlite3_trace_v2(handle: Db, mask: c_uint, callback: Option<Tracer>, context: Opaque) -> c_int = |db, _| {
        let events = callback.map(|callback| (mask, callback, context));
        db.linked().tracing.update(|tracing| Tracing { events, legacy: None, ..tracing });
        ffi::SQLITE_OK
    };
    fn sqlite3_trace(handle: Db, callback: Option<LegacyTracer>, context: Opaque) -> Opaque = |db, _| {
        let old = db.linked().tracing.get();
        db.linked().tracing.set(Tracing { events: None, legacy: callback.map(|callback| (callback, context)), ..old });
        old.legacy.map_or(null_mut(), |(_, context)| context)
    };
    fn sqlite3_profile(handle: Db, callback: Option<Profiler>, context: Opaque) -> Opaque = |db, _| {
        let old = db.linked().tracing.get();
        // SQLite 3.40 also removes the callback of `sqlite3_trace` here.
        db.linked().tracing.set(Tracing { profile: callback.map(|callback| (callback, context)), legacy: None, ..old });
        old.profile.map_or(null_mut(), |(_, context)| context)
    };

    fn sqlite3_create_function(
        handle: Db, name: Text, arity: c_int, flags: c_int, context: Opaque, scalar: Opaque, step: Opaque, finish: Opaque
    ) -> c_int = |db, real| declare(&db, real(), string(name), arity, flags, scalar, step);
    fn sqlite3_create_function16(
        handle: Db, name: Opaque, arity: c_int, flags: c_int, context: Opaque, scalar: Opaque, step: Opaque, finish: Opaque
    ) -> c_int = |db, real| declare(&db, real(), utf16(name, -1), arity, flags, scalar, step);
    fn sqlite3_create_function_v2(
        handle: Db, name: Text, arity: c_int, flags: c_int, context: Opaque, scalar: Opaque, step: Opaque, finish: Opaque,
        destroy: Opaque
    ) -> c_int = |db, real| declare(&db, real(), string(name), arity, flags, scalar, step);
    fn sqlite3_create_window_function(
        handle: Db, name: Text, arity: c_int, flags: c_int, context: Opaque, step: Opaque, finish: Opaque, value: Opaque,
        inverse: Opaque, destroy: Opaque
    ) -> c_int = |db, real| declare(&db, real(), string(name), arity, flags, null_mut(), step);

    // This function is variadic. On both supported architectures, such arguments are passed like fixed ones.
    fn sqlite3_db_config(handle: Db, option: c_int, first: usize, second: usize, third: usize) -> c_int = |db, real| {
        match (option, first as c_int) {
            // SQLite would apply this at once, but the PRAGMA has no effect there.
            (ffi::SQLITE_DBCONFIG_ENABLE_FKEY, 0..) if !db.stream.is_autocommit() => {
                return db.report(Err(Error::unsupported("setting SQLITE_DBCONFIG_ENABLE_FKEY inside a transaction")));
            }
            (ffi::SQLITE_DBCONFIG_ENABLE_FKEY, value @ 0..) => db.stream.configure("foreign_keys", value.min(1)),
            (ffi::SQLITE_DBCONFIG_LEGACY_ALTER_TABLE, value @ 0..) => db.stream.configure("legacy_alter_table", value.min(1)),
            // These would change how statements run, rather than how they are prepared.
            (ffi::SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
            | (ffi::SQLITE_DBCONFIG_RESET_DATABASE | ffi::SQLITE_DBCONFIG_REVERSE_SCANORDER, 1..)
            | (ffi::SQLITE_DBCONFIG_MAINDBNAME, _) => {
                return db.report(Err(Error::unsupported(&format!("sqlite3_db_config option {option}"))));
            }
            _ => {}
        }
        real()
    };
}

/// # Safety
///
/// `schema` must be NULL or a C string.
pub(super) unsafe fn is_main(schema: Text) -> bool {
    // SAFETY: guaranteed by the caller.
    schema.is_null() || unsafe { string(schema) }.eq_ignore_ascii_case("main")
}

fn transaction_state(db: &Locked) -> c_int {
    let open = match db.stream.is_autocommit() {
        _ if db.stream.has_written() || db.stream.has_unsettled_commit() => ffi::SQLITE_TXN_WRITE,
        true => ffi::SQLITE_TXN_NONE,
        false => db.linked().transaction_state.get(),
    };
    let highest = if db.options.is_readonly { ffi::SQLITE_TXN_READ } else { ffi::SQLITE_TXN_WRITE };
    running_state(db).max(open).min(highest)
}

/// Records a function if `code`, the result of registering it, is `SQLITE_OK`.
fn declare(db: &Locked, code: c_int, name: String, arity: c_int, flags: c_int, scalar: Opaque, step: Opaque) -> c_int {
    if code == ffi::SQLITE_OK {
        let deterministic = flags & ffi::SQLITE_DETERMINISTIC != 0;
        let aggregate = !step.is_null();
        db.declare(Declaration { name, arity, aggregate, deterministic }, aggregate || !scalar.is_null());
    }
    code
}
