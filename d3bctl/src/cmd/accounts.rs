//! The `account` and `token` commands.

use std::io::IsTerminal as _;
use std::path::Path;

use d3b::api::access::{
    AccessChanged, AccountChanges, AccountInfo, AccountList, CreatedToken, KeyRotation, NewAccount, SessionInfo,
    TokenInfo, TokenList, TokenRequest,
};
use d3b::client::{Method, Request, Response};
use d3b::{Code, Role};
use itertools::Itertools as _;
use serde::Serialize;

use super::{confirm, read_line};
use crate::cli::{AccountCreate, AccountPassword, AccountRights, Format, TokenCreate};
use crate::config::credentials::{Credentials, password_of, prompt, variable};
use crate::error::{Exit, Result, usage};
use crate::output::{Column, Output, columns, fields, text};
use crate::session::{CATALOGUE, Session, print_error};

const ACCOUNTS: &[Column<AccountInfo>] =
    columns![account, "role" = |it| text(it.rights.role.to_string()), "databases" = |it| text(databases(it)), created,];

const TOKENS: &[Column<TokenInfo>] = columns![id, account, note, created, expires, browser, parent, algorithm,];

fn databases(account: &AccountInfo) -> String {
    if account.rights.databases.is_empty() { "all".to_owned() } else { account.rights.databases.iter().join(", ") }
}

pub(super) fn list(session: &Session, output: &mut Output) -> Result<()> {
    let (list, body): (AccountList, _) = session.send(&session.local(&["v1", "accounts"]))?.json_and_bytes()?;
    output.list(&body, ACCOUNTS, &list.accounts)
}

pub(super) fn create(arguments: &AccountCreate, session: &Session, output: &mut Output) -> Result<()> {
    let AccountCreate { name, role, databases } = arguments;
    let role = match role {
        Some(role) => *role,
        None if session.get::<AccountList>(&["v1", "accounts"])?.accounts.is_empty() => Role::Admin,
        None => Role::Writer,
    };
    let session = &reauthenticate(session)?;
    let password = new_password(name.as_str(), session)?;
    let body = NewAccount { account: name.clone(), password, role, databases: databases.clone() };
    let request = Request::post(&["v1", "accounts"]);
    match send(request, &body, session) {
        Err(error) if error.is(Code::Exists) => {
            let hint = "to change it, use d3bctl account password or d3bctl account rights";
            Err(Exit::Conflict.with_hint(format!("account {name} already exists"), hint))
        }
        sent => report(sent?, &format!("created account {name}"), output),
    }
}

pub(super) fn set_rights(arguments: &AccountRights, session: &Session, output: &mut Output) -> Result<()> {
    let AccountRights { name, role, databases } = arguments;
    let session = &reauthenticate(session)?;
    let body = AccountChanges { role: Some(*role), databases: Some(databases.clone()), ..AccountChanges::default() };
    let sent = send(Request::new(Method::PATCH, &["v1", "accounts", name]), &body, session)?;
    report(sent, &format!("changed the rights of {name}"), output)
}

pub(super) fn set_password(arguments: &AccountPassword, session: &Session, output: &mut Output) -> Result<()> {
    let caller = session.get::<SessionInfo>(&["v1", "session"])?.account;
    let name = arguments.name.clone().or(caller.clone());
    let name = name.ok_or(usage("specify an account: this command is not authenticated as one"))?;
    let is_own = caller.as_ref() == Some(&name);
    let mut keep_tokens = arguments.keep_tokens.clone();
    if let Some(Credentials::Login(login)) = &session.settings.credentials {
        keep_tokens.extend(login.token_id.clone());
    }
    let session = &if is_own { with_password(&name, session)? } else { reauthenticate(session)? };
    let password = Some(new_password(&name, session)?);
    let body = AccountChanges { password, keep_tokens, ..AccountChanges::default() };
    let sent = send(Request::new(Method::PATCH, &["v1", "accounts", &name]), &body, session)?;
    report(sent, &format!("changed the password of {name}"), output)
}

pub(super) fn delete(name: &str, session: &Session, output: &mut Output) -> Result<()> {
    confirm(session, &format!("delete account {name} and its tokens"))?;
    report(session.delete(&["v1", "accounts", name], CATALOGUE)?, &format!("deleted account {name}"), output)
}

pub(super) fn list_tokens(session: &Session, output: &mut Output) -> Result<()> {
    let (list, body): (TokenList, _) = session.send(&session.local(&["v1", "tokens"]))?.json_and_bytes()?;
    output.list(&body, TOKENS, &list.tokens)
}

pub(super) fn create_token(arguments: &TokenCreate, session: &Session, output: &mut Output) -> Result<()> {
    let TokenCreate { note, days, account, shapes, db, role, signing_key, public_key } = arguments;
    let tables: Vec<String> = shapes.iter().map(|shape| format!("{}/{}", shape.db, shape.table)).collect();
    let scope = db.as_ref().map_or_else(|| tables.join(" "), ToString::to_string);
    let body = TokenRequest {
        account: account.clone(),
        note: note.clone().unwrap_or_else(|| d3b::truncate_bytes(&scope, 200).to_owned()),
        days: *days,
        shapes: shapes.clone(),
        db: db.clone(),
        role: *role,
        signing_key: *signing_key,
        public_key: public_key.as_deref().map(read_public_key).transpose()?,
    };
    issue(Request::post(&["v1", "tokens"]).json(&body), *signing_key, session, output)
}

