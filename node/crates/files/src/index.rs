//! A machine's index: the rows of the database, by path, and what its own files were when they matched them.
//!
//! It saves hashing unchanged files, and it proves that a local file may be replaced: its content was replicated. It is
//! kept in memory, and saved when that is possible. A full disk must not keep the app from running, and with an outdated
//! index nothing is lost: more is hashed and set aside.
//!
//! After a reboot, a machine reads all files once, and can't take over until it has finished.

use super::version::{FileAttributes, FileContent, FileOwner, Fingerprint, StoredFile};
use quire_node_local::inode::identity;
use quire_node_local::note;
use quire_node_util::user_files;
use rusqlite::{Connection, ErrorCode, OptionalExtension as _, Row};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::OsStr;
use std::fs::Metadata;
use std::hash::{BuildHasher as _, RandomState};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const SCHEMA: &str = "\
    PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL;
    CREATE TABLE IF NOT EXISTS files(name BLOB PRIMARY KEY, id INT, seq INT, mode INT, user TEXT, grp TEXT, mtime_ns INT,
        size INT, hash BLOB, inode INT, local_size INT, local_mtime_ns INT, local_ctime_ns INT) WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS unrestored(id INTEGER PRIMARY KEY, access TEXT);
    CREATE TABLE IF NOT EXISTS state(one INTEGER PRIMARY KEY, id TEXT, directory TEXT, boot TEXT, token INT, seq INT)";

/// A row of the database, and the fingerprint of the local file when it had that row's content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Indexed {
    pub fingerprint: Fingerprint,
    pub file: StoredFile,
}

pub(super) struct Index {
    path: PathBuf,
    boot: String,
    state: RefCell<State>,
}

#[derive(Default)]
struct State {
    /// The saved index, and its `data_version` when it was read.
    file: Option<(Connection, i64)>,
    id: String,
    /// Identifies the directory's inode.
    directory: String,
    /// The last state of the database that the files are known to be part of: a takeover, and a change under it.
    token: i64,
    seq: i64,
    /// Most of a runner's memory. Each name is allocated once, and the rows are boxed, as a B-tree's nodes may be half empty.
    files: BTreeMap<Arc<Path>, Box<Indexed>>,
    paths: HashMap<i64, Arc<Path>>,
    /// The local inode and the id of each file.
    inodes: BTreeSet<(u64, i64)>,
    /// By id, the [`access`] of the files that couldn't get their stored attributes, and the ids to save of those.
    unrestored: HashMap<i64, String>,
    unsaved_ids: BTreeSet<i64>,
    /// What differs from the saved index; `None` if anything may.
    unsaved: Option<BTreeSet<Arc<Path>>>,
}

/// The entries of a map at and below a path.
pub(super) fn at_and_below<'a, K: std::borrow::Borrow<Path> + Ord, T>(
    map: &'a BTreeMap<K, T>,
    top: &'a Path,
) -> impl Iterator<Item = (&'a K, &'a T)> {
    let later = map.range::<Path, _>((Included(top), Unbounded));
    later.take_while(move |(name, _)| K::borrow(name).starts_with(top))
}

/// Identifies a file for as long as it keeps its mode and owner.
fn access(file: &Metadata) -> String {
    format!("{} {:o} {}:{}", identity(file, ' '), file.mode(), file.uid(), file.gid())
}

fn data_version(file: &Connection) -> rusqlite::Result<i64> {
    file.pragma_query_value(None, "data_version", |row| row.get(0))
}

fn open(path: &Path) -> rusqlite::Result<(Connection, i64)> {
    let file = Connection::open(path)?;
    file.execute_batch(SCHEMA)?;
    data_version(&file).map(|version| (file, version))
}

impl Indexed {
    /// A row that no local file is known to match.
    pub(super) fn unmatched(file: StoredFile) -> Indexed {
        Indexed { fingerprint: Fingerprint::default(), file }
    }

