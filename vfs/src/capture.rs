//! Recognises a transaction in what SQLite writes to the WAL. Sans-io: for each write, it returns what to do
//! with it.
//!
//! SQLite's `walWriteOneFrame` writes each frame in two halves: until version 3.54 its 24-byte header and then its
//! page, since 3.55 the page and then the header. Beyond the plain sequence, `sqlite3WalFrames` may
//!
//! - write frames before the commit (cache spill), none of which ends a transaction;
//! - overwrite the page of a frame that this transaction wrote before (a page spilled twice);
//! - go back to a lower frame after `ROLLBACK TO` and continue from there;
//! - restart the log (header at offset 0) before its first frame;
//! - rewrite frame headers of this transaction after its commit frame, to repair the checksums of pages that it
//!   overwrote (`walRewriteChecksums`).
//!
//! So a frame is identified by its offset in the file, and the last write to that offset wins. The pages of a
//! transaction are known when its *commit frame* is written: the frame whose header carries a database size. That
//! header is held back until the transaction's outcome is known; without the header, no reader or recovery can treat
//! the transaction as committed. The images are in the WAL file, which other programs can overwrite, so their
//! hashes are remembered here with their page numbers.
//!
//! **Is the page already written when the commit frame's header arrives?** The transaction must be read back as soon as
//! both halves are written: after the second half, SQLite may publish the transaction without calling the VFS again.
//! The answer depends on the previous write:
//!
//! - It wasn't this frame's page: the page is not written yet.
//! - It was this frame's page, and the frame had no header yet: the page is written, as only a frame that has a header
//!   is overwritten in place.
//! - It was this frame's page, and the frame had a header: both orders are possible. The page may be the new one, or a
//!   stale one that was overwritten in place before `ROLLBACK TO` went back to the frame. A SQLite library always
//!   writes in the same order, so the order of the first frame settles this case. A transaction that mixes both orders
//!   is refused.

use crate::format::wal::{self, FRAME_HEADER_SIZE, FrameHeader, HEADER_SIZE, Salts};
use crate::format::{FrameNo, PageNo, PageSize};
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64;

/// What the shim must do with a write.
#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    /// Pass the write to the file.
    Forward,
    /// Hold the write back: it is the commit frame's header.
    Hold,
    /// Pass the write to the file. The transaction is complete; once it has committed, write the header that
    /// [`Capture::take_held`] returns.
    Commit(Commit),
    /// Hold the write back: it is the commit frame's header, and the page is already written. The transaction is
    /// complete, as with [`Action::Commit`].
    HoldAndCommit(Commit),
}

/// A complete transaction, as it is stored in the WAL file.
#[derive(Debug, PartialEq, Eq)]
pub struct Commit {
    /// The last frame of each page, in page order. Pages beyond the database's new end are omitted.
    pub pages: Vec<(PageNo, FrameNo)>,
    /// Size of the database in pages after the commit.
    pub db_size: u32,
    /// The commit frame.
    pub frame: FrameNo,
    /// The salts of the transaction's WAL generation.
    pub salts: Salts,
    /// The hash of the page that was last written to each frame.
    pub(crate) hashes: BTreeMap<FrameNo, u64>,
}

impl Commit {
    /// Whether `page` is what SQLite wrote to `frame`.
    pub fn is_intact(&self, frame: FrameNo, page: &[u8]) -> bool {
        self.hashes.get(&frame) == Some(&xxh3_64(page))
    }
}

/// A write that SQLite would not make.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CaptureError {
    /// A write whose offset or length doesn't fit the WAL's layout.
    #[error(
        "a write of {len} bytes at offset {offset} does not fit the layout of a WAL with {page_size}-byte pages"
    )]
    Shape {
        /// The write's offset in the file.
        offset: u64,
        /// The write's length in bytes.
        len: usize,
        /// The database's page size.
        page_size: PageSize,
    },
    /// The transaction ends with frames that it did not write.
    #[error("the transaction ends at frame {last}, but frame {missing} was not written under this lock")]
    Gap {
        /// The commit frame.
        last: FrameNo,
        /// The first missing frame.
        missing: FrameNo,
    },
    /// The write order is ambiguous, so the commit frame's page may be missing.
    #[error("frame {0} ends a transaction that wrote pages both before and after their headers")]
    Order(FrameNo),
    /// A WAL header that is corrupt or has the wrong page size.
    #[error("the WAL header is corrupt, or its page size is not {0}")]
    Header(PageSize),
}

