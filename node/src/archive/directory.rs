//! Stores an archive's files in a directory. Files that are finished together share a sync, as the log may be
//! on the same disk, and must not wait for hundreds of syncs per second.

use super::{ArchiveError, HEAD};
use crate::core::lock::lock;
use object_store::ObjectStore;
use object_store::buffered::BufWriter;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tokio::task::spawn_blocking;
use tracing::info;

/// From this many files on, one sync of the whole file system is quicker than one of each.
const MANY: usize = 8;

/// A file that hasn't grown for this long has no writer any more.
const UNFINISHED: Duration = Duration::from_secs(24 * 60 * 60);

/// A directory whose files are to be durable.
#[derive(Debug)]
pub(super) struct Directory {
    path: PathBuf,
    waiting: Arc<Mutex<Waiting>>,
    /// Permits one sync at a time. Files that are finished meanwhile share the next one.
    turn: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct Waiting {
    last: u64,
    files: BTreeMap<u64, PathBuf>,
    /// Final, as a second sync may not notice what a failed one has lost.
    failed: Option<(io::ErrorKind, String)>,
}

impl Directory {
    pub(super) fn new(path: PathBuf) -> Directory {
        Directory { path, waiting: Arc::default(), turn: tokio::sync::Mutex::default() }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// If the directory lacks the archive's record, its disk may be unmounted, so nothing is written.
    pub(super) async fn check_there(&self) -> Result<(), ArchiveError> {
        let path = self.path.join(HEAD);
        match tokio::fs::metadata(&path).await {
            Ok(_) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(ArchiveError::Gone),
            Err(error) => Err(ArchiveError::Io { path, error }),
        }
    }

    /// Removes unfinished files of a killed node.
    pub(super) async fn clear(&self) {
        let root = self.path.clone();
        let _ = spawn_blocking(move || remove_unfinished(&root, SystemTime::now() - UNFINISHED)).await;
    }

    /// Returns once a file that was written, and its name, are on disk.
    pub(super) async fn sync(&self, file: PathBuf) -> io::Result<()> {
        let number = {
            let mut waiting = lock(&self.waiting);
            waiting.last += 1;
            let number = waiting.last;
            waiting.files.insert(number, file);
            number
        };
        let _turn = self.turn.lock().await;
        let files = {
            let waiting = lock(&self.waiting);
            if let Some((kind, why)) = &waiting.failed {
                return Err(io::Error::new(*kind, why.clone()));
            }
            if !waiting.files.contains_key(&number) {
                return Ok(());
            }
            waiting.files.clone()
        };
        let (root, waiting) = (self.path.clone(), self.waiting.clone());
        // In a task of its own, which records the result even if the caller has given up.
        let synced = spawn_blocking(move || {
            let synced = sync_all(&root, files.values());
            let mut waiting = lock(&waiting);
            match &synced {
                Ok(()) => waiting.files.retain(|number, _| !files.contains_key(number)),
                Err(error) => waiting.failed = Some((error.kind(), error.to_string())),
            }
            synced
        });
        synced.await.map_err(io::Error::other)?
    }
}

/// A file on its way to a directory.
pub(crate) struct Writing {
    writer: BufWriter,
    directory: Arc<Directory>,
    file: PathBuf,
    time: u64,
}

impl Writing {
    /// Begins a file that is to have a time, in milliseconds since 1970.
    pub(super) fn new(
        store: Arc<dyn ObjectStore>,
        directory: Arc<Directory>,
        path: object_store::path::Path,
        time: u64,
    ) -> Writing {
        // Its name in the file system; the names of all our files are plain.
        let file = directory.path().join(path.as_ref());
        Writing { writer: BufWriter::new(store, path), directory, file, time }
    }

    pub(super) async fn put(&mut self, bytes: Vec<u8>) -> Result<(), ArchiveError> {
        self.directory.check_there().await?;
        Ok(self.writer.put(bytes.into()).await?)
    }

    pub(super) async fn finish(mut self) -> Result<(), ArchiveError> {
        use tokio::io::AsyncWriteExt as _;
        self.writer.shutdown().await.map_err(|error| ArchiveError::Node(error.to_string()))?;
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(self.time);
        let synced = async {
            let file = self.file.clone();
            spawn_blocking(move || std::fs::File::options().write(true).open(file)?.set_modified(time))
                .await??;
            // The log may be purged afterwards.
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
    if files.len() >= MANY {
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
    async fn files_are_synced_together_and_a_failure_is_everybodys() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path().to_owned());
        let write = |name: usize| {
            let path = dir.path().join(name.to_string());
            std::fs::write(&path, "x").unwrap();
            path
        };
        for count in [1, MANY - 1, 3 * MANY] {
            let synced = join_all((0..count).map(|name| directory.sync(write(name)))).await;
            assert!(synced.into_iter().all(|synced| synced.is_ok()));
            assert!(lock(&directory.waiting).files.is_empty());
        }
        let error = directory.sync(dir.path().join("missing")).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
        assert_eq!(directory.sync(write(0)).await.unwrap_err().to_string(), error.to_string());
    }

    #[test]
    fn what_a_killed_node_was_writing_is_removed_later() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("app/ltx/9");
        std::fs::create_dir_all(&folder).unwrap();
        for name in ["1-2.ltx", "1-2.ltx#1", "1-3.ltx#12", "own#notes"] {
            std::fs::write(folder.join(name), "x").unwrap();
        }
        let names = || std::fs::read_dir(&folder).unwrap().count();
        remove_unfinished(dir.path(), SystemTime::now() - UNFINISHED);
        assert_eq!(names(), 4);
        remove_unfinished(dir.path(), SystemTime::now() + UNFINISHED);
        assert_eq!(names(), 2);
        assert!(folder.join("1-2.ltx").exists() && folder.join("own#notes").exists());
    }

    #[tokio::test]
    async fn who_gives_up_leaves_his_file_to_others() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::new(dir.path().to_owned());
        let (one, other) = (dir.path().join("one"), dir.path().join("other"));
        std::fs::write(&one, "x").unwrap();
        std::fs::write(&other, "x").unwrap();
        let turn = directory.turn.lock().await;
        let waits = tokio::time::timeout(std::time::Duration::from_millis(1), directory.sync(one)).await;
        assert!(waits.is_err());
        drop(turn);
        directory.sync(other).await.unwrap();
        assert!(lock(&directory.waiting).files.is_empty());
    }
}
