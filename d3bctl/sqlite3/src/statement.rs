//! The state of a statement on a linked connection.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ffi::{CStr, CString, c_char, c_int, c_uint};
use std::time::Instant;

use d3b::functions::CallValue;
use d3b::session::Setting;
use d3b::sql::{self, Sql, StatementInfo, TokenKind, TransactionControl, TransactionMode};
use d3b::{Reason, Value};
use libsqlite3_sys as ffi;

use crate::connection::Connection;
use crate::dispatch;
use crate::error::{Error, Result};
use crate::literals::{self, Source};
use crate::local::library::{find, real};
use crate::local::prepared::{Prepared, string};
use crate::local::values::OwnedValue;
use crate::remote::rows::{Column, Failure, Rows};
use crate::remote::stream::Description;

/// Why the local SQLite may reject SQL that the cluster accepts, because of its version or extensions.
const NOT_LOCAL: [Reason; 7] = [
    Reason::NoSuchFunction,
    Reason::NoSuchTable,
    Reason::NoSuchModule,
    Reason::NoSuchTokenizer,
    Reason::FunctionArity,
    Reason::Syntax,
    Reason::ObjectExists,
];

/// Separates the parameters of a placeholder statement.
const SEPARATOR: &str = "/**/";

/// Result columns that differ from what the handle reports.
struct ColumnOverride {
    columns: Vec<Column>,
    metadata: Vec<ColumnMetadata>,
}

/// The results of `sqlite3_column_name` and similar functions.
pub(crate) struct ColumnMetadata {
    pub name: OwnedValue,
    pub decltype: OwnedValue,
    pub database: OwnedValue,
    pub table: OwnedValue,
    pub origin: OwnedValue,
}

/// The flags of `sqlite3_prepare_v3`, or `None` for the legacy `sqlite3_prepare`.
pub(crate) type PrepareFlags = Option<c_uint>;

/// A running statement.
struct Run {
    rows: Rows,
    row: Vec<OwnedValue>,
}

pub(crate) struct Statement {
    /// A statement on the schema copy, which is never stepped.
    pub handle: *mut ffi::sqlite3_stmt,
    pub source: Source,
    pub flags: PrepareFlags,
    /// Set if only the cluster could prepare the SQL. The handle is then a placeholder with the same parameters.
    pub description: Option<Description>,
    arguments: RefCell<Vec<CallValue>>,
    /// The columns of the cluster's text, if that differs from the handle's. SQLite names an expression after its text.
    lifted_columns: Option<Vec<Column>>,
    /// The parameters whose values the cluster cannot take, by index.
    unbound: RefCell<BTreeMap<c_int, Error>>,
    columns: RefCell<Option<ColumnOverride>>,
    /// Whether the columns come from a `*` or from an assumed schema, and the cluster has not confirmed them yet.
    is_unconfirmed: Cell<bool>,
    run: RefCell<Option<Run>>,
    /// When the current execution started.
    pub started: Cell<Option<Instant>>,
    /// The outcome of the last step since a reset, which `sqlite3_reset` reports again.
    outcome: RefCell<Option<Result<()>>>,
}

impl Statement {
    /// Prepares the first statement in `text`. Returns it, unless it is empty, and its length in bytes.
    ///
    /// `text` should include its terminator. Otherwise SQLite copies it, and applies its length limit to all statements together.
    pub fn prepare(connection: &Connection, text: &[u8], flags: PrepareFlags) -> Result<(Option<Statement>, usize)> {
        let schema = &connection.schema;
        let is_current = connection.ready_schema()?;
        let mut prepared = Self::prepare_locally(connection, text, flags);
        let is_about_schema = |error: &Error| {
            error.code == ffi::SQLITE_ERROR && !matches!(error.reason(), Some(Reason::NoSuchFunction | Reason::Syntax))
        };
        if !is_current && prepared.as_ref().is_err_and(is_about_schema) {
            connection.refresh_schema()?;
            prepared = Self::prepare_locally(connection, text, flags);
        }
        match prepared {
            // The authorizer sees only what is prepared locally.
            Err(error) if error.reason().is_some_and(|it| NOT_LOCAL.contains(&it)) && !schema.has_authorizer() => {
                Self::prepare_remotely(connection, without_terminator(text), flags, error)
            }
            prepared => prepared,
        }
    }

    fn prepare_locally(
        connection: &Connection,
        text: &[u8],
        flags: PrepareFlags,
    ) -> Result<(Option<Statement>, usize)> {
        let schema = &connection.schema;
        let (prepared, used) =
            schema.prepare_for_program(text, flags.unwrap_or(0), connection.stream.is_autocommit())?;
        if prepared.handle().is_null() {
            return Ok((None, used));
        }
        let source = Source::new(&text[..used])?;
        Ok((Some(Statement::new(connection, prepared, source, flags, None)?), used))
    }

