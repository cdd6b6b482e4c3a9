//! Per-operation limits, and the accounting of memory and work.
//!
//! SQLite counts VDBE steps, but one step may copy or allocate any number of bytes. The SQLite patches therefore report
//! large allocations, copies and comparisons to this module. "Large" means larger than a page: such sizes are
//! determined by values and are the same on every replica, while smaller ones depend on cache state. Every replica
//! therefore rejects a write at the same allocation.
//!
//! An allocation over the limit fails, and SQLite reports SQLITE_NOMEM. The context's report says whether the system
//! was really out of memory, which is a local failure and never an outcome.
//!
//! Small allocations, the [Rust heap](crate::heap) and the stack, together the *footprint*, differ between replicas and builds.
//! Their limits therefore reject a read or an upload, but make a log entry [fail locally](time_slice::overrun).
//!
//! The tests of this crate and of the engine lower the limits so that ordinary statements reach them.

use std::cell::{Cell, OnceCell};
use std::ffi::{c_int, c_void};
use std::hash::{BuildHasher as _, RandomState};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use d3b::entry::{WriteBudget, WriteLimits};
use d3b::fair_share::Capacity;
use d3b::{Client, Rejection};
use rusqlite::Connection;

use crate::context::{self, OperationContext};
use crate::guard::Guard;
use crate::heap::{Baseline, Retained, SqliteBaseline, Weight};
use crate::{has_low_limits, time_slice};

/// Maximum size of a string, blob or row in a write, in bytes. Part of the execution version: every replica rejects the
/// same values.
pub fn value_bytes_max() -> i32 {
    if has_low_limits() { 1 << 20 } else { 64 << 20 }
}

/// The corresponding limit for reads and internal rows. It is higher so that larger values in uploaded files can still
/// be read and deleted.
pub const READ_VALUE_BYTES_MAX: i32 = 256 << 20;

/// Maximum statement length, in bytes.
pub const SQL_BYTES_MAX: i32 = 4 << 20;

/// Maximum length of all definitions in a schema, in bytes. Part of the execution version.
pub fn schema_bytes_max() -> i64 {
    if has_low_limits() { 4 << 20 } else { 64 << 20 }
}

/// Maximum result size per operation, in bytes of values.
pub fn result_bytes_max() -> u64 {
    with_meter(|meter| meter.result_bytes_max).unwrap_or_else(default_result_bytes_max)
}

fn default_result_bytes_max() -> u64 {
    if has_low_limits() { 1 << 20 } else { 64 << 20 }
}

/// The limits of an entry that has none of its own.
pub fn default_limits() -> WriteLimits {
    if has_low_limits() { WriteLimits { steps: 20_000_000, bytes: 2 << 20 } } else { WriteLimits::DEFAULT }
}

/// Maximum number of VDBE steps per operation. The default is equivalent to several seconds.
pub fn steps_max() -> u64 {
    with_meter(|meter| meter.scaled(meter.limits.steps)).unwrap_or(default_limits().steps)
}

/// Maximum memory held in large allocations by one operation or read, in bytes. Part of the execution version. Replacing a
/// value takes five copies: the argument, and both rows with their values for the preupdate hook.
pub fn memory_bytes_max(is_read: bool) -> u64 {
    match (has_low_limits(), is_read) {
        (true, _) => 4 << 20,
        (false, true) => READ_MEMORY_BYTES_MAX,
        (false, false) => WRITE_MEMORY_BYTES_MAX,
    }
}

const READ_MEMORY_BYTES_MAX: u64 = 256 << 20;
const WRITE_MEMORY_BYTES_MAX: u64 = 384 << 20;

/// Maximum memory that an operation holds in small allocations and on the Rust heap, in bytes.
/// A `DELETE` may list its rows first, in 24 bytes each.
fn small_bytes_max() -> u64 {
    if has_low_limits() { 160 << 20 } else { 512 << 20 }
}

/// What an open temporary file counts as, in bytes of small allocations. This limits the file descriptors of one operation.
const TEMPORARY_FILE_WEIGHT: isize = 2 << 20;

/// Stack size for threads that run SQL, in bytes.
pub const STACK_BYTES: usize = 32 << 20;

/// The stack depth at which SQLite's allocations fail and its compiler gives up, in bytes. The rest of the stack is for the
/// recursive functions that check neither. They walk expressions, whose depth is limited.
pub const STACK_BYTES_MAX: usize = STACK_BYTES / 8;

/// The CPU time within which a new schema must load. Every connection loads it, also those of backups and snapshots.
pub fn schema_load_max() -> Duration {
    Duration::from_millis(d3b::test_override("D3B_TEST_SCHEMA_LOAD_MAX").unwrap_or(5_000))
}

/// The memory within which a new schema must load, in bytes. Some tasks hold three copies.
fn loaded_schema_bytes_max() -> i64 {
    if has_low_limits() { 64 << 20 } else { 256 << 20 }
}

/// The limit for all concurrent reads together. One client may use half, which is enough for any single read.
fn reads_bytes_max() -> u64 {
    2 * memory_bytes_max(true)
}

