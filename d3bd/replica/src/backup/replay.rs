//! Brings the databases of an archive to one slot: a separate engine applies the archive's log to them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use d3b::access::Accounts;
use d3b::api::LeftOut;
use d3b::entry::ChosenEntry;
use d3b::restore::{RestoreManifest, RestorePoint, RestoredDatabase};
use d3b::{ApiError, BlobReference, Code, DatabaseId, DatabaseName, Slot};
use d3b_engine::snapshot::leave_out;
use d3b_engine::{Blobs as _, CheckError, Engine, Fatal, SnapshotError, check_restorable, checksum};
use d3b_paxos::types::{Payload, Record};

use super::{Unpacked, records};
use crate::error::io_error;
use crate::storage::blobs::{BlobStore, Kept};
use d3b_driver::entries::chosen_entry;

/// What to restore.
#[derive(Debug, Clone)]
pub struct RestoreWish {
    pub point: RestorePoint,
    /// Only the database with the first name, under the second one.
    pub database: Option<(DatabaseName, DatabaseName)>,
}

/// The restored files, which are blobs now and all stand at one slot.
pub(crate) struct RestoredFiles {
    pub(crate) manifest: RestoreManifest,
    /// The blob that holds the manifest.
    pub(crate) reference: BlobReference,
    /// The log time of the slot, in milliseconds since 1970.
    pub(crate) time_ms: u64,
    /// The owner, if one database is restored.
    pub(crate) owner: String,
    /// The backup's accounts and tokens at the slot.
    pub(crate) accounts: Arc<Accounts>,
    /// Databases that cannot be restored.
    pub(crate) left_out: Vec<LeftOut>,
    /// Databases that are restored from a copy that the backup marks as corrupt.
    pub(crate) unverified: Vec<LeftOut>,
    /// Protects the manifest and every file from garbage collection.
    pub(crate) kept: Vec<Kept>,
}

/// Applies the archive's log up to the wanted state, and writes the resulting files to the blob store. Blocks.
///
/// # Errors
/// The archive does not contain the wanted state or a file that is needed for it, the archive is damaged, or this
/// replica's disk is full.
pub(crate) fn replay(unpacked: &Unpacked, wish: &RestoreWish, store: &BlobStore) -> Result<RestoredFiles, ApiError> {
    let log = ArchivedLog { unpacked };
    let (slot, time_ms) = log.find(wish.point)?;
    // The restore of one database lacks the files of the others, and the engine would log them as damage of this replica.
    let _quiet =
        wish.database.as_ref().map(|_| tracing::subscriber::set_default(tracing::subscriber::NoSubscriber::new()));
    let mut engine = Engine::open(&unpacked.databases(), d3b_engine::Options::default()).map_err(unusable)?;
    if engine.resume_after().0 != unpacked.header.from {
        return Err(corrupt("its catalogue stands at another slot than its header says"));
    }
    let voided = log.voided()?;
    log.each(slot, &mut |records| apply(&mut engine, records, &voided, unpacked))?;
    if engine.applied() != slot {
        return Err(corrupt("its log has gaps"));
    }
    let only = wish.database.as_ref().map(|(name, _)| name);
    let described = only.map(|name| engine.readers().describe().database(name)).transpose().map_err(|rejection| {
        ApiError { detail: format!("at slot {slot} of the backup, {}", rejection.detail), ..rejection.into() }
    })?;
    let restored = Collecting { unpacked, store, kept: Vec::new() }.collect(engine, only, slot, time_ms)?;
    Ok(RestoredFiles { owner: described.map(|database| database.owner).unwrap_or_default(), ..restored })
}

fn corrupt(problem: &str) -> ApiError {
    ApiError::new(Code::DigestMismatch, format!("the backup is damaged: {problem}")).with_hint("nothing was restored")
}

