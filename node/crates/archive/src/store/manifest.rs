//! The manifest, `quire.json`: whose history the archive has, how far it is complete, and its writer's lease.
//!
//! It is the only file that is overwritten, and stores needn't support conditional writes, so a late write can replace
//! it. It is *stale* if it predates the record of the archive's owner ([`super::takeover`]). Readers then get the
//! record instead, only the owner may replace it, and the owner's lease runs from the late write.
//!
//! A busy cluster overwrites it every two seconds, so a versioned bucket needs a rule that expires old versions.

use super::takeover::Takeover;
use super::{Archive, Backend, with_timeout};
use crate::format::chain::JOURNAL;
use crate::history::point_in_time::now;
use crate::{ArchiveError, MANIFEST, TAKEOVERS, corrupt};
use object_store::path::Path;
use object_store::{Error, GetOptions, ObjectStoreExt as _, PutMode};
use quire_node_core::settings::{ClusterSettings, Epoch};
use quire_node_core::uncertain::UncertainPeriod;
use quire_node_util::lock::lock;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The size of a probe's file. An empty one would fit on a full disk.
const PROBE_BYTES: usize = 8 << 10;

/// The manifest's format versions: without epochs, with epochs, and of an encrypted archive.
pub(crate) const VERSION: u32 = 1;
const VERSION_WITH_EPOCHS: u32 = 2;
const VERSION_ENCRYPTED: u32 = 3;
/// The manifest is rewritten this often even without commits, to advance the time up to which the archive is
/// complete, and to renew its writer's lease.
pub const MANIFEST_REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// The content of `quire.json`. Its field names are part of the format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveManifest {
    /// The format version: 2 if the manifest has epochs, otherwise 1. An encrypted archive stores 3 instead.
    pub version: u32,
    /// Identifies the cluster that owns the archive.
    pub cluster: String,
    /// Everything up to this entry is archived.
    pub index: u64,
    /// The term of the entry at `index`.
    pub term: u64,
    /// What is archived of each database, by its id.
    pub databases: BTreeMap<u64, Archived>,
    /// Everything that was committed before this time is archived, in milliseconds since 1970. Earlier
    /// versions lack this field.
    #[serde(default)]
    pub time: Option<u64>,
    /// Databases whose current state isn't archived yet, by id.
    #[serde(default)]
    pub open: BTreeMap<u64, String>,
    /// The size of all files, in bytes.
    #[serde(default)]
    pub size: u64,
    /// The oldest restorable time, in milliseconds since 1970, if it is known.
    #[serde(default)]
    pub oldest: Option<u64>,
    /// How often the leader uploads, in milliseconds.
    #[serde(default)]
    pub interval: u64,
    /// The epochs of the archive's history, oldest first. Empty in version 1.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub epochs: Vec<Epoch>,
    /// The process that last wrote the manifest; `None` in version 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writer: Option<ArchiveWriter>,
    /// Set once the cluster has stopped using this archive: the URL of the next archive, or "" if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub successor: Option<String>,
    /// The periods in which a time doesn't identify a single state, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub uncertain: Vec<UncertainPeriod>,
    /// The cluster's settings and its apps' records, without node ids. Versions up to 0.4.0 stored none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, String>,
    /// Set if `quire.json` is stale and this is the owner's takeover record: when that file was written, in
    /// milliseconds since 1970. It isn't stored.
    #[serde(skip)]
    pub overwritten_at: Option<u64>,
}

/// The process that last wrote the manifest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveWriter {
    /// The writer's node id.
    pub node: u64,
    /// The writer's host name.
    pub host: String,
    /// The writer's instance id. Two processes share an id only if they can't run at the same time.
    pub instance: String,
    /// The intended number of voters in the writer's cluster ([`quire_node_core::voters`]).
    pub voters: usize,
    /// When the writer wrote the manifest, in milliseconds since 1970.
    pub time: u64,
    /// Whether the writer was shutting down at that time.
    pub stopped: bool,
    /// Whether the writer has `--ephemeral`, and so [hands the archive over](crate::handover).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ephemeral: bool,
}

impl std::fmt::Display for ArchiveWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "node {} on {}", self.node, self.host.escape_debug())
    }
}

