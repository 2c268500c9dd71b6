//! A process of the program: its memory, and the files of replicated databases that it has open.
//!
//! `/proc` is accessed by the calling thread's id, because the main thread's entries are empty once it has exited.

use super::credentials::with_descriptor_limit;
use super::database::SupervisedDb;
use super::filter::ReservedFds;
use super::locks::IndexLocks;
use super::notification::Notification;
use super::paths::{DbFile, FileKind};
use nix::errno::Errno;
use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::uio::{RemoteIoVec, process_vm_readv, process_vm_writev};
use nix::unistd::Pid;
use procfs_core::{FromRead as _, LoadAverage};
use quire_node_util::lock::lock;
use quire_node_util::process::is_stopped;
use quire_vfs::gate::lock::is_marked_in;
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

/// Interval of the watchdog for lost unlocks, in milliseconds.
const WATCHDOG_INTERVAL_MS: u8 = 200;
/// How long SQLite may take to close a WAL after it was refused the exclusive lock.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest path that a system call takes.
const MAX_PATH: usize = 4096;
/// File names of the extension and of the `quire` binary.
const EXTENSION: &str = "libquire_vfs";
const QUIRE: &str = "quire";

/// A file of a database that the program has open.
pub(super) struct OpenFile {
    pub(super) kind: FileKind,
    pub(super) database: Arc<SupervisedDb>,
    /// For a WAL, a duplicate that shares the file position with the program, as some drivers use `write(2)`. For a
    /// wal-index, the supervisor's own descriptor for locking reader slots.
    pub(super) file: Option<File>,
    /// For a wal-index, the locks held through this descriptor.
    pub(super) locks: Mutex<IndexLocks>,
    /// The name by which a main file was opened, until a WAL is opened by that name.
    pub(super) awaits_wal: Mutex<Option<PathBuf>>,
}

impl OpenFile {
    pub(super) fn new(kind: FileKind, database: Arc<SupervisedDb>, file: Option<File>) -> OpenFile {
        OpenFile { kind, database, file, locks: Mutex::default(), awaits_wal: Mutex::default() }
    }
}

/// An open file that stands for a database that doesn't exist yet.
pub(super) struct EmptyFile {
    pub(super) target: DbFile,
    /// The name by which the file was opened.
    pub(super) name: PathBuf,
    /// Whether it was opened with `O_TRUNC`, as for a copy.
    pub(super) truncates: bool,
}

/// What a descriptor of the program refers to.
#[derive(Clone)]
pub(super) enum TrackedFd {
    File(Arc<OpenFile>),
    /// The empty file of a database that is created at the first lock.
    Empty(Arc<EmptyFile>),
    /// The descriptor of a database's gate lock, which the program must not close. Once the database is closed, the
    /// next gate lock reuses the descriptor number.
    Gate(Weak<SupervisedDb>),
    /// The [`tether`], which the program must not close either.
    Tether,
}

pub(super) struct Process {
    pub(super) pid: u32,
    reserved_fds: ReservedFds,
    /// The process's `/proc/PID/mem`. Reads fail once the process has exec'd another program.
    memory: File,
    tracked: Mutex<HashMap<u32, TrackedFd>>,
    /// Databases by device and inode of the main file.
    databases: Mutex<HashMap<(u64, u64), Weak<SupervisedDb>>>,
    /// Held while a database is opened, which may take long.
    pub(super) opening: Mutex<()>,
    tether: UnixStream,
}

/// Reads memory of a thread's process, up to the end of `out` or of what is mapped.
pub(super) fn read(thread: u32, at: u64, out: &mut [u8]) -> io::Result<usize> {
    let remote = [RemoteIoVec { base: at as usize, len: out.len() }];
    Ok(process_vm_readv(Pid::from_raw(thread as i32), &mut [IoSliceMut::new(out)], &remote)?)
}

/// Fills `out` from memory of a thread's process.
pub(super) fn read_all(thread: u32, at: u64, out: &mut [u8]) -> io::Result<()> {
    match read(thread, at, out)? {
        n if n == out.len() => Ok(()),
        _ => Err(Errno::EFAULT.into()),
    }
}

/// Writes to memory of a thread's process.
pub(super) fn write_all(thread: u32, at: u64, bytes: &[u8]) -> io::Result<()> {
    let remote = [RemoteIoVec { base: at as usize, len: bytes.len() }];
    match process_vm_writev(Pid::from_raw(thread as i32), &[IoSlice::new(bytes)], &remote)? {
        n if n == bytes.len() => Ok(()),
        _ => Err(Errno::EFAULT.into()),
    }
}

