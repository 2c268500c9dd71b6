//! A model of what SQLite writes to the WAL under one write lock (`sqlite3WalFrames`), for the property test and the fuzz
//! target. Each frame has its own order of header and page. [`Capture`]'s actions are applied to a model of the file.
//!
//! The oracle: a commit is replicated exactly once, with the last image of each page, or else it fails. Until it is
//! replicated, no reader of the file can find it. No write that SQLite wouldn't make changes a published frame.

#![allow(clippy::expect_used, reason = "the oracle panics")]

use super::{Action, Capture, CaptureError, Commit};
use crate::format::wal::{
    self, ByteOrder, Checksum, FRAME_HEADER_SIZE, FrameHeader, HEADER_SIZE, Salts, Scan, WalHeader,
};
use crate::format::wal_index::IndexHeader;
use crate::format::{FrameNo, PageNo, PageSize, database};
use std::collections::BTreeMap;

const PAGE_SIZE: PageSize = PageSize::DEFAULT;
const MAX_STEPS: usize = 48;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    HeaderFirst,
    PageFirst,
}

/// A frame of the transaction, as SQLite remembers it.
struct Frame {
    page: PageNo,
    image: Vec<u8>,
    /// The running checksum after the frame.
    checksum: Checksum,
}

struct Model {
    capture: Capture,
    file: Vec<u8>,
    salts: Salts,
    /// The number of published frames, and the checksum after them.
    base: (u32, Checksum),
    frames: Vec<Frame>,
    /// The index of the lowest frame that was overwritten (`iReCksum`).
    overwritten: Option<usize>,
    /// Whether `ROLLBACK TO` forgets an overwritten frame that it discards, as newer versions do.
    forgets_overwrites: bool,
    /// Whether a write that equals the previous one is taken for a restarted call, as by a supervisor.
    drops_repeats: bool,
    last_write: (u64, Vec<u8>),
    replicated: Option<Commit>,
}

/// Checks one transaction. The first two bytes choose the WAL and the kind of writer, and every four after them a step.
pub fn run(input: &[u8]) {
    let Some((&[published, version], steps)) = input.split_first_chunk() else { return };
    let mut model = Model::new(u32::from(published % 4), version % 3 != 0);
    model.drops_repeats = version % 3 == 2;
    for &[kind, a, b, order] in steps.as_chunks().0.iter().take(MAX_STEPS) {
        let order = if order % 2 == 0 { Order::HeaderFirst } else { Order::PageFirst };
        // With few different images, a discarded page often equals its successor.
        let fill = b % 3;
        match kind % 32 {
            0..12 => model.append(PageNo(2 + u32::from(a % 8)), fill, 0, order).expect("a spill passes"),
            12..20 => model.overwrite(a.into(), fill),
            20..26 => model.roll_back(a.into()),
            26 => model.restart(),
            27 => return model.write_garbage(u16::from_le_bytes([a, b]).into()),
            _ => return model.commit(PageNo(1 + u32::from(a % 3)), fill, 1 + u32::from(b % 11), order),
        }
    }
}

fn offset(frame: u32) -> u64 {
    wal::frame_offset(FrameNo(frame), PAGE_SIZE)
}

fn wal_header(salts: Salts) -> ([u8; HEADER_SIZE], Checksum) {
    WalHeader { order: ByteOrder::NATIVE, page_size: PAGE_SIZE, checkpoint_seq: 0, salts }.encode()
}

fn image(page: PageNo, fill: u8) -> Vec<u8> {
    let mut image = vec![fill; PAGE_SIZE.bytes()];
    if page == PageNo(1) {
        image[..database::MAGIC.len()].copy_from_slice(database::MAGIC);
    }
    image
}

