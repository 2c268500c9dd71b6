//! A machine's index of the files that it has stored or written.
//!
//! It saves hashing unchanged files, and it proves that a local file may be replaced: its version was replicated. It is
//! kept in memory, and saved in `DIR/.quire-files/index` when that is possible. A full disk must not keep the app from
//! running, and with an outdated index nothing is lost: more is hashed and set aside.

use super::table::range_below;
use super::tree::{Fingerprint, NO_FINGERPRINT, Version};
use quire_node_util::user_files;
use rusqlite::{Connection, ErrorCode, OptionalExtension as _};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::{OsStr, OsString};
use std::hash::{BuildHasher as _, RandomState};
use std::ops::Bound::{Excluded, Unbounded};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

const SCHEMA: &str = "\
    PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL;
    CREATE TABLE IF NOT EXISTS files(name BLOB PRIMARY KEY, fingerprint BLOB, mode INT, hash BLOB) WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS state(one INTEGER PRIMARY KEY, id TEXT, boot TEXT, token INT, seq INT)";

/// A replicated version, and the fingerprint of the local file when it had that version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Indexed {
    pub fingerprint: Fingerprint,
    pub version: Version,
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
    /// The last state of the database that the files are known to be part of: a takeover, and a change under it.
    token: i64,
    seq: i64,
    files: BTreeMap<Vec<u8>, Indexed>,
    /// The earlier values of the names that have changed since the last commit.
    undo: Vec<(Vec<u8>, Option<Indexed>)>,
    /// What differs from the saved index; `None` if anything may.
    unsaved: Option<BTreeSet<Vec<u8>>>,
    /// Whether the last save has failed.
    needs_retry: bool,
}

fn data_version(file: &Connection) -> rusqlite::Result<i64> {
    file.pragma_query_value(None, "data_version", |row| row.get(0))
}

fn open(path: &Path) -> rusqlite::Result<(Connection, i64)> {
    let file = Connection::open(path)?;
    file.execute_batch(SCHEMA)?;
    data_version(&file).map(|version| (file, version))
}

/// Removes a saved index, if that is possible.
fn remove(path: &Path) {
    let _ = user_files::remove_database(path);
}

impl State {
    fn read(path: &Path, boot: &str) -> rusqlite::Result<State> {
        let (file, version) = open(path)?;
        let saved = file.query_one("SELECT id, boot, token, seq FROM state", [], |row| row.try_into());
        let (id, saved_boot, token, seq): (String, String, i64, i64) = saved.optional()?.unwrap_or_default();
        // After a power cut, a file may have kept its metadata and lost its content.
        let has_rebooted = saved_boot != boot;
        let files = file
            .prepare("SELECT name, fingerprint, mode, hash FROM files")?
            .query_map([], |row| {
                let fingerprint = if has_rebooted { NO_FINGERPRINT } else { row.get(1)? };
                Ok((
                    row.get(0)?,
                    Indexed { fingerprint, version: Version { mode: row.get(2)?, hash: row.get(3)? } },
                ))
            })?
            .collect::<Result<_, _>>()?;
        let unsaved = (!has_rebooted).then(BTreeSet::new);
        Ok(State { file: Some((file, version)), id, token, seq, files, unsaved, ..State::default() })
    }

    /// Saves the index. If that fails, the next commit tries again, even without a change.
    fn save(&mut self, path: &Path, boot: &str) {
        self.needs_retry = self.write(path, boot).is_err();
    }

    fn write(&mut self, path: &Path, boot: &str) -> rusqlite::Result<()> {
        let file = self.file.take().map_or_else(|| open(path), Ok)?;
        let transaction = self.file.insert(file).0.transaction()?;
        if self.unsaved.is_none() {
            transaction.execute("DELETE FROM files", [])?;
        }
        let all = self.unsaved.is_none().then(|| self.files.keys()).into_iter().flatten();
        for name in all.chain(self.unsaved.iter().flatten()) {
            match self.files.get(name) {
                None => transaction.prepare_cached("DELETE FROM files WHERE name = ?")?.execute([name])?,
                Some(Indexed { fingerprint, version }) => transaction
                    .prepare_cached("REPLACE INTO files VALUES (?, ?, ?, ?)")?
                    .execute((name, fingerprint, version.mode, version.hash))?,
            };
        }
        transaction
            .execute("REPLACE INTO state VALUES (1, ?, ?, ?, ?)", (&self.id, boot, self.token, self.seq))?;
        transaction.commit()?;
        self.unsaved = Some(BTreeSet::new());
        Ok(())
    }

