//! The limits of one operation, and the accounting of its memory and work.
//!
//! SQLite counts the steps of its virtual machine, but one step may copy or allocate any number of bytes. So SQLite is
//! built with `include/d3b_sqlite.h`, which reports large allocations, copies and comparisons to this module. Large
//! means larger than a page: such sizes follow from values and are the same on every replica, while smaller ones depend
//! on what is cached. So every replica refuses a write at the same allocation.
//!
//! An allocation beyond the limit fails, and SQLite reports SQLITE_NOMEM. [`take_failure`] says whether the system was
//! really out of memory, which is a failure of this replica and never an outcome.
//!
//! In the tests of this crate and of the engine the limits are low, so that ordinary statements reach them.

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::hash::{BuildHasher as _, RandomState};
use std::marker::PhantomData;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use d3b::Client;
use d3b::entry::WriteBudget;
use d3b::shares::may_take;
use rusqlite::{Connection, ffi};

use crate::has_low_limits;
use crate::time_slice::TimeSlice;

/// The longest text, blob or row that a write may handle, in bytes. Part of the execution version: every replica
/// refuses the same values.
pub fn value_bytes_max() -> i32 {
    if has_low_limits() { 1 << 20 } else { 64 << 20 }
}

/// The same limit for reads, and for d3b's own rows. So longer values of uploaded files can still be read and deleted.
pub const READ_VALUE_BYTES_MAX: i32 = 256 << 20;

/// The longest statement, in bytes.
pub const SQL_BYTES_MAX: i32 = 4 << 20;

/// The largest result of one operation, in bytes of values.
pub fn result_bytes_max() -> u64 {
    if has_low_limits() { 1 << 20 } else { 64 << 20 }
}

/// How many steps of SQLite's virtual machine one operation may take. They take some seconds.
pub fn steps_max() -> u64 {
    USAGE.get().scale * if has_low_limits() { 20_000_000 } else { 500_000_000 }
}

/// How much memory the large values of one operation may take at a time, in bytes. Part of the execution version.
/// A read has the same limit.
pub fn memory_bytes_max() -> u64 {
    if has_low_limits() { 4 << 20 } else { 256 << 20 }
}

/// The same for all concurrent reads together. One client gets half, so that each read alone has what it needs.
fn reads_bytes_max() -> u64 {
    2 * memory_bytes_max()
}

/// How many bytes of rows one operation may change, counting each row before and after the change. Part of the
/// execution version.
pub const WRITTEN_BYTES_MAX: u64 = 512 << 20;

/// [`WRITTEN_BYTES_MAX`], or less in tests.
pub fn written_bytes_max() -> u64 {
    USAGE.get().scale * if has_low_limits() { 2 << 20 } else { WRITTEN_BYTES_MAX }
}

/// How large a temporary file may grow in which SQLite sorts rows or keeps those of a subquery, in bytes. Part of the
/// execution version.
pub fn temporary_bytes_max() -> u64 {
    USAGE.get().scale * if has_low_limits() { 2 << 20 } else { 1 << 30 }
}

/// For each piece of this many bytes, a script gets the limits of steps, changed rows and temporary files once more. Part of the
/// execution version.
fn script_piece_bytes() -> u64 {
    if has_low_limits() { 1 << 20 } else { 32 << 20 }
}

/// A temporary file may always grow to this many bytes, however little room the disks have.
const TEMPORARY_BYTES_MIN: u64 = 1 << 20;

/// SQLite writes a new page to the write-ahead log, and then to the database. A page that changes is written to the log, and
/// as it was before to a temporary file.
const COPIES: u64 = 2;

/// The size of a page in bytes.
const PAGE: u64 = 4096;

/// After a refused operation that has written more bytes, the room is given back that it took in the write-ahead log.
const LONG_TAIL: u64 = 1 << 20;

/// The budget of an operation for which only the usual limits hold.
const NO_BUDGET: WriteBudget = WriteBudget { bytes: u64::MAX, database: u64::MAX };

/// About how many bytes SQLite copies in the time of one step of its virtual machine.
const BYTES_PER_STEP: u64 = 64;

