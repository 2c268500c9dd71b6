//! Catches up a member that needs purged entries: the leader offers a snapshot, which is the manifest, and the member
//! gets each database's state by the product's own transfer, over streams that may break.

use super::consensus::RaftHandle;
use super::raft::{Entry, Message};
use super::world::{World, note};
use crate::runtime::clock;
use crate::runtime::consensus::Frames;
use crate::transfer::frames::TransferRequest;
use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use quire_raft::{NodeId, RequestError, StateMachine};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

/// The same timeout as for real streams.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of frames in flight.
const WINDOW: usize = 4;

/// One end of a stream. If it closes without an end marker, the connection was lost.
struct Stream {
    world: Arc<World>,
    way: (u64, u64),
    out: Option<mpsc::Sender<Option<Bytes>>>,
    input: mpsc::Receiver<Option<Bytes>>,
    has_ended: bool,
}

fn lost(what: &str) -> RequestError {
    RequestError::Lost(what.into())
}

impl Frames for Stream {
    fn send(&mut self, frame: Vec<Bytes>) -> BoxFuture<'_, Result<(), RequestError>> {
        Box::pin(async move {
            let mut bytes = BytesMut::new();
            frame.iter().for_each(|part| bytes.extend_from_slice(part));
            if self.world.is_lost(self.way.0, self.way.1).await {
                self.out = None;
            }
            let Some(out) = &self.out else { return Err(lost("the connection broke")) };
            match timeout(STALL_TIMEOUT, out.send(Some(bytes.freeze()))).await {
                Ok(sent) => sent.map_err(|_| lost("the other end is gone")),
                Err(_) => Err(RequestError::TimedOut(STALL_TIMEOUT)),
            }
        })
    }

    fn recv(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, RequestError>> {
        Box::pin(async move {
            if self.has_ended {
                return Ok(None);
            }
            match timeout(STALL_TIMEOUT, self.input.recv()).await {
                Ok(Some(None)) => {
                    self.has_ended = true;
                    Ok(None)
                }
                Ok(Some(frame)) => Ok(frame),
                Ok(None) => Err(lost("the connection broke")),
                Err(_) => Err(RequestError::TimedOut(STALL_TIMEOUT)),
            }
        })
    }

    fn finish(&mut self) {
        if let Some(out) = self.out.take() {
            tokio::spawn(async move { out.send(None).await });
        }
    }
}

impl RaftHandle {
    /// Opens a stream to another node, which serves it.
    pub(super) async fn stream(
        world: Arc<World>,
        from: NodeId,
        to: NodeId,
    ) -> Result<Box<dyn Frames>, RequestError> {
        if world.is_lost(from, to).await {
            return Err(RequestError::Unreachable("no connection".into()));
        }
        let Some(live) = world.live(to) else { return Err(lost("it has just ended")) };
        let (requests_tx, input) = mpsc::channel(WINDOW);
        let (responses_tx, responses) = mpsc::channel(WINDOW);
        let end = |way, out, input| {
            let world = world.clone();
            Stream { world, way, out: Some(out), input, has_ended: false }
        };
        let (client, mut server) =
            (end((from, to), requests_tx, responses), end((to, from), responses_tx, input));
        let node = live.node.clone();
        live.node.spawn(async move {
            if let Ok(Some(request)) = server.recv().await {
                server.world.record_gap(
                    from,
                    TransferRequest::decode(request.clone()).expect("a transfer request").database,
                );
                crate::transfer::serve(
                    node.registry(),
                    node.machine().watch_dispatched(),
                    from,
                    request,
                    server,
                )
                .await;
            }
        });
        Ok(Box::new(client))
    }
}

impl World {
    /// The first `count` entries of the committed log.
    pub(super) fn first(&self, count: u64) -> Vec<Entry> {
        let all = self.committed().into_iter().take(count as usize);
        all.map(|(position, payload)| Entry { position, payload }).collect()
    }

    /// A leader offers its state to a member that needs purged entries.
    pub(super) fn offer(&self, from: u64, to: u64) {
        let this = self.this();
        let Some(live) = self.live(to).filter(|live| !live.is_receiving.swap(true, Relaxed)) else { return };
        let receiver = live.clone();
        live.node.spawn(async move {
            if !this.is_lost(from, to).await
                && let Err(why) = this.receive(from, to).await
            {
                if why.to_string().contains("which dropped") {
                    this.saw(super::Visit::LateSnapshot);
                }
                note!(this, "node {to} did not get a snapshot of node {from}: {why}");
                sleep(this.rng(|rng| rng.millis(5, 300))).await;
            }
            receiver.is_receiving.store(false, Relaxed);
        });
    }

    async fn receive(&self, from: u64, to: u64) -> io::Result<()> {
        let gone = || io::Error::other("the node is down");
        let source = self.live(from).ok_or_else(gone)?.machine.clone();
        let (state, snapshot) = source.snapshot()?;
        drop(source);
        let at = state.position.ok_or_else(|| io::Error::other("the snapshot has no log position"))?;
        let machine = self.live(to).ok_or_else(gone)?.machine.clone();
        note!(self, "node {to} receives a snapshot of node {from}, as of {at}");
        machine.clone().fetch(from, snapshot.clone()).await?;
        // Wait until no entry is being applied: Raft never applies entries and installs a snapshot concurrently.
        while self
            .inner()
            .members
            .get_mut(&to)
            .is_none_or(|member| std::mem::replace(&mut member.applying, true))
        {
            sleep(Duration::from_millis(1)).await;
        }
        let result = self.install(to, &machine, state, snapshot).await;
        machine.abandon();
        if let Some(member) = self.inner().members.get_mut(&to) {
            member.applying = false;
        }
        self.changed(to);
        let matched = result?;
        let term = self.inner().members.get(&to).map_or(0, |member| member.replica.term);
        self.send(to, from, &Message::Appended { term, matched: Ok(matched), sent: clock::now() });
        Ok(())
    }

    /// Installs what was fetched; returns how many entries the member has then.
    async fn install(
        &self,
        id: u64,
        machine: &Arc<crate::node::machine::Machine>,
        state: quire_raft::AppliedState,
        snapshot: Bytes,
    ) -> io::Result<u64> {
        let at = state.position.ok_or_else(|| io::Error::other("the snapshot has no log position"))?;
        let count = at.index + 1;
        {
            let mut inner = self.inner();
            let member = inner.members.get_mut(&id).ok_or_else(|| io::Error::other("no such member"))?;
            if member.replica.commit >= count {
                return Ok(member.replica.commit);
            }
            // As openraft does: if the log has a different entry at the snapshot's index, truncate its uncommitted
            // entries.
            let other = member.replica.log.get(at.index as usize).is_some_and(|entry| entry.position != at);
            if other && let Some(log) = &mut member.log {
                let committed = member.replica.commit;
                member.replica.truncate(committed);
                log.truncate(committed)?;
            }
        }
        machine.clone().install(state, snapshot).await?;
        let all = self.first(count);
        let mut inner = self.inner();
        let member = inner.members.get_mut(&id).ok_or_else(|| io::Error::other("no such member"))?;
        member.ahead = count;
        member.durable = member.durable.max(count);
        member.replica.install(all);
        if let Some(log) = &mut member.log {
            log.skip(at)?;
        }
        drop(inner);
        self.saw(super::Visit::Snapshot);
        note!(self, "node {id} has installed a snapshot as of {at}");
        Ok(count)
    }
}
