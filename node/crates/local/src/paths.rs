//! Resolves apps' database paths, and detects paths that link to the same database.
//!
//! Two apps' files may have the same name: each Django project has a `db.sqlite3`. To keep the second app from using
//! the first app's database by accident, `quire run` records each path that it links to a database:
//! `DIR/db/.NAME.used-by-HASH` is a link to that path. A record is valid for as long as the path links to the database.
//! So an app keeps its database if its directory is moved or replaced. Each machine has its own records, as the same
//! app may have another path there.
//!
//! A deploy switches a link, so that one path names a file of each release in turn. `DIR/db/.NAME.release-HASH` records that
//! a file was named by such a path. It then doesn't keep the next release out.
//!
//! A recorded path that this user can't read may still link to the database, so it keeps a new app out too. But it may
//! as well be gone for good, so an app or a user that has used the database here before only gets a warning. A path
//! that was ejected keeps nobody out.
//!
//! Records are symlinks because a node refuses to start if its directory has another user's files, but ignores
//! symlinks.

use anyhow::{Context as _, bail};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::unistd::geteuid;
use quire_node_util::files::{beside, is_absent, may_exist, stat};
use quire_node_util::name;
use quire_node_util::text::hex;
use quire_node_util::user_files::{self, JOURNAL_SUFFIXES, LINK_SUFFIX, ORIGINAL_SUFFIX};
use quire_vfs::gate::MARKER;
use ring::digest::{SHA256, digest};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The suffix of the app's file while it is imported.
pub const IMPORT_SUFFIX: &str = ".quire-import";
/// The suffix of an ejected file until it is complete.
pub const EJECT_SUFFIX: &str = ".quire-undo";
/// Maximum number of links to follow, as links can form a cycle.
pub const MAX_LINKS: usize = 40;
/// How long to wait for another process that records a path.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay between attempts to get that lock.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Separates the database's name from the path's hash in a record's file name.
const RECORD_INFIX: &str = ".used-by-";
/// Follows the database's name in the file name of an eject's record, which links to the ejected file.
pub const EJECTED_INFIX: &str = ".ejected-";

/// What is at an app's database path.
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum AppPath {
    /// An ordinary file, or a missing one.
    Ordinary(PathBuf),
    /// A dangling link, left by an interrupted import into the database of this name.
    Interrupted { link: PathBuf, name: String },
    /// A replicated database, reached through this link unless the path is the database file itself.
    Replicated { link: Option<PathBuf>, database: PathBuf },
}

/// Follows the links at a path. Fails if a directory on the way is missing or unreadable.
pub fn follow(file: &Path) -> anyhow::Result<AppPath> {
    let (mut path, mut link) = (std::path::absolute(file)?, None);
    for _ in 0..MAX_LINKS {
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            bail!("this is not a file")
        };
        let parent = parent.canonicalize().with_context(|| parent.display().to_string())?;
        let resolved = parent.join(name);
        let found = user_files::find(&resolved).with_context(|| resolved.display().to_string())?;
        if stat(&parent.join(MARKER))?.is_some_and(|marker| marker.is_file()) {
            return Ok(AppPath::Replicated { link, database: resolved });
        }
        if !found.is_some_and(|found| found.is_symlink()) {
            return Ok(AppPath::Ordinary(resolved));
        }
        let target = std::fs::read_link(&resolved)?;
        if target.parent() == Some(&beside(Path::new(name), IMPORT_SUFFIX)) {
            let name = target.file_name().unwrap_or_default().to_string_lossy().into_owned();
            return Ok(AppPath::Interrupted { link: resolved, name });
        }
        path = parent.join(target);
        link = Some(resolved);
    }
    bail!("too many levels of symbolic links")
}

/// Whether an error of [`follow`] leaves open what is at the path.
pub fn is_unreadable(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(|error| !is_absent(error))
}

