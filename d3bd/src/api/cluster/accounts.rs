//! `/v1/accounts`, `/v1/tokens` and `/v1/session`: accounts, API tokens and browser sessions.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use d3b::access::{Accounts, NewToken, Proof, RightsChange, SIGNING_KEY_PREFIX, SINGLE_JWT_PREFIX, Token};
use d3b::api::access::{
    AccessChanged, AccountChanges, AccountInfo, AccountList, CreatedToken, KeyRotation, Login, NewAccount, SessionInfo,
    TokenInfo, TokenList, TokenRequest,
};
use d3b::time::{now_ms, rfc3339};
use d3b::{AccessChange, AccountName, ApiError, Author, Code, DatabaseName, Digest, Identity, Rights, Role, Slot};
use d3b_replica::WriteOptions;
use hyper::StatusCode;
use warp::reply::{Reply, Response};

use crate::api::context::{RequestContext, ResponseExt as _, json};
use crate::api::router::{Router, path};
use crate::auth::access::Permission::{Account, AccountOrTenant, Admin, Nothing};
use crate::auth::access::{COOKIE_NAME, check_signer, session_secret};
use crate::auth::{jwt, keys};
use crate::{Result, bad_request, shapes};

/// Lifetime of a browser session.
const SESSION_SECONDS: u64 = 12 * 3_600;
/// Number of random bytes in a token ID.
const ID_BYTES: usize = 6;
/// Maximum length of a token's note, in characters.
const NOTE_MAX: usize = 200;
/// Maximum lifetime of an expiring token, in days.
const DAYS_MAX: u32 = 3_650;

pub(crate) fn routes(api: &mut Router) {
    api.get(path!("session"), AccountOrTenant, session, "Get the caller's account and rights").returns::<SessionInfo>();
    api.post(path!("session"), Nothing, log_in, "Log in from a browser").takes::<Login>().returns::<SessionInfo>();
    api.delete(path!("session"), Nothing, log_out, "Log out").status(204);
    api.get(path!("accounts"), Account, list_accounts, "List accounts").returns::<AccountList>();
    api.post(path!("accounts"), Admin, create_account, "Create an account")
        .takes::<NewAccount>()
        .returns::<AccessChanged>()
        .status(201);
    api.patch(path!("accounts" / { account: AccountName }), Account, change_account, "Update an account")
        .takes::<AccountChanges>()
        .returns::<AccessChanged>();
    api.delete(path!("accounts" / { account: AccountName }), Admin, delete_account, "Delete an account")
        .returns::<AccessChanged>();
    api.get(path!("tokens"), Account, list_tokens, "List tokens").returns::<TokenList>();
    api.post(path!("tokens"), Account, post_token, "Create a token")
        .takes::<TokenRequest>()
        .returns::<CreatedToken>()
        .status(201);
    api.delete(path!("tokens" / { id: String }), Account, delete_token, "Revoke a token").returns::<AccessChanged>();
    api.post(
        path!("tokens" / { id: String } / "rotate"),
        Account,
        rotate_key,
        "Replace a signing key and revoke its tokens",
    )
    .takes::<KeyRotation>()
    .returns::<CreatedToken>()
    .status(201);
}

async fn list_accounts(ctx: &mut RequestContext) -> Result<Response> {
    let known = ctx.services().reads.accounts(ctx.deadline()).await?;
    let may_manage = may_manage(ctx, &known);
    let visible = known.by_name.iter().filter(|(name, _)| may_manage(name));
    let mut accounts: Vec<AccountInfo> = visible.map(|(name, account)| AccountInfo::new(name, account)).collect();
    accounts.sort_by(|one, other| one.account.cmp(&other.account));
    Ok(json(&AccountList { accounts }))
}

async fn create_account(ctx: &mut RequestContext) -> Result<Response> {
    let NewAccount { account: name, password, role, databases } = ctx.read_json().await?;
    let rights = Rights { role, databases };
    let password = ctx.shared.authenticator.passwords.hash(&ctx.caller.client(), password).await?;
    let options = options(ctx, &["create", name.as_str(), &rights.to_string()])?;
    let response = apply(ctx, AccessChange::CreateAccount { name, password, rights }, options).await?;
    Ok(response.with_status(StatusCode::CREATED))
}

