//! A value from the JSON of a result, and the forms in which it is printed.
//!
//! BLOBs arrive as arrays of numbers (`blob_array`), which distinguishes them from text. Numbers keep the text
//! that the server wrote, so they lose no precision, and `9e999`, SQLite's infinity, is accepted.

use quire_node_server::sql::json::base64;
use quire_node_util::text;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Cell {
    Null,
    /// The 0 or 1 of a column that is declared BOOLEAN.
    Bool(bool),
    Number(String),
    Text(String),
    Blob(Vec<u8>),
}

impl Cell {
    /// Parses a JSON value.
    pub(super) fn parse(json: &str) -> Cell {
        let other = || Cell::Text(json.to_owned());
        match json.as_bytes().first() {
            Some(b'n') => Cell::Null,
            Some(b't') => Cell::Bool(true),
            Some(b'f') => Cell::Bool(false),
            Some(b'"') => serde_json::from_str(json).map_or_else(|_| other(), Cell::Text),
            Some(b'[') => serde_json::from_str(json).map_or_else(|_| other(), Cell::Blob),
            Some(b'-' | b'0'..=b'9') => Cell::Number(json.to_owned()),
            // An object, which no server sends.
            _ => other(),
        }
    }

    /// The value as plain text, with `null` for NULL.
    pub(super) fn text(&self, null: &str) -> String {
        match self {
            Cell::Null => null.to_owned(),
            Cell::Bool(value) => u8::from(*value).to_string(),
            Cell::Number(text) | Cell::Text(text) => text.clone(),
            Cell::Blob(bytes) => hex(bytes),
        }
    }

    /// The value as an SQL literal.
    pub(super) fn literal(&self) -> String {
        match self {
            Cell::Null => "NULL".into(),
            // CR and NUL need escaping: reading a script strips the CR of line endings, and NUL ends a string.
            Cell::Text(text) => {
                let mut sql = Vec::new();
                // Writing to a vector can't fail.
                let _ = quire_node_server::backup::dump::text(text.as_bytes(), &mut sql);
                String::from_utf8_lossy(&sql).into_owned()
            }
            other => other.text(""),
        }
    }

    pub(super) fn json(&self) -> String {
        match self {
            Cell::Null => "null".into(),
            Cell::Bool(value) => value.to_string(),
            Cell::Number(text) => text.clone(),
            Cell::Text(text) => quote_json(text),
            Cell::Blob(bytes) => {
                let mut out = b"\"".to_vec();
                base64(bytes, &mut out);
                out.push(b'"');
                String::from_utf8_lossy(&out).into_owned()
            }
        }
    }

    pub(super) fn is_number(&self) -> bool {
        matches!(self, Cell::Number(_) | Cell::Bool(_))
    }
}

pub(super) fn quote_json(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Formats bytes as a BLOB literal: `x'…'`.
pub(super) fn hex(bytes: &[u8]) -> String {
    format!("x'{}'", text::hex(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_in_all_forms() {
        for (json, text, literal, again) in [
            ("null", "~", "NULL", "null"),
            ("true", "1", "1", "true"),
            ("-9223372036854775808", "-9223372036854775808", "-9223372036854775808", "-9223372036854775808"),
            ("9e999", "9e999", "9e999", "9e999"),
            ("1.5", "1.5", "1.5", "1.5"),
            ("\"it's\\n\"", "it's\n", "'it''s\n'", "\"it's\\n\""),
            ("\"a\\u0000\"", "a\0", "CAST(X'6100' AS TEXT)", "\"a\\u0000\""),
            ("\"a\\r\\n\"", "a\r\n", "replace('a\\r\n','\\r',char(13))", "\"a\\r\\n\""),
            ("[0,255]", "x'00ff'", "x'00ff'", "\"AP8=\""),
            ("[]", "x''", "x''", "\"\""),
            ("{}", "{}", "'{}'", "\"{}\""),
        ] {
            let cell = Cell::parse(json);
            assert_eq!((&*cell.text("~"), &*cell.literal(), &*cell.json()), (text, literal, again), "{json}");
        }
        assert_eq!(Cell::parse("[256]"), Cell::Text("[256]".into()));
    }
}
