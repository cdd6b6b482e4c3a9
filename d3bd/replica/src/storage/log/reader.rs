//! Reads durable records: recent ones from memory, older ones from the file.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use d3b::Slot;
use d3b::api::LogCorruption;
use d3b_paxos::types::Record;
use d3b_paxos::{Storage, StorageError};

use super::extent::{Extent, RecordSize};
use super::store::{Access, Store};
use super::{LogError, check, store};

/// Size of the in-memory cache of recent records, in bytes.
const CACHE_BYTES: usize = 64 << 20;
/// Maximum number of cached records, because a small one takes several times its size in memory. The ring buffer briefly
/// holds one more, and its capacity is a power of two.
const CACHE_RECORDS: usize = (1 << 16) - 1;
/// Number of bytes of records that [`LogReader::scan`] reads at a time.
const SCAN_BYTES: usize = 4 << 20;

/// The newest durable records, shared by the writer and all readers.
#[derive(Debug)]
pub(super) struct RecordCache {
    newest: Mutex<Newest>,
}

/// The tail of the log: consecutive records up to the last one.
#[derive(Debug)]
struct Newest {
    records: VecDeque<Record>,
    bytes: usize,
    /// The log base.
    base: Slot,
    /// The last durable slot.
    last: Slot,
    /// Size and age of the whole log.
    extent: Extent,
}

impl RecordCache {
    pub(super) fn new(base: Slot, last: Slot) -> RecordCache {
        let extent = Extent::default();
        RecordCache { newest: Mutex::new(Newest { records: VecDeque::new(), bytes: 0, base, last, extent }) }
    }

    fn newest(&self) -> MutexGuard<'_, Newest> {
        self.newest.lock().expect("mutex poisoned")
    }

    pub(super) fn ends(&self) -> (Slot, Slot) {
        let newest = self.newest();
        (newest.base, newest.last)
    }

    /// Removes the records below the new log base.
    pub(super) fn cut(&self, base: Slot) {
        let mut newest = self.newest();
        newest.base = newest.base.max(base);
        newest.extent.cut(base);
        while let Some(record) = newest.records.pop_front_if(|record| record.slot < base) {
            newest.bytes -= record.entry.size();
        }
        debug_assert!(!newest.records.is_empty() || newest.bytes == 0, "an empty cache has no bytes");
    }

    /// Adds the sizes of the records that existed at startup.
    pub(super) fn complete(&self, older: Extent) {
        let mut newest = self.newest();
        let base = newest.base;
        newest.extent.complete(older);
        newest.extent.cut(base);
    }

    /// Adds records that have just become durable.
    pub(super) fn add(&self, records: Vec<Record>) {
        let mut newest = self.newest();
        for record in records {
            if record.slot > newest.last {
                newest.extent.add(RecordSize::of(&record));
            }
            newest.add(record);
        }
    }

    /// Returns the records `from..=upto` from the cache, or `None` if they must be read from the file.
    fn read(&self, from: Slot, upto: Slot, bytes_max: usize) -> Option<Vec<Record>> {
        let newest = self.newest();
        if from > newest.last {
            return Some(Vec::new());
        }
        let first = newest.records.front()?.slot;
        let skipped = usize::try_from(from.0.checked_sub(first.0)?).ok()?;
        let mut bytes = 0;
        let mut read = Vec::new();
        for record in newest.records.iter().skip(skipped).take_while(|record| record.slot <= upto) {
            bytes += record.entry.size();
            if bytes > bytes_max && !read.is_empty() {
                break;
            }
            read.push(record.clone());
        }
        assert!(read.first().is_none_or(|first| first.slot == from), "the cache has no gaps");
        Some(read)
    }
}

impl Newest {
    fn add(&mut self, record: Record) {
        self.last = self.last.max(record.slot);
        let next = self.records.back().map(|last| last.slot.next());
        match next {
            // A record re-accepted at a higher ballot replaces the old one.
            Some(next) if record.slot < next => {
                let first = self.records.front().map_or(record.slot, |first| first.slot);
                let Some(index) = record.slot.0.checked_sub(first.0) else { return };
                if let Some(old) = usize::try_from(index).ok().and_then(|index| self.records.get_mut(index)) {
                    assert_eq!(old.slot, record.slot, "the cache has no gaps");
                    self.bytes = self.bytes - old.entry.size() + record.entry.size();
                    *old = record;
                }
                return;
            }
            Some(next) if record.slot > next => {
                self.records.clear();
                self.bytes = 0;
            }
            // An older record was re-accepted. The cache holds only the tail, so skip it.
            None if record.slot < self.last => return,
            Some(_) | None => {}
        }
        assert_eq!(record.slot, self.last, "the cache ends at the last durable slot");
        self.bytes += record.entry.size();
        self.records.push_back(record);
        while (self.bytes > CACHE_BYTES && self.records.len() > 1) || self.records.len() > CACHE_RECORDS {
            if let Some(oldest) = self.records.pop_front() {
                self.bytes -= oldest.entry.size();
            }
        }
    }
}

/// Reads durable records. Clones share the cache, and each lazily opens its own connection.
#[derive(derive_more::Debug)]
#[debug("LogReader {{ directory: {directory:?}, .. }}")]
pub struct LogReader {
    directory: PathBuf,
    access: Access,
    cache: Arc<RecordCache>,
    file: Mutex<Option<Store>>,
}

