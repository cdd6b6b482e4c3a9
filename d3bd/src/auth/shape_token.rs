//! Shape tokens: [signed tokens](super::jwt) whose `shapes` claim lists what they grant.
//!
//! A token must not read changes that predate it, but the cluster cannot tell when an application signed it. A shape
//! handle therefore carries a [`HistoryBound`], which the server issues with the initial snapshot. Earlier offsets are
//! rejected.

use d3b::access::TokenOrigin;
use d3b::shape::ShapeGrant;
use d3b::{Digest, Slot};
use hmac::{Hmac, Mac as _};

use super::keys::hmac;

/// What a verified shape token may read.
#[derive(Clone, derive_more::Debug)]
pub(crate) struct ShapeAccess {
    pub grants: Vec<ShapeGrant>,
    #[debug(skip)]
    pub(super) key: Digest,
    /// The slot that created the token, or `None` if an application signed it.
    pub created: Option<Slot>,
    /// The `iat` claim, in Unix milliseconds.
    pub(super) issued_ms: Option<u64>,
    pub(super) origin: TokenOrigin,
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
        hmac(self.key.to_string().as_bytes()).chain_update(format!("history {slot} {scope}"))
    }
}