#[derive(Debug, PartialEq, Eq)]
enum State {
    Writing,
    Held { frame: FrameNo, header: [u8; FRAME_HEADER_SIZE] },
    Complete,
}

/// Tracks the writes to the WAL from the grant of the write lock until its release.
#[derive(Debug)]
pub struct Capture {
    page_size: PageSize,
    salts: Salts,
    /// The first frame that this transaction may write.
    first: FrameNo,
    frames: BTreeMap<FrameNo, PageNo>,
    hashes: BTreeMap<FrameNo, u64>,
    /// The frame whose page the last write stored; `None` if the last write wasn't a page.
    last_page_frame: Option<FrameNo>,
    /// Whether any frame header was written before its page.
    header_first: bool,
    /// Whether the page of any new frame was written before its header.
    page_first: bool,
    /// The offset of the first frame whose header still lacks its checksum.
    first_without_checksum: Option<u64>,
    state: State,
}

impl Capture {
    /// Starts capturing a transaction that follows frame `max_frame`, in the WAL generation with these `salts`.
    pub fn new(page_size: PageSize, max_frame: FrameNo, salts: Salts) -> Capture {
        let first = FrameNo(max_frame.0 + 1);
        Capture {
            page_size,
            salts,
            first,
            frames: BTreeMap::new(),
            hashes: BTreeMap::new(),
            last_page_frame: None,
            header_first: false,
            page_first: false,
            first_without_checksum: None,
            state: State::Writing,
        }
    }

    /// Whether nothing has been written yet.
    pub fn is_empty(&self) -> bool {
        self.frames.is_empty() && self.last_page_frame.is_none() && self.state == State::Writing
    }

    /// Records a write, and returns what to do with it.
    pub fn write(&mut self, offset: u64, data: &[u8]) -> Result<Action, CaptureError> {
        let len = data.len();
        let shape = CaptureError::Shape { offset, len, page_size: self.page_size };
        // SQLite writes and rewrites headers in ascending order, so a write also supersedes all later headers.
        if let Some(header) = data.first_chunk().filter(|_| len == FRAME_HEADER_SIZE)
            && self.first_without_checksum.is_none_or(|first| offset <= first)
        {
            self.first_without_checksum = FrameHeader::lacks_checksum(header).then_some(offset);
        }
        if self.state == State::Complete {
            return Ok(Action::Forward); // Checksum rewrites and padding; the outcome is known.
        }
        let last_page_frame = self.last_page_frame.take();
        if offset == 0 && len == HEADER_SIZE {
            return self.wal_header(data);
        }
        let frame_size = (FRAME_HEADER_SIZE + self.page_size.bytes()) as u64;
        let Some(from_first) = offset.checked_sub(HEADER_SIZE as u64) else { return Err(shape) };
        let frame = u32::try_from(from_first / frame_size).ok().and_then(|n| n.checked_add(1)).map(FrameNo);
        let Some(frame) = frame.filter(|frame| *frame >= self.first) else { return Err(shape) };
        match (from_first % frame_size, len) {
            (0, FRAME_HEADER_SIZE) => {
                let Some(&header) = data.first_chunk() else { return Err(shape) };
                if FrameHeader::decode_unchecked(&header).page.0 == 0 || self.state != State::Writing {
                    return Err(shape); // Only its page may follow a held header.
                }
                self.frame_header(frame, header, last_page_frame == Some(frame))
            }
            (at, len) if at == FRAME_HEADER_SIZE as u64 && len == self.page_size.bytes() => {
                self.last_page_frame = Some(frame);
                self.hashes.insert(frame, xxh3_64(data));
                match &self.state {
                    State::Held { frame: held, header } if *held == frame => {
                        let db_size = FrameHeader::decode_unchecked(header).commit_size;
                        self.complete(frame, db_size).map(Action::Commit)
                    }
                    State::Writing if frame <= self.next() => Ok(Action::Forward),
                    _ => Err(shape),
                }
            }
            _ => Err(shape),
        }
    }

