//! Counts the heap memory of each thread: for a statement's [footprint](crate::limits), and for what a connection [retains](Retained).
//!
//! Functions, hooks and virtual tables allocate in Rust. Each limits what one call keeps, but a statement can make any number of
//! calls.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    /// Bytes allocated minus bytes freed by this thread. Only differences are meaningful.
    static BALANCE: Cell<isize> = const { Cell::new(0) };
}

/// The system allocator, with a balance per thread. A program that runs untrusted SQL must make it the `#[global_allocator]`.
pub struct CountingAllocator;

impl CountingAllocator {
    /// Whether it is this program's global allocator.
    #[must_use]
    pub fn is_installed() -> bool {
        let before = Baseline::now();
        let _probe = std::hint::black_box(Box::new(0_u8));
        before.growth() > 0
    }
}

#[inline]
fn count(change: isize) {
    BALANCE.set(BALANCE.get().wrapping_add(change));
}

// SAFETY: every call is forwarded unchanged, and counting neither allocates nor unwinds.
unsafe impl GlobalAlloc for CountingAllocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size().cast_signed());
        // SAFETY: guaranteed by the caller.
        unsafe { System.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size().cast_signed());
        // SAFETY: guaranteed by the caller.
        unsafe { System.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn realloc(&self, old: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size.wrapping_sub(layout.size()).cast_signed());
        // SAFETY: guaranteed by the caller.
        unsafe { System.realloc(old, layout, size) }
    }

    #[inline]
    unsafe fn dealloc(&self, old: *mut u8, layout: Layout) {
        count(layout.size().wrapping_neg().cast_signed());
        // SAFETY: guaranteed by the caller.
        unsafe { System.dealloc(old, layout) }
    }
}

/// Counts something other than memory toward the footprint, until it is dropped.
pub(crate) struct Weight(isize);

impl Weight {
    pub fn new(bytes: isize) -> Weight {
        count(bytes);
        Weight(bytes)
    }
}

impl Drop for Weight {
    fn drop(&mut self) {
        count(-self.0);
    }
}

/// This thread's balance at some moment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Baseline(isize);

impl Baseline {
    pub fn now() -> Baseline {
        Baseline(BALANCE.get())
    }

    /// How many more bytes this thread holds now.
    pub fn growth(self) -> u64 {
        BALANCE.get().wrapping_sub(self.0).try_into().unwrap_or(0)
    }
}

unsafe extern "C" {
    /// The bytes that SQLite has allocated on this thread, minus those that it has freed. Defined in `d3b_hooks.h`.
    safe fn d3b_held() -> i64;
}

/// SQLite's balance on this thread at some moment.
#[derive(Debug, Clone, Copy)]
pub struct SqliteBaseline(i64);

impl SqliteBaseline {
    #[must_use]
    pub fn now() -> SqliteBaseline {
        SqliteBaseline(d3b_held())
    }

    /// The change since then, in bytes.
    pub(crate) fn change(self) -> i64 {
        d3b_held() - self.0
    }
}

/// The approximate memory that SQLite keeps for a connection between statements, such as its schema, the columns of its views and
/// the statements of its virtual tables. Each statement can add to it.
#[derive(Debug, Clone, Copy, Default)]
pub struct Retained(usize);

impl Retained {
    /// The most that an idle connection should keep, in bytes. That is enough for a schema of more than 10,000 tables.
    pub const IDLE_BYTES_MAX: usize = 64 << 20;

    /// Adds the change since `start`. This thread must have used only that connection in between.
    pub fn update(&mut self, start: SqliteBaseline) {
        self.0 = self.0.saturating_add_signed(start.change() as isize);
    }

    #[must_use]
    pub fn bytes(self) -> usize {
        self.0
    }
}

/// Runs work whose memory has a limit of its own, or is freed by another thread.
pub fn uncounted<T>(work: impl FnOnce() -> T) -> T {
    let before = BALANCE.get();
    let result = work();
    BALANCE.set(before);
    result
}