/// A path that has a name on this machine, according to a record.
#[derive(Debug, PartialEq, Eq)]
pub struct RecordedPath {
    /// The app's path.
    pub path: PathBuf,
    /// The record, if this user can't tell whether it is still valid.
    pub unverified: Option<PathBuf>,
}

impl RecordedPath {
    /// The directory that a record links to, unless the record or the directory is absent.
    pub fn directory(record: &Path) -> anyhow::Result<Option<RecordedPath>> {
        match record.canonicalize() {
            Ok(path) => Ok(Some(RecordedPath { path, unverified: None })),
            Err(error) if is_absent(&error) => Ok(None),
            Err(_) => {
                let path = record.read_link().with_context(|| record.display().to_string())?;
                Ok(Some(RecordedPath { path, unverified: Some(record.to_owned()) }))
            }
        }
    }
}

impl std::fmt::Display for RecordedPath {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(to, "{}", self.path.display())?;
        self.unverified.as_ref().map_or(Ok(()), |record| {
            write!(
                to,
                " (this user can't read that path; if it is no longer in use, remove {})",
                record.display()
            )
        })
    }
}

/// A file's absolute path, with all links resolved except the last component.
pub fn locate(file: &Path) -> Option<PathBuf> {
    let file = std::path::absolute(file).ok()?;
    Some(file.parent()?.canonicalize().ok()?.join(file.file_name()?))
}

/// The replicated database that a path links to. Replacing that file would cut its app off from the cluster.
pub fn replicated(file: &Path) -> Option<String> {
    match follow(file).ok()? {
        AppPath::Replicated { database, .. } => Some(database.file_stem()?.to_string_lossy().into_owned()),
        _ => None,
    }
}

/// Whether this has the name of a file that an import or `--eject` creates beside the app's database file.
pub fn is_own_file(file: &Path) -> bool {
    database_of_own_file(file).is_some()
}

/// The path of the database that such a file would belong to.
pub fn database_of_own_file(file: &Path) -> Option<PathBuf> {
    let name = file.file_name()?.to_string_lossy();
    let name = JOURNAL_SUFFIXES.iter().find_map(|end| name.strip_suffix(end)).unwrap_or(&name);
    let name = name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
    let suffixes = [ORIGINAL_SUFFIX, IMPORT_SUFFIX, LINK_SUFFIX, EJECT_SUFFIX];
    suffixes.iter().find_map(|end| Some(file.with_file_name(name.strip_suffix(end)?)))
}

/// The databases in `directory` that this machine has ever linked a file to.
pub fn recorded_names(directory: &Path, file: &Path) -> std::io::Result<Vec<String>> {
    let (suffix, mut names) = (record_suffix(file), Vec::new());
    for entry in directory.read_dir()? {
        let record = entry?.file_name();
        names.extend(
            record.to_str().and_then(|it| it.strip_prefix('.')?.strip_suffix(&suffix)).map(String::from),
        );
    }
    Ok(names)
}

/// The records in `directory` of ejects at or below a path.
pub fn eject_records(directory: &Path, path: &Path) -> io::Result<Vec<PathBuf>> {
    let mut records = Vec::new();
    for entry in directory.read_dir()? {
        let record = entry?.path();
        let is_eject = record.file_name().is_some_and(|name| name.to_string_lossy().contains(EJECTED_INFIX));
        if is_eject && record.read_link().is_ok_and(|file| file.starts_with(path)) {
            records.push(record);
        }
    }
    Ok(records)
}

/// The working directory, and the path with a link by which the user has named it.
fn linked_working_directory() -> Option<(PathBuf, PathBuf)> {
    let (cwd, named) = (std::env::current_dir().ok()?, PathBuf::from(std::env::var_os("PWD")?));
    (named != cwd && named.canonicalize().ok()? == cwd).then_some((cwd, named))
}

fn record_suffix(file: &Path) -> String {
    format!("{RECORD_INFIX}{}", short_hash(file.as_os_str().as_bytes()))
}

fn short_hash(bytes: &[u8]) -> String {
    hex(&digest(&SHA256, bytes).as_ref()[..8])
}

