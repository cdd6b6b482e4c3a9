//! Translates records of the log for the engine and for the blob store.

use d3b::command;
use d3b::entry::ChosenEntry;
use d3b::{BlobReference, Operation};
use d3b_paxos::types::{Payload, Record};

/// The record as the engine takes it. If it is `voided`, the engine refuses it instead of executing it.
#[must_use]
pub fn chosen_entry(record: &Record, voided: bool) -> ChosenEntry<'_> {
    let stamp = record.entry.stamp;
    let command = match &record.entry.payload {
        Payload::Noop | Payload::Configuration(_) => None,
        Payload::Command(bytes) => Some(&bytes[..]),
    };
    ChosenEntry {
        slot: record.slot,
        time_ms: stamp.time_ms,
        seed: stamp.seed,
        execution: stamp.execution,
        budget: stamp.budget,
        command,
        voided,
    }
}

/// When a blob must be on a replica's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Needed {
    /// Before the entry that names it can be applied.
    ToApply,
    /// When a client reads it.
    Later,
}

/// The operation of a record if it may name a file, or leave one without a reference.
#[must_use]
pub fn operation_on_files(record: &Record) -> Option<Operation> {
    match &record.entry.payload {
        Payload::Command(bytes) if command::may_concern_files(bytes) => {
            Some(command::decode(bytes).ok()?.keyed.operation)
        }
        Payload::Noop | Payload::Configuration(_) | Payload::Command(_) => None,
    }
}

/// The blob that a record's operation names, see [`blob_named_by`].
#[must_use]
pub fn blob_of(record: &Record) -> Option<(Needed, BlobReference)> {
    blob_named_by(&operation_on_files(record)?)
}

/// The blob that an operation names. Replicas keep its bytes as long as they may still apply the operation.
#[must_use]
pub fn blob_named_by(operation: &Operation) -> Option<(Needed, BlobReference)> {
    let needed = if operation.needs_blob_to_apply() { Needed::ToApply } else { Needed::Later };
    Some((needed, operation.blob()?))
}
