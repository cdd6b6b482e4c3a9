//! The rounds of the leader beside its [shipper](crate::shipper). Each has three steps:
//!
//! 1. **Mend.** Many stores acknowledge an object before it is on their disk. So replicas keep their log for ten more minutes, and
//!    the keeper uploads again what is missing.
//! 2. **Snapshot**, if there is none that the log continues, or if the log since the last one would make a restore slow.
//! 3. **Expire.** The keeper first announces which snapshots are too old, and deletes them after a grace period, unless a restore has said
//!    that it reads them. A new snapshot only uses the files of the newest one, and later ones. So what was unused once stays unused,
//!    and a deposed keeper deletes nothing that its successor needs.

use std::collections::{HashMap, HashSet, VecDeque};
use std::io::Read;

use crate::archive::Header;
use d3b::{ApiError, BlobReference, Code, Digest};

use crate::planted::BackupBug;
use crate::repository::{BackupFile, FileIndex, Repository, SegmentName, SnapshotList, SnapshotName, gaps, run_folder};
use crate::shipper::{LogSource, check_history, last_unavailable, mark_at, put_files, put_segment};

/// For how long a store may lose an object that it has acknowledged, in milliseconds.
pub const SETTLE_MS: u64 = 600_000;
const DAY_MS: u64 = 86_400_000;
/// For how long a restore that did not end keeps its objects, in milliseconds.
pub const READER_MS: u64 = 2 * DAY_MS;
/// When a snapshot with a damaged database is taken again, in milliseconds. A repair is no entry of the log.
const RETAKE_MS: u64 = 3_600_000;

/// What the log costs a restore, in bytes of a snapshot that take as long: for each entry, and for each segment.
const ENTRY_COST: u64 = 1 << 10;
const SEGMENT_COST: u64 = 256 << 10;
/// A snapshot is due when the log costs as much as the last snapshot, and at least this: a million entries, or an hour of segments.
const LOG_COST_MIN: u64 = 1 << 30;

/// The databases of a replica.
pub trait DatabaseSource: LogSource {
    /// Log time, in milliseconds since 1970.
    fn now_ms(&self) -> u64;
    /// Whether corruption was found or repaired since the last snapshot, which may therefore contain it.
    fn distrusts_snapshot(&self) -> bool {
        false
    }
    /// Copies all databases into `upload`. Returns the header of the snapshot.
    fn snapshot(&self, upload: &mut SnapshotUpload<'_>) -> Result<Header, ApiError>;
}

/// A whole snapshot that the log continues. `from` and `slot` are those of [`SnapshotName`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BaseSnapshot {
    pub from: u64,
    pub slot: u64,
    /// Nothing is missing up to this slot. The keeper may have found a file that the shipper had to skip.
    checked: u64,
}

impl BaseSnapshot {
    /// Whether the last slot of a [shipper](crate::shipper::Shipper) can be restored.
    pub fn restores(self, shipped: u64, skipped: u64) -> bool {
        skipped <= self.from.max(self.checked) && self.slot <= shipped
    }
}

#[derive(Debug)]
pub struct Keeper {
    /// How far back a restore must reach, in milliseconds.
    keep_ms: u64,
    /// The backup needs no entry up to this slot from the replicas any more.
    pub settled: u64,
    /// The newest snapshot, if the last round has found that the log continues it.
    pub base: Option<BaseSnapshot>,
    /// The databases of which this snapshot has no sound copy.
    pub corrupt: Vec<String>,
    /// When the last rounds began, and what was shipped then.
    rounds: VecDeque<(u64, u64)>,
    /// The slots that the log of the base had in the last round, and the [`FileIndex::checksum`] of their files.
    listed: ((u64, u64), u64),
}

impl Keeper {
    /// `settled` is that of the last keeper, or 0.
    pub fn new(keep_ms: u64, settled: u64) -> Keeper {
        Keeper { keep_ms, settled, base: None, corrupt: Vec::new(), rounds: VecDeque::new(), listed: ((0, 0), 0) }
    }

