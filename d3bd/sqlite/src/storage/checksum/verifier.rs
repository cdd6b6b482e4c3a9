//! The part of the VFS that verifies reads and records writes, for a database file and its WAL.
//!
//! The WAL format is described at <https://www.sqlite.org/fileformat2.html#the_write_ahead_log>.

use std::cell::Cell;
use std::ffi::c_int;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use d3b::lock;
use rusqlite::ffi;

use super::MISMATCH_PREFIX;
use super::reports::{self, Corruption};
use super::sums::{Header, Sums, WalPosition, checksum, corrupt};
use crate::wal::{self, FRAME_HEADER, FileIdentity, LOG_HEADER};

/// Word offsets in the [WAL index header](https://www.sqlite.org/walformat.html#the_wal_header): the WAL's frame count,
/// the database's page count, and the WAL's salts.
const FRAMES: usize = 4;
const PAGES: usize = 5;
const SALTS: usize = 8;

/// SQLite reads the database header before it takes a lock or opens the WAL, so that read may be torn. It is only a
/// hint: SQLite rereads the same values from page 1.
const DATABASE_HEADER: u64 = 100;

/// Reads from the underlying file, and returns SQLite's result code.
pub(crate) type RawRead<'a> = &'a dyn Fn(&mut [u8], u64) -> c_int;

/// The checksums of one database, shared by all its connections.
#[derive(Debug)]
pub(crate) struct Checksums {
    /// The file to report corruption for. `None` for an immutable connection: it ignores the WAL, so it may read pages whose checkpoint
    /// is incomplete.
    reported: Option<(PathBuf, FileIdentity)>,
    sums: Sums,
    /// The checksum of each WAL frame that was written or verified since the database was opened; 0 for the others.
    frames: Mutex<Vec<u32>>,
    /// Whether the recovered WAL is known to contain every synced frame.
    is_wal_complete: AtomicBool,
}

impl Checksums {
    /// Opens the checksums of a database file. With `may_create`, an empty file is a new database. Corruption is
    /// reported under `identity`, which an immutable file does not have.
    ///
    /// # Errors
    ///
    /// Returns a SQLite error code if the checksum file is corrupt or cannot be opened.
    pub fn open(path: &Path, may_create: bool, identity: Option<FileIdentity>) -> Result<Arc<Checksums>, c_int> {
        let file = path.metadata().map_err(|_| ffi::SQLITE_CANTOPEN)?;
        let reported = identity.map(|identity| (path.to_owned(), identity));
        let sums = match file.len() {
            0 if may_create => Sums::create(path),
            0 => Err(corrupt("the file is empty")),
            _ => Sums::open(path),
        };
        let sums = sums.map_err(|error| result_code(&error, reported.as_ref(), ffi::SQLITE_CANTOPEN))?;
        let frames = Mutex::default();
        Ok(Arc::new(Checksums { reported, sums, frames, is_wal_complete: false.into() }))
    }

    fn set_frame(&self, frame: u64, sum: u32) {
        let mut frames = lock(&self.frames);
        if frames.len() <= frame as usize {
            frames.resize(frame as usize + 1, 0);
        }
        frames[frame as usize] = sum;
    }
}

/// Converts an error for SQLite, and reports corruption.
fn result_code(error: &io::Error, reported: Option<&(PathBuf, FileIdentity)>, otherwise: c_int) -> c_int {
    match error.kind() {
        io::ErrorKind::InvalidData => {
            if let Some((path, identity)) = reported {
                reports::report(*identity, Corruption { path: path.clone(), reason: error.to_string() });
            }
            ffi::SQLITE_IOERR_DATA
        }
        _ if d3b::fs::is_disk_full(error) => ffi::SQLITE_FULL,
        _ => otherwise,
    }
}

/// Per-connection verification state. All methods return SQLite result codes.
#[derive(Debug)]
pub(crate) struct Verifier {
    shared: Arc<Checksums>,
    /// The first region of the WAL index while it is mapped, or null.
    index: Cell<*mut u32>,
    has_found_corruption: Cell<bool>,
    /// See [`crate::vfs::check_syncs`].
    pub has_failed_sync: Cell<bool>,
    /// Whether the WAL was synced after this connection's last write, within the current write lock.
    is_wal_synced: Cell<bool>,
    /// The WAL's length at this connection's last WAL sync. A checkpoint copies no later frames.
    checkpoint_frames: Cell<u32>,
}