/// How many bytes of work lie between two checks of the clock.
const BYTES_PER_CHECK: u64 = 8 << 20;

/// About how many bytes SQLite copies in the time in which `randomblob()` makes one.
const BYTES_PER_RANDOM: u64 = 6;

/// A call of most functions takes as long as this number of steps, or up to four times as long, however short its arguments
/// are.
const STEPS_PER_CALL: u64 = 50;

/// Stands in front of a large allocation and holds its owner and [`ReadingClient`]. Two words keep the alignment of malloc.
type AllocationHeader = [u64; 2];

/// Owns allocations without a limit.
const UNOWNED: u64 = 0;

/// Owns the allocations of all reads.
const READS: u64 = 1;

/// How many [`ReadingClient`]s there are.
const CLIENTS: usize = 1024;

/// Memory that concurrent reads share, in bytes.
pub(crate) struct ReadPool {
    total: AtomicU64,
    clients: [AtomicU64; CLIENTS],
}

impl ReadPool {
    pub const fn new() -> ReadPool {
        ReadPool { total: AtomicU64::new(0), clients: [const { AtomicU64::new(0) }; CLIENTS] }
    }

    /// Charges `size` bytes to a client. Returns false if that exceeds its fair share of `total_max`.
    pub fn claim(&self, client: ReadingClient, size: u64, total_max: u64) -> bool {
        let held = self.clients[client.0].fetch_add(size, Ordering::Relaxed);
        let free = total_max.saturating_sub(self.total.fetch_add(size, Ordering::Relaxed));
        let may_have = may_take(held, size, free);
        if !may_have {
            self.release(client, size);
        }
        may_have
    }

    pub fn release(&self, client: ReadingClient, size: u64) {
        self.clients[client.0].fetch_sub(size, Ordering::Relaxed);
        self.total.fetch_sub(size, Ordering::Relaxed);
    }
}

/// The large allocations that SQLite makes for reads.
static READS_MEMORY: ReadPool = ReadPool::new();

/// The client for whom a read runs, as a hash bucket. Few clients have the same, and nobody can choose whose.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReadingClient(usize);

impl ReadingClient {
    pub fn of(client: &Client) -> ReadingClient {
        static KEYS: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        ReadingClient(KEYS.hash_one(client) as usize % CLIENTS)
    }
}

/// Owns the allocations of the next write.
static NEXT_OWNER: AtomicU64 = AtomicU64::new(READS + 1);

/// Why an allocation failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// The system had no memory for this process.
    System,
    /// The concurrent reads use all memory that reads may use.
    Reads,
}

/// What the current operation of a thread has used.
#[derive(Debug, Clone, Copy)]
struct Usage {
    /// [`UNOWNED`], [`READS`], or the number of a write.
    owner: u64,
    /// For whom a read runs.
    client: ReadingClient,
    /// How many times it gets the usual limits, see [`script_piece_bytes`].
    scale: u64,
    /// Bytes of large allocations that it holds.
    memory: u64,
    /// Bytes that it has allocated, copied, compared or searched.
    work: u64,
    /// The operation ends when `work` reaches this.
    work_max: u64,
    /// Bytes of rows that it has changed, counting each row before and after the change.
    written: u64,
    /// Bytes of new rows, and of their entries in indexes.
    added: u64,
    /// Bytes of the pages that it may have changed. If it has changed a page again and again, each time counts.
    changed: u64,
    /// How much room the disks have.
    budget: WriteBudget,
    /// What may end it early.
    end: Option<OperationEnd>,
    /// `end` is checked again when `work` reaches this.
    check_at: u64,
}

/// What ends an operation regardless of its work. The pointers are valid as long as the operation's [`Limited`] lives.
#[derive(Debug, Clone, Copy)]
enum OperationEnd {
    /// A read ends at its deadline, or when its connection is interrupted because the client has gone.
    Read { deadline: Instant, connection: *mut ffi::sqlite3 },
    /// A write is preempted at the end of its time slice.
    Write { slice: *const TimeSlice, connection: *mut ffi::sqlite3 },
}

