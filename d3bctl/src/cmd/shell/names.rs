//! Shell command names: dot commands as in sqlite3, and backslash commands as in psql.

use d3b::sql;

use crate::error::{CliError, ErrorLocation, Exit, rejected};
use crate::sql::location::near;

/// Each command's usage, aliases and description.
const COMMANDS: &[(&str, &[&str], &str)] = &[
    (".databases", &["\\l", "\\l+", "\\list"], "List databases"),
    (".open DB", &["\\c", "\\connect", ".use"], "Switch to another database"),
    (".tables [PATTERN]", &["\\dt", "\\dt+"], "List tables and views"),
    ("\\dv [PATTERN]", &[], "List views"),
    (".indexes [PATTERN]", &["\\di", ".indices"], "List indexes, by table or index name"),
    ("\\d TABLE", &["\\d+"], "Show columns, indexes, keys and triggers"),
    (".schema [PATTERN]", &[".fullschema"], "Show CREATE statements"),
    (".dump [TABLE]", &[], "Dump the database as SQL"),
    (".log [TEXT]", &[], "Show recent writes and their authors"),
    ("\\du", &[], "List accounts"),
    (".mode [MODE]", &[], "table csv json ndjson line list tabs markdown"),
    ("\\x [on|off|auto]", &[], "Show one value per line; auto: if too wide"),
    (".width [N ...]", &[], "Set column widths; 0 is automatic"),
    (".headers on|off", &[], "Show or hide column names"),
    ("\\t [on|off]", &[], "Toggle showing rows only"),
    (".nullvalue TEXT", &[], "Show NULL as this text"),
    (".pager on|off", &[], "Use PAGER for long output"),
    (".timer on|off", &["\\timing"], "Show how long each statement takes"),
    (".show", &["\\conninfo"], "Show the connection and current settings"),
    (".output [FILE]", &["\\o", "\\out"], "Send results to FILE, |PROGRAM or stdout"),
    (".once FILE", &[], "Like .output, for the next result only"),
    (".import FILE TABLE", &[], "Import CSV, TSV or JSON"),
    (".read FILE", &["\\i", "\\include"], "Run statements from a file"),
    ("\\e [FILE]", &["\\edit"], "Edit the statement in EDITOR, then run it"),
    ("\\g [FILE]", &[], "Run the statement, or rerun the last one"),
    ("\\gx [FILE]", &["\\G"], "Like \\g, with one value per line"),
    ("\\p", &["\\print"], "Show the unfinished or last statement"),
    ("\\r", &["\\reset"], "Discard the unfinished statement (Ctrl-C)"),
    (".print TEXT", &["\\echo"], "Print text"),
    (".shell COMMAND", &["\\!", ".system"], "Run a program"),
    (".cd DIRECTORY", &["\\cd"], "Change the working directory"),
    (".bail on", &[], "Stop at the first error (always on)"),
    (".help [WORD]", &["\\?", "\\h", "\\help", "help"], "Show this list, or the lines matching WORD"),
    (".quit", &["\\q", "\\quit", ".exit", "quit", "exit"], "Exit the shell (Ctrl-D)"),
];

/// Unsupported psql and sqlite3 commands, with their alternatives.
const UNSUPPORTED: &[(&[&str], &str)] = &[
    (&[".backup", ".save", ".clone"], "use d3bctl download DB FILE to copy a database"),
    (&[".restore"], "use d3bctl upload --replace DB FILE to replace a database"),
    (&[".dbinfo"], "use d3bctl info DB to see a database's size"),
    (&[".version"], "use d3bctl version"),
    (&[".eqp", ".explain"], "EXPLAIN QUERY PLAN before a statement shows its plan"),
    (
        &[".separator", "\\a", "\\f"],
        "use .mode list, .mode tabs or .mode csv to separate values with |, tabs or commas",
    ),
    (&[".parameter", ".param", "\\set", "\\bind"], "use d3bctl query DB SQL ARG... to bind parameters"),
    (&[".clear"], "Ctrl-L clears the screen"),
    (&["\\copy"], "use .import FILE TABLE to read CSV, or .mode csv and .once FILE to write it"),
    (&["\\dn"], "SQLite has no schemas; \\l lists the databases"),
    (&["\\df"], "see SQLite's built-in functions: https://sqlite.org/lang_corefunc.html"),
    (&["\\password"], "use d3bctl account password to change your password"),
    (&["\\s"], "use the arrow keys to browse the history, and Ctrl-R to search it"),
    (&["\\watch"], "use d3bctl watch DB TABLE to follow a table's changes"),
    (&["\\pset"], "\\pset supports expanded, format, null and pager; .help lists all settings"),
];

fn main_name(usage: &'static str) -> &'static str {
    usage.split(' ').next().unwrap_or(usage)
}

/// Returns all command names and aliases.
pub(super) fn all() -> impl Iterator<Item = &'static str> {
    COMMANDS.iter().flat_map(|(usage, others, _)| others.iter().copied().chain([main_name(usage)]))
}

