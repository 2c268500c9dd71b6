//! Removes incomplete files when Ctrl-C or another signal ends a command.
#![expect(clippy::disallowed_methods, reason = "it removes only the command's unfinished files")]

use nix::sys::signal::{SigSet, Signal};
use quire_node_util::lock::lock;
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use tempfile::TempDir;

/// A temporary directory for copies of databases, which other users can't read.
pub(super) fn private_directory(prefix: &str) -> io::Result<TempDir> {
    tempfile::Builder::new().prefix(prefix).permissions(Permissions::from_mode(0o700)).tempdir()
}

/// An incomplete file or directory, to remove if the command ends now.
#[derive(Clone, Debug, Default)]
pub(super) struct CleanupGuard(Arc<Mutex<Option<PathBuf>>>);

impl CleanupGuard {
    /// Blocks the signals and waits for them in a thread. Call it before other threads start, as they inherit
    /// the mask.
    pub(super) fn watch() -> anyhow::Result<CleanupGuard> {
        let guard = CleanupGuard::default();
        let mut signals = SigSet::empty();
        [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP].into_iter().for_each(|signal| signals.add(signal));
        signals.thread_block()?;
        let thread_guard = guard.clone();
        std::thread::Builder::new().name("signals".into()).spawn(move || {
            if let Ok(signal) = signals.wait() {
                // Hold the lock until the exit, so that the command can't start another file.
                let path = lock(&thread_guard.0);
                if let Some(path) = &*path {
                    let _ = if path.is_dir() {
                        std::fs::remove_dir_all(path)
                    } else {
                        std::fs::remove_file(path)
                    };
                }
                std::process::exit(128 + signal as i32);
            }
        })?;
        Ok(guard)
    }

    /// Sets the path to remove.
    pub(super) fn track(&self, path: &Path) {
        *lock(&self.0) = Some(path.to_owned());
    }
}
