//! Requests between nodes, and their responses, in JSON.
//!
//! A receiver rejects a request with a variant or a field that it doesn't know. So [`PeerRequest::message`] must give a
//! request that the previous release lacks the newest of [`quire_raft::PROTOCOLS`]. `tests/tests/cluster/protocol.rs` checks
//! that against the released program.

use crate::node::names::Profile;
use crate::node::time_series::Counters;
use bytes::Bytes;
use quire_node_apps::data::PathNames;
use quire_node_apps::output::{OutputQuery, OutputTail};
use quire_node_apps::record::{AppDeclaration, MoveKind, OwnListeners};
use quire_node_apps::release::{ReleaseDifference, ReleaseId};
use quire_node_apps::revert::RevertStep;
use quire_node_apps::{NodeApps, Placement};
use quire_node_core::leadership::Fitness;
use quire_node_core::lease::SessionId;
use quire_node_core::settings::SettingChange;
use quire_raft::{Message, NodeId, RaftError};
use quire_vfs::gate::proto::Refusal;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A request from one node to another.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum PeerRequest {
    /// Requests a node's identity. Returns [`PeerResponse::Hello`].
    Hello,
    /// Adds the sender to the cluster. For the leader.
    Join {
        /// The sender's id.
        node_id: NodeId,
        /// The sender's Raft address.
        raft_addr: String,
        /// The sender's HTTP address.
        http_addr: String,
        /// Whether the sender wants to be a voter.
        voter: bool,
    },
    /// Checks whether a node with an empty directory may join under this id. For the leader, but any node may
    /// refuse. Sent before [`PeerRequest::Join`], and before the sender takes part in Raft. Returns the cluster's
    /// incarnation as an index.
    MayJoin {
        /// The sender's id.
        node_id: NodeId,
        /// The sender's Raft address.
        raft_addr: String,
        /// The sender's HTTP address.
        http_addr: String,
    },
    /// Create a database unless it exists. For the leader; returns the index to wait for.
    CreateDatabase {
        /// The database's name.
        name: String,
        /// The database's page size, in bytes.
        page_size: u32,
    },
    /// Drop a database. For the leader; returns the index to wait for.
    DropDatabase {
        /// The database's id.
        id: u64,
    },
    /// Drop a database, unless it has content. For the leader; returns the index to wait for.
    DropEmptyDatabase {
        /// The database's id.
        id: u64,
    },
    /// Append an entry that does nothing. For the leader; returns its index.
    Barrier,
    /// Requests the index that a node must apply before its reads are as current as the leader's. For the leader;
    /// returns that index.
    ReadIndex {
        /// Whether a quorum must confirm the leader.
        confirm: bool,
    },
    /// Logs that a large transaction has ended without a commit. For the leader; returns the entry's
    /// index.
    Void {
        /// The database's id.
        database: u64,
        /// The transaction's id.
        transaction: [u8; 16],
    },
    /// Appends a verification. For the leader; returns the entry's index.
    Verify {
        /// Whether to hash the files, too.
        files: bool,
        /// Whether to read all pages, too.
        scrub: bool,
    },
    /// Announces a member's addresses, and whether it wants to be a voter once it has caught up. For the
    /// leader. Other nodes that receive it learn the sender's address.
    Announce {
        /// The sender's id.
        node_id: NodeId,
        /// The sender's Raft address.
        raft_addr: String,
        /// The sender's HTTP address.
        http_addr: String,
        /// Whether the sender wants to be a voter.
        voter: bool,
        /// Term, leader and index of the last entry that the sender knows to be committed. Used to detect a diverged
        /// log.
        committed: Option<(u64, NodeId, u64)>,
    },
    /// Has the receiver probe the sender's address in its membership, and learn the new one if that is silent. For any
    /// member; returns [`PeerResponse::Duplicate`], or a dummy index.
    CheckAddress {
        /// The sender's id.
        node_id: NodeId,
        /// The sender's Raft address.
        raft_addr: String,
    },
    /// Remove a member. For the leader.
    Remove {
        /// The member to remove.
        node_id: NodeId,
    },
    /// Lends the sender's vote, as it is about to stop and the receiver alone is not a majority. For the
    /// leader.
    LendVote {
        /// The sender's id.
        node_id: NodeId,
    },
    /// Transfers leadership to this voter, or else to the best candidate. For the leader.
    StepDown {
        /// The new leader, if the caller chooses one.
        to: Option<NodeId>,
    },
    /// Claims the right to run an app that runs on one node at a time, or renews the claim
    /// ([`quire_node_apps::claim`]). For the leader; returns [`PeerResponse::Claim`].
    Claim {
        /// The sender's id.
        node_id: NodeId,
        /// The gate session that requests or holds the claim.
        session: u64,
        /// The app's name.
        app: String,
        /// The app's address while it runs on the sender.
        address: String,
        /// The number of the claim to renew; `None` requests a new claim.
        number: Option<u64>,
        /// Whether the sender should get a new claim only if no other node wants it.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_impaired: bool,
        /// The paths of the command that requests a new claim.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        paths: Option<PathNames>,
        /// How that command differs from the last start that has passed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        difference: Option<ReleaseDifference>,
        /// How many files it would import.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        new_files: Option<u32>,
    },
    /// Releases an app's claim. For the leader; returns a dummy index.
    GiveUp {
        /// The sender's id.
        node_id: NodeId,
        /// The gate session that requests or holds the claim.
        session: u64,
        /// The app's name.
        app: String,
    },
    /// Asks how long ago a node last heard from an earlier leader. For any node; returns [`PeerResponse::Silence`].
    Silence {
        /// The sender's term.
        term: u64,
    },
    /// A request about an app.
    App {
        /// The sender's id.
        node_id: NodeId,
        /// The app's name.
        app: String,
        /// What to do.
        request: AppRequest,
    },
    /// Requests a node's `quire run` commands. For any node; returns [`PeerResponse::Apps`].
    Apps,
    /// Appends a change of the cluster's settings. For the leader; returns the entry's index.
    Configure(SettingChange),
    /// Sent only by 0.7.0, before the first setting and before a join. For any node; returns a dummy index.
    KnowsSettings,
    /// Probes the peer of a pair. For any node; returns [`PeerResponse::NotMember`] if it was
    /// recovered without the sender, and otherwise a dummy index.
    Witness {
        /// The sender's id.
        node_id: NodeId,
    },
    /// Requests a node's first key for archives. For any node; returns [`PeerResponse::ArchiveKey`].
    ArchiveKey,
    /// Requests the latest generation of the cluster key that a node trusts. For any node; returns it as an index.
    KeyGeneration,
    /// A phase of the key's rotation. For any node; returns a dummy index.
    RotateKey(RotationStep),
    /// Requests how fit a voter is to lead. For any node; returns [`PeerResponse::Fitness`].
    Fitness {
        /// Whether the receiver must test that it can write the archive.
        probe: bool,
    },
    /// Requests a node's counters. For any node; returns [`PeerResponse::Counters`].
    Counters,
    /// Announces a leadership transfer. For any node; returns a dummy index.
    ExpectTransfer,
    /// Announces a new leader, which ends all earlier leases. For any node; returns [`PeerResponse::Holders`].
    Holders {
        /// The sender's term.
        term: u64,
    },
    /// Waits until the archive has everything up to this entry. For the leader; returns the entry.
    AwaitArchive {
        /// A log index.
        index: u64,
    },
    /// Requests a new snapshot of a database whose archived files are damaged. For the leader; returns a dummy index.
    RepairArchive {
        /// The database's name.
        database: String,
    },
    /// Requests the state of uploads to the archive. For the leader; returns [`PeerResponse::Report`].
    Archive,
    /// Checks whether a node has met an archive's writer as a member. Returns 1 if so, and otherwise 0.
    HasMet {
        /// The writer's id.
        writer: NodeId,
        /// The writer's instance.
        instance: String,
    },
    /// Checks whether a follower could take over the uploads at the entry `from`. Returns the milliseconds since the
    /// follower last read the archive's record, or `u64::MAX` if it can't read the record now.
    ReadsArchive {
        /// The first log index to upload.
        from: u64,
    },
    /// Requests the state of a node's databases. For any node; returns [`PeerResponse::Report`].
    Report {
        /// Requests the results of this verification, too.
        verification: Option<u64>,
    },
}

