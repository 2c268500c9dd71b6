//! Keeps forked children from inheriting certain descriptors.
//!
//! The node and the kernel consider a process gone when the last copy of its connection and its gate file is closed. A
//! child created by `fork(2)` has copies of both. If the child outlived a parent that was killed within a transaction,
//! the parent would seem alive, and no app could write.
//!
//! So these descriptors are registered in a table. Before `fork` returns in the child, a fork handler redirects each of
//! them to `/dev/null`. The objects that the child inherits therefore can't close an unrelated file, and they reconnect
//! on first use (`SocketGate::ensure_connected`). The parent's connections are untouched.
//!
//! A program may close descriptors that it didn't open, as daemons do at their start, and then open its own under the
//! same numbers. So the table also records each file's device and inode, and a descriptor number that now refers to
//! another file is left alone.
//!
//! A lock keeps threads from opening or closing such a descriptor while another thread forks. Programs that call
//! `clone(2)` directly bypass the handlers. `execve(2)` needs no handling, as these descriptors are close-on-exec.

use nix::libc;
use std::fs::File;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, IntoRawFd, OwnedFd};
use std::sync::Once;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicPtr, AtomicU64, Ordering};

/// Marks a free slot.
const FREE: i32 = -1;
/// Marks a slot whose owner still exists, but whose descriptor was closed by other code.
const LOST: i32 = -2;

/// The device and inode numbers of an open file or socket.
type Identity = (u64, u64);

/// The identity of the file that `fd` refers to. Async-signal-safe.
fn identity(fd: i32) -> Option<Identity> {
    let mut stat = MaybeUninit::<libc::stat>::uninit();
    // SAFETY: `stat` is large enough for the result, and `fstat` accepts any descriptor number.
    let done = unsafe { libc::fstat(fd, stat.as_mut_ptr()) } == 0;
    // SAFETY: `fstat` succeeded, so it initialized `stat`.
    done.then(|| unsafe { stat.assume_init() }).map(|stat| (stat.st_dev, stat.st_ino))
}

/// A descriptor and the identity of its file. Accessed only under the [`TableLock`].
struct TrackedFd {
    fd: AtomicI32,
    device: AtomicU64,
    inode: AtomicU64,
}

impl TrackedFd {
    const fn new() -> TrackedFd {
        TrackedFd { fd: AtomicI32::new(FREE), device: AtomicU64::new(0), inode: AtomicU64::new(0) }
    }

    fn set(&self, fd: i32, (device, inode): Identity) {
        self.device.store(device, Ordering::Relaxed);
        self.inode.store(inode, Ordering::Relaxed);
        self.fd.store(fd, Ordering::Release);
    }

    fn identity(&self) -> Identity {
        (self.device.load(Ordering::Relaxed), self.inode.load(Ordering::Relaxed))
    }

    /// The descriptor, if it still refers to the same file.
    fn owned_fd(&self) -> Option<i32> {
        let fd = self.fd.load(Ordering::Relaxed);
        (fd >= 0 && identity(fd) == Some(self.identity())).then_some(fd)
    }
}

/// A table entry for one descriptor. Never freed: a fork handler may be reading it.
struct Slot {
    tracked: TrackedFd,
    next: *const Slot,
}

static SLOTS: AtomicPtr<Slot> = AtomicPtr::new(std::ptr::null_mut());
/// Held while a descriptor is opened or closed, and while a process forks.
static TABLE_LOCKED: AtomicBool = AtomicBool::new(false);
/// The file that replaces descriptors in a child.
static DEV_NULL: TrackedFd = TrackedFd::new();

struct TableLock;

impl TableLock {
    fn acquire() -> TableLock {
        while TABLE_LOCKED.compare_exchange_weak(false, true, Ordering::Acquire, Ordering::Relaxed).is_err() {
            std::thread::yield_now();
        }
        TableLock
    }
}

impl Drop for TableLock {
    fn drop(&mut self) {
        TABLE_LOCKED.store(false, Ordering::Release);
    }
}

fn slots() -> impl Iterator<Item = &'static Slot> {
    let mut next = SLOTS.load(Ordering::Acquire).cast_const();
    std::iter::from_fn(move || {
        // SAFETY: slots are leaked boxes, linked before they were published and not changed since.
        let slot = unsafe { next.as_ref() }?;
        next = slot.next;
        Some(slot)
    })
}

/// Marks entries for `fd` as lost: the kernel has just reused the number, so their file was closed.
fn invalidate(fd: i32) {
    for slot in slots() {
        let _ = slot.tracked.fd.compare_exchange(fd, LOST, Ordering::Relaxed, Ordering::Relaxed);
    }
}

