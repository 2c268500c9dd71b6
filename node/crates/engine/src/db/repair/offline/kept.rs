//! Copies of a database that the node has set aside for its owner, `NAME.db.found-…`. Each is an ordinary SQLite
//! file. The node never uses or removes a copy, and reports it in `/status` for as long as it exists.

use super::frames::WalCommits;
use crate::db::DbError;
use crate::db::repair::compare::is_corruption;
use quire_node_util::escape::quoted;
use quire_node_util::files::{beside, remove_if_there, sync_dir};
use quire_node_util::journal_mode::{JournalMode, set_journal};
use quire_vfs::format::{PageNo, PageSize};
use quire_vfs::holder::Holder;
use rusqlite::{Connection, ErrorCode, OpenFlags};
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The separator between the database's name and the tag in a copy's file name.
const INFIX: &str = ".db.found-";
/// The suffix of a copy that is incomplete or unchecked.
const PARTIAL_SUFFIX: &str = "-part";

/// A copy that was set aside, in `/status`.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct KeptFile {
    /// Its absolute path.
    pub path: String,
    /// The command that replaces the database with this copy on all nodes.
    pub adopt: String,
}

impl KeptFile {
    pub(crate) fn new(path: &Path) -> KeptFile {
        let database = path.file_name().and_then(|file| database_of(file.to_str()?)).unwrap_or_default();
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned()).display().to_string();
        KeptFile { adopt: format!("quire restore {} --db {database} --force", quoted(&path)), path }
    }

    /// The commands that save the database in the current directory, and then replace it with this copy.
    pub fn save_and_adopt(&self) -> String {
        let file = Path::new(&self.path).file_name().unwrap_or_default().to_string_lossy();
        let (backup, database) =
            (quoted(&format!("before-{file}")), quoted(database_of(&file).unwrap_or_default()));
        format!("quire backup {backup} --db {database} && {}", self.adopt)
    }
}

impl fmt::Display for KeptFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The right commands depend on the other replicas.
        write!(f, "it is kept as {}; `quire status` shows how to replace the database with it", self.path)
    }
}

/// The name of the database that a file is a copy of. Partial copies and SQLite's auxiliary files don't count.
fn database_of(file: &str) -> Option<&str> {
    let (database, tag) = file.rsplit_once(INFIX)?;
    let is_copy = !tag.contains(".db")
        && ![PARTIAL_SUFFIX, "-wal", "-shm", "-journal"].iter().any(|end| tag.ends_with(end));
    is_copy.then_some(database)
}

/// All copies in the directory of databases, by the name of their database.
pub(crate) fn list(directory: &Path) -> BTreeMap<String, Vec<KeptFile>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for entry in directory.read_dir().into_iter().flatten().flatten() {
        if let Some(database) = entry.file_name().to_str().and_then(database_of) {
            all.entry(database.to_owned()).or_default().push(KeptFile::new(&entry.path()));
        }
    }
    all.values_mut().for_each(|files| files.sort_by(|a, b| a.path.cmp(&b.path)));
    all
}

/// Copies the first `pages` pages of the database file, without the WAL, to `NAME.db.found-TAG`, unless that file
/// exists. Returns its path, or `None` if the pages are corrupt.
pub(crate) fn keep(
    holder: &Holder,
    size: PageSize,
    pages: u32,
    tag: impl fmt::Display,
) -> Result<Option<PathBuf>, DbError> {
    keep_copy(holder, tag, |part| copy(holder, size, pages, None, part))
}

/// As [`keep`], but includes the transactions of the WAL.
pub(super) fn keep_with_wal(
    holder: &Holder,
    size: PageSize,
    wal: &WalCommits,
    tag: impl fmt::Display,
) -> Result<Option<PathBuf>, DbError> {
    keep_copy(holder, tag, |part| copy(holder, size, wal.pages(), Some(wal), part))
}

fn keep_copy(
    holder: &Holder,
    tag: impl fmt::Display,
    write: impl FnOnce(&Path) -> Result<(), DbError>,
) -> Result<Option<PathBuf>, DbError> {
    let path = beside(holder.path(), &format!(".found-{tag}"));
    let rename = |part: &Path| std::fs::rename(part, &path).and_then(|()| sync_dir(&path));
    let part = beside(&path, PARTIAL_SUFFIX);
    let is_kept = path.exists() || with_checked_copy(&part, write, rename)? != Integrity::Corrupt;
    Ok(is_kept.then_some(path))
}

