//! The `migrate` command: applies pending numbered SQL files from a directory.
//!
//! Each file is applied atomically together with its row in `d3b_migrations`. The migration number is that table's
//! primary key, so a file is applied only once even by concurrent runs.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::path::{Path, PathBuf};

use d3b::api::SlotResponse;
use d3b::client::Body;
use d3b::{Code, Value, sql};
use serde::Serialize;

use super::script;
use crate::cli::Migrate;
use crate::error::{Result, at, rejected};
use crate::output::progress::Indicator;
use crate::output::{Column, Output, columns, json};
use crate::session::Session;
use crate::sql::results::select;
use crate::transfer::InputFile;

const CREATE: &str = "CREATE TABLE IF NOT EXISTS d3b_migrations(number INTEGER PRIMARY KEY, name TEXT NOT NULL, \
    sha256 TEXT NOT NULL, applied TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP)";
const INSERT: &str = "INSERT INTO d3b_migrations(number, name, sha256)";

/// A migration file.
struct Migration {
    name: String,
    path: PathBuf,
}

/// The result for one file.
#[derive(Serialize)]
struct MigrationStatus {
    file: String,
    /// `applied` if this run applied it, otherwise `present`.
    state: &'static str,
    /// Set only if this run applied the file.
    #[serde(skip_serializing_if = "Option::is_none")]
    slot: Option<u64>,
}

const COLUMNS: &[Column<MigrationStatus>] = columns![file, state, slot,];

pub(super) fn run(arguments: &Migrate, session: &Session, output: &mut Output) -> Result<()> {
    session.reject_key()?;
    let Migrate { db, directory } = arguments;
    let migrations = read(directory)?;
    let mut present = applied(session, db)?;
    // Verify all checksums before changing anything.
    for (number, migration) in &migrations {
        present.get(number).map_or(Ok(()), |sha256| migration.check(sha256, session))?;
    }
    let mut done = Vec::new();
    let result = migrations.iter().try_for_each(|(number, migration)| {
        let mut slot = None;
        if !present.contains_key(number) {
            slot = migration.apply(*number, session, db)?;
            if slot.is_none() && !session.settings.flags.dry_run {
                // A concurrent run applied it.
                present = applied(session, db)?;
                present.get(number).map_or(Ok(()), |sha256| migration.check(sha256, session))?;
            }
        }
        let state = if slot.is_some() { "applied" } else { "present" };
        done.push(MigrationStatus { file: migration.name.clone(), state, slot });
        Ok(())
    });
    // List the applied files even after an error.
    if !session.settings.flags.dry_run {
        output.list(&json(&done), COLUMNS, &done)?;
    }
    result
}

/// Reads a directory's migrations, ordered by number.
fn read(directory: &Path) -> Result<BTreeMap<i64, Migration>> {
    let mut migrations: BTreeMap<i64, Migration> = BTreeMap::new();
    for entry in std::fs::read_dir(directory).map_err(at(directory))? {
        let path = entry.map_err(at(directory))?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        // Prisma and Diesel use one directory per migration.
        let inner = ["migration.sql", "up.sql"].into_iter().map(|name| path.join(name)).find(|inner| inner.is_file());
        let path = inner.unwrap_or(path);
        if path.extension().is_none_or(|extension| !extension.eq_ignore_ascii_case("sql")) {
            continue;
        }
        let digits = name.len() - name.trim_start_matches(|c: char| c.is_ascii_digit()).len();
        let number = name[..digits].parse();
        let number = number.map_err(|_| rejected(format!("migration name {name} does not start with a number")))?;
        if let Some(other) = migrations.insert(number, Migration { name: name.clone(), path }) {
            return Err(rejected(format!("{} and {name} have the same number", other.name)));
        }
    }
    if migrations.is_empty() {
        return Err(rejected(format!("{} contains no .sql files", directory.display())));
    }
    Ok(migrations)
}

/// Returns the numbers and digests of the applied migrations.
fn applied(session: &Session, db: &str) -> Result<BTreeMap<i64, String>> {
    let rows = match select(session, db, "SELECT number, sha256 FROM d3b_migrations") {
        Err(error) if error.to_string() == "no such table: d3b_migrations" => Vec::new(),
        rows => rows?,
    };
    let pairs = rows.into_iter().filter_map(|row| match <[Value; 2]>::try_from(row) {
        Ok([Value::Integer(number), Value::Text(sha256)]) => Some((number, sha256)),
        _ => None,
    });
    Ok(pairs.collect())
}

