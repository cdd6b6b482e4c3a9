//! Describes a statement without running it.

use d3b::sql::Sql;
use d3b_sqlite::error::OperationError;
use d3b_sqlite::guard::Mode;
use d3b_sqlite::program::is_no_op;
use rusqlite::{Connection, Statement};

use super::cache::Kind;
use super::run;
use crate::reader::pool::connection::ReadConnection;

/// The parameters and columns of a statement.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Inspection {
    /// The name of each parameter, including its prefix character; `None` for `?`.
    pub parameters: Vec<Option<String>>,
    /// The name and declared type of each result column.
    pub columns: Vec<(String, Option<String>)>,
    pub is_explain: bool,
    pub is_readonly: bool,
    /// Whether the statement is [conditional](Sql::is_conditional) and has nothing to do, so that it needs no write lock.
    pub is_no_op: bool,
}

impl Inspection {
    pub(crate) fn of(connection: &Connection, sql: &Sql, statement: &Statement<'_>, is_readonly: bool) -> Inspection {
        Inspection {
            parameters: (1..=statement.parameter_count())
                .map(|index| statement.parameter_name(index).map(str::to_owned))
                .collect(),
            columns: statement
                .columns()
                .map(|column| (column.name().to_owned(), column.decl_type().map(str::to_owned)))
                .collect(),
            is_explain: statement.is_explain() != 0,
            is_readonly,
            is_no_op: sql.is_conditional() && is_no_op(connection, sql).unwrap_or(false),
        }
    }
}

pub(super) fn inspect(connection: &mut ReadConnection, sql: &Sql) -> Result<Inspection, OperationError> {
    // Preparing a statement does not notice a schema change, but running one does.
    connection.state()?;
    let kind = run::classify(connection, sql)?;
    let mode = if kind == Kind::Read { run::mode(sql) } else { Mode::Write };
    connection.prepare(sql, mode).map(|it| Inspection::of(connection.connection(), sql, &it, kind == Kind::Read))
}
