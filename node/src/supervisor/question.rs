//! Receives the calls that the kernel asks about, and distributes them among threads.
//!
//! Only one thread listens at a time, as the kernel wakes all listeners. It answers quick calls itself, and
//! listens again: that takes two switches between processes. Before it waits for anything, it lets another
//! thread listen ([`Question::pass_on`]), so that no call of the program waits for another one.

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

/// Idle threads that are kept. More are started while others wait for a quorum, and end after that.
const MOST_IDLE: usize = 8;

/// A call's number and its arguments.
pub(super) type Syscall = (i32, [u64; 6]);

/// The right to listen.
#[derive(Default)]
struct Turn {
    is_taken: bool,
    idle: usize,
    /// No process is left to ask.
    is_over: bool,
}

/// Returns the reply to a call; `None` if it was answered already.
type Answer = dyn Fn(&Question<'_>) -> Option<SyscallReply> + Send + Sync;

/// The questions of one program.
pub(super) struct Questions {
    listener: Listener,
    answer: Box<Answer>,
    turn: Mutex<Turn>,
    is_free: Condvar,
    is_interruptible: bool,
    /// The threads whose call is being answered, on kernels that can interrupt such a call.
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

    /// Answers until no process is left, or enough other threads do.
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

    /// A number that grows whenever a call turns out to have been interrupted.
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

/// A call that the kernel asks about.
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

    /// An address of the program that makes the call.
    pub(super) fn place(&self) -> u64 {
        self.notice.data.instruction_pointer
    }

    /// Lets another thread listen, as this one may have to wait.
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

    /// All calls of the program.
    pub(super) fn source(&self) -> &Arc<Questions> {
        self.questions
    }

    /// [`Questions::interrupted`] when this call was received.
    pub(super) fn interrupted(&self) -> u64 {
        self.interrupted
    }

    /// Whether the thread still waits in this call.
    pub(super) fn is_pending(&self) -> bool {
        self.questions.listener.is_pending(self.notice.id)
    }

    /// Fails if a signal has ended the call, so that its arguments may point to other data by now.
    pub(super) fn check_pending(&self) -> io::Result<()> {
        if !self.questions.is_interruptible || self.is_pending() { Ok(()) } else { Err(Errno::EINTR.into()) }
    }

    /// Fills `out` from the memory of the asking process.
    pub(super) fn read(&self, at: u64, out: &mut [u8]) -> io::Result<()> {
        if out.is_empty() {
            return Ok(());
        }
        process::read_all(self.thread(), at, out)?;
        self.check_pending()
    }

    /// Writes to the memory of the asking process, if it still waits in this call.
    pub(super) fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        if self.is_pending() {
            process::write_all(self.thread(), at, bytes)
        } else {
            Err(Errno::EINTR.into())
        }
    }

    /// Puts a file into the program. It replaces any other under that number.
    pub(super) fn put(&self, file: BorrowedFd<'_>, number: u32) -> nix::Result<()> {
        self.questions.listener.put(self.notice.id, file, number)
    }

    /// The same; the number is the answer to the call.
    pub(super) fn answer_with(&self, file: BorrowedFd<'_>, number: u32) -> nix::Result<()> {
        self.questions.listener.answer_with(self.notice.id, file, number)
    }

    /// Waits until the thread's interrupted call is done with, so that its calls take effect in order. False if
    /// this one was interrupted, too.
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
            // Notified when this thread listens again.
            lock(&self.questions.turn).is_taken = false;
        }
    }
}