impl Verifier {
    pub fn new(shared: Arc<Checksums>) -> Verifier {
        Verifier {
            shared,
            index: Cell::new(std::ptr::null_mut()),
            has_found_corruption: Cell::new(false),
            has_failed_sync: Cell::new(false),
            is_wal_synced: Cell::new(false),
            checkpoint_frames: Cell::new(0),
        }
    }

    /// # Safety
    /// `region` must be null, or the first region of the WAL index, valid until the next call.
    pub unsafe fn set_index(&self, region: *mut u32) {
        self.index.set(region);
    }

    pub fn status(&self) -> c_int {
        if self.has_found_corruption.get() { ffi::SQLITE_IOERR_DATA } else { ffi::SQLITE_OK }
    }

    fn code(&self, result: io::Result<()>, otherwise: c_int) -> c_int {
        let Err(error) = result else { return ffi::SQLITE_OK };
        let code = result_code(&error, self.shared.reported.as_ref(), otherwise);
        if code == ffi::SQLITE_IOERR_DATA {
            self.has_found_corruption.set(true);
        }
        code
    }

    /// The last commit in the WAL, according to its index.
    fn committed(&self) -> Option<WalPosition> {
        Some(WalPosition { salt: [self.word(SALTS)?, self.word(SALTS + 1)?], frames: self.word(FRAMES)? })
    }

    /// Reads a word of the WAL index header, if the index is mapped.
    fn word(&self, at: usize) -> Option<u32> {
        let index = Some(self.index.get()).filter(|index| !index.is_null())?;
        // SAFETY: see `set_index`. SQLite writes whole words.
        Some(unsafe { AtomicU32::from_ptr(index.add(at)) }.load(Ordering::Acquire))
    }

    /// SQLite's recovery treats a corrupt frame as the end of the WAL. That would lose durable commits, or apply old
    /// frames on top of newer, checkpointed pages. The first read after recovery therefore compares the WAL's length
    /// with the synced length.
    fn check_wal_length(&self) -> io::Result<()> {
        if self.shared.is_wal_complete.load(Ordering::Acquire) {
            return Ok(());
        }
        // The header is read first, so that it is never newer than the index.
        let Header { synced, is_checkpointed, .. } = self.shared.sums.header();
        let Some(found) = self.committed() else { return Ok(()) };
        let left = if found.salt == synced.salt { found.frames } else { 0 };
        let is_complete = left >= synced.frames || left == 0 && is_checkpointed;
        // Another connection may have passed this check and restarted the WAL concurrently.
        if is_complete || self.shared.is_wal_complete.load(Ordering::Acquire) {
            self.shared.is_wal_complete.store(true, Ordering::Release);
            return Ok(());
        }
        Err(corrupt(format!("the WAL has lost synced commits: only {left} of {} frames are intact", synced.frames)))
    }

    /// Reads the page at offset `start`, verifies it, and copies the part from `within` on into `buffer`.
    fn read_page(
        &self,
        buffer: &mut [u8],
        start: u64,
        within: usize,
        read: RawRead<'_>,
        verify: impl FnOnce(&[u8]) -> io::Result<()>,
    ) -> c_int {
        let page_bytes = self.shared.sums.page_bytes();
        if within + buffer.len() > page_bytes {
            return self.code(Err(corrupt("the header has the wrong page size")), ffi::SQLITE_IOERR_READ);
        }
        let read_whole = |page: &mut [u8]| match read(page, start) {
            // A short read is padded with zeros, which only match the checksum of a hole.
            code @ (ffi::SQLITE_OK | ffi::SQLITE_IOERR_SHORT_READ) => {
                let verified = self.check_wal_length().and_then(|()| verify(page));
                if verified.is_ok() { code } else { self.code(verified, ffi::SQLITE_IOERR_READ) }
            }
            failed => failed,
        };
        if buffer.len() == page_bytes {
            return read_whole(buffer);
        }
        let mut page = vec![0; page_bytes];
        let code = read_whole(&mut page);
        buffer.copy_from_slice(&page[within..][..buffer.len()]);
        code
    }

    pub fn read_database(&self, buffer: &mut [u8], offset: u64, read: RawRead<'_>) -> c_int {
        let page_bytes = self.shared.sums.page_bytes() as u64;
        if page_bytes == 0 || offset + buffer.len() as u64 <= DATABASE_HEADER {
            return read(buffer, offset);
        }
        let page = offset / page_bytes;
        let verify = |bytes: &[u8]| self.shared.sums.verify(page, bytes);
        self.read_page(buffer, page * page_bytes, (offset % page_bytes) as usize, read, verify)
    }