impl OperationEnd {
    fn is_due(self) -> bool {
        // SAFETY: the pointers are valid, see above, and SQLite allows both calls on any thread.
        unsafe {
            match self {
                OperationEnd::Read { deadline, connection } => {
                    Instant::now() >= deadline || ffi::sqlite3_is_interrupted(connection) != 0
                }
                OperationEnd::Write { slice, connection } => {
                    let over = (*slice).is_over();
                    if over {
                        ffi::sqlite3_interrupt(connection);
                    }
                    over
                }
            }
        }
    }
}

impl Usage {
    /// Counts work, and now and then checks whether the operation must end. If so, it may do no more work.
    fn add_work(&mut self, bytes: u64) {
        self.work = self.work.saturating_add(bytes);
        if let Some(end) = self.end
            && self.work >= self.check_at
        {
            self.check_at = self.work + BYTES_PER_CHECK;
            if end.is_due() {
                self.work_max = 0;
            }
        }
    }

    /// How much room it takes on a disk at most, in bytes.
    fn room(&self) -> u64 {
        self.added.saturating_add(self.changed.min(self.budget.database)).saturating_mul(COPIES)
    }
}

const UNLIMITED: Usage = Usage {
    owner: UNOWNED,
    client: ReadingClient(0),
    scale: 1,
    memory: 0,
    work: 0,
    written: 0,
    added: 0,
    changed: 0,
    budget: NO_BUDGET,
    work_max: u64::MAX,
    end: None,
    check_at: 0,
};

thread_local! {
    static USAGE: Cell<Usage> = const { Cell::new(UNLIMITED) };
    static FAILURE: Cell<Option<Failure>> = const { Cell::new(None) };
}

/// A scope on this thread in which SQLite's work is counted from 0, and limited.
#[derive(Debug)]
#[must_use]
pub struct Limited {
    previous: Usage,
    /// The scope belongs to this thread.
    not_send: PhantomData<*const ()>,
}

impl Limited {
    fn enter(usage: Usage) -> Limited {
        FAILURE.set(None);
        Limited { previous: USAGE.replace(usage), not_send: PhantomData }
    }

    /// The scope of a write, which is preempted at the end of its time slice. The connection and the slice must outlive the
    /// scope.
    pub fn write(connection: &Connection, slice: Option<&TimeSlice>, steps_max: u64) -> Limited {
        // SAFETY: the handle is only used to interrupt the connection.
        let connection = unsafe { connection.handle() };
        let end = slice.map(|slice| OperationEnd::Write { slice, connection });
        let owner = NEXT_OWNER.fetch_add(1, Ordering::Relaxed);
        Limited::enter(Usage { owner, work_max: steps_max * BYTES_PER_STEP, end, ..UNLIMITED })
    }

    /// Adds how much room the disks have to the scope of a write.
    pub fn within(self, budget: Option<WriteBudget>) -> Limited {
        USAGE.set(Usage { budget: budget.unwrap_or(NO_BUDGET), ..USAGE.get() });
        self
    }

    /// A scope within an operation that counts apart from it, under the same limits. It is for work that depends on
    /// caches, such as preparing a statement.
    pub fn apart() -> Limited {
        let mut usage = USAGE.get();
        if usage.owner > READS {
            usage.owner = NEXT_OWNER.fetch_add(1, Ordering::Relaxed);
        }
        Limited::enter(Usage { memory: 0, work: 0, check_at: 0, ..usage })
    }

    /// The scope of a read, which ends at its deadline or when its connection is interrupted. The connection must
    /// outlive the scope.
    pub fn read(connection: &Connection, deadline: Instant, client: ReadingClient) -> Limited {
        // SAFETY: the handle is only used to check for interrupts.
        let connection = unsafe { connection.handle() };
        let end = Some(OperationEnd::Read { deadline, connection });
        Limited::enter(Usage { owner: READS, client, end, ..UNLIMITED })
    }
}

impl Drop for Limited {
    fn drop(&mut self) {
        USAGE.set(self.previous);
    }
}

/// Takes the reason why the last allocation failed on this thread; `None` if it hit a limit that is the same on every
/// replica.
pub fn take_failure() -> Option<Failure> {
    FAILURE.take()
}

