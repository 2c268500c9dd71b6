//! Deduplicates pages in replicated entries ([`quire_node_core::abridged`]): a database that was forked from another
//! database, or restored from its backup, shares most pages with that source database, which the other nodes have, too.
//!
//! The leader finds shared pages by their hashes. The receiver reads them without a lock, so they may have changed:
//! Raft compares the digest of the completed append, and the leader resends the full append on a mismatch.

use super::Machine;
use crate::db::database::Database;
use bytes::Bytes;
use quire_node_core::abridged::{self, PageSource};
use quire_node_core::command::Command;
use quire_vfs::format::PageNo;
use quire_vfs::format::checksum::page_hash;
use quire_vfs::format::transaction::Transaction;

/// How many pages are compared to find a database that may have most of a transaction's pages.
const SAMPLE_PAGES: usize = 16;

impl PageSource for Database {
    fn page_size(&self) -> usize {
        self.page_size.bytes()
    }

    fn read(&self, first: PageNo, out: &mut [u8]) -> bool {
        self.storage.read_unlocked(first, out).is_ok()
    }
}

impl Machine {
    /// Shortens a command, if another database has at least half of its pages.
    pub(super) fn abridged(&self, command: &Bytes) -> Option<Bytes> {
        let (own, body) = match Command::decode(command).ok()? {
            Command::Transaction { head, body } | Command::Part { head, body } => (head.database, body),
            _ => return None,
        };
        let txn = Transaction::decode(&body).ok()?;
        let pages: Vec<_> = txn.pages().map(|(page, image)| (page, page_hash(page, image))).collect();
        let sample: Vec<_> = pages.iter().step_by(pages.len().div_ceil(SAMPLE_PAGES)).copied().collect();
        let match_if_half_shared = |database: &Database, pages: &[(PageNo, u64)]| {
            let has = database.with_applied(|applied| applied.has_pages(pages));
            (2 * has.iter().filter(|has| **has).count() >= has.len()).then_some(has)
        };
        let all = self.registry.open_databases();
        let mut others = all.iter().filter(|other| other.id != own && other.page_size == txn.page_size());
        let (other, has) = others.find_map(|other| {
            match_if_half_shared(other, &sample)?;
            Some((other, match_if_half_shared(other, &pages)?))
        })?;
        let pages: Vec<_> = pages.iter().zip(has).map(|((page, _), has)| (*page, has)).collect();
        Some(abridged::abridge(other.id, command, &pages, txn.page_size().bytes()))
    }

    /// Restores a command that another node has abridged.
    pub(super) fn complete_abridged(&self, abridged: &Bytes, max: usize) -> Option<Bytes> {
        abridged::complete(abridged.clone(), max, |id| self.registry.get(id))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{apply, machine};
    use super::*;
    use quire_node_core::command::{DbId, TransactionHead};
    use quire_vfs::format::checksum::PageHashes;
    use quire_vfs::format::transaction::{TxnId, encode_head};
    use quire_vfs::format::{PageSize, database};

    /// A transaction that makes a database of these pages, each filled with a value; page 1 is that of an empty
    /// database.
    fn fill(id: u64, base: u64, values: &[u8]) -> Command {
        let size = PageSize::DEFAULT;
        let mut images = database::empty_database(size);
        values.iter().for_each(|value| images.extend(vec![*value; size.bytes()]));
        let numbers: Vec<_> = (1..=values.len() as u32 + 1).map(PageNo).collect();
        let pages = || numbers.iter().copied().zip(images.chunks(size.bytes()));
        let mut hashes = PageHashes::new(size);
        hashes.apply(&PageHashes::delta(numbers.len() as u32, pages()));
        let mut body = Vec::new();
        encode_head(&mut body, TxnId([id as u8; 16]), size, numbers.len() as u32, &numbers, 0);
        body.extend_from_slice(&images);
        let checksum = hashes.checksum();
        let head = TransactionHead {
            database: DbId(id),
            base,
            lease_term: 1,
            checksum,
            origin: 1,
            is_chained: false,
        };
        Command::Transaction { head, body: body.into() }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn pages_that_another_database_has_are_named() {
        let dir = tempfile::tempdir().unwrap();
        let machine = machine(dir.path());
        let create = |name: &str| Command::CreateDatabase { name: name.into(), page_size: PageSize::DEFAULT };
        let values: Vec<u8> = (1..=100).collect();
        apply(
            &machine,
            &[(1, create("other")), (2, create("a")), (3, create("b")), (4, fill(2, 2, &values))],
        );
        let a = machine.registry.open(DbId(2)).await.unwrap().unwrap();
        a.wait_until_applied().await;
        let _others =
            (machine.registry.open(DbId(1)).await.unwrap(), machine.registry.open(DbId(3)).await.unwrap());

        let mut changed = values.clone();
        (changed[10], changed[50]) = (200, 201);
        changed.push(202);
        let command = fill(3, 3, &changed).encode();
        let abridged = machine.abridged(&command).unwrap();
        assert!(abridged.len() < 4 * PageSize::DEFAULT.bytes(), "{}", abridged.len());
        assert_eq!(machine.complete_abridged(&abridged, command.len()).unwrap(), command);
        assert_eq!(machine.complete_abridged(&abridged, command.len() - 1), None, "too long");
        for cut in 0..abridged.len() {
            assert_ne!(
                machine.complete_abridged(&abridged.slice(..cut), command.len()),
                Some(command.clone()),
                "{cut}"
            );
        }
        // A command isn't abridged if it shares no pages, or shares them only with its own database.
        assert_eq!(machine.abridged(&fill(3, 3, &[203; 100]).encode()), None);
        assert_eq!(machine.abridged(&fill(2, 4, &values).encode()), None);
    }
}
