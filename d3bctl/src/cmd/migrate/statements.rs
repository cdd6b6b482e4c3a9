//! Turns a migration into a script that gives the result which its author intended.
//!
//! A file runs with the setting of `PRAGMA foreign_keys` that its own tool uses. Two mistakes that the tools make silently
//! are prevented: a table rebuild never deletes the rows that refer to the table, and never fills a column with its name.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::io::{BufWriter, Write as _};

use d3b::Reason;
use d3b::client::Body;
use d3b::script::{ScriptError, ScriptReader};
use d3b::session::Flag;
use d3b::sql::pragma::{NO_OPERATION, is_true};
use d3b::sql::{self, Sql, StatementInfo, TransactionControl, Vacuum};

use super::directory::Migration;
use super::file::Checksums;
use crate::cmd::script;
use crate::error::{CliError, ErrorLocation, Result, at, rejected, temporary};
use crate::transfer::InputFile;

/// Counts each table's rows that have no parent, before and after the file. The last statement fails if a table has more.
const CHECK_BEFORE: [&str; 2] = [
    "CREATE TEMP TABLE d3b_orphans(child COLLATE NOCASE, count CHECK(count > 0))",
    "INSERT INTO temp.d3b_orphans SELECT \"table\", count(*) FROM temp.pragma_foreign_key_check(NULL, 'main') GROUP BY 1",
];
const CHECK_AFTER: &str = "INSERT INTO temp.d3b_orphans SELECT \"table\", 0 FROM temp.pragma_foreign_key_check(NULL, 'main') \
    GROUP BY 1 HAVING count(*) > (SELECT total(count) FROM temp.d3b_orphans WHERE child = \"table\")";

/// How a file's foreign keys are enforced.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Enforcement {
    /// They start on. The server refuses a `DROP TABLE` that would change other tables.
    On,
    /// They stay on, and `DROP TABLE` may change other tables.
    Cascading,
    /// They start off.
    Off,
    /// They stay off, and the file fails if it leaves more rows without a parent than there were. This is SQLite's
    /// [procedure for schema changes](https://sqlite.org/lang_altertable.html#otheralter).
    Checked,
}

/// A migration that is ready to send.
pub(super) struct Script<'a> {
    migration: &'a Migration,
    source: InputFile,
    /// The statements before the file's.
    before: Vec<String>,
    /// The file's statements.
    text: InputFile,
    count: usize,
    after: Vec<&'static str>,
    /// The indexes of the file's statements in which [`strict_names`] has changed something.
    strict: Vec<usize>,
    pub enforcement: Enforcement,
    /// The tables that the file drops. All names are in lowercase.
    pub dropped: HashSet<String>,
    /// The tables that it fills as if a drop had emptied them, each with the dropped tables in question. Their rows come from an earlier
    /// copy, or the drop was no rebuild.
    pub restored: HashMap<String, HashSet<String>>,
}

