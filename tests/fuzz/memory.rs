//! An allocator that records the largest allocation of each thread, and its peak of memory.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

struct TrackingAllocator;

#[global_allocator]
static ALLOCATOR: TrackingAllocator = TrackingAllocator;

thread_local! {
    static LARGEST: Cell<usize> = const { Cell::new(0) };
    static HELD: Cell<usize> = const { Cell::new(0) };
    static PEAK: Cell<usize> = const { Cell::new(0) };
}

pub fn reset() {
    LARGEST.set(0);
    HELD.set(0);
    PEAK.set(0);
}

pub fn largest() -> usize {
    LARGEST.get()
}

pub fn peak() -> usize {
    PEAK.get()
}

fn record(bytes: usize) {
    LARGEST.set(LARGEST.get().max(bytes));
    HELD.set(HELD.get() + chunk_size(bytes));
    PEAK.set(PEAK.get().max(HELD.get()));
}

fn record_release(bytes: usize) {
    HELD.set(HELD.get().saturating_sub(chunk_size(bytes)));
}

/// What glibc takes for an allocation.
fn chunk_size(bytes: usize) -> usize {
    (bytes + 8).next_multiple_of(16).max(32)
}

// SAFETY: all calls go to the system's allocator unchanged.
unsafe impl GlobalAlloc for TrackingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        record(layout.size());
        // SAFETY: the caller keeps the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        record(layout.size());
        // SAFETY: the caller keeps the same contract.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, ptr: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        record_release(layout.size());
        record(bytes);
        // SAFETY: the caller keeps the same contract.
        unsafe { System.realloc(ptr, layout, bytes) }
    }

    unsafe fn dealloc(&self, ptr: *mut u8, layout: Layout) {
        record_release(layout.size());
        // SAFETY: the caller keeps the same contract.
        unsafe { System.dealloc(ptr, layout) }
    }
}
