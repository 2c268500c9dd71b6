//! Writes JSON incrementally, compact or indented like Go's `json.Indent` with four spaces, so that no result
//! is kept as a tree.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quire_node_engine::db::memory::budget::{Exhausted, Reservation};
use rusqlite::types::ValueRef;
use serde::Serialize as _;
use std::convert::Infallible;
use std::io::Write;

/// The chunk size for long values. It is a multiple of 3, so that base64 needs no padding between chunks.
const CHUNK_BYTES: usize = 48 << 10;

/// Enough bytes and nesting depth for most responses.
const INITIAL_CAPACITY: usize = 256;
const INITIAL_DEPTH: usize = 8;

/// A document under construction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Json {
    /// Written bytes that the caller hasn't drained yet.
    pub out: Vec<u8>,
    pretty: bool,
    /// Whether each open container has an item.
    open: Vec<bool>,
    /// A key was written; its value follows.
    is_after_key: bool,
    /// The offset and message of the first `error` member.
    first_error: Option<(usize, String)>,
    memory: Reservation,
}

/// A position in a document.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mark {
    len: usize,
    depth: usize,
    has_items: bool,
}

impl Json {
    /// An empty document.
    pub(crate) fn new(pretty: bool) -> Json {
        Json {
            pretty,
            out: Vec::with_capacity(INITIAL_CAPACITY),
            open: Vec::with_capacity(INITIAL_DEPTH),
            is_after_key: false,
            first_error: None,
            memory: Reservation::default(),
        }
    }

    /// Counts the undrained bytes against the memory budget, in whole chunks.
    pub(super) fn reserve(&mut self) -> Result<(), Exhausted> {
        // Twice, as the buffer is copied when it grows.
        self.memory.resize(self.out.len() / CHUNK_BYTES * CHUNK_BYTES * 2)
    }

    /// The current position, for [`Json::reset`]. It is invalid once `out` has been drained.
    pub(crate) fn mark(&self) -> Mark {
        Mark {
            len: self.out.len(),
            depth: self.open.len(),
            has_items: self.open.last().copied().unwrap_or(false),
        }
    }

    /// Discards everything written after a mark.
    pub(crate) fn reset(&mut self, mark: Mark) {
        self.out.truncate(mark.len);
        self.first_error.take_if(|(offset, _)| *offset >= mark.len);
        self.open.truncate(mark.depth);
        if let Some(has_items) = self.open.last_mut() {
            *has_items = mark.has_items;
        }
        self.is_after_key = false;
    }

    fn newline(&mut self) {
        if self.pretty {
            self.out.push(b'\n');
            for _ in 0..self.open.len() {
                self.out.extend_from_slice(b"    ");
            }
        }
    }

    /// Writes the separator before a value.
    fn separate(&mut self) {
        if std::mem::take(&mut self.is_after_key) {
            return;
        }
        if let Some(has_items) = self.open.last_mut() {
            if std::mem::replace(has_items, true) {
                self.out.push(b',');
            }
            self.newline();
        }
    }

    pub(super) fn begin(&mut self, bracket: u8) {
        self.separate();
        self.out.push(bracket);
        self.open.push(false);
    }

    pub(super) fn end(&mut self, bracket: u8) {
        if self.open.pop() == Some(true) {
            self.newline();
        }
        self.out.push(bracket);
    }

    pub(crate) fn begin_object(&mut self) {
        self.begin(b'{');
    }

    pub(crate) fn end_object(&mut self) {
        self.end(b'}');
    }

    /// Opens an array.
    pub fn begin_array(&mut self) {
        self.begin(b'[');
    }

    /// Closes the innermost array.
    pub fn end_array(&mut self) {
        self.end(b']');
    }

    pub(crate) fn key(&mut self, key: &str) {
        self.separate();
        self.quote(key);
        self.out.push(b':');
        if self.pretty {
            self.out.push(b' ');
        }
        self.is_after_key = true;
    }

    // Writing to a vector can't fail, and JSON can represent every string and integer.
    fn quote(&mut self, text: &str) {
        let _ = serde_json::to_writer(&mut self.out, text);
    }

