//! An empty twin of a table, in memory. A row that is put there gets the affinities, collations and generated columns of the table.

use d3b::Value;
use d3b_sqlite::error::OperationError;
use d3b_sqlite::guard::Guard;
use d3b_sqlite::reservation::Reservation;
use d3b_sqlite::{arguments, connection};
use rusqlite::Connection;

use super::plan::{CursorRange, ShapePlan, ShapeRow, StoredRow};
use crate::reader::connection::{ReadConnection, STEPS_PER_CALL};
use crate::reader::{CancelToken, query};

/// How many twins a connection keeps for later reads.
const KEPT_MAX: usize = 4;

pub(super) struct Scratch {
    /// The CREATE TABLE.
    definition: String,
    connection: Connection,
    guard: Guard,
}

impl Scratch {
    /// An empty twin, whose statements end when the read is cancelled.
    pub fn take(reader: &mut ReadConnection, plan: &ShapePlan, token: &CancelToken) -> Result<Scratch, OperationError> {
        let definition = plan.identity.definition.clone();
        let (connection, guard) = match reader.twins.remove(&definition) {
            Some(kept) => kept,
            None => connection::open_twin(&definition)?,
        };
        let mut scratch = Scratch { definition, connection, guard };
        scratch.run("BEGIN")?;
        let token = token.clone();
        scratch.connection.progress_handler(STEPS_PER_CALL, Some(move || token.is_cancelled()))?;
        Ok(scratch)
    }

    /// Empties the twin, and keeps it for the next read.
    pub fn give_back(mut self, reader: &mut ReadConnection) -> Result<(), OperationError> {
        self.connection.progress_handler(0, None::<fn() -> bool>)?;
        self.run("ROLLBACK")?;
        if reader.twins.len() >= KEPT_MAX {
            reader.twins.clear();
        }
        reader.twins.insert(self.definition, (self.connection, self.guard));
        Ok(())
    }

    pub fn insert(&self, plan: &ShapePlan, row: StoredRow<'_>) -> Result<(), OperationError> {
        let mut insert =
            self.connection.prepare_cached(&plan.insert).map_err(|error| query::failure(error, &self.guard))?;
        let rowid = Value::Integer(row.rowid);
        for (index, source) in plan.inserted.iter().enumerate() {
            arguments::bind_one(&mut insert, index + 1, row.value(*source, &rowid), &self.guard)?;
        }
        insert.raw_execute().map(drop).map_err(|error| query::failure(error, &self.guard))
    }

    /// The rows of the twin that belong to the shape.
    pub fn select(
        &self,
        plan: &ShapePlan,
        range: CursorRange<'_>,
        memory: &mut Reservation,
    ) -> Result<Vec<ShapeRow>, OperationError> {
        let mut rows = Vec::new();
        plan.select(&self.connection, &self.guard, range, memory, |selected, _| {
            rows.push(selected.row);
            Ok(true)
        })?;
        Ok(rows)
    }

    /// What the shape has of a row. The twin must be empty, and stays so.
    pub fn evaluate(
        &self,
        plan: &ShapePlan,
        row: StoredRow<'_>,
        memory: &mut Reservation,
    ) -> Result<Option<ShapeRow>, OperationError> {
        if let Some(row) = plan.without_sql(row, memory)? {
            return Ok(Some(row));
        }
        self.insert(plan, row)?;
        let selected = self.select(plan, (&[], &[]), memory)?.pop();
        self.run(&plan.delete)?;
        Ok(selected)
    }

    fn run(&self, sql: &str) -> Result<(), OperationError> {
        let result = self.connection.prepare_cached(sql).and_then(|mut statement| statement.raw_execute());
        result.map(drop).map_err(|error| query::failure(error, &self.guard))
    }
}
