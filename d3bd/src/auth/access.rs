//! Request authentication and authorization.
//!
//! [`Authenticator::admit`] runs before every handler: it identifies the caller and checks the route's required
//! permission. If the database is named in the request body, the handler checks access through [`Caller`].

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use d3b::access::{Accounts, Proof, Tenant, TokenOrigin};
use d3b::api::LogEntryInfo;
use d3b::api::limits::Limits;
use d3b::shape::ShapeGrant;
use d3b::time::now_ms;
use d3b::{AccountName, ApiError, Author, Client, Code, DatabaseName, Identity, Rights, Role};
use d3b_replica::Services;
use hyper::header::{AUTHORIZATION, COOKIE, HeaderValue};
use hyper::{HeaderMap, Uri, Version};
use serde::{Deserialize, Serialize};
use tokio::net::{TcpStream, UnixStream};

use super::jwt::{self, Grant};
use super::passwords::Passwords;
use super::shape_token::ShapeAccess;
use crate::api::parameters::{self, QuerySpec};
use crate::server::proxies::{self, Proxies};
use crate::{Result, bad_request};

/// Name of the browser session cookie.
pub(crate) const COOKIE_NAME: &str = "d3b_session";

/// How long authentication waits for a lagging replica to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// The only authenticated routes that a removed replica still serves. Operators need them to inspect its state.
const DIAGNOSTIC_PATHS: [&str; 2] = ["/v1/cluster", "/metrics"];

/// The permission that a route requires.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, derive_more::Display)]
pub(crate) enum Permission {
    #[display("nothing")]
    Nothing,
    /// Any account. The handler restricts the request to what the account is allowed to access.
    #[display("an account")]
    Account,
    /// Like `Account`, but also accepts a tenant token.
    #[display("an account or a tenant token")]
    AccountOrTenant,
    /// The given role on the database in the path.
    #[display("{_0} of the database")]
    Database(Role),
    /// The reader role on the database in the path, or a shape token. The handler returns only what the token grants.
    #[display("reader of the database, or a shape token")]
    Shape,
    /// Ownership of, or the admin role on, the database in the path. Only the writer role is checked up front; the rest
    /// is checked when the change is applied. A tenant is never the owner.
    #[display("owner or admin of the database")]
    Owner,
    /// The admin role on all databases.
    #[default]
    #[display("admin of all databases")]
    Admin,
}

/// The network origin of a request.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Sender {
    /// The client address. `None` for the Unix socket.
    pub(crate) address: Option<IpAddr>,
    /// The local address that the client connected to. `None` for the Unix socket and for proxied requests.
    server: Option<IpAddr>,
    /// Whether the client runs on this machine.
    is_local: bool,
    /// Whether the client is root or this process's user, connected over the Unix socket.
    is_operator: bool,
    /// Whether the connection uses TLS.
    pub(crate) is_encrypted: bool,
}

impl Sender {
    /// Describes the client of a TCP connection.
    ///
    /// # Errors
    ///
    /// Fails if the connection is already closed.
    pub(crate) fn from_tcp(stream: &TcpStream, is_encrypted: bool) -> std::io::Result<Sender> {
        let address = stream.peer_addr()?.ip().to_canonical();
        let server = stream.local_addr()?.ip().to_canonical();
        let is_local = address.is_loopback() || server == address;
        Ok(Sender { address: Some(address), server: Some(server), is_local, is_operator: false, is_encrypted })
    }

    pub(crate) fn from_unix_socket(stream: &UnixStream) -> Sender {
        // Root and this process's user can already modify its files and memory.
        let is_privileged = |user: u32| user == 0 || user == rustix::process::geteuid().as_raw();
        let is_operator = stream.peer_cred().is_ok_and(|peer| is_privileged(peer.uid()));
        Sender { address: None, server: None, is_local: true, is_operator, is_encrypted: false }
    }

