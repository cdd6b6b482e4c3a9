//! Finds and orders the migrations in a directory.
//!
//! Every file that could be a migration is run, or has an [`Obstacle`], or is skipped with a warning. Only down
//! migrations are skipped silently.

use std::io;
use std::path::{Path, PathBuf};

use d3b::Digest;
use serde::Deserialize;

use super::file::{self, Annotations, Annotator, Checksums, Obstacle};
use crate::error::{Exit, Result, at, rejected};

/// Drizzle's list of migrations, which determines their order.
const JOURNAL: &str = "meta/_journal.json";
/// Marks a directory of Prisma, which runs its subdirectories in name order.
const PRISMA_LOCK: &str = "migration_lock.toml";
/// How deep subdirectories are searched for Flyway's files.
const DEPTH_MAX: usize = 16;

/// A migration on disk.
#[derive(Default)]
pub(super) struct Migration {
    /// The name of the file, or of its subdirectory.
    pub name: String,
    pub path: PathBuf,
    pub layout: Layout,
    /// See [`version`].
    pub version: Vec<u128>,
    pub checksums: Checksums,
    pub annotations: Annotations,
    /// The timestamp in Drizzle's journal.
    pub when: Option<i64>,
    pub obstacle: Option<Obstacle>,
    /// Set if only D1 would run the file, because it has no number or is not in Drizzle's journal.
    pub doubt: Option<Obstacle>,
}

/// The naming convention that a migration follows.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Layout {
    /// `1_name.sql`
    #[default]
    Plain,
    /// `1_name.up.sql`, of golang-migrate and sqlx.
    Paired,
    /// `1_name/migration.sql`
    Prisma,
    /// `1_name/up.sql`
    Diesel,
    /// A file in the journal, or `1_name/migration.sql` next to a snapshot.
    Drizzle,
    /// `V1__name.sql`
    Flyway,
    /// `B1__name.sql`, which replaces all files up to its version in a new database.
    FlywayBaseline,
    /// `R__name.sql`, which runs last, and again whenever it has changed.
    FlywayRepeatable,
}

impl Layout {
    pub fn is_flyway(self) -> bool {
        matches!(self, Layout::Flyway | Layout::FlywayBaseline | Layout::FlywayRepeatable)
    }
}

impl Migration {
    fn read(name: String, path: PathBuf, layout: Layout) -> Result<Migration> {
        let (checksums, annotations) = file::read(&path)?;
        let placeholder = annotations.placeholder_line.filter(|_| layout.is_flyway()).map(|line| {
            (line, "Flyway's placeholders are not substituted", "write the value into the file, or '$' || '{' for text")
        });
        let obstacle = (annotations.error.or(placeholder))
            .map(|(line, cause, hint)| Obstacle { cause: format!("{} line {line}: {cause}", path.display()), hint });
        let version = version(&name[usize::from(layout.is_flyway())..]);
        Ok(Migration { name, path, layout, version, checksums, annotations, when: None, obstacle, doubt: None })
    }

    /// A migration that only its own tool can run. It can still be adopted, or recorded by a baseline.
    fn unsupported(path: PathBuf, cause: &str, hint: &'static str) -> Migration {
        let name = name_of(&path);
        let version = version(name.strip_prefix('V').unwrap_or(&name));
        let checksums = Checksums { sha256: Digest::of(name.as_bytes()).to_string(), crc32: 0 };
        let obstacle = Some(Obstacle { cause: format!("{} {cause}", path.display()), hint });
        Migration { name, path, layout: Layout::Plain, version, checksums, obstacle, ..Migration::default() }
    }

    /// Returns whether the file was written for foreign keys that are on, or `None` if its tools differ in that.
    /// `tests/compat/migrations/run` checks these values against the tools.
    pub fn foreign_keys(&self) -> Option<bool> {
        match (self.annotations.annotator, self.layout) {
            (_, layout) if layout.is_flyway() => Some(false),
            (Some(Annotator::Go), _) => Some(false),
            // Drizzle's setting depends on its driver, and Diesel's on its build of SQLite.
            (Some(Annotator::Drizzle), _) | (_, Layout::Paired | Layout::Drizzle | Layout::Diesel) => None,
            _ => Some(true),
        }
    }
}

