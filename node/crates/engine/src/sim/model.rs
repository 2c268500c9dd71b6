//! What each database must contain after each entry. The model reads the committed log by the rules below, and uses
//! none of the product's rules.
//!
//! - A transaction takes effect if its base is the database's last entry, and it was appended in the term of its lease.
//! - A part changes nothing. It must pass the same test. Part 0 begins a large transaction; each further one must have
//!   the large transaction's id and database size, the next sequence number, and higher pages.
//! - A large transaction is void once one of its parts breaks that, another transaction takes effect, another large
//!   transaction begins, an entry of a later term commits, or an entry declares it void.
//! - A last part takes effect only if it completes the open large transaction, and then with the pages of all its parts.

use super::ledger::Content;
use super::violation::Violation;
use quire_node_core::command::{Command, DbId, TransactionHead};
use quire_raft::{LogPosition, Payload};
use quire_vfs::format::PageNo;
use quire_vfs::format::checksum::{DbChecksum, page_hash};
use quire_vfs::format::database::empty_database;
use quire_vfs::format::transaction::{Piece, Transaction, TxnId};
use std::collections::BTreeMap;

/// A database after an entry that changed it.
#[derive(Debug)]
pub(super) struct Version {
    pub(super) index: u64,
    position: LogPosition,
    /// `None` for the entry that created the database.
    pub(super) txn: Option<TxnId>,
    /// The entries with the earlier parts of that transaction.
    pub(super) parts: Vec<u64>,
    pub(super) pages: Vec<Vec<u8>>,
    pub(super) checksum: DbChecksum,
}

#[derive(Debug)]
struct OpenLargeTxn {
    id: TxnId,
    db_size: u32,
    parts: Vec<u64>,
    pages: Vec<(PageNo, Vec<u8>)>,
}

/// All versions of a database.
#[derive(Debug)]
pub(super) struct History {
    pub(super) name: String,
    pub(super) is_dropped: bool,
    versions: Vec<Version>,
    large_txn: Option<OpenLargeTxn>,
}

#[derive(Debug, Default)]
pub(super) struct Model {
    term: u64,
    databases: BTreeMap<DbId, History>,
    /// The entry at which each transaction took effect.
    indexes: BTreeMap<[u8; 16], u64>,
}

pub(super) fn checksum(pages: &[Vec<u8>]) -> DbChecksum {
    DbChecksum((1..).zip(pages).fold(0, |sum, (page, image)| sum ^ page_hash(PageNo(page), image)))
}

impl Model {
    /// Applies the next committed entry. Returns the database that it changes, if any, or the invariant that it
    /// violates.
    pub(super) fn take(&mut self, at: LogPosition, payload: &Payload) -> Result<Option<DbId>, Violation> {
        if std::mem::replace(&mut self.term, at.term) != at.term {
            self.databases.values_mut().for_each(|history| history.large_txn = None);
        }
        let Payload::Command(bytes) = payload else { return Ok(None) };
        match Command::decode(bytes).expect("a command") {
            Command::CreateDatabase { name, page_size } if self.id_of(&name).is_none() => {
                let first = Version::new(at, None, Vec::new(), vec![empty_database(page_size)]);
                let history = History { name, is_dropped: false, versions: vec![first], large_txn: None };
                self.databases.insert(DbId(at.index), history);
            }
            Command::DropDatabase { database } => {
                if let Some(history) = self.databases.get_mut(&database) {
                    (history.is_dropped, history.large_txn) = (true, None);
                }
            }
            Command::Void { database, transaction } => {
                if let Some(history) = self.databases.get_mut(&database) {
                    history.large_txn.take_if(|large_txn| large_txn.id == transaction);
                }
            }
            Command::Transaction { head, body } | Command::Part { head, body } => {
                let txn = Transaction::decode(&body).expect("a transaction");
                let history = self.databases.get_mut(&head.database).filter(|history| !history.is_dropped);
                let Some(version) = history.and_then(|history| history.take(at, &head, &txn)) else {
                    return Ok(None);
                };
                if self.indexes.insert(txn.id().0, at.index).is_some() {
                    return Err(Violation::new(format!("transaction {} took effect twice", txn.id())));
                }
                if version.checksum != head.checksum {
                    return Err(Violation::new(format!(
                        "DIFFERENT: {at} names another checksum than its database has then"
                    )));
                }
                return Ok(Some(head.database));
            }
            _ => {}
        }
        Ok(None)
    }

