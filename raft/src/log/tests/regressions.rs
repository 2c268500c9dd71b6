//! Single cases of damage and recovery in the log store.

use super::*;
use crate::log::disk::Disk;
use crate::log::simdisk::{Change, Site};
use crate::log::writer::PURGE_RESERVE_BYTES;

/// A log with entries `0..n` of 900 bytes: four of them in each segment.
async fn filled(disk: &SimDisk, n: u64) -> LogStore {
    let mut log = open_small(disk).unwrap();
    for i in 0..n {
        append(&mut log, vec![command(1, i, 900)]).await.unwrap();
        log.settled().await;
    }
    log
}

async fn assert_indexes(log: &mut LogStore, range: std::ops::Range<u64>) {
    let found: Vec<_> = all(log).await.iter().map(|e| e.log_id.index()).collect();
    assert_eq!(found, range.collect::<Vec<_>>());
}

fn segments(disk: &SimDisk) -> Vec<u64> {
    disk.list().unwrap().iter().filter_map(|n| segment::parse_file_name(n)).collect()
}

/// A purged segment whose file could be neither renamed nor removed was skipped: later ones were retired, and the gap
/// was reported as corruption at the next start.
#[test]
fn a_failed_retirement_leaves_no_gap() {
    run(async {
        let disk = SimDisk::default();
        let mut log = filled(&disk, 30).await;
        disk.fail(&[Site::Rename, Site::Remove], 1, true, io::ErrorKind::Other, false);
        log.purge(log_id(at(1, 25))).await.unwrap();
        log.settled().await;
        assert!(!disk.heal().is_empty());
        assert!(segments(&disk).windows(2).all(|w| w[0] + 1 == w[1]), "{:?}", segments(&disk));
        let mut other = open_small(&disk.crash(|| true)).unwrap();
        assert_indexes(&mut other, 26..30).await;
        close(other).await;
        // The retirement is retried, at the latest when the log is closed.
        close(log).await;
        assert_eq!(segments(&disk), [7, 8]);
    });
}

/// Each attempt to make a spare left a file behind when the directory could not be synced, one file per second.
#[test]
fn spares_do_not_pile_up_when_names_can_not_be_synced() {
    run(async {
        let disk = SimDisk::default();
        let mut log = filled(&disk, 3).await;
        disk.fail(&[Site::SyncNames], 1, false, io::ErrorKind::Other, false);
        // The first directory sync, for the new segment, succeeds; the next, for a new spare, fails.
        let mut acked = 3;
        for i in 3..5 {
            match append(&mut log, vec![command(1, i, 900)]).await {
                Ok(()) => acked = i + 1,
                // The spare's sync failed the log before this append.
                Err(_) => break,
            }
        }
        assert!(acked > 3);
        log.settled().await;
        let files = disk.files_made();
        // Either the spare's sync failed and the preparer has exited, or the segment's sync failed and a spare is
        // ready.
        until("no more attempts", || log.is_preparer_done()).await;
        assert_eq!(disk.files_made(), files);
        assert!(log.failed().is_some());
        assert!(append(&mut log, vec![command(1, 5, 900)]).await.is_err());
        close(log).await;
        let mut log = open_small(&disk.crash(|| false)).unwrap();
        assert_indexes(&mut log, 0..acked).await;
        close(log).await;
    });
}

/// A mark record that didn't fit into the segment made an idle log fail on a full disk.
#[test]
fn an_idle_log_does_not_fail_for_a_mark_on_a_full_disk() {
    run(async {
        let disk = SimDisk::default();
        let mut log = filled(&disk, 1).await;
        disk.set_full(true);
        let used = record::size(900);
        let rest = (SMALL - DATA_START - PURGE_RESERVE_BYTES) as usize - used - record::HEADER_BYTES;
        // Fill the first segment, and then the spare.
        append(&mut log, vec![command(1, 1, rest)]).await.unwrap();
        append(&mut log, vec![command(1, 2, rest + used)]).await.unwrap();
        log.run_idle().await.unwrap();
        assert_eq!(log.failed(), None);
        log.save_vote(&Vote::new(7, 1)).await.unwrap();
        close(log).await;
        let mut log = open_small(&disk).unwrap();
        assert_indexes(&mut log, 0..3).await;
        close(log).await;
    });
}

