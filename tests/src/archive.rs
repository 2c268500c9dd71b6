//! The tests of the archive run in two modes: with `QUIRE_ARCHIVE_KEY` in their environment, their archives are encrypted.
//! Nodes and commands inherit that variable.

use quire_node_archive::key::KEY_VARIABLE;

/// Whether this run's archives are encrypted.
pub fn is_encrypted() -> bool {
    std::env::var_os(KEY_VARIABLE).is_some()
}

/// What to give to `--archive` for this directory or URL.
pub fn location(plain: impl std::fmt::Display) -> String {
    format!("{}{plain}", if is_encrypted() { "age+" } else { "" })
}

/// What follows `.ltx` and `.zst` in the names of files.
pub fn suffix() -> &'static str {
    if is_encrypted() { ".age" } else { "" }
}
