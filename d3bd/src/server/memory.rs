//! Memory for bodies and results, which clients share.

use std::time::Instant;

use bytes::Bytes;
use d3b::{ApiError, Client};
use d3b_replica::{Share, Shares};

/// Memory is taken in steps of this many KiB.
const STEP_KIB: u64 = 64;

/// A body or result of at most this size, in bytes, takes no share: those of all connections together are small, too.
pub(crate) const SMALL: usize = 16 << 10;

/// The memory of one request. It grows as bytes arrive: what a client only announces does not keep others out.
#[derive(Debug)]
pub(crate) struct Memory {
    /// In KiB.
    shares: Shares,
    client: Client,
    held: Option<Share>,
}

impl Memory {
    /// Starts with nothing.
    pub(crate) fn new(shares: &Shares, client: Client) -> Memory {
        Memory { shares: shares.clone(), client, held: None }
    }

    /// Waits for a separate allocation of `bytes` for the same client.
    ///
    /// # Errors
    /// `overloaded` at the deadline.
    pub(crate) async fn wait_for_more(&self, bytes: usize, deadline: Instant) -> Result<Memory, ApiError> {
        let share = self.shares.wait(&self.client, (bytes as u64).div_ceil(1 << 10), deadline).await?;
        Ok(Memory { shares: self.shares.clone(), client: self.client.clone(), held: Some(share) })
    }

    /// Takes memory for this many bytes in total.
    ///
    /// # Errors
    /// `overloaded` if that is more than the client's share.
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<(), ApiError> {
        if bytes <= SMALL {
            return Ok(());
        }
        let wanted = (bytes as u64).div_ceil(STEP_KIB << 10) * STEP_KIB;
        match &mut self.held {
            Some(held) if held.amount() >= wanted => Ok(()),
            Some(held) => held.grow(wanted - held.amount()),
            None => {
                self.held = Some(self.shares.take(&self.client, wanted)?);
                Ok(())
            }
        }
    }
}

/// Bytes that release their memory when the last clone is dropped, for example when the client has received them.
pub(crate) fn held(bytes: Vec<u8>, memory: Memory) -> Bytes {
    Bytes::from_owner(HeldMemory { bytes, _memory: memory })
}

struct HeldMemory {
    bytes: Vec<u8>,
    _memory: Memory,
}

impl AsRef<[u8]> for HeldMemory {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use d3b::Code;

    use super::*;

    #[test]
    fn memory_is_taken_as_bytes_come_and_given_back() {
        let shares = Shares::new("KiB of memory", 512);
        let mut one = Memory::new(&shares, Client::Host);
        let mut same = Memory::new(&shares, Client::Host);
        one.grow(SMALL).unwrap();
        assert_eq!(shares.taken(), 0);
        one.grow(SMALL + 1).unwrap();
        one.grow(64 << 10).unwrap();
        assert_eq!(shares.taken(), 64, "by steps");
        same.grow(192 << 10).unwrap();
        assert_eq!(one.grow((64 << 10) + 1).unwrap_err().code, Code::Overloaded);
        let mut other = Memory::new(&shares, Client::Address([10, 0, 0, 1].into()));
        other.grow(128 << 10).unwrap();
        drop((same, other));
        one.grow(256 << 10).unwrap();
        drop(one);
        assert_eq!(shares.taken(), 0);
    }

    #[test]
    fn bytes_hold_their_memory_as_long_as_they_are_there() {
        let shares = Shares::new("KiB of memory", 512);
        let mut memory = Memory::new(&shares, Client::Host);
        memory.grow(100_000).unwrap();
        let whole = held(vec![7; 100_000], memory);
        let part = whole.slice(5..10);
        drop(whole);
        assert_eq!(shares.taken(), 128);
        drop(part);
        assert_eq!(shares.taken(), 0);
    }
}