    /// Call after a successful write to the database file.
    pub fn wrote_database(&self, bytes: &[u8], offset: u64) -> c_int {
        self.code(self.shared.sums.record(offset, bytes), ffi::SQLITE_IOERR_WRITE)
    }

    /// Call after the database file was truncated, which ends every complete checkpoint.
    pub fn truncated_database(&self, length: u64, old_length: u64) -> c_int {
        let sums = &self.shared.sums;
        self.code(sums.forget(length, old_length).and_then(|()| sums.flush()), ffi::SQLITE_IOERR_TRUNCATE)
    }

    /// Call when a transaction without a WAL commits.
    pub fn flush(&self) -> c_int {
        self.code(self.shared.sums.flush(), ffi::SQLITE_IOERR_WRITE)
    }

    /// Call after the database file was synced. SQLite restarts the WAL only after this has succeeded.
    pub fn synced_database(&self) -> c_int {
        let sums = &self.shared.sums;
        let copied = self.checkpoint_frames.get();
        let updated = sums.update_header(|header| header.is_checkpointed |= header.synced.frames <= copied);
        self.code(updated.and_then(|()| sums.sync()), ffi::SQLITE_IOERR_FSYNC)
    }

    /// The frame that contains a WAL offset, and the offset within it. `None` for the WAL header.
    fn frame_at(&self, offset: u64) -> Option<(u64, u64)> {
        let frame_bytes = FRAME_HEADER + self.shared.sums.page_bytes() as u64;
        offset.checked_sub(LOG_HEADER).map(|offset| (offset / frame_bytes, offset % frame_bytes))
    }

    pub fn read_wal(&self, buffer: &mut [u8], offset: u64, read: RawRead<'_>) -> c_int {
        let known = |frame: u64| lock(&self.shared.frames).get(frame as usize).copied().filter(|sum| *sum != 0);
        let mismatch = |frame: u64| corrupt(format!("{MISMATCH_PREFIX} in WAL frame {}", frame + 1));
        match self.frame_at(offset) {
            Some((frame, FRAME_HEADER)) => self.read_page(buffer, offset, 0, read, |page| {
                let sum = checksum(frame, page);
                match known(frame) {
                    Some(known) if known == sum => Ok(()),
                    None if matches_frame_header(page, frame, offset, read)? => {
                        self.shared.set_frame(frame, sum);
                        Ok(())
                    }
                    _ => Err(mismatch(frame)),
                }
            }),
            // A whole frame is read by recovery, which verifies it, or by a commit that recomputes the frame's checksum.
            Some((frame, 0)) if buffer.len() as u64 > FRAME_HEADER => match read(buffer, offset) {
                ffi::SQLITE_OK
                    if known(frame).is_some_and(|sum| sum != checksum(frame, &buffer[FRAME_HEADER as usize..])) =>
                {
                    self.code(Err(mismatch(frame)), ffi::SQLITE_IOERR_READ)
                }
                code => code,
            },
            // Only recovery reads the header.
            None if offset == 0 => {
                lock(&self.shared.frames).clear();
                self.shared.is_wal_complete.store(false, Ordering::Release);
                let code = read(buffer, offset);
                if code != ffi::SQLITE_OK {
                    return code;
                }
                // SQLite ignores a WAL with an invalid header.
                match self.is_checkpointed_part_corrupt(buffer, read) {
                    Ok(true) => buffer.fill(0),
                    Ok(false) => {}
                    Err(_) => return ffi::SQLITE_IOERR_READ,
                }
                code
            }
            _ => read(buffer, offset),
        }
    }

