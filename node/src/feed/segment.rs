//! The bytes of a feed's file, `DIR/changes/ID/FIRST`, little-endian.
//!
//! ```text
//!  0  [u8;8]  "QUIRECHG"
//!  8  u32     version, 1
//! 12  u32     0
//! 16  u64     id of the database
//! 24  u64     FIRST: the entry after which the file begins, as in its name, which has 16 hexadecimal digits
//! 32  u32     crc32 of the bytes before
//! 36  records u32 length of what follows the checksum, u32 crc32 of that,
//!             u64 index, u64 milliseconds since 1970, u8 flags (1: more of the transaction follows),
//!             u16 length of the table's name, the name, and its events in JSON, with commas between them
//! ```
//!
//! Each transaction has at least one record, even if no row has changed. A record has events of one table, so
//! that readers can skip tables.

use std::io;

const MAGIC: &[u8; 8] = b"QUIRECHG";
const VERSION: u32 = 1;
/// Bytes before the first record.
pub(crate) const HEADER: u64 = 36;
/// Bytes before the part that a record's checksum covers.
pub(crate) const PREFIX: usize = 8;
const FIXED: usize = 19;
const MORE: u8 = 1;
/// The longest record: SQLite's longest row, which JSON makes at most six times as long, twice.
const LONGEST: usize = u32::MAX as usize;

/// A part of what a transaction has changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FeedRecord {
    /// The transaction's entry.
    pub(crate) index: u64,
    /// When it was committed, in milliseconds since 1970.
    pub(crate) time: u64,
    /// Another part follows.
    pub(crate) more: bool,
    /// The table; empty if no row has changed.
    pub(crate) table: String,
    /// The events in JSON, with commas between them.
    pub(crate) events: Vec<u8>,
}

pub(crate) fn header(id: u64, first: u64) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    out.extend_from_slice(&VERSION.to_le_bytes());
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
    pub(crate) fn encode(&self, out: &mut Vec<u8>) -> io::Result<()> {
        let length = FIXED + self.table.len() + self.events.len();
        let name = u16::try_from(self.table.len()).map_err(|_| invalid("the name of a table is too long"))?;
        if length > LONGEST {
            return Err(invalid("a row is too long"));
        }
        let start = out.len();
        out.extend_from_slice(&(length as u32).to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&self.index.to_le_bytes());
        out.extend_from_slice(&self.time.to_le_bytes());
        out.push(if self.more { MORE } else { 0 });
        out.extend_from_slice(&name.to_le_bytes());
        out.extend_from_slice(self.table.as_bytes());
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

    /// The rest of it, if it is whole.
    pub(crate) fn decode(mut bytes: Vec<u8>, crc: u32) -> Option<FeedRecord> {
        if crc32fast::hash(&bytes) != crc {
            return None;
        }
        let number = |at: usize| Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?));
        let (index, time, more) = (number(0)?, number(8)?, bytes.get(16)? & MORE != 0);
        let name = usize::from(u16::from_le_bytes(*bytes.get(17..)?.first_chunk()?));
        let table = String::from_utf8(bytes.get(FIXED..FIXED + name)?.to_vec()).ok()?;
        bytes.drain(..FIXED + name);
        Some(FeedRecord { index, time, more, table, events: bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_whole_or_nothing() {
        let (table, events) = ("t".to_owned(), b"{}".to_vec());
        let record = FeedRecord { index: 7, time: 9, more: true, table, events };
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
