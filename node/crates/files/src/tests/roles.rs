//! Changes of roles, changes on a standby, and too few watches.

use super::open::{Writer, while_writing};
use super::*;
use crate::watches::WatchLimit;
use quire_node_core::faults::Severity;
use std::collections::BTreeSet;

impl Pair {
    pub(super) fn limit_watches(&mut self, watches: usize) {
        for root in [&mut self.active[0], &mut self.standby] {
            root.watch_limit.watches = watches;
        }
        let standby = self.baseline.iter_mut().map(|known| &mut known.watcher);
        for watcher in self.store.watchers.iter_mut().chain(standby) {
            watcher.watches = Default::default();
            watcher.rescan();
        }
    }

    fn barrier(&mut self) {
        self.store.flush(&mut self.active, &self.table, &self.progress, true).unwrap();
    }

    fn stop(&mut self) {
        self.store.prepare_stop(&self.active);
        self.barrier();
    }

    /// The standby takes over, and the other machine stands by. It hasn't followed yet.
    fn switch(&mut self) {
        self.active[0].index.advance((self.table.token().unwrap(), self.store.position.seq), true);
        self.restore_standby();
        self.table.record_takeover().unwrap();
        let store = ActiveStore::new(vec![self.baseline.take().unwrap().watcher], self.store.position);
        self.baseline = std::mem::replace(&mut self.store, store).into_baselines(&self.active).next();
        std::mem::swap(&mut self.active[0], &mut self.standby);
        self.barrier();
    }

    /// What a standby does when the app has moved.
    fn restore_standby(&mut self) {
        baseline::restore(&mut self.baseline, &self.standby, &self.table, false, &self.progress).unwrap();
        self.followed = Some(self.table.last_change().unwrap());
    }

    /// A local change may be in the way of the database's. The standby then starts over.
    fn follow_or_compare(&mut self) {
        let Some(seq) = self.followed.replace(self.table.last_change().unwrap()) else {
            return self.restore_standby();
        };
        if baseline::follow(&mut self.baseline, &self.standby, &self.table, seq, &self.progress).is_err() {
            self.restore_standby();
        }
    }

    fn maintain_standby(&mut self) {
        baseline::maintain(&mut self.baseline, &self.standby, &self.progress).unwrap();
    }

    /// The contents of the files that the standby has set aside.
    fn set_aside(&self) -> BTreeSet<Vec<u8>> {
        let aside = self.standby.aside();
        let all = if aside.exists() { listing(&aside) } else { BTreeMap::new() };
        all.into_values().map(|(_, content)| content).filter(|content| !content.is_empty()).collect()
    }

    /// Flushes until the fingerprints of these files count.
    pub(super) fn settle(&mut self, names: &[&str]) {
        self.wait_in_background("settled files", |pair| {
            let index = &pair.active[0].index;
            names.iter().all(|name| index.fingerprint(Path::new(name)).is_some_and(|it| it.changed.is_some()))
        });
    }

    fn has_unwatched(&self) -> bool {
        self.store.watchers[0].watches.has_unwatched()
    }
}

/// Fills the queue of events of a directory's watch.
fn overflow(top: &Path) {
    let limit = fs::read_to_string("/proc/sys/fs/inotify/max_queued_events").unwrap();
    // Equal events in a row would be merged.
    let paths = ["one.ignored", "two.ignored"].map(|name| top.join(name));
    let files = paths.each_ref().map(|path| File::create(path).unwrap());
    (0..limit.trim().parse().unwrap()).for_each(|n: usize| files[n % 2].write_all_at(b"x", 0).unwrap());
    paths.iter().for_each(|path| fs::remove_file(path).unwrap());
}

