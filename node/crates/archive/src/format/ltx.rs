//! LTX files: the pages of a database that changed between two of its states. Big-endian.
//!
//! ```text
//!   0  "LTX1"
//!   4  u32    flags: 2, no LTX rolling checksums
//!   8  u32    page size
//!  12  u32    database size in pages
//!  16  u64    MIN, the first transaction in it; 1 in a snapshot
//!  24  u64    MAX, the last one
//!  32  u64    time of MAX, in milliseconds since 1970
//!  40  u64    0
//!  48  24 × 0 WAL position and salts, unused
//!  72  u64    node id, which is free for the writer's use: the database checksum after MAX
//!  80  20 × 0
//! 100  for each page, ascending: u32 number, u16 flags (1), u32 length, the page as an LZ4 block
//!      6 × 0
//!      for each page: its number, offset and length as varints; then 0
//!      u64    length of that index
//!      u64    0
//!      u64    CRC-64/GO-ISO of all this, with pages uncompressed; the highest bit is set
//! ```
//!
//! Source: the format's public description and sources (github.com/superfly/ltx, version 0.5). The page that holds SQLite's
//! locks, at 1 GiB, is left out.

use bytes::{Buf, BytesMut};
use crc_fast::{CrcAlgorithm, Digest};
use quire_vfs::format::checksum::DbChecksum;
use quire_vfs::format::{PageNo, PageSize};

const MAGIC: &[u8; 4] = b"LTX1";
/// Bytes before the first page.
pub(crate) const HEADER_SIZE: usize = 100;
const PAGE_HEADER_SIZE: usize = 10;
const TRAILER_SIZE: usize = 16;
const NO_CHECKSUM: u32 = 2;
const HAS_SIZE: u16 = 1;
const CHECKSUM_FLAG: u64 = 1 << 63;

/// The ways in which an LTX file can be corrupt.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LtxError {
    #[error("{0} bytes are too few for an LTX header")]
    ShortHeader(usize),
    #[error("it is not an LTX file")]
    Magic,
    #[error("{0} is not a valid page size")]
    PageSize(u32),
    #[error("invalid transaction range {min} to {max}")]
    Range { min: u64, max: u64 },
    #[error("invalid page {page} of {length} bytes after page {previous}")]
    PageHeader { page: u32, length: usize, previous: u32 },
    #[error(transparent)]
    Decompress(#[from] lz4_flex::block::DecompressError),
    #[error("a page decompresses to {0} bytes, which isn't the page size")]
    PageLength(usize),
    #[error("its page index is invalid")]
    Index,
    #[error("its checksum is wrong")]
    Checksum,
    #[error("it is truncated")]
    Truncated,
}

/// A file's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The database's page size.
    pub page_size: PageSize,
    /// Size of the database after `max`, in pages.
    pub pages: u32,
    /// The first transaction in the file; 1 in a snapshot.
    pub min: u64,
    /// The last transaction in the file.
    pub max: u64,
    /// When `max` was committed, in milliseconds since 1970.
    pub time: u64,
    /// The database's checksum after `max`.
    pub checksum: DbChecksum,
}

/// The page that SQLite locks and never uses.
pub(crate) fn lock_page(page_size: PageSize) -> PageNo {
    PageNo((1 << 30) / page_size.get() + 1)
}

impl Header {
    fn encode(&self) -> [u8; HEADER_SIZE] {
        let mut out = [0; HEADER_SIZE];
        out[..4].copy_from_slice(MAGIC);
        for (at, word) in [(4, NO_CHECKSUM), (8, self.page_size.get()), (12, self.pages)] {
            out[at..at + 4].copy_from_slice(&word.to_be_bytes());
        }
        for (at, word) in [(16, self.min), (24, self.max), (32, self.time), (72, self.checksum.0)] {
            out[at..at + 8].copy_from_slice(&word.to_be_bytes());
        }
        out
    }

