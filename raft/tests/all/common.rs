//! What the tests share: nodes, their state machine, and wait helpers.

use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quire_raft::*;

pub(crate) const KEY: [u8; 32] = [42; 32];
/// The timeout for every wait. It is generous, as the machine may be busy.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The default leader timeout. On a busy machine, it can cause a spurious election.
const SHORT_LEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// The leader timeout for tests that need a stable leader. A stopped leader is still detected early, by its closed
/// port.
const STEADY_LEADER_TIMEOUT: Duration = Duration::from_secs(10);

type Log = Vec<(LogPosition, Option<Bytes>)>;

/// Records the applied entries, and can report a prefix of them as durable. A snapshot carries that prefix.
#[derive(Default)]
pub(crate) struct Machine {
    pub(crate) log: Mutex<Log>,
    pub(crate) durable: Mutex<AppliedState>,
    /// How often fetching fails before it works.
    pub(crate) fail_fetches: Mutex<usize>,
    /// Fetches that have begun.
    pub(crate) fetches: AtomicU64,
    /// A fetch doesn't finish while a test holds this.
    pub(crate) fetching: tokio::sync::Mutex<()>,
    /// If set, every command is a page of this file.
    pub(crate) file_of_pages: Mutex<Option<u64>>,
    /// The commands that were sent as deltas.
    pub(crate) sent_as_deltas: Mutex<Vec<Bytes>>,
    last_membership: Mutex<Option<Bytes>>,
}

fn encode_log(log: &[(LogPosition, Option<Bytes>)]) -> Bytes {
    let mut out = Vec::new();
    for (p, c) in log {
        [p.term, p.leader, p.index].iter().for_each(|n| out.extend(n.to_le_bytes()));
        out.extend((c.as_ref().map_or(u32::MAX, |c| c.len() as u32)).to_le_bytes());
        out.extend_from_slice(c.as_deref().unwrap_or_default());
    }
    out.into()
}

fn decode_log(mut b: Bytes) -> Log {
    let mut log = Vec::new();
    while !b.is_empty() {
        let head = b.split_to(28);
        let n = |at: usize| u64::from_le_bytes(head[at..at + 8].try_into().unwrap());
        let position = LogPosition { term: n(0), leader: n(8), index: n(16) };
        let len = u32::from_le_bytes(head[24..28].try_into().unwrap());
        log.push((position, (len != u32::MAX).then(|| b.split_to(len as usize))));
    }
    log
}

impl StateMachine for Machine {
    fn applied(&self) -> std::io::Result<AppliedState> {
        Ok(self.durable.lock().unwrap().clone())
    }

    fn apply(&self, batch: Vec<Committed>) -> std::io::Result<()> {
        for c in batch {
            let command = match c.payload {
                Payload::Command(b) => Some(b),
                Payload::Blank => None,
                Payload::Membership(m) => {
                    *self.last_membership.lock().unwrap() = Some(m);
                    None
                }
            };
            self.log.lock().unwrap().push((c.position, command));
        }
        Ok(())
    }

    fn snapshot(&self) -> std::io::Result<(AppliedState, Bytes)> {
        let state = self.durable.lock().unwrap().clone();
        let log = self.log.lock().unwrap();
        let upto = log.iter().take_while(|(p, _)| Some(*p) <= state.position).count();
        Ok((state, encode_log(&log[..upto])))
    }

    fn fetch(self: Arc<Self>, _from: NodeId, _snapshot: Bytes) -> BoxFuture<'static, std::io::Result<()>> {
        Box::pin(async move {
            self.fetches.fetch_add(1, Ordering::Relaxed);
            drop(self.fetching.lock().await);
            let mut left = self.fail_fetches.lock().unwrap();
            let fails = *left > 0;
            *left -= usize::from(fails);
            if fails { Err(std::io::Error::other("injected failure")) } else { Ok(()) }
        })
    }

    fn install(
        self: Arc<Self>,
        state: AppliedState,
        snapshot: Bytes,
    ) -> BoxFuture<'static, std::io::Result<()>> {
        *self.log.lock().unwrap() = decode_log(snapshot);
        *self.durable.lock().unwrap() = state;
        Box::pin(async { Ok(()) })
    }

    fn abandon(&self) {}

    fn page_layout(&self, command: &Bytes) -> Option<PageLayout> {
        let file = (*self.file_of_pages.lock().unwrap())?;
        self.sent_as_deltas.lock().unwrap().push(command.clone());
        Some(PageLayout { file, page_size: command.len(), pages: vec![1] })
    }
}

