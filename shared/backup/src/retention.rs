//! The retention task, which the leader runs alongside the [shipper](crate::shipper). Each round has three steps:
//!
//! 1. **Repair.** Many stores acknowledge an object before it is durable. Replicas therefore retain their log for ten
//!    more minutes, and this task re-uploads anything that has gone missing.
//! 2. **Snapshot**, if no snapshot connects to the log, or if the log since the last one would make a restore slow.
//! 3. **Expire.** Old snapshots are first announced as expired, then deleted after a grace period unless a restore
//!    holds a lease on them. A new snapshot reuses only files from the newest snapshot or later. An unused file
//!    therefore stays unused, and a deposed leader never deletes anything its successor needs.

use std::collections::{HashMap, HashSet, VecDeque};
use std::io::Read;

use crate::archive::Header;
use d3b::{ApiError, BlobReference, Code, Digest, mutant};

use crate::repository::{BackupFile, FileIndex, Repository, SegmentName, SnapshotList, SnapshotName, gaps, run_folder};
use crate::shipper::{LogSource, check_history, hash_at, last_unavailable, put_files, put_segment};

/// How long a store may still lose an object after acknowledging it, in milliseconds.
pub const SETTLE_MS: u64 = 600_000;
const DAY_MS: u64 = 86_400_000;
/// How long the lease of an unfinished restore protects its objects, in milliseconds.
pub const READER_MS: u64 = 2 * DAY_MS;
/// Interval for retaking a snapshot that contains a corrupt database, in milliseconds. Repairs do not appear in the
/// log.
const RETAKE_MS: u64 = 3_600_000;

/// Restore cost per log entry and per segment, expressed as the snapshot bytes that take equally long to restore.
const ENTRY_COST: u64 = 1 << 10;
const SEGMENT_COST: u64 = 256 << 10;
/// A snapshot is due once the log's restore cost reaches both the last snapshot's size and this minimum, which is about
/// a million entries or an hour of segments.
const LOG_COST_MIN: u64 = 1 << 30;

/// Access to a replica's databases.
pub trait DatabaseSource: LogSource {
    /// Log time, in milliseconds since the Unix epoch.
    fn now_ms(&self) -> u64;
    /// Returns true if corruption was found or repaired since the last snapshot, which may therefore contain it.
    fn distrusts_snapshot(&self) -> bool {
        false
    }
    /// Copies all databases into `upload` and returns the snapshot header.
    ///
    /// # Errors
    ///
    /// Fails if the databases cannot be copied or uploaded.
    fn snapshot(&self, upload: &mut SnapshotUpload<'_>) -> Result<Header, ApiError>;
}

/// A complete snapshot that connects to the log. See [`SnapshotName`] for `from` and `slot`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BaseSnapshot {
    pub from: u64,
    pub slot: u64,
    /// Verified complete up to this slot. A repair may have uploaded a file that the shipper had to skip.
    checked: u64,
}

impl BaseSnapshot {
    /// Returns true if the last slot uploaded by a [shipper](crate::shipper::Shipper) can be restored from this
    /// snapshot.
    pub fn restores(self, shipped: u64, skipped: u64) -> bool {
        skipped <= self.from.max(self.checked) && self.slot <= shipped
    }
}

#[derive(Debug, Default)]
pub struct RetentionTask {
    /// Retention period, in milliseconds.
    keep_ms: u64,
    /// The backup no longer needs the replicas to retain entries up to this slot.
    pub settled: u64,
    /// The newest snapshot, if the last round found that it connects to the log.
    pub base: Option<BaseSnapshot>,
    /// Databases with no intact copy in the base snapshot.
    pub corrupt: Vec<String>,
    /// Time and shipped slot of each recent round.
    rounds: VecDeque<(u64, u64)>,
    has_started: bool,
    /// The base snapshot's log range in the last round, and the [`FileIndex::checksum`] of its files.
    listed: ((u64, u64), u64),
}

/// What the steps of a round work with, including the store's contents at its start.
struct Round<'a> {
    repository: &'a Repository,
    source: &'a dyn DatabaseSource,
    now_ms: u64,
    snapshots: Vec<SnapshotName>,
    /// Only segments with entries after slot `after`.
    segments: Vec<SegmentName>,
    files: FileIndex,
    after: u64,
}

