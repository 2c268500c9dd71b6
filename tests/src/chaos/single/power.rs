//! What a power cut does to a machine's `quire run --files`: the boot id changes, and unsynced files are damaged.
//!
//! Neither the app nor `quire run` syncs these files. So a [`Snapshot`] stands for the last write-back, and each name
//! that has changed since is kept, reverted, truncated or zeroed. The index loses its unsynced commits.
//!
//! The node's own directory loses nothing here; [`crate::powercut`] tests that. Its recorder doesn't survive processes
//! that are killed at any instant, and knows neither links nor renamed directories. Damage changes a file's ctime,
//! which a real power cut may not.

use anyhow::ensure;
use nix::sched::{CloneFlags, unshare};
use quire_raft::rng::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
const WAL_HEADER_BYTES: usize = 32;

/// Runs `body` on a thread whose child processes read their boot id from `file`. Needs root.
pub fn with_boot_id<T: Send>(file: &Path, body: impl FnOnce() -> T + Send) -> anyhow::Result<T> {
    let mount = |arguments: &[&OsStr]| {
        let output = Command::new("mount").args(arguments).output()?;
        ensure!(output.status.success(), "mount {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    };
    let inside = || -> anyhow::Result<T> {
        unshare(CloneFlags::CLONE_NEWNS)?;
        mount(&["--make-rprivate", "/"].map(OsStr::new))?;
        mount(&[OsStr::new("--bind"), file.as_os_str(), OsStr::new(BOOT_ID)])?;
        Ok(body())
    };
    std::thread::scope(|scope| scope.spawn(inside).join().unwrap())
}

#[derive(Debug, PartialEq, Eq)]
enum Entry {
    Dir(Permissions),
    File(Permissions, Vec<u8>),
    Link(Vec<u8>),
}

impl Entry {
    fn read(path: &Path) -> io::Result<Entry> {
        let metadata = path.symlink_metadata()?;
        Ok(match metadata.file_type() {
            kind if kind.is_dir() => Entry::Dir(metadata.permissions()),
            kind if kind.is_symlink() => Entry::Link(fs::read_link(path)?.into_os_string().into_vec()),
            _ => Entry::File(metadata.permissions(), fs::read(path)?),
        })
    }
}

/// Replaces whatever has this name. A directory that stays one keeps its entries.
fn replace(path: &Path, entry: Option<&Entry>) -> io::Result<()> {
    match (path.symlink_metadata(), entry) {
        (Ok(found), Some(Entry::Dir(mode))) if found.is_dir() => {
            return fs::set_permissions(path, mode.clone());
        }
        (Ok(found), _) if found.is_dir() => fs::remove_dir_all(path)?,
        (Ok(_), _) => fs::remove_file(path)?,
        (Err(_), _) => {}
    }
    match entry {
        None => Ok(()),
        Some(Entry::Link(target)) => symlink(OsStr::from_bytes(target), path),
        Some(Entry::Dir(mode)) => fs::create_dir(path).and_then(|()| fs::set_permissions(path, mode.clone())),
        Some(Entry::File(mode, bytes)) => {
            fs::write(path, bytes).and_then(|()| fs::set_permissions(path, mode.clone()))
        }
    }
}

/// What a machine's disk has of a `--files` directory.
#[derive(Debug)]
pub struct Snapshot {
    top: PathBuf,
    entries: BTreeMap<PathBuf, Entry>,
    /// The directory of the index, its main file, and its WAL.
    state: Option<PathBuf>,
    index: [Vec<u8>; 2],
}

impl Snapshot {
    /// Reads a directory, which may be changing. `top` must be canonical, and `state` has its index, if there is one yet.
    pub fn take(top: &Path, state: Option<&Path>) -> Snapshot {
        let (mut entries, mut directories) = (BTreeMap::new(), vec![top.to_owned()]);
        while let Some(directory) = directories.pop() {
            let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
            for path in paths {
                let Ok(entry) = Entry::read(&path) else { continue };
                directories.extend(matches!(entry, Entry::Dir(_)).then(|| path.clone()));
                entries.insert(path, entry);
            }
        }
        let read = |name| state.and_then(|state| fs::read(state.join(name)).ok()).unwrap_or_default();
        Snapshot {
            top: top.to_owned(),
            entries,
            state: state.map(Path::to_owned),
            index: ["index", "index-wal"].map(read),
        }
    }

    /// Damages what has changed since the snapshot, and lists the kinds of damage. No process may use the directory.
    pub fn cut_power(&self, rng: &mut Rng) -> io::Result<Vec<&'static str>> {
        let (now, mut damage) = (Snapshot::take(&self.top, self.state.as_deref()), Vec::new());
        // Parents come first.
        for path in self.entries.keys().chain(now.entries.keys()).collect::<BTreeSet<_>>() {
            let (old, new) = (self.entries.get(path), now.entries.get(path));
            let has_parent = path.parent().is_some_and(|parent| {
                parent.is_dir() && parent.canonicalize().is_ok_and(|resolved| resolved == parent)
            });
            if old == new || !has_parent {
                continue;
            }
            match (rng.below(4), new) {
                (0, _) => {}
                (1, Some(Entry::File(mode, bytes))) if !bytes.is_empty() => {
                    let mut bytes = bytes[..rng.index(bytes.len())].to_vec();
                    bytes.truncate(rng.pick(&[0, usize::MAX]));
                    replace(path, Some(&Entry::File(mode.clone(), bytes)))?;
                    damage.push("truncated");
                }
                (2, Some(Entry::File(mode, bytes))) if !bytes.is_empty() => {
                    let (mut bytes, from) = (bytes.clone(), rng.index(bytes.len()));
                    bytes[from..].fill(0);
                    replace(path, Some(&Entry::File(mode.clone(), bytes)))?;
                    damage.push("zeroed");
                }
                _ => {
                    replace(path, old)?;
                    damage.push(match (old, new) {
                        (None, _) => "lost",
                        (_, None) => "undeleted",
                        _ => "reverted",
                    });
                }
            }
        }
        let ([old_file, old_wal], [file, wal]) = (&self.index, &now.index);
        // A checkpoint syncs the WAL, and a new WAL has another header.
        let is_unsynced = old_file == file && old_wal.get(..WAL_HEADER_BYTES) == wal.get(..WAL_HEADER_BYTES);
        if let Some(state) = &self.state
            && is_unsynced
            && old_wal != wal
            && rng.chance(500)
        {
            let path = state.join("index-wal");
            replace(&path, Some(&Entry::File(Permissions::from_mode(0o644), old_wal.clone())))?;
            damage.push("index reverted");
        }
        Ok(damage)
    }
}
