//! Stops an app at a fault point instead of killing it there, so that a test can act at an exact step of a commit and
//! then let the app continue by SIGCONT.
//!
//! At a fault point the extension sends SIGKILL to its own process. A preloaded library turns that into SIGSTOP.

use crate::programs;
use crate::toolchains::run_step;
use nix::unistd::Pid;
use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;

const SOURCE: &str = "
#include <signal.h>
#include <sys/syscall.h>
#include <unistd.h>

int kill(pid_t pid, int number) {
    /* Unlike kill, raise stops the calling thread before it returns. */
    if (pid == getpid() && number == SIGKILL) return raise(SIGSTOP);
    return (int)syscall(SYS_kill, pid, number);
}
";

/// The environment of an app that stops at this fault point, such as `part.taken:3`.
pub fn environment(point: &str) -> anyhow::Result<Vec<(String, String)>> {
    static LIBRARY: OnceLock<anyhow::Result<PathBuf>> = OnceLock::new();
    let library = LIBRARY.get_or_init(build);
    let library = library.as_ref().map_err(|why| anyhow::anyhow!("{why:#}"))?;
    Ok(vec![("LD_PRELOAD".into(), library.display().to_string()), ("QUIRE_FAULT".into(), point.into())])
}

fn build() -> anyhow::Result<PathBuf> {
    let library = programs().quire.with_file_name("libbreakpoint.so");
    // Other test processes build and load it concurrently, so install it by an atomic rename.
    let scratch = tempfile::tempdir_in(library.with_file_name(""))?;
    let (source, built) = (scratch.path().join("breakpoint.c"), scratch.path().join("breakpoint.so"));
    std::fs::write(&source, SOURCE)?;
    run_step(Command::new("gcc").args(["-shared", "-fPIC", "-o"]).arg(&built).arg(&source))?;
    std::fs::rename(built, &library)?;
    Ok(library)
}

/// Whether all threads of a process are stopped by a signal.
pub fn is_stopped(pid: Pid) -> bool {
    let Ok(threads) = std::fs::read_dir(format!("/proc/{pid}/task")) else { return false };
    let mut states =
        threads.flatten().filter_map(|thread| std::fs::read_to_string(thread.path().join("status")).ok());
    states.all(|status| status.contains("State:\tT"))
}
