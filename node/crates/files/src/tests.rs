//! Two directories and a plain SQLite database: one directory is stored, and the other follows.

mod access;
#[path = "../../../../tests/golden/golden.rs"]
mod golden;
mod ignored;
mod open;
mod roles;
#[path = "../../../../tests/src/skip.rs"]
mod skip;

use super::acl;
use super::attributes::Accounts;
use super::baseline::{self, Baseline};
use super::extract::Extraction;
use super::progress::WorkProgress;
use super::root::Root;
use super::rules::Rules;
use super::sqlar::add_archive;
use super::store::ActiveStore;
use super::table::{FileTable, Owner};
use super::transaction::OwnerState;
use super::version::BLOCK_BYTES;
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use quire_raft::rng::{Rng, seed};
use rusqlite::Connection;
use rustix::fs::{FallocateFlags, fallocate};
use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use walkdir::WalkDir;

const BLOCK: usize = BLOCK_BYTES as usize;
const FORMAT_1: &str = include_str!("../../../../tests/golden/files-1.sql");

struct Pair {
    dir: tempfile::TempDir,
    table: FileTable,
    active: [Root; 1],
    store: ActiveStore,
    standby: Root,
    /// Without this, the standby compares all files.
    followed: Option<i64>,
    baseline: Option<Baseline>,
    progress: WorkProgress,
}

fn open_root(dir: &Path, machine: &str) -> Root {
    let (data_dir, top) = (dir.join(machine), dir.join(machine).with_extension("app"));
    [data_dir.join("db"), top.clone()].iter().for_each(|path| fs::create_dir_all(path).unwrap());
    let rules = Rules::new(std::slice::from_ref(&top), &["*.ignored".into()], None, &data_dir).unwrap();
    let mut root = Root::open("app", "uploads".into(), &top, Arc::new(rules)).unwrap();
    root.attach_index().unwrap();
    root
}

/// The attributes and the content of each name.
fn listing(top: &Path) -> BTreeMap<PathBuf, (String, Vec<u8>)> {
    let read = |entry: walkdir::DirEntry| {
        let (it, path) = (entry.metadata().unwrap(), entry.path());
        let acls = Vec::from_iter(acl::kinds(&it).iter().map(|kind| acl::read(path, kind).unwrap()));
        let attributes =
            format!("{:o} {}:{} {}.{} {acls:?}", it.mode(), it.uid(), it.gid(), it.mtime(), it.mtime_nsec());
        // Each machine's databases are beside its files.
        let databases = top.with_extension("").join("db");
        let target = fs::read_link(path)
            .map(|to| to.strip_prefix(databases).map_or(to.clone(), |it| Path::new("DB").join(it)));
        let target = target.map(|target| target.into_os_string().into_encoded_bytes());
        (
            path.strip_prefix(top).unwrap().to_owned(),
            (attributes, target.or_else(|_| fs::read(path)).unwrap_or_default()),
        )
    };
    WalkDir::new(top).into_iter().map(|entry| read(entry.unwrap())).collect()
}

fn assert_equal(expected: &Path, actual: &Path, context: &dyn std::fmt::Debug) {
    let (expected, actual) = (listing(expected), listing(actual));
    for name in expected.keys().chain(actual.keys()) {
        let [one, other] = [&expected, &actual].map(|all| all.get(name).map(|(it, bytes)| (it, bytes.len())));
        assert!(expected.get(name) == actual.get(name), "{name:?}: {one:?} and {other:?} after {context:#?}");
    }
}

fn bytes(rng: &mut Rng, size: usize) -> Vec<u8> {
    let mut bytes = rng.below(u64::MAX).to_le_bytes().repeat(size / 8 + 1);
    bytes.truncate(size);
    // Each block differs.
    bytes.iter_mut().step_by(BLOCK).enumerate().for_each(|(at, byte)| *byte = at as u8);
    bytes
}

impl Pair {
    fn new() -> Pair {
        Pair::open(tempfile::tempdir().unwrap())
    }

    /// Takes over the database `files.db`, whatever its format.
    fn open(dir: tempfile::TempDir) -> Pair {
        Pair::take_over(dir, false)
    }

    fn take_over(dir: tempfile::TempDir, is_last_owner: bool) -> Pair {
        let db = Connection::open(dir.path().join("files.db")).unwrap();
        db.execute_batch("PRAGMA synchronous = OFF").unwrap();
        let (table, progress) = (FileTable::new(db, true).unwrap().unwrap(), WorkProgress::default());
        let (active, standby) = ([open_root(dir.path(), "active")], open_root(dir.path(), "standby"));
        let mut known = None;
        baseline::restore(&mut known, &active[0], &table, is_last_owner, &progress).unwrap();
        if table.is_legacy().unwrap() {
            baseline::restore(&mut None, &standby, &table, false, &progress).unwrap();
            super::replica::convert(&active, &table).unwrap();
        }
        let owner = Owner { claim: 7, machine: "machine".into(), boot: "boot".into(), is_complete: true };
        table.set_owner("uploads", &owner).unwrap();
        table.record_takeover().unwrap();
        let position = OwnerState { claim: 7, seq: table.last_change().unwrap(), is_confirmed: true };
        let store = ActiveStore::new(vec![known.unwrap().watcher], position);
        let mut pair = Pair { dir, table, active, store, standby, followed: None, baseline: None, progress };
        pair.flush();
        pair
    }

