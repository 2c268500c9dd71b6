//! Decides who owns an archive. Without conditional writes, a request that arrives late can overwrite any file, so the
//! owner follows from the *names* in `.takeovers/`, which are only ever added:
//!
//! | name | written | content |
//! |---|---|---|
//! | `FIRST-EPOCH.claim` | before a restore changes anything else | the restorer, as an [`ArchiveWriter`] |
//! | `FIRST-EPOCH.json`, the *takeover record* | once that restore is complete | its cluster's first manifest |
//!
//! The record with the greatest name owns the archive. Without records, the manifest names the owner.
//!
//! A restorer lists the names after each of its two writes. After its claim, it gives up if there is a new record, or
//! another claim with the same or a greater `FIRST`. After its record, it gives up if there is a claim with a greater
//! `FIRST`. So if it starts its cluster, every later record comes from a restorer that saw this one before it began,
//! and that has checked its lease.
//!
//! A takeover is *abandoned* if the manifest lacks its epoch: the owner has resumed, or another restorer has started
//! over. The files that it appended may still arrive, and would hide later commits, so listings skip them.

use super::manifest::StoredManifest;
use super::{Archive, ArchiveManifest, ArchiveWriter};
use crate::format::chain::File;
use crate::{ArchiveError, TAKEOVERS};
use futures_util::TryStreamExt as _;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStoreExt as _, PutMode};
use quire_node_core::settings::{EPOCH_SPAN, Epoch};
use std::collections::{BTreeMap, BTreeSet};

const CLAIM: &str = "claim";
const RECORD: &str = "json";

/// Names a takeover by the epoch that it begins.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Takeover {
    /// The epoch's first entry.
    pub first: u64,
    /// The epoch's id.
    pub id: String,
}

impl Takeover {
    /// Whether a history continues this takeover.
    pub fn is_in(&self, epochs: &[Epoch]) -> bool {
        epochs.iter().any(|epoch| epoch.id == self.id)
    }

    /// Whether this manifest was written by this takeover's cluster or a later one, after the record.
    pub(super) fn precedes(&self, manifest: &ArchiveManifest) -> bool {
        self.is_in(&manifest.epochs) && manifest.index >= self.first
    }
}

/// A listing of the claims and records.
#[derive(Clone, Debug, Default)]
pub struct Takeovers {
    /// The takeovers that have a claim or a record.
    begun: BTreeSet<Takeover>,
    /// The greatest takeover that has a record.
    pub owner: Option<Takeover>,
}

impl Takeovers {
    /// The first entry of the owner's takeover, or 0 if there has been none.
    pub fn generation(&self) -> u64 {
        self.owner.as_ref().map_or(0, |owner| owner.first)
    }

    /// The greatest first entry of a claim or a record, or 0.
    pub fn latest(&self) -> u64 {
        self.begun.last().map_or(0, |latest| latest.first)
    }

    pub(super) fn add(&mut self, name: &str) -> Option<()> {
        let (name, extension) = name.split_once('.')?;
        let (first, id) = name.split_once('-')?;
        let takeover = Takeover { first: u64::from_str_radix(first, 16).ok()?, id: id.to_owned() };
        match extension {
            RECORD => self.owner = self.owner.take().max(Some(takeover.clone())),
            CLAIM => {}
            _ => return None,
        }
        self.begun.insert(takeover);
        Some(())
    }

    /// Whether no other takeover has the same or a greater first entry.
    fn is_sole_latest(&self, takeover: &Takeover) -> bool {
        self.begun.iter().all(|other| other == takeover || other.first < takeover.first)
    }
}

/// Recognizes the files of abandoned takeovers, during one listing.
pub(super) struct AbandonedFiles<'a> {
    archive: &'a Archive,
    /// The results so far, by a takeover's first entry.
    known: BTreeMap<u64, bool>,
}