impl Machine {
    pub(crate) fn commands(&self) -> Vec<Bytes> {
        self.log.lock().unwrap().iter().filter_map(|(_, c)| c.clone()).collect()
    }

    /// Marks everything applied so far as durable.
    pub(crate) fn checkpoint(&self) -> LogPosition {
        let position = self.log.lock().unwrap().last().unwrap().0;
        let membership = self.last_membership.lock().unwrap().clone();
        *self.durable.lock().unwrap() = AppliedState { position: Some(position), membership, ahead: false };
        position
    }
}

/// Responds with the sender's id and the reversed body.
#[derive(Default)]
pub(crate) struct Echo {
    /// The number of requests handled.
    pub(crate) handled: AtomicU64,
}

impl RequestHandler for Echo {
    fn handle(&self, from: NodeId, request: Bytes) -> BoxFuture<'static, Bytes> {
        self.handled.fetch_add(1, Ordering::Relaxed);
        Box::pin(async move {
            let mut reply = from.to_le_bytes().to_vec();
            reply.extend_from_slice(&request);
            reply[8..].reverse();
            reply.into()
        })
    }

    fn bulk(&self, from: NodeId, mut stream: Bulk) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            while let Ok(Some(frame)) = stream.recv().await {
                let id = Bytes::copy_from_slice(&from.to_le_bytes());
                if stream.send(vec![id, frame]).await.is_err() {
                    return;
                }
            }
            stream.finish();
        })
    }
}

pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) dir: PathBuf,
    pub(crate) addr: SocketAddr,
    pub(crate) raft: Raft,
    pub(crate) machine: Arc<Machine>,
    pub(crate) echo: Arc<Echo>,
    leader_timeout: Duration,
}

pub(crate) fn config(id: NodeId, dir: &Path, addr: SocketAddr) -> RaftConfig {
    let mut c = RaftConfig::new(id, dir, addr, Peer::default(), ClusterKey::from_bytes(KEY));
    c.heartbeat = Duration::from_millis(100);
    c.election_min = Duration::from_millis(500);
    c.election_max = SHORT_LEADER_TIMEOUT;
    c.segment_bytes = 1 << 20;
    c
}

/// Each call has its own loopback address. Otherwise another test could be given the port of a node that is stopped.
pub(crate) fn any_port() -> SocketAddr {
    static CALLS: AtomicU64 = AtomicU64::new(0);
    let call = CALLS.fetch_add(1, Ordering::Relaxed);
    let process = 1 + std::process::id() % 250;
    SocketAddr::from(([127, process as u8, (call / 250) as u8, 1 + (call % 250) as u8], 0))
}

pub(crate) async fn start_with(config: RaftConfig, machine: Arc<Machine>) -> Result<Node, StartError> {
    // With the long leader timeout, a stopped node can keep its address for longer than `Raft::start` retries (see
    // `Raft::shutdown`).
    until(&format!("{} is free", config.listen), || UdpSocket::bind(config.listen).is_ok()).await;
    let (id, dir, leader_timeout) = (config.node_id, config.dir.clone(), config.election_max);
    let echo = Arc::new(Echo::default());
    let raft = Raft::start(config, machine.clone(), echo.clone()).await?;
    let addr = raft.local_addr();
    Ok(Node { id, dir, addr, raft, machine, echo, leader_timeout })
}

impl Node {
    pub(crate) async fn start(id: NodeId, root: &Path) -> Node {
        Node::begin(id, root, SHORT_LEADER_TIMEOUT).await
    }

    /// Starts a node with the long leader timeout.
    pub(crate) async fn start_steady(id: NodeId, root: &Path) -> Node {
        Node::begin(id, root, STEADY_LEADER_TIMEOUT).await
    }

    async fn begin(id: NodeId, root: &Path, leader_timeout: Duration) -> Node {
        let mut config = config(id, &root.join(id.to_string()), any_port());
        config.election_max = leader_timeout;
        start_with(config, Arc::default()).await.unwrap()
    }

    /// The configuration for this node's next start, at `addr`.
    pub(crate) fn config(&self, addr: SocketAddr) -> RaftConfig {
        let mut config = config(self.id, &self.dir, addr);
        config.election_max = self.leader_timeout;
        config
    }

