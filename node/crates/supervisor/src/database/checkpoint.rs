//! A program's checkpoint, which the node runs while SQLite waits for its locks. The steps are those of the extension
//! (`vfs/src/shim/connection/checkpoint.rs`). But the supervisor doesn't see statements, so it also runs the first automatic
//! checkpoint of each WAL generation.

use super::SupervisedDb;
use crate::kernel::SyscallReply;
use crate::notification::Notification;
use nix::libc::EAGAIN;
use quire_node_util::lock::lock;
use quire_vfs::shim::checkpoints::{self, Origin, READER_TIMEOUT, Requests};
use quire_vfs::shim::vfs::request_checkpoint;
use std::time::Duration;

/// The checkpoints of one process.
#[derive(Debug, Default)]
pub(super) struct Checkpoints {
    pub(super) requests: Requests,
    /// The thread whose SQLite believes that it holds CKPT.
    thread: Option<u32>,
}

impl SupervisedDb {
    /// Handles a request for CKPT. Other threads may be committing, so this doesn't lock the state.
    pub(super) fn lock_checkpoint(&self, notification: &Notification<'_>) -> SyscallReply {
        let Some(header) = checkpoints::published_header(self.index) else {
            return SyscallReply::Fail(EAGAIN);
        };
        let origin = lock(&self.checkpoints).requests.record_request(&header);
        let timeout = match origin {
            Origin::App => READER_TIMEOUT,
            Origin::Unknown => Duration::ZERO,
            Origin::Automatic => return SyscallReply::Fail(EAGAIN),
        };
        notification.yield_listener();
        checkpoints::run(self.index, timeout, || request_checkpoint(&self.path()));
        lock(&self.checkpoints).thread = Some(notification.thread());
        SyscallReply::Done(0)
    }

    pub(super) fn unlock_checkpoint(&self) {
        lock(&self.checkpoints).thread = None;
    }

    /// Called when a thread begins to read. If it had CKPT, a signal has kept its unlock from arriving.
    pub(super) fn record_read(&self, notification: &Notification<'_>) {
        lock(&self.checkpoints).thread.take_if(|thread| *thread == notification.thread());
    }

    /// Whether a request for WRITE is that of a checkpoint. A goroutine may have moved to another thread, but unlike a
    /// transaction, a checkpoint has no read lock.
    pub(super) fn is_checkpointing(&self, notification: &Notification<'_>, is_reading: bool) -> bool {
        lock(&self.checkpoints).thread.is_some_and(|thread| thread == notification.thread() || !is_reading)
    }
}