/// The work of the current operation, converted to steps of SQLite's virtual machine.
pub fn steps() -> u64 {
    USAGE.get().work / BYTES_PER_STEP
}

/// Counts work. `false` means that the operation must end.
pub fn spend(bytes: u64) -> bool {
    let mut usage = USAGE.get();
    usage.add_work(bytes);
    USAGE.set(usage);
    usage.work < usage.work_max
}

/// The same for work that takes as long as a number of steps.
pub fn spend_steps(steps: u64) -> bool {
    spend(steps * BYTES_PER_STEP)
}

/// Gives the current write the limits of a script of `size` bytes.
pub fn widen_for_script(size: u64) {
    let usage = USAGE.get();
    let scale = 1 + size / script_piece_bytes();
    USAGE.set(Usage { scale, work_max: usage.work_max.saturating_mul(scale), ..usage });
}

/// Counts the work of making random bytes. `false` means that the operation must end.
pub fn spend_on_random(bytes: u64) -> bool {
    spend(bytes.saturating_mul(BYTES_PER_RANDOM))
}

/// Counts the call of a function. If the limit is reached, the progress handler ends the operation at its next step.
pub fn count_call() {
    spend(STEPS_PER_CALL * BYTES_PER_STEP);
}

/// A row that an operation changes.
#[derive(Debug, Clone, Copy)]
pub struct RowChange {
    /// Bytes of the row before the change.
    pub old: u64,
    /// Bytes of the row after the change.
    pub new: u64,
    /// How many indexes have an entry for it.
    pub indexes: u64,
    /// Whether the row may lie in other pages than the one that was changed before.
    pub is_scattered: bool,
}

/// Counts a changed row. `false` means that the operation has written too much.
pub fn write(row: RowChange) -> bool {
    let mut usage = USAGE.get();
    usage.written = usage.written.saturating_add(row.old).saturating_add(row.new);
    // The entries in all indexes together are rarely longer than the row.
    usage.added = usage.added.saturating_add(row.new * if row.indexes == 0 { 1 } else { 2 });
    let pages = row.indexes + u64::from(row.is_scattered);
    usage.changed += if pages == 0 { row.old.min(PAGE) } else { pages * PAGE };
    USAGE.set(usage);
    excess().is_none()
}

/// What an operation has exceeded by its writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Excess {
    /// [`written_bytes_max`]
    Limit,
    /// What the disks have room for.
    Budget(WriteBudget),
}

/// Whether the operation has written too much.
pub fn excess() -> Option<Excess> {
    let usage = USAGE.get();
    if usage.owner != UNOWNED && usage.written > written_bytes_max() {
        return Some(Excess::Limit);
    }
    (usage.room() > usage.budget.bytes).then_some(Excess::Budget(usage.budget))
}

/// Whether the operation has written so much that a rollback leaves a long write-ahead log.
pub fn has_written_much() -> bool {
    USAGE.get().room() > LONG_TAIL
}

/// How large a temporary file of the current operation may grow, in bytes, and whether the room on the disks is the reason.
pub fn temporary_max() -> (u64, bool) {
    let Usage { owner, budget, .. } = USAGE.get();
    let room = (budget.bytes / COPIES).max(TEMPORARY_BYTES_MIN);
    let usual = if owner == UNOWNED { u64::MAX } else { temporary_bytes_max() };
    (room.min(usual), room < usual)
}

/// Whether a temporary file of the current operation may grow to a size in bytes.
pub fn may_grow_to(size: u64) -> bool {
    size <= temporary_max().0
}

/// Lets tests make statements slow, so that an ordinary one lasts: `D3B_TEST_PAUSE` is how long a statement pauses after
/// every few thousand steps, in milliseconds.
pub fn pause_in_tests() {
    #[cfg(debug_assertions)]
    {
        static PAUSE: std::sync::LazyLock<Option<std::time::Duration>> = std::sync::LazyLock::new(|| {
            let told = std::env::var("D3B_TEST_PAUSE").ok()?;
            Some(std::time::Duration::from_millis(told.parse().expect("D3B_TEST_PAUSE is a number of milliseconds")))
        });
        PAUSE.iter().copied().for_each(std::thread::sleep);
    }
}

