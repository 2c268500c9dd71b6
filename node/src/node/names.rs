//! The names of a cluster's members, as this node has learned them from each ([`crate::cluster::names`]).
//!
//! `DIR/names` has them as a JSON object by id, so that a node still knows the name of a member that is down after a
//! restart. It is a cache: if it can't be read, the names are learned again.

use crate::core::files::replace_file;
use crate::core::lock::lock;
use quire_raft::NodeId;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

#[derive(Debug)]
pub(crate) struct MemberNames {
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

    pub(crate) fn get(&self, id: NodeId) -> Option<String> {
        if id == self.own.0 { Some(self.own.1.clone()) } else { lock(&self.others).get(&id).cloned() }
    }

    /// Those of these members that have this name.
    pub(crate) fn find(&self, name: &str, members: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
        members.into_iter().filter(|id| self.get(*id).as_deref() == Some(name)).collect()
    }

    /// Returns whether that is news.
    pub(crate) fn set(&self, id: NodeId, name: String) -> bool {
        lock(&self.others).insert(id, name.clone()) != Some(name)
    }

    /// Stores the names of the nodes that are still members. Blocks.
    pub(crate) fn store(&self, is_member: impl Fn(NodeId) -> bool) -> io::Result<()> {
        let mut others = lock(&self.others).clone();
        others.retain(|id, _| is_member(*id));
        replace_file(&self.path, &serde_json::to_vec(&others)?)
    }
}
