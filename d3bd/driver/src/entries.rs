//! Converts log records for the engine and the blob store.

use d3b::command;
use d3b::entry::ChosenEntry;
use d3b::{BlobReference, Operation};
use d3b_paxos::types::{Payload, Record};

/// Converts a record into the engine's input. The engine rejects a `voided` entry instead of executing it.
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

/// When a blob must be available locally.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Needed {
    /// Before the entry that references it can be applied.
    ToApply,
    /// When a client reads it.
    Later,
}

/// Decodes a record's operation if it may add or remove a file reference.
#[must_use]
pub fn operation_on_files(record: &Record) -> Option<Operation> {
    match &record.entry.payload {
        Payload::Command(bytes) if !command::has_serial(bytes) => Some(command::decode(bytes).ok()?.keyed.operation),
        Payload::Noop | Payload::Configuration(_) | Payload::Command(_) => None,
    }
}

/// Returns the blob that an operation references. Replicas retain it for as long as they may still apply the operation.
#[must_use]
pub fn blob_named_by(operation: &Operation) -> Option<(Needed, BlobReference)> {
    let needed = if operation.needs_blob_to_apply() { Needed::ToApply } else { Needed::Later };
    Some((needed, operation.blob()?))
}
