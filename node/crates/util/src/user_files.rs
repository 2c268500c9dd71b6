//! Changes users' files. Commands do so only through this module; `clippy.toml` forbids them the raw calls.
//!
//! - **Atomic.** A new file or link is made under another name, synced, and renamed. Only [`truncate`] writes in place.
//! - **Private.** An unfinished file is its owner's alone. Then it gets the mode and the owner of what it replaces.
//! - **Nothing is lost.** What isn't provably redundant is [set aside](set_aside), which never overwrites anything.
//! - **Tested.** A [fault point](step) precedes each step, and `tests/tests/promises/user_files.rs` walks them all.
//!
//! SQLite applies a WAL or a rollback journal to whatever file is at its path. So before a path gets another file, its
//! journals are merged into the old database, or else set aside.

use crate::escape::{line, quoted};
use crate::files::{beside, may_exist, remove_if_there};
use crate::header::has_sqlite_header;
use crate::name::FILES_SUFFIX;
use rusqlite::{Connection, ErrorCode, OpenFlags};
use rustix::fs::{CWD, RenameFlags, XattrFlags, fremovexattr, fsetxattr, getxattr, renameat_with};
use rustix::io::Errno;
use std::fs::{DirBuilder, File, Metadata, Permissions, TryLockError};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

const ACL_ATTRIBUTE: &str = "system.posix_acl_access";
const MAX_ACL_BYTES: usize = 64 << 10;
/// Suffixes of the files that SQLite keeps beside a database.
pub const JOURNAL_SUFFIXES: [&str; 3] = ["-journal", "-wal", "-shm"];
/// The suffix of a file that was at a path before Quire changed that.
pub const ORIGINAL_SUFFIX: &str = ".before-quire";
/// The suffix of a link before it is renamed.
pub const LINK_SUFFIX: &str = ".quire-link";
/// How long to wait for other processes to unlock the old file.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest name that Linux allows.
const NAME_MAX: usize = 255;

/// The fault point before a step.
pub fn step(name: &str) -> io::Result<()> {
    quire_vfs::fault::io_point("file.change", name)
}

/// What is at a path, without following a link there.
pub fn find(path: &Path) -> io::Result<Option<Metadata>> {
    match path.symlink_metadata() {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidFilename) => Ok(None),
        found => found.map(Some),
    }
}

/// Whether both paths are names of one file.
pub fn is_same_file(one: &Path, other: &Path) -> io::Result<bool> {
    let identify = |path| find(path).map(|found| found.map(|found| (found.dev(), found.ino())));
    let one = identify(one)?;
    Ok(one.is_some() && one == identify(other)?)
}

/// Makes the changes to the directory of `file` durable.
pub fn sync_parent(file: &Path) -> io::Result<()> {
    step("sync a directory")?;
    match File::open(file.with_file_name(".")) {
        // A directory may be writable without being readable.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => rustix::fs::sync(),
        directory => directory?.sync_all()?,
    }
    Ok(())
}

/// Removes a file or a link, if it exists. The caller knows that it is redundant.
pub fn remove(file: &Path) -> io::Result<()> {
    if find(file)?.is_some() {
        step("remove")?;
        remove_if_there(file)?;
    }
    Ok(())
}

/// Removes a redundant database with its journals.
pub fn remove_database(file: &Path) -> io::Result<()> {
    JOURNAL_SUFFIXES.iter().chain(&[""]).try_for_each(|suffix| remove(&beside(file, suffix)))
}

/// Removes an empty directory.
pub fn remove_directory(directory: &Path) -> io::Result<()> {
    step("remove a directory")?;
    std::fs::remove_dir(directory)
}

/// Renames a file, without a sync. The caller knows that anything at `to` is redundant.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    step("rename")?;
    std::fs::rename(from, to)
}

/// The same, but fails with `AlreadyExists` if anything is at `to`.
pub fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    step("rename to a new name")?;
    match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        // The file system may lack the flag.
        Err(errno) if errno != Errno::EXIST && find(to)?.is_none() => std::fs::rename(from, to),
        Err(_) => Err(ErrorKind::AlreadyExists.into()),
        Ok(()) => Ok(()),
    }
}