/// The size of [`TEMPORARY_FILES`], in bytes. One client's half holds the two files of the largest sort.
fn temporary_files_bytes_max() -> u64 {
    4 * default_limits().bytes
}

/// Maximum size of the rows changed by one operation, in bytes, counting both old and new versions. It also limits each
/// temporary file for sorting or subquery results.
pub fn written_bytes_max() -> u64 {
    with_meter(Meter::written_bytes_max).unwrap_or(default_limits().bytes)
}

/// A script's limits on steps, changed rows and temporary files grow by their base value for every this many bytes of
/// script. Part of the execution version.
fn script_piece_bytes() -> u64 {
    if has_low_limits() { 1 << 20 } else { 32 << 20 }
}

/// The step limit of maintenance grows by its base value for every this many bytes of the database, which is 60 steps per
/// byte. Part of the execution version.
const MAINTENANCE_PIECE_BYTES: u64 = 8 << 20;

/// A temporary file may always grow to this many bytes, however little disk space is free.
const TEMPORARY_BYTES_MIN: u64 = 1 << 20;

/// With a quota, a temporary file may have twice the quota or the database's size, plus this many bytes. Part of the execution version.
fn quota_file_bytes_min() -> u64 {
    if has_low_limits() { 1 << 20 } else { 32 << 20 }
}

/// The files in a [`FileGroup`] may have the size of this many such files.
const QUOTA_FILES: u64 = 4;

/// The size that a savepoint journal may always have.
fn journal_bytes_min() -> u64 {
    if has_low_limits() { 8 << 20 } else { 64 << 20 }
}

/// Each page is written twice. A new page goes to the WAL and then to the database; a modified page goes to the WAL,
/// and its old version to a temporary file.
const COPIES: u64 = 2;

/// Page size in bytes.
const PAGE: u64 = 4096;

/// If a rejected operation wrote more than this many bytes, its WAL space is reclaimed.
const LONG_TAIL: u64 = 1 << 20;

/// The budget of an operation that is subject only to the default limits.
const NO_BUDGET: WriteBudget = WriteBudget { bytes: u64::MAX, database: u64::MAX };

/// Approximate cost of one VDBE step, in bytes of copying.
const BYTES_PER_STEP: u64 = 64;

/// Bytes of work between clock checks.
const BYTES_PER_CHECK: u64 = 8 << 20;

/// Fixed cost of a function call, in steps. Most calls take one to four times this long, even with short arguments.
const STEPS_PER_CALL: u64 = 50;

/// Precedes a large allocation and stores its owner and [`ClientBucket`]. Two words preserve malloc's alignment.
type AllocationHeader = [u64; 2];

/// Owner ID for allocations that are not limited.
const UNOWNED: u64 = 0;

/// Owner ID shared by all reads.
const READS: u64 = 1;

/// Owner ID of [quick statements](Meter::quick), which make no large allocations.
const QUICK: u64 = u64::MAX;

/// The work of a quick statement, in bytes.
const QUICK_WORK_MAX: u64 = 1 << 20;

/// Maximum size of a quick statement's result, and of the rows that it changes, in bytes.
const QUICK_BYTES_MAX: u64 = 64 << 10;

/// A quick statement stops within this many times [`STEPS_PER_CALL`](crate::guard::STEPS_PER_CALL) steps.
const QUICK_CALLS_MAX: u64 = 5;

/// What a quick statement is charged for each call of the progress handler, in bytes.
const QUICK_CALL_WORK: u64 = QUICK_WORK_MAX.div_ceil(QUICK_CALLS_MAX);

/// What a quick statement is charged for reading a page of its transaction's snapshot, in bytes.
const QUICK_PAGE_WORK: u64 = 8 << 10;

/// What a quick statement is charged for each batch of small allocations, in bytes.
const QUICK_BATCH_WORK: u64 = 32 << 10;

/// Number of [`ClientBucket`] buckets.
const CLIENTS: usize = 1024;

/// Memory or disk space that clients share, in bytes.
pub struct MemoryPool {
    total: AtomicU64,
    clients: [AtomicU64; CLIENTS],
}

impl MemoryPool {
    pub const fn empty() -> MemoryPool {
        MemoryPool { total: AtomicU64::new(0), clients: [const { AtomicU64::new(0) }; CLIENTS] }
    }

    /// Charges `size` bytes to a client. Returns false if that exceeds its fair share of `total_max`.
    pub fn claim(&self, client: ClientBucket, size: u64, total_max: u64) -> bool {
        let fits = |held, total| Capacity::from(total_max).admits(held, size, total);
        // Checking after the addition would let a refused claim fail concurrent reads.
        let add_if = |bytes: &AtomicU64, fits: &dyn Fn(u64) -> bool| {
            bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, |old| fits(old).then(|| old + size))
        };
        let held = add_if(&self.clients[client.0], &|held| fits(held, self.total.load(Ordering::Relaxed)));
        let Ok(held) = held else { return false };
        let is_allowed = add_if(&self.total, &|total| fits(held, total)).is_ok();
        if !is_allowed {
            self.clients[client.0].fetch_sub(size, Ordering::Relaxed);
        }
        is_allowed
    }

    pub fn release(&self, client: ClientBucket, size: u64) {
        self.clients[client.0].fetch_sub(size, Ordering::Relaxed);
        self.total.fetch_sub(size, Ordering::Relaxed);
    }
}

