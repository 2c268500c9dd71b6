//! The previous release can decode every request that the current build would send it. An older node is refused.
//!
//! The requests are generated from their types and decoders, so new variants and fields are covered as they are added.
//! Golden files pin the bytes of those with a fixed layout: Raft's own, forwarded SQL, transfers, and the gate's frames.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quire_node_apps::RunReport;
use quire_node_engine::cluster::{PeerRequest, leases};
use quire_raft::{
    AppliedState, Bulk, ClusterKey, Committed, Message, NodeId, PROTOCOLS, Peer, Raft, RaftConfig,
    RequestError, RequestHandler, StateMachine,
};
use quire_tests::admin::{quire, quire_json};
use quire_tests::chaos::store::Store;
use quire_tests::chaos::verdict::require_tolerance;
use quire_tests::cluster::{QUICK_ELECTIONS, TestCluster};
use quire_tests::http::get;
use quire_tests::released::previous;
use quire_tests::samples::samples;
use quire_tests::{Programs, retry, scaled_timeout};
use quire_vfs::gate::proto::{Request, Response};
use std::collections::{BTreeMap, HashMap};
use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

fn start(released: &Programs) -> TestCluster {
    let mut test = TestCluster::prepare(1, &[]);
    test.node_mut(1).program.clone_from(&released.quire);
    test.cluster.start().unwrap();
    test
}

