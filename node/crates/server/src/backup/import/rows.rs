//! Parses delimited text (RFC 4180). A quoted field may contain separators, newlines and doubled quotes. The CSV
//! output of `quire shell` round-trips.
//!
//! The parser is hand-written because quoting distinguishes an empty string from NULL, and CSV crates don't report
//! whether a field was quoted.

use super::dialect::TextDialect;
use crate::backup::script::MAX_STATEMENT;
use std::io::{self, BufRead, ErrorKind, Read};
use std::str::Utf8Error;

/// The maximum number of fields in a row. This is a spreadsheet's maximum width, as an export may include empty
/// columns; a table has at most 2000 columns.
const MAX_FIELDS: usize = 16_384;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TextRow {
    /// The line on which the row begins, counted from 1.
    pub(super) line: u64,
    pub(super) fields: Vec<Field>,
}

/// The text between two separators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Field {
    pub(super) text: String,
    pub(super) is_quoted: bool,
}

impl Field {
    /// Whether the field is empty and unquoted.
    pub(super) fn is_empty(&self) -> bool {
        self.text.is_empty() && !self.is_quoted
    }
}

impl TextRow {
    /// Whether the row's line contains only whitespace.
    pub(super) fn is_blank(&self) -> bool {
        matches!(&self.fields[..], [only] if only.text.trim().is_empty() && !only.is_quoted)
    }
}

/// The parser's state within a field.
#[derive(Clone, Copy)]
enum FieldState {
    /// Nothing but spaces so far.
    Begin,
    Plain,
    /// Within quotes that open at this offset.
    Quoted(usize),
    /// After the quotes at these offsets.
    Closed(usize, usize),
}

pub(super) struct TextRows<R> {
    input: R,
    dialect: TextDialect,
    /// Lines read so far.
    lines: u64,
    /// Keeps UTF-16 without a byte-order mark from passing as UTF-8.
    pub(super) refuses_unquoted_nul: bool,
}

impl<R: BufRead> TextRows<R> {
    /// The input is UTF-8 without a byte-order mark.
    pub(super) fn new(input: R, dialect: TextDialect) -> TextRows<R> {
        TextRows { input, dialect, lines: 0, refuses_unquoted_nul: false }
    }

    /// The next row; `None` after the last.
    pub(super) fn next(&mut self) -> io::Result<Option<TextRow>> {
        let line = self.lines + 1;
        let bad = |why: &str| io::Error::new(ErrorKind::InvalidData, format!("line {line}: {why}"));
        let not_utf8 = |_: Utf8Error| {
            bad("this is not valid UTF-8; specify the encoding, such as --encoding windows-1252")
        };
        let mut bytes = Vec::new();
        let mut fields = Vec::new();
        let (mut begin, mut field) = (0, FieldState::Begin);
        let mut at = 0;
        loop {
            if at == bytes.len() {
                let remaining = (MAX_STATEMENT + 1).saturating_sub(bytes.len()) as u64;
                if self.input.by_ref().take(remaining).read_until(self.dialect.end, &mut bytes)? == 0 {
                    if let FieldState::Quoted(_) = field {
                        return Err(bad("a quoted field has no closing quote"));
                    }
                    if bytes.is_empty() {
                        return Ok(None);
                    }
                    break;
                }
                if bytes.len() > MAX_STATEMENT {
                    return Err(bad(&format!("a row has more than {} MiB", MAX_STATEMENT >> 20)));
                }
                self.lines += 1;
                continue;
            }
            let byte = bytes[at];
            field = match field {
                FieldState::Quoted(open) if byte == b'"' => FieldState::Closed(open, at),
                FieldState::Quoted(_) => field,
                _ if byte == self.dialect.end => break,
                _ if byte == 0 && self.refuses_unquoted_nul && self.dialect.separator != 0 => {
                    return Err(bad(
                        "there is a NUL character; specify the encoding, such as --encoding utf-16le, or utf-8 \
                         if the NUL is part of a value",
                    ));
                }
                _ if byte == self.dialect.separator && fields.len() + 1 == MAX_FIELDS => {
                    return Err(bad(&format!("a row has more than {MAX_FIELDS} fields")));
                }
                _ if byte == self.dialect.separator => {
                    fields.push(parse_field(&bytes[begin..at], begin, field).map_err(not_utf8)?);
                    begin = at + 1;
                    FieldState::Begin
                }
                FieldState::Begin if byte == b'"' => FieldState::Quoted(at),
                FieldState::Begin if byte == b' ' => field,
                FieldState::Begin | FieldState::Plain => FieldState::Plain,
                // A doubled quote.
                FieldState::Closed(open, closed) if byte == b'"' && at == closed + 1 => {
                    FieldState::Quoted(open)
                }
                FieldState::Closed(..) if matches!(byte, b' ' | b'\r') => field,
                // The quotes followed leading spaces, and more text follows them: treat the field as unquoted.
                FieldState::Closed(open, _) if open > begin => FieldState::Plain,
                FieldState::Closed(..) => {
                    return Err(bad("unexpected text after the quote that closes a field"));
                }
            };
            at += 1;
        }
        let mut last = &bytes[begin..at];
        while at < bytes.len() && last.ends_with(b"\r") {
            last = &last[..last.len() - 1];
        }
        fields.push(parse_field(last, begin, field).map_err(not_utf8)?);
        Ok(Some(TextRow { line, fields }))
    }
}

