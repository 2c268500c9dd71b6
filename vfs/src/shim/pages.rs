//! Reads the pages of a complete transaction back from the WAL, and encodes them for the node, in as many
//! pieces as necessary. Memory use is one piece at a time, plus some tens of bytes per page.

use super::ffi::{SQLITE_FULL, SQLITE_IOERR_READ, SQLITE_OK};
use crate::capture::Commit;
use crate::format::transaction::{self, LAST_HEADER_SIZE, PartTotals, Piece, TxnId};
use crate::format::wal::{self, FRAME_HEADER_SIZE, FrameHeader};
use crate::format::{FrameNo, PageNo, PageSize};
use crate::gate::DatabaseInfo;
use crate::gate::proto::{commit_buffer, part_pages};
use std::ffi::c_int;

/// A failure: SQLite's result code, and the reason.
pub(super) type Failure = (c_int, String);

/// The location in the WAL of each page of a transaction.
#[derive(Debug)]
pub(super) struct Pages<'a> {
    id: TxnId,
    page_size: PageSize,
    commit: &'a Commit,
    /// Ascending by page. `None` is a fill: a page by which the database grew and that SQLite did not write.
    sources: Vec<(PageNo, Option<FrameNo>)>,
    /// Pages in each piece but the last.
    per_piece: usize,
}

impl<'a> Pages<'a> {
    /// Collects the pages, fills included. A transaction that is too large for the node is refused before any part of
    /// it is sent.
    pub(super) fn gather(
        id: TxnId,
        info: &DatabaseInfo,
        old_size: u32,
        commit: &'a Commit,
    ) -> Result<Pages<'a>, Failure> {
        let page_size = info.page_size;
        let grown = commit.db_size.saturating_sub(old_size) as usize;
        let size = commit.pages.len().max(grown) as u64 * u64::from(page_size.get());
        if size > info.max_transaction {
            let why = format!(
                "its pages take {size} bytes, but the limit is {}; split the transaction, or raise the \
                 nodes' --max-transaction-mib",
                info.max_transaction
            );
            return Err((SQLITE_FULL, why));
        }
        let mut sources: Vec<_> = commit.pages.iter().map(|&(page, frame)| (page, Some(frame))).collect();
        let written = sources.len();
        for page in (old_size + 1..=commit.db_size).map(PageNo) {
            let is_written = commit.pages.binary_search_by_key(&page, |&(page, _)| page).is_ok();
            if !is_written && page != page_size.lock_page() {
                sources.push((page, None));
            }
        }
        if sources.len() > written {
            sources.sort_unstable_by_key(|&(page, _)| page);
        }
        let per_piece = part_pages(info.part_bytes, page_size);
        Ok(Pages { id, page_size, commit, sources, per_piece })
    }

    /// The number of parts before the last piece: 0, except for large transactions.
    pub(super) fn parts(&self) -> usize {
        self.sources.len().saturating_sub(1) / self.per_piece
    }

    /// Encodes a piece, leaving space for the message header. `read` reads a frame from the given WAL offset.
    /// Fails if another program has changed a frame since SQLite wrote it.
    pub(super) fn encode(
        &self,
        piece: usize,
        mut read: impl FnMut(&mut [u8], u64) -> c_int,
    ) -> Result<Vec<u8>, Failure> {
        let start = piece * self.per_piece;
        let end = self.sources.len().min(start + self.per_piece);
        let sources = self.sources.get(start..end).unwrap_or_default();
        let fills = |sources: &[(PageNo, Option<FrameNo>)]| {
            sources.iter().filter(|(_, source)| source.is_none()).count() as u32
        };
        let parts = self.parts();
        let kind = if piece < parts {
            Piece::Part { sequence: piece as u32 }
        } else if parts == 0 {
            Piece::Complete
        } else {
            let before = self.sources.get(..start).unwrap_or_default();
            Piece::Last(PartTotals { parts: parts as u32, pages: start as u32, fills: fills(before) })
        };
        let numbers: Vec<_> = sources.iter().map(|&(page, _)| page).collect();
        let size = self.page_size.bytes();
        let mut message = commit_buffer(LAST_HEADER_SIZE + numbers.len() * (4 + size));
        let (id, page_size) = (self.id, self.page_size);
        transaction::encode_piece(
            &mut message,
            kind,
            id,
            page_size,
            self.commit.db_size,
            &numbers,
            fills(sources),
        );
        let mut bytes = vec![0; FRAME_HEADER_SIZE + size];
        for &(page, source) in sources {
            let Some(frame) = source else {
                message.resize(message.len() + size, 0);
                continue;
            };
            match read(&mut bytes, wal::frame_offset(frame, page_size)) {
                SQLITE_OK => {}
                code => return Err((code, format!("can't read page {page} back from the WAL"))),
            }
            // The commit frame's header is held back, and SQLite may fill in the others' salts only after the commit.
            let stored = bytes.first_chunk().map(|header| FrameHeader::decode_unchecked(header).page);
            let has_header = stored == Some(page) || frame == self.commit.frame;
            if !has_header || !self.commit.is_intact(frame, &bytes[FRAME_HEADER_SIZE..]) {
                let why =
                    format!("another program has truncated or overwritten the WAL, which had page {page}");
                return Err((SQLITE_IOERR_READ, why));
            }
            message.extend_from_slice(&bytes[FRAME_HEADER_SIZE..]);
        }
        Ok(message)
    }
}