/// SQLite's large allocations for reads.
static READS_MEMORY: MemoryPool = MemoryPool::empty();

/// The footprints of reads and of statements in open transactions, beyond [`UNPOOLED_FOOTPRINT`] each. That of a read includes
/// its connection's schema.
static FOOTPRINTS: MemoryPool = MemoryPool::empty();

/// The size of [`FOOTPRINTS`], in bytes. One client's half is enough for any single statement.
fn footprints_bytes_max() -> u64 {
    d3b::test_override("D3B_TEST_FOOTPRINTS_MAX").unwrap_or(1 << 30)
}

/// Ordinary statements need less than this many bytes, so a full pool does not affect them.
const UNPOOLED_FOOTPRINT: u64 = 8 << 20;

/// A client's statement, and its part of [`FOOTPRINTS`], which is released on drop.
struct ClientShare {
    bucket: ClientBucket,
    claimed: Cell<u64>,
}

impl ClientShare {
    fn new(bucket: ClientBucket) -> Option<Rc<ClientShare>> {
        Some(Rc::new(ClientShare { bucket, claimed: Cell::new(0) }))
    }

    /// Adjusts the claim to a footprint of `bytes`. Returns false if that exceeds the client's fair share.
    fn resize(&self, bytes: u64) -> bool {
        let wanted = bytes.saturating_sub(UNPOOLED_FOOTPRINT);
        let claimed = self.claimed.get();
        if wanted < claimed {
            FOOTPRINTS.release(self.bucket, claimed - wanted);
        } else if wanted > claimed && !FOOTPRINTS.claim(self.bucket, wanted - claimed, footprints_bytes_max()) {
            return false;
        }
        self.claimed.set(wanted);
        true
    }
}

impl Drop for ClientShare {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// The temporary files of reads and open transactions.
static TEMPORARY_FILES: MemoryPool = MemoryPool::empty();

/// The client that memory is charged to, as a hash bucket. Collisions are rare, and the random hash key keeps clients from
/// choosing them.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClientBucket(usize);

impl ClientBucket {
    pub fn of(client: &Client) -> ClientBucket {
        static KEYS: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        ClientBucket(KEYS.hash_one(client) as usize % CLIENTS)
    }
}

/// Owner ID for the next write.
static NEXT_OWNER: AtomicU64 = AtomicU64::new(READS + 1);

/// Why an allocation failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// The system is out of memory.
    System,
    /// The client has its fair share of a [`MemoryPool`].
    Pool,
    /// The stack is too deep, there are too many small allocations, or the CPU time is used up.
    Footprint,
}

/// What an operation has used so far.
#[derive(Debug, Clone, Copy)]
struct Usage {
    /// Multiplier for the limits, see [`script_piece_bytes`].
    scale: u64,
    /// Bytes held in large allocations.
    memory: u64,
    /// Bytes allocated, copied, compared or searched.
    work: u64,
    /// The operation is interrupted when `work` reaches this.
    work_max: u64,
    /// [`Meter::must_stop`] is called again when `work` reaches this.
    check_at: u64,
    /// Bytes of changed rows, counting both old and new versions.
    written: u64,
    /// Bytes of new index entries. They have the same limit as `written`.
    indexed: u64,
    /// Bytes of new rows and their index entries.
    added: u64,
    /// Bytes of pages that may have changed. A page that changes repeatedly is counted each time.
    changed: u64,
    /// Whether one step of a read would cost more than a whole write may.
    has_costly_step: bool,
}

const UNUSED: Usage = Usage {
    scale: 1,
    memory: 0,
    work: 0,
    work_max: u64::MAX,
    check_at: 0,
    written: 0,
    indexed: 0,
    added: 0,
    changed: 0,
    has_costly_step: false,
};

/// Counts SQLite's work for one operation or read, and enforces its limits. See [`OperationContext::meter`].
#[derive(Clone)]
pub struct Meter {
    /// [`UNOWNED`], [`READS`], [`QUICK`], or a write's owner ID.
    owner: u64,
    /// The client that a read or an open transaction runs for. A logged write has none: it cannot use a pool, because its outcome
    /// would depend on other clients.
    client: Option<Rc<ClientShare>>,
    /// See [`apply_quota`].
    files: OnceCell<FileQuota>,
    limits: WriteLimits,
    result_bytes_max: u64,
    /// Memory beyond [`memory_bytes_max`], in bytes.
    extra_memory: u64,
    /// Bytes that the enclosing operation holds in large allocations, see [`apart`].
    outer_memory: u64,
    /// What its connection held before it started.
    retained: Retained,
    heap: Baseline,
    sqlite_heap: SqliteBaseline,
    /// While a schema is [loaded](within_schema_limits): the start, and how many bytes it may add.
    schema_limit: Option<(SqliteBaseline, i64)>,
    /// The available disk space.
    budget: WriteBudget,
    /// Interrupts the operation regardless of its work.
    must_stop: Option<Rc<dyn Fn() -> bool>>,
    usage: Cell<Usage>,
}

