//! Who may do what. Every request passes [`Authenticator::admit`] before its handler runs: it finds out who sends the request, and
//! whether the operation lets them in. Where the database is named in the body, the handler asks the [`Caller`].

use std::net::IpAddr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use d3b::access::{Accounts, Proof};
use d3b::api::LogEntryInfo;
use d3b::shape::ShapeGrant;
use d3b::time::now_ms;
use d3b::{AccountName, ApiError, Author, Client, Code, DatabaseName, Identity, Rights, Role};
use d3b_replica::Handle;
use hyper::header::{AUTHORIZATION, COOKIE, HeaderValue};
use hyper::{HeaderMap, Uri, Version};
use serde::{Deserialize, Serialize};
use tokio::net::{TcpStream, UnixStream};

use super::passwords::Passwords;
use super::shape_token::{self, ShapeAccess};
use crate::api::parameters::{self, Parameters};
use crate::server::error::bad_request;
use crate::server::proxies::{self, Proxies};

/// The cookie of a browser that is logged in.
pub(crate) const COOKIE_NAME: &str = "d3b_session";

/// The only authenticated routes of a replica that is no longer a member. Operators need them to see its state.
const DIAGNOSTIC_PATHS: [&str; 2] = ["/v1/cluster", "/metrics"];

/// What the account of a caller needs for an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub(crate) enum Permission {
    #[display("nothing")]
    Nothing,
    /// Any account. The handler shows and does only what the account may.
    #[display("an account")]
    Account,
    /// A role for the database in the path.
    #[display("{_0} of the database")]
    Database(Role),
    /// The role reader for the database in the path, or a token for shapes. The handler shows only what such a token grants.
    #[display("reader of the database, or a token for the shape")]
    Shape,
    /// To own the database in the path, or the role admin for it. That is checked when the change is applied, and the role
    /// writer before.
    #[display("owner or admin of the database")]
    Owner,
    /// The role admin for all databases.
    #[display("admin of all databases")]
    Admin,
}

/// Where a request comes from.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Sender {
    /// The address of the client. `None` for the Unix socket.
    pub(crate) address: Option<IpAddr>,
    /// The address to which the client has connected. `None` for the Unix socket, and if a proxy is between them.
    server: Option<IpAddr>,
    /// Whether the client runs on this machine.
    is_local: bool,
    /// Whether root or the user of this process sends it, through the Unix socket.
    is_operator: bool,
    /// Whether it comes through TLS.
    pub(crate) is_encrypted: bool,
}

impl Sender {
    /// The client of a connection.
    ///
    /// # Errors
    /// The connection is closed.
    pub(crate) fn of_tcp(stream: &TcpStream, is_encrypted: bool) -> std::io::Result<Sender> {
        let address = stream.peer_addr()?.ip().to_canonical();
        let server = stream.local_addr()?.ip().to_canonical();
        let is_local = address.is_loopback() || server == address;
        Ok(Sender { address: Some(address), server: Some(server), is_local, is_operator: false, is_encrypted })
    }

    pub(crate) fn of_unix_socket(stream: &UnixStream) -> Sender {
        // Root and the user of this process could change its files and memory anyway.
        let may_do_everything = |user: u32| user == 0 || user == rustix::process::geteuid().as_raw();
        let is_operator = stream.peer_cred().is_ok_and(|peer| may_do_everything(peer.uid()));
        Sender { address: None, server: None, is_local: true, is_operator, is_encrypted: false }
    }

    /// The sender of one request of this connection. If a proxy has forwarded it, the client is somewhere else.
    pub(crate) fn behind(self, proxies: &Proxies, version: Version, headers: &HeaderMap) -> Sender {
        // With TLS, a client has compared the name in `Host` with the certificate.
        let server = self.server.filter(|_| !self.is_encrypted);
        if !proxies::is_forwarded(server, version, headers) {
            return self;
        }
        let address = proxies.client(self.address, headers);
        Sender { address, server: None, is_local: false, is_operator: false, ..self }
    }

    /// Whether the client itself has connected to the Unix socket.
    pub(crate) fn is_on_socket(&self) -> bool {
        self.address.is_none() && self.is_local
    }
}

/// Who sends a request, and what they may do.
#[derive(Debug, Clone)]
pub(crate) struct Caller {
    author: Author,
    rights: Rights,
    sender: Sender,
    /// What a token for shapes grants; `None` for other callers.
    grants: Option<ShapeAccess>,
}

