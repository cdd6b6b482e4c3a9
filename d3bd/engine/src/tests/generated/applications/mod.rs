//! Workloads modelled on typical applications.
//!
//! Each application has a schema and a function that generates a random request. `{now}` and `{random}` expand to the
//! current time and a random value, or to constants when results must match stock SQLite.

mod ledger;
mod queue;
mod series;
mod shop;
mod tracker;
mod wiki;

use d3b::{Arguments, Expectation, Statement, Value};

use super::rng::Rng;

pub(crate) struct Application {
    /// Used in failure messages.
    pub name: &'static str,
    /// Setup statements, sent as one batch.
    pub schema: &'static [&'static str],
    /// Generates a user request.
    pub request: fn(&mut Rng) -> Vec<Statement>,
}

pub(crate) const APPLICATIONS: [&Application; 6] =
    [&tracker::TRACKER, &shop::SHOP, &wiki::WIKI, &series::SERIES, &queue::QUEUE, &ledger::LEDGER];

/// Expands `{now}` and `{random}`.
pub(crate) fn complete(sql: &str, pure: bool) -> String {
    let (now, random) = if pure { ("'2024-05-01 12:00:00'", "42") } else { ("CURRENT_TIMESTAMP", "random()") };
    sql.replace("{now}", now).replace("{random}", random)
}

/// A statement with positional arguments.
fn positional(sql: &str, arguments: Vec<Value>) -> Statement {
    Statement { arguments: Arguments::Positional(arguments), ..Statement::new(sql) }
}

/// A statement with named arguments.
fn named(sql: &str, arguments: Vec<(&str, Value)>) -> Statement {
    let arguments = arguments.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
    Statement { arguments: Arguments::Named(arguments), ..Statement::new(sql) }
}

/// Adds the expectation that the statement changes `rows` rows.
fn affecting(statement: Statement, rows: u64) -> Statement {
    Statement { expect: Some(Expectation::RowsAffected(rows)), ..statement }
}

/// Adds the expectation that the statement returns `rows` rows.
fn returning(statement: Statement, rows: u64) -> Statement {
    Statement { expect: Some(Expectation::RowsReturned(rows)), ..statement }
}

fn number(value: u64) -> Value {
    Value::Integer(value as i64)
}

fn text(value: impl Into<String>) -> Value {
    Value::Text(value.into())
}
