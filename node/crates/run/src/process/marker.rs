//! The files in which a machine remembers something of an app.

use crate::databases::paths::sanitize;
use std::path::{Path, PathBuf};

/// `DIR/db/.APP.EXTENSION`.
pub(super) fn path(data_dir: &Path, app: &str, extension: &str) -> PathBuf {
    data_dir.join("db").join(format!(".{:.200}.{extension}", sanitize(app)))
}
