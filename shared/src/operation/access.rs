//! Access control: accounts, their rights, and the authors of writes.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::net::IpAddr;

use derive_more::Display;
use rpds::HashTrieMapSync;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::limits::LimitKind;
use crate::api::usage::QuotaSetting;
use crate::{AccountName, DatabaseName, Digest, Slot};

/// An account's permission level. Each role includes the preceding ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, Display)]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum Role {
    /// Can read metrics, including the names and usage of databases, but no data.
    Monitor,
    /// Can also read databases and their media.
    Reader,
    /// Can also write to databases and create new ones.
    Writer,
    /// Can also replace and drop databases. An admin of all databases can also manage accounts and the cluster.
    Admin,
}

impl Role {
    /// All roles.
    pub const ALL: [Role; 4] = [Role::Monitor, Role::Reader, Role::Writer, Role::Admin];
}

impl std::str::FromStr for Role {
    type Err = crate::InvalidId;

    fn from_str(text: &str) -> Result<Role, crate::InvalidId> {
        Role::ALL.into_iter().find(|role| role.to_string() == text).ok_or_else(|| crate::InvalidId {
            what: "role",
            reason: format!("must be monitor, reader, writer or admin, not {text:?}"),
        })
    }
}

/// An account's rights.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Display)]
#[display("{role} of {}", describe_databases(databases))]
pub struct Rights {
    /// The granted role.
    pub role: Role,
    /// The databases the role applies to. Empty means all databases.
    pub databases: Vec<DatabaseName>,
}

impl Rights {
    /// Unrestricted rights.
    pub const ADMIN: Rights = Rights { role: Role::Admin, databases: Vec::new() };

    /// Returns true if these rights grant `role` on `db`. The catalogue describes every database and its users, so only
    /// admins of all databases can access it.
    #[must_use]
    pub fn include(&self, role: Role, db: &DatabaseName) -> bool {
        if db.is_catalogue() {
            return self.include_everywhere(Role::Admin);
        }
        self.role >= role && (self.databases.is_empty() || self.databases.contains(db))
    }

    /// Returns true if these rights grant `role` on all databases.
    #[must_use]
    pub fn include_everywhere(&self, role: Role) -> bool {
        self.role >= role && self.databases.is_empty()
    }

    /// Returns true if these rights are a superset of `other`.
    #[must_use]
    pub fn include_all_of(&self, other: &Rights) -> bool {
        let has = |db| self.databases.contains(db);
        self.role >= other.role
            && (self.databases.is_empty() || !other.databases.is_empty() && other.databases.iter().all(has))
    }
}

/// Formats as, for example, "shop, blog".
fn describe_databases(databases: &[DatabaseName]) -> String {
    let names: Vec<&str> = databases.iter().map(DatabaseName::as_str).collect();
    if names.is_empty() { "all databases".to_owned() } else { names.join(", ") }
}

/// A change to an account's [`Rights`]. Fields that are `None` keep the value they have when the entry is applied.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RightsChange {
    /// The new role.
    pub role: Option<Role>,
    /// The databases the role now applies to. Empty means all databases.
    pub databases: Option<Vec<DatabaseName>>,
}

impl RightsChange {
    /// Returns true if it sets neither field.
    pub fn is_empty(&self) -> bool {
        self.role.is_none() && self.databases.is_none()
    }

    /// Returns the rights after this change.
    pub fn applied_to(&self, before: &Rights) -> Rights {
        let databases = self.databases.as_ref().unwrap_or(&before.databases).clone();
        Rights { role: self.role.unwrap_or(before.role), databases }
    }
}

impl fmt::Display for RightsChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = self.role.map_or_else(|| "same role".to_owned(), |role| role.to_string());
        let databases = self.databases.as_deref().map_or_else(|| "the same databases".to_owned(), describe_databases);
        write!(f, "{role} of {databases}")
    }
}

/// The identity behind a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Identity {
    /// Anonymous: the cluster had no accounts when the request was authorized.
    Anyone,
    /// An authenticated account.
    Account(AccountName),
    /// Root or the daemon's own user, connected over the Unix socket. Has all rights.
    Operator,
    /// The holder of a tenant token.
    Tenant(Box<Tenant>),
}