/// Returns the numbers at the start of a name, such as `[1, 10]` for `1.10_users.sql`. A date such as Diesel's
/// `2025-03-01-101500` counts as one number.
pub(super) fn version(name: &str) -> Vec<u128> {
    let is_dated = is_dated(name);
    let (first, rest) =
        name.split_at(name.find(|c: char| !(c.is_ascii_digit() || is_dated && c == '-')).unwrap_or(name.len()));
    let Ok(first) = first.replace('-', "").parse::<u128>() else { return Vec::new() };
    let rest = rest.split(['.', '_', '-']).skip(1).map_while(|part| part.parse().ok());
    let mut version: Vec<u128> = std::iter::once(first).chain(rest).collect();
    // Flyway takes 1 and 1.0 for the same version.
    while matches!(version[..], [_, .., 0]) {
        version.pop();
    }
    version
}

fn is_dated(name: &str) -> bool {
    name.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte }).take(10).eq(*b"0000-00-00")
}

/// The contents of a directory.
#[derive(Default)]
pub(super) struct Directory {
    /// In the order in which they run.
    pub migrations: Vec<Migration>,
    /// The files and subdirectories that look like migrations, each with the reason why it is none.
    pub skipped: Vec<(PathBuf, &'static str)>,
}

impl Directory {
    pub fn read(root: &Path) -> Result<Directory> {
        let mut directory = Directory::default();
        let mut files = Vec::new();
        for path in entries(root)? {
            if path.is_dir() { directory.add_subdirectory(path, &mut files)? } else { files.push(path) }
        }
        // SQL files come first, so that their companions are recognized.
        files.sort_by_key(|path| !is_sql(path));
        files.into_iter().try_for_each(|path| directory.add_file(path))?;
        let is_prisma = root.join(PRISMA_LOCK).exists() && directory.has(|layout| layout == Layout::Prisma);
        directory.sort(is_prisma);
        let journal = root.join(JOURNAL);
        if journal.exists() {
            directory.follow_journal(&journal)?;
        }
        directory.judge_unnumbered(is_prisma);
        directory.doubt_plain_files(is_prisma);
        directory.reject_unmarked_downs()?;
        Ok(directory)
    }

    fn has(&self, is_wanted: impl Fn(Layout) -> bool) -> bool {
        self.migrations.iter().any(|migration| is_wanted(migration.layout))
    }

    fn sort(&mut self, is_prisma: bool) {
        // Diesel compares timestamps as text, so their precision does not matter. The tools with flat directories use integers.
        let is_chronological = self.has(|layout| matches!(layout, Layout::Prisma | Layout::Diesel | Layout::Drizzle))
            || self.migrations.iter().any(|migration| is_dated(&migration.name));
        self.migrations.sort_by_cached_key(|Migration { name, layout, version, .. }| {
            let mut version = if is_prisma { Vec::new() } else { version.clone() };
            if let Some(first) = version.first_mut().filter(|first| is_chronological && **first >= 10_000_000) {
                *first *= 10_u128.pow(23_u32.saturating_sub(first.ilog10()));
            }
            (version.is_empty(), version, if layout.is_flyway() { stem(name).replace('_', " ") } else { name.clone() })
        });
    }

    fn add_subdirectory(&mut self, path: PathBuf, files: &mut Vec<PathBuf>) -> Result<()> {
        let name = name_of(&path);
        let nested = if path.join("snapshot.json").exists() { Layout::Drizzle } else { Layout::Prisma };
        for (file, layout) in [("migration.sql", nested), ("up.sql", Layout::Diesel)] {
            if path.join(file).is_file() {
                self.migrations.push(Migration::read(name, path.join(file), layout)?);
                return Ok(());
            }
        }
        let inner = files_below(&path, DEPTH_MAX)?;
        if inner.iter().map(|path| name_of(path)).any(|name| flyway_prefix(&name).is_some() || is_callback(&name)) {
            files.extend(inner);
        } else if !inner.is_empty() && !version(&name).is_empty() {
            let hint = "rename the file that holds the up migration, or move the directory";
            self.migrations.push(Migration::unsupported(path, "contains neither migration.sql nor up.sql", hint));
        } else if inner.iter().any(|path| is_sql(path)) {
            self.skipped.push((path, "its name does not start with a number"));
        }
        Ok(())
    }

