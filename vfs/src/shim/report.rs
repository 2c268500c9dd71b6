//! Reports why an open or a statement failed, for apps whose driver hides SQLite's error log (Python, PHP, Node.js).
//!
//! With `QUIRE_VFS_LOG=stderr` or `QUIRE_VFS_LOG=FILE` in the app's environment, each error is logged there as one
//! line. `SELECT quire_error()`, on a connection that has loaded the extension, returns the latest error. Without
//! the variable, only the reason for which the process is ended goes to stderr (`exit`).
//!
//! Logging may not block or kill the app: a line that can't be written at once is dropped. So there is no
//! lock, which a `fork(2)` might leave locked in the child; lines are short enough for one `write(2)`, which is atomic;
//! a process writes at most `MAX_LINES_PER_WINDOW` per `RATE_LIMIT_WINDOW`; a file that reaches `MAX_FILE_BYTES` is
//! renamed to `FILE.1`.

use nix::errno::Errno;
use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{MsgFlags, send};
use std::ffi::OsString;
use std::fs::File;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The environment variable that selects the log's destination.
pub const VARIABLE: &str = "QUIRE_VFS_LOG";
/// The longest line that a pipe writes atomically (`PIPE_BUF`).
const MAX_LINE_BYTES: usize = 4096;
const MAX_LINES_PER_WINDOW: u64 = 100;
const RATE_LIMIT_WINDOW: Duration = Duration::from_secs(10);
const MAX_FILE_BYTES: u64 = 16 << 20;
/// The exit status for an I/O error (`sysexits.h`).
const EX_IOERR: i32 = 74;

#[derive(Debug)]
enum Target {
    /// Only the reason for an exit is logged, to stderr.
    Default,
    Disabled,
    Stderr,
    File(PathBuf),
}

static TARGET: OnceLock<Target> = OnceLock::new();
static LAST_MESSAGE: Mutex<String> = Mutex::new(String::new());

/// Enables reporting. Called when an app loads the extension; a node doesn't use this log.
pub fn begin() {
    // SAFETY: `getauxval` has no preconditions. (A setuid program must not write to a path that its caller chooses.)
    let is_trusted = unsafe { libc::getauxval(libc::AT_SECURE) } == 0;
    begin_with(if is_trusted { std::env::var_os(VARIABLE) } else { Some(OsString::new()) });
}

/// Like [`begin`], with an explicit value for the variable.
pub fn begin_with(value: Option<OsString>) {
    TARGET.get_or_init(|| parse_target(value));
}

fn parse_target(value: Option<OsString>) -> Target {
    match value {
        None => Target::Default,
        Some(value) if value.is_empty() => Target::Disabled,
        Some(value) if value == "stderr" => Target::Stderr,
        // Absolute, as the app may change its directory.
        Some(value) => std::path::absolute(value).map_or(Target::Disabled, Target::File),
    }
}

/// The error for a file that has replaced the link to a replicated database.
pub fn replaced_link(path: &Path) -> String {
    format!(
        "{} is no longer a link to its replicated database, so the program was kept from opening it: its writes would \
         not be replicated. Stop the program and run this command again, which imports the file or says what to do",
        path.display()
    )
}

/// Logs a message, and keeps it for `quire_error()`.
pub fn log(message: &str) {
    let Some(target) = TARGET.get() else { return };
    if let Ok(mut newest) = LAST_MESSAGE.try_lock() {
        message.clone_into(&mut newest);
    }
    if !matches!(target, Target::Default | Target::Disabled)
        && let Some(suppressed) = RATE_LIMITER.admit(now())
    {
        append(target, message, suppressed);
    }
}

/// Ends the process at once, because it would take a failed commit for a success. No handler of the app runs.
pub(super) fn exit(reason: &str) -> ! {
    let message = format!("ending this process, which would take a failed commit for a success: {reason}");
    append(TARGET.get().unwrap_or(&Target::Default), &message, 0);
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(EX_IOERR) }
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

fn append(target: &Target, message: &str, suppressed: u64) {
    let now = now();
    let pid = std::process::id();
    let mut text = String::new();
    if suppressed > 0 {
        text = format_line(now, pid, &format!("{suppressed} earlier lines were suppressed"));
    }
    text += &format_line(now, pid, message);
    match target {
        Target::Disabled => {}
        Target::Default | Target::Stderr => write(std::io::stderr().as_fd(), &text),
        Target::File(path) => {
            if let Some(file) = open(path) {
                write(file.as_fd(), &text);
            }
        }
    }
}

