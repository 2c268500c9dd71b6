//! The simulated Raft behind the product's interface. Its members are fixed, only a pair changes its voters, and its
//! disks never fill up.

mod pair;

use super::Visit;
use super::net::unknown;
use super::raft::{ELECTION_TIMEOUT, Output, Replica, Role};
use super::world::{Member, World};
use crate::cluster::probe;
use crate::runtime::clock;
use crate::runtime::consensus::{Consensus, Frames, RaftLeadership, RaftLog, RaftMembership, replaced};
use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use quire_raft::simulation::Log;
use quire_raft::{
    ClusterKey, Committed, Latencies, LogPosition, NodeId, Participation, Payload, Peer, ProposeError,
    RaftError, RaftStatus, RequestError, StartError,
};
use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{oneshot, watch};

/// As Raft's `propose_timeout`.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(6);

/// The Raft handle of one incarnation of a node.
#[derive(Debug)]
pub(super) struct RaftHandle {
    pub(super) world: Arc<World>,
    pub(super) id: u64,
    pub(super) incarnation: u64,
    pub(super) watch: watch::Receiver<RaftStatus>,
    pub(super) flushed: watch::Receiver<u64>,
    pub(super) log_syncs: Latencies,
}

impl RaftHandle {
    fn member<T>(&self, access: impl FnOnce(&mut Member) -> T) -> T {
        access(self.world.inner().members.get_mut(&self.id).expect("a member"))
    }

    /// Reads from the log, unless the node has crashed.
    fn log<T>(&self, read: impl FnOnce(&Log) -> T) -> Option<T> {
        self.member(|member| member.log.as_ref().map(read))
    }

    fn position_at(&self, index: u64) -> Option<LogPosition> {
        self.member(|Member { replica, .. }| {
            replica.log.get(index as usize).filter(|_| index + 1 >= replica.first).map(|entry| entry.position)
        })
    }

    fn leader_silence(&self) -> Option<Duration> {
        self.member(|member| member.replica.leader_heard.map(clock::since))
    }

    /// Fails the run: no node has a reason to change the members.
    fn refuse_change(&self, what: &str) -> BoxFuture<'_, Result<(), RaftError>> {
        self.world.fail(format!("node {} tries to {what}", self.id));
        Box::pin(ready(Err(RaftError::Refused("the members are fixed".into()))))
    }
}

impl RaftLeadership for RaftHandle {
    fn status(&self) -> RaftStatus {
        self.member(|member| member.replica.status())
    }

    fn watch(&self) -> watch::Receiver<RaftStatus> {
        self.watch.clone()
    }

    fn leader(&self) -> Result<NodeId, Duration> {
        let silence = self.leader_silence().unwrap_or_default();
        self.status().leader.filter(|id| *id == self.id || silence < self.liveness_timeout()).ok_or(silence)
    }

    fn announced_commit(&self) -> u64 {
        self.status().committed_index.unwrap_or(0)
    }

    fn leader_commit(&self) -> u64 {
        self.announced_commit()
    }

    fn notify_eagerly(&self, _: NodeId) {}

    fn is_incompatible(&self, _: NodeId) -> bool {
        false
    }

    fn is_responsive(&self, member: NodeId) -> bool {
        self.world.live(member).is_some() && !self.world.is_cut(member, self.id)
    }

    /// Messages arrive whole or not at all.
    fn deliveries(&self, _: NodeId) -> u64 {
        0
    }

    fn is_presumed_up(&self, member: NodeId) -> bool {
        self.is_responsive(member)
    }

    fn liveness_timeout(&self) -> Duration {
        2 * ELECTION_TIMEOUT
    }

    /// All members count as far, so that leases are prefetched for longest.
    fn is_far(&self, _: &dyn Fn(NodeId) -> bool) -> bool {
        true
    }

    fn distance_warning(&self) -> Option<String> {
        None
    }

    fn round_trips(&self) -> BTreeMap<NodeId, Duration> {
        BTreeMap::new()
    }

    fn round_trip_allowance(&self, _: NodeId) -> Duration {
        Duration::ZERO
    }

    fn silence_before(&self, _: u64) -> Duration {
        Duration::ZERO
    }

    fn sent_bytes(&self) -> u64 {
        0
    }

    fn sent_packets(&self) -> u64 {
        0
    }

