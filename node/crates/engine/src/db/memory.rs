//! Limits the memory that reads use for long values.
//!
//! SQLite copies an entire value into memory before its reader gets the first byte. So concurrent requests that read
//! long values are throttled: a thread that called [`throttle_long_values`] waits inside SQLite's allocator until the
//! long values of this process fit into `BUDGET`. A thread that already holds a long value may allocate up to
//! `MAX_BYTES_PER_THREAD` without waiting; otherwise two threads could deadlock. One slow client delays other requests
//! by at most `SLOW_CLIENT_TIMEOUT`, and a queue of clients by at most `MAX_WAIT`; after that, the limit rises to
//! `CEILING`.
//!
//! `install` turns off SQLite's memory statistics, as they make SQLite call its allocator under a process-wide lock.

use quire_node_util::lock::lock;
use quire_vfs::fault;
use rusqlite::ffi;
use std::cell::{Cell, RefCell};
use std::ffi::{c_int, c_void};
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// An allocation of at least this many bytes counts as a long value.
const LONG_VALUE_BYTES: usize = 4 << 20;
/// The total size of the long values in memory at a time, in bytes. A single value may exceed it.
const BUDGET: usize = 128 << 20;
/// Replaces `BUDGET` while slow clients hold long values.
const CEILING: usize = 1 << 30;
/// Bytes of long values that one thread may hold: enough for a 256 MiB value and a result computed from it.
const MAX_BYTES_PER_THREAD: usize = 520 << 20;
/// How long a thread waits without any long value being freed before `CEILING` applies.
const SLOW_CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a thread waits in total before `CEILING` applies. Shorter than the usual `timeout` of a request.
const MAX_WAIT: Duration = Duration::from_secs(15);
/// How often a waiting thread checks whether its request was cancelled.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The error message for a statement whose allocation was refused.
pub const EXHAUSTED: &str = "out of memory: the long values of one statement may take 520 MiB at a time";

/// SQLite's own allocator.
static SYSTEM_ALLOCATOR: OnceLock<Allocator> = OnceLock::new();
static TOTAL: Mutex<Total> = Mutex::new(Total { bytes: 0, freed: None });
static FREED: Condvar = Condvar::new();

/// The memory used by long values in this process.
struct Total {
    bytes: usize,
    /// When a long value was last freed.
    freed: Option<Instant>,
}

/// Functions with the contracts of `sqlite3_mem_methods`.
struct Allocator {
    malloc: unsafe extern "C" fn(c_int) -> *mut c_void,
    free: unsafe extern "C" fn(*mut c_void),
    realloc: unsafe extern "C" fn(*mut c_void, c_int) -> *mut c_void,
    size: unsafe extern "C" fn(*mut c_void) -> c_int,
}

/// Returns whether the request has ended, so that its value is no longer needed.
type IsCancelled = Box<dyn Fn() -> bool>;

thread_local! {
    /// Bytes of the long values that this thread has allocated.
    static HELD: Cell<usize> = const { Cell::new(0) };
    static IS_CANCELLED: RefCell<Option<IsCancelled>> = const { RefCell::new(None) };
}

/// Makes SQLite allocate through this module. Has an effect only before the process uses SQLite for the first time.
pub(crate) fn install() {
    let mut system = ffi::sqlite3_mem_methods {
        xMalloc: None,
        xFree: None,
        xRealloc: None,
        xSize: None,
        xRoundup: None,
        xInit: None,
        xShutdown: None,
        pAppData: std::ptr::null_mut(),
    };
    // SAFETY: each argument has the type that its option expects. SQLite copies the methods, and refuses these options
    // once it is initialized.
    unsafe {
        if ffi::sqlite3_config(ffi::SQLITE_CONFIG_GETMALLOC, &raw mut system) != ffi::SQLITE_OK {
            return;
        }
        let (Some(malloc), Some(free), Some(realloc), Some(size)) =
            (system.xMalloc, system.xFree, system.xRealloc, system.xSize)
        else {
            return;
        };
        if SYSTEM_ALLOCATOR.set(Allocator { malloc, free, realloc, size }).is_err() {
            return;
        }
        let methods = ffi::sqlite3_mem_methods {
            xMalloc: Some(allocate),
            xFree: Some(release),
            xRealloc: Some(reallocate),
            ..system
        };
        ffi::sqlite3_config(ffi::SQLITE_CONFIG_MEMSTATUS, 0 as c_int);
        ffi::sqlite3_config(ffi::SQLITE_CONFIG_MALLOC, &raw const methods);
    }
}

/// A guard that throttles its thread's allocations of long values until it is dropped.
#[derive(Debug)]
pub struct ThrottleGuard(());

/// Makes this thread wait for its turn when SQLite needs memory for a long value. If the request has ended,
/// its statement fails instead.
pub fn throttle_long_values(is_cancelled: impl Fn() -> bool + 'static) -> ThrottleGuard {
    IS_CANCELLED.set(Some(Box::new(is_cancelled)));
    // Reset the count, which still includes any allocation that another thread has freed.
    HELD.set(0);
    ThrottleGuard(())
}

impl Drop for ThrottleGuard {
    fn drop(&mut self) {
        IS_CANCELLED.set(None);
    }
}

/// Whether `BUDGET` still applies to a thread that has waited since `began`.
fn budget_applies(now: Instant, began: Instant, freed: Option<Instant>) -> bool {
    let progress = freed.map_or(began, |freed| freed.max(began));
    now - progress < SLOW_CLIENT_TIMEOUT && now - began < MAX_WAIT
}

