//! Where results go: standard output or a file. At a terminal, control characters in values are shown as
//! text, so that no value can control the terminal.

use crate::cli::backup;
use anyhow::Context as _;
use std::borrow::Cow;
use std::io::{self, BufWriter, IsTerminal, Write, stdout};
use std::path::Path;

pub(super) struct ShellOutput {
    to: BufWriter<Box<dyn Write>>,
    is_terminal: bool,
    /// Whether nothing has been written yet.
    is_empty: bool,
}

impl ShellOutput {
    fn to(to: impl Write + IsTerminal + 'static) -> ShellOutput {
        ShellOutput { is_terminal: to.is_terminal(), is_empty: true, to: BufWriter::new(Box::new(to)) }
    }

    pub(super) fn stdout() -> ShellOutput {
        ShellOutput::to(stdout())
    }

    /// Creates or truncates a file.
    pub(super) fn file(path: &Path) -> anyhow::Result<ShellOutput> {
        Ok(ShellOutput::to(backup::create(path).with_context(|| path.display().to_string())?))
    }

    pub(super) fn is_terminal(&self) -> bool {
        self.is_terminal
    }

    /// Begins a file with a byte-order mark, by which spreadsheets recognize UTF-8.
    pub(super) fn mark_encoding(&mut self) -> io::Result<()> {
        if self.is_empty && !self.is_terminal { self.write("\u{feff}") } else { Ok(()) }
    }

    pub(super) fn write(&mut self, text: &str) -> io::Result<()> {
        self.is_empty = false;
        let text = if self.is_terminal { visible(text) } else { Cow::Borrowed(text) };
        self.to.write_all(text.as_bytes())
    }

    pub(super) fn line(&mut self, text: &str) -> io::Result<()> {
        self.write(text)?;
        self.write("\n")
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

/// Whether a character controls a terminal or reorders text. Tab and newline don't count.
fn is_unsafe_control(c: char) -> bool {
    c.is_control() && c != '\n' && c != '\t'
        || matches!(c, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Replaces control characters with escapes such as `^[`, `^?` or `\u{9b}`.
pub(in crate::cli) fn visible(text: &str) -> Cow<'_, str> {
    if !text.contains(is_unsafe_control) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len() + 8);
    for c in text.chars() {
        match c {
            _ if !is_unsafe_control(c) => out.push(c),
            '\0'..='\x1f' => out.extend(['^', char::from(c as u8 + b'@')]),
            '\x7f' => out.push_str("^?"),
            _ => out.extend(c.escape_unicode()),
        }
    }
    Cow::Owned(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(visible("a\tb\n\u{e9} \u{1f600}"), "a\tb\n\u{e9} \u{1f600}");
        let bad = "\x1b[2J\0\r\x7f\u{9b}31m\u{202e}";
        assert_eq!(visible(bad), "^[[2J^@^M^?\\u{9b}31m\\u{202e}");
        assert!(!visible(bad).contains(is_unsafe_control));
    }
}
