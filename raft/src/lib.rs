//! Quire's Raft: a segmented log, a mutually authenticated QUIC network, and openraft behind one narrow interface.
//!
//! This crate knows nothing of SQLite. A command is opaque bytes, which only the caller understands. openraft
//! is used only inside and does not appear in any public signature.
//!
//! # The life of a commit, by file name
//! `propose.rs` accepts a proposal (bounded in bytes) → `log/store.rs` makes it readable and queues it →
//! `log/writer.rs` writes and syncs it, while `net/client.rs` sends it to the followers, whose `net/server.rs` hands it
//! to their own log store → a majority has it on disk → `machine.rs` hands it to the caller's [`StateMachine`], in log
//! order, and the proposal resolves.
//!
//! `election.rs` runs elections, with timeouts that `timing.rs` derives from round-trip times. `read.rs` confirms
//! leadership for reads. `resign.rs` lets a leader that can't commit make way for another.
//!
//! # Invariants
//! - Nothing is acknowledged, to a client or to a leader, before the local `fdatasync` that covers it has returned.
//! - A failed write or sync is fatal: the store fails, the node stops ([`Raft::stopped`]), nothing is retried.
//! - A node refuses to start on a corrupt log, and names file and offset. Only a torn tail is truncated.
//! - A committed entry is never truncated or replaced. A node stops if its leader contradicts such an entry
//!   (`history.rs`).
//! - Only peers with the cluster key get Raft messages; every length from the wire is checked before memory
//!   is allocated for it.
//! - Every wait has a deadline.
//!
//! # Threads
//! [`Raft::start`] spawns on the current tokio runtime. Each node has two more threads: the log writer (the only thread
//! that writes to the log) and the segment preparer (zero-fills spare segments ahead of need).
//!
//! # Example
//!
//! Three nodes on loopback elect a leader and replicate one command.
//!
//! ```
//! use bytes::Bytes;
//! use futures_util::future::BoxFuture;
//! use quire_raft::*;
//! use std::{collections::BTreeMap, io, sync::Arc, sync::Mutex};
//!
//! /// Keeps commands in memory. It reports nothing as durable, so the log is never purged and needs no snapshots.
//! #[derive(Default)]
//! struct Replica(Mutex<Vec<Bytes>>);
//!
//! impl StateMachine for Replica {
//!     fn applied(&self) -> io::Result<AppliedState> {
//!         Ok(AppliedState::default())
//!     }
//!
//!     fn apply(&self, batch: Vec<Committed>) -> io::Result<()> {
//!         for entry in batch {
//!             if let Payload::Command(command) = entry.payload {
//!                 self.0.lock().unwrap().push(command);
//!             }
//!         }
//!         Ok(())
//!     }
//!
//!     fn snapshot(&self) -> io::Result<(AppliedState, Bytes)> {
//!         Ok((AppliedState::default(), Bytes::new()))
//!     }
//!
//!     fn fetch(self: Arc<Self>, _: NodeId, _: Bytes) -> BoxFuture<'static, io::Result<()>> {
//!         Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
//!     }
//!
//!     fn install(self: Arc<Self>, _: AppliedState, _: Bytes) -> BoxFuture<'static, io::Result<()>> {
//!         Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
//!     }
//!
//!     fn abandon(&self) {}
//! }
//!
//! impl RequestHandler for Replica {
//!     fn handle(&self, _from: NodeId, request: Bytes) -> BoxFuture<'static, Bytes> {
//!         Box::pin(async { request })
//!     }
//!
//!     fn bulk(&self, _from: NodeId, _stream: Bulk) -> BoxFuture<'static, ()> {
//!         Box::pin(async {})
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # tokio::time::timeout(std::time::Duration::from_secs(120), async {
//! let dir = tempfile::tempdir()?;
//! let key = ClusterKey::generate(dir.path().join("key"))?;
//! let (mut nodes, mut members) = (Vec::new(), BTreeMap::new());
//! for id in 1..=3 {
//!     let (log_dir, listen) = (dir.path().join(id.to_string()), "127.0.0.1:0".parse()?);
//!     let mut config = RaftConfig::new(id, log_dir, listen, Peer::default(), key.clone());
//!     config.segment_bytes = 1 << 20;
//!     let replica = Arc::new(Replica::default());
//!     let raft = Raft::start(config, replica.clone(), replica.clone()).await?;
//!     members.insert(id, Peer { raft_addr: raft.local_addr().to_string(), ..Peer::default() });
//!     nodes.push((raft, replica));
//! }
//! nodes[0].0.initialize(members).await?;
//!
//! // `NotLeader` means that nothing was appended, so it is safe to try the next node.
//! let mut candidates = nodes.iter().map(|(raft, _)| raft).cycle();
//! let position = loop {
//!     match candidates.next().unwrap().propose(Bytes::from("hello")).await {
//!         Err(ProposeError::NotLeader { .. }) => tokio::time::sleep(std::time::Duration::from_millis(10)).await,
//!         result => break result?,
//!     }
//! };
//!
//! for (raft, replica) in &nodes {
//!     raft.watch().wait_for(|status| status.applied_index >= Some(position.index)).await?;
//!     assert_eq!(*replica.0.lock().unwrap(), ["hello"]);
//! }
//! for (raft, _) in &nodes {
//!     raft.shutdown().await;
//! }
//! # Ok(())
//! # }).await?
//! # }
//! ```

