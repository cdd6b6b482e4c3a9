//! The crash marker, used to detect poison entries.
//!
//! `DATA/applying` stores the range of slots that this process is applying (the marker), the history of processes that
//! crashed while applying entries ([`CrashHistory`]), and the slot that the log must at least reach.
//!
//! The marker is two memory-mapped words: the first and the last slot. When idle, the last is 0 and the first is the
//! last slot submitted to the engine. Updating it takes two stores and no system call. The page survives any process
//! crash, but may be lost in a power failure.
//!
//! Databases are applied independently, so the marker does not say which entries after the durable slot have been acknowledged.
//! `DATA/acknowledged` is a bitmap that records this for recent entries. The cluster never automatically voids an
//! acknowledged entry.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use d3b::Slot;
use d3b::fs::{if_exists, sync_directory};
use memmap2::MmapRaw;
use xxhash_rust::xxh3::xxh3_64;

use d3b_driver::{CrashEvidence, CrashHistory};

/// Name of the marker file. Layout: the marker (first slot, last slot), a checksum of the remainder, the crash history,
/// and the last slot that earlier processes submitted to the engine.
const FILE: &str = "applying";
/// Temporary name of the marker file. Each process leaves one behind, so that the next can start on a full disk:
/// overwriting an existing file needs no free space.
const TEMPORARY: &str = "applying.new";
/// Name of the bitmap file. Each word has one bit for each of 32 slots in its lower half, and the ring's generation in
/// its upper half.
const ACKNOWLEDGED: &str = "acknowledged";
/// Number of words in the bitmap ring. Each is stored twice, so that a bit flip cannot make an acknowledged entry
/// voidable. Entries whose block has been overwritten are treated as acknowledged.
const BLOCKS: usize = 8 << 10;
/// Number of bits of a marker word that hold the slot. The rest hold a checksum.
const SLOT_BITS: u32 = 48;
/// Size of the marker in bytes.
const MARKER_BYTES: usize = 16;

/// State left behind by the previous process.
#[derive(Debug, Default)]
struct PreviousState {
    /// The entries it was applying when it exited.
    mark: Option<RangeInclusive<Slot>>,
    /// The last entry before those. It includes entries that were queued or interrupted.
    acknowledged: Slot,
    crash_history: CrashHistory,
    /// The last slot that it or any earlier process submitted to the engine.
    reached: Slot,
}

/// Returns the last slot known to have been submitted to the engine by an earlier process. The log was durable up to
/// that slot. The databases may be behind it, because their last transactions roll back when a process is killed.
pub(crate) fn reached(data_dir: &Path) -> io::Result<Slot> {
    read(data_dir).map(|previous| previous.reached)
}

/// Deletes the marker files. Used when the replica becomes a new cluster that continues from the end of its local log.
pub(crate) fn forget(data_dir: &Path) -> io::Result<()> {
    [FILE, ACKNOWLEDGED].iter().try_for_each(|file| crate::storage::disk::remove_file(&data_dir.join(file)))
}

/// This process's memory-mapped crash marker.
#[derive(Debug)]
pub(crate) struct CrashMarker {
    map: MmapRaw,
    acknowledged: MmapRaw,
    crash_history: CrashHistory,
    /// The slots for which only the bitmap says whether an earlier process has acknowledged them.
    unsettled: RangeInclusive<u64>,
}

