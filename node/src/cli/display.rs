//! Formats numbers, user data and suggested commands for messages. User data is escaped so that it can't control the
//! terminal, begin a line, or add syntax to a command.

use super::shell::visible;
use crate::args::ClientArgs;
use indicatif::HumanCount;
use std::fmt;

/// Formats user data on one line, with control characters escaped.
pub(super) fn line(text: &str) -> String {
    visible(text).replace('\n', "^J").replace('\t', "^I")
}

/// Formats a count with its noun, such as `1 row` or `12,000 rows`.
pub(super) fn count(number: u64, noun: &str) -> String {
    format!("{} {noun}{}", HumanCount(number), if number == 1 { "" } else { "s" })
}

/// Quotes a word for the shell.
pub(super) fn quoted(word: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/._-:".contains(&byte);
    if !word.is_empty() && word.bytes().all(is_plain) {
        return word.to_owned();
    }
    // In fish, a backslash escapes even within single quotes.
    if line(word) == word && !word.contains('\\') {
        return format!("'{}'", word.replace('\'', "'\\''"));
    }
    let escape = |byte| if is_plain(byte) { char::from(byte).into() } else { format!("\\x{byte:02x}") };
    format!("$'{}'", word.bytes().map(escape).collect::<String>())
}

/// A command to suggest, for the same node and database.
#[derive(Clone, Debug)]
pub(super) struct Hint(String);

impl Hint {
    /// `command` is not quoted, so it must not contain user data. The hint never includes the user's password.
    pub(super) fn new(command: &str, database: &str, client: &ClientArgs) -> Hint {
        Hint(format!("quire {command}"))
            .with("--db", [database])
            .with("--http-addr", client.has_custom_address().then_some(&client.http_addr))
            .with("--cacert", client.cacert.as_ref().map(|path| path.to_string_lossy()))
    }

    /// Adds a flag once for each value.
    pub(super) fn with(mut self, flag: &str, values: impl IntoIterator<Item = impl AsRef<str>>) -> Hint {
        for value in values {
            let separator = if value.as_ref().starts_with('-') { '=' } else { ' ' };
            self.0 += &format!(" {flag}{separator}{}", quoted(value.as_ref()));
        }
        self
    }
}

impl fmt::Display for Hint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_a_quoted_word_as_that_word() {
        for word in ["plain", "", "a b", "it's; echo $HOME `id` !!", "\x1b[2J\n'; echo \\", "\u{202e}é", "*"]
        {
            let quoted = quoted(word);
            assert_eq!(line(&quoted), quoted);
            let script = format!("printf '<%s>' {quoted}");
            let output = std::process::Command::new("bash").args(["-c", &script]).output().unwrap();
            assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("<{word}>"));
        }
    }
}