impl Caller {
    /// The account that sends the request, if it is one.
    pub(crate) fn account(&self) -> Option<&AccountName> {
        match &self.author.identity {
            Identity::Account(name) => Some(name),
            Identity::Anyone | Identity::Operator => None,
        }
    }

    /// Who has a share of what is limited. The visitors of a page all have tokens of one account, so they count by their addresses.
    pub(crate) fn client(&self) -> Client {
        Client::of(if self.grants.is_some() { &Identity::Anyone } else { &self.author.identity }, self.sender.address)
    }

    /// Whether the caller sees and cancels the requests of an identity: its own, and as an admin all.
    pub(crate) fn may_see_requests_of(&self, identity: &Identity) -> bool {
        self.is_admin() || self.author.identity == *identity
    }

    /// Whether these accounts have admitted the caller, and its token has not expired since.
    pub(crate) fn is_checked_by(&self, accounts: &Accounts) -> bool {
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

    /// Checks that the caller has a role for a database.
    pub(crate) fn check(&self, role: Role, db: &DatabaseName) -> Result<(), ApiError> {
        if self.rights.include(role, db) {
            return Ok(());
        }
        Err(self.lacks(&format!("the role {role} for the database {db}")).with_db(db.as_str()))
    }

    /// What the caller's shape token may read; `None` for other callers.
    pub(crate) fn shape_access(&self) -> Option<&ShapeAccess> {
        self.grants.as_ref()
    }

    /// What the caller may see of a table of a database that it may read; `None` for everything.
    pub(crate) fn grant(&self, db: &DatabaseName, table: &str) -> Result<Option<ShapeGrant>, ApiError> {
        let Some(ShapeAccess { grants, .. }) = &self.grants else { return Ok(None) };
        let found = grants.iter().find(|grant| grant.db == *db && grant.table.eq_ignore_ascii_case(table));
        let refusal = || ApiError::new(Code::Forbidden, format!("the token is not for the table {table} of {db}"));
        found.cloned().map(Some).ok_or_else(|| refusal().with_hint("d3bctl token create --shape makes one"))
    }

    /// The author of a write to a database, or why the caller may not write to it.
    pub(crate) fn author_for(&self, db: &DatabaseName) -> Result<Author, Box<ApiError>> {
        self.check(Role::Writer, db).map_err(Box::new)?;
        Ok(self.author.clone())
    }

    /// The author of a change to the accounts. Whether it is allowed is checked when it is applied.
    pub(crate) fn author(&self) -> Author {
        self.author.clone()
    }

    /// Whether the caller may see an entry of the log. Those who have a role for some databases do not see what happened to
    /// earlier ones with the same names.
    pub(crate) fn may_see(&self, entry: &LogEntryInfo) -> bool {
        match entry.db.as_deref() {
            None => true,
            Some(DatabaseName::CATALOGUE) => self.is_admin(),
            Some(_) if self.rights.databases.is_empty() => true,
            Some(db) => !entry.gone && self.rights.databases.iter().any(|known| known.as_str() == db),
        }
    }

    /// Checks that the caller may name this account as the owner of a database.
    pub(crate) fn check_owner(&self, owner: &str) -> Result<(), ApiError> {
        let is_own = self.account().is_some_and(|name| name.as_str() == owner);
        if owner.is_empty() || is_own || self.is_admin() {
            return Ok(());
        }
        Err(ApiError::new(Code::Forbidden, "only an admin of all databases may name another owner")
            .with_hint("without an owner, the database belongs to the account that creates it"))
    }

    /// Removes from a log entry what belongs to a database that the caller may not read.
    pub(crate) fn redact(&self, entry: &mut LogEntryInfo) {
        if self.may_see(entry) {
            return;
        }
        entry.sql.clear();
        entry.args.clear();
        // It would confirm a guess of what was written.
        entry.fingerprint = None;
        entry.shortened = false;
        entry.counts = Vec::new();
        entry.statements = None;
        entry.db = None;
        entry.change = None;
        entry.key = None;
        entry.account = None;
        entry.address = None;
    }

    fn lacks(&self, role: &str) -> ApiError {
        let who = self.account().map_or_else(|| "this caller".to_owned(), ToString::to_string);
        ApiError::new(Code::Forbidden, format!("this needs {role}, and {who} is {}", self.rights))
            .with_hint("an admin can change that: d3bctl account rights")
    }
}

/// Decides about every request.
pub(crate) struct Authenticator {
    handle: Handle,
    pub(crate) passwords: Passwords,
    /// Whether a cluster without accounts serves clients on other machines.
    insecure: bool,
}

impl Authenticator {
    pub(crate) fn new(handle: Handle, insecure: bool) -> Authenticator {
        Authenticator { handle, passwords: Passwords::default(), insecure }
    }

