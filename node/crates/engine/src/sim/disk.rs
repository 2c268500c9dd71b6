//! The effect of a power cut on database files. What a program writes is on the disk once the file was synced; until
//! then, each sector of each write may independently survive or be lost.
//!
//! The files are real ones, in memory. For each file with unsynced changes, this module records its content when it was
//! last synced, and what was done to it since. To do so, it overrides the libc functions with which this test program's
//! SQLite and standard library write files. The overrides perform each operation, and record it.
//!
//! Power may be cut at any change. From then on the disk ignores all operations, and the node crashes as soon as its
//! running work blocks.

use super::{threads, times};
use nix::libc::{self, c_char, c_int, c_uint, c_void, off_t, size_t, ssize_t};
use quire_raft::rng::Rng;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::CStr;
use std::os::fd::{BorrowedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The unit of atomic writes, in bytes.
const SECTOR: usize = 512;
/// Suffixes of the tracked files: databases, their side files, and incoming states.
const KINDS: [&str; 3] = [".db", ".db-quire", ".db-incoming"];

#[derive(Debug)]
enum Change {
    Write { at: usize, bytes: Vec<u8> },
    Resize(usize),
}

/// A file with unsynced changes.
#[derive(Debug)]
struct Unsynced {
    synced: Vec<u8>,
    changes: Vec<Change>,
    /// The file's timestamps when it was synced, and after the last of these changes.
    times: [Option<times::FileTimes>; 2],
}

#[derive(Debug, Default)]
struct Disks {
    dir: PathBuf,
    /// The node that owns each file, by inode; `None` for untracked files.
    nodes: BTreeMap<u64, Option<u64>>,
    files: BTreeMap<u64, Unsynced>,
    /// For untracked files, such as WALs: how many bytes at their beginning are synced, and unchanged since.
    prefixes: BTreeMap<u64, usize>,
    /// A scheduled power cut: the node, and the number of changes that remain before it.
    due: Option<(u64, u64)>,
    /// The node whose machine has lost power.
    cut: Option<u64>,
}

thread_local! {
    static DISKS: RefCell<Option<Disks>> = const { RefCell::new(None) };
}

/// Starts to track this thread's writes to the files in `dir/nN/db`.
pub(super) fn begin(dir: &Path) {
    DISKS.set(Some(Disks { dir: dir.to_owned(), ..Disks::default() }));
    times::begin();
}

pub(super) fn end() {
    DISKS.take();
    times::end();
}

/// Changes files as a faulty disk does: without tracking, and without updating their timestamps.
pub(super) fn unnoticed<T>(change: impl FnOnce() -> T) -> T {
    let disks = DISKS.take();
    let done = change();
    DISKS.set(disks);
    done
}

/// Schedules a power cut for a node after a number of further file changes. `None` cancels it.
pub(super) fn cut_after(due: Option<(u64, u64)>) {
    DISKS.with_borrow_mut(|disks| disks.as_mut().map(|disks| disks.due = due));
}

/// How many bytes at the beginning of a WAL survive a power cut.
pub(super) fn synced_prefix(inode: u64) -> u64 {
    with(|disks| disks.prefixes.get(&inode).copied()).flatten().unwrap_or(0) as u64
}

/// The node whose machine has just lost power.
pub(super) fn is_cut() -> Option<u64> {
    DISKS.with_borrow(|disks| disks.as_ref()?.cut)
}

fn is_cut_path(disks: &Disks, path: &Path) -> bool {
    disks.cut.is_some_and(|node| path.starts_with(disks.dir.join(format!("n{node}"))))
}

impl Disks {
    /// The node that owns a file, if the file is tracked.
    fn node_of(&mut self, fd: RawFd, inode: u64) -> Option<u64> {
        let dir = &self.dir;
        *self.nodes.entry(inode).or_insert_with(|| {
            let path = std::fs::read_link(format!("/proc/self/fd/{fd}")).ok()?;
            // Some files have a temporary name until they are complete.
            let name = path.file_name()?.to_str()?.trim_end_matches("-new");
            let node =
                path.strip_prefix(dir).ok()?.iter().next()?.to_str()?.strip_prefix('n')?.parse().ok()?;
            KINDS.iter().any(|kind| name.ends_with(kind)).then_some(node)
        })
    }

    /// Counts an operation on a node's disk; false if the disk has lost power. Only blocking work can be interrupted,
    /// as other code makes its effects visible without yielding.
    fn tick(&mut self, node: u64) -> bool {
        let due = self.due.filter(|(due, _)| *due == node && threads::is_simulated());
        if let Some((due, left)) = due {
            self.due = left.checked_sub(1).map(|left| (due, left));
            if self.due.is_none() {
                self.cut = Some(node);
            }
        }
        self.cut != Some(node)
    }

    fn changes(&mut self, fd: RawFd, change: impl FnOnce() -> Change) {
        let Some((inode, size)) = stat(fd) else { return };
        let before = times::of(inode);
        times::written(inode);
        let Some(node) = self.node_of(fd, inode) else {
            if let Some(prefix) = self.prefixes.get_mut(&inode) {
                let (Change::Write { at, .. } | Change::Resize(at)) = change();
                *prefix = at.min(*prefix);
            }
            return;
        };
        let has_power = self.tick(node);
        let file = self.files.entry(inode);
        let file = file.or_insert_with(|| Unsynced {
            synced: read(fd, size),
            changes: Vec::new(),
            times: [before; 2],
        });
        if has_power {
            file.changes.push(change());
            file.times[1] = times::of(inode);
        }
    }

    fn syncs(&mut self, fd: RawFd) {
        let Some((inode, size)) = stat(fd) else { return };
        let Some(node) = self.node_of(fd, inode) else {
            self.prefixes.insert(inode, size);
            return;
        };
        if self.tick(node) {
            self.files.remove(&inode);
        }
    }
}

/// A file's inode and size.
fn stat(fd: RawFd) -> Option<(u64, usize)> {
    // SAFETY: the caller of the overridden function has the descriptor open.
    let metadata = nix::sys::stat::fstat(unsafe { BorrowedFd::borrow_raw(fd) }).ok()?;
    Some((metadata.st_ino, metadata.st_size as usize))
}

/// Reads a file through this descriptor: closing a second descriptor would drop the file's locks.
fn read(fd: RawFd, size: usize) -> Vec<u8> {
    let mut out = vec![0; size];
    let mut at = 0;
    while at < size {
        // SAFETY: the pointer and length describe the rest of `out`.
        let n = unsafe { libc::pread(fd, out[at..].as_mut_ptr().cast(), size - at, at as off_t) };
        // Only the end of the file stops this, as all tracked files are open for reading and writing.
        let Ok(n @ 1..) = usize::try_from(n) else { break };
        at += n;
    }
    out
}

fn put(file: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    if file.len() < at + bytes.len() {
        file.resize(at + bytes.len(), 0);
    }
    file[at..at + bytes.len()].copy_from_slice(bytes);
}

/// A random content that a file may have after a power cut.
fn surviving_content(file: Unsynced, rng: &mut Rng) -> Vec<u8> {
    let Unsynced { mut synced, changes, .. } = file;
    // In some power cuts all unsynced writes survive, and in some none do.
    let survival_chance = [0, 500, 900, 1000][rng.below(4) as usize];
    for change in changes {
        match change {
            Change::Resize(len) if rng.chance(survival_chance) => synced.resize(len, 0),
            Change::Resize(_) => {}
            Change::Write { at, bytes } => {
                for (n, sector) in bytes.chunks(SECTOR).enumerate() {
                    if rng.chance(survival_chance) {
                        put(&mut synced, at + n * SECTOR, sector);
                    }
                }
            }
        }
    }
    synced
}

/// Resets a machine's files to what survives a power cut. None of its processes may still run.
pub(super) fn lose_power(node: u64, dir: &Path, rng: &mut Rng) {
    let mut disks = DISKS.take();
    if let Some(disks) = &mut disks {
        (disks.due, disks.cut) = (None, None);
        let entries =
            std::fs::read_dir(dir).into_iter().flatten().filter_map(|entry| Some(entry.ok()?.path()));
        let mut paths: Vec<_> = entries.collect();
        paths.sort();
        for path in paths {
            let Ok(metadata) = std::fs::metadata(&path) else { continue };
            let Some(file) = disks.files.remove(&metadata.ino()) else { continue };
            // The timestamp of the last change may or may not survive, independently of the data.
            let stored = rng.pick(&file.times);
            std::fs::write(&path, surviving_content(file, rng)).expect("a file in memory");
            stored.into_iter().for_each(|stored| times::set(metadata.ino(), stored));
        }
        disks.files.retain(|inode, _| disks.nodes.get(inode) != Some(&Some(node)));
    }
    DISKS.set(disks);
}

/// Runs `body` on this thread's disks, if a simulation runs there and hasn't borrowed them already.
fn with<T>(body: impl FnOnce(&mut Disks) -> T) -> Option<T> {
    DISKS.try_with(|disks| Some(body(disks.try_borrow_mut().ok()?.as_mut()?))).ok().flatten()
}

fn changes(fd: c_int, change: impl FnOnce() -> Change) {
    let _ = with(|disks| disks.changes(fd, change));
}

/// Overrides libc's `pwrite(2)` in this test program.
///
/// # Safety
/// As for `pwrite(2)`: `data` has `len` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite64(fd: c_int, data: *const c_void, len: size_t, at: off_t) -> ssize_t {
    changes(fd, || {
        // SAFETY: the caller vouches for the buffer.
        let bytes = unsafe { std::slice::from_raw_parts(data.cast::<u8>(), len) };
        Change::Write { at: at as usize, bytes: bytes.to_vec() }
    });
    // SAFETY: the caller's arguments, as they are.
    unsafe { libc::syscall(libc::SYS_pwrite64, fd, data, len, at) as ssize_t }
}