    fn add_file(&mut self, path: PathBuf) -> Result<()> {
        let name = name_of(&path);
        let prefix = flyway_prefix(&name);
        // golang-migrate accepts any extension.
        let direction = name.rsplit('.').take(name.matches('.').count()).nth(1).map(str::to_ascii_lowercase);
        if direction.as_deref() == Some("down") || prefix == Some('U') {
            return Ok(());
        }
        let layout = match prefix {
            Some('B') => Layout::FlywayBaseline,
            Some('R') => Layout::FlywayRepeatable,
            Some(_) => Layout::Flyway,
            None if direction.as_deref() == Some("up") => Layout::Paired,
            None => Layout::Plain,
        };
        let is_numbered = prefix.is_some() || !version(&name).is_empty();
        let own_stem = name.strip_suffix("_test.go").unwrap_or(stem(&name));
        let accompanies = |other: &Migration| stem(&other.name) == own_stem || name.starts_with(&other.name);
        if let Some(other) =
            self.migrations.iter_mut().find(|other| !is_sql(&path) && is_numbered && accompanies(other))
        {
            if other.layout.is_flyway() && name.ends_with(".conf") && has_condition(&path)? {
                let cause = format!("{}: Flyway's shouldExecute is not evaluated", path.display());
                let hint = "remove that line to run the migration, or move both files out of the directory";
                other.obstacle.get_or_insert(Obstacle { cause, hint });
            }
            self.skipped.push((path, "it only accompanies another migration"));
        } else if is_numbered && path.extension().is_some_and(|extension| extension == "md" || extension == "txt") {
            self.skipped.push((path, "it is a text document"));
        } else if is_sql(&path) || (is_numbered && layout == Layout::Paired) {
            self.migrations.push(Migration::read(name, path, layout)?);
        } else if is_numbered {
            let hint =
                "apply it with its own tool before the upload, rewrite it in SQL, or move it out of the directory";
            self.migrations.push(Migration::unsupported(path, "is not an SQL file", hint));
        }
        Ok(())
    }

    fn follow_journal(&mut self, path: &Path) -> Result<()> {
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
        let mut unlisted = std::mem::take(&mut self.migrations);
        for Entry { tag, when } in journal.entries {
            let name = format!("{tag}.sql");
            let Some(index) = unlisted.iter().position(|migration| migration.name == name) else {
                let cause = format!("{} lists {name}, which is missing or listed twice", path.display());
                return Err(Exit::Rejected.with_hint(cause, "restore the file, or remove the entry"));
            };
            self.migrations.push(Migration { when: Some(when), layout: Layout::Drizzle, ..unlisted.remove(index) });
        }
        for migration in unlisted {
            let cause = format!("{} is not listed in {}", migration.name, path.display());
            let doubt = Some(Obstacle { cause, hint: "add it to the journal, or move it out of the directory" });
            let is_later = |other: &Migration| (&other.version, &other.name) > (&migration.version, &migration.name);
            let index = self.migrations.iter().position(is_later).filter(|_| !migration.version.is_empty());
            self.migrations.insert(index.unwrap_or(self.migrations.len()), Migration { doubt, ..migration });
        }
        Ok(())
    }

    /// D1 runs files without a number last, and Prisma such subdirectories. The other tools ignore them.
    fn judge_unnumbered(&mut self, is_prisma: bool) {
        let is_ordered = |migration: &Migration| match migration.layout {
            Layout::Prisma if is_prisma => true,
            layout => layout.is_flyway() || migration.when.is_some() || !migration.version.is_empty(),
        };
        let is_foreign = |it: &Migration| it.layout != Layout::Plain || it.annotations.annotator == Some(Annotator::Go);
        let (ordered, others): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.migrations).into_iter().partition(is_ordered);
        let is_flyway = ordered.iter().any(|migration| migration.layout.is_flyway());
        let ignores_them = ordered.iter().any(is_foreign);
        self.migrations = ordered;
        for migration in others {
            if is_flyway && is_callback(&migration.name) {
                let hint = "rename it to R__NAME.sql to run it whenever it changes, or move it out of the directory";
                self.migrations.push(Migration::unsupported(migration.path, "is a Flyway callback", hint));
            } else if ignores_them && !is_foreign(&migration) {
                self.skipped.push((migration.path, "its name does not start with a number"));
            } else {
                let cause = format!("migration name {} does not start with a number", migration.name);
                let doubt = Some(Obstacle { cause, hint: "rename it, or move it out of the directory" });
                self.migrations.push(Migration { doubt, ..migration });
            }
        }
    }