impl CrashMarker {
    /// Adds the previous process's marker to the crash history and starts with an empty marker. The new file is durable
    /// on return.
    pub(crate) fn open(data_dir: &Path, durable: Slot, last: Slot) -> io::Result<CrashMarker> {
        let PreviousState { mark, acknowledged, crash_history, reached } = read(data_dir)?;
        let mut file = OpenOptions::new().read(true).append(true).create(true).open(data_dir.join(ACKNOWLEDGED))?;
        let missing = (2 * 8 * BLOCKS).saturating_sub(file.metadata()?.len() as usize);
        let acknowledged = if missing == 0 {
            let bits = MmapRaw::map_raw(&file)?;
            let first = mark.iter().map(|mark| *mark.start()).filter(|slot| is_set(&bits, *slot));
            first.fold(acknowledged.min(durable), Slot::max)
        } else {
            reached
        };
        // The bitmap does not reach further back, and a job that hangs keeps the marker's first slot from advancing.
        let acknowledged = acknowledged.max(Slot(reached.min(last).0.saturating_sub(32 * BLOCKS as u64)));
        let crash_history = crash_history.after(CrashEvidence { mark, acknowledged, boot: boot_id(), durable, last });
        let body = postcard::to_vec(&(&crash_history, reached)).map_err(io::Error::other)?;
        let bytes = [&[0; MARKER_BYTES][..], &xxh3_64(&body).to_le_bytes(), &body].concat();
        // Replace the marker and the history in one rename, so that the next process cannot count the same crash twice.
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
            tracing::debug!(%error, "cannot preallocate the next crash marker; a restart on a full disk may fail");
        }
        sync_directory(data_dir)?;
        // Allocate the blocks now, so that a later store cannot hit a full disk. The history has recorded their loss.
        file.write_all(&vec![0; missing])?;
        let bits = MmapRaw::map_raw(&file)?;
        let file = OpenOptions::new().read(true).write(true).open(data_dir.join(FILE))?;
        let unsettled = crash_history.possibly_applied().max(durable).next().0..=reached.min(last).0;
        Ok(CrashMarker { map: MmapRaw::map_raw(&file)?, acknowledged: bits, crash_history, unsettled })
    }

    /// Returns the entries after [`CrashHistory::possibly_applied`] that an earlier process has acknowledged, in slot order.
    pub(crate) fn acknowledged_out_of_order(&self) -> Vec<Slot> {
        self.unsettled.clone().map(Slot).filter(|slot| is_set(&self.acknowledged, *slot)).collect()
    }

    pub(crate) fn crash_history(&self) -> &CrashHistory {
        &self.crash_history
    }

    /// Records that the engine is about to apply these entries.
    pub(crate) fn set(&self, range: &RangeInclusive<Slot>) {
        let [first, end] = self.cells();
        first.store(seal(*range.start()), Ordering::Relaxed);
        end.store(seal(*range.end()), Ordering::Release);
    }

    /// Records that the engine is idle and has received the entries up to `applied`.
    pub(crate) fn clear(&self, applied: Slot) {
        let [first, end] = self.cells();
        end.store(seal(Slot::ZERO), Ordering::Release);
        first.store(seal(applied), Ordering::Release);
    }

    /// Records that an entry has a result. Must be called before any client sees the result, and from one thread at a
    /// time.
    pub(crate) fn set_acknowledged(&self, slot: Slot) {
        let (cells, block, bit) = locate(&self.acknowledged, slot);
        for cell in cells {
            cell.store(cell.load(Ordering::Relaxed).max(block << 32) | bit, Ordering::Release);
        }
    }

    fn cells(&self) -> [&AtomicU64; 2] {
        let start = self.map.as_mut_ptr().cast::<u64>();
        // SAFETY: the mapping is page-aligned, so both words are aligned. The file is longer than the marker, is never
        // truncated, and stays mapped as long as `self` lives. The marker is accessed only through these atomics.
        unsafe { [AtomicU64::from_ptr(start), AtomicU64::from_ptr(start.add(1))] }
    }
}

/// Locates a slot in the [`ACKNOWLEDGED`] bitmap. Returns both copies of its word, its generation and its bit.
fn locate(acknowledged: &MmapRaw, slot: Slot) -> ([&AtomicU64; 2], u64, u64) {
    let block = slot.0 / 32;
    // SAFETY: the mapping is page-aligned and holds at least `2 * BLOCKS` words, which are accessed only through these
    // atomics.
    let cell = |first| unsafe {
        AtomicU64::from_ptr(acknowledged.as_mut_ptr().cast::<u64>().add(first + block as usize % BLOCKS))
    };
    ([0, BLOCKS].map(cell), block / BLOCKS as u64, 1 << (slot.0 % 32))
}

fn is_set(acknowledged: &MmapRaw, slot: Slot) -> bool {
    let (cells, block, bit) = locate(acknowledged, slot);
    let found = cells.map(|cell| cell.load(Ordering::Relaxed));
    found.iter().any(|found| found >> 32 > block || found >> 32 == block && found & bit != 0)
}

