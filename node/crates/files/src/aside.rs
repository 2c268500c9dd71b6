//! Sets files aside in the node's directory, which may be on another file system than the app's.

use super::attributes::Accounts;
use quire_node_util::files::{beside, exists};
use quire_node_util::limits::free_disk_bytes;
use quire_node_util::user_files;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;

/// Moves a file or a directory to `to`, or to a free name beside that. A file is deleted only once its copy is durable.
pub(super) fn move_aside(from: &Path, to: &Path) -> io::Result<()> {
    match user_files::set_aside(from, to) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {}
        moved => return moved.map(drop),
    }
    let (found, new) = (from.symlink_metadata()?, to.with_file_name(super::tree::TEMPORARY_NAME));
    if found.is_dir() {
        // An earlier attempt may have begun, or a file may have this name.
        let to = if to.is_dir() || !exists(to)? { to.to_owned() } else { beside(to, ".d") };
        std::fs::create_dir_all(&to)?;
        for entry in from.read_dir()? {
            let name = entry?.file_name();
            move_aside(&from.join(&name), &to.join(&name))?;
        }
        return user_files::remove_directory(from);
    }
    if found.is_symlink() {
        user_files::link(&from.read_link()?, &new)?;
    } else if found.is_file() {
        let mut copy = user_files::create_temporary(&new)?;
        let mut fill = || {
            // A full disk would stop the node.
            if found.len() > free_disk_bytes(&new)? / 2 {
                return Err(io::Error::other("the node's disk has too little space; move it away yourself"));
            }
            io::copy(&mut File::open(from)?, &mut copy)?;
            let mut accounts = Accounts::new();
            let attributes = accounts.attributes(from, &found)?;
            accounts.set(&copy, &attributes)?;
            copy.sync_all()
        };
        fill().inspect_err(|_| drop(user_files::remove(&new)))?;
    } else {
        // A pipe, socket or device has no content.
        return user_files::remove(from);
    }
    user_files::sync_parent(&user_files::set_aside(&new, to)?)?;
    user_files::remove(from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_directory_is_moved_to_another_file_system() {
        let (app, node) = (tempfile::tempdir_in("/dev/shm").unwrap(), tempfile::tempdir().unwrap());
        let (from, to) = (app.path().join("d"), node.path().join("aside/d"));
        for content in ["first", "second"] {
            std::fs::create_dir_all(from.join("e")).unwrap();
            std::fs::write(from.join("e/f"), content).unwrap();
            symlink("e/f", from.join("link")).unwrap();
            move_aside(&from, &to).unwrap();
            assert!(!from.exists());
        }
        assert_eq!(
            ["link", "e/f.1"].map(|name| std::fs::read_to_string(to.join(name)).unwrap()),
            ["first", "second"]
        );
    }
}
