//! Command implementations, one module per command group.

mod accounts;
mod backup;
mod branches;
mod cluster;
mod context;
mod database;
mod debug;
mod dump;
mod follow;
mod import;
mod link;
mod log;
mod login;
mod media;
mod members;
mod migrate;
mod query;
mod quota;
mod requests;
mod run;
mod script;
mod shell;
mod sinks;
mod status;
mod watch;

use std::io::{BufRead as _, IsTerminal as _, Read as _, Write as _};
use std::time::{Duration, Instant};

use d3b::backoff::Backoff;

use crate::cli::{
    AccountCommand, AnyCommand, Cli, ClusterCommand, DebugCommand, LogCommand, MediaCommand, RemoteCommand, Requests,
    TokenCommand,
};
use crate::completion;
use crate::config::contexts;
use crate::config::settings::Settings;
use crate::error::{CliError, Exit, Result, rejected};
use crate::output::Output;
use crate::session::{Session, print_error};
use crate::sql::location::explain;

/// Runs a command.
///
/// # Errors
///
/// Returns the command's error, with suggestions and login hints added.
pub fn run(cli: &Cli) -> Result<()> {
    let Cli { globals, command } = cli;
    if globals.idempotency_key.is_some() && would_ignore_key(command) {
        let hint = "a key identifies a single write, and this command performs several, or one that cannot have a key";
        return Err(Exit::Usage.with_hint("this command does not support --idempotency-key", hint));
    }
    let anonymous = || Session::new(Settings::anonymous(&contexts::complete(globals)?)?);
    let output = &mut Output::new(globals);
    let result = match command {
        AnyCommand::Run(arguments) => run::run(arguments, globals),
        AnyCommand::Login(arguments) => login::log_in(arguments, &anonymous()?, output),
        AnyCommand::Logout { local } => login::log_out(*local, &anonymous()?, output),
        AnyCommand::Context(command) => context::run(command, globals, output),
        AnyCommand::Completion { shell } => output.raw(&completion::script(*shell)?),
        AnyCommand::Remote(command) => {
            let session = &Session::open(globals)?;
            dispatch(command, session, output).map_err(|error| explain(error, session))
        }
    };
    // Flush even after an error, so that earlier output is not lost.
    result.and(output.flush())
}

/// Whether a command changes something that an idempotency key would not protect from a rerun.
fn would_ignore_key(command: &AnyCommand) -> bool {
    use RemoteCommand as R;
    match command {
        AnyCommand::Run(_) | AnyCommand::Login(_) => true,
        AnyCommand::Remote(R::Media(MediaCommand::Delete(arguments))) => arguments.ids.len() > 1,
        AnyCommand::Remote(R::Cluster(command)) => {
            !matches!(command, ClusterCommand::Status | ClusterCommand::Members | ClusterCommand::Verify)
        }
        AnyCommand::Remote(R::Token(command)) => {
            matches!(command, TokenCommand::Create(_) | TokenCommand::Rotate { .. })
        }
        AnyCommand::Remote(command) => matches!(
            command,
            R::Shell(_) | R::Migrate(_) | R::Log(LogCommand::Void(_)) | R::Kill(_) | R::Requests(Requests::Cancel(_))
        ),
        AnyCommand::Logout { .. } | AnyCommand::Context(_) | AnyCommand::Completion { .. } => false,
    }
}

