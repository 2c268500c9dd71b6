//! The node's default directory in a container, whose home directory ends with it. A tmpfs stands for that home.

use super::{Machine, printed};
use nix::unistd::{Group, getegid, geteuid};
use quire_tests::hosts::{skip, stock};
use quire_tests::programs;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use tempfile::TempDir;

const INSERT: &str = "sqlite3 storage/app.db 'INSERT INTO t VALUES (1)'";
const COUNT: &str = "sqlite3 storage/app.db 'SELECT count(*) FROM t'";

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
        let kind = Command::new("stat").args(["-fc", "%T"]).arg(&volume).output().unwrap();
        if !["ext2/ext3", "xfs", "btrfs", "zfs"].contains(&printed(&kind).as_str()) {
            skip("the temporary directory is not on a disk");
            return None;
        }
        fs::create_dir(volume.join("storage")).unwrap();
        stock(&volume.join("storage/app.db"), "CREATE TABLE t AS SELECT 1 a").unwrap();
        Some(Container { machine, home: tempfile::tempdir_in("/dev/shm").unwrap(), volume })
    }

    fn replace(&mut self) {
        fs::remove_dir_all(self.home.path()).unwrap();
        fs::create_dir(self.home.path()).unwrap();
    }

    /// Runs an entry point's command on the volume.
    fn change_volume(&self, program: &str, argument: &str) {
        printed(&Command::new(program).args(["-R", argument]).arg(&self.volume).output().unwrap());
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

/// The next deploy discards the home directory, so the import must not move the database there.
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
    printed(&container.run(
        &format!("--db {}/other.db", container.home.path().display()),
        "sqlite3 ~/other.db 'CREATE TABLE t(a)'",
    ));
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

/// The node of such a command must not make the default directory count as used.
#[test]
fn a_command_without_paths_may_run_before_the_app() {
    let Some(mut container) = Container::new() else { return };
    for _ in 0..2 {
        container.replace();
        printed(&container.run("", "true"));
        printed(&container.run("--db storage/app.db", INSERT));
    }
    container.replace();
    assert_eq!(printed(&container.run("--db storage/app.db", COUNT)), "3");
}

/// The node must start even if a `chmod` of the volume has let others change its directory and its key.
#[test]
fn an_entry_point_may_open_the_volume_to_others() {
    let group = Group::from_gid(getegid()).unwrap().unwrap().name;
    for flags in ["--db storage/app.db".to_owned(), format!("--db storage/app.db --socket-group {group}")] {
        let Some(mut container) = Container::new() else { return };
        let starts = [
            ("g+rwX", true),
            ("775", false),
            ("777", true),
            ("g+rwXs", true),
            ("777", false),
            ("go-rwx", true),
        ];
        for (mode, is_redeployed) in starts {
            printed(&container.run(&flags, INSERT));
            if is_redeployed {
                container.replace();
            }
            container.change_volume("chmod", mode);
        }
        assert_eq!(printed(&container.run(&flags, COUNT)), "7");
    }
}

/// Root starts the node itself, without waiting for the new owner to do so.
#[test]
fn an_entry_point_may_give_the_volume_to_another_user() {
    if !geteuid().is_root() {
        return skip("only root can change owners");
    }
    let Some(mut container) = Container::new() else { return };
    for is_redeployed in [false, true] {
        printed(&container.run("--db storage/app.db", INSERT));
        if is_redeployed {
            container.replace();
        }
        container.change_volume("chown", "61234:61234");
    }
    assert_eq!(printed(&container.run("--db storage/app.db", COUNT)), "3");
}

/// Each container restores the archive. Its first start has `--archive-takeover`, or else is one of 0.6.0, which doesn't
/// follow the data. The links lead to the node in the container, so no new node may start on the volume.
#[test]
fn a_disposable_node_stays_in_the_container() {
    for paths in ["--db storage/app.db --files storage", "--dir storage --files storage"] {
        let Some(mut container) = Container::new() else { return };
        let archive = container.machine.app_dir("archive");
        let flags = format!("--single=shop {paths} --archive {}", archive.display());
        let first = container.run(&format!("{flags} --archive-takeover"), INSERT);
        assert!(
            first.status.success() && String::from_utf8_lossy(&first.stderr).contains("tmpfs"),
            "{first:?}"
        );
        container.replace();
        let second = container.run(&format!("{flags} --archive-takeover"), COUNT);
        assert!(
            printed(&second) == "2" && String::from_utf8_lossy(&second.stderr).contains("tmpfs"),
            "{second:?}"
        );
        // The links alone keep it there. A task without the archive's flags must not leave an empty node on the volume for
        // later containers to use.
        container.replace();
        container.run(&format!("--single=shop {paths}"), "true");
        container.replace();
        assert_eq!(printed(&container.run(&flags, COUNT)), "2");
        assert!(
            container.default_dir().join("identity").exists() && !container.default_dir().is_symlink(),
            "{paths}"
        );
        assert!(
            !container.volume.join("storage/.quire").exists() && !container.volume.join(".quire").exists()
        );
    }
}

#[test]
fn an_archive_is_restored_onto_a_new_volume_once() {
    let Some(mut container) = Container::new() else { return };
    let archive = container.machine.app_dir("archive");
    printed(&container.run(&format!("--db storage/app.db --archive {}", archive.display()), INSERT));
    fs::remove_dir_all(container.volume.join("storage")).unwrap();
    container.replace();
    let restore = format!("--data-dir storage/.quire --restore-from {}", archive.display());
    printed(&container.run(&format!("--db storage/app.db {restore}"), INSERT));
    container.replace();
    assert_eq!(printed(&container.run("--db storage/app.db", COUNT)), "3");
}

#[test]
fn a_home_directory_on_a_disk_keeps_the_node() {
    let Some(mut container) = Container::new() else { return };
    container.home = tempfile::tempdir().unwrap();
    printed(&container.run("--db storage/app.db", INSERT));
    let target = container.volume.join("storage/app.db").read_link().unwrap();
    assert!(target.ends_with(Path::new(".local/share/quire/db/app.db")), "{target:?}");
}
