//! The checksum file, `DATABASE-sums`: a [`Header`], then four bytes for each page of the database file.

use std::collections::BTreeSet;
use std::collections::hash_map::Entry;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use d3b::lock;
use foldhash::HashMap;
use xxhash_rust::xxh3::xxh3_64;

use super::MISMATCH_PREFIX;

/// Identifies the format and its version.
const MAGIC: u32 = u32::from_le_bytes(*b"sum1");
const HEADER_BYTES: usize = 32;

/// Checksums are read, cached and written in blocks of this many pages.
const BLOCK_PAGES: u64 = 256;
const BLOCK_BYTES: usize = BLOCK_PAGES as usize * 4;

/// Cache limit per database: 1 MiB, which covers 1 GiB of 4 KiB pages.
const CACHED_BLOCKS_MAX: usize = if cfg!(test) { 2 } else { 1_024 };

/// The path of a database's checksum file.
pub fn path(database: &Path) -> PathBuf {
    let mut path = database.as_os_str().to_owned();
    path.push("-sums");
    PathBuf::from(path)
}

/// Corruption is reported as `InvalidData`, which no system call returns.
pub(super) fn corrupt(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

/// The checksum of a page or WAL frame. It includes the position, to catch misdirected writes. Never 0, which means "not written".
pub(super) fn checksum(position: u64, bytes: &[u8]) -> u32 {
    (((xxh3_64(bytes) ^ position.wrapping_mul(0x9e37_79b9_7f4a_7c15)) >> 32) as u32).max(1)
}

/// The end of a commit in a WAL. The salt changes whenever SQLite restarts the WAL.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct WalPosition {
    pub salt: [u32; 2],
    pub frames: u32,
}

/// Fits into one sector, so it is updated atomically.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Header {
    /// 0 until a new database writes its first page.
    pub page_bytes: u32,
    /// The WAL is known to be durable up to here. A power cut may leave an older value.
    pub synced: WalPosition,
    /// Whether the database file durably contains all of these frames.
    pub is_checkpointed: bool,
}

impl Header {
    fn encode(self) -> Vec<u8> {
        let WalPosition { salt, frames } = self.synced;
        let words = [MAGIC, self.page_bytes, salt[0], salt[1], frames, self.is_checkpointed.into()];
        let mut bytes = words.map(u32::to_le_bytes).concat();
        bytes.extend(xxh3_64(&bytes).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; HEADER_BYTES]) -> Option<Header> {
        let word = |index: usize| u32::from_le_bytes(bytes.as_chunks().0[index]);
        let synced = WalPosition { salt: [word(2), word(3)], frames: word(4) };
        let header = Header { page_bytes: word(1), synced, is_checkpointed: word(5) != 0 };
        (header.encode() == bytes && is_page_size(header.page_bytes as usize)).then_some(header)
    }
}

pub(super) fn is_page_size(bytes: usize) -> bool {
    bytes.is_power_of_two() && (512..=65_536).contains(&bytes)
}

#[derive(Debug, Default)]
struct Cache {
    blocks: HashMap<u64, Box<[[u8; 4]; BLOCK_PAGES as usize]>>,
    dirty: BTreeSet<u64>,
}

/// An open checksum file with a write-back cache. Pages are counted from 0.
#[derive(Debug)]
pub(super) struct Sums {
    file: File,
    /// A copy of the header's page size, for lock-free access.
    page_bytes: AtomicUsize,
    // Lock poisoning is ignored: a partial update can only cause a mismatch, never hide one.
    header: Mutex<Header>,
    cache: Mutex<Cache>,
}

impl Sums {
    /// Creates an empty checksum file, replacing any old one.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be created.
    pub fn create(database: &Path) -> io::Result<Sums> {
        let file = File::options().read(true).write(true).create(true).truncate(true).open(path(database))?;
        Ok(Sums::new(file, Header::default()))
    }

