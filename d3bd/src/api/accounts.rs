//! `/v1/accounts`, `/v1/tokens` and `/v1/session`: who may use the cluster.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use d3b::access::{Accounts, NewToken, Proof, Token};
use d3b::api::access::{
    AccessChanged, AccountChanges, AccountInfo, AccountList, CreatedToken, Login, NewAccount, SessionInfo, TokenInfo,
    TokenList, TokenRequest,
};
use d3b::time::{now_ms, rfc3339};
use d3b::{AccessChange, AccountName, ApiError, Author, Code, DatabaseName, Digest, Identity, Rights, Slot};
use d3b_replica::WriteOptions;
use hyper::StatusCode;
use warp::reply::{Reply, Response};

use super::context::{Call, json, request_digest, set_header, with_slot};
use super::router::{Router, path};
use crate::auth::access::Permission::{Account, Admin, Nothing};
use crate::auth::access::{COOKIE_NAME, session_secret};
use crate::auth::shape_token;
use crate::server::error::bad_request;
use crate::shapes;

/// How long a browser stays logged in.
const SESSION_SECONDS: u64 = 12 * 3_600;
/// The longest note of a token, in characters.
const NOTE_MAX: usize = 200;
/// The most days after which a token expires.
const DAYS_MAX: u32 = 3_650;

pub(super) fn routes(api: &mut Router) {
    api.get(path!("session"), Account, session, "Get the caller's account and rights").returns::<SessionInfo>();
    api.post(path!("session"), Nothing, log_in, "Log in from a browser")
        .timeout()
        .takes::<Login>()
        .returns::<SessionInfo>();
    api.delete(path!("session"), Nothing, log_out, "Log out").timeout().status(204);
    api.get(path!("accounts"), Account, list_accounts, "List accounts").returns::<AccountList>();
    api.post(path!("accounts"), Admin, create_account, "Create an account")
        .timeout()
        .takes::<NewAccount>()
        .returns::<AccessChanged>()
        .status(201);
    api.patch(path!("accounts" / { account: AccountName }), Account, change_account, "Update an account")
        .timeout()
        .takes::<AccountChanges>()
        .returns::<AccessChanged>();
    api.delete(path!("accounts" / { account: AccountName }), Admin, delete_account, "Delete an account")
        .timeout()
        .returns::<AccessChanged>();
    api.get(path!("tokens"), Account, list_tokens, "List tokens").returns::<TokenList>();
    api.post(path!("tokens"), Account, post_token, "Create a token")
        .timeout()
        .takes::<TokenRequest>()
        .returns::<CreatedToken>()
        .status(201);
    api.delete(path!("tokens" / { id: String }), Account, delete_token, "Revoke a token")
        .timeout()
        .returns::<AccessChanged>();
}

async fn list_accounts(call: &mut Call) -> Result<Response, ApiError> {
    let known = call.handle().accounts().await?;
    let is_shown = |name: &AccountName| call.caller.is_admin() || call.caller.account() == Some(name);
    let shown = known.by_name.iter().filter(|(name, _)| is_shown(name));
    let mut accounts: Vec<AccountInfo> = shown.map(|(name, account)| AccountInfo::new(name, account)).collect();
    accounts.sort_by(|one, other| one.account.cmp(&other.account));
    Ok(json(StatusCode::OK, &AccountList { accounts }))
}

async fn create_account(call: &mut Call) -> Result<Response, ApiError> {
    let NewAccount { account: name, password, role, databases } = call.read_json().await?;
    let rights = Rights { role, databases };
    let password = call.shared.gate.passwords.hash(&call.caller.client(), password).await?;
    let options = options(call, &["create", name.as_str(), &rights.to_string()])?;
    let change = AccessChange::CreateAccount { name, password, rights };
    Ok(changed(StatusCode::CREATED, call.handle().change_access(change, options).await?))
}

