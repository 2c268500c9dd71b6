//! Creates or replaces an ordinary database file. The new file is written as `FILE.partial`; until it is complete,
//! `FILE` stays unchanged.
//!
//! A WAL or a rollback journal beside the old file belongs to the old file. SQLite would wrongly apply it to the new
//! file. So the journal is first merged into the old file, and then a single rename replaces the old database.

use crate::files::{beside, remove_if_there};
use rusqlite::{Connection, ErrorCode, OpenFlags};
use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Suffixes of the files that SQLite keeps beside a database.
const JOURNAL_SUFFIXES: [&str; 3] = ["-journal", "-wal", "-shm"];
/// How long to wait for other processes to unlock the old file.
const BUSY_TIMEOUT: Duration = Duration::from_secs(5);

/// The path of the unfinished file.
pub fn partial(file: &Path) -> PathBuf {
    beside(file, ".partial")
}

/// Opens `FILE.partial`, keeping the content of any earlier attempt. The file is locked while it is open.
pub fn open_partial(file: &Path) -> io::Result<File> {
    let path = partial(file);
    // The old file may be private, so keep the new file private until it gets the old file's mode.
    let mode = if file.exists() { 0o600 } else { 0o666 };
    let options = File::options().read(true).write(true).create(true).truncate(false).mode(mode).clone();
    loop {
        let opened = options.open(&path)?;
        match opened.try_lock() {
            // Some file systems don't support locks.
            Ok(()) | Err(TryLockError::Error(_)) => {}
            Err(TryLockError::WouldBlock) => {
                let why = format!("another command is writing {}", path.display());
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, why));
            }
        }
        // The command that held the lock may have finished and renamed the file meanwhile.
        let opened_metadata = opened.metadata()?;
        if path.metadata().is_ok_and(|at_path| {
            (at_path.dev(), at_path.ino()) == (opened_metadata.dev(), opened_metadata.ino())
        }) {
            return Ok(opened);
        }
    }
}

/// Renames `FILE.partial`, which must be complete and synced, to `FILE`. The new file gets the mode and owner of the
/// old file.
pub fn replace(file: &Path, new: &File) -> io::Result<()> {
    match file.metadata() {
        Ok(old) => {
            // Only root can give a file to another user.
            let _ = fchown(new, Some(old.uid()), Some(old.gid()));
            new.set_permissions(old.permissions())?;
            merge_journals(file)?;
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    remove_journals(file)?;
    std::fs::rename(partial(file), file)
}

/// Removes the journal, WAL and wal-index beside a path, which SQLite would apply to the next database file there.
pub fn remove_journals(file: &Path) -> io::Result<()> {
    JOURNAL_SUFFIXES.iter().try_for_each(|suffix| remove_if_there(&beside(file, suffix)).map(drop))
}

/// Lets SQLite copy a database's journals into the file. Fails if another process uses them.
fn merge_journals(file: &Path) -> io::Result<()> {
    if !JOURNAL_SUFFIXES.iter().any(|suffix| beside(file, suffix).exists()) {
        return Ok(());
    }
    let merge = || {
        let connection = Connection::open_with_flags(file, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
        connection.busy_timeout(BUSY_TIMEOUT)?;
        // With exclusive access, SQLite checkpoints and removes the WAL when the connection closes.
        connection.execute_batch("PRAGMA locking_mode=EXCLUSIVE; BEGIN EXCLUSIVE; COMMIT")
    };
    match merge() {
        Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy) => {
            let why = "another program has the old file open, and would corrupt the new one; stop it first";
            Err(io::Error::new(io::ErrorKind::ResourceBusy, why))
        }
        // If SQLite can't open the old file, there is nothing to preserve.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write as _;
    use std::os::unix::fs::PermissionsExt;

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

    fn tables(file: &Path) -> String {
        let connection = Connection::open(file).unwrap();
        connection.query_row("SELECT group_concat(name) FROM sqlite_schema", [], |row| row.get(0)).unwrap()
    }

    fn new_database(file: &Path) -> File {
        let made = beside(file, ".made");
        Connection::open(&made).unwrap().execute_batch("CREATE TABLE IF NOT EXISTS new(b)").unwrap();
        let mut partial = open_partial(file).unwrap();
        partial.write_all(&std::fs::read(made).unwrap()).unwrap();
        partial
    }

    /// Regression: the next open brought the old database back, or a mixture of both.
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

    #[test]
    fn two_commands_do_not_write_one_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("app.db");
        let first = new_database(&file);
        let why = open_partial(&file).unwrap_err();
        assert!(why.to_string().contains("another command is writing"), "{why}");
        replace(&file, &first).unwrap();
        drop(open_partial(&file).unwrap());
        assert_eq!(tables(&file), "new");
    }
}
