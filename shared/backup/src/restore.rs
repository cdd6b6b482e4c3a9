//! Point-in-time recovery: finds and reads the objects needed for a restore point. Gaps and forks are errors; a
//! different point is never substituted.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::mem::take;
use std::sync::OnceLock;

use d3b::api::backup::{BackupSpan, BackupVerified};
use d3b::restore::RestorePoint;
use d3b::time::rfc3339;
use d3b::{ApiError, Code, Digest, Hasher, mutant};

use crate::archive::{Header, LogRange, StagedRestore, log_part};
use crate::repository::{
    BackupFile, EntryScope, FileIndex, LoggedEntry, Repository, SegmentName, SnapshotList, SnapshotName, corrupt, fork,
    gaps,
};
use crate::retention::unless_corrupt;

/// Approximate size of each log part of a [`StagedRestore`], in bytes.
const LOG_PART_BYTES: usize = 4 << 20;
/// How many parts of one file are read at a time. Several files are read concurrently.
const FILE_THREADS_MAX: usize = 3;

/// A listing of all snapshots and segments.
pub struct Inventory {
    repository: Repository,
    snapshots: Vec<SnapshotName>,
    segments: Vec<SegmentName>,
    /// The content digests of the trusted copies in the newest snapshot, by database ID and slot.
    newest_contents: OnceLock<BTreeMap<(String, u64), String>>,
}

impl Inventory {
    /// Lists the repository.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be listed.
    pub fn read(repository: &Repository) -> Result<Inventory, ApiError> {
        Inventory::with_log(repository, repository.snapshots()?, u64::MAX)
    }

    /// Lists only what a restore to `point` needs: the two snapshots before it, and the log up to the next snapshot.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be listed.
    pub fn read_around(repository: &Repository, point: RestorePoint) -> Result<Inventory, ApiError> {
        let mut snapshots = repository.snapshots()?;
        let before = snapshots.partition_point(|snapshot| match point {
            RestorePoint::End => true,
            RestorePoint::Slot(slot) => snapshot.slot <= slot,
            RestorePoint::Time(time_ms) => snapshot.time_ms <= time_ms,
        });
        let upto = snapshots.get(before).map_or(u64::MAX, |next| next.slot);
        snapshots.drain(..before.saturating_sub(2));
        Inventory::with_log(repository, snapshots, upto)
    }

    /// Lists the log from the oldest of `snapshots` up to the slot `upto`.
    fn with_log(repository: &Repository, snapshots: Vec<SnapshotName>, upto: u64) -> Result<Inventory, ApiError> {
        let segments = snapshots.first().map(|oldest| repository.segments(oldest.from, upto)).transpose()?;
        let segments = segments.unwrap_or_default();
        Ok(Inventory { repository: repository.clone(), snapshots, segments, newest_contents: OnceLock::new() })
    }

    /// Reads a snapshot. A copy is marked corrupt if the newest snapshot has different rows at the same slot, which
    /// means the copy predates a repair.
    fn read_snapshot(&self, name: &SnapshotName) -> Result<SnapshotList, ApiError> {
        let mut list = self.repository.read_snapshot(name)?;
        for copy in list.header.databases.iter_mut().filter(|copy| copy.contents.is_some() && copy.corruption.is_none())
        {
            let newest = self.newest_contents()?.get(&(copy.id.clone(), copy.slot));
            if newest.is_some_and(|newest| Some(newest) != copy.contents.as_ref()) {
                copy.corruption = Some(format!("a later snapshot has different rows at the same slot {}", copy.slot));
            }
        }
        Ok(list)
    }

    fn newest_contents(&self) -> Result<&BTreeMap<(String, u64), String>, ApiError> {
        if let Some(known) = self.newest_contents.get() {
            return Ok(known);
        }
        let newest = self.snapshots.last().map(|name| unless_corrupt(self.repository.read_snapshot(name)));
        let copies = newest.transpose()?.flatten().into_iter().flat_map(|list| list.header.databases);
        let trusted = copies.filter(|copy| copy.corruption.is_none());
        let contents = trusted.filter_map(|copy| Some(((copy.id, copy.slot), copy.contents?))).collect();
        Ok(self.newest_contents.get_or_init(|| contents))
    }

