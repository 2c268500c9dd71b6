//! Files that stay open or mapped across flushes.

use super::skip::skip;
use super::{BLOCK, HeldFile, Pair, bytes, hold_open};
use crate::attributes::Accounts;
use crate::content::Consistency;
use crate::file_system::FileSystem;
use crate::open::LARGE_FILE_BYTES;
use crate::recent::RecentFiles;
use crate::torn;
use crate::transaction::FileTransaction;
use crate::truncation::TruncationDetector;
use crate::watcher::Watcher;
use memmap2::MmapMut;
use quire_raft::rng::{Rng, seed};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// The sizes at which storing changes its method, or once did.
const THRESHOLDS: [usize; 4] = [32 << 10, BLOCK, 1 << 20, LARGE];
const LARGE: usize = LARGE_FILE_BYTES as usize;
const TIMEOUT: Duration = Duration::from_secs(60);

/// A process that has a file open.
pub(super) struct Writer {
    appender: File,
    file: File,
    mapping: Option<MmapMut>,
    /// The descriptors of the app itself are also those of a child process. A worker is no descendant.
    _children: Vec<HeldFile>,
}

fn map(file: &File) -> MmapMut {
    // SAFETY: only this thread changes the file, and it accesses no page beyond the file's end.
    unsafe { MmapMut::map_mut(file) }.unwrap()
}

impl Writer {
    pub(super) fn open(path: &Path, is_app: bool) -> Writer {
        let appender = File::options().append(true).open(path).unwrap();
        let file = File::options().read(true).write(true).open(path).unwrap();
        let children = Vec::from_iter(is_app.then(|| hold_open(appender.try_clone().unwrap())));
        Writer { appender, file, mapping: None, _children: children }
    }

    pub(super) fn write_mapped(&mut self, offset: usize, data: &[u8]) {
        let end = offset + data.len();
        self.mapping.take_if(|mapping| mapping.len() < end);
        self.mapping.get_or_insert_with(|| map(&self.file))[offset..end].copy_from_slice(data);
    }

    fn sync(&self) {
        self.mapping.iter().for_each(|mapping| mapping.flush().unwrap());
    }
}

impl Pair {
    /// What happens before a commit of the app. Returns whether a standby then has the file as it is.
    pub(super) fn commit_keeps(&mut self, name: &str) -> bool {
        if !self.store.is_flushed(&self.active, Instant::now()) {
            self.store.flush(&mut self.active, &self.table, &self.progress, true).unwrap();
        }
        self.follow();
        fs::read(self.standby.path.join(name)).unwrap() == fs::read(self.path(name)).unwrap()
    }

    /// One round of the work that nothing waits for.
    fn run_in_background(&mut self) {
        self.flush();
        self.maintain();
    }

    pub(super) fn wait_in_background(&mut self, what: &str, mut condition: impl FnMut(&mut Pair) -> bool) {
        let began = Instant::now();
        while !condition(self) {
            assert!(began.elapsed() < TIMEOUT, "waited for {what}");
            self.run_in_background();
        }
    }

    /// With zero or the maximum, the machine's speed doesn't decide when a file gets its lease.
    pub(super) fn set_lease_delay(&mut self, delay: Duration) {
        self.store.watchers[0].open.recent.delay = delay;
    }

    pub(super) fn is_unverified(&self, name: &str) -> bool {
        self.store.unverified(&self.active).iter().any(|file| Path::new(&file.path) == self.path(name))
    }

    fn skipped(&self) -> Vec<PathBuf> {
        Vec::from_iter(self.active[0].rules.skipped().0.into_iter().map(|file| file.path.into()))
    }

    pub(super) fn is_write_protecting(&self) -> bool {
        FileSystem::of(&self.active[0].tree.directory).unwrap() == FileSystem::WriteProtecting
    }

    /// On a file system whose times don't show each mapped write.
    pub(super) fn on_tmpfs() -> Pair {
        Pair::open(tempfile::tempdir_in("/dev/shm").unwrap())
    }
}