mod commands;
mod config;
mod election;
mod encode;
mod error;
#[cfg(fuzzing)]
#[doc(hidden)]
pub mod fuzzing;
#[cfg(test)]
mod golden;
mod histogram;
mod history;
pub mod inspect;
mod key;
mod lead;
mod log;
mod machine;
mod majority;
mod members;
mod membership;
mod net;
mod participation;
mod position;
mod propose;
mod protocol;
pub mod quorum;
mod raft;
mod read;
pub mod recover;
mod recovered;
mod resign;
#[cfg(any(test, feature = "simulation"))]
pub mod rng;
mod status;
mod timing;
mod types;
mod witness;

/// The log store over a disk in memory, for simulations of whole nodes.
#[cfg(feature = "simulation")]
pub mod simulation {
    pub use crate::log::simulated::{Disk, Draw, Log, membership, voters_of};
    pub use crate::net::delta::{CORRUPTED_FILE, DeltaDecoder, DeltaEncoder, DeltaError};
}

use bytes::Bytes;
use futures_util::future::BoxFuture;
use std::sync::Arc;

pub use crate::commands::Commands;
pub use crate::config::{Limits, RaftConfig};
pub use crate::error::{
    Incompatible, KeyError, LogError, ProposeError, RaftError, RequestError, RotationError, StartError,
};
pub use crate::histogram::{Histogram, Latencies};
pub use crate::history::refuse_diverged;
pub use crate::key::{ClusterKey, KeyPhase, KeySecret};
pub use crate::net::bulk::{BULK_FRAME_BYTES, Bulk};
pub use crate::net::delta::PageLayout;
pub use crate::participation::{Incarnation, Participation};
pub use crate::position::{AppliedState, LogPosition, NodeId, Peer};
pub use crate::protocol::{Message, OLDEST_RELEASE, PROTOCOLS};
pub use crate::raft::Raft;
pub use crate::status::{RaftStatus, ServerState, StopReason};
pub use crate::witness::{DUMMY_LEADER, LogEnd};

/// One committed entry, as a [`StateMachine`] gets it.
#[derive(Clone, Debug)]
pub struct Committed {
    /// The entry's position in the log.
    pub position: LogPosition,
    /// What the entry carries.
    pub payload: Payload,
}

/// What a committed entry carries.
#[derive(Clone)]
pub enum Payload {
    /// No content. A new leader appends a blank entry first.
    Blank,
    /// A membership, in this crate's own encoding (which includes its log position). The state machine stores the
    /// latest membership durably and returns it as [`AppliedState::membership`].
    Membership(Bytes),
    /// A command, exactly as it was proposed.
    Command(Bytes),
}

impl std::fmt::Debug for Payload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Payload::Blank => write!(f, "Blank"),
            Payload::Membership(b) => write!(f, "Membership({} B)", b.len()),
            Payload::Command(b) => write!(f, "Command({} B)", b.len()),
        }
    }
}

/// The ids of all nodes in a membership ([`Payload::Membership`]), voters and learners.
///
/// # Errors
/// The bytes are not a valid membership.
pub fn members_of(membership: &Bytes) -> std::io::Result<std::collections::BTreeSet<NodeId>> {
    let membership = encode::read_membership(membership.clone())?;
    Ok(membership.membership().nodes().map(|(id, _)| *id).collect())
}

