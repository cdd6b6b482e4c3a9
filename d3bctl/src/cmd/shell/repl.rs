//! The interactive read-eval-print loop.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use d3b::sql;
use rustyline::error::ReadlineError;
use unicode_width::UnicodeWidthStr as _;

use super::draft::{Draft, DraftStep};
use super::editor::LineEditor;
use super::screen::Redirection;
use super::words::path;
use super::{Shell, names};
use crate::config::credentials::variable;
use crate::error::{CliError, EXIT_PIPE, Exit, Result, at, rejected, temporary};
use crate::output::report::report;
use crate::output::{Records, escaped};
use crate::session::print_error;
use crate::signals;
use crate::sql::location::explain;
use crate::sql::tables::Tables;

pub(super) struct Repl {
    shell: Shell,
    editor: LineEditor,
    draft: Draft,
    /// The most recently run statements.
    last: String,
    /// Whether the last step was read-only, so that an interrupt cannot leave a write in doubt.
    only_reads: bool,
    /// The remaining lines of multi-line input, from a paste, the history or `\e`.
    lines: VecDeque<String>,
}

fn input_error(error: ReadlineError) -> CliError {
    CliError::Input(io::Error::other(error))
}

impl Repl {
    /// # Errors
    ///
    /// Fails if the line editor cannot be initialized.
    pub fn new(shell: Shell) -> Result<Repl> {
        let editor = LineEditor::new(shell.screen.style.color).map_err(input_error)?;
        let draft = Draft::default();
        Ok(Repl { shell, editor, draft, last: String::new(), only_reads: false, lines: VecDeque::new() })
    }

    /// Runs the loop until the user quits or the input ends.
    ///
    /// # Errors
    ///
    /// Fails if reading from the terminal fails.
    pub fn run(mut self) -> Result<()> {
        self.shell.session.note("End statements with ; and type .help for a list of commands.");
        if self.shell.db.is_none() {
            self.shell.session.note("Use .databases to list databases and .open DB to open one.");
        }
        while !self.shell.quit {
            self.renew_client();
            if let Some(line) = self.lines.pop_front() {
                self.take(&line);
                continue;
            }
            self.update_editor();
            match self.editor.terminal.readline(&self.prompt()) {
                Ok(text) => self.lines.extend(text.split('\n').map(str::to_owned)),
                Err(ReadlineError::Interrupted) => self.drop_draft(),
                Err(ReadlineError::Eof) => break,
                Err(error) => return Err(input_error(error)),
            }
            let size = self.editor.terminal.dimensions();
            self.shell.screen.terminal = size.map(|(columns, lines)| (columns.into(), lines.into()));
        }
        if !self.draft.text.is_empty() {
            print_error("notice: the unfinished statement was not run");
            self.drop_draft();
        }
        self.renew_client();
        if self.shell.abandon() {
            print_error("notice: the open transaction was rolled back");
        }
        signals::set_interruptible(None);
        Ok(())
    }

    /// Replaces the client if Ctrl-C stopped it.
    fn renew_client(&mut self) {
        let client = &mut self.shell.session.client;
        if client.is_stopped() {
            *client = client.renewed();
        }
        signals::set_interruptible(Some(client.clone()));
    }

    /// The prompt shows a star inside a transaction, and dots inside a statement.
    fn prompt(&self) -> String {
        let star = if self.shell.transaction.is_some() { "*" } else { "" };
        let name = format!("{}{star}", self.shell.db.as_deref().unwrap_or("d3b"));
        if self.draft.text.is_empty() {
            return format!("{name}> ");
        }
        let dots = format!("{}...", self.draft.open_quote().unwrap_or_default());
        format!("{dots:>width$}> ", width = name.width())
    }

    /// Updates the editor with the pending statement's state, and refreshes stale completion names.
    fn update_editor(&mut self) {
        let Some(helper) = self.editor.terminal.helper_mut() else { return };
        helper.open_quote = self.draft.open_quote().unwrap_or_default();
        helper.awaited = (!self.draft.text.is_empty()).then(|| self.draft.awaited());
        if std::mem::take(&mut self.shell.is_stale) {
            // If the schema is unavailable, only keywords are completed.
            let tables = self.shell.db.as_ref().map(|db| Tables::fetch(&self.shell.session, db));
            helper.tables = tables.and_then(Result::ok).unwrap_or_default();
            helper.databases = self.shell.session.database_names().unwrap_or_default();
        }
    }

