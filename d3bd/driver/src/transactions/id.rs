//! Transaction IDs.

use std::fmt;
use std::str::FromStr;

use d3b::{ApiError, Code, IdempotencyKey, ReplicaId};
use serde::{Deserialize, Serialize};

/// An unguessable identifier for an open transaction and the replica that hosts it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TransactionId {
    replica: ReplicaId,
    /// A 48-bit timestamp and 80 random bits. With the timestamp, commits append to the index of idempotency keys.
    secret: u128,
}

impl TransactionId {
    /// Creates an ID from the time in milliseconds since the Unix epoch, and the low 80 bits of `random`.
    #[must_use]
    pub fn new(replica: ReplicaId, time_ms: u64, random: u128) -> TransactionId {
        TransactionId { replica, secret: u128::from(time_ms) << 80 | random & ((1 << 80) - 1) }
    }

    /// Returns the replica that hosts the transaction.
    #[must_use]
    pub fn replica(&self) -> ReplicaId {
        self.replica
    }

    /// Returns the idempotency key that makes the transaction commit at most once.
    #[must_use]
    pub fn key(&self) -> IdempotencyKey {
        IdempotencyKey::new(self.to_string()).expect("digits and a dash are printable ASCII")
    }
}

impl fmt::Display for TransactionId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{:032x}", self.replica, self.secret)
    }
}

impl FromStr for TransactionId {
    type Err = ApiError;

    fn from_str(text: &str) -> Result<TransactionId, ApiError> {
        let parsed = text.split_once('-').and_then(|(replica, secret)| {
            let replica = ReplicaId(replica.parse().ok()?);
            Some(TransactionId { replica, secret: u128::from_str_radix(secret, 16).ok()? })
        });
        let id = parsed.filter(|id| id.to_string() == text);
        id.ok_or_else(|| {
            ApiError::new(
                Code::TransactionNotFound,
                format!("invalid transaction ID {:?}", d3b::truncate_bytes(text, 64)),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_round_trips_and_rejects_malformed_input() {
        let id = TransactionId { replica: ReplicaId(12), secret: 7 };
        assert_eq!(id.to_string().parse::<TransactionId>().unwrap(), id);
        for wrong in ["", "1", "1-", "1-7", "x-00000000000000000000000000000007", "1-+0000000000000000000000000000007"]
        {
            assert_eq!(wrong.parse::<TransactionId>().unwrap_err().code, Code::TransactionNotFound, "{wrong}");
        }
    }
}
