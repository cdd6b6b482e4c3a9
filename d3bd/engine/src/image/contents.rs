//! The bytes of a database file, read from a snapshot instead of a copy on disk.

use std::io::{self, Read};
use std::sync::{Arc, Mutex};

use d3b::lock;
use d3b_sqlite::{checksum, metered};
use rusqlite::Connection;

use super::streams::{Held, Stream};
use crate::error::DatabaseError;

/// Reads one page, which the VFS verifies. Unlike [`d3b_sqlite::pages`], it sees the connection's uncommitted changes.
const PAGE: &str = "SELECT data FROM sqlite_dbpage WHERE pgno = ?";

/// Changes a page before it is returned. Pages are numbered from 1.
type Edit = Box<dyn Fn(u32, &mut [u8]) + Send>;

/// A standalone database file as a stream. It needs no disk space of its own, but the database's WAL cannot restart until it
/// is dropped.
///
/// A read error wraps a [`DatabaseError`], which `DatabaseError::from` restores.
#[derive(derive_more::Debug)]
#[debug("Contents {{ position: {position}, .. }}")]
pub struct Contents {
    held: Arc<Held>,
    _stream: Option<Arc<Stream>>,
    edit: Edit,
    /// The page at `position`, unless that is the start of a page.
    page: Vec<u8>,
    position: u64,
}

impl Contents {
    /// Reads what `connection` sees in its open transaction. The limits of `stream` apply from now on.
    pub(super) fn new(
        connection: Connection,
        stream: Option<Arc<Stream>>,
        edit: Edit,
    ) -> Result<Contents, DatabaseError> {
        let size = metered::database_bytes(&connection)?;
        let page = vec![0; connection.query_row("PRAGMA page_size", [], |row| row.get(0))?];
        let held = Arc::new(Held { connection: Mutex::new(Ok(connection)), size });
        stream.iter().for_each(|stream| _ = stream.held.set(Arc::downgrade(&held)));
        Ok(Contents { held, _stream: stream, edit, page, position: 0 })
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
