//! The files of a data directory, in memory.

use anyhow::bail;
use std::collections::BTreeMap;
use std::fs::{FileTimes, Permissions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

/// A file.
#[derive(Clone, Debug, Default)]
pub struct Contents {
    /// Its inode, where it was found.
    pub inode: u64,
    /// What is in it.
    pub bytes: Vec<u8>,
    /// Its permissions.
    pub mode: u32,
    /// When it was changed, in nanoseconds since 1970.
    pub time: u64,
}

/// A directory entry.
#[derive(Clone, Debug)]
pub enum Entry {
    /// A directory with this mode.
    Dir(u32),
    /// A file.
    File(Arc<Contents>),
}

/// Files and directories, by their path below the data directory.
#[derive(Clone, Debug, Default)]
pub struct Tree(pub BTreeMap<PathBuf, Entry>);

impl Tree {
    /// Reads the tree under `root`.
    pub fn scan(root: &Path) -> anyhow::Result<Tree> {
        let mut tree = Tree::default();
        let mut rest = vec![root.to_owned()];
        while let Some(dir) = rest.pop() {
            for entry in std::fs::read_dir(&dir)? {
                let path = entry?.path();
                let metadata = path.symlink_metadata()?;
                let name = path.strip_prefix(root)?.to_owned();
                let mode = metadata.mode() & 0o7777;
                if metadata.is_dir() {
                    tree.0.insert(name, Entry::Dir(mode));
                    rest.push(path);
                } else if metadata.is_file() {
                    let time = metadata.mtime() as u64 * 1_000_000_000 + metadata.mtime_nsec() as u64;
                    let contents =
                        Contents { inode: metadata.ino(), bytes: std::fs::read(&path)?, mode, time };
                    tree.0.insert(name, Entry::File(Arc::new(contents)));
                } else if !metadata.file_type().is_socket() {
                    bail!("{} is neither a file nor a directory", path.display());
                }
            }
        }
        Ok(tree)
    }

    /// A file's bytes.
    pub fn file(&self, name: &str) -> Option<&[u8]> {
        match self.0.get(Path::new(name))? {
            Entry::File(contents) => Some(&contents.bytes),
            Entry::Dir(_) => None,
        }
    }

    /// Replaces the contents of `root` with this tree.
    pub fn restore(&self, root: &Path) -> anyhow::Result<()> {
        if root.exists() {
            std::fs::remove_dir_all(root)?;
        }
        std::fs::create_dir_all(root)?;
        for (name, entry) in &self.0 {
            let path = root.join(name);
            match entry {
                Entry::Dir(mode) => std::fs::DirBuilder::new().mode(*mode).create(&path)?,
                Entry::File(contents) => {
                    let mut options = std::fs::File::options();
                    let mut file = options.write(true).create_new(true).mode(0o600).open(&path)?;
                    file.write_all(&contents.bytes)?;
                    file.set_permissions(Permissions::from_mode(contents.mode))?;
                    let time = UNIX_EPOCH + Duration::from_nanos(contents.time);
                    file.set_times(FileTimes::new().set_modified(time))?;
                }
            }
        }
        Ok(())
    }
}