/// Parses the field at offset `begin`, and removes its quotes.
fn parse_field(bytes: &[u8], begin: usize, at: FieldState) -> Result<Field, Utf8Error> {
    Ok(match at {
        FieldState::Closed(open, closed) => {
            let inner = str::from_utf8(&bytes[open + 1 - begin..closed - begin])?;
            Field { text: inner.replace("\"\"", "\""), is_quoted: true }
        }
        _ => Field { text: str::from_utf8(bytes)?.to_owned(), is_quoted: false },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMAS: TextDialect = TextDialect { separator: b',', end: b'\n' };

    fn rows(text: &str, dialect: TextDialect) -> io::Result<Vec<(u64, Vec<String>)>> {
        let mut rows = TextRows::new(text.as_bytes(), dialect);
        let mut all = Vec::new();
        while let Some(row) = rows.next()? {
            all.push((row.line, row.fields.into_iter().map(|field| field.text).collect()));
        }
        Ok(all)
    }

    #[test]
    fn rows_and_fields() {
        let read = |text: &str| -> Vec<Vec<String>> {
            rows(text, COMMAS).unwrap().into_iter().map(|(_, fields)| fields).collect()
        };
        assert_eq!(read("a,b\n1,2\n"), [["a", "b"], ["1", "2"]]);
        assert_eq!(read("a,b\r\n1,2"), [["a", "b"], ["1", "2"]]);
        assert_eq!(read("a,\u{e9}\n,\n"), [["a", "\u{e9}"], ["", ""]]);
        assert_eq!(read("a,b\r\r\n1,\"2\"\r\r\n"), [["a", "b"], ["1", "2"]], "written as text twice");
        assert_eq!(read("\"a\" , \"b, c\"\n"), [["a", "b, c"]], "spaces around quotes");
        assert_eq!(read(" \"Tom\" said, b\n"), [[" \"Tom\" said", " b"]]);
        assert_eq!(read("\"a,\"\"b\"\"\",\"\"\n"), [["a,\"b\"", ""]]);
        assert_eq!(read("\"\"\"\",\"\"\"\"\"\"\n"), [["\"", "\"\""]]);
        assert_eq!(read("x\"y,5\" nail\n"), [["x\"y", "5\" nail"]], "a quote within a field is one");
        assert_eq!(read(""), [[""; 0]; 0]);
        assert_eq!(
            rows("\"a\r\nb\",1\n\n2\n", COMMAS).unwrap(),
            [(1, vec!["a\r\nb".into(), "1".into()]), (3, vec!["".into()]), (4, vec!["2".into()])]
        );
        let mac = TextDialect { end: b'\r', ..COMMAS };
        assert_eq!(
            rows("a,b\r\"x\ny\",2\r", mac).unwrap(),
            [(1, vec!["a".into(), "b".into()]), (2, vec!["x\ny".into(), "2".into()])]
        );
        assert_eq!(
            rows("a b|\"c|d\"\n", TextDialect { separator: b'|', ..COMMAS }).unwrap(),
            [(1, vec!["a b".into(), "c|d".into()])]
        );
    }

    #[test]
    fn quoted_and_blank_fields() {
        let row = |text: &str| TextRows::new(text.as_bytes(), COMMAS).next().unwrap().unwrap();
        assert!(row("\n").is_blank() && row("\r\n").is_blank());
        assert!(!row("\"\"\n").is_blank() && !row(",\n").is_blank());
        let quoted: Vec<bool> = row(",\"\",x,\"x\"").fields.iter().map(|field| field.is_quoted).collect();
        assert_eq!(quoted, [false, true, false, true]);
    }

    #[test]
    fn malformed_rows_are_rejected() {
        for (text, why) in [
            ("a\n\"b\nc", "line 2: a quoted field has no closing quote"),
            ("\"a\"b,c\n", "line 1: unexpected text after"),
            ("\"a\" \"\n", "line 1: unexpected text after"),
            ("\"a\"b\"\n", "line 1: unexpected text after"),
        ] {
            let message = rows(text, COMMAS).unwrap_err().to_string();
            assert!(message.starts_with(why), "{text:?}: {message}");
        }
        let mut rows = TextRows::new(&b"\xff\n"[..], COMMAS);
        assert_eq!(rows.next().unwrap_err().kind(), ErrorKind::InvalidData);
    }
}