    fn path(&self, name: &str) -> PathBuf {
        self.active[0].path.join(name)
    }

    fn flush(&mut self) {
        self.store.flush(&mut self.active, &self.table, &self.progress, false).unwrap();
    }

    fn maintain(&mut self) {
        while self.store.maintain(&self.active, &self.table, &self.progress).unwrap() {}
    }

    fn follow(&mut self) {
        let Pair { baseline: known, standby, table, progress, .. } = self;
        match self.followed.replace(table.last_change().unwrap()) {
            Some(seq) => baseline::follow(known, standby, table, seq, progress),
            None => {
                *known = None;
                baseline::restore(known, standby, table, false, progress)
            }
        }
        .unwrap();
    }

    fn check(&mut self, context: &dyn std::fmt::Debug) {
        self.flush();
        self.follow();
        assert_equal(&self.active[0].path, &self.standby.path, context);
        assert!(
            !self.standby.aside().exists(),
            "{:?} after {context:#?}",
            listing(&self.standby.aside()).keys()
        );
    }

    fn number(&self, sql: &str) -> i64 {
        self.table.number(sql).unwrap()
    }

    /// Runs a change, and returns how many rows of files it has changed, and how many bytes it has read and stored.
    fn cost(&mut self, change: impl FnOnce(&Pair)) -> [usize; 3] {
        // A file that counts as open is read twice if the flush begins within a tick of its change.
        self.set_lease_delay(std::time::Duration::ZERO);
        self.flush();
        let totals = |pair: &Pair| {
            [
                pair.progress.read_bytes.load(Relaxed) as usize,
                pair.number("SELECT ifnull(sum(length(data)), 0) FROM chunks") as usize,
            ]
        };
        let (seq, before) = (self.table.last_change().unwrap(), totals(self));
        change(self);
        self.check(&"a change");
        let rows = self.number(&format!("SELECT count(*) FROM nodes WHERE seq > {seq} AND parent NOT NULL"));
        [rows as usize, totals(self)[0] - before[0], totals(self)[1] - before[1]]
    }
}

/// One operation on few names, so that they collide. Most fail, as their names don't fit.
fn change_at_random(pair: &mut Pair, rng: &mut Rng, open: &mut Vec<File>) -> String {
    let mut name = || Vec::from_iter((0..=rng.below(3)).map(|_| rng.pick(&["a", "b", "c.log"]))).join("/");
    let (name, other) = (name(), name());
    let (path, to) = (pair.path(&name), pair.path(&other));
    let size = rng.pick(&[0, 1, 100, 40_000, BLOCK - 1, BLOCK, 2 * BLOCK + 7]);
    let (data, kind) = (bytes(rng, size), rng.below(16));
    let done = match kind {
        0 | 1 => fs::create_dir_all(&path),
        2 | 3 => fs::write(&path, data),
        4 => File::options().append(true).create(true).open(&path).map(|file| open.push(file)),
        5 => open.iter_mut().try_for_each(|file| file.write_all(&data)),
        // Nothing tells which file was written through a link that was never seen, or has been removed.
        14 => fs::hard_link(&path, &to).map(|()| pair.flush()),
        6 => {
            File::options().write(true).open(&path).and_then(|file| file.write_all_at(b"patch", size as u64))
        }
        7 => File::options().write(true).open(&path).and_then(|file| file.set_len(size as u64)),
        8 | 9 => fs::rename(&path, &to),
        10 => fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)),
        11 => path
            .metadata()
            .and_then(|it| fs::set_permissions(&path, Permissions::from_mode(it.mode() ^ 0o044))),
        12 => {
            let time = TimeSpec::new(rng.below(1 << 31) as i64, 123);
            let user = Some(rng.pick(&[33, 61_234]));
            // Only root can do that.
            let _ = lchown(&path, user, user);
            utimensat(AT_FDCWD, &path, &time, &time, UtimensatFlags::NoFollowSymlink).map_err(Into::into)
        }
        13 if rng.chance(300) => symlink("nowhere/at all", &path),
        13 if rng.chance(400) => symlink(pair.active[0].rules.databases.join(format!("{size}.db")), &path),
        13 => fs::rename(&path, pair.path("swapped"))
            .and_then(|()| fs::rename(&to, &path))
            .and_then(|()| fs::rename(pair.path("swapped"), &to)),
        _ => {
            open.clear();
            Ok(())
        }
    };
    open.retain(|file| file.metadata().unwrap().nlink() < 2);
    format!("{kind} {name} {other} {size}: {done:?}")
}

