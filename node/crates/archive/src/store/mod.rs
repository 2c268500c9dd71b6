//! The object store or directory that holds an archive, its manifest, and the names of its files.
//!
//! | module | what it does |
//! |---|---|
//! | `manifest`, `takeover`, `owner_lease` | the manifest, the records that decide who owns the archive, and the owner's lease |
//! | `handover` | the objects by which nodes without a disk pass the archive on |
//! | [`witness`] | the objects that decide which of two voters may continue alone |
//! | `client`, `listing` | the clients of object stores, and resumable listings |
//! | `multipart`, `open_uploads`, `retry` | uploads to an object store, their cleanup, and retries |
//! | `directory` | durable writes to a directory |
//! | `download`, `reader` | resumable downloads, and decoding them as they arrive |
//! | `content`, `keyring` | encrypts and decrypts the files of an encrypted archive, and chooses its key |

mod client;
pub(super) mod content;
mod directory;
mod download;
mod handover;
mod keyring;
mod listing;
mod manifest;
mod multipart;
mod open_uploads;
mod owner_lease;
mod pacer;
pub(super) mod reader;
mod retry;
mod takeover;
pub mod witness;

pub use content::Upload;
pub use handover::{HandoverListing, HandoverObject};
#[cfg(test)]
pub(crate) use manifest::VERSION;
pub use manifest::{ArchiveManifest, ArchiveWriter, Archived, MANIFEST_REFRESH_INTERVAL};
pub use owner_lease::OwnerLeaseWatch;
pub use takeover::{Takeover, Takeovers};

use super::format::chain::{ArchiveFiles, File, JOURNAL};
use super::format::journal::JournalEncoder;
use super::history::point_in_time::rfc3339;
use super::{ArchiveError, StoreTimeout};
use crate::key::{ArchiveKeys, KeyError};
use crate::url::{URL_HELP, archive_url, is_encrypted, store_url, url_problem};
use bytes::Bytes;
use client::{Dialect, StoreClient};
use content::UploadTarget;
use directory::{Directory, DirectoryUpload};
use download::{Download, MAX_ATTEMPTS, RETRY_BACKOFF, RangeRequest};
use futures_util::FutureExt as _;
use jiff::Timestamp;
use keyring::Keyring;
use listing::{FileListing, is_transient};
use manifest::ManifestCache;
use multipart::UploadClient;
use object_store::local::LocalFileSystem;
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::{
    AttributeValue, Attributes, GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt as _, ObjectStoreScheme,
};
use open_uploads::{OpenUpload, OpenUploads};
use pacer::WritePacer;
use std::io::ErrorKind;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::sleep;
use url::Url;

/// Timeout for a small request while a caller is waiting for the result.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(100);
/// The directory of markers for running multipart uploads, in a node's data directory.
const OPEN_UPLOADS_DIR: &str = "uploads";
const ENCRYPTED_SUFFIX: &str = ".age";

/// A handle to an archive in an object store or a directory. Clones share the client.
#[derive(Clone, Debug)]
pub struct Archive {
    store: Arc<dyn ObjectStore>,
    backend: Backend,
    root: Path,
    dialect: Dialect,
    cache: Arc<Mutex<ManifestCache>>,
    manifest_pacer: Arc<WritePacer>,
    /// `None` unless the URL demands encryption.
    keyring: Option<Arc<Keyring>>,
}

/// Where an archive's files are written.
#[derive(Clone, Debug)]
enum Backend {
    Store(UploadClient),
    /// A local directory; `root` is relative to it.
    Directory(Arc<Directory>),
}

impl Archive {
    /// Opens the archive at a URL: `/DIR`, `file:///DIR`, `s3://BUCKET/PREFIX`, `gs://…`, `az://…`. After `age+`, it is
    /// encrypted with a key from the environment. With `may_create`, a missing directory is created.
    pub fn open(location: &str, may_create: bool) -> Result<Archive, ArchiveError> {
        let url = archive_url(location);
        let archive = Archive::open_store(&url, may_create)?;
        Ok(if is_encrypted(&url) { archive.with_keys(ArchiveKeys::from_env()) } else { archive })
    }