    /// Returns the last slot in the log. A snapshot may be ahead of it while the entries it needs are still being
    /// uploaded.
    pub fn end(&self) -> u64 {
        let ends = self.segments.iter().map(|it| it.last).chain(self.snapshots.iter().map(|it| it.from));
        ends.max().unwrap_or(0)
    }

    /// Returns the restorable time ranges, oldest first, judging by object names alone.
    pub fn spans(&self) -> Vec<BackupSpan> {
        let gaps = gaps(&self.segments, 0, u64::MAX);
        let mut spans = Vec::<BackupSpan>::new();
        for snapshot in &self.snapshots {
            let gap = gaps.iter().find(|(_, last)| *last > snapshot.from);
            let last_slot = gap.map_or(snapshot.from, |(first, _)| snapshot.from.max(first - 1));
            match spans.last_mut() {
                _ if last_slot < snapshot.slot => {}
                Some(span) if span.last_slot == last_slot => span.snapshots += 1,
                _ => {
                    let log = self.segments.iter().filter(|it| it.last > snapshot.from && it.last <= last_slot);
                    spans.push(BackupSpan {
                        cluster: self.repository.cluster.clone(),
                        first_slot: snapshot.slot,
                        first_time: rfc3339(snapshot.time_ms),
                        last_slot,
                        last_time: rfc3339(log.clone().map(|it| it.time_ms).fold(snapshot.time_ms, u64::max)),
                        snapshots: 1,
                        log_bytes: log.map(|it| it.size).sum(),
                    });
                }
            }
        }
        spans
    }

    /// Returns true if the log ends before `time_ms`, because the cluster has been idle or the backup is lagging.
    pub fn ends_before(&self, time_ms: u64) -> bool {
        let times = self.segments.iter().map(|it| it.time_ms).chain(self.snapshots.iter().map(|it| it.time_ms));
        times.max() < Some(time_ms)
    }

    /// Returns the last slot whose log time is at or before `time_ms`.
    ///
    /// # Errors
    ///
    /// Fails if the segment with that time cannot be read.
    pub fn slot_at(&self, time_ms: u64) -> Result<u64, ApiError> {
        let Some(later) = self.segments.iter().find(|segment| segment.time_ms > time_ms) else { return Ok(self.end()) };
        let entries = self.repository.read_segment(later)?.entries;
        Ok(later.first - 1 + entries.iter().take_while(|entry| entry.time_ms <= time_ms).count() as u64)
    }

    /// Plans a restore of one database or all of them, and takes a lease on the objects.
    ///
    /// # Errors
    ///
    /// Returns `not-found` if the backup does not cover the restore point, `digest-mismatch` if a required object is
    /// missing or corrupt, or an error from the store.
    pub fn plan(&self, point: RestorePoint, db: Option<&str>, now_ms: u64) -> Result<RestorePlan, ApiError> {
        let (slot, time_ms) = match point {
            RestorePoint::End => (self.end(), u64::MAX),
            RestorePoint::Slot(slot) => (slot, u64::MAX),
            RestorePoint::Time(time_ms) => (self.slot_at(time_ms)?, time_ms),
        };
        let is_reached = slot <= self.end() && (time_ms == u64::MAX || time_ms <= now_ms);
        let before = self.snapshots.iter().rev().filter(|it| is_reached && it.slot <= slot && it.time_ms <= time_ms);
        // Prefer intact snapshots: an older snapshot plus the log recovers data that was corrupt on the leader's disk.
        let is_intact = |name: &&SnapshotName| {
            let list = self.read_snapshot(name);
            !list.is_ok_and(|list| list.header.corrupt().any(|corrupt| db.is_none_or(|db| db == corrupt)))
        };
        let corrupt = before.clone().next().filter(|newest| !is_intact(newest));
        let mut first_error = None;
        for snapshot in before.clone().filter(is_intact).chain(before.filter(|name| !is_intact(name))) {
            let mut planned = self.plan_from(snapshot, slot, db, now_ms);
            if corrupt.is_some_and(|corrupt| corrupt != snapshot) {
                // A media file that is missing from the newer snapshot may be missing from the log before it too.
                planned = planned.and_then(|plan| plan.read_log(db.is_some(), |_, _| Ok(())).map(|_| plan));
            }
            match planned {
                Err(error) if error.code == Code::DigestMismatch => _ = first_error.get_or_insert(error),
                planned => return planned,
            }
        }
        Err(first_error.unwrap_or_else(|| {
            ApiError::new(Code::NotFound, "backup does not cover the requested restore point")
                .with_hint("d3bctl backup list shows the restorable time ranges; times without an offset are UTC")
        }))
    }

