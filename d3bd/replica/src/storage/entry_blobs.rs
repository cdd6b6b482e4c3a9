//! Finds the blobs that a log record references, including those listed in a restore manifest.

use d3b::restore::{self, RestoreManifest};
use d3b::{BlobReference, CatalogueChange, CatalogueOperation, Operation};
use d3b_driver::entries::{Needed, blob_named_by, operation_on_files};
use d3b_engine::Blobs;
use d3b_paxos::types::Record;

/// Returns the blobs that a record's operation needs. See [`blobs_needed_by`].
#[must_use]
pub fn blobs_of(record: &Record, blobs: &dyn Blobs) -> Vec<(Needed, BlobReference)> {
    operation_on_files(record).map_or_else(Vec::new, |operation| blobs_needed_by(&operation, blobs))
}

/// Returns the blobs that an operation needs.
///
/// For a restore, this includes the files listed in its manifest. They are omitted if the manifest is not available
/// locally, in which case this replica has not fetched them for this operation either.
#[must_use]
pub fn blobs_needed_by(operation: &Operation, blobs: &dyn Blobs) -> Vec<(Needed, BlobReference)> {
    let Some(first) = blob_named_by(operation) else { return Vec::new() };
    let mut all = vec![first];
    if let Operation::Catalogue(CatalogueOperation::Restore { manifest }) = operation
        && let Some(manifest) = read_manifest(manifest, blobs)
    {
        all.extend(manifest.files().map(|file| (Needed::ToApply, file)));
        all.extend(manifest.media.iter().map(|file| (Needed::Later, *file)));
    }
    if let Operation::Catalogue(CatalogueOperation::Databases(CatalogueChange::RestoreDatabase { media, .. })) =
        operation
    {
        all.extend(media.iter().map(|file| (Needed::Later, *file)));
    }
    all
}

/// Reads a manifest. Returns `None` if it is missing or invalid.
fn read_manifest(manifest: &BlobReference, blobs: &dyn Blobs) -> Option<RestoreManifest> {
    if manifest.size > restore::BYTES_MAX {
        return None;
    }
    let bytes = std::fs::read(blobs.path(&manifest.digest)?).ok()?;
    if d3b::Digest::of(&bytes) != manifest.digest {
        blobs.set_aside(&manifest.digest);
        return None;
    }
    RestoreManifest::decode(&bytes).ok()
}