/// On a full disk a purge and an append after it failed the log, if the append needed a segment that the purge had not
/// freed yet.
#[test]
fn a_full_disk_waits_for_purged_segments() {
    run(async {
        let disk = SimDisk::default();
        let mut log = filled(&disk, 12).await;
        disk.set_full(true);
        let mut next = 12;
        loop {
            // Let the preparer discover that the disk is full.
            log.settled().await;
            if log.check_space(LogStore::record_bytes(900)).is_err() {
                break;
            }
            append(&mut log, vec![command(1, next, 900)]).await.unwrap();
            next += 1;
        }
        for _ in 0..3 {
            log.purge(log_id(at(1, next - 2))).await.unwrap();
            let batch = (next..next + 5).map(|i| command(1, i, 900)).collect();
            append(&mut log, batch).await.unwrap();
            next += 5;
        }
        assert_eq!(log.failed(), None);
        close(log).await;
    });
}

/// Returns a log on a full disk, and an append that is waiting for space.
async fn waiting(
    disk: &SimDisk,
    n: u64,
    sizes: &[usize],
) -> (LogStore, tokio::task::JoinHandle<io::Result<()>>) {
    let options = LogOptions { segment_bytes: SMALL, wait_for_space: true, ..options() };
    let log = super::super::open::open_on(Arc::new(disk.clone()), options, None).unwrap();
    log.settled().await;
    disk.limit_to_used_space();
    let entries = (n..).zip(sizes).map(|(i, size)| command(1, i, *size)).collect();
    let mut task_log = log.clone();
    let append = tokio::spawn(async move { append(&mut task_log, entries).await });
    until("the writer waits for space", || log.is_waiting()).await;
    (log, append)
}

/// A purge that would have freed space was queued forever behind the append that waited for that space.
#[test]
fn a_purge_frees_space_for_a_waiting_append() {
    // Once with normal segments, and once with an oversized one, for which files must be deleted.
    for sizes in [vec![900; 12], vec![3 * SMALL as usize]] {
        run(async {
            let disk = SimDisk::default();
            close(filled(&disk, 30).await).await;
            let (mut log, append) = waiting(&disk, 30, &sizes).await;
            // The first purge frees no segment, and must not run early.
            log.purge(log_id(at(1, 1))).await.unwrap();
            log.purge(log_id(at(1, 25))).await.unwrap();
            let done = tokio::time::timeout(TEST_TIMEOUT, append);
            done.await.expect("the purge frees space").unwrap().unwrap();
            let next = 30 + sizes.len() as u64;
            assert_indexes(&mut log, 26..next).await;
            assert!(!log.is_waiting());
            let crashed = disk.crash(|| false);
            close(log).await;
            for disk in [crashed, disk] {
                let mut log = open_small(&disk).unwrap();
                assert_indexes(&mut log, 26..next).await;
                assert_eq!(log.purged(), Some(at(1, 25)));
                close(log).await;
            }
        });
    }
}

/// A purge may overtake a waiting append, but not a truncation: it may cover entries that are appended after the
/// truncation.
#[test]
fn a_purge_does_not_overtake_a_truncation() {
    run(async {
        let disk = SimDisk::default();
        close(filled(&disk, 30).await).await;
        let (mut log, waiting) = waiting(&disk, 30, &[900; 12]).await;
        let mut task_log = log.clone();
        let truncate = tokio::spawn(async move { task_log.truncate_after(Some(log_id(at(1, 19)))).await });
        until("the truncation", || log.last() == Some(at(1, 19))).await;
        let mut task_log = log.clone();
        let entries: Vec<_> = (20..24).map(|i| command(2, i, 900)).collect();
        let again = tokio::spawn(async move { append(&mut task_log, entries).await });
        until("the append", || log.last() == Some(at(2, 23))).await;
        log.purge(log_id(at(2, 21))).await.unwrap();
        assert!(log.is_waiting());
        disk.remove_limit();
        waiting.await.unwrap().unwrap();
        truncate.await.unwrap().unwrap();
        again.await.unwrap().unwrap();
        assert_indexes(&mut log, 22..24).await;
        let crashed = disk.crash(|| false);
        close(log).await;
        for disk in [crashed, disk] {
            let mut log = open_small(&disk).unwrap();
            assert_indexes(&mut log, 22..24).await;
            assert_eq!((log.purged(), log.last()), (Some(at(2, 21)), Some(at(2, 23))));
            close(log).await;
        }
    });
}

