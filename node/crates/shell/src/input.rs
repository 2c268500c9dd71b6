//! Splits lines into statements and dot commands. A statement may span lines, and ends by the rules of
//! `sqlite3_complete`. A dot command is a line that begins with a dot while no statement is open, and `#` begins a
//! comment there.

use quire_node_server::backup::script::MAX_STATEMENT;
use quire_node_server::sql::splitter::Splitter;
use quire_node_util::text::{CONVERT_HINT, NUL_HINT};
use std::io::{self, BufRead, ErrorKind, Read};

/// Standard input, an argument, or a file of `.read`.
pub(super) type ShellInput = Box<dyn BufRead + Send>;

/// A statement or a dot command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct InputItem {
    pub(super) is_dot: bool,
    pub(super) text: String,
    /// The line on which it begins, counted from 1.
    pub(super) line: u64,
}

#[derive(Debug, Default)]
pub(super) struct InputBuffer {
    splitter: Splitter,
    /// The statement so far.
    pub(super) text: String,
    /// The number of lines read.
    pub(super) lines: u64,
    /// The line on which the open statement begins.
    pub(super) start_line: u64,
    /// Whether statements are discarded until a line ends between two of them.
    is_skipping: bool,
}

impl InputBuffer {
    /// Adds one or more lines, without the final newline, and returns the completed items.
    pub(super) fn take(&mut self, lines: &str) -> Vec<InputItem> {
        let mut items = Vec::new();
        for line in lines.split('\n') {
            self.lines += 1;
            if self.text.is_empty() && line.starts_with('#') {
                continue;
            }
            if self.text.is_empty() && line.starts_with('.') {
                items.push(InputItem { is_dot: true, text: line.trim_end().to_owned(), line: self.lines });
                continue;
            }
            self.line(line, &mut items);
        }
        items
    }

    fn line(&mut self, line: &str, items: &mut Vec<InputItem>) {
        let mut from = 0;
        for (at, byte) in line.bytes().enumerate() {
            if self.splitter.feed(byte) {
                self.add(&line[from..=at]);
                from = at + 1;
                let text = std::mem::take(&mut self.text);
                if !self.is_skipping {
                    items.push(InputItem { is_dot: false, text, line: self.start_line });
                }
            }
        }
        self.splitter.feed(b'\n');
        self.add(&line[from..]);
        if self.splitter.is_between_statements() {
            self.clear();
        } else if !self.text.is_empty() {
            self.text.push('\n');
        }
    }

    fn add(&mut self, text: &str) {
        if self.text.is_empty() {
            self.start_line = self.lines;
            self.text.push_str(text.trim_start());
        } else {
            self.text.push_str(text);
        }
    }

    /// Whether a statement or a comment is still open.
    pub(super) fn is_open(&self) -> bool {
        !self.text.is_empty()
    }

    /// Discards the open statement once it is complete, and those that follow it on its last line. `sqlite3` would run them
    /// together with the current line. Returns whether one is open.
    pub(super) fn skip_open_statement(&mut self) -> bool {
        self.is_skipping = self.is_open();
        self.is_skipping
    }

    /// The delimiter that must be closed before a semicolon can end the statement: a quote, or the end of a
    /// comment.
    pub(super) fn pending_delimiter(&self) -> &'static str {
        self.splitter.pending_delimiter()
    }

    /// Takes the unterminated statement at the end of the input.
    pub(super) fn rest(&mut self) -> Option<InputItem> {
        let (text, line) = (std::mem::take(&mut self.text), self.start_line);
        let is_wanted = !self.is_skipping && !text.trim().is_empty();
        self.clear();
        is_wanted.then_some(InputItem { is_dot: false, text, line })
    }

    pub(super) fn clear(&mut self) {
        self.text.clear();
        self.splitter = Splitter::default();
        self.is_skipping = false;
    }
}

