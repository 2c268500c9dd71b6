//! The names of a cluster's members, as this node has learned them from each (`cluster::names`).
//!
//! `DIR/names` has them as a JSON object by id, so that a restarted node still knows the names of members that are
//! down. It is a cache: if it can't be read, the names are learned again.

use crate::config::check_node_name;
use quire_node_util::files::replace_file;
use quire_node_util::lock::lock;
use quire_raft::NodeId;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use tracing::info;

/// The known names of the members, including this node's.
#[derive(Debug)]
pub struct MemberNames {
    path: PathBuf,
    own: (NodeId, String),
    others: Mutex<BTreeMap<NodeId, String>>,
}

impl MemberNames {
    pub(crate) fn load(directory: &Path, own: (NodeId, String)) -> MemberNames {
        let path = directory.join("names");
        let stored = std::fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        MemberNames { path, own, others: Mutex::new(stored.unwrap_or_default()) }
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
