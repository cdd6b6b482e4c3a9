//! SHA-256 digests.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sha2::Digest as _;

use crate::error::InvalidId;
use crate::hex::hex_id;

hex_id! {
    /// A SHA-256 digest. It names every blob.
    Digest, 32, "sha256 digest"
}

impl Digest {
    /// The digest of these bytes.
    pub fn of(bytes: &[u8]) -> Digest {
        Digest(sha2::Sha256::digest(bytes).into())
    }

    /// The value of a `Repr-Digest` header (RFC 9530) for a body with this digest.
    pub fn to_repr_digest(&self) -> String {
        format!("sha-256=:{}:", STANDARD.encode(self.0))
    }

    /// Reads the `sha-256` member of a `Repr-Digest` or `Content-Digest` header (RFC 9530); `None` if there is none.
    ///
    /// # Errors
    /// The `sha-256` member is not 32 bytes of base64 between colons.
    pub fn from_repr_digest(header: &str) -> Result<Option<Digest>, InvalidId> {
        let Some(member) = header.split(',').find_map(|member| member.trim().strip_prefix("sha-256=")) else {
            return Ok(None);
        };
        let text = member.strip_prefix(':').and_then(|rest| rest.strip_suffix(':'));
        let bytes = text.and_then(|text| STANDARD.decode(text).ok()?.try_into().ok());
        let problem = || format!("must be sha-256=:BASE64: with 32 bytes, not {member:?}");
        Ok(Some(Digest(bytes.ok_or_else(|| InvalidId { what: "Repr-Digest", problem: problem() })?)))
    }
}

/// Digests a stream of any length, piece by piece.
#[derive(Debug, Clone, Default)]
pub struct Hasher {
    sha256: sha2::Sha256,
    length: u64,
}

impl Hasher {
    /// A hasher without any bytes yet.
    pub fn new() -> Hasher {
        Hasher::default()
    }

    /// Adds the next bytes.
    pub fn update(&mut self, bytes: &[u8]) {
        self.sha256.update(bytes);
        self.length += bytes.len() as u64;
    }

    /// The number of bytes so far.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// The digest of all bytes.
    pub fn finish(self) -> Digest {
        Digest(self.sha256.finalize().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_digest_of_abc_is_that_of_the_standard() {
        let expected = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(Digest::of(b"abc").to_string(), expected);
    }

    #[test]
    fn pieces_give_the_digest_of_the_whole() {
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
