//! Brings an archive's databases to a common slot by applying the archived log, see [`Replay`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use d3b::access::Accounts;
use d3b::api::CorruptDatabase;
use d3b::restore::{RestoreManifest, RestorePoint, RestoredDatabase};
use d3b::{ApiError, BlobReference, Code, DatabaseId, DatabaseName, Retry, Slot};
use d3b_backup::archive::ArchivedDatabase;
use d3b_engine::reader::CancelToken;
use d3b_engine::snapshot::{Listed, leave_out};
use d3b_engine::{
    Blobs as _, CheckError, DatabaseError, DatabaseImage, Fatal, Options, Replay, ReplayError, ReplayScope,
    SnapshotSource, check_restorable, checksum,
};
use d3b_paxos::types::{Payload, Record};

use super::records::{self, ArchivedRecord};
use super::unpack::Unpacked;
use crate::error::io_error;
use crate::storage::blobs::BlobPin;
use crate::storage::copies;
use d3b_driver::entries::chosen_entry;

/// Fails once nobody waits for a copy.
pub(crate) type CancelCheck<'a> = &'a dyn Fn() -> std::io::Result<()>;

/// What to restore.
#[derive(Debug, Clone)]
pub struct RestoreTarget {
    pub point: RestorePoint,
    /// Restore only this database, as `(name in the backup, new name)`.
    pub database: Option<(DatabaseName, DatabaseName)>,
    /// Whether to restore a database even if the replay does not reproduce its recorded fingerprint.
    pub accepts_mismatch: bool,
}

/// The restored files, stored as blobs and all at the same slot.
pub(crate) struct RestoredFiles {
    pub(crate) manifest: RestoreManifest,
    /// The blob that holds the manifest.
    pub(crate) reference: BlobReference,
    /// Log time at the restored slot, in milliseconds since the Unix epoch.
    pub(crate) time_ms: u64,
    /// The database's owner, if a single database is restored.
    pub(crate) owner: String,
    /// The backup's accounts and tokens at the slot.
    pub(crate) accounts: Arc<Accounts>,
    /// Databases that cannot be restored.
    pub(crate) omitted: Vec<CorruptDatabase>,
    /// Databases that are restored from a copy that the backup marks as corrupt, or despite a fingerprint mismatch.
    pub(crate) unverified: Vec<CorruptDatabase>,
    /// Pins the manifest and every file against garbage collection.
    pub(crate) pins: Vec<BlobPin>,
}

/// Applies the archived log up to the recovery point and writes the resulting files to the blob store. Blocks, and
/// stops early if `check` fails.
///
/// # Errors
///
/// Fails if the archive does not cover the recovery point, is missing a required file or is corrupt, or if the disk is
/// full or faulty. A database that cannot be restored is not an error, but is listed in [`RestoredFiles::omitted`].
pub(crate) fn replay(
    unpacked: &Unpacked,
    target: &RestoreTarget,
    check: CancelCheck<'_>,
) -> Result<RestoredFiles, ApiError> {
    // A single-database restore does not have the other databases' files, which the engine would log as local
    // corruption.
    let quiet =
        target.database.as_ref().map(|_| tracing::subscriber::set_default(tracing::subscriber::NoSubscriber::new()));
    let restored = apply_log(unpacked, target, check);
    drop(quiet);
    // A client that retries does not show the error until its timeout.
    if let Some(error) = restored.as_ref().err().filter(|error| error.code.retry() != Retry::Never && check().is_ok()) {
        tracing::warn!(error = error.detail, recurring = true, "cannot replay a backup");
    }
    restored
}

