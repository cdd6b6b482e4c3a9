//! Loads a [D1 export](ExportPart) within a script.
//!
//! Deferring foreign keys is not enough: SQLite cannot compile an INSERT before the parent key exists, and would scan the child
//! table for each parent row. So in an empty database the keys are off during the export, and are checked at its end.

use d3b::script::{ExportPart, ReservedWrite, ScriptStatement, has_conflict_clause};
use d3b::sql::{Sql, StatementInfo, quoted_name, quoted_text, tokens};
use d3b::{Code, Reason, Rejection, Value};
use d3b_sqlite::error::OperationError;
use rusqlite::ffi::SQLITE_CONSTRAINT_FOREIGNKEY;

use super::reserved::query;
use super::{STATEMENT_STEPS, ScriptRun, with_location};
use crate::database::{Database, size};

const WITHOUT_KEYS: &str = "to load the file without checking foreign keys, put PRAGMA foreign_keys=OFF; at its top";

/// An export whose end has not been reached.
pub(super) struct Export {
    part: ExportPart,
    /// The index and line of its first statement.
    start: (usize, usize),
    /// Whether foreign keys are off until its end.
    suspends_keys: bool,
    /// Whether one of its tables could resolve a conflict by deleting a row, which needs foreign keys.
    may_replace: bool,
    /// They are created last, after their views. Each has its index in the script.
    triggers: Vec<(usize, ScriptStatement)>,
    trigger_bytes: i64,
}

impl ScriptRun {
    /// Runs the statement at `index`, which may start, continue or end an export.
    pub(super) fn take(
        &mut self,
        database: &mut Database,
        index: usize,
        statement: ScriptStatement,
    ) -> Result<(), OperationError> {
        let line = statement.line;
        let located = |error| with_location(error, index, line);
        let Some(export) = &mut self.export else {
            self.start_export(database, &statement.sql, (index, line)).map_err(located)?;
            return self.step(database, statement.sql).map_err(located);
        };
        let Some(part) = export.part.next(&statement.sql) else {
            self.end_export(database)?;
            return self.take(database, index, statement);
        };
        export.part = part;
        if part == ExportPart::Trigger {
            export.trigger_bytes += statement.sql.len() as i64;
            size::check_schema(0, export.trigger_bytes).map_err(|rejection| located(rejection.into()))?;
            export.triggers.push((index, statement));
            return Ok(());
        }
        let has_keys = !export.suspends_keys && self.session.has_unexpected_keys();
        let is_insert = *statement.sql.info() == StatementInfo::Insert;
        export.may_replace |= export.suspends_keys && !is_insert && has_conflict_clause(&statement.sql);
        let aborts = export.may_replace && is_insert && ReservedWrite::of(&statement.sql).is_none();
        let sql = if aborts { with_abort(&statement.sql) } else { statement.sql };
        self.step(database, sql).map_err(|error| match error {
            OperationError::Rejected(rejection) if aborts && rejection.code == Code::Constraint => {
                let hint =
                    "this looks like a D1 export, whose rows never conflict; if it is none, put it in a transaction";
                located(rejection.with_hint(hint).into())
            }
            OperationError::Rejected(rejection) if has_keys && may_lack_parent(&rejection) => {
                let hint = format!("rows can precede their parents only if the database is empty; {WITHOUT_KEYS}");
                located(rejection.with_hint(hint).into())
            }
            error => located(error),
        })
    }

    fn start_export(
        &mut self,
        database: &mut Database,
        sql: &Sql,
        start: (usize, usize),
    ) -> Result<(), OperationError> {
        let Some(part) = ExportPart::first(sql.info()).filter(|_| !self.session.in_transaction()) else {
            return Ok(());
        };
        database.charge(STATEMENT_STEPS.1)?;
        let objects = "SELECT 1 FROM main.sqlite_schema WHERE name NOT GLOB 'sqlite_*' LIMIT 1";
        let suspends_keys = self.session.has_unexpected_keys() && query(database, objects.to_owned())?.is_empty();
        if suspends_keys {
            super::set_foreign_keys(database, false)?;
        }
        self.export =
            Some(Export { part, start, suspends_keys, may_replace: false, triggers: Vec::new(), trigger_bytes: 0 });
        Ok(())
    }

    /// Completes the current export, if there is one.
    pub(super) fn end_export(&mut self, database: &mut Database) -> Result<(), OperationError> {
        let Some(Export { start: (index, line), suspends_keys, triggers, .. }) = self.export.take() else {
            return Ok(());
        };
        for (index, ScriptStatement { sql, line }) in triggers {
            self.step(database, sql).map_err(|error| with_location(error, index, line))?;
        }
        if !suspends_keys {
            return Ok(());
        }
        let explain = |it: Rejection| {
            if it.hint.is_none() { Rejection { offset: None, ..it }.with_hint(WITHOUT_KEYS) } else { it }
        };
        let checked = super::set_foreign_keys(database, true).and_then(|()| check_keys(database));
        checked.map_err(|error| with_location(error.map_rejection(explain), index, line))
    }
}

/// Overrides the table's conflict resolution in an `INSERT INTO`.
fn with_abort(insert: &str) -> Sql {
    let at = tokens(insert).take_while(|token| !token.is("INTO")).map(|token| token.text.len()).sum();
    format!("{}OR ABORT {}", &insert[..at], &insert[at..]).into()
}

fn may_lack_parent(rejection: &Rejection) -> bool {
    rejection.sqlite_code == Some(SQLITE_CONSTRAINT_FOREIGNKEY) || rejection.reason == Some(Reason::NoSuchTable)
}

/// Checks the foreign keys of the tables that have rows.
fn check_keys(database: &mut Database) -> Result<(), OperationError> {
    let mut after = 0;
    loop {
        let next = format!(
            "SELECT s.rowid, s.name FROM main.sqlite_schema s, temp.pragma_foreign_key_list(s.name, 'main') \
             WHERE s.rowid > {after} AND s.type = 'table' ORDER BY s.rowid LIMIT 1"
        );
        let [Value::Integer(rowid), Value::Text(table)] = &query(database, next)?.concat()[..] else { return Ok(()) };
        after = *rowid;
        let orphan = format!(
            "SELECT parent FROM (SELECT 1 FROM main.{} LIMIT 1) CROSS JOIN temp.pragma_foreign_key_check({}, 'main') LIMIT 1",
            quoted_name(table),
            quoted_text(table)
        );
        if let [Value::Text(parent)] = &query(database, orphan)?.concat()[..] {
            let detail = format!("FOREIGN KEY constraint failed: a row of {table} has no parent in {parent}");
            let rejection = Rejection::new(Code::Constraint, detail);
            return Err(Rejection { sqlite_code: Some(SQLITE_CONSTRAINT_FOREIGNKEY), ..rejection }.into());
        }
    }
}
