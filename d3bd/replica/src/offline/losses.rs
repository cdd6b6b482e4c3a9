//! Finds what a surviving replica refers to but does not have, because only the lost replicas had it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

use d3b::api::ByteSize;
use d3b::{BlobReference, DatabaseName, FileId, MediaChange, Operation, Slot};
use d3b_driver::entries::{Needed, chosen_entry, operation_on_files};
use d3b_engine::Engine;
use d3b_paxos::types::Record;

use super::RecoverError;
use crate::storage::blobs::BlobStore;
use crate::storage::entry_blobs::blobs_needed_by;
use crate::storage::log::Survivor;

/// Everything that a recovery gives up, apart from the writes that never reached the replica.
#[derive(Debug, Default)]
pub(super) struct Losses {
    /// The entries that are not applied yet and are missing a file, each with its description. They must be voided.
    pub entries: BTreeMap<Slot, String>,
    /// The media files that a database lists. They must be deleted.
    pub media: Vec<LostMedia>,
    /// The databases that cannot be read, each with the reason. The operator decides about them.
    pub databases: Vec<(DatabaseName, String)>,
    /// Why the media bucket could not be checked. The files that may be there are kept.
    bucket_problem: Option<String>,
}

#[derive(Debug)]
pub(super) struct LostMedia {
    pub db: DatabaseName,
    pub file: FileId,
    size: u64,
    /// Whether the name may end up with another file, which must not be deleted.
    pub may_change: bool,
}

impl Losses {
    /// Reads the unapplied entries and the list of media files of every database. `had_bucket` says whether the replica has run
    /// with a media bucket.
    pub(super) fn find(
        survivor: &Survivor,
        engine: &mut Engine,
        blobs: &BlobStore,
        had_bucket: bool,
    ) -> Result<Losses, RecoverError> {
        let mut bucket_problem = None;
        let mut is_lost = |needed, blob: &BlobReference| {
            if blob.size == 0 || blobs.contains(&blob.digest) {
                return false;
            }
            let found = match blobs.bucket() {
                _ if needed == Needed::ToApply => return true,
                _ if bucket_problem.is_some() => return false,
                Some(bucket) => bucket.open(*blob, 0..1).map(|found| found.is_some()).map_err(|error| error.detail),
                None if had_bucket => Err("media.url is not set".to_owned()),
                None => Ok(false),
            };
            bucket_problem = found.clone().err();
            found == Ok(false)
        };
        let mut losses = Losses::default();
        // The names that pending entries give to other databases or files.
        let mut changing: BTreeSet<(DatabaseName, Option<FileId>)> = BTreeSet::new();
        let mut uploads = Vec::new();
        let parked: Vec<Record> = engine.parked().map(|slot| engine.parked_record(slot)).collect::<Result<_, _>>()?;
        for record in parked.into_iter().map(Ok).chain(survivor.records_after(engine.resume_after())) {
            let record = record?;
            let Some(operation) = operation_on_files(&record) else { continue };
            if survivor.configuration.voided.contains(record.slot)
                || engine.has_applied(&chosen_entry(&record, false))?
            {
                continue;
            }
            let mut lost = None;
            for (needed, blob) in blobs_needed_by(&operation, blobs) {
                // A restored database is worth having without some of its media files.
                if (needed == Needed::ToApply || media_change(&operation).is_some()) && is_lost(needed, &blob) {
                    lost = lost.filter(|(needed, _)| *needed == Needed::ToApply).or(Some((needed, blob)));
                }
            }
            let file = media_change(&operation).cloned();
            match (lost, file) {
                // The entry can be applied, and may have statements besides the file.
                (Some((Needed::Later, blob)), Some(file)) => {
                    uploads.push(LostMedia { db: operation.subject(), file, size: blob.size, may_change: false });
                }
                (Some((_, blob)), _) => _ = losses.entries.insert(record.slot, describe(&operation, blob)),
                (None, file) => {
                    changing.extend(operation.new_name().map(|name| (name.clone(), None)));
                    let changes_names = file.is_some() || matches!(operation, Operation::Catalogue(_));
                    changing.extend(changes_names.then(|| (operation.subject(), file)));
                }
            }
        }
        let readers = engine.readers();
        for id in readers.catalogue.ids().map_err(|rejection| io::Error::other(rejection.detail))? {
            let Some(db) = readers.catalogue.name_of(id).filter(|db| !db.is_catalogue()) else { continue };
            let files = match readers.images.media_files(id) {
                Ok(files) => files,
                // Its entry will create it, or has been listed.
                Err(_) if is_pending(engine, survivor, &db) => continue,
                Err(error) => {
                    losses.databases.push((db, error.to_string()));
                    continue;
                }
            };
            for (file, blob) in files {
                if is_lost(Needed::Later, &blob) {
                    losses.media.push(LostMedia { db: db.clone(), file, size: blob.size, may_change: false });
                } else if uploads.iter().any(|upload| upload.db == db && upload.file == file) {
                    // It stays if the upload is rejected.
                    changing.insert((db.clone(), Some(file)));
                }
            }
        }
        losses.media.extend(uploads);
        for lost in &mut losses.media {
            lost.may_change =
                [None, Some(lost.file.clone())].into_iter().any(|it| changing.contains(&(lost.db.clone(), it)));
        }
        Ok(Losses { bucket_problem, ..losses })
    }

    pub(super) fn print(&self, out: &mut dyn Write) -> io::Result<()> {
        if let Some(problem) = &self.bucket_problem {
            writeln!(out, "\nTHE MEDIA BUCKET WAS NOT CHECKED: {problem}")?;
            writeln!(out, "The files that may be there are kept. d3bctl status will name any that are lost.")?;
        }
        if self.entries.is_empty() && self.media.is_empty() && self.databases.is_empty() {
            return writeln!(out, "\nNo file that its databases or its log refer to is known to be lost.");
        }
        writeln!(out, "\nTHESE ARE LOST, because only the other replicas had them:")?;
        for (slot, what) in &self.entries {
            writeln!(out, "  * {what}; its entry in slot {slot} will be voided")?;
        }
        for LostMedia { db, file, size, may_change } in &self.media {
            let fate =
                if *may_change { "d3bctl status will show whether it must be deleted" } else { "it will be deleted" };
            writeln!(out, "  * database {db}: media file {:?} ({}); {fate}", file.as_str(), ByteSize(*size))?;
        }
        for (db, reason) in &self.databases {
            writeln!(out, "  * database {db}: {reason}; it stays out of service until you delete or restore it")?;
        }
        Ok(())
    }
}

/// Returns whether the entry that creates a database is still to be applied.
fn is_pending(engine: &Engine, survivor: &Survivor, db: &DatabaseName) -> bool {
    let created = engine.readers().catalogue.created(db.as_str()).ok().flatten();
    let is_replayed =
        |slot| slot > engine.resume_after() && slot <= survivor.last || engine.parked().any(|it| it == slot);
    created.is_some_and(is_replayed)
}

/// Returns the name of the media file that an operation stores or deletes.
fn media_change(operation: &Operation) -> Option<&FileId> {
    let (MediaChange::Upload { file_id, .. } | MediaChange::Delete { file_id }) = operation.batch()?.media.as_ref()?;
    Some(file_id)
}

fn describe(operation: &Operation, blob: BlobReference) -> String {
    let is_file = matches!(operation, Operation::Catalogue(_));
    let what = if is_file {
        "an uploaded or restored file, without which it stays empty or as it was"
    } else {
        "a large write or script"
    };
    format!("database {}: {what} ({})", operation.subject(), ByteSize(blob.size))
}
