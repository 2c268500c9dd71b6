//! Writes values so that each reader can get them in the format that it requests.
//!
//! Events are formatted once, as the JSON of the default form. Where that form loses a value's type, a tag precedes
//! the value. Tags are control characters, which JSON never contains unescaped.
//!
//! | tag | followed by | default | on request |
//! |---|---|---|---|
//! | 1 | a BLOB, as a string in base64 | that string | `blob_array`: `[104,105]` |
//! | 2 | `"9e999"` or `"-9e999"` | that string | `exact`: the number |
//! | 3 | text that isn't UTF-8, as a string in base64 | the text with U+FFFD | `exact`: `{"text":BLOB}` |

use crate::sql::json::{Json, infinity};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quire_node_rowdiff::Value;
use quire_node_rowdiff::schema::value_ref;
use rusqlite::types::ValueRef;
use std::borrow::Cow;
use std::io;

const BLOB: u8 = 1;
const INFINITY: u8 = 2;
const INVALID_TEXT: u8 = 3;

/// The form in which a reader gets values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ValueFormat {
    /// Infinities are numbers, and text that isn't UTF-8 keeps its bytes.
    pub exact: bool,
    /// BLOBs are arrays of bytes.
    pub blob_array: bool,
}

/// Writes the value of the key that was just written, with its tag.
pub(super) fn write(json: &mut Json, value: &Value) {
    let (tag, value) = match value_ref(value) {
        blob @ ValueRef::Blob(_) => (Some(BLOB), blob),
        ValueRef::Text(text) if str::from_utf8(text).is_err() => (Some(INVALID_TEXT), ValueRef::Blob(text)),
        value => match value.as_f64().ok().and_then(infinity) {
            Some(text) => (Some(INFINITY), ValueRef::Text(text.as_bytes())),
            None => (None, value),
        },
    };
    json.out.extend(tag);
    json.value(value, false);
}

impl ValueFormat {
    /// Converts tagged JSON to JSON.
    pub fn render(self, tagged: &[u8]) -> io::Result<Cow<'_, [u8]>> {
        let malformed =
            || io::Error::new(io::ErrorKind::InvalidData, "the change feed has a malformed value");
        let (mut out, mut rest) = (Vec::new(), tagged);
        while let Some(at) = rest.iter().position(|byte| *byte <= INVALID_TEXT) {
            if out.is_empty() {
                out.reserve(tagged.len());
            }
            out.extend_from_slice(&rest[..at]);
            let string = rest[at + 1..].strip_prefix(b"\"").ok_or_else(malformed)?;
            let content = &string[..string.iter().position(|byte| *byte == b'"').ok_or_else(malformed)?];
            let end = at + content.len() + 3;
            let decoded = || STANDARD.decode(content).map_err(|_| malformed());
            let mut json = Json::default();
            json.out = out;
            match rest[at] {
                BLOB if self.blob_array => json.value(ValueRef::Blob(&decoded()?), true),
                INFINITY if self.exact => json.out.extend_from_slice(content),
                INVALID_TEXT if self.exact => {
                    json.begin_object();
                    json.key("text");
                    json.value(ValueRef::Blob(&decoded()?), self.blob_array);
                    json.end_object();
                }
                INVALID_TEXT => json.value(ValueRef::Text(&decoded()?), false),
                _ => json.out.extend_from_slice(&rest[at + 1..end]),
            }
            (out, rest) = (json.out, &rest[end..]);
        }
        if rest.len() == tagged.len() {
            return Ok(tagged.into());
        }
        out.extend_from_slice(rest);
        Ok(out.into())
    }
}
