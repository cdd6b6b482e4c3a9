//! `login`, `logout` and `whoami`.

use std::io::{BufRead as _, IsTerminal as _, Read as _, Write as _};

use d3b::api::access::{CreatedToken, SessionInfo, TokenRequest};
use d3b::client::{Method, Request};
use d3b::{AccountName, Code, time};

use crate::cli::{Globals, LoginArguments, LoginCommand, given};
use crate::config::contexts;
use crate::config::credentials::{Credentials, password_of, prompt, variable};
use crate::config::logins::{Logins, SavedLogin};
use crate::config::settings::Settings;
use crate::error::{CliError, Exit, usage};
use crate::output::{Output, cell, json, text};
use crate::session::{CATALOGUE, Session, print_error};

const DAY_MS: u64 = 24 * 3_600 * 1_000;
/// The longest name, password or token that is read from standard input.
const LINE_BYTES_MAX: u64 = 4_096;

pub fn run(command: &LoginCommand, globals: &Globals) -> Result<(), CliError> {
    let anonymous = Session::new(Settings::anonymous(&contexts::complete(globals)?)?)?;
    let mut output = Output::new(&anonymous.settings);
    match command {
        LoginCommand::Login(arguments) => log_in(arguments, &anonymous, &mut output)?,
        LoginCommand::Logout { local } => log_out(*local, &anonymous, &mut output)?,
    }
    output.flush()
}

fn log_in(arguments: &LoginArguments, anonymous: &Session, output: &mut Output) -> Result<(), CliError> {
    // The user should not type a password for a cluster that is not there, or needs none.
    match anonymous.get::<SessionInfo>(&["v1", "session"]) {
        Err(error) if error.is(Code::Unauthorized) => {}
        Err(error) => return Err(error),
        Ok(_) => {
            let hint = "d3bctl account create NAME makes the first one, and switches access control on";
            return Err(Exit::Conflict.with_hint("this cluster has no accounts, so it needs no login", hint));
        }
    }
    if anonymous.settings.flags.dry_run {
        return output.line(format!("would log in at {}", place(anonymous)).as_bytes());
    }
    // A file that cannot be read or written should fail before there is a token.
    Logins::update(|_| ())?;
    let brought = arguments.with_token.then(|| secret("token", || prompt("Token: "))).transpose()?;
    let proof =
        brought.clone().map_or_else(|| password(arguments, anonymous), |token| Ok(Credentials::Token(token)))?;
    let session = anonymous.with_credentials(proof)?;
    let caller: SessionInfo = session.get(&["v1", "session"])?;
    let cluster = session.cluster()?.cluster;
    let expires = brought.is_none().then(|| time::rfc3339(time::now_ms() + u64::from(arguments.days) * DAY_MS));
    let (token, token_id) = match brought {
        Some(token) => (token, None),
        None => create_token(arguments.days, &session).map(|created| (created.token, Some(created.id)))?,
    };
    let endpoints = session.settings.endpoints.iter().map(ToString::to_string).collect();
    let account = caller.account.clone().unwrap_or_default();
    let login = SavedLogin { cluster, endpoints, account, token, token_id, expires };
    for old in Logins::update(|logins| logins.add(login.clone()))?.iter().filter(|old| old.token != login.token) {
        if let (Err(error), Some(id)) = (delete_token(old, &session), &old.token_id) {
            print_error(&format!("notice: the token {id} of your earlier login could not be deleted: {error}"));
        }
    }
    let session = anonymous.with_credentials(Credentials::Login(login))?;
    show_caller(&caller, &session, output)?;
    output.flush()?;
    advise(&session);
    Ok(())
}

/// Asks for the account and its password, as far as they are not given.
fn password(arguments: &LoginArguments, anonymous: &Session) -> Result<Credentials, CliError> {
    let account = match arguments.account.clone().or_else(|| anonymous.settings.flags.account()) {
        Some(account) => account,
        None if super::can_ask(anonymous) => {
            // If the question cannot be written, the user still can answer it.
            let _ = write!(std::io::stderr(), "Account at {}: ", place(anonymous));
            read_line()?.trim().to_owned()
        }
        None => return Err(Exit::Usage.with_hint("cannot ask for the account", "name it: d3bctl login NAME")),
    };
    AccountName::new(account.as_str()).map_err(usage)?;
    let password = variable("D3B_PASSWORD").map_or_else(|| secret("password", || password_of(&account)), Ok)?;
    Ok(Credentials::Password { account, password })
}

/// Asks for a secret on a terminal, or else reads it from standard input.
fn secret(name: &str, ask: impl FnOnce() -> Result<String, CliError>) -> Result<String, CliError> {
    let secret = if std::io::stdin().is_terminal() { ask() } else { read_line() }?;
    let hint = "type it on a terminal, or pass it as a line on standard input";
    if secret.is_empty() { Err(Exit::Usage.with_hint(format!("the {name} is missing"), hint)) } else { Ok(secret) }
}