/// How far a database is archived.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Archived {
    /// The database's name.
    pub name: String,
    /// The last archived entry that changed the database.
    pub last: u64,
}

/// A manifest or a takeover record, with the fingerprint of an encrypted archive's key. Only the stored text has version
/// 3, so that the uploader is the same for both kinds of archive.
#[derive(Clone, Debug)]
pub(super) struct StoredManifest {
    pub(super) manifest: ArchiveManifest,
    pub(super) key: Option<String>,
}

/// The field that version 3 adds.
#[derive(Deserialize)]
struct KeyField {
    key: String,
}

impl StoredManifest {
    pub(super) fn parse(path: &Path, bytes: &[u8]) -> Result<StoredManifest, ArchiveError> {
        let invalid = |error: serde_json::Error| corrupt(path, error);
        let manifest: ArchiveManifest = serde_json::from_slice(bytes).map_err(invalid)?;
        match manifest.version {
            VERSION | VERSION_WITH_EPOCHS => Ok(StoredManifest { manifest, key: None }),
            VERSION_ENCRYPTED => {
                let KeyField { key } = serde_json::from_slice(bytes).map_err(invalid)?;
                let version = if manifest.epochs.is_empty() { VERSION } else { VERSION_WITH_EPOCHS };
                Ok(StoredManifest { manifest: ArchiveManifest { version, ..manifest }, key: Some(key) })
            }
            other => Err(corrupt(
                path,
                format!("it has version {other}, and this build reads {VERSION_ENCRYPTED}"),
            )),
        }
    }
}

impl Serialize for StoredManifest {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Encrypted {
            #[serde(flatten)]
            manifest: ArchiveManifest,
            key: String,
        }
        let Some(key) = self.key.clone() else { return self.manifest.serialize(serializer) };
        let manifest = ArchiveManifest { version: VERSION_ENCRYPTED, ..self.manifest.clone() };
        Encrypted { manifest, key }.serialize(serializer)
    }
}

impl ArchiveManifest {
    /// Sets the epochs and the writer. Without epochs, the manifest stays at version 1 and names no writer, as some
    /// members may read only that version.
    pub fn claim(&mut self, epochs: Vec<Epoch>, writer: ArchiveWriter) {
        self.version = if epochs.is_empty() { VERSION } else { VERSION_WITH_EPOCHS };
        self.writer = (!epochs.is_empty()).then_some(writer);
        (self.epochs, self.successor) = (epochs, None);
    }

    /// Why the archive at `url` lacks its cluster's later commits, if the cluster has stopped using it.
    pub fn superseded_reason(&self, url: &str) -> Option<String> {
        let why = match self.successor.as_deref()? {
            "" => "turned it off".to_owned(),
            successor => format!("now archives to {}; pass that to --archive", successor.escape_debug()),
        };
        Some(format!("the archive {url} is out of date, as its cluster {why}"))
    }

    /// The archived settings, without a history.
    pub fn cluster_settings(&self) -> ClusterSettings {
        let values = self.settings.iter().map(|(key, value)| (key.clone(), Some(value.clone()))).collect();
        ClusterSettings { values, ..ClusterSettings::default() }
    }

    /// Whether a node with `--ephemeral` has written it.
    pub fn is_ephemeral(&self) -> bool {
        self.writer.as_ref().is_some_and(|writer| writer.ephemeral)
    }

    /// A copy without the timestamps that every write updates.
    pub fn without_times(&self) -> ArchiveManifest {
        let writer = self.writer.clone().map(|writer| ArchiveWriter { time: 0, ..writer });
        ArchiveManifest { time: None, writer, ..self.clone() }
    }

    /// The duration of the writer's lease. A running writer rewrites the manifest well within this time.
    pub fn owner_lease(&self) -> Duration {
        2 * (MANIFEST_REFRESH_INTERVAL + Duration::from_millis(self.interval))
    }

    /// When the writer's lease expires by its own clock, in milliseconds since 1970. This is only a hint.
    pub fn owner_lease_end(&self) -> u64 {
        let written = self.writer.as_ref().map(|writer| writer.time).or(self.time).max(self.overwritten_at);
        written.map_or(0, |time| time.saturating_add(self.owner_lease().as_millis() as u64))
    }

