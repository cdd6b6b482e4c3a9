//! Overrides the rowids that SQLite generates for ordinary tables in the main schema. Temporary tables and the shadow
//! tables of virtual tables are not affected. See [`context::OperationContext::rowids`].

use std::ffi::{CStr, c_char, c_int};

use crate::context;

/// A request for the rowid of a new row.
#[derive(Debug, Clone, Copy)]
pub struct NewRowid<'a> {
    /// The table name, as declared.
    pub table: &'a str,
    /// The rowid that SQLite would choose. It and all higher ones are unused.
    pub next: i64,
    /// Whether the previous choice for this row was already in use. SQLite asks until it gets an unused rowid.
    pub is_retry: bool,
}

/// Called by SQLite for each generated rowid.
///
/// # Safety
///
/// `table` must be a valid C string.
#[unsafe(no_mangle)]
unsafe extern "C" fn d3b_new_rowid(table: *const c_char, next: i64, is_retry: c_int) -> i64 {
    let chosen = context::get(|context| {
        let choose = context.rowids?;
        // SAFETY: guaranteed by the caller.
        let table = unsafe { CStr::from_ptr(table) }.to_string_lossy();
        Some(choose(NewRowid { table: &table, next, is_retry: is_retry != 0 }))
    });
    chosen.unwrap_or(next)
}

/// Called by SQLite for a new row in a table that contains the maximum rowid.
#[unsafe(no_mangle)]
extern "C" fn d3b_random_rowid() -> i64 {
    crate::random::next().cast_signed()
}
