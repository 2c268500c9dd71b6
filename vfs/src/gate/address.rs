//! Works around the length limit of unix socket paths.
//!
//! A socket address holds 107 bytes of path (`unix(7)`, `sun_path`), and a data directory's path may be longer. In that
//! case the directory is opened, and the socket is addressed as `/proc/self/fd/N/quire.sock`. Both paths name the same
//! socket, so a program without this workaround can connect by the ordinary path if that path is short enough.

use nix::libc;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The longest path in a socket's address, in bytes.
const MAX_PATH_LEN: usize = 107;

/// A short path for `bind` or `connect`, valid while this value lives.
#[derive(Debug)]
pub struct SocketPath {
    short: PathBuf,
    _directory: Option<File>,
}

impl SocketPath {
    /// Shortens `path` if necessary.
    pub fn new(path: &Path) -> io::Result<SocketPath> {
        let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
            return Ok(SocketPath { short: path.to_owned(), _directory: None });
        };
        if path.as_os_str().len() <= MAX_PATH_LEN {
            return Ok(SocketPath { short: path.to_owned(), _directory: None });
        }
        let flags = libc::O_PATH | libc::O_DIRECTORY | libc::O_CLOEXEC;
        let directory = File::options().read(true).custom_flags(flags).open(directory)?;
        let short = Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string()).join(name);
        Ok(SocketPath { short, _directory: Some(directory) })
    }

    /// The path.
    pub fn as_path(&self) -> &Path {
        &self.short
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::os::unix::net::{UnixListener, UnixStream};

    #[test]
    fn paths_of_any_length_can_be_bound_and_found() {
        let temp = tempfile::tempdir().unwrap();
        for length in [MAX_PATH_LEN - 1, MAX_PATH_LEN, MAX_PATH_LEN + 1, 900] {
            let mut path = temp.path().to_owned();
            while path.as_os_str().len() + 22 < length {
                path.push("d".repeat(200.min(length - path.as_os_str().len() - 21)));
            }
            std::fs::create_dir_all(&path).unwrap();
            path.push("s".repeat(length - path.as_os_str().len() - 1));
            assert_eq!(path.as_os_str().len(), length);
            let listener = UnixListener::bind(SocketPath::new(&path).unwrap().as_path()).unwrap();
            assert!(path.exists(), "the socket is at its full path");
            let mut app = UnixStream::connect(SocketPath::new(&path).unwrap().as_path()).unwrap();
            app.write_all(b"x").unwrap();
            listener.accept().unwrap().0.read_exact(&mut [0]).unwrap();
            // Connect by the ordinary path.
            assert_eq!(UnixStream::connect(&path).is_ok(), length <= MAX_PATH_LEN, "{length}");
        }
    }
}
