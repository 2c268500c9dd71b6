//! `--on-active` and `--on-standby`. The link `DIR/db/.APP.active` exists from before the first until the second has
//! succeeded. So a command that was killed in between runs `--on-standby` at its next start.

use crate::config::RunConfig;
use crate::databases::paths::sanitize;
use quire_node_util::user_files;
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
}

impl<'a> RoleHooks<'a> {
    pub(super) fn new(args: &'a RunConfig, app: &str, data_dir: &Path) -> RoleHooks<'a> {
        let marker = data_dir.join("db").join(format!(".{:.200}.active", sanitize(app)));
        RoleHooks { args, app: app.to_owned(), marker }
    }

    /// Whether `--on-standby` is due. It is if that can't be told.
    pub(super) fn was_active(&self) -> bool {
        !matches!(user_files::find(&self.marker), Ok(None))
    }

    pub(super) async fn activate(&self) -> Result<(), String> {
        self.change_marker(|marker| user_files::link(Path::new("active"), marker)).await;
        self.run("--on-active", self.args.on_active.as_deref()).await
    }

    pub(super) async fn deactivate(&self) -> Result<(), String> {
        self.run("--on-standby", self.args.on_standby.as_deref()).await?;
        self.change_marker(user_files::remove).await;
        Ok(())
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
