//! The files in which a machine remembers something of an app.

use anyhow::ensure;
use nix::libc::{O_NOFOLLOW, O_NONBLOCK};
use nix::unistd::geteuid;
use quire_node_local::paths::sanitize;
use quire_node_util::files::is_absent;
use quire_node_util::user_files;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// `DIR/db/.APP.EXTENSION`.
pub(super) fn path(data_dir: &Path, app: &str, extension: &str) -> PathBuf {
    data_dir.join("db").join(format!(".{:.200}.{extension}", sanitize(app)))
}

/// Reads a file of [`write_private`], if it exists.
pub(super) fn read_private(path: &Path) -> anyhow::Result<Option<Vec<u8>>> {
    let mut file = match File::options().read(true).custom_flags(O_NOFOLLOW | O_NONBLOCK).open(path) {
        Err(error) if is_absent(&error) => return Ok(None),
        opened => opened?,
    };
    // The apps of other users can create files in this directory.
    ensure!(file.metadata()?.uid() == geteuid().as_raw(), "it belongs to another user");
    let mut content = Vec::new();
    file.read_to_end(&mut content)?;
    Ok(Some(content))
}

/// Durably replaces or removes a file that only this user can read.
pub(super) fn write_private(path: &Path, content: Option<&[u8]>) -> anyhow::Result<()> {
    match content {
        Some(content) => {
            let partial = user_files::partial(path);
            let mut file = user_files::create_temporary(&partial)?;
            file.write_all(content)?;
            file.sync_all()?;
            user_files::rename(&partial, path)?;
        }
        None => user_files::remove(path)?,
    }
    Ok(user_files::sync_parent(path)?)
}
