//! Tells the user when an app opens a database without the extension.

use super::launcher::how_to_load;
use super::look;
use crate::db::side_file::side_path;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;
use tokio::time::sleep;

/// First interval between two inspections. Each later one is longer by a quarter, up to `MAX_INTERVAL`.
const FIRST_INTERVAL: Duration = Duration::from_millis(100);
const MAX_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Diagnosis {
    interval: Option<Duration>,
    databases: PathBuf,
    extension: PathBuf,
}

impl Diagnosis {
    pub(super) fn new(is_needed: bool, databases: &Path, extension: &Path) -> Diagnosis {
        let interval = is_needed.then_some(FIRST_INTERVAL);
        Diagnosis { interval, databases: databases.to_owned(), extension: extension.to_owned() }
    }

    /// Returns when the app's processes should be inspected. Cancel safe.
    pub(super) async fn due(&mut self) {
        match self.interval {
            Some(interval) => sleep(interval).await,
            None => std::future::pending().await,
        }
    }

    pub(super) fn inspect(&mut self, app: &[u32]) {
        let name = self.extension.file_name().unwrap_or_default().to_string_lossy();
        let found =
            look::opened(app, &self.databases, &name).filter(|found| side_path(&found.database).exists());
        self.interval = self.interval.filter(|_| found.is_none()).map(|last| MAX_INTERVAL.min(last * 5 / 4));
        if let Some(found) = found.filter(|found| !found.is_loaded) {
            note!(
                "{} has opened {} without the extension: it can read, and its writes fail with \"database is locked\". {}",
                found.process,
                found.database.display(),
                how_to_load(&self.extension)
            );
        }
    }

    pub(super) fn conclude(self, _status: ExitStatus) {}
}
