//! Protects processes that map a wal-index whose file is truncated.
//!
//! If a program empties `NAME.db-shm`, other processes lose pages that they have mapped, and their next
//! access raises SIGBUS, which ends them. With this handler, the access finds zeros instead, and the mapping
//! counts as *lost*: no transaction begins on it any more, and reads in a running one return an error.
//!
//! The handler is installed with the first mapping. It knows the regions of open wal-indexes from a table and ignores
//! all other addresses: for those it calls the handler that was there before with the same arguments, as the runtimes
//! of Go and Java require, or takes the default action. It runs on the alternative stack if the thread has one.
//!
//! The handler uses nothing but atomics and system calls. Blocks of the table are never freed, as it may be reading
//! them.

use crate::format::wal_index::{REGION_SIZE, Region};
use nix::libc;
use std::ffi::{c_int, c_void};
use std::mem::MaybeUninit;
use std::ptr::{NonNull, null_mut};
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

/// Regions in one block of the table.
const IN_BLOCK: usize = 64;

/// A region that is mapped. Connections of one process share their mappings.
struct Slot {
    /// 0: free.
    address: AtomicUsize,
    /// Changed under [`CHANGES`].
    users: AtomicUsize,
    is_lost: AtomicBool,
}

impl Slot {
    const fn free() -> Slot {
        Slot { address: AtomicUsize::new(0), users: AtomicUsize::new(0), is_lost: AtomicBool::new(false) }
    }

    /// How far its region begins after an address, or the other way round; `None` if it is free.
    fn distance(&self, from: usize) -> Option<isize> {
        let start = self.address.load(Ordering::Acquire);
        (start != 0).then(|| start.wrapping_sub(from).cast_signed())
    }
}

struct Block {
    slots: [Slot; IN_BLOCK],
    next: AtomicPtr<Block>,
}

impl Block {
    const fn new() -> Block {
        Block { slots: [const { Slot::free() }; IN_BLOCK], next: AtomicPtr::new(null_mut()) }
    }
}

static FIRST: Block = Block::new();
static CHANGES: Mutex<()> = Mutex::new(());
/// Some region was lost at some time.
static ANY_LOST: AtomicBool = AtomicBool::new(false);
/// The previous action for SIGBUS.
static BEFORE: OnceLock<libc::sigaction> = OnceLock::new();
/// Size of the system's pages, in bytes.
static PAGE: AtomicUsize = AtomicUsize::new(4096);

fn slots() -> impl Iterator<Item = &'static Slot> {
    let mut block = Some(&FIRST);
    std::iter::from_fn(move || {
        let this = block?;
        // SAFETY: blocks are leaked boxes, published when they were complete.
        block = unsafe { this.next.load(Ordering::Acquire).as_ref() };
        Some(this.slots.iter())
    })
    .flatten()
}

fn changes() -> MutexGuard<'static, ()> {
    CHANGES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A region that is guarded until this is dropped, which must be before it is unmapped.
#[derive(Debug)]
pub struct Guarded(&'static Slot);

impl std::fmt::Debug for Slot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:#x}", self.address.load(Ordering::Relaxed))
    }
}

impl Guarded {
    /// Guards a region of a wal-index, which is mapped now.
    pub fn new(region: NonNull<Region>) -> Guarded {
        install();
        let _turn = changes();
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

    /// Whether the file was cut short under it.
    pub fn is_lost(&self) -> bool {
        self.0.is_lost.load(Ordering::Acquire)
    }
}

impl Drop for Guarded {
    fn drop(&mut self) {
        let _turn = changes();
        if self.0.users.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.0.address.store(0, Ordering::Release);
        }
    }
}

/// Whether any region was ever lost in this process: cheap to ask before each read.
pub fn any_lost() -> bool {
    ANY_LOST.load(Ordering::Acquire)
}

/// A free slot in a new block at the end of the table. The caller has the turn.
fn add_block() -> &'static Slot {
    let new: &'static Block = Box::leak(Box::new(Block::new()));
    let mut last = &FIRST;
    // SAFETY: as in `slots`.
    while let Some(next) = unsafe { last.next.load(Ordering::Acquire).as_ref() } {
        last = next;
    }
    last.next.store(std::ptr::from_ref(new).cast_mut(), Ordering::Release);
    &new.slots[0]
}

/// Puts the handler in front of the one that is there.
fn install() {
    if BEFORE.get().is_some() {
        return;
    }
    let _turn = changes();
    if BEFORE.get().is_some() {
        return;
    }
    // SAFETY: asks for a number.
    let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    PAGE.store(usize::try_from(page).unwrap_or(4096), Ordering::Relaxed);
    let mut before = MaybeUninit::<libc::sigaction>::uninit();
    // SAFETY: there is room for what it writes, which it has done if it succeeds.
    let before = unsafe {
        if libc::sigaction(libc::SIGBUS, std::ptr::null(), before.as_mut_ptr()) != 0 {
            return;
        }
        before.assume_init()
    };
    let handler: extern "C" fn(c_int, *mut libc::siginfo_t, *mut c_void) = on_bus_error;
    // Keeps the flags and the mask that the other handler relies on.
    let kept = before.sa_flags & (libc::SA_NODEFER | libc::SA_RESTART);
    let ours = libc::sigaction {
        sa_sigaction: handler as libc::sighandler_t,
        sa_flags: libc::SA_SIGINFO | libc::SA_ONSTACK | kept,
        ..before
    };
    // Stored before the handler can run.
    let _ = BEFORE.set(before);
    // SAFETY: the handler stays loaded: the extension is never unloaded (`shim::extension`).
    unsafe { libc::sigaction(libc::SIGBUS, &ours, null_mut()) };
}