async fn change_account(name: AccountName, ctx: &mut RequestContext) -> Result<Response> {
    let AccountChanges { password, role, databases, keep_tokens } = ctx.read_json().await?;
    keep_tokens.iter().try_for_each(|id| check_token_id(id))?;
    let rights = RightsChange { role, databases };
    if password.is_none() && rights.is_empty() {
        return Err(bad_request("nothing to update: specify password, role or databases"));
    }
    let password = match password {
        Some(password) => Some(ctx.shared.authenticator.passwords.hash(&ctx.caller.client(), password).await?),
        None => None,
    };
    let options = options(ctx, &["change", name.as_str(), &rights.to_string(), &keep_tokens.join(",")])?;
    apply(ctx, AccessChange::ChangeAccount { name, password, keep_tokens, rights }, options).await
}

async fn delete_account(name: AccountName, ctx: &mut RequestContext) -> Result<Response> {
    let options = options(ctx, &["delete", name.as_str()])?;
    apply(ctx, AccessChange::DeleteAccount { name }, options).await
}

async fn list_tokens(ctx: &mut RequestContext) -> Result<Response> {
    let known = ctx.services().reads.accounts(ctx.deadline()).await?;
    let may_manage = may_manage(ctx, &known);
    let mut visible: Vec<&Token> = known.tokens.values().filter(|token| may_manage(&token.new.account)).collect();
    visible.sort_by_key(|token| (&token.new.account, token.created_ms, &token.new.id));
    Ok(json(&TokenList { tokens: visible.into_iter().map(TokenInfo::from).collect() }))
}

/// Returns a predicate for the accounts that the caller may manage. `known` may be newer than the caller's own rights.
fn may_manage<'a>(ctx: &'a RequestContext, known: &Accounts) -> impl Fn(&AccountName) -> bool + use<'a> {
    let rights = known.rights_of(&ctx.caller.author(), now_ms());
    let is_admin = rights.is_some_and(|rights| rights.include_everywhere(Role::Admin));
    move |account| is_admin || ctx.caller.account() == Some(account)
}

async fn post_token(ctx: &mut RequestContext) -> Result<Response> {
    let TokenRequest { account, note, days, shapes, db, role, signing_key, public_key } = ctx.read_json().await?;
    if note.chars().count() > NOTE_MAX || note.chars().any(char::is_control) {
        return Err(bad_request(format!("note must be a single line of at most {NOTE_MAX} characters")));
    }
    if days.is_some_and(|days| !(1..=DAYS_MAX).contains(&days)) {
        return Err(bad_request(format!(
            "days must be between 1 and {DAYS_MAX}; omit it for a token that never expires"
        )));
    }
    let Some(account) = account.or_else(|| ctx.caller.account().cloned()) else {
        return Err(bad_request("account is required because the request is not authenticated as an account"));
    };
    if [signing_key, !shapes.is_empty(), db.is_some()].into_iter().filter(|is_set| *is_set).count() > 1 {
        return Err(bad_request("signing_key, shapes and db are mutually exclusive")
            .with_hint("a signing key covers everything that its account can access"));
    }
    if db.is_some() != role.is_some() {
        return Err(bad_request("db and role must be specified together"));
    }
    if public_key.is_some() && !signing_key {
        return Err(bad_request("public_key requires signing_key"));
    }
    // A tenant token must expire.
    let days = days.or(db.is_some().then_some(DAYS_MAX));
    let expires_ms = ctx.caller.author().proof.cap_expiry(days.map(|days| now_ms() + u64::from(days) * 86_400_000));
    let (mut new, mut token) = new_token(account, note, expires_ms);
    if signing_key {
        token = make_signing_key(&mut new, public_key.as_deref())?;
    } else if !shapes.is_empty() {
        shapes::prepare(ctx, &new.account, &shapes).await?;
        keys::make_key(&mut new, SINGLE_JWT_PREFIX);
        token = jwt::sign(&new, serde_json::json!({ "shapes": shapes }));
    } else if let Some((db, role)) = db.zip(role) {
        check_tenant_grant(ctx, &new.account, role, &db).await?;
        keys::make_key(&mut new, SINGLE_JWT_PREFIX);
        token = jwt::sign(&new, serde_json::json!({ "db": db, "role": role }));
    }
    issue(ctx, new, token).await
}

/// Fails if a tenant token would be rejected on its first use.
async fn check_tenant_grant(ctx: &RequestContext, account: &AccountName, role: Role, db: &DatabaseName) -> Result<()> {
    if db.is_catalogue() {
        return Err(bad_request(format!("a tenant token cannot grant access to the catalogue, {db}")));
    }
    if role < Role::Reader {
        return Err(bad_request(format!("a tenant token cannot have the {role} role"))
            .with_hint("create an account with that role, and a token for it"));
    }
    ctx.caller.check(role, db)?;
    let known = ctx.services().reads.accounts(ctx.deadline()).await?;
    // Only an admin may learn the rights of another account.
    let visible = known.by_name.get(account).filter(|_| ctx.caller.is_admin());
    visible.map_or(Ok(()), |found| check_signer(account, &found.rights, role, db))
}