    /// Starts again on the same address and directory, with a machine that kept only what was durable.
    pub(crate) async fn restart(&self) -> Node {
        let durable = self.machine.durable.lock().unwrap().clone();
        let machine = Machine {
            last_membership: Mutex::new(durable.membership.clone()),
            durable: Mutex::new(durable),
            ..Machine::default()
        };
        start_with(self.config(self.addr), Arc::new(machine)).await.unwrap()
    }

    pub(crate) fn peer(&self) -> Peer {
        Peer { raft_addr: self.addr.to_string(), http_addr: format!("http-{}", self.id) }
    }
}

/// Three nodes that have elected a leader.
pub(crate) async fn cluster(root: &Path) -> Vec<Node> {
    elected(root, SHORT_LEADER_TIMEOUT).await
}

/// Like [`cluster`], but the leader stays in place however busy the machine is.
pub(crate) async fn steady_cluster(root: &Path) -> Vec<Node> {
    elected(root, STEADY_LEADER_TIMEOUT).await
}

async fn elected(root: &Path, leader_timeout: Duration) -> Vec<Node> {
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(Node::begin(id, root, leader_timeout).await);
    }
    let members: BTreeMap<_, _> = nodes.iter().map(|n| (n.id, n.peer())).collect();
    assert!(!nodes[0].raft.is_initialized());
    nodes[0].raft.initialize(members).await.unwrap();
    leader(&nodes).await;
    nodes
}

/// The index in `nodes` of a leader that all of them follow.
pub(crate) async fn leader(nodes: &[Node]) -> usize {
    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        let leader = nodes[0].raft.status().leader;
        if let Some(l) = leader
            && nodes.iter().all(|n| n.raft.status().leader == leader)
            && let Some(at) = nodes.iter().position(|n| n.id == l)
            && nodes[at].raft.status().state == ServerState::Leader
        {
            return at;
        }
        assert!(
            Instant::now() < deadline,
            "no leader: {:#?}",
            nodes.iter().map(|n| n.raft.status()).collect::<Vec<_>>()
        );
        let mut watch = nodes[0].raft.watch();
        let _ = tokio::time::timeout(Duration::from_millis(20), watch.changed()).await;
    }
}

/// Waits until `met`, polling.
pub(crate) async fn until(what: &str, mut met: impl FnMut() -> bool) {
    let deadline = Instant::now() + TEST_TIMEOUT;
    while !met() {
        assert!(Instant::now() < deadline, "never happened: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Waits until all nodes have applied everything up to `index`, and checks that they saw the same.
pub(crate) async fn converge(nodes: &[Node], index: u64) {
    for n in nodes {
        let mut watch = n.raft.watch();
        let applied = watch.wait_for(|s| s.applied_index >= Some(index));
        let applied = tokio::time::timeout(TEST_TIMEOUT, applied).await;
        assert!(applied.is_ok(), "node {} is stuck: {:#?}", n.id, n.raft.status());
        let log = n.machine.log.lock().unwrap();
        assert!(
            log.windows(2).all(|w| w[0].0.index + 1 == w[1].0.index),
            "gap or repetition on node {}",
            n.id
        );
    }
    let view = |n: &Node| -> BTreeMap<u64, (LogPosition, Option<Bytes>)> {
        let log = n.machine.log.lock().unwrap();
        log.iter().filter(|e| e.0.index <= index).map(|e| (e.0.index, e.clone())).collect()
    };
    let first = view(&nodes[0]);
    for n in &nodes[1..] {
        for (index, entry) in view(n) {
            if let Some(other) = first.get(&index) {
                assert_eq!(*other, entry, "node {} differs at {index}", n.id);
            }
        }
    }
}

/// Proposes wherever the leader is: `NotLeader` means "not appended", so trying again can't duplicate anything.
pub(crate) async fn propose(rafts: &[Raft], command: Bytes) -> LogPosition {
    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        for raft in rafts {
            match raft.propose(command.clone()).await {
                Ok(position) => return position,
                Err(ProposeError::NotLeader { .. }) => {}
                Err(e) => panic!("{e}"),
            }
        }
        assert!(Instant::now() < deadline, "no leader");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Numbers as the wire has them.
pub(crate) fn numbers(all: &[u64]) -> Vec<u8> {
    all.iter().flat_map(|n| n.to_le_bytes()).collect()
}

pub(crate) fn rafts(nodes: &[Node]) -> Vec<Raft> {
    nodes.iter().map(|n| n.raft.clone()).collect()
}

/// An open node that may or may not campaign.
pub(crate) fn member(may_campaign: bool) -> quire_raft::Participation {
    quire_raft::Participation { may_campaign, ..quire_raft::Participation::OPEN }
}
