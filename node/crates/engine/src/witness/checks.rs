//! What a node verifies before it relies on the witness: that the store can arbitrate, and that the archive has this
//! node's history.

use super::error::PairError;
use crate::cluster::nonce;
use crate::node::Node;
use crate::uploader::lineage::has_other_term;
use quire_node_archive::ArchiveError;
use quire_node_archive::store::witness::{WitnessStore, with_attempts};
use quire_node_archive::store::{ArchiveManifest, OwnerLeaseWatch};
use quire_raft::NodeId;
use std::time::Duration;
use tokio::time::Instant;

/// How often the store's conditional writes are tested again.
const TEST_INTERVAL: Duration = Duration::from_secs(24 * 3600);

pub(super) struct StoreChecks<'a> {
    node: &'a Node,
    store: &'a WitnessStore,
    /// When the store last passed the race.
    raced_at: Option<Instant>,
    /// The peer whose probe this node has failed to replace since then.
    tested_peer: Option<NodeId>,
    /// Whether the store would fail with this machine, and the peer wouldn't.
    pub(super) is_store_local: bool,
    owner_lease: OwnerLeaseWatch,
}

impl<'a> StoreChecks<'a> {
    pub(super) fn new(node: &'a Node, store: &'a WitnessStore) -> StoreChecks<'a> {
        let owner_lease = OwnerLeaseWatch::default();
        StoreChecks { node, store, raced_at: None, tested_peer: None, is_store_local: false, owner_lease }
    }

    /// Runs the tests that need no peer, if they are due.
    pub(super) async fn test_race(&mut self) -> Result<(), PairError> {
        if self.raced_at.is_some_and(|at| at.elapsed() < TEST_INTERVAL) {
            return Ok(());
        }
        self.store.test_race(nonce()).await?;
        if !self.node.config().raft_addr.ip().is_loopback() {
            let archive = self.store.archive().clone();
            // A name that only a proxy can resolve isn't this machine's.
            let is_local = self.node.context().on_thread(move || archive.is_on_this_machine()).await;
            self.is_store_local = matches!(is_local, Ok(Ok(true)));
        }
        (self.raced_at, self.tested_peer) = (Some(Instant::now()), None);
        Ok(())
    }

    /// Fails unless this node can use the store, and has seen it pass the race. An urgent call relies on that result alone.
    ///
    /// Returns why a further test is unfinished. That must not stop the rules, or a peer that can't use the store would
    /// keep this node from taking over. They are safe even if the peer uses another store, where `M.open` is missing.
    pub(super) async fn test_store(
        &mut self,
        peer: NodeId,
        is_urgent: bool,
    ) -> Result<Option<String>, PairError> {
        if is_urgent && self.raced_at.is_some() {
            return Ok(None);
        }
        self.store.write_probe().await?;
        if self.raced_at.is_none() {
            self.test_race().await?;
        }
        match self.test_further(peer).await {
            Ok(()) => Ok(None),
            Err(error) if error.is_unfit() => Err(error),
            Err(error) => Ok(Some(error.to_string())),
        }
    }

    /// Repeats the race if that is due, and tests the store against the peer's probe.
    async fn test_further(&mut self, peer: NodeId) -> Result<(), PairError> {
        self.test_race().await?;
        if self.tested_peer != Some(peer) && !self.store.test_peer(peer).await? {
            return Err(PairError::NoProbe(self.node.label(peer)));
        }
        self.tested_peer = Some(peer);
        Ok(())
    }

    /// Why the archive forbids a takeover by this node, if it does.
    pub(super) async fn archive_mismatch(&mut self) -> Result<Option<String>, ArchiveError> {
        let (node, archive) = (self.node, self.store.archive());
        let manifest = with_attempts(|| archive.manifest_without_key()).await?;
        let Some((manifest, writer)) = manifest.as_ref().and_then(|it| Some((it, it.writer.as_ref()?)))
        else {
            return Ok(Some("the leader hasn't written the archive yet".into()));
        };
        if manifest.epochs.last() != node.settings().cluster().borrow().epochs.last() {
            let why = "the archive has another history: if the cluster was restored or recovered without this node, \
                       let it join that with an empty data directory";
            return Ok(Some(why.into()));
        }
        if manifest.successor.is_some() {
            return Ok(Some("the cluster has stopped using this archive".into()));
        }
        if has_unknown_commits(node, manifest) {
            return Ok(Some(format!("the archive has commits of {writer} that this node lacks")));
        }
        if node.archive().has_met(writer.node, &writer.instance) {
            self.owner_lease = OwnerLeaseWatch::default();
            return Ok(None);
        }
        // This process can't tell a reboot from the start of a copy of its disk, whose original still runs.
        let owner_lease = &self.owner_lease;
        let left =
            with_attempts(|| archive.remaining_owner_lease(manifest, Duration::ZERO, owner_lease, node.id()))
                .await?;
        Ok(left.map(|left| {
            let seconds = left.as_secs() + 1;
            format!(
                "this node may take over in {seconds} s, unless {writer} writes the archive again. That wait is normal \
                 after a power cut"
            )
        }))
    }
}

/// Whether an archive of this node's epoch ends with an entry that its log lacks.
pub(super) fn has_unknown_commits(node: &Node, manifest: &ArchiveManifest) -> bool {
    node.raft_status().last_log_index < Some(manifest.index) || has_other_term(node, manifest)
}
