//! Named points at which a process can be made to kill itself, for crash tests. Without the feature
//! `fault-points` they compile to nothing.
//!
//! `QUIRE_FAULT=name` kills at the first pass, `QUIRE_FAULT=name:n` at the n-th, by SIGKILL, so that the process cleans
//! nothing up. In the life of a commit the points of an app are, in order:
//! `commit.begin` `part.sent` `part.taken` (both once for each part of a large transaction) `commit.sent`
//! `commit.decided` `commit.framed` `release.published` `release.unlocked`; those of a node `part.hashed`
//! `part.judged` `run.admitted` (a large transaction has committed, and nothing is in the WAL yet)
//! `apply.framed` `apply.indexed` `apply.published` `gate.decided`. Other points of a node are
//!
//! - in a checkpoint `checkpoint.begun`, where the database file is about to get pages of later entries;
//! - in the transfer of a state from another node `transfer.staged` (each frame of pages) `install.prepared`
//!   `install.published` `install.stored`;
//! - in the admission to a cluster `admission.stored`;
//! - when an offline change is committed, and not yet recorded as resolved `takeover.published`;
//! - in the renewal of a database whose files were deleted or replaced `renewal.written` `renewal.begun`.
//!
//! With the same feature, `QUIRE_AS_EARLIER=1` makes a node speak only the first version of the protocol between nodes,
//! and `QUIRE_PATIENT=1` makes it wait for slow clients for ever, as all are slow on a busy machine.
//! `QUIRE_LINGERS=1` keeps a node that stops there for a moment after it has lent its vote.
//! `QUIRE_OLD_KERNEL=1` has `quire run` use only what Linux 5.9 has. `QUIRE_BOOTED=MICROSECONDS` since 1970 is when the
//! operating system was started, as after a simulated power cut.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::env;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Whether the build has fault points.
const ENABLED: bool = cfg!(feature = "fault-points");

/// Kills the process if the environment names this point.
#[inline]
pub fn point(name: &str) {
    if ENABLED {
        die_at(name);
    }
}

fn die_at(name: &str) {
    static WANTED: OnceLock<Option<(String, AtomicU64)>> = OnceLock::new();
    let wanted = WANTED.get_or_init(|| {
        let spec = env::var("QUIRE_FAULT").ok()?;
        let (name, pass) = match spec.split_once(':') {
            Some((name, pass)) => (name.to_owned(), pass.parse().ok()?),
            None => (spec, 1),
        };
        Some((name, AtomicU64::new(pass)))
    });
    if let Some((wanted, left)) = wanted
        && wanted == name
        && left.fetch_sub(1, Ordering::Relaxed) == 1
    {
        let _ = kill(Pid::this(), Signal::SIGKILL);
    }
}

/// Whether this process acts as an earlier version.
pub fn is_earlier() -> bool {
    static EARLIER: OnceLock<bool> = OnceLock::new();
    ENABLED && *EARLIER.get_or_init(|| env::var_os("QUIRE_AS_EARLIER").is_some())
}

/// Whether this process waits for slow clients for ever.
pub fn is_patient() -> bool {
    static PATIENT: OnceLock<bool> = OnceLock::new();
    ENABLED && *PATIENT.get_or_init(|| env::var_os("QUIRE_PATIENT").is_some())
}

/// Whether a node that stops takes its time.
pub fn lingers() -> bool {
    ENABLED && env::var_os("QUIRE_LINGERS").is_some()
}

/// Whether to act as on an old kernel.
pub fn is_on_old_kernel() -> bool {
    ENABLED && env::var_os("QUIRE_OLD_KERNEL").is_some()
}

/// When the operating system was started, if the environment says so.
pub fn booted() -> Option<SystemTime> {
    if !ENABLED {
        return None;
    }
    let micros = env::var("QUIRE_BOOTED").ok()?.parse().ok()?;
    Some(UNIX_EPOCH + Duration::from_micros(micros))
}