    /// The length that the file must have before a write at `offset`: all earlier frames are written by then. 0 once
    /// the outcome is known.
    pub fn length_before(&self, offset: u64) -> u64 {
        let frame_size = (FRAME_HEADER_SIZE + self.page_size.bytes()) as u64;
        match offset.checked_sub(HEADER_SIZE as u64) {
            Some(from_first) if self.state != State::Complete => offset - from_first % frame_size,
            _ => 0,
        }
    }

    /// Whether the transaction has committed with frames that have no checksum. Older versions of SQLite leave those if
    /// `ROLLBACK TO` discards a frame that was overwritten.
    pub fn has_committed_without_checksums(&self) -> bool {
        self.state == State::Complete && self.first_without_checksum.is_some()
    }

    /// The first frame that has no header yet.
    fn next(&self) -> FrameNo {
        self.frames.last_key_value().map_or(self.first, |(last, _)| FrameNo(last.0.saturating_add(1)))
    }

    /// Records a frame header. `follows_page` is true if the previous write was this frame's page.
    fn frame_header(
        &mut self,
        frame: FrameNo,
        header: [u8; FRAME_HEADER_SIZE],
        follows_page: bool,
    ) -> Result<Action, CaptureError> {
        let fields = FrameHeader::decode_unchecked(&header);
        let is_new = self.frames.insert(frame, fields.page).is_none();
        self.header_first |= !follows_page;
        self.page_first |= follows_page && is_new;
        if fields.commit_size == 0 {
            return Ok(Action::Forward);
        }
        let has_page = match (self.header_first, self.page_first) {
            _ if !follows_page || is_new => follows_page,
            (false, true) => true,
            (true, false) => false,
            _ => return Err(CaptureError::Order(frame)),
        };
        self.state = State::Held { frame, header };
        if has_page {
            self.complete(frame, fields.commit_size).map(Action::HoldAndCommit)
        } else {
            Ok(Action::Hold)
        }
    }

    fn wal_header(&mut self, data: &[u8]) -> Result<Action, CaptureError> {
        match wal::WalHeader::decode(data) {
            Ok((header, _)) if header.page_size == self.page_size => {
                self.salts = header.salts;
                self.first = FrameNo(1);
                self.frames.clear();
                self.hashes.clear();
                self.state = State::Writing;
                Ok(Action::Forward)
            }
            _ => Err(CaptureError::Header(self.page_size)),
        }
    }

    /// Collects the last frame of each page, for the transaction that ends at frame `last`.
    fn complete(&mut self, last: FrameNo, db_size: u32) -> Result<Commit, CaptureError> {
        let mut expected = self.first;
        let mut pages = BTreeMap::new();
        for (&frame, &page) in self.frames.range(..=last) {
            if frame != expected {
                return Err(CaptureError::Gap { last, missing: expected });
            }
            expected = FrameNo(frame.0 + 1);
            if page.0 <= db_size {
                pages.insert(page, frame);
            }
        }
        let hashes = std::mem::take(&mut self.hashes);
        Ok(Commit { pages: pages.into_iter().collect(), db_size, frame: last, salts: self.salts, hashes })
    }

