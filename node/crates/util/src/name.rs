//! Checks database names, and chooses the default. A name becomes a file name on every node, so it must be valid on every file system.

/// The maximum length of a name, in bytes.
pub const MAX_LEN: usize = 64;
/// The catalog of a directory of `quire run --dir` is the database with the directory's name and this suffix.
pub const CATALOG_SUFFIX: &str = ".dir";
/// The files of `quire run --files` are in the database with the app's name and this suffix.
pub const FILES_SUFFIX: &str = ".files";

/// The database of an HTTP request that names none.
pub const MAIN: &str = "main";

/// The database of a command that names none: that of the setting `default-db` even if it doesn't exist, or else `main`,
/// or else the only one. `None` if there are several others. An app's files are never the default.
pub fn default_database<'a>(
    setting: Option<&'a str>,
    names: impl Iterator<Item = &'a str>,
) -> Option<&'a str> {
    let names: Vec<_> = names.filter(|name| !name.ends_with(FILES_SUFFIX)).collect();
    setting.or(match names[..] {
        [only] => Some(only),
        _ => (names.is_empty() || names.contains(&MAIN)).then_some(MAIN),
    })
}

/// The name isn't valid for a database.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{name:?} can't name a database: {reason}; use 1 to 64 letters, digits, '_', '-' or '.', not \
     starting with '.' or '-'"
)]
pub struct NameError {
    name: String,
    reason: &'static str,
}

/// Checks a name; the error gives the reason.
pub fn check(name: &str) -> Result<(), NameError> {
    let bad = |reason| Err(NameError { name: name.chars().take(MAX_LEN + 1).collect(), reason });
    if name.is_empty() {
        return bad("it is empty");
    }
    if name.len() > MAX_LEN {
        return bad("it is too long");
    }
    if !name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-' | b'.')) {
        return bad("it has an invalid character");
    }
    if name.starts_with(['.', '-']) || name.contains("..") {
        return bad("it looks like a path or a flag");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_are_paths_or_flags_are_refused() {
        for good in ["main", "a", "Shop_2", "tenant-17.eu", "0"] {
            assert_eq!(check(good), Ok(()), "{good}");
        }
        let long = "x".repeat(65);
        for bad in ["", ".", "..", "../a", "a/b", "a\\b", "-rf", ".hidden", "a..b", "ä", "a b", "a\0", &long]
        {
            assert!(check(bad).is_err(), "{bad:?}");
        }
    }
}
