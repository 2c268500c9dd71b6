//! Fault points for crash tests: named steps at which a process kills itself. They compile to nothing without the
//! feature `fault-points`, and without debug assertions: any build of the whole workspace has that feature, even with `--release`.
//!
//! `QUIRE_FAULT=name` kills the process the first time that it reaches the point, and `QUIRE_FAULT=name:n` the n-th
//! time. The signal is SIGKILL, so the process cleans nothing up.
//! With `QUIRE_FAULT_EIO=1`, an [`io_point`] returns an I/O error instead.
//!
//! | process | operation | points |
//! |---|---|---|
//! | app | sending a transaction | `commit.begin`, `commit.sent` |
//! | app | sending each part of a large transaction | `part.sent`, `part.taken` |
//! | app | finishing a commit | `commit.decided`, `commit.framed`, `release.published`, `release.unlocked` |
//! | node | processing a large transaction | `part.hashed`, `part.validated`, `run.admitted` |
//! | node | applying a commit | `apply.framed`, `apply.indexed`, `apply.published`, `gate.decided` |
//! | node | repairing frame checksums | `checksums.published` |
//! | node | checkpointing | `checkpoint.begun`, `checkpoint.feed_read` |
//! | node | transferring a snapshot | `transfer.sent`, `transfer.staged` |
//! | node | installing a snapshot | `install.prepared`, `install.published`, `install.stored` |
//! | node | joining a cluster | `admission.stored` |
//! | node | acquiring an app's claim | `claim.granted` |
//! | node | a takeover through the witness | `witness.won`, `witness.fenced`, `witness.appended` |
//! | node | committing an offline change | `takeover.published` |
//! | node | rebuilding deleted or replaced files | `rebuild.written`, `rebuild.begun` |
//! | node | serving the change feed | `feed.read`, `feed.synced`, `feed.sent` |
//! | node | restoring a cluster from its archive | `restore.claimed`, `restore.appended`, `restore.recorded` |
//! | node | reverting an app, after each database | `revert.written` |
//! | command | each step of changing a user's files, or the catalog of `--dir` | `file.change` |
//!
//! The same feature enables these test switches:
//!
//! | variable | effect |
//! |---|---|
//! | `QUIRE_NO_CLIENT_TIMEOUTS=1` | disables timeouts for slow clients, since every client is slow on a busy machine |
//! | `QUIRE_LINGERS=1` | delays a node's shutdown after it has lent its vote |
//! | `QUIRE_CLAIMS_FIT=1` | makes a node report that it is fit to lead, so that it gets the leadership as by an election |
//! | `QUIRE_OLD_KERNEL=1` | limits `quire run` to the features of Linux 5.9 |
//! | `QUIRE_BOOTED=MICROSECONDS` | overrides the system's boot time (since 1970), to simulate a power cut |

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::env;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Whether the build has fault points.
const ENABLED: bool = cfg!(all(feature = "fault-points", debug_assertions));

/// Kills the process if the environment names this point.
#[inline]
pub fn point(name: &str) {
    if ENABLED && is_due(name) {
        let _ = kill(Pid::this(), Signal::SIGKILL);
    }
}

/// A point that can also fail. It prints the step, so that a test knows that it was reached.
pub fn io_point(name: &str, step: &str) -> std::io::Result<()> {
    if !ENABLED || !is_due(name) {
        return Ok(());
    }
    eprintln!("fault point {name}: {step}");
    if env::var_os("QUIRE_FAULT_EIO").is_some() {
        return Err(nix::errno::Errno::EIO.into());
    }
    Ok(kill(Pid::this(), Signal::SIGKILL)?)
}

fn is_due(name: &str) -> bool {
    static WANTED: OnceLock<Option<(String, AtomicU64)>> = OnceLock::new();
    let wanted = WANTED.get_or_init(|| {
        let spec = env::var("QUIRE_FAULT").ok()?;
        let (name, pass) = match spec.split_once(':') {
            Some((name, pass)) => (name.to_owned(), pass.parse().ok()?),
            None => (spec, 1),
        };
        Some((name, AtomicU64::new(pass)))
    });
    wanted
        .as_ref()
        .is_some_and(|(wanted, remaining)| wanted == name && remaining.fetch_sub(1, Ordering::Relaxed) == 1)
}

/// Whether timeouts for slow clients are disabled.
pub fn disables_client_timeouts() -> bool {
    static IS_SET: OnceLock<bool> = OnceLock::new();
    ENABLED && *IS_SET.get_or_init(|| env::var_os("QUIRE_NO_CLIENT_TIMEOUTS").is_some())
}

/// Whether a node delays its shutdown.
pub fn delays_shutdown() -> bool {
    ENABLED && env::var_os("QUIRE_LINGERS").is_some()
}

/// Whether a node reports that it is fit to lead, even if it isn't.
pub fn claims_fitness() -> bool {
    ENABLED && env::var_os("QUIRE_CLAIMS_FIT").is_some()
}

/// Whether to use only the features of Linux 5.9.
pub fn is_on_old_kernel() -> bool {
    ENABLED && env::var_os("QUIRE_OLD_KERNEL").is_some()
}

/// The system's boot time, if the environment overrides it.
pub fn boot_time_override() -> Option<SystemTime> {
    if !ENABLED {
        return None;
    }
    let micros = env::var("QUIRE_BOOTED").ok()?.parse().ok()?;
    Some(UNIX_EPOCH + Duration::from_micros(micros))
}
