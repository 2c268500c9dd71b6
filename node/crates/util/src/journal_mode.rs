//! The header of a copy that is an ordinary SQLite file.

/// Offset of the journal mode in the file header: 1 for a rollback journal, 2 for a WAL. Source: "File format
/// version numbers", SQLite database file format §1.3.3.
pub const VERSIONS: std::ops::Range<usize> = 18..20;

/// The journal mode of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JournalMode {
    /// WAL, like the database: the copy is identical.
    Wal,
    /// A rollback journal: the copy can be opened anywhere, also where SQLite can't create files beside it.
    Delete,
}

/// Sets the journal mode in a file's first bytes.
pub fn set_journal(head: &mut [u8], journal: JournalMode) {
    if let Some(versions) = head.get_mut(VERSIONS) {
        versions.fill(if journal == JournalMode::Wal { 2 } else { 1 });
    }
}
