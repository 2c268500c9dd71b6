//! The simulated network: Raft messages, which may be delayed, duplicated or lost, and requests between nodes. Also
//! drives each node's log syncs, and applies its committed entries.

use super::check;
use super::raft::{Entry, Message, Output};
use super::world::{Inner, World, note};
use crate::cluster::leases::message::{LeaseResponse, decode_error};
use crate::cluster::{leases, serve};
use crate::runtime::clock;
use crate::runtime::consensus::{Consensus, Frames};
use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use quire_node_core::command::Command;
use quire_raft::{
    Committed, LogPosition, NodeId, Payload, ProposeError, RaftError, RaftStatus, RequestError, StateMachine,
};
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{oneshot, watch};

/// As Raft's `propose_timeout`.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(6);

impl World {
    fn perform(&self, id: u64, outputs: Vec<Output>) {
        // Update the log store before any message is sent.
        if let Err(why) = self.store(id, &outputs) {
            self.fail(format!("node {id}: {why}"));
        }
        for output in outputs {
            match output {
                Output::Send(to, message) => self.send(id, to, &message),
                Output::Cut(_) => {}
                Output::Sync => self.sync(id),
                Output::Offer(to) => self.offer(id, to),
                Output::Deposed => self.deposed(id),
                Output::Lost(index) => self.fail(format!("node {id} lost the committed entry {index}")),
            }
        }
        self.changed(id);
    }

