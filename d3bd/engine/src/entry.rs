//! Decoded entries, and the result of [`crate::Engine::publish`].

use d3b::entry::{Applied, WriteBudget, WriteLimits};
use d3b::{Author, BlobReference, Counters, KeyedOperation, Slot};
use d3b_sqlite::random::EntrySource;

use crate::EXECUTION;

/// A decoded [`d3b::entry::ChosenEntry`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Entry<'a> {
    pub slot: Slot,
    pub time_ms: u64,
    pub seed: u64,
    /// The execution version whose rules apply.
    pub execution: u32,
    /// The operation's write budget; `None` if only the default limits apply.
    pub budget: Option<WriteBudget>,
    /// The operation's limits; `None` for the defaults.
    pub limits: Option<WriteLimits>,
    /// The database's storage quota as of this slot, in bytes.
    pub quota: Option<u64>,
    /// The operation's author, if recorded in the log.
    pub author: Option<&'a Author>,
    /// Whether duplicates are detected by a [`d3b::Serial`], in which case nothing is stored under the key.
    pub has_serial: bool,
    /// The client connection's counters from earlier operations.
    pub counters: Counters,
    pub keyed: &'a KeyedOperation,
}

/// The result of [`crate::Engine::publish`].
#[derive(Debug, Clone, PartialEq)]
pub struct ApplyResult {
    /// Outcomes of the entries applied since the last call, in slot order.
    pub applied: Vec<Applied>,
    /// An entry that is waiting for its blob. The caller fetches the blob and calls [`crate::Scheduler::retry`].
    pub needs_blob: Option<(Slot, BlobReference)>,
}

/// The clock and the random values that SQL sees, given a log time in milliseconds since the Unix epoch.
///
/// Upgrade tests need a rule that changes with the next execution version, which does not exist yet. Under that
/// version, the clock is truncated to whole seconds.
pub(crate) fn source(time_ms: u64, seed: u64, execution: u32) -> EntrySource {
    EntrySource::new(if execution > EXECUTION { time_ms - time_ms % 1_000 } else { time_ms }, seed)
}
