//! The size limit, against a model that keeps everything. `SEED` replays a run.

use super::tests::stored;
use super::*;
use crate::feed::segment::{FeedRecord, RecordKind};
use crate::feed::select::FeedFilter;
use crate::feed::tail::{Tail, TailItem};
use quire_raft::rng::{Rng, seed};
use tempfile::TempDir;

const LIMIT: u64 = 1 << 20;
const DATABASES: [DbId; 2] = [DbId(1), DbId(2)];

/// The feeds of two databases, and all that was written to them.
struct Site {
    dir: TempDir,
    feeds: Arc<Feeds>,
    writers: BTreeMap<DbId, FeedWriter>,
    written: Vec<(DbId, FeedRecord)>,
    index: u64,
}

impl Site {
    fn new() -> Site {
        let dir = tempfile::tempdir().unwrap();
        let feeds = Arc::new(Feeds::new(dir.path(), LIMIT));
        Site { dir, feeds, writers: BTreeMap::new(), written: Vec::new(), index: 2 }
    }

    fn last_index(&self, id: DbId) -> u64 {
        let last = self.written.iter().rfind(|(database, _)| *database == id);
        last.map_or(id.0, |(_, record)| record.index)
    }

    fn log(&self, id: DbId) -> Arc<FeedLog> {
        let open = lock(&self.feeds.all).logs.get(&id).cloned();
        open.unwrap_or_else(|| self.feeds.open(id, &stored(self.last_index(id))).unwrap())
    }

    /// Commits a transaction whose records have these kinds and sizes. The limit must hold after each write.
    fn commit(&mut self, id: DbId, parts: &[(RecordKind, u64)]) -> u64 {
        let mut writer =
            self.writers.remove(&id).unwrap_or_else(|| FeedWriter::new(self.log(id), &self.feeds));
        self.index += 1;
        for (number, (kind, size)) in parts.iter().enumerate() {
            let record = FeedRecord {
                index: self.index,
                more: number + 1 < parts.len(),
                table: if *kind == RecordKind::Changes { "small" } else { "large" }.into(),
                kind: *kind,
                events: vec![(self.written.len() % 251) as u8; *size as usize],
                ..FeedRecord::default()
            };
            writer.add(&record).unwrap();
            self.written.push((id, FeedRecord { kind: RecordKind::Changes, ..record }));
            self.check_limit();
        }
        writer.commit(self.index, 0).unwrap();
        self.writers.insert(id, writer);
        self.index
    }

    fn flush(&mut self) {
        self.writers.values_mut().for_each(|writer| writer.flush().unwrap());
        self.check_limit();
    }

    fn restart(&mut self) {
        self.flush();
        self.writers.clear();
        self.feeds = Arc::new(Feeds::new(self.dir.path(), LIMIT));
        self.feeds.open_idle();
    }

    fn files(&self) -> Vec<PathBuf> {
        let list =
            |directory: PathBuf| read_dir(directory).into_iter().flatten().map(|entry| entry.unwrap().path());
        list(directory(self.dir.path())).flat_map(list).collect()
    }

    fn check_limit(&self) {
        let counted = self.files().into_iter().filter(|file| !file.ends_with("trimmed"));
        let size: u64 = counted.map(|file| file.metadata().unwrap().len()).sum();
        // Each new segment has its header before the others make room.
        assert!(size <= LIMIT + 100, "{size} bytes at entry {}", self.index);
    }

    /// Reads the changes of these tables, which must be those that were written. An error has the oldest entry.
    fn read(&self, id: DbId, from: u64, tables: &[&str]) -> Result<(), u64> {
        let filter = FeedFilter {
            tables: tables.iter().map(|name| name.to_string()).collect(),
            ..FeedFilter::default()
        };
        let mut tail = Tail::new(self.log(id), from);
        if let Some(oldest) = tail.oldest_if_trimmed(|record| filter.skips(record)) {
            return Err(oldest);
        }
        let mut expected =
            self.written.iter().filter(|(database, record)| *database == id && record.index > from);
        let mut has_waited = false;
        loop {
            // Each large record first finds no room.
            match tail.step(|length| length < 1000 || has_waited, |record| filter.skips(record)).unwrap() {
                TailItem::NoRoom(_) => has_waited = true,
                TailItem::Record(record) => {
                    let (_, written) = expected.next().unwrap();
                    assert_eq!((record.index, record.more), (written.index, written.more));
                    assert!(filter.skips(written) || record == *written, "entry {} differs", record.index);
                    has_waited = false;
                }
                TailItem::Wait => break,
                end => panic!("{end:?}"),
            }
        }
        assert!(expected.next().is_none(), "changes are missing");
        Ok(())
    }
}