    /// Makes one round. The shipper has come up to `shipped`.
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
        let done = self.complete(repository, source, (&snapshots, &segments, &files), (after, shipped), now_ms);
        // After a fork, the objects may be those of the other cluster.
        if done.as_ref().is_err_and(|problem| problem.code == Code::Precondition) {
            return done;
        }
        // Only deletions make room in a full store, so no failed upload may prevent them.
        let announced = self.announce(repository, source, (&snapshots, &files), now_ms);
        done.and(announced).and(self.delete(repository, now_ms))
    }

    /// The first two steps. The segments are those after the slot `after`.
    fn complete(
        &mut self,
        repository: &Repository,
        source: &dyn DatabaseSource,
        (snapshots, segments, files): (&[SnapshotName], &[SegmentName], &FileIndex),
        (after, shipped): (u64, u64),
        now_ms: u64,
    ) -> Result<(), ApiError> {
        let from = snapshots.last().map_or(shipped, |newest| newest.from);
        let had_base = self.base.is_some();
        // The store may have lost the base, or a file of a settled entry. Without a base, all segments are read again.
        let (slots, checksum) = std::mem::replace(&mut self.listed, ((from, shipped), files.checksum((from, shipped))));
        self.base = self.base.filter(|base| base.from <= from && files.checksum(slots) == checksum);
        if let Some(newest) = snapshots.last() {
            check_history(source, newest.slot, newest.mark).inspect_err(|_| self.base = None)?;
        }
        let broken = self.mend(repository, source, (segments, files), (after, shipped))?;
        let newest =
            snapshots.last().map(|newest| unless_corrupt(repository.read_snapshot(newest))).transpose()?.flatten();
        let usable = newest.as_ref().filter(|list| broken <= from && is_whole(repository, files, list));
        self.set_base(usable.map(|list| &list.header), shipped);
        if had_base && usable.is_none() {
            // A snapshot may take hours, and the status must tell the truth meanwhile.
            return Err(ApiError::new(Code::NotReady, "the backup lacks objects, and needs a new snapshot"));
        }
        let taken_ms = snapshots.last().map_or(0, |newest| newest.taken_ms);
        let may_be_repaired = !self.corrupt.is_empty() && taken_ms.saturating_add(RETAKE_MS) <= now_ms;
        if may_be_repaired
            || source.distrusts_snapshot()
            || usable.is_none_or(|list| self.is_due(list, segments, now_ms))
        {
            let header = take_snapshot(repository, source, newest.as_ref(), files, snapshots.last())?;
            let least = snapshots.last().map_or(broken, |newest| broken.max(newest.from));
            if header.from < least {
                return Err(ApiError::new(
                    Code::NotReady,
                    format!("no snapshot after slot {least} could be taken yet"),
                ));
            }
            // The databases may be at an older slot than the one with which the first shipper began.
            let segments = repository.segments(header.from, after)?;
            let broken = self.mend(repository, source, (&segments, files), (header.from, after))?;
            self.set_base((broken <= header.from).then_some(&header), shipped);
        }
        while let Some(&(then_ms, slot)) = self.rounds.front()
            && (then_ms + SETTLE_MS <= now_ms || BackupBug::SettledAtOnce.is_planted())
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

    /// Called before a missing object is uploaded. The upload may fail, and the new object must settle, too.
    fn note_loss(&mut self) {
        self.base = None;
        self.rounds.clear();
    }

    /// Uploads what is missing after a slot and up to another one. Returns the last slot that cannot be mended; 0 if none.
    fn mend(
        &mut self,
        repository: &Repository,
        log: &dyn LogSource,
        (segments, files): (&[SegmentName], &FileIndex),
        (after, upto): (u64, u64),
    ) -> Result<u64, ApiError> {
        // Settled entries may lack files that the base does not need. Another snapshot may need them.
        let checked = self.base.map_or(0, |_| self.settled);
        let mut broken = 0;
        for segment in segments.iter().filter(|segment| segment.last > checked) {
            check_history(log, segment.last, segment.mark).inspect_err(|_| self.base = None)?;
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
                tracing::warn!(from = next, to = last, "the backup lacks these slots, so they are uploaded now");
                self.note_loss();
                let runs = repository.runs()?;
                let run = runs.iter().copied().rfind(|run| *run <= next).unwrap_or(next);
                let last = runs.iter().find(|run| **run > next).map_or(last, |later| last.min(later - 1));
                let (end, lost) = put_segment(repository, log, run, (next, last))?;
                next = end + 1;
                broken = broken.max(lost);
            }
        }
        Ok(broken)
    }

    fn is_due(&self, newest: &SnapshotList, segments: &[SegmentName], now_ms: u64) -> bool {
        let later = segments.iter().filter(|segment| segment.last > newest.header.slot);
        let cost: u64 = later.map(|it| SEGMENT_COST + it.size + (it.last + 1 - it.first) * ENTRY_COST).sum();
        // Deleted rows leave the store only when a snapshot without them is as old as `keep_ms`.
        let is_old = newest.header.time_ms + DAY_MS.min(self.keep_ms / 2) <= now_ms;
        // The copies may lack any entry after `from`.
        let has_changed = segments.iter().any(|segment| segment.last > newest.header.from);
        cost >= LOG_COST_MIN.max(newest.header.bytes()) || has_changed && is_old
    }

    /// Announces the end of all snapshots before the one that restores the oldest moment to keep.
    fn announce(
        &self,
        repository: &Repository,
        source: &dyn DatabaseSource,
        (snapshots, files): (&[SnapshotName], &FileIndex),
        now_ms: u64,
    ) -> Result<(), ApiError> {
        let mut durable =
            snapshots.iter().filter(|it| it.taken_ms.saturating_add(SETTLE_MS.min(self.keep_ms)) <= now_ms);
        let kept = durable.rfind(|snapshot| snapshot.time_ms.saturating_add(self.keep_ms) <= now_ms);
        let Some(kept) = kept.filter(|kept| snapshots[0].from < kept.from) else {
            return Ok(());
        };
        if unless_corrupt(repository.read_snapshot(kept))?.is_some_and(|list| is_whole(repository, files, &list))
            && gaps(&repository.segments(kept.from, kept.slot)?, kept.from, kept.slot).is_empty()
        {
            // The grace period begins now. The round may have begun hours ago.
            repository.put("expired", &[kept.from, source.now_ms().max(now_ms)], &[])?;
        }
        Ok(())
    }

    /// Deletes what has expired at least a grace period ago, and what no restore reads.
    fn delete(&self, repository: &Repository, now_ms: u64) -> Result<(), ApiError> {
        let announced = repository.list::<2>("expired")?;
        let grace_ms = DAY_MS.min(self.keep_ms);
        let Some(due) = announced.iter().rfind(|it| it.numbers[1].saturating_add(grace_ms) <= now_ms) else {
            return Ok(());
        };
        // A restore writes its object and then looks for announcements, and this goes the other way. So one sees the other.
        let (readers, ended): (Vec<_>, Vec<_>) =
            repository.list_all::<2>("readers")?.into_iter().map(|(it, _)| it).partition(|it| {
                it.numbers[1].saturating_add(READER_MS) > now_ms && !BackupBug::ReaderIgnored.is_planted()
            });
        let limit = readers.iter().map(|reader| reader.numbers[0]).fold(due.numbers[0], u64::min);
        let old = repository.list_all::<5>("snapshots")?.into_iter().filter(|(it, _)| it.numbers[0] < limit);
        let old: Vec<String> = old.map(|(it, _)| it.key).collect();
        if old.is_empty() {
            return Ok(());
        }
        let kept = repository.snapshots_from(limit)?;
        let mut used = HashSet::new();
        if kept.is_empty() {
            return Ok(());
        }
        for snapshot in &kept {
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
            // The segment with `limit` stays: it may be the last one, after which the next shipper goes on.
            let segments = repository.list_all::<6>(&run_folder(run))?.into_iter();
            keys.extend(segments.filter(|(it, _)| it.numbers[1] < limit).map(|(it, _)| it.key));
        }
        // The snapshots go last, so that the next round finishes an interrupted one.
        for keys in [&keys, &old] {
            repository.each(keys, |key| repository.store.delete(key))?;
        }
        tracing::info!(before = limit, objects = keys.len() + old.len(), "deleted old backups");
        Ok(())
    }
}

