//! SQLite's allocator. It counts all of SQLite's heap against the [`budget`], and refuses only the allocations of a
//! client's statement, within a [`StatementScope`]. The node's own SQL is never refused.
//!
//! A statement that finds no room waits inside the allocator, but only while another large statement is running, which
//! will free its memory. The last one to run fails instead of waiting, so statements never deadlock. Large statements
//! begin to take turns well before the budget is used up, as otherwise all would grow until most of them fail.
//!
//! SQLite's parser calls no progress handler, but it allocates all the time. So the allocator also ends a statement that
//! has timed out or whose client has left.
//!
//! `install` turns off SQLite's memory statistics, as they make SQLite call its allocator under a process-wide lock.

pub mod budget;

use budget::Exhausted;
use quire_node_util::lock::lock;
use quire_vfs::fault;
use rusqlite::ffi;
use std::cell::{Cell, RefCell};
use std::ffi::{c_int, c_void};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

/// A statement is large once it holds more than its page cache and a sorter take.
const LARGE_BYTES: usize = 8 << 20;
/// What SQLite and the C library add to each allocation, in bytes.
const OVERHEAD_BYTES: usize = 20;
/// Allocations between two checks for an interrupt. Short statements finish before the first.
const INTERRUPT_INTERVAL: usize = 256;
/// How long an allocation waits for room. Shorter than the usual `timeout` of a request.
const MAX_WAIT: Duration = Duration::from_secs(15);
/// How long it waits while it blocks the database's other writers.
const MAX_WRITER_WAIT: Duration = Duration::from_secs(2);
/// How long a large statement waits for its turn although there is room. It then takes turns no more.
const TURN_TIMEOUT: Duration = Duration::from_secs(5);
/// Bounds of the delay between the attempts of an allocation that waits.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(1);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(50);

/// SQLite's own allocator.
static SYSTEM_ALLOCATOR: OnceLock<Allocator> = OnceLock::new();
/// The number of large statements that aren't waiting for memory.
static RUNNING: Mutex<usize> = Mutex::new(0);

/// Functions with the contracts of `sqlite3_mem_methods`.
struct Allocator {
    malloc: unsafe extern "C" fn(c_int) -> *mut c_void,
    free: unsafe extern "C" fn(*mut c_void),
    realloc: unsafe extern "C" fn(*mut c_void, c_int) -> *mut c_void,
    size: unsafe extern "C" fn(*mut c_void) -> c_int,
}

type IsInterrupted = Box<dyn Fn() -> bool>;

