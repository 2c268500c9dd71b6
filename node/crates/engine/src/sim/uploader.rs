//! Simulates how the archive uploader reads the log: the leader continues where the archive's record ends, and finds
//! the entries that change each database with the product's code. It must find exactly the model's entries, or else
//! declare a gap, after which it begins again with all pages of the leader's replica.

use super::Visit;
use super::follower::{Follower, database_of};
use super::raft::Role;
use super::world::{World, note};
use crate::node::Node;
use quire_node_core::command::{Command, DbId};
use quire_node_core::cursor::Effect;
use quire_raft::{LogPosition, Payload};
use quire_vfs::format::PageNo;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::sleep;

/// The archive's own record.
#[derive(Clone, Debug, Default)]
pub(super) struct Archived {
    /// The first entry that the next leader has to read.
    next: u64,
    /// The last archived entry of each database.
    last: BTreeMap<DbId, u64>,
}

struct Uploader<'a> {
    world: &'a World,
    node: &'a Node,
    next: u64,
    chains: BTreeMap<DbId, Follower>,
}

/// Uploads whenever the node leads.
pub(super) async fn run(world: Arc<World>, node: Arc<Node>) {
    node.wait_ready().await;
    let mut uploader = None;
    loop {
        let most = if world.rng(|rng| rng.chance(100)) { 2000 } else { 100 };
        sleep(world.rng(|rng| rng.millis(10, most))).await;
        if world.inner().members[&node.id()].replica.role != Role::Leader {
            uploader = None;
            continue;
        }
        let uploader = uploader.get_or_insert_with(|| {
            let Archived { next, last } = world.archive.lock().unwrap().clone();
            let chains = last.into_iter().map(|(id, last)| (id, Follower::new(last))).collect();
            Uploader { world: &world, node: &node, next, chains }
        });
        uploader.read().await;
        uploader.record();
    }
}

impl Uploader<'_> {
    async fn read(&mut self) {
        let dispatched = self.node.dispatched_index();
        if self.next < self.world.inner().members[&self.node.id()].replica.first {
            note!(self.world, "the log of node {} was purged before it was archived", self.node.id());
            self.next = dispatched + 1;
            self.chains.clear();
        }
        for (at, payload) in self.world.entries(self.next, dispatched) {
            self.next = at.index + 1;
            self.take(at, &payload);
        }
        for id in self.node.registry().ids() {
            if !self.chains.contains_key(&id) {
                self.begin(id).await;
            }
        }
    }

    fn take(&mut self, at: LogPosition, payload: &Payload) {
        let Payload::Command(bytes) = payload else {
            return self.chains.values_mut().for_each(|chain| chain.cursor.new_term(at.term));
        };
        let command = Command::decode(bytes).expect("a command");
        if let Command::DropDatabase { database } = command {
            self.chains.remove(&database);
        } else if let Some(id) = database_of(&command)
            && let Some(chain) = self.chains.get_mut(&id)
            && chain.take(self.world, self.node, at, &command) == Effect::Gap
        {
            self.chains.remove(&id);
        }
    }

    /// Archives all pages of a database, if it can be read.
    async fn begin(&mut self, id: DbId) {
        let Ok(Some(database)) = self.node.registry().open(id).await else { return };
        database.wait_until_fresh().await;
        let read = self.node.context().on_thread(move || {
            let view = database
                .wait_view()
                .ok()
                .filter(|view| view.consistent && database.unreadable().is_none())?;
            let page = |page| {
                let mut image = vec![0; view.page_size().bytes()];
                view.read_verified(PageNo(page), &mut image).ok()?.then_some(image)
            };
            Some((view.position.index, (1..=view.pages).map(page).collect::<Option<Vec<_>>>()?))
        });
        let Ok(Some((last, pages))) = read.await else { return };
        if self.world.model().history(id).made_by(last).is_none_or(|version| version.pages != pages) {
            self.world.fail_early(format!(
                "DIFFERENT: the archive gets other pages than database {id} had at entry {last}"
            ));
        }
        self.world.saw(Visit::Archived);
        self.chains.insert(id, Follower::new(last));
    }

    fn record(&self) {
        // An unfinished large transaction needs its first part again.
        let next = self
            .chains
            .values()
            .filter_map(|chain| chain.cursor.first_needed_index())
            .fold(self.next, u64::min);
        let last = self.chains.iter().map(|(id, chain)| (*id, chain.last)).collect();
        *self.world.archive.lock().unwrap() = Archived { next, last };
    }
}