#[test]
fn a_standby_follows_random_changes() {
    let rng = &mut Rng::new(seed());
    for _ in 0..12 {
        let (mut pair, mut open, mut log) = (Pair::new(), Vec::new(), Vec::new());
        for _ in 0..150 {
            log.push(change_at_random(&mut pair, rng, &mut open));
            let step =
                rng.pick(&["flush", "flush", "check", "maintain", "compare all", "", "", "", "", "", "", ""]);
            match step {
                "flush" => pair.flush(),
                "check" => pair.check(&log),
                "maintain" => pair.maintain(),
                "compare all" => pair.followed = None,
                _ => continue,
            }
            log.push(step.into());
        }
        pair.check(&log);
        pair.maintain();
        let unused = "SELECT count(*) FROM chunks WHERE hash NOT IN (SELECT hash FROM extents)";
        assert_eq!(pair.number(unused), 0, "{log:#?}");
        assert_eq!(
            pair.number("SELECT count(*) FROM nodes") as usize,
            listing(&pair.path("")).len(),
            "{log:#?}"
        );
    }
}

/// Writes through a shared mapping, which causes no event.
fn write_mapped(file: &File, offset: usize, data: &[u8]) {
    use nix::libc::{MAP_FAILED, MAP_SHARED, PROT_WRITE, mmap, munmap};
    let size = offset + data.len();
    file.set_len(file.metadata().unwrap().len().max(size as u64)).unwrap();
    // SAFETY: the file and the new mapping have `size` bytes, and nothing else uses them.
    unsafe {
        let map = mmap(std::ptr::null_mut(), size, PROT_WRITE, MAP_SHARED, file.as_raw_fd(), 0);
        assert_ne!(map, MAP_FAILED);
        map.cast::<u8>().add(offset).copy_from(data.as_ptr(), data.len());
        munmap(map, size);
    }
}

#[test]
fn a_standby_follows_random_changes_of_sparse_files() {
    let (mut pair, rng, mut log) = (Pair::new(), &mut Rng::new(seed()), Vec::new());
    // Few contents, so that blocks return to earlier states, and occur in other files.
    let contents = [vec![0; 20 * BLOCK], vec![1; 20 * BLOCK], bytes(rng, 20 * BLOCK)];
    for _ in 0..200 {
        let (name, kind) = (rng.pick(&["a", "b"]), rng.below(9));
        let file = File::options().read(true).write(true).create(true).truncate(false).open(pair.path(name));
        let (file, size) = (file.unwrap(), rng.pick(&[1, 1, 4096, BLOCK - 1, BLOCK, 3 * BLOCK, 20 * BLOCK]));
        let offset = rng.below(24) * BLOCK_BYTES + rng.pick(&[0, 0, 1, 4096, BLOCK_BYTES - 1]);
        let data = &contents[rng.below(3) as usize][..size];
        match kind {
            0 | 1 => file.write_all_at(data, offset).unwrap(),
            2 => file.write_all_at(data, file.metadata().unwrap().len()).unwrap(),
            3 => write_mapped(&file, offset as usize, data),
            4 => file.set_len(offset).unwrap(),
            5 => fs::rename(pair.path(name), pair.path(rng.pick(&["a", "b"]))).unwrap(),
            _ => {
                let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                let mode = rng.pick(&[punch, punch, FallocateFlags::empty(), FallocateFlags::ZERO_RANGE]);
                // Not every file system has each mode.
                let _ = fallocate(&file, mode, offset, size as u64);
            }
        }
        drop(file);
        let step = rng.pick(&["check", "check", "flush", "maintain", ""]);
        log.push(format!("{kind} {name} {offset} {size} {step}"));
        match step {
            "check" => pair.check(&log),
            "flush" => pair.flush(),
            "maintain" => pair.maintain(),
            _ => {}
        }
    }
    pair.check(&log);
}

#[test]
fn holes_are_not_read() {
    let mut pair = Pair::new();
    let file = File::create(pair.path("f")).unwrap();
    file.set_len(64 * BLOCK_BYTES).unwrap();
    // The last block is always read.
    assert_eq!(
        pair.cost(move |_| file.write_all_at(b"data", 16 * BLOCK_BYTES).unwrap()),
        [1, 2 * BLOCK, BLOCK]
    );
}