/// Counts a large allocation and returns its header; `None` if it must fail.
fn claim(size: u64) -> Option<AllocationHeader> {
    let mut usage = USAGE.get();
    usage.memory += size;
    usage.add_work(size);
    if usage.owner != UNOWNED && usage.memory > memory_bytes_max() {
        return None;
    }
    if usage.owner == READS && !READS_MEMORY.claim(usage.client, size, reads_bytes_max()) {
        FAILURE.set(Some(Failure::Reads));
        return None;
    }
    USAGE.set(usage);
    Some([usage.owner, usage.client.0 as u64])
}

/// Subtracts a large allocation that is freed.
fn release([owner, client]: AllocationHeader, size: u64) {
    if owner == READS {
        READS_MEMORY.release(ReadingClient(client as usize), size);
    }
    let mut usage = USAGE.get();
    if usage.owner == owner {
        // A connection may free memory that it allocated for an earlier read.
        usage.memory = usage.memory.saturating_sub(size);
        USAGE.set(usage);
    }
}

/// Makes a large allocation for SQLite.
#[unsafe(no_mangle)]
extern "C" fn d3b_allocate(size: usize) -> *mut c_void {
    let Some(header) = claim(size as u64) else { return std::ptr::null_mut() };
    // SAFETY: malloc takes any size, and its result is written to only if it is not null.
    unsafe {
        let start = libc::malloc(size + size_of::<AllocationHeader>()).cast::<AllocationHeader>();
        if start.is_null() {
            release(header, size as u64);
            d3b_memory_failed();
            return std::ptr::null_mut();
        }
        start.write(header);
        start.add(1).cast()
    }
}

/// Frees an allocation of [`d3b_allocate`].
///
/// # Safety
/// SQLite passes each allocation once, with the size that it asked for.
#[unsafe(no_mangle)]
unsafe extern "C" fn d3b_free(old: *mut c_void, old_size: usize) {
    // SAFETY: the header stands in front of the allocation, and malloc made both as one.
    unsafe {
        let start = old.cast::<AllocationHeader>().sub(1);
        release(*start, old_size as u64);
        libc::free(start.cast());
    }
}

/// Resizes an allocation that is large before or after. If that fails, the old allocation stays.
///
/// # Safety
/// As for [`d3b_free`]. A small allocation comes from malloc itself.
#[unsafe(no_mangle)]
unsafe extern "C" fn d3b_reallocate(old: *mut c_void, old_size: usize, size: usize) -> *mut c_void {
    // SAFETY: see above. Both allocations hold at least the smaller of the sizes, and do not overlap.
    unsafe {
        let new = if size > LARGE { d3b_allocate(size) } else { libc::malloc(size) };
        if new.is_null() {
            if size <= LARGE {
                d3b_memory_failed();
            }
            return new;
        }
        std::ptr::copy_nonoverlapping(old.cast::<u8>(), new.cast::<u8>(), old_size.min(size));
        if old_size > LARGE {
            d3b_free(old, old_size);
        } else {
            libc::free(old);
        }
        new
    }
}

/// Allocations of more bytes are counted. It equals `D3B_LARGE` in the header.
const LARGE: usize = 66 * 1024;

/// SQLite reports that it inserts a row or an index entry which the preupdate hook does not see. Returns 0 if the operation
/// has written too much.
#[unsafe(no_mangle)]
extern "C" fn d3b_insert(bytes: u64) -> c_int {
    c_int::from(write(RowChange { old: 0, new: bytes, indexes: 0, is_scattered: false }))
}

/// SQLite reports that malloc has failed.
#[unsafe(no_mangle)]
extern "C" fn d3b_memory_failed() {
    FAILURE.set(Some(Failure::System));
}

/// SQLite reports the call of one of its functions.
#[unsafe(no_mangle)]
extern "C" fn d3b_call() {
    count_call();
}

/// SQLite reports that it copies or compares many bytes at once.
#[unsafe(no_mangle)]
extern "C" fn d3b_work(bytes: u64) {
    // If the limit is reached, the progress handler ends the operation at its next step.
    spend(bytes);
}
