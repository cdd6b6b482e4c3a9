//! What a statement looks like from outside, without running it.

use d3b::{DatabaseName, Rejection};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::guard::Mode;
use rusqlite::Statement;

use super::cache::Kind;
use super::connection::ReadConnection;
use super::{CancelToken, Readers, query};

/// The parameters and columns of a statement.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Inspection {
    /// The name of each parameter, with its sign; `None` for `?`.
    pub parameters: Vec<Option<String>>,
    /// The name and the declared type of each column of the result.
    pub columns: Vec<(String, Option<String>)>,
    pub is_explain: bool,
    pub is_readonly: bool,
}

impl Inspection {
    pub(super) fn of(statement: &Statement<'_>, is_readonly: bool) -> Inspection {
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
        }
    }
}

impl Readers {
    /// Inspects a statement.
    ///
    /// # Errors
    /// The statement is wrong or not allowed, or the database does not exist.
    pub fn inspect(&self, db: &DatabaseName, sql: &str, token: &CancelToken) -> Result<Inspection, Rejection> {
        let id = self.existing(db)?;
        self.on_database(id, token.deadline(), |connection| {
            connection.run_cancellable(token, |connection| inspect(connection, sql))
        })
    }
}

fn inspect(connection: &mut ReadConnection, sql: &str) -> Result<Inspection, OperationError> {
    let (kind, mode) = match query::classify(connection, sql)? {
        Kind::Read => (Kind::Read, query::mode(sql)),
        Kind::Write => (Kind::Write, Mode::Write),
    };
    Ok(connection.prepare(sql, mode, |statement| Inspection::of(statement, kind == Kind::Read))??)
}
