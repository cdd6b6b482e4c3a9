//! The bodies of the routes for accounts, tokens and logins.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::access::{Account, Rights, Role, Token};
use crate::shape::ShapeGrant;
use crate::time::rfc3339;
use crate::{AccountName, DatabaseName};

/// The body of `POST /v1/accounts`.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewAccount {
    /// Its name.
    pub account: AccountName,
    /// Its password.
    pub password: String,
    /// Its role.
    pub role: Role,
    /// The databases for which it has the role. Empty means all databases.
    #[serde(default)]
    pub databases: Vec<DatabaseName>,
}

/// The body of `PATCH /v1/accounts/{account}`. What is left out stays as it is.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AccountChanges {
    /// The new password. To change your own, authenticate with the old one (Basic), not with a token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// The new role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<Role>,
    /// The databases for which the account has its role from now on. Empty means all databases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub databases: Option<Vec<DatabaseName>>,
    /// The IDs of tokens that stay valid. A new password revokes all other tokens of the account.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keep_tokens: Vec<String>,
}

/// The answer to a change of the accounts or tokens.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct AccessChanged {
    /// The slot of the change.
    pub slot: u64,
    /// How many tokens and logins of browsers it has ended.
    pub tokens_ended: u64,
}

/// An account, without its password.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AccountInfo {
    /// Its name.
    pub account: String,
    /// Its role and databases.
    #[serde(flatten)]
    pub rights: Rights,
    /// The log time of its creation (RFC 3339).
    pub created: String,
}

impl AccountInfo {
    /// Describes an account.
    pub fn new(name: &AccountName, account: &Account) -> AccountInfo {
        AccountInfo { account: name.to_string(), rights: account.rights.clone(), created: rfc3339(account.created_ms) }
    }
}

/// The answer of `GET /v1/accounts`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct AccountList {
    /// The accounts by name: all of them for an admin of all databases, otherwise only one's own.
    pub accounts: Vec<AccountInfo>,
}

/// The body of `POST /v1/tokens`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenRequest {
    /// The account that it acts for; the default is that of the caller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<AccountName>,
    /// What it is for.
    #[serde(default)]
    pub note: String,
    /// After how many days it expires; the default is never. A token never outlives the token that creates it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub days: Option<u32>,
    /// Makes a token that can only follow these shapes, at most one for each table. A web page may have it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shapes: Vec<ShapeGrant>,
    /// Makes a key instead, with which a program signs such tokens itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub signing_key: bool,
}

/// A token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TokenInfo {
    /// Names it in lists.
    pub id: String,
    /// The account that it acts for.
    pub account: String,
    /// What it is for, in the words of its user.
    pub note: String,
    /// The log time of its creation (RFC 3339).
    pub created: String,
    /// When it expires (RFC 3339).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<String>,
    /// Whether it belongs to a login in a browser.
    pub browser: bool,
    /// The ID of the token that created it. Deleting that token also deletes this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
}

impl From<&Token> for TokenInfo {
    fn from(token: &Token) -> TokenInfo {
        TokenInfo {
            id: token.new.id.clone(),
            account: token.new.account.to_string(),
            note: token.new.note.clone(),
            created: rfc3339(token.created_ms),
            expires: token.new.expires_ms.map(rfc3339),
            browser: token.new.is_session,
            parent: token.parent.clone(),
        }
    }
}

/// Accounts and tokens from a backup, without their secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CredentialList {
    /// The accounts, sorted by name.
    pub accounts: Vec<AccountInfo>,
    /// The tokens and signing keys, sorted by account and ID.
    pub tokens: Vec<TokenInfo>,
}

/// The answer of `POST /v1/tokens`. The secret cannot be read later.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct CreatedToken {
    /// Names it in lists.
    pub id: String,
    /// The secret, for `Authorization: Bearer`; or the signing key.
    pub token: String,
    /// When it expires (RFC 3339). That is earlier than requested if the creating token expires first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<String>,
    /// The ID of the token that created it. Deleting that token also deletes this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
}

/// The answer of `GET /v1/tokens`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TokenList {
    /// The tokens by account and time: all of them for an admin of all databases, otherwise only one's own.
    pub tokens: Vec<TokenInfo>,
}

/// The body of `POST /v1/session`, which logs a browser in.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Login {
    /// The account.
    pub account: AccountName,
    /// Its password.
    pub password: String,
}

/// The answer of `GET /v1/session`: which account the caller has, and what it may do.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SessionInfo {
    /// Whether the cluster has accounts. Without them, everybody may do everything.
    pub access: bool,
    /// The account that is logged in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
    /// Its role and databases.
    #[serde(flatten)]
    pub rights: Rights,
}
