//! Reads this node's Raft log for all feeds, a few milliseconds after each commit. Commits never wait for it, but
//! checkpoints do ([`quire_node_engine::db::storage::feed_watermark`]).
//!
//! Like the replay after a restart, the reader starts at the durable position, and skips changes that are already
//! stored. If a feed has a gap, that feed ends. After a backoff, the reader then restarts for all feeds.

use super::error::FeedError;
use super::producer::FeedProducer;
use super::store::{Feeds, GAP_MESSAGE};
use quire_node_archive::history::overlay::{MAX_MEMORY_BYTES, Pool, SharedPool};
use quire_node_core::command::{Command, DbId, timestamp_of};
use quire_node_engine::db::database::Database;
use quire_node_engine::db::storage::feed_watermark::FeedWatermark;
use quire_node_engine::node::Node;
use quire_node_util::backoff::doubled;
use quire_raft::{Committed, Payload};
use quire_vfs::fault;
use quire_vfs::format::PageSize;
use quire_vfs::format::transaction::Transaction;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;

/// How long new entries accumulate before the log is read, while a feed has readers.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// The batch delay while no feed has readers.
const IDLE_BATCH_DELAY: Duration = Duration::from_millis(100);
/// How often changes are synced, and old pages evicted.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Backoff before a feed restarts after a gap.
const MIN_RESTART_BACKOFF: Duration = Duration::from_secs(1);
const MAX_RESTART_BACKOFF: Duration = Duration::from_secs(60);
/// The backoff is reset once the reader has run for this long.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(120);

/// Maintains the feeds for as long as the node runs.
pub(crate) async fn run(node: Arc<Node>, feeds: Arc<Feeds>) {
    if node.context().feed_watermark.get().is_none() {
        let _ = node.settings().watch().wait_for(|shared| !shared.changes.is_empty()).await;
    }
    tokio::spawn(sweep(node.clone(), feeds.clone()));
    let mut backoff = MIN_RESTART_BACKOFF;
    loop {
        let (owned_node, owned_feeds) = (node.clone(), feeds.clone());
        let _ = spawn_blocking(move || apply_setting(&owned_node, &owned_feeds)).await;
        let began = Instant::now();
        let reader = Reader::new(node.clone(), feeds.clone(), backoff);
        if let Err(error) = reader.run().await {
            warn!("the change feed can't read the log, and will retry: {error}");
            sleep(backoff).await;
        }
        backoff = if began.elapsed() > BACKOFF_RESET_AFTER {
            MIN_RESTART_BACKOFF
        } else {
            doubled(backoff, MAX_RESTART_BACKOFF)
        };
    }
}

/// Enables and disables feeds according to the `changes` setting. Blocks.
fn apply_setting(node: &Node, feeds: &Feeds) {
    let names = node.settings().get(|shared| shared.changes.clone());
    let (watermark, next) = (
        node.context().feed_watermark.get_or_init(|| FeedWatermark::new(Vec::new())),
        FeedWatermark::new(names.clone()),
    );
    let databases = node.registry().manifest_entries().into_iter().map(|known| known.database);
    let switched: Vec<_> =
        databases.filter(|database| watermark.has(&database.name) != next.has(&database.name)).collect();
    // Reset before clients can open a newly enabled feed. Reset disabled feeds again after the switch, as a
    // client may have opened one in between.
    switched.iter().for_each(|database| feeds.reset(database.id));
    watermark.set_names(names);
    switched
        .iter()
        .filter(|database| !next.has(&database.name))
        .for_each(|database| feeds.reset(database.id));
}

/// Removes the feeds of databases that were dropped while the node was down, and opens the others.
async fn sweep(node: Arc<Node>, feeds: Arc<Feeds>) {
    // Until the node is ready, replaying the log may still create databases.
    node.wait_ready().await;
    let _ = spawn_blocking(move || {
        feeds.sweep(|id| node.registry().contains(id));
        feeds.open_idle();
    })
    .await;
}

struct Reader {
    node: Arc<Node>,
    feeds: Arc<Feeds>,
    /// The first entry that was not read yet.
    next: u64,
    producers: BTreeMap<DbId, FeedProducer>,
    /// Databases that have no feed now.
    disabled: BTreeSet<DbId>,
    images: BTreeMap<PageSize, SharedPool>,
    synced: Instant,
    /// The current backoff, and when to restart if a feed has a gap.
    backoff: Duration,
    restart_at: Option<Instant>,
}