    /// Makes this a handle to an encrypted archive.
    pub fn with_keys(self, keys: Result<ArchiveKeys, KeyError>) -> Archive {
        Archive { keyring: Some(Arc::new(Keyring::new(keys))), ..self }
    }

    fn open_store(archive_url: &str, may_create: bool) -> Result<Archive, ArchiveError> {
        let text = store_url(archive_url);
        let invalid = |reason: String| ArchiveError::Url { url: archive_url.to_owned(), reason };
        let url = Url::parse(text).map_err(|error| invalid(url_problem(error)))?;
        // The object store client uses the process's default crypto provider, which may already be installed.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let (scheme, root) = ObjectStoreScheme::parse(&url).map_err(|_| invalid(URL_HELP.to_owned()))?;
        let failed = |error: object_store::Error| invalid(crate::with_causes(&error));
        if scheme == ObjectStoreScheme::Local {
            let path = url.to_file_path().map_err(|()| invalid(URL_HELP.to_owned()))?;
            let found = if may_create { std::fs::create_dir_all(&path) } else { path.metadata().map(drop) };
            found.map_err(|error| match error.kind() {
                ErrorKind::NotFound => ArchiveError::DirectoryMissing(path.clone()),
                _ => ArchiveError::Io { path: path.clone(), error },
            })?;
            let store = LocalFileSystem::new_with_prefix(&path).map_err(failed)?.with_automatic_cleanup(true);
            let (store, backend) = (Arc::new(store), Backend::Directory(Arc::new(Directory::new(path))));
            return Ok(Archive {
                store,
                backend,
                root: Path::default(),
                dialect: Dialect::File,
                cache: Arc::default(),
                manifest_pacer: Arc::default(),
                keyring: None,
            });
        }
        let client = StoreClient::open(&scheme, text).map_err(failed)?;
        Ok(Archive::new(text, client.ok_or_else(|| invalid(URL_HELP.to_owned()))?, root))
    }

    fn new(url: &str, client: StoreClient, root: Path) -> Archive {
        let backend = Backend::Store(UploadClient::new(url, &client));
        Archive {
            store: client.store,
            backend,
            root,
            dialect: client.dialect,
            cache: Arc::default(),
            manifest_pacer: Arc::default(),
            keyring: None,
        }
    }

    /// An archive at the root of any store that behaves like S3, such as a simulated one.
    pub fn on_store<S: ObjectStore + MultipartStore>(store: Arc<S>) -> Archive {
        Archive::new("", StoreClient::of(store), Path::default())
    }

    #[cfg(test)]
    pub(crate) fn in_memory() -> Archive {
        Archive::new("", StoreClient::in_memory(), Path::from("a/b")).encrypted_if_requested()
    }

    /// Configures the archive for an uploading node, which retries for longer and tracks its multipart uploads.
    pub fn for_node(mut self, data_dir: &std::path::Path) -> Archive {
        if let Backend::Store(uploads) = &mut self.backend {
            uploads.unfinished = Some(OpenUploads::new(data_dir.join(OPEN_UPLOADS_DIR)));
        }
        self
    }

    /// The files of a database.
    pub fn of(&self, database: &str) -> Folder {
        Folder { archive: self.clone(), database: database.to_owned() }
    }

    /// Whether the archive is a local directory.
    pub fn is_directory(&self) -> bool {
        matches!(self.backend, Backend::Directory(_))
    }

    /// The folder of a level. S3 stores name these folders differently from all others; `is_foreign_layout` selects the
    /// convention that this store doesn't use.
    fn folder(&self, database: &str, level: u8, is_foreign_layout: bool) -> Path {
        let folder = self.root.clone().join(database);
        match level {
            JOURNAL => folder.join("journal"),
            level if (self.dialect == Dialect::S3) != is_foreign_layout => {
                folder.join(format!("{level:04x}"))
            }
            level => folder.join("ltx").join(level.to_string()),
        }
    }

