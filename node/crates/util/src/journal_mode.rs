//! Sets the journal mode in the header of an exported or restored SQLite file.

/// Offset of the journal mode in the file header: 1 for a rollback journal, 2 for a WAL. Source: "File format
/// version numbers", SQLite database file format §1.3.3.
pub const VERSIONS: std::ops::Range<usize> = 18..20;

/// The journal mode of an exported or restored file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JournalMode {
    /// WAL mode: the file is identical to the replicated database.
    Wal,
    /// A rollback journal: the file can be opened anywhere, even where SQLite can't create files beside it.
    Delete,
}

/// Sets the journal mode in a file's first bytes.
pub fn set_journal(head: &mut [u8], journal: JournalMode) {
    if let Some(versions) = head.get_mut(VERSIONS) {
        versions.fill(if journal == JournalMode::Wal { 2 } else { 1 });
    }
}
