//! Who the user is: a token, or an account with its password.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::cli::{Globals, given};
use crate::curl::quoted;
use crate::error::{CliError, Exit, at, usage};

/// What proves who the user is. It is never shown.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
pub enum Credentials {
    #[debug("a token")]
    Token(String),
    #[debug("a password")]
    Password { account: String, password: String },
}

impl Globals {
    /// Whether an option or a variable tells who the user is.
    pub fn has_credentials(&self) -> bool {
        given(&self.token_file).is_some() || self.account().is_some() || variable("D3B_TOKEN").is_some()
    }

    /// Whether the user has to type a password.
    pub fn needs_password(&self) -> bool {
        self.account().is_some() && variable("D3B_PASSWORD").is_none()
    }

    fn account(&self) -> Option<String> {
        self.as_account.clone().filter(|account| !account.is_empty())
    }
}

impl Credentials {
    /// The account of `--as`, else the token of `--token-file` or `D3B_TOKEN`. Asks for the password of an account.
    pub fn of(globals: &Globals) -> Result<Option<Credentials>, CliError> {
        if let Some(account) = globals.account() {
            if account.contains(':') {
                return Err(usage(format!("--as takes the name of an account, not {account:?}")));
            }
            let password = variable("D3B_PASSWORD").map_or_else(|| prompt(&format!("Password of {account}: ")), Ok)?;
            return Ok(Some(Credentials::Password { account, password }));
        }
        let Some(file) = given(&globals.token_file) else { return Ok(variable("D3B_TOKEN").map(Credentials::Token)) };
        Ok(Some(Credentials::Token(std::fs::read_to_string(&file).map_err(at(file))?.trim().to_owned())))
    }

    /// The value of the header `Authorization`.
    pub fn header(&self) -> String {
        match self {
            Credentials::Token(token) => format!("Bearer {token}"),
            Credentials::Password { account, password } => {
                format!("Basic {}", STANDARD.encode(format!("{account}:{password}")))
            }
        }
    }

    /// The arguments with which curl sends the same, without the secret.
    pub fn curl(&self) -> String {
        match self {
            Credentials::Token(_) => "-H \"Authorization: Bearer $D3B_TOKEN\"".to_owned(),
            Credentials::Password { account, .. } => format!("-u {}", quoted(account)),
        }
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Asks for a password on the terminal.
pub fn prompt(question: &str) -> Result<String, CliError> {
    let hint = "without a terminal, D3B_PASSWORD has the password, or D3B_TOKEN a token";
    let failed = |error| Exit::Rejected.with_hint(format!("a password cannot be asked for: {error}"), hint);
    rpassword::prompt_password(question).map_err(failed)
}
