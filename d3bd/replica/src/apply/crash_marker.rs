//! `DATA/applying`: the slots of the entries that this process is applying (the mark), the record of earlier processes that
//! died while they applied entries ([`Deaths`]), and how far this replica's log must reach at least.
//!
//! The mark is two numbers in a page of the file that is mapped into memory: the first and the last slot. While nothing is
//! being applied, the last is 0, and the first is the last slot that the engine has taken. To set it takes two stores and no system
//! call. The kernel keeps the page however the process dies. A power cut may lose it.
//!
//! Databases do not wait for each other, so entries after the first one of the mark may have been answered. `DATA/answered` has a
//! bit for each of the last entries that says so. The cluster never voids such an entry by itself.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use d3b::Slot;
use memmap2::MmapRaw;
use xxhash_rust::xxh3::xxh3_64;

use crate::storage::disk::sync_directory;
use d3b_driver::{Deaths, Found};

/// The file in the data directory. It holds the mark (first slot, last slot), a checksum of the rest, the deaths, and the
/// last slot that earlier processes gave to the engine.
const FILE: &str = "applying";
/// The name of the file until it is complete. Each process leaves one for the next, which may find the disk full: to write into
/// a file that is long enough needs no room.
const TEMPORARY: &str = "applying.new";
/// The file with the bits. Each of its numbers has them for a block of 32 slots, and in its upper half how often the
/// file was filled before.
const ANSWERED: &str = "answered";
/// How many numbers that file has, twice over: a flipped bit must not make an acknowledged entry voidable. A later block takes the place of an earlier one, whose entries then count as answered.
const BLOCKS: usize = 8 << 10;
/// The number of bits of a slot in the mark. The others hold a checksum.
const SLOT_BITS: u32 = 48;
/// The length of the mark, in bytes.
const MARK: usize = 16;
/// The length of the checksum, in bytes.
const SUM: usize = 8;

/// What an earlier process has left in the file.
#[derive(Debug, Default)]
struct Left {
    /// The entries that it was applying when it ended.
    mark: Option<RangeInclusive<Slot>>,
    /// It may have answered every entry up to this slot.
    answered: Slot,
    deaths: Deaths,
    /// The last entry that this or an earlier process has given to the engine.
    reached: Slot,
}

/// The last entry that earlier processes of this replica have given to the engine, as far as is known. The log
/// had it on disk by then. The databases may not show it: their last transactions are undone if a process is killed.
pub(crate) fn reached(data_dir: &Path) -> io::Result<Slot> {
    read(data_dir).map(|left| left.reached)
}

/// Forgets all of it. The replica has become a new cluster, whose log goes on where the old one ends here.
pub(crate) fn forget(data_dir: &Path) -> io::Result<()> {
    [FILE, ANSWERED].iter().try_for_each(|file| crate::storage::disk::remove_file(&data_dir.join(file)))
}

/// The mapped file of this process.
#[derive(Debug)]
pub(crate) struct Marks {
    map: MmapRaw,
    answered: MmapRaw,
    deaths: Deaths,
}

impl Marks {
    /// Reads what the process before left behind, adds its mark to the deaths, and begins without a mark. The new file
    /// is durable when this returns.
    pub(crate) fn open(data_dir: &Path, durable: Slot, last: Slot) -> io::Result<Marks> {
        let Left { mark, answered, deaths, reached } = read(data_dir)?;
        let mut file = OpenOptions::new().read(true).append(true).create(true).open(data_dir.join(ANSWERED))?;
        // Written, so that no later store finds the disk full.
        file.write_all(&vec![0; (2 * 8 * BLOCKS).saturating_sub(file.metadata()?.len() as usize)])?;
        let bits = MmapRaw::map_raw(&file)?;
        let was_answered = |slot: &Slot| {
            let (cells, block, bit) = place(&bits, *slot);
            let found = cells.map(|cell| cell.load(Ordering::Relaxed));
            found.iter().any(|found| found >> 32 > block || found >> 32 == block && found & bit != 0)
        };
        let answered = mark.as_ref().map(|mark| *mark.start()).filter(was_answered).unwrap_or(answered);
        let deaths = deaths.after(Found { mark, answered, boot: boot(), durable, last });
        let body = postcard::to_allocvec(&(&deaths, reached)).map_err(io::Error::other)?;
        let mut bytes = vec![0; MARK];
        bytes.extend_from_slice(&xxh3_64(&body).to_le_bytes());
        bytes.extend_from_slice(&body);
        // One rename replaces the old mark and the old deaths together: the next process must not count the same mark
        // twice.
        let temporary = data_dir.join(TEMPORARY);
        let write = || {
            let mut file = OpenOptions::new().write(true).create(true).truncate(false).open(&temporary)?;
            file.write_all(&bytes)?;
            file.set_len(bytes.len() as u64)?;
            file.sync_all()
        };
        write()?;
        std::fs::rename(&temporary, data_dir.join(FILE))?;
        if let Err(error) = write() {
            tracing::debug!(%error, "the next start may find no room on the disk");
        }
        sync_directory(data_dir)?;
        let file = OpenOptions::new().read(true).write(true).open(data_dir.join(FILE))?;
        Ok(Marks { map: MmapRaw::map_raw(&file)?, answered: bits, deaths })
    }

