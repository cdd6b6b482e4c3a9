//! Cluster accounts and tokens, stored in two catalogue tables.
//!
//! Each change records its author and is authorized here against the author's rights at the change's slot, so a lagging
//! replica cannot grant access based on stale accounts.
//!
//! No token outlives or outranks the token that created it (its parent):
//!
//! * Its expiry is capped at the parent's.
//! * Every change that deletes tokens or changes rights also revokes their descendants, so that there are never any
//!   [`Accounts::orphaned_tokens`].
//! * Passwords never expire, so an expiring token cannot set one, raise an account's rights, or restore accounts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use d3b::access::{Account, Accounts, NewToken, PasswordHash, Proof, Tenant, Token};
use d3b::{
    AccessChange, AccountName, Author, CatalogueOperation, Code, DatabaseName, Digest, Identity, Operation, Reason,
    Rejection, Rights, Role, Slot, StatementResult,
};
use d3b_sqlite::error::{OperationError, split_error, sqlite_error};
use rusqlite::{Connection, Row, params};
use serde::{Deserialize, Serialize};

use super::{quotas, released};
use crate::database::Database;
use crate::database::rows::{InternalSql, decode, encode, parse};
use crate::entry::Entry;

/// Maximum number of accounts per cluster.
const ACCOUNTS_MAX: i64 = 10_000;
/// Maximum number of tokens per account, excluding browser sessions.
const TOKENS_MAX: i64 = 100;
/// Maximum number of browser sessions per account. A new login beyond this revokes the oldest session.
const SESSIONS_MAX: i64 = 20;
/// Number of row changes that the journal retains. A reader that is further behind reloads all accounts and tokens.
const JOURNAL_ROWS: i64 = if cfg!(test) { 64 } else { 16_384 };
const PASSWORD_HINT: &str = "authenticate with your password: HTTP Basic, or d3bctl --as NAME with D3B_PASSWORD";

