//! SHA-256 digests.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sha2::Digest as _;

use crate::error::InvalidId;
use crate::ids::hex::hex_id;

hex_id! {
    /// A SHA-256 digest. Blobs are addressed by their digest.
    Digest, 32, "sha256 digest"
}

impl Digest {
    /// Hashes `bytes`.
    pub fn of(bytes: &[u8]) -> Digest {
        Digest(sha2::Sha256::digest(bytes).into())
    }

    /// Returns the first `N` bytes, for a shorter hash. `N` must be at most 32.
    pub fn truncated<const N: usize>(self) -> [u8; N] {
        std::array::from_fn(|at| self.0[at])
    }

    /// Formats the digest as a `Repr-Digest` header value ([RFC 9530](https://www.rfc-editor.org/rfc/rfc9530)).
    pub fn to_repr_digest(&self) -> String {
        format!("sha-256=:{}:", STANDARD.encode(self.0))
    }

    /// Parses the `sha-256` member of a `Repr-Digest` or `Content-Digest` header (RFC 9530), if present.
    ///
    /// # Errors
    ///
    /// Fails if the member is not 32 base64-encoded bytes between colons.
    pub fn from_repr_digest(header: &str) -> Result<Option<Digest>, InvalidId> {
        let Some(member) = header.split(',').find_map(|member| member.trim().strip_prefix("sha-256=")) else {
            return Ok(None);
        };
        let text = member.strip_prefix(':').and_then(|rest| rest.strip_suffix(':'));
        let bytes = text.and_then(|text| STANDARD.decode(text).ok()?.try_into().ok());
        let reason = || format!("must be sha-256=:BASE64: with 32 bytes, not {member:?}");
        Ok(Some(Digest(bytes.ok_or_else(|| InvalidId { what: "Repr-Digest", reason: reason() })?)))
    }
}

/// An incremental SHA-256 hasher that also counts its input.
#[derive(Debug, Clone, Default)]
pub struct Hasher {
    sha256: sha2::Sha256,
    length: u64,
}

impl Hasher {
    /// Creates an empty hasher.
    pub fn new() -> Hasher {
        Hasher::default()
    }

    /// Feeds bytes to the hasher.
    pub fn update(&mut self, bytes: &[u8]) {
        self.sha256.update(bytes);
        self.length += bytes.len() as u64;
    }

    /// Returns the number of bytes hashed so far.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Returns the digest.
    pub fn finish(self) -> Digest {
        Digest(self.sha256.finalize().into())
    }
}

/// Returns the fingerprint that a database has from its creation until its first write. `file` is the digest of the
/// uploaded file, or `None` for an empty database.
pub fn first_fingerprint(file: Option<Digest>) -> [u8; 16] {
    let file = file.as_ref().map_or(&[][..], |digest| &digest.0);
    Digest::of(&[b"d3b fingerprint v1\0", file].concat()).truncated()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_standard_test_vector() {
        let expected = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(Digest::of(b"abc").to_string(), expected);
    }

    #[test]
    fn incremental_hash_matches_one_shot() {
        let mut hasher = Hasher::new();
        hasher.update(b"a");
        hasher.update(b"bc");
        assert_eq!(hasher.length(), 3);
        assert_eq!(hasher.finish(), Digest::of(b"abc"));
    }

    #[test]
    fn repr_digest_round_trip() {
        let digest = Digest::of(b"abc");
        let header = format!("md5=:AA==:, {}", digest.to_repr_digest());
        assert_eq!(Digest::from_repr_digest(&header), Ok(Some(digest)));
        assert_eq!(Digest::from_repr_digest("md5=:AA==:"), Ok(None));
        assert!(Digest::from_repr_digest("sha-256=AA").is_err());
    }
}
