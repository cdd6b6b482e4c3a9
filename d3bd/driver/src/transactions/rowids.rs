//! Blocks of reserved rowids, from which concurrent transactions number their new rows.
//!
//! A block starts with one rowid and doubles each time it is used up, so a table with few inserts gets few gaps. Blocks
//! expire quickly, which keeps rowids roughly in commit order across replicas.

use std::ops::Range;

use d3b_paxos::types::Ticks;

use super::elapsed;

/// How long a block is used.
const BLOCK_AGE_MAX: Ticks = Ticks(1_000);
/// How long a block's size is remembered.
const SIZE_AGE_MAX: Ticks = Ticks(2_000);
/// Maximum number of rowids per block.
const BLOCK_MAX: u32 = 1 << 16;

/// The rowids that this replica has reserved in one table.
#[derive(Debug, Default)]
pub struct RowidBlock {
    unused: Range<i64>,
    size: u32,
    reserved_at: Option<Ticks>,
}

impl RowidBlock {
    /// Takes a rowid. Returns `None` if the next block must be reserved first.
    pub fn take(&mut self, now: Ticks) -> Option<i64> {
        if self.is_younger(now, BLOCK_AGE_MAX) { self.unused.next() } else { None }
    }

    /// Returns how many rowids to reserve next.
    #[must_use]
    pub fn next_size(&self, now: Ticks) -> u32 {
        let unused = u32::try_from(self.unused.end - self.unused.start).unwrap_or(u32::MAX);
        debug_assert!(unused <= self.size, "rowids are only taken from a block");
        let size = if self.is_younger(now, BLOCK_AGE_MAX) { 2 * self.size } else { self.size.saturating_sub(unused) };
        if self.is_recent(now) { size.clamp(1, BLOCK_MAX) } else { 1 }
    }

    /// Replaces the block with a new reservation.
    pub fn refill(&mut self, now: Ticks, first: i64, size: u32) {
        *self = RowidBlock { unused: first..first + i64::from(size), size, reserved_at: Some(now) };
    }

    /// Whether the table has had recent inserts. Otherwise its block can be forgotten.
    #[must_use]
    pub fn is_recent(&self, now: Ticks) -> bool {
        self.is_younger(now, SIZE_AGE_MAX)
    }

    fn is_younger(&self, now: Ticks, age: Ticks) -> bool {
        self.reserved_at.is_some_and(|at| elapsed(at, now) < age)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_follows_recent_use() {
        let mut block = RowidBlock::default();
        block.refill(Ticks(0), 1, 4);
        assert_eq!([0; 3].map(|_| block.take(Ticks(0))), [Some(1), Some(2), Some(3)]);
        assert_eq!([Ticks(0), BLOCK_AGE_MAX, SIZE_AGE_MAX].map(|now| block.next_size(now)), [8, 3, 1]);
    }
}