#[test]
fn the_end_of_a_file_that_has_shrunk_is_not_a_hole() {
    let (file, mut size) = (tempfile::tempfile().unwrap(), 0);
    file.write_all_at(&vec![1; BLOCK], 0).unwrap();
    let visit = |block: super::chunks::FileExtent, _: Option<&[u8]>| {
        size += block.size;
        std::io::Result::Ok(())
    };
    super::blocks::scan(&file, 0..99 * BLOCK_BYTES, &WorkProgress::default(), |_| true, visit).unwrap();
    assert_eq!(size, BLOCK_BYTES);
}

#[test]
fn a_change_costs_what_has_changed() {
    let (mut pair, rng) = (Pair::new(), &mut Rng::new(seed()));
    let data = bytes(rng, 8 * BLOCK + 10);
    fs::create_dir(pair.path("d")).unwrap();
    fs::write(pair.path("d/f"), &data).unwrap();
    // A file's fingerprint counts once the clock has moved on.
    while pair.active[0].index.get(Path::new("d/f")).is_none_or(|it| it.fingerprint.changed.is_none()) {
        pair.check(&"the first file");
    }
    let inode = pair.standby.path.join("d/f").metadata().unwrap().ino();
    assert_eq!(pair.cost(|it| fs::rename(it.path("d"), it.path("e")).unwrap()), [1, 0, 0]);
    assert_eq!(pair.cost(|it| fs::rename(it.path("e/f"), it.path("f")).unwrap()), [2, 0, 0]);
    assert_eq!(
        pair.cost(|it| fs::set_permissions(it.path("f"), Permissions::from_mode(0o600)).unwrap()),
        [1, 0, 0]
    );
    let patch = |it: &Pair| {
        File::options().write(true).open(it.path("f")).unwrap().write_all_at(b"patch", 9).unwrap()
    };
    let reread = pair.progress.reread_bytes.load(Relaxed);
    assert_eq!(pair.cost(patch), [1, data.len(), BLOCK]);
    // An upload's steps grow with this.
    assert_eq!((pair.progress.reread_bytes.load(Relaxed) - reread) / BLOCK_BYTES, 7);
    let mut writer = hold_open(File::options().append(true).open(pair.path("f")).unwrap());
    assert_eq!(pair.cost(|_| writer.0.write_all(b"record").unwrap()), [1, data.len() + 6, 6]);
    drop(writer);
    assert_eq!(pair.standby.path.join("f").metadata().unwrap().ino(), inode);
    assert_eq!(
        pair.cost(|it| fs::write(it.path("copy"), fs::read(it.path("f")).unwrap()).unwrap()),
        [1, data.len() + 6, 16]
    );
}

/// In this order, each transaction of an import changes few pages of the hash indexes.
#[test]
fn small_chunks_are_written_in_the_order_of_their_hashes() {
    let mut pair = Pair::new();
    (0..500).for_each(|n| fs::write(pair.path(&n.to_string()), n.to_string()).unwrap());
    pair.check(&"the files");
    assert_eq!(
        pair.number("SELECT count(*) FROM chunks a JOIN chunks b ON b.id = a.id + 1 AND b.hash > a.hash"),
        499
    );
}

/// A descriptor that a child process shares, as if it were the app's.
struct HeldFile(File, Child);

fn hold_open(file: File) -> HeldFile {
    let child = Command::new("cat").stdin(Stdio::piped()).stdout(file.try_clone().unwrap()).spawn().unwrap();
    HeldFile(file, child)
}

impl Drop for HeldFile {
    fn drop(&mut self) {
        self.1.wait().unwrap();
    }
}

#[test]
fn a_large_open_file_is_read_again_unless_it_has_only_grown() {
    let (mut pair, rng) = (Pair::new(), &mut Rng::new(seed()));
    let mut upload = hold_open(File::create(pair.path("f")).unwrap());
    upload.0.write_all(&bytes(rng, 65 * BLOCK)).unwrap();
    assert_eq!(pair.cost(|_| upload.0.write_all(b"more").unwrap()), [1, 4, 4]);
    assert_eq!(pair.cost(|_| upload.0.write_all_at(b"patch", 9 * BLOCK_BYTES).unwrap())[2], BLOCK);
    upload.0.write_all_at(b"patch", 20 * BLOCK_BYTES).unwrap();
    upload.0.write_all(b"end").unwrap();
    pair.flush();
    drop(upload);
    pair.check(&"the close");

    let store = hold_open(File::options().write(true).open(pair.path("f")).unwrap());
    [30, 66].iter().for_each(|block| store.0.write_all_at(b"page", block * BLOCK_BYTES).unwrap());
    pair.check(&"writes at offsets");
}