fn apply_log(unpacked: &Unpacked, target: &RestoreTarget, check: CancelCheck<'_>) -> Result<RestoredFiles, ApiError> {
    let (slot, time_ms) = unpacked.resolve(target.point)?;
    let mut replay =
        Replay::open(&unpacked.databases(), unpacked.scope.clone(), Options::default()).map_err(unusable)?;
    if replay.engine.resume_after().0 != unpacked.header.from {
        return Err(corrupt("the catalogue's slot does not match the header"));
    }
    let voided = unpacked.voided_slots()?;
    let parked = replay.engine.parked().map(|slot| replay.engine.parked_record(slot));
    let parked = parked.collect::<Result<Vec<Record>, _>>().map_err(unusable)?;
    let entries: Vec<_> = parked.iter().map(|it| chosen_entry(it, voided.contains(&it.slot))).collect();
    replay.apply_parked(&entries, unpacked).map_err(not_replayed)?;
    unpacked.read_log(slot, |records| {
        check().map_err(io_error)?;
        let entries: Vec<_> = records.iter().map(|(it, _)| chosen_entry(it, voided.contains(&it.slot))).collect();
        let recorded = |slot| records[records.binary_search_by_key(&slot, |(it, _)| it.slot).ok()?].1;
        replay.apply(&entries, recorded, unpacked).map_err(not_replayed)
    })?;
    replay.finish(unpacked).map_err(not_replayed)?;
    if replay.engine.applied() != slot {
        return Err(corrupt("the log has gaps"));
    }
    collect(unpacked, replay, target, time_ms, check)
}

fn corrupt(reason: &str) -> ApiError {
    ApiError::new(Code::DigestMismatch, format!("the backup is corrupt: {reason}")).with_hint("nothing was restored")
}

/// Converts a fatal error of the temporary engine. It affects only the archive's files, so the replica keeps running.
fn unusable(fatal: Fatal) -> ApiError {
    match fatal {
        Fatal::Execution { slot, execution, .. } => ApiError::new(
            Code::BadRequest,
            format!("the backup's log requires execution version {execution} from slot {slot} onwards"),
        )
        .with_hint("restore it with the d3b version that created it"),
        Fatal::Io { source, .. } => io_error(source),
        Fatal::Sqlite { source, .. } => copy_error(source.into()),
        other => {
            let text = crate::error::with_causes(&other);
            ApiError::new(Code::DigestMismatch, format!("the backup cannot be used: {text}"))
                .with_hint("nothing was restored")
        }
    }
}

fn not_replayed(error: ReplayError) -> ApiError {
    let detail = format!("cannot replay the backup's log: {error}");
    match error {
        ReplayError::Apply(fatal) => unusable(fatal),
        ReplayError::Database(error) => copy_error(error),
        ReplayError::DiskFull => ApiError::new(Code::DiskFull, detail)
            .with_hint("nothing was restored; free up disk space on this replica; see d3b-recovery(7)"),
        ReplayError::MissingFile(slot, _) => {
            ApiError::new(Code::NotFound, detail).with_hint(format!("slots up to {} can be restored", slot.previous()))
        }
        _ => ApiError::new(Code::Internal, detail)
            .with_hint("nothing was restored; see this replica's log for the cause, or restore an earlier slot"),
    }
}

impl Unpacked {
    /// Calls `visit` with batches of the records that the database copies may be missing, in order, up to `upto`.
    fn read_log(
        &self,
        upto: Slot,
        mut visit: impl FnMut(&[ArchivedRecord]) -> Result<(), ApiError>,
    ) -> Result<(), ApiError> {
        let mut next = self.header.from + 1;
        for (first, (last, path)) in &self.log {
            if *last < next || *first > upto.0 {
                continue;
            }
            if *first > next {
                return Err(corrupt("the log has gaps"));
            }
            let bytes = std::fs::read(path).map_err(io_error)?;
            let is_sparse = self.scope != ReplayScope::All;
            let mut records = records::decode(&bytes, *first, *last, is_sparse).map_err(|reason| corrupt(&reason))?;
            records.retain(|(record, _)| (next..=upto.0).contains(&record.slot.0));
            visit(&records)?;
            next = last + 1;
        }
        Ok(())
    }

    /// Returns the voided slots. Also reads past the recovery point, because an entry is voided after it is chosen and
    /// applying it would crash the process.
    fn voided_slots(&self) -> Result<BTreeSet<Slot>, ApiError> {
        let mut voided: BTreeSet<Slot> = self.voided.iter().copied().map(Slot).collect();
        self.read_log(self.last_slot(), |records| {
            for (record, _) in records {
                if let Payload::Configuration(configuration) = &record.entry.payload {
                    voided.extend(configuration.voided.slots());
                }
            }
            Ok(())
        })?;
        Ok(voided)
    }

