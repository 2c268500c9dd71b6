//! The environment files that a service's units will read.

use super::plan::ServicePlan;
use anyhow::Context as _;
use quire_node_run::system::env_file::syntax::{EntryKind, EnvEntry, entries, variables};
use quire_node_util::files::is_absent;
use std::path::Path;

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// The content of a file after the installation: its own, or that of the invitation.
pub(super) fn content(plan: &ServicePlan, file: &str) -> anyhow::Result<Vec<u8>> {
    match std::fs::read(file) {
        Err(error) if is_absent(&error) => {
            let attached = plan.files.iter().find(|it| it.path == Path::new(file));
            Ok(attached.map(|it| it.content.clone()).unwrap_or_default())
        }
        content => content.with_context(|| file.to_owned()),
    }
}

/// Describes each line that systemd would drop without a word. No message quotes the file.
pub(super) fn lost_lines(content: &[u8]) -> Vec<String> {
    let mut lost = Vec::new();
    if let Err(why) = variables(content) {
        lost.push(format!("{why}; save it as UTF-8"));
    }
    let mut follows_backslash = false;
    for entry in entries(content) {
        if let Some(why) = why_lost(&entry, follows_backslash) {
            lost.push(format!("line {} {why}", entry.line));
        }
        follows_backslash = entry.kind == EntryKind::Comment && entry.text.ends_with(b"\\\n");
    }
    lost
}

fn why_lost(entry: &EnvEntry<'_>, follows_backslash: bool) -> Option<&'static str> {
    let text = entry.text.trim_ascii();
    match (&entry.kind, text.strip_prefix(BYTE_ORDER_MARK)) {
        (EntryKind::Skipped, Some(rest)) if entries(rest).all(|it| it.kind == EntryKind::Comment) => None,
        (EntryKind::Skipped, Some(_)) => {
            Some("begins with a byte-order mark, so systemd ignores it; save the file without one")
        }
        (EntryKind::Skipped, None) if text.starts_with(b"export ") => {
            Some("begins with `export`, so systemd ignores it; remove that word")
        }
        (EntryKind::Skipped, None) => Some("is not NAME=VALUE, so systemd ignores it"),
        (EntryKind::Assignment { is_unclosed: true, .. }, _) => {
            Some("has no closing quote, so systemd takes the rest of the file for its value")
        }
        (EntryKind::Assignment { .. }, _) if follows_backslash => {
            Some("follows a comment that ends in a backslash, so systemd before version 254 ignores it")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::lost_lines;

    #[test]
    fn each_lost_line_is_named_and_not_quoted() {
        for (content, expected) in [
            (&b"A=1\nexport B=hunter2\n"[..], "line 2 begins with `export`"),
            (b"\xef\xbb\xbfA=hunter2\n", "line 1 begins with a byte-order mark"),
            (b"A=hunter2\nB=B\xe4ck\n", "line 2 is not UTF-8 text, so systemd ignores the whole file"),
            (b"A='1\n2'\nA-B=hunter2", "line 3 is not NAME=VALUE"),
            (b"A=\"hunter2\nB=1\n", "line 1 has no closing quote"),
            (b"# A=1 \\\nB=hunter2\n", "line 2 follows a comment"),
        ] {
            let lost = lost_lines(content);
            assert!(
                lost.len() == 1 && lost[0].starts_with(expected) && !lost[0].contains("hunter2"),
                "{lost:?}"
            );
        }
        assert_eq!(lost_lines(b"\xef\xbb\xbf# a=b\r\n\r\n;B\xe4ck\nPATH = /bin\nA='1\n2'"), [""; 0]);
    }
}
