//! Reads this node's log for the archive: the parts of a large transaction, and the entries of a historical view
//! that aren't uploaded yet.

use crate::node::Node;
use crate::node::archived::{LogEntryError, LogEntryFault};
use bytes::Bytes;
use quire_node_archive::history::view::{HistoricalView, LocalPages, LocalReplica};
use quire_node_core::command::{Command, timestamp_of};
use quire_node_core::cursor::{Cursor, Effect};
use quire_raft::{Committed, Payload};
use quire_vfs::format::transaction::Transaction;
use std::sync::Arc;

/// The maximum number of log bytes that one request reads.
const MAX_LOG_BYTES: u64 = 32 << 20;
/// The maximum number of page hashes that one view keeps (16 MiB).
const MAX_HASHED_PAGES: u32 = 1 << 20;

/// Reads the part of a large transaction that is in log entry `index`, and returns its pages.
pub async fn read_part(node: &Node, index: u64) -> Result<Bytes, LogEntryError> {
    let entries =
        node.raft().entries(index, index + 1).await.map_err(|error| LogEntryError::new(index, error))?;
    let Some(Committed { payload: Payload::Command(bytes), .. }) = entries.first() else {
        return Err(LogEntryError::new(index, LogEntryFault::Purged));
    };
    match Command::decode(bytes) {
        Ok(Command::Part { body, .. }) => Ok(body),
        _ => Err(LogEntryError::new(index, LogEntryFault::NotAPart)),
    }
}

/// Applies the log's transactions up to entry `through` to a view. Reading starts after entry `recorded`, which was the
/// manifest's index before the view was looked up. Returns false if the log can't supply all of the transactions; the
/// caller must then wait for the archive.
pub(super) async fn add_recent(
    view: &mut HistoricalView,
    node: &Node,
    recorded: u64,
    through: u64,
) -> Result<bool, LogEntryError> {
    let Some(id) = node.registry().id_of(view.database()) else { return Ok(false) };
    if node.raft().bytes_after(recorded) > MAX_LOG_BYTES {
        return Ok(false);
    }
    let (mut cursor, mut next) = (Cursor::new(view.index.max(id.0)), recorded + 1);
    while next <= through {
        let entries =
            node.raft().entries(next, through + 1).await.map_err(|error| LogEntryError::new(next, error))?;
        if entries.first().is_none_or(|first| first.position.index != next) {
            return Ok(false); // Purged meanwhile: the archive has it by now.
        }
        for Committed { position, payload } in entries {
            next = position.index + 1;
            let Payload::Command(bytes) = payload else {
                cursor.new_term(position.term);
                continue;
            };
            let malformed = |error| LogEntryError::new(position.index, error);
            match Command::decode(&bytes).map_err(malformed)? {
                Command::Transaction { head, body } if head.database == id => {
                    let txn = Transaction::decode(&body).map_err(malformed)?;
                    match cursor.transaction(node.decision(position.index), position, &head, &txn) {
                        Effect::Nothing => {}
                        Effect::Gap => return Ok(false),
                        Effect::Change(parts) => {
                            for index in parts {
                                let body = read_part(node, index).await?;
                                view.apply(&Transaction::decode(&body).map_err(malformed)?);
                            }
                            view.apply(&txn);
                            (view.index, view.checksum) = (position.index, None);
                            let date = timestamp_of(&bytes);
                            let date =
                                date.unwrap_or_else(|| node.machine().commit_clock().time(position.index));
                            view.time = view.time.max(date);
                        }
                    }
                }
                Command::Part { head, body } if head.database == id => {
                    let txn = Transaction::decode(&body).map_err(malformed)?;
                    cursor.part(node.decision(position.index), position, &head, &txn);
                }
                Command::Void { database, transaction } if database == id => cursor.void(transaction),
                _ => {}
            }
        }
    }
    Ok(true)
}

/// This node's replica, as a source for pages that haven't changed since the view. `None` if the log since then is
/// too long, or was purged.
pub(super) async fn local_pages(view: &HistoricalView, node: &Node) -> Option<LocalPages> {
    let registry = node.registry();
    let database = registry.get(registry.id_of(view.database())?)?;
    let is_small =
        database.pages() <= MAX_HASHED_PAGES && node.raft().bytes_after(view.index) <= MAX_LOG_BYTES;
    // A database created after the view's entry is a different database with the same name.
    if !is_small || database.page_size != view.page_size() || database.id.0 > view.index {
        return None;
    }
    database.caught_up().await;
    let (applied_index, hashes) =
        database.with_applied(|applied| (applied.last(), applied.hashes().as_slice().to_vec()));
    if applied_index < view.index {
        return None;
    }
    let mut hashes: Vec<_> = hashes.into_iter().map(Some).collect();
    let mut next = view.index + 1;
    while next <= applied_index {
        let entries = node.raft().entries(next, applied_index + 1).await.ok()?;
        if entries.first()?.position.index != next {
            return None;
        }
        for Committed { position, payload } in entries {
            next = position.index + 1;
            let Payload::Command(bytes) = payload else { continue };
            let body = match Command::decode(&bytes).ok()? {
                Command::Transaction { head, body } if head.database == database.id => body,
                Command::Part { head, body } if head.database == database.id => body,
                _ => continue,
            };
            for (page, _) in Transaction::decode(&body).ok()?.pages() {
                if let Some(hash) = hashes.get_mut(page.0 as usize - 1) {
                    *hash = None;
                }
            }
        }
    }
    let source: Arc<dyn LocalReplica> = database;
    Some(LocalPages { source: Arc::downgrade(&source), hashes })
}
