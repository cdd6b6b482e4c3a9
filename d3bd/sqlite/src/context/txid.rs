//! `d3b_txid()`: an ID that a write can read before it has a slot. Shape messages carry it, so that a client can wait
//! for its write to sync.
//!
//! The ID is derived from the write's random seed, so it is the same when a transaction is replayed at commit.

use d3b::Digest;
use d3b::position::PositionOffset;
use rusqlite::Connection;
use rusqlite::functions::FunctionFlags;

use crate::context;
use crate::error::sql_error;

/// What a write's ID is derived from.
#[derive(Debug, Clone, Copy)]
pub struct TxidSource {
    /// The random seed of the write, or of a transaction's first statement.
    pub seed: u64,
    /// The database's offset.
    pub offset: PositionOffset,
}

/// Returns an ID with 49 random bits. It is a hash, because subscribers must not be able to predict `random()`.
///
/// Clients treat a change as already seen if its IDs precede a snapshot's position, and this one must never seem to.
/// TanStack DB compares whole numbers, so the ID is in `2^52..2^53`: above all positions, and exact in JavaScript.
/// Electric's client compares modulo 2^32, so the low half is ahead of the first 1.6 billion slots.
fn derive(TxidSource { seed, offset }: TxidSource) -> u64 {
    let bits = u64::from_le_bytes(Digest::of(&seed.to_le_bytes()).truncated());
    let low = offset.0.wrapping_add((3 << 29) + bits % (1 << 29)) % (1 << 32);
    (1 << 52) | ((bits >> 44) << 32) | low
}

pub(crate) fn register(connection: &Connection) -> rusqlite::Result<()> {
    // A schema that depended on this function would not work in a downloaded file.
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DIRECTONLY;
    connection.create_scalar_function("d3b_txid", 0, flags, |_| {
        let Some(source) = context::get(|context| context.txid) else {
            return Err(sql_error("d3b_txid() requires a transaction or a statement that writes"));
        };
        let txid = context::with_report(|report| report.txid).flatten().unwrap_or_else(|| derive(source));
        context::note(|report| report.txid = Some(txid));
        Ok(txid.cast_signed())
    })
}
