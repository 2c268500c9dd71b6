//! Containers and sandboxes: process 1, `noexec` mounts, and directories at other paths.

use super::{Machine, printed};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quire_tests::hosts::{Program, skip, stock};
use quire_tests::toolchains::require_with_args;
use quire_tests::{KillOnDrop, programs, wait};
use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};

/// Runs a script, in which `$0` is `quire`, as process 1 of new namespaces. `None` if this user may not.
pub(super) fn in_container(machine: &Machine, script: &str) -> Option<Command> {
    let flags = ["--mount", "--pid", "--fork", "--kill-child", "--mount-proc"];
    if let Err(why) = require_with_args("unshare", &[&flags[..], &["true"]].concat()) {
        skip(&format!("no namespaces: {why}"));
        return None;
    }
    let arguments = [&flags[..], &["sh", "-ec", script, programs().quire.to_str().unwrap()]].concat();
    Some(machine.command(Path::new("unshare"), &machine.app_dir("app"), &arguments))
}

/// Runs a script of [`in_container`] to its end, and compares its output.
pub(super) fn assert_prints(machine: &Machine, mut command: Command, expected: &str) {
    let paths = [machine.log().with_extension("out"), machine.log()];
    command.stdout(File::create(&paths[0]).unwrap()).stderr(File::create(&paths[1]).unwrap());
    let mut running = KillOnDrop(command.spawn().unwrap());
    let ended = wait("the script", || running.0.try_wait().unwrap().is_some());
    let [output, errors] = paths.map(|path| std::fs::read_to_string(path).unwrap());
    assert_eq!(output, expected, "{errors}");
    assert!(ended.is_ok() && running.0.wait().unwrap().success(), "{errors}");
}

/// In process 1, the kernel ignores SIGTERM unless the command has a handler.
#[test]
fn process_1_reaps_orphans_and_ends_on_sigterm() {
    let machine = Machine::new();
    let script = "mkfifo input; sleep 600 & echo up; exec \"$0\" passwd <>input";
    let Some(command) = in_container(&machine, script) else { return };
    let running = machine.watch(command);
    let init = running.children()[0];
    let children = || -> Vec<i32> {
        let all = std::fs::read_to_string(format!("/proc/{init}/task/{init}/children")).unwrap();
        all.split_whitespace().map(|pid| pid.parse().unwrap()).collect()
    };
    wait("the command", || children().len() == 2).unwrap();
    kill(Pid::from_raw(children()[0]), Signal::SIGKILL).unwrap();
    wait("the orphan to be reaped", || children().len() == 1).unwrap();
    kill(Pid::from_raw(init as i32), Signal::SIGTERM).unwrap();
    assert_eq!(running.end().0, Some(143));
}

/// The extension can't be loaded from a noexec mount. If there is no other place for it, a message names the cause.
#[test]
fn the_extension_avoids_noexec_caches() {
    let machine = Machine::new();
    let script = r#"
        mkdir "$XDG_CACHE_HOME"
        for cache in "$XDG_CACHE_HOME" /var/cache; do mount -t tmpfs -o noexec none "$cache"; done
        "$0" run --db app.db -- /usr/bin/python3 -c "import sqlite3; sqlite3.connect('app.db', 60).execute('CREATE TABLE t(a)')"
        mount --bind -o noexec "$QUIRE_DATA_DIR" "$QUIRE_DATA_DIR"
        "$0" run -- /usr/bin/python3 -c pass 2>&1"#;
    let Some(mut command) = in_container(&machine, script).filter(|_| Program::Python.is_available()) else {
        return;
    };
    let output = printed(&command.output().unwrap());
    assert!(output.contains("which is on a noexec mount"), "{output}");
}