#[test]
fn the_limit_holds_and_readers_get_all_changes_or_a_refusal() {
    let mut rng = Rng::new(seed());
    let mut site = Site::new();
    for _ in 0..300 {
        let id = DATABASES[rng.below(2) as usize];
        let parts: Vec<_> = (0..=rng.below(3))
            .map(|_| match rng.below(20) {
                0 => (RecordKind::Changes, rng.below(LIMIT / 8)),
                1 => (RecordKind::LargeRows, rng.below(2 * LIMIT)),
                2..8 => (RecordKind::LargeRows, rng.below(LIMIT / 4)),
                _ => (RecordKind::Changes, rng.below(3000)),
            })
            .collect();
        site.commit(id, &parts);
        match rng.below(12) {
            0 => site.restart(),
            1..4 => site.flush(),
            _ => continue,
        }
        assert_eq!(site.read(id, site.index - 1, &["small"]), Ok(()), "entry {}", site.index);
        for tables in [&[][..], &["small"], &["LARGE"]] {
            if let Err(oldest) = site.read(id, id.0 + rng.below(site.index), tables) {
                assert_eq!(site.read(id, oldest, tables), Ok(()));
            }
        }
    }
}

/// A trim removes whole files, so transactions that follow each other without a flush must not all go into one file.
#[test]
fn a_burst_of_large_transactions_keeps_the_last_ones() {
    let (mut site, id) = (Site::new(), DATABASES[0]);
    for _ in 0..20 {
        site.commit(id, &[(RecordKind::Changes, LIMIT / 4), (RecordKind::Changes, 10)]);
    }
    site.flush();
    site.feeds.trim();
    assert_eq!(site.read(id, site.index - 3, &[]), Ok(()));
    // Even one that needs almost all the room.
    let last = site.commit(id, &[(RecordKind::Changes, LIMIT - 1000)]);
    site.feeds.trim();
    assert_eq!(site.read(id, last - 1, &[]), Ok(()));
}

#[test]
fn large_rows_get_all_the_room_that_other_changes_leave() {
    let (mut site, [id, other]) = (Site::new(), DATABASES);
    site.commit(other, &[(RecordKind::Changes, 100)]);
    for _ in 0..20 {
        site.commit(id, &[(RecordKind::Changes, 100), (RecordKind::LargeRows, LIMIT / 5)]);
    }
    site.restart();
    assert_eq!(site.read(id, id.0, &["large"]), Err(site.index - 4));
    assert_eq!(site.read(id, site.index - 4, &[]), Ok(()));
    assert_eq!((site.read(id, id.0, &["small"]), site.read(other, other.0, &[])), (Ok(()), Ok(())));
}

/// Old changes give up their half of the limit so that a reader that is up to date keeps its place.
#[test]
fn the_large_rows_of_the_last_transaction_displace_old_changes() {
    let (mut site, id) = (Site::new(), DATABASES[0]);
    (0..100).for_each(|_| _ = site.commit(id, &[(RecordKind::Changes, LIMIT / 50)]));
    let large = site.commit(id, &[(RecordKind::LargeRows, LIMIT / 10); 8]);
    (0..10).for_each(|_| _ = site.commit(id, &[(RecordKind::Changes, LIMIT / 200)]));
    site.flush();
    site.feeds.trim();
    assert_eq!(site.read(id, large - 1, &[]), Ok(()));
}

#[test]
fn the_limit_includes_idle_databases_after_a_restart() {
    let mut site = Site::new();
    for id in DATABASES {
        (0..20).for_each(|_| _ = site.commit(id, &[(RecordKind::Changes, LIMIT / 10)]));
        site.restart();
    }
}

#[test]
fn a_missing_or_corrupt_large_row_is_never_skipped() {
    let corrupt: fn(&Path) = |file| std::fs::write(file, [7; 2000]).unwrap();
    let remove: fn(&Path) = |file| std::fs::remove_file(file).unwrap();
    for inject in [corrupt, remove] {
        let (mut site, id) = (Site::new(), DATABASES[0]);
        site.commit(id, &[(RecordKind::LargeRows, 1000)]);
        site.flush();
        inject(&site.log(id).large.path(0));
        site.restart();
        let item = Tail::new(site.log(id), id.0).step(|_| true, |_| false).unwrap();
        assert_eq!(item, TailItem::Ended(EndReason::Gap));
    }
}