impl Meter {
    fn unlimited() -> Meter {
        Meter {
            owner: UNOWNED,
            client: None,
            files: OnceCell::new(),
            limits: default_limits(),
            result_bytes_max: default_result_bytes_max(),
            extra_memory: 0,
            outer_memory: 0,
            retained: Retained::default(),
            heap: Baseline::now(),
            sqlite_heap: SqliteBaseline::now(),
            schema_limit: None,
            budget: NO_BUDGET,
            must_stop: None,
            usage: Cell::new(UNUSED),
        }
    }

    /// A meter for a write, which is preempted at the end of the guard's time slice. `limits` replace the defaults.
    pub fn write(
        connection: &Connection,
        guard: &Guard,
        limits: Option<WriteLimits>,
        budget: Option<WriteBudget>,
    ) -> Meter {
        let limits = limits.unwrap_or_else(default_limits);
        let work_max = guard.restricted_steps_max().unwrap_or(limits.steps).saturating_mul(BYTES_PER_STEP);
        let must_stop = guard.slice().map(|slice| -> Rc<dyn Fn() -> bool> {
            let connection = connection.get_interrupt_handle();
            Rc::new(move || slice.is_over().then(|| connection.interrupt()).is_some())
        });
        let owner = NEXT_OWNER.fetch_add(1, Ordering::Relaxed);
        let usage = Cell::new(Usage { work_max, ..UNUSED });
        Meter { owner, limits, budget: budget.unwrap_or(NO_BUDGET), must_stop, usage, ..Meter::unlimited() }
    }

    /// A meter for [maintenance](crate::metered) on a database of the given size.
    pub(crate) fn maintenance(database_bytes: u64, must_stop: Rc<dyn Fn() -> bool>) -> Meter {
        let WriteLimits { steps, bytes } = default_limits();
        let steps = steps.saturating_mul(1 + database_bytes / MAINTENANCE_PIECE_BYTES);
        // A rebuilt index is about as large as the one in the file.
        let limits = WriteLimits { steps, bytes: bytes + 2 * database_bytes };
        let owner = NEXT_OWNER.fetch_add(1, Ordering::Relaxed);
        let usage = Cell::new(Usage { work_max: steps.saturating_mul(BYTES_PER_STEP), ..UNUSED });
        // An uploaded file may have larger values than a write can store.
        let extra_memory = database_bytes.min(READ_VALUE_BYTES_MAX.unsigned_abs().into());
        Meter { owner, limits, extra_memory, must_stop: Some(must_stop), usage, ..Meter::unlimited() }
    }

    /// A meter for a read, which ends once `is_cancelled` returns true.
    pub fn read(client: ClientBucket, is_cancelled: impl Fn() -> bool + 'static) -> Meter {
        Meter {
            owner: READS,
            client: ClientShare::new(client),
            must_stop: Some(Rc::new(is_cancelled)),
            ..Meter::unlimited()
        }
    }

    /// Charges the temporary files and the footprint of an open transaction to its client, like those of a read.
    #[must_use]
    pub fn for_client(self, client: ClientBucket) -> Meter {
        Meter { client: ClientShare::new(client), ..self }
    }

    /// Adds what the connection of a read has kept from earlier ones to its footprint.
    #[must_use]
    pub fn with_retained(self, retained: Retained) -> Meter {
        Meter { retained, ..self }
    }

    /// A meter for a [`quick::attempt`](crate::quick::attempt). The statement fails after a few thousand steps, or at a large index key, a
    /// long row or a large schema, each of which takes any time within one step. `limits` are those of its transaction.
    pub fn quick(limits: Option<WriteLimits>) -> Meter {
        let WriteLimits { steps, bytes } = limits.unwrap_or_else(default_limits);
        let limits = WriteLimits { steps, bytes: bytes.min(QUICK_BYTES_MAX) };
        let work_max = QUICK_WORK_MAX.min(steps.saturating_mul(BYTES_PER_STEP));
        let usage = Cell::new(Usage { work_max, ..UNUSED });
        Meter { owner: QUICK, limits, result_bytes_max: QUICK_BYTES_MAX, usage, ..Meter::unlimited() }
    }