    /// Processes one line. After an error, the remaining lines of the same input are discarded, since they may depend
    /// on it.
    fn take(&mut self, line: &str) {
        let done = self.draft.add(line).into_iter().try_for_each(|step| match step {
            DraftStep::Run(sql) => self.run_sql(sql, ""),
            DraftStep::Command(line) if names::takes_draft(&line) => self.draft_command(&line),
            DraftStep::Command(line) => {
                self.editor.remember(&line);
                self.only_reads = false;
                self.shell.run_command(&line)
            }
            DraftStep::Notice(notice) => {
                print_error(&format!("notice: {}", escaped(&notice, false)));
                Ok(())
            }
        });
        let session = &self.shell.session;
        match done {
            Ok(()) => return,
            Err(_) if session.client.is_stopped() && self.only_reads => print_error("interrupted"),
            Err(_) if session.client.is_stopped() => print_error("interrupted; a write may have taken effect"),
            // The user quit the pager early.
            Err(error) if error.exit_code() == EXIT_PIPE => {}
            Err(error) => report(&explain(error, session), &session.settings.flags),
        }
        if std::mem::take(&mut self.lines).iter().any(|line| !line.trim().is_empty()) {
            print_error("notice: the remaining lines were not run");
        }
    }

    /// Runs statements and adds them to the history, along with the command that terminated them.
    fn run_sql(&mut self, sql: String, command: &str) -> Result<()> {
        if sql::is_blank(&sql) {
            return Ok(());
        }
        self.editor.remember(format!("{sql} {command}").trim_end());
        self.only_reads = sql::statements(&sql).all(|sql| sql::StatementInfo::of(sql).is_query());
        self.last = sql;
        self.shell.run_input(self.last.as_bytes(), None)
    }

    /// Discards the pending statement, but keeps it in the history so that it can be recalled.
    fn drop_draft(&mut self) {
        self.editor.remember(&self.draft.take());
    }

    /// Runs a command that operates on the pending statement, or on the last one if there is none.
    fn draft_command(&mut self, line: &str) -> Result<()> {
        let draft = self.draft.text.trim_end();
        let sql = if draft.is_empty() { &self.last } else { draft }.to_owned();
        match names::split(line) {
            ("\\r", _) => self.drop_draft(),
            ("\\e", file) => match edit(&sql, file)? {
                Some(text) => {
                    self.draft.text.clear();
                    print_error(&escaped(&text, true));
                    text.lines().rev().for_each(|line| self.lines.push_front(line.to_owned()));
                }
                None => print_error("notice: nothing was saved, so nothing was run"),
            },
            _ if sql.is_empty() => return Err(rejected("no previous statement")),
            ("\\p", _) => print_error(&escaped(&sql, true)),
            (name, file) => {
                if !file.is_empty() {
                    self.shell.screen.once = Some(Redirection::open(file)?);
                }
                self.draft.text.clear();
                let before = self.shell.screen.style.records;
                if name == "\\gx" {
                    self.shell.screen.style.records = Records::Always;
                }
                let done = self.run_sql(sql, line);
                self.shell.screen.style.records = before;
                // If the statement failed, discard its unused redirection.
                self.shell.screen.once.take_if(|_| !file.is_empty());
                return done;
            }
        }
        Ok(())
    }
}

/// Opens a file, or else the statement, in the user's editor. Returns the text if it was saved.
fn edit(sql: &str, file: &str) -> Result<Option<String>> {
    if !file.is_empty() {
        return edit_file(&path(file));
    }
    let write = || {
        let file = tempfile::Builder::new().prefix("d3b-").suffix(".sql").tempfile()?;
        std::fs::write(&file, format!("{sql}\n"))?;
        // Backdate the file, so that a save is detected even with one-second timestamps.
        File::set_modified(file.as_file(), SystemTime::now() - Duration::from_secs(10))?;
        Ok(file)
    };
    edit_file(write().map_err(temporary)?.path())
}

fn edit_file(path: &Path) -> Result<Option<String>> {
    let modified = || path.metadata().and_then(|metadata| metadata.modified()).ok();
    let before = modified();
    let editor = variable("VISUAL").or_else(|| variable("EDITOR")).unwrap_or_else(|| "vi".to_owned());
    let status = signals::program(&format!("{editor} \"$1\"")).arg("sh").arg(path).status().map_err(at("sh"))?;
    if !status.success() {
        let cause = format!("{editor} failed ({status}), so nothing was run");
        return Err(Exit::Rejected.with_hint(cause, "set VISUAL or EDITOR to choose an editor"));
    }
    let read = || std::fs::read_to_string(path).map(|text| text.trim_end().to_owned()).map_err(at(path));
    (modified() != before).then(read).transpose()
}
