//! Log shipping: the leader uploads the chosen entries, each after the files that it names.

use std::io::Read;

use d3b::{ApiError, BlobReference, Code};

use crate::repository::{BackupFile, LogSegment, LoggedEntry, Repository, fork, run_folder};

/// How many segments a run has. One answer to a listing has up to 1,000 names.
const RUN_SEGMENTS: u32 = 500;

/// The log of a replica.
pub trait LogSource {
    /// The first and the last slot of the chosen entries that it has.
    fn range(&self) -> (u64, u64);
    /// The entries from `first` on: at least one, at most up to `last`, and about 4 MiB.
    fn entries(&self, first: u64, last: u64) -> Result<Vec<LoggedEntry>, ApiError>;
    /// The content of a file; `None` if no replica has it any more.
    fn file(&self, blob: &BlobReference) -> Result<Option<Box<dyn Read + Send>>, ApiError>;
    /// The slots that the cluster has voided.
    fn voided(&self) -> Vec<u64>;
}

/// Uploads the log for one term of a leader.
#[derive(Debug)]
pub struct Shipper {
    /// The last slot that the store has acknowledged.
    pub shipped: u64,
    /// The last slot that this shipper had to skip, or whose file was gone; 0 for none. Only a later snapshot can be brought up to date.
    pub skipped: u64,
    /// The current run, and how many segments it has.
    run: (u64, u32),
    /// The runs that begin after `shipped`, the last one first. The store has lost their segments. The shipper fills them again,
    /// because a slot is only looked for in the last runs before it.
    later_runs: Vec<u64>,
    /// After a failure: up to which slot that attempt went. The next one writes the same name, so nothing is stored twice.
    retry: Option<u64>,
}

impl Shipper {
    /// Goes on after the last segment in the store. In an empty store it begins with the newest entry.
    ///
    /// # Errors
    /// The store fails, or has another history or another key.
    pub fn resume(repository: &Repository, log: &dyn LogSource) -> Result<Shipper, ApiError> {
        let last = repository.last_segment()?;
        if let Some(last) = &last {
            check_history(log, last.last, last.mark)?;
            if let Err(problem) = repository.read_segment(last)
                && problem.code != Code::DigestMismatch
            {
                return Err(problem);
            }
        }
        let shipped = last.map_or(log.range().1.saturating_sub(1), |last| last.last);
        let later_runs = repository.runs()?.into_iter().rev().take_while(|run| *run > shipped).collect();
        Ok(Shipper { shipped, skipped: 0, run: (shipped + 1, 0), later_runs, retry: None })
    }

    /// Uploads the next segment, which ends at `upto` or before. Does nothing if the store has that slot.
    pub fn ship(&mut self, repository: &Repository, log: &dyn LogSource, upto: u64) -> Result<(), ApiError> {
        let gone = last_unavailable(log);
        if self.shipped < gone {
            tracing::error!(from = self.shipped + 1, to = gone, "these slots have left the log before their upload");
            self.shipped = gone;
            self.skipped = gone;
            self.retry = None;
        }
        if self.shipped >= upto {
            return Ok(());
        }
        while let Some(run) = self.later_runs.pop_if(|run| *run <= self.shipped + 1) {
            self.run = (run, 0);
        }
        let upto = self.later_runs.last().map_or(upto, |next| upto.min(next - 1));
        if self.run.1 == RUN_SEGMENTS {
            self.run = (self.shipped + 1, 0);
        }
        let slots = (self.shipped + 1, *self.retry.get_or_insert(upto));
        let (last, lost) = put_segment(repository, log, self.run.0, slots)?;
        self.shipped = last;
        self.skipped = self.skipped.max(lost);
        self.retry = None;
        self.run.1 += 1;
        Ok(())
    }
}

/// The last slot that cannot be uploaded from this log. A segment also needs the entry before its first one.
pub fn last_unavailable(log: &dyn LogSource) -> u64 {
    Some(log.range().0).filter(|base| *base > 1).unwrap_or(0)
}

/// The mark of the entry at a slot; 0 for the slot 0.
pub(crate) fn mark_at(log: &dyn LogSource, slot: u64) -> Result<u64, ApiError> {
    Ok(if slot == 0 { 0 } else { log.entries(slot, slot)?.first().map_or(0, LoggedEntry::mark) })
}

/// Checks that the mark of a slot belongs to the history of this log, as far as the log reaches back.
pub(crate) fn check_history(log: &dyn LogSource, slot: u64, mark: u64) -> Result<(), ApiError> {
    let (base, chosen) = log.range();
    if slot > chosen {
        let detail = format!("the backup has slot {slot}, and this replica has only {chosen}");
        return Err(ApiError { detail, ..fork(slot) });
    }
    if slot >= base && mark_at(log, slot)? != mark { Err(fork(slot)) } else { Ok(()) }
}

/// Uploads a segment with the first of these slots. Returns its last slot, and the result of [`put_files`].
pub(crate) fn put_segment(
    repository: &Repository,
    log: &dyn LogSource,
    run: u64,
    (first, upto): (u64, u64),
) -> Result<(u64, u64), ApiError> {
    let segment = LogSegment { entries: log.entries(first, upto)?, voided: log.voided() };
    let end = segment.entries.last().ok_or_else(|| ApiError::new(Code::Internal, "the log has no such entry"))?;
    let files: Vec<&BackupFile> = segment.entries.iter().flat_map(|entry| &entry.files).collect();
    let last = first + segment.entries.len() as u64 - 1;
    let name = [first, last, end.time_ms, mark_at(log, first - 1)?, end.mark(), files.len() as u64];
    let lost = put_files(repository, log, &files)?;
    repository.put(&run_folder(run), &name, &postcard::to_allocvec(&segment).expect("plain data can be written"))?;
    Ok((last, lost))
}

/// Uploads files of the replica. Returns the greatest tag of those that are gone; 0 if none is.
pub(crate) fn put_files(repository: &Repository, log: &dyn LogSource, files: &[&BackupFile]) -> Result<u64, ApiError> {
    let mut lost = 0;
    for files in files.chunks(repository.threads) {
        let mut open = Vec::new();
        for file in files {
            match log.file(&file.blob)? {
                Some(content) => open.push((*file, std::sync::Mutex::new(content))),
                None => lost = lost.max(file.tag),
            }
        }
        let share = Repository { threads: repository.threads / files.len(), ..repository.clone() };
        repository.each(&open, |(file, from)| share.put_file(file, &mut *from.lock().expect("no panic while held")))?;
    }
    Ok(lost)
}