/// Applies an account or token change. The result's `rows_affected` is the number of revoked tokens.
pub(crate) fn change(
    catalogue: &Database,
    entry: Entry<'_>,
    change: &AccessChange,
) -> Result<Vec<StatementResult>, OperationError> {
    check_author(catalogue, entry.author, change)?;
    check_credential(catalogue, entry, change)?;
    let mut revoked = BTreeSet::new();
    match change {
        AccessChange::CreateAccount { name, password, rights } => {
            if rights_of(catalogue, name)?.is_some() {
                return reject(Code::Exists, format!("account {name} already exists"));
            }
            let count: i64 = catalogue.value("/*d3b*/SELECT count FROM sqlite_d3b_account_count", [])?;
            if count == 0 && !rights.include_everywhere(Role::Admin) {
                let detail = "the first account must be an admin of all databases";
                let hint = "creating it enables access control, and only an admin can create further accounts";
                return Err(Rejection::new(Code::BadRequest, detail).with_hint(hint).into());
            }
            if count >= ACCOUNTS_MAX {
                let detail = format!("account limit reached: a cluster can have at most {ACCOUNTS_MAX} accounts");
                return reject(Code::TooLarge, detail);
            }
            let account = Account {
                password: password.clone(),
                rights: rights.clone(),
                created_ms: entry.time_ms,
                slot: entry.slot,
            };
            insert_account(catalogue, name, &account)?;
        }
        AccessChange::ChangeAccount { name, password, keep_tokens, rights } => {
            let before = existing(catalogue, name)?;
            journal(catalogue, Some(name), None)?;
            if !rights.is_empty() {
                let rights = &rights.applied_to(&before);
                let is_admin = rights.include_everywhere(Role::Admin);
                if !is_admin {
                    check_not_last_admin(catalogue, name)?;
                    let sql = "/*d3b*/SELECT child.id FROM sqlite_d3b_tokens AS own CROSS JOIN sqlite_d3b_tokens AS child \
                               ON child.parent = own.id WHERE own.account = ?1 AND child.account <> ?1";
                    revoked.append(&mut revoke(catalogue, token_ids(catalogue, sql, name.as_str())?)?);
                }
                let sql = "/*d3b*/UPDATE sqlite_d3b_accounts SET rights = ?, is_admin = ? WHERE name = ?";
                catalogue.own(sql)?.execute(params![encode(rights), is_admin, name.as_str()])?;
            }
            if let Some(password) = password {
                let sql = "/*d3b*/UPDATE sqlite_d3b_accounts SET password = ? WHERE name = ?";
                catalogue.own(sql)?.execute([&password.0, name.as_str()])?;
                // The old password may have been compromised and used to create tokens.
                let mut ids = token_ids(catalogue, TOKENS_OF_ACCOUNT, name.as_str())?;
                ids.retain(|id| !keep_tokens.contains(id));
                revoked.append(&mut revoke(catalogue, ids)?);
            }
            if let Some(id) = keep_tokens.iter().find(|id| revoked.contains(*id)) {
                let detail = format!("cannot keep token {id}: this change revokes the token that created it");
                let hint = "keep its parent too; d3bctl token list shows it";
                return Err(Rejection::new(Code::Precondition, detail).with_hint(hint).into());
            }
        }
        AccessChange::DeleteAccount { name } => {
            existing(catalogue, name)?;
            check_not_last_admin(catalogue, name)?;
            revoked = revoke(catalogue, token_ids(catalogue, TOKENS_OF_ACCOUNT, name.as_str())?)?;
            // A future account with the same name must not inherit these databases.
            disown(catalogue, name)?;
            catalogue.own("/*d3b*/DELETE FROM sqlite_d3b_accounts WHERE name = ?")?.execute([name.as_str()])?;
            catalogue.run_own("/*d3b*/UPDATE sqlite_d3b_account_count SET count = count - 1")?;
            journal(catalogue, Some(name), None)?;
        }
        AccessChange::CreateToken(token) => create_token(catalogue, token, entry)?,
        AccessChange::DeleteToken { id } => {
            let is_own = account_of(entry.author).map_or(Ok(false), |account| has_token(catalogue, account, id))?;
            if is_own || author_rights(catalogue, entry.author)?.include_everywhere(Role::Admin) {
                revoked = revoke(catalogue, vec![id.clone()])?;
            }
            if revoked.is_empty() {
                return reject(Code::NotFound, format!("token {id} does not exist"));
            }
        }
        AccessChange::RevokeTenantTokens { db } => {
            super::live(catalogue, db)?.ok_or_else(|| super::not_found(db))?;
            released::record(catalogue, entry, db)?;
        }
        AccessChange::SetLimits { db, settings } => {
            for (kind, setting) in settings {
                quotas::change(catalogue, entry, db.as_ref(), *kind, *setting)?;
            }
        }
    }
    released::prune(catalogue)?;
    Ok(vec![StatementResult { rows_affected: revoked.len() as u64, ..StatementResult::default() }])
}

fn create_token(catalogue: &Database, token: &NewToken, entry: Entry<'_>) -> Result<(), OperationError> {
    existing(catalogue, &token.account)?;
    let sql = "/*d3b*/SELECT id FROM sqlite_d3b_tokens WHERE expires_ms <= ?";
    revoke(catalogue, token_ids(catalogue, sql, entry.time_ms)?)?;
    let sql = "/*d3b*/SELECT count(*) FROM sqlite_d3b_tokens WHERE account = ? AND is_session = ?";
    let count: i64 = catalogue.value(sql, params![token.account.as_str(), token.is_session])?;
    if token.is_session && count >= SESSIONS_MAX {
        let sql =
            "/*d3b*/SELECT id FROM sqlite_d3b_tokens WHERE account = ? AND is_session ORDER BY created_ms, id LIMIT 1";
        revoke(catalogue, token_ids(catalogue, sql, token.account.as_str())?)?;
    } else if !token.is_session && count >= TOKENS_MAX {
        let detail = format!("token limit reached: an account can have at most {TOKENS_MAX} tokens");
        return Err(Rejection::new(Code::TooLarge, detail).with_hint("delete unused tokens").into());
    }
    let creator = proof_of(entry);
    let new = NewToken { expires_ms: creator.cap_expiry(token.expires_ms), ..token.clone() };
    let parent = creator.token_id().map(str::to_owned);
    if !insert_token(catalogue, &Token { new, created_ms: entry.time_ms, slot: entry.slot, parent })? {
        return reject(Code::Exists, format!("token {} already exists", token.id));
    }
    Ok(())
}

