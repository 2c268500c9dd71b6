//! The object store that an archive is in, and the names of its files there.

use super::chain::{ArchiveFiles, File, JOURNAL};
use super::client::{Dialect, StoreClient};
use super::directory::{Directory, Writing};
use super::download::{ATTEMPTS, Download, PAUSE, RangeRequest};
use super::listing::{Listing, is_passing};
use super::outbox::{Outbox, Sending};
use super::unfinished::{OpenUpload, OpenUploads};
use super::{ArchiveError, HEAD, damaged, moment};
use crate::config::shared::{URL_HELP, archive_url};
use crate::core::settings::Epoch;
use crate::core::uncertain::UncertainPeriod;
use bytes::Bytes;
use chrono::DateTime;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{
    AttributeValue, Attributes, Error, GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt as _,
    ObjectStoreScheme, PutMode,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use url::Url;

/// Limit for a small request of a waiting client.
const REQUEST: Duration = Duration::from_secs(100);
/// The directory of notes about running uploads, in a node's data directory.
const UNFINISHED: &str = "uploads";
/// Of the archive's own record: without epochs, and with them.
pub(crate) const VERSION: u32 = 1;
const VERSION_WITH_EPOCHS: u32 = 2;
/// The record is rewritten after this time even without commits, as it has the time up to which everything is
/// archived, and renews its writer's lease.
pub(super) const REFRESH: Duration = Duration::from_secs(30);

#[derive(Clone, Debug)]
pub struct Archive {
    store: Arc<dyn ObjectStore>,
    place: Place,
    root: Path,
    dialect: Dialect,
}

/// Writes files to an archive.
#[derive(Clone, Debug)]
enum Place {
    Store(Outbox),
    /// The directory that `root` is below.
    Directory(Arc<Directory>),
}

/// The archive's own record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ArchiveHead {
    pub(crate) version: u32,
    pub(crate) cluster: String,
    /// All up to this entry is archived, and the term of that entry.
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// What is archived of each database, by its id.
    pub(crate) databases: BTreeMap<u64, Archived>,
    /// Everything that was committed before this time is archived, in milliseconds since 1970. Earlier
    /// versions lack this field.
    #[serde(default)]
    pub(crate) time: Option<u64>,
    /// Databases whose present state is yet to be archived, by their ids.
    #[serde(default)]
    pub(crate) open: BTreeMap<u64, String>,
    /// Size of all files, and the oldest moment, in milliseconds since 1970.
    #[serde(default)]
    pub(crate) size: u64,
    #[serde(default)]
    pub(crate) oldest: Option<u64>,
    /// How often the leader uploads, in milliseconds.
    #[serde(default)]
    pub(crate) interval: u64,
    /// The history that it has, oldest epoch first. Empty in version 1.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) epochs: Vec<Epoch>,
    /// `None` in version 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) writer: Option<ArchiveWriter>,
    /// Set once the cluster has left it: the URL of the next archive, or "" if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) successor: Option<String>,
    /// Oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) uncertain: Vec<UncertainPeriod>,
}

/// The process that last wrote the record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ArchiveWriter {
    pub(crate) node: u64,
    pub(crate) host: String,
    /// Equal only for processes that can't run at the same time.
    pub(crate) instance: String,
    /// The number of voters in its cluster.
    pub(crate) voters: usize,
    /// When it wrote the record, in milliseconds since 1970.
    pub(crate) time: u64,
    /// Whether it was stopping then.
    pub(crate) stopped: bool,
}

impl std::fmt::Display for ArchiveWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "node {} on {}", self.node, self.host.escape_debug())
    }
}

/// The archived part of a database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Archived {
    pub(crate) name: String,
    /// The last entry that has changed it.
    pub(crate) last: u64,
}

impl ArchiveHead {
    /// Names its history and its writer. A cluster without epochs may have members that read only version 1.
    pub(crate) fn claim(&mut self, epochs: Vec<Epoch>, writer: ArchiveWriter) {
        self.version = if epochs.is_empty() { VERSION } else { VERSION_WITH_EPOCHS };
        self.writer = (!epochs.is_empty()).then_some(writer);
        (self.epochs, self.successor) = (epochs, None);
    }