    pub(crate) fn string(&mut self, text: &str) {
        self.separate();
        self.quote(text);
    }

    pub(crate) fn null(&mut self) {
        self.separate();
        self.out.extend_from_slice(b"null");
    }

    pub(crate) fn bool(&mut self, value: bool) {
        self.separate();
        self.out.extend_from_slice(if value { b"true" } else { b"false" });
    }

    pub(crate) fn integer(&mut self, value: i64) {
        self.separate();
        let _ = serde_json::to_writer(&mut self.out, &value);
    }

    /// Writes a floating-point number. JSON has no infinities; they are written as SQLite writes them.
    pub(crate) fn real(&mut self, value: f64) {
        self.separate();
        match infinity(value) {
            Some(text) => self.out.extend_from_slice(text.as_bytes()),
            // Writing to a vector can't fail.
            None => drop(serde_json::to_writer(&mut self.out, &value)),
        }
    }

    /// Writes an SQLite value.
    pub fn value(&mut self, value: ValueRef<'_>, blob_array: bool) {
        let result: Result<(), Infallible> = self.value_in_chunks(value, blob_array, |_| Ok(()));
        result.unwrap_or_else(|never| match never {});
    }

    /// Like [`Json::value`], but calls `flush` between chunks, which may drain the written bytes. After an
    /// error, the document is incomplete; see [`Json::reset`].
    pub(crate) fn value_in_chunks<E>(
        &mut self,
        value: ValueRef<'_>,
        blob_array: bool,
        mut flush: impl FnMut(&mut Json) -> Result<(), E>,
    ) -> Result<(), E> {
        match value {
            ValueRef::Null => self.null(),
            ValueRef::Integer(value) => self.integer(value),
            ValueRef::Real(value) => self.real(value),
            ValueRef::Text(text) => {
                self.separate();
                self.out.push(b'"');
                for part in text.utf8_chunks() {
                    let mut rest = part.valid();
                    while !rest.is_empty() {
                        let mut end = rest.len().min(CHUNK_BYTES);
                        while !rest.is_char_boundary(end) {
                            end -= 1;
                        }
                        let (chunk, more) = rest.split_at(end);
                        self.string_fragment(chunk);
                        rest = more;
                        flush(self)?;
                    }
                    if !part.invalid().is_empty() {
                        self.string_fragment("\u{fffd}");
                    }
                }
                self.out.push(b'"');
            }
            ValueRef::Blob(bytes) if blob_array => {
                self.begin_array();
                for chunk in bytes.chunks(CHUNK_BYTES) {
                    chunk.iter().for_each(|&byte| self.integer(byte.into()));
                    flush(self)?;
                }
                self.end_array();
            }
            ValueRef::Blob(bytes) => {
                self.separate();
                self.out.push(b'"');
                for chunk in bytes.chunks(CHUNK_BYTES) {
                    base64(chunk, &mut self.out);
                    flush(self)?;
                }
                self.out.push(b'"');
            }
        }
        Ok(())
    }

    /// Writes a part of a string, escaped but without quotation marks.
    fn string_fragment(&mut self, text: &str) {
        struct UnquotedFormatter;
        impl serde_json::ser::Formatter for UnquotedFormatter {
            fn begin_string<W: ?Sized + Write>(&mut self, _: &mut W) -> std::io::Result<()> {
                Ok(())
            }
            fn end_string<W: ?Sized + Write>(&mut self, _: &mut W) -> std::io::Result<()> {
                Ok(())
            }
        }
        let _ = text.serialize(&mut serde_json::Serializer::with_formatter(&mut self.out, UnquotedFormatter));
    }

    /// Writes `"error":message`.
    pub(super) fn error(&mut self, message: &str) {
        self.first_error.get_or_insert_with(|| (self.out.len(), message.to_owned()));
        self.key("error");
        self.string(message);
    }

    /// The first message written by [`Json::error`] and not discarded since.
    pub(super) fn first_error(&self) -> Option<&str> {
        self.first_error.as_ref().map(|(_, message)| message.as_str())
    }

    /// Writes `"key":seconds`.
    pub(crate) fn seconds(&mut self, key: &str, time: std::time::Duration) {
        self.key(key);
        self.real(time.as_secs_f64());
    }