fn register(fd: i32, identity: Identity) -> &'static Slot {
    invalidate(fd);
    let free = slots().find(|slot| slot.tracked.fd.load(Ordering::Relaxed) == FREE);
    let slot = free.unwrap_or_else(|| {
        let next = SLOTS.load(Ordering::Relaxed).cast_const();
        let slot = Box::leak(Box::new(Slot { tracked: TrackedFd::new(), next }));
        SLOTS.store(slot, Ordering::Release);
        slot
    });
    slot.tracked.set(fd, identity);
    slot
}

/// A descriptor that forked children don't inherit.
pub struct PrivateFd {
    fd: Option<OwnedFd>,
    slot: &'static Slot,
}

// SAFETY: `slot` points to a leaked allocation that holds only atomics and a pointer that never changes.
unsafe impl Send for PrivateFd {}
// SAFETY: as above.
unsafe impl Sync for PrivateFd {}

impl std::fmt::Debug for PrivateFd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("PrivateFd").field(&self.fd).finish()
    }
}

impl PrivateFd {
    /// Opens a descriptor with `make`, and registers it.
    pub fn new(make: impl FnOnce() -> io::Result<OwnedFd>) -> io::Result<PrivateFd> {
        register_fork_handlers(); // Before locking, or a concurrent fork could leave the child's lock held.
        let _lock = TableLock::acquire();
        ensure_dev_null()?;
        let fd = make()?;
        let identity = identity(fd.as_raw_fd()).ok_or_else(io::Error::last_os_error)?;
        let slot = register(fd.as_raw_fd(), identity);
        Ok(PrivateFd { fd: Some(fd), slot })
    }
}

impl AsFd for PrivateFd {
    #[allow(clippy::expect_used, reason = "taken by `drop` alone")]
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_ref().expect("it is open").as_fd()
    }
}

impl Drop for PrivateFd {
    fn drop(&mut self) {
        let _lock = TableLock::acquire();
        let is_owned = self.slot.tracked.owned_fd().is_some();
        self.slot.tracked.fd.store(FREE, Ordering::Release);
        match self.fd.take() {
            Some(fd) if !is_owned => drop(fd.into_raw_fd()), // Closed or reused by other code.
            fd => drop(fd),
        }
    }
}

/// Registers the fork handlers, once.
fn register_fork_handlers() {
    static REGISTERED: Once = Once::new();
    REGISTERED.call_once(|| {
        // SAFETY: the handlers take no arguments and never unwind; glibc unregisters them when this library is
        // unloaded. The call fails only if memory is exhausted, and children then keep their copies.
        unsafe { libc::pthread_atfork(Some(before_fork), Some(after_in_parent), Some(after_in_child)) };
    });
}

/// Opens `/dev/null`, or reopens it if the program has closed it.
fn ensure_dev_null() -> io::Result<()> {
    if DEV_NULL.owned_fd().is_none() {
        let null = File::options().read(true).write(true).open("/dev/null")?;
        let identity = identity(null.as_raw_fd()).ok_or_else(io::Error::last_os_error)?;
        invalidate(null.as_raw_fd());
        DEV_NULL.set(null.into_raw_fd(), identity);
    }
    Ok(())
}

extern "C" fn before_fork() {
    std::mem::forget(TableLock::acquire());
}

extern "C" fn after_in_parent() {
    drop(TableLock);
}

