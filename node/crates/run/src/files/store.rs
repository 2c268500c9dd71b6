//! Stores the active machine's changes in the database.
//!
//! New names come first and deletions last, and all that overwrites or deletes shares one transaction. So a renamed file
//! is never missing from a committed state. The index is committed after the
//! database, and names stay due until then.

use super::index::Indexed;
use super::progress::WorkProgress;
use super::root::{Found, LocalFile, Root};
use super::rules::Skip;
use super::table::FileTable;
use super::tree;
use super::watcher::Watcher;
use anyhow::Context as _;
use nix::sys::statvfs::statvfs;
use nix::time::ClockId;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A transaction is committed once it has this many bytes. Each file counts as at least a page.
const MAX_BATCH_BYTES: u64 = 32 << 20;
/// The limit for a transaction that overwrites or deletes, which is split only to bound the WAL, or if space is short.
const MAX_ATOMIC_BYTES: u64 = 1 << 30;
/// The free space that such a transaction needs for each byte: in the WAL, the log and the database, with a margin.
const SPACE_PER_BYTE: u64 = 4;
const PAGE_BYTES: u64 = 4096;
/// How often a flush follows renames that happen while it runs.
const MAX_ROUNDS: usize = 8;
/// How often a file that changes while it is read is read again. The last copy is stored, until the next event.
const MAX_READS: usize = 3;
/// The longest tick of the kernel's clock, in milliseconds.
const MAX_TICK_MS: usize = 10;

/// The directory and the database no longer belong together, so the app has to stop.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Diverged(pub String);

/// What the active machine has committed under its claim.
#[derive(Clone, Copy, Debug)]
pub(super) struct OwnerState {
    pub claim: i64,
    pub seq: i64,
    /// False if a change was found to equal the local replica, which may be outdated, and nothing was committed since.
    pub is_confirmed: bool,
}

impl OwnerState {
    /// Fails with [`Diverged`] if a directory is gone, or someone else has changed the database.
    pub(super) fn verify(self, roots: &[Root], table: &FileTable) -> anyhow::Result<()> {
        roots.iter().try_for_each(Root::check_present).map_err(|error| Diverged(error.to_string()))?;
        let owners = table.owners()?;
        let is_owner = |root: &Root| owners.get(&root.label).is_some_and(|owner| owner.claim == self.claim);
        if !roots.iter().all(is_owner) || table.last_change()? < self.seq {
            return Err(
                Diverged("the database of its files was reverted, replaced or taken over".into()).into()
            );
        }
        Ok(())
    }
}

pub(super) struct FileBatch<'a> {
    roots: &'a [Root],
    table: &'a FileTable,
    position: &'a mut OwnerState,
    progress: &'a WorkProgress,
    bytes: u64,
    /// How many stored contents this flush has replaced or deleted.
    replaced: usize,
    /// The limit for a transaction that overwrites or deletes.
    max_atomic_bytes: u64,
}

impl<'a> FileBatch<'a> {
    pub(super) fn new(
        roots: &'a [Root],
        table: &'a FileTable,
        position: &'a mut OwnerState,
        progress: &'a WorkProgress,
    ) -> Self {
        FileBatch {
            roots,
            table,
            position,
            progress,
            bytes: 0,
            replaced: 0,
            max_atomic_bytes: MAX_ATOMIC_BYTES,
        }
    }

    /// Commits all that is due. `watchers` belong to the roots, in their order. After an error, the caller must close
    /// the database.
    pub(super) fn flush(&mut self, watchers: &mut [Watcher], is_barrier: bool) -> anyhow::Result<()> {
        let mut taken = vec![BTreeSet::new(); watchers.len()];
        let flushed = self.store_due(watchers, &mut taken, is_barrier);
        if flushed.is_err() {
            watchers.iter_mut().zip(taken).for_each(|(watcher, taken)| watcher.due.extend(taken));
            self.roots.iter().for_each(|root| root.index.roll_back());
        }
        // The node may limit the size of transactions.
        if flushed.as_ref().is_err_and(is_disk_full) && self.max_atomic_bytes > MAX_BATCH_BYTES {
            if self.table.is_in_transaction() {
                self.table.execute("ROLLBACK")?;
            }
            (self.bytes, self.max_atomic_bytes) = (0, MAX_BATCH_BYTES);
            return self.flush(watchers, is_barrier);
        }
        flushed
    }