    pub(crate) fn deaths(&self) -> &Deaths {
        &self.deaths
    }

    /// The entries that the engine is applying now.
    pub(crate) fn get(&self) -> Option<RangeInclusive<Slot>> {
        let [first, end] = self.cells().map(|cell| unseal(cell.load(Ordering::Acquire)).unwrap_or_default());
        (end > Slot::ZERO).then_some(first..=end)
    }

    /// Notes that the engine is about to apply these entries.
    pub(crate) fn set(&self, range: &RangeInclusive<Slot>) {
        let [first, end] = self.cells();
        first.store(seal(*range.start()), Ordering::Relaxed);
        end.store(seal(*range.end()), Ordering::Release);
    }

    /// Notes that the engine is applying nothing, and may have answered everything up to a slot.
    pub(crate) fn clear(&self, applied: Slot) {
        let [first, end] = self.cells();
        end.store(seal(Slot::ZERO), Ordering::Release);
        first.store(seal(applied), Ordering::Release);
    }

    /// Notes that an entry has a result, before any client learns it. Only one thread at a time calls this.
    pub(crate) fn set_answered(&self, slot: Slot) {
        let (cells, block, bit) = place(&self.answered, slot);
        for cell in cells {
            cell.store(cell.load(Ordering::Relaxed).max(block << 32) | bit, Ordering::Release);
        }
    }

    fn cells(&self) -> [&AtomicU64; 2] {
        let start = self.map.as_mut_ptr().cast::<u64>();
        // SAFETY: a mapping begins at a page, so both numbers are aligned. The file is longer than the mark, no code
        // truncates it, and it is mapped as long as `self` lives. Only these atomics touch the mark.
        unsafe { [AtomicU64::from_ptr(start), AtomicU64::from_ptr(start.add(1))] }
    }
}

/// Where [`ANSWERED`] has a slot: both copies of the number, its upper half, and the bit.
fn place(answered: &MmapRaw, slot: Slot) -> ([&AtomicU64; 2], u64, u64) {
    let block = slot.0 / 32;
    // SAFETY: a mapping begins at a page, and has at least `2 * BLOCKS` numbers. Only these atomics touch them.
    let cell = |first| unsafe {
        AtomicU64::from_ptr(answered.as_mut_ptr().cast::<u64>().add(first + block as usize % BLOCKS))
    };
    ([0, BLOCKS].map(cell), block / BLOCKS as u64, 1 << (slot.0 % 32))
}

/// Reads the file. A damaged part counts as empty.
fn read(data_dir: &Path) -> io::Result<Left> {
    let bytes = match std::fs::read(data_dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Left::default()),
        read => read?,
    };
    let slot = |at: usize| unseal(u64::from_ne_bytes(bytes.get(at..at + 8)?.try_into().ok()?));
    let (mark, answered) = match (slot(0), slot(8)) {
        (Some(first), Some(end)) if first <= end && end > Slot::ZERO => (Some(first..=end), first.previous()),
        (Some(applied), Some(Slot::ZERO)) => (None, applied),
        _ => (None, Slot::ZERO),
    };
    let body = bytes.get(MARK + SUM..).unwrap_or_default();
    let sum = bytes.get(MARK..MARK + SUM).and_then(|sum| sum.try_into().ok()).map(u64::from_le_bytes);
    let body = if sum == Some(xxh3_64(body)) { body } else { &[] };
    let (deaths, rest) = postcard::take_from_bytes(body).unwrap_or_default();
    // Without the mark it is unknown what was acknowledged. Empty deaths assume the worst, as after a power cut.
    let deaths = if slot(0).and(slot(8)).is_some() { deaths } else { Deaths::default() };
    let reached: Slot = postcard::from_bytes(rest).unwrap_or_default();
    let reached = reached.max(mark.as_ref().map_or(answered, |mark| *mark.end()));
    Ok(Left { mark, answered, deaths, reached })
}

/// A number of the mark: a slot with its checksum, so that one store writes both.
fn seal(slot: Slot) -> u64 {
    // An odd factor spreads each bit of the slot into the upper bits, and leaves zero alone.
    slot.0 ^ (slot.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> SLOT_BITS << SLOT_BITS)
}

/// The slot of such a number; `None` if the number is damaged.
fn unseal(number: u64) -> Option<Slot> {
    let slot = Slot(number & ((1 << SLOT_BITS) - 1));
    (seal(slot) == number).then_some(slot)
}

