//! A process of the program: its memory, and the files of replicated databases that it has open.

use super::database::SupervisedDb;
use super::filter::Range;
use super::paths::FileKind;
use crate::core::lock::lock;
use nix::errno::Errno;
use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::resource::Resource;
use nix::sys::uio::{RemoteIoVec, process_vm_readv};
use nix::unistd::Pid;
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU8};
use std::sync::{Arc, Mutex, Weak};

/// The longest path that a system call takes.
const MAX_PATH: usize = 4096;
/// File names of the extension and of this program.
const EXTENSION: &str = "libquire_vfs";
const QUIRE: &str = "quire";

/// A file of a database that the program has open.
pub(super) struct OpenFile {
    pub(super) kind: FileKind,
    pub(super) database: Arc<SupervisedDb>,
    /// A WAL. The file shares its position with the program, as some drivers write at the position.
    pub(super) file: Option<File>,
    /// An index: the reader slots that were locked through it, and whether WRITE was.
    pub(super) slots: AtomicU8,
    pub(super) writes: AtomicBool,
}

impl OpenFile {
    pub(super) fn new(kind: FileKind, database: Arc<SupervisedDb>, file: Option<File>) -> OpenFile {
        OpenFile { kind, database, file, slots: AtomicU8::new(0), writes: AtomicBool::new(false) }
    }
}

/// The file that a descriptor number means.
#[derive(Clone)]
pub(super) enum Held {
    File(Arc<OpenFile>),
    /// The gate lock, which the program must not close.
    Ours,
}

pub(super) struct Process {
    pub(super) pid: u32,
    /// An open file of its memory. It fails once the process runs another program.
    memory: File,
    held: Mutex<HashMap<u32, Held>>,
    /// Databases by device and inode of the main file.
    databases: Mutex<HashMap<(u64, u64), Weak<SupervisedDb>>>,
    /// Held while a database is opened, which may take long.
    pub(super) opening: Mutex<()>,
    tether: UnixStream,
}

/// Reads memory of a thread's process, up to the end of `out` or of what is mapped.
fn read(thread: u32, at: u64, out: &mut [u8]) -> io::Result<usize> {
    let there = [RemoteIoVec { base: at as usize, len: out.len() }];
    Ok(process_vm_readv(Pid::from_raw(thread as i32), &mut [IoSliceMut::new(out)], &there)?)
}

/// Fills `out` from memory of a thread's process.
pub(super) fn read_all(thread: u32, at: u64, out: &mut [u8]) -> io::Result<()> {
    match read(thread, at, out)? {
        n if n == out.len() => Ok(()),
        _ => Err(Errno::EFAULT.into()),
    }
}

/// The path that a thread passes to a system call.
pub(super) fn read_path(thread: u32, at: u64) -> io::Result<PathBuf> {
    let mut text = Vec::new();
    while text.len() < MAX_PATH {
        // Doesn't read across a page boundary, as the next page may be missing.
        let next = at + text.len() as u64;
        let mut piece = [0; 256];
        let n = read(thread, next, &mut piece[..(256 - next as usize % 256)])?;
        match piece[..n].iter().position(|byte| *byte == 0) {
            Some(end) => {
                text.extend_from_slice(&piece[..end]);
                return Ok(std::ffi::OsString::from_vec(text).into());
            }
            None if n == 0 => return Err(Errno::EFAULT.into()),
            None => text.extend_from_slice(&piece[..n]),
        }
    }
    Err(Errno::ENAMETOOLONG.into())
}