impl Model {
    fn new(published: u32, forgets_overwrites: bool) -> Model {
        let salts = Salts([1; 8]);
        let (header, mut checksum) = wal_header(salts);
        let mut file = header.to_vec();
        for page in (1..=published).map(PageNo) {
            let (fields, image) = (FrameHeader { page, commit_size: published }, image(page, 9));
            let header;
            (header, checksum) = fields.encode(&image, salts, checksum, ByteOrder::NATIVE);
            file.extend([&header[..], &image].concat());
        }
        let index = IndexHeader {
            max_frame: FrameNo(published),
            frame_checksum: checksum,
            salts,
            ..IndexHeader::empty()
        };
        let mut model = Model {
            capture: Capture::new(PAGE_SIZE, &index),
            file,
            salts,
            base: (published, checksum),
            frames: Vec::new(),
            overwritten: None,
            forgets_overwrites,
            drops_repeats: false,
            last_write: (0, Vec::new()),
            replicated: None,
        };
        if published == 0 {
            model.restart();
        }
        model
    }

    /// The number of the transaction's frame at this index.
    fn number(&self, index: usize) -> u32 {
        self.base.0 + index as u32 + 1
    }

    fn checksum_before(&self, index: usize) -> Checksum {
        self.frames[..index].last().map_or(self.base.1, |frame| frame.checksum)
    }

    /// The last commit that recovery finds in the file.
    fn last_commit(&self) -> u32 {
        let frames = Scan::new(&self.file).expect("the WAL's header is valid");
        frames.filter(|frame| frame.header.commit_size > 0).last().map_or(0, |frame| frame.frame.0)
    }

    fn store(&mut self, at: u64, data: &[u8]) {
        let range = at as usize..at as usize + data.len();
        self.file.resize(self.file.len().max(range.end), 0);
        self.file[range].copy_from_slice(data);
    }

    /// Handles a write as the shim does.
    fn write(&mut self, at: u64, data: &[u8]) -> Result<(), CaptureError> {
        let write = (at, data.to_vec());
        if std::mem::replace(&mut self.last_write, write.clone()) == write && self.drops_repeats {
            return Ok(());
        }
        let action = self.capture.write(at, data)?;
        if matches!(action, Action::Forward | Action::Commit(_)) {
            self.store(at, data);
        }
        let (Action::Commit(commit) | Action::HoldAndCommit(commit)) = action else { return Ok(()) };
        assert_eq!(self.last_commit(), self.base.0, "a commit is visible before it is replicated");
        for &(_, frame) in &commit.pages {
            let written = &self.frames[(frame.0 - self.base.0 - 1) as usize].image;
            let stored = &self.file[offset(frame.0) as usize + FRAME_HEADER_SIZE..][..written.len()];
            assert!(stored == written && commit.is_intact(frame, stored), "frame {frame} has a stale page");
        }
        assert!(self.replicated.replace(commit).is_none(), "a commit is replicated twice");
        let (at, header) = self.capture.take_held().expect("the commit frame's header is held");
        self.store(at, &header);
        Ok(())
    }

    /// `walWriteOneFrame`.
    fn append(&mut self, page: PageNo, fill: u8, commit_size: u32, order: Order) -> Result<(), CaptureError> {
        let (index, image) = (self.frames.len(), image(page, fill));
        let (at, before) = (offset(self.number(index)), self.checksum_before(index));
        let (mut header, mut checksum) =
            FrameHeader { page, commit_size }.encode(&image, self.salts, before, ByteOrder::NATIVE);
        if self.overwritten.is_some() {
            header[8..].fill(0);
            checksum = before;
        }
        self.frames.push(Frame { page, image: image.clone(), checksum });
        let mut halves = [(at, &header[..]), (at + FRAME_HEADER_SIZE as u64, &image[..])];
        if order == Order::PageFirst {
            halves.reverse();
        }
        halves.into_iter().try_for_each(|(at, data)| self.write(at, data))
    }

