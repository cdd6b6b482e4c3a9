//! Encryption before the upload, with AES-256-GCM of the crate ring.
//!
//! A sealed object is the ciphertext, its tag, a random salt, the id of the key, and the byte 2. HKDF-SHA256 derives a key for this one
//! object from the operator's key and the salt. The tag also covers the object's name, so the owner of the bucket cannot swap objects.
//! Without a key, an object is its content and the byte 1.

use std::path::Path;

use d3b::{ApiError, Code, Digest};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce};
use ring::{hkdf, rand};

const PLAIN: u8 = 1;
const ENCRYPTED: u8 = 2;
/// How many bytes [`seal`] adds with a key.
pub(crate) const SEAL_BYTES: u64 = 16 + 32 + 4 + 1;

/// The key of the operator.
pub struct Cipher(hkdf::Prk);

impl std::fmt::Debug for Cipher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cipher").finish_non_exhaustive()
    }
}

impl Cipher {
    /// Reads a file with 64 hexadecimal digits.
    pub fn read(path: &Path) -> Result<Cipher, ApiError> {
        let refuse = |cause: &str| ApiError::new(Code::BadRequest, format!("the key file {} {cause}", path.display()));
        let text = std::fs::read_to_string(path).map_err(|error| refuse(&format!("cannot be read: {error}")))?;
        let key = text.trim().to_ascii_lowercase().parse::<Digest>();
        Ok(Cipher::new(&key.map_err(|_| refuse("must have 64 hexadecimal digits, as from openssl rand -hex 32"))?.0))
    }

    pub fn new(key: &[u8; 32]) -> Cipher {
        Cipher(hkdf::Salt::new(hkdf::HKDF_SHA256, b"d3b bucket 1").extract(key))
    }

    /// A name for a content. Without the key, it tells nothing about that content.
    pub fn name(&self, content: &Digest) -> Digest {
        let purpose = [b"name".as_slice(), &content.0];
        let mut name = [0; 32];
        self.0.expand(&purpose, hkdf::HKDF_SHA256).and_then(|it| it.fill(&mut name)).expect("HKDF makes 32 bytes");
        Digest(name)
    }

    /// Tells a wrong key from a damaged object.
    fn id(&self) -> [u8; 4] {
        self.name(&Digest([0; 32])).0.as_chunks().0[0]
    }

    /// The key encrypts one message only, so its nonce can be fixed.
    fn key(&self, salt: &[u8; 32]) -> (LessSafeKey, Nonce) {
        let key = self.0.expand(&[b"object", salt], &AES_256_GCM).expect("HKDF makes 32 bytes").into();
        (LessSafeKey::new(key), Nonce::assume_unique_for_key([0; 12]))
    }
}

/// Makes the object with a name from its content.
pub fn seal(cipher: Option<&Cipher>, name: &str, mut bytes: Vec<u8>) -> Result<Vec<u8>, ApiError> {
    if let Some(cipher) = cipher {
        let failed = |_| ApiError::new(Code::Internal, "an object cannot be encrypted");
        let salt: [u8; 32] = rand::generate(&rand::SystemRandom::new()).map_err(failed)?.expose();
        let (key, nonce) = cipher.key(&salt);
        key.seal_in_place_append_tag(nonce, Aad::from(name), &mut bytes).map_err(failed)?;
        bytes.extend(salt.iter().chain(&cipher.id()));
    }
    bytes.push(if cipher.is_some() { ENCRYPTED } else { PLAIN });
    Ok(bytes)
}

/// The content of an object.
///
/// # Errors
/// `bad-request` if the key does not fit, `digest-mismatch` if the object is damaged.
pub fn open(cipher: Option<&Cipher>, name: &str, mut bytes: Vec<u8>) -> Result<Vec<u8>, ApiError> {
    let corrupt = || ApiError::new(Code::DigestMismatch, format!("the object {name} is damaged, or was changed"));
    let misfit = |cause: &str| {
        ApiError::new(Code::BadRequest, format!("the objects in the store are {cause}"))
            .with_hint("give the key that wrote them, with --key-file or key_file; a new key needs a new URL")
    };
    match (bytes.pop(), cipher) {
        (Some(PLAIN), None) => Ok(bytes),
        // The owner of the bucket could have written them.
        (Some(PLAIN), Some(_)) => Err(misfit("not encrypted, but a key was given")),
        (Some(ENCRYPTED), None) => Err(misfit("encrypted")),
        (Some(ENCRYPTED), Some(cipher)) => {
            let (rest, id) = bytes.split_last_chunk_mut().ok_or_else(corrupt)?;
            let (sealed, salt) = rest.split_last_chunk_mut().ok_or_else(corrupt)?;
            if *id != cipher.id() {
                return Err(misfit("encrypted with another key"));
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
    fn only_the_key_and_the_name_open_an_unchanged_object() {
        let key = Cipher::new(&[1; 32]);
        let other = Cipher::new(&[2; 32]);
        let sealed = || seal(Some(&key), "a", b"secret".to_vec()).unwrap();
        assert_ne!(sealed()[..6], sealed()[..6]);
        assert_eq!(open(Some(&key), "a", sealed()).unwrap(), b"secret");
        assert_eq!(open(Some(&key), "b", sealed()).unwrap_err().code, Code::DigestMismatch);
        assert!(open(Some(&other), "a", sealed()).unwrap_err().detail.contains("another key"));
        assert!(open(None, "a", sealed()).is_err());
        for at in 0..sealed().len() {
            let mut changed = sealed();
            changed[at] ^= 3;
            assert!(open(Some(&key), "a", changed).is_err(), "{at}");
        }
    }
}