    /// Decodes the header from the first bytes of a file.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Header, LtxError> {
        let Some(mut bytes) = bytes.get(..HEADER_SIZE) else {
            return Err(LtxError::ShortHeader(bytes.len()));
        };
        if !bytes.starts_with(MAGIC) {
            return Err(LtxError::Magic);
        }
        bytes.advance(4);
        let _flags = bytes.get_u32();
        let size = bytes.get_u32();
        let page_size = PageSize::new(size).ok_or(LtxError::PageSize(size))?;
        let (pages, min, max, time) = (bytes.get_u32(), bytes.get_u64(), bytes.get_u64(), bytes.get_u64());
        if min == 0 || min > max {
            return Err(LtxError::Range { min, max });
        }
        bytes.advance(32);
        Ok(Header { page_size, pages, min, max, time, checksum: DbChecksum(bytes.get_u64()) })
    }
}

fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 128 {
        out.push(number as u8 | 128);
        number >>= 7;
    }
    out.push(number as u8);
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0u64;
    for shift in (0..64).step_by(7) {
        let (&byte, rest) = bytes.split_first()?;
        *bytes = rest;
        number |= u64::from(byte & 127) << shift;
        if byte < 128 {
            return Some(number);
        }
    }
    None
}

/// Writes a file, page by page.
pub struct LtxEncoder {
    header: Header,
    digest: Digest,
    index: Vec<u8>,
    offset: u64,
    out: Vec<u8>,
    last: u32,
}

impl LtxEncoder {
    /// Starts a file with this header.
    pub fn new(header: Header) -> LtxEncoder {
        let digest = Digest::new(CrcAlgorithm::Crc64GoIso);
        let mut encoder = LtxEncoder { header, digest, index: vec![], offset: 0, out: vec![], last: 0 };
        encoder.put(&header.encode());
        encoder
    }

    fn put(&mut self, bytes: &[u8]) {
        self.digest.update(bytes);
        self.put_unhashed(bytes);
    }

    fn put_unhashed(&mut self, bytes: &[u8]) {
        self.offset += bytes.len() as u64;
        self.out.extend_from_slice(bytes);
    }

    /// Adds a page; page numbers must ascend. A page beyond the database's end is left out.
    pub fn page(&mut self, page: PageNo, image: &[u8]) {
        debug_assert!(page.0 > self.last && image.len() == self.header.page_size.bytes());
        if page.0 > self.header.pages || page == lock_page(self.header.page_size) {
            return;
        }
        self.last = page.0;
        let begin = self.offset;
        let block = lz4_flex::block::compress(image);
        let mut head = [0; PAGE_HEADER_SIZE];
        head[..4].copy_from_slice(&page.0.to_be_bytes());
        head[4..6].copy_from_slice(&HAS_SIZE.to_be_bytes());
        head[6..].copy_from_slice(&(block.len() as u32).to_be_bytes());
        self.put(&head);
        self.digest.update(image);
        self.put_unhashed(&block);
        for number in [u64::from(page.0), begin, self.offset - begin] {
            put_varint(&mut self.index, number);
        }
    }

    /// Takes the bytes that were added since the last call.
    pub fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.out)
    }

    /// Writes the page index and the trailer, and returns the bytes that were not taken yet.
    pub fn finish(mut self) -> Vec<u8> {
        self.put(&[0; 6]);
        let mut index = std::mem::take(&mut self.index);
        index.push(0);
        let length = index.len() as u64;
        self.put(&index);
        self.put(&length.to_be_bytes());
        self.put(&[0; 8]);
        let checksum = CHECKSUM_FLAG | self.digest.finalize();
        self.out.extend_from_slice(&checksum.to_be_bytes());
        self.out
    }
}

/// Decodes a file incrementally.
pub(crate) struct LtxDecoder {
    header: Option<Header>,
    digest: Digest,
    buffer: BytesMut,
    pages_done: bool,
    last: u32,
    image: Vec<u8>,
}

impl Default for LtxDecoder {
    fn default() -> LtxDecoder {
        let digest = Digest::new(CrcAlgorithm::Crc64GoIso);
        LtxDecoder {
            header: None,
            digest,
            buffer: BytesMut::new(),
            pages_done: false,
            last: 0,
            image: vec![],
        }
    }
}

