//! Receives signals without losing one.
//!
//! Tokio installs its handler before it records the receiver, and drops a signal that arrives in between. Whoever stops a process
//! at that moment would wait forever. This handler needs no record: it sets the signal's flag, and wakes the receiver through a
//! socket that exists already. As in the kernel, a signal that is still pending absorbs its repetitions.

use nix::errno::Errno;
use nix::libc;
use nix::unistd::getppid;
use std::ffi::c_void;
use std::io;
use std::os::fd::IntoRawFd;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering::SeqCst};
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;

/// What the handler knows of each signal, by its number. Linux has at most 127.
static SLOTS: [Slot; 128] = [const { Slot::new() }; 128];

struct Slot {
    is_pending: AtomicBool,
    is_from_terminal: AtomicBool,
    /// Whether the signal has ever arrived by `sigqueue`, and in any other way.
    was_queued: AtomicBool,
    was_sent: AtomicBool,
    /// Whether it has ever come from a terminal, and from the [manager](super::stop).
    was_from_terminal: AtomicBool,
    was_from_manager: AtomicBool,
    /// The socket that wakes the signal's queue. It is never closed.
    waker: AtomicI32,
}

impl Slot {
    const fn new() -> Slot {
        Slot {
            is_pending: AtomicBool::new(false),
            is_from_terminal: AtomicBool::new(false),
            was_queued: AtomicBool::new(false),
            was_sent: AtomicBool::new(false),
            was_from_terminal: AtomicBool::new(false),
            was_from_manager: AtomicBool::new(false),
            waker: AtomicI32::new(-1),
        }
    }

    fn of(number: i32) -> Option<&'static Slot> {
        SLOTS.get(usize::try_from(number).ok()?)
    }
}

extern "C" fn handle(number: libc::c_int, info: *mut libc::siginfo_t, _context: *mut c_void) {
    let Some(slot) = Slot::of(number) else { return };
    // SAFETY: with `SA_SIGINFO`, the kernel passes a valid structure.
    let code = unsafe { (*info).si_code };
    slot.is_from_terminal.store(code == libc::SI_KERNEL, SeqCst);
    slot.was_from_terminal.fetch_or(code == libc::SI_KERNEL, SeqCst);
    if code == libc::SI_USER {
        // SAFETY: as above, and `kill` sets this field. It is 0 if the sender is outside this namespace.
        let sender = unsafe { (*info).si_pid() };
        slot.was_from_manager.fetch_or([0, 1, getppid().as_raw()].contains(&sender), SeqCst);
    }
    let has_arrived = if code == libc::SI_QUEUE { &slot.was_queued } else { &slot.was_sent };
    has_arrived.store(true, SeqCst);
    slot.is_pending.store(true, SeqCst);
    let errno = Errno::last_raw();
    // If the socket is full, the receiver wakes up anyway.
    let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // SAFETY: `send` is async-signal-safe, and reads one byte of a constant.
    unsafe { libc::send(slot.waker.load(SeqCst), b"!".as_ptr().cast(), 1, flags) };
    Errno::set_raw(errno);
}

/// Whether the last signal of this number came from a terminal, rather than from a process.
pub(crate) fn is_from_terminal(number: i32) -> bool {
    Slot::of(number).is_some_and(|slot| slot.is_from_terminal.load(SeqCst))
}

/// Whether a signal of this number has ever come from a terminal.
pub(super) fn was_from_terminal(number: i32) -> bool {
    Slot::of(number).is_some_and(|slot| slot.was_from_terminal.load(SeqCst))
}

/// Whether one has ever come from the [manager](super::stop).
pub(crate) fn was_from_manager(number: i32) -> bool {
    Slot::of(number).is_some_and(|slot| slot.was_from_manager.load(SeqCst))
}

/// Whether a signal of this number has ever arrived by `sigqueue`.
pub(super) fn was_queued(number: i32) -> bool {
    Slot::of(number).is_some_and(|slot| slot.was_queued.load(SeqCst))
}

/// Whether one has ever arrived in any other way.
pub(super) fn was_sent(number: i32) -> bool {
    Slot::of(number).is_some_and(|slot| slot.was_sent.load(SeqCst))
}

/// The signals that have arrived. A signal belongs to the queue that has caught it last.
#[derive(Debug)]
pub struct SignalQueue {
    caught: Vec<i32>,
    waker: i32,
    wakeups: UnixStream,
}

impl SignalQueue {
    /// Catches these signals, for the rest of the process's life. Needs a Tokio runtime.
    pub fn catch(numbers: impl IntoIterator<Item = i32>) -> io::Result<SignalQueue> {
        let (waker, wakeups) = UnixStream::pair()?;
        let mut queue = SignalQueue { caught: Vec::new(), waker: waker.into_std()?.into_raw_fd(), wakeups };
        numbers.into_iter().try_for_each(|number| queue.add(number))?;
        Ok(queue)
    }

    /// Catches one more signal.
    pub fn add(&mut self, number: i32) -> io::Result<()> {
        Slot::of(number).ok_or(Errno::EINVAL)?.waker.store(self.waker, SeqCst);
        // SAFETY: all zeros are a valid `sigaction` with an empty mask, and the handler is async-signal-safe.
        Errno::result(unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = handle as *const () as libc::sighandler_t;
            action.sa_flags = libc::SA_RESTART | libc::SA_SIGINFO;
            libc::sigaction(number, &raw const action, std::ptr::null_mut())
        })?;
        self.caught.push(number);
        Ok(())
    }

    /// Waits for the next signal, and returns its number. Cancel safe.
    pub async fn next(&mut self) -> i32 {
        loop {
            let take =
                |number: &&i32| Slot::of(**number).is_some_and(|slot| slot.is_pending.swap(false, SeqCst));
            if let Some(number) = self.caught.iter().find(take) {
                return *number;
            }
            // With the other end open, this fails only once the runtime shuts down.
            if !matches!(self.wakeups.read(&mut [0; 64]).await, Ok(1..)) {
                std::future::pending::<()>().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sys::signal::{Signal, raise};

    #[tokio::test]
    async fn a_flood_of_one_signal_hides_no_other() {
        let mut queue = SignalQueue::catch([libc::SIGUSR1, libc::SIGUSR2]).unwrap();
        (0..10_000).for_each(|_| raise(Signal::SIGUSR2).unwrap());
        raise(Signal::SIGUSR1).unwrap();
        assert_eq!([queue.next().await, queue.next().await], [libc::SIGUSR1, libc::SIGUSR2]);
        assert!(!is_from_terminal(libc::SIGUSR1));
        // This one arrives while the queue waits.
        let (next, ()) = tokio::join!(biased; queue.next(), async { raise(Signal::SIGUSR1).unwrap() });
        assert_eq!(next, libc::SIGUSR1);
    }
}