    fn store_due(
        &mut self,
        watchers: &mut [Watcher],
        taken: &mut [BTreeSet<PathBuf>],
        is_barrier: bool,
    ) -> anyhow::Result<()> {
        let (roots, mut gone) = (self.roots, Vec::<(&Root, PathBuf)>::new());
        for round in 0..MAX_ROUNDS {
            let moves = roots.iter().zip(&mut *watchers).map(|(root, watcher)| watcher.read_events(root));
            if moves.filter(|has_moves| *has_moves).count() == 0 && round > 0 {
                break;
            }
            let before = gone.len() + self.replaced;
            let mut due = Vec::new();
            for (at, (root, watcher)) in roots.iter().zip(&mut *watchers).enumerate() {
                watcher.collect(root, is_barrier, self.progress)?;
                due.extend(watcher.due.iter().map(|name| (at, name.clone())));
                taken[at].extend(std::mem::take(&mut watcher.due));
            }
            self.position.is_confirmed &= due.is_empty();
            due.sort_by_cached_key(|(at, name)| roots[*at].index.get(name).is_some());
            for (at, name) in due {
                if !self.store_watched(&roots[at], &watchers[at], &name)? {
                    gone.push((&roots[at], name));
                }
            }
            // An open file may have taken the data of one that is gone.
            if gone.iter().any(|(root, name)| root.index.get(name).is_some()) {
                for (at, watcher) in watchers.iter_mut().enumerate() {
                    let written = watcher.take_written();
                    taken[at].extend(written.iter().cloned());
                    for name in written {
                        self.position.is_confirmed = false;
                        if !self.store_watched(&roots[at], watcher, &name)? {
                            gone.push((&roots[at], name));
                        }
                    }
                }
            }
            // A file that is gone or replaced may have been renamed since its event.
            if gone.len() + self.replaced == before {
                break;
            }
        }
        for (root, name) in gone {
            if !self.store(root, &name).with_context(|| shown(root, &name))? {
                if self.table.version(&root.label, &name)?.is_some() {
                    self.begin(0)?;
                    self.table.remove(&root.label, &name)?;
                    self.replaced += 1;
                }
                root.index.set(&name, None);
            }
        }
        if is_barrier && !self.position.is_confirmed && !self.table.is_in_transaction() {
            self.begin(0)?;
            self.table.touch()?;
        }
        self.commit()
    }

    /// Like [`FileBatch::store`], for a name that may be open.
    fn store_watched(&mut self, root: &Root, watcher: &Watcher, name: &Path) -> anyhow::Result<bool> {
        let is_stored = self.store(root, name).with_context(|| shown(root, name))?;
        if let Some(file) = root.index.get(name).filter(|_| is_stored && watcher.is_open(name)) {
            // Further writes through a mapping may leave its metadata unchanged.
            root.index.set(name, Some(Indexed { fingerprint: tree::NO_FINGERPRINT, ..file }));
        }
        Ok(is_stored)
    }

