//! Sets the access rights to a node's files: for its own user, and with `--socket-group` for the members of a group,
//! who may then open the databases. New files get the right mode by the umask, as SQLite creates some of them. With a
//! group, the umask permits access to the file's group, so files that don't belong to a database get their mode
//! explicitly.

use nix::errno::Errno;
use nix::sys::stat::{Mode, umask};
use nix::unistd::{AccessFlags, Gid, Group, access, chown, geteuid};
use std::fs::{DirBuilder, DirEntry, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

/// The node's own files in its data directory, beside the databases.
const NODE_FILES: [&str; 15] = [
    "lock",
    "identity",
    "flags",
    "flags.new",
    "manifest",
    "manifest.new",
    "names",
    "names.new",
    "raft",
    "restore",
    "staging",
    "state",
    "state.new",
    "key-generation",
    "key-generation.new",
];

/// The access rights can't be set, or are unsafe.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    /// A file operation failed.
    #[error("{}: {error}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// Other users can write to a directory.
    #[error("{}: its mode {mode:04o} lets others than its owner change what is in it; run: chmod {remedy} {}", path.display(), path.display())]
    Writable {
        /// The directory.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
        /// The argument of `chmod` that corrects them.
        remedy: &'static str,
    },
    /// A directory belongs to another user.
    #[error("{}: it belongs to user {owner}, but this node runs as {user}; run the node as its owner, or: chown -R {user} {}", path.display(), path.display())]
    Owner {
        /// The directory.
        path: PathBuf,
        /// Its owner's user id.
        owner: u32,
        /// The node's effective user id.
        user: u32,
    },
    /// The node runs as root in another user's data directory.
    #[error(
        "{}: it belongs to user {owner}, and this node runs as root: that user could not open the files that it \
         creates. Start it as that user (`setpriv --reuid {owner} --regid {group} --init-groups quire node …`), or give \
         the directory to root: chown -R root {}", path.display(), path.display()
    )]
    Root {
        /// The data directory.
        path: PathBuf,
        /// Its owner's user id.
        owner: u32,
        /// Its group id.
        group: u32,
    },
    /// The data directory contains a root-owned file that the node can't open.
    #[error(
        "{}: it belongs to root, and this node runs as user {user}, who may not open it; run as root: chown -R {user} {}",
        file.display(), data_dir.display()
    )]
    RootOwnedFile {
        /// The file.
        file: PathBuf,
        /// The data directory.
        data_dir: PathBuf,
        /// The node's effective user id.
        user: u32,
    },
    /// This path, or one of its parents, exists but is not a directory.
    #[error("{}: a file is in the way; name a directory that is the node's alone", .0.display())]
    File(PathBuf),
    /// The node's user has no permission to create a directory.
    #[error("{}: this user may not create it: {error}; create it as root, and run: chown {user} {}", path.display(), path.display())]
    CreateDenied {
        /// The directory.
        path: PathBuf,
        /// The node's effective user id.
        user: u32,
        /// The cause.
        error: io::Error,
    },
    /// The group that `--socket-group` names doesn't exist.
    #[error("--socket-group {0}: there is no such group on this machine")]
    Group(String),
}

/// The group that may open databases, if any.
#[derive(Clone, Copy, Debug)]
pub struct Access {
    group: Option<Gid>,
}

impl Access {
    /// Looks up the group, and sets this process's umask: new files are for the user, or for the user and the
    /// group.
    pub fn new(group: Option<&str>) -> Result<Access, AccessError> {
        let group = match group {
            None => None,
            Some(name) => {
                let entry = Group::from_name(name).map_err(failed(Path::new("/etc/group")))?;
                Some(entry.ok_or_else(|| AccessError::Group(name.to_owned()))?.gid)
            }
        };
        umask(if group.is_some() { Mode::S_IRWXO } else { Mode::S_IRWXG | Mode::S_IRWXO });
        Ok(Access { group })
    }

