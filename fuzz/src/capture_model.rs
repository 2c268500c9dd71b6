//! What SQLite writes to the WAL from one grant of the write lock to its release, by the rules of `sqlite3WalFrames`: frames
//! before the commit (spills), pages of its own frames written again in place, `ROLLBACK TO` a lower frame, a log that starts
//! from its start, checksums rewritten after the commit. A frame's header is written before its page, as until SQLite 3.54, or after it.
//! Capture's actions are applied to a model of the file.
//!
//! At the commit frame, the pages that Capture names are the last image of each page in the file. Until its header is let through,
//! no reader of the file can find a commit; afterwards, once SQLite has rewritten the checksums, the file is a valid log with
//! that commit as its last. Of writes that SQLite would not make, none passes that changes a published frame.

use arbitrary::{Arbitrary, Unstructured};
use quire_vfs::capture::{Action, Capture, CaptureError, Commit};
use quire_vfs::format::wal::{
    ByteOrder, Checksum, FRAME_HEADER_SIZE, FrameHeader, HEADER_SIZE, Salts, Scan, WalHeader, frame_offset,
};
use quire_vfs::format::{FrameNo, PageNo, PageSize};
use std::collections::BTreeMap;

const SIZE: usize = 512;

#[derive(Debug, Arbitrary)]
enum Step {
    /// A frame that no commit follows yet.
    Spill { page: u8, fill: u8 },
    /// The page of one of its frames again.
    Again { frame: u8, fill: u8 },
    /// Back to a frame after those that were there when the savepoint began.
    RollBackTo { frame: u8 },
    /// Restarts the log; SQLite does so only before its first frame.
    Restart,
    /// The last frame.
    Commit { page: u8, fill: u8, size: u8 },
    /// Anything.
    Odd { offset: u16, len: u8 },
}

/// Which half of a frame is written first.
#[derive(Debug, Arbitrary)]
enum Order {
    Header,
    Page,
    /// No SQLite does so. Each frame has a bit, which is set where the page is first; a commit frame in the place of one that was
    /// rolled back has the first frame's.
    Mixed(u64),
}

#[derive(Debug, Arbitrary)]
struct Scenario {
    order: Order,
    /// Frames that are published already.
    published: u8,
    steps: Vec<Step>,
    refused: bool,
}

/// The file, as what was let through makes it.
struct File {
    bytes: Vec<u8>,
    salts: Salts,
    /// Checksum after each frame, from that of the header on.
    sums: Vec<Checksum>,
}

impl File {
    fn new(salts: Salts) -> File {
        let page_size = PageSize::new(SIZE as u32).expect("a valid page size");
        let header = WalHeader { order: ByteOrder::NATIVE, page_size, checkpoint_seq: 0, salts };
        let (bytes, sum) = header.encode();
        File { bytes: bytes.to_vec(), salts, sums: vec![sum] }
    }

    fn write(&mut self, at: u64, data: &[u8]) {
        let (at, end) = (at as usize, at as usize + data.len());
        self.bytes.resize(self.bytes.len().max(end), 0);
        self.bytes[at..end].copy_from_slice(data);
    }

    /// The header of frame `frame`, and the checksum after it.
    fn header(&self, frame: u32, page: u32, commit: u32, data: &[u8]) -> ([u8; FRAME_HEADER_SIZE], Checksum) {
        let fields = FrameHeader { page: PageNo(page), commit_size: commit };
        fields.encode(data, self.salts, self.sums[frame as usize - 1], ByteOrder::NATIVE)
    }

    /// The last commit that recovery finds.
    fn last_commit(&self) -> u32 {
        let Ok(scan) = Scan::new(&self.bytes) else { return 0 };
        scan.filter(|frame| frame.header.commit_size > 0).last().map_or(0, |frame| frame.frame.0)
    }

    fn page(&self, frame: u32) -> &[u8] {
        let at = offset(frame) as usize + FRAME_HEADER_SIZE;
        &self.bytes[at..at + SIZE]
    }
}

/// What SQLite believes to have written.
struct Writer<'a> {
    order: &'a Order,
    /// Frames that are published.
    base: u32,
    /// Page and image of each frame after them.
    frames: Vec<(u32, [u8; SIZE])>,
    /// How many frames after them have had a header, be they rolled back.
    headers: usize,
    /// Frames written in all.
    written: u32,
}

fn offset(frame: u32) -> u64 {
    frame_offset(FrameNo(frame), PageSize::new(SIZE as u32).expect("a valid page size"))
}

/// Checks one input.
pub fn run(data: &[u8]) {
    if let Ok(scenario) = Scenario::arbitrary(&mut Unstructured::new(data)) {
        follow(&scenario);
    }
}

