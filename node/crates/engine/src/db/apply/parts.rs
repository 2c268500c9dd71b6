//! Tracks the parts of a large transaction on this node, from the first part's entry until the last part commits.
//!
//! ```text
//! log ──accepted part──► hashes ──► open txn ──last part──► queue ──► worker: publish, with pages from the log
//! ```
//!
//! A part's page images stay in the log; only 16 bytes per page are kept in memory. The log retains the images until
//! the database file has them, as a restart needs them, too. A replica that lacks a part of a committed transaction is
//! fenced, and gets its state from another node.

use super::entry::Logged;
use crate::db::DbError;
use crate::db::storage::Storage;
use crate::db::storage::wal::TakePage;
use quire_node_core::command::Command;
use quire_node_core::large_txn::LargeTxn;
use quire_raft::Commands;
use quire_vfs::fault;
use quire_vfs::format::PageNo;
use quire_vfs::format::checksum::{HashDelta, PageHashes, page_hash};
use quire_vfs::format::transaction::{Transaction, TxnId};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The page numbers and hashes of a part, without the page images.
#[derive(Debug)]
pub(crate) struct PartPages {
    /// The index of the log entry that contains the page images.
    index: u64,
    /// Page numbers in ascending order, each with its hash.
    pages: Vec<(PageNo, u64)>,
    fills: u32,
}

impl PartPages {
    fn new(index: u64, part: &Transaction<'_>) -> PartPages {
        PartPages { index, pages: hashes(part).collect(), fills: part.fill_count() }
    }

    /// Hashes the pages of a logged part. Returns `None` if the part is malformed or has the wrong page size.
    pub(crate) fn hash(storage: &Storage, logged: &Logged) -> Option<PartPages> {
        let pages = PartPages::new(logged.position.index, &storage.decode(&logged.body).ok()?);
        fault::point("part.hashed");
        Some(pages)
    }

    pub(super) fn numbers(&self) -> impl Iterator<Item = PageNo> {
        self.pages.iter().map(|&(page, _)| page)
    }

    pub(super) fn has_fills(&self) -> bool {
        self.fills > 0
    }

    /// The memory used by the page list, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.pages.len() * size_of::<(PageNo, u64)>()
    }

    /// Reads the pages back from the log, and checks them against their hashes. `database` is the path for error
    /// messages.
    pub(super) fn for_each_page(
        &self,
        database: &Path,
        log: Option<&Commands>,
        take: &mut TakePage<'_>,
    ) -> Result<(), DbError> {
        let failed = |error| DbError::io(database, "reading a large transaction's pages from the log")(error);
        let mismatch =
            || failed(io::Error::other(format!("entry {} no longer matches its page hashes", self.index)));
        let log = log.ok_or_else(|| failed(io::Error::other("the log is closed")))?;
        let Ok(Command::Part { body, .. }) = Command::decode(&log.read(self.index).map_err(failed)?) else {
            return Err(mismatch());
        };
        let part = Transaction::decode(&body).ok().filter(|part| hashes(part).eq(self.pages.iter().copied()));
        part.ok_or_else(mismatch)?.pages().try_for_each(|(page, data)| take(page, data))
    }
}

fn hashes(txn: &Transaction<'_>) -> impl Iterator<Item = (PageNo, u64)> {
    txn.pages().map(|(page, data)| (page, page_hash(page, data)))
}

/// The parts of the open large transaction that this replica has received.
#[derive(Clone, Debug, Default)]
pub(crate) struct LargeTxnParts {
    id: TxnId,
    pages: Vec<Arc<PartPages>>,
}

impl LargeTxnParts {
    pub(crate) fn parts(&self) -> u32 {
        self.pages.len() as u32
    }

