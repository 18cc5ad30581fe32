//! An allocator that counts, for the tests of several crates. Including this module installs it.

#![allow(dead_code, reason = "each crate uses one of the counts")]

use std::{
    alloc::{GlobalAlloc, Layout, System},
    cell::Cell,
    sync::atomic::{AtomicBool, AtomicIsize, Ordering::Relaxed},
};

thread_local! {
    /// This thread's allocated bytes, and their peak.
    static THREAD: Cell<(isize, isize)> = const { Cell::new((0, 0)) };
    /// The number of this thread's allocations.
    pub static ALLOCATIONS: Cell<usize> = const { Cell::new(0) };
}

/// The process is counted only on request, because its threads contend for the counters.
static COUNTS_PROCESS: AtomicBool = AtomicBool::new(false);
static HELD: AtomicIsize = AtomicIsize::new(0);
static PEAK: AtomicIsize = AtomicIsize::new(0);

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

fn count(bytes: isize) {
    let (held, peak) = THREAD.get();
    THREAD.set((held + bytes, peak.max(held + bytes)));
    if COUNTS_PROCESS.load(Relaxed) {
        PEAK.fetch_max(HELD.fetch_add(bytes, Relaxed) + bytes, Relaxed);
    }
}

// SAFETY: every call goes to the system's allocator unchanged, and counting does not allocate.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        count(layout.size() as isize);
        // SAFETY: the caller's contract is the same.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(-(layout.size() as isize));
        // SAFETY: the caller's contract is the same.
        unsafe { System.dealloc(pointer, layout) }
    }
}

/// The result of `work`, and the most bytes that it held at once on this thread.
pub fn thread_peak<T>(work: impl FnOnce() -> T) -> (T, u64) {
    THREAD.set((0, 0));
    (work(), THREAD.get().1 as u64)
}

/// The result of `work`, and its retained and peak bytes over all threads. The test must run in a process of its own.
pub fn measure<T>(work: impl FnOnce() -> T) -> (T, [u64; 2]) {
    HELD.store(0, Relaxed);
    PEAK.store(0, Relaxed);
    COUNTS_PROCESS.store(true, Relaxed);
    (work(), [&HELD, &PEAK].map(|bytes| bytes.load(Relaxed).max(0) as u64))
}

/// The bytes that dropping `value` frees, over all threads. The test must run in a process of its own.
pub fn size_of_dropped<T>(value: T) -> u64 {
    measure(|| drop(value));
    (-HELD.load(Relaxed)).max(0) as u64
}