    fn read(row: &Row<'_>) -> rusqlite::Result<Indexed> {
        let unsigned = |column| row.get(column).map(i64::cast_unsigned);
        let group = row.get::<_, Option<String>>(5)?;
        let mut parts = group.iter().flat_map(|text| text.splitn(2, '\n')).map(Box::from);
        let (group, acl) = (parts.next(), parts.next());
        let owner =
            row.get::<_, Option<Box<str>>>(4)?.zip(group).map(|(user, group)| FileOwner { user, group });
        let attributes = FileAttributes { mode: row.get(3)?, owner, acl, modified: row.get(6)? };
        let content = FileContent { size: unsigned(7)?, hash: row.get(8)? };
        let (modified, changed) = (row.get(11)?, row.get(12)?);
        Ok(Indexed {
            fingerprint: Fingerprint { inode: unsigned(9)?, size: unsigned(10)?, modified, changed },
            file: StoredFile { id: row.get(1)?, seq: row.get(2)?, attributes, content },
        })
    }

    fn write(&self, saved: &Connection, name: &[u8]) -> rusqlite::Result<usize> {
        let StoredFile { id, seq, attributes: FileAttributes { mode, owner, acl, modified }, content } =
            &self.file;
        let (user, group) = owner.as_ref().map(|owner| (&owner.user, &owner.group)).unzip();
        // The ACL shares the group's column, so that indexes of all versions have one schema.
        let group = group
            .map(|group| acl.as_ref().map_or_else(|| group.to_string(), |acl| format!("{group}\n{acl}")));
        let (local, hash) = (self.fingerprint, content.hash);
        let [size, inode, local_size] = [content.size, local.inode, local.size].map(u64::cast_signed);
        let values = (
            name,
            id,
            seq,
            mode,
            user,
            group,
            modified,
            size,
            hash,
            inode,
            local_size,
            local.modified,
            local.changed,
        );
        saved
            .prepare_cached("REPLACE INTO files VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)")?
            .execute(values)
    }
}

impl State {
    fn read(path: &Path, boot: &str) -> rusqlite::Result<State> {
        let (file, version) = open(path)?;
        let saved =
            file.query_one("SELECT id, directory, boot, token, seq FROM state", [], |row| row.try_into());
        let (id, directory, saved_boot, token, seq): (_, _, String, _, _) =
            saved.optional()?.unwrap_or_default();
        let mut state = State { id, directory, token, seq, ..State::default() };
        let has_rebooted = saved_boot != boot;
        let read = |row: &Row<'_>| {
            let mut indexed = Indexed::read(row)?;
            // After a power cut, a file may have kept its metadata and lost its content.
            if has_rebooted {
                indexed.fingerprint = Fingerprint::default();
            }
            state.put(Path::new(OsStr::from_bytes(row.get_ref(0)?.as_blob()?)).into(), Some(indexed));
            Ok(())
        };
        file.prepare("SELECT * FROM files")?.query_map([], read)?.collect::<rusqlite::Result<()>>()?;
        state.unrestored = file
            .prepare("SELECT id, access FROM unrestored")?
            .query_map([], |row| <(i64, String)>::try_from(row))?
            .collect::<Result<_, _>>()?;
        Ok(State { file: Some((file, version)), unsaved: (!has_rebooted).then(BTreeSet::new), ..state })
    }

    /// Saves the index. If that fails, the next commit tries again.
    fn save(&mut self, path: &Path, boot: &str) {
        self.unsaved = self.write(path, boot).ok().map(|()| BTreeSet::new());
    }

    fn write(&mut self, path: &Path, boot: &str) -> rusqlite::Result<()> {
        let file = self.file.take().map_or_else(|| open(path), Ok)?;
        let transaction = self.file.insert(file).0.transaction()?;
        if self.unsaved.is_none() {
            transaction.execute_batch("DELETE FROM files; DELETE FROM unrestored")?;
            self.unsaved_ids.extend(self.unrestored.keys());
        }
        for id in std::mem::take(&mut self.unsaved_ids) {
            if let Some(access) = self.unrestored.get(&id).filter(|_| self.paths.contains_key(&id)) {
                transaction.execute("REPLACE INTO unrestored VALUES (?, ?)", (id, access))?;
            } else {
                self.unrestored.remove(&id);
                transaction.execute("DELETE FROM unrestored WHERE id = ?", [id])?;
            }
        }
        let all = self.unsaved.is_none().then(|| self.files.keys()).into_iter().flatten();
        for name in all.chain(self.unsaved.iter().flatten()) {
            let key = name.as_os_str().as_bytes();
            match self.files.get(name) {
                None => transaction.prepare_cached("DELETE FROM files WHERE name = ?")?.execute([key])?,
                Some(indexed) => indexed.write(&transaction, key)?,
            };
        }
        let state = (&self.id, &self.directory, boot, self.token, self.seq);
        transaction.prepare_cached("REPLACE INTO state VALUES (1, ?, ?, ?, ?, ?)")?.execute(state)?;
        transaction.commit()
    }

    fn put(&mut self, name: Arc<Path>, new: Option<Indexed>) {
        // While a rename is applied, two names may have one id. The later one is the new name.
        if let Some(old) = self.files.remove(&name)
            && self.paths.get(&old.file.id).is_some_and(|path| *path == name)
        {
            self.paths.remove(&old.file.id);
            self.unsaved_ids.extend(self.unrestored.contains_key(&old.file.id).then_some(old.file.id));
            self.inodes.remove(&(old.fingerprint.inode, old.file.id));
        }
        if let Some(new) = new {
            self.paths.insert(new.file.id, name.clone());
            self.inodes.insert((new.fingerprint.inode, new.file.id));
            self.files.insert(name, Box::new(new));
        }
    }
}