impl Reader {
    fn new(node: Arc<Node>, feeds: Arc<Feeds>, backoff: Duration) -> Reader {
        let durable = node.machine().durable_position().map_or(0, |position| position.index);
        // Resume after the durable position, or after the last entry read if that is earlier: the node may have
        // received databases that are ahead of the feed.
        let read = Some(*feeds.position().borrow()).filter(|read| *read > 0);
        let next = read.map_or(durable, |read| read.min(durable)) + 1;
        feeds.allow_restarts();
        Reader {
            node,
            feeds,
            next,
            producers: BTreeMap::new(),
            disabled: BTreeSet::new(),
            images: BTreeMap::new(),
            synced: Instant::now(),
            backoff,
            restart_at: None,
        }
    }

    /// Reads until a feed has to restart, or the setting changes.
    async fn run(mut self) -> io::Result<()> {
        let node = self.node.clone();
        let Some(watermark) = node.context().feed_watermark.get() else { return Ok(()) };
        let mut is_sync_requested = false;
        let is_current = || node.settings().get(|shared| shared.changes == watermark.names());
        while self.restart_at.is_none_or(|at| Instant::now() < at) && is_current() {
            let end = node.dispatched_index() + 1;
            let entries = match self.next < end {
                true => node.raft().entries(self.next, end).await?,
                false => Vec::new(),
            };
            // The log returns at least one entry, unless all of them were purged.
            let first = entries.first().map_or(end, |entry| entry.position.index);
            if first > self.next {
                self.skip_purged(first).await?;
            }
            let is_sync_due = is_sync_requested || self.synced.elapsed() >= SYNC_INTERVAL;
            let processing = spawn_blocking(move || {
                let read = self.process(entries, is_sync_due);
                (self, read)
            });
            let read;
            (self, read) = processing.await.map_err(io::Error::other)?;
            read?;
            if self.next < node.dispatched_index() + 1 {
                continue;
            }
            let (next, sync_at) = (self.next, self.synced + SYNC_INTERVAL);
            let delay = if self.feeds.has_readers() { BATCH_DELAY } else { IDLE_BATCH_DELAY };
            is_sync_requested = false;
            let new_entries = async {
                node.wait_dispatched(next).await;
                sleep(delay).await;
            };
            tokio::select! {
                () = watermark.sync_requested() => is_sync_requested = true,
                () = new_entries => {}
                () = sleep_until(sync_at) => {}
            }
        }
        Ok(())
    }

    /// Skips to `first`, the log's first entry. The earlier entries are missing if the node was down for a long time,
    /// and received its databases by state transfer instead.
    async fn skip_purged(&mut self, first: u64) -> io::Result<()> {
        let next = self.next;
        warn!("restarting the change feeds: log entries from {next} on were purged before they were read");
        self.producers.clear();
        self.next = first;
        let feeds = self.feeds.clone();
        spawn_blocking(move || feeds.skip_purged(first - 1)).await.map_err(io::Error::other)
    }

    /// Processes entries, and syncs their changes if that is due.
    fn process(&mut self, entries: Vec<Committed>, is_sync_due: bool) -> io::Result<()> {
        // Hold databases only for this batch, so that idle ones can be closed.
        let mut open = BTreeMap::new();
        for entry in entries {
            let index = entry.position.index;
            self.process_entry(entry, &mut open)?;
            self.next = index + 1;
        }
        self.for_each_producer(|producer| producer.writer.flush());
        fault::point("feed.read");
        self.feeds.advance_to(self.next - 1);
        if is_sync_due {
            self.sync();
        }
        Ok(())
    }

    fn process_entry(
        &mut self,
        entry: Committed,
        open: &mut BTreeMap<DbId, Arc<Database>>,
    ) -> io::Result<()> {
        let position = entry.position;
        let Payload::Command(bytes) = &entry.payload else {
            self.producers.values_mut().for_each(|producer| producer.cursor.new_term(position.term));
            return Ok(());
        };
        match Command::decode(bytes).map_err(io::Error::other)? {
            Command::Transaction { head, body } => {
                let time = timestamp_of(bytes)
                    .unwrap_or_else(|| self.node.machine().commit_clock().time(position.index));
                let node = self.node.clone();
                self.with_producer(head.database, open, |producer, database| {
                    producer.transaction((&node, database), (position, time), &head, &body)
                });
                self.feeds.record_read(head.database, position.index);
            }
            Command::Part { head, body } => {
                let decision = self.node.decision(position.index);
                self.with_producer(head.database, open, |producer, _| {
                    producer.cursor.part(decision, position, &head, &Transaction::decode(&body)?);
                    Ok(())
                });
            }
            Command::Void { database, transaction } => {
                if let Some(producer) = self.producers.get_mut(&database) {
                    producer.cursor.void(transaction);
                }
            }
            Command::DropDatabase { database } => {
                if let Some(mut producer) = self.producers.remove(&database) {
                    // The feed's readers may still receive the buffered changes.
                    let _ = producer.writer.flush();
                }
                self.feeds.remove_dropped(database, position.index);
            }
            Command::CreateDatabase { .. }
            | Command::Configure(_)
            | Command::Barrier { .. }
            | Command::Verify { .. } => {}
        }
        Ok(())
    }