    /// The accounts, unless this replica no longer receives changes to them.
    pub(crate) async fn accounts(&self) -> Result<Arc<Accounts>, ApiError> {
        self.handle.members().check_member()?;
        self.handle.accounts().await
    }

    /// Finds out who sends a request, and refuses it if its operation needs more.
    pub(crate) async fn admit(
        &self,
        sender: Sender,
        need: Permission,
        uri: &Uri,
        headers: &HeaderMap,
    ) -> Result<Caller, ApiError> {
        let address = sender.address;
        if need == Permission::Nothing {
            let author = Author::anyone(address);
            // A role for no database that can exist.
            let rights = Rights { role: Role::Reader, databases: vec![DatabaseName::catalogue()] };
            return Ok(Caller { author, rights, sender, grants: None });
        }
        let is_diagnostic = DIAGNOSTIC_PATHS.contains(&uri.path());
        let accounts = if is_diagnostic { self.handle.accounts().await? } else { self.accounts().await? };
        let in_url = if need == Permission::Shape { token_in(uri)? } else { None };
        let caller = self.identify(sender, (headers, in_url), &accounts).await?;
        if caller.grants.is_some() && need != Permission::Shape {
            return Err(ApiError::new(Code::Forbidden, "this token is only for shapes")
                .with_hint("GET /v1/db/DB/shape takes it"));
        }
        let role = match need {
            Permission::Nothing | Permission::Account => return Ok(caller),
            Permission::Admin if caller.is_admin() => return Ok(caller),
            Permission::Admin => return Err(caller.lacks("the role admin for all databases")),
            Permission::Database(role) => role,
            Permission::Shape => Role::Reader,
            Permission::Owner => Role::Writer,
        };
        if !caller.is_admin() {
            let db = uri.path().split('/').nth(3).unwrap_or_default();
            caller.check(role, &parameters::database(db)?)?;
        }
        Ok(caller)
    }

