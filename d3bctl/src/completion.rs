//! Dynamic shell completion of database, table, media file and other names. clap completes everything else.

use std::time::Duration;

use clap::{Arg, ArgMatches, Command, FromArgMatches as _};
use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};
use clap_complete::env::Shells;
use serde_json::Value;

use crate::cli::{self, Globals};
use crate::config::contexts::{self, Contexts};
use crate::config::credentials::variable;
use crate::config::settings::Settings;
use crate::error::{Result, at};
use crate::session::Session;
use crate::sql::tables::Tables;

/// Timeout for fetching names.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// Returns the script that registers `d3bctl` completion with a shell.
///
/// # Errors
///
/// Fails if clap cannot write the script.
pub fn script(shell: clap_complete::Shell) -> Result<Vec<u8>> {
    let mut script = Vec::new();
    let shells = Shells::builtins();
    let shell = shells.completer(&shell.to_string()).expect("clap supports its own shells");
    shell.write_registration("COMPLETE", "d3bctl", "d3bctl", "d3bctl", &mut script).map_err(at("the script"))?;
    Ok(script)
}

/// Returns the command-line definition with dynamic completers attached.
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

/// Fetches the candidates for an argument.
type NameSource = fn(&TypedLine) -> Result<Vec<String>>;

/// Returns the completer for an argument of the command `name` in `group`.
fn source(group: &str, name: &str, argument: &Arg) -> Option<NameSource> {
    Some(match (group, name, argument.get_value_names()?.first()?.as_str()) {
        (_, _, "CONTEXT") => |_| Ok(Contexts::load()?.by_name.into_keys().collect()),
        (_, _, "DB") => |line| line.session()?.database_names(),
        (_, _, "TABLE") => |line| Ok(Tables::fetch(&line.session()?, &line.db())?.names().map(str::to_owned).collect()),
        ("media", _, "ID") => |line| line.list(&["v1", "db", &line.db(), "media"], "media", "file_id"),
        ("cluster", "remove" | "transfer", "ID") | ("cluster", "replace", "OLD") => {
            |line| line.list(&["v1", "cluster"], "replicas", "id")
        }
        ("token", _, "ID") => |line| line.list(&["v1", "tokens"], "tokens", "id"),
        ("account", "create", _) => return None,
        ("account", _, "NAME") | (_, _, "ACCOUNT") => |line| line.list(&["v1", "accounts"], "accounts", "account"),
        _ => return None,
    })
}

/// Returns no candidates on error.
fn candidates(source: NameSource) -> Vec<CompletionCandidate> {
    let names = TypedLine::typed().and_then(|line| source(&line).ok());
    names.unwrap_or_default().into_iter().map(CompletionCandidate::new).collect()
}

/// The command line typed so far.
struct TypedLine {
    globals: Globals,
    matches: ArgMatches,
}

impl TypedLine {
    /// Parses the process arguments that follow `--`.
    fn typed() -> Option<TypedLine> {
        let words = std::env::args_os().skip_while(|word| word != "--").skip(1);
        let matches = cli::command().ignore_errors(true).try_get_matches_from(words).ok()?;
        Some(TypedLine { globals: Globals::from_arg_matches(&matches).ok()?, matches })
    }

    fn session(&self) -> Result<Session> {
        let mut globals = contexts::complete(&self.globals)?;
        if variable("D3B_PASSWORD").is_none() {
            // Never prompt during completion.
            globals.as_account = None;
        }
        let globals = Globals { timeout: Some(WAIT_MAX), verbose: false, show_curl: false, ..globals };
        Session::authenticated(Settings::anonymous(&globals)?)
    }

    /// Returns the database named on the command line.
    fn db(&self) -> String {
        let mut matches = &self.matches;
        while let Some((_, subcommand)) = matches.subcommand() {
            matches = subcommand;
        }
        matches.try_get_one("db").ok().flatten().cloned().unwrap_or_default()
    }

    /// Fetches a list from the server and extracts `member` from each item.
    fn list(&self, segments: &[&str], list: &str, member: &str) -> Result<Vec<String>> {
        let body: Value = self.session()?.get(segments)?;
        let items = body[list].as_array().into_iter().flatten();
        Ok(items.map(|item| item[member].as_str().map_or_else(|| item[member].to_string(), str::to_owned)).collect())
    }
}