    /// The same without the times that each write renews.
    pub(crate) fn without_times(&self) -> ArchiveHead {
        let writer = self.writer.clone().map(|writer| ArchiveWriter { time: 0, ..writer });
        ArchiveHead { time: None, writer, ..self.clone() }
    }

    /// A running writer rewrites the record well within this time.
    pub(crate) fn lease(&self) -> Duration {
        2 * (REFRESH + Duration::from_millis(self.interval))
    }

    /// When its writer counts as gone, in milliseconds since 1970.
    pub(crate) fn lease_end(&self) -> u64 {
        let written = self.writer.as_ref().map(|writer| writer.time).or(self.time);
        written.map_or(0, |time| time.saturating_add(self.lease().as_millis() as u64))
    }

    /// The last archived entry of the newest database with a name; all 1s if its present state isn't archived
    /// yet.
    pub(crate) fn last_of(&self, database: &str) -> u64 {
        let of_name = self.databases.values().filter(|archived| archived.name == database);
        let is_open = self.open.values().any(|name| name == database);
        if is_open { u64::MAX } else { of_name.map(|archived| archived.last).max().unwrap_or_default() }
    }
}

impl Archive {
    /// Opens the archive that a URL names: `/DIR`, `file:///DIR`, `s3://BUCKET/PREFIX`, `gs://…`, `az://…`. A directory is
    /// created if it `may_begin` there.
    pub fn open(text: &str, may_begin: bool) -> Result<Archive, ArchiveError> {
        let text = &archive_url(text);
        let bad = |reason: String| ArchiveError::Url { url: text.to_owned(), reason };
        let url = Url::parse(text).map_err(|error| bad(format!("{error}; {URL_HELP}")))?;
        // The client of the stores uses the process's default provider, which may exist already.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let (scheme, root) = ObjectStoreScheme::parse(&url).map_err(|_| bad(URL_HELP.to_owned()))?;
        let failed = |error: object_store::Error| bad(error.to_string());
        if scheme == ObjectStoreScheme::Local {
            let path = url.to_file_path().map_err(|()| bad(URL_HELP.to_owned()))?;
            let found = if may_begin { std::fs::create_dir_all(&path) } else { path.metadata().map(drop) };
            found.map_err(|error| match error.kind() {
                ErrorKind::NotFound => ArchiveError::Away(path.clone()),
                _ => ArchiveError::Io { path: path.clone(), error },
            })?;
            let store = LocalFileSystem::new_with_prefix(&path).map_err(failed)?.with_automatic_cleanup(true);
            let (store, place) = (Arc::new(store), Place::Directory(Arc::new(Directory::new(path))));
            return Ok(Archive { store, place, root: Path::default(), dialect: Dialect::File });
        }
        let client = StoreClient::open(&scheme, text).map_err(failed)?;
        Ok(Archive::new(text, client.ok_or_else(|| bad(URL_HELP.to_owned()))?, root))
    }

    fn new(url: &str, client: StoreClient, root: Path) -> Archive {
        let place = Place::Store(Outbox::new(url, &client));
        Archive { store: client.store, place, root, dialect: client.dialect }
    }

    #[cfg(test)]
    pub(crate) fn in_memory() -> Archive {
        Archive::new("", StoreClient::in_memory(), Path::from("a/b"))
    }

    /// The same for a node that uploads: it waits longer for the store, and keeps notes of its uploads.
    pub(crate) fn of_node(mut self, data_dir: &std::path::Path) -> Archive {
        if let Place::Store(outbox) = &mut self.place {
            outbox.unfinished = Some(OpenUploads::new(data_dir.join(UNFINISHED)));
        }
        self
    }

    /// The files of a database.
    pub fn of(&self, database: &str) -> Folder {
        Folder { archive: self.clone(), database: database.to_owned() }
    }