    /// Calls `apply` with the producer of a database, if it has a feed. An error ends that feed.
    fn with_producer(
        &mut self,
        id: DbId,
        open: &mut BTreeMap<DbId, Arc<Database>>,
        apply: impl FnOnce(&mut FeedProducer, &Database) -> Result<(), FeedError>,
    ) {
        if self.disabled.contains(&id) {
            return;
        }
        let done = self.database(id, open).and_then(|database| match database {
            Some(database) => apply(self.producer(id, &database)?, &database),
            None => Ok(()),
        });
        if let Err(error) = done {
            self.end_with_gap(id, &error.to_string());
        }
    }

    /// Ends a feed after a gap; it restarts after a backoff.
    fn end_with_gap(&mut self, id: DbId, why: &str) {
        // The gap of a database that was dropped meanwhile concerns only its subscribers.
        if let Some(name) = self.node.registry().name_of(id) {
            warn!(database = name, "the change feed has a gap, and will restart: {why}");
        }
        self.producers.remove(&id);
        self.disabled.insert(id);
        self.feeds.end_with_gap(id, why);
        self.restart_at.get_or_insert(Instant::now() + self.backoff);
    }

    /// Calls `act` for each producer. An error ends that feed.
    fn for_each_producer(&mut self, act: fn(&mut FeedProducer) -> io::Result<()>) {
        let failed = |(id, producer): (&DbId, &mut FeedProducer)| Some((*id, act(producer).err()?));
        let failed: Vec<_> = self.producers.iter_mut().filter_map(failed).collect();
        for (id, error) in failed {
            self.end_with_gap(id, &FeedError::Write(error).to_string());
        }
    }

    /// Opens a database that has a feed. Returns `None` if the database has no feed, or was dropped.
    fn database(
        &mut self,
        id: DbId,
        open: &mut BTreeMap<DbId, Arc<Database>>,
    ) -> Result<Option<Arc<Database>>, FeedError> {
        if let Some(database) = open.get(&id) {
            return Ok(Some(database.clone()));
        }
        let registry = self.node.registry();
        let has_feed = registry.name_of(id).is_some_and(|name| {
            self.node.context().feed_watermark.get().is_some_and(|watermark| watermark.has(&name))
        });
        let database = if has_feed { Handle::current().block_on(registry.open(id))? } else { None };
        match &database {
            Some(database) => _ = open.insert(id, database.clone()),
            None => _ = self.disabled.insert(id),
        }
        Ok(database)
    }

    /// The producer of a database, created on first use.
    fn producer(&mut self, id: DbId, database: &Database) -> Result<&mut FeedProducer, FeedError> {
        let slot = match self.producers.entry(id) {
            Entry::Occupied(producer) => return Ok(producer.into_mut()),
            Entry::Vacant(slot) => slot,
        };
        let images = match self.images.get(&database.page_size) {
            Some(images) => images.clone(),
            None => {
                let images = self.feeds.create_spill_file().map_err(FeedError::Write)?;
                let images = Arc::new(Mutex::new(Pool::new(images, MAX_MEMORY_BYTES)));
                self.images.insert(database.page_size, images.clone());
                images
            }
        };
        let log = self.feeds.open(id, &database.stored())?;
        Ok(slot.insert(FeedProducer::new(database, log, &self.feeds, images)))
    }

    /// Syncs all changes, advances the watermark for checkpoints, and evicts old pages.
    fn sync(&mut self) {
        let registry = self.node.registry().clone();
        self.feeds.ended_feeds().into_iter().for_each(|id| self.end_with_gap(id, GAP_MESSAGE));
        self.for_each_producer(|producer| producer.writer.sync());
        fault::point("feed.synced");
        self.node
            .context()
            .feed_watermark
            .get()
            .into_iter()
            .for_each(|watermark| watermark.advance_to(self.next - 1));
        self.synced = Instant::now();
        self.producers.retain(|id, producer| match registry.stored(*id) {
            Some((stored, is_open)) => !producer.evict_durable(stored.position.index) || is_open,
            None => true,
        });
        // Trim even without new changes, as the disk may have filled up.
        self.feeds.trim();
    }
}
