//! Sends a runner's heartbeats ([`quire_node_apps::heartbeat`]), and keeps its claim's expiry by its own clock.

use quire_node_apps::claim::EXPIRY;
use quire_node_apps::heartbeat::{AppHeartbeat, HEARTBEAT_INTERVAL, HeartbeatResponse};
use quire_node_local::channel::GateChannel;
use quire_vfs::gate::proto::{Request, Response};
use quire_vfs::shim::vfs::SOCKET;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

/// Processes are killed this long before their claim expires.
const KILL_MARGIN: Duration = Duration::from_millis(400);
/// They get SIGTERM this much earlier. A node that works has given the claim up by then.
const TERMINATE_MARGIN: Duration = Duration::from_millis(350);
/// The node always gets this long to respond, as it may be this runner that has stalled.
const MIN_RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);

/// What the heartbeats so far have shown.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeartbeatState {
    /// The last heartbeat that has got a response, has failed, or is overdue.
    pub sent: AppHeartbeat,
    pub response: Option<HeartbeatResponse>,
    /// When the processes under that heartbeat's claim must be killed.
    pub kill_at: Option<Instant>,
    /// Whether that claim is lost, or is about to expire.
    pub is_lost: bool,
    /// Whether it had sidecars at its last confirmation.
    has_sidecars: bool,
    /// Whether the node has stalled, and the claim outlasts that. `response` is then the previous one.
    is_stalled: bool,
}

/// Sends heartbeats until it is dropped.
pub(crate) struct Heartbeats {
    next: watch::Sender<AppHeartbeat>,
    state: watch::Receiver<HeartbeatState>,
    _task: JoinSet<()>,
}

impl Heartbeats {
    pub(crate) fn start(data_dir: &Path, first: AppHeartbeat) -> Heartbeats {
        let ((next, heartbeats), (states, state)) =
            (watch::channel(first), watch::channel(Default::default()));
        let mut task = JoinSet::new();
        task.spawn(send_all(data_dir.join("db").join(SOCKET), heartbeats, states));
        Heartbeats { next, state, _task: task }
    }

    /// Changes the heartbeat, and sends it at once.
    pub(crate) fn update(&self, change: impl FnOnce(&mut AppHeartbeat)) {
        self.next.send_if_modified(|next| {
            let before = next.clone();
            change(next);
            *next != before
        });
    }

    pub(crate) fn state(&self) -> HeartbeatState {
        self.state.borrow().clone()
    }

    /// Waits until `select` accepts the state, and returns its result. Cancel safe.
    pub(crate) async fn wait_for<T>(&self, mut select: impl FnMut(&HeartbeatState) -> Option<T>) -> T {
        let (mut state, mut selected) = (self.state.clone(), None);
        let is_selected = |state: &HeartbeatState| {
            selected = select(state);
            selected.is_some()
        };
        // The sender lives as long as `self`.
        let _ = state.wait_for(is_selected).await;
        match selected {
            Some(selected) => selected,
            None => std::future::pending().await,
        }
    }

    /// Returns once the processes under a claim must end. Cancel safe.
    pub(crate) async fn wait_lost(&self, claim: u64) {
        self.wait_for(|state| (state.sent.claim == Some(claim) && state.is_lost).then_some(())).await
    }

    /// For a primary that has stopped admitting sidecars: whether any still run. A slow node's last response counts.
    pub(crate) async fn has_sidecars(&self) -> bool {
        let current =
            self.wait_for(|state| (state.is_lost || state.sent == *self.next.borrow()).then_some(()));
        let _ = timeout(4 * HEARTBEAT_INTERVAL, current).await;
        self.state.borrow().has_sidecars
    }

    /// For a primary that has stopped admitting sidecars: returns once they have ended, or must have been killed.
    pub(crate) async fn wait_for_sidecars(&self) {
        let kill_at = self.wait_for(|state| {
            let is_current = state.sent == *self.next.borrow();
            (state.is_lost || state.is_stalled || is_current && !state.has_sidecars)
                .then(|| state.kill_at.filter(|_| state.has_sidecars))
        });
        if let Some(kill_at) = kill_at.await {
            sleep_until(kill_at + KILL_MARGIN / 2).await;
        }
    }
}