    fn last_slot(&self) -> Slot {
        let lasts = self.log.values().map(|(last, _)| *last);
        Slot(lasts.max().unwrap_or_default().max(self.header.slot))
    }

    /// Resolves the recovery point to a slot and its log time. The state after an entry is valid until the next entry,
    /// and the final state until the newest archive was taken.
    fn resolve(&self, point: RestorePoint) -> Result<(Slot, u64), ApiError> {
        let header = &self.header;
        let least = header.slot_min();
        let last = self.last_slot();
        let upto = match point {
            RestorePoint::End => Slot(header.slot),
            RestorePoint::Slot(slot) => Slot(slot),
            RestorePoint::Time(_) => last,
        };
        // Log time is monotonic, but some entries have no timestamp.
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
        self.read_log(upto, |records| {
            records.iter().for_each(|(record, _)| visit(record.slot, record.entry.stamp.time_ms));
            Ok(())
        })?;
        let end_ms = time_ms.max(self.taken_ms);
        let is_later = matches!(point, RestorePoint::Time(wanted_ms) if wanted_ms > end_ms);
        if let Some(found) = found.filter(|_| !is_later) {
            return Ok(found);
        }
        let detail = match point {
            RestorePoint::End => return Err(corrupt("the log has gaps")),
            RestorePoint::Slot(slot) => {
                format!("slot {slot} cannot be restored: the archive covers slots {least} to {last}")
            }
            RestorePoint::Time(_) => {
                let [from, to] = [least_ms, end_ms].map(d3b::time::rfc3339);
                format!("that time cannot be restored: the archive covers {from} to {to}")
            }
        };
        Err(ApiError::new(Code::BadRequest, detail)
            .with_hint("use an earlier backup to go further back, or add a later one with --log to go further forward"))
    }
}