    /// The last archived entry of the newest database with this name; `u64::MAX` if its current state isn't
    /// archived yet.
    pub(crate) fn last_of(&self, database: &str) -> u64 {
        let of_name = self.databases.values().filter(|archived| archived.name == database);
        let is_open = self.open.values().any(|name| name == database);
        if is_open { u64::MAX } else { of_name.map(|archived| archived.last).max().unwrap_or_default() }
    }
}

/// What a handle remembers of an object store, which charges for listings and for downloaded bytes.
#[derive(Debug, Default)]
pub(super) struct ManifestCache {
    file: Option<ManifestFile>,
    owner: Option<ListedOwner>,
}

/// `quire.json`, as it was last read or written.
#[derive(Clone, Debug)]
struct ManifestFile {
    stored: StoredManifest,
    e_tag: Option<String>,
    /// In milliseconds since 1970.
    modified: u64,
}

/// The owner, when it was listed, and the epochs that `quire.json` had then.
#[derive(Clone, Debug)]
struct ListedOwner {
    owner: Option<Takeover>,
    at: Instant,
    epochs: Vec<Epoch>,
}

impl Archive {
    pub(super) fn manifest_path(&self) -> Path {
        self.root.clone().join(MANIFEST)
    }

    /// Reads the manifest; `None` for a new archive. If `quire.json` is stale, returns the owner's takeover record. Fails
    /// unless this handle has the archive's key.
    pub async fn manifest(&self) -> Result<Option<ArchiveManifest>, ArchiveError> {
        self.retry(|| self.read_manifest()).await
    }

    /// Like [`Self::manifest`], but only to learn who owns the archive, which needs no key.
    pub async fn manifest_without_key(&self) -> Result<Option<ArchiveManifest>, ArchiveError> {
        Ok(self.retry(|| self.read_stored_manifest()).await?.map(|stored| stored.manifest))
    }

    /// Sends the kinds of reads that only a restart or a restore needs, so that a store which lacks one fails early.
    pub async fn check_reads(&self) -> Result<(), ArchiveError> {
        let (path, folder) = (self.manifest_path(), self.root.clone().join(TAKEOVERS));
        let range = self.request(|| self.store.get_range(&path, 0..1));
        let listing = self.request(|| self.store.list_with_delimiter(Some(&folder)));
        match tokio::try_join!(range, listing, self.manifest_modified()) {
            Err(ArchiveError::Store(Error::NotFound { .. })) => Err(ArchiveError::ManifestMissing),
            checked => checked.map(drop),
        }
    }

    /// Tests that the archive can be read and written, with small files of this node. Returns the manifest's index.
    pub async fn probe(&self, node: u64) -> Result<u64, ArchiveError> {
        let manifest = self.manifest().await?.ok_or(ArchiveError::ManifestMissing)?;
        self.check_reads().await?;
        // The directories that another node has created may have other permissions.
        let newest = manifest.databases.values().filter(|it| it.last > 0).max_by_key(|it| it.last);
        let journal = newest.map(|it| self.folder(&it.name, JOURNAL, false));
        for folder in [self.root.clone()].into_iter().chain(journal) {
            let path = folder.join(format!("quire.probe-{node}"));
            with_timeout(self.store.put(&path, vec![0u8; PROBE_BYTES].into())).await?;
            // Readers ignore the file, and the next probe replaces it.
            let _ = with_timeout(self.store.delete(&path)).await;
        }
        Ok(manifest.index)
    }

    async fn read_manifest(&self) -> Result<Option<ArchiveManifest>, ArchiveError> {
        self.check_has_keys()?;
        let Some(StoredManifest { manifest, key }) = self.read_stored_manifest().await? else {
            return Ok(None);
        };
        self.choose_key(key.as_deref())?;
        Ok(Some(manifest))
    }

    async fn read_stored_manifest(&self) -> Result<Option<StoredManifest>, ArchiveError> {
        let Some(ManifestFile { stored, modified, .. }) = self.read_file().await? else { return Ok(None) };
        let owner = self.owner(&stored.manifest.epochs).await?;
        let Some(owner) = owner.filter(|owner| !owner.precedes(&stored.manifest)) else {
            return Ok(Some(stored));
        };
        let mut record = self.read_record(&owner).await?;
        record.manifest.overwritten_at = Some(modified);
        Ok(Some(record))
    }

