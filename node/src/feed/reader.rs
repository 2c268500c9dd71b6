//! Reads this node's log for all feeds, some milliseconds after the commits, which never wait for it.
//! Checkpoints do ([`crate::db::storage::feed_watermark`]).
//!
//! It begins where a restarted node does, and skips changes that are stored already. If one feed has a gap,
//! that feed ends, and after a pause all begin again.

use super::chain::FeedBase;
use super::keep::{Feeds, MISSING};
use crate::archive::history::overlay::{MAX_MEMORY_BYTES, Pool, SharedPool};
use crate::core::command::{Command, DbId, date_of};
use crate::db::database::Database;
use crate::db::storage::feed_watermark::FeedWatermark;
use crate::node::Node;
use quire_raft::{Committed, Payload};
use quire_vfs::fault;
use quire_vfs::format::PageSize;
use quire_vfs::format::transaction::Transaction;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;

/// Pause between two reads of the log: with readers, and without.
const GATHER: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(100));
/// How often changes are synced, and old pages forgotten.
const SYNC: Duration = Duration::from_secs(1);
/// The pause before an ended feed begins again, at first and at most.
const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// A feed that has run for this long has recovered.
const WELL: Duration = Duration::from_secs(120);

/// Keeps the feeds for as long as the node runs.
pub(crate) async fn run(node: Arc<Node>, feeds: Arc<Feeds>) {
    if node.context().fed.get().is_none() {
        let _ = node.settings().watch().wait_for(|shared| !shared.changes.is_empty()).await;
    }
    tokio::spawn(sweep(node.clone(), feeds.clone()));
    let mut pause = PAUSE.0;
    loop {
        let (ours, theirs) = (node.clone(), feeds.clone());
        let _ = spawn_blocking(move || apply_setting(&ours, &theirs)).await;
        let began = Instant::now();
        let reader = Reader::new(node.clone(), feeds.clone(), pause);
        if let Err(error) = reader.run().await {
            warn!("the change feed: {error}");
            sleep(pause).await;
        }
        pause = if began.elapsed() > WELL { PAUSE.0 } else { (2 * pause).min(PAUSE.1) };
    }
}

/// Begins and ends feeds as the setting `changes` says. Blocks.
fn apply_setting(node: &Node, feeds: &Feeds) {
    let names = node.settings().get(|shared| shared.changes.clone());
    let (fed, next) = (
        node.context().fed.get_or_init(|| FeedWatermark::new(Vec::new())),
        FeedWatermark::new(names.clone()),
    );
    let databases = node.registry().known().into_iter().map(|known| known.database);
    let switched: Vec<_> =
        databases.filter(|database| fed.has(&database.name) != next.has(&database.name)).collect();
    // Before a reader can open a new feed, and after the last one has opened an old one.
    switched.iter().for_each(|database| feeds.reset(database.id));
    fed.set_names(names);
    switched
        .iter()
        .filter(|database| !next.has(&database.name))
        .for_each(|database| feeds.reset(database.id));
}

/// Removes the feeds of databases that were dropped while the node was down.
async fn sweep(node: Arc<Node>, feeds: Arc<Feeds>) {
    // Until then, the log may still create other databases.
    node.wait_ready().await;
    let _ = spawn_blocking(move || feeds.sweep(|id| node.registry().contains(id))).await;
}

struct Reader {
    node: Arc<Node>,
    feeds: Arc<Feeds>,
    /// The first entry that was not read yet.
    next: u64,
    chains: BTreeMap<DbId, FeedBase>,
    /// Databases that have no feed now.
    without: BTreeSet<DbId>,
    images: BTreeMap<PageSize, SharedPool>,
    synced: Instant,
    /// The length of the current pause, and its end.
    pause: Duration,
    retry: Option<Instant>,
}

impl Reader {
    fn new(node: Arc<Node>, feeds: Arc<Feeds>, pause: Duration) -> Reader {
        let durable = node.machine().durable().map_or(0, |position| position.index);
        // Continues with the databases' state, as the node may have got more than its log has.
        let read = Some(*feeds.position().borrow()).filter(|read| *read > 0);
        let next = read.map_or(durable, |read| read.min(durable)) + 1;
        feeds.retry();
        Reader {
            node,
            feeds,
            next,
            chains: BTreeMap::new(),
            without: BTreeSet::new(),
            images: BTreeMap::new(),
            synced: Instant::now(),
            pause,
            retry: None,
        }
    }

