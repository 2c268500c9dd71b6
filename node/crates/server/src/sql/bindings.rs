//! The parameters of a statement, packed so that they take about as much memory as their JSON.
//!
//! Each item is a tag and a little-endian number. The tag's high half is the kind, and its low half the number's length.
//! For a name, a text or a BLOB, the number counts the bytes that follow. A name precedes its value.

use rusqlite::types::ValueRef;

const NULL: u8 = 0;
const INTEGER: u8 = 1;
const NEGATIVE: u8 = 2;
const REAL: u8 = 3;
const TEXT: u8 = 4;
const BLOB: u8 = 5;
const NAME: u8 = 6;

/// A value for a statement, positional or named.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Param<'a> {
    /// The parameter's name, without `:`, `@` or `$`.
    pub(crate) name: Option<&'a str>,
    /// The value to bind.
    pub value: ValueRef<'a>,
}

/// The values to bind to a statement, in order.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Bindings {
    packed: Vec<u8>,
    count: usize,
    named: usize,
}

impl Bindings {
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    pub(super) fn count_named(&self) -> usize {
        self.named
    }

    /// The size in memory.
    pub(super) fn size(&self) -> usize {
        self.packed.capacity()
    }

    pub(super) fn shrink_to_fit(&mut self) {
        self.packed.shrink_to_fit();
    }

    pub(crate) fn push(&mut self, Param { name, value }: Param<'_>) {
        if let Some(name) = name {
            self.put(NAME, name.len() as u64, name.as_bytes());
            self.named += 1;
        }
        match value {
            ValueRef::Null => self.put(NULL, 0, &[]),
            ValueRef::Integer(n @ 0..) => self.put(INTEGER, n as u64, &[]),
            ValueRef::Integer(n) => self.put(NEGATIVE, !n as u64, &[]),
            // The last bytes of a round number are zeros.
            ValueRef::Real(n) => self.put(REAL, n.to_bits().swap_bytes(), &[]),
            ValueRef::Text(text) => self.put(TEXT, text.len() as u64, text),
            ValueRef::Blob(bytes) => self.put(BLOB, bytes.len() as u64, bytes),
        }
        self.count += 1;
    }

    fn put(&mut self, kind: u8, number: u64, bytes: &[u8]) {
        let length = 8 - number.leading_zeros() as usize / 8;
        self.packed.push((kind << 4) | length as u8);
        self.packed.extend_from_slice(&number.to_le_bytes()[..length]);
        self.packed.extend_from_slice(bytes);
    }

    /// The parameters, in order.
    pub fn iter(&self) -> impl Iterator<Item = Param<'_>> {
        let mut rest = self.packed.as_slice();
        std::iter::from_fn(move || {
            let mut name = None;
            loop {
                let tag = *rest.split_off_first()?;
                let mut number = [0; 8];
                let length = usize::from(tag & 15);
                number[..length].copy_from_slice(rest.split_off(..length)?);
                let number = u64::from_le_bytes(number);
                let value = match tag >> 4 {
                    NULL => ValueRef::Null,
                    INTEGER => ValueRef::Integer(number as i64),
                    NEGATIVE => ValueRef::Integer(!number as i64),
                    REAL => ValueRef::Real(f64::from_bits(number.swap_bytes())),
                    TEXT => ValueRef::Text(rest.split_off(..number as usize)?),
                    BLOB => ValueRef::Blob(rest.split_off(..number as usize)?),
                    _ => {
                        name = str::from_utf8(rest.split_off(..number as usize)?).ok();
                        continue;
                    }
                };
                return Some(Param { name, value });
            }
        })
    }

    /// Converts each string that is an SQL BLOB literal, such as `x'6869'`, to that BLOB. rqlite does so, and some of
    /// its clients send BLOBs only in this way.
    pub fn convert_blob_literals(&mut self) {
        let literal = |param: Param<'_>| param.value.as_str().ok().and_then(blob_literal);
        if self.packed.contains(&b'\'') && self.iter().any(|param| literal(param).is_some()) {
            for param in std::mem::take(self).iter() {
                let bytes = literal(param);
                self.push(Param { value: bytes.as_deref().map_or(param.value, ValueRef::Blob), ..param });
            }
        }
    }
}

/// Parses a BLOB literal, such as `x'6869'`.
pub fn blob_literal(text: &str) -> Option<Vec<u8>> {
    let digits = text.trim().strip_prefix(['x', 'X'])?.strip_prefix('\'')?.strip_suffix('\'')?;
    hex::decode(digits).ok()
}
