//! Tests of openraft's client against a peer that responds only as the test says.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use openraft::RaftNetworkV2;
use openraft::errors::RPCError;
use openraft::network::{RPCOption, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendError, StreamAppendError, StreamAppendResult, TransferLeaderRequest,
    VoteRequest,
};
use quinn::SendStream;
use tokio::sync::mpsc;

use super::client::Factory;
use super::frame::{self, FrameReader};
use super::link::Links;
use super::{codec, endpoint};
use crate::history::History;
use crate::log::{self, LogOptions, segment::Owner};
use crate::machine::Machine;
use crate::machine::tests::{Target, at, entry};
use crate::majority::Majority;
use crate::types::{C, Vote, log_id};
use crate::{AppliedState, ClusterKey, NodeId, Peer, RaftConfig, StateMachine};

const PEER: NodeId = 2;
/// A timeout that no test reaches.
const LONG: Duration = Duration::from_secs(60);

/// The network of node 1, and the streams that it opens to [`PEER`].
struct Fixture {
    factory: Factory,
    peer: Peer,
    streams: mpsc::UnboundedReceiver<(SendStream, FrameReader)>,
    _dir: tempfile::TempDir,
}

impl Fixture {
    async fn new(stall_timeout: Duration) -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let bind = async |id| {
            let key = ClusterKey::from_bytes([1; 32]);
            let mut config =
                RaftConfig::new(id, dir.path(), ([127, 0, 0, 1], 0).into(), Peer::default(), key);
            // The connections must not time out, so that only the client's own timeouts end its calls.
            config.election_max = 10 * LONG;
            Arc::new(endpoint::bind(&config).await.unwrap())
        };
        let (local, remote) = (bind(1).await, bind(PEER).await);
        let peer = Peer { raft_addr: remote.local_addr().to_string(), http_addr: String::new() };
        let (accepted, streams) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Some(incoming) = remote.get().unwrap().accept().await {
                let (connection, accepted) = (incoming.await.unwrap(), accepted.clone());
                tokio::spawn(async move {
                    while let Ok((send, recv)) = connection.accept_bi().await {
                        accepted.send((send, FrameReader::new(recv))).unwrap();
                    }
                });
            }
        });

        let options = LogOptions {
            owner: Owner { cluster: [1; 16], node: 1 },
            segment_bytes: 1 << 20,
            cache_bytes: 1 << 20,
            read_bytes: 1 << 20,
            wait_for_space: false,
        };
        let log = log::open(dir.path(), options).unwrap();
        let target: Arc<dyn StateMachine> = Arc::new(Arc::<Target>::default());
        let machine =
            Machine::new(target.clone(), log.clone(), AppliedState::default(), Arc::default()).unwrap();
        let links = Arc::new(Links::new(local, 1, LONG, Arc::default()));
        let history = Arc::new(History::open(1, dir.path(), log.clone(), machine.clone()).unwrap());
        let majority = Arc::new(Majority::new(log, machine, links.clone()));
        let factory = Factory { links, window: 1 << 20, stall_timeout, machine: target, majority, history };
        Fixture { factory, peer, streams, _dir: dir }
    }

    /// Waits for the next stream and its first frame.
    async fn receive(&mut self) -> (SendStream, FrameReader) {
        let (send, mut recv) = self.streams.recv().await.unwrap();
        recv.take::<{ codec::HELLO_BYTES }>().await.unwrap();
        recv.expect_frame(1 << 20).await.unwrap();
        (send, recv)
    }
}

/// An append of the entries after `prev`, up to `last`.
fn append(prev: u64, last: u64) -> AppendEntriesRequest<C> {
    AppendEntriesRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: Some(log_id(at(prev))),
        entries: (prev + 1..=last).map(entry).collect(),
        leader_commit: None,
    }
}

async fn respond(send: &mut SendStream, result: StreamAppendResult<C>) {
    frame::write(send, vec![codec::append_result(Some(&result))]).await.unwrap();
}

/// openraft waits for each of these to end. A heartbeat that never did would be the last one to its peer.
#[tokio::test]
async fn calls_and_closed_streams_to_a_silent_peer_time_out() {
    let timeout = Duration::from_millis(100);
    let mut fixture = Fixture::new(timeout).await;
    let mut client = fixture.factory.new_client(PEER, &fixture.peer).await;
    let mut heartbeats = fixture.factory.new_heartbeat_client(PEER, &fixture.peer).await;
    let (request, option) = (VoteRequest::new(Vote::new(2, 1), None), || RPCOption::new(timeout));
    let transfer = TransferLeaderRequest::new(Vote::new_committed(1, 1), PEER, None);
    let all = async {
        assert!(matches!(client.vote(request.clone(), option()).await, Err(RPCError::Timeout(_))));
        assert!(matches!(client.pre_vote(request, option()).await, Err(RPCError::Timeout(_))));
        assert!(matches!(client.transfer_leader(transfer, option()).await, Err(RPCError::Timeout(_))));
        for (client, last) in [(&mut heartbeats, 4), (&mut client, 5)] {
            // On a busy machine, connecting may time out too.
            let responses: Vec<_> = loop {
                if let Ok(responses) = client.stream_append(stream::iter([append(4, last)]), option()).await {
                    break responses.collect().await;
                }
            };
            assert!(matches!(responses[..], [Err(RPCError::Timeout(_))]), "{responses:?}");
        }
    };
    tokio::time::timeout(LONG, all).await.unwrap();
}

/// A member that reports a conflict has lost the entry, so an acknowledgement that arrives later must not count towards a
/// majority.
#[tokio::test]
async fn an_acknowledgement_from_before_a_rollback_does_not_count() {
    let mut fixture = Fixture::new(LONG).await;
    let mut client = fixture.factory.new_client(PEER, &fixture.peer).await;
    let mut heartbeats = fixture.factory.new_heartbeat_client(PEER, &fixture.peer).await;
    let majority = fixture.factory.majority.clone();
    majority.track(1, 1, [1, 2, 3, 4, 5].into());
    let acknowledgement = Ok(Some(log_id(at(5))));
    for is_rolled_back in [true, false] {
        let responses = client.stream_append(stream::iter([append(4, 5)]), RPCOption::new(LONG)).await;
        let mut responses = responses.unwrap();
        let peer = async {
            let (mut send, recv) = fixture.receive().await;
            if is_rolled_back {
                let conflict = async {
                    let (mut send, _recv) = fixture.receive().await;
                    respond(&mut send, Err(StreamAppendError::Conflict(log_id(at(4))))).await;
                };
                let heartbeat = heartbeats.append_entries(append(4, 4), RPCOption::new(LONG));
                assert!(matches!(tokio::join!(heartbeat, conflict).0, Ok(Err(AppendError::Conflict { .. }))));
            }
            respond(&mut send, acknowledgement.clone()).await;
            (send, recv)
        };
        let (response, _stream) = tokio::join!(responses.next(), peer);
        assert_eq!(majority.counted(PEER), (!is_rolled_back).then_some(5));
        assert_eq!(response.unwrap().is_err(), is_rolled_back, "openraft must open another stream");
    }
}