    /// Creates a missing directory, for the node's user only.
    pub fn create_dir(path: &Path) -> Result<(), AccessError> {
        let made = DirBuilder::new().recursive(true).mode(0o700).create(path);
        made.map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists | io::ErrorKind::NotADirectory => AccessError::File(path.to_owned()),
            io::ErrorKind::PermissionDenied => {
                AccessError::CreateDenied { path: path.to_owned(), user: geteuid().as_raw(), error }
            }
            _ => failed(path)(error),
        })
    }

    /// Removes other users' rights to the node's own files in `data_dir`: with `--socket-group`, earlier versions
    /// permitted access to the user's group.
    pub fn restrict_node_files(data_dir: &Path) -> Result<(), AccessError> {
        for name in NODE_FILES {
            let path = data_dir.join(name);
            let mode = match std::fs::symlink_metadata(&path) {
                Ok(metadata) if metadata.is_symlink() => continue,
                Ok(metadata) => metadata.mode() & 0o7777,
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(AccessError::Io { path, error }),
            };
            if mode & 0o077 != 0 {
                set_mode(&path, mode & 0o700)?;
            }
        }
        Ok(())
    }

    /// Whether a directory is shared with its group, as Kubernetes' `fsGroup` sets up a volume: it is
    /// set-group-ID and writable for that group. Such a directory is owned by root.
    pub fn is_group_volume(path: &Path) -> bool {
        std::fs::metadata(path).is_ok_and(|metadata| metadata.mode() & 0o2070 == 0o2070)
            && access(path, AccessFlags::W_OK).is_ok()
    }

    /// Refuses a directory in which others could replace the node's files. The files' own modes decide who
    /// can read them.
    pub fn check(path: &Path, group_may_write: bool) -> Result<(), AccessError> {
        let metadata = std::fs::metadata(path).map_err(failed(path))?;
        let (mode, owner, user) = (metadata.mode() & 0o7777, metadata.uid(), geteuid().as_raw());
        if owner != user && user != 0 && !(owner == 0 && Access::is_group_volume(path)) {
            return Err(AccessError::Owner { path: path.to_owned(), owner, user });
        }
        let (unsafe_bits, remedy) = if group_may_write { (0o002, "o-w") } else { (0o022, "go-w") };
        if mode & unsafe_bits != 0 {
            return Err(AccessError::Writable { path: path.to_owned(), mode, remedy });
        }
        Ok(())
    }

    /// Refuses to mix root and another user in one data directory, as root creates files that the other user can't
    /// open. If root has always run the node, the directory counts as root's, whoever owns it.
    pub fn check_user(data_dir: &Path) -> Result<(), AccessError> {
        let directory = std::fs::metadata(data_dir).map_err(failed(data_dir))?;
        let user = geteuid();
        if user.is_root() {
            let identity = std::fs::metadata(data_dir.join("identity"));
            let is_root_owned = directory.uid() == 0 || identity.is_ok_and(|identity| identity.uid() == 0);
            let (path, owner, group) = (data_dir.to_owned(), directory.uid(), directory.gid());
            return if is_root_owned { Ok(()) } else { Err(AccessError::Root { path, owner, group }) };
        }
        let mut files: Vec<_> = NODE_FILES.iter().chain(&["db"]).map(|name| data_dir.join(name)).collect();
        while let Some(file) = files.pop() {
            // Some files don't exist, or are created and removed while apps use databases.
            let Ok(metadata) = std::fs::symlink_metadata(&file) else { continue };
            let needs = AccessFlags::R_OK | AccessFlags::W_OK;
            if metadata.uid() == 0 && !metadata.is_symlink() && access(&file, needs) == Err(Errno::EACCES) {
                let (data_dir, user) = (data_dir.to_owned(), user.as_raw());
                return Err(AccessError::RootOwnedFile { file, data_dir, user });
            }
            // A file in `db` affects only its own database.
            if metadata.is_dir() && file != data_dir.join("db") {
                let entries = std::fs::read_dir(&file).map_err(failed(&file))?;
                files.extend(entries.filter_map(|entry| Some(entry.ok()?.path())));
            }
        }
        Ok(())
    }

    /// Gives the group access to the databases: its members may traverse `data_dir`, and the files in `db_dir` belong
    /// to the group. No database may be open, as closing a file releases its locks.
    pub fn share(&self, data_dir: &Path, db_dir: &Path) -> Result<(), AccessError> {
        let Some(gid) = self.group else { return Ok(()) };
        if !Access::is_group_volume(data_dir) {
            set_mode(data_dir, 0o711)?;
        }
        let before = std::fs::metadata(db_dir).map_err(failed(db_dir))?;
        // The directory comes last, so an interrupted change is repeated.
        if (before.gid(), before.mode() & 0o7777) != (gid.as_raw(), 0o2770) {
            for entry in std::fs::read_dir(db_dir).map_err(failed(db_dir))? {
                let entry = entry.map_err(failed(db_dir))?;
                share_file(&entry, gid).map_err(failed(&entry.path()))?;
            }
        }
        chown(db_dir, None, Some(gid)).map_err(failed(db_dir))?;
        set_mode(db_dir, 0o2770)
    }

    /// Gives a file this content, and lets only its owner and the group read it.
    pub(crate) fn store_shared(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        if !std::fs::read(path).is_ok_and(|stored| stored == content) {
            quire_node_util::files::replace_file(path, content)?;
        }
        let (found, mode) = (path.metadata()?, if self.group.is_some() { 0o640 } else { 0o600 });
        if self.group.is_some_and(|gid| gid.as_raw() != found.gid()) {
            chown(path, None, self.group)?;
        }
        if found.mode() & 0o7777 != mode {
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
        }
        Ok(())
    }

    /// Makes a socket accessible to its owner, and to the group if there is one.
    pub(crate) fn share_socket(&self, socket: &Path) -> Result<(), AccessError> {
        if let Some(gid) = self.group {
            chown(socket, None, Some(gid)).map_err(failed(socket))?;
        }
        set_mode(socket, if self.group.is_some() { 0o660 } else { 0o600 })
    }
}

