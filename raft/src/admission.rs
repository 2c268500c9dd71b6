//! Decides whether this node takes part in Raft yet.
//!
//! A voter whose disk was lost must not vote or accept entries under its old id again. It has forgotten its votes and
//! acknowledgements, and with an empty log it could help elect a leader that lacks committed entries. The node can't
//! detect this by itself. So a node with an empty log serves requests, but ignores Raft messages, until its caller
//! knows that its id is new and calls [`crate::Raft::admit`]. The file `DIR/raft/log/admitted` records the admission,
//! and is lost together with the log. A node that has a vote, an entry or applied state counts as admitted without that
//! file.

use std::io::Write;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::log::LogStore;
use crate::{AppliedState, LogError, RaftConfig};

/// The content of the marker file, for the operator. Only the file's existence matters.
const TEXT: &[u8] = b"this node may take part in Raft, though its log may still be empty\n";

#[derive(Debug)]
pub(crate) struct Admission {
    path: PathBuf,
    admitted: AtomicBool,
}

impl Admission {
    /// Determines whether the node is already admitted.
    pub(crate) fn new(config: &RaftConfig, log: &LogStore, applied: &AppliedState) -> Result<Self, LogError> {
        let path = config.dir.join("log").join("admitted");
        let has_history =
            log.term() > 0 || log.last().is_some() || log.purged().is_some() || applied.position.is_some();
        let needs_no_marker = !config.await_admission || has_history;
        let has_marker = path.try_exists().map_err(|source| LogError::Io { path: path.clone(), source })?;
        Ok(Admission { path, admitted: AtomicBool::new(needs_no_marker || has_marker) })
    }

    pub(crate) fn is_admitted(&self) -> bool {
        self.admitted.load(Ordering::Acquire)
    }

    /// Durably admits the node. Blocks on the disk.
    pub(crate) fn admit(&self) -> Result<(), LogError> {
        let write = || {
            let mut file = std::fs::File::create(&self.path)?;
            file.write_all(TEXT)?;
            file.sync_all()?;
            self.path.parent().map_or(Ok(()), |dir| std::fs::File::open(dir)?.sync_all())
        };
        write().map_err(|source| LogError::Io { path: self.path.clone(), source })?;
        self.admitted.store(true, Ordering::Release);
        Ok(())
    }
}