impl Round<'_> {
    /// Returns a slot up to which the objects after slot `settled` have been in the store for [`SETTLE_MS`].
    ///
    /// The store's clock is only compared with itself, so it may be wrong or stand still. Because it may also jump, the entries
    /// must be as old in log time.
    fn last_aged(&self, settled: u64) -> Result<u64, ApiError> {
        // The round's own list has only the segments that this replica can repair.
        let segments = self.repository.segments(settled, u64::MAX)?;
        let parts = self.files.0.values().flatten().filter(|((tag, _), _)| *tag > settled);
        let parts = parts.map(|((tag, _), part)| (*tag, part.modified_ms, 0));
        let objects = segments.iter().map(|it| (it.first, it.modified_ms, it.time_ms)).chain(parts);
        let store_ms = objects.clone().map(|(_, modified_ms, _)| modified_ms).max().unwrap_or(0);
        let recent = objects.filter(|(_, modified_ms, time_ms)| {
            (store_ms - modified_ms).min(self.now_ms.saturating_sub(*time_ms)) < SETTLE_MS
        });
        let first_recent = recent.map(|(slot, ..)| slot).min().unwrap_or(0);
        Ok(segments.iter().map(|it| it.last).filter(|last| *last < first_recent).max().unwrap_or(settled))
    }
}

impl RetentionTask {
    /// `settled` is the previous leader's value, or 0.
    pub fn new(keep_ms: u64, settled: u64) -> RetentionTask {
        RetentionTask { keep_ms, settled, ..RetentionTask::default() }
    }

    /// Runs one round. `shipped` is the last slot the shipper has uploaded.
    ///
    /// # Errors
    ///
    /// Returns `precondition` if the history has forked, `not-ready` if a new snapshot is needed and not yet available,
    /// or an error from the store or `source`.
    pub fn round(
        &mut self,
        repository: &Repository,
        source: &dyn DatabaseSource,
        shipped: u64,
    ) -> Result<(), ApiError> {
        let now_ms = source.now_ms();
        let snapshots = repository.snapshots()?;
        let from = snapshots.last().map_or(shipped, |newest| newest.from);
        let oldest = snapshots.first().map_or(shipped, |oldest| oldest.from);
        let after = from.min(self.settled.max(oldest).max(last_unavailable(source)));
        let segments = repository.segments(after, u64::MAX)?;
        let files = repository.files()?;
        let round = Round { repository, source, now_ms, snapshots, segments, files, after };
        let done = self.repair_and_snapshot(&round, shipped);
        // After a fork, the objects may belong to the other cluster.
        if done.as_ref().is_err_and(|error| error.code == Code::Precondition) {
            return done;
        }
        // Only deletion frees space in a full store, so a failed upload must not prevent it.
        done.and(self.announce_expiry(&round)).and(self.delete(repository, now_ms))
    }