    /// Returns the sender of one request on this connection. A proxied request is never treated as local.
    pub(crate) fn behind(self, proxies: &Proxies, version: Version, headers: &HeaderMap) -> Sender {
        // With TLS, the client has already checked the `Host` name against the certificate.
        let server = self.server.filter(|_| !self.is_encrypted);
        if !proxies::is_forwarded(server, version, headers) {
            return self;
        }
        let address = proxies.client(self.address, headers);
        Sender { address, server: None, is_local: false, is_operator: false, ..self }
    }

    /// Whether the client connected to the Unix socket directly, without a proxy.
    pub(crate) fn is_on_socket(&self) -> bool {
        self.address.is_none() && self.is_local
    }
}

/// An authenticated caller and its permissions.
#[derive(Debug, Clone)]
pub(crate) struct Caller {
    author: Author,
    rights: Rights,
    sender: Sender,
    /// Set only for shape tokens.
    grants: Option<ShapeAccess>,
    /// The request's database, if it has limits that apply to this caller.
    limits: Option<Box<(DatabaseName, Limits)>>,
    /// The token generation of a tenant's database.
    generation: u64,
}

impl Caller {
    /// The caller's account, if any.
    pub(crate) fn account(&self) -> Option<&AccountName> {
        self.author.identity.account()
    }

    /// The claims of the caller's tenant token, if any.
    pub(crate) fn tenant(&self) -> Option<&Tenant> {
        self.author.identity.tenant()
    }

    /// The key for fair-share limits. All users of a web app hold shape tokens from one account, so they are keyed by
    /// address.
    pub(crate) fn client(&self) -> Client {
        Client::of(if self.grants.is_some() { &Identity::Anyone } else { &self.author.identity }, self.sender.address)
    }

    /// Whether the caller may list and cancel requests made by `identity`. Admins may do so for everyone, and a tenant for
    /// its valid tokens with the same or a lower role.
    pub(crate) fn may_see_requests_of(&self, identity: &Identity) -> bool {
        let Some((own, other)) = self.tenant().zip(identity.tenant()) else {
            return self.is_admin() || self.author.identity == *identity;
        };
        // The writes of a revoked token may still be running, and it may belong to the previous tenant with this name.
        (&own.account, &own.db) == (&other.account, &other.db)
            && own.role >= other.role
            && !other.origin.is_revoked(self.generation)
    }

    /// Whether the caller was authenticated against this version of the accounts and its token is still unexpired.
    pub(crate) fn is_current_for(&self, accounts: &Accounts) -> bool {
        self.author.checked_at == accounts.changed && !self.author.proof.has_expired(now_ms())
    }

    pub(crate) fn sender(&self) -> Sender {
        self.sender
    }

    pub(crate) fn rights(&self) -> &Rights {
        &self.rights
    }

    pub(crate) fn is_admin(&self) -> bool {
        self.rights.include_everywhere(Role::Admin)
    }

    pub(crate) fn limits(&self) -> Option<&(DatabaseName, Limits)> {
        self.limits.as_deref()
    }

    /// Checks that the caller has `role` on `db`, and that the request's limits allow using it.
    pub(crate) fn check(&self, role: Role, db: &DatabaseName) -> Result<()> {
        if !self.rights.include(role, db) {
            return Err(self.missing_role(&format!("the {role} role on database {db}")).with_db(db.as_str()));
        }
        let Some((_, limits)) = self.limits().filter(|(limited, _)| limited == db) else { return Ok(()) };
        limits.access.check(role, db).map_err(|rejection| ApiError::from(rejection).with_db(db.as_str()))
    }

    /// What the caller's shape token may read; `None` for other callers.
    pub(crate) fn shape_access(&self) -> Option<&ShapeAccess> {
        self.grants.as_ref()
    }

    /// Returns the caller's row and column restrictions for a table, or `None` if it is unrestricted. Assumes that read
    /// access to the database has been checked.
    pub(crate) fn grant(&self, db: &DatabaseName, table: &str) -> Result<Option<ShapeGrant>> {
        let Some(ShapeAccess { grants, .. }) = &self.grants else { return Ok(None) };
        let found = grants.iter().find(|grant| grant.db == *db && grant.table.eq_ignore_ascii_case(table));
        found.cloned().map(Some).ok_or_else(|| not_granted(&format!("table {table} in database {db}")))
    }

