//! The names of the shell's commands: those of sqlite3 begin with a dot, those of psql with a backslash.

use d3b::sql;

use crate::error::{CliError, ErrorPlace, Exit, rejected};
use crate::sql::location::near;

/// How each command is used, its other names, and what it does.
const COMMANDS: &[(&str, &[&str], &str)] = &[
    (".databases", &["\\l", "\\l+", "\\list"], "List the databases"),
    (".open DB", &["\\c", "\\connect", ".use"], "Use another database"),
    (".tables [PATTERN]", &["\\dt", "\\dt+"], "List the tables and views"),
    ("\\dv [PATTERN]", &[], "List the views"),
    (".indexes [PATTERN]", &["\\di", ".indices"], "List the indexes, by their table or name"),
    ("\\d TABLE", &["\\d+"], "Show columns, indexes, keys and triggers"),
    (".schema [PATTERN]", &[".fullschema"], "Show the SQL that creates the tables"),
    (".dump [TABLE]", &[], "Show the database as SQL"),
    (".log [TEXT]", &[], "Show who changed the database last"),
    ("\\du", &[], "List the accounts"),
    (".mode [MODE]", &[], "table csv json ndjson line list tabs markdown"),
    ("\\x [on|off|auto]", &[], "Show one value on each line; auto: if too wide"),
    (".width [N ...]", &[], "Set the widths of columns; 0 is automatic"),
    (".headers on|off", &[], "Show the names of columns, or not"),
    ("\\t [on|off]", &[], "Show only the rows, or also the names"),
    (".nullvalue TEXT", &[], "Show NULL as this text"),
    (".pager on|off", &[], "Show long output in PAGER, or not"),
    (".timer on|off", &["\\timing"], "Show how long each statement takes"),
    (".show", &["\\conninfo"], "Show the connection and these settings"),
    (".output [FILE]", &["\\o", "\\out"], "Write results to FILE or |PROGRAM, or end that"),
    (".once FILE", &[], "The same for the next result only"),
    (".import FILE TABLE", &[], "Import CSV, TSV or lines of JSON"),
    (".read FILE", &["\\i", "\\include"], "Run the statements of a file"),
    ("\\e [FILE]", &["\\edit"], "Change the statement in EDITOR, and run it"),
    ("\\g [FILE]", &[], "Run the statement, or the last one again"),
    ("\\gx [FILE]", &["\\G"], "The same, with one value on each line"),
    ("\\p", &["\\print"], "Show the unfinished or the last statement"),
    ("\\r", &["\\reset"], "Drop the unfinished statement, as Ctrl-C"),
    (".print TEXT", &["\\echo"], "Show a text"),
    (".shell COMMAND", &["\\!", ".system"], "Run a program"),
    (".cd DIRECTORY", &["\\cd"], "Change the directory for files"),
    (".bail on", &[], "Stop at the first error, as this shell does"),
    (".help [WORD]", &["\\?", "\\h", "\\help", "help"], "Show this list, or its lines with a word"),
    (".quit", &["\\q", "\\quit", ".exit", "quit", "exit"], "End the shell, as Ctrl-D"),
];

/// Commands of psql and sqlite3 that this shell lacks, and what does their work.
const ELSEWHERE: &[(&[&str], &str)] = &[
    (&[".backup", ".save", ".clone"], "d3bctl download DB FILE makes a copy of a database"),
    (&[".restore"], "d3bctl upload --replace DB FILE replaces a database"),
    (&[".dbinfo"], "d3bctl info DB shows the size of a database"),
    (&[".version"], "d3bctl version shows the versions"),
    (&[".eqp", ".explain"], "EXPLAIN QUERY PLAN before a statement shows its plan"),
    (&[".separator", "\\a", "\\f"], ".mode list, .mode tabs and .mode csv put |, tabs and commas between values"),
    (&[".parameter", ".param", "\\set", "\\bind"], "d3bctl query DB SQL ARG... gives values to parameters"),
    (&[".clear"], "Ctrl-L clears the screen"),
    (&["\\copy"], ".import FILE TABLE reads CSV; .mode csv and .once FILE before a query write it"),
    (&["\\dn"], "SQLite has no schemas; \\l lists the databases"),
    (&["\\df"], "the functions are those of SQLite: https://sqlite.org/lang_corefunc.html"),
    (&["\\password"], "d3bctl account password changes your password"),
    (&["\\s"], "the arrow keys go through the history, and Ctrl-R searches it"),
    (&["\\watch"], "d3bctl watch DB TABLE follows the changes of a table"),
    (&["\\pset"], "\\pset knows expanded, format, null and pager; .help lists all settings"),
];

