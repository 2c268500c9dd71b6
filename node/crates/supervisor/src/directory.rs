//! Finds the databases that a program creates, renames and deletes below the directory of `--dir`.
//!
//! A new database has to be replicated when it is opened: SQLite remembers the inode, so the file can't be exchanged
//! later. The file is still empty then, and neither its name nor the open flags identify it as a database. But SQLite
//! keeps a database's name in one allocation with those of its journal and its WAL (`sqlite3_filename_journal`), and
//! passes a pointer into that allocation to the kernel:
//!
//! ```text
//! NAME \0 URI parameters \0 NAME-journal \0 NAME-wal \0
//! ```
//!
//! A SQLite that copies the name first isn't recognized. Its attempt to open the journal or the WAL is then refused.

use super::Supervisor;
use super::credentials::as_user_of;
use super::kernel::SyscallReply;
use super::notification::Notification;
use super::paths::{self, DirEntry, FileKind};
use super::process::{self, read_mapped};
use nix::errno::Errno;
use nix::libc;
use nix::unistd::{AccessFlags, UnlinkatFlags, access, unlinkat};
use quire_node_util::header::has_sqlite_header;
use quire_vfs::shim::report;
use std::ffi::CString;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The maximum length of URI parameters between the names of a database and its journal.
const MAX_PARAMETERS: usize = 4096;

const HARD_LINKS: &[libc::c_long] = &[
    libc::SYS_linkat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_link,
];

/// The error of a [`ManagedDirectory`], which the supervisor shows to the user.
pub type DirectoryError = Box<dyn std::error::Error + Send + Sync>;

/// Why a database below the directory can't be replicated.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReplicateError {
    #[error(transparent)]
    Directory(DirectoryError),
    #[error(
        "{} is not replicated: it was renamed while it was open, or quire run doesn't recognize this SQLite. Restart \
         quire run, which imports a database with content; name a new one with --db; or exclude it with --ignore",
        .0.display()
    )]
    Unrecognized(PathBuf),
}

/// A directory whose SQLite databases are all replicated. Paths are absolute, and only their last component may be a
/// symlink.
pub trait ManagedDirectory: Send + Sync {
    /// The directory's path.
    fn root(&self) -> &Path;

    /// Whether a database at this path is to be replicated.
    fn covers(&self, path: &Path) -> bool;

    /// Replaces the path with a link to a replicated database, importing the file at that path if there is one.
    fn replicate(&self, path: &Path, claim: Option<u64>) -> Result<(), DirectoryError>;

    /// Whether a path is a replicated database's file, or the link to one.
    fn is_database(&self, path: &Path) -> bool;

    /// Whether renaming or deleting at these paths changes the directory's replicated databases.
    fn is_affected_by(&self, paths: &[PathBuf]) -> bool;

    /// Runs an operation that renames or deletes at these paths, and replicates the change to all nodes. Returns the
    /// operation's result.
    fn change(
        &self,
        paths: &[PathBuf],
        claim: Option<u64>,
        operation: &mut dyn FnMut() -> io::Result<()>,
    ) -> Result<io::Result<()>, DirectoryError>;
}

/// A path argument of a system call: its `dirfd`, and the address of the path string.
type PathArgument = (u64, u64);

/// The directory entry that a path argument of a thread's call names.
fn locate(thread: u32, (directory, address): PathArgument) -> Option<DirEntry> {
    paths::entry(thread, directory as i32, &process::read_path(thread, address).ok()?).ok()?
}

/// Whether the name at an address is followed by its journal's name, as when SQLite opens a database.
fn precedes_journal(thread: u32, address: u64, name: &Path) -> bool {
    let name = name.as_os_str().as_bytes();
    let journal = [b"\0", name, b"-journal\0"].concat();
    let following = read_mapped(thread, address + name.len() as u64, MAX_PARAMETERS + journal.len());
    following.windows(journal.len()).any(|found| found == journal)
}

/// Whether the name at an address follows a journal's name, as when SQLite opens a WAL.
fn follows_journal(thread: u32, address: u64) -> bool {
    const END: &[u8] = b"-journal\0";
    read_mapped(thread, address.saturating_sub(END.len() as u64), END.len()) == END
}

impl Supervisor {
    /// Handles the open of a file that isn't replicated yet; `name` is at `address` in the program. Returns whether the
    /// file is replicated now. Fails if SQLite would write a database below the directory without replication.
    pub(super) fn replicate(
        &self,
        notification: &Notification<'_>,
        entry: &DirEntry,
        (address, name): (u64, &Path),
        flags: i32,
    ) -> Result<bool, ReplicateError> {
        let (thread, (kind, main)) = (notification.thread(), FileKind::split(&entry.name));
        let Some(directory) = self.settings.directory.as_ref() else { return Ok(false) };
        let has_sqlite_flags = flags & (libc::O_ACCMODE | libc::O_TRUNC | libc::O_APPEND) == libc::O_RDWR;
        if !has_sqlite_flags {
            return Ok(false);
        }
        let path = entry.path_below(directory.root());
        let main = path.with_file_name(main);
        if !directory.covers(&main) || process::is_quire(thread) {
            return Ok(false);
        }
        if precedes_journal(thread, address, name) && directory.covers(&path) {
            let found = path.symlink_metadata();
            // Another thread has just replicated the path. Its link may still dangle, and SQLite's open refuses a link.
            if found.as_ref().is_ok_and(|found| found.is_symlink()) {
                return Ok(true);
            }
            // Leave opens that would fail anyway to the kernel.
            let is_refused = match &found {
                Ok(found) => found.is_dir() || flags & libc::O_EXCL != 0,
                Err(_) => flags & libc::O_CREAT == 0,
            };
            let must_be_writable = if found.is_ok() { &path } else { path.parent().unwrap_or(&path) };
            if is_refused
                || as_user_of(thread, None, || Ok(access(must_be_writable, AccessFlags::W_OK)?)).is_err()
            {
                return Ok(false);
            }
            return directory
                .replicate(&path, self.settings.claim)
                .map(|()| true)
                .map_err(ReplicateError::Directory);
        }
        let is_database = || {
            main.metadata().is_ok_and(|found| found.is_file() && found.len() == 0) || has_sqlite_header(&main)
        };
        match kind {
            // If this SQLite had opened the file for writing, it would already be replicated.
            FileKind::Wal if follows_journal(thread, address) && has_sqlite_header(&main) => {
                return Ok(false);
            }
            FileKind::Wal if follows_journal(thread, address) => {}
            FileKind::Wal | FileKind::Journal if is_database() => {}
            _ => return Ok(false),
        }
        Err(ReplicateError::Unrecognized(main))
    }