/// Moves a file or a directory to `to`, or else to the first free one of `to.1`, `to.2`, …, and returns that path.
pub fn set_aside(file: &Path, to: &Path) -> io::Result<PathBuf> {
    let name = to.file_name().unwrap_or_default();
    let (mut kept, mut number) = (to.to_owned(), 0_u64);
    loop {
        kept.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        match rename_new(file, &kept) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
            renamed => return renamed.map(|()| kept),
        }
        let suffix = format!(".{number}");
        // A name that can't grow goes into a numbered directory.
        kept = match name.len() + suffix.len() <= NAME_MAX {
            true => beside(to, &suffix),
            false => to.with_file_name(format!("~{number}")).join(name),
        };
    }
}

/// Sets a file aside as `to`, and tells the user why.
pub fn set_aside_and_warn(file: &Path, to: &Path, why: &str) -> io::Result<()> {
    let kept = set_aside(file, to)?;
    let warning = format!("ATTENTION: {} is kept as {}: {why}", file.display(), kept.display());
    // A closed terminal must not stop the command.
    let _ = writeln!(io::stderr(), "quire: {}", line(&warning));
    sync_parent(&kept)
}

/// Durably gives a file a second name. Another file of that name is set aside.
pub fn hard_link(file: &Path, second: &Path) -> io::Result<()> {
    if !is_same_file(file, second)? {
        if find(second)?.is_some() {
            set_aside_and_warn(second, second, "an interrupted command may have left it")?;
        }
        step("create a hard link")?;
        std::fs::hard_link(file, second)?;
    }
    sync_parent(second)
}

/// Undoes [`hard_link`], and whatever has replaced the file since.
pub fn move_back(second: &Path, file: &Path) -> io::Result<()> {
    // A rename does nothing if both are names of one file.
    if is_same_file(second, file)? { remove(second) } else { rename(second, file) }?;
    sync_parent(file)
}

/// Replaces a file with a link. The caller knows that the file is redundant.
pub fn link(target: &Path, file: &Path) -> io::Result<()> {
    link_via(target, file, file)
}

/// The same with the temporary link beside `neighbor`, which must be on the same file system.
pub fn link_via(target: &Path, file: &Path, neighbor: &Path) -> io::Result<()> {
    // Another process may make the same link.
    let new = beside(neighbor, &format!("{LINK_SUFFIX}{}", std::process::id()));
    remove(&new)?;
    step("create a link")?;
    symlink(target, &new)?;
    rename(&new, file).inspect_err(|_| drop(remove(&new)))?;
    sync_parent(file)
}

/// Creates the missing directories above a path, each with the owner and the mode of its own parent: the app may be
/// another user.
pub fn create_parents(path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent().filter(|parent| !may_exist(parent)) else { return Ok(()) };
    create_parents(parent)?;
    let template = parent.parent().unwrap_or(parent).metadata()?;
    step("create a directory")?;
    std::fs::create_dir_all(parent)?;
    copy_access(&File::open(parent)?, &template)
}

/// Creates an empty, private file under a name that only Quire uses. A killed command may have left one there.
pub fn create_temporary(path: &Path) -> io::Result<File> {
    remove_database(path)?;
    step("create a file")?;
    File::options().write(true).create_new(true).mode(0o600).open(path)
}

/// Creates or empties a file for output that is read while it is written. Refuses a database and its journals.
pub fn truncate(file: &Path) -> io::Result<File> {
    if file.canonicalize().is_ok_and(|file| has_sqlite_header(&file) || is_journal(&file)) {
        return Err(io::Error::other("this is a database; name another file"));
    }
    step("truncate")?;
    File::create(file)
}

/// Whether a path is that of a database's journal, WAL or wal-index.
pub fn is_journal(path: &Path) -> bool {
    let database = |suffix| path.to_str()?.strip_suffix(suffix);
    JOURNAL_SUFFIXES.into_iter().filter_map(database).any(|database| has_sqlite_header(Path::new(database)))
}

