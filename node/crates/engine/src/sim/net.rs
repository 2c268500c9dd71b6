//! The simulated network: Raft messages, which may be delayed, duplicated or lost, and requests between nodes. Also
//! drives each node's log syncs, and applies its committed entries.

use super::raft::{Entry, Message, Output, Role};
use super::world::{Inner, World, note};
use super::{check, failover, witness};
use crate::cluster::{PeerRequest, PeerResponse, leases, serve};
use crate::runtime::clock;
use bytes::Bytes;
use quire_node_core::command::Command;
use quire_raft::{Committed, LogPosition, Payload, ProposeError, StateMachine};
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// The largest message that gets through a narrow path.
const NARROW_BYTES: usize = 1000;

impl World {
    pub(super) fn perform(&self, id: u64, outputs: Vec<Output>) {
        // Update the log store before any message is sent.
        if let Err(why) = self.store(id, &outputs) {
            self.fail(format!("node {id}: {why}"));
        }
        if self.profile.is_pair {
            witness::check(self);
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

    pub(super) fn delay(&self) -> Duration {
        let slow = self.rates().slow;
        self.rng(|rng| if rng.chance(slow) { rng.millis(2, 400) } else { rng.micros(100, 2000) })
    }

    fn deliver(&self, from: u64, to: u64, message: Message) {
        if self.is_too_large(from, to, message.command_bytes()) {
            return;
        }
        let outputs = {
            let mut inner = self.inner();
            if inner.cut.contains(&(from, to)) {
                return;
            }
            let mut message = match message {
                Message::Append { term, sent, .. } if inner.stalled_log == Some(to) => {
                    Message::Append { term, previous: None, entries: Vec::new(), commit: 0, sent }
                }
                message => message,
            };
            let Inner { members, deltas, .. } = &mut *inner;
            let Some(member) = members.get_mut(&to) else { return };
            let Some(live) = &member.live else { return };
            if let Message::Append { entries, .. } = &mut message {
                deltas.entry((from, to)).or_default().transmit(entries, &*live.machine, live.incarnation);
            }
            self.rng(|rng| member.replica.receive(from, message, clock::now(), rng))
        };
        self.perform(to, outputs);
    }

    /// Ticks the Raft timers of all running nodes.
    pub(crate) async fn tick(self: Arc<Self>) {
        loop {
            for id in self.live_nodes() {
                if self.fails_pre_vote(id) && self.inner().members[&id].replica.role != Role::Leader {
                    continue;
                }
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
            this.wait_for_disk(id).await;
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
            live.node.spawn(async move {
                tokio::time::sleep(delay).await;
                this.report(id);
            });
        }
        if applies {
            let this = self.this();
            live.node.spawn(async move { this.apply(id).await });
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
                let proposed = LogPosition { term, leader: id, index };
                let _ = response.send(match batch.iter().find(|entry| entry.position == proposed) {
                    Some(entry) => Ok(entry.position),
                    None => unknown("another entry replaced it"),
                });
            }
            check::step(self, id);
            self.changed(id);
            if self.rng(|rng| rng.chance(100)) {
                self.run_idle(id);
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

    pub(super) fn is_rejected(&self, from: u64, to: u64) -> bool {
        self.is_cut(from, to) && self.inner().rejects
    }

    pub(super) fn is_cut(&self, from: u64, to: u64) -> bool {
        self.inner().cut.contains(&(from, to))
    }

    fn is_too_large(&self, from: u64, to: u64, bytes: usize) -> bool {
        bytes > NARROW_BYTES && self.inner().narrow.contains(&(from, to))
    }

    /// Whether a probe and its response get through. Only lasting faults stop them, so that the frequent probes draw no
    /// random numbers.
    pub(super) fn passes_probe(&self, from: u64, to: u64, bytes: usize) -> bool {
        let passes = |from, to| !self.is_cut(from, to) && !self.is_too_large(from, to, bytes);
        self.live(to).is_some() && passes(from, to) && passes(to, from)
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

pub(super) fn unknown(reason: &str) -> Result<LogPosition, ProposeError> {
    Err(ProposeError::Unknown { reason: reason.into(), position: None })
}

impl World {
    /// Whether a message from `from` to `to` is lost.
    pub(super) async fn is_lost(&self, from: u64, to: u64) -> bool {
        tokio::time::sleep(self.delay()).await;
        let drop = self.rates().drop;
        self.is_cut(from, to) || self.live(to).is_none() || self.rng(|rng| rng.chance(drop))
    }

    /// Carries a request to another node, and the response back.
    pub(super) async fn carry(
        self: Arc<Self>,
        from: u64,
        to: u64,
        request: Bytes,
        response: oneshot::Sender<Bytes>,
    ) {
        // The sender of a lost request sees the connection close, or only its own timeout.
        let lost = async |response: oneshot::Sender<Bytes>| {
            let wait =
                self.rng(|rng| if rng.chance(500) { rng.millis(10, 500) } else { Duration::from_secs(60) });
            tokio::time::sleep(wait).await;
            drop(response);
        };
        if self.is_lost(from, to).await || self.is_too_large(from, to, request.len()) {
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
        let world = self.clone();
        live.node.spawn(async move {
            let response = match leases::is_lease_request(&request) {
                true => leases::serve(&node, from, request).await,
                false => match serde_json::from_slice(&request).expect("a request") {
                    request @ PeerRequest::Holders { .. } if world.profile.has_wrong_holders => {
                        match world.rng(|rng| rng.chance(300)) {
                            true => PeerResponse::Unavailable("no response".into()),
                            false => {
                                failover::falsify(&world, &node, serve::handle(&node, from, request).await)
                            }
                        }
                    }
                    request => serve::handle(&node, from, request).await,
                }
                .encode(),
            };
            let _ = served.send(response);
        });
        drop(live);
        let served = serving.await;
        let Some(response) = response else { return };
        match served {
            Ok(bytes) if !self.is_lost(to, from).await && !self.is_too_large(to, from, bytes.len()) => {
                drop(response.send(bytes))
            }
            _ => lost(response).await,
        }
    }
}