    async fn read_file(&self) -> Result<Option<ManifestFile>, ArchiveError> {
        let path = self.manifest_path();
        let cached = lock(&self.cache).file.clone().filter(|_| !self.is_directory());
        let if_none_match = cached.as_ref().and_then(|cached| cached.e_tag.clone());
        let found =
            match self.store.get_opts(&path, GetOptions { if_none_match, ..GetOptions::default() }).await {
                Err(Error::NotModified { .. }) if cached.is_some() => return Ok(cached),
                Err(Error::NotFound { .. }) => return Ok(None),
                found => found?,
            };
        let (e_tag, modified) = (found.meta.e_tag.clone(), found.meta.last_modified.timestamp_millis());
        let stored = StoredManifest::parse(&path, &found.bytes().await?)?;
        let file = ManifestFile { stored, e_tag, modified: modified.max(0) as u64 };
        lock(&self.cache).file = Some(file.clone());
        Ok(Some(file))
    }

    /// The owner of an archive whose `quire.json` has these epochs. A takeover changes them, so an object store is
    /// otherwise listed only once per [`MANIFEST_REFRESH_INTERVAL`], in case a late write has changed them back.
    async fn owner(&self, epochs: &[Epoch]) -> Result<Option<Takeover>, ArchiveError> {
        let is_current = |listed: &ListedOwner| {
            !self.is_directory() && listed.epochs == epochs && listed.at.elapsed() < MANIFEST_REFRESH_INTERVAL
        };
        let listed = lock(&self.cache).owner.clone();
        if let Some(listed) = listed.filter(is_current) {
            return Ok(listed.owner);
        }
        let at = Instant::now();
        let owner = self.list_takeovers().await?.owner;
        lock(&self.cache).owner = Some(ListedOwner { owner: owner.clone(), at, epochs: epochs.to_vec() });
        Ok(owner)
    }

    /// Makes the next read list the takeover records.
    pub(super) fn forget_owner(&self) {
        lock(&self.cache).owner = None;
    }

    /// Replaces the manifest if it is still `expected`, or if it is stale and the new one is the owner's. Otherwise
    /// fails with [`ArchiveError::ManifestChanged`].
    pub async fn replace_manifest(
        &self,
        expected: &ArchiveManifest,
        manifest: &ArchiveManifest,
    ) -> Result<(), ArchiveError> {
        self.retry(|| self.compare_and_put(Some(expected), manifest)).await
    }

    /// Writes the manifest of a new archive. Fails if another cluster has created one, or has taken the archive over.
    pub async fn create_manifest(&self, manifest: &ArchiveManifest) -> Result<(), ArchiveError> {
        if self.takeovers().await?.owner.is_some_and(|owner| !owner.precedes(manifest)) {
            return Err(ArchiveError::Diverged(format!(
                "its folder {TAKEOVERS} shows that it belongs to another cluster: give this cluster a new one with \
                 `quire config set archive URL`"
            )));
        }
        Box::pin(self.choose_key_as_owner()).await?;
        let (path, stored) = (self.manifest_path(), self.to_stored(manifest)?);
        match with_timeout(async { Ok(self.put_json(&path, &stored, PutMode::Create).await) }).await? {
            Err(ArchiveError::Store(
                Error::Generic { .. } | Error::NotImplemented { .. } | Error::AlreadyExists { .. },
            )) => {}
            done => return done.map(drop),
        }
        // Not every store supports conditional creation. So the manifest is read before and after the write, and
        // checked at every later read.
        self.retry(|| self.compare_and_put(None, manifest)).await?;
        match self.manifest().await?.as_ref() == Some(manifest) {
            true => Ok(()),
            false => Err(ArchiveError::ManifestChanged),
        }
    }

