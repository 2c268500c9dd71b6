//! Acquires and renews claims: the right to run an app that runs on one node at a time. The leader grants claims
//! ([`quire_node_apps::claim`]).

use super::{evacuation, placement};
use crate::cluster::catch_up;
use crate::cluster::client::{ATTEMPT_TIMEOUT, attempt, call};
use crate::cluster::message::{PeerRequest, PeerResponse, nonce};
use crate::node::Node;
use futures_util::future::join_all;
use quire_node_apps::RunReport;
use quire_node_apps::claim::{ClaimResponse, EXPIRY, Renewal, StandbyRank};
use quire_node_apps::data::RequestedPaths;
use quire_node_core::command::Command;
use quire_node_core::lease::{SessionId, Who};
use quire_raft::quorum::majority_of;
use quire_raft::{NodeId, ServerState};
use quire_vfs::fault;
use quire_vfs::gate::proto::ClaimState;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tracing::{debug, info};

/// Interval between renewals.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for one attempt to renew a claim. The leader may be far away, and has to hear from a quorum.
const RENEW_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between attempts of a standby node.
const STANDBY_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between attempts while the claim is about to change hands.
const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for a voter to report its silence, in addition to two round trips.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a request waits for its runner's first report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed attempt.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A node gives up a claim that it couldn't renew for this long, before the claim expires on the leader.
const LOCAL_EXPIRY: Duration = EXPIRY.saturating_sub(Duration::from_secs(1));
/// Timeout for the last holder's proposals to reach Raft.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a writer waits for a new leader to learn of its app's claim.
const FIRST_RENEWAL_TIMEOUT: Duration = Duration::from_millis(500);
const FIRST_RENEWAL_POLL_INTERVAL: Duration = Duration::from_millis(2);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(5);

const SILENT_RUNNER: &str = "its `quire run` has stopped responding";

/// The error message for a connection that may not write because its claim is invalid.
pub(crate) const NO_VALID_CLAIM: &str =
    "the leader has no valid claim for this instance of the app; try again";

/// On the leader: whether a connection may write, because it needs no claim or has a valid one.
pub(crate) fn allows(node: &Node, claim: Option<u64>) -> bool {
    let Some(number) = claim else { return true };
    // If another node leads by now, this node's leases are void.
    node.leadership().leading().is_ok_and(|term| node.claims.table(term).allows(term, number))
}

/// Like [`allows`], but waits briefly, as a new leader learns of a claim with its next renewal.
pub(crate) async fn wait_until_allowed(node: &Node, claim: Option<u64>) -> bool {
    let deadline = Instant::now() + FIRST_RENEWAL_TIMEOUT;
    while !allows(node, claim) {
        if Instant::now() >= deadline {
            return false;
        }
        tokio::time::sleep(FIRST_RENEWAL_POLL_INTERVAL).await;
    }
    true
}

/// Whether no other node can lead. Nobody gets this node's claims while it stalls, so they needn't expire.
pub(crate) fn is_sole_voter(node: &Node) -> bool {
    node.raft_status().voters.iter().eq([&node.id()]) && node.raft().joint_voters().is_none()
}

