//! Measures the owner's lease ([`quire_node_core::owner_lease`]), and reads the store's clock.

use super::pacer::WritePacer;
use super::{Archive, ArchiveManifest};
use crate::ArchiveError;
use object_store::path::Path;
use object_store::{Error, ObjectStoreExt as _, PutPayload};
use quire_node_core::owner_lease::OwnerLease;
use quire_node_util::lock::lock;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// A waiting node checks a lease more often than this, unless the store is down.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(25);
/// How long the owner may need to write again after an outage of the store.
const OUTAGE_GRACE: Duration = Duration::from_secs(60);

/// Remembers since when a process has seen the same manifest, and whether it could keep watching.
#[derive(Debug, Default)]
pub struct OwnerLeaseWatch {
    sighting: Mutex<Option<Sighting>>,
    /// The last check, if it has found the lease held.
    held: Mutex<Option<Check>>,
    probe_pacer: WritePacer,
}

#[derive(Clone, Copy, Debug)]
struct Check {
    at: Instant,
    was_late: bool,
    grace_until: Instant,
}

#[derive(Debug)]
struct Sighting {
    manifest: ArchiveManifest,
    modified: Option<u64>,
    since: Instant,
}

impl OwnerLeaseWatch {
    /// For how long the manifest had been unchanged at `now`.
    fn observe(&self, manifest: &ArchiveManifest, modified: Option<u64>, now: Instant) -> Duration {
        let mut last = lock(&self.sighting);
        last.take_if(|last| last.manifest != *manifest || last.modified != modified);
        let first = || Sighting { manifest: manifest.clone(), modified, since: Instant::now() };
        now.saturating_duration_since(last.get_or_insert_with(first).since)
    }

    /// Extends a lease after a late check: the owner couldn't renew it during an outage either. Further late checks in
    /// a row don't, so that a slow node doesn't wait forever.
    fn allow_for_outage(&self, remaining: Option<Duration>, now: Instant) -> Option<Duration> {
        let mut held = lock(&self.held);
        let was_late = held.is_some_and(|last| now - last.at > MAX_CHECK_INTERVAL);
        let grace_until = match *held {
            Some(last) if was_late && !last.was_late => now + OUTAGE_GRACE,
            last => last.map_or(now, |last| last.grace_until),
        };
        let remaining = remaining.max((grace_until > now).then(|| grace_until - now));
        *held = remaining.map(|_| Check { at: now, was_late, grace_until });
        remaining
    }
}

impl Archive {
    /// How long the lease of the writer of `manifest` still lasts, plus `margin`; `None` if that has passed. Writes and
    /// removes a probe file of this node.
    pub async fn remaining_owner_lease(
        &self,
        manifest: &ArchiveManifest,
        margin: Duration,
        watch: &OwnerLeaseWatch,
        node: u64,
    ) -> Result<Option<Duration>, ArchiveError> {
        let probe = self.root.clone().join(format!("quire.probe-{node}-clock"));
        watch.probe_pacer.wait().await;
        self.request(|| self.store.put(&probe, PutPayload::from_static(b"\n"))).await?;
        if !self.is_directory() {
            watch.probe_pacer.record_write();
        }
        let (store_time, now) = (self.modified(&probe).await?, Instant::now());
        // Readers ignore the file, and the next probe replaces it.
        let _ = super::with_timeout(self.store.delete(&probe)).await;
        // Last, so that any write until now counts.
        let modified = self.manifest_modified().await?;
        let age = store_time.zip(modified).map_or(0, |(time, modified)| time.saturating_sub(modified));
        let (age, unchanged_for) = (Duration::from_millis(age), watch.observe(manifest, modified, now));
        Ok(watch.allow_for_outage(
            OwnerLease { duration: manifest.owner_lease() + margin, age, unchanged_for }.remaining(),
            now,
        ))
    }

    /// When the manifest was written by the store's clock, in milliseconds since 1970; `None` if there is none.
    pub async fn manifest_modified(&self) -> Result<Option<u64>, ArchiveError> {
        self.modified(&self.manifest_path()).await
    }

    async fn modified(&self, path: &Path) -> Result<Option<u64>, ArchiveError> {
        match self.request(|| self.store.head(path)).await {
            Err(ArchiveError::Store(Error::NotFound { .. })) => Ok(None),
            found => Ok(Some(found?.last_modified.timestamp_millis().max(0) as u64)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{ArchiveWriter, VERSION};
    use std::time::SystemTime;

    const MINUTE: Duration = Duration::from_secs(60);

    /// A manifest whose writer's clock showed this time.
    fn written_at(time: u64) -> ArchiveManifest {
        let writer = Some(ArchiveWriter { time, ..ArchiveWriter::default() });
        ArchiveManifest { version: VERSION, writer, ..ArchiveManifest::default() }
    }

    #[tokio::test]
    async fn the_age_comes_from_the_store_whatever_the_writers_clock_showed() {
        for time in [0, u64::MAX] {
            let dir = tempfile::tempdir().unwrap();
            let archive = Archive::open(dir.path().to_str().unwrap(), false).unwrap();
            let (manifest, watch) = (written_at(time), OwnerLeaseWatch::default());
            archive.create_manifest(&manifest).await.unwrap();
            assert!(
                archive.remaining_owner_lease(&manifest, Duration::ZERO, &watch, 1).await.unwrap().is_some()
            );
            let file = std::fs::File::open(dir.path().join(crate::MANIFEST)).unwrap();
            file.set_modified(SystemTime::now() - 2 * MINUTE).unwrap();
            assert_eq!(
                archive.remaining_owner_lease(&manifest, Duration::ZERO, &watch, 1).await.unwrap(),
                None
            );
            assert!(archive.remaining_owner_lease(&manifest, 2 * MINUTE, &watch, 1).await.unwrap().is_some());
            assert_eq!(dir.path().read_dir().unwrap().count(), 1, "the probe is removed");
        }
    }

    /// The owner can't renew its lease during an outage of the store, so it gets time to do so before a waiting node takes
    /// the archive.
    #[test]
    fn an_outage_is_not_the_owners_silence() {
        let start = Instant::now();
        let expiry = |checks: &[u64]| {
            let watch = OwnerLeaseWatch::default();
            watch.allow_for_outage(Some(MINUTE), start);
            let has_expired =
                |at: &u64| watch.allow_for_outage(None, start + Duration::from_secs(*at)).is_none();
            checks.iter().copied().find(has_expired)
        };
        assert_eq!(expiry(&[15]), Some(15));
        assert_eq!(expiry(&[70, 85, 100, 115, 130]), Some(130));
        assert_eq!(expiry(&[70, 140]), Some(140));
    }

    /// The store's clock hardly moves in this test.
    #[tokio::test(start_paused = true)]
    async fn a_manifest_that_stays_unchanged_for_a_lease_has_expired() {
        let (archive, watch) = (Archive::in_memory(), OwnerLeaseWatch::default());
        let is_held = async |time| {
            archive
                .remaining_owner_lease(&written_at(time), Duration::ZERO, &watch, 1)
                .await
                .unwrap()
                .is_some()
        };
        archive.create_manifest(&written_at(1)).await.unwrap();
        assert!(is_held(1).await);
        tokio::time::advance(MINUTE).await;
        archive.replace_manifest(&written_at(1), &written_at(2)).await.unwrap();
        assert!(is_held(2).await, "a renewal restarts the wait");
        tokio::time::advance(MINUTE / 2).await;
        assert!(is_held(2).await);
        tokio::time::advance(MINUTE / 2).await;
        assert!(!is_held(2).await);
    }
}