/// An alias of the function above.
///
/// # Safety
/// As for `pwrite(2)`.
#[unsafe(no_mangle)]
unsafe extern "C" fn pwrite(fd: c_int, data: *const c_void, len: size_t, at: off_t) -> ssize_t {
    // SAFETY: the caller's arguments, as they are.
    unsafe { pwrite64(fd, data, len, at) }
}

/// Overrides libc's `ftruncate(2)`.
#[unsafe(no_mangle)]
extern "C" fn ftruncate64(fd: c_int, len: off_t) -> c_int {
    changes(fd, || Change::Resize(len as usize));
    // SAFETY: no memory is involved.
    unsafe { libc::syscall(libc::SYS_ftruncate, fd, len) as c_int }
}

/// An alias of the function above.
#[unsafe(no_mangle)]
extern "C" fn ftruncate(fd: c_int, len: off_t) -> c_int {
    ftruncate64(fd, len)
}

/// Overrides libc's `fsync(2)`. In memory there is nothing to wait for.
#[unsafe(no_mangle)]
extern "C" fn fsync(fd: c_int) -> c_int {
    match with(|disks| disks.syncs(fd)) {
        Some(()) => 0,
        // SAFETY: no memory is involved.
        None => unsafe { libc::syscall(libc::SYS_fsync, fd) as c_int },
    }
}

