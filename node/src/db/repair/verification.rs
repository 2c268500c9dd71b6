//! What a node has found at a verification entry.

use quire_vfs::format::checksum::DbChecksum;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verification {
    /// The entry at which it was made.
    pub index: u64,
    /// The last entry of this database then.
    pub last_index: u64,
    pub checksum: DbChecksum,
    pub pages: u32,
    /// SHA-256 of the database file after a full checkpoint.
    pub file: Hashed,
    /// The result of reading all pages.
    pub scrubbed: Scrubbed,
}

impl Verification {
    /// A verification of only the checksum.
    pub fn new(index: u64, last_index: u64, checksum: DbChecksum, pages: u32) -> Verification {
        Verification { index, last_index, checksum, pages, file: Hashed::No, scrubbed: Scrubbed::No }
    }

    /// Fails the parts that are under way.
    pub fn interrupt(mut self, why: &str) -> Verification {
        if self.file == Hashed::Underway {
            self.file = Hashed::Failed(format!("not read: {why}"));
        }
        if self.scrubbed == Scrubbed::Underway {
            self.scrubbed = Scrubbed::Damaged(format!("not read: {why}"));
        }
        self
    }
}

/// The result of hashing the file for a verification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hashed {
    /// It wasn't requested.
    No,
    /// Not done yet.
    Underway,
    /// In hexadecimal digits.
    Sha256(String),
    /// Why there is no hash.
    Failed(String),
}

/// The result of a scrub for a verification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scrubbed {
    /// It wasn't requested.
    No,
    /// Not done yet.
    Underway,
    /// All pages match their hashes.
    Sound,
    /// Why the database is fenced.
    Damaged(String),
}
