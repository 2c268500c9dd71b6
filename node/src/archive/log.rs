//! Reads this node's log for the archive, beside the feeder: the parts of a large transaction, and the entries of a
//! past state that were not uploaded yet.

use super::ArchiveError;
use super::cursor::{Cursor, Effect};
use super::past::{Local, Past};
use crate::core::command::{Command, date_of};
use crate::node::Node;
use bytes::Bytes;
use quire_raft::{Committed, Payload};
use quire_vfs::format::transaction::Transaction;
use std::sync::Arc;

/// Most bytes of log that are read for one request.
const MOST: u64 = 32 << 20;
/// Most pages whose hashes are kept for one, which is 16 MiB.
const MOST_PAGES: u32 = 1 << 20;

fn failed(index: u64) -> impl Fn(&dyn std::fmt::Display) -> ArchiveError {
    move |why| ArchiveError::Node(format!("log entry {index}: {why}"))
}

/// The pages of a large transaction's part.
pub(crate) async fn part(node: &Node, index: u64) -> Result<Bytes, ArchiveError> {
    let failed = failed(index);
    let entries = node.raft().entries(index, index + 1).await.map_err(|error| failed(&error))?;
    let Some(Committed { payload: Payload::Command(bytes), .. }) = entries.first() else {
        return Err(failed(&"it is gone"));
    };
    match Command::decode(bytes) {
        Ok(Command::Part { body, .. }) => Ok(body),
        _ => Err(failed(&"it is no part of a transaction")),
    }
}

/// Adds later changes up to an entry to a state. They come from the log, after the entry `recorded`, which
/// the archive's own record had before the state was searched. False: the log lacks some, so the caller has
/// to wait for the archive.
pub(super) async fn add_recent(
    past: &mut Past,
    node: &Node,
    recorded: u64,
    through: u64,
) -> Result<bool, ArchiveError> {
    let Some(id) = node.registry().id_of(past.database()) else { return Ok(false) };
    if node.raft().bytes_after(recorded) > MOST {
        return Ok(false);
    }
    let (mut cursor, mut next) = (Cursor::new(past.index.max(id.0)), recorded + 1);
    while next <= through {
        let entries = node.raft().entries(next, through + 1).await.map_err(|error| failed(next)(&error))?;
        if entries.first().is_none_or(|first| first.position.index != next) {
            return Ok(false); // Purged meanwhile: the archive has it by now.
        }
        for Committed { position, payload } in entries {
            next = position.index + 1;
            let Payload::Command(bytes) = payload else {
                cursor.new_term(position.term);
                continue;
            };
            let failed = failed(position.index);
            match Command::decode(&bytes).map_err(|error| failed(&error))? {
                Command::Transaction { head, body } if head.database == id => {
                    let txn = Transaction::decode(&body).map_err(|error| failed(&error))?;
                    match cursor.transaction(node.decision(position.index), position, &head, &txn) {
                        Effect::Nothing => {}
                        Effect::Gap => return Ok(false),
                        Effect::Change(parts) => {
                            for index in parts {
                                let body = part(node, index).await?;
                                past.change(&Transaction::decode(&body).map_err(|error| failed(&error))?);
                            }
                            past.change(&txn);
                            (past.index, past.checksum) = (position.index, None);
                            let date = date_of(&bytes);
                            let date = date.unwrap_or_else(|| node.machine().calendar().time(position.index));
                            past.time = past.time.max(date);
                        }
                    }
                }
                Command::Part { head, body } if head.database == id => {
                    let txn = Transaction::decode(&body).map_err(|error| failed(&error))?;
                    cursor.part(node.decision(position.index), position, &txn);
                }
                Command::Void { database, transaction } if database == id => cursor.void(transaction),
                _ => {}
            }
        }
    }
    Ok(true)
}

/// This node's copy, for pages that haven't changed since a state. `None`: the log since then is too long, or
/// was purged.
pub(super) async fn local(past: &Past, node: &Node) -> Option<Local> {
    let registry = node.registry();
    let database = registry.get(registry.id_of(past.database())?)?;
    let is_small = database.pages() <= MOST_PAGES && node.raft().bytes_after(past.index) <= MOST;
    // A database that was created later is another one with that name.
    if !is_small || database.page_size != past.page_size() || database.id.0 > past.index {
        return None;
    }
    database.caught_up().await;
    let (now, hashes) =
        database.with_applied(|applied| (applied.last(), applied.hashes().as_slice().to_vec()));
    if now < past.index {
        return None;
    }
    let mut hashes: Vec<_> = hashes.into_iter().map(Some).collect();
    let mut next = past.index + 1;
    while next <= now {
        let entries = node.raft().entries(next, now + 1).await.ok()?;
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
    Some(Local { database: Arc::downgrade(&database), hashes })
}