/// The process that a thread belongs to.
pub(super) fn process_of(thread: u32) -> io::Result<u32> {
    let status = std::fs::read_to_string(format!("/proc/{thread}/status"))?;
    let pid = status.lines().find_map(|line| line.strip_prefix("Tgid:")?.trim().parse().ok());
    pid.ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Whether a process uses the node itself: it has loaded the extension before opening a database, or it is a
/// `quire`.
pub(super) fn asks_itself(pid: u32) -> bool {
    is_quire(pid)
        || std::fs::read_to_string(format!("/proc/{pid}/maps")).is_ok_and(|maps| maps.contains(EXTENSION))
}

pub(super) fn is_quire(pid: u32) -> bool {
    let program = std::fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
    let name = program.file_name().unwrap_or_default();
    name == QUIRE || std::env::current_exe().is_ok_and(|own| own == program)
}

/// Opens a file with the rights of the program's thread, which may be another user's.
pub(super) fn open_as(thread: u32, open: impl FnOnce() -> io::Result<File> + Send) -> io::Result<File> {
    let status = std::fs::read_to_string(format!("/proc/{thread}/status"))?;
    let numbers = |name: &str| -> Vec<libc::gid_t> {
        let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
        line.split_whitespace().filter_map(|number| number.parse().ok()).collect()
    };
    // The last of the four user ids counts for files.
    let (user, group, groups) = (numbers("Uid:"), numbers("Gid:"), numbers("Groups:"));
    let (Some(&user), Some(&group)) = (user.last(), group.last()) else { return open() };
    if user == nix::unistd::geteuid().as_raw() || !nix::unistd::geteuid().is_root() {
        return open();
    }
    // A thread of its own gets these rights, and ends after that.
    let as_user = move || {
        // SAFETY: these calls take numbers and a list of them, and concern this thread alone.
        let changed = unsafe {
            let set = libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr());
            libc::syscall(libc::SYS_setfsgid, group);
            libc::syscall(libc::SYS_setfsuid, user);
            // It returns the previous id, and never an error.
            set == 0 && libc::syscall(libc::SYS_setfsuid, -1) == i64::from(user)
        };
        if changed { open() } else { Err(Errno::EACCES.into()) }
    };
    std::thread::scope(|scope| scope.spawn(as_user).join()).unwrap_or_else(|_| Err(Errno::EIO.into()))
}

/// Makes a pipe by which the kernel kills a process when this one ends, however it ends. Otherwise the
/// process would keep the gate lock, and nobody could write. The process has one end, which raises a signal
/// there once the other end is closed.
fn tether(pid: u32) -> io::Result<(UnixStream, UnixStream)> {
    /// `F_SETSIG`, which isn't in every C library's list.
    const SET_SIGNAL: i32 = 10;
    let (ours, theirs) = UnixStream::pair()?;
    for (command, value) in
        [(libc::F_SETOWN, pid as i32), (SET_SIGNAL, libc::SIGKILL), (libc::F_SETFL, libc::O_ASYNC)]
    {
        // SAFETY: these commands take a number.
        Errno::result(unsafe { libc::fcntl(theirs.as_raw_fd(), command, value) })?;
    }
    Ok((ours, theirs))
}