impl<'a> AbandonedFiles<'a> {
    pub(super) fn new(archive: &'a Archive) -> AbandonedFiles<'a> {
        AbandonedFiles { archive, known: BTreeMap::new() }
    }

    pub(super) async fn contains(&mut self, file: &File) -> Result<bool, ArchiveError> {
        // A restorer's files end with the first entry of its epoch.
        if !file.max.is_multiple_of(EPOCH_SPAN) {
            return Ok(false);
        }
        if let Some(is_abandoned) = self.known.get(&file.max) {
            return Ok(*is_abandoned);
        }
        // Box this large future, which would otherwise be part of every listing's future.
        let manifest = Box::pin(self.archive.manifest()).await?;
        let is_abandoned = Box::pin(self.archive.is_abandoned(manifest.as_ref(), file.max)).await?;
        // Otherwise each of an archive's takeovers would cost every listing a request.
        self.known.extend(manifest.iter().flat_map(|it| &it.epochs).map(|epoch| (epoch.first, false)));
        self.known.insert(file.max, is_abandoned);
        Ok(is_abandoned)
    }
}

impl Archive {
    /// Whether a takeover with this first entry has begun, and the manifest lacks its epoch. A missing record isn't
    /// enough: the record may be in flight, and a restore by 0.2.0 or earlier has left none.
    async fn is_abandoned(
        &self,
        manifest: Option<&ArchiveManifest>,
        first: u64,
    ) -> Result<bool, ArchiveError> {
        let lacks_epoch =
            |manifest: &ArchiveManifest| manifest.epochs.iter().all(|epoch| epoch.first != first);
        Ok(manifest.is_some_and(lacks_epoch)
            && self.takeovers().await?.begun.iter().any(|takeover| takeover.first == first))
    }

    fn takeover_path(&self, takeover: &Takeover, extension: &str) -> Path {
        let name = format!("{:016x}-{}.{extension}", takeover.first, takeover.id);
        self.root.clone().join(TAKEOVERS).join(name)
    }

    /// Lists the claims and records.
    pub async fn takeovers(&self) -> Result<Takeovers, ArchiveError> {
        self.retry(|| self.list_takeovers()).await
    }

    pub(super) async fn list_takeovers(&self) -> Result<Takeovers, ArchiveError> {
        let folder = self.root.clone().join(TAKEOVERS);
        let objects: Vec<ObjectMeta> = self.store.list(Some(&folder)).try_collect().await?;
        let mut found = Takeovers::default();
        for name in objects.iter().filter_map(|object| object.location.filename()) {
            // Skip other files, such as those of a copying tool.
            let _ = found.add(name);
        }
        Ok(found)
    }

    /// Reads the manifest in a takeover's record.
    pub async fn takeover_record(&self, takeover: &Takeover) -> Result<ArchiveManifest, ArchiveError> {
        let StoredManifest { manifest, key } = self.retry(|| self.read_record(takeover)).await?;
        self.choose_key(key.as_deref())?;
        Ok(manifest)
    }

    pub(super) async fn read_record(&self, takeover: &Takeover) -> Result<StoredManifest, ArchiveError> {
        let path = self.takeover_path(takeover, RECORD);
        StoredManifest::parse(&path, &self.store.get(&path).await?.bytes().await?)
    }

    /// Claims an archive whose last entry is `last`, for an epoch that is normally named `id`. `before` must have been
    /// listed before the caller checked the owner's lease. `appended_at` is the first entry of the last takeover under
    /// which this writer has begun to append files, or 0.
    pub async fn claim(
        &self,
        before: &Takeovers,
        last: u64,
        id: String,
        writer: &ArchiveWriter,
        appended_at: u64,
    ) -> Result<Takeover, ArchiveError> {
        Box::pin(self.choose_key_as_owner()).await?;
        let takeover = match self.unused_claim(before, last, writer, appended_at).await? {
            Some(takeover) => takeover,
            None => {
                let last = before.begun.last().map_or(last, |latest| latest.first.max(last));
                let takeover = Takeover { first: (last / EPOCH_SPAN + 1).saturating_mul(EPOCH_SPAN), id };
                let path = self.takeover_path(&takeover, CLAIM);
                self.retry(|| self.put_json(&path, writer, PutMode::Overwrite)).await?;
                takeover
            }
        };
        let after = self.takeovers().await?;
        match after.owner == before.owner && after.is_sole_latest(&takeover) {
            true => Ok(takeover),
            false => Err(ArchiveError::ClaimLost),
        }
    }

