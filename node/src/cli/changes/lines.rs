//! The lines of `GET /db/changes`. A line holds a transaction, a part of a transaction, or only the index of the last
//! log entry that was read (a *mark*).

use serde::Deserialize;
use serde::de::IgnoredAny;
use std::io::{self, BufRead as _, BufReader, Read};

/// The fields of a line, without its events.
#[derive(Clone, Debug, Default, Deserialize, PartialEq)]
pub(super) struct LineHead {
    /// The log index.
    #[serde(default)]
    pub(super) index: u64,
    #[serde(default)]
    events: Option<IgnoredAny>,
    /// The transaction continues in the next line.
    #[serde(default)]
    pub(super) more: bool,
    #[serde(default)]
    pub(super) dropped: bool,
    /// The error that ends the response.
    #[serde(default)]
    pub(super) error: Option<String>,
    /// The HTTP status of the error, if it is not retryable.
    #[serde(default)]
    pub(super) status: Option<u16>,
}

impl LineHead {
    /// The head of a line that only reports the last entry that was read.
    pub(super) fn mark(index: u64) -> LineHead {
        LineHead { index, ..LineHead::default() }
    }

    /// The head of a line with events. `more` is set if the next line continues the transaction.
    pub(super) fn part(index: u64, more: bool) -> LineHead {
        LineHead { events: Some(IgnoredAny), more, ..LineHead::mark(index) }
    }

    /// Whether the line only reports the last entry that was read.
    pub(super) fn is_mark(&self) -> bool {
        self.events.is_none()
    }
}

/// A callback that receives a line's parsed fields, and the line including its newline.
pub(super) type LineSink<'a> = &'a mut dyn FnMut(&LineHead, &[u8]) -> anyhow::Result<()>;

pub(super) struct Lines<R> {
    from: BufReader<R>,
    line: Vec<u8>,
}

impl<R: Read> Lines<R> {
    pub(super) fn new(from: R) -> Lines<R> {
        Lines { from: BufReader::new(from), line: Vec::new() }
    }

    /// Reads the next line. Returns `None` if there are no more complete lines.
    pub(super) fn next(&mut self) -> io::Result<Option<(LineHead, &[u8])>> {
        self.line.clear();
        self.from.read_until(b'\n', &mut self.line)?;
        if !self.line.ends_with(b"\n") {
            return Ok(None);
        }
        Ok(Some((serde_json::from_slice(&self.line)?, &self.line)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_that_was_cut_off_is_none() {
        let text = "{\"index\":7,\"commit_timestamp\":1,\"events\":[{\"op\":\"READ\"}],\"more\":true}\n{\"index\":7}\n{\"index\":8";
        let mut lines = Lines::new(text.as_bytes());
        let (head, line) = lines.next().unwrap().unwrap();
        assert!(head.more && !head.is_mark() && line.ends_with(b"\"more\":true}\n"), "{head:?}");
        let (head, _) = lines.next().unwrap().unwrap();
        assert!(head.is_mark() && head.index == 7);
        assert!(lines.next().unwrap().is_none());
        assert!(Lines::new(&b"<html>\n"[..]).next().is_err());
    }
}
