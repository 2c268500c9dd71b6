//! B-tree pages, rows and values, as <https://sqlite.org/fileformat2.html> specifies them. `None` means that the
//! bytes are corrupt.

use bytes::Bytes;
use std::cmp::Ordering;

/// A b-tree page.
#[derive(Clone, Debug)]
pub(super) struct Page {
    bytes: Bytes,
    /// The offset of the page header, which on page 1 follows the database header.
    start: usize,
    /// The page size minus the reserved bytes at the end of the page.
    usable: usize,
    kind: u8,
    cells: usize,
}

const INDEX_INTERIOR: u8 = 2;
const TABLE_INTERIOR: u8 = 5;
const INDEX_LEAF: u8 = 10;
const TABLE_LEAF: u8 = 13;
/// SQLite accepts no page with fewer usable bytes.
pub(super) const MIN_USABLE_SIZE: usize = 480;

/// An item of a page: a child page or a row. Items are in key order.
pub(super) enum Item {
    Page(u32),
    Row(PageCell),
}

/// A row, or the part of it that is on its page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PageCell {
    /// 0 in a table without rowids.
    pub(super) rowid: i64,
    pub(super) local: Bytes,
    /// Size of the record in bytes, including its overflow pages.
    pub(super) size: usize,
    /// The first overflow page, or 0.
    pub(super) overflow: u32,
}

fn u16_at(bytes: &[u8], at: usize) -> Option<usize> {
    Some(u16::from_be_bytes(bytes.get(at..)?.first_chunk().copied()?).into())
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_be_bytes(bytes.get(at..)?.first_chunk().copied()?))
}

/// Reads a varint, and returns the offset after it.
fn varint(bytes: &[u8], at: usize) -> Option<(u64, usize)> {
    let mut value = 0;
    for n in 0..8 {
        let byte = *bytes.get(at + n)?;
        value = value << 7 | u64::from(byte & 0x7f);
        if byte < 0x80 {
            return Some((value, at + n + 1));
        }
    }
    Some((value << 8 | u64::from(*bytes.get(at + 8)?), at + 9))
}

impl Page {
    pub(super) fn new(number: u32, bytes: Bytes, usable: usize) -> Option<Page> {
        let start = if number == 1 { 100 } else { 0 };
        let (kind, cells) = (*bytes.get(start)?, u16_at(&bytes, start + 3)?);
        let is_known = [INDEX_INTERIOR, TABLE_INTERIOR, INDEX_LEAF, TABLE_LEAF].contains(&kind);
        (is_known && usable >= MIN_USABLE_SIZE).then_some(Page { bytes, start, usable, kind, cells })
    }

    pub(super) fn is_leaf(&self) -> bool {
        self.kind >= INDEX_LEAF
    }

    /// Whether the page belongs to an index, or to a table without rowids, which is stored like an index.
    pub(super) fn is_index(&self) -> bool {
        matches!(self.kind, INDEX_INTERIOR | INDEX_LEAF)
    }

    pub(super) fn items(&self) -> usize {
        match self.kind {
            TABLE_INTERIOR => self.cells + 1,
            INDEX_INTERIOR => 2 * self.cells + 1,
            _ => self.cells,
        }
    }

    pub(super) fn item(&self, n: usize) -> Option<Item> {
        match self.kind {
            TABLE_INTERIOR => self.child(n).map(Item::Page),
            INDEX_INTERIOR if n.is_multiple_of(2) => self.child(n / 2).map(Item::Page),
            INDEX_INTERIOR => self.row(self.cell(n / 2)? + 4).map(Item::Row),
            _ => self.row(self.cell(n)?).map(Item::Row),
        }
    }

    /// The `n`th child, if this is an interior page of a rowid table.
    pub(super) fn table_child(&self, n: usize) -> Option<u32> {
        (self.kind == TABLE_INTERIOR && n <= self.cells).then(|| self.child(n))?
    }

    /// Offset of a cell.
    fn cell(&self, n: usize) -> Option<usize> {
        u16_at(&self.bytes, self.start + if self.is_leaf() { 8 } else { 12 } + 2 * n)
    }

    fn child(&self, n: usize) -> Option<u32> {
        u32_at(&self.bytes, if n == self.cells { self.start + 8 } else { self.cell(n)? })
    }

    fn row(&self, at: usize) -> Option<PageCell> {
        let is_table = self.kind == TABLE_LEAF;
        let (size, at) = varint(&self.bytes, at)?;
        // SQLite limits a record to the maximum size of a value.
        let size = usize::try_from(size).ok().filter(|size| *size <= i32::MAX as usize)?;
        let (rowid, at) = if is_table { varint(&self.bytes, at)? } else { (0, at) };
        let max_local = if is_table { self.usable - 35 } else { (self.usable - 12) * 64 / 255 - 23 };
        let (local_size, overflow) = if size <= max_local {
            (size, 0)
        } else {
            let min_local = (self.usable - 12) * 32 / 255 - 23;
            let fit = min_local + (size - min_local) % (self.usable - 4);
            let local_size = if fit <= max_local { fit } else { min_local };
            (local_size, u32_at(&self.bytes, at + local_size).filter(|page| *page > 0)?)
        };
        let local = (at + local_size <= self.bytes.len()).then(|| self.bytes.slice(at..at + local_size))?;
        Some(PageCell { rowid: rowid as i64, local, size, overflow })
    }
}