fn insert_account(catalogue: &Database, name: &AccountName, account: &Account) -> rusqlite::Result<()> {
    let sql = "/*d3b*/INSERT INTO sqlite_d3b_accounts(name, password, rights, created_ms, slot, is_admin) \
               VALUES(?, ?, ?, ?, ?, ?)";
    let Account { password, rights, created_ms, slot } = account;
    let is_admin = rights.include_everywhere(Role::Admin);
    catalogue.own(sql)?.execute(params![name.as_str(), password.0, encode(rights), created_ms, slot.0, is_admin])?;
    catalogue.run_own("/*d3b*/UPDATE sqlite_d3b_account_count SET count = count + 1")?;
    journal(catalogue, Some(name), None)
}

/// Returns false if the ID or the secret is taken.
fn insert_token(catalogue: &Database, token: &Token) -> rusqlite::Result<bool> {
    let sql = "/*d3b*/INSERT OR IGNORE INTO sqlite_d3b_tokens(id, account, secret, note, created_ms, expires_ms, \
               is_session, slot, parent, public_key, is_key) VALUES(?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)";
    let Token { new, created_ms, slot, parent } = token;
    let NewToken { id, account, secret, note, expires_ms, is_session, public_key } = new;
    let account = account.as_str();
    let key = public_key.as_ref().map(encode);
    let values =
        params![id, account, secret.0, note, created_ms, expires_ms, is_session, slot.0, parent, key, new.is_key()];
    journal(catalogue, None, Some(id))?;
    Ok(catalogue.own(sql)?.execute(values)? == 1)
}

const TOKENS_OF_ACCOUNT: &str = "/*d3b*/SELECT id FROM sqlite_d3b_tokens WHERE account = ?";

fn token_ids(catalogue: &Database, sql: &str, argument: impl rusqlite::ToSql) -> rusqlite::Result<Vec<String>> {
    catalogue.list(sql, [argument], |row| row.get(0))
}

fn has_token(catalogue: &Database, account: &AccountName, id: &str) -> rusqlite::Result<bool> {
    catalogue.own("/*d3b*/SELECT 1 FROM sqlite_d3b_tokens WHERE id = ? AND account = ?")?.exists([id, account.as_str()])
}

/// Deletes tokens and their descendants, and returns the IDs of all of them.
fn revoke(catalogue: &Database, mut ids: Vec<String>) -> rusqlite::Result<BTreeSet<String>> {
    let mut revoked = BTreeSet::new();
    while let Some(id) = ids.pop() {
        if catalogue.own("/*d3b*/DELETE FROM sqlite_d3b_tokens WHERE id = ?")?.execute([&id])? > 0 {
            journal(catalogue, None, Some(&id))?;
            ids.extend(token_ids(catalogue, "/*d3b*/SELECT id FROM sqlite_d3b_tokens WHERE parent = ?", &id)?);
            revoked.insert(id);
        }
    }
    Ok(revoked)
}

/// Records that the row of an account or a token has changed. Every write to those tables must call this.
fn journal(catalogue: &Database, account: Option<&AccountName>, token: Option<&str>) -> rusqlite::Result<()> {
    let sql = "/*d3b*/INSERT INTO sqlite_d3b_access_journal(account, token) VALUES(?, ?)";
    catalogue.own(sql)?.execute(params![account.map(AccountName::as_str), token])?;
    let sql = "/*d3b*/DELETE FROM sqlite_d3b_access_journal \
               WHERE number <= (SELECT max(number) FROM sqlite_d3b_access_journal) - ?";
    catalogue.own(sql)?.execute([JOURNAL_ROWS]).map(drop)
}

fn disown(catalogue: &Database, name: &AccountName) -> rusqlite::Result<usize> {
    catalogue.own("/*d3b*/UPDATE tables SET owner = '' WHERE owner = ?")?.execute([name.as_str()])
}

const ACCOUNTS: &str = "/*d3b*/SELECT name, password, rights, created_ms, slot FROM sqlite_d3b_accounts";
const TOKENS: &str = "/*d3b*/SELECT id, account, secret, note, created_ms, expires_ms, is_session, slot, parent, \
                      public_key FROM sqlite_d3b_tokens";

