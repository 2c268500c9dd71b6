//! A change feed of each node, as far as a checkpoint can take something away from it: it reads the log some time after that was applied, and has
//! the pages before each transaction from where the product has them ([`crate::feed::before`]).
//!
//! These must be as earlier entries have left them, by the words of the log. And a checkpoint copies nothing that the feed has yet to
//! read: a node that dies then would never find out what that has changed.
//!
//! Where a node gets the state of a database from another one, its feed has a gap. From then on, nobody looks at that.

use super::world::World;
use crate::archive::images::Images;
use crate::archive::written::{HELD, NextPages, Pool, Shared};
use crate::core::command::{Command, DbId};
use crate::core::rows::Pages as _;
use crate::db::database::Database;
use crate::feed::before::{Before, FeedState};
use crate::node::Node;
use quire_raft::{LogPosition, Payload};
use quire_vfs::format::transaction::Transaction;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use tokio::time::sleep;

/// What a feed has on its disk.
#[derive(Debug, Default)]
pub(super) struct Kept {
    /// The last entry that it has read.
    index: u64,
    /// Databases that it has no longer.
    without: BTreeSet<DbId>,
}

/// A database as the log's entries have left it.
#[derive(Debug)]
struct Truth {
    last: u64,
    pages: BTreeMap<u32, Vec<u8>>,
}

/// The feed of a node, for one life of it.
struct Feed {
    world: Arc<World>,
    id: u64,
    /// The first entry that it has yet to read.
    next: u64,
    truths: BTreeMap<DbId, Truth>,
    /// With the entry up to which the file had all when it began.
    chains: BTreeMap<DbId, (u64, Before)>,
    images: Shared,
}

impl World {
    fn kept<T>(&self, id: u64, look: impl FnOnce(&mut Kept) -> T) -> T {
        look(self.feeds.lock().unwrap().entry(id).or_default())
    }

    /// A node is about to get the state of a database.
    pub(super) fn has_gap(&self, id: u64, database: DbId) {
        self.kept(id, |kept| kept.without.insert(database));
    }
}

/// Reads for as long as the node lives.
pub(super) async fn run(world: Arc<World>, id: u64, node: Arc<Node>, dir: PathBuf) {
    let images = Arc::new(Mutex::new(Pool::new(Images::new(&dir).unwrap(), HELD)));
    let (truths, chains) = (BTreeMap::new(), BTreeMap::new());
    let mut feed = Feed { world: world.clone(), id, next: 0, truths, chains, images };
    loop {
        let lag = |rng: &mut quire_raft::rng::Rng| match rng.chance(100) {
            true => rng.millis(100, 3000),
            false => rng.millis(1, 50),
        };
        sleep(world.rng(lag)).await;
        let entries = world.entries(feed.next, node.taken());
        let mut open = BTreeMap::new();
        for database in node.registry().ids() {
            if let Ok(Some(found)) = node.registry().open(database).await {
                open.insert(database, found);
            }
        }
        let reading = node.context().on_thread(move || {
            feed.take(entries, &open);
            feed
        });
        match reading.await {
            Ok(read) => feed = read,
            Err(_) => return,
        }
        node.context().fed.get().unwrap().moved_to(feed.next.saturating_sub(1));
    }
}

impl Feed {
    fn take(&mut self, entries: Vec<(LogPosition, Payload)>, open: &BTreeMap<DbId, Arc<Database>>) {
        for (at, payload) in entries {
            self.next = at.index + 1;
            let Payload::Command(bytes) = payload else { continue };
            let Command::Transaction { head, body } = Command::decode(&bytes).unwrap() else { continue };
            let id = head.database;
            let truth = self.truths.entry(id).or_insert_with(|| Truth { last: id.0, pages: BTreeMap::new() });
            if head.base != truth.last || head.lease_term != at.term {
                continue;
            }
            let txn = Transaction::decode(&body).unwrap();
            // One that was dropped meanwhile is of no interest.
            if let Some(database) = open.get(&id)
                && !self.world.kept(self.id, |kept| kept.without.contains(&id))
                && let Err(why) = self.look(database, at.index, &txn)
            {
                self.world.fail(format!("GAP: the feed of node {}, at entry {}: {why}", self.id, at.index));
            }
            let truth = self.truths.get_mut(&id).unwrap();
            truth.last = at.index;
            truth.pages.extend(txn.pages().map(|(page, image)| (page.0, image.to_vec())));
            truth.pages.retain(|page, _| *page <= txn.db_size());
        }
        let next = self.next;
        self.world.kept(self.id, |kept| kept.index = kept.index.max(next.saturating_sub(1)));
        self.chains.retain(|id, (_, before)| {
            let Some(database) = open.get(id) else { return false };
            before.is_durable(database.stored().position.index);
            !before.is_empty()
        });
    }

    /// Looks at the pages before a transaction.
    fn look(&mut self, database: &Database, index: u64, txn: &Transaction<'_>) -> Result<(), String> {
        let text = |error: &dyn std::fmt::Display| error.to_string();
        let images = &self.images;
        let read = self.world.kept(self.id, |kept| kept.index);
        let (from, before) = match self.chains.entry(database.id) {
            Entry::Occupied(chain) => chain.into_mut(),
            Entry::Vacant(place) => {
                let (stored, at) = (database.stored(), database.stored().position.index);
                // A feed that begins here would never find out what that has changed.
                if stored.target.max(at) > read.max(database.id.0) {
                    return Err(format!(
                        "the file has entry {}, the feed has read {read}",
                        stored.target.max(at)
                    ));
                }
                place.insert((at, Before::new(images.clone(), at, stored.pages)))
            }
        };
        if index <= *from {
            return Ok(());
        }
        let mut next = NextPages::default();
        before.take(&mut next, txn).map_err(|error| text(&error))?;
        // What was read in an earlier life may be in the file.
        if index > read {
            let state = FeedState { before, next: None, database };
            let pages = &self.truths[&database.id].pages;
            for page in next.pages() {
                let Some(expected) = pages.get(&page) else { continue };
                if state.read(page).map_err(|error| text(&error))? != expected[..] {
                    return Err(format!("page {page} is not as it was before"));
                }
            }
            if database.stored().target >= index {
                return Err("a checkpoint did not wait".into());
            }
        }
        before.apply(index, next);
        Ok(())
    }
}
