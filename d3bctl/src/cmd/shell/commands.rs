//! The shell's dot and backslash commands.

use std::fs::File;
use std::io::BufReader;

use d3b::api::access::SessionInfo;
use d3b_import::{FileFormat, ImportOptions};
use itertools::Itertools as _;

use super::screen::Redirection;
use super::words::{on_or_off, path, words};
use super::{Shell, describe, names};
use crate::cli::{self, LogFilter, LogList};
use crate::cmd::{accounts, database, dump, import, log};
use crate::error::{Exit, Result, at, rejected};
use crate::output::{Output, cell, text};
use crate::session::Session;
use crate::signals;
use crate::sql::tables::Tables;

/// Number of entries shown by `.log`.
const LOG_ENTRIES: u64 = 20;

/// Maximum nesting depth of `.read`.
const DEPTH_MAX: u32 = 16;

const INTRODUCTION: &str = "\
    Statements end with ; and may span several lines. BEGIN opens a transaction.\n\
    The SQL dialect is SQLite: https://sqlite.org/lang.html";

impl Shell {
    /// Runs a shell command.
    pub(super) fn command(&mut self, line: &str) -> Result<()> {
        let (name, arguments) = names::split(line);
        let words = words(arguments);
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let first = words.first().copied();
        let starts_program = name == ".shell" || matches!(name, ".output" | ".once") && words.concat().starts_with('|');
        if (starts_program || names::takes_draft(line)) && (self.screen.terminal.is_none() || self.depth > 0) {
            // SQL files may be untrusted.
            return Err(rejected("this command is only available interactively"));
        }
        match (name, words.as_slice()) {
            (".quit", []) => self.quit = true,
            (".help", []) => self.print(&format!("{INTRODUCTION}\n\n{}", names::help("").join("\n")))?,
            (".help", [word, ..]) => match names::help(word).join("\n") {
                lines if lines.is_empty() => self.print(&format!("{INTRODUCTION}\n.help lists the commands."))?,
                lines => self.print(&lines)?,
            },
            (".print", words) => self.print(&words.join(" "))?,
            (".databases", []) => {
                self.show(|session, output| database::list(&cli::List::default(), session, output))?
            }
            ("\\du", []) => self.show(accounts::list)?,
            (".open", [db]) => self.open(db)?,
            (".tables", [] | [_]) | ("\\d", []) => describe::tables(self, "'table', 'view'", first)?,
            ("\\dv", [] | [_]) => describe::tables(self, "'view'", first)?,
            (".indexes", [] | [_]) => describe::indexes(self, first)?,
            ("\\d", [table]) => describe::table(self, table)?,
            (".schema", [] | [_]) => describe::schema(self, first)?,
            (".dump", [] | [_]) => {
                let arguments = cli::TableArguments { db: self.db()?.to_owned(), table: first.map(str::to_owned) };
                self.show(|session, output| dump::run(&arguments, session, output))?;
            }
            (".log", [] | [_]) => {
                let db = Some(self.db()?.to_owned());
                let filter = LogFilter { db, account: None, grep: first.map(str::to_owned), args: true, full: false };
                let list = LogList { from: None, before: None, limit: LOG_ENTRIES, since: None, filter };
                self.show(|session, output| log::list(&list, session, output))?;
            }
            (".show" | ".open", []) => self.show_settings()?,
            (".mode", []) => self.print(&self.screen.mode())?,
            (".mode", [mode]) | ("\\pset", ["format", mode]) => self.screen.set_mode(mode)?,
            ("\\x", word @ ([] | [_])) | ("\\pset", ["expanded", word @ ..]) => {
                self.screen.set_records(word.first().copied())?;
                self.session.note(&format!("(expanded display: {})", self.screen.records()));
            }
            (".width", widths) => self.screen.set_widths(widths)?,
            ("\\t", []) => self.screen.style.hides_headers ^= true,
            ("\\t", [on]) => self.screen.style.hides_headers = on_or_off(on)?,
            (".headers", [on]) => self.screen.style.hides_headers = !on_or_off(on)?,
            (".nullvalue", [null]) | ("\\pset", ["null", null]) => self.screen.style.null = Some((*null).to_owned()),
            (".pager", [on]) | ("\\pset", ["pager", on]) => self.screen.has_pager = on_or_off(on)?,
            (".timer", [] | [_]) => {
                self.timer = first.map_or(Ok(!self.timer), on_or_off)?;
                self.session.note(if self.timer { "(timer is on)" } else { "(timer is off)" });
            }
            (".bail", [on]) if on_or_off(on)? => {}
            (".output", [] | ["stdout"]) => self.screen.redirection = None,
            (".output" | ".once", [target, rest @ ..])
                if !target.starts_with('-') && (rest.is_empty() || starts_program) =>
            {
                let opened = Some(Redirection::open(if rest.is_empty() { target } else { arguments })?);
                *(if name == ".once" { &mut self.screen.once } else { &mut self.screen.redirection }) = opened;
            }
            (".shell", [_, ..]) => drop(signals::program(arguments).status().map_err(at("sh"))?),
            (".cd", [directory]) => std::env::set_current_dir(path(directory)).map_err(at(*directory))?,
            (".read", [file]) => {
                if self.depth >= DEPTH_MAX {
                    return Err(rejected(format!(".read is nested more than {DEPTH_MAX} levels deep")));
                }
                let reader = BufReader::new(File::open(path(file)).map_err(at(*file))?);
                self.depth += 1;
                let result = self.read(reader, Some(&format!("{file} line"))).and_then(|()| self.send_committed());
                self.depth -= 1;
                result?;
            }
            (".import", _) if self.transaction.is_some() || self.pending.nesting.is_open() => {
                return Err(rejected(".import cannot run inside a transaction; COMMIT or ROLLBACK first"));
            }
            (".import", [.., "--skip", _, _, _] | ["--skip", ..]) => {
                let hint = "omit --skip: the first line is always read as column names";
                return Err(Exit::Rejected.with_hint("usage: .import FILE TABLE", hint));
            }
            (".import", [file, table] | ["--csv", file, table]) => {
                let db = self.db()?.to_owned();
                let create = Tables::fetch(&self.session, &db)?.columns_of(table).is_none();
                let table = table.to_string();
                let file = path(file);
                let format = (words[0] == "--csv").then_some(FileFormat::Csv);
                let options = ImportOptions { format, create, ..ImportOptions::default() };
                let import = cli::Import { db, table, file, options, ..cli::Import::default() };
                self.is_stale = true;
                self.show(|session, output| import::run(&import, session, output))?;
            }
            _ => return Err(names::misused(name)),
        }
        Ok(())
    }

