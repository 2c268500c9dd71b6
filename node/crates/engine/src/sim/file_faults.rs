//! Faults of database files: flipped bits, removed files, and changes while the node is down.
//!
//! A majority of the nodes is always left intact, as nothing can repair a page that every replica has lost.

use super::ledger::{PAGE, UNREAD};
use super::model::{Version, checksum};
use super::pairs::State;
use super::world::{World, note};
use super::{disk, times};
use crate::db::database::scrub;
use crate::db::storage::side_file::SideFile;
use quire_node_core::command::DbId;
use quire_node_util::files::beside;
use quire_vfs::format::PageNo;
use quire_vfs::format::checksum::DbChecksum;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags};
use std::collections::BTreeSet;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;

/// The faults that were injected into files.
#[derive(Debug, Default)]
pub(super) struct FileFaults {
    /// The active faults, by node and database. Each stays until its replica is seen to be intact again.
    open: BTreeSet<(u64, DbId, State)>,
    /// Nodes that ever had a fault.
    nodes: BTreeSet<u64>,
    /// Each corrupt page, with its node.
    corrupt: Vec<(u64, Vec<u8>)>,
    /// Corrupt replicas that a scrub has found.
    detected: BTreeSet<(u64, DbId)>,
    /// The checksum of the database before and after each offline change.
    edits: Vec<(DbChecksum, DbChecksum)>,
}

impl FileFaults {
    pub(super) fn add(&mut self, node: u64, id: DbId, state: State) {
        self.open.insert((node, id, state));
        if state == State::Corrupt {
            self.detected.remove(&(node, id));
        }
        self.excuse(node);
    }

    /// From now on, the node may have to fence a replica.
    pub(super) fn excuse(&mut self, node: u64) {
        self.nodes.insert(node);
    }

    pub(super) fn heal(&mut self, node: u64, id: DbId) {
        self.open.retain(|fault| (fault.0, fault.1) != (node, id));
        self.detected.remove(&(node, id));
    }

    pub(super) fn retain(&mut self, exists: impl Fn(DbId) -> bool) {
        self.open.retain(|fault| exists(fault.1));
    }

    pub(super) fn of(&self, node: u64, id: DbId) -> impl Iterator<Item = State> {
        self.open.iter().filter(move |fault| (fault.0, fault.1) == (node, id)).map(|fault| fault.2)
    }

    pub(super) fn open(&self) -> BTreeSet<(u64, DbId, State)> {
        self.open.clone()
    }

    /// Replaces the faults of a node by those of a backup of its directory.
    pub(super) fn restore(&mut self, node: u64, then: &BTreeSet<(u64, DbId, State)>) {
        self.open.retain(|fault| fault.0 != node);
        self.open.extend(then.iter().filter(|fault| fault.0 == node));
        self.detected.retain(|replica| replica.0 != node);
    }

    pub(super) fn had_fault(&self, node: u64) -> bool {
        self.nodes.contains(&node)
    }

    pub(super) fn has_removed_files(&self, node: u64) -> bool {
        self.open.iter().any(|fault| (fault.0, fault.2) == (node, State::Removed))
    }

    pub(super) fn is_corrupt(&self, node: u64, image: &[u8]) -> bool {
        self.corrupt.iter().any(|(of, corrupt)| *of == node && corrupt == image)
    }

    /// Checks a transaction that no app has written: it must be offline changes that were made on the state before it.
    pub(super) fn explain(&self, before: &Version, after: &Version) -> Result<(), &'static str> {
        if self.corrupt.iter().any(|(_, image)| after.pages.contains(image)) {
            return Err("commits a corrupt page");
        }
        let mut state = after.checksum;
        for (from, to) in self.edits.iter().rev() {
            if *to == state {
                state = *from;
                if state == before.checksum {
                    return Ok(());
                }
            }
        }
        match state == after.checksum {
            true => Err("commits a state that no program has written"),
            false => Err("commits an offline change of an older state, and undoes the commits since"),
        }
    }
}

impl World {
    /// Whether a majority stays intact if this node's files are corrupted.
    pub(super) fn may_corrupt(&self, node: u64) -> bool {
        let mut faulty: BTreeSet<_> = self.file_faults().open.iter().map(|fault| fault.0).collect();
        let members = &self.inner().members;
        faulty.extend(
            members.iter().filter(|(_, member)| member.replica.restored.is_some()).map(|(id, _)| *id),
        );
        faulty.insert(node);
        faulty.len() <= members.len() / 2
    }

    /// The database that a node has under this name, if its files may be corrupted now.
    fn victim(&self, node: u64, name: &str) -> Option<DbId> {
        let path = self.database_path(node, name);
        let (id, _) = SideFile::identify(&path).ok()??;
        (path.exists() && self.may_corrupt(node)).then_some(id)
    }
}

