//! Computes the changes of one database's transactions, in order.

use super::error::FeedError;
use super::records::Events;
use super::store::{FeedLog, FeedWriter, Feeds};
use bytes::Bytes;
use quire_node_archive::history::overlay::{NextPages, SharedPool};
use quire_node_core::command::TransactionHead;
use quire_node_core::cursor::{Cursor, Effect};
use quire_node_engine::db::database::Database;
use quire_node_engine::db::pre_images::{FeedState, PreImages};
use quire_node_engine::node::Node;
use quire_node_engine::uploader::log;
use quire_node_rowdiff::changed::ChangeTracker;
use quire_raft::LogPosition;
use quire_vfs::format::transaction::Transaction;
use std::sync::Arc;
use tokio::runtime::Handle;

/// Tracks one database's pages from transaction to transaction, and writes the changed rows to its feed.
#[derive(Debug)]
pub(super) struct FeedProducer {
    pub(super) cursor: Cursor,
    /// Changes up to this entry are skipped: they are already stored, or precede the start of the feed.
    skip_through: u64,
    before: PreImages,
    changed: ChangeTracker,
    pub(super) writer: FeedWriter,
    /// The time of the last transaction, in milliseconds since 1970. It never decreases.
    time: u64,
}

impl FeedProducer {
    /// Starts from the state of the database file.
    pub(super) fn new(
        database: &Database,
        log: Arc<FeedLog>,
        feeds: &Arc<Feeds>,
        images: SharedPool,
    ) -> FeedProducer {
        let (stored, end) = (database.stored(), log.end());
        FeedProducer {
            cursor: Cursor::new(stored.position.index),
            skip_through: end.index,
            before: PreImages::new(images, stored.position.index, stored.pages),
            changed: ChangeTracker::default(),
            writer: FeedWriter::new(log, feeds),
            time: end.time,
        }
    }

    /// Processes an entry that is a transaction, or the last part of one.
    pub(super) fn transaction(
        &mut self,
        (node, database): (&Node, &Database),
        (at, time): (LogPosition, u64),
        head: &TransactionHead,
        body: &Bytes,
    ) -> Result<(), FeedError> {
        let txn = Transaction::decode(body)?;
        let parts = match self.cursor.transaction(node.decision(at.index), at, head, &txn) {
            Effect::Nothing => return Ok(()),
            Effect::Gap => return Err(FeedError::MissingEntries),
            Effect::Change(parts) => parts,
        };
        let mut next = NextPages::default();
        for part in parts {
            let body = Handle::current().block_on(log::read_part(node, part))?;
            self.before.take(&mut next, &Transaction::decode(&body)?).map_err(FeedError::Write)?;
        }
        self.before.take(&mut next, &txn).map_err(FeedError::Write)?;
        self.time = time.max(self.time);
        if at.index > self.skip_through {
            self.compare(database, at.index, &next)?;
        }
        self.before.apply(at.index, next);
        Ok(())
    }

    fn compare(&mut self, database: &Database, index: u64, next: &NextPages) -> Result<(), FeedError> {
        let FeedProducer { before, changed, writer, time, .. } = self;
        let old = FeedState { before, next: None, database };
        let new = FeedState { before, next: Some(next), database };
        let mut events = Events::new(index, *time);
        let feeds = writer.feeds.clone();
        let pages = next.pages();
        events.compare(changed, (&old, &new, &pages), || feeds.rename_view_limit(), &mut |record| {
            writer.add(record)
        })?;
        events.end(&mut |record| writer.add(record)).map_err(FeedError::Write)?;
        // A checkpoint may have overwritten pages in the database file before they were compared. The events
        // are not committed yet, so no reader has seen them.
        if database.stored().target >= index {
            return Err(FeedError::Overtaken);
        }
        writer.commit(index, *time).map_err(FeedError::Write)
    }

    /// Evicts pages that have been checkpointed. Returns true if the producer holds no more pages and no unfinished
    /// transaction.
    pub(super) fn evict_durable(&mut self, durable: u64) -> bool {
        self.before.advance_durable(durable);
        self.before.is_empty() && self.cursor.first_needed_index().is_none()
    }
}