async fn change_account(name: AccountName, call: &mut Call) -> Result<Response, ApiError> {
    let AccountChanges { password, role, databases, keep_tokens: kept } = call.read_json().await?;
    let rights = if role.is_some() || databases.is_some() {
        let known = call.handle().accounts().await?;
        let before = known.by_name.get(&name).map(|account| account.rights.clone());
        let before = before.ok_or_else(|| ApiError::new(Code::NotFound, format!("there is no account {name}")))?;
        Some(Rights { role: role.unwrap_or(before.role), databases: databases.unwrap_or(before.databases) })
    } else if password.is_none() {
        return Err(bad_request("a change has a password, a role or databases"));
    } else {
        None
    };
    let words = rights.as_ref().map(Rights::to_string).unwrap_or_default();
    let password = match password {
        Some(password) => Some(call.shared.gate.passwords.hash(&call.caller.client(), password).await?),
        None => None,
    };
    let options = options(call, &["change", name.as_str(), &words, &kept.join(",")])?;
    let change = AccessChange::ChangeAccount { name, password, keep_tokens: kept, rights };
    Ok(changed(StatusCode::OK, call.handle().change_access(change, options).await?))
}

async fn delete_account(name: AccountName, call: &mut Call) -> Result<Response, ApiError> {
    let options = options(call, &["delete", name.as_str()])?;
    Ok(changed(StatusCode::OK, call.handle().change_access(AccessChange::DeleteAccount { name }, options).await?))
}

async fn list_tokens(call: &mut Call) -> Result<Response, ApiError> {
    let known = call.handle().accounts().await?;
    let mut shown: Vec<&Token> = known.tokens.values().filter(|token| may_manage(call, token)).collect();
    shown.sort_by_key(|token| (&token.new.account, token.created_ms, &token.new.id));
    Ok(json(StatusCode::OK, &TokenList { tokens: shown.into_iter().map(TokenInfo::from).collect() }))
}

fn may_manage(call: &Call, token: &Token) -> bool {
    call.caller.is_admin() || call.caller.account() == Some(&token.new.account)
}

async fn post_token(call: &mut Call) -> Result<Response, ApiError> {
    let TokenRequest { account, note, days, shapes, signing_key } = call.read_json().await?;
    if note.chars().count() > NOTE_MAX || note.chars().any(char::is_control) {
        return Err(bad_request(format!("a note is a line of at most {NOTE_MAX} characters")));
    }
    if days.is_some_and(|days| !(1..=DAYS_MAX).contains(&days)) {
        return Err(bad_request(format!("a token expires after 1 to {DAYS_MAX} days, or never")));
    }
    let Some(account) = account.or_else(|| call.caller.account().cloned()) else {
        return Err(bad_request("name the account that the token acts for"));
    };
    let author = call.caller.author();
    let expires_ms = author.proof.cap_expiry(days.map(|days| now_ms() + u64::from(days) * 86_400_000));
    let (mut new, mut token) = new_token(account, note, expires_ms)?;
    if signing_key && !shapes.is_empty() {
        return Err(bad_request("a signing key is for all shapes that its account may read"));
    } else if signing_key {
        token = shape_token::make_key(&mut new)?;
    } else if !shapes.is_empty() {
        shapes::prepare(call, &new.account, &shapes).await?;
        token = shape_token::sign(&shape_token::make_key(&mut new)?, &new, shapes);
    }
    let parent = author.proof.token_id().map(str::to_owned);
    let created = CreatedToken { id: new.id.clone(), token, expires: expires_ms.map(rfc3339), parent };
    let slot = create_token(call, new, author).await?;
    Ok(with_slot(json(StatusCode::CREATED, &created), slot))
}

/// A token and its secret.
fn new_token(account: AccountName, note: String, expires_ms: Option<u64>) -> Result<(NewToken, String), ApiError> {
    let mut bytes = [0; 38];
    getrandom::fill(&mut bytes).map_err(|error| ApiError::new(Code::Internal, error.to_string()))?;
    let (id, secret) = bytes.split_at(6);
    let id = data_encoding::HEXLOWER.encode(id);
    let token = format!("d3b_{}", URL_SAFE_NO_PAD.encode(secret));
    Ok((NewToken { id, account, secret: Digest::of(token.as_bytes()), note, expires_ms, is_session: false }, token))
}

/// Stores a token. The author of a login is not the caller: a user who logs in is not a caller with an account yet.
async fn create_token(call: &Call, new: NewToken, author: Author) -> Result<Slot, ApiError> {
    if call.idempotency_key()?.is_some() {
        return Err(bad_request("a request for a token takes no idempotency key")
            .with_hint("each request makes another secret; delete a token whose answer was lost"));
    }
    let options = WriteOptions { author: Ok(author), ..options(call, &["token", &new.id])? };
    Ok(call.handle().change_access(AccessChange::CreateToken(new), options).await?.0)
}

