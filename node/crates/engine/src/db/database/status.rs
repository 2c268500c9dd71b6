//! Describes a database for `/status`.

use super::Database;
use crate::db::repair::Progress;
use crate::db::repair::fence::Fence;
use crate::db::repair::offline::kept::KeptFile;
use crate::db::repair::stats::RepairStats;
use crate::db::storage::growth::LongRead;
use quire_node_writers::LongWriter;
use quire_vfs::format::wal_index::{self, WalIndex};
use std::sync::Arc;

/// A database in `/status`.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct DatabaseStatus {
    /// The database's id in the cluster.
    pub id: u64,
    /// The database's name.
    pub name: String,
    /// The page size in bytes.
    pub page_size: u32,
    /// Whether this node has it open. Unused databases are closed.
    pub open: bool,
    /// The size in pages at `index`.
    pub pages: u32,
    /// Last entry applied.
    pub index: u64,
    /// Last entry in the database file.
    pub durable_index: u64,
    /// Checksum at `index`.
    pub checksum: String,
    /// Committed frames in the WAL.
    pub wal_frames: u32,
    /// Frames that are also in the database file.
    pub wal_backfilled: u32,
    /// Bytes of the WAL that are in use.
    pub wal_bytes: u64,
    /// Whether a reader on this node keeps a long WAL from restarting.
    pub wal_kept_by_reader: bool,
    /// The read on this node that holds a long WAL, or much of the Raft log.
    pub long_read: Option<LongRead>,
    /// Parts of an unfinished large transaction.
    pub unfinished_parts: u32,
    /// The number of entries that wait to be applied on this node.
    pub queued: usize,
    /// Describes the stalled app that keeps this node from applying entries, if any.
    pub lagging: Option<String>,
    /// Why apps on this node can't write it, apart from the causes in `fenced` and `unreadable`.
    pub blocked: Option<String>,
    /// The number of waiting writers: cluster-wide on the leader, otherwise only on this node.
    pub waiting: usize,
    /// The writer that has held the lease for a second or more. The leader reports writers on any node; other nodes
    /// report only their own apps.
    pub writer: Option<LongWriter>,
    /// Why the database is not served, if it isn't.
    pub fenced: Option<String>,
    /// Why the database can't be read, such as being fenced or incomplete after a restart; `None` if it is readable.
    pub unreadable: Option<String>,
    /// The progress of a state transfer from another node.
    pub transfer: Option<Progress>,
    /// The page that the background scrub has reached; 0 between two scrubs.
    pub scrub_page: u32,
    /// When a background scrub last ended, in seconds since 1970; 0: never.
    pub scrubbed_at: u64,
    /// Files that were set aside for the operator. Filled in only in the registry's list.
    pub kept: Vec<KeptFile>,
    /// The counts of fences and repairs. Filled in only in the registry's list.
    #[serde(skip_deserializing)]
    pub repairs: RepairStats,
}

impl Database {
    /// Describes the database for `/status`. Leaves `kept` and `repairs` empty, for the registry to fill in.
    pub fn status(self: &Arc<Self>) -> DatabaseStatus {
        let region0 = self.storage.holder().region(0).ok();
        let header = region0.and_then(wal_index::read_header);
        let backfilled = region0.map_or(0, |region| wal_index::backfilled(region).0);
        let wal_bytes = header.map_or(0, |header| self.storage.wal_bytes(header.max_frame));
        let unreadable = self.unreadable();
        let state = &mut *self.state();
        let gate_held_since = state.gate_held.map(|(since, _)| since);
        let (writer, blocked) =
            self.step(state, |path| (path.long_writer(), path.blocked_reason(gate_held_since)));
        DatabaseStatus {
            id: self.id.0,
            name: self.name.clone(),
            page_size: self.page_size.get(),
            open: true,
            pages: state.applied.pages(),
            index: state.applied.last(),
            durable_index: state.applied.durable().position.index,
            checksum: state.applied.hashes().checksum().to_string(),
            wal_frames: header.map_or(0, |header| header.max_frame.0),
            wal_backfilled: backfilled,
            wal_bytes,
            wal_kept_by_reader: state.growth.wal_reader().is_some(),
            long_read: state.growth.long_read(),
            unfinished_parts: state.apply.large_txn().parts(),
            queued: state.apply.queued() + usize::from(state.apply.is_worker_running()),
            lagging: state.apply.stalled_for().map(|stalled| {
                let seconds = stalled.as_secs();
                format!("an app on this node stopped in the middle of a transaction {seconds} s ago")
            }),
            blocked,
            waiting: state.write.waiting(),
            writer,
            fenced: state.health.fence().map(Fence::to_string),
            unreadable,
            transfer: state.health.transfer(),
            scrub_page: state.health.scrub_mark().next.map_or(0, |page| page.0),
            scrubbed_at: state.health.scrub_mark().ended,
            ..DatabaseStatus::default()
        }
    }
}
