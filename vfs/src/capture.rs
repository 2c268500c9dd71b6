//! Recognises a transaction in what SQLite writes to the WAL. Sans-io: for each write, it returns what to do
//! with it.
//!
//! SQLite's `walWriteOneFrame` writes each frame in two halves, its 24-byte header and its page. Either may come first:
//! the order depends on the version, and in some versions on the frame. Beyond the plain sequence, `sqlite3WalFrames` may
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
//! The page is written only if the previous write was to this frame's page. That write may also have belonged to an
//! earlier frame at this offset, which `ROLLBACK TO` has discarded since. The first of these rules that applies decides:
//!
//! | what is known | the page is |
//! |---|---|
//! | the transaction had no such earlier frame | written |
//! | the header names page 1, which is never spilled | written if it begins like a database |
//! | the header has a checksum | written if it matches |
//! | SQLite will rewrite checksums from this frame or an earlier one | complete at SQLite's next write |
//! | the frame has had more headers than pages | still to come |
//!
//! The counts come last, as a supervisor can't tell a repeated write from a restarted call.
//!
//! If no rule applies, nothing can tell, and the transaction is refused. That takes a SQLite that commits frames without ever
//! writing their checksums, and a rollback of several pages after which a single one is dirty.

#[cfg(any(test, fuzzing))]
pub mod model;

use crate::format::wal::{self, ByteOrder, Checksum, FRAME_HEADER_SIZE, FrameHeader, HEADER_SIZE, Salts};
use crate::format::wal_index::IndexHeader;
use crate::format::{FrameNo, PageNo, PageSize, database};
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
    /// Nothing shows whether the commit frame's page is written.
    #[error(
        "can't tell whether SQLite has written the page of frame {0}, which ends the transaction; upgrade SQLite"
    )]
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

/// What a frame's header says.
#[derive(Debug)]
struct Frame {
    page: PageNo,
    checksum: Checksum,
}

/// Tracks the writes to the WAL from the grant of the write lock until its release.
#[derive(Debug)]
pub struct Capture {
    page_size: PageSize,
    salts: Salts,
    byte_order: ByteOrder,
    /// The first frame that this transaction may write.
    first: FrameNo,
    /// The checksum that the first frame continues.
    first_checksum: Checksum,
    /// The frames up to the last header that was written.
    frames: BTreeMap<FrameNo, Frame>,
    hashes: BTreeMap<FrameNo, u64>,
    /// For each frame, the writes of its page less those of its header, unless that is 0. Between two frames, this
    /// counts the overwrites in place.
    unpaired_pages: BTreeMap<FrameNo, i64>,
    /// The frame whose page the last write stored; `None` if the last write wasn't a page.
    last_page_frame: Option<FrameNo>,
    last_page: Vec<u8>,
    /// The offset of the first frame whose header still lacks its checksum.
    first_without_checksum: Option<u64>,
    state: State,
}

impl Capture {
    /// Starts capturing a transaction that follows the state that `base` publishes.
    pub fn new(page_size: PageSize, base: &IndexHeader) -> Capture {
        Capture {
            page_size,
            salts: base.salts,
            byte_order: base.order,
            first: FrameNo(base.max_frame.0 + 1),
            first_checksum: base.frame_checksum,
            frames: BTreeMap::new(),
            hashes: BTreeMap::new(),
            unpaired_pages: BTreeMap::new(),
            last_page_frame: None,
            last_page: Vec::new(),
            first_without_checksum: None,
            state: State::Writing,
        }
    }

    /// Whether nothing has been written yet.
    pub fn is_empty(&self) -> bool {
        self.frames.is_empty() && self.last_page_frame.is_none() && self.state == State::Writing
    }

