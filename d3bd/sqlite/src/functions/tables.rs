//! Table-valued functions whose rows are computed eagerly.

use std::borrow::Cow;
use std::ffi::{CStr, c_int};

use rusqlite::types::Value;
use rusqlite::vtab::{
    Context, Filters, IndexConstraintOp, IndexInfo, Module, VTab, VTabConfig, VTabConnection, VTabCursor,
};
use rusqlite::{Connection, ffi};

use super::FunctionCall;
use crate::error::sql_error;

pub(super) type TableRows = Vec<Vec<Value>>;

#[derive(Clone, Copy)]
pub(super) struct TableFunction {
    pub name: &'static str,
    /// The CREATE TABLE statement, with one hidden column per argument before the other columns.
    pub columns: &'static CStr,
    pub arguments: c_int,
    /// The call has no context, so it can only read its arguments.
    pub rows: fn(&Connection, &FunctionCall<'_>) -> rusqlite::Result<TableRows>,
}

/// Replaces the built-in, which would expose a replica's file path.
pub(super) const DATABASE_LIST: TableFunction = TableFunction {
    name: "pragma_database_list",
    columns: c"CREATE TABLE x(seq, name, file)",
    arguments: 0,
    rows: |_, _| Ok(vec![vec![0.into(), "main".to_owned().into(), String::new().into()]]),
};

impl TableFunction {
    /// # Errors
    ///
    /// Fails if SQLite cannot register the module.
    pub fn register(self, connection: &Connection) -> rusqlite::Result<()> {
        const MODULE: Module<FunctionTable> = Module::eponymous_only_module();
        connection.create_module(self.name, &MODULE, Some(self))
    }
}

#[repr(C)]
struct FunctionTable {
    base: ffi::sqlite3_vtab,
    function: TableFunction,
    connection: *mut ffi::sqlite3,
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
        let function = *function.expect("the module is registered with its function");
        connection.config(VTabConfig::Innocuous)?;
        // SAFETY: the connection outlives its tables.
        let connection = unsafe { connection.handle() };
        Ok((function.columns.into(), FunctionTable { base: ffi::sqlite3_vtab::default(), function, connection }))
    }

    fn best_index(&self, plan: &mut IndexInfo) -> rusqlite::Result<bool> {
        let TableFunction { name, arguments, .. } = self.function;
        for column in 0..arguments {
            let equal = IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_EQ;
            let found = plan.constraints_and_usages().find(|(it, _)| it.column() == column && it.operator() == equal);
            let (constraint, mut usage) =
                found.ok_or_else(|| sql_error(format!("{name} takes {arguments} arguments")))?;
            if !constraint.is_usable() {
                return Ok(false);
            }
            usage.set_argv_index(column + 1);
            usage.set_omit(true);
        }
        // A high cost and few rows make it the outer loop of a join.
        plan.set_estimated_cost(1e6);
        plan.set_estimated_rows(10);
        Ok(true)
    }

    fn open(&self) -> rusqlite::Result<FunctionCursor<'_>> {
        Ok(FunctionCursor { base: ffi::sqlite3_vtab_cursor::default(), table: self, rows: Vec::new(), at: 0 })
    }
}

#[repr(C)]
struct FunctionCursor<'t> {
    base: ffi::sqlite3_vtab_cursor,
    table: &'t FunctionTable,
    rows: TableRows,
    at: usize,
}

// SAFETY: the struct is `repr(C)` and its first field is SQLite's base struct.
unsafe impl VTabCursor for FunctionCursor<'_> {
    fn filter(&mut self, _plan: c_int, _text: Option<&CStr>, values: &Filters<'_>) -> rusqlite::Result<()> {
        // rusqlite's accessors panic if an allocation hits the operation's memory limit, so use the underlying SQLite
        // values.
        let arguments: Vec<_> = (0..values.len()).map(|at| std::ptr::from_ref(&values[at]).cast_mut().cast()).collect();
        // SAFETY: this thread is running a statement on the connection, and the borrowed handle does not close it.
        let connection = unsafe { Connection::from_handle(self.table.connection) }?;
        let call = FunctionCall { context: std::ptr::null_mut(), arguments: &arguments };
        self.rows = (self.table.function.rows)(&connection, &call)?;
        self.at = 0;
        Ok(())
    }

    fn next(&mut self) -> rusqlite::Result<()> {
        self.at += 1;
        Ok(())
    }

    fn eof(&self) -> bool {
        self.at >= self.rows.len()
    }

    fn column(&self, context: &mut Context, column: c_int) -> rusqlite::Result<()> {
        let column = usize::try_from(column - self.table.function.arguments).ok();
        context.set_result(column.and_then(|column| self.rows.get(self.at)?.get(column)))
    }

    fn rowid(&self) -> rusqlite::Result<i64> {
        Ok(match self.rows.get(self.at).and_then(|row| row.first()) {
            Some(Value::Integer(id)) => *id,
            _ => self.at as i64,
        })
    }
}