impl Index {
    pub(super) fn open(path: PathBuf, boot: &str) -> Index {
        let state = State::read(&path, boot).unwrap_or_else(|error| {
            note!("warning: can't use {}: {error}; all files are read again", path.display());
            if matches!(error.sqlite_error_code(), Some(ErrorCode::NotADatabase | ErrorCode::DatabaseCorrupt))
            {
                // If that fails, the index stays in memory.
                let _ = user_files::remove_database(&path);
            }
            State::default()
        });
        Index { path, boot: boot.to_owned(), state: RefCell::new(state) }
    }

    /// Reads the index again if another runner has saved it. Returns whether one has.
    pub(super) fn refresh(&mut self) -> bool {
        let saved = self.state.get_mut().file.as_ref();
        let has_changed = saved.is_some_and(|(file, read)| data_version(file).is_ok_and(|now| now != *read));
        if has_changed {
            *self = Index::open(self.path.clone(), &self.boot);
        }
        has_changed
    }

    /// A random name of this index.
    pub(super) fn id(&self) -> String {
        self.state.borrow().id.clone()
    }

    /// Forgets all files, and the state of the database that they belonged to.
    pub(super) fn reset(&self, id: String) {
        let state = &mut *self.state.borrow_mut();
        *state =
            State { file: state.file.take(), id, directory: state.directory.clone(), ..State::default() };
    }

    /// Records the directory's identity. If that is another directory, it is unknown, unless the app has made it.
    pub(super) fn set_directory(&self, directory: String, is_known: bool) {
        if self.state.borrow().directory != directory {
            if !is_known {
                self.reset(String::new());
            }
            let state = &mut *self.state.borrow_mut();
            (state.directory, state.unsaved) = (directory, None);
        }
    }

    /// The token and the change that were last recorded.
    pub(super) fn position(&self) -> (i64, i64) {
        let state = self.state.borrow();
        (state.token, state.seq)
    }

    /// Records the database's present state. Unless that `continues` the last one, the local files may be the only copies,
    /// so this becomes a new index with a new id.
    pub(super) fn advance(&self, (token, seq): (i64, i64), continues: bool) {
        if !continues {
            self.reset(format!("{:016x}", RandomState::new().hash_one(token)));
        }
        let state = &mut *self.state.borrow_mut();
        state.seq = seq;
        if std::mem::replace(&mut state.token, token) != token {
            state.save(&self.path, &self.boot);
        }
    }

    /// Saves the changes, once the database has all up to `seq`.
    pub(super) fn commit(&self, seq: i64) {
        let state = &mut *self.state.borrow_mut();
        if state.unsaved.as_ref().is_none_or(|unsaved| !unsaved.is_empty()) || !state.unsaved_ids.is_empty() {
            state.seq = seq;
            state.save(&self.path, &self.boot);
        }
    }