/// Uses only async-signal-safe calls: other threads of the parent may have held any lock.
extern "C" fn after_in_child() {
    let null = DEV_NULL.owned_fd();
    for Slot { tracked, .. } in slots() {
        if tracked.fd.load(Ordering::Relaxed) == FREE {
            continue;
        }
        match (tracked.owned_fd(), null) {
            // An ancestor's fork handler has already replaced the descriptor.
            (Some(_), Some(_)) if tracked.identity() == DEV_NULL.identity() => {}
            (Some(fd), Some(null)) => {
                // SAFETY: both descriptors are open and ours, so `dup3` closes no file of other code.
                if unsafe { libc::dup3(null, fd, libc::O_CLOEXEC) } == fd {
                    tracked.set(fd, DEV_NULL.identity());
                }
            }
            (Some(fd), None) => {
                // SAFETY: the descriptor is open and ours. It is marked as lost below, so its owner won't close it
                // again.
                unsafe { libc::close(fd) };
                tracked.fd.store(LOST, Ordering::Relaxed);
            }
            (None, _) => tracked.fd.store(LOST, Ordering::Relaxed),
        }
    }
    drop(TableLock);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_reused() {
        let open = || PrivateFd::new(|| Ok(File::open("/dev/null")?.into()));
        let numbers = |all: &[PrivateFd]| all.iter().map(|it| it.as_fd().as_raw_fd()).collect::<Vec<_>>();
        let three = [open().unwrap(), open().unwrap(), open().unwrap()];
        let is_registered = |fd: &i32| slots().any(|slot| slot.tracked.fd.load(Ordering::Relaxed) == *fd);
        assert!(numbers(&three).iter().all(is_registered));
        let slots = three.each_ref().map(|it| std::ptr::from_ref(it.slot));
        drop(three);
        let again = open().unwrap();
        assert!(slots.contains(&std::ptr::from_ref(again.slot)));
    }

    /// Runs `check` in a forked child, which has no other threads, and returns its result.
    #[track_caller]
    fn in_child(check: impl FnOnce() -> bool) -> bool {
        // SAFETY: glibc's allocator works in the child, which exits without unwinding or running the harness's
        // teardown.
        match unsafe { libc::fork() } {
            -1 => panic!("fork: {}", io::Error::last_os_error()),
            0 => {
                let passed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(check)).unwrap_or(false);
                // SAFETY: as above.
                unsafe { libc::_exit(if passed { 7 } else { 8 }) }
            }
            child => {
                let mut status = 0;
                // SAFETY: `child` is this process's child, and `status` is writable.
                let waited = unsafe { libc::waitpid(child, &raw mut status, 0) };
                waited == child && libc::WIFEXITED(status) && libc::WEXITSTATUS(status) == 7
            }
        }
    }

    fn open(path: &str) -> File {
        File::options().read(true).write(true).open(path).unwrap()
    }

    fn socket() -> PrivateFd {
        PrivateFd::new(|| Ok(std::os::unix::net::UnixDatagram::unbound()?.into())).unwrap()
    }

    /// Simulates a program that closes all descriptors and then reuses a number for its own file.
    fn take_over(fd: i32, file: &File) {
        // SAFETY: the descriptor is open, and `PrivateFd` and the handler are designed to tolerate this.
        assert_eq!(unsafe { libc::dup2(file.as_raw_fd(), fd) }, fd);
    }

    fn is(fd: i32, file: &File) -> bool {
        identity(fd).is_some() && identity(fd) == identity(file.as_raw_fd())
    }

    #[test]
    fn children_get_nothing_but_dev_null() {
        assert!(in_child(|| {
            let private = socket();
            let fd = private.as_fd().as_raw_fd();
            let null = open("/dev/null");
            let in_children = in_child(|| is(fd, &null) && in_child(|| is(fd, &null)));
            let closed = in_child(|| {
                drop(private);
                identity(fd).is_none()
            });
            in_children && closed
        }));
    }

    #[test]
    fn a_number_that_a_program_took_over_is_left_alone() {
        let zero = open("/dev/zero");
        // Once in the process itself, and once in a child, where the number refers to /dev/null.
        for by_child in [false, true] {
            assert!(in_child(|| {
                let private = socket();
                let fd = private.as_fd().as_raw_fd();
                let taken = || {
                    take_over(fd, &zero);
                    let kept = in_child(|| is(fd, &zero) && in_child(|| is(fd, &zero)));
                    drop(private);
                    kept && is(fd, &zero)
                };
                if by_child { in_child(taken) } else { taken() }
            }));
        }
    }

    #[test]
    fn only_dev_null_replaces_a_descriptor() {
        let zero = open("/dev/zero");
        assert!(in_child(|| {
            let private = socket();
            let fd = private.as_fd().as_raw_fd();
            let null = DEV_NULL.owned_fd().unwrap();
            take_over(null, &zero);
            let closed = in_child(|| identity(fd).is_none() && is(null, &zero));
            let another = socket();
            let replaced =
                in_child(|| is(another.as_fd().as_raw_fd(), &open("/dev/null")) && is(null, &zero));
            // The stale object must not close the new file that has reused its number.
            let kept = in_child(|| {
                take_over(DEV_NULL.owned_fd().unwrap(), &zero);
                let fd = another.as_fd().as_raw_fd();
                // SAFETY: as in `take_over`.
                unsafe { libc::close(fd) };
                let _next = socket();
                assert_eq!(DEV_NULL.owned_fd(), Some(fd), "the lowest number that is free");
                drop(another);
                DEV_NULL.owned_fd().is_some()
            });
            closed && replaced && kept
        }));
    }

    #[test]
    fn dropping_a_lost_descriptor_does_not_close_its_successor() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("gate");
        File::create(&path).unwrap();
        assert!(in_child(|| {
            let gate = || PrivateFd::new(|| Ok(File::open(&path)?.into())).unwrap();
            let old = gate();
            let fd = old.as_fd().as_raw_fd();
            // SAFETY: as in `take_over`.
            unsafe { libc::close(fd) };
            let new = gate();
            assert_eq!(new.as_fd().as_raw_fd(), fd, "the lowest number that is free");
            drop(old);
            identity(fd).is_some() && in_child(|| is(fd, &open("/dev/null")))
        }));
    }
}
