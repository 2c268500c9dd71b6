//! The recorder and the disk model alone: small programs that sync or don't, and what a power cut may leave of their
//! files.

use quire_tests::powercut::disk::{Change, Op, Recording};
use quire_tests::powercut::loss::DataLoss;
use quire_tests::powercut::recorder::{Machine, build};
use quire_tests::powercut::tree::Tree;
use quire_tests::wait;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;

const PYTHON: &str = "/usr/bin/python3";
const SEEDS: u64 = 400;
/// Helpers for the programs.
const PRELUDE: &str = "import mmap, os, sys\n\
    os.chdir(sys.argv[1])\n\
    def put(name, data, at=0, sync=False):\n\
    \tfd = os.open(name, os.O_RDWR | os.O_CREAT)\n\
    \tos.pwrite(fd, data, at)\n\
    \tif sync: os.fsync(fd)\n\
    \tos.close(fd)\n\
    def sync(name):\n\
    \tfd = os.open(name, os.O_RDONLY)\n\
    \tos.fsync(fd)\n\
    \tos.close(fd)\n";

struct Fixture {
    machine: Machine,
    _dir: TempDir,
}

impl Fixture {
    fn new() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let machine = Machine::new(&build(&root).unwrap(), &root.join("data")).unwrap();
        Fixture { machine, _dir: dir }
    }

    fn command(&self, script: &str) -> Command {
        let mut command = Command::new(PYTHON);
        command.args(["-c", &format!("{PRELUDE}{script}")]).arg(&self.machine.dir);
        command.envs(self.machine.environment());
        command
    }

    /// Runs `before`, treats its files as synced, and records `script`.
    fn run(&mut self, before: &str, script: &str) -> anyhow::Result<Recording> {
        for script in [before, script] {
            self.machine.switch_on(Duration::ZERO).unwrap();
            assert!(self.command(script).status().unwrap().success());
            self.machine.cut().unwrap();
        }
        self.machine.recording()
    }
}

fn images(recording: &Recording) -> Vec<Tree> {
    (0..SEEDS).map(|seed| recording.image(&mut DataLoss::seeded(seed)).unwrap()).collect()
}

/// The distinct contents of a file across the images.
fn found(images: &[Tree], name: &str) -> BTreeSet<Option<Vec<u8>>> {
    images.iter().map(|image| image.file(name).map(<[u8]>::to_vec)).collect()
}

fn bytes(text: &str, times: usize) -> Option<Vec<u8>> {
    Some(text.repeat(times).into_bytes())
}

#[test]
fn synced_data_survives_and_unsynced_data_may_not() {
    let recording = Fixture::new().run(
        "",
        "put('a', b'A' * 8192, sync=True)\n\
         put('a', b'B' * 4096)\n\
         put('b', b'C' * 4096)\n\
         put('c', b'D' * 100, sync=True)",
    );
    let images = images(&recording.unwrap());
    let firsts: BTreeSet<Vec<u8>> =
        images.iter().map(|image| image.file("a").unwrap()[..4096].to_vec()).collect();
    assert!(firsts.contains(&bytes("A", 4096).unwrap()) && firsts.contains(&bytes("B", 4096).unwrap()));
    assert!(firsts.len() > 10, "torn in many ways");
    for first in &firsts {
        let is_intact = |sector: &[u8]| sector.iter().all(|byte| *byte == sector[0]);
        assert!(first.chunks(512).all(is_intact), "torn within a sector");
    }
    assert!(images.iter().all(|image| image.file("a").unwrap()[4096..] == bytes("A", 4096).unwrap()));
    // Its creation came before that of `c`, which was synced.
    assert_eq!(found(&images, "b"), [bytes("C", 0), bytes("C", 4096)].into());
    assert_eq!(found(&images, "c"), [bytes("D", 100)].into());
}

#[test]
fn directory_changes_are_ordered_and_durable_once_synced() {
    let before = "put('name', b'old')\nput('other', b'old')";
    let rename =
        "put('new', b'new', sync=True)\nos.rename('new', 'name')\nos.remove('other')\nos.mkdir('dir')\n";
    let recording = Fixture::new().run(before, rename).unwrap();
    let there = images(&recording);
    assert_eq!(found(&there, "name"), [bytes("old", 1), bytes("new", 1)].into(), "one or the other");
    assert_eq!(found(&there, "other"), [None, bytes("old", 1)].into());
    for image in &there {
        let is_renamed = image.file("name") == Some(b"new");
        assert!(is_renamed != image.file("new").is_some());
        assert!(is_renamed || image.file("other").is_some(), "removed before that");
        assert!(image.file("other").is_none() || !image.0.contains_key(Path::new("dir")));
    }
    let recording =
        Fixture::new().run(before, &format!("{rename}sync('.')\nos.rename('name', 'last')")).unwrap();
    let there = images(&recording);
    assert_eq!(found(&there, "other"), [None].into());
    assert_eq!(found(&there, "last"), [None, bytes("new", 1)].into());
    assert!(there.iter().all(|image| image.file("name").or(image.file("last")) == Some(b"new")));
}

