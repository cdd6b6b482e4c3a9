//! Signed tokens: [JSON Web Tokens](https://www.rfc-editor.org/rfc/rfc7519) whose `kid` header names a
//! [signing key](super::keys).
//!
//! An application with a key signs a token for each of its users, and the cluster stores nothing per user. A token with a
//! `shapes` claim is a [shape token](super::shape_token). Any other is a tenant token, which grants `role` on `db`.

use d3b::access::{Accounts, NewToken, Proof, SINGLE_JWT_PREFIX, Tenant, Token, TokenOrigin};
use d3b::shape::ShapeGrant;
use d3b::time::rfc3339;
use d3b::{ApiError, Code, DatabaseName, Role};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, EncodingKey, Header, Validation};
use serde::Deserialize;
use serde_json::Value;

use super::keys;
use super::shape_token::ShapeAccess;
use crate::Result;

/// A time claim at or above this is in milliseconds. Read as seconds, it would be 30,000 years away.
const SECONDS_MAX: f64 = 1e12;

const CLAIMS_HINT: &str = r#"a tenant token needs claims such as {"db":"shop","role":"writer","exp":UNIX_SECONDS}"#;

/// Types are checked later, so that an error can name the claim.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Claims {
    shapes: Option<Vec<ShapeGrant>>,
    db: Value,
    role: Value,
    exp: Value,
    nbf: Value,
    iat: Value,
    generation: Value,
}

/// What a verified token grants.
pub(crate) enum Grant {
    Shapes(ShapeAccess),
    Tenant(Tenant),
}

/// Whether `token` looks like a JWT. Ordinary tokens contain no dots.
pub(crate) fn is_jwt(token: &str) -> bool {
    token.contains('.')
}

/// Signs an object of claims. The token expires with the key.
pub(crate) fn sign(key: &NewToken, mut claims: Value) -> String {
    if let Some(expires_ms) = key.expires_ms {
        claims["exp"] = (expires_ms / 1_000).into();
    }
    let mut header = Header::new(Algorithm::HS256);
    header.kid = Some(key.id.clone());
    keys::install_backend();
    let secret = EncodingKey::from_secret(key.secret.to_string().as_bytes());
    let token = secret.and_then(|secret| jsonwebtoken::encode(&header, &claims, &secret));
    token.expect("the key is not empty and the claims are serializable")
}

/// Verifies a token, and returns its signing key, its proof of authentication and its grant.
pub(crate) fn verify<'a>(token: &str, accounts: &'a Accounts, now_ms: u64) -> Result<(&'a NewToken, Proof, Grant)> {
    let Token { new: key, slot, created_ms, .. } = find_key(token, accounts)?;
    let claims = decode(token, key)?;
    let exp = seconds("exp", &claims.exp)?;
    let nbf = seconds("nbf", &claims.nbf)?.unwrap_or_default();
    let iat = seconds("iat", &claims.iat)?;
    let expires_ms = exp.map(milliseconds).into_iter().chain(key.expires_ms).min();
    let clock = || format!("this replica's time is {}", rfc3339(now_ms));
    if let Some(expires_ms) = expires_ms.filter(|expires_ms| *expires_ms <= now_ms) {
        let subject = if key.expires_ms == Some(expires_ms) { "its signing key" } else { "it" };
        let cause = format!("{subject} expired at {}", rfc3339(expires_ms));
        return Err(invalid(&cause, &format!("get a new token; {}", clock())));
    }
    if now_ms < milliseconds(nbf) {
        return Err(invalid(&format!("it is not valid before {}", rfc3339(milliseconds(nbf))), &clock()));
    }
    let generation = if claims.generation.is_null() { Some(0) } else { claims.generation.as_u64() };
    let generation =
        generation.ok_or_else(|| bad_claim("generation", &claims.generation, "the database's token_generation"))?;
    let origin = TokenOrigin { key_created_ms: *created_ms, generation };
    let proof = Proof::Token { id: key.id.clone(), expires_ms };
    if let Some(grants) = claims.shapes {
        // Libraries round `iat` down to whole seconds, so the token may be up to a second newer.
        let latest = |seconds: f64| if seconds.fract() == 0.0 { seconds + 1.0 } else { seconds };
        let issued_ms = iat.map(|seconds| milliseconds(latest(seconds).max(nbf)));
        let created = key.id.starts_with(SINGLE_JWT_PREFIX).then_some(*slot);
        return Ok((key, proof, Grant::Shapes(ShapeAccess { grants, key: key.secret, created, issued_ms, origin })));
    }
    let db = claims.db.as_str().and_then(|name| DatabaseName::new(name).ok()).filter(|db| !db.is_catalogue());
    let db = db.ok_or_else(|| bad_claim("db", &claims.db, "a database name"))?;
    let role = claims.role.as_str().and_then(|role| role.parse().ok()).filter(|role| *role >= Role::Reader);
    let role = role.ok_or_else(|| bad_claim("role", &claims.role, "reader, writer or admin"))?;
    if exp.is_none() {
        return Err(bad_claim("exp", &claims.exp, "a number"));
    }
    Ok((key, proof, Grant::Tenant(Tenant { account: key.account.clone(), db, role, origin })))
}

