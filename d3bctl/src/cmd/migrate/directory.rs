//! Finds and orders the migrations in a directory.

use std::io;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::file::checksum;
use crate::error::{Exit, Result, at, rejected};

/// Drizzle's list of migrations, which determines their order.
const JOURNAL: &str = "meta/_journal.json";

/// A migration on disk.
pub(super) struct Migration {
    /// The name of the file, or of its subdirectory.
    pub name: String,
    pub path: PathBuf,
    pub sha256: String,
    /// The timestamp in Drizzle's journal.
    pub when: Option<i64>,
}

impl Migration {
    /// Returns the leading digits of the name. A date such as Diesel's `2025-03-01-101500` counts as one number.
    pub fn digits(&self) -> String {
        let is_dated = self.is_dated();
        let prefix = self.name.chars().take_while(|c| c.is_ascii_digit() || (is_dated && *c == '-'));
        prefix.filter(char::is_ascii_digit).collect()
    }

    fn is_dated(&self) -> bool {
        let shape = self.name.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte });
        shape.take(10).eq(*b"0000-00-00")
    }

    /// Returns the sort key, such as `[1, 10]` for `1.10_users.sql`. It is empty if the name has no number.
    fn version(&self) -> Vec<u128> {
        if self.is_dated() {
            // Comparable with a YYYYMMDDHHMMSS timestamp.
            return format!("{:0<14.14}", self.digits()).parse().into_iter().collect();
        }
        let Ok(first) = self.digits().parse() else { return Vec::new() };
        let rest = self.name.split(['.', '_', '-']).skip(1).map_while(|part| part.parse().ok());
        std::iter::once(first).chain(rest).collect()
    }
}

/// Returns a directory's migrations in the order in which they run.
pub(super) fn read(directory: &Path) -> Result<Vec<Migration>> {
    let mut migrations = Vec::new();
    for path in entries(directory)? {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if let Some(path) = up_file(path, &name)? {
            migrations.push(Migration { name, sha256: checksum(&path)?, path, when: None });
        }
    }
    if migrations.is_empty() {
        return Err(rejected(format!("{} contains no migrations", directory.display())));
    }
    let journal = directory.join(JOURNAL);
    if journal.exists() { in_journal_order(migrations, &journal) } else { in_numeric_order(migrations) }
}

fn entries(directory: &Path) -> Result<Vec<PathBuf>> {
    let paths = std::fs::read_dir(directory).map_err(at(directory))?.map(|entry| Ok(entry?.path()));
    paths.collect::<io::Result<_>>().map_err(at(directory))
}

fn is_sql(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("sql"))
}

/// Returns the SQL file for a directory entry, or `None` if the entry is not an up migration.
fn up_file(path: PathBuf, name: &str) -> Result<Option<PathBuf>> {
    if name.starts_with('.') || name.to_ascii_lowercase().ends_with(".down.sql") {
        return Ok(None);
    }
    if !path.is_dir() {
        return Ok(is_sql(&path).then_some(path));
    }
    let inner = ["migration.sql", "up.sql"].into_iter().map(|name| path.join(name)).find(|inner| inner.is_file());
    if inner.is_none()
        && name.starts_with(|c: char| c.is_ascii_digit())
        && entries(&path)?.iter().any(|path| is_sql(path))
    {
        let cause = format!("{} contains neither migration.sql nor up.sql", path.display());
        return Err(Exit::Rejected.with_hint(cause, "rename the file that holds the up migration"));
    }
    Ok(inner)
}

fn in_numeric_order(mut migrations: Vec<Migration>) -> Result<Vec<Migration>> {
    migrations.sort_by_cached_key(|migration| (migration.version(), migration.name.clone()));
    for group in migrations.chunk_by(|a, b| a.version() == b.version()) {
        if group[0].version().is_empty() {
            let cause = format!("migration name {} does not start with a number", group[0].name);
            return Err(Exit::Rejected.with_hint(cause, "rename it, or move it out of the directory"));
        }
        let is_down = |migration: &&Migration| {
            let name = migration.name.to_ascii_lowercase();
            let last = name.trim_end_matches(".sql").rsplit(['.', '_', '-']).next();
            matches!(last, Some("down" | "undo" | "rollback" | "revert"))
        };
        if let Some(down) = group.iter().find(is_down).filter(|_| group.len() > 1) {
            let cause = format!("{} shares its number with another file and looks like a down migration", down.name);
            return Err(
                Exit::Rejected.with_hint(cause, "to skip it, end its name with .down.sql; to run it, renumber it")
            );
        }
    }
    Ok(migrations)
}

fn in_journal_order(mut migrations: Vec<Migration>, path: &Path) -> Result<Vec<Migration>> {
    #[derive(Deserialize)]
    struct Journal {
        entries: Vec<Entry>,
    }
    #[derive(Deserialize)]
    struct Entry {
        tag: String,
        when: i64,
    }
    let text = std::fs::read(path).map_err(at(path))?;
    let journal: Journal = serde_json::from_slice(&text).map_err(io::Error::from).map_err(at(path))?;
    let mut ordered = Vec::new();
    for Entry { tag, when } in journal.entries {
        let name = format!("{tag}.sql");
        let Some(index) = migrations.iter().position(|migration| migration.name == name) else {
            let cause = format!("{} lists {name}, which is missing or listed twice", path.display());
            return Err(Exit::Rejected.with_hint(cause, "restore the file, or remove the entry"));
        };
        ordered.push(Migration { when: Some(when), ..migrations.swap_remove(index) });
    }
    if let Some(unlisted) = migrations.first() {
        let cause = format!("{} is not listed in {}", unlisted.name, path.display());
        return Err(Exit::Rejected.with_hint(cause, "add it to the journal, or move it out of the directory"));
    }
    Ok(ordered)
}
