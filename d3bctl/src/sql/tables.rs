//! Fetches a database's table, view and column names.

use std::collections::BTreeMap;

use crate::error::Result;
use crate::session::Session;
use crate::sql::results::select_strings;

/// Column names by table or view name.
#[derive(Debug, Default)]
pub struct Tables(BTreeMap<String, Vec<String>>);

impl Tables {
    /// # Errors
    ///
    /// Fails if the schema query fails.
    pub fn fetch(session: &Session, db: &str) -> Result<Tables> {
        const SQL: &str = "SELECT s.name, c.name FROM sqlite_schema s, temp.pragma_table_xinfo(s.name) c \
            WHERE s.type IN ('table', 'view') AND s.name NOT LIKE 'sqlite\\_%' ESCAPE '\\' ORDER BY s.name, c.cid";
        let mut tables: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for [table, column] in select_strings(session, db, SQL)? {
            tables.entry(table).or_default().push(column);
        }
        Ok(Tables(tables))
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Returns the columns of all tables.
    pub fn columns(&self) -> impl Iterator<Item = &str> {
        self.0.values().flatten().map(String::as_str)
    }

    /// Returns one table's columns.
    pub fn columns_of(&self, table: &str) -> Option<&[String]> {
        // SQLite identifiers are case-insensitive for ASCII letters.
        let (_, columns) = self.0.iter().find(|(name, _)| name.eq_ignore_ascii_case(table))?;
        Some(columns)
    }
}

#[cfg(test)]
impl FromIterator<(String, Vec<String>)> for Tables {
    fn from_iter<I: IntoIterator<Item = (String, Vec<String>)>>(tables: I) -> Tables {
        Tables(tables.into_iter().collect())
    }
}