    /// Whether it is in a directory of this machine.
    pub(crate) fn is_directory(&self) -> bool {
        matches!(self.place, Place::Directory(_))
    }

    /// The folder of a level; `is_moved`: as it is called in the other kind of store.
    fn folder(&self, database: &str, level: u8, is_moved: bool) -> Path {
        let folder = self.root.clone().join(database);
        match level {
            JOURNAL => folder.join("journal"),
            level if (self.dialect == Dialect::S3) != is_moved => folder.join(format!("{level:04x}")),
            level => folder.join("ltx").join(level.to_string()),
        }
    }

    fn path(&self, database: &str, file: &File) -> Path {
        let ending = if file.level == JOURNAL { "zst" } else { "ltx" };
        let folder = self.folder(database, file.level, file.is_moved);
        folder.join(format!("{:016x}-{:016x}.{ending}", file.min, file.max))
    }

    /// Parses a file's name, and returns its database; `None` if the file isn't an archive's.
    fn file_of(&self, object: &ObjectMeta) -> Option<(String, File)> {
        let mut parts = object.location.prefix_match(&self.root)?;
        let database = parts.next()?.as_ref().to_owned();
        let folders: Vec<_> = parts.map(|part| part.as_ref().to_owned()).collect();
        let (name, folders) = folders.split_last()?;
        let (level, is_moved) = match folders {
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
        let file =
            File { is_moved, changed, size: object.size, ..File::new(level, number(min)?, number(max)?) };
        (self.path(&database, &file) == object.location).then_some((database, file))
    }

    /// Sends a request of few bytes; a node repeats it until it is answered, a command that a person waits for only a
    /// few times.
    async fn ask<T, F>(&self, request: impl Fn() -> F) -> Result<T, ArchiveError>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        match &self.place {
            Place::Store(outbox) if outbox.unfinished.is_some() => {
                Ok(outbox.patience.repeat(0, request).await?)
            }
            _ => {
                let mut attempts = 0;
                loop {
                    match prompt(request()).await {
                        Err(why) if is_passing(&why) && attempts < ATTEMPTS => {
                            attempts += 1;
                            sleep(PAUSE * attempts).await;
                        }
                        answer => return answer,
                    }
                }
            }
        }
    }

    /// Waits until requests that this node repeats have another error, or none, and returns it.
    pub(crate) async fn other_trouble(&self) -> Option<String> {
        let Place::Store(outbox) = &self.place else { return std::future::pending().await };
        outbox.patience.changed().await;
        outbox.patience.trouble()
    }

    /// Removes what killed nodes have left of files in a directory. [`abort_unfinished`] does that for a store.
    pub(crate) async fn clear(&self) {
        if let Place::Directory(directory) = &self.place {
            directory.clear().await;
        }
    }