/// Each app needs its own index and lock, so that both can run at once.
#[test]
fn two_containers_may_have_their_files_at_the_same_path() {
    let machine = Machine::new();
    let script = r#"
        mkdir data blog wiki; mkfifo started
        export inner='mount --bind $1 data; exec "$0" run --quiet --single=$1 --files data -- sh -ec "touch data/$1; $2"'
        unshare --mount sh -ec "$inner" "$0" blog 'echo >started; read line <started' &
        read line <started
        unshare --mount sh -ec "$inner" "$0" wiki true
        echo >started; wait $!
        echo blog/* wiki/*"#;
    let Some(mut command) = in_container(&machine, script) else { return };
    let mut running = KillOnDrop(command.stdout(Stdio::piped()).spawn().unwrap());
    wait("both apps", || running.0.try_wait().unwrap().is_some()).unwrap();
    let output = std::io::read_to_string(running.0.stdout.take().unwrap()).unwrap();
    assert_eq!(output, "blog/blog wiki/wiki\n");
}

#[test]
fn two_apps_do_not_replicate_one_directory() {
    let machine = Machine::new();
    let script = r#"
        mkdir data; mkfifo started
        "$0" run --single=blog --files data -- sh -c 'echo >started; exec sleep 600' &
        read line <started
        "$0" run --single=wiki --files data -- touch wiki 2>log &
        until grep -q 'another command uses' log || [ -e wiki ]; do sleep 0.1; done
        [ ! -e wiki ]"#;
    let Some(mut command) = in_container(&machine, script) else { return };
    let mut running = KillOnDrop(command.spawn().unwrap());
    wait("the refusal", || running.0.try_wait().unwrap().is_some()).unwrap();
    assert!(running.0.wait().unwrap().success());
}

/// Directories are recognized by their identity, not by the text of their paths.
#[test]
fn a_sandbox_may_mount_directories_at_other_paths() {
    let machine = Machine::new();
    let script = r#"
        mkdir data node sandbox
        "$0" run --dir data -- unshare --mount sh -ec '
            mount --bind data sandbox; mount --bind "$QUIRE_DATA_DIR/db" node
            sqlite3 -cmd ".timeout 60000" sandbox/a.db "CREATE TABLE t(a)"
            sqlite3 -cmd ".timeout 60000" node/data.a.db "INSERT INTO t VALUES (1)"
            mv sandbox/a.db sandbox/b.db'
        "$0" run --dir data -- sh -c 'ls data; sqlite3 data/b.db "SELECT a FROM t"'"#;
    let Some(mut command) = in_container(&machine, script).filter(|_| Program::Cli.is_available()) else {
        return;
    };
    assert_eq!(printed(&command.output().unwrap()), "b.db\n1");
}

/// A node at the default address is asked too. Without a node, the restore assumes `main` and warns.
#[test]
fn a_restore_from_the_archive_asks_the_node_for_its_default_database() {
    if let Err(why) = require_with_args("unshare", &["--net", "ip", "link", "set", "lo", "up"]) {
        return skip(&format!("no network namespace: {why}"));
    }
    let script = r#"ip link set lo up; unset QUIRE_HTTP_ADDR QUIRE_RAFT_ADDR
        "$0" run --archive "$PWD/archive" --db shop.db -- sh -ec '
            sqlite3 shop.db "CREATE TABLE shop(a)"
            "$0" shell --db main "CREATE TABLE main(a)"
            "$0" config set default-db shop
            "$0" verify --archive
            env -u QUIRE_ARCHIVE "$0" restore --archive "$PWD/archive" asked.db' "$0"
        "$0" restore --archive "$PWD/archive" assumed.db 2>&1"#;
    let machine = Machine::new();
    let (dir, quire) = (machine.app_dir("app"), programs().quire.to_str().unwrap());
    let mut command = machine.command(Path::new("unshare"), &dir, &["--net", "sh", "-ec", script, quire]);
    let text = printed(&command.output().unwrap());
    assert!(text.contains("warning: assuming main"), "{text}");
    assert_eq!(
        ["asked.db", "assumed.db"].map(|file| stock(&dir.join(file), ".tables").unwrap()),
        ["shop", "main"]
    );
}
