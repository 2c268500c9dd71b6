//! The format of a feed's file, `DIR/changes/ID/FIRST`, little-endian.
//!
//! ```text
//!  0  [u8;8]  "QUIRECHG"
//!  8  u32     version, 3
//! 12  u32     0
//! 16  u64     id of the database
//! 24  u64     FIRST: the entry after which the file begins, as in its name, which has 16 hexadecimal digits
//! 32  u32     crc32 of the bytes before
//! 36  records u32 length of what follows the checksum, u32 crc32 of that,
//!             u64 index, u64 milliseconds since 1970,
//!             u8 flags (bit 0: more of the transaction follows; the others: the `RecordKind`),
//!             u32 length of the table's name, the name, the same for its other name,
//!             and its events in tagged JSON (`values`), with commas between them
//! ```
//!
//! Each transaction has at least one record, even if no row has changed. A record has events of one table, so
//! that readers can skip tables.
//!
//! A reference has two u64 in place of events: the number of a file of [large rows](super::store::large), and an
//! offset in it.
//!
//! Version 2 has no references. The records of version 1 are those of kind 0. They have one name, whose length is a u16,
//! and plain JSON. A file of a later version may begin with such records.

use std::io;

const MAGIC: &[u8; 8] = b"QUIRECHG";
pub(super) const VERSION: u8 = 3;
/// Bytes before the first record.
pub(crate) const HEADER: u64 = 36;
/// Bytes before the part that a record's checksum covers.
pub(crate) const PREFIX: usize = 8;
const FIXED_FIELDS_LEN: usize = 17;
const MORE: u8 = 1;
/// The longest record whose length fits in the prefix.
const MAX_RECORD_BYTES: usize = u32::MAX as usize;

/// What a record holds, and which readers receive it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RecordKind {
    /// Changes in format version 1, which has no value types, column lists or rename views.
    Version1 = 0,
    #[default]
    Changes = 1,
    /// The changes of a renamed table, for readers of both names.
    Renamed = 2,
    /// A rename as a drop or a creation, for readers of `table` who don't read `other`.
    View = 3,
    /// Marks the preceding `View` records as incomplete: rows are missing.
    Truncated = 4,
    /// `Changes` that are changes of large rows. These are stored outside the segments.
    LargeRows = 5,
    /// Takes the place of a `LargeRows` record in a segment.
    Reference = 6,
}

/// Where a `LargeRows` record is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordLocation {
    pub(crate) file: u64,
    pub(crate) offset: u64,
}

impl RecordLocation {
    /// Of a record for which there was no room.
    pub(crate) const NOWHERE: RecordLocation = RecordLocation { file: u64::MAX, offset: 0 };
}

/// A part of what a transaction has changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FeedRecord {
    /// The transaction's entry.
    pub(crate) index: u64,
    /// The commit time, in milliseconds since 1970.
    pub(crate) time: u64,
    /// Whether more records of the transaction follow.
    pub(crate) more: bool,
    /// The table; empty if no row has changed.
    pub(crate) table: String,
    /// The other name of a renamed table.
    pub(crate) other: String,
    pub(crate) kind: RecordKind,
    /// The events in tagged JSON, with commas between them.
    pub(crate) events: Vec<u8>,
}

pub(crate) fn header(id: u64, first: u64) -> Vec<u8> {
    header_of_version(VERSION, id, first)
}

pub(crate) fn header_of_version(version: u8, id: u64, first: u64) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    out.extend_from_slice(&u32::from(version).to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&id.to_le_bytes());
    out.extend_from_slice(&first.to_le_bytes());
    out.extend_from_slice(&crc32fast::hash(&out).to_le_bytes());
    out
}

