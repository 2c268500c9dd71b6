//! Transfers snapshots between members. The leader offers a description of its state. The member that lacks purged
//! entries fetches the parts that it needs ([`crate::StateMachine::fetch`]), and installs them. Meanwhile it reports
//! progress to the leader once a second.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use openraft::errors::{NetworkError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::RPCTypes;
use openraft::raft::SnapshotResponse;
use quinn::SendStream;

use super::codec::{self, SnapshotReply, StreamKind, offer, read_offer, read_snapshot_reply, snapshot_reply};
use super::frame::{self, FrameError, FrameReader};
use super::link::Link;
use super::server::{Server, gone, with_timeout};
use crate::NodeId;
use crate::history::History;
use crate::types::{C, Snapshot, Vote, position};

/// The maximum size of an offer, including the state machine's description of its state.
const MAX_OFFER_BYTES: usize = 64 << 20;
/// Longest frame of boundaries.
const MAX_BOUNDARIES_BYTES: usize = 1 << 20;
/// The maximum size of a reply.
const MAX_RESPONSE_BYTES: usize = 64 << 10;
/// The maximum length of a failure's reason in a reply.
const MAX_REASON_CHARS: usize = 8 << 10;
/// How often the receiver reports progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// How long the leader waits for the next reply.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the offer may take to transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);

/// Why a member could not fetch or install an offered snapshot.
#[derive(Debug, thiserror::Error)]
enum ReceiveError {
    #[error("can't fetch the snapshot: {0}")]
    Fetch(std::io::Error),
    #[error("can't install the snapshot: {0}")]
    Install(openraft::errors::Fatal<C>),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// The last indexes of the snapshots that members are receiving from this node. Purges must keep the entries after
/// those indexes: the members need them next, and openraft doesn't retain them.
#[derive(Default)]
pub(crate) struct Offers(Mutex<Vec<Weak<u64>>>);

impl Offers {
    /// Registers an offer until the result is dropped.
    fn begin(&self, index: u64) -> Arc<u64> {
        let offer = Arc::new(index);
        let mut offers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        offers.retain(|offer| offer.strong_count() > 0);
        offers.push(Arc::downgrade(&offer));
        offer
    }

    /// The lowest index among the active offers for which `is_kept` is true.
    pub(crate) fn oldest(&self, is_kept: impl Fn(&u64) -> bool) -> Option<u64> {
        let offers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        offers.iter().filter_map(Weak::upgrade).map(|index| *index).filter(is_kept).min()
    }
}

/// The leader that offers a snapshot.
pub(crate) struct Sender<'a> {
    pub(crate) node: NodeId,
    pub(crate) offers: &'a Offers,
    pub(crate) history: &'a History,
}

/// Offers a snapshot to a member, and waits until the member has installed it.
pub(crate) async fn send(
    Sender { node, offers, history }: Sender<'_>,
    link: &Arc<Link>,
    target: NodeId,
    vote: Vote,
    snapshot: Snapshot,
    cancel: impl Future<Output = ReplicationClosed>,
) -> Result<SnapshotResponse<C>, StreamingError<C>> {
    let index = snapshot.meta.last_log_id.map(|l| l.index());
    let stalled = || {
        let action = RPCTypes::InstallSnapshot;
        StreamingError::from(Timeout::<C> { action, id: node, target, timeout: STALL_TIMEOUT })
    };
    let exchange = async {
        let opened = tokio::time::timeout(STALL_TIMEOUT, link.open(StreamKind::Snapshot)).await;
        let opened = opened.map_err(|_| StreamingError::from(Unreachable::from_string("no response")))?;
        let (mut send, mut recv) = opened.map_err(|e| StreamingError::from(Unreachable::from_string(e)))?;
        // Register the offer only once connected: a member that is down must not hold back purges.
        tracing::info!(peer = target, index, "member needs purged entries; snapshot offered");
        let _offer = index.map(|index| offers.begin(index));
        let network = |e: FrameError| StreamingError::from(NetworkError::from_string(e));
        let mut boundaries = history.boundaries();
        boundaries.retain(|at| Some(at.index) <= index);
        let boundaries = vec![codec::boundaries(&boundaries)];
        with_timeout(TRANSFER_TIMEOUT, frame::write(&mut send, boundaries)).await.map_err(network)?;
        with_timeout(TRANSFER_TIMEOUT, frame::write(&mut send, offer(&vote, &snapshot)))
            .await
            .map_err(network)?;
        loop {
            let next = tokio::time::timeout(STALL_TIMEOUT, recv.expect_frame(MAX_RESPONSE_BYTES)).await;
            let response = read_snapshot_reply(next.map_err(|_| stalled())?.map_err(network)?);
            match response.map_err(|e| StreamingError::from(NetworkError::from_string(e)))? {
                SnapshotReply::InProgress => link.record_delivery(),
                SnapshotReply::Installed(vote) => return Ok(SnapshotResponse::new(vote)),
                SnapshotReply::Failed(why) => {
                    tracing::warn!(
                        peer = target,
                        why,
                        "the member did not install the snapshot; will offer it again"
                    );
                    return Err(Unreachable::from_string(why).into());
                }
            }
        }
    };
    tokio::select! {
        done = exchange => done,
        closed = cancel => Err(closed.into()),
    }
}