/// One operation of another program on a standby. Returns the content that it has written, which is unique.
fn change_standby_at_random(top: &Path, rng: &mut Rng, log: &mut Vec<String>) -> Option<Vec<u8>> {
    let mut name = || Vec::from_iter((0..=rng.below(3)).map(|_| rng.pick(&["a", "b", "c.log"]))).join("/");
    let (path, to) = (top.join(name()), top.join(name()));
    let (kind, content) = (rng.below(8), format!("stray {}", log.len()).into_bytes());
    // A link may lead to a database.
    if path.ancestors().chain(to.ancestors()).take_while(|it| it.starts_with(top)).any(Path::is_symlink) {
        return None;
    }
    // A link to a database stays wherever it is found.
    if kind == 5 && WalkDir::new(&path).into_iter().flatten().any(|it| it.path_is_symlink()) {
        return None;
    }
    let done = match kind {
        0..3 => fs::write(&path, &content),
        3 => fs::create_dir_all(&path),
        4 => fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)),
        5 => fs::rename(&path, &to),
        6 => fs::hard_link(&path, &to),
        _ => fs::set_permissions(&path, Permissions::from_mode(0o751)),
    };
    log.push(format!("on the standby: {kind} {path:?} {to:?}: {done:?}"));
    (kind < 3 && done.is_ok()).then_some(content)
}

fn is_linked(entry: &walkdir::DirEntry) -> bool {
    entry.metadata().is_ok_and(|it| !it.is_dir() && it.nlink() > 1)
}

/// After each takeover, the directory is as it was last stored, and has lost nothing that another program has written.
#[test]
fn a_takeover_undoes_random_changes_on_the_standby_with_any_number_of_watches() {
    let rng = &mut Rng::new(seed());
    for watches in [usize::MAX >> 33, 3, 1, 0].repeat(3) {
        let (mut pair, mut open, mut log) = (Pair::new(), Vec::new(), vec![format!("{watches} watches")]);
        pair.limit_watches(watches);
        let mut strays = BTreeSet::new();
        for _ in 0..120 {
            log.push(change_at_random(&mut pair, rng, &mut open));
            if rng.chance(250) {
                strays.extend(change_standby_at_random(&pair.standby.path, rng, &mut log));
            }
            // Only the sweep finds a write through a link that was never seen.
            if WalkDir::new(&pair.standby.path).into_iter().flatten().any(|it| is_linked(&it)) {
                pair.maintain_standby();
            }
            let steps =
                ["flush", "flush", "follow", "follow", "maintain", "move", "fail over", "", "", "", ""];
            let step = if rng.chance(5) { "overflow" } else { rng.pick(&steps) };
            log.push(step.into());
            let present = Vec::from_iter(listing(&pair.standby.path).into_values().map(|(_, bytes)| bytes));
            strays.retain(|stray| present.contains(stray));
            match step {
                "flush" => pair.barrier(),
                "follow" => pair.follow_or_compare(),
                "maintain" => {
                    pair.maintain();
                    pair.maintain_standby();
                }
                "overflow" => overflow(&pair.standby.path),
                "move" | "fail over" => {
                    open.clear();
                    if step == "move" {
                        pair.stop()
                    } else {
                        pair.barrier()
                    }
                    let stored = listing(&pair.path(""));
                    pair.restore_standby();
                    assert!(std::mem::take(&mut strays).is_subset(&pair.set_aside()), "{log:#?}");
                    if step == "fail over" {
                        // This change is never stored.
                        strays.extend(change_standby_at_random(&pair.path(""), rng, &mut log));
                    }
                    pair.switch();
                    assert!(listing(&pair.path("")) == stored, "{log:#?}");
                    pair.restore_standby();
                    assert_equal(&pair.path(""), &pair.standby.path, &log);
                    assert!(std::mem::take(&mut strays).is_subset(&pair.set_aside()), "{log:#?}");
                }
                _ => {}
            }
            let present = Vec::from_iter(listing(&pair.standby.path).into_values().map(|(_, bytes)| bytes));
            let aside = pair.set_aside();
            assert!(strays.iter().all(|stray| present.contains(stray) || aside.contains(stray)), "{log:#?}");
        }
    }
}

