//! Who may do what: accounts with their rights, and the authors of writes.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::net::IpAddr;

use derive_more::Display;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{AccountName, DatabaseName, Digest, Slot};

/// What an account may do. Each role includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, Display)]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
pub enum Role {
    /// Reads databases and their media.
    Reader,
    /// Also writes to databases, and creates new ones.
    Writer,
    /// Also replaces and drops databases. An admin of all databases also manages the accounts and the cluster.
    Admin,
}

impl Role {
    /// All roles.
    pub const ALL: [Role; 3] = [Role::Reader, Role::Writer, Role::Admin];
}

impl std::str::FromStr for Role {
    type Err = crate::InvalidId;

    fn from_str(text: &str) -> Result<Role, crate::InvalidId> {
        Role::ALL.into_iter().find(|role| role.to_string() == text).ok_or_else(|| crate::InvalidId {
            what: "role",
            problem: format!("must be reader, writer or admin, not {text:?}"),
        })
    }
}

/// The rights of an account.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Rights {
    /// Its role.
    pub role: Role,
    /// The databases for which it has the role. Empty means all databases.
    pub databases: Vec<DatabaseName>,
}

impl Rights {
    /// All rights.
    pub const ADMIN: Rights = Rights { role: Role::Admin, databases: Vec::new() };

    /// Whether they include a role for a database. The catalogue tells about all databases and the people who use them, so
    /// it is for admins of all databases.
    #[must_use]
    pub fn include(&self, role: Role, db: &DatabaseName) -> bool {
        if db.is_catalogue() {
            return self.include_everywhere(Role::Admin);
        }
        self.role >= role && (self.databases.is_empty() || self.databases.contains(db))
    }

    /// Whether they include a role for all databases.
    #[must_use]
    pub fn include_everywhere(&self, role: Role) -> bool {
        self.role >= role && self.databases.is_empty()
    }

    /// Whether they include everything that other rights include.
    #[must_use]
    pub fn include_all_of(&self, other: &Rights) -> bool {
        let has = |db| self.databases.contains(db);
        self.role >= other.role
            && (self.databases.is_empty() || !other.databases.is_empty() && other.databases.iter().all(has))
    }
}

/// For example "writer of shop, blog".
impl fmt::Display for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.databases.iter().map(DatabaseName::as_str).collect();
        let names = if names.is_empty() { "all databases".to_owned() } else { names.join(", ") };
        write!(f, "{} of {names}", self.role)
    }
}

/// Who sent a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Identity {
    /// Anyone: the cluster had no accounts when the request was checked.
    Anyone,
    /// An account.
    Account(AccountName),
    /// Root or the daemon's own user, through the Unix socket. It may do everything.
    Operator,
}

impl Identity {
    /// What lists and logs show: the name of the account, or `(operator)`.
    pub fn name(&self) -> Option<String> {
        match self {
            Identity::Anyone => None,
            Identity::Account(name) => Some(name.to_string()),
            Identity::Operator => Some("(operator)".to_owned()),
        }
    }
}

/// Who sent a write, and from where. The log keeps it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Author {
    /// Who sent it.
    pub identity: Identity,
    /// The address that it came from; `None` for the Unix socket.
    pub address: Option<IpAddr>,
    /// What has proved that it is the account.
    pub proof: Proof,
    /// The last change of the accounts that the replica knew when it checked the author's rights. If they have changed since,
    /// the rights are checked again when the write is applied.
    pub checked_at: Slot,
}

impl Author {
    /// A user without an account, at an address.
    pub fn anyone(address: Option<IpAddr>) -> Author {
        Author { identity: Identity::Anyone, address, proof: Proof::None, checked_at: Slot::ZERO }
    }
}

/// What proves that a request comes from an account. It contains no secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Proof {
    /// No account is named.
    None,
    /// The password with this [`PasswordHash::id`].
    Password(u64),
    /// A token.
    Token {
        /// Its id.
        id: String,
        /// When it expires, in milliseconds since 1970; `None` for never.
        expires_ms: Option<u64>,
    },
}

impl Proof {
    /// When it expires, in milliseconds since 1970; `None` for never.
    pub fn expires_ms(&self) -> Option<u64> {
        match self {
            Proof::Token { expires_ms, .. } => *expires_ms,
            Proof::None | Proof::Password(_) => None,
        }
    }

    /// The token's ID, if it is a token.
    pub fn token_id(&self) -> Option<&str> {
        match self {
            Proof::Token { id, .. } => Some(id),
            Proof::None | Proof::Password(_) => None,
        }
    }

    /// Caps the expiry of a token that this credential creates at the credential's own.
    pub fn cap_expiry(&self, expires_ms: Option<u64>) -> Option<u64> {
        expires_ms.into_iter().chain(self.expires_ms()).min()
    }

    /// Whether it has expired.
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.expires_ms().is_some_and(|expires_ms| expires_ms <= now_ms)
    }
}

