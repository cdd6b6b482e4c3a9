//! Completes the names of databases, tables, media files and others in a shell. clap completes everything else.

use std::time::Duration;

use clap::{Arg, ArgMatches, Command, FromArgMatches as _};
use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};
use clap_complete::env::Shells;
use serde_json::Value;

use crate::cli::{self, Globals};
use crate::config::contexts::{self, Contexts};
use crate::config::settings::Settings;
use crate::error::{CliError, at};
use crate::session::Session;
use crate::sql::tables::Tables;

/// How long a shell may wait for names.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// The script with which a shell asks `d3bctl` how a command may go on.
pub fn script(shell: clap_complete::Shell) -> Result<Vec<u8>, CliError> {
    let mut script = Vec::new();
    let shells = Shells::builtins();
    let shell = shells.completer(&shell.to_string()).expect("clap knows its shells");
    shell.write_registration("COMPLETE", "d3bctl", "d3bctl", "d3bctl", &mut script).map_err(at("the script"))?;
    Ok(script)
}

/// The definition of the command line, in which arguments know their possible names.
pub fn command() -> Command {
    with_names(cli::command(), "")
}

fn with_names(command: Command, group: &str) -> Command {
    let name = command.get_name().to_owned();
    let with_names = command.mut_subcommands(|subcommand| with_names(subcommand, &name));
    with_names.mut_args(|argument| match source(group, &name, &argument) {
        Some(source) => argument.add(ArgValueCandidates::new(move || candidates(source))),
        None => argument,
    })
}

/// Finds the names that an argument can have.
type NameSource = fn(&TypedLine) -> Result<Vec<String>, CliError>;

/// The source for an argument of the command `name` in `group`.
fn source(group: &str, name: &str, argument: &Arg) -> Option<NameSource> {
    Some(match (group, name, argument.get_value_names()?.first()?.as_str()) {
        (_, _, "CONTEXT") => |_| Ok(Contexts::load()?.by_name.into_keys().collect()),
        (_, _, "DB") => |line| line.session()?.database_names(),
        (_, _, "TABLE") => |line| {
            let tables = Tables::fetch(&line.session()?, &line.db()?)?;
            Ok(tables.names().map(str::to_owned).collect())
        },
        ("media", _, "ID") => |line| line.list(&["v1", "db", &line.db()?, "media"], "media", "file_id"),
        ("cluster", "remove" | "transfer", "ID") | ("cluster", "replace", "OLD") => {
            |line| line.list(&["v1", "cluster"], "replicas", "id")
        }
        ("token", _, "ID") => |line| line.list(&["v1", "tokens"], "tokens", "id"),
        ("account", "create", _) => return None,
        ("account", _, "NAME") | (_, _, "ACCOUNT") => |line| line.list(&["v1", "accounts"], "accounts", "account"),
        _ => return None,
    })
}

/// Without an answer, there is nothing to complete.
fn candidates(source: NameSource) -> Vec<CompletionCandidate> {
    let names = TypedLine::typed().and_then(|line| source(&line).ok());
    names.unwrap_or_default().into_iter().map(CompletionCandidate::new).collect()
}

/// The command line that the user has typed so far.
struct TypedLine {
    globals: Globals,
    matches: ArgMatches,
}

impl TypedLine {
    /// Reads it from the arguments of this process, after two dashes.
    fn typed() -> Option<TypedLine> {
        let words = std::env::args_os().skip_while(|word| word != "--").skip(1);
        let matches = cli::command().ignore_errors(true).try_get_matches_from(words).ok()?;
        Some(TypedLine { globals: Globals::from_arg_matches(&matches).ok()?, matches })
    }

    fn session(&self) -> Result<Session, CliError> {
        let mut globals = contexts::complete(&self.globals)?;
        if globals.needs_password() {
            // The user must not be asked while a shell completes.
            globals.as_account = None;
        }
        Session::new(Settings::new(&Globals { timeout: Some(WAIT_MAX), verbose: false, show_curl: false, ..globals })?)
    }

    /// The database that the command line names.
    fn db(&self) -> Result<String, CliError> {
        let mut matches = &self.matches;
        while let Some((_, subcommand)) = matches.subcommand() {
            matches = subcommand;
        }
        Ok(matches.try_get_one("db").ok().flatten().cloned().unwrap_or_default())
    }

    /// A member of each item of a list that the server sends.
    fn list(&self, segments: &[&str], list: &str, member: &str) -> Result<Vec<String>, CliError> {
        let answer: Value = self.session()?.get(segments)?;
        let items = answer[list].as_array().into_iter().flatten();
        Ok(items.map(|item| item[member].as_str().map_or_else(|| item[member].to_string(), str::to_owned)).collect())
    }
}