#[test]
fn a_standby_follows_random_changes_with_too_few_watches() {
    let rng = &mut Rng::new(seed());
    for watches in [0, 1, 2, 4].repeat(2) {
        let (mut pair, mut open, mut log) = (Pair::new(), Vec::new(), vec![format!("{watches} watches")]);
        pair.limit_watches(watches);
        for _ in 0..150 {
            log.push(change_at_random(&mut pair, rng, &mut open));
            if rng.chance(300) {
                pair.check(&log);
                log.push("check".into());
            }
        }
    }
}

/// Stores a file in each of these many directories, and has the standby follow.
fn with_directories(count: usize) -> Pair {
    let mut pair = Pair::new();
    let names = Vec::from_iter((0..count).map(|n| format!("{n}/f")));
    for (n, name) in names.iter().enumerate() {
        fs::create_dir(pair.path(&n.to_string())).unwrap();
        fs::write(pair.path(name), name).unwrap();
    }
    pair.settle(&Vec::from_iter(names.iter().map(String::as_str)));
    pair.check(&"the first files");
    pair
}

#[test]
fn a_move_costs_what_has_changed() {
    let steps = [3, 300].map(|count| {
        let mut pair = with_directories(count);
        fs::write(pair.path("1/f"), "changed").unwrap();
        fs::write(pair.standby.path.join("2/f"), "stray").unwrap();
        // The comparison of the two directories has opened all files.
        pair.maintain_standby();
        let before = pair.progress.steps();
        for _ in 0..2 {
            pair.stop();
            pair.switch();
            pair.restore_standby();
        }
        assert_equal(&pair.path(""), &pair.standby.path, &count);
        assert_eq!(pair.set_aside(), [b"stray".into()].into());
        pair.progress.steps() - before
    });
    assert!(steps[1] < 2 * steps[0], "{steps:?}");
}

#[test]
fn a_change_on_a_standby_is_found_after_an_overflow() {
    let mut pair = with_directories(3);
    overflow(&pair.standby.path);
    fs::write(pair.standby.path.join("1/f"), "stray").unwrap();
    fs::remove_dir_all(pair.standby.path.join("2")).unwrap();
    pair.restore_standby();
    assert_equal(&pair.path(""), &pair.standby.path, &"the overflow");
    assert_eq!(pair.set_aside(), [b"stray".into()].into());
}

#[test]
fn a_mapping_on_a_standby_is_found_before_and_after_its_takeover() {
    let mut pair = with_directories(2);
    let [mut early, mut late] = ["0/f", "1/f"].map(|name| Writer::open(&pair.standby.path.join(name), false));
    pair.maintain_standby();
    early.write_mapped(0, b"old");
    pair.switch();
    assert_eq!(fs::read(pair.path("0/f")).unwrap(), b"0/f");
    pair.restore_standby();
    for text in [b"one", b"two"] {
        late.write_mapped(0, text);
        assert!(pair.commit_keeps("1/f"));
    }
}

#[test]
fn a_write_through_a_link_elsewhere_is_found_by_the_sweep_and_at_a_change_of_roles() {
    let mut pair = with_directories(5);
    let write = |path: PathBuf, text: &str| {
        let link = path.ancestors().nth(3).unwrap().join(text);
        fs::hard_link(&path, &link).and_then(|()| fs::write(link, text)).unwrap();
    };
    write(pair.standby.path.join("4/f"), "stray");
    pair.baseline.as_mut().unwrap().watcher.sweep_all(&pair.standby);
    pair.restore_standby();
    assert_eq!(pair.set_aside(), [b"stray".into()].into());
    // A write that no sweep has found is set aside too, and doesn't replace the acknowledged file.
    write(pair.standby.path.join("0/f"), "unswept");
    pair.restore_standby();
    assert_eq!(pair.set_aside(), [b"stray".into(), b"unswept".into()].into());

    write(pair.path("3/f"), "swept");
    pair.store.watchers[0].sweep_all(&pair.active[0]);
    assert!(pair.commit_keeps("3/f"));
    write(pair.path("2/f"), "stopped");
    pair.stop();
    pair.follow();
    assert_eq!(fs::read(pair.standby.path.join("2/f")).unwrap(), b"stopped");
}

