//! A directory that matches `--ignore` is stored without its content, as apps expect the `log` that their installer has made.
//!
//! What a machine has under that name remains its own. So a restore only creates such a directory if the name is free, and
//! removes it if it is empty. Nothing about it is a fault.

use super::attributes::Accounts;
use super::root::{Found, LocalFile, Root};
use super::rules::Skip;
use super::tree::is_missing;
use super::version::StoredFile;
use nix::fcntl::OFlag;
use quire_node_util::user_files;
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

/// Whether a name is ignored, but is stored if it is a directory.
pub(super) fn keeps_directory(root: &Root, name: &Path) -> bool {
    root.rules.ignores_only_content(&root.path, name)
        && name.parent().is_some_and(|parent| root.exclusion(parent).is_none())
}

fn is_indexed_directory(root: &Root, name: &Path) -> bool {
    root.index.get(name).is_some_and(|it| it.file.attributes.is_dir())
}

/// Like [`Root::inspect`], but also finds such a directory, or that it is gone.
pub(super) fn inspect_for_cut(root: &Root, name: &Path) -> io::Result<Found> {
    let found = root.inspect(name)?;
    if !matches!(found, Found::Skipped(Skip::Ignored)) || !keeps_directory(root, name) {
        return Ok(found);
    }
    match root.tree.resolve(name, OFlag::O_DIRECTORY) {
        Ok(handle) => Ok(Found::Present(Box::new(LocalFile::directory(handle)?))),
        Err(error) if is_missing(&error) && is_indexed_directory(root, name) => Ok(Found::Missing),
        Err(_) => Ok(found),
    }
}

/// Whether a restore has to create such a directory.
pub(super) fn is_lacking(root: &Root, name: &Path, wanted: &StoredFile) -> bool {
    wanted.attributes.is_dir()
        && keeps_directory(root, name)
        && root.tree.resolve(name, OFlag::O_PATH).is_err_and(|error| is_missing(&error))
}

/// Creates it, with those of its attributes that this user may set.
pub(super) fn create(root: &Root, name: &Path, file: &StoredFile, accounts: &mut Accounts) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(&root.tree.entry(name)?.path)?;
    accounts.set(&root.tree.resolve(name, OFlag::O_DIRECTORY)?, &file.attributes).map(drop)
}

/// Removes one that the database had, unless this machine has put something into it.
pub(super) fn remove_if_empty(root: &Root, name: &Path) {
    if is_indexed_directory(root, name) && keeps_directory(root, name) {
        let _ = root.tree.entry(name).and_then(|entry| user_files::remove_directory(&entry.path));
    }
}
