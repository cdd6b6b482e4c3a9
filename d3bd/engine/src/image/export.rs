//! Exports databases for download.

use std::io;
use std::path::Path;

use d3b::sql::quoted_name;
use d3b_sqlite::checksum::VerifiedFile;
use d3b_sqlite::error::OperationError;
use d3b_sqlite::{functions, indexes, metered};
use rusqlite::Connection;

use super::DatabaseImage;
use crate::database::InternalSql as _;
use crate::error::DatabaseError;
use crate::reader::pool::cancel_token::CancelToken;

impl DatabaseImage {
    /// Writes a copy without d3b's internal tables, and returns the names of the suspended indexes. The structure is not checked,
    /// so that users can salvage a corrupt database.
    pub(crate) fn export(self, to: &Path, token: CancelToken) -> Result<Vec<String>, DatabaseError> {
        let mut pace = |_| if token.is_cancelled() { Err(io::ErrorKind::TimedOut.into()) } else { Ok(()) };
        let mut copy = self.copy_pages(to, &mut pace)?;
        functions::register(&copy)?;
        strip(&copy)?;
        copy.execute_batch("BEGIN")?;
        let suspended = match metered::run(&mut copy, token.probe(), indexes::suspend) {
            Ok(suspended) => copy.execute_batch("COMMIT").map(|()| suspended)?,
            // Indexes that cost too much to check are exported as they are.
            Err(OperationError::Rejected(_)) => Vec::new(),
            Err(OperationError::Failed(error)) => return Err(error.into()),
        };
        copy.close().map_err(|(_, error)| error)?;
        erase_free_pages(to)?;
        Ok(suspended)
    }
}

/// Drops d3b's internal tables and overwrites their pages, which contain other clients' idempotency keys and results.
fn strip(copy: &Connection) -> rusqlite::Result<()> {
    copy.execute_batch("PRAGMA journal_mode=DELETE; PRAGMA secure_delete=ON; PRAGMA foreign_keys=OFF; BEGIN")?;
    // The only reserved tables that SQLite allows to be dropped are those whose names start with `sqlite_stat`.
    let version: i32 = copy.query_row("PRAGMA schema_version", [], |row| row.get(0))?;
    copy.execute_batch(&format!(
        "PRAGMA writable_schema=ON;
         UPDATE sqlite_schema SET name = replace(name, 'sqlite_d3b_', 'sqlite_stat_d3b_'),
             tbl_name = replace(tbl_name, 'sqlite_d3b_', 'sqlite_stat_d3b_'),
             sql = replace(sql, 'sqlite_d3b_', 'sqlite_stat_d3b_') WHERE substr(tbl_name, 1, 11) = 'sqlite_d3b_';
         PRAGMA schema_version={};
         PRAGMA writable_schema=RESET;",
        version.wrapping_add(1)
    ))?;
    let sql = "/*d3b*/SELECT name FROM sqlite_schema WHERE type = 'table' AND name GLOB 'sqlite_stat_d3b_*' ORDER BY 1";
    for table in copy.list(sql, [], |row| row.get::<_, String>(0))? {
        copy.execute_batch(&format!("DROP TABLE {}", quoted_name(&table)))?;
    }
    copy.execute_batch("COMMIT")
}

/// Zeroes a file's free pages, which may contain expired results that the user must not see.
///
/// The database header stores the first trunk page and the free page count. Each trunk page stores the next trunk page,
/// its leaf count, and the leaf page numbers. See the [freelist
/// format](https://www.sqlite.org/fileformat2.html#the_freelist).
fn erase_free_pages(path: &Path) -> io::Result<()> {
    let file = VerifiedFile::open(path)?;
    let number = |bytes: &[u8], at: usize| -> io::Result<u64> {
        let bytes = bytes.get(at..at + 4).and_then(|bytes| bytes.try_into().ok());
        Ok(u32::from_be_bytes(bytes.ok_or(io::ErrorKind::InvalidData)?).into())
    };
    let page_size = file.page_bytes();
    let mut header = vec![0; page_size];
    file.read_pages(&mut header, 0)?;
    let offset_of =
        |page: u64| Ok::<u64, io::Error>(page.checked_sub(1).ok_or(io::ErrorKind::InvalidData)? * page_size as u64);
    let mut next = number(&header, 32)?;
    let mut left = number(&header, 36)?;
    let mut trunk = vec![0; page_size];
    let zeros = vec![0; page_size];
    while next != 0 && left > 0 {
        let at = offset_of(next)?;
        file.read_pages(&mut trunk, at)?;
        let leaves = number(&trunk, 4)?;
        let mut end = 8;
        for _ in 0..leaves {
            file.write_page(&zeros, offset_of(number(&trunk, end)?)?)?;
            end += 4;
        }
        trunk[end..].fill(0);
        file.write_page(&trunk, at)?;
        next = number(&trunk, 0)?;
        left = left.saturating_sub(1 + leaves);
    }
    file.flush()
}
