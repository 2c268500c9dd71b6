//! The program's allocator: mimalloc. It is faster than glibc's allocator, and musl's has one lock for all threads.
//! Allocations are counted only for `quire bench --calls`, as all threads would contend for the counter.

use mimalloc::MiMalloc;
use std::alloc::{GlobalAlloc, Layout};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// The environment variable that makes a node count its allocations.
pub const COUNT_VARIABLE: &str = "QUIRE_COUNT_ALLOCATIONS";

static IS_COUNTING: AtomicBool = AtomicBool::new(false);
static COUNT: AtomicU64 = AtomicU64::new(0);

/// Allocations since the first call, if [`COUNT_VARIABLE`] is set.
pub fn allocations() -> Option<u64> {
    std::env::var_os(COUNT_VARIABLE)?;
    IS_COUNTING.store(true, Relaxed);
    Some(COUNT.load(Relaxed))
}

/// Returns free memory to the system: that of this allocator, and that of the C library, which SQLite uses.
pub fn trim() {
    unsafe extern "C" {
        fn mi_collect(force: bool);
    }
    // SAFETY: any thread may call these functions at any time.
    unsafe {
        mi_collect(true);
        #[cfg(target_env = "gnu")]
        nix::libc::malloc_trim(0);
    }
}

/// The allocator of `quire`.
#[derive(Debug)]
pub struct Allocator;

#[inline]
fn counted() -> MiMalloc {
    if IS_COUNTING.load(Relaxed) {
        COUNT.fetch_add(1, Relaxed);
    }
    MiMalloc
}

// SAFETY: each call goes to mimalloc unchanged.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller keeps the same contract.
        unsafe { counted().alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller keeps the same contract.
        unsafe { counted().alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller keeps the same contract, and mimalloc has allocated the block.
        unsafe { counted().realloc(block, layout, size) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller keeps the same contract, and mimalloc has allocated the block.
        unsafe { MiMalloc.dealloc(block, layout) }
    }
}
