//! A simulated change feed on each node, to test its interaction with checkpoints. It reads the log some time after it
//! was applied, and gets each transaction's pre-images from the product's code ([`crate::db::pre_images`]).
//!
//! The feed must find the model's transactions, and the pre-images must match the model. A checkpoint must not write
//! entries that the feed has yet to read: after a crash, their pre-images would be lost.
//!
//! If a node fetches a database's state from another node, or its files are corrupted, its feed has a gap. From then
//! on, its pre-images aren't checked.

use super::follower::{Follower, database_of};
use super::violation::Violation;
use super::world::World;
use crate::db::database::Database;
use crate::db::pre_images::{FeedState, PreImages};
use crate::node::Node;
use quire_node_archive::history::overlay::{MAX_MEMORY_BYTES, NextPages, Pool, SharedPool};
use quire_node_archive::history::spill::SpillFile;
use quire_node_core::command::{Command, DbId};
use quire_node_core::cursor::Effect;
use quire_node_rowdiff::Pages as _;
use quire_raft::{LogPosition, Payload};
use quire_vfs::format::transaction::Transaction;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use tokio::time::sleep;

/// A feed's durable state.
#[derive(Debug, Default)]
pub(super) struct Kept {
    /// The last entry that the feed has read.
    index: u64,
    /// Databases for which the feed has a gap.
    with_gap: BTreeSet<DbId>,
}

/// The feed of one incarnation of a node.
struct Feed {
    world: Arc<World>,
    id: u64,
    /// The next entry to read.
    next: u64,
    followers: BTreeMap<DbId, Follower>,
    /// Each database's pre-images, with the entry that its file had reached when they began.
    chains: BTreeMap<DbId, (u64, PreImages)>,
    images: SharedPool,
}

impl World {
    fn kept<T>(&self, id: u64, access: impl FnOnce(&mut Kept) -> T) -> T {
        access(self.feeds.lock().unwrap().entry(id).or_default())
    }

    /// The feed's files were restored with the rest of a node's directory, to a state that isn't recorded.
    pub(super) fn forget_feed(&self, id: u64) {
        let all: Vec<_> = self.model().histories().map(|(database, _)| database).collect();
        self.kept(id, |kept| kept.with_gap.extend(all));
    }

    /// Whether a node has ever requested the state of a database from another node.
    pub(super) fn has_requested_state(&self, id: u64, database: DbId) -> bool {
        self.kept(id, |kept| kept.with_gap.contains(&database))
    }

    /// Records that a node is about to fetch the state of a database.
    pub(super) fn record_gap(&self, id: u64, database: DbId) {
        self.kept(id, |kept| kept.with_gap.insert(database));
    }
}

/// Reads the log until the node crashes.
pub(super) async fn run(world: Arc<World>, id: u64, node: Arc<Node>, dir: PathBuf) {
    let images = Arc::new(Mutex::new(Pool::new(SpillFile::new(&dir).unwrap(), MAX_MEMORY_BYTES)));
    let (followers, chains) = (BTreeMap::new(), BTreeMap::new());
    let next = node.machine().durable_position().map_or(0, |at| at.index + 1);
    let mut feed = Feed { world: world.clone(), id, next, followers, chains, images };
    loop {
        let lag = |rng: &mut quire_raft::rng::Rng| match rng.chance(100) {
            true => rng.millis(100, 3000),
            false => rng.millis(1, 50),
        };
        sleep(world.rng(lag)).await;
        let entries = world.entries(feed.next, node.dispatched_index());
        let mut open = BTreeMap::new();
        for database in node.registry().ids() {
            if let Ok(Some(found)) = node.registry().open(database).await {
                open.insert(database, found);
            }
        }
        let task_node = node.clone();
        let reading = node.context().on_thread(move || {
            feed.take(&task_node, entries, &open);
            feed
        });
        match reading.await {
            Ok(read) => feed = read,
            Err(_) => return,
        }
        node.context().feed_watermark.get().unwrap().advance_to(feed.next.saturating_sub(1));
    }
}