/// The sender is no member, so the node refuses most requests once it has decoded them.
#[tokio::test]
async fn a_released_node_decodes_all_requests_of_nodes() {
    let Some(released) = previous() else { return };
    let test = start(released);
    let key = ClusterKey::load(test.dir.path().join("cluster.key")).unwrap();
    let (dir, address) = (test.dir.path().join("sender"), "127.0.0.1:0".parse().unwrap());
    let config =
        RaftConfig { segment_bytes: 1 << 20, ..RaftConfig::new(9, dir, address, Peer::default(), key) };
    let sender = Raft::start(config, Arc::new(NonMember), Arc::new(NonMember)).await.unwrap();
    let send = |message: Message| sender.request_addr(&test.node(1).raft, message, scaled_timeout());

    let malformed_lease = send(Bytes::from_static(&[1, 1]).into()).await.unwrap();
    // Each error of serde_json names its position.
    let is_rejection = |response: &Bytes| {
        *response == malformed_lease || String::from_utf8_lossy(response).contains(" at line ")
    };
    let unknown_field = Bytes::from_static(br#"{"ReadIndex":{"confirm":true,"unknown":true}}"#);
    assert!(is_rejection(&send(unknown_field.into()).await.unwrap()));
    let was_sent = |request: &str, response: Result<Bytes, RequestError>| match response {
        Ok(response) if !is_rejection(&response) => true,
        Err(RequestError::PeerTooOld) => false,
        other => panic!("the released node rejects {request}: {other:?}"),
    };

    let requests = samples::<PeerRequest>().into_iter().map(|request| (format!("{request:?}"), request));
    let mut known = HashMap::new();
    for (text, request) in requests.collect::<BTreeMap<_, _>>() {
        let is_known = was_sent(&text, send(request.message()).await);
        let nested = match &request {
            PeerRequest::App { request, .. } => Some(std::mem::discriminant(request)),
            _ => None,
        };
        let is_variant_known = *known.entry((std::mem::discriminant(&request), nested)).or_insert(is_known);
        assert_eq!(is_known, is_variant_known, "a new field needs a request of its own: {text}");
    }
    assert!(known.values().any(|is_known| *is_known));
    for (bytes, message) in lease_requests() {
        was_sent(&format!("the lease request {bytes:?}"), send(message).await);
    }
    sender.shutdown().await;
}

/// A lease request of each kind, with each combination of flags, by its bytes.
fn lease_requests() -> BTreeMap<Vec<u8>, Message> {
    let headers = (0..0x10).flat_map(|kind| (0..=u8::MAX).map(move |flags| [kind, 1, flags, 0, 0, 0, 0, 0]));
    let longest = headers.map(|header| Bytes::from([&header[..], &[77; 120]].concat()));
    let all = longest
        .flat_map(|bytes| (0..bytes.len()).filter_map(move |len| leases::message_of(&bytes.slice(..len))));
    let requests: BTreeMap<_, _> = all.map(|message| (message.body.concat(), message)).collect();
    assert!(requests.len() >= 11, "{requests:?}");
    requests
}

/// A node closes the connection of a report that it can't decode.
#[test]
fn a_released_node_decodes_all_reports_of_commands() {
    let Some(released) = previous() else { return };
    let test = start(released);
    let exchange = |stream: &mut UnixStream, json: &str| -> anyhow::Result<bool> {
        stream.write_all(&Request::Report(json.into()).encode())?;
        let mut len = [0; 4];
        stream.read_exact(&mut len)?;
        let mut response = vec![0; u32::from_le_bytes(len) as usize];
        stream.read_exact(&mut response)?;
        Ok(matches!(Response::decode(&response)?, Response::Summary(_)))
    };
    let is_accepted = |json: &str| {
        let mut stream = UnixStream::connect(test.node(1).dir.join("db/quire.sock")).unwrap();
        stream.set_read_timeout(Some(scaled_timeout())).unwrap();
        assert!(exchange(&mut stream, "").unwrap());
        exchange(&mut stream, json).unwrap_or(false)
    };
    assert!(!is_accepted(r#"{"app":1}"#));
    for report in samples::<RunReport>() {
        let json = serde_json::to_string(&report).unwrap();
        assert!(is_accepted(&json), "the released node rejects {json}");
    }
}

/// Puts a node that speaks only refused protocols at the address of a member that has ended.
async fn start_refused(test: &TestCluster, id: u64) -> Raft {
    let key = ClusterKey::load(test.dir.path().join("cluster.key")).unwrap();
    let (dir, address) = (test.dir.path().join("refused"), test.node(id).raft.parse().unwrap());
    let config = RaftConfig {
        protocols: 1..=PROTOCOLS.start() - 1,
        segment_bytes: 1 << 20,
        ..RaftConfig::new(id, dir, address, Peer::default(), key)
    };
    Raft::start(config, Arc::new(NonMember), Arc::new(NonMember)).await.unwrap()
}

/// Waits until the status on node 1 fails because of a member's version.
fn wait_reported(test: &TestCluster) {
    test.wait("the status to name the version", || {
        let output = quire(&["status", "--http-addr", &test.node(1).http]);
        let text = String::from_utf8_lossy(&output.stdout);
        !output.status.success() && text.contains("incompatible") && text.contains("Stop all nodes")
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_member_of_an_older_release_is_reported_and_not_removed_as_dead() {
    let mut test = TestCluster::start(5, &[]);
    test.make_leader(1);
    test.kill(4);
    let refused = start_refused(&test, 4).await;
    wait_reported(&test);
    quire_json(&["config", "set", "remove-dead-after-s", "10", "--http-addr", &test.node(1).http]);
    // Node 4 has been silent for longer, and has the lower id.
    test.kill(5);
    test.wait("a removal", || test.node(1).voters().is_some_and(|voters| voters.len() < 5));
    assert_eq!(test.node(1).voters().unwrap(), [1, 2, 3, 4]);
    refused.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_member_of_an_older_release_has_the_whole_time_to_return_from_its_upgrade() {
    let mut test = TestCluster::start(4, &[QUICK_ELECTIONS]);
    test.make_leader(1);
    test.kill(4);
    let refused = start_refused(&test, 4).await;
    wait_reported(&test);
    test.wait("its heartbeats to be overdue", || {
        get(&test.node(1).http, "/metrics")
            .body
            .lines()
            .any(|line| line.starts_with("quire_raft_member_up") && line.ends_with(" 0"))
    });
    quire_json(&["config", "set", "remove-dead-after-s", "10", "--http-addr", &test.node(1).http]);
    // This time must not count.
    tokio::time::sleep(Duration::from_secs(5)).await;
    let stopped = Instant::now();
    refused.shutdown().await;
    test.wait("its removal", || test.node(1).voters().is_some_and(|voters| voters.len() < 4));
    assert!(stopped.elapsed() >= Duration::from_secs(10), "removed after {:?}", stopped.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_node_of_a_pair_does_not_take_over_from_an_older_release() {
    /// Several times what a takeover takes with these elections.
    const TAKEOVER_TIME: Duration = Duration::from_secs(8);
    let store = Store::server(None).unwrap();
    let mut test = TestCluster::prepare(2, &[QUICK_ELECTIONS, "--witness --archive", &store.url()]);
    test.cluster.nodes.iter_mut().for_each(|node| node.env = store.environment());
    test.cluster.start().unwrap();
    retry(|| require_tolerance(&test.node(1).http)).unwrap();
    test.kill(1);
    test.kill(2);
    let refused = start_refused(&test, 2).await;
    test.start_node(1);
    wait_reported(&test);
    tokio::time::sleep(TAKEOVER_TIME).await;
    assert_eq!(test.node(1).voters().unwrap(), [1, 2]);

    refused.shutdown().await;
    test.wait("a takeover", || test.node(1).voters() == Some(vec![1]));
}

/// The state of a node that never joins, and so gets neither entries nor requests.
struct NonMember;

impl StateMachine for NonMember {
    fn applied(&self) -> io::Result<AppliedState> {
        Ok(AppliedState::default())
    }

    fn apply(&self, _: Vec<Committed>) -> io::Result<()> {
        unreachable!()
    }

    fn snapshot(&self) -> io::Result<(AppliedState, Bytes)> {
        Ok(Default::default())
    }

    fn fetch(self: Arc<Self>, _: NodeId, _: Bytes) -> BoxFuture<'static, io::Result<()>> {
        unreachable!()
    }

    fn install(self: Arc<Self>, _: AppliedState, _: Bytes) -> BoxFuture<'static, io::Result<()>> {
        unreachable!()
    }

    fn abandon(&self) {}
}

impl RequestHandler for NonMember {
    fn handle(&self, _: NodeId, _: Bytes) -> BoxFuture<'static, Bytes> {
        unreachable!()
    }

    fn bulk(&self, _: NodeId, _: Bulk) -> BoxFuture<'static, ()> {
        unreachable!()
    }
}
