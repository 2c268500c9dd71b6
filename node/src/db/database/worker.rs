//! The worker of one database: does the work in its queue, in log order. [`crate::db::database::publish`] makes entries visible.
//!
//! The worker blocks, on the gate lock most of all, so it runs on the runtime's blocking threads, one for each database
//! that has work. While an app publishes there is no work: the worker ends, and starts again when the app is done.

use crate::core::blocking;
use crate::db::database::scrub;
use crate::db::database::{Database, Hashed, Scrubbed, Verification, Work, remember};
use std::sync::Arc;
use tracing::warn;

impl Database {
    /// Works until the queue is empty.
    pub(in crate::db) fn drain(self: Arc<Self>) {
        loop {
            let mut state = self.state();
            if let Some(publishing) = &state.publishing {
                if !publishing.ended {
                    state.running = false;
                    return;
                }
                let (record, entry) = (publishing.record, publishing.entry.clone());
                drop(state);
                self.finish(record, &entry);
                continue;
            }
            let is_fenced = state.fenced.is_some();
            let Some(work) = state.queue.pop(is_fenced) else {
                state.running = false;
                self.watch_wal(&mut state);
                // The copy isn't behind any more.
                self.step(&mut state, |path| {
                    path.unpark();
                    path.poll();
                });
                return;
            };
            self.queue_changed(&mut state);
            drop(state);
            self.work(work);
        }
    }

    fn work(self: &Arc<Self>, work: Work) {
        match work {
            Work::Commit(commit) => self.transaction(&commit),
            Work::Skipped(index) => self.has_dealt_with(&mut self.state(), index),
            Work::Publish(entry) => self.publish(&entry),
            Work::Check(head) => self.compare_with(&mut self.state(), &head),
            Work::Verify { index, files, scrub } => self.verify(index, files, scrub),
            Work::Signal(done) => _ = done.send(()),
            Work::Pause { paused, resume } => {
                if paused.send(()).is_ok() {
                    // Without a time-out, as the snapshot would be wrong if the worker continued. The other
                    // end is always dropped.
                    blocking::await_end(&resume);
                }
            }
            Work::Checkpoint => {
                if let Err(error) = self.checkpoint_all() {
                    warn!(database = self.name, "checkpoint: {error}");
                }
            }
            Work::Drop => self.end(),
            Work::Install { received, done } => {
                let result = self.install(&received).map(|()| received.incoming.target.as_of);
                // From now on the file of the state may be written again.
                drop(received);
                let _ = done.send(result);
            }
            Work::Tidy => {
                self.lock_gate(None);
                let result = self.tidy();
                self.unlock_gate();
                if let Err(error) = result {
                    self.fence(&mut self.state(), &error);
                }
            }
        }
    }

    /// Records the checksum at an entry; with `files`, hashes the file, too, and with `scrub`, has all pages read.
    fn verify(self: &Arc<Self>, index: u64, files: bool, scrub: bool) {
        let hashes = {
            let mut state = self.state();
            let applied = &state.applied;
            let (last, checksum, pages) = (applied.last(), applied.hashes().checksum(), applied.pages());
            let mut found = Verification::new(index, last, checksum, pages);
            if scrub {
                found.scrubbed = Scrubbed::Underway;
            }
            match &state.fenced {
                Some(fence) => found.file = Hashed::Failed(format!("fenced: {}", fence.why)),
                None if files => found.file = Hashed::Underway,
                None => {}
            }
            let hashes = found.file == Hashed::Underway;
            remember(&mut state.verifications, found);
            hashes
        };
        if hashes {
            self.begin_hashing(index);
        }
        if scrub {
            // Done later, but never on older pages.
            self.context.spawn(scrub::for_verification(self.clone(), index));
        }
        self.dealt_with_up_to(index);
    }
}
