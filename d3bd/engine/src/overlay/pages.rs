//! An overlay's pages: the transaction's dirty pages layered over a snapshot.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

use d3b_sqlite::connection::WAL_MARKS;
use d3b_sqlite::limits::{ClientBucket, MemoryPool};
use d3b_sqlite::pages;
use rusqlite::Connection;

/// Maximum memory of all overlays together, in bytes: their dirty pages, and what [their connections retain](Pages::set_extra).
static BYTES_MAX: AtomicUsize = AtomicUsize::new(128 << 20);

static MEMORY: MemoryPool = MemoryPool::empty();

/// Offsets of the file change counter in the database header, and of the copy that validates the header's page count.
const CHANGE_COUNTERS: [Range<usize>; 2] = [24..28, 92..96];

/// Sets the process-wide limit on the memory of all overlays, in bytes.
pub fn set_page_memory(bytes: u64) {
    BYTES_MAX.store(usize::try_from(bytes).unwrap_or(usize::MAX), Ordering::Relaxed);
}

/// Maximum memory of one client's overlays, in bytes. The first 2 MB of dirty pages stay in SQLite's page cache and are not counted.
pub(super) fn overlay_bytes_max() -> usize {
    BYTES_MAX.load(Ordering::Relaxed) / 2
}

pub(super) struct Pages {
    /// Holds a read transaction open between [`Pages::begin`] and [`Pages::end`].
    snapshot: Connection,
    written: HashMap<u32, Box<[u8]>>,
    page_size: usize,
    /// See [`Pages::set_extra`].
    extra: usize,
    client: ClientBucket,
    /// The overlay's page count.
    count: u32,
    /// The number of pages that come from the snapshot unless they are written. Any others are holes.
    inherited: u32,
    schema_version: i64,
    /// Number of transactions started.
    snapshots: u32,
}

/// The client's fair share of the memory would be exceeded.
pub(super) struct Full;

impl Pages {
    /// Takes the first snapshot on a read-only connection.
    ///
    /// # Errors
    ///
    /// Fails if the database header cannot be read.
    pub fn new(snapshot: Connection) -> rusqlite::Result<Pages> {
        let page_size = snapshot.query_row("PRAGMA page_size", [], |row| row.get(0))?;
        let mut pages = Pages {
            snapshot,
            written: HashMap::new(),
            page_size,
            extra: 0,
            client: ClientBucket::default(),
            count: 0,
            inherited: 0,
            schema_version: 0,
            snapshots: 0,
        };
        pages.begin()?;
        Ok(pages)
    }

    /// Takes a snapshot. Returns whether its schema is that of the previous snapshot.
    ///
    /// # Errors
    ///
    /// Fails if the database header cannot be read.
    pub fn begin(&mut self) -> rusqlite::Result<bool> {
        debug_assert!(self.written.is_empty(), "pages of an earlier transaction must not be visible");
        self.snapshot.prepare_cached("BEGIN")?.execute([])?;
        let version = self.snapshot.prepare_cached("PRAGMA schema_version")?.query_row([], |row| row.get(0))?;
        if std::mem::replace(&mut self.schema_version, version) != version && self.snapshots > 0 {
            return Ok(false);
        }
        self.rewind();
        Ok(true)
    }

    /// Discards the dirty pages, and makes SQLite's next transaction discard its cache. A rollback is not enough: it stops without an
    /// error if there is no memory for a restored page.
    pub fn rewind(&mut self) {
        self.truncate(0);
        self.count = pages::count(&self.snapshot);
        self.inherited = self.count;
        self.snapshots = self.snapshots.wrapping_add(1).max(1);
    }

    /// Discards the dirty pages and releases the snapshot.
    ///
    /// # Errors
    ///
    /// Fails if the read transaction cannot be ended.
    pub fn end(&mut self) -> rusqlite::Result<()> {
        self.truncate(0);
        self.snapshot.prepare_cached("COMMIT")?.execute([])?;
        self.snapshot.release_memory()
    }

    /// Whether a read of the snapshot has found a checksum mismatch.
    pub fn is_corrupt(&self) -> bool {
        d3b_sqlite::checksum::check(&self.snapshot).is_err_and(|error| d3b_sqlite::error::is_checksum_mismatch(&error))
    }

    /// The database size, in bytes.
    pub fn size(&self) -> usize {
        self.count as usize * self.page_size
    }

    /// Reads a byte range within a single page. Returns false if the page is past the end of the database.
    ///
    /// # Errors
    ///
    /// Fails if the page cannot be read from the snapshot.
    pub fn read(&self, offset: usize, out: &mut [u8]) -> rusqlite::Result<bool> {
        let (page, within) = self.locate(offset);
        if page > self.count {
            return Ok(false);
        }
        let range = within..within + out.len();
        if let Some(written) = self.written.get(&page) {
            out.copy_from_slice(&written[range]);
            return Ok(true);
        }
        // SQLite does not write a page that it has allocated and freed again, but may read it.
        if page > self.inherited {
            out.fill(0);
            return Ok(true);
        }
        if out.len() == self.page_size {
            pages::read(&self.snapshot, page, out)?;
        } else {
            let mut whole = vec![0; self.page_size];
            pages::read(&self.snapshot, page, &mut whole)?;
            out.copy_from_slice(&whole[range.clone()]);
        }
        if page == 1 {
            // An overlay is a single file, so it must not appear to be in WAL mode.
            for mark in WAL_MARKS.filter(|mark| range.contains(mark)) {
                out[mark - range.start] = 1;
            }
            // SQLite keeps its page cache unless the change counter differs, and WAL mode does not maintain the counter.
            for (at, byte) in CHANGE_COUNTERS.into_iter().flat_map(|counter| counter.zip(self.snapshots.to_be_bytes()))
            {
                if range.contains(&at) {
                    out[at - range.start] = byte;
                }
            }
        }
        Ok(true)
    }