extern "C" fn on_bus_error(signal: c_int, info: *mut libc::siginfo_t, context: *mut c_void) {
    // SAFETY: the kernel passes valid information; `errno` belongs to this thread, which must not notice anything.
    unsafe {
        let errno = *libc::__errno_location();
        // Beyond the end of a file; a signal that was sent has no address.
        let is_cut = (*info).si_code == libc::BUS_ADRERR;
        if !is_cut || !put_zeros((*info).si_addr() as usize) {
            pass_on(signal, info, context);
        }
        *libc::__errno_location() = errno;
    }
}

/// Puts zeros under an address of ours, and marks its region as lost. False: it isn't ours.
fn put_zeros(address: usize) -> bool {
    const REGION: isize = REGION_SIZE.cast_signed();
    let page = PAGE.load(Ordering::Relaxed);
    let start = address & !(page - 1);
    if !slots().any(|slot| slot.distance(address).is_some_and(|at| at <= 0 && at > -REGION)) {
        return false;
    }
    // Marked first, so that another thread that reads the zeros sees the mark, too. A page may be larger than
    // a region.
    for slot in slots() {
        if slot.distance(start).is_some_and(|at| at < page.cast_signed() && at > -REGION) {
            slot.is_lost.store(true, Ordering::Release);
        }
    }
    ANY_LOST.store(true, Ordering::Release);
    let (rights, flags) =
        (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED);
    // SAFETY: the page lies in a region that is mapped and in use, and nothing but zeros can be had of it any more; who
    // unmaps the region unmaps this, too.
    let mapped = unsafe { libc::mmap(start as *mut c_void, page, rights, flags, -1, 0) };
    mapped != libc::MAP_FAILED
}

/// Does what would have happened without this handler.
///
/// # Safety
/// The arguments must be those of the signal that is being handled.
unsafe fn pass_on(signal: c_int, info: *mut libc::siginfo_t, context: *mut c_void) {
    let Some(before) = BEFORE.get() else { return };
    // SAFETY: `before` is what `sigaction` returned, so a handler in it has the form that its flags say; the arguments are
    // the kernel's.
    unsafe {
        let was_sent = (*info).si_code <= 0;
        match before.sa_sigaction {
            libc::SIG_IGN if was_sent => {}
            libc::SIG_DFL | libc::SIG_IGN => {
                // The access that failed is made again, and ends the process; a signal that was sent is sent again.
                let mut default = *before;
                default.sa_sigaction = libc::SIG_DFL;
                libc::sigaction(signal, &default, null_mut());
                if was_sent {
                    libc::raise(signal);
                }
            }
            handler if before.sa_flags & libc::SA_SIGINFO != 0 => {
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

    /// Maps a new file of one region, and cuts it short.
    fn cut() -> NonNull<Region> {
        let file: File = tempfile::tempfile().unwrap();
        file.set_len(REGION_SIZE as u64).unwrap();
        let (rights, flags) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_SHARED);
        // SAFETY: a new mapping, which stays.
        let mapped = unsafe { libc::mmap(null_mut(), REGION_SIZE, rights, flags, file.as_raw_fd(), 0) };
        assert_ne!(mapped, libc::MAP_FAILED);
        let region = NonNull::new(mapped.cast::<Region>()).unwrap();
        // SAFETY: as above.
        let words = unsafe { region.as_ref() };
        words[9].store(7, Ordering::Relaxed);
        file.set_len(0).unwrap();
        region
    }

    /// How a child ends that reads from the region.
    fn reads(region: NonNull<Region>) -> WaitStatus {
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
    fn a_region_that_is_cut_short_is_lost_and_nothing_else_is_touched() {
        let (ours, other) = (cut(), cut());
        let guarded = Guarded::new(ours);
        let again = Guarded::new(ours);
        assert!(!guarded.is_lost());
        assert!(matches!(reads(ours), WaitStatus::Exited(_, 0)));
        assert!(matches!(reads(other), WaitStatus::Signaled(_, Signal::SIGBUS, _)), "the default action");
        // SAFETY: mapped above.
        assert_eq!(unsafe { ours.as_ref() }[9].load(Ordering::Relaxed), 0);
        assert!(guarded.is_lost() && again.is_lost() && any_lost());
        // Another user of the mapping still exists.
        drop(guarded);
        assert!(matches!(reads(ours), WaitStatus::Exited(_, 0)));
    }

    #[test]
    fn the_table_grows_and_its_places_are_used_again() {
        let regions: Vec<_> = (0..3 * IN_BLOCK).map(|_| cut()).collect();
        for _ in 0..3 {
            let guarded: Vec<_> = regions.iter().map(|region| Guarded::new(*region)).collect();
            for region in &regions {
                // SAFETY: mapped above.
                assert_eq!(unsafe { region.as_ref() }[0].load(Ordering::Relaxed), 0);
            }
            drop(guarded);
        }
        assert!(slots().count() <= 5 * IN_BLOCK);
    }
}