/// The path of the unfinished file, under a name that only Quire uses.
pub fn partial(file: &Path) -> PathBuf {
    beside(file, ".quire-partial")
}

/// Who may read a new file. One that replaces another gets that file's mode instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Privacy {
    /// The umask decides.
    Umask,
    /// Only its owner.
    Private,
}

impl Privacy {
    /// That of a copy of these databases. An app's files may include its keys.
    pub fn of(databases: impl IntoIterator<Item = impl AsRef<str>>) -> Privacy {
        let has_files = databases.into_iter().any(|name| name.as_ref().ends_with(FILES_SUFFIX));
        if has_files { Privacy::Private } else { Privacy::Umask }
    }

    /// Creates a directory and its parents, unless it exists.
    pub fn create_directory(self, path: &Path) -> io::Result<()> {
        path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        DirBuilder::new()
            .recursive(true)
            .mode(if self == Privacy::Private { 0o700 } else { 0o777 })
            .create(path)
    }

    /// Restricts a file that this command has created. Some file systems have no modes, so see [`Privacy::warn_if_public`].
    pub fn apply(self, file: &File) {
        if self == Privacy::Private {
            let _ = file.set_permissions(Permissions::from_mode(0o600));
        }
    }

    /// Warns if all users can read a file that should be private, as it had its mode already.
    pub fn warn_if_public(self, file: &Path) {
        let permits = |path: &Path, bit| path.metadata().is_ok_and(|found| found.mode() & bit != 0);
        if self == Privacy::Private
            && let Ok(file) = file.canonicalize()
            && file.is_file()
            && permits(&file, 0o004)
            && file.ancestors().skip(1).all(|directory| permits(directory, 0o001))
        {
            let file = quoted(&file.to_string_lossy()).to_string();
            let warning = format!(
                "all users can read this copy of an app's data; to prevent that, run: chmod o-r {file}"
            );
            let _ = writeln!(io::stderr(), "quire: warning: {}", line(&warning));
        }
    }
}

/// Opens the [`partial`] file, keeping the content of any earlier attempt. The file is locked while it is open.
pub fn open_partial(file: &Path, privacy: Privacy) -> io::Result<File> {
    let path = partial(file);
    // The old file may be private, so keep the new file private until it gets the old file's mode.
    let mode = if privacy == Privacy::Private || may_exist(file) { 0o600 } else { 0o666 };
    let mut options = File::options();
    options
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(mode)
        .custom_flags(nix::libc::O_NOFOLLOW);
    step("create a file")?;
    loop {
        let opened = options.open(&path)?;
        match opened.try_lock() {
            // Some file systems don't support locks.
            Ok(()) | Err(TryLockError::Error(_)) => {}
            Err(TryLockError::WouldBlock) => {
                let why = format!("another command is writing {}", path.display());
                return Err(io::Error::new(ErrorKind::ResourceBusy, why));
            }
        }
        // The command that held the lock may have finished and renamed the file meanwhile.
        let opened_metadata = opened.metadata()?;
        if path.metadata().is_ok_and(|at_path| {
            (at_path.dev(), at_path.ino()) == (opened_metadata.dev(), opened_metadata.ino())
        }) {
            // An earlier attempt may have created it.
            privacy.apply(&opened);
            return Ok(opened);
        }
    }
}

/// Replaces a file's content.
pub fn write(file: &Path, content: &[u8]) -> io::Result<()> {
    let mut new = open_partial(file, Privacy::Umask)?;
    new.set_len(0)?;
    new.write_all(content)?;
    replace(file, &new)
}

/// Renames the [`partial`] file, which is open as `new`, to `FILE`.
pub fn replace(file: &Path, new: &File) -> io::Result<()> {
    seal(new, file)?;
    install(&partial(file), file)
}

/// Syncs a complete file, with the mode and the owner of `original` if that is a regular file.
pub fn seal(new: &File, original: &Path) -> io::Result<()> {
    if let Some(found) = find(original)?.filter(Metadata::is_file) {
        copy_access(new, &found)?;
        copy_acl(new, original)?;
    }
    step("sync a file")?;
    new.sync_all()
}