fn is_whole(repository: &Repository, files: &FileIndex, list: &SnapshotList) -> bool {
    list.files.iter().all(|file| repository.parts(files, file).is_ok())
}

pub(crate) fn unless_corrupt<T>(read: Result<T, ApiError>) -> Result<Option<T>, ApiError> {
    read.map(Some).or_else(|problem| if problem.code == Code::DigestMismatch { Ok(None) } else { Err(problem) })
}

fn take_snapshot(
    repository: &Repository,
    source: &dyn DatabaseSource,
    previous: Option<&SnapshotList>,
    index: &FileIndex,
    newest: Option<&SnapshotName>,
) -> Result<Header, ApiError> {
    let whole = previous.iter().flat_map(|list| &list.files).filter(|file| repository.parts(index, file).is_ok());
    let tags = whole.map(|file| (file.blob.digest, file.tag)).collect();
    let after = newest.map_or(0, |newest| newest.from);
    let tag = source.range().1 + 1;
    let mut upload = SnapshotUpload { previous, repository, log: source, index, after, tag, tags, files: Vec::new() };
    let list = SnapshotList { header: source.snapshot(&mut upload)?, files: upload.files };
    let Header { from, slot, time_ms, .. } = list.header;
    let name = [from, slot, time_ms, mark_at(source, slot)?, source.now_ms()];
    repository.put("snapshots", &name, &serde_json::to_vec(&list).expect("plain data is JSON"))?;
    tracing::info!(slot, bytes = list.header.bytes(), "uploaded a snapshot");
    Ok(list.header)
}