    /// Runs the repair and snapshot steps.
    fn repair_and_snapshot(&mut self, round: &Round<'_>, shipped: u64) -> Result<(), ApiError> {
        let Round { repository, source, now_ms, ref snapshots, ref segments, ref files, after } = *round;
        let from = snapshots.last().map_or(shipped, |newest| newest.from);
        let had_base = self.base.is_some();
        if !self.has_started {
            // Otherwise every leader would start the wait anew, and short terms would never release the log.
            self.rounds.push_back((0, round.last_aged(self.settled)?.min(shipped)));
            self.has_started = true;
        }
        // The store may have lost the base snapshot or a settled entry's file. Clearing the base forces all segments to
        // be re-read.
        let ((listed_after, listed_upto), checksum) =
            std::mem::replace(&mut self.listed, ((from, shipped), files.checksum(from, shipped)));
        self.base = self.base.filter(|base| base.from <= from && files.checksum(listed_after, listed_upto) == checksum);
        if let Some(newest) = snapshots.last() {
            check_history(source, newest.slot, newest.hash).inspect_err(|_| self.base = None)?;
        }
        let broken = self.repair(round, segments, after, shipped)?;
        let newest =
            snapshots.last().map(|newest| unless_corrupt(repository.read_snapshot(newest))).transpose()?.flatten();
        let usable = newest.as_ref().filter(|list| broken <= from && is_complete(repository, files, list));
        self.set_base(usable.map(|list| &list.header), shipped);
        if had_base && usable.is_none() {
            // Report this first: a snapshot may take hours, and the status must be accurate until it finishes.
            return Err(ApiError::new(Code::NotReady, "backup is missing objects and needs a new snapshot"));
        }
        let taken_ms = snapshots.last().map_or(0, |newest| newest.taken_ms);
        let may_be_repaired = !self.corrupt.is_empty() && taken_ms.saturating_add(RETAKE_MS) <= now_ms;
        if may_be_repaired
            || source.distrusts_snapshot()
            || usable.is_none_or(|list| self.is_due(list, segments, now_ms))
        {
            let header = take_snapshot(round, newest.as_ref())?;
            let least = snapshots.last().map_or(broken, |newest| broken.max(newest.from));
            if header.from < least {
                return Err(ApiError::new(Code::NotReady, format!("could not yet take a snapshot after slot {least}")));
            }
            // The databases may be at an earlier slot than the one where the first shipper started.
            let segments = repository.segments(header.from, after)?;
            let broken = self.repair(round, &segments, header.from, after)?;
            self.set_base((broken <= header.from).then_some(&header), shipped);
        }
        while let Some(&(then_ms, slot)) = self.rounds.front()
            && (then_ms + SETTLE_MS <= now_ms || mutant!(SettledAtOnce))
        {
            self.settled = self.settled.max(slot);
            self.rounds.pop_front();
        }
        self.rounds.push_back((source.now_ms(), shipped));
        Ok(())
    }

    fn set_base(&mut self, header: Option<&Header>, checked: u64) {
        self.base = header.map(|header| BaseSnapshot { from: header.from, slot: header.slot, checked });
        self.corrupt = header.into_iter().flat_map(Header::corrupt).map(str::to_owned).collect();
    }

    /// Call before re-uploading a missing object: the upload may fail, and the new object must also settle.
    fn note_loss(&mut self) {
        self.base = None;
        self.rounds.clear();
    }

    /// Re-uploads anything missing for slots `after + 1..=upto`. Returns the last slot that cannot be repaired, or 0.
    fn repair(&mut self, round: &Round<'_>, segments: &[SegmentName], after: u64, upto: u64) -> Result<u64, ApiError> {
        let Round { repository, source: log, ref files, .. } = *round;
        // Settled entries may be missing files that the base snapshot does not need, but a different snapshot might.
        let checked = self.base.map_or(0, |_| self.settled);
        let mut broken = 0;
        for segment in segments.iter().filter(|segment| segment.last > checked) {
            check_history(log, segment.last, segment.hash).inspect_err(|_| self.base = None)?;
            if !segment.has_files {
                continue;
            }
            let Some(read) = unless_corrupt(repository.read_segment(segment))? else {
                broken = broken.max(segment.last);
                continue;
            };
            let named = read.entries.iter().flat_map(|entry| &entry.files);
            for missing in named.filter(|it| it.tag > after && repository.parts(files, it).is_err()) {
                if let Some(mut content) = log.file(&missing.blob)? {
                    self.note_loss();
                    repository.put_file(missing, &mut content)?;
                } else {
                    broken = broken.max(missing.tag);
                }
            }
        }
        for (first, last) in gaps(segments, after, upto) {
            let mut next = first.max(last_unavailable(log) + 1);
            if next > first {
                broken = broken.max(last.min(next - 1));
            }
            while next <= last {
                tracing::warn!(from = next, to = last, "re-uploading slots missing from the backup");
                self.note_loss();
                let runs = repository.runs()?;
                let run = runs.iter().copied().rfind(|run| *run <= next).unwrap_or(next);
                let last = runs.iter().find(|run| **run > next).map_or(last, |later| last.min(later - 1));
                let (end, lost) = put_segment(repository, log, run, next, last)?;
                next = end + 1;
                broken = broken.max(lost);
            }
        }
        Ok(broken)
    }

