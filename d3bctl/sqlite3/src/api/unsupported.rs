//! Functions that cannot work on a linked connection. None of them may quietly act on the schema copy.

use std::ffi::{c_char, c_int, c_void};
use std::ptr::null_mut;

use libsqlite3_sys as ffi;

use super::handles::{Db, Handle as _, Locked, Stmt, Text, export, utf16};
use super::statement::report_with_message;
use crate::error::Error;
use crate::local::library::real;
use crate::local::prepared::string;

/// An integer or pointer argument that the library only passes on.
type Word = usize;

fn refuse(db: &Locked, feature: &str) -> c_int {
    db.report(Err(Error::unsupported(feature)))
}

/// Exports functions that always fail on a linked handle. The closure finds the connection in its state.
macro_rules! refused {
    (|$state:ident| $db:expr; $($name:ident($handle:ty $(, $argument:ident)*);)+) => {
        export! { $(fn $name(handle: $handle $(, $argument: Word)*) -> c_int = |$state, _| refuse(&$db, stringify!($name));)+ }
    };
}

refused! {
    |db| db;
    sqlite3_db_status(Db, option, current, highest, reset);
    sqlite3_db_status64(Db, option, current, highest, reset);
    sqlite3_drop_modules(Db, keep);
    sqlite3_snapshot_get(Db, schema, out);
    sqlite3_snapshot_open(Db, schema, snapshot);
    sqlite3_snapshot_recover(Db, schema);
    sqlite3session_create(Db, schema, out);
    sqlite3changeset_apply(Db, length, changeset, filter, conflict, context);
    sqlite3changeset_apply_v2(Db, length, changeset, filter, conflict, context, rebase, rebase_length, flags);
    sqlite3changeset_apply_v3(Db, length, changeset, filter, conflict, context, rebase, rebase_length, flags);
    sqlite3changeset_apply_strm(Db, input, input_context, filter, conflict, context);
    sqlite3changeset_apply_v2_strm(Db, input, input_context, filter, conflict, context, rebase, rebase_length, flags);
    sqlite3changeset_apply_v3_strm(Db, input, input_context, filter, conflict, context, rebase, rebase_length, flags);
}

refused! {
    |it| it.db;
    sqlite3_carray_bind(Stmt, index, data, count, flags, free);
    sqlite3_carray_bind_v2(Stmt, index, data, count, flags, free, context);
    sqlite3_stmt_explain(Stmt, mode);
    sqlite3_stmt_scanstatus(Stmt, index, option, out);
    sqlite3_stmt_scanstatus_v2(Stmt, index, option, flags, out);
}

/// Exports functions that install a hook. They cannot return an error, so writes fail until the hook is removed.
macro_rules! hooks {
    ($($name:ident)+) => {
        export! { $(fn $name(handle: Db, callback: *const c_void, context: Word) -> *mut c_void = |db, _| {
            let mut hooks = db.hooks.borrow_mut();
            if callback.is_null() { hooks.remove(stringify!($name)) } else { hooks.insert(stringify!($name)) };
            null_mut()
        };)+ }
    };
}

hooks!(sqlite3_commit_hook sqlite3_rollback_hook sqlite3_update_hook sqlite3_preupdate_hook);

export! {
    fn sqlite3_load_extension(handle: Db, file: Text, entry: Text, message: *mut *mut c_char) -> c_int = |db, _| {
        report_with_message(&db, Err(Error::unsupported("sqlite3_load_extension")), message)
    };
    fn sqlite3_deserialize(handle: Db, schema: Text, data: *mut c_void, length: i64, capacity: i64, flags: u32) -> c_int = |db, _| {
        if flags & ffi::SQLITE_DESERIALIZE_FREEONCLOSE != 0 {
            real!(sqlite3_free(data));
        }
        refuse(&db, "sqlite3_deserialize")
    };
    fn sqlite3_file_control(handle: Db, schema: Text, operation: c_int, argument: Word) -> c_int = |db, _| {
        db.report(Err(Error { code: ffi::SQLITE_NOTFOUND, ..Error::unsupported("sqlite3_file_control") }))
    };
    fn sqlite3_result_subtype(context: *mut ffi::sqlite3_context, subtype: u32) -> () = |real| {
        if subtype == 0 || real!(sqlite3_context_db_handle(context)).state().is_none() {
            return real();
        }
        let message = Error::unsupported("sqlite3_result_subtype").message;
        real!(sqlite3_result_error(context, message.as_ptr().cast(), message.len() as c_int));
    };
    fn sqlite3_transfer_bindings(from: Stmt, to: Stmt) -> c_int = |real| {
        from.state().or_else(|| to.state()).map_or_else(real, |it| refuse(&it.db, "sqlite3_transfer_bindings"))
    };

    // Programs register collations whether they need them or not. Using one fails in the cluster, unless it has that name.
    fn sqlite3_create_collation(handle: Db, name: Text, encoding: c_int, context: Word, compare: Word) -> c_int = |db, real| {
        create_collation(&db, &string(name), real)
    };
    fn sqlite3_create_collation16(handle: Db, name: *const c_void, encoding: c_int, context: Word, compare: Word) -> c_int =
        |db, real| create_collation(&db, &utf16(name, -1), real);
    fn sqlite3_create_collation_v2(handle: Db, name: Text, encoding: c_int, context: Word, compare: Word, destroy: Word) -> c_int =
        |db, real| create_collation(&db, &string(name), real);
}

fn create_collation(db: &Locked, name: &str, real: impl FnOnce() -> c_int) -> c_int {
    let is_built_in = ["BINARY", "NOCASE", "RTRIM"].iter().any(|known| known.eq_ignore_ascii_case(name));
    if is_built_in { refuse(db, &format!("redefining the collation {name}")) } else { db.adopt(real()) }
}
