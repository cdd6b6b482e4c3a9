//! The shared secret that replicas use to authenticate each other.

use crate::net::tls::Certificates;

/// The minimum key length, in bytes.
const BYTES_MIN: usize = 16;

/// A cluster key. Never empty.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("ClusterKey(..)")]
pub struct ClusterKey(Vec<u8>);

/// The key is too short to be secure.
#[derive(Debug, thiserror::Error)]
#[error("must contain at least {BYTES_MIN} bytes; generate one with `head -c 32 /dev/urandom | base64`")]
pub struct KeyTooShort;

impl ClusterKey {
    /// Parses the contents of a key file, ignoring surrounding whitespace.
    ///
    /// # Errors
    ///
    /// Fails if the key is shorter than 16 bytes.
    pub fn parse(contents: &[u8]) -> Result<ClusterKey, KeyTooShort> {
        let key = contents.trim_ascii();
        if key.len() < BYTES_MIN { Err(KeyTooShort) } else { Ok(ClusterKey(key.to_vec())) }
    }

    /// Generates a random key, which no other process shares.
    pub(crate) fn random() -> ClusterKey {
        ClusterKey(d3b::random_bytes::<32>().to_vec())
    }

    /// A public constant, for connections that mutual TLS has already authenticated.
    pub(crate) fn for_mutual_tls(_proof: &Certificates) -> ClusterKey {
        ClusterKey(b"authenticated by mutual TLS".to_vec())
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}
