//! What the engine gets for each entry of the log, and what it returns.

use serde::{Deserialize, Serialize};

use crate::{DatabaseId, Origin, Outcome, Slot};

/// How much room an operation may take, so that it fits on the disks of the replicas. The leader chooses it when it proposes the
/// entry. So every replica refuses the same operations, whatever its own disk has left.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct WriteBudget {
    /// What the operation may take on each disk, in bytes, with all copies that SQLite makes.
    pub bytes: u64,
    /// The size of the largest database, in bytes. The pages that an operation changes cannot have more.
    pub database: u64,
}

/// A chosen entry, with everything that the engine needs to apply it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChosenEntry<'a> {
    /// The slot. The engine gets entries without gaps between their slots.
    pub slot: Slot,
    /// Log time, in milliseconds since 1970. It never falls along the log, and is the current time for SQL.
    pub time_ms: u64,
    /// The seed for random numbers in SQL.
    pub seed: u64,
    /// The version of the SQL semantics with which to apply the entry; see `d3b_engine::EXECUTION`.
    pub execution: u32,
    /// What the operation may write; `None` if only the usual limits hold, because the disks have ample room.
    pub budget: Option<WriteBudget>,
    /// An encoded [`Command`](crate::Command); `None` for an entry that does nothing.
    pub command: Option<&'a [u8]>,
    /// Whether the cluster has voided the entry. The engine refuses a voided entry without executing it.
    pub voided: bool,
}

/// The result of applying an entry.
#[derive(Debug, Clone, PartialEq)]
pub struct Applied {
    /// The slot of the entry.
    pub slot: Slot,
    /// The request that proposed the command; `None` if the entry does nothing or cannot be decoded.
    pub origin: Option<Origin>,
    /// The database that the command meant at this slot, if there was one.
    pub database: Option<DatabaseId>,
    /// The outcome. `None` if the entry does nothing, or if this replica applied it before a restart and its answer is no
    /// longer kept.
    pub outcome: Option<Outcome>,
    /// The slot at which the operation was executed. It is an earlier one if the request was repeated.
    pub executed_at: Slot,
    /// The fingerprint of the database after this entry; `None` if the entry concerns no database.
    pub fingerprint: Option<[u8; 16]>,
}

impl Applied {
    /// The result of an entry that does nothing.
    #[must_use]
    pub fn nothing(slot: Slot) -> Applied {
        Applied { slot, origin: None, database: None, outcome: None, executed_at: slot, fingerprint: None }
    }
}

/// An entry that a replica repeatedly fails to apply. Only its database is out of service there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedEntry {
    /// The database that the entry belongs to.
    pub database: DatabaseId,
    /// The slot of the entry.
    pub slot: Slot,
    /// Whether the replica has durably promised that it never applied the entry and will not retry it.
    pub is_promised: bool,
}

/// What the file of a database says about its fingerprint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChainRead {
    /// The last slot that has changed the database, and the fingerprint after it.
    After(Slot, [u8; 16]),
    /// The database is not served, or cannot be read now.
    Unserved,
    /// There is no such file.
    Gone,
}
