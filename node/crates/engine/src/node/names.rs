//! The names and profiles of a cluster's members, as this node has learned them from each (`cluster::names`).
//!
//! `DIR/names` has the names as a JSON object by id, so that a restarted node still knows the names of members that are
//! down. It is a cache: if it can't be read, the names are learned again.

use super::Node;
use crate::config::check_node_name;
use quire_node_util::extensions;
use quire_node_util::files::replace_file;
use quire_node_util::lock::lock;
use quire_raft::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use tracing::info;

/// What a node says about itself, apart from its name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Profile {
    /// Its version of Quire.
    pub version: String,
    /// Whether its HTTP API has users.
    pub auth: bool,
    /// Whether the setting `local-auth` is in effect on it.
    pub local_auth: bool,
    /// Whether it serves HTTPS.
    pub https: bool,
    /// Whether it has `--notify`.
    pub notifies: bool,
    /// Whether it asks for a vote when it has none, unlike a read replica.
    pub wants_vote: bool,
    /// The names of its SQLite extensions.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub extensions: BTreeSet<String>,
}

impl Profile {
    /// Whether its HTTP API serves anybody who reaches it.
    pub fn is_open(&self) -> bool {
        !self.auth && !self.local_auth
    }

    /// The protections that the other node has and this one lacks, each with its flags.
    pub fn lacks(&self, other: &Profile) -> Vec<(&'static str, &'static str)> {
        let users = (other.auth && !self.auth).then_some(("users", "--auth"));
        let tls = (other.https && !self.https).then_some(("TLS", "--http-cert and --http-key"));
        users.into_iter().chain(tls).collect()
    }
}

impl Node {
    /// This node's profile.
    pub(crate) fn own_profile(&self) -> Profile {
        Profile {
            version: env!("CARGO_PKG_VERSION").into(),
            auth: self.config().auth.is_some(),
            local_auth: self.local_auth.is_on(),
            https: self.config().https.is_some(),
            notifies: self.config().notify.is_some(),
            wants_vote: self.lifecycle().wants_vote(),
            extensions: self.config().extensions.iter().map(|path| extensions::name_of(path)).collect(),
        }
    }

    /// A member's last known profile.
    pub fn profile(&self, id: NodeId) -> Option<Profile> {
        if id == self.id() { Some(self.own_profile()) } else { lock(&self.names.profiles).get(&id).cloned() }
    }

    /// What messages call a member: its name, unless that is unknown, shared or only `node-ID`, or else its id.
    pub fn label(&self, id: NodeId) -> String {
        let is_unique = |name: &String| self.names.find(name, self.raft_status().peers.into_keys()).len() < 2;
        let name = self.names.get(id).filter(|name| *name != format!("node-{id}"));
        name.filter(is_unique).unwrap_or_else(|| id.to_string())
    }
}

/// The known names of the members, including this node's.
#[derive(Debug)]
pub struct MemberNames {
    path: PathBuf,
    own: (NodeId, String),
    others: Mutex<BTreeMap<NodeId, String>>,
    /// What the cache file held when this node started.
    pub(crate) loaded: BTreeMap<NodeId, String>,
    /// The profiles of the nodes that have responded since this one started.
    pub(crate) profiles: Mutex<BTreeMap<NodeId, Profile>>,
    /// The members that didn't respond to their last poll.
    pub(crate) unreachable: Mutex<BTreeSet<NodeId>>,
}

impl MemberNames {
    pub(crate) fn load(directory: &Path, own: (NodeId, String)) -> MemberNames {
        let path = directory.join("names");
        let stored = std::fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let loaded: BTreeMap<NodeId, String> = stored.unwrap_or_default();
        MemberNames {
            path,
            own,
            others: Mutex::new(loaded.clone()),
            loaded,
            profiles: Mutex::default(),
            unreachable: Mutex::default(),
        }
    }

    /// A member's name, if it is known.
    pub fn get(&self, id: NodeId) -> Option<String> {
        if id == self.own.0 { Some(self.own.1.clone()) } else { lock(&self.others).get(&id).cloned() }
    }

    /// The `members` that have this name.
    pub(crate) fn find(&self, name: &str, members: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
        members.into_iter().filter(|id| self.get(*id).as_deref() == Some(name)).collect()
    }

    /// Records the name that another node has given itself, if it is valid.
    pub(crate) fn set(&self, id: NodeId, name: &str) {
        if check_node_name(name).is_ok()
            && lock(&self.others).insert(id, name.into()).as_deref() != Some(name)
        {
            info!(node = id, name, "learned a node's name");
        }
    }

    /// The known names of the other nodes that `is_member` accepts.
    pub(crate) fn of(&self, is_member: impl Fn(NodeId) -> bool) -> BTreeMap<NodeId, String> {
        let mut others = lock(&self.others).clone();
        others.retain(|id, _| is_member(*id));
        others
    }

    /// Writes the cache file. Blocks.
    pub(crate) fn store(&self, names: &BTreeMap<NodeId, String>) -> io::Result<()> {
        replace_file(&self.path, &serde_json::to_vec(names)?)
    }
}