    pub(super) fn history(&self, id: DbId) -> &History {
        self.databases.get(&id).expect("a database that the log has created")
    }

    pub(super) fn histories(&self) -> impl Iterator<Item = (DbId, &History)> {
        self.databases.iter().map(|(id, history)| (*id, history))
    }

    /// The database that has this name now.
    pub(super) fn id_of(&self, name: &str) -> Option<DbId> {
        self.histories().find(|(_, history)| !history.is_dropped && history.name == name).map(|(id, _)| id)
    }

    /// The entry at which a transaction took effect.
    pub(super) fn index_of(&self, id: TxnId) -> Option<u64> {
        self.indexes.get(&id.0).copied()
    }
}

impl History {
    /// Applies a transaction or a part, and returns the resulting version, if any.
    fn take(&mut self, at: LogPosition, head: &TransactionHead, txn: &Transaction<'_>) -> Option<&Version> {
        if head.base != self.newest().index || head.lease_term != at.term {
            return None;
        }
        let own = txn.pages().map(|(page, image)| (page, image.to_vec()));
        let follows = |large_txn: &OpenLargeTxn, parts: u32| {
            (large_txn.id, large_txn.db_size, large_txn.parts.len())
                == (txn.id(), txn.db_size(), parts as usize)
                && large_txn.pages.last().is_none_or(|(page, _)| *page < txn.bounds().0)
        };
        let new = OpenLargeTxn { id: txn.id(), db_size: txn.db_size(), parts: Vec::new(), pages: Vec::new() };
        let large_txn = match txn.piece() {
            Piece::Part { sequence } => {
                let large_txn = if sequence == 0 {
                    new
                } else {
                    self.large_txn.take_if(|large_txn| large_txn.id == txn.id())?
                };
                self.large_txn = Some(large_txn).filter(|large_txn| follows(large_txn, sequence));
                let large_txn = self.large_txn.as_mut()?;
                large_txn.parts.push(at.index);
                large_txn.pages.extend(own);
                return None;
            }
            Piece::Last(before) => self.large_txn.take_if(|large_txn| {
                follows(large_txn, before.parts) && large_txn.pages.len() == before.pages as usize
            })?,
            Piece::Complete => new,
        };
        self.large_txn = None;
        let mut pages = self.newest().pages.clone();
        pages.resize(txn.db_size() as usize, Vec::new());
        for (page, image) in large_txn.pages.into_iter().chain(own) {
            pages[page.0 as usize - 1] = image;
        }
        self.versions.push(Version::new(at, Some(txn.id()), large_txn.parts, pages));
        self.versions.last()
    }

    pub(super) fn newest(&self) -> &Version {
        self.versions.last().expect("at least the empty database")
    }

    /// The version that the database has after this entry of the log, and all later ones.
    pub(super) fn since(&self, index: u64) -> &[Version] {
        &self.versions[self.versions.partition_point(|version| version.index <= index).saturating_sub(1)..]
    }

    /// The version that this entry has made.
    pub(super) fn made_by(&self, index: u64) -> Option<&Version> {
        self.since(index).first().filter(|version| version.index == index)
    }

    /// The transactions that took effect, in order.
    pub(super) fn transactions(&self) -> impl Iterator<Item = (TxnId, LogPosition)> {
        self.versions.iter().filter_map(|version| Some((version.txn?, version.position)))
    }

    pub(super) fn has_open_large_txn(&self) -> bool {
        self.large_txn.is_some()
    }
}

impl Version {
    /// What a transaction reads of this version.
    pub(super) fn content(&self) -> Content {
        Content::read(|page| self.pages[page.0 as usize - 1].clone(), self.pages.len() as u32)
    }

    fn new(position: LogPosition, txn: Option<TxnId>, parts: Vec<u64>, pages: Vec<Vec<u8>>) -> Version {
        Version { index: position.index, position, txn, parts, checksum: checksum(&pages), pages }
    }
}
