//! Receives seccomp notifications, and dispatches them to threads.
//!
//! Only one thread listens at a time, as the kernel wakes all listeners. It handles quick calls itself and then listens
//! again, which costs two context switches. Before it blocks, it lets another thread listen ([`Question::pass_on`]), so
//! that no call of the program waits for another one.

use super::kernel::{Installed, Listener, SyscallReply};
use super::process;
use crate::core::lock::lock;
use nix::errno::Errno;
use nix::libc::seccomp_notif;
use std::cell::Cell;
use std::collections::HashSet;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Condvar, Mutex, PoisonError};

/// The maximum number of idle threads. More are started while others wait for a quorum, and exit afterwards.
const MOST_IDLE: usize = 8;

/// A call's number and its arguments.
pub(super) type Syscall = (i32, [u64; 6]);

/// Which threads are listening or idle.
#[derive(Default)]
struct Turn {
    is_taken: bool,
    idle: usize,
    /// All supervised processes have exited.
    is_over: bool,
}

/// Returns the reply to a call, or `None` if the reply was already sent.
type Answer = dyn Fn(&Question<'_>) -> Option<SyscallReply> + Send + Sync;

/// Dispatches the notifications of one program.
pub(super) struct Questions {
    listener: Listener,
    answer: Box<Answer>,
    turn: Mutex<Turn>,
    is_free: Condvar,
    is_interruptible: bool,
    /// The threads whose call is being handled, on kernels that can interrupt such a call.
    asking: Mutex<HashSet<u32>>,
    answered: Condvar,
}

impl Questions {
    pub(super) fn new(
        installed: Installed,
        answer: impl Fn(&Question<'_>) -> Option<SyscallReply> + Send + Sync + 'static,
    ) -> Arc<Questions> {
        Arc::new(Questions {
            listener: Listener::new(installed.listener),
            answer: Box::new(answer),
            turn: Mutex::default(),
            is_free: Condvar::new(),
            is_interruptible: installed.is_interruptible,
            asking: Mutex::default(),
            answered: Condvar::new(),
        })
    }

    /// Handles notifications until all processes have exited, or enough other threads are idle.
    pub(super) fn serve(self: &Arc<Self>) {
        while self.take_turn() {
            let Some(notice) = self.listener.next() else {
                lock(&self.turn).is_over = true;
                return self.is_free.notify_all();
            };
            let interrupted = self.listener.interrupted();
            let question = Question { questions: self, notice, interrupted, listens: Cell::new(true) };
            if question.begin()
                && let Some(reply) = (self.answer)(&question)
            {
                self.listener.answer(notice.id, reply);
            }
        }
    }

    /// A counter that increases whenever a call is found to have been interrupted.
    pub(super) fn interrupted(&self) -> u64 {
        self.listener.interrupted()
    }

    fn take_turn(&self) -> bool {
        let mut turn = lock(&self.turn);
        if turn.is_taken && turn.idle >= MOST_IDLE {
            return false;
        }
        turn.idle += 1;
        while turn.is_taken && !turn.is_over {
            turn = self.is_free.wait(turn).unwrap_or_else(PoisonError::into_inner);
        }
        turn.idle -= 1;
        turn.is_taken = true;
        !turn.is_over
    }
}

/// An intercepted system call.
pub(super) struct Question<'a> {
    questions: &'a Arc<Questions>,
    notice: seccomp_notif,
    interrupted: u64,
    listens: Cell<bool>,
}

impl Question<'_> {
    pub(super) fn thread(&self) -> u32 {
        self.notice.pid
    }

    pub(super) fn call(&self) -> Syscall {
        (self.notice.data.nr, self.notice.data.args)
    }

    /// The address from which the program made the call.
    pub(super) fn place(&self) -> u64 {
        self.notice.data.instruction_pointer
    }

    /// Lets another thread listen, because this one may block.
    pub(super) fn pass_on(&self) {
        if !self.listens.get() {
            return;
        }
        let mut turn = lock(&self.questions.turn);
        if turn.idle == 0 {
            let questions = self.questions.clone();
            if std::thread::Builder::new().spawn(move || questions.serve()).is_err() {
                return; // Others wait then.
            }
        }
        turn.is_taken = false;
        self.listens.set(false);
        self.questions.is_free.notify_one();
    }

    /// The dispatcher that received this call.
    pub(super) fn source(&self) -> &Arc<Questions> {
        self.questions
    }

    /// [`Questions::interrupted`] when this call was received.
    pub(super) fn interrupted(&self) -> u64 {
        self.interrupted
    }

    /// Whether the thread is still blocked in this call.
    pub(super) fn is_pending(&self) -> bool {
        self.questions.listener.is_pending(self.notice.id)
    }

    /// Fails if a signal has interrupted the call, as its arguments may then point to other data.
    pub(super) fn check_pending(&self) -> io::Result<()> {
        if !self.questions.is_interruptible || self.is_pending() { Ok(()) } else { Err(Errno::EINTR.into()) }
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
    pub(super) fn put(&self, file: BorrowedFd<'_>, number: u32) -> nix::Result<()> {
        self.questions.listener.put(self.notice.id, file, number)
    }

    /// Like `add_fd`, and makes the call return `number`.
    pub(super) fn answer_with(&self, file: BorrowedFd<'_>, number: u32) -> nix::Result<()> {
        self.questions.listener.answer_with(self.notice.id, file, number)
    }

    /// Waits until the same thread's previous, interrupted call has been handled, so that its calls take effect in
    /// order. Returns false if this call was interrupted too.
    fn begin(&self) -> bool {
        if !self.questions.is_interruptible {
            return true;
        }
        let mut asking = lock(&self.questions.asking);
        while !asking.insert(self.notice.pid) {
            self.pass_on();
            asking = self.questions.answered.wait(asking).unwrap_or_else(PoisonError::into_inner);
        }
        self.is_pending()
    }
}

impl Drop for Question<'_> {
    fn drop(&mut self) {
        if self.questions.is_interruptible {
            lock(&self.questions.asking).remove(&self.notice.pid);
            self.questions.answered.notify_all();
        }
        if std::thread::panicking() {
            self.pass_on();
        } else if self.listens.get() {
            // No wakeup is needed: this thread is about to listen again.
            lock(&self.questions.turn).is_taken = false;
        }
    }
}