fn account_row(row: &Row<'_>) -> rusqlite::Result<(AccountName, Account)> {
    let account = Account {
        password: PasswordHash(row.get(1)?),
        rights: decode(row, 2)?,
        created_ms: row.get(3)?,
        slot: Slot(row.get(4)?),
    };
    Ok((parse(row, 0)?, account))
}

fn token_row(row: &Row<'_>) -> rusqlite::Result<Token> {
    let new = NewToken {
        id: row.get(0)?,
        account: parse(row, 1)?,
        secret: Digest(row.get(2)?),
        note: row.get(3)?,
        expires_ms: row.get(5)?,
        is_session: row.get(6)?,
        public_key: row.get_ref(9)?.as_blob_or_null()?.map(|_| decode(row, 9)).transpose()?,
    };
    Ok(Token { new, created_ms: row.get(4)?, slot: Slot(row.get(7)?), parent: row.get(8)? })
}

/// Reads all accounts and tokens of a catalogue. [`Accounts::changed`] is left at zero.
fn load(catalogue: &impl InternalSql) -> rusqlite::Result<Accounts> {
    let by_name = catalogue.own(ACCOUNTS)?.query_map([], account_row)?.collect::<rusqlite::Result<_>>()?;
    let tokens = catalogue.own(TOKENS)?.query_map([], token_row)?.collect::<rusqlite::Result<_>>()?;
    Ok(Accounts { by_name, tokens, ..Accounts::default() })
}

/// The accounts and tokens as of one row of the journal.
#[derive(Clone)]
pub(crate) struct LoadedAccounts {
    pub accounts: Arc<Accounts>,
    last_row: i64,
}

impl LoadedAccounts {
    /// Reads only the rows that have changed since `earlier`, if the journal still lists them. The connection must have
    /// an open transaction.
    ///
    /// # Errors
    ///
    /// Fails if the catalogue cannot be read.
    pub fn read(catalogue: &impl InternalSql, earlier: Option<&LoadedAccounts>) -> rusqlite::Result<LoadedAccounts> {
        let sql = "/*d3b*/SELECT (SELECT coalesce(max(number), 0) FROM sqlite_d3b_access_journal), \
                   coalesce((SELECT changed FROM sqlite_d3b_revoked), 0)";
        let (last_row, changed) = catalogue.own(sql)?.query_row([], |row| Ok((row.get(0)?, Slot(row.get(1)?))))?;
        let accounts = match earlier.filter(|it| (it.last_row..=it.last_row + JOURNAL_ROWS).contains(&last_row)) {
            Some(earlier) => earlier.update(catalogue)?,
            None => load(catalogue)?,
        };
        let has_limits = quotas::has_limits(catalogue)?;
        Ok(LoadedAccounts { accounts: Arc::new(Accounts { changed, has_limits, ..accounts }), last_row })
    }

    fn update(&self, catalogue: &impl InternalSql) -> rusqlite::Result<Accounts> {
        let mut accounts = Accounts::clone(&self.accounts);
        let mut token_ids = BTreeSet::<String>::new();
        let sql = "/*d3b*/SELECT account, token FROM sqlite_d3b_access_journal WHERE number > ?";
        let mut journal = catalogue.own(sql)?;
        let mut rows = journal.query([self.last_row])?;
        while let Some(row) = rows.next()? {
            if let Some(id) = row.get(1)? {
                token_ids.insert(id);
                continue;
            }
            let name: AccountName = parse(row, 0)?;
            match catalogue.find(&format!("{ACCOUNTS} WHERE name = ?"), [name.as_str()], account_row)? {
                Some((name, account)) => accounts.by_name.insert_mut(name, account),
                None => _ = accounts.by_name.remove_mut(&name),
            }
        }
        // All are removed first, because a new token may have the secret of a deleted one.
        token_ids.iter().for_each(|id| accounts.tokens.remove(id));
        for id in token_ids {
            if let Some(token) = catalogue.find(&format!("{TOKENS} WHERE id = ?"), [id], token_row)? {
                accounts.tokens.insert(token);
            }
        }
        Ok(accounts)
    }
}

fn proof_of(entry: Entry<'_>) -> &Proof {
    entry.author.map_or(&Proof::None, |author| &author.proof)
}

