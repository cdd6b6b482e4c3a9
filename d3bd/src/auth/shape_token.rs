//! Shape tokens: HS256 [JSON Web Tokens](https://www.rfc-editor.org/rfc/rfc7519) whose `shapes` claim lists what they
//! grant.
//!
//! A signing key is stored like an ordinary token: it belongs to an account, is listed, expires and can be deleted. The
//! `kid` header identifies it. An application with a key signs a token for each of its users, and the cluster stores
//! nothing per user.
//!
//! A token must not read changes that predate it, but the cluster cannot tell when an application signed it. A shape
//! handle therefore carries a [`HistoryBound`], which the server issues with the initial snapshot. Earlier offsets are
//! rejected.

use std::sync::LazyLock;

use d3b::access::{Accounts, NewToken, Proof, Token};
use d3b::shape::ShapeGrant;
use d3b::{ApiError, Code, Digest, Slot};
use hmac::{Hmac, KeyInit as _, Mac as _};
use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation, signature};
use serde::{Deserialize, Serialize};

use crate::Result;

/// Prefix of signing key IDs. The stored digests of other tokens are never accepted as keys.
const KEY_PREFIX: &str = "key-";

/// Accepts only HS256. [`verify`] checks `exp` and `nbf` itself, together with the expiry of the key.
static VALIDATION: LazyLock<Validation> = LazyLock::new(|| {
    let mut validation = Validation::new(Algorithm::HS256);
    validation.required_spec_claims.clear();
    validation.validate_exp = false;
    validation.validate_aud = false;
    validation
});

#[derive(Serialize, Deserialize)]
struct Claims {
    shapes: Vec<ShapeGrant>,
    /// Expiry, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    exp: Option<u64>,
    /// Start of validity, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    nbf: Option<u64>,
    /// Time of issue, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    iat: Option<f64>,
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
    /// The slot that created the token, or `None` if an application signed it.
    pub created: Option<Slot>,
    /// The `iat` claim, in Unix milliseconds.
    issued_ms: Option<u64>,
}

/// The earliest offset from which a shape token may read changes, with a MAC that only a holder of the key can compute.
#[derive(Debug, Clone)]
pub(crate) struct HistoryBound {
    pub slot: Slot,
    pub mac: u128,
}

impl ShapeAccess {
    /// The time from which the token may read changes, if they also follow [`Self::created`]. `None` if the token's age
    /// is unknown.
    pub(crate) fn history_from_ms(&self) -> Option<u64> {
        self.created.map_or(self.issued_ms, |_| Some(0))
    }

    /// Returns the bound for a client whose snapshot starts at slot `copy`. `scope` identifies the cluster, shape and
    /// grant.
    pub(crate) fn bound(&self, scope: &str, copy: Slot) -> HistoryBound {
        // Clients that share a token get equal handles, so that caches can collapse their requests.
        let slot = self.created.map_or(copy, |created| created.min(copy));
        let mac = self.history_mac(scope, slot).finalize().into_bytes();
        HistoryBound { slot, mac: u128::from_be_bytes(mac[..16].try_into().expect("SHA-256 has 32 bytes")) }
    }

    /// Whether a bound presented by a client is authentic and permits `offset`.
    pub(crate) fn allows(&self, scope: &str, bound: &HistoryBound, offset: Slot) -> bool {
        bound.slot <= offset
            && self.history_mac(scope, bound.slot).verify_truncated_left(&bound.mac.to_be_bytes()).is_ok()
    }

    fn history_mac(&self, scope: &str, slot: Slot) -> Hmac<sha2::Sha256> {
        // A JWT's signing input has no spaces, so this is never a valid token signature.
        Hs256::new(self.key.to_string().as_bytes()).0.chain_update(format!("history {slot} {scope}"))
    }
}

/// Whether `token` looks like a JWT. Ordinary tokens contain no dots.
pub(crate) fn is_shape_token(token: &str) -> bool {
    token.contains('.')
}

