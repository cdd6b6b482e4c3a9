//! The `login`, `logout` and `whoami` commands.

use std::io::{IsTerminal as _, Write as _};

use d3b::api::access::{CreatedToken, SessionInfo, TokenRequest};
use d3b::client::Request;
use d3b::{AccountName, Code, time};

use super::{can_ask, read_line};
use crate::cli::LoginArguments;
use crate::config::credentials::{Credentials, password_of, prompt, variable};
use crate::config::logins::{Logins, SavedLogin};
use crate::error::{CliError, Exit, Result, usage};
use crate::output::{Output, cell, json, text};
use crate::session::{CATALOGUE, Session, print_error};

const DAY_MS: u64 = 24 * 3_600 * 1_000;
/// Maximum length of a name, password or token read from standard input.
const LINE_BYTES_MAX: u64 = 4_096;

pub(super) fn log_in(arguments: &LoginArguments, anonymous: &Session, output: &mut Output) -> Result<()> {
    // Check first, so that the user is not prompted for an unreachable cluster or one that needs no password.
    match anonymous.get::<SessionInfo>(&["v1", "session"]) {
        Err(error) if error.is(Code::Unauthorized) => {}
        Err(error) => return Err(error),
        Ok(_) => {
            let hint = "create the first account with d3bctl account create NAME to enable access control";
            return Err(Exit::Conflict.with_hint("this cluster has no accounts, so no login is needed", hint));
        }
    }
    if anonymous.settings.flags.dry_run {
        return output.print(format!("would log in at {}", cluster_label(anonymous)));
    }
    // Check that the logins file is readable and writable before creating a token.
    Logins::update(|_| ())?;
    let existing_token = arguments.with_token.then(|| secret("token", || prompt("Token: "))).transpose()?;
    let auth_method =
        existing_token.clone().map_or_else(|| password(arguments, anonymous), |token| Ok(Credentials::Token(token)))?;
    let session = anonymous.with_credentials(auth_method)?;
    let caller: SessionInfo = session.get(&["v1", "session"])?;
    let cluster = caller.cluster.clone();
    let expires = existing_token.is_none().then(|| time::rfc3339(time::now_ms() + u64::from(arguments.days) * DAY_MS));
    let (token, token_id) = match existing_token {
        Some(token) => (token, None),
        None => create_token(arguments.days, &session).map(|created| (created.token, Some(created.id)))?,
    };
    let endpoints = session.settings.endpoints.iter().map(ToString::to_string).collect();
    let account = caller.account.clone().unwrap_or_default();
    let login = SavedLogin { cluster, endpoints, account, token, token_id, expires };
    for old in Logins::update(|logins| logins.add(login.clone()))?.iter().filter(|old| old.token != login.token) {
        if let (Err(error), Some(id)) = (delete_token(old, &session), &old.token_id) {
            print_error(&format!("notice: cannot delete token {id} from your previous login: {error}"));
        }
    }
    let session = anonymous.with_credentials(Credentials::Login(login))?;
    show_caller(&caller, &session, output)?;
    print_login_hints(&session);
    Ok(())
}

/// Prompts for the account and password, unless they were provided.
fn password(arguments: &LoginArguments, anonymous: &Session) -> Result<Credentials> {
    let account = match arguments.account.clone().or_else(|| anonymous.settings.flags.account()) {
        Some(account) => account,
        None if can_ask(anonymous) => {
            // Read the input even if the prompt cannot be written.
            let _ = write!(std::io::stderr(), "Account at {}: ", cluster_label(anonymous));
            read_line(LINE_BYTES_MAX)?.trim().to_owned()
        }
        None => {
            return Err(Exit::Usage.with_hint("cannot prompt for the account name", "specify it: d3bctl login NAME"));
        }
    };
    AccountName::new(account.as_str()).map_err(usage)?;
    let password = variable("D3B_PASSWORD").map_or_else(|| secret("password", || password_of(&account)), Ok)?;
    Ok(Credentials::Password { account, password })
}

/// Prompts for a secret on a terminal, or reads it from standard input.
fn secret(name: &str, ask: impl FnOnce() -> Result<String>) -> Result<String> {
    let secret = if std::io::stdin().is_terminal() { ask() } else { read_line(LINE_BYTES_MAX) }?;
    let hint = "enter it at the prompt, or pass it on standard input";
    if secret.is_empty() { Err(Exit::Usage.with_hint(format!("the {name} is missing"), hint)) } else { Ok(secret) }
}

fn create_token(days: u32, session: &Session) -> Result<CreatedToken> {
    let machine = std::fs::read_to_string("/proc/sys/kernel/hostname").map(|name| format!(" on {}", name.trim()));
    let note = format!("d3bctl login{}", machine.unwrap_or_default());
    let request =
        Request::post(&["v1", "tokens"]).json(&TokenRequest { note, days: Some(days), ..TokenRequest::default() });
    // Do not retry: that would create a second token.
    session.fetch(&request.waiting(session.settings.wait(), true).once())
}

