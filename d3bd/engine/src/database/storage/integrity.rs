//! Runs `PRAGMA integrity_check` or `PRAGMA quick_check` and classifies the findings by cause.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use d3b::DatabaseId;
use d3b::api::IntegrityWarning;
use d3b::sql::message::Finding;
use d3b::sql::quoted_name;
use d3b_sqlite::error::{has_code, is_corruption};
use d3b_sqlite::metered::Metered;
use d3b_sqlite::{missing, records};
use rusqlite::{Connection, ErrorCode};

use crate::image::digest::digest;

/// Maximum length of a stored finding, in characters.
const FINDING_CHARS_MAX: usize = 300;

/// The likely cause of a finding, in increasing order of severity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    /// Valid SQL: a full-text index is out of sync with its table, or a row violates a constraint that was added later.
    Contents,
    /// A schema expression fails for some row or costs too much, so the check stopped early.
    Unchecked,
    /// Nothing shows that the finding is harmless.
    Unknown,
    /// An index does not match its table. An indexed expression may evaluate differently in another SQLite version, or
    /// after a change of the table's column names.
    Index,
    /// The rows of a `WITHOUT ROWID` table are out of order. Its application may have redefined a collation.
    KeyOrder,
    /// The file structure is corrupt.
    Structure,
}

impl Cause {
    pub fn of(finding: &str) -> Cause {
        match Finding::of(finding) {
            Finding::Structure => Cause::Structure,
            Finding::KeyOrder(_) => Cause::KeyOrder,
            Finding::Index(_) => Cause::Index,
            Finding::Ok | Finding::NullValue | Finding::Check | Finding::Type(_) | Finding::FullText(_) => {
                Cause::Contents
            }
            Finding::Other => Cause::Unknown,
        }
    }
}

/// Checks all pages and records, without evaluating the schema. An index that does not match its table does not count, because it
/// can be rebuilt.
///
/// # Errors
///
/// Fails if a page cannot be read.
pub(crate) fn find_corruption(connection: &Connection) -> rusqlite::Result<Option<String>> {
    let check = || match records::check_pages(connection)? {
        Some(finding) if Cause::of(&finding) == Cause::Structure => Ok(Some(finding.replace('\n', " "))),
        _ => digest(connection, &mut |_| true).map(|_| None),
    };
    match check() {
        Err(error) if is_corruption(&error) => Ok(Some(error.to_string())),
        checked => checked,
    }
}

/// Runs the pragma `check` and returns its most severe finding, ignoring those that `is_expected` accepts. This
/// registers stub functions on the connection and may drop its modules, so it must not serve user queries afterwards.
///
/// # Errors
///
/// Fails if the database cannot be read.
pub(crate) fn find(
    connection: &Metered<'_>,
    check: &str,
    mut is_expected: impl FnMut(&str) -> bool,
) -> rusqlite::Result<Option<(Cause, String)>> {
    let unordered = missing::unordered_indexes(connection)?;
    missing::add_stub_collations(connection, &unordered)?;
    let unwritable: BTreeSet<&str> = unordered.iter().filter(|it| it.is_primary_key).map(|it| &*it.table).collect();
    let mut worst = None;
    let mut has_missing_functions = false;
    let mut run_check = |worst: &mut Option<(Cause, String)>| -> rusqlite::Result<()> {
        has_missing_functions |=
            missing::add_functions(connection, check)?.iter().any(|it| matches!(it, missing::Missing::Function(_)));
        let mut check = connection.prepare(check)?;
        let mut rows = check.query([])?;
        while let Some(row) = rows.next()? {
            let finding: String = row.get(0)?;
            let is_expected = is_expected(&finding);
            let cause = Cause::of(&finding);
            let is_ignored = match Finding::of(&finding) {
                Finding::Ok => true,
                Finding::Structure => false,
                // Such a table cannot be written, so its order does not matter.
                Finding::KeyOrder(table) => unwritable.contains(table),
                Finding::NullValue if has_missing_functions => true,
                _ => is_expected,
            };
            if !is_ignored && worst.as_ref().is_none_or(|(known, _)| *known < cause) {
                *worst = Some((cause, finding));
            }
        }
        Ok(())
    };
    let is_sql_error = |error: &_| has_code(error, ErrorCode::Unknown);
    let mut checked = run_check(&mut worst);
    // A virtual table's tokenizer or backing table may be missing. Without the modules, SQLite checks everything else.
    if let Some(error) = checked.as_ref().err().filter(|error| is_sql_error(error)) {
        worst = worst.or_else(|| missing::of(error).is_none().then(|| (Cause::Contents, error.to_string())));
        d3b_sqlite::connection::drop_modules(connection);
        checked = run_check(&mut worst);
    }
    match checked {
        Err(error) if is_sql_error(&error) => Ok(worst.max(Some((Cause::Unchecked, error.to_string())))),
        // SQLite already reported details about this corruption before it failed.
        Err(error) if is_corruption(&error) && worst.as_ref().is_some_and(|(cause, _)| *cause >= Cause::Index) => {
            Ok(worst)
        }
        result => result.map(|()| worst),
    }
}

