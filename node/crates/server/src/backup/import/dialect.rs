//! Detects the column separator and the row terminator of delimited text. A first line such as `sep=;`, which
//! spreadsheets understand, declares the separator. Otherwise the separator is the candidate that gives all rows the
//! same number of columns.

use super::rows::TextRows;

/// The candidate separators.
const SEPARATORS: [u8; 4] = [b',', b';', b'\t', b'|'];
/// The maximum number of rows that are sampled.
const MAX_SAMPLE_ROWS: usize = 500;

/// The column separator and row terminator of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TextDialect {
    /// An ASCII character that is neither a quote nor a line end.
    pub(super) separator: u8,
    /// The row terminator: `\n`, optionally preceded by `\r`, or `\r` alone, as in classic Mac OS.
    pub(super) end: u8,
}

/// The beginning of a text.
#[derive(Debug)]
pub(super) struct TextSample {
    pub(super) text: Vec<u8>,
    /// Whether the sample is the entire text.
    pub(super) is_complete: bool,
}

/// The result of detecting the separator in a sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Separator {
    /// Only this separator gives all rows the same number of columns.
    Certain(u8),
    /// No separator fits all rows; this one fits the most rows.
    Likely(u8),
    /// Both separators give all rows the same number of columns.
    Ambiguous(u8, u8),
    /// There is one column.
    None,
}

impl TextSample {
    /// The separator that a first line `sep=;` names.
    pub(super) fn declared(&self) -> Option<u8> {
        let line = self.text.split(|byte| matches!(byte, b'\r' | b'\n')).next()?;
        match line {
            [s, e, p, b'=', separator] if [*s, *e, *p].eq_ignore_ascii_case(b"sep") => Some(*separator),
            _ => None,
        }
    }

    /// Detects the row terminator.
    pub(super) fn end(&self) -> u8 {
        let is_end = |byte: &u8| matches!(byte, b'\r' | b'\n');
        let mut is_quoted = false;
        let first = self.text.iter().position(|byte| {
            is_quoted ^= *byte == b'"';
            !is_quoted && is_end(byte)
        });
        let terminator = &self.text[first.unwrap_or(self.text.len())..];
        let next = terminator.iter().find(|byte| **byte != b'\r');
        // The sample may end between `\r` and `\n`.
        let is_bare_cr = next.map_or(self.is_complete, |next| *next != b'\n');
        if terminator.first() == Some(&b'\r') && is_bare_cr { b'\r' } else { b'\n' }
    }

    /// Detects the column separator.
    pub(super) fn separator(&self, skip: u64) -> Separator {
        let end = self.end();
        let (mut sure, mut likely) = (Vec::new(), (0, 0, 0));
        for separator in SEPARATORS {
            let counts = self.counts(TextDialect { separator, end }, skip);
            // A row that can't be parsed counts as 0 columns.
            let widths = counts.iter().copied().filter(|columns| *columns > 1);
            let Some((rows, columns)) =
                widths.map(|n| (counts.iter().filter(|other| **other == n).count(), n)).max()
            else {
                continue;
            };
            if rows == counts.len() {
                sure.push(separator);
            }
            likely = likely.max((rows, columns, separator));
        }
        match (&sure[..], likely) {
            (&[one], _) => Separator::Certain(one),
            (&[one, other, ..], _) => Separator::Ambiguous(one, other),
            ([], (0, ..)) => Separator::None,
            ([], (.., separator)) => Separator::Likely(separator),
        }
    }

    /// The number of columns in each sampled row.
    fn counts(&self, dialect: TextDialect, skip: u64) -> Vec<usize> {
        let mut rows = TextRows::new(&self.text[..], dialect);
        let mut counts = Vec::new();
        for _ in 0..skip {
            if matches!(rows.next(), Ok(None)) {
                break;
            }
        }
        while counts.len() < MAX_SAMPLE_ROWS {
            match rows.next() {
                Ok(Some(row)) if row.is_blank() => {}
                Ok(Some(row)) => counts.push(row.fields.len()),
                Ok(None) => break,
                Err(_) => {
                    counts.push(0);
                    break;
                }
            }
        }
        // The sample's last row may be truncated.
        if !self.is_complete && counts.len() < MAX_SAMPLE_ROWS && counts.len() > 1 {
            counts.pop();
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(text: &str) -> TextSample {
        TextSample { text: text.into(), is_complete: true }
    }

    #[test]
    fn separators_are_detected() {
        use Separator::{Ambiguous, Certain, Likely, None};
        for (text, found) in [
            ("id,name\n1,a\n2,b\n", Certain(b',')),
            ("Name;Preis\nTee;4,50\nKaffee;3,20\n", Certain(b';')),
            ("a\tb c\n1,5\t2\n", Certain(b'\t')),
            ("a|b\r1|2\r", Certain(b'|')),
            ("id,note\n1,\"a;b\"\n2,c;d\n\n", Certain(b',')),
            ("\"a\",\"b;c\"\n\"1\",\"2;3\"\n", Certain(b',')),
            ("1,5;2,5\n3,5;4,5\n", Ambiguous(b',', b';')),
            ("Sales\n\nid;name\n1;a, b\n2;b\n", Likely(b';')),
            ("one\ntwo\n", None),
            ("", None),
        ] {
            assert_eq!(sample(text).separator(0), found, "{text}");
        }
        let cut = TextSample { text: b"a;b;c\n1;2;3\n4;".into(), is_complete: false };
        assert_eq!(cut.separator(0), Certain(b';'));
        assert_eq!(sample("Sales 2024, all\na;b\n1;2\n").separator(1), Certain(b';'));
    }

    #[test]
    fn line_ends_and_sep_lines_are_detected() {
        for (text, end) in [
            ("a\nb\r", b'\n'),
            ("a\r\nb", b'\n'),
            ("a\r\r\nb", b'\n'),
            ("a\rb\n", b'\r'),
            ("\"a\rb\"\nc", b'\n'),
            ("a\r", b'\r'),
            ("a", b'\n'),
        ] {
            assert_eq!(sample(text).end(), end, "{text:?}");
        }
        assert_eq!(sample("sep=;\r\na;b").declared(), Some(b';'));
        assert_eq!(sample("SEP=,\na,b").declared(), Some(b','));
        assert_eq!(sample("\"sep=;\"\n").declared(), None, "a text");
        assert_eq!(sample("sep=\t\na").declared(), Some(b'\t'));
        assert_eq!(sample("sep;x\n").declared(), None);
    }
}