    /// Reads until a feed has to begin again, or the setting changes.
    async fn run(mut self) -> io::Result<()> {
        let node = self.node.clone();
        let Some(fed) = node.context().fed.get() else { return Ok(()) };
        let mut is_asked = false;
        let is_current = || node.settings().get(|shared| shared.changes == fed.names());
        while self.retry.is_none_or(|at| Instant::now() < at) && is_current() {
            let end = node.dispatched_index() + 1;
            let entries = match self.next < end {
                true => node.raft().entries(self.next, end).await?,
                false => Vec::new(),
            };
            // The log returns at least one entry, unless all of them were purged.
            let first = entries.first().map_or(end, |entry| entry.position.index);
            if first > self.next {
                self.pass_over(first).await?;
            }
            let is_due = is_asked || self.synced.elapsed() >= SYNC;
            let taking = spawn_blocking(move || {
                let read = self.take(entries, is_due);
                (self, read)
            });
            let read;
            (self, read) = taking.await.map_err(io::Error::other)?;
            read?;
            if self.next < node.dispatched_index() + 1 {
                continue;
            }
            let (next, sync_at) = (self.next, self.synced + SYNC);
            let gather = if self.feeds.are_read() { GATHER.0 } else { GATHER.1 };
            is_asked = false;
            let news = async {
                node.wait_dispatched(next).await;
                sleep(gather).await;
            };
            tokio::select! {
                () = fed.asked() => is_asked = true,
                () = news => {}
                () = sleep_until(sync_at) => {}
            }
        }
        Ok(())
    }

    /// Notes that the log begins with this entry: the node was away for long, and got databases from another
    /// node instead of earlier entries.
    async fn pass_over(&mut self, first: u64) -> io::Result<()> {
        let next = self.next;
        warn!("the change feeds begin anew: the log was purged from entry {next} on before it was read");
        self.chains.clear();
        self.next = first;
        let feeds = self.feeds.clone();
        spawn_blocking(move || feeds.pass_over(first - 1)).await.map_err(io::Error::other)
    }

    /// Processes entries, and syncs their changes if that is due.
    fn take(&mut self, entries: Vec<Committed>, is_due: bool) -> io::Result<()> {
        // Databases that nobody uses are closed, so none is held for longer.
        let mut open = BTreeMap::new();
        for entry in entries {
            let index = entry.position.index;
            self.entry(entry, &mut open)?;
            self.next = index + 1;
        }
        self.each(|chain| chain.writer.flush());
        fault::point("feed.read");
        self.feeds.moved_to(self.next - 1);
        if is_due {
            self.sync();
        }
        Ok(())
    }

    fn entry(&mut self, entry: Committed, open: &mut BTreeMap<DbId, Arc<Database>>) -> io::Result<()> {
        let position = entry.position;
        let Payload::Command(bytes) = &entry.payload else {
            self.chains.values_mut().for_each(|chain| chain.cursor.new_term(position.term));
            return Ok(());
        };
        match Command::decode(bytes).map_err(io::Error::other)? {
            Command::Transaction { head, body } => {
                let time =
                    date_of(bytes).unwrap_or_else(|| self.node.machine().commit_clock().time(position.index));
                let node = self.node.clone();
                self.with(head.database, open, |chain, database| {
                    chain.transaction((&node, database), (position, time), &head, &body)
                });
                self.feeds.record_read(head.database, position.index);
            }
            Command::Part { head, body } => {
                let decision = self.node.decision(position.index);
                self.with(head.database, open, |chain, _| {
                    chain.cursor.part(decision, position, &Transaction::decode(&body)?);
                    Ok(())
                });
            }
            Command::Void { database, transaction } => {
                if let Some(chain) = self.chains.get_mut(&database) {
                    chain.cursor.void(transaction);
                }
            }
            Command::DropDatabase { database } => {
                if let Some(mut chain) = self.chains.remove(&database) {
                    // Its readers may still get these.
                    let _ = chain.writer.flush();
                }
                self.feeds.dropped(database, position.index);
            }
            Command::CreateDatabase { .. }
            | Command::Configure(_)
            | Command::Barrier { .. }
            | Command::Verify { .. } => {}
        }
        Ok(())
    }