#[test]
fn all_hard_links_of_a_file_change() {
    let mut pair = Pair::new();
    fs::write(pair.path("a"), "first").unwrap();
    fs::hard_link(pair.path("a"), pair.path("b")).unwrap();
    pair.check(&"the link");
    pair.flush();
    fs::write(pair.path("a"), "the second").unwrap();
    pair.store.flush(&mut pair.active, &pair.table, &pair.progress, true).unwrap();
    pair.follow();
    assert_eq!(fs::read(pair.standby.path.join("b")).unwrap(), b"the second");

    // A write is stored even if its link is removed before the next flush.
    while pair.active[0].index.get(Path::new("b")).is_none_or(|it| it.fingerprint.changed.is_none()) {
        pair.flush();
    }
    (0..2).for_each(|_| pair.flush());
    fs::write(pair.path("a"), "third").unwrap();
    fs::remove_file(pair.path("a")).unwrap();
    pair.check(&"the removal");
}

#[test]
fn a_hole_takes_no_space_on_a_standby() {
    let mut pair = Pair::new();
    fs::write(pair.path("f"), "data").unwrap();
    pair.check(&"the file");
    File::options().write(true).open(pair.path("f")).unwrap().set_len(32 * BLOCK_BYTES).unwrap();
    pair.check(&"the hole");
    assert!(pair.standby.path.join("f").metadata().unwrap().blocks() * 512 <= 4 * BLOCK_BYTES);
}

#[test]
fn deleted_files_give_their_space_back() {
    let (mut pair, rng) = (Pair::new(), &mut Rng::new(seed()));
    (0..8).for_each(|n| fs::write(pair.path(&n.to_string()), bytes(rng, 4 * BLOCK)).unwrap());
    pair.flush();
    (0..4).for_each(|n| fs::remove_file(pair.path(&n.to_string())).unwrap());
    pair.flush();
    pair.maintain();
    let size = pair.dir.path().join("files.db").metadata().unwrap().len();
    assert!(size < 16 * BLOCK_BYTES * 14 / 10, "{size}");
    pair.check(&"the vacuum");
}

