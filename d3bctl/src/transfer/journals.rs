//! The files that SQLite keeps next to a database: the [WAL](https://www.sqlite.org/fileformat2.html#the_write_ahead_log) and
//! the [rollback journal](https://www.sqlite.org/fileformat2.html#the_rollback_journal).

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use super::{BUFFER_BYTES, resolve, with_suffix};
use crate::error::{Result, at};

pub const WAL: &str = "-wal";
pub const JOURNAL: &str = "-journal";
/// The WAL's index. SQLite rebuilds it, so it never holds changes.
pub const WAL_INDEX: &str = "-shm";

/// SQLite writes this to a journal before it changes the database, and clears it to commit.
const JOURNAL_MAGIC: [u8; 8] = [0xd9, 0xd5, 0x05, 0xf9, 0x20, 0xa1, 0x63, 0xd7];
/// If its lowest bit is set, the checksums are big-endian.
const WAL_MAGIC: u32 = 0x377f_0682;
const WAL_HEADER_BYTES: usize = 32;
const FRAME_HEADER_BYTES: usize = 24;

/// Returns the journals with which SQLite would change `database` if it had the name `path`. `None` stands for any database.
///
/// # Errors
///
/// Fails if a journal or the database cannot be read.
pub fn pending(path: &Path, database: Option<&File>) -> Result<Vec<PathBuf>> {
    let path = resolve(path)?;
    let mut found = Vec::new();
    for suffix in [WAL, JOURNAL] {
        let journal = with_suffix(&path, suffix);
        if !journal.is_file() {
            continue;
        }
        let is_pending = File::open(&journal).and_then(|file| {
            let mut file = BufReader::with_capacity(BUFFER_BYTES, file);
            if suffix == WAL { wal_changes(&mut file, database) } else { is_hot(&mut file) }
        });
        if is_pending.map_err(at(&journal))? {
            found.push(journal);
        }
    }
    Ok(found)
}

fn is_hot(journal: &mut impl Read) -> io::Result<bool> {
    let mut magic = [0; JOURNAL_MAGIC.len()];
    Ok(is_complete(journal.read_exact(&mut magic))? && magic == JOURNAL_MAGIC)
}

/// Whether a committed page differs from that in `database`. As in SQLite, the first invalid frame ends the log.
fn wal_changes(wal: &mut impl Read, database: Option<&File>) -> io::Result<bool> {
    let mut header = [0; WAL_HEADER_BYTES];
    let has_header = is_complete(wal.read_exact(&mut header))?;
    let page_bytes = word(&header, 2) as usize;
    let has_page_size = page_bytes.is_power_of_two() && (512..=65_536).contains(&page_bytes);
    let mut checksum = Checksum { is_big_endian: word(&header, 0) & 1 == 1, sums: [0; 2] };
    checksum.add(&header[..24]);
    if !has_header || word(&header, 0) & !1 != WAL_MAGIC || !has_page_size || !checksum.is(&header[24..]) {
        return Ok(false);
    }
    let mut frame = vec![0; FRAME_HEADER_BYTES + page_bytes];
    let mut stored = vec![0; page_bytes];
    // The pages that differ as of the last frame, which may not be committed.
    let mut differing = HashSet::new();
    let mut changes = false;
    while is_complete(wal.read_exact(&mut frame))? {
        let (head, page) = frame.split_at(FRAME_HEADER_BYTES);
        let number = word(head, 0);
        checksum.add(&head[..8]);
        checksum.add(page);
        let has_salt = head[8..16] == header[16..24];
        if number == 0 || !has_salt || !checksum.is(&head[16..]) {
            break;
        }
        let offset = u64::from(number - 1) * page_bytes as u64;
        let is_stored = database.map_or(Ok(false), |file| is_complete(file.read_exact_at(&mut stored, offset)))?;
        if is_stored && stored == page {
            differing.remove(&number);
        } else {
            differing.insert(number);
        }
        // A commit has the database's size in pages, to which a checkpoint truncates it.
        if let pages @ 1.. = word(head, 1) {
            changes = differing.iter().any(|number| *number <= pages);
        }
    }
    Ok(changes)
}

/// The running checksum of a WAL.
struct Checksum {
    is_big_endian: bool,
    sums: [u32; 2],
}

impl Checksum {
    fn add(&mut self, bytes: &[u8]) {
        let decode = if self.is_big_endian { u32::from_be_bytes } else { u32::from_le_bytes };
        for (index, bytes) in bytes.as_chunks().0.iter().enumerate() {
            self.sums[index % 2] = self.sums[0].wrapping_add(self.sums[1]).wrapping_add(decode(*bytes));
        }
    }

    fn is(&self, stored: &[u8]) -> bool {
        self.sums == [word(stored, 0), word(stored, 1)]
    }
}

fn word(bytes: &[u8], index: usize) -> u32 {
    u32::from_be_bytes(bytes.as_chunks().0[index])
}

/// Maps a read past the end of a file to false.
fn is_complete(read: io::Result<()>) -> io::Result<bool> {
    match read {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| true),
    }
}
