//! Reads pages of the Paxos log for people. The size of a page and the work for it are bounded.

use std::collections::HashMap;

use d3b::api::{LogEntryInfo, LogPage};
use d3b::{ApiError, Code, DatabaseName, Slot};
use d3b_driver::DriverStatus;
use d3b_engine::reader::Readers;
use d3b_paxos::types::Record;

use crate::api::log::describe::{EntryForm, describe_record};
use crate::storage::log::{LogError, LogReader};

/// How many bytes of records are read from the log at once.
const READ_BYTES: usize = 4 << 20;
/// How many records are read at once when the log is searched backwards, at most.
const WINDOW_MAX: u64 = 256;
/// How many bytes of records are searched for one page. The page may end there before it is full.
const SEARCHED_BYTES_MAX: usize = 64 << 20;
/// Each record counts as at least this many bytes of the search.
const RECORD_BYTES_MIN: usize = 1 << 10;
/// A script counts this many times, because it must be divided into its statements.
const SCRIPT_WEIGHT: usize = 4;
/// How many bytes of JSON the entries of a page have at most. The first entry always fits.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// Where a page of the log begins or ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageAnchor {
    /// The first entries from this slot on.
    From(Slot),
    /// The same, as far as they are applied. The page always has a [`LogPage::next`].
    AppliedFrom(Slot),
    /// The last entries before this slot.
    Before(Slot),
    /// The last entries of the log.
    Newest,
}

/// Which entries a page of the log has.
#[derive(Debug, Clone)]
pub struct LogQuery {
    pub range: PageAnchor,
    /// The largest number of entries.
    pub limit: usize,
    /// Entries with an earlier log time are left out, in milliseconds since 1970.
    pub since_ms: u64,
    pub form: EntryForm,
    /// Whether the entries of a bulk load become one, see [`LogEntryInfo::join`].
    pub groups: bool,
}

/// The log of this replica, and what the replica knows about its entries.
pub(crate) struct LogView {
    pub log: LogReader,
    pub readers: Readers,
    pub status: DriverStatus,
}

impl LogView {
    /// Returns entries in the order of their slots. `select` chooses entries, and may change how they are shown.
    ///
    /// # Errors
    /// `slot-compacted` if the range begins below the log base, `internal` if the log cannot be read.
    pub fn page(&self, query: &LogQuery, select: &dyn Fn(&mut LogEntryInfo) -> bool) -> Result<LogPage, ApiError> {
        let base = self.log.base();
        let last = self.log.last();
        let entries = Vec::new();
        let created = HashMap::new();
        let mut search = LogSearch { view: self, query, select, entries, page_bytes: 0, searched_bytes: 0, created };
        let next = match query.range {
            PageAnchor::From(from) | PageAnchor::AppliedFrom(from) if from < base => return Err(compacted(from, base)),
            PageAnchor::From(from) => Some(search.forwards(from, last)?).filter(|next| *next <= last),
            PageAnchor::AppliedFrom(from) => Some(search.forwards(from, last.min(self.status.applied))?),
            PageAnchor::Before(slot) => search.backwards(slot.previous().min(last))?,
            PageAnchor::Newest => search.backwards(last)?,
        };
        let mut entries = search.entries;
        entries.sort_unstable_by_key(|entry| entry.slot);
        Ok(LogPage { entries, base: base.0, commit: self.status.commit.0, next: next.map(|next| next.0) })
    }

    /// Returns one entry in full.
    ///
    /// # Errors
    /// `not-found` above the last slot, `slot-compacted` below the log base.
    pub fn entry(&self, slot: Slot) -> Result<LogEntryInfo, ApiError> {
        if slot < self.log.base() {
            return Err(compacted(slot, self.log.base()));
        }
        let Some(mut entry) = self.read(slot, slot)?.first().map(describe_record) else {
            let detail = format!("the log has no slot {slot} yet; its last one is {}", self.log.last());
            return Err(ApiError::new(Code::NotFound, detail));
        };
        entry.gone = self.is_gone(&entry, &mut HashMap::new());
        let keeper = keeper(&entry);
        self.complete(&mut entry, keeper);
        Ok(entry)
    }

    fn read(&self, from: Slot, upto: Slot) -> Result<Vec<Record>, ApiError> {
        self.log.records(from, upto, READ_BYTES).map_err(|error| match error {
            LogError::Compacted { slot, base } => compacted(slot, base),
            error => ApiError::new(Code::Internal, error.to_string()),
        })
    }

    /// Whether the database of an entry was dropped or replaced since. `created` caches the slots that created databases.
    fn is_gone(&self, entry: &LogEntryInfo, created: &mut HashMap<String, Option<Slot>>) -> bool {
        let Some(db) = entry.db.as_ref().filter(|db| *db != DatabaseName::CATALOGUE) else { return false };
        if !created.contains_key(db) {
            // If the catalogue cannot be read, no client is shown what may belong to others.
            created.insert(db.clone(), self.readers.describe().created(db).ok().flatten());
        }
        Slot(entry.slot) <= self.status.applied && created[db].is_none_or(|created| Slot(entry.slot) < created)
    }

