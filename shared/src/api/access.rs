//! Request and response bodies for accounts, tokens and sessions.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::shape::ShapeGrant;
use crate::operation::access::{Account, KeyAlgorithm, Rights, Role, Token};
use crate::util::time::rfc3339;
use crate::{AccountName, DatabaseName};

/// The body of `POST /v1/accounts`.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewAccount {
    /// The account name.
    pub account: AccountName,
    /// The password.
    pub password: String,
    /// The role to grant.
    pub role: Role,
    /// The databases the role applies to. Empty means all databases.
    #[serde(default)]
    pub databases: Vec<DatabaseName>,
}

/// The body of `PATCH /v1/accounts/{account}`. Omitted fields are unchanged.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AccountChanges {
    /// The new password. To change your own, authenticate with the old one (Basic), not with a token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// The new role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<Role>,
    /// The databases the role now applies to. Empty means all databases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub databases: Option<Vec<DatabaseName>>,
    /// The IDs of tokens that stay valid. A new password revokes all other tokens of the account.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keep_tokens: Vec<String>,
}

/// Response to an account or token change.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct AccessChanged {
    /// The slot of the change.
    pub slot: u64,
    /// The number of tokens and browser sessions revoked.
    pub tokens_revoked: u64,
}

/// An account, without its password.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AccountInfo {
    /// The account name.
    pub account: String,
    /// The account's role and databases.
    #[serde(flatten)]
    pub rights: Rights,
    /// Creation time, in log time (RFC 3339).
    pub created: String,
}

impl AccountInfo {
    /// Builds the public view of an account.
    pub fn new(name: &AccountName, account: &Account) -> AccountInfo {
        AccountInfo { account: name.to_string(), rights: account.rights.clone(), created: rfc3339(account.created_ms) }
    }
}

/// Response to `GET /v1/accounts`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct AccountList {
    /// Accounts sorted by name. Admins of all databases see every account; other callers see only their own.
    pub accounts: Vec<AccountInfo>,
}

/// The body of `POST /v1/tokens`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenRequest {
    /// The account the token belongs to. Defaults to the caller's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<AccountName>,
    /// A description of the token.
    #[serde(default)]
    pub note: String,
    /// Lifetime in days. By default the token does not expire. A token never outlives the token that created it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub days: Option<u32>,
    /// Restricts the token to subscribing to these shapes, at most one per table. Such a token may be given to a
    /// browser.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shapes: Vec<ShapeGrant>,
    /// Restricts the token to this database. Requires `role`. By default, such a token expires after 3,650 days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub db: Option<DatabaseName>,
    /// The token's role on `db`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<Role>,
    /// Creates a signing key instead, which an application can use to issue tenant tokens and shape tokens itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub signing_key: bool,
    /// With `signing_key`: an Ed25519, P-256 or RSA public key in PEM format. By default, the server generates an HS256
    /// secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_key: Option<String>,
}

/// The body of `POST /v1/tokens/{id}/rotate`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KeyRotation {
    /// The new public key in PEM format. Required if the old key is a public key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_key: Option<String>,
}

/// A token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TokenInfo {
    /// The public token ID.
    pub id: String,
    /// The account the token belongs to.
    pub account: String,
    /// A user-supplied description.
    pub note: String,
    /// Creation time, in log time (RFC 3339).
    pub created: String,
    /// Expiry time (RFC 3339).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<String>,
    /// Whether the token is a browser session.
    pub browser: bool,
    /// The ID of the token that created it. Deleting that token also deletes this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
    /// Set for a signing key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub algorithm: Option<KeyAlgorithm>,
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
            algorithm: token.new.algorithm(),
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

/// Response to `POST /v1/tokens`. The secret cannot be retrieved later.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct CreatedToken {
    /// The public token ID.
    pub id: String,
    /// The secret to send as `Authorization: Bearer`, or the signing key. Empty for a public key.
    pub token: String,
    /// Expiry time (RFC 3339). Earlier than requested if the creating token expires first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<String>,
    /// The ID of the token that created it. Deleting that token also deletes this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
}

/// Response to `GET /v1/tokens`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct TokenList {
    /// Tokens sorted by account and time. Admins of all databases see every token; other callers see only their own.
    pub tokens: Vec<TokenInfo>,
}

/// The body of `POST /v1/session`, which starts a browser session.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Login {
    /// The account name.
    pub account: AccountName,
    /// The password.
    pub password: String,
}

/// Response to `GET /v1/session`: the caller's account and rights.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SessionInfo {
    /// Whether the cluster has accounts. If not, access is unrestricted.
    pub auth_enabled: bool,
    /// The cluster ID. Empty while the cluster is forming.
    pub cluster: String,
    /// The logged-in account, or `ACCOUNT/DATABASE` for a tenant token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
    /// The account's role and databases.
    #[serde(flatten)]
    pub rights: Rights,
}
