//! Accounts for the rows that reads copy out of SQLite, which [`crate::limits`] does not see.

use d3b::{Code, Rejection};

use crate::limits::{ClientBucket, MemoryPool};

/// The limit for all reads together, in bytes. One client gets half.
const TOTAL_BYTES_MAX: u64 = 512 << 20;

/// Memory is reserved in multiples of this many bytes, so that most rows do not touch the shared counters.
const STEP_BYTES: u64 = 64 << 10;

/// Up to this many bytes need no reservation, so that small reads succeed under memory pressure.
const FREE_BYTES: u64 = 16 << 10;

static POOL: MemoryPool = MemoryPool::empty();

/// Memory that is charged to a client until this is dropped. Keep it next to the data, and grow it before the data grows.
#[derive(Debug, Default)]
pub struct Reservation {
    client: ClientBucket,
    used: u64,
    reserved: u64,
}

impl Reservation {
    /// An empty reservation.
    pub fn new(client: ClientBucket) -> Reservation {
        Reservation { client, used: 0, reserved: 0 }
    }

    /// Adds `bytes` to the reservation.
    ///
    /// # Errors
    ///
    /// Returns `overloaded`, and adds nothing, if that would exceed the client's fair-share limit.
    pub fn grow(&mut self, bytes: usize) -> Result<(), Rejection> {
        let used = self.used + bytes as u64;
        if used > self.reserved.max(FREE_BYTES) {
            let reserved = used.next_multiple_of(STEP_BYTES);
            if !POOL.claim(self.client, reserved - self.reserved, TOTAL_BYTES_MAX) {
                let detail = format!(
                    "concurrent reads hold too many rows in memory (limit: {} MiB, half of it per client)",
                    TOTAL_BYTES_MAX >> 20
                );
                let hint = "retry with fewer concurrent requests, or select fewer rows";
                return Err(Rejection::new(Code::Overloaded, detail).with_hint(hint));
            }
            self.reserved = reserved;
        }
        self.used = used;
        Ok(())
    }

    /// The sum of all successful [`Reservation::grow`] calls, in bytes.
    pub fn bytes(&self) -> usize {
        self.used as usize
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.reserved > 0 {
            POOL.release(self.client, self.reserved);
        }
    }
}