    /// Delivers the files of one database after the other, and returns the size of all files.
    pub(crate) async fn list_all(
        &self,
        mut take: impl FnMut(String, ArchiveFiles),
    ) -> Result<u64, ArchiveError> {
        let (mut size, mut current) = (0, None::<(String, ArchiveFiles)>);
        let mut found = Listing::new(self.store.clone(), self.prefix().cloned());
        while let Some(object) = found.next().await? {
            size += object.size;
            let Some((database, file)) = self.file_of(&object) else { continue };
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
        Ok(size)
    }

    /// The prefix of all file names.
    fn prefix(&self) -> Option<&Path> {
        (!self.root.as_ref().is_empty()).then_some(&self.root)
    }

    pub async fn databases(&self) -> Result<Vec<String>, ArchiveError> {
        let listed = self.ask(|| self.store.list_with_delimiter(self.prefix())).await?;
        let names = listed.common_prefixes.iter().filter_map(|path| path.filename());
        let mut names: Vec<_> =
            names.filter(|name| crate::core::name::check(name).is_ok()).map(str::to_owned).collect();
        names.sort();
        Ok(names)
    }

    fn head_path(&self) -> Path {
        self.root.clone().join(HEAD)
    }

    /// Reads the archive's own record; `None` for a new archive.
    pub(crate) async fn head(&self) -> Result<Option<ArchiveHead>, ArchiveError> {
        let path = self.head_path();
        let bytes = match self.ask(async || self.store.get(&path).await?.bytes().await).await {
            Ok(bytes) => bytes,
            Err(ArchiveError::Store(Error::NotFound { .. })) => return Ok(None),
            Err(error) => return Err(error),
        };
        let head: ArchiveHead =
            serde_json::from_slice(&bytes).map_err(|error| damaged(&path, error.to_string()))?;
        if ![VERSION, VERSION_WITH_EPOCHS].contains(&head.version) {
            let reason =
                format!("it has version {}, and this build reads {VERSION_WITH_EPOCHS}", head.version);
            return Err(damaged(&path, reason));
        }
        Ok(Some(head))
    }

    /// Writes the archive's own record. Only one cluster can begin a new archive.
    pub(crate) async fn set_head(&self, head: &ArchiveHead, is_new: bool) -> Result<(), ArchiveError> {
        let text = serde_json::to_vec_pretty(head).map_err(|error| ArchiveError::Node(error.to_string()))?;
        let text = Bytes::from(text);
        match &self.place {
            Place::Store(_) if is_new => self.begin(head, text).await,
            Place::Store(_) => self.put_head(text).await,
            Place::Directory(directory) => {
                if !is_new {
                    directory.check_there().await?;
                }
                let mode = if is_new { PutMode::Create } else { PutMode::Overwrite };
                prompt(self.store.put_opts(&self.head_path(), text.into(), mode.into())).await?;
                let file = directory.path().join(HEAD);
                let synced = directory.sync(file.clone()).await;
                synced.map_err(|error| ArchiveError::Io { path: file, error })
            }
        }
    }

    async fn put_head(&self, text: Bytes) -> Result<(), ArchiveError> {
        let path = self.head_path();
        self.ask(|| self.store.put(&path, text.clone().into())).await.map(drop)
    }

    /// Takes a store for a new archive.
    async fn begin(&self, head: &ArchiveHead, text: Bytes) -> Result<(), ArchiveError> {
        let path = self.head_path();
        match prompt(self.store.put_opts(&path, text.clone().into(), PutMode::Create.into())).await {
            Err(ArchiveError::Store(Error::Generic { .. } | Error::NotImplemented { .. })) => {}
            done => return done.map(drop),
        }
        // Not every store can create a file only if it is new. So the record is read before and after it is
        // written, and checked at every later read.
        if self.head().await?.is_some_and(|found| found != *head) {
            return Err(ArchiveError::Changed);
        }
        self.put_head(text).await?;
        match self.head().await?.as_ref() == Some(head) {
            true => Ok(()),
            false => Err(ArchiveError::Changed),
        }
    }
}

/// The files of a database in an archive.
#[derive(Clone, Debug)]
pub struct Folder {
    pub(crate) archive: Archive,
    pub(crate) database: String,
}

impl Folder {
    fn path(&self, file: &File) -> Path {
        self.archive.path(&self.database, file)
    }

    pub(crate) async fn list(&self) -> Result<ArchiveFiles, ArchiveError> {
        let (archive, mut files) = (&self.archive, ArchiveFiles::default());
        let mut found =
            Listing::new(archive.store.clone(), Some(archive.root.clone().join(self.database.as_str())));
        while let Some(object) = found.next().await? {
            files.extend(archive.file_of(&object).map(|(_, file)| file));
        }
        Ok(files.sorted())
    }

    /// A file's bytes as they come, however long that takes: after an interruption, the rest is asked for.
    pub(super) async fn download(&self, file: &File) -> Result<Download, ArchiveError> {
        let (store, path) = (self.archive.store.clone(), self.path(file));
        let got = prompt(store.get(&path)).await?;
        let (name, size) = (path.to_string(), got.meta.size);
        let ask: RangeRequest = Box::new(move |from| {
            let (store, path) = (store.clone(), path.clone());
            Box::pin(async move {
                let rest = GetOptions { range: Some((from..size).into()), ..GetOptions::default() };
                Ok(prompt(store.get_opts(&path, rest)).await?.into_stream())
            })
        });
        Ok(Download::new(name, size, got.into_stream(), ask))
    }