/// Whether the first `pages` of the database file pass the integrity check.
pub(crate) fn is_intact(holder: &Holder, size: PageSize, pages: u32) -> Result<bool, DbError> {
    let part = beside(holder.path(), &format!(".found-check{PARTIAL_SUFFIX}"));
    Ok(with_checked_copy(&part, |part| copy(holder, size, pages, None, part), |_| Ok(()))?
        == Integrity::Intact)
}

/// The result of SQLite's integrity check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Integrity {
    Intact,
    /// Rows violate constraints or differ from an index, or the file can't be checked. The changes may be deliberate.
    Doubtful,
    /// The file's structure is broken.
    Corrupt,
}

/// Checks a temporary copy, and hands it to `take` unless it is corrupt.
fn with_checked_copy(
    part: &Path,
    write: impl FnOnce(&Path) -> Result<(), DbError>,
    take: impl FnOnce(&Path) -> io::Result<()>,
) -> Result<Integrity, DbError> {
    let result = write(part).and_then(|()| {
        let integrity = integrity_check(part)?;
        if integrity != Integrity::Corrupt {
            take(part).map_err(DbError::io(part, "renaming it"))?;
        }
        Ok(integrity)
    });
    remove_if_there(part).map_err(DbError::io(part, "removing it"))?;
    result
}

fn copy(
    holder: &Holder,
    size: PageSize,
    pages: u32,
    wal: Option<&WalCommits>,
    to: &Path,
) -> Result<(), DbError> {
    let io = |what| DbError::io(to, what);
    let file = File::create(to).map_err(io("creating it"))?;
    let mut out = BufWriter::with_capacity(1 << 20, &file);
    let mut image = vec![0; size.bytes()];
    for page in (1..=pages).map(PageNo) {
        holder.read_page(page, size, &mut image)?;
        if page == PageNo(1) {
            set_journal(&mut image, JournalMode::Delete);
        }
        out.write_all(&image).map_err(io("writing it"))?;
    }
    out.flush().map_err(io("writing it"))?;
    if let Some(wal) = wal {
        wal.for_each_frame(size, |page, image| {
            if page == PageNo(1) {
                set_journal(image, JournalMode::Delete);
            }
            let is_inside = (1..=pages).contains(&page.0);
            if is_inside {
                file.write_all_at(image, size.offset_of(page)).map_err(io("writing it"))
            } else {
                Ok(())
            }
        })?;
    }
    file.sync_all().map_err(io("syncing it"))
}

fn integrity_check(path: &Path) -> Result<Integrity, DbError> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let open = || Connection::open_with_flags(path, flags);
    let check = |verdict: rusqlite::Result<String>| {
        match verdict {
            Ok(verdict) if verdict == "ok" => Ok(Some(Integrity::Intact)),
            // SQLite reports faults of b-trees first, under this heading.
            Ok(verdict) if verdict.starts_with("*** in database") => Ok(Some(Integrity::Corrupt)),
            Ok(_) => Ok(Some(Integrity::Doubtful)),
            Err(error) if is_corruption(&error) => Ok(Some(Integrity::Corrupt)),
            // SQLITE_ERROR: the schema uses collations, functions or modules that this program doesn't have.
            Err(error) if error.sqlite_error_code().is_none_or(|code| code == ErrorCode::Unknown) => Ok(None),
            Err(error) => Err(crate::db::sql::error(path, "checking its integrity")(error)),
        }
    };
    let full = open().and_then(|db| db.query_row("PRAGMA integrity_check(1)", [], |row| row.get(0)));
    if let Some(integrity) = check(full)? {
        return Ok(integrity);
    }
    // The b-trees can be checked without the app's code, as long as its collations exist by name.
    let with_stubs = open().and_then(|connection| {
        connection
            .collation_needed(|connection, name| connection.create_collation(name, |_, _| Ordering::Less))?;
        connection.pragma_update(None, "ignore_check_constraints", true)?;
        quick_check_without_key_order(&connection)
    });
    Ok(check(with_stubs)?.unwrap_or(Integrity::Doubtful))
}

