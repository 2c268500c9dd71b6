//! The worker of one database: processes its queue in log order. [`super::publish`] makes entries visible.
//!
//! The worker blocks, mostly on the gate lock, so it runs on the runtime's blocking threads, one per database with
//! queued work. It exits while an app publishes, and starts again when the app is done.

use super::Database;
use crate::db::apply::WorkerStep;
use crate::db::apply::queue::Work;
use crate::runtime::blocking;
use std::sync::Arc;

/// The one running worker of a database. Nothing is applied or published while one of its methods runs.
pub(super) struct Worker {
    pub database: Arc<Database>,
}

impl Worker {
    /// Runs until no work is ready, or an app begins to publish.
    pub(super) fn run(&self) {
        loop {
            let mut state = self.database.state();
            if state.write.has_chain() {
                // Pipelined writers may be waiting for the transactions that the last step published.
                self.database.step(&mut state, |path| path.poll());
            }
            let is_fenced = state.health.is_fenced();
            match state.apply.next_step(is_fenced) {
                WorkerStep::Run(work) => {
                    self.database.update_backlog(&mut state);
                    drop(state);
                    self.work(work);
                }
                WorkerStep::Complete(record, entry) => {
                    drop(state);
                    self.finish_publication(record, &entry);
                }
                WorkerStep::Yield => return,
                WorkerStep::Drained => {
                    self.database.start_due_checkpoint(&mut state);
                    // The replica has caught up, so waiting writers may proceed.
                    return self.database.step(&mut state, |path| {
                        path.unpark();
                        path.poll();
                    });
                }
            }
        }
    }

    fn work(&self, work: Work) {
        match work {
            Work::Commit(commit) => self.apply_commit(&commit),
            Work::Skipped(index) => self.database.finish_entry(&mut self.database.state(), index),
            Work::Publish(entry) => self.publish(&entry),
            Work::Check(head) => self.database.compare_with(&mut self.database.state(), &head),
            Work::Verify { index, files, scrub } => self.verify(index, files, scrub),
            Work::Signal(done) => _ = done.send(()),
            Work::Pause { paused, resume } => {
                if paused.send(()).is_ok() {
                    // No timeout: the snapshot would be wrong if the worker continued. The sender is always dropped
                    // eventually.
                    blocking::await_end(&resume);
                }
            }
            Work::Checkpoint => {
                if let Err(error) = self.checkpoint_all() {
                    self.database.warn(format_args!("checkpoint: {error}"));
                }
                // Under continuous writes, this is the only time at which no app holds the gate lock.
                self.shrink_wal();
            }
            Work::ShrinkWal => self.shrink_wal(),
            Work::Drop => self.finish_drop(),
            Work::Install { received, done } => {
                let _ = done.send(self.install(received));
            }
            Work::RepairIndex => {
                self.lock_gate(None);
                let result = self.database.storage.repair_index();
                self.database.storage.unlock_gate();
                if let Err(error) = result {
                    self.database.fence(&mut self.database.state(), &error);
                }
            }
        }
    }

    /// Refuses the pending writers of a dropped database. Runs after all earlier work is done.
    fn finish_drop(&self) {
        let mut state = self.database.state();
        self.database
            .step(&mut state, |path| path.refuse_undecided(&format!("{} was dropped", self.database.name)));
        state.health.lift_fence();
        self.database.step(&mut state, |path| path.poll());
    }
}