    /// Writes a whole page.
    ///
    /// # Errors
    ///
    /// Returns [`Full`] if the page would exceed the client's fair share of the memory.
    pub fn write(&mut self, offset: usize, from: &[u8]) -> Result<(), Full> {
        let (page, within) = self.locate(offset);
        debug_assert_eq!((within, from.len()), (0, self.page_size), "SQLite writes whole pages");
        if let Some(written) = self.written.get_mut(&page) {
            written.copy_from_slice(from);
            return Ok(());
        }
        self.claim(from.len())?;
        d3b_sqlite::heap::uncounted(|| self.written.insert(page, from.into()));
        self.count = self.count.max(page);
        Ok(())
    }

    /// Counts `bytes` of the overlay's other memory toward the same limits, in place of the previous amount.
    ///
    /// # Errors
    ///
    /// Same as [`Pages::write`].
    pub fn set_extra(&mut self, bytes: usize) -> Result<(), Full> {
        match bytes.cmp(&self.extra) {
            std::cmp::Ordering::Greater => self.claim(bytes - self.extra)?,
            std::cmp::Ordering::Less => self.release(self.extra - bytes),
            std::cmp::Ordering::Equal => {}
        }
        self.extra = bytes;
        Ok(())
    }

    fn claim(&self, bytes: usize) -> Result<(), Full> {
        MEMORY.claim(self.client, bytes as u64, BYTES_MAX.load(Ordering::Relaxed) as u64).then_some(()).ok_or(Full)
    }

    fn release(&self, bytes: usize) {
        MEMORY.release(self.client, bytes as u64);
    }

    /// Charges the memory to `client`, before the first write.
    ///
    /// # Errors
    ///
    /// Same as [`Pages::write`].
    pub fn set_client(&mut self, client: ClientBucket) -> Result<(), Full> {
        debug_assert!(self.written.is_empty(), "pages are released by the client that was charged for them");
        let extra = std::mem::take(&mut self.extra);
        self.release(extra);
        self.client = client;
        self.set_extra(extra)
    }

    pub fn truncate(&mut self, size: usize) {
        self.count = u32::try_from(size / self.page_size).unwrap_or(u32::MAX);
        self.inherited = self.inherited.min(self.count);
        let before = self.written.len();
        self.written.retain(|page, _| *page <= self.count);
        self.release((before - self.written.len()) * self.page_size);
    }

    /// Converts a file offset to a page number and an offset within that page.
    fn locate(&self, offset: usize) -> (u32, usize) {
        let page = u32::try_from(offset / self.page_size + 1).unwrap_or(u32::MAX);
        (page, offset % self.page_size)
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        self.truncate(0);
        self.release(self.extra);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_that_was_never_written_reads_as_zeros() {
        let snapshot = Connection::open_in_memory().unwrap();
        snapshot.execute_batch("PRAGMA page_size=512; CREATE TABLE t(x)").unwrap();
        let mut pages = Pages::new(snapshot).unwrap();
        assert!(pages.write(3 * 512, &[1; 512]).is_ok());
        let mut hole = [1; 512];
        assert_eq!((pages.read(2 * 512, &mut hole), hole), (Ok(true), [0; 512]));
    }

    #[test]
    fn rewinding_undoes_what_a_failed_rollback_has_left() {
        let directory = tempfile::tempdir().unwrap();
        let snapshot = Connection::open(directory.path().join("db")).unwrap();
        snapshot.execute_batch("PRAGMA page_size=512; CREATE TABLE t(x)").unwrap();
        let mut pages = Pages::new(snapshot).unwrap();
        let read = |pages: &Pages, page: usize| {
            let mut bytes = [0; 512];
            pages.read((page - 1) * 512, &mut bytes).unwrap().then_some(bytes)
        };
        let [header, table] = [1, 2].map(|page| read(&pages, page).unwrap());
        assert!([512, 1024].into_iter().all(|offset| pages.write(offset, &[1; 512]).is_ok()));
        pages.rewind();
        assert_eq!([read(&pages, 2), read(&pages, 3)], [Some(table), None]);
        let [counter, _] = CHANGE_COUNTERS;
        assert_ne!(read(&pages, 1).unwrap()[counter.clone()], header[counter], "SQLite would keep its cache");
    }

    #[test]
    fn a_snapshot_that_cannot_begin_is_an_error() {
        let snapshot = Connection::open_in_memory().unwrap();
        snapshot.execute_batch("BEGIN").unwrap();
        assert!(Pages::new(snapshot).is_err());
    }
}