fn invalid(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

impl FeedRecord {
    /// A reference to this record.
    pub(crate) fn reference(&self, location: RecordLocation) -> FeedRecord {
        FeedRecord {
            kind: RecordKind::Reference,
            table: self.table.clone(),
            other: String::new(),
            events: [location.file, location.offset].map(u64::to_le_bytes).concat(),
            ..*self
        }
    }

    /// Where a reference leads.
    pub(crate) fn location(&self) -> io::Result<RecordLocation> {
        let ([file, offset], []) = self.events.as_chunks() else {
            return Err(invalid("a reference is malformed"));
        };
        Ok(RecordLocation { file: u64::from_le_bytes(*file), offset: u64::from_le_bytes(*offset) })
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) -> io::Result<()> {
        let too_long = |_| invalid("the name of a table is too long");
        let mut names = Vec::new();
        if self.kind == RecordKind::Version1 {
            names.extend(u16::try_from(self.table.len()).map_err(too_long)?.to_le_bytes());
            names.extend(self.table.as_bytes());
        } else {
            for name in [&self.table, &self.other] {
                names.extend(u32::try_from(name.len()).map_err(too_long)?.to_le_bytes());
                names.extend(name.as_bytes());
            }
        }
        let length = FIXED_FIELDS_LEN + names.len() + self.events.len();
        if length > MAX_RECORD_BYTES {
            return Err(invalid("a row is too large for a change feed record"));
        }
        let start = out.len();
        out.extend_from_slice(&(length as u32).to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&self.index.to_le_bytes());
        out.extend_from_slice(&self.time.to_le_bytes());
        out.push((self.kind as u8) << 1 | if self.more { MORE } else { 0 });
        out.extend_from_slice(&names);
        out.extend_from_slice(&self.events);
        let crc = crc32fast::hash(&out[start + PREFIX..]);
        out[start + 4..start + PREFIX].copy_from_slice(&crc.to_le_bytes());
        Ok(())
    }

    /// Length and checksum of a record.
    pub(crate) fn prefix(bytes: [u8; PREFIX]) -> (usize, u32) {
        let [a, b, c, d, e, f, g, h] = bytes;
        (u32::from_le_bytes([a, b, c, d]) as usize, u32::from_le_bytes([e, f, g, h]))
    }

    /// Decodes what follows the prefix; `None` if it is corrupt.
    pub(crate) fn decode(bytes: Vec<u8>, crc: u32) -> Option<FeedRecord> {
        (crc32fast::hash(&bytes) == crc).then(|| FeedRecord::parse(bytes))?
    }

    /// The same without the checksum, so `bytes` may end within the events.
    pub(super) fn parse(mut bytes: Vec<u8>) -> Option<FeedRecord> {
        let number = |at: usize| Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?));
        let (index, time, flags) = (number(0)?, number(8)?, *bytes.get(16)?);
        use RecordKind::{Changes, LargeRows, Reference, Renamed, Truncated, Version1, View};
        let kinds = [Version1, Changes, Renamed, View, Truncated, LargeRows, Reference];
        let kind = *kinds.get(usize::from(flags >> 1))?;
        let mut at = FIXED_FIELDS_LEN;
        let mut name = |width: usize| {
            let length =
                bytes.get(at..at + width)?.iter().rev().fold(0, |sum, byte| sum << 8 | usize::from(*byte));
            let name = bytes.get(at + width..)?.get(..length)?;
            at += width + length;
            String::from_utf8(name.to_vec()).ok()
        };
        let (table, other) = if kind == Version1 { (name(2)?, String::new()) } else { (name(4)?, name(4)?) };
        bytes.drain(..at);
        Some(FeedRecord { index, time, more: flags & MORE != 0, table, other, kind, events: bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_round_trips_and_a_truncated_one_is_rejected() {
        let (table, events) = ("t".to_owned(), b"{}".to_vec());
        let record = FeedRecord {
            index: 7,
            time: 9,
            more: true,
            table,
            other: "u".into(),
            kind: RecordKind::View,
            events,
        };
        let mut bytes = Vec::new();
        record.encode(&mut bytes).unwrap();
        let (length, crc) = FeedRecord::prefix(*bytes.first_chunk().unwrap());
        assert_eq!(length, bytes.len() - PREFIX);
        let body = bytes[PREFIX..].to_vec();
        assert_eq!(FeedRecord::decode(body.clone(), crc), Some(record));
        for end in 0..body.len() {
            assert_eq!(FeedRecord::decode(body[..end].to_vec(), crc), None);
        }
        assert_eq!(FeedRecord::decode(Vec::new(), crc32fast::hash(&[])), None);
        assert_eq!(header(1, 2).len() as u64, HEADER);
    }
}