    fn prepare_remotely(
        connection: &Connection,
        text: &[u8],
        flags: PrepareFlags,
        local: Error,
    ) -> Result<(Option<Statement>, usize)> {
        let masked = literals::masked(text);
        let first = sql::statements(&masked).next().ok_or_else(|| local.clone())?;
        let end = first.as_ptr().addr() - masked.as_ptr().addr() + first.len();
        let length = end + sql::first_complete(&masked[end..]).unwrap_or(0);
        let source = Source::new(&text[..length])?;
        let sql = &source.sql;
        // The cluster describes such a statement without checking it.
        if sql.info().creates_temporary() && local.reason() == Some(Reason::ObjectExists) {
            return Err(local);
        }
        let description = match connection.stream.describe(sql) {
            Ok(description) => description,
            // A description cannot include the program's functions. Errors are reported when it runs.
            Err(Failure::Server(error))
                if error.reason == Some(Reason::NoSuchFunction) && !connection.functions_for(sql).is_empty() =>
            {
                Description { is_readonly: !sql.info().may_write(), ..Description::default() }
            }
            Err(failure) if source.is_lifted() => return Err(Error { offset: None, ..failure.into() }),
            Err(failure) => return Err(failure.into()),
        };
        let parameters = sql::tokens(&masked[..length]).filter(|token| token.kind == TokenKind::Parameter);
        let list: String = parameters.map(|token| format!(",{SEPARATOR}{}{SEPARATOR}", token.text)).collect();
        let placeholder = connection.schema.prepare(&format!("SELECT 0 IN (0{list})"))?;
        Ok((Some(Statement::new(connection, placeholder, source, flags, Some(description))?), length))
    }

    fn new(
        connection: &Connection,
        prepared: Prepared,
        source: Source,
        flags: PrepareFlags,
        description: Option<Description>,
    ) -> Result<Statement> {
        // SAFETY: the handle is valid.
        let (count, width) = unsafe {
            (real!(sqlite3_bind_parameter_count(prepared.handle())), real!(sqlite3_column_count(prepared.handle())))
        };
        let described = |it: &Description| ColumnOverride::new(connection, it.cols.clone(), None, |_| None);
        let columns = description.as_ref().map(described).transpose()?;
        let lifted = (width > 0 && source.is_lifted()).then(|| connection.schema.prepare(&source.sql).ok()).flatten();
        let is_assumed = connection.is_schema_assumed() && width > 0 && source.sql.info().is_data();
        Ok(Statement {
            handle: prepared.into_handle(),
            is_unconfirmed: Cell::new(description.is_none() && (is_assumed || expands_star(&source.sql))),
            source,
            flags,
            description,
            arguments: RefCell::new((0..count).map(|_| CallValue(Value::Null)).collect()),
            // SAFETY: the handle is valid.
            lifted_columns: lifted.map(|it| unsafe { local_columns(it.handle()) }),
            unbound: RefCell::default(),
            columns: RefCell::new(columns),
            run: RefCell::new(None),
            started: Cell::new(None),
            outcome: RefCell::new(None),
        })
    }

