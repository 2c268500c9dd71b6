//! Protects processes that map a wal-index whose file is truncated.
//!
//! If a program truncates `NAME.db-shm`, other processes lose pages that they have mapped, and their next access raises
//! SIGBUS, which kills them. With this module's SIGBUS handler, the access reads zeros instead, and the mapping is
//! marked as *lost*: new transactions fail, and so do reads in running transactions.
//!
//! The handler is installed with the first mapping. It looks the address up in a table of mapped wal-index regions. For
//! any other address it chains to the previous handler, as the Go and Java runtimes require, or takes the default
//! action. It runs on the alternate signal stack if the thread has one.
//!
//! The handler uses nothing but atomics and system calls. Blocks of the table are never freed, as the handler may be
//! reading them.

use crate::format::wal_index::{REGION_SIZE, Region};
use nix::libc;
use std::ffi::{c_int, c_void};
use std::mem::MaybeUninit;
use std::ptr::{NonNull, null_mut};
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

/// Regions in one block of the table.
const SLOTS_PER_BLOCK: usize = 64;

/// A region that is mapped. Connections of one process share their mappings.
struct Slot {
    /// The region's start address; 0 if the slot is free.
    address: AtomicUsize,
    /// The number of [`Guarded`] values for the region. Changed only under [`TABLE_LOCK`].
    users: AtomicUsize,
    is_lost: AtomicBool,
}

impl Slot {
    const fn free() -> Slot {
        Slot { address: AtomicUsize::new(0), users: AtomicUsize::new(0), is_lost: AtomicBool::new(false) }
    }

    /// The signed offset of the region's start from `from`; `None` if the slot is free.
    fn offset_from(&self, from: usize) -> Option<isize> {
        let start = self.address.load(Ordering::Acquire);
        (start != 0).then(|| start.wrapping_sub(from).cast_signed())
    }
}

struct Block {
    slots: [Slot; SLOTS_PER_BLOCK],
    next: AtomicPtr<Block>,
}

impl Block {
    const fn new() -> Block {
        Block { slots: [const { Slot::free() }; SLOTS_PER_BLOCK], next: AtomicPtr::new(null_mut()) }
    }
}

static FIRST_BLOCK: Block = Block::new();
static TABLE_LOCK: Mutex<()> = Mutex::new(());
/// Set once any region has been lost.
static ANY_LOST: AtomicBool = AtomicBool::new(false);
/// The previous action for SIGBUS.
static PREVIOUS_ACTION: OnceLock<libc::sigaction> = OnceLock::new();
/// Size of the system's pages, in bytes.
static PAGE_SIZE: AtomicUsize = AtomicUsize::new(4096);

fn slots() -> impl Iterator<Item = &'static Slot> {
    let mut block = Some(&FIRST_BLOCK);
    std::iter::from_fn(move || {
        let this = block?;
        // SAFETY: blocks are leaked boxes, published when they were complete.
        block = unsafe { this.next.load(Ordering::Acquire).as_ref() };
        Some(this.slots.iter())
    })
    .flatten()
}

fn lock_table() -> MutexGuard<'static, ()> {
    TABLE_LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Guards a mapped region until it is dropped. Drop the guard before unmapping the region.
#[derive(Debug)]
pub struct Guarded(&'static Slot);

impl std::fmt::Debug for Slot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:#x}", self.address.load(Ordering::Relaxed))
    }
}

impl Guarded {
    /// Guards a mapped region of a wal-index.
    pub fn new(region: NonNull<Region>) -> Guarded {
        install();
        let _lock = lock_table();
        let address = region.as_ptr() as usize;
        if let Some(slot) = slots().find(|slot| slot.address.load(Ordering::Relaxed) == address) {
            slot.users.fetch_add(1, Ordering::Relaxed);
            return Guarded(slot);
        }
        let free = slots().find(|slot| slot.address.load(Ordering::Relaxed) == 0);
        let slot = free.unwrap_or_else(add_block);
        slot.is_lost.store(false, Ordering::Relaxed);
        slot.users.store(1, Ordering::Relaxed);
        slot.address.store(address, Ordering::Release);
        Guarded(slot)
    }

    /// Whether the mapped file was truncated.
    pub fn is_lost(&self) -> bool {
        self.0.is_lost.load(Ordering::Acquire)
    }
}