/// A stop compares only the first files of a large directory, and the suspects.
#[test]
fn a_file_that_is_known_to_have_a_link_elsewhere_stays_a_suspect() {
    let mut pair = with_directories(2);
    let (swept, linked) = (pair.dir.path().join("swept"), pair.dir.path().join("linked"));
    fs::hard_link(pair.path("0/f"), &swept).unwrap();
    pair.store.watchers[0].sweep_all(&pair.active[0]);
    fs::write(&linked, "new").unwrap();
    fs::hard_link(&linked, pair.path("1/g")).unwrap();
    for text in ["first", "second"] {
        pair.flush();
        pair.settle(&["0/f", "1/g"]);
        pair.flush();
        [&swept, &linked].iter().for_each(|path| fs::write(path, text).unwrap());
        pair.store.watchers[0].mark_suspects();
        assert!(pair.commit_keeps("0/f") && pair.commit_keeps("1/g"), "{text}");
    }
}

#[test]
fn setting_a_file_aside_reads_no_other_rows() {
    let mut pair = with_directories(2);
    // Reading this row fails.
    pair.table.execute("UPDATE nodes SET name = '..' WHERE name = CAST('0' AS BLOB)").unwrap();
    fs::write(pair.standby.path.join("1/stray"), "stray").unwrap();
    pair.maintain_standby();
    pair.restore_standby();
    assert_eq!(pair.set_aside(), [b"stray".into()].into());
}

#[test]
fn an_import_in_batches_stores_what_changes_meanwhile() {
    let rng = &mut Rng::new(seed());
    for watches in [usize::MAX >> 33, usize::MAX >> 33, 2].repeat(10) {
        let (mut pair, mut open, mut log) = (Pair::new(), Vec::new(), vec![format!("{watches} watches")]);
        pair.limit_watches(watches);
        for name in ["a/a/a", "a/b/a", "b/a/b", "b/b/c.log", "c.log/b/a"] {
            fs::create_dir_all(pair.path(name).parent().unwrap()).unwrap();
            fs::write(pair.path(name), name).unwrap();
        }
        let watcher = &mut pair.store.watchers[0];
        watcher.differences(&pair.active[0], &pair.progress).unwrap();
        watcher.mark_suspects();
        watcher.defer_due();
        while pair.store.watchers[0].resume(2) {
            log.extend((0..3).map(|_| change_at_random(&mut pair, rng, &mut open)));
            pair.barrier();
            log.push("batch".into());
        }
        pair.check(&log);
    }
}

#[test]
fn an_import_commits_each_batch() {
    let mut pair = Pair::new();
    (0..20).for_each(|n| fs::write(pair.path(&n.to_string()), n.to_string()).unwrap());
    pair.store.watchers[0].poll(&pair.active[0]);
    pair.store.import(&mut pair.active, &pair.table, &pair.progress, 5).unwrap();
    assert_eq!(pair.number("SELECT max(n) FROM (SELECT count(*) AS n FROM nodes GROUP BY seq)"), 5);
    assert_eq!(pair.number("SELECT count(*) FROM nodes"), 21);
    pair.check(&"the import");
}

/// Its files are set aside separately from ordinary local differences.
#[test]
fn an_import_that_was_given_up_is_a_lost_import() {
    let mut pair = Pair::new();
    fs::write(pair.standby.path.join("upload"), "real").unwrap();
    let dropped = FileTable::new(Connection::open_in_memory().unwrap(), true).unwrap().unwrap();
    baseline::restore(&mut None, &pair.standby, &dropped, true, &pair.progress).unwrap();
    pair.follow();
    let aside = pair.standby.aside().join(crate::first_sync::ASIDE_NAME);
    assert_eq!(fs::read_to_string(aside.join("upload")).unwrap(), "real");
}

