//! An in-memory SQLite database that predicts the result of each request.

use rusqlite::Connection;
use rusqlite::backup::Backup;
use rusqlite::types::ValueRef;
use serde_json::{Value, json};

/// The rows of each statement, or SQLite's extended error code.
pub type Outcome = Result<Vec<Value>, i64>;

pub struct Oracle(Connection);

impl Oracle {
    pub fn new() -> Oracle {
        let oracle = Oracle(Connection::open_in_memory().expect("failed to open in-memory database"));
        oracle.set_foreign_keys(true);
        oracle
    }

    pub fn set_foreign_keys(&self, enforced: bool) {
        self.0.pragma_update(None, "foreign_keys", enforced).expect("pragma failed");
    }

    pub fn in_transaction(&self) -> bool {
        !self.0.is_autocommit()
    }

    /// Runs one statement. Returns its rows as a JSON array.
    pub fn run(&self, sql: &str) -> Result<Value, i64> {
        let value = |value: ValueRef<'_>| match value {
            ValueRef::Null => Value::Null,
            ValueRef::Integer(integer) => json!(integer),
            ValueRef::Text(text) => json!(String::from_utf8_lossy(text)),
            ValueRef::Real(_) | ValueRef::Blob(_) => unreachable!("the workload returns only integers and text"),
        };
        let rows = self.0.prepare(sql).and_then(|mut statement| {
            let width = statement.column_count();
            let row = |row: &rusqlite::Row<'_>| (0..width).map(|at| row.get_ref(at).map(value)).collect();
            statement.query_map([], row)?.collect::<rusqlite::Result<Vec<Value>>>()
        });
        rows.map(Value::Array).map_err(code)
    }

    /// Runs statements in one transaction.
    pub fn batch(&self, statements: &[String], deferred_foreign_keys: bool) -> Outcome {
        self.run("BEGIN")?;
        if deferred_foreign_keys {
            self.run("PRAGMA defer_foreign_keys = ON")?;
        }
        let outcome: Outcome = statements.iter().map(|sql| self.run(sql)).collect();
        let outcome = outcome.and_then(|rows| self.run("COMMIT").map(|_| rows));
        self.roll_back();
        outcome
    }

    /// Runs a script on a copy, which replaces the database if the whole script succeeds. Returns no rows.
    pub fn script(&mut self, script: &str) -> Outcome {
        let mut copy = Oracle::new();
        Backup::new(&self.0, &mut copy.0).and_then(|backup| backup.step(-1)).expect("failed to copy database");
        for statement in script.split_terminator(';') {
            let is_control = ["PRAGMA", "BEGIN"].iter().any(|word| statement.trim_start().starts_with(word));
            if copy.in_transaction() || is_control {
                copy.run(statement)?;
            } else {
                // In autocommit mode, OR FAIL would commit some rows, and might fail for those instead. A script keeps none.
                copy.batch(&[statement.to_owned()], false)?;
            }
        }
        copy.set_foreign_keys(true);
        *self = copy;
        Ok(Vec::new())
    }

    /// Rolls back the open transaction, if any.
    pub fn roll_back(&self) {
        if self.in_transaction() {
            self.run("ROLLBACK").expect("rollback failed");
        }
    }
}

fn code(error: rusqlite::Error) -> i64 {
    match error {
        rusqlite::Error::SqliteFailure(error, _) | rusqlite::Error::SqlInputError { error, .. } => {
            error.extended_code.get().into()
        }
        other => panic!("unexpected non-SQLite error: {other}"),
    }
}