/// The verified claims of a tenant token: a JSON Web Token (JWT) that grants one role on one database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenant {
    /// The account of the signing key. The token is valid only while that account has `role` on `db`.
    pub account: AccountName,
    /// The database, which is never the catalogue.
    pub db: DatabaseName,
    /// The granted role.
    pub role: Role,
    /// Decides which revocations affect the token.
    pub origin: TokenOrigin,
}

/// What is known about a signed token's age. None of it comes from the signer's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenOrigin {
    /// The log time at which its key was created, in milliseconds since the Unix epoch.
    pub key_created_ms: u64,
    /// Its `generation` claim, or 0.
    pub generation: u64,
}

impl TokenOrigin {
    /// Returns true if the token is revoked for a database name whose token generation is `current`. That is 0, or the log time at which a
    /// drop, a rename or an admin last revoked the name's tokens. A signer cannot know it in advance.
    pub fn is_revoked(self, current: u64) -> bool {
        current != 0 && self.generation != current && self.key_created_ms <= current
    }

    /// Returns true if the token claims a later generation than `current`, so it may be meant for a later database with the name.
    /// A claim that precedes the key is ignored, because that generation may have been pruned.
    pub fn is_ahead_of(self, current: u64) -> bool {
        self.generation > current && self.generation >= self.key_created_ms
    }
}

impl Tenant {
    /// Returns the rights that the token grants.
    pub fn rights(&self) -> Rights {
        Rights { role: self.role, databases: vec![self.db.clone()] }
    }
}

impl Identity {
    /// Returns the name, if this is an account.
    pub fn account(&self) -> Option<&AccountName> {
        match self {
            Identity::Account(name) => Some(name),
            Identity::Anyone | Identity::Operator | Identity::Tenant(_) => None,
        }
    }

    /// Returns the claims, if this is the holder of a tenant token.
    pub fn tenant(&self) -> Option<&Tenant> {
        match self {
            Identity::Tenant(tenant) => Some(tenant),
            Identity::Anyone | Identity::Account(_) | Identity::Operator => None,
        }
    }

    /// Returns the display name for lists and logs: the account name, `(operator)`, or `ACCOUNT/DATABASE` for a tenant.
    pub fn name(&self) -> Option<String> {
        match self {
            Identity::Anyone => None,
            Identity::Account(name) => Some(name.to_string()),
            Identity::Operator => Some("(operator)".to_owned()),
            Identity::Tenant(tenant) => Some(format!("{}/{}", tenant.account, tenant.db)),
        }
    }
}

/// The sender of a write, as recorded in the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Author {
    /// The sender's identity.
    pub identity: Identity,
    /// The client address, or `None` for the Unix socket.
    pub address: Option<IpAddr>,
    /// The credential that authenticated the account.
    pub proof: Proof,
    /// The slot of the latest account change the replica had applied when it authorized the write. If accounts have
    /// changed since, the write is authorized again when it is applied.
    pub checked_at: Slot,
    /// Whether it had authenticated as an admin of all databases. [Limits](crate::api::limits::Limits) do not apply to those.
    pub is_exempt: bool,
    /// Whether it may set quotas, and has asked that this write may exceed its quota as far as a deletion can.
    pub may_overdraw: bool,
    /// Whether its throughput depends on the latency of the log. Replicas then slow down busier clients. No outcome depends on it.
    pub is_latency_bound: bool,
}

impl Author {
    /// Creates the author of writes that a replica proposes on its own behalf.
    pub fn operator() -> Author {
        Author { identity: Identity::Operator, is_exempt: true, ..Author::anyone(None) }
    }

    /// Creates an anonymous author.
    pub fn anyone(address: Option<IpAddr>) -> Author {
        Author {
            identity: Identity::Anyone,
            address,
            proof: Proof::None,
            checked_at: Slot::ZERO,
            is_exempt: false,
            may_overdraw: false,
            is_latency_bound: false,
        }
    }
}

/// A reference to the credential that authenticated a request. Contains no secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Proof {
    /// No credential.
    None,
    /// The password with this [`PasswordHash::id`].
    Password(u64),
    /// A token.
    Token {
        /// Token ID.
        id: String,
        /// Expiry time in milliseconds since the Unix epoch, or `None` if it never expires.
        expires_ms: Option<u64>,
    },
}

