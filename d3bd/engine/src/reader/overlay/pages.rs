//! The pages of a branch: those of a snapshot, under those that the transaction has written.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use d3b_sqlite::connection::WAL_MARKS;
use rusqlite::Connection;

/// The most bytes of written pages that one branch may have. SQLite keeps the first 2 MB in its cache, and they do not
/// count.
pub(super) const BRANCH_BYTES_MAX: usize = 64 << 20;

/// The most bytes of written pages that all branches together may have.
const BYTES_MAX: usize = 256 << 20;

/// The bytes of written pages of all branches.
static BYTES: AtomicUsize = AtomicUsize::new(0);

/// Reads one page of the snapshot.
const PAGE: &str = "SELECT data FROM sqlite_dbpage WHERE pgno = ?";

pub(super) struct Pages {
    /// Holds a read transaction open.
    snapshot: Connection,
    written: HashMap<u32, Box<[u8]>>,
    page_size: usize,
    /// How many pages the branch has.
    count: u32,
}

/// The branch, or all branches together, would have too many written pages.
pub(super) struct Full;

impl Pages {
    /// Takes a connection with an open read transaction.
    pub fn new(snapshot: Connection) -> rusqlite::Result<Pages> {
        let page_size = snapshot.query_row("PRAGMA page_size", [], |row| row.get(0))?;
        let count = snapshot.query_row("PRAGMA page_count", [], |row| row.get(0))?;
        Ok(Pages { snapshot, written: HashMap::new(), page_size, count })
    }

    /// Whether a read of the snapshot has found a checksum mismatch.
    pub fn is_corrupt(&self) -> bool {
        d3b_sqlite::checksum::check(&self.snapshot).is_err()
    }

    /// The length of the database, in bytes.
    pub fn size(&self) -> usize {
        self.count as usize * self.page_size
    }

    /// Copies bytes that lie within one page. Returns false if the branch does not have that page.
    pub fn read(&self, offset: usize, out: &mut [u8]) -> rusqlite::Result<bool> {
        let (page, within) = self.place(offset);
        if page > self.count {
            return Ok(false);
        }
        let range = within..within + out.len();
        if let Some(written) = self.written.get(&page) {
            out.copy_from_slice(&written[range]);
            return Ok(true);
        }
        self.snapshot.prepare_cached(PAGE)?.query_row([page], |row| {
            out.copy_from_slice(&row.get_ref(0)?.as_blob()?[range.clone()]);
            Ok(())
        })?;
        if page == 1 {
            // A branch is not in WAL mode: it has one file.
            for mark in WAL_MARKS.filter(|mark| range.contains(mark)) {
                out[mark - range.start] = 1;
            }
        }
        Ok(true)
    }

    /// Writes a whole page.
    pub fn write(&mut self, offset: usize, from: &[u8]) -> Result<(), Full> {
        let (page, _) = self.place(offset);
        if let Some(written) = self.written.get_mut(&page) {
            written.copy_from_slice(from);
            return Ok(());
        }
        let all = BYTES.fetch_add(from.len(), Ordering::Relaxed) + from.len();
        if all > BYTES_MAX || (self.written.len() + 1) * self.page_size > BRANCH_BYTES_MAX {
            BYTES.fetch_sub(from.len(), Ordering::Relaxed);
            return Err(Full);
        }
        self.written.insert(page, from.into());
        self.count = self.count.max(page);
        Ok(())
    }

    pub fn truncate(&mut self, size: usize) {
        self.count = u32::try_from(size / self.page_size).unwrap_or(u32::MAX);
        let before = self.written.len();
        self.written.retain(|page, _| *page <= self.count);
        BYTES.fetch_sub((before - self.written.len()) * self.page_size, Ordering::Relaxed);
    }

    /// The number of the page that has a byte, and the place of the byte in it.
    fn place(&self, offset: usize) -> (u32, usize) {
        let page = u32::try_from(offset / self.page_size + 1).unwrap_or(u32::MAX);
        (page, offset % self.page_size)
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        self.truncate(0);
    }
}
