//! User credentials: a token, an account and password, or a saved login.

use std::io::ErrorKind;

use d3b::client::Endpoint;
pub use d3b::marker::variable;
use d3b::{ApiError, Reason};

use crate::cli::Globals;
use crate::config::logins::{Logins, SavedLogin};
use crate::error::{Exit, Result, at, usage};

/// The user's credentials. Redacted in debug output.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
pub enum Credentials {
    #[debug("a token")]
    Token(String),
    #[debug("a password")]
    Password { account: String, password: String },
    #[debug("a login")]
    Login(SavedLogin),
}

impl Globals {
    /// Returns true if an option or environment variable provides credentials.
    pub fn has_credentials(&self) -> bool {
        self.token_file.is_some() || self.account().is_some() || variable("D3B_TOKEN").is_some()
    }

    pub fn account(&self) -> Option<String> {
        self.as_account.clone().filter(|account| !account.is_empty())
    }
}

impl Credentials {
    /// Resolves credentials from `--as`, then `--token-file` or `D3B_TOKEN`, then a saved login for these endpoints.
    /// Prompts for the password of an account that has no login.
    ///
    /// # Errors
    ///
    /// Fails if the account name is invalid, a file is unreadable, or the prompt fails.
    pub fn of(globals: &Globals, endpoints: &[Endpoint]) -> Result<Option<Credentials>> {
        let login = |account: Option<&str>| {
            Logins::load().map(|logins| logins.find(endpoints, account).cloned().map(Credentials::Login))
        };
        if let Some(account) = globals.account() {
            if account.contains(':') {
                return Err(usage(format!("--as takes an account name, not {account:?}")));
            }
            let password = match variable("D3B_PASSWORD") {
                Some(password) => password,
                None => match login(Some(&account))? {
                    Some(login) => return Ok(Some(login)),
                    None => password_of(&account)?,
                },
            };
            return Ok(Some(Credentials::Password { account, password }));
        }
        let token = match &globals.token_file {
            Some(file) => Some(std::fs::read_to_string(file).map_err(at(file))?.trim().to_owned()),
            None => variable("D3B_TOKEN"),
        };
        token.map_or_else(|| login(None), |token| Ok(Some(Credentials::Token(token))))
    }

    /// Returns the `Authorization` header value.
    pub fn header(&self) -> String {
        match self {
            Credentials::Token(token) | Credentials::Login(SavedLogin { token, .. }) => format!("Bearer {token}"),
            Credentials::Password { account, password } => d3b::marker::basic_authorization(account, password),
        }
    }
}

/// Rewrites an authentication error in terms of saved logins, which the server is unaware of.
pub fn explain(api_error: &mut ApiError, credentials: Option<&Credentials>, endpoints: &[Endpoint]) {
    match credentials {
        Some(Credentials::Token(_) | Credentials::Password { .. }) => {}
        // Some commands send the password instead of the login.
        Some(Credentials::Login(_)) if api_error.reason == Some(Reason::WrongPassword) => {}
        Some(Credentials::Login(login)) => {
            let account = &login.account;
            api_error.detail = match login.last_day().filter(|_| login.has_expired()) {
                Some(day) => format!("your login as {account} expired on {day}"),
                None if login.expires.is_none() => format!("your login as {account} has expired or was revoked"),
                None => format!(
                    "your login as {account} was revoked: its token or account was deleted, the password was \
                     changed, or a different cluster now uses this address"
                ),
            };
            api_error.hint = Some(format!("log in again with d3bctl login {account}"));
        }
        None => {
            api_error.detail = "this cluster requires authentication, and you are not logged in".to_owned();
            let default_hint = || "run d3bctl login, or set D3B_TOKEN to a token".to_owned();
            api_error.hint = Some(other_login(endpoints).unwrap_or_else(default_hint));
        }
    }
}

/// Returns a hint if the user has a login that does not cover all of these endpoints.
fn other_login(endpoints: &[Endpoint]) -> Option<String> {
    let logins = Logins::load().ok()?.all;
    let login = logins.iter().find(|login| endpoints.iter().any(|it| login.has(it))).or(logins.first())?;
    let own = login.endpoints.join(",");
    let other = endpoints.iter().find(|endpoint| !login.has(endpoint))?;
    Some(format!("your login is for {own} and is not sent to {other}; run d3bctl login with these endpoints"))
}

/// # Errors
///
/// Fails if the password cannot be read.
pub fn password_of(account: &str) -> Result<String> {
    prompt(&format!("Password for {account}: "))
}

/// Prompts for a password on the terminal.
///
/// # Errors
///
/// Fails if there is no terminal or the user presses Ctrl-C.
pub fn prompt(question: &str) -> Result<String> {
    let hint = "without a terminal, set D3B_PASSWORD or D3B_TOKEN";
    rpassword::prompt_password(question).map_err(|error| match error.kind() {
        ErrorKind::Interrupted => Exit::Interrupted.error("interrupted"),
        _ => Exit::Rejected.with_hint(format!("cannot prompt for a password: {error}"), hint),
    })
}
