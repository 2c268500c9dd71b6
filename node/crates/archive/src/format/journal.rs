//! Journals: individual transactions, as in the log. A zstd stream of records, little-endian:
//!
//! ```text
//!  0  u64  index of the entry
//!  8  u64  when it was committed, in milliseconds since 1970
//! 16  u64  the database's checksum after it
//! 24  u32  number of pieces: more than 1 in a large transaction
//!     for each piece: u32 length, and the bytes that `quire_vfs::format::transaction` describes
//! ```
//!
//! 28 zero bytes end the stream.

use bytes::{Buf, BytesMut};
use quire_vfs::format::checksum::DbChecksum;
use quire_vfs::format::transaction::Transaction;
use std::io::Write;

/// The compression level and window. The window is large, to match pages written megabytes earlier.
const ZSTD_LEVEL: i32 = 1;
const ZSTD_WINDOW_LOG: u32 = 22;
const HEAD_SIZE: usize = 28;
/// The maximum size of a valid piece.
const MAX_PIECE_BYTES: usize = 64 << 20;
/// Input bytes per decompression step, which bounds the output of one step.
const DECOMPRESS_STEP_BYTES: usize = 1 << 10;

/// The ways in which a journal can be corrupt.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JournalError {
    #[error(transparent)]
    Decompress(#[from] std::io::Error),
    #[error("invalid piece length {0}")]
    PieceLength(usize),
    #[error(transparent)]
    Transaction(#[from] quire_vfs::format::FormatError),
    #[error("transaction {0} has no pages")]
    NoPages(u64),
    #[error("unexpected data after the end marker")]
    TrailingData,
    #[error("it is truncated")]
    Truncated,
}

/// A transaction without its pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JournalRecord {
    /// The log index of the entry that committed the transaction.
    pub index: u64,
    /// The commit time, in milliseconds since 1970.
    pub time: u64,
    /// The database's checksum after the transaction.
    pub checksum: DbChecksum,
    /// The number of pieces that follow: more than 1 in a large transaction.
    pub pieces: u32,
}

/// Writes a journal incrementally: each record, followed by its pieces.
pub struct JournalEncoder(zstd::stream::write::Encoder<'static, Vec<u8>>);

impl JournalEncoder {
    /// Starts an empty journal. Fails if the compressor can't be initialized.
    pub fn new() -> std::io::Result<JournalEncoder> {
        let mut encoder = zstd::stream::write::Encoder::new(Vec::new(), ZSTD_LEVEL)?;
        encoder.window_log(ZSTD_WINDOW_LOG)?;
        encoder.include_checksum(true)?;
        Ok(JournalEncoder(encoder))
    }

    /// Begins a transaction; its pieces must follow.
    pub fn record(&mut self, record: &JournalRecord) -> std::io::Result<()> {
        let mut head = [0; HEAD_SIZE];
        for (at, word) in [(0, record.index), (8, record.time), (16, record.checksum.0)] {
            head[at..at + 8].copy_from_slice(&word.to_le_bytes());
        }
        head[24..].copy_from_slice(&record.pieces.to_le_bytes());
        self.0.write_all(&head)
    }

    /// Appends the next piece of the current transaction.
    pub fn piece(&mut self, body: &[u8]) -> std::io::Result<()> {
        self.0.write_all(&(body.len() as u32).to_le_bytes())?;
        self.0.write_all(body)
    }

    /// Takes the bytes that were added since the last call.
    pub fn take(&mut self) -> Vec<u8> {
        std::mem::take(self.0.get_mut())
    }

    /// Writes the end marker, and returns the bytes that were not taken yet.
    pub fn finish(mut self) -> std::io::Result<Vec<u8>> {
        self.0.write_all(&[0; HEAD_SIZE])?;
        self.0.finish()
    }
}

/// An item of a journal.
#[derive(Debug)]
pub(crate) enum JournalItem<'a> {
    /// A transaction begins.
    Record(JournalRecord),
    /// A piece of the current transaction: its raw bytes, and their decoded form.
    Piece(&'a [u8], Transaction<'a>),
}

/// Decodes a journal incrementally.
pub(crate) struct JournalDecoder {
    decoder: zstd::stream::write::Decoder<'static, Vec<u8>>,
    input: BytesMut,
    /// Decompressed bytes that weren't read yet.
    buffer: BytesMut,
    /// How many pieces of the current transaction are still to be read.
    pieces_left: u32,
    piece: BytesMut,
    has_ended: bool,
}