/// Renames a [sealed](seal) file to a path, and keeps SQLite from applying that path's journals to it.
pub fn install(new: &Path, file: &Path) -> io::Result<()> {
    merge_journals(file)?;
    clear_journals(file)?;
    rename(new, file)?;
    sync_parent(file)
}

fn copy_access(new: &File, original: &Metadata) -> io::Result<()> {
    step("set the mode and the owner")?;
    // Only root can give a file to another user.
    let _ = fchown(new, Some(original.uid()), None);
    let mut mode = original.mode() & 0o7777;
    if fchown(new, None, Some(original.gid())).is_err() && new.metadata()?.gid() != original.gid() {
        // Another group gets no more than everybody had.
        mode &= !0o070 | mode << 3;
    }
    new.set_permissions(Permissions::from_mode(mode))
}

/// With an ACL, the group's bits of a mode are the ACL's mask. Alone, they would open the file to its group.
fn copy_acl(new: &File, original: &Path) -> io::Result<()> {
    let mut acl = vec![0; MAX_ACL_BYTES];
    match getxattr(original, ACL_ATTRIBUTE, &mut acl[..]) {
        Ok(size) => Ok(fsetxattr(new, ACL_ATTRIBUTE, &acl[..size], XattrFlags::empty())?),
        // The new file may have inherited one from its directory.
        Err(Errno::NODATA | Errno::NOTSUP) => match fremovexattr(new, ACL_ATTRIBUTE) {
            Err(Errno::NODATA | Errno::NOTSUP | Errno::PERM) => Ok(()),
            removed => Ok(removed?),
        },
        Err(error) => Err(error.into()),
    }
}

/// Whether a database may be incomplete without the file beside it that has this suffix.
fn needs_journal(file: &Path, suffix: &str) -> io::Result<bool> {
    let journal = beside(file, suffix);
    let Some(found) = find(&journal)? else { return Ok(false) };
    let mut first = [0];
    let is_redundant = suffix == "-shm"
        || found.len() == 0
        // `journal_mode=PERSIST` ends a transaction by zeroing the header.
        || suffix == "-journal"
            && found.is_file()
            && File::open(&journal).and_then(|mut it| it.read_exact(&mut first)).is_ok()
            && first == [0];
    Ok(!is_redundant)
}

/// Fails unless a database can be read without its journals, which may add commits or undo an unfinished transaction.
pub fn check_self_contained(file: &Path) -> io::Result<()> {
    // They are beside a link's target.
    let file = file.canonicalize()?;
    for suffix in JOURNAL_SUFFIXES {
        if needs_journal(&file, suffix)? {
            return Err(io::Error::other(format!(
                "it is incomplete without {}. Stop its app, and let SQLite merge them, as their owner: sqlite3 {} .tables",
                beside(&file, suffix).display(),
                quoted(&file.to_string_lossy())
            )));
        }
    }
    Ok(())
}

/// Clears the journals from a path that gets another file. One that may have commits is set aside.
pub fn clear_journals(file: &Path) -> io::Result<()> {
    for suffix in JOURNAL_SUFFIXES {
        let journal = beside(file, suffix);
        let clear = || {
            if !needs_journal(file, suffix)? {
                return remove(&journal);
            }
            let why = "it had no database. If that database was moved, it is incomplete without this file";
            set_aside_and_warn(&journal, &beside(&journal, ORIGINAL_SUFFIX), why)
        };
        match clear() {
            // Another process has cleared it.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            cleared => cleared?,
        }
    }
    Ok(())
}

