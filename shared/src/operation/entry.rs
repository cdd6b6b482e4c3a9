//! The engine's input and output for each log entry.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{DatabaseId, Origin, Outcome, Slot};

/// See [`WriteLimits::time_max`].
const TIME_SECONDS_MAX: u64 = 600;

/// The disk space an operation may use. The leader fixes it when proposing the entry, so all replicas reject the same
/// operations regardless of their own free space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct WriteBudget {
    /// Maximum disk usage per replica in bytes, including all copies that SQLite makes.
    pub bytes: u64,
    /// The size of the largest database in bytes, which bounds the pages an operation can modify.
    pub database: u64,
}

/// The clock and random seed that a transaction's statement sees.
#[derive(Debug, Clone, Copy)]
pub struct StepStamp {
    /// Log time, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Seeds `random()` and the other random functions.
    pub seed: u64,
}

/// Limits on one operation. The replica that receives a write stamps its settings into the command, so that all replicas
/// reject the same operations whatever their own settings are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteLimits {
    /// Maximum number of VDBE steps.
    pub steps: u64,
    /// Maximum size of the changed rows in bytes, counting both old and new versions. Also limits each temporary file.
    pub bytes: u64,
}

impl WriteLimits {
    /// The limits of a command without a stamp. Part of the execution version.
    pub const DEFAULT: WriteLimits = WriteLimits { steps: 500_000_000, bytes: 2 << 30 };

    /// Returns the stamp for a command.
    #[must_use]
    pub fn stamp(self) -> Option<WriteLimits> {
        (self != WriteLimits::DEFAULT).then_some(self)
    }

    /// Returns the factor by which the limits exceed the defaults, rounded up.
    #[must_use]
    pub fn scale(self) -> u64 {
        let default = WriteLimits::DEFAULT;
        self.steps.div_ceil(default.steps).max(self.bytes.div_ceil(default.bytes)).clamp(1, 1 << 10)
    }

    /// Returns how long an operation may run before it is considered to hang.
    #[must_use]
    pub fn time_max(self) -> Duration {
        Duration::from_secs(TIME_SECONDS_MAX * self.scale())
    }
}

/// A chosen entry, with everything that the engine needs to apply it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChosenEntry<'a> {
    /// The slot. The engine receives entries in slot order, without gaps.
    pub slot: Slot,
    /// Log time, in milliseconds since the Unix epoch. Never decreases, and serves as the current time in SQL.
    pub time_ms: u64,
    /// The seed for random numbers in SQL.
    pub seed: u64,
    /// The execution version (SQL semantics) for this entry; see `d3b_engine::EXECUTION`.
    pub execution: u32,
    /// The write budget, or `None` if there is ample free space and only the normal limits apply.
    pub budget: Option<WriteBudget>,
    /// An encoded [`Command`](crate::Command), or `None` for a no-op.
    pub command: Option<&'a [u8]>,
    /// Whether the entry has been voided. The engine rejects a voided entry without executing it.
    pub voided: bool,
}

/// The result of applying an entry.
#[derive(Debug, Clone, PartialEq)]
pub struct Applied {
    /// The slot of the entry.
    pub slot: Slot,
    /// The request that proposed the command, or `None` if the entry is a no-op or cannot be decoded.
    pub origin: Option<Origin>,
    /// The database the command resolved to at this slot, if any.
    pub database: Option<DatabaseId>,
    /// The outcome, or `None` if the entry is a no-op, or was applied before a restart and its result is no longer
    /// stored.
    pub outcome: Option<Outcome>,
    /// The slot at which the operation was executed. Earlier than `slot` for a duplicate request.
    pub executed_at: Slot,
    /// The database fingerprint after this entry, or `None` if the entry affects no database.
    pub fingerprint: Option<[u8; 16]>,
}

impl Applied {
    /// Returns the result of a no-op entry.
    #[must_use]
    pub fn nothing(slot: Slot) -> Applied {
        Applied { slot, origin: None, database: None, outcome: None, executed_at: slot, fingerprint: None }
    }

    /// Returns the database that [`Applied::fingerprint`] belongs to. The catalogue handles entries for unknown databases.
    #[must_use]
    pub fn stored_in(&self) -> DatabaseId {
        self.database.unwrap_or_else(DatabaseId::catalogue)
    }

    /// Returns the state that the entry produced, or `None` if it was not executed.
    #[must_use]
    pub fn state(&self) -> Option<RecordedState> {
        let is_rejected = matches!(self.outcome, Some(Err(_)));
        self.fingerprint.map(|fingerprint| RecordedState { database: self.stored_in(), fingerprint, is_rejected })
    }
}

/// The state that an entry produced. Backups record it, so that a replay can be checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedState {
    /// The database that applied the entry.
    pub database: DatabaseId,
    /// Its fingerprint after the entry.
    pub fingerprint: [u8; 16],
    /// Whether the outcome was an error.
    pub is_rejected: bool,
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

/// The entries that replicas must not finish while the cluster decides whether to cancel them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hold {
    /// The epoch of the configuration that holds them.
    pub epoch: u64,
    /// Their slots, or none if there is no hold.
    pub slots: Vec<Slot>,
}

/// What a replica knows about the entries of a [`Hold`]. It has not decided about the others yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldReport {
    /// See [`Hold::epoch`].
    pub epoch: u64,
    /// The entries that it has never applied, and will not apply in this epoch.
    pub promised: Vec<Slot>,
    /// The entries that it has applied, may have applied, or cannot hold.
    pub refused: Vec<Slot>,
}

/// The result of reading a fingerprint from a database file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FingerprintRead {
    /// The last slot that changed the database, and the fingerprint at that slot.
    After(Slot, [u8; 16]),
    /// The database is out of service or temporarily unreadable.
    Unserved,
    /// The file does not exist.
    Gone,
}
