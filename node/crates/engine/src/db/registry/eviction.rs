//! Closes databases that are not in use.

use super::Registry;
use super::slots::{Moving, Open, Slot, Slots, Step};
use crate::db::storage::feed_watermark::SHORT_FEED_TIMEOUT;
use crate::runtime::clock;
use quire_node_core::command::DbId;
use quire_node_util::lock::lock;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;
use tracing::warn;

/// How many outcomes of a closed database's transactions stay in memory.
const REMEMBERED_WHILE_CLOSED: usize = 64;

impl Registry {
    /// Closes databases that were not used for a while. Blocks.
    pub fn close_idle(self: &Arc<Self>) {
        self.evict_lru();
        let now = clock::now();
        let mut open: Vec<_> = {
            let slots = lock(&self.slots);
            let usage = |open: &Open| (open.used, open.database.id, Arc::strong_count(&open.database) == 1);
            slots.open().map(usage).collect()
        };
        open.sort_by_key(|(used, ..)| std::cmp::Reverse(*used));
        let idle = open.into_iter().skip(self.limits.min_open()).filter(|(used, _, is_unreferenced)| {
            *is_unreferenced && now.duration_since(*used) >= self.limits.idle_timeout
        });
        for (_, id, _) in idle {
            self.close(id, Some(now));
        }
    }

    /// Closes the least recently used databases until one more can be opened, or all open databases are in use.
    pub(super) fn evict_lru(self: &Arc<Self>) {
        let mut tried = BTreeSet::new();
        loop {
            let id = {
                let slots = lock(&self.slots);
                if slots.occupied() < self.limits.max_open {
                    return;
                }
                let free = slots.open().filter(|Open { database, .. }| {
                    Arc::strong_count(database) == 1 && !tried.contains(&database.id)
                });
                free.min_by_key(|open| open.used).map(|open| open.database.id)
            };
            let Some(id) = id else { return };
            tried.insert(id);
            self.close(id, None);
        }
    }

    /// Closes a database unless it is in use, or was used after the instant `unused_since`. Blocks.
    pub(super) fn close(self: &Arc<Self>, id: DbId, unused_since: Option<Instant>) {
        let Some(database) = self.get(id) else { return };
        // Use a short timeout, as the change feed may be waiting for the database whose opening caused this eviction. A
        // later attempt may succeed.
        match database.checkpoint_with_feed_timeout(SHORT_FEED_TIMEOUT / 10) {
            Ok(true) => {}
            Ok(false) => return,
            Err(error) => return warn!(database = database.name, "checkpoint: {error}"),
        }
        let mut database = {
            let mut slots = lock(&self.slots);
            let Some(Slot::Open(open)) = slots.get(id) else { return };
            // The registry and this function each hold one reference.
            let is_used = Arc::strong_count(&database) > 2 || unused_since.is_some_and(|at| open.used > at);
            if is_used || !Arc::ptr_eq(&open.database, &database) || !database.can_close() {
                return;
            }
            drop(database);
            let Some(Slot::Open(Open { database, used })) = slots.remove(id) else { return };
            match Arc::try_unwrap(database) {
                Ok(database) => {
                    slots.put(id, Slot::Moving(Moving::new(database.summary().into(), Step::Busy)));
                    database
                }
                Err(database) => {
                    slots.put(id, Slot::Open(Open { database, used }));
                    return;
                }
            }
        };
        if database.storage.close() {
            // Release the database's locks before another thread may open the files.
            drop(database);
            self.context.heads().shrink(id, REMEMBERED_WHILE_CLOSED);
            self.finish_close(id);
        } else {
            self.finish_open(id, Arc::new(database), false);
        }
    }

    /// Called when a thread has closed a database's files.
    pub(super) fn finish_close(self: &Arc<Self>, id: DbId) {
        let mut slots = lock(&self.slots);
        if slots.moving(id).is_some() {
            return self.release_files(&mut slots, id);
        }
        drop(slots);
        self.finish_drop(id);
    }

    /// Called when no thread uses a database's files any more. Reopens the database if that was requested meanwhile.
    pub(super) fn release_files(self: &Arc<Self>, slots: &mut Slots, id: DbId) {
        if slots.moving(id).is_some_and(|moving| moving.is_wanted()) {
            self.queue(slots, id);
        } else if let Some(moving) = slots.take_moving(id) {
            slots.put(id, Slot::Closed(moving.closed));
        }
    }
}