impl Process {
    /// Registers a process, and ties it to this one: `give` puts the other end of the [`tether`] into it.
    pub(super) fn new(
        pid: u32,
        give: impl FnOnce(&Process, BorrowedFd<'_>) -> io::Result<()>,
    ) -> io::Result<Process> {
        let memory = File::open(format!("/proc/{pid}/mem"))?;
        let (ours, theirs) = tether(pid)?;
        let (held, databases) = Default::default();
        let process = Process { pid, memory, held, databases, opening: Mutex::default(), tether: ours };
        give(&process, theirs.as_fd())?;
        Ok(process)
    }

    /// Whether a known thread still belongs to this process, as numbers are reused.
    pub(super) fn has(&self, thread: u32) -> bool {
        // SAFETY: takes numbers; signal 0 is none.
        let told = unsafe { libc::syscall(libc::SYS_tgkill, self.pid, thread, 0) };
        Errno::result(told) != Err(Errno::ESRCH)
    }

    /// Whether it still runs the same program. `at` is an address in that program.
    pub(super) fn is_same(&self, at: u64) -> bool {
        self.memory.read_at(&mut [0], at).is_ok_and(|n| n == 1)
    }

    /// The file under a number.
    pub(super) fn held(&self, number: u32) -> Option<Held> {
        lock(&self.held).get(&number).cloned()
    }

    /// All known numbers from this one on.
    pub(super) fn held_from(&self, first: u32, last: u32) -> Vec<u32> {
        lock(&self.held).keys().copied().filter(|number| (first..=last).contains(number)).collect()
    }

    pub(super) fn hold(&self, number: u32, held: Held) {
        lock(&self.held).insert(number, held);
    }

    pub(super) fn forget(&self, number: u32) {
        lock(&self.held).remove(&number);
    }

    /// Whether it has a WAL of this database open whose writes come here.
    pub(super) fn has_wal(&self, database: &Arc<SupervisedDb>) -> bool {
        let is_one = |held: &Held| match held {
            Held::File(open) => open.kind == FileKind::Wal && Arc::ptr_eq(&open.database, database),
            Held::Ours => false,
        };
        lock(&self.held).values().any(is_one)
    }

    /// Gives it a descriptor under a free number. `put` does that, while no other thread gets one.
    pub(super) fn give(
        &self,
        range: Range,
        held: Held,
        mut put: impl FnMut(u32) -> nix::Result<()>,
    ) -> io::Result<u32> {
        let mut all = lock(&self.held);
        let is_free = |number: &u32| {
            !all.contains_key(number)
                && std::fs::symlink_metadata(format!("/proc/{}/fd/{number}", self.pid)).is_err()
        };
        let number = (range.first..range.end).find(is_free).ok_or(Errno::EMFILE)?;
        match put(number) {
            // The number exceeds the program's limit, which the kernel checks only at this moment.
            Err(Errno::EBADF) => with_limit(self.pid, range, || put(number))?,
            done => done?,
        }
        all.insert(number, held);
        Ok(number)
    }

    /// The database with this main file, if the process has it open already.
    pub(super) fn database(&self, main: &Path) -> Option<Arc<SupervisedDb>> {
        let found = main.metadata().ok()?;
        let mut databases = lock(&self.databases);
        databases.retain(|_, database| database.strong_count() > 0);
        databases.get(&(found.dev(), found.ino()))?.upgrade()
    }

    pub(super) fn opened(&self, main: &Path, database: &Arc<SupervisedDb>) {
        if let Ok(found) = main.metadata() {
            lock(&self.databases).insert((found.dev(), found.ino()), Arc::downgrade(database));
        }
    }

    /// Waits until the process has ended, or runs another program.
    pub(super) fn wait(&self) {
        // SAFETY: takes numbers, and returns a new descriptor.
        let end = unsafe {
            let end = libc::syscall(libc::SYS_pidfd_open, self.pid, 0);
            (end >= 0).then(|| OwnedFd::from_raw_fd(end as i32))
        };
        // The tether shows it as well, unless a forked child has a copy.
        let mut polled = vec![PollFd::new(self.tether.as_fd(), PollFlags::empty())];
        polled.extend(end.as_ref().map(|end| PollFd::new(end.as_fd(), PollFlags::POLLIN)));
        while matches!(poll(&mut polled, PollTimeout::NONE), Ok(0) | Err(Errno::EINTR)) {}
    }

    /// Releases locks of a process that has ended, as a forked child may still have the files open.
    pub(super) fn end(&self) {
        for held in lock(&self.held).drain() {
            if let (_, Held::File(open)) = held {
                open.database.end();
            }
        }
    }
}

/// Runs a function while a process may use the numbers of a range.
fn with_limit(pid: u32, range: Range, put: impl FnOnce() -> nix::Result<()>) -> nix::Result<()> {
    let set = |new: Option<&libc::rlimit>| {
        let mut before = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
        let new = new.map_or(std::ptr::null(), std::ptr::from_ref);
        // SAFETY: reads `new`, if there is one, and writes `before`.
        let done = unsafe { libc::prlimit(pid as i32, Resource::RLIMIT_NOFILE as _, new, &raw mut before) };
        Errno::result(done).map(|_| before)
    };
    let before = set(None)?;
    set(Some(&libc::rlimit { rlim_cur: before.rlim_cur.max(range.end.into()), ..before }))?;
    let done = put();
    set(Some(&before))?;
    done
}
