//! Checks a replica against its database's head ([`quire_node_core::head`]).
//!
//! Each commit names its base and its checksum, so applying a commit checks the replica. But a replica can also lose
//! entries without a later commit to reveal the loss: when it is opened on older files, gets new files, or is sent a
//! stale state. So the replica is also compared directly with the head: when it is opened, after an installation, a
//! snapshot or a new term, and before it serves a fresh read, a writer, a transfer or a verification. A replica that
//! differs is fenced.

use super::view::{ExportError, View};
use super::{Database, State};
use crate::db::DbError;
use crate::db::apply::queue::Work;
use crate::runtime::holds;
use quire_node_core::heads::HeadAt;
use quire_node_util::files::{beside, remove_if_there, sync_dir};
use quire_node_util::journal_mode::JournalMode;
use quire_vfs::format::checksum::DbChecksum;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::sync::Arc;
use std::time::Duration;
use tracing::warn;

/// How often a fresh read checks whether an unverified head has been verified.
const VERIFIED_POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Database {
    /// Loads the current head, and checks the replica against it. No entry may be dispatched to the database
    /// concurrently.
    pub(in crate::db) fn sync_head(self: &Arc<Self>) {
        self.sync_head_locked(&mut self.state());
    }

    pub(super) fn sync_head_locked(self: &Arc<Self>, state: &mut State) {
        let head = self.context.heads().current(self.id);
        state.apply.set_head(head);
        self.check_head(state);
        self.step(state, |path| path.poll());
    }

    /// Compares the replica with the head, once it has applied the entries that it has received so far.
    pub(super) fn check_head(self: &Arc<Self>, state: &mut State) {
        let Some(head) = state.apply.head() else { return };
        if state.apply.is_idle() {
            self.compare_with(state, &head);
        } else {
            state.apply.push(Work::Check(head));
            self.wake(state);
        }
    }

    /// Fences the replica if it differs from `head`. All entries up to that head must have been processed.
    pub(super) fn compare_with(self: &Arc<Self>, state: &mut State, head: &HeadAt) {
        if let Some(why) = self.divergence(state, head) {
            self.fence(state, why);
        }
    }

    /// Describes how the replica differs from `head`, if it does. All entries up to that head must have been processed.
    pub(super) fn divergence(&self, state: &State, head: &HeadAt) -> Option<String> {
        // A retired replica has no hashes any more; its successor is compared instead.
        if state.health.is_fenced() || !holds!(Head) || self.is_dropped() || self.storage.retired().is_some()
        {
            return None;
        }
        head.difference(state.applied.last(), state.applied.checksum())
            .map(|why| format!("{why}; its state comes from another node"))
    }

    /// Waits until the head is verified and readers see every commit dispatched so far, or the database is fenced.
    pub async fn wait_until_fresh(self: &Arc<Self>) {
        let is_in_doubt = || self.is_unverified() || self.is_unproven() && self.storage.retired().is_none();
        while is_in_doubt() && self.fenced().is_none() && !self.is_dropped() {
            tokio::time::sleep(VERIFIED_POLL_INTERVAL).await;
        }
        self.caught_up().await;
    }

    /// Whether the head was seeded from this replica, and no other node has confirmed it yet.
    pub fn is_unverified(&self) -> bool {
        let head = self.state().apply.head().map(|at| at.head);
        head.or_else(|| self.context.heads().get(self.id)).is_some_and(|head| !head.is_verified())
    }

    /// The replica's last entry and checksum, unless it is fenced or incomplete.
    pub(crate) fn last_index_and_checksum(&self) -> Option<(u64, DbChecksum)> {
        let state = self.state();
        Some((state.applied.last(), state.applied.checksum().filter(|_| !state.health.is_fenced())?))
    }

    /// Saves a copy of a replica that the other members have outvoted, before a repair overwrites it. Blocks.
    pub(crate) fn save_copy_if_outvoted(self: &Arc<Self>, view: &View) -> Result<(), DbError> {
        let (last, checksum) = (view.position.index, view.checksum);
        let head = self.context.heads().get(self.id);
        let is_overruled = head.is_some_and(|head| {
            head.overruled == Some(last) && (head.last, head.checksum) != (last, Some(checksum))
        });
        let path = beside(self.path(), &format!(".found-{checksum}"));
        // A replica that is marked as behind is merely stale, so it isn't worth saving.
        if !is_overruled || !view.consistent || self.state().apply.behind().is_some() || path.exists() {
            return Ok(());
        }
        let part = beside(&path, "-part");
        let write = || -> Result<(), ExportError> {
            let mut out = BufWriter::new(File::create(&part)?);
            view.write_file(self, JournalMode::Delete, &mut out)?;
            out.flush()?;
            out.get_ref().sync_all()?;
            std::fs::rename(&part, &path)?;
            Ok(sync_dir(&path)?)
        };
        let written = write();
        remove_if_there(&part).map_err(DbError::io(&part, "removing it"))?;
        match written {
            Ok(()) => {
                let kept = path.display();
                warn!(database = self.name, "this replica differs from the cluster's; it is kept as {kept}");
                Ok(())
            }
            Err(ExportError::Corrupt { .. }) => Ok(()),
            Err(ExportError::Db(error)) => Err(error),
            Err(ExportError::Receiver(error)) => Err(DbError::io(&path, "writing it")(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::apply::entry::{Entry, Logged};
    use crate::db::database::regressions::{admit, at, created, decide_and_dispatch, hashes, pages};
    use quire_node_core::command::{DbId, TransactionHead};
    use quire_node_core::head::Head;
    use quire_node_core::head_table::HeadTable;
    use quire_node_core::heads::Heads;
    use quire_vfs::format::transaction::{PartTotals, Piece, Transaction, TxnId, encode_piece};
    use quire_vfs::format::{FrameNo, PageNo};
    use quire_vfs::gate::proto::{Outcome, WalTarget};

    const ID: TxnId = TxnId([7; 16]);
    const TARGET: WalTarget = WalTarget { salts: quire_vfs::format::wal::Salts([1; 8]), frame: FrameNo(2) };

    /// A piece of the transaction that gives the new database two pages.
    fn logged(database: &Database, index: u64, piece: Piece) -> Logged {
        let all = pages(database.path(), 9);
        let (included, checksum) = match piece {
            Piece::Complete => (&all[..], hashes(&all).checksum()),
            Piece::Part { .. } => (&all[..1], DbChecksum(0)),
            Piece::Last(_) => (&all[1..], hashes(&all).checksum()),
        };
        let (mut body, numbers) =
            (Vec::new(), included.iter().map(|(page, _)| *page).collect::<Vec<PageNo>>());
        encode_piece(&mut body, piece, ID, database.page_size, 2, &numbers, 0);
        included.iter().for_each(|(_, image)| body.extend_from_slice(image));
        let head = TransactionHead {
            database: DbId(1),
            base: 1,
            lease_term: 1,
            checksum,
            origin: 1,
            is_chained: false,
        };
        Logged { position: at(index), head, body: body.into() }
    }

    /// Advances the head by an entry without dispatching that entry to the replica.
    fn decide_without_dispatch(database: &Database, logged: Logged) {
        let body = logged.body.clone();
        Entry::decide(&mut database.context.heads(), logged, &Transaction::decode(&body).unwrap());
    }

    async fn begin_commit(database: &Arc<Database>) -> quire_node_writers::PreparedProposal {
        admit(database, 5, 7).await;
        let body = logged(database, 2, Piece::Complete).body;
        database.begin_commit(5, 7, TARGET, &Transaction::decode(&body).unwrap()).unwrap()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_replica_that_lacks_parts_of_a_commit_is_fenced() {
        let dir = tempfile::tempdir().unwrap();
        let (_registry, database) = created(dir.path()).await;
        decide_without_dispatch(&database, logged(&database, 2, Piece::Part { sequence: 0 }));
        decide_and_dispatch(
            &database,
            logged(&database, 3, Piece::Last(PartTotals { parts: 1, pages: 1, fills: 0 })),
        );
        database.wait_until_fresh().await;
        assert!(database.fenced().is_some_and(|why| why.contains("entry 3 commits a large transaction")));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_idle_replica_that_lacks_a_commit_is_fenced_without_another_write() {
        let dir = tempfile::tempdir().unwrap();
        let (registry, database) = created(dir.path()).await;
        decide_without_dispatch(&database, logged(&database, 2, Piece::Complete));
        registry.sync_head(database.id);
        database.wait_until_fresh().await;
        assert!(database.fenced().is_some_and(|why| why.contains("is 1 here, but 2 in the log")));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_commit_is_not_refused_because_its_replica_is_fenced() {
        let dir = tempfile::tempdir().unwrap();
        let (_registry, database) = created(dir.path()).await;
        let begun = begin_commit(&database).await;
        database.fence(&mut database.state(), "for a test");
        decide_and_dispatch(&database, logged(&database, 2, Piece::Complete));
        database.begin_term(2);
        let outcome = begun.outcome.await.unwrap();
        assert!(
            matches!(&outcome, Outcome::Unknown(why) if why.contains("committed at index 2")),
            "{outcome:?}"
        );
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_new_term_refuses_a_transaction_only_if_no_entry_was_skipped() {
        for has_snapshot in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let (_registry, database) = created(dir.path()).await;
            let begun = begin_commit(&database).await;
            if has_snapshot {
                let heads = [(DbId(1), Head::created(8, DbChecksum(8)))].into();
                let table = HeadTable { term: 1, decided: 9, heads, ..HeadTable::default() };
                *database.context.heads() = Heads::new(1, table, 9);
            }
            database.begin_term(2);
            let outcome = begun.outcome.await.unwrap();
            assert_eq!(matches!(outcome, Outcome::Refused(_)), !has_snapshot, "{outcome:?}");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_replica_that_the_members_overrule_is_saved() {
        let dir = tempfile::tempdir().unwrap();
        let (registry, database) = created(dir.path()).await;
        let table =
            HeadTable { decided: 9, heads: [(DbId(1), Head::seeded(1))].into(), ..HeadTable::default() };
        *database.context.heads() = Heads::new(1, table, 9);
        registry.sync_head(database.id);
        assert!(database.is_unverified());
        let (_, checksum) = database.last_index_and_checksum().unwrap();
        assert!(database.context.heads().verify_against_replicas(database.id, 9, 5, DbChecksum(5)));
        registry.sync_head(database.id);
        database.wait_until_fresh().await;
        assert!(database.fenced().is_some());
        let save = move || database.save_copy_if_outvoted(&database.wait_view().unwrap()).unwrap();
        tokio::task::spawn_blocking(save).await.unwrap();
        assert!(dir.path().join(format!("x.db.found-{checksum}")).exists());
    }
}