/// Makes random changes to one file, through three processes. Each commit must keep them all.
fn follow_random_writers(mut pair: Pair, rng: &mut Rng, threshold: usize, steps: usize) {
    let (path, mut log) = (pair.path("f"), vec![format!("threshold {threshold}")]);
    let mut writers: [Option<Writer>; 3] = Default::default();
    // What has happened to the file since the last commit.
    let (mut is_patched, mut is_mapped, mut has_grown) = (false, false, false);
    fs::write(&path, bytes(rng, threshold + 1)).unwrap();
    for _ in 0..steps {
        let (who, size) = (rng.below(3) as usize, path.metadata().unwrap().len() as usize);
        let (offset, record) = (rng.below(size as u64 - 8) as usize, bytes(rng, 8));
        let writer = writers[who].get_or_insert_with(|| Writer::open(&path, who == 0));
        let kinds = [
            "append",
            "append",
            "pwrite",
            "map",
            "map",
            "map twice",
            "map briefly",
            "rewrite",
            "resize",
            "close",
        ];
        let kind = rng.pick(&kinds);
        match kind {
            "append" => writer.appender.write_all(&record).unwrap(),
            "pwrite" => writer.file.write_all_at(&record, offset as u64).unwrap(),
            "map" => writer.write_mapped(offset, &record),
            "map twice" => {
                writer.write_mapped(offset, b"unsynced");
                pair.run_in_background();
                // Its page is dirty, so this write changes no time.
                writer.write_mapped(offset, &record);
            }
            "map briefly" => {
                writer.write_mapped(offset, &record);
                writer.sync();
                writer.mapping = None;
            }
            "rewrite" => {
                let mut content = fs::read(&path).unwrap();
                content[offset..offset + 8].copy_from_slice(&record);
                content.extend(&record);
                let start = rng.pick(&[0, offset]);
                writer.appender.set_len(start as u64).unwrap();
                writer.appender.write_all(&content[start..]).unwrap();
            }
            "resize" => {
                writer.file.set_len(rng.pick(&[threshold - 9, threshold, threshold + 9]) as u64).unwrap()
            }
            _ => writers[who] = None,
        }
        writers[who].iter().for_each(Writer::sync);
        is_mapped |= kind.starts_with("map");
        is_patched |= is_mapped || kind == "pwrite";
        has_grown |= kind == "append" || kind == "resize";
        let step = rng.pick(&["commit", "commit", "commit", "background", ""]);
        log.push(format!("{kind} by {who} at {offset} of {size}; {step}"));
        if step == "background" {
            pair.run_in_background();
        } else if step == "commit" {
            if !pair.commit_keeps("f") {
                let is_admitted = size > LARGE && is_patched && has_grown
                    || size > THRESHOLDS[2] && is_mapped && !pair.is_write_protecting();
                assert!(is_admitted && pair.is_unverified("f"), "a change is lost: {log:#?}");
                pair.wait_in_background("the late change", |pair| pair.commit_keeps("f"));
            }
            (is_patched, is_mapped, has_grown) = (false, false, false);
        }
    }
}

#[test]
fn each_commit_keeps_random_changes_of_open_files() {
    let rng = &mut Rng::new(seed());
    for threshold in THRESHOLDS {
        follow_random_writers(Pair::new(), rng, threshold, if threshold == LARGE { 40 } else { 150 });
    }
}

#[test]
fn each_commit_keeps_random_changes_of_open_files_without_watches() {
    let rng = &mut Rng::new(seed());
    for threshold in &THRESHOLDS[..2] {
        let mut pair = Pair::new();
        pair.limit_watches(0);
        if pair.is_write_protecting() {
            follow_random_writers(pair, rng, *threshold, 100);
        }
    }
}

#[test]
fn each_commit_keeps_random_changes_of_open_files_on_tmpfs() {
    let rng = &mut Rng::new(seed());
    // A container's /dev/shm has no room for a large file and its copies.
    for threshold in &THRESHOLDS[..3] {
        follow_random_writers(Pair::on_tmpfs(), rng, *threshold, 100);
    }
}

#[test]
fn a_mapping_is_found_whenever_it_began() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("active.app/d/f");
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, [0; 100]).unwrap();
    let mut pair = Pair::take_over(dir, true);
    pair.wait_in_background("a verified file", |pair| {
        pair.active[0].index.get(Path::new("d/f")).is_some_and(|it| it.fingerprint.changed.is_some())
    });
    let mut writer = Writer::open(&path, false);
    // A new store misses the event of that open, as after a restart of the runner.
    pair.store = super::ActiveStore::new(vec![Watcher::new(&pair.active[0]).unwrap()], pair.store.position);
    pair.flush();
    writer.write_mapped(0, b"first");
    assert!(pair.commit_keeps("d/f"));
    fs::rename(pair.path("d"), pair.path("e")).unwrap();
    assert!(pair.commit_keeps("e/f"));
    writer.write_mapped(0, b"second");
    assert!(pair.commit_keeps("e/f"));
}