    /// Returns the author to record for a write to `db`, or an error if the caller has no write access.
    pub(crate) fn author_for(&self, db: &DatabaseName) -> Result<Author, Box<ApiError>> {
        self.check(Role::Writer, db).map_err(Box::new)?;
        Ok(self.author.clone())
    }

    /// Returns the author to record for an account change. Authorization happens when the change is applied.
    pub(crate) fn author(&self) -> Author {
        self.author.clone()
    }

    /// Whether the caller may see a log entry. Accounts limited to specific databases cannot see entries for deleted
    /// databases that had the same name. A suspension hides entries from everyone to whom it applies.
    pub(crate) fn may_see(&self, entry: &LogEntryInfo) -> bool {
        match entry.db.as_deref() {
            None => true,
            Some(DatabaseName::CATALOGUE) => self.is_admin(),
            Some(_) if self.rights.role < Role::Reader => false,
            Some(_) if entry.suspended && !self.author.is_exempt => false,
            Some(_) if self.rights.databases.is_empty() => true,
            Some(db) => !entry.dropped && self.rights.databases.iter().any(|known| known.as_str() == db),
        }
    }

    /// Checks that the caller may make `owner` the owner of a database.
    pub(crate) fn check_owner(&self, owner: &str) -> Result<()> {
        let is_own = self.account().is_some_and(|name| name.as_str() == owner);
        if owner.is_empty() || is_own || self.is_admin() {
            return Ok(());
        }
        Err(ApiError::new(Code::Forbidden, "only an admin of all databases can assign another owner")
            .with_hint("omit the owner to make your own account the owner"))
    }

    /// Removes the details of a log entry that the caller is not allowed to see.
    pub(crate) fn redact(&self, entry: &mut LogEntryInfo) {
        if self.may_see(entry) {
            return;
        }
        entry.sql.clear();
        entry.args.clear();
        // The fingerprint could be used to confirm a guess about the written data.
        entry.fingerprint = None;
        entry.truncated = false;
        entry.counts = Vec::new();
        entry.statements = None;
        entry.db = None;
        entry.suspended = false;
        entry.change = None;
        entry.key = None;
        entry.account = None;
        entry.address = None;
    }

    fn missing_role(&self, role: &str) -> ApiError {
        let (who, hint) = match self.tenant() {
            Some(_) => {
                ("the token", "a tenant token grants only its \"role\" claim, on the database in its \"db\" claim")
            }
            None => {
                let who = self.account().map_or("this caller", AccountName::as_str);
                (who, "an admin can grant access with `d3bctl account rights`")
            }
        };
        let detail = format!("permission denied: this request requires {role}, but {who} is {}", self.rights);
        ApiError::new(Code::Forbidden, detail).with_hint(hint)
    }
}

/// Authenticates and authorizes every request.
pub(crate) struct Authenticator {
    services: Arc<Services>,
    pub(crate) passwords: Passwords,
    /// Whether a cluster with no accounts accepts remote clients.
    insecure: bool,
    /// Whether `auth.initial_admin` is set, in which case the cluster is never meant to be used without accounts.
    has_initial_admin: bool,
}

impl Authenticator {
    pub(crate) fn new(services: Arc<Services>, insecure: bool, has_initial_admin: bool) -> Authenticator {
        Authenticator { services, passwords: Passwords::default(), insecure, has_initial_admin }
    }

    /// Fails while the initial admin is configured but does not exist on this replica yet.
    pub(crate) fn check_initial_admin(&self, accounts: &Accounts) -> Result<()> {
        if self.has_initial_admin && accounts.by_name.is_empty() {
            return Err(ApiError::new(Code::NotReady, "the initial admin does not exist on this replica yet")
                .with_hint("retry when the cluster has formed and this replica has caught up"));
        }
        Ok(())
    }

