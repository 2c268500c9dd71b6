//! Stores an archive's files in a directory. Files that finish together share one sync: the Raft log may be on the
//! same disk, and must not wait for hundreds of syncs per second.

use crate::{ArchiveError, MANIFEST};
use object_store::ObjectStore;
use object_store::buffered::BufWriter;
use quire_node_util::lock::lock;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tokio::task::spawn_blocking;
use tracing::info;

/// With at least this many files, one `syncfs` is faster than an `fsync` of each file.
const SYNCFS_THRESHOLD: usize = 8;

/// A temporary file that hasn't been modified for this long is abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 60 * 60);

/// An archive directory whose file syncs are batched.
#[derive(Debug)]
pub(super) struct Directory {
    path: PathBuf,
    pending: Arc<Mutex<PendingSyncs>>,
    /// Permits one sync at a time. Files that are finished meanwhile share the next sync.
    sync_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct PendingSyncs {
    last: u64,
    files: BTreeMap<u64, PathBuf>,
    /// The error of a failed sync. It is permanent, as a later sync may succeed although data was lost.
    failed: Option<(io::ErrorKind, String)>,
}

impl Directory {
    pub(super) fn new(path: PathBuf) -> Directory {
        Directory { path, pending: Arc::default(), sync_lock: tokio::sync::Mutex::default() }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Fails if the manifest is missing: the disk may be unmounted, so nothing must be written.
    pub(super) async fn check_mounted(&self) -> Result<(), ArchiveError> {
        let path = self.path.join(MANIFEST);
        match tokio::fs::metadata(&path).await {
            Ok(_) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(ArchiveError::ManifestMissing),
            Err(error) => Err(ArchiveError::Io { path, error }),
        }
    }

    /// Removes temporary files that a killed node has left.
    pub(super) async fn remove_abandoned(&self) {
        let root = self.path.clone();
        let _ = spawn_blocking(move || remove_unfinished(&root, SystemTime::now() - ABANDONED_AFTER)).await;
    }

    /// Returns once a written file and its directory entry are durable.
    pub(super) async fn sync(&self, file: PathBuf) -> io::Result<()> {
        let number = {
            let mut pending = lock(&self.pending);
            pending.last += 1;
            let number = pending.last;
            pending.files.insert(number, file);
            number
        };
        let _guard = self.sync_lock.lock().await;
        let files = {
            let pending = lock(&self.pending);
            if let Some((kind, why)) = &pending.failed {
                return Err(io::Error::new(*kind, why.clone()));
            }
            if !pending.files.contains_key(&number) {
                return Ok(());
            }
            pending.files.clone()
        };
        let (root, pending) = (self.path.clone(), self.pending.clone());
        // A separate task records the result even if the caller is cancelled.
        let synced = spawn_blocking(move || {
            let synced = sync_all(&root, files.values());
            let mut pending = lock(&pending);
            match &synced {
                Ok(()) => pending.files.retain(|number, _| !files.contains_key(number)),
                Err(error) => pending.failed = Some((error.kind(), error.to_string())),
            }
            synced
        });
        synced.await.map_err(io::Error::other)?
    }
}

/// A file that is being written to a directory.
pub(super) struct DirectoryUpload {
    writer: BufWriter,
    directory: Arc<Directory>,
    file: PathBuf,
    time: u64,
}

impl DirectoryUpload {
    /// Starts a file whose modification time will be `time`, in milliseconds since 1970.
    pub(super) fn new(
        store: Arc<dyn ObjectStore>,
        directory: Arc<Directory>,
        path: object_store::path::Path,
        time: u64,
    ) -> DirectoryUpload {
        // Archive file names need no escaping, so the object path is also the file system path.
        let file = directory.path().join(path.as_ref());
        DirectoryUpload { writer: BufWriter::new(store, path), directory, file, time }
    }

    pub(super) async fn put(&mut self, bytes: Vec<u8>) -> Result<(), ArchiveError> {
        self.directory.check_mounted().await?;
        Ok(self.writer.put(bytes.into()).await?)
    }