    /// A context that uses this meter and inherits everything else.
    pub fn context(&self) -> OperationContext<'_> {
        OperationContext { meter: Some(self), ..OperationContext::default() }
    }

    /// Whether the operation has written enough for a rollback to leave a large WAL.
    pub fn has_written_much(&self) -> bool {
        self.disk_bytes() > LONG_TAIL
    }

    fn scaled(&self, limit: u64) -> u64 {
        self.usage.get().scale.saturating_mul(limit)
    }

    fn written_bytes_max(&self) -> u64 {
        self.scaled(self.limits.bytes)
    }

    /// Upper bound on the disk space used, in bytes.
    fn disk_bytes(&self) -> u64 {
        let Usage { added, changed, .. } = self.usage.get();
        added.saturating_add(changed.min(self.budget.database)).saturating_mul(COPIES)
    }

    /// Returns the usage after `bytes` more work. Periodically checks for an interrupt, after which no more work is allowed.
    fn after_work(&self, bytes: u64) -> Usage {
        let mut usage = self.usage.get();
        usage.work = usage.work.saturating_add(bytes);
        // What is charged at once cannot be interrupted, so even a read may not exceed the limit of a write.
        if self.owner == READS && bytes / BYTES_PER_STEP > self.limits.steps {
            usage.has_costly_step = true;
            usage.work_max = 0;
        }
        if let Some(must_stop) = &self.must_stop
            && usage.work >= usage.check_at
        {
            usage.check_at = usage.work.saturating_add(BYTES_PER_CHECK);
            if must_stop() {
                usage.work_max = 0;
            }
        }
        usage
    }

    fn bucket(&self) -> Option<ClientBucket> {
        self.client.as_ref().map(|client| client.bucket)
    }

    /// Returns why the thread may not hold more than it does. What [`apart`] leaves behind counts, even if it is large.
    fn footprint_failure(&self) -> Option<Failure> {
        if self.owner == QUICK {
            return (!spend(QUICK_BATCH_WORK)).then_some(Failure::Footprint);
        }
        let held = (self.heap.growth() + self.retained.bytes() as u64).saturating_add_signed(self.sqlite_heap.change());
        let small = held.saturating_sub(self.usage.get().memory + self.outer_memory);
        if small > small_bytes_max() || self.schema_limit.is_some_and(|(start, bytes_max)| start.change() > bytes_max) {
            return Some(Failure::Footprint);
        }
        self.client.as_ref().is_some_and(|client| !client.resize(small)).then_some(Failure::Pool)
    }

    fn excess(&self) -> Option<Excess> {
        let Usage { written, indexed, .. } = self.usage.get();
        if self.owner != UNOWNED && written.max(indexed) > self.written_bytes_max() {
            return Some(Excess::Limit);
        }
        (self.disk_bytes() > self.budget.bytes).then_some(Excess::Budget(self.budget))
    }
}

/// Returns `None` if the current context has no meter.
fn with_meter<T>(work: impl FnOnce(&Meter) -> T) -> Option<T> {
    context::get(|context| context.meter.map(work))
}

/// Runs `work` under the current operation's limits, but counts it separately. Use it for cache-dependent work, such as
/// preparing a statement.
pub fn apart<T>(work: impl FnOnce() -> T) -> T {
    let mut meter = with_meter(Meter::clone).unwrap_or_else(Meter::unlimited);
    if !matches!(meter.owner, UNOWNED | READS | QUICK) {
        meter.owner = NEXT_OWNER.fetch_add(1, Ordering::Relaxed);
    }
    meter.outer_memory += meter.usage.get().memory;
    meter.usage.update(|usage| Usage { memory: 0, work: 0, check_at: 0, ..usage });
    meter.context().run(work).0
}

/// Charges the current read for its footprint now, because it may run for long without allocating.
///
/// # Errors
///
/// Fails if the footprint exceeds its limit or the client's fair share.
pub fn check_footprint() -> Result<(), Rejection> {
    with_meter(Meter::footprint_failure).flatten().and_then(Failure::rejection).map_or(Ok(()), Err)
}

/// Runs `load`, which prepares a connection that outlives the current read. All of its memory counts toward the footprint, because
/// large allocations would stay charged to the client while the connection is idle.
pub fn as_footprint<T>(load: impl FnOnce() -> T) -> T {
    let meter = with_meter(Meter::clone).unwrap_or_else(Meter::unlimited);
    Meter { owner: UNOWNED, ..meter }.context().run(load).0
}

/// Runs `load`, which loads a schema. More than `cpu_time` or [`loaded_schema_bytes_max`] is treated like too large a footprint.
/// `is_lenient` raises both limits, for a schema that has been within them before.
///
/// # Errors
///
/// Fails if `load` does, or with `SQLITE_NOMEM` if it has exceeded a limit.
pub fn within_schema_limits(
    cpu_time: Duration,
    is_lenient: bool,
    load: impl FnOnce() -> rusqlite::Result<()>,
) -> rusqlite::Result<()> {
    let (time_factor, memory_factor) = if is_lenient { (10, 2) } else { (1, 1) };
    let deadline = time_slice::thread_cpu_time() + time_factor * cpu_time;
    let meter = with_meter(Meter::clone).unwrap_or_else(Meter::unlimited);
    let meter =
        Meter { schema_limit: Some((SqliteBaseline::now(), memory_factor * loaded_schema_bytes_max())), ..meter };
    let load = || {
        let loaded = load();
        let fits = d3b_permit_footprint(0) != 0;
        if fits { loaded } else { Err(crate::error::sqlite_failure(rusqlite::ffi::SQLITE_NOMEM, None)) }
    };
    OperationContext { cpu_deadline: Some(&deadline), ..meter.context() }.run(load).0
}