    fn plan_from(
        &self,
        name: &SnapshotName,
        slot: u64,
        db: Option<&str>,
        now_ms: u64,
    ) -> Result<RestorePlan, ApiError> {
        let repository = &self.repository;
        if !mutant!(GapIgnored) {
            check_gaps(&self.segments, name.from, slot)?;
        }
        // With read-only credentials there is no lease, and only the grace period protects the objects.
        let reader = repository.put("readers", &[name.from, now_ms], &[]).ok();
        let reader = ReaderLease { repository: repository.clone(), key: reader };
        if repository.horizon()? > name.from {
            return Err(ApiError::new(Code::NotFound, "the requested restore point has just expired"));
        }
        let mut snapshot = self.read_snapshot(name)?;
        let index = repository.files()?;
        let segments: Vec<_> =
            self.segments.iter().filter(|it| it.last > name.from && it.first <= slot).cloned().collect();
        let selection = Selection(db.map(|db| related_names(repository, &snapshot, &segments, db)).transpose()?);
        snapshot.files.retain(|file| selection.needs_file(file));
        snapshot.header.databases.retain(|it| it.name == d3b::DatabaseName::CATALOGUE || selection.has(&it.name));
        snapshot.files.iter().try_for_each(|file| repository.parts(&index, file).map(drop))?;
        let voided = self.voided(slot)?;
        Ok(RestorePlan { snapshot, slot, voided, index, selection, hash: name.hash, segments, reader })
    }

    /// Returns the voided slots for a restore to `slot`. An entry is voided after it is chosen, so any later segment may be the first
    /// to list it.
    fn voided(&self, slot: u64) -> Result<Vec<u64>, ApiError> {
        let mut later: Vec<_> = self.segments.iter().filter(|it| it.last >= slot).collect();
        later.sort_by_key(|it| it.last);
        all_voids(later.len(), |at| Ok(unless_corrupt(self.repository.read_segment(later[at]))?.map(|it| it.voided)))
    }

    /// Reads and verifies every object needed for the latest restore point, or with `all` for any restore point.
    /// Reports the bytes read to `progress`.
    ///
    /// # Errors
    ///
    /// Fails like [`Inventory::plan`] and [`RestorePlan::read_log`], and with `digest-mismatch` if a database was
    /// already corrupt when it was copied.
    pub fn verify(&self, all: bool, now_ms: u64, progress: &(dyn Fn(u64) + Sync)) -> Result<BackupVerified, ApiError> {
        let repository = &self.repository;
        let newest = self.plan(RestorePoint::End, None, now_ms)?;
        let first = newest.snapshot.header.from;
        let mut seen = HashSet::new();
        let mut entries = 0;
        let mut corrupt = None;
        let mut check = |plan: &RestorePlan| {
            let copies = &plan.snapshot.header.databases;
            corrupt =
                corrupt.take().or_else(|| copies.iter().find_map(|it| Some((it.name.clone(), it.corruption.clone()?))));
            let mut files = plan.read_log(false, |_, _| {
                entries += 1;
                Ok::<(), ApiError>(())
            })?;
            files.retain(|file| seen.insert((file.tag, file.blob.digest, file.blob.size)));
            let count = |part: Vec<u8>| {
                progress(part.len() as u64);
                Ok::<(), ApiError>(())
            };
            repository.each(&files, |file| plan.read_file(file, count))
        };
        check(&newest)?;
        for pair in self.snapshots.windows(2).filter(|pair| all && pair[0].from < first) {
            check(&self.plan_from(&pair[0], pair[1].slot.min(self.end()), None, now_ms)?)?;
        }
        if let Some((db, corruption)) = corrupt {
            let detail =
                format!("all objects are intact, but database {db} was corrupt when it was copied: {corruption}");
            return Err(
                ApiError::new(Code::DigestMismatch, detail).with_hint("see DATABASE CORRUPTION in d3b-recovery(7)")
            );
        }
        Ok(BackupVerified {
            first_slot: if all { self.snapshots[0].slot } else { newest.snapshot.header.slot },
            last_slot: newest.slot,
            entries,
            files: seen.len() as u64,
            bytes: seen.iter().map(|(.., size)| size).sum(),
            omitted: newest.snapshot.header.omitted.clone(),
        })
    }
}

