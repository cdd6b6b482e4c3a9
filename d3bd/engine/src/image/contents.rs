//! The bytes of a database file, read from a snapshot instead of a copy on disk.

use std::io::{self, Read};
use std::sync::Arc;

use d3b::lock;
use d3b_sqlite::checksum;
use rusqlite::Connection;

use super::streams::{Held, WalPin};
use crate::error::DatabaseError;
use crate::overlay::PAGE;

/// Changes a page before it is returned. Pages are numbered from 1.
type Edit = Box<dyn Fn(u32, &mut [u8]) + Send>;

/// A standalone database file as a stream. It needs no disk space of its own, but the database's WAL cannot restart until it
/// is dropped.
///
/// A read error wraps a [`DatabaseError`], which `DatabaseError::from` restores.
#[derive(derive_more::Debug)]
#[debug("Contents {{ position: {position}, .. }}")]
pub struct Contents {
    pub(super) held: Arc<Held>,
    edit: Edit,
    /// The page at `position`, unless that is the start of a page.
    page: Vec<u8>,
    position: u64,
}

impl Contents {
    /// Reads what `connection` sees in its open transaction. `wal` is the WAL that this keeps from restarting.
    pub(super) fn new(connection: Connection, wal: Arc<WalPin>, edit: Edit) -> Result<Contents, DatabaseError> {
        let pages: u32 = connection.query_row("PRAGMA page_count", [], |row| row.get(0))?;
        let page = vec![0; connection.query_row("PRAGMA page_size", [], |row| row.get(0))?];
        let held = Arc::new(Held::new(connection, wal, u64::from(pages) * page.len() as u64));
        Ok(Contents { held, edit, page, position: 0 })
    }

    /// The size of the file, in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.held.size
    }

    pub(super) fn page_bytes(&self) -> usize {
        self.page.len()
    }

    /// Starts again at the first byte. Every pass returns the same bytes.
    pub fn rewind(&mut self) {
        self.position = 0;
    }

    fn load(&mut self, number: u32) -> Result<(), DatabaseError> {
        let connection = lock(&self.held.connection);
        let connection = connection.as_ref().map_err(|overgrown| io::Error::other(*overgrown))?;
        super::check_held(connection)?;
        read_page(connection, number, &mut self.page)?;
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