    /// Returns the SQL with the bound values in place of its parameters.
    pub fn expanded_sql(&self) -> Option<CString> {
        // SAFETY: the handle is valid, and SQLite has allocated the string.
        let expanded = unsafe {
            let expanded = Some(real!(sqlite3_expanded_sql(self.handle))).filter(|it| !it.is_null())?;
            let copy = CStr::from_ptr(expanded).to_owned();
            real!(sqlite3_free(expanded.cast()));
            copy
        };
        if self.description.is_none() {
            return Some(expanded);
        }
        let expanded = expanded.to_string_lossy();
        let tokens: Vec<_> = sql::tokens(&expanded).map(|token| token.text).collect();
        let mut literals = tokens.split(|text| *text == SEPARATOR).skip(1).step_by(2).map(<[_]>::concat);
        let replace = |token: sql::SqlToken<'_>| match token.kind {
            TokenKind::Parameter => literals.next(),
            _ => Some(token.text.to_owned()),
        };
        let original = self.source.original.to_string_lossy();
        CString::new(sql::tokens(&original).map(replace).collect::<Option<String>>()?).ok()
    }

    /// Records the value of a parameter. Indexes start at 1. An error is recorded and returned.
    pub fn bind(&self, index: c_int, value: Result<Value>) -> Result<()> {
        self.unbound.borrow_mut().remove(&index);
        let value = value.inspect_err(|error| _ = self.unbound.borrow_mut().insert(index, error.clone()))?;
        let mut arguments = self.arguments.borrow_mut();
        if let Some(argument) = usize::try_from(index - 1).ok().and_then(|index| arguments.get_mut(index)) {
            *argument = CallValue(value);
        }
        Ok(())
    }

    pub fn clear_bindings(&self) {
        self.unbound.take();
        self.arguments.borrow_mut().fill(CallValue(Value::Null));
    }

    /// Advances to the next row. Returns false at the end. After that, or after an error, the next step starts over.
    pub fn step(&self, connection: &Connection) -> Result<bool> {
        let stepped = self.advance(connection);
        self.outcome.replace(Some(stepped.clone().map(drop)));
        stepped
    }

    fn advance(&self, connection: &Connection) -> Result<bool> {
        let run = self.run.take();
        // A write has already committed when its first row arrives, so it can only be stopped before it starts.
        if (run.is_none() || self.source.sql.info().is_query()) && connection.should_stop() {
            return Err(Error::interrupted());
        }
        let mut rows = match run {
            Some(run) => run.rows,
            None => {
                if let Some(error) = self.unbound.borrow().values().next() {
                    return Err(error.clone());
                }
                let arguments = self.arguments.take();
                let all = (!self.source.literals.is_empty()).then(|| [&arguments[..], &self.source.literals].concat());
                let rows = dispatch::execute(connection, &self.source.sql, all.as_ref().unwrap_or(&arguments));
                self.arguments.replace(arguments);
                let rows = rows?;
                self.confirm_columns(connection, &rows.columns)?;
                rows
            }
        };
        let Some(row) = rows.next(&|| connection.should_stop())? else { return Ok(false) };
        let row = row.iter().map(|value| connection.values.create(value)).collect::<Result<_>>()?;
        self.run.replace(Some(Run { rows, row }));
        Ok(true)
    }

    /// Abandons the current execution, and returns the outcome of its last step, if it has had one.
    pub fn reset(&self) -> Option<Result<()>> {
        self.run.take();
        self.outcome.take()
    }

    /// Returns the `SQLITE_TXN_*` state that the statement needs while it runs.
    pub fn transaction_state(&self) -> c_int {
        let info = self.source.sql.info();
        match info.control() {
            Some(TransactionControl::Begin(TransactionMode::Immediate)) => ffi::SQLITE_TXN_WRITE,
            None if info.may_write() => ffi::SQLITE_TXN_WRITE,
            None if Setting::of(info).is_none() && !matches!(info, StatementInfo::Explain { .. }) => {
                ffi::SQLITE_TXN_READ
            }
            _ => ffi::SQLITE_TXN_NONE,
        }
    }

    /// Returns the number of values in the current row, if there is one.
    pub fn row_length(&self) -> Option<usize> {
        self.run.borrow().as_ref().map(|run| run.row.len())
    }

    /// Returns a value of the current row.
    pub fn value(&self, column: c_int) -> Option<*mut ffi::sqlite3_value> {
        Some(self.run.borrow().as_ref()?.row.get(usize::try_from(column).ok()?)?.handle())
    }

    /// Adopts the cluster's result columns if the handle has others.
    fn confirm_columns(&self, connection: &Connection, columns: &[Column]) -> Result<()> {
        self.is_unconfirmed.set(false);
        let is_equal = match (&*self.columns.borrow(), &self.lifted_columns) {
            (Some(current), _) => current.columns == columns,
            (None, Some(lifted)) => lifted == columns,
            // SAFETY: the handle is valid.
            (None, None) => unsafe { local_columns(self.handle) == columns },
        };
        if !is_equal {
            // The copy may have changed since the handle was prepared.
            let current =
                self.source.sql.info().is_data().then(|| connection.schema.prepare(&self.source.sql).ok()).flatten();
            let rename = |index| self.original_name(columns, index);
            let columns = ColumnOverride::new(connection, columns.to_vec(), current, rename)?;
            self.columns.replace(Some(columns));
            if self.description.is_none() && expands_star(&self.source.sql) {
                connection.invalidate_schema();
            }
        }
        Ok(())
    }

    /// Returns the handle's name for one of the cluster's columns, if the texts differ. A `*` may have shifted its index.
    fn original_name(&self, columns: &[Column], index: usize) -> Option<Value> {
        let has_name = |column: &Column| column.name == columns[index].name;
        let earlier = columns[..index].iter().filter(|column| has_name(column)).count();
        let (index, _) =
            (0..).zip(self.lifted_columns.as_ref()?).filter(|(_, column)| has_name(column)).nth(earlier)?;
        // SAFETY: the handle is valid. The result is NULL or terminated.
        unsafe {
            let name = Some(real!(sqlite3_column_name(self.handle, index))).filter(|it| !it.is_null())?;
            Some(Value::text(CStr::from_ptr(name).to_bytes().to_vec()))
        }
    }

    /// Passes the columns' metadata to `read`, unless the handle reports it correctly.
    pub fn read_override<T>(&self, connection: &Connection, read: impl FnOnce(&[ColumnMetadata]) -> T) -> Option<T> {
        // Some drivers label all rows with the names that they read before the first step. Another client may have altered
        // the table since the schema was copied.
        if self.is_unconfirmed.replace(false)
            && let Ok(description) = connection.stream.describe(&self.source.sql)
        {
            let _ = self.confirm_columns(connection, &description.cols);
            connection.stop_assuming();
        }
        self.columns.borrow().as_ref().map(|columns| read(&columns.metadata))
    }
}

