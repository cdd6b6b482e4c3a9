//! Computed indexes: those on expressions and virtual columns, and partial ones. Their entries may depend on the build of SQLite:
//! `'EUR ' || price` has 15 digits before release 3.52 and 17 since, and the last digit of `sin(x)` depends on the C library. With
//! the entries of another build, SQLite calls the file damaged and misses rows.
//!
//! So d3b computes them anew when a file comes in. A download may be read by any build, and only an empty index fits them all. So
//! there an index whose entries would differ is *suspended*: it gets the condition `WHERE 0`, which an upload removes again.

use std::ffi::c_int;

use d3b::sql::{TokenKind, tokens};
use rusqlite::{Connection, ErrorCode, ffi};

use crate::error::sqlite_error;
use crate::functions::math;
use crate::missing;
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

    /// Whether a line of `PRAGMA integrity_check` is about this index.
    pub fn is_named_in(&self, problem: &str) -> bool {
        problem.strip_suffix(&self.name).is_some_and(|rest| rest.ends_with(" index "))
            || problem.strip_prefix("index ").is_some_and(|rest| rest.starts_with(&format!("{} stores ", self.name)))
    }

    /// The definition before WHERE, and the condition after it. Both end with something else than a comment.
    pub(crate) fn split(&self) -> (&str, Option<&str>) {
        let (mut at, mut end, mut split) = (0, 0, None);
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

    fn replace(&self, connection: &Connection, sql: &str) -> rusqlite::Result<()> {
        connection.execute(&format!("DROP INDEX main.{}", quoted_name(&self.name)), [])?;
        connection.execute(sql, []).map(drop)
    }
}

/// The computed indexes of a database.
pub fn computed(connection: &Connection) -> rusqlite::Result<Vec<IndexDefinition>> {
    let condition = "(SELECT partial FROM pragma_index_list(s.tbl_name) AS l WHERE l.name = s.name) \
        OR EXISTS (SELECT 1 FROM pragma_index_info(s.name) \
            WHERE cid = -2 OR cid IN (SELECT cid FROM pragma_table_xinfo(s.tbl_name) WHERE hidden = 2))";
    IndexDefinition::all(connection, condition)
}

/// The indexes whose order comes from a collation that d3b lacks.
pub fn with_missing_collation(connection: &Connection) -> rusqlite::Result<Vec<IndexDefinition>> {
    let condition =
        "EXISTS (SELECT 1 FROM pragma_index_xinfo(s.name) WHERE upper(coll) NOT IN ('BINARY', 'NOCASE', 'RTRIM'))";
    IndexDefinition::all(connection, condition)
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
    let digits = rusqlite::config::DbConfig::SQLITE_DBCONFIG_FP_DIGITS as c_int;
    // SAFETY: an open connection. This setting takes an integer, and an address that may be null.
    unsafe { ffi::sqlite3_db_config(copy.handle(), digits, 15 as c_int, std::ptr::null_mut::<c_int>()) };
    copy.execute_batch("PRAGMA ignore_check_constraints=ON")?;
    let (mut indexes, mut suspended) = (computed(copy)?, Vec::new());
    indexes.retain(|index| !index.sql.is_empty());
    while let Some(table) = indexes.first().map(|index| index.table.clone()) {
        let check = || {
            let mut check = copy.prepare(&format!("PRAGMA integrity_check({})", quoted_name(&table)))?;
            check.query_map([], |row| row.get(0))?.collect::<rusqlite::Result<Vec<String>>>()
        };
        let problems = match math::with_other_rounding(check) {
            Err(error) if sqlite_error(&error).is_some_and(|error| error.code == ErrorCode::Unknown) => Vec::new(),
            problems => problems?,
        };
        // SQLite stops after 100 problems, so the table is checked again without this index.
        match indexes.iter().position(|index| problems.iter().any(|problem| index.is_named_in(problem))) {
            None => indexes.retain(|index| index.table != table),
            Some(at) => {
                let index = indexes.remove(at);
                let (head, condition) = index.split();
                index.replace(copy, &format!("{head} WHERE {SUSPENDED} AND ({})", condition.unwrap_or("1")))?;
                suspended.push(index.name);
            }
        }
    }
    Ok(suspended)
}