#[test]
fn only_what_is_ignored_or_quires_own_is_skipped() {
    let mut pair = Pair::new();
    let names = [
        "d/.quire-files",
        "d/.quire-part",
        "d/lost+found",
        "d/node_modules",
        "d/x.before-quire",
        "d/x.lock",
        "d/x.pid",
    ];
    fs::create_dir_all(pair.path("d/__pycache__")).unwrap();
    symlink(pair.dir.path().join("active/db/app.db"), pair.path("app.db")).unwrap();
    fs::write(pair.dir.path().join("active/db").join(quire_vfs::gate::MARKER), "").unwrap();
    for name in names.iter().chain(&[".quire-part", "app.db.before-quire", "d/x.ignored"]) {
        fs::write(pair.path(name), "x").unwrap();
    }
    nix::unistd::mkfifo(&pair.path("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    pair.flush();
    let stored = Vec::from_iter(pair.table.files("uploads").unwrap().into_keys().skip(3));
    assert_eq!(stored, names.map(PathBuf::from));
    let (skipped, _) = pair.active[0].rules.skipped();
    assert_eq!(
        Vec::from_iter(skipped.iter().map(|file| Path::new(&file.path))),
        [".quire-part", "pipe"].map(|name| pair.path(name))
    );

    // An ignored file doesn't keep a deleted directory on the standby, from where a failback would store it again.
    pair.follow();
    fs::write(pair.standby.path.join("d/y.ignored"), "kept").unwrap();
    fs::remove_dir_all(pair.path("d")).unwrap();
    pair.flush();
    pair.follow();
    assert!(!pair.standby.path.join("d").exists());
    assert!(listing(&pair.standby.aside()).values().any(|(_, content)| content == b"kept"));
}

#[test]
fn a_directory_that_the_app_replaces_is_stored_unless_it_is_a_placeholder() {
    let mut pair = Pair::new();
    let (top, old) = (pair.path(""), pair.dir.path().join("old"));
    fs::write(pair.path("a"), "a").unwrap();
    pair.check(&"a file");
    fs::remove_dir_all(&top).unwrap();
    fs::create_dir(&top).unwrap();
    pair.check(&"an empty directory");
    fs::rename(&top, &old).unwrap();
    fs::create_dir(&top).unwrap();
    fs::write(pair.path("b"), "b").unwrap();
    pair.check(&"another directory");
    fs::rename(&top, &old).unwrap();
    fs::create_dir(&top).unwrap();
    let error = pair.store.flush(&mut pair.active, &pair.table, &pair.progress, true).unwrap_err();
    assert!(error.is::<super::transaction::Diverged>(), "{error}");
    assert!(pair.table.files("uploads").unwrap().contains_key(Path::new("b")));
}

#[test]
fn another_app_cannot_take_a_directory_that_was_replaced() {
    let mut pair = Pair::new();
    let top = pair.path("");
    pair.active[0].try_lock().unwrap();
    fs::remove_dir_all(&top).unwrap();
    fs::create_dir(&top).unwrap();
    pair.flush();
    let other = Root::open("other", "uploads".into(), &top, pair.active[0].rules.clone()).unwrap();
    assert_eq!(other.try_lock().unwrap_err().to_string(), "it belongs to another app");
}

#[test]
fn a_commit_whose_outcome_was_unknown_is_not_repeated() {
    let mut pair = Pair::new();
    let (before, top) = (pair.store.position, pair.active[0].index.get(Path::new("")));
    fs::write(pair.path("a"), "a").unwrap();
    pair.flush();
    pair.store.position = before;
    pair.active[0].index.set(Path::new(""), top);
    pair.active[0].index.set(Path::new("a"), None);
    fs::write(pair.path("a"), "again").unwrap();
    pair.check(&"a lost response");
    assert_eq!(pair.number("SELECT count(*) FROM nodes"), 2);
}

#[test]
fn a_backup_is_an_archive_and_can_be_restored() {
    let (mut pair, rng) = (Pair::new(), &mut Rng::new(seed()));
    let large = bytes(rng, 3 * BLOCK + 5);
    fs::create_dir(pair.path("d")).unwrap();
    for (name, content) in [("d/large", &large[..]), ("copy", &large), ("empty", b""), ("small", b"small")] {
        fs::write(pair.path(name), content).unwrap();
    }
    symlink("small", pair.path("link")).unwrap();
    pair.flush();
    let restored = tempfile::tempdir().unwrap();
    let backup = restored.path().join("files.db");
    fs::copy(pair.dir.path().join("files.db"), &backup).unwrap();
    // A restored backup may be saved again before its members are split.
    (0..2).for_each(|_| add_archive(&backup).unwrap());
    let sql = "SELECT data, (SELECT count(*) FROM sqlar), (SELECT count(*) FROM chunks) FROM sqlar WHERE name = 'uploads/d/large'";
    let row = Connection::open(&backup).unwrap().query_one(sql, [], |row| row.try_into());
    assert!(row == Ok((large, 6, 0)));
    let extracted = restored.path().join("extracted");
    Extraction::from_backup(&backup, Path::new("uploads/d")).unwrap().write(&extracted, false).unwrap();
    assert_equal(&pair.path("d"), &extracted, &"the extraction");

    let mut restored = Pair::open(restored);
    assert_equal(&pair.path(""), &restored.path(""), &"the restore");
    // A standby can begin at any step.
    while restored.table.split_member().unwrap().is_some() {
        fs::remove_file(restored.standby.path.join("copy")).unwrap_or_default();
        restored.followed = None;
        restored.check(&"a step of the split");
    }
    assert_eq!(restored.number("SELECT count(*) FROM chunks"), 5);
}

/// Even `--force` replaces no link. An old WAL is set aside so that it can't change the extracted database.
#[test]
fn an_extraction_replaces_no_link_and_keeps_no_wal() {
    let mut pair = Pair::new();
    Connection::open(pair.path("a.db")).unwrap().execute_batch("CREATE TABLE t(x)").unwrap();
    pair.flush();
    let path = |name| pair.dir.path().join(name);
    let extraction = Extraction::from_backup(&path("files.db"), Path::new("uploads/a.db")).unwrap();
    symlink("out.db", path("link")).unwrap();
    assert!(format!("{:#}", extraction.write(&path("link"), true).unwrap_err()).contains("this is a link"));
    nix::unistd::mkfifo(&path("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    assert!(format!("{:#}", extraction.write(&path("pipe"), true).unwrap_err()).contains("a pipe"));
    fs::write(path("out.db-wal"), "commits").unwrap();
    extraction.write(&path("out.db"), true).unwrap();
    assert_eq!(
        (path("out.db-wal").exists(), fs::read(path("out.db-wal.before-quire")).unwrap()),
        (false, b"commits".into())
    );
}

#[test]
fn an_extraction_keeps_the_files_of_a_private_directory_private() {
    let mut pair = Pair::new();
    fs::create_dir(pair.path("keys")).unwrap();
    ["keys/key", "public"].iter().for_each(|name| fs::write(pair.path(name), name).unwrap());
    let out = tempfile::tempdir().unwrap();
    let chmod = |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    chmod(out.path(), 0o755);
    for (name, mode) in [("", 0o751), ("keys", 0o700), ("keys/key", 0o644), ("public", 0o644)] {
        chmod(&pair.path(name), mode);
    }
    pair.flush();
    for (from, to) in [("uploads/keys/key", "key"), ("uploads/public", "public"), ("uploads", "all")] {
        let extraction = Extraction::from_backup(&pair.dir.path().join("files.db"), Path::new(from)).unwrap();
        extraction.write(&out.path().join(to), false).unwrap();
    }
    let mode = |name| out.path().join(name).metadata().unwrap().mode() & 0o777;
    assert_eq!(
        ["key", "public", "all", "all/keys", "all/keys/key"].map(mode),
        [0o600, 0o644, 0o751, 0o700, 0o644]
    );
}

/// This holds for a single database and for a directory, even if another name sorts between the database and its WAL.
#[test]
fn a_database_is_extracted_with_its_wal() {
    let mut pair = Pair::new();
    let app = Connection::open(pair.path("w.db")).unwrap();
    app.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE t(x); INSERT INTO t VALUES (1)").unwrap();
    fs::copy(pair.path("w.db"), pair.path("w.db-backup")).unwrap();
    pair.flush();
    let path = |name| pair.dir.path().join(name);
    for (stored, to, database) in [("uploads/w.db", "one.db", "one.db"), ("uploads", "all", "all/w.db")] {
        let extraction = Extraction::from_backup(&path("files.db"), Path::new(stored)).unwrap();
        assert!(extraction.write(&path(to), false).unwrap().existing.is_empty());
        assert_eq!(
            Connection::open(path(database)).unwrap().query_one("SELECT x FROM t", [], |row| row.get(0)),
            Ok(1)
        );
    }
}

#[test]
fn both_formats_can_be_browsed() {
    let dir = tempfile::tempdir().unwrap();
    let database = dir.path().join("files.db");
    Connection::open(&database).unwrap().execute_batch(FORMAT_1).unwrap();
    let open = || super::browse::StoredFiles::open(Connection::open(&database).unwrap()).unwrap().unwrap();
    let read = |path: &str| {
        let mut content = Vec::new();
        open().copy(path.as_bytes(), &mut content).map(|()| content).map_err(|error| error.to_string())
    };
    let check = || {
        let names = |path: &str, after: &str, search, limit| {
            let entries = open().list(path.as_bytes(), after.as_bytes(), search, limit).unwrap();
            Vec::from_iter(entries.into_iter().map(|entry| String::from_utf8(entry.name).unwrap())).join(" ")
        };
        assert_eq!([names("", "", "", 9), names("uploads", "", "", 9)], ["uploads", "a"]);
        let pages = [("", "", 9), ("", "", 1), ("file", "", 9), ("", "IN", 9)];
        let pages = pages.map(|(after, search, limit)| names("uploads/a", after, search, limit));
        assert_eq!(pages, ["file link", "file", "link", "link"]);
        assert_eq!(open().file(b"uploads/a/file").unwrap().modified, 1_777_630_830_000);
        assert_eq!(read("uploads/a/file").unwrap(), b"content");
        for path in ["", "uploads/a", "uploads/a/link", "uploads/deleted", "uploads/a/../a/file"] {
            assert!(read(path).unwrap_err().contains("there is no"), "{path}");
        }
    };
    check();
    let mut pair = Pair::open(dir);
    check();
    let content = bytes(&mut Rng::new(1), 2 * BLOCK + 5);
    for size in [0, BLOCK, 2 * BLOCK, content.len()] {
        fs::write(pair.path("large"), &content[..size]).unwrap();
        pair.flush();
        assert!(read("uploads/large").unwrap() == content[..size], "{size}");
    }
    // Each extent still matches its own hash.
    pair.table.execute(&format!("UPDATE extents SET start = -1 WHERE start = {BLOCK}")).unwrap();
    assert!(read("uploads/large").unwrap_err().contains("doesn't match its hash"));
}

#[test]
fn format_1_is_read_and_converted() {
    let dir = tempfile::tempdir().unwrap();
    Connection::open(dir.path().join("files.db")).unwrap().execute_batch(FORMAT_1).unwrap();
    let extraction = Extraction::from_backup(&dir.path().join("files.db"), Path::new("uploads")).unwrap();
    extraction.write(&dir.path().join("out"), false).unwrap();
    assert_eq!(fs::read(dir.path().join("out/a/link")).unwrap(), b"content");
    // Version 0.3.0 has skipped one of these.
    let top = dir.path().join("active.app");
    fs::create_dir(&top).unwrap();
    ["server.log", "stale"].iter().for_each(|name| fs::write(top.join(name), name).unwrap());
    let mut pair = Pair::open(dir);
    assert_eq!(pair.number("SELECT count(*) FROM sqlite_schema WHERE name IN ('changes', 'directories')"), 0);
    assert!(pair.table.descends_from(42, 5).unwrap());
    pair.check(&"the conversion");
    pair.maintain();
    assert_eq!(pair.number("SELECT count(*) FROM sqlite_schema WHERE name = 'sqlar'"), 0);
    assert_eq!(pair.number("PRAGMA auto_vacuum"), 2);
    fs::remove_dir_all(pair.standby.path.join("a")).unwrap();
    pair.followed = None;
    pair.check(&"the split");
    let read = |name| fs::read_to_string(pair.standby.path.join(name)).ok();
    assert_eq!(
        ["a/link", "server.log", "stale"].map(read),
        [Some("content".into()), Some("server.log".into()), None]
    );
    let file = pair.path("a/file").metadata().unwrap();
    assert_eq!((file.mode(), file.mtime()), (0o100_750, 1_777_630_830));
}

#[test]
fn golden_converted_files() {
    let open = |sql: &str| {
        let dir = tempfile::tempdir().unwrap();
        Connection::open(dir.path().join("files.db")).unwrap().execute_batch(sql).unwrap();
        Pair::open(dir)
    };
    let mut pair = open(FORMAT_1);
    pair.maintain();
    // These differ in each run, or depend on the umask.
    let fixed = "UPDATE nodes SET mtime_ns = 1777630830000000001, seq = 9; UPDATE takeovers SET token = 42;
                 UPDATE nodes SET mode = 16872 WHERE parent IS NULL";
    pair.table.execute(fixed).unwrap();
    pair.table.execute("DROP TABLE IF EXISTS acls").unwrap();
    let kept = golden::golden("files-2-converted.sql", dump(&pair.table.db).as_bytes());

    let mut pair = open(str::from_utf8(&kept).unwrap());
    let pid = pair.path("a/server.pid");
    fs::write(&pid, "1").unwrap();
    pair.flush();
    assert!(!pair.table.files("uploads").unwrap().contains_key(Path::new("a/server.pid")));
    assert_eq!(pair.active[0].rules.excluded(), [pid.to_str().unwrap()]);
    fs::rename(pid, pair.path("a/renamed")).unwrap();
    pair.check(&"the rename");
    assert_eq!(pair.active[0].rules.excluded(), [""; 0]);
}

/// Statements that create a database with the same version, schema and rows. Its bytes depend on SQLite's version.
fn dump(db: &Connection) -> String {
    let lines = |sql: &str| -> Vec<String> {
        db.prepare(sql).unwrap().query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
    };
    let mut all = lines("SELECT 'PRAGMA user_version = ' || user_version FROM pragma_user_version");
    all.extend(lines("SELECT 'PRAGMA application_id = ' || application_id FROM pragma_application_id"));
    all.extend(lines("SELECT sql FROM sqlite_schema WHERE name NOT LIKE 'sqlite%'"));
    for table in lines("SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite%'") {
        let values = lines(&format!("SELECT 'quote(' || name || ')' FROM pragma_table_info('{table}')"));
        let values = values.join(" || ', ' || ");
        all.extend(lines(&format!("SELECT 'INSERT INTO {table} VALUES (' || {values} || ')' FROM {table}")));
    }
    all.join(";\n") + ";\n"
}

#[test]
fn golden_files() {
    let mut pair = Pair::new();
    fs::create_dir(pair.path("a")).unwrap();
    ["a/file", "deleted"].iter().for_each(|name| fs::write(pair.path(name), name).unwrap());
    symlink("file", pair.path("a/link")).unwrap();
    symlink(pair.active[0].rules.databases.join("shop.db"), pair.path("app.db")).unwrap();
    for name in ["", "a", "a/file"] {
        fs::set_permissions(pair.path(name), Permissions::from_mode(0o750)).unwrap();
    }
    pair.flush();
    File::options().append(true).open(pair.path("a/file")).unwrap().write_all(b", appended").unwrap();
    fs::remove_file(pair.path("deleted")).unwrap();
    pair.flush();
    // These differ in each run.
    let fixed = "UPDATE nodes SET mtime_ns = 1777630830000000001, seq = 3; UPDATE takeovers SET token = 42;
                 UPDATE nodes SET user = 'www-data:33', grp = ':61234' WHERE name = CAST('link' AS BLOB)";
    pair.table.execute(fixed).unwrap();
    // Without this table, the database is as version 0.4.0 writes it.
    pair.table.execute("DROP TABLE acls").unwrap();
    let kept = golden::golden("files-2.sql", dump(&pair.table.db).as_bytes());

    let dir = tempfile::tempdir().unwrap();
    Connection::open(dir.path().join("files.db"))
        .unwrap()
        .execute_batch(str::from_utf8(&kept).unwrap())
        .unwrap();
    let pair = Pair::open(dir);
    assert_eq!(fs::read(pair.path("a/link")).unwrap(), b"a/file, appended");
    assert_eq!(fs::read_link(pair.path("app.db")).unwrap(), pair.active[0].rules.databases.join("shop.db"));
    let file =
        Accounts::new().attributes(&pair.path("a/file"), &pair.path("a/file").metadata().unwrap()).unwrap();
    assert_eq!((file.mode, file.modified), (0o100_750, 1_777_630_830_000_000_001));
}
