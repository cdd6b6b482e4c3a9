//! The commands of the shell that are not SQL: those of sqlite3 begin with a dot, those of psql with a backslash.

use std::fs::File;
use std::io::BufReader;
use std::path::PathBuf;

use clap::ValueEnum as _;

use super::Shell;
use crate::cli::{self, Format, LogFilter, LogList};
use crate::cmd::{database, dump, import, log};
use crate::error::{CliError, ErrorPlace, at, rejected};
use crate::output::escaped;
use crate::place::{near, suggest};
use crate::tables::Tables;

/// How many entries .log shows.
const LOG_ENTRIES: u64 = 20;

/// How deep files with .read may be nested.
const DEPTH_MAX: u32 = 16;

/// How each command is used, and what it does.
const COMMANDS: &[(&str, &str)] = &[
    (".bail on", "Stop at the first error, as this shell always does"),
    (".databases", "List the databases"),
    (".dump [TABLE]", "Show the database as SQL"),
    (".headers on|off", "Show the names of columns, or not"),
    (".help", "Show this list"),
    (".import FILE TABLE", "Import CSV, TSV or lines of JSON; creates the table if there is none"),
    (".log [TEXT]", "Show who changed the database last, or the changes with this text"),
    (".mode FORMAT", "Show results as table, csv, json, ndjson or line"),
    (".open DB", "Use another database"),
    (".print TEXT", "Show a text"),
    (".quit", "End the shell, as Ctrl-D"),
    (".read FILE", "Run the statements of a file"),
    (".schema [TABLE]", "Show the SQL that creates the tables"),
    (".tables", "List the tables and views"),
    (".timer on|off", "Show how long each statement takes"),
    ("\\c DB", "As .open"),
    ("\\d [TABLE]", "Show the columns of a table; without it, as .tables"),
    ("\\dt", "As .tables"),
    ("\\i FILE", "As .read"),
    ("\\l", "As .databases"),
    ("\\q", "As .quit"),
];

pub(super) fn names() -> impl Iterator<Item = &'static str> {
    COMMANDS.iter().filter_map(|(usage, _)| usage.split(' ').next())
}

/// Whether a text is a command rather than SQL.
pub(super) fn is_command(text: &str) -> bool {
    text.starts_with(['.', '\\']) || matches!(text.trim_end_matches(';'), "quit" | "exit" | "help")
}

/// The words of a command. Quotes keep spaces together.
fn words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while let Some(first) = rest.chars().next() {
        let quote = Some(first).filter(|first| matches!(first, '\'' | '"'));
        let inner = if quote.is_some() { &rest[1..] } else { rest };
        let ends = |c: char| quote.map_or(c.is_whitespace(), |quote| c == quote);
        let (word, after) = inner.split_once(ends).unwrap_or((inner, ""));
        words.push(word.to_owned());
        rest = after.trim_start();
    }
    words
}

fn on_or_off(word: &str) -> Result<bool, CliError> {
    match word {
        "on" | "1" | "yes" => Ok(true),
        "off" | "0" | "no" => Ok(false),
        _ => Err(rejected(format!("expected on or off, not {word}"))),
    }
}

