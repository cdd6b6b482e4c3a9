//! Computed indexes: expression indexes, indexes on virtual generated columns, and partial indexes.
//!
//! Their entries may depend on the SQLite build: `'EUR ' || price` has 15 digits before version 3.52 and 17 since, and
//! the last digit of `sin(x)` depends on the C library. Given entries from another build, SQLite reports corruption and
//! misses rows.
//!
//! d3b therefore rebuilds them when a file is imported. A download may be read by any build, and only an empty index is
//! valid for all of them, so in downloads an index whose entries would differ is *suspended*: it gets the condition
//! `WHERE 0`, which an upload removes again.

use std::collections::BTreeSet;
use std::ffi::c_int;

use d3b::sql::message::Finding;
use d3b::sql::{quoted_name, resumed_index, split_index, suspended_index};
use rusqlite::{Connection, ErrorCode, ffi};

use crate::context::OperationContext;
use crate::error::has_code;
use crate::metered::Metered;
use crate::missing::{self, ask};
use crate::prepare::prepare_first;

/// An index created by CREATE INDEX or by a constraint.
pub struct IndexDefinition {
    pub name: String,
    pub table: String,
    /// Empty for a constraint's index.
    pub sql: String,
}

impl IndexDefinition {
    /// Returns the indexes whose `sqlite_schema` row `s` satisfies the SQL `condition`.
    ///
    /// # Errors
    ///
    /// Fails if the schema cannot be read.
    pub fn all(connection: &Connection, condition: &str) -> rusqlite::Result<Vec<IndexDefinition>> {
        let sql = format!(
            "SELECT s.name, tbl_name, coalesce(sql, '') FROM sqlite_schema AS s WHERE type = 'index' AND ({condition})"
        );
        let index =
            |row: &rusqlite::Row<'_>| Ok(IndexDefinition { name: row.get(0)?, table: row.get(1)?, sql: row.get(2)? });
        connection.prepare(&sql)?.query_map([], index)?.collect()
    }

    /// See [`split_index`].
    pub(crate) fn split(&self) -> (&str, Option<&str>) {
        split_index(&self.sql)
    }

    /// Rebuilds the index. Returns false if it needs a missing function or collation.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, or if the rows violate a unique index.
    pub fn rebuild(&self, connection: &Metered<'_>) -> rusqlite::Result<bool> {
        match connection.execute(&format!("REINDEX main.{}", quoted_name(&self.name)), []) {
            Err(error) if missing::of(&error).is_some() => Ok(false),
            rebuilt => rebuilt.map(|_| true),
        }
    }

    /// Restores and rebuilds the index if it is suspended. Returns whether it was.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, or if the rows violate a unique index.
    pub fn resume(&self, connection: &Metered<'_>) -> rusqlite::Result<bool> {
        resumed_index(&self.sql).map_or(Ok(false), |sql| self.replace(connection, &sql).map(|()| true))
    }

    fn replace(&self, connection: &Metered<'_>, sql: &str) -> rusqlite::Result<()> {
        connection.execute(&format!("DROP INDEX main.{}", quoted_name(&self.name)), [])?;
        prepare_first(connection, sql)?.raw_execute().map(drop)
    }
}

/// Returns a database's computed indexes.
///
/// # Errors
///
/// Fails if the schema cannot be read.
pub fn computed(connection: &Connection) -> rusqlite::Result<Vec<IndexDefinition>> {
    const EXPRESSION: i32 = -2;
    const VIRTUAL: u8 = 2;
    let mut computed = Vec::new();
    for index in IndexDefinition::all(connection, "1")? {
        let kinds: Vec<u8> = ask(connection, "table_xinfo", &index.table, 6)?;
        let is_computed = |column: i32| column == EXPRESSION || kinds.get(column as usize) == Some(&VIRTUAL);
        if index.split().1.is_some() || ask(connection, "index_info", &index.name, 1)?.into_iter().any(is_computed) {
            computed.push(index);
        }
    }
    Ok(computed)
}

/// Rebuilds indexes. An index that needs a missing function or collation is left alone, because nothing here can modify
/// it. One that the rows do not allow keeps its entries, with a warning.
///
/// # Errors
///
/// Fails on an I/O error, or at a limit.
pub fn rebuild(connection: &Metered<'_>, indexes: &[IndexDefinition]) -> rusqlite::Result<()> {
    for index in indexes {
        let Err(error) = index.rebuild(connection) else { continue };
        if !has_code(&error, ErrorCode::ConstraintViolation) && !has_code(&error, ErrorCode::Unknown) {
            return Err(error);
        }
        tracing::warn!(path = connection.path(), index = index.name, %error, "an index was not rebuilt");
    }
    Ok(())
}