    fn read_barrier(&self, timeout: Duration) -> BoxFuture<'_, Result<u64, RaftError>> {
        Box::pin(async move {
            let (began, mut index) = (clock::now(), None);
            while clock::since(began) < timeout {
                {
                    let inner = self.world.inner();
                    let replica = &inner.members[&self.id].replica;
                    if replica.role != Role::Leader {
                        return Err(RaftError::NotLeader { leader: None });
                    }
                    index = index.or(replica.read_index());
                    if let Some(index) = index.filter(|_| replica.is_followed_since(began)) {
                        return Ok(index);
                    }
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            Err(RaftError::NoQuorum("no majority has responded".into()))
        })
    }

    fn check_successor(&self, to: NodeId) -> Result<(), RaftError> {
        let is_possible = self.world.leader() == Some(self.id)
            && self.is_responsive(to)
            && self.status().voters.contains(&to);
        is_possible.then_some(()).ok_or(RaftError::Refused("that voter can't lead".into()))
    }

    fn hand_over(&self, to: NodeId) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move {
            self.check_successor(to)?;
            self.world.inner().transfers += 1;
            self.world.rush(to);
            let databases = self.world.live(self.id).map(|live| live.node.registry().open_databases());
            if databases.iter().flatten().any(|database| database.fenced().is_some()) {
                self.world.saw(Visit::FencedLeader);
            }
            let replaced = replaced(self.watch(), self.status().term, self.id);
            let replaced = tokio::time::timeout(2 * self.liveness_timeout(), replaced).await;
            replaced.map(drop).map_err(|_| RaftError::TimedOut("leader transfer".into()))
        })
    }

    fn resign(&self, term: u64) -> BoxFuture<'_, Result<(), RaftError>> {
        let outputs = self.member(|member| member.replica.resign(term, clock::now()));
        let resigned = outputs.map(|outputs| self.world.perform(self.id, outputs));
        Box::pin(ready(resigned.ok_or(RaftError::NotLeader { leader: None })))
    }

    fn time_since_leader_or_vote(&self) -> BoxFuture<'_, Option<Duration>> {
        Box::pin(ready(self.leader_silence()))
    }
}

impl RaftLog for RaftHandle {
    fn flushed(&self) -> watch::Receiver<u64> {
        self.flushed.clone()
    }

    fn committed_position(&self) -> Option<LogPosition> {
        self.position_at(self.status().committed_index?)
    }

    fn has_entry(&self, at: LogPosition) -> bool {
        self.status().purged_index > Some(at.index) || self.position_at(at.index) == Some(at)
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        self.position_at(index).map(|at| at.term)
    }

    fn recovered_at(&self) -> u64 {
        0
    }

    fn rollback_reason(&self) -> Option<String> {
        self.member(|member| member.replica.restored.map(|_| "was rolled back".into()))
    }

    fn log_bytes(&self) -> u64 {
        self.log(Log::log_bytes).unwrap_or(0)
    }

    fn bytes_after(&self, index: u64) -> u64 {
        self.log(|log| log.bytes_after(index)).unwrap_or(0)
    }

    /// Keeps nothing for a member that is receiving a snapshot, which may then need another one.
    fn purgeable(&self, durable: u64) -> u64 {
        durable
    }

    fn purge_point(&self, durable: u64, retain_bytes: u64) -> Option<u64> {
        self.log(|log| log.purge_point(durable, retain_bytes))?
    }

    fn disk_full(&self) -> Option<String> {
        None
    }

    fn log_growth_error(&self) -> Option<String> {
        None
    }

    fn log_batch_in_flight(&self) -> Option<u64> {
        self.member(|member| member.syncing.then_some(member.replica.synced))
    }

    fn log_syncs(&self) -> &Latencies {
        &self.log_syncs
    }

    fn entries(&self, from: u64, end: u64) -> BoxFuture<'_, io::Result<Vec<Committed>>> {
        let read = self.log(|log| log.read(from, end));
        Box::pin(ready(read.unwrap_or_else(|| Err(io::Error::other("the node has crashed")))))
    }

    fn purge(&self, upto: u64) -> BoxFuture<'_, Result<(), RaftError>> {
        self.world.purge(self.id, upto);
        Box::pin(ready(Ok(())))
    }
}

impl RaftMembership for RaftHandle {
    fn is_initialized(&self) -> bool {
        true
    }

    fn set_participation(&self, participation: Participation) {
        self.member(|member| member.replica.may_campaign = participation.may_campaign);
    }

    fn is_abandoned(&self, _: NodeId) -> bool {
        false
    }

    fn joint_voters(&self) -> Option<[BTreeSet<NodeId>; 2]> {
        None
    }

    fn record_peer_address(&self, id: NodeId, raft_addr: &str) {
        assert_eq!(self.status().peers[&id].raft_addr, raft_addr, "members don't move");
    }

    fn set_key(&self, _: &ClusterKey) -> Result<(), StartError> {
        Ok(())
    }

    fn initialize(&self, _: BTreeMap<NodeId, Peer>) -> BoxFuture<'_, Result<(), RaftError>> {
        self.refuse_change("start another cluster")
    }

    fn initialize_at(
        &self,
        _: LogPosition,
        _: BTreeMap<NodeId, Peer>,
        _: Bytes,
    ) -> BoxFuture<'_, Result<(), RaftError>> {
        self.refuse_change("start another cluster")
    }

    fn confirm_member(&self, id: NodeId) -> BoxFuture<'_, Result<bool, RaftError>> {
        Box::pin(async move {
            self.read_barrier(PROPOSE_TIMEOUT).await?;
            Ok(self.status().peers.contains_key(&id))
        })
    }

    fn add_learner(&self, id: NodeId, _: Peer, _: Duration) -> BoxFuture<'_, Result<(), RaftError>> {
        self.refuse_change(&format!("add or move node {id}"))
    }

    fn promote(&self, id: NodeId) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(self.set_voter(id, true))
    }

    fn demote(&self, id: NodeId) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(self.set_voter(id, false))
    }

    fn remove(&self, id: NodeId) -> BoxFuture<'_, Result<(), RaftError>> {
        self.refuse_change(&format!("remove node {id}"))
    }

    fn leave_joint(&self) -> BoxFuture<'_, Result<Option<BTreeSet<NodeId>>, RaftError>> {
        Box::pin(ready(Ok(None)))
    }
}

