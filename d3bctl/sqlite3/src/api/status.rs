//! The [result of a connection's last call](https://www.sqlite.org/c3ref/errcode.html).
//!
//! The handle stores errors, because forwarded functions set them too. A [`Status`] has what cannot be stored there.

use std::ffi::{c_int, c_void};

use libsqlite3_sys as ffi;

use super::handles::{Db, Locked, Text, export};
use crate::local::library::real;

/// The result that the library has reported last.
#[derive(Clone, Copy, Default)]
pub(super) struct Status {
    /// An extended result code, including `SQLITE_ROW` and `SQLITE_DONE`.
    pub code: c_int,
    pub offset: Option<u32>,
}

impl Status {
    /// Returns `None` if a forwarded function has changed the handle's error since.
    fn of(db: &Locked) -> Option<Status> {
        let status = db.linked().status.get();
        // SAFETY: the connection is open.
        let stored = unsafe { real!(sqlite3_extended_errcode(db.schema.handle())) };
        (stored == if status.is_step() { ffi::SQLITE_OK } else { status.code }).then_some(status)
    }

    fn is_step(self) -> bool {
        matches!(self.code, ffi::SQLITE_ROW | ffi::SQLITE_DONE)
    }
}

/// Returns the result of the last call if that was a successful `sqlite3_step`.
fn stepped(db: &Locked) -> Option<c_int> {
    Status::of(db).filter(|status| status.is_step()).map(|status| status.code)
}

const fn wide<const N: usize>(ascii: &[u8; N]) -> [u16; N] {
    let mut units = [0; N];
    let mut index = 0;
    while index < N {
        units[index] = ascii[index] as u16;
        index += 1;
    }
    units
}

/// SQLite has no UTF-16 version of `sqlite3_errstr`.
static ROW_MESSAGE: &[u16] = &wide(b"another row available\0");
static DONE_MESSAGE: &[u16] = &wide(b"no more rows available\0");

export! {
    fn sqlite3_extended_result_codes(handle: Db, is_on: c_int) -> c_int = |db, real| {
        db.linked().has_extended_codes.set(is_on != 0);
        real()
    };
    fn sqlite3_errcode(handle: Db) -> c_int = |db, real| stepped(&db).unwrap_or_else(real);
    fn sqlite3_extended_errcode(handle: Db) -> c_int = |db, real| stepped(&db).unwrap_or_else(real);
    fn sqlite3_errmsg(handle: Db) -> Text = |db, real| stepped(&db).map_or_else(real, |code| real!(sqlite3_errstr(code)));
    fn sqlite3_errmsg16(handle: Db) -> *const c_void = |db, real| match stepped(&db) {
        Some(ffi::SQLITE_ROW) => ROW_MESSAGE.as_ptr().cast(),
        Some(_) => DONE_MESSAGE.as_ptr().cast(),
        None => real(),
    };
    fn sqlite3_error_offset(handle: Db) -> c_int = |db, _| {
        Status::of(&db).and_then(|status| status.offset?.try_into().ok()).unwrap_or(-1)
    };
}
