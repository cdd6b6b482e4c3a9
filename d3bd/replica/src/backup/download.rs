//! Downloads one database's part of this cluster's continuous backup: its copy, its files and its log entries.

use std::collections::BTreeSet;

use d3b::{ApiError, BlobReference, CatalogueChange, Code, DatabaseName, Operation, Slot, command};
use d3b_backup::archive::{LogRange, StagedRestore};
use d3b_backup::repository::{BackupFile, EntryScope, LoggedEntry};
use d3b_backup::restore::RestorePlan;
use d3b_paxos::types::{Payload, Record};

use super::{Unpacked, records};
use crate::api::backup_status::SEGMENT_BYTES;
use crate::error::io_error;
use crate::storage::blobs::{BlobPin, BlobStore};

/// Downloads what `plan` needs. `skipped` is the result of
/// [`skipped_writes`](d3b_engine::reader::LineageReader::skipped_writes); without it, every database's entries are needed.
/// Blocks.
///
/// # Errors
///
/// Fails if the store is unavailable, an object is missing or corrupt, or the disk is full.
pub(super) fn download(
    plan: &RestorePlan,
    skipped: Option<&BTreeSet<Slot>>,
    store: &BlobStore,
) -> Result<Unpacked, ApiError> {
    let mut header = plan.snapshot.header.clone();
    let mut pins = Vec::new();
    let mut log = Vec::new();
    let mut part = Vec::new();
    let mut part_bytes = 0;
    let mut first = header.from + 1;
    let visit = |slot: u64, entry: &LoggedEntry| -> Result<(), ApiError> {
        let is_last = slot == plan.slot;
        let role = match skipped {
            None => EntryRole::Executed,
            Some(skipped) if skipped.contains(&Slot(slot)) => EntryRole::Omitted,
            Some(_) if plan.selection.includes(&entry.scope) => EntryRole::Executed,
            Some(_) if matches!(entry.scope, EntryScope::Name(_) | EntryScope::Rename(_)) => EntryRole::KeyOnly,
            Some(_) => EntryRole::Omitted,
        };
        if role != EntryRole::Omitted || is_last {
            part.push(reduce(entry, role)?);
            part_bytes += entry.bytes.len();
        }
        if part_bytes >= SEGMENT_BYTES || is_last {
            let (blob, pin) = store.put(&records::encode(&std::mem::take(&mut part))).map_err(io_error)?;
            pins.push(pin);
            log.push((LogRange { first, last: slot }, blob.digest));
            first = slot + 1;
            part_bytes = 0;
        }
        Ok(())
    };
    let files = if skipped.is_some() { plan.read_selected_log(visit) } else { plan.read_log(visit) }?;
    for file in &files {
        pins.push(download_file(plan, file, store)?);
    }
    header.slot = plan.slot;
    header.blobs = files.iter().map(|file| file.blob.into()).collect();
    let mut unpacked = Unpacked::from_list(StagedRestore { header, log, voided: plan.voided.clone() }, store)?;
    unpacked.is_sparse = skipped.is_some();
    drop(pins);
    Ok(unpacked)
}

/// What the replay needs of an entry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EntryRole {
    Executed,
    /// A catalogue change of another database. It matters only because a later change that reuses its key is rejected.
    KeyOnly,
    Omitted,
}

/// Decodes an entry, and removes what the replay does not need.
fn reduce(entry: &LoggedEntry, role: EntryRole) -> Result<Record, ApiError> {
    let malformed =
        |cause: String| ApiError::new(Code::DigestMismatch, format!("malformed entry in the backup: {cause}"));
    let mut record: Record = postcard::from_bytes(&entry.bytes).map_err(|error| malformed(error.to_string()))?;
    match (role, &record.entry.payload) {
        (EntryRole::KeyOnly, Payload::Command(bytes)) => {
            let mut decoded = command::decode(bytes).map_err(|error| malformed(error.to_string()))?;
            // This change is rejected, and stored under the same key.
            let change = CatalogueChange::Delete { name: DatabaseName::catalogue(), discard_keys: true };
            decoded.keyed.operation = Operation::Catalogue(change);
            record.entry.payload = Payload::Command(command::encode(&decoded).into());
        }
        (EntryRole::Omitted, _) => record.entry.payload = Payload::Noop,
        (EntryRole::Executed | EntryRole::KeyOnly, _) => {}
    }
    Ok(record)
}

/// Copies a file to the blob store, unless it is already there.
fn download_file(plan: &RestorePlan, file: &BackupFile, store: &BlobStore) -> Result<BlobPin, ApiError> {
    let BlobReference { digest, size } = file.blob;
    let pin = store.pin(&digest);
    if !store.contains(&digest) {
        store.space().and_then(|space| space.for_file(size)).map_err(io_error)?;
        let mut writer = store.writer(size).map_err(io_error)?;
        plan.read_file(file, |part| writer.write(&part).map_err(io_error))?;
        writer.finish().map_err(io_error)?;
    }
    Ok(pin)
}