    /// # Errors
    ///
    /// Fails if the file cannot be read. A missing file or an invalid header is reported as corruption.
    pub fn open(database: &Path) -> io::Result<Sums> {
        let file = File::options().read(true).write(true).open(path(database)).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => corrupt("the checksum file is missing"),
            _ => error,
        })?;
        let mut bytes = [0; HEADER_BYTES];
        read_padded(&file, &mut bytes, 0)?;
        let header = Header::decode(&bytes).ok_or_else(|| corrupt("the checksum file has a corrupt header"))?;
        Ok(Sums::new(file, header))
    }

    fn new(file: File, header: Header) -> Sums {
        let page_bytes = AtomicUsize::new(header.page_bytes as usize);
        Sums { file, page_bytes, header: Mutex::new(header), cache: Mutex::default() }
    }

    pub fn page_bytes(&self) -> usize {
        self.page_bytes.load(Ordering::Relaxed)
    }

    pub fn header(&self) -> Header {
        *lock(&self.header)
    }

    /// Changes the header and writes it, without a sync.
    ///
    /// # Errors
    ///
    /// Fails if the header cannot be written. The in-memory header is then unchanged.
    pub fn update_header(&self, change: impl FnOnce(&mut Header)) -> io::Result<()> {
        let mut header = lock(&self.header);
        let mut changed = *header;
        change(&mut changed);
        if changed != *header {
            self.file.write_all_at(&changed.encode(), 0)?;
            self.page_bytes.store(changed.page_bytes as usize, Ordering::Relaxed);
            *header = changed;
        }
        Ok(())
    }

    /// Verifies a whole page that was read from the database file.
    ///
    /// # Errors
    ///
    /// Fails if the checksum does not match or cannot be read.
    pub fn verify(&self, page: u64, bytes: &[u8]) -> io::Result<()> {
        let stored = u32::from_le_bytes(*self.entry(&mut lock(&self.cache), page)?);
        // SQLite leaves holes: the lock-byte page, and pages that it frees before it has written them.
        if stored == checksum(page, bytes) || stored == 0 && bytes.iter().all(|byte| *byte == 0) {
            return Ok(());
        }
        Err(corrupt(format!("{MISMATCH_PREFIX} in page {}", page + 1)))
    }

    /// Records the checksum of a whole page written to the database file. The first write sets the page size.
    ///
    /// # Errors
    ///
    /// Fails if the write is not exactly one aligned page, or if the checksum file cannot be accessed.
    pub fn record(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        if self.page_bytes() == 0 && is_page_size(bytes.len()) {
            self.update_header(|header| header.page_bytes = bytes.len() as u32)?;
        }
        if bytes.len() != self.page_bytes() || !offset.is_multiple_of(bytes.len() as u64) {
            return Err(io::Error::other(format!("a write of {} bytes at {offset} is not a whole page", bytes.len())));
        }
        let page = offset / bytes.len() as u64;
        self.set(page, checksum(page, bytes))
    }

    /// Clears the checksums for a byte range that was truncated from the database file.
    ///
    /// # Errors
    ///
    /// Fails if the checksum file cannot be accessed.
    pub fn forget(&self, from: u64, to: u64) -> io::Result<()> {
        let page_bytes = self.page_bytes().max(1) as u64;
        (from.div_ceil(page_bytes)..to.div_ceil(page_bytes)).try_for_each(|page| self.set(page, 0))
    }

    fn set(&self, page: u64, sum: u32) -> io::Result<()> {
        let mut cache = lock(&self.cache);
        *self.entry(&mut cache, page)? = sum.to_le_bytes();
        cache.dirty.insert(page / BLOCK_PAGES);
        if cache.dirty.len() > CACHED_BLOCKS_MAX / 2 { self.write_back(&mut cache) } else { Ok(()) }
    }

    fn entry<'c>(&self, cache: &'c mut Cache, page: u64) -> io::Result<&'c mut [u8; 4]> {
        let Cache { blocks, dirty } = cache;
        let number = page / BLOCK_PAGES;
        if blocks.len() >= CACHED_BLOCKS_MAX && !blocks.contains_key(&number) {
            // Dirty blocks are not evicted, so a read never triggers a write.
            blocks.retain(|number, _| dirty.contains(number));
        }
        let block = match blocks.entry(number) {
            Entry::Occupied(cached) => cached.into_mut(),
            Entry::Vacant(vacant) => {
                let mut block = Box::new([[0; 4]; BLOCK_PAGES as usize]);
                read_padded(&self.file, block.as_flattened_mut(), block_offset(number))?;
                vacant.insert(block)
            }
        };
        Ok(&mut block[(page % BLOCK_PAGES) as usize])
    }

    /// Writes the changed checksums, without a sync. After an error they stay in the cache for the next attempt.
    ///
    /// # Errors
    ///
    /// Fails if the checksum file cannot be written.
    pub fn flush(&self) -> io::Result<()> {
        self.write_back(&mut lock(&self.cache))
    }

    fn write_back(&self, cache: &mut Cache) -> io::Result<()> {
        while let Some(&number) = cache.dirty.first() {
            self.file.write_all_at(cache.blocks[&number].as_flattened(), block_offset(number))?;
            cache.dirty.remove(&number);
        }
        Ok(())
    }

    /// # Errors
    ///
    /// Fails if the checksum file cannot be written or synced.
    pub fn sync(&self) -> io::Result<()> {
        self.flush()?;
        self.file.sync_data()
    }
}

fn block_offset(number: u64) -> u64 {
    HEADER_BYTES as u64 + number * BLOCK_BYTES as u64
}

/// Fills `buffer`, padding with zeros past the end of the file. Returns the number of bytes read.
pub(super) fn read_padded(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read_at(&mut buffer[filled..], offset + filled as u64) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    buffer[filled..].fill(0);
    Ok(filled)
}
