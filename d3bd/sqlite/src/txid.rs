//! `d3b_txid()`: an ID that a write can read before it has a slot. Shape messages carry it, so that a client can wait
//! for its write to sync.
//!
//! The ID is derived from the write's random seed, so it is the same when a transaction is replayed at commit.

use std::cell::Cell;
use std::marker::PhantomData;

use d3b::Digest;
use d3b::position::PositionOffset;
use rusqlite::Connection;
use rusqlite::functions::FunctionFlags;

use crate::error::sql_error;

#[derive(Debug, Clone, Copy)]
struct Source {
    seed: u64,
    offset: PositionOffset,
    /// Set by the first call.
    txid: Option<u64>,
}

thread_local! {
    static SOURCE: Cell<Option<Source>> = const { Cell::new(None) };
}

/// A guard during which `d3b_txid()` is available on this thread.
#[derive(Debug)]
#[must_use]
pub struct TxidScope {
    previous: Option<Source>,
    /// The guard is tied to this thread.
    not_send: PhantomData<*const ()>,
}

impl TxidScope {
    /// Starts a write to a database with this offset.
    pub fn enter(seed: u64, offset: PositionOffset) -> TxidScope {
        TxidScope { previous: SOURCE.replace(Some(Source { seed, offset, txid: None })), not_send: PhantomData }
    }

    /// Ends the write, and returns its ID if SQL asked for it.
    #[must_use]
    pub fn finish(self) -> Option<u64> {
        SOURCE.get()?.txid
    }
}

impl Drop for TxidScope {
    fn drop(&mut self) {
        SOURCE.set(self.previous);
    }
}

/// Returns an ID with 49 random bits. It is a hash, because subscribers must not be able to predict `random()`.
///
/// Clients treat a change as already seen if its IDs precede a snapshot's position, and this one must never seem to.
/// TanStack DB compares whole numbers, so the ID is in `2^52..2^53`: above all positions, and exact in JavaScript.
/// Electric's client compares modulo 2^32, so the low half is ahead of the first 1.6 billion slots.
fn derive(seed: u64, offset: PositionOffset) -> u64 {
    let Digest(bytes) = Digest::of(&seed.to_le_bytes());
    let bits = u64::from_le_bytes(*bytes.first_chunk().expect("a SHA-256 digest has 32 bytes"));
    let low = offset.0.wrapping_add((3 << 29) + bits % (1 << 29)) % (1 << 32);
    (1 << 52) | ((bits >> 44) << 32) | low
}

pub(crate) fn register(connection: &Connection) -> rusqlite::Result<()> {
    // A schema that depended on this function would not work in a downloaded file.
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DIRECTONLY;
    connection.create_scalar_function("d3b_txid", 0, flags, |_| {
        let Some(source) = SOURCE.get() else {
            return Err(sql_error("d3b_txid() requires a transaction or a statement that writes"));
        };
        let txid = source.txid.unwrap_or_else(|| derive(source.seed, source.offset));
        SOURCE.set(Some(Source { txid: Some(txid), ..source }));
        Ok(txid.cast_signed())
    })
}
