//! The node's default directory in a container, whose home directory ends with it. A tmpfs stands for that home.

use super::{Machine, printed};
use quire_tests::hosts::{skip, stock};
use quire_tests::programs;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;
use tempfile::TempDir;

const INSERT: &str = "sqlite3 storage/app.db 'INSERT INTO t VALUES (1)'";

struct Container {
    machine: Machine,
    home: TempDir,
    volume: PathBuf,
}

impl Container {
    /// `None` if the tests' directory is no disk.
    fn new() -> Option<Container> {
        let machine = Machine::new();
        let volume = machine.app_dir("volume").canonicalize().unwrap();
        let kind = std::process::Command::new("stat").args(["-fc", "%T"]).arg(&volume).output().unwrap();
        if !["ext2/ext3", "xfs", "btrfs", "zfs"].contains(&printed(&kind).as_str()) {
            skip("the temporary directory is not on a disk");
            return None;
        }
        fs::create_dir(volume.join("storage")).unwrap();
        stock(&volume.join("storage/app.db"), "CREATE TABLE t AS SELECT 1 a").unwrap();
        Some(Container { machine, home: tempfile::tempdir_in("/dev/shm").unwrap(), volume })
    }

    fn replace(&mut self) {
        self.home = tempfile::tempdir_in("/dev/shm").unwrap();
    }

    fn default_dir(&self) -> PathBuf {
        self.home.path().join(".local/share/quire")
    }

    /// Runs a script under `quire run`. In it, `$0` is `quire`, and no variable names the node.
    fn run(&self, flags: &str, script: &str) -> Output {
        let mut command = self.machine.quire(&self.volume, &["run", "--http-addr", &self.machine.http()]);
        command.env("HOME", self.home.path());
        for variable in ["QUIRE_DATA_DIR", "QUIRE_HTTP_ADDR", "XDG_DATA_HOME"] {
            command.env_remove(variable);
        }
        command.args(flags.split_whitespace());
        if !script.is_empty() {
            command.args(["--", "sh", "-ec", script]).arg(&programs().quire);
        }
        command.output().unwrap()
    }
}

/// Regression: the import moved the database into the home directory, and the next deploy lost it.
#[test]
fn the_node_follows_the_data_onto_its_volume() {
    for (flags, node) in [
        ("--db storage/app.db", "storage/.quire"),
        ("--dir storage", "storage/.quire"),
        ("--single=shop --dir storage --files storage", "storage/.quire"),
        ("--single=shop --files storage", ".quire"),
    ] {
        let Some(mut container) = Container::new() else { return };
        let node = container.volume.join(node);
        for _ in 0..2 {
            container.replace();
            let output = container.run(flags, &format!("{INSERT}; \"$0\" invite --token"));
            printed(&output);
            assert!(!String::from_utf8_lossy(&output.stderr).contains("tmpfs"), "{output:?}");
            assert_eq!(container.default_dir().read_link().unwrap(), node, "{flags}");
        }
        // This start finds the link.
        printed(&container.run(flags, INSERT));
        container.replace();
        let database = container.volume.join("storage/app.db");
        if let Some(flag) = ["--db storage/app.db", "--dir storage"].into_iter().find(|it| flags.contains(it))
        {
            printed(&container.run(&format!("--eject {flag}"), ""));
        }
        assert!(!database.is_symlink());
        assert_eq!(stock(&database, "SELECT count(*) FROM t").unwrap(), "4", "{flags}");
    }
}

#[test]
fn a_node_in_the_home_directory_stays_there_with_a_warning() {
    let Some(container) = Container::new() else { return };
    printed(&container.run("", "true"));
    let status = format!("\"$0\" status --http-addr {}", container.machine.http());
    let script =
        format!("for _ in $(seq 600); do {status} | grep -q tmpfs && break; sleep 0.1; done; {status}");
    let output = container.run("--app shop --db storage/app.db", &script);
    let status = printed(&output);
    assert!(status.lines().next().unwrap().contains("healthy"), "{status}");
    for text in [status, String::from_utf8(output.stderr).unwrap()] {
        assert!(text.contains("loses the app's databases with its container"), "{text}");
    }
    assert!(!container.default_dir().is_symlink() && !container.volume.join("storage/.quire").exists());
}

#[test]
fn a_home_directory_on_a_disk_keeps_the_node() {
    let Some(mut container) = Container::new() else { return };
    container.home = tempfile::tempdir().unwrap();
    printed(&container.run("--db storage/app.db", INSERT));
    let target = container.volume.join("storage/app.db").read_link().unwrap();
    assert!(target.ends_with(Path::new(".local/share/quire/db/app.db")), "{target:?}");
}
