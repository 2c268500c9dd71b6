//! The results of a verification entry on this node.

use quire_vfs::format::checksum::DbChecksum;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Verification {
    /// The log index of the verification entry.
    pub index: u64,
    /// The index of the database's last entry at that point.
    pub last_index: u64,
    pub checksum: DbChecksum,
    pub pages: u32,
    /// SHA-256 of the database file after a full checkpoint.
    pub file: Hashed,
    /// The result of reading all pages.
    pub scrubbed: Scrubbed,
    /// Whether the file was still being compared with the log, so that a later verification may succeed.
    pub was_compared: bool,
}

impl Verification {
    /// A verification of only the checksum.
    pub(crate) fn new(index: u64, last_index: u64, checksum: DbChecksum, pages: u32) -> Verification {
        Verification {
            index,
            last_index,
            checksum,
            pages,
            file: Hashed::NotRequested,
            scrubbed: Scrubbed::NotRequested,
            was_compared: false,
        }
    }

    /// Marks the checks that are still in progress as failed.
    pub(crate) fn interrupt(mut self, why: &str) -> Verification {
        if self.file == Hashed::InProgress {
            self.file = Hashed::Failed(format!("not read: {why}"));
        }
        if self.scrubbed == Scrubbed::InProgress {
            self.scrubbed = Scrubbed::Corrupt(format!("not read: {why}"));
        }
        self
    }
}

/// The result of hashing the file for a verification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Hashed {
    NotRequested,
    InProgress,
    /// The hash in hexadecimal.
    Sha256(String),
    /// Why hashing failed.
    Failed(String),
}

/// The result of a scrub for a verification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Scrubbed {
    NotRequested,
    InProgress,
    /// All pages match their hashes.
    Valid,
    /// Why the database is fenced, or why its pages could not be read.
    Corrupt(String),
}
