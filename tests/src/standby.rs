//! `quire run --single` beside a node that runs already.

use crate::programs;
use nix::unistd::Pid;
use quire_node::cli::local::LocalNode;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// A `quire run --single` on a node, with its own working directory. It is killed on drop.
#[derive(Debug)]
pub struct Standby {
    /// The node's id.
    pub node: u64,
    /// The command.
    pub child: Child,
    /// The directory.
    pub dir: PathBuf,
    /// The node's file of the app's database.
    pub database: PathBuf,
}

/// Where a command has the index of its only `--files` directory, and what it has set aside.
pub fn files_state(databases: &Path) -> Option<PathBuf> {
    let mut entries = databases.read_dir().ok()?.flatten();
    entries.find(|entry| entry.file_name().to_string_lossy().starts_with(".files-")).map(|entry| entry.path())
}

impl Standby {
    /// Starts one for an app whose database is `app.db`.
    pub fn start(node: &LocalNode, arguments: &[&str], app: &[&str]) -> Standby {
        let flags = [&["--single=counter", "--db", "app.db", "--stop-timeout", "1"], arguments].concat();
        Standby::with_flags(&programs().quire, node, &flags, app)
    }

    /// Starts any `quire run`, with this program and only these flags.
    pub fn with_flags(quire: &Path, node: &LocalNode, arguments: &[&str], app: &[&str]) -> Standby {
        Standby::with_command(Command::new(quire), node, arguments, app)
    }

    /// The same with a prepared command for `quire`.
    pub fn with_command(mut command: Command, node: &LocalNode, arguments: &[&str], app: &[&str]) -> Standby {
        let dir = node.dir.with_extension("app");
        std::fs::create_dir_all(&dir).unwrap();
        command.args(["run", "--data-dir"]);
        command.arg(&node.dir).args(arguments).arg("--").args(app).current_dir(&dir).stdin(Stdio::null());
        command.env("XDG_CACHE_HOME", node.dir.parent().unwrap_or(Path::new("/")).join("cache"));
        let errors = File::options().create(true).append(true).open(dir.join("errors")).unwrap();
        let child = command.stdout(errors.try_clone().unwrap()).stderr(errors).spawn().unwrap();
        Standby { node: node.id, child, database: node.database("app"), dir }
    }

    /// Its process id.
    pub fn pid(&self) -> Pid {
        Pid::from_raw(self.child.id() as i32)
    }

    /// What the command and its app have written to stderr.
    pub fn stderr_text(&self) -> String {
        std::fs::read_to_string(self.dir.join("errors")).unwrap()
    }

    /// The processes of its app, which the command has started.
    pub fn app(&self) -> Vec<Pid> {
        let children = format!("/proc/{0}/task/{0}/children", self.child.id());
        let children = std::fs::read_to_string(children).unwrap_or_default();
        children.split_whitespace().map(|pid| Pid::from_raw(pid.parse().unwrap())).collect()
    }
}

impl Drop for Standby {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