    /// Returns the current accounts. Fails if this replica is no longer a member, because its copy may be stale.
    pub(crate) async fn accounts(&self) -> Result<Arc<Accounts>> {
        self.services.cluster.check_member()?;
        // A joining replica has no accounts at first, and would admit clients as if the cluster had none. Check this
        // before reading them, because it may catch up in between.
        let is_joining = self.services.cluster.is_joining();
        let accounts = self.services.reads.local_accounts().await?;
        if is_joining && accounts.by_name.is_empty() {
            return Box::pin(self.latest_accounts()).await;
        }
        Ok(accounts)
    }

    /// Authenticates a request and checks that the caller has the `need` permission.
    ///
    /// Credentials are refused only as of the cluster's latest accounts, because clients do not retry a refusal. The
    /// exceptions are the [`DIAGNOSTIC_PATHS`], which must work without a quorum, and checks that a handler makes later.
    pub(crate) async fn admit(
        &self,
        sender: Sender,
        need: Permission,
        uri: &Uri,
        headers: &HeaderMap,
    ) -> Result<Caller> {
        let address = sender.address;
        if need == Permission::Nothing {
            let author = Author::anyone(address);
            // The catalogue's name is reserved, so this grants access to no user database.
            let rights = Rights { role: Role::Reader, databases: vec![DatabaseName::catalogue()] };
            return Ok(Caller { author, rights, sender, grants: None, limits: None, generation: 0 });
        }
        let is_diagnostic = DIAGNOSTIC_PATHS.contains(&uri.path());
        let accounts =
            if is_diagnostic { self.services.reads.local_accounts().await? } else { self.accounts().await? };
        if !is_diagnostic {
            self.check_initial_admin(&accounts)?;
        }
        let url_token = if need == Permission::Shape { token_from_query(uri)? } else { None };
        let url_token = url_token.as_deref();
        let refusal = match self.authorize(sender, need, uri, headers, url_token, &accounts).await {
            Err(error) if matches!(error.code, Code::Unauthorized | Code::Forbidden) => error,
            result => return result,
        };
        let has_credentials = matches!(Credentials::read(url_token, headers), Ok(Some(_)));
        if is_diagnostic || !has_credentials {
            return Err(refusal);
        }
        let latest = Box::pin(self.latest_accounts()).await?;
        if latest.changed == accounts.changed {
            return Err(refusal);
        }
        Box::pin(self.authorize(sender, need, uri, headers, url_token, &latest)).await
    }

    /// Returns the accounts as of a read index. The error gives no details, because the client is not authenticated.
    pub(crate) async fn latest_accounts(&self) -> Result<Arc<Accounts>> {
        self.services.reads.latest_accounts(Instant::now() + CATCH_UP_TIMEOUT).await.map_err(|_| {
            ApiError::new(Code::NotReady, "cannot check the credentials: this replica may be out of date")
                .with_hint("retry, or use another replica")
        })
    }

    async fn authorize(
        &self,
        sender: Sender,
        need: Permission,
        uri: &Uri,
        headers: &HeaderMap,
        url_token: Option<&str>,
        accounts: &Arc<Accounts>,
    ) -> Result<Caller> {
        let mut caller = self.identify(sender, headers, url_token, accounts).await?;
        if let Some(tenant) = caller.tenant() {
            if url_token.is_some() {
                return Err(not_a_shape_token());
            }
            caller.generation = Box::pin(self.check_token(&tenant.db, tenant.origin)).await?;
        }
        if caller.grants.is_some() && need != Permission::Shape {
            return Err(ApiError::new(Code::Forbidden, "a shape token cannot be used for this request")
                .with_hint("shape tokens are only valid for GET /v1/db/DB/shape"));
        }
        if caller.grants.is_some() {
            self.check_shape_token(&caller, &parameters::database(uri.path())?).await?;
        }
        let role = match need {
            Permission::Account if caller.tenant().is_some() => return Err(caller.missing_role("an account")),
            Permission::Nothing | Permission::Account | Permission::AccountOrTenant => return Ok(caller),
            Permission::Admin if caller.is_admin() => return Ok(caller),
            Permission::Admin => return Err(caller.missing_role("the admin role on all databases")),
            Permission::Database(role) => role,
            Permission::Shape => Role::Reader,
            Permission::Owner if caller.tenant().is_some() => Role::Admin,
            Permission::Owner => Role::Writer,
        };
        if !caller.is_admin() || accounts.has_limits {
            self.authorize_on(&mut caller, role, parameters::database(uri.path())?).await?;
        }
        Ok(caller)
    }

