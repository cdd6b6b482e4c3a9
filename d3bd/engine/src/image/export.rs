//! Exports databases for download. The changes are made in an [overlay](crate::overlay), so nothing is written to disk.

use std::collections::HashMap;
use std::io;

use d3b::fs::Observed;
use d3b::sql::quoted_name;
use d3b_sqlite::error::split_error;
use d3b_sqlite::{indexes, metered};
use rusqlite::Connection;

use super::contents::read_page;
use super::{Contents, DatabaseImage};
use crate::database::InternalSql as _;
use crate::error::DatabaseError;
use crate::overlay;
use crate::reader::pool::cancel_token::CancelToken;

/// Offsets in the [database header](https://www.sqlite.org/fileformat2.html#the_database_header) of the first freelist trunk
/// page, the number of free pages, and the flag for incremental vacuum.
const FIRST_TRUNK: usize = 32;
const FREE_PAGES: usize = 36;
const INCREMENTAL_VACUUM: std::ops::Range<usize> = 64..68;

/// The value of `PRAGMA auto_vacuum` with which every commit moves pages to shrink the file.
const AUTO_VACUUM_FULL: u8 = 1;

/// A database as a plain SQLite file in rollback journal mode, without d3b's internal tables.
#[derive(Debug)]
pub struct Export {
    pub contents: Contents,
    /// The names of the indexes that are [suspended](d3b_sqlite::indexes) in the file.
    pub suspended_indexes: Vec<String>,
}

impl DatabaseImage {
    /// Prepares a download. The structure is not checked, so that users can salvage a corrupt database.
    pub(crate) fn export(self, token: CancelToken) -> Result<Export, DatabaseError> {
        let stream = self.stream.clone();
        let mut copy = overlay::open_editable(self.into_connection()?)?;
        // Moved pages would take memory.
        let shrinks = copy.query_row("PRAGMA auto_vacuum", [], |row| row.get::<_, u8>(0))? == AUTO_VACUUM_FULL;
        if shrinks {
            copy.execute_batch("PRAGMA auto_vacuum=INCREMENTAL")?;
        }
        strip(&copy)?;
        copy.execute_batch("BEGIN")?;
        let suspended_indexes = match split_error(metered::run(&mut copy, token.probe(), indexes::suspend))? {
            Ok(suspended) => copy.execute_batch("COMMIT").map(|()| suspended)?,
            // Indexes that cost too much to check are exported as they are.
            Err(_rejection) => Vec::new(),
        };
        if copy.is_autocommit() {
            copy.execute_batch("BEGIN")?;
        }
        let free = FreePages::of(&copy)?;
        let edit = move |number, page: &mut [u8]| {
            if number == 1 && shrinks {
                page[INCREMENTAL_VACUUM].fill(0);
            }
            free.erase(number, page);
        };
        let mut contents = Contents::new(copy, stream, Box::new(edit))?;
        // Once the download has started, a corrupt page could only abort it.
        let observe = |_: &[u8]| if token.is_cancelled() { Err(io::ErrorKind::TimedOut.into()) } else { Ok(()) };
        io::copy(&mut Observed { input: &mut contents, observe }, &mut io::sink())?;
        contents.rewind();
        Ok(Export { contents, suspended_indexes })
    }
}

/// Drops d3b's internal tables, which contain other clients' idempotency keys and results. Their pages become [`FreePages`].
fn strip(copy: &Connection) -> rusqlite::Result<()> {
    copy.execute_batch("PRAGMA secure_delete=FAST; PRAGMA foreign_keys=OFF; BEGIN")?;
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

/// A file's free pages, which may contain results that the user must not see.
///
/// The database header stores the first trunk page and the free page count. Each trunk page stores the next trunk page,
/// its leaf count, and the leaf page numbers. See the [freelist
/// format](https://www.sqlite.org/fileformat2.html#the_freelist).
struct FreePages {
    /// The number of bytes in use in each trunk page.
    trunks: HashMap<u32, usize>,
    /// One bit for each page of the file.
    leaves: Vec<u64>,
}

impl FreePages {
    fn of(copy: &Connection) -> Result<FreePages, DatabaseError> {
        let corrupt = || DatabaseError::corrupt("its list of free pages is malformed");
        let number = |page: &[u8], at: usize| {
            let bytes = page.get(at..).and_then(<[u8]>::first_chunk);
            bytes.map(|bytes| u32::from_be_bytes(*bytes)).ok_or_else(corrupt)
        };
        let pages: u32 = copy.query_row("PRAGMA page_count", [], |row| row.get(0))?;
        let check = |page: u32| Some(page).filter(|page| (2..=pages).contains(page)).ok_or_else(corrupt);
        let mut page = vec![0; copy.query_row("PRAGMA page_size", [], |row| row.get(0))?];
        read_page(copy, 1, &mut page)?;
        let mut free = FreePages { trunks: HashMap::new(), leaves: vec![0; pages as usize / 64 + 1] };
        let mut next = number(&page, FIRST_TRUNK)?;
        let mut left = number(&page, FREE_PAGES)?.min(pages);
        while next != 0 && left > 0 {
            read_page(copy, check(next)?, &mut page)?;
            let count = number(&page, 4)?;
            let end = 8 + 4 * count as usize;
            for at in (8..end).step_by(4) {
                let leaf = check(number(&page, at)?)?;
                free.leaves[leaf as usize / 64] |= 1 << (leaf % 64);
            }
            free.trunks.insert(next, end);
            next = number(&page, 0)?;
            left = left.saturating_sub(1 + count);
        }
        Ok(free)
    }

    /// Zeroes the unused part of a page, if it is free.
    fn erase(&self, number: u32, page: &mut [u8]) {
        if let Some(used) = self.trunks.get(&number) {
            page[*used..].fill(0);
        } else if self.leaves[number as usize / 64] & 1 << (number % 64) != 0 {
            page.fill(0);
        }
    }
}