impl ColumnOverride {
    /// The cluster does not report the columns' origins. They are taken from `local` if that has the same columns.
    fn new(
        connection: &Connection,
        columns: Vec<Column>,
        local: Option<Prepared>,
        rename: impl Fn(usize) -> Option<Value>,
    ) -> Result<ColumnOverride> {
        // SAFETY: the handle is valid.
        let is_equal = |local: &Prepared| unsafe { local_columns(local.handle()) } == columns;
        let local = local.filter(|local| is_equal(local) && find("sqlite3_column_origin_name\0").is_some());
        let create = |text: Option<String>| connection.values.create(&text.map_or(Value::Null, Value::Text));
        let describe = |(index, column): (c_int, &Column)| {
            // SAFETY: the handle is valid, and the index is in range.
            let [database, table, origin] = local.as_ref().map_or_else(Default::default, |local| unsafe {
                [
                    optional(real!(sqlite3_column_database_name(local.handle(), index))),
                    optional(real!(sqlite3_column_table_name(local.handle(), index))),
                    optional(real!(sqlite3_column_origin_name(local.handle(), index))),
                ]
            });
            let name = rename(index as usize).unwrap_or_else(|| Value::Text(column.name.clone()));
            Ok(ColumnMetadata {
                name: connection.values.create(&name)?,
                decltype: create(column.decltype.clone())?,
                database: create(database)?,
                table: create(table)?,
                origin: create(origin)?,
            })
        };
        Ok(ColumnOverride { metadata: (0..).zip(&columns).map(describe).collect::<Result<_>>()?, columns })
    }
}

/// # Safety
///
/// `handle` must be valid.
unsafe fn local_columns(handle: *mut ffi::sqlite3_stmt) -> Vec<Column> {
    // SAFETY: guaranteed by the caller. The indexes are in range.
    unsafe {
        let column = |index| Column {
            name: string(real!(sqlite3_column_name(handle, index))),
            decltype: optional(real!(sqlite3_column_decltype(handle, index))),
        };
        (0..real!(sqlite3_column_count(handle))).map(column).collect()
    }
}

/// Copies a C string, unless it is NULL or empty.
///
/// # Safety
///
/// `text` must be NULL or terminated.
unsafe fn optional(text: *const c_char) -> Option<String> {
    // SAFETY: guaranteed by the caller.
    Some(unsafe { string(text) }).filter(|text| !text.is_empty())
}

pub(crate) fn without_terminator(text: &[u8]) -> &[u8] {
    text.strip_suffix(b"\0").unwrap_or(text)
}

/// Whether a statement's result columns may depend on the schema.
fn expands_star(sql: &Sql) -> bool {
    let tokens = || sql::significant_tokens(sql);
    let starts_column = |token: sql::SqlToken<'_>| {
        matches!(token.text, "," | ".") || token.is_any(&["SELECT", "DISTINCT", "ALL", "RETURNING"])
    };
    sql.contains('*')
        && !sql.info().is_ddl()
        && tokens().zip(tokens().skip(1)).any(|(before, token)| token.text == "*" && starts_column(before))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_star_in_a_column_list_depends_on_the_schema() {
        for sql in ["SELECT * FROM t", "SELECT 1, t.* FROM t", "DELETE FROM t RETURNING *"] {
            assert!(expands_star(&sql.into()), "{sql}");
        }
        for sql in ["SELECT count(*), 2 * 3, '*' /* * */ FROM t", "CREATE VIEW v AS SELECT * FROM t"] {
            assert!(!expands_star(&sql.into()), "{sql}");
        }
    }
}