    /// Whether `published` has the commit frame, although its header is still held back.
    pub fn is_bypassed_by(&self, published: &IndexHeader) -> bool {
        let State::Held { frame, .. } = self.state else { return false };
        (published.salts, published.max_frame) == (self.salts, frame)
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
                match self.state {
                    _ if FrameHeader::decode_unchecked(&header).page.0 == 0 => Err(shape),
                    State::Writing => self.frame_header(frame, header, last_page_frame == Some(frame)),
                    // SQLite rewrites checksums, so it has written all of the commit frame.
                    State::Held { frame: last, header } if frame < last => {
                        self.complete(last, &header).map(Action::Commit)
                    }
                    _ => Err(shape),
                }
            }
            (at, len) if at == FRAME_HEADER_SIZE as u64 && len == self.page_size.bytes() => {
                self.last_page_frame = Some(frame);
                data.clone_into(&mut self.last_page);
                self.hashes.insert(frame, xxh3_64(data));
                self.count_unpaired(frame, 1);
                match self.state {
                    State::Held { frame: last, header } if frame == last => {
                        self.complete(last, &header).map(Action::Commit)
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

    fn count_unpaired(&mut self, frame: FrameNo, pages: i64) {
        let count = self.unpaired_pages.remove(&frame).unwrap_or(0) + pages;
        if count != 0 {
            self.unpaired_pages.insert(frame, count);
        }
    }

    /// Records a frame header. `follows_page` is true if the previous write was this frame's page.
    fn frame_header(
        &mut self,
        frame: FrameNo,
        header: [u8; FRAME_HEADER_SIZE],
        follows_page: bool,
    ) -> Result<Action, CaptureError> {
        let fields = FrameHeader::decode_unchecked(&header);
        let is_reused = frame < self.next();
        if is_reused {
            self.frames.split_off(&frame); // `ROLLBACK TO` has discarded these.
        }
        self.frames.insert(frame, Frame { page: fields.page, checksum: FrameHeader::checksum(&header) });
        self.count_unpaired(frame, -1);
        if fields.commit_size == 0 {
            return Ok(Action::Forward);
        }
        let is_complete = follows_page && (!is_reused || self.is_last_page_of(frame, &header)?);
        self.state = State::Held { frame, header };
        if is_complete { self.complete(frame, &header).map(Action::HoldAndCommit) } else { Ok(Action::Hold) }
    }

    /// Whether the page that was just written belongs to this commit header, and not to a frame that was discarded. If
    /// this is false, SQLite writes again before it publishes the transaction.
    fn is_last_page_of(
        &self,
        frame: FrameNo,
        header: &[u8; FRAME_HEADER_SIZE],
    ) -> Result<bool, CaptureError> {
        let fields = FrameHeader::decode_unchecked(header);
        if fields.page == PageNo(1) {
            return Ok(self.last_page.starts_with(database::MAGIC));
        }
        if !FrameHeader::lacks_checksum(header) {
            let previous = self.frames.range(..frame).next_back();
            let previous = previous.map_or(self.first_checksum, |(_, frame)| frame.checksum);
            let (expected, _) = fields.encode(&self.last_page, self.salts, previous, self.byte_order);
            return Ok(expected == *header);
        }
        // SQLite omits checksums once it has overwritten a frame, and rewrites them from the lowest such frame on. If no
        // other frame was overwritten, this one was.
        let lowest_overwritten = self.unpaired_pages.iter().find(|(_, count)| **count > 0);
        if lowest_overwritten.is_none_or(|(lowest, _)| *lowest <= frame) {
            return Ok(false);
        }
        if self.unpaired_pages.get(&frame).is_some_and(|count| *count < 0) {
            return Ok(false);
        }
        Err(CaptureError::Order(frame))
    }

    fn wal_header(&mut self, data: &[u8]) -> Result<Action, CaptureError> {
        match wal::WalHeader::decode(data) {
            Ok((header, checksum)) if header.page_size == self.page_size => {
                (self.salts, self.byte_order) = (header.salts, header.order);
                (self.first, self.first_checksum) = (FrameNo(1), checksum);
                self.frames.clear();
                self.hashes.clear();
                self.state = State::Writing;
                Ok(Action::Forward)
            }
            _ => Err(CaptureError::Header(self.page_size)),
        }
    }

    /// Collects the last frame of each page, for the transaction that ends at frame `last` with this header.
    fn complete(&mut self, last: FrameNo, header: &[u8; FRAME_HEADER_SIZE]) -> Result<Commit, CaptureError> {
        let db_size = FrameHeader::decode_unchecked(header).commit_size;
        let mut expected = self.first;
        let mut pages = BTreeMap::new();
        for (&frame, &Frame { page, .. }) in &self.frames {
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
        let base =
            IndexHeader { max_frame: FrameNo(max_frame), salts: Salts([1; 8]), ..IndexHeader::empty() };
        Capture::new(PageSize::new(SIZE as u32).unwrap(), &base)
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

    /// The last two writes are the page of an existing frame and then its commit header, whichever half comes first.
    #[test]
    fn a_checksum_tells_whether_the_page_of_a_reused_frame_is_written() {
        let fields = FrameHeader { page: PageNo(7), commit_size: 9 };
        for (page, is_written) in [([0; SIZE], true), ([1; SIZE], false)] {
            let mut c = capture(0);
            frame(&mut c, HeaderFirst, 1, 5, 0);
            assert_eq!(write_page(&mut c, 1), Ok(Action::Forward));
            let (header, _) = fields.encode(&page, Salts([1; 8]), Checksum::default(), ByteOrder::NATIVE);
            let action = c.write(offset(1), &header).unwrap();
            assert_eq!(matches!(action, Action::HoldAndCommit(_)), is_written, "{action:?}");
        }
    }

    #[test]
    fn a_commit_without_a_checksum_is_complete_when_checksums_are_rewritten() {
        let mut c = capture(0);
        frame(&mut c, HeaderFirst, 1, 5, 0);
        frame(&mut c, HeaderFirst, 2, 6, 0);
        assert_eq!(write_page(&mut c, 1), Ok(Action::Forward));
        assert_eq!(frame(&mut c, PageFirst, 2, 7, 9), Action::Hold);
        let published = IndexHeader { max_frame: FrameNo(2), salts: Salts([1; 8]), ..IndexHeader::empty() };
        assert!(c.is_bypassed_by(&published));
        assert_eq!(pages(HeaderFirst, c.write(offset(1), &header(5, 0)).unwrap()), [(5, 1), (7, 2)]);
        assert_eq!(c.take_held(), Some((offset(2), header(7, 9))));
        assert!(!c.is_bypassed_by(&published));
    }

    #[test]
    fn a_commit_is_refused_only_if_nothing_tells_whether_its_page_is_written() {
        for (page, expected) in [(1, Ok(Action::Hold)), (7, Err(CaptureError::Order(FrameNo(1))))] {
            let mut c = capture(0);
            frame(&mut c, HeaderFirst, 1, 5, 0);
            frame(&mut c, HeaderFirst, 2, 6, 0);
            for overwritten in [2, 1] {
                assert_eq!(write_page(&mut c, overwritten), Ok(Action::Forward));
            }
            assert_eq!(c.write(offset(1), &header(page, 9)), expected);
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