fn follow(scenario: &Scenario) {
    let mut file = File::new(Salts([1; 8]));
    let published = u32::from(scenario.published % 8);
    for frame in 1..=published {
        let data = [frame as u8; SIZE];
        let (header, sum) = file.header(frame, frame, u32::from(frame == published) * 8, &data);
        file.write(offset(frame), &header);
        file.write(offset(frame) + FRAME_HEADER_SIZE as u64, &data);
        file.sums.push(sum);
    }
    let mut capture =
        Capture::new(PageSize::new(SIZE as u32).expect("a valid page size"), FrameNo(published), file.salts);
    let mut writer =
        Writer { order: &scenario.order, base: published, frames: Vec::new(), headers: 0, written: 0 };
    for step in scenario.steps.iter().take(48) {
        match *step {
            Step::Spill { page, fill } => {
                let page = u32::from(page % 24) + 1;
                assert_eq!(writer.write(&mut capture, &mut file, (page, fill), 0), Ok(None));
            }
            Step::Again { frame, fill } => {
                if let Some(n) = usize::from(frame).checked_rem(writer.frames.len()) {
                    let at = offset(writer.base + n as u32 + 1) + FRAME_HEADER_SIZE as u64;
                    let data = [fill; SIZE];
                    assert_eq!(capture.write(at, &data), Ok(Action::Forward));
                    file.write(at, &data);
                    writer.frames[n].1 = data;
                }
            }
            Step::RollBackTo { frame } => {
                let to = usize::from(frame) % (writer.frames.len() + 1);
                writer.frames.truncate(to);
                file.sums.truncate((writer.base as usize) + to + 1);
            }
            Step::Restart => {
                if writer.frames.is_empty() {
                    let salts = Salts([file.salts.0[0].wrapping_add(1); 8]);
                    let fresh = File::new(salts);
                    assert_eq!(capture.write(0, &fresh.bytes), Ok(Action::Forward));
                    file.write(0, &fresh.bytes);
                    (file.salts, file.sums, writer.base, writer.headers) = (salts, fresh.sums, 0, 0);
                }
            }
            Step::Commit { page, fill, size } => {
                let (page, size) = (u32::from(page % 24) + 1, u32::from(size % 32) + 1);
                let before = file.last_commit();
                let commit = match writer.write(&mut capture, &mut file, (page, fill), size) {
                    Ok(commit) => commit.expect("it is the commit frame"),
                    Err(CaptureError::Order(_)) if matches!(scenario.order, Order::Mixed(_)) => return,
                    Err(error) => panic!("SQLite writes so: {error}"),
                };
                let (base, frames) = (writer.base, &writer.frames);
                assert_eq!(file.last_commit(), before, "the commit is invisible until it is published");
                let last = base + frames.len() as u32;
                let mut expected = BTreeMap::new();
                for (n, (page, image)) in frames.iter().enumerate().filter(|(_, frame)| frame.0 <= size) {
                    let frame = base + n as u32 + 1;
                    assert_eq!(file.page(frame), image, "the file has what SQLite wrote");
                    expected.insert(PageNo(*page), FrameNo(frame));
                }
                assert_eq!(commit.pages, expected.into_iter().collect::<Vec<_>>());
                assert_eq!((commit.db_size, commit.frame, commit.salts), (size, FrameNo(last), file.salts));
                if scenario.refused {
                    return; // SQLite rolls back; the next writer begins after what is published.
                }
                publish(&mut capture, &mut file, base, frames, size);
                assert_eq!(file.last_commit(), last, "the commit is visible");
                return;
            }
            Step::Odd { offset, len } => {
                let at = u64::from(offset);
                let data = vec![0xa5; usize::from(len)];
                let protected = HEADER_SIZE as u64..self::offset(writer.base + 1);
                if capture.write(at, &data).is_ok() {
                    assert!(!protected.contains(&at) && at > 0, "a published frame is overwritten");
                }
                // SQLite's own writes don't continue from there.
                return;
            }
        }
    }
}

impl Writer<'_> {
    /// Writes one frame as SQLite does, and returns the transaction that it completes.
    fn write(
        &mut self,
        capture: &mut Capture,
        file: &mut File,
        (page, fill): (u32, u8),
        commit: u32,
    ) -> Result<Option<Commit>, CaptureError> {
        let page_first = match self.order {
            Order::Header => false,
            Order::Page => true,
            Order::Mixed(bits) => {
                let is_again = commit > 0 && self.frames.len() < self.headers;
                bits >> (if is_again { 0 } else { self.written % 64 }) & 1 == 1
            }
        };
        let frame = self.base + self.frames.len() as u32 + 1;
        let data = [fill; SIZE];
        let (header, sum) = file.header(frame, page, commit, &data);
        self.frames.push((page, data));
        self.headers = self.headers.max(self.frames.len());
        self.written += 1;
        file.sums.push(sum);
        let header = (offset(frame), &header[..]);
        let page = (offset(frame) + FRAME_HEADER_SIZE as u64, &data[..]);
        let mut complete = None;
        for (at, bytes) in if page_first { [page, header] } else { [header, page] } {
            assert_eq!(complete, None, "it was complete before its last write");
            match capture.write(at, bytes)? {
                Action::Forward => {
                    assert!(commit == 0 || at == page.0, "the header passes");
                    file.write(at, bytes);
                }
                Action::Hold => assert!(commit > 0 && at == header.0),
                Action::Commit(commit) => {
                    file.write(at, bytes);
                    complete = Some(commit);
                }
                Action::HoldAndCommit(commit) => complete = Some(commit),
            }
        }
        assert_eq!(complete.is_some(), commit > 0);
        Ok(complete)
    }
}

/// Lets the commit through, and rewrites checksums as `walRewriteChecksums` does.
fn publish(capture: &mut Capture, file: &mut File, base: u32, frames: &[(u32, [u8; SIZE])], size: u32) {
    let (at, header) = capture.take_held().expect("it was held");
    assert_eq!(at, offset(base + frames.len() as u32));
    file.write(at, &header);
    file.sums.truncate(base as usize + 1);
    for (n, (page, image)) in frames.iter().enumerate() {
        let frame = base + n as u32 + 1;
        let commit = if n + 1 == frames.len() { size } else { 0 };
        let (header, sum) = file.header(frame, *page, commit, image);
        assert_eq!(capture.write(offset(frame), &header), Ok(Action::Forward), "all passes now");
        file.write(offset(frame), &header);
        file.sums.push(sum);
    }
    assert_eq!(capture.take_held(), None);
}
