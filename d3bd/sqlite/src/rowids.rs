//! Overrides the rowids that SQLite generates for ordinary tables in the main schema. Temporary tables and the shadow
//! tables of virtual tables are not affected.

use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int};
use std::ptr::NonNull;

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

type Chooser<'a> = dyn FnMut(NewRowid<'_>) -> i64 + 'a;

thread_local! {
    static CHOOSER: Cell<Option<NonNull<Chooser<'static>>>> = const { Cell::new(None) };
}

/// Runs `work`, during which `chooser` picks the rowids that this thread generates. The chooser must not panic or run SQL.
pub fn with_chooser<T>(chooser: &mut Chooser<'_>, work: impl FnOnce() -> T) -> T {
    struct Restore(Option<NonNull<Chooser<'static>>>);

    impl Drop for Restore {
        fn drop(&mut self) {
            CHOOSER.set(self.0);
        }
    }

    // SAFETY: only the lifetime changes, and `Restore` removes the pointer before the borrow ends.
    let chooser = unsafe { std::mem::transmute::<NonNull<Chooser<'_>>, NonNull<Chooser<'static>>>(chooser.into()) };
    let _restore = Restore(CHOOSER.replace(Some(chooser)));
    work()
}

/// Called by SQLite for each generated rowid.
///
/// # Safety
///
/// `table` must be a valid C string.
#[unsafe(no_mangle)]
unsafe extern "C" fn d3b_new_rowid(table: *const c_char, next: i64, is_retry: c_int) -> i64 {
    let Some(mut chooser) = CHOOSER.get() else { return next };
    // SAFETY: the pointer is valid and exclusive while it is set, and the chooser does not call back into SQLite.
    let (chooser, table) = unsafe { (chooser.as_mut(), CStr::from_ptr(table)) };
    chooser(NewRowid { table: &table.to_string_lossy(), next, is_retry: is_retry != 0 })
}

/// Called by SQLite for a new row in a table that contains the maximum rowid.
#[unsafe(no_mangle)]
extern "C" fn d3b_random_rowid() -> i64 {
    crate::random::next().cast_signed()
}