impl Proof {
    /// Expiry time in milliseconds since the Unix epoch, or `None` if it never expires.
    pub fn expires_ms(&self) -> Option<u64> {
        match self {
            Proof::Token { expires_ms, .. } => *expires_ms,
            Proof::None | Proof::Password(_) => None,
        }
    }

    /// Returns the token ID, if the credential is a token.
    pub fn token_id(&self) -> Option<&str> {
        match self {
            Proof::Token { id, .. } => Some(id),
            Proof::None | Proof::Password(_) => None,
        }
    }

    /// Caps a new token's expiry so that it does not outlive this credential.
    pub fn cap_expiry(&self, expires_ms: Option<u64>) -> Option<u64> {
        expires_ms.into_iter().chain(self.expires_ms()).min()
    }

    /// Returns true if the credential has expired.
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.expires_ms().is_some_and(|expires_ms| expires_ms <= now_ms)
    }
}

/// A password hash in PHC string format. Redacted in debug output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[serde(transparent)]
pub struct PasswordHash(#[debug(skip)] pub String);

impl PasswordHash {
    /// Identifies this hash. Changes whenever the password is set, because each hash has its own salt.
    pub fn id(&self) -> u64 {
        u64::from_le_bytes(Digest::of(self.0.as_bytes()).truncated())
    }
}

/// The signature algorithm of a signing key, named as in [RFC 7518](https://www.rfc-editor.org/rfc/rfc7518#section-3.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Display)]
pub enum KeyAlgorithm {
    /// HMAC with SHA-256.
    HS256,
    /// Ed25519.
    EdDSA,
    /// ECDSA with P-256 and SHA-256.
    ES256,
    /// RSA PKCS #1 v1.5 with SHA-256.
    RS256,
}

/// The public half of an application's signing key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicKey {
    /// The only algorithm that the key verifies.
    pub algorithm: KeyAlgorithm,
    /// The `subjectPublicKey` field of its X.509 encoding.
    pub bytes: Vec<u8>,
}

/// ID prefix of a signing key that an application holds.
pub const SIGNING_KEY_PREFIX: &str = "key-";
/// ID prefix of a key with which the server signed a single JWT. The key is never revealed.
pub const SINGLE_JWT_PREFIX: &str = "jwt-";

/// A token or signing key to create.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewToken {
    /// Public token ID.
    pub id: String,
    /// The account the token belongs to.
    pub account: AccountName,
    /// Digest of the token's secret, or the random secret of a key.
    pub secret: Digest,
    /// User-supplied description.
    pub note: String,
    /// Expiry time in milliseconds since the Unix epoch, or `None` if it never expires.
    pub expires_ms: Option<u64>,
    /// True for a browser session.
    pub is_session: bool,
    /// If set, signatures are verified with this key instead of `secret`.
    pub public_key: Option<PublicKey>,
}

impl NewToken {
    /// Returns true if this verifies JWTs. The stored digests of other tokens are never accepted as keys.
    pub fn is_key(&self) -> bool {
        self.id.starts_with(SIGNING_KEY_PREFIX) || self.id.starts_with(SINGLE_JWT_PREFIX)
    }

    /// Returns the algorithm, if this is a signing key that an application holds.
    pub fn algorithm(&self) -> Option<KeyAlgorithm> {
        let algorithm = self.public_key.as_ref().map_or(KeyAlgorithm::HS256, |key| key.algorithm);
        self.id.starts_with(SIGNING_KEY_PREFIX).then_some(algorithm)
    }

    /// Returns the proof for requests authenticated with this token.
    pub fn proof(&self) -> Proof {
        Proof::Token { id: self.id.clone(), expires_ms: self.expires_ms }
    }
}

