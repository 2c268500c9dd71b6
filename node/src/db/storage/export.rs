//! Exports a view as an ordinary SQLite file. Checks every page against its hash first, so that a backup has
//! no damage.

use crate::db::DbError;
use crate::db::database::Database;
use crate::db::database::view::View;
use quire_vfs::format::PageNo;
use std::io::{self, Write};
use std::sync::Arc;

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

/// A copy failed.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    #[error(transparent)]
    Db(#[from] DbError),
    #[error(
        "page {page} of {name} is damaged on this node; it is being repaired, take the backup from another node"
    )]
    Damaged { name: String, page: PageNo },
    #[error("{0}")]
    Receiver(#[from] io::Error),
}

impl View {
    pub fn file_size(&self) -> u64 {
        u64::from(self.pages) * u64::from(self.page_size().get())
    }

    pub fn write_file(
        &self,
        database: &Arc<Database>,
        journal: JournalMode,
        out: &mut impl Write,
    ) -> Result<(), ExportError> {
        let mut image = vec![0; self.page_size().bytes()];
        for page in (1..=self.pages).map(PageNo) {
            if !self.is_sound(page, &mut image)? {
                database.damaged(page, self.position.index);
                return Err(ExportError::Damaged { name: database.name.clone(), page });
            }
            if page == PageNo(1) {
                set_journal(&mut image, journal);
            }
            out.write_all(&image)?;
        }
        Ok(())
    }
}

/// Sets the journal mode in a file's first bytes.
pub fn set_journal(head: &mut [u8], journal: JournalMode) {
    if let Some(versions) = head.get_mut(VERSIONS) {
        versions.fill(if journal == JournalMode::Wal { 2 } else { 1 });
    }
}