/// The last message of this process, or an empty string.
pub fn newest() -> String {
    LAST_MESSAGE.try_lock().map(|newest| newest.clone()).unwrap_or_default()
}

/// Limits the number of lines per time window.
struct RateLimiter {
    window: AtomicU64,
    lines: AtomicU64,
}

static RATE_LIMITER: RateLimiter = RateLimiter { window: AtomicU64::new(0), lines: AtomicU64::new(0) };

impl RateLimiter {
    /// Returns `None` if the line must be dropped. Otherwise returns how many lines the previous window dropped if this
    /// is a window's first line, or else 0.
    fn admit(&self, now: Duration) -> Option<u64> {
        let window = now.as_secs() / RATE_LIMIT_WINDOW.as_secs();
        let is_new = self.window.swap(window, Ordering::Relaxed) != window;
        let before = if is_new { self.lines.swap(0, Ordering::Relaxed) } else { 0 };
        let is_allowed = self.lines.fetch_add(1, Ordering::Relaxed) < MAX_LINES_PER_WINDOW;
        is_allowed.then_some(before.saturating_sub(MAX_LINES_PER_WINDOW))
    }
}

/// Formats `2026-01-31T23:59:59.123Z quire[PID]: MESSAGE`. Control characters are escaped, so a message can't forge a
/// line.
fn format_line(now: Duration, pid: u32, message: &str) -> String {
    let (year, month, day) = civil_date(now.as_secs() / 86_400);
    let second = now.as_secs() % 86_400;
    let (hour, minute, second) = (second / 3600, second / 60 % 60, second % 60);
    let mut line = format!(
        "{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{:03}Z quire[{pid}]: ",
        now.subsec_millis()
    );
    for c in message.chars() {
        if line.len() > MAX_LINE_BYTES / 2 - 16 {
            line.push('…');
            break;
        }
        match c {
            _ if c.is_control() => line.extend(c.escape_default()),
            _ => line.push(c),
        }
    }
    line.push('\n');
    line
}

