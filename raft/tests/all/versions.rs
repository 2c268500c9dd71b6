//! Nodes of different releases.

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use quire_raft::*;

use crate::common::*;

const PING: Bytes = Bytes::from_static(b"ping");

async fn start(id: NodeId, root: &Path, protocols: RangeInclusive<u8>) -> Node {
    let config = RaftConfig { protocols, ..config(id, &root.join(id.to_string()), any_port()) };
    start_with(config, Arc::default()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_previous_release_gets_only_the_requests_that_it_knows() {
    let tmp = tempfile::tempdir().unwrap();
    let (current, previous) =
        (start(1, tmp.path(), PROTOCOLS).await, start(2, tmp.path(), 1..=*PROTOCOLS.start()).await);
    let send = async |to: &Node, since| {
        current
            .raft
            .request_addr(&to.addr.to_string(), Message { since, body: vec![PING] }, TEST_TIMEOUT)
            .await
    };
    send(&previous, *PROTOCOLS.start()).await.unwrap();
    send(&current, *PROTOCOLS.end()).await.unwrap();
    assert!(matches!(send(&previous, *PROTOCOLS.end()).await, Err(RequestError::PeerTooOld)));
    current.raft.shutdown().await;
    previous.raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_member_is_incompatible_for_as_long_as_it_runs() {
    let tmp = tempfile::tempdir().unwrap();
    let (current, old) =
        (start(1, tmp.path(), PROTOCOLS).await, start(2, tmp.path(), 1..=PROTOCOLS.start() - 1).await);
    let refused = current.raft.request_addr(&old.addr.to_string(), PING, TEST_TIMEOUT).await;
    assert!(matches!(refused, Err(RequestError::Incompatible(_))), "{refused:?}");

    current.raft.initialize([(1, current.peer()), (2, old.peer())].into()).await.unwrap();
    until("the member is found incompatible", || current.raft.is_incompatible(2)).await;
    assert!(!old.raft.is_initialized());
    old.raft.shutdown().await;
    until("the member is only unreachable", || !current.raft.is_incompatible(2)).await;
    current.raft.shutdown().await;
}
