//! Follows a database through the log as the change feed does: by the product's cursor, with the
//! decisions of the node. A follower must find exactly the transactions of the model, or else report a gap.

use super::world::World;
use crate::node::Node;
use quire_node_core::command::{Command, DbId};
use quire_node_core::cursor::{Cursor, Effect};
use quire_raft::LogPosition;
use quire_vfs::format::transaction::Transaction;

#[derive(Debug)]
pub(super) struct Follower {
    /// The database's last entry that the follower has.
    pub(super) last: u64,
    pub(super) cursor: Cursor,
}

/// The database that a command writes to.
pub(super) fn database_of(command: &Command) -> Option<DbId> {
    match command {
        Command::Transaction { head, .. } | Command::Part { head, .. } => Some(head.database),
        Command::Void { database, .. } => Some(*database),
        _ => None,
    }
}

impl Follower {
    pub(super) fn new(last: u64) -> Follower {
        Follower { last, cursor: Cursor::new(last) }
    }

    /// Processes the database's next entry, and checks the effect against the model.
    pub(super) fn take(&mut self, world: &World, node: &Node, at: LogPosition, command: &Command) -> Effect {
        let decision = node.decision(at.index);
        let (id, effect) = match command {
            Command::Transaction { head, body } => {
                let txn = Transaction::decode(body).expect("a transaction");
                (head.database, self.cursor.transaction(decision, at, head, &txn))
            }
            Command::Part { head, body } => {
                self.cursor.part(decision, at, head, &Transaction::decode(body).expect("a part"));
                return Effect::Nothing;
            }
            Command::Void { transaction, .. } => {
                self.cursor.void(*transaction);
                return Effect::Nothing;
            }
            _ => return Effect::Nothing,
        };
        let model = world.model();
        let history = model.history(id);
        let expected =
            history.made_by(at.index).filter(|_| at.index > self.last).map(|version| &version.parts);
        let is_right = match &effect {
            Effect::Gap => true,
            Effect::Nothing => expected.is_none() || history.is_dropped,
            Effect::Change(parts) => {
                expected == Some(parts) && history.since(at.index - 1)[0].index == self.last
            }
        };
        if !is_right {
            let (name, node, last) = (&history.name, node.id(), self.last);
            world.fail_early(format!(
                "GAP: a reader of the log on node {node} has {name} up to entry {last}, and takes {at} for {effect:?}; the model has {expected:?}"
            ));
        }
        if matches!(effect, Effect::Change(_)) {
            self.last = at.index;
        }
        effect
    }
}
