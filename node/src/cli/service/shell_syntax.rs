//! Finds the lines of `--env-file` that a shell reads differently, as the guides also load that file with `. FILE`.
//!
//! A line that means another value to a shell is ambiguous, and is refused unless the node has its literal value already. A
//! line that isn't written for a shell at all can only be meant literally, so it gets a warning.

use super::syntax::{self, literal_variables};
use anyhow::ensure;

/// The first thing that a shell does with a value, other than to take it literally.
enum ShellReading {
    OtherValue(&'static str),
    Malformed(&'static str),
}

/// Checks a file that [`literal_variables`] accepts, and returns the warnings. `installed` is the node's environment file.
/// Messages don't quote the values.
pub(super) fn check(text: &str, installed: &str) -> anyhow::Result<Vec<String>> {
    let mut warnings = Vec::new();
    for (number, line) in (1_u32..).zip(text.split('\n')) {
        let Some((variable, (_, raw))) = literal_variables(line)?.pop().zip(line.split_once('=')) else {
            continue;
        };
        let (is_accepted, cause) = match shell_reading(raw.trim_end()) {
            Some(ShellReading::OtherValue(cause)) => {
                (syntax::value(installed, &variable.name) == Some(variable.value), cause)
            }
            Some(ShellReading::Malformed(cause)) => (true, cause),
            None if line.ends_with('\r') => (true, "keeps the carriage return at its end"),
            None => continue,
        };
        let why = format!(
            "line {number} is taken literally, but a shell {cause}; write only {}='VALUE' there",
            variable.name
        );
        ensure!(is_accepted, why);
        warnings.push(why);
    }
    Ok(warnings)
}

/// Follows the sections Quoting and Word Expansions of the POSIX shell.
fn shell_reading(raw: &str) -> Option<ShellReading> {
    use ShellReading::{Malformed, OtherValue};
    let unquote = |quote| Some((Some(quote), raw.strip_prefix(quote)?.strip_suffix(quote)?));
    let (quote, value) = unquote('\'').or_else(|| unquote('"')).unwrap_or((None, raw));
    let found = value.char_indices().find_map(|(at, c)| {
        let (before, after) = (&value[..at], &value[at + c.len_utf8()..]);
        Some(match c {
            '"' | '\'' if quote.is_none() && !after.contains(c) => Malformed("finds no closing quote"),
            '"' | '\'' if quote.is_none_or(|quote| quote == c) => OtherValue("removes the inner quotes"),
            _ if quote == Some('\'') => return None,
            '$' if after.starts_with(|c: char| c.is_ascii_alphanumeric() || "_{([@*#?-$!".contains(c)) => {
                OtherValue("expands the $")
            }
            '`' => OtherValue("runs what is between backquotes"),
            '\\' if quote.is_none() || after.is_empty() || after.starts_with(['$', '`', '"', '\\']) => {
                OtherValue("removes the backslash")
            }
            _ if quote.is_some() => return None,
            '~' if before.is_empty() || before.ends_with(':') => match after.chars().next() {
                None | Some('/' | ':') => OtherValue("expands the ~"),
                Some(_) => Malformed("looks for a user's name after the ~"),
            },
            ' ' | '\t' if after.trim_start().starts_with('#') => OtherValue("drops the comment after #"),
            ' ' | '\t' => Malformed("ends the value at a blank"),
            ';' | '&' | '|' | '<' | '>' | '(' | ')' => Malformed("ends the value at any of ;&|<>()"),
            _ => return None,
        })
    });
    found.or((value.trim() != value).then_some(Malformed("keeps the blanks around the value")))
}
