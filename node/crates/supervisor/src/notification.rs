//! Receives seccomp notifications, and dispatches them to threads.
//!
//! Only one thread listens at a time, as the kernel wakes all listeners. That thread handles quick calls itself and
//! then listens again, which costs two context switches. Before it blocks, it lets another thread listen
//! ([`Notification::yield_listener`]), so that no call of the program waits for another one. That thread wakes only if a
//! call arrives meanwhile, so a lone writer's transaction stays on one thread.

use super::kernel::{Installed, Listener, SyscallReply};
use super::process;
use nix::errno::Errno;
use nix::libc::seccomp_notif;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::eventfd::{EfdFlags, EventFd};
use quire_node_util::lock::lock;
use std::cell::Cell;
use std::collections::HashSet;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Condvar, Mutex, PoisonError};

/// The maximum number of idle threads. Extra threads are started while existing threads wait for a quorum, and exit
/// afterwards.
const MAX_IDLE_THREADS: usize = 8;

/// A call's number and its arguments.
pub(super) type Syscall = (i32, [u64; 6]);

/// Which threads are listening or idle.
#[derive(Default)]
struct ListenerState {
    has_listener: bool,
    idle: usize,
    /// Whether the next call wakes an idle thread.
    is_armed: bool,
    /// Whether all supervised processes have exited.
    is_finished: bool,
}

