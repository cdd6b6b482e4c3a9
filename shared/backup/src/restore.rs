//! Finds and reads what the restore of a moment needs. It refuses gaps and forks, and never restores another moment instead.

use std::collections::{BTreeMap, HashSet};
use std::sync::OnceLock;

use d3b::api::backup::{BackupSpan, BackupVerified};
use d3b::restore::RestorePoint;
use d3b::time::rfc3339;
use d3b::{ApiError, Code};

use crate::keeper::unless_corrupt;
use crate::planted::BackupBug;
use crate::repository::{
    BackupFile, FileIndex, LoggedEntry, Repository, SegmentName, SnapshotList, SnapshotName, fork, gaps,
};

/// How many of the last segments are asked for the voided slots, if some are damaged.
const SEGMENTS_TRIED: usize = 3;

/// The names of all snapshots and segments.
pub struct Inventory {
    repository: Repository,
    snapshots: Vec<SnapshotName>,
    segments: Vec<SegmentName>,
    /// The content digests of the trusted copies in the newest snapshot, by database ID and slot.
    newest_contents: OnceLock<BTreeMap<(String, u64), String>>,
}

impl Inventory {
    pub fn read(repository: &Repository) -> Result<Inventory, ApiError> {
        let snapshots = repository.snapshots()?;
        let segments = snapshots.first().map(|oldest| repository.segments(oldest.from, u64::MAX)).transpose()?;
        Ok(Inventory {
            repository: repository.clone(),
            snapshots,
            segments: segments.unwrap_or_default(),
            newest_contents: OnceLock::new(),
        })
    }