    /// Spills the page of a frame again.
    fn overwrite(&mut self, choice: usize, fill: u8) {
        let Some(index) = choice.checked_rem(self.frames.len()) else { return };
        let image = image(self.frames[index].page, fill);
        self.write(offset(self.number(index)) + FRAME_HEADER_SIZE as u64, &image)
            .expect("an overwrite passes");
        self.frames[index].image = image;
        self.overwritten = Some(self.overwritten.map_or(index, |lowest| lowest.min(index)));
    }

    /// `sqlite3WalSavepointUndo`.
    fn roll_back(&mut self, choice: usize) {
        let kept = choice % (self.frames.len() + 1);
        self.frames.truncate(kept);
        self.overwritten.take_if(|lowest| self.forgets_overwrites && *lowest >= kept);
    }

    /// SQLite writes the WAL's header only before the transaction's first frame.
    fn restart(&mut self) {
        if self.frames.is_empty() && (self.base.0 == 0 || self.capture.is_empty()) {
            self.salts = self.salts.next(7);
            let (header, checksum) = wal_header(self.salts);
            self.write(0, &header).expect("the WAL's header passes");
            self.base = (0, checksum);
        }
    }

    /// `walRewriteChecksums`, which takes each header's fields from the file.
    fn rewrite_checksums(&mut self) -> Result<(), CaptureError> {
        for index in self.overwritten.unwrap_or(usize::MAX)..self.frames.len() {
            let at = offset(self.number(index));
            let (stored, rest) = self.file[at as usize..].split_first_chunk().expect("the frame is written");
            let (fields, before) = (FrameHeader::decode_unchecked(stored), self.checksum_before(index));
            let (header, checksum) =
                fields.encode(&rest[..PAGE_SIZE.bytes()], self.salts, before, ByteOrder::NATIVE);
            self.frames[index].checksum = checksum;
            self.write(at, &header)?;
        }
        Ok(())
    }

    fn commit(mut self, page: PageNo, fill: u8, size: u32, order: Order) {
        if let Err(error) = self.append(page, fill, size, order).and_then(|()| self.rewrite_checksums()) {
            let is_in_doubt = (!self.forgets_overwrites || self.drops_repeats) && page != PageNo(1);
            let is_real_order = order == Order::HeaderFirst;
            assert!(is_in_doubt && (!is_real_order || matches!(error, CaptureError::Order(_))), "{error}");
            assert!(
                self.replicated.is_none() && self.last_commit() == self.base.0,
                "a failed commit has an effect"
            );
            return;
        }
        let commit = self.replicated.as_ref().expect("COMMIT has succeeded, and nothing is replicated");
        let frames = self.frames.iter().enumerate().filter(|(_, frame)| frame.page.0 <= size);
        let pages: BTreeMap<_, _> =
            frames.map(|(index, frame)| (frame.page, FrameNo(self.number(index)))).collect();
        let last = self.number(self.frames.len() - 1);
        assert_eq!(commit.pages, Vec::from_iter(pages));
        assert_eq!((commit.db_size, commit.frame, commit.salts), (size, FrameNo(last), self.salts));
        assert_eq!(self.last_commit() == last, !self.capture.has_committed_without_checksums());
    }

    /// SQLite's own writes don't continue after this one.
    fn write_garbage(mut self, at: u64) {
        let is_published = at < offset(self.base.0 + 1);
        for len in [FRAME_HEADER_SIZE, PAGE_SIZE.bytes(), 1] {
            let passes = self.capture.write(at, &vec![0xa5; len]).is_ok();
            assert!(!(passes && is_published), "a published frame is overwritten");
        }
    }
}

#[cfg(test)]
proptest::proptest! {
    #![proptest_config(proptest::prelude::ProptestConfig::with_cases(20_000))]
    #[test]
    fn a_commit_is_replicated_or_fails_in_any_order_of_writes(
        input in proptest::collection::vec(proptest::prelude::any::<u8>(), 2..120),
    ) {
        run(&input);
    }
}
