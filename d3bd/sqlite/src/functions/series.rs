//! [`generate_series(start, stop, step)`](https://sqlite.org/series.html), which produces its rows on demand.
//!
//! The module that ships with rusqlite follows older SQLite versions, in which `generate_series(3, 1, -1)` is empty.

use std::borrow::Cow;
use std::ffi::{CStr, c_int};

use rusqlite::vtab::{
    Context, Filters, IndexConstraintOp, IndexInfo, Module, VTab, VTabConfig, VTabConnection, VTabCursor,
};
use rusqlite::{Connection, ffi};

use super::FunctionCall;
use crate::error::sql_error;

/// The default start, stop and step. They are the hidden columns 1 to 3.
const DEFAULTS: [i64; 3] = [0, 0xffff_ffff, 1];

pub(super) fn register(connection: &Connection) -> rusqlite::Result<()> {
    const MODULE: Module<Series> = Module::eponymous_only_module();
    connection.create_module("generate_series", &MODULE, None)?;
    connection.create_module("stats_seq", &MODULE, None)
}

#[repr(C)]
struct Series {
    base: ffi::sqlite3_vtab,
}

// SAFETY: the base struct belongs to the connection, which only one thread uses at a time.
unsafe impl Send for Series {}

// SAFETY: the struct is `repr(C)` and its first field is SQLite's base struct.
unsafe impl VTab for Series {
    type Aux = ();
    type Cursor<'t> = SeriesCursor;

    fn connect(
        connection: &mut VTabConnection,
        _aux: Option<&()>,
        _module: &str,
        _database: &str,
        _table: &str,
        _arguments: &[&str],
    ) -> rusqlite::Result<(Cow<'static, CStr>, Series)> {
        connection.config(VTabConfig::Innocuous)?;
        let columns = c"CREATE TABLE x(value, start HIDDEN, stop HIDDEN, step HIDDEN)";
        Ok((columns.into(), Series { base: ffi::sqlite3_vtab::default() }))
    }

    /// The plan number has one bit for each argument that is given.
    fn best_index(&self, plan: &mut IndexInfo) -> rusqlite::Result<bool> {
        let mut given: c_int = 0;
        for argument in 0..3 {
            let equal = IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_EQ;
            let found = (plan.constraints_and_usages())
                .filter(|(it, _)| it.column() == argument + 1 && it.operator() == equal)
                .min_by_key(|(it, _)| !it.is_usable());
            let Some((constraint, mut usage)) = found else { continue };
            if !constraint.is_usable() {
                return Ok(false);
            }
            given |= 1 << argument;
            usage.set_argv_index(given.count_ones().cast_signed());
            usage.set_omit(true);
        }
        if given & 1 == 0 {
            return Err(sql_error("first argument to \"generate_series()\" missing or unusable"));
        }
        plan.set_idx_num(given);
        plan.set_estimated_cost(2.0);
        plan.set_estimated_rows(if given & 2 == 0 { i32::MAX.into() } else { 1_000 });
        Ok(true)
    }

    fn open(&self) -> rusqlite::Result<SeriesCursor> {
        Ok(SeriesCursor { base: ffi::sqlite3_vtab_cursor::default(), arguments: DEFAULTS, value: None })
    }
}

#[repr(C)]
struct SeriesCursor {
    base: ffi::sqlite3_vtab_cursor,
    arguments: [i64; 3],
    /// `None` after the last row.
    value: Option<i64>,
}

impl SeriesCursor {
    fn move_to(&mut self, value: Option<i64>) {
        let [_, stop, step] = self.arguments;
        self.value = value.filter(|value| if step < 0 { *value >= stop } else { *value <= stop });
    }
}

// SAFETY: the struct is `repr(C)` and its first field is SQLite's base struct.
unsafe impl VTabCursor for SeriesCursor {
    fn filter(&mut self, plan: c_int, _text: Option<&CStr>, values: &Filters<'_>) -> rusqlite::Result<()> {
        // rusqlite's accessors do not convert between types.
        let values: Vec<_> = (0..values.len()).map(|at| std::ptr::from_ref(&values[at]).cast_mut().cast()).collect();
        let call = FunctionCall { context: std::ptr::null_mut(), arguments: &values };
        self.arguments = DEFAULTS;
        self.value = None;
        for (index, argument) in (0..3).filter(|argument| plan & (1 << argument) != 0).enumerate() {
            if call.kind(index) == ffi::SQLITE_NULL {
                return Ok(());
            }
            self.arguments[argument] = call.integer(index);
        }
        if self.arguments[2] == 0 {
            self.arguments[2] = 1;
        }
        self.move_to(Some(self.arguments[0]));
        Ok(())
    }

    fn next(&mut self) -> rusqlite::Result<()> {
        self.move_to(self.value.and_then(|value| value.checked_add(self.arguments[2])));
        Ok(())
    }

    fn eof(&self) -> bool {
        self.value.is_none()
    }

    fn column(&self, context: &mut Context, column: c_int) -> rusqlite::Result<()> {
        context.set_result(usize::try_from(column - 1).map_or(self.value, |at| self.arguments.get(at).copied()))
    }

    fn rowid(&self) -> rusqlite::Result<i64> {
        Ok(self.value.unwrap_or(0))
    }
}