    fn path(&self, database: &str, file: &File) -> Path {
        let extension = if file.level == JOURNAL { "zst" } else { "ltx" };
        let folder = self.folder(database, file.level, file.is_foreign_layout);
        let suffix = if file.is_encrypted { ENCRYPTED_SUFFIX } else { "" };
        folder.join(format!("{:016x}-{:016x}.{extension}{suffix}", file.min, file.max))
    }

    /// Parses an object's path into a database name and a file; `None` if the object isn't an archive file.
    fn file_of(&self, object: &ObjectMeta) -> Option<(String, File)> {
        let mut parts = object.location.prefix_match(&self.root)?;
        let database = parts.next()?.as_ref().to_owned();
        let folders: Vec<_> = parts.map(|part| part.as_ref().to_owned()).collect();
        let (name, folders) = folders.split_last()?;
        let (level, is_foreign_layout) = match folders {
            [folder] if folder == "journal" => (JOURNAL, false),
            [folder] if folder.len() == 4 => {
                (u8::from_str_radix(folder, 16).ok()?, self.dialect != Dialect::S3)
            }
            [ltx, folder] if ltx == "ltx" => (folder.parse().ok()?, self.dialect == Dialect::S3),
            _ => return None,
        };
        let (min, max) = name.split_once('.')?.0.split_once('-')?;
        let number = |text| u64::from_str_radix(text, 16).ok();
        let changed = object.last_modified.timestamp_millis().max(0) as u64;
        let file = File {
            is_foreign_layout,
            is_encrypted: name.ends_with(ENCRYPTED_SUFFIX),
            changed,
            size: object.size,
            ..File::new(level, number(min)?, number(max)?)
        };
        (self.path(&database, &file) == object.location).then_some((database, file))
    }

