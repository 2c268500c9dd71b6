//! Reads and stores the intended number of voters ([`quire_node_core::voters`]).

use super::client::ATTEMPT_TIMEOUT;
use crate::node::Node;
use quire_node_core::command::Command;
use quire_node_core::lifecycle::Phase;
use quire_node_core::settings::SettingChange;
use quire_node_core::voters::{IntendedVoters, VOTERS};
use quire_raft::RaftError;

/// The number, as of the entries that this node has applied.
pub fn intended(node: &Node) -> IntendedVoters {
    let (status, lifecycle) = (node.raft_status(), node.lifecycle());
    let began = node.settings().cluster().borrow().epochs.last().map_or(0, |epoch| epoch.first);
    let epoch = began.max(node.raft().recovered_at());
    // Until the first promotion, only the founder knows the number.
    let founders = lifecycle.plan().founders.filter(|_| lifecycle.phase() == Phase::Founding);
    let initial = IntendedVoters { count: founders.unwrap_or(0), epoch, ..IntendedVoters::default() };
    let stored = stored(node).filter(|stored| stored.epoch >= epoch);
    stored.unwrap_or(initial).follow(&status.voters, &status.peers.into_keys().collect())
}

fn stored(node: &Node) -> Option<IntendedVoters> {
    serde_json::from_str(node.settings().cluster().borrow().values.get(VOTERS)?.as_ref()?).ok()
}

/// On the leader: applies `change` to the current number, and stores the result. The caller holds
/// `Node::changing_voters`.
pub(super) async fn update(
    node: &Node,
    change: impl FnOnce(&mut IntendedVoters),
) -> Result<IntendedVoters, RaftError> {
    // A new leader may not have applied what its predecessor has stored.
    node.wait_dispatched(node.raft().read_barrier(ATTEMPT_TIMEOUT).await?).await;
    let mut next = intended(node);
    change(&mut next);
    if stored(node).as_ref() != Some(&next) {
        let change = SettingChange::Set { key: VOTERS.into(), value: serde_json::to_string(&next).ok() };
        let proposed = node.raft().propose(Command::Configure(change).encode()).await;
        node.wait_dispatched(proposed?.index).await;
    }
    Ok(next)
}

/// On the leader: sets the number for an operator, by default to that of the current voters. Returns an entry at which
/// it is in effect.
pub(super) async fn set(node: &Node, value: Option<&str>) -> Result<u64, RaftError> {
    let _guard = node.changing_voters.lock().await;
    node.raft().confirm_member(node.id()).await?;
    let voters = node.raft_status().voters;
    let count = value.map_or(Ok(voters.len()), str::parse).ok().filter(|count| *count >= voters.len());
    let Some(count) = count else {
        return Err(RaftError::Refused(format!(
            "the cluster has {} voters: give at least that number, or shrink it with `quire remove`",
            voters.len()
        )));
    };
    let change = |intended: &mut IntendedVoters| {
        intended.count = count;
        if intended.ids.len() > count {
            intended.ids = voters;
        }
    };
    update(node, change).await?;
    Ok(node.dispatched_index())
}
