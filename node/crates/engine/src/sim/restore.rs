//! Backs up a stopped node's directory and restores it later, as a file copy or a disk snapshot does. Also makes a
//! directory look as an earlier version would have left it.

use super::MAIN;
use super::pairs::State;
use super::raft::Entry;
use super::times::{self, FileTimes};
use super::world::{World, note};
use crate::node::manifest::Manifest;
use quire_node_core::command::DbId;
use quire_raft::simulation::{Disk, Log};
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// All that a node has on its disk.
pub(super) struct Backup {
    files: Vec<(PathBuf, Vec<u8>, FileTimes)>,
    disk: Disk,
    /// The simulated Raft's log for that disk.
    log: Vec<Entry>,
    synced: u64,
    commit: u64,
    durable: u64,
    ahead: u64,
    file_faults: BTreeSet<(u64, DbId, State)>,
}

fn files_in(dir: &Path) -> Vec<PathBuf> {
    let entries = [dir.to_owned(), dir.join("db")].into_iter().flat_map(std::fs::read_dir).flatten();
    let mut paths: Vec<_> =
        entries.filter_map(|entry| Some(entry.ok()?.path())).filter(|it| it.is_file()).collect();
    paths.sort();
    paths
}

fn restore_file((path, bytes, times): &(PathBuf, Vec<u8>, FileTimes), is_copied: bool) {
    std::fs::write(path, bytes).unwrap();
    let inode = std::fs::metadata(path).unwrap().ino();
    std::fs::File::open(path).and_then(|file| file.sync_all()).unwrap();
    times::set(inode, *times);
    if is_copied {
        times::change_ctime(inode);
    }
}

impl World {
    /// Whether a node is down, and no app has its files open.
    fn is_unused(&self, id: u64) -> bool {
        self.is_down(id) && !files_in(&self.node_dir(id)).iter().any(|path| self.is_attached(path))
    }

    pub(super) fn has_backup(&self, id: u64) -> bool {
        self.inner().members[&id].backup.is_some()
    }

    pub(super) fn back_up(&self, id: u64) {
        if !self.is_unused(id) {
            return;
        }
        let file = |path: PathBuf| {
            let times = times::of(std::fs::metadata(&path).unwrap().ino()).expect("a simulation");
            let bytes = std::fs::read(&path).unwrap();
            (path, bytes, times)
        };
        let files = files_in(&self.node_dir(id)).into_iter().map(file).collect();
        let file_faults = self.file_faults().open();
        note!(self, "node {id}: its directory is copied");
        let mut inner = self.inner();
        let member = inner.members.get_mut(&id).expect("a member");
        let disk = Log::open(&member.disk, id).expect("a log").crash(false, &mut |_| 0);
        let (replica, durable, ahead) = (&member.replica, member.durable, member.ahead);
        let (log, synced, commit) = (replica.log.clone(), replica.synced, replica.commit);
        member.backup = Some(Backup { files, disk, log, synced, commit, durable, ahead, file_faults });
    }

    pub(super) fn restore(&self, id: u64) {
        if !self.is_unused(id) || !self.may_corrupt(id) {
            return;
        }
        let Some(backup) = self.inner().members.get_mut(&id).and_then(|member| member.backup.take()) else {
            return;
        };
        // A program that copies files back can't restore their ctime; the snapshot of a disk does.
        let is_copied = self.rng(|rng| rng.chance(500));
        note!(
            self,
            "node {id}: its directory is restored, with {} entries; by copying: {is_copied}",
            backup.log.len()
        );
        files_in(&self.node_dir(id)).iter().for_each(|path| std::fs::remove_file(path).unwrap());
        backup.files.iter().for_each(|file| restore_file(file, is_copied));
        self.file_faults().restore(id, &backup.file_faults);
        if is_copied {
            // As after `touch`: the node can't always prove that the WAL is its own.
            self.file_faults().excuse(id);
        }
        self.forget_feed(id);
        let mut inner = self.inner();
        let member = inner.members.get_mut(&id).expect("a member");
        (member.durable, member.ahead) = (backup.durable, backup.ahead);
        let replica = &mut member.replica;
        replica.roll_back(backup.log, backup.synced, backup.commit);
        // The vote stays: no node can know of a vote that its disk has lost, and Raft is unsafe without it.
        let mut log = Log::open(&backup.disk, id).expect("a log");
        log.save_vote(replica.term, replica.voted.unwrap_or(0)).expect("a vote");
        member.disk = log.crash(false, &mut |_| 0);
    }

    /// Restores only the files of one database, which then lack commits that the manifest counts as durable.
    pub(super) fn restore_database(&self, id: u64) {
        if !self.is_unused(id) || !self.may_corrupt(id) {
            return;
        }
        let Some(database) = self.model().id_of(MAIN) else { return };
        let Some(backup) = self.inner().members.get_mut(&id).and_then(|member| member.backup.take()) else {
            return;
        };
        let path = self.database_path(id, MAIN);
        let belongs_to_database = |file: &Path| file.to_string_lossy().starts_with(&*path.to_string_lossy());
        // Without the `.boot` file, files torn by a power cut can't be distinguished from corrupt files.
        let is_torn =
            backup.files.iter().any(|(path, bytes, _)| path.ends_with(".boot") && bytes.starts_with(b"cut"));
        if is_torn || !backup.files.iter().any(|file| file.0 == path) {
            return;
        }
        note!(self, "node {id}: the files of {MAIN} are restored, as of {} entries", backup.log.len());
        for file in files_in(&self.node_dir(id)).iter().filter(|file| belongs_to_database(file)) {
            std::fs::remove_file(file).unwrap();
        }
        backup
            .files
            .iter()
            .filter(|file| belongs_to_database(&file.0))
            .for_each(|file| restore_file(file, false));
        let mut file_faults = self.file_faults();
        let then = backup.file_faults.iter().filter(|fault| (fault.0, fault.1) == (id, database));
        then.map(|fault| fault.2)
            .chain([State::Stale])
            .for_each(|state| file_faults.add(id, database, state));
    }

    /// Rewrites a stopped node's manifest without heads, so that its next start is an upgrade. That erases its epochs,
    /// which no real upgrade does, so it is left out if an archive needs them.
    pub(super) fn downgrade(&self, id: u64) {
        let path = self.node_dir(id).join("manifest");
        if self.is_down(id) && path.exists() && !self.profile.has_archive {
            note!(self, "node {id}: its manifest is that of an earlier version");
            Manifest { heads: None, ..Manifest::load(&path).expect("a manifest") }.store(&path).unwrap();
            self.file_faults().excuse(id);
        }
    }
}