impl RaftHandle {
    fn submit(
        &self,
        propose: impl FnOnce(&mut Replica) -> Option<(u64, Vec<Output>)> + Send + 'static,
        appended: Option<oneshot::Sender<LogPosition>>,
        in_term: Option<u64>,
    ) -> BoxFuture<'static, Result<LogPosition, ProposeError>> {
        let (world, id, incarnation) = (self.world.clone(), self.id, self.incarnation);
        Box::pin(async move {
            // Raft's core may be busy, and be in another term when it handles the proposal.
            let slow = world.rates().slow / 2;
            let busy =
                world.rng(|rng| if rng.chance(slow) { rng.millis(2, 1500) } else { rng.micros(1, 1500) });
            tokio::time::sleep(busy).await;
            let (receiver, outputs) = {
                let mut inner = world.inner();
                let member = inner.members.get_mut(&id);
                let member = member.filter(|member| {
                    member.live.as_ref().is_some_and(|live| live.incarnation == incarnation)
                });
                let Some(member) = member else { return Err(ProposeError::Stopped("crashed".into())) };
                let term = member.replica.term;
                if in_term.is_some_and(|wanted| wanted != term) {
                    return Err(ProposeError::NotLeader { leader: None });
                }
                let Some((index, outputs)) = propose(&mut member.replica) else {
                    return Err(ProposeError::NotLeader { leader: None });
                };
                if let Some(appended) = appended {
                    let _ = appended.send(LogPosition { term, leader: id, index });
                }
                let (response, receiver) = oneshot::channel();
                member.pending.insert(index, (term, response));
                (receiver, outputs)
            };
            world.perform(id, outputs);
            match tokio::time::timeout(PROPOSE_TIMEOUT, receiver).await {
                Ok(Ok(response)) => response,
                _ => unknown("no commit in time"),
            }
        })
    }
}

impl Consensus for RaftHandle {
    fn propose_observed(
        &self,
        command: Bytes,
        appended: Option<oneshot::Sender<LogPosition>>,
    ) -> BoxFuture<'static, Result<LogPosition, ProposeError>> {
        self.submit(|replica| replica.propose(Payload::Command(command), clock::now()), appended, None)
    }

    fn propose_in_term(&self, command: Bytes, term: u64) -> BoxFuture<'_, Result<LogPosition, ProposeError>> {
        self.submit(|replica| replica.propose(Payload::Command(command), clock::now()), None, Some(term))
    }

    fn request(
        &self,
        to: NodeId,
        message: quire_raft::Message,
        time_limit: Duration,
    ) -> BoxFuture<'static, Result<Bytes, RequestError>> {
        let (world, from) = (self.world.clone(), self.id);
        Box::pin(async move {
            let mut body = BytesMut::new();
            message.body.iter().for_each(|part| body.extend_from_slice(part));
            if probe::is_probe(&body) {
                if world.passes_probe(from, to, body.len()) {
                    return Ok(Bytes::new());
                }
                tokio::time::sleep(time_limit).await;
                return Err(RequestError::TimedOut(time_limit));
            }
            let is_unreachable = world.is_cut(from, to) || world.live(to).is_none();
            if world.is_rejected(from, to) || is_unreachable && world.rng(|rng| rng.chance(500)) {
                tokio::time::sleep(world.delay()).await;
                return Err(RequestError::Unreachable("no connection".into()));
            }
            let (response, receiver) = oneshot::channel();
            // The request stays in transit even if its sender crashes.
            tokio::spawn(world.clone().carry(from, to, body.freeze(), response));
            match tokio::time::timeout(time_limit, receiver).await {
                Ok(Ok(response)) => Ok(response),
                Ok(Err(_)) => Err(RequestError::Lost("the response was dropped".into())),
                Err(_) => Err(RequestError::TimedOut(time_limit)),
            }
        })
    }

    fn request_addr<'a>(
        &'a self,
        address: &'a str,
        message: quire_raft::Message,
        time_limit: Duration,
    ) -> BoxFuture<'a, Result<Bytes, RequestError>> {
        let mut peers = self.status().peers.into_iter();
        let (to, _) = peers.find(|(_, peer)| peer.raft_addr == address).expect("a member's address");
        self.request(to, message, time_limit)
    }

    fn open_bulk(&self, to: NodeId) -> BoxFuture<'static, Result<Box<dyn Frames>, RequestError>> {
        Box::pin(RaftHandle::stream(self.world.clone(), self.id, to))
    }
}
