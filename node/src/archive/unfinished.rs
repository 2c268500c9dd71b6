//! Remembers uploads in parts that this node has begun. A store keeps their parts, and charges for them, until an
//! upload is completed or aborted.
//!
//! Each upload has a note: a file in the node's data directory, which is locked while the upload runs. An
//! unlocked note means an abandoned upload, or a node that was killed.

use super::ArchiveError;
use serde::{Deserialize, Serialize};
use std::fs::{File, TryLockError};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use tracing::{info, warn};

/// Suffix of a complete note.
const NOTE: &str = "json";

/// The notes of a node.
#[derive(Clone, Debug)]
pub(super) struct OpenUploads {
    directory: PathBuf,
}

/// An upload that the store keeps parts of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OpenUpload {
    pub(super) archive: String,
    /// The file, as the store calls it.
    pub(super) path: String,
    pub(super) upload: String,
}

/// The note of a running upload.
#[derive(Debug)]
pub(super) struct Note {
    path: PathBuf,
    _lock: File,
}

impl Note {
    /// Removes the note, as the store has no parts of the upload any more.
    pub(super) fn remove(self) {
        if let Err(error) = std::fs::remove_file(&self.path) {
            warn!("{}: {error}", self.path.display());
        }
    }
}

impl OpenUploads {
    pub(super) fn new(directory: PathBuf) -> OpenUploads {
        OpenUploads { directory }
    }

    /// Writes the note of an upload, which continues even if that fails.
    pub(super) fn note(&self, begun: &OpenUpload) -> Option<Note> {
        let note = self.write(begun);
        note.inspect_err(|error| warn!("{}: {error}", self.directory.display())).ok()
    }

    fn write(&self, begun: &OpenUpload) -> io::Result<Note> {
        std::fs::create_dir_all(&self.directory)?;
        let mut name = DefaultHasher::new();
        begun.upload.hash(&mut name);
        let path = self.directory.join(format!("{:016x}.{NOTE}", name.finish()));
        // A process that reads the notes finds it locked.
        let new = path.with_extension("new");
        let mut file = File::create(&new)?;
        file.lock()?;
        file.write_all(&serde_json::to_vec(begun)?)?;
        std::fs::rename(new, &path)?;
        Ok(Note { path, _lock: file })
    }

    /// Aborts abandoned uploads. True: others are running.
    pub(super) async fn abort<F>(&self, abort: impl Fn(OpenUpload) -> F) -> bool
    where
        F: Future<Output = Result<(), ArchiveError>>,
    {
        let (abandoned, others) = self.all();
        for (begun, note) in abandoned {
            let (path, file) = (begun.path.clone(), note.path.display().to_string());
            match abort(begun).await {
                Ok(()) => {
                    info!("{path}: aborted an abandoned upload");
                    note.remove();
                }
                Err(why) => warn!(
                    "{path}: an abandoned upload can't be aborted, so the store keeps its parts: {why}. The node will \
                     retry; remove {file} to stop that"
                ),
            }
        }
        others
    }

    /// The uploads that were given up, and whether there are others.
    fn all(&self) -> (Vec<(OpenUpload, Note)>, bool) {
        let (mut abandoned, mut others) = (Vec::new(), false);
        let notes = std::fs::read_dir(&self.directory).into_iter().flatten();
        let paths = notes.filter_map(|note| Some(note.ok()?.path()));
        for path in paths.filter(|path| path.extension().is_some_and(|ending| ending == NOTE)) {
            match read(&path) {
                Ok(Some(found)) => abandoned.push(found),
                Ok(None) => others = true,
                Err(error) => warn!("{}: {error}", path.display()),
            }
        }
        (abandoned, others)
    }
}

/// Reads a note; `None` if its upload is running.
fn read(path: &Path) -> io::Result<Option<(OpenUpload, Note)>> {
    let mut file = File::open(path)?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Ok(None),
        Err(TryLockError::Error(error)) => return Err(error),
    }
    let mut text = String::new();
    file.read_to_string(&mut text)?;
    let begun = serde_json::from_str(&text).inspect_err(|_| {
        // Its machine has lost power.
        let _ = std::fs::remove_file(path);
    })?;
    Ok(Some((begun, Note { path: path.to_owned(), _lock: file })))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    #[tokio::test]
    async fn uploads_that_were_given_up_are_aborted_until_that_succeeds() {
        let dir = tempfile::tempdir().unwrap();
        let unfinished = OpenUploads::new(dir.path().join("uploads"));
        let begun =
            |upload: &str| OpenUpload { archive: "s3://b".into(), path: "a".into(), upload: upload.into() };
        let [done, lost, going_on] = ["1", "2", "3"].map(|upload| unfinished.note(&begun(upload)).unwrap());
        done.remove();
        drop(lost);
        std::fs::write(dir.path().join("uploads/0.json"), "").unwrap();
        let aborted = RefCell::new(Vec::new());
        let abort = async |is_done: bool| {
            let abort = async |begun: OpenUpload| {
                aborted.borrow_mut().push(begun.upload);
                if is_done { Ok(()) } else { Err(ArchiveError::Node("away".into())) }
            };
            unfinished.abort(abort).await;
        };
        abort(false).await;
        abort(true).await;
        abort(true).await;
        assert_eq!(aborted.take(), ["2", "2"]);
        drop(going_on);
        abort(true).await;
        assert_eq!(aborted.take(), ["3"]);
        assert_eq!(std::fs::read_dir(dir.path().join("uploads")).unwrap().count(), 0);
    }
}