    /// Prisma, Diesel and Flyway ignore a numbered SQL file, which may also have been added for d3b or D1.
    fn doubt_plain_files(&mut self, is_prisma: bool) {
        let is_diesel = self.migrations.iter().any(|it| it.layout == Layout::Diesel && is_dated(&it.name));
        if !is_prisma && !is_diesel && !self.has(Layout::is_flyway) {
            return;
        }
        for migration in self.migrations.iter_mut().filter(|migration| migration.layout == Layout::Plain) {
            let cause = format!("the tool of this directory would not run {}", migration.path.display());
            migration.doubt =
                Some(Obstacle { cause, hint: "name it like the others, or move it out of the directory" });
        }
    }

    fn reject_unmarked_downs(&self) -> Result<()> {
        let is_down = |migration: &&Migration| {
            let last = stem(&migration.name).rsplit(['.', '_', '-']).next().map(str::to_ascii_lowercase);
            let is_plain = migration.layout == Layout::Plain && migration.annotations.annotator.is_none();
            is_plain && matches!(last.as_deref(), Some("down" | "undo" | "rollback" | "revert"))
        };
        let groups = self.migrations.chunk_by(|a, b| a.version == b.version).filter(|group| group.len() > 1);
        let Some(down) = groups.flatten().find(is_down) else { return Ok(()) };
        let cause = format!("{} shares its number with another file and looks like a down migration", down.name);
        Err(Exit::Rejected.with_hint(cause, "to skip it, end its name with .down.sql; to run it, renumber it"))
    }
}

/// Whether one of Flyway's script configuration files makes its migration conditional.
fn has_condition(path: &Path) -> Result<bool> {
    let bytes = std::fs::read(path).map_err(at(path))?;
    let is_condition = |line: &str| line.split('#').next().is_some_and(|setting| setting.contains("shouldExecute"));
    // Without its NULs, UTF-16 is readable too.
    Ok(String::from_utf8_lossy(&bytes).replace('\0', "").split(['\r', '\n']).any(is_condition))
}

/// Returns the first letter of a name that follows Flyway's convention, such as `V1.2__users.sql`.
fn flyway_prefix(name: &str) -> Option<char> {
    let (head, _) = name.split_once("__")?;
    let prefix = head.chars().next()?;
    let is_versioned = head.strip_prefix(['V', 'U', 'B']).is_some_and(|rest| !version(rest).is_empty());
    (is_versioned || head == "R").then_some(prefix)
}

/// Whether Flyway would run a file with this name around its migrations.
fn is_callback(name: &str) -> bool {
    let event = name.strip_prefix("before").or_else(|| name.strip_prefix("after")).unwrap_or_default();
    ["Connect", "Validate", "Migrate", "EachMigrate", "Versioned", "Repeatables"].iter().any(|it| event.starts_with(it))
}

/// Returns a directory's entries in name order, except for hidden ones.
fn entries(directory: &Path) -> Result<Vec<PathBuf>> {
    let paths = std::fs::read_dir(directory).map_err(at(directory))?.map(|entry| Ok(entry?.path()));
    let mut paths: Vec<PathBuf> = paths.collect::<io::Result<_>>().map_err(at(directory))?;
    paths.retain(|path| !name_of(path).starts_with('.'));
    paths.sort();
    Ok(paths)
}

fn files_below(directory: &Path, depth: usize) -> Result<Vec<PathBuf>> {
    let Some(depth) = depth.checked_sub(1) else {
        return Err(rejected(format!("{} is more than {DEPTH_MAX} directories deep", directory.display())));
    };
    let mut files = Vec::new();
    for path in entries(directory)? {
        if path.is_dir() { files.extend(files_below(&path, depth)?) } else { files.push(path) }
    }
    Ok(files)
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Returns a name without its last extension.
fn stem(name: &str) -> &str {
    name.rsplit_once('.').map_or(name, |(stem, _)| stem)
}

fn is_sql(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("sql"))
}