#[test]
fn an_idle_open_file_is_not_read_and_a_closed_one_is_not_polled() {
    let (mut pair, rng) = (Pair::new(), &mut Rng::new(seed()));
    fs::write(pair.path("f"), bytes(rng, 2 * BLOCK)).unwrap();
    let is_flushed =
        |pair: &mut Pair| pair.commit_keeps("f") && pair.store.is_flushed(&pair.active, Instant::now());
    let mut writer = Writer::open(&pair.path("f"), false);
    writer.appender.write_all(b"line").unwrap();
    if pair.is_write_protecting() {
        pair.wait_in_background("a trusted fingerprint", is_flushed);
    }
    writer.write_mapped(0, b"mapped");
    assert!(pair.commit_keeps("f") && !is_flushed(&mut pair));
    drop(writer);
    pair.wait_in_background("the close", is_flushed);
}

/// The app appends to a file of over `LARGE` bytes, of which a commit reads only the end.
fn large_log(pair: &mut Pair) -> Writer {
    fs::write(pair.path("f"), bytes(&mut Rng::new(1), LARGE + 10)).unwrap();
    let mut app = Writer::open(&pair.path("f"), true);
    assert!(pair.commit_keeps("f"));
    let before = pair.progress.read_bytes.load(Relaxed);
    app.appender.write_all(b"line").unwrap();
    assert!(pair.commit_keeps("f") && pair.is_unverified("f"));
    assert_eq!(pair.progress.read_bytes.load(Relaxed) - before, 14);
    app
}

#[test]
fn a_large_log_that_is_rewritten_is_never_stored_as_a_mixture() {
    let mut pair = Pair::new();
    let mut app = large_log(&mut pair);
    for start in [0, LARGE / 2] {
        let mut content = [fs::read(pair.path("f")).unwrap(), b"more".into()].concat();
        content[LARGE / 2 + 1] ^= 1;
        app.appender.set_len(start as u64).unwrap();
        app.appender.write_all(&content[start..]).unwrap();
        assert!(pair.commit_keeps("f"), "truncated at {start}");
    }
}

#[test]
fn a_large_log_is_reported_until_it_is_compared() {
    let mut pair = Pair::new();
    let mut app = large_log(&mut pair);
    if pair.is_write_protecting() {
        pair.wait_in_background("the comparison", |pair| !pair.is_unverified("f"));
    }
    let worker = Writer::open(&pair.path("f"), false);
    worker.file.write_all_at(b"late", LARGE_FILE_BYTES / 2).unwrap();
    // The comparison gets there although the file keeps growing.
    pair.wait_in_background("the change", |pair| {
        app.appender.write_all(b"line").unwrap();
        let is_stored = pair.commit_keeps("f");
        assert!(is_stored || pair.is_unverified("f"));
        is_stored
    });
    worker.file.write_all_at(b"in time", LARGE_FILE_BYTES / 2).unwrap();
    app.appender.write_all(b"line").unwrap();
    assert!(pair.commit_keeps("f"));
    assert!(pair.skipped().is_empty());
}

#[test]
fn a_large_mapped_file_is_a_fault_where_its_writes_are_missed() {
    let mut pair = Pair::on_tmpfs();
    File::create(pair.path("f")).unwrap().set_len(LARGE_FILE_BYTES + 1).unwrap();
    let mut writer = Writer::open(&pair.path("f"), false);
    // A change counts even if it is in the first block.
    writer.write_mapped(0, b"first");
    assert!(pair.commit_keeps("f") && pair.is_unverified("f") && pair.skipped().is_empty());
    writer.write_mapped(0, b"second");
    pair.wait_in_background("the fault", |pair| pair.skipped() == [pair.path("f")]);
    assert!(pair.commit_keeps("f"));
    drop(writer);
    pair.wait_in_background("the close", |pair| pair.skipped().is_empty() && !pair.is_unverified("f"));
}