    fn is_due(&self, newest: &SnapshotList, segments: &[SegmentName], now_ms: u64) -> bool {
        let later = segments.iter().filter(|segment| segment.last > newest.header.slot);
        let cost: u64 = later.map(|it| SEGMENT_COST + it.size + (it.last + 1 - it.first) * ENTRY_COST).sum();
        // Deleted rows remain in the store until a snapshot without them is `keep_ms` old.
        let is_old = newest.header.time_ms + DAY_MS.min(self.keep_ms / 2) <= now_ms;
        // Any entry after `from` may be missing from the copies.
        let has_changed = segments.iter().any(|segment| segment.last > newest.header.from);
        cost >= LOG_COST_MIN.max(newest.header.bytes()) || has_changed && is_old
    }

    /// Marks as expired all snapshots older than the one needed for the start of the retention period.
    fn announce_expiry(&self, round: &Round<'_>) -> Result<(), ApiError> {
        let Round { repository, source, now_ms, ref snapshots, ref files, .. } = *round;
        let mut durable =
            snapshots.iter().filter(|it| it.taken_ms.saturating_add(SETTLE_MS.min(self.keep_ms)) <= now_ms);
        let retained = durable.rfind(|snapshot| snapshot.time_ms.saturating_add(self.keep_ms) <= now_ms);
        let Some(retained) = retained.filter(|retained| snapshots[0].from < retained.from) else {
            return Ok(());
        };
        if unless_corrupt(repository.read_snapshot(retained))?.is_some_and(|list| is_complete(repository, files, &list))
            && gaps(&repository.segments(retained.from, retained.slot)?, retained.from, retained.slot).is_empty()
        {
            // Start the grace period now, since the round may have started hours ago.
            repository.put("expired", &[retained.from, source.now_ms().max(now_ms)], &[])?;
        }
        Ok(())
    }

    /// Deletes objects whose grace period has passed, unless a restore is reading them.
    fn delete(&self, repository: &Repository, now_ms: u64) -> Result<(), ApiError> {
        let announced = repository.list::<2>("expired")?;
        let grace_ms = DAY_MS.min(self.keep_ms);
        let Some(due) = announced.iter().rfind(|it| it.numbers[1].saturating_add(grace_ms) <= now_ms) else {
            return Ok(());
        };
        // A restore writes its lease and then reads the announcements. We do the reverse, so at least one side sees the
        // other.
        let (readers, ended): (Vec<_>, Vec<_>) = repository
            .list_all::<2>("readers")?
            .into_iter()
            .map(|(it, _)| it)
            .partition(|it| it.numbers[1].saturating_add(READER_MS) > now_ms && !mutant!(ReaderIgnored));
        let limit = readers.iter().map(|reader| reader.numbers[0]).fold(due.numbers[0], u64::min);
        let old = repository.list_all::<5>("snapshots")?.into_iter().filter(|(it, _)| it.numbers[0] < limit);
        let old: Vec<String> = old.map(|(it, _)| it.key).collect();
        if old.is_empty() {
            return Ok(());
        }
        let retained = repository.snapshots_from(limit)?;
        let mut used = HashSet::new();
        if retained.is_empty() {
            return Ok(());
        }
        for snapshot in &retained {
            let files = unless_corrupt(repository.read_snapshot(snapshot))?.into_iter().flat_map(|list| list.files);
            used.extend(files.filter(|file| file.tag <= limit).map(|file| (file.tag, repository.id(&file.blob))));
        }
        let mut keys: Vec<String> = ended.into_iter().map(|it| it.key).collect();
        let announced = repository.list_all::<2>("expired")?.into_iter();
        keys.extend(announced.filter(|(it, _)| it.numbers[0] < limit).map(|(it, _)| it.key));
        for (part, _) in repository.list_all("files")? {
            let [tag, high, low, _] = part.numbers;
            keys.extend((tag <= limit && !used.contains(&(tag, [high, low]))).then_some(part.key));
        }
        for run in repository.runs()?.into_iter().take_while(|run| *run <= limit) {
            // Keep the segment containing `limit`: it may be the last one, which the next shipper resumes from.
            let segments = repository.list_all::<7>(&run_folder(run))?.into_iter();
            keys.extend(segments.filter(|(it, _)| it.numbers[1] < limit).map(|(it, _)| it.key));
        }
        // Delete snapshots last, so that the next round can finish an interrupted deletion.
        for keys in [&keys, &old] {
            repository.each(keys, |key| repository.store.delete(key))?;
        }
        tracing::info!(before = limit, objects = keys.len() + old.len(), "deleted old backups");
        Ok(())
    }
}

