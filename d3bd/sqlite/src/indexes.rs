//! Computed indexes: those on expressions and virtual columns, and partial ones. Their entries may depend on the build of SQLite:
//! `'EUR ' || price` has 15 digits before release 3.52 and 17 since, and the last digit of `sin(x)` depends on the C library. With
//! the entries of another build, SQLite calls the file damaged and misses rows.
//!
//! So d3b computes them anew when a file comes in. A download may be read by any build, and only an empty index fits them all. So
//! there an index whose entries would differ is *suspended*: it gets the condition `WHERE 0`, which an upload removes again.

use std::collections::BTreeSet;
use std::ffi::c_int;

use d3b::sql::{TokenKind, tokens};
use rusqlite::{Connection, ErrorCode, ffi};

use crate::error::sqlite_error;
use crate::functions::math;
use crate::missing::{self, ask};
use crate::text::quoted_name;

/// The condition of a suspended index.
const SUSPENDED: &str = "0 /* d3b: the entries depend on the build of SQLite; create the index again without this 0 */";

/// An index that CREATE INDEX or a constraint has made.
pub struct IndexDefinition {
    pub name: String,
    pub table: String,
    /// Empty for the index of a constraint.
    pub sql: String,
}

impl IndexDefinition {
    /// The indexes for which an SQL condition on the row `s` of the schema holds.
    pub(crate) fn all(connection: &Connection, condition: &str) -> rusqlite::Result<Vec<IndexDefinition>> {
        let sql = format!(
            "SELECT s.name, tbl_name, coalesce(sql, '') FROM sqlite_schema AS s WHERE type = 'index' AND ({condition})"
        );
        let index =
            |row: &rusqlite::Row<'_>| Ok(IndexDefinition { name: row.get(0)?, table: row.get(1)?, sql: row.get(2)? });
        connection.prepare(&sql)?.query_map([], index)?.collect()
    }

    /// The definition before WHERE, and the condition after it. Both end with something else than a comment.
    pub(crate) fn split(&self) -> (&str, Option<&str>) {
        let mut at = 0;
        let mut end = 0;
        let mut split = None;
        for token in tokens(&self.sql).take_while(|token| token.kind != TokenKind::Semicolon) {
            at += token.text.len();
            if token.is("WHERE") {
                split.get_or_insert((end, at));
            }
            if token.kind != TokenKind::Space {
                end = at;
            }
        }
        split.map_or((&self.sql[..end], None), |(head, rest)| (&self.sql[..head], Some(self.sql[rest..end].trim())))
    }

    /// The definition that a suspended index has had.
    fn resumed(&self) -> Option<String> {
        let (head, Some(condition)) = self.split() else { return None };
        Some(match condition.strip_prefix(SUSPENDED)?.strip_prefix(" AND (")?.strip_suffix(')')? {
            "1" => head.to_owned(),
            condition => format!("{head} WHERE {condition}"),
        })
    }

    /// How many rows satisfy the condition of a partial index. `None` for other indexes, and if the condition fails for a row.
    fn count_selected(&self, connection: &Connection) -> rusqlite::Result<Option<i64>> {
        let (_, Some(condition)) = self.split() else { return Ok(None) };
        let sql = format!(
            "SELECT count(CASE WHEN {condition} THEN 1 END) FROM main.{} NOT INDEXED",
            quoted_name(&self.table)
        );
        match connection.query_row(&sql, [], |row| row.get(0)) {
            Err(error) if sqlite_error(&error).is_some_and(|error| error.code == ErrorCode::Unknown) => Ok(None),
            counted => counted,
        }
    }

    fn replace(&self, connection: &Connection, sql: &str) -> rusqlite::Result<()> {
        connection.execute(&format!("DROP INDEX main.{}", quoted_name(&self.name)), [])?;
        connection.execute(sql, []).map(drop)
    }
}

