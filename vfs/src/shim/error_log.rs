//! The host's error log (`sqlite3_log`). Each message also goes to [`report`].

use super::ffi::Api;
use super::report;
use std::ffi::{CString, c_int};

/// Writes a message to the host's error log, in several lines if it is long: `sqlite3_log` truncates lines after some
/// 200 bytes.
pub(super) fn log(api: &Api, code: c_int, message: &str) {
    report::log(message);
    for line in split_log_lines(message) {
        if let Ok(text) = CString::new(line.replace('\0', " ")) {
            // SAFETY: `sqlite3_log` takes a format and its arguments; "%s" with one C string is complete.
            unsafe { (api.log)(code, c"%s".as_ptr(), text.as_ptr()) };
        }
    }
}

/// Splits a message between words, so that each line fits into SQLite's log buffer (`renderLogMsg`).
fn split_log_lines(message: &str) -> Vec<String> {
    const MAX_LINE_BYTES: usize = 190;
    let (mut lines, mut rest, mut prefix) = (Vec::new(), message, "quire: ");
    while rest.len() > MAX_LINE_BYTES {
        let mut end = MAX_LINE_BYTES;
        while !rest.is_char_boundary(end) {
            end -= 1;
        }
        let end = rest[..end].rfind(' ').filter(|at| *at > 0).unwrap_or(end);
        let (line, more) = rest.split_at(end);
        lines.push(format!("{prefix}{line}"));
        (rest, prefix) = (more.strip_prefix(' ').unwrap_or(more), "quire: ... ");
    }
    lines.push(format!("{prefix}{rest}"));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_messages_are_split_between_words() {
        assert_eq!(split_log_lines("short"), ["quire: short"]);
        let long = "word ".repeat(100);
        let split = split_log_lines(long.trim_end());
        assert!(split.len() == 3 && split.iter().all(|line| line.len() <= 201), "{split:?}");
        let words: Vec<_> =
            split.iter().map(|line| line.trim_start_matches("quire: ").trim_start_matches("... ")).collect();
        assert_eq!(words.join(" "), long.trim_end());
        // No spaces to split at, and multi-byte characters.
        let split = split_log_lines(&"ä".repeat(300));
        assert_eq!(split.iter().map(|line| line.matches('ä').count()).sum::<usize>(), 300);
    }
}