fn is_complete(repository: &Repository, files: &FileIndex, list: &SnapshotList) -> bool {
    list.files.iter().all(|file| repository.parts(files, file).is_ok())
}

pub(crate) fn unless_corrupt<T>(read: Result<T, ApiError>) -> Result<Option<T>, ApiError> {
    read.map(Some).or_else(|error| if error.code == Code::DigestMismatch { Ok(None) } else { Err(error) })
}

fn take_snapshot(round: &Round<'_>, previous: Option<&SnapshotList>) -> Result<Header, ApiError> {
    let Round { repository, source, ref files, .. } = *round;
    let stored = previous.iter().flat_map(|list| &list.files).filter(|file| repository.parts(files, file).is_ok());
    let tags = stored.map(|file| (file.blob.digest, file.tag)).collect();
    let tag = source.range().1 + 1;
    let mut upload = SnapshotUpload { previous, round, tag, tags, files: Vec::new() };
    let list = SnapshotList { header: source.snapshot(&mut upload)?, files: upload.files };
    let Header { from, slot, time_ms, .. } = list.header;
    let name = [from, slot, time_ms, hash_at(source, slot)?, source.now_ms()];
    repository.put("snapshots", &name, &serde_json::to_vec(&list).expect("snapshot list serializes to JSON"))?;
    tracing::info!(slot, bytes = list.header.bytes(), "uploaded a snapshot");
    Ok(list.header)
}

/// A snapshot upload in progress. Files that the store already has, and will retain, are not uploaded again.
pub struct SnapshotUpload<'a> {
    /// The newest snapshot in the store.
    pub previous: Option<&'a SnapshotList>,
    round: &'a Round<'a>,
    /// Tag for newly uploaded files.
    tag: u64,
    /// Tags of the files in the previous snapshot and in this one.
    tags: HashMap<Digest, u64>,
    files: Vec<BackupFile>,
}

impl SnapshotUpload<'_> {
    /// Returns the tag under which the file is already stored, if any.
    pub fn find(&self, blob: BlobReference) -> Option<u64> {
        let Round { repository, snapshots, files, .. } = self.round;
        // Files with a higher tag are retained at least as long as the newest snapshot.
        let after = snapshots.last().map_or(0, |newest| newest.from);
        self.tags.get(&blob.digest).copied().or_else(|| {
            let parts = files.0.get(&repository.id(&blob))?.keys();
            let tags = parts.filter(|(tag, part)| *part == 0 && *tag > after).map(|(tag, _)| *tag);
            let file = |tag| BackupFile { blob, tag, db: None, is_media: false };
            tags.filter(|tag| repository.parts(files, &file(*tag)).is_ok()).max()
        })
    }

    /// Adds a database and its media files. `db` is `None` for the catalogue. `content` is read only if the file is not
    /// already stored. Returns the media files that are omitted because no reachable replica has them.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read or uploaded.
    pub fn add(
        &mut self,
        db: Option<&str>,
        blob: BlobReference,
        content: &mut dyn Read,
        media: &[BlobReference],
    ) -> Result<Vec<Digest>, ApiError> {
        if let Some(new) = self.register(db, blob, false) {
            self.round.repository.put_file(&new, content)?;
        }
        let new: Vec<BackupFile> = media.iter().filter_map(|blob| self.register(db, *blob, true)).collect();
        let lost = put_files(self.round.repository, self.round.source, &new.iter().collect::<Vec<_>>())?;
        if !lost.is_empty() {
            lost.iter().for_each(|file| _ = self.tags.remove(&file.blob.digest));
            self.files.retain(|file| self.tags.contains_key(&file.blob.digest));
        }
        Ok(lost.iter().map(|file| file.blob.digest).collect())
    }

    /// Adds a file to the snapshot list, and returns it if it still has to be uploaded.
    fn register(&mut self, db: Option<&str>, blob: BlobReference, is_media: bool) -> Option<BackupFile> {
        let found = self.find(blob);
        let file = BackupFile { blob, tag: found.unwrap_or(self.tag), db: db.map(str::to_owned), is_media };
        self.tags.insert(blob.digest, file.tag);
        self.files.push(file.clone());
        found.is_none().then_some(file)
    }
}