    fn put(&mut self, name: Vec<u8>, file: Option<Indexed>) -> Option<Indexed> {
        match file {
            Some(file) => self.files.insert(name, file),
            None => self.files.remove(&name),
        }
    }

    fn below(&self, top: &[u8]) -> impl Iterator<Item = (&Vec<u8>, &Indexed)> {
        let (first, end) = range_below(top);
        self.files.range::<Vec<u8>, _>(if top.is_empty() {
            (Unbounded, Unbounded)
        } else {
            (Excluded(first), Excluded(end))
        })
    }
}

impl Index {
    pub(super) fn open(path: PathBuf, boot: &str) -> Index {
        let state = State::read(&path, boot).unwrap_or_else(|error| {
            note!("warning: can't use {}: {error}; all files are read again", path.display());
            if matches!(error.sqlite_error_code(), Some(ErrorCode::NotADatabase | ErrorCode::DatabaseCorrupt))
            {
                remove(&path);
            }
            State::default()
        });
        Index { path, boot: boot.to_owned(), state: RefCell::new(state) }
    }

    /// Reads the index again if another command has saved it.
    pub(super) fn refresh(&mut self) {
        let saved = &self.state.get_mut().file;
        if saved.as_ref().is_some_and(|(file, read)| data_version(file).is_ok_and(|now| now != *read)) {
            *self = Index::open(self.path.clone(), &self.boot);
        }
    }

    /// A random name of this index.
    pub(super) fn id(&self) -> String {
        self.state.borrow().id.clone()
    }

    /// The token and the change that were last recorded.
    pub(super) fn position(&self) -> (i64, i64) {
        let state = self.state.borrow();
        (state.token, state.seq)
    }

    /// Records the database's present state. Unless that `continues` the last one, the local files may be the only copies,
    /// so this becomes a new index with a new id.
    pub(super) fn advance(&self, (token, seq): (i64, i64), continues: bool) {
        let state = &mut *self.state.borrow_mut();
        if !continues {
            let id = format!("{:016x}", RandomState::new().hash_one(token));
            *state = State { file: state.file.take(), id, ..State::default() };
        }
        state.seq = seq;
        if std::mem::replace(&mut state.token, token) != token {
            state.save(&self.path, &self.boot);
        }
    }

    /// Keeps the changes, once the database has all up to `seq`.
    pub(super) fn commit(&self, seq: i64) {
        let state = &mut *self.state.borrow_mut();
        if state.undo.is_empty() && state.unsaved.is_some() && !state.needs_retry {
            return;
        }
        let changed = std::mem::take(&mut state.undo).into_iter().map(|(name, _)| name);
        if let Some(unsaved) = &mut state.unsaved {
            unsaved.extend(changed);
        }
        state.seq = seq;
        state.save(&self.path, &self.boot);
    }

    pub(super) fn roll_back(&self) {
        let state = &mut *self.state.borrow_mut();
        while let Some((name, file)) = state.undo.pop() {
            state.put(name, file);
        }
    }

    pub(super) fn get(&self, name: &Path) -> Option<Indexed> {
        self.state.borrow().files.get(name.as_os_str().as_bytes()).copied()
    }

    /// The files below a directory; the empty name is the top.
    pub(super) fn below(&self, top: &Path) -> HashMap<OsString, Indexed> {
        let state = self.state.borrow();
        state
            .below(top.as_os_str().as_bytes())
            .map(|(name, file)| (OsStr::from_bytes(name).to_owned(), *file))
            .collect()
    }

    /// Sets or removes a name. Only a directory keeps the names below it.
    pub(super) fn set(&self, name: &Path, file: Option<Indexed>) {
        let (state, name) = (&mut *self.state.borrow_mut(), name.as_os_str().as_bytes());
        let mut changes = vec![(name.to_vec(), file)];
        if !file.is_some_and(|file| file.version.is_dir()) {
            changes.extend(state.below(name).map(|(name, _)| (name.clone(), None)));
        }
        for (name, file) in changes {
            let before = state.put(name.clone(), file);
            state.undo.extend((before != file).then_some((name, before)));
        }
    }
}