/// Writes the restored files to the blob store.
fn collect(
    unpacked: &Unpacked,
    replay: Replay,
    target: &RestoreTarget,
    time_ms: u64,
    check: CancelCheck<'_>,
) -> Result<RestoredFiles, ApiError> {
    let Unpacked { header, store, .. } = unpacked;
    let Replay { mut engine, mismatches, stops, .. } = replay;
    let mut causes: BTreeMap<_, _> = mismatches.values().map(|slot| (*slot, ReplayError::Mismatch(*slot))).collect();
    causes.extend(stops);
    let mismatch = |id: DatabaseId| causes.get(mismatches.get(&id)?);
    let only = target.database.as_ref().map(|(name, _)| name);
    let slot = engine.applied();
    let described = only
        .map(|name| engine.readers().metadata.database(name, &CancelToken::detached()))
        .transpose()
        .map_err(|rejection| ApiError {
            detail: format!("at slot {slot} of the backup, {}", rejection.detail),
            ..rejection.into()
        })?;
    let owner = described.map(|database| database.owner).unwrap_or_default();
    let refusal =
        |cause: &ReplayError| format!("{cause}; an admin can accept the result with d3bctl restore --accept-mismatch");
    // The restore of one database does not use the catalogue, and may not have replayed all of its entries.
    if let Some(cause) = mismatch(DatabaseId::catalogue()).filter(|_| only.is_none() && !target.accepts_mismatch) {
        let detail = format!("the catalogue cannot be restored: {}", refusal(cause));
        return Err(ApiError::new(Code::DigestMismatch, detail).with_hint("nothing was restored"));
    }
    let accounts = engine.readers().catalogue.accounts()?;
    let mut source = engine.begin_snapshot().map_err(unusable)?;
    // No connection may be open when a file is moved.
    drop(engine);
    source.accepts_corrupt = true;
    let path = unpacked.copies().join("catalogue");
    let mut images = source.images().map_err(copy_error)?;
    let (listed, image) = images.next().expect("the catalogue comes first");
    let mut pace = |bytes| check().and_then(|()| store.space()?.for_file(bytes));
    image.and_then(|image| source.copy(&listed, image, &path, &mut pace)).map_err(copy_error)?;
    let mut pins = Vec::new();
    let mut keep = |(reference, pin): (BlobReference, BlobPin)| {
        pins.push(pin);
        reference
    };
    let mut databases = Vec::new();
    let mut omitted = Vec::new();
    let mut ids = Vec::new();
    let staged = header.databases.iter().filter(|it| unpacked.is_staged(&it.file.sha256));
    let staged: BTreeMap<_, _> = staged.filter(|_| only.is_none()).map(|it| (&it.id, it)).collect();
    let mut incomplete = Vec::new();
    let mut media = BTreeMap::new();
    for (listed, image) in images.filter(|(listed, _)| only.is_none_or(|name| *name == listed.name)) {
        let id = listed.id.to_string();
        let stored = match (image, mismatch(listed.id)) {
            (image, Some(cause @ ReplayError::Local(_))) if image.is_err() || !target.accepts_mismatch => {
                let hint = "the backup may be intact, so retry this database on another replica";
                if only.is_some() {
                    return Err(ApiError::new(Code::DatabaseFenced, cause.to_string()).with_hint(hint));
                }
                Err(DatabaseError::Corrupt(format!("{cause}; {hint}").into()))
            }
            // Without its upload, the database was never built.
            (Err(DatabaseError::Corrupt(_)), Some(cause @ (ReplayError::MissingFile(..) | ReplayError::Failed(_)))) => {
                Err(DatabaseError::Corrupt(cause.to_string().into()))
            }
            (Err(error), _) => Err(error),
            (Ok(_), Some(cause)) if !target.accepts_mismatch => Err(DatabaseError::Corrupt(refusal(cause).into())),
            (Ok(image), _) => image.media().and_then(|media| {
                Ok((media, store_database(unpacked, &source, &listed, image, staged.get(&id).copied(), check)?))
            }),
        };
        match stored.map_err(blame_backup) {
            Ok((mut files, file)) => {
                // The rows are worth restoring without the media files that the cluster had lost. And those that were
                // deleted between two archives must not fail the restore of other databases.
                let is_lost = |file: &mut BlobReference| {
                    (only.is_none() || header.lost.contains(&file.digest)) && unpacked.path(&file.digest).is_none()
                };
                let lost = files.extract_if(.., is_lost).count();
                if lost > 0 {
                    let problem = format!("the backup is missing {lost} of its media files");
                    incomplete.push(CorruptDatabase { problem, id, name: listed.name.to_string() });
                }
                media.extend(files.into_iter().map(|file| (file.digest, file)));
                databases.push(RestoredDatabase { id: listed.id, name: listed.name, file: keep(file) });
            }
            Err(DatabaseError::Corrupt(corruption)) => {
                // The backup may have recorded a more specific reason.
                let known = header.omitted.iter().find(|known| known.id == id);
                let problem = known.map_or(corruption.reason, |known| known.problem.clone());
                omitted.push(CorruptDatabase { problem, id, name: listed.name.to_string() });
                ids.push(listed.id);
            }
            Err(local) => return Err(copies::copy_error(local)),
        }
    }
    if !ids.is_empty() {
        leave_out(&path, &ids).map_err(copy_error)?;
    }
    let catalogue = keep(store.import_database(&path, &mut |_| check()).map_err(io_error)?);
    let media: Vec<BlobReference> = media.into_values().collect();
    for reference in &media {
        check().map_err(io_error)?;
        let path = unpacked.path(&reference.digest).ok_or_else(|| {
            let detail = format!(
                "media files that existed at slot {slot} are not in any archive, because they were deleted \
                 before the later backup was taken"
            );
            ApiError::new(Code::NotFound, detail).with_hint("try a different slot")
        })?;
        if unpacked.is_staged(&reference.digest) {
            keep((*reference, store.pin(&reference.digest)));
        } else if *reference != keep(store.import(&path).map_err(io_error)?) {
            return Err(corrupt("a media file's size does not match its database record"));
        }
    }
    let is_restored =
        |id: &str| id == DatabaseId::catalogue().to_string() || databases.iter().any(|it| it.id.to_string() == id);
    let marked = header.databases.iter().filter_map(|it| {
        Some(CorruptDatabase { problem: it.corruption.clone()?, id: it.id.clone(), name: it.name.clone() })
    });
    let catalogue_name = DatabaseName::catalogue();
    let restored = databases.iter().map(|it| (it.id, &it.name));
    let restored = restored.chain(only.is_none().then(|| (DatabaseId::catalogue(), &catalogue_name)));
    let accepted = restored.filter_map(|(id, name)| {
        let problem = mismatch(id)?.to_string();
        Some(CorruptDatabase { problem, id: id.to_string(), name: name.to_string() })
    });
    let mut unverified: Vec<_> = marked.filter(|it| is_restored(&it.id)).chain(accepted).collect();
    // A replacement inherits the media of a marked copy.
    incomplete.retain(|it| unverified.iter().all(|known| known.id != it.id));
    unverified.append(&mut incomplete);
    let cluster = header.cluster.clone();
    let manifest = RestoreManifest { cluster, slot, catalogue, databases, media };
    let reference = keep(store.put(&manifest.encode()).map_err(io_error)?);
    Ok(RestoredFiles { manifest, reference, time_ms, owner, accounts, omitted, unverified, pins })
}