#[test]
fn an_idle_log_is_reported_instead_of_read_where_times_prove_nothing() {
    let mut pair = Pair::on_tmpfs();
    fs::write(pair.path("f"), vec![1; 2 << 20]).unwrap();
    let mut writer = Writer::open(&pair.path("f"), true);
    pair.wait_in_background("an idle file", |pair| {
        pair.commit_keeps("f") && pair.store.is_flushed(&pair.active, Instant::now())
    });
    assert!(pair.is_unverified("f"));
    // The first write to a page changes the times, which shows that the file is mapped.
    for text in [b"one", b"two"] {
        writer.write_mapped(0, text);
        assert!(pair.commit_keeps("f") && !pair.is_unverified("f"));
    }
}

/// Runs `work` while another thread calls `write` with 1, 2, 3 and so on. The first call has ended by then.
pub(super) fn while_writing<T>(mut write: impl FnMut(u64) + Send, work: impl FnOnce() -> T) -> T {
    struct StopOnDrop<'a>(&'a AtomicBool);
    impl Drop for StopOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Relaxed);
        }
    }
    let stop = AtomicBool::new(false);
    write(1);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| (2..).take_while(|_| !stop.load(Relaxed)).for_each(write));
        work()
    })
}

/// This includes a new, large file that also grows.
#[test]
fn a_file_that_changes_during_a_flush_is_stored_in_one_state_or_reported() {
    for (kind, blocks, commits) in [("pwrite", 6, 12), ("map", 6, 12), ("rewrite", 6, 12), ("grow", 70, 1)] {
        let mut pair = Pair::new();
        fs::write(pair.path("f"), vec![0; blocks * BLOCK]).unwrap();
        let mut writer = Writer::open(&pair.path("f"), false);
        // It marks each block with the generation, from the first to the last.
        let write_generation = |generation: u64| {
            let mark = generation.to_le_bytes();
            if kind == "rewrite" {
                writer.appender.set_len(0).unwrap();
                writer.appender.write_all(&mark.repeat(blocks * BLOCK / 8)).unwrap();
            } else if kind == "grow" {
                writer.appender.write_all(&mark).unwrap();
            }
            for offset in (0..blocks * BLOCK).step_by(BLOCK) {
                match kind {
                    "pwrite" | "grow" => writer.file.write_all_at(&mark, offset as u64).unwrap(),
                    "map" => writer.write_mapped(offset, &mark),
                    _ => {}
                }
            }
            std::thread::sleep(Duration::from_millis(generation % 20));
        };
        while_writing(write_generation, || {
            for _ in 0..commits {
                pair.commit_keeps("f");
                let stored = fs::read(pair.standby.path.join("f")).unwrap();
                let mark = |block: &[u8]| u64::from_le_bytes(block[..8].try_into().unwrap());
                let mut marks = Vec::from_iter(stored.chunks_exact(BLOCK).map(mark));
                marks.dedup();
                let is_right = match marks[..] {
                    [] | [_] => true,
                    _ if kind == "rewrite" => false,
                    [newer, older] if newer == older + 1 => true,
                    _ => pair.is_unverified("f"),
                };
                assert!(is_right, "{kind}: {marks:?}");
            }
        });
        assert!(pair.commit_keeps("f"), "{kind}");
    }
}

/// A lease makes a nonblocking open fail, and `touch` opens files that way.
#[test]
fn a_file_that_keeps_being_touched_can_always_be_opened() {
    for mut pair in [Pair::new(), Pair::on_tmpfs()] {
        pair.set_lease_delay(Duration::MAX);
        let path = pair.path("f");
        fs::write(&path, "content").unwrap();
        pair.flush();
        File::options().write(true).open(&path).unwrap();
        let toucher = std::thread::spawn(move || {
            for _ in 0..20_000 {
                File::options().write(true).custom_flags(nix::libc::O_NONBLOCK).open(&path).unwrap();
                std::thread::sleep(std::time::Duration::from_micros(50));
            }
        });
        while !toucher.is_finished() {
            pair.flush();
        }
        toucher.join().unwrap();
    }
}