/// The id that the kernel gives to the time since the machine was switched on, if it can be read.
fn boot() -> Option<String> {
    Some(std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(directory: &Path, durable: u64) -> Marks {
        Marks::open(directory, Slot(durable), Slot(20)).unwrap()
    }

    #[test]
    fn the_next_process_finds_what_was_being_applied() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        open(path, 3).set(&(Slot(5)..=Slot(5)));
        let second = open(path, 3);
        assert_eq!((second.deaths().stall(), second.deaths().together(Slot(4), Slot(9))), (None, Slot(4)));
        second.set(&(Slot(5)..=Slot(5)));
        drop(second);
        assert_eq!(open(path, 3).deaths().stall().map(|stall| stall.slot), Some(Slot(5)));
        assert_eq!(open(path, 3).deaths().stall().map(|stall| stall.slot), Some(Slot(5)), "also without another death");
        assert_eq!(open(path, 5).deaths().stall(), None);
    }

    #[test]
    fn entries_that_were_applied_are_not_suspects() {
        let directory = tempfile::tempdir().unwrap();
        let marks = open(directory.path(), 3);
        marks.set(&(Slot(4)..=Slot(9)));
        marks.clear(Slot(9));
        drop(marks);
        assert_eq!(open(directory.path(), 3).deaths().together(Slot(4), Slot(9)), Slot(9));
    }

    #[test]
    fn what_was_answered_before_a_death_is_not_certain() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        // The first process dies after it has answered the clients of the entries up to 24. Two others die while they apply
        // one entry again.
        for (slot, certain) in [(24, false), (25, true)] {
            std::fs::write(path.join(FILE), b"").unwrap();
            open(path, 3).clear(Slot(24));
            open(path, 3).set(&(Slot(slot)..=Slot(slot)));
            open(path, 3).set(&(Slot(slot)..=Slot(slot)));
            let stall = open(path, 3).deaths().stall().unwrap();
            assert_eq!((stall.slot, stall.certain), (Slot(slot), certain));
        }
    }

    #[test]
    fn what_was_answered_beside_a_long_entry_is_not_certain() {
        for (answered, certain) in [(30, false), (31, true), (30 + 32 * BLOCKS as u64, false)] {
            let directory = tempfile::tempdir().unwrap();
            let first = open(directory.path(), 3);
            first.set(&(Slot(25)..=Slot(answered)));
            first.set_answered(Slot(answered));
            (0..2).for_each(|_| open(directory.path(), 3).set(&(Slot(30)..=Slot(30))));
            assert_eq!(open(directory.path(), 3).deaths().stall().unwrap().certain, certain, "{answered}");
        }
    }

    #[test]
    fn what_was_applied_once_is_known_although_it_is_applied_again() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        assert_eq!(reached(path).unwrap(), Slot::ZERO);
        open(path, 3).set(&(Slot(4)..=Slot(17)));
        assert_eq!(reached(path).unwrap(), Slot(17));
        open(path, 3).clear(Slot(5));
        assert_eq!(reached(path).unwrap(), Slot(17));
        open(path, 3).clear(Slot(18));
        assert_eq!(reached(path).unwrap(), Slot(18));
        forget(path).unwrap();
        assert_eq!(reached(path).unwrap(), Slot::ZERO);
    }

    #[test]
    fn a_flipped_bit_of_the_mark_is_noticed() {
        for slot in [0, 1, 2, 77, 65_539, 123_456_789, (1 << SLOT_BITS) - 1] {
            let sealed = seal(Slot(slot));
            assert_eq!(unseal(sealed), Some(Slot(slot)));
            (0..64).for_each(|bit| assert_eq!(unseal(sealed ^ 1 << bit), None, "bit {bit} of {slot}"));
        }
    }

    #[test]
    fn a_flipped_bit_does_not_make_an_answered_entry_certain() {
        for (file, at, mask) in [(FILE, 0, 1), (ANSWERED, 3, 1 << 6)] {
            let directory = tempfile::tempdir().unwrap();
            let first = Marks::open(directory.path(), Slot(3), Slot(20)).unwrap();
            first.set(&(Slot(if file == FILE { 31 } else { 25 })..=Slot(31)));
            if file == ANSWERED {
                first.set_answered(Slot(30));
            }
            drop(first);
            let mut bytes = std::fs::read(directory.path().join(file)).unwrap();
            bytes[at] ^= mask;
            std::fs::write(directory.path().join(file), bytes).unwrap();
            let open = || Marks::open(directory.path(), Slot(3), Slot(31)).unwrap();
            (0..2).for_each(|_| open().set(&(Slot(30)..=Slot(30))));
            assert!(!open().deaths().stall().unwrap().certain, "{file}");
        }
    }

    #[test]
    fn a_damaged_file_counts_as_empty() {
        let directory = tempfile::tempdir().unwrap();
        for bytes in [&b""[..], b"short", &[255; 100]] {
            std::fs::write(directory.path().join(FILE), bytes).unwrap();
            assert_eq!(reached(directory.path()).unwrap(), Slot::ZERO);
            assert_eq!(open(directory.path(), 3).deaths().stall(), None);
        }
    }
}
