//! The acknowledged writes of a load, in a form that needs little memory: counts and sums instead of lists.

use std::collections::BTreeMap;

/// Squares are added modulo this prime, so that the sum does not overflow. The queries in `verify.rs` have the same number.
const MODULUS: u64 = 1_000_003;

/// Stands for a multiset of numbers. Two multisets with the same tally are almost certainly equal.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    pub count: u64,
    pub sum: u64,
    /// The sum of the squares, each modulo 1,000,003.
    pub squares: u64,
}

impl Tally {
    /// Adds a number below 2^32.
    pub fn add(&mut self, number: u64) {
        self.count += 1;
        self.sum += number;
        self.squares += number * number % MODULUS;
    }

    fn merge(&mut self, other: &Tally) {
        self.count += other.count;
        self.sum += other.sum;
        self.squares += other.squares;
    }
}

/// A write: the number of the client, and the number of the row or file.
pub type Number = (u64, u64);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MediaLedger {
    pub acknowledged: Vec<Number>,
    /// Files that were sent, but whose answer was lost.
    pub unknown: Vec<Number>,
}

/// The writes to one database.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ledger {
    /// The numbers of the acknowledged rows, for each client.
    pub inserted: BTreeMap<u64, Tally>,
    /// Client and row numbers of inserts whose answer was lost. Each range is one operation, so all of its rows are there, or
    /// none.
    pub inserted_unknown: Vec<(u64, std::ops::Range<u64>)>,
    /// The ids of updated rows, once for each acknowledged update.
    pub updated: Tally,
    /// The number of updates whose answer was lost.
    pub updated_unknown: u64,
    pub media: MediaLedger,
}

impl Ledger {
    /// Adds the writes of another thread.
    pub fn merge(&mut self, other: Ledger) {
        for (client, tally) in other.inserted {
            self.inserted.entry(client).or_default().merge(&tally);
        }
        self.inserted_unknown.extend(other.inserted_unknown);
        self.updated.merge(&other.updated);
        self.updated_unknown += other.updated_unknown;
        self.media.acknowledged.extend(other.media.acknowledged);
        self.media.unknown.extend(other.media.unknown);
    }
}
