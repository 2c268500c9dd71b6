//! Supports programs that can't load the extension: static ones, and those whose SQLite is linked into them
//! or written in Go. `quire run` is their *supervisor*: the kernel asks it about a few system calls
//! (`seccomp_unotify(2)`).
//!
//! The program opens the real files of a database, and maps and reads them itself. Three kinds of calls come
//! here: opening a file to write, locks, and writes; the filter knows the last two by the files' descriptor
//! numbers. The shim's own [`Connection`](quire_vfs::shim::connection::Connection) decides the answers.
//!
//! | module | what it does |
//! |---|---|
//! | `filter` | says which calls the kernel asks about |
//! | `kernel` | has the questions, and answers them |
//! | `question` | has threads answer them |
//! | `launch` | has a program get the filter before it runs |
//! | `paths` | finds the database that a path of the program leads to |
//! | `process` | a process of the program: its memory, and what it has open |
//! | `database` | a process's locks and writes, handed to the shim |
//!
//! | a call on | answer |
//! |---|---|
//! | a database, opened to write, also by a link | the node opens or creates it; the program gets the real file |
//! | `-shm`, a lock | see `database` |
//! | `-wal`, a write | the shim takes note of it; the one that completes a commit waits for the quorum |
//! | the database file, a write or an exclusive lock | refused: only the node writes there |
//! | `-wal` or `-shm`, its removal | refused |
//!
//! **Calls that bypass this do no harm.** The node keeps its real locks on WRITE and CKPT, so a program
//! without a filter, such as one of 32 bits, gets "database is locked".
//!
//! | what ends | what follows |
//! |---|---|
//! | the program, also in a COMMIT | its locks go, and the connection to the node is closed, as for an app with the extension |
//! | this process | the kernel kills each process that has a database open (`process::tether`): it could go on with nothing, and would keep the gate lock |
//! | the node | the program stays attached by its own lock, so that the restarted node keeps the WAL |

mod database;
mod filter;
mod kernel;
mod launch;
mod paths;
mod process;
mod question;

pub use launch::{SUPERVISED, VARIABLE, check, submit};

use crate::core::files::beside;
use crate::core::lock::lock;
use database::SupervisedDb;
use filter::Range;
use kernel::SyscallReply;
use nix::errno::Errno;
use nix::libc;
use paths::{DbFile, FileKind, Links, Resolved};
use process::{Held, OpenFile, Process};
use question::{Question, Questions};
use quire_vfs::shim::ffi::Api;
use quire_vfs::shim::report;
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How many threads of the program are remembered before ended ones are forgotten.
const MOST_THREADS: usize = 4096;
/// How long a thread's process is remembered. The kernel reuses thread numbers later than that.
const RECENT: Duration = Duration::from_millis(1);
/// The longest write to a WAL, as a driver may combine frames.
const MOST_BYTES: u64 = 1 << 20;

/// The settings of a supervisor.
#[derive(Clone)]
pub struct SupervisorSettings {
    /// SQLite's functions.
    pub api: Api,
    /// The claim under which the program runs, if it runs on one node of the cluster at a time.
    pub claim: Option<u64>,
    /// The links from its databases' own paths.
    pub links: Vec<PathBuf>,
    /// Tells the user something.
    pub tell: fn(&str),
}

struct Supervisor {
    range: Range,
    settings: SupervisorSettings,
    links: Links,
    processes: Mutex<HashMap<u32, Arc<Process>>>,
    /// The process of each thread, and when it was looked up.
    threads: Mutex<HashMap<u32, (u32, Instant)>>,
    has_told: AtomicBool,
}

/// A program that is about to start with a supervisor.
#[derive(Debug)]
pub struct Launch(UnixStream);

impl Launch {
    /// Prepares the command, which calls [`submit`] before it becomes the program.
    pub fn new(command: &mut Command) -> io::Result<Launch> {
        launch::offer(command).map(Launch)
    }