fn check_gaps(segments: &[SegmentName], after: u64, upto: u64) -> Result<(), ApiError> {
    let Some(&(first, last)) = gaps(segments, after, upto).first() else { return Ok(()) };
    Err(ApiError::new(Code::DigestMismatch, format!("backup has a gap: slots {first} to {last} are missing"))
        .with_hint(format!("use --to-slot {} to restore the state before the gap", first - 1)))
}

/// Returns `db` and every name that is connected to it by renames. The database may have had one of these names, and
/// whether a rename succeeded depends on both of its names.
fn related_names(
    repository: &Repository,
    snapshot: &SnapshotList,
    segments: &[SegmentName],
    db: &str,
) -> Result<BTreeSet<String>, ApiError> {
    let mut renames = snapshot.header.renames.clone();
    for name in segments.iter().filter(|name| name.scopes & EntryScope::RENAME_BIT != 0) {
        for entry in repository.read_segment(name)?.entries {
            if let EntryScope::Rename(names) = entry.scope {
                renames.push(names);
            }
        }
    }
    let mut partners = BTreeMap::<String, Vec<String>>::new();
    for [old, new] in renames {
        partners.entry(old.clone()).or_default().push(new.clone());
        partners.entry(new).or_default().push(old);
    }
    let mut names = BTreeSet::new();
    let mut pending = vec![db.to_owned()];
    while let Some(name) = pending.pop() {
        pending.extend(partners.remove(&name).unwrap_or_default());
        names.insert(name);
    }
    Ok(names)
}

/// The names of the databases that a restore must replay; `None` for all.
pub struct Selection(pub Option<BTreeSet<String>>);

impl Selection {
    fn has(&self, name: &str) -> bool {
        self.0.as_ref().is_none_or(|names| names.contains(name))
    }

    fn needs_file(&self, file: &BackupFile) -> bool {
        file.db.as_deref().is_none_or(|db| self.has(db))
    }

    /// Returns true if the replay must apply an entry. It applies every catalogue change, because the outcome of one may depend
    /// on any other: a branch, for example, inherits the quota of its source.
    pub fn needs_entry(&self, scope: &EntryScope) -> bool {
        scope.bits() & EntryScope::CATALOGUE_BIT != 0 || self.includes(scope)
    }

    /// Returns true if an entry can change the files of one of the databases.
    fn includes(&self, scope: &EntryScope) -> bool {
        match scope {
            EntryScope::Nothing => false,
            EntryScope::Database(name) | EntryScope::Name(name) | EntryScope::Rename([name, _]) => self.has(name),
            EntryScope::All => true,
        }
    }

    /// Returns false if a segment has neither a catalogue change nor a write to one of the databases.
    fn may_need(&self, segment: &SegmentName) -> bool {
        let has_bits = |bits| segment.scopes & bits == bits;
        has_bits(EntryScope::CATALOGUE_BIT)
            || self.0.as_ref().is_none_or(|names| names.iter().any(|name| has_bits(EntryScope::bits_of(name))))
    }
}