/// Returns the length of a file without its down migration.
fn length_of_up(file: &InputFile) -> io::Result<u64> {
    let mut lines = BufReader::new(file.rewound()?);
    let mut length = 0;
    let mut down = None;
    loop {
        let mut line = Vec::new();
        let read = lines.by_ref().take(64).read_until(b'\n', &mut line)?;
        if read == 0 {
            return Ok(down.unwrap_or(length));
        }
        match part_after(&String::from_utf8_lossy(&line)) {
            Some(MigrationPart::Down) => down = down.or(Some(length)),
            Some(MigrationPart::Up) if down.is_some() => {
                return Err(io::Error::other("the up migration must come before the down migration"));
            }
            Some(MigrationPart::Up) | None => {}
        }
        length += (read + if line.ends_with(b"\n") { 0 } else { lines.skip_until(b'\n')? }) as u64;
    }
}

enum MigrationPart {
    Up,
    Down,
}

/// Recognizes the section markers of goose, sql-migrate, dbmate, node-sqlite, node-pg-migrate, Play, MyBatis and tern.
fn part_after(line: &str) -> Option<MigrationPart> {
    let line = line.trim_start();
    let comment = line.strip_prefix("--").or_else(|| line.strip_prefix('#'))?.to_ascii_lowercase();
    let words: Vec<&str> = comment.split([' ', '\t', '\r', '\n', '-', ':']).filter(|word| !word.is_empty()).collect();
    match words[..] {
        ["+goose" | "+migrate" | "migrate", "up", ..] | ["up" | "!ups"] | ["up", "migration"] => {
            Some(MigrationPart::Up)
        }
        ["+goose" | "+migrate" | "migrate", "down", ..]
        | ["down" | "!downs" | "//@undo"]
        | ["down", "migration"]
        | ["create", "above", "/", "drop", "below"] => Some(MigrationPart::Down),
        _ => None,
    }
}

impl Migration {
    /// Opens the file and computes its SHA-256.
    fn open(&self, session: &Session) -> Result<(InputFile, String)> {
        let file = InputFile::open(&self.path)?;
        let progress = Indicator::bytes(&session.settings, format!("reading {}", self.name), Some(file.length));
        let digest = file.digest(&progress).map_err(at(&self.path))?;
        Ok((file, digest.to_string()))
    }

    fn check(&self, applied: &str, session: &Session) -> Result<()> {
        if self.open(session)?.1 == applied {
            return Ok(());
        }
        let name = &self.name;
        Err(rejected(format!("{name} has changed since it was applied; put the change in a new migration")))
    }

    /// Applies the file. Returns its slot, or `None` if a concurrent run applied it.
    fn apply(&self, number: i64, session: &Session, db: &str) -> Result<Option<u64>> {
        const PREAMBLE_STATEMENTS: usize = 2;
        let (mut file, sha256) = self.open(session)?;
        file.length = length_of_up(&file).map_err(at(&self.path))?;
        let preamble = format!("{CREATE};\n{INSERT} VALUES({number}, {}, '{sha256}');\n", sql::quoted_text(&self.name));
        let text = Body::bytes(preamble).then(file.body().map_err(at(&self.path))?);
        match script::send(script::request(db, text, session), session) {
            Ok(None) => Ok(None),
            Ok(Some(response)) => Ok(Some(response.json::<SlotResponse>()?.slot)),
            Err(error) if error.is(Code::Constraint) && error.statement() == Some(1) => Ok(None),
            Err(error) => Err(match error.statement().and_then(|index| index.checked_sub(PREAMBLE_STATEMENTS)) {
                Some(index) => script::locate_in_file(error, &file, index, &format!("{} line", self.name), session, db),
                None => error,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_ordered_by_their_numbers() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str| std::fs::write(directory.path().join(name), "SELECT 1").unwrap();
        assert!(read(directory.path()).is_err());
        ["10-b.sql", "9.sql", "0002_a.sql", "README"].into_iter().for_each(write);
        let names: Vec<String> = read(directory.path()).unwrap().into_values().map(|file| file.name).collect();
        assert_eq!(names, ["0002_a.sql", "9.sql", "10-b.sql"]);
        write("2_again.sql");
        assert!(read(directory.path()).is_err_and(|error| error.to_string().contains("the same number")));
        std::fs::remove_file(directory.path().join("2_again.sql")).unwrap();
        write("x.sql");
        assert!(read(directory.path()).is_err());
    }
}