impl<'a> Script<'a> {
    /// `bookkeeping` runs first.
    pub fn new(migration: &'a Migration, enforcement: Enforcement, bookkeeping: &[String]) -> Result<Script<'a>> {
        let Migration { name, path, annotations, .. } = migration;
        let source = InputFile::open(path)?;
        if Checksums::of(&source).map_err(at(path))? != migration.checksums {
            return Err(rejected(format!("{name} changed during this run")));
        }
        let mut text = BufWriter::new(tempfile::tempfile().map_err(temporary)?);
        let mut state = FileState::new(migration, enforcement);
        let mut strict = Vec::new();
        let mut length = 0;
        let mut count = 0;
        for statement in ScriptReader::new(annotations.up(&source).map_err(at(path))?) {
            let statement = statement.map_err(|error| match error {
                ScriptError::Io(error) => at(path)(error),
                error => rejected(format!("{name} {error}")),
            })?;
            let kept = if state.keeps(&statement.sql) { statement.sql } else { NO_OPERATION.into() };
            let rewritten = strict_names(&kept, &state.created);
            strict.extend(matches!(rewritten, Cow::Owned(_)).then_some(count));
            writeln!(text, "{rewritten};").map_err(temporary)?;
            length += rewritten.len() as u64 + 2;
            count += 1;
        }
        if state.may_cascade {
            return Script::new(migration, Enforcement::Checked, bookkeeping);
        }
        let file = text.into_inner().map_err(|error| temporary(error.into_error()))?;
        let mut before = bookkeeping.to_vec();
        let mut after = Vec::new();
        match enforcement {
            Enforcement::On => {}
            Enforcement::Cascading => before.push("PRAGMA foreign_keys=ON".to_owned()),
            Enforcement::Off | Enforcement::Checked => before.push("PRAGMA foreign_keys=OFF".to_owned()),
        }
        // Most tools run a file in a transaction, and deferred foreign keys depend on that.
        if state.is_wrapped.unwrap_or(!state.needs_autocommit) {
            before.push("BEGIN".to_owned());
            after.push("COMMIT");
        }
        if enforcement == Enforcement::Checked && state.changes_rows {
            before.splice(bookkeeping.len()..bookkeeping.len(), CHECK_BEFORE.map(str::to_owned));
            after.push(CHECK_AFTER);
        }
        let text = InputFile { file, length };
        let FileState { dropped, restored, .. } = state;
        Ok(Script { migration, source, before, text, count, after, strict, enforcement, dropped, restored })
    }

    pub fn body(&self) -> Result<Body> {
        let text = self.text.body().map_err(at(&self.migration.path))?;
        Ok(Body::bytes(self.before.join(";\n") + ";\n").then(text).then(Body::bytes(self.after.join(";\n"))))
    }

    /// Returns true if the error is that of the foreign key check.
    pub fn has_failed_check(&self, error: &CliError) -> bool {
        let Some(index) = error.statement() else { return false };
        let after = index.checked_sub(self.before.len() + self.count).and_then(|index| self.after.get(index));
        after == Some(&CHECK_AFTER) || self.before.get(index).is_some_and(|sql| sql == CHECK_BEFORE[1])
    }

    /// Adds the file's name to an error, and the line if one of the file's statements has failed.
    pub fn locate(&self, mut error: CliError) -> CliError {
        let Migration { name, annotations, .. } = self.migration;
        let index = error.statement().and_then(|index| index.checked_sub(self.before.len()));
        let (Some(index), Ok(up)) = (index.filter(|index| *index < self.count), annotations.up(&self.source)) else {
            return ErrorLocation::named(name).of(error);
        };
        if let Some(error) = error.api_error_mut().filter(|it| it.reason == Some(Reason::NoSuchColumn))
            && self.strict.contains(&index)
        {
            let hint = "SQLite would fill the column with its own name; remove a new column from both lists, and put a string in single quotes";
            error.hint = Some(hint.to_owned());
        }
        script::locate_in(error, up, index, &format!("{name} line"))
    }
}

/// What a file's statements have done so far. All names are in lowercase.
#[derive(Default)]
struct FileState {
    /// Whether `PRAGMA foreign_keys` takes effect. It does not in a transaction, in which most tools run a file.
    follows_pragmas: bool,
    has_keys: bool,
    /// Whether the file has changed `has_keys`. The server then allows any cascade.
    has_switched: bool,
    needs_autocommit: bool,
    /// Whether its first transaction statement ends the transaction of its tool, as some files for sqlx do.
    is_wrapped: Option<bool>,
    changes_rows: bool,
    /// Whether it drops a table after turning foreign keys on, as drizzle-kit does when it rebuilds a second table.
    may_cascade: bool,
    created: HashMap<String, CreatedTable>,
    /// The names in its queries since the last drop, and before it.
    read: HashSet<String>,
    saved: HashSet<String>,
    /// The tables that it has dropped without reading them first.
    discarded: HashSet<String>,
    dropped: HashSet<String>,
    restored: HashMap<String, HashSet<String>>,
}

/// A table for which a file has a `CREATE TABLE` statement.
#[derive(Default)]
struct CreatedTable {
    columns: HashSet<String>,
    /// Whether it cannot have existed before. With `IF NOT EXISTS`, it may have.
    is_new: bool,
}

impl FileState {
    fn new(migration: &Migration, enforcement: Enforcement) -> FileState {
        let follows_pragmas = match enforcement {
            // sqlx and D1 ignore a request to turn them off, and lose rows.
            Enforcement::On => true,
            Enforcement::Off => migration.annotations.avoids_transaction || migration.layout.is_flyway(),
            Enforcement::Cascading | Enforcement::Checked => false,
        };
        FileState { follows_pragmas, has_keys: enforcement == Enforcement::On, ..FileState::default() }
    }