    /// Runs a d3bctl command with the shell's output settings.
    fn show(&mut self, command: impl FnOnce(&Session, &mut Output) -> Result<()>) -> Result<()> {
        let mut output = self.screen.output();
        command(&self.session, &mut output).and(output.flush())
    }

    fn print(&mut self, text: &str) -> Result<()> {
        self.screen.output().print(text)
    }

    fn show_settings(&mut self) -> Result<()> {
        let screen = &self.screen;
        let style = &self.screen.style;
        let caller = self.session.get::<SessionInfo>(&["v1", "session"]);
        let fields = vec![
            ("endpoints", text(self.session.client.endpoints().iter().join(","))),
            ("account", cell(caller.ok().and_then(|caller| caller.account))),
            ("database", cell(&self.db)),
            ("mode", text(screen.mode())),
            ("\\x", text(screen.records())),
            ("width", text(style.column_widths.iter().join(" "))),
            ("headers", cell(!style.hides_headers)),
            ("nullvalue", cell(&style.null)),
            ("pager", cell(screen.has_pager)),
            ("timer", cell(self.timer)),
            ("output", cell(screen.redirection.as_ref().map(|it| &it.name))),
        ];
        // Always print to the terminal, so that the user can see where output is redirected.
        let mut output = Output::to(Box::new(std::io::stdout()), cli::Format::Table, Default::default());
        output.object(&[], fields)
    }
}