/// The consumer of the log.
pub trait StateMachine: Send + Sync + 'static {
    /// Returns the durable state. Called once, at start, on a blocking thread. Entries after its position are passed to
    /// [`StateMachine::apply`] again.
    fn applied(&self) -> std::io::Result<AppliedState>;

    /// Receives a reader for the log. Called once, before the first entry is applied.
    fn log_opened(&self, commands: Commands) {
        let _ = commands;
    }

    /// Indexes of entries that the state machine may have applied before this restart, newest first. The log may not
    /// know that they are committed, as it writes the commit index only with the next record. Called again after more
    /// entries were applied.
    fn recently_applied(&self) -> Vec<u64> {
        Vec::new()
    }

    /// Whether the state machine had applied this entry, which is at an index from [`StateMachine::recently_applied`].
    /// If so, the entry and all before it are committed.
    fn has_applied(&self, entry: &Committed) -> bool {
        let _ = entry;
        false
    }

    /// Applies a batch of committed entries, in log order, each exactly once per process. It is called on a runtime
    /// thread and must be quick (queue the work). An error is fatal for the node.
    fn apply(&self, batch: Vec<Committed>) -> std::io::Result<()>;

    /// Says which page images a command ends with, so that members get only what has changed in them. A wrong layout costs
    /// bandwidth, but changes no command. Called on a runtime thread.
    fn page_layout(&self, command: &Bytes) -> Option<PageLayout> {
        let _ = command;
        None
    }

    /// Shortens a long command by omitting content that the receiving member already has. Returns `None` if the member
    /// needs the full command. Called on a runtime thread.
    fn abridge(&self, command: &Bytes) -> Option<Bytes> {
        let _ = command;
        None
    }

    /// Restores a command, of at most `max` bytes, that another node has shortened by [`StateMachine::abridge`].
    /// Returns `None` if this node lacks some of the omitted content. The caller verifies the result against a digest.
    /// Called on a blocking thread.
    fn restore_abridged(&self, abridged: &Bytes, max: usize) -> Option<Bytes> {
        let _ = (abridged, max);
        None
    }

    /// Resolves when the state machine can accept more entries. Until then, committed entries wait in the log.
    /// Regaining capacity must not depend on further entries.
    fn wait_for_capacity(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    /// The durable state, as in [`StateMachine::applied`], and a description of it for a member that needs
    /// purged entries. Called on a runtime thread, so it copies no data.
    fn snapshot(&self) -> std::io::Result<(AppliedState, Bytes)>;

    /// Fetches from node `from` the parts of the described state that this node lacks, and stores them durably for
    /// [`StateMachine::install`]. The parts are committed, so they may be used at once. The fetch may take long, and
    /// may be cancelled and restarted at any time, so it should skip parts that it already has. Entries are still
    /// applied meanwhile.
    fn fetch(self: Arc<Self>, from: NodeId, snapshot: Bytes) -> BoxFuture<'static, std::io::Result<()>>;

    /// Durably replaces the current state with the fetched state; [`StateMachine::applied`] then returns `state`. A
    /// crash at any point leaves either the old state or the new one. An error is fatal for the node.
    fn install(
        self: Arc<Self>,
        state: AppliedState,
        snapshot: Bytes,
    ) -> BoxFuture<'static, std::io::Result<()>>;

    /// Discards the fetched state. Called after the attempt to install it, whether or not that succeeded.
    fn abandon(&self);
}

/// Serves requests that other nodes forward to this one.
pub trait RequestHandler: Send + Sync + 'static {
    /// Handles one request. `from` is the id in the sender's certificate; the sender holds the cluster key, but need
    /// not be a member yet. The future is dropped after two minutes. If the caller gives up earlier, the future keeps
    /// running, unless [`RequestHandler::is_cancellable`] says otherwise.
    fn handle(&self, from: NodeId, request: Bytes) -> BoxFuture<'static, Bytes>;

    /// Whether to drop a request's future as soon as the caller gives up or disconnects.
    fn is_cancellable(&self, request: &[u8]) -> bool {
        let _ = request;
        false
    }

    /// Serves a bulk stream that another node opened ([`Raft::open_bulk`]). Dropping `stream` closes it.
    fn bulk(&self, from: NodeId, stream: Bulk) -> BoxFuture<'static, ()>;
}
