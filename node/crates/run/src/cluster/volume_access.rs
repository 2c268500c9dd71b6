//! Keeps a node on the app's volume startable after an entry point's `chown -R` or `chmod -R` of that volume.
//!
//! Owners and modes say nothing there, so a file records that root runs the node. Without it, the directory's owner is the
//! node's user, as anywhere else.

use nix::unistd::geteuid;
use quire_node_engine::node::access::Access;
use quire_node_util::files::{may_exist, remove_if_there};
use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown};
use std::path::Path;
use walkdir::WalkDir;

/// The name of a node's directory beside the app's data.
pub(crate) const DIRECTORY_NAME: &str = ".quire";
/// An empty file, which exists if root was the last to start the node.
const ROOT_MARKER: &str = "run-by-root";

fn is_on_volume(data_dir: &Path) -> bool {
    data_dir.canonicalize().is_ok_and(|real| real.ends_with(DIRECTORY_NAME))
}

/// Whether the node is root's, whoever owns its files.
pub(super) fn is_run_by_root(data_dir: &Path) -> bool {
    is_on_volume(data_dir) && may_exist(&data_dir.join(ROOT_MARKER))
}

/// Undoes the changes with which the node wouldn't start. Only the runner that is about to start it may call this.
#[expect(clippy::disallowed_methods, reason = "these are the node's own files")]
pub(super) fn reclaim(data_dir: &Path) -> io::Result<()> {
    if !is_on_volume(data_dir) {
        return Ok(());
    }
    let (data_dir, user) = (data_dir.canonicalize()?, geteuid());
    let (marker, identity) = (data_dir.join(ROOT_MARKER), data_dir.join("identity"));
    if !user.is_root() {
        remove_if_there(&marker)?;
    } else if !may_exist(&marker) {
        File::create_new(&marker)?;
    } else if Access::check_user(&data_dir).is_err() {
        // The node asks only who owns this file. An app that has dropped root keeps its access to the others.
        lchown(if may_exist(&identity) { &identity } else { &data_dir }, Some(0), None)?;
    }

    let has_bits = |path: &Path, bits| path.metadata().is_ok_and(|found| found.mode() & bits != 0);
    if !has_bits(&data_dir, 0o022) && !has_bits(&identity, 0o077) {
        return Ok(());
    }
    // The node gives its `--socket-group` access again.
    let allowed = if Access::is_group_volume(&data_dir) { 0o2770 } else { 0o700 };
    // Files that are set aside keep their modes, further down.
    for entry in WalkDir::new(&data_dir).max_depth(1) {
        let entry = entry?;
        let found = entry.metadata()?;
        if !found.is_symlink() && (user.is_root() || found.uid() == user.as_raw()) {
            std::fs::set_permissions(entry.path(), Permissions::from_mode(found.mode() & allowed))?;
        }
    }
    Ok(())
}