/// Converts a new token into a signing key. Returns the secret, which is empty for a public key.
fn make_signing_key(new: &mut NewToken, public_key: Option<&str>) -> Result<String> {
    keys::make_key(new, SIGNING_KEY_PREFIX);
    new.public_key = public_key.map(keys::parse_public_key).transpose()?;
    Ok(if new.public_key.is_some() { String::new() } else { new.secret.to_string() })
}

/// Stores a token for the caller and responds with its secret, `token`.
async fn issue(ctx: &RequestContext, new: NewToken, token: String) -> Result<Response> {
    let author = ctx.caller.author();
    let parent = author.proof.token_id().map(str::to_owned);
    let created = CreatedToken { id: new.id.clone(), token, expires: new.expires_ms.map(rfc3339), parent };
    let slot = create_token(ctx, new, author).await?;
    Ok(json(&created).with_status(StatusCode::CREATED).with_slot(slot))
}

/// Creates a signing key with the same account, note and lifetime as `id`, and then deletes `id`.
async fn rotate_key(id: String, ctx: &mut RequestContext) -> Result<Response> {
    let KeyRotation { public_key } = ctx.read_json().await?;
    check_token_id(&id)?;
    let known = ctx.services().reads.accounts(ctx.deadline()).await?;
    let may_manage = may_manage(ctx, &known);
    let old = known.tokens.by_id(&id).filter(|key| key.new.algorithm().is_some() && may_manage(&key.new.account));
    let old = old.ok_or_else(|| {
        ApiError::new(Code::NotFound, format!("signing key {id} does not exist"))
            .with_hint("in d3bctl token list, signing keys are the rows with an algorithm")
    })?;
    if old.new.public_key.is_some() && public_key.is_none() {
        return Err(bad_request(format!("public_key is required because {id} is a public key")));
    }
    let expires_ms = old.new.expires_ms.map(|expires_ms| now_ms() + expires_ms.saturating_sub(old.created_ms));
    let expires_ms = ctx.caller.author().proof.cap_expiry(expires_ms);
    let (mut new, _) = new_token(old.new.account.clone(), old.new.note.clone(), expires_ms);
    let secret = make_signing_key(&mut new, public_key.as_deref())?;
    let new_id = new.id.clone();
    let response = issue(ctx, new, secret).await?;
    revoke(ctx, id.clone(), ctx.caller.author()).await.map_err(|error| {
        error.with_hint(format!("key {id} may still be valid; delete the unused key {new_id} and try again"))
    })?;
    Ok(response)
}

/// Generates a token. Returns the record to store and the secret.
fn new_token(account: AccountName, note: String, expires_ms: Option<u64>) -> (NewToken, String) {
    let bytes: [u8; ID_BYTES + 32] = d3b::random_bytes();
    let (id, secret) = bytes.split_at(ID_BYTES);
    let id = data_encoding::HEXLOWER.encode(id);
    let token = format!("d3b_{}", URL_SAFE_NO_PAD.encode(secret));
    let secret = Digest::of(token.as_bytes());
    (NewToken { id, account, secret, note, expires_ms, is_session: false, public_key: None }, token)
}

/// Stores a token. `author` is passed explicitly because a login request has no authenticated caller yet.
async fn create_token(ctx: &RequestContext, new: NewToken, author: Author) -> Result<Slot> {
    if ctx.idempotency_key()?.is_some() {
        return Err(bad_request("token creation does not support idempotency keys")
            .with_hint("each request generates a new secret; if a response was lost, delete that token"));
    }
    let options = WriteOptions { author: Ok(author), ..options(ctx, &["token", &new.id])? };
    Ok(ctx.services().writes.change_access(AccessChange::CreateToken(new), options).await?.0)
}

async fn delete_token(id: String, ctx: &mut RequestContext) -> Result<Response> {
    check_token_id(&id)?;
    revoke(ctx, id, ctx.caller.author()).await
}

/// Keeps a secret that was passed by mistake out of the log and of error messages.
fn check_token_id(id: &str) -> Result<()> {
    let digits = id.strip_prefix(SIGNING_KEY_PREFIX).or_else(|| id.strip_prefix(SINGLE_JWT_PREFIX)).unwrap_or(id);
    if data_encoding::HEXLOWER.decode(digits.as_bytes()).is_ok_and(|bytes| bytes.len() == ID_BYTES) {
        return Ok(());
    }
    Err(bad_request("malformed token ID").with_hint("pass the token's ID, not its secret; d3bctl token list shows it"))
}