/// Rejects a change that would give a token access beyond its own lifetime.
fn check_credential(catalogue: &Database, entry: Entry<'_>, change: &AccessChange) -> Result<(), OperationError> {
    match change {
        AccessChange::CreateAccount { .. } => check_not_expiring(entry, "create an account"),
        AccessChange::ChangeAccount { name, password: Some(_), .. }
            if account_of(entry.author) == Some(name) && proof_of(entry).token_id().is_some() =>
        {
            let detail = format!("changing the password of {name} requires the old password, not a token");
            Err(Rejection::new(Code::Forbidden, detail).with_hint(PASSWORD_HINT).into())
        }
        AccessChange::ChangeAccount { password: Some(_), .. } => check_not_expiring(entry, "set a password"),
        AccessChange::ChangeAccount { name, password: None, rights, .. } => {
            let before = existing(catalogue, name)?;
            let is_raised = !before.include_all_of(&rights.applied_to(&before));
            if is_raised { check_not_expiring(entry, "raise an account's rights") } else { Ok(()) }
        }
        AccessChange::DeleteAccount { .. }
        | AccessChange::CreateToken(_)
        | AccessChange::DeleteToken { .. }
        | AccessChange::RevokeTenantTokens { .. }
        | AccessChange::SetLimits { .. } => Ok(()),
    }
}

fn check_not_expiring(entry: Entry<'_>, action: &str) -> Result<(), OperationError> {
    if proof_of(entry).expires_ms().is_none() {
        return Ok(());
    }
    let detail = format!("an expiring token cannot {action}: that access would outlive the token");
    Err(Rejection::new(Code::Forbidden, detail).with_hint(PASSWORD_HINT).into())
}

/// Why an entry failed authorization at apply time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AuthFailure {
    /// The account or its credential is no longer valid.
    Unknown,
    /// The account no longer has the role that the operation requires.
    Forbidden,
    /// The tenant token was revoked, or issued for an earlier database with the same name.
    NameReleased,
    /// The database is read-only or suspended.
    NotWritable,
}

impl From<AuthFailure> for Rejection {
    fn from(failure: AuthFailure) -> Rejection {
        let (code, detail) = match failure {
            AuthFailure::Unknown => (
                Code::Unauthorized,
                "the account, its password or its token was changed or deleted before the request took effect",
            ),
            AuthFailure::NameReleased => (
                Code::Unauthorized,
                "the token was revoked, or its database was dropped or renamed, before the request took effect",
            ),
            AuthFailure::NotWritable => (Code::Forbidden, "permission denied: the database is read-only or suspended"),
            AuthFailure::Forbidden => (
                Code::Forbidden,
                "permission denied: the account lost the required role before the request took effect",
            ),
        };
        let reason = (failure == AuthFailure::NotWritable).then_some(Reason::AccessLimited);
        Rejection { reason, ..Rejection::new(code, detail) }.with_hint("nothing was changed")
    }
}

/// Reauthorizes an entry by checking its author's account, credential and role. Ownership and account-change rules are
/// checked later, when the entry is executed.
pub(crate) fn auth_failure(
    catalogue: &Database,
    author: Option<&Author>,
    operation: &Operation,
) -> rusqlite::Result<Option<AuthFailure>> {
    let (name, proof) = match author.map(|author| (&author.identity, &author.proof)) {
        Some((Identity::Operator, _)) => return Ok(None),
        Some((Identity::Account(name), proof)) => (name, proof),
        Some((Identity::Tenant(tenant), proof)) => (&tenant.account, proof),
        Some((Identity::Anyone, _)) | None => return Ok(has_accounts(catalogue)?.then_some(AuthFailure::Unknown)),
    };
    let sql = "/*d3b*/SELECT rights, password FROM sqlite_d3b_accounts WHERE name = ?";
    let account = |row: &Row<'_>| Ok((decode::<Rights>(row, 0)?, PasswordHash(row.get(1)?)));
    let Some((rights, password)) = catalogue.find(sql, [name.as_str()], account)? else {
        return Ok(Some(AuthFailure::Unknown));
    };
    let is_valid = match proof {
        Proof::None => false,
        Proof::Password(id) => password.id() == *id,
        Proof::Token { id, .. } => has_token(catalogue, name, id)?,
    };
    let is_allowed = match operation {
        _ if tenant_of(author).is_some_and(|tenant| !rights.include(tenant.role, &tenant.db)) => false,
        // Authorized separately, by `check_author` and `check_admin`.
        Operation::Catalogue(
            CatalogueOperation::Access(_) | CatalogueOperation::Sink(_) | CatalogueOperation::Refusal { .. },
        ) => true,
        _ if operation.may_concern_any() || author.is_some_and(|it| it.is_exempt) => {
            rights.include_everywhere(Role::Admin)
        }
        _ => rights.include(Role::Writer, &operation.subject()),
    };
    Ok(match (is_valid, is_allowed) {
        (false, _) => Some(AuthFailure::Unknown),
        (true, false) => Some(AuthFailure::Forbidden),
        (true, true) => None,
    })
}