    /// Checks that the caller's shape token, if any, is valid for the database that is now named `db`. Like a tenant token, it
    /// must not reach a later database with the same name.
    pub(crate) async fn check_shape_token(&self, caller: &Caller, db: &DatabaseName) -> Result<()> {
        let Some(shapes) = &caller.grants else { return Ok(()) };
        // These come first, because the error for a revoked token reveals the database's token generation.
        caller.check(Role::Reader, db)?;
        if !shapes.grants.iter().any(|grant| grant.db == *db) {
            return Err(not_granted(&format!("database {db}")));
        }
        Box::pin(self.check_token(db, shapes.origin)).await.map(drop)
    }

    async fn check_token(&self, db: &DatabaseName, origin: TokenOrigin) -> Result<u64> {
        self.services.reads.check_token(db, origin, Instant::now() + CATCH_UP_TIMEOUT).await
    }

    /// Looks up the caller's limits on `db`, and checks that it may use `role` there.
    pub(crate) async fn authorize_on(&self, caller: &mut Caller, role: Role, db: DatabaseName) -> Result<()> {
        caller.check(role, &db)?;
        let limits = self.services.reads.limits(&caller.author, &db).await?;
        caller.limits = (limits != Limits::default()).then(|| Box::new((db.clone(), limits)));
        caller.check(role, &db)
    }

    async fn identify(
        &self,
        sender: Sender,
        headers: &HeaderMap,
        url_token: Option<&str>,
        accounts: &Arc<Accounts>,
    ) -> Result<Caller> {
        let caller = |identity, proof, rights: Rights, grants| {
            let is_exempt = identity != Identity::Anyone && rights.include_everywhere(Role::Admin);
            let author =
                Author { identity, proof, checked_at: accounts.changed, is_exempt, ..Author::anyone(sender.address) };
            Caller { author, rights, sender, grants, limits: None, generation: 0 }
        };
        if accounts.by_name.is_empty() {
            if sender.is_local || self.insecure {
                return Ok(caller(Identity::Anyone, Proof::None, Rights::ADMIN, None));
            }
            let detail = "this cluster has no accounts yet, so it only accepts local clients that connect by IP address \
                 or localhost, without a proxy";
            return Err(ApiError::new(Code::Forbidden, detail)
                .with_hint("create the first account on a replica's machine: d3bctl account create NAME"));
        }
        let (name, proof, grant) = match Credentials::read(url_token, headers)? {
            Some(Credentials::Password(name, password)) => {
                let proof = self.passwords.check(accounts, &name, &password, sender.address).await?;
                (name, proof, None)
            }
            Some(Credentials::Token(token)) if jwt::is_jwt(token) => {
                let (key, proof, grant) = jwt::verify(token, accounts, now_ms())?;
                (key.account.clone(), proof, Some(grant))
            }
            Some(Credentials::Token(secret)) => {
                let token = accounts.token(secret, now_ms());
                let token = token.ok_or_else(|| ApiError::new(Code::Unauthorized, "invalid or expired token"))?;
                (token.account.clone(), token.proof(), None)
            }
            None if sender.is_operator => return Ok(caller(Identity::Operator, Proof::None, Rights::ADMIN, None)),
            None => {
                return Err(ApiError::new(Code::Unauthorized, "authentication required")
                    .with_hint("set D3B_TOKEN for d3bctl; other clients send the token as Authorization: Bearer"));
            }
        };
        let Some(account) = accounts.by_name.get(&name) else {
            return Err(ApiError::new(Code::Unauthorized, format!("account {name} no longer exists")));
        };
        match grant {
            None => Ok(caller(Identity::Account(name), proof, account.rights.clone(), None)),
            Some(Grant::Shapes(shapes)) => {
                let rights = Rights { role: Role::Reader.min(account.rights.role), ..account.rights.clone() };
                Ok(caller(Identity::Account(name), proof, rights, Some(shapes)))
            }
            Some(Grant::Tenant(tenant)) => {
                check_signer(&name, &account.rights, tenant.role, &tenant.db)?;
                let rights = tenant.rights();
                Ok(caller(Identity::Tenant(Box::new(tenant)), proof, rights, None))
            }
        }
    }
}