    /// This writer's claim from an attempt that appended nothing. Without its reuse, a restore that keeps failing would
    /// use up the log indexes.
    async fn unused_claim(
        &self,
        before: &Takeovers,
        last: u64,
        writer: &ArchiveWriter,
        appended_at: u64,
    ) -> Result<Option<Takeover>, ArchiveError> {
        let is_unused = |latest: &&Takeover| {
            latest.first > last && before.is_sole_latest(latest) && before.owner.as_ref() != Some(latest)
        };
        let Some(latest) = before.begun.last().filter(is_unused) else { return Ok(None) };
        // Its reuse would make the files of an abandoned takeover part of the history.
        if latest.first == appended_at
            && self.is_abandoned(self.manifest().await?.as_ref(), latest.first).await?
        {
            return Ok(None);
        }
        let path = self.takeover_path(latest, CLAIM);
        let bytes = self.request(async || self.store.get(&path).await?.bytes().await).await?;
        let claimant = serde_json::from_slice::<ArchiveWriter>(&bytes);
        Ok(claimant.is_ok_and(|claimant| claimant.instance == writer.instance).then(|| latest.clone()))
    }

    /// Fails if a later takeover has begun.
    pub async fn check_claim(&self, takeover: &Takeover) -> Result<(), ArchiveError> {
        // A claim with the same first entry was written after this one, so its restorer gives up.
        match self.takeovers().await?.begun.last().is_some_and(|latest| latest.first == takeover.first) {
            true => Ok(()),
            false => Err(ArchiveError::ClaimLost),
        }
    }