#[test]
fn many_files_that_keep_being_rewritten_get_no_lease() {
    let mut pair = Pair::new();
    pair.set_lease_delay(Duration::MAX);
    let (count, size) = if pair.is_write_protecting() { (1000, LARGE) } else { (100, THRESHOLDS[0]) };
    let largest = vec![1; size];
    let names = Vec::from_iter((0..count).map(|number| number.to_string()));
    for _ in 0..2 {
        names[1..].iter().for_each(|name| fs::write(pair.path(name), "content").unwrap());
        fs::write(pair.path("0"), &largest).unwrap();
    }
    fs::write(pair.path("upload"), "content").unwrap();
    pair.flush();
    // Only a lease could have shown that they are closed.
    let open = BTreeSet::from_iter(pair.store.watchers[0].open.names().cloned());
    assert_eq!(open, names.iter().map(PathBuf::from).collect());
}

/// An app can read a file and then update it, and a lease must not fall between the two.
#[test]
fn a_file_that_was_rewritten_gets_no_lease_after_a_read() {
    let mut pair = Pair::new();
    let names = Vec::from_iter((0..20).map(|number| number.to_string()));
    names.iter().for_each(|name| fs::write(pair.path(name), "content").unwrap());
    pair.settle(&Vec::from_iter(names.iter().map(String::as_str)));
    let mut recent = RecentFiles::default();
    recent.delay = Duration::MAX;
    recent.add_closed(Path::new("0"), true, FileSystem::WriteProtecting);
    for name in &names {
        assert_eq!(recent.add_unchanged(&pair.active[0], Path::new(name)), name == "0");
    }
    assert!(recent.expired().is_empty());
    recent.delay = Duration::ZERO;
    assert_eq!(recent.expired(), [PathBuf::from("0")]);
}

/// A download must not pay for checks of files that were read only once.
#[test]
fn only_a_file_that_is_read_repeatedly_is_checked_by_later_flushes() {
    let mut pair = Pair::new();
    if !pair.is_write_protecting() {
        return skip(
            "the temporary directory isn't on ext4, XFS, Btrfs or F2FS; TMPDIR may name one that is",
        );
    }
    pair.set_lease_delay(Duration::MAX);
    let names = Vec::from_iter((0..20).map(|number| number.to_string()));
    names.iter().for_each(|name| fs::write(pair.path(name), "content").unwrap());
    pair.settle(&Vec::from_iter(names.iter().map(String::as_str)));
    assert!(pair.commit_keeps("0"));
    for name in &names[1..] {
        for name in ["0", name] {
            fs::read(pair.path(name)).unwrap();
            assert!(pair.store.is_flushed(&pair.active, Instant::now()));
        }
    }
    assert_eq!(pair.store.watchers[0].open.clear(), [PathBuf::from("0")]);
}

/// The reads produce events without end, so a flush can't wait until none are left.
#[test]
fn a_flush_ends_while_files_keep_being_read() {
    let mut pair = Pair::new();
    // Equal events in a row would be merged.
    let paths = ["a", "b"].map(|name| pair.path(name));
    paths.iter().for_each(|path| fs::write(path, "content").unwrap());
    let (running, is_done) = std::sync::mpsc::channel::<()>();
    let reader = std::thread::spawn(move || {
        while is_done.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
            paths.iter().for_each(|path| drop(File::open(path).unwrap()));
        }
    });
    for round in 0..10 {
        fs::write(pair.path("f"), [round; 100]).unwrap();
        assert!(pair.commit_keeps("f"));
    }
    drop(running);
    reader.join().unwrap();
}

#[test]
fn a_mapping_is_found_behind_what_looks_like_one_download() {
    let mut pair = Pair::new();
    fs::write(pair.path("f"), [0; 100]).unwrap();
    pair.settle(&["f"]);
    let mut writer = Writer::open(&pair.path("f"), false);
    for text in [b"one", b"two"] {
        assert!(pair.commit_keeps("f"));
        writer.write_mapped(0, text);
    }
    assert!(pair.commit_keeps("f"));
}

#[test]
fn a_mapping_is_found_while_the_lease_of_its_file_is_postponed() {
    for is_touched in [false, true] {
        let mut pair = Pair::new();
        pair.set_lease_delay(Duration::MAX);
        fs::write(pair.path("f"), [0; 100]).unwrap();
        pair.wait_in_background("a verified file", |pair| {
            pair.active[0].index.get(Path::new("f")).is_some_and(|it| it.fingerprint.changed.is_some())
        });
        // This puts it in use.
        assert!(pair.commit_keeps("f") && pair.commit_keeps("f"));
        // The events of all these opens are merged.
        let mut writer = Writer::open(&pair.path("f"), false);
        drop(File::options().read(true).write(is_touched).open(pair.path("f")).unwrap());
        assert!(pair.commit_keeps("f"));
        for text in [b"one", b"two"] {
            writer.write_mapped(0, text);
            assert!(pair.commit_keeps("f"));
        }
    }
}

