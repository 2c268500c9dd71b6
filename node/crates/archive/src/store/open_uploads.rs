//! Tracks the multipart uploads that this node has started. A store keeps their parts, and charges for them, until
//! the upload is completed or aborted.
//!
//! Each upload has a marker file in the node's data directory, which is locked while the upload runs. An unlocked
//! marker means that the upload was abandoned or the node was killed.

use crate::ArchiveError;
use serde::{Deserialize, Serialize};
use std::fs::{File, TryLockError};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use tracing::{info, warn};

/// The extension of a fully written marker.
const MARKER_EXTENSION: &str = "json";

/// The marker files of a node's multipart uploads.
#[derive(Clone, Debug)]
pub(super) struct OpenUploads {
    directory: PathBuf,
}

/// A multipart upload that was neither completed nor aborted yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OpenUpload {
    pub(super) archive: String,
    /// The file's path in the store.
    pub(super) path: String,
    pub(super) upload: String,
}

/// The locked marker of an upload.
#[derive(Debug)]
pub(super) struct UploadMarker {
    path: PathBuf,
    _lock: File,
}

impl UploadMarker {
    /// Removes the marker, once the store has no parts of the upload.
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

    /// Writes an upload's marker. The upload continues even if that fails.
    pub(super) fn track(&self, open_upload: &OpenUpload) -> Option<UploadMarker> {
        let marker = self.write(open_upload);
        marker.inspect_err(|error| warn!("{}: {error}", self.directory.display())).ok()
    }

    fn write(&self, open_upload: &OpenUpload) -> io::Result<UploadMarker> {
        std::fs::create_dir_all(&self.directory)?;
        let mut name = DefaultHasher::new();
        open_upload.upload.hash(&mut name);
        let path = self.directory.join(format!("{:016x}.{MARKER_EXTENSION}", name.finish()));
        // Lock the marker before it gets its final name, so that no reader finds it unlocked.
        let new = path.with_extension("new");
        let mut file = File::create(&new)?;
        file.lock()?;
        file.write_all(&serde_json::to_vec(open_upload)?)?;
        std::fs::rename(new, &path)?;
        Ok(UploadMarker { path, _lock: file })
    }

    /// Aborts abandoned uploads. Returns whether other uploads are still running.
    pub(super) async fn abort<F>(&self, abort: impl Fn(OpenUpload) -> F) -> bool
    where
        F: Future<Output = Result<(), ArchiveError>>,
    {
        let (abandoned, has_running) = self.all();
        for (open_upload, marker) in abandoned {
            let (path, file) = (open_upload.path.clone(), marker.path.display().to_string());
            match abort(open_upload).await {
                Ok(()) => {
                    info!("{path}: aborted an abandoned upload");
                    marker.remove();
                }
                Err(why) => warn!(
                    "{path}: an abandoned upload can't be aborted, so the store keeps its parts: {why}. The node will \
                     retry; remove {file} to stop that"
                ),
            }
        }
        has_running
    }

    /// Returns the abandoned uploads, and whether any other upload is running.
    fn all(&self) -> (Vec<(OpenUpload, UploadMarker)>, bool) {
        let (mut abandoned, mut has_running) = (Vec::new(), false);
        let markers = std::fs::read_dir(&self.directory).into_iter().flatten();
        let paths = markers.filter_map(|marker| Some(marker.ok()?.path()));
        for path in
            paths.filter(|path| path.extension().is_some_and(|extension| extension == MARKER_EXTENSION))
        {
            match read(&path) {
                Ok(Some(found)) => abandoned.push(found),
                Ok(None) => has_running = true,
                Err(error) => warn!("{}: {error}", path.display()),
            }
        }
        (abandoned, has_running)
    }
}

/// Reads a marker; `None` if its upload is running.
fn read(path: &Path) -> io::Result<Option<(OpenUpload, UploadMarker)>> {
    let mut file = File::open(path)?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Ok(None),
        Err(TryLockError::Error(error)) => return Err(error),
    }
    let mut text = String::new();
    file.read_to_string(&mut text)?;
    let open_upload = serde_json::from_str(&text).inspect_err(|_| {
        // A power loss has truncated the marker.
        let _ = std::fs::remove_file(path);
    })?;
    Ok(Some((open_upload, UploadMarker { path: path.to_owned(), _lock: file })))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    #[tokio::test]
    async fn aborting_an_abandoned_upload_is_retried() {
        let dir = tempfile::tempdir().unwrap();
        let unfinished = OpenUploads::new(dir.path().join("uploads"));
        let open_upload =
            |upload: &str| OpenUpload { archive: "s3://b".into(), path: "a".into(), upload: upload.into() };
        let [done, lost, running] =
            ["1", "2", "3"].map(|upload| unfinished.track(&open_upload(upload)).unwrap());
        done.remove();
        drop(lost);
        std::fs::write(dir.path().join("uploads/0.json"), "").unwrap();
        let aborted = RefCell::new(Vec::new());
        let abort = async |is_done: bool| {
            let abort = async |open_upload: OpenUpload| {
                aborted.borrow_mut().push(open_upload.upload);
                if is_done { Ok(()) } else { Err(crate::StoreTimeout::Abort.into()) }
            };
            unfinished.abort(abort).await;
        };
        abort(false).await;
        abort(true).await;
        abort(true).await;
        assert_eq!(aborted.take(), ["2", "2"]);
        drop(running);
        abort(true).await;
        assert_eq!(aborted.take(), ["3"]);
        assert_eq!(std::fs::read_dir(dir.path().join("uploads")).unwrap().count(), 0);
    }
}