fn main_name(usage: &'static str) -> &'static str {
    usage.split(' ').next().unwrap_or(usage)
}

/// Every name of every command.
pub(super) fn all() -> impl Iterator<Item = &'static str> {
    COMMANDS.iter().flat_map(|(usage, others, _)| others.iter().copied().chain([main_name(usage)]))
}

/// Whether a text is a command rather than SQL.
pub(super) fn is_command(text: &str) -> bool {
    let word = text.trim_end_matches(';');
    text.starts_with(['.', '\\']) || ["quit", "exit", "help"].iter().any(|name| word.eq_ignore_ascii_case(name))
}

/// Whether a word is the whole name of a command.
pub(super) fn is_known(name: &str) -> bool {
    all().any(|known| known == name)
}

/// Whether a command line works on the statement that a person types.
pub(super) fn takes_draft(line: &str) -> bool {
    matches!(split(line).0, "\\e" | "\\g" | "\\gx" | "\\p" | "\\r")
}

/// The main name of a line's command, and the text of its arguments. An unknown name stays as it is.
pub(super) fn split(line: &str) -> (&str, &str) {
    let line = line.trim().trim_end_matches(';');
    let end = if line.starts_with("\\!") { 2 } else { line.find(char::is_whitespace).unwrap_or(line.len()) };
    let (name, arguments) = line.split_at(end);
    (resolve(name).unwrap_or(name), arguments.trim())
}

/// As in sqlite3, the beginning of a name with a dot is enough if only one command has it.
fn resolve(name: &str) -> Option<&'static str> {
    let name = if name.starts_with('\\') { name.to_owned() } else { name.to_lowercase() };
    let find = |fits: &dyn Fn(&str) -> bool| {
        let mut found =
            COMMANDS.iter().filter(|(usage, others, _)| fits(main_name(usage)) || others.iter().any(|it| fits(it)));
        found.next().filter(|_| found.next().is_none()).map(|(usage, ..)| main_name(usage))
    };
    find(&|known| known == name).or_else(|| find(&|known| name.starts_with('.') && known.starts_with(&name)))
}

/// The lines of the help that have a word.
pub(super) fn help(word: &str) -> Vec<String> {
    let line = |(usage, others, help): &(&str, &[&str], &str)| {
        let other = others.first().filter(|other| other.starts_with('\\')).unwrap_or(&"");
        format!("{usage:20}{other:11}{help}")
    };
    COMMANDS.iter().map(line).filter(|line| line.to_lowercase().contains(&word.to_lowercase())).collect()
}

/// The error of a command that does not exist, or has the wrong arguments.
pub(super) fn misused(name: &str) -> CliError {
    if let Some((usage, ..)) = COMMANDS.iter().find(|(usage, ..)| main_name(usage) == name) {
        return rejected(format!("use it as {usage}"));
    }
    if let Some((_, hint)) = ELSEWHERE.iter().find(|(names, _)| names.contains(&name)) {
        return Exit::Rejected.with_hint(format!("this shell cannot do that with {name}"), hint);
    }
    let error = Exit::Rejected.with_hint(format!("there is no command {name}"), ".help lists the commands");
    // Names with a backslash are too short to be similar.
    let suggestion = near(name, all()).filter(|_| name.starts_with('.'));
    ErrorPlace { suggestion, ..ErrorPlace::default() }.of(error)
}

/// The command for a statement of MySQL or PostgreSQL that SQLite does not have.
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
    fn a_command_has_several_names() {
        assert_eq!(split(" \\dt  a* ;"), (".tables", "a*"));
        assert_eq!(split("\\!ls -l"), (".shell", "ls -l"));
        for (name, main) in [(".tab", ".tables"), (".q", ".quit"), (".ind", ".indexes"), ("\\G", "\\gx"), (".s", ".s")]
        {
            assert_eq!(split(name).0, main);
        }
    }

    #[test]
    fn the_help_fits_a_terminal() {
        assert!(help("").iter().all(|line| line.len() < 80));
    }
}
