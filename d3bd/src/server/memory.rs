//! Memory accounting for request bodies and results, under per-client fair-share limits.

use std::time::Instant;

use bytes::Bytes;
use d3b::Client;
use d3b_replica::{Permit, PermitPool};

use crate::Result;

/// Reservation granularity, in KiB.
const STEP_KIB: u64 = 64;

/// Bodies and results up to this many bytes are not charged: their total across all connections is small anyway.
pub(crate) const SMALL: usize = 16 << 10;

/// One request's memory reservation. It grows as bytes arrive, so a client cannot starve others merely by declaring a
/// large body.
#[derive(Debug)]
pub(crate) struct Memory {
    /// One permit per KiB.
    pool: PermitPool,
    client: Client,
    held: Option<Permit>,
    /// The sum of the bytes passed to [`Memory::add`].
    pub(crate) added: usize,
}

impl Memory {
    /// Creates an empty reservation.
    pub(crate) fn new(pool: &PermitPool, client: Client) -> Memory {
        Memory { pool: pool.clone(), client, held: None, added: 0 }
    }

    /// Waits for a separate reservation of `bytes` for the same client.
    ///
    /// # Errors
    ///
    /// Returns `overloaded` if the deadline passes.
    pub(crate) async fn wait_for_more(&self, bytes: usize, deadline: Instant) -> Result<Memory> {
        let mut memory = Memory::new(&self.pool, self.client.clone());
        if bytes > SMALL {
            memory.held = Some(self.pool.wait(&self.client, (bytes as u64).div_ceil(1 << 10), deadline).await?);
        }
        Ok(memory)
    }

    /// Like [`Memory::grow`], for `bytes` more than the earlier calls of this method.
    pub(crate) fn add(&mut self, bytes: usize) -> Result<()> {
        self.added += bytes;
        self.grow(self.added)
    }

    /// Grows the reservation to `bytes` in total.
    ///
    /// # Errors
    ///
    /// Returns `overloaded` if that exceeds the client's fair-share limit.
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<()> {
        if bytes <= SMALL {
            return Ok(());
        }
        let needed = (bytes as u64).div_ceil(STEP_KIB << 10) * STEP_KIB;
        match &mut self.held {
            Some(held) if held.amount() >= needed => Ok(()),
            Some(held) => held.grow(needed - held.amount()),
            None => {
                self.held = Some(self.pool.take(&self.client, needed)?);
                Ok(())
            }
        }
    }
}

/// Wraps `bytes` so that `memory` is released when the last clone is dropped, typically once the client has received
/// them.
pub(crate) fn held(bytes: impl AsRef<[u8]> + Send + 'static, memory: impl Send + 'static) -> Bytes {
    Bytes::from_owner(HeldMemory { bytes, _memory: memory })
}

struct HeldMemory<B, M> {
    bytes: B,
    _memory: M,
}

impl<B: AsRef<[u8]>, M> AsRef<[u8]> for HeldMemory<B, M> {
    fn as_ref(&self) -> &[u8] {
        self.bytes.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use d3b::Code;

    use super::*;

    #[test]
    fn reservation_grows_and_is_released() {
        let pool = PermitPool::new("KiB of memory", 512);
        let mut one = Memory::new(&pool, Client::Host);
        let mut same = Memory::new(&pool, Client::Host);
        one.grow(SMALL).unwrap();
        assert_eq!(pool.taken(), 0);
        one.grow(SMALL + 1).unwrap();
        one.grow(64 << 10).unwrap();
        assert_eq!(pool.taken(), 64, "reservations are rounded up to a step");
        same.grow(192 << 10).unwrap();
        assert_eq!(one.grow((64 << 10) + 1).unwrap_err().code, Code::Overloaded);
        let mut other = Memory::new(&pool, Client::Address([10, 0, 0, 1].into()));
        other.grow(128 << 10).unwrap();
        drop((same, other));
        one.grow(256 << 10).unwrap();
        drop(one);
        assert_eq!(pool.taken(), 0);
    }

    #[test]
    fn bytes_hold_reservation_until_dropped() {
        let pool = PermitPool::new("KiB of memory", 512);
        let mut memory = Memory::new(&pool, Client::Host);
        memory.grow(100_000).unwrap();
        let whole = held(vec![7; 100_000], memory);
        let part = whole.slice(5..10);
        drop(whole);
        assert_eq!(pool.taken(), 128);
        drop(part);
        assert_eq!(pool.taken(), 0);
    }
}
