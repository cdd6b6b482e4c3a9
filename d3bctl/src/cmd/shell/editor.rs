//! The line editor: history, completion and syntax highlighting.

use std::borrow::Cow;
use std::path::PathBuf;

use d3b::sql::{self, TokenKind};
use itertools::Itertools as _;
use rustyline::completion::{Completer, FilenameCompleter, Pair};
use rustyline::highlight::{CmdKind, Highlighter};
use rustyline::hint::{Hint, Hinter};
use rustyline::history::DefaultHistory;
use rustyline::validate::Validator;
use rustyline::{CompletionType, Config, Context, Editor, Helper};

use super::names::{self, is_command};
use crate::sql::tables::Tables;
use d3b::sql::keywords::{KEYWORDS, is_keyword, quoted_if_needed};

/// Maximum number of history entries.
const HISTORY_MAX: usize = 10_000;
/// Statements containing any of these words are not saved to the history, because they may contain a secret.
const SECRET_WORDS: &[&str] = &["passw", "pwd", "secret", "token", "credential", "api_key", "apikey"];

/// The state behind completion, hints and highlighting.
#[derive(Default)]
pub(super) struct EditorHelper {
    pub(super) tables: Tables,
    pub(super) databases: Vec<String>,
    /// The opening delimiter of an unclosed quote or comment from an earlier line. Usually empty.
    pub(super) open_quote: &'static str,
    /// The token needed to finish the pending statement, if there is one.
    pub(super) awaited: Option<&'static str>,
    color: bool,
    files: FilenameCompleter,
}

pub(super) struct LineEditor {
    pub terminal: Editor<EditorHelper, DefaultHistory>,
    /// The history file, if one is available.
    history: Option<PathBuf>,
}

impl LineEditor {
    pub(super) fn new(color: bool) -> rustyline::Result<LineEditor> {
        let config = Config::builder()
            .max_history_size(HISTORY_MAX)?
            .history_ignore_space(true)
            .completion_type(CompletionType::List)
            .build();
        let mut editor = Editor::with_config(config)?;
        editor.set_helper(Some(EditorHelper { color, ..EditorHelper::default() }));
        let history = history_file();
        if let Some(history) = &history {
            // The file does not exist on first use.
            let _ = editor.load_history(history);
        }
        Ok(LineEditor { terminal: editor, history })
    }

    /// Adds a statement or command to the history.
    pub(super) fn remember(&mut self, text: &str) {
        if !may_hold_secret(text) && self.terminal.add_history_entry(text).unwrap_or_default() {
            // After an error, keep the in-memory history, but stop writing the file.
            self.history.take_if(|history| self.terminal.append_history(history).is_err());
        }
    }
}

/// Returns the path of the history file in the user's state directory.
fn history_file() -> Option<PathBuf> {
    let directories = directories::ProjectDirs::from("", "", "d3b")?;
    let directory = directories.state_dir().unwrap_or_else(|| directories.data_local_dir());
    std::fs::create_dir_all(directory).ok()?;
    Some(directory.join("shell_history"))
}

fn may_hold_secret(text: &str) -> bool {
    let text = text.to_lowercase();
    SECRET_WORDS.iter().any(|word| text.contains(word))
}

impl Helper for EditorHelper {}

impl Validator for EditorHelper {}

/// The hint shown on an empty continuation line. It cannot be accepted as input.
pub(super) struct WaitingHint(String);

impl Hint for WaitingHint {
    fn display(&self) -> &str {
        &self.0
    }

    fn completion(&self) -> Option<&str> {
        None
    }
}

impl Hinter for EditorHelper {
    type Hint = WaitingHint;

    fn hint(&self, line: &str, _: usize, _: &Context<'_>) -> Option<WaitingHint> {
        let awaited = self.awaited.filter(|_| line.is_empty())?;
        Some(WaitingHint(format!("  waiting for {awaited}  (Ctrl-C discards the statement)")))
    }
}

impl Highlighter for EditorHelper {
    fn highlight<'l>(&self, line: &'l str, _: usize) -> Cow<'l, str> {
        if !self.color || is_command(line) {
            return Cow::Borrowed(line);
        }
        Cow::Owned(highlighted(&format!("{}{line}", self.open_quote)).replacen(self.open_quote, "", 1))
    }

    fn highlight_hint<'h>(&self, hint: &'h str) -> Cow<'h, str> {
        if self.color { Cow::Owned(format!("\x1b[2m{hint}\x1b[0m")) } else { Cow::Borrowed(hint) }
    }

    fn highlight_char(&self, _: &str, _: usize, kind: CmdKind) -> bool {
        self.color && kind != CmdKind::MoveCursor
    }
}