/// Replaces the characters that a database name can't have.
pub fn sanitize(text: &str) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() || "_-.".contains(c) { c } else { '-' };
    text.chars().map(plain).collect()
}

/// The default database name: the file's name without its extension.
pub fn name_of(file: &Path) -> anyhow::Result<String> {
    let name = sanitize(&file.file_stem().unwrap_or_default().to_string_lossy());
    name::check(&name).context("name the database with --name")?;
    Ok(name)
}

/// A replicated database that an app's file will link to.
#[derive(Clone, Copy, Debug)]
pub struct LinkTarget<'a> {
    /// The directory of the node's databases.
    pub directory: &'a Path,
    /// The database's name.
    pub name: &'a str,
    /// The app's file. The path of its parent directory is canonical.
    pub file: &'a Path,
    /// The app's name, if a flag gives it.
    pub app: Option<&'a str>,
}

impl LinkTarget<'_> {
    /// Another path on this machine that links to the database, or else one that may.
    pub fn other_linked_path(&self) -> io::Result<Option<RecordedPath>> {
        let (records, mut unverified) = (self.records()?, None);
        let verified = |path| RecordedPath { path, unverified: None };
        if records.is_empty() {
            // These are only candidates: nothing suggests that an unreadable one has ever used Quire.
            return Ok(self
                .sibling_files()
                .iter()
                .find_map(|path| self.other_link(path).ok()?)
                .map(verified));
        }
        for record in records {
            let path = record.read_link()?;
            match self.other_link(&path) {
                Ok(Some(link)) => return Ok(Some(verified(link))),
                Err(why) if is_unreadable(&why) && eject_records(self.directory, &path)?.is_empty() => {
                    unverified = Some(RecordedPath { path, unverified: Some(record) });
                }
                Ok(None) | Err(_) => {}
            }
        }
        Ok(unverified)
    }

    fn records(&self) -> io::Result<Vec<PathBuf>> {
        let (prefix, mut records) = (format!(".{}{RECORD_INFIX}", self.name), Vec::new());
        let is_record = |name: &str| {
            name.strip_prefix(&prefix).is_some_and(|hash| hash.bytes().all(|byte| byte.is_ascii_hexdigit()))
        };
        for entry in self.directory.read_dir()? {
            let entry = entry?;
            if entry.file_name().to_str().is_some_and(is_record) && entry.file_type()?.is_symlink() {
                records.push(entry.path());
            }
        }
        Ok(records)
    }

    /// The link which records that an app with a given name has used the database.
    fn app_record(&self) -> Option<PathBuf> {
        Some(self.directory.join(format!(".{}.app-{}", self.name, short_hash(self.app?.as_bytes()))))
    }

    /// Whether this app has used the database on this machine, or this user has from a path that it can still check.
    pub fn has_used(&self) -> io::Result<bool> {
        let is_own = |record: &PathBuf| {
            record.symlink_metadata().is_ok_and(|found| found.uid() == geteuid().as_raw())
                && stat(record).is_ok()
        };
        Ok(self.app_record().is_some_and(|record| record.is_symlink()) || self.records()?.iter().any(is_own))
    }

    /// Files of the same name in the siblings of the app's directory, which versions without records may have linked to
    /// this database. Mount points are skipped, as their server may be down.
    fn sibling_files(&self) -> Vec<PathBuf> {
        let (Some(name), Some(own)) = (self.file.file_name(), self.file.parent()) else { return Vec::new() };
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        let is_mounted = |path: &Path| mounts.split(' ').any(|word| Path::new(word) == path);
        let entries =
            own.parent().and_then(|all| std::fs::read_dir(all).ok()).into_iter().flatten().flatten();
        let directories = entries.filter(|entry| entry.file_type().is_ok_and(|found| found.is_dir()));
        directories
            .map(|entry| entry.path())
            .filter(|path| !is_mounted(path))
            .map(|path| path.join(name))
            .collect()
    }

    /// The link through which a path reaches the database, unless that is the app's own file.
    fn other_link(&self, path: &Path) -> anyhow::Result<Option<PathBuf>> {
        let link = match follow(path)? {
            AppPath::Replicated { link, database } if database == self.database() => link,
            AppPath::Interrupted { link, name } if name == self.name => Some(link),
            _ => None,
        };
        Ok(link.filter(|link| link != self.file))
    }

    /// The database's file.
    pub fn database(&self) -> PathBuf {
        self.directory.join(format!("{}.db", self.name))
    }

    /// The record that `file` was once named by the path that names the app's file now, through a link to a release.
    fn release_record(&self, file: &Path) -> Option<PathBuf> {
        let (_, named) = linked_working_directory()?;
        let link = named.ancestors().find(|path| path.is_symlink())?;
        let named = link.join(self.file.strip_prefix(link.canonicalize().ok()?).ok()?);
        let hash = short_hash(&[named.as_os_str().as_bytes(), file.as_os_str().as_bytes()].join(&0));
        Some(self.directory.join(format!(".{}.release-{hash}", self.name)))
    }

    /// Whether a path is the app's own file in another release.
    pub fn is_in_other_release(&self, other: &Path) -> bool {
        let exists = |record: Option<PathBuf>| record.is_some_and(|record| record.is_symlink());
        if exists(self.release_record(other)) {
            return true;
        }
        // Versions up to 0.6.0 have made no such records, and accept a named app's file in a sibling directory.
        let Some((cwd, _)) = linked_working_directory() else { return false };
        let is_sibling = |top: &Path| {
            top.parent() == cwd.parent() && other.strip_prefix(top).ok() == self.file.strip_prefix(&cwd).ok()
        };
        exists(self.app_record()) && other.ancestors().any(is_sibling)
    }

    /// Fails if another app on this machine uses the database, or may. Returns a path that only deserves a warning.
    pub fn check_not_shared(&self) -> anyhow::Result<Option<RecordedPath>> {
        let Some(other) = self.other_linked_path()? else { return Ok(None) };
        if self.is_in_other_release(&other.path) {
            return Ok(None);
        }
        if other.unverified.is_some() && self.has_used()? {
            return Ok(Some(other));
        }
        // `--name` would share a database that exists, or that a third app is about to create.
        let is_free = |name: &str| {
            let own = LinkTarget { name, ..*self };
            !may_exist(&own.database()) && own.other_linked_path().is_ok_and(|it| it.is_none())
        };
        let app = self.file.parent().and_then(Path::file_name).unwrap_or_default().to_string_lossy();
        let own = Some(sanitize(&app)).filter(|own| name::check(own).is_ok() && is_free(own));
        let (name, own) = (self.name, own.unwrap_or_else(|| "NAME".to_owned()));
        bail!(
            "the database {name} is already used by {other}. Give this file its own database with --name {own}, on all \
             machines. To share the database instead, add --name {name}"
        )
    }

    /// Warns that the file shares its database with another path, although no `--name` asks for that.
    pub fn warn_of(&self, other: &RecordedPath) {
        note!(
            "{} links to the database {name}, as {other} does. To give this app its own database, remove this link, and \
             use --name. To share it on purpose, add --name {name}",
            self.file.display(),
            name = self.name
        );
    }

    /// Records that the file links to the database. The returned lock keeps other `quire run` processes from doing the
    /// same, so that two apps that start at the same time don't both find the name free.
    pub fn reserve(&self, may_share: bool) -> anyhow::Result<Option<Flock<File>>> {
        let lock = self.lock();
        if !may_share && let Some(other) = self.check_not_shared()? {
            self.warn_of(&other);
        }
        self.record();
        for record in eject_records(self.directory, self.file)? {
            // It may be another user's.
            let _ = user_files::remove(&record);
        }
        Ok(lock)
    }

    /// Locks the directory. If the file system has no locks or the lock times out, the app runs anyway.
    fn lock(&self) -> Option<Flock<File>> {
        let began = Instant::now();
        let mut directory = File::open(self.directory).ok()?;
        loop {
            match Flock::lock(directory, FlockArg::LockExclusiveNonblock) {
                Ok(lock) => return Some(lock),
                Err((file_handle, Errno::EWOULDBLOCK)) if began.elapsed() < LOCK_TIMEOUT => {
                    directory = file_handle
                }
                Err(_) => return None,
            }
            sleep(LOCK_RETRY_DELAY);
        }
    }

    /// Records that the file links to the database, and returns whether the record is new. If the record can't be
    /// written, the app runs anyway.
    #[expect(clippy::disallowed_methods, reason = "Quire's own file")]
    pub fn record(&self) -> bool {
        self.record_app();
        let _ = self.release_record(self.file).map(|record| symlink(self.file, record));
        symlink(self.file, self.directory.join(format!(".{}{}", self.name, record_suffix(self.file)))).is_ok()
    }

    /// Records that the app has used the database. Without the record, another of its commands may need `--name`.
    #[expect(clippy::disallowed_methods, reason = "Quire's own file")]
    pub fn record_app(&self) {
        let _ = self.app_record().zip(self.app).map(|(record, app)| symlink(app, record));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_database_belongs_to_the_file_that_leads_to_it() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let directory = root.join("node/db");
        for path_to_create in [&directory, &root.join("apps/shop"), &root.join("apps/blog")] {
            std::fs::create_dir_all(path_to_create).unwrap();
        }
        std::fs::write(directory.join(MARKER), "").unwrap();
        let (shop, blog) = (root.join("apps/shop/db.sqlite3"), root.join("apps/blog/db.sqlite3"));
        let target = |file| LinkTarget { directory: &directory, name: "db", file, app: None };
        let other = |target: LinkTarget<'_>| target.other_linked_path().unwrap().map(|other| other.path);
        assert_eq!(other(target(&blog)), None);

        // A link made by a version without records.
        symlink(directory.join("db.db"), &shop).unwrap();
        assert_eq!(other(target(&blog)), Some(shop.clone()));
        assert_eq!(other(target(&shop)), None);
        assert_eq!(other(LinkTarget { name: "d", ..target(&blog) }), None);
        assert!(target(&shop).record() && !target(&shop).record());
        assert_eq!(other(target(&blog)), Some(shop.clone()));
        let message = target(&blog).check_not_shared().unwrap_err().to_string();
        assert!(message.contains("--name blog,") && message.contains("--name db"), "{message}");
        assert!(target(&blog).reserve(false).is_err());
        // The advice doesn't name an existing database, which may belong to an app on another machine.
        std::fs::write(directory.join("blog.db"), "").unwrap();
        let message = target(&blog).check_not_shared().unwrap_err().to_string();
        assert!(message.contains("--name NAME,"), "{message}");
        std::fs::remove_file(directory.join("blog.db")).unwrap();
        // The advice doesn't name a database that a third app uses.
        let third = root.join("apps/third");
        symlink(directory.join("blog.db"), &third).unwrap();
        LinkTarget { name: "blog", ..target(&third) }.record();
        let message = target(&blog).check_not_shared().unwrap_err().to_string();
        assert!(message.contains("--name NAME,"), "{message}");

        // The shop's file is being imported.
        std::fs::remove_file(&shop).unwrap();
        symlink("db.sqlite3.quire-import/db", &shop).unwrap();
        assert_eq!(other(target(&blog)), Some(shop.clone()));
        // The shop's file is an ordinary file again.
        std::fs::remove_file(&shop).unwrap();
        std::fs::write(&shop, "").unwrap();
        assert_eq!(other(target(&blog)), None);
        drop(target(&blog).reserve(false).unwrap());
    }

    /// With `--data-dir .quire`, the app's own directory contains such a directory.
    #[test]
    fn a_directory_with_the_markers_name_is_no_marker() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join(MARKER)).unwrap();
        assert!(matches!(follow(&dir.path().join("app.db")).unwrap(), AppPath::Ordinary(_)));
    }
}