    /// Writes `"key":n`, unless `n` is 0.
    pub(crate) fn count(&mut self, key: &str, n: u64) {
        if n != 0 {
            self.key(key);
            let _ = write!(self.out, "{n}");
            self.is_after_key = false;
        }
    }
}

/// SQLite's literal for `value` if it is infinite.
pub(crate) fn infinity(value: f64) -> Option<&'static str> {
    let text = if value > 0.0 { "9e999" } else { "-9e999" };
    value.is_infinite().then_some(text)
}

/// Appends base64 with padding.
pub fn base64(bytes: &[u8], out: &mut Vec<u8>) {
    let start = out.len();
    out.resize(start + bytes.len().div_ceil(3) * 4, 0);
    // This can't fail, as `out` was just resized to fit.
    let _ = STANDARD.encode_slice(bytes, &mut out[start..]);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(json: Json) -> String {
        String::from_utf8(json.out).unwrap()
    }

    #[test]
    fn compact_and_pretty() {
        let write = |pretty| {
            let mut json = Json::new(pretty);
            json.begin_object();
            json.key("results");
            json.begin_array();
            json.begin_object();
            json.count("last_insert_id", 1);
            json.count("rows_affected", 0);
            json.key("a");
            json.begin_array();
            json.end_array();
            json.end_object();
            json.begin_object();
            json.end_object();
            json.end_array();
            json.key("s");
            json.string("a\"\n<é>");
            json.end_object();
            text(json)
        };
        assert_eq!(write(false), r#"{"results":[{"last_insert_id":1,"a":[]},{}],"s":"a\"\n<é>"}"#);
        let expected = "{\n    \"results\": [\n        {\n            \"last_insert_id\": 1,\n            \"a\": []\n        \
                        },\n        {}\n    ],\n    \"s\": \"a\\\"\\n<é>\"\n}";
        assert_eq!(write(true), expected);
    }

    #[test]
    fn values() {
        let mut json = Json::new(false);
        json.begin_array();
        let all = [
            ValueRef::Null,
            ValueRef::Integer(i64::MIN),
            ValueRef::Real(1.5),
            ValueRef::Real(f64::INFINITY),
            ValueRef::Text(b"x\xff"),
            ValueRef::Blob(b"\x00\x01"),
        ];
        all.into_iter().for_each(|value| json.value(value, false));
        json.value(ValueRef::Blob(b"\x00\xff"), true);
        json.end_array();
        assert_eq!(text(json), "[null,-9223372036854775808,1.5,9e999,\"x\u{fffd}\",\"AAE=\",[0,255]]");
    }

    #[test]
    fn long_values_are_written_completely_in_chunks() {
        let text = "aé\"\n€".repeat(CHUNK_BYTES / 3);
        let bytes = [text.as_bytes(), b"\xff", text.as_bytes()].concat();
        let mut drained = Vec::new();
        let mut json = Json::new(false);
        json.begin_array();
        for value in [ValueRef::Text(&bytes), ValueRef::Blob(&bytes)] {
            let mut peak = 0;
            let mut flush = |json: &mut Json| -> Result<(), Infallible> {
                peak = peak.max(json.out.len());
                drained.append(&mut json.out);
                Ok(())
            };
            json.value_in_chunks(value, false, &mut flush).unwrap();
            assert!(peak < 3 * CHUNK_BYTES, "{peak}");
        }
        json.end_array();
        drained.append(&mut json.out);
        let values: Vec<String> = serde_json::from_slice(&drained).unwrap();
        assert_eq!(values[0], format!("{text}\u{fffd}{text}"));
        assert_eq!(STANDARD.decode(&values[1]).unwrap(), bytes);
    }

    #[test]
    fn base64_of_all_lengths() {
        let encode = |text: &[u8]| {
            let mut out = Vec::new();
            base64(text, &mut out);
            String::from_utf8(out).unwrap()
        };
        assert_eq!(
            ["", "f", "fo", "foo", "foob"].map(|t| encode(t.as_bytes())),
            ["", "Zg==", "Zm8=", "Zm9v", "Zm9vYg=="]
        );
    }
}