/// A request about one app. All but the last two are for the leader.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum AppRequest {
    /// Sets the sender's part of the record; returns the index to wait for.
    Declare(Option<AppDeclaration>),
    /// Records that the sender, which has the claim, runs the app with these paths; returns the index to wait for.
    Started(PathNames),
    /// Records where the app listens itself on the sender, which has the claim; returns the index to wait for.
    Listens(OwnListeners),
    /// Records that a start has passed on the sender, which has the claim; returns the index to wait for.
    Passed {
        /// What has passed.
        release: ReleaseId,
        /// See [`RunReport::start_ms`](quire_node_apps::RunReport::start_ms).
        start_ms: Option<u64>,
    },
    /// Returns [`PeerResponse::Placement`].
    Locate {
        /// A claim of the sender to release first.
        ended_claim: Option<u64>,
        /// The app's databases; empty for all.
        data: BTreeSet<String>,
    },
    /// Begins a move, unless it has begun; returns the index to wait for.
    Move {
        /// The move's id.
        id: u64,
        /// The new node, if the caller chooses one.
        to: Option<NodeId>,
        /// How long the app may take to become healthy.
        timeout_ms: u64,
        /// Whether the move goes back if the app responds with errors.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        fails_fast: bool,
        /// Who asks.
        #[serde(default, skip_serializing_if = "MoveKind::is_manual")]
        kind: MoveKind,
    },
    /// Deletes the record; returns the index to wait for.
    Remove,
    /// A step of the revert with this id.
    Revert(u64, RevertStep),
    /// Has any node forget the departed commands; returns the number of the others as an index.
    Forget,
    /// Requests the last output that any node has; returns [`PeerResponse::Output`].
    Output(OutputQuery),
}