fn read_line() -> Result<String, CliError> {
    let mut line = String::new();
    std::io::stdin().lock().take(LINE_BYTES_MAX).read_line(&mut line).map_err(CliError::Input)?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

fn create_token(days: u32, session: &Session) -> Result<CreatedToken, CliError> {
    let machine = std::fs::read_to_string("/proc/sys/kernel/hostname").map(|name| format!(" on {}", name.trim()));
    let note = format!("d3bctl login{}", machine.unwrap_or_default());
    let request =
        Request::post(&["v1", "tokens"]).json(&TokenRequest { note, days: Some(days), ..TokenRequest::default() });
    // A repeated request would make another token.
    Ok(session.send(&request.waiting(session.settings.wait(), true).once())?.json()?)
}

/// Tells what could keep later commands from using the login.
fn advise(session: &Session) {
    let flags = &session.settings.flags;
    let file = given(&flags.token_file).map(|file| file.display().to_string());
    let other = file.or_else(|| variable("D3B_TOKEN").map(|_| "D3B_TOKEN".to_owned()));
    if let Some(other) = other.filter(|_| flags.account().is_none()) {
        print_error(&format!("notice: commands use the token in {other} instead of this login, while it is given"));
    }
    if flags.context.is_none() && flags.has_endpoints() && variable("D3B_ENDPOINTS").is_none() {
        session.note("hint: after d3bctl context save NAME with the same options, commands need no -e");
    }
}

fn log_out(local: bool, anonymous: &Session, output: &mut Output) -> Result<(), CliError> {
    let endpoints = &anonymous.settings.endpoints;
    let account = anonymous.settings.flags.account();
    let logins = Logins::load()?;
    let Some(login) = logins.find(endpoints, account.as_deref()) else {
        let account = account.map(|account| format!(" as {account}")).unwrap_or_default();
        let cause = format!("you are not logged in{account} at {}", place(anonymous));
        let others = logins.all.iter().map(|login| format!("--as {} -e {}", login.account, login.endpoints.join(",")));
        let others = others.collect::<Vec<_>>().join("; ");
        let hint = if others.is_empty() { "d3bctl login logs in".to_owned() } else { format!("your logins: {others}") };
        return Err(Exit::NotFound.with_hint(cause, &hint));
    };
    if anonymous.settings.flags.dry_run {
        return output.line(format!("would log {} out of {}", login.account, place(anonymous)).as_bytes());
    }
    let session = anonymous.with_credentials(Credentials::Login(login.clone()))?;
    let (deleted, fate) = match &login.token_id {
        None => (false, "the token of --with-token stays valid until d3bctl token delete ends it".to_owned()),
        Some(id) if local => (false, format!("the token stays valid until d3bctl token delete {id} ends it")),
        Some(id) => match delete_token(login, &session).map_err(still_logged_in)? {
            true => (true, format!("the token {id} was deleted")),
            false => (false, format!("the token {id} had ended before")),
        },
    };
    let next = Logins::update(|logins| {
        logins.all.retain(|other| other != login);
        logins.find(endpoints, None).map(|next| next.account.clone())
    })?;
    let document = json(&serde_json::json!({ "account": login.account, "token_deleted": deleted }));
    let fields = vec![("account", text(&login.account)), ("token_deleted", cell(deleted))];
    output.change(&document, &format!("{} is logged out of {}; {fate}", login.account, place(anonymous)), fields)?;
    output.flush()?;
    if let Some(next) = next {
        print_error(&format!("notice: you are still logged in as {next}"));
    }
    Ok(())
}

fn still_logged_in(error: CliError) -> CliError {
    let hint = "you are still logged in; try again, or forget the token here with d3bctl logout --local";
    let cause = format!("the token could not be deleted: {error}");
    CliError::Failed { code: error.exit_code(), cause, hint: Some(hint.to_owned()) }
}

/// Deletes the token that a login has made. Returns false if the cluster has no such token.
fn delete_token(login: &SavedLogin, session: &Session) -> Result<bool, CliError> {
    let Some(id) = &login.token_id else { return Ok(false) };
    match session.write(&session.change(Request::new(Method::DELETE, &["v1", "tokens", id]), CATALOGUE)) {
        Err(error) if error.is(Code::Unauthorized) || error.is(Code::NotFound) => Ok(false),
        sent => sent.map(|_| true),
    }
}

pub(super) fn whoami(session: &Session, output: &mut Output) -> Result<(), CliError> {
    show_caller(&session.get(&["v1", "session"])?, session, output)
}

fn show_caller(caller: &SessionInfo, session: &Session, output: &mut Output) -> Result<(), CliError> {
    let (proof, login) = match session.settings.credentials.as_ref().filter(|_| caller.account.is_some()) {
        Some(Credentials::Login(login)) => (Some("login"), Some(login)),
        Some(Credentials::Token(_)) => (Some("token"), None),
        Some(Credentials::Password { .. }) => (Some("password"), None),
        None => (None, None),
    };
    let sentence = match (&caller.account, proof) {
        (Some(account), Some(proof)) => {
            let until = login.and_then(SavedLogin::last_day).map(|day| format!(" until {day}")).unwrap_or_default();
            let how = if login.is_some() { format!("logged in{until}") } else { format!("by a {proof}") };
            format!("you are {account}, {}, at {} ({how})", caller.rights, place(session))
        }
        _ => format!("the cluster at {} has no accounts, so you may do everything", place(session)),
    };
    let expires = login.and_then(|login| login.expires.as_deref());
    let mut document = serde_json::json!(caller);
    (document["proof"], document["expires"]) = (proof.into(), expires.into());
    let fields = vec![
        ("account", cell(&caller.account)),
        ("rights", text(caller.rights.to_string())),
        ("proof", cell(proof)),
        ("expires", cell(expires)),
    ];
    output.change(&json(&document), &sentence, fields)
}

/// The cluster of a command, for people.
fn place(session: &Session) -> String {
    let endpoints = session.settings.endpoints.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let context = session.settings.flags.context.as_ref().filter(|name| !name.is_empty());
    context.map_or_else(|| endpoints.clone(), |name| format!("{endpoints} in the context {name}"))
}
