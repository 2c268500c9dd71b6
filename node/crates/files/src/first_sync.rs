//! Tells a lost import from other local differences. What a directory has before it first equals the cluster's was never
//! replicated, and may be the app's real content. So the status is degraded for as long as that lies set aside,
//! unless it is only empty files.
//!
//! `DIR/db/.synced-HASH` links to `no` until then, and to `yes` afterwards. The hash is that of the names of the app and the
//! directory, so a new release's path or a recreated container doesn't count as a first time.
//! The machine that imports the directory sets it only when that has ended, as the import may be given up.
//! Files that a job has written on a standby were never replicated either, so they set the link back.
//!
//! A machine with a new data directory can't tell outdated copies from files that were never imported, so those
//! count too.

use super::version::sha256;
use quire_node_local::note;
use quire_node_util::text::hex;
use quire_node_util::user_files;
use std::path::{Path, PathBuf};

/// The subdirectory for what the first synchronization sets aside.
pub(super) const ASIDE_NAME: &str = "first-sync";

/// One directory's record. The app runs even if that can't be written.
pub(super) struct FirstSync(PathBuf);

impl FirstSync {
    pub(super) fn new(databases: &Path, app: &str, label: &str) -> FirstSync {
        FirstSync(
            databases.join(format!(".synced-{}", hex(&sha256(format!("{app}/{label}").as_bytes())[..8]))),
        )
    }

    /// Creates the record if it is missing. Versions up to 0.4.0 have left only an index.
    pub(super) fn begin(&self, has_index: bool) {
        if !self.0.is_symlink() {
            self.write(!has_index);
        }
    }

    pub(super) fn is_pending(&self) -> bool {
        !self.0.read_link().is_ok_and(|state| state == Path::new("yes"))
    }

    pub(super) fn set_pending(&self, is_pending: bool) {
        if self.is_pending() != is_pending {
            self.write(is_pending);
        }
    }

    fn write(&self, is_pending: bool) {
        if let Err(error) = user_files::link(Path::new(if is_pending { "no" } else { "yes" }), &self.0) {
            let marker = self.0.display();
            note!(
                "warning: can't write {marker}, so the status may misjudge files that are set aside: {error}"
            );
        }
    }
}
