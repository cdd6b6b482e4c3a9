//! Signing keys, and the cryptography behind `jsonwebtoken`. Its built-in backends would add aws-lc or the RSA and elliptic
//! curve crates.
//!
//! A signing key is stored like an ordinary token: it belongs to an account, is listed, expires and can be deleted.

use d3b::access::{KeyAlgorithm, NewToken, PublicKey};
use hmac::{Hmac, KeyInit as _, Mac as _};
use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::{Algorithm, DecodingKey, signature};
use rcgen::{PublicKeyData as _, SubjectPublicKeyInfo};
use ring::signature::{ECDSA_P256_SHA256_FIXED, ED25519, RSA_PKCS1_2048_8192_SHA256, UnparsedPublicKey};

use crate::{Result, bad_request};

/// Converts a new token into a key with an ID that starts with `prefix`. The stored value is random rather than the digest
/// of a secret, so the key cannot be used as a bearer token.
pub(crate) fn make_key(new: &mut NewToken, prefix: &str) {
    new.id.insert_str(0, prefix);
    new.secret.0 = d3b::random_bytes();
}

/// Parses a `SubjectPublicKeyInfo` in PEM format. Errors never quote the input, which may be a private key.
pub(crate) fn parse_public_key(pem: &str) -> Result<PublicKey> {
    let invalid = || {
        bad_request("public_key must be an Ed25519, P-256 or RSA (2,048 to 8,192 bits) public key in PEM format")
            .with_hint("extract it from the private key with: openssl pkey -in PRIVATE.pem -pubout")
    };
    let key = SubjectPublicKeyInfo::from_pem(pem).map_err(|_| invalid())?;
    let bytes = key.der_bytes().to_vec();
    let (algorithm, lengths) = match key.algorithm() {
        it if it == &rcgen::PKCS_ED25519 => (KeyAlgorithm::EdDSA, 32..=32),
        // An uncompressed point.
        it if it == &rcgen::PKCS_ECDSA_P256_SHA256 => (KeyAlgorithm::ES256, 65..=65),
        // The modulus, the exponent and their DER framing.
        it if it == &rcgen::PKCS_RSA_SHA256 => (KeyAlgorithm::RS256, 268..=1_040),
        _ => return Err(invalid()),
    };
    if lengths.contains(&bytes.len()) { Ok(PublicKey { algorithm, bytes }) } else { Err(invalid()) }
}

/// Returns the only algorithm that `key` accepts, and the key for verifying it.
pub(super) fn decoding_key(key: &NewToken) -> jsonwebtoken::errors::Result<(Algorithm, DecodingKey)> {
    Ok(match key.public_key.as_ref().map(|key| (key.algorithm, &key.bytes)) {
        Some((KeyAlgorithm::EdDSA, bytes)) => (Algorithm::EdDSA, DecodingKey::from_ed_der(bytes)),
        Some((KeyAlgorithm::ES256, bytes)) => (Algorithm::ES256, DecodingKey::from_ec_der(bytes)),
        Some((KeyAlgorithm::RS256, bytes)) => (Algorithm::RS256, DecodingKey::from_rsa_der(bytes)),
        Some((KeyAlgorithm::HS256, _)) | None => {
            (Algorithm::HS256, DecodingKey::from_secret(key.secret.to_string().as_bytes())?)
        }
    })
}

pub(crate) fn hmac(key: &[u8]) -> Hmac<sha2::Sha256> {
    Hmac::new_from_slice(key).expect("HMAC accepts keys of any length")
}

/// Must be called before `jsonwebtoken` signs or verifies anything.
pub(super) fn install_backend() {
    static PROVIDER: CryptoProvider = CryptoProvider {
        signer_factory: |_, key| Ok(Box::new(Hs256Signer(hmac(key.as_bytes())))),
        verifier_factory: |algorithm, key| {
            Ok(Box::new(Verifier { algorithm: *algorithm, key: key.try_get_as_bytes()?.to_vec() }))
        },
        key_utils: KeyUtils::new_unimplemented(),
    };
    // Fails only if it is already installed.
    let _ = PROVIDER.install_default();
}

struct Hs256Signer(Hmac<sha2::Sha256>);

impl signature::Signer<Vec<u8>> for Hs256Signer {
    fn try_sign(&self, message: &[u8]) -> Result<Vec<u8>, signature::Error> {
        Ok(self.0.clone().chain_update(message).finalize().into_bytes().to_vec())
    }
}

impl JwtSigner for Hs256Signer {
    fn algorithm(&self) -> Algorithm {
        Algorithm::HS256
    }
}

struct Verifier {
    algorithm: Algorithm,
    key: Vec<u8>,
}

impl signature::Verifier<Vec<u8>> for Verifier {
    fn verify(&self, message: &[u8], tag: &Vec<u8>) -> Result<(), signature::Error> {
        let key = &self.key;
        let is_valid = match self.algorithm {
            Algorithm::HS256 => hmac(key).chain_update(message).verify_slice(tag).is_ok(),
            Algorithm::EdDSA => UnparsedPublicKey::new(&ED25519, key).verify(message, tag).is_ok(),
            Algorithm::ES256 => UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, key).verify(message, tag).is_ok(),
            Algorithm::RS256 => UnparsedPublicKey::new(&RSA_PKCS1_2048_8192_SHA256, key).verify(message, tag).is_ok(),
            _ => false,
        };
        if is_valid { Ok(()) } else { Err(signature::Error::new()) }
    }
}

impl JwtVerifier for Verifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}
