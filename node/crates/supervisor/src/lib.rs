//! Supports programs that can't load the extension: static binaries, and programs whose SQLite is linked in or written
//! in Go. `quire run` is their *supervisor*: the kernel notifies it of a few system calls (`seccomp_unotify(2)`).
//!
//! The program opens the real files of a database, and maps and reads them itself. Three kinds of calls are
//! intercepted: opening a file to write, locks, and writes; the filter recognizes locks and writes by descriptor
//! number. The shim's own [`Connection`](quire_vfs::shim::connection::Connection) decides the replies.
//!
//! | module | what it does |
//! |---|---|
//! | `filter` | selects the calls to intercept |
//! | `kernel` | receives notifications, and sends replies |
//! | `notification` | dispatches notifications to threads |
//! | `launch` | installs the filter before a program runs |
//! | `paths` | resolves the program's paths to databases |
//! | `process` | a process of the program: its memory, and what it has open |
//! | `credentials` | a process's user and its limit on open files |
//! | `open` | opens a database's files for a process |
//! | `directory` | databases that a program creates, renames and deletes below `--dir` |
//! | `descriptor` | calls on a database's descriptors |
//! | `database`, `locks` | a process's locks and writes, handed to the shim |
//! | `confirmation` | write transactions that change nothing |
//! | `returning` | kills a process that may miss the error of a commit |
//! | `refusals` | tracks the refusals that may keep the program from writing |
//! | `slow_disk` | delays syncs, for benchmarks |
//!
//! | a call on | handling |
//! |---|---|
//! | a database, opened to write, also by a link | the node opens or creates it; the program gets the real file |
//! | `-shm`, a lock | see `database` |
//! | `-wal`, a write | the shim captures it; a write that completes a commit waits for the quorum |
//! | the database file, a write or an exclusive lock | refused: only the node writes there. The descriptor is read-only, so the kernel refuses mappings and asynchronous writes |
//! | a database's file, `chmod` by another user | succeeds without effect |
//! | any other file | the kernel runs it |
//!
//! **Calls that bypass the supervisor do no harm.** The node keeps its real locks on WRITE and CKPT, so a program
//! without a filter, such as a 32-bit one, gets "database is locked".
//!
//! | what exits | effect |
//! |---|---|
//! | the program, even during a COMMIT | its locks are released and its connection to the node is closed, as for an app with the extension |
//! | the supervisor | the kernel kills each process with an open database (`process::tether`), to free the gate lock |
//! | the node | the program stays attached by its own lock, so that the restarted node keeps the WAL |

mod confirmation;
mod credentials;
mod database;
mod descriptor;
mod directory;
mod filter;
mod kernel;
mod launch;
mod locks;
mod notification;
mod open;
mod paths;
mod process;
mod refusals;
mod returning;
mod slow_disk;

pub use confirmation::KillHandler;
pub use credentials::loses_privileges;
pub use directory::{DirectoryError, ManagedDirectory};
pub use launch::{SUPERVISED, Unsupported, VARIABLE, attach, check};
pub use refusals::{RefusalHandler, WriteRefusal};
pub use slow_disk::delay_syncs;

use confirmation::ConfirmationPolicy;
use filter::ReservedFds;
use kernel::SyscallReply;
use nix::errno::Errno;
use nix::libc;
use notification::{Dispatcher, Notification};
use paths::Links;
use process::Process;
use quire_node_util::lock::lock;
use quire_node_util::process::is_stopped;
use quire_vfs::shim::ffi::Api;
use refusals::{RefusalSubject, Refusals};
use std::collections::{HashMap, HashSet};
use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The size of the thread cache at which exited threads are evicted.
const MAX_CACHED_THREADS: usize = 4096;
/// How long a cached thread-to-process mapping is trusted without a check. The kernel doesn't reuse thread ids that
/// quickly.
const THREAD_CACHE_TTL: Duration = Duration::from_millis(1);
/// The maximum number of distinct warnings to print.
const MAX_WARNINGS: usize = 64;
/// The errno for a database that can't be opened. After any errno but `EISDIR`, SQLite retries the open read-only, and
/// the connection can never write.
const CANT_OPEN: i32 = libc::EISDIR;

