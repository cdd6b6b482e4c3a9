//! Subqueries over tables in a shape's filter.
//!
//! They run when the shape is planned, and their results are inlined. The filter then depends only on the current row,
//! and the plan's digest covers the results. A read fails with `must-refetch` if they have changed since.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use d3b::sql::{quoted_blob, quoted_text};
use d3b::{Code, Rejection, Slot};
use d3b_engine::Changes;
use d3b_engine::reader::{ReadConnection, failure};
use d3b_sqlite::error::OperationError;
use d3b_sqlite::guard::Guard;
use d3b_sqlite::{context, missing};
use rusqlite::types::ValueRef;

use super::expression::PLACEHOLDER;
use super::term::{Relation, redact};

/// Maximum size of the results that are inlined into one filter, in bytes of SQL.
const RESULT_BYTES_MAX: usize = 512 << 10;

#[derive(Debug, Default)]
pub(super) struct Subqueries {
    /// The tables that they read.
    pub tables: Vec<Relation>,
    /// Each query, and its results at planning time.
    results: Vec<(String, String)>,
    /// Whether the client must not see the values that they read.
    is_restricted: bool,
    /// A slot at which the queries had these results.
    verified: AtomicU64,
}

impl Subqueries {
    pub fn new(is_restricted: bool) -> Subqueries {
        Subqueries { is_restricted, ..Subqueries::default() }
    }

    /// Runs `queries`, and replaces their placeholders in `filter` with the results.
    ///
    /// # Errors
    ///
    /// Fails if a query fails or the results are too large.
    pub fn inline(
        &mut self,
        reader: &ReadConnection,
        filter: &str,
        queries: Vec<String>,
    ) -> Result<String, OperationError> {
        let first = self.results.len();
        for sql in queries {
            let results = run(reader, &sql)
                .map_err(|error| if self.is_restricted { error.map_rejection(redact) } else { error })?;
            self.results.push((sql, results));
        }
        let mut inlined = String::new();
        for (at, part) in filter.split(PLACEHOLDER).enumerate() {
            let index = part.parse::<usize>().ok().filter(|_| at % 2 == 1);
            inlined += index.map_or(part, |index| self.results[first + index].1.as_str());
            if inlined.len() > filter.len() + RESULT_BYTES_MAX {
                return Err(too_large().into());
            }
        }
        Ok(inlined)
    }

    /// Memory use, in bytes.
    pub fn size(&self) -> usize {
        let columns = self.tables.iter().flat_map(|table| &table.columns);
        columns.map(|column| size_of_val(column) + column.0.len()).sum::<usize>()
            + self.results.iter().map(|(sql, results)| sql.len() + results.len()).sum::<usize>()
    }

    /// Whether an entry with these changes could affect a result.
    pub fn may_change(&self, changes: &Changes) -> bool {
        let is_read = |name: &str| self.tables.iter().any(|table| table.name.eq_ignore_ascii_case(name));
        let is_invalidated = self.tables.iter().any(|table| changes.invalidates(&table.name));
        is_invalidated || changes.schema || changes.tables.iter().any(|table| is_read(&table.name))
    }

    /// Whether the results are known to hold at slot `newest`, given that no entry after `quiet_since` affected them.
    pub fn is_verified(&self, quiet_since: Slot, newest: Slot) -> bool {
        self.results.is_empty() || (quiet_since.0..=newest.0).contains(&self.verified.load(Relaxed))
    }

    pub fn set_verified(&self, slot: Slot) {
        self.verified.store(slot.0, Relaxed);
    }

    /// Reruns the queries and compares their results.
    ///
    /// # Errors
    ///
    /// Fails if a query fails.
    pub fn have_changed(&self, reader: &ReadConnection) -> Result<bool, OperationError> {
        for (sql, results) in &self.results {
            if run(reader, sql)? != *results {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Returns a query's distinct results as sorted, comma-separated literals, which are equal on every replica.
fn run(reader: &ReadConnection, sql: &str) -> Result<String, OperationError> {
    let failed = |error| failure(error, reader.guard());
    repeatable(reader.guard(), || {
        let (mut statement, ..) = reader.cached(sql).map_err(failed)?;
        let mut rows = statement.raw_query();
        let mut literals = BTreeSet::new();
        let mut bytes = 0;
        while let Some(row) = rows.next().map_err(failed)? {
            let literal = literal(row.get_ref(0)?)?;
            let length = literal.len() + 1;
            bytes += if literals.insert(literal) { length } else { 0 };
            if bytes > RESULT_BYTES_MAX {
                return Err(too_large().into());
            }
        }
        Ok(Vec::from_iter(literals).join(","))
    })
}

/// Runs a query whose result must depend on the rows alone.
///
/// # Errors
///
/// Fails if `query` fails, compares with a missing collation, or reads the clock.
pub(super) fn repeatable<T>(
    guard: &Guard,
    query: impl FnOnce() -> Result<T, OperationError>,
) -> Result<T, OperationError> {
    let (result, report) = context::observe(|| {
        let value = query()?;
        missing::check_comparisons().map(|()| value).map_err(|error| failure(error, guard))
    });
    if result.is_ok() && report.has_read_clock {
        let rejection = Rejection::new(Code::BadRequest, "a filter must not depend on the current time");
        return Err(rejection.with_hint("use a literal timestamp, or pass it as a parameter").into());
    }
    result
}

fn literal(value: ValueRef<'_>) -> Result<String, Rejection> {
    Ok(match value {
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) if bytes.len() > RESULT_BYTES_MAX => return Err(too_large()),
        ValueRef::Null => "NULL".to_owned(),
        ValueRef::Integer(integer) => integer.to_string(),
        ValueRef::Real(real) => format!("{real:e}").replace("inf", "9e999"),
        ValueRef::Text(bytes) => {
            let text = str::from_utf8(bytes)
                .map_err(|_| Rejection::new(Code::SqlError, "a subquery returned text that is not valid UTF-8"))?;
            quoted_text(text).replace('\0', "'||char(0)||'")
        }
        ValueRef::Blob(bytes) => quoted_blob(bytes),
    })
}

fn too_large() -> Rejection {
    Rejection::new(Code::TooLarge, format!("a filter's subqueries return more than {} KiB", RESULT_BYTES_MAX >> 10))
        .with_hint("select groups of rows, such as projects, instead of single rows")
}