/// Translates a fatal error of the separate engine. It only concerns the files of the archive, so this replica goes on.
fn unusable(fatal: Fatal) -> ApiError {
    match fatal {
        Fatal::Execution { slot, execution, .. } => ApiError::new(
            Code::BadRequest,
            format!("the backup's log must be applied from slot {slot} on with execution version {execution}"),
        )
        .with_hint("restore it with the version of d3b that took it"),
        Fatal::Io { source, .. } => io_error(source),
        other => {
            let text = crate::error::with_causes(&other);
            ApiError::new(Code::DigestMismatch, format!("the backup cannot be used: {text}"))
                .with_hint("nothing was restored")
        }
    }
}

fn apply(
    engine: &mut Engine,
    records: &[Record],
    voided: &BTreeSet<Slot>,
    unpacked: &Unpacked,
) -> Result<(), ApiError> {
    let last = records.last().map_or(engine.applied(), |record| record.slot);
    while engine.applied() < last {
        let queued = engine.queued();
        let rest = records.iter().filter(|record| record.slot > queued);
        let entries: Vec<ChosenEntry<'_>> =
            rest.map(|record| chosen_entry(record, voided.contains(&record.slot))).collect();
        let progress = engine.apply(&entries, unpacked).map_err(unusable)?;
        if engine.load().without_room > 0 {
            return Err(ApiError::new(Code::DiskFull, "the disk has no room for the databases of the backup")
                .with_hint("nothing was restored; free space here, see d3b-recovery(7)"));
        }
        if engine.load().suspended > 0 {
            let detail = match engine.failed_entries().first() {
                Some(entry) => format!("slot {} of the backup's log cannot be applied", entry.slot),
                None => "a database of the backup cannot be written".to_owned(),
            };
            return Err(ApiError::new(Code::Internal, detail)
                .with_hint("nothing was restored; see this replica's log for the cause, or restore an earlier slot"));
        }
        if let Some((slot, blob)) = progress.needs_blob {
            let detail = format!(
                "slot {slot} needs a file that is in no archive, with {} bytes and SHA-256 {}",
                blob.size, blob.digest
            );
            return Err(ApiError::new(Code::NotFound, detail)
                .with_hint(format!("slots up to {} can be restored", slot.previous())));
        }
    }
    Ok(())
}

/// The log of the unpacked archives.
struct ArchivedLog<'a> {
    unpacked: &'a Unpacked,
}