/// Year, month and day for a number of days since 1970-01-01. Computed by hand, because the C library's date functions
/// take locks.
fn civil_date(days: u64) -> (u64, u64, u64) {
    // Years that begin in March have their leap day at the end, and the calendar repeats every 400 years.
    let days = days + 719_468;
    let (era, day) = (days / 146_097, days % 146_097);
    let year = (day - day / 1460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let (day, month) = (day - (153 * month + 2) / 5 + 1, if month < 10 { month + 3 } else { month - 9 });
    (400 * era + year + u64::from(month <= 2), month, day)
}

/// Opens the log file, and rotates it if it is full. It is reopened for each line, so that other programs may rename or
/// remove it.
fn open(path: &Path) -> Option<File> {
    let open = || {
        let flags = libc::O_NONBLOCK | libc::O_NOCTTY;
        File::options().append(true).create(true).custom_flags(flags).open(path).ok()
    };
    let file = open()?;
    let metadata = file.metadata().ok()?;
    if !metadata.is_file() || metadata.len() < MAX_FILE_BYTES {
        return Some(file);
    }
    // Only the process that gets the lock renames the file; the others keep appending to it meanwhile.
    if file.try_lock().is_err() {
        return Some(file);
    }
    let is_current = std::fs::metadata(path).is_ok_and(|current| current.ino() == metadata.ino());
    let mut full = path.as_os_str().to_owned();
    full.push(".1");
    // If the file can't be renamed, nothing more is written, so that the disk doesn't fill.
    if is_current && std::fs::rename(path, full).is_err() {
        return None;
    }
    open()
}

/// Writes unless that would block, and never raises SIGPIPE.
fn write(fd: BorrowedFd<'_>, text: &str) {
    let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
    if send(fd.as_raw_fd(), text.as_bytes(), flags) != Err(Errno::ENOTSOCK) {
        return;
    }
    let mut fds = [PollFd::new(fd, PollFlags::POLLOUT)];
    let is_ready = poll(&mut fds, PollTimeout::ZERO).is_ok()
        && fds[0].revents().is_some_and(|events| events == PollFlags::POLLOUT);
    if is_ready {
        without_sigpipe(|| {
            let _ = nix::unistd::write(fd, text.as_bytes());
        });
    }
}

/// Runs `body` with SIGPIPE suppressed, in case a pipe's reader has exited.
fn without_sigpipe(body: impl FnOnce()) {
    let empty = || {
        let mut set = MaybeUninit::<libc::sigset_t>::uninit();
        // SAFETY: `sigemptyset` initializes the set.
        unsafe {
            libc::sigemptyset(set.as_mut_ptr());
            set.assume_init()
        }
    };
    let (mut sigpipe, mut pending, mut before) = (empty(), empty(), empty());
    // SAFETY: all sets are initialised, and the mask is this thread's own.
    unsafe {
        libc::sigaddset(&mut sigpipe, libc::SIGPIPE);
        libc::sigpending(&mut pending);
        if libc::pthread_sigmask(libc::SIG_BLOCK, &sigpipe, &mut before) != 0 {
            return;
        }
    }
    body();
    // SAFETY: as above.
    unsafe {
        if libc::sigismember(&pending, libc::SIGPIPE) == 0 {
            let no_wait = libc::timespec { tv_sec: 0, tv_nsec: 0 };
            libc::sigtimedwait(&sigpipe, std::ptr::null_mut(), &no_wait);
        }
        libc::pthread_sigmask(libc::SIG_SETMASK, &before, std::ptr::null_mut());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn lines_have_timestamp_and_pid_and_escape_newlines() {
        let at = |seconds| format_line(Duration::from_secs(seconds), 7, "a\nb\u{1b}[2J é");
        assert_eq!(at(0), "1970-01-01T00:00:00.000Z quire[7]: a\\nb\\u{1b}[2J é\n");
        assert!(at(951_782_400).starts_with("2000-02-29T00:00:00"), "{}", at(951_782_400));
        assert!(at(1_798_761_599).starts_with("2026-12-31T23:59:59"), "{}", at(1_798_761_599));
        assert!(at(4_107_542_400).starts_with("2100-03-01T00:00:00"), "{}", at(4_107_542_400));
        let long = format_line(Duration::ZERO, 1, &"\u{202e}\n".repeat(5000));
        assert!(2 * long.len() <= MAX_LINE_BYTES && long.ends_with("…\n"), "{}", long.len());
    }

    #[test]
    fn lines_are_rate_limited() {
        let limiter = RateLimiter { window: AtomicU64::new(0), lines: AtomicU64::new(0) };
        let now = 1000 * RATE_LIMIT_WINDOW;
        assert_eq!((0..1000).filter(|_| limiter.admit(now).is_some()).count() as u64, MAX_LINES_PER_WINDOW);
        assert_eq!(limiter.admit(now + RATE_LIMIT_WINDOW), Some(1000 - MAX_LINES_PER_WINDOW));
        assert_eq!(limiter.admit(now + RATE_LIMIT_WINDOW), Some(0));
    }

    #[test]
    fn a_full_file_is_renamed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("quire.log");
        write(open(&path).unwrap().as_fd(), "one\n");
        write(open(&path).unwrap().as_fd(), "two\n");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "one\ntwo\n");
        File::options().write(true).open(&path).unwrap().set_len(MAX_FILE_BYTES).unwrap();
        write(open(&path).unwrap().as_fd(), "three\n");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "three\n");
        assert_eq!(dir.path().join("quire.log.1").metadata().unwrap().len(), MAX_FILE_BYTES);
    }

    /// Standard error may be a pipe that nobody reads, or whose reader has ended.
    #[test]
    fn a_full_or_closed_pipe_never_blocks() {
        let (mut reader, writer) = std::io::pipe().unwrap();
        let line = "x".repeat(MAX_LINE_BYTES);
        for _ in 0..100 {
            write(writer.as_fd(), &line);
        }
        let mut first = [0; 10];
        reader.read_exact(&mut first).unwrap();
        assert_eq!(&first, b"xxxxxxxxxx");
        drop(reader);
        // The test harness ignores SIGPIPE; an app may not.
        write(writer.as_fd(), &line);
        without_sigpipe(|| assert_eq!(nix::unistd::write(&writer, b"x"), Err(Errno::EPIPE)));
    }
}