/// Handles a snapshot offer: fetches the state that it describes, and installs it. Offers are handled one at a time.
pub(crate) async fn receive(
    server: &Arc<Server>,
    (peer, addr): (NodeId, SocketAddr),
    mut send: SendStream,
    mut recv: FrameReader,
) -> Result<(), FrameError> {
    let boundaries = codec::read_boundaries(
        with_timeout(TRANSFER_TIMEOUT, recv.expect_frame(MAX_BOUNDARIES_BYTES)).await?,
    )?;
    let (vote, snapshot) =
        read_offer(with_timeout(TRANSFER_TIMEOUT, recv.expect_frame(MAX_OFFER_BYTES)).await?)?;
    server.check_sender(&vote, peer)?;
    // Check before fetching, as the state machine may use fetched data at once.
    let committed = boundaries.iter().copied().chain(snapshot.meta.last_log_id.as_ref().map(position));
    server.check_committed(&vote, committed).await?;
    if server.history.is_deposed(&vote)
        && let Some(own_vote) = server.log.vote()
    {
        // The higher vote tells the sender that it no longer leads.
        return finish(send, &SnapshotReply::Installed(own_vote)).await;
    }
    // Record the leader's address: a new member knows no peers yet, and the snapshot's membership may be too old to
    // list the leader.
    let leader_node = snapshot.meta.last_membership.membership().get_node(&peer);
    server.links.record_offered_address(
        peer,
        &leader_node.map_or_else(|| addr.to_string(), |at| at.raft_addr.clone()),
    );
    // The leader may have moved since this node's membership, or since the snapshot's. But the source address may have an
    // ephemeral port (`link.rs`), so it is only a guess for a leader that this node can't reach.
    let listed = server.status.borrow().peers.get(&peer).map(|at| at.raft_addr.clone());
    let is_connected = server.links.silence(peer).is_some();
    if !is_connected && listed.is_some_and(|listed| listed != addr.to_string()) {
        server.links.record_move(peer, &addr.to_string());
    }
    let task_server = server.clone();
    // Run in a separate task, so that a broken stream doesn't cancel the fetch or the installation.
    let mut work = tokio::spawn(async move {
        let server = task_server;
        let _guard = server.receiving.lock().await;
        let index = snapshot.meta.last_log_id.map(|l| l.index());
        tracing::info!(peer, index, "receiving a snapshot");
        let fetched = server.machine.clone().fetch(peer, snapshot.snapshot.clone()).await;
        fetched.map_err(ReceiveError::Fetch)?;
        let installed = server.core.install_full_snapshot(vote, snapshot).await;
        server.machine.abandon();
        let response = installed.map_err(ReceiveError::Install)?;
        if response.vote == vote {
            server.history.store_boundaries(&boundaries).await;
        }
        Ok::<_, ReceiveError>(response)
    });
    let response = loop {
        tokio::select! {
            done = &mut work => break done.unwrap_or_else(|e| Err(e.into())),
            () = tokio::time::sleep(PROGRESS_INTERVAL) => {
                let in_progress = snapshot_reply(&SnapshotReply::InProgress);
                with_timeout(STALL_TIMEOUT, frame::write(&mut send, vec![in_progress])).await?;
            }
        }
    };
    let response = match response {
        Ok(response) => SnapshotReply::Installed(response.vote),
        Err(error) => {
            let why = error.to_string();
            tracing::warn!(peer, why, "snapshot not received");
            SnapshotReply::Failed(why.chars().take(MAX_REASON_CHARS).collect())
        }
    };
    finish(send, &response).await
}

async fn finish(mut send: SendStream, response: &SnapshotReply) -> Result<(), FrameError> {
    with_timeout(STALL_TIMEOUT, frame::write(&mut send, vec![snapshot_reply(response)])).await?;
    send.finish().map_err(gone)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LogPosition;
    use crate::types::{SnapshotMeta, log_id};
    use bytes::Bytes;
    use proptest::prelude::*;

    #[test]
    fn offer_round_trip() {
        let meta = SnapshotMeta {
            last_log_id: Some(log_id(LogPosition { term: 3, leader: 2, index: 9 })),
            ..SnapshotMeta::default()
        };
        let snapshot = Snapshot { meta, snapshot: Bytes::from_static(b"what it is") };
        let vote = Vote::new_committed(3, 2);
        let bytes: Bytes = offer(&vote, &snapshot).concat().into();
        let (read_vote, read) = read_offer(bytes.clone()).unwrap();
        assert_eq!((read_vote, &read.meta, &read.snapshot), (vote, &snapshot.meta, &snapshot.snapshot));
        for cut in 0..bytes.len() - snapshot.snapshot.len() {
            assert!(read_offer(bytes.slice(..cut)).is_err(), "cut at {cut}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = codec::read_boundaries(bytes.clone().into());
            let _ = read_offer(bytes.into());
        }
    }
}