/// The hash of a password in the PHC format. Its value is never shown.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[serde(transparent)]
pub struct PasswordHash(#[debug(skip)] pub String);

impl PasswordHash {
    /// Differs for each time that a password is set, because each hash has its own salt.
    pub fn id(&self) -> u64 {
        let Digest(bytes) = Digest::of(self.0.as_bytes());
        u64::from_le_bytes(bytes[..8].try_into().expect("a digest has 32 bytes"))
    }
}

/// A token to create.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewToken {
    /// Names the token in lists.
    pub id: String,
    /// The account that it acts for.
    pub account: AccountName,
    /// The digest of the secret that its user sends.
    pub secret: Digest,
    /// What it is for, in the words of its user.
    pub note: String,
    /// When it expires, in milliseconds since 1970; `None` for never.
    pub expires_ms: Option<u64>,
    /// Whether it belongs to a login in a browser.
    pub is_session: bool,
}

impl NewToken {
    /// What a request with this token proves.
    pub fn proof(&self) -> Proof {
        Proof::Token { id: self.id.clone(), expires_ms: self.expires_ms }
    }
}

/// A change to the accounts and tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessChange {
    /// Creates an account. The first one is an admin of all databases, and switches access control on.
    CreateAccount {
        /// The name of the new account.
        name: AccountName,
        /// Its password.
        password: PasswordHash,
        /// Its rights.
        rights: Rights,
    },
    /// Changes an account. What is `None` stays as it is.
    ChangeAccount {
        /// The name of the account.
        name: AccountName,
        /// Its new password. It revokes all tokens of the account, except those in `kept`.
        password: Option<PasswordHash>,
        /// The ids of tokens that a new password does not end.
        kept: Vec<String>,
        /// Its new rights.
        rights: Option<Rights>,
    },
    /// Deletes an account with its tokens.
    DeleteAccount {
        /// The name of the account.
        name: AccountName,
    },
    /// Creates a token.
    CreateToken(NewToken),
    /// Deletes a token and its descendants.
    DeleteToken {
        /// The id of the token.
        id: String,
        /// The account that it acts for.
        account: AccountName,
    },
}

/// An account, as replicas know it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Account {
    /// Its password.
    pub password: PasswordHash,
    /// Its rights.
    pub rights: Rights,
    /// When it was created, in milliseconds since 1970.
    pub created_ms: u64,
    /// The slot that created or restored it in this cluster.
    pub slot: Slot,
}

/// A token, as replicas know it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    /// The token as it was created.
    pub new: NewToken,
    /// When it was created, in milliseconds since 1970.
    pub created_ms: u64,
    /// The slot that created or restored it in this cluster.
    pub slot: Slot,
    /// The ID of the token that created it; `None` if a password or the operator did.
    pub parent: Option<String>,
}

/// All accounts and tokens of a cluster. Without an account, everybody may do everything.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Accounts {
    /// The last slot that has changed them.
    pub changed: Slot,
    /// The accounts by name.
    pub by_name: HashMap<AccountName, Account>,
    /// The tokens by the digest of their secrets.
    pub tokens: HashMap<Digest, Token>,
}

impl Accounts {
    /// The token with a secret, unless it has expired.
    pub fn token(&self, secret: &str, now_ms: u64) -> Option<&NewToken> {
        let token = &self.tokens.get(&Digest::of(secret.as_bytes()))?.new;
        token.expires_ms.is_none_or(|expires| now_ms < expires).then_some(token)
    }

    /// Whether a name means the same account here and in a backup, or no account in either.
    pub fn agree_on(&self, backup: &Accounts, name: &str) -> bool {
        let Ok(name) = AccountName::new(name) else { return true };
        let created = |accounts: &Accounts| accounts.by_name.get(&name).map(|account| account.created_ms);
        created(self) == created(backup)
    }

    /// The IDs of the tokens that have lost their creator's authority: an ancestor is gone, or created a token for another
    /// account and is no longer an admin of all databases.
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

    /// The rights that an author has by these accounts; `None` if what proved the author's identity is not valid any more.
    pub fn rights_of(&self, author: &Author, now_ms: u64) -> Option<Rights> {
        let name = match &author.identity {
            Identity::Operator => return Some(Rights::ADMIN),
            Identity::Anyone => return self.by_name.is_empty().then_some(Rights::ADMIN),
            Identity::Account(name) => name,
        };
        let account = self.by_name.get(name)?;
        let is_valid = match &author.proof {
            Proof::None => false,
            Proof::Password(id) => account.password.id() == *id,
            Proof::Token { id, .. } => {
                self.tokens.values().any(|token| token.new.id == *id && token.new.account == *name)
            }
        };
        (is_valid && !author.proof.has_expired(now_ms)).then(|| account.rights.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rights_are_for_some_databases_or_all() {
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
    fn roles_are_read_as_they_are_written() {
        for role in Role::ALL {
            assert_eq!(role.to_string().parse(), Ok(role));
            assert_eq!(serde_json::to_value(role).unwrap(), serde_json::json!(role.to_string()));
        }
        assert!("root".parse::<Role>().is_err());
    }
}