#[cfg(test)]
mod tests {
    use super::super::ffi::SQLITE_IOERR;
    use super::*;
    use crate::format::transaction::Transaction;
    use crate::format::wal::Salts;
    use crate::gate::proto::COMMIT_PREFIX;
    use proptest::prelude::*;
    use std::time::Duration;

    const SIZE: usize = 512;

    fn info(part_pages: u32, max_transaction: u64) -> DatabaseInfo {
        DatabaseInfo {
            name: "app".into(),
            node_id: 1,
            page_size: PageSize::new(SIZE as u32).unwrap(),
            commit_deadline: Duration::ZERO,
            max_transaction,
            part_bytes: part_pages * SIZE as u32,
            wal_limit: 0,
        }
    }

    fn commit(pages: &[u32], db_size: u32) -> Commit {
        let hash = |frame: u32| xxhash_rust::xxh3::xxh3_64(&[frame as u8; SIZE]);
        let hashes = (1..=pages.len() as u32).map(|frame| (FrameNo(frame), hash(frame))).collect();
        let pages = pages.iter().zip(1..).map(|(&page, frame)| (PageNo(page), FrameNo(frame))).collect();
        Commit { pages, db_size, frame: FrameNo(1), salts: Salts([0; 8]), hashes }
    }

    /// A fake WAL that fills each page with the low byte of its frame number.
    fn wal(pages: &[u32]) -> impl Fn(&mut [u8], u64) -> c_int {
        let at = |frame| wal::frame_offset(FrameNo(frame), PageSize::new(SIZE as u32).unwrap());
        move |out, offset| {
            let (page, frame) = pages.iter().zip(1..).find(|&(_, frame)| at(frame) == offset).unwrap();
            out.fill(frame as u8);
            out[..4].copy_from_slice(&page.to_be_bytes());
            SQLITE_OK
        }
    }

    proptest! {
        #[test]
        fn pieces_add_up_to_the_transaction(
            pages in proptest::collection::btree_set(1u32..60, 1..40),
            spare in 0u32..4,
            old_size in 1u32..60,
            per_piece in 1u32..12,
        ) {
            let written: Vec<_> = pages.into_iter().collect();
            let db_size = written.last().unwrap() + spare;
            let commit = commit(&written, db_size);
            let pages = Pages::gather(TxnId([1; 16]), &info(per_piece, u64::MAX), old_size, &commit).unwrap();
            let (mut found, mut before) = (vec![], PartTotals::default());
            for n in 0..=pages.parts() {
                let message = pages.encode(n, wal(&written)).unwrap();
                prop_assert!(message.capacity() >= message.len());
                let txn = Transaction::decode(&message[4 + COMMIT_PREFIX..]).unwrap();
                prop_assert_eq!((txn.id(), txn.db_size()), (TxnId([1; 16]), db_size));
                prop_assert!(txn.page_count() <= per_piece as usize);
                let expected = match n {
                    _ if n < pages.parts() => Piece::Part { sequence: n as u32 },
                    0 => Piece::Complete,
                    _ => Piece::Last(before),
                };
                prop_assert_eq!(txn.piece(), expected);
                before.parts += 1;
                before.pages += txn.page_count() as u32;
                before.fills += txn.fill_count();
                found.extend(txn.pages().map(|(no, data)| (no.0, data[0])));
            }
            let mut expected: Vec<_> = written.iter().zip(1u8..).map(|(&no, frame)| (no, frame)).collect();
            expected.extend((old_size + 1..=db_size).filter(|no| !written.contains(no)).map(|no| (no, 0)));
            expected.sort_unstable();
            prop_assert_eq!(found, expected);
        }
    }

    #[test]
    fn only_the_commit_frame_may_lack_its_header() {
        let commit = Commit { frame: FrameNo(3), ..commit(&[1, 2, 3], 3) };
        let pages = Pages::gather(TxnId::default(), &info(3, u64::MAX), 3, &commit).unwrap();
        assert!(pages.encode(0, wal(&[1, 2, 0])).is_ok());
        assert_eq!(pages.encode(0, wal(&[1, 0, 0])).unwrap_err().0, SQLITE_IOERR_READ);
    }

    #[test]
    fn oversized_transactions_and_wal_read_errors_are_reported() {
        let id = TxnId::default();
        assert!(Pages::gather(id, &info(2, 3 * SIZE as u64), 4, &commit(&[1, 2, 3], 4)).is_ok());
        let (code, why) =
            Pages::gather(id, &info(2, 3 * SIZE as u64), 4, &commit(&[1, 2, 3, 4], 4)).unwrap_err();
        assert_eq!(code, SQLITE_FULL);
        assert!(why.contains("2048 bytes, but the limit is 1536"), "{why}");
        // Fills count towards the limit too.
        assert!(Pages::gather(id, &info(2, 3 * SIZE as u64), 4, &commit(&[1], 9)).is_err());
        let commit = commit(&[1, 2, 3], 4);
        let pages = Pages::gather(id, &info(2, u64::MAX), 4, &commit).unwrap();
        assert_eq!(pages.encode(1, |_, _| SQLITE_IOERR).unwrap_err().0, SQLITE_IOERR);
    }
}
