//! Parses an environment file as systemd does; see `EnvironmentFile=` in `systemd.exec(5)`.
//!
//! A file is a sequence of entries. Each is a line, unless quotes or a backslash continue its value. systemd skips an entry
//! that it doesn't understand, and takes nothing from a file that assigns invalid text. Both happen silently.

use std::collections::BTreeMap;

/// A part of a file. All entries together are the file.
#[derive(Debug, PartialEq, Eq)]
pub struct EnvEntry<'a> {
    /// The number of its first line.
    pub line: usize,
    /// Its bytes, with the end of its last line.
    pub text: &'a [u8],
    /// What systemd makes of it.
    pub kind: EntryKind,
}

/// The meaning of a [`EnvEntry`].
#[derive(Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// A comment, or an empty line.
    Comment,
    /// `NAME=VALUE`.
    Assignment {
        /// Letters, digits and `_`.
        name: String,
        /// Without its quotes and escapes.
        value: String,
        /// Whether the file ends within its quotes.
        is_unclosed: bool,
    },
    /// Something else, such as `export NAME=VALUE`.
    Skipped,
    /// See [`InvalidText`].
    Invalid,
}

/// A file has a NUL byte, or an assignment that isn't UTF-8.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidText {
    /// The first such line.
    pub line: usize,
}

impl std::fmt::Display for InvalidText {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(to, "line {} is not UTF-8 text, so systemd ignores the whole file", self.line)
    }
}

impl EnvEntry<'_> {
    /// The variable that it sets.
    pub fn name(&self) -> Option<&str> {
        match &self.kind {
            EntryKind::Assignment { name, .. } => Some(name),
            _ => None,
        }
    }
}

/// The variables that a unit gets from a file.
pub fn variables(file: &[u8]) -> Result<BTreeMap<String, String>, InvalidText> {
    let mut variables = BTreeMap::new();
    for entry in entries(file) {
        match entry.kind {
            EntryKind::Assignment { name, value, .. } => _ = variables.insert(name, value),
            EntryKind::Invalid => return Err(InvalidText { line: entry.line }),
            EntryKind::Comment | EntryKind::Skipped => {}
        }
    }
    Ok(variables)
}

/// Splits a file into its entries.
pub fn entries(mut file: &[u8]) -> impl Iterator<Item = EnvEntry<'_>> {
    let mut next_line = 1;
    std::iter::from_fn(move || {
        if file.is_empty() {
            return None;
        }
        let (kind, rest) = first_entry(file);
        let (line, text) = (next_line, &file[..file.len() - rest.len()]);
        next_line += text.iter().filter(|byte| **byte == b'\n').count();
        file = rest;
        Some(EnvEntry { line, text, kind: if text.contains(&0) { EntryKind::Invalid } else { kind } })
    })
}

/// Returns the meaning of the first entry, and what follows it.
fn first_entry(file: &[u8]) -> (EntryKind, &[u8]) {
    let end = file.iter().position(|byte| b"\r\n".contains(byte)).map_or(file.len(), |at| at + 1);
    let (line, rest) = file.split_at(end);
    if let None | Some(b'#' | b';') = line.trim_ascii().first() {
        return (EntryKind::Comment, rest);
    }
    let Some(equals) = line.iter().position(|byte| *byte == b'=') else { return (EntryKind::Skipped, rest) };
    let (value, is_unclosed, rest) = first_value(&file[equals + 1..]);
    let kind = match (as_text(line[..equals].trim_ascii()), as_text(&value)) {
        (Some(name), Some(value)) if is_name(name) => {
            EntryKind::Assignment { name: name.into(), value: value.into(), is_unclosed }
        }
        (Some(_), Some(_)) => EntryKind::Skipped,
        _ => EntryKind::Invalid,
    };
    (kind, rest)
}

/// Returns the value at the beginning of a text, whether it lacks a closing quote, and what follows its line.
fn first_value(text: &[u8]) -> (Vec<u8>, bool, &[u8]) {
    // Quotes count only before the first unquoted character. `end` excludes trailing blanks.
    let (mut value, mut end, mut quote, mut is_unquoted) = (Vec::new(), 0, None, false);
    let mut bytes = text.iter();
    while let Some(&byte) = bytes.next() {
        match (quote, byte) {
            (None, b'\n' | b'\r') => break,
            (None, b' ' | b'\t') => {
                value.extend(is_unquoted.then_some(byte));
                continue;
            }
            (None, b'"' | b'\'') if !is_unquoted => quote = Some(byte),
            _ if quote == Some(byte) => {
                quote = None;
                continue;
            }
            (None, b'\\') => value.extend(bytes.next().filter(|next| !b"\r\n".contains(next))),
            (Some(b'"'), b'\\') => match bytes.next() {
                None | Some(b'\n') => {}
                Some(next @ (b'"' | b'\\' | b'`' | b'$')) => value.push(*next),
                Some(next) => value.extend([byte, *next]),
            },
            _ => value.push(byte),
        }
        (end, is_unquoted) = (value.len(), quote.is_none());
    }
    value.truncate(end);
    (value, quote.is_some(), bytes.as_slice())
}

/// systemd also refuses Unicode's noncharacters.
fn as_text(bytes: &[u8]) -> Option<&str> {
    let is_noncharacter = |c: char| matches!(c, '\u{fdd0}'..='\u{fdef}') || u32::from(c) & 0xfffe == 0xfffe;
    str::from_utf8(bytes).ok().filter(|text| !text.contains(is_noncharacter))
}

fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| !c.is_ascii_digit())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &[u8] =
        b"# A='\xe4\n;B=1\nexport C=1\nnothing\n D = a  \"b\" # $c \r\nE='a\n\\b' \"\\$\\c \"\nF=a\\\nb\\ \nG=1\nG=";

    /// `packaging/deb/service` compares such a file with what systemd makes of it.
    #[test]
    fn a_file_is_read_as_by_systemd() {
        let expected = [("D", "a  \"b\" # $c"), ("E", "a\n\\b$\\c "), ("F", "ab "), ("G", "")];
        assert_eq!(variables(FILE), Ok(expected.map(|(name, value)| (name.into(), value.into())).into()));
    }

    #[test]
    fn the_entries_are_the_whole_file() {
        for end in 0..=FILE.len() {
            assert_eq!(Vec::from_iter(entries(&FILE[..end]).map(|entry| entry.text)).concat(), &FILE[..end]);
        }
        let skipped = entries(FILE).filter(|entry| entry.kind == EntryKind::Skipped);
        assert_eq!(Vec::from_iter(skipped.map(|entry| entry.line)), [3, 4]);
    }

    #[test]
    fn invalid_text_voids_the_file() {
        for line in [&b"B=B\xe4ck"[..], b"export B=\xe4", b"#\0", "B=\u{ffff}".as_bytes()] {
            assert_eq!(variables(&[b"A='\n'\n", line].concat()), Err(InvalidText { line: 3 }));
        }
    }
}
