//! The bytes of a database file, read from a snapshot instead of a copy on disk.

use std::io::{self, Read};
use std::path::PathBuf;

use d3b_sqlite::checksum;
use rusqlite::Connection;

use crate::error::DatabaseError;

/// Reads one page, which the VFS verifies.
const PAGE: &str = "SELECT data FROM sqlite_dbpage WHERE pgno = ?";

/// Changes a page before it is returned. Pages are numbered from 1.
type Edit = Box<dyn Fn(u32, &mut [u8]) + Send>;

/// A standalone database file as a stream. It needs no disk space of its own, but the database's WAL cannot restart until it
/// is dropped.
///
/// A read error wraps a [`DatabaseError`], which `DatabaseError::from` restores.
#[derive(derive_more::Debug)]
#[debug("Contents {{ pages: {pages}, .. }}")]
pub struct Contents {
    /// Holds a read transaction.
    connection: Connection,
    edit: Edit,
    pages: u32,
    /// The page at `position`, unless that is the start of a page.
    page: Vec<u8>,
    position: u64,
    wal: PathBuf,
    wal_bytes_at_start: u64,
}

impl Contents {
    /// Reads what `connection` sees in its open transaction. `wal` is the WAL that this keeps from restarting.
    pub(super) fn new(connection: Connection, wal: PathBuf, edit: Edit) -> Result<Contents, DatabaseError> {
        let pages = connection.query_row("PRAGMA page_count", [], |row| row.get(0))?;
        let page = vec![0; connection.query_row("PRAGMA page_size", [], |row| row.get(0))?];
        let contents = Contents { connection, edit, pages, page, position: 0, wal, wal_bytes_at_start: 0 };
        Ok(Contents { wal_bytes_at_start: contents.wal_growth(), ..contents })
    }

    /// The size of the file, in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        u64::from(self.pages) * self.page.len() as u64
    }

    pub(super) fn page_bytes(&self) -> usize {
        self.page.len()
    }

    /// How many bytes the database's WAL has grown by since the snapshot was taken.
    #[must_use]
    pub fn wal_growth(&self) -> u64 {
        self.wal.metadata().map_or(0, |wal| wal.len()).saturating_sub(self.wal_bytes_at_start)
    }

    /// Starts again at the first byte. Every pass returns the same bytes.
    pub fn rewind(&mut self) {
        self.position = 0;
    }

    fn load(&mut self, number: u32) -> Result<(), DatabaseError> {
        super::check_held(&self.connection)?;
        read_page(&self.connection, number, &mut self.page)?;
        (self.edit)(number, &mut self.page);
        Ok(())
    }
}

/// Fills `page`, which has the database's page size.
pub(super) fn read_page(connection: &Connection, number: u32, page: &mut [u8]) -> rusqlite::Result<()> {
    let read = connection.prepare_cached(PAGE)?.query_row([number], |row| {
        page.copy_from_slice(row.get_ref(0)?.as_blob()?);
        Ok(())
    });
    checksum::check(connection).and(read)
}

impl Read for Contents {
    /// Fills the whole buffer, unless the file ends.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() && self.position < self.size() {
            let within = (self.position % self.page.len() as u64) as usize;
            if within == 0 {
                self.load((self.position / self.page.len() as u64) as u32 + 1).map_err(io::Error::other)?;
            }
            let count = (&self.page[within..]).read(&mut buffer[filled..])?;
            filled += count;
            self.position += count as u64;
        }
        Ok(filled)
    }
}