    pub(super) fn unlink(
        &self,
        notification: &Notification<'_>,
        path: PathArgument,
    ) -> io::Result<SyscallReply> {
        self.change(notification, [path], |[entry]| {
            Ok(unlinkat(&entry.directory, &*entry.name, UnlinkatFlags::NoRemoveDir)?)
        })
    }

    pub(super) fn rename(
        &self,
        notification: &Notification<'_>,
        from: PathArgument,
        to: PathArgument,
        flags: u32,
    ) -> io::Result<SyscallReply> {
        notification.yield_listener();
        // `mv` tries `RENAME_NOREPLACE` first. Fail early, so that nothing is imported for a rename that can't succeed.
        let exists =
            || locate(notification.thread(), to).is_some_and(|to| to.path().symlink_metadata().is_ok());
        if flags & libc::RENAME_NOREPLACE != 0
            && locate(notification.thread(), from).is_some_and(|from| from.path().is_file())
            && exists()
        {
            return Ok(SyscallReply::Fail(libc::EEXIST));
        }
        self.change(notification, [from, to], |[from, to]| {
            let (old, new) = (CString::new(from.name.as_bytes())?, CString::new(to.name.as_bytes())?);
            let (from, to) = (from.directory.as_raw_fd(), to.directory.as_raw_fd());
            // SAFETY: takes open descriptors, C strings and a number.
            Errno::result(unsafe {
                libc::syscall(libc::SYS_renameat2, from, old.as_ptr(), to, new.as_ptr(), flags)
            })?;
            Ok(())
        })
    }

    /// Refuses a second link to a replicated database below the directory. `cp -r` creates such a link, and the copy
    /// would share its content with the original.
    pub(super) fn link(
        &self,
        notification: &Notification<'_>,
        target: PathArgument,
        link: PathArgument,
    ) -> SyscallReply {
        notification.yield_listener();
        let thread = notification.thread();
        let (Some(directory), Some(target), Some(link)) =
            (&self.settings.directory, locate(thread, target), locate(thread, link))
        else {
            return SyscallReply::Continue;
        };
        let [target, link] = [&target, &link].map(|entry| entry.path_below(directory.root()));
        // A link to the app's own link is just an alias, as a symlink to an ordinary file would be.
        let is_alias = target.is_symlink() && !HARD_LINKS.contains(&notification.call().0.into());
        if is_alias
            || !directory.is_database(&target)
            || !directory.covers(&link)
            || process::is_quire(thread)
        {
            return SyscallReply::Continue;
        }
        report::log(&format!(
            "can't create {}: it would be a second link to a replicated database, not a copy. To copy a database, use \
             SQLite's backup: sqlite3 FILE '.backup COPY'",
            link.display()
        ));
        SyscallReply::Fail(libc::EPERM)
    }

    /// Runs a call on the program's behalf if it affects replicated databases, so that the cluster learns of it.
    fn change<const N: usize>(
        &self,
        notification: &Notification<'_>,
        arguments: [PathArgument; N],
        operation: impl Fn(&[DirEntry; N]) -> io::Result<()> + Sync,
    ) -> io::Result<SyscallReply> {
        notification.yield_listener();
        let thread = notification.thread();
        let mut entries = Vec::new();
        for (directory, address) in arguments {
            let Ok(path) = process::read_path(thread, address) else { return Ok(SyscallReply::Continue) };
            match paths::entry(thread, directory as i32, &path) {
                Err(error) if paths::is_transient(error) => return Err(error.into()),
                entry => entries.extend(entry.ok().flatten()),
            }
        }
        notification.check_pending()?;
        // If a path doesn't resolve, let the kernel report the error.
        let (Ok(entries), Some(directory)) = (<[DirEntry; N]>::try_from(entries), &self.settings.directory)
        else {
            return Ok(SyscallReply::Continue);
        };
        let paths = entries.each_ref().map(|entry| entry.path_below(directory.root()));
        if !directory.is_affected_by(&paths) || process::is_quire(thread) {
            return Ok(SyscallReply::Continue);
        }
        let mut run = || as_user_of(thread, None, || operation(&entries));
        match self.confirmations.change_directory(|| directory.change(&paths, self.settings.claim, &mut run))
        {
            Ok(result) => result.map(|()| SyscallReply::Done(0)),
            Err(why) => {
                report::log(&format!("can't rename or delete {}: {why}", paths[0].display()));
                Ok(SyscallReply::Fail(libc::EIO))
            }
        }
    }
}
