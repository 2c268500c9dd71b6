//! Handles calls that open a file for writing. A replicated database's files are opened by the supervisor, and given to
//! the program under reserved descriptor numbers.
//!
//! A process may have both the extension and another SQLite. For each database, whichever opens it first determines the
//! handling. If the extension is first, the kernel opens the database's files, and the node's locks keep the other
//! SQLite from writing. Otherwise the supervisor opens all of the database's files, so that every write to the WAL
//! needs a grant.
//!
//! A database that doesn't exist yet is created at the program's first lock. Until then its file is empty, as it would
//! be with plain SQLite, and a program can create it with any flags.

use super::credentials::as_user_of;
use super::database::{AttachError, SupervisedDb};
use super::kernel::SyscallReply;
use super::notification::Notification;
use super::paths::{self, DbFile, FileKind, Resolved};
use super::process::{self, EmptyFile, Mappings, OpenFile, Process, TrackedFd};
use super::refusals::RefusalSubject;
use super::{CANT_OPEN, Supervisor};
use nix::errno::Errno;
use nix::libc;
use nix::unistd::geteuid;
use quire_node_util::files::beside;
use quire_node_util::lock::lock;
use quire_vfs::shim::{report, vfs};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

impl Supervisor {
    /// Handles an open of the path at `address`, relative to the descriptor `directory`.
    pub(super) fn open(
        self: &Arc<Self>,
        notification: &Notification<'_>,
        directory: i32,
        address: u64,
        flags: i32,
    ) -> io::Result<Option<SyscallReply>> {
        notification.yield_listener();
        let thread = notification.thread();
        let path = match process::read_path(thread, address) {
            Ok(path) => path,
            Err(error) if error.raw_os_error() == Some(libc::EPERM) => {
                let text = format!(
                    "can't read the memory of one of the app's processes, so it can read databases but not write them: \
                     {error}. Start it as the same user as quire run, without setuid or file capabilities"
                );
                if self.warn_once(&text) {
                    self.refusals.record(RefusalSubject::Process, text, false);
                }
                return Ok(Some(SyscallReply::Continue));
            }
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOMEM)) => return Err(error),
            Err(_) => return Ok(Some(SyscallReply::Continue)), // Let the kernel report the error.
        };
        notification.check_pending()?;
        let resolve = || paths::resolve(thread, directory, &path, &self.links);
        let (mut resolved, mut flags) = (resolve(), flags);
        if !self.matches_main_file(thread, &path, &resolved) {
            let shown = path.display();
            report::log(&format!(
                "can't open {shown}: its database was renamed or deleted while it was open; close it first"
            ));
            return Ok(Some(SyscallReply::Fail(CANT_OPEN)));
        }
        if let Ok(Resolved::Other(entry)) = &resolved {
            match self.replicate(notification, entry, (address, &path), flags) {
                Ok(true) => (resolved, flags) = (resolve(), flags & !libc::O_EXCL | libc::O_CREAT),
                Ok(false) => {}
                Err(why) => {
                    report::log(&format!("can't open {}: {why}", entry.path().display()));
                    return Ok(Some(SyscallReply::Fail(CANT_OPEN)));
                }
            }
        }
        Ok(Some(match resolved {
            Ok(Resolved::Database(_) | Resolved::MissingLink) if process::is_quire(thread) => {
                SyscallReply::Continue
            }
            Ok(Resolved::Database(target)) => return self.open_database(notification, &path, target, flags),
            Ok(Resolved::MissingLink) => {
                report::log(&report::replaced_link(&path));
                SyscallReply::Fail(CANT_OPEN)
            }
            // The path may be a database. If the kernel were left to open it, writes would bypass the node.
            Err(error) if paths::is_transient(error) => {
                if let Errno::EMFILE | Errno::ENFILE = error {
                    self.warn_of_limit(error);
                }
                // SQLite opens its files with `O_RDWR`.
                let is_sqlite = flags & libc::O_ACCMODE == libc::O_RDWR;
                SyscallReply::Fail(if is_sqlite { CANT_OPEN } else { error as i32 })
            }
            Ok(Resolved::Other(_) | Resolved::Directory) | Err(_) => SyscallReply::Continue,
        }))
    }

    /// Returns false if `path` is a WAL that may belong to a different database than the connection's main file. SQLite
    /// opens the WAL at its first read, by the name that it used for the main file. If the connection created the
    /// database, that name has since become a link, whose target may have changed.
    fn matches_main_file(&self, thread: u32, path: &Path, resolved: &nix::Result<Resolved>) -> bool {
        let (FileKind::Wal, main) = FileKind::split(path.as_os_str()) else { return true };
        let awaiting = self
            .find_process(thread)
            .map(|process| process.awaiting_wal(Path::new(main)))
            .unwrap_or_default();
        let is_same_database = |open: &Arc<OpenFile>| match resolved {
            Ok(Resolved::Database(target)) => target.has_main(&open.database.path()),
            Ok(_) => false,
            Err(_) => true, // The WAL won't be opened anyway.
        };
        let is_match = awaiting.iter().all(is_same_database);
        if let Some(open) = awaiting.first().filter(|_| is_match && resolved.is_ok()) {
            lock(&open.awaits_wal).take();
        }
        is_match
    }

    fn open_database(
        self: &Arc<Self>,
        notification: &Notification<'_>,
        path: &Path,
        target: DbFile,
        flags: i32,
    ) -> io::Result<Option<SyscallReply>> {
        let (thread, main, kind) = (notification.thread(), target.path(), target.kind);
        self.has_used_database.store(true, Relaxed);
        self.refusals.record_open(|| self.has_access(thread, None));
        let mappings = Mappings::of(thread)?;
        // SQLite never opens a file write-only or to truncate it. Such a program is copying, even if it has the extension.
        let is_copying =
            flags & libc::O_TRUNC != 0 || kind == FileKind::Main && flags & libc::O_ACCMODE == libc::O_WRONLY;
        let is_supervised = || {
            self.find_process(thread)
                .is_some_and(|process| process.has_empty(&main) || process.database(&main).is_some())
        };
        if !is_copying && mappings.has_opened(&main) && !is_supervised() {
            return Ok(Some(SyscallReply::Continue));
        }
        if mappings.has_sqlcipher() {
            self.warn_once(
                "the app has loaded SQLCipher. Encrypted databases can't be replicated, so opening a replicated database \
                 with a key will fail. Encrypt the node's disk instead",
            );
        }
        let creates = flags & libc::O_CREAT != 0;
        if flags & libc::O_EXCL != 0 && creates && beside(&main, kind.suffix()).is_file() {
            return Ok(Some(SyscallReply::Fail(libc::EEXIST)));
        }
        // Replicated databases have no journal, and programs may not truncate their files.
        let truncates = flags & libc::O_TRUNC != 0;
        let creates = kind == FileKind::Main && (creates || vfs::is_empty_file(&main));
        let refuse = |why: &dyn std::fmt::Display| {
            report::log(&format!("can't open {}: {why}", main.display()));
            Ok(Some(SyscallReply::Fail(CANT_OPEN)))
        };
        match if creates && !mappings.has_opened(&main) {
            vfs::reserve(&vfs::OpenRequest::of(&main))
        } else {
            Ok(false)
        } {
            Ok(true) => {
                return self.open_empty(notification, EmptyFile { target, name: path.to_owned(), truncates });
            }
            Ok(false) => {}
            Err(why) => return refuse(&why),
        }
        if kind == FileKind::Main && truncates {
            log_refused_copy(path, &main);
        }
        if kind == FileKind::Journal || truncates {
            return Ok(Some(SyscallReply::Fail(libc::EACCES)));
        }
        let process = self.register_process(notification)?;
        let database = match self.database(notification, &process, target, creates) {
            Ok(database) => database,
            Err(why) => return refuse(&why),
        };
        if mappings.has_extension() {
            database.allow_extension();
        }
        let flags =
            flags & !(libc::O_CREAT | libc::O_EXCL | libc::O_TRUNC | libc::O_ACCMODE | libc::O_NOFOLLOW);
        // `target` may be gone, and its path with it.
        let file = beside(&database.path(), kind.suffix());
        let open = || File::options().read(true).write(true).custom_flags(flags).open(&file);
        let mut opened = as_user_of(thread, None, open)?;
        if kind == FileKind::Main {
            // Only the node writes this file, also by means that the filter doesn't see.
            opened = File::options().read(true).custom_flags(flags).open(&file)?;
        }
        // Keep no duplicate of a file that carries locks: some drivers use locks that last until every duplicate is
        // closed.
        let supervisor_file = match kind {
            FileKind::Wal => Some(opened.try_clone()?),
            FileKind::Index => Some(open()?),
            FileKind::Main | FileKind::Journal => None,
        };
        let awaits_wal = Mutex::new((kind == FileKind::Main).then(|| path.to_owned()));
        let tracked = TrackedFd::File(Arc::new(OpenFile {
            awaits_wal,
            ..OpenFile::new(kind, database, supervisor_file)
        }));
        process
            .install_fd(notification, tracked, |number| notification.reply_with_fd(opened.as_fd(), number))?;
        Ok(None)
    }

    /// Gives the program the empty file of a database that doesn't exist yet.
    fn open_empty(
        self: &Arc<Self>,
        notification: &Notification<'_>,
        empty: EmptyFile,
    ) -> io::Result<Option<SyscallReply>> {
        let (thread, main) = (notification.thread(), empty.target.path());
        let opened = as_user_of(thread, None, || File::open(&main))?;
        self.register_process(notification)?.install_fd(
            notification,
            TrackedFd::Empty(Arc::new(empty)),
            |number| {
                // The extension of another thread has just opened the database without interception. SQLite retries.
                if Mappings::of(thread).map_err(|_| Errno::EIO)?.has_opened(&main) {
                    return Err(Errno::EINTR);
                }
                notification.reply_with_fd(opened.as_fd(), number)
            },
        )?;
        Ok(None)
    }

    /// Handles a `chmod`. A program that doesn't own a database's file can't change its mode, and shouldn't: the node
    /// decides who has access. So the call succeeds without effect.
    pub(super) fn set_mode(
        &self,
        notification: &Notification<'_>,
        directory: i32,
        path: io::Result<PathBuf>,
    ) -> SyscallReply {
        notification.yield_listener();
        let thread = notification.thread();
        let resolved = path.ok().and_then(|path| paths::resolve(thread, directory, &path, &self.links).ok());
        let Some(Resolved::Database(target)) = resolved else { return SyscallReply::Continue };
        let is_foreign = || {
            let (owner, user) = (beside(&target.path(), target.kind.suffix()).metadata()?.uid(), geteuid());
            Ok(!user.is_root() && user.as_raw() != owner)
        };
        if as_user_of(thread, None, is_foreign).unwrap_or(false) {
            SyscallReply::Done(0)
        } else {
            SyscallReply::Continue
        }
    }

    /// Returns the process's connection to a database, and opens it if necessary.
    pub(super) fn database(
        &self,
        notification: &Notification<'_>,
        process: &Process,
        target: DbFile,
        create: bool,
    ) -> Result<Arc<SupervisedDb>, AttachError> {
        let main = target.path();
        let is_open = || process.database(&main).filter(|database| !database.is_replaced());
        if let Some(open) = is_open() {
            return Ok(open);
        }
        let _guard = lock(&process.opening);
        if let Some(open) = is_open() {
            return Ok(open);
        }
        let user = (process.pid, self.settings.claim);
        let database = Arc::new(SupervisedDb::open(
            self.settings.api,
            target,
            create,
            user,
            &self.confirmations,
            &self.refusals,
        )?);
        process.register_database(&main, &database);
        // From here on, the supervisor opens all of the process's files of this database. If the extension has already
        // opened some of them, writes to those files aren't intercepted.
        let has_opened =
            Mappings::of(notification.thread()).ok().is_none_or(|mappings| mappings.has_opened(&main));
        if has_opened && !process.has_empty(&main) {
            database.refuse_writers();
        }
        Ok(database)
    }
}

/// Logs that a file can't be copied over a database, and what to do instead.
pub(super) fn log_refused_copy(path: &Path, main: &Path) {
    report::log(&format!(
        "can't copy a file over {}, which is a replicated database: use `quire restore FILE --db {}`",
        path.display(),
        main.file_stem().unwrap_or_default().display()
    ));
}