/// Converts a new token into a signing key and returns the key. The stored value is random rather than the digest of a
/// secret, so the key cannot be used as a bearer token.
pub(crate) fn make_key(new: &mut NewToken) -> Result<String> {
    new.id.insert_str(0, KEY_PREFIX);
    getrandom::fill(&mut new.secret.0).map_err(|error| ApiError::new(Code::Internal, error.to_string()))?;
    Ok(new.secret.to_string())
}

pub(crate) fn sign(key: &str, stored: &NewToken, shapes: Vec<ShapeGrant>) -> String {
    let claims = Claims {
        shapes,
        exp: stored.expires_ms.map(|expires_ms| expires_ms / 1_000),
        nbf: None,
        iat: None,
        own_key: true,
    };
    let mut header = Header::new(Algorithm::HS256);
    header.kid = Some(stored.id.clone());
    Hs256::install();
    let token = EncodingKey::from_secret(key.as_bytes()).and_then(|key| jsonwebtoken::encode(&header, &claims, &key));
    token.expect("the key is not empty and the claims are serializable")
}

/// Verifies a token, and returns its signing key, its proof of authentication and its grants.
pub(crate) fn verify<'a>(
    token: &str,
    accounts: &'a Accounts,
    now_ms: u64,
) -> Result<(&'a NewToken, Proof, ShapeAccess)> {
    let unauthorized = |cause: &str| ApiError::new(Code::Unauthorized, format!("invalid shape token: {cause}"));
    // An unknown key and a bad signature must be indistinguishable.
    let bad_signature = || unauthorized("the signature is wrong or the signing key was deleted");
    let rejected = |error: jsonwebtoken::errors::Error| match error.kind() {
        ErrorKind::Json(_) | ErrorKind::InvalidToken => unauthorized(&error.to_string()),
        _ => bad_signature(),
    };
    let kid = jsonwebtoken::decode_header(token).map_err(rejected)?.kid;
    let kid = kid.ok_or_else(|| unauthorized("the header has no \"kid\""))?;
    let key = accounts.tokens.values().find(|key| key.new.id == kid && kid.starts_with(KEY_PREFIX));
    let Token { new: key, slot, .. } = key.ok_or_else(bad_signature)?;
    let Claims { shapes, exp, nbf, iat, own_key } = decode(token, &key.secret.to_string()).map_err(rejected)?;
    let expires_ms = exp.map(|seconds| seconds.saturating_mul(1_000)).into_iter().chain(key.expires_ms).min();
    let proof = Proof::Token { id: kid, expires_ms };
    if proof.has_expired(now_ms) || nbf.is_some_and(|seconds| now_ms / 1_000 < seconds) {
        return Err(unauthorized("it has expired or is not valid yet"));
    }
    // Libraries round `iat` down to whole seconds, so the token may be up to a second newer.
    let latest = |seconds: f64| if seconds.fract() == 0.0 { seconds + 1.0 } else { seconds };
    let issued_ms = iat.map(|seconds| (latest(seconds).max(nbf.unwrap_or(0) as f64) * 1e3) as u64);
    Ok((key, proof, ShapeAccess { grants: shapes, key: key.secret, created: own_key.then_some(*slot), issued_ms }))
}

fn decode(token: &str, key: &str) -> jsonwebtoken::errors::Result<Claims> {
    Hs256::install();
    Ok(jsonwebtoken::decode(token, &DecodingKey::from_secret(key.as_bytes())?, &VALIDATION)?.claims)
}

/// An HMAC-only backend for `jsonwebtoken`. Its built-in backends would add aws-lc or the RSA and elliptic curve crates.
struct Hs256(Hmac<sha2::Sha256>);

impl Hs256 {
    fn new(key: &[u8]) -> Hs256 {
        Hs256(Hmac::new_from_slice(key).expect("HMAC accepts keys of any length"))
    }

    fn install() {
        static PROVIDER: CryptoProvider = CryptoProvider {
            signer_factory: |_, key| Ok(Box::new(Hs256::new(key.as_bytes()))),
            verifier_factory: |_, key| Ok(Box::new(Hs256::new(key.try_get_as_bytes()?))),
            key_utils: KeyUtils::new_unimplemented(),
        };
        // Fails only if it is already installed.
        let _ = PROVIDER.install_default();
    }
}