/// The first finding of `quick_check`, or "ok". Since SQLite 3.55 it also checks the key order of `WITHOUT ROWID`
/// tables, which is meaningless with stub collations.
fn quick_check_without_key_order(connection: &Connection) -> rusqlite::Result<String> {
    const KEY_ORDER: &str = "row not in PRIMARY KEY order";
    // Try a limit of one finding first, as SQLite collects all b-tree errors in memory.
    let first: String = connection.query_row("PRAGMA quick_check(1)", [], |row| row.get(0))?;
    if !first.starts_with(KEY_ORDER) {
        return Ok(first);
    }
    let mut all = connection.prepare(&format!("PRAGMA quick_check({})", i32::MAX))?;
    let mut findings = all.query_map([], |row| row.get::<_, String>(0))?;
    findings
        .find(|finding| !finding.as_ref().is_ok_and(|text| text.starts_with(KEY_ORDER)))
        .unwrap_or_else(|| Ok("ok".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    fn database(dir: &Path, sql: &str) -> PathBuf {
        let path = dir.join("a.db");
        let connection = Connection::open(&path).unwrap();
        connection.create_collation("own", |a, b| b.cmp(a)).unwrap();
        connection.execute_batch(sql).unwrap();
        path
    }

    /// The node lacks the app's collations, but must still detect corruption before it commits the file on all nodes.
    #[test]
    fn a_file_with_a_collation_of_the_app_is_checked() {
        let dir = tempfile::tempdir().unwrap();
        let sql = "CREATE TABLE t(x); CREATE INDEX i ON t(x COLLATE own); INSERT INTO t VALUES ('a'), ('b');
            CREATE TABLE u(k TEXT COLLATE own PRIMARY KEY) WITHOUT ROWID; INSERT INTO u VALUES ('a'), ('b')";
        let path = database(dir.path(), sql);
        assert_eq!(integrity_check(&path).unwrap(), Integrity::Intact);
        File::options().write(true).open(&path).unwrap().write_all_at(&[0; 4096], 4096).unwrap();
        assert_eq!(integrity_check(&path).unwrap(), Integrity::Corrupt);
    }

    #[test]
    fn key_order_under_stub_collations_hides_no_other_finding() {
        let dir = tempfile::tempdir().unwrap();
        let sql = "CREATE TABLE up(k TEXT COLLATE own PRIMARY KEY, v) WITHOUT ROWID;
            CREATE TABLE down(k TEXT COLLATE own PRIMARY KEY DESC) WITHOUT ROWID;
            INSERT INTO up VALUES ('b', 1), ('c', 1), ('a', NULL); INSERT INTO down VALUES ('a'), ('b')";
        let path = database(dir.path(), sql);
        assert_eq!(integrity_check(&path).unwrap(), Integrity::Intact);
        let not_null = "PRAGMA writable_schema = 1;
            UPDATE sqlite_schema SET sql = replace(sql, ', v)', ', v NOT NULL)') WHERE name = 'up'";
        assert_eq!(integrity_check(&database(dir.path(), not_null)).unwrap(), Integrity::Doubtful);
    }

    /// A migration can violate a constraint, and a repair must not discard its result as corrupt.
    #[test]
    fn a_file_that_only_violates_a_constraint_is_not_corrupt() {
        let dir = tempfile::tempdir().unwrap();
        let sql =
            "CREATE TABLE t(x CHECK (x > 0)); PRAGMA ignore_check_constraints = 1; INSERT INTO t VALUES (0)";
        assert_eq!(integrity_check(&database(dir.path(), sql)).unwrap(), Integrity::Doubtful);
    }

    #[test]
    fn complete_copies_are_listed_with_their_command() {
        let dir = tempfile::tempdir().unwrap();
        let directory = dir.path().join("it's here");
        std::fs::create_dir(&directory).unwrap();
        for file in ["a.db", "a.db.found-1", "a.db.found-2-part", "a.db.found-1-journal", "b.db.found-ff"] {
            File::create(directory.join(file)).unwrap();
        }
        let all = list(&directory);
        assert_eq!(
            all.iter().map(|(name, files)| (&name[..], files.len())).collect::<Vec<_>>(),
            [("a", 1), ("b", 1)]
        );
        let expected =
            format!(r"quire restore '{}/it'\''s here/a.db.found-1' --db a --force", dir.path().display());
        assert_eq!(all["a"][0].adopt, expected);
    }
}