/// Stores the file `f`, and marks it as a torn read does.
fn with_torn_file() -> Pair {
    let mut pair = Pair::new();
    fs::write(pair.path("f"), "mixture").unwrap();
    pair.flush();
    pair.table.execute("UPDATE takeovers SET token = 1").unwrap();
    let file = pair.active[0].index.get(Path::new("f")).unwrap().file;
    let mut transaction =
        FileTransaction::new(&pair.active, &pair.table, &mut pair.store.position, &pair.progress);
    torn::update_marks(&[(&file, Consistency::Mixed)], &mut transaction).unwrap();
    transaction.commit().unwrap();
    pair
}

#[test]
fn a_torn_file_is_listed_after_a_failover_until_its_content_changes() {
    let (lost, dir) = (with_torn_file(), tempfile::tempdir().unwrap());
    fs::copy(lost.dir.path().join("files.db"), dir.path().join("files.db")).unwrap();
    let mut pair = Pair::open(dir);
    assert!(pair.is_unverified("f"));
    fs::rename(pair.path("f"), pair.path("g")).unwrap();
    drop(Writer::open(&pair.path("g"), false));
    assert!(pair.commit_keeps("g") && pair.is_unverified("g"));
    fs::write(pair.path("g"), "repaired").unwrap();
    assert!(pair.commit_keeps("g") && !pair.is_unverified("g"));
    assert_eq!(pair.table.number("SELECT count(*) FROM torn").unwrap(), 0);
}

#[test]
fn a_torn_read_that_equals_the_original_file_is_not_listed() {
    let mut pair = with_torn_file();
    drop(Writer::open(&pair.path("f"), false));
    assert!(pair.commit_keeps("f") && !pair.is_unverified("f"));
}

#[test]
fn golden_torn() {
    let rows = super::dump(&with_torn_file().table.db);
    let rows = Vec::from_iter(rows.split_inclusive(";\n").filter(|it| it.contains(" torn"))).concat();
    super::golden::golden("files-2-torn.sql", rows.as_bytes());
}

/// A download into a preallocated file writes this way.
#[test]
fn a_file_that_is_being_filled_is_no_fault() {
    let mut pair = Pair::new();
    let file = File::create(pair.path("f")).unwrap();
    file.set_len(2 * LARGE_FILE_BYTES).unwrap();
    // This part makes each pass long.
    file.write_all_at(&vec![1; LARGE], 0).unwrap();
    let fill = |n: u64| {
        // It takes turns between four parts of one block.
        file.write_all_at(&[1], LARGE_FILE_BYTES + n % 4 * (64 << 10) + n / 4).unwrap();
        std::thread::sleep(Duration::from_micros(20));
    };
    while_writing(fill, || (0..5).for_each(|_| pair.run_in_background()));
    assert_eq!(pair.skipped(), [""; 0].map(PathBuf::from));
    assert!(pair.commit_keeps("f"));
}

#[test]
fn only_a_truncation_removes_the_marker() {
    let file = tempfile::tempfile().unwrap();
    file.set_len(3 * BLOCK as u64).unwrap();
    let detector = TruncationDetector::new(&file, 3 * BLOCK as u64).unwrap();
    file.write_all_at(&vec![1; 4 * BLOCK], 0).unwrap();
    assert!(detector.is_intact());
    file.set_len(BLOCK as u64).unwrap();
    assert!(!detector.is_intact() && TruncationDetector::new(&file, 3 * BLOCK as u64).is_err());
    file.write_all_at(&vec![1; 4 * BLOCK], 0).unwrap();
    assert!(!detector.is_intact());
}

/// Each directory that a scan opens causes events.
#[test]
fn a_scan_does_not_overflow_the_queue_of_events() {
    let mut pair = Pair::on_tmpfs();
    (0..4500).for_each(|n| fs::create_dir(pair.path(&n.to_string())).unwrap());
    pair.store.watchers[0].rescan();
    pair.store.flush(&mut pair.active, &pair.table, &pair.progress, true).unwrap();
    assert!(pair.store.is_flushed(&pair.active, Instant::now()));
}