impl signature::Signer<Vec<u8>> for Hs256 {
    fn try_sign(&self, message: &[u8]) -> Result<Vec<u8>, signature::Error> {
        Ok(self.0.clone().chain_update(message).finalize().into_bytes().to_vec())
    }
}

impl signature::Verifier<Vec<u8>> for Hs256 {
    fn verify(&self, message: &[u8], tag: &Vec<u8>) -> Result<(), signature::Error> {
        self.0.clone().chain_update(message).verify_slice(tag).map_err(|_| signature::Error::new())
    }
}

impl JwtSigner for Hs256 {
    fn algorithm(&self) -> Algorithm {
        Algorithm::HS256
    }
}

impl JwtVerifier for Hs256 {
    fn algorithm(&self) -> Algorithm {
        Algorithm::HS256
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use serde_json::{Value, json};

    use super::*;

    const SECRET: Digest = Digest([7; 32]);

    fn stored_key(id: &str, expires_ms: Option<u64>) -> NewToken {
        let account = "root".parse().unwrap();
        NewToken { id: id.to_owned(), account, secret: SECRET, note: String::new(), expires_ms, is_session: false }
    }

    fn accounts_with(new: NewToken) -> Accounts {
        let token = Token { new, created_ms: 0, slot: Slot(5), parent: None };
        Accounts { tokens: [(SECRET, token)].into(), ..Accounts::default() }
    }

    /// Signs a token without `jsonwebtoken`, as an application would.
    fn app_token(alg: &str, kid: &str, key: &str, claims: &Value) -> String {
        let parts = [&json!({ "alg": alg, "kid": kid }), claims];
        let input = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let tag = Hs256::new(key.as_bytes()).0.chain_update(&input).finalize().into_bytes();
        format!("{input}.{}", URL_SAFE_NO_PAD.encode(tag))
    }

    #[test]
    fn verifies_own_token_until_key_expires() {
        let key = stored_key("key-a", Some(9_000));
        let token = sign(&SECRET.to_string(), &key, Vec::new());
        let accounts = accounts_with(key);
        assert_eq!(verify(&token, &accounts, 8_999).unwrap().2.created, Some(Slot(5)));
        assert!(verify(&token, &accounts, 9_000).is_err());
    }

    #[test]
    fn enforces_exp_and_nbf_without_leeway() {
        let accounts = accounts_with(stored_key("key-a", None));
        let signed = |claims| app_token("HS256", "key-a", &SECRET.to_string(), &claims);
        let token = signed(json!({ "shapes": [], "nbf": 2, "exp": 4, "aud": "app", "sub": 7 }));
        assert_eq!(
            [1_999, 2_000, 3_999, 4_000].map(|now| verify(&token, &accounts, now).is_ok()),
            [false, true, true, false]
        );
        assert!(verify(&signed(json!({ "shapes": [] })), &accounts, 0).is_ok());
        assert!(verify(&signed(json!({ "shapes": [], "exp": "4" })), &accounts, 0).is_err());
    }

    #[test]
    fn rejects_wrong_algorithm_key_or_key_id() {
        let secret = SECRET.to_string();
        let is_valid = |stored: &str, alg, kid, key: &str| {
            let token = app_token(alg, kid, key, &json!({ "shapes": [] }));
            verify(&token, &accounts_with(stored_key(stored, None)), 0).is_ok()
        };
        assert!(is_valid("key-a", "HS256", "key-a", &secret));
        for alg in ["none", "HS512", "RS256"] {
            assert!(!is_valid("key-a", alg, "key-a", &secret), "{alg}");
        }
        assert!(!is_valid("key-a", "HS256", "key-a", "another key"));
        assert!(!is_valid("key-a", "HS256", "key-b", &secret));
        assert!(!is_valid("a", "HS256", "a", &secret), "an ordinary token is not a signing key");
    }
}
