//! Receives the calls that the kernel asks about, and distributes them among threads.
//!
//! Only one thread listens at a time, as the kernel wakes all listeners. It answers quick calls itself, and
//! listens again: that takes two switches between processes. Before it waits for anything, it lets another
//! thread listen ([`Question::pass_on`]), so that no call of the program waits for another one.

use super::kernel::{Installed, Listener, SyscallReply};
use crate::core::lock::lock;
use nix::libc::{self, seccomp_notif};
use std::cell::Cell;
use std::collections::HashMap;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Condvar, Mutex, PoisonError};

/// Idle threads that are kept. More are started while others wait for a quorum, and end after that.
const MOST_IDLE: usize = 8;

/// A call's number and its arguments.
pub(super) type Syscall = (i32, [u64; 6]);

/// A thread's call and the reply to it, for kernels on which a signal interrupts the call, which is then made
/// again.
enum Asked {
    Now,
    Before(Syscall, SyscallReply),
}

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
    asked: Mutex<HashMap<u32, Asked>>,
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
            asked: Mutex::default(),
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
            let question = Question { questions: self, notice, listens: Cell::new(true) };
            if let Some(reply) = question.before().or_else(|| (self.answer)(&question)) {
                question.answer(reply);
            }
        }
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

    pub(super) fn answer(&self, reply: SyscallReply) {
        let was_heard = self.questions.listener.answer(self.notice.id, reply);
        if self.is_repeated() {
            let mut asked = lock(&self.questions.asked);
            match was_heard {
                true => asked.remove(&self.notice.pid),
                false => asked.insert(self.notice.pid, Asked::Before(self.call(), reply)),
            };
            self.questions.answered.notify_all();
        }
    }

    /// Puts a file into the program, under a number that must be free.
    pub(super) fn put(&self, file: BorrowedFd<'_>, number: u32) -> nix::Result<()> {
        self.questions.listener.put(self.notice.id, file, number)
    }

    /// The same; the number is the answer to the call.
    pub(super) fn answer_with(&self, file: BorrowedFd<'_>, number: u32) -> nix::Result<()> {
        self.questions.listener.answer_with(self.notice.id, file, number)
    }

    /// Whether a signal can interrupt the call, and repeat its effect.
    fn is_repeated(&self) -> bool {
        let call = self.notice.data.nr.into();
        self.questions.is_interruptible
            && [libc::SYS_fcntl, libc::SYS_pwrite64, libc::SYS_write].contains(&call)
    }

    /// The reply to the same call before it was interrupted. Waits for a reply that is being prepared.
    fn before(&self) -> Option<SyscallReply> {
        if !self.is_repeated() {
            return None;
        }
        let mut asked = lock(&self.questions.asked);
        while matches!(asked.get(&self.notice.pid), Some(Asked::Now)) {
            self.pass_on();
            asked = self.questions.answered.wait(asked).unwrap_or_else(PoisonError::into_inner);
        }
        match asked.insert(self.notice.pid, Asked::Now) {
            Some(Asked::Before(call, reply)) if call == self.call() => Some(reply),
            _ => None,
        }
    }
}

impl Drop for Question<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.pass_on();
        } else if self.listens.get() {
            // Notified when this thread listens again.
            lock(&self.questions.turn).is_taken = false;
        }
    }
}