    /// One attempt to write the manifest. It begins with the read, as another node may have taken over since the last
    /// attempt.
    async fn compare_and_put(
        &self,
        expected: Option<&ArchiveManifest>,
        manifest: &ArchiveManifest,
    ) -> Result<(), ArchiveError> {
        let manifest = ArchiveManifest { overwritten_at: None, ..manifest.clone() };
        self.manifest_pacer.wait().await;
        let found = self.read_manifest().await?;
        let may_write = match &found {
            Some(record) if record.overwritten_at.is_some() => {
                manifest.epochs.starts_with(&record.epochs) && manifest.index >= record.index
            }
            // The response to an earlier attempt may have been lost.
            found => found.as_ref() == expected || found.as_ref() == Some(&manifest),
        };
        if !may_write {
            return Err(ArchiveError::ManifestChanged);
        }
        let stored = self.to_stored(&manifest)?;
        // A write that fails may still arrive, and hide a takeover. So the next read must list the records.
        let owner = lock(&self.cache).owner.take();
        let e_tag = self.put_json(&self.manifest_path(), &stored, PutMode::Overwrite).await?;
        let file = Some(ManifestFile { stored, e_tag, modified: now() });
        *lock(&self.cache) = ManifestCache { file, owner };
        Ok(())
    }

    pub(super) fn to_stored(&self, manifest: &ArchiveManifest) -> Result<StoredManifest, ArchiveError> {
        let key = self.keyring.as_ref().map(|keyring| keyring.write_key()).transpose()?;
        Ok(StoredManifest { manifest: manifest.clone(), key: key.map(|key| key.fingerprint().to_owned()) })
    }

    /// Writes a file durably, without retries, and returns its ETag.
    pub(super) async fn put_json(
        &self,
        path: &Path,
        value: &impl Serialize,
        mode: PutMode,
    ) -> Result<Option<String>, ArchiveError> {
        let text = serde_json::to_vec_pretty(value).map_err(ArchiveError::Serialize)?;
        let written = self.store.put_opts(path, text.into(), mode.into()).await?;
        if !self.is_directory() && *path == self.manifest_path() {
            self.manifest_pacer.record_write();
        }
        if let Backend::Directory(directory) = &self.backend {
            let file = directory.path().join(path.as_ref());
            directory.sync(file.clone()).await.map_err(|error| ArchiveError::Io { path: file, error })?;
        }
        Ok(written.e_tag)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_manifest_is_written_at_most_once_a_second() {
        let (archive, manifest) =
            (Archive::in_memory(), ArchiveManifest { version: VERSION, ..Default::default() });
        let began = Instant::now();
        archive.create_manifest(&manifest).await.unwrap();
        for seconds in 1..=2 {
            archive.replace_manifest(&manifest, &manifest).await.unwrap();
            assert_eq!(began.elapsed().as_secs(), seconds);
        }
    }

    #[test]
    fn a_manifest_with_settings_keeps_its_version() {
        let text = r#"{"version":2,"cluster":"c","index":7,"term":1,"databases":{},"time":5,"open":{},"size":9,"oldest":null,"interval":500,"settings":{"app/shop":"{}","local-auth":"on"}}"#;
        let manifest = StoredManifest::parse(&Path::default(), text.as_bytes()).unwrap();
        assert_eq!(serde_json::to_string(&manifest).unwrap(), text);
    }

    #[test]
    fn an_encrypted_archive_has_version_3_and_names_its_key() {
        let text = r#"{"version":3,"cluster":"c","index":7,"term":1,"databases":{"3":{"name":"app","last":7}},"time":5,"open":{},"size":9,"oldest":null,"interval":500,"key":"ab"}"#;
        let stored = StoredManifest::parse(&Path::default(), text.as_bytes()).unwrap();
        assert_eq!((stored.manifest.version, stored.key.as_deref()), (VERSION, Some("ab")));
        assert_eq!(serde_json::to_string(&stored).unwrap(), text);
        let without_key = text.replace(r#","key":"ab""#, "");
        assert!(StoredManifest::parse(&Path::default(), without_key.as_bytes()).is_err());
    }

    #[test]
    fn a_plain_manifest_is_read_and_written_unchanged() {
        let text = r#"{"version":2,"cluster":"c","index":7,"term":1,"databases":{"3":{"name":"app","last":7}},"time":5,"open":{},"size":9,"oldest":null,"interval":500,"epochs":[{"id":"a","branch":1,"first":2}],"writer":{"node":1,"host":"h","instance":"i","voters":3,"time":6,"stopped":false}}"#;
        let manifest = StoredManifest::parse(&Path::default(), text.as_bytes()).unwrap();
        assert_eq!(serde_json::to_string(&manifest).unwrap(), text);
    }
}
