//! Decides what a restarted node does with a database's files.
//!
//! The files are a cache of the log. If no other process has the database open, the node discards the WAL and the
//! wal-index, and replays the log from the durable entry. If a process has the database open and the machine was not
//! rebooted, the WAL and the wal-index are complete and are kept. Then the node has to find out which entry they
//! contain.
//!
//! Before a transaction is published, its *publication* (entry, WAL generation, last frame) is recorded in the side
//! file, and marked once the node has seen it published. The next publication can't begin until then. So at most the
//! newest record is in doubt, and the wal-index header shows whether it was published.
//!
//! Dropping the WAL makes these records stale. So they are first made *void*: they still name committed entries, which
//! an app may have read, but no longer describe the WAL. Otherwise, if the node stopped again before it had read its
//! log, the next start would trust them, and consider entries published that no file contains.

use quire_vfs::format::FrameNo;
use quire_vfs::format::wal::Salts;
use quire_vfs::format::wal_index::IndexHeader;

/// The fields of a publication record that recovery needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Publication {
    /// The log index of the transaction.
    pub index: u64,
    /// WAL generation.
    pub salts: Salts,
    /// The transaction's last frame in the WAL.
    pub frame: FrameNo,
    /// Whether the node has seen that the transaction was published.
    pub seen: bool,
}

impl Publication {
    /// Returns a void copy of the record.
    pub fn void(self) -> Publication {
        Publication { salts: Salts::default(), frame: FrameNo(u32::MAX), seen: false, ..self }
    }

    /// Whether the record is void.
    pub fn is_void(&self) -> bool {
        *self == self.void()
    }
}

/// What a restarted node does with the WAL and the wal-index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalPlan {
    /// Discard the WAL and the wal-index: the database file is at the durable index.
    Rebuild,
    /// Keep the WAL and the wal-index: they contain every entry up to `published`.
    Resume {
        /// The last entry that was published in the WAL.
        published: u64,
    },
}

/// Decides whether to keep the WAL. `attached` is true if another process has the database open, in the same boot.
/// `header` is the wal-index header, if valid. `publications` are the side file's records, in ascending order.
pub fn plan(
    attached: bool,
    header: Option<&IndexHeader>,
    durable: u64,
    publications: &[Publication],
) -> WalPlan {
    let (true, Some(header)) = (attached, header) else { return WalPlan::Rebuild };
    // Published frames are missing: a reader has recovered the wal-index from a WAL that a power cut truncated.
    if publications.iter().any(|p| p.seen && p.salts == header.salts && p.frame > header.max_frame) {
        return WalPlan::Rebuild;
    }
    let matches_header = |p: &Publication| header.salts == p.salts && header.max_frame == p.frame;
    let newest = publications.iter().rev().find(|p| p.seen || matches_header(p));
    WalPlan::Resume { published: newest.map_or(durable, |p| p.index.max(durable)) }
}

/// Whether the kept files include the state at entry `index`, received from another node. The files contain everything
/// up to `published`. `is_on_record` is true if that state's publication is still recorded; the side file keeps only
/// the last `ring` publications.
pub fn has_state(
    published: u64,
    index: u64,
    is_on_record: bool,
    publications: &[Publication],
    ring: usize,
) -> bool {
    let is_overwritten = publications.len() >= ring && publications.iter().all(|p| p.index > index);
    published >= index && (is_on_record || is_overwritten)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn publication(index: u64, generation: u8, frame: u32, seen: bool) -> Publication {
        Publication { index, salts: Salts([generation; 8]), frame: FrameNo(frame), seen }
    }

    fn header(generation: u8, frame: u32) -> IndexHeader {
        IndexHeader { salts: Salts([generation; 8]), max_frame: FrameNo(frame), ..IndexHeader::empty() }
    }

    #[test]
    fn no_attached_process_or_no_index_means_rebuild() {
        let seen = [publication(5, 1, 3, true)];
        assert_eq!(plan(false, Some(&header(1, 3)), 2, &seen), WalPlan::Rebuild);
        assert_eq!(plan(true, None, 2, &seen), WalPlan::Rebuild);
    }

    #[test]
    fn an_index_that_lacks_a_seen_publication_means_rebuild() {
        let seen = [publication(5, 1, 3, true), publication(6, 1, 7, true)];
        assert_eq!(plan(true, Some(&header(1, 3)), 2, &seen), WalPlan::Rebuild);
    }

    #[test]
    fn void_records_do_not_describe_the_wal() {
        let void = [publication(5, 1, 3, true).void(), publication(6, 1, 7, true).void()];
        assert!(void[0].is_void() && !publication(5, 1, 3, true).is_void());
        let resume = |published| WalPlan::Resume { published };
        // The WAL was dropped; then a reader attached, and the node stopped again.
        assert_eq!(
            plan(true, Some(&IndexHeader::empty()), 2, &void),
            resume(2),
            "before it published anything"
        );
        let mut records = vec![void[0], void[1], publication(5, 2, 3, false)];
        assert_eq!(
            plan(true, Some(&IndexHeader::empty()), 2, &records),
            resume(2),
            "before it published that"
        );
        records[2].seen = true;
        assert_eq!(plan(true, Some(&header(2, 3)), 2, &records), resume(5));
    }

    #[test]
    fn the_header_settles_the_newest_record() {
        let records = [publication(5, 1, 3, true), publication(6, 1, 7, false)];
        let resume = |published| WalPlan::Resume { published };
        assert_eq!(plan(true, Some(&header(1, 3)), 2, &records), resume(5), "not published");
        assert_eq!(plan(true, Some(&header(1, 7)), 2, &records), resume(6), "published, not marked");
        // The next writer restarted the WAL and got no further.
        assert_eq!(plan(true, Some(&header(2, 0)), 2, &records), resume(5));
        let marked = [records[0], Publication { seen: true, ..records[1] }];
        assert_eq!(plan(true, Some(&header(2, 0)), 2, &marked), resume(6));
        assert_eq!(plan(true, Some(&header(2, 0)), 9, &[]), resume(9), "nothing since the checkpoint");
    }

    #[test]
    fn a_received_state_is_found_after_its_record_is_overwritten() {
        let after: Vec<_> = (6..10).map(|index| publication(index, 1, index as u32, true)).collect();
        assert!(has_state(9, 5, false, &after, 4), "its record was overwritten");
        assert!(!has_state(9, 5, false, &after[1..], 4), "the ring isn't full, so it was never recorded");
        assert!(!has_state(9, 7, false, &after, 4), "earlier records remain, so it was never recorded");
        assert!(has_state(9, 7, true, &after, 4));
        assert!(!has_state(6, 7, true, &after, 4), "begun, not published");
    }
}
