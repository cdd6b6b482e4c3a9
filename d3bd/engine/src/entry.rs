//! An entry whose command is decoded, and the result of [`crate::Engine::publish`].

use d3b::entry::{Applied, WriteBudget};
use d3b::{Author, BlobReference, Counters, KeyedOperation, Slot};
use d3b_sqlite::vfs::{self, EntryClock};

use crate::EXECUTION;

/// A decoded [`d3b::entry::ChosenEntry`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Entry<'a> {
    pub slot: Slot,
    pub time_ms: u64,
    pub seed: u64,
    /// The execution version whose rules hold.
    pub execution: u32,
    /// What the operation may write; `None` if only the usual limits hold.
    pub budget: Option<WriteBudget>,
    /// Who sent the operation, if the log tells it.
    pub author: Option<&'a Author>,
    /// Whether repetitions are recognized by a [`d3b::Serial`], so that nothing is stored under the key.
    pub has_serial: bool,
    /// What the client's connection remembers of earlier operations.
    pub counters: Counters,
    pub keyed: &'a KeyedOperation,
}

/// The result of [`crate::Engine::publish`].
#[derive(Debug, Clone, PartialEq)]
pub struct ApplyResult {
    /// What came of the entries that were applied since the last call, in the order of slots.
    pub applied: Vec<Applied>,
    /// An entry that waits for its blob. The caller fetches the blob, and calls [`crate::Engine::retry`].
    pub needs_blob: Option<(Slot, BlobReference)>,
}

/// Shows SQL on this thread a log time, in milliseconds since 1970.
///
/// The next execution version does not exist yet, but tests of updates need a rule that changes with it. This is the one: SQL
/// sees whole seconds.
pub(crate) fn set_clock(time_ms: u64, execution: u32) -> EntryClock {
    vfs::enter_entry(if execution > EXECUTION { time_ms - time_ms % 1_000 } else { time_ms })
}