    /// Whether the database file contains all synced frames, and one of them is corrupt in the WAL. Recovery would stop there, so the
    /// database file alone is the newest consistent state.
    fn is_checkpointed_part_corrupt(&self, wal_header: &[u8], read: RawRead<'_>) -> io::Result<bool> {
        let Header { page_bytes, synced, is_checkpointed } = self.shared.sums.header();
        let salt = synced.salt.map(u32::to_ne_bytes).concat();
        if !is_checkpointed || wal_header.get(16..24) != Some(&salt) {
            return Ok(false);
        }
        let mut bytes = vec![0; FRAME_HEADER as usize + page_bytes as usize];
        for frame in 0..u64::from(synced.frames) {
            let offset = LOG_HEADER + frame * bytes.len() as u64;
            if !matches!(read(&mut bytes, offset), ffi::SQLITE_OK | ffi::SQLITE_IOERR_SHORT_READ) {
                return Err(io::Error::other("cannot read a WAL frame"));
            }
            let (header, page) = bytes.split_at(FRAME_HEADER as usize);
            if header[8..16] != salt || !matches_frame_header(page, frame, offset + FRAME_HEADER, read)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Call after every write to the WAL.
    pub fn wrote_wal(&self, bytes: &[u8], offset: u64, has_succeeded: bool) {
        self.is_wal_synced.set(false);
        if let Some((frame, within)) = self.frame_at(offset)
            && within + bytes.len() as u64 > FRAME_HEADER
        {
            let is_whole = has_succeeded && within == FRAME_HEADER && bytes.len() == self.shared.sums.page_bytes();
            self.shared.set_frame(frame, if is_whole { checksum(frame, bytes) } else { 0 });
        }
    }

    /// Syncs the WAL and records its length, before a checkpoint copies any frame.
    pub fn sync_wal(&self, sync: impl FnOnce() -> c_int) -> c_int {
        let committed = self.committed();
        let code = sync();
        if let (ffi::SQLITE_OK, Some(committed)) = (code, committed) {
            self.is_wal_synced.set(true);
            self.checkpoint_frames.set(committed.frames);
            self.record_synced(committed);
        }
        code
    }

    /// Call before the WAL write lock is taken or released. A commit that has synced the WAL only appears in the index
    /// at that point.
    pub fn write_lock_changes(&self, is_released: bool) {
        if is_released && let (Some((_, file)), Some(pages)) = (&self.shared.reported, self.word(PAGES)) {
            wal::set_checkpointed_bytes(*file, u64::from(pages) * self.shared.sums.page_bytes() as u64);
        }
        if self.is_wal_synced.replace(false)
            && is_released
            && let Some(committed) = self.committed()
        {
            self.record_synced(committed);
        }
    }

    fn record_synced(&self, position: WalPosition) {
        // Preserve the evidence of lost frames.
        if !self.shared.is_wal_complete.load(Ordering::Acquire) {
            return;
        }
        // If the write fails, the older position is still valid.
        let _ = self.shared.sums.update_header(|header| {
            if header.synced.salt != position.salt || header.synced.frames < position.frames {
                header.synced = position;
                header.is_checkpointed = false;
            }
        });
    }
}

/// Verifies a committed frame's page against SQLite's cumulative checksum. `offset` is the page's offset in the WAL.
fn matches_frame_header(page: &[u8], frame: u64, offset: u64, read: RawRead<'_>) -> io::Result<bool> {
    // A single read covers the previous checksum, at the end of the previous header, and this frame's header.
    let mut before = vec![0; 8 + if frame == 0 { 0 } else { page.len() } + FRAME_HEADER as usize];
    let start = offset - before.len() as u64;
    if !matches!(read(&mut before, start), ffi::SQLITE_OK | ffi::SQLITE_IOERR_SHORT_READ) {
        return Err(io::Error::other("cannot read a WAL frame header"));
    }
    let (words, _) = before.as_chunks::<4>();
    let header = &words[words.len() - 6..];
    let stored = |pair: &[[u8; 4]]| (u32::from_be_bytes(pair[0]), u32::from_be_bytes(pair[1]));
    // The words have the byte order of the machine that created the WAL.
    let compute = |is_swapped: bool| {
        let word = |bytes| if is_swapped { u32::from_ne_bytes(bytes).swap_bytes() } else { u32::from_ne_bytes(bytes) };
        let add = |(first, second): (u32, u32), pair: &[[u8; 4]; 2]| {
            let first = first.wrapping_add(word(pair[0])).wrapping_add(second);
            (first, second.wrapping_add(word(pair[1])).wrapping_add(first))
        };
        page.as_chunks::<4>().0.as_chunks::<2>().0.iter().fold(add(stored(words), &[header[0], header[1]]), add)
    };
    // Page number 0 is invalid, and an all-zero frame would otherwise match.
    Ok(header[0] != [0; 4] && (compute(false) == stored(&header[4..]) || compute(true) == stored(&header[4..])))
}