impl ArchivedLog<'_> {
    /// Calls `visit` with the records that the copied databases may still lack, in order and up to a slot, in several
    /// parts.
    fn each(&self, upto: Slot, visit: &mut dyn FnMut(&[Record]) -> Result<(), ApiError>) -> Result<(), ApiError> {
        let mut next = self.unpacked.header.from + 1;
        for (first, (last, path)) in &self.unpacked.log {
            if *last < next || *first > upto.0 {
                continue;
            }
            if *first > next {
                return Err(corrupt("its log has gaps"));
            }
            let bytes = std::fs::read(path).map_err(io_error)?;
            let mut records = records::decode(&bytes, *first, *last).map_err(|problem| corrupt(&problem))?;
            records.retain(|record| (next..=upto.0).contains(&record.slot.0));
            visit(&records)?;
            next = last + 1;
        }
        Ok(())
    }

    /// The entries that the cluster has voided. A voided entry would end the process that applies it, so this also
    /// reads the log after the wanted slot: the cluster voids an entry later than it chooses it.
    fn voided(&self) -> Result<BTreeSet<Slot>, ApiError> {
        let mut voided: BTreeSet<Slot> = self.unpacked.voided.iter().copied().map(Slot).collect();
        self.each(self.last(), &mut |records| {
            for record in records {
                if let Payload::Configuration(configuration) = &record.entry.payload {
                    voided.extend(configuration.voided.slots());
                }
            }
            Ok(())
        })?;
        Ok(voided)
    }

    fn last(&self) -> Slot {
        let lasts = self.unpacked.log.values().map(|(last, _)| *last);
        Slot(lasts.max().unwrap_or_default().max(self.unpacked.header.slot))
    }

    /// Finds the wanted slot and its log time. The state after an entry lasts until the next entry, and that after the last
    /// one until the newest archive was taken.
    fn find(&self, point: RestorePoint) -> Result<(Slot, u64), ApiError> {
        let header = &self.unpacked.header;
        let least = header.slot_min();
        let last = self.last();
        let upto = match point {
            RestorePoint::End => Slot(header.slot),
            RestorePoint::Slot(slot) => Slot(slot),
            RestorePoint::Time(_) => last,
        };
        // Log time never falls, except that some entries have none.
        let mut time_ms = 0;
        let mut least_ms = 0;
        let mut found = None;
        let mut visit = |slot: Slot, entry_ms: u64| {
            time_ms = entry_ms.max(time_ms);
            if slot.0 <= least {
                least_ms = time_ms;
            }
            let is_wanted = match point {
                RestorePoint::End => true,
                RestorePoint::Slot(wanted) => slot.0 == wanted,
                RestorePoint::Time(wanted_ms) => time_ms <= wanted_ms,
            };
            if slot.0 >= least && is_wanted {
                found = Some((slot, time_ms));
            }
        };
        visit(Slot(header.from), header.from_ms);
        self.each(upto, &mut |records| {
            records.iter().for_each(|record| visit(record.slot, record.entry.stamp.time_ms));
            Ok(())
        })?;
        let end_ms = time_ms.max(self.unpacked.taken_ms);
        let is_later = matches!(point, RestorePoint::Time(wanted_ms) if wanted_ms > end_ms);
        if let Some(found) = found.filter(|_| !is_later) {
            return Ok(found);
        }
        let detail = match point {
            RestorePoint::End => return Err(corrupt("its log has gaps")),
            RestorePoint::Slot(slot) => {
                format!("slot {slot} cannot be restored: the archive reaches from slot {least} to {last}")
            }
            RestorePoint::Time(_) => {
                let [from, to] = [least_ms, end_ms].map(d3b::time::rfc3339);
                format!("that time cannot be restored: the archive reaches from {from} to {to}")
            }
        };
        Err(ApiError::new(Code::BadRequest, detail)
            .with_hint("an earlier backup reaches further back, --log with a later one further on"))
    }
}

/// Writes the restored files to the blob store.
struct Collecting<'a> {
    unpacked: &'a Unpacked,
    store: &'a BlobStore,
    kept: Vec<Kept>,
}