    async fn identify(
        &self,
        sender: Sender,
        (headers, in_url): (&HeaderMap, Option<String>),
        accounts: &Arc<Accounts>,
    ) -> Result<Caller, ApiError> {
        let caller = |identity, proof, rights, grants| {
            let author = Author { identity, address: sender.address, proof, checked_at: accounts.changed };
            Caller { author, rights, sender, grants }
        };
        if accounts.by_name.is_empty() {
            if sender.is_local || self.insecure {
                return Ok(caller(Identity::Anyone, Proof::None, Rights::ADMIN, None));
            }
            let detail = "this cluster has no accounts yet, so it serves only clients on its own machines, \
                          which use its address or localhost, and no proxy";
            return Err(ApiError::new(Code::Forbidden, detail)
                .with_hint("create the first account on one of them: d3bctl account create NAME"));
        }
        let sent =
            in_url.map_or_else(|| SentCredentials::read(headers), |token| Ok(Some(SentCredentials::Token(token))));
        let (name, proof, grants) = match sent? {
            Some(SentCredentials::Password(name, password)) => {
                let proof = self.passwords.check(accounts, &name, &password, sender.address).await?;
                (name, proof, None)
            }
            Some(SentCredentials::Token(token)) if shape_token::is_one(&token) => {
                let (key, proof, grants) = shape_token::verify(&token, accounts, now_ms())?;
                (key.account.clone(), proof, Some(grants))
            }
            Some(SentCredentials::Token(secret)) => {
                let token = accounts.token(&secret, now_ms());
                let token = token
                    .ok_or_else(|| ApiError::new(Code::Unauthorized, "there is no such token, or it has expired"))?;
                (token.account.clone(), token.proof(), None)
            }
            None if sender.is_operator => return Ok(caller(Identity::Operator, Proof::None, Rights::ADMIN, None)),
            None => {
                return Err(ApiError::new(Code::Unauthorized, "this cluster has accounts, and the request names none")
                    .with_hint("d3bctl takes a token from D3B_TOKEN; other clients send it as Authorization: Bearer"));
            }
        };
        let Some(account) = accounts.by_name.get(&name) else {
            return Err(ApiError::new(Code::Unauthorized, format!("there is no account {name} any more")));
        };
        let role = if grants.is_some() { Role::Reader } else { account.rights.role };
        Ok(caller(Identity::Account(name), proof, Rights { role, ..account.rights.clone() }, grants))
    }
}

/// The parameter `token`. URLs end up in logs, so it takes only tokens for shapes.
fn token_in(uri: &Uri) -> Result<Option<String>, ApiError> {
    match Parameters::parse(uri.query().unwrap_or_default())?.text("token") {
        Some(token) if !shape_token::is_one(&token) => Err(bad_request("the parameter token takes a token for shapes")
            .with_hint("send any other token as Authorization: Bearer")),
        token => Ok(token),
    }
}

/// The value of `WWW-Authenticate`. A browser that loads a page asks its user for a password then. It must not do that for
/// requests of the console, which has its own form and sends `X-Requested-With`. Other pages are known by `Sec-Fetch-Mode`,
/// which browsers send only to HTTPS and to their own machine.
pub(crate) fn challenge(headers: &HeaderMap) -> HeaderValue {
    let is_script = headers.get("sec-fetch-mode").is_some_and(|mode| mode != "navigate")
        || headers.contains_key("x-requested-with");
    HeaderValue::from_static(if is_script { "Bearer realm=\"d3b\"" } else { "Basic realm=\"d3b\", charset=\"UTF-8\"" })
}

enum SentCredentials {
    Password(AccountName, String),
    Token(String),
}

impl SentCredentials {
    /// Reads `Authorization`, or else the cookie of a browser.
    fn read(headers: &HeaderMap) -> Result<Option<SentCredentials>, ApiError> {
        let Some(value) = headers.get(AUTHORIZATION) else {
            return Ok(session_of(headers).map(|secret| SentCredentials::Token(secret.to_owned())));
        };
        let malformed = || {
            bad_request("the header Authorization is malformed")
                .with_hint("it is Bearer TOKEN, or Basic with account:password in base64")
        };
        let (scheme, value) = value.to_str().map_err(|_| malformed())?.trim().split_once(' ').unwrap_or_default();
        let value = value.trim();
        if scheme.eq_ignore_ascii_case("bearer") {
            return Ok((!value.is_empty()).then(|| SentCredentials::Token(value.to_owned())));
        }
        if !scheme.eq_ignore_ascii_case("basic") {
            // Some clients send the header without a value.
            return if scheme.is_empty() { Ok(None) } else { Err(malformed()) };
        }
        let text = STANDARD.decode(value).ok().and_then(|bytes| String::from_utf8(bytes).ok()).ok_or_else(malformed)?;
        let (name, password) = text.split_once(':').ok_or_else(malformed)?;
        Ok(Some(SentCredentials::Password(AccountName::new(name)?, password.to_owned())))
    }
}

/// The secret in the cookie of a browser.
pub(crate) fn session_of(headers: &HeaderMap) -> Option<&str> {
    let cookies = headers.get_all(COOKIE).iter().filter_map(|value| value.to_str().ok());
    let mut pairs = cookies.flat_map(|cookies| cookies.split(';')).filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(name, _)| *name == COOKIE_NAME).map(|(_, secret)| secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_read() {
        let read = |name: hyper::header::HeaderName, value: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(name, HeaderValue::from_static(value));
            match SentCredentials::read(&headers) {
                Ok(None) => "none".to_owned(),
                Ok(Some(SentCredentials::Token(token))) => format!("token {token}"),
                Ok(Some(SentCredentials::Password(name, password))) => format!("{name} {password}"),
                Err(problem) => problem.code.to_string(),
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
    fn entries_of_other_databases_are_redacted() {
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
        let caller = Caller { author, rights, sender, grants: None };
        let mut own = entry("shop");
        caller.redact(&mut own);
        assert_eq!(own, entry("shop"));
        let earlier = LogEntryInfo { gone: true, ..entry("shop") };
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