/// Authorizes an account change. Any account may change its own password and tokens.
fn check_author(catalogue: &Database, author: Option<&Author>, change: &AccessChange) -> Result<(), OperationError> {
    let own = match change {
        AccessChange::ChangeAccount { name, rights, .. } if rights.is_empty() => Some(name),
        AccessChange::CreateToken(NewToken { account, .. }) => Some(account),
        // Another account's token is reported as missing, so that its existence stays secret.
        AccessChange::DeleteToken { .. } => return Ok(()),
        AccessChange::CreateAccount { .. }
        | AccessChange::ChangeAccount { .. }
        | AccessChange::DeleteAccount { .. }
        | AccessChange::RevokeTenantTokens { .. }
        | AccessChange::SetLimits { .. } => None,
    };
    let is_own = own.is_some() && account_of(author) == own;
    if is_own { Ok(()) } else { check_admin(catalogue, author) }
}

/// Checks that the author is an admin of all databases.
pub(crate) fn check_admin(catalogue: &Database, author: Option<&Author>) -> Result<(), OperationError> {
    if author_rights(catalogue, author)?.include_everywhere(Role::Admin) {
        return Ok(());
    }
    reject(Code::Forbidden, "permission denied: only an admin of all databases may do this")
}

/// Whether the author passes [`check_admin`].
pub(crate) fn is_admin(catalogue: &Database, author: Option<&Author>) -> rusqlite::Result<bool> {
    Ok(split_error(check_admin(catalogue, author))?.is_ok())
}

/// Checks that the author may replace or drop an existing database, which requires being its owner or an admin of it.
pub(crate) fn check_may_replace(
    catalogue: &Database,
    author: Option<&Author>,
    db: &DatabaseName,
    owner: Option<&str>,
) -> Result<(), OperationError> {
    let is_owner = account_of(author).is_some_and(|name| owner == Some(name.as_str()));
    if is_owner || author_rights(catalogue, author)?.include(Role::Admin, db) {
        return Ok(());
    }
    reject(Code::Forbidden, format!("permission denied: only the owner or an admin of {db} may replace or drop it"))
}

/// Checks that the author may give a database the name `db`.
pub(crate) fn check_may_create(
    catalogue: &Database,
    author: Option<&Author>,
    db: &DatabaseName,
) -> Result<(), OperationError> {
    if author_rights(catalogue, author)?.include(Role::Writer, db) {
        return Ok(());
    }
    reject(Code::Forbidden, format!("permission denied: this request requires the writer role on database {db}"))
}

/// Returns the owner of an uploaded database. If the upload names no owner, a replaced database keeps its owner and a
/// new database belongs to the uploading account.
pub(crate) fn owner_after(author: Option<&Author>, named: &str, before: Option<&str>) -> String {
    let account = account_of(author).or(tenant_of(author).map(|tenant| &tenant.account));
    let Some(account) = account.filter(|_| named.is_empty()) else { return named.to_owned() };
    before.filter(|before| !before.is_empty()).unwrap_or(account.as_str()).to_owned()
}

fn account_of(author: Option<&Author>) -> Option<&AccountName> {
    author?.identity.account()
}

pub(super) fn tenant_of(author: Option<&Author>) -> Option<&Tenant> {
    author?.identity.tenant()
}

/// Whether access control is enabled, that is, at least one account exists.
pub(crate) fn has_accounts(catalogue: &Database) -> rusqlite::Result<bool> {
    catalogue.own("/*d3b*/SELECT 1 FROM sqlite_d3b_accounts")?.exists([])
}

