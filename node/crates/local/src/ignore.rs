//! The patterns of `--ignore`: paths that belong to one machine.
//!
//! As in `.gitignore`, a pattern that matches a directory covers everything below it, and `*` doesn't cross a `/`. A
//! pattern that begins with `/` or `./` is anchored at the root or the working directory; any other pattern matches at
//! any depth.

use anyhow::Context as _;
use glob::{MatchOptions, Pattern};
use std::path::{Component, Path, PathBuf};

/// Where version 0.3.0 kept a machine's index of `--files`, and what it had set aside.
pub const STATE_DIRECTORY: &str = ".quire-files";

/// The parsed patterns.
#[derive(Clone, Debug, Default)]
pub struct Ignored(Vec<(Pattern, bool)>);

/// Replaces the `./` at the start of a pattern with the working directory.
pub fn anchored(pattern: &str) -> std::io::Result<String> {
    match Path::new(pattern).starts_with(".") {
        true => Ok(format!("{}/{pattern}", Pattern::escape(&std::env::current_dir()?.to_string_lossy()))),
        false => Ok(pattern.to_owned()),
    }
}

/// The directory that a pattern names, if it is anchored, ends in `/`, and has no wildcards.
pub fn named_directory(pattern: &str) -> Option<&Path> {
    let path = Path::new(pattern);
    let is_anchored = path.is_absolute() || path.starts_with(".");
    (is_anchored && pattern.ends_with('/') && Pattern::escape(pattern) == pattern).then_some(path)
}

impl Ignored {
    /// Parses the values of `--ignore`.
    pub fn new(patterns: &[String]) -> anyhow::Result<Ignored> {
        let parse = |text: &String| {
            let text = anchored(text)?;
            let path = Path::new(&text);
            let names: PathBuf = path.components().filter(|part| *part != Component::CurDir).collect();
            let pattern = match path.components().next().context("the pattern is empty")? {
                Component::RootDir => names,
                _ => Path::new("**").join(names),
            };
            anyhow::Ok((Pattern::new(&pattern.to_string_lossy())?, pattern.is_absolute()))
        };
        let parsed = patterns.iter().map(|text| parse(text).with_context(|| format!("--ignore {text:?}")));
        parsed.collect::<anyhow::Result<_>>().map(Ignored)
    }

    /// Whether an absolute path matches a pattern, or is in a [`STATE_DIRECTORY`].
    pub fn matches(&self, root: &Path, path: &Path) -> bool {
        let relative = path.strip_prefix(root).unwrap_or(path);
        relative.iter().any(|name| name == STATE_DIRECTORY) || self.matches_pattern(root, path)
    }

    /// Whether an absolute path matches a pattern. Unanchored patterns apply to the part below `root` only, so that
    /// `--ignore tmp` doesn't cover an app in `/tmp`.
    pub fn matches_pattern(&self, root: &Path, path: &Path) -> bool {
        let options = MatchOptions { require_literal_separator: true, ..MatchOptions::new() };
        let relative = path.strip_prefix(root).unwrap_or(path);
        self.0.iter().any(|(pattern, is_anchored)| {
            let named = (if *is_anchored { path } else { relative }).ancestors();
            let mut named = named.filter(|path| !path.as_os_str().is_empty());
            named.any(|path| pattern.matches_with(&path.to_string_lossy(), options))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_path_with_a_slash_names_a_directory() {
        for pattern in ["./log/", "/var/log/shop/"] {
            assert_eq!(named_directory(pattern), Some(Path::new(pattern)));
        }
        for pattern in ["./log", "log/", ".log/", "./*/log/"] {
            assert_eq!(named_directory(pattern), None, "{pattern}");
        }
    }

    #[test]
    fn patterns_cover_names_at_any_depth_unless_they_are_anchored() {
        let root = Path::new("/tmp/app");
        let matches = |pattern: &str, path: &str| {
            Ignored::new(&[pattern.to_owned()]).unwrap().matches(root, &root.join(path))
        };
        for (pattern, path, expected) in [
            ("*.log", "app.log", true),
            ("*.log", "logs/2026/app.log", true),
            ("*.log", "app.log.db", false),
            ("cache/", "users/cache/index.db", true),
            ("cache", "cache.db", false),
            ("backups/*.db", "backups/a.db", true),
            ("backups/*.db", "backups/old/a.db", false),
            ("/tmp/app/cache", "cache/a.db", true),
            ("/tmp/app/cache", "users/cache/a.db", false),
            ("tmp", "a.db", false),
            ("*", "a.db", true),
        ] {
            assert_eq!(matches(pattern, path), expected, "{pattern} {path}");
        }
        let here = std::env::current_dir().unwrap();
        let ignored = Ignored::new(&["./cache".to_owned()]).unwrap();
        assert!(ignored.matches(root, &here.join("cache/a")) && !ignored.matches(root, &root.join("cache")));
        assert!(format!("{:#}", Ignored::new(&["[a".to_owned()]).unwrap_err()).contains("--ignore \"[a\""));
    }
}
