//! Client-side encryption with AES-256-GCM, using `ring`.
//!
//! An encrypted object consists of the ciphertext, the tag, a random salt, the key ID and the byte 2. Each object has
//! its own key, derived from the operator's key and the salt with HKDF-SHA256 ([RFC
//! 5869](https://www.rfc-editor.org/rfc/rfc5869)). The tag also authenticates the object name, so the bucket owner
//! cannot swap objects. An unencrypted object is its content followed by the byte 1.

use std::path::Path;

use d3b::{ApiError, Code, Digest};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce};
use ring::{hkdf, rand};

const PLAIN: u8 = 1;
const ENCRYPTED: u8 = 2;
/// Size overhead of [`seal`] when encrypting.
pub(crate) const SEAL_BYTES: u64 = 16 + 32 + 4 + 1;

/// The operator's encryption key.
#[derive(derive_more::Debug)]
#[debug("Cipher {{ .. }}")]
pub struct Cipher(hkdf::Prk);

impl Cipher {
    /// Reads a key file containing 64 hexadecimal digits.
    ///
    /// # Errors
    ///
    /// Returns `bad-request` if the file is unreadable or malformed.
    pub fn read(path: &Path) -> Result<Cipher, ApiError> {
        let invalid = |cause: &str| ApiError::new(Code::BadRequest, format!("key file {} {cause}", path.display()));
        let text = std::fs::read_to_string(path).map_err(|error| invalid(&format!("cannot be read: {error}")))?;
        let key = text.trim().to_ascii_lowercase().parse::<Digest>();
        let key =
            key.map_err(|_| invalid("must contain 64 hexadecimal digits; generate one with openssl rand -hex 32"))?;
        Ok(Cipher::new(&key.0))
    }

    pub fn new(key: &[u8; 32]) -> Cipher {
        Cipher(hkdf::Salt::new(hkdf::HKDF_SHA256, b"d3b bucket 1").extract(key))
    }

    /// Derives an object name from a content digest. Without the key, the name reveals nothing about the content.
    pub fn name(&self, content: &Digest) -> Digest {
        let purpose = [b"name".as_slice(), &content.0];
        let mut name = [0; 32];
        self.0.expand(&purpose, hkdf::HKDF_SHA256).and_then(|it| it.fill(&mut name)).expect("HKDF can output 32 bytes");
        Digest(name)
    }

    /// Key ID, used to distinguish a wrong key from a corrupt object.
    fn id(&self) -> [u8; 4] {
        self.name(&Digest([0; 32])).truncated()
    }

    /// Each derived key encrypts a single message, so a fixed nonce is safe.
    fn key(&self, salt: &[u8; 32]) -> (LessSafeKey, Nonce) {
        let key = self.0.expand(&[b"object", salt], &AES_256_GCM).expect("HKDF can output 32 bytes").into();
        (LessSafeKey::new(key), Nonce::assume_unique_for_key([0; 12]))
    }
}

/// Encodes `bytes` as the object `name`, encrypting them if there is a cipher.
///
/// # Errors
///
/// Returns `internal` if random number generation or encryption fails.
pub fn seal(cipher: Option<&Cipher>, name: &str, mut bytes: Vec<u8>) -> Result<Vec<u8>, ApiError> {
    if let Some(cipher) = cipher {
        let failed = |_| ApiError::new(Code::Internal, "cannot encrypt object");
        let salt: [u8; 32] = rand::generate(&rand::SystemRandom::new()).map_err(failed)?.expose();
        let (key, nonce) = cipher.key(&salt);
        key.seal_in_place_append_tag(nonce, Aad::from(name), &mut bytes).map_err(failed)?;
        bytes.extend(salt.iter().chain(&cipher.id()));
    }
    bytes.push(if cipher.is_some() { ENCRYPTED } else { PLAIN });
    Ok(bytes)
}

/// Decodes an object produced by [`seal`].
///
/// # Errors
///
/// Returns `bad-request` if the key does not match, and `digest-mismatch` if the object is corrupt.
pub fn open(cipher: Option<&Cipher>, name: &str, mut bytes: Vec<u8>) -> Result<Vec<u8>, ApiError> {
    let corrupt = || ApiError::new(Code::DigestMismatch, format!("object {name} is corrupt or has been modified"));
    let key_mismatch = |cause: &str| {
        ApiError::new(Code::BadRequest, format!("the objects in the store are {cause}"))
            .with_hint("set --key-file or key_file to the key they were written with; a new key requires a new URL")
    };
    match (bytes.pop(), cipher) {
        (Some(PLAIN), None) => Ok(bytes),
        // Reject plaintext: the bucket owner could have forged it.
        (Some(PLAIN), Some(_)) => Err(key_mismatch("not encrypted, but a key was given")),
        (Some(ENCRYPTED), None) => Err(key_mismatch("encrypted")),
        (Some(ENCRYPTED), Some(cipher)) => {
            let (rest, id) = bytes.split_last_chunk_mut().ok_or_else(corrupt)?;
            let (sealed, salt) = rest.split_last_chunk_mut().ok_or_else(corrupt)?;
            if *id != cipher.id() {
                return Err(key_mismatch("encrypted with a different key"));
            }
            let (key, nonce) = cipher.key(salt);
            let length = key.open_in_place(nonce, Aad::from(name), sealed).map_err(|_| corrupt())?.len();
            bytes.truncate(length);
            Ok(bytes)
        }
        _ => Err(corrupt()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_requires_same_key_name_and_bytes() {
        let key = Cipher::new(&[1; 32]);
        let other = Cipher::new(&[2; 32]);
        let sealed = || seal(Some(&key), "a", b"secret".to_vec()).unwrap();
        assert_ne!(sealed()[..6], sealed()[..6]);
        assert_eq!(open(Some(&key), "a", sealed()).unwrap(), b"secret");
        assert_eq!(open(Some(&key), "b", sealed()).unwrap_err().code, Code::DigestMismatch);
        assert!(open(Some(&other), "a", sealed()).unwrap_err().detail.contains("a different key"));
        assert!(open(None, "a", sealed()).is_err());
        for at in 0..sealed().len() {
            let mut changed = sealed();
            changed[at] ^= 3;
            assert!(open(Some(&key), "a", changed).is_err(), "{at}");
        }
    }
}