/// On the leader: grants a node a claim, or renews it.
pub(crate) async fn serve(
    node: &Arc<Node>,
    who: Who,
    app: &str,
    address: &str,
    number: Option<u64>,
    rank: StandbyRank,
    paths: Option<RequestedPaths>,
) -> Result<PeerResponse, PeerResponse> {
    // A leader that doesn't know yet that it was deposed must not renew claims.
    if number.is_some() {
        node.raft().read_barrier(RENEW_TIMEOUT).await?;
    }
    let term = node.leadership().leading()?;
    let claim = |number| PeerResponse::Claim { number, node_id: None, address: String::new() };
    let now = crate::runtime::clock::now();
    if let Some(number) = number {
        let renewal = node.claims.table(term).renew(app, who, number, address, now);
        let Renewal::Held { evicted } = renewal else { return Ok(claim(None)) };
        if let Some(other) = evicted {
            end_leases(node, other).await;
        }
        return Ok(claim(Some(number)));
    }
    let (record, vacancy) =
        (node.app_record(app).unwrap_or_default(), node.claims.table(term).observe_vacancy(app, now));
    let awaited = paths.zip(record.data.as_ref()).map_or_else(Vec::new, |(paths, data)| {
        let requests = node.claims.table(term).observe_paths(app, who.node, paths, now);
        data.awaited(who.node, &requests, vacancy)
    });
    let must_wait = match record.claimant() {
        // This node has stalled, and is about to renew its claim.
        _ if vacancy.has_expired && node.claims.holds_app(app) && is_sole_voter(node) => true,
        Some(target) => target != who.node,
        None if awaited.iter().any(|holder| node.raft_status().peers.contains_key(holder)) => true,
        None => node.claims.table(term).must_yield(app, who.node, rank, now),
    };
    if must_wait {
        let (node_id, address) = node.claims.table(term).holder(app, now).unzip();
        return Ok(PeerResponse::Claim { number: None, node_id, address: address.unwrap_or_default() });
    }
    let response = node.claims.table(term).request(app, who, address, now);
    let before = match response {
        // The requester counts this as a renewal.
        ClaimResponse::Held(number) => {
            node.raft().read_barrier(RENEW_TIMEOUT).await?;
            return Ok(claim(
                node.claims.table(term).allows(node.leadership().leading()?, number).then_some(number),
            ));
        }
        ClaimResponse::Taken { node, address } => {
            return Ok(PeerResponse::Claim { number: None, node_id: Some(node), address });
        }
        ClaimResponse::Early => return Ok(claim(None)),
        ClaimResponse::Reserved { before } => before,
    };
    if let Some(before) = before {
        end_leases(node, before).await;
    }
    // The last holder's transactions are in the log before this entry.
    let number = match node.raft().propose(Command::Barrier { nonce: nonce() }.encode()).await {
        Ok(position) if position.term == term => position.index,
        Ok(_) => return Err(PeerResponse::Unavailable("the leader has changed meanwhile".into())),
        Err(error) => return Err(PeerResponse::Unavailable(error.to_string())),
    };
    if !node.claims.table(term).grant(app, who, number, crate::runtime::clock::now()) {
        return Err(PeerResponse::Unavailable("the claim was requested twice".into()));
    }
    info!(app, node = who.node, name = node.names.get(who.node), "granted the claim to run the app");
    Ok(claim(Some(number)))
}

/// Whenever this node begins to lead, asks the voters when they last heard from an earlier leader. So the claims' expiry
/// doesn't start over.
pub async fn shorten_grace_periods(node: Arc<Node>) {
    let (mut status, mut term) = (node.raft().watch(), 0);
    loop {
        let elected = status.wait_for(|now| now.state == ServerState::Leader && now.term > term);
        let Ok((new_term, voters)) = elected.await.map(|now| (now.term, now.voters.clone())) else { return };
        term = new_term;
        collect_silences(&node, term, voters).await;
    }
}

async fn collect_silences(node: &Arc<Node>, term: u64, voters: BTreeSet<NodeId>) {
    // A majority of one half of a joint configuration may have no member in common with an earlier leader's quorum.
    if node.raft().joint_voters().is_some() {
        return;
    }
    let ask = |id: NodeId| async move {
        let limit = SILENCE_TIMEOUT + node.raft().round_trip_allowance(id);
        let response = match id == node.id() {
            true => PeerResponse::Silence(node.raft().silence_before(term)),
            false => call(node, id, &PeerRequest::Silence { term }, limit).await,
        };
        let PeerResponse::Silence(silence) = response else { return None };
        Some((silence, Instant::now()))
    };
    let responses = join_all(voters.iter().copied().map(ask)).await;
    // The silences have lasted while a dead voter was awaited.
    let silences = responses.into_iter().flatten().map(|(silence, at)| silence.saturating_add(at.elapsed()));
    let silences: Vec<_> = silences.collect();
    let is_valid = silences.len() >= majority_of(voters.len()) && node.raft_status().term == term;
    if let Some(shortest) = silences.iter().min().filter(|_| is_valid) {
        node.claims.table(term).record_silence(term, *shortest, crate::runtime::clock::now());
    }
}