/// Reads the marker file. Corrupt parts are treated as empty.
fn read(data_dir: &Path) -> io::Result<PreviousState> {
    let Some(bytes) = if_exists(std::fs::read(data_dir.join(FILE)))? else { return Ok(PreviousState::default()) };
    let slot = |at: usize| unseal(u64::from_ne_bytes(bytes.get(at..at + 8)?.try_into().ok()?));
    let (mark, acknowledged) = match (slot(0), slot(8)) {
        (Some(first), Some(end)) if first <= end && end > Slot::ZERO => (Some(first..=end), first.previous()),
        (Some(applied), Some(Slot::ZERO)) => (None, applied),
        _ => (None, Slot::ZERO),
    };
    let intact = |(sum, body): &(&[u8; 8], &[u8])| **sum == xxh3_64(body).to_le_bytes();
    let body = bytes.get(MARKER_BYTES..).and_then(<[u8]>::split_first_chunk).filter(intact);
    let (crash_history, reached): (_, Slot) =
        body.and_then(|(_, body)| postcard::from_bytes(body).ok()).unwrap_or_default();
    // Without the marker, it is unknown what was acknowledged. An empty history assumes the worst, as after a power
    // failure.
    let crash_history = if slot(0).and(slot(8)).is_some() { crash_history } else { CrashHistory::default() };
    let reached = reached.max(mark.as_ref().map_or(acknowledged, |mark| *mark.end()));
    Ok(PreviousState { mark, acknowledged, crash_history, reached })
}

/// Packs a slot and its checksum into one word, so that a single store writes both.
fn seal(slot: Slot) -> u64 {
    // An odd multiplier mixes every bit of the slot into the high bits, and maps zero to zero.
    slot.0 ^ (slot.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> SLOT_BITS << SLOT_BITS)
}

/// Reverses [`seal`]. Returns `None` if the checksum does not match.
fn unseal(number: u64) -> Option<Slot> {
    let slot = Slot(number & ((1 << SLOT_BITS) - 1));
    (seal(slot) == number).then_some(slot)
}

/// Returns the kernel's boot ID, if available.
#[cfg(not(target_os = "macos"))]
fn boot_id() -> Option<String> {
    Some(std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?.trim().to_owned())
}