    /// Adds a part if it is the next one. The first part begins a new large transaction.
    pub(super) fn add(&mut self, id: TxnId, sequence: u32, pages: Option<PartPages>) {
        if sequence == 0 {
            *self = LargeTxnParts { id, pages: Vec::new() };
        }
        if (self.id, self.parts()) == (id, sequence) {
            self.pages.extend(pages.map(Arc::new));
        }
    }

    /// Forgets the parts, unless they belong to the large transaction `open`.
    pub(crate) fn retain(&mut self, open: Option<&LargeTxn>) {
        if open.is_none_or(|large_txn| large_txn.id != self.id) {
            self.pages = Vec::new();
        }
    }

    /// Returns the parts that precede `txn`, which are empty for an unsplit transaction, or `None` if any is missing.
    pub(crate) fn before(&self, txn: &Transaction<'_>) -> Option<Vec<Arc<PartPages>>> {
        match txn.before().parts {
            0 => Some(Vec::new()),
            parts => (self.id == txn.id() && self.parts() == parts).then(|| self.pages.clone()),
        }
    }
}

/// The pages that a transaction changes, its parts included.
pub(crate) fn delta(before: &[Arc<PartPages>], txn: &Transaction<'_>) -> HashDelta {
    if before.is_empty() {
        return PageHashes::delta(txn.db_size(), txn.pages());
    }
    let mut pages: Vec<_> = before.iter().flat_map(|part| part.pages.iter().copied()).collect();
    pages.extend(hashes(txn));
    HashDelta::from_hashes(txn.db_size(), pages)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use quire_node_core::command::{DbId, TransactionHead};
    use quire_raft::simulation::{Disk, Log};
    use quire_raft::{Committed, LogPosition, Payload};
    use quire_vfs::format::PageSize;
    use quire_vfs::format::checksum::DbChecksum;
    use quire_vfs::format::transaction::{Piece, encode_piece};

    fn part(numbers: &[u32]) -> Bytes {
        let page_size = PageSize::new(512).unwrap();
        let pages: Vec<_> = numbers.iter().map(|&page| PageNo(page)).collect();
        let mut out = vec![];
        encode_piece(&mut out, Piece::Part { sequence: 0 }, TxnId([1; 16]), page_size, 99, &pages, 0);
        numbers.iter().for_each(|&page| out.extend([page as u8; 512]));
        out.into()
    }

    #[test]
    fn pages_are_read_back_from_the_log_and_verified() {
        let at = |index| LogPosition { term: 1, leader: 1, index };
        let head = TransactionHead {
            database: DbId(1),
            base: 1,
            lease_term: 1,
            checksum: DbChecksum(0),
            origin: 1,
            is_chained: false,
        };
        let entry = |n: u32| {
            let command = Command::Part { head, body: part(&[n, n + 50]) };
            Committed { position: at(n.into()), payload: Payload::Command(command.encode()) }
        };
        let mut log = Log::open(&Disk::default(), 1).unwrap();
        // Append more entries than the log caches, and leave the last entry unwritten.
        log.append((1..40).map(entry).collect()).unwrap();
        log.write().unwrap();
        log.append(vec![entry(40)]).unwrap();
        let commands = log.commands();
        let read = |index, numbers: &[u32]| {
            let (pages, mut found) =
                (PartPages::new(index, &Transaction::decode(&part(numbers)).unwrap()), vec![]);
            let read = pages.for_each_page(Path::new("a.db"), Some(&commands), &mut |page, data| {
                found.push((page.0, data[0]));
                Ok(())
            });
            read.map(|()| found).map_err(|error| error.to_string())
        };
        assert_eq!(read(2, &[2, 52]).unwrap(), [(2, 2), (52, 52)]);
        assert_eq!(read(40, &[40, 90]).unwrap(), [(40, 40), (90, 90)]);
        assert!(read(3, &[2, 52]).unwrap_err().contains("entry 3 no longer matches its page hashes"));
        log.skip(at(30)).unwrap();
        assert!(read(2, &[2, 52]).unwrap_err().contains("the log has no command at entry 2"));
    }
}
