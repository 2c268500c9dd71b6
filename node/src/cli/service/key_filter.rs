//! Keeps the archive's keys out of an invitation. Unlike its other secrets, they can't be revoked if it leaks.
//!
//! A key counts as the archive's if any line gives it to `QUIRE_ARCHIVE_KEY`. It is then removed wherever it stands, under
//! whatever name. Other keys of age are the app's own, and stay.

use quire_node_archive::key::KEY_VARIABLE;
use quire_node_run::system::env_file::syntax::{EntryKind, EnvEntry, entries};
use std::collections::BTreeSet;

const KEY_PREFIX: &str = "AGE-SECRET-KEY-PQ-1";
/// Replaces a key in a command.
pub(super) const OMITTED_WORD: &str = "ARCHIVE-KEY-OMITTED";
/// Replaces an entry of an environment file.
pub(super) const OMITTED_LINE: &str =
    "# The invitation has omitted a line with the archive's key here. Copy it from another machine.\n";

#[derive(Default)]
pub(super) struct KeyFilter {
    keys: BTreeSet<String>,
}

impl KeyFilter {
    /// Finds the archive's keys in an environment file, a unit or a command.
    pub(super) fn learn(&mut self, text: &[u8]) {
        for text in entries(text).map(|entry| searchable(&entry)).filter(|text| text.contains(KEY_VARIABLE)) {
            for rest in text.split(KEY_PREFIX).skip(1) {
                let data = rest.split(|c: char| !c.is_ascii_alphanumeric()).next().unwrap_or_default();
                self.keys.extend((!data.is_empty()).then(|| format!("{KEY_PREFIX}{data}")));
            }
        }
    }

    /// Returns an environment file without the entries that have a key.
    pub(super) fn file(&self, content: &[u8]) -> Vec<u8> {
        let mut filtered = Vec::new();
        for entry in entries(content) {
            let text = searchable(&entry);
            let has_key =
                entry.name() == Some(KEY_VARIABLE) || self.keys.iter().any(|key| text.contains(key));
            filtered.extend(if has_key { OMITTED_LINE.as_bytes() } else { entry.text });
        }
        filtered
    }

    /// Returns a command, or a word of one, without the keys.
    pub(super) fn command(&self, text: &str) -> String {
        // A truncated key comes before the whole one, and would leave the end of that.
        self.keys.iter().rev().fold(text.to_owned(), |text, key| text.replace(key, OMITTED_WORD))
    }
}

/// Quotes and backslashes may split a key, so this is the value where there is one.
fn searchable(entry: &EnvEntry<'_>) -> String {
    match &entry.kind {
        EntryKind::Assignment { name, value, .. } => format!("{name}={value}"),
        _ => String::from_utf8_lossy(entry.text).into_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quire_node_archive::key::generate;

    #[test]
    fn only_the_archives_keys_are_removed() {
        let (new, old, own) = (generate(), generate(), generate());
        let mut filter = KeyFilter::default();
        filter.learn(format!("SOPS={own}\n{KEY_VARIABLE}=\"{new},\\\n{old}\"\n").as_bytes());
        let (before, after) = (format!("SOPS={own}\n"), "B='1\n2'");
        for line in [
            format!("{KEY_VARIABLE}={}", generate()),
            format!("export {KEY_VARIABLE}={new}"),
            format!("# was {old}"),
            format!("OTHER='a\n{new}'"),
            format!("SPLIT={}\\\n{}", &new[..30], &new[30..]),
        ] {
            let filtered = filter.file(format!("{before}{line}\n{after}").as_bytes());
            assert_eq!(String::from_utf8(filtered).unwrap(), format!("{before}{OMITTED_LINE}{after}"));
        }
        assert_eq!(filter.command(&format!("a '{old}' {own}")), format!("a '{OMITTED_WORD}' {own}"));
    }
}
