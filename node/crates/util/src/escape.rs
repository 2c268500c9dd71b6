//! Escapes user data so that it can't control the terminal, begin a line, or add syntax to a command.

use std::borrow::Cow;

/// Whether a character controls a terminal or reorders text. Tab and newline don't count.
fn is_unsafe_control(c: char) -> bool {
    c.is_control() && c != '\n' && c != '\t'
        || matches!(c, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Replaces control characters with escapes such as `^[`, `^?` or `\u{9b}`.
pub fn visible(text: &str) -> Cow<'_, str> {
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

/// Formats user data on one line, with control characters escaped.
pub fn line(text: &str) -> String {
    visible(text).replace('\n', "^J").replace('\t', "^I")
}

/// Quotes a word for the shell.
pub fn quoted(word: &str) -> String {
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