/// A truncation or a purge that was the last record of a closed log had no mark after it: a flipped bit in the record
/// was mistaken for a torn write, and the removed entries reappeared.
#[test]
fn a_flip_in_a_truncation_or_purge_at_the_end_is_refused() {
    for purge in [false, true] {
        run(async move {
            let disk = SimDisk::default();
            let mut log = filled(&disk, 3).await;
            close(log).await;
            log = open_small(&disk).unwrap();
            if purge {
                log.purge(log_id(at(1, 1))).await.unwrap();
            } else {
                log.truncate_after(Some(log_id(at(1, 1)))).await.unwrap();
            }
            close(log).await;
            // Three entries and a mark precede the record to corrupt.
            let offset = DATA_START as usize + 3 * record::size(900) + record::size(0);
            disk.corrupt(&segment::file_name(1), |b| b[offset + 40] ^= 1);
            assert_eq!(expect_corrupt(open_small(&disk)).1, offset as u64);
        });
    }
}

/// After a crash, no mark followed the last write until the next append. A flipped bit in that write was mistaken for a
/// torn write, even though its entries had been read, and counted as durable, in the meantime.
#[test]
fn recovered_records_get_a_mark() {
    run(async {
        let disk = SimDisk::default();
        let log = filled(&disk, 3).await;
        let crashed = disk.crash(|| false);
        close(log).await;
        let log = open_small(&crashed).unwrap();
        until("a mark", || log.syncs().snapshot().1 > 0).await;
        let again = crashed.crash(|| false);
        close(log).await;
        let last = DATA_START as usize + 2 * record::size(900);
        again.corrupt(&segment::file_name(1), |b| b[last + 100] ^= 1);
        assert_eq!(expect_corrupt(open_small(&again)).1, last as u64);
    });
}

/// Segments that were purged but not yet retired before a crash stayed until the next purge.
#[test]
fn purged_segments_are_retired_after_a_crash() {
    run(async {
        let disk = SimDisk::default();
        let mut log = filled(&disk, 30).await;
        disk.fail(&[Site::Rename, Site::Remove], 0, false, io::ErrorKind::Other, false);
        log.purge(log_id(at(1, 25))).await.unwrap();
        log.settled().await;
        let crashed = disk.crash(|| false);
        close(log).await;
        assert_eq!(segments(&crashed).len(), 8);
        let mut log = open_small(&crashed).unwrap();
        assert_indexes(&mut log, 26..30).await;
        log.settled().await;
        assert_eq!(segments(&crashed), [7, 8]);
        close(log).await;
    });
}

/// A bad second vote slot was restored only after the first slot, the only good copy, had been overwritten.
#[test]
fn a_bad_vote_slot_is_restored_before_the_good_one_is_written() {
    run(async {
        let disk = SimDisk::default();
        let mut log = filled(&disk, 1).await;
        log.save_vote(&Vote::new(3, 1)).await.unwrap();
        close(log).await;
        for bad in [0, 4096] {
            let disk = disk.fork();
            disk.corrupt("vote", |b| b[bad + 60] ^= 1);
            disk.record();
            let mut log = open_small(&disk).unwrap();
            let first = disk.recorded().into_iter().find_map(|c| match c {
                Change::Write(_, offset, data) if data.starts_with(b"QUIREVOT") => Some(offset),
                _ => None,
            });
            assert_eq!(first, Some(bad));
            assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(3, 1)));
            close(log).await;
        }
    });
}

/// The bytes after a torn record are zeroed. Otherwise a new record of the same size would make the rest of the torn
/// write valid again.
#[test]
fn a_torn_write_is_never_resurrected() {
    run(async {
        let disk = SimDisk::default();
        let mut log = open_small(&disk).unwrap();
        disk.fail(&[Site::Sync], 0, false, io::ErrorKind::Other, false);
        // Each record fills one sector.
        let size = 512 - record::HEADER_BYTES;
        assert!(append(&mut log, (0..3).map(|i| command(1, i, size)).collect()).await.is_err());
        close(log).await;
        let torn = disk.image(|_, sector| sector > 0, 0);
        let mut log = open_small(&torn).unwrap();
        assert_indexes(&mut log, 0..0).await;
        append(&mut log, vec![command(2, 0, size)]).await.unwrap();
        let crashed = torn.crash(|| false);
        close(log).await;
        let mut log = open_small(&crashed).unwrap();
        assert_indexes(&mut log, 0..1).await;
        close(log).await;
    });
}