/// Describes a finding for the database's users, with a hint on how to fix it.
pub(crate) fn describe(cause: Cause, finding: &str) -> IntegrityWarning {
    let hint = match (cause, Finding::of(finding)) {
        (Cause::Structure | Cause::KeyOrder, _) => "see DATABASE CORRUPTION in d3b-recovery(7)".to_owned(),
        (Cause::Index, _) => "run REINDEX to rebuild the indexes".to_owned(),
        (Cause::Contents | Cause::Unchecked, Finding::FullText(table)) => {
            let table = quoted_name(table);
            format!(
                "INSERT INTO {table}({table}) VALUES('rebuild') rebuilds the full-text index; recreate it if its \
                 content table was dropped or altered"
            )
        }
        (Cause::Contents, Finding::Type(_)) => CONVERT.to_owned(),
        (Cause::Unknown, _) => "recreate the table that this names".to_owned(),
        (Cause::Contents | Cause::Unchecked, _) => "the database is still served; correct the affected rows".to_owned(),
    };
    IntegrityWarning { problem: shorten(finding), hint }
}

/// The hint for values that do not have the type of their column.
pub(crate) const CONVERT: &str =
    "joins and new indexes can miss these rows; if the column's type was changed, UPDATE t SET c = c converts them";

/// Truncates a finding to one line. SQLite may list a hundred errors in one message.
pub(crate) fn shorten(finding: &str) -> String {
    finding.replace('\n', " ").chars().take(FINDING_CHARS_MAX).collect()
}

/// Integrity warnings for databases that remain in service, each with the database name.
#[derive(Debug, Default)]
pub struct IntegrityWarnings(Mutex<BTreeMap<DatabaseId, (String, IntegrityWarning)>>);

impl IntegrityWarnings {
    pub fn of(&self, id: DatabaseId) -> Option<IntegrityWarning> {
        d3b::lock(&self.0).get(&id).map(|(_, warning)| warning.clone())
    }

    pub fn by_name(&self) -> BTreeMap<String, IntegrityWarning> {
        d3b::lock(&self.0).values().cloned().collect()
    }

    pub(crate) fn set(&self, id: DatabaseId, found: Option<(String, IntegrityWarning)>) {
        match found {
            None => drop(d3b::lock(&self.0).remove(&id)),
            Some(found) => drop(d3b::lock(&self.0).insert(id, found)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_do_not_change_a_finding() {
        let name = "w missing from index p";
        assert_eq!(Finding::of(&format!("row not in PRIMARY KEY order for {name}")), Finding::KeyOrder(name));
        assert_eq!(Finding::of("CHECK constraint failed in inverted index for FTS5 table main.f"), Finding::Check);
        for row in [
            format!("row 7 missing from index {name}"),
            format!("row 7 values differ from index {name}"),
            format!("rowid not at end-of-record for row 7 of index {name}"),
            format!("wrong # of entries in index {name}"),
            format!("index {name} stores an imprecise floating-point value for row 7"),
        ] {
            assert_eq!(Finding::of(&row), Finding::Index(name));
        }
    }

    #[test]
    fn classifies_findings_by_cause() {
        let contents = [
            "CHECK constraint failed in t",
            "NULL value in t.x",
            "non-INT value in t.x",
            "fts5: checksum mismatch for table \"f\"",
            "malformed inverted index for FTS4 table main.f",
            "unable to validate the inverted index for FTS5 table main.f: SQL logic error",
        ];
        assert!(contents.iter().all(|finding| Cause::of(finding) == Cause::Contents));
        assert_eq!(Cause::of("a finding of a later version"), Cause::Unknown);
        assert_eq!(Cause::of("row 7 missing from index i"), Cause::Index);
        assert_eq!(
            Cause::of("*** in database main ***\nTree 2 page 2: btreeInitPage() returns error code 11"),
            Cause::Structure
        );
        assert!(describe(Cause::Contents, contents[4]).hint.starts_with("INSERT INTO \"f\"(\"f\") VALUES('rebuild')"));
        assert_eq!(describe(Cause::Contents, contents[5]).hint, describe(Cause::Contents, contents[4]).hint);
        assert_eq!(describe(Cause::Contents, contents[3]).hint, describe(Cause::Contents, contents[4]).hint);
    }
}