impl Drop for Guarded {
    fn drop(&mut self) {
        let _lock = lock_table();
        if self.0.users.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.0.address.store(0, Ordering::Release);
        }
    }
}

/// Whether any region was ever lost in this process. Cheap enough to check before each read.
pub fn any_lost() -> bool {
    ANY_LOST.load(Ordering::Acquire)
}

/// Appends a block to the table, and returns its first slot. The caller holds the table lock.
fn add_block() -> &'static Slot {
    let new: &'static Block = Box::leak(Box::new(Block::new()));
    let mut last = &FIRST_BLOCK;
    // SAFETY: as in `slots`.
    while let Some(next) = unsafe { last.next.load(Ordering::Acquire).as_ref() } {
        last = next;
    }
    last.next.store(std::ptr::from_ref(new).cast_mut(), Ordering::Release);
    &new.slots[0]
}

/// Installs the handler, and saves the previous one for chaining.
fn install() {
    if PREVIOUS_ACTION.get().is_some() {
        return;
    }
    let _lock = lock_table();
    if PREVIOUS_ACTION.get().is_some() {
        return;
    }
    // SAFETY: `sysconf` has no preconditions.
    let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    PAGE_SIZE.store(usize::try_from(page).unwrap_or(4096), Ordering::Relaxed);
    let mut previous = MaybeUninit::<libc::sigaction>::uninit();
    // SAFETY: the buffer is large enough for the result, and is initialized if the call succeeds.
    let previous = unsafe {
        if libc::sigaction(libc::SIGBUS, std::ptr::null(), previous.as_mut_ptr()) != 0 {
            return;
        }
        previous.assume_init()
    };
    let handler: extern "C" fn(c_int, *mut libc::siginfo_t, *mut c_void) = on_bus_error;
    // Keep the flags and the signal mask that the previous handler relies on.
    let inherited_flags = previous.sa_flags & (libc::SA_NODEFER | libc::SA_RESTART);
    let action = libc::sigaction {
        sa_sigaction: handler as libc::sighandler_t,
        sa_flags: libc::SA_SIGINFO | libc::SA_ONSTACK | inherited_flags,
        ..previous
    };
    // Store the previous action before the handler can run.
    let _ = PREVIOUS_ACTION.set(previous);
    // SAFETY: the handler stays loaded: the extension is never unloaded (`shim::extension`).
    unsafe { libc::sigaction(libc::SIGBUS, &action, null_mut()) };
}

extern "C" fn on_bus_error(signal: c_int, info: *mut libc::siginfo_t, context: *mut c_void) {
    // SAFETY: the kernel passes a valid `siginfo_t`. `errno` is thread-local, and is restored for the interrupted code.
    unsafe {
        let errno = *libc::__errno_location();
        // `BUS_ADRERR` means an access beyond the end of a file. A signal sent by `kill` has no address.
        let is_truncated = (*info).si_code == libc::BUS_ADRERR;
        if !is_truncated || !map_zero_page((*info).si_addr() as usize) {
            chain_handler(signal, info, context);
        }
        *libc::__errno_location() = errno;
    }
}

/// Maps a zero page at a guarded address, and marks its region as lost. Returns false if the address isn't guarded or
/// the mapping fails.
fn map_zero_page(address: usize) -> bool {
    const REGION: isize = REGION_SIZE.cast_signed();
    let page = PAGE_SIZE.load(Ordering::Relaxed);
    let start = address & !(page - 1);
    if !slots().any(|slot| slot.offset_from(address).is_some_and(|at| at <= 0 && at > -REGION)) {
        return false;
    }
    // Mark the regions as lost first, so that another thread that reads the zeros sees the mark, too. A page may be
    // larger than a region.
    for slot in slots() {
        if slot.offset_from(start).is_some_and(|at| at < page.cast_signed() && at > -REGION) {
            slot.is_lost.store(true, Ordering::Release);
        }
    }
    ANY_LOST.store(true, Ordering::Release);
    let (protection, flags) =
        (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED);
    // SAFETY: the page lies in a live mapping whose file no longer backs it. Unmapping the region also unmaps this
    // page.
    let mapped = unsafe { libc::mmap(start as *mut c_void, page, protection, flags, -1, 0) };
    mapped != libc::MAP_FAILED
}

