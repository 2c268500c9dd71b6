//! A process writes to a replica's files, bypassing the VFS and SQLite's locks. The node detects that and repairs the
//! replica.

use quire_node::cli::verify::verify;
use quire_tests::cluster::{NO_IDLE_CHECKPOINTS, TestCluster};
use quire_tests::hosts::{Host, Program};
use quire_tests::scaled_timeout;
use quire_vfs::format::wal::{ByteOrder, Checksum};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// A change to a 32-bit word.
type Change = fn(u32) -> u32;

/// The length of the wal-index header, which is stored twice.
const HEADER: usize = 48;

fn open_sibling(database: &Path, suffix: &str) -> File {
    let path = PathBuf::from(format!("{}{suffix}", database.display()));
    File::options().read(true).write(true).open(path).unwrap()
}

/// Changes a word of the wal-index header, and updates its checksum.
fn forge(database: &Path, word: usize, change: impl Fn(u32) -> u32) {
    let index = open_sibling(database, "-shm");
    let mut header = [0; HEADER];
    index.read_exact_at(&mut header, 0).unwrap();
    let bytes = &mut header[4 * word..4 * word + 4];
    let value = u32::from_ne_bytes(bytes.try_into().unwrap());
    bytes.copy_from_slice(&change(value).to_ne_bytes());
    let sum = Checksum::default().over(&header[..40], ByteOrder::NATIVE);
    header[40..44].copy_from_slice(&sum.0.to_ne_bytes());
    header[44..].copy_from_slice(&sum.1.to_ne_bytes());
    index.write_all_at(&header, HEADER as u64).unwrap();
    index.write_all_at(&header, 0).unwrap();
}

/// Waits until the replica has been fenced `times` times, most recently for this reason, and is repaired.
fn wait_repaired(test: &TestCluster, node: u64, name: &str, why: &str, times: usize) {
    test.wait(&format!("{why:?}, and the repair"), || {
        let status = test.node(node).database_status(name);
        let repairs = &status["repairs"];
        repairs["fences"].as_u64() >= Some(times as u64)
            && repairs["last_fence"].as_str().is_some_and(|last| last.contains(why))
            && status["fenced"].is_null()
    });
}

#[test]
fn writes_that_bypass_the_gate_are_detected_and_repaired() {
    if !Program::Cli.is_available() {
        return;
    }
    // The frame that is changed below must be the only copy of its page.
    let test = TestCluster::start(3, &[NO_IDLE_CHECKPOINTS]);
    let leader = test.leader();
    let node = (1..=3).find(|id| *id != leader).unwrap();
    let mut writer = Host::open(Program::Cli, &test.node(leader).database("app"));
    writer.sql("CREATE TABLE t(a, b); INSERT INTO t VALUES (1, randomblob(9000))").unwrap();
    test.wait_applied("app");
    let path = test.node(node).database("app");
    let mut reader = Host::open(Program::Cli, &path);
    assert_eq!(reader.sql("SELECT count(*) FROM t").unwrap(), ["1"]);
    let mut rows = 1;
    // Checks that writes continue, and that all replicas are identical.
    let mut assert_writable = |reader: &mut Host| {
        rows += 1;
        writer.sql(&format!("INSERT INTO t VALUES ({rows}, randomblob(9000))")).unwrap();
        test.wait_applied("app");
        assert_eq!(reader.sql("SELECT count(*) FROM t").unwrap(), [rows.to_string()]);
        test.assert_identical("app", &["SELECT * FROM t"]);
        writer.sql(&format!("UPDATE t SET b = randomblob(9000) WHERE a = {rows}")).unwrap();
        test.wait_applied("app");
    };
    assert_writable(&mut reader);

    // The wal-index: more frames, fewer frames, another database size, an invalid header.
    let why = "a process that bypassed the gate has changed the wal-index";
    let forgeries: [(usize, Change); 4] =
        [(4, |frames| frames + 1), (4, |frames| frames - 1), (5, |pages| pages - 1), (0, |_| 7)];
    for (times, (word, change)) in forgeries.into_iter().enumerate() {
        forge(&path, word, change);
        wait_repaired(&test, node, "app", why, times + 1);
        assert_writable(&mut reader);
    }

    // A WAL frame: detected by a scrub.
    let wal = open_sibling(&path, "-wal");
    let end = wal.metadata().unwrap().len();
    let mut page = vec![0; 4096];
    let header: [u8; HEADER] = {
        let mut bytes = [0; HEADER];
        open_sibling(&path, "-shm").read_exact_at(&mut bytes, 0).unwrap();
        bytes
    };
    let frames = u64::from(u32::from_ne_bytes(header[16..20].try_into().unwrap()));
    let last = 32 + (frames - 1) * (24 + 4096) + 24;
    assert!(frames > 0 && last + 4096 <= end);
    wal.read_exact_at(&mut page, last).unwrap();
    page[2000..2100].fill(0xee);
    wal.write_all_at(&page, last).unwrap();
    let report = verify(&test.cluster.nodes[0].http, false, true, scaled_timeout()).unwrap();
    assert!(!report.identical && report.faults.iter().any(|fault| fault.contains("page")), "{report:?}");
    wait_repaired(&test, node, "app", "does not match its hash at entry", forgeries.len() + 1);
    assert_writable(&mut reader);

    // The database file: first only its mtime, which is harmless, then a page. The verification checkpoints it
    // beforehand.
    test.assert_identical("app", &[]);
    let file = File::options().read(true).write(true).open(&path).unwrap();
    file.set_modified(std::time::SystemTime::now()).unwrap();
    test.wait("the warning", || test.node(node).log().contains("was modified by another process"));
    file.read_exact_at(&mut page, 2 * 4096).unwrap();
    page[3000..3100].fill(0xee);
    file.write_all_at(&page, 2 * 4096).unwrap();
    wait_repaired(&test, node, "app", "does not match its hash at entry", forgeries.len() + 2);
    assert_writable(&mut reader);
}