/// A writer whose transaction is open or undecided, under a lease of an earlier term.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LeaseHolder {
    pub(crate) database: u64,
    pub(crate) session: SessionId,
    pub(crate) term: u64,
    pub(crate) token: u64,
}

/// The request that makes a member apply one phase.
#[derive(Clone, Serialize, Deserialize)]
pub struct RotationStep {
    /// The phase's index in `rotation::PHASES`.
    pub(super) phase: usize,
    pub(super) generation: u64,
    pub(super) bytes: [u8; 32],
}

impl std::fmt::Debug for RotationStep {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "RotationStep(phase {} of generation {})", self.phase, self.generation)
    }
}

/// The response to a [`PeerRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PeerResponse {
    /// The response to [`PeerRequest::Hello`].
    Hello {
        /// The sender's id.
        node_id: NodeId,
        /// Whether the sender is, or was, part of a cluster.
        initialized: bool,
        /// The sender's Raft address.
        raft_addr: String,
        /// The sender's HTTP address.
        http_addr: String,
        /// Whether the sender has a log, or may be about to get one.
        busy: bool,
        /// The sender's clock, in milliseconds since 1970.
        time: u64,
        /// Whether the sender is about to stop.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        stopping: bool,
        /// The sender's archive URL, if any.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        archive: Option<String>,
        /// The sender's `--restore-from`, if any.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        restore_from: Option<String>,
        /// The sender's instance, as the archive's manifest names its writer.
        instance: String,
        /// The sender's name.
        name: String,
        /// The sender's version and protection.
        profile: Box<Profile>,
        /// The other members' names, as far as the sender knows them.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        names: Vec<(NodeId, String)>,
    },
    /// The request is done once the receiver has applied this entry.
    Index(u64),
    /// The sender doesn't lead. The leader's Raft address, if known.
    NotLeader(Option<String>),
    /// The request failed for this reason; a retry may succeed.
    Unavailable(String),
    /// The request was rejected for this reason; a retry would be, too.
    Refused(String),
    /// The node in the request isn't a member.
    NotMember,
    /// Another process with the sender's id runs at this address.
    Duplicate(String),
    /// The response to [`PeerRequest::Report`] and [`PeerRequest::Archive`], as HTTP clients get it.
    Report(serde_json::Value),
    /// The writers that want to resume their transactions.
    Holders(Vec<LeaseHolder>),
    /// The response to [`PeerRequest::Fitness`].
    Fitness(Fitness),
    /// The response to [`PeerRequest::Counters`].
    Counters(Counters),
    /// The response to [`PeerRequest::Apps`].
    Apps(Box<NodeApps>),
    /// The response to [`AppRequest::Locate`].
    Placement(Placement),
    /// The response to [`AppRequest::Output`].
    Output(Vec<OutputTail>),
    /// The response to [`PeerRequest::ArchiveKey`]: the key's fingerprint, or why there is no key.
    ArchiveKey(Result<String, String>),
    /// The response to [`PeerRequest::Silence`].
    Silence(std::time::Duration),
    /// The response to [`PeerRequest::Claim`].
    Claim {
        /// The claim's number, if the requesting node holds the claim.
        number: Option<u64>,
        /// The node that holds the claim, unless it is the requesting node.
        node_id: Option<NodeId>,
        /// The app's address.
        address: String,
    },
}

