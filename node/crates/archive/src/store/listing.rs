//! Streams a listing of a store's files. If the connection breaks, it resumes after the last name.

use super::download::{MAX_ATTEMPTS, RETRY_BACKOFF};
use super::takeover::AbandonedFiles;
use super::{Archive, with_timeout};
use crate::ArchiveError;
use crate::format::chain::File;
use crate::key::KeyError;
use futures_util::TryStreamExt as _;
use futures_util::stream::BoxStream;
use object_store::path::Path;
use object_store::{Error, ObjectMeta, ObjectStore};
use std::sync::Arc;
use tokio::time::sleep;

/// A listing of the LTX files and journals that belong to an archive.
pub(super) struct FileListing<'a> {
    archive: &'a Archive,
    objects: Listing,
    abandoned: AbandonedFiles<'a>,
    /// Whether the manifest is known to agree with the URL on whether the archive is encrypted.
    is_kind_confirmed: bool,
    /// The size of all objects so far, including those that are skipped.
    pub(super) bytes: u64,
}

impl<'a> FileListing<'a> {
    pub(super) fn new(archive: &'a Archive, prefix: Option<Path>) -> FileListing<'a> {
        let (objects, abandoned) =
            (Listing::new(archive.store.clone(), prefix), AbandonedFiles::new(archive));
        FileListing { archive, objects, abandoned, is_kind_confirmed: false, bytes: 0 }
    }

    /// The next file, with the name of its database.
    pub(super) async fn next(&mut self) -> Result<Option<(String, File)>, ArchiveError> {
        while let Some(object) = self.objects.next().await? {
            self.bytes += object.size;
            let Some((database, file)) = self.archive.file_of(&object) else { continue };
            if file.is_encrypted != self.archive.keyring.is_some() && !file.may_be_tombstone() {
                self.confirm_kind(&file).await?;
            } else if !self.abandoned.contains(&file).await? {
                return Ok(Some((database, file)));
            }
        }
        Ok(None)
    }

    /// Decides about a file of the other kind. Beside a manifest it is somebody's copy, such as the output of `age -d`.
    /// Without one, the URL may be wrong, and the archive must not count as empty.
    async fn confirm_kind(&mut self, other: &File) -> Result<(), ArchiveError> {
        if !self.is_kind_confirmed && Box::pin(self.archive.manifest()).await?.is_none() {
            return Err(if other.is_encrypted { KeyError::Encrypted } else { KeyError::NotEncrypted }.into());
        }
        self.is_kind_confirmed = true;
        Ok(())
    }
}

/// A resumable listing.
struct Listing {
    store: Arc<dyn ObjectStore>,
    /// The prefix of the listed names.
    prefix: Option<Path>,
    stream: BoxStream<'static, object_store::Result<ObjectMeta>>,
    last: Option<Path>,
    attempts: u32,
}

/// Whether a retry may succeed.
pub(super) fn is_transient(error: &ArchiveError) -> bool {
    matches!(error, ArchiveError::Store(Error::Generic { .. }))
        && !error.to_string().contains(crate::INVALID_CERTIFICATE)
}

impl Listing {
    fn new(store: Arc<dyn ObjectStore>, prefix: Option<Path>) -> Listing {
        let stream = store.list(prefix.as_ref());
        Listing { store, prefix, stream, last: None, attempts: 0 }
    }

    /// The next file. Resuming relies on sorted listings, which object stores provide. A directory's listing is
    /// unsorted, but has no connection that could break.
    async fn next(&mut self) -> Result<Option<ObjectMeta>, ArchiveError> {
        loop {
            match with_timeout(self.stream.try_next()).await {
                Err(why) if is_transient(&why) && self.attempts < MAX_ATTEMPTS => {
                    self.attempts += 1;
                    sleep(RETRY_BACKOFF * self.attempts).await;
                    let prefix = self.prefix.as_ref();
                    self.stream = match &self.last {
                        Some(last) => self.store.list_with_offset(prefix, last),
                        None => self.store.list(prefix),
                    };
                }
                Ok(Some(next)) => {
                    (self.last, self.attempts) = (Some(next.location.clone()), 0);
                    return Ok(Some(next));
                }
                end => return end,
            }
        }
    }
}