fn dispatch(command: &RemoteCommand, session: &Session, output: &mut Output) -> Result<()> {
    match command {
        RemoteCommand::Upload(arguments) => database::upload(arguments, session, output),
        RemoteCommand::Create(arguments) => database::create(&arguments.db, session, output),
        RemoteCommand::Download(arguments) => database::download(arguments, session),
        RemoteCommand::Link(arguments) => link::link(arguments, session, output),
        RemoteCommand::Unlink(arguments) => link::unlink(arguments, session, output),
        RemoteCommand::Delete(arguments) => database::delete(&arguments.db, session, output),
        RemoteCommand::Branch(arguments) => branches::branch(arguments, session, output),
        RemoteCommand::Rollback(arguments) => branches::roll_back(arguments, session, output),
        RemoteCommand::Rename(arguments) => branches::rename(arguments, session, output),
        RemoteCommand::Lineage(arguments) => branches::lineage(&arguments.db, session, output),
        RemoteCommand::List(arguments) => database::list(arguments, session, output),
        RemoteCommand::Info(arguments) => database::info(&arguments.db, session, output),
        RemoteCommand::Settings(arguments) => database::settings(arguments, session, output),
        RemoteCommand::Quota(arguments) => quota::run(arguments, session, output),
        RemoteCommand::Limits(arguments) => quota::limits(arguments, session, output),
        RemoteCommand::Schema(arguments) => database::schema(arguments, session, output),
        RemoteCommand::Backup(arguments) => backup::backup(arguments, session, output),
        RemoteCommand::Restore(arguments) => backup::restore(arguments, session, output),
        RemoteCommand::Query(arguments) => query::run(arguments, session, output),
        RemoteCommand::Shell(arguments) => shell::run(arguments, session),
        RemoteCommand::Import(arguments) => import::run(arguments, session, output),
        RemoteCommand::Dump(arguments) => dump::run(arguments, session, output),
        RemoteCommand::Migrate(arguments) => migrate::run(arguments, session, output),
        RemoteCommand::Watch(arguments) => watch::run(arguments, session, output),
        RemoteCommand::Sink(command) => sinks::run(command, session, output),
        RemoteCommand::Media(command) => match command {
            MediaCommand::Put(arguments) => media::put::run(arguments, session, output),
            MediaCommand::Get(arguments) => media::get::run(arguments, session),
            MediaCommand::List(arguments) => media::list(&arguments.db, session, output),
            MediaCommand::Info(arguments) => media::info(arguments, session, output),
            MediaCommand::Delete(arguments) => media::delete(arguments, session, output),
        },
        RemoteCommand::Log(command) => match command {
            LogCommand::List(arguments) => log::list(arguments, session, output),
            LogCommand::Show(arguments) => log::show(arguments.number, session, output),
            LogCommand::Tail(arguments) => log::tail(arguments, session, output),
            LogCommand::Status => log::status(session, output),
            LogCommand::Verify => log::verify::verify(session, output),
            LogCommand::Void(arguments) => log::void(arguments.number, session, output),
        },
        RemoteCommand::Cluster(command) => match command {
            ClusterCommand::Status | ClusterCommand::Members => cluster::status(session, output),
            ClusterCommand::Verify => cluster::verify(session, output),
            ClusterCommand::Rebuild => cluster::rebuild(session, output),
            ClusterCommand::Add { id, url } => members::add(*id, url, None, session, output),
            ClusterCommand::Replace { old, new, url } => members::add(*new, url, Some(*old), session, output),
            ClusterCommand::Remove { id } => members::remove(*id, session, output),
            ClusterCommand::Transfer { id } => members::transfer(*id, session, output),
        },
        RemoteCommand::Account(command) => match command {
            AccountCommand::Create(arguments) => accounts::create(arguments, session, output),
            AccountCommand::List => accounts::list(session, output),
            AccountCommand::Rights(arguments) => accounts::set_rights(arguments, session, output),
            AccountCommand::Password(arguments) => accounts::set_password(arguments, session, output),
            AccountCommand::Delete { name } => accounts::delete(name, session, output),
        },
        RemoteCommand::Token(command) => match command {
            TokenCommand::Create(arguments) => accounts::create_token(arguments, session, output),
            TokenCommand::List => accounts::list_tokens(session, output),
            TokenCommand::Rotate { id, public_key } => accounts::rotate_key(id, public_key.as_deref(), session, output),
            TokenCommand::Revoke { db } => accounts::revoke_tenant_tokens(db, session, output),
            TokenCommand::Delete { id } => accounts::delete_token(id, session, output),
        },
        RemoteCommand::Top(top) | RemoteCommand::Requests(Requests::List(top)) => {
            requests::list(top.db.as_deref(), session, output)
        }
        RemoteCommand::Kill(kill) | RemoteCommand::Requests(Requests::Cancel(kill)) => {
            requests::cancel(&kill.id, session, output)
        }
        RemoteCommand::Statements(arguments) => requests::statements(arguments, session, output),
        RemoteCommand::Debug(DebugCommand::Bundle { file }) => debug::bundle(file, session),
        RemoteCommand::Status => status::status(session, output),
        RemoteCommand::Wait { condition, db } => status::wait(*condition, db.as_deref(), session),
        RemoteCommand::Version => status::version(session, output),
        RemoteCommand::Whoami => login::whoami(session, output),
    }
}

