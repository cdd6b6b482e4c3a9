//! A compact record of acknowledged writes, using counts and sums instead of lists.

use std::collections::BTreeMap;

/// Squares are reduced modulo this prime to avoid overflow. The verification queries use the same value.
const MODULUS: u64 = 1_000_003;

/// A checksum of a multiset of numbers. Two multisets with the same tally are almost certainly equal.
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

/// Identifies a write by client number and row or file number.
pub type Number = (u64, u64);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MediaLedger {
    pub acknowledged: Vec<Number>,
    /// Uploads whose response was lost.
    pub unknown: Vec<Number>,
}

/// The writes to one database.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ledger {
    /// Acknowledged row numbers, per client.
    pub inserted: BTreeMap<u64, Tally>,
    /// Client and row numbers of inserts whose response was lost. Each range is one atomic operation.
    pub inserted_unknown: Vec<(u64, std::ops::Range<u64>)>,
    /// Updated row IDs, counted once per acknowledged update.
    pub updated: Tally,
    /// The number of updates whose response was lost.
    pub updated_unknown: u64,
    pub media: MediaLedger,
    /// The account IDs of acknowledged TPC-B transactions.
    pub committed: Tally,
    /// The number of TPC-B commits with an unknown outcome.
    pub committed_unknown: u64,
}

impl Ledger {
    /// Merges another thread's ledger into this one.
    pub fn merge(&mut self, other: Ledger) {
        for (client, tally) in other.inserted {
            self.inserted.entry(client).or_default().merge(&tally);
        }
        self.inserted_unknown.extend(other.inserted_unknown);
        self.updated.merge(&other.updated);
        self.updated_unknown += other.updated_unknown;
        self.committed.merge(&other.committed);
        self.committed_unknown += other.committed_unknown;
        self.media.acknowledged.extend(other.media.acknowledged);
        self.media.unknown.extend(other.media.unknown);
    }
}
