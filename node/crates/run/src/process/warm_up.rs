//! Stores which release [warms up with errors](quire_node_apps::health) on this machine, so that a reboot doesn't forget it.
//!
//! `DIR/db/.APP.warm-up` exists while the last start that has passed here had errors. It is the JSON array `[1, RELEASE]`, of the
//! format's version and an [`AppRelease`]. Only the app's user can read it, as it has the app's variables.

use super::marker;
use quire_node_apps::release::AppRelease;
use quire_node_local::note;
use std::path::{Path, PathBuf};

const VERSION: u32 = 1;

pub(super) struct WarmUpFile(PathBuf);

impl WarmUpFile {
    pub(super) fn new(app: &str, data_dir: &Path) -> WarmUpFile {
        WarmUpFile(marker::path(data_dir, app, "warm-up"))
    }

    /// A file that can't be used names no release.
    pub(super) fn names(&self, release: &AppRelease) -> bool {
        let Ok(Some(content)) = marker::read_private(&self.0) else { return false };
        let found = serde_json::from_slice::<(u32, AppRelease)>(&content);
        found.is_ok_and(|(version, found)| version == VERSION && found == *release)
    }

    pub(super) fn store(&self, release: Option<&AppRelease>) {
        if let Err(why) = self.write(release) {
            note!("warning: the next start may be stopped during its warm-up: {}: {why:#}", self.0.display());
        }
    }

    fn write(&self, release: Option<&AppRelease>) -> anyhow::Result<()> {
        let content = release.map(|release| serde_json::to_vec(&(VERSION, release))).transpose()?;
        if marker::read_private(&self.0).is_ok_and(|found| found == content) {
            return Ok(());
        }
        marker::write_private(&self.0, content.as_deref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_names_one_release_with_its_variables() {
        let dir = tempfile::tempdir().unwrap();
        let file = WarmUpFile(dir.path().join("warm-up"));
        let release = |value: &str| AppRelease {
            target: Some("/1".into()),
            variables: [("A".into(), value.into())].into(),
        };
        file.store(Some(&release("b")));
        assert_eq!(std::fs::read_to_string(&file.0).unwrap(), r#"[1,{"target":"/1","variables":{"A":"b"}}]"#);
        assert!(file.names(&release("b")) && !file.names(&release("c")));
        file.store(None);
        assert!(!file.names(&release("b")));
    }
}