    /// Adds the state of an entry on this replica, and its outcome if this replica has applied it.
    fn complete(&self, entry: &mut LogEntryInfo, keeper: Option<DatabaseName>) {
        let slot = Slot(entry.slot);
        if slot > self.status.applied {
            entry.state = if slot <= self.status.commit { "chosen" } else { "accepted" }.to_owned();
            return;
        }
        entry.state = "applied".to_owned();
        if let Some((code, fingerprint)) = keeper.and_then(|db| self.readers.describe().outcome_at(&db, slot).ok()?) {
            entry.outcome = Some(code);
            entry.fingerprint = Some(fingerprint.to_string());
        }
    }
}

/// The database that keeps the outcome of an entry.
fn keeper(entry: &LogEntryInfo) -> Option<DatabaseName> {
    if entry.kind == "catalogue" {
        Some(DatabaseName::catalogue())
    } else {
        DatabaseName::new(entry.db.as_deref()?).ok()
    }
}

fn compacted(slot: Slot, base: Slot) -> ApiError {
    if slot == Slot::ZERO {
        return ApiError::new(Code::BadRequest, "slots are counted from 1");
    }
    ApiError::new(Code::SlotCompacted, format!("slot {slot} was cut; the log begins at slot {base}"))
}

/// The search for the entries of one page.
struct LogSearch<'a> {
    view: &'a LogView,
    query: &'a LogQuery,
    select: &'a dyn Fn(&mut LogEntryInfo) -> bool,
    /// In the order in which they were found.
    entries: Vec<LogEntryInfo>,
    page_bytes: usize,
    searched_bytes: usize,
    /// The cache of [`LogView::is_gone`].
    created: HashMap<String, Option<Slot>>,
}

impl LogSearch<'_> {
    /// Searches the slots `next..=last`. Returns the first slot that was not searched.
    fn forwards(&mut self, mut next: Slot, last: Slot) -> Result<Slot, ApiError> {
        loop {
            let records = self.view.read(next, last)?;
            if records.is_empty() {
                return Ok(next);
            }
            for record in &records {
                if !self.take(record) {
                    return Ok(record.slot);
                }
                next = record.slot.next();
            }
        }
    }

    /// Searches from a slot down. Returns the slot before which the next page searches; `None` if nothing is left.
    fn backwards(&mut self, mut end: Slot) -> Result<Option<Slot>, ApiError> {
        let mut window_length = 1;
        while end >= self.view.log.base() && end > Slot::ZERO {
            let start = Slot((end.0 + 1).saturating_sub(window_length).max(1)).max(self.view.log.base());
            let records = match self.view.read(start, end) {
                // The log was cut in the meantime, so there are no older entries.
                Err(problem) if problem.code == Code::SlotCompacted => break,
                read => read?,
            };
            let Some(read_to) = records.last().map(|record| record.slot) else { break };
            if read_to < end {
                // The records of this window are too large to be read at once.
                window_length = (window_length / 4).max(1);
                continue;
            }
            for record in records.iter().rev() {
                // Log time rises along the log.
                if record.entry.stamp.time_ms < self.query.since_ms {
                    return Ok(None);
                }
                if !self.take(record) {
                    return Ok(Some(record.slot.next()));
                }
            }
            if records.iter().map(|record| record.entry.size()).sum::<usize>() < READ_BYTES / 4 {
                window_length = (window_length * 2).min(WINDOW_MAX);
            }
            end = start.previous();
        }
        Ok(None)
    }

    /// Puts a record on the page if it is selected. Returns false if the page ends before this record.
    fn take(&mut self, record: &Record) -> bool {
        let LogQuery { limit, since_ms, groups, ref form, .. } = *self.query;
        let is_full = self.entries.len() >= limit;
        let may_grow = groups && self.entries.last().is_some_and(LogEntryInfo::is_bulk);
        if self.searched_bytes >= SEARCHED_BYTES_MAX || is_full && !may_grow {
            return false;
        }
        let size = record.entry.size();
        self.searched_bytes += size.max(RECORD_BYTES_MIN);
        let is_recent = record.entry.stamp.time_ms >= since_ms;
        let Some(mut entry) = is_recent.then(|| form.describe(record)).flatten() else { return true };
        if entry.kind == "script" {
            self.searched_bytes += size * (SCRIPT_WEIGHT - 1);
        }
        entry.gone = self.view.is_gone(&entry, &mut self.created);
        // The selection may hide the name of the database.
        let keeper = keeper(&entry);
        if !(self.select)(&mut entry) {
            return true;
        }
        self.view.complete(&mut entry, keeper);
        if groups && entry.join(&mut self.entries) {
            return true;
        }
        self.page_bytes += serde_json::to_vec(&entry).map_or(0, |json| json.len());
        let fits = !is_full && (self.page_bytes <= PAGE_BYTES_MAX || self.entries.is_empty());
        self.entries.extend(fits.then_some(entry));
        fits
    }
}