/// Maximum number of databases that a message names.
const NAMES_MAX: usize = 20;

/// Lists databases in a message.
fn some_names(names: &[String]) -> String {
    let (shown, omitted) = names.split_at(names.len().min(NAMES_MAX));
    if omitted.is_empty() { shown.join(", ") } else { format!("{} and {} more", shown.join(", "), omitted.len()) }
}

/// Asks the user to confirm an irreversible action, such as "delete database shop". Without a terminal, requires
/// `--yes`.
fn confirm(session: &Session, action: &str) -> Result<()> {
    if session.settings.flags.yes || session.settings.flags.dry_run {
        return Ok(());
    }
    if !can_ask(session) {
        let cause = format!("cannot prompt to {action}: not a terminal");
        return Err(Exit::Usage.with_hint(cause, "pass --yes to confirm"));
    }
    let context_suffix = session.settings.flags.context.as_ref().map(|name| format!(" in context {name}"));
    ask(&format!("Really {action}{}?", context_suffix.unwrap_or_default()))
}

fn can_ask(session: &Session) -> bool {
    std::io::stdin().is_terminal() && session.settings.interactive
}

/// Reads a line from standard input, and returns it without its line ending.
fn read_line(bytes_max: u64) -> Result<String> {
    let mut line = String::new();
    std::io::stdin().lock().take(bytes_max).read_line(&mut line).map_err(CliError::Input)?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

/// Asks a yes/no question, and returns an error unless the user confirms.
fn ask(question: &str) -> Result<()> {
    // Ignore write errors: a user who sees no prompt will not confirm.
    let _ = write!(std::io::stderr(), "{question} [y/N] ");
    let _ = std::io::stderr().flush();
    let mut input = String::new();
    let read = std::io::stdin().read_line(&mut input).map_err(CliError::Input)?;
    if read == 0 {
        // At end of input, the cursor is still on the prompt line.
        print_error("");
    }
    let is_yes = matches!(input.trim().to_ascii_lowercase().as_str(), "y" | "yes");
    if is_yes { Ok(()) } else { Err(rejected("nothing was changed")) }
}

/// Maximum number of replicas that are queried at once.
const FAN_OUT: usize = 64;

/// Polls `check` until it succeeds. After `timeout`, returns its last error.
fn wait_until<T>(timeout: Duration, check: impl FnMut() -> Result<T, String>) -> Result<T> {
    const PAUSE: Duration = Duration::from_millis(200);
    Backoff::new(PAUSE, PAUSE).retry_until(Instant::now() + timeout, check).map_err(|cause| CliError::timed_out(&cause))
}

/// Returns the error for an unhealthy cluster.
fn unhealthy(exit: Exit, cause: &str) -> Result<()> {
    Err(exit.with_hint(cause, "run d3bctl cluster status for details"))
}

/// Checks the number of replicas that are unavailable.
///
/// # Errors
///
/// Fails if there is one.
pub fn all_serve(failing: usize) -> Result<()> {
    if failing == 0 { Ok(()) } else { unhealthy(Exit::Unhealthy, &format!("unavailable replicas: {failing}")) }
}

/// Fails if databases have diverged between replicas.
fn all_agree(is_divergent: bool) -> Result<()> {
    if is_divergent { unhealthy(Exit::Unhealthy, "databases differ between replicas") } else { Ok(()) }
}
