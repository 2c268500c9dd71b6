//! Handles calls on reserved descriptor numbers, and `truncate(2)`. A file that doesn't belong to a database is left to
//! the kernel.

use super::Supervisor;
use super::database::WriteOffset;
use super::filter::{DUP_CALLS, LOCK_COMMANDS, THIRD_ARG_FD_CALLS};
use super::kernel::SyscallReply;
use super::notification::Notification;
use super::open::log_refused_copy;
use super::paths::{self, FileKind, Resolved};
use super::process::{self, EmptyFile, Mappings, OpenFile, Process, TrackedFd};
use super::returning;
use nix::errno::Errno;
use nix::libc;
use quire_node_util::files::beside;
use quire_node_util::lock::lock;
use quire_vfs::shim::report;
use quire_vfs::shim::vfs::{EXTENSION, is_empty_file};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

/// The longest accepted write to a WAL. A driver may combine several frames in one write.
const MAX_WRITE: u64 = 1 << 20;

impl Supervisor {
    pub(super) fn on_descriptor(
        self: &Arc<Self>,
        notification: &Notification<'_>,
        call: libc::c_long,
    ) -> io::Result<SyscallReply> {
        let (_, args) = notification.call();
        let number = args[if THIRD_ARG_FD_CALLS.contains(&call) { 2 } else { 0 }] as u32;
        let caller = self.find_process(notification.thread());
        let tracked = caller.and_then(|process| Some((process.tracked(number)?, process)));
        let is_lock = call == libc::SYS_fcntl && LOCK_COMMANDS.contains(&(args[1] as i32));
        let (process, open) = match (tracked, call) {
            (Some((TrackedFd::Empty(empty), _)), _) if is_lock => {
                let (process, open) = self.inherited(notification, number)?.ok_or(Errno::EIO)?;
                *lock(&open.awaits_wal) = Some(empty.name.clone());
                (process, open)
            }
            (Some((TrackedFd::Empty(_), process)), libc::SYS_close) => {
                process.forget(number);
                return Ok(SyscallReply::Continue);
            }
            (Some((TrackedFd::Empty(empty), _)), _) => return Ok(on_empty_file(&empty, call, args)),
            (Some((TrackedFd::File(_), process)), libc::SYS_close) => {
                close(notification, &process, number);
                return Ok(SyscallReply::Continue);
            }
            (Some((TrackedFd::File(open), process)), _) => (process, open),
            (Some(_), libc::SYS_close) => return Ok(SyscallReply::Done(0)),
            // Forked children close descriptors of databases that they never use, so don't open a connection for that.
            (Some(_), _) | (None, libc::SYS_close) => return Ok(SyscallReply::Continue),
            (None, _) => match self.inherited(notification, number)? {
                Some(found) => found,
                None => return Ok(SyscallReply::Continue),
            },
        };
        let database = &open.database;
        let write_wal = |offset| {
            let (reply, position) = database.write_wal(notification, args[1], args[2] as usize, offset)?;
            if matches!(reply, SyscallReply::Fail(_)) {
                returning::kill_if_error_may_be_missed(notification, process.pid, &database.path());
            }
            io::Result::Ok((reply, position))
        };
        Ok(match (call, open.kind) {
            (_, FileKind::Index) if is_lock => {
                database.lock_index(notification, &process, &open, &read_lock(notification, args[2])?)
            }
            (_, FileKind::Main) if is_lock => {
                database.lock_file(notification, &process, &open, &read_lock(notification, args[2])?)
            }
            _ if is_lock => SyscallReply::Continue,
            (libc::SYS_ftruncate, FileKind::Wal) => database.truncate_wal(notification),
            (libc::SYS_pwrite64, FileKind::Wal) if args[2] <= MAX_WRITE => {
                write_wal(WriteOffset::Given(args[3]))?.0
            }
            (libc::SYS_write, FileKind::Wal) if args[2] <= MAX_WRITE => {
                // The program and the supervisor share the file's position.
                let mut file = open.file.as_ref().ok_or(Errno::EIO)?;
                let offset = WriteOffset::Position(file.stream_position()?);
                let (reply, position) = write_wal(offset)?;
                if let Some(position) = position {
                    file.seek(SeekFrom::Start(position))?;
                }
                reply
            }
            (libc::SYS_write | libc::SYS_pwrite64 | libc::SYS_ftruncate | libc::SYS_fallocate, kind) => {
                if kind == FileKind::Index {
                    return Ok(SyscallReply::Continue); // SQLite is extending the index.
                }
                // Only the node writes the database file.
                log_refused_copy(&database.path(), &database.path());
                SyscallReply::Fail(libc::EIO)
            }
            // SQLite uses none of the remaining calls, and their effect would bypass the node. A program that copies a
            // file with them falls back to plain writes.
            _ => SyscallReply::Fail(libc::EOPNOTSUPP),
        })
    }