    /// Waits for the program in the background, and then answers its calls until its last process has ended.
    /// If that is impossible, `failed` gets the reason.
    pub fn supervise(self, settings: SupervisorSettings, failed: impl FnOnce(String) + Send + 'static) {
        std::thread::spawn(move || match launch::receive(&self.0) {
            Ok(Some((installed, range))) => {
                drop(self);
                let supervisor = Supervisor::new(range, settings);
                Questions::new(installed, move |question| supervisor.answer(question)).serve();
            }
            Ok(None) => {}
            Err(error) => failed(launch::explain(&error)),
        });
    }
}

impl Supervisor {
    fn new(range: Range, settings: SupervisorSettings) -> Arc<Supervisor> {
        Arc::new(Supervisor {
            range,
            links: Links::new(&settings.links),
            settings,
            processes: Mutex::default(),
            threads: Mutex::default(),
            has_told: AtomicBool::new(false),
        })
    }

    /// The reply to a call; `None` if it was answered already.
    fn answer(self: &Arc<Self>, question: &Question<'_>) -> Option<SyscallReply> {
        let handled = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| self.handle(question)));
        match handled.unwrap_or_else(|_| Err(Errno::EIO.into())) {
            Ok(reply) => reply,
            Err(error) => Some(SyscallReply::Fail(match error.raw_os_error() {
                Some(number @ (libc::EMFILE | libc::ENFILE)) => {
                    self.tell_of_limit(Errno::from_raw(number));
                    NOT_TO_READ
                }
                number => number.unwrap_or(libc::EIO),
            })),
        }
    }

    /// Whether this process can't open more files.
    fn tell_of_limit(&self, error: Errno) {
        self.tell_once(&format!(
            "a program can't open all of its files: {} in quire run, which has one open for each connection to a database. Raise the \
             limit, by LimitNOFILE= or ulimit -Hn",
            error.desc()
        ));
    }

    /// Tells the user something once.
    fn tell_once(&self, text: &str) {
        if !self.has_told.swap(true, Ordering::Relaxed) {
            (self.settings.tell)(text);
        }
    }

    /// The process of a thread, if it has a database open.
    fn known(&self, thread: u32) -> Option<Arc<Process>> {
        let known = lock(&self.threads).get(&thread).copied();
        if let Some((pid, looked)) = known
            && let Some(process) = lock(&self.processes).get(&pid).cloned()
        {
            if looked.elapsed() < RECENT {
                return Some(process);
            }
            if process.has(thread) {
                lock(&self.threads).insert(thread, (pid, Instant::now()));
                return Some(process);
            }
        }
        let pid = process::process_of(thread).ok()?;
        let process = lock(&self.processes).get(&pid).cloned()?;
        let mut threads = lock(&self.threads);
        if threads.len() >= MOST_THREADS {
            threads.retain(|thread, _| Path::new(&format!("/proc/{thread}")).exists());
        }
        threads.insert(thread, (pid, Instant::now()));
        Some(process)
    }

    /// The asking process, which is about to use a database. It is tied to this one, and watched until it
    /// ends.
    fn meet(self: &Arc<Self>, question: &Question<'_>) -> io::Result<Arc<Process>> {
        question.pass_on();
        if let Some(known) = self.known(question.thread()) {
            if known.is_same(question.place()) {
                return Ok(known);
            }
            self.forget(&known);
        }
        let pid = process::process_of(question.thread())?;
        let mut processes = lock(&self.processes);
        if let Some(known) = processes.get(&pid) {
            return Ok(known.clone()); // Another thread of it was faster.
        }
        let process = Arc::new(Process::new(pid, |process, end| {
            process.give(self.range, Held::Ours, |number| question.put(end, number)).map(drop)
        })?);
        processes.insert(pid, process.clone());
        let (supervisor, followed) = (self.clone(), process.clone());
        std::thread::spawn(move || {
            followed.wait();
            supervisor.forget(&followed);
        });
        Ok(process)
    }

    /// Called when a process has ended, or runs another program.
    fn forget(&self, gone: &Arc<Process>) {
        let mut processes = lock(&self.processes);
        if processes.get(&gone.pid).is_some_and(|process| Arc::ptr_eq(process, gone)) {
            processes.remove(&gone.pid);
            lock(&self.threads).retain(|_, (pid, _)| *pid != gone.pid);
        }
        drop(processes);
        gone.end();
    }

    fn handle(self: &Arc<Self>, question: &Question<'_>) -> io::Result<Option<SyscallReply>> {
        let (number, args) = question.call();
        let with = |path, flags, mode, directory| {
            self.open(question, path, flags as i32, mode as u32, directory as i32)
        };
        #[cfg(target_arch = "x86_64")]
        match number.into() {
            libc::SYS_open => return with(args[0], args[1], args[2], libc::AT_FDCWD as u64),
            libc::SYS_creat => {
                let flags = libc::O_CREAT | libc::O_WRONLY | libc::O_TRUNC;
                return with(args[0], flags as u64, args[1], libc::AT_FDCWD as u64);
            }
            libc::SYS_unlink => return self.unlink(question, args[0], libc::AT_FDCWD).map(Some),
            _ => {}
        }
        match number.into() {
            libc::SYS_openat => with(args[1], args[2], args[3], args[0]),
            libc::SYS_openat2 => {
                let mut how = [0; 16];
                process::read_all(question.thread(), args[2], &mut how)?;
                let word = |n: usize| how[8 * n..].first_chunk().map_or(0, |word| u64::from_ne_bytes(*word));
                if word(0) as i32 & (libc::O_ACCMODE | libc::O_CREAT) == 0 {
                    return Ok(Some(SyscallReply::GoOn));
                }
                with(args[1], word(0), word(1), args[0])
            }
            libc::SYS_unlinkat => self.unlink(question, args[1], args[0] as i32).map(Some),
            libc::SYS_close_range => {
                // This flag has them closed later, when another program runs.
                if args[2] & u64::from(libc::CLOSE_RANGE_CLOEXEC) == 0
                    && let Some(process) = self.known(question.thread())
                {
                    for number in process.held_from(args[0] as u32, args[1] as u32) {
                        close(question, &process, number);
                    }
                }
                Ok(Some(SyscallReply::GoOn))
            }
            call => self.on_file(question, call),
        }
    }

    /// Handles a call on a database's descriptor.
    fn on_file(
        self: &Arc<Self>,
        question: &Question<'_>,
        call: libc::c_long,
    ) -> io::Result<Option<SyscallReply>> {
        let (_, args) = question.call();
        let (thread, number) = (question.thread(), args[0] as u32);
        let process = match self.known(thread) {
            Some(process) => process,
            // Forked children close descriptors of databases that they never use, which needs no connection.
            None if call == libc::SYS_close => return Ok(Some(SyscallReply::GoOn)),
            None => self.meet(question)?,
        };
        let open = match process.held(number) {
            Some(Held::File(open)) => open,
            Some(Held::Ours) if call == libc::SYS_close => return Ok(Some(SyscallReply::Done(0))),
            Some(Held::Ours) => return Ok(Some(SyscallReply::GoOn)),
            None if call == libc::SYS_close => return Ok(Some(SyscallReply::GoOn)),
            None => match self.inherited(question, &process, number)? {
                Some(open) => open,
                None => return Ok(Some(SyscallReply::GoOn)),
            },
        };
        let database = &open.database;
        Ok(Some(match (call, open.kind) {
            (libc::SYS_close, _) => {
                close(question, &process, number);
                SyscallReply::GoOn
            }
            (libc::SYS_fcntl, FileKind::Index) => {
                let lock = read_lock(thread, args[2])?;
                let keep = |gate: std::os::fd::BorrowedFd<'_>| {
                    process.give(self.range, Held::Ours, |number| question.put(gate, number))
                };
                database.lock_index(question, &process, &open, &lock, keep)
            }
            // SQLite asks for more than a shared lock to leave WAL mode, or to delete the WAL.
            (libc::SYS_fcntl, FileKind::Main)
                if i32::from(read_lock(thread, args[2])?.l_type) == libc::F_WRLCK =>
            {
                SyscallReply::Fail(libc::EAGAIN)
            }
            (libc::SYS_fcntl, _) | (_, FileKind::Index) => SyscallReply::GoOn, // The index grows.
            (libc::SYS_ftruncate, FileKind::Wal) => database.truncate_wal(question),
            (libc::SYS_pwrite64 | libc::SYS_write, FileKind::Wal) if args[2] <= MOST_BYTES => {
                let (data, len) = (args[1], args[2] as usize);
                if call == libc::SYS_pwrite64 {
                    return database.write_wal(question, data, len, args[3]).map(Some);
                }
                // The write goes to the file's position, which the program and this process share.
                let mut file = open.file.as_ref().ok_or(Errno::EIO)?;
                let reply = database.write_wal(question, data, len, file.stream_position()?)?;
                if let SyscallReply::Done(n) = reply {
                    file.seek(SeekFrom::Current(n))?;
                }
                reply
            }
            // Only the node writes the database file.
            _ => {
                let main = database.path();
                tell_of_copy(&main, &main);
                SyscallReply::Fail(libc::EIO)
            }
        }))
    }

    /// A file that the process has inherited by a fork.
    fn inherited(
        self: &Arc<Self>,
        question: &Question<'_>,
        process: &Arc<Process>,
        number: u32,
    ) -> io::Result<Option<Arc<OpenFile>>> {
        question.pass_on();
        let path = PathBuf::from(format!("/proc/{}/fd/{number}", process.pid));
        let Ok(target) = std::fs::read_link(&path) else { return Ok(None) };
        let Resolved::Database(target) =
            paths::look(question.thread(), libc::AT_FDCWD, &target, &self.links)?
        else {
            return Ok(None);
        };
        let kind = target.kind;
        let database = self.database(process, target, false).map_err(io::Error::other)?;
        let open = Arc::new(OpenFile::new(kind, database, None));
        process.hold(number, Held::File(open.clone()));
        Ok(Some(open))
    }

    /// The process's connection to a database, made if necessary.
    fn database(&self, process: &Process, target: DbFile, create: bool) -> Result<Arc<SupervisedDb>, String> {
        let main = target.path();
        let is_open = || process.database(&main).filter(|database| !database.is_replaced());
        if let Some(open) = is_open() {
            return Ok(open);
        }
        let _turn = lock(&process.opening);
        if let Some(open) = is_open() {
            return Ok(open);
        }
        let user = (process.pid, self.settings.claim);
        let database = Arc::new(SupervisedDb::open(self.settings.api, target, create, user)?);
        process.opened(&main, &database);
        Ok(database)
    }

    /// Handles the opening of a file for writing.
    fn open(
        self: &Arc<Self>,
        question: &Question<'_>,
        path: u64,
        flags: i32,
        mode: u32,
        directory: i32,
    ) -> io::Result<Option<SyscallReply>> {
        question.pass_on();
        let thread = question.thread();
        let path = match process::read_path(thread, path) {
            Ok(path) => path,
            Err(error) if error.raw_os_error() == Some(libc::EPERM) => {
                self.tell_once(&format!(
                    "can't read what process {thread} writes, so it can read databases, and not write them: {error}. Start it as the \
                     user of quire run; it must not have rights of its own"
                ));
                return Ok(Some(SyscallReply::GoOn));
            }
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOMEM)) => return Err(error),
            Err(_) => return Ok(Some(SyscallReply::GoOn)), // The kernel says what is wrong with it.
        };
        let is_apart = ["/dev", "/proc", "/sys"].iter().any(|apart| path.starts_with(apart));
        if is_apart && !path.starts_with("/dev/shm") {
            return Ok(Some(SyscallReply::GoOn));
        }
        let target = match paths::look(thread, directory, &path, &self.links) {
            Ok(Resolved::Database(target)) => target,
            Ok(Resolved::Ordinary) if !process::asks_itself(process::process_of(thread)?) => {
                report::tell(&format!(
                    "{} doesn't lead to its replicated database any more, and what the program writes there would be on this machine \
                     alone: it was kept from opening that file. Stop it, and start this command again, which imports the file or says \
                     what to do",
                    path.display()
                ));
                return Ok(Some(SyscallReply::Fail(NOT_TO_READ)));
            }
            // If the kernel opened it, writes to it would bypass the node.
            Err(error) if paths::is_passing(error) => {
                if let Errno::EMFILE | Errno::ENFILE = error {
                    self.tell_of_limit(error);
                }
                // The flags with which SQLite opens its files.
                let is_sqlite = flags & libc::O_ACCMODE == libc::O_RDWR;
                return Ok(Some(SyscallReply::Fail(if is_sqlite { NOT_TO_READ } else { error as i32 })));
            }
            Ok(_) | Err(_) => return Ok(Some(SyscallReply::GoOn)),
        };
        // SQLite opens no file only to write. A program that does so copies one, also if it has the extension.
        let pid = process::process_of(thread)?;
        let copies = target.kind == FileKind::Main && flags & libc::O_ACCMODE == libc::O_WRONLY;
        if process::is_quire(pid) || !copies && process::asks_itself(pid) {
            return Ok(Some(SyscallReply::GoOn));
        }
        let (main, kind) = (target.path(), target.kind);
        let file = beside(&main, kind.ending());
        let creates = flags & libc::O_CREAT != 0;
        if flags & libc::O_EXCL != 0 && creates && file.exists() {
            return Ok(Some(SyscallReply::Fail(libc::EEXIST)));
        }
        // Replicated databases have no journal, and programs may not truncate their files.
        let empties = flags & libc::O_TRUNC != 0;
        if kind == FileKind::Main && empties {
            tell_of_copy(&path, &main);
        }
        if kind == FileKind::Journal || empties {
            return Ok(Some(SyscallReply::Fail(libc::EACCES)));
        }
        let process = self.meet(question)?;
        let database = match self.database(&process, target, creates && kind == FileKind::Main) {
            Ok(database) => database,
            Err(why) => {
                report::tell(&format!("can't open {}: {why}", main.display()));
                return Ok(Some(SyscallReply::Fail(NOT_TO_READ)));
            }
        };
        let flags =
            flags & !(libc::O_CREAT | libc::O_EXCL | libc::O_TRUNC | libc::O_ACCMODE | libc::O_NOFOLLOW);
        let opened = process::open_as(thread, || {
            File::options().read(true).write(true).custom_flags(flags).mode(mode).open(&file)
        })?;
        // This process keeps no copy of a file with locks, as some drivers use locks that last as long as any
        // copy.
        let own = if kind == FileKind::Wal { Some(opened.try_clone()?) } else { None };
        let open = Arc::new(OpenFile::new(kind, database, own));
        process.give(self.range, Held::File(open), |number| question.answer_with(opened.as_fd(), number))?;
        Ok(None)
    }

    /// Handles the removal of a file. SQLite removes the WAL of a database that seems empty.
    fn unlink(&self, question: &Question<'_>, path: u64, directory: i32) -> io::Result<SyscallReply> {
        question.pass_on();
        let thread = question.thread();
        let Ok(path) = process::read_path(thread, path) else { return Ok(SyscallReply::GoOn) };
        Ok(if paths::is_kept(thread, directory, &path)? {
            SyscallReply::Fail(libc::EACCES)
        } else {
            SyscallReply::GoOn
        })
    }
}

/// After any other error, SQLite opens the file read-only instead, and the connection can never write.
const NOT_TO_READ: i32 = libc::EISDIR;

/// Says how the content of a file gets into a database.
fn tell_of_copy(path: &Path, main: &Path) {
    report::tell(&format!(
        "no program can copy a file to {}, which is a replicated database: `quire restore FILE --db {}` does that",
        path.display(),
        main.file_stem().unwrap_or_default().display()
    ));
}

fn close(question: &Question<'_>, process: &Process, number: u32) {
    if let Some(Held::File(open)) = process.held(number)
        && open.kind == FileKind::Index
        && open.writes.load(Ordering::Relaxed)
    {
        open.database.close_index(question);
    }
    process.forget(number);
}

/// The lock that a thread asks for.
fn read_lock(thread: u32, at: u64) -> io::Result<libc::flock> {
    let mut bytes = [0; size_of::<libc::flock>()];
    process::read_all(thread, at, &mut bytes)?;
    // SAFETY: the struct is made of numbers, and has this size.
    Ok(unsafe { std::mem::transmute::<[u8; size_of::<libc::flock>()], libc::flock>(bytes) })
}