#[test]
fn writes_after_a_lost_truncation_are_lost() {
    let script = "fd = os.open('a', os.O_RDWR)\nos.ftruncate(fd, 0)\nos.pwrite(fd, b'B' * 4096, 0)";
    let recording = Fixture::new().run("put('a', b'A' * 12288)", script).unwrap();
    let expected = [bytes("A", 12288), bytes("", 0), bytes("B", 4096)];
    assert_eq!(found(&images(&recording), "a"), expected.into());
    // Nor does a file that grows show anything but zeros before its data is there.
    let recording = Fixture::new().run("put('a', b'A' * 100)", "put('a', b'B' * 100, 100)").unwrap();
    let (short, zeros) = (bytes("A", 100).unwrap(), vec![0; 100]);
    let long = |more: &[u8]| Some([&short[..], more].concat());
    let expected = [Some(short.clone()), long(&zeros), long(&[b'B'; 100])];
    assert_eq!(found(&images(&recording), "a"), expected.into());
}

#[test]
fn a_sync_covers_only_writes_completed_before_it() {
    let write = |at, data| Op { at, time: 0, change: Change::Write { inode: 1, at: 0, data } };
    let create = Change::Create { inode: 1, mode: 0o600, path: "a".into() };
    let ops = vec![
        Op { at: 0, time: 0, change: create },
        write(10, 0..1),
        write(20, 1..2),
        Op { at: 30, time: 0, change: Change::Sync { inode: 1, began: 20, only_data: true } },
    ];
    let recording = Recording::new(Tree::default(), ops, b"AB".to_vec());
    assert_eq!(found(&images(&recording), "a"), [bytes("A", 1), bytes("B", 1)].into());
}

#[test]
fn acknowledged_writes_survive_an_armed_cut() {
    let mut fixture = Fixture::new();
    fixture.machine.switch_on(Duration::from_micros(200)).unwrap();
    fixture.machine.arm_cut(70).unwrap();
    let script = "fd = os.open('a', os.O_RDWR | os.O_CREAT)\n\
         for n in range(1000):\n\
         \tos.pwrite(fd, b'%9d\\n' % n, 10 * n)\n\
         \tos.fdatasync(fd)\n\
         \tos.write(1, b'%d\\n' % n)";
    let mut child = fixture.command(script).stdout(Stdio::piped()).spawn().unwrap();
    wait("the armed power cut", || fixture.machine.is_off().unwrap()).unwrap();
    fixture.machine.cut().unwrap();
    child.kill().unwrap();
    let reported = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok).count();
    child.wait().unwrap();
    assert!((10..70).contains(&reported), "{reported}");
    for image in images(&fixture.machine.recording().unwrap()) {
        let text = String::from_utf8(image.file("a").unwrap().to_vec()).unwrap();
        assert!(
            text.lines().take(reported).map(|line| line.trim().parse()).eq((0..reported).map(Ok)),
            "{reported}: {text}"
        );
    }
}

/// A cut can fall between the node's `fallocate` and its write, so the recorder must account for the new time.
#[test]
fn reserving_space_changes_only_the_time() {
    let script = "import ctypes\nfd, size = os.open('a', os.O_RDWR), ctypes.c_long(4096)\n\
                  assert ctypes.CDLL(None).fallocate(fd, 1, size, size) == 0";
    let recording = Fixture::new().run("put('a', b'A' * 4096)\nos.utime('a', (1, 1))", script).unwrap();
    assert_eq!(found(&images(&recording), "a"), [bytes("A", 4096)].into());
}

#[test]
fn unrecorded_changes_are_detected() {
    let before = "put('a', b'A' * 4096)";
    for (script, fragments) in [
        ("fd = os.open('a', os.O_RDWR)\nmmap.mmap(fd, 4096)[:3] = b'new'", "a: changed by an operation"),
        ("os.truncate('a', 10)", "a: changed by an operation"),
        (
            "source = os.open('a', os.O_RDONLY)\ntarget = os.open('b', os.O_RDWR | os.O_CREAT)\n\
             os.sendfile(target, source, 0, 100)",
            "b: changed by an operation",
        ),
        ("os.link('a', 'b')", "not all names are recorded"),
        ("os.symlink('a', 'b')", "neither a file nor a directory"),
    ] {
        let refused = Fixture::new().run(before, script).unwrap_err();
        assert!(refused.to_string().contains(fragments), "{script}: {refused:#}");
    }
}