    /// Refuses to truncate a database's file by its path, which is at `address`.
    pub(super) fn truncate(&self, notification: &Notification<'_>, address: u64) -> io::Result<SyscallReply> {
        notification.yield_listener();
        let thread = notification.thread();
        let Ok(path) = process::read_path(thread, address) else { return Ok(SyscallReply::Continue) };
        match paths::resolve(thread, libc::AT_FDCWD, &path, &self.links) {
            Ok(Resolved::Database(target)) => {
                log_refused_copy(&path, &target.path());
                Ok(SyscallReply::Fail(libc::EACCES))
            }
            Err(error) if paths::is_transient(error) => Ok(SyscallReply::Fail(error as i32)),
            Ok(_) | Err(_) => Ok(SyscallReply::Continue),
        }
    }

    pub(super) fn close_range(&self, notification: &Notification<'_>) -> SyscallReply {
        let (_, [first, last, flags, ..]) = notification.call();
        // With this flag, the descriptors are only marked close-on-exec.
        if flags & u64::from(libc::CLOSE_RANGE_CLOEXEC) == 0
            && let Some(process) = self.find_process(notification.thread())
        {
            for number in process.tracked_in_range(first as u32, last as u32) {
                close(notification, &process, number);
            }
        }
        SyscallReply::Continue
    }

    /// Registers a database file that the calling process inherited through a fork, or opened while it was empty.
    /// Returns `None` if the descriptor refers to another file.
    fn inherited(
        self: &Arc<Self>,
        notification: &Notification<'_>,
        number: u32,
    ) -> io::Result<Option<(Arc<Process>, Arc<OpenFile>)>> {
        let thread = notification.thread();
        let descriptor = format!("/proc/{thread}/fd/{number}");
        let Ok(link) = std::fs::read_link(&descriptor) else { return Ok(None) };
        let deleted = link.as_os_str().as_bytes().strip_suffix(b" (deleted)");
        let path = deleted.map_or(&*link, |path| Path::new(OsStr::from_bytes(path)));
        if Path::new(FileKind::split(path.as_os_str()).1).extension() != Some(OsStr::new(EXTENSION)) {
            return Ok(None);
        }
        notification.yield_listener();
        let target = match paths::resolve(thread, libc::AT_FDCWD, path, &self.links) {
            // The file was deleted, so no node manages it any more.
            Ok(Resolved::Database(_)) if deleted.is_some() => return Err(Errno::EIO.into()),
            Ok(Resolved::Database(target)) => target,
            Err(error) if paths::is_transient(error) => return Err(error.into()),
            Ok(_) | Err(_) => return Ok(None),
        };
        let (process, kind) = (self.register_process(notification)?, target.kind);
        let main = target.path();
        let database =
            self.database(notification, &process, target, is_empty_file(&main)).map_err(|why| {
                report::log(&format!("can't open {}: {why}", main.display()));
                io::Error::other(why)
            })?;
        // The node replaces an empty file that it can't use.
        if kind == FileKind::Main
            && std::fs::metadata(&descriptor)?.ino() != database.path().metadata()?.ino()
        {
            return Err(Errno::EIO.into());
        }
        if Mappings::of(thread)?.has_extension() {
            database.allow_extension();
        }
        let index = || File::options().read(true).write(true).open(beside(&database.path(), kind.suffix()));
        let supervisor_file = (kind == FileKind::Index).then(index).transpose()?;
        let open = Arc::new(OpenFile::new(kind, database, supervisor_file));
        process.track(number, TrackedFd::File(open.clone()));
        Ok(Some((process, open)))
    }
}

/// Handles a call other than a lock on the read-only descriptor of an empty file.
fn on_empty_file(empty: &EmptyFile, call: libc::c_long, args: [u64; 6]) -> SyscallReply {
    match call {
        libc::SYS_ftruncate if args[1] == 0 => SyscallReply::Done(0),
        libc::SYS_write if args[2] == 0 => SyscallReply::Done(0),
        // `touch` duplicates its descriptor. So does a shell's `>`, whose writes could then fail without a reason.
        _ if (DUP_CALLS.contains(&call) || call == libc::SYS_fcntl) && !empty.truncates => {
            SyscallReply::Continue
        }
        _ => {
            log_refused_copy(&empty.name, &empty.target.path());
            SyscallReply::Fail(libc::EACCES)
        }
    }
}

fn close(notification: &Notification<'_>, process: &Process, number: u32) {
    // Closing the wal-index releases all locks on it.
    if let Some(TrackedFd::File(open)) = process.tracked(number) {
        open.database.unlock_write(notification, process, &open);
        if open.kind == FileKind::Wal {
            open.database.close_wal(notification);
        }
    }
    process.forget(number);
}

/// Reads a `struct flock` from the program's memory.
fn read_lock(notification: &Notification<'_>, at: u64) -> io::Result<libc::flock> {
    let mut bytes = [0; size_of::<libc::flock>()];
    notification.read(at, &mut bytes)?;
    // SAFETY: the struct consists of integers, and has this size.
    Ok(unsafe { std::mem::transmute::<[u8; size_of::<libc::flock>()], libc::flock>(bytes) })
}