/// Many places compute the last index plus one, which must not overflow.
#[test]
fn the_maximum_index_is_corruption() {
    use super::super::record::{Header, Kind, put};
    use super::super::segment::{SegmentHeader, file_name};
    use super::super::vote::{FILE_BYTES, FILE_NAME, VoteFile};

    for kind in [Kind::Command, Kind::Base, Kind::Purge] {
        let disk = SimDisk::default();
        VoteFile::init(disk.create(FILE_NAME, FILE_BYTES).unwrap(), OWNER).unwrap();
        let header = SegmentHeader {
            owner: OWNER,
            sequence: 1,
            seed: 3,
            next_index: u64::MAX,
            prev_end: 0,
            prev_seed: 0,
            file_bytes: SMALL,
        };
        let mut bytes = header.encode();
        let position = LogPosition { term: 1, leader: 1, index: u64::MAX };
        put(&mut bytes, 3, &Header { kind, len: 0, position, synced: DATA_START, committed: 0 }, b"");
        bytes.resize(SMALL as usize, 0);
        let file = disk.create(&file_name(1), SMALL).unwrap();
        file.write_at(&bytes, 0).unwrap();
        let refused = open_small(&disk).map(drop).unwrap_err();
        assert!(matches!(refused, LogError::Corrupt { offset: DATA_START, .. }), "{kind:?}: {refused}");
    }
}

/// Segments are numbered from 1, but a file's name may say 0. Computing its predecessor underflowed.
#[test]
fn a_segment_of_number_0_is_refused() {
    use super::super::segment::{SegmentHeader, file_name};
    use super::super::vote::{FILE_BYTES, FILE_NAME, VoteFile};

    let disk = SimDisk::default();
    VoteFile::init(disk.create(FILE_NAME, FILE_BYTES).unwrap(), OWNER).unwrap();
    let header = SegmentHeader {
        owner: OWNER,
        sequence: 0,
        seed: 3,
        next_index: 5,
        prev_end: 0,
        prev_seed: 0,
        file_bytes: SMALL,
    };
    disk.create(&file_name(0), SMALL).unwrap().write_at(&header.encode(), 0).unwrap();
    let refused = open_small(&disk).map(drop).unwrap_err();
    assert!(matches!(refused, LogError::Corrupt { offset: 0, .. }), "{refused}");
}

/// In an unpurged log that begins far above 0, a read from the start scanned every index before the first entry. Such a
/// log has a hole and must be refused when reopened; that happened only after its first segment was retired.
#[test]
fn a_log_with_a_leading_hole_is_read_quickly_and_refused_at_open() {
    const FIRST: u64 = 1 << 50;
    for entries in [300, 1] {
        let disk = SimDisk::default();
        run(async {
            let mut log = open(&disk).unwrap();
            let last = FIRST + entries - 1;
            append(&mut log, (FIRST..=last).map(|index| command(1, index, 100)).collect()).await.unwrap();
            assert_eq!(all(&mut log).await.len(), entries as usize);
            assert!(log.read_batch(0, FIRST).await.unwrap().is_empty());
            assert_eq!(log.read_batch(last, u64::MAX).await.unwrap().len(), 1);
            close(log).await;
        });
        let refused = open(&disk).map(drop).unwrap_err();
        assert!(matches!(refused, LogError::Corrupt { offset: 0, .. }), "{refused}");
        assert!(refused.to_string().contains("neither in the log nor purged"), "{refused}");
    }
}

/// Deleting the first segment of an unpurged log leaves a hole, which must be detected.
#[test]
fn a_missing_first_segment_is_detected() {
    let disk = SimDisk::default();
    run(async { close(filled(&disk, 20).await).await });
    let first = *segments(&disk).iter().min().unwrap();
    disk.remove(&segment::file_name(first)).unwrap();
    disk.sync_directory().unwrap();
    let refused = open_small(&disk).map(drop).unwrap_err();
    assert!(matches!(refused, LogError::Corrupt { .. }), "{refused}");
}

/// Each write modified only part of its last block. If that block wasn't cached, every commit waited for it to be read.
#[test]
fn appends_write_full_blocks() {
    run(async {
        let disk = SimDisk::default();
        let mut log = open(&disk).unwrap();
        disk.record();
        for i in 0..5 {
            append(&mut log, vec![command(1, i, 900)]).await.unwrap();
        }
        let ends: Vec<_> = disk.recorded().iter().filter_map(end_of_write).collect();
        assert!(ends.len() >= 5 && ends.iter().all(|end| end % 4096 == 0), "{ends:?}");
        close(log).await;
    });
}

fn end_of_write(change: &Change) -> Option<usize> {
    match change {
        Change::Write(_, offset, data) => Some(offset + data.len()),
        _ => None,
    }
}