    /// Writes a takeover's record, and then the manifest. If this succeeds, no late write can undo the takeover.
    pub async fn complete_takeover(
        &self,
        takeover: &Takeover,
        manifest: &ArchiveManifest,
    ) -> Result<(), ArchiveError> {
        let (path, record) = (self.takeover_path(takeover, RECORD), self.to_stored(manifest)?);
        self.retry(|| self.put_json(&path, &record, PutMode::Overwrite)).await?;
        self.forget_owner();
        // The record has made the stored manifest stale, and a stale one is replaced whatever it contains.
        self.replace_manifest(manifest, manifest).await?;
        self.check_claim(takeover).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn writer(instance: &str) -> ArchiveWriter {
        ArchiveWriter { instance: instance.into(), ..ArchiveWriter::default() }
    }

    fn manifest_of(takeovers: &[&Takeover]) -> ArchiveManifest {
        let epoch = |it: &&Takeover| Epoch { id: it.id.clone(), branch: 0, first: it.first };
        let index = takeovers.last().map_or(0, |last| last.first);
        let mut manifest = ArchiveManifest { index, ..ArchiveManifest::default() };
        manifest.claim(takeovers.iter().map(epoch).collect(), writer(""));
        manifest
    }

    /// An archive of a cluster that was never restored, and its manifest.
    async fn original() -> (Archive, Takeover, ArchiveManifest) {
        let (archive, first) = (Archive::in_memory(), Takeover { first: 2, id: "original".into() });
        let manifest = manifest_of(&[&first]);
        archive.create_manifest(&manifest).await.unwrap();
        (archive, first, manifest)
    }

    async fn claim(archive: &Archive, before: &Takeovers, id: &str) -> Result<Takeover, ArchiveError> {
        archive.claim(before, 9, id.into(), &writer(id), 0).await
    }

    async fn write_late(archive: &Archive, manifest: &ArchiveManifest) {
        archive.put_json(&archive.manifest_path(), manifest, PutMode::Overwrite).await.unwrap();
    }

    #[tokio::test]
    async fn a_late_manifest_does_not_undo_a_takeover() {
        let (archive, first, old) = original().await;
        let takeover = claim(&archive, &Takeovers::default(), "new").await.unwrap();
        let new = manifest_of(&[&first, &takeover]);
        archive.complete_takeover(&takeover, &new).await.unwrap();
        // The former owner's manifest, and the restorer's own from before its record.
        for late in [old.clone(), ArchiveManifest { index: old.index, ..new.clone() }] {
            write_late(&archive, &late).await;
            let found = archive.manifest().await.unwrap().unwrap();
            assert_eq!((&found.epochs, found.index), (&new.epochs, new.index));
            assert!(found.overwritten_at.is_some() && found.owner_lease_end() > new.owner_lease_end());
            let refused = archive.replace_manifest(&late, &late).await;
            assert!(matches!(refused, Err(ArchiveError::ManifestChanged)), "{refused:?}");
            archive.replace_manifest(&new, &new).await.unwrap();
            assert_eq!(archive.manifest().await.unwrap().as_ref(), Some(&new));
        }
    }

    #[tokio::test]
    async fn a_restorer_that_missed_a_claim_or_a_record_gives_up() {
        let (archive, first, _) = original().await;
        let takeover = claim(&archive, &Takeovers::default(), "a").await.unwrap();
        let saw_claim = archive.takeovers().await.unwrap();
        claim(&archive, &Takeovers::default(), "b").await.unwrap_err();
        archive.complete_takeover(&takeover, &manifest_of(&[&first, &takeover])).await.unwrap();
        claim(&archive, &saw_claim, "c").await.unwrap_err();
        assert_eq!(archive.takeovers().await.unwrap().owner, Some(takeover));
    }

    #[tokio::test]
    async fn an_overtaken_restorer_neither_starts_nor_changes_the_owner() {
        let (archive, first, _) = original().await;
        let slow = claim(&archive, &Takeovers::default(), "z").await.unwrap();
        let fast = claim(&archive, &archive.takeovers().await.unwrap(), "a").await.unwrap();
        archive.complete_takeover(&slow, &manifest_of(&[&first, &slow])).await.unwrap_err();
        let manifest = manifest_of(&[&first, &fast]);
        archive.complete_takeover(&fast, &manifest).await.unwrap();
        archive.complete_takeover(&slow, &manifest_of(&[&first, &slow])).await.unwrap_err();
        assert_eq!(archive.manifest().await.unwrap(), Some(manifest));
    }

    #[tokio::test]
    async fn only_an_unused_claim_of_the_same_writer_is_reused() {
        // The manifest never gets the epoch, as when the store refuses to overwrite it.
        let (archive, ..) = original().await;
        let mut spans = Vec::new();
        for (instance, last) in [("a", 9), ("a", 9), ("b", 9), ("b", 2 * EPOCH_SPAN)] {
            let (before, id) = (archive.takeovers().await.unwrap(), spans.len().to_string());
            spans.push(
                archive.claim(&before, last, id, &writer(instance), 0).await.unwrap().first / EPOCH_SPAN,
            );
        }
        assert_eq!(spans, [1, 1, 2, 3]);
    }

    #[tokio::test]
    async fn the_files_of_an_abandoned_takeover_are_never_listed() {
        let (archive, first, old) = original().await;
        let listed = async || {
            let mut all = 0;
            archive.list_all(|_, files| all += files.all().count()).await.unwrap();
            assert_eq!(archive.of("app").list().await.unwrap().all().count(), all);
            all
        };
        let abandoned = claim(&archive, &Takeovers::default(), "a").await.unwrap();
        let claimed = ArchiveManifest { index: old.index, ..manifest_of(&[&first, &abandoned]) };
        archive.replace_manifest(&old, &claimed).await.unwrap();
        archive.of("app").create(File::new(0, 10, abandoned.first), 0).finish(vec![0]).await.unwrap();
        assert_eq!(listed().await, 1);
        // The owner resumes.
        archive.replace_manifest(&claimed, &old).await.unwrap();
        assert_eq!(listed().await, 0);
        // The same restorer tries again.
        let before = archive.takeovers().await.unwrap();
        let next = archive.claim(&before, 9, "a".into(), &writer("a"), abandoned.first).await.unwrap();
        archive.complete_takeover(&next, &manifest_of(&[&first, &next])).await.unwrap();
        assert_eq!(listed().await, 0);
    }

    #[tokio::test]
    async fn a_missing_manifest_is_created_only_by_the_owner() {
        let (archive, first, old) = original().await;
        let takeover = claim(&archive, &Takeovers::default(), "new").await.unwrap();
        let new = manifest_of(&[&first, &takeover]);
        archive.complete_takeover(&takeover, &new).await.unwrap();
        archive.store.delete(&archive.manifest_path()).await.unwrap();
        assert!(matches!(archive.create_manifest(&old).await, Err(ArchiveError::Diverged(_))));
        archive.create_manifest(&new).await.unwrap();
    }
}