    /// Follows a statement, and returns false if it must not run.
    fn keeps(&mut self, statement: &Sql) -> bool {
        match statement.info() {
            StatementInfo::Transaction(control) => {
                self.is_wrapped.get_or_insert(**control == TransactionControl::Commit);
            }
            StatementInfo::Vacuum(Vacuum::Compact) => self.needs_autocommit = true,
            StatementInfo::Pragma(Some(pragma)) if pragma.name == Flag::ForeignKeys.name() => {
                let Some(on) = pragma.value.as_deref().map(is_true) else { return true };
                // After a switch, `has_keys` may be wrong, because the PRAGMA has no effect in a transaction.
                if !self.follows_pragmas || on == self.has_keys && !self.has_switched {
                    return false;
                }
                self.has_keys = on;
                self.has_switched = true;
                self.needs_autocommit = true;
            }
            StatementInfo::Drop { table: Some(table) } => {
                self.changes_rows = true;
                self.dropped.insert(table.to_ascii_lowercase());
                self.saved.extend(self.read.drain());
                self.discarded.extend(Some(table.to_ascii_lowercase()).filter(|it| !self.saved.contains(it)));
                self.may_cascade |= self.has_keys && self.has_switched;
            }
            StatementInfo::Create { .. } if sql::significant_tokens(statement).take(3).any(|it| it.is("TABLE")) => {
                if let Some(name) = table_after("TABLE", statement) {
                    let is_new = !statement.is_conditional() || self.dropped.contains(&name);
                    let table = self.created.entry(name).or_default();
                    table.columns = first_list(statement);
                    table.is_new |= is_new;
                }
                self.read.extend(names_in_query(statement));
            }
            StatementInfo::Insert => {
                self.changes_rows = true;
                let is_new = |table: &String| self.created.get(table).is_some_and(|it| it.is_new);
                if let Some(table) = table_after("INTO", statement).filter(|table| !is_new(table)) {
                    let is_copy = self.saved.contains(&table) && names_in_query(statement).next().is_some();
                    for parent in if is_copy { &self.dropped } else { &self.discarded } {
                        self.restored.entry(table.clone()).or_default().insert(parent.clone());
                    }
                }
                self.read.extend(names_in_query(statement));
            }
            StatementInfo::Update | StatementInfo::Delete | StatementInfo::Alter(_) => self.changes_rows = true,
            _ => {}
        }
        true
    }
}

/// Returns the names after a statement's first `SELECT`, in lowercase.
fn names_in_query(statement: &str) -> impl Iterator<Item = String> {
    let tokens = sql::significant_tokens(statement).skip_while(|token| !token.is("SELECT"));
    tokens.filter_map(|token| Some(token.name()?.to_ascii_lowercase()))
}

/// Returns the name that follows the first occurrence of a keyword, in lowercase and without its schema.
fn table_after(keyword: &str, statement: &str) -> Option<String> {
    let tokens = sql::significant_tokens(statement).skip_while(|token| !token.is(keyword)).skip(1);
    let tokens: Vec<_> = tokens.skip_while(|token| token.is_any(&["IF", "NOT", "EXISTS"])).take(3).collect();
    let name = match &tokens[..] {
        [_, dot, name] if dot.text == "." => name,
        rest => rest.first()?,
    };
    Some(name.name()?.to_ascii_lowercase())
}

/// Returns the first word of each item in a statement's first parentheses, in lowercase, unless a query precedes them.
fn first_list(statement: &str) -> HashSet<String> {
    let tokens = sql::significant_tokens(statement).take_while(|token| !token.is_any(&["SELECT", "VALUES"]));
    let mut names = HashSet::new();
    let mut depth = 0;
    let mut starts_item = false;
    for token in tokens.skip_while(|token| token.text != "(") {
        names.extend(token.name().filter(|_| starts_item).map(|name| name.to_ascii_lowercase()));
        depth += i32::from(token.text == "(") - i32::from(token.text == ")");
        starts_item = depth == 1 && matches!(token.text, "(" | ",");
        if depth == 0 {
            break;
        }
    }
    names
}

/// In `INSERT ... SELECT ... FROM`, puts double-quoted names in backticks, because SQLite takes such a name
/// [for a string](https://sqlite.org/quirks.html#dblquote) if the source has no such column.
///
/// Handwritten files do use them as strings. So this changes only the names of the target's columns, unless the statement has such
/// a name and fills a table that the file has created.
fn strict_names<'a>(statement: &'a Sql, created: &HashMap<String, CreatedTable>) -> Cow<'a, str> {
    let mut words = sql::significant_tokens(statement).take_while(|token| !token.is("VALUES"));
    if *statement.info() != StatementInfo::Insert || !words.any(|token| token.is("FROM")) {
        return Cow::Borrowed(statement);
    }
    let listed = first_list(statement);
    let defined = table_after("INTO", statement).and_then(|table| Some(&created.get(&table)?.columns));
    let quoted = |token: &sql::SqlToken<'_>| token.name().filter(|_| token.text.starts_with('"'));
    let is_column = |name: &String| defined.unwrap_or(&listed).contains(&name.to_ascii_lowercase());
    if !sql::tokens(statement).filter_map(|token| quoted(&token)).any(|name| is_column(&name)) {
        return Cow::Borrowed(statement);
    }
    let strict = sql::tokens(statement).map(|token| match quoted(&token) {
        Some(name) if defined.is_some() || is_column(&name) => format!("`{}`", name.replace('`', "``")).into(),
        _ => Cow::Borrowed(token.text),
    });
    Cow::Owned(strict.collect())
}