/// Rebuilds the computed indexes, and restores the suspended ones.
///
/// # Errors
///
/// Fails on an I/O error, or if the rows violate a unique index.
pub fn resume(connection: &Metered<'_>) -> rusqlite::Result<()> {
    for index in computed(connection)? {
        if !index.resume(connection)? {
            index.rebuild(connection)?;
        }
    }
    Ok(())
}

/// Suspends the indexes of a copy that would not match their tables under another build's arithmetic, and returns their
/// names. The connection must not be reused afterwards.
///
/// # Errors
///
/// Fails if the copy cannot be read or written.
pub fn suspend(copy: &Metered<'_>) -> rusqlite::Result<Vec<String>> {
    copy.execute_batch("PRAGMA ignore_check_constraints=ON")?;
    let mut indexes = computed(copy)?;
    // d3b never wrote the entries of an index that it cannot compute.
    indexes.retain(|it| !it.sql.is_empty() && copy.prepare(&format!("REINDEX main.{}", quoted_name(&it.name))).is_ok());
    missing::add_collations(copy)?;
    // No virtual table is checked.
    crate::connection::drop_modules(copy);
    // Convert REALs to text with 15 digits, like older versions. Since 3.55, only a test control can change this.
    let digits = ffi::SQLITE_TESTCTRL_FP_DIGITS;
    // SAFETY: the connection is open. This control takes a connection, an integer and a nullable pointer.
    unsafe { ffi::sqlite3_test_control(digits, copy.handle(), 15 as c_int, std::ptr::null_mut::<c_int>()) };
    let other_build = OperationContext { rounds_up: true, ..OperationContext::default() };
    let mut differing = BTreeSet::new();
    let mut check = |argument: &str| {
        let sql = format!("PRAGMA integrity_check({argument})");
        let mut findings = 0;
        missing::add_functions(copy, &sql)?;
        let (checked, _) = other_build.run(|| {
            copy.prepare(&sql)?.query_map([], |row| row.get::<_, String>(0))?.try_for_each(|finding| {
                if let Finding::Index(name) = Finding::of(&finding?) {
                    differing.extend(indexes.iter().position(|index| index.name == name));
                }
                findings += 1;
                Ok(())
            })
        });
        match checked {
            // An expression fails for some row, in every build.
            Err(error) if has_code(&error, ErrorCode::Unknown) => Ok(findings),
            checked => checked.map(|()| findings),
        }
    };
    for table in indexes.iter().map(|index| &index.table).collect::<BTreeSet<_>>() {
        // When checking a single table, SQLite stops after 100 errors.
        if check(&quoted_name(table))? >= 100 {
            check(&i32::MAX.to_string())?;
            break;
        }
    }
    let suspend = |index: &IndexDefinition| {
        index.replace(copy, &suspended_index(&index.sql))?;
        Ok(index.name.clone())
    };
    differing.into_iter().map(|at| suspend(&indexes[at])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// SQLite takes every character outside ASCII for a letter.
    #[test]
    fn condition_consists_of_whole_tokens() {
        let sql = "CREATE INDEX i ON t(a) WHERE /* first */ \u{a0}b + \u{a0} -- last".to_owned();
        let index = IndexDefinition { name: "i".to_owned(), table: "t".to_owned(), sql };
        assert_eq!(index.split(), ("CREATE INDEX i ON t(a)", Some("\u{a0}b + \u{a0}")));
        let index = IndexDefinition { sql: "CREATE INDEX i ON t(a + ((SELECT 1 WHERE 1) IN ()))".to_owned(), ..index };
        assert_eq!(index.split(), (index.sql.as_str(), None));
    }

    #[test]
    fn suspends_partial_indexes_that_would_have_missing_or_surplus_entries() {
        let mut copy = Connection::open_in_memory().unwrap();
        let sine: f64 = copy.query_row("SELECT sin(0.5)", [], |row| row.get(0)).unwrap();
        copy.execute_batch(
            "CREATE TABLE t(x, sine);
             CREATE INDEX surplus ON t(x) WHERE sin(x) <= sine;
             CREATE INDEX missing ON t(x) WHERE sin(x) > sine;
             CREATE INDEX stable ON t(x) WHERE sin(x) > 0",
        )
        .unwrap();
        copy.execute("INSERT INTO t VALUES(0.5, ?)", [sine]).unwrap();
        assert_eq!(crate::metered::run(&mut copy, || false, suspend).unwrap(), ["surplus", "missing"]);
    }
}
