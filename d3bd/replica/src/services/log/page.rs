//! Paginated browsing of the Paxos log. Both the page size and the work per page are bounded.

use std::collections::HashMap;

use d3b::api::limits::Access;
use d3b::api::{LogEntryInfo, LogPage};
use d3b::{ApiError, Code, DatabaseName, Slot};
use d3b_driver::DriverStatus;
use d3b_engine::reader::Readers;
use d3b_paxos::types::Record;

use crate::services::request::describe::{EntryForm, describe_record};
use crate::storage::log::{LogError, LogReader};

/// Number of bytes of records to read at a time.
const READ_BYTES: usize = 4 << 20;
/// Maximum number of records per read when searching backwards.
const WINDOW_MAX: u64 = 256;
/// Maximum number of record bytes scanned per page. A page that reaches this limit may be short.
const SEARCHED_BYTES_MAX: usize = 64 << 20;
/// Minimum cost of a record against the scan limit, in bytes.
const RECORD_BYTES_MIN: usize = 1 << 10;
/// Cost multiplier for scripts, which must be split into statements.
const SCRIPT_WEIGHT: usize = 4;
/// Maximum JSON size of a page, in bytes. The first entry is always included.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// Where a log page starts or ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageAnchor {
    /// The first entries at or after this slot.
    From(Slot),
    /// Like `From`, but only applied entries. The page always has a [`LogPage::next`].
    AppliedFrom(Slot),
    /// The last entries before this slot.
    Before(Slot),
    /// The newest entries in the log.
    Newest,
}

/// Selects the entries for a log page.
#[derive(Debug, Clone)]
pub struct LogQuery {
    pub range: PageAnchor,
    /// Maximum number of entries.
    pub limit: usize,
    /// Omits entries whose log time is before this, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    pub form: EntryForm,
    /// Whether to merge the entries of a bulk load into one. See [`LogEntryInfo::join`].
    pub groups: bool,
}

/// Decides what a client gets of the log.
pub trait EntryFilter: Send + Sync + 'static {
    /// Whether an entry belongs in the page. Its outcome has not been looked up yet.
    fn selects(&self, entry: &LogEntryInfo) -> bool;

    /// Removes what the client may not see from a complete entry.
    fn redact(&self, entry: &mut LogEntryInfo);
}

/// What has become of a database name.
#[derive(Clone, Copy)]
struct NameState {
    /// The slot that created its current database.
    created: Option<Slot>,
    is_suspended: bool,
}

/// This replica's log, with the state needed to annotate its entries.
pub(crate) struct LogView {
    pub log: LogReader,
    pub readers: Readers,
    pub status: DriverStatus,
}

impl LogView {
    /// Returns a page of entries in slot order.
    ///
    /// # Errors
    ///
    /// Returns `slot-compacted` if the range starts below the log base, or `internal` if the log cannot be read.
    pub fn page(&self, query: &LogQuery, filter: &dyn EntryFilter) -> Result<LogPage, ApiError> {
        let base = self.log.base();
        let last = self.log.last();
        let entries = Vec::new();
        let names = HashMap::new();
        let mut search = LogSearch { view: self, query, filter, entries, page_bytes: 0, searched_bytes: 0, names };
        let next = match query.range {
            PageAnchor::From(from) | PageAnchor::AppliedFrom(from) if from < base => return Err(compacted(from, base)),
            PageAnchor::From(from) => Some(search.forwards(from, last)?).filter(|next| *next <= last),
            PageAnchor::AppliedFrom(from) => Some(search.forwards(from, last.min(self.status.applied))?),
            PageAnchor::Before(slot) => search.backwards(slot.previous().min(last))?,
            PageAnchor::Newest => search.backwards(last)?,
        };
        debug_assert!(search.entries.len() <= query.limit, "a full page only merges further entries");
        let mut entries = search.entries;
        entries.sort_unstable_by_key(|entry| entry.slot);
        Ok(LogPage { entries, base: base.0, commit: self.status.commit.0, next: next.map(|next| next.0) })
    }

    /// Returns one entry in full.
    ///
    /// # Errors
    ///
    /// Returns `not-found` for a slot past the end of the log, or `slot-compacted` for one below the log base.
    pub fn entry(&self, slot: Slot) -> Result<LogEntryInfo, ApiError> {
        let record = if slot < self.log.base() {
            // An operator must be able to see an entry before voiding it.
            Some(self.readers.catalogue.parked_record(slot)?.ok_or_else(|| compacted(slot, self.log.base()))?)
        } else {
            self.log.records(slot, slot, 0).map_err(read_error)?.pop()
        };
        let Some(mut entry) = record.as_ref().map(describe_record) else {
            let detail = format!("slot {slot} does not exist yet; the log ends at slot {}", self.log.last());
            return Err(ApiError::new(Code::NotFound, detail));
        };
        self.describe_database(&mut entry, &mut HashMap::new());
        self.complete(&mut entry);
        Ok(entry)
    }