    /// Hands an entry to the feed of a database, if it has one.
    fn with(
        &mut self,
        id: DbId,
        open: &mut BTreeMap<DbId, Arc<Database>>,
        take: impl FnOnce(&mut FeedBase, &Database) -> anyhow::Result<()>,
    ) {
        if self.without.contains(&id) {
            return;
        }
        let done = self.database(id, open).and_then(|database| match database {
            Some(database) => take(self.chain(id, &database)?, &database).map_err(|error| error.to_string()),
            None => Ok(()),
        });
        if let Err(why) = done {
            self.give_up(id, &why);
        }
    }

    /// Ends a feed after a gap; it begins again after a pause.
    fn give_up(&mut self, id: DbId, why: &str) {
        let name = self.node.registry().name_of(id);
        warn!(database = name, "the change feed has a gap, and begins anew: {why}");
        self.chains.remove(&id);
        self.without.insert(id);
        self.feeds.gap(id, why);
        self.retry.get_or_insert(Instant::now() + self.pause);
    }

    /// Calls a function for each feed.
    fn each(&mut self, act: fn(&mut FeedBase) -> io::Result<()>) {
        let failed = |(id, chain): (&DbId, &mut FeedBase)| Some((*id, act(chain).err()?));
        let failed: Vec<_> = self.chains.iter_mut().filter_map(failed).collect();
        failed.iter().for_each(|(id, error)| self.give_up(*id, &format!("its files: {error}")));
    }

    /// Opens a database that has a feed. `None`: it has none, or was dropped.
    fn database(
        &mut self,
        id: DbId,
        open: &mut BTreeMap<DbId, Arc<Database>>,
    ) -> Result<Option<Arc<Database>>, String> {
        if let Some(database) = open.get(&id) {
            return Ok(Some(database.clone()));
        }
        let registry = self.node.registry();
        let has_feed = registry
            .name_of(id)
            .is_some_and(|name| self.node.context().fed.get().is_some_and(|fed| fed.has(&name)));
        let database = if has_feed {
            Handle::current().block_on(registry.open(id)).map_err(|error| error.to_string())?
        } else {
            None
        };
        match &database {
            Some(database) => _ = open.insert(id, database.clone()),
            None => _ = self.without.insert(id),
        }
        Ok(database)
    }

    fn chain(&mut self, id: DbId, database: &Database) -> Result<&mut FeedBase, String> {
        if !self.chains.contains_key(&id) {
            let images = match self.images.get(&database.page_size) {
                Some(images) => images.clone(),
                None => {
                    let images = self.feeds.images().map_err(|error| error.to_string())?;
                    let images = Arc::new(Mutex::new(Pool::new(images, MAX_MEMORY_BYTES)));
                    self.images.insert(database.page_size, images.clone());
                    images
                }
            };
            let kept = self.feeds.of(id, &database.stored())?;
            self.chains.insert(id, FeedBase::new(database, kept, &self.feeds, images));
        }
        self.chains.get_mut(&id).ok_or_else(|| "it is gone".to_owned())
    }

    /// Syncs all changes, reports that to checkpoints, and forgets old pages.
    fn sync(&mut self) {
        let registry = self.node.registry().clone();
        self.feeds.lost().into_iter().for_each(|id| self.give_up(id, MISSING));
        self.each(|chain| chain.writer.sync());
        fault::point("feed.synced");
        self.node.context().fed.get().into_iter().for_each(|fed| fed.moved_to(self.next - 1));
        self.synced = Instant::now();
        self.chains.retain(|id, chain| match registry.stored(*id) {
            Some((stored, is_open)) => !chain.rest(stored.position.index) || is_open,
            None => true,
        });
        // Checked even without changes, as others may need the disk.
        self.feeds.trim();
    }
}
