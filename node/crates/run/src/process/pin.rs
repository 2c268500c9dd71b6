//! Stores a [pinned release](quire_node_apps::release), so that it outlasts a reboot, and so that workers and jobs find it.
//!
//! `DIR/db/.APP.pin` exists only while there is a pin. It is the JSON array `[1, PIN]`, of the format's version and a
//! [`PinnedRelease`]. Only the app's user can read it, as it has the app's variables.

use super::marker;
use anyhow::ensure;
use quire_node_apps::release::{AppRelease, PinnedRelease};
use quire_node_local::note;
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
        let Some(content) = marker::read_private(&self.0)? else { return Ok(None) };
        let (version, pinned): (u32, _) = serde_json::from_slice(&content)?;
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
        let content = pinned.map(|pinned| serde_json::to_vec(&(VERSION, pinned))).transpose()?;
        marker::write_private(&self.0, content.as_deref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt as _;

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