#[cfg(target_os = "macos")]
fn boot_id() -> Option<String> {
    let mut id = [0_u8; 64];
    let mut length = id.len();
    let name = c"kern.bootsessionuuid".as_ptr();
    // SAFETY: the name is NUL-terminated, and the kernel writes at most `length` bytes to `id`.
    let status = unsafe { libc::sysctlbyname(name, id.as_mut_ptr().cast(), &raw mut length, std::ptr::null_mut(), 0) };
    let id = std::ffi::CStr::from_bytes_until_nul(&id).ok().filter(|_| status == 0)?;
    Some(id.to_str().ok()?.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(directory: &Path, durable: u64) -> CrashMarker {
        CrashMarker::open(directory, Slot(durable), Slot(20)).unwrap()
    }

    #[test]
    fn next_process_sees_entries_acknowledged_behind_a_slow_one() {
        let directory = tempfile::TempDir::new().unwrap();
        let open = |last| CrashMarker::open(directory.path(), Slot(3), Slot(last)).unwrap();
        let marker = open(3);
        marker.set(&(Slot(10)..=Slot(15)));
        [12, 15].into_iter().for_each(|slot| marker.set_acknowledged(Slot(slot)));
        for _ in 0..2 {
            assert_eq!(open(20).acknowledged_out_of_order(), [Slot(12), Slot(15)]);
        }
    }

    #[test]
    fn entry_interrupted_by_a_shutdown_is_not_acknowledged_unless_the_bitmap_is_lost() {
        let directory = tempfile::TempDir::new().unwrap();
        let open = |last| CrashMarker::open(directory.path(), Slot(3), Slot(last)).unwrap();
        let marker = open(3);
        [4, 6].into_iter().for_each(|slot| marker.set_acknowledged(Slot(slot)));
        marker.clear(Slot(6));
        let second = open(6);
        assert_eq!(second.crash_history().possibly_applied(), Slot(3));
        assert_eq!(second.acknowledged_out_of_order(), [Slot(4), Slot(6)]);
        std::fs::remove_file(directory.path().join(ACKNOWLEDGED)).unwrap();
        assert_eq!(open(6).crash_history().possibly_applied(), Slot(6));
    }

    #[test]
    fn next_process_sees_entries_in_flight_at_crash() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        open(path, 3).set(&(Slot(5)..=Slot(5)));
        let second = open(path, 3);
        assert_eq!(
            (second.crash_history().stall(), second.crash_history().together(Slot(4), Slot(9))),
            (None, Slot(4))
        );
        second.set(&(Slot(5)..=Slot(5)));
        drop(second);
        assert_eq!(open(path, 3).crash_history().stall().map(|stall| stall.slot), Some(Slot(5)));
        assert_eq!(
            open(path, 3).crash_history().stall().map(|stall| stall.slot),
            Some(Slot(5)),
            "persists without another crash"
        );
        assert_eq!(open(path, 5).crash_history().stall(), None);
    }

    #[test]
    fn applied_entries_are_not_suspects() {
        let directory = tempfile::tempdir().unwrap();
        let marks = open(directory.path(), 3);
        marks.set(&(Slot(4)..=Slot(9)));
        marks.clear(Slot(9));
        drop(marks);
        assert_eq!(open(directory.path(), 3).crash_history().together(Slot(4), Slot(9)), Slot(9));
    }

    #[test]
    fn entry_acknowledged_before_crash_is_not_voidable() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        // The first process crashes after acknowledging entries up to 24. Two more crash while reapplying one entry.
        for (slot, certain) in [(24, false), (25, true)] {
            std::fs::write(path.join(FILE), b"").unwrap();
            let first = open(path, 3);
            first.set_acknowledged(Slot(24));
            first.clear(Slot(24));
            open(path, 3).set(&(Slot(slot)..=Slot(slot)));
            open(path, 3).set(&(Slot(slot)..=Slot(slot)));
            let stall = open(path, 3).crash_history().stall().unwrap();
            assert_eq!((stall.slot, stall.certain), (Slot(slot), certain));
        }
    }

    #[test]
    fn entry_acknowledged_during_long_entry_is_not_voidable() {
        for (acknowledged, certain) in [(30, false), (31, true), (30 + 32 * BLOCKS as u64, false)] {
            let directory = tempfile::tempdir().unwrap();
            let first = open(directory.path(), 3);
            first.set(&(Slot(25)..=Slot(acknowledged)));
            first.set_acknowledged(Slot(acknowledged));
            (0..2).for_each(|_| open(directory.path(), 3).set(&(Slot(30)..=Slot(30))));
            assert_eq!(open(directory.path(), 3).crash_history().stall().unwrap().certain, certain, "{acknowledged}");
        }
    }

    #[test]
    fn reached_slot_survives_reapplying() {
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
    fn detects_bit_flip_in_marker() {
        for slot in [0, 1, 2, 77, 65_539, 123_456_789, (1 << SLOT_BITS) - 1] {
            let sealed = seal(Slot(slot));
            assert_eq!(unseal(sealed), Some(Slot(slot)));
            (0..64).for_each(|bit| assert_eq!(unseal(sealed ^ 1 << bit), None, "bit {bit} of {slot}"));
        }
    }

    #[test]
    fn bit_flip_does_not_make_acknowledged_entry_voidable() {
        for (file, at, mask) in [(FILE, 0, 1), (ACKNOWLEDGED, 3, 1 << 6)] {
            let directory = tempfile::tempdir().unwrap();
            let first = CrashMarker::open(directory.path(), Slot(3), Slot(20)).unwrap();
            first.set(&(Slot(if file == FILE { 31 } else { 25 })..=Slot(31)));
            if file == ACKNOWLEDGED {
                first.set_acknowledged(Slot(30));
            }
            drop(first);
            let mut bytes = std::fs::read(directory.path().join(file)).unwrap();
            bytes[at] ^= mask;
            std::fs::write(directory.path().join(file), bytes).unwrap();
            let open = || CrashMarker::open(directory.path(), Slot(3), Slot(31)).unwrap();
            (0..2).for_each(|_| open().set(&(Slot(30)..=Slot(30))));
            assert!(!open().crash_history().stall().unwrap().certain, "{file}");
        }
    }

    #[test]
    fn lists_no_more_slots_than_the_bitmap_holds() {
        let directory = tempfile::tempdir().unwrap();
        let last = Slot(100 * BLOCKS as u64);
        let first = CrashMarker::open(directory.path(), Slot(3), Slot(3)).unwrap();
        first.set(&(Slot(4)..=last));
        // The entry in the marker's first slot is still running, and its word is the only one that is not overwritten.
        (32..=last.0).filter(|slot| slot / 32 % BLOCKS as u64 != 0).for_each(|slot| first.set_acknowledged(Slot(slot)));
        drop(first);
        let second = CrashMarker::open(directory.path(), Slot(3), last).unwrap();
        let listed = second.acknowledged_out_of_order();
        assert!(listed.len() <= 32 * BLOCKS, "{} slots", listed.len());
        assert!(listed[0] <= second.crash_history().possibly_applied().next());
    }

    #[test]
    fn treats_corrupt_file_as_empty() {
        let directory = tempfile::tempdir().unwrap();
        for bytes in [&b""[..], b"short", &[255; 100]] {
            std::fs::write(directory.path().join(FILE), bytes).unwrap();
            assert_eq!(reached(directory.path()).unwrap(), Slot::ZERO);
            assert_eq!(open(directory.path(), 3).crash_history().stall(), None);
        }
    }
}
