//! The errors of writing and opening a feed.

use quire_node_engine::db::registry::OpenFailed;
use quire_node_engine::node::archived::LogEntryError;
use quire_node_rowdiff::RowsError;
use quire_vfs::format::FormatError;
use std::io;
use tokio::task::JoinError;

/// A feed has ended after a gap, and has not restarted yet. Holds the reason as `/status` shows it.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct FeedGap(pub(super) String);

/// Why the changes of a transaction can't be stored. Each of these ends the feed with a gap.
#[derive(Debug, thiserror::Error)]
pub(super) enum FeedError {
    #[error(transparent)]
    Database(#[from] OpenFailed),
    #[error(transparent)]
    Gap(#[from] FeedGap),
    #[error(transparent)]
    Format(#[from] FormatError),
    /// An earlier part of the transaction can't be read from the Raft log.
    #[error(transparent)]
    Part(#[from] LogEntryError),
    #[error(transparent)]
    Rows(#[from] RowsError),
    #[error("can't write the feed's files: {0}")]
    Write(io::Error),
    #[error("the feed is missing earlier entries")]
    MissingEntries,
    #[error("the feed fell behind: a checkpoint may have overwritten pages that it needed")]
    Overtaken,
}

/// Why this node can't serve a feed now.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TailError {
    #[error(transparent)]
    Database(#[from] OpenFailed),
    #[error("the database has just been transferred from another node")]
    Installed,
    #[error("the feed is restarting: {0}")]
    Gap(#[from] FeedGap),
    #[error("this node's replica is fenced, and its feed lacks commits: {0}")]
    Fenced(String),
    #[error(transparent)]
    Task(#[from] JoinError),
}
