//! Merges queued transactions into one WAL transaction, which has the last image of each page. A follower gets commits
//! in batches, whose transactions mostly write the same pages.
//!
//! Each transaction is verified separately, but readers never see the intermediate states, and the side file records
//! only the last transaction. So a transaction that a local app could publish itself is never merged: the app may need
//! the transaction's own record to resolve its outcome.

use super::worker::Worker;
use crate::db::DbError;
use crate::db::apply::commit::{Commit, Unpublished};
use crate::db::storage::side_file::Record;

/// A batch ends once it has this many bytes, as the database's state stays locked while its pages are hashed.
const MAX_BATCH_BYTES: usize = 1 << 20;

impl Worker {
    /// Publishes a transaction together with those queued behind it. Returns false if it must be published alone.
    pub(super) fn publish_merged(&self, first: &Commit) -> bool {
        let mut state = self.database.state();
        let is_healthy = !state.health.is_fenced() && state.applied.offline_change().is_none();
        let has_successor = first.is_mergeable && state.apply.is_next_mergeable();
        if !(is_healthy && has_successor && matches!(self.database.storage.try_lock_gate(), Ok(true))) {
            return false;
        }
        let (mut batch, mut bytes) = (Vec::new(), 0);
        let mut advanced = (first.index(), state.verify_and_advance(&self.database.storage, first));
        // A transaction that fails, or is already in the files, ends the batch, and is handled after the batch is
        // published.
        let last = loop {
            let (_, Ok(Some(entry))) = advanced else { break Some(advanced) };
            bytes += entry.body().len();
            batch.push(entry);
            let Some(next) = (bytes < MAX_BATCH_BYTES).then(|| state.apply.pop_mergeable()).flatten() else {
                break None;
            };
            advanced = (next.index(), state.verify_and_advance(&self.database.storage, &next));
        };
        self.database.update_backlog(&mut state);
        drop(state);
        let written =
            batch.split_last().map(|(newest, older)| (newest.index(), self.apply_merged(older, newest)));
        self.database.storage.unlock_gate();
        let mut state = self.database.state();
        if let Some((index, written)) = written {
            self.database.record_applier_result(&mut state, index, written);
        }
        if let Some((index, advanced)) = last {
            self.database.finish_unless_publishable(&mut state, index, advanced);
        }
        true
    }

    /// Writes the final image of each page into the WAL, and publishes the batch. The caller holds the gate lock.
    fn apply_merged(&self, older: &[Unpublished], newest: &Unpublished) -> Result<Record, DbError> {
        let batch = self.database.applier().merge(older, newest)?;
        self.database.state().growth.add_merged_frames(batch.saved_frames());
        self.unhide_wal(self.database.applier().apply_merged(&batch)?)
    }
}

#[cfg(test)]
mod tests {
    use crate::db::apply::entry::Logged;
    use crate::db::apply::queue::Work;
    use crate::db::database::Database;
    use crate::db::database::regressions::{at, created, decide_and_dispatch, hashes, pages};
    use quire_node_core::command::{DbId, TransactionHead};
    use quire_vfs::format::PageNo;
    use quire_vfs::format::transaction::{TxnId, encode_head};
    use std::collections::BTreeMap;
    use std::sync::Arc;
    use std::sync::mpsc::sync_channel;

    /// A transaction: its node, its base, the size that it leaves, and its pages, each filled with its own index.
    type Written = (u64, u64, u32, &'static [u32]);

    /// Queues transactions from entry 2 on while the worker is paused, and waits until all are handled. The one at
    /// `wrong` names a wrong checksum.
    async fn apply(written: &[Written], wrong: Option<u64>) -> (tempfile::TempDir, Arc<Database>) {
        let dir = tempfile::tempdir().unwrap();
        let (_registry, database) = created(dir.path()).await;
        let ((paused, is_paused), (resume_worker, resume)) = (sync_channel(1), sync_channel(1));
        database.enqueue(Work::Pause { paused, resume });
        is_paused.recv().unwrap();
        let [first, _] = pages(database.path(), 0);
        let mut all = BTreeMap::from([first]);
        for (index, &(origin, base, db_size, numbers)) in (2..).zip(written) {
            let numbers: Vec<_> = numbers.iter().copied().map(PageNo).collect();
            let (mut body, mut after) = (Vec::new(), all.clone());
            encode_head(&mut body, TxnId([index as u8; 16]), database.page_size, db_size, &numbers, 0);
            for page in numbers {
                let image = after.entry(page).or_insert_with(|| vec![0; database.page_size.bytes()]);
                image[100..].fill(index as u8);
                body.extend_from_slice(image);
            }
            after.retain(|page, _| page.0 <= db_size);
            let mut checksum = hashes(&after.clone().into_iter().collect::<Vec<_>>()).checksum();
            checksum.0 ^= u64::from(wrong == Some(index));
            // A base of 1 is stale after the first transaction.
            if index == 2 || base > 1 {
                all = after;
            }
            let head = TransactionHead {
                database: DbId(1),
                base,
                lease_term: 1,
                checksum,
                origin,
                is_chained: false,
            };
            decide_and_dispatch(&database, Logged { position: at(index), head, body: body.into() });
        }
        drop(resume_worker);
        database.wait_until_applied().await;
        (dir, database)
    }

    /// The entries that have last written each page, as a reader sees them, and the frames in the WAL.
    fn seen(database: &Arc<Database>) -> (Vec<u8>, u32) {
        (database.contents().0.iter().map(|page| page[100]).collect(), database.status().wal_frames)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_batch_writes_each_page_once_and_none_beyond_the_end() {
        let written: [Written; 4] =
            [(2, 1, 4, &[1, 2, 3, 4]), (3, 2, 4, &[2]), (2, 3, 2, &[1]), (2, 4, 3, &[3])];
        let (_dir, database) = apply(&written, None).await;
        assert_eq!(seen(&database), (vec![4, 3, 5], 3));
        assert_eq!((database.processed_index(), database.fenced()), (5, None));
        assert_eq!(database.state().growth.merged_frames(), 4, "they count towards the next checkpoint");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn transactions_of_this_node_keep_a_record_of_their_own() {
        let written: [Written; 5] =
            [(2, 1, 2, &[1, 2]), (2, 2, 2, &[2]), (1, 3, 2, &[2]), (1, 4, 2, &[2]), (2, 5, 2, &[2])];
        let (_dir, database) = apply(&written, None).await;
        let recorded: Vec<_> =
            database.state().apply.recent().map(|record| record.publication.index).collect();
        assert_eq!((recorded, seen(&database)), (vec![3, 4, 5, 6], (vec![2, 6], 5)));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_refused_transaction_in_a_batch_leaves_nothing() {
        let written: [Written; 4] = [(2, 1, 2, &[1, 2]), (3, 1, 2, &[1]), (2, 2, 2, &[2]), (2, 4, 2, &[2])];
        let (_dir, database) = apply(&written, None).await;
        assert_eq!((seen(&database), database.fenced()), ((vec![2, 5], 3), None));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_wrong_checksum_in_a_batch_fences_the_replica_at_its_last_valid_state() {
        let written: [Written; 4] = [(2, 1, 2, &[1, 2]), (2, 2, 2, &[2]), (2, 3, 2, &[2]), (2, 4, 2, &[2])];
        let (_dir, database) = apply(&written, Some(4)).await;
        assert_eq!(seen(&database), (vec![2, 3], 2));
        assert!(database.fenced().unwrap().contains("after entry 4 the checksum is"));
    }
}