    /// Reads a snapshot. A copy is marked as corrupt if the newest snapshot has other rows at the same slot: then it was taken before a
    /// repair.
    fn read_snapshot(&self, name: &SnapshotName) -> Result<SnapshotList, ApiError> {
        let mut list = self.repository.read_snapshot(name)?;
        for copy in list.header.databases.iter_mut().filter(|copy| copy.contents.is_some() && copy.damage.is_none()) {
            let newest = self.newest_contents()?.get(&(copy.id.clone(), copy.slot));
            if newest.is_some_and(|newest| Some(newest) != copy.contents.as_ref()) {
                copy.damage = Some(format!("a later snapshot has different rows at the same slot {}", copy.slot));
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
        let trusted = copies.filter(|copy| copy.damage.is_none());
        let contents = trusted.filter_map(|copy| Some(((copy.id, copy.slot), copy.contents?))).collect();
        Ok(self.newest_contents.get_or_init(|| contents))
    }

    /// The last slot of the log. A snapshot may reach further, while the entries that it needs are on their way.
    fn end(&self) -> u64 {
        let ends = self.segments.iter().map(|it| it.last).chain(self.snapshots.iter().map(|it| it.from));
        ends.max().unwrap_or(0)
    }

    /// From when to when the names promise a restore, the oldest first.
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

    /// Whether the log ends before a moment. The cluster may have been idle since, or its backup is late.
    pub fn ends_before(&self, time_ms: u64) -> bool {
        self.segments.iter().all(|segment| segment.time_ms < time_ms)
    }

    /// The last slot whose log time is not after a moment.
    fn slot_at(&self, time_ms: u64) -> Result<u64, ApiError> {
        let Some(later) = self.segments.iter().find(|segment| segment.time_ms > time_ms) else { return Ok(self.end()) };
        let entries = self.repository.read_segment(later)?.entries;
        Ok(later.first - 1 + entries.iter().take_while(|entry| entry.time_ms <= time_ms).count() as u64)
    }

    /// Plans the restore of all databases or of one, and asks the cluster to keep the objects.
    ///
    /// # Errors
    /// The backup does not reach that moment, or has a gap before it.
    pub fn plan(&self, point: RestorePoint, db: Option<&str>, now_ms: u64) -> Result<RestorePlan, ApiError> {
        let (slot, time_ms) = match point {
            RestorePoint::End => (self.end(), u64::MAX),
            RestorePoint::Slot(slot) => (slot, u64::MAX),
            RestorePoint::Time(time_ms) => (self.slot_at(time_ms)?, time_ms),
        };
        let is_reached = slot <= self.end() && (time_ms == u64::MAX || time_ms <= now_ms);
        let before = self.snapshots.iter().rev().filter(|it| is_reached && it.slot <= slot && it.time_ms <= time_ms);
        // An older snapshot and the log since then bring back what was damaged on the leader's disk.
        let is_sound = |name: &&SnapshotName| {
            let list = self.read_snapshot(name);
            !list.is_ok_and(|list| list.header.corrupt().any(|corrupt| db.is_none_or(|db| db == corrupt)))
        };
        let mut first_problem = None;
        for snapshot in before.clone().filter(is_sound).chain(before.filter(|name| !is_sound(name))) {
            match self.plan_from(snapshot, slot, db, now_ms) {
                Err(problem) if problem.code == Code::DigestMismatch => _ = first_problem.get_or_insert(problem),
                planned => return planned,
            }
        }
        Err(first_problem.unwrap_or_else(|| {
            ApiError::new(Code::NotFound, "the backup does not reach that moment")
                .with_hint("d3bctl backup list shows from when to when it can restore; times without an offset are UTC")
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
        if !BackupBug::GapIgnored.is_planted() {
            check_gaps(&self.segments, name.from, slot)?;
        }
        // With credentials that only read, the grace period must suffice.
        let reader = repository.put("readers", &[name.from, now_ms], &[]).ok();
        let reader = ReaderLease { repository: repository.clone(), key: reader };
        if repository.horizon()? > name.from {
            return Err(ApiError::new(Code::NotFound, "that moment has expired just now"));
        }
        let mut snapshot = self.read_snapshot(name)?;
        let index = repository.files()?;
        snapshot.files.retain(|file| is_needed(file, db));
        snapshot
            .header
            .databases
            .retain(|it| db.is_none_or(|db| [db, d3b::DatabaseName::CATALOGUE].contains(&&*it.name)));
        snapshot.files.iter().try_for_each(|file| repository.parts(&index, file).map(drop))?;
        Ok(RestorePlan {
            snapshot,
            slot,
            voided: self.voided(slot)?,
            index,
            db: db.map(str::to_owned),
            mark: name.mark,
            segments: self.segments.iter().filter(|it| it.last > name.from && it.first <= slot).cloned().collect(),
            reader,
        })
    }

    /// The voided slots, for the restore of a slot. The cluster voids an entry later than it chooses it, so the last segment knows best.
    fn voided(&self, slot: u64) -> Result<Vec<u64>, ApiError> {
        let mut later: Vec<_> = self.segments.iter().filter(|it| it.last >= slot).collect();
        later.sort_by_key(|it| it.last);
        for name in later.iter().rev().take(SEGMENTS_TRIED).chain(later.first()) {
            if let Some(segment) = unless_corrupt(self.repository.read_segment(name))? {
                return Ok(segment.voided);
            }
        }
        Ok(Vec::new())
    }

    /// Reads and checks every object that the newest moment needs, or with `all` that any moment needs. `progress` gets the bytes.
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
                corrupt.take().or_else(|| copies.iter().find_map(|it| Some((it.name.clone(), it.damage.clone()?))));
            let mut files = plan.read_log(|_, _| {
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
        if let Some((db, damage)) = corrupt {
            let detail =
                format!("all objects are right, but the database {db} was damaged when it was copied: {damage}");
            return Err(
                ApiError::new(Code::DigestMismatch, detail).with_hint("see A DATABASE IS DAMAGED in d3b-recovery(7)")
            );
        }
        Ok(BackupVerified {
            first_slot: if all { self.snapshots[0].slot } else { newest.snapshot.header.slot },
            last_slot: newest.slot,
            entries,
            files: seen.len() as u64,
            bytes: seen.iter().map(|(.., size)| size).sum(),
            left_out: newest.snapshot.header.left_out.clone(),
        })
    }
}

fn check_gaps(segments: &[SegmentName], after: u64, upto: u64) -> Result<(), ApiError> {
    let Some(&(first, last)) = gaps(segments, after, upto).first() else { return Ok(()) };
    Err(ApiError::new(Code::DigestMismatch, format!("the backup has a gap: the slots {first} to {last} are missing"))
        .with_hint(format!("--to-slot {} restores the state before it", first - 1)))
}

fn is_needed(file: &BackupFile, db: Option<&str>) -> bool {
    db.is_none() || file.db.is_none() || file.db.as_deref() == db
}

/// Tells the keeper that a restore reads a snapshot, until it is dropped.
struct ReaderLease {
    repository: Repository,
    key: Option<String>,
}

impl Drop for ReaderLease {
    fn drop(&mut self) {
        // Otherwise it ends by itself.
        let _ = self.key.as_ref().map(|key| self.repository.store.delete(key));
    }
}

/// A snapshot, and the log from there to the wanted slot.
pub struct RestorePlan {
    /// With the wanted databases only.
    pub snapshot: SnapshotList,
    pub slot: u64,
    /// The slots whose entries must not be executed.
    pub voided: Vec<u64>,
    index: FileIndex,
    db: Option<String>,
    /// The mark of the snapshot.
    mark: u64,
    segments: Vec<SegmentName>,
    reader: ReaderLease,
}

impl RestorePlan {
    /// Passes each entry with its slot to `visit`, in order. They are only right if this succeeds. Returns the files that the snapshot
    /// and the entries need, each once.
    pub fn read_log<E: From<ApiError>>(
        &self,
        mut visit: impl FnMut(u64, &LoggedEntry) -> Result<(), E>,
    ) -> Result<Vec<BackupFile>, E> {
        let repository = &self.reader.repository;
        let from = self.snapshot.header.from;
        // All segments must agree wherever one begins or ends, and at the wanted slot.
        let mut marks = BTreeMap::from([(self.slot, None), (self.snapshot.header.slot, Some(self.mark))]);
        let agree = |known: &mut Option<u64>, slot, mark| {
            if *known.get_or_insert(mark) == mark || BackupBug::ForkIgnored.is_planted() {
                Ok(())
            } else {
                Err(fork(slot))
            }
        };
        let ends = self.segments.iter().flat_map(|it| [(it.first - 1, it.before), (it.last, it.mark)]);
        for (slot, mark) in ends.filter(|(slot, _)| *slot <= self.slot) {
            agree(marks.entry(slot).or_default(), slot, mark)?;
        }
        let mut next = from + 1;
        let mut files = self.snapshot.files.clone();
        for names in self.segments.chunks(2 * repository.threads) {
            for (name, segment) in names.iter().zip(repository.each(names, |name| repository.read_segment(name))?) {
                for (slot, entry) in (name.first..=self.slot).zip(segment.entries) {
                    marks.get_mut(&slot).map_or(Ok(()), |known| agree(known, slot, entry.mark()))?;
                    if slot >= next || slot > from && BackupBug::OneUploaderAssumed.is_planted() {
                        visit(slot, &entry)?;
                        files.extend(entry.files.into_iter().filter(|file| is_needed(file, self.db.as_deref())));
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

    /// Reads a file in parts. They are only right if this succeeds.
    pub fn read_file<E: From<ApiError>>(
        &self,
        file: &BackupFile,
        write: impl FnMut(Vec<u8>) -> Result<(), E>,
    ) -> Result<(), E> {
        let repository = &self.reader.repository;
        // Several files are read at once.
        let few = Repository { threads: repository.threads.min(3), ..repository.clone() };
        few.read_file(file, &repository.parts(&self.index, file)?, write)
    }
}
