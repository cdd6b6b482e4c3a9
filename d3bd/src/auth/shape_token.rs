//! Tokens for shapes: JSON Web Tokens (RFC 7519) with HS256, whose claim `shapes` says what they grant.
//!
//! The key is stored like a token, so it belongs to an account, is listed, expires and can be deleted. `kid` names it. An
//! application that has a key signs a token for each of its users, and the cluster stores nothing for them.
//!
//! A token must not read changes from before it existed, but the cluster cannot know when an application signed it. So a shape
//! handle carries a [`HistoryBound`]: the server issues it with the first copy, and rejects any earlier offset.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use d3b::access::{Accounts, NewToken, Proof, Token};
use d3b::shape::ShapeGrant;
use d3b::{ApiError, Code, Digest, Slot};
use hmac::{Hmac, KeyInit as _, Mac as _};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

/// The id of a key begins with this. The stored digest of any other token signs nothing.
const KEY_PREFIX: &str = "key-";

#[derive(Deserialize)]
struct JwtHeader {
    alg: String,
    kid: String,
}

#[derive(Serialize, Deserialize)]
struct Claims {
    shapes: Vec<ShapeGrant>,
    /// When the token expires, in seconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    exp: Option<u64>,
    /// When it begins to be valid.
    #[serde(skip_serializing_if = "Option::is_none")]
    nbf: Option<u64>,
    /// Whether the key was created together with this token.
    #[serde(default)]
    own_key: bool,
}

/// What a verified shape token may read.
#[derive(Clone, derive_more::Debug)]
pub(crate) struct ShapeAccess {
    pub grants: Vec<ShapeGrant>,
    #[debug(skip)]
    key: Digest,
    /// The slot that created the token; `None` if an application has signed it.
    created: Option<Slot>,
}

/// The earliest offset from which a shape token may read changes, with a MAC that only a holder of the key can compute.
#[derive(Debug, Clone)]
pub(crate) struct HistoryBound {
    pub slot: Slot,
    pub mac: u128,
}

impl ShapeAccess {
    /// The bound for a client whose copy starts at a slot. `scope` identifies the cluster, the shape and the grant.
    pub(crate) fn bound(&self, scope: &str, copy: Slot) -> HistoryBound {
        // Clients that share a token get equal handles, so that caches can collapse their requests.
        let slot = self.created.map_or(copy, |created| created.min(copy));
        let mac = self.history_mac(scope, slot).finalize().into_bytes();
        HistoryBound { slot, mac: u128::from_be_bytes(mac[..16].try_into().expect("SHA-256 has 32 bytes")) }
    }

    /// Whether a bound that a client presents is authentic, and allows an offset.
    pub(crate) fn allows(&self, scope: &str, bound: &HistoryBound, offset: Slot) -> bool {
        bound.slot <= offset
            && self.history_mac(scope, bound.slot).verify_truncated_left(&bound.mac.to_be_bytes()).is_ok()
    }

    fn history_mac(&self, scope: &str, slot: Slot) -> Hmac<sha2::Sha256> {
        // A JWT's signing input has no spaces, so this is never a valid token signature.
        mac(&self.key.to_string(), &format!("history {slot} {scope}"))
    }
}

/// Other tokens have no dots.
pub(crate) fn is_one(token: &str) -> bool {
    token.contains('.')
}

/// Turns a new token into a signing key, and returns the key. It is no digest of anything, so it opens no other route.
pub(crate) fn make_key(new: &mut NewToken) -> Result<String, ApiError> {
    new.id.insert_str(0, KEY_PREFIX);
    getrandom::fill(&mut new.secret.0).map_err(|error| ApiError::new(Code::Internal, error.to_string()))?;
    Ok(new.secret.to_string())
}

pub(crate) fn sign(key: &str, stored: &NewToken, shapes: Vec<ShapeGrant>) -> String {
    let claims =
        Claims { shapes, exp: stored.expires_ms.map(|expires_ms| expires_ms / 1_000), nbf: None, own_key: true };
    let parts = [json!({ "alg": "HS256", "typ": "JWT", "kid": stored.id }), json!(claims)];
    let signed = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(mac(key, &signed).finalize().into_bytes()))
}

/// Returns the key that has signed a token, what the token proves, and what it grants.
pub(crate) fn verify<'a>(
    token: &str,
    accounts: &'a Accounts,
    now_ms: u64,
) -> Result<(&'a NewToken, Proof, ShapeAccess), ApiError> {
    let refusal = |cause: &str| ApiError::new(Code::Unauthorized, format!("the token {cause}"));
    let malformed = |cause: String| refusal(&format!("is no token for shapes: {cause}"));
    let (signed, signature) = token.rsplit_once('.').unwrap_or_default();
    let (header, claims) = signed.split_once('.').unwrap_or_default();
    let JwtHeader { alg, kid } = decode(header).map_err(malformed)?;
    let key = accounts.tokens.values().find(|key| key.new.id == kid && kid.starts_with(KEY_PREFIX));
    let signature = URL_SAFE_NO_PAD.decode(signature).unwrap_or_default();
    let has_signed = |key: &&Token| mac(&key.new.secret.to_string(), signed).verify_slice(&signature).is_ok();
    let Some(Token { new: key, slot, .. }) = key.filter(|_| alg == "HS256").filter(has_signed) else {
        return Err(refusal("has a wrong signature, or its key was deleted"));
    };
    let Claims { shapes, exp, nbf, own_key } = decode(claims).map_err(malformed)?;
    let expires_ms = exp.map(|seconds| seconds.saturating_mul(1_000)).into_iter().chain(key.expires_ms).min();
    let proof = Proof::Token { id: kid, expires_ms };
    if proof.has_expired(now_ms) || nbf.is_some_and(|seconds| now_ms / 1_000 < seconds) {
        return Err(refusal("has expired, or is not valid yet"));
    }
    Ok((key, proof, ShapeAccess { grants: shapes, key: key.secret, created: own_key.then_some(*slot) }))
}

fn decode<T: DeserializeOwned>(part: &str) -> Result<T, String> {
    let json = URL_SAFE_NO_PAD.decode(part).map_err(|error| error.to_string())?;
    serde_json::from_slice(&json).map_err(|error| error.to_string())
}

fn mac(key: &str, signed: &str) -> Hmac<sha2::Sha256> {
    Hmac::new_from_slice(key.as_bytes()).expect("HMAC takes keys of any length").chain_update(signed)
}