/// On the leader: revokes the leases of a node's apps, except those under a claim that is still valid. Transactions that
/// have reached Raft when this returns may still commit; apps can retry the rest.
pub(super) async fn end_leases(node: &Arc<Node>, other: NodeId) {
    for database in node.registry().open_databases() {
        // The claim of any later holder is checked after its grant.
        let claim = database.write_path(|path| path.holder_claim()).and_then(|(who, claim)| {
            claim.or_else(|| node.claims.of(who.session).filter(|_| who.node == node.id()))
        });
        if claim.is_none() || !allows(node, claim) {
            database.write_path(|path| path.revoke_lease(other));
        }
        if let Some(sent) = database.write_path(|path| path.watch_accepted()) {
            let _ = timeout(DRAIN_TIMEOUT, sent).await;
        }
    }
}

/// The address at which other nodes reach an app. If the app listens on all addresses, its node's host is used.
fn advertised_address(address: String, node: &str) -> String {
    match (address.parse::<SocketAddr>(), node.rsplit_once(':')) {
        (Ok(listen), Some((host, _))) if listen.ip().is_unspecified() => {
            format!("{host}:{}", listen.port())
        }
        _ => address,
    }
}

/// Why a request for a claim has ended.
#[derive(Debug)]
pub(crate) enum ClaimEnd {
    /// Another request may succeed.
    Lost(String),
    /// The leader has refused it permanently.
    Refused(String),
}

/// A node's request to run an app, withdrawn when this is dropped.
#[derive(Debug)]
pub(crate) struct Claim {
    node: Arc<Node>,
    session: SessionId,
    app: String,
    address: String,
    state: watch::Sender<ClaimState>,
    number: Option<u64>,
    /// The claim that was lost, under which processes may still be ending.
    lost: Option<u64>,
}

impl Claim {
    /// Creates the request for a session of this node's gate. `address` is where the app is reached while it runs on
    /// this node.
    pub(crate) fn new(node: Arc<Node>, session: SessionId, app: String, address: String) -> Claim {
        let address = advertised_address(address, &node.peer.raft_addr);
        let state = watch::Sender::new(ClaimState::StandsBy { node: None, address: String::new() });
        node.apps.update_claim(session, |report| report.app.clone_from(&app));
        Claim { node, session, app, address, state, number: None, lost: None }
    }

    /// Subscribes to the claim's state.
    pub(crate) fn state(&self) -> watch::Receiver<ClaimState> {
        self.state.subscribe()
    }

    fn set(&self, state: ClaimState) {
        self.state.send_if_modified(|last| {
            let is_new = *last != state;
            *last = state;
            is_new
        });
    }