/// Returns the reply to a call, or `None` if the reply was already sent.
type Handler = dyn Fn(&Notification<'_>) -> Option<SyscallReply> + Send + Sync;

/// Dispatches the notifications of one program.
pub(super) struct Dispatcher {
    listener: Listener,
    handler: Box<Handler>,
    state: Mutex<ListenerState>,
    /// Where idle threads wait: for a call while nobody listens, or for `finished`.
    standby: Epoll,
    finished: EventFd,
    is_interruptible: bool,
    /// The threads whose call is being handled, on kernels that can interrupt such a call.
    in_progress: Mutex<HashSet<u32>>,
    completed: Condvar,
}

impl Dispatcher {
    pub(super) fn new(
        installed: Installed,
        handler: impl Fn(&Notification<'_>) -> Option<SyscallReply> + Send + Sync + 'static,
    ) -> io::Result<Arc<Dispatcher>> {
        let standby = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let finished = EventFd::from_flags(EfdFlags::EFD_CLOEXEC)?;
        standby.add(&installed.listener, EpollEvent::new(EpollFlags::EPOLLONESHOT, 0))?;
        standby.add(&finished, EpollEvent::new(EpollFlags::EPOLLIN, 0))?;
        Ok(Arc::new(Dispatcher {
            listener: Listener::new(installed.listener),
            handler: Box::new(handler),
            state: Mutex::default(),
            standby,
            finished,
            is_interruptible: installed.is_interruptible,
            in_progress: Mutex::default(),
            completed: Condvar::new(),
        }))
    }

    /// Handles notifications until all processes have exited, or enough other threads are idle.
    pub(super) fn serve(self: &Arc<Self>) {
        while self.become_listener() {
            let Some(raw) = self.listener.next() else {
                lock(&self.state).is_finished = true;
                // The counter can't overflow.
                let _ = self.finished.write(1);
                return;
            };
            let interrupted = self.listener.interrupted();
            let mut notification = Notification {
                dispatcher: self,
                raw,
                interrupted,
                is_listener: Cell::new(true),
                has_begun: false,
            };
            if notification.begin()
                && let Some(reply) = (self.handler)(&notification)
            {
                // The thread's next call may follow the reply at once.
                if !notification.is_listener.get() {
                    notification.is_listener.set(self.take_listener(&mut lock(&self.state)));
                }
                self.listener.reply(raw.id, reply);
            }
        }
    }

    /// A counter that increases whenever a call is found to have been interrupted.
    pub(super) fn interrupted(&self) -> u64 {
        self.listener.interrupted()
    }

    fn become_listener(&self) -> bool {
        let mut state = lock(&self.state);
        if state.has_listener && state.idle >= MAX_IDLE_THREADS {
            return false;
        }
        while !state.is_finished && !self.take_listener(&mut state) {
            state.idle += 1;
            drop(state);
            // Only a signal can end this wait with an error.
            let _ = self.standby.wait(&mut [EpollEvent::empty()], EpollTimeout::NONE);
            state = lock(&self.state);
            state.idle -= 1;
        }
        !state.is_finished
    }

    /// Makes this thread the listener, unless another one is.
    fn take_listener(&self, state: &mut ListenerState) -> bool {
        if state.has_listener {
            return false;
        }
        state.has_listener = true;
        if std::mem::take(&mut state.is_armed) {
            // At worst, an idle thread wakes once without need.
            let _ = self.wake_on(EpollFlags::empty());
        }
        true
    }

    fn wake_on(&self, events: EpollFlags) -> nix::Result<()> {
        self.standby.modify(&self.listener, &mut EpollEvent::new(events | EpollFlags::EPOLLONESHOT, 0))
    }
}

/// An intercepted system call.
pub(super) struct Notification<'a> {
    dispatcher: &'a Arc<Dispatcher>,
    raw: seccomp_notif,
    interrupted: u64,
    is_listener: Cell<bool>,
    /// Whether this call has put its thread into [`Dispatcher::in_progress`].
    has_begun: bool,
}

impl Notification<'_> {
    pub(super) fn thread(&self) -> u32 {
        self.raw.pid
    }

    pub(super) fn call(&self) -> Syscall {
        (self.raw.data.nr, self.raw.data.args)
    }

    /// The address from which the program made the call.
    pub(super) fn instruction_pointer(&self) -> u64 {
        self.raw.data.instruction_pointer
    }

    /// Lets another thread listen, because this one may block.
    pub(super) fn yield_listener(&self) {
        if !self.is_listener.get() {
            return;
        }
        let mut state = lock(&self.dispatcher.state);
        if state.idle == 0 {
            let dispatcher = self.dispatcher.clone();
            if std::thread::Builder::new().spawn(move || dispatcher.serve()).is_err() {
                return; // Keep listening; other calls have to wait.
            }
        }
        if self.dispatcher.wake_on(EpollFlags::EPOLLIN).is_ok() {
            (state.has_listener, state.is_armed) = (false, true);
            self.is_listener.set(false);
        }
    }

    /// The dispatcher that received this call.
    pub(super) fn dispatcher(&self) -> &Arc<Dispatcher> {
        self.dispatcher
    }

    /// The value of [`Dispatcher::interrupted`] when this call was received.
    pub(super) fn interrupted(&self) -> u64 {
        self.interrupted
    }

    /// Whether the thread is still blocked in this call.
    pub(super) fn is_pending(&self) -> bool {
        self.dispatcher.listener.is_pending(self.raw.id)
    }

    /// Fails if a signal has interrupted the call, as its arguments may then point to other data.
    pub(super) fn check_pending(&self) -> io::Result<()> {
        if !self.dispatcher.is_interruptible || self.is_pending() { Ok(()) } else { Err(Errno::EINTR.into()) }
    }

    /// Fills `out` from the memory of the calling process.
    pub(super) fn read(&self, at: u64, out: &mut [u8]) -> io::Result<()> {
        if out.is_empty() {
            return Ok(());
        }
        process::read_all(self.thread(), at, out)?;
        self.check_pending()
    }

    /// Writes to the memory of the calling process, if it is still blocked in this call.
    pub(super) fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        if self.is_pending() {
            process::write_all(self.thread(), at, bytes)
        } else {
            Err(Errno::EINTR.into())
        }
    }

    /// Installs a file in the calling process under `number`, replacing any descriptor with that number.
    pub(super) fn add_fd(&self, file: BorrowedFd<'_>, number: u32) -> nix::Result<()> {
        self.dispatcher.listener.add_fd(self.raw.id, file, number)
    }

    /// Like `add_fd`, and makes the call return `number`.
    pub(super) fn reply_with_fd(&self, file: BorrowedFd<'_>, number: u32) -> nix::Result<()> {
        self.dispatcher.listener.reply_with_fd(self.raw.id, file, number)
    }

    /// Waits until the same thread's previous, interrupted call has been handled, so that its calls take effect in
    /// order. Returns false if this call was interrupted too.
    ///
    /// Every signal restarts the call. So a new call wakes the waiting ones that it replaces, or each would occupy a
    /// thread until the first completes.
    fn begin(&mut self) -> bool {
        if !self.dispatcher.is_interruptible {
            return true;
        }
        let mut in_progress = lock(&self.dispatcher.in_progress);
        if in_progress.contains(&self.raw.pid) {
            self.yield_listener();
            self.dispatcher.completed.notify_all();
        }
        while !in_progress.insert(self.raw.pid) {
            if !self.is_pending() {
                return false;
            }
            in_progress = self.dispatcher.completed.wait(in_progress).unwrap_or_else(PoisonError::into_inner);
        }
        self.has_begun = true;
        self.is_pending()
    }
}

impl Drop for Notification<'_> {
    fn drop(&mut self) {
        if self.has_begun {
            lock(&self.dispatcher.in_progress).remove(&self.raw.pid);
            self.dispatcher.completed.notify_all();
        }
        if std::thread::panicking() {
            self.yield_listener();
        } else if self.is_listener.get() {
            // No wakeup is needed: this thread is about to listen again.
            lock(&self.dispatcher.state).has_listener = false;
        }
    }
}
