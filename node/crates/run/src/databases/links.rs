//! Changes to the files at and beside an app's path.

use super::paths::IMPORT_SUFFIX;
use super::source::ORIGINAL_SUFFIX;
use anyhow::Context as _;
use quire_node_util::files::{beside, remove_if_there, sync_dir};
use quire_node_util::replace::remove_journals;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

/// Whether this is one of the files that an import or `--eject` creates beside the app's database file.
pub(crate) fn is_own_file(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let name = ["-journal", "-wal", "-shm"].iter().find_map(|end| name.strip_suffix(end)).unwrap_or(&name);
    let name = name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
    [ORIGINAL_SUFFIX, IMPORT_SUFFIX, ".quire-link", ".quire-undo"].iter().any(|end| name.ends_with(end))
}

/// Removes a file with its journal, WAL and wal-index, which must not be applied to the next file at that path.
pub(crate) fn remove_with_journals(file: &Path) -> std::io::Result<()> {
    remove_journals(file)?;
    remove_if_there(file).map(drop)
}

/// Replaces a link with a database file. A journal beside the link is that of a file that was there before the link.
pub(super) fn replace_link(link: &Path, new: &Path) -> std::io::Result<()> {
    remove_journals(link)?;
    std::fs::rename(new, link)?;
    sync_dir(link)
}

/// Atomically replaces a file with a link.
pub(crate) fn link(target: &Path, file: &Path) -> anyhow::Result<()> {
    link_via(target, file, file)
}

/// The same with the temporary link beside `neighbor`, which must be on the same file system.
pub(crate) fn link_via(target: &Path, file: &Path, neighbor: &Path) -> anyhow::Result<()> {
    // Another `quire run` may make the same link.
    let new = beside(neighbor, &format!(".quire-link{}", std::process::id()));
    let linked = remove_if_there(&new).and_then(|_| symlink(target, &new));
    let linked = linked.and_then(|()| std::fs::rename(&new, file)).and_then(|()| sync_dir(file));
    linked.with_context(|| format!("can't create a link to the database at {}", file.display()))
}

/// `path`, with a numeric suffix if it exists.
pub(super) fn unused_path(path: &Path) -> PathBuf {
    let numbered = (1..).map(|number: u32| beside(path, &format!(".{number}")));
    std::iter::once(path.to_owned()).chain(numbered).find(|path| !path.exists()).unwrap_or_default()
}

/// Clears the journals from a path that has no database and gets a link. SQLite would apply them to the next file there.
/// One with content is kept: the database may have been moved without it.
pub(crate) fn set_journals_aside(file: &Path) -> anyhow::Result<()> {
    for journal in ["-wal", "-journal"].map(|suffix| beside(file, suffix)) {
        if !journal.symlink_metadata().is_ok_and(|found| found.is_file() && found.len() > 0) {
            continue;
        }
        let kept = unused_path(&beside(&journal, ORIGINAL_SUFFIX));
        match std::fs::rename(&journal, &kept) {
            Ok(()) => note!(
                "ATTENTION: {} had no database, and is kept as {}. If that database was moved, it is incomplete without \
                 this file",
                journal.display(),
                kept.display()
            ),
            // Another `quire run` makes the same link.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(error).with_context(|| format!("can't rename {}", journal.display())),
        }
    }
    Ok(remove_journals(file)?)
}