/// A change to accounts, tokens or limits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessChange {
    /// Creates an account. The first account is an admin of all databases and enables access control.
    CreateAccount {
        /// Name of the new account.
        name: AccountName,
        /// Password hash.
        password: PasswordHash,
        /// Role and databases.
        rights: Rights,
    },
    /// Updates an account.
    ChangeAccount {
        /// Account name.
        name: AccountName,
        /// New password, if any. Revokes all of the account's tokens except those in `keep_tokens`.
        password: Option<PasswordHash>,
        /// IDs of tokens that survive a password change.
        keep_tokens: Vec<String>,
        /// The change to its rights, which may be empty.
        rights: RightsChange,
    },
    /// Deletes an account and its tokens.
    DeleteAccount {
        /// Account name.
        name: AccountName,
    },
    /// Creates a token.
    CreateToken(NewToken),
    /// Deletes a token and its descendants.
    DeleteToken {
        /// Token ID.
        id: String,
    },
    /// Revokes the tenant and shape tokens that have been issued for a database so far.
    RevokeTenantTokens {
        /// Database name.
        db: DatabaseName,
    },
    /// Changes the quota or other limits for the entries after this one.
    SetLimits {
        /// The database name, or `None` for the cluster defaults.
        db: Option<DatabaseName>,
        /// The settings that change.
        settings: Vec<(LimitKind, QuotaSetting)>,
    },
}

impl AccessChange {
    /// Sets the storage quota of a database, or the cluster default.
    #[must_use]
    pub fn set_quota(db: Option<DatabaseName>, setting: QuotaSetting) -> AccessChange {
        AccessChange::SetLimits { db, settings: vec![(LimitKind::Size, setting)] }
    }
}

/// A stored account.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Account {
    /// Password hash.
    pub password: PasswordHash,
    /// Role and databases.
    pub rights: Rights,
    /// Creation time, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The slot that created or restored it in this cluster.
    pub slot: Slot,
}

/// A stored token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    /// The token as it was created.
    pub new: NewToken,
    /// Creation time, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The slot that created or restored it in this cluster.
    pub slot: Slot,
    /// ID of the token that created this one, or `None` if it was created with a password or by the operator.
    pub parent: Option<String>,
}

/// Tokens, indexed by secret digest and by ID.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tokens {
    by_secret: HashTrieMapSync<Digest, Token>,
    secrets: HashTrieMapSync<String, Digest>,
}

impl Tokens {
    /// Looks up a token by the digest of its secret.
    pub fn get(&self, secret: &Digest) -> Option<&Token> {
        self.by_secret.get(secret)
    }

    /// Looks up a token by its public ID.
    pub fn by_id(&self, id: &str) -> Option<&Token> {
        self.get(self.secrets.get(id)?)
    }

    /// Iterates over all tokens, in arbitrary order.
    pub fn values(&self) -> impl ExactSizeIterator<Item = &Token> {
        self.by_secret.iter().map(|(_, token)| token)
    }

    /// Adds a token. No other token may have its ID or its secret.
    pub fn insert(&mut self, token: Token) {
        self.secrets.insert_mut(token.new.id.clone(), token.new.secret);
        self.by_secret.insert_mut(token.new.secret, token);
    }

    /// Removes the token with this ID, if there is one.
    pub fn remove(&mut self, id: &str) {
        if let Some(secret) = self.secrets.get(id) {
            self.by_secret.remove_mut(secret);
            self.secrets.remove_mut(id);
        }
    }
}

impl FromIterator<Token> for Tokens {
    fn from_iter<I: IntoIterator<Item = Token>>(all: I) -> Tokens {
        let mut tokens = Tokens::default();
        all.into_iter().for_each(|token| tokens.insert(token));
        tokens
    }
}

/// All accounts and tokens in a cluster. If there are no accounts, access is unrestricted.
///
/// The maps are persistent: a clone takes constant time, and shares everything that is not changed afterwards.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Accounts {
    /// The slot of the latest change.
    pub changed: Slot,
    /// Accounts by name.
    pub by_name: HashTrieMapSync<AccountName, Account>,
    /// The tokens of all accounts.
    pub tokens: Tokens,
    /// Whether any [limits](crate::api::limits::Limits) have been set. If not, requests need not look them up.
    pub has_limits: bool,
}

impl Accounts {
    /// Looks up an unexpired token by its secret.
    pub fn token(&self, secret: &str, now_ms: u64) -> Option<&NewToken> {
        let token = &self.tokens.get(&Digest::of(secret.as_bytes()))?.new;
        token.expires_ms.is_none_or(|expires| now_ms < expires).then_some(token)
    }