/// A value in one of SQLite's storage classes. The derived order is not SQLite's.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Value {
    /// NULL.
    Null,
    /// A signed integer.
    Integer(i64),
    /// A floating-point number, as the bits of an `f64`.
    Real(u64),
    /// A UTF-8 string, which may contain invalid bytes that an app has stored.
    Text(Vec<u8>),
    /// A blob.
    Blob(Vec<u8>),
}

impl Value {
    /// A floating-point value. Negative zero becomes zero.
    pub fn real(number: f64) -> Value {
        Value::Real((number + 0.0).to_bits()) // -0.0 becomes 0.0, as in SQLite
    }

    /// The value's approximate size in memory.
    pub(super) fn size(&self) -> usize {
        size_of::<Value>()
            + match self {
                Value::Text(bytes) | Value::Blob(bytes) => bytes.len(),
                _ => 0,
            }
    }

    /// Compares values as SQLite does, with `text` as the collation for strings.
    pub(super) fn order(&self, other: &Value, text: impl Fn(&[u8], &[u8]) -> Ordering) -> Ordering {
        let rank = |value: &Value| match value {
            Value::Null => 0,
            Value::Integer(_) | Value::Real(_) => 1,
            Value::Text(_) => 2,
            Value::Blob(_) => 3,
        };
        // When compared with a real, distinct integers beyond 2^53 may count as equal. That is precise enough for
        // matching rows.
        let number = |value: &Value| match value {
            Value::Integer(number) => *number as f64,
            Value::Real(bits) => f64::from_bits(*bits),
            _ => 0.0,
        };
        match (self, other) {
            (Value::Integer(a), Value::Integer(b)) => a.cmp(b),
            (Value::Text(a), Value::Text(b)) => text(a, b),
            (Value::Blob(a), Value::Blob(b)) => a.cmp(b),
            _ => rank(self).cmp(&rank(other)).then(number(self).total_cmp(&number(other))),
        }
    }
}

/// A database's text encoding.
#[derive(Clone, Copy, Debug)]
pub(super) enum Encoding {
    Utf8,
    Utf16Le,
    Utf16Be,
}

impl Encoding {
    /// The encoding with this number in the database's header; an empty database has none.
    pub(super) fn new(number: u32) -> Option<Encoding> {
        match number {
            0 | 1 => Some(Encoding::Utf8),
            2 => Some(Encoding::Utf16Le),
            3 => Some(Encoding::Utf16Be),
            _ => None,
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Encoding::Utf8 => "UTF-8",
            Encoding::Utf16Le => "UTF-16le",
            Encoding::Utf16Be => "UTF-16be",
        }
    }

    /// Converts text to UTF-8. An unpaired surrogate is encoded as in WTF-8, so that different texts stay different.
    fn read(self, text: &[u8]) -> Vec<u8> {
        let unit = match self {
            Encoding::Utf8 => return text.to_vec(),
            Encoding::Utf16Le => u16::from_le_bytes,
            Encoding::Utf16Be => u16::from_be_bytes,
        };
        let mut out = Vec::with_capacity(text.len());
        for found in char::decode_utf16(text.chunks_exact(2).map(|pair| unit([pair[0], pair[1]]))) {
            match found.map_err(|error| error.unpaired_surrogate()) {
                Ok(letter) => out.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes()),
                Err(unit) => out.extend([0xed, 0x80 | (unit >> 6 & 0x3f) as u8, 0x80 | (unit & 0x3f) as u8]),
            }
        }
        out
    }
}

pub(super) fn record(bytes: &[u8], encoding: Encoding) -> Option<Vec<Value>> {
    let (header, mut at) = varint(bytes, 0)?;
    let header = usize::try_from(header).ok().filter(|header| *header <= bytes.len())?;
    let (mut values, mut body) = (Vec::new(), header);
    while at < header {
        let kind;
        (kind, at) = varint(bytes, at)?;
        let size = match kind {
            0 | 8 | 9 => 0,
            1..=4 => kind as usize,
            5 => 6,
            6 | 7 => 8,
            10 | 11 => return None,
            _ => usize::try_from((kind - 12) / 2).ok()?,
        };
        let data = bytes.get(body..body.checked_add(size)?)?;
        body += size;
        values.push(match kind {
            0 => Value::Null,
            7 => Value::real(f64::from_be_bytes(data.try_into().ok()?)),
            8 | 9 => Value::Integer(kind as i64 - 8),
            1..=6 => {
                let first = if data[0] < 0x80 { 0 } else { -1 };
                Value::Integer(data.iter().fold(first, |value, byte| value << 8 | i64::from(*byte)))
            }
            _ if kind % 2 == 0 => Value::Blob(data.to_vec()),
            _ => Value::Text(encoding.read(data)),
        });
    }
    Some(values)
}