/// Checks that an account with `rights` may grant `role` on `db` in a tenant token.
pub(crate) fn check_signer(account: &AccountName, rights: &Rights, role: Role, db: &DatabaseName) -> Result<()> {
    if rights.include(role, db) {
        return Ok(());
    }
    let detail = format!("permission denied: account {account} cannot grant the {role} role on database {db}");
    Err(ApiError::new(Code::Forbidden, detail).with_hint(
        "a token cannot exceed the rights of its account; an admin can raise them with `d3bctl account rights`",
    ))
}

fn not_granted(what: &str) -> ApiError {
    ApiError::new(Code::Forbidden, format!("the token does not grant access to {what}"))
        .with_hint("create one with `d3bctl token create --shape`")
}

fn not_a_shape_token() -> ApiError {
    bad_request("the token parameter only accepts shape tokens").with_hint("send other tokens as Authorization: Bearer")
}

/// Reads the `token` query parameter. URLs end up in logs, so only shape tokens are accepted.
fn token_from_query(uri: &Uri) -> Result<Option<String>> {
    #[derive(Deserialize)]
    struct TokenQuery {
        token: Option<String>,
    }
    match QuerySpec::default().parse::<TokenQuery>(uri.query().unwrap_or_default())?.token {
        Some(token) if !jwt::is_jwt(&token) => Err(not_a_shape_token()),
        token => Ok(token),
    }
}

/// Returns the `WWW-Authenticate` value. `Basic` makes a browser prompt for a password, which is only wanted for page
/// navigation. The console has its own login form and sends `X-Requested-With`. Other scripts are detected by
/// `Sec-Fetch-Mode`, which browsers send only over HTTPS or to localhost.
pub(crate) fn challenge(headers: &HeaderMap) -> HeaderValue {
    let is_script = headers.get("sec-fetch-mode").is_some_and(|mode| mode != "navigate")
        || headers.contains_key("x-requested-with");
    HeaderValue::from_static(if is_script { "Bearer realm=\"d3b\"" } else { "Basic realm=\"d3b\", charset=\"UTF-8\"" })
}

enum Credentials<'a> {
    Password(AccountName, String),
    Token(&'a str),
}

impl<'a> Credentials<'a> {
    /// Reads the first of the URL's token, the `Authorization` header and the session cookie.
    fn read(url_token: Option<&'a str>, headers: &'a HeaderMap) -> Result<Option<Credentials<'a>>> {
        let (None, Some(value)) = (url_token, headers.get(AUTHORIZATION)) else {
            return Ok(url_token.or_else(|| session_secret(headers)).map(Credentials::Token));
        };
        let malformed = || {
            bad_request("malformed Authorization header")
                .with_hint("use Bearer TOKEN, or Basic with base64-encoded account:password")
        };
        let (scheme, value) = value.to_str().map_err(|_| malformed())?.trim().split_once(' ').unwrap_or_default();
        let value = value.trim();
        if scheme.eq_ignore_ascii_case("bearer") {
            return Ok((!value.is_empty()).then_some(Credentials::Token(value)));
        }
        if !scheme.eq_ignore_ascii_case("basic") {
            // Some clients send the header without a value.
            return if scheme.is_empty() { Ok(None) } else { Err(malformed()) };
        }
        let text = STANDARD.decode(value).ok().and_then(|bytes| String::from_utf8(bytes).ok()).ok_or_else(malformed)?;
        let (name, password) = text.split_once(':').ok_or_else(malformed)?;
        Ok(Some(Credentials::Password(AccountName::new(name)?, password.to_owned())))
    }
}