    /// Sends a small request. A node retries with backoff for minutes; a CLI command retries only a few times.
    async fn request<T, F>(&self, request: impl Fn() -> F) -> Result<T, ArchiveError>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        match &self.backend {
            Backend::Store(uploads) if uploads.unfinished.is_some() => {
                Ok(uploads.retrier.retry(0, request).await?)
            }
            _ => {
                let mut attempts = 0;
                loop {
                    match with_timeout(request()).await {
                        Err(why) if is_transient(&why) && attempts < MAX_ATTEMPTS => {
                            attempts += 1;
                            sleep(RETRY_BACKOFF * attempts).await;
                        }
                        result => return result,
                    }
                }
            }
        }
    }

    /// Like [`Self::request`], for several requests that must be repeated together.
    async fn retry<T, F>(&self, requests: impl Fn() -> F) -> Result<T, ArchiveError>
    where
        F: Future<Output = Result<T, ArchiveError>>,
    {
        let attempt = || {
            requests().map(|done| match done {
                Err(ArchiveError::Store(error)) => Err(error),
                done => Ok(done),
            })
        };
        self.request(attempt).await?
    }

    /// Waits until a retried request fails again or ends. Returns the current error, if any request is still failing.
    pub async fn next_error(&self) -> Option<String> {
        let Backend::Store(uploads) = &self.backend else { return std::future::pending().await };
        uploads.retrier.changed().await;
        uploads.retrier.last_error()
    }

    /// The error of a request that is being retried, if there is one.
    pub fn retried_error(&self) -> Option<String> {
        let Backend::Store(uploads) = &self.backend else { return None };
        uploads.retrier.last_error()
    }

    /// Runs requests for one database, but gives up if they take long while the store refuses requests.
    pub async fn unless_failing<T, E: From<ArchiveError>>(
        &self,
        requests: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        /// A node that stops has little time for the other databases.
        const CHECK_INTERVAL: Duration = Duration::from_secs(5);
        let mut requests = std::pin::pin!(requests);
        loop {
            if let Ok(done) = tokio::time::timeout(CHECK_INTERVAL, &mut requests).await {
                return done;
            }
            if let Some(why) = self.retried_error() {
                let error = object_store::Error::Generic { store: "object", source: why.into() };
                return Err(ArchiveError::Store(error).into());
            }
        }
    }

    /// Removes temporary files that killed nodes left in a directory. [`abort_unfinished`] does that for an object
    /// store.
    pub async fn remove_abandoned(&self) {
        if let Backend::Directory(directory) = &self.backend {
            directory.remove_abandoned().await;
        }
    }

    /// Passes each database's files to `take`, and returns the size of all files.
    pub async fn list_all(&self, mut take: impl FnMut(String, ArchiveFiles)) -> Result<u64, ArchiveError> {
        let mut current = None::<(String, ArchiveFiles)>;
        let mut listing = FileListing::new(self, self.prefix().cloned());
        while let Some((database, file)) = listing.next().await? {
            if current.as_ref().is_none_or(|(name, _)| *name != database)
                && let Some((name, files)) = current.replace((database, ArchiveFiles::default()))
            {
                take(name, files.sorted());
            }
            current.iter_mut().for_each(|(_, files)| files.extend([file]));
        }
        if let Some((name, files)) = current {
            take(name, files.sorted());
        }
        Ok(listing.bytes)
    }

    /// The prefix of all file names.
    fn prefix(&self) -> Option<&Path> {
        (!self.root.as_ref().is_empty()).then_some(&self.root)
    }

    pub(crate) async fn databases(&self) -> Result<Vec<String>, ArchiveError> {
        let listed = self.request(|| self.store.list_with_delimiter(self.prefix())).await?;
        let names = listed.common_prefixes.iter().filter_map(|path| path.filename());
        let mut names: Vec<_> =
            names.filter(|name| quire_node_util::name::check(name).is_ok()).map(str::to_owned).collect();
        names.sort();
        Ok(names)
    }
}

/// The files of a database in an archive.
#[derive(Clone, Debug)]
pub struct Folder {
    /// The archive that holds the files.
    pub archive: Archive,
    /// The database's name.
    pub database: String,
}

impl Folder {
    fn path(&self, file: &File) -> Path {
        self.archive.path(&self.database, file)
    }

    /// Lists the database's LTX files and journals.
    pub async fn list(&self) -> Result<ArchiveFiles, ArchiveError> {
        let (archive, mut files) = (&self.archive, ArchiveFiles::default());
        let mut listing = FileListing::new(archive, Some(archive.root.clone().join(self.database.as_str())));
        while let Some((_, file)) = listing.next().await? {
            files.extend([file]);
        }
        Ok(files.sorted())
    }

    /// Starts a resumable download of a file.
    async fn download(&self, file: &File) -> Result<Download, ArchiveError> {
        let (store, path) = (self.archive.store.clone(), self.path(file));
        let response = with_timeout(store.get(&path)).await?;
        let (name, size) = (path.to_string(), response.meta.size);
        let request_range: RangeRequest = Box::new(move |from| {
            let (store, path) = (store.clone(), path.clone());
            Box::pin(async move {
                let range_options = GetOptions { range: Some((from..size).into()), ..GetOptions::default() };
                Ok(with_timeout(store.get_opts(&path, range_options)).await?.into_stream())
            })
        });
        Ok(Download::new(name, size, response.into_stream(), request_range))
    }

    /// Reads a part of a file as it is stored.
    async fn range(&self, file: &File, range: Range<u64>) -> Result<Bytes, ArchiveError> {
        let path = self.path(file);
        self.archive.request(|| self.archive.store.get_range(&path, range.clone())).await
    }