async fn delete_token(id: String, call: &mut Call) -> Result<Response, ApiError> {
    let known = call.handle().accounts().await?;
    let token = known.tokens.values().find(|token| token.new.id == id && may_manage(call, token));
    let token = token.ok_or_else(|| ApiError::new(Code::NotFound, format!("there is no token {id}")))?;
    Ok(changed(StatusCode::OK, remove(call, &known, token).await?))
}

async fn remove(call: &Call, known: &Accounts, token: &Token) -> Result<(Slot, u64), ApiError> {
    let NewToken { id, account, .. } = token.new.clone();
    let mut options = options(call, &["delete token", &id])?;
    // A user who logs out is not a caller with an account. The cookie proves whose session it is.
    if session_secret(&call.headers).is_some_and(|secret| Digest::of(secret.as_bytes()) == token.new.secret) {
        options.author = Ok(author(call, known, &account, token.new.proof()));
    }
    call.handle().change_access(AccessChange::DeleteToken { id, account }, options).await
}

/// The author of a change by a user who is not a caller with an account, but has proved to own one.
fn author(call: &Call, known: &Accounts, account: &AccountName, proof: Proof) -> Author {
    let identity = Identity::Account(account.clone());
    let address = call.caller.author().address;
    Author { identity, address, proof, checked_at: known.changed }
}

/// Tells which account the caller has, and what it may do.
async fn session(call: &mut Call) -> Result<Response, ApiError> {
    let account = call.caller.account().map(ToString::to_string);
    let access = call.caller.author().identity != Identity::Anyone;
    Ok(json(StatusCode::OK, &SessionInfo { access, account, rights: call.caller.rights().clone() }))
}

/// Logs a browser in.
async fn log_in(call: &mut Call) -> Result<Response, ApiError> {
    let Login { account, password } = call.read_json().await?;
    let known = call.handle().accounts().await?;
    if known.by_name.is_empty() {
        return Err(ApiError::new(Code::Precondition, "this cluster has no accounts: everybody may do everything"));
    }
    let proof = call.shared.gate.passwords.check(&known, &account, &password, call.caller.author().address).await?;
    let (new, secret) = new_token(account.clone(), String::new(), Some(now_ms() + SESSION_SECONDS * 1_000))?;
    create_token(call, NewToken { is_session: true, ..new }, author(call, &known, &account, proof)).await?;
    let rights = known.by_name.get(&account).map(|account| account.rights.clone());
    let rights = rights.ok_or_else(|| ApiError::new(Code::Internal, "the account has vanished"))?;
    let session = SessionInfo { access: true, account: Some(account.to_string()), rights };
    let mut response = json(StatusCode::OK, &session);
    set_cookie(&mut response, call, &secret, SESSION_SECONDS);
    Ok(response)
}

/// Logs a browser out.
async fn log_out(call: &mut Call) -> Result<Response, ApiError> {
    let known = call.handle().accounts().await?;
    if let Some(token) =
        session_secret(&call.headers).and_then(|secret| known.tokens.get(&Digest::of(secret.as_bytes())))
    {
        remove(call, &known, token).await?;
    }
    let mut response = StatusCode::NO_CONTENT.into_response();
    set_cookie(&mut response, call, "", 0);
    Ok(response)
}

fn set_cookie(response: &mut Response, call: &Call, secret: &str, seconds: u64) {
    // Over plain HTTP, a browser would not store a cookie that is `Secure`.
    let secure = if call.caller.sender().is_encrypted { "; Secure" } else { "" };
    // Without `Path`, the cookie is for `/v1`, also below the path of a proxy. Other programs behind that proxy do not get it.
    let cookie = format!("{COOKIE_NAME}={secret}; Max-Age={seconds}; HttpOnly; SameSite=Strict{secure}");
    set_header(response, "set-cookie", &cookie);
}

/// The options of a change. `request` has no password: the digest is stored, and would help to guess it.
fn options(call: &Call, request: &[&str]) -> Result<WriteOptions, ApiError> {
    let parts: Vec<&[u8]> = std::iter::once(&b"access"[..]).chain(request.iter().map(|part| part.as_bytes())).collect();
    let options = call.write_options(&DatabaseName::catalogue(), request_digest(&parts))?;
    // The rights are checked when the change is applied.
    Ok(WriteOptions { author: Ok(call.caller.author()), ..options })
}

fn changed(status: StatusCode, (slot, tokens_ended): (Slot, u64)) -> Response {
    with_slot(json(status, &AccessChanged { slot: slot.0, tokens_ended }), slot)
}