/// Highlights keywords, strings, numbers and comments.
fn highlighted(sql: &str) -> String {
    let mut out = String::with_capacity(sql.len() * 2);
    for token in sql::tokens(sql) {
        let style = match token.kind {
            TokenKind::Word if is_keyword(token.text) => "1;34",
            TokenKind::Quoted if token.text.starts_with('\'') => "32",
            TokenKind::Number => "36",
            TokenKind::Space if token.text.starts_with(['-', '/']) => "2",
            _ => {
                out.push_str(token.text);
                continue;
            }
        };
        // Keep newlines outside the escape sequences, because the editor draws line by line.
        let text = token.text.trim_end_matches('\n');
        out.push_str(&format!("\x1b[{style}m{text}\x1b[0m{}", &token.text[text.len()..]));
    }
    out
}

impl Completer for EditorHelper {
    type Candidate = Pair;

    fn complete(&self, line: &str, at: usize, _: &Context<'_>) -> rustyline::Result<(usize, Vec<Pair>)> {
        let before = &line[..at];
        let takes_files = matches!(names::split(before).0, ".read" | ".import" | ".output" | ".once" | ".cd" | "\\e");
        if takes_files && before.contains(' ') {
            return self.files.complete_path(line, at);
        }
        let (start, words) = self.candidates(before);
        Ok((start, words.into_iter().map(|word| Pair { display: word.clone(), replacement: word }).collect()))
    }
}

impl EditorHelper {
    /// Returns the start of the last word and its possible completions.
    fn candidates(&self, before: &str) -> (usize, Vec<String>) {
        let start = before.trim_end_matches(|c: char| c.is_alphanumeric() || c == '_').len();
        let word = before[start..].to_lowercase();
        let is_match = |name: &&str| name.to_lowercase().starts_with(&word);
        let quoted = |names: &mut dyn Iterator<Item = &str>| names.filter(is_match).map(quoted_if_needed).collect();
        if is_command(before) {
            let Some((command, _)) = before.split_once(' ') else {
                return (0, names::all().filter(|name| name.starts_with(before)).map(str::to_owned).collect());
            };
            let databases = names::split(command).0 == ".open";
            let names = if databases {
                self.databases.iter().map(String::as_str).filter(is_match).map(str::to_owned).collect()
            } else {
                self.tables.names().filter(is_match).map(str::to_owned).collect()
            };
            return (start, names);
        }
        // After `table.`, complete only that table's columns.
        if let Some(table) = before[..start].strip_suffix('.') {
            let table = sql::tokens(table).last().and_then(|token| token.name()).unwrap_or_default();
            if let Some(columns) = self.tables.columns_of(&table) {
                return (start, quoted(&mut columns.iter().map(String::as_str)));
            }
        }
        let mut words: Vec<String> = quoted(&mut self.tables.names().chain(self.tables.columns()));
        if !word.is_empty() {
            let lower = before[start..].starts_with(char::is_lowercase);
            let case = |keyword: &str| if lower { keyword.to_lowercase() } else { keyword.to_owned() };
            words.extend(KEYWORDS.iter().copied().filter(is_match).map(case));
        }
        (start, words.into_iter().sorted().dedup().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn helper() -> EditorHelper {
        let columns = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let tables =
            [("orders".to_owned(), columns(&["id", "user"])), ("users".to_owned(), columns(&["id", "full name"]))];
        EditorHelper {
            tables: Tables::from_iter(tables),
            databases: vec!["shop".to_owned()],
            ..EditorHelper::default()
        }
    }

    #[track_caller]
    fn check(before: &str, expected: &[&str]) {
        assert_eq!(helper().candidates(before).1, expected, "{before}");
    }

    #[test]
    fn completes_words() {
        check("SEL", &["SELECT"]);
        check("select * fro", &["from"]);
        check("SELECT * FROM us", &["user", "users", "using"]);
        check("SELECT users.", &["id", "\"full name\""]);
        check("SELECT orders.u", &["user"]);
        check(".ta", &[".tables"]);
        check(".open s", &["shop"]);
        check(".schema o", &["orders"]);
    }

    #[test]
    fn highlighting_preserves_text() {
        let sql = "SELECT 'a', 1.5 -- b\nFROM \"t\" /* c\n */;";
        let colored = highlighted(sql);
        assert!(colored.contains("\x1b[1;34mSELECT\x1b[0m") && colored.contains("\x1b[32m'a'\x1b[0m"), "{colored:?}");
        let plain = ["\x1b[1;34m", "\x1b[32m", "\x1b[36m", "\x1b[2m", "\x1b[0m"];
        assert_eq!(plain.iter().fold(colored, |text, style| text.replace(style, "")), sql);
    }

    #[test]
    fn detects_secrets() {
        assert!(may_hold_secret("UPDATE users SET PassWord = 'x';"));
        assert!(!may_hold_secret("SELECT * FROM users;"));
    }
}