/// Reads a line without its line ending; `None` at the end of the input. Fails if the line is longer than a statement
/// may be.
pub(super) fn read_line(input: &mut dyn BufRead) -> io::Result<Option<String>> {
    let mut line = Vec::new();
    if input.take(MAX_STATEMENT as u64 + 1).read_until(b'\n', &mut line)? == 0 {
        return Ok(None);
    }
    if line.len() > MAX_STATEMENT {
        let why = format!("a line has more than {} MiB", MAX_STATEMENT >> 20);
        return Err(io::Error::new(ErrorKind::InvalidData, why));
    }
    if line.last() == Some(&b'\n') {
        line.pop();
    }
    if line.last() == Some(&b'\r') {
        line.pop();
    }
    let invalid = |why| io::Error::new(ErrorKind::InvalidData, why);
    if line.contains(&0) {
        return Err(invalid(format!("there is a NUL character; {NUL_HINT}")));
    }
    String::from_utf8(line).map(Some).map_err(|_| {
        invalid(format!(
            "this is not valid UTF-8; {CONVERT_HINT}. `quire restore` loads a dump byte for byte"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sql(text: &str, line: u64) -> InputItem {
        InputItem { is_dot: false, text: text.into(), line }
    }

    fn dot(text: &str, line: u64) -> InputItem {
        InputItem { is_dot: true, text: text.into(), line }
    }

    #[test]
    fn statements_over_lines_and_lines_with_statements() {
        let mut buffer = InputBuffer::default();
        assert_eq!(buffer.take("SELECT 1; SELECT 2;"), [sql("SELECT 1;", 1), sql("SELECT 2;", 1)]);
        assert!(!buffer.is_open());
        assert_eq!(buffer.take("  SELECT"), []);
        assert!(buffer.is_open());
        assert_eq!(buffer.take(".tables"), [], "not a dot command within a statement");
        assert_eq!(buffer.pending_delimiter(), "");
        assert_eq!(buffer.take("';"), []);
        assert_eq!(buffer.pending_delimiter(), "'");
        assert_eq!(buffer.take("';  SELECT 3"), [sql("SELECT\n.tables\n';\n';", 2)]);
        assert_eq!(buffer.rest(), Some(sql("SELECT 3\n", 5)));
        assert_eq!(buffer.rest(), None);
        assert_eq!(buffer.take(".mode csv  "), [dot(".mode csv", 6)]);
    }

    #[test]
    fn triggers_have_semicolons() {
        let mut buffer = InputBuffer::default();
        let lines = ["CREATE TRIGGER t AFTER INSERT ON a BEGIN", "  DELETE FROM b;", "END;"];
        assert_eq!(buffer.take(lines[0]), []);
        assert_eq!(buffer.take(lines[1]), []);
        assert_eq!(buffer.take(lines[2]), [sql(&lines.join("\n"), 1)]);
        assert_eq!(buffer.take(&lines.join("\n")), [sql(&lines.join("\n"), 4)], "pasted");
    }

    #[test]
    fn comments_are_not_statements() {
        let mut buffer = InputBuffer::default();
        assert_eq!(buffer.take("-- nothing; to do"), []);
        assert!(!buffer.is_open());
        assert_eq!(buffer.take(".quit"), [dot(".quit", 2)]);
        assert_eq!(buffer.take("/* open;"), []);
        assert!(buffer.is_open());
        assert_eq!(buffer.take(".x */"), []);
        assert!(!buffer.is_open());
        buffer.take("SELECT 'never");
        buffer.clear();
        assert_eq!(buffer.take("SELECT 1;"), [sql("SELECT 1;", 6)]);
    }

    #[test]
    fn lines() {
        let mut input: &[u8] = b"a\r\n\nb";
        let mut next = || read_line(&mut input).unwrap();
        assert_eq!(
            [next(), next(), next(), next()],
            [Some("a".into()), Some("".into()), Some("b".into()), None]
        );
        let mut bad: &[u8] = b"\xff\n";
        assert_eq!(read_line(&mut bad).unwrap_err().kind(), ErrorKind::InvalidData);
        assert!(read_line(&mut &b"S\0;\0\n\0"[..]).unwrap_err().to_string().contains("UTF-16"));
    }
}