#[test]
fn a_standby_that_lags_too_far_compares_all_files() {
    let mut pair = with_directories(2);
    fs::remove_file(pair.path("0/f")).unwrap();
    pair.flush();
    // The database has forgotten that deletion.
    pair.table
        .execute(&format!("UPDATE removed SET node = 0, seq = seq + {}", crate::table::MAX_LAG))
        .unwrap();
    pair.restore_standby();
    assert_equal(&pair.path(""), &pair.standby.path, &"the lag");
}

#[test]
fn a_revert_reads_only_the_files_that_it_changes() {
    let steps = [1, 40].map(|blocks| {
        let mut pair = with_directories(2);
        fs::write(pair.path("large"), vec![1; blocks * BLOCK]).unwrap();
        pair.check(&"the large file");
        let copy = pair.dir.path().join("copy.db");
        fs::copy(pair.dir.path().join("files.db"), &copy).unwrap();
        fs::write(pair.path("0/f"), "reverted").unwrap();
        pair.check(&"the change");
        pair.standby.index.advance((pair.table.token().unwrap(), pair.table.last_change().unwrap()), true);
        pair.table = FileTable::new(Connection::open(copy).unwrap(), true).unwrap().unwrap();
        let before = pair.progress.steps();
        assert!(
            !crate::replica::advance_index(&pair.standby, &mut pair.baseline, &pair.table, false).unwrap()
        );
        pair.restore_standby();
        assert_eq!(fs::read(pair.standby.path.join("0/f")).unwrap(), b"0/f");
        // The database no longer has that content.
        assert_eq!(pair.set_aside(), [b"reverted".into()].into());
        pair.progress.steps() - before
    });
    assert!(steps[1] < steps[0] + 10, "{steps:?}");
}

/// One listing can miss a file that moves to a directory that it has passed.
#[test]
fn a_file_that_moves_between_unwatched_directories_is_in_each_cut() {
    let mut pair = with_directories(40);
    fs::write(pair.path("0/moving"), "content").unwrap();
    pair.limit_watches(0);
    pair.barrier();
    let top = pair.path("");
    let path = |step: u64| top.join(format!("{}/moving", step % 2 * 9));
    for step in 1..30 {
        let began = std::time::Instant::now();
        pair.barrier();
        let delay = began.elapsed().mul_f64(step as f64 / 30.0);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                std::thread::sleep(delay);
                fs::rename(path(step - 1), path(step)).unwrap();
            });
            pair.barrier();
        });
        let stored = pair.table.files("uploads").unwrap();
        assert!(stored.keys().any(|name| name.ends_with("moving")), "step {step}");
    }
}

/// Even a cut that never comes to rest must not store the deletion of a file without its new name.
#[test]
fn files_that_keep_moving_between_unwatched_directories_are_in_each_cut() {
    const FILES: usize = 500;
    let mut pair = with_directories(10);
    let top = pair.path("");
    let mut rng = Rng::new(seed());
    let mut places = Vec::from_iter((0..FILES).map(|n| top.join(format!("{}/moving-{n}", n % 10))));
    places.iter().for_each(|path| fs::write(path, path.file_name().unwrap().as_encoded_bytes()).unwrap());
    pair.limit_watches(0);
    pair.barrier();
    for round in 0..10 {
        fs::remove_file(pair.path(&format!("{round}/f"))).unwrap();
        // One move can hide a file from one round of a cut, so none moves as often as there are rounds.
        let mut moves = Vec::new();
        for group in Vec::from_iter(0..FILES).chunks(20) {
            let mut hops = group.repeat(6);
            rng.shuffle(&mut hops);
            moves.extend(hops);
        }
        let step = |_| {
            std::thread::sleep(std::time::Duration::from_micros(100));
            let Some(file) = moves.pop() else { return };
            let place = &mut places[file];
            let next = top.join(rng.below(10).to_string()).join(place.file_name().unwrap());
            fs::rename(std::mem::replace(place, next.clone()), next).unwrap();
        };
        while_writing(step, || pair.barrier());
        let stored = pair.table.files("uploads").unwrap();
        let leaves = BTreeSet::from_iter(stored.keys().filter_map(|name| name.file_name()?.to_str()));
        assert_eq!(leaves.iter().filter(|leaf| leaf.starts_with("moving")).count(), FILES, "round {round}");
        assert!(!stored.contains_key(Path::new(&format!("{round}/f"))));
    }
    pair.check(&"the moves");
}