#[test]
fn a_small_file_that_changes_during_each_read_is_stored_in_one_state_or_reported() {
    const SIZE: usize = 32 << 10;
    let mut pair = Pair::new();
    fs::write(pair.path("f"), [0; SIZE]).unwrap();
    let mut writer = Writer::open(&pair.path("f"), false);
    let write_generation = |generation: u64| {
        for offset in [0, SIZE - 8] {
            writer.write_mapped(offset, &generation.to_le_bytes());
        }
    };
    while_writing(write_generation, || {
        for _ in 0..20 {
            pair.commit_keeps("f");
            let stored = fs::read(pair.standby.path.join("f")).unwrap();
            let [first, last] =
                [stored.first_chunk(), stored.last_chunk()].map(|it| u64::from_le_bytes(*it.unwrap()));
            assert!(first == last || first == last + 1 || pair.is_unverified("f"), "{first} and {last}");
        }
    });
    assert!(pair.commit_keeps("f"));
}

#[test]
fn many_files_that_are_opened_during_a_flush_are_left_to_the_next() {
    let mut pair = Pair::new();
    let names = Vec::from_iter((0..100).map(|number| number.to_string()));
    names.iter().for_each(|name| fs::write(pair.path(name), "content").unwrap());
    pair.flush();
    let (root, mut accounts) = (&pair.active[0], Accounts::new());
    let mut watcher = Watcher::new(root).unwrap();
    watcher.take(root, &mut accounts, &pair.progress).unwrap();
    watcher.settle(true);

    let mut writer = Writer::open(&pair.path("99"), false);
    writer.write_mapped(0, b"new");
    names.iter().for_each(|name| drop(File::open(pair.path(name)).unwrap()));
    watcher.poll_again(root);
    assert!(watcher.is_idle() && watcher.has_many_unprobed());
    watcher.poll(root);
    let due = watcher.take(root, &mut accounts, &pair.progress).unwrap();
    assert!(due.iter().any(|(name, _)| name == Path::new("99")), "{due:?}");
}

/// A file can be reopened after a flush has seen it closed. It must stay recorded as open, as writes through a mapping cause
/// no events.
#[test]
fn a_file_that_is_reopened_at_any_moment_of_a_flush_keeps_its_mapped_writes() {
    let (mut pair, mut rng) = (Pair::new(), Rng::new(seed()));
    let (path, mut duration) = (pair.path("a"), Duration::ZERO);
    // Otherwise the file counts as open for some time after its close.
    pair.set_lease_delay(Duration::ZERO);
    fs::write(&path, bytes(&mut rng, THRESHOLDS[2] + 1)).unwrap();
    for round in 0..40_u64 {
        (0..50).for_each(|n| fs::write(pair.path(&format!("other{n}")), round.to_string()).unwrap());
        // The flush inspects the names before it reads the large file. The result must be right for any delay.
        let delay = duration.mul_f64((rng.below(100) as f64 / 100.0).powi(2));
        let mut writer = std::thread::scope(|scope| {
            let reopened = scope.spawn(|| {
                std::thread::sleep(delay);
                Writer::open(&path, false)
            });
            let began = Instant::now();
            pair.store.flush(&mut pair.active, &pair.table, &pair.progress, true).unwrap();
            duration = began.elapsed();
            reopened.join().unwrap()
        });
        writer.write_mapped(0, &round.to_le_bytes());
        writer.sync();
        assert!(pair.commit_keeps("a") || pair.is_unverified("a"), "round {round}, after {delay:?}");
    }
}

#[test]
fn unverified_files_beyond_the_listed_ones_are_counted() {
    let mut pair = Pair::on_tmpfs();
    let mut writers = Vec::new();
    for name in (0..12).map(|n| n.to_string()) {
        File::create(pair.path(&name)).unwrap().set_len(THRESHOLDS[2] as u64 + 1).unwrap();
        writers.push(Writer::open(&pair.path(&name), false));
    }
    pair.flush();
    let listed = pair.store.unverified(&pair.active);
    assert_eq!((listed.len(), &*listed[10].reason), (11, "it is the first of 2 more"));
}