/// A snapshot that is being uploaded. It uploads no file that the store has and will keep.
pub struct SnapshotUpload<'a> {
    /// The newest snapshot in the store.
    pub previous: Option<&'a SnapshotList>,
    repository: &'a Repository,
    log: &'a dyn LogSource,
    index: &'a FileIndex,
    /// Files with a greater tag stay at least as long as the newest snapshot.
    after: u64,
    /// The tag of new files.
    tag: u64,
    /// The tags of the files of the newest snapshot, and of this one.
    tags: HashMap<Digest, u64>,
    files: Vec<BackupFile>,
}

impl SnapshotUpload<'_> {
    /// The tag under which the store has a file.
    pub fn find(&self, blob: BlobReference) -> Option<u64> {
        self.tags.get(&blob.digest).copied().or_else(|| {
            let parts = self.index.0.get(&self.repository.id(&blob))?.keys();
            let tags = parts.filter(|(tag, part)| *part == 0 && *tag > self.after).map(|(tag, _)| *tag);
            let file = |tag| BackupFile { blob, tag, db: None, is_media: false };
            tags.filter(|tag| self.repository.parts(self.index, &file(*tag)).is_ok()).max()
        })
    }

    /// Adds a database with its media files. `db` is `None` for the catalogue. `content` is only read if the store lacks the file.
    pub fn add(
        &mut self,
        db: Option<&str>,
        (blob, content): (BlobReference, &mut dyn Read),
        media: &[BlobReference],
    ) -> Result<(), ApiError> {
        if let Some(new) = self.note(db, blob, false) {
            self.repository.put_file(&new, content)?;
        }
        let new: Vec<BackupFile> = media.iter().filter_map(|blob| self.note(db, *blob, true)).collect();
        if put_files(self.repository, self.log, &new.iter().collect::<Vec<_>>())? > 0 {
            let detail = format!("no replica has a media file of the database {}", db.unwrap_or_default());
            return Err(ApiError::new(Code::MediaNotFound, detail).with_hint("upload the file again, or delete it"));
        }
        Ok(())
    }

    /// Lists a file, and returns it if it must be uploaded.
    fn note(&mut self, db: Option<&str>, blob: BlobReference, is_media: bool) -> Option<BackupFile> {
        let found = self.find(blob);
        let file = BackupFile { blob, tag: found.unwrap_or(self.tag), db: db.map(str::to_owned), is_media };
        self.tags.insert(blob.digest, file.tag);
        self.files.push(file.clone());
        found.is_none().then_some(file)
    }
}