/// Returns the secret from the session cookie.
pub(crate) fn session_secret(headers: &HeaderMap) -> Option<&str> {
    let cookies = headers.get_all(COOKIE).iter().filter_map(|value| value.to_str().ok());
    let mut pairs = cookies.flat_map(|cookies| cookies.split(';')).filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(name, _)| *name == COOKIE_NAME).map(|(_, secret)| secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_credentials() {
        let read = |name: hyper::header::HeaderName, value: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(name, HeaderValue::from_static(value));
            match Credentials::read(None, &headers) {
                Ok(None) => "none".to_owned(),
                Ok(Some(Credentials::Token(token))) => format!("token {token}"),
                Ok(Some(Credentials::Password(name, password))) => format!("{name} {password}"),
                Err(error) => error.code.to_string(),
            }
        };
        assert_eq!(read(AUTHORIZATION, "Bearer abc"), "token abc");
        assert_eq!(read(AUTHORIZATION, "bearer  abc "), "token abc");
        assert_eq!(read(AUTHORIZATION, "Bearer "), "none");
        assert_eq!(read(AUTHORIZATION, "Bearer"), "none");
        // ada:a:b
        assert_eq!(read(AUTHORIZATION, "Basic YWRhOmE6Yg=="), "ada a:b");
        assert_eq!(read(AUTHORIZATION, "Basic !"), "bad-request");
        assert_eq!(read(AUTHORIZATION, "Digest x"), "bad-request");
        assert_eq!(read(COOKIE, "a=b; d3b_session=xyz; c=d"), "token xyz");
        assert_eq!(read(COOKIE, "xd3b_session=xyz"), "none");
    }

    #[test]
    fn tenant_does_not_see_the_requests_of_revoked_tokens() {
        let tenant = |key_created_ms, generation| {
            let origin = TokenOrigin { key_created_ms, generation };
            let (account, db) = ("web".parse().unwrap(), "shop".parse().unwrap());
            Identity::Tenant(Box::new(Tenant { account, db, role: Role::Reader, origin }))
        };
        let author = Author { identity: tenant(1, 50), ..Author::anyone(None) };
        let rights = author.identity.tenant().unwrap().rights();
        let sender = Sender { address: None, server: None, is_local: true, is_operator: false, is_encrypted: false };
        let caller = Caller { author, rights, sender, grants: None, limits: None, generation: 50 };
        let others = [tenant(2, 50), tenant(51, 0), tenant(1, 0), tenant(1, 40)];
        assert_eq!(others.map(|other| caller.may_see_requests_of(&other)), [true, true, false, false]);
    }

    #[test]
    fn redacts_entries_of_other_databases() {
        let entry = |db: &str| -> LogEntryInfo {
            serde_json::from_value(serde_json::json!({
                "slot": 7, "ballot": "1.1", "state": "applied", "kind": "sql", "time": "", "db": db,
                "sql": ["INSERT"], "counts": [20], "statements": 20, "key": "k", "account": "bob", "fingerprint": "00",
            }))
            .unwrap()
        };
        let identity = Identity::Account(AccountName::new("ada").unwrap());
        let author = Author { identity, ..Author::anyone(None) };
        let rights = Rights { role: Role::Reader, databases: vec![DatabaseName::new("shop").unwrap()] };
        let sender = Sender { address: None, server: None, is_local: true, is_operator: false, is_encrypted: false };
        let caller = Caller { author, rights, sender, grants: None, limits: None, generation: 0 };
        let mut own = entry("shop");
        caller.redact(&mut own);
        assert_eq!(own, entry("shop"));
        let earlier = LogEntryInfo { dropped: true, ..entry("shop") };
        for mut other in [entry("blog"), entry("schemas"), earlier] {
            caller.redact(&mut other);
            let LogEntryInfo { db: None, key: None, account: None, fingerprint: None, statements: None, .. } = other
            else {
                panic!("{other:?}")
            };
            assert!(other.sql.is_empty() && other.counts.is_empty());
        }
    }
}