/// Flips a bit in a database file, without changing its timestamps.
pub(super) fn corrupt(world: &World, node: u64, name: &str) {
    let Some(id) = world.victim(node, name) else { return };
    // A flipped bit is indistinguishable from a part of an offline change that the node has yet to see.
    if world.file_faults().of(node, id).any(|state| matches!(state, State::Edited | State::Removed)) {
        return;
    }
    let path = world.database_path(node, name);
    let page = world.rng(|rng| PageNo(UNREAD.start + rng.below(UNREAD.len() as u64) as u32));
    if std::fs::metadata(&path).map_or(0, |metadata| metadata.len()) < u64::from(page.0 * PAGE) {
        return;
    }
    let (mut image, at) = (vec![0; PAGE as usize], u64::from((page.0 - 1) * PAGE));
    disk::unnoticed(|| {
        let file = std::fs::File::options().read(true).write(true).open(&path).unwrap();
        file.read_exact_at(&mut image, at).unwrap();
        world.rng(|rng| image[rng.index(PAGE as usize)] ^= 1 << rng.below(8));
        file.write_all_at(&image, at).unwrap();
    });
    note!(world, "node {node}: a bit flips in page {page} of {name}");
    let mut file_faults = world.file_faults();
    file_faults.add(node, id, State::Corrupt);
    file_faults.corrupt.push((node, image));
}

/// Scrubs a database on a node. Returns whether the replica is fenced afterwards.
pub(super) async fn scrub(world: &Arc<World>, node: u64, id: DbId) -> bool {
    let Some(live) = world.live(node) else { return false };
    let (registry, world) = (live.node.registry().clone(), world.clone());
    let scrubbing = live.node.spawn(async move {
        let Ok(Some(database)) = registry.open(id).await else { return false };
        if database.unreadable().is_some() {
            return false;
        }
        let _ = scrub::piece(&database, PageNo(1)).await;
        let Some(why) = database.fenced() else { return false };
        note!(world, "node {node}: after a scrub, {} is fenced: {why}", database.name);
        if why.contains("changed or corrupt") {
            world.file_faults().detected.insert((node, id));
        }
        true
    });
    drop(live);
    scrubbing.await.unwrap_or(false)
}

/// Removes one of the files of a database that its node has open.
pub(super) fn remove(world: &World, node: u64, name: &str) {
    let Some(id) = world.victim(node, name) else { return };
    let Some(database) = world.live(node).and_then(|live| live.node.registry().get(id)) else { return };
    let suffix = world.rng(|rng| rng.pick(&["-shm", "-shm", "-wal", "-quire", ""]));
    if std::fs::remove_file(beside(database.path(), suffix)).is_ok() {
        note!(world, "node {node}: {name}.db{suffix} is removed");
        world.file_faults().add(node, id, State::Removed);
        // Sometimes request a repair, as an app's open does. Otherwise the node detects the loss itself.
        if world.rng(|rng| rng.chance(500)) {
            database.storage.request_repair();
        }
    }
}

/// Changes the ctime of a database's files, as `chown -R` does.
pub(super) fn touch(world: &World, node: u64, name: &str) {
    let Some(id) = world.victim(node, name) else { return };
    let path = world.database_path(node, name);
    for suffix in ["", "-wal", "-quire"] {
        std::fs::metadata(beside(&path, suffix))
            .iter()
            .for_each(|metadata| times::change_ctime(metadata.ino()));
    }
    note!(world, "node {node}: the ctime of {name} changes");
    world.file_faults().add(node, id, State::CtimeChanged);
}

/// Opens a stopped node's database with stock SQLite, which usually writes to the database, and is sometimes killed
/// before closing it.
pub(super) fn edit(world: &World, node: u64, name: &str) {
    let path = world.database_path(node, name);
    let Some(id) = world.victim(node, name).filter(|_| world.is_down(node) && !world.is_attached(&path))
    else {
        return;
    };
    if world.file_faults().has_removed_files(node) {
        return;
    }
    let Some(before) = stock_pages(world, &path) else { return };
    {
        // Corruption that no scrub has found is indistinguishable from a part of the change.
        let file_faults = world.file_faults();
        if before.iter().any(|image| file_faults.is_corrupt(node, image))
            && !file_faults.detected.contains(&(node, id))
        {
            return;
        }
    }
    let (writes, is_killed, value) = world.rng(|rng| (rng.chance(850), rng.chance(300), rng.below(1 << 31)));
    let edited = stock(&path).and_then(|connection| {
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, is_killed)?;
        if writes { connection.pragma_update(None, "user_version", value as i32) } else { Ok(()) }
    });
    note!(world, "node {node}: stock SQLite opens {name}; writes: {writes}, killed: {is_killed}: {edited:?}");
    let after = stock_pages(world, &path);
    let mut file_faults = world.file_faults();
    file_faults.add(node, id, State::Edited);
    file_faults.edits.extend(after.map(|after| (checksum(&before), checksum(&after))));
}

fn stock(path: &Path) -> rusqlite::Result<Connection> {
    let connection = Connection::open_with_flags_and_vfs(path, OpenFlags::SQLITE_OPEN_READ_WRITE, "unix")?;
    connection.query_row("PRAGMA user_version", [], |_| Ok(()))?;
    Ok(connection)
}

/// The pages that stock SQLite finds in a database file and its WAL. Reads a copy.
fn stock_pages(world: &World, path: &Path) -> Option<Vec<Vec<u8>>> {
    let scratch = tempfile::tempdir_in(world.node_dir(1).parent()?).ok()?;
    let copy = scratch.path().join("copy.db");
    for suffix in ["", "-wal"] {
        if let Ok(bytes) = std::fs::read(beside(path, suffix)) {
            std::fs::write(beside(&copy, suffix), bytes).ok()?;
        }
    }
    drop(stock(&copy).ok()?);
    Some(std::fs::read(&copy).ok()?.chunks(PAGE as usize).map(<[u8]>::to_vec).collect())
}
