//! Converts times for the `localtime` and `utc` modifiers with the context's time zone, never with the host's.

use std::ffi::c_int;

use jiff::Timestamp;
use jiff::tz::Offset;
use rusqlite::ffi;

use crate::context;

/// Replaces `localtime_r` for all connections.
pub(crate) fn install() {
    const USE_CALLBACK: c_int = 2;
    let callback: extern "C" fn(&libc::time_t, &mut libc::tm) -> c_int = convert;
    // SAFETY: this mode takes a function with that signature.
    unsafe { ffi::sqlite3_test_control(ffi::SQLITE_TESTCTRL_LOCALTIME_FAULT, USE_CALLBACK, callback) };
}

/// Sets the fields that SQLite reads. Returns 1 if there is no time zone, which fails the statement.
extern "C" fn convert(time: &libc::time_t, out: &mut libc::tm) -> c_int {
    context::note(|report| report.has_read_clock = true);
    let local = context::get(|context| {
        let offset = Offset::from_seconds(context.time_zone?.offset_at(*time)).ok()?;
        Some(offset.to_datetime(Timestamp::from_second(*time).ok()?))
    });
    let Some(local) = local else { return 1 };
    out.tm_year = c_int::from(local.year()) - 1900;
    out.tm_mon = c_int::from(local.month()) - 1;
    out.tm_mday = local.day().into();
    out.tm_hour = local.hour().into();
    out.tm_min = local.minute().into();
    out.tm_sec = local.second().into();
    0
}