    pub(super) fn get(&self, name: &Path) -> Option<Indexed> {
        self.state.borrow().files.get(name).map(|it| Indexed::clone(it))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.state.borrow().files.is_empty()
    }

    pub(super) fn fingerprint(&self, name: &Path) -> Option<Fingerprint> {
        self.state.borrow().files.get(name).map(|it| it.fingerprint)
    }

    pub(super) fn is_regular(&self, name: &Path) -> bool {
        self.state.borrow().files.get(name).is_some_and(|it| it.file.attributes.is_regular())
    }

    pub(super) fn is_directory(&self, name: &Path) -> bool {
        self.state.borrow().files.get(name).is_some_and(|it| it.file.attributes.is_dir())
    }

    pub(super) fn path_of(&self, id: i64) -> Option<PathBuf> {
        self.state.borrow().paths.get(&id).map(|name| name.to_path_buf())
    }

    /// The names that had this inode. It may belong to another file by now.
    pub(super) fn names_of(&self, inode: u64) -> Vec<PathBuf> {
        let state = self.state.borrow();
        let ids = state.inodes.range((inode, i64::MIN)..=(inode, i64::MAX));
        let names = ids.filter_map(|(_, id)| state.paths.get(id));
        names
            .filter(|name| state.files.get(*name).is_some_and(|it| it.fingerprint.inode == inode))
            .map(|name| name.to_path_buf())
            .collect()
    }

    /// Records the file that has got other attributes than those of its row, or that there is none.
    pub(super) fn set_unrestored(&self, id: i64, file: Option<&Metadata>) {
        let state = &mut *self.state.borrow_mut();
        if state.unrestored.remove(&id).is_some() || file.is_some() {
            state.unrestored.extend(file.map(|file| (id, access(file))));
            state.unsaved_ids.insert(id);
        }
    }

    /// The stored attributes of a file that still has those that it got instead. It may have been renamed.
    pub(super) fn unrestored(&self, name: &Path, file: &Metadata) -> Option<FileAttributes> {
        let state = self.state.borrow();
        let access = (!state.unrestored.is_empty()).then(|| access(file))?;
        let names = self.names_of(file.ino()).into_iter().chain([name.to_owned()]);
        let mut rows = names.filter_map(|name| Some(&state.files.get(name.as_path())?.file));
        rows.find(|row| state.unrestored.get(&row.id) == Some(&access)).map(|row| row.attributes.clone())
    }

    /// The names at and below a path; the empty one is the top.
    pub(super) fn names_at(&self, top: &Path) -> Vec<PathBuf> {
        at_and_below(&self.state.borrow().files, top).map(|(name, _)| name.to_path_buf()).collect()
    }

    /// The entries of a directory.
    pub(super) fn children(&self, directory: &Path) -> Vec<PathBuf> {
        let state = self.state.borrow();
        let names = at_and_below(&state.files, directory).map(|(name, _)| name);
        names.filter(|name| name.parent() == Some(directory)).map(|name| name.to_path_buf()).collect()
    }

    pub(super) fn names_where(&self, is_wanted: impl Fn(&Path) -> bool) -> Vec<PathBuf> {
        self.state
            .borrow()
            .files
            .keys()
            .filter(|name| is_wanted(name))
            .map(|name| name.to_path_buf())
            .collect()
    }

    /// The first files after a name, with their fingerprints. Directories are left out.
    pub(super) fn files_after(&self, name: &Path, count: usize) -> Vec<(PathBuf, Fingerprint)> {
        let state = self.state.borrow();
        let later = state.files.range::<Path, _>((Excluded(name), Unbounded));
        let files = later.filter(|(_, it)| !it.file.attributes.is_dir());
        files.take(count).map(|(name, it)| (name.to_path_buf(), it.fingerprint)).collect()
    }

    pub(super) fn set(&self, name: &Path, file: Option<Indexed>) {
        let state = &mut *self.state.borrow_mut();
        if state.files.get(name).map(Box::as_ref) != file.as_ref() {
            let name = Arc::<Path>::from(name);
            if let Some(unsaved) = &mut state.unsaved {
                unsaved.insert(name.clone());
            }
            state.put(name, file);
        }
    }
}
