//! The responses of `/nodes` and `/status`, as the node writes them and commands read them.
//!
//! Released keys keep their names and types. A key that the previous release lacks has a default that doesn't mean
//! healthy.

use super::HealthVerdict;
use quire_node_apps::AppStatus;
use quire_node_apps::jobs::JobStatus;
use quire_node_engine::cluster::report::MemberReport;
use quire_node_engine::db::database::DatabaseStatus;
use quire_node_engine::node::archived::ArchiveStatus;
use quire_node_engine::node::names::Profile;
use quire_raft::NodeId;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeSet;

/// The version that is reported to rqlite clients.
pub(crate) const RQLITE_VERSION: &str = concat!("v10.0.0-quire-", env!("CARGO_PKG_VERSION"));

/// `/nodes?ver=2&details`.
#[derive(Debug, Serialize, Deserialize)]
pub struct MemberList {
    /// The members, by id.
    pub nodes: Vec<Member>,
    /// The apps that they run.
    #[serde(default)]
    pub apps: Vec<AppStatus>,
    /// The apps' jobs.
    #[serde(default)]
    pub jobs: Vec<JobStatus>,
    /// `None` from earlier versions.
    pub verdict: Option<HealthVerdict>,
}

/// A member in `/nodes` and `/leader`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the undocumented keys are rqlite's")]
pub struct Member {
    pub id: String,
    pub api_addr: String,
    pub addr: String,
    pub version: String,
    pub voter: bool,
    pub leader: bool,
    pub time: f64,
    pub reachable: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The member's name, if it is known.
    pub name: Option<String>,
    /// Its name if that is unique, or else its id.
    pub label: Option<String>,
    /// `leader`, `voter`, `joining`, `read replica`, or `learner` for any other member without a vote.
    pub role: String,
    /// What it has last said about itself, if it has responded since the asked node started.
    pub profile: Option<Profile>,
    /// How many committed entries it hasn't applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lag: Option<u64>,
    /// Its report.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub details: Option<MemberReport>,
    /// Why a reachable member has no report.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub details_error: Option<String>,
    /// Whether it is unreachable because of its version. Only the node that has asked it knows this.
    #[serde(skip)]
    pub is_incompatible: bool,
}

impl Member {
    /// What messages call the member, and commands accept.
    pub fn label(&self) -> &str {
        self.label.as_deref().unwrap_or(&self.id)
    }

    /// Derives the value of the field `role`.
    pub fn role(&self) -> &'static str {
        match self.profile.as_ref().map(|profile| profile.wants_vote) {
            _ if self.leader => "leader",
            _ if self.voter => "voter",
            // A stopped voter of two has lent its vote.
            Some(true) if self.reachable => "joining",
            Some(false) => "read replica",
            _ => "learner",
        }
    }
}

/// The label of the member with this id.
pub fn label_of(members: &[Member], id: impl ToString) -> String {
    let id = id.to_string();
    members.iter().find(|member| member.id == id).map_or(id, |member| member.label().to_owned())
}

/// `store` in `/status`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreStatus {
    /// The node's id.
    pub node_id: String,
    /// The cluster's id, in hexadecimal.
    pub cluster_id: String,
    /// The last entry applied.
    pub fsm_index: Option<u64>,
    /// Why the node is out of service, if it is.
    pub removed: Option<String>,
    /// The progress of a new cluster's restore from its archive.
    pub restoring: Option<String>,
    /// The change of voters that is under way.
    pub membership_change: Option<VoterChange>,
    /// The archive, if there is one.
    pub archive: Option<ArchiveStatus>,
    /// The node's replicas.
    pub databases: Vec<DatabaseStatus>,
    /// The keys that no command interprets.
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

/// A joint configuration: commits need a majority of both sets.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VoterChange {
    /// The old voters.
    pub from: BTreeSet<NodeId>,
    /// The new voters.
    pub to: BTreeSet<NodeId>,
}