    /// Reads up to `length` bytes from the beginning of a file as it is stored, and returns them with its size.
    async fn prefix(&self, file: &File, length: u64) -> Result<(Bytes, u64), ArchiveError> {
        let path = self.path(file);
        let read = || async {
            let options = GetOptions { range: Some((0..length).into()), ..GetOptions::default() };
            let response = self.archive.store.get_opts(&path, options).await?;
            let size = response.meta.size;
            Ok((response.bytes().await?, size))
        };
        self.archive.request(read).await
    }

    /// A file's name, for error messages.
    pub(crate) fn name(&self, file: &File) -> String {
        self.path(file).to_string()
    }

    /// Starts a file, which becomes visible once it is finished. `file.size` is its expected size.
    pub fn create(&self, file: File, time: u64) -> Upload {
        self.begin_upload(File { is_encrypted: self.archive.keyring.is_some(), ..file }, time)
    }

    fn begin_upload(&self, file: File, time: u64) -> Upload {
        let path = self.path(&file);
        let target = match &self.archive.backend {
            Backend::Directory(directory) => UploadTarget::Directory(DirectoryUpload::new(
                self.archive.store.clone(),
                directory.clone(),
                path,
                time,
            )),
            Backend::Store(uploads) => {
                let time = AttributeValue::from(rfc3339(time));
                let attributes = Attributes::from_iter([(self.archive.dialect.timestamp_attribute(), time)]);
                UploadTarget::Store(uploads.begin_upload(path, attributes, file.size))
            }
        };
        Upload::new(self, &file, target)
    }

    /// Records that a database was dropped, by an empty journal that ends with the dropping entry. Otherwise
    /// missing files would look the same as a dropped database.
    pub async fn upload_tombstone(&self, (min, max): (u64, u64), time: u64) -> Result<(), ArchiveError> {
        let journal = JournalEncoder::new().and_then(JournalEncoder::finish);
        let journal = journal.map_err(ArchiveError::Compress)?;
        self.begin_upload(File::new(JOURNAL, min, max), time).finish(journal).await
    }

    /// A file's timestamp, or its upload time if that is later, in milliseconds since 1970.
    pub(crate) async fn time(&self, file: &File) -> Result<u64, ArchiveError> {
        let head = GetOptions { head: true, ..GetOptions::default() };
        let path = self.path(file);
        let found = self.archive.request(|| self.archive.store.get_opts(&path, head.clone())).await?;
        let stored_time = found.attributes.get(&self.archive.dialect.timestamp_attribute());
        let stored_time = stored_time.and_then(|time| time.parse::<Timestamp>().ok());
        let times =
            [Some(found.meta.last_modified.timestamp_millis()), stored_time.map(Timestamp::as_millisecond)];
        Ok(times.into_iter().flatten().max().unwrap_or_default().max(0) as u64)
    }

    pub(crate) async fn remove(&self, file: &File) -> Result<(), ArchiveError> {
        let path = self.path(file);
        match self.archive.request(|| self.archive.store.delete(&path)).await {
            Ok(()) | Err(ArchiveError::Store(object_store::Error::NotFound { .. })) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Aborts the multipart uploads that this node has abandoned. Returns whether other uploads are still running.
pub async fn abort_unfinished(data_dir: &std::path::Path) -> bool {
    let abort = async |open_upload: OpenUpload| match Archive::open(&open_upload.archive, false)?.backend {
        Backend::Store(uploads) => uploads.abort(&Path::from(open_upload.path), &open_upload.upload).await,
        Backend::Directory(_) => Ok(()),
    };
    OpenUploads::new(data_dir.join(OPEN_UPLOADS_DIR)).abort(abort).await
}

/// Sends a request with [`REQUEST_TIMEOUT`].
pub(super) async fn with_timeout<T>(
    request: impl Future<Output = object_store::Result<T>>,
) -> Result<T, ArchiveError> {
    match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
        Ok(done) => Ok(done?),
        Err(_) => Err(StoreTimeout::Request(REQUEST_TIMEOUT).into()),
    }
}
