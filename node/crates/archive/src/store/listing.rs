//! Streams a listing of a store's files. If the connection breaks, it resumes after the last name.

use super::download::{MAX_ATTEMPTS, RETRY_BACKOFF};
use super::with_timeout;
use crate::ArchiveError;
use futures_util::TryStreamExt as _;
use futures_util::stream::BoxStream;
use object_store::path::Path;
use object_store::{Error, ObjectMeta, ObjectStore};
use std::sync::Arc;
use tokio::time::sleep;

/// A resumable listing.
pub(super) struct Listing {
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
    pub(super) fn new(store: Arc<dyn ObjectStore>, prefix: Option<Path>) -> Listing {
        let stream = store.list(prefix.as_ref());
        Listing { store, prefix, stream, last: None, attempts: 0 }
    }

    /// The next file. Resuming relies on sorted listings, which object stores provide. A directory's listing is
    /// unsorted, but has no connection that could break.
    pub(super) async fn next(&mut self) -> Result<Option<ObjectMeta>, ArchiveError> {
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