impl LtxDecoder {
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// The file's header, once it is buffered.
    pub(crate) fn header(&mut self) -> Result<Option<Header>, LtxError> {
        if self.header.is_none() && self.buffer.len() >= HEADER_SIZE {
            let head = self.buffer.split_to(HEADER_SIZE);
            self.header = Some(Header::decode(&head)?);
            self.digest.update(&head);
        }
        Ok(self.header)
    }

    /// The next page, once it is fully buffered.
    pub(crate) fn page(&mut self) -> Result<Option<(PageNo, &[u8])>, LtxError> {
        let Some(header) = self.header()? else { return Ok(None) };
        if self.pages_done || self.buffer.len() < 6 {
            return Ok(None);
        }
        if self.buffer[..6] == [0; 6] {
            self.pages_done = true;
            return Ok(None);
        }
        if self.buffer.len() < PAGE_HEADER_SIZE {
            return Ok(None);
        }
        let mut head = &self.buffer[..PAGE_HEADER_SIZE];
        let (page, _flags, length) = (head.get_u32(), head.get_u16(), head.get_u32() as usize);
        let max_length = lz4_flex::block::get_maximum_output_size(header.page_size.bytes());
        if page <= self.last || page > header.pages || length > max_length {
            return Err(LtxError::PageHeader { page, length, previous: self.last });
        }
        if self.buffer.len() < PAGE_HEADER_SIZE + length {
            return Ok(None);
        }
        let frame = self.buffer.split_to(PAGE_HEADER_SIZE + length);
        self.image = decompress(&frame[PAGE_HEADER_SIZE..], header.page_size)?;
        self.digest.update(&frame[..PAGE_HEADER_SIZE]);
        self.digest.update(&self.image);
        self.last = page;
        Ok(Some((PageNo(page), &self.image)))
    }

    /// Verifies the file's checksum. Call this after all input was read.
    pub(crate) fn finish(mut self) -> Result<(), LtxError> {
        if !self.pages_done || self.buffer.len() < 8 {
            return Err(LtxError::Truncated);
        }
        let checksum = self.buffer.split_off(self.buffer.len() - 8).get_u64();
        self.digest.update(&self.buffer);
        match checksum == CHECKSUM_FLAG | self.digest.finalize() {
            true => Ok(()),
            false => Err(LtxError::Checksum),
        }
    }
}

/// Decodes one page frame into its number and its image.
pub(crate) fn read_frame(frame: &[u8], page_size: PageSize) -> Result<(PageNo, Vec<u8>), LtxError> {
    let Some((mut head, block)) = frame.split_at_checked(PAGE_HEADER_SIZE) else {
        return Err(LtxError::Truncated);
    };
    Ok((PageNo(head.get_u32()), decompress(block, page_size)?))
}

fn decompress(block: &[u8], page_size: PageSize) -> Result<Vec<u8>, LtxError> {
    let image = lz4_flex::block::decompress(block, page_size.bytes())?;
    match image.len() == page_size.bytes() {
        true => Ok(image),
        false => Err(LtxError::PageLength(image.len())),
    }
}

/// The location of a page in a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PageLocation {
    pub page: PageNo,
    pub offset: u64,
    pub length: u32,
}

/// The size of a file's tail: the length of the page index, followed by the trailer.
pub(crate) const TAIL_SIZE: usize = 8 + TRAILER_SIZE;

/// Reads the length of the page index from a file's tail.
pub(crate) fn index_size(tail: &[u8]) -> Result<u64, LtxError> {
    tail.first_chunk::<8>().map(|bytes| u64::from_be_bytes(*bytes)).ok_or(LtxError::Truncated)
}