/// Warns about settings that would keep later commands from using the login.
fn print_login_hints(session: &Session) {
    let flags = &session.settings.flags;
    let file = flags.token_file.clone().map(|file| file.display().to_string());
    let other = file.or_else(|| variable("D3B_TOKEN").map(|_| "D3B_TOKEN".to_owned()));
    if let Some(other) = other.filter(|_| flags.account().is_none()) {
        print_error(&format!("notice: the token in {other} takes precedence over this login while it is set"));
    }
    if flags.context.is_none() && flags.has_endpoints() && variable("D3B_ENDPOINTS").is_none() {
        session.note("hint: run d3bctl context save NAME with the same options to omit -e in future");
    }
}

pub(super) fn log_out(local: bool, anonymous: &Session, output: &mut Output) -> Result<()> {
    let endpoints = &anonymous.settings.endpoints;
    let account = anonymous.settings.flags.account();
    let logins = Logins::load()?;
    let Some(login) = logins.find(endpoints, account.as_deref()) else {
        let account = account.map(|account| format!(" as {account}")).unwrap_or_default();
        let cause = format!("you are not logged in{account} at {}", cluster_label(anonymous));
        let others = logins.all.iter().map(|login| format!("--as {} -e {}", login.account, login.endpoints.join(",")));
        let others = others.collect::<Vec<_>>().join("; ");
        let hint =
            if others.is_empty() { "log in with d3bctl login".to_owned() } else { format!("your logins: {others}") };
        return Err(Exit::NotFound.with_hint(cause, &hint));
    };
    if anonymous.settings.flags.dry_run {
        return output.print(format!("would log {} out of {}", login.account, cluster_label(anonymous)));
    }
    let session = anonymous.with_credentials(Credentials::Login(login.clone()))?;
    let (deleted, token_status) = match &login.token_id {
        None => (false, "the token saved with --with-token stays valid until you run d3bctl token delete".to_owned()),
        Some(id) if local => (false, format!("the token stays valid until you run d3bctl token delete {id}")),
        Some(id) => match delete_token(login, &session).map_err(still_logged_in)? {
            true => (true, format!("deleted token {id}")),
            false => (false, format!("token {id} was no longer valid")),
        },
    };
    let next = Logins::update(|logins| {
        logins.all.retain(|other| other != login);
        logins.find(endpoints, None).map(|next| next.account.clone())
    })?;
    let message = format!("{} is logged out of {}; {token_status}", login.account, cluster_label(anonymous));
    output.summary(&message, &[("account", serde_json::json!(login.account)), ("token_deleted", deleted.into())])?;
    if let Some(next) = next {
        print_error(&format!("notice: you are still logged in as {next}"));
    }
    Ok(())
}

fn still_logged_in(error: CliError) -> CliError {
    let hint = "you are still logged in; try again, or remove the local token with d3bctl logout --local";
    let cause = format!("cannot delete the token: {error}");
    CliError::Failed { code: error.exit_code(), cause, hint: Some(hint.to_owned()) }
}

/// Deletes the token created by a login. Returns false if it no longer exists.
fn delete_token(login: &SavedLogin, session: &Session) -> Result<bool> {
    let Some(id) = &login.token_id else { return Ok(false) };
    match session.delete(&["v1", "tokens", id], CATALOGUE) {
        Err(error) if error.is(Code::Unauthorized) || error.is(Code::NotFound) => Ok(false),
        sent => sent.map(|_| true),
    }
}

pub(super) fn whoami(session: &Session, output: &mut Output) -> Result<()> {
    show_caller(&session.get(&["v1", "session"])?, session, output)
}

fn show_caller(caller: &SessionInfo, session: &Session, output: &mut Output) -> Result<()> {
    let (auth_method, login) = match session.settings.credentials.as_ref().filter(|_| caller.account.is_some()) {
        Some(Credentials::Login(login)) => (Some("login"), Some(login)),
        Some(Credentials::Token(_)) => (Some("token"), None),
        Some(Credentials::Password { .. }) => (Some("password"), None),
        None => (None, None),
    };
    let message = match (&caller.account, auth_method) {
        (Some(account), Some(auth_method)) => {
            let until = login.and_then(SavedLogin::last_day).map(|day| format!(" until {day}")).unwrap_or_default();
            let how = if login.is_some() { format!("logged in{until}") } else { format!("using a {auth_method}") };
            format!("you are {account}, {}, at {} ({how})", caller.rights, cluster_label(session))
        }
        _ => format!("the cluster at {} has no accounts, so access is unrestricted", cluster_label(session)),
    };
    let expires = login.and_then(|login| login.expires.as_deref());
    let mut document = serde_json::json!(caller);
    document["auth_method"] = auth_method.into();
    document["expires"] = expires.into();
    let fields = vec![
        ("account", cell(&caller.account)),
        ("rights", text(caller.rights.to_string())),
        ("auth_method", cell(auth_method)),
        ("expires", cell(expires)),
    ];
    output.change(&json(&document), &message, fields)
}

/// Describes the target cluster for messages.
fn cluster_label(session: &Session) -> String {
    let endpoints = session.settings.endpoints.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let context = session.settings.flags.context.as_ref().filter(|name| !name.is_empty());
    context.map_or_else(|| endpoints.clone(), |name| format!("{endpoints} in context {name}"))
}
