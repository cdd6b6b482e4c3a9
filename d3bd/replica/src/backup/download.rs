//! Downloads one database's part of this cluster's continuous backup: its copy, its files, its log entries and all
//! catalogue changes.

use std::collections::BTreeSet;

use d3b::{ApiError, BlobReference, Code, Slot};
use d3b_backup::archive::{LogRange, StagedRestore};
use d3b_backup::repository::{BackupFile, LoggedEntry};
use d3b_backup::restore::RestorePlan;
use d3b_engine::ReplayScope;
use d3b_paxos::types::{Payload, Record};

use super::{Unpacked, records};
use crate::error::io_error;
use crate::services::cluster::backup_status::SEGMENT_BYTES;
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
    let mut header = plan.snapshot.header.clone();
    let mut pins = Vec::new();
    let mut log = Vec::new();
    let mut part = Vec::new();
    let mut part_bytes = 0;
    let mut first = header.from + 1;
    let visit = |slot: u64, entry: &LoggedEntry| -> Result<(), ApiError> {
        let is_last = slot == plan.slot;
        let is_needed =
            skipped.is_none_or(|skipped| !skipped.contains(&Slot(slot)) && plan.selection.needs_entry(&entry.scope));
        if is_needed || is_last {
            let mut record: Record = postcard::from_bytes(&entry.bytes).map_err(|error| {
                ApiError::new(Code::DigestMismatch, format!("malformed entry in the backup: {error}"))
            })?;
            if !is_needed {
                // It only supplies the slot and time of the restore point.
                record.entry.payload = Payload::Noop;
            }
            part.push((record, entry.recorded));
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
    unpacked.scope = plan.selection.0.clone().map_or(ReplayScope::All, ReplayScope::Names);
    drop(pins);
    Ok(unpacked)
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