    /// Returns the held header and its offset once the transaction has committed. All later writes are forwarded.
    pub fn take_held(&mut self) -> Option<(u64, [u8; FRAME_HEADER_SIZE])> {
        match std::mem::replace(&mut self.state, State::Complete) {
            State::Held { frame, header } => Some((wal::frame_offset(frame, self.page_size), header)),
            State::Writing | State::Complete => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: usize = 512;

    fn capture(max_frame: u32) -> Capture {
        Capture::new(PageSize::new(SIZE as u32).unwrap(), FrameNo(max_frame), Salts([1; 8]))
    }

    fn header(page: u32, commit: u32) -> [u8; FRAME_HEADER_SIZE] {
        let mut out = [0; FRAME_HEADER_SIZE];
        out[..4].copy_from_slice(&page.to_be_bytes());
        out[4..8].copy_from_slice(&commit.to_be_bytes());
        out
    }

    fn offset(frame: u32) -> u64 {
        wal::frame_offset(FrameNo(frame), PageSize::new(SIZE as u32).unwrap())
    }

    /// Which half of a frame comes first.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Order {
        HeaderFirst,
        PageFirst,
    }
    use Order::{HeaderFirst, PageFirst};
    const ORDERS: [Order; 2] = [HeaderFirst, PageFirst];

    fn write_page(capture: &mut Capture, frame: u32) -> Result<Action, CaptureError> {
        capture.write(offset(frame) + FRAME_HEADER_SIZE as u64, &[0; SIZE])
    }

    /// Writes both halves of a frame, and returns the action for the second.
    fn frame(capture: &mut Capture, order: Order, frame: u32, page: u32, commit: u32) -> Action {
        let header = header(page, commit);
        if order == PageFirst {
            assert_eq!(write_page(capture, frame), Ok(Action::Forward));
            return capture.write(offset(frame), &header).unwrap();
        }
        let expected = if commit == 0 { Action::Forward } else { Action::Hold };
        assert_eq!(capture.write(offset(frame), &header), Ok(expected));
        write_page(capture, frame).unwrap()
    }

    /// The transaction that the second half of a commit frame completes.
    fn commit(order: Order, action: Action) -> Commit {
        match (order, action) {
            (HeaderFirst, Action::Commit(commit)) | (PageFirst, Action::HoldAndCommit(commit)) => commit,
            (_, action) => panic!("{order:?}: {action:?}"),
        }
    }

    fn pages(order: Order, action: Action) -> Vec<(u32, u32)> {
        commit(order, action).pages.iter().map(|(page, frame)| (page.0, frame.0)).collect()
    }

    #[test]
    fn a_commit_lacks_checksums_unless_all_its_headers_are_rewritten() {
        for (rewritten, is_lacking) in [(8..10, false), (9..10, true), (0..0, true)] {
            let mut c = capture(7);
            frame(&mut c, HeaderFirst, 8, 3, 0);
            frame(&mut c, HeaderFirst, 9, 1, 3);
            assert!(!c.has_committed_without_checksums());
            c.take_held().unwrap();
            for frame in rewritten {
                c.write(offset(frame), &[1; FRAME_HEADER_SIZE]).unwrap();
            }
            assert_eq!(c.has_committed_without_checksums(), is_lacking);
        }
    }

    #[test]
    fn plain_commit_holds_only_the_last_header() {
        for order in ORDERS {
            let mut c = capture(7);
            assert!(c.is_empty());
            assert_eq!(frame(&mut c, order, 8, 3, 0), Action::Forward);
            assert_eq!(pages(order, frame(&mut c, order, 9, 1, 3)), [(1, 9), (3, 8)]);
            let (at, held) = c.take_held().unwrap();
            assert_eq!((at, held), (offset(9), header(1, 3)));
            // Later checksum rewrites are forwarded, including that of the commit frame.
            assert_eq!(c.write(offset(9), &header(1, 3)).unwrap(), Action::Forward);
            assert_eq!(c.take_held(), None);
        }
    }

    #[test]
    fn a_spilled_page_is_overwritten_in_place_or_again_later() {
        for order in ORDERS {
            let mut c = capture(0);
            frame(&mut c, order, 1, 5, 0);
            frame(&mut c, order, 2, 6, 0);
            assert_eq!(write_page(&mut c, 1), Ok(Action::Forward));
            assert_eq!(pages(order, frame(&mut c, order, 3, 5, 6)), [(5, 3), (6, 2)]);
        }
    }

    #[test]
    fn rollback_to_a_savepoint_goes_back_in_the_file() {
        for order in ORDERS {
            let mut c = capture(0);
            for n in 1..=5 {
                frame(&mut c, order, n, 10 + n, 0);
            }
            frame(&mut c, order, 2, 30, 0);
            assert_eq!(pages(order, frame(&mut c, order, 3, 31, 40)), [(11, 1), (30, 2), (31, 3)]);
        }
    }

    /// In both orders, the last two writes are the page of an existing frame and then its commit header.
    #[test]
    fn a_commit_frame_written_again_is_read_back_only_with_its_new_page() {
        for order in ORDERS {
            let mut c = capture(0);
            frame(&mut c, order, 1, 5, 0);
            frame(&mut c, order, 2, 6, 0);
            // Overwritten in place, then `ROLLBACK TO` a point before it.
            assert_eq!(write_page(&mut c, 2), Ok(Action::Forward));
            assert_eq!(pages(order, frame(&mut c, order, 2, 7, 9)), [(5, 1), (7, 2)]);
            assert!(c.take_held().is_some());
        }
    }

    #[test]
    fn orders_may_be_mixed_unless_ambiguous() {
        for orders in [[HeaderFirst, PageFirst], [PageFirst, HeaderFirst]] {
            let mut c = capture(0);
            frame(&mut c, orders[0], 1, 5, 0);
            assert_eq!(pages(orders[1], frame(&mut c, orders[1], 2, 6, 9)), [(5, 1), (6, 2)]);

            let mut c = capture(0);
            frame(&mut c, orders[0], 1, 5, 0);
            frame(&mut c, orders[1], 2, 6, 0);
            assert_eq!(write_page(&mut c, 2), Ok(Action::Forward));
            assert_eq!(c.write(offset(2), &header(6, 9)), Err(CaptureError::Order(FrameNo(2))));
            assert_eq!(c.take_held(), None);
        }
    }

    #[test]
    fn a_restarted_log_begins_at_frame_one() {
        for order in ORDERS {
            let mut c = capture(100);
            let wal = wal::WalHeader {
                order: wal::ByteOrder::NATIVE,
                page_size: PageSize::new(SIZE as u32).unwrap(),
                checkpoint_seq: 1,
                salts: Salts([4; 8]),
            };
            assert_eq!(c.write(0, &wal.encode().0).unwrap(), Action::Forward);
            let commit = commit(order, frame(&mut c, order, 1, 1, 1));
            assert_eq!((commit.salts, commit.frame), (Salts([4; 8]), FrameNo(1)));
        }
    }

    #[test]
    fn pages_beyond_the_new_end_are_left_out() {
        for order in ORDERS {
            let mut c = capture(0);
            frame(&mut c, order, 1, 9, 0);
            assert_eq!(pages(order, frame(&mut c, order, 2, 1, 4)), [(1, 2)]);
        }
    }

    #[test]
    fn writes_that_sqlite_does_not_make_are_refused() {
        let mut c = capture(2);
        for (at, len) in
            [(1, 32), (0, 24), (offset(2), 24), (offset(3) + 1, 24), (offset(3), 25), (offset(4) + 24, SIZE)]
        {
            assert!(matches!(c.write(at, &vec![1; len]), Err(CaptureError::Shape { .. })), "{at} {len}");
        }
        assert!(matches!(c.write(0, &[0; 32]), Err(CaptureError::Header(_))));
        assert!(matches!(c.write(offset(3), &header(1, 0)[..8]), Err(CaptureError::Shape { .. })));
        assert_eq!(c.write(offset(4), &header(1, 0)).unwrap(), Action::Forward);
        assert_eq!(c.write(offset(5), &header(1, 1)).unwrap(), Action::Hold);
        assert_eq!(
            c.write(offset(5) + 24, &[0; SIZE]),
            Err(CaptureError::Gap { last: FrameNo(5), missing: FrameNo(3) })
        );
    }
}
