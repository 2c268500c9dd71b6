//! Data directories of other nodes, and corrupt files. The node reports the file and offset, and refuses to start, or
//! starts without the affected database.

use anyhow::bail;
use quire_tests::admin::quire;
use quire_tests::cluster::{TestCluster, write_other_key};
use quire_tests::hosts::{Host, Program, skip, stock};
use quire_tests::{programs, retry};
use std::fs::File;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

/// Runs a node on `dir` until it exits or has started. Returns its exit status, or `None` if it started, and its log.
pub(crate) fn run(dir: &Path, id: u64, key: &Path, flags: &[&str]) -> (Option<ExitStatus>, String) {
    let log = dir.with_extension("run");
    let out = File::create(&log).unwrap();
    let mut command = Command::new(&programs().quire);
    command
        .arg("node")
        .arg("--data-dir")
        .arg(dir)
        .args(["--node-id", &id.to_string()])
        .arg("--cluster-key")
        .arg(key);
    command.args(["--http-addr", "127.0.0.1:0", "--raft-addr", "127.0.0.1:0", "--log-segment-mib", "1"]);
    command.args(flags);
    command.env("NO_COLOR", "1").stdin(Stdio::null()).stdout(out.try_clone().unwrap()).stderr(out);
    let mut child = command.spawn().unwrap();
    let status = retry(|| match child.try_wait()? {
        Some(status) => Ok(Some(status)),
        // The node has passed all startup checks.
        None if std::fs::read_to_string(&log)?.contains("started") => Ok(None),
        None => bail!("the node neither starts nor exits"),
    });
    let _ = child.kill();
    let _ = child.wait();
    (status.unwrap(), std::fs::read_to_string(&log).unwrap())
}

/// Asserts that the node refuses to start, and that its log contains all of `expected`.
fn assert_refused(what: &str, dir: &Path, id: u64, key: &Path, expected: &[&str]) {
    let (status, log) = run(dir, id, key, &[]);
    let status = status.unwrap_or_else(|| panic!("{what}: it starts\n{log}"));
    assert!(!status.success(), "{what}: it exits with success\n{log}");
    let last = log.lines().last().unwrap_or_default();
    println!("{what}: {last}");
    for part in expected {
        assert!(log.contains(part), "{what}: {part:?} is not in\n{log}");
    }
    assert!(!log.contains("panicked"), "{what}: {log}");
}

/// Asserts that the node starts, and that its log contains all of `expected`.
fn assert_started(what: &str, dir: &Path, id: u64, key: &Path, expected: &[&str]) {
    let (status, log) = run(dir, id, key, &[]);
    assert!(status.is_none(), "{what}: it doesn't start\n{log}");
    for part in expected {
        assert!(log.contains(part), "{what}: {part:?} is not in\n{log}");
    }
    assert!(!log.contains("panicked"), "{what}: {log}");
}

fn copy(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap();
    assert!(status.success());
}

/// A cleanly stopped node with a database of several MiB.
fn stopped_node() -> (TestCluster, PathBuf) {
    let mut test = TestCluster::start(1, &["--log-segment-mib", "1"]);
    let mut host = Host::open(Program::Cli, &test.node(1).database("app"));
    host.sql("CREATE TABLE t(a)").unwrap();
    for _ in 0..12 {
        host.sql("INSERT INTO t VALUES (randomblob(300000))").unwrap();
    }
    host.close();
    test.stop(1);
    let dir = test.node(1).dir.clone();
    // The app's last entry may arrive during the final checkpoint. The page hashes are then checked only after a replay.
    let database = test.node(1).database("app").display().to_string();
    retry(|| {
        let inspected = quire(&["inspect", "db", &database]);
        assert!(inspected.status.success(), "{inspected:?}");
        if String::from_utf8(inspected.stdout)?.contains("had begun") {
            test.start_node(1);
            test.leader();
            test.stop(1);
            bail!("the checkpoint was incomplete");
        }
        Ok(())
    })
    .unwrap();
    (test, dir)
}