/// The settings of a supervisor.
#[derive(Clone)]
pub struct SupervisorSettings {
    /// SQLite's functions.
    pub api: Api,
    /// The claim under which the program runs, if it runs on one node of the cluster at a time.
    pub claim: Option<u64>,
    /// The paths at which the app has links to its databases.
    pub links: Vec<PathBuf>,
    /// The directory of the node's databases.
    pub databases: PathBuf,
    /// The directory whose databases are all replicated, if there is one.
    pub directory: Option<Arc<dyn ManagedDirectory>>,
    /// Whether all of the program's signal handlers get `SA_RESTART`.
    pub restarts_syscalls: bool,
    /// Restarts a program with a claim if one of its processes has to be killed.
    pub on_kill: KillHandler,
    /// Learns whether the program may be unable to write.
    pub on_refusal: RefusalHandler,
    /// Prints a warning for the user.
    pub warn: fn(&str),
}

struct Supervisor {
    reserved_fds: ReservedFds,
    settings: SupervisorSettings,
    links: Links,
    confirmations: Arc<ConfirmationPolicy>,
    processes: Mutex<HashMap<u32, Arc<Process>>>,
    /// The process of each thread, and when it was looked up.
    threads: Mutex<HashMap<u32, (u32, Instant)>>,
    warnings: Mutex<HashSet<String>>,
    refusals: Arc<Refusals>,
    /// Whether any process has tried to open a database.
    has_used_database: AtomicBool,
}

/// A program that is about to start with a supervisor.
pub struct Launch(UnixStream, SupervisorSettings);

impl Launch {
    /// Prepares the command, which calls [`attach`] before it execs the program.
    pub fn new(command: &mut Command, settings: SupervisorSettings) -> io::Result<Launch> {
        Ok(Launch(launch::prepare_command(command, &settings)?, settings))
    }

    /// Waits for the program in the background, and then handles its calls until its last process has exited. If the
    /// program can't be supervised, `failed` gets the reason.
    pub fn supervise(self, failed: impl FnOnce(Unsupported) + Send + 'static) {
        let Launch(socket, settings) = self;
        std::thread::spawn(move || match launch::receive(&socket) {
            Ok(Some((installed, reserved_fds))) => {
                drop(socket);
                let supervisor = Supervisor::new(reserved_fds, settings, installed.is_interruptible);
                match Dispatcher::new(installed, move |notification| supervisor.reply_to(notification)) {
                    Ok(dispatcher) => dispatcher.serve(),
                    Err(error) => failed(error.into()),
                }
            }
            Ok(None) => {}
            Err(error) => failed(error.into()),
        });
    }
}

impl Supervisor {
    fn new(
        reserved_fds: ReservedFds,
        settings: SupervisorSettings,
        is_interruptible: bool,
    ) -> Arc<Supervisor> {
        let (processes, threads, warnings, has_used_database) = Default::default();
        let refusals = Arc::new(Refusals::new(settings.on_refusal.clone()));
        let links = Links::new(&settings.links);
        let confirmations = Arc::new(ConfirmationPolicy::new(&settings, is_interruptible));
        Arc::new(Supervisor {
            reserved_fds,
            settings,
            links,
            confirmations,
            processes,
            threads,
            warnings,
            refusals,
            has_used_database,
        })
    }

