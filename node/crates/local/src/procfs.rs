//! Processes and their open files, from `/proc`.

use anyhow::Context as _;
use nix::libc;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fmt;
use std::fs::Metadata;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Identifies the kernel's current boot.
pub fn boot_id() -> anyhow::Result<String> {
    Ok(quire_node_util::process::boot_id().context("can't read the boot id")?.trim().to_owned())
}

/// A process that has a file open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileUser {
    /// The process's id.
    pub pid: u32,
    /// The program's name.
    pub name: String,
}

impl fmt::Display for FileUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (process {})", self.name, self.pid)
    }
}

/// Describes a process.
pub fn process(pid: u32) -> FileUser {
    let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    FileUser { pid, name: name.trim().to_owned() }
}

/// Whether a process has a handler for a signal.
pub fn catches(pid: u32, signal: i32) -> bool {
    is_in_mask(pid, "SigCgt:", signal)
}

/// Whether a process has set a signal to `SIG_IGN`.
pub fn ignores(pid: u32, signal: i32) -> bool {
    is_in_mask(pid, "SigIgn:", signal)
}

fn is_in_mask(pid: u32, field: &str, signal: i32) -> bool {
    // The process's name need not be UTF-8.
    let status = std::fs::read(format!("/proc/{pid}/status")).unwrap_or_default();
    let status = String::from_utf8_lossy(&status);
    let Some(mask) = status.lines().find_map(|line| line.strip_prefix(field)) else { return false };
    u128::from_str_radix(mask.trim(), 16).is_ok_and(|mask| mask & (1 << (signal - 1)) != 0)
}

/// The descriptors of a process, as links to its files.
pub fn descriptors(pid: u32) -> impl Iterator<Item = PathBuf> {
    let entries = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten();
    entries.filter_map(|entry| Some(entry.ok()?.path()))
}

/// Whether a live process doesn't let this one see its descriptors.
pub fn hides_descriptors(pid: u32) -> bool {
    let is_denied = std::fs::read_link(format!("/proc/{pid}/exe"))
        .is_err_and(|it| it.kind() == ErrorKind::PermissionDenied);
    // Only a zombie has no command line.
    is_denied && std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty())
}

/// Whether two paths are the same file.
pub fn is_same(one: &Metadata, other: &Metadata) -> bool {
    (one.dev(), one.ino()) == (other.dev(), other.ino())
}

fn has_open(pid: u32, file: &Metadata) -> bool {
    descriptors(pid).any(|found| std::fs::metadata(found).is_ok_and(|found| is_same(&found, file)))
}

/// The ids of all visible processes.
pub fn all() -> impl Iterator<Item = u32> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten();
    entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok())
}

/// The processes that have a file open, except this process and any that also have `except` open.
pub fn users(file: &Metadata, except: Option<&Metadata>) -> Vec<FileUser> {
    all()
        .filter(|&pid| pid != std::process::id() && has_open(pid, file))
        .filter(|&pid| except.is_none_or(|except| !has_open(pid, except)))
        .map(process)
        .collect()
}

/// The children of all of a process's threads.
pub fn children(pid: u32) -> Vec<u32> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let children = threads.map(|thread| std::fs::read_to_string(thread.path().join("children")));
    let children = children.map(Result::unwrap_or_default).collect::<Vec<_>>();
    children.iter().flat_map(|all| all.split_whitespace()).filter_map(|pid| pid.parse().ok()).collect()
}

/// Processes and their descendants.
pub fn with_descendants(of: &[u32]) -> Vec<u32> {
    let mut all = of.to_vec();
    let mut next = 0;
    while let Some(&parent) = all.get(next) {
        next += 1;
        all.extend(children(parent));
    }
    all
}

/// This process's descendants.
pub fn descendants() -> Vec<u32> {
    with_descendants(&children(std::process::id()))
}

/// The deleted directories that this process's descendants work in. A node's doesn't matter.
pub fn deleted_working_directories() -> Vec<PathBuf> {
    let deleted = |pid: u32| {
        let path = std::fs::read_link(format!("/proc/{pid}/cwd")).ok()?;
        let path = OsStr::from_bytes(path.as_os_str().as_bytes().strip_suffix(b" (deleted)")?);
        (process(pid).name != "quire").then(|| PathBuf::from(path))
    };
    descendants().into_iter().filter_map(deleted).collect()
}

/// A descriptor that is open for writing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteDescriptor {
    /// Whether it has `O_APPEND`.
    pub appends: bool,
    /// The position of its next write.
    pub offset: u64,
}

/// The descriptors through which this process's descendants can write a file.
pub fn write_descriptors(file: &Metadata) -> Vec<WriteDescriptor> {
    let read = |(pid, link): (u32, PathBuf)| {
        link.metadata().ok().filter(|found| is_same(found, file))?;
        let text =
            std::fs::read_to_string(format!("/proc/{pid}/fdinfo/{}", link.file_name()?.display())).ok()?;
        let field = |name| text.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        let (flags, offset) = (i32::from_str_radix(field("flags:")?, 8).ok()?, field("pos:")?.parse().ok()?);
        let appends = flags & libc::O_APPEND != 0;
        (flags & libc::O_ACCMODE != libc::O_RDONLY).then_some(WriteDescriptor { appends, offset })
    };
    let links = descendants().into_iter().flat_map(|pid| descriptors(pid).map(move |link| (pid, link)));
    links.filter_map(read).collect()
}

/// The database files in `directory` that a process has open with at least the access in `mode`, such as `0o400` to read.
pub fn databases(pid: u32, directory: &Path, mode: u32) -> BTreeSet<PathBuf> {
    let has_access = |link: &PathBuf| link.symlink_metadata().is_ok_and(|found| found.mode() & mode == mode);
    let files =
        descriptors(pid).filter(has_access).filter_map(|descriptor| std::fs::read_link(descriptor).ok());
    let is_database = |file: &PathBuf| {
        file.parent() == Some(directory) && file.extension().is_some_and(|extension| extension == "db")
    };
    files.filter(is_database).collect()
}

/// All processes of this program, and their descendants.
pub fn managed() -> Vec<u32> {
    let own = process(std::process::id()).name;
    with_descendants(&all().filter(|&pid| process(pid).name == own).collect::<Vec<_>>())
}

/// Finds a process that has a database in `directory` open, and doesn't descend from any `quire run`.
pub fn foreign_process(directory: &Path) -> Option<(FileUser, PathBuf)> {
    let managed = managed();
    let mut others = all().filter(|pid| !managed.contains(pid));
    others.find_map(|pid| Some((process(pid), databases(pid, directory, 0).pop_first()?)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;
    use std::process::{Command, Stdio};

    #[test]
    fn users_of_a_file_are_found() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().canonicalize().unwrap().join("a.db");
        let file = File::create(&path).unwrap();
        let metadata = file.metadata().unwrap();
        assert_eq!(users(&metadata, None), []);
        let mut cat = Command::new("cat").stdin(Stdio::piped()).stdout(file).spawn().unwrap();
        let expected = FileUser { pid: cat.id(), name: "cat".into() };
        // The child may not have executed `cat` yet.
        while process(cat.id()) != expected {
            std::thread::yield_now();
        }
        assert_eq!(users(&metadata, None), std::slice::from_ref(&expected));
        assert_eq!(users(&metadata, Some(&metadata)), []);
        assert_eq!(databases(cat.id(), path.parent().unwrap(), 0o600), BTreeSet::new());
        assert_eq!(databases(cat.id(), path.parent().unwrap(), 0o200), BTreeSet::from([path]));
        drop(cat.stdin.take());
        cat.wait().unwrap();
    }
}