#[test]
fn a_directory_serves_one_node_of_one_cluster_at_a_time() {
    if !Program::Cli.is_available() {
        return;
    }
    let (mut test, dir) = stopped_node();
    let key = test.dir.path().join("cluster.key");
    let other = test.dir.path().join("other.key");
    write_other_key(&other);
    let identity = dir.join("identity");
    let named = identity.to_str().unwrap();
    assert_refused(
        "another node id",
        &dir,
        7,
        &key,
        &[named, "belongs to node 1, not to node 7", "--node-id 1"],
    );
    assert_refused("another cluster", &dir, 1, &other, &[named, "another cluster"]);

    let good = std::fs::read_to_string(&identity).unwrap();
    std::fs::write(&identity, good.replace("version 1", "version 2")).unwrap();
    assert_refused("another version", &dir, 1, &key, &[named, "version"]);
    std::fs::write(&identity, &good).unwrap();

    // Only the log belongs to another node.
    let foreign = test.dir.path().join("stranger");
    copy(&dir, &foreign);
    std::fs::write(foreign.join("identity"), good.replace("node 1", "node 2")).unwrap();
    assert_refused("another node's log", &foreign, 2, &key, &["raft/log", "node 1", "offset"]);

    // Invalid key files.
    let copied = test.dir.path().join("copied.key");
    let bytes = std::fs::read(&key).unwrap();
    for (mode, contents, expected) in [
        (0o644, &bytes[..], "0644"),
        (0o600, &bytes[..31], "31 bytes"),
        (0o600, &[bytes.as_slice(), b"\n"].concat(), "33 bytes"),
    ] {
        std::fs::write(&copied, contents).unwrap();
        std::fs::set_permissions(&copied, std::fs::Permissions::from_mode(mode)).unwrap();
        assert_refused("the key", &dir, 1, &copied, &[copied.to_str().unwrap(), expected]);
    }
    assert_refused("no key", &dir, 1, &test.dir.path().join("no.key"), &["no.key"]);

    // Directories in which other users could replace the node's files.
    for (path, mode) in [(dir.clone(), 0o777), (dir.join("db"), 0o770)] {
        let was = std::fs::metadata(&path).unwrap().permissions();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        let expected = [path.to_str().unwrap(), &format!("{mode:04o}"), "run: chmod go-w"];
        assert_refused("a directory that others can write", &dir, 1, &key, &expected);
        std::fs::set_permissions(&path, was).unwrap();
    }

    // The directory is unchanged. Once the node runs, a second node is refused.
    test.start_node(1);
    test.leader();
    let lock = dir.join("lock");
    assert_refused("a second node", &dir, 1, &key, &[lock.to_str().unwrap(), "another node is running"]);
    assert_eq!(stock(&test.node(1).database("app"), "SELECT count(*) FROM t").unwrap(), "12");
    let mut host = Host::open(Program::Cli, &test.node(1).database("app"));
    let written = host.sql("INSERT INTO t VALUES (13)");
    written.unwrap_or_else(|why| panic!("{why}\n{}\n{}", host.log(), test.cluster.logs(20)));
}

/// At each mount, the kubelet gives all of a volume to the pod's `fsGroup`.
#[test]
fn the_modes_of_a_kubernetes_volume_are_accepted() {
    let temp = tempfile::tempdir().unwrap();
    let (dir, secret) = (temp.path().join("node"), temp.path().join("secret"));
    for path in [&dir, &secret] {
        std::fs::create_dir(path).unwrap();
    }
    let key = secret.join("key");
    write_other_key(&key);
    let mount =
        "chmod -R g+rwX node && find node secret -type d -exec chmod g+s {} + && chmod 440 secret/key";
    for _ in 0..2 {
        assert!(Command::new("sh").args(["-c", mount]).current_dir(temp.path()).status().unwrap().success());
        assert_started("a volume", &dir, 1, &key, &[]);
    }
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o444)).unwrap();
    assert_refused("a world-readable key", &dir, 1, &key, &["0444"]);
}

/// The group is often the user's primary group, and must get no access to the log, the vote or the manifest. The node
/// accepts both a directory that it has just created and an existing one.
#[test]
fn a_socket_group_gets_the_databases_and_nothing_else() {
    let temp = tempfile::tempdir().unwrap();
    let (dir, key) = (temp.path().join("node"), temp.path().join("key"));
    write_other_key(&key);
    let group = nix::unistd::Group::from_gid(nix::unistd::getegid()).unwrap();
    let Some(group) = group else { return skip("this user's group has no name") };
    let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o7777;
    let set = |path: &Path, mode| {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
    };
    for attempt in 0..2 {
        let (ended, log) = run(&dir, 1, &key, &["--socket-group", &group.name]);
        assert!(ended.is_none(), "{log}");
        assert_eq!((mode(&dir), mode(&dir.join("db"))), (0o711, 0o2770));
        let own = std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path());
        // The HTTP address is no secret, and lets all users' commands find the node. The kill may interrupt its write.
        let is_public = |path: &Path| path.ends_with("db") || path.with_extension("").ends_with("http-addr");
        let own: Vec<_> = own.filter(|path| !is_public(path)).collect();
        assert!(own.len() >= 3, "{own:?}");
        for path in own {
            assert_eq!(mode(&path) & 0o077, 0, "start {attempt}: {}", path.display());
            // As earlier versions made them.
            let was = mode(&path);
            set(&path, was | was >> 3 & 0o070);
        }
    }
}

/// Corrupts a file's bytes.
type Corruption = fn(&mut Vec<u8>);