/// Overrides libc's `fdatasync(2)`.
#[unsafe(no_mangle)]
extern "C" fn fdatasync(fd: c_int) -> c_int {
    match with(|disks| disks.syncs(fd)) {
        Some(()) => 0,
        // SAFETY: no memory is involved.
        None => unsafe { libc::syscall(libc::SYS_fdatasync, fd) as c_int },
    }
}

/// Whether a path that is about to be renamed or unlinked is on a disk that has lost power.
///
/// # Safety
/// `path` is a C string.
unsafe fn is_powered_off(path: *const c_char) -> bool {
    // SAFETY: the caller guarantees that `path` is a C string.
    let path = Path::new(std::ffi::OsStr::from_bytes(unsafe { CStr::from_ptr(path) }.to_bytes()));
    with(|disks| is_cut_path(disks, path)).unwrap_or(false)
}

/// Overrides libc's `rename(2)`.
///
/// # Safety
/// As for `rename(2)`: both are C strings.
#[unsafe(no_mangle)]
unsafe extern "C" fn rename(from: *const c_char, to: *const c_char) -> c_int {
    // SAFETY: the caller vouches for the strings.
    unsafe { renameat2(libc::AT_FDCWD, from, libc::AT_FDCWD, to, 0) }
}

/// Overrides libc's `renameat2(2)`.
///
/// # Safety
/// As for `renameat2(2)`: both paths are C strings.
#[unsafe(no_mangle)]
unsafe extern "C" fn renameat2(
    from_dir: c_int,
    from: *const c_char,
    to_dir: c_int,
    to: *const c_char,
    flags: c_uint,
) -> c_int {
    // SAFETY: the caller vouches for the strings.
    unsafe {
        if is_powered_off(to) {
            return 0;
        }
        libc::syscall(libc::SYS_renameat2, from_dir, from, to_dir, to, flags) as c_int
    }
}

/// Overrides libc's `unlink(2)`.
///
/// # Safety
/// As for `unlink(2)`: a C string.
#[unsafe(no_mangle)]
unsafe extern "C" fn unlink(path: *const c_char) -> c_int {
    // SAFETY: the caller vouches for the string.
    unsafe {
        if is_powered_off(path) {
            return 0;
        }
        libc::syscall(libc::SYS_unlinkat, libc::AT_FDCWD, path, 0) as c_int
    }
}

/// The simulated disk must see the rename even in builds of this crate alone, where rustix can make raw system calls that
/// bypass the overrides.
#[test]
fn a_disk_without_power_sets_no_file_aside() {
    let dir = tempfile::tempdir().unwrap();
    let [file, aside] = ["n1/file", "n1/aside"].map(|name| dir.path().join(name));
    std::fs::create_dir(dir.path().join("n1")).unwrap();
    std::fs::write(&file, "").unwrap();
    begin(dir.path());
    with(|disks| disks.cut = Some(1));
    quire_node_util::user_files::rename_new(&file, &aside).unwrap();
    end();
    assert!(file.exists() && !aside.exists());
}