#[test]
fn a_flush_ends_while_unwatched_directories_keep_changing() {
    for watches in [0, 3] {
        let mut pair = with_directories(20);
        pair.limit_watches(watches);
        let top = pair.path("");
        let write = |n: u64| {
            fs::write(top.join(format!("{}/{}", n % 20, n % 97)), n.to_string()).unwrap();
            std::thread::sleep(std::time::Duration::from_micros(500));
        };
        while_writing(write, || {
            for round in 0..3 {
                fs::write(pair.path("7/f"), round.to_string()).unwrap();
                assert!(pair.commit_keeps("7/f"));
            }
        });
        pair.check(&watches);
    }
}

#[test]
fn a_mapping_in_an_unwatched_directory_is_found_or_reported() {
    for mut pair in [Pair::new(), Pair::on_tmpfs()] {
        fs::write(pair.path("f"), [0; 100]).unwrap();
        pair.limit_watches(0);
        pair.settle(&["f"]);
        assert_eq!(pair.is_unverified(""), !pair.is_write_protecting());
        // The directory gets its watch only after this open.
        let mut writer = Writer::open(&pair.path("f"), false);
        pair.active[0].watch_limit = WatchLimit::read();
        pair.wait_in_background("the watch", |pair| !pair.has_unwatched());
        assert!(!pair.is_unverified(""));
        for text in [b"one", b"two"] {
            writer.write_mapped(0, text);
            assert!(pair.commit_keeps("f"));
        }
    }
}

/// All directories of `--files` together take at most 95 %, which leaves watches for the app.
#[test]
fn directories_share_the_limit_on_watches() {
    let mut pair = with_directories(70);
    pair.standby.watch_count = pair.active[0].watch_count.clone();
    pair.limit_watches(100);
    pair.flush();
    pair.maintain_standby();
    pair.restore_standby();
    let watchers = [&pair.store.watchers[0], &pair.baseline.as_ref().unwrap().watcher];
    let unwatched: usize = watchers.iter().map(|it| it.watches.unwatched().count()).sum();
    assert!(2 * 71 - unwatched <= 95, "{unwatched}");
}

/// A cut needs watches that it can evict, so that it finds the new name of a moved file.
#[test]
fn a_directory_gets_some_watches_although_another_has_taken_all() {
    let mut pair = with_directories(210);
    pair.standby.watch_count = pair.active[0].watch_count.clone();
    pair.limit_watches(200);
    pair.flush();
    pair.maintain_standby();
    assert_eq!(pair.baseline.as_ref().unwrap().watcher.watches.unwatched().count(), 211 - 2);
}

#[test]
fn the_limit_on_watches_is_a_hint_while_it_is_near_and_a_warning_beyond() {
    let mut pair = with_directories(39);
    let levels = [100, 50, 40].map(|watches| {
        pair.limit_watches(watches);
        pair.flush();
        let warning = pair.active[0].watch_limit.warning([&pair.store.watchers[0].watches].into_iter());
        warning.inspect(|(_, it)| assert!(it.remedy.contains("=1048576`"), "{it}")).map(|(level, _)| level)
    });
    assert_eq!(levels, [None, Some(Severity::Ok), Some(Severity::Warning)]);
}