    /// Returns true if `name` refers to the same account here and in `backup`, or exists in neither.
    pub fn agree_on(&self, backup: &Accounts, name: &str) -> bool {
        let Ok(name) = AccountName::new(name) else { return true };
        let created = |accounts: &Accounts| accounts.by_name.get(&name).map(|account| account.created_ms);
        created(self) == created(backup)
    }

    /// Returns the IDs of tokens that have lost their creator's authority: an ancestor was deleted, or it created a
    /// token for another account and is no longer an admin of all databases.
    pub fn orphaned_tokens(&self) -> BTreeSet<&str> {
        let mut children: HashMap<Option<&str>, Vec<&NewToken>> = HashMap::new();
        for token in self.tokens.values() {
            children.entry(token.parent.as_deref()).or_default().push(&token.new);
        }
        let mut orphans: BTreeSet<&str> = self.tokens.values().map(|token| token.new.id.as_str()).collect();
        let mut valid = children.remove(&None).unwrap_or_default();
        while let Some(parent) = valid.pop() {
            orphans.remove(parent.id.as_str());
            let is_admin =
                self.by_name.get(&parent.account).is_some_and(|it| it.rights.include_everywhere(Role::Admin));
            let created = children.remove(&Some(parent.id.as_str())).unwrap_or_default();
            valid.extend(created.into_iter().filter(|child| is_admin || child.account == parent.account));
        }
        orphans
    }

    /// Returns the author's current rights, or `None` if the author's credential is no longer valid.
    pub fn rights_of(&self, author: &Author, now_ms: u64) -> Option<Rights> {
        let name = match &author.identity {
            Identity::Operator => return Some(Rights::ADMIN),
            Identity::Anyone => return self.by_name.is_empty().then_some(Rights::ADMIN),
            Identity::Account(name) => name,
            Identity::Tenant(tenant) => &tenant.account,
        };
        let account = self.by_name.get(name)?;
        let is_valid = match &author.proof {
            Proof::None => false,
            Proof::Password(id) => account.password.id() == *id,
            Proof::Token { id, .. } => self.tokens.by_id(id).is_some_and(|token| token.new.account == *name),
        };
        let rights = match &author.identity {
            Identity::Tenant(tenant) => account.rights.include(tenant.role, &tenant.db).then(|| tenant.rights())?,
            Identity::Account(_) | Identity::Anyone | Identity::Operator => account.rights.clone(),
        };
        (is_valid && !author.proof.has_expired(now_ms)).then_some(rights)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rights_are_scoped_to_databases() {
        let shop = DatabaseName::new("shop").unwrap();
        let blog = DatabaseName::new("blog").unwrap();
        let some = Rights { role: Role::Writer, databases: vec![shop.clone()] };
        assert!(some.include(Role::Reader, &shop) && some.include(Role::Writer, &shop));
        assert!(!some.include(Role::Admin, &shop) && !some.include(Role::Reader, &blog));
        assert!(!some.include_everywhere(Role::Reader) && Rights::ADMIN.include_everywhere(Role::Admin));
        let reader = Rights { role: Role::Reader, databases: Vec::new() };
        let catalogue = DatabaseName::catalogue();
        assert!(Rights::ADMIN.include(Role::Reader, &catalogue) && !reader.include(Role::Reader, &catalogue));
        assert!(Rights::ADMIN.include_all_of(&some) && !some.include_all_of(&reader) && !reader.include_all_of(&some));
        let fewer = Rights { role: Role::Reader, databases: vec![shop] };
        assert!(some.include_all_of(&fewer) && !fewer.include_all_of(&some) && !fewer.include_all_of(&reader));
        assert_eq!(some.to_string(), "writer of shop");
        assert_eq!(Rights::ADMIN.to_string(), "admin of all databases");
    }

    #[test]
    fn role_round_trip() {
        for role in Role::ALL {
            assert_eq!(role.to_string().parse(), Ok(role));
            assert_eq!(serde_json::to_value(role).unwrap(), serde_json::json!(role.to_string()));
        }
        assert!("root".parse::<Role>().is_err());
    }
}