#[test]
fn corrupt_files_are_reported_with_path_and_offset() {
    if !Program::Cli.is_available() {
        return;
    }
    let (mut test, dir) = stopped_node();
    let key = test.dir.path().join("cluster.key");
    let mut segments: Vec<_> =
        std::fs::read_dir(dir.join("raft/log")).unwrap().map(|e| e.unwrap().path()).collect();
    segments.retain(|path| path.extension().is_some_and(|extension| extension == "seg"));
    segments.sort();
    assert!(segments.len() > 2, "{segments:?}");
    let segment = segments[0].strip_prefix(&dir).unwrap().to_str().unwrap().to_owned();
    let segment = segment.as_str();
    let cases: &[(&str, &str, Corruption, &[&str])] = &[
        ("manifest: a flipped bit", "manifest", |b| b[20] ^= 1, &["at byte"]),
        ("manifest: cut", "manifest", |b| b.truncate(30), &["at byte"]),
        ("manifest: emptied", "manifest", Vec::clear, &["at byte"]),
        ("manifest: another version", "manifest", |b| b[8] = 1, &["version 1", "version 5"]),
        ("identity: a flipped bit", "identity", |b| b[40] ^= 1, &[]),
        ("identity: cut", "identity", |b| b.truncate(40), &[]),
        ("identity: no text", "identity", |b| b[3] = 0xff, &[]),
        ("side file: its magic", "db/app.db-quire", |b| b[0] ^= 1, &["byte 0"]),
        ("side file: its header", "db/app.db-quire", |b| b[17] ^= 1, &["byte 36"]),
        (
            "side file: both slots",
            "db/app.db-quire",
            |b| {
                b[512] ^= 1;
                b[1024] ^= 1;
            },
            &["byte 512"],
        ),
        ("side file: a hash", "db/app.db-quire", |b| b[4100] ^= 1, &["byte 4096"]),
        ("side file: cut", "db/app.db-quire", |b| b.truncate(4100), &["at byte"]),
        ("side file: emptied", "db/app.db-quire", Vec::clear, &["at byte"]),
        ("log: a flipped bit in the middle", segment, |b| b[300_000] ^= 1, &["offset", "corrupt"]),
        ("log: a segment's header", segment, |b| b[50] ^= 1, &["offset 12", "corrupt"]),
        ("log: cut", segment, |b| b.truncate(500_000), &["offset", "corrupt"]),
        ("log: zeros", segment, |b| b[200_000..204_096].fill(0), &["offset", "corrupt"]),
        (
            "vote: both slots",
            "raft/log/vote",
            |b| {
                b[60] ^= 1;
                b[4096 + 60] ^= 1;
            },
            &["offset"],
        ),
        ("vote: cut", "raft/log/vote", |b| b.truncate(100), &["offset"]),
    ];
    for (what, file, corrupt, expected) in cases {
        let scratch = test.dir.path().join("scratch");
        copy(&dir, &scratch);
        let path = scratch.join(file);
        let mut bytes = std::fs::read(&path).unwrap_or_else(|why| panic!("{}: {why}", path.display()));
        corrupt(&mut bytes);
        std::fs::write(&path, bytes).unwrap();
        let expected: Vec<&str> = expected.iter().copied().chain([path.to_str().unwrap()]).collect();
        let check = if file.starts_with("db/") { assert_started } else { assert_refused };
        check(what, &scratch, 1, &key, &expected);
        std::fs::remove_dir_all(&scratch).unwrap();
    }

    // Files that are missing.
    for (file, expected) in [
        (segment, "segment missing"),
        ("raft/log/vote", "vote"),
        ("db/app.db-quire", "app.db-quire"),
        ("db/app.db", "app.db"),
    ] {
        let scratch = test.dir.path().join("scratch");
        copy(&dir, &scratch);
        std::fs::remove_file(scratch.join(file)).unwrap();
        // A missing first segment looks like a purge, so this removes the second one instead.
        if file == segment {
            std::fs::remove_file(scratch.join(segments[1].strip_prefix(&dir).unwrap())).unwrap();
            copy(&segments[0], &scratch.join(segment));
        }
        let check = if file.starts_with("db/") { assert_started } else { assert_refused };
        check(&format!("{file} is gone"), &scratch, 1, &key, &[expected]);
        std::fs::remove_dir_all(&scratch).unwrap();
    }

    // One corrupt slot of two is tolerated.
    let vote = dir.join("raft/log/vote");
    let mut bytes = std::fs::read(&vote).unwrap();
    bytes[60] ^= 1;
    std::fs::write(&vote, bytes).unwrap();
    test.start_node(1);
    test.leader();
    assert_eq!(stock(&test.node(1).database("app"), "SELECT count(*) FROM t").unwrap(), "12");
}
