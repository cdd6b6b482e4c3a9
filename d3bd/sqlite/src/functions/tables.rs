//! The virtual table module behind all table-valued functions.

use std::borrow::Cow;
use std::ffi::{CStr, c_int};
use std::ops::Range;

use rusqlite::ffi;
use rusqlite::types::Value;
use rusqlite::vtab::{
    Context, Filters, IndexConstraintOp, IndexInfo, Module, VTab, VTabConfig, VTabConnection, VTabCursor,
};

use super::FunctionCall;
use crate::error::sql_error;

/// The rows of one call. They differ only in [`TableFunction::key_column`].
pub(crate) struct TableRows {
    /// That column's values. An integer is also the rowid.
    pub keys: Box<dyn Iterator<Item = Value>>,
    /// The values of the columns that follow it. All others are NULL.
    pub constants: Vec<Value>,
}

impl TableRows {
    pub fn empty() -> TableRows {
        TableRows { keys: Box::new(std::iter::empty()), constants: Vec::new() }
    }
}

#[derive(Clone)]
pub(crate) struct TableFunction {
    /// The CREATE TABLE statement.
    pub columns: &'static CStr,
    pub key_column: c_int,
    /// The hidden columns.
    pub arguments: Range<c_int>,
    /// Takes one bit for each argument that is given. Returns the estimated cost and number of rows, or an error message.
    pub plan: fn(c_int) -> Result<(f64, i64), &'static str>,
    /// Takes the same bits, and those arguments. The call has no context, so it can only read them.
    pub rows: fn(&FunctionTable, c_int, &FunctionCall<'_>) -> rusqlite::Result<TableRows>,
}

/// A high cost and few rows make a function the outer loop of a join.
pub(crate) const OUTER_LOOP: (f64, i64) = (1e6, 10);

/// Replaces the built-in, which would expose a replica's file path.
pub(crate) const DATABASE_LIST: TableFunction = TableFunction {
    columns: c"CREATE TABLE x(seq, name, file)",
    key_column: 0,
    arguments: 0..0,
    plan: |_| Ok(OUTER_LOOP),
    rows: |_, _, _| {
        let constants = vec!["main".to_owned().into(), String::new().into()];
        Ok(TableRows { keys: Box::new(std::iter::once(0.into())), constants })
    },
};

pub(crate) const MODULE: Module<FunctionTable> = Module::eponymous_only_module();

#[repr(C)]
pub(crate) struct FunctionTable {
    base: ffi::sqlite3_vtab,
    function: TableFunction,
    pub connection: *mut ffi::sqlite3,
}

// SAFETY: the pointers belong to the connection, which only one thread uses at a time.
unsafe impl Send for FunctionTable {}

// SAFETY: the struct is `repr(C)` and its first field is SQLite's base struct.
unsafe impl VTab for FunctionTable {
    type Aux = TableFunction;
    type Cursor<'t> = FunctionCursor<'t>;

    fn connect(
        connection: &mut VTabConnection,
        function: Option<&TableFunction>,
        _module: &str,
        _database: &str,
        _table: &str,
        _arguments: &[&str],
    ) -> rusqlite::Result<(Cow<'static, CStr>, FunctionTable)> {
        let function = function.expect("the module is registered with its function").clone();
        connection.config(VTabConfig::Innocuous)?;
        // SAFETY: the connection outlives its tables.
        let connection = unsafe { connection.handle() };
        Ok((function.columns.into(), FunctionTable { base: ffi::sqlite3_vtab::default(), function, connection }))
    }

    fn best_index(&self, plan: &mut IndexInfo) -> rusqlite::Result<bool> {
        let mut given: c_int = 0;
        for (argument, column) in self.function.arguments.clone().enumerate() {
            let equal = IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_EQ;
            let found = plan.constraints_and_usages().filter(|(it, _)| it.column() == column && it.operator() == equal);
            let Some((constraint, mut usage)) = found.min_by_key(|(it, _)| !it.is_usable()) else { continue };
            if !constraint.is_usable() {
                return Ok(false);
            }
            given |= 1 << argument;
            usage.set_argv_index(given.count_ones().cast_signed());
            usage.set_omit(true);
        }
        let (cost, rows) = (self.function.plan)(given).map_err(sql_error)?;
        plan.set_idx_num(given);
        plan.set_estimated_cost(cost);
        plan.set_estimated_rows(rows);
        Ok(true)
    }

    fn open(&self) -> rusqlite::Result<FunctionCursor<'_>> {
        let rows = TableRows::empty();
        Ok(FunctionCursor { base: ffi::sqlite3_vtab_cursor::default(), table: self, rows, key: None, at: 0 })
    }
}

#[repr(C)]
pub(crate) struct FunctionCursor<'t> {
    base: ffi::sqlite3_vtab_cursor,
    table: &'t FunctionTable,
    rows: TableRows,
    /// `None` after the last row.
    key: Option<Value>,
    at: i64,
}

// SAFETY: the struct is `repr(C)` and its first field is SQLite's base struct.
unsafe impl VTabCursor for FunctionCursor<'_> {
    fn filter(&mut self, given: c_int, _text: Option<&CStr>, values: &Filters<'_>) -> rusqlite::Result<()> {
        // rusqlite's accessors panic if an allocation hits the operation's memory limit, so use the underlying SQLite
        // values.
        let arguments: Vec<_> = (0..values.len()).map(|at| std::ptr::from_ref(&values[at]).cast_mut().cast()).collect();
        let call = FunctionCall { context: std::ptr::null_mut(), arguments: &arguments };
        self.rows = (self.table.function.rows)(self.table, given, &call)?;
        self.key = self.rows.keys.next();
        self.at = 0;
        Ok(())
    }

    fn next(&mut self) -> rusqlite::Result<()> {
        self.key = self.rows.keys.next();
        self.at += 1;
        Ok(())
    }

    fn eof(&self) -> bool {
        self.key.is_none()
    }

    fn column(&self, context: &mut Context, column: c_int) -> rusqlite::Result<()> {
        context.set_result(match usize::try_from(column - self.table.function.key_column) {
            Ok(0) => self.key.as_ref(),
            Ok(after) => self.rows.constants.get(after - 1),
            Err(_) => None,
        })
    }

    fn rowid(&self) -> rusqlite::Result<i64> {
        Ok(if let Some(Value::Integer(id)) = self.key { id } else { self.at })
    }
}