    pub(crate) async fn range(&self, file: &File, range: Range<u64>) -> Result<Bytes, ArchiveError> {
        let path = self.path(file);
        self.archive.ask(|| self.archive.store.get_range(&path, range.clone())).await
    }

    /// A file's name for errors.
    pub(crate) fn name(&self, file: &File) -> String {
        self.path(file).to_string()
    }

    /// Begins a file, which exists once it is finished. `size` is its expected size.
    pub(crate) fn create(&self, file: File, time: u64) -> Upload {
        let path = self.path(&file);
        match &self.archive.place {
            Place::Directory(directory) => {
                Upload::Directory(Writing::new(self.archive.store.clone(), directory.clone(), path, time))
            }
            Place::Store(outbox) => {
                let time = AttributeValue::from(moment::rfc3339(time));
                let attributes = Attributes::from_iter([(self.archive.dialect.time(), time)]);
                Upload::Store(outbox.send(path, attributes, file.size))
            }
        }
    }

    /// The time that a file was given, or its upload time if that is later, in milliseconds since 1970.
    pub(crate) async fn time(&self, file: &File) -> Result<u64, ArchiveError> {
        let head = GetOptions { head: true, ..GetOptions::default() };
        let path = self.path(file);
        let found = self.archive.ask(|| self.archive.store.get_opts(&path, head.clone())).await?;
        let given = found.attributes.get(&self.archive.dialect.time());
        let given = given.and_then(|time| DateTime::parse_from_rfc3339(time.as_ref()).ok());
        let times =
            [Some(found.meta.last_modified.timestamp_millis()), given.map(|time| time.timestamp_millis())];
        Ok(times.into_iter().flatten().max().unwrap_or_default().max(0) as u64)
    }

    pub(crate) async fn remove(&self, file: &File) -> Result<(), ArchiveError> {
        let path = self.path(file);
        match self.archive.ask(|| self.archive.store.delete(&path)).await {
            Ok(()) | Err(ArchiveError::Store(object_store::Error::NotFound { .. })) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Makes stores remove parts of uploads that this node has abandoned. True: others are running.
pub(crate) async fn abort_unfinished(data_dir: &std::path::Path) -> bool {
    let abort = async |begun: OpenUpload| match Archive::open(&begun.archive, false)?.place {
        Place::Store(outbox) => outbox.abort(&Path::from(begun.path), &begun.upload).await,
        Place::Directory(_) => Ok(()),
    };
    OpenUploads::new(data_dir.join(UNFINISHED)).abort(abort).await
}

/// Sends a request with a short time limit.
pub(super) async fn prompt<T>(
    request: impl Future<Output = object_store::Result<T>>,
) -> Result<T, ArchiveError> {
    match tokio::time::timeout(REQUEST, request).await {
        Ok(done) => Ok(done?),
        Err(_) => Err(ArchiveError::Node(format!("the store has not responded within {REQUEST:?}"))),
    }
}

/// A file that is being written to the archive.
pub(crate) enum Upload {
    Store(Sending),
    Directory(Writing),
}

impl Upload {
    pub(crate) async fn put(&mut self, bytes: Vec<u8>) -> Result<(), ArchiveError> {
        match self {
            _ if bytes.is_empty() => Ok(()),
            Upload::Store(sending) => sending.put(&bytes).await,
            Upload::Directory(writing) => writing.put(bytes).await,
        }
    }

    pub(crate) async fn finish(mut self, last: Vec<u8>) -> Result<(), ArchiveError> {
        self.put(last).await?;
        match self {
            Upload::Store(sending) => sending.finish().await,
            Upload::Directory(writing) => writing.finish().await,
        }
    }
}