    pub(super) fn send(&self, from: u64, to: u64, message: &Message) {
        let rates = self.rates();
        let copies = self.rng(|rng| match rng.chance(rates.drop) {
            true => 0,
            false => 1 + usize::from(rng.chance(rates.twice)),
        });
        for _ in 0..copies {
            let (this, message, delay) = (self.this(), message.clone(), self.delay());
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                this.deliver(from, to, message);
            });
        }
    }

    fn delay(&self) -> Duration {
        let slow = self.rates().slow;
        self.rng(|rng| if rng.chance(slow) { rng.millis(2, 400) } else { rng.micros(100, 2000) })
    }

    fn deliver(&self, from: u64, to: u64, message: Message) {
        let outputs = {
            let mut inner = self.inner();
            if inner.cut.contains(&(from, to)) {
                return;
            }
            let Some(member) = inner.members.get_mut(&to).filter(|member| member.live.is_some()) else {
                return;
            };
            self.rng(|rng| member.replica.receive(from, message, clock::now(), rng))
        };
        self.perform(to, outputs);
    }

    /// Ticks the Raft timers of all running nodes.
    pub(crate) async fn tick(self: Arc<Self>) {
        loop {
            for id in self.live_nodes() {
                let outputs = {
                    let mut inner = self.inner();
                    let Inner { members, cut, rejects, .. } = &mut *inner;
                    let Some(member) = members.get_mut(&id) else { continue };
                    if member.replica.leader.is_some_and(|leader| *rejects && cut.contains(&(id, leader))) {
                        self.rng(|rng| member.replica.suspect_leader(clock::now(), rng));
                    }
                    self.rng(|rng| member.replica.tick(clock::now(), rng))
                };
                if !outputs.is_empty() {
                    self.perform(id, outputs);
                }
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Makes a node start an election.
    pub(crate) fn rush(&self, id: u64) {
        let rushed = self.inner().members.get_mut(&id).map(|member| member.replica.rush(clock::now()));
        self.perform(id, rushed.unwrap_or_default());
    }

    /// Syncs the log after a delay, including the entries appended meanwhile.
    fn sync(&self, id: u64) {
        let incarnation = {
            let mut inner = self.inner();
            let Some(member) = inner.members.get_mut(&id) else { return };
            let Some(live) = &member.live else { return };
            if std::mem::replace(&mut member.syncing, true) {
                return;
            }
            live.incarnation
        };
        let slow = self.rates().slow_sync;
        let delay = self.rng(|rng| if rng.chance(slow) { rng.millis(5, 300) } else { rng.micros(100, 1500) });
        let this = self.this();
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            let outputs = {
                let mut inner = this.inner();
                let Some(member) = inner.members.get_mut(&id) else { return };
                if member.live.as_ref().is_none_or(|live| live.incarnation != incarnation) {
                    return;
                }
                member.syncing = false;
                // Without this rule, the log is never synced.
                let is_lying = super::is_broken(super::Rule::Sync);
                let Some(log) = member.log.as_mut().filter(|_| !is_lying) else { return };
                log.write().map(|durable| member.replica.synced(durable, clock::now()))
            };
            match outputs {
                Ok(outputs) => this.perform(id, outputs),
                Err(why) => this.fail(format!("node {id}: its log failed: {why}")),
            }
        });
    }

    /// A leader was deposed, so the outcomes of its pending proposals are unknown.
    fn deposed(&self, id: u64) {
        note!(self, "node {id} is deposed");
        let mut inner = self.inner();
        let Some(member) = inner.members.get_mut(&id) else { return };
        for (index, (term, response)) in std::mem::take(&mut member.pending) {
            if self.rng(|rng| rng.chance(500)) {
                let _ = response.send(unknown("the leader was deposed"));
            } else {
                member.pending.insert(index, (term, response));
            }
        }
    }

    /// Called when a replica's state may have changed: schedules applying its entries, and reporting its status.
    pub(super) fn changed(&self, id: u64) {
        let mut inner = self.inner();
        let Some(member) = inner.members.get_mut(&id) else { return };
        let Some(live) = member.live.clone() else { return };
        let is_due = !std::mem::replace(&mut member.reporting, true);
        let applies =
            member.replica.applied < member.replica.commit && !std::mem::replace(&mut member.applying, true);
        drop(inner);
        if is_due {
            let (this, delay) = (self.this(), self.rng(|rng| rng.micros(10, 10_000)));
            live.context.spawn(async move {
                tokio::time::sleep(delay).await;
                this.report(id);
            });
        }
        if applies {
            let this = self.this();
            live.context.spawn(async move { this.apply(id).await });
        }
    }

    fn report(&self, id: u64) {
        let mut inner = self.inner();
        let Some(member) = inner.members.get_mut(&id) else { return };
        member.reporting = false;
        let status = member.replica.status();
        let synced = member.replica.synced.saturating_sub(1);
        let Some(live) = member.live.clone() else { return };
        drop(inner);
        live.flushed.send_if_modified(|at| std::mem::replace(at, synced) != synced);
        live.status.send_if_modified(|known| {
            let is_new = *known != status;
            if (known.state, known.term) != (status.state, status.term) {
                note!(self, "node {id} is {} in term {}", status.state.as_str(), status.term);
            }
            *known = status;
            is_new
        });
    }

    async fn apply(&self, id: u64) {
        loop {
            let delay = self.rng(|rng| rng.micros(10, 1000));
            tokio::time::sleep(delay).await;
            let (batch, machine) = {
                let mut inner = self.inner();
                let Some(member) = inner.members.get_mut(&id) else { return };
                let (from, to) = (member.replica.applied, member.replica.commit);
                let Some(live) = &member.live else { return };
                if from >= to {
                    member.applying = false;
                    return;
                }
                let n = self.rng(|rng| 1 + rng.below(8)).min(to - from);
                let Some(log) = &member.log else { return };
                (log.read(from, from + n), live.machine.clone())
            };
            let batch: Vec<_> = match batch {
                Ok(read) => {
                    read.into_iter().map(|e| Entry { position: e.position, payload: e.payload }).collect()
                }
                Err(error) => return self.fail(format!("node {id} can't read its log: {error}")),
            };
            batch.iter().for_each(|entry| self.was_committed(id, entry));
            let upto = batch.last().map_or(0, |entry| entry.position.index + 1);
            let committed =
                batch.iter().cloned().map(|e| Committed { position: e.position, payload: e.payload });
            if let Err(error) = machine.apply(committed.collect()) {
                self.fail(format!("node {id} can't apply: {error}"));
            }
            let proposals = {
                let mut inner = self.inner();
                let Some(member) = inner.members.get_mut(&id) else { return };
                member.replica.applied = upto;
                let later = member.pending.split_off(&upto);
                std::mem::replace(&mut member.pending, later)
            };
            for (index, (term, response)) in proposals {
                let entry = batch.iter().find(|entry| entry.position.index == index);
                let _ = response.send(match entry.filter(|entry| entry.position.term == term) {
                    Some(entry) => Ok(entry.position),
                    None => unknown("another entry replaced it"),
                });
            }
            check::step(self, id);
            self.changed(id);
            if self.rng(|rng| rng.chance(100)) {
                self.purge(id, self.rates().early_purge);
            }
        }
    }

    /// Checks that all nodes apply the same entry at each index.
    fn was_committed(&self, id: u64, entry: &Entry) {
        let mut hasher = DefaultHasher::new();
        if let Payload::Command(bytes) = &entry.payload {
            bytes.hash(&mut hasher);
        }
        let found = (entry.position, hasher.finish());
        let index = entry.position.index as usize;
        let mut inner = self.inner();
        match inner.committed.get(index) {
            Some(known) if *known == found => {}
            Some((known, _)) => {
                let text = format!("node {id} applies {} where {known} was applied", entry.position);
                drop(inner);
                self.fail(text);
            }
            None => {
                inner.committed.push(found);
                inner.commands.push(entry.payload.clone());
                drop(inner);
                if let Payload::Command(bytes) = &entry.payload {
                    note!(
                        self,
                        "{}: {}",
                        entry.position,
                        quire_node_core::command::describe(bytes).unwrap_or_default()
                    );
                }
                check::entry(self, entry);
            }
        }
    }

    /// Partitions the network: drops all messages for these (from, to) pairs.
    pub(crate) fn cut(&self, pairs: impl IntoIterator<Item = (u64, u64)>) {
        let pairs: BTreeSet<_> = pairs.into_iter().collect();
        note!(self, "cut: {pairs:?}");
        let mut inner = self.inner();
        (inner.cut, inner.rejects) = (pairs, false);
    }

    /// Like [`Self::cut`], by a firewall that rejects packets instead of dropping them.
    pub(crate) fn reject(&self, pairs: impl IntoIterator<Item = (u64, u64)>) {
        self.cut(pairs);
        note!(self, "those packets are rejected");
        self.inner().rejects = true;
    }

    fn is_rejected(&self, from: u64, to: u64) -> bool {
        self.is_cut(from, to) && self.inner().rejects
    }

    fn is_cut(&self, from: u64, to: u64) -> bool {
        self.inner().cut.contains(&(from, to))
    }

    /// Proposes a command on the current leader, for the nemesis.
    pub(crate) fn command(&self, command: &Command) {
        let Some(leader) = self.leader() else { return };
        let outputs = {
            let mut inner = self.inner();
            let Some(member) = inner.members.get_mut(&leader) else { return };
            member
                .replica
                .propose(Payload::Command(command.encode()), clock::now())
                .map(|(_, outputs)| outputs)
        };
        note!(self, "{command:?} proposed on {leader}");
        self.perform(leader, outputs.unwrap_or_default());
    }
}