/// Returns true if the text is a shell command and not SQL.
pub(super) fn is_command(text: &str) -> bool {
    let word = text.trim_end_matches(';');
    text.starts_with(['.', '\\']) || ["quit", "exit", "help"].iter().any(|name| word.eq_ignore_ascii_case(name))
}

/// Returns true if `name` is exactly a command name or alias.
pub(super) fn is_known(name: &str) -> bool {
    all().any(|known| known == name)
}

/// Returns true if the command operates on the statement being typed.
pub(super) fn takes_draft(line: &str) -> bool {
    matches!(split(line).0, "\\e" | "\\g" | "\\gx" | "\\p" | "\\r")
}

/// Splits a line into the canonical command name and its arguments. Unknown names are returned unchanged.
pub(super) fn split(line: &str) -> (&str, &str) {
    let line = line.trim().trim_end_matches(';');
    let end = if line.starts_with("\\!") { 2 } else { line.find(char::is_whitespace).unwrap_or(line.len()) };
    let (name, arguments) = line.split_at(end);
    (resolve(name).unwrap_or(name), arguments.trim())
}

/// As in sqlite3, a dot command can be abbreviated to any unique prefix.
fn resolve(name: &str) -> Option<&'static str> {
    let name = if name.starts_with('\\') { name.to_owned() } else { name.to_lowercase() };
    let find = |is_match: &dyn Fn(&str) -> bool| {
        let mut found = COMMANDS
            .iter()
            .filter(|(usage, others, _)| is_match(main_name(usage)) || others.iter().any(|it| is_match(it)));
        found.next().filter(|_| found.next().is_none()).map(|(usage, ..)| main_name(usage))
    };
    find(&|known| known == name).or_else(|| find(&|known| name.starts_with('.') && known.starts_with(&name)))
}

/// Returns the help lines that contain `word`.
pub(super) fn help(word: &str) -> Vec<String> {
    let line = |(usage, others, help): &(&str, &[&str], &str)| {
        let other = others.first().filter(|other| other.starts_with('\\')).unwrap_or(&"");
        format!("{usage:20}{other:11}{help}")
    };
    COMMANDS.iter().map(line).filter(|line| line.to_lowercase().contains(&word.to_lowercase())).collect()
}

/// Returns the error for an unknown command or invalid arguments.
pub(super) fn misused(name: &str) -> CliError {
    if let Some((usage, ..)) = COMMANDS.iter().find(|(usage, ..)| main_name(usage) == name) {
        return rejected(format!("usage: {usage}"));
    }
    if let Some((_, hint)) = UNSUPPORTED.iter().find(|(names, _)| names.contains(&name)) {
        return Exit::Rejected.with_hint(format!("unsupported command {name}"), hint);
    }
    let error = Exit::Rejected.with_hint(format!("unknown command {name}"), ".help lists the commands");
    // Backslash commands are too short for useful suggestions.
    let suggestion = near(name, all()).filter(|_| name.starts_with('.'));
    ErrorLocation { suggestion, ..ErrorLocation::default() }.of(error)
}

/// Suggests the equivalent of a MySQL or PostgreSQL statement that SQLite does not support.
pub(super) fn instead_of(statement: &str) -> Option<String> {
    let words: Vec<String> = sql::plain_words(statement).take(4).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    Some(match words[..] {
        ["show", "tables"] => ".tables".to_owned(),
        ["show", "databases"] => ".databases".to_owned(),
        ["show", "create", "table", table] => format!(".schema {table}"),
        ["describe" | "desc", table] | ["show", _, "from", table] => format!("\\d {table}"),
        ["use", db] => format!(".open {db}"),
        ["create", "database", db] => format!("d3bctl create {db}"),
        ["drop", "database", db] => format!("d3bctl delete {db}"),
        ["truncate", table] | ["truncate", "table", table] => format!("DELETE FROM {table}"),
        ["start", "transaction"] => "BEGIN".to_owned(),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_differ_from_sql() {
        assert!(is_command(".tables") && is_command("\\d t") && is_command("EXIT") && is_command("quit;"));
        assert!(!is_command("SELECT .1") && !is_command(""));
    }

    #[test]
    fn resolves_aliases_and_prefixes() {
        assert_eq!(split(" \\dt  a* ;"), (".tables", "a*"));
        assert_eq!(split("\\!ls -l"), (".shell", "ls -l"));
        for (name, main) in [(".tab", ".tables"), (".q", ".quit"), (".ind", ".indexes"), ("\\G", "\\gx"), (".s", ".s")]
        {
            assert_eq!(split(name).0, main);
        }
    }

    #[test]
    fn help_fits_in_80_columns() {
        assert!(help("").iter().all(|line| line.len() < 80));
    }
}