async fn send_all(
    socket: PathBuf,
    mut next: watch::Receiver<AppHeartbeat>,
    states: watch::Sender<HeartbeatState>,
) {
    let (mut channel, mut state) = (None, HeartbeatState::default());
    loop {
        let (sent, sent_at) = (next.borrow_and_update().clone(), Instant::now());
        if sent.claim != state.sent.claim {
            let kill_at = sent.claim.map(|_| sent_at + EXPIRY - KILL_MARGIN);
            state = HeartbeatState { kill_at, ..HeartbeatState::default() };
        }
        state.sent = sent.clone();
        state.response.take_if(|previous| !previous.outlasts_stalls);
        let mut exchange = std::pin::pin!(exchange(&socket, &mut channel, &sent));
        let deadline = state.kill_at.map_or(sent_at + EXPIRY, |at| at - TERMINATE_MARGIN);
        let result = match timeout_at(deadline.max(sent_at + MIN_RESPONSE_TIMEOUT), &mut exchange).await {
            Ok(result) => result,
            // Closing the connection would tell the node that the processes have ended.
            Err(_) => {
                state.is_stalled = state.response.is_some();
                state.is_lost |= state.kill_at.is_some() && !state.is_stalled;
                states.send_replace(state.clone());
                exchange.await
            }
        };
        state.record(result, sent_at);
        states.send_replace(state.clone());
        if let Ok(Err(_)) = timeout(HEARTBEAT_INTERVAL, next.changed()).await {
            return;
        }
    }
}

impl HeartbeatState {
    fn record(&mut self, result: anyhow::Result<HeartbeatResponse>, sent_at: Instant) {
        (self.response, self.is_stalled) = (result.ok(), false);
        match self.response.as_ref().filter(|response| response.valid_ms > 0) {
            Some(response) => {
                let valid = Duration::from_millis(response.valid_ms).min(EXPIRY).saturating_sub(KILL_MARGIN);
                let start = if response.outlasts_stalls { Instant::now() } else { sent_at };
                (self.kill_at, self.has_sidecars) = (Some(start + valid), response.sidecars > 0);
                self.is_lost |= valid < TERMINATE_MARGIN;
            }
            None => self.is_lost = self.sent.claim.is_some(),
        }
    }
}

/// Sends one heartbeat.
async fn exchange(
    socket: &Path,
    channel: &mut Option<GateChannel>,
    heartbeat: &AppHeartbeat,
) -> anyhow::Result<HeartbeatResponse> {
    // The connection may be to a node that has been restarted since.
    if let Some(open) = channel
        && let Ok(response) = send(open, heartbeat).await
    {
        return Ok(response);
    }
    *channel = None;
    let mut new = GateChannel::open(socket, &Request::Heartbeats).await?;
    receive(&mut new).await?;
    send(channel.insert(new), heartbeat).await
}

async fn send(channel: &mut GateChannel, heartbeat: &AppHeartbeat) -> anyhow::Result<HeartbeatResponse> {
    channel.send(&Request::Report(serde_json::to_string(heartbeat)?)).await?;
    receive(channel).await
}

async fn receive(channel: &mut GateChannel) -> anyhow::Result<HeartbeatResponse> {
    match channel.receive().await? {
        Response::Summary(json) => Ok(serde_json::from_str(&json)?),
        other => anyhow::bail!("malformed response from the node: {other:?}"),
    }
}

/// Sends one heartbeat on a connection of its own.
pub(crate) async fn send_once(
    data_dir: &Path,
    heartbeat: &AppHeartbeat,
) -> anyhow::Result<HeartbeatResponse> {
    exchange(&data_dir.join("db").join(SOCKET), &mut None, heartbeat).await
}