fn unknown(reason: &str) -> Result<LogPosition, ProposeError> {
    Err(ProposeError::Unknown { reason: reason.into(), position: None })
}

/// The Raft handle of one incarnation of a node.
#[derive(Debug)]
pub(super) struct RaftHandle {
    pub(super) world: Arc<World>,
    pub(super) id: u64,
    pub(super) incarnation: u64,
    pub(super) watch: watch::Receiver<RaftStatus>,
}

impl Consensus for RaftHandle {
    fn status(&self) -> RaftStatus {
        let inner = self.world.inner();
        inner
            .members
            .get(&self.id)
            .map_or_else(|| self.watch.borrow().clone(), |member| member.replica.status())
    }

    fn watch(&self) -> watch::Receiver<RaftStatus> {
        self.watch.clone()
    }

    fn is_responsive(&self, member: NodeId) -> bool {
        self.world.live(member).is_some() && !self.world.is_cut(member, self.id)
    }

    fn hand_over(&self, to: Option<NodeId>) -> BoxFuture<'_, Result<NodeId, quire_raft::RaftError>> {
        let to = to
            .or_else(|| self.world.nodes().into_iter().find(|id| *id != self.id && self.is_responsive(*id)));
        let to = to.filter(|to| self.world.leader() == Some(self.id) && self.is_responsive(*to));
        to.into_iter().for_each(|to| self.world.rush(to));
        Box::pin(std::future::ready(to.ok_or(quire_raft::RaftError::Refused("no voter can lead".into()))))
    }

    fn propose_observed(
        &self,
        command: Bytes,
        appended: Option<oneshot::Sender<LogPosition>>,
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
                let proposed = member.replica.propose(Payload::Command(command), clock::now());
                let Some((index, outputs)) = proposed else {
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

    fn request(
        &self,
        to: NodeId,
        message: quire_raft::Message,
        time_limit: Duration,
    ) -> BoxFuture<'static, Result<Bytes, RequestError>> {
        let (world, from) = (self.world.clone(), self.id);
        Box::pin(async move {
            let is_unreachable = world.is_cut(from, to) || world.live(to).is_none();
            if world.is_rejected(from, to) || is_unreachable && world.rng(|rng| rng.chance(500)) {
                tokio::time::sleep(world.delay()).await;
                return Err(RequestError::Unreachable("no connection".into()));
            }
            let mut body = BytesMut::new();
            message.body.iter().for_each(|part| body.extend_from_slice(part));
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

    fn read_barrier(&self, timeout: Duration) -> BoxFuture<'_, Result<u64, RaftError>> {
        Box::pin(async move {
            let (began, mut index) = (clock::now(), None);
            while clock::since(began) < timeout {
                {
                    let inner = self.world.inner();
                    let replica = &inner.members[&self.id].replica;
                    if replica.role != super::raft::Role::Leader {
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

    fn open_bulk(&self, to: NodeId) -> BoxFuture<'static, Result<Box<dyn Frames>, RequestError>> {
        Box::pin(RaftHandle::stream(self.world.clone(), self.id, to))
    }

    fn notify_eagerly(&self, _: NodeId) {}

    fn disk_full(&self) -> Option<String> {
        None
    }
}

impl World {
    /// Whether a message from `from` to `to` is lost.
    pub(super) async fn is_lost(&self, from: u64, to: u64) -> bool {
        tokio::time::sleep(self.delay()).await;
        let drop = self.rates().drop;
        self.is_cut(from, to) || self.live(to).is_none() || self.rng(|rng| rng.chance(drop))
    }

    /// Carries a request to another node, and the response back.
    async fn carry(self: Arc<Self>, from: u64, to: u64, request: Bytes, response: oneshot::Sender<Bytes>) {
        // The sender of a lost request sees the connection close, or only its own timeout.
        let lost = async |response: oneshot::Sender<Bytes>| {
            let wait =
                self.rng(|rng| if rng.chance(500) { rng.millis(10, 500) } else { Duration::from_secs(60) });
            tokio::time::sleep(wait).await;
            drop(response);
        };
        if self.is_lost(from, to).await {
            return lost(response).await;
        }
        // The sender may close the connection before the receiver has read the request.
        let drop_early = self.rates().drop / 2;
        let response = if self.rng(|rng| rng.chance(drop_early)) {
            drop(response);
            tokio::time::sleep(
                self.rng(|rng| if rng.chance(600) { rng.millis(1, 60) } else { rng.millis(60, 3000) }),
            )
            .await;
            None
        } else {
            Some(response)
        };
        let Some(live) = self.live(to) else { return };
        let (served, serving) = oneshot::channel();
        let node = live.node.clone();
        // Node 1 emulates a version without prefetched leases or liveness probes.
        let is_unknown = to == 1 && matches!(request.first(), Some(6 | 7));
        live.context.spawn(async move {
            let response = match is_unknown {
                true => LeaseResponse::refused(decode_error(&request)).encode(),
                false if leases::is_lease_request(&request) => leases::serve(&node, from, request).await,
                false => {
                    let request = serde_json::from_slice(&request).expect("a request");
                    serve::handle(&node, from, request).await.encode()
                }
            };
            let _ = served.send(response);
        });
        drop(live);
        let served = serving.await;
        let Some(response) = response else { return };
        match served {
            Ok(bytes) if !self.is_lost(to, from).await => drop(response.send(bytes)),
            _ => lost(response).await,
        }
    }
}
