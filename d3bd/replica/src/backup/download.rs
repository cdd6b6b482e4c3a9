//! Downloads one database's part of this cluster's continuous backup: its copy, its files, its log entries and all
//! catalogue changes.

use std::collections::BTreeSet;

use d3b::{ApiError, BlobReference, Code, EncodingError, Slot};
use d3b_backup::repository::{BackupFile, LoggedEntry};
use d3b_backup::restore::RestorePlan;
use d3b_engine::ReplayScope;
use d3b_paxos::types::{Payload, Record};

use super::records::ArchivedRecord;
use super::unpack::Unpacked;
use crate::error::io_error;
use crate::storage::blobs::{BlobPin, BlobStore};

/// Downloads what `plan` needs. `skipped` is the result of
/// [`skipped_writes`](d3b_engine::reader::CatalogueReader::skipped_writes); without it, every database's entries are needed.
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
    let encode = |slot, entry: &LoggedEntry| {
        if skipped.is_none_or(|skipped| !skipped.contains(&Slot(slot)) && plan.selection.needs_entry(&entry.scope)) {
            return Ok(Some(entry.encode()));
        }
        (slot == plan.slot).then(|| placeholder(entry)).transpose()
    };
    let mut pins = Vec::new();
    let (list, files) = plan.stage_log(skipped.is_some(), encode, |part| {
        let (blob, pin) = store.put(&part).map_err(io_error)?;
        pins.push(pin);
        Ok(blob.digest)
    })?;
    for file in &files {
        pins.push(download_file(plan, file, store)?);
    }
    Unpacked::from_list(list, plan.selection.0.clone().map_or(ReplayScope::All, ReplayScope::Names), store)
}

/// Encodes an entry that only supplies the slot and time of the restore point. It does not produce the recorded state.
fn placeholder(entry: &LoggedEntry) -> Result<Vec<u8>, ApiError> {
    let mut record: Record = postcard::from_bytes(&entry.bytes).map_err(|error| {
        ApiError::new(Code::DigestMismatch, format!("malformed entry in the backup: {}", EncodingError::from(error)))
    })?;
    record.entry.payload = Payload::Noop;
    Ok(postcard::to_vec::<ArchivedRecord>(&(record, None)).expect("a record is serializable"))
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
