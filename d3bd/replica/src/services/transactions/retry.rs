//! Keeps the reply to a transaction's last statement. A client that has missed it can then continue, instead of giving up its
//! write lock and replaying the transaction.

use d3b::{Digest, IdempotencyKey};

use super::{StatementReply, StatementRequest, encode_within};

/// Maximum size of an encoded reply that is kept, in bytes.
const REPLY_BYTES_MAX: usize = 64 << 10;

/// Identifies a statement across its retries.
#[derive(PartialEq, Eq)]
pub(super) struct StatementId {
    request: (IdempotencyKey, Digest),
    /// A request may also run the statements that set up its transaction.
    index: u64,
}

impl StatementId {
    pub fn of(request: &StatementRequest) -> Option<StatementId> {
        Some(StatementId { request: request.key.clone()?, index: request.after? })
    }
}

pub(super) struct LastReply {
    id: StatementId,
    encoded: Vec<u8>,
}

impl LastReply {
    /// Returns `None` if the reply is too large.
    pub fn new(id: StatementId, reply: &StatementReply) -> Option<LastReply> {
        Some(LastReply { id, encoded: encode_within(reply, REPLY_BYTES_MAX)? })
    }

    /// Returns the reply if it belongs to this statement.
    pub fn to(&self, id: &StatementId) -> Option<StatementReply> {
        (self.id == *id).then(|| postcard::from_bytes(&self.encoded).expect("this process has encoded the reply"))
    }
}