/// Whether a thread that holds `held` bytes may allocate `bytes` more. `None` means that it must wait.
fn may_allocate(bytes: usize, held: usize, total: usize, budget_applies: bool) -> Option<bool> {
    if held > 0 {
        return Some(held + bytes <= MAX_BYTES_PER_THREAD);
    }
    let limit = if budget_applies { BUDGET } else { CEILING };
    (total == 0 || total + bytes <= limit).then_some(true)
}

/// Waits until this thread may allocate a long value. Returns the lock to hold while allocating, or `None` if refused.
fn wait_for_turn(bytes: usize) -> Option<MutexGuard<'static, Total>> {
    let mut total = lock(&TOTAL);
    let began = Instant::now();
    loop {
        let budget_applies =
            fault::disables_client_timeouts() || budget_applies(Instant::now(), began, total.freed);
        let decision = IS_CANCELLED.try_with(|is_cancelled| match &*is_cancelled.borrow() {
            None => Some(true),
            Some(is_cancelled) => may_allocate(bytes, HELD.get(), total.bytes, budget_applies)
                .or_else(|| is_cancelled().then_some(false)),
        });
        // The thread-local is gone when the thread is exiting; allow the allocation then.
        match decision.unwrap_or(Some(true)) {
            Some(true) => return Some(total),
            Some(false) => return None,
            None => {
                total =
                    FREED.wait_timeout(total, CANCEL_POLL_INTERVAL).unwrap_or_else(PoisonError::into_inner).0
            }
        }
    }
}

/// Updates the totals for an allocation whose size changes.
fn update_totals(mut total: MutexGuard<'_, Total>, before: usize, now: usize) {
    total.bytes = (total.bytes + now).saturating_sub(before);
    if now < before {
        total.freed = Some(Instant::now());
    }
    // Saturate, as this thread may free memory that another thread allocated.
    HELD.set((HELD.get() + now).saturating_sub(before));
    drop(total);
    if now < before {
        FREED.notify_all();
    }
}

/// The size of an allocation if it holds a long value, otherwise 0.
///
/// # Safety
/// `memory` is null or comes from SQLite's allocator.
unsafe fn long_size(memory: *mut c_void) -> usize {
    let system = SYSTEM_ALLOCATOR.get().filter(|_| !memory.is_null());
    // SAFETY: the caller guarantees that `memory` comes from SQLite's allocator.
    let size = system.map_or(0, |system| unsafe { (system.size)(memory) });
    usize::try_from(size).ok().filter(|size| *size >= LONG_VALUE_BYTES).unwrap_or(0)
}

/// SQLite's `xMalloc`.
unsafe extern "C" fn allocate(bytes: c_int) -> *mut c_void {
    // SAFETY: `reallocate` accepts a null pointer.
    unsafe { reallocate(std::ptr::null_mut(), bytes) }
}

/// SQLite's `xRealloc`; acts as `xMalloc` if `memory` is null. On failure, returns null and leaves the old allocation
/// unchanged.
unsafe extern "C" fn reallocate(memory: *mut c_void, bytes: c_int) -> *mut c_void {
    let Some(system) = SYSTEM_ALLOCATOR.get() else { return std::ptr::null_mut() };
    let resize = || {
        // SAFETY: SQLite passes what its allocator returned, and requests at least one byte.
        unsafe { if memory.is_null() { (system.malloc)(bytes) } else { (system.realloc)(memory, bytes) } }
    };
    // SAFETY: as above.
    let before = unsafe { long_size(memory) };
    let wanted = usize::try_from(bytes).unwrap_or(0);
    if wanted < LONG_VALUE_BYTES && before == 0 {
        return resize();
    }
    let Some(total) = wait_for_turn(wanted.saturating_sub(before)) else { return std::ptr::null_mut() };
    let new = resize();
    if !new.is_null() {
        // SAFETY: SQLite's allocator has just returned it.
        update_totals(total, before, unsafe { long_size(new) });
    }
    new
}

/// SQLite's `xFree`.
unsafe extern "C" fn release(memory: *mut c_void) {
    // SAFETY: SQLite passes what its allocator returned.
    let held = unsafe { long_size(memory) };
    if let Some(system) = SYSTEM_ALLOCATOR.get() {
        // SAFETY: as above.
        unsafe { (system.free)(memory) };
    }
    if held > 0 {
        update_totals(lock(&TOTAL), held, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_first_long_value_waits_and_further_ones_have_a_limit() {
        let mb = 1 << 20;
        assert_eq!(may_allocate(200 * mb, 0, 0, true), Some(true), "alone");
        assert_eq!(may_allocate(100 * mb, 0, 100 * mb, true), None);
        assert_eq!(may_allocate(100 * mb, 0, 100 * mb, false), Some(true), "a slow client holds the other");
        assert_eq!(may_allocate(100 * mb, 0, 1000 * mb, false), None);
        assert_eq!(
            may_allocate(100 * mb, 200 * mb, 1000 * mb, true),
            Some(true),
            "it may not wait for itself"
        );
        assert_eq!(may_allocate(100 * mb, 500 * mb, 500 * mb, true), Some(false));
    }

    /// Readers queued behind several fast clients exceeded the budget, as if one client had been slow.
    #[test]
    fn a_queue_of_fast_clients_keeps_to_the_budget() {
        let began = Instant::now();
        let after = |seconds| began + Duration::from_secs(seconds);
        assert!(budget_applies(after(4), began, None) && !budget_applies(after(5), began, None));
        assert!(budget_applies(after(9), began, Some(after(5))), "a value was just freed");
        assert!(!budget_applies(after(15), began, Some(after(14))), "the maximum wait has passed");
        assert!(budget_applies(after(4), began, Some(began - SLOW_CLIENT_TIMEOUT)), "freed before the wait");
    }
}
