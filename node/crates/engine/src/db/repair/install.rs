//! Installs a state that was received from another node ([`crate::db::storage::incoming`]) into the files at startup.

use crate::db::DbError;
use crate::db::storage::incoming::Incoming;
use crate::db::storage::pages::stamp_of;
use crate::db::storage::side_file::{Durable, SideFile};
use crate::db::storage::stamp::Stamp;
use crate::db::storage::wal::Wal;
use quire_vfs::format::PageNo;
use quire_vfs::holder::Holder;
use tokio::sync::OwnedMutexGuard;
use tracing::warn;

/// Why a state was not installed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InstallError {
    /// Entries were applied since the state was requested, so it has to be requested again.
    #[error("the database has advanced to entry {0} during the transfer")]
    Moved(u64),
    /// The database has skipped entries that the state doesn't contain.
    #[error("the received state is stale: it ends before entry {0}")]
    Behind(u64),
    /// The database was fenced after the request, so the hashes that selected the state's pages are unreliable.
    #[error("the database was fenced during the transfer")]
    Fenced,
    #[error(transparent)]
    Db(#[from] DbError),
}

/// A complete incoming state, with the transfer lock. No other transfer begins until this value is dropped.
#[derive(Debug)]
pub(crate) struct Received {
    pub incoming: Incoming,
    /// The database's last entry when the state was requested.
    pub since: u64,
    /// Whether the state's pages were selected by hashing this node's files, rather than by the recorded hashes.
    pub read: bool,
    /// The database's transfer lock (`Database::transfers`).
    pub _turn: OwnedMutexGuard<()>,
}

/// Whether the database file already contains every page of an incoming state.
pub(crate) fn is_in_file(holder: &Holder, incoming: &Incoming) -> bool {
    let size = incoming.hashes.page_size();
    let mut stored = vec![0; size.bytes()];
    incoming.pages().all(|(page, image)| holder.read_page(page, size, &mut stored).is_ok() && stored == image)
}

/// At startup, writes an incoming state to the database file, which no process has open. Returns the new durable state.
/// A corruption mark stays, as the state's pages were selected before the file was inspected.
pub(crate) fn install_into_file(
    holder: &Holder,
    side: &mut SideFile,
    wal: &mut Wal,
    before: &Durable,
    incoming: &Incoming,
) -> Result<Durable, DbError> {
    let position = incoming.target.position;
    warn!(database = %holder.path().display(), index = position.index, "resuming the installation of a state from another node");
    incoming.check()?;
    let (hashes, size) = (&incoming.hashes, incoming.hashes.page_size());
    // From now on the file may hold pages of either state.
    let target = before.target.max(position.index);
    let mark = before.stamp.mark;
    side.set_durable(&Durable { target, stamp: Stamp { mark, ..Stamp::default() }, ..*before })?;
    for (page, image) in incoming.pages() {
        holder.write_page(page, size, image)?;
    }
    holder.truncate_and_sync(hashes.len(), size)?;
    wal.reset(holder, hashes.len())?;
    let all: Vec<_> = (1u32..).zip(hashes.as_slice()).map(|(page, hash)| (PageNo(page), *hash)).collect();
    side.write_hashes(&all)?;
    let stamp = match mark {
        Some(_) => stamp_of(holder, size)?.corrupt(),
        // A blank stamp stays blank, so that the file remains unproven.
        None if before.stamp.is_blank() => Stamp::default(),
        None => stamp_of(holder, size)?,
    };
    let durable = Durable { stamp, ..Durable::of(position, target, hashes) };
    side.set_durable(&durable)?;
    incoming.remove()?;
    Ok(durable)
}