    /// Handles a call. Returns `None` if the reply was already sent.
    fn reply_to(self: &Arc<Self>, notification: &Notification<'_>) -> Option<SyscallReply> {
        let handled = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| self.handle(notification)));
        match handled.unwrap_or_else(|_| Err(Errno::EIO.into())) {
            Ok(reply) => reply,
            Err(error) => Some(SyscallReply::Fail(match error.raw_os_error() {
                Some(number @ (libc::EMFILE | libc::ENFILE)) => {
                    self.warn_of_limit(Errno::from_raw(number));
                    CANT_OPEN
                }
                number => number.unwrap_or(libc::EIO),
            })),
        }
    }

    /// Warns that the supervisor, or a process of the program, can't open more files.
    fn warn_of_limit(&self, error: Errno) {
        let text = format!(
            "a program can't open all of its files: {} in the program or in quire run, which opens one file for each \
             database connection. Raise the limit with LimitNOFILE= or ulimit -Hn",
            error.desc()
        );
        self.warn_once(&text);
        self.refusals.record(RefusalSubject::Process, text, false);
    }

    /// Prints a warning, unless the same warning was printed before. Returns whether it is new.
    fn warn_once(&self, text: &str) -> bool {
        let mut warnings = lock(&self.warnings);
        let is_new = warnings.len() < MAX_WARNINGS && warnings.insert(text.to_owned());
        drop(warnings);
        if is_new {
            (self.settings.warn)(text);
        }
        is_new
    }

    /// The process of a thread, if it has a database open.
    fn find_process(&self, thread: u32) -> Option<Arc<Process>> {
        let cached = lock(&self.threads).get(&thread).copied();
        if let Some((pid, cached_at)) = cached
            && let Some(process) = lock(&self.processes).get(&pid).cloned()
        {
            if cached_at.elapsed() < THREAD_CACHE_TTL {
                return Some(process);
            }
            if process.has_thread(thread) {
                lock(&self.threads).insert(thread, (pid, Instant::now()));
                return Some(process);
            }
        }
        let pid = process::process_of(thread).ok()?;
        let process = lock(&self.processes).get(&pid).cloned()?;
        let mut threads = lock(&self.threads);
        if threads.len() >= MAX_CACHED_THREADS {
            threads.retain(|thread, _| Path::new(&format!("/proc/{thread}")).exists());
        }
        threads.insert(thread, (pid, Instant::now()));
        Some(process)
    }

    /// Returns the calling process, which is about to use a database. On first use, tethers it to the supervisor and
    /// watches it until it exits.
    fn register_process(self: &Arc<Self>, notification: &Notification<'_>) -> io::Result<Arc<Process>> {
        notification.yield_listener();
        if let Some(cached) = self.find_process(notification.thread()) {
            if cached.runs_same_program(notification.instruction_pointer()) {
                return Ok(cached);
            }
            self.forget(&cached);
        }
        let pid = process::process_of(notification.thread())?;
        let mut processes = lock(&self.processes);
        if let Some(cached) = processes.get(&pid) {
            return Ok(cached.clone()); // Another thread has just registered it.
        }
        let process = Arc::new(Process::new(notification, pid, self.reserved_fds.clone())?);
        processes.insert(pid, process.clone());
        let (supervisor, watched, dispatcher) =
            (self.clone(), process.clone(), notification.dispatcher().clone());
        std::thread::spawn(move || {
            watched.wait(|| {
                supervisor.release_lost_locks(&watched, dispatcher.interrupted());
                watched.blocking_files().iter().for_each(|open| open.database.poll_confirmation());
                watched.report_refused_modes(false);
            });
            supervisor.forget(&watched);
        });
        Ok(process)
    }

    /// The watchdog for unlocks that a signal has interrupted ([`locks`]).
    fn release_lost_locks(&self, process: &Process, interrupted: u64) {
        let blocking = process.blocking_files();
        if blocking.is_empty() || is_stopped(process.pid) {
            return;
        }
        for open in blocking.iter().filter(|open| open.database.release_lost(open, interrupted)) {
            self.warn_once(&format!(
                "a signal kept process {} from unlocking {}, so quire run has released the lock. The process may get \
                 errors until it reopens the database. To prevent this, add --restart-syscalls to quire run",
                process.pid,
                open.database.path().display()
            ));
        }
    }

    /// Called when a process has exited, or has exec'd another program.
    fn forget(&self, ended: &Arc<Process>) {
        let mut processes = lock(&self.processes);
        if processes.get(&ended.pid).is_some_and(|process| Arc::ptr_eq(process, ended)) {
            processes.remove(&ended.pid);
            lock(&self.threads).retain(|_, (pid, _)| *pid != ended.pid);
        }
        drop(processes);
        ended.report_refused_modes(true);
        ended.end();
    }

    fn handle(self: &Arc<Self>, notification: &Notification<'_>) -> io::Result<Option<SyscallReply>> {
        const CWD: u64 = libc::AT_FDCWD as u64;
        let (number, [a, b, c, d, e, _]) = notification.call();
        let open =
            |directory: u64, path, flags: u64| self.open(notification, directory as i32, path, flags as i32);
        Ok(Some(match number.into() {
            #[cfg(target_arch = "x86_64")]
            libc::SYS_open => return open(CWD, a, b),
            #[cfg(target_arch = "x86_64")]
            libc::SYS_creat => return open(CWD, a, (libc::O_CREAT | libc::O_WRONLY | libc::O_TRUNC) as u64),
            #[cfg(target_arch = "x86_64")]
            libc::SYS_unlink => self.unlink(notification, (CWD, a))?,
            #[cfg(target_arch = "x86_64")]
            libc::SYS_rename => self.rename(notification, (CWD, a), (CWD, b), 0)?,
            #[cfg(target_arch = "x86_64")]
            libc::SYS_setrlimit => self.set_limit(notification, b, 0),
            #[cfg(target_arch = "x86_64")]
            libc::SYS_link | libc::SYS_symlink => self.link(notification, (CWD, a), (CWD, b)),
            #[cfg(target_arch = "x86_64")]
            libc::SYS_chmod => {
                self.set_mode(notification, libc::AT_FDCWD, process::read_path(notification.thread(), a))
            }
            libc::SYS_fchmodat => {
                self.set_mode(notification, a as i32, process::read_path(notification.thread(), b))
            }
            libc::SYS_fchmod => {
                let path = std::fs::read_link(format!("/proc/{}/fd/{}", notification.thread(), a as u32));
                self.set_mode(notification, libc::AT_FDCWD, path)
            }
            libc::SYS_linkat => self.link(notification, (a, b), (c, d)),
            libc::SYS_symlinkat => self.link(notification, (CWD, a), (b, c)),
            libc::SYS_openat => return open(a, b, c),
            libc::SYS_openat2 => {
                // The flags are the first field of `struct open_how`. If they can't be read, the kernel reports the
                // error.
                let mut flags = [0; 8];
                match notification.read(c, &mut flags).map(|()| u64::from_ne_bytes(flags)) {
                    Ok(flags) if flags as i32 & filter::WRITE_FLAGS != 0 => {
                        return open(a, b, flags);
                    }
                    _ => SyscallReply::Continue,
                }
            }
            libc::SYS_truncate => self.truncate(notification, a)?,
            libc::SYS_unlinkat => self.unlink(notification, (a, b))?,
            filter::RENAMEAT => self.rename(notification, (a, b), (c, d), 0)?,
            libc::SYS_renameat2 => self.rename(notification, (a, b), (c, d), e as u32)?,
            libc::SYS_prlimit64 if a == 0 => self.set_limit(notification, c, d),
            libc::SYS_prlimit64 => SyscallReply::Continue,
            libc::SYS_setuid => self.check_user(notification, a as u32),
            libc::SYS_setreuid | libc::SYS_setresuid => self.check_user(notification, b as u32),
            libc::SYS_rt_sigaction => add_restart_flag(notification, b),
            libc::SYS_close_range => self.close_range(notification),
            call => self.on_descriptor(notification, call)?,
        }))
    }
}

/// Adds `SA_RESTART` to the `struct sigaction` at an address, which the C library has built for this call. If that
/// fails, the handler is installed unchanged.
fn add_restart_flag(notification: &Notification<'_>, action: u64) -> SyscallReply {
    let mut fields = [[0; 8]; 2];
    if notification.read(action, fields.as_flattened_mut()).is_ok() {
        let [handler, flags] = fields.map(u64::from_ne_bytes);
        if handler > libc::SIG_IGN as u64 {
            let _ = notification.write(action + 8, &(flags | libc::SA_RESTART as u64).to_ne_bytes());
        }
    }
    SyscallReply::Continue
}