/// Deletes a token. Like [`create_token`], it takes the `author` because a logout request has no authenticated caller.
async fn revoke(ctx: &RequestContext, id: String, author: Author) -> Result<Response> {
    let options = WriteOptions { author: Ok(author), ..options(ctx, &["delete token", &id])? };
    apply(ctx, AccessChange::DeleteToken { id }, options).await
}

/// Builds the author for a login or logout, where the handler itself has verified the credentials.
fn author(ctx: &RequestContext, known: &Accounts, account: &AccountName, proof: Proof) -> Author {
    let identity = Identity::Account(account.clone());
    Author { identity, proof, checked_at: known.changed, ..Author::anyone(ctx.caller.author().address) }
}

async fn session(ctx: &mut RequestContext) -> Result<Response> {
    let identity = ctx.caller.author().identity;
    let account = identity.name().filter(|_| identity != Identity::Operator);
    let auth_enabled = identity != Identity::Anyone;
    Ok(json(&SessionInfo { auth_enabled, cluster: cluster_id(ctx), account, rights: ctx.caller.rights().clone() }))
}

fn cluster_id(ctx: &RequestContext) -> String {
    ctx.services().driver.cluster_id().map(|id| id.to_string()).unwrap_or_default()
}

async fn log_in(ctx: &mut RequestContext) -> Result<Response> {
    let Login { account, password } = ctx.read_json().await?;
    let known = ctx.shared.authenticator.latest_accounts().await?;
    if known.by_name.is_empty() {
        return Err(ApiError::new(
            Code::Precondition,
            "cannot log in: this cluster has no accounts, so authentication is disabled",
        ));
    }
    let proof =
        ctx.shared.authenticator.passwords.check(&known, &account, &password, ctx.caller.author().address).await?;
    let (new, secret) = new_token(account.clone(), String::new(), Some(now_ms() + SESSION_SECONDS * 1_000));
    create_token(ctx, NewToken { is_session: true, ..new }, author(ctx, &known, &account, proof)).await?;
    let rights = known.by_name.get(&account).map(|account| account.rights.clone());
    let rights = rights.ok_or_else(|| ApiError::new(Code::Internal, "account disappeared during login"))?;
    let session =
        SessionInfo { auth_enabled: true, cluster: cluster_id(ctx), account: Some(account.to_string()), rights };
    Ok(json(&session).with_header("set-cookie", cookie(ctx, &secret, SESSION_SECONDS)))
}

async fn log_out(ctx: &mut RequestContext) -> Result<Response> {
    if let Some(secret) = session_secret(&ctx.headers) {
        let known = ctx.shared.authenticator.latest_accounts().await?;
        if let Some(token) = known.tokens.get(&Digest::of(secret.as_bytes())) {
            revoke(ctx, token.new.id.clone(), author(ctx, &known, &token.new.account, token.new.proof())).await?;
        }
    }
    Ok(StatusCode::NO_CONTENT.into_response().with_header("set-cookie", cookie(ctx, "", 0)))
}

fn cookie(ctx: &RequestContext, secret: &str, seconds: u64) -> String {
    // Browsers do not store `Secure` cookies received over plain HTTP.
    let secure = if ctx.caller.sender().is_encrypted { "; Secure" } else { "" };
    // Omitting `Path` scopes the cookie to `/v1`, even under a proxy's path prefix, so other applications behind that
    // proxy never receive it.
    format!("{COOKIE_NAME}={secret}; Max-Age={seconds}; HttpOnly; SameSite=Strict{secure}")
}

/// Returns the write options for an access change. `request` must not include the password: its digest is stored and
/// would enable offline guessing.
pub(crate) fn options(ctx: &RequestContext, request: &[&str]) -> Result<WriteOptions> {
    let parts: Vec<&[u8]> = std::iter::once(&b"access"[..]).chain(request.iter().map(|part| part.as_bytes())).collect();
    let options = ctx.write_options(&DatabaseName::catalogue(), &parts)?;
    // Authorization is checked when the change is applied.
    Ok(WriteOptions { author: Ok(ctx.caller.author()), ..options })
}

/// Applies `change` and reports its slot and the number of tokens that it revoked.
pub(crate) async fn apply(ctx: &RequestContext, change: AccessChange, options: WriteOptions) -> Result<Response> {
    let (slot, tokens_revoked) = ctx.services().writes.change_access(change, options).await?;
    Ok(json(&AccessChanged { slot: slot.0, tokens_revoked }).with_slot(slot))
}
