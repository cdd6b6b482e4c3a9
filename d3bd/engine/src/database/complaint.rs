//! What `PRAGMA integrity_check` and `PRAGMA quick_check` find in a database, and who can have caused it.

use std::collections::BTreeMap;
use std::ffi::CStr;

use d3b::DatabaseId;
use d3b::api::Complaint;
use d3b_sqlite::error::{is_corruption, sqlite_error};
use d3b_sqlite::indexes::is_about;
use d3b_sqlite::missing;
use d3b_sqlite::text::quoted_name;
use rusqlite::{Connection, ErrorCode, ffi};

/// The longest problem that is kept, in characters.
const PROBLEM_MAX: usize = 300;

/// What can have caused a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Cause {
    /// SQL, as SQLite allows it: a full-text index lags behind its table, or a row violates a constraint that was added later.
    Contents,
    /// An expression of the schema fails for a row, so the check has ended early.
    Unchecked,
    /// An index does not match its table. SQL alone cannot do that. But the index may be on an expression whose value has
    /// changed with a release of SQLite.
    Index,
    /// The structure of the file is broken.
    Structure,
}

impl Cause {
    fn of(problem: &str) -> Cause {
        let index =
            ["wrong # of entries in index ", "non-unique entry in index ", "rowid not at end-of-record for row "];
        if problem.starts_with("*** in database ") {
            Cause::Structure
        } else if index.iter().any(|known| problem.starts_with(known))
            || problem.starts_with("row ") && problem.contains(" missing from index ")
        {
            Cause::Index
        } else {
            Cause::Contents
        }
    }
}

/// Runs one of the two checks, and returns the worst problem that it finds, but none about the `excused` indexes. The connection
/// gets stand-ins and may lose its modules, so no user may get it.
///
/// # Errors
/// The database cannot be read.
pub(crate) fn find(
    connection: &Connection,
    check: &str,
    excused: &[String],
) -> rusqlite::Result<Option<(Cause, String)>> {
    let lacks_collations = !missing::add_collations(connection)?.is_empty();
    let mut worst = None;
    let mut lacks_functions = false;
    let mut look = |worst: &mut Option<(Cause, String)>| -> rusqlite::Result<()> {
        lacks_functions |= missing::add_functions(connection, check)?.iter().any(|it| it.starts_with("function"));
        let mut check = connection.prepare(check)?;
        let mut rows = check.query([])?;
        while let Some(row) = rows.next()? {
            let problem: String = row.get(0)?;
            let cause = Cause::of(&problem);
            let is_excused = lacks_collations && problem.starts_with("row not in PRIMARY KEY order")
                || lacks_functions && problem.starts_with("NULL value in")
                || cause != Cause::Structure && excused.iter().any(|index| is_about(&problem, index));
            if problem != "ok" && !is_excused && worst.as_ref().is_none_or(|(known, _)| *known < cause) {
                *worst = Some((cause, problem));
            }
        }
        Ok(())
    };
    let is_of_sql = |error: &_| sqlite_error(error).is_some_and(|error| error.code == ErrorCode::Unknown);
    let mut looked = look(&mut worst);
    // A virtual table may lack its tokenizer, or its table was dropped. Without the modules, SQLite checks all the rest.
    if let Some(error) = looked.as_ref().err().filter(|error| is_of_sql(error)) {
        worst = worst.or_else(|| missing::of(error).is_none().then(|| (Cause::Contents, error.to_string())));
        keep_modules(connection, &[]);
        looked = look(&mut worst);
    }
    match looked {
        Err(error) if is_of_sql(&error) => Ok(worst.max(Some((Cause::Unchecked, error.to_string())))),
        // SQLite has said more about the same damage before it gave up.
        Err(error) if is_corruption(&error) && worst.as_ref().is_some_and(|(cause, _)| *cause >= Cause::Index) => {
            Ok(worst)
        }
        result => result.map(|()| worst),
    }
}

/// Removes all modules of virtual tables from a connection but some.
pub(crate) fn keep_modules(connection: &Connection, modules: &[&CStr]) {
    let mut names: Vec<_> = modules.iter().map(|name| name.as_ptr()).chain([std::ptr::null()]).collect();
    // SAFETY: the handle is that of an open connection, and the list of C strings ends with a null pointer.
    unsafe { ffi::sqlite3_drop_modules(connection.handle(), names.as_mut_ptr()) };
}

/// Describes a problem for the users of the database, and says what helps.
pub(crate) fn describe((cause, problem): (Cause, &str)) -> Complaint {
    let hint = match cause {
        Cause::Structure => "see A DATABASE IS DAMAGED in d3b-recovery(7)".to_owned(),
        Cause::Index => "REINDEX makes the indexes anew from their tables".to_owned(),
        Cause::Contents | Cause::Unchecked => match problem
            .split_once(" inverted index for FTS")
            .and_then(|(_, rest)| rest.split_once(" main."))
        {
            Some((_, table)) => {
                let table = quoted_name(table.split(':').next().unwrap_or(table));
                format!("INSERT INTO {table}({table}) VALUES('rebuild') makes the full-text index anew from its table")
            }
            None => "the database is served all the same; change the rows that are meant".to_owned(),
        },
    };
    Complaint { problem: shorten(problem), hint }
}

/// A problem as one line. SQLite may list a hundred.
pub(crate) fn shorten(problem: &str) -> String {
    problem.replace('\n', " ").chars().take(PROBLEM_MAX).collect()
}

/// What SQLite finds wrong with databases that are served, each with its name.
#[derive(Debug, Default)]
pub(crate) struct Complaints(BTreeMap<DatabaseId, (String, Complaint)>);

impl Complaints {
    pub fn of(&self, id: DatabaseId) -> Option<Complaint> {
        self.0.get(&id).map(|(_, complaint)| complaint.clone())
    }

    pub fn by_name(&self) -> BTreeMap<String, Complaint> {
        self.0.values().cloned().collect()
    }

    pub fn set(&mut self, id: DatabaseId, found: Option<(String, Complaint)>) {
        match found {
            None => drop(self.0.remove(&id)),
            Some(found) => drop(self.0.insert(id, found)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_sql_cannot_do_is_blamed_on_the_file() {
        let contents = [
            "CHECK constraint failed in t",
            "NULL value in t.x",
            "malformed inverted index for FTS4 table main.f",
            "unable to validate the inverted index for FTS5 table main.f: SQL logic error",
        ];
        assert!(contents.iter().all(|problem| Cause::of(problem) == Cause::Contents));
        assert_eq!(Cause::of("row 7 missing from index i"), Cause::Index);
        assert_eq!(
            Cause::of("*** in database main ***\nTree 2 page 2: btreeInitPage() returns error code 11"),
            Cause::Structure
        );
        assert!(
            describe((Cause::Contents, contents[2])).hint.starts_with("INSERT INTO \"f\"(\"f\") VALUES('rebuild')")
        );
        assert_eq!(describe((Cause::Contents, contents[3])).hint, describe((Cause::Contents, contents[2])).hint);
    }
}