/// Runs the previous handler, or the default action.
///
/// # Safety
/// The arguments must be those of the signal that is being handled.
unsafe fn chain_handler(signal: c_int, info: *mut libc::siginfo_t, context: *mut c_void) {
    let Some(previous) = PREVIOUS_ACTION.get() else { return };
    // SAFETY: `previous` is what `sigaction` returned, so its handler has the signature that its flags indicate; the
    // arguments are the kernel's.
    unsafe {
        let was_sent = (*info).si_code <= 0;
        match previous.sa_sigaction {
            libc::SIG_IGN if was_sent => {}
            libc::SIG_DFL | libc::SIG_IGN => {
                // A faulting access is re-executed and kills the process; a signal sent by `kill` is raised again.
                let mut default = *previous;
                default.sa_sigaction = libc::SIG_DFL;
                libc::sigaction(signal, &default, null_mut());
                if was_sent {
                    libc::raise(signal);
                }
            }
            handler if previous.sa_flags & libc::SA_SIGINFO != 0 => {
                let handler: extern "C" fn(c_int, *mut libc::siginfo_t, *mut c_void) =
                    std::mem::transmute(handler);
                handler(signal, info, context);
            }
            handler => {
                let handler: extern "C" fn(c_int) = std::mem::transmute(handler);
                handler(signal);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sys::signal::Signal;
    use nix::sys::wait::{WaitStatus, waitpid};
    use nix::unistd::{ForkResult, fork};
    use std::fs::File;
    use std::os::fd::AsRawFd;

    /// Maps a new file of one region, and truncates it.
    fn truncated_region() -> NonNull<Region> {
        let file: File = tempfile::tempfile().unwrap();
        file.set_len(REGION_SIZE as u64).unwrap();
        let (protection, flags) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_SHARED);
        // SAFETY: this creates a new mapping, which is never unmapped.
        let mapped = unsafe { libc::mmap(null_mut(), REGION_SIZE, protection, flags, file.as_raw_fd(), 0) };
        assert_ne!(mapped, libc::MAP_FAILED);
        let region = NonNull::new(mapped.cast::<Region>()).unwrap();
        // SAFETY: as above.
        let words = unsafe { region.as_ref() };
        words[9].store(7, Ordering::Relaxed);
        file.set_len(0).unwrap();
        region
    }

    /// Reads from the region in a child, and returns the child's exit status.
    fn read_in_child(region: NonNull<Region>) -> WaitStatus {
        // SAFETY: the child does nothing but read memory, and ends.
        match unsafe { fork() }.unwrap() {
            ForkResult::Child => unsafe {
                // SAFETY: mapped above.
                let found = region.as_ref()[9].load(Ordering::Relaxed);
                libc::_exit(if found == 0 { 0 } else { 1 })
            },
            ForkResult::Parent { child } => waitpid(child, None).unwrap(),
        }
    }

    #[test]
    fn only_guarded_regions_survive_truncation() {
        let (region, unguarded) = (truncated_region(), truncated_region());
        let guarded = Guarded::new(region);
        let again = Guarded::new(region);
        assert!(!guarded.is_lost());
        assert!(matches!(read_in_child(region), WaitStatus::Exited(_, 0)));
        assert!(
            matches!(read_in_child(unguarded), WaitStatus::Signaled(_, Signal::SIGBUS, _)),
            "the default action"
        );
        // SAFETY: mapped above.
        assert_eq!(unsafe { region.as_ref() }[9].load(Ordering::Relaxed), 0);
        assert!(guarded.is_lost() && again.is_lost() && any_lost());
        // Another user of the mapping still exists.
        drop(guarded);
        assert!(matches!(read_in_child(region), WaitStatus::Exited(_, 0)));
    }

    #[test]
    fn the_table_grows_and_reuses_slots() {
        let regions: Vec<_> = (0..3 * SLOTS_PER_BLOCK).map(|_| truncated_region()).collect();
        for _ in 0..3 {
            let guarded: Vec<_> = regions.iter().map(|region| Guarded::new(*region)).collect();
            for region in &regions {
                // SAFETY: mapped above.
                assert_eq!(unsafe { region.as_ref() }[0].load(Ordering::Relaxed), 0);
            }
            drop(guarded);
        }
        assert!(slots().count() <= 5 * SLOTS_PER_BLOCK);
    }
}