/// The current operation's work, in equivalent VDBE steps.
pub fn steps() -> u64 {
    with_meter(|meter| meter.usage.get().work / BYTES_PER_STEP).unwrap_or(0)
}

/// Charges work. Returns `false` if the operation must stop.
pub fn spend(bytes: u64) -> bool {
    let may_continue = with_meter(|meter| {
        let usage = meter.after_work(bytes);
        meter.usage.set(usage);
        usage.work < usage.work_max
    });
    may_continue.unwrap_or(true)
}

/// Charges a quick statement for reading a page. Returns `false` if it must stop, even within a step such as deleting a long row.
/// Nothing else is charged, because the number of reads depends on the cache.
pub fn permits_page_read() -> bool {
    spend_if_quick(QUICK_PAGE_WORK)
}

/// Like [`permits_page_read`], for a call of the progress handler. Other operations have a separate limit on their steps.
pub(crate) fn permits_steps() -> bool {
    spend_if_quick(QUICK_CALL_WORK)
}

fn spend_if_quick(bytes: u64) -> bool {
    with_meter(|meter| meter.owner != QUICK || spend(bytes)).unwrap_or(true)
}

/// Whether the current read was interrupted because one step would cost more than a whole write may.
pub fn has_costly_step() -> bool {
    with_meter(|meter| meter.usage.get().has_costly_step).unwrap_or(false)
}

/// Like [`spend`], with the cost given in VDBE steps.
pub fn spend_steps(steps: u64) -> bool {
    spend(steps * BYTES_PER_STEP)
}

/// Scales the current write's limits for a script of `size` bytes.
pub fn widen_for_script(size: u64) {
    let scale = 1 + size / script_piece_bytes();
    with_meter(|meter| meter.usage.update(|it| Usage { scale, work_max: it.work_max.saturating_mul(scale), ..it }));
}

/// Charges the fixed cost of a function call. If the limit is reached, the progress handler interrupts the operation at
/// its next call.
pub fn count_call() {
    spend(STEPS_PER_CALL * BYTES_PER_STEP);
}

/// A row that an operation changes.
#[derive(Debug, Clone, Copy)]
pub struct RowChange {
    /// Size of the row before the change, in bytes.
    pub old: u64,
    /// Size of the row after the change, in bytes.
    pub new: u64,
    /// Number of indexes on its table.
    pub indexes: u64,
    /// Whether the row may be in different pages than the previously changed one.
    pub is_scattered: bool,
}

/// Charges for a changed row. Returns `false` if the operation has written too much.
pub fn write(row: RowChange) -> bool {
    let excess = with_meter(|meter| {
        let mut usage = meter.usage.get();
        usage.written = usage.written.saturating_add(row.old).saturating_add(row.new);
        usage.added = usage.added.saturating_add(row.new);
        let pages = row.indexes + u64::from(row.is_scattered);
        usage.changed += if pages == 0 { row.old.min(PAGE) } else { pages * PAGE };
        meter.usage.set(usage);
        meter.excess()
    });
    excess.flatten().is_none()
}

/// The write limit that an operation has exceeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Excess {
    /// [`written_bytes_max`]
    Limit,
    /// The available disk space.
    Budget(WriteBudget),
}

/// Returns the write limit that the current operation has exceeded, if any.
pub fn excess() -> Option<Excess> {
    with_meter(Meter::excess).flatten()
}

/// Temporary files whose total size is limited. Clones refer to the same group.
#[derive(Debug, Clone, Default)]
pub struct FileGroup(Arc<AtomicU64>);

#[derive(Clone)]
struct FileQuota {
    group: FileGroup,
    /// The limit for each file, in bytes.
    file_bytes_max: u64,
}

/// Limits the current operation's temporary files by its database's `quota`, and adds them to `group`. `size` is the logical size of
/// the database, which may exceed the quota. Both are in bytes.
///
/// The limit for each file is deterministic. That for the group is not, because files are only written when a cache spills. So a
/// log entry that exceeds it fails locally, as with too large a footprint.
pub fn apply_quota(quota: u64, size: u64, group: FileGroup) {
    let file_bytes_max = quota.max(size).saturating_mul(2).saturating_add(quota_file_bytes_min());
    with_meter(|meter| _ = meter.files.set(FileQuota { group, file_bytes_max }));
}

/// Returns the current operation's temporary file size limit in bytes, and whether free disk space is the limiting
/// factor.
pub fn temporary_max() -> (u64, bool) {
    let (owner, budget) = with_meter(|meter| (meter.owner, meter.budget)).unwrap_or((UNOWNED, NO_BUDGET));
    let disk_bytes = (budget.bytes / COPIES).max(TEMPORARY_BYTES_MIN);
    let by_quota = with_meter(|meter| meter.files.get().map(|it| it.file_bytes_max)).flatten().unwrap_or(u64::MAX);
    let bytes_max = if owner == UNOWNED { u64::MAX } else { written_bytes_max().min(by_quota) };
    (disk_bytes.min(bytes_max), disk_bytes < bytes_max)
}