thread_local! {
    /// The bytes that the client's statement on this thread holds; `None` for the node's own SQL.
    static HELD: Cell<Option<usize>> = const { Cell::new(None) };
    static IS_INTERRUPTED: RefCell<Option<IsInterrupted>> = const { RefCell::new(None) };
    /// The number of the statement's allocations, as long as an interrupt makes them fail.
    static ALLOCATIONS: Cell<Option<usize>> = const { Cell::new(None) };
    /// Whether the statement counts in `RUNNING`.
    static IS_LARGE: Cell<bool> = const { Cell::new(false) };
    static TAKES_TURNS: Cell<bool> = const { Cell::new(true) };
    static WAIT_LIMIT: Cell<Duration> = const { Cell::new(MAX_WAIT) };
    static IS_REFUSED: Cell<bool> = const { Cell::new(false) };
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

/// While it exists, SQLite works for a client on this thread. Scopes don't nest.
#[derive(Debug)]
pub struct StatementScope(());

impl StatementScope {
    /// Makes SQLite's allocations on this thread fail if the budget has no room, or once `is_interrupted` holds.
    pub fn enter(is_interrupted: impl Fn() -> bool + 'static) -> StatementScope {
        IS_INTERRUPTED.set(Some(Box::new(is_interrupted)));
        HELD.set(Some(0));
        ALLOCATIONS.set(Some(0));
        TAKES_TURNS.set(true);
        IS_REFUSED.set(false);
        StatementScope(()).holding_write_lock(false)
    }

    /// Sets whether other writers wait for this statement, which then waits less for memory.
    #[must_use]
    pub fn holding_write_lock(self, is_holding: bool) -> StatementScope {
        WAIT_LIMIT.set(if is_holding { MAX_WRITER_WAIT } else { MAX_WAIT });
        self
    }
}

impl Drop for StatementScope {
    fn drop(&mut self) {
        exempt();
        IS_INTERRUPTED.set(None);
        if IS_LARGE.replace(false) {
            *lock(&RUNNING) -= 1;
        }
    }
}

/// Refuses nothing for the rest of the statement.
pub(super) fn exempt() {
    HELD.set(None);
}

/// Leaves interrupts to the progress handler for the rest of the statement, which has been parsed.
pub fn end_parsing() {
    ALLOCATIONS.set(None);
}

/// Whether the statement on this thread is one that others wait for when memory is short.
pub fn is_large() -> bool {
    IS_LARGE.get()
}

/// Fails if an allocation of this thread's last statement found no room.
pub fn check_refused() -> Result<(), Exhausted> {
    if IS_REFUSED.get() { Err(Exhausted) } else { Ok(()) }
}

/// Whether the statement has timed out or is cancelled. Checks only now and then, so that hot paths can call it.
pub fn poll_interrupt() -> bool {
    let count = ALLOCATIONS.get().map(|count| count + 1);
    ALLOCATIONS.set(count);
    count.is_some_and(|count| count.is_multiple_of(INTERRUPT_INTERVAL)) && is_interrupted()
}

fn is_interrupted() -> bool {
    IS_INTERRUPTED.with_borrow(|is_interrupted| is_interrupted.as_ref().is_some_and(|check| check()))
}

/// Takes `bytes` from the budget for a statement that has `held`. May wait.
fn admit(bytes: usize, held: usize) -> bool {
    let size = held + bytes;
    if poll_interrupt() {
        return false;
    }
    let needs_turn = || size > LARGE_BYTES && TAKES_TURNS.get() && budget::is_crowded(bytes);
    if (size <= LARGE_BYTES || IS_LARGE.get()) && !needs_turn() && budget::try_take(bytes, held) {
        return true;
    }
    let may_wait = size > budget::SMALL_BYTES && !budget::never_fits(size) && !IS_REFUSED.get();
    let began = Instant::now();
    loop {
        let mut running = lock(&RUNNING);
        *running -= usize::from(IS_LARGE.replace(false));
        let has_waited = |time| began.elapsed() >= time && !fault::disables_client_timeouts();
        let is_last_try = !may_wait || *running == 0 || has_waited(WAIT_LIMIT.get()) || is_interrupted();
        TAKES_TURNS.set(TAKES_TURNS.get() && !has_waited(TURN_TIMEOUT));
        let is_granted = (is_last_try || !needs_turn()) && budget::try_take(bytes, held);
        if is_granted || is_last_try {
            // A statement that fails counts as running until it has freed its memory.
            IS_LARGE.set((if is_granted { size } else { held }) > LARGE_BYTES);
            *running += usize::from(IS_LARGE.get());
            if !is_granted {
                IS_REFUSED.set(true);
                budget::record_refusal(size, held);
            }
            return is_granted;
        }
        drop(running);
        std::thread::sleep(began.elapsed().clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY));
    }
}

/// The bytes that an allocation counts for; 0 for null.
///
/// # Safety
/// `memory` is null or comes from SQLite's allocator.
unsafe fn cost(system: &Allocator, memory: *mut c_void) -> usize {
    // SAFETY: the caller guarantees that `memory` comes from SQLite's allocator.
    if memory.is_null() { 0 } else { OVERHEAD_BYTES + unsafe { (system.size)(memory) } as usize }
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
    // SAFETY: SQLite passes what its allocator returned.
    let before = unsafe { cost(system, memory) };
    let (held, growth) = (HELD.get(), (OVERHEAD_BYTES + bytes as usize).saturating_sub(before));
    let taken = match held.filter(|_| growth > 0) {
        Some(held) if !admit(growth, held) => return std::ptr::null_mut(),
        Some(_) => growth,
        None => 0,
    };
    // SAFETY: as above, and SQLite requests at least one byte.
    let (new, after) = unsafe {
        let new = if memory.is_null() { (system.malloc)(bytes) } else { (system.realloc)(memory, bytes) };
        (new, if new.is_null() { before } else { cost(system, new) })
    };
    budget::record(before + taken, after);
    HELD.set(held.map(|held| (held + after).saturating_sub(before)));
    new
}

/// SQLite's `xFree`.
unsafe extern "C" fn release(memory: *mut c_void) {
    let Some(system) = SYSTEM_ALLOCATOR.get() else { return };
    // SAFETY: SQLite passes what its allocator returned.
    let before = unsafe { cost(system, memory) };
    // SAFETY: as above.
    unsafe { (system.free)(memory) };
    budget::record(before, 0);
    // Saturate, as a statement may free what an earlier one allocated.
    HELD.set(HELD.get().map(|held| held.saturating_sub(before)));
}