pub(crate) fn read_index(mut bytes: &[u8]) -> Result<Vec<PageLocation>, LtxError> {
    let mut all = Vec::new();
    loop {
        let mut next = || varint(&mut bytes).ok_or(LtxError::Index);
        let page = next()?;
        if page == 0 {
            return Ok(all);
        }
        let (offset, length) = (next()?, next()?);
        let (Ok(page), Ok(length)) = (u32::try_from(page), u32::try_from(length)) else {
            return Err(LtxError::Index);
        };
        all.push(PageLocation { page: PageNo(page), offset, length });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    type Pages = Vec<(u32, Vec<u8>)>;

    fn header(pages: u32) -> Header {
        let page_size = PageSize::new(512).unwrap();
        Header { page_size, pages, min: 5, max: 9, time: 1_700_000_000_123, checksum: DbChecksum(77) }
    }

    fn encode(header: Header, pages: &[(u32, Vec<u8>)]) -> Vec<u8> {
        let mut encoder = LtxEncoder::new(header);
        let mut out = Vec::new();
        for (page, image) in pages {
            encoder.page(PageNo(*page), image);
            out.extend(encoder.take());
        }
        out.extend(encoder.finish());
        out
    }

    /// Decodes a file from chunks of this size.
    fn decode(bytes: &[u8], piece: usize) -> Result<(Header, Pages), LtxError> {
        let (mut decoder, mut pages) = (LtxDecoder::default(), vec![]);
        for piece in bytes.chunks(piece) {
            decoder.push(piece);
            while let Some((page, image)) = decoder.page()? {
                pages.push((page.0, image.to_vec()));
            }
        }
        let header = decoder.header()?.ok_or(LtxError::Truncated)?;
        decoder.finish()?;
        Ok((header, pages))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn files_are_read_as_they_were_written(
            pages in proptest::collection::btree_map(1u32..50, proptest::collection::vec(any::<u8>(), 512), 1..8),
            piece in 1usize..900,
            at in any::<proptest::sample::Index>(),
        ) {
            let pages: Vec<_> = pages.into_iter().collect();
            let mut bytes = encode(header(50), &pages);
            prop_assert_eq!(decode(&bytes, piece).unwrap(), (header(50), pages.clone()));

            let tail = &bytes[bytes.len() - TAIL_SIZE..];
            let end = bytes.len() - TAIL_SIZE;
            let locations = read_index(&bytes[end - index_size(tail).unwrap() as usize..end]).unwrap();
            for (location, (page, image)) in locations.iter().zip(&pages) {
                let frame = &bytes[location.offset as usize..][..location.length as usize];
                prop_assert_eq!(read_frame(frame, header(50).page_size).unwrap(), (PageNo(*page), image.clone()));
            }

            let at = at.index(bytes.len());
            prop_assert!(decode(&bytes[..at], piece).is_err());
            bytes[at] ^= 1;
            // A flipped bit may go unnoticed: the checksum covers the uncompressed pages, and LZ4 ignores some bits.
            if let Ok(read) = decode(&bytes, piece) {
                prop_assert_eq!(read, (header(50), pages), "a changed byte at {} is not noticed", at);
            }
        }

        #[test]
        fn arbitrary_bytes_cause_no_panic(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
            let _ = decode(&bytes, 64);
            let mut file = encode(header(3), &[(1, vec![1; 512])]);
            file.truncate(HEADER_SIZE);
            file.extend(&bytes);
            let _ = decode(&file, 64);
            let _ = read_index(&bytes);
        }
    }

    /// Litestream 0.5 has successfully restored the golden file.
    #[test]
    fn the_format_matches_the_golden_file() {
        let page_size = PageSize::new(512).unwrap();
        let header = Header { page_size, pages: 1, min: 1, max: 2, time: 3, checksum: DbChecksum(4) };
        assert_eq!(quire_node_util::text::hex(&encode(header, &[(1, vec![0; 512])])), GOLDEN);
    }

    const GOLDEN: &str = "4c5458310000000200000200000000010000000000000001000000000000000200000000000000030000000000000000\
        000000000000000000000000000000000000000000000000000000000000000400000000000000000000000000000000\
        000000000000000100010000000d1f000100ffe760000000000000000000000000016417000000000000000004000000\
        0000000000f584ae446f2e95ca";
}
