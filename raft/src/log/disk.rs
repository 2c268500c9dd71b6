//! The log store's only interface to the disk: two small traits.
//!
//! Names are relative to the log's root directory. [`RealDisk`] is the file system; tests use a simulated disk that
//! remembers what was synced and can lose the rest.
//!
//! Contract: data is durable after `sync`; directory changes (creation, rename, removal) are durable after
//! `sync_directory`.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A directory of log files.
pub(crate) trait Disk: Send + Sync + 'static {
    /// Names of the plain files in the root.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Opens an existing file for reading and writing.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Creates a file of `len` zero bytes (written and synced, so that later writes change no metadata), replacing any
    /// existing file. On failure, tries to remove the file.
    fn create(&self, name: &str, len: u64) -> io::Result<Arc<dyn DiskFile>>;
    /// Renames a file, replacing any file of the new name.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Syncs the directory, which makes creations, renames and removals durable.
    fn sync_directory(&self) -> io::Result<()>;
    /// The full path of a name, for messages.
    fn path(&self, name: &str) -> PathBuf;
}

/// An open file.
pub(crate) trait DiskFile: Send + Sync {
    /// Length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Reads exactly `buf.len()` bytes.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes all of `buf`.
    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()>;
    /// Makes the data written so far durable.
    fn sync(&self) -> io::Result<()>;
}

/// Linux caches a file in folios as large as the writes that filled it, and each later write and sync visits all blocks
/// of its folio.
const ZERO_CHUNK_BYTES: usize = 16 << 10;

/// The file system.
pub(crate) struct RealDisk {
    root: PathBuf,
}

impl RealDisk {
    pub(crate) fn new(root: &Path) -> io::Result<Self> {
        // Only the node's user may read the log, whatever the umask.
        DirBuilder::new().recursive(true).mode(0o700).create(root)?;
        // Make the directories durable before the files in them.
        for dir in root.ancestors().take(3).filter(|d| d.is_dir()) {
            File::open(dir)?.sync_all()?;
        }
        Ok(RealDisk { root: root.to_owned() })
    }
}

impl Disk for RealDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(&self.root)? {
            let entry = entry?;
            if entry.file_type()?.is_file()
                && let Ok(name) = entry.file_name().into_string()
            {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new().read(true).write(true).open(self.root.join(name))?;
        Ok(Arc::new(RealFile(file)))
    }

    fn create(&self, name: &str, len: u64) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.root.join(name);
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(&path)?;
        let fill = || -> io::Result<()> {
            let zeros = vec![0; ZERO_CHUNK_BYTES.min(len as usize)];
            let mut at = 0;
            while at < len {
                let n = zeros.len().min((len - at) as usize);
                file.write_all_at(&zeros[..n], at)?;
                at += n as u64;
            }
            file.sync_all()
        };
        if let Err(e) = fill() {
            // Frees the space on a full disk. If this fails too, the next start removes the file.
            let _ = std::fs::remove_file(&path);
            return Err(e);
        }
        Ok(Arc::new(RealFile(file)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.root.join(from), self.root.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.root.join(name))
    }

    fn sync_directory(&self) -> io::Result<()> {
        File::open(&self.root)?.sync_all()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }
}

struct RealFile(File);

impl DiskFile for RealFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(buf, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}