impl PeerRequest {
    /// The sender's id as stated in the request, if any. The receiver checks it against the authenticated peer.
    pub(crate) fn claimed_sender(&self) -> Option<NodeId> {
        match self {
            PeerRequest::Join { node_id, .. }
            | PeerRequest::MayJoin { node_id, .. }
            | PeerRequest::Announce { node_id, .. }
            | PeerRequest::CheckAddress { node_id, .. }
            | PeerRequest::LendVote { node_id }
            | PeerRequest::Witness { node_id }
            | PeerRequest::App { node_id, .. }
            | PeerRequest::Claim { node_id, .. }
            | PeerRequest::GiveUp { node_id, .. } => Some(*node_id),
            _ => None,
        }
    }

    /// Whether only members may send this request.
    pub(crate) fn is_for_members(&self) -> bool {
        !matches!(
            self,
            PeerRequest::Hello
                | PeerRequest::Join { .. }
                | PeerRequest::MayJoin { .. }
                | PeerRequest::Announce { .. }
                | PeerRequest::CheckAddress { .. }
                | PeerRequest::Witness { .. }
        )
    }

    /// Whether the request is safe to resend to a new leader while the old leader may still serve it.
    pub(super) fn may_be_repeated(&self) -> bool {
        !matches!(self, PeerRequest::Remove { .. } | PeerRequest::StepDown { .. })
    }

    /// The encoded message.
    pub fn message(&self) -> Message {
        Bytes::from(serde_json::to_vec(self).unwrap_or_default()).into()
    }
}

impl PeerResponse {
    pub(super) fn decode(bytes: &[u8]) -> PeerResponse {
        serde_json::from_slice(bytes).unwrap_or_else(|error| {
            PeerResponse::Refused(format!("malformed response from the node: {error}"))
        })
    }

    /// Encodes the response as JSON.
    pub fn encode(&self) -> Bytes {
        serde_json::to_vec(self).unwrap_or_default().into()
    }
}

impl From<RaftError> for PeerResponse {
    fn from(error: RaftError) -> PeerResponse {
        match error {
            RaftError::NotLeader { leader } => {
                PeerResponse::NotLeader(leader.map(|(_, peer)| peer.raft_addr))
            }
            RaftError::Refused(why) => PeerResponse::Refused(why),
            error => PeerResponse::Unavailable(error.to_string()),
        }
    }
}

impl From<Refusal> for PeerResponse {
    fn from(refusal: Refusal) -> PeerResponse {
        PeerResponse::Unavailable(refusal.message)
    }
}

/// A random number that tells a request or a log entry from an equal one.
pub(crate) fn nonce() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    RandomState::new().hash_one(0)
}
