//! Simulated file timestamps. A node uses them to detect whether another program has changed a database. The kernel's
//! timestamps advance in steps of some real milliseconds, in which many virtual seconds pass, so a seed wouldn't repeat
//! with them. In the simulation, each change gets a distinct timestamp.

use nix::libc::{self, c_char, c_int, c_uint};
use std::cell::RefCell;
use std::collections::BTreeMap;

/// When every file was created, in seconds since 1970: after the real machine's boot.
const CREATED: i64 = 4_000_000_000;

/// The times of a file, in seconds since [`CREATED`].
#[derive(Clone, Copy, Debug)]
pub(super) struct FileTimes {
    modified: i64,
    changed: i64,
}

#[derive(Debug, Default)]
struct Times {
    now: i64,
    by_inode: BTreeMap<u64, FileTimes>,
}

thread_local! {
    static TIMES: RefCell<Option<Times>> = const { RefCell::new(None) };
}

pub(super) fn begin() {
    TIMES.set(Some(Times::default()));
}

pub(super) fn end() {
    TIMES.take();
}

/// Updates the times of a file, with the present time, if a simulation runs on this thread.
fn update(inode: u64, change: impl FnOnce(&mut FileTimes, i64)) -> Option<FileTimes> {
    let updated = TIMES.try_with(|times| {
        let mut times = times.borrow_mut();
        let Times { now, by_inode } = times.as_mut()?;
        *now += 1;
        let file = by_inode.entry(inode).or_insert(FileTimes { modified: *now, changed: *now });
        change(file, *now);
        Some(*file)
    });
    updated.ok().flatten()
}

/// A time after all changes so far and before all later ones, in seconds since 1970.
pub(super) fn now() -> i64 {
    CREATED + TIMES.with_borrow(|times| times.as_ref().map_or(0, |times| times.now + 1))
}

pub(super) fn of(inode: u64) -> Option<FileTimes> {
    update(inode, |_, _| {})
}

pub(super) fn set(inode: u64, times: FileTimes) {
    update(inode, |file, _| *file = times);
}

/// Records a write to a file's content.
pub(super) fn written(inode: u64) {
    update(inode, |file, now| *file = FileTimes { modified: now, changed: now });
}

/// Records a change of only a file's inode, as by `chown`.
pub(super) fn change_ctime(inode: u64) {
    update(inode, |file, now| file.changed = now);
}

/// Overrides libc's `statx(2)`, by which the standard library reads the metadata of files.
///
/// # Safety
/// As for `statx(2)`: `path` is a C string, and `out` is valid for a write of the result.
#[unsafe(no_mangle)]
unsafe extern "C" fn statx(
    dir: c_int,
    path: *const c_char,
    flags: c_int,
    mask: c_uint,
    out: *mut libc::statx,
) -> c_int {
    // SAFETY: the caller's arguments, as they are.
    let result = unsafe { libc::syscall(libc::SYS_statx, dir, path, flags, mask, out) } as c_int;
    if result == 0 {
        // SAFETY: the kernel has just filled it.
        let out = unsafe { &mut *out };
        if let Some(FileTimes { modified, changed }) = of(out.stx_ino) {
            for (time, since) in
                [(&mut out.stx_btime, 0), (&mut out.stx_mtime, modified), (&mut out.stx_ctime, changed)]
            {
                (time.tv_sec, time.tv_nsec) = (CREATED + since, 0);
            }
        }
    }
    result
}
