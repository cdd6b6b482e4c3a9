//! An empty in-memory copy of a table. Rows inserted into it get the table's affinities, collations and generated
//! columns.

use d3b::Value;
use d3b_engine::reader::{CancelToken, ReadConnection, STEPS_PER_CALL, failure, filter_functions};
use d3b_sqlite::arguments;
use d3b_sqlite::error::OperationError;
use d3b_sqlite::guard::Guard;
use d3b_sqlite::prepare::Cached;
use d3b_sqlite::reservation::Reservation;
use rusqlite::Connection;

use super::plan::{CursorRange, ShapePlan, ShapeRow, StoredRow};

/// Number of scratch tables that a connection caches for later reads.
const CACHED_MAX: usize = 4;

pub(super) struct Scratch<'p> {
    plan: &'p ShapePlan,
    connection: Connection,
    guard: Guard,
}

impl<'p> Scratch<'p> {
    /// Returns an empty scratch table whose statements are interrupted when the read is cancelled.
    ///
    /// # Errors
    ///
    /// Fails if the scratch table cannot be created or its transaction cannot be started.
    pub fn take(reader: &mut ReadConnection, plan: &'p ShapePlan, token: &CancelToken) -> Result<Self, OperationError> {
        let definition = &plan.identity.definition;
        let (connection, guard) = match reader.scratch_tables.remove(definition) {
            Some(cached) => cached,
            None => filter_functions::open_scratch_table(definition, &plan.identity.encoding)?,
        };
        let mut scratch = Scratch { plan, connection, guard };
        scratch.run("BEGIN")?;
        scratch.connection.progress_handler(STEPS_PER_CALL, Some(token.probe()))?;
        Ok(scratch)
    }

    /// Empties the scratch table and caches it for the next read.
    ///
    /// # Errors
    ///
    /// Fails if the scratch table cannot be reset.
    pub fn release(mut self, reader: &mut ReadConnection) -> Result<(), OperationError> {
        self.connection.progress_handler(0, None::<fn() -> bool>)?;
        self.run("ROLLBACK")?;
        if reader.scratch_tables.len() >= CACHED_MAX {
            reader.scratch_tables.clear();
        }
        reader.scratch_tables.insert(self.plan.identity.definition.clone(), (self.connection, self.guard));
        Ok(())
    }

    /// # Errors
    ///
    /// Fails if a value cannot be bound or the insert fails.
    pub fn insert(&self, row: StoredRow<'_>) -> Result<(), OperationError> {
        let mut insert =
            Cached::prepare(&self.connection, &self.plan.insert).map_err(|error| failure(error, &self.guard))?;
        let rowid = Value::Integer(row.rowid);
        for (index, source) in self.plan.inserted.iter().enumerate() {
            arguments::bind_one(&mut insert, index + 1, row.value(*source, &rowid), &self.guard)?;
        }
        insert.raw_execute().map(drop).map_err(|error| failure(error, &self.guard))
    }

    /// Returns the rows in the scratch table that belong to the shape.
    ///
    /// # Errors
    ///
    /// Fails if the shape's SQL fails or the result exceeds the memory limit.
    pub fn select(&self, range: CursorRange<'_>, memory: &mut Reservation) -> Result<Vec<ShapeRow>, OperationError> {
        let mut rows = Vec::new();
        self.plan.select(&self.connection, &self.guard, range, memory, |_, row, _| {
            rows.push(row);
            Ok(true)
        })?;
        Ok(rows)
    }

    /// Filters and projects one row. The scratch table must be empty, and is left empty.
    ///
    /// # Errors
    ///
    /// Fails if the shape's SQL fails or the result exceeds the memory limit.
    pub fn evaluate(&self, row: StoredRow<'_>, memory: &mut Reservation) -> Result<Option<ShapeRow>, OperationError> {
        if let Some(row) = self.plan.without_sql(row, memory)? {
            return Ok(Some(row));
        }
        self.insert(row)?;
        let selected = self.select(CursorRange::default(), memory)?.pop();
        self.run(&self.plan.delete)?;
        Ok(selected)
    }

    fn run(&self, sql: &str) -> Result<(), OperationError> {
        let result = Cached::prepare(&self.connection, sql).and_then(|mut statement| statement.raw_execute());
        result.map(drop).map_err(|error| failure(error, &self.guard))
    }
}