    /// Requests the claim until the node has it, then renews it, and returns when it is lost or refused.
    pub(crate) async fn acquire_and_renew(&mut self) -> ClaimEnd {
        let _ = timeout(REPORT_TIMEOUT, self.wait_for_report()).await;
        let mut status = self.node.raft().watch();
        let mut renewed_at = Instant::now();
        let (node, step) = (self.node.clone(), watch::Sender::default());
        let wait_applied = |index| Box::pin(catch_up::wait_applied(&node, index, |_| false, &step));
        let (mut applied, mut last_holder) = (wait_applied(0), None);
        let (mut is_silent, mut can_escape_since) = (false, None);
        loop {
            let can_escape = self.can_escape_stall().await;
            can_escape_since = can_escape.then(|| can_escape_since.unwrap_or_else(Instant::now));
            if can_escape_since.is_some_and(|since| since.elapsed() >= evacuation::MEASURE_DELAY) {
                return self.lose("its node's disk is stalled");
            }
            let sent_at = Instant::now();
            // A sole voter counts only the time for which it has seen its runner silent.
            if !is_silent && is_sole_voter(&node) {
                renewed_at = sent_at;
            }
            let leader = {
                let status = status.borrow_and_update();
                (status.term, status.leader)
            };
            let requester = self.requester().filter(|_| self.number.is_none());
            let difference = requester
                .as_ref()
                .and_then(|run| self.node.app_record(&self.app)?.releases.difference(&run.release_id()));
            // The others would keep leaving the claim to a runner that can't use it. That it is impaired doesn't show this, as
            // every runner with a new path is.
            let new_files =
                requester.as_ref().filter(|run| !run.has_failed_to_start).and_then(|run| run.new_files);
            let request = PeerRequest::Claim {
                node_id: self.node.id(),
                session: self.session,
                app: self.app.clone(),
                address: self.address.clone(),
                number: self.number,
                is_impaired: self.number.is_none() && self.is_impaired(last_holder),
                paths: requester.and_then(|run| run.paths),
                difference,
                new_files,
            };
            // Bound the attempt, so that the claim is given up in time even without a response.
            let left = LOCAL_EXPIRY.saturating_sub(renewed_at.elapsed());
            let limit = if self.number.is_some() { left.min(RENEW_TIMEOUT) } else { ATTEMPT_TIMEOUT };
            is_silent = self.node.apps.is_silent(&self.app);
            let response = match is_silent {
                true => PeerResponse::Unavailable(SILENT_RUNNER.into()),
                false => match self.observe().await {
                    Some(response) => response,
                    None => attempt(&self.node, &request, limit, limit).await,
                },
            };
            let holder = match response {
                PeerResponse::Claim { node_id, .. } => node_id,
                _ => None,
            };
            last_holder = holder.or(last_holder);
            self.node.apps.update_claim(self.session, |report| report.holder = holder);
            let delay = match response {
                PeerResponse::Claim { number: Some(number), .. } => {
                    renewed_at = sent_at;
                    self.node.claims.hold(number, &self.app, sent_at.elapsed());
                    if self.number.replace(number) != Some(number) {
                        applied = wait_applied(number);
                    }
                    if matches!(*self.state.borrow(), ClaimState::StandsBy { .. }) {
                        // The app starts once this node has everything that was written before.
                        if timeout(RENEW_INTERVAL, &mut applied).await.is_err() {
                            continue;
                        }
                        fault::point("claim.granted");
                        self.set(ClaimState::Holds(number));
                        let since = Some(crate::runtime::clock::unix_millis());
                        self.node.apps.update_claim(self.session, |report| report.since = since);
                    }
                    RENEW_INTERVAL
                }
                PeerResponse::Claim { .. } if self.number.is_some() => {
                    return self.lose("another node has taken it over");
                }
                PeerResponse::Claim { node_id, address, .. } => {
                    self.set(ClaimState::StandsBy { node: node_id, address });
                    // When `quire run` restarts its app, this node's old claim is about to end. Poll faster than the
                    // other nodes, so that the app stays here.
                    let is_due = node_id.is_none_or(|id| id == self.node.id())
                        || self.node.app_record(&self.app).is_some_and(|record| record.target().is_some());
                    if is_due { HANDOVER_POLL_INTERVAL } else { STANDBY_POLL_INTERVAL }
                }
                PeerResponse::Refused(why) => {
                    self.give_up();
                    return ClaimEnd::Refused(why);
                }
                other => {
                    debug!(app = self.app, "the claim request failed, retrying: {other:?}");
                    RETRY_DELAY
                }
            };
            let may_expire = is_silent || !is_sole_voter(&node);
            if self.number.is_some() && may_expire && renewed_at.elapsed() >= LOCAL_EXPIRY {
                return self.lose(if is_silent { SILENT_RUNNER } else { "no leader could be reached" });
            }
            // Wake up on a change of leader, so that the new leader learns of the claim at once.
            let changed = status.wait_for(|now| (now.term, now.leader) != leader);
            if let Ok(Err(_)) = timeout(delay, changed).await {
                return self.lose("the node is stopping");
            }
        }
    }