impl LogReader {
    pub(super) fn new(directory: &Path, access: Access, cache: Arc<RecordCache>) -> Result<LogReader, LogError> {
        let (file, _) = Store::open_reader(directory, access)?;
        Ok(LogReader { directory: directory.to_owned(), access, cache, file: Mutex::new(Some(file)) })
    }

    /// Returns the last durable slot, or 0 if the log is empty.
    #[must_use]
    pub fn last(&self) -> Slot {
        self.cache.ends().1
    }

    /// The log base: the first slot that can be read.
    #[must_use]
    pub fn base(&self) -> Slot {
        self.cache.ends().0
    }

    /// Returns the estimated log size in bytes. Excludes older records until they have been measured after startup.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.cache.newest().extent.bytes()
    }

    /// Returns the log base that would retain about `bytes_max` bytes and nothing much older than `oldest_ms` (log
    /// time, in milliseconds since the Unix epoch). Returns `None` if no compaction is needed or the size is not known
    /// yet.
    #[must_use]
    pub fn cut_due(&self, bytes_max: u64, oldest_ms: u64) -> Option<Slot> {
        self.cache.newest().extent.cut_due(bytes_max, oldest_ms)
    }

    /// Returns as many of the records `from..=upto` as fit in `bytes_max`, but at least one if any exist.
    ///
    /// # Errors
    ///
    /// Returns [`LogError::Compacted`] below the log base. Also fails if the log is corrupt or unreadable.
    pub fn records(&self, from: Slot, upto: Slot, bytes_max: usize) -> Result<Vec<Record>, LogError> {
        // The first slot is 1.
        let from = from.max(Slot(1));
        if from > upto {
            return Ok(Vec::new());
        }
        self.check_base(from)?;
        match self.cache.read(from, upto, bytes_max) {
            Some(records) => Ok(records),
            // Records missing because of a concurrent compaction are not corruption.
            None => self.read_file(from, upto, bytes_max).map_err(|error| self.check_base(from).err().unwrap_or(error)),
        }
    }

    /// Iterates over the records `from..=upto` with bounded memory. Ends after an error of [`Self::records`].
    pub fn scan(&self, from: Slot, upto: Slot) -> impl Iterator<Item = Result<Record, LogError>> {
        let mut next = Some(from);
        let chunks = std::iter::from_fn(move || {
            let chunk = self.records(next?, upto, SCAN_BYTES);
            next = chunk.iter().flatten().next_back().map(|record| record.slot.next());
            Some(chunk.map_or_else(|error| vec![Err(error)], |records| records.into_iter().map(Ok).collect()))
        });
        chunks.flatten()
    }

    fn check_base(&self, slot: Slot) -> Result<(), LogError> {
        let base = self.base();
        if slot < base { Err(LogError::Compacted { slot, base }) } else { Ok(()) }
    }

    /// Verifies the records `from..=upto` in the file, bypassing the cache, and returns the first corrupt one. `pace` is
    /// called with the byte count after each read, and ends the check by returning false.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, which does not imply corruption.
    pub fn verify(
        &self,
        mut from: Slot,
        upto: Slot,
        mut pace: impl FnMut(u64) -> bool,
    ) -> Result<Option<LogCorruption>, LogError> {
        from = from.max(self.base());
        while from <= upto {
            let (bytes, problem) = self.with_file(|store| check::check(store, &mut from, upto))?;
            match problem {
                // The record was compacted concurrently; it is not corrupt.
                Some(_) if from < self.base() => from = self.base(),
                Some(problem) => return Ok(Some(LogCorruption { slot: from.0, problem })),
                None if bytes == 0 || !pace(bytes) => break,
                None => {}
            }
        }
        Ok(None)
    }

    fn with_file<T>(&self, work: impl FnOnce(&Store) -> Result<T, LogError>) -> Result<T, LogError> {
        match &mut *self.file.lock().expect("mutex poisoned") {
            Some(store) => work(store),
            closed => work(closed.insert(Store::open_reader(&self.directory, self.access)?.0)),
        }
    }

    fn read_file(&self, from: Slot, upto: Slot, bytes_max: usize) -> Result<Vec<Record>, LogError> {
        let records = self.with_file(|store| store.read(from, upto, bytes_max))?;
        debug_assert!(records.iter().zip(from.0..).all(|(record, slot)| record.slot.0 == slot), "a gap is an error");
        if records.is_empty() && from <= self.last() { Err(store::missing(from)) } else { Ok(records) }
    }
}

impl Clone for LogReader {
    fn clone(&self) -> LogReader {
        let cache = Arc::clone(&self.cache);
        LogReader { directory: self.directory.clone(), access: self.access, cache, file: Mutex::new(None) }
    }
}

impl Storage for LogReader {
    fn read(&self, from: Slot, upto: Slot, bytes_max: usize) -> Result<Vec<Record>, StorageError> {
        self.records(from, upto, bytes_max).map_err(|error| StorageError { message: error.to_string() })
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::record;
    use super::*;

    #[test]
    fn cache_holds_a_bounded_number_of_small_records() {
        let cache = RecordCache::new(Slot(1), Slot::ZERO);
        let last = 2 * CACHE_RECORDS as u64;
        cache.add((1..=last).map(|slot| record(slot, 1, 10)).collect());
        let cached = |from| cache.read(Slot(from), Slot(last), usize::MAX).map(|records| records.len());
        assert_eq!([cached(last / 2), cached(last / 2 + 1)], [None, Some(CACHE_RECORDS)]);
        assert_eq!(cache.newest().records.capacity(), CACHE_RECORDS + 1);
    }
}