/// Protects a snapshot from deletion until dropped.
struct ReaderLease {
    repository: Repository,
    key: Option<String>,
}

impl Drop for ReaderLease {
    fn drop(&mut self) {
        // If this fails, the lease expires eventually.
        let _ = self.key.as_ref().map(|key| self.repository.store.delete(key));
    }
}

/// A snapshot plus the log from there to the target slot.
pub struct RestorePlan {
    /// Filtered to the requested databases.
    pub snapshot: SnapshotList,
    pub slot: u64,
    /// Voided slots, which must be skipped during replay.
    pub voided: Vec<u64>,
    pub selection: Selection,
    index: FileIndex,
    /// Hash of the entry at the snapshot's slot.
    hash: u64,
    segments: Vec<SegmentName>,
    reader: ReaderLease,
}

impl RestorePlan {
    /// Passes each entry and its slot to `visit`, in order, and returns the deduplicated files that the snapshot and
    /// the entries need. The entries are verified only if this returns `Ok`.
    ///
    /// If `is_selective`, this skips segments that only write to other databases, and returns no files for entries outside
    /// [`RestorePlan::selection`]. The entry at the target slot is never skipped.
    ///
    /// # Errors
    ///
    /// Returns `precondition` for a fork, `digest-mismatch` if an object is missing or corrupt, or an error from the
    /// store or `visit`.
    pub fn read_log<E: From<ApiError>>(
        &self,
        is_selective: bool,
        mut visit: impl FnMut(u64, &LoggedEntry) -> Result<(), E>,
    ) -> Result<Vec<BackupFile>, E> {
        let repository = &self.reader.repository;
        let from = self.snapshot.header.from;
        // All segments must agree at every segment boundary and at the target slot.
        let mut hashes = BTreeMap::from([(self.slot, None), (self.snapshot.header.slot, Some(self.hash))]);
        let agree = |known: &mut Option<u64>, slot, hash| {
            if *known.get_or_insert(hash) == hash || mutant!(ForkIgnored) { Ok(()) } else { Err(fork(slot)) }
        };
        let ends = self.segments.iter().flat_map(|it| [(it.first - 1, it.before), (it.last, it.hash)]);
        for (slot, hash) in ends.filter(|(slot, _)| *slot <= self.slot) {
            agree(hashes.entry(slot).or_default(), slot, hash)?;
        }
        let mut next = from + 1;
        let mut files = self.snapshot.files.clone();
        let is_needed = |name: &&SegmentName| {
            let contains = |slot| (name.first..=name.last).contains(&slot);
            !is_selective || self.selection.may_need(name) || contains(self.slot) || contains(self.snapshot.header.slot)
        };
        let segments: Vec<&SegmentName> = self.segments.iter().filter(is_needed).collect();
        for names in segments.chunks(2 * repository.threads) {
            for (name, segment) in names.iter().zip(repository.each(names, |name| repository.read_segment(name))?) {
                for (slot, entry) in (name.first..=self.slot).zip(segment.entries) {
                    hashes.get_mut(&slot).map_or(Ok(()), |known| agree(known, slot, entry.hash()))?;
                    if slot >= next || slot > from && mutant!(OneUploaderAssumed) {
                        visit(slot, &entry)?;
                        if !is_selective || self.selection.includes(&entry.scope) {
                            files.extend(entry.files.into_iter().filter(|file| self.selection.needs_file(file)));
                        }
                        next = slot + 1;
                    }
                }
            }
        }
        let mut seen = HashSet::new();
        files.retain(|file| seen.insert(file.blob.digest));
        files.iter().try_for_each(|file| repository.parts(&self.index, file).map(drop))?;
        Ok(files)
    }