pub(super) fn rotate_key(id: &str, public_key: Option<&Path>, session: &Session, output: &mut Output) -> Result<()> {
    let body = KeyRotation { public_key: public_key.map(read_public_key).transpose()? };
    confirm(session, &format!("replace signing key {id} and revoke the tokens signed with it"))?;
    issue(Request::post(&["v1", "tokens", id, "rotate"]).json(&body), true, session, output)
}

fn read_public_key(path: &Path) -> Result<String> {
    let pem =
        std::fs::read_to_string(path).map_err(|error| usage(format!("cannot read {}: {error}", path.display())))?;
    if pem.contains("PRIVATE KEY") {
        let hint = format!("extract the public key with: openssl pkey -in {} -pubout", path.display());
        return Err(Exit::Usage.with_hint(format!("{} contains a private key", path.display()), &hint));
    }
    Ok(pem)
}

/// Sends a request that creates a token or a signing key, and prints its secret.
fn issue(request: Request, is_key: bool, session: &Session, output: &mut Output) -> Result<()> {
    let session = &reauthenticate(session)?;
    // Do not retry: that would create a second token.
    let Some(response) = session.write(&request.waiting(session.settings.wait(), true).once())? else { return Ok(()) };
    let (created, body): (CreatedToken, _) = response.json_and_bytes()?;
    if let Some(parent) = created.parent.as_ref().filter(|_| !session.settings.flags.quiet) {
        let expiry = created.expires.as_ref().map(|at| format!(", and expires at {at}")).unwrap_or_default();
        print_error(&format!(
            "notice: the new token is revoked together with token {parent}, which created it{expiry}; \
             authenticate with a password for an independent token"
        ));
    }
    match output.format() {
        Format::Json | Format::Ndjson => output.line(&body),
        _ if is_key => output.line(format!("{} {}", created.id, created.token).trim_end().as_bytes()),
        Format::Table | Format::Csv | Format::Line => output.line(created.token.as_bytes()),
    }
}

pub(super) fn delete_token(id: &str, session: &Session, output: &mut Output) -> Result<()> {
    report(session.delete(&["v1", "tokens", id], CATALOGUE)?, &format!("deleted token {id}"), output)
}

pub(super) fn revoke_tenant_tokens(db: &str, session: &Session, output: &mut Output) -> Result<()> {
    let tokens = format!("the tenant and shape tokens of {db}");
    confirm(session, &format!("revoke {tokens}"))?;
    report(session.delete(&["v1", "db", db, "tokens"], db)?, &format!("revoked {tokens}"), output)
}

/// Switches from a saved login to the account's password, for commands that grant long-lived access. A login is an
/// expiring token: it cannot create accounts, and tokens it creates are revoked at logout.
pub(super) fn reauthenticate(session: &Session) -> Result<Session> {
    match &session.settings.credentials {
        Some(Credentials::Login(login)) if login.token_id.is_some() => with_password(&login.account, session),
        _ => Ok(session.clone()),
    }
}

/// Authenticates with the password from `D3B_PASSWORD` or a prompt. If neither is available, the credentials are
/// unchanged.
fn with_password(account: &str, session: &Session) -> Result<Session> {
    if session.settings.flags.dry_run || matches!(session.settings.credentials, Some(Credentials::Password { .. })) {
        return Ok(session.clone());
    }
    let password = match variable("D3B_PASSWORD") {
        Some(password) => password,
        None if std::io::stdin().is_terminal() => password_of(account)?,
        None => return Ok(session.clone()),
    };
    session.with_credentials(Credentials::Password { account: account.to_owned(), password })
}

fn send(request: Request, body: &impl Serialize, session: &Session) -> Result<Option<Response>> {
    // Omit the body from the curl command, because it contains the password.
    session.write_with(&session.change(request.json(body), CATALOGUE), &["-d", "@-"])
}

fn report(response: Option<Response>, message: &str, output: &mut Output) -> Result<()> {
    let Some(response) = response else { return Ok(()) };
    let (changed, body): (AccessChanged, _) = response.json_and_bytes()?;
    let revoked = match changed.tokens_revoked {
        0 => String::new(),
        1 => "; revoked 1 token or login".to_owned(),
        count => format!("; revoked {count} tokens and logins"),
    };
    output.change(&body, &format!("{message}{revoked}"), fields(&changed, columns![slot, tokens_revoked]))
}

/// Prompts twice for a new password, or reads it from standard input.
fn new_password(name: &str, session: &Session) -> Result<String> {
    if !std::io::stdin().is_terminal() {
        return read_line(u64::MAX);
    }
    if session.settings.flags.dry_run {
        return Ok(String::new());
    }
    let password = prompt(&format!("New password for {name}: "))?;
    if prompt("Retype new password: ")? != password {
        return Err(usage("passwords do not match"));
    }
    Ok(password)
}