/// Reads up to `len` bytes of a thread's memory, stopping at the first unmapped page.
pub(super) fn read_mapped(thread: u32, at: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    let mut filled = 0;
    while filled < len {
        // A read that extends into an unmapped page may fail entirely.
        let next = at + filled as u64;
        let end = len.min(filled + 4096 - next as usize % 4096);
        match read(thread, next, &mut bytes[filled..end]) {
            Ok(0) | Err(_) => break,
            Ok(n) => filled += n,
        }
    }
    bytes.truncate(filled);
    bytes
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

/// The id of the newest process or thread on this machine; 0 if it is unknown.
pub(super) fn last_pid() -> u32 {
    LoadAverage::from_file("/proc/loadavg").map_or(0, |load| load.latest_pid)
}

/// What a process has mapped.
pub(super) struct Mappings(String);

impl Mappings {
    pub(super) fn of(thread: u32) -> io::Result<Mappings> {
        Ok(Mappings(String::from_utf8_lossy(&std::fs::read(format!("/proc/{thread}/maps"))?).into_owned()))
    }

    /// The addresses of the private, writable mappings, which include all heaps.
    pub(super) fn private_writable(&self) -> impl Iterator<Item = Range<u64>> {
        self.0.lines().filter_map(|line| {
            let (addresses, rest) = line.split_once(' ')?;
            let (start, end) = addresses.split_once('-')?;
            let range = u64::from_str_radix(start, 16).ok()?..u64::from_str_radix(end, 16).ok()?;
            matches!(rest.as_bytes(), [b'r', b'w', _, b'p', ..]).then_some(range)
        })
    }

    pub(super) fn has_extension(&self) -> bool {
        self.0.contains(EXTENSION)
    }

    /// Whether the extension has opened a database in the process.
    pub(super) fn has_opened(&self, main: &Path) -> bool {
        is_marked_in(&self.0, main)
    }

    pub(super) fn has_sqlcipher(&self) -> bool {
        self.0.contains("sqlcipher")
    }
}

/// Whether a thread belongs to a `quire` process, which talks to the node directly.
pub(super) fn is_quire(thread: u32) -> bool {
    let program = std::fs::read_link(format!("/proc/{thread}/exe")).unwrap_or_default();
    let name = program.file_name().unwrap_or_default();
    name == QUIRE || std::env::current_exe().is_ok_and(|own_program| own_program == program)
}

/// Makes the kernel kill a process when the supervisor exits for any reason. Otherwise the process would keep the gate
/// lock, and block all writers. The process holds `end` of a socket pair, which raises SIGKILL when the other end
/// closes.
fn tether(pid: u32, end: &UnixStream) -> io::Result<()> {
    /// `F_SETSIG`, which not every C library defines.
    const SET_SIGNAL: i32 = 10;
    for (command, value) in
        [(libc::F_SETOWN, pid as i32), (SET_SIGNAL, libc::SIGKILL), (libc::F_SETFL, libc::O_ASYNC)]
    {
        // SAFETY: these commands take a number.
        Errno::result(unsafe { libc::fcntl(end.as_raw_fd(), command, value) })?;
    }
    Ok(())
}

impl Process {
    /// Registers the calling process, and ties it to the supervisor by a [`tether`].
    pub(super) fn new(
        notification: &Notification<'_>,
        pid: u32,
        reserved_fds: ReservedFds,
    ) -> io::Result<Process> {
        let memory = File::open(format!("/proc/{}/mem", notification.thread()))?;
        let (supervisor_end, program_end) = UnixStream::pair()?;
        let (tracked, databases, opening) = Default::default();
        let process =
            Process { pid, reserved_fds, memory, tracked, databases, opening, tether: supervisor_end };
        process.install_fd(notification, TrackedFd::Tether, |number| {
            notification.add_fd(program_end.as_fd(), number)
        })?;
        // Do this last: from here on, dropping the `Process` kills the process.
        tether(pid, &program_end)?;
        Ok(process)
    }

    /// Whether a known thread still belongs to this process, as thread ids are reused.
    pub(super) fn has_thread(&self, thread: u32) -> bool {
        // SAFETY: takes only integers, and signal 0 only checks that the thread exists.
        let result = unsafe { libc::syscall(libc::SYS_tgkill, self.pid, thread, 0) };
        Errno::result(result) != Err(Errno::ESRCH)
    }

    /// Whether the process still runs the same program. `at` is an address in that program.
    pub(super) fn runs_same_program(&self, at: u64) -> bool {
        self.memory.read_at(&mut [0], at).is_ok_and(|n| n == 1)
    }

    /// What the descriptor `number` refers to, if it is tracked.
    pub(super) fn tracked(&self, number: u32) -> Option<TrackedFd> {
        lock(&self.tracked).get(&number).cloned()
    }

    /// The tracked descriptors from `first` to `last`.
    pub(super) fn tracked_in_range(&self, first: u32, last: u32) -> Vec<u32> {
        lock(&self.tracked).keys().copied().filter(|number| (first..=last).contains(number)).collect()
    }

    pub(super) fn track(&self, number: u32, tracked: TrackedFd) {
        lock(&self.tracked).insert(number, tracked);
    }

    pub(super) fn forget(&self, number: u32) {
        lock(&self.tracked).remove(&number);
    }

    /// Whether the process has an intercepted descriptor of this database's WAL.
    pub(super) fn has_wal(&self, database: &Arc<SupervisedDb>) -> bool {
        let is_database_wal = |tracked: &TrackedFd| match tracked {
            TrackedFd::File(open) => open.kind == FileKind::Wal && Arc::ptr_eq(&open.database, database),
            TrackedFd::Empty(_) | TrackedFd::Gate(_) | TrackedFd::Tether => false,
        };
        lock(&self.tracked).values().any(is_database_wal)
    }

    /// Whether a connection of the process has a transaction on a database.
    pub(super) fn is_reading(&self, database: &Arc<SupervisedDb>) -> bool {
        let is_reader =
            |open: &OpenFile| Arc::ptr_eq(&open.database, database) && lock(&open.locks).is_reading();
        lock(&self.tracked)
            .values()
            .any(|tracked| matches!(tracked, TrackedFd::File(open) if is_reader(open)))
    }

    /// Whether the process has a database's file open since before the database was created.
    pub(super) fn has_empty(&self, main: &Path) -> bool {
        lock(&self.tracked)
            .values()
            .any(|it| matches!(it, TrackedFd::Empty(empty) if empty.target.has_main(main)))
    }

    /// Reports exclusive locks that were refused, and that no closing connection has requested.
    pub(super) fn report_refused_modes(&self, has_ended: bool) {
        let databases: Vec<_> = lock(&self.databases).values().filter_map(Weak::upgrade).collect();
        for database in databases {
            database
                .report_refused_mode(|waited| has_ended || waited > CLOSE_TIMEOUT && !is_stopped(self.pid));
        }
    }

    /// The process's main files that were opened by this name, and have no WAL yet.
    pub(super) fn awaiting_wal(&self, name: &Path) -> Vec<Arc<OpenFile>> {
        let awaiting = |tracked: &TrackedFd| match tracked {
            TrackedFd::File(open) if lock(&open.awaits_wal).as_deref() == Some(name) => Some(open.clone()),
            _ => None,
        };
        lock(&self.tracked).values().filter_map(awaiting).collect()
    }

    /// Whether the process has a duplicate of the descriptor of a database's gate lock.
    pub(super) fn has_gate(&self, database: &Arc<SupervisedDb>) -> bool {
        lock(&self.tracked)
            .values()
            .any(|tracked| matches!(tracked, TrackedFd::Gate(of) if of.as_ptr() == Arc::as_ptr(database)))
    }

    /// Installs a copy of a database's gate lock in the process, replacing any earlier copy.
    pub(super) fn install_gate_lock(
        &self,
        notification: &Notification<'_>,
        database: &Arc<SupervisedDb>,
        gate: BorrowedFd<'_>,
    ) -> io::Result<()> {
        let (tracked, add_fd) =
            (TrackedFd::Gate(Arc::downgrade(database)), |number| notification.add_fd(gate, number));
        let mut all = lock(&self.tracked);
        let gates = all.iter().filter_map(|(number, tracked)| match tracked {
            TrackedFd::Gate(of) => Some((*number, of)),
            TrackedFd::File(_) | TrackedFd::Empty(_) | TrackedFd::Tether => None,
        });
        let existing_gate = gates.clone().find(|(_, of)| of.as_ptr() == Arc::as_ptr(database));
        let Some((number, _)) =
            existing_gate.or_else(|| gates.clone().find(|(_, of)| of.strong_count() == 0))
        else {
            drop(all);
            return self.install_fd(notification, tracked, add_fd);
        };
        add_fd_beyond_limit(notification, number, add_fd)?;
        all.insert(number, tracked);
        Ok(())
    }

    /// Picks a free descriptor number, and calls `add_fd` to install a file under it. Concurrent calls are serialized.
    pub(super) fn install_fd(
        &self,
        notification: &Notification<'_>,
        tracked: TrackedFd,
        add_fd: impl Fn(u32) -> nix::Result<()>,
    ) -> io::Result<()> {
        let mut all = lock(&self.tracked);
        let is_free = |number: &u32| {
            !all.contains_key(number)
                && std::fs::symlink_metadata(format!("/proc/{}/fd/{number}", notification.thread())).is_err()
        };
        // The program's own opens take the lowest free number, and could take the chosen one before `add_fd` runs. So
        // search from the top of a range that the program hasn't reached, or else of the highest range.
        let ranges = self.reserved_fds.ranges().iter();
        let unreached = ranges.clone().filter(|range| is_free(&range.start));
        let mut error = Errno::EMFILE;
        for number in unreached.chain(ranges.rev()).filter_map(|range| range.clone().rev().find(is_free)) {
            match add_fd_beyond_limit(notification, number, &add_fd) {
                Ok(()) => {
                    all.insert(number, tracked);
                    return Ok(());
                }
                // The program has lowered its hard limit.
                Err(Errno::EPERM) => {}
                Err(other) => {
                    error = other;
                    break;
                }
            }
        }
        Err(error.into())
    }

    /// The database with this main file, if the process has it open already.
    pub(super) fn database(&self, main: &Path) -> Option<Arc<SupervisedDb>> {
        let found = main.metadata().ok()?;
        let mut databases = lock(&self.databases);
        databases.retain(|_, database| database.strong_count() > 0);
        databases.get(&(found.dev(), found.ino()))?.upgrade()
    }

    pub(super) fn register_database(&self, main: &Path, database: &Arc<SupervisedDb>) {
        if let Ok(found) = main.metadata() {
            lock(&self.databases).insert((found.dev(), found.ino()), Arc::downgrade(database));
        }
    }

    /// The wal-index descriptors through which the process holds locks that block others.
    pub(super) fn blocking_files(&self) -> Vec<Arc<OpenFile>> {
        let blocking = |tracked: &TrackedFd| match tracked {
            TrackedFd::File(open) if lock(&open.locks).blocks_others() => Some(open.clone()),
            _ => None,
        };
        lock(&self.tracked).values().filter_map(blocking).collect()
    }

    /// Waits until the process has exited, or has exec'd another program. Calls `tick` regularly meanwhile.
    pub(super) fn wait(&self, tick: impl Fn()) {
        // SAFETY: `pidfd_open` takes only integers, and returns a new descriptor.
        let end = unsafe {
            let end = libc::syscall(libc::SYS_pidfd_open, self.pid, 0);
            (end >= 0).then(|| OwnedFd::from_raw_fd(end as i32))
        };
        // The tether also signals the exit, unless a forked child holds a copy.
        let mut polled = vec![PollFd::new(self.tether.as_fd(), PollFlags::empty())];
        polled.extend(end.as_ref().map(|end| PollFd::new(end.as_fd(), PollFlags::POLLIN)));
        while matches!(poll(&mut polled, PollTimeout::from(WATCHDOG_INTERVAL_MS)), Ok(0) | Err(Errno::EINTR))
        {
            tick();
        }
    }

    /// Releases locks of a process that has ended, as a forked child may still have the files open.
    pub(super) fn end(&self) {
        // Release the `tracked` mutex first: a call that holds a database's state may be waiting for it.
        let all = std::mem::take(&mut *lock(&self.tracked));
        for tracked in all.into_values() {
            if let TrackedFd::File(open) = tracked {
                open.database.end();
            }
        }
    }
}

/// Calls `add_fd`, and temporarily raises the program's descriptor limit if `number` exceeds it. The kernel checks the
/// limit only when a descriptor is created.
fn add_fd_beyond_limit(
    notification: &Notification<'_>,
    number: u32,
    add_fd: impl Fn(u32) -> nix::Result<()>,
) -> nix::Result<()> {
    match add_fd(number) {
        Err(Errno::EBADF) => {
            with_descriptor_limit(notification.thread(), u64::from(number) + 1, || add_fd(number))
        }
        done => done,
    }
}