    /// Passes the log to `put`, in parts. `encode` returns [`LoggedEntry::encode`], or `None` to omit an entry. Returns the
    /// description of the restore, and the files that the caller still has to stage.
    ///
    /// # Errors
    ///
    /// Fails like [`RestorePlan::read_log`], or if `put` fails.
    pub fn stage_log<E: From<ApiError>>(
        &self,
        is_selective: bool,
        mut encode: impl FnMut(u64, &LoggedEntry) -> Result<Option<Vec<u8>>, E>,
        mut put: impl FnMut(Vec<u8>) -> Result<Digest, E>,
    ) -> Result<(StagedRestore, Vec<BackupFile>), E> {
        let mut log: Vec<(LogRange, Digest)> = Vec::new();
        let mut records = Vec::new();
        let mut count = 0;
        let files = self.read_log(is_selective, |last, entry| {
            if let Some(record) = encode(last, entry)? {
                records.extend(record);
                count += 1;
            }
            if records.len() >= LOG_PART_BYTES || last == self.slot {
                let first = log.last().map_or(self.snapshot.header.from, |(range, _)| range.last) + 1;
                log.push((LogRange { first, last }, put(log_part(take(&mut count), &take(&mut records)))?));
            }
            Ok::<(), E>(())
        })?;
        let blobs = files.iter().map(|file| file.blob.into()).collect();
        let header = Header { slot: self.slot, blobs, ..self.snapshot.header.clone() };
        Ok((StagedRestore { header, log, voided: self.voided.clone() }, files))
    }

    /// Reads a file part by part. The data is verified only if this returns `Ok`.
    ///
    /// # Errors
    ///
    /// Returns `digest-mismatch` if a part is missing or corrupt, or an error from the store or `write`.
    pub fn read_file<E: From<ApiError>>(
        &self,
        file: &BackupFile,
        mut write: impl FnMut(Vec<u8>) -> Result<(), E>,
    ) -> Result<(), E> {
        let repository = &self.reader.repository;
        let keys = repository.parts(&self.index, file)?;
        let mut hasher = Hasher::new();
        for keys in keys.chunks(repository.threads.min(FILE_THREADS_MAX)) {
            for part in repository.each(keys, |key| repository.get(key))? {
                hasher.update(&part);
                write(part)?;
            }
        }
        let key = keys.first().map_or("an empty file", |key| key);
        if hasher.finish() == file.blob.digest { Ok(()) } else { Err(corrupt(key, "file digest mismatch").into()) }
    }
}

/// Returns the union of the lists of `count` segments. Each lists the latest voids, oldest first, so the segments between two whose
/// lists overlap need not be read. `read` returns `None` for a corrupt segment.
fn all_voids(
    count: usize,
    mut read: impl FnMut(usize) -> Result<Option<Vec<u64>>, ApiError>,
) -> Result<Vec<u64>, ApiError> {
    let mut voided = Vec::new();
    // The segments before this one are covered.
    let mut next = 0;
    let mut candidates = Vec::from_iter(count.checked_sub(1));
    while let Some(&at) = candidates.last() {
        let list = read(at)?;
        let continues = |list: &Vec<u64>| list.is_empty() || voided.last().is_some_and(|last| list.contains(last));
        if at == next || list.as_ref().is_some_and(continues) {
            voided.extend(list.unwrap_or_default());
            next = at + 1;
            candidates.pop();
        } else {
            candidates.push(if next == 0 { 0 } else { next.midpoint(at) });
        }
    }
    voided.sort_unstable();
    voided.dedup();
    Ok(voided)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_voids_that_the_newest_segment_has_dropped() {
        const SEGMENTS: usize = 1_000;
        // Each list has at most 256 voids, and every 97th segment is corrupt.
        for (per_segment, reads_max) in [(0.0, 1), (0.1, 25), (3.0, 70), (120.0, 1_600)] {
            let voids_at = |at: usize| (at as f64 * per_segment) as u64;
            let mut reads = 0;
            let found = all_voids(SEGMENTS, |at| {
                reads += 1;
                Ok((at % 97 != 96).then(|| (voids_at(at).saturating_sub(256)..voids_at(at)).collect()))
            });
            assert_eq!(found.unwrap(), Vec::from_iter(0..voids_at(SEGMENTS - 1)), "{per_segment} per segment");
            assert!(reads <= reads_max, "{reads} reads for {per_segment} per segment");
        }
    }
}