impl Collecting<'_> {
    fn collect(
        mut self,
        mut engine: Engine,
        only: Option<&DatabaseName>,
        slot: Slot,
        time_ms: u64,
    ) -> Result<RestoredFiles, ApiError> {
        let accounts = engine.readers().accounts()?;
        let mut source = engine.begin_snapshot().map_err(unusable)?;
        // No connection may be open when a file is moved.
        drop(engine);
        source.accept_corrupt();
        let mut pace = |bytes| self.store.room()?.for_file(bytes);
        let copies = self.unpacked.copies();
        let path = copies.join("catalogue");
        let (_, listed) = source.copy_catalogue(&path, &mut pace).map_err(uncopied)?;
        let mut databases = Vec::new();
        let mut left_out = Vec::new();
        let mut ids = Vec::new();
        let staged = self.unpacked.header.databases.iter().filter(|it| self.unpacked.is_staged(&it.file.sha256));
        let (staged, mut media): (BTreeMap<_, _>, _) = (staged.map(|it| (&it.id, it)).collect(), BTreeMap::new());
        for one in listed.into_iter().filter(|one| only.is_none_or(|name| name == one.name())) {
            let id = one.id().to_string();
            let path = copies.join(&id);
            let known = staged.get(&id);
            let mut pace = |bytes| self.store.room()?.for_file(bytes);
            let copied = source.copy(
                &one,
                &path,
                |slot| only.is_none() && known.is_some_and(|known| known.slot == slot.0),
                &mut pace,
            );
            // If no entry has changed the database, the staged file is the result. Its working copy is checked in its place.
            let unchanged = known.filter(|_| copied.as_ref().is_ok_and(|copied| !copied.written));
            let working = self.unpacked.databases().join(format!("{id}.sqlite3"));
            if unchanged.is_some() {
                checksum::rename(&working, &path).map_err(io_error)?;
            }
            let problem = match copied {
                Ok(_) => match check_restorable(&path, one.id()) {
                    Ok(()) => {
                        d3b_engine::media_of_file(&path, &mut |file| _ = media.insert(file.digest, file))
                            .map_err(|error| corrupt(&error.to_string()))?;
                        let file = match unchanged {
                            Some(known) => self.keep(known.file.into()),
                            None => self.add(self.store.import_database(&path, &mut |_| Ok(())))?,
                        };
                        // They only take room now.
                        checksum::discard(&path);
                        checksum::discard(&working);
                        databases.push(RestoredDatabase { id: one.id(), name: one.name().clone(), file });
                        continue;
                    }
                    Err(CheckError::Rejected(rejection)) => rejection.detail,
                    Err(local) => return Err(local.into_rejection().into()),
                },
                Err(corrupt @ SnapshotError::Corrupt { .. }) => corrupt.to_string(),
                Err(error) => return Err(uncopied(error)),
            };
            let name = one.name().to_string();
            // The backup may know more about it.
            let known = self.unpacked.header.left_out.iter().find(|known| known.id == id);
            left_out.push(LeftOut { problem: known.map_or(problem, |known| known.problem.clone()), id, name });
            ids.push(one.id());
        }
        if !ids.is_empty() {
            leave_out(&path, &ids).map_err(|error| corrupt(&error.to_string()))?;
        }
        let catalogue = self.add(self.store.import_database(&path, &mut |_| Ok(())))?;
        let media: Vec<BlobReference> = media.into_values().collect();
        for reference in &media {
            let path = self.unpacked.path(&reference.digest).ok_or_else(|| {
                let detail = format!(
                    "media files that existed at slot {slot} are in no archive: they were deleted before the later backup \
                     was taken"
                );
                ApiError::new(Code::NotFound, detail).with_hint("another slot may have all of its files")
            })?;
            let is_staged = self.unpacked.is_staged(&reference.digest);
            if *reference != if is_staged { self.keep(*reference) } else { self.import(&path)? } {
                return Err(corrupt("a media file has another size than its database says"));
            }
        }
        let is_restored =
            |id: &str| id == DatabaseId::catalogue().to_string() || databases.iter().any(|it| it.id.to_string() == id);
        let marked =
            self.unpacked.header.databases.iter().filter_map(|it| {
                Some(LeftOut { problem: it.damage.clone()?, id: it.id.clone(), name: it.name.clone() })
            });
        let unverified = marked.filter(|it| is_restored(&it.id)).collect();
        let cluster = self.unpacked.header.cluster.clone();
        let manifest = RestoreManifest { cluster, slot, catalogue, databases, media };
        let (reference, kept) = self.store.put(&manifest.encode()).map_err(io_error)?;
        self.kept.push(kept);
        Ok(RestoredFiles {
            manifest,
            reference,
            time_ms,
            owner: String::new(),
            accounts,
            left_out,
            unverified,
            kept: self.kept,
        })
    }

    fn keep(&mut self, file: BlobReference) -> BlobReference {
        self.kept.push(self.store.keep(&file.digest));
        file
    }

    fn import(&mut self, path: &Path) -> Result<BlobReference, ApiError> {
        self.add(self.store.import(path, &mut |_| Ok(())))
    }

    fn add(&mut self, imported: std::io::Result<(BlobReference, Kept)>) -> Result<BlobReference, ApiError> {
        let (reference, kept) = imported.map_err(io_error)?;
        self.kept.push(kept);
        Ok(reference)
    }
}

fn uncopied(error: SnapshotError) -> ApiError {
    match error {
        SnapshotError::Io { source, .. } | SnapshotError::Abandoned(source) => io_error(source),
        other => corrupt(&crate::error::with_causes(&other)),
    }
}