/// Returns the author's current rights. While no accounts exist, every client is an admin.
fn author_rights(catalogue: &Database, author: Option<&Author>) -> Result<Rights, OperationError> {
    match author.map(|author| &author.identity) {
        Some(Identity::Operator) => Ok(Rights::ADMIN),
        // `auth_failure` has compared them with the account's rights.
        Some(Identity::Tenant(tenant)) => Ok(tenant.rights()),
        Some(Identity::Account(name)) => match rights_of(catalogue, name)? {
            Some(rights) => Ok(rights),
            None => reject(Code::Unauthorized, format!("account {name} no longer exists")),
        },
        Some(Identity::Anyone) | None if !has_accounts(catalogue)? => Ok(Rights::ADMIN),
        Some(Identity::Anyone) | None => {
            reject(Code::Unauthorized, "authentication required: access control has been enabled on this cluster")
        }
    }
}

fn rights_of(catalogue: &Database, name: &AccountName) -> rusqlite::Result<Option<Rights>> {
    let sql = "/*d3b*/SELECT rights FROM sqlite_d3b_accounts WHERE name = ?";
    catalogue.find(sql, [name.as_str()], |row| decode(row, 0))
}

fn existing(catalogue: &Database, name: &AccountName) -> Result<Rights, OperationError> {
    let not_found = || Rejection::new(Code::NotFound, format!("account {name} does not exist"));
    Ok(rights_of(catalogue, name)?.ok_or_else(not_found)?)
}

/// Rejects a change that would remove the last admin, because only admins can manage accounts and membership.
fn check_not_last_admin(catalogue: &Database, name: &AccountName) -> Result<(), OperationError> {
    let sql = "/*d3b*/SELECT 1 FROM sqlite_d3b_accounts WHERE is_admin = 1 AND name <> ?";
    if catalogue.own(sql)?.exists([name.as_str()])? {
        return Ok(());
    }
    reject(Code::Precondition, format!("{name} is the last admin of all databases"))
}

fn reject<T>(code: Code, detail: impl std::fmt::Display) -> Result<T, OperationError> {
    Err(Rejection::new(code, detail).into())
}

/// Describes a change for the catalogue fingerprint.
pub(crate) fn describe(change: &AccessChange) -> String {
    format!("access {}", Digest::of(&encode(change)))
}

/// Copies accounts and tokens from a backup's catalogue. The backup's databases must already be in the catalogue.
///
/// If an account name exists in both, neither account gains the other's access: the backup's account and its tokens are
/// skipped. Browser sessions, expired tokens and descendants of skipped tokens are skipped too.
pub(crate) fn restore(from: &Connection, to: &Database, entry: Entry<'_>) -> Result<(), OperationError> {
    let backup = load(from).map_err(|error| match sqlite_error(&error) {
        Some(cause) if cause.code != rusqlite::ErrorCode::Unknown => OperationError::Failed(error),
        // A malformed row.
        _ => Rejection::new(Code::NotADatabase, "the backup's accounts or tokens are malformed").into(),
    })?;
    let existing = load(to)?;
    // Sorted, so that all replicas write the rows in the same order.
    for name in existing.by_name.keys().collect::<BTreeSet<_>>() {
        if !existing.agree_on(&backup, name.as_str()) {
            disown(to, name)?;
        }
    }
    let restored: BTreeMap<_, _> =
        backup.by_name.iter().filter(|(name, _)| !existing.by_name.contains_key(*name)).collect();
    for (name, account) in &restored {
        check_not_expiring(entry, "restore accounts")?;
        insert_account(to, name, &Account { slot: entry.slot, ..(*account).clone() })?;
    }
    let tokens: BTreeMap<_, _> = backup.tokens.values().map(|token| (&token.new.id, token)).collect();
    for token in tokens.into_values() {
        let new = &token.new;
        if restored.contains_key(&new.account) && !new.is_session && !new.proof().has_expired(entry.time_ms) {
            insert_token(to, &Token { slot: entry.slot, ..token.clone() })?;
        }
    }
    let orphans = load(to)?.orphaned_tokens().into_iter().map(str::to_owned).collect();
    Ok(revoke(to, orphans).map(drop)?)
}
