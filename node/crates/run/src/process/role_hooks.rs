//! `--on-active` and `--on-standby`. The link `DIR/db/.APP.active` exists from before the first until the second has
//! succeeded. So a runner that was killed in between runs `--on-standby` at its next start, once. The link's target is the
//! boot's id: after a reboot there is usually nothing to undo, so a failure is only printed.

use super::marker;
use crate::config::RunConfig;
use quire_node_local::note;
use quire_node_local::procfs::boot_id;
use quire_node_util::user_files;
use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

pub(super) struct RoleHooks<'a> {
    args: &'a RunConfig,
    app: String,
    marker: PathBuf,
    has_activated: Cell<bool>,
}

impl<'a> RoleHooks<'a> {
    pub(super) fn new(args: &'a RunConfig, app: &str, data_dir: &Path) -> RoleHooks<'a> {
        let marker = marker::path(data_dir, app, "active");
        RoleHooks { args, app: app.to_owned(), marker, has_activated: Cell::new(false) }
    }

    /// Whether `--on-standby` is due. It is if that can't be told.
    pub(super) fn was_active(&self) -> bool {
        !matches!(user_files::find(&self.marker), Ok(None))
    }

    pub(super) async fn activate(&self) -> Result<(), String> {
        self.has_activated.set(true);
        let link = |marker: &Path| user_files::link(Path::new(&boot_id().map_err(io::Error::other)?), marker);
        self.change_marker(link).await;
        self.run("--on-active", self.args.on_active.as_deref()).await
    }

    pub(super) async fn deactivate(&self) -> Result<(), String> {
        let boots = self.marker.read_link().ok().zip(boot_id().ok());
        let has_rebooted = boots.is_some_and(|(then, now)| then != Path::new(&now));
        let result = self.run("--on-standby", self.args.on_standby.as_deref()).await;
        if result.is_ok() || !self.has_activated.get() {
            self.change_marker(user_files::remove).await;
        }
        if has_rebooted { Ok(()) } else { result }
    }

    async fn change_marker(&self, change: fn(&Path) -> io::Result<()>) {
        let marker = self.marker.clone();
        if self.args.on_standby.is_some()
            && let Ok(Err(error)) = spawn_blocking(move || change(&marker)).await
        {
            note!("warning: {}: {error}", self.marker.display());
        }
    }

    async fn run(&self, flag: &str, command: Option<&str>) -> Result<(), String> {
        let Some(command) = command else { return Ok(()) };
        let limit = Duration::from_secs(self.args.stop_timeout);
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", command]).env("QUIRE_APP", &self.app).stdin(Stdio::null()).kill_on_drop(true);
        shell.env_remove(quire_node_archive::key::KEY_VARIABLE);
        quire_node_util::limits::restore_open_file_limit(shell.as_std_mut());
        let why = match timeout(limit, shell.status()).await {
            Ok(Ok(status)) if status.success() => return Ok(()),
            Ok(Ok(status)) => status.to_string(),
            Ok(Err(error)) => format!("can't start the hook: {error}"),
            Err(_) => format!("it took longer than {limit:?}, and was killed"),
        };
        note!("{command}: {why}");
        // The command may contain a secret, and all users with the status permission can read this.
        Err(format!("{flag} has failed ({why})"))
    }
}