/// Gives a group the owner's rights to a database's file, if that is the node's.
fn share_file(entry: &DirEntry, gid: Gid) -> io::Result<()> {
    let open = || {
        let found = entry.metadata()?;
        let is_wanted = found.is_file() && found.uid() == geteuid().as_raw();
        let open = || File::options().read(true).custom_flags(nix::libc::O_NOFOLLOW).open(entry.path());
        is_wanted.then(open).transpose()
    };
    let file = match open() {
        Ok(Some(file)) => file,
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => return Ok(()),
    };
    let mode = file.metadata()?.mode() & 0o700;
    fchown(&file, None, Some(gid.as_raw()))?;
    file.set_permissions(std::fs::Permissions::from_mode(mode | mode >> 3))
}

fn set_mode(path: &Path, mode: u32) -> Result<(), AccessError> {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).map_err(failed(path))
}

/// Converts an error of the operating system.
fn failed<E: Into<io::Error>>(path: &Path) -> impl FnOnce(E) -> AccessError {
    let path = path.to_owned();
    move |error| AccessError::Io { path, error: error.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nodes_own_files_are_closed_to_other_users() {
        let dir = tempfile::tempdir().unwrap();
        let mode = |path: &Path| std::fs::metadata(path).unwrap().mode() & 0o7777;
        let data = dir.path().join("a/b");
        Access::create_dir(&data).unwrap();
        assert_eq!(mode(&data), 0o700);
        // The file gets mode 0600 regardless of the process's umask.
        quire_node_util::files::replace_file(&data.join("identity"), b"x").unwrap();
        assert_eq!(mode(&data.join("identity")), 0o600);
        Access::create_dir(&data.join("raft")).unwrap();
        Access::create_dir(&data.join("db")).unwrap();
        std::fs::write(data.join("manifest"), "x").unwrap();
        let was = [("raft", 0o770), ("manifest", 0o664), ("db", 0o2770)];
        was.iter().for_each(|(name, open)| set_mode(&data.join(name), *open).unwrap());
        Access::restrict_node_files(&data).unwrap();
        assert_eq!(was.map(|(name, _)| mode(&data.join(name))), [0o700, 0o600, 0o2770]);
    }

    /// An app in the group can open the databases that were created before `--socket-group` was set.
    #[test]
    fn a_new_group_gets_the_existing_databases() {
        let dir = tempfile::tempdir().unwrap();
        let (db, private) = (dir.path().join("db"), dir.path().join("private"));
        Access::create_dir(&db).unwrap();
        for file in [&db.join("app.db"), &private] {
            std::fs::write(file, "").unwrap();
            set_mode(file, 0o600).unwrap();
        }
        std::os::unix::fs::symlink(&private, db.join("link.db")).unwrap();
        let gid = if geteuid().is_root() { Gid::from_raw(61_234) } else { nix::unistd::getegid() };
        let share = || {
            Access { group: Some(gid) }.share(dir.path(), &db).unwrap();
            let found = db.join("app.db").metadata().unwrap();
            (found.gid(), found.mode() & 0o777)
        };
        assert_eq!(share(), (gid.as_raw(), 0o660));
        assert_eq!(private.metadata().unwrap().mode() & 0o777, 0o600);
        // A mode that the user sets afterwards stays.
        set_mode(&db.join("app.db"), 0o640).unwrap();
        assert_eq!(share(), (gid.as_raw(), 0o640));
    }

    #[test]
    fn directories_that_others_may_change_are_refused_with_a_remedy() {
        let dir = tempfile::tempdir().unwrap();
        for (mode, alone, shared) in [
            (0o700, true, true),
            (0o755, true, true),
            (0o711, true, true),
            (0o770, false, true),
            (0o2770, false, true),
            (0o777, false, false),
            (0o1777, false, false),
            (0o702, false, false),
        ] {
            set_mode(dir.path(), mode).unwrap();
            for (group, fine) in [(false, alone), (true, shared)] {
                match Access::check(dir.path(), group) {
                    Ok(()) => assert!(fine, "{mode:04o} {group}"),
                    Err(why) => {
                        let why = why.to_string();
                        let remedy = if group { "chmod o-w" } else { "chmod go-w" };
                        assert!(
                            !fine && why.contains(&format!("{mode:04o}")) && why.contains(remedy),
                            "{why}"
                        );
                    }
                }
            }
        }
    }
}