    /// Adds whether the entry's database is gone or suspended. `names` is a cache.
    fn describe_database(&self, entry: &mut LogEntryInfo, names: &mut HashMap<String, NameState>) {
        let Some(db) = entry.db.as_ref().filter(|db| *db != DatabaseName::CATALOGUE) else { return };
        if !names.contains_key(db) {
            // Fail closed: if the catalogue is unreadable, the entry may belong to another owner.
            let catalogue = &self.readers.catalogue;
            let limits = db.parse().ok().and_then(|db| catalogue.limits(Some(&db)).ok());
            let is_suspended = limits.is_none_or(|limits| limits.access == Access::Suspended);
            names.insert(db.clone(), NameState { created: catalogue.created(db).ok().flatten(), is_suspended });
        }
        let NameState { created, is_suspended } = names[db];
        let slot = Slot(entry.slot);
        entry.dropped = slot <= self.status.applied && created.is_none_or(|created| slot < created);
        entry.suspended = is_suspended;
    }

    /// Adds the entry's local state, and its outcome if it has been applied.
    fn complete(&self, entry: &mut LogEntryInfo) {
        let slot = Slot(entry.slot);
        if slot > self.status.applied {
            entry.state = if slot <= self.status.commit { "chosen" } else { "accepted" }.to_owned();
            return;
        }
        entry.state = "applied".to_owned();
        if let Some((code, fingerprint)) =
            outcome_database(entry).and_then(|db| self.readers.metadata.outcome_at(&db, slot).ok()?)
        {
            entry.outcome = Some(code);
            entry.fingerprint = Some(fingerprint.to_string());
        }
    }
}

/// Returns the database that stores the entry's outcome.
fn outcome_database(entry: &LogEntryInfo) -> Option<DatabaseName> {
    if entry.kind == "catalogue" {
        Some(DatabaseName::catalogue())
    } else {
        DatabaseName::new(entry.db.as_deref()?).ok()
    }
}

fn read_error(error: LogError) -> ApiError {
    match error {
        LogError::Compacted { slot, base } => compacted(slot, base),
        error => ApiError::new(Code::Internal, error.to_string()),
    }
}

fn compacted(slot: Slot, base: Slot) -> ApiError {
    if slot == Slot::ZERO {
        return ApiError::new(Code::BadRequest, "invalid slot 0: slots start at 1");
    }
    ApiError::new(Code::SlotCompacted, format!("slot {slot} has been compacted; the log starts at slot {base}"))
}

/// State of the scan that fills one page.
struct LogSearch<'a> {
    view: &'a LogView,
    query: &'a LogQuery,
    filter: &'a dyn EntryFilter,
    /// Entries in the order they were found.
    entries: Vec<LogEntryInfo>,
    page_bytes: usize,
    searched_bytes: usize,
    /// Cache for [`LogView::describe_database`].
    names: HashMap<String, NameState>,
}

impl LogSearch<'_> {
    /// Searches the slots `next..=last`. Returns the first slot that was not searched.
    fn forwards(&mut self, mut next: Slot, last: Slot) -> Result<Slot, ApiError> {
        for record in self.view.log.scan(next, last) {
            if !self.take(&record.map_err(read_error)?) {
                break;
            }
            next = next.next();
        }
        Ok(next)
    }

    /// Searches backwards from `end`. Returns the exclusive upper bound for the next page, or `None` if there are no
    /// more entries.
    fn backwards(&mut self, mut end: Slot) -> Result<Option<Slot>, ApiError> {
        let mut window_length = 1;
        while end >= self.view.log.base() && end > Slot::ZERO {
            let start = Slot((end.0 + 1).saturating_sub(window_length).max(1)).max(self.view.log.base());
            let records = match self.view.log.records(start, end, READ_BYTES) {
                // The log was compacted concurrently, so there are no older entries.
                Err(LogError::Compacted { .. }) => break,
                read => read.map_err(read_error)?,
            };
            let Some(read_to) = records.last().map(|record| record.slot) else { break };
            if read_to < end {
                // The window does not fit in one read.
                window_length = (window_length / 4).max(1);
                continue;
            }
            for record in records.iter().rev() {
                // Log time is monotonic.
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

    /// Adds a record to the page if it is selected. Returns `false` if the page ends before this record.
    fn take(&mut self, record: &Record) -> bool {
        let LogQuery { limit, since_ms, groups, ref form, .. } = *self.query;
        let is_full = self.entries.len() >= limit;
        let may_grow = groups && self.entries.last().is_some_and(LogEntryInfo::is_bulk);
        if self.searched_bytes >= SEARCHED_BYTES_MAX || is_full && !may_grow {
            return false;
        }
        let size = record.entry.size();
        self.searched_bytes += size.max(RECORD_BYTES_MIN);
        if record.entry.stamp.time_ms < since_ms {
            return true;
        }
        let (mut entry, is_found) = form.describe(record);
        if entry.kind == "script" {
            self.searched_bytes += size * (SCRIPT_WEIGHT - 1);
        }
        if !is_found {
            return true;
        }
        self.view.describe_database(&mut entry, &mut self.names);
        if !self.filter.selects(&entry) {
            return true;
        }
        self.view.complete(&mut entry);
        self.filter.redact(&mut entry);
        if groups && entry.join(&mut self.entries) {
            return true;
        }
        self.page_bytes += serde_json::to_vec(&entry).map_or(0, |json| json.len());
        let fits = !is_full && (self.page_bytes <= PAGE_BYTES_MAX || self.entries.is_empty());
        self.entries.extend(fits.then_some(entry));
        fits
    }
}