/// The charges for an open temporary file, released on drop.
pub(crate) struct TemporaryFile {
    _weight: Weight,
    /// The [`Meter::client`] that opened it.
    client: Option<ClientBucket>,
    quota: Option<FileQuota>,
    /// Its part of its group, and of [`TEMPORARY_FILES`], in bytes.
    claimed: Cell<u64>,
}

impl TemporaryFile {
    /// Adds the file to the footprint. Returns `None` if that exceeds the limit.
    pub fn claim() -> Option<TemporaryFile> {
        let (client, quota) = with_meter(|meter| (meter.bucket(), meter.files.get().cloned())).unwrap_or_default();
        let file = TemporaryFile { _weight: Weight::new(TEMPORARY_FILE_WEIGHT), client, quota, claimed: Cell::new(0) };
        (d3b_permit_footprint(0) != 0).then_some(file)
    }

    /// Returns whether the file may be written up to offset `end`.
    pub fn grow(&self, end: u64) -> bool {
        let more = end.saturating_sub(self.claimed.get());
        if more == 0 {
            return true;
        }
        let fits_group = |FileQuota { group, file_bytes_max }: &FileQuota| {
            group.0.load(Ordering::Relaxed) + more <= file_bytes_max.saturating_mul(QUOTA_FILES)
        };
        let fits = self.quota.as_ref().is_none_or(fits_group)
            && self.client.is_none_or(|client| TEMPORARY_FILES.claim(client, more, temporary_files_bytes_max()));
        if fits {
            self.claimed.set(end);
            self.quota.iter().for_each(|quota| _ = quota.group.0.fetch_add(more, Ordering::Relaxed));
        } else {
            context::note(|report| report.are_files_full = true);
            time_slice::overrun();
        }
        fits
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        if let Some(client) = self.client {
            TEMPORARY_FILES.release(client, self.claimed.get());
        }
        if let Some(quota) = &self.quota {
            quota.group.0.fetch_sub(self.claimed.get(), Ordering::Relaxed);
        }
    }
}

/// Test hook that slows down ordinary statements: `D3B_TEST_PAUSE` is the pause after every few thousand steps, in
/// milliseconds.
pub fn pause_in_tests() {
    static PAUSE_MS: LazyLock<Option<u64>> = LazyLock::new(|| d3b::test_override("D3B_TEST_PAUSE"));
    if let Some(ms) = *PAUSE_MS {
        std::thread::sleep(std::time::Duration::from_millis(ms));
    }
}

/// Charges a large allocation and returns its header, or `None` if it must fail.
fn claim(size: u64) -> Option<AllocationHeader> {
    let header = with_meter(|meter| {
        if meter.owner == QUICK {
            return None;
        }
        let mut usage = meter.after_work(size);
        if meter.owner != UNOWNED {
            usage.memory += size;
        }
        if usage.memory > memory_bytes_max(meter.owner == READS) + meter.extra_memory {
            return None;
        }
        let client = meter.bucket().unwrap_or_default();
        if meter.owner == READS && !READS_MEMORY.claim(client, size, reads_bytes_max()) {
            context::note(|report| report.allocation_failure = Some(Failure::Pool));
            return None;
        }
        meter.usage.set(usage);
        Some([meter.owner, client.0 as u64])
    });
    header.unwrap_or(Some([UNOWNED, 0]))
}

/// Releases the charge for a large allocation.
fn release([owner, client]: AllocationHeader, size: u64) {
    if owner == READS {
        READS_MEMORY.release(ClientBucket(client as usize), size);
    }
    with_meter(|meter| {
        if meter.owner == owner {
            // A connection may free memory that it allocated for an earlier read.
            meter.usage.update(|usage| Usage { memory: usage.memory.saturating_sub(size), ..usage });
        }
    });
}

