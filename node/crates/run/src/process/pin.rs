//! Stores a [pinned release](quire_node_apps::release), so that it outlasts a reboot, and so that workers and jobs find it.
//!
//! `DIR/db/.APP.pin` exists only while there is a pin. It is the JSON array `[1, PIN]`, of the format's version and a
//! [`PinnedRelease`]. Only the app's user can read it, as it has the app's variables.

use super::marker;
use anyhow::ensure;
use nix::libc::{O_NOFOLLOW, O_NONBLOCK};
use nix::unistd::geteuid;
use quire_node_apps::release::{AppRelease, PinnedRelease};
use quire_node_util::files::is_absent;
use quire_node_util::user_files;
use std::fs::File;
use std::io::{BufReader, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

const VERSION: u32 = 1;

pub(super) struct PinFile(PathBuf);

impl PinFile {
    pub(super) fn new(app: &str, data_dir: &Path) -> PinFile {
        PinFile(marker::path(data_dir, app, "pin"))
    }

    /// A file that can't be used doesn't keep the app down.
    pub(super) fn load(&self) -> Option<PinnedRelease<AppRelease>> {
        self.read().unwrap_or_else(|why| {
            note!("warning: the deployed release is used, as {} can't be: {why:#}", self.0.display());
            None
        })
    }

    fn read(&self) -> anyhow::Result<Option<PinnedRelease<AppRelease>>> {
        let file = match File::options().read(true).custom_flags(O_NOFOLLOW | O_NONBLOCK).open(&self.0) {
            Err(error) if is_absent(&error) => return Ok(None),
            opened => opened?,
        };
        // The apps of other users can create files in this directory.
        ensure!(file.metadata()?.uid() == geteuid().as_raw(), "it belongs to another user");
        let (version, pinned): (u32, _) = serde_json::from_reader(BufReader::new(file))?;
        ensure!(version == VERSION, "it has version {version}, and this Quire reads {VERSION}");
        Ok(Some(pinned))
    }

    pub(super) fn store(&self, pinned: Option<&PinnedRelease<AppRelease>>) {
        if let Err(why) = self.write(pinned) {
            note!(
                "warning: workers, jobs and the next command may use another release: {}: {why:#}",
                self.0.display()
            );
        }
    }

    fn write(&self, pinned: Option<&PinnedRelease<AppRelease>>) -> anyhow::Result<()> {
        match pinned {
            Some(pinned) => {
                let partial = user_files::partial(&self.0);
                let mut file = user_files::create_temporary(&partial)?;
                file.write_all(&serde_json::to_vec(&(VERSION, pinned))?)?;
                file.sync_all()?;
                user_files::rename(&partial, &self.0)?;
            }
            None => user_files::remove(&self.0)?,
        }
        Ok(user_files::sync_parent(&self.0)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_is_read_and_written_privately() {
        let golden = r#"[1,{"earlier":{"target":"/1","variables":{"A":"b"}},"deployed":{"target":"/2","variables":{}}}]"#;
        let dir = tempfile::tempdir().unwrap();
        let file = PinFile(dir.path().join("pin"));
        std::fs::write(&file.0, golden).unwrap();
        let pinned = file.load().unwrap();
        file.store(None);
        assert!(file.read().unwrap().is_none());
        file.store(Some(&pinned));
        assert_eq!(std::fs::read_to_string(&file.0).unwrap(), golden);
        assert_eq!(file.0.metadata().unwrap().mode() & 0o777, 0o600);
    }
}