/// Checks that a database can be restored, and moves it to the blob store. `staged` is its file there before the replay.
fn store_database(
    unpacked: &Unpacked,
    source: &SnapshotSource,
    listed: &Listed,
    image: DatabaseImage,
    staged: Option<&ArchivedDatabase>,
    check: CancelCheck<'_>,
) -> Result<(BlobReference, BlobPin), DatabaseError> {
    let path = unpacked.copies().join(listed.id.to_string());
    let working = unpacked.databases().join(format!("{}.sqlite3", listed.id));
    // If no entry changed the database, the staged file is the result. Its working copy is validated instead.
    let unchanged = staged.filter(|staged| staged.slot == image.slot().0);
    if unchanged.is_some() {
        drop(image);
        checksum::rename(&working, &path)?;
    } else {
        source
            .copy(listed, image, &path, &mut |bytes| check().and_then(|()| unpacked.store.space()?.for_file(bytes)))?;
    }
    check_restorable(&path, listed.id).map_err(|error| match error {
        CheckError::Rejected(rejection) => DatabaseError::Corrupt(rejection.detail.into()),
        CheckError::Io(error) => DatabaseError::Io(error),
        CheckError::Sqlite(error) => DatabaseError::Failed(error),
        local => std::io::Error::other(local).into(),
    })?;
    let stored = match unchanged {
        Some(staged) => (staged.file.into(), unpacked.store.pin(&staged.file.sha256)),
        None => unpacked.store.import_database(&path, &mut |_| check())?,
    };
    // Free the disk space early.
    checksum::discard(&path);
    checksum::discard(&working);
    Ok(stored)
}

/// Counts an error as corruption of the backup, unless it comes from this machine.
fn blame_backup(error: DatabaseError) -> DatabaseError {
    match error {
        // The restore has just created these files, so only their headers can make them read-only.
        DatabaseError::Failed(error) if error.sqlite_error_code() == Some(rusqlite::ErrorCode::ReadOnly) => {
            DatabaseError::Corrupt(error.to_string().into())
        }
        error => error.blame_file("a database cannot be read"),
    }
}

fn copy_error(error: DatabaseError) -> ApiError {
    match blame_backup(error) {
        DatabaseError::Corrupt(corruption) => corrupt(&corruption.reason),
        local => copies::copy_error(local),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_that_the_files_cause_blame_the_backup() {
        for (sql, code) in [
            ("SELECT * FROM missing", Code::DigestMismatch),
            ("PRAGMA query_only = ON; CREATE TABLE t(x)", Code::DigestMismatch),
            ("PRAGMA max_page_count = 1; CREATE TABLE t(x)", Code::DiskFull),
        ] {
            let connection = rusqlite::Connection::open_in_memory().unwrap();
            let error = connection.execute_batch(sql).unwrap_err();
            assert_eq!(copy_error(error.into()).code, code, "{sql}");
        }
    }
}
