//! Computes the changes of one database's transactions, in order.

use super::records::Events;
use super::store::{FeedLog, FeedWriter, Feeds};
use crate::uploader::log;
use anyhow::{anyhow, bail};
use bytes::Bytes;
use quire_node_archive::history::overlay::{NextPages, SharedPool};
use quire_node_core::command::TransactionHead;
use quire_node_core::cursor::{Cursor, Effect};
use quire_node_engine::db::database::Database;
use quire_node_engine::db::pre_images::{FeedState, PreImages};
use quire_node_engine::node::Node;
use quire_node_rowdiff::changed::ChangeTracker;
use quire_raft::LogPosition;
use quire_vfs::format::transaction::Transaction;
use std::io;
use std::sync::Arc;
use tokio::runtime::Handle;

/// The error for changes that can't be written.
fn write_error(why: io::Error) -> anyhow::Error {
    anyhow!("its files: {why}")
}

/// A database between two transactions.
#[derive(Debug)]
pub(super) struct FeedProducer {
    pub(super) cursor: Cursor,
    /// Changes up to this entry are written already, or unknown.
    skip_through: u64,
    before: PreImages,
    changed: ChangeTracker,
    pub(super) writer: FeedWriter,
    /// The time of the last transaction. Later ones don't get an earlier time.
    time: u64,
}

impl FeedProducer {
    /// Begins with the state of the database file.
    pub(super) fn new(
        database: &Database,
        kept: Arc<FeedLog>,
        feeds: &Arc<Feeds>,
        images: SharedPool,
    ) -> FeedProducer {
        let (stored, end) = (database.stored(), kept.end());
        FeedProducer {
            cursor: Cursor::new(stored.position.index),
            skip_through: end.index,
            before: PreImages::new(images, stored.position.index, stored.pages),
            changed: ChangeTracker::default(),
            writer: FeedWriter::new(kept, feeds),
            time: end.time,
        }
    }

    /// The next entry is a transaction, or the last part of one.
    pub(super) fn transaction(
        &mut self,
        (node, database): (&Node, &Database),
        (at, time): (LogPosition, u64),
        head: &TransactionHead,
        body: &Bytes,
    ) -> anyhow::Result<()> {
        let txn = Transaction::decode(body)?;
        let parts = match self.cursor.transaction(node.decision(at.index), at, head, &txn) {
            Effect::Nothing => return Ok(()),
            Effect::Gap => bail!("the feed lacks entries that came before"),
            Effect::Change(parts) => parts,
        };
        let mut next = NextPages::default();
        for part in parts {
            let body = Handle::current().block_on(log::part(node, part))?;
            self.before.take(&mut next, &Transaction::decode(&body)?).map_err(write_error)?;
        }
        self.before.take(&mut next, &txn).map_err(write_error)?;
        self.time = time.max(self.time);
        if at.index > self.skip_through {
            self.compare(database, at.index, &next)?;
        }
        self.before.apply(at.index, next);
        Ok(())
    }

    fn compare(&mut self, database: &Database, index: u64, next: &NextPages) -> anyhow::Result<()> {
        let FeedProducer { before, changed, writer, time, .. } = self;
        let old = FeedState { before, next: None, database };
        let new = FeedState { before, next: Some(next), database };
        let mut events = Events::new(index, *time);
        let feeds = writer.feeds.clone();
        let pages = next.pages();
        events.compare(changed, (&old, &new, &pages), || feeds.view_limit(), &mut |record| {
            writer.add(record)
        })?;
        events.end(&mut |record| writer.add(record)).map_err(write_error)?;
        // Checkpoints have put pages into the database file that were yet to be compared. No reader has got
        // the events yet.
        if database.stored().target >= index {
            bail!("the feed was so slow that checkpoints could not wait for it");
        }
        writer.commit(index, *time).map_err(write_error)
    }

    /// Evicts pages that are in the database file by now. Returns whether none are left.
    pub(super) fn evict_durable(&mut self, durable: u64) -> bool {
        self.before.advance_durable(durable);
        self.before.is_empty() && self.cursor.needs().is_none()
    }
}