/// SQLite's allocator for large allocations.
#[unsafe(no_mangle)]
extern "C" fn d3b_allocate(size: usize) -> *mut c_void {
    let Some(header) = claim(size as u64) else { return std::ptr::null_mut() };
    // SAFETY: malloc accepts any size, and its result is only written to if it is not null.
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

/// Frees an allocation from [`d3b_allocate`].
///
/// # Safety
///
/// Each allocation must be passed once, with the size it was requested with.
#[unsafe(no_mangle)]
unsafe extern "C" fn d3b_free(old: *mut c_void, old_size: usize) {
    // SAFETY: the header directly precedes the allocation, in the same malloc block.
    unsafe {
        let start = old.cast::<AllocationHeader>().sub(1);
        release(*start, old_size as u64);
        libc::free(start.cast());
    }
}

/// Resizes an allocation whose old or new size is large. On failure, the old allocation stays valid.
///
/// # Safety
///
/// As for [`d3b_free`]. A small allocation must come directly from malloc.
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

/// Allocations larger than this many bytes are counted. Must equal the threshold in the SQLite patches.
const LARGE: usize = 66 * 1024;

/// Called by SQLite when it inserts a row or index entry that the preupdate hook does not report. Returns 0 if the
/// operation has written too much.
#[unsafe(no_mangle)]
extern "C" fn d3b_insert(bytes: u64) -> c_int {
    c_int::from(write(RowChange { old: 0, new: bytes, indexes: 0, is_scattered: false }))
}

/// Like [`d3b_insert`], for an index entry of a row that the hook reports.
#[unsafe(no_mangle)]
extern "C" fn d3b_index(bytes: u64) -> c_int {
    let excess = with_meter(|meter| {
        meter.usage.update(|usage| Usage { indexed: usage.indexed + bytes, added: usage.added + bytes, ..usage });
        meter.excess()
    });
    c_int::from(excess.flatten().is_none())
}

/// Called by SQLite before a temporary b-tree or a sorter's file grows to `bytes`. Returns 0 if that exceeds the limit.
#[unsafe(no_mangle)]
extern "C" fn d3b_permit_temporary(bytes: u64) -> c_int {
    let fits = bytes <= temporary_max().0;
    if !fits {
        context::note(|report| report.is_temporary_full = true);
    }
    c_int::from(fits)
}

/// Called by SQLite before a savepoint journal grows beyond `bytes`. Returns 0 if that exceeds the limit. One statement copies
/// each page at most twice, but many can copy it any number of times. The size depends on the page layout, so it is limited like
/// the footprint.
#[unsafe(no_mangle)]
extern "C" fn d3b_permit_journal(bytes: u64, database_bytes: u64) -> c_int {
    let (bytes_max, is_limited_by_disk) = temporary_max();
    let copies = if is_limited_by_disk { 0 } else { 2 * database_bytes };
    let fits = bytes <= bytes_max.saturating_add(copies).max(journal_bytes_min());
    if !fits {
        context::note(|report| report.is_temporary_full = true);
        time_slice::overrun();
    }
    c_int::from(fits)
}

/// Called by SQLite before some of its small allocations, with the depth of the
/// stack in bytes. Returns 0 if the allocation must fail. That also ends work which never calls the progress handler, such as
/// parsing.
#[unsafe(no_mangle)]
extern "C" fn d3b_permit_footprint(stack_bytes: usize) -> c_int {
    let is_within_limits = stack_bytes <= STACK_BYTES_MAX && time_slice::has_cpu_time();
    let failure =
        if is_within_limits { with_meter(Meter::footprint_failure).flatten() } else { Some(Failure::Footprint) };
    if failure.is_some() {
        context::note(|report| report.allocation_failure = failure);
        time_slice::overrun();
    }
    c_int::from(failure.is_none())
}

/// Called by SQLite when malloc fails.
#[unsafe(no_mangle)]
extern "C" fn d3b_memory_failed() {
    context::note(|report| report.allocation_failure = Some(Failure::System));
}

/// Called by SQLite to compile an expired statement [`apart`].
#[unsafe(no_mangle)]
extern "C" fn d3b_apart(compile: extern "C" fn(*mut c_void) -> c_int, statement: *mut c_void) -> c_int {
    let context = OperationContext { is_recompiling: true, ..OperationContext::default() };
    apart(|| context.run(|| compile(statement)).0)
}

/// Called by SQLite for each call of a built-in function.
#[unsafe(no_mangle)]
extern "C" fn d3b_call() {
    count_call();
}

/// Called by SQLite for each overflow page that it skips. Returns 0 if the statement cannot wait for its progress handler.
#[unsafe(no_mangle)]
extern "C" fn d3b_walk(bytes: u64) -> c_int {
    c_int::from(spend(bytes) || with_meter(|meter| meter.owner) != Some(QUICK))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn footprints_of_a_client_share_one_limit() {
        // Starts a read that holds 150 MiB.
        let read = |client| {
            let meter = Meter::read(ClientBucket(client), || false);
            let weight = Weight::new(150 << 20);
            let (_, report) = meter.context().run(|| d3b_permit_footprint(0));
            (report.allocation_failure, meter, weight)
        };
        let reads = [1, 1, 1, 1, 2].map(read);
        assert_eq!(reads.each_ref().map(|read| read.0), [None, None, None, Some(Failure::Pool), None]);
        drop(reads);
        assert_eq!(read(1).0, None);
    }

    #[test]
    fn refused_claims_do_not_affect_concurrent_ones() {
        let pool = MemoryPool::empty();
        let granted = |size| {
            let claims = (0..1_000_000).filter(|_| pool.claim(ClientBucket(0), size, 1_000));
            claims.inspect(|_| pool.release(ClientBucket(0), size)).count()
        };
        std::thread::scope(|scope| {
            let greedy = scope.spawn(|| granted(2_000));
            assert_eq!((granted(1), greedy.join().unwrap()), (1_000_000, 0));
        });
    }
}
