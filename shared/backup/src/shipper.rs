//! Log shipping: the leader uploads chosen entries, each after the files it references.

use std::io::Read;

use d3b::{ApiError, BlobReference, Code};

use crate::repository::{BackupFile, LogSegment, LoggedEntry, Repository, fork, run_folder};

/// Segments per run. One listing response holds up to 1,000 names.
const RUN_SEGMENTS: u32 = 500;

/// Access to a replica's log.
pub trait LogSource {
    /// Returns the first and last slot of the locally available chosen entries.
    fn range(&self) -> (u64, u64);
    /// Returns at least one entry starting at `first`, stopping at `last` or after about 4 MiB.
    ///
    /// # Errors
    ///
    /// Fails if the entries cannot be read.
    fn entries(&self, first: u64, last: u64) -> Result<Vec<LoggedEntry>, ApiError>;
    /// Opens a file, or returns `None` if no replica has it any more.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be opened or fetched.
    fn file(&self, blob: &BlobReference) -> Result<Option<Box<dyn Read + Send>>, ApiError>;
    /// Returns the voided slots.
    fn voided(&self) -> Vec<u64>;
}

/// Uploads the log for the duration of one leader term.
#[derive(Debug)]
pub struct Shipper {
    /// The last slot acknowledged by the store.
    pub shipped: u64,
    /// The last slot that was skipped or had a missing file, or 0. Only a later snapshot can be rolled forward.
    pub skipped: u64,
    /// The current run and its segment count.
    run: (u64, u32),
    /// Runs that start after `shipped`, in descending order. The store has lost their segments. They must be refilled,
    /// because a slot is searched for only in the last few runs before it.
    later_runs: Vec<u64>,
    /// The upper bound of the last failed upload. The retry writes the same object name, so nothing is stored twice.
    retry: Option<u64>,
}

impl Shipper {
    /// Resumes after the last stored segment. With an empty store, starts at the newest entry.
    ///
    /// # Errors
    ///
    /// Fails if the store is unavailable, holds a different history, or uses a different key.
    pub fn resume(repository: &Repository, log: &dyn LogSource) -> Result<Shipper, ApiError> {
        let last = repository.last_segment()?;
        if let Some(last) = &last {
            check_history(log, last.last, last.hash)?;
            if let Err(error) = repository.read_segment(last)
                && error.code != Code::DigestMismatch
            {
                return Err(error);
            }
        }
        let shipped = last.map_or(log.range().1.saturating_sub(1), |last| last.last);
        let later_runs = repository.runs()?.into_iter().rev().take_while(|run| *run > shipped).collect();
        Ok(Shipper { shipped, skipped: 0, run: (shipped + 1, 0), later_runs, retry: None })
    }

    /// Uploads the next segment, ending at or before `upto`. Does nothing if that slot is already stored.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read or the upload fails.
    pub fn ship(&mut self, repository: &Repository, log: &dyn LogSource, upto: u64) -> Result<(), ApiError> {
        let gone = last_unavailable(log);
        if self.shipped < gone {
            tracing::error!(
                from = self.shipped + 1,
                to = gone,
                "log entries were compacted before they could be backed up"
            );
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
        let upto = *self.retry.get_or_insert(upto);
        let (last, lost) = put_segment(repository, log, self.run.0, self.shipped + 1, upto)?;
        self.shipped = last;
        self.skipped = self.skipped.max(lost);
        self.retry = None;
        self.run.1 += 1;
        Ok(())
    }
}

/// Returns the last slot that can no longer be uploaded from this log. A segment also needs the entry before its first.
pub fn last_unavailable(log: &dyn LogSource) -> u64 {
    Some(log.range().0).filter(|base| *base > 1).unwrap_or(0)
}

/// Returns the hash of the entry at `slot`, or 0 for slot 0.
pub(crate) fn hash_at(log: &dyn LogSource, slot: u64) -> Result<u64, ApiError> {
    Ok(if slot == 0 { 0 } else { log.entries(slot, slot)?.first().map_or(0, LoggedEntry::hash) })
}

/// Checks that `hash` matches this log's entry at `slot`, unless that entry has been compacted.
pub(crate) fn check_history(log: &dyn LogSource, slot: u64, hash: u64) -> Result<(), ApiError> {
    let (base, chosen) = log.range();
    if slot > chosen {
        let detail = format!("backup contains slot {slot}, but this replica's log ends at slot {chosen}");
        return Err(ApiError { detail, ..fork(slot) });
    }
    if slot >= base && hash_at(log, slot)? != hash { Err(fork(slot)) } else { Ok(()) }
}

/// Uploads one segment holding a prefix of `first..=upto`. Returns its last slot and the result of [`put_files`].
pub(crate) fn put_segment(
    repository: &Repository,
    log: &dyn LogSource,
    run: u64,
    first: u64,
    upto: u64,
) -> Result<(u64, u64), ApiError> {
    let segment = LogSegment { entries: log.entries(first, upto)?, voided: log.voided() };
    let end = segment.entries.last().ok_or_else(|| ApiError::new(Code::Internal, "log entry not found"))?;
    let files: Vec<&BackupFile> = segment.entries.iter().flat_map(|entry| &entry.files).collect();
    let last = first + segment.entries.len() as u64 - 1;
    let scopes = segment.entries.iter().fold(0, |bits, entry| bits | entry.scope.bits());
    let name = [first, last, end.time_ms, hash_at(log, first - 1)?, end.hash(), files.len() as u64, scopes];
    let lost = put_files(repository, log, &files)?.iter().map(|file| file.tag).max().unwrap_or(0);
    repository.put(&run_folder(run), &name, &postcard::to_vec(&segment).expect("log segment is serializable"))?;
    Ok((last, lost))
}

/// Uploads files from the replica. Returns those that no longer exist.
pub(crate) fn put_files<'f>(
    repository: &Repository,
    log: &dyn LogSource,
    files: &[&'f BackupFile],
) -> Result<Vec<&'f BackupFile>, ApiError> {
    let mut lost = Vec::new();
    for files in files.chunks(repository.threads) {
        let mut open = Vec::new();
        for file in files {
            match log.file(&file.blob)? {
                Some(content) => open.push((*file, std::sync::Mutex::new(content))),
                None => lost.push(*file),
            }
        }
        let per_file = Repository { threads: repository.threads / files.len(), ..repository.clone() };
        repository.each(&open, |(file, from)| per_file.put_file(file, &mut *from.lock().expect("lock poisoned")))?;
    }
    Ok(lost)
}