/// Lets SQLite copy a database's journals into the file. Fails if another process uses them.
fn merge_journals(file: &Path) -> io::Result<()> {
    // Beside an empty file, SQLite would delete them.
    if !has_sqlite_header(file) || !JOURNAL_SUFFIXES.iter().any(|suffix| may_exist(&beside(file, suffix))) {
        return Ok(());
    }
    step("merge the journals")?;
    let merge = || {
        let connection = Connection::open_with_flags(file, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
        connection.busy_timeout(BUSY_TIMEOUT)?;
        // With exclusive access, SQLite checkpoints and removes the WAL when the connection closes.
        connection.execute_batch("PRAGMA locking_mode=EXCLUSIVE; BEGIN EXCLUSIVE; COMMIT")
    };
    match merge() {
        Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy) => {
            let why = "another program has the old file open, and would corrupt the new one; stop it first";
            Err(io::Error::new(ErrorKind::ResourceBusy, why))
        }
        // What SQLite can't merge is set aside.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A file in WAL mode, as a killed app leaves it: its last row is only in the WAL.
    fn create_crashed_database(file: &Path) {
        let other = beside(file, ".live");
        let app = Connection::open(&other).unwrap();
        app.execute_batch(
            "PRAGMA journal_mode=WAL; PRAGMA wal_autocheckpoint=0; CREATE TABLE IF NOT EXISTS old(a)",
        )
        .unwrap();
        app.execute_batch("PRAGMA wal_checkpoint(TRUNCATE); INSERT INTO old VALUES (1)").unwrap();
        std::fs::copy(&other, file).unwrap();
        std::fs::copy(beside(&other, "-wal"), beside(file, "-wal")).unwrap();
    }

    #[test]
    fn a_file_that_is_replaced_keeps_its_acl() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| File::create(dir.path().join(name)).unwrap());
        // The tag, permissions and id of: the owner, user 33, the group, the mask and others.
        let entries = [(1, 6, !0), (2, 6, 33), (4, 0, !0), (16, 6, !0), (32, 0, !0)];
        let words = entries.into_iter().flat_map(|(tag, permissions, id)| [tag | permissions << 16, id]);
        let acl = Vec::from_iter([2].into_iter().chain(words).flat_map(u32::to_le_bytes));
        fsetxattr(&old, ACL_ATTRIBUTE, &acl, XattrFlags::empty()).unwrap();
        seal(&new, &dir.path().join("old")).unwrap();
        let mut found = [0; 100];
        let size = getxattr(dir.path().join("new"), ACL_ATTRIBUTE, &mut found[..]).unwrap();
        assert_eq!(found[..size], acl);
    }

    fn tables(file: &Path) -> String {
        let connection = Connection::open(file).unwrap();
        connection.query_row("SELECT group_concat(name) FROM sqlite_schema", [], |row| row.get(0)).unwrap()
    }

    fn new_database(file: &Path) -> File {
        let made = beside(file, ".made");
        Connection::open(&made).unwrap().execute_batch("CREATE TABLE IF NOT EXISTS new(b)").unwrap();
        let mut partial = open_partial(file, Privacy::Umask).unwrap();
        partial.write_all(&std::fs::read(made).unwrap()).unwrap();
        partial
    }

    /// SQLite applies a leftover journal at the next open, so the old database's journals must go with it.
    #[test]
    fn nothing_of_the_old_database_gets_into_the_new_one() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("app.db");
        create_crashed_database(&file);
        std::fs::set_permissions(&file, PermissionsExt::from_mode(0o640)).unwrap();
        let new = new_database(&file);
        replace(&file, &new).unwrap();
        assert!(JOURNAL_SUFFIXES.iter().all(|suffix| !beside(&file, suffix).exists()));
        assert_eq!(tables(&file), "new");
        assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o640);
        assert!(!partial(&file).exists());
        // The same holds if only the old WAL is left.
        create_crashed_database(&file);
        std::fs::remove_file(&file).unwrap();
        replace(&file, &new_database(&file)).unwrap();
        assert_eq!(tables(&file), "new");
    }

    /// A WAL can belong to a database that has been moved away, so it must not be deleted.
    #[test]
    fn only_a_journal_that_may_have_commits_is_set_aside() {
        for old in [None, Some(""), Some("an SQL script")] {
            let dir = tempfile::tempdir().unwrap();
            let file = dir.path().join("app.db");
            old.inspect(|old| std::fs::write(&file, old).unwrap());
            for (suffix, content) in [
                ("-wal", "commits"),
                ("-wal.before-quire", "earlier"),
                ("-shm", "index"),
                ("-journal", "\0old"),
            ] {
                std::fs::write(beside(&file, suffix), content).unwrap();
            }
            write(&file, b"new").unwrap();
            let read = |suffix| std::fs::read_to_string(beside(&file, suffix)).unwrap();
            assert_eq!(
                ["", "-wal.before-quire", "-wal.before-quire.1"].map(read),
                ["new", "earlier", "commits"]
            );
            assert_eq!(dir.path().read_dir().unwrap().count(), 3, "{old:?}");
        }
    }

    #[test]
    fn the_longest_name_can_be_set_aside_repeatedly() {
        let dir = tempfile::tempdir().unwrap();
        let (file, to) = (dir.path().join("file"), dir.path().join("n".repeat(NAME_MAX - 1)));
        let kept = ["a", "b", "c"].map(|content| {
            std::fs::write(&file, content).unwrap();
            set_aside(&file, &to).unwrap()
        });
        assert_eq!(kept.map(|path| std::fs::read_to_string(path).unwrap()), ["a", "b", "c"]);
    }

    #[test]
    fn a_hard_link_overwrites_no_other_file() {
        let dir = tempfile::tempdir().unwrap();
        let (file, second) = (dir.path().join("file"), dir.path().join("second"));
        std::fs::write(&file, "new").unwrap();
        std::fs::write(&second, "earlier").unwrap();
        (0..2).for_each(|_| hard_link(&file, &second).unwrap());
        assert!(is_same_file(&file, &second).unwrap());
        assert_eq!(std::fs::read_to_string(beside(&second, ".1")).unwrap(), "earlier");
        assert_eq!(dir.path().read_dir().unwrap().count(), 3);
    }

    /// The shell's `.output app.db-wal`, for example, must not destroy commits.
    #[test]
    fn no_file_of_a_database_is_truncated() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("app.db");
        create_crashed_database(&file);
        symlink(&file, beside(&file, ".link")).unwrap();
        for suffix in ["", "-wal", ".link"] {
            truncate(&beside(&file, suffix)).unwrap_err();
        }
        let rows = Connection::open(&file).unwrap().query_row("SELECT a FROM old", [], |row| row.get(0));
        assert_eq!(rows, Ok(1));
    }

    /// The journals are merged before they are removed, so a crash at that point loses no commit.
    #[test]
    fn the_old_database_is_intact_until_it_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("app.db");
        create_crashed_database(&file);
        merge_journals(&file).unwrap();
        assert!(!beside(&file, "-wal").exists());
        let rows = |file: &Path| {
            Connection::open(file).unwrap().query_row("SELECT a FROM old", [], |row| row.get(0))
        };
        assert_eq!(rows(&file), Ok(1));

        let app = Connection::open(&file).unwrap();
        app.execute_batch("INSERT INTO old VALUES (2)").unwrap();
        let why = replace(&file, &new_database(&file)).unwrap_err();
        assert!(why.to_string().contains("another program has the old file open"), "{why}");
        assert_eq!(app.query_row("SELECT count(*) FROM old", [], |row| row.get(0)), Ok(2));
    }

    /// A user's `FILE.partial` stays intact, and so does the target of a link at the unfinished file's path.
    #[test]
    fn an_unfinished_file_overwrites_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let (file, mine) = (dir.path().join("app.db"), dir.path().join("app.db.partial"));
        std::fs::write(&mine, "mine").unwrap();
        write(&file, b"new").unwrap();
        symlink(&mine, partial(&file)).unwrap();
        write(&file, b"newer").unwrap_err();
        assert_eq!([file, mine].map(|path| std::fs::read_to_string(path).unwrap()), ["new", "mine"]);
    }

    #[test]
    fn two_commands_do_not_write_one_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("app.db");
        let first = new_database(&file);
        let why = open_partial(&file, Privacy::Umask).unwrap_err();
        assert!(why.to_string().contains("another command is writing"), "{why}");
        replace(&file, &first).unwrap();
        drop(open_partial(&file, Privacy::Umask).unwrap());
        assert_eq!(tables(&file), "new");
    }
}