impl Feed {
    fn take(
        &mut self,
        node: &Node,
        entries: Vec<(LogPosition, Payload)>,
        open: &BTreeMap<DbId, Arc<Database>>,
    ) {
        for (at, payload) in entries {
            self.next = at.index + 1;
            let Payload::Command(bytes) = payload else {
                self.followers.values_mut().for_each(|follower| follower.cursor.new_term(at.term));
                continue;
            };
            let command = Command::decode(&bytes).unwrap();
            let Some(id) = database_of(&command) else { continue };
            // Skip a database that was dropped meanwhile.
            let Some(database) = open.get(&id) else {
                self.followers.remove(&id);
                continue;
            };
            let follower =
                self.followers.entry(id).or_insert_with(|| Follower::new(database.stored().position.index));
            let checked = match follower.take(&self.world, node, at, &command) {
                Effect::Change(parts) if !self.may_have_gap(id) => {
                    self.check_change(database, at.index, &parts)
                }
                Effect::Gap if !self.may_have_gap(id) => Err(Violation::new("it lacks an earlier entry")),
                Effect::Gap => {
                    self.followers.remove(&id);
                    Ok(())
                }
                Effect::Change(_) | Effect::Nothing => Ok(()),
            };
            if let Err(why) = checked {
                self.world
                    .fail_early(format!("GAP: the feed of node {}, at entry {}: {why}", self.id, at.index));
            }
        }
        let next = self.next;
        self.world.kept(self.id, |kept| kept.index = kept.index.max(next.saturating_sub(1)));
        self.chains.retain(|id, (_, before)| {
            let Some(database) = open.get(id) else { return false };
            before.advance_durable(database.stored().position.index);
            !before.is_empty()
        });
    }

    fn may_have_gap(&self, id: DbId) -> bool {
        self.world.has_requested_state(self.id, id) || self.world.file_faults().had_fault(self.id)
    }

    /// Checks the pre-images of a transaction.
    fn check_change(&mut self, database: &Database, index: u64, parts: &[u64]) -> Result<(), Violation> {
        let images = &self.images;
        let read = self.world.kept(self.id, |kept| kept.index);
        let (from, before) = match self.chains.entry(database.id) {
            Entry::Occupied(chain) => chain.into_mut(),
            Entry::Vacant(slot) => {
                let (stored, at) = (database.stored(), database.stored().position.index);
                // If the file is ahead of the feed, the pre-images of the entries in between are lost.
                if stored.target.max(at) > read.max(database.id.0) {
                    return Err(Violation::new(format!(
                        "the file has entry {}, the feed has read {read}",
                        stored.target.max(at)
                    )));
                }
                slot.insert((at, PreImages::new(images.clone(), at, stored.pages)))
            }
        };
        if index <= *from {
            return Ok(());
        }
        let mut next = NextPages::default();
        for index in parts.iter().chain([&index]) {
            let Payload::Command(bytes) = self.world.inner().commands[*index as usize].clone() else {
                continue;
            };
            let (Command::Part { body, .. } | Command::Transaction { body, .. }) =
                Command::decode(&bytes).unwrap()
            else {
                continue;
            };
            before.take(&mut next, &Transaction::decode(&body).unwrap()).map_err(Violation::new)?;
        }
        // Entries that an earlier incarnation has read may be checkpointed already.
        if index > read {
            let state = FeedState { before, next: None, database };
            let pages = self.world.model().history(database.id).since(index - 1)[0].pages.clone();
            for page in next.pages() {
                let Some(expected) = pages.get(page as usize - 1) else { continue };
                if state.read(page).map_err(Violation::new)? != expected[..] {
                    return Err(Violation::new(format!("page {page} has the wrong pre-image")));
                }
            }
            if database.stored().target >= index {
                return Err(Violation::new("a checkpoint did not wait"));
            }
        }
        before.apply(index, next);
        Ok(())
    }
}