    pub(super) async fn finish(mut self) -> Result<(), ArchiveError> {
        use tokio::io::AsyncWriteExt as _;
        self.writer.shutdown().await.map_err(ArchiveError::Flush)?;
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(self.time);
        let synced = async {
            let file = self.file.clone();
            spawn_blocking(move || std::fs::File::options().write(true).open(file)?.set_modified(time))
                .await??;
            // The file must be durable, as its entries may be purged from the Raft log afterwards.
            self.directory.sync(self.file.clone()).await
        };
        let synced: std::io::Result<()> = synced.await;
        synced.map_err(|error| ArchiveError::Io { path: self.file.clone(), error })
    }
}

/// Removes the temporary files of `object_store` (`NAME#1` and so on) that were last modified before a time.
fn remove_unfinished(folder: &Path, before: SystemTime) {
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        let (name, path) = (entry.file_name(), entry.path());
        let Ok(found) = entry.metadata() else { continue };
        let suffix = name.to_str().and_then(|name| name.split_once('#')).map(|(_, suffix)| suffix);
        if found.is_dir() {
            remove_unfinished(&path, before);
        } else if suffix.is_some_and(|suffix| suffix.parse::<u64>().is_ok())
            && found.modified().is_ok_and(|written| written < before)
        {
            info!("removing {}, which a killed node left unfinished", path.display());
            let _ = std::fs::remove_file(path);
        }
    }
}

fn sync_all<'a>(root: &Path, files: impl ExactSizeIterator<Item = &'a PathBuf>) -> io::Result<()> {
    if files.len() >= SYNCFS_THRESHOLD {
        return Ok(nix::unistd::syncfs(File::open(root)?)?);
    }
    let mut folders = BTreeSet::new();
    for file in files {
        File::open(file)?.sync_all()?;
        folders.extend(file.ancestors().skip(1).take_while(|folder| folder.starts_with(root)));
    }
    folders.into_iter().try_for_each(|folder| File::open(folder)?.sync_all())
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::join_all;

    #[tokio::test]
    async fn files_share_a_sync_and_its_failure() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path().to_owned());
        let write = |name: usize| {
            let path = dir.path().join(name.to_string());
            std::fs::write(&path, "x").unwrap();
            path
        };
        for count in [1, SYNCFS_THRESHOLD - 1, 3 * SYNCFS_THRESHOLD] {
            let synced = join_all((0..count).map(|name| directory.sync(write(name)))).await;
            assert!(synced.into_iter().all(|synced| synced.is_ok()));
            assert!(lock(&directory.pending).files.is_empty());
        }
        let error = directory.sync(dir.path().join("missing")).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
        assert_eq!(directory.sync(write(0)).await.unwrap_err().to_string(), error.to_string());
    }

    #[test]
    fn abandoned_temporary_files_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("app/ltx/9");
        std::fs::create_dir_all(&folder).unwrap();
        for name in ["1-2.ltx", "1-2.ltx#1", "1-3.ltx#12", "own#notes"] {
            std::fs::write(folder.join(name), "x").unwrap();
        }
        let names = || std::fs::read_dir(&folder).unwrap().count();
        remove_unfinished(dir.path(), SystemTime::now() - ABANDONED_AFTER);
        assert_eq!(names(), 4);
        remove_unfinished(dir.path(), SystemTime::now() + ABANDONED_AFTER);
        assert_eq!(names(), 2);
        assert!(folder.join("1-2.ltx").exists() && folder.join("own#notes").exists());
    }

    #[tokio::test]
    async fn the_next_sync_covers_the_file_of_a_cancelled_one() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path().to_owned());
        let (one, other) = (dir.path().join("one"), dir.path().join("other"));
        std::fs::write(&one, "x").unwrap();
        std::fs::write(&other, "x").unwrap();
        let sync_lock = directory.sync_lock.lock().await;
        let waits = tokio::time::timeout(std::time::Duration::from_millis(1), directory.sync(one)).await;
        assert!(waits.is_err());
        drop(sync_lock);
        directory.sync(other).await.unwrap();
        assert!(lock(&directory.pending).files.is_empty());
    }
}
