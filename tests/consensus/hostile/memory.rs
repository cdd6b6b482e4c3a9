//! An allocator that tracks memory per thread, so that tests can assert a bound.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    /// Live bytes allocated by this thread. Each test runs on its own thread and frees its allocations there.
    static ALLOCATED: Cell<isize> = const { Cell::new(0) };
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

fn count(bytes: usize, sign: isize) {
    // An exiting thread may free memory after its counter has been destroyed.
    let _ = ALLOCATED.try_with(|allocated| allocated.set(allocated.get() + sign * isize::try_from(bytes).unwrap_or(0)));
}

// SAFETY: every call is forwarded unchanged to the system allocator, and counting does not allocate.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size(), 1);
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(layout.size(), -1);
        // SAFETY: the caller upholds the `GlobalAlloc` contract, and the pointer came from the system allocator.
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        count(layout.size(), -1);
        count(new_size, 1);
        // SAFETY: same as `dealloc`.
        unsafe { System.realloc(pointer, layout, new_size) }
    }
}

/// Live bytes allocated by this thread.
pub fn allocated() -> usize {
    usize::try_from(ALLOCATED.get()).unwrap_or(0)
}