fn find_key<'a>(token: &str, accounts: &'a Accounts) -> Result<&'a Token> {
    let kid = jsonwebtoken::decode_header(token).map_err(|error| malformed(&error))?.kid;
    let kid = kid.ok_or_else(|| invalid("the header has no \"kid\"", "set it to the ID of the signing key"))?;
    accounts.tokens.by_id(&kid).filter(|key| key.new.is_key()).ok_or_else(|| {
        let cause = format!("unknown signing key {:?}", d3b::truncate_bytes(&kid, 64));
        invalid(&cause, "it may have been rotated or deleted; d3bctl token list shows the current keys")
    })
}

/// Checks the signature, with the algorithm that the key dictates.
fn decode(token: &str, key: &NewToken) -> Result<Claims> {
    let (algorithm, decoding_key) = keys::decoding_key(key).map_err(|error| malformed(&error))?;
    // `verify` checks the times, together with the expiry of the key.
    let mut validation = Validation::new(algorithm);
    validation.required_spec_claims.clear();
    validation.validate_exp = false;
    validation.validate_aud = false;
    keys::install_backend();
    let decoded = jsonwebtoken::decode(token, &decoding_key, &validation).map_err(|error| match error.kind() {
        ErrorKind::InvalidAlgorithm => invalid(
            &format!("signing key {} only accepts the algorithm {algorithm:?}", key.id),
            "the key determines the algorithm",
        ),
        ErrorKind::InvalidSignature => invalid(
            &format!("the signature does not match signing key {}", key.id),
            "use an HS256 secret as text, without decoding it",
        ),
        _ => malformed(&error),
    });
    Ok(decoded?.claims)
}

/// Reads a time claim, in seconds since the Unix epoch.
fn seconds(name: &str, claim: &Value) -> Result<Option<f64>> {
    match claim.as_f64() {
        Some(seconds) if seconds < SECONDS_MAX => Ok(Some(seconds)),
        None if claim.is_null() => Ok(None),
        _ => Err(bad_claim(name, claim, "a number of seconds since the Unix epoch")),
    }
}

fn milliseconds(seconds: f64) -> u64 {
    (seconds * 1e3) as u64
}

fn bad_claim(name: &str, claim: &Value, expected: &str) -> ApiError {
    if claim.is_null() {
        return invalid(&format!("the {name:?} claim is missing"), CLAIMS_HINT);
    }
    let claim = claim.to_string();
    invalid(&format!("the {name:?} claim must be {expected}, not {}", d3b::truncate_bytes(&claim, 64)), CLAIMS_HINT)
}

fn malformed(error: &jsonwebtoken::errors::Error) -> ApiError {
    let cause = format!("malformed JWT: {}", d3b::truncate_bytes(&error.to_string(), 200));
    invalid(&cause, "a JWT has three base64url parts, and must be signed with HS256, EdDSA, ES256 or RS256")
}

fn invalid(cause: &str, hint: &str) -> ApiError {
    ApiError::new(Code::Unauthorized, format!("invalid token: {cause}")).with_hint(hint)
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use d3b::{Digest, Slot};
    use hmac::Mac as _;
    use serde_json::json;

    use super::*;

    const SECRET: Digest = Digest([7; 32]);

    fn stored_key(id: &str, expires_ms: Option<u64>) -> NewToken {
        let account = "root".parse().unwrap();
        NewToken {
            id: id.to_owned(),
            account,
            secret: SECRET,
            note: String::new(),
            expires_ms,
            is_session: false,
            public_key: None,
        }
    }

    fn accounts_with(new: NewToken) -> Accounts {
        let token = Token { new, created_ms: 0, slot: Slot(5), parent: None };
        Accounts { tokens: [token].into_iter().collect(), ..Accounts::default() }
    }

    /// Signs a token without `jsonwebtoken`, as an application would.
    fn app_token(alg: &str, kid: &str, key: &str, claims: &Value) -> String {
        let parts = [&json!({ "alg": alg, "kid": kid }), claims];
        let input = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let tag = keys::hmac(key.as_bytes()).chain_update(&input).finalize().into_bytes();
        format!("{input}.{}", URL_SAFE_NO_PAD.encode(tag))
    }

    #[test]
    fn verifies_own_token_until_key_expires() {
        let key = stored_key("jwt-a", Some(9_000));
        let token = sign(&key, json!({ "shapes": [] }));
        let accounts = accounts_with(key);
        let (_, _, grant) = verify(&token, &accounts, 8_999).unwrap();
        assert!(matches!(grant, Grant::Shapes(ShapeAccess { created: Some(Slot(5)), .. })));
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