impl JournalDecoder {
    /// Creates a decoder without input.
    pub(crate) fn new() -> std::io::Result<JournalDecoder> {
        let mut decoder = zstd::stream::write::Decoder::new(Vec::new())?;
        decoder.window_log_max(ZSTD_WINDOW_LOG)?;
        let (input, buffer, piece) = (BytesMut::new(), BytesMut::new(), BytesMut::new());
        Ok(JournalDecoder { decoder, input, buffer, pieces_left: 0, piece, has_ended: false })
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    /// Decompresses one step. Returns false if no input is left.
    fn decompress(&mut self) -> Result<bool, JournalError> {
        if self.input.is_empty() {
            return Ok(false);
        }
        let chunk = self.input.split_to(self.input.len().min(DECOMPRESS_STEP_BYTES));
        self.decoder.write_all(&chunk)?;
        self.decoder.flush()?;
        let plain = self.decoder.get_mut();
        self.buffer.extend_from_slice(plain);
        plain.clear();
        Ok(true)
    }

    /// The size of the next piece with its length prefix, once that prefix is available.
    fn piece_size(&self) -> Result<Option<usize>, JournalError> {
        let Some(length) = self.buffer.first_chunk::<4>() else { return Ok(None) };
        let length = u32::from_le_bytes(*length) as usize;
        if length > MAX_PIECE_BYTES { Err(JournalError::PieceLength(length)) } else { Ok(Some(4 + length)) }
    }

    /// Whether the next item is fully buffered.
    pub(crate) fn is_ready(&mut self) -> Result<bool, JournalError> {
        loop {
            let needed = if self.pieces_left == 0 { Some(HEAD_SIZE) } else { self.piece_size()? };
            if needed.is_none_or(|needed| self.buffer.len() < needed) {
                if !self.decompress()? {
                    return Ok(false);
                }
                continue;
            }
            if self.has_ended {
                return Err(JournalError::TrailingData);
            }
            if self.pieces_left > 0 || self.buffer[..HEAD_SIZE] != [0; HEAD_SIZE] {
                return Ok(true);
            }
            self.buffer.advance(HEAD_SIZE);
            self.has_ended = true;
        }
    }

    /// Reads the next item, if it is complete.
    pub(crate) fn read(&mut self) -> Result<Option<JournalItem<'_>>, JournalError> {
        if !self.is_ready()? {
            return Ok(None);
        }
        if self.pieces_left > 0 {
            self.piece = self.piece_size()?.map(|size| self.buffer.split_to(size)).unwrap_or_default();
            self.piece.advance(4);
            self.pieces_left -= 1;
            let txn = Transaction::decode(&self.piece)?;
            return Ok(Some(JournalItem::Piece(&self.piece, txn)));
        }
        let mut head = self.buffer.split_to(HEAD_SIZE);
        let (index, time, checksum) = (head.get_u64_le(), head.get_u64_le(), DbChecksum(head.get_u64_le()));
        self.pieces_left = head.get_u32_le();
        if self.pieces_left == 0 {
            return Err(JournalError::NoPages(index));
        }
        Ok(Some(JournalItem::Record(JournalRecord { index, time, checksum, pieces: self.pieces_left })))
    }

    /// Checks that the journal is complete. Call this after all input was read.
    pub(crate) fn finish(&self) -> Result<(), JournalError> {
        match self.has_ended && self.buffer.is_empty() {
            true => Ok(()),
            false => Err(JournalError::Truncated),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quire_vfs::format::transaction::{TxnId, encode_head};
    use quire_vfs::format::{PageNo, PageSize};

    fn piece(fill: u8) -> Vec<u8> {
        let mut out = vec![];
        encode_head(&mut out, TxnId([fill; 16]), PageSize::new(512).unwrap(), 3, &[PageNo(2)], 0);
        out.extend_from_slice(&[fill; 512]);
        out
    }

    fn read(bytes: &[u8], piece: usize) -> Result<Vec<(u64, Vec<u8>)>, JournalError> {
        let (mut decoder, mut found) = (JournalDecoder::new().unwrap(), vec![]);
        for bytes in bytes.chunks(piece) {
            decoder.push(bytes);
            while let Some(next) = decoder.read()? {
                match next {
                    JournalItem::Record(record) => found.push((record.index, vec![])),
                    JournalItem::Piece(_, txn) => found.last_mut().unwrap().1.push(txn.images()[0]),
                }
            }
        }
        decoder.finish()?;
        Ok(found)
    }

    #[test]
    fn journals_are_read_as_they_were_written_or_refused() {
        let mut encoder = JournalEncoder::new().unwrap();
        let mut bytes = vec![];
        for (index, pieces) in [(7, 1), (9, 3), (10, 1)] {
            encoder.record(&JournalRecord { index, time: 1, checksum: DbChecksum(2), pieces }).unwrap();
            (0..pieces).for_each(|n| encoder.piece(&piece(n as u8)).unwrap());
            bytes.extend(encoder.take());
        }
        bytes.extend(encoder.finish().unwrap());
        let expected = vec![(7, vec![0]), (9, vec![0, 1, 2]), (10, vec![0])];
        for size in [1, 13, 4096] {
            assert_eq!(read(&bytes, size).unwrap(), expected);
        }
        for cut in 0..bytes.len() {
            let found = read(&bytes[..cut], 64);
            // Only the checksum may be missing.
            assert!(found.is_err() || cut + 4 >= bytes.len(), "cut at {cut}: {found:?}");
        }
        for at in 0..bytes.len() {
            let mut bytes = bytes.clone();
            bytes[at] ^= 0x10;
            let _ = read(&bytes, 64);
        }
    }
}