    /// Stores a name if it has changed. Returns false if it must not be in the database.
    fn store(&mut self, root: &Root, name: &Path) -> anyhow::Result<bool> {
        for _ in 0..MAX_READS {
            self.progress.advance()?;
            let file = match root.inspect(name)? {
                Found::Present(file) => file,
                // Its stored version may still be right.
                Found::Skipped(Skip::Unreadable | Skip::MountPoint | Skip::Ignored) => return Ok(true),
                Found::Skipped(_) | Found::Missing => return Ok(false),
            };
            if let Some(parent) = name.parent().filter(|parent| !parent.as_os_str().is_empty()) {
                let has_parent = |table: &FileTable| {
                    table.version(&root.label, parent).map(|it| it.is_some_and(|it| it.is_dir()))
                };
                if !(has_parent(self.table)? || self.store(root, parent)? && has_parent(self.table)?) {
                    return Ok(false);
                }
            }
            wait_for_tick(&file)?;
            let stored = self.table.version(&root.label, name)?;
            let local = stored.map(|_| file.version(self.progress)).transpose()?;
            let version = match stored {
                Some(stored) if Some(stored) == local => stored,
                _ => {
                    self.begin(file.metadata.len())?;
                    self.replaced += usize::from(stored.map(|it| it.hash) != local.map(|it| it.hash));
                    self.table.write((&root.label, name), &file.metadata, file.content()?, self.progress)?
                }
            };
            root.index.set(name, Some(Indexed { fingerprint: tree::fingerprint(&file.metadata), version }));
            if !file.has_changed()? {
                break;
            }
        }
        Ok(true)
    }

    /// Makes sure that a transaction is open, with room for `bytes` more.
    fn begin(&mut self, bytes: u64) -> anyhow::Result<()> {
        if self.bytes > 0 && !self.has_room(self.bytes + bytes) {
            self.commit()?;
        }
        if !self.table.is_in_transaction() {
            self.progress.wait_for_node(|| self.table.execute("BEGIN IMMEDIATE"))?;
            self.position.verify(self.roots, self.table)?;
        }
        self.bytes += bytes.max(PAGE_BYTES);
        Ok(())
    }

    /// Whether the open transaction may grow to this size.
    fn has_room(&self, bytes: u64) -> bool {
        // A transaction that fills the disk leaves its pages in the WAL and in the log for a while.
        let fits = |root: &Root| {
            let disk = statvfs(&root.rules.databases);
            disk.is_ok_and(|disk| bytes <= disk.blocks_available() * disk.fragment_size() / SPACE_PER_BYTE)
        };
        bytes <= MAX_BATCH_BYTES
            || self.replaced > 0 && bytes <= self.max_atomic_bytes && self.roots.first().is_some_and(fits)
    }

    fn commit(&mut self) -> anyhow::Result<()> {
        // Files that have gone with their directory weren't deleted.
        self.roots.iter().try_for_each(Root::check_present).map_err(|error| Diverged(error.to_string()))?;
        if self.table.is_in_transaction() {
            self.table.compact(self.position.seq)?;
            let seq = self.table.last_change()?;
            self.progress.wait_for_node(|| self.table.execute("COMMIT"))?;
            (self.position.seq, self.position.is_confirmed, self.bytes) = (seq, true, 0);
        }
        self.roots.iter().for_each(|root| root.index.commit(self.position.seq));
        Ok(())
    }
}

fn shown(root: &Root, name: &Path) -> String {
    root.path.join(name).display().to_string()
}

fn is_disk_full(error: &anyhow::Error) -> bool {
    let code = error.chain().find_map(|cause| cause.downcast_ref::<rusqlite::Error>()?.sqlite_error_code());
    code == Some(rusqlite::ErrorCode::DiskFull)
}

/// Waits until a further write would change the file's fingerprint: the clock of its times advances in ticks.
fn wait_for_tick(LocalFile { metadata, .. }: &LocalFile) -> nix::Result<()> {
    for _ in 0..MAX_TICK_MS {
        let now = ClockId::CLOCK_REALTIME_COARSE.now()?;
        let age = (now.tv_sec() - metadata.ctime(), now.tv_nsec() - metadata.ctime_nsec());
        // A time that is far ahead has come from another clock.
        if metadata.is_dir() || age > (0, 0) || age.0 < -1 {
            break;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}