impl Shell {
    /// Runs a command.
    pub(super) fn command(&mut self, line: &str) -> Result<(), CliError> {
        let words = words(line.trim().trim_end_matches(';'));
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let mut output = if words.first() == Some(&".schema") { self.output_as(Format::Table) } else { self.output() };
        match words.as_slice() {
            [".quit" | ".exit" | ".q" | "\\q" | "quit" | "exit"] => self.quit = true,
            [".help" | "\\?" | "help", ..] => {
                output.line(b"A statement ends with ; and may have several lines. BEGIN opens a transaction.\n")?;
                COMMANDS.iter().try_for_each(|(usage, help)| output.line(format!("{usage:24}{help}").as_bytes()))?;
            }
            [".databases" | "\\l"] => database::list(&self.session, &mut output)?,
            [".open" | ".use" | "\\c", db] => self.open(db)?,
            [".tables" | "\\dt" | "\\d"] => {
                let tables = Tables::fetch(&self.session, self.db()?)?;
                tables.names().try_for_each(|name| output.line(escaped(name, false).as_bytes()))?;
            }
            ["\\d", table] => self.columns(table)?,
            [".schema", table @ ..] if table.len() <= 1 => {
                database::schema(&self.table(table)?, &self.session, &mut output)?
            }
            [".dump", table @ ..] if table.len() <= 1 => dump::run(&self.table(table)?, &self.session, &mut output)?,
            [".log", text @ ..] if text.len() <= 1 => {
                let db = Some(self.db()?.to_owned());
                let grep = text.first().map(|text| (*text).to_owned());
                let filter = LogFilter { db, account: None, grep, args: true };
                let list = LogList { from: None, limit: LOG_ENTRIES, since: None, filter };
                log::list(&list, &self.session, &mut output)?;
            }
            [".mode", "column" | "box"] => self.format = Format::Table,
            [".mode", mode] => {
                let unknown = |_| rejected(format!("there is no mode {mode}; use table, csv, json, ndjson or line"));
                self.format = Format::from_str(mode, true).map_err(unknown)?;
            }
            [".headers" | ".header", on] => self.headers = on_or_off(on)?,
            [".bail", "on" | "ON"] => {}
            [".print", text @ ..] => output.line(text.join(" ").as_bytes())?,
            [".timer", on] => self.timer = on_or_off(on)?,
            ["\\timing"] => self.timer = !self.timer,
            [".read" | "\\i", file] => {
                if self.depth >= DEPTH_MAX {
                    return Err(rejected(format!("more than {DEPTH_MAX} files read each other")));
                }
                let reader = BufReader::new(File::open(file).map_err(at(*file))?);
                self.depth += 1;
                let result = self.read(reader, Some(&format!("{file} line"))).and_then(|()| self.send_committed());
                self.depth -= 1;
                result?;
            }
            [".import", ..] if self.transaction.is_some() || self.pending.nesting.is_open() => {
                return Err(rejected(".import cannot be a part of a transaction; COMMIT or ROLLBACK ends it"));
            }
            [".import", file, table] => {
                let db = self.db()?.to_owned();
                let create = Tables::fetch(&self.session, &db)?.columns_of(table).is_none();
                let (table, file) = (table.to_string(), PathBuf::from(file));
                let import =
                    cli::Import { db, table, file, format: None, create, skip_existing: false, no_header: false };
                import::run(&import, &self.session, &mut output)?;
                self.is_stale = true;
            }
            [name, ..] => return Err(self.misused(name)),
            [] => {}
        }
        output.flush()
    }

    /// The error of a command that does not exist, or has the wrong arguments.
    fn misused(&self, name: &str) -> CliError {
        if let Some(index) = names().position(|known| known == name) {
            return rejected(format!("use it as {}", COMMANDS[index].0));
        }
        let suggestion = near(name, names()).or(Some(".help".to_owned()));
        ErrorPlace { suggestion, ..ErrorPlace::default() }.of(rejected(format!("there is no command {name}")))
    }

    fn table(&self, table: &[&str]) -> Result<cli::TableArguments, CliError> {
        Ok(cli::TableArguments { db: self.db()?.to_owned(), table: table.first().map(|table| (*table).to_owned()) })
    }

    fn columns(&mut self, table: &str) -> Result<(), CliError> {
        let tables = Tables::fetch(&self.session, self.db()?)?;
        if tables.columns_of(table).is_none() {
            let error = rejected(format!("there is no table {table}"));
            return Err(suggest(error, table, tables.names()));
        }
        let table = table.replace('\'', "''");
        self.query(&format!(
            "SELECT name AS \"column\", type, iif(\"notnull\", 'not null', '') AS \"null\", dflt_value AS \"default\", \
             iif(pk, 'primary key', '') AS \"key\" FROM temp.pragma_table_xinfo('{table}')"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_keep_spaces_together() {
        assert_eq!(words(".import 'a b.csv'  t "), [".import", "a b.csv", "t"]);
        assert_eq!(words(".open \"it's\""), [".open", "it's"]);
        assert_eq!(words(".x 'open"), [".x", "open"]);
    }

    #[test]
    fn commands_differ_from_sql() {
        assert!(is_command(".tables") && is_command("\\d t") && is_command("exit") && is_command("quit;"));
        assert!(!is_command("SELECT .1") && !is_command(""));
    }
}