/// Whether a line of `PRAGMA integrity_check` is about an index.
pub fn is_about(problem: &str, index: &str) -> bool {
    problem.strip_suffix(index).is_some_and(|rest| rest.ends_with(" index "))
        || problem.strip_prefix("index ").is_some_and(|rest| rest.starts_with(&format!("{index} stores ")))
}

/// The computed indexes of a database.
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

/// Makes the computed indexes anew. An index that misses a function or a collation stays as it is:
/// nothing can change it here.
///
/// # Errors
/// The disk fails, or the rows violate a unique index.
pub fn rebuild(connection: &Connection) -> rusqlite::Result<()> {
    for index in computed(connection)? {
        match connection.execute(&format!("REINDEX main.{}", quoted_name(&index.name)), []) {
            Err(error) if missing::of(&error).is_none() => return Err(error),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(())
}

/// Gives suspended indexes their definitions and entries again.
///
/// # Errors
/// As for [`rebuild`].
pub fn resume(connection: &Connection) -> rusqlite::Result<()> {
    let resume = |index: &IndexDefinition| index.resumed().map_or(Ok(()), |sql| index.replace(connection, &sql));
    computed(connection)?.iter().try_for_each(resume)
}

/// Suspends the indexes of a copy that do not match their tables under the arithmetic of other builds. Returns their names. The
/// connection is of no use afterwards.
pub fn suspend(copy: &Connection) -> rusqlite::Result<Vec<String>> {
    copy.execute_batch("PRAGMA ignore_check_constraints=ON")?;
    let mut indexes = computed(copy)?;
    // d3b has not written the entries of an index that it cannot compute.
    indexes.retain(|it| !it.sql.is_empty() && copy.prepare(&format!("REINDEX main.{}", quoted_name(&it.name))).is_ok());
    missing::add_collations(copy)?;
    // SAFETY: an open connection. Without a list, SQLite keeps no module, and checks no virtual table.
    unsafe { ffi::sqlite3_drop_modules(copy.handle(), std::ptr::null_mut()) };
    // SQLite's check finds no entry that a partial index has too many.
    let counts = || indexes.iter().map(|index| index.count_selected(copy)).collect::<rusqlite::Result<Vec<_>>>();
    let own_counts = counts()?;
    let digits = ffi::SQLITE_DBCONFIG_FP_DIGITS;
    // SAFETY: an open connection. This setting takes an integer, and an address that may be null.
    unsafe { ffi::sqlite3_db_config(copy.handle(), digits, 15 as c_int, std::ptr::null_mut::<c_int>()) };
    let other_counts = math::with_other_rounding(counts)?;
    let mut differing: BTreeSet<usize> = (0..indexes.len()).filter(|at| own_counts[*at] != other_counts[*at]).collect();
    let mut check = |argument: &str| {
        let sql = format!("PRAGMA integrity_check({argument})");
        let mut problems = 0;
        missing::add_functions(copy, &sql)?;
        let checked = math::with_other_rounding(|| {
            copy.prepare(&sql)?.query_map([], |row| row.get::<_, String>(0))?.try_for_each(|problem| {
                let problem = problem?;
                differing.extend(indexes.iter().position(|index| is_about(&problem, &index.name)));
                problems += 1;
                Ok(())
            })
        });
        match checked {
            // An expression fails for a row, in every build.
            Err(error) if sqlite_error(&error).is_some_and(|error| error.code == ErrorCode::Unknown) => Ok(problems),
            checked => checked.map(|()| problems),
        }
    };
    for table in indexes.iter().map(|index| &index.table).collect::<BTreeSet<_>>() {
        // For one table, SQLite stops after 100 problems.
        if check(&quoted_name(table))? >= 100 {
            check(&i32::MAX.to_string())?;
            break;
        }
    }
    let suspend = |index: &IndexDefinition| {
        let (head, condition) = index.split();
        index.replace(copy, &format!("{head} WHERE {SUSPENDED} AND ({})", condition.unwrap_or("1")))?;
        Ok(index.name.clone())
    };
    differing.into_iter().map(|at| suspend(&indexes[at])).collect()
}