    /// The report of the runner that requests the claim. Another one on this node may still run the app.
    fn requester(&self) -> Option<RunReport> {
        let runs = self.node.apps.connected(|run| run.single && run.app == self.app);
        runs.into_iter().max_by_key(|run| run.since.is_none())
    }

    /// Waits until the runner's paths are known. Its report has a connection of its own, and may come later.
    async fn wait_for_report(&self) {
        while self.requester().is_none() && self.node.app_data(&self.app).is_some() {
            tokio::time::sleep(HANDOVER_POLL_INTERVAL).await;
        }
    }

    /// Whether this node's runner is known to be unable to stand in for that on the `last_holder`.
    fn is_impaired(&self, last_holder: Option<NodeId>) -> bool {
        let declared = last_holder.and_then(|id| self.node.app_record(&self.app)?.nodes.remove(&id));
        let data = declared.filter(|declared| !declared.multiple).unwrap_or_default().data;
        let mut own = self.node.app_report().runs.into_iter().filter(|run| run.single && run.app == self.app);
        own.any(|run| run.has_failed_to_start || run.obstacle(&data).is_some())
    }

    /// Whether this node holds the claim, and should leave it to a standby because of a stalled disk.
    async fn can_escape_stall(&self) -> bool {
        match self.number.and_then(|_| self.requester()) {
            Some(run) => evacuation::can_escape_stall(&self.node, &run).await,
            None => false,
        }
    }

    /// On a node that must not take the app: finds the holder without requesting the claim.
    async fn observe(&self) -> Option<PeerResponse> {
        if self.number.is_some() || !evacuation::is_unfit(&self.node) {
            return None;
        }
        let now = placement(&self.node, &self.app).await.unwrap_or_default();
        evacuation::is_due(&self.node, &now).then_some(PeerResponse::Claim {
            number: None,
            node_id: now.holder_id,
            address: now.address,
        })
    }

    fn lose(&mut self, why: &str) -> ClaimEnd {
        self.give_up();
        ClaimEnd::Lost(why.to_owned())
    }

    /// Allows no more writes under the claim, if this node holds it.
    fn give_up(&mut self) {
        if let Some(number) = self.number.take() {
            self.lost = Some(number);
            self.node.claims.lose(number);
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.node.apps.remove_claim(self.session);
        if let Some(number) = self.number {
            self.node.claims.lose(number);
        }
        // If this request is lost, the claim expires.
        let request =
            PeerRequest::GiveUp { node_id: self.node.id(), session: self.session, app: self.app.clone() };
        let (node, number, expiry) = (self.node.clone(), self.number.or(self.lost), Instant::now() + EXPIRY);
        self.node.spawn(async move {
            // Sidecars outlive a runner that was killed.
            while number.is_some_and(|number| node.claims.is_in_use(number)) && Instant::now() < expiry {
                tokio::time::sleep(RELEASE_POLL_INTERVAL).await;
            }
            attempt(&node, &request, ATTEMPT_TIMEOUT, ATTEMPT_TIMEOUT).await
        });
    }
}

#[cfg(test)]
mod tests {
    use super::advertised_address;

    #[test]
    fn an_app_that_listens_everywhere_is_reached_at_its_node() {
        for (address, expected) in
            [("0.0.0.0:80", "[::1]:80"), ("[::]:80", "[::1]:80"), ("10.0.0.1:80", "10.0.0.1:80"), ("", "")]
        {
            assert_eq!(advertised_address(address.into(), "[::1]:4002"), expected);
        }
    }
}
